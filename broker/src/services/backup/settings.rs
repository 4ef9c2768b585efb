//! Writes the [tables](crate::metadata) to a backup, and restores them.

use super::Backups;
use crate::metadata::released::{expiry_of, key_of, text_of};
use crate::services::editor::Editor;
use backup_file::{Record, SettingKind};
use management::AskError;
use management::model::Restored;
use metadata_store::{Key, Scope, Table, View};
use mqtt_auth::Account;
use serde_json::Value;
use std::io;

const TABLES: [(SettingKind, Table); 4] = [
    (SettingKind::User, Table::Users),
    (SettingKind::Ban, Table::Bans),
    (SettingKind::Token, Table::Tokens),
    (SettingKind::Tenant, Table::Settings),
];
const ROWS_PER_READ: usize = 1000;

/// Passes each committed row to `add`.
pub(super) fn write(view: &View, add: &mut dyn FnMut(&Record) -> io::Result<()>) -> io::Result<()> {
    for (kind, table) in TABLES {
        let mut after = None;
        loop {
            let page = view.read_committed(|tables| tables.page(&Scope::Table(table), after.as_ref(), ROWS_PER_READ));
            let page = page.map_err(io::Error::other)?;
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            page.into_iter()
                .try_for_each(|(key, row)| add(&Record::Setting { kind, key: text_of(&key), value: row.value }))?;
        }
    }
    Ok(())
}

fn read(kind: SettingKind, key: &str, value: &Value) -> Result<Key, AskError> {
    let invalid = |why: &str| AskError::Refused(format!("the setting {key:?} in the backup is not valid: {why}"));
    if kind == SettingKind::User {
        let account = Account::from_json(&value.to_string()).ok_or_else(|| invalid("it has no password hash"))?;
        Account::new(account.hash(), account.acl().cloned()).map_err(invalid)?;
    }
    let table = TABLES.iter().find(|(of, _)| *of == kind).map(|(_, table)| *table);
    table.and_then(|table| key_of(table, key)).ok_or_else(|| invalid("its tenant is not valid"))
}

impl Backups {
    /// Adds the rows of a backup. Existing ones stay as they are.
    pub(super) async fn restore_settings(
        &self,
        settings: Vec<(SettingKind, String, Value)>,
    ) -> Result<Restored, AskError> {
        let (now, mut rows) = (self.node.calendar.wall(), Vec::new());
        for (kind, key, value) in settings.iter().filter(|(.., value)| expiry_of(value).is_none_or(|until| until > now))
        {
            rows.push((read(*kind, key, value)?, value.to_string(), expiry_of(value)));
        }
        let (editor, mut added) = (Editor::committing(&self.store, self.membership.as_deref()), Restored::default());
        for some in Editor::batches(&rows, |(key, value, _)| key.tenant.as_str().len() + key.name.len() + value.len()) {
            let tables = editor.edit("restore a backup", |draft| {
                let mut tables = Vec::new();
                for (key, value, until) in some {
                    if draft.get(key).is_none_or(|row| row.has_expired(now)) {
                        draft.put(key.clone(), value.clone(), *until);
                        tables.push(key.table);
                    }
                }
                Ok(tables)
            });
            let tables = tables.await?;
            let count = |table| tables.iter().filter(|added| **added == table).count() as u64;
            let [users, bans, tokens, settings] = TABLES.map(|(_, table)| count(table));
            added = added + Restored { users, bans, tokens, settings, ..Restored::default() };
        }
        Ok(added)
    }

    /// Returns the number of users, including all that were committed before the call.
    pub(super) async fn count_users(&self) -> Result<u64, AskError> {
        self.store.catch_up().await;
        let users = self.store.view().read(|tables| tables.usage(&Scope::Table(Table::Users)));
        users.map(|users| users.rows).map_err(|error| AskError::Failed(error.to_string()))
    }
}
