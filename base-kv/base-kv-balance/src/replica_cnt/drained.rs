//! Gives a drained leader a successor if all working voters of its range are drained too, and explains why a drained
//! node keeps its votes.

use super::ReplicaCnt;
use super::group::{Group, Member, Standing};
use crate::view::{SOON, leaders, sooner, takes};
use base_kv_api::balance::{Command, Decision, Landscape, Liveness, NodeView};
use std::time::Duration;

/// Returns a hint if a drained or stopped node keeps a vote only because all nodes that could take it have full disks.
pub(super) fn waits_for_space(landscape: &Landscape) -> Option<String> {
    let is_leaving = |node: &NodeView| match node.liveness {
        Liveness::Alive => node.draining,
        other => matches!(other, Liveness::Left(_)),
    };
    leaders(landscape).into_iter().find_map(|(_, leader)| {
        let from = leader.voters.values().find(|home| landscape.nodes.get(*home).is_some_and(is_leaving))?;
        let free =
            landscape.nodes.iter().filter(|(id, node)| takes(node) && leader.voters.values().all(|home| home != *id));
        let (to, _) = free.clone().next().filter(|_| free.clone().all(|(_, node)| node.full))?;
        Some(format!("node {from} keeps its vote until node {to} has free disk space, or another node joins"))
    })
}

impl ReplicaCnt {
    /// Returns the next step of a leader whose node is drained or shutting down. It changes the members only until a
    /// voter on a node that stays can take over. That voter then replaces the remaining drained ones.
    pub(super) fn find_successor(&mut self, now: Duration, group: &Group<'_>) -> Decision {
        let (leader, range) = (group.leader, group.leader.range);
        let stays = |member: &&Member| {
            member.standing == Standing::Here && group.landscape.nodes.get(&member.home).is_some_and(takes)
        };
        if group.voters().any(|voter| stays(&voter)) {
            self.why = format!("range {range}: this node is shutting down, and the next leader continues");
            return Decision::Idle;
        }
        self.why = format!("range {range}: all working voters are shutting down, and no other replica is ready");
        let candidates = group.learners().filter(stays).filter(|it| !group.is_too_full(it.home));
        let best = candidates.min_by_key(|it| (!it.caught_up, group.rank(it.home)));
        let Some(successor) = best else {
            let mut homes = group.homes_without_replica();
            homes.retain(|home| !group.is_too_full(*home));
            return sooner(self.add_learner(now, group, homes), Decision::WakeAfter(SOON));
        };
        let mut voters = group.voters_now();
        // One or two voters can't spare a vote, because the quorum would depend on the new voter alone.
        let others = group.voters().filter(|voter| voter.replica != leader.replica && leader.voters.len() > 2);
        if let Some(replaced) = others.max_by_key(|voter| (!voter.is_live(), voter.standing)) {
            voters.remove(&replaced.replica);
        }
        voters.insert(successor.replica);
        if !successor.caught_up || !group.is_no_worse(&voters, self.policy.voters) {
            return Decision::WakeAfter(SOON);
        }
        self.why = group.reason(&voters);
        Decision::Now(Command::ChangeVoters { range, config: leader.config, voters })
    }
}
