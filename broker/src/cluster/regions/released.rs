//! The active region as release 0.3.0 stores it: a gossiped setting whose last write wins. A cluster uses it until all
//! its nodes run a later release, and then commits it as its first plan.

use super::Active;
use crate::cluster::shared_settings::{AgreeError, Entries, SharedSettings, now_millis};
use base_types::NodeId;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// Key of [`Active`] in the shared settings.
const ACTIVE: &str = "active";

pub(crate) struct Setting {
    settings: Arc<SharedSettings>,
    /// Version of the choice that began a promotion, and the time since which most promoted nodes have known it.
    known_since: Mutex<Option<((u64, NodeId), Instant)>>,
}

impl Setting {
    pub(super) fn new(settings: Arc<SharedSettings>) -> Self {
        Self { settings, known_since: Mutex::default() }
    }

    pub(crate) fn get(&self) -> Option<Active> {
        self.dated().map(|(active, _)| active)
    }

    /// Returns the choice with the time of its latest change, which is later than that of any choice that it replaced.
    pub(crate) fn dated(&self) -> Option<(Active, u64)> {
        let entry = self.settings.get(ACTIVE);
        Some((serde_json::from_value(entry.value).ok()?, entry.version.0))
    }

    pub(crate) fn changes(&self) -> watch::Receiver<Arc<Entries>> {
        self.settings.entries()
    }

    /// Returns the time since the latest change of the choice.
    pub(crate) fn age(&self) -> Duration {
        Duration::from_millis(now_millis().saturating_sub(self.settings.get(ACTIVE).version.0))
    }

    /// Records that most nodes of the active region know the present choice. Returns the time since the first record.
    pub(crate) fn known_for(&self) -> Duration {
        let (version, mut known) = (self.settings.get(ACTIVE).version, self.known_since.lock());
        known.take_if(|(known, _)| *known != version);
        known.get_or_insert((version, Instant::now())).1.elapsed()
    }

    /// Changes the active region on all live nodes.
    pub(crate) async fn set(&self, active: Option<Active>) -> Result<(), AgreeError> {
        self.settings.set(ACTIVE, serde_json::to_value(active).unwrap_or_default()).await
    }
}
