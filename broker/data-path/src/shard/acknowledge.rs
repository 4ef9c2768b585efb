//! Acknowledges PUBLISH packets once their messages are committed, in the order in which the client sent them.

use super::connection::Conn;
use super::deferred::Deferred;
use super::outcome::{BUSY, Known, Outcome};
use super::unanswered::NO_SPACE;
use super::{Moment, Shard};
use crate::delivery::commits::{Commit, Commits};
use crate::delivery::publish::Dispatched;
use crate::delivery::remote::Unstored;
use crate::records::counters;
use crate::tenants::backlog::Load;
use base_types::Message;
use futures_util::FutureExt;
use mqtt_session::{Event, OpId, PublishOutcome};
use std::cell::RefCell;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

/// Message of a client that is being committed, and then acknowledged.
pub(super) struct Committing {
    /// Id of the PUBLISH whose outcome the MQTT session waits for; `None` for QoS 0.
    pub(super) op: Option<OpId>,
    /// Size of the message in bytes, as [`crate::delivery::node::OpenPublishes`] counts it.
    pub(super) bytes: usize,
    pub(super) dispatched: Dispatched,
    /// Data for the delivery to connected clients, if that has to wait for the commit.
    pub(super) deferred: Option<Box<Deferred>>,
    /// The message, if a trace that an operator watches may include it. After the commit, the trace shows where the
    /// message is stored.
    pub(super) traced: Option<Arc<Message>>,
    /// Place of this message and the earlier ones of its step in the backlog of the tenant.
    pub(super) load: Option<Box<Load>>,
    /// Keeps subscribers from getting an older retained message as a correction while this one is being stored.
    pub(super) unstored: Option<Arc<Unstored>>,
}

impl Shard {
    /// Passes the outcomes of messages that needed no commit to the MQTT session of the publisher. The session then
    /// acknowledges the messages.
    pub(super) fn acknowledge_now(
        self: &Rc<Self>,
        conn: &Rc<RefCell<Conn>>,
        at: Moment,
        outcomes: Vec<(OpId, PublishOutcome)>,
    ) {
        if !outcomes.is_empty() {
            self.dispatch_all(conn, at, outcomes.into_iter().map(|(op, outcome)| Event::PublishDone(op, outcome)));
        }
    }

    /// Acknowledges messages when they are committed. Starts a task for this unless the connection has one.
    pub(super) fn acknowledge_later(self: &Rc<Self>, conn: &Rc<RefCell<Conn>>, committing: Vec<Committing>) {
        if committing.is_empty() {
            return;
        }
        let mut conn_ref = conn.borrow_mut();
        let (me, publishing) = (conn_ref.me, &mut conn_ref.rare().publishing);
        if publishing.committing.is_empty() {
            publishing.committing = committing.into();
        } else {
            publishing.committing.extend(committing);
        }
        if !std::mem::replace(&mut publishing.is_committing, true) {
            self.spawn_for(me, Rc::clone(self).acknowledge_in_order(Rc::clone(conn)));
        }
    }

    async fn acknowledge_in_order(self: Rc<Self>, conn: Rc<RefCell<Conn>>) {
        // The session gets the outcomes of a log entry's messages together, before this task waits for anything.
        let (mut owner_checked, mut done) = (None, Vec::new());
        let pass_on = |done: &mut Vec<_>| {
            let (me, outcomes) = (conn.borrow().me, std::mem::take(done));
            self.find(me).inspect(|conn| self.acknowledge_now(conn, self.moment(), outcomes));
        };
        loop {
            let next = conn.borrow_mut().rare().publishing.committing.pop_front();
            let Some(Committing { op, bytes, dispatched, deferred, traced, load, unstored }) = next else {
                if !done.is_empty() {
                    pass_on(&mut done);
                    continue;
                }
                let mut conn = conn.borrow_mut();
                conn.rare().publishing.end_committing();
                // A SUBSCRIBE may have waited for these messages.
                conn.wake_if_needed();
                return;
            };
            let client = || conn.borrow().session.client_id().cloned();
            let mut outcome = Outcome::new(dispatched.receivers, dispatched.is_for_retaining);
            {
                let mut committed = pin!(outcome.wait_for(dispatched.commits, client));
                if deferred.is_some() || committed.as_mut().now_or_never().is_none() {
                    pass_on(&mut done);
                    self.node.late.watch(committed).await;
                }
            }
            if let Some(deferred) = deferred {
                let stored_id = deferred.retained_id();
                let rest = match outcome.known {
                    known if !outcome.is_accepted() => {
                        self.count_dropped(counters::UNAVAILABLE, deferred.missed_by(known));
                        Commits::default()
                    }
                    Known::Repeated => {
                        self.settle_repeated(*deferred).await.map(Commit::Retained).into_iter().collect()
                    }
                    _ => self.deliver_deferred(&conn, *deferred, &mut owner_checked).await,
                };
                conn.borrow_mut().rare().publishing.deferred -= 1;
                self.node.late.watch(outcome.wait_for(rest, client)).await;
                if let (PublishOutcome::Refused(_), Some(id)) = (outcome.for_publisher, stored_id)
                    && self.free(id).await.is_err()
                {
                    outcome.for_publisher = BUSY;
                }
            }
            drop(unstored);
            if let Some(message) = traced {
                let is_retained = outcome.is_retained && message.retain;
                self.trace_stored(&conn.borrow().identity.tenant.id, &message, outcome.inboxes, is_retained);
            }
            if outcome.for_publisher == BUSY {
                self.node.late.record_failure();
            }
            self.node.open.leave(bytes);
            if let Some(load) = load {
                drop(load);
                self.check_stalled(&conn.borrow().turn.share);
            }
            match op {
                Some(op) => {
                    if outcome.for_publisher == NO_SPACE {
                        self.lacks_space_for(&conn, None);
                    }
                    done.push((op, outcome.for_publisher));
                    if !outcome.is_accepted() {
                        pass_on(&mut done);
                    }
                }
                None if !outcome.is_counted && !outcome.is_accepted() => self.count_dropped(counters::UNAVAILABLE, 1),
                None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::records::counters;
    use crate::testing::{Cluster, Fate, clean, persistent, publish, until};
    use base_types::{QoS, TenantId};
    use management::model::TraceSearch;
    use mqtt_codec::{Packet, Publish, Version};
    use std::time::Instant;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_trace_shows_where_a_message_is_stored_before_it_is_acknowledged() {
        let cluster = Cluster::start(1).await;
        cluster.connect(0, persistent(Version::V5, "reader")).await.subscribe("queued/#", QoS::AtLeastOnce).await;
        let mut live = cluster.connect(0, clean(Version::V5, "live")).await;
        live.subscribe("#", QoS::AtLeastOnce).await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        let mut search = TraceSearch { client: Some("publisher".to_owned()), topic: None, after: None };
        let trace = &cluster.members[0].node.trace;
        search.after = Some(trace.ask(&TenantId::default(), &search, Instant::now()).unwrap().next);
        let retained = |topic, payload| Publish { retain: true, ..publish(topic, payload, QoS::AtLeastOnce, 1) };
        for (message, expected) in [
            (publish("live", "1", QoS::AtLeastOnce, 1), None),
            (publish("queued/1", "1", QoS::AtLeastOnce, 1), Some("stored in the queues of 1 persistent sessions")),
            (retained("kept", "1"), Some("stored as the retained message")),
            (retained("queued/2", "1"), Some("stored as the retained message, and queued for 1 persistent sessions")),
            (retained("kept", ""), Some("removed the retained message")),
        ] {
            let topic = message.topic.clone().unwrap();
            assert!(matches!(publisher.publish(message).await, Some(Packet::PubAck(_))));
            let steps = trace.ask(&TenantId::default(), &search, Instant::now()).unwrap();
            search.after = Some(steps.next);
            let stored: Vec<_> = steps.steps.iter().filter(|step| step.step == "stored").collect();
            assert_eq!(stored.iter().map(|step| &*step.text).collect::<Vec<_>>(), Vec::from_iter(expected));
            assert!(stored.iter().all(|step| step.topic.as_deref() == Some(topic.as_str())));
        }
    }

    /// The message waits behind one with QoS 2, and then there is no leader to queue it for the persistent session.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_qos_0_message_that_could_not_be_stored_is_counted_for_each_receiver() {
        let cluster = Cluster::start(1).await;
        let mut live = cluster.connect(0, clean(Version::V5, "live")).await;
        let mut stored = cluster.connect(0, persistent(Version::V5, "stored")).await;
        for subscriber in [&mut live, &mut stored] {
            subscriber.subscribe("t", QoS::AtLeastOnce).await;
        }
        let mut publisher = cluster.connect(0, persistent(Version::V5, "publisher")).await;
        let inboxes = &cluster.members[0].to_inboxes;
        inboxes.doom("first", Fate::Unheard);
        publisher.send(Packet::Publish(publish("t", "first", QoS::ExactlyOnce, 1))).await;
        until("the first message is routed", || inboxes.has_come()).await;
        cluster.inboxes.lead(None);
        let second = Packet::Publish(publish("t", "second", QoS::AtMostOnce, 0));
        publisher.send_together([second, Packet::PingReq]).await;
        assert_eq!(publisher.answer().await, Some(Packet::PingResp));
        cluster.inboxes.lead(Some(0));
        inboxes.release().await;
        let dropped = || cluster.members[0].node.metrics.node().dropped.get(counters::UNAVAILABLE);
        until("the second message is counted for both subscribers", || dropped() == 2).await;
        for subscriber in [&mut live, &mut stored] {
            assert_eq!(subscriber.payload().await, "first");
        }
    }
}
