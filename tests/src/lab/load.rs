//! Clients of a run in the fault laboratory. Each one is an [`Actor`] on a [`Link`]. When its node closes the
//! connection or stops answering, the link connects to another node, as a good client does. All clients share one
//! thread, and report what they see to the checker.

mod actor;
mod churn;
mod duel;
mod http_publisher;
mod link;
mod publisher;
mod retained;
mod subscriber;
mod wills;
mod worker;

use super::checker::{Checker, Event as Seen, Loss, Sink, SinkKind, Source};
use super::findings::{Breach, Findings};
use crate::random::Random;
use crate::wait::pause_after;
use crate::wire::Level;
use crate::{Histogram, Swarm};
use actor::{Actor, Identity, Io, LinkRequest, Phase, millis};
use link::{Link, State};
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
pub(super) use worker::partition_id;

/// Number of clients of each kind in a run of the fault laboratory, and their behaviour.
#[derive(Clone, Copy, Debug)]
pub struct ClientStates {
    /// Number of publishers. Every fourth uses QoS 2, every tenth QoS 0, the others QoS 1.
    pub publishers: usize,
    /// Number of messages per second that each publisher sends.
    pub rate: f64,
    /// Number of topics of each publisher.
    pub topics: u64,
    /// Length of each payload in bytes, at least 32.
    pub payload: usize,
    /// Number of persistent sessions, each subscribed to one publisher. Half of them are offline until the end, and a
    /// quarter move between nodes all the time.
    pub sessions: usize,
    /// Number of members of each shared group. There is one group for each of the first two publishers.
    pub members: usize,
    /// Number of subscribers without a persistent session. Each subscribes to all messages.
    pub live: usize,
    /// Number of retained messages that are set and cleared.
    pub retained: usize,
    /// Number of additional retained messages that are set only once, so that no later change hides their loss.
    pub lasting: usize,
    /// Whether the last publisher uses the HTTP API. It must have QoS 1, and [`Load::publish_over_http`] starts it.
    pub http: bool,
    /// Pause between two turns of the clients. It saves CPU time, but distorts the measured latency.
    pub pause: Duration,
    /// Number of subscriptions that are added and removed.
    pub subscriptions: usize,
    /// Number of retained messages that change per second. As many subscriptions change, too.
    pub churn: f64,
    /// Number of clients with wills that are connected at the same time.
    pub wills: usize,
    /// Number of client ids for which two connections compete.
    pub duels: usize,
    /// Number of sessions on one node, and the number of that node. If the node fails, their clients reconnect after
    /// one second.
    pub returning: (usize, usize),
    /// Whether some publishers with QoS 2 use a packet id again before they get PUBCOMP, as rumqttc does. Release 0.1.0
    /// loses messages of such clients.
    pub hasty: bool,
    /// Whether new subscribers expect all retained messages also during a fault. That needs a majority of the nodes.
    pub reads_in_faults: bool,
    /// Milliseconds that a client waits for an acknowledgement before it tries another node. For a CONNACK it waits
    /// twice as long.
    pub timeout: u64,
}

impl Default for ClientStates {
    fn default() -> Self {
        Self::DEFAULT
    }
}

impl ClientStates {
    /// Load of most scenarios.
    pub const DEFAULT: Self = Self {
        publishers: 20,
        rate: 20.0,
        topics: 10,
        payload: 128,
        sessions: 40,
        members: 3,
        live: 2,
        retained: 40,
        lasting: 0,
        http: false,
        pause: Duration::ZERO,
        subscriptions: 30,
        churn: 40.0,
        wills: 4,
        duels: 0,
        returning: (0, 0),
        hasty: true,
        reads_in_faults: true,
        timeout: 1_500,
    };

    /// Load that is small enough for a debug build.
    pub const LIGHT: Self = Self {
        publishers: 6,
        rate: 10.0,
        topics: 4,
        payload: 64,
        sessions: 12,
        members: 3,
        live: 1,
        retained: 10,
        lasting: 0,
        http: false,
        pause: Duration::ZERO,
        subscriptions: 10,
        churn: 10.0,
        wills: 2,
        duels: 0,
        returning: (0, 0),
        hasty: true,
        reads_in_faults: true,
        timeout: 3_000,
    };
}

/// Clients of a run in the fault laboratory, with the checker of the messages that they receive.
pub struct Load {
    swarm: Swarm,
    addresses: Vec<SocketAddr>,
    /// Nodes to which clients connect, in ascending order.
    listed: Vec<usize>,
    pause: Duration,
    links: Vec<Link>,
    actors: Vec<Box<dyn Actor>>,
    checker: Checker,
    latency: Histogram,
    first_messages: Vec<u64>,
    random: Random,
    phase: Phase,
    epoch: Instant,
    isolated: Vec<usize>,
    /// Whether a fault lasts, or the cluster has not recovered from it yet.
    restless: bool,
    last_fault: Option<Instant>,
    /// Nanoseconds that a client waits for an answer before it tries another node.
    timeout: u64,
    leaving: Option<usize>,
    /// See [`Self::hurry`].
    is_hurried: bool,
}

impl Load {
    /// Connects all clients and lets them subscribe. `run` is part of all names, so that runs on the same cluster don't
    /// mix.
    ///
    /// # Errors
    /// The clients are not all ready within `limit`.
    pub fn start(
        addresses: Vec<SocketAddr>,
        cast: ClientStates,
        run: u32,
        seed: u64,
        limit: Duration,
    ) -> io::Result<Self> {
        let nodes = addresses.len();
        let (mut sources, mut sinks) = (Vec::new(), Vec::new());
        let mut load = Self {
            swarm: Swarm::new(false)?,
            addresses,
            listed: (0..nodes).collect(),
            pause: cast.pause,
            links: Vec::new(),
            actors: Vec::new(),
            checker: Checker::new(Vec::new(), Vec::new()),
            latency: Histogram::default(),
            first_messages: Vec::new(),
            random: Random::new(seed),
            phase: Phase::SetUp,
            epoch: Instant::now(),
            isolated: Vec::new(),
            restless: false,
            last_fault: None,
            timeout: millis(cast.timeout),
            leaving: None,
            is_hurried: false,
        };
        for id in 0..cast.publishers {
            let qos = if id % 10 == 9 { 0 } else { 1 + u8::from(id % 4 == 1) };
            sources.push(Source { qos, topics: cast.topics });
            if cast.http && id + 1 == cast.publishers {
                continue;
            }
            // Some QoS 1 publishers have no session, so the broker takes their repetitions for new messages.
            let persistent = qos == 2 || id % 3 != 2;
            let publisher = publisher::Publisher::new(run, id, qos, persistent, cast, id as u64);
            load.add(Box::new(publisher), id, if id % 12 == 2 { Level::V3 } else { level(id) });
        }
        let mut sink = |publishers: Vec<usize>, kind| {
            sinks.push(Sink { publishers, kind });
            sinks.len() - 1
        };
        for id in 0..cast.sessions {
            let publisher = id % cast.publishers.max(1);
            let sink = sink(vec![publisher], SinkKind::Persistent);
            let habit = match id / cast.publishers.max(1) % 2 {
                0 if id % 2 == 0 => subscriber::Habit::Stay,
                0 => subscriber::Habit::Move,
                _ => subscriber::Habit::Away,
            };
            let subscriber = subscriber::Subscriber::new(run, sink, cast, habit, format!("lab/{run}/{publisher}/#"));
            load.add(Box::new(subscriber), id, level(id + 1));
        }
        for id in 0..cast.returning.0 {
            let publisher = id % cast.publishers.max(1);
            let sink = sink(vec![publisher], SinkKind::Persistent);
            let filter = format!("lab/{run}/{publisher}/#");
            let subscriber = subscriber::Subscriber::new(run, sink, cast, subscriber::Habit::Return, filter);
            load.add(Box::new(subscriber), cast.returning.1, level(id));
        }
        for group in 0..cast.publishers.min(2) {
            for id in 0..cast.members {
                let sink = sink(vec![group], SinkKind::Member(group));
                let filter = format!("$share/group{group}/lab/{run}/{group}/#");
                let subscriber = subscriber::Subscriber::new(run, sink, cast, subscriber::Habit::Stay, filter);
                load.add(Box::new(subscriber), id, level(id));
            }
        }
        for id in 0..cast.live {
            let sink = sink((0..cast.publishers).collect(), SinkKind::Live);
            let filter = format!("lab/{run}/#");
            let subscriber = subscriber::Subscriber::new(run, sink, cast, subscriber::Habit::Live, filter);
            load.add(Box::new(subscriber), id, Level::V5);
        }
        if cast.retained > 0 {
            load.add(Box::new(retained::Setter::new(run, cast)), 0, Level::V5);
            for id in 0..nodes {
                load.add(Box::new(retained::Reader::new(run, id, cast)), id, Level::V5);
            }
        }
        if cast.subscriptions > 0 {
            load.add(Box::new(churn::SubscriptionChanger::new(run, cast)), 1, Level::V5);
            load.add(Box::new(churn::Prober::new(run, cast)), 2, Level::V5);
        }
        if cast.wills > 0 {
            load.add(Box::new(wills::Watcher::new(run)), 0, Level::V5);
            for id in 0..cast.wills {
                load.add(Box::new(wills::ClientWithWill::new(run, id, cast.wills)), id, level(id));
            }
        }
        for id in 0..cast.duels {
            let sink = sink(vec![id % cast.publishers.max(1)], SinkKind::Persistent);
            for (side, fighter) in duel::pair(run, id, sink, cast).into_iter().enumerate() {
                load.add(Box::new(fighter), id + side, level(id));
            }
        }
        load.checker = Checker::new(sources, sinks);
        load.until("all clients are connected and subscribed", limit, |load| load.all_done())?;
        // Other nodes know a subscription 50 ms after its acknowledgement.
        load.play(Duration::from_millis(100))?;
        load.phase = Phase::Play;
        Ok(load)
    }

    /// Adds three workers that read a stream as the group `workers`, and a client that reads all of it at the end. The
    /// stream must store the topics of the publishers from now on.
    pub fn read_stream(&mut self, stream: &str, cast: ClientStates, run: u32) {
        let [workers, reader] = [SinkKind::Workers, SinkKind::Reader]
            .map(|kind| self.checker.add(Sink { publishers: (0..cast.publishers).collect(), kind }));
        for number in 0..3 {
            self.add(Box::new(worker::Worker::new(run, workers, cast, stream, Some(number))), number, level(number));
        }
        self.add(Box::new(worker::Worker::new(run, reader, cast, stream, None)), 0, Level::V5);
    }

    /// Starts the publisher that uses the HTTP API. `apis` has the HTTP address of each node.
    pub fn publish_over_http(&mut self, apis: Vec<SocketAddr>, cast: ClientStates, run: u32) {
        let at = self.links.len();
        self.add(Box::new(http_publisher::HttpPublisher::new(run, cast.publishers - 1, cast, apis)), 0, Level::V5);
        self.links[at].wanted = false;
    }

    /// Sends new connections only to these nodes, as a DNS name does.
    pub(super) fn direct_to(&mut self, nodes: &[usize]) {
        self.listed = nodes.to_vec();
        self.listed.sort_unstable();
    }

    /// Runs the clients for a time.
    ///
    /// # Errors
    /// The broker sends packets that are not MQTT.
    pub fn play(&mut self, time: Duration) -> io::Result<()> {
        let start = Instant::now();
        while start.elapsed() < time {
            self.turn()?;
        }
        Ok(())
    }

    /// Runs the clients until `done` returns true, and returns how long that took. Returns `None` after `limit`.
    ///
    /// # Errors
    /// As [`Self::play`], and the errors of `done`.
    pub fn play_until(
        &mut self,
        limit: Duration,
        mut done: impl FnMut() -> io::Result<bool>,
    ) -> io::Result<Option<Duration>> {
        let start = Instant::now();
        while start.elapsed() < limit {
            let check = Instant::now();
            if done()? {
                return Ok(Some(start.elapsed()));
            }
            self.play(pause_after(check).max(Duration::from_millis(50)))?;
        }
        Ok(None)
    }

    /// Closes the connections of all clients without a DISCONNECT.
    pub fn break_connections(&mut self) {
        let now = self.now();
        for at in 0..self.links.len() {
            if self.links[at].state == State::Up {
                self.cut(at, now);
            }
        }
    }

    /// From now on, some clients connect again at once, with an exchange open: they send PUBREC right behind CONNECT,
    /// leave right after SUBACK, or keep their client id and will when a node sends them away.
    pub fn hurry(&mut self) {
        self.is_hurried = true;
    }

    /// Records that a fault begins or ends.
    pub fn fault(&mut self) {
        (self.restless, self.last_fault) = (true, Some(Instant::now()));
        self.checker.see(self.now(), Seen::Fault);
    }

    /// Records that the wills so far may wait for ten minutes.
    pub(super) fn defer_wills(&mut self) {
        self.checker.see(self.now(), Seen::WillsDeferred);
    }

    /// Records that the cluster has scheduled a will for the next ten minutes.
    pub(super) fn will_is_scheduled(&mut self, will: usize) {
        self.checker.see(self.now(), Seen::WillScheduled { will });
    }

    /// Records which node was asked to stop; `None` once it has ended.
    pub fn leaves(&mut self, node: Option<usize>) {
        self.leaving = node;
    }

    /// Records that the cluster is healthy again. From now on clients expect normal service.
    pub fn calm(&mut self) {
        (self.restless, self.last_fault) = (self.checker.is_rolling_back(), Some(Instant::now()));
    }

    /// Returns the time since the start of the run in nanoseconds.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.epoch.elapsed().as_nanos() as u64
    }

    /// Converts milliseconds since 1970 to the time of [`Self::now`].
    #[must_use]
    pub fn time_of(&self, millis: u64) -> u64 {
        ((millis as f64 / 1e3 - self.began()) * 1e9) as u64
    }

    /// Records that nodes are lost, and that a restore, a recovery or a promotion follows.
    pub fn begin_rollback(&mut self) {
        self.checker.see(self.now(), Seen::RollbackBegins);
    }

    /// Records the loss that the rollback has announced. The clients whose sessions it includes subscribe again.
    ///
    /// # Errors
    /// The clients are not all ready within `limit`.
    pub fn end_rollback(&mut self, loss: Loss, limit: Duration) -> io::Result<()> {
        self.phase = Phase::SetUp;
        for at in 0..self.actors.len() {
            self.act(at, |actor, io| actor.learn_of(&loss, io));
        }
        let ready = self.until("all clients are connected and subscribed again", limit, Self::all_done);
        self.play(Duration::from_millis(300))?;
        self.checker.see(self.now(), Seen::RollbackEnds(loss));
        self.phase = Phase::Play;
        ready
    }

    pub(super) fn checker(&self) -> &Checker {
        &self.checker
    }

    /// Records a violation that a probe has found.
    pub(super) fn report(&mut self, breach: Breach, what: String) {
        self.checker.report(breach, what);
    }

    /// Returns the violations so far. Missing messages don't count yet.
    #[must_use]
    pub fn findings(&self) -> &Findings {
        self.checker.findings()
    }

    /// Records which nodes have no contact to a majority. An empty list ends the isolation.
    pub fn isolate(&mut self, nodes: &[usize]) {
        self.isolated = nodes.to_vec();
        self.checker.see(self.now(), Seen::Isolated(nodes.to_vec()));
    }

    /// Begins to measure the gaps between acknowledgements anew.
    pub fn begin_gaps(&mut self) {
        self.checker.begin_gaps();
    }

    /// Returns the longest time that a publisher has waited for an acknowledgement since [`Self::begin_gaps`].
    #[must_use]
    pub fn longest_gap(&self) -> Duration {
        Duration::from_nanos(self.checker.longest_gap(self.now()))
    }

    /// Runs the clients until every publisher above QoS 0 has received three more acknowledgements, and returns how
    /// long that took. Returns `None` after `limit`.
    ///
    /// # Errors
    /// As [`Self::play`].
    pub fn play_until_served(&mut self, limit: Duration) -> io::Result<Option<Duration>> {
        let start = Instant::now();
        let before = self.checker.acknowledged();
        while start.elapsed() < limit {
            if self.checker.acknowledged().iter().zip(&before).all(|(now, before)| *now >= before + 3) {
                return Ok(Some(start.elapsed()));
            }
            self.turn()?;
        }
        Ok(None)
    }

    /// Runs the clients until more than `count` messages have been acknowledged since the start.
    ///
    /// # Errors
    /// As [`Self::play`], and if that takes longer than `limit`.
    pub fn play_until_acknowledged(&mut self, count: u64, limit: Duration) -> io::Result<()> {
        let what = format!("more than {count} messages are acknowledged");
        self.until(&what, limit, |load| load.findings().acknowledged > count)
    }

    /// Returns the times from the first PUBLISH of a message to its acknowledgement.
    #[must_use]
    pub fn latency(&self) -> &Histogram {
        &self.latency
    }

    /// Returns the start of the run in seconds since 1970. The times in the checker's findings count from then.
    #[must_use]
    pub fn began(&self) -> f64 {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        now.saturating_sub(self.epoch.elapsed()).as_secs_f64()
    }

    /// Returns the time from the CONNACK to the first message for each session that came back from a failed node.
    #[must_use]
    pub fn first_messages(&self) -> Vec<Duration> {
        self.first_messages.iter().copied().map(Duration::from_nanos).collect()
    }

    /// Records a step of the test that did not complete in time.
    pub fn stuck(&mut self, what: String) {
        self.checker.stuck(what);
    }

    /// Lets the clients complete their operations and fetch all messages, and returns the result of the checker.
    ///
    /// # Errors
    /// As [`Self::play`].
    pub fn finish(mut self, limit: Duration) -> io::Result<Findings> {
        for (phase, what) in [(Phase::Settle, "complete their operations"), (Phase::Drain, "fetch all their messages")]
        {
            self.phase = phase;
            if !self.until_quietly(limit, Self::all_done)? {
                let names: Vec<String> = self.idle(phase);
                self.checker.stuck(format!("these clients did not {what} within {limit:?}: {}", names.join(", ")));
            }
        }
        let mut missing = self.checker.missing();
        let mut progress = Instant::now();
        // A node without a cluster publishes the wills of its earlier start only after 20 s.
        while (missing > 0 || !self.checker.is_settled()) && progress.elapsed() < limit.min(Duration::from_secs(25)) {
            self.turn()?;
            let now = self.checker.missing();
            if now != missing {
                (missing, progress) = (now, Instant::now());
            }
        }
        // Forbidden duplicates may still arrive a moment later.
        self.play(Duration::from_millis(300))?;
        for at in 0..self.actors.len() {
            self.act(at, |actor, io| actor.finish(io));
        }
        Ok(self.checker.finish())
    }

    fn add(&mut self, actor: Box<dyn Actor>, node: usize, level: Level) {
        self.swarm.add(level);
        let node = node % self.addresses.len();
        let state = State::Down { retry: 0 };
        let (attempts, heard, pinged) = Default::default();
        self.links.push(Link { level, node, wanted: true, state, attempts, heard, pinged });
        self.actors.push(actor);
    }

    fn all_done(&self) -> bool {
        self.actors.iter().all(|actor| actor.is_done(self.phase))
    }

    fn idle(&mut self, phase: Phase) -> Vec<String> {
        let idle = self.actors.iter_mut().filter(|actor| !actor.is_done(phase));
        idle.take(6).map(|actor| actor.identity().client_id).collect()
    }

    fn until(&mut self, what: &str, limit: Duration, done: impl Fn(&Self) -> bool) -> io::Result<()> {
        if self.until_quietly(limit, done)? {
            return Ok(());
        }
        let names = self.idle(self.phase).join(", ");
        let findings = self.checker.findings();
        Err(io::Error::new(
            io::ErrorKind::TimedOut,
            format!("timed out after {limit:?} waiting until {what}; not ready: {names}\n{findings}"),
        ))
    }

    fn until_quietly(&mut self, limit: Duration, done: impl Fn(&Self) -> bool) -> io::Result<bool> {
        let start = Instant::now();
        while !done(self) {
            if start.elapsed() > limit {
                return Ok(false);
            }
            self.turn()?;
        }
        Ok(true)
    }
}

fn level(id: usize) -> Level {
    if id.is_multiple_of(2) { Level::V4 } else { Level::V5 }
}
