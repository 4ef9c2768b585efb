//! Safety checks for every balancer command, regardless of which balancer gave it.

use crate::lineages::other_lineage;
use crate::recovery::{hope, is_lost};
use crate::view::{is_alive, led, quorum, replicas, takes, unreported};
use base_kv_api::balance::{Command, Joined, Landscape, ReplicaView, Role, Room};
use base_kv_api::recovery::{Member, Recovery};
use base_kv_api::{RangeId, ReplicaId};
use base_types::NodeId;
use std::collections::BTreeSet;

/// Returns the reason why a command must not be carried out, as far as this node knows; `None` if it may. Raft and the
/// other nodes check the command again.
#[must_use]
pub fn objection(landscape: &Landscape, command: &Command) -> Option<String> {
    let check = match command {
        Command::Bootstrap { id } => bootstrap(landscape, *id),
        Command::CreateRanges { ids } => create_ranges(landscape, ids),
        Command::AddLearner { range, config, node } => add_learner(landscape, *range, *config, *node),
        Command::ChangeVoters { range, config, voters } => change_voters(landscape, *range, *config, voters),
        Command::RemoveLearners { range, config, learners } => remove_learners(landscape, *range, *config, learners),
        Command::TransferLeader { range, to } => transfer(landscape, *range, *to),
        // The leader of the Raft group from before the recovery decides whether the recovery is undone.
        Command::GiveBack { .. } => Ok(()),
        Command::Recover(order) => recover(landscape, order),
    };
    check.err()
}

fn bootstrap(landscape: &Landscape, id: u64) -> Result<(), String> {
    if let Some((node, _, _)) = replicas(landscape).find(|(_, _, replica)| replica.range.id == id) {
        return Err(format!("range {id} exists: node {node} has a replica"));
    }
    let alive = || landscape.nodes.iter().filter(|(_, node)| is_alive(node));
    if let Some(node) = unreported(landscape) {
        return Err(format!("node {node} has not reported its replicas, and may have range {id}"));
    }
    match landscape.joined {
        Joined::Looking { .. } if alive().count() <= 1 => {
            Err(format!("this node has found none of its seeds, and they may have range {id}"))
        }
        _ => Ok(()),
    }
}

/// Allows several ranges only if the store has none yet, or a single one that this node leads and that can be split. A
/// missing range may have replicas on nodes that are down.
fn create_ranges(landscape: &Landscape, ids: &BTreeSet<u64>) -> Result<(), String> {
    let mut known = replicas(landscape).filter(|(_, _, replica)| replica.range.id != 0);
    if let Some((node, _, replica)) = known.next() {
        return Err(format!("the store is not new: node {node} has a replica of range {}", replica.range.id));
    }
    if replicas(landscape).next().is_some() {
        let single = *led(landscape).first().ok_or("this node does not lead the single range of the store")?;
        has_voters_for_split(landscape, single)?;
        has_room_for_split(landscape, single)?;
    }
    if let Some(other) = other_lineage(landscape) {
        return Err(format!("another cluster has created the same range as {}", other.range));
    }
    ids.iter().try_for_each(|id| bootstrap(landscape, *id))
}

/// Number of voters that a single range needs before it is split. With fewer, its learners would lose their copies.
pub(crate) const SPLIT_VOTERS: usize = 3;

/// Checks that the single range has enough voters, and that the new ranges can get as many.
pub(crate) fn has_voters_for_split(landscape: &Landscape, single: &ReplicaView) -> Result<(), String> {
    let (voters, nodes) = (single.voters.len(), landscape.nodes.values().filter(|node| takes(node)).count());
    if single.changing {
        Err("a change of membership of the single range is under way".to_owned())
    } else if voters < SPLIT_VOTERS {
        Err(format!("a split needs {SPLIT_VOTERS} voters, and the single range has {voters}"))
    } else if nodes < voters {
        Err(format!("the new ranges need {voters} voters, and only {nodes} nodes can take one"))
    } else {
        Ok(())
    }
}

/// Checks that enough nodes for the voters of the new ranges have room for a second copy of the data.
pub(crate) fn has_room_for_split(landscape: &Landscape, single: &ReplicaView) -> Result<(), String> {
    let nodes = landscape.nodes.iter().filter(|(_, node)| takes(node));
    let (roomy, full): (Vec<_>, Vec<_>) = nodes.partition(|(_, node)| node.room == Room::Enough);
    let missing = single.voters.len().saturating_sub(roomy.len());
    if missing == 0 {
        return Ok(());
    }
    let full: Vec<String> = full.into_iter().map(|(id, _)| id.to_string()).collect();
    Err(format!(
        "the data stays in a single range, because these nodes lack free disk space for two to three times its size, \
         plus up to 512 MiB for Raft logs: {}. Free space there, or add {missing} more node{} with that much space",
        full.join(", "),
        if missing == 1 { "" } else { "s" }
    ))
}

/// Returns the leader of the range if it is on this node. Commands are checked against the list of members that the
/// leader uses.
fn leader(landscape: &Landscape, range: RangeId) -> Result<&ReplicaView, String> {
    let own = landscape.nodes.get(&landscape.me).map_or(&[][..], |node| &node.replicas);
    let leads = |replica: &&ReplicaView| replica.range == range && replica.role == Role::Leader;
    own.iter().find(leads).ok_or_else(|| format!("this node does not lead range {range}"))
}

/// Returns the leader of the range. Fails if the leader is on another node, if the list of voters and learners from log
/// entry `config` is no longer in force, or if the list is being changed.
fn unchanged(landscape: &Landscape, range: RangeId, config: u64) -> Result<&ReplicaView, String> {
    let leader = leader(landscape, range)?;
    if leader.config != config {
        return Err(format!(
            "the command expects that log entry {config} has the latest list of replicas of range {range}, but the list from log entry {} is in force",
            leader.config
        ));
    }
    if leader.changing {
        return Err(format!("range {range}: a change of membership is under way"));
    }
    Ok(leader)
}

/// Returns whether a member works, according to its own node.
fn works(landscape: &Landscape, range: RangeId, replica: ReplicaId, home: NodeId) -> bool {
    landscape.nodes.get(&home).is_some_and(|node| {
        let is_it = |there: &ReplicaView| {
            there.range == range && there.replica == replica && there.role != Role::Stopped && there.fault.is_none()
        };
        is_alive(node) && node.replicas.iter().any(is_it)
    })
}

fn add_learner(landscape: &Landscape, range: RangeId, config: u64, node: NodeId) -> Result<(), String> {
    let leader = unchanged(landscape, range, config)?;
    if leader.voters.values().chain(leader.learners.values()).any(|home| *home == node) {
        return Err(format!("range {range}: node {node} has a member already"));
    }
    match landscape.nodes.get(&node) {
        Some(view) if is_alive(view) => Ok(()),
        _ => Err(format!("range {range}: node {node} is not alive")),
    }
}

fn change_voters(
    landscape: &Landscape,
    range: RangeId,
    config: u64,
    voters: &BTreeSet<ReplicaId>,
) -> Result<(), String> {
    let leader = unchanged(landscape, range, config)?;
    if !voters.contains(&leader.replica) {
        return Err(format!("range {range}: the leader must stay a voter; transfer leadership first"));
    }
    let mut homes = BTreeSet::new();
    let mut live = 0;
    for voter in voters {
        let Some(home) = leader.voters.get(voter).or_else(|| leader.learners.get(voter)) else {
            return Err(format!("range {range}: replica {voter} is no member"));
        };
        if !homes.insert(*home) {
            return Err(format!("range {range}: node {home} would have two votes"));
        }
        live += usize::from(works(landscape, range, *voter, *home));
    }
    if live < quorum(voters.len()) {
        return Err(format!(
            "range {range}: only {live} of the {} wanted voters work, which is no majority",
            voters.len()
        ));
    }
    Ok(())
}

fn remove_learners(
    landscape: &Landscape,
    range: RangeId,
    config: u64,
    learners: &BTreeSet<ReplicaId>,
) -> Result<(), String> {
    let leader = unchanged(landscape, range, config)?;
    match learners.iter().find(|learner| !leader.learners.contains_key(learner)) {
        Some(other) => Err(format!("range {range}: replica {other} is no learner")),
        None if learners.is_empty() => Err(format!("range {range}: the command names no learner")),
        None => Ok(()),
    }
}

fn transfer(landscape: &Landscape, range: RangeId, to: ReplicaId) -> Result<(), String> {
    let leader = leader(landscape, range)?;
    match leader.voters.get(&to) {
        None => Err(format!("range {range}: replica {to} is no voter")),
        Some(home) if !works(landscape, range, to, *home) => {
            Err(format!("range {range}: the replica on node {home} does not work"))
        }
        Some(_) => Ok(()),
    }
}

/// Allows a recovery only if the majority of the voters is lost. A voter counts as lost if its node can't be reached
/// and was declared dead or evicted, or if the node no longer has the replica. Voters on nodes that were shut down
/// normally don't count as lost, because these nodes have their data and will return.
fn recover(landscape: &Landscape, order: &Recovery) -> Result<(), String> {
    let range = order.range;
    let survey = landscape.surveys.iter().find(|survey| survey.range == range);
    let survey = survey.ok_or_else(|| format!("range {range} has a majority, or has no replica on this node"))?;
    if let Some(refusal) = &survey.refusal {
        return Err(format!("range {range}: {refusal}"));
    }
    if survey.config != order.config {
        let (wanted, found) = (order.config, survey.config);
        return Err(format!(
            "the command expects that log entry {wanted} has the latest list of replicas of range {range}, but the list from log entry {found} is in force"
        ));
    }
    let best = survey.members.iter().find(|member| Some(member.replica) == survey.best);
    match best {
        Some(best) if best.replica != order.survivor => {
            return Err(format!(
                "range {range}: the replica {} on node {} has a longer Raft log",
                best.replica, best.node
            ));
        }
        Some(best) if best.node != landscape.me => {
            return Err(format!(
                "range {range}: only node {}, which has the longest Raft log, can recover it",
                best.node
            ));
        }
        Some(_) => {}
        None => return Err(format!("range {range}: no replica can be reached")),
    }
    let voters: Vec<&Member> = survey.members.iter().filter(|member| member.votes).collect();
    let lost = voters.iter().filter(|voter| is_lost(landscape, voter)).count();
    let hopes: Vec<String> = voters.iter().filter_map(|voter| hope(landscape, voter)).collect();
    if lost + quorum(voters.len()) <= voters.len() && !hopes.is_empty() {
        return Err(format!("range {range}: its majority is not lost: {}", hopes.join(", ")));
    }
    // During a change of voters, a single lost voter can be the majority of the old or the new ones.
    if lost == 0 {
        return Err(format!("range {range}: none of its voters is lost"));
    }
    Ok(())
}
