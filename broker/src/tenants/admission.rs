//! Decides whether the quotas of a tenant let a client connect.

use super::quotas::Quota;
use super::{Tenant, Tenants};
use base_types::ClientKey;
use inbox_store::InboxStore;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

/// Reservation for a new session within the session quota of its tenant. It is dropped once the session is stored,
/// because the quota then counts the stored session itself.
#[derive(Debug)]
pub(crate) struct Admission(Option<Arc<Tenant>>);

impl Drop for Admission {
    fn drop(&mut self) {
        if let Some(tenant) = &self.0 {
            tenant.limits.admitted.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// Client that wants to connect.
pub(crate) struct Applicant<'a> {
    pub(crate) id: &'a ClientKey,
    /// Whether the client needs a stored session, because it wants a persistent one or has a will.
    pub(crate) is_stored: bool,
    /// Returns whether this node has an older connection of the client, which the new one replaces.
    pub(crate) is_here: &'a dyn Fn() -> bool,
}

impl Tenant {
    /// Lets a client connect, or returns the quota that it would exceed.
    pub(crate) fn admit(
        self: &Arc<Self>,
        store: &InboxStore,
        Applicant { id, is_stored, is_here }: Applicant<'_>,
        now: Instant,
    ) -> Result<Admission, Quota> {
        let settings = self.settings();
        if let Some(max) = Quota::Connections.limit(&settings) {
            let elsewhere = self.meter.tally().others.sum[Quota::Connections];
            let is_full = self.meter.connections.load(Ordering::Relaxed) + elsewhere >= max;
            if is_full && !is_here() && store.holder(id).is_none() {
                return Err(Quota::Connections);
            }
        }
        let mut admission = Admission(None);
        if let Some(max) = Quota::Sessions.limit(&settings)
            && is_stored
            && store.incarnation(id).is_none()
        {
            let before = self.limits.admitted.fetch_add(1, Ordering::Relaxed);
            admission.0 = Some(Arc::clone(self));
            if store.count_of(&self.id).saturating_add(before) >= max {
                return Err(Quota::Sessions);
            }
        }
        if self.limits.connects.try_take(now) { Ok(admission) } else { Err(Quota::ConnectRate) }
    }
}

impl Tenants {
    /// Counts a client that was admitted, until [`Tenants::leave`].
    pub(crate) fn enter(&self, tenant: &Tenant, shard: u16) {
        tenant.meter.of_shard(shard).connects.inc();
        let is_first = tenant.meter.connections.fetch_add(1, Ordering::Relaxed) == 0;
        if is_first && self.connected.fetch_add(1, Ordering::Relaxed) > 0 {
            self.compete.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn leave(&self, tenant: &Tenant) {
        if tenant.meter.connections.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.connected.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
