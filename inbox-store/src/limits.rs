//! Current queue limits of the tenants.
//!
//! A session stores the limits that were in force at its last CONNECT. To let a change reach offline sessions too, each
//! insert command carries the current limits of its tenant, and a full queue adopts them before it drops anything. The
//! limits travel in the Raft log, so replicas agree even if the settings of their nodes differ.

use base_types::{ClientKey, TenantId};
use inbox_api::QueueLimits;
use std::collections::BTreeMap;

/// Queue limits of all tenants, as one node knows them.
#[derive(Clone, Debug)]
pub struct TenantLimits {
    /// Limits of the tenants that have no settings of their own.
    pub defaults: QueueLimits,
    /// Limits of the other tenants.
    pub own: BTreeMap<TenantId, QueueLimits>,
}

impl TenantLimits {
    pub(crate) fn of(&self, tenant: &TenantId) -> QueueLimits {
        self.own.get(tenant).copied().unwrap_or(self.defaults)
    }
}

/// Returns the limits that apply to a session, given its `stored` limits and the `current` ones of its tenant.
pub(crate) fn effective(session: &ClientKey, stored: QueueLimits, current: Option<QueueLimits>) -> QueueLimits {
    // The queue of a bridge has limits of its own.
    current.filter(|_| !session.client.is_bridge()).map_or(stored, |current| stored.updated(current))
}
