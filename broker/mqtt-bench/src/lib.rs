//! The simulated fleet of `hermod bench`. Devices publish numbered messages, subscribers receive them, and a ledger
//! compares what the broker has acknowledged with what it has delivered. All clients share one thread.

mod fleet;
mod ledger;
mod member;

pub use fleet::run;
pub use ledger::{Counts, Latency, PAYLOAD_BYTES_MIN, Report};

use base_types::QoS;
use mqtt_client::{ClientError, Options};
use std::num::NonZeroU32;
use std::time::Duration;

/// Size and behavior of the fleet.
#[derive(Debug)]
pub struct Plan {
    /// Nodes that the clients are spread over, and fail over to. Each client sets its own id and session.
    pub nodes: Vec<Options>,
    /// Topic below which the devices publish.
    pub topic: String,
    /// Number of publishers.
    pub devices: u32,
    /// Number of subscribers. Each receives the messages of its share of the devices.
    pub subscribers: NonZeroU32,
    /// Time between two messages of a device. Must not be zero.
    pub interval: Duration,
    /// QoS of the messages and subscriptions.
    pub qos: QoS,
    /// Size of each payload, at least [`PAYLOAD_BYTES_MIN`].
    pub payload_bytes: usize,
    /// Time for which the devices publish. With `None`, they publish until SIGINT or SIGTERM.
    pub duration: Option<Duration>,
    /// Time without progress after which outstanding messages count as lost, once the devices have stopped.
    pub wait: Duration,
}

/// News from a running fleet.
#[derive(Debug)]
pub enum Event {
    /// Another second has passed: the time since the start, and the totals so far.
    Progress(Duration, Counts),
    /// The node at this address did not accept a client at the start, so the client uses another node.
    Skipped(String, String),
    /// The devices have stopped, and some messages are still under way.
    Waiting,
    /// The measurement is over, and the sessions are being removed.
    CleaningUp,
    /// The sessions of this many clients could not be removed. Their ids begin with the given prefix.
    SessionsLeft(usize, String),
}

/// Reason why the fleet can't run.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The plan has no nodes.
    #[error("no broker address is given")]
    NoNodes,
    /// No node accepts a client at the start, or a message can't be sent to any node.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The topic of the plan is invalid.
    #[error("invalid topic: {0}")]
    Topic(#[from] base_types::TopicError),
    /// The broker has refused a subscription, or granted a lower QoS.
    #[error("the broker did not grant the subscription to {filter:?}: {reason}; try another --topic or --qos")]
    Subscription {
        /// Topic filter of the subscription.
        filter: String,
        /// Reason code in the SUBACK.
        reason: String,
    },
    /// A signal arrived before all clients were connected.
    #[error("interrupted while the clients were connecting")]
    Interrupted,
    /// The operating system refuses an event loop or a signal handler.
    #[error("cannot start the event loop: {0}")]
    Runtime(#[from] std::io::Error),
    /// The histogram for the latencies can't be created.
    #[error(transparent)]
    Histogram(#[from] hdrhistogram::CreationError),
}
