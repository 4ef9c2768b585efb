//! `hermod bridge`: connects to two brokers as a client, and passes messages on between them.

use super::node::runtime;
use super::{CliError, output};
use clap::Args;
use mqtt_bridge::{Bridge, BridgeError, BridgeFile, Report};
use std::path::PathBuf;
use tokio::signal::unix::{SignalKind, signal};

/// Forward messages between two MQTT brokers
///
/// The bridge connects to both brokers as a client. While a connection is down, QoS 1 messages are queued in its
/// persistent sessions. Stop it with SIGTERM or Ctrl-C. To run a bridge inside the cluster instead, use `hermod
/// bridges`.
#[derive(Args, Debug)]
#[command(after_help = "Example file:
  name: hall-7
  local: {url: \"mqtt://127.0.0.1\"}
  remote: {url: \"mqtts://broker.example.org\", username: hall-7, passwordFile: remote.password}
  topics:
    - {topic: sensors/#, direction: out, remotePrefix: hall-7/}
    - {topic: commands/#, direction: in, remotePrefix: hall-7/}")]
pub struct BridgeArgs {
    /// YAML file that defines the two brokers and the topics (see docs/bridges.md)
    file: PathBuf,
}

/// Runs `hermod bridge`, until a signal stops it.
///
/// # Errors
/// Fails if the file has a mistake, or if another bridge with the same name has connected.
pub fn run_bridge(args: &BridgeArgs) -> Result<(), CliError> {
    let bridge = Bridge::between(BridgeFile::read(&args.file).map_err(CliError::Bridge)?, |report| match report {
        Report::Connected(text) => output::note(text),
        Report::Lost { why, pause } => output::note(format_args!("{why}; trying again in {} s", pause.as_secs())),
        Report::Blocked(text) | Report::Warning(text) | Report::LeftOut(Some(text)) => output::warn(text),
        Report::LeftOut(None) | Report::Incident(_) => {}
    });
    runtime()?.block_on(async {
        let listen = |kind| signal(kind).map_err(CliError::io("cannot wait for signals"));
        let (mut terminate, mut interrupt) = (listen(SignalKind::terminate())?, listen(SignalKind::interrupt())?);
        let stop = async {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        };
        bridge.run(Box::pin(stop)).await.map_err(|error| match error {
            BridgeError::Unusable(why) => CliError::File(why),
            BridgeError::TakenOver { name, at } => CliError::BridgeTakenOver { name, at },
        })
    })
}
