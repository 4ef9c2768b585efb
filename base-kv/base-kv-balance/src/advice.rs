//! Describes the problems of a store for operators: the cause, and what to do.

use crate::diagnosis::{Problem, ProblemKind};
use crate::lineages::is_of_other_cluster;
use crate::view::{is_alive, is_standby};
use base_kv_api::balance::{Landscape, Liveness, ReplicaView};
use base_kv_api::{RangeId, ReplicaId};
use base_types::{NodeId, shell};
use std::fmt;
use std::fmt::Write;

/// Remedy for a majority that is lost for good.
const RECOVER: &str = "run `hermod recover --dry-run`, which shows what may be lost, and then `hermod recover`, on a node that still runs. \
    Before that, save the surviving data with `hermod backup create FILE --without-quorum`";

impl Problem {
    /// Returns the cause of the problem, without the name of the range. It is the same for all ranges with the same
    /// cause.
    #[must_use]
    pub fn cause(&self) -> String {
        let with = |text: String, missing: &[(ReplicaId, NodeId, String)]| {
            missing.iter().fold(text, |mut text, (_, node, what)| {
                // Writing to a string never fails.
                let _ = write!(text, "; the voter on node {node} {what}");
                text
            })
        };
        match &self.kind {
            ProblemKind::NoMajority { live, needed, missing, to_do } => {
                let voters = live + missing.len();
                // Leave out the nodes that the advice names already.
                let is_named = |node: &NodeId| to_do.iter().any(|step| step.contains(&node.to_string()));
                let others: Vec<_> = missing.iter().filter(|(_, node, _)| !is_named(node)).cloned().collect();
                with(format!("unavailable: {live} of {voters} voters can be reached and {needed} are needed"), &others)
            }
            ProblemKind::NoLeader => "unavailable: a majority of the voters works and elects a leader".into(),
            ProblemKind::NotFound { id } => {
                format!(
                    "range {id} is unavailable: no node that was found since the start of this one has a replica of it"
                )
            }
            ProblemKind::NotMade { why } => format!("the store has no range yet: {why}"),
            ProblemKind::TwoLineages { other } => format!(
                "another cluster has its own data for this range, {other}. If one of the clusters has no data and no \
                 ACL rules, it joins the other one automatically"
            ),
            ProblemKind::Stopped { node, fault, .. } => format!("the replica on node {node} has stopped: {fault}"),
            ProblemKind::UnderReplicated { in_sync, voters, missing } => {
                with(format!("{in_sync} of {voters} voters are in sync"), missing)
            }
            ProblemKind::TooFewVoters { voters, wanted } => {
                format!("the range has {voters} of {wanted} voters; the missing ones are added automatically")
            }
            ProblemKind::Outdated { node } => format!(
                "node {node} runs a release that can't read this cluster's Raft logs, so it gets no replica: upgrade it"
            ),
            ProblemKind::Lagging { node, entries, .. } => {
                format!("the learner on node {node} is {entries} log entries behind")
            }
            ProblemKind::Changing => "a change of membership is in progress".into(),
        }
    }

    /// Returns the remedies, in the order in which to try them. Each one is a sentence.
    #[must_use]
    pub fn to_do(&self) -> Vec<String> {
        match &self.kind {
            ProblemKind::NoMajority { to_do, .. } => to_do.clone(),
            ProblemKind::TwoLineages { .. } => vec![
                "If they don't merge within seconds, run `hermod archive create` on a node of the cluster whose data is \
                 to be archived"
                    .into(),
                "If only the standby region of the other cluster is left, `hermod region promote` there saves its data. \
                 To discard a cluster that has no quorum, wipe or evict its nodes"
                    .into(),
            ],
            ProblemKind::NotFound { .. } => {
                vec!["Start the nodes that are down".into(), format!("If their data is lost, {RECOVER}")]
            }
            _ => Vec::new(),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(range) = self.range {
            write!(f, "range {range}: ")?;
        }
        f.write_str(&self.cause())?;
        self.to_do().iter().try_for_each(|step| write!(f, ". {step}"))
    }
}

/// Returns the region of this node if it is a standby, and no node of the active region answers.
fn region_to_promote(landscape: &Landscape, range: RangeId) -> Option<&str> {
    let mut running =
        landscape.nodes.iter().filter(|(_, node)| is_alive(node) && !is_of_other_cluster(landscape, node, range));
    running.all(|(id, _)| is_standby(landscape, *id)).then(|| landscape.nodes.get(&landscape.me)?.region_name())?
}

/// Returns how a range gets its majority back, if `needed` of the `missing` voters have to return.
pub(crate) fn way_out(
    landscape: &Landscape,
    range: RangeId,
    missing: &[(ReplicaId, NodeId, String)],
    needed: usize,
) -> Vec<String> {
    if let Some(region) = region_to_promote(landscape, range) {
        let check = "Check the nodes of the active region, and the network between the regions";
        return vec![
            check.to_owned(),
            format!("If that region is gone, run `hermod region promote {}`", shell(region)),
        ];
    }
    let (mut stopped, mut dead, mut awaited) = (Vec::new(), Vec::new(), 0);
    for (replica, home, _) in missing {
        let node = landscape.nodes.get(home);
        let name = match node.and_then(|node| node.address) {
            Some(address) => format!("node {home} ({address})"),
            None => format!("node {home}"),
        };
        match node.map(|node| (node.liveness, node)) {
            Some((Liveness::Left(_), _)) => stopped.push(name),
            Some((Liveness::Dead(_), _)) | None => dead.push(name),
            Some((Liveness::Alive, node)) if !node.known => awaited += 1,
            Some((Liveness::Alive, node)) => {
                let stays = |there: &ReplicaView| there.range == range && there.replica == *replica;
                awaited += usize::from(node.replicas.iter().any(stays));
            }
            Some((Liveness::Removed(_), _)) => {}
        }
    }
    let start = |nodes: &[String]| {
        if nodes.len() > needed {
            let count = if needed == 1 { "one".to_owned() } else { needed.to_string() };
            format!("Start {count} of these nodes: {}", nodes.join(", ").replace("node ", ""))
        } else {
            format!("Start {}", nodes.join(" and "))
        }
    };
    if awaited >= needed {
        vec!["The range works again as soon as they answer".to_owned()]
    } else if stopped.len() >= needed {
        let they = if stopped.len() == 1 { "it" } else { "they" };
        vec![start(&stopped), format!("If {they} won't return, {RECOVER}")]
    } else if awaited + stopped.len() + dead.len() >= needed {
        stopped.extend(dead);
        let data = if stopped.len() == 1 { "its data is" } else { "their data is" };
        vec![
            start(&stopped),
            format!("If {data} lost, nodes with empty data directories don't help yet: first {RECOVER}"),
        ]
    } else {
        vec![format!("The majority of the voters is lost for good: {RECOVER}")]
    }
}
