//! Creates the list of lost messages, refused logins and other problems of clients for the dashboard. Combines entries
//! with the same client and cause, so that the list stays short: many clients can lose messages at the same time, and
//! each open page of the dashboard requests the list every 2 s.

use base_types::TenantId;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::records::events::{Events, other_tenant};
use management::find_loops;
use management::model::{Combined, Event, EventKind, Incidents, UnheardTopic};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// Maximum number of clients that are named for each cause of lost messages or refused logins.
const CLIENTS: usize = 20;

/// Returns the incidents of this node since a time, in milliseconds since 1970. Without a tenant, returns those of all
/// tenants. With a generation, leaves out the events of other ones.
pub(super) fn since(node: &Node, tenant: Option<&TenantId>, generation: Option<u32>, since_millis: u64) -> Incidents {
    let mut queues = node.queues.report().named.clone();
    queues.retain(|queue| tenant.is_none_or(|tenant| other_tenant(tenant) == queue.tenant));
    let of_clients = incidents(&node.events, tenant, generation, since_millis);
    Incidents { queues, unheard: unheard(node, tenant, since_millis), ..of_clients }
}

/// Returns the lost messages, refused logins and other problems of clients since a time.
fn incidents(events: &Events, tenant: Option<&TenantId>, generation: Option<u32>, since_millis: u64) -> Incidents {
    let tenant = tenant.map(other_tenant);
    let is_of_tenant = |event: &Event| {
        tenant.as_ref().is_none_or(|tenant| *tenant == event.tenant)
            && generation.is_none_or(|generation| generation == event.generation)
    };
    summarize(|kind| events.recent(kind, since_millis, usize::MAX, |event| event.event == kind && is_of_tenant(event)))
}

/// Returns the topics with messages that nobody has received since a time.
fn unheard(node: &Node, tenant: Option<&TenantId>, since_millis: u64) -> Vec<UnheardTopic> {
    let mut topics = node.events.unheard.topics(tenant);
    for topic in &mut topics {
        (topic.since_millis, topic.at_millis) = (node.date_of(topic.since_millis), node.date_of(topic.at_millis));
    }
    topics.retain(|topic| topic.at_millis >= since_millis);
    topics
}

/// Returns the problems of clients that a list of events contains. Expects the newest events first.
pub(super) fn of_events(events: &[Arc<Event>]) -> Incidents {
    summarize(|kind| events.iter().filter(|event| event.event == kind).cloned().collect())
}

fn summarize(find: impl Fn(EventKind) -> Vec<Arc<Event>>) -> Incidents {
    // A node that is drained or stops sends clients away on purpose.
    let mut refused = find(EventKind::Refused);
    refused.retain(|event| !matches!(event.cause.as_deref(), Some("use_another_server" | "server_shutting_down")));
    Incidents {
        lost: combine(&find(EventKind::Dropped), |event| event.client_id.as_deref()),
        refused: combine(&refused, |event| event.user.as_deref().or(event.client_id.as_deref())),
        denied: combine(&find(EventKind::Denied), |event| event.client_id.as_deref()),
        loops: find_loops(find(EventKind::Disconnected).iter().map(|event| &**event)),
        ..Incidents::default()
    }
}

/// Combines events with the same client and cause. Expects the newest events first.
fn combine<'a>(events: &'a [Arc<Event>], client: impl Fn(&'a Event) -> Option<&'a str>) -> Combined {
    // Another tenant may have a client with the same id.
    let mut causes: BTreeMap<&str, HashMap<_, (u64, &Event)>> = BTreeMap::new();
    for event in events {
        let clients = causes.entry(event.cause.as_deref().unwrap_or_default()).or_default();
        let (count, kept) = clients.entry((event.tenant.as_deref(), client(event))).or_insert((0, event));
        *count += event.count;
        if event.event == EventKind::Dropped {
            *kept = event;
        }
    }
    let mut combined = Combined::default();
    for (cause, clients) in causes {
        let mut clients: Vec<_> = clients.into_values().collect();
        if clients.len() > CLIENTS {
            combined.others.insert(cause.to_owned(), (clients.len() - CLIENTS) as u64);
            clients.select_nth_unstable_by_key(CLIENTS, |(count, _)| Reverse(*count));
            clients.truncate(CLIENTS);
        }
        combined.events.extend(clients.into_iter().map(|(count, event)| Event { count, ..event.clone() }));
    }
    combined
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::{ClientId, WallMs};
    use hermod_data_path::records::events::EventClient;

    #[test]
    fn a_tenant_has_no_incidents_of_another_one_with_its_name() {
        let (events, acme) = (Events::default(), TenantId::new("acme").unwrap());
        for (generation, count) in [(0, 10), (1, 20), (2, 40)] {
            let who = EventClient { tenant: Some(&acme), generation, ..EventClient::default() };
            events.record_client(WallMs(1), EventKind::Dropped, who, "expired", count, String::new());
        }
        let lost = |generation| incidents(&events, Some(&acme), generation, 0).lost.events[0].count;
        assert_eq!([lost(Some(1)), lost(None)], [20, 70]);
    }

    #[test]
    fn thousands_of_losing_clients_make_a_short_answer_with_the_worst_ones() {
        let events = Events::default();
        for at in 0..6000 {
            let client = ClientId::new(format!("c{}", at % 3000)).unwrap();
            let who = EventClient { client: Some(&client), ..EventClient::default() };
            let count = if at % 3000 == 7 { 1000 } else { 1 };
            events.record_client(WallMs(at), EventKind::Dropped, who, "expired", count, String::new());
            events.record_client(WallMs(at), EventKind::Connected, who, "", 1, String::new());
        }
        let Incidents { lost, refused, .. } = incidents(&events, None, None, 0);
        assert_eq!((lost.events.len(), lost.others["expired"], refused.events.len()), (CLIENTS, 2980, 0));
        let worst = lost.events.iter().max_by_key(|event| event.count).unwrap();
        assert_eq!((worst.client_id.as_deref(), worst.count, worst.at_millis), (Some("c7"), 2000, 7));
    }
}
