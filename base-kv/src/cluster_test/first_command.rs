//! Tests the command with which a recovery or promotion begins the new Raft log.

use super::harness::{Cluster, Journal, command, soon, with_learner};
use super::recovery::{alone, archive_of, give_back, order, recover, send};
use crate::Host;
use base_kv_api::recovery::Recovery;
use base_kv_api::{ApplyCx, Coproc, KvError, KvRead, KvSpace, RangeClient, RangeId};
use base_region::{CompleteCopy, Division, Member, Promotion, Source, Term};
use bytes::Bytes;

const AFTER_LOSS: u64 = 500;
const WITHOUT_LOSS: u64 = 600;

/// A [`Journal`] that records its recoveries.
struct Marking;

impl Coproc for Marking {
    fn mutate(&mut self, cx: &ApplyCx, command: &Bytes, space: &mut dyn KvSpace) -> Result<Bytes, KvError> {
        Journal.mutate(cx, command, space)
    }

    fn reset(&mut self, _: &dyn KvRead) -> Result<(), KvError> {
        Ok(())
    }

    fn after_recovery(&self, whole: Option<RangeId>, _: RangeId, _: u32) -> Option<Bytes> {
        Some(command(if whole.is_some() { WITHOUT_LOSS } else { AFTER_LOSS }))
    }
}

/// Lets `continue_range` continue a range at its learner, after the loss of all voters.
async fn assert_recorded(continue_range: impl AsyncFnOnce(&Host, Recovery)) {
    let (mut cluster, survivor) = (Cluster::with_coproc(4, || Box::new(Marking)).await, 3);
    cluster.grow_among(&[0, 1, 2]).await;
    cluster.lead(&[0, 1, 2], with_learner(survivor)).await;
    soon(cluster.range(survivor).ready()).await;
    send(&cluster, survivor, 0..3).await;
    for voter in 0..3 {
        cluster.kill(voter).await;
    }
    alone(&cluster, survivor).await;
    soon(continue_range(cluster.node(survivor), order(&cluster.view(survivor)))).await;
    soon(cluster.range(survivor).ready()).await;
    send(&cluster, survivor, 3..5).await;
    assert_eq!(cluster.journal(survivor), [0, 1, 2, AFTER_LOSS, 3, 4]);
    cluster.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_lossy_recovery_is_recorded_between_the_surviving_commands_and_the_new_ones() {
    assert_recorded(async |host, order| drop(host.recover("inbox", order).await.unwrap())).await;
}

#[tokio::test(start_paused = true)]
async fn a_promotion_is_recorded_with_and_without_terms() {
    assert_recorded(async |host, order| drop(host.promote("inbox", order).await.unwrap())).await;
    assert_recorded(async |host, _| {
        let term = Term { number: 1, id: 4 };
        host.store_term(term, &[]).await.unwrap();
        let source = Source { node: Member(4), holding: host.holdings().remove(0) };
        let sources = vec![source.clone()];
        let copy = CompleteCopy { sources, division: Division::Single, is_fallback: false, complete_before: None };
        let promotion = Promotion { region: "west".to_owned(), at: 1, copy, is_complete: false };
        host.take_over(term, &promotion, &source).await.unwrap();
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn the_record_of_an_undone_recovery_is_no_write_of_its_archive() {
    let mut cluster = Cluster::with_coproc(3, || Box::new(Marking)).await;
    cluster.grow().await;
    let cut = (cluster.leader().await + 1) % 3;
    send(&cluster, cut, 0..3).await;
    cluster.isolate(cut);
    let report = recover(&cluster, cut).await;
    send(&cluster, cut, 3..5).await;
    assert_eq!(cluster.journal(cut), [0, 1, 2, AFTER_LOSS, 3, 4]);
    cluster.hub.heal();
    give_back(&cluster, cut, report.after, report.before).await;
    let archive = archive_of(&cluster, cut, report.after).await;
    assert_eq!(cluster.node(cut).own_writes(&archive).await.unwrap().writes, 2);
    cluster.shutdown().await;
}
