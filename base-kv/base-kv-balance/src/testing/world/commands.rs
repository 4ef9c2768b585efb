//! Asks the balancers of the simulated nodes, and carries out their commands.

use super::{Group, Replica, TICK, World, quorum};
use base_kv_api::balance::{Command, Decision, Landscape, Liveness, ReplicaView, Role};
use base_kv_api::{RangeId, ReplicaId};
use base_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

impl World {
    pub(super) fn drive(&mut self, index: usize) {
        let landscape = self.landscape(index);
        let now = self.now - self.nodes[index].started;
        self.landscapes += 1;
        if self.nodes[index].flight.is_some() {
            return self.land(index, now);
        }
        if let (Decision::Now(command), _) = self.nodes[index].controller.next(now, &landscape) {
            if let Command::ChangeVoters { range, voters, .. } = &command {
                self.check_change(&landscape, *range, voters);
            }
            if let Command::Recover(order) = &command {
                self.check_recovery(index, &landscape, order.range);
            }
            let at_once = matches!(command, Command::Bootstrap { .. } | Command::CreateRanges { .. });
            let delay = TICK * if at_once { 0 } else { self.rng.below(4) as u32 };
            self.nodes[index].flight = Some((self.now + delay, command));
            if at_once {
                self.land(index, now);
            }
        }
    }

    /// Carries out the pending command of a node when it is due.
    fn land(&mut self, index: usize, now: Duration) {
        let Some((due, command)) = self.nodes[index].flight.clone() else { return };
        if self.now >= due {
            let outcome = self.execute(index, &command);
            if outcome.is_ok() {
                self.done.push((self.now, self.nodes[index].id, command));
            }
            self.nodes[index].flight = None;
            self.nodes[index].controller.settled(now, outcome);
        }
    }

    /// Checks that a change of voters is safe, as far as the proposing node knows: the leader stays a voter, a majority
    /// of the new voters works, there are not more voters than wanted or than before, and no node gets two votes.
    fn check_change(&mut self, landscape: &Landscape, range: RangeId, voters: &BTreeSet<ReplicaId>) {
        let own = &landscape.nodes[&landscape.me];
        let leader = own.replicas.iter().find(|replica| replica.range == range).unwrap();
        let home = |id: &ReplicaId| *leader.voters.get(id).or(leader.learners.get(id)).unwrap();
        let works = |id: &&ReplicaId| {
            let there = landscape.nodes.get(&home(id)).filter(|node| node.liveness == Liveness::Alive && node.known);
            there.is_some_and(|node| node.replicas.iter().any(|replica| replica.replica == **id))
        };
        let homes: BTreeSet<NodeId> = voters.iter().map(home).collect();
        // A leader that is shutting down may need one more voter, to which it can hand over.
        let most = (self.wanted as usize).max(leader.voters.len() + usize::from(own.draining));
        for (broken, what) in [
            (!voters.contains(&leader.replica), "a change removes the leader from the voters"),
            (voters.len() > most, "a change makes more voters than wanted"),
            (
                voters.iter().filter(works).count() < quorum(voters.len()),
                "a change makes voters without a working majority",
            ),
            (homes.len() != voters.len(), "a change gives a node two votes"),
        ] {
            if broken {
                self.broken.push(format!("range {range}: {what}"));
            }
        }
    }

    fn execute(&mut self, index: usize, command: &Command) -> Result<(), String> {
        match command {
            Command::Bootstrap { id } => self.bootstrap(index, *id),
            Command::CreateRanges { ids } => ids.iter().try_for_each(|id| self.bootstrap(index, *id)),
            Command::AddLearner { range, config, node } => self.add_learner(index, *range, *config, *node),
            Command::ChangeVoters { range, config, voters } => self.change_voters(index, *range, *config, voters),
            Command::RemoveLearners { range, config, learners } => {
                self.remove_learners(index, *range, *config, learners)
            }
            Command::TransferLeader { range, to } => self.transfer_leader(index, *range, *to),
            Command::Recover(order) => self.recover(index, order),
            Command::GiveBack { range, earlier, .. } => self.give_back(index, *range, *earlier),
        }
    }

    fn bootstrap(&mut self, index: usize, id: u64) -> Result<(), String> {
        if self.nodes[index].disk.iter().any(|replica| replica.view.range.id == id) {
            return Err("the node already has a replica of the range".into());
        }
        self.made += 1;
        self.lineage = self.rng.next();
        let range = RangeId { id, lineage: self.lineage, epoch: 0 };
        self.make_group(index, range, 1);
        Ok(())
    }

    /// Creates a group whose only voter is a new replica on this node. Its Raft log ends at `last`.
    pub(super) fn make_group(&mut self, index: usize, range: RangeId, last: u64) {
        let replica = self.make_replica(index, range);
        self.groups.push(Group {
            voters: BTreeMap::from([(replica, self.nodes[index].id)]),
            leader: Some(replica),
            term: 1,
            config: 1,
            last,
            committed: last,
            at: BTreeMap::from([(replica, last)]),
            ..Group::empty(range)
        });
        self.raft(self.groups.len() - 1);
    }

    fn add_learner(&mut self, index: usize, range: RangeId, config: u64, node: NodeId) -> Result<(), String> {
        let group = self.leading(index, range, Some(config))?;
        let there = self.index_of(node).filter(|there| self.reaches(index, *there));
        let there = there.ok_or("the node can't be reached")?;
        let earlier = self.groups.iter().filter(|other| range.succeeds(&other.range));
        let outlasted: Vec<RangeId> =
            earlier.filter(|other| self.later(other).any(|later| later == range)).map(|other| other.range).collect();
        let disk = std::mem::take(&mut self.nodes[there].disk).into_iter();
        let (old, disk): (Vec<_>, Vec<_>) = disk.partition(|replica| outlasted.contains(&replica.view.range));
        self.nodes[there].archived.extend(old);
        self.nodes[there].disk = disk;
        let mut replicas = self.nodes[there].disk.iter().map(|replica| &replica.view);
        if replicas.clone().any(|replica| replica.range.id == range.id && replica.range != range) {
            return Err("the node has a replica from another cluster or Raft group".into());
        }
        let members = &self.groups[group];
        if replicas.any(|old| {
            old.range == range
                && (members.voters.contains_key(&old.replica) || members.learners.contains_key(&old.replica))
        }) {
            return Err("the node already has a member of the range".into());
        }
        self.nodes[there].disk.retain(|replica| replica.view.range != range);
        let replica = self.make_replica(there, range);
        self.groups[group].learners.insert(replica, node);
        self.groups[group].config += 1;
        self.raft(group);
        Ok(())
    }

    fn change_voters(
        &mut self,
        here: usize,
        range: RangeId,
        config: u64,
        voters: &BTreeSet<ReplicaId>,
    ) -> Result<(), String> {
        let index = self.leading(here, range, Some(config))?;
        let group = &self.groups[index];
        let answers = |id: &ReplicaId| self.home(group, *id).is_some_and(|there| self.reaches(here, there));
        if voters.iter().any(|id| !group.voters.contains_key(id) && !answers(id)) {
            return Err("a new voter does not answer".into());
        }
        let group = &mut self.groups[index];
        let homes: Option<BTreeMap<ReplicaId, NodeId>> =
            voters.iter().map(|id| Some((*id, *group.voters.get(id).or(group.learners.get(id))?))).collect();
        group.joint = Some(homes.ok_or("not a member")?);
        group.config += 1;
        self.raft(index);
        Ok(())
    }

    fn remove_learners(
        &mut self,
        index: usize,
        range: RangeId,
        config: u64,
        learners: &BTreeSet<ReplicaId>,
    ) -> Result<(), String> {
        let group = self.leading(index, range, Some(config))?;
        for id in learners {
            let home = self.groups[group].learners.remove(id).ok_or("not a learner")?;
            self.groups[group].at.remove(id);
            if let Some(there) = self.index_of(home).filter(|there| self.reaches(index, *there)) {
                self.nodes[there].disk.retain(|replica| replica.view.replica != *id);
            }
        }
        self.groups[group].config += 1;
        self.raft(group);
        Ok(())
    }

    fn transfer_leader(&mut self, index: usize, range: RangeId, to: ReplicaId) -> Result<(), String> {
        let index = self.leading(index, range, None)?;
        let home = self.home(&self.groups[index], to).ok_or("the new leader can't be reached")?;
        if !self.majority_from(&self.groups[index], home, 0)
            || self.groups[index].at[&to] < self.groups[index].committed
        {
            return Err("the new leader has no majority or lacks committed entries".into());
        }
        let group = &mut self.groups[index];
        group.leader = Some(to);
        group.term += 1;
        group.last = group.at[&to];
        self.raft(index);
        Ok(())
    }

    fn make_replica(&mut self, index: usize, range: RangeId) -> ReplicaId {
        let node = &mut self.nodes[index];
        node.counter += 1;
        let replica = ReplicaId { store: node.store, counter: node.counter };
        let view = ReplicaView {
            range,
            replica,
            role: Role::Learner,
            term: 0,
            leader: None,
            config: 0,
            changing: false,
            voters: BTreeMap::new(),
            learners: BTreeMap::new(),
            last: (0, 0),
            committed: 0,
            applied: 0,
            matched: BTreeMap::new(),
            working_since: None,
            fault: None,
        };
        node.disk.push(Replica { view, worked: self.now });
        replica
    }

    /// Returns the group that a node really leads, if it has a majority and the given membership.
    fn leading(&self, index: usize, range: RangeId, config: Option<u64>) -> Result<usize, String> {
        let at = self.groups.iter().position(|group| group.range == range).ok_or("no such range")?;
        let group = &self.groups[at];
        let leader = group.leader.ok_or("no leader")?;
        if self.home(group, leader) != Some(index) || !self.majority_from(group, index, 0) {
            return Err("not the leader".into());
        }
        if group.joint.is_some() || config.is_some_and(|config| config != group.config) {
            return Err("the membership has changed".into());
        }
        Ok(at)
    }
}
