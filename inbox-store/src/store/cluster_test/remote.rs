//! Tests a node that has no replica of the sessions, and still serves their clients.

use super::{Cluster, filters, on};
use crate::range::SessionRange;
use crate::store::store_test::{TestAnswer, eventually, payloads, settle};
use crate::testing::{attach, inbox, insert, will};
use base_kv_api::{AnswerFuture, Answerer, RangeClient};
use base_types::TenantId;
use bytes::Bytes;
use inbox_api::{Attach, AttachError, Commit, InboxError, SessionVersion};
use proptest::prelude::*;
use std::sync::Arc;
use std::time::Duration;

/// The node without a replica.
const REMOTE_NODE: usize = 2;

/// Starts three nodes, of which the last one has no replica.
async fn cluster() -> Cluster {
    let cluster = Cluster::new();
    cluster.group.set_remote(REMOTE_NODE, true);
    eventually(|| (cluster.store(REMOTE_NODE).serves_without_replica() == Ok(true)).then_some(())).await;
    cluster
}

fn done(seq: u64) -> Commit {
    Commit { done: vec![seq], ..Commit::default() }
}

async fn fetched(cluster: &Cluster, name: &str, version: SessionVersion) -> Result<Vec<Vec<u8>>, InboxError> {
    let entries = cluster.store(REMOTE_NODE).fetch(&inbox(name), version, 1, 100, 1 << 20).await;
    entries.map(|entries| payloads(&entries))
}

#[tokio::test]
async fn a_client_on_a_node_without_a_replica_gets_each_queued_message() {
    let cluster = cluster().await;
    let version = cluster.attach(REMOTE_NODE, attach("c", 60)).await;
    assert!(cluster.store(REMOTE_NODE).owns(&inbox("c"), version));
    assert_eq!(cluster.store(REMOTE_NODE).stats().attached_here, 1);
    for round in 0..6_u64 {
        if round == 3 {
            // The new leader has not heard of the node without a replica yet.
            cluster.group.lead(Some(1));
        }
        cluster.queue(0, "c", version).await;
        assert_eq!(cluster.next_told(REMOTE_NODE).await, TestAnswer::Queued(inbox("c"), version));
        assert_eq!(fetched(&cluster, "c", version).await, Ok(vec![b"1".to_vec()]));
        cluster.store(REMOTE_NODE).commit(&inbox("c"), version, done(round + 1)).await.unwrap();
        assert_eq!(fetched(&cluster, "c", version).await, Ok(vec![]));
    }
    assert_eq!(cluster.told(0), []);
}

/// The connection reads its queue at a deposed leader, so the present one sees no read.
#[tokio::test(start_paused = true)]
async fn new_messages_are_reported_until_the_connection_reads_them_at_the_leader() {
    let cluster = cluster().await;
    let version = cluster.attach(REMOTE_NODE, attach("c", 60)).await;
    cluster.queue(0, "c", version).await;
    for _ in 0..3 {
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert!(cluster.told(REMOTE_NODE).contains(&TestAnswer::Queued(inbox("c"), version)));
    }
    assert_eq!(fetched(&cluster, "c", version).await, Ok(vec![b"1".to_vec()]));
    settle().await;
    cluster.told(REMOTE_NODE);
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert_eq!(cluster.told(REMOTE_NODE), []);
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_replica_returns_before_it_has_listed_the_sessions_reports_new_messages() {
    let cluster = Cluster::new();
    let version = cluster.attach(REMOTE_NODE, attach("c", 60)).await;
    cluster.queue(0, "c", version).await;
    assert_eq!(cluster.next_told(REMOTE_NODE).await, TestAnswer::Queued(inbox("c"), version));
    // The connection asks the other nodes for its queue now, so the replica on its own node sees no read.
    cluster.group.lead(None);
    cluster.group.set_remote(REMOTE_NODE, true);
    settle().await;
    cluster.group.set_remote(REMOTE_NODE, false);
    settle().await;
    cluster.group.lead(Some(0));
    cluster.queue(0, "c", version).await;
    assert_eq!(cluster.told(REMOTE_NODE), [TestAnswer::Queued(inbox("c"), version)]);
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_new_replica_leads_before_the_node_uses_it_reports_new_messages() {
    let cluster = cluster().await;
    cluster.group.lead(Some(REMOTE_NODE));
    tokio::time::sleep(Duration::from_secs(3)).await;
    cluster.group.set_remote(REMOTE_NODE, false);
    settle().await;
    let version = cluster.attach(REMOTE_NODE, attach("c", 60)).await;
    cluster.queue(0, "c", version).await;
    assert_eq!(cluster.told(REMOTE_NODE), [TestAnswer::Queued(inbox("c"), version)]);
}

#[tokio::test]
async fn the_leader_answers_a_read_that_waited_while_its_node_lost_the_replica() {
    let cluster = Cluster::new();
    let earlier = cluster.attach(0, attach("c", 60)).await;
    cluster.queue(0, "c", earlier).await;
    let version = cluster.attach(REMOTE_NODE, attach("c", 60)).await;
    let waiting = cluster.store(REMOTE_NODE).fetch(&inbox("c"), version, 1, 100, 1 << 20);
    cluster.group.set_remote(REMOTE_NODE, true);
    assert_eq!(waiting.await.map(|entries| payloads(&entries)), Ok(vec![b"1".to_vec()]));
}

#[tokio::test]
async fn a_node_frees_the_memory_of_a_removed_replica_and_its_clients_go_on() {
    let cluster = Cluster::new();
    let earlier = cluster.attach(0, attach("c", 60)).await;
    cluster.queue(0, "c", earlier).await;
    let version = cluster.attach(REMOTE_NODE, attach("c", 60)).await;
    let waiting = cluster.store(REMOTE_NODE).fetch(&inbox("c"), version, 1, 100, 1 << 20);
    cluster.group.remove(REMOTE_NODE);
    let in_memory = || cluster.store(REMOTE_NODE).shared().state.lock().stats().inboxes;
    eventually(|| (in_memory() == 0).then_some(())).await;
    assert_eq!(waiting.await.map(|entries| payloads(&entries)), Ok(vec![b"1".to_vec()]));
    assert!(cluster.store(REMOTE_NODE).owns(&inbox("c"), version));

    cluster.group.install(REMOTE_NODE, 0).unwrap();
    cluster.group.set_remote(REMOTE_NODE, false);
    assert_eq!(in_memory(), 1);
    assert_eq!(fetched(&cluster, "c", version).await, Ok(vec![b"1".to_vec()]));
}

#[tokio::test]
async fn a_connection_on_a_node_without_a_replica_learns_that_its_session_is_lost() {
    let cluster = cluster().await;
    let old = cluster.attach(REMOTE_NODE, attach("c", 60)).await;
    let new = cluster.attach(0, attach("c", 60)).await;
    assert_eq!(cluster.next_told(REMOTE_NODE).await, TestAnswer::Fenced(inbox("c"), old));
    assert!(!cluster.store(REMOTE_NODE).owns(&inbox("c"), old) && cluster.store(REMOTE_NODE).owns(&inbox("c"), new));
    assert_eq!(cluster.store(REMOTE_NODE).holder(&inbox("c")), Some(super::run(0)));
    assert_eq!(fetched(&cluster, "c", old).await, Err(InboxError::Fenced));
    assert_eq!(cluster.store(REMOTE_NODE).commit(&inbox("c"), old, done(1)).await, Err(InboxError::Fenced));
    // Another user can't take the session.
    let stranger = Attach { owner: "bob".into(), ..attach("c", 60) };
    assert_eq!(cluster.store(REMOTE_NODE).attach(on(REMOTE_NODE, stranger)).await, Err(AttachError::NotOwner));
}

#[tokio::test]
async fn a_connection_on_a_node_without_a_replica_ends_when_its_range_is_recovered() {
    let cluster = cluster().await;
    let version = cluster.attach(REMOTE_NODE, attach("c", 60)).await;
    cluster.group.change_group(REMOTE_NODE);
    assert_eq!(cluster.told(REMOTE_NODE), [TestAnswer::Interrupted(inbox("c"), version)]);
}

#[tokio::test]
async fn a_node_without_a_replica_waits_for_the_wills_of_a_client_and_reads_its_subscriptions() {
    let cluster = cluster().await;
    let version = cluster.attach(0, Attach { will: Some(will(0)), ..attach("c", 60) }).await;
    cluster.store(0).subscribe(&inbox("c"), version, filters(&["a", "b"])).await.unwrap();
    cluster.detach(0, "c", version).await;
    assert_eq!(cluster.next_told(0).await, TestAnswer::Will(inbox("c"), version));
    cluster.store(REMOTE_NODE).linearize().await.unwrap();
    let client = inbox("c");
    let published = cluster.store(REMOTE_NODE).wills_are_out(&client);
    assert!(tokio::time::timeout(Duration::from_millis(20), published).await.is_err());
    let origin = inbox_api::Origin::Will { inbox: inbox("c"), version, members: None };
    cluster.store(0).insert(inbox_api::Insert { origin, ..insert(b"will", vec![]) }).await.unwrap();
    cluster.store(REMOTE_NODE).wills_are_out(&inbox("c")).await;
    let remote_node = cluster.store(REMOTE_NODE);
    let [a, other] = ["a", "other"].map(|text| filters(&[text]).remove(0).0);
    assert_eq!(remote_node.has_subscription(&inbox("c"), version.incarnation, &a).await, Ok(true));
    assert_eq!(remote_node.has_subscription(&inbox("c"), version.incarnation, &other).await, Ok(false));
    assert_eq!(remote_node.subscriptions(None, 100).await, cluster.store(0).subscriptions(None, 100).await);
}

#[tokio::test]
async fn the_subscriptions_of_one_session_are_read_with_and_without_a_replica() {
    let cluster = cluster().await;
    let mut sessions = Vec::new();
    for (name, own) in [("c", filters(&["a", "b", "c"])), ("d", filters(&["d", "e"])), ("e", filters(&["f"]))] {
        let version = cluster.attach(0, attach(name, 60)).await;
        cluster.store(0).subscribe(&inbox(name), version, own.clone()).await.unwrap();
        sessions.push((inbox(name), version.incarnation, own));
    }
    for (client, incarnation, own) in sessions {
        for node in [0, REMOTE_NODE] {
            assert_eq!(cluster.store(node).subscriptions_of(&client, incarnation).await.unwrap(), own);
        }
    }
}

#[tokio::test]
async fn a_node_that_gets_a_replica_continues_with_it_and_can_lose_it_again() {
    let cluster = cluster().await;
    let [kept, moved] =
        [cluster.attach(REMOTE_NODE, attach("kept", 60)).await, cluster.attach(REMOTE_NODE, attach("moved", 60)).await];
    for round in 0..4 {
        cluster.queue(0, "kept", kept).await;
        assert_eq!(cluster.next_told(REMOTE_NODE).await, TestAnswer::Queued(inbox("kept"), kept));
        settle().await;
        cluster.told(REMOTE_NODE);
        cluster.group.set_remote(REMOTE_NODE, round % 2 != 0);
        // The connection may have read its queue on the old way before, so it is notified once more.
        assert_eq!(cluster.next_told(REMOTE_NODE).await, TestAnswer::Queued(inbox("kept"), kept));
        let found = fetched(&cluster, "kept", kept).await.unwrap().len();
        assert_eq!(found, round + 1);
        assert!(cluster.store(REMOTE_NODE).owns(&inbox("moved"), moved));
    }
    // The session moves while the node changes over.
    cluster.group.set_remote(REMOTE_NODE, false);
    cluster.attach(0, attach("moved", 60)).await;
    eventually(|| cluster.told(REMOTE_NODE).contains(&TestAnswer::Fenced(inbox("moved"), moved)).then_some(())).await;
    cluster.check();
}

/// Leader whose answers take 10 ms.
struct Distant(Arc<SessionRange>);

impl Answerer for Distant {
    fn answer(self: Arc<Self>, query: Bytes) -> AnswerFuture {
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(10)).await;
            Arc::clone(&self.0).answer(query).await
        })
    }
}

/// More sessions change while the node lists them than the leader remembers.
#[tokio::test(start_paused = true)]
async fn a_node_without_a_replica_lists_the_sessions_while_they_keep_reconnecting() {
    let cluster = Cluster::new();
    let names: Vec<String> = (0..90).map(|number| format!("c{number}")).collect();
    for name in &names {
        cluster.attach(0, attach(name, 60)).await;
    }
    let leader: Arc<dyn Answerer> = Arc::new(Distant(Arc::clone(&cluster.store(0).ranges().all()[0])));
    cluster.group.on(0).answer_with(Arc::downgrade(&leader));
    cluster.group.set_remote(REMOTE_NODE, true);
    let mut waves = names.iter().cycle().take(20 * names.len());
    while cluster.store(REMOTE_NODE).serves_without_replica() != Ok(true)
        || cluster.store(REMOTE_NODE).linearize().await.is_err()
    {
        cluster.attach(1, attach(waves.next().expect("the node never catches up"), 60)).await;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    for client in names.iter().map(|name| inbox(name)) {
        assert_eq!(cluster.store(REMOTE_NODE).holder(&client), cluster.store(0).holder(&client));
    }
}

#[derive(Clone, Debug)]
enum Op {
    Attach { node: usize, client: usize, will: bool, keeps: bool },
    Dies { node: usize },
    Lead { node: usize },
    Look,
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        8 => (0..3usize, 0..6usize, any::<[bool; 2]>())
            .prop_map(|(node, client, [will, keeps])| Op::Attach { node, client, will, keeps }),
        1 => (0..3usize).prop_map(|node| Op::Dies { node }),
        1 => (0..REMOTE_NODE).prop_map(|node| Op::Lead { node }),
        2 => Just(Op::Look),
    ]
}

async fn play(ops: Vec<Op>) {
    let cluster = cluster().await;
    let names = ["a", "b", "c", "d", "e", "f"];
    for op in ops.into_iter().chain([Op::Look]) {
        match op {
            Op::Attach { node, client, will: has_will, keeps } => {
                let will = has_will.then(|| will(3));
                let attach = Attach { will, ..attach(names[client], if keeps { 10 } else { 0 }) };
                drop(cluster.store(node).attach(on(node, attach)).await);
            }
            Op::Dies { node } => drop(cluster.store(0).detach_node(super::run(node)).await),
            Op::Lead { node } => cluster.group.lead(Some(node)),
            Op::Look => {
                while cluster.store(REMOTE_NODE).linearize().await.is_err() {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                let shared = [0, REMOTE_NODE].map(|node| &cluster.nodes[node].handle.shared);
                for client in names.map(inbox) {
                    let [there, here] = shared.map(|shared| {
                        let known = shared.known();
                        (
                            known.incarnation(&client),
                            known.holder(&client),
                            known.ownership(&client),
                            known.has_will(&client),
                        )
                    });
                    assert_eq!(there, here, "{client:?}");
                }
                let [there, here] = shared.map(|shared| shared.known().count_of(&TenantId::default()));
                assert_eq!(there, here);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// The changes are more than an answer can have, and more than the leader remembers.
    #[test]
    fn a_node_without_a_replica_knows_the_same_sessions(ops in prop::collection::vec(op(), 1..60)) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(play(ops));
    }
}
