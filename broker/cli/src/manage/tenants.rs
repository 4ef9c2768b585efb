//! `hermod tenants` and `hermod tenant`: the usage, settings and quotas of tenants, and their deletion.

use super::table::{Table, shown};
use super::{Access, escape, name_last_backup, output, read};
use crate::CliError;
use crate::ask::confirmed;
use crate::node::{CommitArgs, Node};
use base_types::shell;
use clap::{Args, Subcommand};
use management::model::{DeletedTenant, Tenant};
use management::words::{count, exact_size, grouped, size};
use node_config::nearest;
use serde_json::{Map, Value, json};
use std::time::{Duration, Instant};

/// Time without progress after which a deletion gives up, and time between two of its requests then.
const STUCK_AFTER: Duration = Duration::from_secs(60);
const TRY_AGAIN: Duration = Duration::from_millis(250);

/// List tenants with their clients, message rates, storage and highest quota usage
#[derive(Args, Debug)]
pub struct TenantsArgs {
    #[command(flatten)]
    access: Access,
}

impl TenantsArgs {
    /// Runs `hermod tenants`.
    ///
    /// # Errors
    /// Fails if the node can't be reached or refuses the request.
    pub fn run(&self) -> Result<(), CliError> {
        self.access.print(self.access.node()?.get("/api/v1/tenants")?, |tenants: Vec<Tenant>| usage(&tenants))
    }
}

fn usage(tenants: &[Tenant]) -> String {
    let mut table =
        Table::new(["tenant", "clients", "sessions", "in/s", "out/s", "retained", "stored", "fullest quota"]);
    for tenant in tenants {
        table.row([
            if tenant.is_enabled { tenant.name.clone() } else { format!("{} (disabled)", tenant.name) },
            grouped(tenant.clients),
            grouped(tenant.sessions),
            grouped(tenant.received_per_second),
            grouped(tenant.sent_per_second),
            grouped(tenant.retained_messages),
            size(tenant.stored_bytes),
            tenant.fullest_quota(),
        ]);
    }
    table.to_string()
}

fn settings(tenant: &Tenant) -> String {
    let mut table = Table::new(["setting", "value", "used"]);
    for quota in &tenant.quotas {
        // `hermod tenant set` accepts the limit as it is printed.
        let (limit, used) = match quota.is_in_bytes() {
            true => (exact_size(quota.limit), size(quota.used)),
            false => (quota.limit.to_string(), quota.used.to_string()),
        };
        table.row([quota.name.clone(), limit, format!("{used} ({} %)", quota.percent())]);
    }
    for (name, value) in tenant.settings.iter().filter(|(name, _)| tenant.quotas.iter().all(|it| it.name != **name)) {
        table.row([name.clone(), value.clone(), String::new()]);
    }
    if table.is_empty() {
        "the tenant has the settings of tenantSettings, and no quota\n".into()
    } else {
        table.to_string()
    }
}

/// Show, change or delete a tenant
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod tenant show acme
  hermod tenant set acme TotalConnections=5000 TotalPersistentSessionSpaceBytes=5GB MaximumQoS=1
  hermod tenant unset acme MaximumQoS
  hermod tenant delete acme")]
pub struct TenantArgs {
    #[command(subcommand)]
    command: TenantCommand,
    #[command(flatten)]
    commit: CommitArgs,
    #[command(flatten)]
    access: Access,
}

#[derive(Debug, Subcommand)]
enum TenantCommand {
    /// Show a tenant's usage, quotas and settings
    Show {
        /// Name of the tenant
        name: String,
    },
    /// Create a tenant, or change its settings or quotas on all nodes
    ///
    /// These values override the configuration files. They apply immediately, except that a lowered queue limit and the
    /// values agreed at CONNECT, such as MaximumQoS, apply the next time a client connects.
    Set {
        /// Name of the tenant
        name: String,
        /// A tenantSettings key and its new value. A quota of 0 means no limit
        #[arg(value_name = "KEY=VALUE", required = true, value_parser = pair)]
        values: Vec<(String, String)>,
    },
    /// Reset settings to their configured values
    Unset {
        /// Name of the tenant
        name: String,
        /// Key previously set with `hermod tenant set`
        #[arg(value_name = "KEY", required = true)]
        keys: Vec<String>,
    },
    /// Disconnect a tenant's clients and delete its sessions, streams, retained messages, users, bans and API tokens
    ///
    /// No wills are published. The tenant stays disabled until you run `hermod tenant unset NAME Enabled`. If the
    /// command is interrupted, run it again to resume.
    Delete {
        /// Name of the tenant
        name: String,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
}

fn pair(text: &str) -> Result<(String, String), &'static str> {
    let (key, value) = text.split_once('=').ok_or("must be a key and its value, such as TotalConnections=5000")?;
    Ok((key.to_owned(), value.to_owned()))
}

impl TenantArgs {
    /// Runs `hermod tenant`.
    ///
    /// # Errors
    /// Fails if the node can't be reached or refuses the request, or if a deletion is not confirmed or can't be
    /// completed.
    pub fn run(&self) -> Result<(), CliError> {
        let node = self.access.node()?.committing(&self.commit);
        let change = |name: &str, changes: Map<String, Value>| {
            let answer = node.put("/api/v1/tenants", &json!({ "name": name, "settings": changes }))?;
            self.access.print(answer, |tenant: Tenant| settings(&tenant))
        };
        match &self.command {
            TenantCommand::Show { name } => self.access.print(node.get(&path_of(name))?, |tenant: Tenant| {
                format!("{}\n{}", usage(std::slice::from_ref(&tenant)), settings(&tenant))
            }),
            TenantCommand::Set { name, values } => {
                let before = node.get("/api/v1/tenants").and_then(read::<Vec<Tenant>>);
                change(name, values.iter().map(|(key, value)| (key.clone(), json!(value))).collect())?;
                before.ok().and_then(|before| creation(name, values, &before)).iter().for_each(output::note);
                Ok(())
            }
            TenantCommand::Unset { name, keys } => {
                change(name, keys.iter().map(|key| (key.clone(), Value::Null)).collect())
            }
            TenantCommand::Delete { name, yes } => self.delete(&node, name, *yes),
        }
    }

    fn delete(&self, node: &Node, name: &str, is_confirmed: bool) -> Result<(), CliError> {
        if !is_confirmed {
            name_last_backup(node);
            if !confirmed(&format!("Delete all data of the tenant {name:?}?"), "--yes")? {
                return output::line("nothing was deleted");
            }
        }
        let (mut all, mut progressed) = (DeletedTenant::default(), Instant::now());
        let mut path = path_of(name);
        loop {
            let answer = node.delete(&path).inspect_err(|error| {
                if matches!(error, CliError::Answered { status: 503, .. } | CliError::Api { .. }) {
                    output::note("The tenant may be disabled and deleted in part. Repeat this command to continue.");
                }
            });
            let step: DeletedTenant = read(answer?)?;
            path = path_of(name) + "?continue=true";
            all.sessions += step.sessions;
            all.streams += step.streams;
            all.retained_messages += step.retained_messages;
            if !step.is_unfinished {
                break;
            } else if step.sessions + step.retained_messages > 0 {
                progressed = Instant::now();
            } else if progressed.elapsed() < STUCK_AFTER {
                std::thread::sleep(TRY_AGAIN);
            } else {
                let why = "the tenant is disabled, but some of its data is left; see `hermod status`, and repeat this command";
                return Err(CliError::Unfinished(why.to_owned()));
            }
        }
        self.access.print(json!(all), |all: DeletedTenant| {
            let (sessions, retained) =
                (count(all.sessions, "session"), count(all.retained_messages, "retained message"));
            let streams = if all.streams > 0 { format!(", {}", count(all.streams, "stream")) } else { String::new() };
            format!("deleted the tenant {} with {sessions}{streams} and {retained}; it stays disabled\n", shown(name))
        })
    }
}

/// Returns the note that a change has created a tenant, unless it was among the `existing` ones.
fn creation(name: &str, values: &[(String, String)], existing: &[Tenant]) -> Option<String> {
    let names = || existing.iter().map(|tenant| tenant.name.as_str());
    let hint = nearest(name, names()).map(|near| {
        // The name may be that of a deleted tenant, which stays enabled without this key.
        if values.iter().any(|(key, _)| key.eq_ignore_ascii_case("Enabled")) {
            return format!("; if you meant {near:?}, run `hermod tenant set {} Enabled=false`", shell(name));
        }
        let keys: String = values.iter().map(|(key, _)| format!(" {key}")).collect();
        format!("; if you meant {near:?}, undo this with `hermod tenant unset {}{keys}`", shell(name))
    });
    names().all(|known| known != name).then(|| format!("created the tenant {name:?}{}", hint.unwrap_or_default()))
}

fn path_of(name: &str) -> String {
    format!("/api/v1/tenants/{}", escape(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_tenant_is_reported_with_a_similar_name() {
        let existing = ["default", "acme"].map(|name| Tenant { name: name.to_owned(), ..Tenant::default() });
        let note = |name| creation(name, &[("MaxBans".to_owned(), "1".to_owned())], &existing);
        let enabled = creation("acem", &[("Enabled".to_owned(), "true".to_owned())], &existing).unwrap();
        assert!(enabled.ends_with("`hermod tenant set acem Enabled=false`"), "{enabled}");
        assert_eq!(note("acme"), None);
        assert_eq!(note("globex").unwrap(), "created the tenant \"globex\"");
        for slip in ["acem", "Acme"] {
            assert!(
                note(slip)
                    .unwrap()
                    .ends_with(&format!("\"acme\", undo this with `hermod tenant unset {slip} MaxBans`")),
                "{slip}"
            );
        }
    }
}
