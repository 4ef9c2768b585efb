//! Settings that operators change while the cluster runs, such as bans, tokens and options of balancers.
//!
//! Each node keeps all these settings on its disk, and shares them by gossip. It adopts settings of other nodes that
//! are newer than its own. This needs no majority, so operators can change settings even after the cluster has lost its
//! majority.
//!
//! The settings of a cluster have an [`Origin`], which all its nodes know. A node that joins a cluster has none, or
//! that of another cluster. It gives up its own settings and adopts those of the cluster. So a node that somebody else
//! has set up can't bring its tokens and bans into the cluster.

use base_cluster::{Cluster, Joined, MemberState};
use base_types::NodeId;
use bytes::Bytes;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

const FORMAT: u64 = 1;
/// Maximum size of all settings of one kind, in bytes. A value that a node shares by gossip can have 1 MiB.
const BYTES_MAX: usize = 900 << 10;
/// Time within which the other nodes have to confirm a changed setting.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(5);
/// Time after which a node that has found the other nodes knows all their settings.
const SETTLED_AFTER: Duration = Duration::from_secs(5);
/// Time for which nodes keep a setting that has expired.
const EXPIRED_KEPT: Duration = Duration::from_secs(7 * 24 * 3600);
/// Maximum size of all removed and expired settings, in bytes. The oldest ones are deleted beyond it. As long as the
/// other nodes have the record of a removed setting, a node that was away can't bring the setting back.
const ENDED_BYTES: usize = 200 << 10;
/// Size of the record of a removed setting, without its key.
const RECORD_BYTES: usize = 80;

/// Value of a setting, or the record that the setting was removed.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Entry {
    /// Null if the setting was removed. An object with the field `untilMillis` is deleted 7 days after that time.
    pub(crate) value: Value,
    /// Time of the change in milliseconds since 1970, and the node where it was made. The later change wins.
    pub(crate) version: (u64, NodeId),
}

impl Default for Entry {
    /// Returns the entry of a setting that was never changed.
    fn default() -> Self {
        Self { value: Value::Null, version: (0, NodeId(0)) }
    }
}

/// Settings of one kind, such as all bans, by key.
pub(crate) type Entries = BTreeMap<String, Entry>;

/// Beginning of the settings of a cluster: the time in milliseconds since 1970, and the node that drew it. If two
/// clusters meet, the settings with the earlier origin win.
pub(super) type Origin = (u64, NodeId);

/// Settings of one kind with their origin.
#[derive(Clone, Debug, Default, PartialEq)]
struct Settings {
    entries: Arc<Entries>,
    /// `None` on a node that has not been in a cluster yet.
    origin: Option<Origin>,
}

/// Settings that a node shares by gossip.
struct Shared {
    settings: Settings,
    /// Whether the release of the node knows origins.
    knows_origins: bool,
}

/// Reason why a changed setting is not in force on all nodes.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AgreeError {
    /// There are too many settings of this kind, or they are too large.
    #[error("the setting was not changed: {0}")]
    TooLarge(String),
    /// This node can't write the changed setting to its disk. The change is in force nevertheless, because other nodes
    /// have it.
    #[error("the changed setting is in force, but this node can't write it to {}: {error}", path.display())]
    Write {
        /// File of the settings.
        path: PathBuf,
        /// Error of the operating system.
        error: io::Error,
    },
    /// Another change of the same setting came at the same time and won.
    #[error("another operator changed the same setting at the same time, and that change is in force")]
    Conflict,
    /// Some live nodes did not confirm the change in time. The text lists their addresses.
    #[error("these nodes have not confirmed the changed setting yet; they apply it when they are reachable again: {0}")]
    Unconfirmed(String),
}

/// Settings of one kind, as this node knows them.
pub(crate) struct SharedSettings {
    /// Kind of the settings, such as `bans`. Also their key in gossip, and the name of their file without its
    /// extension.
    name: &'static str,
    /// Maximum number of settings, not counting removed and expired ones.
    max: usize,
    path: PathBuf,
    me: NodeId,
    /// `None` on a node without a cluster.
    cluster: Option<Cluster>,
    /// Time at which this process began to look for other nodes, in milliseconds since 1970.
    started: u64,
    entries: watch::Sender<Arc<Entries>>,
    /// Origin of the settings. Locked while this node writes their file, so that two changes can't write it at the same
    /// time.
    origin: Mutex<Option<Origin>>,
}

pub(super) fn now_millis() -> u64 {
    millis(SystemTime::now())
}

pub(super) fn millis(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Adopts the earliest origin of other nodes, if it is earlier than `origin`. `started` is the time at which this
/// process began to look for other nodes. Returns whether this node has joined an older cluster, and must give up its
/// own settings.
pub(super) fn adopt_origin(origin: &mut Option<Origin>, others: impl Iterator<Item = Origin>, started: u64) -> bool {
    let earliest = others.min().filter(|theirs| origin.is_none_or(|mine| *theirs < mine));
    let Some(earliest) = earliest else { return false };
    *origin = Some(earliest);
    // If the cluster is not older than this process, both began together.
    earliest.0 < started
}

/// Returns whether a setting expired more than 7 days ago.
fn is_obsolete(entry: &Entry, now: u64) -> bool {
    let until = entry.value["untilMillis"].as_u64();
    until.is_some_and(|until| until.saturating_add(EXPIRED_KEPT.as_secs() * 1000) < now)
}

/// Returns whether a setting was removed or has expired.
fn has_ended(entry: &Entry, now: u64) -> bool {
    entry.value.is_null() || entry.value["untilMillis"].as_u64().is_some_and(|until| until <= now)
}

/// Deletes settings that expired long ago, and the oldest removed and expired ones beyond [`ENDED_BYTES`].
fn tidy(entries: &mut Entries, now: u64) {
    entries.retain(|_, entry| !is_obsolete(entry, now));
    let size_of = |value: &Value| if value.is_null() { 0 } else { value.to_string().len() };
    let ended = entries.iter().filter(|(_, entry)| has_ended(entry, now));
    let mut ended: Vec<_> =
        ended.map(|(key, Entry { value, version })| (*version, key.clone(), size_of(value))).collect();
    ended.sort_unstable_by(|a, b| b.cmp(a));
    let mut size = 0;
    for (_, key, value) in ended {
        size += key.len() + RECORD_BYTES + value;
        if size > ENDED_BYTES {
            entries.remove(&key);
        }
    }
}

impl SharedSettings {
    /// Reads the settings from the disk, and shares them by gossip.
    pub(crate) fn open(
        name: &'static str,
        max: usize,
        data_dir: &Path,
        me: NodeId,
        cluster: Option<Cluster>,
    ) -> Arc<Self> {
        let path = data_dir.join(format!("{name}.json"));
        let settings = match std::fs::read(&path) {
            Ok(bytes) => decode(&bytes).map(|shared| shared.settings).unwrap_or_else(|| {
                warn!(
                    path = %path.display(),
                    "the file {} is damaged and is ignored; this node gets its {name} from other nodes that have them",
                    path.display()
                );
                Settings::default()
            }),
            Err(_) => Settings::default(),
        };
        let (entries, origin) = (watch::Sender::new(Arc::clone(&settings.entries)), Mutex::new(settings.origin));
        let started = cluster.as_ref().map_or_else(now_millis, |cluster| millis(cluster.started()));
        let opened = Arc::new(Self { name, max, path, me, cluster, started, entries, origin });
        opened.publish(&settings);
        opened
    }

    /// Returns the settings that are in force.
    pub(crate) fn entries(&self) -> watch::Receiver<Arc<Entries>> {
        self.entries.subscribe()
    }

    /// Returns the setting with this key; its value is null if there is none.
    pub(crate) fn get(&self, key: &str) -> Entry {
        self.entries.borrow().get(key).cloned().unwrap_or_default()
    }

    /// Adopts newer settings of other nodes, until `stop`.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let Some(cluster) = &self.cluster else { return stop.cancelled().await };
        let (mut facts, mut joined) = (cluster.facts(), cluster.joined());
        let (settled_at, mut is_settled) = (Instant::now() + SETTLED_AFTER, false);
        // Settings of the other nodes at the last look, and whether this node knew them all.
        let mut seen: Option<(Vec<Bytes>, bool)> = None;
        loop {
            let shared: Vec<Bytes> = {
                let facts = facts.borrow_and_update();
                let others = facts.iter().filter(|node| node.run().node != self.me);
                others.filter_map(|node| node.get(self.name).cloned()).collect()
            };
            let has_joined = !matches!(*joined.borrow_and_update(), Joined::Looking { .. });
            let now = (shared, has_joined && is_settled);
            // Other values change several times a second, and decoding thousands of bans takes milliseconds.
            if seen.as_ref() != Some(&now) {
                let others = now.0.iter().filter_map(|bytes| decode(bytes)).collect();
                if let Err(error) = self.adopt(others, now.1).await {
                    warn!(
                        %error,
                        "this node can't store changed {}, so it has the old ones if it restarts without other nodes; \
                         check the disk",
                        self.name
                    );
                }
                seen = Some(now);
            }
            tokio::select! {
                () = stop.cancelled() => return,
                changed = facts.changed() => if changed.is_err() { return },
                changed = joined.changed() => if changed.is_err() { return },
                () = sleep_until(settled_at), if !is_settled => is_settled = true,
            }
        }
    }

    /// Adopts newer settings from `others`, and the origin of their settings if it is earlier. `is_settled` says
    /// whether this node has found the other nodes, and knows their settings.
    async fn adopt(&self, others: Vec<Shared>, is_settled: bool) -> Result<(), AgreeError> {
        let all_know_origins = others.iter().all(|other| other.knows_origins);
        self.change(|settings, now| {
            let origins = others.iter().filter_map(|other| other.settings.origin);
            if adopt_origin(&mut settings.origin, origins, self.started) {
                settings.entries = Arc::default();
            }
            // During an upgrade, nodes of the earlier release share their changes without an origin.
            let same = others.iter().filter(|other| other.settings.origin == settings.origin);
            let newer = same.flat_map(|other| other.settings.entries.iter());
            merge(Arc::make_mut(&mut settings.entries), newer.map(|(key, entry)| (key.clone(), entry.clone())), now);
            if settings.origin.is_none() && is_settled && all_know_origins {
                settings.origin = Some((now, self.me));
            }
        })
        .await
    }

    /// Changes a setting on all live nodes. The value null removes the setting.
    ///
    /// # Errors
    /// Fails if the change was not written on this node, or not confirmed by all live nodes.
    pub(crate) async fn set(&self, key: &str, value: Value) -> Result<(), AgreeError> {
        self.set_all(vec![(key.to_owned(), value)]).await
    }

    /// Adds settings on all live nodes. Settings that exist already stay as they are.
    ///
    /// # Errors
    /// Fails like [`Self::set`].
    pub(crate) async fn add(&self, mut settings: Vec<(String, Value)>) -> Result<(), AgreeError> {
        settings.retain(|(key, _)| self.get(key).value.is_null());
        self.set_all(settings).await
    }

    /// Changes several settings on all live nodes. The value null removes a setting.
    ///
    /// # Errors
    /// Fails like [`Self::set`].
    pub(crate) async fn set_all(&self, settings: Vec<(String, Value)>) -> Result<(), AgreeError> {
        if settings.is_empty() {
            return Ok(());
        }
        let new = settings.into_iter().map(|(key, value)| {
            let version = (now_millis().max(self.get(&key).version.0 + 1), self.me);
            (key, Entry { value, version })
        });
        let new: Vec<(String, Entry)> = new.collect();
        let (before, now) = (Arc::clone(&self.entries.borrow()), now_millis());
        let mut after = Entries::clone(&before);
        after.extend(new.iter().cloned());
        tidy(&mut after, now);
        let count = |entries: &Entries| entries.values().filter(|entry| !has_ended(entry, now)).count();
        let size = |entries: &Arc<Entries>| encode(&Settings { entries: Arc::clone(entries), origin: None }).len();
        let (after, max) = (Arc::new(after), self.max.max(count(&before)));
        // Two nodes may have taken the last room at the same time. Then settings can still be removed.
        if count(&after) > max || size(&after) > BYTES_MAX && size(&after) > size(&before) {
            let why = format!("a cluster can have up to {} {} with {BYTES_MAX} bytes together", self.max, self.name);
            return Err(AgreeError::TooLarge(why));
        }
        let versions: Vec<_> = new.iter().map(|(key, entry)| (key.clone(), entry.version)).collect();
        self.change(|settings, now| {
            merge(Arc::make_mut(&mut settings.entries), new, now);
            // A change on a node without a cluster does not belong to the former cluster of the node.
            settings.origin = settings.origin.filter(|_| self.cluster.is_some());
        })
        .await?;
        self.confirmed(&versions).await
    }

    /// Waits until all live nodes have confirmed these versions of settings by gossip, or newer ones.
    async fn confirmed(&self, versions: &[(String, (u64, NodeId))]) -> Result<(), AgreeError> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        let mut facts = cluster.facts();
        let missing = || {
            let (members, facts) = (cluster.members().borrow().clone(), cluster.facts().borrow().clone());
            let has_all = |Shared { settings, .. }: &Shared| {
                let has = |(key, version): &(String, _)| {
                    settings.entries.get(key).is_some_and(|entry| entry.version >= *version)
                };
                versions.iter().all(has)
            };
            // A node of an earlier release does not share these settings, so the change does not wait for it.
            let shared = |node| facts.get(node, self.name).and_then(|bytes| decode(bytes));
            let live = members.nodes.values().filter(|member| matches!(member.state, MemberState::Alive));
            let late = live.filter(|member| shared(member.run.node).is_some_and(|shared| !has_all(&shared)));
            late.map(|member| member.addr.to_string()).collect::<Vec<_>>()
        };
        let all = async {
            while !missing().is_empty() {
                if facts.changed().await.is_err() {
                    return;
                }
            }
        };
        if timeout(CONFIRMED_WITHIN, all).await.is_err() {
            return Err(AgreeError::Unconfirmed(missing().join(", ")));
        }
        let is_in_force = |(key, version): &(String, _)| self.get(key).version == *version;
        if versions.iter().all(is_in_force) { Ok(()) } else { Err(AgreeError::Conflict) }
    }

    /// Changes the settings of this node: writes them to the disk, and then puts them into force and shares them.
    async fn change(&self, change: impl FnOnce(&mut Settings, u64)) -> Result<(), AgreeError> {
        let mut origin = self.origin.lock().await;
        let before = Settings { entries: Arc::clone(&self.entries.borrow()), origin: *origin };
        let mut settings = before.clone();
        change(&mut settings, now_millis());
        if settings == before {
            return Ok(());
        }
        let (path, text) = (self.path.clone(), encode(&settings));
        let written =
            base_task::critical("shared settings").spawn_blocking(move || base_files::replace(&path, text.as_bytes()));
        let written = written.await.unwrap_or_else(|e| Err(e.into()));
        // Other nodes have the changed setting, so it comes into force here even if the disk fails.
        *origin = settings.origin;
        self.entries.send_replace(Arc::clone(&settings.entries));
        self.publish(&settings);
        written.map_err(|error| AgreeError::Write { path: self.path.clone(), error })
    }

    fn publish(&self, settings: &Settings) {
        let Some(cluster) = &self.cluster else { return };
        if let Err(error) = cluster.publish(self.name, Bytes::from(encode(settings))) {
            warn!(
                %error,
                "this node can't share its changed {} by gossip, so other nodes keep the old ones; restart this node",
                self.name
            );
        }
    }
}

/// Adds the settings in `others` that are newer.
fn merge(entries: &mut Entries, others: impl IntoIterator<Item = (String, Entry)>, now: u64) {
    for (key, entry) in others {
        if entries.get(&key).is_none_or(|known| known.version < entry.version) {
            entries.insert(key, entry);
        }
    }
    tidy(entries, now);
}

fn encode(Settings { entries, origin }: &Settings) -> String {
    let each = entries.iter().map(|(key, Entry { value, version: (at, node) })| {
        (key.clone(), json!({ "value": value, "atMillis": at, "node": node.to_string() }))
    });
    let origin = origin.map(|(at, node)| json!({ "atMillis": at, "node": node.to_string() }));
    json!({ "format": FORMAT, "entries": each.collect::<Map<_, _>>(), "origin": origin }).to_string()
}

fn decode(bytes: &[u8]) -> Option<Shared> {
    let json: Value = serde_json::from_slice(bytes).ok()?;
    let version = |json: &Value| {
        let node = NodeId(u64::from_str_radix(json["node"].as_str()?, 16).ok()?);
        Some((json["atMillis"].as_u64()?, node))
    };
    let entry = |(key, json): (&String, &Value)| {
        Some((key.clone(), Entry { value: json["value"].clone(), version: version(json)? }))
    };
    let entries: Entries =
        json["entries"].as_object().filter(|_| json["format"] == FORMAT)?.iter().map(entry).collect::<Option<_>>()?;
    let settings = Settings { entries: Arc::new(entries), origin: json.get("origin").and_then(version) };
    Some(Shared { settings, knows_origins: json.get("origin").is_some() })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    fn alone(folder: &Path) -> Arc<SharedSettings> {
        SharedSettings::open("bans", 2, folder, NodeId(0xab), None)
    }

    /// Returns the settings that another node shares: one entry, written at the time `at`.
    fn other(key: &str, value: Value, at: u64, origin: Option<Origin>) -> Shared {
        let entries = Entries::from([(key.to_owned(), Entry { value, version: (at, NodeId(1)) })]);
        Shared { settings: Settings { entries: Arc::new(entries), origin }, knows_origins: true }
    }

    #[test]
    fn settings_are_read_as_they_were_written() {
        let entry = |value| Entry { value, version: (1_800_000_000_000, NodeId(0xab)) };
        let entries = Entries::from([("a/b".into(), entry(json!({ "x": 5 }))), ("removed".into(), entry(Value::Null))]);
        for origin in [None, Some((1_800_000_000_000, NodeId(7)))] {
            let settings = Settings { entries: Arc::new(entries.clone()), origin };
            let read = decode(encode(&settings).as_bytes()).unwrap();
            assert!(read.knows_origins && read.settings == settings);
        }
        // The first release wrote no origin.
        assert!(!decode(br#"{"format":1,"entries":{}}"#).unwrap().knows_origins);
        for damaged in ["", "{}", r#"{"format":2,"entries":{}}"#, r#"{"format":1,"entries":{"a":{}}}"#] {
            assert!(decode(damaged.as_bytes()).is_none(), "{damaged}");
        }
    }

    #[tokio::test]
    async fn settings_survive_a_restart_and_removed_ones_stay_away() {
        let folder = tempfile::tempdir().unwrap();
        let settings = alone(folder.path());
        settings.set("a", json!(1)).await.unwrap();
        settings.set("b", json!(2)).await.unwrap();
        assert!(matches!(settings.set("c", json!(3)).await, Err(AgreeError::TooLarge(_))));
        settings.set("a", Value::Null).await.unwrap();
        settings.set("c", json!(3)).await.unwrap();
        // Another node still has the removed setting.
        settings.adopt(vec![other("a", json!(1), 5, None)], false).await.unwrap();
        let again = alone(folder.path());
        assert_eq!((again.get("a").value, again.get("c").value), (Value::Null, json!(3)));
    }

    #[tokio::test]
    async fn expired_settings_take_no_room() {
        let folder = tempfile::tempdir().unwrap();
        let settings = alone(folder.path());
        for key in ["a", "b", "c"] {
            settings.set(key, json!({ "untilMillis": now_millis() - 1 })).await.unwrap();
        }
        settings.set("d", json!({ "untilMillis": now_millis() + HOUR })).await.unwrap();
        settings.set("e", json!(5)).await.unwrap();
        assert!(matches!(settings.set("f", json!(6)).await, Err(AgreeError::TooLarge(_))));
    }

    #[tokio::test]
    async fn settings_can_be_removed_although_there_are_too_many() {
        let folder = tempfile::tempdir().unwrap();
        let settings = alone(folder.path());
        settings.set("a", json!(1)).await.unwrap();
        settings.set("b", json!(2)).await.unwrap();
        // Other nodes have added settings at the same time.
        let added = ["c", "d"].map(|key| other(key, json!(3), 5, None));
        settings.adopt(added.into(), false).await.unwrap();
        settings.set("a", Value::Null).await.unwrap();
        assert!(matches!(settings.set("e", json!(5)).await, Err(AgreeError::TooLarge(_))));
        assert_eq!((settings.get("a").value, settings.get("d").value), (Value::Null, json!(3)));
    }

    #[tokio::test]
    async fn a_removed_setting_stays_away_however_long_a_node_was_away() {
        let folder = tempfile::tempdir().unwrap();
        let settings = alone(folder.path());
        let year = 365 * 24 * HOUR;
        settings.adopt(vec![other("a", Value::Null, now_millis() - year, None)], false).await.unwrap();
        settings.set("b", json!(2)).await.unwrap();
        settings.adopt(vec![other("a", json!(1), now_millis() - year - HOUR, None)], false).await.unwrap();
        assert_eq!(settings.get("a").value, Value::Null);
    }

    #[tokio::test]
    async fn the_oldest_removals_are_forgotten_at_last() {
        let mut entries = Entries::new();
        let removed = ENDED_BYTES / (RECORD_BYTES + 4) + 10;
        for at in 0..removed {
            let version = (at as u64, NodeId(1));
            entries.insert(format!("{at:04}"), Entry { value: Value::Null, version });
        }
        tidy(&mut entries, 0);
        assert_eq!((entries.len(), entries.keys().next().map(String::as_str)), (removed - 10, Some("0010")));
    }

    #[tokio::test]
    async fn a_node_that_joins_gives_up_its_settings() {
        let folder = tempfile::tempdir().unwrap();
        let settings = alone(folder.path());
        settings.set("own", json!(1)).await.unwrap();
        let cluster = Some((now_millis() - HOUR, NodeId(1)));
        settings.adopt(vec![other("theirs", json!(2), 5, cluster)], true).await.unwrap();
        let entries = settings.entries().borrow().clone();
        assert_eq!(entries.keys().collect::<Vec<_>>(), ["theirs"]);
        // Another node joins later, with settings that are newer.
        let later = Some((now_millis(), NodeId(2)));
        for origin in [None, later] {
            settings.adopt(vec![other("new", json!(3), now_millis(), origin)], true).await.unwrap();
        }
        assert_eq!(settings.entries().borrow().len(), 1);
    }

    #[tokio::test]
    async fn nodes_that_begin_together_share_their_settings() {
        let folder = tempfile::tempdir().unwrap();
        let settings = alone(folder.path());
        settings.set("own", json!(1)).await.unwrap();
        settings.adopt(vec![other("new", json!(2), 5, None)], false).await.unwrap();
        let began = Some((now_millis() + HOUR, NodeId(1)));
        settings.adopt(vec![other("theirs", json!(3), 5, began)], true).await.unwrap();
        assert_eq!(settings.entries().borrow().len(), 3);
    }

    #[tokio::test]
    async fn an_entry_is_deleted_long_after_its_end() {
        let folder = tempfile::tempdir().unwrap();
        let settings = alone(folder.path());
        settings.adopt(vec![other("old", json!({ "untilMillis": 1000 }), 500, None)], false).await.unwrap();
        assert!(settings.entries().borrow().is_empty());
    }
}
