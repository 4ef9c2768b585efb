//! `hermod config`: checks or prints the configuration of a node.

use crate::boot::{access_config, tls_files};
use crate::cli::{CliError, ConfigSource, output};
use crate::cluster::check_certificates;
use crate::services::streams::declared;
use clap::{Args, Subcommand};
use hermod_data_path::machine::certificates::trust_warnings;
use management::words::count;
use mqtt_auth::{Access, Anonymous, Users};
use mqtt_transport::{Tls, TlsError};
use node_config::{Loaded, NodeConfig, SslConfig, StoreConfig};

/// Check or print a node's configuration
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod config check --config conf/node.yml
  hermod config print -D mqttServiceConfig.server.tcpListener.port=1884
  HERMOD_log__level=debug hermod config print")]
pub struct ConfigArgs {
    #[command(subcommand)]
    command: ConfigCommand,
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Validate the configuration and the files it refers to, and list all errors
    Check(ConfigSource),
    /// Print the effective configuration as YAML, with the source of each non-default value
    Print(ConfigSource),
}

/// Runs `hermod config`.
///
/// # Errors
/// Fails if the configuration has mistakes, or if a file that is named in it can't be used. A node would then not
/// start.
pub fn run_config(args: &ConfigArgs) -> Result<(), CliError> {
    let (source, print) = match &args.command {
        ConfigCommand::Check(source) => (source, false),
        ConfigCommand::Print(source) => (source, true),
    };
    let loaded = source.load()?;
    for warning in &loaded.warnings {
        output::warn(warning);
    }
    if print {
        return output::print(loaded.print());
    }
    let stores = &loaded.config.state_store;
    route_store_risks(&stores.dist_worker, &stores.inbox_store).for_each(output::warn);
    declared::warnings(&loaded.config).into_iter().for_each(output::warn);
    check_files(&loaded)?;
    lenient_defaults(&loaded.config).into_iter().for_each(output::warn);
    let set = count(loaded.sources.iter().count() as u64, "value");
    output::line(format_args!("the configuration is valid; it sets {set}, and the others have their defaults"))?;
    let config = &loaded.config;
    let enabled = config.mqtt_service.server.listeners().filter(|listener| listener.enable);
    let (own, others): (Vec<_>, Vec<_>) = enabled.partition(|listener| listener.has_own_access());
    if own.is_empty() || !others.is_empty() {
        let clients = anonymous_clients(config.anonymous(), config.allow_anonymous.is_some());
        output::line(format_args!("clients without a user name: {clients}"))?;
    }
    for listener in own {
        let clients = anonymous_clients(config.anonymous_at(listener), listener.allow_anonymous.is_some());
        output::line(format_args!("clients without a user name at {}: {clients}", listener.name()))?;
    }
    Ok(())
}

/// Returns a warning for each setting that protects the route store less than the session store.
fn route_store_risks(dist: &StoreConfig, inbox: &StoreConfig) -> impl Iterator<Item = String> {
    let is_lossy = |store: &StoreConfig| {
        store.balancers().iter().any(|spec| spec.name == "RecoveryBalancer" && spec.options["mode"] != "safe")
    };
    let risks = [
        (dist.voters_per_range < inbox.voters_per_range, "has fewer voters than", "raise its votersPerRange"),
        (is_lossy(dist) && !is_lossy(inbox), "has a lossy RecoveryBalancer, unlike", "set its mode to safe"),
    ];
    risks.into_iter().filter(|(applies, ..)| *applies).map(|(_, risk, remedy)| {
        format!(
            "stateStoreConfig.distWorkerConfig: the route store {risk} the session store, although it holds the users, \
             tokens and bans; {remedy}"
        )
    })
}

/// Reads every file that the configuration names, as a node does when it starts.
pub(super) fn check_files(loaded: &Loaded) -> Result<(), CliError> {
    let config = &loaded.config;
    let mut problems = Vec::new();
    for bridge in &config.bridges.0 {
        problems.extend(bridge.check_files().err().map(|error| format!("bridges.{}: {error}", bridge.name)));
        if let Err(why) = bridge.check_unshared() {
            output::warn(format_args!("bridges.{}: {why}, so it ignores this topic", bridge.name));
        }
    }
    match Access::open(access_config(config)) {
        Ok(access) => access.warnings().into_iter().for_each(output::warn),
        Err(error) => problems.push(error.to_string()),
    }
    for listener in config.mqtt_service.server.listeners().filter(|listener| listener.kind.is_tls()) {
        let names_files = listener.ssl.cert_file.is_some() && listener.ssl.key_file.is_some();
        let Some(error) = names_files.then(|| check_tls(listener.name(), &listener.ssl).err()).flatten() else {
            continue;
        };
        let problem = format!("{}: {error}", listener.name());
        if listener.enable {
            problems.push(problem);
        } else {
            output::warn(format_args!("{problem} (the listener is not enabled)"));
        }
    }
    let api = &config.api_server;
    if api.enable && api.is_tls() {
        problems.extend(
            check_tls("apiServerConfig.sslConfig", &api.ssl)
                .err()
                .map(|error| format!("apiServerConfig.sslConfig: {error}")),
        );
    }
    if let Some(tls) = loaded.cluster.as_ref().and_then(|cluster| cluster.protection.tls.as_ref()) {
        problems.extend(check_certificates(tls).err().map(|error| format!("clusterConfig.tls: {error}")));
    }
    if problems.is_empty() { Ok(()) } else { Err(CliError::Files(problems)) }
}

/// Returns warnings about defaults that expose data in this configuration. Stricter ones would break existing setups.
fn lenient_defaults(config: &NodeConfig) -> Vec<String> {
    let (auth, api, mut warnings) = (&config.auth, &config.api_server, Vec::new());
    let mut exposed = config.mqtt_service.server.listeners().filter(|it| it.enable && !it.hosts.is_loopback());
    if auth.acl_file.is_none() && exposed.any(|listener| listener.auth.acl_file.is_none()) {
        warnings.push(
            "without ACL rules, every client can read the IDs, usernames and addresses of its tenant's other clients; \
             deny subscriptions to $SYS/events/# in auth.aclFile or with `hermod acl set`"
                .to_owned(),
        );
    }
    if api.enable && !api.hosts.is_loopback() && !config.tenants.0.is_empty() {
        warnings.push(
            "tenants that can reach apiServerConfig.httpPort can read /metrics, /cluster and the other public routes \
             without an API token; block these routes in a proxy"
                .to_owned(),
        );
    }
    let renames_ids = config
        .mqtt_service
        .server
        .listeners()
        .any(|it| it.enable && it.auth.user_is_client_id.unwrap_or(auth.user_is_client_id));
    if renames_ids && !auth.renamed_users.is_empty() {
        warnings.push(
            "with userIsClientId, a renamed user gets a new client ID and a new session (auth.renamedUsers); let each \
             device receive its queue before it switches"
                .to_owned(),
        );
    }
    let users = auth.users_file.as_deref().and_then(|file| Users::read(file).ok());
    for rename in
        auth.renamed_users.iter().filter(|it| users.as_ref().is_some_and(|users| users.hash(&it.old).is_some()))
    {
        let (old, new) = (&rename.old, &rename.new);
        warnings.push(format!(
            "user {old:?} can take over the sessions of {new:?} (auth.renamedUsers); remove {old:?} once its devices have \
             switched"
        ));
    }
    warnings
}

/// Loads the TLS files of a port, and warns about flaws in its checks of client certificates.
fn check_tls(port: &str, ssl: &SslConfig) -> Result<(), TlsError> {
    trust_warnings(port, &*Tls::load(tls_files(ssl))?).into_iter().for_each(output::warn);
    Ok(())
}

/// Describes which clients may connect without a user name, and whether `allowAnonymous` says so.
fn anonymous_clients(accepted: Anonymous, is_set: bool) -> &'static str {
    match (accepted, is_set) {
        (Anonymous::Always, _) => "accepted from all addresses",
        (Anonymous::OnlyLocal, _) => "accepted only from this machine",
        (Anonymous::Never, true) => "refused",
        (Anonymous::Never, false) => {
            "refused, because auth.usersFile or auth.providers is set; allowAnonymous can change that"
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use node_config::{Inputs, load};

    #[test]
    fn a_route_store_with_less_protection_than_the_session_store_causes_a_warning() {
        let risks = |defines: &[(&str, &str)]| {
            let defines = defines.iter().map(|(key, value)| (format!("stateStoreConfig.{key}"), (*value).to_owned()));
            let stores = load(&Inputs { defines: defines.collect(), ..Inputs::default() }).unwrap().config.state_store;
            route_store_risks(&stores.dist_worker, &stores.inbox_store).collect::<String>()
        };
        let (dist, inbox) = ("distWorkerConfig.balanceConfig.balancers", "inboxStoreConfig.balanceConfig.balancers");
        assert_eq!(risks(&[]), "");
        assert!(risks(&[("inboxStoreConfig.votersPerRange", "5")]).contains("fewer voters"));
        assert!(risks(&[(dist, "RecoveryBalancer")]).contains("lossy"));
        assert_eq!(risks(&[(dist, "RecoveryBalancer"), (inbox, "RecoveryBalancer")]), "");
        assert_eq!(risks(&[(dist, "[RecoveryBalancer: {mode: safe}]")]), "");
    }
}
