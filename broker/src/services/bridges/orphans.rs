//! Finds the sessions of bridges that are no longer defined. Their queues keep growing.
//!
//! Only an operator removes them, because the configuration of another node may still have the bridge.

use base_types::{ClientId, ClientKey};
use hermod_data_path::delivery::node::Node;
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

/// Returns the name of the bridge to which a session belongs.
pub(super) fn name(session: &ClientKey) -> &str {
    session.client.as_str().strip_prefix(ClientId::BRIDGE).unwrap_or_default()
}
