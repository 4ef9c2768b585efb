//! Keeps the import of an archive from mixing up a deleted tenant and another one with its name (P13, P14).
//!
//! Stored data names its tenant, but not which bearer of that name. Times don't tell, because a cut-off replica keeps
//! writing without learning of a deletion. Equal rows in [`Table::Deletions`] don't either, because the replicas of the
//! other stores can lag behind that of the route store. So after any deletion, the operator decides.

use super::Nodes;
use crate::metadata::STORE;
use crate::services::editor::{DELETED, deletion_of};
use base_kv_api::recovery::Archive;
use base_types::TenantId;
use management::AskError;
use metadata_store::{Row, Scope, Table, Tables, View};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// History of the name of a tenant, as one side of an import knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum History {
    NeverDeleted,
    /// A tenant with this name was deleted, and the data may belong to it or to a later one.
    Ambiguous,
    Deleted,
}

impl History {
    fn of(deletion: &Row) -> Self {
        if deletion.value == DELETED { Self::Deleted } else { Self::Ambiguous }
    }
}

/// Returns whether a tenant is imported. `is_named` says that the operator takes both sides for the same tenant.
fn is_imported(archived: History, present: History, is_named: bool) -> bool {
    match (archived, present) {
        (History::NeverDeleted, History::NeverDeleted) => true,
        (History::Deleted, _) | (_, History::Deleted) => false,
        _ => is_named,
    }
}

/// Chooses the tenants whose data one request imports.
pub(super) struct TenantFilter {
    view: Arc<View>,
    /// Tenants that were ever deleted on the side of the archive.
    archived: BTreeMap<TenantId, History>,
    /// Tenant whose archived data belongs to the present bearer of its name, as the operator has said.
    reused: Option<String>,
    /// Tenants that were found so far, and whether their data is imported.
    found: Mutex<BTreeMap<TenantId, bool>>,
}

impl TenantFilter {
    /// Returns whether the archived data of a tenant is imported.
    pub(super) fn admits(&self, tenant: &TenantId) -> bool {
        *self.found.lock().entry(tenant.clone()).or_insert_with(|| self.may_import(tenant))
    }

    /// Returns the names of the tenants that were not admitted.
    pub(super) fn skipped(&self) -> Vec<String> {
        let found = self.found.lock();
        found.iter().filter(|(_, is_admitted)| !**is_admitted).map(|(tenant, _)| tenant.as_str().to_owned()).collect()
    }

    fn may_import(&self, tenant: &TenantId) -> bool {
        let archived = self.archived.get(tenant).copied().unwrap_or(History::NeverDeleted);
        let present = self.view.cached_row(&deletion_of(tenant)).map_or(History::NeverDeleted, |row| History::of(&row));
        is_imported(archived, present, self.reused.as_deref() == Some(tenant.as_str()))
    }
}

impl Nodes {
    /// Returns a filter that knows all deletions that were committed before the call.
    pub(super) async fn tenant_filter(
        &self,
        archive: &Archive,
        reused: Option<String>,
    ) -> Result<Arc<TenantFilter>, AskError> {
        self.learn_deletions().await?;
        if let Some(name) = reused.as_deref().filter(|_| archive.store == "retain") {
            self.refuse_if_revived(name).await?;
        }
        let archived = self.archived_deletions(archive).await?;
        Ok(Arc::new(TenantFilter { view: Arc::clone(self.metadata.view()), archived, reused, found: Mutex::default() }))
    }

    /// Fails while the store refuses a tenant's retained messages, which an import would not notice.
    async fn refuse_if_revived(&self, name: &str) -> Result<(), AskError> {
        self.node.retain.fresh().await.map_err(AskError::conflict)?;
        if self.node.retain.revived().map_err(AskError::conflict)?.iter().any(|tenant| tenant.as_str() == name) {
            return Err(AskError::conflict(format!(
                "a recovery has brought back retained messages of the deleted tenant {name:?}, which are not removed \
                 yet; try again"
            )));
        }
        Ok(())
    }

    /// Returns the tenants that were ever deleted on the side of an archive.
    async fn archived_deletions(&self, archive: &Archive) -> Result<BTreeMap<TenantId, History>, AskError> {
        let read = |tables: Tables<'_>| tables.page(&Scope::Table(Table::Deletions), None, usize::MAX);
        if archive.store == STORE {
            let rows =
                self.read_tables(archive, read).await?.into_iter().filter(|(key, _)| *key == deletion_of(&key.tenant));
            return Ok(rows.map(|(key, row)| (key.tenant, History::of(&row))).collect());
        }
        // Stores are archived separately, so any archive of the route store can be older or newer than this one.
        let (archives, mut deleted) = (self.host.archives().await.map_err(AskError::conflict)?, BTreeMap::new());
        for routes in archives.iter().filter(|it| it.store == STORE) {
            let rows = self.read_tables(routes, read).await.map_err(|error| {
                AskError::conflict(format!(
                    "the import can't tell which tenants were deleted in the archive {}: {error}; try again, or \
                     delete that archive",
                    routes.replica
                ))
            })?;
            deleted.extend(rows.into_iter().map(|(key, _)| (key.tenant, History::Ambiguous)));
        }
        Ok(deleted)
    }

    /// Fails if the deletion of an admitted tenant has begun meanwhile, because it may have missed the imported data.
    pub(super) async fn check_admitted(&self, tenants: &TenantFilter) -> Result<(), AskError> {
        self.learn_deletions().await?;
        let found = tenants.found.lock();
        match found.iter().find(|(tenant, is_admitted)| **is_admitted && !tenants.may_import(tenant)) {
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
    use super::History::{Ambiguous, Deleted, NeverDeleted};
    use super::is_imported;

    #[test]
    fn a_tenant_that_either_side_has_ever_deleted_is_imported_only_if_it_is_named_and_in_use() {
        for (archived, present, unnamed, named) in [
            (NeverDeleted, NeverDeleted, true, true),
            (NeverDeleted, Ambiguous, false, true),
            (Ambiguous, NeverDeleted, false, true),
            (Ambiguous, Ambiguous, false, true),
            (NeverDeleted, Deleted, false, false),
            (Ambiguous, Deleted, false, false),
            (Deleted, NeverDeleted, false, false),
            (Deleted, Ambiguous, false, false),
            (Deleted, Deleted, false, false),
        ] {
            let found = [false, true].map(|is_named| is_imported(archived, present, is_named));
            assert_eq!(found, [unnamed, named], "{archived:?} in the archive, {present:?} in the cluster");
        }
    }
}
