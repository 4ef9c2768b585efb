//! Tells a restore or an import that its tenant was deleted while it ran (P13), or since its backup.
//!
//! A writer compares the deletions after each write with those at its start. If none is new, any later deletion begins
//! after the write, and so removes its data.

use super::editor::{DELETED, REUSED, deletion_of};
use crate::metadata::deletion_record::is_record;
use base_types::{NodeId, TenantId, WallMs};
use management::AskError;
use metadata_store::{Key, Row, Scope, Store, Table, Version, View};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// Name of the row of [`time_key`]. Its value is in milliseconds since 1970.
const TIME: &str = "time";

/// Names of deleted tenants, with the transactions that have last begun or finished their deletion.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Deletions(BTreeSet<(String, Version)>);

impl Deletions {
    /// Returns the deletions of a tenant, including all that were committed before the call. Without a tenant, returns
    /// the finished ones of all tenants, because a full restore marks tenants as deleted itself.
    pub(crate) async fn learn(store: &Store, tenant: Option<&str>) -> Result<Self, AskError> {
        if tenant == Some(TenantId::default().as_str()) {
            return Ok(Self::default());
        }
        if !Box::pin(store.catch_up()).await {
            let why = "the route store has no quorum, so this node can't tell which tenants are deleted; try again";
            return Err(AskError::Failed(why.to_owned()));
        }
        let counts = |(key, row): &(Key, Row)| match tenant {
            Some(name) => key.tenant.as_str() == name && (is_record(key) || row.value == DELETED),
            None => is_record(key),
        };
        let rows = store.view().cached(&Scope::Table(Table::Deletions)).into_iter().filter(counts);
        Ok(Self(rows.map(|(key, row)| (key.tenant.as_str().to_owned(), row.version)).collect()))
    }

    /// Returns a text that identifies each deletion.
    pub(crate) fn ids(&self) -> Vec<String> {
        self.0.iter().map(|(_, version)| format!("{}-{}", version.node.0, version.number)).collect()
    }

    /// Returns the names of the deleted tenants.
    pub(crate) fn tenants(&self) -> BTreeSet<String> {
        self.0.iter().map(|(tenant, _)| tenant.clone()).collect()
    }

    /// Varies the random number of a restore with each deletion of a tenant. Under the earlier number, the session
    /// store would skip the sessions that the deletion has removed.
    pub(crate) fn number_for(&self, tenant: &TenantId, restore: u64) -> u64 {
        let first = (tenant.as_str().to_owned(), Version { number: 0, node: NodeId(0) });
        let own = self.0.range(first..).take_while(|(name, _)| name == tenant.as_str());
        own.fold(restore, |number, (_, version)| number.wrapping_add(version.number))
    }

    /// Fails if a deletion is not among the `earlier` ones. `what` names the writer, such as "restore".
    pub(crate) fn refuse_new(&self, earlier: &Self, what: &str) -> Result<(), AskError> {
        match self.0.difference(&earlier.0).next() {
            Some((tenant, _)) => Err(AskError::conflict(format!(
                "the tenant {tenant:?} was deleted during the {what}; delete it again to remove any data that the \
                 deletion has missed, and repeat the {what} if you still need it"
            ))),
            None => Ok(()),
        }
    }
}

/// Returns the key of the row in which a backup, and a cluster that is restored from it, keep the time of a deletion.
pub(crate) fn time_key(tenant: &TenantId) -> Key {
    Key::new(Table::Deletions, tenant, TIME)
}

/// Returns the time at which a deletion was finished, if this row of [`Table::Deletions`] has it.
pub(crate) fn time_in(key: &Key, row: &Row) -> Option<WallMs> {
    if is_record(key) {
        // Only a deletion writes the record.
        return Some(row.changed);
    }
    row.value.parse().ok().filter(|_| key.name == TIME).map(WallMs)
}

/// Returns the time at which the latest deletion of a tenant was finished.
pub(crate) fn deleted_at(view: &View, tenant: &TenantId) -> Option<WallMs> {
    let rows = view.cached(&Scope::Tenant(Table::Deletions, tenant.clone()));
    rows.iter().filter_map(|(key, row)| time_in(key, row)).max()
}

/// Returns the transaction that has last begun or finished the deletion of a tenant, even if it was enabled since.
pub(crate) fn latest_deletion(view: &View, tenant: &TenantId) -> Option<Version> {
    view.cached_row(&deletion_of(tenant)).map(|row| row.created)
}

/// Returns whether a tenant was deleted after `moment`, and its name was enabled again.
pub(crate) fn is_reused_since(view: &View, tenant: &str, moment: WallMs) -> bool {
    TenantId::new(tenant.to_owned()).is_ok_and(|tenant| {
        deleted_at(view, &tenant).is_some_and(|at| at > moment)
            && view.cached_row(&deletion_of(&tenant)).is_some_and(|row| row.value == REUSED)
    })
}
