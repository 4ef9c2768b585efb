//! Will of a persistent session.
//!
//! Key: kind (1 byte), session number and number of the connection (8 bytes each). Value: format version (1 byte), due
//! time (0 while the connection is open), tenant, client id, owner (missing in format 1), will delay, expiry interval
//! plus 1 (0 if the message never expires), message, and the sender's certificates, address and username if the delay
//! has the flags [`HAS_CERTIFICATES`], [`HAS_ADDRESS`] and [`HAS_USERNAME`].
//!
//! A will has a key of its own because it can outlive its connection and its session. The due times are also kept in
//! memory. After a restart, a leader reads them from these keys, so there are no keys ordered by time.

use super::inbox::{client_id, tenant_id};
use super::{KeyKind, numbered, read_numbered};
use crate::command::read_list;
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use base_types::{ClientKey, Message, WallMs};
use bytes::{BufMut, Bytes};
use bytestring::ByteString;
use inbox_api::{PendingWill, SessionVersion, WillSender};
use std::net::IpAddr;
use std::sync::Arc;

const FORMAT: u8 = 2;
const WITHOUT_OWNER: u8 = 1;
/// Flags above the 32 bits of the will delay.
const HAS_CERTIFICATES: u64 = 1 << 32;
const HAS_ADDRESS: u64 = 1 << 33;
const HAS_USERNAME: u64 = 1 << 34;
/// First format version of the Raft log with these flags.
pub(crate) const PEER_FORMAT: u32 = 5;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WillRecord {
    pub(crate) id: ClientKey,
    /// Time at which the will is due; `None` while the connection is open.
    pub(crate) due: Option<WallMs>,
    pub(crate) will: PendingWill,
}

pub(crate) fn key(version: SessionVersion) -> [u8; 17] {
    numbered(KeyKind::Will, version.incarnation, version.attach)
}

/// Returns the key of the members that shared subscriptions have chosen for a will, if there are several ranges. Its
/// value is a list of [receivers](super::assigned::put_receivers).
pub(crate) fn members_key(version: SessionVersion) -> [u8; 17] {
    numbered(KeyKind::WillMembers, version.incarnation, version.attach)
}

pub(crate) fn decode_key(key: &[u8]) -> Option<SessionVersion> {
    read_numbered(KeyKind::Will, key).map(|(incarnation, attach)| SessionVersion { incarnation, attach })
}

pub(crate) fn encode_will(will: &PendingWill, out: &mut impl BufMut) {
    let WillSender { certificates, address, username } = &will.sender;
    let has_certificates = if certificates.is_empty() { 0 } else { HAS_CERTIFICATES };
    let has_address = if address.is_some() { HAS_ADDRESS } else { 0 };
    let has_username = if username.is_empty() { 0 } else { HAS_USERNAME };
    put_varint(out, u64::from(will.delay_secs) | has_certificates | has_address | has_username);
    put_varint(out, will.expiry_secs.map_or(0, |secs| u64::from(secs) + 1));
    let mut message = Vec::with_capacity(will.message.encoded_len_max());
    will.message.encode_to(&mut message);
    put_prefixed(out, &message);
    if has_certificates != 0 {
        put_varint(out, certificates.len() as u64);
        certificates.iter().for_each(|der| put_prefixed(out, der));
    }
    match address {
        Some(IpAddr::V4(address)) => put_prefixed(out, &address.octets()),
        Some(IpAddr::V6(address)) => put_prefixed(out, &address.octets()),
        None => {}
    }
    if has_username != 0 {
        put_prefixed(out, username.as_bytes());
    }
}

fn read_address(r: &mut Reader) -> Result<IpAddr, WireError> {
    let octets = r.prefixed()?;
    let v4 = <[u8; 4]>::try_from(&octets[..]).map(IpAddr::from);
    let address = v4.or_else(|_| <[u8; 16]>::try_from(&octets[..]).map(IpAddr::from));
    address.map_err(|_| WireError::Invalid { what: "the length of an IP address", value: octets.len() as u64 })
}

pub(crate) fn decode_will(r: &mut Reader) -> Result<PendingWill, WireError> {
    let value = r.varint()?;
    let delay_secs = u32::try_from(value & !(HAS_CERTIFICATES | HAS_ADDRESS | HAS_USERNAME))
        .map_err(|_| WireError::Invalid { what: "a will delay", value })?;
    let expiry_secs = match r.varint()? {
        0 => None,
        n => Some(u32::try_from(n - 1).map_err(|_| WireError::Invalid { what: "a message expiry", value: n })?),
    };
    Ok(PendingWill {
        message: Arc::new(Message::decode(r.prefixed()?)?),
        delay_secs,
        expiry_secs,
        owner: ByteString::new(),
        sender: WillSender {
            certificates: if value & HAS_CERTIFICATES == 0 { Vec::new() } else { read_list(r, Reader::prefixed)? },
            address: if value & HAS_ADDRESS == 0 { None } else { Some(read_address(r)?) },
            username: if value & HAS_USERNAME == 0 { ByteString::new() } else { r.text("user name")? },
        },
    })
}

pub(crate) fn encode(id: &ClientKey, owner: &ByteString, due: Option<WallMs>, will: &PendingWill) -> Vec<u8> {
    let mut out = Vec::with_capacity(64 + will.message.encoded_len_max());
    out.put_u8(FORMAT);
    put_varint(&mut out, due.map_or(0, |at| at.0.max(1)));
    put_prefixed(&mut out, id.tenant.as_str().as_bytes());
    put_prefixed(&mut out, id.client.as_str().as_bytes());
    put_prefixed(&mut out, owner.as_bytes());
    encode_will(will, &mut out);
    out
}

pub(crate) fn decode(value: Bytes) -> Result<WillRecord, WireError> {
    let mut r = Reader::new(value);
    let format = r.u8()?;
    if !matches!(format, FORMAT | WITHOUT_OWNER) {
        return Err(WireError::UnknownFormat(format));
    }
    let due = match r.varint()? {
        0 => None,
        at => Some(WallMs(at)),
    };
    let id = ClientKey { tenant: tenant_id(r.prefixed()?)?, client: client_id(r.prefixed()?)? };
    let owner = if format == FORMAT { r.text("user name")? } else { ByteString::new() };
    let will = PendingWill { owner, ..decode_will(&mut r)? };
    r.finish()?;
    Ok(WillRecord { id, due, will })
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::{ClientId, QoS, TenantId, TopicName};
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn wills_round_trip(due in prop::option::of(1u64..), delay_secs in any::<u32>(), expiry_secs in any::<Option<u32>>(),
                            owner in ".{0,20}", certificates in prop::collection::vec(".{0,20}", 0..3),
                            address in any::<Option<IpAddr>>(), username in ".{0,5}",
                            payload in prop::collection::vec(any::<u8>(), 0..50)) {
            let message = Message {
                topic: TopicName::new("a/b").unwrap(),
                payload: payload.into(),
                qos: QoS::AtLeastOnce,
                retain: true,
                properties: Bytes::new(),
                expires_at: None,
                publisher: None,
            };
            let certificates = certificates.into_iter().map(Bytes::from).collect();
            let sender = WillSender { certificates, address, username: username.into() };
            let (message, owner) = (Arc::new(message), owner.into());
            let record = WillRecord {
                id: ClientKey { tenant: TenantId::default(), client: ClientId::new("c").unwrap() },
                due: due.map(WallMs),
                will: PendingWill { message, delay_secs, expiry_secs, owner, sender },
            };
            prop_assert_eq!(decode(encode(&record.id, &record.will.owner, record.due, &record.will).into()), Ok(record));
        }
    }
}
