//! Checks that this node knows all subscriptions in the cluster before it acknowledges a message.
//!
//! A node finds the subscribers of a message in its own replica of the subscription routes. If the node was cut off,
//! this replica lacks new subscriptions: the node would find no subscriber, acknowledge the message and lose it.
//!
//! A *confirmation* proves that the replicas of this node are up to date. It is a Raft read index: the leaders of two
//! stores, the subscription routes and the persistent sessions, return their commit index. This node has then applied
//! both Raft logs up to these indexes, or got the changes of the sessions from their leader if it has no replica of
//! them. A QoS 1 or 2 message needs a confirmation that is at most [`BOUND`] old. Otherwise the message waits for the
//! next confirmation, and is refused if none comes. A QoS 0 message waits only if it is retained, because it must be
//! authorized by current rules, or behind an earlier one to the same topic.
//!
//! If the sessions are spread over several ranges, the confirmation covers only the routes. So a range without a leader
//! delays only the messages of and for its own clients.
//!
//! While messages arrive, one task requests a confirmation every 20 ms for all of them. If the round trip of a request
//! takes longer than [`BOUND`], each message waits for the first confirmation that was requested after its arrival.
//! Several requests are then under way at the same time.
//!
//! After a pause without confirmations, for example because this process was suspended, clients may have continued on
//! other nodes. Messages that they had sent to this node before could then be delivered after newer ones. So after the
//! pause, each connection first has to prove that the session of its client is still on this node
//! ([`Confirmation::resumed`]).
//!
//! A confirmation holds only for the replica of the routes that has got it. If the node gets a new replica, which is
//! empty at first, messages wait for the next confirmation.
//!
//! There is no confirmation while this node lacks the lease of a standby region (`lease.rs`).
//!
//! After the Raft group (range) of one of these stores was recovered without its majority, routes may be missing for
//! subscriptions of persistent sessions. So there is no confirmation until this node has added the missing routes to
//! the sessions in all ranges that answer (`confirmation/repairs.rs`). The same holds if other nodes have changed the
//! routes for a recovery that this node has not seen (`confirmation/claims.rs`).

mod claims;
mod repairs;
pub(crate) mod unchecked;

use self::repairs::{Lineages, Repairs};
use crate::delivery::node::Node;
use base_kv_api::{RangeClient, RangeId};
use base_types::{ClientKey, Clock};
use dist_worker::Resets;
use inbox_api::InboxError;
use inbox_store::InboxStore;
use management::Condition;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Maximum age of a confirmation. So a message reaches all subscriptions that were acknowledged at least 50 ms before
/// it.
pub const BOUND: Duration = Duration::from_millis(50);
/// Maximum time for which a message waits for a confirmation. Then it is refused; a will stays stored.
pub(crate) const FRESH_WAIT: Duration = Duration::from_secs(8);
/// Time between two requests for a confirmation while messages arrive.
const EVERY: Duration = Duration::from_millis(20);
/// Maximum number of simultaneous requests. More than one is needed only if the round trip to the Raft leaders takes
/// longer than the time between two requests. With too few, each round trip would end with a [`PAUSE`].
const REQUESTS_MAX: usize = 64;
/// Number of requests during a long round trip, unless they would be more than [`BOUND`] apart.
const REQUESTS_PER_TRIP: u32 = 8;
/// Time from the last message until this node stops requesting confirmations. A client that publishes once a second
/// does not have to wait for each of its messages.
const LINGER: Duration = Duration::from_secs(2);
/// Time from the last message until this node stops repeating a failed request. Until then, the message may still wait
/// for a confirmation.
const PERSIST: Duration = Duration::from_secs(10);
/// Time between two checks whether a recovery has been undone.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Length of a pause without confirmations after which each connection has to prove that the session of its client is
/// still on this node.
const PAUSE: Duration = Duration::from_millis(100);

/// Shortest time after which a client that gets no answer may give up and connect to another node. If an operation took
/// longer, its client may already have continued there.
pub(crate) const CLIENT_TIMEOUT: Duration = Duration::from_secs(1);

/// Result of a successful request.
struct Confirmed {
    /// Time of the request, see [`Confirmation::ms`].
    at: u64,
    round_trip: Duration,
    lineages: Lineages,
    /// Count of [`Resets`] when the request began.
    resets: u64,
}

/// Latest confirmation, and the task that requests new ones.
pub(crate) struct Confirmation {
    start: Instant,
    /// Time at which the latest confirmation was requested, see [`Confirmation::ms`]. 0 if there was none.
    confirmed_at: AtomicU64,
    /// Time at which the confirmation was requested that ended the latest pause ([`PAUSE`]).
    resumed_at: AtomicU64,
    resets: Resets,
    /// Count of `resets` for which the latest confirmation holds.
    confirmed_resets: AtomicU64,
    /// Time of the latest message that needed a confirmation.
    wanted_at: AtomicU64,
    wanted: Notify,
    confirmed: Notify,
    /// Whether messages need a confirmation. False on a node without a cluster, because its replicas are always
    /// complete.
    needed: bool,
    timeout: Duration,
}

impl Confirmation {
    /// Begins without a confirmation. If `needed` is false, messages never wait for one. `timing_factor` is that of the
    /// cluster.
    pub(crate) fn new(now: Instant, needed: bool, timing_factor: u32, resets: Resets) -> Arc<Self> {
        let zero = || AtomicU64::new(0);
        Arc::new(Self {
            start: now,
            confirmed_at: zero(),
            resumed_at: zero(),
            resets,
            confirmed_resets: zero(),
            wanted_at: zero(),
            wanted: Notify::new(),
            confirmed: Notify::new(),
            needed,
            timeout: CLIENT_TIMEOUT * timing_factor,
        })
    }

    /// Returns the age at which the answer of a leader proves nothing, because a client that waits for it may have
    /// continued on another node. This is [`CLIENT_TIMEOUT`], or longer if the nodes are far apart: their clients have
    /// to wait for several round trips.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns a time as milliseconds since the start of this node plus 1, so that 0 can mean never.
    fn ms(&self, now: Instant) -> u64 {
        millis(now.saturating_duration_since(self.start)) + 1
    }

    /// Returns the time of the latest confirmation, or 0 if there is none for the present replica of the routes.
    fn latest(&self) -> u64 {
        let holds = self.confirmed_resets.load(Ordering::Acquire) == self.resets.count();
        if holds { self.confirmed_at.load(Ordering::Acquire) } else { 0 }
    }

    /// Returns whether the latest confirmation is at most [`BOUND`] old. If not, a new one is requested, and
    /// [`Confirmation::wait`] waits for it.
    pub(crate) fn is_confirmed(&self, now: Instant) -> bool {
        if !self.needed {
            return true;
        }
        let now = self.ms(now);
        if self.wanted_at.load(Ordering::Relaxed) < now {
            self.wanted_at.store(now, Ordering::Relaxed);
        }
        let confirmed_at = self.latest();
        let is_confirmed = confirmed_at != 0 && now.saturating_sub(confirmed_at) <= millis(BOUND);
        if !is_confirmed {
            self.wanted.notify_one();
        }
        is_confirmed
    }

    /// Returns whether a message that arrived at `since` can be acknowledged. This requires a confirmation that is at
    /// most [`BOUND`] old, or was requested after the arrival. A confirmation that is older than
    /// [`Confirmation::timeout`] does not count.
    pub(crate) fn covers(&self, now: Instant, since: Instant) -> bool {
        self.is_confirmed(now) || {
            let confirmed_at = self.latest();
            confirmed_at >= self.ms(since) && self.ms(now).saturating_sub(confirmed_at) <= millis(self.timeout)
        }
    }

    /// Returns whether the users and rules are recent enough to deliver stored messages: 250 ms, or more if the nodes
    /// are far apart. With [`BOUND`], such nodes would wait for a round trip at each read. Also requests the next
    /// confirmation.
    pub(crate) fn covers_delivery(&self, now: Instant) -> bool {
        self.is_confirmed(now) || {
            let confirmed_at = self.latest();
            confirmed_at != 0 && self.ms(now).saturating_sub(confirmed_at) <= millis(self.timeout / 4)
        }
    }

    /// Returns whether the leaders have confirmed nothing for longer than they need while a majority works.
    pub(crate) fn is_overdue(&self, now: Instant) -> bool {
        self.needed && self.ms(now).saturating_sub(self.latest()) > millis(self.timeout)
    }

    /// Waits until [`Confirmation::covers`] returns true for a message that arrived at `since`.
    pub(crate) async fn wait(&self, clock: &dyn Clock, since: Instant) {
        loop {
            let confirmed = self.confirmed.notified();
            if self.covers(clock.now(), since) {
                return;
            }
            confirmed.await;
        }
    }

    /// Waits for a confirmation that is requested after the call.
    async fn wait_for_next(&self, clock: &dyn Clock) {
        let since = self.ms(clock.now());
        loop {
            let confirmed = self.confirmed.notified();
            // This keeps the requests going. The result does not matter, because a round trip may exceed `BOUND`.
            self.is_confirmed(clock.now());
            if !self.needed || self.latest() > since {
                return;
            }
            self.wanted.notify_one();
            confirmed.await;
        }
    }

    /// Returns whether anything has needed a confirmation since `since`.
    #[cfg(test)]
    pub(crate) fn is_wanted_since(&self, since: Instant) -> bool {
        self.wanted_at.load(Ordering::Relaxed) >= self.ms(since)
    }

    /// Returns a number that changes after each pause without confirmations ([`PAUSE`]). When the number has changed,
    /// each connection has to prove again that the session of its client is still on this node.
    pub(crate) fn resumed(&self) -> u64 {
        self.resumed_at.load(Ordering::Acquire)
    }

    /// Requests confirmations as long as messages need them, until `stop`. `routes` is the Raft group of the
    /// subscription routes.
    pub(crate) async fn run(self: Arc<Self>, routes: Arc<dyn RangeClient>, node: Arc<Node>, stop: CancellationToken) {
        if !self.needed {
            return stop.cancelled().await;
        }
        let clock = Arc::clone(&node.clock);
        let mut repairs = Repairs::default();
        let mut requests: JoinSet<Option<Confirmed>> = JoinSet::new();
        let (mut last, mut interval) = (tokio::time::Instant::now(), EVERY);
        let mut next_look = last;
        loop {
            let wanted_at = self.wanted_at.load(Ordering::Relaxed);
            let linger = if self.confirmed_at.load(Ordering::Relaxed) < wanted_at { PERSIST } else { LINGER };
            let is_idle = self.ms(clock.now()).saturating_sub(wanted_at) > millis(linger);
            let has_room = requests.len() < REQUESTS_MAX;
            tokio::select! {
                () = stop.cancelled() => return,
                Some(request) = requests.join_next() => {
                    let Ok(Some(Confirmed { at, round_trip, lineages, resets })) = request else { continue };
                    interval = (round_trip / REQUESTS_PER_TRIP).clamp(EVERY, BOUND);
                    if node.conditions.has(Condition::NoLease) {
                        continue;
                    }
                    node.dist.leave_other_groups(&node.inbox.lineages());
                    repairs.read_claims(&node);
                    if repairs.are_done(&lineages) {
                        self.confirmed_resets.fetch_max(resets, Ordering::AcqRel);
                        self.confirm(at, round_trip);
                        continue;
                    }
                    // Earlier requests confirm nothing about the routes that are added now.
                    requests = JoinSet::new();
                    if repairs.must_wait(&*routes, &lineages).await {
                        tokio::time::sleep(BOUND).await;
                    } else if node.inbox.lineages() == lineages.sessions {
                        repairs.repair(&node, lineages).await;
                    }
                }
                Some(range) = repairs.answered() => {
                    requests = JoinSet::new();
                    let now = Lineages { routes: routes.lineage(), sessions: node.inbox.lineages() };
                    if repairs.must_wait(&*routes, &now).await {
                        repairs.postpone(range);
                    } else {
                        repairs.repair_range(&node, range).await;
                    }
                }
                // An idle node must repair the routes too, because the other nodes don't know of its recovery.
                () = tokio::time::sleep_until(next_look) => {
                    next_look = tokio::time::Instant::now() + LOOK_EVERY;
                    let now = Lineages { routes: routes.lineage(), sessions: node.inbox.lineages() };
                    node.dist.leave_other_groups(&now.sessions);
                    if repairs.notice(&now) || repairs.notice_claims(&node) {
                        // This also starts the requests.
                        self.is_confirmed(clock.now());
                    }
                    continue;
                }
                () = self.wanted.notified(), if has_room => {
                    if !requests.is_empty() && last.elapsed() < interval {
                        continue;
                    }
                }
                () = tokio::time::sleep_until(last + interval), if has_room && !is_idle => {}
            }
            last = tokio::time::Instant::now();
            let (at, resets) = (self.ms(clock.now()), self.resets.count());
            base_task::critical("confirmation request")
                .spawn_in(&mut requests, request(at, resets, last, Arc::clone(&routes), Arc::clone(&node.inbox)));
        }
    }

    /// Records a confirmation that was requested at the time `at`. A very late one ends a pause too: after a short cut
    /// of the network, all requests are answered without a gap.
    fn confirm(&self, at: u64, round_trip: Duration) {
        if at.saturating_sub(self.confirmed_at.load(Ordering::Acquire)) > millis(PAUSE) || round_trip > self.timeout {
            // `resumed_at` is stored first, so that a connection which sees the new confirmation also sees the pause.
            self.resumed_at.fetch_max(at, Ordering::AcqRel);
        }
        self.confirmed_at.fetch_max(at, Ordering::AcqRel);
        self.confirmed.notify_waiters();
    }
}

/// Requests one confirmation: waits until this node knows everything that the Raft groups of the subscription routes
/// and of the persistent sessions had committed when the request began. Leaves out the sessions if they are spread over
/// several ranges. Returns `None` if the leader of a Raft group can't be reached. Also returns `None` if a Raft group
/// was recovered without a majority meanwhile, because it may lack data.
async fn request(
    at: u64,
    resets: u64,
    began: tokio::time::Instant,
    routes: Arc<dyn RangeClient>,
    inboxes: Arc<InboxStore>,
) -> Option<Confirmed> {
    // A node that has just started may not know yet whether there is a single range.
    inboxes.until_divided().await;
    let is_spread = inboxes.is_spread();
    let lineages = || Lineages { routes: routes.lineage(), sessions: inboxes.lineages() };
    let before = lineages();
    let sessions = async { if is_spread { Ok(()) } else { inboxes.linearize().await } };
    let confirmed = tokio::join!(routes.linearize(), sessions);
    let after = lineages();
    let is_same = if is_spread { before.routes == after.routes } else { before == after };
    let is_whole = matches!(confirmed, (Ok(()), Ok(()))) && is_same;
    is_whole.then(|| Confirmed { at, round_trip: began.elapsed(), lineages: before, resets })
}

impl Node {
    /// Waits until this node knows all subscription routes that were committed [`BOUND`] before the call.
    pub async fn confirm_routes(&self) -> Result<(), InboxError> {
        let confirmed = tokio::time::timeout(FRESH_WAIT, self.confirmation.wait(&*self.clock, self.clock.now())).await;
        let cause = || "no leader confirmed that this node knows all subscription routes".to_owned();
        confirmed.map_err(|_| InboxError::Unavailable { cause: cause() })
    }

    /// Checks that the routes of a persistent session may be changed. `lineage` is the Raft group that had the session
    /// before the caller read or changed it. Waits only if that group or the route store is a recovered one.
    ///
    /// When a recovery is undone during the operation, the quorum's route store must not get the routes of a recovered
    /// session (P1). Its return calls for a repair, so there is no new confirmation until the sessions have returned.
    pub async fn confirm_lineage(&self, inbox: &ClientKey, lineage: Option<RangeId>) -> Result<(), InboxError> {
        let mut groups = lineage.into_iter().chain(self.inbox.lineage_of(inbox));
        let is_recovered = |group: &RangeId| group.recovered_at().is_some();
        let (recovered, routes) = (groups.find(is_recovered), self.dist.lineage());
        if recovered.or(routes.filter(is_recovered)).is_none() {
            return Ok(());
        }
        let next = Box::pin(tokio::time::timeout(FRESH_WAIT, self.confirmation.wait_for_next(&*self.clock)));
        if next.await.is_ok()
            && self.inbox.lineage_of(inbox).filter(is_recovered) == recovered
            && self.dist.lineage() == routes
        {
            return Ok(());
        }
        Err(InboxError::Unavailable {
            cause: "a recovery of the routes or sessions is unconfirmed or undone".to_owned(),
        })
    }

    /// Returns false only if the leader of its range confirms that a client has no stored session.
    pub(crate) async fn may_have_session(&self, inbox: &ClientKey) -> bool {
        let is_known = || self.inbox.incarnation(inbox).is_some();
        let caught_up = self.inbox.linearize_range(self.inbox.number_of(inbox));
        is_known()
            || !matches!(tokio::time::timeout(self.confirmation.timeout(), caught_up).await, Ok(Ok(())))
            || is_known()
    }

    /// Waits until this node knows to whom a persistent session belonged when the function was called. If all sessions
    /// are in one range, a confirmation proves this already, and the function returns at once.
    pub(crate) async fn learn_owner(&self, inbox: &ClientKey) {
        while self.inbox.is_spread() && self.inbox.linearize_range(self.inbox.number_of(inbox)).await.is_err() {
            tokio::time::sleep(EVERY).await;
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX - 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_kv_api::Coproc;
    use base_kv_api::testing::MemSpace;
    use base_types::{Incarnation, NodeId, NodeRun};
    use dist_worker::DistCoproc;

    #[test]
    fn a_confirmation_covers_earlier_messages_and_while_it_is_fresh_later_ones() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let fresh = Confirmation::new(start, true, 1, Resets::default());
        assert!(!fresh.covers(at(1), at(1)));
        fresh.confirm(fresh.ms(at(100)), Duration::ZERO);
        assert!(fresh.covers(at(120), at(120)), "within the bound");
        // The leader is far away, so the confirmation comes late.
        assert!(fresh.covers(at(500), at(90)));
        assert!(!fresh.covers(at(500), at(110)));
        fresh.confirm(fresh.ms(at(60)), Duration::ZERO);
        assert!(fresh.covers(at(500), at(90)), "an older confirmation that comes later changes nothing");
    }

    #[test]
    fn a_confirmation_does_not_cover_the_empty_routes_of_a_new_replica() {
        let run = NodeRun { node: NodeId(1), incarnation: Incarnation(1) };
        let (mut routes, index) = DistCoproc::new(run);
        let start = Instant::now();
        let confirmation = Confirmation::new(start, true, 1, index.resets());
        confirmation.confirm(confirmation.ms(start), Duration::ZERO);
        assert!(confirmation.covers(start, start));
        routes.reset(&MemSpace::default()).unwrap();
        assert!(!confirmation.covers(start, start));
    }

    #[test]
    fn a_confirmation_lapses_as_soon_as_its_replica_of_the_routes_is_archived() {
        let run = NodeRun { node: NodeId(1), incarnation: Incarnation(1) };
        let (mut routes, index) = DistCoproc::new(run);
        let start = Instant::now();
        let confirmation = Confirmation::new(start, true, 1, index.resets());
        confirmation.confirm(confirmation.ms(start), Duration::ZERO);
        assert!(confirmation.covers_delivery(start));
        routes.on_archived();
        assert!(!confirmation.covers_delivery(start));
    }

    #[test]
    fn a_confirmation_may_take_longer_than_a_second_if_the_nodes_are_far_apart() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        for (timing_factor, covers) in [(1, false), (3, true)] {
            let confirmation = Confirmation::new(start, true, timing_factor, Resets::default());
            confirmation.confirm(confirmation.ms(at(100)), Duration::ZERO);
            assert_eq!(confirmation.covers(at(1_200), at(90)), covers);
        }
    }

    #[test]
    fn a_confirmation_that_took_longer_than_a_client_waits_ends_a_pause() {
        let confirmation = Confirmation::new(Instant::now(), true, 1, Resets::default());
        confirmation.confirm(20, CLIENT_TIMEOUT);
        assert_eq!(confirmation.resumed(), 0);
        confirmation.confirm(40, CLIENT_TIMEOUT + EVERY);
        assert_eq!(confirmation.resumed(), 40);
    }

    #[test]
    fn a_confirmation_from_before_a_pause_covers_nothing_after_it() {
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        let fresh = Confirmation::new(start, true, 1, Resets::default());
        fresh.confirm(fresh.ms(at(100)), Duration::ZERO);
        let resumed = fresh.resumed();
        // The process is stopped here. A request from before ends when the process continues.
        fresh.confirm(fresh.ms(at(150)), Duration::ZERO);
        assert!(!fresh.covers(at(10_000), at(90)), "the publisher may have continued on another node");
        fresh.confirm(fresh.ms(at(10_001)), Duration::ZERO);
        assert!(fresh.covers(at(10_010), at(90)));
        assert!(fresh.resumed() > resumed, "each connection has to prove that its session is still here");
    }
}
