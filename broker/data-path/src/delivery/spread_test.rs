//! Tests clients whose persistent sessions are spread over several ranges.

use crate::testing::{Cluster, Fate, clean, persistent, publish, until};
use base_types::{ClientId, ClientKey, PacketId, QoS, TenantId};
use mqtt_codec::{Ack, Packet, Publish, ReasonCode, Version};
use std::time::Duration;

/// Returns the id of a client whose session is in the range at this place. Each `name` gives another client.
fn client_in(cluster: &Cluster, range: usize, name: &str) -> &'static str {
    let inbox = &cluster.members[0].node.inbox;
    let is_there = |id: &String| {
        let client = ClientId::new(id.clone()).unwrap();
        inbox.number_of(&ClientKey { tenant: TenantId::default(), client }) == 8 + range as u64
    };
    (0..).map(|number| format!("{name}-{number}")).find(is_there).unwrap().leak()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_without_a_leader_stops_only_its_own_clients() {
    let cluster = Cluster::start_spread(2).await;
    let [near, far, publisher] =
        [(0, "near"), (1, "far"), (2, "publisher")].map(|(range, name)| client_in(&cluster, range, name));
    let mut near = cluster.connect(0, persistent(Version::V5, near)).await;
    near.subscribe("near", QoS::ExactlyOnce).await;
    let mut far = cluster.connect(1, persistent(Version::V5, far)).await;
    far.subscribe("far", QoS::AtLeastOnce).await;
    cluster.ranges[1].lead(None);

    let mut publisher = cluster.connect(1, persistent(Version::V5, publisher)).await;
    publisher.publish(publish("near", "1", QoS::AtLeastOnce, 1)).await;
    let answer = publisher.publish(publish("near", "2", QoS::ExactlyOnce, 2)).await;
    assert!(matches!(answer, Some(Packet::PubRec(_))), "{answer:?}");
    assert_eq!([near.payload().await, near.payload().await], ["1", "2"]);

    cluster.ranges[1].lead(Some(1));
    publisher.publish(publish("far", "3", QoS::AtLeastOnce, 3)).await;
    assert_eq!(far.payload().await, "3");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shared_subscription_gets_a_repeated_message_with_qos_2_once() {
    let cluster = Cluster::start_spread(2).await;
    let (id, mut members) = (client_in(&cluster, 5, "publisher"), Vec::new());
    for (range, node, dup) in [(0, 0, false), (1, 0, true), (5, 1, true), (2, 1, true)] {
        // A member joins before each attempt, and the members take turns.
        let mut member = cluster.connect(0, persistent(Version::V5, client_in(&cluster, range, "member"))).await;
        member.subscribe("$share/group/t", QoS::ExactlyOnce).await;
        members.push(member);
        let mut publisher = cluster.connect(node, persistent(Version::V5, id)).await;
        let answer = publisher.publish(Publish { dup, ..publish("t", "once", QoS::ExactlyOnce, 7) }).await;
        assert!(matches!(answer, Some(Packet::PubRec(_))), "{answer:?}");
    }
    let inbox = &cluster.members[0].node.inbox;
    inbox.linearize().await.unwrap();
    assert_eq!(inbox.stored_messages(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_member_gets_a_repeated_job_whose_first_member_has_ended() {
    let cluster = Cluster::start_spread(2).await;
    let [id, first, second] =
        [(5, "publisher"), (1, "first"), (2, "second")].map(|(at, name)| client_in(&cluster, at, name));
    cluster.connect(0, persistent(Version::V5, first)).await.subscribe("$share/group/t", QoS::ExactlyOnce).await;
    // The choice is stored, but the range of the member refuses the job.
    cluster.ranges[1].lead(None);
    let mut publisher = cluster.connect(0, persistent(Version::V4, id)).await;
    assert_eq!(publisher.publish(publish("t", "job", QoS::ExactlyOnce, 7)).await, None);
    cluster.ranges[1].lead(Some(1));
    let mut second = cluster.connect(0, persistent(Version::V5, second)).await;
    second.subscribe("$share/group/t", QoS::ExactlyOnce).await;
    cluster.connect(0, clean(Version::V5, first)).await;
    let mut publisher = cluster.connect(1, persistent(Version::V4, id)).await;
    let answer = publisher.publish(Publish { dup: true, ..publish("t", "job", QoS::ExactlyOnce, 7) }).await;
    assert!(matches!(answer, Some(Packet::PubRec(_))), "{answer:?}");
    assert_eq!(second.payload().await, "job");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_range_without_a_leader_stops_only_the_handovers_to_its_own_sessions() {
    let cluster = Cluster::start_spread(1).await;
    let mut publisher = cluster.connect(0, clean(Version::V5, client_in(&cluster, 0, "publisher"))).await;
    let mut workers = Vec::new();
    let groups = [("a", "$share/g/a", 1), ("b", "$share/g/b", 2)].map(|(topic, filter, range)| {
        (topic, filter, client_in(&cluster, 3, topic), client_in(&cluster, range, "worker"))
    });
    for (topic, filter, leaver, worker) in groups {
        cluster.connect(0, persistent(Version::V5, leaver)).await.subscribe(filter, QoS::AtLeastOnce).await;
        publisher.publish(publish(topic, "job", QoS::AtLeastOnce, 1)).await;
        let mut worker = cluster.connect(0, persistent(Version::V5, worker)).await;
        worker.subscribe(filter, QoS::AtLeastOnce).await;
        workers.push(worker);
    }
    // A new leader reports both ended sessions together.
    cluster.ranges[1].lead(None);
    let routes = &cluster.members[0].to_routes;
    for (_, _, leaver, _) in groups {
        routes.doom(leaver, Fate::Refused);
        cluster.connect(0, clean(Version::V5, leaver)).await;
        until("the removal of the route fails", || routes.has_come()).await;
    }
    cluster.ranges[3].lead(None);
    cluster.ranges[3].lead(Some(0));
    assert_eq!(workers[1].payload().await, "job");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_for_a_range_without_a_leader_hold_back_no_other_group_in_their_queue() {
    let cluster = Cluster::start_spread(1).await;
    let (leaver, filters) = (client_in(&cluster, 3, "leaver"), ["$share/g/a", "$share/g/b"]);
    cluster.connect(0, persistent(Version::V5, leaver)).await.subscribe_all(filters, QoS::AtLeastOnce).await;
    let mut publisher = cluster.connect(0, clean(Version::V5, client_in(&cluster, 0, "publisher"))).await;
    // The first group fills more than one page.
    for topic in std::iter::repeat_n("a", 300).chain(["b"]) {
        publisher.publish(publish(topic, "job", QoS::AtLeastOnce, 1)).await;
    }
    let mut workers = Vec::new();
    for (range, filter) in (1..).zip(filters) {
        let mut worker = cluster.connect(0, persistent(Version::V5, client_in(&cluster, range, "worker"))).await;
        worker.subscribe(filter, QoS::AtLeastOnce).await;
        workers.push(worker);
    }
    cluster.ranges[1].lead(None);
    cluster.connect(0, clean(Version::V5, leaver)).await;
    assert_eq!(workers[1].payload().await, "job");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_with_qos_2_reaches_sessions_in_all_ranges_once_although_its_publisher_changes_over() {
    let cluster = Cluster::start_spread(2).await;
    let mut subscribers = Vec::new();
    for range in 0..cluster.ranges.len() {
        cluster.ranges[range].lead(Some(range % 2));
        let mut subscriber = cluster.connect(range % 2, persistent(Version::V5, client_in(&cluster, range, "s"))).await;
        subscriber.subscribe("t", QoS::ExactlyOnce).await;
        subscribers.push(subscriber);
    }
    let id = client_in(&cluster, 5, "publisher");
    for (from, to) in [(0, 1), (1, 0)] {
        let message = || publish("t", "once", QoS::ExactlyOnce, 7);
        let mut publisher = cluster.connect(from, persistent(Version::V5, id)).await;
        assert!(matches!(publisher.publish(message()).await, Some(Packet::PubRec(_))));
        drop(publisher);
        let mut publisher = cluster.connect(to, persistent(Version::V5, id)).await;
        let again = publisher.publish(Publish { dup: true, ..message() }).await;
        assert!(matches!(again, Some(Packet::PubRec(_))));
        publisher.send(Packet::PubRel(Ack::new(PacketId::new(7).unwrap(), ReasonCode::Success))).await;
        assert!(matches!(publisher.answer().await, Some(Packet::PubComp(_))));
        publisher.publish(publish("t", "end", QoS::AtLeastOnce, 8)).await;
        for subscriber in &mut subscribers {
            assert_eq!([subscriber.payload().await, subscriber.payload().await], ["once", "end"]);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_hung_asks_the_leader_of_a_session_before_it_routes_old_messages() {
    let cluster = Cluster::start_spread(2).await;
    let (home, other) = (&cluster.ranges[3], client_in(&cluster, 4, "subscriber"));
    home.lead(Some(1));
    let mut subscriber = cluster.connect(1, persistent(Version::V5, other)).await;
    subscriber.subscribe("t", QoS::AtLeastOnce).await;
    let id = client_in(&cluster, 3, "publisher");
    let mut stranded = cluster.connect(0, persistent(Version::V5, id)).await;
    stranded.publish(publish("t", "first", QoS::AtLeastOnce, 1)).await;
    // The node hangs, and does not learn that the client has continued on the other node.
    cluster.cut(0, 1);
    home.hold(0);
    let mut publisher = cluster.connect(1, persistent(Version::V5, id)).await;
    publisher.publish(publish("t", "second", QoS::AtLeastOnce, 2)).await;
    cluster.skip(Duration::from_secs(10));
    stranded.send(Packet::Publish(publish("t", "late", QoS::AtLeastOnce, 3))).await;
    // The message of another client proves that the node routes again.
    let mut witness = cluster.connect(0, clean(Version::V5, "witness")).await;
    witness.publish(publish("t", "third", QoS::AtLeastOnce, 1)).await;
    stranded.send(Packet::Publish(publish("t", "later", QoS::AtMostOnce, 4))).await;
    home.release(0);
    stranded.closed().await;
    publisher.publish(publish("t", "fourth", QoS::AtLeastOnce, 4)).await;
    for payload in ["first", "second", "third", "fourth"] {
        assert_eq!(subscriber.payload().await, payload);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_sessions_of_a_dead_node_are_disconnected_in_all_ranges() {
    let cluster = Cluster::start_spread(2).await;
    let mut clients = Vec::new();
    for range in 0..cluster.ranges.len() {
        cluster.ranges[range].lead(Some(range % 2));
        clients.push(cluster.connect(0, persistent(Version::V5, client_in(&cluster, range, "c"))).await);
    }
    let [first, second] = [0, 1].map(|node| &cluster.members[node].node);
    let count = || [first, second].map(|node| node.inbox.holders().iter().map(|(_, count)| count).sum::<u64>());
    assert_eq!(count(), [4, 4], "each leader reports the sessions in its ranges");
    assert_eq!(second.inbox.detach_node(first.run).await, Ok(4));
    assert_eq!(first.inbox.detach_node(first.run).await, Ok(4));
    until("all sessions are disconnected", || count() == [0, 0]).await;
}
