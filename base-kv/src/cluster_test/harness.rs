//! A cluster of several nodes in one process for tests, with in-memory disks and connections that can fail.

use crate::engine::{Engine, MemEngine, Sync};
use crate::host::HostParts;
use crate::raft::wire::{self, Refusal, kind};
use crate::raft::{COMMITTED, Slot, entry_start, read_log_id, slot_key};
use crate::space::{Probe, Space};
use crate::stats::RangeStats;
use crate::{AckPolicy, ExecuteError, Host, KvConfig, Range, RangeSpec, Role};
use base_kv_api::balance::{Command, ReplicaView};
use base_kv_api::{ApplyCx, Coproc, KvError, KvRead, KvSpace, RangeClient, RangeId, ReplicaId, Visit};
use base_rpc::{CallError, CallFuture, Handler, Lane, MemHub, MemMesh, Mesh, Service};
use base_types::wire::Reader;
use base_types::{Clock, Incarnation, NodeId, NodeRun, SystemClock, WallMs};
use bytes::Bytes;
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::Instant;

/// Time limit for a test that hangs.
pub(super) const SOON: Duration = Duration::from_secs(300);
/// Time after which a node gives up a command, in tests that wait for this.
pub(super) const GIVES_UP: Duration = Duration::from_secs(10);

/// A coprocessor that stores its commands in the order in which they were applied.
pub(super) struct Journal;

/// Prefix of imported commands. The coprocessor stores each of them only once.
const IMPORTED: &[u8] = b"imported";

impl Coproc for Journal {
    fn mutate(&mut self, cx: &ApplyCx, command: &Bytes, space: &mut dyn KvSpace) -> Result<Bytes, KvError> {
        let mut key = cx.index.to_be_bytes().to_vec();
        key.extend_from_slice(&cx.position.to_be_bytes());
        let mut value = command.clone();
        if command.starts_with(IMPORTED) {
            value = command.slice(IMPORTED.len()..);
            let mut known = false;
            space.scan(b""..&[0xff; 12], &mut |_, other| {
                known |= other == &value[..];
                Visit::More
            })?;
            if known {
                return Ok(value);
            }
        }
        space.put(&key, &value);
        Ok(value)
    }

    fn import(
        &self,
        _: RangeId,
        keys: &dyn KvRead,
        after: &[u8],
        each: &mut dyn FnMut(&[u8], Bytes) -> Visit,
    ) -> Result<(), KvError> {
        let after = [after, &[0]].concat();
        keys.scan(&after..&[0xff; 12], &mut |key, value| each(key, [IMPORTED, value].concat().into()))
    }

    fn reset(&mut self, _: &dyn KvRead) -> Result<(), KvError> {
        Ok(())
    }
}

/// A fault of a command on its way to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Loss {
    /// The command does not arrive, and the sender gets no answer.
    Unheard,
    /// The command arrives, but its answer is lost.
    Unanswered,
    /// The command does not arrive, but the answer says that it was committed.
    SaidToBeDone,
    /// The command does not arrive, and the answer names another leader, which never responds.
    Misled(ReplicaId, NodeId),
}

/// The messages of a node that are lost.
#[derive(Default)]
struct Losses {
    /// The fault of the next commands, and how many of them it affects.
    commands: Mutex<Option<(Loss, u64)>>,
    /// Node that does not answer when this node asks for its read index.
    reads: Mutex<Option<NodeId>>,
    /// Whether log entries are lost that remove the node itself from the voters.
    own_end: AtomicBool,
    /// Whether appends don't tell the followers which entries are committed.
    commits: AtomicBool,
    /// Time since which some answers to Raft messages are late, as if TCP had to send them again.
    jitter: Mutex<Option<Instant>>,
    /// Time that all answers to Raft messages take.
    round_trip: Mutex<Option<Duration>>,
    /// Node that gets no Raft messages.
    starved: Mutex<Option<NodeId>>,
    /// Nodes that drop the messages which release 0.3.0 can't read.
    older: Mutex<Vec<NodeId>>,
}

struct Lossy {
    mesh: MemMesh,
    losses: Arc<Losses>,
    others: Arc<Mutex<Vec<NodeId>>>,
}

/// Returns whether an append request removes its sender from the voters.
fn takes_sender_out(body: &Bytes) -> bool {
    let Ok((kind::APPEND, r)) = wire::opened(body.clone()) else { return false };
    let (address, r) = wire::addressed(r).unwrap();
    let entries = wire::read_append_request(r).unwrap().entries;
    let members = entries.iter().filter_map(|entry| match &entry.payload {
        EntryPayload::Membership(members) => Some(members),
        _ => None,
    });
    members.last().is_some_and(|members| !members.voter_ids().any(|id| id == address.from))
}

/// Returns an append request without the last committed entry, and any other message as it is.
fn without_commits(body: Bytes) -> Bytes {
    let Ok((kind::APPEND, r)) = wire::opened(body.clone()) else { return body };
    let (address, r) = wire::addressed(r).unwrap();
    let request = AppendEntriesRequest { leader_commit: None, ..wire::read_append_request(r).unwrap() };
    wire::append_request(&address, &request).freeze()
}

impl Mesh for Lossy {
    fn me(&self) -> NodeRun {
        self.mesh.me()
    }

    fn call(&self, to: NodeId, lane: Lane, service: Service, body: Bytes, deadline: Duration) -> CallFuture {
        if service == Service::RAFT && self.losses.own_end.load(Ordering::Relaxed) && takes_sender_out(&body) {
            return Box::pin(std::future::ready(Err(CallError::Lost { to })));
        }
        let is_new = wire::format_of(&body).is_some() || service == Service::REPLICA && body[1] == kind::OUTLASTS;
        if is_new && self.losses.older.lock().contains(&to) {
            return Box::pin(std::future::ready(Err(CallError::Refused { to })));
        }
        let has_no_commits = service == Service::RAFT && self.losses.commits.load(Ordering::Relaxed);
        let body = if has_no_commits { without_commits(body) } else { body };
        let is_late = self.losses.jitter.lock().is_some_and(|since| since.elapsed().as_millis() % 500 < 200);
        let delay = if is_late { Some(Duration::from_millis(200)) } else { *self.losses.round_trip.lock() };
        if let Some(delay) = delay.filter(|_| service == Service::RAFT) {
            let answer = self.mesh.call(to, lane, service, body, deadline);
            return Box::pin(async move { tokio::join!(answer, tokio::time::sleep(delay)).0 });
        }
        if service == Service::RAFT && *self.losses.starved.lock() == Some(to) {
            return Box::pin(std::future::ready(Err(CallError::Unreachable { to, cause: "the test".to_owned() })));
        }
        let is_read = service == Service::RANGE && body.get(1) == Some(&kind::READ);
        if is_read && *self.losses.reads.lock() == Some(to) {
            return Box::pin(std::future::pending());
        }
        let is_command = service == Service::RANGE && body.get(1) == Some(&kind::PROPOSE);
        let lost = self.losses.commands.lock().as_mut().filter(|_| is_command).and_then(|(loss, left)| {
            if matches!(loss, Loss::Misled(_, silent) if *silent == to) {
                return Some(Loss::Unheard);
            }
            *left = left.checked_sub(1)?;
            Some(*loss)
        });
        match lost {
            Some(Loss::Misled(leader, node)) => {
                let misled = wire::reply(Err(Refusal::NotLeader(Some((leader, node)))));
                Box::pin(std::future::ready(Ok(misled)))
            }
            Some(Loss::Unheard) => Box::pin(std::future::pending()),
            Some(Loss::SaidToBeDone) => Box::pin(std::future::ready(Ok(wire::done(0).freeze()))),
            Some(Loss::Unanswered) => {
                drop(self.mesh.call(to, lane, service, body, deadline));
                Box::pin(std::future::pending())
            }
            None => self.mesh.call(to, lane, service, body, deadline),
        }
    }

    fn send(&self, to: NodeId, lane: Lane, service: Service, body: Bytes) -> Result<(), CallError> {
        self.mesh.send(to, lane, service, body)
    }

    fn others(&self) -> Vec<NodeId> {
        self.others.lock().clone()
    }

    fn serve(&self, service: Service, handler: Arc<dyn Handler>) {
        self.mesh.serve(service, handler);
    }
}

pub(super) struct Disk {
    log: Arc<MemEngine>,
    data: Arc<MemEngine>,
    free: Arc<AtomicU64>,
    losses: Arc<Losses>,
    /// Result of [`Mesh::others`].
    others: Arc<Mutex<Vec<NodeId>>>,
    dir: tempfile::TempDir,
}

impl Disk {
    fn new() -> Self {
        let free = Arc::new(AtomicU64::new(1 << 30));
        Self {
            log: Arc::default(),
            data: Arc::default(),
            free,
            losses: Arc::default(),
            others: Arc::default(),
            dir: tempfile::tempdir().unwrap(),
        }
    }
}

/// A clock that follows tokio's, which may be paused.
struct TokioClock {
    started: Instant,
    started_at: WallMs,
}

impl Clock for TokioClock {
    fn now(&self) -> std::time::Instant {
        Instant::now().into_std()
    }

    fn wall(&self) -> WallMs {
        WallMs(self.started_at.0 + self.started.elapsed().as_millis() as u64)
    }
}

pub(super) struct Cluster {
    clock: Arc<dyn Clock>,
    pub(super) hub: MemHub,
    disks: Vec<Disk>,
    pub(super) up: Vec<Option<(Host, Range)>>,
    runs: u64,
    deadline: Duration,
    ack_policy: AckPolicy,
    /// Time for which crashed voters wait for the missing ones, see [`KvConfig::wait_for_voters`].
    pub(super) wait_for_voters: Duration,
    /// The range of the cluster.
    pub(super) spec: RangeSpec,
    coproc: fn() -> Box<dyn Coproc>,
}

/// Returns the commands that a range has stored on this node; `None` if the node has no replica.
pub(super) fn journal(range: &Range) -> Option<Vec<u64>> {
    let mut found = Vec::new();
    let read = range.read(&mut |keys| {
        found.clear();
        keys.scan(b""..&[0xff; 12], &mut |_, v| {
            found.push(u64::from_be_bytes(v.try_into().unwrap()));
            Visit::More
        })
    });
    read.ok().map(|()| found)
}

pub(super) fn command(n: u64) -> Bytes {
    Bytes::copy_from_slice(&n.to_be_bytes())
}

pub(super) async fn soon<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(SOON, what).await.expect("must finish within the deadline")
}

pub(super) async fn until(what: &str, mut done: impl FnMut() -> bool) {
    let deadline = Instant::now() + SOON;
    while !done() {
        assert!(Instant::now() < deadline, "not in time: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Sends the commands that `needed` returns to the leader, until `needed` returns none and no change is in progress.
/// A busy machine may hold an election at any time, so the next command may go to another node. Returns the place of
/// the leader in `hosts`.
pub(super) async fn lead(hosts: &[&Host], needed: impl Fn(&ReplicaView) -> Option<Command>) -> usize {
    let deadline = Instant::now() + SOON;
    loop {
        assert!(Instant::now() < deadline, "the range did not get the wanted members in time");
        // A leader that lost its majority is not ready.
        let leaders = hosts.iter().enumerate().filter_map(|(at, host)| {
            let view = host.replicas("inbox").pop()?;
            let stats = host.client(RangeSpec { store: "inbox", id: view.range.id }).stats()?;
            (view.role == Role::Leader && stats.unready.is_none()).then_some((at, view))
        });
        if let Some((at, view)) = leaders.max_by_key(|(_, view)| view.term) {
            match needed(&view) {
                Some(command) => {
                    if let Err(error) = soon(hosts[at].execute("inbox", command)).await {
                        println!("{error}");
                    }
                }
                None if !view.changing => return at,
                None => {}
            }
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Returns the command that adds a learner on a node, unless the node has a replica. For [`lead`].
pub(super) fn with_learner(node: usize) -> impl Fn(&ReplicaView) -> Option<Command> {
    let node = NodeId(node as u64 + 1);
    move |view| {
        let is_there = view.voters.values().chain(view.learners.values()).any(|home| *home == node);
        (!is_there).then_some(Command::AddLearner { range: view.range, config: view.config, node })
    }
}

/// Returns the command that makes all replicas vote, unless they do. For [`lead`].
pub(super) fn with_all_votes(view: &ReplicaView) -> Option<Command> {
    let voters = view.voters.keys().chain(view.learners.keys()).copied().collect();
    let change = Command::ChangeVoters { range: view.range, config: view.config, voters };
    (!view.learners.is_empty()).then_some(change)
}

/// Returns the command that takes the vote of a replica away, unless it has none. For [`lead`].
pub(super) fn without_vote(replica: ReplicaId) -> impl Fn(&ReplicaView) -> Option<Command> {
    move |view| {
        let voters = view.voters.keys().copied().filter(|voter| *voter != replica).collect();
        let change = Command::ChangeVoters { range: view.range, config: view.config, voters };
        view.voters.contains_key(&replica).then_some(change)
    }
}

/// Returns the command that removes all learners, unless there are none. For [`lead`].
pub(super) fn without_learners(view: &ReplicaView) -> Option<Command> {
    let learners = view.learners.keys().copied().collect();
    let remove = Command::RemoveLearners { range: view.range, config: view.config, learners };
    (!view.learners.is_empty()).then_some(remove)
}

/// Runs a test that needs the same leader all the time. If a busy machine has elected another one, and the test returns
/// [`ExecuteError::NotLeader`], the test begins again on a new cluster.
pub(super) async fn with_one_leader(nodes: usize, test: impl AsyncFn(&mut Cluster) -> Result<(), ExecuteError>) {
    let deadline = Instant::now() + SOON;
    loop {
        assert!(Instant::now() < deadline, "another node was elected during each attempt");
        let mut cluster = Cluster::of(nodes).await;
        let done = test(&mut cluster).await;
        cluster.shutdown().await;
        match done {
            Err(ExecuteError::NotLeader { .. }) => println!("another node was elected during the test"),
            done => return done.unwrap(),
        }
    }
}

impl Cluster {
    /// Starts nodes without replicas.
    pub(super) async fn of(count: usize) -> Self {
        Self::with_deadline(count, SOON).await
    }

    pub(super) async fn with_deadline(count: usize, deadline: Duration) -> Self {
        Self::with(count, deadline, AckPolicy::Majority, 0).await
    }

    /// Starts nodes without replicas. The range has this number. Leaders merge the proposals for any range but range 0.
    pub(super) async fn with_range(count: usize, deadline: Duration, id: u64) -> Self {
        Self::with(count, deadline, AckPolicy::Majority, id).await
    }

    /// Starts nodes without replicas, which apply commands with another coprocessor than [`Journal`].
    pub(super) async fn with_coproc(count: usize, coproc: fn() -> Box<dyn Coproc>) -> Self {
        let mut cluster = Self::of(count).await;
        cluster.coproc = coproc;
        for node in 0..count {
            cluster.stop(node).await;
            cluster.start(node).await;
        }
        cluster
    }

    pub(super) async fn with_policy(count: usize, ack_policy: AckPolicy) -> Self {
        Self::with(count, SOON, ack_policy, 0).await
    }

    async fn with(count: usize, deadline: Duration, ack_policy: AckPolicy, id: u64) -> Self {
        let disks = (0..count).map(|_| Disk::new()).collect();
        let up = (0..count).map(|_| None).collect();
        let wait_for_voters = Duration::ZERO;
        let (hub, spec) = (MemHub::default(), RangeSpec { store: "inbox", id });
        let clock = Arc::new(TokioClock { started: Instant::now(), started_at: SystemClock.wall() });
        let coproc: fn() -> Box<dyn Coproc> = || Box::new(Journal);
        let mut cluster = Self { clock, hub, disks, up, runs: 0, deadline, ack_policy, wait_for_voters, spec, coproc };
        for node in 0..count {
            cluster.start(node).await;
        }
        cluster
    }

    pub(super) fn config(&self, node: usize) -> KvConfig {
        let data_dir = self.disks[node].dir.path().to_owned();
        let (deadline, ack_policy) = (self.deadline, self.ack_policy);
        let wait_for_voters = self.wait_for_voters;
        KvConfig {
            data_dir,
            log_entries: 20,
            unwritten_bytes: 100,
            deadline,
            ack_policy,
            wait_for_voters,
            ..KvConfig::default()
        }
    }

    pub(super) async fn start(&mut self, node: usize) {
        self.runs += 1;
        let run = NodeRun { node: NodeId(node as u64 + 1), incarnation: Incarnation(self.runs) };
        let disk = &self.disks[node];
        if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
            disk.log.use_paused_clock();
        }
        let (losses, others) = (Arc::clone(&disk.losses), Arc::clone(&disk.others));
        let mesh = Arc::new(Lossy { mesh: self.hub.enter(run), losses, others });
        let (log, data): (Arc<dyn Engine>, Arc<dyn Engine>) = (disk.log.clone(), disk.data.clone());
        let space = Space::new(Probe::Said(Arc::clone(&disk.free)), 100);
        let (clock, observer) = (Arc::clone(&self.clock), Arc::new(()));
        let parts = HostParts { log, data, clock, observer, space, mesh, data_dir: None };
        let host = Host::over(self.config(node), parts).unwrap();
        host.register(self.spec, (self.coproc)()).unwrap();
        host.start().await.unwrap();
        let range = host.client(self.spec);
        self.up[node] = Some((host, range));
    }

    /// Lets the nodes `older` treat the messages of a node as release 0.3.0 does.
    pub(super) fn downgrade(&self, node: usize, older: &[usize]) {
        *self.disks[node].losses.older.lock() = older.iter().map(|older| NodeId(*older as u64 + 1)).collect();
    }

    /// Shuts a node down normally.
    pub(super) async fn stop(&mut self, node: usize) {
        let (host, _) = self.up[node].take().unwrap();
        soon(host.shutdown()).await.unwrap();
        self.hub.leave(NodeId(node as u64 + 1));
    }

    /// Kills a node's process. Data that was given to the operating system stays. The data engine has no write-ahead
    /// log, so its unflushed data is lost.
    pub(super) async fn kill(&mut self, node: usize) {
        self.hub.leave(NodeId(node as u64 + 1));
        // A killed process writes nothing more, so all further writes fail.
        self.disks[node].log.break_after(0);
        self.disks[node].data.break_after(0);
        let (host, _) = self.up[node].take().unwrap();
        soon(host.shutdown()).await.ok();
        self.disks[node].log.mend();
        self.disks[node].data.crash();
    }

    /// Cuts the power of a node: as [`Cluster::kill`], and unsynced data is lost too.
    pub(super) async fn crash(&mut self, node: usize) {
        self.kill(node).await;
        self.disks[node].log.crash();
    }

    /// Returns a copy of the disk of a stopped node.
    pub(super) fn copy(&self, node: usize) -> Disk {
        assert!(self.up[node].is_none());
        let disk = &self.disks[node];
        Disk { log: Arc::new(disk.log.copy()), data: Arc::new(disk.data.copy()), ..Disk::new() }
    }

    /// Replaces the disk of a stopped node.
    pub(super) fn put_back(&mut self, node: usize, disk: Disk) {
        assert!(self.up[node].is_none());
        self.disks[node] = disk;
    }

    /// Returns the files that a node has created to send or install snapshots.
    pub(super) fn staged(&self, node: usize) -> Vec<String> {
        let staging = self.disks[node].dir.path().join("staging");
        let files = std::fs::read_dir(staging).unwrap().map(|file| file.unwrap().file_name());
        files.map(|name| name.into_string().unwrap()).collect()
    }

    /// Makes the disk of a node's data full, or frees it again.
    pub(super) fn fill_up(&self, node: usize, full: bool) {
        self.disks[node].data.fill_up(full);
    }

    /// Replaces the disk of a stopped node by an empty one.
    pub(super) fn wipe(&mut self, node: usize) {
        assert!(self.up[node].is_none());
        self.disks[node] = Disk::new();
    }

    pub(super) fn node(&self, node: usize) -> &Host {
        &self.up[node].as_ref().unwrap().0
    }

    pub(super) fn range(&self, node: usize) -> &Range {
        &self.up[node].as_ref().unwrap().1
    }

    pub(super) fn is_up(&self, node: usize) -> bool {
        self.up[node].is_some()
    }

    pub(super) fn stats(&self, node: usize) -> Option<RangeStats> {
        self.range(node).stats()
    }

    pub(super) fn view(&self, node: usize) -> ReplicaView {
        self.node(node).replicas("inbox").remove(0)
    }

    pub(super) async fn execute(&self, node: usize, command: Command) -> Result<(), ExecuteError> {
        soon(self.node(node).execute("inbox", command)).await
    }

    pub(super) async fn bootstrap(&self) {
        self.execute(0, Command::Bootstrap { id: 0 }).await.unwrap();
        soon(self.range(0).ready()).await;
    }

    /// Waits for a leader with a majority and returns its node.
    pub(super) async fn leader(&self) -> usize {
        self.leader_among(&self.all_up()).await
    }

    pub(super) fn all_up(&self) -> Vec<usize> {
        (0..self.up.len()).filter(|node| self.is_up(*node)).collect()
    }

    /// Waits until one of these nodes leads with a majority, and returns it.
    pub(super) async fn leader_among(&self, nodes: &[usize]) -> usize {
        let deadline = Instant::now() + SOON;
        loop {
            for &node in nodes {
                let view = self.node(node).replicas("inbox").pop();
                if view.is_some_and(|view| view.role == Role::Leader) && self.stats(node).unwrap().unready.is_none() {
                    return node;
                }
            }
            assert!(Instant::now() < deadline, "no leader");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Makes all running nodes voters of the range, as the balancers do.
    pub(super) async fn grow(&mut self) {
        self.grow_among(&self.all_up()).await;
    }

    /// Makes all of these nodes voters of the range. If none of them has a replica, the first one creates the range.
    pub(super) async fn grow_among(&self, wanted: &[usize]) {
        if wanted.iter().all(|node| self.node(*node).replicas("inbox").is_empty()) {
            self.execute(wanted[0], Command::Bootstrap { id: self.spec.id }).await.unwrap();
        }
        let missing = |view: &ReplicaView| wanted.iter().find_map(|node| with_learner(*node)(view));
        self.lead(wanted, |view| missing(view).or_else(|| with_all_votes(view))).await;
    }

    /// Calls [`lead`] for these nodes, and returns the leader.
    pub(super) async fn lead(&self, nodes: &[usize], needed: impl Fn(&ReplicaView) -> Option<Command>) -> usize {
        let hosts: Vec<&Host> = nodes.iter().map(|node| self.node(*node)).collect();
        nodes[lead(&hosts, needed).await]
    }

    /// Lets the leader execute one command, and returns the outcome. If another node was elected in the meantime, that
    /// one executes the command.
    pub(super) async fn order(
        &self,
        nodes: &[usize],
        command: impl Fn(&ReplicaView) -> Command,
    ) -> Result<(), ExecuteError> {
        loop {
            let leader = self.leader_among(nodes).await;
            match self.execute(leader, command(&self.view(leader))).await {
                Err(ExecuteError::NotLeader { .. }) => tokio::time::sleep(Duration::from_millis(5)).await,
                outcome => return outcome,
            }
        }
    }

    /// Deletes one entry from the middle of a node's log.
    pub(super) fn damage(&self, node: usize, index: u64) {
        let (start, end) = (entry_start(Slot(1), index), entry_start(Slot(1), index + 1));
        self.disks[node].log.write(Sync::Now, &mut |batch| batch.delete_range(&start..&end)).unwrap();
    }

    /// Makes all further writes to a node's log fail.
    pub(super) fn break_disk(&self, node: usize) {
        self.disks[node].log.break_after(0);
    }

    /// Makes the disk of a node fail after this many more writes to the Raft log or to the data.
    pub(super) fn break_after(&self, node: usize, log: Option<u64>, data: Option<u64>) {
        let disk = &self.disks[node];
        log.into_iter().for_each(|writes| disk.log.break_after(writes));
        data.into_iter().for_each(|writes| disk.data.break_after(writes));
    }

    /// Stops a node's log writes without an error, or lets them continue.
    pub(super) fn freeze(&self, node: usize, frozen: bool) {
        self.disks[node].log.freeze(frozen);
    }

    /// Stops a node's data writes without an error, or lets them continue.
    pub(super) fn freeze_data(&self, node: usize, frozen: bool) {
        self.disks[node].data.freeze(frozen);
    }

    /// Returns whether a write of data had to wait, see [`Cluster::freeze_data`].
    pub(super) fn holds_up_data(&self, node: usize) -> bool {
        self.disks[node].data.has_held_up()
    }

    /// Sets the free disk space of a node in bytes. The reserve is 100 bytes.
    pub(super) fn leave_free(&self, node: usize, bytes: u64) {
        self.disks[node].free.store(bytes, Ordering::Relaxed);
    }

    /// Applies this fault to the next `commands` commands that a node forwards to the leader.
    pub(super) fn lose(&self, node: usize, loss: Loss, commands: u64) {
        *self.disks[node].losses.commands.lock() = Some((loss, commands));
    }

    /// Delays some answers to the Raft messages of a node by 200 ms.
    pub(super) fn add_jitter(&self, node: usize) {
        *self.disks[node].losses.jitter.lock() = Some(Instant::now());
    }

    /// Delays all answers to the Raft messages of a node.
    pub(super) fn set_round_trip(&self, node: usize, time: Duration) {
        *self.disks[node].losses.round_trip.lock() = Some(time);
    }

    /// Loses the Raft messages of all nodes to one node, or to none.
    pub(super) fn starve(&self, node: Option<usize>) {
        for disk in &self.disks {
            *disk.losses.starved.lock() = node.map(|node| NodeId(node as u64 + 1));
        }
    }

    /// Loses the questions of a node for the read index of another node.
    pub(super) fn lose_reads(&self, node: usize, of: usize) {
        *self.disks[node].losses.reads.lock() = Some(NodeId(of as u64 + 1));
    }

    /// Loses, or delivers again, the log entries by which a node removes itself from the voters.
    pub(super) fn keep_own_end(&self, node: usize, kept: bool) {
        self.disks[node].losses.own_end.store(kept, Ordering::Relaxed);
    }

    /// Decides whether a node keeps from its followers which entries are committed. The cluster has a single range, so
    /// its heartbeats are never sent together with those of another one.
    pub(super) fn keep_commits(&self, node: usize, kept: bool) {
        self.disks[node].losses.commits.store(kept, Ordering::Relaxed);
    }

    /// Returns the numbers of the replicas that have any keys in a node's Raft logs and in its data.
    pub(super) fn slots(&self, node: usize) -> [BTreeSet<u64>; 2] {
        let disk = &self.disks[node];
        [&disk.log, &disk.data].map(|engine| {
            let mut slots = BTreeSet::new();
            let each = &mut |key: &[u8], _: &[u8]| {
                slots.insert(u64::from_be_bytes(key[..8].try_into().unwrap()));
                Visit::More
            };
            engine.scan(&[0; 8]..&[0xff; 9], each).unwrap();
            slots.remove(&0);
            slots
        })
    }

    /// Returns whether an entry is in the Raft log on a node's disk.
    pub(super) fn has_entry(&self, node: usize, index: u64) -> bool {
        let (start, end) = (entry_start(Slot(1), index), entry_start(Slot(1), index + 1));
        let mut found = false;
        let log = &self.disks[node].log;
        log.scan(&start..&end, &mut |_, _| {
            found = true;
            Visit::Enough
        })
        .unwrap();
        found
    }

    /// Returns the index of the last entry that a node will know to be committed if it is killed now.
    pub(super) fn remembers(&self, node: usize) -> u64 {
        let bytes = self.disks[node].log.get(&slot_key(Slot(1), COMMITTED)).unwrap();
        // The value begins with the version of its format.
        let id = bytes.and_then(|bytes| read_log_id(&mut Reader::new(bytes.slice(1..))).unwrap());
        id.map_or(0, |id| id.index)
    }

    /// Tells a node the addresses of all others. Otherwise it knows only the members of its ranges.
    pub(super) fn introduce(&self, node: usize) {
        let others = (0..self.up.len()).filter(|other| *other != node);
        *self.disks[node].others.lock() = others.map(|other| NodeId(other as u64 + 1)).collect();
    }

    /// Cuts all connections from and to a node.
    pub(super) fn isolate(&self, node: usize) {
        for other in (0..self.up.len()).filter(|other| *other != node) {
            self.cut(node, other);
            self.cut(other, node);
        }
    }

    pub(super) fn cut(&self, from: usize, to: usize) {
        self.hub.cut(NodeId(from as u64 + 1), NodeId(to as u64 + 1));
    }

    pub(super) fn journal(&self, node: usize) -> Vec<u64> {
        journal(self.range(node)).unwrap()
    }

    /// Checks that all running nodes have stored the same commands in the same order.
    pub(super) async fn assert_alike(&self) {
        let nodes = self.all_up();
        for node in &nodes {
            let deadline = Instant::now() + SOON;
            while let Err(error) = self.range(*node).linearize().await {
                assert!(Instant::now() < deadline, "{error}");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        let first = self.journal(nodes[0]);
        for node in nodes {
            let found = self.journal(node);
            let differs = found.iter().zip(&first).position(|(a, b)| a != b);
            assert!(differs.is_none() && found.len() == first.len(), "node {node} differs from {differs:?} on");
        }
    }

    pub(super) async fn shutdown(self) {
        for (host, _) in self.up.into_iter().flatten() {
            soon(host.shutdown()).await.unwrap();
        }
    }
}
