//! Writes the output of a connection, as much of it as the transport takes.

use super::connection::{Conn, Phase};
use super::outbox::Outbox;
use super::throttle::Throttle;
use crate::machine::output::OutputShare;
use bytes::BytesMut;
use mqtt_codec::{Packet, Version, encode};
use mqtt_transport::Transport;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};
use telemetry::ShardMetrics;
use tokio::io::AsyncWrite;
use tracing::debug;

/// Size of a client's unsent output, in bytes, above which further messages with QoS 1 and 2 wait in the queue of its
/// session.
pub(super) const OUTBOX_HIGH: usize = 1024 * 1024;

/// Size of a client's unsent output, in bytes, from which it is written at once, without waiting for the task that
/// writes the output of all connections (`flush.rs`).
const WRITE_FROM: usize = 48 * 1024;

/// Time without progress after which a client counts as one that has stopped reading.
const STOPPED_AFTER: Duration = Duration::from_secs(5);

/// Maximum time for which the last packets of a client are read after a write to it has failed.
const LAST_READS: Duration = Duration::from_secs(2);

/// Factor by which more output may wait for a client that still reads. A camera can send a burst of pictures within the
/// time in which its subscriber reads one.
const MORE_WHILE_READING: u64 = 8;

/// Output that the client's transport has not taken yet, and the limits for it.
pub(super) struct Output {
    pub(super) outbox: Outbox,
    /// Size of the unsent output when the client last took some of it.
    left_to_write: usize,
    /// Part of the node's memory for unsent output and queues that this connection uses.
    pub(super) memory: OutputShare,
    pub(super) throttle: Throttle,
    /// Time since which the transport has taken nothing.
    pub(super) blocked_since: Option<Instant>,
    /// Time at which the connection ends at the latest, because a write has found it closed.
    pub(super) broken_until: Option<Instant>,
    /// Time of the next WebSocket ping.
    pub(super) ping_due: Option<Instant>,
    /// Whether the last output and the end of the connection wait until the client's will is deferred.
    pub(super) is_held: bool,
}

impl Output {
    pub(super) fn new(memory: OutputShare, transport: &Transport, now: Instant) -> Self {
        Self {
            outbox: Outbox::default(),
            left_to_write: 0,
            memory,
            throttle: Throttle::default(),
            blocked_since: None,
            broken_until: None,
            is_held: false,
            // The client has just received the answer to its upgrade request, so the first ping can wait.
            ping_due: transport.ping_interval().and_then(|interval| now.checked_add(interval)),
        }
    }

    /// Returns whether further QoS 0 messages for the client are dropped, because it reads too slowly or the node has
    /// no memory left for its output. `bytes_max` is the limit for a client that has stopped reading.
    pub(super) fn is_full(&self, bytes_max: u64, now: Instant) -> bool {
        let since_progress = self.outbox.len().saturating_sub(self.left_to_write) as u64;
        let has_stopped = || self.blocked_since.is_some_and(|since| now.duration_since(since) >= STOPPED_AFTER);
        since_progress > bytes_max && (since_progress / MORE_WHILE_READING > bytes_max || has_stopped())
            || !self.memory.has_room(self.outbox.memory())
    }

    /// Returns whether there is enough output to write it at once, without waiting for the task in `flush.rs`. Writing
    /// it early keeps the output buffer small enough to be reused.
    pub(super) fn fills_a_write(&self) -> bool {
        self.outbox.len() >= WRITE_FROM && self.blocked_since.is_none()
    }
}

/// Returns whether a write has failed because the client has closed its socket. Its last packets, such as DISCONNECT,
/// may still be unread, so the connection ends when reading gets to the end, or after [`LAST_READS`].
fn is_closed_by_client(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset)
}

impl Conn {
    /// Returns whether the session can go on with the messages that it held back because too much output was unsent.
    pub(super) fn can_resume(&self) -> bool {
        self.session.is_held() && self.output.outbox.len() < OUTBOX_HIGH / 2
    }

    /// Writes the unsent output. If the transport does not take all of it, the connection's task writes the rest.
    pub(super) fn write(
        &mut self,
        spare: &mut Vec<BytesMut>,
        metrics: &ShardMetrics,
        bytes_per_sec: u64,
        now: Instant,
    ) {
        if self.output.outbox.is_empty() || self.output.is_held || matches!(self.phase, Phase::Gone) {
            return;
        }
        if self.is_open() && self.output.throttle.next_start(now).is_some() {
            return;
        }
        let waker = self.waker.clone().unwrap_or_else(|| Waker::noop().clone());
        let output = &mut self.output;
        let before = output.outbox.len();
        let result = output.outbox.poll_write(&mut self.transport, &mut Context::from_waker(&waker));
        metrics.writes.inc();
        let written = before - output.outbox.len();
        metrics.bytes_sent.add(written as u64);
        output.throttle.record(now, written, bytes_per_sec);
        match result {
            Poll::Ready(Err(error)) if !is_closed_by_client(&error) => self.abort(),
            Poll::Ready(result) => {
                if result.is_err() {
                    output.outbox = Outbox::default();
                    output.broken_until.get_or_insert(now + LAST_READS);
                }
                output.blocked_since = None;
                output.left_to_write = 0;
                output.memory.set(0);
                output.outbox.give_back(spare);
            }
            Poll::Pending => {
                if written > 0 || output.blocked_since.is_none() {
                    output.blocked_since = Some(now);
                    output.left_to_write = output.outbox.len();
                }
                output.memory.set(output.outbox.memory());
            }
        }
        // TLS and WebSocket buffer their frames. TCP needs no flush.
        if !matches!(self.transport, Transport::Tcp(_)) {
            self.flush_transport();
        }
    }

    /// Appends a packet other than PUBLISH to the outbox.
    pub(super) fn send(&mut self, packet: &Packet, spare: &mut Vec<BytesMut>) {
        let version = self.session.version().unwrap_or(Version::V4);
        self.output.outbox.take_spare(spare);
        if let Err(error) = self.output.outbox.append(|out| encode(packet, version, out)) {
            debug!(client = ?self.session.client_id(), %error, "a packet for this client was not sent: it can't be encoded");
        }
    }

    /// Sends a WebSocket ping if one is due.
    pub(super) fn ping_if_due(&mut self, now: Instant) {
        if !self.is_open() || self.output.ping_due.is_none_or(|due| now < due) {
            return;
        }
        self.output.ping_due = self.transport.ping_interval().and_then(|interval| now.checked_add(interval));
        self.transport.ping();
        self.flush_transport();
    }

    fn flush_transport(&mut self) {
        let waker = self.waker.clone().unwrap_or_else(|| Waker::noop().clone());
        if let Poll::Ready(Err(error)) = Pin::new(&mut self.transport).poll_flush(&mut Context::from_waker(&waker))
            && !is_closed_by_client(&error)
        {
            self.abort();
        }
    }
}
