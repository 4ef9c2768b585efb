//! `hermod bridges`: lists, adds and removes the bridges that run in the cluster.

use super::table::Table;
use super::{Access, escape, output, read};
use crate::CliError;
use crate::ask::is_agreed;
use crate::node::CommitArgs;
use clap::{Args, Subcommand};
use management::model::Bridge;
use management::words::{count, size};
use std::path::PathBuf;

/// List, add or remove the cluster's bridges to other brokers
///
/// Each bridge runs on one node and fails over to another automatically. Messages are queued on disk while the remote
/// broker is unreachable. You can also define bridges with the `bridges` configuration key.
#[derive(Args, Debug)]
#[command(after_help = "Example file for `hermod bridges set center FILE`:
  remote: {url: \"mqtts://broker.example.org\", username: hall-7, password: secret}
  topics:
    - {topic: sensors/#, direction: out, remotePrefix: hall-7/}")]
pub struct BridgesArgs {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    commit: CommitArgs,
    #[command(flatten)]
    access: Access,
}

#[derive(Subcommand, Debug)]
enum Action {
    /// Add or update a bridge. Its queued messages are kept
    Set {
        /// Bridge name, also used as its client id on the remote broker
        name: String,
        /// YAML file that defines the remote broker and the topics (see docs/bridges.md)
        file: PathBuf,
    },
    /// Remove a bridge and delete its queued messages
    Remove {
        /// Name of the bridge
        name: String,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
}

impl BridgesArgs {
    /// Runs `hermod bridges`.
    ///
    /// # Errors
    /// Fails if the file has a mistake, or if the asked node can't be reached or refuses the request.
    pub fn run(&self) -> Result<(), CliError> {
        const PATH: &str = "/api/v1/bridges";
        let api = self.access.node()?.committing(&self.commit);
        match &self.action {
            None => self.access.print(api.get(PATH)?, |bridges: Vec<Bridge>| render(&bridges)),
            Some(Action::Set { name, file }) => {
                let text = base_files::read(file).map_err(|error| error.to_string());
                let keys = text.and_then(|text| mqtt_bridge::yaml_as_json(&text));
                let keys = keys.map_err(|why| CliError::Bridge(format!("{}: {why}", file.display())))?;
                api.put(PATH, &serde_json::json!({ "name": name, "keys": keys }))?;
                output::line(format_args!("the bridge {name} is set; `hermod bridges` shows whether it is connected"))
            }
            Some(Action::Remove { name, yes }) => {
                // The removal must work even if the bridges can't be listed.
                let bridges = api.get(PATH).and_then(read::<Vec<Bridge>>).unwrap_or_default();
                let waiting = bridges.iter().find(|bridge| bridge.name == *name).map(Bridge::waiting);
                if let Some(waiting) = waiting.filter(|waiting| *waiting != Some(0)) {
                    let queue = waiting.map_or_else(|| "its queue".to_owned(), |it| count(it, "waiting message"));
                    if !is_agreed(&format!("Remove the bridge {name} and discard {queue}?"), *yes)? {
                        return output::line(format_args!("nothing was removed"));
                    }
                }
                api.delete(&format!("{PATH}/{}", escape(name)))?;
                output::line(format_args!("removed the bridge {name}"))
            }
        }
    }
}

fn render(bridges: &[Bridge]) -> String {
    let mut table = Table::new(["name", "tenant", "node", "waiting", "size", "oldest", "state"]);
    for bridge @ Bridge { name, tenant, node, bytes, .. } in bridges {
        let [tenant, node] = [tenant, node].map(|text| text.clone().unwrap_or_default());
        let [waiting, size] =
            bridge.waiting().map_or(["?", "?"].map(String::from), |it| [it.to_string(), size(*bytes)]);
        table.row([name.clone(), tenant, node, waiting, size, bridge.age(), bridge.state()]);
    }
    table.hide_unused_tenants();
    if table.is_empty() { "the cluster has no bridge\n".to_owned() } else { table.to_string() }
}
