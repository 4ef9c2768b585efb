//! Chooses the member of a shared subscription that gets a message. Members are persistent sessions, and clients that
//! are connected to any node.

use crate::delivery::live::{LiveTable, Target};
use crate::delivery::node::Node;
use crate::delivery::routing::denials::{Denials, publisher_of};
use crate::delivery::routing::{Search, queued_qos, to_receiver};
use base_types::{ClientId, ClientKey, Message, NodeId, NodeRun, QoS, SharedFilter, SharedMode, TenantId};
use dist_worker::api::{GroupMatch, InboxMatch, Matches};
use inbox_api::{GroupId, Groups, InboxReceiver};
use smallvec::SmallVec;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Member of a shared subscription that was chosen for a message.
pub(crate) enum Picked {
    /// Client that is connected to this node.
    Live(Target),
    /// Another node, which chooses one of its connected clients itself.
    Node(NodeId),
    /// Persistent session.
    Inbox(InboxMatch),
}

/// Returns whether a shared subscription has a member whose jobs are stored.
pub(crate) fn has_queue(group: &GroupMatch) -> bool {
    group.inboxes.iter().any(|member| member.options.qos > QoS::AtMostOnce)
}

/// Makes a persistent session the receiver of a message that another member did not get.
pub(super) fn inbox_receiver(shared: &SharedFilter, member: InboxMatch, message: &Message) -> InboxReceiver {
    InboxReceiver { groups: Groups::of(shared), ..to_receiver(member, message, message.qos) }
}

impl Node {
    /// Chooses the member of a shared subscription that gets a message, among those whom the access rules allow to
    /// receive it. Connected members take turns, but an ordered group (`$oshare`) always has the same member for a
    /// publisher. Disconnected persistent sessions get a message only if no connected member can. Nodes in `tried` are
    /// left out, because they had no member.
    pub(crate) fn pick(
        &self,
        tenant: &TenantId,
        group: &GroupMatch,
        message: &Message,
        live: &LiveTable,
        tried: &[NodeId],
    ) -> Option<Picked> {
        let shared: &SharedFilter = &group.filter;
        let pick_live = || live.pick(tenant, shared, message, &self.access).map(Picked::Live);
        let lives = |member: &&InboxMatch| self.may_be_member(tenant, member);
        let may_receive = |member: &&InboxMatch| self.is_eligible(tenant, shared, member, message);
        let others = group.nodes.iter().filter(|run| **run != self.run && !tried.contains(&run.node));
        let nodes: SmallVec<NodeRun, 8> = others.filter(|run| self.other_nodes.is_alive(**run)).copied().collect();
        if group.inboxes.is_empty() && nodes.is_empty() {
            return pick_live();
        }
        // If all members are locked out, one of them keeps the message until it may connect again. If this node
        // denies it to all of them, their own nodes may have other rules.
        let pick_banned = || {
            let allowed =
                group.inboxes.iter().filter(|it| self.may_receive(tenant, &it.client, it.incarnation, &message.topic));
            // An offline member with QoS 0 has no queue, and a revoked one passes the message on only when it returns.
            // One that seems to have ended comes last, but the session store knows better than this node.
            let rank = |it: &InboxMatch| {
                (lives(&it), it.options.qos > QoS::AtMostOnce, !self.is_revoked_member(tenant, it, shared))
            };
            let best = allowed.clone().map(rank).max();
            let allowed = allowed.filter(|it| Some(rank(it)) == best);
            let denied = group.inboxes.iter().filter(|_| self.access.rules_differ());
            self.pick_ordered(allowed, publisher_of(message), &[], || None)
                .or_else(|| self.pick_ordered(denied, publisher_of(message), &[], || None))
        };
        let connected = |m: &&InboxMatch| self.is_connected(tenant, &m.client);
        if shared.mode == SharedMode::Ordered {
            let queues = |it: &InboxMatch| it.options.qos.min(queued_qos(&it.client, message)) > QoS::AtMostOnce;
            let inboxes = group.inboxes.iter().filter(|it| queues(it) || connected(it)).filter(may_receive);
            return self.pick_ordered(inboxes, publisher_of(message), &nodes, pick_live).or_else(pick_banned);
        }
        let (online, away): (SmallVec<&InboxMatch, 8>, SmallVec<&InboxMatch, 8>) =
            group.inboxes.iter().partition(connected);
        let turn = group.turn.fetch_add(1, Ordering::Relaxed);
        let members = live.member_count(tenant, shared);
        let ready = members + nodes.len() + online.len();
        let first = turn % ready.max(1);
        let mut live_is_denied = false;
        for at in (first..ready).chain(0..first) {
            if at < members {
                if !live_is_denied && let Some(picked) = pick_live() {
                    return Some(picked);
                }
                live_is_denied = true;
            } else if let Some(run) = nodes.get(at - members) {
                return Some(Picked::Node(run.node));
            } else if let Some(member) = online.get(at - members - nodes.len()).copied().filter(may_receive) {
                return Some(Picked::Inbox(member.clone()));
            }
        }
        let (earlier, from) = away.split_at(turn % away.len().max(1));
        let member =
            from.iter().chain(earlier).copied().filter(|it| it.options.qos > QoS::AtMostOnce).find(may_receive);
        member.cloned().map(Picked::Inbox).or_else(pick_banned)
    }

    /// Chooses a connected member with a stored queue, if the group has one and is not ordered. A node that repeats a
    /// will after a failover can tell whether such a member has got it, but not whether a clean session has.
    pub(super) fn pick_for_will(&self, tenant: &TenantId, group: &GroupMatch, message: &Message) -> Option<Picked> {
        let is_ready = |it: &&InboxMatch| {
            it.options.qos > QoS::AtMostOnce
                && self.is_connected(tenant, &it.client)
                && self.is_eligible(tenant, &group.filter, it, message)
        };
        let ready: SmallVec<&InboxMatch, 8> = group.inboxes.iter().filter(is_ready).collect();
        (group.filter.mode != SharedMode::Ordered && !ready.is_empty())
            .then(|| Picked::Inbox(ready[group.turn.fetch_add(1, Ordering::Relaxed) % ready.len()].clone()))
    }

    fn is_eligible(&self, tenant: &TenantId, shared: &SharedFilter, member: &InboxMatch, message: &Message) -> bool {
        self.may_be_member(tenant, member)
            && !self.is_session_banned(tenant, &member.client, member.incarnation)
            && !self.is_revoked_member(tenant, member, shared)
            && self.may_receive(tenant, &member.client, member.incarnation, &message.topic)
            && !self.is_hindered_here(tenant, member, message)
    }

    /// Returns whether a member would get a message without its queue, over a connection to this node that can't
    /// take it. No queue would keep the message for the next member.
    fn is_hindered_here(&self, tenant: &TenantId, member: &InboxMatch, message: &Message) -> bool {
        member.options.qos.min(message.qos) == QoS::AtMostOnce && {
            let id = ClientKey { tenant: tenant.clone(), client: member.client.clone() };
            self.registry.find(&id).is_some() && self.registry.obstacle(&id, message, &self.access).is_some()
        }
    }

    /// Returns whether only another node can tell if the chosen member takes a job, and no queue has it meanwhile.
    pub(super) fn needs_answer(&self, tenant: &TenantId, picked: &Picked) -> bool {
        match picked {
            Picked::Live(_) => false,
            Picked::Node(_) => true,
            Picked::Inbox(InboxMatch { client, options, .. }) => {
                options.qos == QoS::AtMostOnce
                    && !self.registry.is_open(&ClientKey { tenant: tenant.clone(), client: client.clone() })
            }
        }
    }

    /// Chooses the member of an ordered shared subscription (`$oshare`) that always gets the messages of a publisher.
    /// It uses rendezvous hashing over nodes and persistent sessions. So all nodes choose the same member, and if a
    /// member leaves, only the publishers that it served get a new one.
    fn pick_ordered<'a>(
        &self,
        inboxes: impl Iterator<Item = &'a InboxMatch>,
        publisher: Option<&str>,
        nodes: &[NodeRun],
        pick_live: impl FnOnce() -> Option<Picked>,
    ) -> Option<Picked> {
        let score = |member: &dyn Fn(&mut std::hash::DefaultHasher)| {
            let mut hasher = std::hash::DefaultHasher::new();
            publisher.hash(&mut hasher);
            member(&mut hasher);
            hasher.finish()
        };
        let own = pick_live().map(|picked| (score(&|h| self.run.node.hash(h)), picked));
        let of_nodes = nodes.iter().map(|run| (score(&|h| run.node.hash(h)), Picked::Node(run.node)));
        let of_inboxes = inboxes.map(|m| (score(&|h| m.client.hash(h)), Picked::Inbox(m.clone())));
        let best = own.into_iter().chain(of_nodes).chain(of_inboxes).max_by_key(|(score, _)| *score)?;
        Some(best.1)
    }

    /// Returns whether the session in a route may still exist. The routes of an ended session remain for a moment.
    pub(super) fn may_be_member(&self, tenant: &TenantId, member: &InboxMatch) -> bool {
        self.inbox.may_live(&ClientKey { tenant: tenant.clone(), client: member.client.clone() }, member.incarnation)
    }

    /// Returns whether a persistent session is connected, to this node or another one.
    pub(crate) fn is_connected(&self, tenant: &TenantId, client: &ClientId) -> bool {
        let id = ClientKey { tenant: tenant.clone(), client: client.clone() };
        self.registry.is_open(&id) || self.inbox.holder(&id).is_some_and(|run| self.other_nodes.is_alive(run))
    }

    /// Returns the shared subscription with this id among those that match a message, unless it has no members left.
    pub(crate) fn find_group(&self, tenant: &TenantId, id: GroupId, message: &Message) -> Option<Arc<SharedFilter>> {
        self.find_members(tenant, id, message).map(|group| group.filter)
    }

    /// Like [`Self::find_group`], with the members.
    pub(super) fn find_members(&self, tenant: &TenantId, id: GroupId, message: &Message) -> Option<GroupMatch> {
        let mut matches = Matches::default();
        self.dist.matches(tenant, &message.topic, &mut matches);
        matches.groups.into_iter().find(|group| GroupId::of(&group.filter) == id)
    }

    /// Chooses another member of a shared subscription for a message that could not be delivered to the member chosen
    /// before.
    pub(crate) fn pick_member(
        &self,
        tenant: &TenantId,
        shared: &SharedFilter,
        message: &Message,
        search: Search<'_>,
    ) -> Option<Picked> {
        let denials = Denials::of(message);
        let picked = self.pick_except(tenant, shared, message, search, &denials);
        if picked.is_some() || denials.is_empty() || !search.tried.is_empty() {
            return picked;
        }
        // The member that had the message is gone, and those that were denied it earlier may have new rules by now.
        self.pick_except(tenant, shared, message, search, &Denials::default())
    }

    /// Like [`Self::pick`], without the sessions in `denials` and those that can't queue the message.
    pub(super) fn pick_except(
        &self,
        tenant: &TenantId,
        shared: &SharedFilter,
        message: &Message,
        search: Search<'_>,
        denials: &Denials,
    ) -> Option<Picked> {
        let mut matches = Matches::default();
        self.dist.matches(tenant, &message.topic, &mut matches);
        let group = matches.groups.into_iter().find(|group| *group.filter == *shared)?;
        let group = search.unwilling.and_then(|unwilling| unwilling.remove_from(&group)).unwrap_or(group);
        let is_silent = |client: &ClientId| {
            let holder = || self.inbox.holder(&ClientKey { tenant: tenant.clone(), client: client.clone() });
            !search.silent.is_empty() && holder().is_some_and(|run| search.silent.contains(&run.node))
        };
        let is_candidate = |it: &&InboxMatch| {
            self.may_be_member(tenant, it)
                && (it.options.qos > QoS::AtMostOnce || self.is_connected(tenant, &it.client))
                && (it.options.qos.min(message.qos) > QoS::AtMostOnce || !is_silent(&it.client))
                && !denials.contains(&it.client, it.incarnation)
        };
        let inboxes = group.inboxes.iter().filter(is_candidate).cloned().collect();
        self.pick(tenant, &GroupMatch { inboxes, ..group }, message, &self.live_read(), search.tried)
    }
}

#[cfg(test)]
mod tests {
    use crate::delivery::routing::{DeliveryPath, Receivers};
    use crate::records::counters;
    use crate::testing::{Cluster, clean, persistent, publish, until};
    use base_types::{ClientId, Message, QoS, TenantId, TopicName};
    use bytes::Bytes;
    use mqtt_auth::ClusterRules;
    use mqtt_codec::Version;

    fn message(topic: &'static str) -> Message {
        Message {
            topic: TopicName::new(topic).unwrap(),
            payload: "job".into(),
            qos: QoS::AtLeastOnce,
            retain: false,
            properties: Bytes::new(),
            expires_at: None,
            publisher: None,
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_offline_member_with_qos_0_is_not_chosen_if_another_can_queue_the_message() {
        let cluster = Cluster::start(1).await;
        for (name, qos) in [("zero", QoS::AtMostOnce), ("one", QoS::AtLeastOnce)] {
            cluster.connect(0, persistent(Version::V5, name)).await.subscribe("$share/g/jobs", qos).await;
            let (node, client) = (&cluster.members[0].node, ClientId::new(name).unwrap());
            until("the member is offline", || !node.is_connected(&TenantId::default(), &client)).await;
        }
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        for job in ["1", "2"] {
            publisher.publish(publish("jobs", job, QoS::AtLeastOnce, 1)).await;
        }
        let mut member = cluster.connect(0, persistent(Version::V5, "one")).await;
        assert_eq!([member.payload().await, member.payload().await], ["1", "2"]);
    }

    /// The node also searches to check a quota, and before it announces a `$SYS` topic.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_denied_receiver_counts_for_a_published_message_but_not_for_a_search() {
        let cluster = Cluster::start(1).await;
        let (node, tenant) = (&cluster.members[0].node, TenantId::default());
        cluster.connect(0, persistent(Version::V5, "phone")).await.subscribe("news/#", QoS::AtLeastOnce).await;
        until("the client is offline", || !node.is_connected(&tenant, &ClientId::new("phone").unwrap())).await;
        let rules = "rules: [{deny: subscribe, topics: news/staff}, {allow: all, topics: 'news/#'}]";
        node.access.set_cluster_rules(ClusterRules::parse(rules).unwrap());
        let mut office = cluster.connect(0, clean(Version::V5, "office")).await;
        office.publish(publish("news/staff", "secret", QoS::AtLeastOnce, 1)).await;
        let message = message("news/staff");
        node.receivers(&tenant, &message, None, DeliveryPath::default(), &node.live_read(), &mut Receivers::default());
        assert_eq!(node.metrics.node().dropped.get(counters::NOT_AUTHORIZED), 1);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_message_on_its_way_to_a_member_that_leaves_goes_to_another() {
        let cluster = Cluster::start(1).await;
        let (node, tenant) = (&cluster.members[0].node, TenantId::default());
        let mut leaving = cluster.connect(0, clean(Version::V5, "leaving")).await;
        leaving.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
        let message = message("jobs");
        let mut found = Receivers::default();
        node.receivers(&tenant, &message, None, DeliveryPath::default(), &node.live_read(), &mut found);
        let mut other = cluster.connect(0, clean(Version::V5, "other")).await;
        other.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
        drop(leaving);
        until("the member has left", || node.live_read().subscriptions_of(&tenant) == 1).await;
        node.deliver_from_outside(&message.into(), &mut found.live);
        assert_eq!(other.payload().await, "job");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_that_unsubscribes_before_it_leaves_passes_its_messages_on() {
        let cluster = Cluster::start(1).await;
        let mut leaving = cluster.connect(0, clean(Version::V5, "leaving")).await;
        leaving.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
        let mut other = cluster.connect(0, clean(Version::V5, "other")).await;
        other.publish(publish("jobs", "job", QoS::AtLeastOnce, 1)).await;
        leaving.unacknowledged().await;
        other.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
        leaving.unsubscribe("$share/g/jobs").await;
        drop(leaving);
        assert_eq!(other.payload().await, "job");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_persistent_member_with_qos_0_gets_the_messages_of_one_that_leaves() {
        let cluster = Cluster::start(1).await;
        let mut leaving = cluster.connect(0, clean(Version::V5, "leaving")).await;
        leaving.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
        let mut other = cluster.connect(0, persistent(Version::V5, "other")).await;
        other.publish(publish("jobs", "job", QoS::AtLeastOnce, 1)).await;
        leaving.unacknowledged().await;
        other.subscribe("$share/g/jobs", QoS::AtMostOnce).await;
        drop(leaving);
        assert_eq!(other.payload().await, "job");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_persistent_member_that_unsubscribes_passes_its_messages_on_when_its_session_ends() {
        let cluster = Cluster::start(1).await;
        let mut leaving = cluster.connect(0, persistent(Version::V5, "leaving")).await;
        leaving.subscribe_all(["$share/g/jobs/+", "jobs/own"], QoS::AtLeastOnce).await;
        let mut other = cluster.connect(0, clean(Version::V5, "other")).await;
        other.publish(publish("jobs/1", "job", QoS::AtLeastOnce, 1)).await;
        other.subscribe("$share/g/jobs/+", QoS::AtLeastOnce).await;
        leaving.unsubscribe("$share/g/jobs/+").await;
        leaving.unsubscribe("jobs/own").await;
        cluster.connect(0, persistent(Version::V5, "leaving")).await.unacknowledged().await;
        cluster.connect(0, clean(Version::V5, "leaving")).await;
        assert_eq!(other.payload().await, "job");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn clean_and_persistent_members_take_turns_at_the_messages_of_an_ended_session() {
        let cluster = Cluster::start(1).await;
        let mut leaving = cluster.connect(0, persistent(Version::V5, "leaving")).await;
        leaving.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
        let mut live = cluster.connect(0, clean(Version::V5, "live")).await;
        for _ in 0..8 {
            live.publish(publish("jobs", "job", QoS::AtLeastOnce, 1)).await;
        }
        let mut stored = cluster.connect(0, persistent(Version::V5, "stored")).await;
        for member in [&mut live, &mut stored] {
            member.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
        }
        cluster.connect(0, clean(Version::V5, "leaving")).await;
        for member in [&mut live, &mut stored] {
            for _ in 0..4 {
                assert_eq!(member.payload().await, "job");
            }
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_member_of_two_shared_subscriptions_passes_a_message_on_to_both() {
        for connect in [clean(Version::V5, "leaving"), persistent(Version::V5, "leaving")] {
            let cluster = Cluster::start(1).await;
            let mut leaving = cluster.connect(0, connect).await;
            leaving.subscribe_all(["$share/g/jobs", "$share/h/jobs"], QoS::AtLeastOnce).await;
            let mut first = cluster.connect(0, clean(Version::V5, "first")).await;
            let mut second = cluster.connect(0, clean(Version::V5, "second")).await;
            first.publish(publish("jobs", "job", QoS::AtLeastOnce, 1)).await;
            leaving.unacknowledged().await;
            first.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
            second.subscribe("$share/h/jobs", QoS::AtLeastOnce).await;
            cluster.connect(0, clean(Version::V5, "leaving")).await;
            assert_eq!([first.payload().await, second.payload().await], ["job", "job"]);
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_persistent_member_passes_a_message_on_only_to_the_shared_subscription_that_chose_it() {
        let cluster = Cluster::start(1).await;
        let mut leaving = cluster.connect(0, persistent(Version::V5, "leaving")).await;
        leaving.subscribe_all(["$share/h/jobs", "jobs"], QoS::AtLeastOnce).await;
        let mut first = cluster.connect(0, clean(Version::V5, "first")).await;
        let mut second = cluster.connect(0, clean(Version::V5, "second")).await;
        first.publish(publish("jobs", "early", QoS::AtLeastOnce, 1)).await;
        leaving.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
        first.publish(publish("jobs", "late", QoS::AtLeastOnce, 2)).await;
        first.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
        second.subscribe("$share/h/jobs", QoS::AtLeastOnce).await;
        cluster.connect(0, clean(Version::V5, "leaving")).await;
        assert_eq!([second.payload().await, second.payload().await], ["early", "late"]);
        assert_eq!(first.payload().await, "late");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_clean_member_with_a_subscription_of_its_own_passes_only_the_shared_copy_on() {
        let cluster = Cluster::start(1).await;
        let mut leaving = cluster.connect(0, clean(Version::V5, "leaving")).await;
        leaving.subscribe_all(["$share/g/jobs", "jobs"], QoS::AtLeastOnce).await;
        let mut other = cluster.connect(0, clean(Version::V5, "other")).await;
        for job in ["1", "2"] {
            other.publish(publish("jobs", job, QoS::AtLeastOnce, 1)).await;
        }
        for _ in 0..4 {
            leaving.unacknowledged().await;
        }
        other.subscribe("$share/g/jobs", QoS::AtLeastOnce).await;
        drop(leaving);
        assert_eq!([other.payload().await, other.payload().await], ["1", "2"]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_without_users_does_not_take_the_member_of_another_nodes_listener_for_anonymous() {
        let cluster = Cluster::start(1).await;
        let (node, tenant, client) = (&cluster.members[0].node, TenantId::default(), ClientId::new("worker").unwrap());
        let id = base_types::ClientKey { tenant, client };
        let users = || node.principals(&id, &"ann".into()).into_iter().map(|it| it.user.is_some()).collect::<Vec<_>>();
        assert_eq!(users(), [false, true]);
        let generation = node.access.generation_of_all();
        node.access.compare_with(&[], &[serde_json::from_str(r#"{"with_users": ["secure"]}"#).unwrap()]);
        assert_eq!(users(), [true]);
        assert!(node.access.generation_of_all() > generation, "cached permissions are outdated");
    }
}
