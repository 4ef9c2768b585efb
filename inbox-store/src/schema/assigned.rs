//! Receiver of a message that an ended session has left, if the receiver may be in another range. It is stored before
//! the message is queued there, so that a repetition after a crash chooses nobody else.
//!
//! Key: kind (1 byte), number of the ended session and number of the message (8 bytes each). Value: the receiver, see
//! [`put_receiver`]. A copy of a message ([`inbox_api::copy_number`]) has the value [`TAKEN`] once it is given away.

use super::inbox::{client_id, read_u32};
use super::{KeyKind, numbered};
use base_types::QoS;
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use bytes::{BufMut, Bytes};
use inbox_api::{Groups, InboxReceiver};

const QOS: u8 = 0b0011;
const RETAIN: u8 = 0b0100;
const GROUPS: u8 = 0b1000;

/// Shorter than any encoded receiver.
pub(crate) const TAKEN: &[u8] = &[0];

pub(crate) fn key(incarnation: u64, seq: u64) -> [u8; 17] {
    numbered(KeyKind::Assigned, incarnation, seq)
}

/// Encodes a receiver: client id after its length, session number, QoS and flags in one byte, the number of
/// subscription identifiers before these, and its shared subscriptions.
pub(crate) fn put_receiver(out: &mut impl BufMut, receiver: &InboxReceiver) {
    put_prefixed(out, receiver.client.as_str().as_bytes());
    put_varint(out, receiver.incarnation);
    let groups = if receiver.groups.is_empty() { 0 } else { GROUPS };
    out.put_u8(u8::from(receiver.qos) | groups | if receiver.retain { RETAIN } else { 0 });
    put_varint(out, receiver.subscription_identifiers.len() as u64);
    receiver.subscription_identifiers.iter().for_each(|id| put_varint(out, u64::from(*id)));
    receiver.groups.encode_to(out);
}

pub(crate) fn read_receiver(r: &mut Reader) -> Result<InboxReceiver, WireError> {
    let (client, incarnation, flags) = (client_id(r.prefixed()?)?.detached(), r.varint()?, r.u8()?);
    let identifiers = (0..r.varint()?).map(|_| read_u32(r, "a subscription identifier"));
    let subscription_identifiers = identifiers.collect::<Result<_, _>>()?;
    let (qos, retain) = (QoS::try_from(flags & QOS)?, flags & RETAIN != 0);
    let groups = Groups::decode(r, flags & GROUPS != 0)?;
    Ok(InboxReceiver { client, incarnation, qos, retain, subscription_identifiers, groups })
}

/// Encodes receivers at the end of a value or command, one after the other.
pub(crate) fn put_receivers(out: &mut impl BufMut, receivers: &[InboxReceiver]) {
    receivers.iter().for_each(|receiver| put_receiver(out, receiver));
}

/// Reads receivers up to the end of a value or command.
pub(crate) fn read_receivers(r: &mut Reader) -> Result<Vec<InboxReceiver>, WireError> {
    std::iter::from_fn(|| (!r.is_empty()).then(|| read_receiver(r))).collect()
}

pub(crate) fn decode(value: Bytes) -> Result<InboxReceiver, WireError> {
    let mut r = Reader::new(value);
    let receiver = read_receiver(&mut r)?;
    r.finish().map(|()| receiver)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{groups, to};

    #[test]
    fn a_receiver_is_read_as_it_was_and_every_cut_is_refused() {
        let plain = to("c", 1 << 40);
        let identifiers = vec![1, 70_000];
        let other =
            InboxReceiver { qos: QoS::ExactlyOnce, retain: true, subscription_identifiers: identifiers, ..to("d", 2) };
        for receiver in [plain, other, InboxReceiver { groups: groups(2), ..to("e", 3) }] {
            let mut value = Vec::new();
            put_receiver(&mut value, &receiver);
            let value = Bytes::from(value);
            assert!((0..value.len()).all(|cut| decode(value.slice(..cut)).is_err()));
            assert_eq!(decode(value), Ok(receiver));
        }
    }
}
