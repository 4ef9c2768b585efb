//! Runs a bridge: joins its two connections and its two directions, and reports its state.

use crate::broker::{Broker, connect};
use crate::catch_up::CatchUp;
use crate::file::{BridgeFile, Definition, Topics};
use crate::link::{Dial, Event, Link, connect_with_first};
use crate::local_queue::LocalQueue;
use crate::overwritten::Overwritten;
use crate::way::{Destination, Way};
use crate::witness::Witness;
use base_types::{QoS, TopicName};
use mqtt_client::{Client, ClientError, Incoming};
use mqtt_codec::{ConnAck, Version};
use std::collections::HashMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep_until};

/// A boxed future is compiled in this crate, and not in the unoptimized ones that await it in the `quick` profile.
pub type Boxed<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Longest time between two attempts to connect.
const PAUSE_MAX: Duration = Duration::from_secs(60);
const PAUSE_IN_NODE_MAX: Duration = Duration::from_secs(4);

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
    /// Both brokers are connected, but messages or subscriptions are held up. The bridge keeps trying.
    Blocked(String),
    /// Messages are lost, or can be lost.
    Warning(String),
    /// One message is not passed on. The text is missing if many such messages would fill the log.
    LeftOut(Option<String>),
    /// Something has happened that needs an operator. Another report has the details.
    Incident(Incident),
}

/// Event that needs an operator, although messages pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incident {
    /// The remote broker has lost the session of the bridge, with the messages that waited in it.
    SessionLost,
    /// A message that the bridge had passed on has come back.
    Loop,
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

/// One of the two brokers.
struct End {
    link: Link,
    destination: Destination,
    /// Whether the bridge asks the broker to keep its session.
    is_persistent: bool,
}

impl End {
    fn of(broker: Broker, name: &str, is_local: bool, pause_max: Duration) -> Self {
        let (urls, destination, is_persistent) = (broker.urls().to_vec(), broker.destination(), broker.is_persistent());
        let name = name.to_owned();
        let understood: HashMap<String, Arc<AtomicUsize>> =
            urls.iter().map(|url| (url.clone(), Arc::default())).collect();
        let dial: Dial = Box::new(move |url| {
            let mut attempts = broker.attempts(url, &name)?;
            if is_local {
                // One of the two brokers must know the option No Local, or messages could go in circles.
                attempts.truncate(1);
            }
            Ok(Box::pin(connect_with_first(attempts, understood.get(url).cloned().unwrap_or_default())))
        });
        Self { link: Link::new(urls, dial, pause_max), destination, is_persistent }
    }
}

/// Bridge between two brokers.
pub struct Bridge {
    name: String,
    links: [Link; 2],
    /// Messages from each of the brokers to the other one.
    ways: [Way; 2],
    is_persistent: [bool; 2],
    has_both_directions: bool,
    /// Whether incoming retained messages can replace local ones that the bridge sends.
    shares_retained: bool,
    catch_up: Option<CatchUp>,
    overwritten: Overwritten,
    /// Whether the bridge has ignored a message with QoS 1 on the current connection to the remote broker, for lack of
    /// room. It then ignores all later ones too, and the broker repeats them in order on the next connection.
    has_deferred: bool,
    queue: Option<Arc<dyn LocalQueue>>,
    /// Set if the bridge runs in a node, and messages wait for it at the remote broker.
    witness: Option<Witness>,
    /// Last [`Report::Connected`] or [`Report::Blocked`] since a connection was lost.
    told: Option<Report>,
    report: Reporter,
}

impl Bridge {
    /// Creates a bridge between the two brokers of a file.
    pub fn between(file: BridgeFile, report: impl Fn(Report) + Send + Sync + 'static) -> Self {
        let BridgeFile { name, local, remote, topics } = file;
        let ends = [End::of(local, &name, true, PAUSE_MAX), End::of(remote, &name, false, PAUSE_MAX)];
        Self::new(name, ends, &topics, Arc::new(report))
    }

    /// Creates a bridge that runs in a node.
    pub fn in_node(definition: Definition, pipe: Pipe, report: impl Fn(Report) + Send + Sync + 'static) -> Self {
        let Definition { name, session, remote, topics, .. } = definition;
        let dial: Dial = Box::new(move |_| {
            let (pipe, connect) = (pipe(), connect(session.client.as_str(), Version::V5, false));
            Ok(Box::pin(async { Client::over(pipe?, connect).await.map(|(client, connack)| (client, connack, false)) }))
        });
        let link = Link::new(vec!["this node".to_owned()], dial, PAUSE_IN_NODE_MAX);
        let destination = Destination { retains: true, messages_per_sec: None, trusts_bridge: true };
        let local = End { link, destination, is_persistent: true };
        let is_queued_remotely = remote.is_persistent() && !topics.passed_from(false).is_empty();
        let witness = remote.urls().first().filter(|_| is_queued_remotely);
        let witness = witness.map(|url| Witness::new(remote.client_id(&name), url));
        let remote = End::of(remote, &name, false, PAUSE_IN_NODE_MAX);
        Self { witness, ..Self::new(name, [local, remote], &topics, Arc::new(report)) }
    }

    fn new(name: String, [local, remote]: [End; 2], topics: &Topics, report: Reporter) -> Self {
        let way =
            |from, to: &End| Way::new(from, topics.passed_from(from == LOCAL), to.destination, Arc::clone(&report));
        Self {
            name,
            ways: [way(LOCAL, &remote), way(REMOTE, &local)],
            is_persistent: [local.is_persistent, remote.is_persistent],
            has_both_directions: topics.has_both_directions(),
            shares_retained: local.destination.retains && remote.destination.retains && topics.share_local_topics(),
            links: [local.link, remote.link],
            catch_up: None,
            overwritten: Overwritten::new(),
            has_deferred: false,
            queue: None,
            witness: None,
            told: None,
            report,
        }
    }

    /// Lets the bridge end those of the `subscriptions` of its local session that its topics no longer have.
    #[must_use]
    pub fn with_subscriptions(mut self, subscriptions: impl IntoIterator<Item = String>) -> Self {
        let mut subscriptions = Vec::from_iter(subscriptions);
        self.witness.iter_mut().for_each(|witness| witness.find(&mut subscriptions));
        self.ways[LOCAL].subscriptions.found(subscriptions);
        self
    }

    /// Like [`Self::with_subscriptions`], for those that its remote session may have.
    #[must_use]
    pub fn with_remote_subscriptions(mut self, subscriptions: impl IntoIterator<Item = String>) -> Self {
        self.ways[REMOTE].subscriptions.found(subscriptions);
        self
    }

    /// Lets the bridge look into the queue of its local session, and connect to the remote broker only while this node
    /// holds that session.
    #[must_use]
    pub fn with_queue(self, queue: Arc<dyn LocalQueue>) -> Self {
        let [local, remote] = self.links;
        Self { links: [local, remote.fenced(Arc::clone(&queue))], queue: Some(queue), ..self }
    }

    /// Passes messages on, and connects again after each failure, until `stop` completes.
    ///
    /// # Errors
    /// Fails if a file can't be used, or if another bridge with the same name has connected.
    pub fn run(mut self, stop: Boxed<'_, ()>) -> Boxed<'_, Result<(), BridgeError>> {
        Box::pin(async move {
            let ended = tokio::select! {
                error = self.pass() => Err(error),
                () = stop => Ok(()),
            };
            for link in self.links {
                link.disconnect().await;
            }
            ended
        })
    }

    /// Subscribes at the local broker and disconnects, so that messages are queued until the bridge runs. Gives up
    /// after one attempt.
    pub fn subscribe_locally(self) -> Boxed<'static, ()> {
        let Self { links: [mut link, _], ways: [Way { mut subscriptions, .. }, _], .. } = self;
        Box::pin(async move {
            loop {
                match link.step().await {
                    Event::Connected(connack, _) => subscriptions.connected(Version::V5, &connack),
                    Event::Received(Incoming::SubAck(suback)) => drop(subscriptions.answered(&suback)),
                    // Messages stay in the queue, because they are not acknowledged.
                    Event::Received(_) => {}
                    Event::Lost(_) | Event::Unusable(_) => return,
                }
                let Some(client) = link.client() else { return };
                if subscriptions.request(client, Instant::now()).await.is_err() || subscriptions.is_quiet() {
                    break;
                }
            }
            link.disconnect().await;
        })
    }

    async fn pass(&mut self) -> BridgeError {
        loop {
            let now = Instant::now();
            let sent = self.send(now).await;
            [LOCAL, REMOTE].into_iter().for_each(|broker| self.excuse(broker, now.elapsed()));
            let event = match sent {
                Ok(()) => {
                    self.tell_state(now);
                    self.wait(now).await
                }
                Err((broker, error)) => Some((broker, Event::Lost(error))),
            };
            match event {
                Some((broker, Event::Connected(connack, is_bridge))) => self.connected(broker, &connack, is_bridge),
                Some((broker, Event::Received(incoming))) => self.received(broker, incoming),
                Some((broker, Event::Lost(ClientError::TakenOver))) => {
                    return BridgeError::TakenOver { name: self.name.clone(), at: self.links[broker].url().to_owned() };
                }
                Some((broker, Event::Lost(error))) => self.lost(broker, &error),
                Some((_, Event::Unusable(why))) => return BridgeError::Unusable(why),
                None => {}
            }
        }
    }

    /// Sends all packets that are due. An error comes with the number of its broker.
    async fn send(&mut self, now: Instant) -> Result<(), (usize, ClientError)> {
        // SUBSCRIBEs go first, because one that follows a suspect could take the blame for a closed connection.
        for from in [LOCAL, REMOTE] {
            let may_subscribe = from == LOCAL || self.has_caught_up(now);
            if let Some(client) = self.links[from].client() {
                let subscriptions = &mut self.ways[from].subscriptions;
                subscriptions.check_deadline(now).map_err(|error| (from, error))?;
                if may_subscribe {
                    subscriptions.request(client, now).await.map_err(|error| (from, error))?;
                }
            }
        }
        self.overwritten.follow(&self.ways[REMOTE].subscriptions, now);
        if let (Some(witness), Some(local)) = (&mut self.witness, self.links[LOCAL].client())
            && self.ways[REMOTE].subscriptions.has_any()
        {
            witness.record(local).await.map_err(|error| (LOCAL, error))?;
        }
        for (from, to) in [(LOCAL, REMOTE), (REMOTE, LOCAL)] {
            let is_quiet = self.ways[to].subscriptions.is_quiet();
            let may_send = to == LOCAL || self.overwritten.waits_until().is_none();
            loop {
                self.ways[from].acknowledge(self.links[from].client()).await.map_err(|error| (from, error))?;
                let Some(client) = self.links[to].client().filter(|_| may_send) else { break };
                let retained = |topic: &TopicName| {
                    if to == REMOTE {
                        self.overwritten.add(topic);
                    }
                };
                if !self.ways[from].send(client, is_quiet, now, retained).await.map_err(|error| (to, error))? {
                    break;
                }
            }
        }
        if self.has_deferred && !self.ways[REMOTE].owes_puback() {
            let why = "the bridge closed it to receive the messages again for which it had no room";
            return Err((REMOTE, ClientError::Broken(io::Error::other(why))));
        }
        Ok(())
    }

    /// Returns whether the bridge has no room for another message of the remote broker. Before MQTT 5.0, a broker may
    /// send any number of messages that are not acknowledged.
    fn is_flooded(&mut self) -> bool {
        self.ways[REMOTE].is_overfull() && self.links[REMOTE].client().is_some_and(|it| it.version() < Version::V5)
    }

    /// Returns whether the bridge may subscribe at the remote broker; see [`CatchUp`].
    fn has_caught_up(&mut self, now: Instant) -> bool {
        let is_held = self.shares_retained && self.ways[REMOTE].subscriptions.would_replay(now);
        let progress = self.ways[LOCAL].progress();
        if !is_held || self.links[LOCAL].client().is_none() {
            self.catch_up = None;
            return !is_held;
        }
        self.catch_up.get_or_insert_with(|| CatchUp::begin(now, progress)).is_done(now, progress, self.queue.as_deref())
    }

    /// Extends the deadlines for the responses of a broker by a time in which the bridge could not read them.
    fn excuse(&mut self, broker: usize, time: Duration) {
        self.ways[broker].subscriptions.excuse(time);
        self.ways[1 - broker].excuse(time);
    }

    /// Waits for an event of a broker, or until a timer after `now` is due.
    async fn wait(&mut self, now: Instant) -> Option<(usize, Event)> {
        let timers = self.ways.iter().flat_map(Way::timers).chain(self.links.iter().filter_map(Link::trusted_from));
        let timers = timers.chain(self.overwritten.waits_until());
        let timer = timers.chain(self.catch_up.as_ref().map(CatchUp::look_at)).filter(|at| *at > now).min();
        // The local broker may refuse messages until the outgoing queue shrinks, which takes the remote PUBACKs.
        let is_refused = self.ways[REMOTE].lasting_refusal().is_some();
        let may_read = !self.ways[REMOTE].is_full() || is_refused && (self.is_persistent[REMOTE] || !self.is_flooded());
        let [local, remote] = &mut self.links;
        let attends_remote = match remote.client() {
            Some(client) => client.version() == Version::V5 || may_read,
            // A node that has lost the local session must not take the remote one from the node that has it now.
            None => local.client().is_some(),
        };
        let event = tokio::select! {
            event = local.step() => Some((LOCAL, event)),
            event = remote.step(), if attends_remote => Some((REMOTE, event)),
            () = sleep_until(timer.unwrap_or(now)), if timer.is_some() => None,
        };
        if !attends_remote {
            self.excuse(REMOTE, now.elapsed());
        }
        for broker in [LOCAL, REMOTE] {
            let time = self.links[broker].client().map_or(Duration::ZERO, Client::take_transfer_time);
            self.excuse(broker, time);
        }
        event
    }

    fn received(&mut self, broker: usize, incoming: Incoming) {
        let lacks_room = self.has_deferred || self.is_flooded();
        let [out, back] = &mut self.ways;
        match incoming {
            Incoming::Message(message) if broker == LOCAL => out.add(message, |_, _| false),
            Incoming::Message(message) if lacks_room && message.packet_id.is_some() => self.has_deferred = true,
            Incoming::Message(mut message) => {
                let (is_outdated, queue) = (self.overwritten.outdates(&mut message), self.queue.as_deref());
                back.add(message, |remote, local| {
                    self.shares_retained && (is_outdated || out.will_retain(local, remote, queue))
                });
            }
            Incoming::Acknowledged { packet_id, refusal, .. } => {
                if broker == REMOTE
                    && refusal.is_none()
                    && let Some(topic) = out.retained_in_flight(packet_id)
                {
                    self.overwritten.add(topic);
                }
                self.ways[1 - broker].answered(packet_id, refusal);
                self.links.iter_mut().for_each(Link::has_worked);
            }
            Incoming::SubAck(suback) => {
                let witness = self.witness.as_mut().filter(|_| broker == LOCAL);
                if let Some(why) = witness.and_then(|witness| witness.answered(&suback)) {
                    (self.report)(Report::Warning(format!(
                        "a remote session that is lost during a failover will go unnoticed, because the subscription \
                         that records it was refused: {why}; check the tenant's limits for topics"
                    )));
                }
                self.ways[broker].subscribed(&suback);
            }
            Incoming::UnsubAck | Incoming::Other => {}
        }
    }

    /// Learns from the CONNACK of a broker, and warns about everything that loses or repeats messages.
    fn connected(&mut self, broker: usize, connack: &ConnAck, is_bridge: bool) {
        let Some(version) = self.links[broker].client().map(|client| client.version()) else { return };
        let (name, warn) = (NAMES[broker], |text| (self.report)(Report::Warning(text)));
        let subscriptions = &mut self.ways[broker].subscriptions;
        let is_witnessed = broker == REMOTE && self.witness.as_ref().is_some_and(Witness::has_seen_session);
        let had_session = subscriptions.has_any() || is_witnessed;
        self.witness.iter_mut().for_each(|witness| witness.connected(broker, connack.session_present));
        // The CONNACK of MQTT 3.1 does not say whether the session was kept.
        if had_session && self.is_persistent[broker] && !connack.session_present && version != Version::V3 {
            warn(format!(
                "the {name} broker has lost the session of the bridge, with the messages that waited in it; check its \
                 persistence, and its limits for the age and size of sessions"
            ));
            if broker == REMOTE {
                (self.report)(Report::Incident(Incident::SessionLost));
            }
        }
        subscriptions.connected(version, connack);
        if broker == REMOTE && self.shares_retained {
            self.overwritten.connected(subscriptions, Instant::now());
        }
        if let Some(seconds) = connack.properties.session_expiry_interval.filter(|seconds| *seconds < SESSION_MIN) {
            warn(format!(
                "the {name} broker keeps the session of the bridge for {seconds} s, so a longer outage loses its messages"
            ));
        }
        if connack.properties.maximum_qos == Some(QoS::AtMostOnce) {
            warn(format!("the {name} broker takes only QoS 0, so messages to it can be lost"));
        }
        if version < Version::V5 && !is_bridge && self.has_both_directions {
            warn(format!(
                "the {name} broker sends the messages of the bridge back, so those with `direction: both` arrive twice"
            ));
        }
    }

    /// Handles and reports a lost or refused connection.
    fn lost(&mut self, broker: usize, error: &ClientError) {
        let (link, is_quiet) = (&mut self.links[broker], self.ways[broker].subscriptions.is_quiet());
        if link.client().is_none() && matches!(error, ClientError::Closed | ClientError::Silent { .. }) {
            self.ways[broker].subscriptions.missed_connack();
        }
        self.ways[broker].lost_sender();
        if broker == REMOTE {
            self.has_deferred = false;
            self.overwritten.disconnected();
        }
        if self.ways[1 - broker].lost_receiver(error, is_quiet) {
            link.has_worked();
        }
        let (url, pause, text) = (link.url().to_owned(), link.pause_after(error), error.to_string());
        // The advice after the first semicolon is about the options of `hermod pub`.
        let cause = text.split("; ").next().unwrap_or_default();
        let advice = match error {
            ClientError::NoResponse("PUBACK", _) => " (if it limits the rate, set `maxMessagesPerSec`)",
            _ if link.is_contested() => " (it does so again and again: check that no other client has the same id)",
            _ => "",
        };
        (self.told, self.catch_up) = (None, None);
        (self.report)(Report::Lost { why: format!("{} broker at {url}: {cause}{advice}", NAMES[broker]), pause });
    }

    /// Reports whether messages pass, if that has changed. A connection alone doesn't end a fault: the message that has
    /// failed must pass too.
    fn tell_state(&mut self, now: Instant) {
        if !self.links.iter().all(|link| link.trusted_from().is_some_and(|from| from <= now)) {
            return;
        }
        let is_behind = self.catch_up.as_ref().is_some_and(CatchUp::is_behind);
        let [local, remote] = self.ways.each_ref().map(|way| &way.subscriptions);
        // A resumed session still has the subscriptions of the last connection.
        let is_subscribed = local.are_granted() && (remote.are_granted() || is_behind && remote.has_resumed());
        let behind = || {
            let why = "sending the queue before subscribing at the remote broker";
            (is_behind && !remote.has_resumed()).then(|| why.to_owned())
        };
        let state = match self.ways.iter().find_map(Way::obstacle).or_else(behind) {
            Some(why) => Report::Blocked(why),
            None if matches!(self.told, Some(Report::Connected(_))) => return,
            None if !is_subscribed || self.ways.iter().any(Way::is_retrying) => return,
            None => {
                let version = match self.links[REMOTE].client().map(|client| client.version()) {
                    Some(Version::V3) => " over MQTT 3.1",
                    Some(Version::V4) => " over MQTT 3.1.1",
                    Some(Version::V5) | None => "",
                };
                let [local, remote] = self.links.each_ref().map(Link::url);
                Report::Connected(format!("the bridge connects {local} with {remote}{version}"))
            }
        };
        if self.told.as_ref() != Some(&state) {
            self.told = Some(state.clone());
            (self.report)(state);
        }
    }
}

#[cfg(test)]
#[path = "bridge_test.rs"]
mod bridge_test;
#[cfg(test)]
#[path = "mock_broker.rs"]
mod mock_broker;
