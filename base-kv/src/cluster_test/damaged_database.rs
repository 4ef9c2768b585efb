//! Tests a node that has lost the database with its Raft logs and votes, while the other nodes of its cluster work.

use super::harness::{command, lead, soon, with_learner, without_vote};
use super::recovery::sorted;
use super::recovery_on_disk::{make_three, open};
use base_kv_api::RangeClient;
use base_rpc::MemHub;
use base_types::NodeId;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_its_votes_gets_a_new_replica_from_the_others() {
    let (hub, dir) = (MemHub::default(), tempfile::tempdir().unwrap());
    let [one, two, three] = make_three(&hub, dir.path(), 100).await;
    let lost = three.1.replica_id().unwrap();
    hub.leave(NodeId(3));
    three.0.shutdown().await.unwrap();
    drop(three);
    // A node with a damaged log does not start. The operator lets it start with an empty directory.
    let (host, range) = open(&hub, &dir.path().join("empty"), 3, 2).await;
    assert!(host.replicas("inbox").is_empty(), "a replica without its vote must not take part");

    // These are the commands of `ReplicaCntBalancer`.
    lead(&[&one.0, &two.0], without_vote(lost)).await;
    lead(&[&one.0, &two.0], with_learner(2)).await;

    soon(range.ready()).await;
    assert_ne!(range.replica_id().unwrap().store, lost.store);
    assert_eq!(soon(range.mutate(command(100))).await, Ok(command(100)));
    assert!(sorted(&range).into_iter().eq(0..=100));
    for host in [one.0, two.0, host] {
        host.shutdown().await.unwrap();
    }
}
