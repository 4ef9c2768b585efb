//! Tells a restore or an import that its tenant was deleted while it ran (P13), or since its backup.
//!
//! A writer compares the deletions after each write with those at its start. If none is new, any later deletion begins
//! after the write, and so removes its data.

use super::deleted_data::is_record;
use super::editor::{DELETED, REUSED, deletion_of};
use base_types::{TenantId, WallMs};
use management::AskError;
use metadata_store::{Key, Row, Scope, Store, Table, Version, View};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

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

/// Returns whether a tenant was deleted after `moment`, and its name was enabled again.
pub(crate) fn is_reused_since(view: &View, tenant: &str, moment: WallMs) -> bool {
    // The record has the time of the deletion, because nothing else writes it.
    view.cached(&Scope::Table(Table::Deletions)).iter().any(|(key, record)| {
        is_record(key)
            && key.tenant.as_str() == tenant
            && record.changed > moment
            && view.cached_row(&deletion_of(&key.tenant)).is_some_and(|row| row.value == REUSED)
    })
}
