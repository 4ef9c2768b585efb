//! Layout of the tables in the keys of a range.
//!
//! Every key begins with [`PREFIX`], and values are encoded with postcard.
//!
//! | rest of the key | value |
//! | --- | --- |
//! | `r`, table, tenant, a zero byte, name | [`Row`] |
//! | `d`, table, slot | the last [`Removals`] of rows in that slot |
//! | `u`, table, tenant or nothing | [`Usage`] of a [`Scope`] |
//! | `h` | [`Head`], once the import is complete |
//! | `i` | [`Version`] of the import in progress |
//! | `n`, node id | [`Decision`] about the last transaction of that node |

use crate::txn::Refusal;
use crate::{Key, Row, Scope, Table, Usage, Version};
use base_kv_api::{KvError, KvRead, KvSpace, Visit};
use base_types::{NodeId, TenantId, WallMs};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// First byte of all keys and commands of the tables. The store that shares the range never uses it.
pub(crate) const PREFIX: u8 = 0x80;
pub(crate) const HEAD: &[u8] = &[PREFIX, b'h'];
pub(crate) const IMPORT: &[u8] = &[PREFIX, b'i'];
/// Number of removals that each table remembers. A row's slot is a checksum of its key.
const REMOVAL_SLOTS: u32 = 1 << 20;

/// Position of a replica in the history of the tables.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// Number of changes, including the import.
    pub changes: u64,
    /// Time of the last change by an operator, or else of the import.
    pub changed: WallMs,
    /// Time of the import.
    pub imported: WallMs,
}

/// Outcome of a transaction. It is stored, so that a node can repeat a transaction whose reply was lost.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Decision {
    pub(crate) number: u64,
    pub(crate) outcome: Result<(), Refusal>,
}

/// The last transactions that were to remove a row in a slot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Removals {
    /// The last one that found its row.
    found: Option<Version>,
    /// The last one since then whose row was absent. It may have overtaken the pending addition of that row, which must
    /// then fail. It leaves `found` alone, or a node's pending removal would hide that of another node from the
    /// addition that follows it.
    missed: Option<Version>,
}

/// A consistent, read-only view of the tables. All methods fail only if the storage fails or is damaged.
#[derive(Clone, Copy)]
pub struct Tables<'a>(pub &'a dyn KvRead);

#[allow(clippy::missing_errors_doc, reason = "the type describes the errors")]
impl Tables<'_> {
    /// Returns a row, even if it has expired.
    pub fn get(self, key: &Key) -> Result<Option<Row>, KvError> {
        self.load(&row_key(key))
    }

    /// Returns up to `limit` rows in key order, beginning behind `after`.
    pub fn page(self, scope: &Scope, after: Option<&Key>, limit: usize) -> Result<Vec<(Key, Row)>, KvError> {
        let Range { start, end } = row_keys(scope);
        let start = after.map_or(start, |after| [row_key(after), vec![0]].concat());
        self.collect(&start..&end, limit, |key, value| {
            Ok((decode_key(key).ok_or_else(|| damaged("key"))?, decode(value)?))
        })
    }

    /// Returns the size of a scope.
    pub fn usage(self, scope: &Scope) -> Result<Usage, KvError> {
        Ok(self.load(&usage_key(scope))?.unwrap_or_default())
    }

    /// Returns up to `limit` of the tenants that have rows in a table.
    pub fn tenants(self, table: Table, limit: usize) -> Result<Vec<TenantId>, KvError> {
        let total = usage_key(&Scope::Table(table));
        let (start, end) = ([&total[..], &[0]].concat(), [&total[..], &[0xff]].concat());
        self.collect(&start..&end, limit, |key, _| tenant(&key[total.len()..]).ok_or_else(|| damaged("tenant")))
    }

    /// Returns the position in the history of the tables, or `None` before their import.
    pub fn head(self) -> Result<Option<Head>, KvError> {
        self.load(HEAD)
    }

    /// Returns whether the import is in progress or complete.
    pub(crate) fn has_begun_import(self) -> Result<bool, KvError> {
        Ok(self.0.get(IMPORT)?.is_some() || self.head()?.is_some())
    }

    /// Returns whether any table has a row that an operator has set.
    pub fn has_rows(self) -> Result<bool, KvError> {
        let end = [PREFIX, b'r', Table::Losses as u8];
        Ok(!self.collect(&[PREFIX, b'r']..&end, 1, |_, _| Ok(()))?.is_empty())
    }

    /// Returns [`Head::changed`], or `None` if operators have never set a row.
    pub fn last_change(self) -> Result<Option<WallMs>, KvError> {
        let has_rows = self.has_rows()?;
        Ok(self.head()?.filter(|head| has_rows || head.changed != head.imported).map(|head| head.changed))
    }

    /// Returns the last removals of this row, or of others in the same slot. Sharing slots bounds the space that
    /// removals take, at the price of a rare needless conflict.
    pub(crate) fn removals(self, key: &Key) -> Result<Removals, KvError> {
        Ok(self.load(&removal_key(key))?.unwrap_or_default())
    }

    /// Returns whether this row has been removed since the import, or in rare cases one that shares its slot.
    pub fn was_removed(self, key: &Key) -> Result<bool, KvError> {
        Ok(self.removals(key)?.found.is_some())
    }

    pub(crate) fn decision(self, node: NodeId) -> Result<Option<Decision>, KvError> {
        self.load(&decision_key(node))
    }

    /// Returns whether a transaction has been committed or refused.
    pub(crate) fn has_decided(self, id: Version) -> Result<bool, KvError> {
        Ok(self.decision(id.node)?.is_some_and(|last| last.number >= id.number))
    }

    pub(crate) fn load<T: DeserializeOwned>(self, key: &[u8]) -> Result<Option<T>, KvError> {
        self.0.get(key)?.map(|value| decode(&value)).transpose()
    }

    fn collect<T>(
        self,
        keys: Range<&[u8]>,
        limit: usize,
        read: impl Fn(&[u8], &[u8]) -> Result<T, KvError>,
    ) -> Result<Vec<T>, KvError> {
        let mut found = Vec::new();
        self.0.scan(keys, &mut |key, value| {
            found.push(read(key, value));
            if found.len() < limit { Visit::More } else { Visit::Enough }
        })?;
        found.into_iter().collect()
    }
}

/// Writes or deletes a row, and updates the usage of its scopes.
pub(crate) fn set_row(space: &mut dyn KvSpace, key: &Key, row: Option<&Row>) -> Result<(), KvError> {
    let size = |row: Option<&Row>| {
        row.map_or_else(Usage::default, |row| Usage { rows: 1, bytes: (key.name.len() + row.value.len()) as u64 })
    };
    let (before, after) = (size(Tables(space).get(key)?.as_ref()), size(row));
    match row {
        Some(row) => store(space, &row_key(key), row),
        None => space.delete(&row_key(key)),
    }
    resize(space, key.table, &key.tenant, before, after)
}

/// Deletes a row, and records the transaction even if the row is absent.
pub(crate) fn remove_row(space: &mut dyn KvSpace, key: &Key, by: Version) -> Result<(), KvError> {
    if Tables(space).get(key)?.is_none() {
        let removals = Removals { missed: Some(by), ..Tables(space).removals(key)? };
        store(space, &removal_key(key), &removals);
        return Ok(());
    }
    store(space, &removal_key(key), &Removals { found: Some(by), missed: None });
    set_row(space, key, None)
}

/// Deletes the rows of a tenant in a table.
pub(crate) fn clear(space: &mut dyn KvSpace, table: Table, tenant: &TenantId) -> Result<(), KvError> {
    let scope = Scope::Tenant(table, tenant.clone());
    let (before, keys) = (Tables(space).usage(&scope)?, row_keys(&scope));
    if before.rows > 0 {
        space.delete_range(&keys.start..&keys.end);
    }
    resize(space, table, tenant, before, Usage::default())
}

/// Deletes all tables, and everything that is stored about them.
pub(crate) fn clear_all(space: &mut dyn KvSpace) {
    space.delete_range(&[PREFIX]..&[PREFIX + 1]);
}

fn resize(space: &mut dyn KvSpace, table: Table, tenant: &TenantId, old: Usage, new: Usage) -> Result<(), KvError> {
    for scope in [Scope::Table(table), Scope::Tenant(table, tenant.clone())] {
        let Usage { rows, bytes } = Tables(space).usage(&scope)?;
        let (rows, bytes) = ((rows + new.rows).saturating_sub(old.rows), (bytes + new.bytes).saturating_sub(old.bytes));
        match rows {
            0 => space.delete(&usage_key(&scope)),
            _ => store(space, &usage_key(&scope), &Usage { rows, bytes }),
        }
    }
    Ok(())
}

pub(crate) fn store(space: &mut dyn KvSpace, key: &[u8], value: &impl Serialize) {
    space.put(key, &encode(value));
}

pub(crate) fn decision_key(node: NodeId) -> Vec<u8> {
    [&[PREFIX, b'n'][..], &node.0.to_be_bytes()].concat()
}

fn row_key(Key { table, tenant, name }: &Key) -> Vec<u8> {
    [&[PREFIX, b'r', *table as u8], tenant.as_str().as_bytes(), &[0], name.as_bytes()].concat()
}

fn removal_key(key: &Key) -> Vec<u8> {
    let slot = crc32fast::hash(&row_key(key)) % REMOVAL_SLOTS;
    [[PREFIX, b'd', key.table as u8].as_slice(), &slot.to_be_bytes()].concat()
}

/// Returns the keys of the rows in a scope. No tenant contains a zero byte, and no text the byte 0xff.
fn row_keys(scope: &Scope) -> Range<Vec<u8>> {
    let start = match scope {
        Scope::Table(table) => vec![PREFIX, b'r', *table as u8],
        Scope::Tenant(table, tenant) => row_key(&Key::new(*table, tenant, "")),
    };
    let end = [&start[..], &[0xff]].concat();
    start..end
}

fn usage_key(scope: &Scope) -> Vec<u8> {
    let tenant = if let Scope::Tenant(_, tenant) = scope { tenant.as_str() } else { "" };
    [&[PREFIX, b'u', scope.table() as u8], tenant.as_bytes()].concat()
}

fn decode_key(key: &[u8]) -> Option<Key> {
    let ([_, _, table], rest) = key.split_first_chunk()?;
    let (of, name) = std::str::from_utf8(rest).ok()?.split_once('\0')?;
    Some(Key { table: *Table::ALL.get(usize::from(*table))?, tenant: tenant(of.as_bytes())?, name: name.to_owned() })
}

fn tenant(bytes: &[u8]) -> Option<TenantId> {
    TenantId::new(std::str::from_utf8(bytes).ok()?.to_owned()).ok()
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    // Postcard fails only for sequences of unknown length, which no stored type has.
    postcard::to_vec(value).unwrap_or_default()
}

fn decode<T: DeserializeOwned>(value: &[u8]) -> Result<T, KvError> {
    postcard::from_bytes(value).map_err(|_| damaged("value"))
}

fn damaged(what: &str) -> KvError {
    KvError { doing: "read users, tokens and other settings", cause: format!("a stored {what} is damaged") }
}
