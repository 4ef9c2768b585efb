//! Gives a drained leader a successor if all working voters of its range are drained too.

use super::ReplicaCnt;
use super::group::{Group, Member, Standing};
use crate::view::{SOON, sooner, takes};
use base_kv_api::balance::{Command, Decision};
use std::time::Duration;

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
        let best = group.learners().filter(stays).min_by_key(|it| (!it.caught_up, group.rank(it.home)));
        let Some(successor) = best else {
            return sooner(self.add_learner(now, group, group.homes_without_replica()), Decision::WakeAfter(SOON));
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
