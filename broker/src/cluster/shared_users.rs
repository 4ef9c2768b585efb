//! Spreads changes of the cluster's users to all nodes, and keeps the users on the disk of this node.
//!
//! The node where an operator changes a user calls all live nodes, so the change is in force on all of them at once. If
//! a node misses the call, it gets the change later: nodes share digests of their users by gossip, and a node whose
//! digests differ fetches the parts that it lacks. So gossip carries 2 KB for each change, however many users there
//! are, and operators can change users even after the cluster has lost its majority.
//!
//! As with [other settings](super::shared_settings), a node that joins a cluster gives up its own users.

use super::shared_settings::{AgreeError, Origin, adopt_origin, millis, now_millis};
use base_cluster::{Cluster, Joined, MemberState};
use base_rpc::{CallError, Handler, Lane, Mesh, Reply, Service};
use base_types::{NodeId, NodeRun, TenantId};
use bytes::Bytes;
use futures_util::future::join_all;
use mqtt_auth::{Account, ClusterUsers, UserChange};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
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
const FOLDER: &str = "users";
/// Gossip key of a node's [`Summary`].
const KEY: &str = "users";
const ORIGIN_FILE: &str = "origin.json";
/// Time between two comparisons with the digests of other nodes.
const EVERY: Duration = Duration::from_millis(500);
/// Time limit for the answer of another node.
const DEADLINE: Duration = Duration::from_secs(3);
/// Time within which all live nodes have to confirm a change.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(5);
/// Time after which a node that has found the other nodes knows whether their users have an origin.
const SETTLED_AFTER: Duration = Duration::from_secs(5);

/// Digests of the users of a node, which it shares by gossip.
#[derive(Serialize, Deserialize)]
struct Summary {
    /// Time and node of the [`Origin`].
    origin: Option<(u64, u64)>,
    /// Digest of each part of the users.
    parts: Vec<u64>,
}

/// Request of another node.
#[derive(Debug, Serialize, Deserialize)]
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
    pub(crate) users: ClusterUsers,
    folder: PathBuf,
    me: NodeId,
    mesh: Arc<dyn Mesh>,
    /// `None` on a node without a cluster.
    cluster: Option<Cluster>,
    /// Time at which this process began to look for other nodes, in milliseconds since 1970.
    started: u64,
    /// Origin of the users. Locked while this node writes their files, so that two changes can't write the same file.
    origin: Mutex<Option<Origin>>,
    /// Notified when users were removed or changed, so that their clients may have to leave.
    ended: watch::Sender<()>,
    /// Whether this node has compared its users with all live nodes after its start.
    is_current: watch::Sender<bool>,
}

impl SharedUsers {
    /// Reads the users from the disk, and answers other nodes that ask for them.
    pub(crate) fn open(
        users: ClusterUsers,
        data_dir: &Path,
        mesh: Arc<dyn Mesh>,
        cluster: Option<Cluster>,
    ) -> Arc<Self> {
        let folder = data_dir.join(FOLDER);
        for part in 0..ClusterUsers::PARTS {
            users.merge(read::<Vec<UserChange>>(&file(&folder, part)).unwrap_or_default());
        }
        let origin = read::<(u64, u64)>(&folder.join(ORIGIN_FILE)).map(|(at, node)| (at, NodeId(node)));
        let opened = Arc::new(Self {
            users,
            folder,
            me: mesh.me().node,
            started: cluster.as_ref().map_or_else(now_millis, |cluster| millis(cluster.started())),
            mesh: Arc::clone(&mesh),
            cluster,
            origin: Mutex::new(origin),
            ended: watch::Sender::default(),
            is_current: watch::Sender::default(),
        });
        mesh.serve(Service::USERS, Arc::new(Answering(Arc::clone(&opened))));
        opened
    }

    /// Returns a receiver that is notified when users were removed or changed.
    pub(crate) fn ended(&self) -> watch::Receiver<()> {
        self.ended.subscribe()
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
        let settled_at = Instant::now() + SETTLED_AFTER;
        let mut every = interval(EVERY);
        every.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // Summary of each node with which this node has compared its users.
        let mut compared: BTreeMap<NodeId, Bytes> = BTreeMap::new();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = every.tick() => {}
            }
            let others = summaries(cluster);
            let has_joined = !matches!(*cluster.joined().borrow(), Joined::Looking { .. });
            let may_begin = has_joined && Instant::now() >= settled_at;
            if self.adopt_origin(others.values().map(|(_, summary)| summary), may_begin).await {
                compared.clear();
            }
            let mine = origin_of(&*self.origin.lock().await);
            let mut is_current = has_joined && knows_all(cluster);
            for (node, (bytes, summary)) in others {
                if compared.get(&node) == Some(&bytes) {
                    continue;
                }
                let parts = self.digests_at_start(node).await.unwrap_or(summary.parts);
                if summary.origin == mine && self.fetch(node, &parts).await {
                    compared.insert(node, bytes);
                } else {
                    is_current = false;
                }
            }
            self.publish(cluster, mine);
            if is_current {
                self.is_current.send_replace(true);
            }
        }
    }

    /// Adopts the origin of the other nodes' users if it is earlier. Returns whether this node has given up its own
    /// users. Without any origin, this node draws one if `may_begin`.
    async fn adopt_origin(&self, others: impl Iterator<Item = &Summary>, may_begin: bool) -> bool {
        let mut origin = self.origin.lock().await;
        let before = *origin;
        let others = others.filter_map(|summary| summary.origin.map(|(at, node)| (at, NodeId(node))));
        let gives_up = adopt_origin(&mut origin, others, self.started);
        if origin.is_none() && may_begin {
            *origin = Some((now_millis(), self.me));
        }
        if *origin == before {
            return false;
        }
        if gives_up {
            self.users.clear();
            self.ended.send_replace(());
        }
        let (folder, origin) = (self.folder.clone(), origin_of(&origin));
        let written = blocking(move || {
            // If the process ends here, it joins the cluster again after its next start.
            if gives_up && folder.exists() {
                std::fs::remove_dir_all(&folder)?;
            }
            write(&folder, &folder.join(ORIGIN_FILE), &origin)
        });
        if let Err(error) = written.await {
            self.warn_unwritten(&error);
        }
        gives_up
    }

    /// Asks another node for its digests while this node starts. Those from gossip may lack the last change.
    async fn digests_at_start(&self, node: NodeId) -> Option<Vec<u64>> {
        if *self.is_current.borrow() {
            return None;
        }
        serde_json::from_slice(&self.call(node, &Request::Digests).await.ok()?).ok()
    }

    /// Fetches the parts of the users that differ from those of another node. Returns whether this node has them now.
    async fn fetch(&self, from: NodeId, theirs: &[u64]) -> bool {
        for (part, digest) in theirs.iter().enumerate() {
            if self.users.digests().get(part).is_none_or(|mine| mine == digest) {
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

    fn publish(&self, cluster: &Cluster, origin: Option<(u64, u64)>) {
        let summary = Summary { origin, parts: self.users.digests() };
        let shared = serde_json::to_vec(&summary).map(|text| cluster.publish(KEY, text));
        if let Ok(Err(error)) = shared {
            warn!(%error, "this node can't share the digests of its users by gossip; restart this node");
        }
    }

    /// Changes users on all live nodes. `None` removes a user.
    ///
    /// # Errors
    /// Fails if the change was not written on this node, or not confirmed by all live nodes.
    pub(crate) async fn change(&self, users: Vec<(String, Option<Account>)>) -> Result<(), AgreeError> {
        let changes: Vec<UserChange> = users
            .into_iter()
            .map(|(name, account)| {
                let before = self.users.last_change(&name).map_or(0, |change| change.version.0);
                UserChange { version: (now_millis().max(before + 1), self.me.0), name, account }
            })
            .collect();
        if !self.users.has_room_for(&changes) {
            let (max, mib) = (ClusterUsers::MAX, ClusterUsers::BYTES_MAX >> 20);
            return Err(AgreeError::TooLarge(format!("a cluster can have up to {max} users with {mib} MiB together")));
        }
        let written = self.apply(changes.clone()).await;
        self.tell_others(&changes).await?;
        written.map_err(|error| AgreeError::Write { path: self.folder.clone(), error })?;
        let is_mine = |change: &UserChange| {
            self.users.last_change(&change.name).is_none_or(|last| last.version == change.version)
        };
        if changes.iter().all(is_mine) { Ok(()) } else { Err(AgreeError::Conflict) }
    }

    /// Removes all users of a tenant, and returns their number.
    ///
    /// # Errors
    /// Fails like [`Self::change`]. Another call removes the users that are left.
    pub(crate) async fn remove_tenant(&self, tenant: &TenantId) -> Result<usize, AgreeError> {
        let names = self.users.names_in(tenant);
        // The size of a call to another node is limited.
        for some in names.chunks(1000) {
            self.change(some.iter().map(|name| (ClusterUsers::key(tenant, name), None)).collect()).await?;
        }
        Ok(names.len())
    }

    /// Returns the tenants that have users, except for the default one.
    pub(crate) fn tenants(&self) -> BTreeSet<String> {
        let keys = self.users.names();
        keys.iter().filter_map(|key| ClusterUsers::split_key(key).0).map(str::to_owned).collect()
    }

    async fn tell_others(&self, changes: &[UserChange]) -> Result<(), AgreeError> {
        let Some(cluster) = &self.cluster else { return Ok(()) };
        let request = Request::Change(changes.to_vec());
        let (start, mut confirmed) = (Instant::now(), BTreeSet::new());
        loop {
            // A node that has just failed counts as live for some seconds.
            let members = cluster.members().borrow().clone();
            let live = members.live_peers().filter(|member| matches!(member.state, MemberState::Alive));
            let missing = live.filter(|member| !confirmed.contains(&member.run.node));
            let told = missing.map(async |member| (member, self.call(member.run.node, &request).await));
            let mut late = Vec::new();
            for (member, answer) in join_all(told).await {
                match answer {
                    Ok(_) => _ = confirmed.insert(member.run.node),
                    Err(CallError::Refused { .. }) => {
                        late.push(format!("{} (starts, or runs an earlier release)", member.addr));
                    }
                    Err(_) => late.push(member.addr.to_string()),
                }
            }
            if late.is_empty() {
                return Ok(());
            }
            if start.elapsed() >= CONFIRMED_WITHIN {
                return Err(AgreeError::Unconfirmed(late.join(", ")));
            }
            sleep(EVERY).await;
        }
    }

    async fn call(&self, node: NodeId, request: &Request) -> Result<Bytes, CallError> {
        let body = serde_json::to_vec(request).unwrap_or_default();
        self.mesh.call(node, Lane::Bulk, Service::USERS, body.into(), DEADLINE).await
    }

    /// Puts changes into force on this node, and writes them to the disk.
    async fn apply(&self, changes: Vec<UserChange>) -> io::Result<()> {
        let mut origin = self.origin.lock().await;
        let merged = self.users.merge(changes);
        if merged.has_old_users {
            self.ended.send_replace(());
        }
        if self.cluster.is_none() && origin.take().is_some() {
            // Users that were changed on a node without a cluster do not belong to the former cluster of the node.
            let path = self.folder.join(ORIGIN_FILE);
            blocking(move || std::fs::remove_file(path)).await?;
        }
        let (folder, users) = (self.folder.clone(), self.users.clone());
        blocking(move || {
            merged.parts.iter().try_for_each(|part| write(&folder, &file(&folder, *part), &users.part(*part)))
        })
        .await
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

fn origin_of(origin: &Option<Origin>) -> Option<(u64, u64)> {
    origin.map(|(at, node)| (at, node.0))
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

/// Runs file I/O on a thread that may block.
async fn blocking(io: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    base_task::critical("shared users").spawn_blocking(io).await.unwrap_or_else(|error| Err(error.into()))
}

/// Answers the requests of other nodes about users.
struct Answering(Arc<SharedUsers>);

impl Handler for Answering {
    fn handle(&self, _: NodeRun, body: Bytes, reply: Reply) {
        // Dropping `reply` refuses the call.
        let Ok(request) = serde_json::from_slice::<Request>(&body) else { return };
        let users = Arc::clone(&self.0);
        match request {
            Request::Part(part) => reply.send(serde_json::to_vec(&users.users.part(part)).unwrap_or_default().into()),
            Request::Digests => reply.send(serde_json::to_vec(&users.users.digests()).unwrap_or_default().into()),
            Request::Change(changes) => {
                base_task::isolated("request for users").spawn(async move {
                    match users.apply(changes).await {
                        Ok(()) => reply.send(Bytes::new()),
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
    use mqtt_auth::{HashCost, hash_password};

    fn open(folder: &Path, mesh: Arc<dyn Mesh>) -> Arc<SharedUsers> {
        SharedUsers::open(ClusterUsers::default(), folder, mesh, None)
    }

    fn account() -> Option<Account> {
        Account::new(&hash_password(b"x", HashCost::minimal()).unwrap(), None).ok()
    }

    #[tokio::test]
    async fn users_survive_a_restart_and_a_node_fetches_what_it_has_missed() {
        let (links, folders) = (MemHub::default(), [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()]);
        let run = |node| NodeRun { node: NodeId(node), incarnation: Incarnation(1) };
        let meshes = [1, 2].map(|node| Arc::new(links.enter(run(node))) as Arc<dyn Mesh>);
        let here = open(folders[0].path(), Arc::clone(&meshes[0]));
        here.change(vec![("ann".into(), account()), ("bob".into(), account())]).await.unwrap();
        here.change(vec![("ann".into(), None)]).await.unwrap();
        let again = open(folders[0].path(), Arc::clone(&meshes[0]));
        assert_eq!((again.users.names(), again.users.digests()), (vec!["bob".to_owned()], here.users.digests()));

        let there = open(folders[1].path(), Arc::clone(&meshes[1]));
        let old = UserChange { name: "ann".into(), version: (1, 2), account: account() };
        there.apply(vec![old]).await.unwrap();
        assert!(there.fetch(NodeId(1), &here.users.digests()).await);
        assert_eq!(there.users.names(), ["bob"], "a removed user does not come back");
        assert_eq!(there.users.digests(), here.users.digests());
    }

    #[tokio::test]
    async fn a_node_that_joins_gives_up_its_users() {
        let (links, folder) = (MemHub::default(), tempfile::tempdir().unwrap());
        let run = NodeRun { node: NodeId(1), incarnation: Incarnation(1) };
        let mesh: Arc<dyn Mesh> = Arc::new(links.enter(run));
        let users = open(folder.path(), Arc::clone(&mesh));
        users.change(vec![("ann".into(), account())]).await.unwrap();
        let of = |at| Summary { origin: Some((at, 2)), parts: Vec::new() };
        assert!(!users.adopt_origin([of(now_millis() + 10_000)].iter(), false).await, "both began together");
        assert_eq!(users.users.names(), ["ann"]);
        assert!(users.adopt_origin([of(5)].iter(), false).await);
        assert!(users.users.names().is_empty() && open(folder.path(), mesh).users.names().is_empty());
    }
}
