//! Records which Raft group of a session range the routes to that range follow.
//!
//! After a mistaken recovery, a session range has two Raft groups with different sessions, and both can use the same
//! route store. A node therefore *claims* a range for its group before it changes routes for a recovered group. The
//! nodes of the other group see the claim, claim the range back and repair its routes. From then on, the store refuses
//! the changes of the recovered group.
//!
//! Each change names the recovered groups that it relies on. If such a range has no claim yet, the store records one
//! together with the change.

use crate::command::{CLAIM, FORMAT, GUARDED, Reply};
use crate::schema::KeyKind;
use base_kv_api::{KvError, KvRead, KvSpace, RangeId, Visit};
use base_types::wire::{Reader, WireError, put_varint};
use bytes::{BufMut, Bytes};
use std::collections::BTreeMap;

/// Raft group whose sessions the routes to a session range follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    /// Raft group that has claimed the range last.
    pub group: RangeId,
    /// Number that grows whenever `group` changes, so that a node notices a claim that came and went.
    pub turn: u64,
}

/// Claims by the number of their range. A range that was never recovered has none.
pub type Claims = BTreeMap<u64, Claim>;

/// Command of the route store, as far as it concerns claims.
pub(crate) enum Request {
    Claim(RangeId),
    /// A command that changes routes, and the recovered groups that its node uses.
    Change(Vec<RangeId>, Bytes),
}

impl Request {
    pub(crate) fn encode(self) -> Bytes {
        match self {
            Self::Claim(group) => {
                let mut out = vec![FORMAT, CLAIM];
                put_group(&mut out, group);
                out.into()
            }
            Self::Change(groups, command) if groups.is_empty() => command,
            Self::Change(groups, command) => {
                let mut out = vec![FORMAT, GUARDED];
                put_varint(&mut out, groups.len() as u64);
                for group in groups {
                    put_group(&mut out, group);
                }
                out.extend_from_slice(&command);
                out.into()
            }
        }
    }

    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, WireError> {
        let mut r = Reader::new(bytes.clone());
        match (r.u8()?, r.u8()?) {
            (FORMAT, CLAIM) => {
                let group = read_group(&mut r)?;
                r.finish().map(|()| Self::Claim(group))
            }
            (FORMAT, GUARDED) => {
                let mut groups = Vec::new();
                for _ in 0..r.varint()? {
                    groups.push(read_group(&mut r)?);
                }
                Ok(Self::Change(groups, r.rest()))
            }
            _ => Ok(Self::Change(Vec::new(), bytes.clone())),
        }
    }
}

/// Returns the refusal for a change by a node that uses `groups`, if an earlier group has claimed one of them back.
pub(crate) fn refusal(claims: &Claims, groups: &[RangeId]) -> Option<Reply> {
    let is_displaced = |group: &RangeId| claims.get(&group.id).is_some_and(|claim| group.succeeds(&claim.group));
    groups.iter().any(is_displaced).then_some(Reply::Displaced)
}

/// Stores the claim of `group`, and returns whether it is new. The key has the number of the range, and the value has
/// the group and the turn.
pub(crate) fn store(claims: &mut Claims, group: RangeId, space: &mut dyn KvSpace) -> bool {
    let before = claims.get(&group.id).copied();
    if before.is_some_and(|claim| claim.group == group) {
        return false;
    }
    let turn = before.map_or(0, |claim| claim.turn + 1);
    let (mut key, mut value) = (vec![KeyKind::Claim as u8], Vec::new());
    key.put_u64(group.id);
    put_group(&mut value, group);
    value.put_u64(turn);
    space.put(&key, &value);
    claims.insert(group.id, Claim { group, turn });
    true
}

/// Reads all stored claims.
pub(crate) fn load(keys: &dyn KvRead) -> Result<Claims, KvError> {
    let (all, mut values) = (KeyKind::Claim.keys(), Vec::new());
    keys.scan(&all.start..&all.end, &mut |_, value| {
        values.push(Bytes::copy_from_slice(value));
        Visit::More
    })?;
    let read = |value: Bytes| -> Result<(u64, Claim), WireError> {
        let mut r = Reader::new(value);
        let claim = Claim { group: read_group(&mut r)?, turn: r.u64()? };
        Ok((claim.group.id, claim))
    };
    let claims: Result<Claims, WireError> = values.into_iter().map(read).collect();
    claims.map_err(|cause| KvError { doing: "read the stored claim of a session range", cause: cause.to_string() })
}

fn put_group(out: &mut Vec<u8>, group: RangeId) {
    for number in [group.id, group.lineage, group.epoch] {
        out.put_u64(number);
    }
}

fn read_group(r: &mut Reader) -> Result<RangeId, WireError> {
    Ok(RangeId { id: r.u64()?, lineage: r.u64()?, epoch: r.u64()? })
}
