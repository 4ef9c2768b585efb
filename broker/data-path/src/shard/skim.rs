//! Looks through the packets that a connection has not handled when it ends. They may have waited for a service, a
//! limit, a commit or a confirmation. A DISCONNECT among them still discards the will [MQTT-3.14.4-3], and messages
//! with QoS 0 count as dropped. Other messages are not acknowledged, so the client sends them again.
//!
//! One connection can take milliseconds, and thousands can end at once. After [`BYTES_IN_A_ROW`], the shard therefore
//! postpones the others, unless their packets decide whether a will is published now.
//!
//! The packets behind a CONNECT that is abandoned or superseded are skimmed too, because a client may send its messages
//! and leave without waiting for CONNACK. They count for a tenant only if the login is verified.

use super::Shard;
use super::connection::Conn;
use super::isolation::isolate;
use super::read::Stage;
use crate::delivery::live::SessionRef;
use crate::records::counters;
use base_types::QoS;
use bytes::{BufMut, BytesMut};
use futures_util::FutureExt;
use inbox_api::{DEFERRED_SECS, WillFate};
use mqtt_codec::{Packet, ReasonCode};
use mqtt_session::Event;
use mqtt_transport::Transport;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;
use tokio::task::coop::unconstrained;
use tokio_util::io::poll_read_buf;

/// Maximum number of bytes that are read at once from a connection that ends.
const ARRIVED_MAX: usize = 256 * 1024;
/// Size of the first read. Most connections have nothing left.
const FIRST_READ_BYTES: usize = 1024;
/// Number of skimmed bytes after which the other tasks of the shard run first.
const BYTES_IN_A_ROW: usize = 512 * 1024;

/// Progress of a shard in skimming the connections that end.
#[derive(Default)]
pub(super) struct Skims {
    /// Number of bytes that were skimmed since the other tasks have run.
    bytes: Cell<usize>,
    /// Whether the task that resets `bytes` and empties `postponed` is running.
    is_running: Cell<bool>,
    postponed: RefCell<VecDeque<(SessionRef, Postponed)>>,
}

enum Postponed {
    Skim,
    /// The client has missed messages, and is disconnected.
    End,
}

impl Skims {
    fn must_pause(&self) -> bool {
        self.bytes.get() >= BYTES_IN_A_ROW
    }
}

impl Conn {
    fn discard_deferred_will(&mut self) {
        if let Some(discard_will) = self.rare.as_mut().and_then(|rare| rare.discard_will.take()) {
            _ = discard_will.send(());
        }
    }
}

impl Shard {
    /// Appends the bytes that have arrived to the input of a connection that ends, whatever has paused reading.
    pub(super) fn read_arrived(&self, conn: &mut Conn, now: Instant) {
        let waker = conn.waker.clone().unwrap_or_else(|| Waker::noop().clone());
        let (mut cx, mut total) = (Context::from_waker(&waker), 0);
        // One task may end many connections in a row, which uses up its budget for reads. But only that budget limits
        // the control frames in a read from a WebSocket.
        let needs_budget = matches!(conn.transport, Transport::Ws(_) | Transport::Wss(_));
        while total < ARRIVED_MAX {
            conn.input.bytes.reserve(total.max(FIRST_READ_BYTES));
            let mut room = (&mut conn.input.bytes).limit(ARRIVED_MAX - total);
            let mut read = poll_fn(|cx| poll_read_buf(Pin::new(&mut conn.transport), cx, &mut room));
            let polled = if needs_budget { read.poll_unpin(&mut cx) } else { unconstrained(read).poll_unpin(&mut cx) };
            let Poll::Ready(Ok(count @ 1..)) = polled else { break };
            self.metrics.reads.inc();
            self.metrics.bytes_received.add(count as u64);
            total += count;
        }
        if total > 0 && conn.identity.is_logged_in() {
            conn.identity.tenant.count_read(self.index, now, total as u64);
        }
    }

    /// Skims the packets that have arrived when a session ends, unless an earlier packet has ended it. Returns whether
    /// a DISCONNECT among them discards the will, or false if they are skimmed later.
    pub(super) fn skim_last_packets(self: &Rc<Self>, conn: &mut Conn, now: Instant, will: WillFate) -> bool {
        if conn.input.stage != Stage::Idle {
            return false;
        }
        let can_wait = match will {
            WillFate::Discard => true,
            WillFate::Defer { secs } if secs >= DEFERRED_SECS => true,
            _ => conn.rare.as_ref().is_none_or(|rare| rare.will_target.is_none()),
        };
        if can_wait && self.skims.must_pause() && conn.is_open() && !self.shutting_down.get() {
            conn.input.stage = Stage::Postponed;
            self.skims.postponed.borrow_mut().push_back((conn.me, Postponed::Skim));
            return false;
        }
        self.skim_arrived(conn, now)
    }

    /// Drops the connection of a client that has closed it during its authentication or login.
    pub(super) fn drop_abandoned(self: &Rc<Self>, conn: &mut Conn) {
        // A client that re-authenticates has a session, whose end skims its packets.
        if conn.is_open() && !conn.session.is_connected() {
            // The packets may still be in the buffer from which the CONNECT is being decoded.
            conn.input.stage = Stage::Postponed;
            self.skims.postponed.borrow_mut().push_back((conn.me, Postponed::Skim));
            self.begin_skim_postponed();
        }
        conn.abort();
    }

    /// Disconnects a client that has missed messages, so that it subscribes again. That publishes its will, so the
    /// whole end waits if the shard has skimmed much.
    pub(super) fn end_after_missed(self: &Rc<Self>, conn: &Rc<RefCell<Conn>>) {
        if self.skims.must_pause() {
            self.skims.postponed.borrow_mut().push_back((conn.borrow().me, Postponed::End));
        } else {
            self.dispatch_to(conn, Event::Disconnect { reason: ReasonCode::ServerBusy, will: WillFate::Publish });
        }
    }

    fn begin_skim_postponed(self: &Rc<Self>) {
        if !self.skims.is_running.replace(true) {
            super::SHARD.spawn_local(Rc::clone(self).skim_postponed());
        }
    }

    /// Skims the postponed connections, and lets the other tasks run after each [`BYTES_IN_A_ROW`].
    async fn skim_postponed(self: Rc<Self>) {
        while self.skims.bytes.get() > 0 || !self.skims.postponed.borrow().is_empty() {
            tokio::task::yield_now().await;
            self.skims.bytes.set(0);
            while !self.skims.must_pause() {
                let Some((session, postponed)) = self.skims.postponed.borrow_mut().pop_front() else { break };
                let Some(conn) = self.find(session) else { continue };
                match postponed {
                    Postponed::Skim => _ = isolate(&conn, || self.skim_late(&mut conn.borrow_mut())),
                    Postponed::End => self.end_after_missed(&conn),
                }
            }
        }
        self.skims.is_running.set(false);
    }

    fn skim_late(self: &Rc<Self>, conn: &mut Conn) {
        if conn.input.stage == Stage::Postponed && self.skim_arrived(conn, self.node.clock.now()) {
            conn.discard_deferred_will();
        }
        conn.wake();
    }

    fn skim_arrived(self: &Rc<Self>, conn: &mut Conn, now: Instant) -> bool {
        conn.input.stage = Stage::Skimming;
        self.read_arrived(conn, now);
        self.skims.bytes.set(self.skims.bytes.get() + conn.input.bytes.len());
        if !conn.input.is_empty() {
            self.begin_skim_postponed();
        }
        let discards_will = self.skim(conn);
        // Many connections may end at once, and closing takes seconds. Each keeps only its incomplete packet meanwhile.
        conn.input.bytes = BytesMut::from(&conn.input.bytes[..]);
        discards_will
    }

    /// Skims the packets that have crossed the end of a connection. Only a deferred will can still be discarded.
    pub(super) fn skim_while_lingering(&self, conn: &mut Conn) {
        if self.skim(conn) {
            conn.discard_deferred_will();
        }
    }

    /// Drops the complete packets in the input, and all bytes after a DISCONNECT or a malformed packet. Returns whether
    /// a DISCONNECT discards the will.
    pub(super) fn skim(&self, conn: &mut Conn) -> bool {
        let (mut lost, mut discards_will) = (0, false);
        while conn.input.stage == Stage::Skimming {
            let packet = match conn.input.decoder.decode(&mut conn.input.bytes) {
                Ok(Some(packet)) => packet,
                Ok(None) => break,
                Err(_) => {
                    conn.input.stage = Stage::Ended;
                    break;
                }
            };
            self.count_received(conn, &packet);
            match packet {
                Packet::Publish(publish) if publish.qos == QoS::AtMostOnce => lost += 1,
                Packet::Disconnect(disconnect) => {
                    discards_will = conn.session.discards_will(&disconnect);
                    conn.input.stage = Stage::Ended;
                }
                _ => {}
            }
        }
        if conn.input.stage != Stage::Skimming {
            conn.input.bytes.clear();
        }
        if lost > 0 {
            self.count_dropped(counters::UNAVAILABLE, lost);
        }
        discards_will
    }
}
