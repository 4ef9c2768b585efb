//! Encodes a batch: messages that one node sends to the connected clients of another node. The receiving node decodes
//! them without copying.
//!
//! A batch begins with two bytes:
//!
//! - version of the format
//! - 1 if the publisher of any message in the batch connected less than 20 s ago, otherwise 0. Messages that this
//!   client published over an earlier connection may then arrive after the batch ([`PublisherConnection::is_recent`]).
//!
//! These values follow for each message:
//!
//! - one byte with the kind of the receivers ([`BatchTarget`]) and with flags
//! - the connection of the publisher, if a flag announces it
//! - the generation of the tenant, if a flag announces it; release 0.3.0 knows only generation 0, which has no flag
//! - the tenant
//! - the receivers: a shared subscription, or a client; nothing for [`BatchTarget::Subscribers`]
//! - the shared subscriptions that have chosen that client, if a flag announces them; release 0.3.0 can't read them
//! - the length of the message in four bytes, and the message itself
//!
//! Format 3 ends with eight bytes: the number of access changes that the sending node knows. Release 0.3.0 reads only
//! format 2, and the number is 0 until all nodes are upgraded.

use super::latest_connections::PublisherConnection;
use super::ordered::OrderKey;
use super::receipt::Receipt;
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use base_types::{ClientId, ConnectionOrder, Message, SharedFilter, SubscriptionFilter, TenantId};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use inbox_api::Groups;
use smallvec::SmallVec;

const FORMAT: u8 = 2;
const FORMAT_WITH_ACCESS: u8 = 3;
const SUBSCRIBERS: u8 = 1;
const GROUP: u8 = 2;
const CLIENT: u8 = 3;
/// Flag in the first byte of a message: shared subscriptions follow the client.
const HAS_GROUPS: u8 = 0x10;
/// Flag in the first byte of a message: the generation of the tenant follows.
const HAS_GENERATION: u8 = 0x20;
/// Flag in the first byte of a message: the number of the publisher's connection follows.
const HAS_CONNECTION: u8 = 0x40;
/// Flag in the first byte of a message: the publisher connected less than 20 s ago.
const IS_RECENT: u8 = 0x80;

/// Clients of the receiving node that get a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BatchTarget {
    /// All subscribers of the topic whose session is not persistent.
    Subscribers,
    /// One member of a shared subscription, chosen among the members whose session is not persistent.
    Group(SharedFilter),
    /// The connected persistent session of this client. The message is delivered with QoS 0. `groups` have chosen it.
    Client { client: ClientId, retain: bool, identifiers: SmallVec<u32, 1>, groups: Groups },
}

impl BatchTarget {
    /// Returns how many shared subscriptions choose another member if these clients don't take the message.
    pub(crate) fn groups(&self) -> usize {
        match self {
            Self::Subscribers => 0,
            Self::Group(_) => 1,
            Self::Client { groups, .. } => groups.ids().len(),
        }
    }
}

/// Message in a received batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BatchMessage {
    pub(crate) tenant: TenantId,
    /// [Generation](crate::tenants::Tenants::generation) of the tenant in which the message was published.
    pub(crate) generation: u32,
    pub(crate) target: BatchTarget,
    pub(crate) message: Message,
    /// Connection of the publisher; `None` for messages of the broker itself.
    pub(crate) source: Option<PublisherConnection>,
}

/// Batch of messages for one node.
#[derive(Debug, Default)]
pub(crate) struct NodeBatch {
    body: BytesMut,
    count: u32,
    /// Whether the batch has a message for a shared subscription. If no member on the receiving node takes it, the
    /// sender chooses another one.
    has_group: bool,
    /// Receipts of jobs, by ascending position.
    pub(crate) receipts: Vec<(u32, Receipt)>,
    /// Topics of the messages for [`BatchTarget::Subscribers`].
    topics: Vec<OrderKey>,
}

impl NodeBatch {
    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns whether the sender needs to know which messages were delivered.
    pub(crate) fn needs_answer(&self) -> bool {
        self.has_group
    }

    /// Takes the topics of the messages for [`BatchTarget::Subscribers`].
    pub(super) fn take_topics(&mut self) -> Vec<OrderKey> {
        std::mem::take(&mut self.topics)
    }

    /// Returns the size of the encoded batch in bytes.
    pub(crate) fn len(&self) -> usize {
        self.body.len()
    }

    /// Appends a message, and returns its position in the batch.
    pub(crate) fn push(
        &mut self,
        tenant: &TenantId,
        generation: u32,
        target: &BatchTarget,
        message: &Message,
        source: Option<PublisherConnection>,
    ) -> u32 {
        let body = &mut self.body;
        if body.is_empty() {
            body.put_slice(&[FORMAT, 0]);
        }
        body.reserve(message.encoded_len_max() + tenant.as_str().len() + 64);
        self.has_group |= target.groups() > 0;
        let kind = match target {
            BatchTarget::Subscribers => SUBSCRIBERS,
            BatchTarget::Group(_) => GROUP,
            BatchTarget::Client { groups, .. } if groups.is_empty() => CLIENT,
            BatchTarget::Client { .. } => CLIENT | HAS_GROUPS,
        };
        let kind = if generation == 0 { kind } else { kind | HAS_GENERATION };
        match source {
            None => body.put_u8(kind),
            Some(PublisherConnection { connection, is_recent }) => {
                body.put_u8(kind | HAS_CONNECTION | if is_recent { IS_RECENT } else { 0 });
                body[1] |= u8::from(is_recent);
                put_varint(body, connection.incarnation);
                put_varint(body, connection.number);
            }
        }
        if generation > 0 {
            put_varint(body, u64::from(generation));
        }
        put_prefixed(body, tenant.as_str().as_bytes());
        match target {
            BatchTarget::Subscribers => self.topics.push(OrderKey::of_topic(tenant, message)),
            BatchTarget::Group(shared) => SubscriptionFilter::Shared(shared.clone()).encode_to(body),
            BatchTarget::Client { client, retain, identifiers, groups } => {
                put_prefixed(body, client.as_str().as_bytes());
                body.put_u8(u8::from(*retain));
                put_varint(body, identifiers.len() as u64);
                for identifier in identifiers {
                    put_varint(body, u64::from(*identifier));
                }
                if !groups.is_empty() {
                    groups.encode_to(body);
                }
            }
        }
        // The length of a message is known only after it was encoded, so four bytes are reserved for it.
        let at = body.len();
        body.put_u32(0);
        message.encode_to(body);
        let length = u32::try_from(body.len() - at - 4).unwrap_or(u32::MAX);
        body[at..at + 4].copy_from_slice(&length.to_be_bytes());
        self.count += 1;
        self.count - 1
    }

    /// Makes the acknowledgement of the message at this position wait for the answer, if its target needs one.
    pub(crate) fn attach(&mut self, at: u32, target: &BatchTarget, receipt: Option<&Receipt>) {
        self.receipts.extend(receipt.filter(|_| target.groups() > 0).map(|receipt| (at, receipt.clone())));
    }

    /// Returns the encoded batch and its number of messages, and empties the batch. `access_changes` is the number of
    /// access changes that this node knows. Receipts that the caller has left in the batch fail.
    pub(crate) fn take(&mut self, access_changes: u64) -> (Bytes, u32) {
        if access_changes > 0 && !self.is_empty() {
            self.body[0] = FORMAT_WITH_ACCESS;
            self.body.put_u64(access_changes);
        }
        self.has_group = false;
        self.topics.clear();
        self.receipts.drain(..).for_each(|(_, receipt)| receipt.fail());
        let body = self.body.split().freeze();
        (body, std::mem::take(&mut self.count))
    }
}

/// Iterator over the messages of a received batch. It ends after the first message that can't be decoded.
pub(crate) struct BatchReader {
    /// Whether one of the publishers connected less than 20 s ago.
    pub(crate) has_recent: bool,
    /// Number of access changes that the sending node knew.
    pub(crate) access_changes: u64,
    rest: Option<Reader>,
}

impl BatchReader {
    pub(crate) fn new(mut body: Bytes) -> Result<Self, WireError> {
        let access_changes = if body.first() == Some(&FORMAT_WITH_ACCESS) {
            let end = body.len().checked_sub(size_of::<u64>()).ok_or(WireError::Truncated)?;
            body.split_off(end).get_u64()
        } else {
            0
        };
        let mut r = Reader::new(body);
        match r.u8()? {
            FORMAT | FORMAT_WITH_ACCESS => Ok(Self { has_recent: r.u8()? != 0, access_changes, rest: Some(r) }),
            other => Err(WireError::UnknownFormat(other)),
        }
    }

    fn read(r: &mut Reader) -> Result<BatchMessage, WireError> {
        let kind = r.u8()?;
        let source = if kind & HAS_CONNECTION == 0 {
            None
        } else {
            let connection = ConnectionOrder { incarnation: r.varint()?, number: r.varint()? };
            Some(PublisherConnection { connection, is_recent: kind & IS_RECENT != 0 })
        };
        let value = if kind & HAS_GENERATION == 0 { 0 } else { r.varint()? };
        let generation = u32::try_from(value).map_err(|_| WireError::Invalid { what: "a generation", value })?;
        let tenant = TenantId::new(r.text("tenant")?).map_err(|_| WireError::Text("tenant"))?;
        let target = match kind & !(HAS_GROUPS | HAS_GENERATION | HAS_CONNECTION | IS_RECENT) {
            SUBSCRIBERS => BatchTarget::Subscribers,
            GROUP => match SubscriptionFilter::decode(r)? {
                SubscriptionFilter::Shared(shared) => BatchTarget::Group(shared),
                SubscriptionFilter::Normal(_) => return Err(WireError::Text("shared filter")),
            },
            CLIENT => {
                let client = ClientId::new(r.text("client id")?).map_err(|_| WireError::Text("client id"))?;
                let retain = r.u8()? != 0;
                let mut identifiers = SmallVec::new();
                for _ in 0..r.varint()? {
                    let value = r.varint()?;
                    let invalid = WireError::Invalid { what: "a subscription identifier", value };
                    identifiers.push(u32::try_from(value).map_err(|_| invalid)?);
                }
                BatchTarget::Client { client, retain, identifiers, groups: Groups::decode(r, kind & HAS_GROUPS != 0)? }
            }
            other => return Err(WireError::Invalid { what: "the kind of a message", value: u64::from(other) }),
        };
        let length = r.bytes(4)?.iter().fold(0_usize, |length, byte| length << 8 | usize::from(*byte));
        Ok(BatchMessage { tenant, generation, target, message: Message::decode(r.bytes(length)?)?, source })
    }
}

impl Iterator for BatchReader {
    type Item = Result<BatchMessage, WireError>;

    fn next(&mut self) -> Option<Self::Item> {
        let r = self.rest.as_mut().filter(|r| !r.is_empty())?;
        let read = Self::read(r);
        if read.is_err() {
            self.rest = None;
        }
        Some(read)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::{QoS, TopicName, WallMs};
    use bytestring::ByteString;
    use proptest::prelude::*;

    fn message(payload: Vec<u8>) -> Message {
        Message {
            topic: TopicName::new("a/b").unwrap(),
            payload: payload.into(),
            qos: QoS::AtLeastOnce,
            retain: true,
            properties: Bytes::new(),
            expires_at: Some(WallMs(7)),
            publisher: Some(ClientId::new("p").unwrap()),
        }
    }

    fn aims() -> Vec<BatchTarget> {
        let SubscriptionFilter::Shared(shared) =
            SubscriptionFilter::parse(&ByteString::from_static("$share/g/a/+")).unwrap()
        else {
            panic!("shared")
        };
        let client = ClientId::new("c").unwrap();
        let identifiers = SmallVec::from([1, 300]);
        let of = |groups| BatchTarget::Client {
            client: client.clone(),
            retain: true,
            identifiers: identifiers.clone(),
            groups,
        };
        vec![BatchTarget::Subscribers, of(Groups::default()), of(Groups::of(&shared)), BatchTarget::Group(shared)]
    }

    proptest! {
        #[test]
        fn messages_survive_the_wire(payloads in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..400), 0..20), changes in 0_u64..3) {
            let (mut batch, tenant) = (NodeBatch::default(), TenantId::default());
            let mut sent = Vec::new();
            for (at, payload) in payloads.into_iter().enumerate() {
                let (target, message) = (aims()[(at + at / 4) % 4].clone(), message(payload));
                let connection = ConnectionOrder { incarnation: 3, number: at as u64 };
                let source = (at % 4 > 0).then_some(PublisherConnection { connection, is_recent: at % 4 == 3 });
                let generation = [0, 1, 0, 300, u32::MAX][at % 5];
                prop_assert_eq!(batch.push(&tenant, generation, &target, &message, source) as usize, at);
                sent.push(BatchMessage { tenant: tenant.clone(), generation, target, message, source });
            }
            let (body, count) = batch.take(changes);
            prop_assert_eq!(count as usize, sent.len());
            prop_assert!(batch.is_empty());
            if !sent.is_empty() {
                prop_assert_eq!(body[0] == FORMAT, changes == 0, "release 0.3.0 reads only this format");
                let reader = BatchReader::new(body).unwrap();
                prop_assert_eq!(reader.access_changes, changes);
                prop_assert_eq!(reader.has_recent, sent.len() > 3);
                let received: Result<Vec<_>, _> = reader.collect();
                prop_assert_eq!(received.unwrap(), sent);
            }
        }

        #[test]
        fn damaged_bytes_cause_an_error_and_no_panic(bytes in prop::collection::vec(any::<u8>(), 1..200)) {
            if let Ok(reader) = BatchReader::new(bytes.into()) {
                let _ = reader.count();
            }
        }
    }
}
