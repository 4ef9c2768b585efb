//! Queries of a node without a replica of the sessions to the leader, and the answers. They are never stored.
//!
//! Layout: one byte of format version, one byte for the kind of query, then its fields, with numbers as varints. An
//! answer has only its fields.

use crate::command::{put_inbox, put_run, put_version, read_inbox, read_list, read_packet_id, read_run, read_version};
use crate::index::{ListedClient, ListedSession};
use crate::schema::entry::{self, EntryBody, EntryHead};
use crate::schema::inbox::{read_with_rules, with_rules};
use crate::schema::spreading::{self, Spreading};
use crate::streams::StreamQuery;
use base_kv_api::RangeId;
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use base_types::{ClientKey, Message, NodeId, PacketId, SubscriptionFilter, SubscriptionOptions, WallMs};
use bytes::{BufMut, Bytes, BytesMut};
use inbox_api::{Entry, LeftBehind, SessionVersion, SubscriptionPage};
use std::sync::Arc;

const FORMAT: u8 = 1;

const CHANGES: u8 = 1;
const LIST: u8 = 2;
const FETCH: u8 = 3;
const HAS_SUBSCRIPTION: u8 = 4;
const SUBSCRIPTIONS: u8 = 5;
const LEFT: u8 = 6;
const FINISHED: u8 = 7;
const RECEIVED: u8 = 8;
const SPREADING: u8 = 9;
const HAS_WILL: u8 = 10;
const STREAM: u8 = 11;
const GIVEN: u8 = 12;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Query {
    /// Asks which sessions have changed. With `remote node`, the answer waits up to a second until there is something
    /// new.
    Changes { since: Position, remote_node: Option<RemoteNode> },
    /// Asks for the next part of the list of all sessions.
    List { after: Option<ClientKey> },
    /// Asks for queued messages, see [`crate::InboxStore::fetch`].
    Fetch { inbox: ClientKey, version: SessionVersion, from_seq: u64, max: u64, max_bytes: u64 },
    /// Asks whether a session has a subscription.
    HasSubscription { incarnation: u64, filter: SubscriptionFilter },
    /// Asks for a page of all subscriptions.
    Subscriptions { after: Option<Bytes>, max: u64 },
    /// Asks for messages that a session has left behind.
    Left { incarnation: u64, from_seq: u64 },
    /// Asks which of these sessions have ended, so that no message comes from them any more.
    Finished { incarnations: Vec<u64> },
    /// Asks when the QoS 2 message with this packet id came first from a client.
    Received { inbox: ClientKey, packet_id: PacketId },
    /// Asks whether a will still waits to be published.
    HasWill { version: SessionVersion },
    /// Asks how far the sessions of the range have moved to new ranges.
    Spreading,
    /// Asks when a session last gave a message away. Release 0.3.0 doesn't know this query.
    Given,
    /// Asks about streams.
    Stream(StreamQuery),
}

/// Log entry of a range, up to which a node knows all changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Position {
    /// `None` if the range has no id, as in tests.
    pub(crate) range: Option<RangeId>,
    pub(crate) index: u64,
}

/// Node that also asks for which of its sessions messages were queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RemoteNode {
    pub(crate) node: NodeId,
    /// Number of the last answer that the node has got, or 0.
    pub(crate) heard: u64,
}

/// Answer to [`Query::Changes`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Changes {
    /// Position after these changes; `None` if the leader no longer knows all changes, and the list has to be read
    /// anew.
    pub(crate) position: Option<Position>,
    /// Whether there are no later changes.
    pub(crate) is_all: bool,
    pub(crate) clients: Vec<ListedClient>,
    /// Number of the answer for [`Remote node::heard`].
    pub(crate) number: u64,
    /// Sessions with new messages.
    pub(crate) queued: Vec<(ClientKey, SessionVersion)>,
}

/// Answer to [`Query::List`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Page {
    /// All changes up to here are in the list.
    pub(crate) position: Position,
    pub(crate) clients: Vec<ListedClient>,
    pub(crate) is_last: bool,
}

fn put_option<T>(out: &mut BytesMut, value: Option<&T>, put: impl FnOnce(&mut BytesMut, &T)) {
    out.put_u8(u8::from(value.is_some()));
    if let Some(value) = value {
        put(out, value);
    }
}

fn read_option<T>(
    r: &mut Reader,
    read: impl FnOnce(&mut Reader) -> Result<T, WireError>,
) -> Result<Option<T>, WireError> {
    if r.u8()? == 0 { Ok(None) } else { read(r).map(Some) }
}

fn put_position(out: &mut BytesMut, position: &Position) {
    put_option(out, position.range.as_ref(), |out, range| {
        [range.id, range.lineage, range.epoch].into_iter().for_each(|number| out.put_u64(number));
    });
    put_varint(out, position.index);
}

fn read_position(r: &mut Reader) -> Result<Position, WireError> {
    let range = read_option(r, |r| Ok(RangeId { id: r.u64()?, lineage: r.u64()?, epoch: r.u64()? }))?;
    Ok(Position { range, index: r.varint()? })
}

/// First byte of a listed session that ends with its connection. Nodes before 0.4.0 treat it like 1, a persistent one.
const WILL_ONLY: u8 = 2;

fn put_clients(out: &mut BytesMut, clients: &[ListedClient]) {
    put_varint(out, clients.len() as u64);
    for ListedClient { client, session, has_will } in clients {
        put_inbox(out, client);
        out.put_u8(u8::from(*has_will));
        out.put_u8(session.as_ref().map_or(0, |it| with_rules(if it.is_will_only { WILL_ONLY } else { 1 }, it.rules)));
        if let Some(session) = session {
            put_version(out, session.version);
            put_prefixed(out, session.owner.as_bytes());
            put_option(out, session.holder.as_ref(), |out, run| put_run(out, *run));
        }
    }
}

/// Reads a client without keeping the whole answer in memory.
fn read_client(r: &mut Reader) -> Result<ClientKey, WireError> {
    let client = read_inbox(r)?;
    Ok(ClientKey { tenant: client.tenant.detached(), client: client.client.detached() })
}

fn read_clients(r: &mut Reader) -> Result<Vec<ListedClient>, WireError> {
    read_list(r, |r| {
        let (client, has_will) = (read_client(r)?, r.u8()? != 0);
        let session = match read_with_rules(r)? {
            (0, _) => None,
            (kind, rules) => {
                let (version, owner) = (read_version(r)?, r.text("user name")?.to_string().into());
                let holder = read_option(r, read_run)?;
                Some(ListedSession { version, owner, rules, holder, is_will_only: kind == WILL_ONLY })
            }
        };
        Ok(ListedClient { client, session, has_will })
    })
}

fn put_entries(out: &mut BytesMut, entries: &[Entry]) {
    put_varint(out, entries.len() as u64);
    let (mut body, mut encoded) = (BytesMut::new(), Vec::new());
    for entry in entries {
        let message = &entry.message;
        body.reserve(message.encoded_len_max());
        message.encode_to(&mut body);
        let head = EntryHead {
            qos: entry.qos,
            retain: entry.retain,
            subscription_identifiers: entry.subscription_identifiers.clone(),
            groups: entry.groups.clone(),
            cost: message.cost() as u64,
            expires_at: None,
        };
        encoded.clear();
        entry::encode(&head, &EntryBody::Inline(body.split().freeze()), &mut encoded);
        put_varint(out, entry.seq);
        put_prefixed(out, &encoded);
    }
}

fn read_entries(r: &mut Reader) -> Result<Vec<Entry>, WireError> {
    read_list(r, |r| {
        let seq = r.varint()?;
        let (EntryHead { qos, retain, subscription_identifiers, groups, .. }, body) = entry::decode(r.prefixed()?)?;
        let EntryBody::Inline(message) = body else {
            return Err(WireError::Invalid { what: "a queued message", value: seq });
        };
        Ok(Entry { seq, message: Arc::new(Message::decode(message)?), qos, retain, subscription_identifiers, groups })
    })
}

fn finish<T>(r: Reader, value: T) -> Result<T, WireError> {
    r.finish().map(|()| value)
}

impl Query {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(64);
        let mut begin = |kind| out.put_slice(&[FORMAT, kind]);
        match self {
            Self::Changes { since, remote_node } => {
                begin(CHANGES);
                put_position(&mut out, since);
                put_option(&mut out, remote_node.as_ref(), |out, remote_node| {
                    out.put_u64(remote_node.node.0);
                    put_varint(out, remote_node.heard);
                });
            }
            Self::List { after } => {
                begin(LIST);
                put_option(&mut out, after.as_ref(), put_inbox);
            }
            Self::Fetch { inbox, version, from_seq, max, max_bytes } => {
                begin(FETCH);
                put_inbox(&mut out, inbox);
                put_version(&mut out, *version);
                [*from_seq, *max, *max_bytes].into_iter().for_each(|number| put_varint(&mut out, number));
            }
            Self::HasSubscription { incarnation, filter } => {
                begin(HAS_SUBSCRIPTION);
                put_varint(&mut out, *incarnation);
                filter.encode_to(&mut out);
            }
            Self::Subscriptions { after, max } => {
                begin(SUBSCRIPTIONS);
                put_option(&mut out, after.as_ref(), |out, after| put_prefixed(out, after));
                put_varint(&mut out, *max);
            }
            Self::Left { incarnation, from_seq } => {
                begin(LEFT);
                [*incarnation, *from_seq].into_iter().for_each(|number| put_varint(&mut out, number));
            }
            Self::Finished { incarnations } => {
                begin(FINISHED);
                put_varint(&mut out, incarnations.len() as u64);
                incarnations.iter().for_each(|number| put_varint(&mut out, *number));
            }
            Self::Received { inbox, packet_id } => {
                begin(RECEIVED);
                put_inbox(&mut out, inbox);
                put_varint(&mut out, u64::from(packet_id.get()));
            }
            Self::HasWill { version } => {
                begin(HAS_WILL);
                put_version(&mut out, *version);
            }
            Self::Spreading => begin(SPREADING),
            Self::Given => begin(GIVEN),
            Self::Stream(query) => return stream_api::encode(query, vec![FORMAT, STREAM]).into(),
        }
        out.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut r = Reader::new(bytes);
        match r.u8()? {
            FORMAT => {}
            other => return Err(WireError::UnknownFormat(other)),
        }
        let query = match r.u8()? {
            CHANGES => {
                let since = read_position(&mut r)?;
                let remote_node =
                    read_option(&mut r, |r| Ok(RemoteNode { node: NodeId(r.u64()?), heard: r.varint()? }))?;
                Self::Changes { since, remote_node }
            }
            STREAM => return stream_api::decode(&r.rest()).map(Self::Stream),
            LIST => Self::List { after: read_option(&mut r, read_inbox)? },
            FETCH => Self::Fetch {
                inbox: read_inbox(&mut r)?,
                version: read_version(&mut r)?,
                from_seq: r.varint()?,
                max: r.varint()?,
                max_bytes: r.varint()?,
            },
            HAS_SUBSCRIPTION => {
                Self::HasSubscription { incarnation: r.varint()?, filter: SubscriptionFilter::decode(&mut r)? }
            }
            SUBSCRIPTIONS => Self::Subscriptions { after: read_option(&mut r, Reader::prefixed)?, max: r.varint()? },
            LEFT => Self::Left { incarnation: r.varint()?, from_seq: r.varint()? },
            FINISHED => Self::Finished { incarnations: read_list(&mut r, Reader::varint)? },
            RECEIVED => Self::Received { inbox: read_inbox(&mut r)?, packet_id: read_packet_id(&mut r)? },
            HAS_WILL => Self::HasWill { version: read_version(&mut r)? },
            SPREADING => Self::Spreading,
            GIVEN => Self::Given,
            other => return Err(WireError::Invalid { what: "the kind of a query", value: u64::from(other) }),
        };
        finish(r, query)
    }
}

impl Changes {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(64 + 64 * (self.clients.len() + self.queued.len()));
        put_option(&mut out, self.position.as_ref(), put_position);
        out.put_u8(u8::from(self.is_all));
        put_clients(&mut out, &self.clients);
        put_varint(&mut out, self.number);
        put_varint(&mut out, self.queued.len() as u64);
        for (client, version) in &self.queued {
            put_inbox(&mut out, client);
            put_version(&mut out, *version);
        }
        out.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut r = Reader::new(bytes);
        let changes = Self {
            position: read_option(&mut r, read_position)?,
            is_all: r.u8()? != 0,
            clients: read_clients(&mut r)?,
            number: r.varint()?,
            queued: read_list(&mut r, |r| Ok((read_client(r)?, read_version(r)?)))?,
        };
        finish(r, changes)
    }
}

impl Page {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(64 + 64 * self.clients.len());
        put_position(&mut out, &self.position);
        put_clients(&mut out, &self.clients);
        out.put_u8(u8::from(self.is_last));
        out.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut r = Reader::new(bytes);
        let page = Self { position: read_position(&mut r)?, clients: read_clients(&mut r)?, is_last: r.u8()? != 0 };
        finish(r, page)
    }
}

/// Encodes the answer to [`Query::Fetch`]; `None` if another connection owns the session.
pub(crate) fn fetched(entries: Option<&Vec<Entry>>) -> Bytes {
    let mut out = BytesMut::new();
    put_option(&mut out, entries, |out, entries| put_entries(out, entries));
    out.freeze()
}

pub(crate) fn read_fetched(bytes: Bytes) -> Result<Option<Vec<Entry>>, WireError> {
    let mut r = Reader::new(bytes);
    let entries = read_option(&mut r, read_entries)?;
    finish(r, entries)
}

/// Encodes the answer to [`Query::HasSubscription`].
pub(crate) fn flag(flag: bool) -> Bytes {
    Bytes::copy_from_slice(&[u8::from(flag)])
}

pub(crate) fn read_flag(bytes: Bytes) -> Result<bool, WireError> {
    Reader::new(bytes).u8().map(|flag| flag != 0)
}

/// Encodes the answer to [`Query::Given`].
pub(crate) fn index(index: u64) -> Bytes {
    Bytes::copy_from_slice(&index.to_be_bytes())
}

pub(crate) fn read_index(bytes: Bytes) -> Result<u64, WireError> {
    Reader::new(bytes).u64()
}

/// Encodes the answer to [`Query::Finished`].
pub(crate) fn flags(flags: &[bool]) -> Bytes {
    flags.iter().map(|flag| u8::from(*flag)).collect()
}

pub(crate) fn read_flags(bytes: Bytes) -> Result<Vec<bool>, WireError> {
    Ok(bytes.iter().map(|flag| *flag != 0).collect())
}

/// Encodes the answer to [`Query::Received`].
pub(crate) fn time(time: Option<WallMs>) -> Bytes {
    let mut out = BytesMut::new();
    put_option(&mut out, time.as_ref(), |out, time| put_varint(out, time.0));
    out.freeze()
}

pub(crate) fn read_time(bytes: Bytes) -> Result<Option<WallMs>, WireError> {
    let mut r = Reader::new(bytes);
    let time = read_option(&mut r, |r| Ok(WallMs(r.varint()?)))?;
    finish(r, time)
}

/// Encodes the answer to [`Query::Spreading`].
pub(crate) fn spreading(spreading: Option<&Spreading>) -> Bytes {
    spreading.map_or_else(Bytes::new, |spreading| spreading::encode(spreading).into())
}

pub(crate) fn read_spreading(bytes: Bytes) -> Result<Option<Spreading>, WireError> {
    if bytes.is_empty() { Ok(None) } else { spreading::decode(bytes).map(Some) }
}

/// Encodes the answer to [`Query::Subscriptions`].
pub(crate) fn subscriptions(page: &SubscriptionPage) -> Bytes {
    let mut out = BytesMut::new();
    put_varint(&mut out, page.subscriptions.len() as u64);
    for (client, incarnation, filter, options) in &page.subscriptions {
        put_inbox(&mut out, client);
        put_varint(&mut out, *incarnation);
        filter.encode_to(&mut out);
        options.encode_to(&mut out);
    }
    put_option(&mut out, page.next.as_ref(), |out, next| put_prefixed(out, next));
    out.freeze()
}

pub(crate) fn read_subscriptions(bytes: Bytes) -> Result<SubscriptionPage, WireError> {
    let mut r = Reader::new(bytes);
    let subscriptions = read_list(&mut r, |r| {
        let (client, incarnation) = (read_client(r)?, r.varint()?);
        Ok((client, incarnation, SubscriptionFilter::decode(r)?, SubscriptionOptions::decode(r)?))
    })?;
    let next = read_option(&mut r, Reader::prefixed)?;
    finish(r, SubscriptionPage { subscriptions, next })
}

/// Encodes the answer to [`Query::Left`].
pub(crate) fn left(left: &LeftBehind) -> Bytes {
    let mut out = BytesMut::new();
    put_entries(&mut out, &left.entries);
    put_varint(&mut out, left.sent_upto);
    left.returned_by.into_iter().for_each(|session| put_varint(&mut out, session));
    out.freeze()
}

pub(crate) fn read_left(bytes: Bytes) -> Result<LeftBehind, WireError> {
    let mut r = Reader::new(bytes);
    let (entries, sent_upto) = (read_entries(&mut r)?, r.varint()?);
    let returned_by = (!r.is_empty()).then(|| r.varint()).transpose()?;
    finish(r, LeftBehind { entries, sent_upto, returned_by })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{RUN, inbox, message};
    use base_types::QoS;

    fn version() -> SessionVersion {
        SessionVersion { incarnation: 1 << 40, attach: 3 }
    }

    #[test]
    fn queries_survive_the_wire_and_every_cut_is_refused() {
        let range = Some(RangeId { id: 0, lineage: 2, epoch: 3 });
        let filter = SubscriptionFilter::parse(&"$share/g/a/+".into()).unwrap();
        for query in [
            Query::Changes { since: Position::default(), remote_node: None },
            Query::Changes {
                since: Position { range, index: 300 },
                remote_node: Some(RemoteNode { node: RUN.node, heard: 9 }),
            },
            Query::List { after: None },
            Query::List { after: Some(inbox("c")) },
            Query::Fetch { inbox: inbox("c"), version: version(), from_seq: 7, max: 8, max_bytes: 9 },
            Query::HasSubscription { incarnation: 7, filter },
            Query::HasWill { version: SessionVersion { incarnation: 7, attach: 300 } },
            Query::Spreading,
            Query::Subscriptions { after: Some(Bytes::from_static(b"key")), max: 7 },
            Query::Left { incarnation: 7, from_seq: 8 },
            Query::Finished { incarnations: vec![7, 1 << 40] },
            Query::Given,
            Query::Received { inbox: inbox("c"), packet_id: PacketId::MAX },
        ] {
            let bytes = query.encode();
            assert_eq!(Query::decode(bytes.clone()), Ok(query));
            assert!((0..bytes.len()).all(|cut| Query::decode(bytes.slice(..cut)).is_err()));
        }
    }

    #[test]
    fn answers_survive_the_wire_and_every_cut_is_refused() {
        let (owner, rules) = ("ann".into(), inbox_api::SessionRules::OfLogin);
        let session = ListedSession { version: version(), owner, rules, holder: Some(RUN), is_will_only: false };
        let will_only = ListedSession { is_will_only: true, ..session.clone() };
        let clients = vec![
            ListedClient { client: inbox("w"), session: Some(will_only), has_will: false },
            ListedClient { client: inbox("a"), session: Some(session), has_will: false },
            ListedClient { client: inbox("b"), session: None, has_will: true },
        ];
        let queued = vec![(inbox("a"), version())];
        let position = Position { range: None, index: 5 };
        let changes = Changes { position: Some(position), is_all: true, clients: clients.clone(), number: 300, queued };
        let bytes = changes.encode();
        assert_eq!(Changes::decode(bytes.clone()), Ok(changes));
        assert!((0..bytes.len()).all(|cut| Changes::decode(bytes.slice(..cut)).is_err()));
        let page = Page { position, clients, is_last: true };
        assert_eq!(Page::decode(page.encode()), Ok(page));
        let entry = |seq, qos| Entry {
            seq,
            message: Arc::new(message(b"payload")),
            qos,
            retain: seq == 1,
            subscription_identifiers: vec![seq as u32, 1 << 20],
            groups: crate::testing::groups(1),
        };
        let entries = vec![entry(1, QoS::ExactlyOnce), entry(70_000, QoS::AtLeastOnce)];
        let bytes = fetched(Some(&entries));
        assert_eq!(read_fetched(bytes.clone()), Ok(Some(entries.clone())));
        assert!((0..bytes.len()).all(|cut| read_fetched(bytes.slice(..cut)).is_err()));
        assert_eq!(read_fetched(fetched(None)), Ok(None));
        assert_eq!([None, Some(WallMs(300))].map(|at| read_time(time(at))), [Ok(None), Ok(Some(WallMs(300)))]);
        let behind = LeftBehind { entries, sent_upto: 4, returned_by: Some(7) };
        assert_eq!(read_left(left(&behind)), Ok(behind));
        let filter = SubscriptionFilter::parse(&"a/#".into()).unwrap();
        let subscriptions_of = vec![(inbox("a"), 7, filter, SubscriptionOptions::default())];
        let page = SubscriptionPage { subscriptions: subscriptions_of, next: Some(Bytes::from_static(b"next")) };
        assert_eq!(read_subscriptions(subscriptions(&page)), Ok(page));
    }
}
