//! Keeps the connections of a bridge to both brokers, and lets the messages pass.

use crate::broker::{Broker, connect};
use crate::file::{BridgeFile, Definition, Topics};
use crate::way::Way;
use base_types::{ClientId, QoS};
use mqtt_client::{Client, ClientError, Incoming, Options};
use mqtt_codec::{ConnAck, ReasonCode, Version};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};

/// A boxed future is compiled in this crate, and not in the unoptimized ones that await it in the `quick` profile.
type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Time before the first new attempt to connect. It doubles with each attempt, up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Longest time between two attempts of a bridge in a node.
const PAUSE_IN_NODE_MAX: Duration = Duration::from_secs(4);
/// Time limit for sending a DISCONNECT.
const DISCONNECT: Duration = Duration::from_secs(1);

/// Time for which a broker must keep the session of the bridge, in seconds. A shorter one causes a warning.
const SESSION_MIN: u32 = 3600;

/// Number of the local broker in arrays with something for each of the two brokers.
pub(crate) const LOCAL: usize = 0;
/// Number of the remote broker in these arrays.
pub(crate) const REMOTE: usize = 1;
pub(crate) const NAMES: [&str; 2] = ["local", "remote"];

/// Change in the state of a bridge, as text for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Report {
    /// Messages pass in both directions.
    Connected(String),
    /// A connection is lost or refused, and the bridge tries again.
    Lost {
        /// Broker and cause.
        why: String,
        /// Time until the next attempt.
        pause: Duration,
    },
    /// Messages are lost, or can be lost.
    Warning(String),
    /// One message is not passed on. The text is missing if many such messages would fill the log.
    LeftOut(Option<String>),
}

pub(crate) type Reporter = Arc<dyn Fn(Report) + Send + Sync>;

/// Opens a connection to the node in which a bridge runs.
pub type Pipe = Box<dyn Fn() -> io::Result<UnixStream> + Send + Sync>;

/// Reason why a bridge has ended.
#[derive(Debug, thiserror::Error)]
pub enum BridgeError {
    /// A file with a password or certificate can't be used.
    #[error("{0}")]
    Unusable(String),
    /// Another client has connected with the same client id.
    #[error("another client with the id of the bridge {name:?} has connected to {at}")]
    TakenOver {
        /// Name of the bridge.
        name: String,
        /// URL of the broker.
        at: String,
    },
}

/// Connections to the local and the remote broker.
type Clients = [Client; 2];

enum Local {
    Broker(Box<Broker>),
    /// The node in which the bridge runs, and the client id there.
    Node(Pipe, ClientId),
}

/// Bridge between two brokers.
pub struct Bridge {
    name: String,
    local: Local,
    remote: Broker,
    has_both_directions: bool,
    /// Number of the next URL of each broker.
    next: [usize; 2],
    /// Time until the next attempt to connect.
    pause: Duration,
    /// Messages from each of the brokers to the other one.
    ways: [Way; 2],
    report: Reporter,
}

/// Lost or refused connection to one of the two brokers.
pub(crate) struct Lost {
    /// Number of the broker: [`LOCAL`] or [`REMOTE`].
    pub(crate) broker: usize,
    pub(crate) error: ClientError,
}

/// Result of an attempt to connect. Another attempt is useless after the outer error.
type Attempt<T> = Result<Result<T, Lost>, BridgeError>;

/// Connection with its CONNACK, and whether the client has said that it is a bridge.
type Greeted = (Client, ConnAck, bool);

impl Bridge {
    /// Creates a bridge between the two brokers of a file.
    pub fn between(file: BridgeFile, report: impl Fn(Report) + Send + Sync + 'static) -> Self {
        Self::new(file.name, Local::Broker(Box::new(file.local)), file.remote, &file.topics, Arc::new(report))
    }

    /// Creates a bridge that runs in a node.
    pub fn in_node(definition: Definition, pipe: Pipe, report: impl Fn(Report) + Send + Sync + 'static) -> Self {
        let Definition { name, session, remote, topics, .. } = definition;
        Self::new(name, Local::Node(pipe, session.client), remote, &topics, Arc::new(report))
    }

    fn new(name: String, local: Local, remote: Broker, topics: &Topics, report: Reporter) -> Self {
        let way = |from, retains| Way::new(from, topics.passed_from(from == LOCAL), retains, Arc::clone(&report));
        let local_retains = !matches!(&local, Local::Broker(local) if !local.takes_retained());
        let (ways, has_both_directions) =
            ([way(LOCAL, remote.takes_retained()), way(REMOTE, local_retains)], topics.has_both_directions());
        Self { name, local, remote, has_both_directions, next: [0; 2], pause: PAUSE_MIN, ways, report }
    }

    /// Lets the bridge end those of the `subscriptions` of its local session that its topics no longer have.
    #[must_use]
    pub fn with_subscriptions(mut self, subscriptions: impl IntoIterator<Item = String>) -> Self {
        self.ways[LOCAL].found_subscriptions(subscriptions);
        self
    }

    /// Passes messages on, and connects again after each failure, until `stop` completes.
    ///
    /// # Errors
    /// Fails if a file can't be used, or if another bridge with the same name has connected.
    pub fn run(self, stop: Boxed<'_, ()>) -> Boxed<'_, Result<(), BridgeError>> {
        Box::pin(self.run_until(stop))
    }

    async fn run_until(mut self, mut stop: Boxed<'_, ()>) -> Result<(), BridgeError> {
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
            if matches!(lost.error, ClientError::TakenOver) {
                return Err(BridgeError::TakenOver { at: self.url(lost.broker).to_owned(), name: self.name });
            }
            if self.ways.iter().any(Way::has_passed) || began.elapsed() > PAUSE_MAX {
                self.pause = PAUSE_MIN;
            }
            self.ways[lost.broker].reset();
            if !self.ways[1 - lost.broker].lost_connection(&lost.error) {
                tokio::select! {
                    () = sleep(self.report_loss(&lost)) => {}
                    () = &mut stop => return Ok(()),
                }
            }
        }
    }

    /// Reports a lost or refused connection, and returns the time until the next attempt, which uses the next URL.
    fn report_loss(&mut self, Lost { broker, error }: &Lost) -> Duration {
        // The advice after the first semicolon is about the options of `hermod pub`.
        let (error, pause) = (error.to_string(), self.pause);
        let why = format!(
            "{} broker at {}: {}",
            NAMES[*broker],
            self.url(*broker),
            error.split("; ").next().unwrap_or_default()
        );
        (self.report)(Report::Lost { why, pause });
        self.next[*broker] += 1;
        self.pause = (pause * 2).min(if matches!(self.local, Local::Node(..)) { PAUSE_IN_NODE_MAX } else { PAUSE_MAX });
        pause
    }

    /// Returns the URL of the broker that the next attempt uses.
    fn url(&self, broker: usize) -> &str {
        let urls = match &self.local {
            _ if broker == REMOTE => self.remote.urls(),
            Local::Broker(local) => local.urls(),
            Local::Node(..) => return "this node",
        };
        urls.get(self.next[broker] % urls.len().max(1)).map_or("", String::as_str)
    }

    fn attempts(&self, number: usize, broker: &Broker) -> Result<Vec<Options>, BridgeError> {
        broker.attempts(self.url(number), &self.name).map_err(BridgeError::Unusable)
    }

    /// Connects to both brokers. While the remote one can't be reached, the messages wait at the local one.
    async fn connect(&mut self) -> Attempt<Clients> {
        let mut attempts = match &self.local {
            Local::Broker(local) => self.attempts(LOCAL, local)?,
            Local::Node(pipe, id) => {
                let (pipe, connect) = (pipe(), connect(id.as_str(), Version::V5, false));
                return match async { Client::over(pipe?, connect).await }.await {
                    Ok((client, connack)) => {
                        self.ways[LOCAL].sender_connected(Version::V5, connack.session_present);
                        self.wait_for_remote(client).await
                    }
                    Err(error) => Ok(Err(Lost { broker: LOCAL, error })),
                };
            }
        };
        let remote = match dial(REMOTE, self.attempts(REMOTE, &self.remote)?).await? {
            Ok(remote) => self.connected(REMOTE, remote),
            Err(lost) => return Ok(Err(lost)),
        };
        // One of the two brokers must know the option No Local, or messages could go in circles.
        attempts.truncate(1);
        Ok(dial(LOCAL, attempts).await?.map(|local| [self.connected(LOCAL, local), remote]))
    }

    /// Connects to the remote broker as often as necessary. The bridge stays connected to its node meanwhile, so that
    /// its session has the subscriptions from the start, and never expires.
    async fn wait_for_remote(&mut self, mut local: Client) -> Attempt<Clients> {
        let mut pause = Duration::ZERO;
        loop {
            let attempts = self.attempts(REMOTE, &self.remote)?;
            let remote = tokio::select! {
                remote = async { sleep(pause).await; dial(REMOTE, attempts).await } => remote?,
                Err(lost) = self.ways[LOCAL].collect(&mut local) => return Ok(Err(lost)),
            };
            match remote {
                Ok(remote) => return Ok(Ok([local, self.connected(REMOTE, remote)])),
                Err(lost) => pause = self.report_loss(&lost),
            }
        }
    }

    /// Learns from the CONNACK of a broker, and warns about everything that loses or repeats messages.
    fn connected(&mut self, broker: usize, (client, connack, is_bridge): Greeted) -> Client {
        self.ways[broker].sender_connected(client.version(), connack.session_present);
        let (name, warn) = (NAMES[broker], |text| (self.report)(Report::Warning(text)));
        if let Some(seconds) = connack.properties.session_expiry_interval.filter(|seconds| *seconds < SESSION_MIN) {
            warn(format!(
                "the {name} broker keeps the session of the bridge for {seconds} s, so a longer outage loses its messages"
            ));
        }
        if connack.properties.maximum_qos == Some(QoS::AtMostOnce) {
            warn(format!("the {name} broker takes only QoS 0, so messages to it can be lost"));
        }
        if client.version() < Version::V5 && !is_bridge && self.has_both_directions {
            warn(format!(
                "the {name} broker sends the messages of the bridge back, so those with `direction: both` arrive twice"
            ));
        }
        client
    }

    /// Passes messages on until a connection is lost.
    async fn pass(&mut self, clients: &mut Clients) -> Lost {
        let mut is_told = false;
        loop {
            if !is_told && self.ways.iter().all(Way::is_ready) {
                let text = format!("the bridge connects {} with {}", self.url(LOCAL), self.url(REMOTE));
                (self.report)(Report::Connected(text));
                is_told = true;
            }
            if let Err(lost) = step(clients, &mut self.ways).await {
                return lost;
            }
        }
    }
}

/// Returns whether a broker may have refused a connection because it does not know its MQTT version.
fn may_be_about_version(error: &ClientError) -> bool {
    use ClientError::{Closed, NotUnderstood, Refused};
    matches!(error, Refused { code: ReasonCode::UnsupportedProtocolVersion, .. } | Closed | NotUnderstood(_))
}

/// Tries the options in turn, until the broker understands one.
async fn dial(broker: usize, attempts: Vec<Options>) -> Attempt<Greeted> {
    let mut error = ClientError::Closed;
    for options in attempts {
        let is_bridge = options.connect.is_bridge;
        error = match Client::connect(options).await {
            Ok((client, connack)) => return Ok(Ok((client, connack, is_bridge))),
            Err(error @ ClientError::Unusable { .. }) => return Err(BridgeError::Unusable(error.to_string())),
            Err(error) => error,
        };
        if !may_be_about_version(&error) {
            break;
        }
    }
    Ok(Err(Lost { broker, error }))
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
        Incoming::Acknowledged { packet_id, refusal, .. } => {
            ways[to].finish(packet_id, refusal, &mut clients[to]).await
        }
        Incoming::SubAck(suback) => ways[from].subscribed(&suback),
        Incoming::UnsubAck | Incoming::Other => Ok(()),
    }
}

#[cfg(test)]
#[path = "bridge_test.rs"]
mod bridge_test;
