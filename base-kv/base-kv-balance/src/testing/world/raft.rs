//! Simplified Raft of the simulated ranges: elections, replication, and changes of membership.

use super::{BREAK, Group, Replica, World, quorum, wall};
use base_kv_api::balance::{ReplicaView, Role};
use base_kv_api::{RangeId, ReplicaId};
use base_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};

/// Number of log entries that a leader keeps for its followers. A member that lacks more gets a snapshot.
const KEPT: u64 = 1_000;

impl World {
    /// Advances one Raft group: elects a leader, replicates and commits entries, and updates the views of the members.
    pub(super) fn raft(&mut self, index: usize) {
        // The group is taken out of the simulation, so that the methods below can borrow the rest.
        let nothing = Group::empty(RangeId { id: u64::MAX, lineage: 0, epoch: 0 });
        let mut group = std::mem::replace(&mut self.groups[index], nothing);
        self.elect(&mut group);
        group.working = match group.working {
            _ if group.leader.is_some() => Some((group.working.map_or(self.now, |(since, _)| since), self.now)),
            Some((_, last)) if self.now - last > BREAK => None,
            working => working,
        };
        if let Some(leader) = group.leader
            && let Some(home) = self.home(&group, leader)
        {
            self.replicate(&mut group, leader, home);
        }
        self.groups[index] = group;
    }

    pub(super) fn home(&self, group: &Group, replica: ReplicaId) -> Option<usize> {
        let all = group.voters.iter().chain(group.joint.iter().flatten()).chain(&group.learners);
        let home = all.into_iter().find(|(id, _)| **id == replica).map(|(_, home)| *home)?;
        self.works(group.range, replica, home)
    }

    /// Returns whether a node reaches a majority of the voters, counting only voters whose Raft log has reached
    /// `index`. During a joint change, it needs a majority of the old voters and a majority of the new ones.
    pub(super) fn majority_from(&self, group: &Group, from: usize, index: u64) -> bool {
        std::iter::once(&group.voters).chain(&group.joint).all(|voters| {
            let there = voters
                .iter()
                .filter(|(id, home)| {
                    let at = group.at.get(id).copied().unwrap_or(0);
                    self.works(group.range, **id, **home).is_some_and(|home| self.reaches(from, home)) && at >= index
                })
                .count();
            there >= quorum(voters.len())
        })
    }

    /// Returns the newer Raft groups with which recoveries have replaced `group`. Leaves out recoveries that were a
    /// mistake and will be undone, because the majority of `group` never stopped working.
    pub(super) fn later<'a>(&'a self, group: &'a Group) -> impl Iterator<Item = RangeId> + 'a {
        let since = group.working.map(|(since, _)| wall(since));
        let others = self.groups.iter().map(|other| other.range);
        others.filter(move |other| other.succeeds(&group.range) && !group.range.outlasts(since, *other))
    }

    /// Removes Raft groups that a recovery has replaced and that have no replica on any disk.
    pub(super) fn forget_epochs(&mut self) {
        let ended = |group: &Group| {
            let succeeded = self.groups.iter().any(|other| {
                (other.range.id, other.range.lineage) == (group.range.id, group.range.lineage)
                    && other.range != group.range
            });
            succeeded && !self.nodes.iter().any(|node| node.disk.iter().any(|there| there.view.range == group.range))
        };
        let ended: BTreeSet<RangeId> =
            self.groups.iter().filter(|group| ended(group)).map(|group| group.range).collect();
        self.groups.retain(|group| !ended.contains(&group.range));
    }

    fn elect(&mut self, group: &mut Group) {
        let leads = group
            .leader
            .and_then(|leader| self.home(group, leader))
            .is_some_and(|home| self.majority_from(group, home, 0));
        if leads {
            return;
        }
        group.leader = None;
        if !self.rng.chance(50) {
            return;
        }
        // A replica that has just started asks the other members, before it campaigns, whether a recovery has replaced
        // their Raft group.
        if self.later(group).any(|later| {
            let homes = group.voters.iter().filter_map(|(id, home)| self.works(group.range, *id, *home));
            homes.into_iter().any(|home| {
                self.nodes.iter().enumerate().any(|(other, node)| {
                    self.reaches(home, other)
                        && node.disk.iter().any(|there| there.view.range == later)
                        && !self.is_abandoned(other, later)
                })
            })
        }) {
            return;
        }
        let candidates: BTreeMap<ReplicaId, NodeId> =
            group.voters.iter().chain(group.joint.iter().flatten()).map(|(id, home)| (*id, *home)).collect();
        let best = candidates
            .iter()
            .filter_map(|(id, home)| Some((*id, self.works(group.range, *id, *home)?)))
            .filter(|(_, home)| self.majority_from(group, *home, 0))
            .max_by_key(|(id, _)| (group.at.get(id).copied().unwrap_or(0), *id));
        if let Some((id, home)) = best {
            assert!(group.at[&id] >= group.committed, "the new leader lacks committed entries");
            group.term += 1;
            group.leader = Some(id);
            group.last = group.at[&id];
            for there in self.nodes[home].disk.iter_mut().filter(|there| there.view.range == group.range) {
                there.view.role = Role::Leader;
            }
        }
    }

    /// Sends new entries to the members that the leader reaches, and commits those that a majority has.
    fn replicate(&mut self, group: &mut Group, leader: ReplicaId, home: usize) {
        group.last += self.rng.below(40) as u64;
        group.at.insert(leader, group.last);
        let members: Vec<(ReplicaId, NodeId)> = group
            .voters
            .iter()
            .chain(group.joint.iter().flatten())
            .chain(&group.learners)
            .map(|(id, home)| (*id, *home))
            .collect();
        for (id, node) in &members {
            if self.works(group.range, *id, *node).is_some_and(|there| self.reaches(home, there)) {
                let speed = 30 + self.rng.below(400) as u64;
                let at = group.at.entry(*id).or_insert(0);
                if *at + KEPT >= group.last {
                    *at = (*at + speed).min(group.last);
                } else if self.rng.chance(20) {
                    *at = (*at).max(group.committed);
                }
            }
        }
        // Entries on a majority are committed, and so is a change of membership.
        while group.committed < group.last && self.majority_from(group, home, group.committed + 1) {
            group.committed += 1;
        }
        self.finish_change(group, leader, home);
        self.update_views(group, leader, home, members);
        self.retire(group, home);
    }

    /// Deletes replicas that were removed from the group while the leader did not reach their nodes. A replica without
    /// a leader asks the members whether it was removed.
    fn retire(&mut self, group: &Group, home: usize) {
        for there in (0..self.nodes.len()).filter(|there| self.reaches(home, *there)).collect::<Vec<_>>() {
            let is_member = |id: &ReplicaId| {
                group.voters.contains_key(id)
                    || group.learners.contains_key(id)
                    || group.joint.as_ref().is_some_and(|joint| joint.contains_key(id))
            };
            let stays = |there: &Replica| there.view.range != group.range || is_member(&there.view.replica);
            self.nodes[there].disk.retain(stays);
        }
    }

    /// Commits a joint change of voters: the new voters replace the old ones.
    fn finish_change(&mut self, group: &mut Group, leader: ReplicaId, home: usize) {
        if let Some(voters) = group.joint.clone()
            && self.majority_from(group, home, group.committed)
            && self.rng.chance(60)
        {
            let gone: Vec<ReplicaId> = group.voters.keys().filter(|id| !voters.contains_key(id)).copied().collect();
            group.joint = None;
            group.learners.retain(|id, _| !voters.contains_key(id));
            let old = std::mem::replace(&mut group.voters, voters);
            group.config += 1;
            for id in gone {
                if self.works(group.range, id, old[&id]).is_some_and(|there| self.reaches(home, there)) {
                    group.learners.insert(id, old[&id]);
                    continue;
                }
                group.at.remove(&id);
                if let Some(there) = self.index_of(old[&id]).filter(|there| self.reaches(home, *there)) {
                    self.nodes[there].disk.retain(|replica| replica.view.replica != id);
                }
            }
            if !group.voters.contains_key(&leader) {
                group.leader = None;
            }
            let have =
                group.voters.keys().filter(|id| group.at.get(id).copied().unwrap_or(0) >= group.committed).count();
            if have < quorum(group.voters.len()) {
                self.broken.push(format!(
                    "{}: after a change of voters, fewer than a majority have all committed entries",
                    group.range
                ));
            }
        }
    }

    /// Gives the present state of the group to all members that the leader can reach.
    fn update_views(&mut self, group: &Group, leader: ReplicaId, home: usize, members: Vec<(ReplicaId, NodeId)>) {
        for (id, node) in members {
            let Some(there) = self.works(group.range, id, node).filter(|there| self.reaches(home, *there)) else {
                continue;
            };
            let view = ReplicaView {
                range: group.range,
                replica: id,
                role: if id == leader {
                    Role::Leader
                } else if group.learners.contains_key(&id) {
                    Role::Learner
                } else {
                    Role::Follower
                },
                term: group.term,
                leader: group.leader,
                config: group.config,
                changing: group.joint.is_some(),
                voters: group.voters.clone(),
                learners: group.learners.clone(),
                last: (group.term, group.at.get(&id).copied().unwrap_or(0)),
                committed: group.committed,
                applied: group.committed,
                matched: if id == leader { group.at.clone() } else { BTreeMap::new() },
                working_since: group.working.map(|(since, _)| wall(since)),
                fault: None,
            };
            for replica in self.nodes[there].disk.iter_mut().filter(|replica| replica.view.replica == id) {
                replica.view = view.clone();
                replica.worked = self.now;
            }
        }
    }
}
