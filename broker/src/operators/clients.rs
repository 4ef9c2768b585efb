//! Lists clients for operators: those that are connected to this node and, if it leads the session store, those with a
//! persistent session.

use base_types::{ClientId, ClientKey, QoS, SubscriptionFilter, SubscriptionOptions, TenantId};
use bytestring::ByteString;
use hermod_data_path::delivery::live::{Connected, Flow};
use hermod_data_path::delivery::node::Node;
use hermod_data_path::records::counters;
use inbox_api::{Entry, InboxSummary, InboxView, PendingWill};
use management::model::{
    BanKind, Client, ClientView, Connection, Order, Part, Payload, Search, Session, State, Subscription, Traffic,
    WaitingMessage, Will,
};
use management::{AskError, NodeName};
use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use telemetry::Label;

/// Maximum number of sessions that one search for clients checks. The next search continues after the last client id
/// that was checked.
const SESSIONS_LOOKED_AT: usize = 50_000;
/// Maximum number of sessions that are read under one lock of the session store.
const SESSIONS_AT_ONCE: usize = 512;
/// Maximum number of payload bytes that an operator sees of each message.
const PAYLOAD_MAX: usize = 4096;

/// Returns the key of a client of a tenant. Returns `None` if `client` is not a valid client id.
pub(super) fn id(tenant: &TenantId, client: &str) -> Option<ClientKey> {
    Some(ClientKey { tenant: tenant.clone(), client: ClientId::new(client.to_owned()).ok()? })
}

fn named(text: &ByteString) -> Option<String> {
    (!text.is_empty()).then(|| text.to_string())
}

/// Lists the clients of a tenant that are connected to this node and match a search.
pub(super) fn connections(node: &Node, tenant: &TenantId, me: &NodeName, search: &Search) -> Part {
    let is_here = |node: &String| me.is(node);
    if !search.node.as_ref().is_none_or(is_here) {
        return Part { leads: true, ..Part::default() };
    }
    let text = search.search.as_ref().map(|text| text.to_lowercase());
    let after = search.after.clone().and_then(|after| ClientId::new(after).ok());
    let is_wanted = |id: &ClientId, client: &Connected| {
        let has_version = search.mqtt.as_ref().is_none_or(|mqtt| mqtt == counters::protocol(client.version).name());
        let has = |text: &String| {
            let address = || client.address.ip().to_string();
            contains(id.as_str(), text) || contains(&client.user, text) || address().contains(text)
        };
        has_version && text.as_ref().is_none_or(has)
    };
    let mut found = node.connected_clients(tenant.clone(), after).filter(|(id, client)| is_wanted(id, client));
    let limit = search.limit.unwrap_or(usize::MAX);
    if let Some(order) = search.order {
        let full = if order == Order::Waiting { full_sessions(node, tenant) } else { HashMap::new() };
        let value = |id: &ClientId, client: &Connected| match order {
            Order::Sends => client.received.per_second(),
            Order::Gets => client.sent.per_second(),
            Order::Waiting => full.get(id).map_or(0.0, |session| session.messages as f64),
        };
        let first = largest(found.map(|(id, client)| (value(&id, &client), (id, client))), limit);
        let client = |(id, client): (ClientId, Arc<Connected>)| Client {
            session: full.get(&id).and_then(|session| asleep(session).session),
            ..connected(me, &id, &client)
        };
        return Part { clients: first.into_iter().map(client).collect(), leads: true, ..Part::default() };
    }
    let clients: Vec<Client> = found.by_ref().take(limit).map(|(id, client)| connected(me, &id, &client)).collect();
    let upto = clients.last().filter(|_| clients.len() == limit).map(|client| client.client_id.clone());
    Part { clients, upto, leads: true, ..Part::default() }
}

/// Returns the sessions of a tenant with waiting messages whose clients are connected to this node.
fn full_sessions(node: &Node, tenant: &TenantId) -> HashMap<ClientId, InboxSummary> {
    let is_full = |session: &InboxSummary| session.messages > 0 && session.attached == Some(node.run);
    all_sessions(node, tenant).filter(is_full).map(|session| (session.inbox.client.clone(), session)).collect()
}

/// Returns the items with the largest values, the largest first. Items with the same value keep their order. Keeps at
/// most about twice `limit` items in memory, because there can be very many clients.
fn largest<T>(items: impl Iterator<Item = (f64, T)>, limit: usize) -> Vec<T> {
    let mut first: Vec<(f64, usize, T)> = Vec::new();
    let by_value = |a: &(f64, usize, T), b: &(f64, usize, T)| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1));
    // Items with this value or a smaller one are not among the `limit` largest.
    let mut too_small = f64::NEG_INFINITY;
    for (at, (value, item)) in items.enumerate() {
        if value <= too_small {
            continue;
        }
        first.push((value, at, item));
        if first.len() > limit.saturating_mul(2) {
            too_small = first.select_nth_unstable_by(limit, by_value).1.0;
            first.truncate(limit);
        }
    }
    first.sort_by(by_value);
    first.into_iter().take(limit).map(|(.., item)| item).collect()
}

fn contains(text: &str, part: &str) -> bool {
    text.to_lowercase().contains(part)
}

/// Lists the persistent sessions of a tenant that match a search. The list is empty if another node leads the session
/// store. If the store has several ranges, the list has the sessions in those that this node leads.
pub(super) fn sessions(node: &Node, tenant: &TenantId, search: &Search) -> Part {
    if !node.inbox.leads() {
        return Part::default();
    }
    let text = search.search.as_ref().map(|text| text.to_lowercase());
    let is_wanted = |session: &InboxSummary| {
        let has_state = match search.state {
            Some(State::Connected) => session.attached.is_some(),
            Some(State::Asleep) => session.attached.is_none(),
            None => true,
        };
        let has = |text: &String| contains(session.inbox.client.as_str(), text) || contains(&session.owner, text);
        has_state && text.as_ref().is_none_or(has)
    };
    let elsewhere = node.inbox.led_elsewhere();
    let part = |clients, upto: Option<ClientId>| Part {
        clients,
        upto: upto.map(|id| id.as_str().to_owned()),
        leads: true,
        elsewhere,
    };
    let limit = search.limit.unwrap_or(usize::MAX);
    if let Some(order) = search.order {
        let all = all_sessions(node, tenant).filter(|session| is_wanted(session));
        let first = match order {
            Order::Waiting => largest(all.map(|session| (session.messages as f64, session)), limit),
            // A session has no message rate.
            Order::Sends | Order::Gets => all.take(limit).collect(),
        };
        return part(first.iter().map(asleep).collect(), None);
    }
    let mut after = search.after.clone().and_then(|after| ClientId::new(after).ok());
    let (mut clients, mut looked_at) = (Vec::new(), 0);
    // A page of the dashboard often needs only the first few sessions, so the first read is small.
    let mut at_once = limit.clamp(1, SESSIONS_AT_ONCE);
    loop {
        let page = node.inbox.list(tenant, after.as_ref(), at_once);
        let is_last = page.len() < at_once;
        at_once = SESSIONS_AT_ONCE;
        looked_at += page.len();
        for session in page {
            if is_wanted(&session) {
                clients.push(asleep(&session));
            }
            after = Some(session.inbox.client);
            if clients.len() == limit {
                return part(clients, after);
            }
        }
        if is_last {
            return part(clients, None);
        }
        if looked_at >= SESSIONS_LOOKED_AT {
            return part(clients, after);
        }
    }
}

/// Iterates over all persistent sessions of a tenant, and reads a limited number of them under each lock.
fn all_sessions(node: &Node, tenant: &TenantId) -> impl Iterator<Item = InboxSummary> {
    let mut next = Some(None);
    std::iter::from_fn(move || {
        let page = node.inbox.list(tenant, next.take()?.as_ref(), SESSIONS_AT_ONCE);
        next = (page.len() == SESSIONS_AT_ONCE).then(|| page.last().map(|last| last.inbox.client.clone()));
        Some(page)
    })
    .flatten()
}

/// Returns the clients of a tenant with these ids that this node knows. A client appears twice if it has a connection
/// to this node and a persistent session.
pub(super) fn some(node: &Node, tenant: &TenantId, me: &NodeName, client_ids: &[String]) -> Vec<Client> {
    let mut clients = Vec::new();
    for id in client_ids.iter().filter_map(|client| id(tenant, client)) {
        clients.extend(node.connected_client(&id).map(|client| connected(me, &id.client, &client)));
        if node.inbox.leads_session(&id)
            && let Ok(Some(view)) = node.inbox.view(&id, 0, 0)
        {
            clients.push(asleep(&view.summary));
        }
    }
    clients
}

/// Counts the connected clients with a client id, user name or address, by tenant. A tenant in which the client id has
/// only a stored session gets the number 0, and so does the tenant of the user who logs in with a name like `acme/ann`.
pub(super) fn by_tenant(node: &Node, kind: BanKind, value: &str) -> BTreeMap<String, u64> {
    let mut counts = BTreeMap::new();
    if kind == BanKind::Client {
        let stored = node.inbox.tenants().into_iter().filter_map(|tenant| id(&tenant, value));
        counts.extend(
            stored.filter(|id| node.inbox.incarnation(id).is_some()).map(|id| (id.tenant.as_str().to_owned(), 0)),
        );
    }
    if kind == BanKind::User {
        counts.extend(node.access.tenant_of_login(value).map(|tenant| (tenant.as_str().to_owned(), 0)));
    }
    let address = value.parse::<IpAddr>().ok().map(|address| address.to_canonical());
    for tenant in node.directory.tenants() {
        let clients = node.directory.iter(tenant.clone(), None).map(|(_, client)| client);
        let count = match kind {
            BanKind::Client => usize::from(id(&tenant, value).is_some_and(|id| node.directory.find(&id).is_some())),
            BanKind::User => clients.filter(|client| client.user == value).count(),
            BanKind::Address => clients.filter(|client| Some(client.address.ip().to_canonical()) == address).count(),
        };
        if count > 0 {
            counts.insert(tenant.as_str().to_owned(), count as u64);
        }
    }
    counts
}

/// Returns up to `limit` tenants other than the default one, beginning with the tenant of the busiest client.
pub(super) fn busiest_tenants(node: &Node, me: &NodeName, order: Order, limit: usize) -> Vec<String> {
    let search = Search { order: Some(order), limit: Some(1), ..Search::default() };
    let tenants = match order {
        Order::Waiting => node.inbox.tenants().into_iter().collect(),
        Order::Sends | Order::Gets => node.directory.tenants(),
    };
    let busiest = tenants.into_iter().filter(|tenant| *tenant != TenantId::default()).filter_map(|tenant| {
        let found = match order {
            Order::Waiting => sessions(node, &tenant, &search),
            Order::Sends | Order::Gets => connections(node, &tenant, me, &search),
        };
        Some((order.of(found.clients.first()?), tenant.as_str().to_owned()))
    });
    largest(busiest, limit)
}

fn connected(me: &NodeName, id: &ClientId, client: &Connected) -> Client {
    let traffic = |flow: &Flow| Traffic {
        messages: flow.messages.get(),
        bytes: flow.bytes.get(),
        messages_per_second: flow.per_second(),
    };
    Client {
        client_id: id.as_str().to_owned(),
        user: named(&client.user),
        state: State::Connected,
        connection: Some(Connection {
            node: me.name.clone(),
            address: client.address.to_string(),
            transport: counters::layer(client.transport).name().to_owned(),
            listener: client.listener.to_string(),
            mqtt: counters::protocol(client.version).name().to_owned(),
            keep_alive_seconds: client.keep_alive,
            since_millis: client.since.0,
            is_persistent: client.is_persistent,
            received: traffic(&client.received),
            sent: traffic(&client.sent),
            dropped: client.dropped.get(),
        }),
        session: None,
    }
}

/// Describes a client by its persistent session, without its connection.
fn asleep(session: &InboxSummary) -> Client {
    Client {
        client_id: session.inbox.client.as_str().to_owned(),
        user: named(&session.owner),
        state: if session.attached.is_some() { State::Connected } else { State::Asleep },
        connection: None,
        session: Some(Session {
            owner: named(&session.owner),
            since_millis: session.version.began().0,
            is_connected: session.attached.is_some(),
            asleep_since_millis: session.detached_at.map(|at| at.0),
            ends_at_millis: session.expires_at.map(|at| at.0),
            subscriptions: session.subscriptions,
            waiting_messages: session.messages,
            waiting_bytes: session.bytes,
        }),
    }
}

/// Returns all details of a client that this node knows, or `None` if it doesn't know the client.
pub(super) async fn view(
    node: &Node,
    tenant: &TenantId,
    me: &NodeName,
    client: &str,
    from: u64,
    messages: usize,
) -> Result<Option<ClientView>, AskError> {
    let Some(id) = id(tenant, client) else { return Ok(None) };
    let mut view = ClientView::default();
    let here = node.connected_client(&id);
    if let Some(here) = &here {
        view.client = connected(me, &id.client, here);
        if !here.is_persistent {
            view.subscriptions = live_subscriptions(node, &id.tenant, here).await;
        }
    }
    if node.inbox.leads_session(&id) {
        let found = node.inbox.view(&id, from, messages).map_err(|error| AskError::Failed(error.to_string()))?;
        if let Some(found) = found {
            add_session(&mut view, &found, here.is_some());
        } else if here.is_none() {
            return Ok(None);
        }
    } else if here.is_none() {
        return Ok(None);
    }
    Ok(Some(view))
}

/// Adds the details of a client's inbox, the stored part of its session. An inbox that only keeps the will of a
/// connection is not shown as a session.
fn add_session(view: &mut ClientView, inbox: &InboxView, is_here: bool) {
    let found = asleep(&inbox.summary);
    let is_session = inbox.expiry_secs > 0 || inbox.summary.attached.is_none();
    if !is_here {
        view.client = found.clone();
    }
    view.will = inbox.will.as_ref().map(will);
    view.client.session = found.session.filter(|_| is_session);
    if is_session {
        view.expiry_seconds = Some(inbox.expiry_secs).filter(|seconds| *seconds < u32::MAX);
        view.waiting_max = Some(inbox.limits.messages);
        view.subscriptions =
            inbox.subscriptions.iter().map(|(filter, options)| subscription(filter, *options)).collect();
        view.waiting = inbox.entries.iter().map(|entry| waiting(entry, inbox.sent_upto)).collect();
    }
}

/// Returns the subscriptions of a client without a persistent session.
pub(super) async fn live_subscriptions(node: &Node, tenant: &TenantId, client: &Connected) -> Vec<Subscription> {
    let found = node.live_subscriptions(tenant, client.session).await;
    found.into_iter().map(|(filter, options)| subscription(&filter, options)).collect()
}

fn subscription(filter: &SubscriptionFilter, options: SubscriptionOptions) -> Subscription {
    Subscription {
        filter: filter.to_text(),
        qos: options.qos as u8,
        no_local: options.no_local,
        retain_as_published: options.retain_as_published,
        identifier: options.identifier,
    }
}

fn will(will: &PendingWill) -> Will {
    Will {
        topic: will.message.topic.as_str().to_owned(),
        payload: Payload::new(&will.message.payload, PAYLOAD_MAX),
        qos: will.message.qos as u8,
        retain: will.message.retain,
        delay_seconds: will.delay_secs,
    }
}

fn waiting(entry: &Entry, sent_upto: u64) -> WaitingMessage {
    WaitingMessage {
        number: entry.seq,
        topic: entry.message.topic.as_str().to_owned(),
        payload: Payload::new(&entry.message.payload, PAYLOAD_MAX),
        qos: entry.qos as u8,
        is_sent: entry.may_be_sent(sent_upto) && entry.qos > QoS::AtMostOnce,
        publisher: entry.message.publisher.as_ref().map(|publisher| publisher.as_str().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::largest;

    #[test]
    fn the_largest_of_many_are_found_in_order() {
        let values = (0..5000_u32).map(|at| (f64::from(at * 7919 % 1000), at));
        let mut sorted: Vec<(f64, u32)> = values.clone().collect();
        sorted.sort_by(|a, b| b.0.total_cmp(&a.0));
        let ids = |list: &[(f64, u32)]| list.iter().map(|(_, id)| *id).collect::<Vec<_>>();
        for limit in [1, 20, 4999] {
            assert_eq!(largest(values.clone(), limit), ids(&sorted[..limit]));
        }
        assert_eq!(largest([(0.0, 'a'), (2.0, 'b'), (2.0, 'c')].into_iter(), 5), ['b', 'c', 'a']);
    }
}
