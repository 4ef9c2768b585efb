//! Tests of the service of the retained messages, on one node and in a cluster of three.

use super::*;
use crate::RetainCoproc;
use crate::testing::{live, message, of, tenant};
use base_kv_api::testing::{MemGroup, MemRange};
use base_types::{INCARNATION_EPOCH, INCARNATIONS_PER_MS, ManualClock, WallMs};
use std::time::Duration;

fn store(config: RetainConfig) -> (RetainStore, MemRange, Arc<ManualClock>) {
    let clock = Arc::new(ManualClock::new(WallMs(1_000)));
    let (coproc, figures) = RetainCoproc::new();
    let range = MemRange::new(coproc, clock.clone()).unwrap();
    (RetainStore::new(Arc::new(range.clone()), figures, clock.clone(), config), range, clock)
}

async fn retain(store: &RetainStore, message: Message) -> Result<(), RetainError> {
    store.retain(&tenant("t"), Arc::new(message), live(1)).await
}

fn payloads(store: &RetainStore, filter: &str) -> Vec<String> {
    let found = store.matches(&tenant("t"), &TopicFilter::new(filter).unwrap(), None, usize::MAX).unwrap();
    found.iter().map(|m| String::from_utf8(m.payload.to_vec()).unwrap()).collect()
}

#[tokio::test]
async fn the_last_message_of_a_topic_is_kept() {
    let (store, ..) = store(RetainConfig::default());
    for payload in ["1", "2", "3"] {
        retain(&store, message("a/b", payload, None)).await.unwrap();
    }
    retain(&store, message("a/c", "c", None)).await.unwrap();
    assert_eq!(payloads(&store, "a/b"), ["3"]);
    assert_eq!(payloads(&store, "a/+"), ["3", "c"]);
    assert_eq!(store.topic_count(), 2);
}

#[tokio::test]
async fn an_empty_payload_clears() {
    let (store, ..) = store(RetainConfig::default());
    retain(&store, message("a", "1", None)).await.unwrap();
    retain(&store, message("a", "", None)).await.unwrap();
    retain(&store, message("never/there", "", None)).await.unwrap();
    assert!(payloads(&store, "#").is_empty());
    assert_eq!(store.topic_count(), 0);
}

#[tokio::test]
async fn an_imported_message_replaces_no_other() {
    let (store, ..) = store(RetainConfig::default());
    retain(&store, message("a", "here", None)).await.unwrap();
    for topic in ["a", "b"] {
        store.import(&tenant("t"), &message(topic, "there", None)).await.unwrap();
    }
    assert_eq!(payloads(&store, "#"), ["here", "there"]);
    // A later change counts.
    retain(&store, message("b", "later", None)).await.unwrap();
    assert_eq!(payloads(&store, "b"), ["later"]);
}

#[tokio::test]
async fn a_message_that_was_deleted_a_moment_ago_can_be_imported_again() {
    for incarnation in [0, 9] {
        let (store, ..) = store(RetainConfig::default());
        let set = async |payload| {
            let message = Arc::new(of("c", message("a", payload, None)));
            store.retain(&tenant("t"), message, ConnectionOrder { incarnation, number: 5 }).await.unwrap();
        };
        set("1").await;
        set("").await;
        store.import(&tenant("t"), &of("c", message("a", "1", None))).await.unwrap();
        assert_eq!(payloads(&store, "a"), ["1"]);
        set("2").await;
        assert_eq!(payloads(&store, "a"), ["2"], "the client can go on");
    }
}

#[tokio::test]
async fn a_message_comes_back_as_it_was() {
    let (store, ..) = store(RetainConfig::default());
    let sent = Message {
        properties: Bytes::from_static(b"\x26\0\x01k\0\x01v"),
        publisher: Some(base_types::ClientId::new("c").unwrap()),
        ..message("a", "payload", Some(60_000))
    };
    retain(&store, sent.clone()).await.unwrap();
    let found = store.matches(&tenant("t"), &TopicFilter::new("a").unwrap(), None, 1).unwrap();
    assert_eq!(*found[0], sent);
}

#[tokio::test]
async fn expired_messages_are_not_read_and_then_collected() {
    let (store, range, clock) = store(RetainConfig::default());
    for i in 0..2_500 {
        retain(&store, message(&format!("a/{i}"), "x", Some(2_000))).await.unwrap();
    }
    retain(&store, message("b", "lives", Some(2_001))).await.unwrap();
    assert_eq!(store.collect_expired().await, Ok(0));
    clock.advance(Duration::from_secs(1));
    assert_eq!(payloads(&store, "#"), ["lives"]);
    assert_eq!(store.topic_count(), 2_501);
    assert_eq!(store.collect_expired().await, Ok(2_500));
    assert_eq!(store.topic_count(), 1);
    // The tombstones of these messages stay for ten minutes.
    clock.advance(Duration::from_secs(600));
    assert_eq!(store.collect_expired().await, Ok(2_501));
    clock.advance(Duration::from_secs(600));
    assert_eq!(store.collect_expired().await, Ok(1));
    assert!(range.space().is_empty());
}

#[tokio::test]
async fn delivered_wills_are_forgotten_after_ten_minutes() {
    let (store, range, clock) = store(RetainConfig::default());
    let (store, will) = (store.in_cluster(), Arc::new(Message { retain: false, ..message("a", "gone", None) }));
    let publish = || store.publish_will(&tenant("t"), Arc::clone(&will), live(1));
    assert_eq!(publish().await, Ok(()));
    clock.advance(Duration::from_secs(599));
    assert_eq!(store.collect_expired().await, Ok(0));
    assert_eq!(publish().await, Err(RetainError::Repeated));
    clock.advance(Duration::from_secs(1));
    assert_eq!(store.collect_expired().await, Ok(1));
    assert!(range.space().is_empty());
}

#[tokio::test]
async fn a_page_is_full_unless_it_is_the_last() {
    let (store, ..) = store(RetainConfig::default());
    for i in 0..25 {
        // Every other message has expired, and takes no place in a page.
        retain(&store, message(&format!("a/{i:02}"), "x", (i % 2 == 0).then_some(500))).await.unwrap();
    }
    let filter = TopicFilter::new("a/#").unwrap();
    let (mut sizes, mut after) = (Vec::new(), None);
    loop {
        let page = store.matches(&tenant("t"), &filter, after.as_ref(), 5).unwrap();
        sizes.push(page.len());
        let Some(last) = page.last() else { break };
        after = Some(last.topic.clone());
    }
    assert_eq!(sizes, [5, 5, 2, 0]);
}

#[tokio::test]
async fn one_topic_too_many_is_refused_by_its_limit() {
    let (store, ..) = store(RetainConfig { topics_max: Some(1) });
    retain(&store, message("a", "1", None)).await.unwrap();
    assert_eq!(retain(&store, message("b", "1", None)).await, Err(RetainError::TooMany { limit: 1 }));
    retain(&store, message("a", "2", None)).await.unwrap();
    assert_eq!(store.retain(&tenant("u"), Arc::new(message("b", "1", None)), live(1)).await, Ok(()));
    assert_eq!(payloads(&store, "#"), ["2"]);
}

#[tokio::test]
async fn changes_are_applied_in_the_order_of_the_calls() {
    let (store, range, _) = store(RetainConfig::default());
    range.hold();
    let calls: Vec<_> = ["1", "", "2", "3"]
        .map(|payload| store.retain(&tenant("t"), Arc::new(message("a", payload, None)), live(1)))
        .into();
    assert!(payloads(&store, "a").is_empty());
    range.release();
    for call in calls.into_iter().rev() {
        call.await.unwrap();
    }
    assert_eq!(payloads(&store, "a"), ["3"]);
}

#[tokio::test]
async fn a_refusal_is_told_and_nothing_is_changed() {
    let (store, range, _) = store(RetainConfig::default());
    range.refuse_next(MutateError::Busy { waiting: 9 });
    let refused = retain(&store, message("a", "1", None)).await;
    assert!(matches!(refused, Err(RetainError::Unavailable { .. })), "{refused:?}");
    range.refuse_next(MutateError::Unknown);
    assert_eq!(retain(&store, message("a", "1", None)).await, Err(RetainError::Unknown));
    assert!(payloads(&store, "#").is_empty());
}

#[tokio::test]
async fn a_restart_finds_what_was_retained() {
    let (store, range, clock) = store(RetainConfig::default());
    retain(&store, message("a/b", "1", Some(5_000))).await.unwrap();
    retain(&store, message("a/c", "2", None)).await.unwrap();
    let (coproc, figures) = RetainCoproc::new();
    let range = MemRange::over(range.space(), coproc, clock.clone()).unwrap();
    let store = RetainStore::new(Arc::new(range), figures, clock.clone(), RetainConfig::default());
    assert_eq!(store.topic_count(), 2);
    assert_eq!(payloads(&store, "a/#"), ["1", "2"]);
    clock.advance(Duration::from_secs(10));
    assert_eq!(store.collect_expired().await, Ok(1));
    assert_eq!(payloads(&store, "a/#"), ["2"]);
}

fn cluster() -> (MemGroup, Vec<RetainStore>) {
    let clock = Arc::new(ManualClock::new(WallMs(1_000)));
    let (coprocs, figures): (Vec<_>, Vec<_>) = (0..3).map(|_| RetainCoproc::new()).unzip();
    let group = MemGroup::new(coprocs, clock.clone()).unwrap();
    let store =
        |(node, figures)| RetainStore::new(Arc::new(group.on(node)), figures, clock.clone(), RetainConfig::default());
    let stores = figures.into_iter().enumerate().map(store).collect();
    (group, stores)
}

#[tokio::test]
async fn a_fresh_view_has_what_was_acknowledged_on_another_node() {
    let (group, stores) = cluster();
    retain(&stores[0], message("a", "old", None)).await.unwrap();
    group.hold(1);
    retain(&stores[0], message("a", "new", None)).await.unwrap();
    retain(&stores[0], message("b", "1", None)).await.unwrap();
    assert_eq!(payloads(&stores[1], "#"), ["old"]);
    let store = stores[1].clone();
    let fresh = tokio::spawn(async move { store.fresh().await.map(|()| payloads(&store, "#")) });
    tokio::task::yield_now().await;
    assert!(!fresh.is_finished());
    group.release(1);
    assert_eq!(fresh.await.unwrap(), Ok(vec!["new".to_owned(), "1".to_owned()]));
    assert_eq!(stores.iter().map(RetainStore::topic_count).collect::<Vec<_>>(), [2; 3]);
}

#[tokio::test(start_paused = true)]
async fn a_view_is_not_waited_for_longer_than_five_seconds() {
    let (group, stores) = cluster();
    group.hold(1);
    retain(&stores[0], message("a", "1", None)).await.unwrap();
    for leader in [Some(0), None] {
        group.lead(leader);
        let start = Instant::now();
        let refused = stores[1].fresh().await;
        assert!(matches!(refused, Err(RetainError::Unavailable { .. })), "{refused:?}");
        assert!(start.elapsed() <= FRESH_WAIT);
    }
    group.release(1);
    group.lead(Some(1));
    assert_eq!(stores[1].fresh().await, Ok(()));
    assert_eq!(stores.iter().map(RetainStore::leads).collect::<Vec<_>>(), [false, true, false]);
}

#[tokio::test]
async fn a_page_looks_at_so_much_and_no_more() {
    let (store, ..) = store(RetainConfig::default());
    for i in 0..12_000 {
        retain(&store, message(&format!("a/{i:05}/b"), "b", None)).await.unwrap();
    }
    retain(&store, message("a/11500/c", "c", None)).await.unwrap();
    let filter = TopicFilter::new("a/+/c").unwrap();
    let (mut found, mut after) = (Vec::new(), None);
    let (mut pages, mut skipped) = (0, 0);
    loop {
        let page = store.page(&tenant("t"), &filter, after.as_ref(), 10, Position::LAST).unwrap();
        found.extend(page.messages);
        (pages, skipped) = (pages + 1, skipped + page.skipped);
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!((found.len(), pages, skipped), (1, 3, 12_000));
    assert_eq!(payloads(&store, "a/+/c"), ["c"]);
}

/// Clock that moves on by a millisecond with each look at it, as if a slow disk delayed each step.
struct SlowClock(ManualClock);

impl Clock for SlowClock {
    fn now(&self) -> std::time::Instant {
        self.0.advance(Duration::from_millis(1));
        self.0.now()
    }

    fn wall(&self) -> WallMs {
        self.0.wall()
    }
}

#[tokio::test]
async fn a_page_ends_early_on_a_slow_disk_and_the_next_one_goes_on() {
    let (mut store, ..) = store(RetainConfig::default());
    for i in 0..100 {
        retain(&store, message(&format!("a/{i:02}"), "b", None)).await.unwrap();
    }
    store.clock = Arc::new(SlowClock(ManualClock::new(WallMs(1_000))));
    let filter = TopicFilter::new("a/+").unwrap();
    let page = store.page(&tenant("t"), &filter, None, 100, Position::LAST).unwrap();
    assert!((1..30).contains(&page.messages.len()) && page.next.is_some(), "{}", page.messages.len());
    assert_eq!(payloads(&store, "a/+").len(), 100);
}

#[tokio::test]
async fn a_page_of_large_messages_ends_early_and_the_next_one_goes_on() {
    let (store, ..) = store(RetainConfig::default());
    let payload = "x".repeat(PAGE_BYTES / 2);
    for topic in ["a", "b", "c", "d", "e"] {
        retain(&store, message(topic, &payload, None)).await.unwrap();
    }
    let (mut pages, mut after) = (Vec::new(), None);
    loop {
        let page =
            store.page(&tenant("t"), &TopicFilter::new("#").unwrap(), after.as_ref(), 10, Position::LAST).unwrap();
        pages.push(page.messages.iter().map(|message| message.topic.to_string()).collect::<Vec<_>>());
        after = page.next;
        if after.is_none() {
            break;
        }
    }
    assert_eq!(pages, [vec!["a", "b"], vec!["c", "d"], vec!["e"]]);
    assert_eq!(payloads(&store, "#").len(), 5);
}

/// Returns the retained messages after two changes of the same topic arrived in the wrong order: `late` was sent first,
/// but `then` was applied before it, over a later connection.
async fn overtaken(late: Message, then: Message, wait: Duration) -> Vec<String> {
    let (store, range, clock) = store(RetainConfig::default());
    let on_its_way = Command::encode_set(&tenant("t"), &late, &Sent { from: live(1), at: clock.wall() }, None);
    clock.advance(wait);
    store.retain(&tenant("t"), Arc::new(then), live(2)).await.unwrap();
    clock.advance(Duration::from_secs(1));
    store.collect_expired().await.unwrap();
    assert_eq!(reply(range.mutate(on_its_way).await), Ok(Reply::Outdated));
    payloads(&store, "#")
}

#[tokio::test]
async fn what_comes_too_late_replaces_nothing_newer() {
    let set = |client, payload| of(client, message("a", payload, None));
    let soon = Duration::from_millis(10);
    assert_eq!(overtaken(set("c", "old"), set("c", "new"), soon).await, ["new"]);
    assert_eq!(overtaken(set("c", ""), set("c", "new"), soon).await, ["new"]);
    assert!(overtaken(set("c", "old"), set("c", ""), soon).await.is_empty());
    let expires = of("c", message("a", "new", Some(1_500)));
    assert!(overtaken(set("c", "old"), expires, soon).await.is_empty());
    // Messages of different clients are compared by the clocks, if they differ by more than a second.
    let later = Duration::from_secs(2);
    assert_eq!(overtaken(set("c", "old"), set("d", "new"), later).await, ["new"]);
    assert!(overtaken(set("c", "old"), set("d", ""), later).await.is_empty());
}

#[tokio::test]
async fn a_client_that_resumes_an_older_session_replaces_the_message_of_a_lost_one() {
    let (store, ..) = store(RetainConfig::default());
    let set =
        async |payload, from| store.retain(&tenant("t"), Arc::new(of("c", message("a", payload, None))), from).await;
    let connection = |created_ms: u64, connected_ms: u64| ConnectionOrder {
        incarnation: created_ms << INCARNATIONS_PER_MS,
        number: INCARNATION_EPOCH.0 + connected_ms,
    };
    set("lost", connection(20_000, 21_000)).await.unwrap();
    // The number of the last connection before the new session can be a little ahead of its time.
    for earlier in [connection(10_000, 15_000), connection(10_000, 20_255)] {
        assert_eq!(set("delayed will", earlier).await, Err(RetainError::Outdated));
    }
    assert_eq!(set("resumed", connection(10_000, 30_000)).await, Ok(()));
    assert_eq!(set("delayed will", connection(10_000, 15_000)).await, Err(RetainError::Outdated));
    assert_eq!(payloads(&store, "a"), ["resumed"]);
}

#[tokio::test]
async fn a_repeated_message_replaces_only_what_is_older_than_its_first_arrival() {
    let (store, _, clock) = store(RetainConfig::default());
    let set = |client, payload| of(client, message("a", payload, None));
    retain(&store, set("d", "before")).await.unwrap();
    clock.advance(Duration::from_secs(2));
    let received = clock.wall();
    clock.advance(Duration::from_secs(60));
    let repeat = || store.retain_repeated(&tenant("t"), &set("c", "repeated"), received);
    assert_eq!(repeat().await, Ok(()));
    assert_eq!(payloads(&store, "#"), ["repeated"]);
    retain(&store, set("d", "after")).await.unwrap();
    assert_eq!(repeat().await, Ok(()));
    assert_eq!(payloads(&store, "#"), ["after"]);
    retain(&store, set("d", "")).await.unwrap();
    assert_eq!(repeat().await, Ok(()));
    assert!(payloads(&store, "#").is_empty(), "a cleared message does not come back");
}

/// Creates the services of two nodes. The clock of the first node is five seconds ahead. The second node has not yet
/// applied that the first one has set `a`.
async fn ahead_and_behind() -> (RetainStore, RetainStore, MemRange, Arc<ManualClock>) {
    let (ahead, range, clock) = store(RetainConfig::default());
    clock.advance(Duration::from_secs(5));
    retain(&ahead, of("c", message("a", "ahead", None))).await.unwrap();
    let (clock, (_, figures)) = (Arc::new(ManualClock::new(WallMs(1_000))), RetainCoproc::new());
    let behind = RetainStore::new(Arc::new(range.clone()), figures, clock.clone(), RetainConfig::default());
    (ahead, behind, range, clock)
}

#[tokio::test]
async fn a_wrong_clock_makes_no_acknowledgement_wrong() {
    let (ahead, behind, ..) = ahead_and_behind().await;
    assert_eq!(retain(&behind, of("d", message("a", "new", None))).await, Err(RetainError::Outdated));
    assert_eq!(payloads(&ahead, "a"), ["ahead"]);
}

#[tokio::test]
async fn what_was_long_on_its_way_counts_as_set_and_replaced() {
    let (ahead, behind, range, clock) = ahead_and_behind().await;
    range.hold();
    let late = behind.retain(&tenant("t"), Arc::new(of("d", message("a", "late", None))), live(1));
    clock.advance(CLEARLY_LATER);
    range.release();
    assert_eq!((late.await, behind.outdated()), (Ok(()), 1));
    assert_eq!(payloads(&ahead, "a"), ["ahead"]);
}

#[tokio::test]
async fn an_outdated_will_counts_as_dropped() {
    let (_ahead, behind, ..) = ahead_and_behind().await;
    let (behind, will) = (behind.in_cluster(), Arc::new(of("d", message("a", "gone", None))));
    assert_eq!(behind.publish_will(&tenant("t"), will, live(1)).await, Err(RetainError::Outdated));
    assert_eq!(behind.outdated(), 1);
}

#[tokio::test]
async fn who_has_seen_a_message_can_replace_it_whatever_the_clocks_say() {
    let (store, range, clock) = store(RetainConfig::default());
    let ahead = Arc::new(ManualClock::new(WallMs(3_600_000)));
    let other = RetainStore::new(Arc::new(range.clone()), Arc::clone(&store.figures), ahead, RetainConfig::default());
    retain(&other, of("d", message("a", "ahead", None))).await.unwrap();
    retain(&store, of("c", message("a", "new", None))).await.unwrap();
    assert_eq!(payloads(&store, "a"), ["new"]);
    assert_eq!(store.newest_stamp(), 3_600_000);
    // The latest time is the same after a restart.
    let (coproc, figures) = RetainCoproc::new();
    let range = MemRange::over(range.space(), coproc, clock.clone()).unwrap();
    let store = RetainStore::new(Arc::new(range), figures, clock, RetainConfig::default());
    assert_eq!(store.newest_stamp(), 3_600_000);
}
