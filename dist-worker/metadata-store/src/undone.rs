//! Compares the tables with an archived replica that shares the beginning of their history.

use crate::tables::Removals;
use crate::{Key, Row, Scope, Table, Tables, Unavailable, View};
use base_kv_api::KvError;
use base_types::WallMs;

const ROWS_PER_READ: usize = 1000;

/// A change that only an archived replica has, to a row that nobody has written since.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Undone {
    /// Row that was changed.
    pub key: Key,
    /// Value that the change gave it; `None` if it was removed.
    pub archived: Option<String>,
    /// Its value now.
    pub current: Option<String>,
}

/// Returns a value that changes when a row is removed, by itself or with its tenant.
fn last_removal(tables: Tables<'_>, key: &Key) -> Result<(Removals, Option<Row>), KvError> {
    Ok((tables.removals(key)?, tables.get(&Key::new(Table::Deletions, &key.tenant, ""))?))
}

impl View {
    /// Calls `each` with the changes in `archive` that the committed rows lack. It must not block. Reads a page at a
    /// time, so memory use doesn't depend on the number of rows.
    ///
    /// # Errors
    /// Fails like [`Self::read`], or if the archive is damaged.
    pub fn undone(&self, archive: Tables<'_>, now: WallMs, each: &mut dyn FnMut(Undone)) -> Result<(), Unavailable> {
        let Some(imported) = archive.head()?.map(|head| head.imported) else { return Ok(()) };
        // A row from before the fork is known to both sides, so the side that differs from it has changed it. A later
        // row seems to be known too once its node has committed any change on the other side.
        let knows = |tables: Tables<'_>, row: Option<&Row>| match row {
            Some(row) if row.changed < imported => Ok(true),
            Some(row) => tables.has_decided(row.version),
            None => Ok(false),
        };
        let mut compare = |tables: Tables<'_>, key: Key, old: Option<Row>, new: Option<Row>| -> Result<(), KvError> {
            let value =
                |row: &Option<Row>| row.as_ref().filter(|row| !row.has_expired(now)).map(|row| row.value.clone());
            let (archived, current) = (value(&old), value(&new));
            if archived == current {
                return Ok(());
            }
            let is_replaced = knows(tables, old.as_ref())?
                && match &new {
                    Some(new) => old.as_ref().is_some_and(|old| old.changed <= new.changed),
                    // No change removes the record of a tenant's deletion.
                    None if key.table == Table::Deletions => false,
                    None => last_removal(tables, &key)? != last_removal(archive, &key)?,
                };
            // An edit after the recovery is no decision to give access back. Imported users have the number 0.
            let is_revived = match new.as_ref().filter(|_| old.is_none() && key.table == Table::Users) {
                Some(Row { created, .. }) => created.number == 0 || archive.has_decided(*created)?,
                None => false,
            };
            if is_revived || !is_replaced && (new.is_none() || knows(archive, new.as_ref())?) {
                each(Undone { key, archived, current });
            }
            Ok(())
        };
        for scope in Table::ALL.into_iter().filter(|table| *table < Table::Losses).map(Scope::Table) {
            self.each_page(|tables, after| {
                let page = tables.page(&scope, after, ROWS_PER_READ)?;
                let last = page.last().map(|(key, _)| key.clone());
                for (key, new) in page {
                    let old = archive.get(&key)?;
                    compare(tables, key, old, Some(new))?;
                }
                Ok(last)
            })?;
            self.each_page(|tables, after| {
                let page = archive.page(&scope, after, ROWS_PER_READ)?;
                let last = page.last().map(|(key, _)| key.clone());
                for (key, old) in page {
                    if tables.get(&key)?.is_none() {
                        compare(tables, key, Some(old), None)?;
                    }
                }
                Ok(last)
            })?;
        }
        Ok(())
    }

    /// Calls `page` with the key that it has last returned, until it returns none.
    fn each_page(
        &self,
        mut page: impl FnMut(Tables<'_>, Option<&Key>) -> Result<Option<Key>, KvError>,
    ) -> Result<(), Unavailable> {
        let mut after = None;
        while let Some(last) = self.read_committed(|tables| page(tables, after.as_ref()))? {
            after = Some(last);
        }
        Ok(())
    }
}
