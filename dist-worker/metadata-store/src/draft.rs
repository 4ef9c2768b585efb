//! Builds a transaction from the reads and writes of a caller.

use crate::txn::{Expect, Limit, Txn, Write};
use crate::{Key, Row, Scope, Table, Tables, Usage, Version, View};
use base_kv_api::KvError;
use base_types::{TenantId, WallMs};

/// Share of each table's capacity that the administrators of tenants can fill together, in percent.
const TENANTS_PERCENT: u64 = 90;

/// Operator who makes a change.
#[derive(Clone, Debug, Default)]
pub struct Author {
    /// Row of the operator's API token. The change is refused if the token has been removed or replaced.
    pub token: Option<(Key, Version)>,
    /// Tenant to which the operator is confined.
    pub tenant: Option<TenantId>,
    /// Maximum number of rows that this tenant may have, by table.
    pub rows_max: Vec<(Table, u64)>,
    /// Whether a change that can't be committed now fails, instead of becoming pending.
    pub requires_commit: bool,
}

impl Author {
    /// Returns the limits within which this operator may add rows to a table.
    #[must_use]
    pub fn limits(&self, table: Table) -> Vec<Limit> {
        let Usage { rows, bytes } = table.capacity();
        let Some(tenant) = &self.tenant else {
            return vec![Limit { scope: Scope::Table(table), max: Usage { rows, bytes } }];
        };
        let of_tenant = self.rows_max.iter().filter(|(of, _)| *of == table).map(|&(_, rows)| Limit {
            scope: Scope::Tenant(table, tenant.clone()),
            max: Usage { rows, bytes: u64::MAX },
        });
        let max = Usage { rows: rows * TENANTS_PERCENT / 100, bytes: bytes * TENANTS_PERCENT / 100 };
        of_tenant.chain([Limit { scope: Scope::Table(table), max }]).collect()
    }
}

/// A change in preparation. Its reads don't see its own writes.
pub struct Draft<'a> {
    tables: Tables<'a>,
    view: &'a View,
    txn: Txn,
    is_revocation: bool,
    /// Conditions that a revocation ignores.
    grant_conditions: Vec<(Key, Expect)>,
    /// First read that failed. It fails the change, whatever the caller has concluded from the read.
    failure: Option<KvError>,
}

impl<'a> Draft<'a> {
    pub(crate) fn new(tables: Tables<'a>, view: &'a View, id: Version, at: WallMs, author: &Author) -> Self {
        let conditions = author.token.iter().map(|(key, version)| (key.clone(), Expect::Version(*version))).collect();
        let txn = Txn { id, at, conditions, writes: Vec::new(), limits: Vec::new() };
        Self { tables, view, txn, is_revocation: false, grant_conditions: Vec::new(), failure: None }
    }

    /// Returns the time of the change.
    #[must_use]
    pub fn now(&self) -> WallMs {
        self.txn.at
    }

    /// Reads a row, and makes the change depend on it: it is committed only if the row is still the same.
    pub fn get(&mut self, key: &Key) -> Option<Row> {
        let row = self.peek(key);
        let expect = match &row {
            Some(row) => Expect::Version(row.version),
            None => Expect::Absent(self.read(|tables| tables.removals(key))),
        };
        self.txn.conditions.push((key.clone(), expect));
        row
    }

    /// Runs `reads`, and makes the change depend on their rows only if it is not a
    /// [revocation](Self::mark_as_revocation).
    pub fn unless_revocation<T>(&mut self, reads: impl FnOnce(&mut Self) -> T) -> T {
        let before = self.txn.conditions.len();
        let found = reads(self);
        self.grant_conditions.extend(self.txn.conditions.drain(before..));
        found
    }

    /// Reads a row without making the change depend on it.
    pub fn peek(&mut self, key: &Key) -> Option<Row> {
        self.read(|tables| tables.get(key))
    }

    /// Reads the rows of a tenant without making the change depend on them.
    pub fn peek_all(&mut self, table: Table, tenant: &TenantId) -> Vec<(Key, Row)> {
        self.read(|tables| tables.page(&Scope::Tenant(table, tenant.clone()), None, usize::MAX))
    }

    /// Adds or replaces a row. See [`Row::until`].
    pub fn put(&mut self, key: Key, value: String, until: Option<WallMs>) {
        self.txn.writes.push(Write::Put { key, value, until });
    }

    /// Like [`Self::get`] and [`Self::put`], but the row counts as a new one: a pending removal of the old one fails.
    pub fn replace(&mut self, key: Key, value: String, until: Option<WallMs>) {
        if self.get(&key).is_some() {
            self.txn.writes.push(Write::Delete(key.clone()));
        }
        self.put(key, value, until);
    }

    /// Deletes a row, and returns whether it existed. The change is committed even if somebody has edited the row
    /// meanwhile, but not if the row was deleted and added again.
    pub fn remove(&mut self, key: &Key) -> bool {
        // An operator can repeat a removal that is pending on another node.
        let view = self.view;
        let committed = || view.read_committed(|tables| tables.get(key)).ok().flatten();
        let Some(row) = self.peek(key).or_else(committed) else { return false };
        self.txn.conditions.push((key.clone(), Expect::NotRecreated(row.created)));
        self.txn.writes.push(Write::Delete(key.clone()));
        true
    }

    /// Deletes all rows that a tenant has in a table when the change is committed.
    pub fn clear(&mut self, table: Table, tenant: &TenantId) {
        self.txn.writes.push(Write::Clear(Key::new(table, tenant, "")));
    }

    /// Returns whether the change writes anything so far.
    #[must_use]
    pub fn has_writes(&self) -> bool {
        !self.txn.writes.is_empty()
    }

    /// Declares that the change only takes access away. Such a change may use the reserve of a full disk, and every
    /// node honors it while it is pending.
    pub fn mark_as_revocation(&mut self) {
        self.is_revocation = true;
    }

    fn read<T: Default>(&mut self, read: impl FnOnce(Tables<'a>) -> Result<T, KvError>) -> T {
        read(self.tables).unwrap_or_else(|error| {
            self.failure.get_or_insert(error);
            T::default()
        })
    }

    /// Returns the transaction, and whether it is a revocation.
    pub(crate) fn finish(self, author: &Author) -> Result<(Txn, bool), KvError> {
        let Self { tables, mut txn, is_revocation, grant_conditions, failure, .. } = self;
        if is_revocation {
            // It may overwrite a change that is committed meanwhile. Later pending changes must not undo that one.
            for write in &txn.writes {
                if let Write::Put { key, .. } | Write::Delete(key) = write {
                    txn.conditions.push((key.clone(), Expect::Seen(tables.get(key)?.map(|row| row.version))));
                }
            }
        } else {
            txn.conditions.extend(grant_conditions);
        }
        // A tenant can always be disabled or deleted.
        let is_limited = |table: &Table| !(is_revocation && matches!(table, Table::Settings | Table::Deletions));
        txn.limits = txn.growing_tables().filter(is_limited).flat_map(|table| author.limits(table)).collect();
        failure.map_or(Ok((txn, is_revocation)), Err)
    }
}
