//! Encodes the lists of connections that nodes announce to each other, and their replies.

use super::{ClientConnection, ConnectionNumber};
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use base_types::{ClientId, ClientKey, TenantId};
use bytes::{BufMut, Bytes, BytesMut};
use std::sync::Arc;

/// Maximum number of connections in one call.
const PER_CALL: usize = 1024;
/// Bit of the first byte that says that each connection ends with [`ClientConnection::spares_anonymous`].
const HAS_FLAGS: u8 = 0x80;

/// Kind of a list of connections, and its first byte on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum List {
    /// Connections that are open.
    Open = 1,
    /// Accepted connections, which may have ended. Release 0.3.0 refuses this list.
    Accepted = 2,
}

pub(super) fn encode_all(list: List, connections: &[ClientConnection]) -> Arc<[Bytes]> {
    connections.chunks(PER_CALL).map(|part| encode(list, part)).collect()
}

pub(super) fn encode(list: List, connections: &[ClientConnection]) -> Bytes {
    let mut out = BytesMut::with_capacity(1 + connections.len() * 48);
    let has_flags = connections.iter().any(|connection| connection.spares_anonymous);
    out.put_u8(list as u8 | if has_flags { HAS_FLAGS } else { 0 });
    for connection in connections {
        put_prefixed(&mut out, connection.id.tenant.as_str().as_bytes());
        put_prefixed(&mut out, connection.id.client.as_str().as_bytes());
        put_prefixed(&mut out, connection.user.as_bytes());
        put_varint(&mut out, connection.stamp.0);
        if has_flags {
            out.put_u8(connection.spares_anonymous.into());
        }
    }
    out.freeze()
}

pub(super) fn decode(body: Bytes) -> Result<(List, Vec<ClientConnection>), WireError> {
    let mut r = Reader::new(body);
    let first = r.u8()?;
    let list = [List::Open, List::Accepted].into_iter().find(|list| *list as u8 == first & !HAS_FLAGS);
    let list = list.ok_or(WireError::UnknownFormat(first))?;
    let mut connections = Vec::new();
    while !r.is_empty() {
        let tenant = TenantId::new(r.text("tenant")?).map_err(|_| WireError::Text("tenant"))?;
        let client = ClientId::new(r.text("client id")?).map_err(|_| WireError::Text("client id"))?;
        connections.push(ClientConnection {
            id: ClientKey { tenant, client },
            user: r.text("user")?,
            stamp: ConnectionNumber(r.varint()?),
            spares_anonymous: first & HAS_FLAGS != 0 && r.u8()? != 0,
        });
    }
    Ok((list, connections))
}

/// Encodes the reply to a list: the connections whose client id another user has. Release 0.3.0 names none.
pub(super) fn encode_refused(refused: &[ConnectionNumber]) -> Bytes {
    refused.iter().flat_map(|number| number.0.to_be_bytes()).collect()
}

pub(super) fn decode_refused(reply: &[u8]) -> impl Iterator<Item = ConnectionNumber> {
    reply.as_chunks().0.iter().map(|number| ConnectionNumber(u64::from_be_bytes(*number)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_survive_the_wire_and_garbage_is_refused() {
        let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("c").unwrap() };
        let connection = |user: &'static str, stamp, spares_anonymous| ClientConnection {
            id: id.clone(),
            user: user.into(),
            stamp: ConnectionNumber(stamp),
            spares_anonymous,
        };
        for (list, spares) in [(List::Open, false), (List::Open, true), (List::Accepted, false)] {
            let connections = vec![connection("ann", 7, spares), connection("", u64::MAX, false)];
            let body = encode(list, &connections);
            assert_eq!(body[0] == list as u8, !spares, "release 0.3.0 reads a list without flags");
            assert_eq!(decode(body.clone()), Ok((list, connections)));
            assert!(decode(body.slice(..body.len() - 1)).is_err());
        }
        assert!(decode(Bytes::from_static(&[9])).is_err());
    }
}
