//! Receiver of a message that a session gives away, if the receiver may be in another range. It is stored before the
//! message is queued there, so that a repetition after a crash chooses nobody else.
//!
//! Key: kind (1 byte), number of the giving session and number of the message (8 bytes each). Value: the receiver, see
//! [`put_receiver`], and [`Assignment::number`] as a varint if there is one. A copy of a message
//! ([`inbox_api::copy_number`]) has the value [`TAKEN`] once it is given away.

use super::inbox::{client_id, read_u32};
use super::{KeyKind, numbered, read_numbered};
use base_types::QoS;
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use bytes::{BufMut, Bytes};
use inbox_api::{Groups, InboxReceiver};

const QOS: u8 = 0b0011;
const RETAIN: u8 = 0b0100;
const GROUPS: u8 = 0b1000;

/// Shorter than any encoded receiver.
pub(crate) const TAKEN: &[u8] = &[0];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Assignment {
    pub(crate) receiver: InboxReceiver,
    /// Number by which the receiver's range recognizes the message. The message's number in the queue can't serve,
    /// because a recovery may use it again, and a session that lives on gives messages away in any order. These numbers
    /// contain the time and ascend, so that range can forget the old ones. `None` before
    /// [`crate::command::GIVING_FORMAT`].
    pub(crate) number: Option<u64>,
}

pub(crate) fn key(incarnation: u64, seq: u64) -> [u8; 17] {
    numbered(KeyKind::Assigned, incarnation, seq)
}

pub(crate) fn decode_key(key: &[u8]) -> Option<(u64, u64)> {
    read_numbered(KeyKind::Assigned, key)
}

/// Encodes a receiver: client id after its length, session number, QoS and flags in one byte, the number of
/// subscription identifiers before these, and its shared subscriptions.
pub(crate) fn put_receiver(out: &mut impl BufMut, receiver: &InboxReceiver) {
    put_prefixed(out, receiver.client.as_str().as_bytes());
    put_varint(out, receiver.incarnation);
    let groups = if receiver.groups.is_recorded() { GROUPS } else { 0 };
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

pub(crate) fn encode(assignment: &Assignment) -> Vec<u8> {
    let mut out = Vec::with_capacity(48);
    put_receiver(&mut out, &assignment.receiver);
    assignment.number.into_iter().for_each(|number| put_varint(&mut out, number));
    out
}

/// Returns `None` for [`TAKEN`].
pub(crate) fn decode(value: Bytes) -> Result<Option<Assignment>, WireError> {
    if value == TAKEN {
        return Ok(None);
    }
    let mut r = Reader::new(value);
    let receiver = read_receiver(&mut r)?;
    let number = (!r.is_empty()).then(|| r.varint()).transpose()?;
    r.finish().map(|()| Some(Assignment { receiver, number }))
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
            let plain = Assignment { receiver, number: None };
            let value = Bytes::from(encode(&plain));
            assert!((0..value.len()).all(|cut| decode(value.slice(..cut)).is_err()));
            for assignment in [Assignment { number: Some(1 << 50), ..plain.clone() }, plain] {
                assert_eq!(decode(encode(&assignment).into()), Ok(Some(assignment)));
            }
        }
        assert_eq!(decode(TAKEN.into()), Ok(None));
    }
}
