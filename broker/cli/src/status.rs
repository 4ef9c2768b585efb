//! `hermod status`: shows the nodes, replicas and problems of a cluster.

use super::node::{NodeArgs, read};
use super::{CliError, output};
use clap::Args;
use clap::builder::styling::{AnsiColor, Style};
use management::model::{Alarm, ClusterStatus, Member, NodeStatus, ReplicaStatus, StoreStatus, Totals};
use management::words::{count, grouped, shell, size};
use management::{Condition, Grade, combine, verdict};
use std::fmt::Write as _;
use std::io::{self, IsTerminal};

/// Show cluster health, clients, problems, nodes and replicas
///
/// You can query any node. The exit code is 0 if everything is healthy, 2 if there is a problem, and 1 on error.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod status
  hermod status --cluster-only
  hermod status --api 10.0.0.2:8091 --json")]
pub struct StatusArgs {
    /// Print the node's response as JSON
    #[arg(long)]
    json: bool,
    /// Exit with 2 only for problems of the cluster and its nodes. Full queues, lagging consumer groups and
    /// disconnected bridges are still shown
    #[arg(long)]
    cluster_only: bool,
    #[command(flatten, next_help_heading = "Node")]
    node: NodeArgs,
}

/// Runs `hermod status`. Returns whether everything is healthy.
///
/// # Errors
/// Fails if the node can't be reached or refuses the request.
pub fn run_status(args: &StatusArgs) -> Result<bool, CliError> {
    let answer = args.node.node_to_read()?.get("/cluster")?;
    let status: ClusterStatus = read(answer.clone())?;
    output::print(if args.json { format!("{answer:#}\n") } else { painted(&render(&status), &status) })?;
    Ok(is_healthy(&status, args.cluster_only))
}

fn is_healthy(status: &ClusterStatus, cluster_only: bool) -> bool {
    status.problems.iter().all(|problem| cluster_only && problem.is_of_clients())
        && !status.nodes.iter().any(|node| accepts_none(node, Condition::Full))
}

/// Returns whether a running node accepts no clients for this reason.
fn accepts_none(node: &NodeStatus, reason: Condition) -> bool {
    node.member.is_there() && node.member.takes_no_clients.as_deref() == Some(reason.name())
}

/// Colours the first line and the problems, if standard output is a terminal and `NO_COLOR` is not set.
fn painted(text: &str, status: &ClusterStatus) -> String {
    let is_wanted = io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    if is_wanted { paint(text, verdict(&status.clone().into()).grade) } else { text.to_owned() }
}

fn paint(text: &str, grade: Option<Grade>) -> String {
    let colour = match grade {
        None => AnsiColor::Green,
        Some(Grade::Note | Grade::Warn) => AnsiColor::Yellow,
        Some(Grade::Bad) => AnsiColor::Red,
    };
    let line = |(number, line): (usize, &str)| {
        let style = match number {
            0 => colour.on_default().bold(),
            _ if line.starts_with("! ") => colour.on_default(),
            _ if line.ends_with("(unavailable)") || line.starts_with("  ") && line.contains(" dead ") => {
                AnsiColor::Red.on_default()
            }
            _ => Style::new(),
        };
        format!("{style}{line}{style:#}\n")
    };
    text.lines().enumerate().map(line).collect()
}

/// Returns the status as text: the state in a sentence, the clients and messages, each problem once, and then one line
/// for each node and each replica.
fn render(status: &ClusterStatus) -> String {
    let mut out = format!("{}\n", verdict(&status.clone().into()).says);
    if let Some(Totals { clients, sessions, received_per_second, sent_per_second, stored_bytes }) = status.totals {
        let (clients, received, sent) =
            (count(clients, "client"), grouped(received_per_second), grouped(sent_per_second));
        // Only leaders count what is stored.
        let stored = status
            .tolerates
            .map(|_| format!("; {}, {} of messages", count(sessions, "stored session"), size(stored_bytes)));
        line(
            &mut out,
            format_args!("{clients} connected; messages: {received}/s in, {sent}/s out{}", stored.unwrap_or_default()),
        );
    }
    for Alarm { what, cause, to_do, .. } in combine(&status.problems) {
        line(&mut out, format_args!("! {what}: {cause}"));
        for (at, step) in to_do.iter().enumerate() {
            let number = if to_do.len() > 1 { format!("{}. ", at + 1) } else { String::new() };
            line(&mut out, format_args!("    {number}{step}"));
        }
    }
    for Alarm { what, why, .. } in &status.notes {
        line(&mut out, format_args!("{what}: {why}"));
    }
    out.push('\n');
    let mut nodes: Vec<_> = status.nodes.iter().collect();
    nodes.sort_by_key(|node| (name(&node.member), &node.member.address));
    let plural = if nodes.len() == 1 { "" } else { "s" };
    match &status.env {
        Some(env) => line(&mut out, format_args!("cluster {env:?}: {} node{plural}", nodes.len())),
        None => line(&mut out, format_args!("one node, without a cluster: it has the only copy of its data")),
    }
    nodes.iter().for_each(|node| line(&mut out, format_args!("{}", row(node))));
    for node in &nodes {
        let address = name(&node.member);
        if accepts_none(node, Condition::Full) {
            line(
                &mut out,
                format_args!(
                    "! node {address}: it has reached its connection limit and refuses clients; raise maxConnections \
                     and the limit of open files, or add a node"
                ),
            );
        } else if accepts_none(node, Condition::Drained) {
            line(
                &mut out,
                format_args!(
                    "node {address}: it is drained and refuses clients; `hermod drain {} --undo` ends that",
                    shell(address)
                ),
            );
        }
    }
    for store in &status.stores {
        // While two clusters meet, a store has the range 0 of each.
        let is_spread = store.ranges.len() > 1 && store.ranges.iter().any(|range| range.id != 0);
        if is_spread {
            render_spread(&mut out, store, &nodes);
        }
        for range in store.ranges.iter().filter(|_| !is_spread) {
            let state = if range.available { "" } else { "  (unavailable)" };
            line(&mut out, format_args!("{} range {}{state}", store.name, range.range));
            let leader = range.leader.as_ref().filter(|_| range.available);
            let voters = range.voters.iter().map(|it| (it, if Some(&it.node) == leader { "leader" } else { "voter" }));
            let learners = range.learners.iter().map(|it| (it, "learner"));
            let mut members: Vec<_> = voters
                .chain(learners)
                .map(|(replica, role)| {
                    let id = &replica.node;
                    let met = nodes.iter().find(|node| node.member.id == *id).map(|node| name(&node.member));
                    let at = met.or(replica.address.as_deref()).unwrap_or("-");
                    let behind =
                        replica.lag.filter(|lag| *lag > 0).map_or(String::new(), |lag| format!("  {lag} behind"));
                    (role == "learner", at == "-", at, format!("  {role:<8} {id}  {at}{behind}"))
                })
                .collect();
            members.sort();
            members.iter().for_each(|(.., member)| line(&mut out, format_args!("{member}")));
        }
        if store.ranges.iter().any(|range| !range.available) {
            for balancer in store.balancers.iter().filter(|balancer| balancer.name == "RecoveryBalancer") {
                line(&mut out, format_args!("  RecoveryBalancer: {}", balancer.says.as_deref().unwrap_or("-")));
            }
        }
    }
    match status.tolerates {
        Some(0) => line(&mut out, format_args!("tolerates no further node failure")),
        Some(1) => line(&mut out, format_args!("tolerates the failure of one more node")),
        Some(more) => line(&mut out, format_args!("tolerates the failure of {more} more nodes")),
        None => line(&mut out, format_args!("some messages cannot be stored, because a range is unavailable")),
    }
    out
}

/// Adds a store that is spread over several ranges: how many of them serve, and one line for each.
fn render_spread(out: &mut String, store: &StoreStatus, nodes: &[&NodeStatus]) {
    let serving = store.ranges.iter().filter(|range| range.available).count();
    line(out, format_args!("{}: {serving} of {} ranges serve", store.name, store.ranges.len().max(inbox_api::RANGES)));
    for range in &store.ranges {
        let at = |replica: &ReplicaStatus| {
            let met = nodes.iter().find(|node| node.member.id == replica.node).map(|node| name(&node.member));
            let at = met.or(replica.address.as_deref()).unwrap_or(&replica.node);
            let is_leader = range.available && range.leader.as_ref() == Some(&replica.node);
            let role = if is_leader { " (leader)" } else { "" };
            let behind = replica.lag.filter(|lag| *lag > 0).map_or(String::new(), |lag| format!(" ({lag} behind)"));
            format!("{at}{role}{behind}")
        };
        let mut voters: Vec<String> = range.voters.iter().map(at).collect();
        voters.sort();
        let learners: Vec<String> = range.learners.iter().map(at).collect();
        let learners = if learners.is_empty() { String::new() } else { format!("; learners: {}", learners.join(", ")) };
        let state = if range.available { "" } else { "  (unavailable)" };
        line(out, format_args!("  range {:<3} {}{learners}{state}", range.id, voters.join(", ")));
    }
}

/// Returns the name of a node, or its address if it has none.
fn name(node: &Member) -> &str {
    if node.name.is_empty() { &node.address } else { &node.name }
}

/// Returns the line that describes a node.
fn row(node: &NodeStatus) -> String {
    let Member { id, address, state, for_seconds, .. } = &node.member;
    let state = format!("{state}{}", for_seconds.map_or(String::new(), |seconds| format!(" {seconds} s")));
    let is_there = node.member.is_there();
    let is_drained = accepts_none(node, Condition::Drained);
    let marks = [
        (node.me, "asked"),
        (is_drained, "drained"),
        (accepts_none(node, Condition::Standby), "standby"),
        (!is_drained && is_there && node.draining, "leaving"),
        (node.evicted, "evicted"),
        (is_there && node.answers_calls == Some(false), "no answer over TCP"),
    ];
    let marks: Vec<_> = marks.into_iter().filter(|(applies, _)| *applies).map(|(_, mark)| mark).collect();
    let marks = if marks.is_empty() { String::new() } else { format!("  ({})", marks.join(", ")) };
    let version = if node.version.is_empty() { "-" } else { &node.version };
    let named = Some(&node.member.name).filter(|name| !name.is_empty() && *name != address);
    let named = named.map_or(String::new(), |name| format!("{name:<12}  "));
    format!("  {id}  {state:<10}  {named}{address:<21}  {version}{marks}")
}

fn line(out: &mut String, text: std::fmt::Arguments<'_>) {
    // Writing to a string does not fail.
    let _ = writeln!(out, "{text}");
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn status(available: bool) -> ClusterStatus {
        let status = json!({
            "env": "Test", "tolerates": if available { json!(0) } else { Value::Null },
            "nodes": [
                {"id": "01", "state": "alive", "address": "10.0.0.1:5", "version": "0.1", "answersCalls": false, "me": true},
                {"id": "02", "state": "dead", "forSeconds": 7, "address": "10.0.0.2:5", "answersCalls": false},
            ],
            "stores": [{"name": "inbox", "ranges": [{
                "range": "0@1.1", "available": available, "leader": "01",
                "voters": [{"node": "01", "lag": 0}, {"node": "02", "lag": 7}, {"node": "03", "address": "10.0.0.3:5"}],
                "learners": [{"node": "04"}],
            }], "balancers": [
                {"name": "RangeBootstrapBalancer", "says": "every range exists"},
                {"name": "RecoveryBalancer", "says": "mode safe waits"},
            ]}],
            "problems": [
                {"what": "cluster", "why": "no seed answers"},
                {"what": "store dist", "cause": "one of 2 voters is dead", "toDo": ["Start it", "Wait"], "why": ""},
                {"what": "store inbox", "cause": "one of 2 voters is dead", "toDo": ["Start it", "Wait"], "why": ""},
            ],
        });
        read(status).unwrap()
    }

    #[test]
    fn a_person_sees_nodes_ranges_and_what_is_wrong_each_once() {
        let shown = render(&status(true));
        for wanted in [
            "cluster \"Test\": 2 nodes\n",
            "  01  alive ",
            "0.1  (asked, no answer over TCP)\n",
            "  02  dead 7 s    10.0.0.2:5             -\n",
            "inbox range 0@1.1\n  leader   01  10.0.0.1:5\n  voter    02  10.0.0.2:5  7 behind\n  voter    03  10.0.0.3:5\n  learner  04  -\n",
            "! cluster: no seed answers\n! stores dist and inbox: one of 2 voters is dead\n    1. Start it\n    2. Wait\n",
            "tolerates no further node failure\n",
        ] {
            assert!(shown.contains(wanted), "{wanted} is missing in\n{shown}");
        }
        assert_eq!(shown.matches("is dead").count(), 1, "{shown}");
    }

    #[test]
    fn the_trouble_of_a_client_does_not_count_if_only_the_cluster_is_judged() {
        let judged = |problem: Alarm| {
            let status = ClusterStatus { problems: vec![problem], ..ClusterStatus::default() };
            [false, true].map(|cluster_only| is_healthy(&status, cluster_only))
        };
        assert_eq!(judged(Condition::MessagesDropped.alarm()), [false, true]);
        assert_eq!(judged(Alarm::of_older_node("queues on a".into(), "a queue is full".into())), [false, true]);
        assert_eq!(judged(Condition::DiskFilling.alarm()), [false, false]);
    }

    #[test]
    fn the_status_begins_with_the_state_and_the_clients() {
        let totals =
            Totals { clients: 1200, sessions: 1, received_per_second: 20, sent_per_second: 40, stored_bytes: 0 };
        let shown = render(&ClusterStatus { totals: Some(totals), ..status(true) });
        let head = "Degraded. Losing another node would stop the service.\n1,200 clients connected; messages: 20/s in, \
                    40/s out; 1 stored session, 0 B of messages\n! cluster";
        assert!(shown.starts_with(head), "{shown}");
        assert_eq!(paint("Fine.\nplain\n", None), "\u{1b}[1m\u{1b}[32mFine.\u{1b}[0m\nplain\n");
    }

    #[test]
    fn a_person_sees_how_many_of_several_ranges_serve() {
        let mut shown = status(true);
        let mut silent = shown.stores[0].ranges[0].clone();
        (silent.id, silent.available) = (9, false);
        shown.stores[0].ranges.push(silent);
        let shown = render(&shown);
        let ranges = "inbox: 1 of 8 ranges serve\n  range 0   10.0.0.1:5 (leader), 10.0.0.2:5 (7 behind), 10.0.0.3:5; \
                      learners: 04\n  range 9   10.0.0.1:5, ";
        assert!(shown.contains(ranges), "{shown}");
        assert!(shown.contains("  (unavailable)\n"), "{shown}");
    }

    #[test]
    fn the_single_ranges_of_two_clusters_are_not_shown_as_two_of_eight() {
        let mut shown = status(true);
        let other = shown.stores[0].ranges[0].clone();
        shown.stores[0].ranges.push(other);
        let shown = render(&shown);
        assert!(!shown.contains("ranges serve"), "{shown}");
        assert_eq!(shown.matches("inbox range 0@").count(), 2, "{shown}");
    }

    #[test]
    fn a_node_that_takes_no_more_clients_is_named_with_the_remedy() {
        let shown = |state: &str, reason: &str| {
            let node = json!({
                "id": "01", "state": state, "address": "10.0.0.1:5", "draining": true, "takesNoClients": reason,
            });
            render(&read(json!({ "env": "Test", "nodes": [node] })).unwrap())
        };
        let full = shown("alive", "full");
        assert!(full.contains("\n! node 10.0.0.1:5: ") && full.contains("maxConnections"), "{full}");
        let drained = shown("alive", "drained");
        assert!(drained.contains("(drained)\nnode 10.0.0.1:5: "), "{drained}");
        assert!(drained.contains("`hermod drain 10.0.0.1:5 --undo`"), "{drained}");
        assert!(!shown("left", "drained").contains("drain"));
    }

    #[test]
    fn a_range_without_a_majority_shows_why_its_recovery_waits() {
        assert!(render(&status(false)).contains("\n  RecoveryBalancer: mode safe waits\n"));
        assert!(!render(&status(true)).contains("Balancer"));
    }

    #[test]
    fn who_leads_without_a_majority_is_not_shown_as_the_leader() {
        let shown = render(&status(false));
        assert!(!shown.contains("leader"), "{shown}");
        assert!(shown.ends_with("because a range is unavailable\n"), "{shown}");
    }
}
