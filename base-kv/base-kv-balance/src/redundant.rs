//! Balancer that undoes a recovery if an older Raft group of the range continues: a node was cut off and continued the
//! range alone, while the majority kept working.

use crate::condition_times::ConditionTimes;
use crate::registry::{BalancerKind, StoreSetup};
use crate::view::{current_epoch, leaders, outlasts, sooner};
use base_kv_api::RangeId;
use base_kv_api::balance::{Balancer, Command, Decision, Landscape, ReplicaView};
use base_types::NodeId;
use serde::Deserialize;
use std::time::Duration;

/// Undoes an unnecessary recovery: a node was only cut off and recovered the range, while the majority continued
/// without it. Each node with a replica of the recovered Raft group sets that replica aside on disk, and takes part in
/// the majority's group again.
///
/// A node that was away at that time does the same when it returns. By then, the majority's group may have been
/// interrupted, so that nobody remembers that it worked all the time. It continues nevertheless, because the recovered
/// group is abandoned: most of its voters have been set aside, so it can have no majority again.
///
/// The balancer acts after it has seen a leader of the majority for two seconds. It does not handle two clusters that
/// were created separately and have found each other. That case concerns all stores of a node together, see
/// [`other_lineage`](crate::other_lineage).
#[derive(Default)]
pub struct RedundantRangeRemoval {
    seen: ConditionTimes<(RangeId, RangeId)>,
    why: String,
}

/// Time for which the Raft group from before the recovery must have had a leader. Only then does the balancer undo the
/// recovery.
const STABLE: Duration = Duration::from_secs(2);

/// Options of [`RedundantRangeRemoval`], which has none.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RedundantRangeRemovalOptions {}

impl BalancerKind for RedundantRangeRemoval {
    const NAME: &'static str = "RedundantRangeRemovalBalancer";
    type Options = RedundantRangeRemovalOptions;

    fn build(_: Self::Options, _: &StoreSetup) -> Result<Box<dyn Balancer>, String> {
        Ok(Box::<Self>::default())
    }
}

/// Returns the leader of the Raft group from before a recovery, and its node, if that group continues instead of the
/// recovered one. A group that outlasts the recovery counts even if a promotion has replaced both, because this node is
/// in quarantine as long as that group works.
fn outlasted_by<'a>(landscape: &'a Landscape, recovered: &ReplicaView) -> Option<(NodeId, &'a ReplicaView)> {
    let goes_on = RangeId { epoch: current_epoch(landscape, recovered.range), ..recovered.range };
    let rank = |leader: &ReplicaView| (outlasts(landscape, leader, recovered.range), leader.range == goes_on);
    leaders(landscape)
        .into_iter()
        .filter(|(_, leader)| recovered.range.succeeds(&leader.range) && rank(leader) != (false, false))
        .max_by_key(|(_, leader)| rank(leader))
}

impl Balancer for RedundantRangeRemoval {
    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn balance(&mut self, now: Duration, landscape: &Landscape) -> Decision {
        let own = landscape.nodes.get(&landscape.me).map(|node| node.replicas.as_slice()).unwrap_or_default();
        let mut own: Vec<_> = own.iter().filter_map(|it| Some((it, outlasted_by(landscape, it)?))).collect();
        // A command that the host refuses must not hold up one that ends a quarantine.
        own.sort_by_key(|(replica, (_, leader))| !outlasts(landscape, leader, replica.range));
        let recovered = own.into_iter().map(|(replica, (node, leader))| {
            let (range, earlier) = (replica.range, leader.range);
            let command = Command::GiveBack { range, config: replica.config, earlier, leader: (leader.replica, node) };
            let why = match outlasts(landscape, leader, range) {
                true => {
                    format!("its recovery was unnecessary, because the majority of {earlier} never stopped working")
                }
                false => format!("{earlier} works, and most voters of {range} no longer exist"),
            };
            (range, earlier, command, why)
        });
        let pairs: Vec<(RangeId, RangeId, Command, String)> = recovered.collect();
        self.seen.observe(now, pairs.iter().map(|(loser, winner, ..)| (*loser, *winner)));
        self.why.clear();
        let mut decision = Decision::Idle;
        for (loser, winner, command, why) in pairs {
            self.why = format!("range {loser}: {why}");
            let lasting = self.seen.lasting(now, &(loser, winner)).unwrap_or_default();
            match STABLE.checked_sub(lasting).filter(|left| !left.is_zero()) {
                Some(left) => decision = sooner(decision, Decision::WakeAfter(left)),
                None => return Decision::Now(command),
            }
        }
        decision
    }

    fn why(&self) -> &str {
        &self.why
    }
}
