//! Tests which replica counts the events of a command.

use super::harness::{Cluster, Journal, command, soon};
use base_kv_api::{ApplyCx, Coproc, KvError, KvRead, KvSpace, RangeClient};
use bytes::Bytes;
use parking_lot::Mutex;

/// Commands that any replica has counted.
static COUNTED: Mutex<Vec<Bytes>> = Mutex::new(Vec::new());

/// A [`Journal`] that adds the commands that it has to count to [`COUNTED`].
struct Counting;

impl Coproc for Counting {
    fn mutate(&mut self, cx: &ApplyCx, command: &Bytes, space: &mut dyn KvSpace) -> Result<Bytes, KvError> {
        if cx.counts {
            COUNTED.lock().push(command.clone());
        }
        Journal.mutate(cx, command, space)
    }

    fn reset(&mut self, _: &dyn KvRead) -> Result<(), KvError> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn each_command_is_counted_once_across_a_handover_and_a_replay() {
    let mut cluster = Cluster::with_coproc(3, || Box::new(Counting)).await;
    cluster.grow().await;
    cluster.assert_alike().await;
    let old = cluster.leader().await;
    soon(cluster.range(old).mutate(command(0))).await.unwrap();
    let in_flight = [1, 2, 3].map(|n| cluster.range(n as usize % 3).mutate(command(n)));
    soon(cluster.node(old).hand_over()).await;
    for reply in in_flight {
        soon(reply).await.unwrap();
    }
    cluster.assert_alike().await;

    // Each node loses its unflushed data and applies the log again, including the entries of its own terms.
    for node in 0..3 {
        cluster.kill(node).await;
        cluster.start(node).await;
        cluster.assert_alike().await;
    }
    soon(cluster.range(cluster.leader().await).mutate(command(4))).await.unwrap();
    cluster.assert_alike().await;
    cluster.shutdown().await;

    let mut counted = COUNTED.lock().clone();
    counted.sort();
    assert_eq!(counted, [0, 1, 2, 3, 4].map(command));
}
