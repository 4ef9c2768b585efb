//! `hermod ban` and `hermod token`: bans of clients, and tokens of operators.

use super::table::{Table, shown};
use super::{InTenant, escape, output, path, read};
use crate::node::{CommitArgs, Node};
use crate::{CliError, amount};
use base_types::units;
use clap::{Args, Subcommand, ValueEnum};
use management::model::{BanKind, Banned, ListedBan, NewToken, Token};
use management::words::{exists_in, moment, now_millis};
use serde_json::{Value, json};

/// Ban clients, users or IP addresses from the whole cluster
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod ban add client pump-17 --for 1h --why 'floods site/north'
  hermod ban list
  hermod ban remove client pump-17")]
pub struct BanArgs {
    #[command(subcommand)]
    command: BanCommand,
    #[command(flatten)]
    commit: CommitArgs,
    #[command(flatten)]
    access: InTenant,
}

#[derive(Debug, Subcommand)]
enum BanCommand {
    /// List active bans. Covers all tenants unless --tenant is given
    List,
    /// Ban a client, user or address, and disconnect all matching clients. Replaces an existing ban
    Add {
        /// Kind of ban: client (by client id), user (by username) or address (by IP address)
        kind: Kind,
        /// Client id, username or IP address
        value: String,
        /// Duration of the ban, such as 30s, 15m, 12h or 7d. Default: until the ban is removed
        #[arg(long = "for", value_name = "TIME", value_parser = millis)]
        lasts: Option<u64>,
        /// Reason, as a note for other operators
        #[arg(long, default_value = "")]
        why: String,
    },
    /// Remove a ban
    Remove {
        /// Kind of ban: client (by client id), user (by username) or address (by IP address)
        kind: Kind,
        /// Client id, username or IP address
        value: String,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Kind {
    Client,
    User,
    Address,
}

impl From<Kind> for BanKind {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::Client => Self::Client,
            Kind::User => Self::User,
            Kind::Address => Self::Address,
        }
    }
}

/// Converts a duration such as `15m` to milliseconds.
fn millis(text: &str) -> Result<u64, String> {
    amount::positive(units::millis(text))
}

fn end(until: Option<u64>) -> String {
    until.map_or_else(|| "never".to_owned(), |until| moment(until, now_millis()))
}

/// Adds a ban or token with a duration in milliseconds.
fn add(node: &Node, path: &str, mut body: Value, duration: Option<u64>) -> Result<Value, CliError> {
    let Some(duration) = duration else { return node.post(path, &body) };
    let mut timed = body.clone();
    timed["durationMillis"] = duration.into();
    match node.post(path, &timed) {
        // Nodes of release 0.3.0 accept only the end, so this machine's clock decides.
        Err(CliError::Answered { why, .. }) if why.contains("unknown field `durationMillis`") => {
            body["untilMillis"] = now_millis().saturating_add(duration).into();
            node.post(path, &body)
        }
        answer => answer,
    }
}

impl BanArgs {
    /// Runs `hermod ban`.
    ///
    /// # Errors
    /// Fails if the node can't be reached or refuses the request.
    pub fn run(&self) -> Result<(), CliError> {
        let node = self.access.node()?.committing(&self.commit);
        match &self.command {
            BanCommand::List => self.access.print(node.get("/api/v1/bans?allTenants=true")?, |bans: Vec<ListedBan>| {
                let mut table = Table::new(["tenant", "kind", "value", "ends (UTC)", "by", "why"]);
                for ListedBan { tenant, ban } in bans {
                    table.row([
                        tenant.unwrap_or_default(),
                        ban.kind.name().to_owned(),
                        ban.value,
                        end(ban.until_millis),
                        ban.by,
                        ban.why,
                    ]);
                }
                table.hide_unused_tenants();
                if table.is_empty() { "there are no bans\n".to_owned() } else { table.to_string() }
            }),
            BanCommand::Add { kind, value, lasts, why } => {
                let kind = BanKind::from(*kind);
                let ban = json!({ "kind": kind, "value": value, "why": why });
                let Banned { clients, other_tenants, replaced, until_millis, .. } =
                    read(add(&node, "/api/v1/bans", ban, *lasts)?)?;
                output::line(format_args!("the {} {} is banned", kind.name(), shown(value)))?;
                if let Some(old) = replaced {
                    let why = if old.why.is_empty() { String::new() } else { format!(": {}", shown(&old.why)) };
                    let what = format!("{} by {}{why}", old.describe(), shown(&old.by));
                    if old.outlasts(until_millis) {
                        output::warn(format_args!("this shortens {what}"));
                    } else {
                        output::line(format_args!("this replaces {what}"))?;
                    }
                }
                if clients == Some(0) || !other_tenants.is_empty() {
                    let there = shown(&exists_in(&other_tenants));
                    output::warn(format_args!(
                        "no connected client is known as the {} {}{there}",
                        kind.name(),
                        shown(value)
                    ));
                }
                Ok(())
            }
            BanCommand::Remove { kind, value } => {
                let kind = BanKind::from(*kind).name();
                node.delete(&path("/bans", &[("kind", Some(kind)), ("value", Some(value))]))?;
                output::line(format_args!("the {kind} {} is no longer banned", shown(value)))
            }
        }
    }
}

/// Manage API tokens for the HTTP API and the dashboard
///
/// Tokens are valid on all nodes, which store only their hashes. A token created with --tenant is limited to that
/// tenant's clients, messages, bans, users and tokens.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod token add wall-display --role view
  hermod token add night-shift --role operate --for 12h
  hermod token add eve --role administer --tenant acme
  hermod token list")]
pub struct TokenArgs {
    #[command(subcommand)]
    command: TokenCommand,
    #[command(flatten)]
    commit: CommitArgs,
    #[command(flatten)]
    access: InTenant,
}

#[derive(Debug, Subcommand)]
enum TokenCommand {
    /// List valid tokens. Covers all tenants unless --tenant is given
    List,
    /// Create and print a token, replacing any existing token with the same name
    Add {
        /// Token name, as it appears in the audit log
        name: String,
        /// Permissions. `view`: read only. `operate`: also manage clients and messages. `administer`: also change the
        /// cluster
        #[arg(long, value_parser = ["view", "operate", "administer"])]
        role: String,
        /// Time until the token expires, such as 30s, 15m, 12h or 7d. Default: never
        #[arg(long = "for", value_name = "TIME", value_parser = millis)]
        lasts: Option<u64>,
    },
    /// Remove a token
    Remove {
        /// Name of the token
        name: String,
    },
}

impl TokenArgs {
    /// Runs `hermod token`.
    ///
    /// # Errors
    /// Fails if the node can't be reached or refuses the request.
    pub fn run(&self) -> Result<(), CliError> {
        let node = self.access.node_for("/api/v1/tokens")?.committing(&self.commit);
        match &self.command {
            TokenCommand::List => self.access.print(node.get("/api/v1/tokens")?, |tokens: Vec<Token>| {
                let mut table = Table::new(["tenant", "name", "role", "ends (UTC)"]);
                tokens
                    .into_iter()
                    .for_each(|it| table.row([it.tenant.unwrap_or_default(), it.name, it.role, end(it.until_millis)]));
                table.hide_unused_tenants();
                if table.is_empty() { "there are no tokens\n".to_owned() } else { table.to_string() }
            }),
            TokenCommand::Add { name, role, lasts } => {
                let (name, role, tenant) = (name.clone(), role.clone(), self.access.tenant.clone());
                let token = Token { name, role, until_millis: None, duration_millis: None, tenant };
                let made: NewToken = read(add(&node, "/api/v1/tokens", json!(token), *lasts)?)?;
                output::line(made.token)
            }
            TokenCommand::Remove { name } => {
                node.delete(&format!("/api/v1/tokens/{}", escape(name)))?;
                output::line(format_args!("the token {} was removed", shown(name)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::millis;

    #[test]
    fn a_time_has_a_number_and_a_unit() {
        assert_eq!(["30s", "15m", "1d12h"].map(millis), [Ok(30_000), Ok(900_000), Ok(129_600_000)]);
        for wrong in ["", "5", "m", "0s", "-1h", "99999999999999999999d", "5ü"] {
            assert!(millis(wrong).is_err(), "{wrong:?}");
        }
    }
}
