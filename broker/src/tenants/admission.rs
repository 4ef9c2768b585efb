//! Enforces the limit of stored sessions of a tenant (`MaxSessionsPerTenant`).

use super::Tenant;
use base_types::ClientKey;
use inbox_store::InboxStore;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Reservation for a new session within the session limit of its tenant. It is dropped once the session is stored,
/// because the limit then counts the stored session itself.
#[derive(Debug)]
pub(crate) struct Admission(Option<Arc<Tenant>>);

/// Error: the tenant has its maximum number of sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TooManySessions;

impl Drop for Admission {
    fn drop(&mut self) {
        if let Some(tenant) = &self.0 {
            tenant.admitted.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Tenant {
    /// Reserves a place for the session of a client. Sessions that are in `store` already, or that are not stored at
    /// all (`kept` is false), need no place.
    pub(crate) fn admit_session(
        self: &Arc<Self>,
        store: &InboxStore,
        id: &ClientKey,
        kept: bool,
    ) -> Result<Admission, TooManySessions> {
        let max = self.settings.max_sessions_per_tenant;
        if max == 0 || !kept || store.incarnation(id).is_some() {
            return Ok(Admission(None));
        }
        // Several nodes that admit sessions at the same moment may slightly exceed the limit.
        let before = self.admitted.fetch_add(1, Ordering::Relaxed);
        let admission = Admission(Some(Arc::clone(self)));
        if store.count_of(&self.id).saturating_add(before) >= max { Err(TooManySessions) } else { Ok(admission) }
    }
}
