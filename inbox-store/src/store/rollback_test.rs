//! Tests of the packet ids that a client has to free after a restore, an import or a recovery.

use super::store_test::{Node, Restricted, TestAnswer};
use crate::schema::lossless::Lossless;
use crate::state::State;
use crate::testing::{LIMITS, NODE, START, attach, inbox, insert, message, to};
use crate::{ImportedSession, ImportedState, InboxConfig, InboxCoproc, command};
use base_kv_api::testing::MemSpace;
use base_kv_api::{ApplyCx, Coproc, NEWEST_LOG_FORMAT, RangeClient, RangeId};
use base_types::{Message, PacketId, QoS, WallMs};
use inbox_api::{Attach, Commit, Freeing, InboxReceiver, Insert, Origin, PACKET_IDS, SessionVersion};
use std::ops::Range;
use std::sync::Arc;

/// Connects the client at the time `since`. Returns its version, and the numbers whose packet ids it has to free.
async fn connect(node: &Node, since: u64) -> (SessionVersion, Range<u64>) {
    let attached = node.store.attach(Attach { since, ..attach("c", 100) }).await.unwrap();
    (attached.version.unwrap(), attached.unfreed)
}

async fn free(node: &Node, version: SessionVersion, step: Freeing) {
    node.commit("c", version, Commit { freeing: Some(step), ..Commit::default() }).await;
}

async fn queue(node: &Node, version: SessionVersion) {
    let message = Arc::new(Message { qos: QoS::ExactlyOnce, ..message(b"x") });
    let receiver = InboxReceiver { qos: QoS::ExactlyOnce, ..to("c", version.incarnation) };
    node.store.insert(Insert { message, ..insert(b"", vec![receiver]) }).await.unwrap();
}

/// Imports a session whose messages below 9 may have been sent.
async fn import(node: &Node, is_restored: bool) {
    let state = ImportedState {
        is_restored,
        has_empty_queue: true,
        pause: None,
        will_handling: crate::WillHandling::Schedule,
        owner: "ann".into(),
        expiry_secs: 100,
        limits: LIMITS,
        detached_at: None,
        next_seq: 9,
        sent_upto: 9,
        released: Vec::new(),
        inbound: Vec::new(),
        will: None,
    };
    let (subscriptions, messages) = Default::default();
    let session = ImportedSession {
        inbox: inbox("c"),
        source: 9,
        number: 1,
        state: Some(state),
        subscriptions,
        retained_due: Vec::new(),
        messages,
    };
    node.store.import(session).await.unwrap();
}

/// Recovers the range, and returns the time of the recovery.
fn recover(range: &Restricted) -> u64 {
    let id = RangeId { id: 0, lineage: 1, epoch: 1 }.recovered(WallMs(1_800_000_000_000), 0, 1);
    *range.id.lock() = Some(id);
    id.recovered_at().unwrap().0
}

#[tokio::test]
async fn later_connections_continue_to_free_packet_ids_until_all_are_free() {
    for is_restored in [true, false] {
        let (node, end) = (Node::new(), 9 + PACKET_IDS);
        import(&node, is_restored).await;
        assert_eq!(connect(&node, START.0).await.1, 9..end);
        let (version, unfreed) = connect(&node, START.0).await;
        assert_eq!(unfreed, 9..end);
        free(&node, version, Freeing::Upto(200)).await;
        let node = node.restarted();
        let (version, unfreed) = connect(&node, START.0).await;
        assert_eq!(unfreed, 200..end);
        free(&node, version, Freeing::Upto(end)).await;
        assert!(connect(&node, START.0).await.1.is_empty());
    }
}

#[tokio::test]
async fn a_message_that_is_queued_after_a_recovery_has_an_unfreed_id_although_its_number_was_reserved() {
    let (node, range) = Node::restricted(NEWEST_LOG_FORMAT);
    let (version, _) = connect(&node, START.0).await;
    queue(&node, version).await;
    node.commit("c", version, Commit { sent_upto: Some(100), ..Commit::default() }).await;
    let at = recover(&range);
    queue(&node, version).await;
    // The clock of the node is late.
    let (version, unfreed) = connect(&node, at - 1).await;
    assert_eq!(unfreed, 2..2 + PACKET_IDS);
    free(&node, version, Freeing::Upto(50)).await;
    queue(&node, version).await;
    assert_eq!(connect(&node, at + 1).await.1, 50..2 + PACKET_IDS);
}

#[tokio::test]
async fn a_connection_from_before_a_recovery_ends_before_it_sends_a_message_with_an_unfreed_id() {
    let (node, range) = Node::restricted(NEWEST_LOG_FORMAT);
    let (old, _) = connect(&node, START.0).await;
    let at = recover(&range);
    queue(&node, old).await;
    assert_eq!(node.told().first(), Some(&TestAnswer::Interrupted(inbox("c"), old)));
    let (new, _) = connect(&node, at - 1).await;
    queue(&node, new).await;
    assert!(!node.told().contains(&TestAnswer::Interrupted(inbox("c"), new)));
}

/// Publishes a QoS 2 message with the same packet id and content as all others, and returns the length of the queue.
async fn publish(node: &Node, version: SessionVersion) -> u64 {
    let packet_id = PacketId::new(1).unwrap();
    let origin = Origin::Inbound { inbox: inbox("c"), version, packet_id, has_other_receivers: false, members: None };
    let message = Arc::new(Message { qos: QoS::ExactlyOnce, ..message(b"pulse") });
    node.store.insert(Insert { origin, message, ..insert(b"", vec![to("c", version.incarnation)]) }).await.unwrap();
    node.store.stats().queued_messages
}

#[tokio::test]
async fn after_a_recovery_a_message_with_the_packet_id_and_content_of_an_earlier_one_is_queued() {
    let (node, range) = Node::restricted(NEWEST_LOG_FORMAT);
    let queued_after_publish = async |since| publish(&node, connect(&node, since).await.0).await;
    assert_eq!([queued_after_publish(START.0).await, queued_after_publish(START.0).await], [1, 1]);
    let at = recover(&range);
    assert_eq!([queued_after_publish(at + 1).await, queued_after_publish(at + 2).await], [2, 2]);
}

#[tokio::test]
async fn a_connection_that_outlasts_a_recovery_can_reuse_a_packet_id_whose_release_was_lost() {
    let (node, range) = Node::restricted(NEWEST_LOG_FORMAT);
    let (version, _) = connect(&node, START.0).await;
    assert_eq!(publish(&node, version).await, 1);
    recover(&range);
    assert_eq!([publish(&node, version).await, publish(&node, version).await], [2, 2]);
}

#[tokio::test]
async fn a_message_from_after_a_recovery_is_queued_once_although_its_connection_is_older() {
    let (node, range) = Node::restricted(NEWEST_LOG_FORMAT);
    let (version, _) = connect(&node, START.0).await;
    let at = recover(&range);
    assert_eq!(publish(&node, version).await, 1);
    assert_eq!(publish(&node, connect(&node, at + 1).await.0).await, 1);
}

#[tokio::test]
async fn a_retry_after_a_lossless_recovery_is_queued_once() {
    let (node, range) = Node::restricted(NEWEST_LOG_FORMAT);
    assert_eq!(publish(&node, connect(&node, START.0).await.0).await, 1);
    let at = WallMs(1_800_000_000_000);
    *range.id.lock() = Some(RangeId { id: 0, lineage: 1, epoch: 1 }.recovered_without_loss(at, 0, 1));
    assert_eq!(publish(&node, connect(&node, at.0 + 1).await.0).await, 1);
}

/// Applies the command with which a recovery begins the new Raft log.
async fn begin_log(range: &Restricted, before: RangeId, after: RangeId, is_lossless: bool) {
    let coproc = InboxCoproc::new(InboxConfig::new(NODE)).0;
    let first = |format| coproc.after_recovery(is_lossless.then_some(before), after, format);
    assert_eq!(first(4), None, "release 0.3.0 can't read it");
    range.mutate(first(NEWEST_LOG_FORMAT).unwrap()).await.unwrap();
}

/// Recovers the range once more, a minute after the last time, and returns the time of the recovery.
async fn recover_again(range: &Restricted, is_lossless: bool) -> u64 {
    let before = range.lineage().unwrap();
    let at = before.recovered_at().unwrap().plus_secs(60);
    let after = if is_lossless { before.recovered_without_loss(at, 0, 1) } else { before.recovered(at, 0, 1) };
    begin_log(range, before, after, is_lossless).await;
    *range.id.lock() = Some(after);
    at.0
}

#[tokio::test]
async fn lossless_recoveries_after_a_lossy_one_change_nothing_for_a_session_that_was_used_in_between() {
    let (node, range) = Node::restricted(NEWEST_LOG_FORMAT);
    let (mut version, _) = connect(&node, recover(&range) + 1).await;
    assert_eq!(publish(&node, version).await, 1);
    for _ in 0..2 {
        let at = recover_again(&range, true).await;
        assert_eq!(publish(&node, version).await, 1);
        let unfreed;
        (version, unfreed) = connect(&node, at + 1).await;
        assert_eq!((publish(&node, version).await, unfreed), (1, 0..0));
    }
}

#[tokio::test]
async fn a_lossless_recovery_hides_no_lossy_one_since_the_last_connection() {
    for are_lossless in [&[true][..], &[true, false], &[true, false, true]] {
        let (node, range) = Node::restricted(NEWEST_LOG_FORMAT);
        // The session is used just before the last lossy recovery.
        let since = if are_lossless.contains(&false) { recover(&range) + 1 } else { START.0 };
        assert_eq!(publish(&node, connect(&node, since).await.0).await, 1);
        let mut at = recover(&range);
        for is_lossless in are_lossless {
            at = recover_again(&range, *is_lossless).await;
        }
        let (version, unfreed) = connect(&node, at + 1).await;
        assert_eq!((publish(&node, version).await, unfreed.is_empty()), (2, false), "{are_lossless:?}");
    }
}

/// Recovers the range with a loss. The node that sends the commands does not notice, as if it had no replica.
async fn recover_unnoticed(range: &Restricted) -> u64 {
    let before = RangeId { id: 0, lineage: 1, epoch: 1 };
    let after = before.recovered(WallMs(1_800_000_000_000), 0, 1);
    begin_log(range, before, after, false).await;
    after.recovered_at().unwrap().0
}

#[tokio::test]
async fn a_client_frees_its_packet_ids_although_its_node_has_not_noticed_the_recovery() {
    let (node, range) = Node::restricted(NEWEST_LOG_FORMAT);
    connect(&node, START.0).await;
    let at = recover_unnoticed(&range).await;
    assert_eq!(connect(&node, at + 1).await.1, 1..1 + PACKET_IDS);
    recover(&range);
    assert_eq!(connect(&node, at + 2).await.1, 1..1 + PACKET_IDS);
}

#[tokio::test]
async fn a_packet_id_whose_release_was_lost_can_be_reused_at_a_node_that_has_not_noticed_the_recovery() {
    let (node, range) = Node::restricted(NEWEST_LOG_FORMAT);
    let (version, _) = connect(&node, START.0).await;
    assert_eq!(publish(&node, version).await, 1);
    recover_unnoticed(&range).await;
    assert_eq!([publish(&node, version).await, publish(&node, version).await], [2, 2]);
}

#[test]
fn a_replica_that_starts_again_knows_which_recoveries_have_lost_nothing() {
    let period = Lossless { after: WallMs(10), upto: WallMs(20) };
    let (mut space, config) = (MemSpace::default(), InboxConfig::new(NODE));
    let cx = ApplyCx { index: 1, position: 0, stamped: START, counts: true };
    State::new(config.clone()).mutate(&cx, &command::lossless(period), &mut space).unwrap();
    let state = State::from_keys(config, &space).unwrap();
    assert_eq!([5, 10, 15, 20, 21].map(|named| state.last_loss(Some(WallMs(named))).unwrap().0), [10, 10, 10, 10, 21]);
    assert_eq!(state.last_loss(None), Some(WallMs(10)));
}

#[tokio::test]
async fn the_store_gives_up_after_three_connections_in_a_row_without_an_answer() {
    let node = Node::new();
    import(&node, true).await;
    let asked = Freeing::Asked;
    for step in [asked, asked, Freeing::Upto(20), asked, asked, asked] {
        let (version, unfreed) = connect(&node, START.0).await;
        assert!(!unfreed.is_empty());
        free(&node, version, step).await;
    }
    assert!(connect(&node, START.0).await.1.is_empty());
}

#[tokio::test]
async fn while_older_releases_run_only_the_first_connection_frees_packet_ids() {
    let (node, _) = Node::restricted(command::FREEING_FORMAT - 1);
    import(&node, true).await;
    let (version, unfreed) = connect(&node, START.0).await;
    assert_eq!(unfreed, 9..9 + PACKET_IDS);
    free(&node, version, Freeing::Upto(20)).await;
    assert!(connect(&node, START.0).await.1.is_empty());
}

#[tokio::test]
async fn later_connections_free_the_packet_ids_of_dropped_messages_before_their_next_use() {
    let node = Node::new();
    let (version, _) = connect(&node, START.0).await;
    for seq in [3, 1] {
        let mut removal = Commit { done: vec![seq], ..Commit::default() };
        removal.abandon(seq);
        node.commit("c", version, removal).await;
    }
    let node = node.restarted();
    let (version, unfreed) = connect(&node, START.0).await;
    assert_eq!(unfreed, 1 + PACKET_IDS..4 + PACKET_IDS);
    free(&node, version, Freeing::Upto(unfreed.end)).await;
    assert!(connect(&node, START.0).await.1.is_empty());
}

#[tokio::test]
async fn messages_that_were_queued_before_a_lossy_recovery_may_have_been_sent() {
    let (node, range) = Node::restricted(NEWEST_LOG_FORMAT);
    let (version, _) = connect(&node, START.0).await;
    queue(&node, version).await;
    queue(&node, version).await;
    let attach_at = |since| Attach { since, ..attach("c", 100) };
    let before = node.store.attach(attach_at(START.0)).await.unwrap();
    assert_eq!(before.forgotten_upto, 0);
    let at = recover(&range);
    for since in [at + 1, at + 2] {
        let after = node.store.attach(attach_at(since)).await.unwrap();
        assert_eq!((after.sent_upto, after.forgotten_upto), (before.sent_upto, 3));
        queue(&node, version).await;
    }
}

#[tokio::test]
async fn a_restore_forgets_deliveries_but_an_import_does_not() {
    for (is_restored, forgotten_upto) in [(true, 9), (false, 0)] {
        let node = Node::new();
        import(&node, is_restored).await;
        assert_eq!(node.store.attach(attach("c", 100)).await.unwrap().forgotten_upto, forgotten_upto);
    }
}
