//! Replicates the users as releases up to 0.3.0 do, until all nodes are upgraded.
//!
//! The node where an operator changes a user calls all live nodes, so the change is in force on all of them at once. If
//! a node misses the call, it gets the change later: nodes share digests of their users by gossip, and a node whose
//! digests differ fetches the parts that it lacks. So gossip carries 2 KB for each change, however many users there
//! are, and operators can change users even after the cluster has lost its majority.
//!
//! The users belong to a [lineage](super::lineage), so a node that joins another cluster archives its own.

mod directory;

use super::lineage::{Lineages, Owner, Peer, Stamp};
use super::shared_settings::{AgreeError, Expected, now_millis};
use base_cluster::{Cluster, Joined, MemberState};
use base_rpc::{CallError, Handler, Lane, Mesh, Reply, Service};
use base_types::{NodeId, NodeRun};
use bytes::Bytes;
use directory::PARTS;
pub(crate) use directory::{Directory, UserChange};
use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Folder in the data directory. Each part of the users has a file in it.
pub(crate) const FOLDER: &str = "users";
/// Gossip key of a node's [`Summary`].
pub(crate) const KEY: &str = "users";
const ORIGIN_FILE: &str = "origin.json";
const LINEAGE_FILE: &str = "lineage.json";
/// Maximum number and size of the users that older releases accept.
const USERS_MAX: usize = 100_000;
const BYTES_MAX: usize = 64 << 20;
/// Time between two comparisons with the digests of other nodes.
const EVERY: Duration = Duration::from_millis(500);
/// Time limit for the answer of another node.
const DEADLINE: Duration = Duration::from_secs(3);
/// Time within which all live nodes have to confirm a change.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(5);
/// Time for which a starting node waits for the users of other nodes.
const SETTLED_AFTER: Duration = Duration::from_secs(5);

/// Digests of the users of a node, which it shares by gossip.
#[derive(Serialize, Deserialize)]
struct Summary {
    /// Time and node of [`Stamp::origin`].
    origin: Option<(u64, u64)>,
    /// Digest of each part of the users, for releases up to 0.3.0. These ignore a summary without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    parts: Option<Vec<u64>>,
    lineage: Option<u64>,
    /// Digest of each part of the users. `None` from a release that knows no lineages.
    digests: Option<Vec<u64>>,
}

impl Summary {
    fn peer(&self, node: NodeId, lineages: &Lineages) -> Peer {
        let stamp = Stamp { lineage: self.lineage, origin: self.origin.map(|(at, node)| (at, NodeId(node))) };
        lineages.peer(node, stamp, self.digests.is_some())
    }
}

/// Request of another node.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Request {
    /// Adds changes that an operator has made on the other node.
    Change(Vec<UserChange>),
    /// Asks for all changes in a part of the users.
    Part(usize),
    /// Asks for the digests of all parts. Nodes of release 0.2.0 refuse this.
    Digests,
}

/// Users of the cluster, as this node knows them.
pub(crate) struct SharedUsers {
    users: watch::Sender<Directory>,
    folder: PathBuf,
    me: NodeId,
    mesh: Arc<dyn Mesh>,
    /// `None` on a node without a cluster.
    cluster: Option<Cluster>,
    /// Locked while this node writes the files of the users, so that two changes can't write the same file.
    owner: Mutex<Owner>,
    /// Whether this node has compared its users with all live nodes after its start.
    is_current: watch::Sender<bool>,
}

impl SharedUsers {
    /// Reads the users from the disk, and answers other nodes that ask for them.
    pub(crate) fn open(data_dir: &Path, mesh: Arc<dyn Mesh>, cluster: Option<Cluster>) -> Arc<Self> {
        let (folder, mut users) = (data_dir.join(FOLDER), Directory::default());
        users.merge(files(data_dir).filter_map(|file| read::<Vec<UserChange>>(&file)).flatten());
        let origin = read::<(u64, u64)>(&folder.join(ORIGIN_FILE)).map(|(at, node)| (at, NodeId(node)));
        let mut stamp = Stamp { lineage: read(&folder.join(LINEAGE_FILE)), origin };
        // A node without a cluster uses its users whatever their stamp is, so they now belong to its own stores.
        if cluster.is_none()
            && std::mem::take(&mut stamp) != Stamp::default()
            && let Err(error) = write_stamp(&folder, stamp)
        {
            warn!(%error, "this node can't write to {}; check the disk", folder.display());
        }
        let owner = Mutex::new(Owner::new(stamp, !users.is_empty()));
        let opened = Arc::new(Self {
            users: watch::Sender::new(users),
            folder,
            me: mesh.me().node,
            mesh: Arc::clone(&mesh),
            cluster,
            owner,
            is_current: watch::Sender::default(),
        });
        mesh.serve(Service::USERS, Arc::new(Answering(Arc::clone(&opened))));
        opened
    }

    pub(crate) fn users(&self) -> watch::Receiver<Directory> {
        self.users.subscribe()
    }

    /// Drops all users from memory.
    pub(crate) fn forget(&self) {
        self.users.send_replace(Directory::default());
    }

    /// Waits until this node has the changes that were made while it was stopped. Otherwise a removed user could log in
    /// right after the start. Other nodes that do not answer end the wait after 5 s.
    pub(crate) async fn wait_until_current(&self) {
        if self.cluster.is_some() {
            let mut is_current = self.is_current.subscribe();
            // The sender lives as long as `self`, so only the time limit can end the wait early.
            drop(timeout(SETTLED_AFTER, is_current.wait_for(|is_current| *is_current)).await);
        }
    }

    /// Fetches changes that this node has missed from other nodes, until `stop`.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let Some(cluster) = &self.cluster else { return stop.cancelled().await };
        let mut every = interval(EVERY);
        every.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Summary of each node with which this node has compared its users.
        let mut compared: BTreeMap<NodeId, Bytes> = BTreeMap::new();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = every.tick() => {}
            }
            let (others, lineages) = (summaries(cluster), Lineages::of(cluster));
            let peers: Vec<Peer> = others.iter().map(|(node, (_, summary))| summary.peer(*node, &lineages)).collect();
            if self.follow(&lineages, &peers).await {
                compared.clear();
            }
            let owner = *self.owner.lock().await;
            let has_joined = !matches!(*cluster.joined().borrow(), Joined::Looking { .. });
            let mut is_current = has_joined && knows_all(cluster) && owner.stamp().lineage.is_some();
            for ((node, (bytes, summary)), peer) in others.into_iter().zip(peers) {
                if !owner.shares_with(&peer) || compared.get(&node) == Some(&bytes) {
                    continue;
                }
                let parts = self.digests_at_start(node).await.or(summary.digests).or(summary.parts);
                if self.fetch(node, &parts.unwrap_or_default()).await {
                    compared.insert(node, bytes);
                } else {
                    is_current = false;
                }
            }
            self.publish(cluster, &owner);
            if is_current {
                self.is_current.send_replace(true);
            }
        }
    }

    /// Follows the lineage of this node, and repeats a failed write. Returns whether it has given up its own users.
    async fn follow(&self, lineages: &Lineages, peers: &[Peer]) -> bool {
        let mut owner = self.owner.lock().await;
        let before = *owner;
        let gives_up = owner.follow(lineages, peers, || !self.users.borrow().is_empty());
        if gives_up {
            self.forget();
        }
        if (*owner != before || before.is_unwritten())
            && let Err(error) = self.store(&mut owner, BTreeSet::new()).await
            && !before.is_unwritten()
        {
            self.warn_unwritten(&error);
        }
        gives_up
    }

    /// Asks another node for its digests while this node starts. Those from gossip may lack the last change.
    async fn digests_at_start(&self, node: NodeId) -> Option<Vec<u64>> {
        if *self.is_current.borrow() {
            return None;
        }
        self.digests_of(node).await
    }

    async fn digests_of(&self, node: NodeId) -> Option<Vec<u64>> {
        serde_json::from_slice(&self.call(node, &Request::Digests).await.ok()?).ok()
    }

    /// Fetches the parts of the users that differ from those of another node. Returns whether this node has them now.
    async fn fetch(&self, from: NodeId, theirs: &[u64]) -> bool {
        for (part, digest) in theirs.iter().enumerate() {
            if self.users.borrow().digests().get(part).is_none_or(|mine| mine == digest) {
                continue;
            }
            let Ok(answer) = self.call(from, &Request::Part(part)).await else { return false };
            let Ok(changes) = serde_json::from_slice::<Vec<UserChange>>(&answer) else { return false };
            if let Err(error) = self.apply(changes).await {
                self.warn_unwritten(&error);
            }
        }
        true
    }

    fn publish(&self, cluster: &Cluster, owner: &Owner) {
        let (stamp, digests) = (owner.stamp(), self.users.borrow().digests());
        let parts = owner.has_earlier_releases().then(|| digests.clone());
        let summary = Summary { origin: origin_of(stamp), parts, lineage: stamp.lineage, digests: Some(digests) };
        let shared = serde_json::to_vec(&summary).map(|text| cluster.publish(KEY, text));
        if let Ok(Err(error)) = shared {
            warn!(%error, "this node can't share the digests of its users by gossip; restart this node");
        }
    }

    /// Changes users on all live nodes. The value null removes a user. Returns the other nodes that have confirmed it.
    ///
    /// # Errors
    /// Fails if a user is not as `expected` on this node, or the change was not written here, or not confirmed by all
    /// live nodes.
    pub(crate) async fn change(
        &self,
        users: &[(String, Value)],
        expected: &Expected,
    ) -> Result<BTreeSet<NodeId>, AgreeError> {
        let mut owner = self.owner.lock().await;
        let before = self.users.borrow().clone();
        let version = |name| before.version_in_force(name).map(|(at, node)| (at, NodeId(node)));
        if users.iter().any(|(name, _)| expected.get(name).is_some_and(|expected| version(name) != *expected)) {
            return Err(AgreeError::Outdated);
        }
        let change = |(name, account): &(String, Value)| {
            let at = now_millis().max(before.version(name).map_or(0, |(at, _)| at + 1));
            UserChange {
                name: name.clone(),
                version: (at, self.me.0),
                account: Some(account.clone()).filter(|it| !it.is_null()),
            }
        };
        let (changes, mut after): (Vec<_>, _) = (users.iter().map(change).collect(), before.clone());
        after.merge(changes.clone());
        // Two nodes may have taken the last room at the same time. Then users can still be removed.
        if after.users > USERS_MAX.max(before.users) || after.bytes > BYTES_MAX.max(before.bytes) {
            return Err(AgreeError::TooLarge(format!(
                "until all nodes are upgraded, a cluster can have up to {USERS_MAX} users with {} MiB together",
                BYTES_MAX >> 20
            )));
        }
        let written = self.merge(&mut owner, changes.clone()).await;
        drop(owner);
        let confirmed = self.tell_others(&changes).await?;
        written.map_err(|error| AgreeError::Write { path: self.folder.clone(), error })?;
        let is_mine =
            |change: &UserChange| self.users.borrow().version(&change.name).is_none_or(|it| it == change.version);
        if changes.iter().all(is_mine) { Ok(confirmed) } else { Err(AgreeError::Conflict) }
    }

    async fn tell_others(&self, changes: &[UserChange]) -> Result<BTreeSet<NodeId>, AgreeError> {
        let Some(cluster) = &self.cluster else { return Ok(BTreeSet::new()) };
        let request = Request::Change(changes.to_vec());
        let (start, mut confirmed) = (Instant::now(), BTreeSet::new());
        loop {
            // A node that has just failed counts as live for some seconds.
            let members = cluster.members().borrow().clone();
            let live = members.live_peers().filter(|member| matches!(member.state, MemberState::Alive));
            let (owner, lineages, summaries) = (*self.owner.lock().await, Lineages::of(cluster), summaries(cluster));
            let (mut missing, mut late) = (Vec::new(), Vec::new());
            for member in live.filter(|member| !confirmed.contains(&member.run.node)) {
                match summaries.get(&member.run.node).map(|(_, summary)| summary.peer(member.run.node, &lineages)) {
                    Some(peer) if owner.shares_with(&peer) => missing.push(member),
                    Some(peer) if !owner.waits_for(&peer) => {}
                    _ => late.push(format!("{} (starts, or runs an earlier release)", member.addr)),
                }
            }
            let told = missing.into_iter().map(async |member| (member, self.tell(member.run.node, &request).await));
            for (member, answer) in join_all(told).await {
                match answer {
                    Ok(true) => _ = confirmed.insert(member.run.node),
                    Err(CallError::Refused { .. }) => {
                        late.push(format!("{} (starts, can't write, or runs an earlier release)", member.addr));
                    }
                    Ok(false) | Err(_) => late.push(member.addr.to_string()),
                }
            }
            if late.is_empty() {
                return Ok(confirmed);
            }
            if start.elapsed() >= CONFIRMED_WITHIN {
                return Err(AgreeError::Unconfirmed(late.join(", ")));
            }
            sleep(EVERY).await;
        }
    }

    /// Sends a change to a node, and returns whether this node has all of its users afterwards. That node ignores the
    /// change silently if it has a newer one.
    async fn tell(&self, node: NodeId, change: &Request) -> Result<bool, CallError> {
        self.call(node, change).await?;
        Ok(self.fetch_now(node).await)
    }

    /// Fetches the changes that the live nodes of this cluster have now. Returns the nodes that have answered.
    pub(crate) async fn fetch_from_all(&self) -> BTreeSet<NodeId> {
        let Some(cluster) = &self.cluster else { return BTreeSet::new() };
        let (owner, lineages) = (*self.owner.lock().await, Lineages::of(cluster));
        let peers =
            summaries(cluster).into_iter().filter(|(node, (_, it))| owner.shares_with(&it.peer(*node, &lineages)));
        let fetched = join_all(peers.map(async |(node, _)| self.fetch_now(node).await.then_some(node))).await;
        fetched.into_iter().flatten().collect()
    }

    /// Like [`Self::fetch`], with the digests that a node has now.
    async fn fetch_now(&self, node: NodeId) -> bool {
        let Some(digests) = self.digests_of(node).await else { return false };
        self.fetch(node, &digests).await
    }

    async fn call(&self, node: NodeId, request: &Request) -> Result<Bytes, CallError> {
        let body = serde_json::to_vec(request).unwrap_or_default();
        self.mesh.call(node, Lane::Bulk, Service::USERS, body.into(), DEADLINE).await
    }

    /// Puts changes into force on this node, and writes them to the disk.
    async fn apply(&self, changes: Vec<UserChange>) -> io::Result<()> {
        self.merge(&mut *self.owner.lock().await, changes).await
    }

    /// Like [`Self::apply`], for changes that another node has sent. Returns `false`, and changes nothing, unless that
    /// node belongs to the same cluster.
    async fn apply_from(&self, node: NodeId, changes: Vec<UserChange>) -> io::Result<bool> {
        let mut owner = self.owner.lock().await;
        let peer = |cluster| Some(summaries(cluster).get(&node)?.1.peer(node, &Lineages::of(cluster)));
        if !self.cluster.as_ref().and_then(peer).is_some_and(|peer| owner.shares_with(&peer)) {
            return Ok(false);
        }
        self.merge(&mut owner, changes).await.map(|()| true)
    }

    async fn merge(&self, owner: &mut Owner, changes: Vec<UserChange>) -> io::Result<()> {
        let mut parts = BTreeSet::new();
        self.users.send_modify(|users| parts = users.merge(changes));
        self.store(owner, parts).await
    }

    /// Writes these parts of the users to the disk, after their stamp if that has changed.
    async fn store(&self, owner: &mut Owner, parts: BTreeSet<usize>) -> io::Result<()> {
        let (folder, users, stamp) = (self.folder.clone(), self.users.borrow().clone(), owner.unwritten_stamp());
        // After a failure, any file may be outdated.
        let parts = if owner.is_unwritten() { (0..PARTS).collect() } else { parts };
        let written = owner.write(KEY, &self.folder, move || {
            stamp.map_or(Ok(()), |stamp| write_stamp(&folder, stamp))?;
            parts.iter().try_for_each(|part| write(&folder, &file(&folder, *part), &users.part(*part)))
        });
        written.await
    }

    fn warn_unwritten(&self, error: &io::Error) {
        warn!(
            %error, path = %self.folder.display(),
            "this node can't store changed users in {}, so it has the old ones if it restarts without other nodes; check \
             the disk: {error}",
            self.folder.display()
        );
    }
}

/// Returns whether gossip has brought the facts of all live nodes.
fn knows_all(cluster: &Cluster) -> bool {
    let (members, facts) = (cluster.members().borrow().clone(), cluster.facts().borrow().clone());
    members.live_peers().all(|member| facts.get(member.run.node, super::facts::ABOUT).is_some())
}

/// Returns what the other nodes share, by node.
fn summaries(cluster: &Cluster) -> BTreeMap<NodeId, (Bytes, Summary)> {
    let (members, facts) = (cluster.members().borrow().clone(), cluster.facts().borrow().clone());
    let shared = members.live_peers().filter_map(|member| {
        let bytes = facts.get(member.run.node, KEY)?;
        Some((member.run.node, (bytes.clone(), serde_json::from_slice(bytes).ok()?)))
    });
    shared.collect()
}

/// Returns whether the data directory has users. Blocks.
pub(super) fn are_stored(data_dir: &Path) -> bool {
    files(data_dir).filter_map(|file| read::<Vec<UserChange>>(&file)).flatten().any(|change| change.account.is_some())
}

/// Returns the files that can have users.
pub(crate) fn files(data_dir: &Path) -> impl Iterator<Item = PathBuf> {
    (0..PARTS).map(|part| file(&data_dir.join(FOLDER), part))
}

/// Returns whether these bytes are a file with users.
pub(crate) fn is_readable(bytes: &[u8]) -> bool {
    serde_json::from_slice::<Vec<UserChange>>(bytes).is_ok()
}

fn origin_of(stamp: Stamp) -> Option<(u64, u64)> {
    stamp.origin.map(|(at, node)| (at, node.0))
}

fn file(folder: &Path, part: usize) -> PathBuf {
    folder.join(format!("{part:02}.json"))
}

/// Reads a file of the users. Returns `None` if it is missing or damaged.
fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let text = std::fs::read(path).ok()?;
    let content = serde_json::from_slice(&text);
    content
        .inspect_err(|_| {
            warn!(
                path = %path.display(),
                "the file {} is damaged and is ignored; this node gets its users from other nodes that have them",
                path.display()
            );
        })
        .ok()
}

fn write(folder: &Path, path: &Path, content: &impl Serialize) -> io::Result<()> {
    std::fs::create_dir_all(folder)?;
    base_files::replace(path, &serde_json::to_vec(content)?)
}

fn write_stamp(folder: &Path, stamp: Stamp) -> io::Result<()> {
    write_or_remove(folder, ORIGIN_FILE, origin_of(stamp))?;
    write_or_remove(folder, LINEAGE_FILE, stamp.lineage)
}

fn write_or_remove(folder: &Path, name: &str, content: Option<impl Serialize>) -> io::Result<()> {
    let path = folder.join(name);
    match content {
        Some(content) => write(folder, &path, &content),
        None if path.exists() => std::fs::remove_file(path),
        None => Ok(()),
    }
}

/// Answers the requests of other nodes about users.
struct Answering(Arc<SharedUsers>);

impl Handler for Answering {
    fn handle(&self, from: NodeRun, body: Bytes, reply: Reply) {
        // Dropping `reply` refuses the call.
        let Ok(request) = serde_json::from_slice::<Request>(&body) else { return };
        let users = Arc::clone(&self.0);
        match request {
            Request::Part(part) => {
                reply.send(serde_json::to_vec(&users.users.borrow().part(part)).unwrap_or_default().into())
            }
            Request::Digests => {
                reply.send(serde_json::to_vec(&users.users.borrow().digests()).unwrap_or_default().into())
            }
            Request::Change(changes) => {
                base_task::isolated("request for users").spawn(async move {
                    match users.apply_from(from.node, changes).await {
                        Ok(true) => reply.send(Bytes::new()),
                        Ok(false) => {}
                        // The change is in force, but the other node does not count on it.
                        Err(error) => users.warn_unwritten(&error),
                    }
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_rpc::MemHub;
    use base_types::Incarnation;

    fn open(folder: &Path, mesh: Arc<dyn Mesh>) -> Arc<SharedUsers> {
        SharedUsers::open(folder, mesh, None)
    }

    fn account() -> Value {
        serde_json::json!({ "hash": "x" })
    }

    impl SharedUsers {
        fn names(&self) -> Vec<String> {
            let users = self.users.borrow().changes_since(&Directory::default());
            users.into_iter().filter(|user| user.account.is_some()).map(|user| user.name).collect()
        }

        fn digests(&self) -> Vec<u64> {
            self.users.borrow().digests()
        }
    }

    #[tokio::test]
    async fn a_repeated_change_is_confirmed_only_when_it_is_on_disk() {
        let (links, folder) = (MemHub::default(), tempfile::tempdir().unwrap());
        let mesh: Arc<dyn Mesh> = Arc::new(links.enter(NodeRun { node: NodeId(1), incarnation: Incarnation(1) }));
        let (here, obstacle) = (open(folder.path(), Arc::clone(&mesh)), folder.path().join(FOLDER));
        let add = || here.apply(vec![UserChange { name: "ann".into(), version: (1, 2), account: Some(account()) }]);
        std::fs::write(&obstacle, "").unwrap();
        assert!(add().await.is_err() && add().await.is_err());
        std::fs::remove_file(&obstacle).unwrap();
        add().await.unwrap();
        assert_eq!(open(folder.path(), mesh).names(), ["ann"]);
    }

    #[tokio::test]
    async fn users_survive_a_restart_and_a_node_fetches_what_it_has_missed() {
        let (links, folders) = (MemHub::default(), [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()]);
        let run = |node| NodeRun { node: NodeId(node), incarnation: Incarnation(1) };
        let meshes = [1, 2].map(|node| Arc::new(links.enter(run(node))) as Arc<dyn Mesh>);
        let here = open(folders[0].path(), Arc::clone(&meshes[0]));
        here.change(&[("ann".into(), account()), ("bob".into(), account())], &Expected::new()).await.unwrap();
        here.change(&[("ann".into(), Value::Null)], &Expected::new()).await.unwrap();
        let again = open(folders[0].path(), Arc::clone(&meshes[0]));
        assert_eq!((again.names(), again.digests()), (vec!["bob".to_owned()], here.digests()));

        let there = open(folders[1].path(), Arc::clone(&meshes[1]));
        let old = UserChange { name: "ann".into(), version: (1, 2), account: Some(account()) };
        there.apply(vec![old]).await.unwrap();
        assert!(there.fetch(NodeId(1), &here.digests()).await);
        assert_eq!(there.names(), ["bob"], "a removed user does not come back");
        assert_eq!(there.digests(), here.digests());
    }

    #[tokio::test]
    async fn an_edit_does_not_undo_a_removal_that_it_has_not_seen() {
        let (links, folder) = (MemHub::default(), tempfile::tempdir().unwrap());
        let run = NodeRun { node: NodeId(1), incarnation: Incarnation(1) };
        let users = open(folder.path(), Arc::new(links.enter(run)));
        let ann = |at, account| vec![UserChange { name: "ann".into(), version: (at, 2), account }];
        let (edit, seen) = ([("ann".into(), account())], Expected::from([("ann".into(), Some((5, NodeId(2))))]));
        users.apply(ann(5, Some(account()))).await.unwrap();
        users.apply(ann(6, None)).await.unwrap();
        assert!(matches!(users.change(&edit, &seen).await, Err(AgreeError::Outdated)));
        assert!(users.names().is_empty());
        users.change(&edit, &Expected::from([("ann".into(), None)])).await.unwrap();
    }

    #[tokio::test]
    async fn a_node_archives_its_users_when_its_lineage_changes() {
        let (links, folder) = (MemHub::default(), tempfile::tempdir().unwrap());
        let run = NodeRun { node: NodeId(1), incarnation: Incarnation(1) };
        let mesh: Arc<dyn Mesh> = Arc::new(links.enter(run));
        let users = open(folder.path(), Arc::clone(&mesh));
        users.change(&[("ann".into(), account())], &Expected::new()).await.unwrap();
        assert!(!users.follow(&Lineages::with_replica(7), &[]).await);
        assert!(users.names() == ["ann"] && are_stored(folder.path()));
        assert!(users.follow(&Lineages::with_replica(8), &[]).await);
        assert!(users.names().is_empty() && !are_stored(folder.path()));
        let archived = std::fs::read_dir(folder.path().join("archived-settings")).unwrap().next().unwrap().unwrap();
        std::fs::remove_dir_all(&users.folder).unwrap();
        std::fs::rename(archived.path(), &users.folder).unwrap();
        assert_eq!(open(folder.path(), mesh).names(), ["ann"]);
    }
}
