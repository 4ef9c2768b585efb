//! Carries out requests of operators: publishes a message, finds the receivers of a message, and lists and deletes
//! retained messages.

use super::clients::live_subscriptions;
use crate::services::errors::not_retained;
use base_types::{
    ClientId, ClientKey, Message, QoS, SubscriptionFilter, TenantId, TopicFilter, TopicName, filter_matches,
};
use bytes::Bytes;
use bytestring::ByteString;
use dist_worker::api::Matches;
use futures_util::future::join_all;
use hermod_data_path::delivery::NotStored;
use hermod_data_path::delivery::gate::{Closed, Entrance, NotAdmitted};
use hermod_data_path::delivery::live::SessionRef;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::records::events::EventClient;
use hermod_data_path::tenants::Tenant;
use hermod_data_path::tenants::quotas::Shortage;
use management::AskError;
use management::model::{
    Payload, Publish, Receiver, Receivers, RetainedMessage, RetainedPage, RetainedSearch, State, TopicLevel,
};
use retain_store::api::RetainError;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Maximum number of clients in the list that shows operators which clients would receive a message. This does not
/// limit the delivery of messages.
const RECEIVERS_MAX: usize = 1000;

/// Number of retained messages that are read or deleted at the same time.
const DELETED_AT_ONCE: usize = 1024;

/// Number of payload bytes that are returned for each retained message, unless the search sets another number.
const PAYLOAD: usize = 4096;

fn matches(filter: &str, topic: &TopicName) -> bool {
    match SubscriptionFilter::parse(&ByteString::from(filter.to_owned())) {
        Ok(SubscriptionFilter::Normal(filter)) => filter.matches(topic),
        Ok(SubscriptionFilter::Shared(shared)) => shared.filter.matches(topic),
        Err(_) => false,
    }
}

/// Returns the clients that are connected to this node without a persistent session, and would receive a message to
/// this topic.
pub(super) async fn live_receivers(node: &Node, tenant: &TenantId, topic: &str) -> Receivers {
    let Ok(topic) = TopicName::new(topic.to_owned()) else { return Receivers::default() };
    let sessions: BTreeSet<SessionRef> = node.live_subscribers(tenant, &topic);
    let is_cut = sessions.len() > RECEIVERS_MAX;
    let mut receivers = Vec::new();
    if !sessions.is_empty() {
        let clients =
            node.connected_clients(tenant.clone(), None).filter(|(_, client)| sessions.contains(&client.session));
        for (id, client) in clients.take(RECEIVERS_MAX).collect::<Vec<_>>() {
            let subscriptions = live_subscriptions(node, tenant, &client).await;
            receivers.extend(subscriptions.into_iter().filter(|it| matches(&it.filter, &topic)).map(|it| Receiver {
                client_id: id.as_str().to_owned(),
                filter: it.filter,
                qos: it.qos,
                state: State::Connected,
                waiting_messages: 0,
            }));
        }
    }
    Receivers { receivers, is_cut, ..Receivers::default() }
}

/// Returns the persistent sessions that would receive a message to this topic, or `None` if another node leads the
/// session store. If the store has several ranges, returns the sessions in those that this node leads.
pub(super) fn session_receivers(node: &Node, tenant: &TenantId, topic: &str) -> Option<Receivers> {
    if !node.inbox.leads() {
        return None;
    }
    let Ok(topic) = TopicName::new(topic.to_owned()) else { return Some(Receivers::default()) };
    let mut routed = Matches::default();
    node.dist.matches(tenant, &topic, &mut routed);
    let of_groups = routed.groups.iter().flat_map(|group| group.inboxes.iter().cloned());
    let clients = routed.inboxes.iter().cloned().chain(of_groups).map(|found| found.client);
    let is_led =
        |client: &ClientId| node.inbox.leads_session(&ClientKey { tenant: tenant.clone(), client: client.clone() });
    let clients: BTreeSet<_> = clients.filter(is_led).collect();
    let is_cut = clients.len() > RECEIVERS_MAX;
    let mut receivers = Vec::new();
    for client in clients.into_iter().take(RECEIVERS_MAX) {
        let id = ClientKey { tenant: tenant.clone(), client };
        let Ok(Some(view)) = node.inbox.view(&id, 0, 0) else { continue };
        let state = if view.summary.attached.is_some() { State::Connected } else { State::Asleep };
        for (filter, options) in view.subscriptions {
            let filter = filter.to_text();
            if matches(&filter, &topic) {
                receivers.push(Receiver {
                    client_id: id.client.as_str().to_owned(),
                    filter,
                    qos: options.qos as u8,
                    state,
                    waiting_messages: view.summary.messages,
                });
            }
        }
    }
    Some(Receivers { receivers, is_cut, missing: Vec::new(), elsewhere: node.inbox.led_elsewhere() })
}

fn parse_filter(filter: &str) -> Result<TopicFilter, String> {
    TopicFilter::new(filter.to_owned()).map_err(|error| format!("filter={filter:?} is not a topic filter: {error}"))
}

/// Returns what a leader has read, unless a recovery of its node is being undone. After a partition, the quorum's
/// leader has to answer instead, because the caller's token may belong to another tenant with the same name (P13).
pub(super) async fn unless_undone<T>(node: &Node, read: impl FnOnce() -> Option<T>) -> Option<T> {
    let recovered = node.recovered_groups();
    let found = read()?;
    node.recoveries_stand(&recovered).await.then_some(found)
}

/// Lists retained messages that match a search. Returns `None` if another node leads the store of retained messages.
pub(super) fn retained(
    node: &Node,
    tenant: &TenantId,
    search: &RetainedSearch,
) -> Option<Result<RetainedPage, String>> {
    node.retain.leads().then(|| {
        let filter = parse_filter(search.filter.as_deref().unwrap_or("#"))?;
        let after = search.after.clone().map(TopicName::new).transpose();
        let after = after.map_err(|error| format!("the parameter after is not a topic name: {error}"))?;
        let limit = search.limit.unwrap_or(100);
        let found = node.retain.matches(tenant, &filter, after.as_ref(), limit);
        let found = found.map_err(|error| error.to_string())?;
        let next = found.last().filter(|_| found.len() == limit).map(|last| last.topic.as_str().to_owned());
        let shown = search.payload_bytes.unwrap_or(PAYLOAD);
        let messages = found.iter().map(|message| RetainedMessage {
            topic: message.topic.as_str().to_owned(),
            payload: Payload::new(&message.payload, shown),
            qos: message.qos as u8,
            publisher: message.publisher.as_ref().map(|publisher| publisher.as_str().to_owned()),
            expires_at_millis: message.expires_at.map(|at| at.0),
        });
        Ok(RetainedPage { messages: messages.collect(), next })
    })
}

/// Maximum number of retained messages that are read to list the topic levels directly below a prefix.
const TOPICS_COUNTED: usize = 200_000;

/// Returns the topic levels directly below the prefix `under` that have retained messages, or `None` if another node
/// leads the store of retained messages.
pub(super) fn topic_levels(node: &Node, tenant: &TenantId, under: &str) -> Option<Vec<TopicLevel>> {
    if node.retain.leads() { count_levels(node, tenant, under, TOPICS_COUNTED) } else { None }
}

/// Returns the topic levels directly below the prefix `under` that the first `max` retained messages there have.
fn count_levels(node: &Node, tenant: &TenantId, under: &str, max: usize) -> Option<Vec<TopicLevel>> {
    let filter = TopicFilter::new(format!("{under}#")).ok()?;
    let mut levels: BTreeMap<String, TopicLevel> = BTreeMap::new();
    let (mut after, mut left) = (None, max);
    loop {
        let page = node.retain.matches(tenant, &filter, after.as_ref(), DELETED_AT_ONCE).ok()?;
        let is_cut = page.len() > left;
        for message in page.iter().take(left) {
            // The filter `a/#` also matches the topic `a`, which is not below `a/`.
            let Some(rest) = message.topic.as_str().strip_prefix(under) else { continue };
            let (name, goes_on) = rest.split_once('/').map_or((rest, false), |(name, _)| (name, true));
            let level = levels.entry(name.to_owned()).or_default();
            if goes_on {
                level.below += 1;
            } else {
                level.bytes = Some(message.payload.len() as u64);
            }
        }
        if is_cut {
            // The messages are ordered by topic, so the last level is the one at which the count ends.
            levels.last_entry().into_iter().for_each(|mut last| last.get_mut().is_cut = true);
            break;
        }
        left -= page.len();
        match page.last() {
            Some(last) if page.len() == DELETED_AT_ONCE => after = Some(last.topic.clone()),
            _ => break,
        }
    }
    Some(levels.into_iter().map(|(name, level)| TopicLevel { name, ..level }).collect())
}

/// Deletes the retained messages that match a filter, and returns their number. Current subscribers are not notified.
pub(super) async fn delete_retained(node: &Node, tenant: &TenantId, filter: &str) -> Result<usize, AskError> {
    let filter = parse_filter(filter).map_err(AskError::Refused)?;
    check_conditions(node, Entrance::Http).await?;
    let (mut after, mut deleted) = (None, 0);
    loop {
        let page = node.retain.matches(tenant, &filter, after.as_ref(), DELETED_AT_ONCE);
        let page = page.map_err(not_retained)?;
        let from = node.newest_order();
        let deletions = page.iter().map(|message| {
            // Without a publisher, so that the store does not reject the next message of the same connection.
            let (payload, publisher) = (Bytes::new(), None);
            let empty = Message { payload, publisher, retain: true, expires_at: None, ..Message::clone(message) };
            node.retain.retain(tenant, Arc::new(empty), from)
        });
        for deletion in join_all(deletions).await {
            match deletion {
                Ok(()) => deleted += 1,
                // A client has published a newer retained message in the meantime. That one is kept.
                Err(RetainError::Outdated) => {}
                Err(error) => {
                    return Err(AskError::Failed(format!("only {deleted} retained messages were deleted: {error}")));
                }
            }
        }
        match page.last() {
            Some(last) if page.len() == DELETED_AT_ONCE => after = Some(last.topic.clone()),
            _ => return Ok(deleted),
        }
    }
}

/// Topics of the broker's own events and statistics, whose subscribers must be able to trust them.
const BROKERS_TOPICS: [&str; 2] = ["$SYS/events/#", "$SYS/broker/#"];

/// Checks a message of an operator, and converts it into the form in which the node publishes it.
fn message(node: &Node, tenant: &TenantId, publish: Publish) -> Result<Message, AskError> {
    let topic = TopicName::new(publish.topic.clone());
    let topic = topic.map_err(|error| AskError::Refused(format!("topic {:?}: {error}", publish.topic)))?;
    let payload = Bytes::from(publish.bytes().map_err(AskError::Refused)?);
    if BROKERS_TOPICS.iter().any(|filter| filter_matches(filter, topic.as_str())) {
        return Err(AskError::Refused(format!("topic {:?}: only the broker publishes there", publish.topic)));
    }
    let max = node.tenants.settings(tenant).max_user_payload_bytes as usize;
    if payload.len() > max {
        let why = format!("the payload has {} bytes; MaxUserPayloadBytes allows {max}", payload.len());
        return Err(AskError::TooLarge(why));
    }
    let qos = QoS::try_from(publish.qos);
    let qos = qos.map_err(|_| AskError::Refused(format!("qos={} must be 0, 1 or 2", publish.qos)))?;
    let expires_at = publish.expiry_seconds.map(|seconds| node.clock.wall().plus_secs(seconds.into()));
    Ok(Message { topic, payload, qos, retain: publish.retain, properties: Bytes::new(), expires_at, publisher: None })
}

fn check_enabled(node: &Node, tenant: &TenantId) -> Result<(), AskError> {
    let why = || format!("the tenant {:?} is disabled, so it takes no messages", tenant.as_str());
    node.tenants.settings(tenant).enabled.then_some(()).ok_or_else(|| AskError::conflict(why()))
}

/// Checks the access of a request again after it has waited. A node that was cut off may have learned only now that the
/// token is removed, or that the tenant is disabled or deleted.
fn check_again(
    node: &Node,
    tenant: &TenantId,
    check_token: impl FnOnce() -> Result<(), AskError>,
) -> Result<(), AskError> {
    node.refresh_access();
    check_token()?;
    check_enabled(node, tenant)
}

/// Refuses a request that stores messages while a condition of this node blocks that.
pub(super) async fn check_conditions(node: &Node, entrance: Entrance) -> Result<(), AskError> {
    node.check_conditions(entrance).await.map_err(|closed| AskError::Failed(closed.to_string()))
}

/// Reports a message for which its tenant has no room, and returns the error.
fn over_quota(node: &Node, tenant: &Tenant, shortage: Shortage, message: &Message) -> AskError {
    let (generation, topic) = (node.tenants.generation(&tenant.id), message.topic.as_str());
    let who = EventClient { tenant: Some(&tenant.id), generation, topic, ..EventClient::default() };
    node.report_shortage(tenant, shortage, who, format_args!("refused a message from the HTTP API"));
    AskError::conflict(shortage.text())
}

/// Waits until the tenant's bandwidth quota allows a message.
async fn throttle(node: &Node, tenant: &TenantId, message: &Message) -> Result<(), AskError> {
    let tenant = node.tenants.find(tenant);
    let wait = tenant.count_request(node.clock.now(), message);
    let wait = wait.map_err(|shortage| over_quota(node, &tenant, shortage, message))?;
    if !wait.is_zero() {
        tokio::time::sleep(wait).await;
    }
    Ok(())
}

/// Publishes a message of an operator. Returns whether any client subscribes to the topic.
pub(crate) async fn publish(
    node: &Arc<Node>,
    tenant: &TenantId,
    publish: Publish,
    check_token: impl FnOnce() -> Result<(), AskError>,
) -> Result<bool, AskError> {
    let message = Arc::new(message(node, tenant, publish)?);
    check_enabled(node, tenant)?;
    throttle(node, tenant, &message).await?;
    publish_message(node, Entrance::Http, tenant, message, check_token).await
}

/// Publishes a message that no connected client has sent. Returns whether any client subscribes to the topic.
pub(crate) async fn publish_message(
    node: &Arc<Node>,
    entrance: Entrance,
    tenant: &TenantId,
    message: Arc<Message>,
    check_token: impl FnOnce() -> Result<(), AskError>,
) -> Result<bool, AskError> {
    let account = node.tenants.find(tenant);
    let permit = node.permit(entrance, &account, &message).await.map_err(|why| match why {
        NotAdmitted::Closed(closed) => AskError::Failed(closed.to_string()),
        NotAdmitted::Stream(refusal) => AskError::conflict(refusal),
        NotAdmitted::Shortage(shortage) => over_quota(node, &account, shortage, &message),
    })?;
    if entrance == Entrance::Http {
        check_again(node, tenant, check_token)?;
    }
    check_disk(node, &message)?;
    node.publish_and_store(permit, tenant, message).await.map_err(|error| match error {
        NotStored::DiskFull => disk_full(),
        NotStored::Queues(error) => AskError::Failed(error.to_string()),
        NotStored::Retained(error) => not_retained(error),
    })
}

/// Stores a message of an operator as the retained message of its topic, or deletes it if the payload is empty. Current
/// subscribers don't receive it.
pub(super) async fn retain(
    node: &Node,
    tenant: &TenantId,
    publish: Publish,
    has_stored_token: bool,
    check_token: impl FnOnce() -> Result<(), AskError>,
) -> Result<(), AskError> {
    let message = message(node, tenant, Publish { retain: true, ..publish })?;
    check_enabled(node, tenant)?;
    throttle(node, tenant, &message).await?;
    check_conditions(node, Entrance::Http).await?;
    // The message needs no routes, but their store records removed tokens and deleted tenants. The node's own tokens
    // can't be removed there, and the default tenant can't be deleted.
    if has_stored_token || *tenant != TenantId::default() {
        node.confirm_routes().await.map_err(|_| AskError::Failed(Closed::Unconfirmed.to_string()))?;
        // The recovery that ends this wait also makes the node reload its tokens.
        check_conditions(node, Entrance::Http).await?;
    }
    check_again(node, tenant, check_token)?;
    let account = node.tenants.find(tenant);
    if let Some(shortage) = node.shortage(&account, None, &message) {
        return Err(over_quota(node, &account, shortage, &message));
    }
    check_disk(node, &message)?;
    node.retain.retain(tenant, Arc::new(message), node.newest_order()).await.map_err(not_retained)
}

/// Refuses a message that must be retained while the disk is too full.
fn check_disk(node: &Node, message: &Message) -> Result<(), AskError> {
    if message.retain && !message.payload.is_empty() && node.disk.refuses() { Err(disk_full()) } else { Ok(()) }
}

fn disk_full() -> AskError {
    AskError::Failed("the disk of this node is too full to retain a message".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use hermod_data_path::testing::Cluster;

    #[tokio::test]
    async fn the_topic_tree_tells_where_its_count_ends() {
        let cluster = Cluster::start(1).await;
        let (node, tenant) = (&cluster.members[0].node, TenantId::default());
        for topic in ["a/1", "a/2", "b", "c/1", "c/2"] {
            let message = Publish { topic: topic.to_owned(), payload: Some("x".to_owned()), ..Publish::default() };
            retain(node, &tenant, message, false, || Ok(())).await.unwrap();
        }
        let levels = |max| {
            let found = count_levels(node, &tenant, "", max).unwrap();
            found.into_iter().map(|level| (level.name, level.below, level.is_cut)).collect::<Vec<_>>()
        };
        let whole = [("a", 2, false), ("b", 0, false), ("c", 2, false)].map(|(name, n, cut)| (name.to_owned(), n, cut));
        assert_eq!(levels(5), whole);
        assert_eq!(levels(4), [whole[0].clone(), whole[1].clone(), ("c".to_owned(), 1, true)]);
        assert_eq!(levels(3), [whole[0].clone(), ("b".to_owned(), 0, true)]);
    }
}
