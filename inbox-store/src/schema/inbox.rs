//! Record of a persistent session (*inbox*): its owner, the node to which the client is connected or the time at which
//! the client disconnected, the expiry interval, and the limits of the message queue.
//!
//! Key: kind (1 byte), tenant and client id, each after its length. Value: format version (1 byte), then the fields of
//! [`InboxRecord`] in the order in which [`encode`] writes them.
//!
//! The record is written mostly when the client connects or disconnects. Data that changes with each message is in the
//! entries and the cursor.

use super::KeyKind;
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use base_types::{ClientId, ClientKey, Incarnation, NodeId, NodeRun, TenantId, WallMs};
use bytes::{BufMut, Bytes};
use bytestring::ByteString;
use inbox_api::{FullPolicy, QueueLimits, SessionRules, SessionVersion};
use std::ops::Range;

const FORMAT: u8 = 1;
const ATTACHED: u8 = 0b01;
const WILL: u8 = 0b10;
const SINCE: u8 = 0b100;
const HANDS_ON: u8 = 0b1000;
const ROLLBACK: u8 = 0b1_0000;
const WAS_CHOSEN: u8 = 0b10_0000;
const PAUSED: u8 = 0b100_0000;
const WITHDRAWN: u8 = 0b1000_0000;
/// Position of [`SessionRules`] in a byte whose lower bits have another field. Before log format 5, they are 0.
const RULES_SHIFT: u8 = 4;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InboxRecord {
    pub(crate) version: SessionVersion,
    /// Number of the call that connected the client, so that the call can be undone if its reply was lost.
    pub(crate) token: u64,
    pub(crate) owner: ByteString,
    pub(crate) rules: SessionRules,
    pub(crate) expiry_secs: u32,
    pub(crate) limits: QueueLimits,
    pub(crate) holder: Holder,
    /// Will delay of the latest connection, in seconds. The will itself has a key of its own, and may be gone already.
    pub(crate) will_delay: Option<u32>,
    /// Number that orders the connections of the client, see [`inbox_api::Attach::since`]; 0 if the latest connection
    /// has no such number.
    pub(crate) since: u64,
    /// Whether messages of shared subscriptions are kept for other members of the groups when the session ends.
    pub(crate) hands_on: bool,
    /// Whether the queue has ever had an entry with [`inbox_api::Groups`]. Such an entry may outlast its subscription.
    pub(crate) was_chosen: bool,
    pub(crate) pause: Option<Pause>,
    pub(crate) rollback: Option<Box<Rollback>>,
    /// Time of the last [`InboxStore::withdraw`](crate::InboxStore::withdraw).
    pub(crate) withdrawn_at: Option<WallMs>,
}

/// Packet ids that a client may hold for QoS 2 messages that its session has dropped, or has lost in a restore, an
/// import or a recovery, and the messages that it may have received before.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Rollback {
    /// Time of the range's last recovery that this record takes into account; 0 if there was none.
    pub(crate) recovered_at: u64,
    /// See [`inbox_api::Attached::unfreed`].
    pub(crate) unfreed: Range<u64>,
    /// See [`inbox_api::Attached::forgotten_upto`].
    pub(crate) forgotten_upto: u64,
    /// Number of connections in a row on which the client was asked in vain to free packet ids.
    pub(crate) unanswered: u8,
}

/// Keeps a restored session from expiring until its restore ends. Requires log format 5.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pause {
    /// Time from which the session does not age.
    pub since: WallMs,
    /// Number that distinguishes the partial restores of a tenant, or `None` for a full restore. Each restore ends only
    /// its own pauses.
    pub slot: Option<u8>,
    /// Whether the restore has let its sessions expire during an interruption. Only then does it bring back a session
    /// that has ended since it was restored. Otherwise, that session was ended on purpose, and has passed its jobs on.
    pub has_lapsed: bool,
}

impl Pause {
    pub(crate) fn encode_to(self, out: &mut impl BufMut) {
        put_varint(out, self.since.0);
        out.put_slice(&[self.slot.map_or(0, |slot| slot.saturating_add(1)), self.has_lapsed.into()]);
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, WireError> {
        Ok(Self { since: WallMs(r.varint()?), slot: r.u8()?.checked_sub(1), has_lapsed: r.u8()? != 0 })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Holder {
    Attached(NodeRun),
    DetachedAt(WallMs),
}

impl InboxRecord {
    /// Returns when the session expires, unless its client connects before.
    pub(crate) fn expires_at(&self) -> Option<WallMs> {
        match self.holder {
            Holder::DetachedAt(at) if self.expiry_secs != u32::MAX && self.pause.is_none() => {
                Some(at.plus_secs(u64::from(self.expiry_secs)))
            }
            _ => None,
        }
    }

    pub(crate) fn is_attached(&self) -> bool {
        matches!(self.holder, Holder::Attached(_))
    }
}

pub(crate) fn encode_policy(policy: FullPolicy) -> u8 {
    match policy {
        FullPolicy::DropOldest => 0,
        FullPolicy::DropNewest => 1,
        FullPolicy::Reject => 2,
    }
}

pub(crate) fn decode_policy(value: u8) -> Result<FullPolicy, WireError> {
    match value {
        0 => Ok(FullPolicy::DropOldest),
        1 => Ok(FullPolicy::DropNewest),
        2 => Ok(FullPolicy::Reject),
        other => Err(WireError::Invalid { what: "the policy of a full queue", value: u64::from(other) }),
    }
}

/// Adds [`SessionRules`] to a byte with a small number.
pub(crate) fn with_rules(number: u8, rules: SessionRules) -> u8 {
    number | (rules as u8) << RULES_SHIFT
}

/// Reads a byte that [`with_rules`] has returned.
pub(crate) fn read_with_rules(r: &mut Reader) -> Result<(u8, SessionRules), WireError> {
    let byte = r.u8()?;
    let rules = match byte >> RULES_SHIFT {
        0 => SessionRules::Unknown,
        1 => SessionRules::OfOwner,
        2 => SessionRules::OfLogin,
        3 => SessionRules::OfListedOwner,
        other => return Err(WireError::Invalid { what: "the access rules of a session", value: u64::from(other) }),
    };
    Ok((byte % (1 << RULES_SHIFT), rules))
}

/// Reads the limits of a queue, whose last byte also has the session's rules.
pub(crate) fn read_limits(r: &mut Reader) -> Result<(QueueLimits, SessionRules), WireError> {
    let (messages, bytes, (policy, rules)) = (r.varint()?, r.varint()?, read_with_rules(r)?);
    Ok((QueueLimits { messages, bytes, when_full: decode_policy(policy)? }, rules))
}

pub(crate) fn read_u32(r: &mut Reader, what: &'static str) -> Result<u32, WireError> {
    let value = r.varint()?;
    u32::try_from(value).map_err(|_| WireError::Invalid { what, value })
}

pub(crate) fn key(id: &ClientKey) -> Vec<u8> {
    let (tenant, client) = (id.tenant.as_str().as_bytes(), id.client.as_str().as_bytes());
    let mut key = Vec::with_capacity(4 + tenant.len() + client.len());
    key.put_u8(KeyKind::Inbox as u8);
    // The lengths fit: tenant ids have at most 255 bytes, and client ids at most 65,535.
    key.put_u8(tenant.len() as u8);
    key.put_slice(tenant);
    key.put_u16(client.len() as u16);
    key.put_slice(client);
    key
}

pub(crate) fn decode_key(key: &[u8]) -> Result<ClientKey, WireError> {
    let mut r = Reader::new(Bytes::copy_from_slice(key));
    if r.u8()? != KeyKind::Inbox as u8 {
        return Err(WireError::Invalid { what: "the key of a persistent session", value: 0 });
    }
    let tenant = usize::from(r.u8()?);
    let tenant = r.bytes(tenant)?;
    let client = usize::from(r.u8()?) << 8 | usize::from(r.u8()?);
    let client = r.bytes(client)?;
    r.finish()?;
    Ok(ClientKey { tenant: tenant_id(tenant)?, client: client_id(client)? })
}

pub(crate) fn tenant_id(bytes: Bytes) -> Result<TenantId, WireError> {
    let text = ByteString::try_from(bytes).map_err(|_| WireError::Text("tenant id"))?;
    TenantId::new(text).map_err(|_| WireError::Text("tenant id"))
}

pub(crate) fn client_id(bytes: Bytes) -> Result<ClientId, WireError> {
    let text = ByteString::try_from(bytes).map_err(|_| WireError::Text("client id"))?;
    ClientId::new(text).map_err(|_| WireError::Text("client id"))
}

pub(crate) fn encode(record: &InboxRecord) -> Vec<u8> {
    let mut out = Vec::with_capacity(64);
    out.put_u8(FORMAT);
    put_varint(&mut out, record.version.incarnation);
    put_varint(&mut out, record.version.attach);
    put_varint(&mut out, record.token);
    put_prefixed(&mut out, record.owner.as_bytes());
    put_varint(&mut out, u64::from(record.expiry_secs));
    put_varint(&mut out, record.limits.messages);
    put_varint(&mut out, record.limits.bytes);
    out.put_u8(with_rules(encode_policy(record.limits.when_full), record.rules));
    let attached = if record.is_attached() { ATTACHED } else { 0 };
    let since = if record.since > 0 { SINCE } else { 0 };
    let hands_on = if record.hands_on { HANDS_ON } else { 0 };
    let rollback = if record.rollback.is_some() { ROLLBACK } else { 0 };
    let was_chosen = if record.was_chosen { WAS_CHOSEN } else { 0 };
    let will = if record.will_delay.is_some() { WILL } else { 0 };
    let paused = if record.pause.is_some() { PAUSED } else { 0 };
    let withdrawn = if record.withdrawn_at.is_some() { WITHDRAWN } else { 0 };
    out.put_u8(attached | will | since | hands_on | rollback | was_chosen | paused | withdrawn);
    match record.holder {
        Holder::Attached(run) => {
            out.put_u64(run.node.0);
            put_varint(&mut out, run.incarnation.0);
        }
        Holder::DetachedAt(at) => put_varint(&mut out, at.0),
    }
    if let Some(delay) = record.will_delay {
        put_varint(&mut out, u64::from(delay));
    }
    if record.since > 0 {
        put_varint(&mut out, record.since);
    }
    if let Some(rollback) = &record.rollback {
        for number in [rollback.recovered_at, rollback.unfreed.start, rollback.unfreed.end, rollback.forgotten_upto] {
            put_varint(&mut out, number);
        }
        out.put_u8(rollback.unanswered);
    }
    if let Some(at) = record.withdrawn_at {
        put_varint(&mut out, at.0);
    }
    if let Some(pause) = record.pause {
        pause.encode_to(&mut out);
    }
    out
}

pub(crate) fn decode(value: Bytes) -> Result<InboxRecord, WireError> {
    let mut r = Reader::new(value);
    match r.u8()? {
        FORMAT => {}
        other => return Err(WireError::UnknownFormat(other)),
    }
    let version = SessionVersion { incarnation: r.varint()?, attach: r.varint()? };
    let token = r.varint()?;
    let owner = r.text("user name")?;
    let expiry_secs = read_u32(&mut r, "a session expiry")?;
    let (limits, rules) = read_limits(&mut r)?;
    let flags = r.u8()?;
    let holder = if flags & ATTACHED == 0 {
        Holder::DetachedAt(WallMs(r.varint()?))
    } else {
        Holder::Attached(NodeRun { node: NodeId(r.u64()?), incarnation: Incarnation(r.varint()?) })
    };
    let will_delay = if flags & WILL == 0 { None } else { Some(read_u32(&mut r, "a will delay")?) };
    let since = if flags & SINCE == 0 { 0 } else { r.varint()? };
    let rollback = match flags & ROLLBACK {
        0 => None,
        _ => Some(Box::new(Rollback {
            recovered_at: r.varint()?,
            unfreed: r.varint()?..r.varint()?,
            forgotten_upto: r.varint()?,
            unanswered: r.u8()?,
        })),
    };
    let withdrawn_at = if flags & WITHDRAWN == 0 { None } else { Some(WallMs(r.varint()?)) };
    let pause = if flags & PAUSED == 0 { None } else { Some(Pause::decode(&mut r)?) };
    r.finish()?;
    let hands_on = flags & HANDS_ON != 0;
    Ok(InboxRecord {
        version,
        token,
        owner,
        rules,
        expiry_secs,
        limits,
        holder,
        will_delay,
        since,
        hands_on,
        was_chosen: flags & WAS_CHOSEN != 0,
        pause,
        rollback,
        withdrawn_at,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn id() -> impl Strategy<Value = ClientKey> {
        ("[a-c/]{1,4}", "[a-c/\u{1}]{1,5}")
            .prop_map(|(t, c)| ClientKey { tenant: TenantId::new(t).unwrap(), client: ClientId::new(c).unwrap() })
    }

    prop_compose! {
        fn record()(
            (incarnation, attach, messages, bytes, policy) in any::<(u64, u64, u64, u64, u8)>(),
            owner in "[a-z]{0,9}",
            rules in prop::sample::select(vec![
                SessionRules::Unknown, SessionRules::OfOwner, SessionRules::OfLogin, SessionRules::OfListedOwner,
            ]),
            (attached, node, run, at) in any::<(bool, u64, u64, u64)>(),
            expiry_secs in any::<u32>(),
            (will_delay, since, hands_on, was_chosen) in any::<(Option<u32>, u64, bool, bool)>(),
            pause in prop::option::of((any::<u64>(), prop::option::of(0..9u8), any::<bool>())),
            rollback in any::<Option<(u64, u64, u64, u64, u8)>>(),
            withdrawn_at in any::<Option<u64>>(),
        ) -> InboxRecord {
            InboxRecord {
                version: SessionVersion { incarnation, attach },
                token: run ^ node,
                owner: owner.into(),
                rules,
                expiry_secs,
                limits: QueueLimits { messages, bytes, when_full: decode_policy(policy % 3).unwrap() },
                holder: if attached {
                    Holder::Attached(NodeRun { node: NodeId(node), incarnation: Incarnation(run) })
                } else {
                    Holder::DetachedAt(WallMs(at))
                },
                will_delay,
                since,
                hands_on,
                was_chosen,
                pause: pause.map(|(at, slot, has_lapsed)| Pause { since: WallMs(at), slot, has_lapsed }),
                rollback: rollback.map(|(recovered_at, start, end, forgotten_upto, unanswered)| {
                    Box::new(Rollback { recovered_at, unfreed: start..end, forgotten_upto, unanswered })
                }),
                withdrawn_at: withdrawn_at.map(WallMs),
            }
        }
    }

    proptest! {
        #[test]
        fn no_two_inboxes_have_keys_that_are_equal_or_begin_one_another(a in id(), b in id()) {
            let (x, y) = (key(&a), key(&b));
            prop_assert_eq!(decode_key(&x), Ok(a.clone()));
            prop_assert_eq!(x.starts_with(&y), a == b);
        }

        #[test]
        fn clients_of_a_tenant_stand_together(a in id(), b in id()) {
            let tenant = |id: &ClientKey| id.tenant.as_str().len() + 2;
            let (x, y) = (key(&a), key(&b));
            prop_assert_eq!(x.get(..tenant(&a)) == y.get(..tenant(&a)), a.tenant == b.tenant);
        }

        #[test]
        fn records_round_trip(record in record()) {
            prop_assert_eq!(decode(encode(&record).into()), Ok(record));
        }

        #[test]
        fn any_bytes_are_read_or_refused(bytes in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = decode_key(&bytes);
            let _ = decode(bytes.into());
        }
    }
}
