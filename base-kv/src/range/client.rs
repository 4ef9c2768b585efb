//! Client of a range: through it, the code of a store (such as the persistent sessions) sends commands and reads data.
//! The client keeps the waiting commands while the replica on this node is replaced by another one.

use super::outlasting::Outlasting;
use super::proposer;
use super::queue::{Limits, Queue};
use super::reads::Reads;
use super::remote::Remote;
use super::replica::{Phase, READ_WAIT, Replica, Shared};
use super::session::Session;
use super::{RangeSpec, RangeStats};
use crate::budget::Limit;
use crate::raft::wire::{Address, kind};
use crate::raft::{OutcomeReceiver, SharedCoproc};
use base_kv_api::{MutateError, MutateFuture, OLDEST_LOG_FORMAT, RangeId};
use base_types::Chain;
use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// Client of a range on this node. The client outlives the replica, which may be replaced, and keeps the commands that
/// have no outcome yet.
pub(crate) struct Client {
    pub(crate) spec: RangeSpec,
    pub(super) queue: Queue,
    pub(super) session: Arc<Session>,
    pub(super) shared: Shared,
    /// Knowledge of this node about the range if it has no replica.
    pub(crate) remote: Remote,
    reads: Arc<Reads>,
    place: watch::Sender<Option<Arc<Replica>>>,
    coproc: Mutex<Option<SharedCoproc>>,
    driver: Mutex<Option<AbortHandle>>,
    /// Raft group to which the queued commands go. The task that proposes them notices a new group a moment late, and
    /// refuses the commands that were queued until then.
    proposes_to: Mutex<Option<RangeId>>,
}

/// Maximum time that `linearize` waits until the replica on this node has applied everything that was committed before
/// the call.
const LINEARIZE_WAIT: Duration = Duration::from_secs(5);
const READ_AGAIN: Duration = Duration::from_millis(20);
/// Pause for the task that proposes the commands, until it has noticed a new Raft group.
const PROPOSER_WAIT: Duration = Duration::from_millis(1);

impl Client {
    /// Creates the client, and starts a task on the caller's tokio runtime that proposes its queued commands.
    pub(crate) fn start(shared: &Shared, spec: RangeSpec) -> Arc<Self> {
        let config = &shared.config;
        let queue = Queue::new(Limits {
            queue_commands: config.queue_commands,
            queue_bytes: shared.budgets.share(spec.store, Limit::QueueBytes, config),
            command_bytes: config.command_bytes,
            entry_commands: config.entry_commands,
            entry_bytes: config.entry_bytes,
        });
        let session = Session::new(shared.store, shared.series, spec.store, Arc::clone(&shared.observer));
        let client = Arc::new(Self {
            spec,
            queue,
            session: Arc::new(session),
            shared: shared.clone(),
            remote: Remote::default(),
            reads: Arc::default(),
            place: watch::Sender::new(None),
            coproc: Mutex::default(),
            driver: Mutex::default(),
            proposes_to: Mutex::default(),
        });
        let driver = base_task::critical("proposer").long_lived().spawn(proposer::run(Arc::clone(&client)));
        *client.driver.lock() = Some(driver.abort_handle());
        client
    }

    /// Returns the Raft groups that outlast `recovered`, once for each other node that works in one.
    ///
    /// One member's answer is enough, as it is for a quarantine. The leader may have joined after the recovery.
    pub(crate) async fn ask_outlasting(&self, recovered: RangeId) -> Vec<Outlasting> {
        let ask = |node| self.shared.ask_outlasts(node, recovered);
        let asked: Vec<_> = self.shared.network.mesh.others().into_iter().map(ask).collect();
        join_all(asked).await.into_iter().flatten().flatten().collect()
    }

    /// Returns the current replica on this node, if there is one.
    pub(crate) fn replica(&self) -> Option<Arc<Replica>> {
        self.place.borrow().clone()
    }

    pub(super) fn places(&self) -> watch::Receiver<Option<Arc<Replica>>> {
        self.place.subscribe()
    }

    /// Replaces the current replica on this node; `None` only removes it.
    pub(crate) fn put(&self, replica: Option<Arc<Replica>>) {
        self.place.send_replace(replica);
        self.shared.changed();
    }

    /// Records that the queue accepts commands, and that they go to this Raft group.
    pub(super) fn propose_to(&self, range: RangeId) {
        *self.proposes_to.lock() = Some(range);
    }

    pub(crate) fn coproc(&self) -> Option<SharedCoproc> {
        self.coproc.lock().clone()
    }

    /// Registers the coprocessor of the range. Returns false if the range already has one.
    pub(crate) fn register(&self, coproc: SharedCoproc) -> bool {
        let mut mine = self.coproc.lock();
        let free = mine.is_none();
        if free {
            *mine = Some(coproc);
        }
        free
    }

    pub(crate) fn outcomes(&self) -> Arc<dyn OutcomeReceiver> {
        Arc::<Session>::clone(&self.session)
    }

    /// Refuses all commands that wait to be proposed to the range, and all later ones.
    pub(crate) fn close(&self, why: &str) {
        self.queue.close(&MutateError::Stopped { cause: why.to_owned() });
        self.session.give_up(None);
        if let Some(driver) = self.driver.lock().take() {
            driver.abort();
        }
    }

    /// Fails all waiting commands if the oldest one has waited longer than `KvConfig::deadline`. The caller of the
    /// oldest command may send it again, and later commands must not overtake it, so they fail too.
    pub(super) fn expire(&self) {
        let Some(then) = Instant::now().checked_sub(self.shared.config.deadline) else { return };
        // Queued commands must fail before those that were already sent. Otherwise a command that a caller queues in
        // response to a failure would fail with them.
        let overdue = self.session.is_overdue(then);
        if overdue {
            self.session.break_chains();
        }
        self.queue.refuse((!overdue).then_some(then), &MutateError::NoLeader);
        self.session.give_up(Some(then));
    }

    /// Removes the current replica, because the data of another cluster or of a recovery replaces it. The waiting
    /// commands fail, because they were computed from the old data.
    pub(crate) fn part(&self) {
        *self.proposes_to.lock() = None;
        self.queue.close(&MutateError::Joining);
        self.session.give_up(None);
        self.put(None);
    }

    /// Runs a read, which fails if this node is in quarantine, or has been since the read began.
    pub(super) async fn outside_quarantine<T, F: Future<Output = Result<T, MutateError>>>(
        &self,
        read: impl FnOnce() -> F,
    ) -> Result<T, MutateError> {
        let quarantine = &self.shared.network.quarantine;
        let pass = quarantine.pass().ok_or(MutateError::Quarantined)?;
        let result = read().await;
        if quarantine.pass() == Some(pass) { result } else { Err(MutateError::Quarantined) }
    }

    /// Fails the waiting commands, because this node is in quarantine.
    pub(crate) fn fail_waiting(&self) {
        self.session.break_chains();
        self.queue.refuse(None, &MutateError::Quarantined);
        self.session.give_up(None);
    }

    pub(crate) fn mutate(&self, command: &[u8], from_reserve: bool, chain: Option<&Chain>) -> MutateFuture {
        // A command to a range without a replica on this node does not need the disk of this node.
        let full_disk = if self.remote.is_active() { self.remote.full_disk() } else { self.shared.full_disk() };
        let lacks = full_disk.map(|(free, needed)| (free, if from_reserve { needed / 2 } else { needed }));
        let pushed = if let Some((free, needed)) = lacks.filter(|(free, needed)| free < needed) {
            Err(MutateError::NoSpace { free, needed })
        } else if self.shared.network.quarantine.holds() {
            Err(MutateError::Quarantined)
        } else if self.place.borrow().as_ref().is_some_and(|replica| replica.winning_lineage().is_some()) {
            Err(MutateError::Joining)
        } else if !self.shared.log_format.may_write(OLDEST_LOG_FORMAT) {
            Err(MutateError::OldNodes)
        } else {
            self.queue.push(command, chain)
        };
        match pushed {
            Ok(answer) => Box::pin(answer),
            Err(error) => {
                chain.inspect(|chain| chain.mark_broken());
                Box::pin(std::future::ready(Err(error)))
            }
        }
    }

    pub(super) fn stats(&self) -> Option<RangeStats> {
        let mut stats = self.replica()?.stats();
        (stats.waiting_commands, stats.waiting_bytes) = self.queue.depth();
        if stats.unready.is_none() && self.shared.network.quarantine.holds() {
            stats.unready = Some(MutateError::Quarantined.to_string());
        }
        Some(stats)
    }

    pub(super) async fn linearize(self: &Arc<Self>) -> Result<(), MutateError> {
        match self.catch_up().await?.winning_lineage() {
            None => Ok(()),
            // The data of another cluster or of a recovery replaces that of this replica, and may contain newer writes.
            Some(_) => Err(MutateError::NoLeader),
        }
    }

    /// Waits until the replica on this node has applied everything that was committed before the call.
    pub(crate) async fn catch_up(self: &Arc<Self>) -> Result<Arc<Replica>, MutateError> {
        if let Some(replica) = self.replica().filter(|replica| replica.has_everything()) {
            return Ok(replica);
        }
        let until = Instant::now() + LINEARIZE_WAIT;
        let client = Arc::clone(self);
        let index = self.reads.index(move || Arc::clone(&client).read_index());
        let index = timeout_at(until, index).await;
        let index = index.map_err(|_| MutateError::NoLeader)?.unwrap_or(Err(MutateError::NoLeader))?;
        let replica = self.replica().ok_or(MutateError::NoLeader)?;
        tokio::select! {
            () = replica.machine.reached(index) => Ok(Arc::clone(&replica)),
            cause = replica.stopped() => match self.replica() {
                Some(present) if Arc::ptr_eq(&present, &replica) => Err(MutateError::Stopped { cause }),
                // The replica was removed or replaced, so the caller can try again.
                _ => Err(MutateError::NoLeader),
            },
            () = tokio::time::sleep_until(until) => Err(MutateError::NoLeader),
        }
    }

    /// Asks the current leader for the index up to which it has committed. The leader first confirms that it still
    /// leads.
    async fn read_index(self: Arc<Self>) -> Result<u64, MutateError> {
        let until = Instant::now() + LINEARIZE_WAIT;
        let wait = self.shared.config.stretch(READ_WAIT);
        loop {
            if let Some(replica) = self.replica() {
                let mut phases = replica.phase.subscribe();
                let phase = phases.borrow_and_update().clone();
                let asked = match phase {
                    Phase::Stopped(cause) => return Err(MutateError::Stopped { cause }),
                    Phase::Leading => timeout(wait, replica.read_index()).await.ok().flatten(),
                    Phase::Following(Some((leader, node))) => {
                        let address = Address { range: replica.range, from: replica.id, to: leader };
                        let body = address.head(kind::READ, 0).freeze();
                        let asked = self.shared.network.ask_leader(node, body, wait);
                        tokio::select! {
                            asked = asked => asked.ok().and_then(|mut r| r.u64().ok()),
                            // The old leader may never answer.
                            _ = phases.changed() => None,
                        }
                    }
                    Phase::Following(None) => None,
                };
                if let Some(index) = asked {
                    return Ok(index);
                }
            }
            // If this node has given its replica away, the caller has to ask the leader instead.
            if Instant::now() >= until || self.remote.is_active() && self.replica().is_none() {
                return Err(MutateError::NoLeader);
            }
            sleep(READ_AGAIN).await;
        }
    }

    /// Waits until the range has a leader, and the commands of this node go to its Raft group.
    pub(super) async fn ready(self: &Arc<Self>) {
        while !self.shared.log_format.may_write(OLDEST_LOG_FORMAT) {
            sleep(READ_AGAIN).await;
        }
        loop {
            self.has_leader().await;
            let group = match self.remote.is_active() {
                true => self.remote.leaders().borrow().map(|leader| leader.range),
                false => self.replica().map(|replica| replica.range),
            };
            if group.is_some() && group == *self.proposes_to.lock() {
                return;
            }
            sleep(PROPOSER_WAIT).await;
        }
    }

    async fn has_leader(self: &Arc<Self>) {
        let mut places = self.places();
        loop {
            let replica = places.borrow_and_update().clone();
            match replica {
                _ if self.remote.is_active() => match self.ask(Bytes::new(), true).await {
                    Ok(_) => return,
                    Err(_) => sleep(READ_AGAIN).await,
                },
                Some(replica) if matches!(*replica.phase.borrow(), Phase::Leading) => return,
                Some(replica) if replica.fault().is_none() => match self.linearize().await {
                    Ok(()) => return,
                    Err(_) => sleep(READ_AGAIN).await,
                },
                // Waiting can't fail, because the sender exists as long as `self`.
                _ => tokio::select! {
                    _ = places.changed() => {}
                    () = self.remote.until(true) => {}
                },
            }
        }
    }
}
