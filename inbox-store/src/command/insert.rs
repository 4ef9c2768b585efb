//! Encoding of the command that queues a message for persistent sessions.

use super::spread::{Source, put_giver, put_source, read_source};
use super::{INSERT, begin, put_numbers, put_version, read_list, read_packet_id, read_version};
use crate::schema::inbox::{client_id, decode_policy, encode_policy, read_u32, tenant_id};
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use base_types::{ClientId, Message, PacketId, QoS, TenantId, WallMs};
use bytes::{BufMut, Bytes};
use inbox_api::{Giver, Groups, InboxReceiver, Insert, Origin, QueueLimits, SessionVersion};

/// Decoded command that queues a message for persistent sessions ([`Insert`]).
#[derive(Clone, Debug)]
pub(crate) struct InsertCommand {
    pub(crate) tenant: TenantId,
    pub(crate) context: InsertContext,
    pub(crate) origin: CommandOrigin,
    pub(crate) receivers: Vec<Receiver>,
    pub(crate) cost: u64,
    pub(crate) expires_at: Option<WallMs>,
    /// Message as it is stored on disk; a slice of the command.
    pub(crate) body: Bytes,
}

/// Knowledge of the proposing node that all replicas need to queue a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct InsertContext {
    /// Queue limits of the tenant. `None` before [`LIMITS_FORMAT`].
    pub(crate) limits: Option<QueueLimits>,
    /// Time of the range's last recovery. Only QoS 2 messages have it, from [`super::FREEING_FORMAT`] on.
    pub(crate) recovered_at: Option<WallMs>,
}

/// Source of a queued message ([`Origin`]), as a command contains it. A session number
/// ([`SessionVersion::incarnation`]) belongs to a single client, so the client id is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CommandOrigin {
    Nothing,
    Inbound(InboundOrigin),
    Will(SessionVersion, Span),
    Left {
        giver: Giver,
        seq: u64,
    },
    /// The message comes from a session that may be in another range. The state of that session changes by another
    /// command.
    Elsewhere(Source, Span),
}

/// Source of a QoS 2 message from a client with a persistent session ([`Origin::Inbound`]), as a command contains it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InboundOrigin {
    pub(crate) version: SessionVersion,
    pub(crate) packet_id: PacketId,
    pub(crate) has_other_receivers: bool,
    /// Hash of the message, see [`content_tag`]. `None` in commands that older releases can read.
    pub(crate) content: Option<u32>,
    pub(crate) span: Span,
}

/// Part of a message's receivers that one command contains, by their session numbers. A message with very many
/// receivers needs several commands, in the order of these numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Span {
    /// Highest session number in the command before this one; 0 for the first command.
    pub(crate) after: u64,
    /// Highest session number in this command; `None` for the last command.
    pub(crate) upto: Option<u64>,
}

/// Receiver of a queued message ([`inbox_api::InboxReceiver`]), as a command contains it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Receiver {
    pub(crate) incarnation: u64,
    /// Hash of the client id, see [`client_tag`].
    pub(crate) tag: u32,
    pub(crate) qos: QoS,
    pub(crate) retain: bool,
    /// Whether a message that can't fit into the queue leaves the others there, see [`RECEIVER_SPARES`].
    pub(crate) spares: bool,
    pub(crate) subscription_identifiers: Vec<u32>,
    pub(crate) groups: Groups,
    /// Client of a chosen member, which returns the message if it can't take it. A message that another session gives
    /// away has none, because it stays with that session then.
    pub(crate) returns_as: Option<Box<ClientId>>,
}

/// Returns a hash (FNV-1a) that replaces the client id of a receiver in a command. The command identifies the session
/// by its number ([`SessionVersion::incarnation`]). After a recovery without a majority, an old route may contain a
/// number that now belongs to the session of another client. The hash reveals this.
pub(crate) fn client_tag(client: &str) -> u32 {
    client.bytes().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

/// Returns a hash (FNV-1a over words of 8 bytes) of the topic and payload of a message. It reveals that a client has
/// used a packet id for another message although its PUBREL did not arrive. The hash is stored, so it must never
/// change.
pub(super) fn content_tag(message: &Message) -> u32 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    let mut add = |word: u64| hash = (hash ^ word).wrapping_mul(0x0000_0100_0000_01b3);
    for part in [message.topic.as_str().as_bytes(), &message.payload] {
        let (words, rest) = part.as_chunks();
        words.iter().for_each(|word| add(u64::from_le_bytes(*word)));
        add(rest.iter().fold(rest.len() as u64, |word, byte| word << 8 | u64::from(*byte)));
    }
    (hash ^ hash >> 32) as u32
}

/// First format version of the Raft log in which an insert command can contain the hash of a QoS 2 message and a part
/// of its receivers ([`Span`]). The number of its source is then 5.
pub(crate) const SPAN_FORMAT: u32 = 3;

/// First format version of the Raft log in which an insert command can contain the queue limits of its tenant.
pub(crate) const LIMITS_FORMAT: u32 = 5;
/// Marks queue limits, which precede the source of the message. No kind of source has this number.
const LIMITS: u8 = 7;
/// Marks the time of a recovery in the same way, after the limits.
const RECOVERED: u8 = 8;

/// First format version of the Raft log in which an insert command can contain a part of the receivers of a will. The
/// number of its source is then 9.
pub(crate) const WILL_PARTS_FORMAT: u32 = 5;

/// First format version of the Raft log in which a receiver can have [`Groups`].
pub(crate) const GROUPS_FORMAT: u32 = 5;

const RECEIVER_QOS: u8 = 0b0011;
const RECEIVER_RETAIN: u8 = 0b0100;
const RECEIVER_IDENTIFIERS: u8 = 0b1000;
/// Before [`SPAN_FORMAT`], a message that was larger than the queue removed all messages that were not sent yet, even
/// if it did not fit then either. All replicas must do the same, so this bit marks the commands with the new rule.
const RECEIVER_SPARES: u8 = 0b1_0000;
const RECEIVER_GROUPS: u8 = 0b10_0000;
const RECEIVER_RETURNS: u8 = 0b100_0000;

/// Encodes a command that queues a message for some of its receivers, or for all of them. `origin` is the source that
/// the command changes. `span` says for a QoS 2 message or a will which receivers these are. It may be set only if all
/// nodes can read [`SPAN_FORMAT`].
pub(crate) fn insert(
    insert: &Insert,
    receivers: &[InboxReceiver],
    origin: &Origin,
    span: Option<Span>,
    context: InsertContext,
) -> Bytes {
    let mut out = begin_insert(insert, receivers, context);
    match origin {
        Origin::None => out.put_u8(0),
        Origin::Inbound { version, packet_id, has_other_receivers, .. } => {
            out.put_u8(match span {
                Some(_) => 5,
                None if *has_other_receivers => 4,
                None => 1,
            });
            put_version(&mut out, *version);
            put_varint(&mut out, u64::from(packet_id.get()));
            if let Some(span) = span {
                out.put_u8(u8::from(*has_other_receivers));
                out.put_u32(content_tag(&insert.message));
                put_span(&mut out, span);
            }
        }
        Origin::Will { version, .. } => {
            let part = span.filter(|span| *span != Span::default());
            out.put_u8(if part.is_some() { 9 } else { 2 });
            put_version(&mut out, *version);
            part.into_iter().for_each(|part| put_span(&mut out, part));
        }
        Origin::Left { giver, seq, .. } => {
            out.put_u8(if matches!(giver, Giver::Ended(_)) { 3 } else { 10 });
            put_giver(&mut out, *giver);
            put_varint(&mut out, *seq);
        }
    }
    finish_insert(out, insert, receivers, span.is_some())
}

/// Encodes a command that queues a message for some of its receivers, or for all of them. The message comes from a
/// session that may be in another range. `span` says which receivers these are.
pub(crate) fn insert_from(
    insert: &Insert,
    receivers: &[InboxReceiver],
    source: &Source,
    span: Span,
    context: InsertContext,
) -> Bytes {
    let mut out = begin_insert(insert, receivers, context);
    out.put_u8(6);
    put_source(&mut out, source);
    put_span(&mut out, span);
    finish_insert(out, insert, receivers, true)
}

/// Encodes a command that deletes the will of an ended connection. It queues the will for nobody, which all releases
/// understand, and therefore needs no message.
pub(crate) fn discard_will(tenant: &TenantId, version: SessionVersion) -> Bytes {
    let mut out = begin(INSERT, 300);
    put_prefixed(&mut out, tenant.as_str().as_bytes());
    out.put_u8(2);
    put_version(&mut out, version);
    // No receivers, no cost and no expiry.
    out.put_bytes(0, 3);
    out.into()
}

fn begin_insert(insert: &Insert, receivers: &[InboxReceiver], context: InsertContext) -> Vec<u8> {
    let mut out = begin(INSERT, 300 + 24 * receivers.len() + insert.message.encoded_len_max());
    put_prefixed(&mut out, insert.tenant.as_str().as_bytes());
    if let Some(limits) = context.limits {
        out.put_u8(LIMITS);
        put_varint(&mut out, limits.messages);
        put_varint(&mut out, limits.bytes);
        out.put_u8(encode_policy(limits.when_full));
    }
    if let Some(at) = context.recovered_at {
        out.put_u8(RECOVERED);
        put_varint(&mut out, at.0);
    }
    out
}

fn put_span(out: &mut impl BufMut, span: Span) {
    put_varint(out, span.after);
    put_varint(out, span.upto.unwrap_or(0));
}

fn read_span(r: &mut Reader) -> Result<Span, WireError> {
    Ok(Span { after: r.varint()?, upto: Some(r.varint()?).filter(|&upto| upto > 0) })
}

fn finish_insert(mut out: Vec<u8>, insert: &Insert, receivers: &[InboxReceiver], spares: bool) -> Bytes {
    let message = &insert.message;
    put_varint(&mut out, receivers.len() as u64);
    for receiver in receivers {
        put_varint(&mut out, receiver.incarnation);
        out.put_u32(client_tag(receiver.client.as_str()));
        let identifiers = &receiver.subscription_identifiers;
        let returns = !receiver.groups.is_empty() && !matches!(insert.origin, Origin::Left { .. });
        out.put_u8(
            u8::from(receiver.qos)
                | if receiver.retain { RECEIVER_RETAIN } else { 0 }
                | if identifiers.is_empty() { 0 } else { RECEIVER_IDENTIFIERS }
                | if receiver.groups.is_recorded() { RECEIVER_GROUPS } else { 0 }
                | if returns { RECEIVER_RETURNS } else { 0 }
                | if spares { RECEIVER_SPARES } else { 0 },
        );
        if !identifiers.is_empty() {
            put_numbers(&mut out, identifiers.iter().map(|&id| u64::from(id)));
        }
        receiver.groups.encode_to(&mut out);
        if returns {
            put_prefixed(&mut out, receiver.client.as_str().as_bytes());
        }
    }
    put_varint(&mut out, message.cost() as u64);
    put_varint(&mut out, message.expires_at.map_or(0, |at| at.0.max(1)));
    message.encode_to(&mut out);
    out.into()
}

pub(super) fn read_insert(mut r: Reader) -> Result<InsertCommand, WireError> {
    let tenant = tenant_id(r.prefixed()?)?;
    let (mut kind, mut context) = (r.u8()?, InsertContext::default());
    if kind == LIMITS {
        let (messages, bytes) = (r.varint()?, r.varint()?);
        context.limits = Some(QueueLimits { messages, bytes, when_full: r.u8().and_then(decode_policy)? });
        kind = r.u8()?;
    }
    if kind == RECOVERED {
        context.recovered_at = Some(WallMs(r.varint()?));
        kind = r.u8()?;
    }
    let origin = match kind {
        0 => CommandOrigin::Nothing,
        kind @ (1 | 4 | 5) => {
            let (version, packet_id) = (read_version(&mut r)?, read_packet_id(&mut r)?);
            let (mut has_other_receivers, mut content, mut span) = (kind == 4, None, Span::default());
            if kind == 5 {
                has_other_receivers = r.u8()? != 0;
                content = Some(u32::from_be_bytes([r.u8()?, r.u8()?, r.u8()?, r.u8()?]));
                span = read_span(&mut r)?;
            }
            CommandOrigin::Inbound(InboundOrigin { version, packet_id, has_other_receivers, content, span })
        }
        2 => CommandOrigin::Will(read_version(&mut r)?, Span::default()),
        9 => CommandOrigin::Will(read_version(&mut r)?, read_span(&mut r)?),
        3 => CommandOrigin::Left { giver: Giver::Ended(r.varint()?), seq: r.varint()? },
        10 => CommandOrigin::Left { giver: Giver::Connected(read_version(&mut r)?), seq: r.varint()? },
        6 => CommandOrigin::Elsewhere(read_source(&mut r)?, read_span(&mut r)?),
        other => return Err(WireError::Invalid { what: "the source of a queued message", value: u64::from(other) }),
    };
    let receivers = read_list(&mut r, |r| {
        let incarnation = r.varint()?;
        let tag = u32::from_be_bytes([r.u8()?, r.u8()?, r.u8()?, r.u8()?]);
        let flags = r.u8()?;
        let subscription_identifiers = if flags & RECEIVER_IDENTIFIERS == 0 {
            Vec::new()
        } else {
            read_list(r, |r| read_u32(r, "a subscription identifier"))?
        };
        let (qos, retain) = (QoS::try_from(flags & RECEIVER_QOS)?, flags & RECEIVER_RETAIN != 0);
        let spares = flags & RECEIVER_SPARES != 0;
        let groups = Groups::decode(r, flags & RECEIVER_GROUPS != 0)?;
        let client = (flags & RECEIVER_RETURNS != 0).then(|| client_id(r.prefixed()?)).transpose()?;
        let returns_as = client.map(Box::new);
        Ok(Receiver { incarnation, tag, qos, retain, spares, subscription_identifiers, groups, returns_as })
    })?;
    let cost = r.varint()?;
    let expires_at = match r.varint()? {
        0 => None,
        at => Some(WallMs(at)),
    };
    Ok(InsertCommand { tenant, context, origin, receivers, cost, expires_at, body: r.rest() })
}

#[cfg(test)]
mod tests {
    use super::super::Command;
    use super::*;
    use base_types::{Message, TopicName};
    use inbox_api::InboxReceiver;
    use std::sync::Arc;

    #[test]
    fn the_message_of_an_insert_is_a_slice_of_the_command() {
        let message = Message {
            topic: TopicName::new("a/b").unwrap(),
            payload: Bytes::from_static(b"payload"),
            qos: QoS::AtLeastOnce,
            retain: false,
            properties: Bytes::new(),
            expires_at: Some(WallMs(7)),
            publisher: None,
        };
        let request = Insert {
            tenant: TenantId::default(),
            message: Arc::new(message.clone()),
            receivers: vec![InboxReceiver {
                client: ClientId::new("c").unwrap(),
                incarnation: 300,
                qos: QoS::ExactlyOnce,
                retain: true,
                subscription_identifiers: vec![1, 70_000],
                groups: crate::testing::groups(2),
            }],
            origin: Origin::None,
            chain: None,
        };
        let context = InsertContext { limits: Some(crate::testing::LIMITS), recovered_at: Some(WallMs(5)) };
        let bytes = insert(&request, &request.receivers, &request.origin, None, context);
        let Ok(Command::Insert(read)) = Command::decode(bytes.clone()) else { panic!("expected an insert") };
        assert!(bytes.as_ptr_range().contains(&read.body.as_ptr()));
        assert_eq!(Message::decode(read.body), Ok(message));
        assert_eq!((read.cost, read.expires_at), (10, Some(WallMs(7))));
        let want = Receiver {
            incarnation: 300,
            tag: client_tag("c"),
            qos: QoS::ExactlyOnce,
            retain: true,
            spares: false,
            subscription_identifiers: vec![1, 70_000],
            groups: crate::testing::groups(2),
            returns_as: Some(Box::new(ClientId::new("c").unwrap())),
        };
        assert_eq!(read.receivers, [want]);
        assert_eq!(read.context, context);
    }
}
