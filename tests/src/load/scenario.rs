//! List of all load scenarios.

use super::flow::{Flow, PAYLOAD, Route};
use super::queued::Queued;
use super::{Figures, Target, connects, durable, fleet, memory, queued, retained, streams, subscribes};
use crate::Listener;
use std::io;

/// Load scenario with a name.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// Name on the command line.
    pub name: &'static str,
    /// Short description of the load.
    pub title: &'static str,
    /// Highest allowed ratio of Hermod's CPU time per message to that of Mosquitto. [`Self::flashmq_bar`] returns the
    /// one for FlashMQ.
    pub bar: Option<f64>,
    /// Lowest CPU time per message that was measured for any other broker, as the same ratio.
    pub best: Option<f64>,
    kind: Kind,
    over: Over,
}

/// Protocol that carries MQTT in a scenario.
#[derive(Clone, Copy, Debug)]
enum Over {
    Tcp,
    Tls,
    WebSocket,
}

#[derive(Clone, Copy, Debug)]
enum Kind {
    Flow(Flow),
    Retained { set: bool },
    Connects { at_once: bool },
    Handshakes { resumed: bool },
    Subscribes { clients: usize, each: usize },
    Queued(Queued),
    FullQueues,
    Stream { read: bool },
    Idle { connections: usize, subscribed: bool },
    Subscriptions,
    Durable,
    Fleet,
}

/// All load scenarios.
pub const SCENARIOS: &[Scenario] = &[
    flow("fan-in-0", "fan-in QoS 0, 10 × 100 → 2", Some((0.35, 0.19)), Route::FanIn, 10, 2, 0, 100),
    flow("fan-in-1", "fan-in QoS 1, 20 × 50 → 4", Some((0.30, 0.13)), Route::FanIn, 20, 4, 1, 50),
    flow("fan-in-2", "fan-in QoS 2, 20 × 50 → 4", Some((0.30, 0.10)), Route::FanIn, 20, 4, 2, 50),
    flow("pairs-0", "100 pairs QoS 0, window 10", Some((0.50, 0.31)), Route::Pairs, 100, 100, 0, 10),
    flow("pairs-1", "100 pairs QoS 1, window 10", Some((0.45, 0.26)), Route::Pairs, 100, 100, 1, 10),
    flow("pairs-500", "500 pairs QoS 1, window 1", Some((1.0, 1.0)), Route::Pairs, 500, 500, 1, 1),
    flow("pairs-500-0", "500 pairs QoS 0, window 1", Some((1.0, 1.0)), Route::Pairs, 500, 500, 0, 1),
    flow("fan-out-0", "fan-out 1 → 1000 QoS 0, window 10", Some((0.76, 0.41)), Route::FanOut, 1, 1000, 0, 10),
    flow("fan-out-1", "fan-out 1 → 1000 QoS 1, window 10", Some((0.79, 0.79)), Route::FanOut, 1, 1000, 1, 10),
    flow("shared-1", "shared group QoS 1, 20 × 20 → 10", Some((0.45, 0.25)), Route::Shared, 20, 10, 1, 20),
    // The smallest payload with room for the publisher, the number and the time of a message
    sized("20b-0", "20 bytes, fan-in QoS 0, 10 × 100 → 2", 20, 0),
    sized("1k-0", "1 KiB, fan-in QoS 0, 10 × 100 → 2", 1 << 10, 0),
    sized("1k-1", "1 KiB, fan-in QoS 1, 10 × 100 → 2", 1 << 10, 1),
    sized("4k-0", "4 KiB, fan-in QoS 0, 10 × 100 → 2", 4 << 10, 0),
    sized("4k-1", "4 KiB, fan-in QoS 1, 10 × 100 → 2", 4 << 10, 1),
    sized("16k-0", "16 KiB, fan-in QoS 0, 10 × 100 → 2", 16 << 10, 0),
    sized("16k-1", "16 KiB, fan-in QoS 1, 10 × 100 → 2", 16 << 10, 1),
    paced("paced-1", "5,000 msg/s over 100 pairs QoS 1", Some((1.2, 1.0)), 5000),
    other("retained-read", "50,000 retained, read by # ten times", Some((0.6, 0.43)), Kind::Retained { set: false }),
    other("retained-set", "50,000 retained, set at QoS 1", Some((3.0, 0.42)), Kind::Retained { set: true }),
    queued("queue-write", "100,000 messages queued for 10 sessions", 10, 10_000, false, false),
    queued("queue-drain", "the same when their clients return", 10, 10_000, false, true),
    queued("copies-write", "1,000 messages queued for 100 sessions each", 100, 1_000, true, false),
    queued("copies-drain", "the same when their clients return", 100, 1_000, true, true),
    other("connects", "10,000 clients connect and disconnect", Some((1.0, 1.0)), Kind::Connects { at_once: false }),
    subscribing("subscribe-one", "10,000 clients subscribe to one filter each", 10_000, 1),
    subscribing("subscribe-many", "100 clients subscribe to 1,000 filters each", 100, 1_000),
    tls("tls-full", "2,000 full TLS handshakes", Kind::Handshakes { resumed: false }),
    tls("tls-resumed", "2,000 resumed TLS handshakes", Kind::Handshakes { resumed: true }),
    tls("tls-pairs", "TLS, 1,000 pairs QoS 1, window 1", Kind::Flow(single_messages(TLS_CLIENTS / 2))),
    tls("tls-idle", "2,000 idle TLS connections", Kind::Idle { connections: TLS_CLIENTS, subscribed: false }),
    Scenario {
        over: Over::WebSocket,
        ..other("ws-pairs", "WebSocket, 500 pairs QoS 1, window 1", Some((1.0, 1.0)), Kind::Flow(single_messages(500)))
    },
    other("full-queues", "queues that are full drop their oldest", None, Kind::FullQueues),
    other("stream-write", "300,000 messages stored in a stream", None, Kind::Stream { read: false }),
    other("stream-read", "the same, read by four workers", None, Kind::Stream { read: true }),
    other("crowd", "20,000 clients connect at the same moment", None, Kind::Connects { at_once: true }),
    other("idle", "5,000 idle connections", None, Kind::Idle { connections: 5_000, subscribed: false }),
    other(
        "idle-subscribed",
        "5,000 idle connections, one subscription",
        None,
        Kind::Idle { connections: 5_000, subscribed: true },
    ),
    other("subscriptions", "1 M subscriptions of 200 clients", None, Kind::Subscriptions),
    other("durable", "QoS 1 to offline sessions, 100 × 10", None, Kind::Durable),
    other("fleet", "1,000 sessions return to 2,000 messages", None, Kind::Fleet),
    other("long-queues", "10 M messages queued for 1,000 sessions", None, Kind::Queued(LONG_QUEUES)),
    other(
        "long-drain",
        "the same when their clients return",
        None,
        Kind::Queued(Queued { drained: true, ..LONG_QUEUES }),
    ),
];

const TLS_CLIENTS: usize = 2_000;
const LONG_QUEUES: Queued = Queued { sessions: 1_000, each: 10_000, shared: false, drained: false };

/// Returns the load scenario called `name`.
#[must_use]
pub fn scenario(name: &str) -> Option<&'static Scenario> {
    SCENARIOS.iter().find(|scenario| scenario.name == name)
}

impl Scenario {
    /// Returns the highest allowed ratio of Hermod's CPU time per message to that of FlashMQ. There is one only
    /// for payloads of more than 256 bytes.
    #[must_use]
    pub fn flashmq_bar(&self) -> Option<f64> {
        matches!(self.kind, Kind::Flow(flow) if flow.payload > PAYLOAD).then_some(0.7)
    }

    /// Returns whether the scenario works with the default configuration of any broker.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        matches!(self.over, Over::Tcp) && self.hermod_argument().is_none()
    }

    /// Returns the argument of `hermod start` that the scenario needs besides those of its listener.
    #[must_use]
    pub fn hermod_argument(&self) -> Option<&'static str> {
        matches!(self.kind, Kind::Stream { .. }).then_some(streams::DECLARATION)
    }

    /// Returns the listener that a broker needs for the scenario, unless its clients use plain TCP.
    ///
    /// # Errors
    /// As [`Listener::tls`].
    pub fn listener(&self) -> io::Result<Option<Listener>> {
        match self.over {
            Over::Tcp => Ok(None),
            Over::Tls => Listener::tls().map(Some),
            Over::WebSocket => Listener::websocket().map(Some),
        }
    }

    /// Runs the scenario against a broker.
    ///
    /// # Errors
    /// The broker refuses a request or closes a connection that the scenario needs.
    pub fn run(&self, target: &Target) -> io::Result<Figures> {
        let mut figures = match self.kind {
            Kind::Flow(flow) => flow.run(target),
            Kind::Retained { set } => retained::run(target, 50_000, 10, set),
            Kind::Connects { at_once: false } => connects::one_by_one(target, 10_000),
            Kind::Connects { at_once: true } => connects::at_once(target, 20_000),
            Kind::Handshakes { resumed } => connects::handshakes(target, TLS_CLIENTS, resumed),
            Kind::Subscribes { clients, each } => subscribes::run(target, clients, each),
            Kind::Queued(queued) => queued.run(target),
            Kind::FullQueues => queued::full(target),
            Kind::Stream { read } => streams::write_and_read(target, 300_000)
                .map(|[written, all_read]| if read { all_read } else { written }),
            Kind::Idle { connections, subscribed } => memory::idle(target, connections, subscribed),
            Kind::Subscriptions => memory::subscriptions(target, 5_000),
            Kind::Durable => durable::run(target, 100, 10, 900),
            Kind::Fleet => fleet::run(target, 1_000, 2_000),
        }?;
        figures.scenario = self.name.to_owned();
        Ok(figures)
    }

    /// Returns whether the scenario takes minutes. Then it runs only if somebody names it.
    #[must_use]
    pub fn is_long(&self) -> bool {
        matches!(self.kind, Kind::Queued(queued) if queued.sessions == LONG_QUEUES.sessions)
    }

    /// Returns whether the scenario has a limit for the CPU time per message, so that another broker must run it for
    /// comparison. The other scenarios measure only Hermod's memory or durability.
    #[must_use]
    pub fn has_bar(&self) -> bool {
        self.bar.is_some()
    }
}

#[allow(clippy::too_many_arguments, reason = "each call is a row of the table above")]
const fn flow(
    name: &'static str,
    title: &'static str,
    bars: Option<(f64, f64)>,
    route: Route,
    publishers: usize,
    receivers: usize,
    qos: u8,
    window: u64,
) -> Scenario {
    other(
        name,
        title,
        bars,
        Kind::Flow(Flow { publishers, receivers, route, qos, payload: PAYLOAD, window, rate: None }),
    )
}

/// Creates a scenario with payloads of another size.
const fn sized(name: &'static str, title: &'static str, payload: usize, qos: u8) -> Scenario {
    let flow = Flow { publishers: 10, receivers: 2, route: Route::FanIn, qos, payload, window: 100, rate: None };
    other(name, title, Some((0.12, 0.12)), Kind::Flow(flow))
}

const fn paced(name: &'static str, title: &'static str, bars: Option<(f64, f64)>, rate: u64) -> Scenario {
    let flow = Flow {
        publishers: 100,
        receivers: 100,
        route: Route::Pairs,
        qos: 1,
        payload: PAYLOAD,
        window: u64::MAX,
        rate: Some(rate),
    };
    other(name, title, bars, Kind::Flow(flow))
}

/// Returns pairs of clients that exchange one message at a time.
const fn single_messages(pairs: usize) -> Flow {
    Flow { publishers: pairs, receivers: pairs, route: Route::Pairs, qos: 1, payload: PAYLOAD, window: 1, rate: None }
}

const fn subscribing(name: &'static str, title: &'static str, clients: usize, each: usize) -> Scenario {
    other(name, title, Some((1.2, 1.0)), Kind::Subscribes { clients, each })
}

const fn tls(name: &'static str, title: &'static str, kind: Kind) -> Scenario {
    Scenario { over: Over::Tls, ..other(name, title, Some((0.7, 1.0)), kind) }
}

/// Creates a scenario with messages for offline clients.
const fn queued(
    name: &'static str,
    title: &'static str,
    sessions: usize,
    each: u64,
    shared: bool,
    drained: bool,
) -> Scenario {
    other(name, title, Some((1.2, 1.0)), Kind::Queued(Queued { sessions, each, shared, drained }))
}

const fn other(name: &'static str, title: &'static str, bars: Option<(f64, f64)>, kind: Kind) -> Scenario {
    let (bar, best) = match bars {
        Some((bar, best)) => (Some(bar), Some(best)),
        None => (None, None),
    };
    Scenario { name, title, bar, best, kind, over: Over::Tcp }
}
