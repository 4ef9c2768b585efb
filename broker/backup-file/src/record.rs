//! Records of a backup, and their encoding.
//!
//! Each record has its kind (1 byte), its length as a varint, and its fields. `base_types::wire` encodes messages,
//! topic filters and subscription options. Numbers are varints, and a length precedes each text and each list.
//! [`stream_api::encode`] encodes the pieces of streams.

use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use base_types::{
    ClientId, ClientKey, Message, PacketId, QoS, SubscriptionFilter, SubscriptionOptions, TenantId, TopicName, WallMs,
};
use bytes::Bytes;
use bytestring::ByteString;
use inbox_api::{Entry, FullPolicy, Groups, PendingWill, QueueLimits, WillSender};
use std::sync::Arc;
use stream_api::Piece;

// These numbers are in files: never change or reuse one.
const SESSION: u8 = 1;
const WILL: u8 = 2;
const RETAINED: u8 = 3;
const SETTING: u8 = 4;
const STREAM: u8 = 5;
/// Like [`SESSION`], but messages may have [`SHARED`], which releases up to 0.3.0 would misread. Needs format 2.
const EXTENDED_SESSION: u8 = 6;

/// Part of the data of a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Record {
    /// Session of a client, or a part of it. The parts of a session follow one another.
    Session(Box<SessionPart>),
    /// Will of a client that has no persistent session.
    Will {
        /// Client whose will it is.
        client: ClientKey,
        /// Number of the client's session with its will, unique within the backup.
        number: u64,
        /// Number of the connection that has set the will, among those to the same session.
        connection: u64,
        /// Will with its due time.
        will: Box<StoredWill>,
    },
    /// Retained message.
    Retained {
        /// Tenant to which the topic belongs.
        tenant: TenantId,
        /// Message.
        message: Box<Message>,
    },
    /// Setting that all nodes share.
    Setting {
        /// Kind of the setting.
        kind: SettingKind,
        /// Name of the setting within its kind.
        key: String,
        /// Value as JSON.
        value: String,
    },
    /// Piece of a partition of a stream. The pieces of a partition follow one another.
    Stream(Box<Piece>),
}

/// Kind of a setting that all nodes share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SettingKind {
    /// User with the hash of the password and the access rules.
    User,
    /// Ban of a client, a user or an address.
    Ban,
    /// Token for the HTTP port, as a hash.
    Token,
    /// Value that an operator has set for a tenant, such as a quota.
    Tenant,
    /// Mark of a deleted tenant. This and the following kinds need format 2.
    Deletion,
    /// Bridge, with its password. Its key names the tenant of its session.
    Bridge,
    /// ACL rules of the cluster.
    Acl,
    /// Changed settings of a balancer, with the key `STORE/BALANCER`.
    Balancer,
}

impl Record {
    /// Returns the name of the tenant to which the record belongs. Tokens for the whole cluster and bans of addresses
    /// belong to the default tenant, for which this may return `None`.
    #[must_use]
    pub fn tenant(&self) -> Option<&str> {
        match self {
            Self::Session(part) => Some(part.client.tenant.as_str()),
            Self::Will { client, .. } => Some(client.tenant.as_str()),
            Self::Retained { tenant, .. } => Some(tenant.as_str()),
            Self::Stream(piece) => Some(piece.stream.tenant.as_str()),
            // The key of a ban begins with its kind. A null character separates the parts of each key.
            Self::Setting { kind: SettingKind::Ban, key, .. } => key.split('\0').nth(1),
            Self::Setting { key, .. } => key.split_once('\0').map(|(tenant, _)| tenant),
        }
    }

    /// Returns whether the record belongs to a tenant.
    #[must_use]
    pub fn is_of(&self, tenant: &TenantId) -> bool {
        self.tenant().map_or_else(|| *tenant == TenantId::default(), |own| own == tenant.as_str())
    }
}

/// Session of a client, or a part of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionPart {
    /// Client of the session.
    pub client: ClientKey,
    /// Number of the session, unique within the backup.
    pub number: u64,
    /// State of the session. Only its first part has one.
    pub state: Option<SessionState>,
    /// Subscriptions with their options.
    pub subscriptions: Vec<(SubscriptionFilter, SubscriptionOptions)>,
    /// Subscriptions whose retained messages are not all queued yet, in their order. Each has its index in
    /// `subscriptions`, and the last topic that is queued.
    pub retained_due: Vec<(usize, Option<TopicName>)>,
    /// Queued messages in order.
    pub messages: Vec<Entry>,
}

/// State of a session, without its subscriptions and its queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SessionState {
    /// User who owns the session; empty for anonymous.
    pub owner: ByteString,
    /// Seconds that the session outlives a connection; with `u32::MAX` it never expires.
    pub expiry_secs: u32,
    /// Limits of the message queue.
    pub limits: QueueLimits,
    /// Time at which the last connection ended. `None` if the client was connected.
    pub detached_at: Option<WallMs>,
    /// Number that is higher than that of any queued message.
    pub next_seq: u64,
    /// Number below which queued messages may have been sent to the client.
    pub sent_upto: u64,
    /// Numbers of the QoS 2 messages for which the client has sent PUBREC but not PUBCOMP, in the order of their
    /// PUBRECs.
    pub released: Vec<u64>,
    /// Packet ids of the client's own QoS 2 messages that it has not released by PUBREL yet.
    pub inbound: Vec<PacketId>,
    /// Will of the last connection.
    pub will: Option<StoredWill>,
}

/// Will with its due time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredWill {
    /// Will message with its delay.
    pub will: PendingWill,
    /// Time at which the will is due; `None` if the client was connected.
    pub due: Option<WallMs>,
}

const QOS: u8 = 0b0011;
const RETAIN: u8 = 0b0100;
/// Marks a queued message that no shared subscription has chosen. Releases up to 0.3.0 ignore this bit.
const UNSHARED: u8 = 0b1000;
/// Marks a queued message whose flags are followed by the shared subscriptions that have chosen it.
const SHARED: u8 = 0b1_0000;

fn put_text(out: &mut Vec<u8>, text: &str) {
    put_prefixed(out, text.as_bytes());
}

fn put_list<T>(out: &mut Vec<u8>, list: &[T], mut put: impl FnMut(&mut Vec<u8>, &T)) {
    put_varint(out, list.len() as u64);
    list.iter().for_each(|item| put(out, item));
}

/// Reads a list. A wrong length needs no memory, because the list grows with the data that is there.
fn list<T>(r: &mut Reader, mut read: impl FnMut(&mut Reader) -> Result<T, WireError>) -> Result<Vec<T>, WireError> {
    (0..r.varint()?).map(|_| read(r)).collect()
}

fn text(r: &mut Reader, what: &'static str) -> Result<String, WireError> {
    r.text(what).map(|text| text.to_string())
}

fn number<T: TryFrom<u64>>(r: &mut Reader, what: &'static str) -> Result<T, WireError> {
    let value = r.varint()?;
    T::try_from(value).map_err(|_| WireError::Invalid { what, value })
}

fn put_message(out: &mut Vec<u8>, message: &Message) {
    let mut encoded = Vec::with_capacity(message.encoded_len_max());
    message.encode_to(&mut encoded);
    put_prefixed(out, &encoded);
}

fn put_client(out: &mut Vec<u8>, client: &ClientKey) {
    put_text(out, client.tenant.as_str());
    put_text(out, client.client.as_str());
}

fn tenant(r: &mut Reader) -> Result<TenantId, WireError> {
    TenantId::new(r.text("tenant id")?).map_err(|_| WireError::Text("tenant id"))
}

fn client(r: &mut Reader) -> Result<ClientKey, WireError> {
    let tenant = tenant(r)?;
    let client = ClientId::new(r.text("client id")?).map_err(|_| WireError::Text("client id"))?;
    Ok(ClientKey { tenant, client })
}

impl Record {
    /// Appends the encoded record.
    pub fn encode_to(&self, out: &mut Vec<u8>) {
        self.encode(out, true);
    }

    /// Appends the encoded record. Unless it `is_extended`, omits what format 1 has no room for: which shared
    /// subscriptions have chosen its messages, and which retained messages are due.
    pub fn encode(&self, out: &mut Vec<u8>, is_extended: bool) {
        let mut fields = Vec::new();
        let kind = match self {
            Self::Session(part) => {
                let has_groups = part.messages.iter().any(|entry| !entry.groups.is_empty());
                let is_extended = is_extended && (has_groups || !part.retained_due.is_empty());
                part.encode_to(&mut fields, is_extended);
                if is_extended { EXTENDED_SESSION } else { SESSION }
            }
            Self::Will { client, number, connection, will } => {
                put_client(&mut fields, client);
                put_varint(&mut fields, *number);
                put_varint(&mut fields, *connection);
                will.encode_to(&mut fields);
                WILL
            }
            Self::Retained { tenant, message } => {
                put_text(&mut fields, tenant.as_str());
                put_message(&mut fields, message);
                RETAINED
            }
            Self::Setting { kind, key, value } => {
                fields.push(match kind {
                    SettingKind::User => 1,
                    SettingKind::Ban => 2,
                    SettingKind::Token => 3,
                    SettingKind::Tenant => 4,
                    SettingKind::Deletion => 5,
                    SettingKind::Bridge => 6,
                    SettingKind::Acl => 7,
                    SettingKind::Balancer => 8,
                });
                put_text(&mut fields, key);
                put_text(&mut fields, value);
                SETTING
            }
            Self::Stream(piece) => {
                fields = stream_api::encode(piece, fields);
                STREAM
            }
        };
        out.push(kind);
        put_prefixed(out, &fields);
    }

    fn decode(r: &mut Reader) -> Result<Self, WireError> {
        let (kind, fields) = (r.u8()?, r.prefixed()?);
        let mut r = Reader::new(fields);
        let record = match kind {
            SESSION | EXTENDED_SESSION => Self::Session(Box::new(SessionPart::decode(&mut r)?)),
            WILL => Self::Will {
                client: client(&mut r)?,
                number: r.varint()?,
                connection: r.varint()?,
                will: Box::new(StoredWill::decode(&mut r)?),
            },
            RETAINED => Self::Retained { tenant: tenant(&mut r)?, message: Box::new(Message::decode(r.prefixed()?)?) },
            SETTING => Self::Setting {
                kind: match r.u8()? {
                    1 => SettingKind::User,
                    2 => SettingKind::Ban,
                    3 => SettingKind::Token,
                    4 => SettingKind::Tenant,
                    5 => SettingKind::Deletion,
                    6 => SettingKind::Bridge,
                    7 => SettingKind::Acl,
                    8 => SettingKind::Balancer,
                    other => return Err(WireError::Invalid { what: "the kind of a setting", value: other.into() }),
                },
                key: text(&mut r, "name of a setting")?,
                value: text(&mut r, "value of a setting")?,
            },
            STREAM => return stream_api::decode(&r.rest()).map(Self::Stream),
            other => return Err(WireError::Invalid { what: "the kind of a record", value: other.into() }),
        };
        r.finish().map(|()| record)
    }
}

impl SessionPart {
    fn encode_to(&self, out: &mut Vec<u8>, is_extended: bool) {
        put_client(out, &self.client);
        put_varint(out, self.number);
        out.push(u8::from(self.state.is_some()));
        self.state.iter().for_each(|state| state.encode_to(out));
        put_list(out, &self.subscriptions, |out, (filter, options)| {
            filter.encode_to(out);
            options.encode_to(out);
        });
        put_list(out, &self.messages, |out, entry| {
            put_varint(out, entry.seq);
            let unshared = if entry.groups == Groups::NONE { UNSHARED } else { 0 };
            let shared = if is_extended && !entry.groups.is_empty() { SHARED } else { 0 };
            // Without its mark, a QoS 2 job that is set aside would count as sent, and could go to no other member.
            let max = if shared == 0 && entry.groups.is_set_aside() { QoS::AtLeastOnce } else { QoS::ExactlyOnce };
            out.push(u8::from(entry.qos.min(max)) | unshared | shared | if entry.retain { RETAIN } else { 0 });
            if shared != 0 {
                entry.groups.encode_to(out);
            }
            put_list(out, &entry.subscription_identifiers, |out, id| put_varint(out, u64::from(*id)));
            put_message(out, &entry.message);
        });
        if is_extended && !self.retained_due.is_empty() {
            put_list(out, &self.retained_due, |out, (index, after)| {
                put_varint(out, *index as u64);
                put_text(out, after.as_ref().map_or("", TopicName::as_str));
            });
        }
    }

    fn decode(r: &mut Reader) -> Result<Self, WireError> {
        Ok(Self {
            client: client(r)?,
            number: r.varint()?,
            state: if r.u8()? == 0 { None } else { Some(SessionState::decode(r)?) },
            subscriptions: list(r, |r| Ok((SubscriptionFilter::decode(r)?, SubscriptionOptions::decode(r)?)))?,
            messages: list(r, |r| {
                let (seq, flags) = (r.varint()?, r.u8()?);
                let groups = if flags & UNSHARED == 0 { Groups::decode(r, flags & SHARED != 0)? } else { Groups::NONE };
                Ok(Entry {
                    seq,
                    qos: QoS::try_from(flags & QOS)?,
                    retain: flags & RETAIN != 0,
                    subscription_identifiers: list(r, |r| number(r, "a subscription identifier"))?,
                    message: Arc::new(Message::decode(r.prefixed()?)?),
                    groups,
                })
            })?,
            retained_due: if r.is_empty() { Vec::new() } else { list(r, retained_due)? },
        })
    }
}

fn retained_due(r: &mut Reader) -> Result<(usize, Option<TopicName>), WireError> {
    let (index, after) = (number(r, "the index of a subscription")?, text(r, "topic")?);
    let after = (!after.is_empty()).then(|| TopicName::new(after).map_err(|_| WireError::Text("topic")));
    Ok((index, after.transpose()?))
}

impl SessionState {
    fn encode_to(&self, out: &mut Vec<u8>) {
        put_text(out, &self.owner);
        put_varint(out, self.expiry_secs.into());
        put_varint(out, self.limits.messages);
        put_varint(out, self.limits.bytes);
        out.push(match self.limits.when_full {
            FullPolicy::DropOldest => 0,
            FullPolicy::DropNewest => 1,
            FullPolicy::Reject => 2,
        });
        put_varint(out, self.detached_at.map_or(0, |at| at.0.max(1)));
        put_varint(out, self.next_seq);
        put_varint(out, self.sent_upto);
        put_list(out, &self.released, |out, seq| put_varint(out, *seq));
        put_list(out, &self.inbound, |out, id| put_varint(out, id.get().into()));
        out.push(u8::from(self.will.is_some()));
        self.will.iter().for_each(|will| will.encode_to(out));
    }

    fn decode(r: &mut Reader) -> Result<Self, WireError> {
        Ok(Self {
            owner: r.text("user name")?,
            expiry_secs: number(r, "a session expiry")?,
            limits: QueueLimits {
                messages: r.varint()?,
                bytes: r.varint()?,
                when_full: match r.u8()? {
                    0 => FullPolicy::DropOldest,
                    1 => FullPolicy::DropNewest,
                    2 => FullPolicy::Reject,
                    other => {
                        return Err(WireError::Invalid { what: "the policy of a full queue", value: other.into() });
                    }
                },
            },
            detached_at: Some(WallMs(r.varint()?)).filter(|at| at.0 > 0),
            next_seq: r.varint()?,
            sent_upto: r.varint()?,
            released: list(r, Reader::varint)?,
            inbound: list(r, |r| {
                let value: u16 = number(r, "a packet id")?;
                PacketId::new(value).ok_or(WireError::Invalid { what: "a packet id", value: 0 })
            })?,
            will: if r.u8()? == 0 { None } else { Some(StoredWill::decode(r)?) },
        })
    }
}

impl StoredWill {
    fn encode_to(&self, out: &mut Vec<u8>) {
        put_varint(out, self.due.map_or(0, |at| at.0.max(1)));
        put_text(out, &self.will.owner);
        put_varint(out, self.will.delay_secs.into());
        put_varint(out, self.will.expiry_secs.map_or(0, |secs| u64::from(secs) + 1));
        put_message(out, &self.will.message);
    }

    fn decode(r: &mut Reader) -> Result<Self, WireError> {
        let due = Some(WallMs(r.varint()?)).filter(|at| at.0 > 0);
        let (owner, delay_secs) = (r.text("user name")?, number(r, "a will delay")?);
        let expiry_secs = match r.varint()?.checked_sub(1) {
            Some(value) => {
                Some(u32::try_from(value).map_err(|_| WireError::Invalid { what: "a message expiry", value })?)
            }
            None => None,
        };
        let message = Arc::new(Message::decode(r.prefixed()?)?);
        let will = PendingWill { message, delay_secs, expiry_secs, owner, sender: WillSender::default() };
        Ok(Self { will, due })
    }
}

/// Decodes the records of a block. Ends after the first error.
pub fn records(block: Bytes) -> impl Iterator<Item = Result<Record, WireError>> {
    let mut left = Some(Reader::new(block));
    std::iter::from_fn(move || {
        let reader = left.as_mut().filter(|reader| !reader.is_empty())?;
        let record = Record::decode(reader);
        if record.is_err() {
            left = None;
        }
        Some(record)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file_test::samples;
    use proptest::prelude::*;

    #[test]
    fn records_are_read_as_they_were_written() {
        let mut block = Vec::new();
        samples().iter().for_each(|record| record.encode_to(&mut block));
        let read: Vec<Record> = records(block.into()).collect::<Result<_, _>>().unwrap();
        assert_eq!(read, samples());
    }

    #[test]
    fn the_layout_does_not_change_unnoticed() {
        let mut block = Vec::new();
        let retained = samples().into_iter().find(|record| matches!(record, Record::Retained { .. })).unwrap();
        retained.encode_to(&mut block);
        assert_eq!(&block[..], b"\x03\x15\x07default\x0c\x01\x05\x03a/b\0value");
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let _ = records(bytes.into()).count();
        }
    }
}
