//! Divides the time of a shard between its tenants, and between the busy connections of each tenant.
//!
//! A connection that has more to read than it may handle at once waits in a list of its tenant's [`Share`]. In each
//! round, the task in `flush.rs` calls a few of them and polls the sockets. So a ping or a login never waits for all
//! connections that flood.
//!
//! While several tenants have clients, each may also use only [`TURN`] in each round (deficit round robin). A tenant
//! with time left reads at once. The connections of the others wait in the lists. Connections before their login count
//! as one more tenant.
//!
//! Back pressure stops only PUBLISH packets. A connection waits for it once such a packet is its next one.

use super::Shard;
use super::connection::Conn;
use super::flush::Unwritten;
use super::hand_over::HandedOver;
use crate::delivery::live::SessionRef;
use crate::tenants::Tenant;
use base_types::TenantId;
use std::cell::{Cell, RefCell};
use std::collections::{HashMap, VecDeque};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time that a tenant gets in each round.
pub(super) const TURN: Duration = Duration::from_micros(300);
/// Maximum time that a tenant has to make up for. A longer step usually means that the thread was not running.
const DEBT_MAX: Duration = Duration::from_millis(2);
/// Number of waiting connections that are called in each round while tenants don't compete.
const CALLS_PER_ROUND: usize = 2;
/// Interval at which a shard checks whether publishers must still wait for back pressure.
const STALL_CHECK: Duration = Duration::from_millis(1);

/// Maximum weight of the messages that are routed in one step, see [`crate::tenants::backlog::weight`].
const BATCH_WEIGHT: u64 = 16 * 1024;
/// The same while tenants compete, and the maximum number of these messages. The weight of a message is known only
/// afterwards, so that of the connection's last messages counts.
const SHORT_BATCH_WEIGHT: u64 = 1536;
const SHORT_BATCH: u64 = 192;

/// Work that a shard has for one tenant.
pub(super) struct Share {
    pub(super) tenant: Arc<Tenant>,
    /// Time that the tenant has used beyond the turns of earlier rounds.
    used: Cell<Duration>,
    /// Waiting connections whose next packet is a PUBLISH, and the other ones.
    publishers: RefCell<VecDeque<SessionRef>>,
    others: RefCell<VecDeque<SessionRef>>,
    /// Whether the last connection that was called was a publisher. The two lists take turns.
    has_called_publisher: Cell<bool>,
    /// Whether the publishers wait for back pressure.
    is_stalled: Cell<bool>,
    /// Whether the share is on the list for the next round.
    pub(super) is_listed: Cell<bool>,
    pub(super) output: Unwritten,
    pub(super) handed_over: RefCell<HandedOver>,
}

impl Share {
    fn new(tenant: Arc<Tenant>) -> Rc<Self> {
        let (used, publishers, others, has_called_publisher, is_stalled, is_listed, output, handed_over) =
            Default::default();
        Rc::new(Self {
            tenant,
            used,
            publishers,
            others,
            has_called_publisher,
            is_stalled,
            is_listed,
            output,
            handed_over,
        })
    }

    pub(super) fn begin_round(&self) {
        self.used.set(self.used.get().saturating_sub(TURN));
    }

    pub(super) fn has_time(&self) -> bool {
        self.used.get() < TURN
    }

    /// Returns whether connections wait only for their turn.
    pub(super) fn has_waiting(&self) -> bool {
        !self.others.borrow().is_empty() || !self.is_stalled.get() && !self.publishers.borrow().is_empty()
    }

    fn may_read(&self) -> bool {
        self.has_time() && !self.output.is_interrupted()
    }
}

/// Shares of all tenants with connections on a shard.
pub(super) struct Shares {
    /// Share of the connections before their login.
    pub(super) guests: Rc<Share>,
    tenants: RefCell<HashMap<TenantId, Weak<Share>>>,
    /// Shares with work for the next round.
    pub(super) listed: RefCell<Vec<Rc<Share>>>,
    /// Shares that are listed again when the next timer fires.
    pub(super) later: RefCell<Vec<Rc<Share>>>,
}

impl Shares {
    pub(super) fn new(default: &Arc<Tenant>) -> Self {
        let (tenants, listed, later) = Default::default();
        Self { guests: Share::new(Arc::clone(default)), tenants, listed, later }
    }

    pub(super) fn of(&self, tenant: &Arc<Tenant>) -> Rc<Share> {
        let mut tenants = self.tenants.borrow_mut();
        if let Some(share) = tenants.get(&tenant.id).and_then(Weak::upgrade) {
            return share;
        }
        // Before the map grows, so that the time for each new tenant is constant on average.
        if tenants.len() == tenants.capacity() {
            tenants.retain(|_, share| share.strong_count() > 0);
            let used = tenants.len();
            tenants.reserve(used);
        }
        let share = Share::new(Arc::clone(tenant));
        tenants.insert(tenant.id.clone(), Rc::downgrade(&share));
        share
    }
}

/// Place of a connection in the turns of its shard.
pub(super) struct Turn {
    pub(super) share: Rc<Share>,
    state: State,
    /// Average weight of the last messages of the client.
    weight: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Free,
    /// The connection is in a list of its share.
    Waiting,
    /// The connection was taken from the list, and its task runs next.
    Called,
}

impl Turn {
    pub(super) fn new(share: Rc<Share>) -> Self {
        Self { share, state: State::Free, weight: SHORT_BATCH_WEIGHT as u32 }
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.state == State::Waiting
    }

    /// Returns whether the connection was called. It is called once for each time that it waits.
    pub(super) fn answer_call(&mut self) -> bool {
        let is_called = self.state == State::Called;
        if is_called {
            self.state = State::Free;
        }
        is_called
    }

    /// Returns whether a connection that was not called must let other connections or tenants go first.
    pub(super) fn is_behind_others(&self) -> bool {
        !self.share.may_read() || self.share.has_waiting()
    }

    /// Records the weight of messages that were routed together.
    pub(super) fn weigh(&mut self, weight: u64, messages: usize) {
        self.weight = u32::try_from(weight / messages.max(1) as u64).unwrap_or(u32::MAX).max(1);
    }
}

impl Shard {
    /// Returns the weight of the messages that may be read from the tenant's clients now.
    fn room(&self, share: &Share, now: Instant) -> u64 {
        if self.node.is_congested() {
            0
        } else if self.node.tenants.compete() {
            SHORT_BATCH_WEIGHT.min(share.tenant.commits.room(now)).min(share.tenant.deliveries.room(now))
        } else {
            BATCH_WEIGHT
        }
    }

    /// Returns the number of PUBLISH packets that a connection may handle in its next step.
    pub(super) fn batch_size(&self, turn: &Turn, is_called: bool, now: Instant) -> usize {
        // Publishers that wait for back pressure come first.
        let room = if turn.share.is_stalled.get() && !is_called { 0 } else { self.room(&turn.share, now) };
        let messages = room.div_ceil(turn.weight.into());
        (if room < BATCH_WEIGHT { messages.min(SHORT_BATCH) } else { messages }) as usize
    }

    /// Lets a connection wait until it is called. `keeps_place` is true if it was called, and could do nothing.
    pub(super) fn wait_for_turn(&self, conn: &mut Conn, keeps_place: bool) {
        conn.turn.state = State::Waiting;
        conn.input.packet_due = None;
        let share = &conn.turn.share;
        let list = if conn.input.begins_with_publish() { &share.publishers } else { &share.others };
        if keeps_place {
            list.borrow_mut().push_front(conn.me)
        } else {
            list.borrow_mut().push_back(conn.me)
        }
        self.list(share);
    }

    /// Makes sure that the next round looks at a share.
    pub(super) fn list(&self, share: &Rc<Share>) {
        if !share.is_listed.replace(true) {
            self.shares.listed.borrow_mut().push(Rc::clone(share));
            self.wake_flusher();
        }
    }

    /// Calls the connections of a share for one round. Returns whether it has called any.
    pub(super) fn call_waiting(&self, share: &Rc<Share>, now: Instant) -> bool {
        // While tenants compete, each connection calls the next one until the turn is over.
        let calls = if self.node.tenants.compete() { 1 } else { CALLS_PER_ROUND };
        (0..calls).take_while(|_| self.call_next(share, now)).count() > 0
    }

    /// Calls the next waiting connection of a share, if one may read. Returns whether it did.
    pub(super) fn call_next(&self, share: &Rc<Share>, now: Instant) -> bool {
        while share.has_waiting() && share.may_read() {
            let has_publishers = !share.is_stalled.get() && !share.publishers.borrow().is_empty();
            let is_publisher =
                has_publishers && (!share.has_called_publisher.get() || share.others.borrow().is_empty());
            if is_publisher && self.room(share, now) == 0 {
                share.is_stalled.set(true);
                self.list_later(share, now);
                continue;
            }
            share.has_called_publisher.set(is_publisher);
            let next = if is_publisher { &share.publishers } else { &share.others }.borrow_mut().pop_front();
            if let Some(conn) = next.and_then(|session| self.find(session)) {
                let mut conn = conn.borrow_mut();
                conn.turn.state = State::Called;
                conn.wake();
                return true;
            }
        }
        false
    }

    /// Counts the time since `since` as used by a tenant. Returns the current time.
    pub(super) fn charge(&self, share: &Share, since: Instant) -> Instant {
        let now = self.node.clock.now();
        let took = now.saturating_duration_since(since);
        share.used.set((share.used.get() + took).min(TURN + DEBT_MAX));
        share.tenant.meter.of_shard(self.index).busy_nanos.add(u64::try_from(took.as_nanos()).unwrap_or(0));
        now
    }

    /// Makes sure that a round looks at a share soon.
    pub(super) fn list_later(&self, share: &Rc<Share>, now: Instant) {
        let mut later = self.shares.later.borrow_mut();
        if later.is_empty() {
            self.timers.set(now + STALL_CHECK, None);
        }
        if later.last().is_none_or(|last| !Rc::ptr_eq(last, share)) {
            later.push(Rc::clone(share));
        }
    }

    /// Lets the next round check whether the publishers of a tenant must still wait for back pressure.
    pub(super) fn check_stalled(&self, share: &Rc<Share>) {
        if share.is_stalled.replace(false) {
            self.list(share);
        }
    }

    pub(super) fn list_postponed(&self) {
        for share in self.shares.later.take() {
            share.is_stalled.set(false);
            self.list(&share);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{Cluster, clean, persistent, publish};
    use base_types::QoS;
    use mqtt_codec::{Packet, Version};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn back_pressure_stops_messages_but_no_login_subscription_or_ping() {
        const TOO_MUCH: usize = 1 << 30;
        let cluster = Cluster::start(1).await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        cluster.members[0].node.open.enter(TOO_MUCH);
        publisher.send(Packet::Publish(publish("t", "waited", QoS::AtLeastOnce, 1))).await;

        let mut subscriber = cluster.connect(0, clean(Version::V5, "subscriber")).await;
        subscriber.subscribe("t", QoS::AtLeastOnce).await;
        subscriber.send(Packet::PingReq).await;
        assert_eq!(subscriber.answer().await, Some(Packet::PingResp));
        cluster.members[0].node.open.leave(TOO_MUCH);
        assert_eq!(subscriber.payload().await, "waited", "the message was routed only after the subscription");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_burst_that_takes_many_turns_arrives_whole_and_in_order() {
        // Nodes that are close together drop the messages for clean sessions if they stall for a second.
        let cluster = Cluster::start_distant(2, 20).await;
        cluster.members.iter().for_each(|member| member.node.tenants.set_connected_in_cluster(2));
        let mut subscribers = [
            cluster.connect(1, clean(Version::V4, "live")).await,
            cluster.connect(0, persistent(Version::V4, "stored")).await,
        ];
        for subscriber in &mut subscribers {
            subscriber.subscribe("t", QoS::AtLeastOnce).await;
        }
        let mut publisher = cluster.connect(0, clean(Version::V4, "publisher")).await;
        let burst: [Packet; 500] = std::array::from_fn(|at| {
            Packet::Publish(publish("t", at.to_string().leak(), QoS::AtLeastOnce, at as u16 + 1))
        });
        Box::pin(publisher.send_together(burst)).await;
        for subscriber in &mut subscribers {
            for number in 0..500 {
                assert_eq!(subscriber.payload().await, number.to_string());
            }
        }
    }
}
