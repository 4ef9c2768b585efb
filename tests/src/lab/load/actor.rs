//! Behaviour of a client in the fault laboratory, and the data that the client gets each time it acts, such as the time
//! and its output buffer.

use crate::Histogram;
use crate::lab::checker::{Checker, Event, Loss};
use crate::random::Random;
use crate::wire::{Incoming, Level};

/// Phase of a run in the fault laboratory, which decides what the clients do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    /// Clients connect and subscribe.
    SetUp,
    Play,
    /// Clients complete the operations that they have begun.
    Settle,
    /// Clients fetch all messages that are queued for them.
    Drain,
}

/// Behaviour of a client. A `Link` connects the client to a node, and to another node after a failure.
pub(super) trait Actor {
    /// Returns the client id, session and will for the next connection.
    fn identity(&mut self) -> Identity;
    /// Writes the packets that the client sends right behind CONNECT.
    fn dialed(&mut self, _out: &mut Vec<u8>) {}
    fn connected(&mut self, session_present: bool, receive_maximum: u16, io: &mut Io<'_>);
    fn packet(&mut self, incoming: &Incoming<'_>, io: &mut Io<'_>);
    fn disconnected(&mut self, io: &mut Io<'_>);
    /// Sends the packets that are due at this time. Only a client that is online may write to `io.out`.
    fn tick(&mut self, io: &mut Io<'_>);
    /// Returns whether the client has completed the given phase.
    fn is_done(&self, phase: Phase) -> bool;
    /// Tells the checker which state of the client an announced loss includes. A client that has lost its session
    /// subscribes again even after Session Present: as P1 warns, a CONNECT that it gave up may have created an empty
    /// one.
    fn learn_of(&mut self, _loss: &Loss, _io: &mut Io<'_>) {}
    /// Reports the last results to the checker at the end of the run.
    fn finish(&mut self, _io: &mut Io<'_>) {}
}

#[derive(Clone, Debug, Default)]
pub(super) struct Identity {
    pub(super) client_id: String,
    pub(super) persistent: bool,
    /// Whether a persistent session begins anew. Only MQTT 5.0 allows that.
    pub(super) starts_clean: bool,
    pub(super) will: Option<(String, String)>,
}

/// Data that a client gets each time it acts: the state of the run and of its connection, and the objects to which it
/// reports.
pub(super) struct Io<'a> {
    /// Time in nanoseconds since the start of the run.
    pub(super) at: u64,
    pub(super) phase: Phase,
    pub(super) online: bool,
    pub(super) level: Level,
    pub(super) node: usize,
    pub(super) nodes: usize,
    /// Nodes to which clients connect.
    pub(super) listed: &'a [usize],
    /// Whether the client's node has no contact to a majority.
    pub(super) isolated: bool,
    /// Whether the cluster is healthy and had no fault in the last 3 s.
    pub(super) calm: bool,
    /// Whether the client's node was asked to stop.
    pub(super) leaving: bool,
    /// Whether some clients connect again at once, with an exchange open.
    pub(super) is_hurried: bool,
    pub(super) out: &'a mut Vec<u8>,
    pub(super) wish: LinkRequest,
    pub(super) checker: &'a mut Checker,
    pub(super) latency: &'a mut Histogram,
    /// Time from the CONNACK to the first message, in nanoseconds, of each session that came back from a failed node.
    pub(super) first_messages: &'a mut Vec<u64>,
    pub(super) random: &'a mut Random,
}

impl Io<'_> {
    pub(super) fn see(&mut self, event: Event) {
        self.checker.see(self.at, event);
    }
}

/// Request of a client to connect it to a node or to end its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LinkRequest {
    Nothing,
    /// Connect to the next node.
    Hop,
    /// Close the connection without DISCONNECT, and stay offline.
    Break,
    /// Send DISCONNECT, and stay offline.
    Leave,
    /// Connect, first to the node with this number.
    Come(usize),
}

pub(super) const fn millis(millis: u64) -> u64 {
    millis * 1_000_000
}
