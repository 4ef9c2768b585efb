//! Tests of the retained messages of a deleted tenant that a recovery has brought back.

use crate::api::RetainError;
use crate::command::Reply;
use crate::testing::{live, message, tenant};
use crate::{RetainConfig, RetainCoproc, RetainFigures, RetainStore};
use async_trait::async_trait;
use base_kv_api::testing::{MemRange, MemSpace};
use base_kv_api::{Coproc, KvError, KvRead, MutateError, MutateFuture, RangeClient, RangeId, Visit};
use base_types::{ManualClock, Message, TopicFilter, WallMs};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

/// State of a replica's node that a test can change.
#[derive(Default)]
struct Host {
    is_disk_full: bool,
    group: Option<RangeId>,
    /// Last command that the node has proposed.
    proposed: Bytes,
}

struct Link(MemRange, Arc<Mutex<Host>>);

#[async_trait]
impl RangeClient for Link {
    fn mutate(&self, command: Bytes) -> MutateFuture {
        if self.1.lock().is_disk_full {
            return Box::pin(async { Err(MutateError::NoSpace { free: 1, needed: 2 }) });
        }
        self.1.lock().proposed = command.clone();
        self.0.mutate(command)
    }

    fn mutate_from_reserve(&self, command: Bytes) -> MutateFuture {
        self.0.mutate(command)
    }

    fn read(&self, with: &mut dyn FnMut(&dyn KvRead) -> Result<(), KvError>) -> Result<(), KvError> {
        self.0.read(with)
    }

    async fn linearize(&self) -> Result<(), MutateError> {
        Ok(())
    }

    async fn ready(&self) {}

    fn lineage(&self) -> Option<RangeId> {
        self.1.lock().group
    }
}

struct Replica {
    store: RetainStore,
    host: Arc<Mutex<Host>>,
    range: MemRange,
    clock: Arc<ManualClock>,
}

fn know_deletion(figures: &RetainFigures) {
    figures.generations.set(Arc::new(HashMap::from([(tenant("t"), 1)])));
}

impl Replica {
    fn over(space: MemSpace, now: u64, knows_deletion: bool) -> Self {
        let (clock, (coproc, figures)) = (Arc::new(ManualClock::new(WallMs(now))), RetainCoproc::new());
        if knows_deletion {
            know_deletion(&figures);
        }
        let range = MemRange::over(space, coproc, clock.clone()).unwrap();
        let host = Arc::<Mutex<Host>>::default();
        let link = Arc::new(Link(range.clone(), Arc::clone(&host)));
        let store = RetainStore::new(link, figures, clock.clone(), RetainConfig::default());
        Self { store, host, range, clock }
    }

    /// Returns a replica that has lost the deletion of the tenant `t`. Its clock is behind that of the lost nodes.
    async fn recovered() -> Self {
        let old = Self::over(MemSpace::default(), 900_000, false);
        for (name, topic, expires_at) in [("t", "a", Some(1_000_000)), ("t", "b", None), ("tt", "a", None)] {
            old.retain(name, message(topic, "old", expires_at)).await;
        }
        Self::over(old.range.space(), 1_000, true)
    }

    async fn retain(&self, name: &str, message: Message) {
        self.store.retain(&tenant(name), Arc::new(message), live(1)).await.unwrap();
    }

    fn payloads(&self, name: &str) -> Vec<String> {
        let found = self.store.matches(&tenant(name), &TopicFilter::new("#").unwrap(), None, usize::MAX).unwrap();
        found.iter().map(|it| String::from_utf8(it.payload.to_vec()).unwrap()).collect()
    }
}

#[tokio::test]
async fn revived_messages_are_hidden_at_once_and_then_removed() {
    let replica = Replica::recovered().await;
    assert!(replica.payloads("t").is_empty());
    let mut saved = Vec::new();
    let read = replica.store.snapshot(&mut |snapshot| {
        snapshot.each(&mut |of, _| {
            saved.push(of);
            Visit::More
        })
    });
    read.unwrap();
    assert_eq!(saved, [tenant("tt")]);
    assert_eq!(replica.store.remove_revived(async { true }).await, Ok(vec![tenant("t")]));
    assert_eq!(replica.store.remove_revived(async { true }).await, Ok(Vec::new()));
    assert_eq!((replica.store.topic_count(), replica.store.usage_of(&tenant("t")).topics), (1, 0));
    assert_eq!(replica.payloads("tt"), ["old"]);
}

const WAYS: [&str; 6] = ["retain", "publish", "will", "repeat", "restore", "archive"];

/// Stores the message `new` for the tenant `t` in one of the [`WAYS`].
async fn store_new(replica: &Replica, way: &str) -> Result<(), RetainError> {
    let (store, id, new) = (replica.store.clone().in_cluster(), tenant("t"), Arc::new(message("a", "new", None)));
    match way {
        "retain" => store.retain(&id, new, live(1)).await,
        "publish" => store.publish(&id, new, live(1)).await,
        "will" => store.publish_will(&id, new, live(1)).await,
        "repeat" => store.retain_repeated(&id, &new, WallMs(1)).await,
        "restore" => store.import(&id, &new).await.map(drop),
        _ => {
            let archive = Replica::over(MemSpace::default(), 1, false);
            archive.retain("t", message("a", "new", None)).await;
            let ((coproc, figures), mut commands) = (RetainCoproc::new(), Vec::new());
            know_deletion(&figures);
            let range = RangeId { id: 0, lineage: 1, epoch: 1 };
            let read = coproc.import(range, &archive.range.space(), &[], &mut |_, command| {
                commands.push(command);
                Visit::More
            });
            read.unwrap();
            replica.range.mutate(commands.remove(0)).await.unwrap();
            Ok(())
        }
    }
}

#[tokio::test]
async fn a_write_with_the_generation_of_an_undone_deletion_removes_nothing() {
    for way in WAYS {
        let replica = Replica::recovered().await;
        let stored = store_new(&replica, way).await;
        assert!(way == "archive" || matches!(stored, Err(RetainError::Unavailable { .. })), "{way}: {stored:?}");
        replica.store.set_generations(Arc::default());
        assert_eq!(replica.payloads("t"), ["old", "old"], "{way}");
    }
}

#[tokio::test]
async fn a_removal_needs_a_confirmation_of_the_deletion_for_the_same_raft_group() {
    for meanwhile in ["unconfirmed", "deletion undone", "other group"] {
        let replica = Replica::recovered().await;
        let confirm = async {
            match meanwhile {
                "deletion undone" => replica.store.set_generations(Arc::default()),
                "other group" => replica.host.lock().group = Some(RangeId { id: 0, lineage: 1, epoch: 1 }),
                _ => return false,
            }
            true
        };
        assert_eq!(replica.store.remove_revived(confirm).await, Ok(Vec::new()), "{meanwhile}");
        assert_eq!(replica.store.usage_of(&tenant("t")).topics, 2, "{meanwhile}");
    }
}

#[tokio::test]
async fn messages_of_the_later_tenant_stay_however_they_are_stored() {
    for way in WAYS {
        let emptied = Replica::over(MemSpace::default(), 1_000, true);
        let recovered = Replica::recovered().await;
        recovered.store.remove_revived(async { true }).await.unwrap();
        for replica in [emptied, recovered] {
            store_new(&replica, way).await.unwrap();
            replica.store.remove_revived(async { true }).await.unwrap();
            // The old message of the topic would have expired by now.
            replica.clock.advance(Duration::from_secs(2_000));
            replica.store.collect_expired().await.unwrap();
            assert_eq!(replica.payloads("t"), ["new"], "{way}");
        }
    }
}

#[tokio::test]
async fn a_generation_begins_only_without_messages_and_keeps_those_of_a_node_that_does_not_know_it() {
    let unaware = Replica::over(MemSpace::default(), 1_000, false);
    unaware.retain("t", message("a", "old", None)).await;
    assert_eq!(unaware.store.begin_generation(&tenant("t"), 0).await, Ok(None));
    unaware.retain("t", message("a", "", None)).await;
    assert_eq!(unaware.store.begin_generation(&tenant("t"), 0).await, Ok(Some(1)));
    assert_eq!(unaware.store.begin_generation(&tenant("t"), 0).await, Ok(Some(2)));
    unaware.retain("t", message("b", "new", None)).await;
    let aware = Replica::over(unaware.range.space(), 1_000, true);
    aware.retain("t", message("c", "newer", None)).await;
    assert_eq!(aware.payloads("t"), ["new", "newer"]);
}

#[tokio::test]
async fn the_sides_of_a_split_brain_begin_different_generations() {
    let first = RangeId { id: 0, lineage: 1, epoch: 1 };
    let mut begun = Vec::new();
    for group in [first, first.recovered(WallMs(5), 0, 100), first.promoted(WallMs(5), 0, 200)] {
        let side = Replica::over(MemSpace::default(), 1_000, false);
        side.host.lock().group = Some(group);
        begun.extend(side.store.begin_generation(&tenant("t"), 0).await.unwrap());
    }
    assert_eq!(begun, [1, 100, 200]);
}

#[tokio::test]
async fn a_full_disk_refuses_messages_but_neither_a_removal_nor_a_new_generation() {
    let (replica, id) = (Replica::recovered().await, tenant("t"));
    replica.host.lock().is_disk_full = true;
    let refused = replica.store.retain(&id, Arc::new(message("a", "new", None)), live(1)).await;
    assert!(matches!(refused, Err(RetainError::NoSpace { .. })), "{refused:?}");
    assert_eq!(replica.store.remove_revived(async { true }).await, Ok(vec![id.clone()]));
    assert_eq!(replica.store.usage_of(&id).topics, 0);
    assert_eq!(replica.store.begin_generation(&id, 1).await, Ok(Some(2)));
}

#[tokio::test]
async fn a_message_that_was_published_before_a_deletion_is_refused_after_it() {
    for way in ["retain", "publish", "will", "repeat"] {
        for knows_earlier_deletion in [false, true] {
            let away = Replica::over(MemSpace::default(), 1_000, knows_earlier_deletion);
            store_new(&away, way).await.unwrap();
            let on_its_way = away.host.lock().proposed.clone();
            let quorum = Replica::over(MemSpace::default(), 1_000, false);
            quorum.store.begin_generation(&tenant("t"), u32::from(knows_earlier_deletion)).await.unwrap();
            let restarted = Replica::over(quorum.range.space(), 1_000, false);
            for replica in [quorum, restarted] {
                assert_eq!(replica.range.mutate(on_its_way.clone()).await.unwrap(), Reply::Ended.encode(), "{way}");
                assert!(replica.payloads("t").is_empty(), "{way}");
            }
        }
    }
}

#[tokio::test]
async fn messages_are_stored_although_the_route_store_lacks_the_latest_generation() {
    for way in WAYS {
        for knows_earlier_deletion in [false, true] {
            let running = Replica::over(MemSpace::default(), 1_000, knows_earlier_deletion);
            assert_eq!(running.store.begin_generation(&tenant("t"), 1).await, Ok(Some(2)));
            let restarted = Replica::over(running.range.space(), 1_000, knows_earlier_deletion);
            for replica in [running, restarted] {
                store_new(&replica, way).await.unwrap();
                assert_eq!(replica.payloads("t"), ["new"], "{way}");
            }
        }
    }
}

#[tokio::test]
async fn a_message_that_is_not_retained_is_refused_only_if_it_was_published_before_a_deletion() {
    let publish = async |replica: &Replica| {
        let plain = Arc::new(Message { retain: false, ..message("a", "plain", None) });
        replica.store.clone().in_cluster().publish(&tenant("t"), plain, live(1)).await
    };
    let [away, quorum] = [(); 2].map(|()| Replica::over(MemSpace::default(), 1_000, false));
    publish(&away).await.unwrap();
    let on_its_way = away.host.lock().proposed.clone();
    quorum.store.begin_generation(&tenant("t"), 0).await.unwrap();
    assert_eq!(quorum.range.mutate(on_its_way).await.unwrap(), Reply::Ended.encode());
    assert_eq!(publish(&quorum).await, Ok(()));
    assert_eq!(publish(&Replica::recovered().await).await, Ok(()), "it can't mix with the revived messages");
}
