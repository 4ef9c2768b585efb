//! `hermod bridge`: connects to two brokers as a client, and passes messages on between them.

mod file;
mod suspects;
mod topic_size;
mod way;

use super::node::runtime;
use super::{CliError, output};
use base_types::QoS;
use clap::Args;
pub(crate) use file::BridgeFile;
use file::Broker;
use mqtt_client::{Client, ClientError, Incoming};
use mqtt_codec::{ConnAck, ReasonCode, Version};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, timeout};
use way::Way;

/// Time before the first new attempt to connect. It doubles with each attempt, up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Time limit for sending a DISCONNECT.
const DISCONNECT: Duration = Duration::from_secs(1);

/// Time for which a broker must keep the session of the bridge, in seconds. A shorter one causes a warning.
const SESSION_MIN: u32 = 3600;

/// Number of the local broker in arrays with something for each of the two brokers.
const LOCAL: usize = 0;
/// Number of the remote broker in these arrays.
const REMOTE: usize = 1;
const NAMES: [&str; 2] = ["local", "remote"];

/// Pass messages on between two MQTT brokers
///
/// The bridge connects to both brokers as a client. Messages with QoS 1 wait in its persistent sessions while a
/// connection is down. SIGTERM or Ctrl-C stops it.
#[derive(Args, Debug)]
#[command(after_help = "Example of a file:
  name: hall-7
  local: {url: \"mqtt://127.0.0.1\"}
  remote: {url: \"mqtts://broker.example.org\", username: hall-7, passwordFile: remote.password}
  topics:
    - {topic: sensors/#, direction: out, remotePrefix: hall-7/}
    - {topic: commands/#, direction: in, remotePrefix: hall-7/}")]
pub struct BridgeArgs {
    /// File with the two brokers and the topics (YAML); docs/bridges.md describes it
    file: PathBuf,
}

/// Runs `hermod bridge`, until a signal stops it.
///
/// # Errors
/// Fails if the file has a mistake, or if another bridge with the same name has connected.
pub fn run_bridge(args: &BridgeArgs) -> Result<(), CliError> {
    let bridge = Bridge::new(BridgeFile::read(&args.file)?);
    runtime()?.block_on(bridge.run())
}

/// Connections to the local and the remote broker.
type Clients = [Client; 2];

struct Bridge {
    file: BridgeFile,
    /// Number of the next URL of each broker.
    next: [usize; 2],
    /// Messages from each of the brokers to the other one.
    ways: [Way; 2],
}

/// Lost or refused connection to one of the two brokers.
struct Lost {
    /// Number of the broker: [`LOCAL`] or [`REMOTE`].
    broker: usize,
    error: ClientError,
}

impl Bridge {
    fn new(file: BridgeFile) -> Self {
        let way = |from, to: &Broker| Way::new(from, file.topics_from(from == LOCAL), to.takes_retained());
        Self { ways: [way(LOCAL, &file.remote), way(REMOTE, &file.local)], file, next: [0; 2] }
    }

    async fn run(mut self) -> Result<(), CliError> {
        let listen = |kind| signal(kind).map_err(CliError::io("cannot wait for signals"));
        let (mut terminate, mut interrupt) = (listen(SignalKind::terminate())?, listen(SignalKind::interrupt())?);
        let stop = async {
            tokio::select! {
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
            }
        };
        tokio::pin!(stop);
        let mut pause = PAUSE_MIN;
        loop {
            let began = Instant::now();
            let connected = tokio::select! {
                connected = self.connect() => connected?,
                () = &mut stop => return Ok(()),
            };
            let lost = match connected {
                Ok(mut clients) => {
                    let ended = tokio::select! {
                        lost = self.pass(&mut clients) => Some(lost),
                        () = &mut stop => None,
                    };
                    // The connection that still works ends normally. The other one can't.
                    for client in clients {
                        let _ = timeout(DISCONNECT, client.disconnect()).await;
                    }
                    let Some(lost) = ended else { return Ok(()) };
                    lost
                }
                Err(lost) => lost,
            };
            let Lost { broker, error } = lost;
            let at = self.url(broker).to_owned();
            if matches!(error, ClientError::TakenOver) {
                return Err(CliError::BridgeTakenOver { name: self.file.name, at });
            }
            let has_passed = self.ways.iter().any(Way::has_passed);
            self.ways[broker].reset();
            if self.ways[1 - broker].lost_connection(&error) {
                continue;
            }
            self.next[broker] += 1;
            if has_passed || began.elapsed() > PAUSE_MAX {
                pause = PAUSE_MIN;
            }
            // The advice after the first semicolon is about the options of `hermod pub`.
            let (error, seconds) = (error.to_string(), pause.as_secs());
            let why = error.split("; ").next().unwrap_or_default();
            output::note(format_args!("{} broker at {at}: {why}; trying again in {seconds} s", NAMES[broker]));
            tokio::select! {
                () = sleep(pause) => {}
                () = &mut stop => return Ok(()),
            }
            pause = (pause * 2).min(PAUSE_MAX);
        }
    }

    fn broker(&self, number: usize) -> &Broker {
        if number == LOCAL { &self.file.local } else { &self.file.remote }
    }

    /// Returns the URL of the broker that the next attempt uses.
    fn url(&self, broker: usize) -> &str {
        let urls = self.broker(broker).urls();
        urls.get(self.next[broker] % urls.len().max(1)).map_or("", String::as_str)
    }

    /// Connects to both brokers, first to the remote one: while it can't be reached, the messages wait at the local
    /// one.
    ///
    /// # Errors
    /// The outer error is a mistake in the file, for which another attempt is useless.
    async fn connect(&mut self) -> Result<Result<Clients, Lost>, CliError> {
        let remote = match self.connect_to(REMOTE).await? {
            Ok(client) => client,
            Err(lost) => return Ok(Err(lost)),
        };
        let local = match self.connect_to(LOCAL).await? {
            Ok(client) => client,
            Err(lost) => return Ok(Err(lost)),
        };
        Ok(Ok([local, remote]))
    }

    async fn connect_to(&mut self, broker: usize) -> Result<Result<Client, Lost>, CliError> {
        let mut attempts = self.broker(broker).attempts(self.url(broker), &self.file.name)?;
        // One of the two brokers must know the option No Local, or messages could go in circles.
        attempts.truncate(if broker == LOCAL { 1 } else { usize::MAX });
        let mut error = ClientError::Closed;
        for args in attempts {
            error = match Client::connect(args.options()?).await {
                Ok((client, connack)) => {
                    warn_about_losses(broker, &connack);
                    self.ways[broker].sender_connected(client.version(), connack.session_present);
                    if client.version() < Version::V5 && !args.is_bridge && self.file.has_both_directions() {
                        output::warn(
                            "the remote broker sends the messages of the bridge back, so those with `direction: both` arrive twice",
                        );
                    }
                    return Ok(Ok(client));
                }
                Err(error @ ClientError::Unusable { .. }) => return Err(error.into()),
                Err(error) => error,
            };
            if !may_be_about_version(&error) {
                break;
            }
        }
        Ok(Err(Lost { broker, error }))
    }

    /// Passes messages on until a connection is lost.
    async fn pass(&mut self, clients: &mut Clients) -> Lost {
        let mut is_told = false;
        loop {
            if let Err(lost) = step(clients, &mut self.ways).await {
                return lost;
            }
            if !is_told && self.ways.iter().all(Way::is_ready) {
                output::note(format_args!("the bridge connects {} with {}", self.url(LOCAL), self.url(REMOTE)));
                is_told = true;
            }
        }
    }
}

/// Returns whether a broker may have refused a connection because it does not know its MQTT version.
fn may_be_about_version(error: &ClientError) -> bool {
    use ClientError::{Closed, NotUnderstood, Refused};
    matches!(error, Refused { code: ReasonCode::UnsupportedProtocolVersion, .. } | Closed | NotUnderstood(_))
}

fn warn_about_losses(broker: usize, ConnAck { properties, .. }: &ConnAck) {
    let name = NAMES[broker];
    if let Some(seconds) = properties.session_expiry_interval.filter(|seconds| *seconds < SESSION_MIN) {
        output::warn(format_args!(
            "the {name} broker keeps the session of the bridge for {seconds} s, so a longer outage loses its messages"
        ));
    }
    if properties.maximum_qos == Some(QoS::AtMostOnce) {
        output::warn(format_args!("the {name} broker takes only QoS 0, so messages to it can be lost"));
    }
}

/// Sends the messages for which the brokers have room, and handles one received packet.
async fn step(clients: &mut Clients, ways: &mut [Way; 2]) -> Result<(), Lost> {
    let ([local, remote], [out, back]) = (&mut *clients, &mut *ways);
    out.subscribe(local).await?;
    back.give_way_to(out);
    back.subscribe(remote).await?;
    out.send(local, remote, back.is_quiet()).await?;
    back.send(remote, local, out.is_quiet()).await?;
    // Before MQTT 5.0, a broker may send any number of messages that are not acknowledged.
    let reads_remote = remote.version() == Version::V5 || !back.is_full();
    let (from, incoming) = tokio::select! {
        incoming = local.step() => (LOCAL, incoming),
        incoming = remote.step(), if reads_remote => (REMOTE, incoming),
        () = out.wait_for_held() => return Ok(()),
        () = back.wait_for_held() => return Ok(()),
    };
    let to = 1 - from;
    match incoming.map_err(|error| Lost { broker: from, error })? {
        Incoming::Message(message) => ways[from].add(message, &mut clients[from]).await,
        Incoming::Acknowledged { packet_id, refusal } => ways[to].finish(packet_id, refusal, &mut clients[to]).await,
        Incoming::SubAck(suback) => {
            ways[from].subscribed(&suback);
            Ok(())
        }
        Incoming::UnsubAck | Incoming::Other => Ok(()),
    }
}

#[cfg(test)]
#[path = "bridge_test.rs"]
mod bridge_test;
