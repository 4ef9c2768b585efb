//! Commands that change subscription routes, and their encoding in the Raft log.

use crate::api::Route;
use crate::schema;
use crate::tombstones::Revision;
use base_types::wire::{Reader, WireError, put_prefixed};
use bytes::Bytes;

/// Raft command that adds or removes subscription routes. Layout: one byte of format version, one byte for the
/// operation, then the stored key and value of each route, each after its length. The byte [`SINCE`] and a
/// revision (8 bytes) may precede the operation.
#[derive(Debug)]
pub(crate) struct Command {
    pub(crate) op: Op,
    /// Revision at which the change began. Only such a command respects and leaves [tombstones](crate::tombstones).
    pub(crate) since: Option<Revision>,
    pub(crate) entries: Vec<Entry>,
}

/// Operation that a command performs on all its routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Op {
    Add = 1,
    Remove = 2,
    /// Removes routes to a node that another node has declared dead. If the node is alive after all, it is notified and
    /// adds its routes again.
    Forget = 3,
    /// Removes routes to sessions that don't exist. A route to another session of the same client stays, even to an
    /// earlier one, because another node may have just put it back.
    Sweep = 6,
}

/// One route of a command, decoded and as bytes. Commands of older versions don't say which connection set a route.
/// They change the stored route, whichever connection set it.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(crate) key: Bytes,
    pub(crate) value: Bytes,
    pub(crate) route: Route,
}

pub(crate) const FORMAT: u8 = 1;
/// Bytes that take the place of an [`Op`] in a [`Request`](crate::claims::Request).
pub(crate) const CLAIM: u8 = 4;
pub(crate) const GUARDED: u8 = 5;
const SINCE: u8 = 7;
/// Size in bytes at which a route command is complete and the next one begins.
const SIZE_SOFT_MAX: usize = 64 << 10;

impl Command {
    /// Encodes routes into as few commands as possible, of little more than 64 KiB each.
    pub(crate) fn encode(op: Op, since: Option<Revision>, routes: &[Route]) -> Vec<Bytes> {
        let mut commands = Vec::new();
        let empty = || match since {
            Some(since) => [&[FORMAT, SINCE][..], &since.0.to_be_bytes(), &[op as u8]].concat(),
            None => vec![FORMAT, op as u8],
        };
        let mut command = empty();
        let (mut key, mut value) = (Vec::new(), Vec::new());
        for route in routes {
            key.clear();
            value.clear();
            schema::encode_key(route, &mut key);
            schema::encode_value(route, &mut value);
            put_prefixed(&mut command, &key);
            put_prefixed(&mut command, &value);
            if command.len() >= SIZE_SOFT_MAX {
                commands.push(std::mem::replace(&mut command, empty()).into());
            }
        }
        if command != empty() {
            commands.push(command.into());
        }
        commands
    }

    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let mut r = Reader::new(bytes.clone());
        match r.u8()? {
            FORMAT => {}
            other => return Err(WireError::UnknownFormat(other)),
        }
        let (since, op) = match r.u8()? {
            SINCE => (Some(Revision(r.u64()?)), r.u8()?),
            op => (None, op),
        };
        let op = match op {
            1 => Op::Add,
            2 => Op::Remove,
            3 => Op::Forget,
            6 => Op::Sweep,
            other => return Err(WireError::Invalid { what: "the kind of a route command", value: u64::from(other) }),
        };
        let mut entries = Vec::new();
        while !r.is_empty() {
            let (key, value) = (r.prefixed()?, r.prefixed()?);
            let mut route = schema::decode(key.clone(), value.clone())?;
            if !schema::is_owned(&value) {
                route = route.of_any_owner();
            }
            entries.push(Entry { key, value, route });
        }
        Ok(Self { op, since, entries })
    }
}

/// Reply of the replicas to a route command, in one byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Reply {
    Done = 0,
    /// The replicas could not decode the command, and changed nothing.
    NotUnderstood = 1,
    /// The node uses a recovered session range that its earlier Raft group has claimed back. Nothing was changed.
    Displaced = 2,
    /// The change began before a removal whose tombstones have expired. Nothing was changed.
    TooOld = 3,
}

impl From<Reply> for Bytes {
    fn from(reply: Reply) -> Self {
        Self::from_static(match reply {
            Reply::Done => &[Reply::Done as u8],
            Reply::NotUnderstood => &[Reply::NotUnderstood as u8],
            Reply::Displaced => &[Reply::Displaced as u8],
            Reply::TooOld => &[Reply::TooOld as u8],
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::routes;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn commands_carry_all_routes_in_order(all in prop::collection::vec(routes(), 0..30), since: Option<u64>) {
            let (mut carried, since) = (Vec::new(), since.map(Revision));
            for bytes in Command::encode(Op::Remove, since, &all) {
                let command = Command::decode(&bytes).unwrap();
                prop_assert_eq!((command.op, command.since), (Op::Remove, since));
                carried.extend(command.entries.into_iter().map(|entry| entry.route));
            }
            prop_assert_eq!(carried, all);
        }
    }

    #[test]
    fn many_routes_are_cut_into_small_commands() {
        let route = crate::testing::inbox_route("t", &"l".repeat(1000), "c", 1);
        let commands = Command::encode(Op::Add, None, &vec![route; 1000]);
        assert!(commands.len() > 10);
        assert!(commands.iter().all(|bytes| bytes.len() < SIZE_SOFT_MAX + 2000));
    }
}
