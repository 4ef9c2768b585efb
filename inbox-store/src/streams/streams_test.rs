//! Tests of streams on a single node, over a Raft group that is simulated in memory.
//!
//! Time is paused, because a range counts as silent if its reader thread takes more than 2 s.

use super::{Catalog, StreamError, StreamQuery, Streams};
use crate::store::store_test::Node;
use crate::testing::{RUN, START, client, insert, message, to};
use crate::{Exported, InboxStore, RangeChoice};
use base_kv_api::{NEWEST_LOG_FORMAT, RangeId, Visit};
use base_types::{Message, TenantId, TopicFilter, TopicName};
use inbox_api::{InboxReceiver, Insert, InsertOutcome};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use stream_api::{
    Blocker, Cursor, Failure, Gap, Group, Key, Page, Part, Progress, Read, Refusal, Report, Settings, Stage, Start,
    Stream, StreamId, StreamView, Worker, WorkerId, partition_id,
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

pub(super) fn request(cursor: Cursor) -> Read {
    let (stream, filter, start, cursors) = (stream().id, group().filter, Start::First, vec![cursor]);
    Read {
        stream,
        filter,
        worker: None,
        start,
        cursors,
        max_messages: 999,
        max_bytes: 1 << 20,
        waits: false,
        ignores_filter: false,
    }
}

fn first_part(page: Page) -> Part {
    match page {
        Page::Parts(mut parts) => parts.remove(0),
        other => panic!("{other:?}"),
    }
}

async fn read(streams: Streams<'_>, number: Option<u64>, start: Start, cursor: Cursor) -> Part {
    let worker = number.map(|number| Worker { group: group().name, id: worker(number) });
    first_part(streams.read(&stream(), Read { worker, start, ..request(cursor) }).await.unwrap())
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

/// Returns the losses of all groups as they are stored, which is what a backup gets.
fn stored_losses(node: &Node) -> u64 {
    let mut lost = 0;
    let mut add = |part| {
        if let Exported::Stream(piece) = part {
            lost += piece.positions.iter().map(|position| position.lost).sum::<u64>();
        }
        Visit::More
    };
    node.store.snapshot(RangeChoice::All, &mut |snapshot| snapshot.each(true, &mut add)).unwrap();
    lost
}

async fn node() -> Node {
    let node = Node::new();
    node.store.streams().define(&stream()).await.unwrap();
    node
}

#[tokio::test(start_paused = true)]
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

#[tokio::test(start_paused = true)]
async fn a_reader_gets_the_messages_that_have_the_offsets_of_those_lost_in_a_recovery() {
    let (node, range) = Node::restricted(NEWEST_LOG_FORMAT);
    let streams = node.store.streams();
    streams.define(&stream()).await.unwrap();
    write(&node.store, 3, b"kept").await;
    node.pass(Duration::from_secs(1));
    *range.id.lock() = Some(RangeId { id: 0, lineage: 1, epoch: 1 }.recovered(START.plus_secs(1), 0, 1));
    write(&node.store, 3, b"new").await;
    write(&node.store, 3, b"newer").await;
    let offsets = |part: &Part| part.records.iter().map(|record| record.offset).collect::<Vec<_>>();
    for (offset, unread) in [(0, vec![0, 1, 2]), (2, vec![1, 2]), (9, vec![1, 2])] {
        let part = read(streams, None, Start::First, Cursor { offset: Some(offset), ..Cursor::new(3) }).await;
        assert_eq!(offsets(&part), unread);
        assert!(read(streams, None, Start::First, part.cursor).await.records.is_empty());
    }
    // A node with release 0.3.0 asks for the next page of a search, or for a subscriber.
    for (waits, unread) in [(false, vec![2]), (true, vec![1, 2])] {
        let asked = Read { waits, ..request(Cursor { offset: Some(2), ..Cursor::new(3) }) };
        let answer = streams.ranges()[0].answer_stream_query(StreamQuery::Read(asked)).await.unwrap();
        assert_eq!(offsets(&first_part(stream_api::decode(&answer).unwrap())), unread);
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_position_from_before_a_recovery_passes_no_new_message() {
    // During an upgrade, all replicas must apply a position as release 0.3.0 does.
    for (format, offset, waiting) in [(5, 2, 2), (5, 9, 2), (4, 2, 1)] {
        let (node, _) = Node::restricted(format);
        let streams = node.store.streams();
        streams.define(&stream()).await.unwrap();
        join(streams, 1).await;
        write(&node.store, 3, b"kept").await;
        // The worker has also read messages that the recovery has lost.
        let late = Cursor { offset: Some(offset), ..take(streams, 1, 3).await.1 };
        node.pass(Duration::from_secs(1));
        write(&node.store, 3, b"new").await;
        write(&node.store, 3, b"newer").await;
        advance(streams, 1, late, false).await;
        assert_eq!(view(&node).await.groups[&group()].waiting, waiting);
    }
}

#[tokio::test(start_paused = true)]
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

#[tokio::test(start_paused = true)]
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

#[tokio::test(start_paused = true)]
async fn retention_removes_the_oldest_messages_and_counts_those_that_a_group_has_not_read() {
    let node = node().await;
    join(node.store.streams(), 1).await;
    node.store.streams().advance(&stream(), &group(), worker(1), &[], true).await.unwrap();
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

#[tokio::test(start_paused = true)]
async fn a_deleted_stream_gets_no_message_and_a_late_definition_does_not_bring_it_back() {
    let node = node().await;
    write(&node.store, 0, b"a").await;
    let streams = node.store.streams();
    streams.define(&Stream { revision: 2, stage: Stage::Deleted, ..stream() }).await.unwrap();
    assert_eq!(streams.define(&stream()).await, Err(StreamError::Refused(Refusal::Outdated)));
    assert_eq!(node.store.insert(insert(b"b", vec![partition(0)])).await, Ok(vec![InsertOutcome::NoInbox]));
    assert_eq!(node.store.stats().stream_bytes, 0);
}

#[tokio::test(start_paused = true)]
async fn a_forward_seek_counts_the_messages_that_it_skips_as_announced() {
    let node = node().await;
    let streams = node.store.streams();
    join(streams, 1).await;
    for number in 0..10 {
        write(&node.store, number % 3, b"a").await;
        node.pass(Duration::from_secs(1));
    }
    let to = Start::At(START.plus_secs(7));
    assert_eq!(streams.unread(stream().id, to, u64::MAX).await.unwrap()[&group()], 7);
    for to in [to, to, Start::First] {
        streams.seek(&stream(), &group(), to).await.unwrap();
        assert_eq!((view(&node).await.groups[&group()].lost, node.store.stats().skipped_unread), (7, 7));
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_at_which_two_workers_fail_blocks_its_group_until_it_alone_is_skipped() {
    let node = node().await;
    for (partition, payload) in [(1, "bad"), (1, "next"), (2, "other")] {
        write(&node.store, partition, payload.as_bytes()).await;
    }
    let report = Report { failure: Some(Failure { partition: 1, offset: 0, has_stalled: false }), ..Report::default() };
    for number in [1, 2] {
        let streams = node.store.streams();
        assert!(view(&node).await.details.blockers.is_empty());
        join(streams, number).await;
        let cursor = Cursor { offset: Some(0), ..take(streams, number, 1).await.1 };
        let progress = [Progress { cursor, releases: false }];
        // The second attempt stands for a command that is repeated.
        for _ in 0..2 {
            streams.report(&stream(), (&group(), worker(number)), (&progress, &report), true).await.unwrap();
        }
    }
    let node = node.restarted();
    let streams = node.store.streams();
    assert_eq!(view(&node).await.details.blockers[&group()], Blocker { failures: 2, partition: 1, offset: 0 });

    let not_next = Err(StreamError::Refused(Refusal::NotNext));
    for (partition, offset, expected) in [(1, 1, &not_next), (3, 0, &not_next), (1, 0, &Ok(())), (1, 0, &Ok(()))] {
        assert_eq!(&streams.skip(&stream(), &group(), partition, offset).await, expected);
    }
    let StreamView { groups, details, .. } = view(&node).await;
    assert_eq!((groups[&group()].lost, groups[&group()].waiting, details.blockers.len()), (1, 2, 0));
}

#[tokio::test(start_paused = true)]
async fn a_removed_message_neither_blocks_its_group_nor_hides_one_that_does() {
    let node = node().await;
    let streams = node.store.streams();
    join(streams, 1).await;
    for partition in [2, 1] {
        write(&node.store, partition, b"bad").await;
        let cursor = Cursor { offset: Some(0), ..take(streams, 1, partition).await.1 };
        let report = Report { failure: Some(Failure { partition, offset: 0, has_stalled: true }), ..Report::default() };
        let progress = [Progress { cursor, releases: false }];
        streams.report(&stream(), (&group(), worker(1)), (&progress, &report), false).await.unwrap();
        node.pass(Duration::from_secs(40));
    }
    // The worker keeps both partitions, while one message after the other reaches the age limit.
    for expected in [Some(2), Some(1), None] {
        streams.trim(&Catalog::default()).await.unwrap();
        assert_eq!(view(&node).await.details.blockers.get(&group()).map(|blocker| blocker.partition), expected);
        node.pass(Duration::from_secs(40));
    }
}

#[tokio::test(start_paused = true)]
async fn a_message_that_a_worker_skips_counts_once_when_the_position_passes_it() {
    let node = node().await;
    let streams = node.store.streams();
    join(streams, 1).await;
    for _ in 0..5 {
        write(&node.store, 1, b"a").await;
    }
    let (held, report) = (take(streams, 1, 1).await.1, Report { skipped: vec![(1, 1..4)], ..Report::default() });
    for (offset, lost) in [(1, 0), (3, 2), (3, 2), (5, 3)] {
        let progress = [Progress { cursor: Cursor { offset: Some(offset), ..held }, releases: false }];
        streams.report(&stream(), (&group(), worker(1)), (&progress, &report), false).await.unwrap();
        assert_eq!(view(&node).await.groups[&group()].lost, lost);
    }
}

#[tokio::test(start_paused = true)]
async fn during_an_upgrade_a_group_changes_only_as_release_0_3_0_would_change_it() {
    let (node, _) = Node::restricted(4);
    let streams = node.store.streams();
    streams.define(&stream()).await.unwrap();
    streams.correct_dates(&stream(), 5000).await.unwrap();
    join(streams, 1).await;
    write(&node.store, 1, b"a").await;
    assert_eq!(streams.skip(&stream(), &group(), 1, 0).await, Err(StreamError::Refused(Refusal::NeedsUpgrade)));
    streams.seek(&stream(), &group(), Start::Now).await.unwrap();
    let StreamView { groups, details, .. } = view(&node).await;
    assert_eq!((stored_losses(&node), node.store.stats().skipped_unread, details.dates_ahead), (0, 1, [0].into()));
    assert_eq!(groups[&group()].waiting, 0);
}

#[tokio::test(start_paused = true)]
async fn the_losses_of_a_seek_during_an_upgrade_are_shown_at_once_and_stored_after_it() {
    let (node, range) = Node::restricted(4);
    let streams = node.store.streams();
    streams.define(&stream()).await.unwrap();
    join(streams, 1).await;
    for (format, skipped, shown, stored) in [(4, 3, 3, 0), (4, 2, 5, 0), (5, 0, 5, 5), (5, 1, 6, 6)] {
        range.log_format.store(format, Ordering::Relaxed);
        for partition in 0..skipped {
            write(&node.store, partition, b"a").await;
        }
        streams.seek(&stream(), &group(), Start::Now).await.unwrap();
        // Two replicas propose the same losses. The first command gets lost, and is repeated after the second.
        range.lost.store(u64::from(skipped == 0), Ordering::Relaxed);
        let catalog = Catalog::default();
        assert_eq!(tokio::join!(streams.trim(&catalog), streams.trim(&catalog)), (Ok(()), Ok(())));
        assert_eq!((view(&node).await.groups[&group()].lost, stored_losses(&node)), (shown, stored));
    }
}

#[tokio::test(start_paused = true)]
async fn retention_keeps_what_fits_of_messages_with_one_time() {
    for (count, size, kept) in [(200, 960, 60..64), (3, 31_500, 2..3), (2, 70_000, 1..2)] {
        let node = node().await;
        for number in 0..count {
            write(&node.store, number % 8, &vec![0; size]).await;
        }
        node.store.streams().trim(&Catalog::default()).await.unwrap();
        let view = view(&node).await;
        assert!(kept.contains(&view.messages), "{view:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn streams_leave_a_tenth_of_the_quota_and_yield_at_most_half_of_it_to_queues() {
    let empty = view(&node().await).await;
    for (queued_bytes, sizes, expected) in [
        (0, [64_000, 64_000], [45_000, 45_000]),
        (0, [64_000, 30_000], [60_000, 45_000]),
        (20_000, [64_000, 0], [64_000, 35_000]),
        (99_000, [64_000, 64_000], [25_000, 25_000]),
    ] {
        let mut catalog = Catalog::default();
        for (name, bytes) in ["a", "b"].into_iter().zip(sizes) {
            let mut view = StreamView { bytes, ..empty.clone() };
            view.details.queued_bytes = queued_bytes;
            catalog.streams.insert((TenantId::default(), name.to_owned()), view);
        }
        catalog.apply_quotas(|_| Some(crate::StreamQuota::exact(100_000)));
        assert_eq!(Vec::from_iter(catalog.streams.values().map(StreamView::max_bytes)), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn an_emptied_range_gets_the_groups_back_and_they_skip_nothing_there() {
    let (other, emptied) = (node().await, Node::new());
    join(other.store.streams(), 1).await;
    let catalog = Catalog { unfinished: vec![stream()], ..other.store.streams().catalog(None, true).await };
    let streams = emptied.store.streams();
    streams.complete(&catalog).await.unwrap();
    write(&emptied.store, 1, b"new").await;
    assert_eq!(view(&emptied).await.groups[&group()].waiting, 1);
    streams.join(&stream(), &group(), (worker(2), &client("w")), Start::Now, None).await.unwrap();
    assert_eq!(take(streams, 2, 1).await.0, [b"new"]);
}

#[tokio::test(start_paused = true)]
async fn the_last_message_stays_only_if_it_fits_the_quota() {
    let node = node().await;
    write(&node.store, 1, &vec![0; 70_000]).await;
    for (quota, kept) in [(100_000, 1), (50_000, 0)] {
        let mut catalog = node.store.streams().catalog(None, true).await;
        catalog.apply_quotas(|_| Some(crate::StreamQuota::exact(quota)));
        node.store.streams().trim(&catalog).await.unwrap();
        assert_eq!(view(&node).await.messages, kept);
    }
}

#[tokio::test(start_paused = true)]
async fn a_removed_message_is_lost_only_if_the_holder_of_its_partition_never_acknowledges_it() {
    let node = node().await;
    let streams = node.store.streams();
    let figures = async || {
        let group = view(&node).await.groups.remove(&group()).unwrap();
        assert_eq!(node.store.stats().removed_unread, group.lost);
        (group.waiting, group.lost)
    };
    let remove = async |count| {
        for _ in 0..count {
            write(&node.store, 1, b"a").await;
        }
        node.pass(Duration::from_secs(200));
        streams.trim(&Catalog::default()).await.unwrap();
    };
    join(streams, 1).await;
    write(&node.store, 1, b"fetched").await;
    let (_, fetched) = take(streams, 1, 1).await;
    remove(3).await;
    assert_eq!(figures().await, (4, 0));

    let Part { cursor, removed, .. } = read(streams, Some(1), Start::First, fetched).await;
    let report = Report { gaps: vec![Gap { partition: 1, before: 4, messages: removed }], ..Report::default() };
    for (cursor, expected) in [(fetched, (3, 0)), (cursor, (0, 3)), (cursor, (0, 3))] {
        let progress = [Progress { cursor, releases: false }];
        streams.report(&stream(), (&group(), worker(1)), (&progress, &report), false).await.unwrap();
        assert_eq!(figures().await, expected);
    }

    remove(2).await;
    streams.evict(|run| run == RUN).await.unwrap();
    streams.trim(&Catalog::default()).await.unwrap();
    assert_eq!(figures().await, (0, 5));
}

#[tokio::test(start_paused = true)]
async fn a_long_backlog_of_other_topics_is_examined_step_by_step_and_is_no_loss() {
    let node = node().await;
    let (streams, other) = (node.store.streams(), Group { filter: TopicFilter::new("other").unwrap(), ..group() });
    streams.join(&stream(), &other, (worker(1), &client("w")), Start::First, None).await.unwrap();
    streams.advance(&stream(), &other, worker(1), &[], true).await.unwrap();
    for _ in 0..30 {
        write(&node.store, 1, &[0; 1000]).await;
    }
    for is_counted in [false, true] {
        let StreamView { groups, details, .. } = view(&node).await;
        assert_eq!([groups[&other].waiting == 0, details.uncounted.is_empty()], [is_counted; 2]);
        assert_eq!(groups[&other].oldest_waiting.is_none(), is_counted);
    }
    node.pass(Duration::from_secs(200));
    streams.trim(&Catalog::default()).await.unwrap();
    let StreamView { messages, groups, .. } = view(&node).await;
    assert_eq!((messages, groups[&other].lost), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn during_an_upgrade_retention_moves_a_held_position_and_its_worker_reports_no_gap() {
    let (node, _) = Node::restricted(4);
    let streams = node.store.streams();
    streams.define(&stream()).await.unwrap();
    join(streams, 1).await;
    let (_, held) = take(streams, 1, 1).await;
    write(&node.store, 1, b"a").await;
    node.pass(Duration::from_secs(200));
    streams.trim(&Catalog::default()).await.unwrap();
    let Part { cursor, removed, .. } = read(streams, Some(1), Start::First, held).await;
    assert_eq!((view(&node).await.groups[&group()].lost, cursor.offset, removed), (1, Some(1), 0));
}

/// Stores messages of this size in a partition of any stream.
async fn fill(node: &Node, stream: &Stream, partition: u8, topic: &str, (count, size): (usize, usize)) {
    let message = Arc::new(Message { topic: TopicName::new(topic).unwrap(), ..message(&vec![0; size]) });
    for _ in 0..count {
        let receiver = to(partition_id(&stream.name, partition).as_str(), stream.id.number(partition));
        let insert = Insert { tenant: stream.tenant.clone(), message: message.clone(), ..insert(b"", vec![receiver]) };
        assert_eq!(node.store.insert(insert).await, Ok(vec![InsertOutcome::Stored]));
    }
}

/// Creates a stream with groups that read only the topic `own`.
async fn with_partial_groups(node: &Node, tenant: &str, number: u64, groups: usize) -> Stream {
    let (tenant, streams) = (TenantId::new(tenant).unwrap(), node.store.streams());
    let stream = Stream { tenant, name: format!("s{number}"), id: StreamId::new(number), ..stream() };
    streams.define(&stream).await.unwrap();
    for name in 0..groups {
        let group = Group { name: name.to_string(), filter: TopicFilter::new("own").unwrap() };
        streams.join(&stream, &group, (worker(1), &client("w")), Start::First, None).await.unwrap();
    }
    stream
}

/// Lets the range examine its streams once, and returns the number of groups of this one whose lag is not exact yet.
async fn uncounted(node: &Node, stream: &Stream) -> usize {
    let catalog = node.store.streams().catalog(None, true).await;
    catalog.streams[&(stream.tenant.clone(), stream.name.clone())].details.uncounted.len()
}

#[tokio::test(start_paused = true)]
async fn the_backlogs_of_other_streams_and_tenants_take_at_most_their_turns_of_the_examination() {
    for (tenant, streams, size, queries) in [("quiet", 1, 1000, 1), ("busy", 30, 1000, 1), ("busy", 2, 30_000, 2)] {
        let node = Node::new();
        for number in 1..=streams {
            let busy = with_partial_groups(&node, tenant, number, 2).await;
            fill(&node, &busy, 0, "other", (20, size)).await;
        }
        let quiet = with_partial_groups(&node, "quiet", 99, 1).await;
        fill(&node, &quiet, 0, "other", (8, 1000)).await;
        for _ in 1..queries {
            uncounted(&node, &quiet).await;
        }
        assert_eq!(uncounted(&node, &quiet).await, 0, "{streams} streams of the tenant {tenant}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_may_use_all_memory_for_tallies_until_another_one_needs_its_share() {
    let node = Node::new();
    let (busy, quiet) = (with_partial_groups(&node, "a", 1, 64).await, with_partial_groups(&node, "b", 2, 1).await);
    for partition in 0..2 {
        fill(&node, &busy, partition, "other", (1, 0)).await;
    }
    assert_eq!(uncounted(&node, &busy).await, 0);
    fill(&node, &quiet, 0, "other", (1, 0)).await;
    assert_eq!([uncounted(&node, &quiet).await, uncounted(&node, &busy).await], [0, 1]);
}

#[tokio::test(start_paused = true)]
async fn removed_messages_of_other_topics_that_a_worker_holds_are_no_loss_in_a_backup_or_on_a_new_replica() {
    for stays in [true, false] {
        let node = Node::new();
        let stream = with_partial_groups(&node, "default", 1, 1).await;
        let group = Group { name: "0".to_owned(), filter: TopicFilter::new("own").unwrap() };
        let read = async |node: &Node, cursor| {
            let (filter, worker) = (group.filter.clone(), Some(Worker { group: group.name.clone(), id: worker(1) }));
            let read = Read { stream: stream.id, filter, worker, ..request(cursor) };
            first_part(node.store.streams().read(&stream, read).await.unwrap())
        };
        fill(&node, &stream, 1, "other", (3, 1)).await;
        fill(&node, &stream, 1, "own", (2, 1)).await;
        let fetched = read(&node, read(&node, Cursor::new(1)).await.cursor).await.cursor;
        for _ in 0..3 {
            fill(&node, &stream, 1, "other", (50, 1)).await;
            fill(&node, &stream, 1, "own", (1, 1)).await;
            node.pass(Duration::from_secs(200));
            node.store.streams().trim(&Catalog::default()).await.unwrap();
        }
        let backed_up = stored_losses(&node);

        // Like a replica of a new range, a restarted one has nothing but the stored keys.
        let node = node.restarted();
        let streams = node.store.streams();
        let Part { cursor, removed, .. } = read(&node, fetched).await;
        assert_eq!((backed_up, removed, view(&node).await.groups[&group].waiting), (5, 3, 5));
        let report = Report { gaps: vec![Gap { partition: 1, before: 158, messages: removed }], ..Report::default() };
        let progress = Vec::from_iter(stays.then_some(Progress { cursor, releases: false }));
        streams.report(&stream, (&group, worker(1)), (&progress, &report), !stays).await.unwrap();
        streams.trim(&Catalog::default()).await.unwrap();
        let figures = view(&node).await.groups.remove(&group).unwrap();
        assert_eq!((figures.waiting, figures.lost), (0, if stays { 3 } else { 5 }));
    }
}

#[tokio::test(start_paused = true)]
async fn a_replaced_stream_stays_as_a_copy_and_during_an_upgrade_its_messages_count_as_lost() {
    for (format, kept, lost) in [(5, vec![0, 1], 0), (4, vec![0], 1)] {
        let (node, _) = Node::restricted(format);
        let streams = node.store.streams();
        streams.define(&stream()).await.unwrap();
        write(&node.store, 3, b"a").await;
        streams.define(&Stream { id: StreamId::new(6), revision: 3, ..stream() }).await.unwrap();
        assert_eq!(streams.define(&stream()).await, Err(StreamError::Refused(Refusal::Outdated)));
        let catalog = streams.catalog(None, true).await;
        assert_eq!(Vec::from_iter(catalog.streams.values().map(|view| view.messages)), kept);
        assert_eq!(node.store.stats().missed_streams, lost);
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_survives_a_restart_and_gets_its_name_back_with_a_later_definition() {
    let node = node().await;
    write(&node.store, 3, b"a").await;
    node.store.streams().define(&Stream { id: StreamId::new(4), revision: 3, ..stream() }).await.unwrap();
    let node = node.restarted();
    let (streams, later) = (node.store.streams(), Stream { revision: 4, ..stream() });
    streams.define(&later).await.unwrap();
    let views = streams.catalog(None, true).await.streams.into_values();
    assert_eq!(Vec::from_iter(views.map(|view| (view.stream, view.messages))), [(later, 1)]);
}
