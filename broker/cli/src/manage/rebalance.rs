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

/// Spread clients evenly across nodes, for example after a rolling restart
///
/// Each node with too many clients disconnects up to 100 per second and waits for most of them to reconnect. MQTT 5.0
/// clients get the reason "Use another server" (0x9C). MQTT 3.1.1 clients just see the connection close, and reconnect
/// as they would after a network failure. The client or its load balancer chooses the new node. Persistent sessions and
/// their messages are kept.
///
/// The command waits for the nodes to finish, but they continue if you interrupt it. If clients keep reconnecting to
/// the same node, that node gives up and the command fails.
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
    /// Fails if the asked node can't be reached or refuses the request, for example because it runs alone.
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
        loop {
            let mut found: NodeList = read(api.get("/api/v1/nodes")?)?;
            found.nodes.sort_by(|a, b| a.name.cmp(&b.name));
            let clients = found.nodes.iter().map(|node| format!("{} on {}", count(node.clients, "client"), node.name));
            let clients = list(&clients.collect::<Vec<_>>());
            let to_move: Option<u64> =
                found.nodes.iter().filter_map(|node| node.to_move).reduce(|all, more| all + more);
            let Some(to_move) = to_move else {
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
                output::line(format_args!("{} to move: {clients}", count(to_move, "client")))?;
                reported = Some(Instant::now());
            }
            std::thread::sleep(ASK_EVERY);
        }
    }
}
