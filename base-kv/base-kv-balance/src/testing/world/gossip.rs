//! The knowledge that simulated nodes have of each other.

use super::{DEAD_AFTER_SWIM, Group, Heard, MEETING, World, address, quorum};
use base_kv_api::balance::{Joined, Landscape, Liveness, NodeView};
use base_types::{Incarnation, NodeId, NodeRun};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

impl World {
    fn own_view(&self, index: usize) -> NodeView {
        let node = &self.nodes[index];
        NodeView {
            run: NodeRun { node: node.id, incarnation: Incarnation(node.run) },
            address: Some(address(index)),
            name: None,
            labels: [("zone".to_owned(), ["a", "b", "c"][index % 3].to_owned())].into(),
            liveness: Liveness::Alive,
            draining: node.draining,
            outdated: false,
            room: base_kv_api::balance::Room::Enough,
            full: false,
            load: base_kv_api::balance::Load::default(),
            region: base_kv_api::balance::RegionState::Active,
            known: true,
            unmet: false,
            replicas: node.disk.iter().map(|replica| replica.view.clone()).collect(),
            settings: node.controller.settings(),
        }
    }

    /// Distributes the state that each node shares by gossip: most of it arrives at once, some late. The state of dead
    /// nodes comes from nodes that remember it.
    pub(super) fn gossip(&mut self) {
        let views: Vec<NodeView> = (0..self.nodes.len()).map(|index| self.own_view(index)).collect();
        for here in 0..self.nodes.len() {
            if !self.nodes[here].up {
                continue;
            }
            for (there, view) in views.iter().enumerate() {
                if here == there || !self.reaches(here, there) {
                    continue;
                }
                let (id, fresh) = (self.nodes[there].id, self.rng.chance(70));
                let remembered: Vec<(NodeId, Heard)> = self.nodes[there]
                    .heard
                    .iter()
                    .filter(|(other, heard)| heard.dead_since.is_some() && !self.nodes[here].heard.contains_key(other))
                    .filter(|(other, _)| **other != self.nodes[here].id)
                    .map(|(other, heard)| (*other, heard.clone()))
                    .collect();
                let now = self.now;
                let node = &mut self.nodes[here];
                let unknown = NodeView { known: false, replicas: Vec::new(), ..view.clone() };
                let heard = node.heard.entry(id).or_insert(Heard {
                    view: unknown,
                    last: now,
                    dead_since: None,
                    left: false,
                    late: false,
                });
                (heard.last, heard.dead_since, heard.left) = (now, None, false);
                heard.late = !(fresh || self.prompt && heard.late);
                if !heard.late {
                    heard.view = view.clone();
                }
                for (other, mut memory) in remembered {
                    memory.last = Duration::ZERO;
                    node.heard.entry(other).or_insert(memory);
                }
            }
            let left: BTreeSet<NodeId> =
                self.nodes.iter().filter(|node| node.left && !node.up).map(|node| node.id).collect();
            let now = self.now;
            for (id, heard) in &mut self.nodes[here].heard {
                if heard.last < now && heard.dead_since.is_none() {
                    if left.contains(id) {
                        (heard.dead_since, heard.left) = (Some(now), true);
                    } else if now - heard.last >= DEAD_AFTER_SWIM {
                        heard.dead_since = Some(now);
                    }
                }
            }
        }
    }

    pub(super) fn remember(&mut self) {
        for node in self.nodes.iter_mut().filter(|node| node.up) {
            node.remembered.extend(node.heard.iter().map(|(id, heard)| (*id, heard.left)));
        }
    }

    pub(crate) fn landscape(&self, index: usize) -> Landscape {
        let node = &self.nodes[index];
        let mut nodes: BTreeMap<NodeId, NodeView> = node
            .heard
            .iter()
            .map(|(id, heard)| {
                let liveness = match heard.dead_since {
                    None => Liveness::Alive,
                    Some(since) if heard.left => Liveness::Left(self.now - since),
                    Some(since) => Liveness::Dead(self.now - since),
                };
                (*id, NodeView { liveness, ..heard.view.clone() })
            })
            .collect();
        for (id, left) in &node.remembered {
            let since = self.now - node.started;
            let liveness = if *left { Liveness::Left(since) } else { Liveness::Dead(since) };
            if !nodes.contains_key(id) && (*left || since > MEETING) {
                let run = NodeRun { node: *id, incarnation: Incarnation(0) };
                nodes.insert(*id, NodeView { liveness, ..NodeView::unknown(run) });
            }
        }
        for (id, view) in &mut nodes {
            let taken = self.replaced.get(id).is_some_and(|there| self.reaches(index, *there));
            if let (Liveness::Dead(since) | Liveness::Left(since), true) = (view.liveness, taken) {
                view.liveness = Liveness::Removed(since);
            }
        }
        nodes.insert(node.id, self.own_view(index));
        let stuck = |group: &&Group| {
            node.disk.iter().any(|there| there.view.range == group.range) && !self.majority_from(group, index, 0)
        };
        let surveys = self.groups.iter().filter(stuck).map(|group| self.survey(index, group)).collect();
        let seen = |seed: &usize| {
            *seed == index
                || nodes.get(&self.nodes[*seed].id).is_some_and(|seed| seed.known && seed.liveness == Liveness::Alive)
        };
        let met = (0..self.seeds).filter(seen).count();
        let missing_seeds = self.seeds - met;
        let joined = match self.seeds {
            1 if index == 0 => Joined::Alone,
            seeds if met >= quorum(seeds) => Joined::Majority,
            _ => Joined::Looking { since: Duration::ZERO },
        };
        let other_leaders = BTreeMap::new();
        Landscape { me: node.id, store: "inbox".into(), nodes, joined, missing_seeds, other_leaders, surveys }
    }
}
