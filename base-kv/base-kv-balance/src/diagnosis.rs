//! Finds the problems of a store in the state of all nodes and replicas. `advice` describes them for operators.

use crate::advice::way_out;
use crate::agreement::agreed_voters;
use crate::recovery::still_votes;
use crate::view::{
    LAG_MAX, current_epoch, is_alive, is_standby, leaders, near_learners, quorum, replicas, siblings, unreported,
};
use base_kv_api::balance::{Joined, Landscape, Liveness, ReplicaView, Role};
use base_kv_api::{RangeId, ReplicaId};
use base_types::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The health of a store, as one node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnosis {
    /// Health of every range that has a known replica.
    pub ranges: Vec<RangeHealth>,
    /// All problems of the store, the worst first.
    pub problems: Vec<Problem>,
    /// Number of nodes that can still fail while every range keeps its majority, even in the worst case.
    pub tolerates: usize,
}

impl Diagnosis {
    /// Returns whether the members of a range are being changed. Its voters are then the old and the new ones together,
    /// and it may need a quorum of each set.
    #[must_use]
    pub fn is_changing(&self, range: RangeId) -> bool {
        self.problems.contains(&Problem { kind: ProblemKind::Changing, range: Some(range) })
    }
}

/// The health of a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeHealth {
    /// The range that is described.
    pub range: RangeId,
    /// The leader of the range and its node, if there is one.
    pub leader: Option<(ReplicaId, NodeId)>,
    /// The voters of the range, each with its node.
    pub voters: BTreeMap<ReplicaId, NodeId>,
    /// Number of voters that a majority of the nodes wants for the range.
    pub wanted_voters: usize,
    /// The learners of the range, each with its node.
    pub learners: BTreeMap<ReplicaId, NodeId>,
    /// Number of voters that work and, as far as the leader knows, have caught up.
    pub in_sync: usize,
    /// Number of log entries that each member lacks, as far as the leader knows.
    pub lag: BTreeMap<ReplicaId, u64>,
    /// Number of nodes that can still fail while the range keeps its majority, even in the worst case.
    pub tolerates: usize,
}

/// A problem of a range or of a whole store.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// The kind of problem, with its details.
    pub kind: ProblemKind,
    /// The range that has the problem; `None` if the whole store has it.
    pub range: Option<RangeId>,
}

/// Kinds of problems, the worst first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProblemKind {
    /// The range has no leader, because too few of its voters work.
    NoMajority {
        /// Number of voters that work.
        live: usize,
        /// Number of voters that a majority needs.
        needed: usize,
        /// The voters that don't work, each with its node and the reason.
        missing: Vec<(ReplicaId, NodeId, String)>,
        /// Remedies, in the order in which to try them. Each one is a sentence.
        to_do: Vec<String>,
    },
    /// The range has no leader although a majority of its voters works. The voters are electing a leader, or can't
    /// reach each other.
    NoLeader,
    /// The store is spread over several ranges, and no node that was found has a replica of one of them.
    NotFound {
        /// Number of the range.
        id: u64,
    },
    /// No range of the store has been created yet.
    NotMade {
        /// The reason why no range has been created.
        why: String,
    },
    /// Two clusters have created the range separately, and each has its own data for it.
    TwoLineages {
        /// ID of the range in the other cluster. It differs from this cluster's ID of the range in the `lineage`, a
        /// random number that a range gets when it is created.
        other: RangeId,
    },
    /// A replica has stopped.
    Stopped {
        /// ID of the replica.
        replica: ReplicaId,
        /// The node of the replica.
        node: NodeId,
        /// The reason why the replica has stopped, as its node reports it.
        fault: String,
    },
    /// Some voters don't work or lag behind.
    UnderReplicated {
        /// Number of voters that work and have caught up.
        in_sync: usize,
        /// Number of all voters.
        voters: usize,
        /// The voters that don't work or lag, each with its node and the reason.
        missing: Vec<(ReplicaId, NodeId, String)>,
    },
    /// The range has fewer voters than the store wants.
    TooFewVoters {
        /// Number of voters.
        voters: usize,
        /// Wanted number of voters.
        wanted: usize,
    },
    /// A node runs a release that can't read the Raft logs of the cluster.
    Outdated {
        /// The outdated node.
        node: NodeId,
    },
    /// A learner lags behind.
    Lagging {
        /// ID of the learner.
        replica: ReplicaId,
        /// The node of the learner.
        node: NodeId,
        /// Number of log entries that the learner lacks.
        entries: u64,
    },
    /// A change of membership is in progress.
    Changing,
}

/// Finds the problems of a store, as one node sees it. `wanted` is the number of voters for each range in the
/// configuration of this node. If other nodes want another number, the one counts that a majority accepts.
#[must_use]
pub fn diagnose(landscape: &Landscape, wanted: u32) -> Diagnosis {
    let mut problems = Vec::new();
    let mut ranges: Vec<RangeHealth> = Vec::new();
    for view in best_views(landscape).into_iter().filter(|view| !is_of_evicted_cluster(landscape, view.range)) {
        ranges.push(examine(landscape, view, wanted, &mut problems));
    }
    for range in &ranges {
        for other in ranges.iter().filter(|other| other.range.id == range.range.id && other.range < range.range) {
            let kind = ProblemKind::TwoLineages { other: other.range };
            problems.push(Problem { kind, range: Some(range.range) });
        }
    }
    // The outage of another cluster does not affect this one, and a recovery is no remedy for it.
    let is_abandoned = |range: &mut RangeHealth| range.leader.is_none() && is_foreign(landscape, range.range);
    for abandoned in ranges.extract_if(.., is_abandoned) {
        problems.retain(|it| it.range != Some(abandoned.range) || matches!(it.kind, ProblemKind::TwoLineages { .. }));
    }
    if let Some(part) = ranges.iter().find(|range| range.range.id != 0) {
        let is_missing = |id: &u64| ranges.iter().all(|range| range.range.id != *id);
        let missing = siblings(part.range.id).filter(is_missing);
        problems.extend(missing.map(|id| Problem { kind: ProblemKind::NotFound { id }, range: None }));
    }
    if ranges.is_empty() {
        problems.push(Problem { kind: ProblemKind::NotMade { why: not_made(landscape) }, range: None });
    }
    for (node, _) in landscape.nodes.iter().filter(|(_, node)| is_alive(node) && node.known && node.outdated) {
        problems.push(Problem { kind: ProblemKind::Outdated { node: *node }, range: None });
    }
    problems.sort();
    let tolerates = ranges.iter().map(|range| range.tolerates).min().unwrap_or(0);
    Diagnosis { ranges, problems, tolerates }
}

/// Returns the best-informed replica of each range: the leader, or else the one with the latest membership. Replicas of
/// Raft groups (epochs) that the range no longer uses are ignored, unless no other replica is known.
fn best_views(landscape: &Landscape) -> Vec<&ReplicaView> {
    let leaders = leaders(landscape);
    let mut best: BTreeMap<(u64, u64), (bool, bool, &ReplicaView)> = BTreeMap::new();
    let mut current = BTreeMap::new();
    for (_, node, view) in replicas(landscape) {
        let key = (view.range.id, view.range.lineage);
        let current = *current.entry(key).or_insert_with(|| current_epoch(landscape, view.range));
        let leads = leaders.iter().any(|(_, leader)| leader.range == view.range && leader.replica == view.replica);
        let rank = |(leads, alive, view): &(bool, bool, &ReplicaView)| {
            (view.range.epoch == current, *leads, view.config, *alive, view.term)
        };
        let entry = (leads, is_alive(node), view);
        let known = best.entry(key).or_insert(entry);
        if rank(&entry) > rank(known) {
            *known = entry;
        }
    }
    best.into_values().map(|(_, _, view)| view).collect()
}

/// Returns whether a range belongs to another cluster than the replicas on this node.
fn is_foreign(landscape: &Landscape, range: RangeId) -> bool {
    let own = || landscape.nodes.get(&landscape.me).into_iter().flat_map(|me| &me.replicas);
    own().any(|it| !it.voters.is_empty()) && !own().any(|it| it.range.is_same_cluster(range))
}

/// Returns whether a range belongs to a second cluster of which no node will return.
fn is_of_evicted_cluster(landscape: &Landscape, range: RangeId) -> bool {
    let remaining = || replicas(landscape).filter(|(_, node, _)| !matches!(node.liveness, Liveness::Removed(_)));
    remaining().next().is_some() && !remaining().any(|(_, _, view)| view.range.is_same_cluster(range))
}

fn examine(landscape: &Landscape, view: &ReplicaView, wanted: u32, problems: &mut Vec<Problem>) -> RangeHealth {
    let range = view.range;
    let mut problem = |kind| problems.push(Problem { kind, range: Some(range) });
    let votes = |id: &ReplicaId| still_votes(landscape, range, *id);
    let leader = leaders(landscape)
        .into_iter()
        .find(|(_, leader)| leader.range == range)
        .map(|(node, leader)| (leader.replica, node))
        .or_else(|| {
            let leads = |id: &ReplicaId| votes(id).is_some_and(|there| there.role == Role::Leader && there.working);
            view.voters.iter().find(|(id, _)| leads(id)).map(|(id, home)| (*id, *home))
        })
        .or_else(|| leader_without_gossip(landscape, view))
        .filter(|_| !has_lost_its_leader(landscape, view));
    let lag = if leader.is_some() { lag(landscape, view) } else { BTreeMap::new() };
    let faults = |replica: ReplicaId, home: NodeId| absence(landscape, range, replica, home);
    let faulty = view.voters.iter().filter_map(|(id, home)| Some((*id, *home, faults(*id, *home)?)));
    let (evicted, missing): (Vec<_>, Vec<_>) = faulty.partition(|(id, _, _)| votes(id).is_some());
    let behind = |id: &ReplicaId| lag.get(id).copied().filter(|entries| *entries > LAG_MAX);
    let mut not_in_sync = missing.clone();
    let advice =
        "was evicted, and its vote is still needed: start that node again, or stop it and run `hermod recover`";
    not_in_sync.extend(evicted.into_iter().map(|(id, home, _)| (id, home, advice.to_owned())));
    for (id, home) in &view.voters {
        if let (Some(entries), false) = (behind(id), not_in_sync.iter().any(|(other, _, _)| other == id)) {
            not_in_sync.push((*id, *home, format!("is {entries} log entries behind")));
        }
    }
    let (live, needed) = (view.voters.len() - missing.len(), quorum(view.voters.len()));
    let in_sync = view.voters.len() - not_in_sync.len();
    let wanted_voters = agreed_voters(landscape, &[view], wanted as usize);

    // A new replica learns its voters from the leader. Before that, nothing shows that they are lost.
    if live < needed && !view.voters.is_empty() {
        let to_do = way_out(landscape, range, &missing, needed - live);
        problem(ProblemKind::NoMajority { live, needed, missing: missing.clone(), to_do });
    } else if leader.is_none() {
        // The voters may have a reason not to elect a leader, such as a missing node that may have newer data.
        let mut there = replicas(landscape).filter(|(_, node, there)| is_alive(node) && there.range == range);
        let reason = there.find_map(|(_, _, there)| there.fault.clone().filter(|_| there.role != Role::Stopped));
        problem(match reason {
            Some(why) => ProblemKind::NoMajority {
                live,
                needed,
                missing: missing.clone(),
                to_do: vec![format!("Reason: {why}")],
            },
            None => ProblemKind::NoLeader,
        });
    } else {
        if !not_in_sync.is_empty() {
            problem(ProblemKind::UnderReplicated { in_sync, voters: view.voters.len(), missing: not_in_sync });
        }
        let there = landscape.nodes.iter().filter(|(id, node)| is_alive(node) && !is_standby(landscape, **id)).count();
        let wanted = wanted_voters.min(if there == 2 { 2 } else { there - usize::from(there % 2 == 0 && there > 0) });
        if view.voters.len() < wanted {
            problem(ProblemKind::TooFewVoters { voters: view.voters.len(), wanted });
        }
        if view.changing {
            problem(ProblemKind::Changing);
        }
    }
    // The lag of a standby region is measured in time.
    for (replica, node) in near_learners(landscape, view) {
        if let Some(entries) = behind(&replica) {
            problem(ProblemKind::Lagging { replica, node, entries });
        }
    }
    for (node, _, there) in replicas(landscape).filter(|(_, node, there)| is_alive(node) && there.range == range) {
        if there.role == Role::Stopped {
            let fault = there.fault.clone().unwrap_or_else(|| "it gives no reason".into());
            problem(ProblemKind::Stopped { replica: there.replica, node, fault });
        }
    }
    RangeHealth {
        range,
        leader,
        voters: view.voters.clone(),
        wanted_voters,
        learners: view.learners.clone(),
        in_sync,
        lag,
        tolerates: tolerates(landscape, view, &missing, needed),
    }
}

/// Returns how many log entries each member lacks. A new leader does not know yet which entries the others have. Until
/// it does, the last report of their nodes counts. Leaves out members of which nothing is known.
fn lag(landscape: &Landscape, leader: &ReplicaView) -> BTreeMap<ReplicaId, u64> {
    let reported = |id: ReplicaId| {
        let there = replicas(landscape).find(|(_, _, there)| there.replica == id && there.range == leader.range);
        there.map(|(_, _, there)| there.last.1)
    };
    let lag = |(id, matched): (&ReplicaId, &u64)| {
        let last = Some(*matched).filter(|matched| *matched > 0).or_else(|| reported(*id))?;
        Some((*id, leader.last.1.saturating_sub(last)))
    };
    leader.matched.iter().filter_map(lag).collect()
}

/// Returns the leader that this node's replica follows, although gossip has declared its node dead.
fn leader_without_gossip(landscape: &Landscape, view: &ReplicaView) -> Option<(ReplicaId, NodeId)> {
    let mut own = landscape.nodes.get(&landscape.me)?.replicas.iter();
    let own = own.find(|own| own.range == view.range && own.working_since.is_some() && own.term >= view.term)?;
    let (leader, home) = own.voters.get_key_value(&own.leader?)?;
    matches!(landscape.nodes.get(home)?.liveness, Liveness::Dead(_)).then_some((*leader, *home))
}

/// Returns whether the voter on this node has lost its leader. It notices that before gossip declares the leader's node
/// dead.
fn has_lost_its_leader(landscape: &Landscape, view: &ReplicaView) -> bool {
    let own = landscape.nodes.get(&landscape.me).into_iter().flat_map(|me| &me.replicas);
    let mut own = own.filter(|own| own.range == view.range && view.voters.contains_key(&own.replica));
    own.any(|own| matches!(own.role, Role::Follower | Role::Candidate) && own.leader.is_none() && own.term >= view.term)
}

/// Counts how many nodes can fail before the range loses its majority. The worst case is assumed: the nodes with the
/// most working voters fail first. A voter with a full disk doesn't count, because it may stop storing its log.
fn tolerates(
    landscape: &Landscape,
    view: &ReplicaView,
    missing: &[(ReplicaId, NodeId, String)],
    needed: usize,
) -> usize {
    let mut live: BTreeMap<NodeId, usize> = BTreeMap::new();
    for (_, home) in view.voters.iter().filter(|(id, _)| !missing.iter().any(|(other, _, _)| other == *id)) {
        if !landscape.nodes.get(home).is_some_and(|node| node.full) {
            *live.entry(*home).or_default() += 1;
        }
    }
    let mut left: usize = live.values().sum();
    let mut counts: Vec<usize> = live.into_values().collect();
    counts.sort_unstable_by(|a, b| b.cmp(a));
    counts
        .into_iter()
        .take_while(|count| {
            left = left.saturating_sub(*count);
            left >= needed
        })
        .count()
}

/// Returns the reason why a member does not work; `None` if it works.
fn absence(landscape: &Landscape, range: RangeId, replica: ReplicaId, home: NodeId) -> Option<String> {
    let Some(node) = landscape.nodes.get(&home) else { return Some("is unknown: its node was never seen here".into()) };
    match node.liveness {
        Liveness::Dead(Duration::ZERO) => return Some("is away: its node does not answer".into()),
        Liveness::Dead(_) => return Some("is gone: its node was declared dead".into()),
        Liveness::Left(_) => return Some("is away: its node was stopped".into()),
        Liveness::Removed(_) => return Some("is gone: its node was evicted, or another one has its address".into()),
        Liveness::Alive if !node.known => return Some("is unknown: its node has not reported its replicas".into()),
        Liveness::Alive => {}
    }
    let there = node.replicas.iter().find(|there| there.range == range && there.replica == replica);
    match there {
        None => Some("is lost: its node no longer has the replica".into()),
        Some(there) if there.role == Role::Stopped => {
            Some(format!("has stopped: {}", there.fault.as_deref().unwrap_or("it gives no reason")))
        }
        Some(_) => None,
    }
}

/// Returns the reason why the store has no range yet.
fn not_made(landscape: &Landscape) -> String {
    let alive: BTreeSet<NodeId> =
        landscape.nodes.iter().filter(|(_, node)| is_alive(node)).map(|(node, _)| *node).collect();
    if let Some(node) = unreported(landscape) {
        return format!("node {node} has not reported its replicas; start it, or evict it if it is gone for good");
    }
    match (landscape.joined, alive.first()) {
        (Joined::Looking { .. }, _) => "fewer than a majority of the seeds have been found".into(),
        (_, Some(first)) => format!("node {first} will create it"),
        (_, None) => "no node is alive".into(),
    }
}
