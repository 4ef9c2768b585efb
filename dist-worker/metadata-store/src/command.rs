//! Commands in the Raft log, and how a replica applies them.
//!
//! A command is [`PREFIX`], one byte of format version, and a [`Command`] encoded with postcard.

use crate::row::Stage;
use crate::tables::{self, Decision, HEAD, IMPORT, PREFIX, Tables, decision_key};
use crate::txn::{Refusal, Txn};
use crate::{Head, Key, Row, Table, Version};
use base_kv_api::{KvError, KvSpace};
use base_types::WallMs;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

const FORMAT: u8 = 1;

/// Outcome of a command.
pub(crate) type Reply = Result<(), Refusal>;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Command {
    Txn(Txn),
    /// A step of the import with this id.
    Import(Version, Step),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Step {
    /// Discards the rows of earlier attempts.
    Begin,
    /// Adds rows, regardless of limits.
    Rows(Vec<(Key, Row)>),
    /// Puts the tables into use. No import can follow.
    Finish(WallMs),
}

impl Command {
    pub(crate) fn encode(&self) -> Bytes {
        [vec![PREFIX, FORMAT], tables::encode(self)].concat().into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes.strip_prefix(&[PREFIX, FORMAT])?).ok()
    }

    pub(crate) fn apply(&self, space: &mut dyn KvSpace) -> Result<Reply, KvError> {
        match (self, Tables(space).head()?) {
            (Self::Txn(txn), Some(head)) => decide(txn, head, space),
            (Self::Txn(_), None) => Ok(Err(Refusal::NotImported)),
            (Self::Import(attempt, step), None) => import(*attempt, step, space),
            (Self::Import(..), Some(_)) => Ok(Err(Refusal::Superseded)),
        }
    }
}

/// Applies a transaction at most once. The transactions of a node are proposed one at a time and in the order of their
/// numbers, so the last decision is enough to recognize a repeated one.
fn decide(txn: &Txn, head: Head, space: &mut dyn KvSpace) -> Result<Reply, KvError> {
    let Version { number, node } = txn.id;
    if let Some(last) = Tables(space).decision(node)?.filter(|last| last.number >= number) {
        return Ok(if last.number == number { last.outcome } else { Err(Refusal::Superseded) });
    }
    let outcome = txn.effect(space, Stage::Committed)?.map(|writes| {
        writes.deleted_ranges().for_each(|(start, end)| space.delete_range(start..end));
        for (key, value) in writes.keys() {
            match value {
                Some(value) => space.put(key, value),
                None => space.delete(key),
            }
        }
        let is_by_operator = txn.writes.iter().any(|write| write.key().table < Table::Losses);
        let changed = if is_by_operator { txn.at } else { head.changed };
        tables::store(space, HEAD, &Head { changes: head.changes + 1, changed, ..head });
    });
    tables::store(space, &decision_key(node), &Decision { number, outcome: outcome.clone() });
    Ok(outcome)
}

fn import(attempt: Version, step: &Step, space: &mut dyn KvSpace) -> Result<Reply, KvError> {
    match step {
        Step::Begin => {
            tables::clear_all(space);
            tables::store(space, IMPORT, &attempt);
        }
        _ if Tables(space).load(IMPORT)? != Some(attempt) => return Ok(Err(Refusal::Superseded)),
        Step::Rows(rows) => rows.iter().try_for_each(|(key, row)| tables::set_row(space, key, Some(row)))?,
        Step::Finish(at) => {
            space.delete(IMPORT);
            tables::store(space, HEAD, &Head { changes: 1, changed: *at, imported: *at });
        }
    }
    Ok(Ok(()))
}
