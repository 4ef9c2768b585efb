//! Checks the subscription routes after Raft groups (ranges) were recovered without their majority.

use super::claims::{CheckedClaims, unclaimed};
use crate::delivery::node::Node;
use crate::delivery::routes::repair_routes;
use base_kv_api::{RangeClient, RangeId};
use futures_util::future::join_all;
use inbox_store::Division;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::warn;

/// Maximum time for which messages wait after a recovery until a range of the sessions answers. If it does not, they
/// go on: the range may have lost its majority, and then no message can be queued for its sessions anyway.
const ANSWER_WAIT: Duration = Duration::from_secs(1);
const ASK_AGAIN: Duration = Duration::from_millis(20);

/// Ids of the Raft groups of the subscription routes and of the persistent sessions. An id changes when its Raft group
/// is recovered without a majority.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Lineages {
    pub(super) routes: Option<RangeId>,
    /// Ranges of the sessions that this node knows now.
    pub(super) sessions: Vec<RangeId>,
}

/// Recovered Raft groups for which this node has checked that all sessions have their routes.
#[derive(Default)]
pub(super) struct Repairs {
    routes: Option<RangeId>,
    /// Ranges of the sessions, by their numbers.
    sessions: BTreeMap<u64, RangeId>,
    /// Ranges of the sessions that were not checked since a recovery, because some were silent or outlasted.
    unchecked: BTreeSet<u64>,
    /// Ranges of the sessions that don't answer, and the tasks that wait for them.
    silent: BTreeSet<u64>,
    answers: JoinSet<u64>,
    /// Raft groups as of the last call of [`Self::notice`], checked or not.
    seen_routes: Option<RangeId>,
    seen_sessions: BTreeMap<u64, RangeId>,
    claims: CheckedClaims,
    /// Ranges of the sessions whose claim called for a repair in the last call of [`Self::read_claims`].
    due: BTreeSet<u64>,
}

fn is_recovered(range: &RangeId) -> bool {
    range.recovered_at().is_some()
}

impl Repairs {
    /// Returns the ranges of the sessions whose routes have to be checked now.
    fn missing(&self, now: &Lineages) -> BTreeSet<u64> {
        let was_recovered = |range: &RangeId| self.sessions.get(&range.id).is_some_and(is_recovered);
        let ranges = now.sessions.iter().filter(|range| is_recovered(range) || was_recovered(range));
        let ranges = ranges.filter(|range| self.sessions.get(&range.id) != Some(*range));
        ranges
            .map(|range| range.id)
            .chain(self.unchecked.union(&self.due).copied())
            .filter(|range| !self.silent.contains(range))
            .collect()
    }

    /// Returns whether all routes are checked that the recovery of a Raft group may have affected.
    pub(super) fn are_done(&self, now: &Lineages) -> bool {
        now.routes.filter(is_recovered) == self.routes && self.missing(now).is_empty()
    }

    /// Returns whether a recovered Raft group has been replaced since the last call, and calls for a repair if so. A
    /// recovery that is undone takes routes or subscriptions with it, even if no confirmation has ever covered it.
    pub(super) fn notice(&mut self, now: &Lineages) -> bool {
        let replaced = |before: Option<RangeId>, now: RangeId| before.filter(|it| is_recovered(it) && *it != now);
        let mut has_changed = false;
        if let Some(before) = now.routes.and_then(|routes| replaced(self.seen_routes.replace(routes), routes)) {
            (self.routes, has_changed) = (Some(before), true);
        }
        for range in &now.sessions {
            if let Some(before) = replaced(self.seen_sessions.insert(range.id, *range), *range) {
                self.sessions.insert(range.id, before);
                has_changed = true;
            }
        }
        has_changed
    }

    /// Calls for a repair of the ranges whose claim has changed, or is missing. Call it when the routes are up to date.
    pub(super) fn read_claims(&mut self, node: &Node) {
        self.due = self.claims.due(node);
        self.due.extend(unclaimed(node));
    }

    /// Returns whether the claim of a range that answers has changed.
    pub(super) fn notice_claims(&self, node: &Node) -> bool {
        !self.claims.due(node).is_subset(&self.silent)
    }

    /// Waits until a range of the sessions answers for which [`Repairs::repair`] has waited in vain. Returns
    /// its number, or `None` if there is no such range.
    pub(super) async fn answered(&mut self) -> Option<u64> {
        self.answers.join_next().await?.ok()
    }

    /// Returns whether the repair has to wait, because a recovery is about to be undone. With recovered sessions, it
    /// would remove valid routes. With recovered routes, it would add the cluster's sessions to a store with outdated
    /// users, so that the clients of a deleted tenant could reach the sessions of a later one (P13).
    pub(super) async fn must_wait(&mut self, routes: &dyn RangeClient, now: &Lineages) -> bool {
        let recovered: Vec<_> = now.sessions.iter().copied().filter(is_recovered).collect();
        let all = recovered.iter().copied().chain(now.routes.filter(is_recovered));
        let asked: Vec<_> = all.map(|range| routes.is_outlasted(range)).collect();
        let is_outlasted = join_all(asked).await.contains(&true);
        if is_outlasted {
            self.unchecked.extend(recovered.iter().map(|range| range.id));
        }
        is_outlasted
    }

    /// Leaves a range that has [answered](Self::answered) to the next [`Self::repair`].
    pub(super) fn postpone(&mut self, range: u64) {
        self.silent.remove(&range);
        self.unchecked.insert(range);
    }

    /// Checks the routes that the recoveries in `now` may have affected.
    pub(super) async fn repair(&mut self, node: &Arc<Node>, now: Lineages) {
        let routes = now.routes.filter(is_recovered);
        if routes != self.routes || !node.inbox.is_spread() {
            if !node.inbox.is_spread() || matches!(timeout(ANSWER_WAIT, node.inbox.linearize()).await, Ok(Ok(()))) {
                if self.is_repaired(node, None).await {
                    (self.routes, self.unchecked) = (routes, BTreeSet::new());
                    self.sessions = now.sessions.into_iter().map(|range| (range.id, range)).collect();
                }
                return;
            }
            (self.routes, self.unchecked) = (routes, Division::Spread.ranges().collect());
        }
        let missing = self.missing(&now);
        let answers = join_all(missing.iter().map(|range| timeout(ANSWER_WAIT, answer(node, *range)))).await;
        for (range, answered) in missing.into_iter().zip(answers) {
            if answered.is_ok() {
                self.repair_range(node, range).await;
            } else {
                warn!(
                    range,
                    "range {range} of the persistent sessions does not answer, so this node can't check whether a recovery has lost subscription routes to its sessions. If so, these sessions miss messages until the range answers, which then count as dropped (`route_lost`); recover the range soon"
                );
                self.silent.insert(range);
                node.unchecked.begin(range);
                base_task::critical("confirmation request").spawn_in(&mut self.answers, answer(node, range));
            }
        }
    }

    /// Checks the routes of the sessions in the range with this number.
    pub(super) async fn repair_range(&mut self, node: &Node, range: u64) {
        self.silent.remove(&range);
        let id = node.inbox.lineages().into_iter().find(|id| id.id == range);
        if self.is_repaired(node, Some(range)).await {
            self.unchecked.remove(&range);
            self.sessions.extend(id.map(|id| (range, id)));
        }
    }

    /// Claims one range or all, repairs their routes, and returns whether this has worked.
    async fn is_repaired(&mut self, node: &Node, range: Option<u64>) -> bool {
        let repaired = match Box::pin(self.claims.claim(node, range)).await {
            Ok(Some(claims)) => repair_routes(node, range).await.map(|_| self.claims.check(claims)),
            Ok(None) => return false,
            Err(error) => Err(error),
        };
        match &repaired {
            Ok(()) => node.count_unchecked(range).await,
            Err(error) => warn!(
                error,
                "after the recovery of a range, this node can't check yet whether it routes messages to all \
                 subscriptions. It tries again, and accepts no QoS 1 and QoS 2 messages until then"
            ),
        }
        repaired.is_ok()
    }
}

/// Waits until a range of the sessions answers, and returns its number.
fn answer(node: &Node, range: u64) -> impl Future<Output = u64> + use<> {
    let inboxes = Arc::clone(&node.inbox);
    async move {
        while inboxes.linearize_range(range).await.is_err() {
            sleep(ASK_AGAIN).await;
        }
        range
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::counters;
    use crate::testing::{Cluster, clean, persistent, publish};
    use base_types::{QoS, WallMs};
    use mqtt_codec::{Packet, Version};

    #[test]
    fn the_routes_are_checked_again_when_a_recovery_is_undone() {
        let original = RangeId { id: 0, lineage: 1, epoch: 1 };
        let recovered = original.recovered(WallMs(1_800_000_000_000), 0, 1);
        let now = Lineages { routes: None, sessions: vec![original] };
        let after = |checked| Repairs { sessions: BTreeMap::from([(0, checked)]), ..Repairs::default() };
        assert!(!after(recovered).are_done(&now));
        assert!(after(original).are_done(&now) && Repairs::default().are_done(&now));
    }

    #[test]
    fn a_recovery_that_is_undone_before_any_confirmation_calls_for_a_repair() {
        let original = RangeId { id: 0, lineage: 1, epoch: 1 };
        let recovered = original.recovered(WallMs(1_800_000_000_000), 0, 1);
        let of = |routes, sessions| Lineages { routes: Some(routes), sessions: vec![sessions] };
        for during in [of(recovered, original), of(original, recovered)] {
            let (mut repairs, after) = (Repairs::default(), of(original, original));
            assert!(!repairs.notice(&after) && !repairs.notice(&during) && !repairs.notice(&Lineages::default()));
            assert!(!repairs.are_done(&during) && repairs.are_done(&after));
            assert!(repairs.notice(&after) && !repairs.are_done(&after));
        }
    }

    #[tokio::test]
    async fn routes_whose_recovery_is_being_undone_get_no_sessions_and_no_confirmation() {
        let cluster = Cluster::start(2).await;
        let (node, routes) = (&cluster.members[0].node, &cluster.members[0].to_confirm);
        let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
        device.subscribe("a", QoS::AtLeastOnce).await;
        // The recovered route store has never heard of this session.
        node.dist.sweep(&|_, _, _| false).await.unwrap();
        let count = node.dist.route_count();
        let recovered = RangeId { id: 0, lineage: 1, epoch: 1 }.recovered(node.clock.wall(), 0, 1);
        *routes.outlasted.lock() = Some(recovered);
        *routes.id.lock() = Some(recovered);
        // Earlier confirmations lapse.
        cluster.skip(Duration::from_secs(2));
        assert!(timeout(Duration::from_millis(300), node.confirm_routes()).await.is_err());
        assert_eq!(node.dist.route_count(), count);
        *routes.outlasted.lock() = None;
        node.confirm_routes().await.unwrap();
        assert!(node.dist.route_count() > count);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn messages_that_sessions_miss_until_their_routes_return_are_counted() {
        let cluster = Cluster::start_spread(1).await;
        let node = &cluster.members[0].node;
        let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
        device.subscribe_all(["own/#", "own/+", "$share/group/shared"], QoS::AtLeastOnce).await;
        let range = Division::Spread.range_of("device");
        let group = &cluster.ranges[usize::try_from(range - Division::Spread.ranges().start()).unwrap()];
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        node.dist.sweep(&|_, _, _| false).await.unwrap();
        group.lead(None);
        let routes = RangeId { id: 0, lineage: 1, epoch: 1 }.recovered(WallMs(1_800_000_000_000), 0, 1);
        let mut repairs = Repairs::default();
        repairs.repair(node, Lineages { routes: Some(routes), sessions: Vec::new() }).await;
        for topic in ["own/1", "own/1", "own/2", "shared", "unrelated"] {
            assert!(matches!(
                publisher.publish(publish(topic, "missed", QoS::AtLeastOnce, 1)).await,
                Some(Packet::PubAck(_))
            ));
        }
        group.lead(Some(0));
        while let Some(range) = repairs.answered().await {
            repairs.repair_range(node, range).await;
        }
        publisher.publish(publish("own/1", "queued", QoS::AtLeastOnce, 1)).await;
        assert_eq!(device.payload().await, "queued");
        assert_eq!(node.metrics.node().dropped.get(counters::ROUTE_LOST), 4);
        assert!(!node.unchecked.has_ranges());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn after_a_recovery_of_the_routes_a_silent_range_of_the_sessions_stops_no_other_one() {
        let cluster = Cluster::start_spread(1).await;
        let node = &cluster.members[0].node;
        let routes = RangeId { id: 0, lineage: 1, epoch: 1 }.recovered(WallMs(1_800_000_000_000), 0, 1);
        let (now, mut repairs) = (Lineages { routes: Some(routes), sessions: Vec::new() }, Repairs::default());
        assert!(!repairs.are_done(&now));
        cluster.ranges[3].lead(None);
        repairs.repair(node, now.clone()).await;
        assert!(repairs.are_done(&now) && repairs.unchecked.contains(&11));
        cluster.ranges[3].lead(Some(0));
        while let Some(range) = repairs.answered().await {
            repairs.repair_range(node, range).await;
        }
        assert!(repairs.are_done(&now) && repairs.unchecked.is_empty());
    }
}
