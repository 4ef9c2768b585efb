//! Keeps the import of an archive from bringing back the data of a deleted tenant (P14).

use super::Nodes;
use crate::services::editor::{DELETED, deletion_of};
use base_kv_api::RangeId;
use base_kv_api::recovery::Archive;
use base_types::{TenantId, WallMs};
use management::AskError;
use metadata_store::View;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Chooses the tenants whose data one request imports.
pub(super) struct TenantFilter {
    view: Arc<View>,
    /// Time after which the archive has learned of no deletion, if it is known.
    informed_until: Option<WallMs>,
    /// Tenant whose archived data belongs to the present bearer of its name, as the operator has said.
    reused: Option<String>,
    /// Tenants that were found so far, and whether their data is imported.
    found: Mutex<BTreeMap<TenantId, bool>>,
}

impl TenantFilter {
    /// Returns whether the archived data of a tenant is imported.
    pub(super) fn admits(&self, tenant: &TenantId) -> bool {
        *self.found.lock().entry(tenant.clone()).or_insert_with(|| !self.was_deleted(tenant))
    }

    /// Returns the names of the tenants that were not admitted.
    pub(super) fn skipped(&self) -> Vec<String> {
        let found = self.found.lock();
        found.iter().filter(|(_, is_admitted)| !**is_admitted).map(|(tenant, _)| tenant.as_str().to_owned()).collect()
    }

    /// Returns whether a tenant is deleted, or has left its name to one that is younger than the archived data.
    fn was_deleted(&self, tenant: &TenantId) -> bool {
        let row = self.view.cached_row(&deletion_of(tenant));
        let is_younger = |since: WallMs| self.informed_until.is_none_or(|at| at <= since);
        let is_chosen = self.reused.as_deref() == Some(tenant.as_str());
        row.is_some_and(|row| row.value == DELETED || is_younger(row.changed) && !is_chosen)
    }
}

/// Returns the time after which an archived replica of `range` has learned of no deletion. A replica that was cut off
/// can have writes from after the recovery or promotion that has parted it from its `successor`.
fn informed_until(last_write: WallMs, range: RangeId, successor: Option<RangeId>) -> WallMs {
    let parted_at = match successor {
        Some(successor) if successor.succeeds(&range) => successor.recovered_at(),
        // The recovery was undone.
        Some(successor) if range.succeeds(&successor) => range.recovered_at(),
        _ => None,
    };
    parted_at.map_or(last_write, |at| at.min(last_write))
}

impl Nodes {
    /// Returns a filter that knows all deletions that were committed before the call.
    pub(super) async fn tenant_filter(
        &self,
        archive: &Archive,
        reused: Option<String>,
    ) -> Result<Arc<TenantFilter>, AskError> {
        self.learn_deletions().await?;
        let last_write = self.host.last_write(archive).await.map_err(AskError::conflict)?;
        let informed_until = last_write.map(|at| informed_until(at, archive.range, archive.successor));
        Ok(Arc::new(TenantFilter {
            view: Arc::clone(self.metadata.view()),
            informed_until,
            reused,
            found: Mutex::default(),
        }))
    }

    /// Fails if the deletion of an admitted tenant has begun meanwhile, because it may have missed the imported data.
    pub(super) async fn check_admitted(&self, tenants: &TenantFilter) -> Result<(), AskError> {
        self.learn_deletions().await?;
        let found = tenants.found.lock();
        match found.iter().find(|(tenant, is_admitted)| **is_admitted && tenants.was_deleted(tenant)) {
            Some((tenant, _)) => Err(AskError::conflict(format!(
                "the tenant {:?} was deleted during the import; delete it again, and repeat the import",
                tenant.as_str()
            ))),
            None => Ok(()),
        }
    }

    async fn learn_deletions(&self) -> Result<(), AskError> {
        let why = "the route store has no quorum, so the import can't tell which tenants are deleted; try again";
        if self.metadata.store.catch_up().await { Ok(()) } else { Err(AskError::conflict(why)) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_that_was_cut_off_has_learned_of_no_deletion_since_it_was_replaced() {
        let (before, parted_at, after) = (WallMs(1_000), WallMs(2_000), WallMs(3_000));
        let old = RangeId { id: 0, lineage: 1, epoch: 1 };
        let new = old.recovered(parted_at, 0, 1);
        assert_eq!(informed_until(after, old, Some(old.promoted(parted_at, 0, 1))), parted_at);
        assert_eq!(informed_until(after, new, Some(old)), parted_at);
        assert_eq!(informed_until(before, old, Some(new)), before);
        assert_eq!(informed_until(after, old, Some(RangeId { lineage: 2, ..new })), after);
    }
}
