//! Finds the sessions of bridges that are no longer defined. Their queues keep growing.
//!
//! Only an operator removes them, because the configuration of another node may still have the bridge.

use base_types::{ClientId, ClientKey, TopicFilter};
use dist_worker::api::{DistError, Receiver, Route};
use hermod_data_path::delivery::node::Node;
use mqtt_bridge::WITNESS_PREFIX;
use std::iter::successors;

/// Returns the sessions of bridges in the ranges that this node leads.
pub(super) async fn led_sessions(node: &Node) -> Vec<ClientKey> {
    let mut found = Vec::new();
    for tenant in node.inbox.tenants() {
        let next = |after: &ClientId| node.inbox.list(&tenant, Some(after), 1).pop().map(|session| session.inbox);
        let first = ClientId::new(ClientId::BRIDGE).ok().and_then(|prefix| next(&prefix));
        let sessions = successors(first, |last| next(&last.client)).take_while(|session| session.client.is_bridge());
        found.extend(sessions.filter(|session| node.inbox.leads_session(session)));
        tokio::task::consume_budget().await;
    }
    found
}

/// Returns the filters for which a session queues messages. Unlike the session, its routes are on every node.
pub(super) async fn filters(node: &Node, session: &ClientKey) -> Result<Vec<TopicFilter>, DistError> {
    let mut found = Vec::new();
    let Some(current) = node.inbox.incarnation(session) else { return Ok(found) };
    let mut collect = |route: &Route| {
        let Receiver::Inbox { client, incarnation, .. } = &route.receiver else { return };
        if (&route.tenant, client, *incarnation) == (&session.tenant, &session.client, current) {
            found.extend(TopicFilter::new(route.filter.to_text()).ok());
        }
    };
    node.dist.each_route(&mut collect).await?;
    found.retain(|filter| !filter.as_str().starts_with(WITNESS_PREFIX));
    Ok(found)
}

/// Returns the name of the bridge to which a session belongs.
pub(super) fn name(session: &ClientKey) -> &str {
    session.client.as_str().strip_prefix(ClientId::BRIDGE).unwrap_or_default()
}
