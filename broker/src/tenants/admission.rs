//! Enforces the limit of stored sessions of a tenant (`MaxSessionsPerTenant`).

use crate::delivery::node::Node;
use base_types::ClientKey;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Reservation for a new session within the session limit of its tenant. It is dropped once the session is stored,
/// because the limit then counts the stored session itself.
#[derive(Debug)]
pub(crate) struct Admission(Option<Arc<AtomicU64>>);

/// Error: the tenant has its maximum number of sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TooManySessions;

impl Drop for Admission {
    fn drop(&mut self) {
        if let Some(admitted) = &self.0 {
            admitted.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

impl Node {
    /// Reserves a place for a client's session within the session limit of its tenant. Sessions that are stored
    /// already, or that are not stored at all (`kept` is false), need no place.
    pub(crate) fn admit_session(&self, id: &ClientKey, kept: bool) -> Result<Admission, TooManySessions> {
        let max = self.settings.max_sessions_per_tenant;
        if max == 0 || !kept || self.inbox.incarnation(id).is_some() {
            return Ok(Admission(None));
        }
        // `admitted` includes new sessions of other tenants, so a tenant may be refused slightly below its limit.
        // Several nodes that admit sessions at the same moment may slightly exceed the limit.
        let before = self.admitted.fetch_add(1, Ordering::Relaxed);
        let admission = Admission(Some(Arc::clone(&self.admitted)));
        if self.inbox.count_of(&id.tenant).saturating_add(before) >= max { Err(TooManySessions) } else { Ok(admission) }
    }
}
