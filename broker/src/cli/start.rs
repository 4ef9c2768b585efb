//! Runs the command `hermod start`: reads the configuration, starts a node, and stops it on a signal.

use crate::boot;
use crate::boot::{Running, StartError};
use crate::cli::{CliError, ConfigSource};
use crate::operators::readiness::{Failure, FailureKind};
use base_task::Supervisor;
use mqtt_auth::Anonymous;
use node_config::{NodeConfig, TOKEN_FILE};
use rustix::fs::Mode;
use sd_notify::NotifyState;
use std::io::Write;
use std::net::Ipv4Addr;
use std::time::Duration;
use telemetry::{LogConfig, init_logs};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::{info, warn};

/// Run a node
///
/// By default, the node accepts only local clients: MQTT on 127.0.0.1:1883, MQTT over WebSocket on 127.0.0.1:8080/mqtt,
/// and HTTP on 127.0.0.1:8091. It stores its data in ./data. Stop it with SIGTERM or Ctrl-C. SIGHUP reloads its
/// configuration, and logs which changed keys need a restart.
#[derive(Debug, clap::Args)]
pub struct StartArgs {
    #[command(flatten)]
    source: ConfigSource,
    /// Under systemd, exit with code 4 instead of 3 after an eviction, so that the node stays out of the cluster
    #[arg(long)]
    no_rejoin: bool,
}

/// Starts a node, and returns after SIGTERM or SIGINT has stopped it.
///
/// # Errors
/// Fails if the configuration is invalid, or if the node can't start.
pub fn run(args: &StartArgs) -> Result<(), CliError> {
    check_processor()?;
    // With `docker run --init`, the first process only waits for this one. It may adopt an orphan later.
    let is_container = std::process::id() == 1 || std::os::unix::process::parent_id() == 1;
    let exits = move |kind| exits(kind, is_container);
    // The files of the node contain messages and hashes of tokens, so only its own user may read them.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let supervisor = Supervisor::install();
    let loaded = args.source.load()?;
    let config = &loaded.config;
    let logs = init_logs(&LogConfig { filter: boot::log_filter(&config.log.level), format: config.log.format })
        .map_err(|error| CliError::Start(error.to_string()))?;
    for warning in &loaded.warnings {
        warn!("{warning}");
    }
    if loaded.cluster.is_some() {
        for count in loaded.voter_counts() {
            // `count` is a text such as `each range of store dist has at most 3 voters (default)`.
            info!("{count}");
        }
    }
    for (key, source) in loaded.sources.iter() {
        info!(key, %source, "the setting {key} comes from {source}");
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(boot::range_threads(config.mqtt_service.server.worker_threads))
        .thread_name("ranges")
        .enable_all()
        .build()
        .map_err(|error| CliError::Start(StartError::Thread(error).to_string()))?;
    let result = runtime.block_on(async {
        let mut running = tokio::select! {
            started = boot::start(&loaded, args.source.inputs(), logs.clone(), supervisor) => started.map_err(|error| error.to_string()),
            failure = supervisor.failed() => Err(failure.to_string()),
        }
        .map_err(CliError::Start)?;
        let mut signals = StopSignals::listen().map_err(|error| CliError::Start(error.to_string()))?;
        let failed = running.failure(exits);
        tokio::pin!(failed);
        let mut ended = tokio::select! {
            serving = running.serve() => {
                greet(config, &running, &serving);
                notify_systemd(NotifyState::Ready);
                None
            }
            () = signals.next() => Some(Ok(())),
            failure = &mut failed => Some(Err(failure)),
        };
        if ended.is_none() {
            base_task::critical("systemd watchdog").long_lived().spawn(feed_watchdog());
            ended = tokio::select! {
                () = signals.next() => Some(Ok(())),
                failure = &mut failed => Some(Err(failure)),
            };
        }
        notify_systemd(NotifyState::Stopping);
        running.stop(signals.next()).await;
        if matches!(&ended, Some(Err(failure)) if !exits(failure.kind)) {
            signals.next().await;
        }
        match ended {
            Some(Err(Failure { why, kind })) => Err(match kind {
                FailureKind::Evicted if args.no_rejoin => CliError::Excluded(why),
                FailureKind::Duplicate => CliError::Excluded(why),
                FailureKind::Internal | FailureKind::Evicted => CliError::NeedsRestart(why),
            }),
            _ => Ok(()),
        }
    });
    runtime.shutdown_timeout(Duration::from_secs(1));
    logs.flush(Duration::from_millis(200));
    result
}

/// Returns whether the process exits after a failure, so that its supervisor can act. Otherwise it keeps running, and
/// `/health` shows the cause. A container runtime ignores exit codes, so it would restart an excluded node too.
fn exits(kind: FailureKind, is_container: bool) -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some() || is_container && kind == FailureKind::Internal
}

/// Reports the state of the node to systemd (`Type=notify`). Does nothing without systemd.
fn notify_systemd(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        warn!(%error, "this node can't report its state to systemd, which may restart it; check `NotifyAccess` of the unit");
    }
}

/// Reports regularly to systemd that this process works, if its unit has `WatchdogSec=`. systemd restarts a process
/// that does not.
async fn feed_watchdog() {
    let Some(timeout) = sd_notify::watchdog_enabled() else { return };
    loop {
        notify_systemd(NotifyState::Watchdog);
        tokio::time::sleep(timeout / 3).await;
    }
}

/// Refuses processors without the instructions for which RocksDB is compiled (`base-kv/bindgen`). The node would crash
/// on them.
fn check_processor() -> Result<(), CliError> {
    #[cfg(target_arch = "x86_64")]
    if !is_x86_feature_detected!("sse4.2") || !is_x86_feature_detected!("pclmulqdq") {
        let missing = "this processor lacks SSE 4.2 or PCLMUL, which hermod needs; use a machine from 2010 or later, or \
                       enable them in the virtual machine";
        return Err(CliError::Start(missing.to_owned()));
    }
    Ok(())
}

/// Prints the addresses of the node, and commands for a first test.
fn greet(config: &NodeConfig, running: &Running, serving: &[String]) {
    let mut text = format!("hermod {} serves\n", crate::VERSION);
    for at in serving {
        text.push_str(&format!("  {at}\n"));
    }
    if let Some(at) = running.api_at {
        let scheme = if config.api_server.is_tls() { "https" } else { "http" };
        text.push_str(&format!("  {scheme}://{at}/health /ready /metrics\n"));
        let token = config.data_dir.join(TOKEN_FILE);
        text.push_str(&format!("dashboard: {scheme}://{at}/ (token for other users: {})\n", token.display()));
    }
    text.push_str(&format!("data: {}\n", config.data_dir.display()));
    if let Some(at) = running.plain_at {
        // `hermod pub` and `hermod sub` connect to 127.0.0.1 by default.
        let is_default = at.ip() == Ipv4Addr::LOCALHOST || at.ip().is_unspecified();
        let host = if is_default { String::new() } else { format!("-h {} ", at.ip()) };
        let user = if config.anonymous() == Anonymous::Never { " -u USER -P PASSWORD" } else { "" };
        let to = format!("{host}-p {}{user}", at.port());
        // The program may not be on the PATH, so the commands contain the path with which it was started.
        let me = std::env::args().next().unwrap_or_else(|| "hermod".to_owned());
        let publish = format!("{me} pub {to} -t hello/world -m hi");
        text.push_str(&format!("try:  {me} sub {to} -t 'hello/#' -v    and    {publish}\n"));
    }
    // A closed standard output must not stop the node.
    let _ = std::io::stdout().write_all(text.as_bytes());
}

/// Receives SIGTERM and SIGINT. Signals that arrive while nothing waits for them are kept.
struct StopSignals {
    terminate: Signal,
    interrupt: Signal,
}

impl StopSignals {
    fn listen() -> std::io::Result<Self> {
        Ok(Self { terminate: signal(SignalKind::terminate())?, interrupt: signal(SignalKind::interrupt())? })
    }

    async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
        info!("this node received a signal to stop: it disconnects its clients and writes its data to the disk");
    }
}
