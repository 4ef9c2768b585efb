//! Dashboard pages about the nodes, the Raft groups of the stores, and the balancers. A balancer decides which nodes
//! hold and lead the replicas of a store.

use super::forms::{Api, Fields, Next, Reply};
use super::{Failure, Frame, Visitor, show as page, unexpected};
use crate::findings::{Finding, Verdict, serves, session_ranges, troubles, verdict};
use crate::model::{Balancer, Balancers, Decision, Health, Member, NodeFigures};
use crate::words::{count, duration, filters, grouped, list, now_millis, per_second, size};
use crate::{Management, Problem};
use askama::Template;
use axum::extract::State;
use axum::http::Method;
use axum::response::Html;
use std::sync::Arc;

/// Time for which the heading of the balancers names a refused change, in milliseconds.
const REFUSED_FOR: u64 = 60_000;

/// Row of a node in a table. `None` is an unknown value.
pub(super) struct NodeRow {
    pub(super) id: String,
    pub(super) address: String,
    /// CSS class and text for the state of the node.
    pub(super) state: (&'static str, &'static str),
    /// Whether an operator can end the maintenance of the node.
    pub(super) is_drained: bool,
    pub(super) since: String,
    pub(super) clients: Option<String>,
    pub(super) leads: String,
    pub(super) cpu: Option<String>,
    pub(super) memory: Option<String>,
    pub(super) disk: Option<String>,
    pub(super) uptime: Option<String>,
    pub(super) version: Option<String>,
    pub(super) can_stop: bool,
    /// Consequences of stopping the node, in a few words.
    pub(super) cost: String,
    pub(super) consequence: String,
    /// Each range of the cluster, with the role of this node in it.
    pub(super) cells: Vec<Cell>,
}

/// Square for one range in the picture of a node.
pub(super) struct Cell {
    /// Short name of the range.
    pub(super) name: String,
    /// CSS class: the role of the node's copy, `none` without a copy, or `gone` if it does not answer.
    pub(super) class: String,
    /// Range and role in words.
    pub(super) says: String,
}

fn cell(range: &crate::model::Range, member: &Member) -> Cell {
    let number = range.range.split('@').next().and_then(|id| id.parse::<u64>().ok()).filter(|id| *id != 0);
    let (name, holds) = match (range.store.as_str(), number) {
        ("dist", _) => ("Routes".to_owned(), "subscription routes".to_owned()),
        ("inbox", Some(number)) => (number.to_string(), format!("session store range {number}")),
        ("inbox", None) => ("Sessions".to_owned(), "sessions".to_owned()),
        _ => ("Retained".to_owned(), "retained messages".to_owned()),
    };
    let (class, role) = match range.copies.iter().find(|copy| copy.node == member.id) {
        None => ("none", "no replica"),
        Some(copy) if !copy.is_there => ("gone", "unreachable"),
        Some(_) if !range.is_available => ("stuck", "no quorum"),
        Some(copy) => (copy.role.as_str(), copy.role.as_str()),
    };
    Cell { name, class: class.to_owned(), says: format!("{holds}: {role}") }
}

pub(super) fn node_rows(health: &Health, figures: &[NodeFigures]) -> Vec<NodeRow> {
    health
        .nodes
        .iter()
        .map(|member| {
            row(
                health,
                member,
                figures.iter().find(|it| it.id == member.id || it.id.is_empty() && it.address == member.address),
            )
        })
        .collect()
}

fn row(health: &Health, member: &Member, figures: Option<&NodeFigures>) -> NodeRow {
    let shown = |value: fn(&NodeFigures) -> String| figures.map(value);
    let (cost, consequence) = cost(health, member, figures);
    let is_drained = member.is_there() && member.is_draining;
    let is_empty = member.leads.is_empty() && figures.is_some_and(|it| it.clients == 0);
    NodeRow {
        id: member.id.clone(),
        address: member.name.clone(),
        state: match member.state.as_str() {
            _ if is_drained && is_empty => ("asleep", "Drained"),
            _ if is_drained => ("wait", "Draining"),
            "alive" if !serves(health, "dist") => ("warn", "No quorum"),
            "alive" if member.takes_no_clients.as_deref() == Some("standby") => ("ok", "Standby"),
            "alive" => ("ok", "Up"),
            "suspect" => ("warn", "Not responding"),
            "left" => ("asleep", "Stopped"),
            _ => ("away", "Unreachable"),
        },
        is_drained,
        since: member.for_seconds.map_or_else(String::new, |seconds| format!("for {}", duration(seconds))),
        clients: shown(|it| grouped(it.clients)),
        leads: if member.leads.is_empty() { "nothing".to_owned() } else { member.leads.join(", ") },
        cpu: figures.and_then(|it| it.cpu_percent).map(|percent| format!("{} %", per_second(percent))),
        // A node that can't measure its memory reports 0.
        memory: figures.filter(|it| it.memory_bytes > 0).map(|it| size(it.memory_bytes)),
        disk: shown(|it| format!("{} %", it.disk_used_percent)),
        uptime: shown(|it| duration(it.uptime_seconds)),
        version: shown(|it| it.version.clone()),
        can_stop: member.can_stop(),
        cost,
        consequence,
        cells: health.ranges.iter().map(|range| cell(range, member)).collect(),
    }
}

/// Describes the consequences of stopping a node: in a few words, and in detail.
fn cost(health: &Health, member: &Member, figures: Option<&NodeFigures>) -> (String, String) {
    if !member.is_there() {
        return ("Already unavailable".to_owned(), String::new());
    }
    if !member.stop_breaks.is_empty() && health.tolerates.is_none() {
        return ("Keep it running".to_owned(), "The cluster needs it to regain quorum.".to_owned());
    }
    if !member.stop_breaks.is_empty() {
        return ("Data can't be stored".to_owned(), format!("Quorum would be lost: {}.", list(&member.stop_breaks)));
    }
    if let Some(why) = &member.stop_refuses {
        return ("Clients can't connect".to_owned(), format!("Without it, {why}."));
    }
    let move_on = match figures.map(|figures| figures.clients) {
        None => "Its clients will reconnect to other nodes.".to_owned(),
        Some(0) => "It has no clients.".to_owned(),
        Some(1) => "Its client will reconnect to another node.".to_owned(),
        Some(clients) => format!("Its {} will reconnect to other nodes.", count(clients, "client")),
    };
    match member.leads.is_empty() {
        true => ("No interruption".to_owned(), format!("{move_on} Other clients are not affected.")),
        false => (
            "Publishers wait up to 1 s".to_owned(),
            format!("{move_on} Publishers with QoS 1 or 2 wait up to 1 s for a new leader."),
        ),
    }
}

/// Table row for one range (a part of a store that one Raft group replicates). It shows the role and state of the
/// range's copy on each node.
struct RangeRow {
    store: String,
    holds: &'static str,
    range: String,
    copies: Vec<(&'static str, String)>,
}

#[derive(Template)]
#[template(path = "cluster.html")]
struct ClusterPage {
    frame: Frame,
    verdict: Verdict,
    explains: String,
    troubles: Vec<Finding>,
    nodes: Vec<NodeRow>,
    /// Ids and addresses of the nodes that can be taken out for maintenance.
    movable: Vec<(String, String)>,
    /// How many ranges of the sessions serve; empty if there is only one.
    serving: String,
    ranges: Vec<RangeRow>,
}

pub(super) async fn show(visitor: Visitor, State(management): State<Arc<Management>>) -> Result<Html<String>, Failure> {
    let (mut frame, health) =
        management.frame(&visitor, "/ui/cluster", "hermod can-stop NODE".into(), "/api/v1/cluster".into()).await?;
    let figures = management.nodes_now().await;
    frame.missing = unexpected(figures.missing, &health);
    let copies = health.ranges.iter().map(|range| range.voters().0).min().unwrap_or(0);
    let explains = match copies {
        0 => "The stores have not been created yet.".to_owned(),
        1 => "Each store has only one voter. If its node stops, the cluster is unavailable.".to_owned(),
        copies => format!(
            "Each store has at least {copies} voters and needs {} for quorum. Stop only one node at a time.",
            copies / 2 + 1
        ),
    };
    let can_move = |node: &&Member| node.is_there() && !node.is_draining && node.can_stop();
    let movable = health.nodes.iter().filter(can_move).map(|node| (node.id.clone(), node.name.clone())).collect();
    Ok(page(&ClusterPage {
        frame,
        verdict: verdict(&health),
        explains,
        troubles: troubles(&health),
        nodes: node_rows(&health, &figures.nodes),
        movable,
        serving: session_ranges(&health).map_or_else(String::new, |(serving, all)| {
            format!("{serving} of {all} session store ranges are available. Each holds a share of the sessions.")
        }),
        ranges: ranges(&health),
    }))
}

fn ranges(health: &Health) -> Vec<RangeRow> {
    let row = |range: &crate::model::Range| {
        let on = |node: &Member| {
            let Some(copy) = range.copies.iter().find(|copy| copy.node == node.id) else {
                return ("–", String::new());
            };
            let role = match copy.role.as_str() {
                "leader" => "Leader",
                "voter" => "Voter",
                _ => "Learner",
            };
            let remark = match copy.lag {
                _ if !copy.is_there => "unreachable".to_owned(),
                _ if !range.is_available => "no quorum".to_owned(),
                _ if role == "Leader" => String::new(),
                None => "lag unknown".to_owned(),
                Some(0) => "up to date".to_owned(),
                Some(1) => "1 entry behind".to_owned(),
                Some(lag) => format!("{lag} entries behind"),
            };
            (role, remark)
        };
        RangeRow {
            store: range.store.clone(),
            holds: match range.store.as_str() {
                "dist" => "Subscriptions",
                "inbox" => "Sessions and queued messages",
                _ => "Retained messages",
            },
            range: range.range.clone(),
            copies: health.nodes.iter().map(on).collect(),
        }
    };
    health.ranges.iter().map(row).collect()
}

/// Begins or ends the maintenance of a node.
pub(super) async fn drain(api: Api, fields: Fields) -> Result<Next, Problem> {
    let method = match fields.action() {
        "drain" => Method::POST,
        "end" => Method::DELETE,
        _ => return Err(fields.unknown_action()),
    };
    api.send::<Reply>(method, &["nodes", fields.get("node"), "drain"], &[], None).await?;
    Ok(Next::open("/ui/cluster", &[]))
}

#[derive(Template)]
#[template(path = "balancers.html")]
struct BalancersPage {
    frame: Frame,
    says: &'static str,
    balancers: Vec<Balancer>,
    decisions: Vec<Decision>,
}

pub(super) async fn balancers(
    visitor: Visitor,
    State(management): State<Arc<Management>>,
) -> Result<Html<String>, Failure> {
    let (frame, health) =
        management.frame(&visitor, "/ui/balancers", "hermod balancer log".into(), "/api/v1/balancers".into()).await?;
    let all = management.balancers().await;
    let says = activity(&all, &health, now_millis());
    Ok(page(&BalancersPage { frame, says, balancers: all.balancers, decisions: all.decisions }))
}

/// Says what the balancers are doing. `all` has the newest decision first.
fn activity(all: &Balancers, health: &Health, now_millis: u64) -> &'static str {
    let is_refused = |store: &str| {
        let last = all.decisions.iter().find(|decision| decision.store == store);
        last.is_some_and(|it| {
            it.refusal.is_some() && it.settled_at_millis.unwrap_or(it.at_millis) + REFUSED_FOR > now_millis
        })
    };
    match () {
        () if all.balancers.iter().any(|balancer| balancer.trouble.is_some()) => "A balancer is failing.",
        () if health.ranges.iter().any(|range| !range.is_available) => "Some ranges can't be balanced without quorum.",
        () if all.decisions.iter().any(|decision| decision.outcome == "under way") => {
            "The balancers are making changes."
        }
        () if health.ranges.iter().any(|range| is_refused(&range.store)) => "A balancer's latest change was refused.",
        () => "The balancers have nothing to do.",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Range;

    #[test]
    fn a_standby_node_is_shown_as_such() {
        let range = Range { store: "dist".into(), is_available: true, ..Range::default() };
        let health = Health { ranges: vec![range], ..Health::default() };
        let state = |takes_no_clients| {
            row(&health, &Member { state: "alive".into(), takes_no_clients, ..Member::default() }, None).state.1
        };
        assert_eq!([None, Some("standby".to_owned())].map(state), ["Up", "Standby"]);
    }

    #[test]
    fn balancers_are_not_idle_while_their_changes_are_refused_or_impossible() {
        let range = Range { store: "inbox".into(), is_available: true, ..Range::default() };
        let mut health = Health { ranges: vec![range], ..Health::default() };
        let refused = Decision { store: "inbox".into(), refusal: Some("no".into()), ..Decision::default() };
        let all = Balancers { decisions: vec![refused], ..Balancers::default() };
        assert!(activity(&all, &health, 1000).contains("refused"));
        assert!(activity(&all, &health, REFUSED_FOR).contains("nothing to do"));
        health.ranges[0].is_available = false;
        assert!(activity(&all, &health, REFUSED_FOR).contains("without quorum"));
    }
}
