//! A running replica of a range: its start and stop, its phase, and the state that it reports to balancers and
//! operators. Elections are in `election_timer.rs`, requests of other nodes in `requests.rs`.

use super::election_timer::{ElectionTimer, MAJORITY_LOST};
use super::follow::follow;
use super::growth::Growth;
use super::majority_clock::MajorityClock;
use super::outlasting::OlderReplicas;
use super::purge::purge;
use super::requests::RequestQueues;
use super::winning_lineage::Notice;
use crate::budget::{Budgets, Limit};
use crate::config::{AckPolicy, KvConfig};
use crate::engine::Engine;
use crate::log_format::LogFormat;
use crate::off_thread::off_thread;
use crate::raft::{
    ChangeError, Fence, FullDisk, Host, InSync, Incoming, LogId, LogStore, LogWriter, Machine, MachineLimits,
    OLDER_COPY, OutcomeReceiver, Peers, Progress, Promise, Raft, SharedCoproc, SharedNetwork, Slot, StateMachine,
    StoredMembership, Vote, change_members,
};
use crate::space::Space;
use crate::stats::{KvObserver, RangeStats, Role};
use base_kv_api::balance::ReplicaView;
use base_kv_api::{KvError, MutateError, RangeId, ReplicaId};
use base_types::{Clock, NodeId, WallMs};
use futures_util::future::BoxFuture;
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{LinearizerOption, ReadPolicy, ServerState};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tracing::Instrument;

/// Maximum time that a leader may take to report up to which log entry it has committed (its read index).
pub(super) const READ_WAIT: Duration = Duration::from_secs(1);

/// Running replica of a range.
pub(crate) struct Replica {
    pub(crate) store: &'static str,
    pub(crate) range: RangeId,
    pub(crate) id: ReplicaId,
    pub(crate) machine: Arc<Machine>,
    pub(crate) raft: Raft,
    pub(super) log: LogStore,
    pub(crate) phase: watch::Sender<Phase>,
    /// Locked while a chunk of a snapshot is written, and while a snapshot is installed.
    pub(crate) incoming: Arc<tokio::sync::Mutex<Incoming>>,
    /// Channel that closes when the latest chunk of a snapshot is handled.
    pub(crate) latest_chunk: Mutex<Option<tokio::sync::oneshot::Receiver<()>>>,
    pub(super) requests: RequestQueues,
    pub(super) election_timer: Mutex<ElectionTimer>,
    /// Decides whether the replica may still take part in its Raft group, or has left the group for a recovery.
    pub(crate) fence: Arc<Fence>,
    /// Measures for how long a majority of the Raft group has worked without a break.
    pub(crate) majority_clock: MajorityClock,
    pub(super) growth: Growth,
    /// Highest log index that a leader has reported as committed. This replica may not have that entry yet.
    pub(super) leader_commit: AtomicU64,
    pub(super) started: WallMs,
    /// Log positions of the voters. Used only under `ackPolicy: insync`.
    pub(super) in_sync: Option<Arc<InSync>>,
    /// Whether commands wait at this leader until it has committed its last log entry, see [`Peers::has_next`].
    pub(super) has_next: Arc<AtomicBool>,
    pub(super) suspending: AtomicBool,
    /// Whether a majority answers this replica. Only meaningful while it leads.
    pub(super) majority: AtomicBool,
    /// Wakes [`follow`] when `majority` or the membership has changed.
    pub(super) group_changed: Notify,
    /// The range of another cluster that is about to replace the data of this replica.
    pub(super) winner: Notice,
    /// The range of another cluster that alone stores new data until an operator chooses between the two clusters.
    pub(super) rival: Notice,
    pub(super) shared: Shared,
    /// Reason why Raft is being stopped on purpose. Its end is then not reported as an error.
    pub(super) stopping: OnceLock<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The replica does not lead, or has not yet applied everything that was committed. Contains the leader and its
    /// node, if known.
    Following(Option<(ReplicaId, NodeId)>),
    /// The replica leads, and has applied everything that earlier leaders committed.
    Leading,
    /// The replica has stopped for good. Contains the cause.
    Stopped(String),
}

/// Role in which a replica starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// The replica starts as the first and only voter of its range, unless its Raft group already exists.
    Founder,
    /// The replica starts as a member that a leader has added, or will add, to the group.
    Member,
    /// The replica has promised to leave its Raft group, because a recovery continues the range without that group.
    Leaving(Promise),
}

/// State that all replicas of a node share.
#[derive(Clone)]
pub(crate) struct Shared {
    pub(crate) config: Arc<KvConfig>,
    pub(crate) budgets: Arc<Budgets>,
    pub(crate) node: NodeId,
    /// Random id of the node's disk, drawn when its data directory was created.
    pub(crate) store: u64,
    /// Number of the first series of log entries that this process proposes. The first entry of each series has the
    /// number 1. A node begins a new series when its process starts, and whenever it gives up an entry without a known
    /// outcome. Each later series has a higher number. The upper 32 bits count how often the disk was opened. The lower
    /// ones begin at random, so that two processes that use copies of the same disk don't use the same numbers.
    pub(crate) series: u64,
    /// The process that used the disk before this one did not shut down normally.
    pub(crate) has_crashed: bool,
    pub(crate) log: Arc<dyn Engine>,
    pub(crate) data: Arc<dyn Engine>,
    pub(crate) writer: Arc<LogWriter>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) observer: Arc<dyn KvObserver>,
    pub(crate) space: Arc<Space>,
    pub(crate) network: Arc<SharedNetwork>,
    pub(crate) log_format: Arc<LogFormat>,
    pub(crate) older_replicas: Arc<OlderReplicas>,
    /// Counter that increases with every change that matters to balancers.
    pub(crate) changes: watch::Sender<u64>,
}

impl Shared {
    pub(crate) fn changed(&self) {
        self.changes.send_modify(|count| *count += 1);
    }

    /// Returns whether the disk has too little free space, or the Raft log waits for some. That also happens without
    /// free inodes, and until RocksDB has noticed that space was freed.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.space.full(self.clock.now()) || self.writer.lacks_space()
    }

    /// Returns the free and the needed space on the disk, if the disk is full.
    pub(super) fn full_disk(&self) -> Option<FullDisk> {
        self.space.full(self.clock.now()).then(|| (self.space.free(), self.space.needed()))
    }
}

/// Returns the openraft settings of a range. openraft's own timer is off, because [`Replica::tick`] drives all ranges
/// of the node together. openraft uses these intervals only as time limits: a voter votes for no other candidate until
/// `election_timeout_max` after the leader's last message.
fn raft_config(config: &KvConfig) -> openraft::Config {
    let lease = config.lease().as_millis() as u64;
    openraft::Config {
        heartbeat_interval: lease * 3 / 4,
        // Time limit for a vote. It must be shorter than the lease.
        election_timeout_min: lease - 1,
        election_timeout_max: lease,
        enable_tick: false,
        // Elections have a timer of their own, which ignores `enable_tick`.
        enable_elect: false,
        enable_pre_vote: Some(true),
        // By default, a restarted leader campaigns at once. It must first find out whether a recovery has replaced its
        // Raft group.
        enable_leader_restore: Some(false),
        // Flushing and purging also depend on the size of entries, which openraft does not count. So
        // `Machine::purge_due` decides when to do it.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        purge_batch_size: 1,
        max_payload_entries: 64,
        // A follower whose data directory was replaced by an older copy gets the entries again that it had
        // acknowledged.
        allow_log_reversion: Some(true),
        backoff: Some("50ms 100ms 200ms ..500ms".into()),
        api_channel_size: Some(256),
        notification_channel_size: Some(1024),
        state_machine_channel_size: Some(256),
        ..openraft::Config::default()
    }
}

fn failed<E: ToString>(doing: &'static str) -> impl Fn(E) -> KvError {
    move |error| KvError { doing, cause: error.to_string() }
}

/// Returns the error for a replica that can't be started: log entries were purged from its Raft log although their
/// effects are not in its data.
fn incomplete(applied: Option<LogId>, purged: Option<LogId>) -> KvError {
    let next = |id: Option<LogId>| id.map_or(0, |id| id.index + 1);
    let cause = format!(
        "damaged: the data lacks log entries {} to {}, which were already purged from the log. If no other node has a \
         copy of the range, restore a backup of the data directory, or start with an empty one to give up the data",
        next(applied),
        next(purged) - 1
    );
    KvError { doing: "open a range", cause }
}

/// Starts the Raft instance of a replica. A founder creates the Raft group unless it exists already.
async fn start_raft(
    shared: &Shared,
    id: ReplicaId,
    start: Start,
    peers: Peers,
    log: LogStore,
    state_machine: StateMachine,
) -> Result<Raft, KvError> {
    let config = raft_config(&shared.config).validate().map_err(failed("configure Raft"))?;
    let raft = Raft::new(id, Arc::new(config), peers, log, state_machine);
    #[cfg(feature = "sim")]
    let raft = crate::sim::seeded(raft);
    let raft = raft.await.map_err(failed("start Raft"))?;
    let initialized = raft.is_initialized().await.map_err(failed("start Raft"))?;
    if start == Start::Founder && !initialized {
        let members = BTreeMap::from([(id, Host(shared.node))]);
        raft.initialize(members).await.map_err(failed("create a range"))?;
    }
    // A replica that is the only voter can campaign without waiting for a leader.
    if raft.voter_ids().eq([id]) && !matches!(start, Start::Leaving(_)) {
        raft.trigger().elect(false).await.map_err(failed("start Raft"))?;
    }
    Ok(raft)
}

/// Opens the state machine and the Raft log of a replica.
pub(super) async fn open_parts(
    shared: &Shared,
    store: &'static str,
    slot: Slot,
    coproc: SharedCoproc,
    outcomes: Arc<dyn OutcomeReceiver>,
    progress: Arc<Progress>,
) -> Result<(Arc<Machine>, LogStore), KvError> {
    let Shared { config, log, data, writer, .. } = shared.clone();
    let staging = config.data_dir.join("staging");
    let share = |limit| shared.budgets.share(store, limit, &config);
    let unflushed = [Limit::LogEntries, Limit::LogBytes, Limit::DeletedBytes].map(share);
    let limits = MachineLimits { unflushed, unwritten: share(Limit::UnwrittenBytes) };
    let machine = {
        let (log, data, progress) = (Arc::clone(&log), Arc::clone(&data), Arc::clone(&progress));
        off_thread(move || Machine::open(slot, log, data, coproc, outcomes, progress, staging, limits))
    };
    let machine = Arc::new(machine.await.map_err(failed("open a range"))??);
    let log = LogStore::open(slot, log, data, writer, progress)?;
    let (applied, purged) = (machine.members().0, log.marks().1);
    if applied < purged {
        return Err(incomplete(applied, purged));
    }
    Ok((machine, log))
}

impl Replica {
    /// Starts a replica with the data that it has on this node's disk.
    pub(crate) async fn start(
        shared: &Shared,
        store: &'static str,
        range: RangeId,
        id: ReplicaId,
        coproc: SharedCoproc,
        outcomes: Arc<dyn OutcomeReceiver>,
        start: Start,
    ) -> Result<Arc<Self>, KvError> {
        let Shared { config, writer, .. } = shared.clone();
        let slot = Slot(id.counter);
        let in_sync = (config.ack_policy == AckPolicy::InSync).then(Arc::<InSync>::default);
        let progress = Progress { in_sync: in_sync.clone().map(|in_sync| (id, in_sync)), ..Progress::default() };
        let progress = Arc::new(progress);
        let (machine, log) = open_parts(shared, store, slot, coproc, outcomes, progress).await?;
        machine.count_after(id, log.marks().0.map_or(0, |vote| vote.leader_id.term));
        let promise = match start {
            Start::Leaving(promise) => Some(promise),
            Start::Founder | Start::Member => None,
        };
        let fence = Arc::new(Fence::new(promise));
        let (network, fenced) = (Arc::clone(&shared.network), Arc::clone(&fence));
        let has_next = Arc::default();
        let members = Arc::clone(&machine);
        let peers = Peers {
            log: log.clone(),
            range,
            from: id,
            network,
            fence: fenced,
            in_sync: in_sync.clone(),
            has_next: Arc::clone(&has_next),
            is_voter: Arc::new(move |replica| members.membership().voter_ids().any(|voter| voter == replica)),
        };
        let state_machine = StateMachine::new(Arc::clone(&machine), log.clone(), writer);
        let raft = start_raft(shared, id, start, peers, log.clone(), state_machine).await?;
        let (requests, waiting) = RequestQueues::new();
        let seed = id.store ^ id.counter.rotate_left(32) ^ shared.series | 1;
        let incoming = Incoming::new(Arc::clone(&shared.space), Arc::clone(&machine.copying));
        let replica = Arc::new(Self {
            store,
            range,
            id,
            machine,
            raft,
            log,
            phase: watch::Sender::new(Phase::Following(None)),
            incoming: Arc::new(incoming.into()),
            latest_chunk: Mutex::default(),
            requests,
            election_timer: Mutex::new(ElectionTimer::new(&config, seed)),
            fence,
            majority_clock: MajorityClock::default(),
            growth: Growth::default(),
            leader_commit: AtomicU64::new(0),
            started: shared.clock.wall(),
            in_sync,
            has_next,
            suspending: AtomicBool::new(false),
            majority: AtomicBool::new(true),
            group_changed: Notify::new(),
            winner: Notice::default(),
            rival: Notice::default(),
            shared: shared.clone(),
            stopping: OnceLock::new(),
        });
        replica.record_contact();
        replica.start_task("role of a replica", follow(Arc::clone(&replica)));
        replica.start_task("Raft log purge", purge(Arc::clone(&replica)));
        waiting.pass_to(&replica);
        Ok(replica)
    }

    /// Starts a task that runs until this replica stops. Its log messages name the range.
    pub(super) fn start_task(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let span = tracing::error_span!(parent: None, "replica", task = name, store = self.store, range = %self.range);
        base_task::critical(name).spawn(work.instrument(span));
    }

    /// Deletes the part of a snapshot that this replica has received from a node that is gone.
    pub(crate) async fn delete_useless_snapshots(self: Arc<Self>, now: Instant) {
        let Ok(mut incoming) = Arc::clone(&self.incoming).try_lock_owned() else { return };
        // The task fails only if the runtime stops. The next start of the node deletes the file.
        let _ = off_thread(move || incoming.discard_abandoned(now)).await;
    }

    /// Stops the replica but keeps its data, because its leader lacks entries that were committed.
    pub(crate) fn refuse(self: &Arc<Self>, error: &KvError) {
        tracing::error!(store = self.store, range = %self.range, error = error.cause, "stopped this replica to keep its committed log entries, which its leader lacks");
        self.halt(&error.cause);
        let replica = Arc::clone(self);
        base_task::critical("stop of a replica").spawn(async move { replica.stop("").await });
    }

    /// Returns the read index: a replica that has applied all log entries up to this index has everything that is
    /// committed now. Returns `None` unless this replica is certain to lead.
    pub(crate) async fn read_index(&self) -> Option<u64> {
        // By default, openraft waits for one lease. That is too short for two round trips: the heartbeat in flight, and
        // the next one, which confirms the read.
        let option = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(self.stretch(READ_WAIT));
        let linearizer = self.raft.get_read_linearizer(option).await.ok()?;
        Some(linearizer.read_log_id().index())
    }

    /// Returns whether the replica certainly has everything that is committed now, without asking anybody: it is the
    /// only voter, and has applied its whole log. Other nodes can commit something only after this replica has learned
    /// that they are voters, because the change of the membership needs its vote.
    pub(crate) fn has_everything(&self) -> bool {
        let last = self.last().map_or(0, |last| last.index);
        matches!(*self.phase.borrow(), Phase::Leading)
            && self.machine.has_reached(last)
            && self.membership().membership().get_joint_config().iter().flatten().eq([&self.id])
    }

    /// Returns the leader and its node, as far as this replica knows them.
    pub(crate) fn leader(&self) -> Option<(ReplicaId, NodeId)> {
        match *self.phase.borrow() {
            Phase::Leading => Some((self.id, self.shared.node)),
            Phase::Following(leader) => leader,
            Phase::Stopped(_) => None,
        }
    }

    /// Returns the reason why the replica has stopped, if it has.
    pub(crate) fn fault(&self) -> Option<String> {
        match &*self.phase.borrow() {
            Phase::Stopped(cause) => Some(cause.clone()),
            _ => None,
        }
    }

    /// Returns the last entry of the Raft log, even if it is not on disk yet.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.log.last()
    }

    /// Waits until the replica has stopped, and returns the reason.
    pub(crate) async fn stopped(&self) -> String {
        // Waiting can't fail, because the sender exists as long as `self`.
        let _ = self.phase.subscribe().wait_for(|phase| matches!(phase, Phase::Stopped(_))).await;
        self.fault().unwrap_or_default()
    }

    /// Stops the tasks and the Raft instance of the replica. Callers that wait for the replica get `why` as the reason.
    pub(crate) fn stop<'a>(&'a self, why: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            self.stopping.get_or_init(|| why.to_owned());
            if let Err(error) = self.raft.shutdown().await {
                tracing::warn!(range = %self.range, %error, "the Raft instance of a replica did not stop cleanly");
            }
            self.machine.close().await;
            self.halt(why);
        })
    }

    pub(super) fn halt(&self, why: &str) {
        if let Some(in_sync) = &self.in_sync {
            in_sync.set_leader(None);
        }
        self.phase.send_if_modified(|phase| {
            let first = !matches!(phase, Phase::Stopped(_));
            if first {
                *phase = Phase::Stopped(why.to_owned());
            }
            first
        });
        self.shared.changed();
    }

    /// Returns the time for which one replica waits for another. `time` is the value for the default heartbeat
    /// interval. If the interval is longer, the result is longer in proportion.
    pub(crate) fn stretch(&self, time: Duration) -> Duration {
        self.shared.config.stretch(time)
    }

    /// Calls [`change_members`], which waits for a lapsed lease as long as this leader counts as having a quorum.
    pub(crate) async fn change_members(
        &self,
        at: Option<LogId>,
        edit: ChangeMembers<ReplicaId, Host>,
        retain: bool,
    ) -> Result<LogId, ChangeError> {
        change_members(&self.raft, at, edit, retain, self.stretch(MAJORITY_LOST)).await
    }

    /// Checks whether Raft reports this replica as the leader.
    pub(crate) fn is_leader(&self) -> bool {
        self.raft.server_metrics().borrow_watched().state == ServerState::Leader
    }

    /// Returns the leader or candidate for which this replica has voted last.
    pub(crate) fn vote(&self) -> Vote {
        self.raft.server_metrics().borrow_watched().vote
    }

    /// Returns the membership that is in force, whether committed or not.
    pub(crate) fn membership(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.raft.server_metrics().borrow_watched().membership_config)
    }

    fn role(&self, state: ServerState) -> Role {
        match (&*self.phase.borrow(), state) {
            (Phase::Stopped(_), _) | (_, ServerState::Shutdown) => Role::Stopped,
            (_, ServerState::Learner) => Role::Learner,
            (_, ServerState::Follower) => Role::Follower,
            (_, ServerState::Candidate) => Role::Candidate,
            (_, ServerState::Leader) => Role::Leader,
        }
    }

    /// Returns the state of the replica in the form in which balancers see it.
    pub(crate) fn view(&self) -> ReplicaView {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let last = self.raft.data_metrics().borrow_watched().last_log;
        let membership = metrics.membership_config.membership();
        let nodes: BTreeMap<ReplicaId, NodeId> = membership.nodes().map(|(id, host)| (*id, host.0)).collect();
        let voters: BTreeMap<_, _> = membership.voter_ids().filter_map(|id| Some((id, *nodes.get(&id)?))).collect();
        let learners = nodes.into_iter().filter(|(id, _)| !voters.contains_key(id)).collect();
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        let matched = metrics.replication.iter().flatten().map(|(id, upto)| (*id, index(*upto))).collect();
        ReplicaView {
            range: self.range,
            replica: self.id,
            role: self.role(metrics.state),
            term: metrics.current_term,
            leader: metrics.current_leader,
            config: index(*metrics.membership_config.log_id()),
            changing: membership.get_joint_config().len() > 1
                || metrics.membership_config != metrics.committed_membership_config,
            voters,
            learners,
            last: last.map_or((0, 0), |id| (id.committed_leader_id().term, id.index)),
            committed: index(metrics.local_committed),
            applied: index(metrics.last_applied),
            matched,
            working_since: self.working_since(),
            fault: self
                .fault()
                .or(metrics.running_state.err().map(|fatal| fatal.to_string()))
                .or_else(|| self.why_it_yields())
                .or_else(|| self.why_it_waits()),
        }
    }

    pub(crate) fn stats(&self) -> RangeStats {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let phase = match (&metrics.running_state, self.phase.borrow().clone()) {
            (Err(fatal), Phase::Following(_) | Phase::Leading) => Phase::Stopped(fatal.to_string()),
            (_, phase) => phase,
        };
        let index = |id: Option<LogId>| id.map_or(0, |id| id.index);
        let (space, waits) = (&self.shared.space, self.why_it_waits());
        RangeStats {
            store: self.store,
            range: self.range,
            replica: self.id,
            role: if matches!(phase, Phase::Stopped(_)) { Role::Stopped } else { self.role(metrics.state) },
            leads: matches!(phase, Phase::Leading),
            is_unstable: self.is_unstable(),
            term: metrics.current_term,
            leader: metrics.current_leader,
            voters: metrics.membership_config.voter_ids().count(),
            last_index: metrics.last_log_index.unwrap_or(0),
            committed_index: index(metrics.local_committed),
            applied_index: index(metrics.last_applied),
            purged_index: index(metrics.purged),
            busy: self.machine.busy(),
            waiting_commands: 0,
            waiting_bytes: 0,
            stopped: match &phase {
                Phase::Stopped(cause) if cause.contains(OLDER_COPY) => Some("older_copy"),
                Phase::Stopped(_) => Some("error"),
                Phase::Following(_) | Phase::Leading => None,
            },
            unready: match phase {
                Phase::Stopped(cause) => Some(cause),
                _ if self.winning_lineage().is_some() => self.why_it_yields(),
                Phase::Following(_) if waits.is_some() => waits,
                Phase::Following(None) => Some("no leader is known, or this replica has not caught up yet".into()),
                Phase::Following(Some((_, node))) if self.has_lost_leader() => {
                    Some(format!("the leader on node {node} does not answer"))
                }
                _ if space.full(self.shared.clock.now()) => {
                    Some(MutateError::NoSpace { free: space.free(), needed: space.needed() }.to_string())
                }
                _ => None,
            },
        }
    }
}
