//! Notices that another Raft group of a session range has changed the routes to that range, see [`Claim`].
//!
//! During a partition, the side with the route store's quorum can recover a session range whose quorum works on the
//! other side. It then removes and replaces the routes of sessions that live on. The nodes of the other side have seen
//! no recovery, so only the claim tells them to repair the routes before they acknowledge messages again (P1).

use crate::delivery::node::Node;
use base_kv_api::RangeId;
use dist_worker::{Claim, Claims};
use inbox_store::Division;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::Instant;

/// Time for which a working Raft group leaves the routes to a recovery that it does not outlast. This node normally
/// joins the recovered group meanwhile. If it doesn't, that group is gone.
const YIELD_FOR: Duration = Duration::from_secs(10);

/// Claims that this node has dealt with.
#[derive(Default)]
pub(super) struct CheckedClaims {
    /// Claims under which this node has repaired the routes.
    checked: Claims,
    /// Claims of later groups, and the time since when this node leaves the routes to them.
    yielding: BTreeMap<u64, (Claim, Instant)>,
}

/// Returns the session ranges with a recovered Raft group that has to claim them first.
pub(super) fn unclaimed(node: &Node) -> Vec<u64> {
    let mut groups = node.inbox.lineages();
    groups.retain(|group| group.recovered_at().is_some() && node.dist.needs_claim(*group));
    groups.into_iter().map(|group| group.id).collect()
}

impl CheckedClaims {
    /// Returns the session ranges whose claim is new to this node, or is that of another Raft group.
    pub(super) fn due(&self, node: &Node) -> BTreeSet<u64> {
        let mut claims = node.dist.claims();
        if !claims.is_empty() {
            let groups = node.inbox.lineages();
            let ranges = if node.inbox.is_spread() { Division::Spread } else { Division::Whole }.ranges();
            let is_foreign = |claim: &Claim| groups.iter().any(|it| it.id == claim.group.id && *it != claim.group);
            claims.retain(|range, claim| {
                ranges.contains(range) && (self.checked.get(range) != Some(&*claim) || is_foreign(claim))
            });
        }
        claims.into_keys().collect()
    }

    /// Claims one session range, or all, for the Raft groups that this node uses. Returns the claims under which the
    /// routes can now be repaired, or `None` if the repair has to wait.
    pub(super) async fn claim(&mut self, node: &Node, range: Option<u64>) -> Result<Option<Claims>, String> {
        let is_meant = |number: u64| range.is_none_or(|range| range == number);
        let mut groups = node.inbox.lineages();
        groups.retain(|group| is_meant(group.id));
        for group in groups {
            if node.dist.needs_claim(group) {
                // A group without a quorum must not take the routes from its successor.
                node.inbox.linearize_range(group.id).await.map_err(|error| error.to_string())?;
                if !node.inbox.lineages().contains(&group) || self.yields(node, group).await {
                    return Ok(None);
                }
            }
            node.dist.claim(group).await.map_err(|error| error.to_string())?;
        }
        let mut claims = node.dist.claims();
        claims.retain(|number, _| is_meant(*number));
        Ok(Some(claims))
    }

    /// Records that the routes were repaired under these claims.
    pub(super) fn check(&mut self, claims: Claims) {
        self.checked.extend(claims);
    }

    /// Returns whether `group` has to leave the routes to a later group, see [`YIELD_FOR`].
    async fn yields(&mut self, node: &Node, group: RangeId) -> bool {
        let Some(claim) = node.dist.claims().remove(&group.id).filter(|it| it.group.succeeds(&group)) else {
            return false;
        };
        let known = self.yielding.get(&group.id).filter(|(known, _)| *known == claim);
        let since = known.map_or_else(Instant::now, |(_, since)| *since);
        self.yielding.insert(group.id, (claim, since));
        since.elapsed() < YIELD_FOR && !node.dist.is_outlasted(claim.group).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Cluster, clean, persistent, publish};
    use base_types::{ClientId, ClientKey, QoS, TenantId};
    use mqtt_codec::{Packet, Version};
    use std::sync::atomic::Ordering;

    const ORIGINAL: RangeId = RangeId { id: 0, lineage: 1, epoch: 1 };

    #[tokio::test]
    async fn the_quorum_repairs_the_routes_that_a_mistaken_recovery_has_removed_before_it_acknowledges() {
        let cluster = Cluster::start(2).await;
        let (quorum, mistaken) = (&cluster.members[0], &cluster.members[1]);
        let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
        device.subscribe("a", QoS::AtLeastOnce).await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        let recovered = ORIGINAL.recovered(quorum.node.clock.wall(), 0, 1);
        // The quorum is cut off from the route store.
        quorum.to_confirm.is_electing.store(true, Ordering::Relaxed);
        *quorum.to_inboxes.id.lock() = Some(ORIGINAL);
        *quorum.to_routes.outlasted.lock() = Some(recovered);
        *mistaken.to_inboxes.id.lock() = Some(recovered);
        let key = ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() };
        mistaken.node.confirm_lineage(&key, None).await.unwrap();
        assert_eq!(mistaken.node.dist.sweep(&|_, _, _| false).await.unwrap(), 1);

        *mistaken.to_confirm.outlasted.lock() = Some(recovered);
        quorum.to_confirm.is_electing.store(false, Ordering::Relaxed);
        let answer = publisher.publish(publish("a", "after the heal", QoS::AtLeastOnce, 1)).await;
        assert!(matches!(answer, Some(Packet::PubAck(_))));
        assert_eq!(device.payload().await, "after the heal");
        assert!(mistaken.node.dist.sweep(&|_, _, _| false).await.is_err());
    }

    #[tokio::test]
    async fn an_abandoned_group_takes_the_routes_only_if_its_successor_does_not_replace_it() {
        let cluster = Cluster::start(1).await;
        let (member, mut claims) = (&cluster.members[0], CheckedClaims::default());
        let node = &member.node;
        node.dist.claim(ORIGINAL.recovered(node.clock.wall(), 0, 1)).await.unwrap();
        *member.to_inboxes.id.lock() = Some(ORIGINAL);
        assert_eq!(claims.claim(node, None).await, Ok(None));
        claims.yielding.get_mut(&0).unwrap().1 -= YIELD_FOR;
        let taken = claims.claim(node, None).await.unwrap().unwrap();
        assert_eq!(taken[&0].group, ORIGINAL);
        assert_eq!(claims.due(node), BTreeSet::from([0]));
        claims.check(taken);
        assert!(claims.due(node).is_empty());
    }
}
