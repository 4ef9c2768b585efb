//! Paces the commands that queue a message for many sessions, so that the commands of other clients come between them.
//!
//! A range applies its log in order, at about 3 µs per receiver. If all parts of a message to a million sessions were
//! proposed at once, every other client of the range would wait for seconds.
//!
//! A command never overtakes a waiting one with the same publisher or topic. So a node proposes these in the order of
//! the calls, as if nothing were paced (P2, P11).

use super::USUAL_RECEIVERS;
use base_kv_api::{MutateError, MutateFuture, RangeClient};
use base_types::{Chain, ClientId, Message, TenantId};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Number of receivers from which a command is paced.
const PACED_FROM: usize = USUAL_RECEIVERS / 16;
/// Maximum number of receivers in the paced commands that are in flight.
const WINDOW: usize = 2 * USUAL_RECEIVERS;
/// Maximum size of the waiting commands. Beyond it, the oldest are proposed at once, and the limits of the range apply.
const WAITING_BYTES: usize = 64 << 20;

/// Command that queues a message.
pub(super) struct Proposal {
    pub(super) command: Bytes,
    pub(super) chain: Option<Chain>,
    pub(super) receivers: usize,
}

impl Proposal {
    fn is_paced(&self) -> bool {
        self.receivers >= PACED_FROM
    }

    fn memory(&self) -> usize {
        self.command.len() + 256
    }

    fn send(self, range: &dyn RangeClient) -> MutateFuture {
        match self.chain {
            Some(chain) => range.mutate_in_chain(self.command, chain),
            None => range.mutate(self.command),
        }
    }
}

/// Hash of a publisher or a topic. A collision only makes a command wait needlessly.
type Key = u64;

fn key(of: impl Hash) -> Key {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(of)
}

fn publisher_key(tenant: &TenantId, client: &ClientId) -> Key {
    key((0, tenant, client))
}

struct Waiting {
    proposal: Proposal,
    keys: [Key; 2],
    sent: oneshot::Sender<MutateFuture>,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Waiting>,
    /// Number of waiting commands with each key.
    keys: BTreeMap<Key, usize>,
    bytes: usize,
    /// Number of receivers in the paced commands that are in flight.
    in_flight: usize,
}

impl Queue {
    fn push(&mut self, waiting: Waiting) {
        waiting.keys.iter().for_each(|key| *self.keys.entry(*key).or_default() += 1);
        self.bytes += waiting.proposal.memory();
        self.waiting.push_back(waiting);
    }

    /// Removes the oldest command if it may be proposed now.
    fn pop(&mut self, is_hurried: bool) -> Option<Waiting> {
        let next = &self.waiting.front()?.proposal;
        let fits = !next.is_paced() || self.in_flight == 0 || self.in_flight + next.receivers <= WINDOW;
        if !fits && !is_hurried && self.bytes <= WAITING_BYTES {
            return None;
        }
        let next = self.waiting.pop_front()?;
        self.bytes -= next.proposal.memory();
        for key in next.keys {
            if let Entry::Occupied(mut count) = self.keys.entry(key) {
                *count.get_mut() -= 1;
                if *count.get() == 0 {
                    count.remove();
                }
            }
        }
        Some(next)
    }
}

/// Proposes the insert commands of this node to one range.
pub(crate) struct Pacer {
    range: Arc<dyn RangeClient>,
    runtime: Handle,
    /// Whether commands wait. If none does, small commands take no lock.
    has_waiting: AtomicBool,
    queue: Mutex<Queue>,
}

impl Pacer {
    pub(super) fn new(range: Arc<dyn RangeClient>) -> Arc<Self> {
        Arc::new(Self {
            range,
            runtime: Handle::current(),
            has_waiting: AtomicBool::new(false),
            queue: Mutex::default(),
        })
    }

    /// Proposes a command that queues `message`, now or when its turn comes. The future need not be polled for that.
    pub(super) fn propose(self: &Arc<Self>, tenant: &TenantId, message: &Message, proposal: Proposal) -> MutateFuture {
        if !proposal.is_paced() && !self.has_waiting.load(Ordering::Acquire) {
            return proposal.send(&*self.range);
        }
        let topic = key((1, tenant, &message.topic));
        let keys = [topic, message.publisher.as_ref().map_or(topic, |client| publisher_key(tenant, client))];
        let mut queue = self.queue.lock();
        if !proposal.is_paced() && !keys.iter().any(|key| queue.keys.contains_key(key)) {
            return proposal.send(&*self.range);
        }
        let (sent, reply) = oneshot::channel();
        queue.push(Waiting { proposal, keys, sent });
        self.advance(&mut queue, 0);
        Box::pin(async move { reply.await.map_err(|_| MutateError::Unknown)?.await })
    }

    /// Proposes the waiting commands of a publisher at once, and all before them.
    pub(crate) fn hurry(self: &Arc<Self>, tenant: &TenantId, publisher: &ClientId) {
        if !self.has_waiting.load(Ordering::Acquire) {
            return;
        }
        let (key, mut queue) = (publisher_key(tenant, publisher), self.queue.lock());
        if queue.keys.contains_key(&key)
            && let Some(last) = queue.waiting.iter().rposition(|waiting| waiting.keys.contains(&key))
        {
            self.advance(&mut queue, last + 1);
        }
    }

    /// Proposes all waiting commands at once.
    pub(crate) fn hurry_all(self: &Arc<Self>) {
        self.advance(&mut self.queue.lock(), usize::MAX);
    }

    /// Proposes the first `hurried` commands, and further ones as far as the window allows.
    fn advance(self: &Arc<Self>, queue: &mut Queue, mut hurried: usize) {
        while let Some(Waiting { proposal, sent, .. }) = queue.pop(hurried > 0) {
            hurried = hurried.saturating_sub(1);
            let (is_paced, receivers) = (proposal.is_paced(), proposal.receivers);
            let reply = proposal.send(&*self.range);
            if !is_paced {
                // The publisher may no longer wait for the outcome.
                drop(sent.send(reply));
                continue;
            }
            queue.in_flight += receivers;
            let pacer = Arc::clone(self);
            base_task::critical("queueing").spawn_on(&self.runtime, async move {
                let reply = reply.await;
                let mut queue = pacer.queue.lock();
                queue.in_flight -= receivers;
                // Without a leader, each command would wait for its own deadline, and might take effect very late.
                pacer.advance(&mut queue, if reply.is_ok() { 0 } else { usize::MAX });
                drop(sent.send(Box::pin(std::future::ready(reply))));
            });
        }
        self.has_waiting.store(!queue.waiting.is_empty(), Ordering::Release);
    }
}
