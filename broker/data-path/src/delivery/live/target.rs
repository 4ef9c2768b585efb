//! Receivers of a message, and the merge of their overlapping subscriptions.

use super::SessionRef;
use base_types::{QoS, SharedFilter, SubscriptionOptions, TenantId};
use inbox_api::Groups;
use smallvec::SmallVec;
use std::sync::Arc;

/// Session that gets one copy of a message, however many of its subscriptions match.
#[derive(Debug, PartialEq, Eq)]
pub struct Target {
    pub(crate) session: SessionRef,
    /// QoS of the delivery.
    pub(crate) qos: QoS,
    /// RETAIN flag of the delivery.
    pub(crate) retain: bool,
    /// Identifiers of the matching subscriptions.
    pub(crate) identifiers: SmallVec<u32, 1>,
    /// Shared subscription that has chosen the session, and chooses another if it ends first. `None` with QoS 0.
    pub(crate) group: Option<Arc<(TenantId, SharedFilter)>>,
    /// Whether the connection was found by the client id in a route. That route may belong to an earlier session, or to
    /// a subscription that has ended.
    pub(crate) is_by_client_id: bool,
    /// Shared subscriptions that have chosen such a connection, and choose another if it doesn't take the message.
    pub(crate) chosen_by: Option<Box<(TenantId, Groups)>>,
}

// Most messages clone their targets, and `SmallVec` would use an iterator even for an empty list.
impl Clone for Target {
    #[inline]
    fn clone(&self) -> Self {
        let identifiers = if self.identifiers.is_empty() { SmallVec::new() } else { self.identifiers.clone() };
        Self { identifiers, group: self.group.clone(), chosen_by: self.chosen_by.clone(), ..*self }
    }
}

impl Target {
    /// Returns the target for one matching subscription. `qos` and `retain` belong to the published message.
    pub(crate) fn new(session: SessionRef, options: SubscriptionOptions, qos: QoS, retain: bool) -> Self {
        Self {
            session,
            qos: options.qos.min(qos),
            retain: retain && options.retain_as_published,
            identifiers: options.identifier.into_iter().collect(),
            group: None,
            is_by_client_id: false,
            chosen_by: None,
        }
    }

    /// Returns the target for a QoS 0 delivery to the connection of a persistent session.
    pub(crate) fn by_client_id(
        session: SessionRef,
        retain: bool,
        identifiers: SmallVec<u32, 1>,
        tenant: TenantId,
        groups: Groups,
    ) -> Self {
        let chosen_by = (!groups.is_empty()).then(|| Box::new((tenant, groups)));
        Self { session, qos: QoS::AtMostOnce, retain, identifiers, group: None, is_by_client_id: true, chosen_by }
    }
}

/// Merges the targets with the same session, from index `start` on, so that a client with overlapping subscriptions
/// gets one copy of a message. The copy has the highest QoS and all subscription identifiers (MQTT 5.0 §3.3.4).
pub(crate) fn merge_overlapping(targets: &mut Vec<Target>, start: usize) {
    if targets.len() - start < 2 {
        return;
    }
    targets[start..].sort_by_key(|target| target.session);
    let mut kept = start;
    for at in start + 1..targets.len() {
        if targets[at].session == targets[kept].session {
            let identifiers = std::mem::take(&mut targets[at].identifiers);
            let (qos, retain) = (targets[at].qos, targets[at].retain);
            let into = &mut targets[kept];
            into.qos = into.qos.max(qos);
            into.retain |= retain;
            into.identifiers.extend(identifiers);
        } else {
            kept += 1;
            targets.swap(kept, at);
        }
    }
    targets.truncate(kept + 1);
}
