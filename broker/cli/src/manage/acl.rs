//! `hermod acl`: the ACL rules of the cluster.

use super::table::shown;
use super::{Access, output, path, read};
use crate::CliError;
use crate::node::CommitArgs;
use clap::{Args, Subcommand};
use management::model::{AclDecision, AclSource, ClusterAcl};
use serde_json::json;
use std::path::PathBuf;

const PATH: &str = "/api/v1/acl";

/// Manage the cluster's ACL rules, and check a client's permissions
///
/// The rules apply on all nodes, before each node's or listener's aclFile. Anything that no rule allows is denied.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod acl set acl.yml
  hermod acl show
  hermod acl check publish site/7/door --user ann")]
pub struct AclArgs {
    #[command(subcommand)]
    command: AclCommand,
    #[command(flatten)]
    commit: CommitArgs,
    #[command(flatten)]
    access: Access,
}

#[derive(Debug, Subcommand)]
enum AclCommand {
    /// Print the cluster's rules
    Show,
    /// Replace the cluster's rules. Connected clients are affected immediately
    Set {
        /// File of up to 64 KiB, in the YAML syntax of conf/acl.yml or in that of Mosquitto's acl_file
        file: PathBuf,
    },
    /// Remove the cluster's rules. On nodes without an aclFile, clients may then use all topics
    Clear,
    /// Check whether a client may publish or subscribe, and print the deciding rule
    ///
    /// Exits with 0 if the action is allowed, 5 if it is denied, and 6 if a JWT or an HTTP service decides. Bans and
    /// tenant settings are not checked.
    Check(Check),
}

#[derive(Args, Debug)]
struct Check {
    /// Action to check
    #[arg(value_parser = ["publish", "subscribe"])]
    action: String,
    /// Topic, or topic filter
    topic: String,
    /// Username, or TENANT/USER. Default: an anonymous client
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Client id. Default: the username, or `anonymous`
    #[arg(long, value_name = "ID")]
    client: Option<String>,
    /// Tenant of the user. Default: the default tenant
    #[arg(long, value_name = "NAME")]
    tenant: Option<String>,
    /// Listener that the client connects to. Default: the only one, or one without its own users or rules
    #[arg(long, value_name = "NAME")]
    listener: Option<String>,
    /// QoS of the message or subscription
    #[arg(long, default_value = "0", value_parser = ["0", "1", "2"])]
    qos: String,
    /// Check a retained message
    #[arg(long)]
    retain: bool,
}

impl Check {
    fn path(&self) -> String {
        let parameters = [
            ("action", Some(self.action.as_str())),
            ("topic", Some(self.topic.as_str())),
            ("user", self.user.as_deref()),
            ("clientId", self.client.as_deref()),
            ("tenant", self.tenant.as_deref()),
            ("listener", self.listener.as_deref()),
            ("qos", Some(self.qos.as_str())),
            ("retain", self.retain.then_some("true")),
        ];
        path("/acl/check", &parameters)
    }
}

fn render(decision: AclDecision) -> String {
    let verdict = if decision.is_allowed { "allowed" } else { "denied" };
    let doubt = if decision.is_certain { "" } else { "unknown; without rules from a JWT or service, " };
    let source = match decision.source {
        AclSource::User => "the user's own rules",
        AclSource::Cluster => "the cluster's rules",
        AclSource::File => "the ACL file",
        AclSource::Default => "default",
    };
    let number = decision.number.map(|number| format!(", rule {number}")).unwrap_or_default();
    let line = decision.line.map(|line| format!(", line {line}")).unwrap_or_default();
    let mut lines = vec![format!("{doubt}{verdict} by {source}{number}{line}: {}", decision.text)];
    lines.push(format!("client id: {}", decision.client_id));
    lines.extend(decision.notes.iter().map(|note| format!("note: {note}")));
    lines.iter().map(|line| shown(line) + "\n").collect()
}

impl AclArgs {
    /// Runs `hermod acl`.
    ///
    /// # Errors
    /// Fails if the node can't be reached or refuses the request, or if a checked action is not known to be allowed.
    pub fn run(&self) -> Result<(), CliError> {
        let node = self.access.node()?.committing(&self.commit);
        let done = |answer, text: &str| self.access.print(answer, |_: serde_json::Value| format!("{text}\n"));
        match &self.command {
            AclCommand::Show => self.access.print(node.get(PATH)?, |ClusterAcl { rules, error }: ClusterAcl| {
                if let Some(error) = error {
                    output::warn(format_args!(
                        "the node refuses all clients, because it can't read the rules: {error}"
                    ));
                }
                rules.unwrap_or_else(|| "# The cluster has no ACL rules.\n".to_owned())
            }),
            AclCommand::Set { file } => {
                let rules =
                    base_files::read(file).map_err(|error| CliError::File(format!("{}: {error}", file.display())))?;
                done(node.put(PATH, &json!({ "rules": rules }))?, "the cluster's ACL rules were replaced")
            }
            AclCommand::Clear => done(node.delete(PATH)?, "the cluster's ACL rules were removed"),
            AclCommand::Check(check) => {
                let answer = node.get(&check.path())?;
                let AclDecision { is_allowed, is_certain, .. } = read(answer.clone())?;
                self.access.print(answer, render)?;
                match (is_certain, is_allowed) {
                    (true, true) => Ok(()),
                    (true, false) => Err(CliError::AclDenies),
                    (false, _) => Err(CliError::AclUnknown),
                }
            }
        }
    }
}
