//! Settings that operators change while the cluster runs, such as the options of balancers. Until all nodes
//! run 0.4.0, tokens, bans, tenant settings and bridges are among them.
//!
//! Each node keeps all these settings on its disk, and shares them by gossip. It adopts settings of other nodes that
//! are newer than its own. This needs no majority, so operators can change settings even after the cluster has lost its
//! majority.
//!
//! Settings belong to a [lineage](super::lineage), so a node that somebody else has set up can't bring its tokens and
//! bans into the cluster.

use super::lineage::{Lineages, Owner, Peer, Stamp};
use base_cluster::{Cluster, Facts, MemberState};
use base_types::NodeId;
use bytes::Bytes;
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::warn;

const FORMAT: u64 = 1;
/// Format in gossip that has the same fields, and that releases up to 0.3.0 ignore.
const HIDDEN_FORMAT: u64 = 2;
/// Maximum size of all settings of one kind, in bytes. A value that a node shares by gossip can have 1 MiB.
const BYTES_MAX: usize = 900 << 10;
/// Time within which the other nodes have to confirm a changed setting.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(5);
/// Maximum size of all removed and expired settings, in bytes. The oldest ones are deleted beyond it. As long as the
/// other nodes have the record of a removed setting, a node that was away can't bring the setting back.
const ENDED_BYTES: usize = 200 << 10;
/// Size of the record of a removed setting, without its key.
const RECORD_BYTES: usize = 80;
/// Field in gossip for [`Settings::is_unwritten`].
const UNWRITTEN: &str = "unwritten";
const WRITE_AGAIN: Duration = Duration::from_secs(2);

/// Value of a setting, or the record that the setting was removed.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Entry {
    /// Null if the setting was removed. An object with the field `untilMillis` expires at that time.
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

/// Versions that settings or users must still have for a change to be made, by key. `None` if one must not exist.
pub(crate) type Expected = BTreeMap<String, Option<(u64, NodeId)>>;

/// Settings of one kind, as a file or a value in gossip has them.
#[derive(Debug, Default, PartialEq)]
struct Settings {
    entries: Entries,
    stamp: Stamp,
    /// Whether the release that wrote them knows lineages.
    knows_lineages: bool,
    /// Whether their node has them only in memory. Releases up to 0.3.0 don't report that.
    is_unwritten: bool,
}

impl Settings {
    fn peer(&self, node: NodeId, lineages: &Lineages) -> Peer {
        lineages.peer(node, self.stamp, self.knows_lineages)
    }
}

/// Fate of this node's settings when it adopts those of other nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Own {
    Kept,
    Discarded,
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
    /// The setting no longer has the [`Expected`] version, and was not changed.
    #[error("the setting was not changed, because another operator has just changed it")]
    Outdated,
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
    entries: watch::Sender<Arc<Entries>>,
    /// Locked while this node writes the file of the settings, so that two changes can't write it at the same time.
    owner: Mutex<Owner>,
}

pub(super) fn now_millis() -> u64 {
    millis(SystemTime::now())
}

pub(super) fn millis(time: SystemTime) -> u64 {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) fn file(name: &str, data_dir: &Path) -> PathBuf {
    data_dir.join(format!("{name}.json"))
}

/// Returns whether these bytes are a file with settings.
pub(crate) fn is_readable(bytes: &[u8]) -> bool {
    decode(bytes).is_some()
}

/// Returns whether the data directory has settings of this kind that are in force. Blocks.
pub(super) fn are_stored(name: &str, data_dir: &Path) -> bool {
    let (stored, now) = (std::fs::read(file(name, data_dir)).ok().and_then(|bytes| decode(&bytes)), now_millis());
    stored.is_some_and(|settings| settings.entries.values().any(|entry| !has_ended(entry, now)))
}

/// Returns whether a setting was removed or has expired.
fn has_ended(entry: &Entry, now: u64) -> bool {
    entry.value.is_null() || entry.value["untilMillis"].as_u64().is_some_and(|until| until <= now)
}

/// Deletes the oldest removed and expired settings beyond [`ENDED_BYTES`].
fn tidy(entries: &mut Entries, now: u64) {
    // This node's clock may be far ahead.
    let now = entries.values().map(|entry| entry.version.0).max().unwrap_or(0).min(now);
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
        let path = file(name, data_dir);
        let mut settings = match std::fs::read(&path) {
            Ok(bytes) => decode(&bytes).unwrap_or_else(|| {
                warn!(
                    path = %path.display(),
                    "the file {} is damaged and is ignored; this node gets its {name} from other nodes that have them",
                    path.display()
                );
                Settings::default()
            }),
            Err(_) => Settings::default(),
        };
        // A node without a cluster uses its settings whatever their stamp is, so they now belong to its own stores.
        if cluster.is_none() && std::mem::take(&mut settings.stamp) != Stamp::default() {
            let text = encode(&settings.entries, settings.stamp, FORMAT);
            if let Err(error) = base_files::replace(&path, text.as_bytes()) {
                warn!(%error, "this node can't write {}; check the disk", path.display());
            }
        }
        let owner = Owner::new(settings.stamp, !settings.entries.is_empty());
        let entries = watch::Sender::new(Arc::new(settings.entries));
        let opened = Arc::new(Self { name, max, path, me, cluster, entries, owner: Mutex::new(owner) });
        opened.publish(&owner);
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
        let (mut facts, mut members, mut joined) = (cluster.facts(), cluster.members(), cluster.joined());
        // Settings of the other nodes, and the lineages of all nodes, at the last look.
        let mut seen: Option<(Vec<(NodeId, Bytes)>, Lineages)> = None;
        let mut retries = tokio::time::interval(WRITE_AGAIN);
        retries.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let shared = self.shared_by_others(&facts.borrow_and_update());
            let now = (shared, Lineages::of(cluster));
            // Other values change several times a second, and decoding thousands of bans takes milliseconds.
            if seen.as_ref() != Some(&now) {
                self.adopt_shared(&now.0, &now.1, Own::Kept).await;
                seen = Some(now);
            }
            let is_unwritten = self.owner().await.is_unwritten();
            tokio::select! {
                () = stop.cancelled() => return,
                // The first failure was logged.
                _ = retries.tick(), if is_unwritten => drop(self.change(|_, _, _| {}).await),
                changed = facts.changed() => if changed.is_err() { return },
                changed = joined.changed() => if changed.is_err() { return },
                changed = members.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Adopts the newer settings that gossip has brought so far.
    pub(crate) async fn catch_up(&self) {
        self.adopt_now(Own::Kept).await;
    }

    /// Like [`Self::catch_up`], but also discards the settings that only this node has.
    pub(super) async fn replace_with_shared(&self) {
        self.adopt_now(Own::Discarded).await;
    }

    async fn adopt_now(&self, own: Own) {
        let Some(cluster) = &self.cluster else { return };
        let shared = self.shared_by_others(&cluster.facts().borrow());
        self.adopt_shared(&shared, &Lineages::of(cluster), own).await;
    }

    fn shared_by_others(&self, facts: &Facts) -> Vec<(NodeId, Bytes)> {
        let others = facts.iter().filter(|node| node.run().node != self.me);
        others.filter_map(|node| Some((node.run().node, node.get(self.name)?.clone()))).collect()
    }

    async fn adopt_shared(&self, shared: &[(NodeId, Bytes)], lineages: &Lineages, own: Own) {
        let others = shared.iter().filter_map(|(node, bytes)| Some((*node, decode(bytes)?))).collect();
        let is_reported = self.owner().await.is_unwritten();
        if let Err(error) = self.adopt(others, lineages, own).await
            && !is_reported
        {
            warn!(
                %error,
                "this node can't store changed {}, so it has the old ones if it restarts without other nodes; check \
                 the disk",
                self.name
            );
        }
    }

    /// Follows the lineage of this node, and adopts newer settings from those of `others` that have the same one.
    async fn adopt(&self, others: Vec<(NodeId, Settings)>, lineages: &Lineages, own: Own) -> Result<(), AgreeError> {
        self.change(|entries, owner, now| {
            let peers: Vec<Peer> = others.iter().map(|(node, settings)| settings.peer(*node, lineages)).collect();
            if owner.follow(lineages, &peers, || !entries.is_empty()) {
                entries.clear();
            }
            let discarded = if own == Own::Discarded { std::mem::take(entries) } else { Entries::new() };
            let same = others.into_iter().zip(peers).filter(|(_, peer)| owner.shares_with(peer));
            merge(entries, same.flat_map(|((_, settings), _)| settings.entries), now);
            for (key, entry) in discarded {
                if entries.get(&key).is_none_or(|adopted| adopted.version < entry.version) {
                    warn!(
                        "discarded the change of {key:?} in the {}, because the upgrade went on without this node; \
                         repeat it if it is still wanted",
                        self.name
                    );
                }
            }
        })
        .await
    }

    /// Changes a setting on all live nodes. The value null removes the setting.
    ///
    /// # Errors
    /// Fails if the change was not written on this node, or not confirmed by all live nodes.
    pub(crate) async fn set(&self, key: &str, value: Value) -> Result<(), AgreeError> {
        self.set_all(vec![(key.to_owned(), value)], &Expected::new()).await.map(drop)
    }

    /// Changes several settings on all live nodes. The value null removes a setting. Returns the nodes that have
    /// confirmed the change.
    ///
    /// # Errors
    /// Fails like [`Self::set`], or if a setting is not as `expected` on this node.
    pub(crate) async fn set_all(
        &self,
        settings: Vec<(String, Value)>,
        expected: &Expected,
    ) -> Result<BTreeSet<NodeId>, AgreeError> {
        if settings.is_empty() {
            return Ok(BTreeSet::new());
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
        let size = |entries: &Entries| encode(entries, Stamp::default(), FORMAT).len();
        let max = self.max.max(count(&before));
        // Two nodes may have taken the last room at the same time. Then settings can still be removed.
        if count(&after) > max || size(&after) > BYTES_MAX && size(&after) > size(&before) {
            let why = format!("a cluster can have up to {} {} with {BYTES_MAX} bytes together", self.max, self.name);
            return Err(AgreeError::TooLarge(why));
        }
        let versions: Vec<_> = new.iter().map(|(key, entry)| (key.clone(), entry.version)).collect();
        let mut is_current = false;
        let change = self.change(|entries, _, now| {
            let version = |key| entries.get(key).filter(|entry| !entry.value.is_null()).map(|entry| entry.version);
            is_current = expected.iter().all(|(key, expected)| version(key) == *expected);
            if is_current {
                merge(entries, new, now);
            }
        });
        let written = change.await;
        if !is_current {
            return Err(AgreeError::Outdated);
        }
        written?;
        self.confirmed(&versions).await
    }

    /// Waits until all live nodes of this cluster have confirmed these versions of settings by gossip, and returns
    /// those that have written them to disk. Fails if one of them has a newer version.
    async fn confirmed(&self, versions: &[(String, (u64, NodeId))]) -> Result<BTreeSet<NodeId>, AgreeError> {
        let Some(cluster) = &self.cluster else { return Ok(BTreeSet::new()) };
        let mut facts = cluster.facts();
        // Returns the nodes that have confirmed, and the addresses of those that still have to.
        let survey = |owner: Owner| {
            let (members, facts) = (cluster.members().borrow().clone(), cluster.facts().borrow().clone());
            let lineages = Lineages::of(cluster);
            let has_all = |settings: &Settings| {
                let has = |(key, version): &(String, _)| {
                    settings.entries.get(key).is_some_and(|entry| entry.version >= *version)
                };
                versions.iter().all(has)
            };
            // A node of an earlier release does not share these settings, so the change does not wait for it.
            let shared = |node| facts.get(node, self.name).and_then(|bytes| decode(bytes));
            let live = members.nodes.values().filter(|member| matches!(member.state, MemberState::Alive));
            let (mut confirmed, mut late) = (BTreeSet::new(), Vec::new());
            for member in live {
                let node = member.run.node;
                match shared(node).filter(|it| owner.waits_for(&it.peer(node, &lineages))) {
                    Some(settings) if has_all(&settings) => confirmed.extend((!settings.is_unwritten).then_some(node)),
                    Some(_) => late.push(member.addr.to_string()),
                    None => {}
                }
            }
            (confirmed, late)
        };
        let all = async {
            loop {
                let (confirmed, late) = survey(self.owner().await);
                if late.is_empty() || facts.changed().await.is_err() {
                    return confirmed;
                }
            }
        };
        let Ok(confirmed) = timeout(CONFIRMED_WITHIN, all).await else {
            return Err(AgreeError::Unconfirmed(survey(self.owner().await).1.join(", ")));
        };
        self.catch_up().await;
        let is_in_force = |(key, version): &(String, _)| self.get(key).version == *version;
        if versions.iter().all(is_in_force) { Ok(confirmed) } else { Err(AgreeError::Conflict) }
    }

    async fn owner(&self) -> Owner {
        *self.owner.lock().await
    }

    /// Changes the settings of this node: writes them to the disk, and then puts them into force and shares them.
    async fn change(&self, change: impl FnOnce(&mut Entries, &mut Owner, u64)) -> Result<(), AgreeError> {
        let mut locked = self.owner.lock().await;
        let before = Arc::clone(&self.entries.borrow());
        let (mut entries, mut owner) = (Entries::clone(&before), *locked);
        change(&mut entries, &mut owner, now_millis());
        if entries == *before && owner == *locked && !owner.is_unwritten() {
            return Ok(());
        }
        let (path, text) = (self.path.clone(), encode(&entries, owner.stamp(), FORMAT));
        let written = owner.write(self.name, &self.path, move || base_files::replace(&path, text.as_bytes())).await;
        // Other nodes have the changed setting, so it comes into force here even if the disk fails.
        *locked = owner;
        if entries != *before {
            self.entries.send_replace(Arc::new(entries));
        }
        self.publish(&owner);
        written.map_err(|error| AgreeError::Write { path: self.path.clone(), error })
    }

    fn publish(&self, owner: &Owner) {
        let Some(cluster) = &self.cluster else { return };
        let format = if owner.has_earlier_releases() { FORMAT } else { HIDDEN_FORMAT };
        let mut json = to_json(&self.entries.borrow(), owner.stamp(), format);
        if owner.is_unwritten() {
            json[UNWRITTEN] = true.into();
        }
        if let Err(error) = cluster.publish(self.name, Bytes::from(json.to_string())) {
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

fn encode(entries: &Entries, stamp: Stamp, format: u64) -> String {
    to_json(entries, stamp, format).to_string()
}

fn to_json(entries: &Entries, Stamp { lineage, origin }: Stamp, format: u64) -> Value {
    let each = entries.iter().map(|(key, Entry { value, version: (at, node) })| {
        (key.clone(), json!({ "value": value, "atMillis": at, "node": node.to_string() }))
    });
    let origin = origin.map(|(at, node)| json!({ "atMillis": at, "node": node.to_string() }));
    json!({ "format": format, "entries": each.collect::<Map<_, _>>(), "origin": origin, "lineage": lineage })
}

fn decode(bytes: &[u8]) -> Option<Settings> {
    let json: Value = serde_json::from_slice(bytes).ok()?;
    let version = |json: &Value| {
        let node = NodeId(u64::from_str_radix(json["node"].as_str()?, 16).ok()?);
        Some((json["atMillis"].as_u64()?, node))
    };
    let entry = |(key, json): (&String, &Value)| {
        Some((key.clone(), Entry { value: json.get("value")?.clone(), version: version(json)? }))
    };
    let is_known = json["format"] == FORMAT || json["format"] == HIDDEN_FORMAT;
    let entries = json["entries"].as_object().filter(|_| is_known)?.iter().map(entry).collect::<Option<_>>()?;
    let stamp = Stamp { lineage: json["lineage"].as_u64(), origin: json.get("origin").and_then(version) };
    Some(Settings {
        entries,
        stamp,
        knows_lineages: json.get("lineage").is_some(),
        is_unwritten: json[UNWRITTEN] == true,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    fn alone(folder: &Path) -> Arc<SharedSettings> {
        SharedSettings::open("bans", 2, folder, NodeId(0xab), None)
    }

    /// Lets a node of the cluster `mine` see a node of the cluster `theirs` with one entry, written at the time `at`.
    async fn meet(settings: &SharedSettings, [mine, theirs]: [u64; 2], key: &str, value: Value, at: u64) {
        let entries = Entries::from([(key.to_owned(), Entry { value, version: (at, NodeId(1)) })]);
        let other = Settings {
            entries,
            stamp: Stamp { lineage: Some(theirs), origin: None },
            knows_lineages: true,
            is_unwritten: false,
        };
        settings.adopt(vec![(NodeId(1), other)], &Lineages::with_replica(mine), Own::Kept).await.unwrap();
    }

    #[test]
    fn settings_are_read_as_they_were_written() {
        let entry = |value| Entry { value, version: (1_800_000_000_000, NodeId(0xab)) };
        let entries = Entries::from([("a/b".into(), entry(json!({ "x": 5 }))), ("removed".into(), entry(Value::Null))]);
        let stamped = Stamp { lineage: Some(u64::MAX), origin: Some((1_800_000_000_000, NodeId(7))) };
        for (stamp, format) in [(Stamp::default(), FORMAT), (stamped, HIDDEN_FORMAT)] {
            let read = decode(encode(&entries, stamp, format).as_bytes()).unwrap();
            assert_eq!(read, Settings { entries: entries.clone(), stamp, knows_lineages: true, is_unwritten: false });
        }
        assert!(!decode(br#"{"format":1,"entries":{},"origin":null}"#).unwrap().knows_lineages);
        let no_value = r#"{"format":1,"entries":{"a":{"atMillis":1,"node":"2"}}}"#;
        for damaged in ["", "{}", r#"{"format":3,"entries":{}}"#, r#"{"format":1,"entries":{"a":{}}}"#, no_value] {
            assert!(decode(damaged.as_bytes()).is_none(), "{damaged}");
        }
    }

    #[tokio::test]
    async fn a_failed_write_is_repeated_although_nothing_changes() {
        let folder = tempfile::tempdir().unwrap();
        let (settings, path) = (alone(folder.path()), file("bans", folder.path()));
        std::fs::create_dir(&path).unwrap();
        assert!(matches!(settings.set("a", json!(1)).await, Err(AgreeError::Write { .. })));
        let outdated = settings.set_all(vec![("a".into(), json!(2))], &[("a".into(), None)].into()).await;
        assert!(matches!(outdated, Err(AgreeError::Outdated)), "{outdated:?}");
        std::fs::remove_dir(&path).unwrap();
        settings.change(|_, _, _| {}).await.unwrap();
        assert_eq!(alone(folder.path()).get("a").value, json!(1));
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
        meet(&settings, [7, 7], "a", json!(1), 5).await;
        let again = alone(folder.path());
        assert_eq!((again.get("a").value, again.get("c").value), (Value::Null, json!(3)));
    }

    #[tokio::test]
    async fn a_node_that_the_upgrade_has_left_out_keeps_only_the_settings_of_the_others() {
        let folder = tempfile::tempdir().unwrap();
        let settings = alone(folder.path());
        meet(&settings, [7, 7], "shared", json!(1), 5).await;
        let theirs = decode(&std::fs::read(file("bans", folder.path())).unwrap()).unwrap();
        settings.set_all(vec![("shared".into(), json!(2)), ("own".into(), json!(3))], &Expected::new()).await.unwrap();
        settings.adopt(vec![(NodeId(1), theirs)], &Lineages::with_replica(7), Own::Discarded).await.unwrap();
        let again = alone(folder.path());
        assert_eq!((again.get("shared").value, again.get("own").value), (json!(1), Value::Null));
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
        for key in ["c", "d"] {
            meet(&settings, [7, 7], key, json!(3), 5).await;
        }
        settings.set("a", Value::Null).await.unwrap();
        assert!(matches!(settings.set("e", json!(5)).await, Err(AgreeError::TooLarge(_))));
        assert_eq!((settings.get("a").value, settings.get("d").value), (Value::Null, json!(3)));
    }

    #[tokio::test]
    async fn a_removed_setting_stays_away_however_long_a_node_was_away() {
        let folder = tempfile::tempdir().unwrap();
        let settings = alone(folder.path());
        let year = 365 * 24 * HOUR;
        meet(&settings, [7, 7], "a", Value::Null, now_millis() - year).await;
        settings.set("b", json!(2)).await.unwrap();
        meet(&settings, [7, 7], "a", json!(1), now_millis() - year - HOUR).await;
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
    async fn a_node_archives_its_settings_when_its_lineage_changes() {
        let folder = tempfile::tempdir().unwrap();
        let settings = alone(folder.path());
        let keys = || settings.entries().borrow().keys().cloned().collect::<Vec<_>>();
        settings.set("own", json!(1)).await.unwrap();
        meet(&settings, [7, 8], "theirs", json!(2), 5).await;
        assert_eq!(keys(), ["own"]);
        meet(&settings, [8, 8], "theirs", json!(2), 5).await;
        assert_eq!(keys(), ["theirs"]);
        let archived = std::fs::read_dir(folder.path().join("archived-settings")).unwrap().next().unwrap().unwrap();
        assert!(decode(&std::fs::read(archived.path()).unwrap()).unwrap().entries.contains_key("own"));
    }

    #[tokio::test]
    async fn a_node_without_a_cluster_drops_the_stamp_of_its_former_cluster() {
        let folder = tempfile::tempdir().unwrap();
        meet(&alone(folder.path()), [7, 7], "a", json!(1), 5).await;
        alone(folder.path());
        let stored = decode(&std::fs::read(file("bans", folder.path())).unwrap()).unwrap();
        assert_eq!((stored.stamp, stored.entries.len()), (Stamp::default(), 1));
    }

    #[tokio::test]
    async fn removed_settings_are_no_metadata() {
        let folder = tempfile::tempdir().unwrap();
        let settings = alone(folder.path());
        settings.set("a", json!(1)).await.unwrap();
        assert!(are_stored("bans", folder.path()));
        settings.set("a", Value::Null).await.unwrap();
        assert!(!are_stored("bans", folder.path()));
    }

    #[test]
    fn a_clock_that_is_far_ahead_deletes_no_setting() {
        let ban = Entry { value: json!({ "untilMillis": HOUR }), version: (1, NodeId(1)) };
        let mut entries: Entries = (0..4000).map(|number| (number.to_string(), ban.clone())).collect();
        tidy(&mut entries, 1000 * HOUR);
        assert_eq!(entries.len(), 4000);
        merge(&mut entries, [("later".into(), Entry { version: (HOUR, NodeId(1)), ..ban })], 1000 * HOUR);
        assert!(entries.len() <= ENDED_BYTES / RECORD_BYTES);
    }

    #[tokio::test]
    async fn an_edit_does_not_undo_a_removal_that_it_has_not_seen() {
        let folder = tempfile::tempdir().unwrap();
        let settings = alone(folder.path());
        meet(&settings, [7, 7], "a", json!(1), 5).await;
        let seen = Expected::from([("a".into(), Some(settings.get("a").version))]);
        meet(&settings, [7, 7], "a", Value::Null, 6).await;
        assert!(matches!(settings.set_all(vec![("a".into(), json!(2))], &seen).await, Err(AgreeError::Outdated)));
        assert_eq!(settings.get("a").value, Value::Null);
        settings.set_all(vec![("a".into(), json!(2))], &Expected::from([("a".into(), None)])).await.unwrap();
    }
}
