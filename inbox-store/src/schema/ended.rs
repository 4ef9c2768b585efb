//! Ended session that had subscriptions or has left a queue. It is kept until the broker confirms that no subscription
//! route leads to it any more.
//!
//! Key: kind (1 byte) and session number (8 bytes). Value: format version (1 byte), number of subscriptions, tenant,
//! client id and, in format 2, the fields of [`RemainingQueue`].
//!
//! The subscriptions of the session stay under their own keys until the broker's confirmation. In format 2, the message
//! queue stays too, because its messages go to other members of the session's shared groups.

use super::inbox::{client_id, tenant_id};
use super::{KeyKind, below};
use base_types::ClientKey;
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use bytes::{BufMut, Bytes};
use inbox_api::GroupId;

const FORMAT: u8 = 1;
const FORMAT_LEFT: u8 = 2;

/// Queue of an ended session, which is kept until other members of its shared groups have the messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RemainingQueue {
    /// Number of the first message in the queue.
    pub(crate) first: u64,
    /// Number below which queued messages may have been sent.
    pub(crate) sent_upto: u64,
    /// Stored only if it is set.
    pub(crate) returned: Option<Returned>,
}

impl RemainingQueue {
    /// Returns the shared subscription of a queue of returned messages.
    pub(crate) fn group(self) -> Option<GroupId> {
        self.returned.map(|returned| returned.group)
    }
}

/// Marks a queue of messages that a member could not take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Returned {
    /// Number of the member's session.
    pub(crate) by: u64,
    /// Shared subscription of all these messages.
    pub(crate) group: GroupId,
    /// Number of the last message.
    pub(crate) last: u64,
}

pub(crate) fn key(incarnation: u64) -> [u8; 9] {
    below(KeyKind::Ended, incarnation)
}

pub(crate) fn encode(id: &ClientKey, subscriptions: u64, left: Option<RemainingQueue>) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    out.put_u8(if left.is_some() { FORMAT_LEFT } else { FORMAT });
    put_varint(&mut out, subscriptions);
    put_prefixed(&mut out, id.tenant.as_str().as_bytes());
    put_prefixed(&mut out, id.client.as_str().as_bytes());
    if let Some(RemainingQueue { first, sent_upto, returned }) = left {
        put_varint(&mut out, first);
        put_varint(&mut out, sent_upto);
        returned
            .into_iter()
            .flat_map(|it| [it.by, it.group.0, it.last])
            .for_each(|number| put_varint(&mut out, number));
    }
    out
}

/// Decodes the client of an ended session, the number of its subscriptions, and the queue that it left.
pub(crate) fn decode(value: Bytes) -> Result<(ClientKey, u64, Option<RemainingQueue>), WireError> {
    let mut r = Reader::new(value);
    let has_left = match r.u8()? {
        FORMAT => false,
        FORMAT_LEFT => true,
        other => return Err(WireError::UnknownFormat(other)),
    };
    let subscriptions = r.varint()?;
    let id = ClientKey { tenant: tenant_id(r.prefixed()?)?, client: client_id(r.prefixed()?)? };
    let left = has_left.then(|| read_remaining(&mut r)).transpose()?;
    r.finish()?;
    Ok((id, subscriptions, left))
}

fn read_remaining(r: &mut Reader) -> Result<RemainingQueue, WireError> {
    let (first, sent_upto) = (r.varint()?, r.varint()?);
    let returned = match r.is_empty() {
        true => None,
        false => Some(Returned { by: r.varint()?, group: GroupId(r.varint()?), last: r.varint()? }),
    };
    Ok(RemainingQueue { first, sent_upto, returned })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn what_ended_round_trips(
            tenant in "[a-z]{1,9}",
            client in ".{1,20}",
            subscriptions in any::<u64>(),
            left in any::<Option<(u64, u64, Option<(u64, u64, u64)>)>>(),
        ) {
            prop_assume!(!client.contains('\0'));
            let id = ClientKey { tenant: tenant_id(tenant.into()).unwrap(), client: client_id(client.into()).unwrap() };
            let left = left.map(|(first, sent_upto, returned)| {
                let returned = returned.map(|(by, group, last)| Returned { by, group: GroupId(group), last });
                RemainingQueue { first, sent_upto, returned }
            });
            prop_assert_eq!(decode(encode(&id, subscriptions, left).into()), Ok((id, subscriptions, left)));
        }

        #[test]
        fn any_bytes_are_read_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = decode(bytes.into());
        }
    }
}
