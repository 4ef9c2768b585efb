//! `hermod can-stop` and `hermod drain`: maintenance of a node.

use super::{Access, Node, escape, output, read};
use crate::CliError;
use crate::node::find;
use clap::Args;
use management::Condition;
use management::model::{Health, Member, NodeFigures, NodeList, Range};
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
            if !health.ranges.iter().all(|range| range.is_available) {
                return Err(CliError::Unfinished(format!(
                    "the queried node lacks a quorum and may be cut off, so node {} may still run; query another one with \
                     --api",
                    node.name
                )));
            }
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
/// The exit code is 0 if the node can be stopped, 2 if it is drained but the cluster still needs it,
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
        let mut progress = Progress { last: None, changed: Instant::now() };
        loop {
            let Some(left) = progress.record(&node.name, figures(&api, &node)?, Instant::now())? else {
                return self.wait_for_votes(&api, &node);
            };
            if !self.access.json && reported.is_none_or(|at| at.elapsed() >= REPORT_EVERY) {
                output::line(left)?;
                reported = Some(Instant::now());
            }
            std::thread::sleep(ASK_EVERY);
        }
    }

    /// Waits until no store needs a drained node for its majority. Returns false if too few nodes are left for that.
    fn wait_for_votes(&self, api: &Node, Member { id, name, .. }: &Member) -> Result<bool, CliError> {
        let (mut reported, mut hopeful): (Option<Instant>, _) = (None, Instant::now());
        loop {
            let health: Health = read(api.get("/api/v1/cluster")?)?;
            let Member { stop_breaks: breaks, stop_refuses, .. } = find(&health.nodes, id)?;
            if breaks.is_empty() {
                if let Some(why) = stop_refuses {
                    output::line(format_args!("node {name} is drained, but don't stop it: without it, {why}"))?;
                    return Ok(false);
                }
                output::line(format_args!("node {name} has no clients and is no Raft leader, so it can be stopped"))?;
                return Ok(true);
            }
            let may_vote = |node: &Member| node.takes_no_clients.as_deref() != Some(Condition::Standby.name());
            let staying = health.nodes.iter().filter(|node| node.is_there() && !node.is_draining && may_vote(node));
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
                output::line(format_args!(
                    "other nodes still have to take over votes of node {name} or catch up, in {ranges}"
                ))?;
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

/// Returns the statistics of a node, or `None` if it has not responded in time.
fn figures(api: &Node, node: &Member) -> Result<Option<NodeFigures>, CliError> {
    let nodes: NodeList = read(api.get("/api/v1/nodes")?)?;
    Ok(nodes.nodes.into_iter().find(|it| it.id == node.id || it.id.is_empty() && it.address == node.address))
}

/// Progress of a node in giving away its clients and Raft leaderships.
struct Progress {
    /// Last response of the node.
    last: Option<NodeFigures>,
    /// Time at which its clients or leaderships last changed.
    changed: Instant,
}

impl Progress {
    /// Records the result of a poll. Returns a line about what is left to do, or `None` if nothing is.
    ///
    /// # Errors
    /// Fails if the node has restarted, or has made no progress for [`PROGRESS_WITHIN`].
    fn record(&mut self, name: &str, figures: Option<NodeFigures>, now: Instant) -> Result<Option<String>, CliError> {
        let (is_stuck, seconds) = (now.duration_since(self.changed) >= PROGRESS_WITHIN, PROGRESS_WITHIN.as_secs());
        let Some(figures) = figures else {
            if is_stuck {
                return Err(CliError::Unfinished(format!(
                    "node {name} does not answer, and has made no progress for {seconds} s; see `hermod status`"
                )));
            }
            return Ok(Some(format!("waiting for node {name}, which does not answer")));
        };
        if self.last.as_ref().is_some_and(|last| figures.uptime_seconds < last.uptime_seconds) {
            return Err(CliError::Unfinished(format!("node {name} has restarted, which has ended its maintenance")));
        }
        if figures.clients == 0 && figures.leads.is_empty() {
            return Ok(None);
        }
        if self.last.as_ref().is_none_or(|last| last.clients != figures.clients || last.leads != figures.leads) {
            self.changed = now;
        } else if is_stuck {
            return Err(CliError::Unfinished(format!(
                "node {name} is drained, but for {seconds} s no other node has taken its last clients and Raft \
                 leaderships; see `hermod status`"
            )));
        }
        let NodeFigures { clients, leads, .. } = self.last.insert(figures);
        let leads =
            if leads.is_empty() { String::new() } else { format!(", and is the Raft leader of {}", list(leads)) };
        Ok(Some(format!("node {name} still has {}{leads}", count(*clients, "client"))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use management::model::Copy;

    /// Returns the outcome of the last poll. Each poll has its second and, if node `a` responds, its number of clients
    /// and its uptime.
    fn after(polls: &[(u64, Option<(u64, u64)>)]) -> Result<Option<String>, String> {
        let start = Instant::now();
        let (mut progress, mut left) = (Progress { last: None, changed: start }, None);
        for &(second, response) in polls {
            let figures = response.map(|(clients, uptime_seconds)| NodeFigures {
                uptime_seconds,
                clients,
                ..NodeFigures::default()
            });
            let now = start + Duration::from_secs(second);
            left = progress.record("a", figures, now).map_err(|error| error.to_string())?;
        }
        Ok(left)
    }

    #[test]
    fn a_drain_waits_for_a_silent_node_until_its_progress_limit() {
        let first = (0, Some((2, 100)));
        assert_eq!(after(&[first, (1, None), (29, None), (30, Some((0, 130)))]), Ok(None));
        assert!(after(&[first, (20, Some((1, 120))), (49, None)]).unwrap().is_some());
        assert!(after(&[first, (30, None)]).unwrap_err().contains("does not answer"));
        let stuck = after(&[first, (15, None), (30, Some((2, 130)))]).unwrap_err();
        assert!(stuck.contains("no other node has taken"), "a missed poll is no progress: {stuck}");
    }

    #[test]
    fn a_drain_fails_if_its_node_restarts() {
        assert!(after(&[(0, Some((2, 100))), (1, None), (5, Some((0, 1)))]).unwrap_err().contains("has restarted"));
    }

    #[test]
    fn a_vote_that_is_moving_does_not_count_as_a_lack_of_nodes() {
        let two_voters = |wanted_voters| Range { copies: vec![Copy::default(); 2], wanted_voters, ..Range::default() };
        assert_eq!(
            [Some(1), Some(3), None].map(|wanted| can_form_quorum(1, &two_voters(wanted))),
            [true, false, false]
        );
    }
}
