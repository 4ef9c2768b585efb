//! Overview page of the dashboard: the state of the cluster, its clients and messages, its nodes, and current problems.

use super::chart::{Chart, Series};
use super::cluster::{NodeRow, node_rows};
use super::{Failure, Frame, InTenant, Visitor, show as page, unexpected};
use crate::findings::{self, Finding, Grade, Verdict, hints, troubles, verdict};
use crate::model::{Health, Incidents, Moment, NodeFigures, Span, Tenant, Totals};
use crate::words::{count, grouped, now_millis, per_second, size};
use crate::{Condition, Management, Problem, ask, incidents};
use askama::Template;
use axum::extract::Query;
use axum::http::StatusCode;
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

/// Large figure at the top of the page.
struct Tile {
    name: &'static str,
    value: String,
    /// Unit and context of the value.
    below: String,
    /// Page with the details.
    link: &'static str,
    /// CSS class that marks a problem; empty without one.
    class: &'static str,
}

/// Overview of one tenant. It has no nodes and no charts, because their figures count all tenants.
#[derive(Template)]
#[template(path = "tenant_overview.html")]
struct TenantOverview {
    frame: Frame,
    tenant: String,
    /// `None` if the tenant has no clients, no data and no settings.
    usage: Option<Tenant>,
    notes: Vec<Finding>,
    more_notes: u64,
}

/// Query parameters of the page.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Wanted {
    /// Name of the time span that the charts cover.
    span: String,
}

pub(super) async fn show(
    InTenant(visitor, management): InTenant<Visitor>,
    Query(Wanted { span }): Query<Wanted>,
) -> Result<Html<String>, Failure> {
    if let Some(tenant) = management.tenant() {
        return Ok(page(&of_tenant(&management, &visitor, tenant).await?));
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
        tiles: tiles(&health, &figures.nodes, totals.unwrap_or_default(), &moments, (lost, span)),
        verdict: verdict(&health),
        serves: serves(&figures.nodes),
        there: copies.iter().filter(|there| **there).count(),
        needed: copies.len() / 2 + 1,
        copies,
        troubles: troubles(&health),
        notes,
        more_notes,
        nodes: node_rows(&health, &figures.nodes),
        charts: charts(&moments, span),
        span,
    }))
}

async fn of_tenant(management: &Management, visitor: &Visitor, tenant: &str) -> Result<TenantOverview, Problem> {
    let (mut frame, _) = management.frame(visitor, "/", "hermod events".into(), "/api/v1/incidents".into()).await?;
    let incidents = incidents::collect(&*management.cluster).await;
    let mut notes = incidents::notes(&incidents);
    let more_notes = cut(&mut notes, &incidents);
    frame.missing = incidents.missing;
    // The answer is about this tenant alone, so its own token may see it.
    let usage = match management.of_cluster().ask_here(ask::Tenant { name: tenant.to_owned() }).await {
        Err(Problem::Refused(StatusCode::NOT_FOUND, _)) => None,
        answer => Some(answer?),
    };
    Ok(TenantOverview { frame, tenant: tenant.to_owned(), usage, notes, more_notes })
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
fn cut(notes: &mut Vec<Finding>, incidents: &Incidents) -> u64 {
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

fn serves(nodes: &[NodeFigures]) -> String {
    let clients = nodes.iter().map(|node| node.clients).sum();
    let serve = if nodes.len() == 1 { "serves" } else { "serve" };
    format!("{} {serve} {}.", count(nodes.len() as u64, "node"), count(clients, "client"))
}

fn tiles(
    health: &Health,
    nodes: &[NodeFigures],
    totals: Totals,
    moments: &[Moment],
    (lost, span): (u64, Span),
) -> [Tile; 6] {
    let sum = |of: fn(&NodeFigures) -> u64| nodes.iter().map(of).sum();
    let tile = |name, value, below: &str, link| Tile { name, value, below: below.to_owned(), link, class: "" };
    let stored = moments.last().and_then(|moment| moment.stored_most_millis);
    // Only the leaders count sessions and their messages.
    let of_sessions = |of| if findings::serves(health, "inbox") { grouped(sum(of)) } else { "?".to_owned() };
    let offline = format!("{} offline", of_sessions(|it| it.sleeping_sessions));
    [
        tile("Connected clients", grouped(sum(|it| it.clients)), &offline, "/ui/clients"),
        tile("Messages in", grouped(totals.received_per_second), "per second", "/ui/topics"),
        tile("Messages out", grouped(totals.sent_per_second), "per second", "/ui/clients?order=gets"),
        Tile {
            class: if health.has(Condition::QueueFilling) || health.has(Condition::AbsentMember) { "warn" } else { "" },
            ..tile("Queued", of_sessions(|it| it.waiting_messages), "messages", "/ui/clients?order=waiting")
        },
        Tile {
            class: if lost > 0 || health.has(Condition::MessagesDropped) { "warn" } else { "" },
            ..tile("Lost", grouped(lost), &format!("in the last {}", span.name()), "/ui/dropped")
        },
        match stored {
            Some(millis) => {
                tile("Write latency", format!("{} ms", per_second(millis)), "99th percentile", "/ui/cluster")
            }
            None => tile("Write latency", "–".to_owned(), "no recent writes", "/ui/cluster"),
        },
    ]
}

#[allow(clippy::cast_precision_loss, reason = "a chart needs three digits")]
fn charts(moments: &[Moment], span: Span) -> Vec<Chart> {
    let series = |name, value: fn(&Moment) -> Option<f64>| {
        let values = moments.iter().filter_map(|moment| Some((moment.at_millis, value(moment)?))).collect();
        Series { name, values }
    };
    let chart = |name, unit, series: &[Series]| Chart::new(name, unit, series, span, now_millis());
    let messages = [series("out", |m| Some(m.sent)), series("in", |m| Some(m.received))];
    let stored = [series("p99", |m| m.stored_most_millis), series("median", |m| m.stored_half_millis)];
    let all = [
        chart(("clients", "Connected clients"), "", &[series("latest", |m| Some(m.clients as f64))]),
        chart(("messages", "Messages per second"), "", &messages),
        chart(("waiting", "Queued messages"), "", &[series("latest", |m| Some(m.waiting as f64))]),
        chart(("lost", "Lost messages"), "", &[series("latest", |m| Some(m.dropped.values().sum::<u64>() as f64))]),
        chart(("latency", "Write latency"), " ms", &stored),
    ];
    all.into_iter().flatten().collect()
}
