//! `hermod rebalance`: moves clients to nodes with fewer clients.

use super::{Access, output, read};
use crate::CliError;
use clap::Args;
use management::model::{ClientsToMove, Missing, NodeList};
use management::words::{count, list};
use serde_json::Value;
use std::time::{Duration, Instant};

const ASK_EVERY: Duration = Duration::from_millis(500);
/// Time between two lines about the progress.
const REPORT_EVERY: Duration = Duration::from_secs(5);
/// Time for which the command waits for a node that does not respond, once the others have finished.
const ANSWERS_WITHIN: Duration = Duration::from_secs(30);

/// Spread clients evenly across nodes, for example after a rolling restart
///
/// Each node with too many clients disconnects up to 100 per second and waits for most of them to reconnect. MQTT 5.0
/// clients get the reason "Use another server" (0x9C). MQTT 3.1.1 clients just see the connection close, and reconnect
/// as they would after a network failure. The client or its load balancer chooses the new node. Persistent sessions and
/// their messages are kept.
///
/// The command waits for the nodes to finish, but they continue if you interrupt it. If clients keep reconnecting to
/// the same node, that node gives up and the command fails. It also fails if a node stops responding for 30 s.
#[derive(Args, Debug)]
pub struct RebalanceArgs {
    /// Cancel a rebalance in progress
    #[arg(long)]
    stop: bool,
    #[command(flatten)]
    access: Access,
}

impl RebalanceArgs {
    /// Runs `hermod rebalance`.
    ///
    /// # Errors
    /// Fails if the asked node can't be reached or refuses the request, for example because it runs alone. Also
    /// fails if the rebalance does not finish.
    pub fn run(&self) -> Result<(), CliError> {
        const PATH: &str = "/api/v1/rebalance";
        let api = self.access.node()?;
        let answer = if self.stop { api.delete(PATH)? } else { api.post(PATH, &Value::Null)? };
        if self.access.json {
            return output::line(answer);
        }
        let ClientsToMove { to_move, missing } = read(answer)?;
        for Missing { what, why } in &missing {
            output::warn(format_args!("{what} moves no clients: {why}"));
        }
        if self.stop {
            let kept = count(to_move, "client");
            return output::line(format_args!("stopped: {kept} stay where they are"));
        }
        let mut reported: Option<Instant> = None;
        let mut progress = Progress { left_out: missing, silent_since: None };
        loop {
            let mut found: NodeList = read(api.get("/api/v1/nodes")?)?;
            found.nodes.sort_by(|a, b| a.name.cmp(&b.name));
            let clients = found.nodes.iter().map(|node| format!("{} on {}", count(node.clients, "client"), node.name));
            let clients = list(&clients.collect::<Vec<_>>());
            let Some(left) = progress.record(&found, Instant::now())? else {
                for Missing { what, why } in &found.missing {
                    output::warn(format_args!("{what} may still have clients to move: {why}"));
                }
                if let Some(node) = found.nodes.iter().find(|node| node.clients_return) {
                    return Err(CliError::Usage(format!(
                        "stopped, because the clients come back to {}: {clients}. Give them the addresses of all nodes, \
                         or a load balancer that does not keep them on one node",
                        node.name
                    )));
                }
                let done = if reported.is_some() { "done" } else { "nothing to do" };
                return output::line(format_args!("{done}: {clients}"));
            };
            if reported.is_none_or(|at| at.elapsed() >= REPORT_EVERY) {
                output::line(format_args!("{left}: {clients}"))?;
                reported = Some(Instant::now());
            }
            std::thread::sleep(ASK_EVERY);
        }
    }
}

/// Progress of the nodes in moving their clients.
struct Progress {
    /// Nodes that did not start to move clients, and have not responded since. The command does not wait for them.
    left_out: Vec<Missing>,
    /// Time since which the command has waited only for nodes that don't respond.
    silent_since: Option<Instant>,
}

impl Progress {
    /// Records the result of a poll. Returns what is left to do, or `None` if all nodes have finished.
    ///
    /// # Errors
    /// Fails if a node that may be moving clients has not responded for [`ANSWERS_WITHIN`].
    fn record(&mut self, found: &NodeList, now: Instant) -> Result<Option<String>, CliError> {
        let is_in = |all: &[Missing], node: &Missing| all.iter().any(|it| it.what == node.what);
        self.left_out.retain(|node| is_in(&found.missing, node));
        if let Some(to_move) = found.nodes.iter().filter_map(|node| node.to_move).reduce(|all, more| all + more) {
            self.silent_since = None;
            return Ok(Some(format!("{} to move", count(to_move, "client"))));
        }
        let Some(Missing { what, why }) = found.missing.iter().find(|node| !is_in(&self.left_out, node)) else {
            return Ok(None);
        };
        if now.duration_since(*self.silent_since.get_or_insert(now)) >= ANSWERS_WITHIN {
            let why = format!("{what} may still have clients to move: {why}; see `hermod status`");
            return Err(CliError::Unfinished(why));
        }
        Ok(Some(format!("waiting for {what}, which does not answer")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use management::model::NodeFigures;

    fn missing() -> Vec<Missing> {
        vec![Missing { what: "node a".to_owned(), why: "the node did not answer in time".to_owned() }]
    }

    fn silent() -> NodeList {
        NodeList { nodes: Vec::new(), missing: missing() }
    }

    fn responding(to_move: Option<u64>) -> NodeList {
        NodeList { nodes: vec![NodeFigures { to_move, ..NodeFigures::default() }], missing: Vec::new() }
    }

    /// Returns whether the command goes on after the last poll. Each poll has its second.
    fn goes_on(left_out: Vec<Missing>, polls: &[(u64, NodeList)]) -> Result<bool, CliError> {
        let (start, mut progress) = (Instant::now(), Progress { left_out, silent_since: None });
        polls.iter().try_fold(true, |_, (second, found)| {
            progress.record(found, start + Duration::from_secs(*second)).map(|left| left.is_some())
        })
    }

    #[test]
    fn a_rebalance_is_not_done_while_a_node_is_silent() {
        assert!(goes_on(Vec::new(), &[(0, silent()), (29, silent())]).unwrap());
        assert!(goes_on(Vec::new(), &[(0, silent()), (20, responding(Some(5))), (40, silent())]).unwrap());
        assert!(!goes_on(Vec::new(), &[(0, silent()), (1, responding(None))]).unwrap());
        assert!(matches!(goes_on(Vec::new(), &[(0, silent()), (30, silent())]), Err(CliError::Unfinished(_))));
    }

    #[test]
    fn a_rebalance_does_not_wait_for_a_node_that_was_down_from_the_start() {
        assert!(!goes_on(missing(), &[(0, silent())]).unwrap());
        assert!(goes_on(missing(), &[(0, responding(Some(5))), (1, silent())]).unwrap(), "it was only slow");
    }
}
