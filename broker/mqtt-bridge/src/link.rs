//! Connection to one of the two brokers, which is opened again with backoff whenever it is lost.

use crate::bridge::Boxed;
use crate::local_queue::LocalQueue;
use mqtt_client::{Client, ClientError, Incoming, Options};
use mqtt_codec::{ConnAck, ReasonCode, Version};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::{Instant, sleep_until, timeout};

/// Time before the first new attempt to connect. It doubles with each attempt.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// Age at which a connection has proven that it works, even without messages.
const STABLE_AFTER: Duration = Duration::from_secs(60);
/// Number of idle connections in a row that a broker must close before a competing client is suspected.
const EVICTIONS_MAX: u32 = 3;
/// Number of connections with MQTT 5.0 that a broker must close in a row before the bridge tries an older version.
const CLOSED_MAX: u32 = 3;
/// Time limit for sending a DISCONNECT.
const DISCONNECT: Duration = Duration::from_secs(1);

/// Connection with its CONNACK, and whether the client has said that it is a bridge.
pub(crate) type Greeted = (Client, ConnAck, bool);

/// Attempt to connect.
pub(crate) type Attempt = Boxed<'static, Result<Greeted, ClientError>>;

/// Begins an attempt to connect to a URL. Fails if a file can't be read.
pub(crate) type Dial = Box<dyn Fn(&str) -> Result<Attempt, String> + Send>;

pub(crate) enum Event {
    /// The broker has sent this CONNACK. The flag says whether it knows that the client is a bridge.
    Connected(Box<ConnAck>, bool),
    Received(Incoming),
    Lost(ClientError),
    /// A file with a password or certificate can't be used.
    Unusable(String),
}

enum State {
    PausedUntil(Instant),
    Dialing(Attempt),
    ConnectedSince(Instant, Box<Client>),
}

pub(crate) struct Link {
    urls: Vec<String>,
    dial: Dial,
    state: State,
    /// Number of lost connections and failed attempts, which selects the URL.
    losses: usize,
    pause: Duration,
    pause_max: Duration,
    /// Number of young, idle connections in a row that the broker has closed without a reason.
    evictions: u32,
}

impl Link {
    pub(crate) fn new(urls: Vec<String>, dial: Dial, pause_max: Duration) -> Self {
        let state = State::PausedUntil(Instant::now());
        Self { urls, dial, state, losses: 0, pause: PAUSE_MIN, pause_max, evictions: 0 }
    }

    /// Uses a connection only if this node still holds the local session once the connection is open. A node that takes
    /// over later also takes over the remote session, so no message of this node can follow its newer ones.
    pub(crate) fn fenced(self, queue: Arc<dyn LocalQueue>) -> Self {
        let unfenced = self.dial;
        let dial: Dial = Box::new(move |url| {
            let (attempt, queue) = (unfenced(url)?, Arc::clone(&queue));
            Ok(Box::pin(async move {
                // The attempt alone would disconnect the node that has taken over.
                queue.until_held().await;
                let greeted = attempt.await?;
                queue.until_held().await;
                Ok(greeted)
            }))
        });
        Self { dial, ..self }
    }

    /// Returns the URL of the current connection, or of the next attempt.
    pub(crate) fn url(&self) -> &str {
        self.urls.get(self.losses % self.urls.len().max(1)).map_or("", String::as_str)
    }

    pub(crate) fn client(&mut self) -> Option<&mut Client> {
        match &mut self.state {
            State::ConnectedSince(_, client) => Some(client),
            State::PausedUntil(_) | State::Dialing(_) => None,
        }
    }

    /// Returns the time from which the current connection counts as working.
    pub(crate) fn trusted_from(&self) -> Option<Instant> {
        let State::ConnectedSince(since, _) = &self.state else { return None };
        Some(if self.is_contested() { *since + STABLE_AFTER } else { *since })
    }

    /// Returns whether another client seems to use the same client id. Not every broker reports a takeover.
    pub(crate) fn is_contested(&self) -> bool {
        self.evictions >= EVICTIONS_MAX
    }

    /// Waits for the next event, and connects if necessary. Cancelling this future loses nothing.
    pub(crate) async fn step(&mut self) -> Event {
        loop {
            match &mut self.state {
                State::PausedUntil(until) => {
                    sleep_until(*until).await;
                    match (self.dial)(self.url()) {
                        Ok(attempt) => self.state = State::Dialing(attempt),
                        Err(why) => return Event::Unusable(why),
                    }
                }
                State::Dialing(attempt) => {
                    let greeted = attempt.await;
                    self.state = State::PausedUntil(Instant::now());
                    return match greeted {
                        Ok((client, connack, is_bridge)) => {
                            self.state = State::ConnectedSince(Instant::now(), Box::new(client));
                            Event::Connected(Box::new(connack), is_bridge)
                        }
                        Err(error @ ClientError::Unusable { .. }) => Event::Unusable(error.to_string()),
                        Err(error) => Event::Lost(error),
                    };
                }
                State::ConnectedSince(_, client) => {
                    return client.step().await.map_or_else(Event::Lost, Event::Received);
                }
            }
        }
    }

    /// Resets the backoff, because a message has passed.
    pub(crate) fn has_worked(&mut self) {
        self.pause = PAUSE_MIN;
    }

    /// Drops the connection after an error, and returns the time until the next attempt, which uses the next URL.
    pub(crate) fn pause_after(&mut self, error: &ClientError) -> Duration {
        self.evictions = match &self.state {
            State::ConnectedSince(since, _) if since.elapsed() >= STABLE_AFTER => {
                self.pause = PAUSE_MIN;
                0
            }
            State::ConnectedSince(_, client) if matches!(error, ClientError::Closed) => {
                self.evictions.saturating_add(u32::from(client.in_flight() == 0))
            }
            _ => 0,
        };
        let pause = self.pause;
        self.pause = (pause * 2).min(self.pause_max);
        self.losses = self.losses.wrapping_add(1);
        self.state = State::PausedUntil(Instant::now() + pause);
        pause
    }

    pub(crate) async fn disconnect(self) {
        if let State::ConnectedSince(_, client) = self.state {
            // The broker notices a closed connection by itself.
            let _ = timeout(DISCONNECT, client.disconnect()).await;
        }
    }
}

/// Tries the options in turn, until the broker understands one. `understood` holds the number of the option that last
/// worked at this URL, counted from 1.
pub(crate) async fn connect_with_first(
    attempts: Vec<Options>,
    understood: Arc<AtomicUsize>,
) -> Result<Greeted, ClientError> {
    let mut error = ClientError::Closed;
    let count = attempts.len();
    for (number, options) in (1_usize..).zip(attempts) {
        let (is_bridge, is_known) = (options.connect.is_bridge, understood.load(Relaxed) == number);
        // A load balancer with a dead backend closes a connection just like an old broker.
        let is_in_doubt = options.connect.version == Version::V5 && !is_known && number < count;
        error = match connect_until_answered(options, if is_in_doubt { CLOSED_MAX } else { 1 }).await {
            Ok((client, connack)) => {
                understood.store(number, Relaxed);
                return Ok((client, connack, is_bridge));
            }
            // This is an outage, and an older version would lose properties and refusals.
            Err(ClientError::Closed) if is_known => return Err(ClientError::Closed),
            Err(error) => error,
        };
        if !may_be_about_version(&error) {
            break;
        }
    }
    Err(error)
}

/// Connects up to `tries` times while the broker closes the connection without a CONNACK.
async fn connect_until_answered(options: Options, tries: u32) -> Result<(Client, ConnAck), ClientError> {
    for _ in 0..tries {
        match Client::connect(options.clone()).await {
            Err(ClientError::Closed) => {}
            answered => return answered,
        }
    }
    Err(ClientError::Closed)
}

/// Returns whether a broker may have refused a connection because it does not know its MQTT version.
fn may_be_about_version(error: &ClientError) -> bool {
    use ClientError::{Closed, NotUnderstood, Refused};
    matches!(error, Refused { code: ReasonCode::UnsupportedProtocolVersion, .. } | Closed | NotUnderstood(_))
}
