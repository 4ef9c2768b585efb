//! A range with several replicas in memory, for tests in which replicas lag, lead or install snapshots.

use super::MemSpace;
use super::mem_range::{Slot, lock};
use crate::{Answerer, ApplyCx, Coproc, KvError, KvRead, MutateError, MutateFuture, Overlay, RangeClient};
use async_trait::async_trait;
use base_types::{Clock, WallMs};
use bytes::Bytes;
use std::sync::{Arc, Mutex, PoisonError, RwLock, Weak};
use std::task::{Poll, Waker};

/// A range with several replicas in memory and without Raft. All replicas share one log of committed commands, and a
/// test controls how far each replica has applied it.
///
/// A command is committed at once if there is a leader. Each replica applies it at once, unless a test has paused the
/// replica with [`MemGroup::hold`]. The reply arrives when the replica of the calling node has applied the command. At
/// the start, the first replica leads.
#[derive(Clone)]
pub struct MemGroup {
    shared: Arc<Shared>,
}

/// A handle with which the node of one replica uses the range.
#[derive(Clone)]
pub struct MemReplica {
    shared: Arc<Shared>,
    node: usize,
}

struct Shared {
    clock: Arc<dyn Clock>,
    spaces: Vec<RwLock<MemSpace>>,
    /// Whether each node uses the range without its replica, see [`MemGroup::set_remote`].
    remote: Vec<Mutex<Remote>>,
    answerers: Mutex<Vec<Option<Weak<dyn Answerer>>>>,
    group: Mutex<Group>,
}

/// Whether a node uses the range without its replica, and the tasks that wait for a change.
#[derive(Default)]
struct Remote(bool, Vec<Waker>);

struct Group {
    /// Committed commands, each with its timestamp and the leader that appended it.
    log: Vec<(WallMs, usize, Bytes)>,
    leader: Option<usize>,
    replicas: Vec<Replica>,
}

struct Replica {
    coproc: Box<dyn Coproc>,
    applied: usize,
    held: bool,
    /// Callers on this replica's node that wait until the entry at this log position is applied.
    waiting: Vec<(usize, Slot)>,
}

impl MemGroup {
    /// Creates a range without keys, with one replica for each coprocessor.
    ///
    /// # Errors
    /// Fails if a coprocessor's reset fails.
    pub fn new<C: Coproc>(coprocs: impl IntoIterator<Item = C>, clock: Arc<dyn Clock>) -> Result<Self, KvError> {
        let mut replicas = Vec::new();
        for mut coproc in coprocs {
            coproc.reset(&MemSpace::default())?;
            coproc.on_leader(replicas.is_empty());
            replicas.push(Replica { coproc: Box::new(coproc), applied: 0, held: false, waiting: Vec::new() });
        }
        let spaces = replicas.iter().map(|_| RwLock::default()).collect();
        let remote = replicas.iter().map(|_| Mutex::default()).collect();
        let answerers = Mutex::new(replicas.iter().map(|_| None).collect());
        let group = Mutex::new(Group { log: Vec::new(), leader: Some(0), replicas });
        Ok(Self { shared: Arc::new(Shared { clock, spaces, remote, answerers, group }) })
    }

    /// Returns the handle with which the node of replica `node` uses the range.
    #[must_use]
    pub fn on(&self, node: usize) -> MemReplica {
        MemReplica { shared: Arc::clone(&self.shared), node }
    }

    /// Makes replica `leader` the leader. With `None`, the range has no leader. A new leader first applies all
    /// committed commands.
    pub fn lead(&self, leader: Option<usize>) {
        let mut group = lock(&self.shared.group);
        if let Some(old) = std::mem::replace(&mut group.leader, leader) {
            group.replicas[old].coproc.on_leader(false);
        }
        if let Some(new) = leader {
            self.shared.catch_up(&mut group, new);
            group.replicas[new].coproc.on_leader(true);
        }
    }

    /// Lets a node use the range as if it had no replica, or lets it use its replica again. Without a replica, the
    /// leader answers the node.
    pub fn set_remote(&self, node: usize, remote: bool) {
        if remote {
            self.hold(node);
        } else {
            self.release(node);
        }
        let waiting = {
            let mut state = lock(&self.shared.remote[node]);
            state.0 = remote;
            std::mem::take(&mut state.1)
        };
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Removes the replica of a node, so that the leader answers the node. Only [`MemGroup::install`] brings it back.
    pub fn remove(&self, node: usize) {
        self.set_remote(node, true);
        lock(&self.shared.group).replicas[node].coproc.on_removed();
    }

    /// Tells a node without a replica that it uses another Raft group now, see [`Coproc::on_other_group`].
    pub fn change_group(&self, node: usize) {
        lock(&self.shared.group).replicas[node].coproc.on_other_group();
    }

    /// Pauses a replica: it applies no commands until [`MemGroup::release`].
    pub fn hold(&self, node: usize) {
        lock(&self.shared.group).replicas[node].held = true;
    }

    /// Ends the pause of a replica: it applies all missing commands as one batch, and then follows the log again.
    pub fn release(&self, node: usize) {
        let mut group = lock(&self.shared.group);
        group.replicas[node].held = false;
        self.shared.catch_up(&mut group, node);
    }

    /// Replaces the keys of replica `node` by those of replica `from`, as a snapshot does, and lets it follow the log
    /// again. Callers that waited on its node get [`MutateError::Unknown`].
    ///
    /// Fails if the coprocessor's reset fails.
    pub fn install(&self, node: usize, from: usize) -> Result<(), KvError> {
        let mut group = lock(&self.shared.group);
        let keys = self.shared.space(from);
        *self.shared.spaces[node].write().unwrap_or_else(PoisonError::into_inner) = keys.clone();
        let applied = group.replicas[from].applied;
        let replica = &mut group.replicas[node];
        (replica.applied, replica.held) = (applied, false);
        let result = replica.coproc.reset(&keys);
        for (_, slot) in replica.waiting.drain(..) {
            slot.fill(Err(MutateError::Unknown));
        }
        self.shared.catch_up(&mut group, node);
        result
    }

    /// Returns a copy of a replica's keys.
    #[must_use]
    pub fn space(&self, node: usize) -> MemSpace {
        self.shared.space(node)
    }
}

impl Shared {
    fn space(&self, node: usize) -> MemSpace {
        self.spaces[node].read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn catch_up(&self, group: &mut Group, node: usize) {
        let replica = &mut group.replicas[node];
        let (first, entries) = (replica.applied, &group.log[replica.applied..]);
        let mut replies = Vec::with_capacity(entries.len());
        let writes = {
            let space = self.spaces[node].read().unwrap_or_else(PoisonError::into_inner);
            let mut overlay = Overlay::new(&*space);
            for ((stamped, leader, command), index) in entries.iter().zip(first as u64 + 1..) {
                let cx = ApplyCx { index, position: 0, stamped: *stamped, counts: *leader == node };
                let reply = replica.coproc.mutate(&cx, command, &mut overlay);
                replies.push(reply.map_err(|error| MutateError::Stopped { cause: error.to_string() }));
            }
            overlay.into_writes()
        };
        self.spaces[node].write().unwrap_or_else(PoisonError::into_inner).write(&writes);
        replica.applied = group.log.len();
        if !replies.is_empty() {
            replica.coproc.applied();
        }
        for (index, slot) in replica.waiting.extract_if(.., |(index, _)| *index < first + replies.len()) {
            // This caller waits in `linearize` for an earlier entry, and needs no reply.
            slot.fill(index.checked_sub(first).map_or_else(|| Ok(Bytes::new()), |at| replies[at].clone()));
        }
    }
}

#[async_trait]
impl RangeClient for MemReplica {
    fn mutate(&self, command: Bytes) -> MutateFuture {
        let slot = Slot::default();
        let mut group = lock(&self.shared.group);
        let Some(leader) = group.leader else {
            slot.fill(Err(MutateError::NoLeader));
            return Box::pin(slot);
        };
        let replying = if self.is_remote() { leader } else { self.node };
        let stamped = group.log.last().map_or(WallMs(0), |(last, ..)| *last).max(self.shared.clock.wall());
        let index = group.log.len();
        group.log.push((stamped, leader, command));
        group.replicas[replying].waiting.push((index, slot.clone()));
        for node in 0..group.replicas.len() {
            if !group.replicas[node].held {
                self.shared.catch_up(&mut group, node);
            }
        }
        Box::pin(slot)
    }

    fn read(&self, with: &mut dyn FnMut(&dyn KvRead) -> Result<(), KvError>) -> Result<(), KvError> {
        if self.is_remote() {
            return Err(KvError { doing: "read", cause: "this node has no replica of the range".into() });
        }
        with(&*self.shared.spaces[self.node].read().unwrap_or_else(PoisonError::into_inner))
    }

    async fn linearize(&self) -> Result<(), MutateError> {
        let slot = Slot::default();
        {
            let mut group = lock(&self.shared.group);
            if group.leader.is_none() || self.is_remote() {
                return Err(MutateError::NoLeader);
            }
            let last = group.log.len();
            let replica = &mut group.replicas[self.node];
            if replica.applied == last {
                return Ok(());
            }
            replica.waiting.push((last - 1, slot.clone()));
        }
        slot.await.map(drop)
    }

    async fn ready(&self) {}

    fn is_remote(&self) -> bool {
        lock(&self.shared.remote[self.node]).0
    }

    async fn until_remote(&self, remote: bool) {
        std::future::poll_fn(|cx| {
            let mut state = lock(&self.shared.remote[self.node]);
            if state.0 == remote {
                return Poll::Ready(());
            }
            state.1.push(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn ask(&self, question: Bytes, _: bool) -> MutateFuture {
        let leader = lock(&self.shared.group).leader;
        let answerer = leader.and_then(|leader| lock(&self.shared.answerers)[leader].as_ref()?.upgrade());
        Box::pin(async move {
            let answer = answerer.ok_or(MutateError::NoLeader)?.answer(question).await;
            answer.map_err(|error| MutateError::Stopped { cause: error.to_string() })
        })
    }

    fn answer_with(&self, answerer: Weak<dyn Answerer>) {
        lock(&self.shared.answerers)[self.node] = Some(answerer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::harness::tests::Counter;
    use base_types::ManualClock;
    use std::task::{Context, Poll, Waker};

    fn group() -> MemGroup {
        MemGroup::new((0..3).map(|_| Counter::default()), Arc::new(ManualClock::new(WallMs(7)))).unwrap()
    }

    fn now<T>(future: &mut (impl Future<Output = T> + Unpin)) -> Option<T> {
        match std::pin::Pin::new(future).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(value) => Some(value),
            Poll::Pending => None,
        }
    }

    #[test]
    fn a_reply_waits_for_the_replica_of_its_node_and_for_no_other() {
        let group = group();
        group.hold(1);
        let mut here = group.on(0).mutate(Bytes::from_static(b"a"));
        let mut there = group.on(1).mutate(Bytes::from_static(b"a"));
        let linear = group.on(1);
        let mut linear = linear.linearize();
        assert_eq!(now(&mut here), Some(Ok(Bytes::from_static(b"1"))));
        assert_eq!((now(&mut there), now(&mut linear)), (None, None));
        assert!(group.space(1).is_empty());
        group.release(1);
        assert_eq!(now(&mut there), Some(Ok(Bytes::from_static(b"2"))));
        assert_eq!(now(&mut linear), Some(Ok(())));
        assert_eq!(group.space(0), group.space(1));
    }

    #[test]
    fn without_a_leader_nothing_is_committed() {
        let group = group();
        group.lead(None);
        assert_eq!(now(&mut group.on(0).mutate(Bytes::new())), Some(Err(MutateError::NoLeader)));
        group.lead(Some(2));
        assert_eq!(now(&mut group.on(0).mutate(Bytes::new())), Some(Ok(Bytes::from_static(b"1"))));
    }

    #[test]
    fn a_replica_that_gets_a_snapshot_has_the_keys_and_no_replies() {
        let group = group();
        group.hold(1);
        let mut reply = group.on(1).mutate(Bytes::from_static(b"a"));
        group.install(1, 0).unwrap();
        assert_eq!(now(&mut reply), Some(Err(MutateError::Unknown)));
        assert_eq!(group.space(0), group.space(1));
        assert_eq!(now(&mut group.on(1).mutate(Bytes::from_static(b"a"))), Some(Ok(Bytes::from_static(b"2"))));
    }
}
