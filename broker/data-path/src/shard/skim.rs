//! Looks through the packets that a connection has not handled when it ends. They may have waited for a service, a
//! limit, a commit or a confirmation. A DISCONNECT among them still discards the will [MQTT-3.14.4-3], and messages
//! with QoS 0 count as dropped. Other messages are not acknowledged, so the client sends them again.

use super::Shard;
use super::connection::Conn;
use super::read::Stage;
use crate::records::counters;
use base_types::QoS;
use bytes::{BufMut, BytesMut};
use futures_util::FutureExt;
use mqtt_codec::Packet;
use mqtt_transport::Transport;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Instant;
use tokio::task::coop::unconstrained;
use tokio_util::io::poll_read_buf;

/// Maximum number of bytes that are read at once from a connection that ends.
const ARRIVED_MAX: usize = 256 * 1024;
/// Size of the first read. Most connections have nothing left.
const FIRST_READ_BYTES: usize = 1024;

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
        if total > 0 {
            conn.identity.tenant.count_read(self.index, now, total as u64);
        }
    }

    /// Skims the packets that have arrived when a session ends, unless an earlier packet has ended it. Returns whether
    /// a DISCONNECT among them discards the will.
    pub(super) fn skim_last_packets(&self, conn: &mut Conn, now: Instant) -> bool {
        if conn.input.stage != Stage::Idle {
            return false;
        }
        conn.input.stage = Stage::Skimming;
        self.read_arrived(conn, now);
        let discards_will = self.skim(conn);
        // Many connections may end at once, and closing takes seconds. Each keeps only its incomplete packet meanwhile.
        conn.input.bytes = BytesMut::from(&conn.input.bytes[..]);
        discards_will
    }

    /// Skims the packets that have crossed the end of a connection. Only a deferred will can still be discarded.
    pub(super) fn skim_while_lingering(&self, conn: &mut Conn) {
        if self.skim(conn)
            && let Some(discard_will) = conn.rare.as_mut().and_then(|rare| rare.discard_will.take())
        {
            _ = discard_will.send(());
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
