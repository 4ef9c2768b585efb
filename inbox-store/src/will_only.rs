//! Tracks the stored sessions that end with their connection. Most of them exist only to hold the will of a clean
//! session, and none counts as a persistent session.

use base_types::TenantId;
use std::collections::{BTreeMap, BTreeSet};

/// The numbers of such sessions, by tenant.
#[derive(Debug, Default)]
pub(crate) struct WillOnly(BTreeMap<TenantId, BTreeSet<u64>>);

impl WillOnly {
    pub(crate) fn set(&mut self, tenant: &TenantId, incarnation: u64, is_will_only: bool) {
        match self.0.get_mut(tenant) {
            Some(sessions) if is_will_only => _ = sessions.insert(incarnation),
            Some(sessions) => {
                sessions.remove(&incarnation);
                if sessions.is_empty() {
                    self.0.remove(tenant);
                }
            }
            None if is_will_only => _ = self.0.insert(tenant.detached(), [incarnation].into()),
            None => {}
        }
    }

    pub(crate) fn has(&self, tenant: &TenantId, incarnation: u64) -> bool {
        self.0.get(tenant).is_some_and(|sessions| sessions.contains(&incarnation))
    }

    pub(crate) fn count_of(&self, tenant: &TenantId) -> u64 {
        self.0.get(tenant).map_or(0, |sessions| sessions.len() as u64)
    }
}
