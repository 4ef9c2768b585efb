//! Commands for operators. They use the HTTP API of any node, like the pages of the dashboard.

mod access;
mod acl;
mod backup;
mod bridges;
mod clients;
mod complete;
mod messages;
mod nodes;
mod rebalance;
mod regions;
mod streams;
mod support;
mod table;
mod tenants;
mod watch;

pub use access::{BanArgs, TokenArgs};
pub use acl::AclArgs;
pub use backup::{BackupArgs, RestoreArgs};
pub(crate) use backup::{name_last_backup, name_last_regular_backup};
pub use bridges::BridgesArgs;
pub use clients::{ClientArgs, ClientsArgs, SessionsArgs};
pub use complete::{CompletionsArgs, ManualArgs};
pub use messages::{RetainedArgs, SubscriptionsArgs};
pub use nodes::{CanStopArgs, DrainArgs};
pub use rebalance::RebalanceArgs;
pub use regions::RegionArgs;
pub use streams::StreamArgs;
pub use support::SupportArgs;
pub use tenants::{TenantArgs, TenantsArgs};
pub use watch::{EventsArgs, TopArgs, TraceArgs};

use super::node::{Node, NodeArgs, escape, read, show};
use super::{CliError, output};
use clap::Args;
use management::model::Missing;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::ops::Deref;

/// Arguments of all commands in this module: the node to ask, and the form of the output.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Node and output")]
pub(crate) struct Access {
    #[command(flatten)]
    node: NodeArgs,
    /// Print the result as JSON
    #[arg(long, global = true)]
    json: bool,
}

impl Access {
    pub(crate) fn node(&self) -> Result<Node, CliError> {
        self.node.node()
    }

    /// Prints the answer of a node: with `--json` as JSON, otherwise as the text that `render` makes of it.
    pub(crate) fn print<T: DeserializeOwned>(
        &self,
        answer: Value,
        render: impl FnOnce(T) -> String,
    ) -> Result<(), CliError> {
        show(answer, self.json, render)
    }
}

/// Arguments of the commands about clients and messages.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Node and output")]
pub(crate) struct InTenant {
    #[command(flatten)]
    access: Access,
    /// Tenant to operate on. Default: the API token's tenant if it has one, otherwise the default tenant
    #[arg(long, value_name = "NAME", global = true)]
    tenant: Option<String>,
}

impl InTenant {
    fn node(&self) -> Result<Node, CliError> {
        Ok(self.access.node()?.of_tenant(self.tenant.clone()))
    }

    /// Returns the node for requests to a path whose parameter `tenant` earlier releases ignore. Such a node would
    /// change the users or tokens of the whole cluster instead.
    pub(crate) fn node_for(&self, path: &str) -> Result<Node, CliError> {
        let node = self.node()?;
        if self.tenant.is_some() {
            let description = node.get("/api/v1/openapi.json")?;
            let mut parameters = description["paths"][path]["get"]["parameters"].as_array().into_iter().flatten();
            if !parameters.any(|parameter| parameter["name"] == "tenant") {
                let why =
                    "the node runs an earlier release, in which this command has no --tenant; upgrade all nodes first";
                return Err(CliError::Usage(why.to_owned()));
            }
        }
        Ok(node)
    }

    pub(crate) fn has_tenant(&self) -> bool {
        self.tenant.is_some()
    }
}

impl Deref for InTenant {
    type Target = Access;

    fn deref(&self) -> &Access {
        &self.access
    }
}

/// Returns a path of the HTTP API with its query parameters, except those without a value.
fn path(path: &str, parameters: &[(&str, Option<&str>)]) -> String {
    let start = format!("/api/v1{path}?");
    let length = start.len();
    let mut query = form_urlencoded::Serializer::for_suffix(start, length);
    for (name, value) in parameters {
        if let Some(value) = value {
            query.append_pair(name, value);
        }
    }
    query.finish().trim_end_matches('?').to_owned()
}

/// Warns about each node whose data is missing in an answer.
fn warn_of(missing: &[Missing]) {
    for Missing { what, why } in missing {
        output::warn(format_args!("the output lacks {what}: {why}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_of_clients_stay_one_part_of_a_path() {
        assert_eq!(path("/clients", &[("search", Some("a&b=c")), ("node", None)]), "/api/v1/clients?search=a%26b%3Dc");
        assert_eq!(path("/bans", &[]), "/api/v1/bans");
        assert_eq!(escape("a b/c+d"), "a%20b%2Fc%2Bd");
    }
}
