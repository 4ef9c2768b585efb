//! Value that is stored for a topic: its retained message or, for ten minutes after the message was cleared or has
//! expired, a tombstone (*mark*). Both contain the connection and the time of the change. So a change that was sent
//! earlier, but arrives later, has no effect.
//!
//! Layout: one byte of format version, the connection and the time of the change as varints, and the message. The
//! message of a tombstone has no payload. Older versions stored the message alone, which is format 1. Any change
//! replaces such a value.

use base_types::wire::{Reader, WireError, put_varint};
use base_types::{ConnectionOrder, Message, WallMs};
use bytes::{BufMut, Bytes};
use std::time::Duration;

const ALONE: u8 = 1;
const MESSAGE: u8 = 2;
const MARK: u8 = 3;
/// Maximum number of bytes before the message in a stored value.
pub(crate) const HEAD_MAX: usize = 31;

/// Limit for the time difference of two changes of a topic by different clients. Above it, the change with the later
/// time is kept. Otherwise the change that arrives last is kept, because the times come from the wall clocks of the
/// nodes, which may differ by as much.
pub(crate) const CLEARLY_LATER: Duration = Duration::from_secs(1);

/// Seconds for which the tombstone of a retained message is kept. An older change that is delayed should arrive within
/// this time, even if its node was stopped for minutes, so that the tombstone can still reject it.
const MARK_SECS: u64 = 600;

/// Connection over which a retained message came, and the time at which a node sent the message to the store. The time
/// is by that node's clock, but never before the newest message that the node had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sent {
    pub(crate) from: ConnectionOrder,
    pub(crate) at: WallMs,
}

impl Sent {
    /// Decodes the beginning of a stored value: its format, then the connection and the time of the message.
    pub(crate) fn decode(r: &mut Reader) -> Result<(u8, Self), WireError> {
        let format = r.u8()?;
        if !matches!(format, MESSAGE | MARK) {
            return Err(WireError::UnknownFormat(format));
        }
        let from = ConnectionOrder { incarnation: r.varint()?, number: r.varint()? };
        Ok((format, Self { from, at: WallMs(r.varint()?) }))
    }

    /// Returns the later of two times, in milliseconds: the time of the message and, if the session of its sender is
    /// not persistent, the start of the sender's connection.
    pub(crate) fn newest_stamp(&self) -> u64 {
        let claimed = if self.from.incarnation == 0 { self.from.number } else { 0 };
        claimed.max(self.at.0)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stored {
    pub(crate) sent: Option<Sent>,
    /// Retained message, or a tombstone if the payload is empty.
    pub(crate) message: Message,
}

/// Appends the stored value of a retained message, or of a tombstone if the payload is empty.
pub(crate) fn encode_to(message: &Message, sent: &Sent, out: &mut impl BufMut) {
    out.put_u8(if message.payload.is_empty() { MARK } else { MESSAGE });
    for n in [sent.from.incarnation, sent.from.number, sent.at.0] {
        put_varint(out, n);
    }
    message.encode_to(out);
}

/// Returns the maximum number of bytes that [`encode_to`] appends.
pub(crate) fn encoded_len_max(message: &Message) -> usize {
    HEAD_MAX + message.encoded_len_max()
}

/// Returns whether a stored value is a tombstone.
pub(crate) fn is_mark(value: &[u8]) -> bool {
    value.first() == Some(&MARK)
}

impl Stored {
    /// Decodes the value that is stored for a topic. The message is a slice of the value.
    pub(crate) fn decode(value: Bytes) -> Result<Self, WireError> {
        if value.first() == Some(&ALONE) {
            return Ok(Self { sent: None, message: Message::decode(value)? });
        }
        let mut r = Reader::new(value);
        let (format, sent) = Sent::decode(&mut r)?;
        let message = Message::decode(r.rest())?;
        if message.payload.is_empty() != (format == MARK) {
            return Err(WireError::Invalid { what: "the format of a retained message", value: u64::from(format) });
        }
        Ok(Self { sent: Some(sent), message })
    }

    pub(crate) fn is_mark(&self) -> bool {
        self.sent.is_some() && self.message.payload.is_empty()
    }

    /// Returns the tombstone that this retained message leaves when it is removed at `now`, and the encoded form of the
    /// tombstone. Messages that older versions stored without the connection leave no tombstone.
    pub(crate) fn into_mark(self, now: WallMs) -> Option<(Self, Vec<u8>)> {
        let sent = self.sent?;
        let expires_at = Some(now.plus_secs(MARK_SECS));
        let message = Message { payload: Bytes::new(), properties: Bytes::new(), expires_at, ..self.message };
        let mut value = Vec::with_capacity(encoded_len_max(&message));
        encode_to(&message, &sent, &mut value);
        Some((Self { sent: Some(sent), message }, value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{live, message, of};
    use proptest::prelude::*;

    fn written(write: impl FnOnce(&mut Vec<u8>)) -> Bytes {
        let mut out = Vec::new();
        write(&mut out);
        out.into()
    }

    #[test]
    fn the_layout_does_not_change_unnoticed() {
        let sent = Sent { from: ConnectionOrder { incarnation: 300, number: 2 }, at: WallMs(5) };
        let (set, cleared) = (of("c", message("a", "x", None)), of("c", message("a", "", None)));
        assert_eq!(&written(|out| encode_to(&set, &sent, out))[..], b"\x02\xac\x02\x02\x05\x01\x15\x01a\0\x01cx");
        assert_eq!(&written(|out| encode_to(&cleared, &sent, out))[..], b"\x03\xac\x02\x02\x05\x01\x15\x01a\0\x01c");
        // Older versions stored the message alone.
        let alone = Stored::decode(Bytes::from_static(b"\x01\x15\x01a\0\x01cx"));
        assert_eq!(alone, Ok(Stored { sent: None, message: set }));
    }

    proptest! {
        #[test]
        fn what_is_stored_comes_back(incarnation in any::<u64>(), number in any::<u64>(), at in any::<u64>(), payload in "x{0,40}") {
            let sent = Sent { from: ConnectionOrder { incarnation, number }, at: WallMs(at) };
            let message = message("a/b", &payload, None);
            let value = written(|out| encode_to(&message, &sent, out));
            prop_assert!(value.len() <= encoded_len_max(&message));
            prop_assert_eq!(is_mark(&value), payload.is_empty());
            prop_assert_eq!(Stored::decode(value), Ok(Stored { sent: Some(sent), message }));
        }
    }

    #[test]
    fn connections_with_and_without_an_inbox_are_not_compared() {
        let attached = ConnectionOrder { incarnation: 1, number: 1 };
        assert_eq!(attached.partial_cmp(&live(9)), None);
        assert!(live(1) < live(2) && attached < ConnectionOrder { incarnation: 2, number: 0 });
    }
}
