//! Overview page of the dashboard: the state of the cluster, current problems, and charts of the last hour.

use super::chart::{Chart, Series};
use super::cluster::{NodeRow, node_rows};
use super::{Failure, Frame, InTenant, Visitor, show as page, unexpected};
use crate::findings::{Finding, Grade, Verdict, hints, troubles, verdict};
use crate::model::{Health, Incidents, Moment, NodeFigures, Span, Tenant};
use crate::words::{count, grouped, now_millis, size};
use crate::{Management, Problem, ask, incidents};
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
    let mut notes = [hints(&health), incidents::notes(&incidents)].concat();
    let more_notes = cut(&mut notes, &incidents);
    let mut copies = worst(&health);
    copies.sort_by_key(|there| !there);
    Ok(page(&Overview {
        frame,
        verdict: verdict(&health),
        serves: serves(&figures.nodes),
        there: copies.iter().filter(|there| **there).count(),
        needed: copies.len() / 2 + 1,
        copies,
        troubles: troubles(&health),
        notes,
        more_notes,
        nodes: node_rows(&health, &figures.nodes),
        charts: charts(&management.history(span).await?, span),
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
    let usage = management.of_cluster().ask_here(ask::Tenant { name: tenant.to_owned() }).await.ok();
    Ok(TenantOverview { frame, tenant: tenant.to_owned(), usage, notes, more_notes })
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
    let asleep = nodes.iter().map(|node| node.sleeping_sessions).sum();
    let wait = match asleep {
        0 => String::new(),
        1 => " Another session waits for its client to reconnect.".to_owned(),
        more => format!(" Another {} wait for their clients to reconnect.", count(more, "session")),
    };
    let serve = if nodes.len() == 1 { "serves" } else { "serve" };
    format!("{} {serve} {}.{wait}", count(nodes.len() as u64, "node"), count(clients, "client"))
}

fn charts(moments: &[Moment], span: Span) -> Vec<Chart> {
    let series = |name, value: fn(&Moment) -> Option<f64>| {
        let values = moments.iter().filter_map(|moment| Some((moment.at_millis, value(moment)?))).collect();
        Series { name, values }
    };
    let now = now_millis();
    let messages = [series("sent", |m| Some(m.sent)), series("received", |m| Some(m.received))];
    let stored = [series("99 % within", |m| m.stored_most_millis), series("half within", |m| m.stored_half_millis)];
    let messages = Chart::new(("messages", "Messages per second"), "", &messages, span, now);
    let stored = Chart::new(("latency", "Time until a message is stored"), " ms", &stored, span, now);
    messages.into_iter().chain(stored).collect()
}
