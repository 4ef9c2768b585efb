//! Tests of streams on a single node, over a Raft group that is simulated in memory.

use super::{Catalog, StreamError, Streams};
use crate::InboxStore;
use crate::store::store_test::Node;
use crate::testing::{RUN, START, client, insert, to};
use base_types::{TenantId, TopicFilter};
use inbox_api::{InboxReceiver, InsertOutcome};
use std::time::Duration;
use stream_api::{
    Cursor, Group, Key, Page, Part, Progress, Read, Refusal, Settings, Stage, Start, Stream, StreamId, StreamView,
    Worker, WorkerId, partition_id,
};

pub(crate) fn stream() -> Stream {
    let filters = vec![group().filter];
    let settings = Settings { filters, partitions: 8, key: Key::Client, keep_secs: 100, max_bytes: 64_000 };
    let (tenant, name) = (TenantId::default(), "t".to_owned());
    Stream { tenant, name, id: StreamId::new(5), revision: 1, stage: Stage::Open, settings }
}

pub(crate) fn group() -> Group {
    Group { name: "g".to_owned(), filter: TopicFilter::new("#").unwrap() }
}

pub(crate) fn worker(number: u64) -> WorkerId {
    WorkerId { run: RUN, number }
}

pub(crate) fn partition(number: u8) -> InboxReceiver {
    to(partition_id("t", number).as_str(), stream().id.number(number))
}

pub(crate) async fn write(store: &InboxStore, number: u8, payload: &[u8]) {
    assert_eq!(store.insert(insert(payload, vec![partition(number)])).await, Ok(vec![InsertOutcome::Stored]));
}

pub(crate) async fn join(streams: Streams<'_>, number: u64) {
    streams.join(&stream(), &group(), (worker(number), &client("w")), Start::First, None).await.unwrap();
}

async fn read(streams: Streams<'_>, number: Option<u64>, start: Start, cursor: Cursor) -> Part {
    let worker = number.map(|number| Worker { group: group().name, id: worker(number) });
    let (stream, filter, cursors) = (stream(), group().filter, vec![cursor]);
    let read =
        Read { stream: stream.id, filter, worker, start, cursors, max_messages: 999, max_bytes: 1 << 20, waits: false };
    match streams.read(&stream, read).await.unwrap() {
        Page::Parts(mut parts) => parts.remove(0),
        other => panic!("{other:?}"),
    }
}

/// Returns the messages that a worker gets from a partition, and its cursor behind them.
pub(crate) async fn take(streams: Streams<'_>, worker: u64, partition: u8) -> (Vec<Vec<u8>>, Cursor) {
    let held = read(streams, Some(worker), Start::First, Cursor::new(partition)).await.cursor;
    let Part { records, cursor, .. } = read(streams, Some(worker), Start::First, held).await;
    (records.iter().map(|record| record.message.payload.to_vec()).collect(), cursor)
}

pub(crate) async fn advance(streams: Streams<'_>, number: u64, cursor: Cursor, releases: bool) {
    streams.advance(&stream(), &group(), worker(number), &[Progress { cursor, releases }], false).await.unwrap();
}

async fn view(node: &Node) -> StreamView {
    node.store.streams().catalog(None, true).await.streams.into_values().next().unwrap()
}

async fn node() -> Node {
    let node = Node::new();
    node.store.streams().define(&stream()).await.unwrap();
    node
}

#[tokio::test]
async fn a_reader_begins_with_the_first_message_now_or_at_a_time() {
    let node = node().await;
    for payload in 0..10 {
        write(&node.store, 3, &[payload]).await;
        node.pass(Duration::from_secs(1));
    }
    for (start, first) in [(Start::First, Some(0)), (Start::At(START.plus_secs(7)), Some(7)), (Start::Now, None)] {
        let part = read(node.store.streams(), None, start, Cursor::new(3)).await;
        assert_eq!((part.records.first().map(|record| record.offset), part.cursor.offset), (first, Some(10)));
    }
}

#[tokio::test]
async fn a_partition_changes_its_holder_only_when_it_is_released_and_a_stale_position_moves_nothing() {
    let node = node().await;
    let streams = node.store.streams();
    write(&node.store, 1, b"a").await;
    join(streams, 1).await;
    let (_, stale) = take(streams, 1, 1).await;
    join(streams, 2).await;
    assert_eq!(take(streams, 2, 1).await, (Vec::new(), Cursor::new(1)));
    assert!(take(streams, 1, 1).await.1.hold.unwrap().is_ending);

    advance(streams, 1, Cursor { offset: Some(0), ..stale }, true).await;
    advance(streams, 1, stale, false).await;
    let (messages, cursor) = take(streams, 2, 1).await;
    assert_eq!(messages, [b"a"]);

    advance(streams, 2, cursor, false).await;
    assert_eq!(view(&node).await.groups[&group()].waiting, 0);
    streams.seek(&stream(), &group(), Start::First).await.unwrap();
    advance(streams, 2, cursor, false).await;
    assert_eq!(take(streams, 2, 1).await.0, [b"a"], "an acknowledgement from before the seek counts for nothing");
}

#[tokio::test]
async fn the_partitions_of_workers_on_a_dead_node_go_to_the_others_after_a_restart_too() {
    let node = node().await;
    write(&node.store, 0, b"a").await;
    join(node.store.streams(), 1).await;
    let before = view(&node).await;
    let node = node.restarted();
    assert_eq!(view(&node).await, before);
    node.store.streams().evict(|run| run == RUN).await.unwrap();
    join(node.store.streams(), 2).await;
    assert_eq!(take(node.store.streams(), 2, 0).await.0, [b"a"]);
}

#[tokio::test]
async fn retention_removes_the_oldest_messages_and_counts_those_that_a_group_has_not_read() {
    let node = node().await;
    join(node.store.streams(), 1).await;
    for number in 0..80 {
        write(&node.store, if number < 10 { 0 } else { 1 }, &[0; 960]).await;
        node.pass(Duration::from_secs(1));
    }
    node.store.streams().trim(&Catalog::default()).await.unwrap();
    let StreamView { messages, bytes, oldest, groups, .. } = view(&node).await;
    assert!((58_000..=64_000).contains(&bytes), "{bytes}");
    assert_eq!(oldest, Some(START.plus_secs(80 - messages)), "the newest ones stay, in whichever partition");
    assert_eq!((groups[&group()].lost, groups[&group()].waiting), (80 - messages, messages));
    assert!(view(&node).await.retention_percent(&groups[&group()]) > 90);

    node.pass(Duration::from_secs(90));
    node.store.streams().trim(&Catalog::default()).await.unwrap();
    assert_eq!((view(&node).await.messages, node.store.stats().removed_unread), (10, 70));
}

#[tokio::test]
async fn a_deleted_stream_gets_no_message_and_a_late_definition_does_not_bring_it_back() {
    let node = node().await;
    write(&node.store, 0, b"a").await;
    let streams = node.store.streams();
    streams.define(&Stream { revision: 2, stage: Stage::Deleted, ..stream() }).await.unwrap();
    assert_eq!(streams.define(&stream()).await, Err(StreamError::Refused(Refusal::Outdated)));
    assert_eq!(node.store.insert(insert(b"b", vec![partition(0)])).await, Ok(vec![InsertOutcome::NoInbox]));
    assert_eq!(node.store.stats().stream_bytes, 0);
}
