//! The balancer that removes a learner from a Raft group if the node of the learner no longer has the replica.

use crate::condition_times::ConditionTimes;
use crate::range_order::RangeOrder;
use crate::registry::{BalancerKind, StoreSetup};
use crate::view::{SOON, is_alive, led};
use base_kv_api::balance::{Balancer, Command, Decision, Landscape, ReplicaView};
use base_kv_api::{RangeId, ReplicaId};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::time::Duration;

/// Removes a learner if its node reports that it does not have the replica, because the node's disk was lost or the
/// replica was never created.
///
/// A node that does not answer, or that has not reported its replicas, is no reason to remove its learner. The node
/// must be alive and report for `suspicionSec` that the replica is missing. Voters that were lost like this are not
/// removed but replaced, by [`ReplicaCnt`](crate::ReplicaCnt).
pub struct UnreachableReplicaRemoval {
    suspicion: Duration,
    missing: ConditionTimes<(RangeId, ReplicaId)>,
    order: RangeOrder,
    why: String,
}

/// Options of [`UnreachableReplicaRemoval`].
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct UnreachableReplicaRemovalOptions {
    /// Time in seconds, 1 to 86400. A learner is removed after its node has reported for this time that it does not
    /// have the replica.
    pub suspicion_sec: u64,
}

impl Default for UnreachableReplicaRemovalOptions {
    fn default() -> Self {
        Self { suspicion_sec: 10 }
    }
}

impl BalancerKind for UnreachableReplicaRemoval {
    const NAME: &'static str = "UnreachableReplicaRemovalBalancer";
    type Options = UnreachableReplicaRemovalOptions;

    fn build(options: Self::Options, _: &StoreSetup) -> Result<Box<dyn Balancer>, String> {
        if !(1..=86_400).contains(&options.suspicion_sec) {
            return Err("suspicionSec must be from 1 to 86400".into());
        }
        Ok(Box::new(Self::new(Duration::from_secs(options.suspicion_sec))))
    }
}

impl UnreachableReplicaRemoval {
    /// Returns a balancer that removes learners after they have been missing for `suspicion`.
    #[must_use]
    pub fn new(suspicion: Duration) -> Self {
        Self { suspicion, missing: ConditionTimes::default(), order: RangeOrder::default(), why: String::new() }
    }
}

/// Returns the missing learners of a range: their nodes are alive, and report that they don't have the replicas.
fn missing<'a>(landscape: &'a Landscape, leader: &'a ReplicaView) -> impl Iterator<Item = ReplicaId> + 'a {
    leader.learners.iter().filter_map(|(replica, home)| {
        let node = landscape.nodes.get(home)?;
        let has = node.replicas.iter().any(|there| there.range == leader.range && there.replica == *replica);
        (is_alive(node) && node.known && !has).then_some(*replica)
    })
}

impl Balancer for UnreachableReplicaRemoval {
    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn balance(&mut self, now: Duration, landscape: &Landscape) -> Decision {
        let mut led = led(landscape);
        led.sort_by_key(|leader| self.order.rank(leader.range));
        self.missing.observe(
            now,
            led.iter()
                .flat_map(|leader| missing(landscape, leader).map(|replica| (leader.range, replica)))
                .collect::<Vec<_>>(),
        );
        self.why.clear();
        let mut decision = Decision::Idle;
        for leader in led.into_iter().filter(|leader| !leader.changing) {
            let missing: BTreeSet<ReplicaId> = missing(landscape, leader).collect();
            let due = |replica: &ReplicaId| {
                self.missing.lasting(now, &(leader.range, *replica)).is_some_and(|lasting| lasting >= self.suspicion)
            };
            let learners: BTreeSet<ReplicaId> = missing.iter().copied().filter(due).collect();
            if !learners.is_empty() {
                self.why = format!(
                    "range {}: removes the learners {learners:?}, which are missing on their nodes",
                    leader.range
                );
                return Decision::Now(Command::RemoveLearners { range: leader.range, config: leader.config, learners });
            }
            if !missing.is_empty() {
                self.why = format!(
                    "range {}: waits for the learners {missing:?}, which are missing on their nodes",
                    leader.range
                );
                decision = Decision::WakeAfter(SOON.min(self.suspicion));
            }
        }
        decision
    }

    fn settled(&mut self, _: Duration, command: &Command, outcome: Result<(), &str>) {
        self.order.settled(command, outcome);
    }

    fn postponed(&mut self, command: &Command) -> bool {
        self.order.put_last(command);
        true
    }

    fn why(&self) -> &str {
        &self.why
    }
}
