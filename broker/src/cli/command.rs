//! Command line: parses the arguments, runs the command, and returns its exit code.

use crate::cli;
use crate::cli::start;
use crate::events::Receivers;
use crate::login;
use base_kv_balance::Registry;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

/// A highly available MQTT broker cluster in one binary
#[derive(Debug, Parser)]
#[command(name = "hermod", version = crate::VERSION, after_help = "`hermod start` runs a node, and `hermod init` sets up a cluster. Each command has its own --help.")]
pub(super) struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Init(cli::InitArgs),
    Start(start::StartArgs),
    Status(cli::StatusArgs),
    Health(cli::HealthArgs),
    Evict(cli::EvictArgs),
    Recover(cli::RecoverArgs),
    Archive(cli::ArchiveArgs),
    Backup(cli::BackupArgs),
    Restore(cli::RestoreArgs),
    Balancer(cli::BalancerArgs),
    Clients(cli::ClientsArgs),
    Client(cli::ClientArgs),
    Sessions(cli::SessionsArgs),
    Subscriptions(cli::SubscriptionsArgs),
    Retained(cli::RetainedArgs),
    Stream(cli::StreamArgs),
    Events(cli::EventsArgs),
    Trace(cli::TraceArgs),
    Top(cli::TopArgs),
    Acl(cli::AclArgs),
    Ban(cli::BanArgs),
    Token(cli::TokenArgs),
    CanStop(cli::CanStopArgs),
    Tenants(cli::TenantsArgs),
    Tenant(cli::TenantArgs),
    Drain(cli::DrainArgs),
    Rebalance(cli::RebalanceArgs),
    Region(cli::RegionArgs),
    Bridges(cli::BridgesArgs),
    UpgradeCheck(cli::UpgradeCheckArgs),
    Support(cli::SupportArgs),
    Config(cli::ConfigArgs),
    Import(cli::ImportArgs),
    Bridge(cli::BridgeArgs),
    User(cli::UserArgs),
    Pub(cli::PubArgs),
    Sub(cli::SubArgs),
    Bench(cli::BenchArgs),
    Completions(cli::CompletionsArgs),
    Manual(cli::ManualArgs),
}

/// Parses the arguments of the program. If a file or topic lacks its option, as in `hermod start node.yml`, the error
/// names the option.
fn parse(args: Vec<OsString>) -> Result<Cli, clap::Error> {
    let is_about_topics = args.get(1).is_some_and(|command| command == "pub" || command == "sub");
    let matches = super::help::in_groups(Cli::command()).try_get_matches_from(args);
    matches.and_then(|matches| Cli::from_arg_matches(&matches)).map_err(|mut error| {
        let value = match error.get(ContextKind::InvalidArg) {
            Some(ContextValue::String(value)) if error.kind() == ErrorKind::UnknownArgument => value,
            _ => return error,
        };
        let is_file = Path::new(value).extension().is_some_and(|extension| extension == "yml" || extension == "yaml");
        let option = match (is_about_topics, is_file) {
            _ if value.starts_with('-') => return error,
            (true, false) => "--topic",
            (false, true) => "--config",
            _ => return error,
        };
        let tip = format!("write {option} '{value}'");
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        error
    })
}

/// Parts that a program can add to Hermod, so that the configuration can name them.
#[derive(Clone, Debug)]
pub struct Extensions {
    /// Balancers, which place the replicas.
    pub balancers: Registry,
    /// Providers of authentication.
    pub providers: login::Registry,
    /// Functions that get the events of the node.
    pub receivers: Receivers,
}

impl Default for Extensions {
    /// Returns the parts of the program `hermod`.
    fn default() -> Self {
        Self {
            balancers: Registry::standard(),
            providers: login::Registry::standard(),
            receivers: Receivers::default(),
        }
    }
}

impl From<Registry> for Extensions {
    fn from(balancers: Registry) -> Self {
        Self { balancers, ..Self::default() }
    }
}

impl From<login::Registry> for Extensions {
    fn from(providers: login::Registry) -> Self {
        Self { providers, ..Self::default() }
    }
}

/// Runs the program `hermod`. Its configuration can name any of the given balancers and providers of authentication. A
/// program with parts of its own calls this function from its `main`, with a registry or with [`Extensions`].
///
/// The exit code is 0 after a success, 1 after an error, and 2 for a wrong argument, or if `status`, `recover`,
/// `can-stop`, `upgrade-check`, `bench` or `balancer test` has found a problem.
///
/// ```no_run
/// use hermod::balancer::Registry;
///
/// fn main() -> std::process::ExitCode {
///     hermod::run(Registry::standard())
/// }
/// ```
pub fn run(extensions: impl Into<Extensions>) -> ExitCode {
    let Extensions { balancers, providers, receivers } = extensions.into();
    balancers.install();
    providers.install();
    receivers.install();
    let args = parse(std::env::args_os().collect()).unwrap_or_else(|error| error.exit());
    let result = match args.command {
        Command::Init(args) => args.run(super::config::check_files),
        Command::Start(args) => start::run(&args),
        Command::Status(args) => match cli::run_status(&args) {
            Ok(false) => return ExitCode::from(2),
            result => result.map(|_| ()),
        },
        Command::Health(args) => args.run(),
        Command::Recover(args) => match cli::run_recover(&args) {
            Ok(false) => return ExitCode::from(2),
            result => result.map(|_| ()),
        },
        Command::Archive(args) => cli::run_archive(&args),
        Command::Backup(args) => args.run(),
        Command::Restore(args) => args.run(),
        Command::Balancer(args) => match cli::run_balancer(&args) {
            Ok(false) => return ExitCode::from(2),
            result => result.map(|_| ()),
        },
        Command::Evict(args) => cli::run_evict(&args),
        Command::Clients(args) => args.run(),
        Command::Client(args) => args.run(),
        Command::Sessions(args) => args.run(),
        Command::Subscriptions(args) => args.run(),
        Command::Retained(args) => args.run(),
        Command::Stream(args) => args.run(),
        Command::Events(args) => args.run(),
        Command::Trace(args) => args.run(),
        Command::Top(args) => args.run(),
        Command::Acl(args) => args.run(),
        Command::Ban(args) => args.run(),
        Command::Token(args) => args.run(),
        Command::CanStop(args) => match args.run() {
            Ok(false) => return ExitCode::from(2),
            result => result.map(|_| ()),
        },
        Command::Drain(args) => match args.run() {
            Ok(false) => return ExitCode::from(2),
            result => result.map(|_| ()),
        },
        Command::Tenants(args) => args.run(),
        Command::Tenant(args) => args.run(),
        Command::Rebalance(args) => args.run(),
        Command::Region(args) => args.run(),
        Command::Bridges(args) => args.run(),
        Command::UpgradeCheck(args) => match args.run() {
            Ok(false) => return ExitCode::from(2),
            result => result.map(|_| ()),
        },
        Command::Support(args) => args.run(),
        Command::Completions(args) => args.run(&mut Cli::command()),
        Command::Manual(args) => args.run(Cli::command()),
        Command::Config(args) => cli::run_config(&args),
        Command::Import(args) => cli::run_import(&args),
        Command::Bridge(args) => cli::run_bridge(&args),
        Command::User(args) => cli::run_user(&args),
        Command::Pub(args) => cli::run_pub(&args),
        Command::Sub(args) => cli::run_sub(&args),
        Command::Bench(args) => match args.run() {
            Ok(false) => return ExitCode::from(2),
            result => result.map(|_| ()),
        },
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // If nobody can read the message, the exit code still shows the failure.
            let _ = writeln!(std::io::stderr(), "hermod: {error}");
            ExitCode::from(error.exit_code())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_argument_without_its_option_is_explained() {
        for (line, tip) in [
            ("hermod start node.yml", "tip: write --config 'node.yml'"),
            ("hermod config check /etc/node.yaml", "tip: write --config '/etc/node.yaml'"),
            ("hermod sub home/#", "tip: write --topic 'home/#'"),
            // Here, -c has the same meaning as in mosquitto_sub.
            ("hermod sub -c node.yml", ""),
            ("hermod status node", ""),
        ] {
            let error = parse(line.split(' ').map(OsString::from).collect()).unwrap_err().to_string();
            assert!(error.contains(tip) && error.contains("tip: ") != tip.is_empty(), "{error}");
        }
    }
}
