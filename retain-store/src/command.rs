//! Commands that change retained messages, and their encoding in the Raft log. Also the encoding of the replies to
//! these commands.

use crate::stored::{self, Sent, Stored};
use base_types::wire::{Reader, WireError, put_varint};
use base_types::{ConnectionOrder, Message, TenantId, TopicName};
use bytes::{BufMut, Bytes};
use bytestring::ByteString;

/// Raft command that changes retained messages, or delivers a message to subscribers on all nodes.
///
/// Layout: one byte of format version, one byte for the kind of command, then its fields. A tenant id comes after its
/// length (1 byte), other numbers are varints, and [`stored`] describes the encoding of a stored message:
///
/// - `SET` and `SET_AND_TELL`: maximum number of topics plus 1 (0 for no limit), tenant id, stored message
/// - `TELL`: tenant id, message
/// - `ONCE`: session number and connection number of the will, and the whole command `SET_AND_TELL` or `TELL`
/// - `ADOPT`: tenant id, stored message
/// - `CLEAR`: tenant id, topic
/// - `PURGE`: maximum number of messages to remove
/// - `BEGIN` and `REMOVE_REVIVED`: tenant id, generation
/// - `GUARDED`: tenant id, generation, and any other whole command
#[derive(Debug)]
pub(crate) enum Command {
    /// Sets the retained message of its topic, or clears it and leaves a tombstone. Changes nothing if the topic has a
    /// message that was sent later, or if the topic would exceed the maximum number of topics of the tenant.
    Set {
        topics_max: Option<u64>,
        tenant: TenantId,
        stored: Stored,
        encoded: Bytes,
        /// Whether the message is also delivered to all subscribers whose sessions are not persistent.
        tell: bool,
    },
    /// Delivers a message without the RETAIN flag to the subscribers whose sessions are not persistent.
    Tell { tenant: TenantId, message: Message },
    /// Delivers the will of the connection `from` by the command `publish`, which is [`Self::Set`] or [`Self::Tell`].
    /// Changes nothing if the will was delivered before.
    Once { from: ConnectionOrder, publish: Box<Command> },
    /// Imports a retained message from another cluster that was joined to this one, unless its topic has one already.
    Adopt { tenant: TenantId, stored: Stored, encoded: Bytes },
    /// Removes the retained message of a topic, whichever client sent it. Only older versions wrote this command, which
    /// leaves no tombstone.
    Clear { tenant: TenantId, topic: TopicName },
    /// Removes at most `max` expired retained messages.
    Purge { max: u64 },
    /// Begins a generation of a tenant's name, unless the tenant has a retained message.
    Begin { tenant: TenantId, generation: u32 },
    /// Removes the messages of a tenant if they belong to an earlier generation.
    RemoveRevived { tenant: TenantId, generation: u32 },
    /// Applies another command in a generation, unless the tenant has messages of an earlier one.
    Guarded { tenant: TenantId, generation: u32, then: Box<Command> },
}

const FORMAT: u8 = 1;
const SET: u8 = 1;
const CLEAR: u8 = 2;
const PURGE: u8 = 3;
const ADOPT: u8 = 4;
const SET_AND_TELL: u8 = 5;
const TELL: u8 = 6;
const ONCE: u8 = 7;
const BEGIN: u8 = 8;
const GUARDED: u8 = 9;
const REMOVE_REVIVED: u8 = 10;

impl Command {
    pub(crate) fn encode_set(tenant: &TenantId, message: &Message, sent: &Sent, topics_max: Option<u64>) -> Bytes {
        Self::encode_set_as(SET, tenant, message, sent, topics_max)
    }

    pub(crate) fn encode_set_and_tell(
        tenant: &TenantId,
        message: &Message,
        sent: &Sent,
        topics_max: Option<u64>,
    ) -> Bytes {
        Self::encode_set_as(SET_AND_TELL, tenant, message, sent, topics_max)
    }

    pub(crate) fn encode_tell(tenant: &TenantId, message: &Message) -> Bytes {
        let mut out = Vec::with_capacity(message.encoded_len_max() + tenant.as_str().len() + 3);
        out.extend([FORMAT, TELL, tenant.as_str().len() as u8]); // fits, because TenantId::LENGTH_MAX is 255
        out.put_slice(tenant.as_str().as_bytes());
        message.encode_to(&mut out);
        out.into()
    }

    /// Encodes the delivery of a will. `publish` is the result of [`Self::encode_set_and_tell`] or
    /// [`Self::encode_tell`].
    pub(crate) fn encode_once(from: ConnectionOrder, publish: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(22 + publish.len());
        out.extend([FORMAT, ONCE]);
        put_varint(&mut out, from.incarnation);
        put_varint(&mut out, from.number);
        out.extend(publish);
        out.into()
    }

    fn encode_set_as(op: u8, tenant: &TenantId, message: &Message, sent: &Sent, topics_max: Option<u64>) -> Bytes {
        let mut out = Vec::with_capacity(stored::encoded_len_max(message) + tenant.as_str().len() + 13);
        out.extend([FORMAT, op]);
        put_varint(&mut out, topics_max.map_or(0, |max| max.saturating_add(1)));
        out.put_u8(tenant.as_str().len() as u8); // fits, because TenantId::LENGTH_MAX is 255
        out.put_slice(tenant.as_str().as_bytes());
        stored::encode_to(message, sent, &mut out);
        out.into()
    }

    /// Encodes the import of a retained message from another cluster. `stored` is the value as it is on disk.
    pub(crate) fn encode_adopt(tenant: &[u8], stored: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(3 + tenant.len() + stored.len());
        out.extend([FORMAT, ADOPT, tenant.len() as u8]); // fits, because TenantId::LENGTH_MAX is 255
        out.extend(tenant);
        out.extend(stored);
        out.into()
    }

    pub(crate) fn encode_purge(max: u64) -> Bytes {
        let mut out = vec![FORMAT, PURGE];
        put_varint(&mut out, max);
        out.into()
    }

    pub(crate) fn encode_begin(tenant: &TenantId, generation: u32) -> Bytes {
        Self::encode_generation(BEGIN, tenant, generation, &[])
    }

    pub(crate) fn encode_remove_revived(tenant: &TenantId, generation: u32) -> Bytes {
        Self::encode_generation(REMOVE_REVIVED, tenant, generation, &[])
    }

    pub(crate) fn encode_guarded(tenant: &TenantId, generation: u32, then: &[u8]) -> Bytes {
        Self::encode_generation(GUARDED, tenant, generation, then)
    }

    fn encode_generation(op: u8, tenant: &TenantId, generation: u32, rest: &[u8]) -> Bytes {
        let mut out = Vec::with_capacity(8 + tenant.as_str().len() + rest.len());
        out.extend([FORMAT, op, tenant.as_str().len() as u8]); // fits, because TenantId::LENGTH_MAX is 255
        out.put_slice(tenant.as_str().as_bytes());
        put_varint(&mut out, u64::from(generation));
        out.put_slice(rest);
        out.into()
    }

    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let mut r = Reader::new(bytes.clone());
        match r.u8()? {
            FORMAT => {}
            other => return Err(WireError::UnknownFormat(other)),
        }
        match r.u8()? {
            ONCE => {
                let from = ConnectionOrder { incarnation: r.varint()?, number: r.varint()? };
                let publish = r.rest();
                match publish.get(1) {
                    Some(&(SET_AND_TELL | TELL)) => Ok(Self::Once { from, publish: Box::new(Self::decode(&publish)?) }),
                    other => {
                        let value = other.map_or(0, |kind| u64::from(*kind));
                        Err(WireError::Invalid { what: "the command that publishes a will", value })
                    }
                }
            }
            op @ (SET | SET_AND_TELL) => {
                let topics_max = r.varint()?.checked_sub(1);
                let tenant = tenant(&mut r)?;
                let encoded = r.rest();
                let (stored, tell) = (Stored::decode(encoded.clone())?, op == SET_AND_TELL);
                Ok(Self::Set { topics_max, tenant, stored, encoded, tell })
            }
            TELL => Ok(Self::Tell { tenant: tenant(&mut r)?, message: Message::decode(r.rest())? }),
            ADOPT => {
                let tenant = tenant(&mut r)?;
                let encoded = r.rest();
                Ok(Self::Adopt { tenant, stored: Stored::decode(encoded.clone())?, encoded })
            }
            CLEAR => {
                let tenant = tenant(&mut r)?;
                let topic = ByteString::try_from(r.rest()).ok().and_then(|text| TopicName::new(text).ok());
                Ok(Self::Clear { tenant, topic: topic.ok_or(WireError::Text("topic name"))? })
            }
            PURGE => {
                let max = r.varint()?;
                r.finish()?;
                Ok(Self::Purge { max })
            }
            op @ (BEGIN | REMOVE_REVIVED) => {
                let (tenant, generation) = (tenant(&mut r)?, generation(&mut r)?);
                r.finish()?;
                Ok(if op == BEGIN {
                    Self::Begin { tenant, generation }
                } else {
                    Self::RemoveRevived { tenant, generation }
                })
            }
            GUARDED => {
                let (tenant, generation, then) = (tenant(&mut r)?, generation(&mut r)?, r.rest());
                if then.get(1) == Some(&GUARDED) {
                    return Err(WireError::Invalid { what: "a guarded command", value: u64::from(GUARDED) });
                }
                Ok(Self::Guarded { tenant, generation, then: Box::new(Self::decode(&then)?) })
            }
            other => Err(WireError::Invalid { what: "the kind of a retain command", value: u64::from(other) }),
        }
    }
}

fn tenant(r: &mut Reader) -> Result<TenantId, WireError> {
    let len = usize::from(r.u8()?);
    let text = ByteString::try_from(r.bytes(len)?).ok().and_then(|text| TenantId::new(text).ok());
    text.ok_or(WireError::Text("tenant id"))
}

fn generation(r: &mut Reader) -> Result<u32, WireError> {
    let value = r.varint()?;
    u32::try_from(value).map_err(|_| WireError::Invalid { what: "the generation of a tenant", value })
}

/// Reply of the replicas to a command for retained messages: one byte, and for a purge also the number of removed
/// messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Done,
    /// The replicas could not decode the command, and changed nothing.
    NotUnderstood,
    /// The tenant already has the maximum number of topics; nothing was changed.
    TooMany,
    Purged(u64),
    /// The topic has a retained message that was sent later, or a tenant whose generation should end still has one;
    /// nothing was changed.
    Outdated,
    /// The will was delivered before, or the topic of an imported message has one already; nothing was changed.
    Repeated,
    /// The tenant has messages of an earlier generation than the command; nothing was changed.
    Revived,
    /// The tenant was deleted while the command was on its way; nothing was changed.
    Ended,
}

impl Reply {
    pub(crate) fn encode(self) -> Bytes {
        match self {
            Self::Done => Bytes::from_static(&[0]),
            Self::NotUnderstood => Bytes::from_static(&[1]),
            Self::TooMany => Bytes::from_static(&[2]),
            Self::Purged(count) => {
                let mut out = vec![3];
                put_varint(&mut out, count);
                out.into()
            }
            Self::Outdated => Bytes::from_static(&[4]),
            Self::Repeated => Bytes::from_static(&[5]),
            Self::Revived => Bytes::from_static(&[6]),
            Self::Ended => Bytes::from_static(&[7]),
        }
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut r = Reader::new(bytes);
        let reply = match r.u8()? {
            0 => Self::Done,
            1 => Self::NotUnderstood,
            2 => Self::TooMany,
            3 => Self::Purged(r.varint()?),
            4 => Self::Outdated,
            5 => Self::Repeated,
            6 => Self::Revived,
            7 => Self::Ended,
            other => return Err(WireError::Invalid { what: "a reply to a retain command", value: u64::from(other) }),
        };
        r.finish()?;
        Ok(reply)
    }
}
