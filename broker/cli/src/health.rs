//! `hermod health`: probe for containers and scripts, which need no other HTTP client.

use super::node::NodeArgs;
use super::{CliError, output};
use clap::Args;

/// Check whether a node is healthy or, with --ready, accepting clients
///
/// The exit code is 0 if it is and 1 if not. The output explains why.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod health
  until hermod health --ready; do sleep 1; done")]
pub struct HealthArgs {
    /// Check whether the node accepts clients. Without this option, the check fails only if the node needs a restart
    #[arg(long)]
    ready: bool,
    #[command(flatten, next_help_heading = "Node")]
    node: NodeArgs,
}

impl HealthArgs {
    /// Runs `hermod health`.
    ///
    /// # Errors
    /// Fails if the node can't be reached, needs a restart, or accepts no clients although it should.
    pub fn run(&self) -> Result<(), CliError> {
        let (path, good) = if self.ready { ("/ready", "ready") } else { ("/health", "healthy") };
        self.node.node_to_read()?.get_text(path)?;
        output::line(good)
    }
}
