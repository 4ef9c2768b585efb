//! Reads bytes from a client, decodes them to packets, and passes the packets to the MQTT session.

use super::connection::{Conn, Phase};
use super::publish::{Published, Publishing};
use super::throttle::Throttle;
use super::{Moment, Shard};
use crate::records::counters;
use crate::tenants::quotas::{Quota, Shortage};
use bytes::{BufMut, BytesMut};
use mqtt_codec::{Decoder, Packet, ReasonCode, Role};
use mqtt_session::Event;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio_util::io::poll_read_buf;
use tracing::debug;

/// Maximum number of bytes in one read from a client.
const READ_BYTES: usize = 64 * 1024;
/// The same while back pressure stops messages. The bytes behind a PUBLISH then wait in memory, for each connection.
const SHORT_READ_BYTES: usize = 1024;
/// The same while several tenants have clients.
const SHARED_READ_BYTES: usize = 16 * 1024;

/// Size of a PUBLISH, from which the number of messages in a read is estimated.
const USUAL_PUBLISH_BYTES: usize = 256;

/// Maximum size of an incomplete packet that is copied to the read buffer of the shard, which all its connections use
/// in turn. A longer packet has a buffer of its own.
const COPIED_MAX: usize = 16 * 1024;

/// Received bytes that are not decoded yet, and the limits for reading more.
pub(super) struct Input {
    pub(super) decoder: Decoder,
    pub(super) stage: Stage,
    /// Bytes of an incomplete packet, or of packets that must wait.
    pub(super) bytes: BytesMut,
    /// Deadline for the next bytes of the incomplete packet that `bytes` begins with.
    pub(super) packet_due: Option<Instant>,
    /// Time of the timer for `packet_due`. There is one timer at a time, however many packets arrive in pieces.
    packet_timer: Option<Instant>,
    pub(super) throttle: Throttle,
    /// Whether the connection's task read nothing when it last ran, because the MQTT session accepted no packets, or
    /// because a received packet had to wait for earlier ones.
    pub(super) is_paused: bool,
    /// Whether `bytes` begins with a PUBLISH that did not fit into the last step.
    pub(super) has_more: bool,
}

/// Use of the received bytes of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Idle,
    /// The bytes are being decoded, and are not in [`Input::bytes`] meanwhile.
    Decoding,
    /// The session has ended, and its remaining packets wait until they are skimmed. The transport stays until then.
    Postponed,
    /// The session has ended, and its remaining packets are [skimmed](Shard::skim).
    Skimming,
    /// Further bytes have no effect, because the packets have ended or their boundaries are unknown.
    Ended,
}

/// Messages that a connection handles in one step.
pub(super) struct Step {
    pub(super) at: Moment,
    /// Maximum number of PUBLISH packets.
    pub(super) size: usize,
    pub(super) published: Vec<Published>,
}

fn is_publish(first: Option<&u8>) -> bool {
    matches!(first, Some(0x30..0x40))
}

/// Returns the topic of the PUBLISH at the start of `bytes`, once it has arrived.
fn topic_of(bytes: &[u8]) -> Option<&str> {
    let length_ends = bytes.iter().skip(1).take(4).position(|byte| byte & 0x80 == 0)?;
    let (length, rest) = bytes.get(length_ends + 2..)?.split_first_chunk()?;
    str::from_utf8(rest.get(..usize::from(u16::from_be_bytes(*length)))?).ok()
}

/// Returns whether the packet with this first byte waits for the bandwidth quota of its tenant. PUBACK, PUBREC, PUBREL,
/// PUBCOMP, PINGREQ and DISCONNECT don't.
fn is_metered(first: Option<&u8>) -> bool {
    !matches!(first, None | Some(0x40..0x80 | 0xc0..0xf0))
}

impl Input {
    pub(super) fn new(packet_bytes_max: u32) -> Self {
        Self {
            decoder: Decoder::new(Role::Server, packet_bytes_max),
            stage: Stage::Idle,
            bytes: BytesMut::new(),
            packet_due: None,
            packet_timer: None,
            throttle: Throttle::default(),
            is_paused: false,
            has_more: false,
        }
    }

    pub(super) fn set_max_packet_size(&mut self, bytes: u32) {
        self.decoder.set_max_packet_size(bytes);
    }

    pub(super) fn begins_with_publish(&self) -> bool {
        is_publish(self.bytes.first())
    }

    /// Returns whether the next packet is a DISCONNECT of the usual size that has arrived completely.
    pub(super) fn begins_with_disconnect(&self) -> bool {
        matches!(&self.bytes[..], [0xe0, length, rest @ ..] if *length < 0x80 && rest.len() >= usize::from(*length))
    }

    /// Returns whether all received bytes are decoded.
    pub(super) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Sets the deadline for the next part of an incomplete packet: it must arrive within `limit`. `bytes` is the
    /// number of bytes of the packet that have arrived already. `packets` is true if complete packets have arrived
    /// before it. `waits` is true if this node does not read the packet now; then it has no deadline.
    fn await_rest(&mut self, bytes: usize, packets: bool, waits: bool, now: Instant, limit: Duration) {
        self.packet_due = match self.packet_due {
            _ if bytes == 0 || waits => None,
            Some(due) if !packets => Some(due),
            _ => now.checked_add(limit),
        };
    }

    /// Returns the time at which a new timer for the incomplete packet must fire. Returns `None` if there is no such
    /// packet, or if its timer is set already.
    pub(super) fn next_packet_timer(&mut self) -> Option<Instant> {
        if self.packet_timer.is_some() {
            return None;
        }
        self.packet_timer = self.packet_due;
        self.packet_timer
    }

    /// Forgets the timer for the incomplete packet once it has fired.
    pub(super) fn timer_fired(&mut self, now: Instant) {
        self.packet_timer = self.packet_timer.filter(|at| *at > now);
    }
}

impl Conn {
    /// Returns whether the packet at the start of `bytes` must wait until earlier packets have taken effect. SUBSCRIBE
    /// and UNSUBSCRIBE wait for the messages that were published before them. PUBLISH waits for an earlier SUBSCRIBE if
    /// the message may pass through a store, if the client has a persistent session, or if it joins a group on that
    /// topic. DISCONNECT waits until earlier messages are routed. Each packet waits while a service decides about an
    /// earlier one. `published` is true if earlier messages of the same read are not routed yet.
    fn must_wait(&self, bytes: &[u8], published: bool) -> bool {
        const RETAIN: u8 = 1;
        if self.is_paused_by_service() {
            return true;
        }
        match bytes.first() {
            Some(first @ 0x30..0x40) => {
                self.subscriptions.pending > 0
                    && !self.subscriptions.is_taken_over
                    && (first & RETAIN != 0
                        || self.session.has_inbox()
                        || topic_of(bytes).is_some_and(|topic| self.subscriptions.order.is_joining(topic))
                        || self.keeps_topic_order())
            }
            // It could replace a stream reader that is still opening, whose SUBACK would then have no outcome.
            Some(0x80..0x90) if self.subscriptions.pending > 0 && self.reads_streams() => true,
            Some(0x80..0x90 | 0xa0..0xb0) => {
                published || self.session.delays_publishes() || self.publishing().is_some_and(Publishing::is_busy)
            }
            Some(0xe0) => published || self.delays_disconnect(),
            _ => false,
        }
    }

    fn over_quota_until(&self, now: Instant) -> Option<Instant> {
        self.rare.as_ref()?.over_quota_until.filter(|until| now < *until)
    }

    /// Returns whether a received packet waits for the bandwidth quota of the tenant, and for nothing else.
    pub(super) fn is_held_by_quota(&self, now: Instant) -> bool {
        self.over_quota_until(now).is_some() && is_metered(self.input.bytes.first()) && !self.input.is_paused
    }

    /// Returns whether reading from the client is paused.
    pub(super) fn is_paused(&self) -> bool {
        self.session.inbound_paused() || self.must_wait(&self.input.bytes, false)
    }

    pub(super) fn is_packet_late(&self, now: Instant) -> bool {
        self.is_open() && self.input.packet_due.is_some_and(|due| due <= now)
    }

    /// Returns the event that ends the connection because the rest of a packet did not arrive in time.
    pub(super) fn packet_is_late(&mut self) -> Event {
        self.input.packet_due = None;
        self.report.end_cause = Some(counters::PACKET_TIMEOUT);
        let detail = "the client sent only a part of a packet, and nothing more within packetTimeoutSec".to_owned();
        Event::Malformed { reason: ReasonCode::ImplementationSpecificError, detail }
    }
}

impl Shard {
    /// Handles the packets that had to wait, or else the packets of one read. Pending if the client has sent nothing.
    pub(super) fn poll_packets(self: &Rc<Self>, conn: &mut Conn, cx: &mut Context<'_>, step: &mut Step) -> Poll<()> {
        if !conn.input.bytes.is_empty() && self.decode_waiting(conn, step) {
            return Poll::Ready(());
        }
        self.read(conn, cx, step)
    }

    /// Decodes bytes of earlier reads. Returns whether they contained a complete packet that need not wait any more,
    /// or one that pauses reading.
    pub(super) fn decode_waiting(self: &Rc<Self>, conn: &mut Conn, step: &mut Step) -> bool {
        let mut bytes = std::mem::take(&mut conn.input.bytes);
        let before = bytes.len();
        self.decode(conn, &mut bytes, step);
        let is_decoded =
            bytes.len() < before || !conn.is_open() || conn.input.throttle.next_start(step.at.now).is_some();
        if !bytes.is_empty() {
            conn.input.bytes = bytes;
        }
        is_decoded
    }

    /// Reads once from the transport, and handles the packets of this read.
    fn read(self: &Rc<Self>, conn: &mut Conn, cx: &mut Context<'_>, step: &mut Step) -> Poll<()> {
        let at = step.at;
        // Connections read into a buffer that they share, behind a copy of the incomplete packet. A long packet grows
        // in a buffer of its own instead, so that it is not copied with each read.
        let is_long = conn.input.bytes.len() > COPIED_MAX;
        let mut shared = self.read_buffer.borrow_mut();
        let mut buffer = if is_long { std::mem::take(&mut conn.input.bytes) } else { std::mem::take(&mut *shared) };
        if is_long {
            buffer.reserve(buffer.len().min(16 * READ_BYTES));
        } else {
            buffer.reserve(COPIED_MAX + READ_BYTES);
            buffer.extend_from_slice(&conn.input.bytes);
        }
        let bytes_max = match step.size {
            0 => SHORT_READ_BYTES,
            _ if conn.over_quota_until(at.now).is_some() => SHORT_READ_BYTES,
            _ if !is_long && self.node.tenants.compete() => SHARED_READ_BYTES,
            _ => usize::MAX,
        };
        match poll_read_buf(Pin::new(&mut conn.transport), cx, &mut (&mut buffer).limit(bytes_max)) {
            Poll::Ready(Ok(count)) if count > 0 => {
                self.metrics.reads.inc();
                self.metrics.bytes_received.add(count as u64);
                // The incomplete packet is in the buffer now. Clearing keeps the memory for its next part.
                conn.input.bytes.clear();
                let delay = conn.input.throttle.record(at.now, count, conn.session.settings().in_bound_band_width);
                // Only the login tells whose quota applies.
                let is_claimed = conn.identity.is_claimed;
                conn.input.packet_due = None;
                // A client that sends a large packet over a slow line can't send a PINGREQ meanwhile.
                conn.session.progress(at.now);
                let has_metered = self.decode(conn, &mut buffer, step);
                let tenant = (is_claimed && has_metered).then_some(&conn.identity.tenant);
                let pause = tenant.and_then(|tenant| tenant.count_read(self.index, at.now, count as u64));
                let delay = pause.map_or(delay, |pause| delay.max(self.hold_back(conn, at.now, pause, buffer.first())));
                // The client does not have to make up for the delay by the bandwidth limit.
                conn.input.packet_due = conn.input.packet_due.and_then(|due| due.checked_add(delay));
            }
            Poll::Ready(result) => {
                if let Err(error) = result {
                    let client = conn.session.client_id();
                    debug!(?client, peer = %conn.peer.addr, %error, "lost the connection of a client: its transport failed");
                }
                // The client may have closed only its own direction, and wait for the answers to its packets.
                self.write(conn, at.now);
                conn.input.stage = Stage::Ended;
                self.handle(conn, at, Event::TransportClosed, &mut step.published);
                conn.phase = Phase::Gone;
            }
            Poll::Pending => {
                if is_long {
                    conn.input.bytes = buffer;
                } else {
                    buffer.clear();
                    *shared = buffer;
                }
                return Poll::Pending;
            }
        }
        if is_long && buffer.len() > COPIED_MAX {
            conn.input.bytes = buffer;
            return Poll::Ready(());
        }
        if buffer.is_empty() {
            // An idle connection keeps no buffer.
            conn.input.bytes = BytesMut::new();
        } else {
            conn.input.bytes.extend_from_slice(&buffer);
        }
        if !is_long {
            buffer.clear();
            *shared = buffer;
        }
        Poll::Ready(())
    }

    /// Holds back the next metered packet of a client whose tenant has exceeded its bandwidth quota. `next` is the
    /// first byte that is not decoded yet. Returns the time until the next read.
    #[cold]
    fn hold_back(&self, conn: &mut Conn, now: Instant, pause: Duration, next: Option<&u8>) -> Duration {
        conn.rare().over_quota_until = Some(now + pause);
        self.report_shortage(conn, Shortage::Quota(Quota::InboundRate), "paused reading from", "");
        if !is_metered(next) {
            return Duration::ZERO;
        }
        conn.input.throttle.pause(now + pause);
        pause
    }

    /// Decodes packets, and passes them to the session until one must wait. Leaves the remaining bytes in `bytes`.
    /// Returns whether it has met a packet that [is metered](is_metered).
    fn decode(self: &Rc<Self>, conn: &mut Conn, bytes: &mut BytesMut, step: &mut Step) -> bool {
        let Step { at, size, ref mut published } = *step;
        let (mut packets, mut has_metered, over_quota_until) = (false, false, conn.over_quota_until(at.now));
        (conn.input.has_more, conn.input.stage) = (false, Stage::Decoding);
        if is_publish(bytes.first()) {
            published.reserve(size.min(bytes.len() / USUAL_PUBLISH_BYTES));
        }
        while conn.is_open() && !conn.session.inbound_paused() && !conn.must_wait(bytes, !published.is_empty()) {
            if is_metered(bytes.first()) {
                has_metered = true;
                if let Some(until) = over_quota_until {
                    conn.input.throttle.pause(until);
                    break;
                }
            }
            if published.len() >= size && is_publish(bytes.first()) {
                conn.input.has_more = true;
                break;
            }
            match conn.input.decoder.decode(bytes) {
                Ok(Some(packet)) => {
                    packets = true;
                    self.count_received(conn, &packet);
                    self.trace_received(conn, at.wall, &packet);
                    if let Packet::Connect(_) = packet {
                        conn.input.set_max_packet_size(conn.session.settings().max_packet_size());
                    }
                    self.handle(conn, at, Event::Packet(packet), published);
                }
                Ok(None) => break,
                Err(error) => {
                    // A CONNECT with a known version is answered in this version, even if the rest of it is malformed.
                    if let Some(version) = conn.input.decoder.version() {
                        conn.session.set_version(version);
                    }
                    let event = Event::Malformed { reason: error.reason_code(), detail: error.to_string() };
                    self.handle(conn, at, event, published);
                    conn.input.stage = Stage::Idle;
                    return has_metered;
                }
            }
        }
        // The login was abandoned, and the packets behind it are skimmed later.
        if conn.input.stage == Stage::Postponed {
            return has_metered;
        }
        conn.input.stage = Stage::Idle;
        if !conn.is_open() {
            bytes.clear();
        }
        let waits = conn.input.has_more
            || has_metered && over_quota_until.is_some()
            || !conn.is_open()
            || conn.session.inbound_paused()
            || conn.must_wait(bytes, !published.is_empty());
        conn.input.await_rest(bytes.len(), packets, waits, at.now, self.node.limits.packet_timeout);
        has_metered || is_metered(bytes.first())
    }

    pub(super) fn count_received(&self, conn: &Conn, packet: &Packet) {
        self.metrics.packets_received[counters::kind(packet)].inc();
        if let Packet::Publish(publish) = packet {
            self.metrics.messages_received[publish.qos].inc();
            self.metrics.payload_received[publish.qos].add(publish.payload.len() as u64);
            // Only the login tells whose message it is.
            if !conn.identity.is_logged_in() {
                return;
            }
            let of_tenant = conn.identity.tenant.meter.of_shard(self.index);
            of_tenant.received.inc();
            of_tenant.received_bytes.add(publish.payload.len() as u64);
            if let Some(record) = &conn.report.record {
                record.received.count(publish.payload.len());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(1);

    #[test]
    fn each_packet_that_comes_in_pieces_has_its_own_time_and_none_is_needed_between_packets() {
        let (mut input, start) = (Input::new(1000), Instant::now());
        let at = |millis| start + Duration::from_millis(millis);
        input.await_rest(500, false, false, at(0), LIMIT);
        assert_eq!((input.packet_due, input.next_packet_timer()), (Some(at(1000)), Some(at(1000))));
        // The connection runs again, but the client has sent nothing.
        input.await_rest(500, false, false, at(300), LIMIT);
        assert_eq!(input.packet_due, Some(at(1000)));
        // The end of the packet arrives together with the beginning of the next one.
        input.await_rest(500, true, false, at(900), LIMIT);
        assert_eq!((input.packet_due, input.next_packet_timer()), (Some(at(1900)), None), "one timer is set already");
        input.timer_fired(at(1000));
        assert_eq!(input.next_packet_timer(), Some(at(1900)));
        input.await_rest(0, true, false, at(1800), LIMIT);
        assert_eq!(input.packet_due, None);
    }

    #[test]
    fn a_packet_that_the_node_does_not_read_yet_has_no_deadline() {
        let (mut input, now) = (Input::new(1000), Instant::now());
        for waits in [false, true] {
            input.await_rest(500, false, waits, now, LIMIT);
            assert_eq!(input.packet_due.is_none(), waits);
        }
    }
}
