//! Dashboard page with lost messages by cause, topics that nobody receives, and refused logins.

use super::chart::{Chart, Series};
use super::{Failure, Frame, InTenant, show as page};

use crate::findings::{ClientLink, Finding};
use crate::incidents::{self, advice, advice_for_loss, named, notes};
use crate::model::{Combined, Incidents, Span, UnheardTopic};
use crate::words::{count, filters, now_millis};
use askama::Template;
use axum::response::Html;
use std::collections::BTreeMap;

/// Maximum number of clients that the page names for each cause of lost messages.
const CLIENTS: usize = 5;
/// Maximum number of topics without a subscriber on the page.
const TOPICS: usize = 20;

struct Cause {
    name: String,
    says: &'static str,
    count: u64,
    /// Name of each client, its page, and its number of lost messages.
    clients: Vec<(String, ClientLink, u64)>,
    others: u64,
    advice: String,
}

#[derive(Template)]
#[template(path = "dropped.html")]
struct DroppedPage {
    frame: Frame,
    says: String,
    causes: Vec<Cause>,
    chart: Option<Chart>,
    unheard: Vec<UnheardTopic>,
    refusals: Vec<Finding>,
    more_refusals: u64,
}

pub(super) async fn show(InTenant(visitor, management): InTenant) -> Result<Html<String>, Failure> {
    let program = "/api/v1/events?event=dropped".to_owned();
    let (mut frame, _) = management.frame(&visitor, "/ui/dropped", "hermod top".into(), program).await?;
    let Incidents { lost, refused, mut unheard, missing, .. } = incidents::collect(&*management.cluster).await;
    // A single message may just have been earlier than its subscriber.
    unheard.retain(|topic| topic.count > 1);
    unheard.truncate(TOPICS);
    frame.missing = missing;
    // The statistics count all tenants, and lack the last half minute. The events have both.
    let causes = lost.events.iter().filter_map(|event| Some((event.cause.clone()?, 0)));
    let mut totals: BTreeMap<String, u64> = causes.collect();
    let moments = if management.tenant().is_some() { Vec::new() } else { management.history(Span::Hour).await? };
    let at_least = if management.tenant().is_some() && !lost.others.is_empty() { "At least " } else { "" };
    for (cause, count) in moments.iter().flat_map(|moment| &moment.dropped) {
        *totals.entry(cause.clone()).or_default() += count;
    }
    let mut causes: Vec<Cause> = totals.into_iter().map(|(name, count)| cause(name, count, &lost)).collect();
    causes.sort_by_key(|cause| std::cmp::Reverse(cause.count));
    let values = moments.iter().map(|moment| (moment.at_millis, moment.dropped.values().sum::<u64>() as f64 / 10.0));
    let line = Series { name: "lost", values: values.collect() };
    let all: u64 = causes.iter().map(|cause| cause.count).sum();
    let was = if all == 1 { "was" } else { "were" };
    Ok(page(&DroppedPage {
        frame,
        says: match all {
            0 => "No messages were lost in the last hour.".to_owned(),
            all => format!("{at_least}{} {was} lost in the last hour.", count(all, "message")),
        },
        chart: Chart::new(("lost", "Messages lost per second"), "", &[line], Span::Hour, now_millis())
            .filter(|_| all > 0 && management.tenant().is_none()),
        causes,
        unheard,
        more_refusals: refused.others.values().sum(),
        refusals: notes(&Incidents { refused, ..Incidents::default() }),
    }))
}

fn cause(name: String, count: u64, lost: &Combined) -> Cause {
    let mut clients: BTreeMap<(&str, Option<&str>), u64> = BTreeMap::new();
    for event in lost.events.iter().filter(|event| event.cause.as_ref() == Some(&name)) {
        let client = (event.client_id.as_deref().unwrap_or_default(), event.tenant.as_deref());
        *clients.entry(client).or_default() += event.count;
    }
    // The counters and the events of the last seconds are not from the same moment.
    let count = count.max(clients.values().sum());
    let shown = |((client, tenant), count): ((&str, Option<&str>), u64)| {
        (named(client, tenant), ClientLink { id: client.to_owned(), tenant: tenant.map(str::to_owned) }, count)
    };
    let mut clients: Vec<(String, ClientLink, u64)> = clients.into_iter().map(shown).collect();
    clients.sort_by_key(|(.., count)| std::cmp::Reverse(*count));
    let more = lost.others.get(&name).copied().unwrap_or(0);
    let others = clients.len().saturating_sub(CLIENTS) as u64 + more;
    clients.truncate(CLIENTS);
    let worst = lost.events.iter().filter(|event| event.cause.as_ref() == Some(&name)).max_by_key(|event| event.count);
    let advice = worst.map_or_else(|| advice(&name).to_owned(), advice_for_loss);
    Cause { says: in_words(&name), advice, name, count, clients, others }
}

fn in_words(cause: &str) -> &'static str {
    match cause {
        _ if incidents::is_full_queue(cause) => "The session queue was full",
        "offline_qos0" => "The client was not connected",
        "slow_receiver" => "The client reads too slowly",
        "expired" => "The message expired before delivery",
        "session_ended" => "The session ended with messages still queued",
        "packet_too_large" => "The message was larger than the client accepts",
        "topic_invalid" => "The topic contains a control character",
        "node_away" => "Another node did not accept the message in time, or a reconnect skipped it (QoS 0)",
        "route_lost" => "A recovery had lost the route to the session",
        "unavailable" => "A store could not save the message, or its publisher was disconnected first",
        "persistent_fanout" | "group_fanout" => "The message had too many receivers",
        "tenant_quota" => "The tenant was out of space: delivered, but not stored",
        "stream_retention" => "A stream removed the message before a consumer group read it",
        "stream_skipped" => "An operator or a worker skipped the message in a stream",
        "stream_refused" => "A stream was being restored, or too small for the message",
        "tenant_disabled" => "The will or message belongs to a disabled or deleted tenant",
        "will_outdated" => "The will was in an archive or a backup, and its client had reconnected",
        "retained_outdated" => "The retained message was delayed, and its topic already had a newer one",
        "bridge_left_out" => "A bridge did not forward the message",
        "disk_alarm" => "The disk was too full: delivered, but not retained",
        "not_authorized" => "The ACL denied the message",
        "will_not_authorized" => "The ACL denied the will, or its client lost access",
        _ => "Another cause",
    }
}
