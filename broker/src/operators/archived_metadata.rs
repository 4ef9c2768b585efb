//! Counts and imports the users, tokens, bans and settings in an archive of the route store.

use super::Nodes;
use super::archives::{hex, position};
use crate::metadata::STORE;
use crate::metadata::undone::name_of;
use crate::services::editor::{Editor, check_login, refuse_if_deleted};
use crate::services::errors::refused;
use base_kv_api::KvError;
use base_kv_api::recovery::Archive;
use base_types::{ClientKey, TenantId};
use management::AskError;
use management::model::{ArchiveImport, ImportedMetadata};
use metadata_store::{Draft, Key, Row, Scope, Table, Tables};
use mqtt_auth::Access;
use mqtt_bridge::Definition;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of rows that one request reads.
const ROWS_AT_ONCE: usize = 1000;

/// Tables that an import adds to. The others describe the history of the archived cluster. Restrictions come first, so
/// that a slow or interrupted import admits no banned user.
const IMPORTED: [Table; 6] = [Table::Acl, Table::Bans, Table::Settings, Table::Users, Table::Tokens, Table::Bridges];

/// Returns the next rows behind `after`; none at the end of the last table.
fn page(tables: Tables<'_>, after: Option<&Key>) -> Result<Vec<(Key, Row)>, KvError> {
    for table in IMPORTED.into_iter().skip_while(|table| after.is_some_and(|after| after.table != *table)) {
        let rows = tables.page(&Scope::Table(table), after.filter(|after| after.table == table), ROWS_AT_ONCE)?;
        if !rows.is_empty() {
            return Ok(rows);
        }
    }
    Ok(Vec::new())
}

/// Returns the definition in a row, if it is that of a bridge.
fn bridge_in(key: &Key, row: &Row) -> Option<Definition> {
    if key.table != Table::Bridges {
        return None;
    }
    Definition::read(&key.name, &serde_json::from_str(&row.value).ok()?).ok()
}

/// Returns whether a row is a bridge that would take the remote session of one that the cluster has.
fn competes(draft: &mut Draft<'_>, key: &Key, row: &Row) -> bool {
    let Some(new) = bridge_in(key, row) else { return false };
    let others = draft.peek_all(Table::Bridges, &key.tenant);
    others.iter().filter_map(|(key, row)| bridge_in(key, row)).any(|other| other.competes_with(&new))
}

/// Returns the tenant of a row. That of a bridge is in its definition, not in its key.
fn tenant_of(key: &Key, row: &Row) -> TenantId {
    bridge_in(key, row).map_or_else(|| key.tenant.clone(), |it| it.session.tenant)
}

/// Adds the rows that are absent, except to deleted tenants. Returns their names, and those of conflicting rows.
fn add_absent(draft: &mut Draft<'_>, rows: &[(Key, Row)], access: &Access) -> (Vec<String>, Vec<String>) {
    let (now, mut added, mut conflicts) = (draft.now(), Vec::new(), Vec::new());
    for (key, row) in rows.iter().filter(|(_, row)| !row.has_expired(now)) {
        let name = format!("{} {}", key.table.rows_name().trim_end_matches('s'), name_of(key));
        if let Some(existing) = draft.get(key).filter(|row| !row.has_expired(now)) {
            if existing.value != row.value || existing.until != row.until {
                conflicts.push(name);
            }
        } else if competes(draft, key, row) {
            conflicts.push(format!("{name} with its client id at the remote broker"));
        } else if key.table == Table::Users && check_login(draft, &key.tenant, &key.name, access).is_err() {
            conflicts.push(format!("{name} with its login"));
        } else if refuse_if_deleted(draft, &tenant_of(key, row)).is_ok() {
            draft.put(key.clone(), row.value.clone(), row.until);
            added.push(name);
        }
    }
    (added, conflicts)
}

impl Nodes {
    /// Returns the number of rows that an import would read, if the archive is of the route store and is readable.
    pub(super) async fn archived_rows(&self, archive: &Archive) -> Option<u64> {
        let count = |tables: Tables<'_>| -> Result<u64, KvError> {
            IMPORTED.into_iter().map(|table| tables.usage(&Scope::Table(table)).map(|usage| usage.rows)).sum()
        };
        self.read_tables(archive, count).await.ok()
    }

    /// Adds the absent rows in a part of an archive. Existing ones stay as they are.
    pub(super) async fn import_metadata(
        &self,
        editor: &Editor<'_>,
        part: ArchiveImport,
    ) -> Result<ImportedMetadata, AskError> {
        let (archive, after) = (self.archive(&part.replica).await?, position(&part.after)?);
        let after: Option<Key> =
            if after.is_empty() { None } else { serde_json::from_slice(&after).map_err(refused)? };
        let rows = self.read_tables(&archive, move |tables| page(tables, after.as_ref())).await?;
        // One change per request, so that a failure can't hide what was added before it.
        let size = |(key, row): &(Key, Row)| key.tenant.as_str().len() + key.name.len() + row.value.len();
        let rows = Editor::batches(&rows, size).next().unwrap_or_default();
        let tenants = self.tenant_filter(&archive, part.reused_tenant).await?;
        let admitted: Vec<_> = rows.iter().filter(|(key, row)| tenants.admits(&tenant_of(key, row))).cloned().collect();
        let (added, conflicts) =
            editor.edit("import an archive", |draft| Ok(add_absent(draft, &admitted, &self.node.access))).await?;
        let next = rows.last().map(|(key, _)| hex(&serde_json::to_vec(key).unwrap_or_default()));
        Ok(ImportedMetadata { archive: part.replica, added, conflicts, skipped_tenants: tenants.skipped(), next })
    }

    /// Returns the bridges that would send the queue in an archive of another cluster elsewhere than their archived
    /// namesakes did, with their sessions. Only the archived route store knows the definitions of these.
    pub(super) async fn namesakes(&self, sessions: &Archive) -> Result<BTreeMap<String, ClientKey>, AskError> {
        // In its own cluster, it is the same bridge, even if it was changed since.
        if sessions.successor.is_none_or(|range| range.shares_cluster_with(sessions.range)) {
            return Ok(BTreeMap::new());
        }
        let mut archives = self.host.archives().await.map_err(AskError::conflict)?;
        archives.retain(|it| it.store == STORE && it.range.shares_cluster_with(sessions.range));
        let Some(routes) = archives.into_iter().max_by_key(|it| it.at) else { return Ok(BTreeMap::new()) };
        let rows =
            self.read_tables(&routes, |tables| tables.page(&Scope::Table(Table::Bridges), None, ROWS_AT_ONCE)).await?;
        let present = self.services.bridges.definitions();
        let differs = |old: &Definition| {
            present.get(&old.name).is_some_and(|new| new.session == old.session && !new.forwards_like(old))
        };
        let archived = rows.iter().filter_map(|(key, row)| bridge_in(key, row));
        Ok(archived.filter(differs).map(|old| (old.name, old.session)).collect())
    }

    /// Reads the tables of an archive. They count as empty until their import is complete.
    pub(super) async fn read_tables<T: Default + Send + 'static>(
        &self,
        archive: &Archive,
        read: impl Fn(Tables<'_>) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, AskError> {
        if archive.store != STORE {
            return Err(AskError::conflict(format!("only archives of store {STORE} have users and settings")));
        }
        let found = Arc::new(Mutex::new(T::default()));
        let filled = Arc::clone(&found);
        let done = self.host.read_archive(archive.replica, move |keys| {
            if Tables(keys).head()?.is_some() {
                *filled.lock() = read(Tables(keys))?;
            }
            Ok(())
        });
        done.await.map_err(AskError::conflict)?;
        Ok(std::mem::take(&mut *found.lock()))
    }
}
