//! Answers the pings of a client whose earlier packets wait for the bandwidth quota of its tenant. The pause can be
//! longer than the client waits for PINGRESP, and another client of the tenant may have caused it.

use super::connection::Conn;
use super::{Moment, Shard};
use bytes::{BufMut, BytesMut};
use mqtt_codec::Packet;
use mqtt_session::Event;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use tokio_util::io::poll_read_buf;

/// Maximum size of the waiting packets behind which a ping is found.
const AHEAD_MAX: usize = 16 * 1024;
/// Maximum number of bytes in one read, so that few waiting packets take little memory.
const READ_BYTES: usize = 1024;
const PINGREQ: [u8; 2] = [0xc0, 0];

/// Returns the size of the packet with which `bytes` begin, or `None` if it is incomplete or malformed.
fn packet_size(bytes: &[u8]) -> Option<usize> {
    let digits = bytes.iter().skip(1).take(4).position(|digit| digit & 0x80 == 0)? + 1;
    let remaining = bytes[1..=digits].iter().rfold(0, |sum, digit| sum << 7 | usize::from(digit & 0x7f));
    Some(1 + digits + remaining).filter(|size| *size <= bytes.len())
}

/// Removes the PINGREQ packets from received bytes, and returns their number.
fn take_pings(bytes: &mut BytesMut) -> usize {
    let (mut read, mut kept) = (0, 0);
    while let Some(size) = packet_size(&bytes[read..]) {
        if bytes[read..read + size] != PINGREQ {
            bytes.copy_within(read..read + size, kept);
            kept += size;
        }
        read += size;
    }
    bytes.copy_within(read.., kept);
    bytes.truncate(bytes.len() - (read - kept));
    (read - kept) / PINGREQ.len()
}

impl Shard {
    /// Reads ahead of the packets that wait, and passes the pings to the session. Returns whether there were any.
    #[cold]
    pub(super) fn answer_pings_ahead(self: &Rc<Self>, conn: &mut Conn, cx: &mut Context<'_>, at: Moment) -> bool {
        let bytes = &mut conn.input.bytes;
        if bytes.len() > AHEAD_MAX {
            return false;
        }
        // The end of the transport and its errors have to wait for the packets before them.
        if bytes.len() + READ_BYTES <= AHEAD_MAX {
            bytes.reserve(READ_BYTES);
            let read = poll_read_buf(Pin::new(&mut conn.transport), cx, &mut bytes.limit(READ_BYTES));
            if let Poll::Ready(Ok(count @ 1..)) = read {
                self.metrics.reads.inc();
                self.metrics.bytes_received.add(count as u64);
                conn.input.throttle.record(at.now, count, conn.session.settings().in_bound_band_width);
                conn.identity.tenant.count_read(self.index, at.now, count as u64);
                cx.waker().wake_by_ref();
            }
        }
        let pings = take_pings(&mut conn.input.bytes);
        for _ in 0..pings {
            self.count_received(conn, &Packet::PingReq);
            self.trace_received(conn, at.wall, &Packet::PingReq);
            self.handle(conn, at, Event::Packet(Packet::PingReq), &mut Vec::new());
        }
        pings > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_pings_between_packets_are_taken() {
        let long = [&[0x30, 0x80, 1][..], &PINGREQ.repeat(64)].concat();
        let incomplete = [0x30, 9, 0xc0, 0];
        let mut bytes = BytesMut::from(&[&long[..], &PINGREQ, &long, &PINGREQ, &incomplete].concat()[..]);
        assert_eq!(take_pings(&mut bytes), 2);
        assert_eq!(bytes, [&long[..], &long, &incomplete].concat());
        for rest in [&[][..], &[0xc0], &[0x30, 0xff, 0xff, 0xff, 0xff, 0xc0, 0]] {
            assert_eq!(take_pings(&mut BytesMut::from(rest)), 0);
        }
    }
}
