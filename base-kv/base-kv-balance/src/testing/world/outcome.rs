//! Compares the simulated cluster with the state that it should reach, and describes the cluster in failure messages.

use super::World;
use crate::Outcome;
use base_kv_api::ReplicaId;
use base_types::NodeId;
use std::collections::BTreeMap;
#[cfg(test)]
use std::collections::BTreeSet;
use std::time::Duration;

/// Number of commands that a description of the cluster shows.
const SHOWN: usize = 60;

impl World {
    /// Returns a difference from the state that the cluster should finally reach; `None` if there is none.
    #[cfg(test)]
    pub(crate) fn unfinished(&self) -> Option<String> {
        let up: BTreeSet<NodeId> = self.nodes.iter().filter(|node| node.up).map(|node| node.id).collect();
        if self.groups.len() != self.ranges as usize {
            return Some(format!("{} Raft groups for {} ranges", self.groups.len(), self.ranges));
        }
        let mut leaders: BTreeMap<NodeId, usize> = up.iter().map(|id| (*id, 0)).collect();
        for group in &self.groups {
            let name = group.range;
            let Some(leader) = group.leader else { return Some(format!("{name}: no leader")) };
            if group.joint.is_some() {
                return Some(format!("{name}: a joint change of membership was not finished"));
            }
            let live: BTreeSet<NodeId> = group
                .voters
                .iter()
                .filter(|(id, home)| self.works(name, **id, **home).is_some())
                .map(|(_, home)| *home)
                .collect();
            let wanted = match up.len().min(self.wanted as usize) {
                2 => 2,
                even if even % 2 == 0 => even - 1,
                odd => odd,
            };
            if live.len() < wanted {
                return Some(format!("{name}: {} live voters, {wanted} are wanted; {:?}", live.len(), group.voters));
            }
            let learners: BTreeSet<NodeId> = group
                .learners
                .iter()
                .filter(|(id, home)| self.works(name, **id, **home).is_some())
                .map(|(_, home)| *home)
                .collect();
            let expected = match self.learners {
                -1 if self.ranges > 1 => 0,
                -1 => up.difference(&live).count(),
                some => (some as usize).min(up.len() - live.len()),
            };
            if learners.len() != expected || !learners.is_disjoint(&live) {
                return Some(format!("{name}: {} learners, {expected} are wanted", learners.len()));
            }
            *leaders.entry(group.voters[&leader]).or_default() += 1;
        }
        if let Some(uneven) = self.uneven_shares(&up) {
            return Some(uneven);
        }
        // Leaders can be spread evenly only if every node can lead every range.
        let everywhere = self.groups.iter().all(|group| group.voters.len() == up.len());
        let (least, most) =
            (leaders.values().min().copied().unwrap_or(0), leaders.values().max().copied().unwrap_or(0));
        (everywhere && most > least + 1).then(|| format!("leaders are uneven: {leaders:?}"))
    }

    /// Returns the number of replicas on each node if a store with several ranges has not spread them evenly. Replicas
    /// without a vote don't move, and neither does a single voter.
    #[cfg(test)]
    fn uneven_shares(&self, up: &BTreeSet<NodeId>) -> Option<String> {
        let mut shares: BTreeMap<NodeId, usize> = up.iter().map(|id| (*id, 0)).collect();
        // A range keeps a lost voter if it has four others, and no node for a fifth one.
        let homes = self.groups.iter().flat_map(|group| group.voters.values()).filter(|home| up.contains(home));
        homes.for_each(|home| *shares.entry(*home).or_default() += 1);
        let (least, most) = (shares.values().min()?, shares.values().max()?);
        let is_spread = self.ranges > 1 && self.learners < 1 && self.wanted > 1;
        (is_spread && *most > least + 1).then(|| format!("the replicas are spread unevenly: {shares:?}"))
    }

    /// Returns a range with fewer voters than it should have; `None` if all have enough.
    pub(crate) fn too_few(&self) -> Option<String> {
        let up = self.nodes.iter().filter(|node| node.up).count();
        let wanted = match up.min(self.wanted as usize) {
            2 => 2,
            even if even % 2 == 0 => even - 1,
            odd => odd,
        };
        self.groups.iter().find_map(|group| {
            let works = |(id, home): &(&ReplicaId, &NodeId)| self.works(group.range, **id, **home).is_some();
            let live = group.voters.iter().filter(works).count();
            (live < wanted).then(|| format!("range {}: {live} voters, {wanted} are wanted", group.range))
        })
    }

    /// Returns a command that other balancers undo again and again.
    pub(crate) fn undone(&self) -> Option<String> {
        let up = self.nodes.iter().filter(|node| node.up);
        up.flat_map(|node| node.controller.undone()).map(|(name, what)| format!("{name}: {what}")).next()
    }

    /// Returns the reason why a balancer does not work.
    pub(crate) fn fault(&self) -> Option<String> {
        let up = self.nodes.iter().filter(|node| node.up);
        up.flat_map(|node| node.controller.faults()).map(|(name, why)| format!("{name}: {why}")).next()
    }

    /// Returns the last command that was refused since a given time, with the reason.
    pub(crate) fn refused_since(&self, since: Duration) -> Option<String> {
        self.nodes.iter().filter(|node| node.up).find_map(|node| {
            node.controller.decisions().rev().find_map(|record| match &record.outcome {
                Outcome::Refused(at, why) if node.started + *at >= since => {
                    Some(format!("{}: {}: refused, {why}", record.balancer, record.command))
                }
                _ => None,
            })
        })
    }

    /// Describes all groups, the reasons that the balancers give, and their last commands, for failure messages.
    pub(crate) fn describe(&self) -> String {
        let mut text = String::new();
        for group in &self.groups {
            let members = |members: &BTreeMap<ReplicaId, NodeId>| {
                let member = |(id, home): (&ReplicaId, &NodeId)| {
                    let works = if self.works(group.range, *id, *home).is_some() { "" } else { " (gone)" };
                    format!("{id} on {home}{works}")
                };
                members.iter().map(member).collect::<Vec<_>>().join(", ")
            };
            let joint = group.joint.as_ref().map(&members);
            let (voters, learners) = (members(&group.voters), members(&group.learners));
            text += &format!(
                "{}: leader {:?}, voters {voters}, joint {joint:?}, learners {learners}\n",
                group.range, group.leader
            );
        }
        for node in &self.nodes {
            let whys: Vec<_> = node.controller.whys().filter(|(_, why)| !why.is_empty()).collect();
            text += &format!("{} (up: {}): {whys:?}\n", node.id, node.up);
        }
        let last = self.done.len().saturating_sub(SHOWN);
        for (at, node, command) in &self.done[last..] {
            text += &format!("{at:?}: node {node}: {command}\n");
        }
        text
    }

    /// Runs until the cluster has its wanted state and no command was given for 20 s. Returns the number of commands.
    #[cfg(test)]
    pub(crate) fn settle(&mut self, limit: Duration) -> usize {
        let (start, before) = (self.now, self.done.len());
        while self.now < start + limit {
            self.tick();
            let quiet_since = self.done.last().map_or(start, |(at, _, _)| (*at).max(start));
            if self.now - quiet_since >= Duration::from_secs(20) && self.unfinished().is_none() {
                return self.done.len() - before;
            }
        }
        self.done.len() - before
    }
}
