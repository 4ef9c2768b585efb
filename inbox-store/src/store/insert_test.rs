//! Tests of wills, and of QoS 2 messages from persistent sessions: each receiver gets a message once, whatever fails.

use super::store_test::{Node, payloads, with_will};
use crate::TenantLimits;
use crate::command::LIMITS_FORMAT;
use crate::range::USUAL_RECEIVERS;
use crate::testing::{LIMITS, attach, client, inbox, insert, message, to};
use base_kv_api::{NEWEST_LOG_FORMAT, OLDEST_LOG_FORMAT};
use base_types::{Message, PacketId, TopicName};
use inbox_api::{
    Attach, Commit, DropCause, FullPolicy, InboxReceiver, Insert, InsertOutcome, Origin, QueueLimits, SessionVersion,
    WillFate,
};
use std::sync::Arc;
use std::sync::atomic::Ordering;

const ID: PacketId = PacketId::new(9).unwrap();

/// Number of sessions for which a message needs three commands.
const MANY: usize = 2 * USUAL_RECEIVERS + 1;

fn from_publisher(version: SessionVersion, payload: &[u8], receivers: &[InboxReceiver]) -> Insert {
    let origin = Origin::Inbound {
        inbox: inbox("publisher"),
        version,
        packet_id: ID,
        has_other_receivers: false,
        members: None,
    };
    Insert { origin, ..insert(payload, receivers.to_vec()) }
}

async fn sessions(node: &Node, range: std::ops::Range<usize>, limits: QueueLimits) -> Vec<InboxReceiver> {
    let mut receivers = Vec::new();
    for n in range {
        let name = format!("s{n}");
        let version = node.attach(Attach { limits, ..attach(&name, 100) }).await;
        receivers.push(to(&name, version.incarnation));
    }
    // The order of the subscription routes is not that of the sessions.
    receivers.reverse();
    receivers
}

async fn copies(node: &Node, receiver: &InboxReceiver, payload: &[u8]) -> usize {
    queue_of(node, receiver).await.iter().filter(|other| *other == payload).count()
}

#[tokio::test]
async fn a_crash_between_the_commands_of_a_message_costs_no_session_its_copy() {
    for made in 0..=MANY.div_ceil(USUAL_RECEIVERS) {
        let (node, range) = Node::restricted(NEWEST_LOG_FORMAT);
        let publisher = node.attach(attach("publisher", 100)).await;
        let mut receivers = sessions(&node, 0..MANY, LIMITS).await;
        range.lost.store(u64::MAX << made, Ordering::Relaxed);
        let first = node.store.insert(from_publisher(publisher, b"x", &receivers)).await;
        assert_eq!(first.is_ok(), made * USUAL_RECEIVERS >= MANY, "{made}");
        range.lost.store(0, Ordering::Relaxed);

        // Before the client sends the message again, the sessions change, so that other ones share a command.
        let gone = receivers.remove(MANY / 2);
        let version = SessionVersion { incarnation: gone.incarnation, attach: 1 };
        node.detach(gone.client.as_str(), version, WillFate::Discard).await;
        receivers.extend(sessions(&node, MANY..MANY + 2, LIMITS).await);
        for _ in 0..2 {
            let again = node.store.insert(from_publisher(publisher, b"x", &receivers)).await.unwrap();
            assert_eq!(again.len(), receivers.len());
            for receiver in &receivers[..MANY - 1] {
                assert_eq!(copies(&node, receiver, b"x").await, 1, "{made} {receiver:?}");
            }
        }
        let repeated = node.store.insert(from_publisher(publisher, b"x", &receivers)).await.unwrap();
        assert!(repeated.iter().all(|outcome| *outcome == InsertOutcome::Repeated), "{made} {repeated:?}");
    }
}

fn on(topic: &'static str, publisher: &str, payload: &[u8], receivers: &[InboxReceiver]) -> Insert {
    let (topic, publisher) = (TopicName::new(topic).unwrap(), Some(client(publisher)));
    Insert { message: Arc::new(Message { topic, publisher, ..message(payload) }), ..insert(b"", receivers.to_vec()) }
}

async fn queue_of(node: &Node, receiver: &InboxReceiver) -> Vec<Vec<u8>> {
    let version = SessionVersion { incarnation: receiver.incarnation, attach: 1 };
    payloads(&node.store.fetch(&inbox(receiver.client.as_str()), version, 1, 1000, 1 << 20).await.unwrap())
}

#[tokio::test]
async fn only_messages_of_other_publishers_on_other_topics_come_between_the_parts_of_a_message() {
    let (node, _) = Node::restricted(NEWEST_LOG_FORMAT);
    let publisher = node.attach(attach("publisher", 100)).await;
    let all = sessions(&node, 0..MANY + USUAL_RECEIVERS, LIMITS).await;
    let (last, origin) = (&all[..1], from_publisher(publisher, b"", &[]).origin);
    let sent = [
        Insert { origin, ..on("all", "publisher", b"broadcast", &all) },
        on("own", "publisher", b"same publisher", last),
        on("all", "second", b"same topic", last),
        on("other", "second", b"behind its own", last),
        on("unrelated", "third", b"unrelated", last),
    ];
    for outcomes in sent.map(|insert| node.store.insert(insert)) {
        assert!(outcomes.await.unwrap().iter().all(|outcome| *outcome == InsertOutcome::Stored));
    }
    let expected = ["unrelated", "broadcast", "same publisher", "same topic", "behind its own"];
    assert_eq!(queue_of(&node, &last[0]).await, expected.map(str::as_bytes));
}

#[tokio::test]
async fn a_paced_message_is_proposed_before_its_publisher_leaves_or_moves_and_before_a_backup() {
    let (node, _) = Node::restricted(NEWEST_LOG_FORMAT);
    let publisher = node.attach(attach("publisher", 100)).await;
    let all = sessions(&node, 0..2 * MANY, LIMITS).await;
    for round in 1..=3 {
        let sent = node.store.insert(on("all", "publisher", b"x", &all));
        node.store.hurry(&inbox("another"));
        assert!(node.store.stored_messages() < round * all.len() as u64);
        match round {
            1 => node.store.hurry(&inbox("publisher")),
            2 => drop(node.store.settled()),
            _ => node.detach("publisher", publisher, WillFate::Publish).await,
        }
        assert_eq!(node.store.stored_messages(), round * all.len() as u64);
        sent.await.unwrap();
    }
}

async fn due_will(node: &Node) -> Origin {
    let version = node.attach(with_will(attach("host", 100), 0)).await;
    node.detach("host", version, WillFate::Publish).await;
    Origin::Will { inbox: inbox("host"), version, members: None }
}

#[tokio::test]
async fn each_session_gets_a_will_once_whichever_of_its_commands_are_lost() {
    for lost in 1..0b1000 {
        let (node, range) = Node::restricted(NEWEST_LOG_FORMAT);
        let receivers = sessions(&node, 0..MANY, LIMITS).await;
        let will = Insert { origin: due_will(&node).await, ..insert(b"will", receivers.clone()) };
        range.lost.store(lost, Ordering::Relaxed);
        assert!(node.store.insert(will.clone()).await.is_err());
        assert_eq!(node.store.stats().wills, 1, "{lost:b}");
        for _ in 0..2 {
            node.store.insert(will.clone()).await.unwrap();
        }
        for receiver in &receivers {
            assert_eq!(copies(&node, receiver, b"will").await, 1, "{lost:b} {receiver:?}");
        }
        assert_eq!((node.store.stats().wills, node.store.ranges().all()[0].sources()), (0, Vec::new()));
    }
}

#[tokio::test]
async fn no_command_is_too_large_although_few_receivers_have_many_subscription_identifiers() {
    let (node, range) = Node::restricted(NEWEST_LOG_FORMAT);
    let mut receivers = sessions(&node, 0..60, LIMITS).await;
    receivers.iter_mut().for_each(|receiver| receiver.subscription_identifiers = vec![200_000_000; 10_000]);
    for origin in [Origin::None, due_will(&node).await] {
        let outcomes = node.store.insert(Insert { origin, ..insert(b"x", receivers.clone()) }).await;
        assert_eq!(outcomes, Ok(vec![InsertOutcome::Stored; receivers.len()]));
    }
    assert!(range.sizes.lock().iter().all(|size| *size < 2 << 20));
}

#[tokio::test]
async fn while_older_releases_run_a_will_is_a_single_command() {
    let (node, range) = Node::restricted(crate::command::WILL_PARTS_FORMAT - 1);
    let will = Insert { origin: due_will(&node).await, ..insert(b"will", sessions(&node, 0..MANY, LIMITS).await) };
    range.lost.store(0b10, Ordering::Relaxed);
    assert_eq!(node.store.insert(will).await, Ok(vec![InsertOutcome::Stored; MANY]));
}

#[tokio::test]
async fn a_command_that_is_lost_in_the_middle_makes_the_later_ones_fail() {
    let (node, range) = Node::restricted(NEWEST_LOG_FORMAT);
    let publisher = node.attach(attach("publisher", 100)).await;
    let receivers = sessions(&node, 0..MANY, LIMITS).await;
    let message = from_publisher(publisher, b"x", &receivers);
    range.lost.store(0b10, Ordering::Relaxed);
    // The third command must not take effect without the second one.
    assert!(node.store.insert(message.clone()).await.is_err());
    assert!(node.store.insert(message).await.is_ok());
    for receiver in &receivers {
        assert_eq!(copies(&node, receiver, b"x").await, 1);
    }
}

#[tokio::test]
async fn a_message_is_refused_only_if_all_sessions_refuse_it() {
    const FULL: QueueLimits = QueueLimits { messages: 0, bytes: 0, when_full: FullPolicy::Reject };
    let rejected = InsertOutcome::Dropped(DropCause::QueueFullRejected);
    let (node, _) = Node::restricted(NEWEST_LOG_FORMAT);
    let publisher = node.attach(attach("publisher", 100)).await;
    let mut receivers = sessions(&node, 0..MANY, FULL).await;
    for _ in 0..2 {
        let outcomes = node.store.insert(from_publisher(publisher, b"x", &receivers)).await.unwrap();
        assert_eq!(outcomes, vec![rejected; MANY], "the client may use the packet id of a refused message again");
    }
    // The first sessions refuse the message, and the last one accepts it.
    receivers.extend(sessions(&node, MANY..MANY + 1, LIMITS).await);
    let outcomes = node.store.insert(from_publisher(publisher, b"x", &receivers)).await.unwrap();
    assert_eq!(outcomes.iter().filter(|outcome| **outcome != rejected).count(), 1);
    let outcomes = node.store.insert(from_publisher(publisher, b"x", &receivers)).await.unwrap();
    assert_eq!(outcomes, vec![InsertOutcome::Repeated; MANY + 1]);
    assert_eq!(copies(&node, &receivers[MANY], b"x").await, 1);
}

/// Some clients use a packet id again when they have sent PUBREL, and forget that PUBREL if the connection breaks.
#[tokio::test]
async fn another_message_with_a_packet_id_in_use_is_a_new_one() {
    let (node, _) = Node::restricted(NEWEST_LOG_FORMAT);
    let publisher = node.attach(attach("publisher", 100)).await;
    let receivers = sessions(&node, 0..1, LIMITS).await;
    for payload in [b"a", b"a", b"b", b"b"] {
        node.store.insert(from_publisher(publisher, payload, &receivers)).await.unwrap();
    }
    for payload in [b"a", b"b"] {
        assert_eq!(copies(&node, &receivers[0], payload).await, 1);
    }
    node.commit("publisher", publisher, Commit { released_inbound: vec![ID], ..Commit::default() }).await;
    node.store.insert(from_publisher(publisher, b"b", &receivers)).await.unwrap();
    assert_eq!(copies(&node, &receivers[0], b"b").await, 2);
}

#[tokio::test]
async fn while_older_releases_run_one_command_has_all_receivers_of_a_message() {
    let (node, range) = Node::restricted(OLDEST_LOG_FORMAT);
    let publisher = node.attach(attach("publisher", 100)).await;
    let receivers = sessions(&node, 0..MANY, LIMITS).await;
    range.lost.store(0b10, Ordering::Relaxed);
    assert!(node.store.insert(from_publisher(publisher, b"x", &receivers)).await.is_ok());
    range.lost.store(0, Ordering::Relaxed);
    let repeated = node.store.insert(from_publisher(publisher, b"x", &receivers)).await.unwrap();
    assert_eq!(repeated, vec![InsertOutcome::Repeated; MANY]);
}

/// Returns how many messages a session with a limit of 2 holds after each step. A step changes the limit of the tenant,
/// and queues 4 messages.
async fn queued_after_changes(log_format: u32, client: &str, steps: [u64; 3]) -> Vec<u64> {
    let (node, _) = Node::restricted(log_format);
    let version = node.attach(Attach { limits: QueueLimits { messages: 2, ..LIMITS }, ..attach(client, 100) }).await;
    let mut queued = Vec::new();
    for messages in steps {
        node.store.set_limits(TenantLimits { defaults: QueueLimits { messages, ..LIMITS }, own: [].into() });
        for _ in 0..4 {
            node.store.insert(insert(b"x", vec![to(client, version.incarnation)])).await.unwrap();
        }
        queued.push(node.store.stored_messages());
    }
    queued
}

#[tokio::test]
async fn a_raised_limit_applies_to_an_existing_queue_and_a_lowered_one_drops_nothing() {
    assert_eq!(queued_after_changes(LIMITS_FORMAT, "c", [2, 5, 1]).await, [2, 5, 5]);
}

#[tokio::test]
async fn a_lowered_limit_applies_once_the_client_connects_with_a_queue_that_fits() {
    let (node, _) = Node::restricted(LIMITS_FORMAT);
    let mut queued = Vec::new();
    for (limit, inserts) in [(9, 5), (2, 1), (7, 3)] {
        let limits = QueueLimits { messages: limit, ..LIMITS };
        let version = node.attach(Attach { limits, ..attach("c", 100) }).await;
        for _ in 0..inserts {
            node.store.insert(insert(b"x", vec![to("c", version.incarnation)])).await.unwrap();
        }
        queued.push(node.store.stored_messages());
    }
    assert_eq!(queued, [5, 6, 7]);
}

#[tokio::test]
async fn a_queue_keeps_its_limit_while_older_releases_run_or_if_it_belongs_to_a_bridge() {
    assert_eq!(queued_after_changes(LIMITS_FORMAT - 1, "c", [2, 5, 1]).await, [2, 2, 2]);
    let bridge = format!("{}cloud", base_types::ClientId::BRIDGE);
    assert_eq!(queued_after_changes(LIMITS_FORMAT, &bridge, [2, 5, 1]).await, [2, 2, 2]);
}
