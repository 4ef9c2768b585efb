//! Transactions: writes that take effect together, and only if their conditions and limits hold.
//!
//! These types are in the Raft log: don't reorder their fields or variants.

use crate::row::Stage;
use crate::tables::{self, Removals, Tables};
use crate::{InterimWrite, Key, Row, Scope, Table, Usage, Version};
use base_kv_api::{KvError, KvRead, KvSpace, Overlay, Writes};
use base_types::WallMs;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Txn {
    pub(crate) id: Version,
    pub(crate) at: WallMs,
    pub(crate) conditions: Vec<(Key, Expect)>,
    pub(crate) writes: Vec<Write>,
    pub(crate) limits: Vec<Limit>,
}

/// State that a transaction requires of a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Expect {
    /// The row is absent, and these are still its [last removals](Tables::removals). Otherwise somebody may have
    /// removed it meanwhile.
    Absent(Removals),
    Version(Version),
    /// The row is absent, or is still the one that this transaction created. It may have been edited.
    NotRecreated(Version),
    /// Any state will do. But if the row is not as it was seen (`None`: absent), it is written with the transaction's
    /// [spare version](Version::spare), so that the changes that were drafted on top of this one fail. That version
    /// changes at the commit, because the row may have changed again since those drafts.
    Seen(Option<Version>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Write {
    Put {
        key: Key,
        value: String,
        until: Option<WallMs>,
    },
    Delete(Key),
    /// Deletes the row if it has expired.
    Purge(Key),
    /// Deletes all rows that have the table and the tenant of this key.
    Clear(Key),
}

/// Size beyond which a scope must not grow. A scope that is larger already may still shrink.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    /// Rows that the limit applies to.
    pub scope: Scope,
    /// Their maximum size.
    pub max: Usage,
}

/// Reason why a command had no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Refusal {
    /// This row does not meet its condition.
    Conflict(Key),
    Full(Limit),
    /// A later transaction of the same node has been decided, or another import has begun or finished.
    Superseded,
    NotImported,
    Malformed,
}

impl Expect {
    fn holds(self, tables: Tables<'_>, key: &Key) -> Result<bool, KvError> {
        let row = tables.get(key)?;
        Ok(match self {
            Self::Absent(removals) => row.is_none() && tables.removals(key)? == removals,
            Self::Version(version) => row.is_some_and(|row| row.version == version),
            Self::NotRecreated(created) => row.is_none_or(|row| row.created == created),
            Self::Seen(_) => true,
        })
    }
}

impl Write {
    pub(crate) fn key(&self) -> &Key {
        let (Self::Put { key, .. } | Self::Delete(key) | Self::Purge(key) | Self::Clear(key)) = self;
        key
    }
}

impl Txn {
    /// Returns the writes that the transaction makes to `keys`, or the reason why it makes none.
    pub(crate) fn effect(&self, keys: &dyn KvRead, stage: Stage) -> Result<Result<Writes, Refusal>, KvError> {
        if let Some(key) = self.conflict(Tables(keys))? {
            return Ok(Err(Refusal::Conflict(key.clone())));
        }
        let (mut space, overruled) = (Overlay::new(keys), self.overruled(Tables(keys))?);
        for write in &self.writes {
            let version = if overruled.contains(write.key()) { self.id.spare(stage) } else { self.id };
            self.write(write, version, &mut space)?;
        }
        for limit @ Limit { scope, max } in &self.limits {
            let (before, after) = (Tables(keys).usage(scope)?, Tables(&space).usage(scope)?);
            if after.rows > max.rows.max(before.rows) || after.bytes > max.bytes.max(before.bytes) {
                return Ok(Err(Refusal::Full(limit.clone())));
            }
        }
        Ok(Ok(space.into_writes()))
    }

    /// Returns the first row whose condition does not hold.
    pub(crate) fn conflict(&self, tables: Tables<'_>) -> Result<Option<&Key>, KvError> {
        for (key, expect) in &self.conditions {
            if !expect.holds(tables, key)? {
                return Ok(Some(key));
            }
        }
        Ok(None)
    }

    /// Returns the rows that have changed since they were [seen](Expect::Seen).
    fn overruled(&self, tables: Tables<'_>) -> Result<BTreeSet<&Key>, KvError> {
        let mut keys = BTreeSet::new();
        for (key, expect) in &self.conditions {
            if let Expect::Seen(seen) = *expect
                && tables.get(key)?.map(|row| row.version) != seen
            {
                keys.insert(key);
            }
        }
        Ok(keys)
    }

    fn write(&self, write: &Write, version: Version, space: &mut dyn KvSpace) -> Result<(), KvError> {
        match write {
            Write::Put { key, value, until } => {
                let created = Tables(space).get(key)?.map_or(version, |row| row.created);
                let row = Row { version, created, changed: self.at, until: *until, value: value.clone() };
                tables::set_row(space, key, Some(&row))
            }
            Write::Purge(key) if !Tables(space).get(key)?.is_some_and(|row| row.has_expired(self.at)) => Ok(()),
            Write::Purge(key) | Write::Delete(key) => tables::remove_row(space, key, version),
            Write::Clear(key) => tables::clear(space, key.table, &key.tenant),
        }
    }

    /// Returns one write for each row that the transaction changes.
    pub(crate) fn rows(&self, tables: Tables<'_>) -> Result<Vec<InterimWrite>, KvError> {
        let mut rows = BTreeMap::new();
        for write in &self.writes {
            match write {
                Write::Put { key, value, .. } => drop(rows.insert(key.clone(), Some(value.clone()))),
                Write::Purge(key) | Write::Delete(key) => drop(rows.insert(key.clone(), None)),
                Write::Clear(key) => {
                    let cleared = tables.page(&Scope::Tenant(key.table, key.tenant.clone()), None, usize::MAX)?;
                    rows.extend(cleared.into_iter().map(|(key, _)| (key, None)));
                }
            }
        }
        let write = |(key, value)| Ok(InterimWrite { replaces: tables.get(&key)?.map(|row| row.version), key, value });
        rows.into_iter().map(write).collect()
    }

    /// Returns whether the transaction leaves all rows alone that are in force.
    pub(crate) fn only_adds(&self, tables: Tables<'_>) -> Result<bool, KvError> {
        for write in &self.writes {
            if matches!(write, Write::Clear(_)) || tables.get(write.key())?.is_some_and(|row| !row.has_expired(self.at))
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the tables to which the transaction may add rows.
    pub(crate) fn growing_tables(&self) -> impl Iterator<Item = Table> {
        let is_put = |table| self.writes.iter().any(|it| matches!(it, Write::Put { key, .. } if key.table == table));
        Table::ALL.into_iter().filter(move |table| is_put(*table))
    }
}
