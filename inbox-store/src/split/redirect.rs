//! Brings the calls of this node from the single range of the sessions to the new ranges while the sessions move there.
//!
//! The single range refuses all changes from one entry of its log on. So of the messages that this node has sent, the
//! last ones are refused, and no others. This node keeps them and all newer ones, and sends them in their order as soon
//! as the sessions have arrived in the new ranges, or stay in the single one after all.

use crate::command::Step;
use crate::range::{SessionRange, USUAL_RECEIVERS, fitting};
use crate::schema::spreading::{Spreading, Stage};
use crate::split::mover::SLOWDOWN;
use crate::state::Notice;
use crate::store::insert::{Outcomes, Spreader, joined};
use crate::store::ranges::{Division, Place, Ranges};
use base_types::{Chain, ClientKey};
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use inbox_api::{Commit, InboxError, InboxFuture, Insert, Origin, SessionVersion};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

/// Maximum time that the calls of this node wait for new ranges that don't answer. Then only the calls for these ranges
/// go on waiting.
const ARRIVAL_WAIT: Duration = Duration::from_secs(2);
/// Maximum time for which a message waits until its sessions have moved. Then this node refuses it and all newer ones,
/// so that their publishers send them again in their order.
const HELD_MAX: Duration = Duration::from_secs(10 * SLOWDOWN);
/// Maximum size of the waiting messages. If there are more, this node refuses them in the same way.
const HELD_BYTES: usize = 64 << 20;
/// Time after which a refused call is repeated even if this node has not heard that the sessions have moved.
const CALL_AGAIN: Duration = Duration::from_millis(200);
/// Interval at which a node without a replica of the single range asks how far the sessions have moved.
const ASK_EVERY: Duration = Duration::from_millis(100);
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Minimum time until the single range deletes the sessions that it has given away. Other nodes may still read there.
const EMPTY_AFTER: Duration = Duration::from_secs(60);

/// Message that waits, and the sender of its outcome.
type Held = (Insert, oneshot::Sender<Result<Outcomes, InboxError>>);

/// Way of the messages of this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Way {
    #[default]
    ToSingle,
    Waits,
    ToNew,
}

/// Messages of this node while the sessions move. Publishers that wait for an answer send nothing new, so there are
/// only as many as a range accepts at once.
#[derive(Default)]
struct Queue {
    way: Way,
    /// Latest attempt to move the sessions that this node has heard of.
    attempt: u64,
    next: u64,
    /// Number of messages that the single range has not answered yet.
    open: usize,
    /// Waiting messages in their order.
    held: BTreeMap<u64, Held>,
    /// Size of the waiting messages in bytes.
    held_bytes: usize,
}

impl Queue {
    fn hold(&mut self, number: u64, held: Held) {
        self.held_bytes += held.0.message.cost() + 64 * held.0.receivers.len();
        self.held.insert(number, held);
        if self.held_bytes > HELD_BYTES {
            self.refuse_held();
        }
    }

    fn take_held(&mut self) -> BTreeMap<u64, Held> {
        self.held_bytes = 0;
        std::mem::take(&mut self.held)
    }

    fn refuse_held(&mut self) {
        for (insert, answer) in self.take_held().into_values() {
            insert.chain.inspect(Chain::mark_broken);
            let cause = "the sessions are moving to other ranges, and some of these don't answer".to_owned();
            // The publisher may no longer wait for the outcome.
            let _ = answer.send(Err(InboxError::Unavailable { cause }));
        }
    }
}

/// Redirects the calls of this node from the single range to the new ones.
pub(crate) struct Redirect {
    single: Arc<SessionRange>,
    ranges: Ranges,
    spreader: Arc<Spreader>,
    place: Arc<Place>,
    /// Whether the sessions are moving, or have moved. Until then, messages don't take the way through `queue`.
    is_on: AtomicBool,
    /// Whether the single range has given its sessions away, as far as this node knows.
    is_given: AtomicBool,
    /// Whether the cluster has new ranges besides the single one.
    is_expected: watch::Sender<bool>,
    /// Progress of the single range as far as this node knows, or that of a new range which proves the end of the move.
    known: Mutex<Option<Spreading>>,
    /// Number of the new ranges that this node uses; 0 while it knows none.
    chosen: watch::Sender<u64>,
    /// Whether a standby region lacks some of the new ranges, and so needs the data of the single one.
    keeps_single: AtomicBool,
    /// Whether a promotion is in progress.
    is_suspended: watch::Sender<bool>,
    /// Number of the new ranges that a promotion has abandoned. A replica that replays the log sees their handover
    /// again.
    abandoned: Mutex<Option<u64>>,
    queue: Mutex<Queue>,
    /// Notified when the single range has answered all messages.
    answered: Notify,
    /// Notified when the sessions have moved, or stay in the single range after all.
    settled: Notify,
    runtime: Handle,
}

impl Redirect {
    pub(crate) fn new(
        single: Arc<SessionRange>,
        ranges: Ranges,
        spreader: Arc<Spreader>,
        place: Arc<Place>,
    ) -> Arc<Self> {
        Arc::new(Self {
            single,
            ranges,
            spreader,
            place,
            is_on: AtomicBool::new(false),
            is_given: AtomicBool::new(false),
            is_expected: watch::Sender::new(false),
            known: Mutex::default(),
            chosen: watch::Sender::new(0),
            keeps_single: AtomicBool::new(false),
            is_suspended: watch::Sender::new(false),
            abandoned: Mutex::default(),
            queue: Mutex::default(),
            answered: Notify::new(),
            settled: Notify::new(),
            runtime: Handle::current(),
        })
    }

    /// Returns whether the sessions are moving, or have moved. Cheap.
    pub(crate) fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Acquire)
    }

    /// Returns whether the sessions belong to the new ranges, as far as this node knows.
    pub(crate) fn is_given(&self) -> bool {
        self.is_given.load(Ordering::Acquire)
    }

    pub(super) fn keep_single(&self, keeps: bool) {
        self.keeps_single.store(keeps, Ordering::Relaxed);
    }

    pub(super) fn follow_promotion(&self, is_suspended: bool, abandoned: Option<u64>) {
        *self.abandoned.lock() = abandoned;
        self.is_suspended.send_if_modified(|was| std::mem::replace(was, is_suspended) != is_suspended);
    }

    pub(super) fn is_suspended(&self) -> bool {
        *self.is_suspended.borrow()
    }

    /// Records that the cluster has new ranges besides the single one.
    pub(super) fn expect(&self) {
        self.is_expected.send_if_modified(|is_expected| !std::mem::replace(is_expected, true));
    }

    /// Returns the number of the new ranges if the single range has chosen others than those that this node uses.
    pub(super) async fn newly_chosen(&self) -> Option<u64> {
        let known = self.known.lock().filter(|known| !self.uses(known.creation) && !self.is_suspended())?;
        // After a restart, the replica on this node may still have an earlier choice.
        let is_final = known.stage.is_given() || known.stage == Stage::Serving;
        let committed = if is_final { known } else { self.single.committed_spreading().await.ok()?? };
        Some(committed.creation).filter(|creation| !self.uses(*creation))
    }

    pub(super) fn use_chosen(&self, creation: u64) {
        self.chosen.send_replace(creation);
    }

    /// Returns whether this node uses the new ranges with this number. Release 0.2.0 has chosen none, which is 0.
    pub(super) fn uses(&self, creation: u64) -> bool {
        creation == 0 || creation == *self.chosen.borrow()
    }

    /// Forgets the move, because this node has joined another cluster, or a promotion has ended the move.
    pub(crate) fn forget(&self) {
        *self.known.lock() = None;
        *self.queue.lock() = Queue { next: 1, ..Queue::default() };
        self.is_on.store(false, Ordering::Release);
        self.is_given.store(false, Ordering::Release);
        self.single.set_attempt(0);
        self.single.set_left(false);
    }

    /// Queues a message, see [`crate::InboxStore::insert`].
    pub(crate) fn insert(self: &Arc<Self>, mut insert: Insert) -> InboxFuture<Outcomes> {
        if insert.origin != Origin::None || fitting(&insert.receivers, USUAL_RECEIVERS) >= insert.receivers.len() {
            return self.insert_at_once(insert);
        }
        // The range might refuse only the last of several commands, and the other receivers would get the message
        // twice.
        let receivers = std::mem::take(&mut insert.receivers);
        let (mut rest, mut sent) = (&receivers[..], Vec::new());
        while !rest.is_empty() {
            let part;
            (part, rest) = rest.split_at(fitting(rest, USUAL_RECEIVERS));
            sent.push(self.insert_at_once(Insert { receivers: part.to_vec(), ..insert.clone() }));
        }
        Box::pin(joined(sent))
    }

    fn insert_at_once(self: &Arc<Self>, insert: Insert) -> InboxFuture<Outcomes> {
        let (answer, mut answered) = oneshot::channel();
        let mut queue = self.queue.lock();
        let number = queue.next;
        queue.next += 1;
        match queue.way {
            Way::ToNew => return self.spreader.insert(insert),
            Way::Waits => queue.hold(number, (insert, answer)),
            Way::ToSingle => self.send(&mut queue, number, (insert, answer)),
        }
        drop(queue);
        let redirect = Arc::clone(self);
        Box::pin(async move {
            let outcome = match timeout(HELD_MAX, &mut answered).await {
                Ok(outcome) => outcome,
                Err(_) => {
                    redirect.refuse_held(number);
                    answered.await
                }
            };
            outcome.unwrap_or(Err(InboxError::Unknown))
        })
    }

    /// Sends a message to the single range, and keeps it if the range refuses it because the sessions are moving.
    fn send(self: &Arc<Self>, queue: &mut Queue, number: u64, (insert, answer): Held) {
        queue.open += 1;
        let (redirect, sent) = (Arc::clone(self), self.single.insert(insert.clone()));
        base_task::critical("move of sessions").spawn_on(&self.runtime, async move {
            let outcome = sent.await;
            let mut queue = redirect.queue.lock();
            queue.open = queue.open.saturating_sub(1);
            if outcome == Err(InboxError::Moving) {
                queue.way = Way::Waits;
                queue.hold(number, (insert, answer));
            } else {
                // The publisher may no longer wait for the outcome.
                let _ = answer.send(outcome);
            }
            if queue.open == 0 {
                redirect.answered.notify_waiters();
            }
        });
    }

    /// Refuses all waiting messages if the one with this number is among them.
    fn refuse_held(&self, number: u64) {
        let mut queue = self.queue.lock();
        if queue.held.contains_key(&number) {
            queue.refuse_held();
        }
    }

    async fn all_answered(&self) {
        loop {
            let mut answered = std::pin::pin!(self.answered.notified());
            answered.as_mut().enable();
            if self.queue.lock().open == 0 {
                return;
            }
            answered.await;
        }
    }

    fn range_of(&self, inbox: &ClientKey) -> &Arc<SessionRange> {
        if self.place.is_spread() { self.ranges.of(&inbox.client) } else { &self.single }
    }

    /// Stores the progress of a connection, see [`crate::InboxStore::commit`].
    pub(crate) fn commit(
        self: &Arc<Self>,
        inbox: &ClientKey,
        version: SessionVersion,
        commit: Commit,
    ) -> InboxFuture<()> {
        let range = self.range_of(inbox);
        let mark = range.next_call();
        let first = Mutex::new(Some(range.commit_marked(version, mark, &commit)));
        let (redirect, inbox) = (Arc::clone(self), inbox.clone());
        Box::pin(async move {
            let again = || redirect.range_of(&inbox).commit_marked(version, mark, &commit);
            redirect.repeat(|| first.lock().take().unwrap_or_else(again)).await
        })
    }

    /// Repeats a call that is refused because the sessions are moving, as soon as they have moved.
    pub(crate) async fn repeat<T, E, F>(&self, call: impl Fn() -> F) -> Result<T, E>
    where
        E: From<InboxError> + PartialEq,
        F: Future<Output = Result<T, E>>,
    {
        let until = Instant::now() + HELD_MAX;
        loop {
            let mut settled = std::pin::pin!(self.settled.notified());
            settled.as_mut().enable();
            match call().await {
                Err(error) if error == E::from(InboxError::Moving) && Instant::now() < until => {}
                outcome => return outcome,
            }
            let _ = timeout(CALL_AGAIN, settled).await;
        }
    }

    /// Follows the move of the sessions, and begins anew after each promotion. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        let mut suspended = self.is_suspended.subscribe();
        // The sender lives as long as `self`.
        while suspended.wait_for(|is_suspended| !is_suspended).await.is_ok() {
            tokio::select! {
                biased;
                _ = suspended.changed() => {}
                () = self.follow() => {}
            }
        }
    }

    async fn follow(self: &Arc<Self>) {
        let (mut known, mut divisions) = (self.single.follow_spreading(), self.place.divisions());
        let (mut expected, mut chosen) = (self.is_expected.subscribe(), self.chosen.subscribe());
        let (mut given_since, mut last) = (None, None);
        loop {
            let is_expected = *expected.borrow_and_update();
            let division = *divisions.borrow_and_update();
            let has_replica = self.single.has_replica();
            let local = *known.borrow_and_update();
            chosen.mark_unchanged();
            // A range of another cluster proves nothing about the single range of this one.
            let single = self.single.lineage();
            let is_own = |new: &SessionRange| new.lineage().zip(single).is_none_or(|(a, b)| a.shares_cluster_with(b));
            let serving = self.ranges.all().iter().find_map(|range| range.serving().filter(|_| is_own(range)));
            let spreading = match has_replica || !is_expected || serving.is_some() {
                true => local.filter(|_| has_replica),
                false => self.single.ask_spreading().await.unwrap_or(last),
            };
            let abandoned = *self.abandoned.lock();
            let spreading = spreading.filter(|it| !it.stage.is_given() || Some(it.creation) != abandoned);
            last = spreading;
            // A new range that serves proves that the single range has given its sessions away, even if a recovery of
            // that range has lost this.
            let proof = serving.filter(|new| spreading.is_none_or(|it| [0, new.creation].contains(&it.creation)));
            // Nodes of release 0.2.0 can't read steps that name the new ranges.
            let proof =
                proof.map(|new| Spreading { creation: if self.single.may_spread() { new.creation } else { 0 }, ..new });
            let given = spreading.filter(|spreading| spreading.stage.is_given()).or(proof);
            *self.known.lock() = given.or(spreading);
            // Only a promotion brings the sessions back to the single range.
            self.is_given.fetch_or(given.is_some(), Ordering::AcqRel);
            match (division, given.filter(|given| self.uses(given.creation))) {
                (Some(Division::Whole), Some(given)) => self.switch_over(given).await,
                (Some(Division::Whole), None) => {
                    let serves = |it: &Spreading| it.stage == Stage::Copying || self.is_on() && !it.stage.is_closed();
                    if let Some(Spreading { attempt, .. }) = spreading.filter(serves) {
                        self.follow_attempt(attempt).await;
                    }
                }
                (Some(Division::Spread), Some(given)) => {
                    let since = *given_since.get_or_insert_with(Instant::now);
                    // A step waits for the next replica of the single range, which may belong to another cluster.
                    let proof = proof.filter(|new| has_replica && single.is_some() && is_expected && new.creation != 0);
                    let may_empty = since.elapsed() >= EMPTY_AFTER && !self.keeps_single.load(Ordering::Relaxed);
                    // A range without a majority must not keep this node from the others.
                    let _ = timeout(ARRIVAL_WAIT, self.finish(given, proof, may_empty)).await;
                }
                _ => {}
            }
            tokio::select! {
                _ = known.changed() => {}
                _ = divisions.changed() => {}
                _ = expected.changed() => {}
                _ = chosen.changed() => {}
                () = sleep(if has_replica { LOOK_EVERY } else { ASK_EVERY }), if is_expected => {}
            }
        }
    }

    /// Takes the steps that are left after the sessions were `given` away, or that a recovery has undone. `proof` is
    /// the progress of a new range that serves.
    async fn finish(&self, given: Spreading, proof: Option<Spreading>, may_empty: bool) {
        let is_unserved = |range: &&Arc<SessionRange>| range.leads() && range.is_closed();
        let serve = self.ranges.all().iter().filter(is_unserved).map(|range| range.serve(given));
        let in_single = async {
            let is_complete = given.stage.is_given() && given.creation != 0;
            let step = match proof.filter(|_| !is_complete) {
                Some(proof) => self.single.step(proof.attempt, Step::Confirm, proof.creation),
                None if given.stage == Stage::Given && may_empty && self.single.leads() => {
                    self.single.step(given.attempt, Step::Empty, 0)
                }
                None => return,
            };
            if let Err(error) = step.await {
                tracing::debug!(%error, "range 0 can't end the move of its sessions yet: {error}");
            }
        };
        tokio::join!(join_all(serve), in_single);
    }

    /// Sends the messages of this node for a new attempt to move the sessions. The single range refuses those for an
    /// earlier one, so that none overtakes another although the range was frozen meanwhile.
    async fn follow_attempt(self: &Arc<Self>, attempt: u64) {
        {
            let mut queue = self.queue.lock();
            if queue.attempt == attempt {
                return;
            }
            queue.way = Way::Waits;
            self.is_on.store(true, Ordering::Release);
        }
        self.all_answered().await;
        let mut queue = self.queue.lock();
        self.single.set_attempt(attempt);
        (queue.attempt, queue.way) = (attempt, Way::ToSingle);
        for (number, held) in queue.take_held() {
            self.send(&mut queue, number, held);
        }
        drop(queue);
        self.settled.notify_waiters();
    }

    /// Brings the calls of this node to the new ranges.
    async fn switch_over(self: &Arc<Self>, given: Spreading) {
        self.queue.lock().way = Way::Waits;
        self.is_on.store(true, Ordering::Release);
        self.all_answered().await;
        let serve = |(index, range): (usize, &Arc<SessionRange>)| {
            let range = Arc::clone(range);
            async move {
                range.serve(given).await;
                index
            }
        };
        let mut serving: FuturesUnordered<_> = self.ranges.all().iter().enumerate().map(serve).collect();
        let mut arrived = Vec::new();
        let all = async {
            while let Some(index) = serving.next().await {
                arrived.push(index);
            }
        };
        let _ = timeout(ARRIVAL_WAIT, all).await;
        let held = self.single.held_here();
        self.arrive();
        arrived.into_iter().for_each(|index| self.welcome(index, &held));
        while let Some(index) = serving.next().await {
            self.welcome(index, &held);
        }
    }

    /// Sends the waiting messages to the new ranges, and all later calls too.
    fn arrive(&self) {
        let mut queue = self.queue.lock();
        self.ranges.all().iter().for_each(|range| range.continue_calls(&self.single));
        self.single.set_left(true);
        for (insert, answer) in queue.take_held().into_values() {
            let sent = self.spreader.insert(insert);
            base_task::critical("move of sessions").spawn_on(&self.runtime, async move {
                // The publisher may no longer wait for the outcome.
                let _ = answer.send(sent.await);
            });
        }
        queue.way = Way::ToNew;
        self.place.set(Division::Spread);
        drop(queue);
        for call in self.single.take_abandoned() {
            self.ranges.of(&call.0.client).abandon(call);
        }
        self.settled.notify_waiters();
        tracing::info!("the persistent sessions of this cluster are now spread over eight ranges");
    }

    /// Tells the connections of this node whose sessions are in a new range to read their queues there. Another
    /// connection may have taken over a session meanwhile. `held` are the sessions that were connected to this node.
    fn welcome(&self, index: usize, held: &[(ClientKey, SessionVersion)]) {
        let range = &self.ranges.all()[index];
        let here = held.iter().filter(|(inbox, _)| self.ranges.index_of(&inbox.client) == index);
        let notice = |(inbox, version): &(ClientKey, SessionVersion)| match range.owns(inbox, *version) {
            true => Notice::Queued(Arc::new(inbox.clone()), *version),
            false => Notice::Fenced(Arc::new(inbox.clone()), *version),
        };
        range.shared().tell(here.map(notice).collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{insert, to};

    #[test]
    fn waiting_messages_are_refused_together_when_they_need_too_much_memory() {
        let mut queue = Queue::default();
        let mut hold = |number, payload: &[u8]| {
            let (answer, answered) = oneshot::channel();
            queue.hold(number, (insert(payload, vec![to("c", 1)]), answer));
            (queue.held.len(), answered)
        };
        let (count, mut first) = hold(1, b"small");
        assert!(count == 1 && first.try_recv().is_err());
        let (count, mut second) = hold(2, &vec![0; HELD_BYTES]);
        assert_eq!(count, 0);
        for answered in [&mut first, &mut second] {
            assert!(matches!(answered.try_recv(), Ok(Err(InboxError::Unavailable { .. }))));
        }
        assert_eq!(hold(3, b"next").0, 1, "there is room again");
    }
}
