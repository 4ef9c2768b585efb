//! Remembers the filters to which each bridge has subscribed at its remote broker, so that it can end outdated ones.
//!
//! MQTT has no way to list the subscriptions of a session. Each node records all bridges that it knows, in its data
//! directory, because the configuration changes while the node is down.

use base_types::TopicFilter;
use mqtt_bridge::Definition;
use std::collections::{BTreeMap, HashSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use tracing::warn;

/// Maximum number of filters that are remembered for a bridge besides its current ones.
const OUTDATED_MAX: usize = 10_000;
/// Number of bridges above which the removed ones are forgotten.
const BRIDGES_MAX: usize = 512;

pub(super) struct RemoteFilters {
    path: PathBuf,
    /// Filters of each bridge, the newest first.
    all: BTreeMap<String, Vec<String>>,
    /// Whether the last attempt to write the file failed.
    is_unsaved: bool,
}

impl RemoteFilters {
    /// Reads the filters. If the file is missing or damaged, there are none.
    pub(super) fn open(data_dir: &Path) -> Self {
        let path = data_dir.join("bridge-filters.json");
        let all = std::fs::read(&path).and_then(|json| Ok(serde_json::from_slice(&json)?));
        if let Some(error) = all.as_ref().err().filter(|error| error.kind() != ErrorKind::NotFound) {
            warn!(
                %error,
                "could not read {}; if a bridge's topics have changed, check the remote broker for its old subscriptions",
                path.display()
            );
        }
        Self { path, all: all.unwrap_or_default(), is_unsaved: false }
    }

    pub(super) fn of(&self, bridge: &str) -> Vec<String> {
        self.all.get(bridge).cloned().unwrap_or_default()
    }

    /// Adds the current filters of the bridges.
    pub(super) async fn record(&mut self, bridges: &BTreeMap<String, Definition>) {
        let before = self.all.clone();
        for (name, bridge) in bridges {
            let current = bridge.remote_filters();
            let (earlier, mut seen) = (self.of(name), HashSet::new());
            let all = current.iter().map(TopicFilter::as_str).chain(earlier.iter().map(String::as_str));
            let all = all.filter(|filter| seen.insert(*filter)).take(current.len() + OUTDATED_MAX);
            self.all.insert(name.clone(), all.map(str::to_owned).collect());
        }
        let has_room = self.all.len() <= BRIDGES_MAX;
        self.all.retain(|name, filters| !filters.is_empty() && (has_room || bridges.contains_key(name)));
        if self.all != before {
            self.save().await;
        }
    }

    /// Writes the file again if that has failed, for example because the disk was full.
    pub(super) async fn retry(&mut self) {
        if self.is_unsaved {
            self.save().await;
        }
    }

    async fn save(&mut self) {
        let (path, json) = (self.path.clone(), serde_json::json!(self.all).to_string());
        let write = move || base_files::replace(&path, json.as_bytes());
        let error = base_task::critical("bridge").spawn_blocking(write).await.ok().and_then(Result::err);
        let was_unsaved = std::mem::replace(&mut self.is_unsaved, error.is_some());
        if let Some(error) = error.filter(|_| !was_unsaved) {
            let path = self.path.display();
            warn!(%error, "could not write {path}, so changing a bridge's topics may double messages; check the disk");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bridge_with(topic: &str) -> (String, Definition) {
        let topics = serde_json::json!([{"topic": topic, "direction": "in", "remotePrefix": "r/"}, {"topic": "out"}]);
        let keys = serde_json::json!({"remote": {"url": "mqtt://centre"}, "topics": topics});
        ("centre".to_owned(), Definition::read("centre", &keys).unwrap())
    }

    #[tokio::test]
    async fn a_failed_write_is_retried() {
        let parent = tempfile::tempdir().unwrap();
        let folder = parent.path().join("missing");
        let mut filters = RemoteFilters::open(&folder);
        filters.record(&[bridge_with("a")].into()).await;
        std::fs::create_dir(&folder).unwrap();
        filters.retry().await;
        assert_eq!(RemoteFilters::open(&folder).of("centre"), ["r/a"]);
    }

    #[tokio::test]
    async fn earlier_filters_outlast_a_restart_and_the_removal_of_the_bridge() {
        let folder = tempfile::tempdir().unwrap();
        for topic in [Some("a"), Some("b"), None, Some("a"), Some("c")] {
            RemoteFilters::open(folder.path()).record(&topic.map(bridge_with).into_iter().collect()).await;
        }
        assert_eq!(RemoteFilters::open(folder.path()).of("centre"), ["r/c", "r/a", "r/b"]);
    }
}
