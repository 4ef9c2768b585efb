//! Recovers simulated ranges that lost the majority of their voters.

use super::{Group, World, quorum, wall};
use base_kv_api::balance::{Landscape, Liveness, Role};
use base_kv_api::recovery::{Answer, Member, Recovery, Standing, Survey};
use base_kv_api::{RangeId, ReplicaId};
use base_types::NodeId;
use std::cmp::Reverse;
use std::collections::BTreeMap;

impl World {
    /// Returns the state of a group's members, as one node finds it.
    pub(super) fn survey(&self, index: usize, group: &Group) -> Survey {
        let voters: BTreeMap<_, _> = group.voters.iter().chain(group.joint.iter().flatten()).collect();
        let learners = group.learners.iter().filter(|(id, _)| !voters.contains_key(id));
        let members = voters.iter().map(|(id, home)| ((*id, *home), true));
        let members = members.chain(learners.map(|member| (member, false)));
        let answer = |replica: ReplicaId, home: NodeId| {
            let Some(there) = self.index_of(home).filter(|there| self.reaches(index, *there)) else {
                return Answer::Unreachable;
            };
            if !self.has(there, group.range, replica) {
                return Answer::Gone;
            }
            Answer::Here(Standing {
                role: Role::Follower,
                term: group.term,
                last: (group.term, group.at.get(&replica).copied().unwrap_or(0)),
                committed: 0,
                working: group.leader.is_some() && self.majority_from(group, there, 0),
                working_since: None,
                promised: None,
            })
        };
        let members: Vec<Member> = members
            .map(|((replica, node), votes)| Member {
                replica: *replica,
                node: *node,
                votes,
                answer: answer(*replica, *node),
            })
            .collect();
        let here = members.iter().filter_map(|member| match &member.answer {
            Answer::Here(standing) => Some((member, standing)),
            _ => None,
        });
        let best = here.clone().max_by_key(|(member, standing)| (standing.last, Reverse(member.replica)));
        let there = |voters: &BTreeMap<ReplicaId, NodeId>| {
            here.clone().filter(|(member, _)| voters.contains_key(&member.replica)).count()
        };
        // As in a real cluster, half of the voters are enough only for the one with the smallest replica ID.
        let may_decide = |voters: &BTreeMap<ReplicaId, NodeId>| {
            let is_first = || best.is_some_and(|(member, _)| Some(&member.replica) == voters.keys().next());
            there(voters) * 2 > voters.len() || there(voters) * 2 == voters.len() && is_first()
        };
        let mut sets = std::iter::once(&group.voters).chain(&group.joint);
        let refusal = if sets.clone().all(|voters| there(voters) >= quorum(voters.len())) {
            Some("a majority of the voters works".to_owned())
        } else {
            here.clone().any(|(_, standing)| standing.working).then(|| "a member follows a leader".to_owned())
        };
        Survey {
            range: group.range,
            config: group.config,
            best: best.map(|(member, _)| member.replica),
            refusal,
            complete: sets.all(may_decide),
            lost_at_most: None,
            lost_probably: None,
            members,
        }
    }

    /// Checks that the majority of a range is lost at the moment at which a balancer decides to recover it. A voter may
    /// return before the order is carried out, which the balancer can't know.
    pub(super) fn check_recovery(&mut self, index: usize, landscape: &Landscape, range: RangeId) {
        let Some(group) = self.groups.iter().find(|group| group.range == range) else { return };
        let survey = self.survey(index, group);
        // Nodes that were shut down normally will return, and even together with them there must be no majority. A node
        // that was cut off when another one was shut down considers that one dead.
        let stopped =
            |home: &NodeId| landscape.nodes.get(home).is_some_and(|node| matches!(node.liveness, Liveness::Left(_)));
        let here = |id: &ReplicaId| {
            let answers = |member: &Member| member.replica == *id && matches!(member.answer, Answer::Here(_));
            survey.members.iter().any(answers)
        };
        let returns = std::iter::once(&group.voters)
            .chain(&group.joint)
            .all(|voters| voters.iter().filter(|(id, home)| here(id) || stopped(home)).count() >= quorum(voters.len()));
        if returns {
            self.broken.push(format!("a range is recovered although its majority is not lost\n{}", self.describe()));
        }
    }

    /// Recovers a range with the replica on this node as the only voter.
    pub(super) fn recover(&mut self, index: usize, order: &Recovery) -> Result<(), String> {
        let at = self.groups.iter().position(|group| group.range == order.range).ok_or("no such range")?;
        let survey = self.survey(index, &self.groups[at]);
        if let Some(refusal) = survey.refusal {
            return Err(refusal);
        }
        if (survey.config, survey.best) != (order.config, Some(order.survivor)) {
            return Err("the order was computed for another membership or survivor".into());
        }
        let old = self.nodes[index].disk.iter().position(|there| there.view.replica == order.survivor);
        let old = self.nodes[index].disk.remove(old.ok_or("the survivor is not here")?);
        self.nodes[index].archived.push(old);
        let range = order.range.recovered(wall(self.now), 0, self.rng.next());
        let last = self.groups[at].at[&order.survivor];
        self.recovered += 1;
        self.make_group(index, range, last);
        Ok(())
    }

    /// Returns whether a node finds out that its Raft group can never have a majority again: it reaches the nodes of
    /// half of the voters or more, and they no longer have the replicas.
    pub(super) fn is_abandoned(&self, index: usize, range: RangeId) -> bool {
        let own = self.nodes[index].disk.iter().find(|there| there.view.range == range);
        let is_gone = |(id, home): &(&ReplicaId, &NodeId)| {
            let there = self.index_of(**home).filter(|there| self.reaches(index, *there));
            there.is_some_and(|there| !self.has(there, range, **id))
        };
        own.is_some_and(|own| own.view.voters.iter().filter(is_gone).count() * 2 >= own.view.voters.len())
    }

    /// Undoes a recovery on a node: removes the node's replica of the recovered Raft group. If the node still has its
    /// replica of the old group, it uses the old replica again.
    pub(super) fn give_back(&mut self, index: usize, range: RangeId, earlier: RangeId) -> Result<(), String> {
        let group = self.groups.iter().find(|group| group.range == earlier && group.leader.is_some());
        let group = group.ok_or("the earlier Raft group has no leader")?;
        let since = group.working.map(|(since, _)| wall(since));
        if !earlier.outlasts(since, range) && !self.is_abandoned(index, range) {
            return Err("the majority of the earlier Raft group has not worked since before the recovery".into());
        }
        let node = &mut self.nodes[index];
        node.disk.retain(|there| there.view.range != range);
        if let Some(old) = node.archived.iter().position(|there| there.view.range == earlier) {
            let old = node.archived.remove(old);
            node.disk.push(old);
        }
        Ok(())
    }
}
