//! Delays messages until the [gate](crate::delivery::gate) is open: no condition blocks them, and there is a
//! *confirmation* that this node knows all subscription routes. Jobs of shared subscriptions may also wait for the
//! answers of members on other nodes.

use super::connection::Conn;
use super::publish::Published;
use super::{Moment, Shard};
use crate::delivery::confirmation::FRESH_WAIT;
use crate::delivery::gate::{Closed, Entrance, Pass};
use crate::delivery::stalls::Stalls;
use crate::records::counters;
use base_types::{QoS, TopicName};
use inbox_api::{SessionVersion, WillFate};
use management::Condition;
use mqtt_auth::Ruling;
use mqtt_codec::ReasonCode;
use mqtt_session::{Event, PublishOutcome};
use std::cell::RefCell;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tracing::debug;

/// Maximum number of QoS 0 messages of a connection that wait for an overdue confirmation. Further ones are dropped.
/// Until it is overdue, back pressure limits their number, because an idle node waits in a healthy cluster too.
const UNROUTED_MAX: usize = 256;
/// Maximum number of messages in one question to the members of shared subscriptions.
const ASKED_MAX: usize = 1024;
/// Maximum time for which DISCONNECT waits behind messages. Until it is handled, a failure would publish the will.
const DISCONNECT_WAITS: Duration = if cfg!(test) { FRESH_WAIT } else { Duration::from_millis(250) };

/// Messages of one connection that wait for a confirmation.
#[derive(Default)]
pub(super) struct Unrouted {
    /// The messages, each with the time of its arrival.
    messages: VecDeque<(Instant, Published)>,
    /// Number of messages for each topic.
    topics: HashMap<TopicName, usize>,
}

impl Unrouted {
    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Returns when the first message arrived.
    fn since(&self) -> Option<Instant> {
        self.messages.front().map(|(since, _)| *since)
    }

    fn push(&mut self, now: Instant, next: Published) {
        *self.topics.entry(next.message.topic.clone()).or_default() += 1;
        self.messages.push_back((now, next));
    }

    /// Removes up to `max` of the first messages, as long as `is_due` accepts the time of their arrival.
    fn take_while(
        &mut self,
        now: Instant,
        stalls: &Stalls,
        max: usize,
        is_due: impl Fn(Instant) -> bool,
    ) -> Vec<Published> {
        let count = self.messages.iter().take(max).take_while(|(since, _)| is_due(*since)).count();
        let timed = |(since, next): (Instant, Published)| match next.op {
            Some(_) if !stalls.has_stalled(since, now) => next,
            _ => Published { waited: now.saturating_duration_since(since), ..next },
        };
        let taken: Vec<_> = self.messages.drain(..count).map(timed).collect();
        if self.is_empty() {
            // An empty queue keeps no memory.
            *self = Self::default();
            return taken;
        }
        for next in &taken {
            match self.topics.entry(next.message.topic.clone()) {
                Entry::Occupied(last) if *last.get() == 1 => _ = last.remove(),
                entry => _ = entry.and_modify(|count| *count -= 1),
            }
        }
        taken
    }
}

impl Conn {
    /// Lets DISCONNECT end the connection although messages still wait.
    pub(super) fn allow_disconnect(&mut self) {
        if let Some(rare) = &mut self.rare {
            rare.publishing.is_slow = true;
        }
        self.wake_if_needed();
    }

    /// Returns whether DISCONNECT must wait for earlier messages. Many clients send it without waiting for PUBACK.
    pub(super) fn delays_disconnect(&self) -> bool {
        self.publishing().is_some_and(|publishing| !publishing.unrouted.is_empty() && !publishing.is_slow)
    }

    pub(super) fn has_unrouted(&self) -> bool {
        self.publishing().is_some_and(|publishing| !publishing.unrouted.is_empty())
    }

    /// Returns whether a message with QoS 0 waits for a confirmation or a service. Only those are still routed after
    /// their connection has ended.
    fn has_waiting_qos_0(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| {
            let unrouted = rare.publishing.unrouted.messages.iter().map(|(_, next)| next);
            unrouted.chain(rare.asking.messages()).any(|next| next.op.is_none())
        })
    }

    /// Returns a receiver that completes when no message with QoS 0 waits any more, or `None` if none does. If the
    /// will waits too, `will` is the version with which the connection has stored it.
    pub(super) fn when_routed(&mut self, will: Option<SessionVersion>) -> Option<oneshot::Receiver<()>> {
        self.has_waiting_qos_0().then(|| {
            let (routed, receiver) = oneshot::channel();
            self.rare().publishing.routed = Some((will, routed));
            receiver
        })
    }

    /// Ends the wait of [`Self::when_routed`], unless a message with QoS 0 still waits.
    pub(super) fn notify_if_routed(&mut self) {
        if !self.has_waiting_qos_0() {
            self.rare().publishing.routed = None;
        }
    }
}

impl Shard {
    /// Returns a pass for messages of a client that arrived at `since`. Also requests the next confirmation.
    #[inline]
    pub(super) fn pass(&self, conn: &Conn, now: Instant, since: Instant) -> Pass {
        self.node.pass(Entrance::Mqtt, &conn.identity.tenant, now, since).of_generation(conn.identity.generation())
    }

    /// Returns whether messages must wait although the gate is open: behind earlier ones, or because there was no
    /// confirmation for some time. This process may have been suspended, and the client may be on another node now.
    pub(super) fn must_wait(&self, conn: &Conn) -> bool {
        conn.attachment.verified != self.node.confirmation.resumed() || conn.has_unrouted()
    }

    /// Returns whether other nodes must be asked about their members first. This is so for jobs whose delivery may be
    /// [deferred](super::deferred), which nothing could take back any more.
    pub(super) fn must_ask_members<'a>(
        &self,
        conn: &Conn,
        mut messages: impl Iterator<Item = &'a Published> + Clone,
    ) -> bool {
        let has_members =
            |next: &Published| !self.node.members_to_ask(&conn.identity.tenant.id, &next.message).is_empty();
        self.node.other_nodes.is_in_cluster()
            && (conn.publishing().is_some_and(|it| it.deferred > 0)
                || messages.clone().any(|next| next.inbound.is_some()))
            && messages.any(has_members)
    }

    /// Asks the members for the first waiting messages, if that is necessary. Returns how many may be routed.
    async fn ask_members(&self, conn: &RefCell<Conn>) -> usize {
        let (tenant, jobs) = {
            let conn = conn.borrow();
            let waiting = conn.publishing().into_iter().flat_map(|it| &it.unrouted.messages).map(|(_, next)| next);
            if !self.must_ask_members(&conn, waiting.clone()) {
                return waiting.count();
            }
            let jobs: Vec<_> = waiting.take(ASKED_MAX).map(|next| Arc::clone(&next.message)).collect();
            (conn.identity.tenant.id.clone(), jobs)
        };
        let answers = self.node.ask_members(&tenant, &jobs).await;
        for (_, next) in conn.borrow_mut().rare().publishing.unrouted.messages.iter_mut().take(jobs.len()) {
            next.unwilling = answers.get(&next.message.topic).cloned().unwrap_or_default();
        }
        jobs.len()
    }

    /// Moves messages out of `published` that must wait for a confirmation: those that must not be lost, retained
    /// ones, and those that would overtake an earlier message to the same topic. All wait if the node knows that its
    /// users and rules are stale.
    pub(super) fn wait_for_routes(
        self: &Rc<Self>,
        conn: &Rc<RefCell<Conn>>,
        now: Instant,
        published: &mut Vec<Published>,
    ) {
        let mut conn_ref = conn.borrow_mut();
        let all_wait = self.must_ask_owner(&conn_ref) || self.node.conditions.has(Condition::AccessUnknown);
        // A denied message waits too if it gets an answer, because the rules of this node may be stale.
        // With stale rules, a retained message would outlast the revocation of its publisher.
        let needs_routes = |next: &Published| {
            next.message.qos > QoS::AtMostOnce || (all_wait || next.message.retain) && next.is_allowed()
        };
        let is_first = !conn_ref.has_unrouted();
        if is_first && !published.iter().any(needs_routes) {
            return;
        }
        let (me, unrouted) = (conn_ref.me, &mut conn_ref.rare().publishing.unrouted);
        let waited = unrouted.since().map(|since| now.saturating_duration_since(since));
        let is_overdue = waited.is_some_and(|waited| waited > self.node.confirmation.timeout());
        for next in std::mem::take(published) {
            let message = &next.message;
            let waits = needs_routes(&next) || next.is_allowed() && unrouted.topics.contains_key(&message.topic);
            if !waits {
                published.push(next);
            } else if next.op.is_some() || !is_overdue || unrouted.messages.len() < UNROUTED_MAX {
                // QoS 1 and 2 are limited by what the client may have unacknowledged. QoS 0 has no such limit.
                self.node.unrouted.enter(message.cost());
                unrouted.push(now, next);
            } else {
                self.count_dropped(counters::UNAVAILABLE, 1);
            }
        }
        if is_first && !unrouted.is_empty() {
            conn_ref.rare().publishing.is_slow = false;
            self.spawn_for(me, Rc::clone(self).route_when_fresh(Rc::clone(conn)));
        }
    }

    /// Routes waiting messages, each as soon as a confirmation covers it. Refuses them if there is none in time.
    async fn route_when_fresh(self: Rc<Self>, conn: Rc<RefCell<Conn>>) {
        loop {
            let first = conn.borrow().publishing().and_then(|it| it.unrouted.since());
            let Some(first) = first else { return };
            let ready = self.node.late.watch(self.until_fresh(&conn, first)).await;
            let fresh = ready.is_some();
            let at = self.moment();
            let pass = self.pass(&conn.borrow(), at.now, first);
            let (waited, is_last) = {
                let mut conn = conn.borrow_mut();
                let unrouted = &mut conn.rare().publishing.unrouted;
                let covered = |since| !fresh || pass.closed().is_none() && self.node.confirmation.covers(at.now, since);
                let waited = unrouted.take_while(at.now, &self.node.stalls, ready.unwrap_or(usize::MAX), covered);
                waited.iter().for_each(|next| self.node.unrouted.leave(next.message.cost()));
                (waited, unrouted.is_empty())
            };
            self.route_waited(
                &conn,
                at,
                if fresh { Ok(pass) } else { Err(pass.closed().unwrap_or(Closed::Unconfirmed)) },
                waited,
            );
            if is_last {
                // A will, SUBSCRIBE or DISCONNECT may have waited for these messages.
                conn.borrow_mut().notify_if_routed();
                conn.borrow_mut().wake_if_needed();
                return;
            }
        }
    }

    /// Waits until messages that arrived at `since` may be routed. Returns the maximum number to route, or `None` after
    /// [`FRESH_WAIT`].
    async fn until_fresh(&self, conn: &RefCell<Conn>, since: Instant) -> Option<usize> {
        let mut fresh = pin!(timeout(FRESH_WAIT, async {
            self.node.until_open(Entrance::Mqtt, since).await;
            let ready = self.ask_members(conn).await;
            // The confirmation may have expired while a node did not answer.
            self.node.until_open(Entrance::Mqtt, since).await;
            self.ask_owner(conn).await;
            ready
        }));
        if let Ok(fresh) = timeout(DISCONNECT_WAITS, &mut fresh).await {
            return fresh.ok();
        }
        conn.borrow_mut().allow_disconnect();
        fresh.await.ok()
    }

    fn route_waited(
        self: &Rc<Self>,
        conn: &Rc<RefCell<Conn>>,
        at: Moment,
        pass: Result<Pass, Closed>,
        mut waited: Vec<Published>,
    ) {
        if pass.is_ok() {
            self.authorize_again(conn, &mut waited);
        }
        if !conn.borrow().is_open() || !conn.borrow().session.is_connected() {
            // Messages with QoS 1 and 2 are not acknowledged, so the client sends them again. Without the session, a
            // repeated QoS 2 message could not be recognized. A client that publishes with QoS 0 may disconnect at
            // once.
            waited.retain(|next| next.op.is_none());
            if self.is_overtaken(&conn.borrow()) {
                // The store keeps a retained message from replacing a newer one.
                let before = waited.len();
                waited.retain(|next| next.message.retain);
                self.count_dropped(counters::UNAVAILABLE, (before - waited.len()) as u64);
            }
            if waited.is_empty() {
                return;
            }
        }
        let closed = match pass {
            Ok(pass) => return self.route_as_owner(conn, at, pass, waited),
            Err(closed) => closed,
        };
        debug!(client = ?conn.borrow().session.client_id(), count = waited.len(), "refused messages of a client: {closed}");
        let count = waited.len();
        let refused: Vec<_> = waited.into_iter().filter_map(|next| next.op).collect();
        self.count_dropped(counters::UNAVAILABLE, (count - refused.len()) as u64);
        let outcome = PublishOutcome::Failed(ReasonCode::ServerBusy);
        self.dispatch_all(conn, at, refused.into_iter().map(|op| Event::PublishDone(op, outcome)));
    }

    /// Applies the current users, rules, bans and settings to messages that have waited for a confirmation or a
    /// service. Their connection may have ended meanwhile.
    pub(super) fn authorize_again(self: &Rc<Self>, conn: &Rc<RefCell<Conn>>, waited: &mut [Published]) {
        self.node.refresh_access();
        if self.is_shut_out(&mut conn.borrow_mut()) {
            waited.iter_mut().for_each(|next| next.ruling = Ruling::Denied);
            // The client leaves before it gets an answer, so it keeps its messages with QoS 1 and 2.
            let reason = self.reason_to_leave(&mut conn.borrow_mut());
            if let Some(reason) = reason {
                self.dispatch_to(conn, Event::Disconnect { reason, will: WillFate::Discard });
            }
            return;
        }
        let mut conn = conn.borrow_mut();
        for Published { message, ruling, .. } in waited {
            if !conn.identity.permissions(&self.node.access).may_publish(&message.topic, message.qos, message.retain) {
                *ruling = Ruling::Denied;
            } else if *ruling == Ruling::Denied && conn.may_publish(message) == Some(Ruling::Allowed) {
                *ruling = Ruling::Allowed;
            }
        }
    }

    /// Returns whether a client could no longer connect.
    fn is_shut_out(&self, conn: &mut Conn) -> bool {
        self.find_ban(conn, None).is_some()
            || conn.has_revoked_certificate()
            || conn.identity.has_lost_tenant()
            || !conn.identity.permissions(&self.node.access).may_connect()
    }

    /// Routes messages unless another connection has taken over the session. The new connection is then responsible for
    /// the messages of the client.
    pub(super) fn route_as_owner(
        self: &Rc<Self>,
        conn: &Rc<RefCell<Conn>>,
        at: Moment,
        pass: Pass,
        published: Vec<Published>,
    ) {
        if self.is_owner(conn) {
            self.route_now(conn, at, pass, published);
        } else {
            // Messages with QoS 1 and 2 are not lost: the client sends them again.
            let lost = published.iter().filter(|next| next.op.is_none()).count();
            self.count_dropped(counters::UNAVAILABLE, lost as u64);
        }
    }

    /// Returns whether only the leader of a session's range can tell whether the connection still owns the session.
    /// This is so after a pause without confirmations, if the sessions are spread over several ranges.
    fn must_ask_owner(&self, conn: &Conn) -> bool {
        conn.attachment.verified != self.node.confirmation.resumed()
            && self.node.inbox.is_spread()
            && conn.inbox().is_some()
    }

    /// Asks the leader of a session's range whether the connection still owns the session, if that is necessary.
    async fn ask_owner(&self, conn: &RefCell<Conn>) {
        loop {
            let (resumed, began) = (self.node.confirmation.resumed(), self.node.clock.now());
            let owned = Some(conn.borrow()).filter(|conn| self.must_ask_owner(conn)).and_then(|conn| conn.inbox());
            let Some((inbox, version)) = owned else { return };
            self.node.learn_owner(&inbox).await;
            // The client waits at least that long before it continues on another node.
            let is_quick = self.node.clock.now().saturating_duration_since(began) < self.node.confirmation.timeout();
            // Without another pause, this node has followed the changes of the sessions since the answer.
            if is_quick || resumed == self.node.confirmation.resumed() {
                // Otherwise `is_owner` ends the connection.
                if self.node.inbox.owns(&inbox, version) {
                    conn.borrow_mut().attachment.verified = resumed;
                }
                return;
            }
        }
    }

    /// Returns whether a connection still owns its session, and ends the connection if not. This is checked once after
    /// each pause without confirmations, for example because this process was suspended.
    fn is_owner(self: &Rc<Self>, conn: &Rc<RefCell<Conn>>) -> bool {
        let resumed = self.node.confirmation.resumed();
        let owns = {
            let mut conn = conn.borrow_mut();
            if conn.attachment.verified == resumed {
                return true;
            }
            let owns = conn.inbox().is_none_or(|(inbox, version)| self.node.inbox.owns(&inbox, version));
            if owns && self.must_ask_owner(&conn) {
                // The messages that matter wait for `ask_owner`.
                return true;
            }
            conn.attachment.verified = resumed;
            owns
        };
        if !owns {
            let reason = ReasonCode::SessionTakenOver;
            self.dispatch_to(conn, Event::Disconnect { reason, will: WillFate::Discard });
        }
        owns
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{Cluster, Device, clean, publish, until};
    use base_types::QoS;
    use bytes::Bytes;
    use mqtt_codec::{Disconnect, Packet, Publish, Version};
    use std::sync::atomic::Ordering;
    use std::time::Duration;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_without_a_confirmation_stops_reading_only_from_clients_whose_messages_wait() {
        let cluster = Cluster::start(2).await;
        let member = &cluster.members[0];
        let mut other = cluster.connect(0, clean(Version::V5, "other")).await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        member.to_inboxes.is_electing.store(true, Ordering::Relaxed);
        until("the confirmation is outdated", || !member.node.confirmation.is_confirmed(member.node.clock.now())).await;
        let large = |id| Publish { payload: Bytes::from(vec![0; 200_000]), ..publish("t", "", QoS::AtLeastOnce, id) };
        let sending = tokio::spawn(async move {
            for id in 1..=180 {
                publisher.send(Packet::Publish(large(id))).await;
            }
            publisher
        });
        until("the waiting messages fill their memory", || member.node.unrouted.is_high()).await;
        for _ in 0..50 {
            other.send(Packet::PingReq).await;
            assert_eq!(other.answer().await, Some(Packet::PingResp));
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert!(!sending.is_finished(), "the node has read 36 MB");
        member.to_inboxes.is_electing.store(false, Ordering::Relaxed);
        assert!(matches!(sending.await.unwrap().answer().await, Some(Packet::PubAck(_))));
    }

    /// Returns a subscriber of the topic `t` and a publisher, on a node that gets no confirmation during an election.
    async fn unconfirmed_clients(cluster: &Cluster) -> (Device, Device) {
        let member = &cluster.members[0];
        let mut subscriber = cluster.connect(0, clean(Version::V5, "subscriber")).await;
        subscriber.subscribe("t", QoS::AtMostOnce).await;
        let publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        member.to_inboxes.is_electing.store(true, Ordering::Relaxed);
        until("the confirmation is outdated", || !member.node.confirmation.is_confirmed(member.node.clock.now())).await;
        (subscriber, publisher)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_message_is_delivered_although_disconnect_follows_before_a_confirmation() {
        let cluster = Cluster::start(2).await;
        let (mut subscriber, mut publisher) = unconfirmed_clients(&cluster).await;
        let messages = [publish("t", "first", QoS::AtLeastOnce, 1), publish("t", "second", QoS::AtMostOnce, 0)];
        let end = [Packet::PingReq, Packet::Disconnect(Disconnect::default())];
        publisher.send_together(messages.into_iter().map(Packet::Publish).chain(end)).await;
        assert_eq!(publisher.answer().await, Some(Packet::PingResp));
        drop(publisher);
        cluster.members[0].to_inboxes.is_electing.store(false, Ordering::Relaxed);
        assert_eq!(subscriber.payload().await, "first");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_burst_with_qos_0_survives_a_short_wait_for_a_confirmation() {
        // Between distant nodes, the wait still counts as short if the shard stalls while it reads the burst.
        let cluster = Cluster::start_distant(2, 20).await;
        let (mut subscriber, mut publisher) = unconfirmed_clients(&cluster).await;
        let mut messages = vec![publish("t", "x", QoS::AtLeastOnce, 1)];
        messages.resize(super::UNROUTED_MAX + 1, publish("t", "x", QoS::AtMostOnce, 0));
        publisher.send_together(messages.into_iter().map(Packet::Publish).chain([Packet::PingReq])).await;
        assert_eq!(publisher.answer().await, Some(Packet::PingResp));
        cluster.members[0].to_inboxes.is_electing.store(false, Ordering::Relaxed);
        for _ in 0..=super::UNROUTED_MAX {
            assert_eq!(subscriber.payload().await, "x");
        }
    }
}
