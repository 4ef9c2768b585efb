//! Keeps a message that moves between two session ranges in its old queue until the standby regions have the new one.
//!
//! Each range replicates on its own. A standby that had the deletion without the insert would lose the message in a
//! promotion, however long before the recovery point it was acknowledged. A promotion may have to use any replica of a
//! range, so all of them must have the insert, except those that are far behind.

use crate::agent::{Agent, Site};
use crate::{LAG_MAX, LAYOUT, SESSIONS};
use base_kv::RangeSpec;
use base_kv_api::RangeClient;
use base_kv_api::balance::{Liveness, NodeView};
use base_region::Record;
use base_rpc::{Lane, Reply, Service};
use base_types::{NodeId, NodeRun};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

/// Number of calls that may wait for this node's replicas. Further callers get no answer, and call again.
const WAITING_CALLS: usize = 256;
/// Time limit for an answer. It lets a node report its other replicas when one of them has timed out.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Replicas of session ranges that have caught up during a round, each as its node and range.
type Confirmed = BTreeSet<(NodeId, u64)>;

/// All handovers that wait at the same time share one round of calls to the standby regions.
pub(crate) struct Handovers {
    /// Time before which each standby region has all writes, as far as this node knows. `None` until it has looked.
    complete_before: Mutex<Option<BTreeMap<String, Instant>>>,
    /// Asks for another round.
    wanted: Notify,
    /// Numbers of the last round that has begun, and of the last one that has ended.
    begun: AtomicU64,
    ended: watch::Sender<u64>,
    calls: (mpsc::Sender<Reply>, Mutex<Option<mpsc::Receiver<Reply>>>),
}

impl Default for Handovers {
    fn default() -> Self {
        let (calls, waiting) = mpsc::channel(WAITING_CALLS);
        Self {
            complete_before: Mutex::default(),
            wanted: Notify::new(),
            begun: AtomicU64::new(0),
            ended: watch::Sender::new(0),
            calls: (calls, Mutex::new(Some(waiting))),
        }
    }
}

impl Handovers {
    /// Records the standby regions with their lags. A region whose lag is unknown from the start counts as up to date
    /// at first, because this node may have just restarted.
    pub(crate) fn note_lags<'a>(&self, lags: impl Iterator<Item = (&'a str, Option<Duration>)>) {
        let (now, mut known) = (Instant::now(), self.complete_before.lock());
        let earlier = known.take().unwrap_or_default();
        let complete_before = |(region, lag): (&str, Option<Duration>)| {
            let measured = lag.and_then(|lag| now.checked_sub(lag));
            (region.to_owned(), measured.or_else(|| earlier.get(region).copied()).unwrap_or(now))
        };
        *known = Some(lags.map(complete_before).collect());
    }

    /// Returns the regions to wait for, or `None` if they are not known yet. A region that is far behind is left out,
    /// because its outage must not stop shared subscriptions. With a lag limit, it stops the cluster anyway.
    fn awaited(&self, has_limit: bool) -> Option<BTreeSet<String>> {
        let known = self.complete_before.lock();
        let recent = known.as_ref()?.iter().filter(|(_, time)| has_limit || time.elapsed() <= LAG_MAX);
        Some(recent.map(|(region, _)| region.clone()).collect())
    }

    /// Waits for the end of a round that begins after the call.
    async fn next_round(&self) {
        let round = self.begun.load(Ordering::SeqCst) + 1;
        self.wanted.notify_one();
        drop(self.ended.subscribe().wait_for(|ended| *ended >= round).await);
    }
}

impl Agent {
    /// Makes the session store wait for the standby regions, and begins to take the calls of other nodes.
    pub(crate) fn guard_handovers(self: &Arc<Self>) {
        let calls = self.handovers.calls.0.clone();
        let handler = move |_: NodeRun, _: Bytes, reply: Reply| drop(calls.try_send(reply));
        self.parts.mesh.serve(Service::CATCH_UP, Arc::new(handler));
        let agent = Arc::downgrade(self);
        self.parts.inbox.await_standbys_with(move || {
            // Nodes of release 0.3.0 have no record, and would not answer.
            let agent = agent.upgrade().filter(|agent| agent.with_record(Record::is_in_use));
            Box::pin(async move {
                let Some(agent) = agent else { return };
                let mut round = pin!(agent.handovers.next_round());
                while timeout(LAG_MAX, &mut round).await.is_err() && agent.has_lag_limit() {}
            })
        });
    }

    fn has_lag_limit(&self) -> bool {
        self.with_record(|record| record.limit().is_some())
    }

    pub(crate) async fn confirm_handovers(&self, site: &impl Site) {
        let handovers = &self.handovers;
        loop {
            handovers.wanted.notified().await;
            let round = handovers.begun.fetch_add(1, Ordering::SeqCst) + 1;
            let mut confirmed = BTreeMap::new();
            while !self.ask_regions(site, &mut confirmed).await {
                sleep(RETRY_AFTER).await;
            }
            handovers.ended.send_replace(round);
        }
    }

    /// Returns whether all regions to wait for have confirmed the round.
    async fn ask_regions(&self, site: &impl Site, confirmed: &mut BTreeMap<String, Confirmed>) -> bool {
        let Some(regions) = self.handovers.awaited(self.has_lag_limit()) else { return false };
        for region in regions {
            if !self.ask_region(site, &region, confirmed.entry(region.clone()).or_default()).await {
                return false;
            }
        }
        true
    }

    /// Asks the live nodes of a region to catch up, and adds the replicas that have. Returns whether these suffice.
    async fn ask_region(&self, site: &impl Site, region: &str, confirmed: &mut Confirmed) -> bool {
        let Some(landscape) = site.landscape(SESSIONS) else { return false };
        let ask = async |node: NodeId| {
            if node == landscape.me {
                return (node, self.catch_up().await);
            }
            let answer = self.parts.mesh.call(node, Lane::Data, Service::CATCH_UP, Bytes::new(), ANSWER_TIMEOUT).await;
            (node, answer.ok().and_then(|answer| serde_json::from_slice(&answer).ok()).unwrap_or_default())
        };
        let recent = self.lags.recent_replicas(&landscape, region);
        let is_missing =
            |node: &NodeId| !has_all_ranges(confirmed) || recent.difference(confirmed).any(|(home, _)| home == node);
        let is_there = |node: &&NodeView| node.liveness == Liveness::Alive && node.region_name() == Some(region);
        let nodes = landscape.nodes.values().filter(is_there).map(|node| node.run.node);
        let mut answers: FuturesUnordered<_> = nodes.filter(is_missing).map(ask).collect();
        while !has_all_ranges(confirmed) || !recent.is_subset(confirmed) {
            let Some((node, ranges)) = answers.next().await else { return false };
            confirmed.extend(ranges.into_iter().map(|range| (node, range)));
        }
        true
    }

    pub(crate) async fn answer_handovers(&self) {
        let Some(mut calls) = self.handovers.calls.1.lock().take() else { return };
        let mut replies = Vec::new();
        while calls.recv_many(&mut replies, WAITING_CALLS).await > 0 {
            let answer = Bytes::from(serde_json::to_vec(&self.catch_up().await).unwrap_or_default());
            replies.drain(..).for_each(|reply| reply.send(answer.clone()));
        }
    }

    /// Returns the session ranges whose replicas on this node have everything that was committed before the call.
    async fn catch_up(&self) -> Vec<u64> {
        let catch_up = async |id: u64| {
            let client = self.parts.host.client(RangeSpec { store: SESSIONS, id });
            (!client.is_remote() && client.linearize().await.is_ok()).then_some(id)
        };
        let held = self.parts.host.replicas(SESSIONS).into_iter().map(|replica| replica.range.id);
        join_all(held.filter(|id| LAYOUT.spread.contains(id)).map(catch_up)).await.into_iter().flatten().collect()
    }
}

fn has_all_ranges(confirmed: &Confirmed) -> bool {
    LAYOUT.spread.clone().all(|id| confirmed.iter().any(|(_, range)| *range == id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_silent_standby_is_awaited_for_a_while_and_under_a_lag_limit_for_ever() {
        let handovers = Handovers::default();
        let awaited = || [false, true].map(|has_limit| handovers.awaited(has_limit).map(|regions| regions.len()));
        assert_eq!(awaited(), [None, None]);
        let report = |lag| handovers.note_lags([("west", lag)].into_iter());
        report(None);
        assert_eq!(awaited(), [Some(1), Some(1)]);
        sleep(2 * LAG_MAX).await;
        report(None);
        assert_eq!(awaited(), [Some(0), Some(1)]);
        report(Some(Duration::from_secs(1)));
        assert_eq!(awaited(), [Some(1), Some(1)]);
    }
}
