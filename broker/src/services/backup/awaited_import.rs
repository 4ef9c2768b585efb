//! Keeps clients and bridges away until the data of another broker is imported (`stateStoreConfig.awaitImport`).

use super::Backups;
use super::restore::RESTORED;
use crate::cluster::{AgreeError, SharedSettings, is_reported};
use crate::services::errors::not_agreed;
use management::{AskError, Condition};
use serde_json::json;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Name of the shared setting that an awaited import leaves when it is complete.
const IMPORTED: &str = "imported";

/// Returns whether the wait is over. A cluster that waits makes no backup, so a restored one has the imported data.
fn has_data(notes: &SharedSettings) -> bool {
    [IMPORTED, RESTORED].into_iter().any(|name| !notes.get(name).value.is_null())
}

impl Backups {
    /// With `awaits`, blocks this node from now on. Returns the task that unblocks it, which runs until `stop`.
    pub(crate) fn guard_import(&self, awaits: bool, stop: CancellationToken) -> impl Future<Output = ()> + use<> {
        let (node, notes) = (Arc::clone(&self.node), Arc::clone(&self.notes));
        let mut changes = notes.entries();
        if awaits && has_data(&notes) {
            warn!(
                "stateStoreConfig.awaitImport has no effect, because this cluster has already completed an import or a \
                 restore; remove the setting, and block the MQTT ports if you import another database"
            );
        }
        let update = move || node.conditions.set(Condition::AwaitingImport, awaits && !has_data(&notes));
        // The listeners may open before the task runs.
        update();
        async move {
            while let Some(Ok(())) = stop.run_until_cancelled(changes.changed()).await {
                update();
            }
        }
    }

    /// Returns whether this node or another one waits for an import.
    pub(super) fn awaits_import(&self) -> bool {
        let mut clusters = self.membership.iter().map(|membership| &membership.cluster);
        let others_wait = clusters.any(|cluster| is_reported(Condition::AwaitingImport, cluster));
        !has_data(&self.notes) && (others_wait || self.node.conditions.has(Condition::AwaitingImport))
    }

    /// Unblocks all nodes, because an import is complete. One that no node awaits, such as a rehearsal, doesn't count.
    pub(crate) async fn end_import(&self) -> Result<(), AskError> {
        if self.awaits_import() {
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
