//! Tests how a cluster treats its clients when connections between nodes break, and when a node gets no answer to a
//! Raft command, so that it does not know whether the command was applied.

use base_types::{
    ClientId, ClientKey, ConnectionOrder, PacketId, QoS, SubscriptionFilter, SubscriptionOptions, TenantId, TopicName,
};
use bytes::Bytes;
use dist_worker::api::Route;
use hermod_data_path::delivery::routes::repair_routes;
use hermod_data_path::records::counters;
use hermod_data_path::testing::{Cluster, Device, Fate, clean, persistent, publish, until};
use mqtt_codec::{Ack, Connect, Disconnect, Packet, Publish, ReasonCode, Version, Will};
use std::collections::HashMap;
use std::time::Duration;

/// Checks that the connection of a client is open.
async fn assert_alive(device: &mut Device) {
    device.send(Packet::PingReq).await;
    assert_eq!(device.answer().await, Some(Packet::PingResp));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_connections_of_a_client_become_one_when_their_nodes_reach_each_other_again() {
    let cluster = Cluster::start(3).await;
    // The interruption is too short for a node to be declared dead.
    cluster.cut(0, 1);
    let mut old = cluster.connect(0, clean(Version::V5, "c")).await;
    let mut new = cluster.connect(1, clean(Version::V5, "c")).await;
    assert_alive(&mut old).await;
    cluster.links.heal();
    old.closed().await;
    assert_alive(&mut new).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_its_client_gave_up_does_not_end_the_next_one() {
    let cluster = Cluster::start(2).await;
    // The node hangs, and the client gives up and connects to another node.
    let hangs = &cluster.members[0];
    hangs.to_inboxes.doom("mover", Fate::Late);
    let given_up = Device::begin(hangs.at, persistent(Version::V5, "mover")).await;
    until("the first connection waits for the inbox", || hangs.to_inboxes.has_come()).await;
    drop(given_up);
    let mut client = cluster.connect(1, persistent(Version::V5, "mover")).await;
    client.subscribe("a", QoS::AtLeastOnce).await;
    hangs.to_inboxes.release().await;
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    publisher.publish(publish("a", "1", QoS::AtLeastOnce, 1)).await;
    assert_eq!(client.payload().await, "1");
    assert_alive(&mut client).await;
}

/// Other nodes may have sent no messages to the subscriber, because they treated its node as dead.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_subscriber_whose_node_was_declared_dead_is_disconnected_so_that_it_subscribes_again() {
    let cluster = Cluster::start(2).await;
    let mut subscriber = cluster.connect(1, clean(Version::V5, "subscriber")).await;
    subscriber.subscribe("a", QoS::AtLeastOnce).await;
    let mut session = cluster.connect(1, persistent(Version::V5, "session")).await;
    session.subscribe("a", QoS::AtLeastOnce).await;
    let hung = cluster.members[1].node.run;
    cluster.members[0].node.dist.forget_run(hung).await.unwrap();
    subscriber.closed().await;
    assert_alive(&mut session).await;
}

/// [MQTT-3.3.1-1], [MQTT-4.4.0-1]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_whose_commits_end_as_unknown_repeats_messages_only_with_dup_and_on_a_new_connection() {
    let cluster = Cluster::start(2).await;
    let at = cluster.members[1].at;
    cluster.connect(1, persistent(Version::V5, "reader")).await.subscribe("t", QoS::ExactlyOnce).await;
    let reader = tokio::spawn(async move {
        let mut seen = HashMap::new();
        for connection in 0.. {
            let mut device = Device::begin(at, persistent(Version::V5, "reader")).await;
            // The node can refuse this connection while the outcome of commands from the last one is unknown.
            match device.answer().await {
                Some(Packet::ConnAck(ack)) if !ack.reason_code.is_error() => {}
                _ => continue,
            }
            while let Some(message) = device.next_message().await {
                if message.payload == "end" {
                    return connection;
                }
                let before = seen.insert(message.payload.clone(), (connection, message.packet_id));
                if let Some((earlier, packet_id)) = before {
                    assert!(earlier < connection && packet_id == message.packet_id && message.dup, "{message:?}");
                }
            }
        }
        0
    });
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    for number in 0..500 {
        let payload = number.to_string().into();
        publisher.publish(Publish { payload, ..publish("t", "", QoS::ExactlyOnce, 1) }).await;
        // The reader has not acknowledged all messages yet.
        match number % 10 {
            2 | 6 => cluster.inboxes.hold(1),
            4 => cluster.inboxes.release(1),
            // The node gets a snapshot instead of the entries that it missed, so the outcome of its commits stays
            // unknown.
            9 => cluster.inboxes.install(1, 0).unwrap(),
            _ => {}
        }
        publisher.send(Packet::PubRel(Ack::new(PacketId::MIN, ReasonCode::Success))).await;
        publisher.answer().await;
    }
    cluster.inboxes.release(1);
    publisher.publish(publish("t", "end", QoS::AtLeastOnce, 1)).await;
    assert!(reader.await.unwrap() > 0, "no commit ended as unknown");
}

/// While the node hangs, the client continues on another node and sends its message again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_hung_between_commit_and_delivery_delivers_nothing_out_of_order() {
    let cluster = Cluster::start(3).await;
    let hangs = &cluster.members[0];
    let mut subscriber = cluster.connect(2, clean(Version::V5, "subscriber")).await;
    subscriber.subscribe("t", QoS::ExactlyOnce).await;
    let mut stranded = cluster.connect(0, persistent(Version::V5, "publisher")).await;
    hangs.to_inboxes.doom("first", Fate::Unheard);
    let first = publish("t", "first", QoS::ExactlyOnce, 1);
    stranded.send(Packet::Publish(first.clone())).await;
    until("the message is on its way", || hangs.to_inboxes.has_come()).await;
    cluster.cut(0, 1);
    cluster.inboxes.hold(0);

    let mut publisher = cluster.connect(1, persistent(Version::V5, "publisher")).await;
    assert!(publisher.session_present);
    publisher.publish(Publish { dup: true, ..first }).await;
    publisher.publish(publish("t", "second", QoS::ExactlyOnce, 2)).await;
    assert_eq!(subscriber.payload().await, "second");

    cluster.skip(Duration::from_secs(10));
    hangs.to_inboxes.release().await;
    // Only now can the node learn that the session has moved.
    cluster.inboxes.release(0);
    let lost = || hangs.node.metrics.node().dropped.get(counters::UNAVAILABLE);
    until("the late message is dropped", || lost() == 1).await;
    publisher.publish(publish("t", "third", QoS::ExactlyOnce, 3)).await;
    assert_eq!(subscriber.payload().await, "third");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_subscription_of_a_node_that_hung_does_not_come_back_after_it_was_removed() {
    let cluster = Cluster::start(2).await;
    let hangs = &cluster.members[0];
    let mut stranded = cluster.connect(0, persistent(Version::V5, "mover")).await;
    hangs.to_routes.doom("mover", Fate::Late);
    stranded.ask_for("unwanted", QoS::AtLeastOnce).await;
    until("the route waits to be committed", || hangs.to_routes.has_come()).await;
    cluster.cut(0, 1);

    let mut client = cluster.connect(1, persistent(Version::V5, "mover")).await;
    client.unsubscribe("unwanted").await;
    cluster.skip(Duration::from_secs(10));
    hangs.to_routes.release().await;
    let routes = || cluster.members[1].node.dist.route_count();
    until("the late route is removed", || routes() == 0).await;
}

/// The node answers SUBSCRIBE first, and checks later whether the session still has this subscription.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_subscription_is_answered_although_the_node_cannot_check_the_owner_of_the_session() {
    let cluster = Cluster::start(2).await;
    let hangs = &cluster.members[0];
    let mut client = cluster.connect(0, persistent(Version::V5, "patient")).await;
    hangs.to_routes.doom("patient", Fate::Late);
    client.ask_for("wanted", QoS::AtLeastOnce).await;
    until("the route waits to be committed", || hangs.to_routes.has_come()).await;
    cluster.inboxes.hold(0);
    // The commit of this connection does not reach the node that checks the owner.
    let _other = cluster.connect(1, persistent(Version::V5, "other")).await;
    cluster.skip(Duration::from_secs(10));
    hangs.to_routes.release().await;
    // The node tries to check the owner for more than a minute. The answer does not wait for that.
    let answer = client.answer().await;
    assert!(matches!(answer, Some(Packet::SubAck(_))), "{answer:?}");
}

/// A QoS 2 message with the retain flag needs two commits: its packet id in the publisher's session, and then the
/// retained message.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retained_message_whose_first_publish_ended_as_unknown_is_retained_once_it_is_acknowledged() {
    for fate in [Fate::Done, Fate::Lost] {
        let cluster = Cluster::start(2).await;
        let mut publisher = cluster.connect(0, persistent(Version::V5, "publisher")).await;
        cluster.members[0].to_inboxes.doom("kept", fate);
        let message = Publish { retain: true, ..publish("state", "kept", QoS::ExactlyOnce, 1) };
        publisher.send(Packet::Publish(message.clone())).await;
        publisher.closed().await;

        let mut publisher = cluster.connect(1, persistent(Version::V5, "publisher")).await;
        assert!(publisher.session_present);
        match publisher.publish(Publish { dup: true, ..message }).await {
            Some(Packet::PubRec(ack)) if !ack.reason_code.is_error() => {}
            other => panic!("{fate:?}: {other:?}"),
        }
        let mut reader = cluster.connect(0, clean(Version::V5, "reader")).await;
        reader.subscribe("state", QoS::AtLeastOnce).await;
        assert_eq!(reader.payload().await, "kept", "{fate:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_will_whose_publish_ended_as_unknown_reaches_live_subscribers_once() {
    for fate in [Fate::Done, Fate::Lost] {
        let cluster = Cluster::start(2).await;
        let mut watchers = Vec::new();
        for node in 0..2 {
            let mut watcher = cluster.connect(node, clean(Version::V5, ["w0", "w1"][node])).await;
            watcher.subscribe("will", QoS::AtLeastOnce).await;
            watchers.push(watcher);
        }
        let will = Will {
            topic: TopicName::new("will").unwrap(),
            payload: Bytes::from_static(b"gone"),
            qos: QoS::AtLeastOnce,
            retain: false,
            delay_interval: 0,
            message_expiry_interval: None,
            forwarded: Bytes::new(),
            payload_is_utf8: false,
        };
        let mortal = cluster.connect(1, Connect { will: Some(will), ..clean(Version::V5, "mortal") }).await;
        // The Raft leader of the store of persistent sessions publishes wills.
        cluster.members[0].to_inboxes.doom("gone", fate);
        drop(mortal);
        for watcher in &mut watchers {
            assert_eq!(watcher.payload().await, "gone", "{fate:?}");
        }
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        publisher.publish(publish("will", "end", QoS::AtLeastOnce, 1)).await;
        for watcher in &mut watchers {
            assert_eq!(watcher.payload().await, "end", "{fate:?}: the will came twice");
        }
    }
}

/// The routes of a session are removed a moment after the session has ended.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routes_of_an_ended_session_deliver_nothing_to_the_next_session_of_the_client() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.members[0].node;
    let mut earlier = cluster.connect(0, persistent(Version::V5, "c")).await;
    let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("c").unwrap() };
    let old = node.inbox.incarnation(&id).unwrap();
    earlier.send(Packet::Disconnect(Disconnect::default())).await;
    earlier.closed().await;
    let mut client = cluster.connect(0, Connect { clean_start: true, ..persistent(Version::V5, "c") }).await;
    let new = node.inbox.incarnation(&id).unwrap();
    assert_ne!(old, new);
    let route = |filter: &str, incarnation| {
        let filter = SubscriptionFilter::parse(&filter.into()).unwrap();
        let options = SubscriptionOptions { qos: QoS::AtLeastOnce, ..SubscriptionOptions::default() };
        Route::to_inbox(id.clone(), ConnectionOrder { incarnation, number: 1 }, filter, options)
    };
    // A QoS 0 message needs a subscription too, but must find the session by the routes below.
    client.subscribe("+/b", QoS::AtLeastOnce).await;
    node.dist.remove(vec![route("+/b", new).of_any_owner()]).await.unwrap();
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    // One route of the ended session lies between two of the new one, in whatever order they are found.
    for (topic, stale) in [("0/b", "#"), ("1/b", "+"), ("2/b", "b"), ("3/b", "+/#")] {
        let filters = ["#", "+", "b", "+/#"].map(|end| (format!("{}/{end}", &topic[..1]), end == stale));
        let routes = filters.iter().map(|(filter, is_stale)| route(filter, if *is_stale { old } else { new }));
        node.dist.add(routes.collect()).await.unwrap();
        publisher.send(Packet::Publish(publish(topic, "live", QoS::AtMostOnce, 0))).await;
        publisher.publish(publish(topic, "queued", QoS::AtLeastOnce, 1)).await;
        publisher.publish(publish(topic, "end", QoS::AtLeastOnce, 1)).await;
        let mut got = Vec::new();
        while got.last().is_none_or(|last| last != "end") {
            got.push(client.payload().await);
        }
        assert_eq!(got, ["live", "queued", "end"], "{stale} is a route of the ended session");
    }
}

/// After a lossy recovery of the sessions, an older session of a client may be the latest one that survived.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_recovery_a_surviving_session_gets_its_messages_although_a_lost_one_has_its_routes() {
    let cluster = Cluster::start(1).await;
    let member = &cluster.members[0];
    let node = &member.node;
    let mut client = cluster.connect(0, persistent(Version::V5, "c")).await;
    client.subscribe("a", QoS::AtLeastOnce).await;
    let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("c").unwrap() };
    let incarnation = node.inbox.incarnation(&id).unwrap() + 1_000_000_000;
    let options = SubscriptionOptions { qos: QoS::AtLeastOnce, ..SubscriptionOptions::default() };
    let filter = SubscriptionFilter::parse(&"a".into()).unwrap();
    let lost = Route::to_inbox(id, ConnectionOrder { incarnation, number: 1 }, filter, options);
    node.dist.add(vec![lost]).await.unwrap();
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    publisher.publish(publish("a", "to nobody", QoS::AtLeastOnce, 1)).await;
    assert_eq!(repair_routes(node, None).await, Ok(1));
    publisher.publish(publish("a", "to the survivor", QoS::AtLeastOnce, 2)).await;
    assert_eq!(client.payload().await, "to the survivor");
    assert_eq!(repair_routes(node, None).await, Ok(0));
}

/// A recovery can lose a SUBSCRIBE or UNSUBSCRIBE in one store, and keep it in the other.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_recovery_the_routes_of_a_session_match_its_subscriptions() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.members[0].node;
    let mut client = cluster.connect(0, persistent(Version::V5, "c")).await;
    client.subscribe_all(["changed", "same"], QoS::AtLeastOnce).await;
    let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("c").unwrap() };
    let set_by = ConnectionOrder { incarnation: node.inbox.incarnation(&id).unwrap(), number: u64::MAX - 1 };
    let stale = |filter: &str| {
        let filter = SubscriptionFilter::parse(&filter.into()).unwrap();
        Route::to_inbox(id.clone(), set_by, filter, SubscriptionOptions::default())
    };
    let count = node.dist.route_count();
    node.dist.add(["changed", "removed", "$share/group/left"].map(stale).into()).await.unwrap();
    repair_routes(node, None).await.unwrap();
    assert_eq!(node.dist.route_count(), count);
    let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
    for topic in ["changed", "same"] {
        publisher.publish(publish(topic, "queued", QoS::AtLeastOnce, 1)).await;
        assert_eq!(client.next_message().await.unwrap().qos, QoS::AtLeastOnce, "{topic}");
    }
}
