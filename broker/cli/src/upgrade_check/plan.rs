//! Decides whether a node may be upgraded now, and which one comes next.

use super::changes::{self, Change, Release};
use base_kv_api::NEWEST_LOG_FORMAT;
use management::model::{ClusterStatus, NodeStatus, RangeStatus};
use management::words::{list, shell};
use management::{Condition, combine};
use serde::Serialize;
use std::collections::BTreeMap;

/// Something that an operator has to know, and what to do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Advice {
    pub(super) what: String,
    pub(super) to_do: Vec<String>,
}

impl Advice {
    fn new<const N: usize>(what: String, to_do: [String; N]) -> Self {
        Self { what, to_do: to_do.into() }
    }
}

/// Answer of `hermod upgrade-check`.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Plan {
    /// Whether a node may be upgraded now.
    pub(super) may_upgrade: bool,
    /// Version of this program.
    pub(super) program: String,
    /// Names of the running nodes, by their version.
    pub(super) versions: BTreeMap<String, Vec<String>>,
    /// Reasons against an upgrade now.
    pub(super) reasons: Vec<Advice>,
    /// Consequences of the next step.
    pub(super) notes: Vec<String>,
    /// Next node to upgrade, with the steps; `None` if all nodes have the version of this program.
    pub(super) next: Option<Advice>,
}

impl Plan {
    /// Decides from the state of a cluster whether its nodes may be upgraded to the version `program`.
    pub(super) fn new(status: &ClusterStatus, program: &str) -> Self {
        let live: Vec<&NodeStatus> = status.nodes.iter().filter(|node| node.member.is_there()).collect();
        let mut versions: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for node in &live {
            let version = if node.version.is_empty() { "unknown version" } else { &node.version };
            versions.entry(version.to_owned()).or_default().push(name(node).to_owned());
        }
        let next = next_node(status, &live, program);
        let mut reasons = of_problems(status);
        // Nodes of later releases than 0.1.0 report a node that is away as a problem, with its remedies.
        let is_known = |node: &&NodeStatus| !status.problems.iter().any(|it| it.what == format!("node {}", name(node)));
        let of_nodes: Vec<Advice> = status.nodes.iter().filter(is_known).filter_map(of_node).collect();
        reasons.extend(of_nodes);
        reasons.extend(of_versions(&live, program));
        if reasons.is_empty() {
            reasons.extend(next.and_then(|next| of_voters(status, next)));
        }
        let notes = next.map_or_else(Vec::new, |next| notes(status, &live, next, program));
        let next = next.map(|next| steps(status, next));
        Self { may_upgrade: reasons.is_empty(), program: program.to_owned(), versions, reasons, notes, next }
    }

    /// Returns what the changelog says about this upgrade.
    pub(super) fn changes(&self) -> impl Iterator<Item = Change> {
        let oldest = self.versions.keys().filter_map(|version| Release::of(version)).min();
        let both = oldest.zip(Release::of(&self.program));
        both.into_iter().flat_map(|(from, to)| changes::between(from, to))
    }
}

/// Returns the name of a node, or its address if it has none.
fn name(node: &NodeStatus) -> &str {
    if node.member.name.is_empty() { &node.member.address } else { &node.member.name }
}

/// Returns the next node to upgrade. Raft leaders come last, so that their leaderships move to nodes that already have
/// the new version.
fn next_node<'a>(status: &ClusterStatus, live: &[&'a NodeStatus], program: &str) -> Option<&'a NodeStatus> {
    let leaders = || status.stores.iter().flat_map(|store| &store.ranges).filter_map(|range| range.leader.as_ref());
    let old = live.iter().copied().filter(|node| node.version != program);
    old.min_by_key(|&node| (leaders().filter(|leader| **leader == node.member.id).count(), name(node)))
}

/// Returns the problems that the cluster reports, except those of individual clients. Each real fleet has some.
fn of_problems(status: &ClusterStatus) -> Vec<Advice> {
    let problems = combine(&status.problems).into_iter().filter(|problem| !problem.is_of_clients());
    problems
        .map(|problem| Advice { what: format!("{}: {}", problem.what, problem.cause), to_do: problem.to_do })
        .collect()
}

/// Returns the reason for which a node has to be looked after before another one is stopped.
fn of_node(node: &NodeStatus) -> Option<Advice> {
    let name = name(node);
    let start = || "Start it, and run `hermod upgrade-check` again when it is ready".to_owned();
    let evict = || format!("If it never returns, run `hermod evict {}`", shell(name));
    let again = || "Run `hermod upgrade-check` again in some seconds".to_owned();
    match &*node.member.state {
        _ if node.evicted => None,
        "dead" => Some(Advice::new(format!("node {name} does not answer"), [start(), evict()])),
        "left" => Some(Advice::new(format!("node {name} was shut down"), [start(), evict()])),
        "suspect" => Some(Advice::new(format!("node {name} has not answered for a moment"), [again()])),
        _ if node.member.takes_no_clients.as_deref() == Some(Condition::Drained.name()) => Some(Advice::new(
            format!("node {name} is drained"),
            [
                "If its upgrade is under way, start it with the new program".to_owned(),
                format!("Otherwise run `hermod drain {} --undo`", shell(name)),
            ],
        )),
        _ if node.draining => Some(Advice::new(format!("node {name} is being stopped"), [start()])),
        // Nodes report their version by gossip, some moments after their start.
        _ if node.version.is_empty() => {
            Some(Advice::new(format!("the version of node {name} is not known yet"), [again()]))
        }
        _ => None,
    }
}

/// Returns the versions that can't work together with this program.
fn of_versions(live: &[&NodeStatus], program: &str) -> Vec<Advice> {
    let mut found = Vec::new();
    let own = Release::of(program);
    for node in live {
        let (name, version, release) = (name(node), &node.version, Release::of(&node.version));
        if release.is_some_and(|release| release < Release::FIRST_COMPATIBLE) {
            found.push(Advice::new(
                format!("node {name} runs Hermod {version}, which can't work together with {program}"),
                [
                    "Upgrade all nodes to version 0.1.0 first".to_owned(),
                    format!("Or stop all nodes, and then start them with {program}"),
                ],
            ));
        } else if release > own || node.log_format.is_some_and(|format| format > NEWEST_LOG_FORMAT) {
            found.push(Advice::new(
                format!("node {name} runs Hermod {version}, which is newer than this program"),
                ["Run `hermod upgrade-check` with the newest program".to_owned()],
            ));
        }
    }
    let others = live.iter().map(|node| node.version.clone());
    let mut others: Vec<String> = others.filter(|version| version != program && !version.is_empty()).collect();
    others.sort();
    others.dedup();
    if found.is_empty() && others.len() > 1 {
        found.push(Advice::new(
            format!("an earlier upgrade is not complete: the nodes run Hermod {}", list(&others)),
            ["Upgrade all nodes to one of these versions first".to_owned()],
        ));
    }
    found
}

/// Returns the ranges (Raft groups) in which a node votes, with the names of their stores.
fn voted<'a>(status: &'a ClusterStatus, node: &NodeStatus) -> Vec<(&'a str, &'a RangeStatus)> {
    let ranges = status.stores.iter().flat_map(|store| store.ranges.iter().map(move |range| (&*store.name, range)));
    ranges.filter(|(_, range)| range.voters.iter().any(|voter| voter.node == node.member.id)).collect()
}

/// Returns the stores that would lose the majority of their voters in sync while a node restarts, although they have
/// enough voters to avoid that.
fn of_voters(status: &ClusterStatus, node: &NodeStatus) -> Option<Advice> {
    let is_short = |range: &RangeStatus| range.voters.len() > 2 && range.in_sync <= range.voters.len() / 2 + 1;
    let short = voted(status, node).into_iter().filter(|(_, range)| is_short(range));
    let short: Vec<String> = short.map(|(store, range)| format!("{store} range {}", range.range)).collect();
    (!short.is_empty()).then(|| {
        Advice::new(
            format!("without node {}, too few voters are in sync for {}", name(node), list(&short)),
            ["Wait until the replicas have caught up: `hermod status` shows how far they are behind".to_owned()],
        )
    })
}

/// Returns whether some store can't do without a node, because it has no more than two voters.
fn interrupts(status: &ClusterStatus, node: &NodeStatus) -> bool {
    status.nodes.len() < 3 || voted(status, node).iter().any(|(_, range)| range.voters.len() < 3)
}

/// Returns the consequences of the upgrade of a node.
fn notes(status: &ClusterStatus, live: &[&NodeStatus], next: &NodeStatus, program: &str) -> Vec<String> {
    let mut notes = Vec::new();
    if interrupts(status, next) {
        notes.push(format!(
            "while node {} restarts, nothing new can be stored, because no other node can replace it",
            name(next)
        ));
    }
    notes.extend(next.member.stop_refuses.iter().map(|why| format!("without node {}, {why}", name(next))));
    let is_last = live.iter().all(|node| node.version == program || node.member.id == next.member.id);
    let switches = live.iter().any(|node| node.log_format.is_none_or(|format| format < NEWEST_LOG_FORMAT));
    if switches && is_last {
        notes.push(format!(
            "node {} is the last one with Hermod {}. After its upgrade, the nodes switch to a newer format of the Raft \
             log, and there is no way back",
            name(next),
            next.version
        ));
    } else if switches {
        notes.push(format!("you can return to Hermod {} as long as one node still runs it", next.version));
    }
    notes
}

/// Returns the steps to upgrade a node.
fn steps(status: &ClusterStatus, node: &NodeStatus) -> Advice {
    let name = name(node);
    // A node that the cluster needs refuses a drain.
    let prepare = match interrupts(status, node) || node.member.stop_refuses.is_some() {
        true if status.nodes.len() > 1 => "Create a backup if you may want to go back (docs/backups.md)".to_owned(),
        true => "Copy its data directory if you may want to go back (docs/backups.md)".to_owned(),
        false => format!("`hermod drain {}` moves its clients and Raft leaderships to other nodes", shell(name)),
    };
    Advice::new(
        format!("upgrade node {name}"),
        [
            prepare,
            "On its machine, install the new package (`apt install ./hermod_*.deb`), which restarts the node. Without a \
             package, replace the program, and run `systemctl restart hermod`"
                .to_owned(),
            "Run `hermod upgrade-check` again".to_owned(),
        ],
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    const OLD: &str = "0.1.0+aa";
    const NEW: &str = "0.2.0+bb";

    /// Returns the answer for three nodes, `n0` to `n2`, after a change of their state.
    fn plan(versions: [&str; 3], change: impl FnOnce(&mut Value)) -> Plan {
        let node = |(at, version): (usize, &&str)| {
            let (id, name) = (at.to_string(), format!("n{at}"));
            json!({"id": id, "name": name, "state": "alive", "version": version})
        };
        let voters: Vec<Value> = (0..3).map(|at| json!({"node": at.to_string()})).collect();
        let range = json!({"range": "0@1.1", "available": true, "leader": "0", "voters": voters, "inSync": 3});
        let mut status = json!({
            "env": "Test",
            "nodes": versions.iter().enumerate().map(node).collect::<Vec<_>>(),
            "stores": [{"name": "inbox", "ranges": [range]}],
        });
        change(&mut status);
        Plan::new(&serde_json::from_value(status).unwrap(), NEW)
    }

    fn next(plan: &Plan) -> &str {
        plan.next.as_ref().map_or("", |next| &next.what)
    }

    #[test]
    fn the_nodes_are_upgraded_one_after_the_other_and_the_leader_last() {
        for (versions, wanted) in [
            ([OLD, OLD, OLD], "upgrade node n1"),
            ([OLD, NEW, OLD], "upgrade node n2"),
            ([OLD, NEW, NEW], "upgrade node n0"),
            ([NEW, NEW, NEW], ""),
        ] {
            let plan = plan(versions, |_| {});
            assert!(plan.may_upgrade && next(&plan) == wanted, "{plan:?}");
            let is_last = plan.notes.iter().any(|note| note.contains("no way back"));
            assert_eq!(is_last, wanted == "upgrade node n0", "{plan:?}");
        }
    }

    #[test]
    fn a_node_that_clients_depend_on_gets_a_note_instead_of_a_drain() {
        let plan = plan([OLD; 3], |status| status["nodes"][1]["stopRefuses"] = "clients are refused".into());
        assert!(plan.notes.contains(&"without node n1, clients are refused".to_owned()), "{plan:?}");
        assert!(!format!("{:?}", plan.next).contains("hermod drain"), "{plan:?}");
    }

    #[test]
    fn a_missing_node_a_maintenance_and_a_problem_come_first() {
        type Change = fn(&mut Value);
        let cases: [(Change, &str); 7] = [
            (|status| status["nodes"][2]["state"] = "dead".into(), "node n2 does not answer"),
            (|status| status["nodes"][2]["state"] = "left".into(), "node n2 was shut down"),
            (|status| status["nodes"][2]["state"] = "suspect".into(), "node n2 has not answered"),
            (|status| status["nodes"][2]["takesNoClients"] = "drained".into(), "node n2 is drained"),
            (|status| status["nodes"][2]["draining"] = true.into(), "node n2 is being stopped"),
            (|status| status["stores"][0]["ranges"][0]["inSync"] = 2.into(), "too few voters are in sync"),
            (
                |status| status["problems"] = json!([{"what": "disk on n2", "why": "94 % full"}]),
                "disk on n2: 94 % full",
            ),
        ];
        for (change, wanted) in cases {
            let plan = plan([OLD; 3], change);
            assert!(!plan.may_upgrade && plan.reasons.len() == 1, "{plan:?}");
            assert!(plan.reasons[0].what.contains(wanted), "{plan:?}");
        }
        let evicted = plan([OLD; 3], |status| {
            (status["nodes"][2]["state"], status["nodes"][2]["evicted"]) = ("dead".into(), true.into());
        });
        assert!(evicted.may_upgrade, "{evicted:?}");
    }

    #[test]
    fn versions_that_cannot_work_together_are_refused() {
        for (versions, wanted) in [
            (["0.0.0", OLD, OLD], "can't work together"),
            (["0.3.0", NEW, NEW], "is newer than this program"),
            ([OLD, "0.1.5", NEW], "an earlier upgrade is not complete"),
        ] {
            let plan = plan(versions, |_| {});
            assert!(!plan.may_upgrade && plan.reasons[0].what.contains(wanted), "{plan:?}");
        }
        let plan = plan([NEW, OLD, OLD], |status| status["nodes"][0]["logFormat"] = 99.into());
        assert!(plan.reasons[0].what.contains("newer"), "{plan:?}");
    }

    #[test]
    fn a_single_node_may_be_upgraded_although_it_interrupts_the_service() {
        let nodes = json!([{"id": "1", "name": "here:8091", "state": "alive", "version": OLD}]);
        let plan = Plan::new(&serde_json::from_value(json!({ "nodes": nodes })).unwrap(), NEW);
        assert!(plan.may_upgrade && next(&plan) == "upgrade node here:8091", "{plan:?}");
        assert!(plan.notes[0].contains("nothing new can be stored"), "{plan:?}");
        assert!(plan.next.unwrap().to_do[0].contains("Copy its data directory"));
    }

    #[test]
    fn a_node_of_a_cluster_is_not_advised_to_copy_its_data_directory() {
        let node = |id: &str| json!({"id": id, "name": id, "state": "alive", "version": OLD});
        let plan = Plan::new(&serde_json::from_value(json!({ "nodes": [node("1"), node("2")] })).unwrap(), NEW);
        assert!(plan.next.unwrap().to_do[0].contains("Create a backup"));
    }
}
