//! Tests of jobs whose first member stores nothing and doesn't take them, so that a persistent member must.

use super::access_test::{ANN, BOSS, DENIED_A_JOB, join_and_leave, login, start_with_tokens, until_offline};
use crate::delivery::routing::{DeliveryPath, Receivers, Search};
use crate::records::counters;
use crate::testing::{Cluster, Device, Fate, clean, persistent, publish, until};
use base_types::{Message, QoS, TenantId, TopicName};
use bytes::Bytes;
use inbox_api::FullPolicy;
use inbox_store::Division;
use mqtt_codec::{Connect, Packet, Publish, ReasonCode, Version};
use mqtt_session::Settings;
use std::sync::Arc;

const GROUP: &str = "$share/group/jobs/#";

/// Node, session and QoS of a member that is denied the jobs. Their publisher is on the first node.
type Denied = (usize, fn(Version, &'static str) -> Connect, QoS);

const CLEAN_ON_ANOTHER_NODE: Denied = (1, clean, QoS::ExactlyOnce);
const DENIED: [Denied; 3] = [CLEAN_ON_ANOTHER_NODE, (1, persistent, QoS::AtMostOnce), (0, persistent, QoS::AtMostOnce)];

/// Shared subscription whose only authorized member is offline.
struct Jobs {
    cluster: Cluster,
    publisher: Device,
    _denied: Device,
}

impl Jobs {
    async fn start((node, session, qos): Denied, settings: Settings) -> Self {
        let cluster = start_with_tokens(2, Division::Whole).await;
        cluster.members[0].node.tenants.configure(&[(TenantId::default(), Arc::new(settings))].into());
        join_and_leave(&cluster, BOSS, "allowed", GROUP, QoS::ExactlyOnce).await;
        let mut denied = cluster.connect(node, login(DENIED_A_JOB, session(Version::V5, "denied"))).await;
        denied.subscribe(GROUP, qos).await;
        let publisher = cluster.connect(0, login(BOSS, persistent(Version::V5, "publisher"))).await;
        Self { cluster, publisher, _denied: denied }
    }

    /// Returns the reason code of the acknowledgement, or `None` if the connection ends instead.
    async fn publish(&mut self, job: &'static str, qos: QoS, packet_id: u16) -> Option<ReasonCode> {
        match self.publisher.publish(publish("jobs/x", job, qos, packet_id)).await {
            Some(Packet::PubAck(ack) | Packet::PubRec(ack)) => Some(ack.reason_code),
            _ => None,
        }
    }

    /// Returns the number of jobs in the queue of the authorized member.
    fn queued(&self) -> u64 {
        let sessions = self.cluster.members[0].node.inbox.list(&TenantId::default(), None, 10);
        sessions.iter().find(|session| session.inbox.client.as_str() == "allowed").unwrap().messages
    }
}

#[tokio::test]
async fn a_job_is_queued_for_the_second_member_before_it_is_acknowledged() {
    for denied in DENIED {
        let mut jobs = Jobs::start(denied, Settings::default()).await;
        for (qos, count) in [QoS::AtLeastOnce, QoS::ExactlyOnce].into_iter().zip(1..) {
            assert_eq!(jobs.publish("job", qos, 1).await, Some(ReasonCode::Success));
            assert_eq!(jobs.queued(), count, "{denied:?} {qos:?}");
        }
    }
}

#[tokio::test]
async fn a_job_that_the_second_member_could_not_queue_is_not_acknowledged() {
    for denied in DENIED {
        let mut jobs = Jobs::start(denied, Settings::default()).await;
        jobs.cluster.members[0].to_inboxes.doom("doomed", Fate::Refused);
        assert_ne!(jobs.publish("doomed", QoS::AtLeastOnce, 1).await, Some(ReasonCode::Success), "{denied:?}");
    }
}

#[tokio::test]
async fn a_job_is_queued_together_with_its_packet_id() {
    for (denied, retain) in DENIED.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let mut jobs = Jobs::start(denied, Settings::default()).await;
        let inboxes = Arc::clone(&jobs.cluster.members[0].to_inboxes);
        inboxes.doom("unheard", Fate::Unheard);
        let job = Publish { retain, ..publish("jobs/x", "unheard", QoS::ExactlyOnce, 1) };
        jobs.publisher.send(Packet::Publish(job.clone())).await;
        until("the packet id is stored", || inboxes.has_come()).await;
        let mut moved = jobs.cluster.connect(1, login(BOSS, persistent(Version::V5, "publisher"))).await;
        assert!(matches!(moved.publish(Publish { dup: true, ..job }).await, Some(Packet::PubRec(_))));
        assert_eq!(jobs.queued(), 1, "{denied:?}");
    }
}

#[tokio::test]
async fn authorized_members_on_another_node_still_take_turns_at_jobs_with_qos_2() {
    let cluster = Cluster::start(2).await;
    cluster.connect(0, persistent(Version::V5, "offline")).await.subscribe(GROUP, QoS::ExactlyOnce).await;
    until_offline(&cluster, "offline").await;
    let mut members = Vec::new();
    for id in ["a", "b"] {
        let mut member = cluster.connect(1, clean(Version::V5, id)).await;
        member.subscribe(GROUP, QoS::AtLeastOnce).await;
        members.push(member);
    }
    let mut publisher = cluster.connect(0, persistent(Version::V5, "publisher")).await;
    for packet_id in 1..=2 {
        publisher.publish(publish("jobs/x", "job", QoS::ExactlyOnce, packet_id)).await;
    }
    for member in &mut members {
        assert_eq!(member.payload().await, "job");
    }
}

#[tokio::test]
async fn a_job_that_waits_at_qos_0_is_passed_on_when_its_session_ends() {
    let mut jobs = Jobs::start(DENIED[1], Settings::default()).await;
    // A retained job takes the queue of the denied member, which can't pass it on.
    let inboxes = Arc::clone(&jobs.cluster.members[1].to_inboxes);
    inboxes.doom("retained", Fate::Late);
    jobs.publisher.publish(Publish { retain: true, ..publish("jobs/x", "retained", QoS::AtLeastOnce, 1) }).await;
    until("the handover is stuck", || inboxes.has_come()).await;
    jobs.cluster.connect(0, login(DENIED_A_JOB, clean(Version::V5, "denied"))).await;
    until("the job is passed on", || jobs.queued() == 1).await;
}

#[tokio::test]
async fn a_stored_job_moves_straight_to_the_next_queue_if_the_members_without_one_are_denied_it() {
    for (node, session, qos) in DENIED {
        let cluster = start_with_tokens(2, Division::Whole).await;
        join_and_leave(&cluster, BOSS, "leaving", GROUP, QoS::ExactlyOnce).await;
        let mut publisher = cluster.connect(0, login(BOSS, persistent(Version::V5, "publisher"))).await;
        publisher.publish(publish("jobs/x", "stored", QoS::ExactlyOnce, 1)).await;
        join_and_leave(&cluster, BOSS, "allowed", GROUP, QoS::ExactlyOnce).await;
        let mut denied = cluster.connect(node, login(DENIED_A_JOB, session(Version::V5, "denied"))).await;
        denied.subscribe(GROUP, qos).await;
        let jobs = Jobs { cluster, publisher, _denied: denied };
        let first = &jobs.cluster.members[0];
        first.to_inboxes.doom("stored", Fate::Unheard);
        jobs.cluster.connect(0, login(BOSS, clean(Version::V5, "leaving"))).await;
        until("the job has left its queue", || first.to_inboxes.has_come()).await;
        first.node.inbox.linearize().await.unwrap();
        assert_eq!(jobs.queued(), 1, "node {node}, {qos:?}");
    }
}

#[tokio::test]
async fn the_only_authorized_member_gets_a_job_although_its_node_has_not_answered_the_question() {
    let cluster = start_with_tokens(2, Division::Whole).await;
    // The rules of this user deny the jobs.
    cluster.connect(0, login(ANN, persistent(Version::V5, "denied"))).await.subscribe(GROUP, QoS::AtLeastOnce).await;
    let mut member = cluster.connect(1, login(BOSS, clean(Version::V5, "member"))).await;
    member.subscribe(GROUP, QoS::AtLeastOnce).await;
    let mut publisher = cluster.connect(0, login(BOSS, persistent(Version::V5, "publisher"))).await;
    let [here, there] = [0, 1].map(|at| cluster.members[at].node.run.node);
    cluster.links.cut(there, here);
    publisher.publish(publish("jobs/x", "job", QoS::ExactlyOnce, 1)).await;
    assert_eq!(member.payload().await, "job");
}

#[tokio::test]
async fn a_member_whose_node_did_not_answer_gets_the_job_that_the_next_member_is_denied() {
    let cluster = start_with_tokens(2, Division::Whole).await;
    join_and_leave(&cluster, DENIED_A_JOB, "denied", GROUP, QoS::AtLeastOnce).await;
    let mut member = cluster.connect(1, login(BOSS, persistent(Version::V5, "member"))).await;
    member.subscribe(GROUP, QoS::AtMostOnce).await;
    let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, "publisher"))).await;
    let [from, to] = [0, 1].map(|at| cluster.members[at].node.run.node);
    cluster.links.cut(from, to);
    publisher.publish(publish("jobs/x", "job", QoS::AtLeastOnce, 1)).await;
    cluster.links.heal();
    let _denied = cluster.connect(0, login(DENIED_A_JOB, persistent(Version::V5, "denied"))).await;
    assert_eq!(member.payload().await, "job");
}

#[tokio::test]
async fn a_member_with_qos_0_is_not_chosen_before_its_connection_has_its_session() {
    for node in 0..2 {
        let mut jobs = Jobs::start((node, persistent, QoS::AtMostOnce), Settings::default()).await;
        let inboxes = Arc::clone(&jobs.cluster.members[node].to_inboxes);
        inboxes.doom("denied", Fate::Unheard);
        let resume = login(DENIED_A_JOB, persistent(Version::V5, "denied"));
        let _connecting = Device::begin(jobs.cluster.members[node].at, resume).await;
        until("the session is being resumed", || inboxes.has_come()).await;
        assert_eq!(jobs.publish("job", QoS::AtLeastOnce, 1).await, Some(ReasonCode::Success));
        assert_eq!(jobs.queued(), 1, "{node}");
    }
}

#[tokio::test]
async fn a_job_is_queued_for_the_second_member_if_the_node_of_the_first_does_not_answer() {
    for denied in &DENIED[..2] {
        let mut jobs = Jobs::start(*denied, Settings::default()).await;
        let [from, to] = [0, 1].map(|at| jobs.cluster.members[at].node.run.node);
        jobs.cluster.links.cut(from, to);
        for (qos, count) in [QoS::AtLeastOnce, QoS::ExactlyOnce].into_iter().zip(1..) {
            assert_eq!(jobs.publish("job", qos, 1).await, Some(ReasonCode::Success));
            assert_eq!(jobs.queued(), count, "{denied:?} {qos:?}");
        }
    }
}

#[tokio::test]
async fn the_full_queue_of_the_second_member_refuses_a_job_and_frees_its_packet_id() {
    for (denied, qos) in DENIED.into_iter().flat_map(|it| [(it, QoS::AtLeastOnce), (it, QoS::ExactlyOnce)]) {
        let settings =
            Settings { session_inbox_size: 1, session_inbox_full: FullPolicy::Reject, ..Settings::default() };
        let mut jobs = Jobs::start(denied, settings).await;
        assert_eq!(jobs.publish("first", qos, 1).await, Some(ReasonCode::Success));
        for _ in 0..2 {
            assert_eq!(jobs.publish("second", qos, 2).await, Some(ReasonCode::QuotaExceeded), "{denied:?} {qos:?}");
        }
    }
}

#[tokio::test]
async fn a_tenant_without_room_is_refused_a_job_that_the_second_member_would_queue() {
    for denied in DENIED {
        let mut jobs = Jobs::start(denied, Settings::default()).await;
        jobs.cluster.members[0].node.tenants.default.set_exceeds_disk_share(true);
        assert_eq!(jobs.publish("job", QoS::AtLeastOnce, 1).await, Some(ReasonCode::QuotaExceeded), "{denied:?}");
        assert_eq!(jobs.queued(), 0);
    }
}

#[tokio::test]
async fn a_tenant_without_room_queues_no_job_whichever_member_has_the_turn() {
    let cluster = Cluster::start(1).await;
    let mut live = cluster.connect(0, clean(Version::V5, "live")).await;
    let mut stored = cluster.connect(0, persistent(Version::V5, "stored")).await;
    for member in [&mut live, &mut stored] {
        member.subscribe(GROUP, QoS::AtLeastOnce).await;
    }
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    let node = &cluster.members[0].node;
    node.tenants.default.set_exceeds_disk_share(true);
    for _ in 0..4 {
        publisher.publish(publish("jobs/x", "job", QoS::AtLeastOnce, 1)).await;
    }
    assert_eq!(node.inbox.stats().queued_messages, 0);
}

#[tokio::test]
async fn a_job_that_all_members_are_denied_counts_as_not_authorized() {
    let cluster = start_with_tokens(2, Division::Whole).await;
    let mut members = Vec::new();
    for (node, id) in [(0, "near"), (1, "far")] {
        let mut member = cluster.connect(node, login(DENIED_A_JOB, persistent(Version::V5, id))).await;
        member.subscribe(GROUP, QoS::AtMostOnce).await;
        members.push(member);
    }
    let mut publisher = cluster.connect(0, login(BOSS, clean(Version::V5, "publisher"))).await;
    publisher.publish(publish("jobs/x", "job", QoS::AtLeastOnce, 1)).await;
    let dropped = |cause| cluster.members.iter().map(|it| it.node.metrics.node().dropped.get(cause)).sum::<u64>();
    until("the job is counted", || dropped(counters::NOT_AUTHORIZED) == 1).await;
    assert_eq!(dropped(counters::NODE_AWAY) + dropped(counters::OFFLINE), 0);
}

#[tokio::test]
async fn a_node_that_does_not_answer_counts_once_however_many_members_it_has() {
    let mut jobs = Jobs::start(DENIED[1], Settings::default()).await;
    let mut members = Vec::new();
    for id in ["a", "b", "c", "d", "e"] {
        let mut member = jobs.cluster.connect(1, login(DENIED_A_JOB, persistent(Version::V5, id))).await;
        member.subscribe(GROUP, QoS::AtMostOnce).await;
        members.push(member);
    }
    let [from, to] = [0, 1].map(|at| jobs.cluster.members[at].node.run.node);
    jobs.cluster.links.cut(from, to);
    assert_eq!(jobs.publish("job", QoS::AtLeastOnce, 1).await, Some(ReasonCode::Success));
    assert_eq!(jobs.queued(), 1);
}

#[tokio::test]
async fn a_deferred_job_goes_to_another_member_if_the_chosen_one_has_disconnected() {
    let cluster = Cluster::start(2).await;
    cluster.connect(0, persistent(Version::V5, "stored")).await.subscribe(GROUP, QoS::ExactlyOnce).await;
    until_offline(&cluster, "stored").await;
    let mut leaving = cluster.connect(1, persistent(Version::V5, "leaving")).await;
    leaving.subscribe(GROUP, QoS::AtMostOnce).await;
    let mut publisher = cluster.connect(0, persistent(Version::V5, "publisher")).await;
    let member = &cluster.members[0];
    member.to_inboxes.doom("deferred", Fate::Unheard);
    publisher.send(Packet::Publish(publish("jobs/x", "deferred", QoS::ExactlyOnce, 1))).await;
    until("the member is chosen", || member.to_inboxes.has_come()).await;
    drop(leaving);
    until_offline(&cluster, "leaving").await;
    member.to_inboxes.release().await;
    until("the job is queued", || member.node.inbox.stats().queued_messages == 1).await;
}

#[tokio::test]
async fn a_job_goes_to_another_member_if_the_chosen_one_leaves_before_the_delivery() {
    let cases = [false, true].map(|is_addressed| [(is_addressed, false), (is_addressed, true)]);
    for (is_addressed, ends_session) in cases.into_iter().flatten() {
        let cluster = Cluster::start(1).await;
        let (node, tenant, path) = (&cluster.members[0].node, TenantId::default(), DeliveryPath::default());
        let mut leaving = cluster.connect(0, persistent(Version::V5, "leaving")).await;
        leaving.subscribe(GROUP, QoS::AtMostOnce).await;
        let job = Arc::new(Message {
            topic: TopicName::new("jobs/x").unwrap(),
            payload: "job".into(),
            qos: QoS::AtLeastOnce,
            retain: false,
            properties: Bytes::new(),
            expires_at: None,
            publisher: None,
        });
        let mut to = Receivers::default();
        node.find(&tenant, &job, None, path, &node.live_read(), &mut to);
        if is_addressed {
            node.address(&tenant, &job, path, &mut to);
        }
        let mut other = cluster.connect(0, persistent(Version::V5, "other")).await;
        other.subscribe(GROUP, QoS::AtLeastOnce).await;
        drop(leaving);
        until_offline(&cluster, "leaving").await;
        let _successor = match ends_session {
            true => Some(cluster.connect(0, clean(Version::V5, "leaving")).await),
            false => None,
        };
        node.address(&tenant, &job, path, &mut to);
        node.deliver_everywhere(&tenant, &job, &mut to.live, &to.nodes, Search::default());
        until("the job is queued", || node.inbox.stats().queued_messages == 1).await;
    }
}

#[tokio::test]
async fn a_job_with_qos_0_is_not_repeated_if_only_the_answer_is_lost() {
    let cluster = Cluster::start(2).await;
    let mut members = Vec::new();
    for (node, id) in [(0, "near"), (1, "far")] {
        let mut member = cluster.connect(node, clean(Version::V5, id)).await;
        member.subscribe(GROUP, QoS::AtLeastOnce).await;
        members.push(member);
    }
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    let [here, there] = [0, 1].map(|at| &cluster.members[at].node);
    cluster.links.cut(there.run.node, here.run.node);
    let jobs = ["1", "2"].map(|job| Packet::Publish(publish("jobs/x", job, QoS::AtMostOnce, 0)));
    publisher.send_together(jobs).await;
    until("the job counts as lost", || here.metrics.node().dropped.get(counters::NODE_AWAY) == 1).await;
    assert_eq!([members[0].payload().await, members[1].payload().await], ["1", "2"]);
}
