//! Keeps the voters of a range in the active region, and learners in each standby region.

use super::ReplicaCnt;
use super::group::{Group, Member, Standing};
use crate::view::{LAG_MAX, SOON, is_standby, quorum, sooner, stores, takes};
use base_kv_api::ReplicaId;
use base_kv_api::balance::{Command, Decision, Liveness, NodeView, RegionState};
use std::collections::BTreeSet;
use std::time::Duration;

/// Number of learners of a range in each standby region, unless each node has a replica of the range.
const LEARNERS: usize = 2;
/// Number of log entries that a replica in another region may lack and still count as caught up. Under load, many are
/// on their way.
const FAR_LAG_MAX: u64 = 32 * LAG_MAX;

impl Group<'_> {
    fn node(&self, member: &Member) -> Option<&NodeView> {
        self.landscape.nodes.get(&member.home)
    }

    fn region(&self, member: &Member) -> Option<&str> {
        self.node(member)?.region_name()
    }

    /// Returns whether a member works, has the data, and follows the leader.
    fn follows(&self, member: &Member) -> bool {
        let is_near = |matched: &u64| *matched > 0 && matched + FAR_LAG_MAX >= self.leader.last.1;
        let follows =
            member.replica == self.leader.replica || self.leader.matched.get(&member.replica).is_some_and(is_near);
        member.standing == Standing::Here && follows
    }

    /// Returns whether a node can get a vote. One with a full disk can't catch up, so it must have the data already.
    fn can_vote(&self, node: &NodeView) -> bool {
        let has_data = |it: &Member| it.home == node.run.node && (it.caught_up || it.replica == self.leader.replica);
        takes(node) && (!node.full || self.members.iter().any(has_data))
    }
}

impl ReplicaCnt {
    /// Returns the next step if the range has voters in a standby region. The active region first gets all its
    /// replicas, then their votes, then the leadership. At last the other voters become learners.
    pub(super) fn switch_region(&mut self, now: Duration, group: &Group<'_>) -> Option<Decision> {
        let (landscape, range, config) = (group.landscape, group.leader.range, group.leader.config);
        // A node whose labels are unknown may be in the active region.
        group.voters().find(|voter| is_standby(landscape, voter.home) && group.region(voter).is_some())?;
        let possible = group.possible_voters(self.policy.voters);
        let fit = landscape.nodes.values().filter(|node| group.can_vote(node)).count();
        let wanted = if fit >= quorum(possible) { possible.min(fit) } else { possible };
        let is_usable =
            |it: &&Member| it.standing == Standing::Here && group.node(it).is_some_and(|it| group.can_vote(it));
        let mut chosen: Vec<&Member> = group.members.iter().filter(is_usable).collect();
        chosen
            .sort_by_key(|it| (it.replica != group.leader.replica, !it.votes, !group.follows(it), group.rank(it.home)));
        chosen.truncate(wanted);
        self.why = format!("range {range}: waits until the replicas in the active region have caught up");
        let lost = group.learners().filter(|learner| learner.standing == Standing::Gone).map(|learner| learner.replica);
        let learners: BTreeSet<ReplicaId> = lost.collect();
        if !learners.is_empty() {
            self.why = format!("range {range}: removes the learners {learners:?}, because they are lost");
            return Some(Decision::Now(Command::RemoveLearners { range, config, learners }));
        }
        if chosen.len() < wanted {
            return Some(sooner(
                self.add_learner(now, group, group.homes_without_replica()),
                Decision::WakeAfter(SOON),
            ));
        }
        if chosen.is_empty() || !chosen.iter().all(|member| group.follows(member)) {
            return Some(Decision::WakeAfter(SOON));
        }
        self.why = format!("range {range}: its voters move to the active region");
        let mut voters: BTreeSet<ReplicaId> = chosen.iter().map(|member| member.replica).collect();
        if !voters.contains(&group.leader.replica) {
            if chosen.iter().all(|member| member.votes) {
                return Some(Decision::Now(Command::TransferLeader { range, to: group.next_leader_of(&chosen)? }));
            }
            // Three new voters have a majority without the old leader. Fewer need the other old ones if it fails.
            let staying = group.voters().filter(|voter| wanted < 3 || voter.replica == group.leader.replica);
            voters.extend(staying.map(|voter| voter.replica));
        }
        Some(Decision::Now(Command::ChangeVoters { range, config, voters }))
    }

    /// Returns the next change of the learners in the standby regions.
    ///
    /// A learner whose node is away stays until the node is evicted or other learners have replaced it. A whole region
    /// may be cut off, and a new learner would begin without data.
    pub(super) fn change_standby_learners(&mut self, now: Duration, group: &Group<'_>) -> Decision {
        let (range, config) = (group.leader.range, group.leader.config);
        let nodes = group.landscape.nodes.values().filter(|node| node.region == RegionState::Standby);
        let regions: BTreeSet<Option<&str>> = nodes.map(NodeView::region_name).collect();
        let wanted = self.learners_at_rest(group).map_or(usize::MAX, |_| LEARNERS);
        let mut decision = Decision::Idle;
        for region in regions {
            let mut there: Vec<&Member> = group.standby.iter().filter(|it| group.region(it) == region).collect();
            there.sort_by_key(|it| (it.standing, !group.follows(it), group.rank(it.home)));
            let has_enough = there.get(wanted - 1).is_some_and(|last| group.follows(last));
            let may_return = |node: &NodeView| matches!(node.liveness, Liveness::Dead(_) | Liveness::Left(_));
            let is_lost = |it: &Member| it.standing == Standing::Gone && !group.node(it).is_some_and(may_return);
            let needless = there.iter().enumerate().filter(|(at, it)| is_lost(it) || has_enough && *at >= wanted);
            let learners: BTreeSet<ReplicaId> = needless.map(|(_, it)| it.replica).collect();
            if !learners.is_empty() {
                self.why = format!("range {range}: the learners {learners:?} of a standby region are lost or too many");
                return Decision::Now(Command::RemoveLearners { range, config, learners });
            }
            let fits = |node: &NodeView| stores(node) && node.region == RegionState::Standby;
            let mut homes = group.homes_without_replica_among(|node| fits(node) && node.region_name() == region);
            if there.iter().filter(|it| it.counts()).count() >= wanted {
                homes.retain(|home| group.is_left_behind(*home));
            }
            decision = sooner(decision, self.add_learner(now, group, homes));
            if matches!(decision, Decision::Now(_)) {
                break;
            }
        }
        decision
    }
}
