//! Delays balancers that undo each other's changes.
//!
//! Two nodes can run different versions of a balancer, and two balancers of one node can want different things. Then
//! each balancer undoes the other one's changes again and again. No balancer can notice that alone. But a range then
//! returns to a placement that it had before, although no node joined, left or changed. This module recognises such
//! returns and delays them, twice as long each time.
//!
//! A range can also lose a placement without any balancer. For example, with `ackPolicy: insync` a voter loses its vote
//! when it delays acknowledgements, and gets it back when it has caught up. If that happens rarely, the returns count
//! as new each time. Elections move leaders too, very often in an overloaded cluster. So a leader counts only if this
//! node has handed it the leadership.

use crate::view::{leaders, replicas};
use base_kv_api::RangeId;
use base_kv_api::balance::{Command, Landscape, Liveness, NodeView, RegionState};
use base_types::{NodeId, NodeRun};
use std::collections::{BTreeMap, BTreeSet};
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

/// Number of times that a range may get the same placement without a wait, because outdated views can cause one or two
/// unnecessary changes.
const FREE: u32 = 2;
/// The first wait before a placement is repeated. Each further one is twice as long, up to `LONGEST`.
const FIRST: Duration = Duration::from_secs(30);
const LONGEST: Duration = Duration::from_secs(3600);
/// A placement is accepted by all balancers if it lasts this many times longer than the longest wait before a placement
/// is repeated. Otherwise one of them would have changed it after its wait.
const ACCEPTED: u32 = 10;
/// Largest number of placements that are remembered for a range. There are only a few unless balancers undo each
/// other's changes.
const PLACES_MAX: usize = 256;

/// A placement of a range: the node of its leader, or the nodes of its members. It does not name replicas, because a
/// replica that was removed and created again has a new ID.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Place {
    Leader(NodeId),
    Members { voters: BTreeSet<NodeId>, learners: BTreeSet<NodeId> },
}

/// The state of a node, without log positions. When it changes, balancers may have reason to move replicas.
#[derive(Debug, PartialEq, Eq)]
struct NodeState {
    run: NodeRun,
    liveness: Discriminant<Liveness>,
    draining: bool,
    outdated: bool,
    known: bool,
    region: RegionState,
    settings: BTreeMap<String, String>,
}

type Circumstances = BTreeMap<NodeId, NodeState>;

#[derive(Debug, Default)]
struct Past {
    now: Vec<Place>,
    /// When the range got this placement, as the time since the start of the process.
    since: Duration,
    /// For each placement: how often the range got it, and when the range last had this placement, as the time since
    /// the start of the process.
    had: BTreeMap<Place, (u32, Duration)>,
    /// Placement that this node's last command is to bring about, until the range has it.
    ordered: Option<Place>,
}

impl Past {
    /// Returns whether the range has its placement for so long that no balancer wants another one.
    fn is_accepted(&self, now: Duration) -> bool {
        let longest = self.had.values().filter_map(|(times, _)| pause(*times)).max().unwrap_or(FIRST);
        now.saturating_sub(self.since) > longest.saturating_mul(ACCEPTED)
    }
}

/// Returns how long a placement waits that the range has already had this many times; `None` if it need not wait.
fn pause(times: u32) -> Option<Duration> {
    times.checked_sub(FREE).map(|again| FIRST.saturating_mul(2_u32.saturating_pow(again)).min(LONGEST))
}

/// The placements that each range has had since the state of the nodes last changed.
#[derive(Debug, Default)]
pub(crate) struct PlacementHistory {
    circumstances: Circumstances,
    ranges: BTreeMap<RangeId, Past>,
}

fn circumstances(landscape: &Landscape) -> Circumstances {
    let state = |&NodeView { run, ref liveness, draining, outdated, known, region, ref settings, .. }| NodeState {
        run,
        liveness: discriminant(liveness),
        draining,
        outdated,
        known,
        region,
        settings: settings.clone(),
    };
    landscape.nodes.iter().map(|(id, node)| (*id, state(node))).collect()
}

impl PlacementHistory {
    /// Records the present placement of each range.
    pub(crate) fn observe(&mut self, now: Duration, landscape: &Landscape) {
        let circumstances = circumstances(landscape);
        if self.circumstances != circumstances {
            self.ranges.clear();
            self.circumstances = circumstances;
        }
        let leaders = leaders(landscape);
        // A range has no leader for a moment after each transfer of the leadership, and keeps its lineage.
        self.ranges.retain(|range, _| replicas(landscape).any(|(_, _, replica)| replica.range == *range));
        for (home, leader) in leaders.into_iter().filter(|(_, leader)| !leader.changing) {
            let past = self.ranges.entry(leader.range).or_default();
            let members = Place::Members {
                voters: leader.voters.values().copied().collect(),
                learners: leader.learners.values().copied().collect(),
            };
            let places = vec![Place::Leader(home), members];
            if past.now != places {
                past.since = now;
            } else if past.is_accepted(now) {
                past.had.clear();
            }
            for place in &places {
                if past.had.len() >= PLACES_MAX && !past.had.contains_key(place) {
                    continue;
                }
                let is_ordered = past.ordered.take_if(|ordered| ordered == place).is_some();
                let counts = !past.now.contains(place) && (is_ordered || matches!(place, Place::Members { .. }));
                let (times, last) = past.had.entry(place.clone()).or_default();
                *times = times.saturating_add(u32::from(counts));
                *last = now;
            }
            past.now = places;
        }
    }

    /// Records that this node gives a command.
    pub(crate) fn order(&mut self, landscape: &Landscape, command: &Command) {
        if let Some((range, place)) = place_after(landscape, command) {
            self.ranges.entry(range).or_default().ordered = Some(place);
        }
    }

    /// Returns how long a command has to wait because it repeats a placement that was undone before, and how often the
    /// range had that placement.
    pub(crate) fn wait(&self, now: Duration, landscape: &Landscape, command: &Command) -> Option<(Duration, u32)> {
        let (range, place) = place_after(landscape, command)?;
        let past = self.ranges.get(&range).filter(|past| !past.now.contains(&place))?;
        let (times, last) = past.had.get(&place)?;
        let left = last.saturating_add(pause(*times)?).checked_sub(now).filter(|left| !left.is_zero())?;
        Some((left, *times))
    }
}

/// Returns the placement of a range after a command has been carried out.
fn place_after(landscape: &Landscape, command: &Command) -> Option<(RangeId, Place)> {
    let range = match command {
        Command::AddLearner { range, .. }
        | Command::ChangeVoters { range, .. }
        | Command::RemoveLearners { range, .. }
        | Command::TransferLeader { range, .. } => *range,
        Command::Bootstrap { .. } | Command::CreateRanges { .. } | Command::Recover(_) | Command::GiveBack { .. } => {
            return None;
        }
    };
    let own = &landscape.nodes.get(&landscape.me)?.replicas;
    let leader = own.iter().find(|replica| replica.range == range)?;
    let (mut voters, mut learners) = (leader.voters.clone(), leader.learners.clone());
    match command {
        Command::TransferLeader { to, .. } => return Some((range, Place::Leader(*voters.get(to)?))),
        Command::ChangeVoters { voters: wanted, .. } => {
            let (promoted, rest) = learners.into_iter().partition(|(learner, _)| wanted.contains(learner));
            let (kept, demoted) = voters.into_iter().partition(|(voter, _)| wanted.contains(voter));
            (voters, learners) = (kept, rest);
            voters.extend::<BTreeMap<_, _>>(promoted);
            learners.extend::<BTreeMap<_, _>>(demoted);
        }
        Command::RemoveLearners { learners: gone, .. } => learners.retain(|learner, _| !gone.contains(learner)),
        _ => {}
    }
    let mut learners: BTreeSet<NodeId> = learners.into_values().collect();
    if let Command::AddLearner { node, .. } = command {
        learners.insert(*node);
    }
    Some((range, Place::Members { voters: voters.into_values().collect(), learners }))
}
