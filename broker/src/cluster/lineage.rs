//! Ties gossiped settings and users to their cluster, which the lineage of the route store identifies.
//!
//! The stores decide which of two clusters continues, and the settings follow them. Each kind of settings has a
//! [`Stamp`], in its file and in gossip. Nodes merge only settings of the same lineage. When a node joins another
//! cluster, it moves its files to the directory `archived-settings`. A recovery or a promotion keeps the lineage.
//!
//! Releases up to 0.3.0 know only origins: they adopt the earliest one that they see, and delete their own settings.
//! So a node never creates an origin, and hides its settings from these releases unless they run in its own cluster.
//! Once its cluster has switched to the tables, it takes no settings from nodes that the switch has left out, because
//! these accept removed API tokens.

use super::shared_settings::{millis, now_millis};
use super::{STORES, facts, log_format};
use base_cluster::{Cluster, Joined};
use base_kv::Host;
use base_types::{NodeId, NodeRun};
use metadata_store::LOG_FORMAT;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use tracing::warn;

/// The store whose lineage identifies the cluster.
pub(super) const STORE: &str = STORES[0];
/// Gossip key of the lineage of the replica with which a node has started. Only the node itself reads it.
const AT_START: &str = "lineage-at-start";
/// Directory for the settings of former clusters, in the data directory.
const ARCHIVE: &str = "archived-settings";
/// Time in milliseconds within which the founders of a cluster draw their origins, before gossip tells them of another.
const FOUNDING_MILLIS: u64 = 2000;

/// Identifies the cluster that settings belong to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Stamp {
    /// `None` until the node is in a cluster, and in the files of releases up to 0.3.0.
    pub(super) lineage: Option<u64>,
    /// Time in milliseconds since 1970 at which a node of a release up to 0.3.0 founded the cluster, and that node.
    pub(super) origin: Option<(u64, NodeId)>,
}

/// Another node that shares settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct Peer {
    /// For a release that knows no lineages, it has the lineage of the node's replica.
    stamp: Stamp,
    knows_lineages: bool,
    /// The cluster has switched to the tables without it.
    is_outdated: bool,
}

/// Records the lineage with which this node has started. Call it before the node can get a new replica.
pub(super) fn publish_at_start(cluster: &Cluster, host: &Host) {
    if let Err(error) = cluster.publish(AT_START, facts::encode_replicas(&host.replicas(STORE))) {
        warn!(%error, "this node can't share the lineage of its stores by gossip; restart this node");
    }
}

/// Returns the other live nodes that have a replica of this lineage, or have not reported their replicas yet.
pub(crate) fn peers_of_lineage(cluster: &Cluster, lineage: Option<u64>) -> Vec<NodeId> {
    let (members, facts) = (cluster.members().borrow().clone(), cluster.facts().borrow().clone());
    let replicas = |node| facts.get(node, &facts::replicas_key(STORE)).cloned();
    let live = members.live_peers().map(|member| member.run.node);
    live.filter(|node| replicas(*node).is_none_or(|replicas| facts::decode_lineage(replicas) == lineage)).collect()
}

/// Returns whether gossip reports that `other` has a replica of another lineage than this node. Returns `false` if
/// either has no replica, or if this run of `other` has not reported its replicas yet.
pub(crate) fn is_of_other_cluster(cluster: &Cluster, host: &Host, other: NodeRun) -> bool {
    let (facts, key) = (cluster.facts().borrow().clone(), facts::replicas_key(STORE));
    let reported = facts.iter().find(|node| node.run() == other).and_then(|node| node.get(&key).cloned());
    let Some(theirs) = reported.and_then(facts::decode_lineage) else { return false };
    host.replicas(STORE).first().is_some_and(|mine| mine.range.lineage != theirs)
}

/// Lineages of the replicas on all nodes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Lineages {
    at_start: Option<u64>,
    own: Option<u64>,
    others: BTreeMap<NodeId, u64>,
    /// The lineages that other live nodes have.
    live: BTreeSet<u64>,
    has_joined: bool,
    /// The nodes without which the cluster has switched to the format of the Raft log that has the tables.
    outdated: BTreeSet<NodeId>,
    /// Time at which this process began to look for other nodes, in milliseconds since 1970.
    started: u64,
}

impl Lineages {
    pub(super) fn of(cluster: &Cluster) -> Self {
        let (members, facts) = (cluster.members().borrow().clone(), cluster.facts().borrow().clone());
        let (me, key) = (cluster.me().node, facts::replicas_key(STORE));
        let at_start = facts.get(me, AT_START).cloned().and_then(facts::decode_lineage);
        let own = facts.get(me, &key).cloned().map_or(at_start, facts::decode_lineage);
        let others = facts.iter().filter(|node| node.run().node != me);
        let others = others.filter_map(|node| Some((node.run().node, facts::decode_lineage(node.get(&key)?.clone())?)));
        let others: BTreeMap<NodeId, u64> = others.collect();
        let live = members.live_peers().filter_map(|member| others.get(&member.run.node).copied()).collect();
        let has_joined = !matches!(*cluster.joined().borrow(), Joined::Looking { .. });
        let formats = |node| log_format::published(&facts, node);
        let has_switched = formats(me).writes >= LOG_FORMAT || log_format::written_by_peers(cluster) >= LOG_FORMAT;
        let nodes = facts.iter().map(|node| node.run().node);
        let outdated = nodes.filter(|node| has_switched && formats(*node).sealed < LOG_FORMAT).collect();
        Self { at_start, own, others, live, has_joined, outdated, started: millis(cluster.started()) }
    }

    #[cfg(test)]
    pub(super) fn with_replica(lineage: u64) -> Self {
        Self { own: Some(lineage), ..Self::default() }
    }

    /// Describes a node that shares settings with this stamp.
    pub(super) fn peer(&self, node: NodeId, stamp: Stamp, knows_lineages: bool) -> Peer {
        let lineage = if knows_lineages { stamp.lineage } else { self.others.get(&node).copied() };
        Peer { stamp: Stamp { lineage, ..stamp }, knows_lineages, is_outdated: self.outdated.contains(&node) }
    }

    /// Returns the lineage of this node, which was `before` so far. A node without a replica takes that of the live
    /// nodes if they agree, unless its own cluster may still exist.
    fn current(&self, before: Option<u64>) -> Option<u64> {
        let stays = before.is_some_and(|mine| !self.has_joined || self.others.values().any(|theirs| *theirs == mine));
        let agreed = self.live.first().copied().filter(|_| self.live.len() == 1 && !stays);
        self.own.or(agreed).or(before)
    }
}

/// The cluster that this node's settings of one kind belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Owner {
    stamp: Stamp,
    /// The stamp on the disk, if it is known.
    written: Option<Stamp>,
    /// The disk had settings when this process started.
    was_stored: bool,
    has_earlier_releases: bool,
    /// The files still have the settings of a former cluster.
    must_archive: bool,
    /// The last write has failed, so the files lack settings that are in force.
    is_unwritten: bool,
}

impl Owner {
    /// Takes the stamp that is on the disk. `was_stored` says whether the disk has any settings.
    pub(super) fn new(stamp: Stamp, was_stored: bool) -> Self {
        Self {
            stamp,
            written: Some(stamp),
            was_stored,
            has_earlier_releases: false,
            must_archive: false,
            is_unwritten: false,
        }
    }

    pub(super) fn stamp(&self) -> Stamp {
        self.stamp
    }

    /// Returns whether the last [write](Self::write) has failed.
    pub(super) fn is_unwritten(&self) -> bool {
        self.is_unwritten
    }

    /// Returns the stamp if the next [write](Self::write) has to store it.
    pub(super) fn unwritten_stamp(&self) -> Option<Stamp> {
        Some(self.stamp).filter(|stamp| self.written != Some(*stamp))
    }

    /// Returns whether this process has seen a node of its own cluster that knows no lineages.
    pub(super) fn has_earlier_releases(&self) -> bool {
        self.has_earlier_releases
    }

    /// Updates the stamp. Returns whether this node has joined another cluster. The caller must then drop its settings
    /// from memory, and [write](Self::write).
    pub(super) fn follow(&mut self, lineages: &Lineages, peers: &[Peer], has_settings: impl FnOnce() -> bool) -> bool {
        // Files without a lineage belong to the replica with which they were stored.
        let before = self.stamp.lineage.or(lineages.at_start);
        let Some(lineage) = lineages.current(before) else { return false };
        let members = peers.iter().filter(|peer| peer.stamp.lineage == Some(lineage));
        let origins = members.clone().filter_map(|peer| peer.stamp.origin);
        let gives_up = match before {
            Some(before) => before != lineage,
            // Without such a replica, only the origin can show that the files are from this cluster.
            None => self.was_stored && !origins.clone().any(|origin| Some(origin) == self.stamp.origin),
        };
        if gives_up {
            let must_archive = self.must_archive || has_settings();
            *self = Self { written: None, must_archive, ..Self::new(Stamp::default(), false) };
        }
        // Several nodes of an earlier release may found a cluster at once, and then agree on the earliest origin.
        // This node may have stopped before that.
        let is_better = |theirs: &(u64, NodeId)| {
            let founded = |mine: u64| lineages.started.min(mine.saturating_sub(FOUNDING_MILLIS));
            self.stamp.origin.is_none_or(|mine| *theirs < mine && theirs.0 >= founded(mine.0))
        };
        self.stamp = Stamp { lineage: Some(lineage), origin: origins.filter(is_better).min().or(self.stamp.origin) };
        self.has_earlier_releases |= members.into_iter().any(|peer| !peer.knows_lineages)
            || peers.iter().any(|peer| !peer.knows_lineages && self.shares_with(peer));
        gives_up
    }

    /// Returns whether the settings of `peer` belong to the same cluster, and this node may adopt them.
    pub(super) fn shares_with(&self, peer: &Peer) -> bool {
        let (mine, theirs) = (self.stamp, peer.stamp);
        match theirs.lineage {
            _ if peer.is_outdated => false,
            Some(_) => theirs.lineage == mine.lineage && (peer.knows_lineages || theirs.origin == mine.origin),
            None => !peer.knows_lineages && theirs.origin.is_some() && theirs.origin == mine.origin,
        }
    }

    /// Returns whether `peer` has to confirm a change, because it belongs to the same cluster or is about to.
    pub(super) fn waits_for(&self, peer: &Peer) -> bool {
        match (self.stamp.lineage, peer.stamp.lineage) {
            (Some(mine), Some(theirs)) => mine == theirs,
            (Some(_), None) => peer.knows_lineages || self.shares_with(peer),
            (None, _) => true,
        }
    }

    /// Runs `write`, which stores the settings and their stamp at `path`, on a thread that may block. If `path` has the
    /// settings of a former cluster, archives it first. `name` is the kind of the settings.
    ///
    /// # Errors
    /// Fails if the disk does. Settings of a former cluster are not overwritten even then.
    pub(super) async fn write(
        &mut self,
        name: &'static str,
        path: &Path,
        write: impl FnOnce() -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        self.is_unwritten = true;
        if self.must_archive {
            let path = path.to_owned();
            blocking(move || archive(name, &path)).await?;
            self.must_archive = false;
        }
        blocking(write).await?;
        (self.written, self.is_unwritten) = (Some(self.stamp), false);
        Ok(())
    }
}

/// Moves a file or directory of the data directory to [`ARCHIVE`], and returns its new path. Blocks.
pub(crate) fn archive_file(path: &Path) -> io::Result<PathBuf> {
    let directory = path.with_file_name(ARCHIVE);
    let archived = directory.join(format!("{}-{}", now_millis(), path.file_name().unwrap_or_default().display()));
    std::fs::create_dir_all(&directory)?;
    std::fs::rename(path, &archived)?;
    std::fs::File::open(directory)?.sync_all().map(|()| archived)
}

fn archive(name: &str, path: &Path) -> io::Result<()> {
    if path.exists() {
        let archived = archive_file(path)?;
        warn!(
            path = %archived.display(),
            "this node has joined another cluster, or returned without replicas after an upgrade, and uses the {name} \
             of the cluster; its own {name} are archived in {}, so repeat any changes that only this node had",
            archived.display()
        );
    }
    Ok(())
}

async fn blocking(io: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    base_task::critical("shared settings").spawn_blocking(io).await.unwrap_or_else(|error| Err(error.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const REAL: u64 = 7;
    const TRIAL: u64 = 8;
    /// In seconds, like the origins.
    const STARTED: u64 = 1000;

    fn stamp(lineage: Option<u64>, origin: Option<u64>) -> Stamp {
        Stamp { lineage, origin: origin.map(|secs| (secs * 1000, NodeId(1))) }
    }

    fn peer(lineage: Option<u64>, origin: Option<u64>) -> Peer {
        Peer { stamp: stamp(lineage, origin), knows_lineages: true, is_outdated: false }
    }

    fn earlier_release(lineage: Option<u64>, origin: Option<u64>) -> Peer {
        Peer { knows_lineages: false, ..peer(lineage, origin) }
    }

    /// Returns the lineages for a node that has had the replica `own` since its start, and sees these live nodes.
    fn lineages(own: Option<u64>, live: &[u64]) -> Lineages {
        let others = (1..).map(NodeId).zip(live.iter().copied()).collect();
        let live = live.iter().copied().collect();
        Lineages {
            at_start: own,
            own,
            others,
            live,
            has_joined: true,
            outdated: BTreeSet::new(),
            started: STARTED * 1000,
        }
    }

    #[test]
    fn an_older_cluster_takes_nothing_from_an_upgraded_node_and_gives_it_nothing() {
        let mut owner = Owner::new(stamp(None, Some(500)), true);
        let strangers = [
            peer(Some(TRIAL), Some(5)),
            peer(None, None),
            earlier_release(Some(TRIAL), Some(5)),
            earlier_release(None, None),
        ];
        assert!(!owner.follow(&lineages(Some(REAL), &[TRIAL]), &strangers, || true));
        assert_eq!(owner.stamp(), stamp(Some(REAL), Some(500)));
        assert!(!strangers.iter().any(|peer| owner.shares_with(peer)) && !owner.has_earlier_releases());
        assert_eq!(strangers.map(|peer| owner.waits_for(&peer)), [false, true, false, false]);
    }

    #[test]
    fn nodes_of_an_earlier_release_need_the_same_origin() {
        let mut owner = Owner::new(Stamp::default(), false);
        let member = earlier_release(Some(REAL), Some(500));
        owner.follow(&lineages(None, &[REAL]), &[member], || false);
        assert!(owner.shares_with(&member) && owner.has_earlier_releases());
        // This node has joined with its stores, but keeps the settings of its older cluster.
        let trial = earlier_release(Some(REAL), Some(5));
        assert!(!owner.follow(&lineages(Some(REAL), &[REAL]), &[member, trial], || true));
        assert!(owner.shares_with(&member) && !owner.shares_with(&trial));
    }

    #[test]
    fn a_node_takes_no_settings_from_nodes_that_the_switch_has_left_out() {
        let own = stamp(Some(REAL), Some(500));
        let owner = Owner::new(own, true);
        let adopted = |outdated: &[u64]| {
            let outdated = outdated.iter().copied().map(NodeId).collect();
            let lineages = Lineages { outdated, ..lineages(Some(REAL), &[REAL]) };
            // Only the first node has a replica.
            let peers = [(1, false), (2, false), (3, true), (4, true)];
            peers.map(|(node, is_upgraded)| owner.shares_with(&lineages.peer(NodeId(node), own, is_upgraded)))
        };
        assert_eq!([adopted(&[]), adopted(&[1, 2, 3])], [[true; 4], [false, false, false, true]]);
    }

    #[test]
    fn a_node_follows_the_founders_of_its_cluster_to_their_earliest_origin() {
        let mut owner = Owner::new(Stamp::default(), false);
        for origin in [STARTED + 2, STARTED + 1] {
            let founder = earlier_release(Some(REAL), Some(origin));
            assert!(!owner.follow(&lineages(None, &[REAL]), &[founder], || true));
            assert!(owner.shares_with(&founder));
        }
    }

    #[test]
    fn a_founder_that_stopped_before_it_saw_the_earliest_origin_adopts_it_after_its_upgrade() {
        let mut owner = Owner::new(stamp(None, Some(500)), true);
        let founder = earlier_release(Some(REAL), Some(499));
        assert!(!owner.follow(&lineages(Some(REAL), &[REAL]), &[founder], || true));
        assert!(owner.shares_with(&founder));
    }

    #[test]
    fn a_node_without_a_replica_leaves_its_cluster_only_when_that_is_gone() {
        let mut owner = Owner::new(stamp(Some(TRIAL), Some(5)), true);
        let dead_member = Lineages { live: BTreeSet::from([REAL]), ..lineages(None, &[REAL, TRIAL]) };
        let looking = Lineages { has_joined: false, ..lineages(None, &[REAL]) };
        for unclear in [lineages(None, &[]), lineages(None, &[REAL, TRIAL]), dead_member, looking] {
            assert!(!owner.follow(&unclear, &[], || true), "{unclear:?}");
        }
        assert!(owner.follow(&lineages(None, &[REAL]), &[], || true));
        assert_eq!(owner.stamp(), stamp(Some(REAL), None));
    }

    #[test]
    fn files_without_a_lineage_or_a_replica_need_the_origin_of_the_cluster() {
        let joined = Lineages { at_start: None, ..lineages(Some(REAL), &[REAL]) };
        for (origin, gives_up) in [(None, true), (Some(5), true), (Some(500), false)] {
            let mut owner = Owner::new(stamp(None, origin), true);
            assert_eq!(owner.follow(&joined, &[peer(Some(REAL), Some(500))], || true), gives_up);
        }
    }

    #[tokio::test]
    async fn settings_that_cannot_be_archived_are_not_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        let (path, obstacle) = (directory.path().join("bans.json"), directory.path().join(ARCHIVE));
        std::fs::write(&path, "own").unwrap();
        std::fs::write(&obstacle, "").unwrap();
        let mut owner = Owner::new(stamp(Some(TRIAL), None), true);
        assert!(owner.follow(&lineages(Some(REAL), &[]), &[], || true));
        let overwrite = |path: PathBuf| move || std::fs::write(path, "theirs");
        owner.write("bans", &path, overwrite(path.clone())).await.unwrap_err();
        std::fs::remove_file(&obstacle).unwrap();
        owner.write("bans", &path, overwrite(path.clone())).await.unwrap();
        let archived = std::fs::read_dir(obstacle).unwrap().next().unwrap().unwrap().path();
        assert_eq!([archived, path].map(|file| std::fs::read_to_string(file).unwrap()), ["own", "theirs"]);
    }
}
