//! Chooses another member of a shared subscription if the session of the chosen one ends before the message is queued.
//! This is needed only while a node runs release 0.3.0. Afterwards the session store keeps such a message.

use super::groups::inbox_receiver;
use super::handover::TRIES;
use super::{Picked, Search};
use crate::delivery::node::Node;
use crate::records::counters;
use base_types::{ClientId, ClientKey, Message, QoS, TenantId};
use inbox_api::{GroupId, InboxError, InboxFuture, InboxReceiver, Insert, InsertOutcome, Origin};
use std::sync::Arc;

impl Node {
    /// Queues a message. If the session of a chosen member has ended, another member gets it.
    pub(crate) fn queue(self: &Arc<Self>, insert: Insert) -> InboxFuture<Vec<InsertOutcome>> {
        if !insert.has_members() || self.inbox.records_groups() {
            return self.inbox.insert(insert);
        }
        let generation = self.tenants.generation(&insert.tenant);
        // The upgrade may end at any moment, and then the store must not pass the message on too.
        let mut plain = insert.clone();
        plain.forget_groups();
        let (node, queued) = (Arc::clone(self), self.inbox.insert(plain));
        Box::pin(async move {
            let outcomes = queued.await?;
            let missed = outcomes.iter().filter(|outcome| **outcome == InsertOutcome::NoInbox).count();
            if missed > 0 && Box::pin(node.replace_ended(&insert, generation, missed)).await.is_err() {
                // The retry of a QoS 2 message or a will looks like a duplicate.
                if insert.origin != Origin::None {
                    node.metrics.node().dropped.inc(counters::UNAVAILABLE);
                }
                return Err(InboxError::Unknown);
            }
            Ok(outcomes)
        })
    }

    /// Replaces the chosen members that are among the `missed` receivers whose session did not exist.
    async fn replace_ended(
        self: &Arc<Self>,
        insert: &Insert,
        generation: u32,
        missed: usize,
    ) -> Result<(), InboxError> {
        let Insert { tenant, message, receivers, .. } = insert;
        self.inbox.linearize().await.map_err(|_| InboxError::Unknown)?;
        let key = |it: &InboxReceiver| ClientKey { tenant: tenant.clone(), client: it.client.clone() };
        let ended: Vec<_> = receivers.iter().filter(|it| !self.inbox.may_live(&key(it), it.incarnation)).collect();
        // With several ranges, the retry of a QoS 2 message goes to the member that was chosen first. If that one is
        // gone, nothing tells whether an earlier attempt has replaced it.
        if message.qos == QoS::ExactlyOnce && self.inbox.is_spread() && ended.len() < missed {
            self.metrics.node().dropped.add(counters::SESSION_ENDED, (missed - ended.len()) as u64);
        }
        // If more sessions have ended by now, the member may have got the message, and passes it on itself.
        let risks_duplicate = message.qos == QoS::ExactlyOnce && ended.len() > missed;
        let groups: Vec<GroupId> = ended.iter().flat_map(|it| it.groups.ids()).copied().collect();
        for group in groups {
            if risks_duplicate || !self.choose_again(tenant, generation, group, message).await? {
                self.metrics.node().dropped.inc(counters::SESSION_ENDED);
            }
        }
        Ok(())
    }

    /// Gives a message to a member whose session still exists. Returns whether there was one.
    async fn choose_again(
        self: &Arc<Self>,
        tenant: &TenantId,
        generation: u32,
        group: GroupId,
        message: &Arc<Message>,
    ) -> Result<bool, InboxError> {
        let Some(group) = self.find_group(tenant, group, message) else { return Ok(false) };
        for _ in 0..TRIES {
            let member = match self.pick_member(tenant, &group, message, Search::default()) {
                _ if !self.routes_belong_to(tenant, generation) => return Err(InboxError::Unknown),
                Some(Picked::Inbox(member)) => member,
                Some(other) => return Ok(self.deliver_to_member(other, tenant, &group, message, Search::default())),
                None => break,
            };
            let receiver = inbox_receiver(&group, member, message);
            let client = receiver.client.clone();
            if self.inbox.insert(insert_for(tenant, message, receiver)).await? != [InsertOutcome::NoInbox] {
                return Ok(true);
            }
            self.catch_up_with(tenant, Some(client)).await?;
        }
        Ok(false)
    }

    /// Waits until this node knows whether a member has lost its session or subscription, so that it doesn't choose
    /// that member again. Needs no other range of the sessions.
    pub(super) async fn catch_up_with(&self, tenant: &TenantId, member: Option<ClientId>) -> Result<(), InboxError> {
        let sessions = async {
            let Some(client) = member else { return Ok(()) };
            self.inbox.linearize_range(self.inbox.number_of(&ClientKey { tenant: tenant.clone(), client })).await
        };
        let (sessions, has_routes) = tokio::join!(sessions, self.dist.catch_up());
        (sessions.is_ok() && has_routes).then_some(()).ok_or(InboxError::Unknown)
    }
}

pub(super) fn insert_for(tenant: &TenantId, message: &Arc<Message>, receiver: InboxReceiver) -> Insert {
    let (tenant, message) = (tenant.clone(), Arc::clone(message));
    Insert { tenant, message, receivers: vec![receiver], origin: Origin::None, chain: None }
}

#[cfg(test)]
mod tests {
    use crate::records::counters;
    use crate::testing::{Cluster, Fate, clean, persistent, publish, until};
    use base_types::QoS;
    use mqtt_codec::{Packet, Version};
    use std::sync::atomic::Ordering;

    #[tokio::test]
    async fn a_job_for_a_group_whose_last_session_has_ended_counts_as_that() {
        let cluster = Cluster::start(1).await;
        let member = &cluster.members[0];
        cluster.connect(0, persistent(Version::V5, "leaving")).await.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
        member.to_routes.doom("leaving", Fate::Late);
        let mut successor = cluster.connect(0, clean(Version::V5, "leaving")).await;
        successor.publish(publish("jobs", "job", QoS::AtLeastOnce, 1)).await;
        member.to_routes.release().await;
        until("the job is counted", || member.node.metrics.node().dropped.get(counters::SESSION_ENDED) == 1).await;
    }

    #[tokio::test]
    async fn the_route_of_an_ended_session_takes_no_turn() {
        let cluster = Cluster::start(1).await;
        let routes = &cluster.members[0].to_routes;
        let mut worker = cluster.connect(0, persistent(Version::V5, "worker")).await;
        worker.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
        cluster.connect(0, persistent(Version::V5, "leaving")).await.subscribe("$share/g/jobs", QoS::AtMostOnce).await;
        routes.doom("leaving", Fate::Late);
        let mut successor = cluster.connect(0, clean(Version::V5, "leaving")).await;
        until("the route is about to be removed", || routes.has_come()).await;
        for job in ["first", "second", "third"] {
            successor.publish(publish("jobs", job, QoS::AtLeastOnce, 1)).await;
        }
        assert_eq!([worker.payload().await, worker.payload().await], ["first", "second"]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_message_for_a_member_whose_session_ends_meanwhile_goes_to_another() {
        let cases = [QoS::AtLeastOnce, QoS::ExactlyOnce].map(|qos| [(qos, false), (qos, true)]);
        for (qos, is_mixed) in cases.into_iter().flatten() {
            let cluster = Cluster::start(1).await;
            let inboxes = &cluster.members[0].to_inboxes;
            inboxes.is_mixed.store(is_mixed, Ordering::Relaxed);
            cluster.connect(0, persistent(Version::V5, "leaving")).await.subscribe("$share/g/jobs", qos).await;
            let mut publisher = cluster.connect(0, persistent(Version::V5, "publisher")).await;
            inboxes.doom("first", Fate::Late);
            publisher.send(Packet::Publish(publish("jobs", "first", qos, 1))).await;
            until("the member is chosen", || inboxes.has_come()).await;
            let mut other = cluster.connect(0, persistent(Version::V5, "other")).await;
            other.subscribe("$share/g/jobs", qos).await;
            other.subscribe("end", qos).await;
            cluster.connect(0, clean(Version::V5, "leaving")).await;
            inboxes.release().await;
            publisher.answer().await;
            assert_eq!(other.payload().await, "first");
            until("no message is returned", || cluster.members[0].node.inbox.stats().ended == 0).await;
            publisher.publish(publish("end", "end", qos, 2)).await;
            assert_eq!(other.payload().await, "end");
        }
    }
}
