//! Overview page of the dashboard: the state of the cluster, its clients and messages, its nodes, and current problems.

use super::chart::{Chart, Series};
use super::cluster::{NodeRow, node_rows};
use super::tenant_overview::TenantOverview;
use super::tile::Tile;
use super::{Failure, Frame, InTenant, show as page, unexpected};
use crate::findings::{self, Finding, Verdict, hints, troubles, verdict};
use crate::model::{Health, Incidents, Moment, NodeFigures, Span, Totals};
use crate::words::{count, grouped, now_millis, per_second};
use crate::{Condition, ask, incidents};
use askama::Template;
use axum::extract::Query;
use axum::response::Html;
use serde::Deserialize;

/// Maximum number of notes about clients on the overview page.
const NOTES: usize = 5;

#[derive(Template)]
#[template(path = "overview.html")]
struct Overview {
    frame: Frame,
    verdict: Verdict,
    serves: String,
    tiles: [Tile; 6],
    /// Voters of the Raft group with the fewest working voters: `true` for each voter that works.
    copies: Vec<bool>,
    there: usize,
    needed: usize,
    troubles: Vec<Finding>,
    notes: Vec<Finding>,
    more_notes: u64,
    nodes: Vec<NodeRow>,
    charts: Vec<Chart>,
    span: Span,
}

/// Query parameters of the page.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Wanted {
    /// Name of the time span that the charts cover.
    span: String,
}

pub(super) async fn show(
    InTenant(visitor, management): InTenant,
    Query(Wanted { span }): Query<Wanted>,
) -> Result<Html<String>, Failure> {
    if let Some(tenant) = management.tenant() {
        return Ok(page(&TenantOverview::new(&management, &visitor, tenant).await?));
    }
    let span = Span::ALL.into_iter().find(|it| it.name() == span).unwrap_or_default();
    let (mut frame, health) = management.frame(&visitor, "/", "hermod status".into(), "/api/v1/cluster".into()).await?;
    let figures = management.nodes_now().await;
    frame.missing = unexpected(figures.missing, &health);
    let incidents = incidents::collect(&*management.cluster).await;
    let mut notes = [hints(&health), incidents::notes(&without_alarms(incidents.clone(), &health))].concat();
    let more_notes = cut(&mut notes, &incidents);
    let mut copies = worst(&health);
    copies.sort_by_key(|there| !there);
    let (moments, totals) = (management.history(span).await?, management.ask_here(ask::Cluster).await?.totals);
    // The statistics lack the last half minute, which the events have.
    let counted: u64 = moments.iter().flat_map(|moment| moment.dropped.values()).sum();
    let lost = counted.max(incidents.lost.events.iter().map(|event| event.count).sum());
    Ok(page(&Overview {
        frame,
        tiles: tiles(&health, &figures.nodes, totals, &moments, (lost, span)),
        verdict: verdict(&health),
        serves: serves(&health, &figures.nodes),
        there: copies.iter().filter(|there| **there).count(),
        needed: copies.len() / 2 + 1,
        copies,
        troubles: troubles(&health),
        notes,
        more_notes,
        nodes: node_rows(&health, &figures.nodes),
        charts: charts(&moments, span, findings::serves(&health, "inbox")),
        span,
    }))
}

/// Removes the problems of queues that an alarm shows already.
fn without_alarms(mut incidents: Incidents, health: &Health) -> Incidents {
    let is_dropping = health.has(Condition::MessagesDropped);
    incidents.lost.events.retain(|event| !(is_dropping && event.is_of_full_queue()));
    incidents.queues.retain(|queue| match queue.full_in_seconds {
        Some(_) => !is_dropping && !health.has(Condition::QueueFilling),
        None => !health.has(Condition::AbsentMember),
    });
    incidents
}

/// Keeps the first notes, and returns the number of problems that the page then lacks.
pub(super) fn cut(notes: &mut Vec<Finding>, incidents: &Incidents) -> u64 {
    let combined = [&incidents.lost, &incidents.refused, &incidents.denied];
    let others: u64 = combined.into_iter().flat_map(|combined| combined.others.values()).sum();
    let more = notes.len().saturating_sub(NOTES) as u64 + others;
    notes.truncate(NOTES);
    more
}

/// Finds the Raft group with the fewest working voters, and returns for each of its voters whether it works.
fn worst(health: &Health) -> Vec<bool> {
    let there = |range: &&crate::model::Range| range.voters().1;
    let worst = health.ranges.iter().min_by_key(there);
    let voters = |range: &crate::model::Range| {
        range.copies.iter().filter(|copy| copy.role != "learner").map(|copy| copy.is_there).collect()
    };
    worst.map(voters).unwrap_or_default()
}

fn serves(health: &Health, nodes: &[NodeFigures]) -> String {
    let clients = nodes.iter().map(|node| node.clients).sum();
    let is_idle = |node: &NodeFigures| {
        let reason = health.nodes.iter().find(|it| it.id == node.id).and_then(|it| it.takes_no_clients.as_deref());
        reason.is_some() && node.clients == 0
    };
    let serving = nodes.iter().filter(|node| !is_idle(node)).count();
    let serve = if serving == 1 { "serves" } else { "serve" };
    // Each CONNECT has to look for a stored session of the client.
    let refused = match findings::session_ranges(health) {
        _ if findings::serves(health, "inbox") => "",
        Some((1.., _)) => " Some new connections are refused.",
        _ => " New connections are refused.",
    };
    format!("{} {serve} {}.{refused}", count(serving as u64, "node"), count(clients, "client"))
}

fn tiles(
    health: &Health,
    nodes: &[NodeFigures],
    totals: Option<Totals>,
    moments: &[Moment],
    (lost, span): (u64, Span),
) -> [Tile; 6] {
    let sum = |of: fn(&NodeFigures) -> u64| nodes.iter().map(of).sum();
    let stored = moments.last().and_then(|moment| moment.stored_most_millis).filter(|_| health.tolerates.is_some());
    // Only the leaders count sessions and their messages.
    let of_sessions = |of| findings::serves(health, "inbox").then(|| grouped(sum(of)));
    let offline = of_sessions(|it| it.sleeping_sessions).map_or("offline: unknown".to_owned(), |it| it + " offline");
    [
        Tile::new("Connected", grouped(sum(|it| it.clients)), &offline, "/ui/clients"),
        Tile::new("Messages in", totals.map(|it| grouped(it.received_per_second)), "per second", "/ui/topics"),
        Tile::new("Messages out", totals.map(|it| grouped(it.sent_per_second)), "per second", "/ui/clients?order=gets"),
        Tile {
            warns: health.has(Condition::QueueFilling) || health.has(Condition::AbsentMember),
            ..Tile::new("Queued", of_sessions(|it| it.waiting_messages), "messages", "/ui/clients?order=waiting")
        },
        Tile {
            warns: lost > 0 || health.has(Condition::MessagesDropped),
            ..Tile::new("Lost", grouped(lost), &format!("in the last {}", span.name()), "/ui/dropped")
        },
        match stored {
            Some(millis) => {
                Tile::new("Write latency", format!("{} ms", per_second(millis)), "99th percentile", "/ui/cluster")
            }
            None => Tile::new("Write latency", "–".to_owned(), "no recent writes", "/ui/cluster"),
        },
    ]
}

#[allow(clippy::cast_precision_loss, reason = "a chart needs three digits")]
fn charts(moments: &[Moment], span: Span, knows_sessions: bool) -> Vec<Chart> {
    let series = |name, value: fn(&Moment) -> Option<f64>| {
        let values = moments.iter().filter_map(|moment| Some((moment.at_millis, value(moment)?))).collect();
        Series { name, values }
    };
    let chart = |name, unit, series: &[Series]| Chart::new(name, unit, series, span, now_millis());
    let messages = [series("out", |m| Some(m.sent)), series("in", |m| Some(m.received))];
    let stored = [series("p99", |m| m.stored_most_millis), series("median", |m| m.stored_half_millis)];
    // Only leaders count queued messages, so their chart would drop to 0 during an outage.
    let all = [
        chart(("clients", "Connected clients"), "", &[series("latest", |m| Some(m.clients as f64))]),
        chart(("messages", "Messages per second"), "", &messages),
        chart(("waiting", "Queued messages"), "", &[series("latest", |m| Some(m.waiting as f64))])
            .filter(|_| knows_sessions),
        chart(("lost", "Lost messages"), "", &[series("latest", |m| Some(m.dropped.values().sum::<u64>() as f64))]),
        chart(("latency", "Write latency"), " ms", &stored),
    ];
    all.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::Member;

    #[test]
    fn a_standby_node_does_not_count_as_serving() {
        let node = |(id, reason, clients): (&str, Option<&str>, u64)| {
            let member = Member { id: id.into(), takes_no_clients: reason.map(str::to_owned), ..Member::default() };
            (member, NodeFigures { id: id.into(), clients, ..NodeFigures::default() })
        };
        let all = [("a", None, 0), ("b", Some("full"), 7), ("c", Some("standby"), 0)];
        let (nodes, figures): (Vec<_>, Vec<_>) = all.into_iter().map(node).unzip();
        let text = serves(&Health { nodes, ..Health::default() }, &figures);
        assert!(text.starts_with("2 nodes serve 7 clients."), "{text}");
    }
}
