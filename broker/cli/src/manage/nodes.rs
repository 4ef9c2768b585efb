//! `hermod can-stop` and `hermod drain`: maintenance of a node.

use super::{Access, Node, escape, output, read};
use crate::CliError;
use crate::node::find;
use clap::Args;
use management::model::{Health, Member, NodeList, Range};
use management::words::{count, list};
use serde_json::Value;
use std::time::{Duration, Instant};

const ASK_EVERY: Duration = Duration::from_millis(500);
/// Time between two lines about the progress of a drain.
const REPORT_EVERY: Duration = Duration::from_secs(5);
/// Time without progress after which `hermod drain` gives up.
const PROGRESS_WITHIN: Duration = Duration::from_secs(30);
/// Time for which too few nodes must be left before `hermod drain` says so.
const SETTLES_WITHIN: Duration = Duration::from_secs(5);

/// Check whether a node can be stopped safely
///
/// The exit code is 0 if it can, and 1 on error. It is 2 if stopping the node would leave the cluster unable to accept
/// clients or to store subscriptions, sessions or retained messages.
#[derive(Args, Debug)]
pub struct CanStopArgs {
    /// Node name, address or id prefix
    node: String,
    #[command(flatten)]
    access: Access,
}

impl CanStopArgs {
    /// Runs `hermod can-stop`. Returns whether the node can be stopped.
    ///
    /// # Errors
    /// Fails if the asked node can't be reached or refuses the request, or if the cluster has no such node.
    pub fn run(&self) -> Result<bool, CliError> {
        let api = self.access.node()?;
        let health: Health = read(api.get("/api/v1/cluster")?)?;
        let node = find(&health.nodes, &self.node)?;
        if !node.is_there() {
            // An evicted node lists itself as dead, although it runs and may still vote. It fails this request.
            let why =
                "the queried node was evicted or has failed, so its view is outdated; query another one with --api";
            api.get_text("/health").map_err(|_| CliError::Unfinished(why.to_owned()))?;
        }
        let can_stop = node.can_stop();
        if self.access.json {
            output::line(
                serde_json::json!({ "node": node.name, "canStop": can_stop, "breaks": node.stop_breaks, "leads": node.leads }),
            )?;
            return Ok(can_stop);
        }
        output::line(match (can_stop, node.is_there(), node.leads.is_empty()) {
            (false, ..) if node.stop_breaks.is_empty() => {
                format!("no: without node {}, {}", node.name, node.stop_refuses.unwrap_or_default())
            }
            (false, ..) => {
                format!(
                    "no: these stores need node {} for their Raft majority: {}",
                    node.name,
                    node.stop_breaks.join("; ")
                )
            }
            (true, false, _) => format!("node {} is already stopped", node.name),
            (true, true, true) => {
                format!("yes: only the clients of node {} are disconnected, and connect to other nodes", node.name)
            }
            (true, true, false) => {
                format!(
                    "yes: node {} is the Raft leader of {}, so publishers with QoS 1 and 2 wait up to 1 s for a new \
                     leader",
                    node.name,
                    list(&node.leads)
                )
            }
        })?;
        Ok(can_stop)
    }
}

/// Move clients and Raft leadership off a node for maintenance
///
/// The node fails `/ready` at once, and gives load balancers 5 s to notice. Then it disconnects its clients, and
/// refuses new ones until it restarts or you run `hermod drain --undo`. The command waits until the node has no
/// clients, leads no store, and can be stopped together with all other drained nodes.
///
/// The exit code is 0 if the node can be stopped, 2 if it is drained but too few nodes remain to replace it as a voter,
/// and 1 on error, for example if no client moves for 30 s.
#[derive(Args, Debug)]
pub struct DrainArgs {
    /// Node name, address or id prefix
    node: String,
    /// Return the node to service, so that it accepts clients and can become a Raft leader
    #[arg(long)]
    undo: bool,
    #[command(flatten)]
    access: Access,
}

impl DrainArgs {
    /// Runs `hermod drain`. Returns false if the node is drained, but can't be stopped.
    ///
    /// # Errors
    /// Fails if the asked node can't be reached or refuses the request, for example because a store would lose its Raft
    /// majority without the drained node.
    pub fn run(&self) -> Result<bool, CliError> {
        let api = self.access.node()?;
        let health: Health = read(api.get("/api/v1/cluster")?)?;
        let node = find(&health.nodes, &self.node)?;
        let path = format!("/api/v1/nodes/{}/drain", escape(&node.id));
        if self.undo {
            api.delete(&path)?;
            return output::line(format_args!("the maintenance of node {} has ended", node.name)).map(|()| true);
        }
        api.post(&path, &Value::Null)?;
        let mut reported: Option<Instant> = None;
        let (mut before, mut changed) = (None, Instant::now());
        loop {
            let (clients, leads) = left(&api, &node)?;
            if clients == 0 && leads.is_empty() {
                return self.wait_for_votes(&api, &node);
            }
            if !self.access.json && reported.is_none_or(|at| at.elapsed() >= REPORT_EVERY) {
                let leads = if leads.is_empty() {
                    String::new()
                } else {
                    format!(", and is the Raft leader of {}", list(&leads))
                };
                output::line(format_args!("node {} still has {}{leads}", node.name, count(clients, "client")))?;
                reported = Some(Instant::now());
            }
            let now = Some((clients, leads));
            if now != before {
                (before, changed) = (now, Instant::now());
            } else if changed.elapsed() >= PROGRESS_WITHIN {
                return Err(CliError::Unfinished(format!(
                    "node {} is drained, but for {} s no other node has taken its last clients and Raft leaderships; see \
                     `hermod status`",
                    node.name,
                    PROGRESS_WITHIN.as_secs()
                )));
            }
            std::thread::sleep(ASK_EVERY);
        }
    }

    /// Waits until no store needs a drained node for its majority. Returns false if too few nodes are left for that.
    fn wait_for_votes(&self, api: &Node, Member { id, name, .. }: &Member) -> Result<bool, CliError> {
        let (mut reported, mut hopeful): (Option<Instant>, _) = (None, Instant::now());
        loop {
            let health: Health = read(api.get("/api/v1/cluster")?)?;
            let breaks = find(&health.nodes, id)?.stop_breaks;
            if breaks.is_empty() {
                output::line(format_args!("node {name} has no clients and is no Raft leader, so it can be stopped"))?;
                return Ok(true);
            }
            let staying = health.nodes.iter().filter(|node| node.is_there() && !node.is_draining);
            let (full, roomy): (Vec<&Member>, Vec<_>) = staying.partition(|node| node.is_disk_full);
            let has_nodes = health.ranges.iter().all(|range| can_form_quorum(roomy.len(), range));
            let has_takers = has_nodes && health.ranges.iter().all(|range| range.is_available);
            // While leaderships move, one range after the other may be without a leader.
            let patience = if has_nodes { PROGRESS_WITHIN } else { SETTLES_WITHIN };
            if has_takers {
                hopeful = Instant::now();
            } else if hopeful.elapsed() >= patience {
                let full: Vec<_> = full.iter().map(|node| node.name.clone()).collect();
                let first = if full.is_empty() {
                    "Start".to_owned()
                } else {
                    format!("Free disk space on {}, start", list(&full))
                };
                output::line(format_args!(
                    "node {name} is drained, but don't stop it: {}. {first} more nodes, end the maintenance of another \
                     one, or lower the number of voters with `hermod balancer set ReplicaCntBalancer votersPerRange=N`",
                    breaks.join("; ")
                ))?;
                return Ok(false);
            }
            if has_takers && !self.access.json && reported.is_none_or(|at| at.elapsed() >= REPORT_EVERY) {
                let ranges = count(breaks.len() as u64, "range");
                output::line(format_args!("other nodes still have to take over votes of node {name}, in {ranges}"))?;
                reported = Some(Instant::now());
            }
            std::thread::sleep(ASK_EVERY);
        }
    }
}

/// Returns whether this many nodes suffice for the quorum of a range, once it has no more voters than it should. While
/// a vote moves, the range has an additional voter.
fn can_form_quorum(nodes: usize, range: &Range) -> bool {
    nodes > range.voters().0.min(range.wanted_voters.unwrap_or(usize::MAX)) / 2
}

/// Returns the number of clients of a node, and the stores whose Raft leader the node is.
fn left(api: &Node, node: &Member) -> Result<(u64, Vec<String>), CliError> {
    let nodes: NodeList = read(api.get("/api/v1/nodes")?)?;
    let found = nodes.nodes.into_iter().find(|it| it.id == node.id || it.id.is_empty() && it.address == node.address);
    found
        .map(|it| (it.clients, it.leads))
        .ok_or_else(|| CliError::NotFound(format!("node {} no longer answers", node.name)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use management::model::Copy;

    #[test]
    fn a_vote_that_is_moving_does_not_count_as_a_lack_of_nodes() {
        let two_voters = |wanted_voters| Range { copies: vec![Copy::default(); 2], wanted_voters, ..Range::default() };
        assert_eq!(
            [Some(1), Some(3), None].map(|wanted| can_form_quorum(1, &two_voters(wanted))),
            [true, false, false]
        );
    }
}
