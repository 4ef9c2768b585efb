//! Dashboard pages about the nodes, the Raft groups of the stores, and the balancers. A balancer decides which nodes
//! hold and lead the replicas of a store.

use super::{Actor, Failure, Frame, Visitor, show as page, unexpected};
use crate::ask;
use crate::findings::{Finding, Grade, Verdict, serves, session_ranges, troubles, verdict};
use crate::model::{Balancer, Decision, Health, Member, NodeFigures};
use crate::words::{count, duration, filters, list, size};
use crate::{Management, Problem};
use askama::Template;
use axum::extract::{Form, State};
use axum::response::{Html, Redirect};
use serde::Deserialize;
use std::sync::Arc;

/// Row of a node in a table.
pub(super) struct NodeRow {
    pub(super) id: String,
    pub(super) address: String,
    /// CSS class and text for the state of the node.
    pub(super) state: (&'static str, &'static str),
    /// Whether an operator can end the maintenance of the node.
    pub(super) is_drained: bool,
    pub(super) since: String,
    pub(super) clients: String,
    pub(super) leads: String,
    pub(super) memory: String,
    pub(super) disk: String,
    pub(super) uptime: String,
    pub(super) version: String,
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
    let shown = |value: fn(&NodeFigures) -> String| figures.map_or_else(|| "?".to_owned(), value);
    let (cost, consequence) = cost(member, figures);
    let is_drained = member.is_there() && member.is_draining;
    let is_empty = member.leads.is_empty() && figures.is_some_and(|it| it.clients == 0);
    NodeRow {
        id: member.id.clone(),
        address: member.name.clone(),
        state: match member.state.as_str() {
            _ if is_drained && is_empty => ("asleep", "Drained"),
            _ if is_drained => ("wait", "Draining"),
            "alive" if !serves(health, "dist") => ("warn", "No quorum"),
            "alive" => ("ok", "Up"),
            "suspect" => ("warn", "Not responding"),
            "left" => ("asleep", "Stopped"),
            _ => ("away", "Unreachable"),
        },
        is_drained,
        since: member.for_seconds.map_or_else(String::new, |seconds| format!("for {}", duration(seconds))),
        clients: shown(|it| crate::words::grouped(it.clients)),
        leads: if member.leads.is_empty() { "nothing".to_owned() } else { member.leads.join(", ") },
        memory: shown(|it| size(it.memory_bytes)),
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
fn cost(member: &Member, figures: Option<&NodeFigures>) -> (String, String) {
    if !member.is_there() {
        return ("Already stopped".to_owned(), String::new());
    }
    if !member.stop_breaks.is_empty() {
        return ("Data can't be stored".to_owned(), format!("Quorum would be lost: {}.", list(&member.stop_breaks)));
    }
    if let Some(why) = &member.stop_refuses {
        return ("Clients can't connect".to_owned(), format!("Without it, {why}."));
    }
    let clients = figures.map_or(0, |figures| figures.clients);
    let move_on = match clients {
        0 => "It has no clients.".to_owned(),
        1 => "Its client will reconnect to another node.".to_owned(),
        clients => format!("Its {} will reconnect to other nodes.", count(clients, "client")),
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
                _ if role == "Leader" => String::new(),
                None | Some(0) => "up to date".to_owned(),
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

/// Form fields with the node whose maintenance begins or ends.
#[derive(Deserialize)]
pub(super) struct Drained {
    node: String,
    /// `end` ends the maintenance.
    #[serde(default)]
    r#do: String,
}

pub(super) async fn drain(
    Actor(caller): Actor,
    State(management): State<Arc<Management>>,
    Form(Drained { node, r#do: what }): Form<Drained>,
) -> Result<Redirect, Failure> {
    management.drain(&caller, &node, what != "end").await?;
    Ok(Redirect::to("/ui/cluster"))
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
    let (frame, _) =
        management.frame(&visitor, "/ui/balancers", "hermod balancer log".into(), "/api/v1/balancers".into()).await?;
    let all = management.balancers().await;
    let is_in_trouble = all.balancers.iter().any(|balancer| balancer.trouble.is_some());
    let is_busy = all.decisions.iter().any(|decision| decision.outcome == "under way");
    let says = match (is_in_trouble, is_busy) {
        (true, _) => "A balancer is failing.",
        (false, true) => "The balancers are making changes.",
        (false, false) => "The balancers have nothing to do.",
    };
    Ok(page(&BalancersPage { frame, says, balancers: all.balancers, decisions: all.decisions }))
}

impl Management {
    /// Starts or ends the maintenance of a node. When the maintenance starts, the node hands its Raft leaderships over
    /// to other nodes and disconnects its clients, which then connect to other nodes.
    pub(crate) async fn drain(&self, caller: &telemetry::Caller, node: &str, is_drained: bool) -> Result<(), Problem> {
        let mut matching = self.cluster.nodes().into_iter().filter(|known| known.is(node));
        let found = matching.next().ok_or_else(|| Problem::Absent(format!("there is no node {node:?}")))?;
        if let Some(other) = matching.next() {
            let both = format!("{} and {}", found.name, other.name);
            return Err(Problem::Wrong(format!("{node:?} means more than one node: {both}; give the id or the port")));
        }
        let asked = self.cluster.ask_one(&found, ask::Drain { is_drained }).await;
        asked.map_err(|error| match Problem::from(error) {
            Problem::Wrong(why) => Problem::Conflict(why),
            other => other,
        })?;
        let what = if is_drained { "started" } else { "ended" };
        let node = found.name;
        telemetry::audit!(self.gate, caller, { node, }, "{what} the maintenance of node {node}");
        Ok(())
    }
}
