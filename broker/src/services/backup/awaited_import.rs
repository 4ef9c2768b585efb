//! Keeps clients and bridges away until the data of another broker is imported (`stateStoreConfig.awaitImport`).

use super::Backups;
use super::restore::RESTORED;
use crate::cluster::AgreeError;
use crate::services::errors::not_agreed;
use management::{AskError, Condition};
use serde_json::json;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Name of the shared setting that an import leaves when it is complete.
const IMPORTED: &str = "imported";

impl Backups {
    /// With `awaits`, blocks this node from now on. Returns the task that unblocks it, which runs until `stop`.
    pub(crate) fn guard_import(&self, awaits: bool, stop: CancellationToken) -> impl Future<Output = ()> + use<> {
        let (node, notes) = (Arc::clone(&self.node), Arc::clone(&self.notes));
        let mut changes = notes.entries();
        // A cluster that waits makes no backup, so a restored one has the imported data.
        let is_empty = move || [IMPORTED, RESTORED].into_iter().all(|name| notes.get(name).value.is_null());
        let update = move || node.conditions.set(Condition::AwaitingImport, awaits && is_empty());
        // The listeners may open before the task runs.
        update();
        async move {
            while let Some(Ok(())) = stop.run_until_cancelled(changes.changed()).await {
                update();
            }
        }
    }

    /// Unblocks all nodes, because an import is complete. Others may wait even if this one doesn't.
    pub(crate) async fn end_import(&self) -> Result<(), AskError> {
        if self.notes.get(IMPORTED).value.is_null() {
            match self.notes.set(IMPORTED, json!(true)).await {
                // A silent node learns of it later, and another import has set the same value.
                Ok(()) | Err(AgreeError::Unconfirmed(_) | AgreeError::Conflict) => {}
                Err(error) => return Err(not_agreed(error)),
            }
        }
        // The caller may connect clients at once, before the task sees the change.
        self.node.conditions.set(Condition::AwaitingImport, false);
        Ok(())
    }
}
