//! Writes the [tables](crate::metadata) to a backup, and restores them.

use super::{Backups, balancers, failed};
use crate::cluster::Membership;
use crate::metadata::released::{expiry_of, key_of, text_of};
use crate::metadata::users;
use crate::services::deleted_data;
use crate::services::deletions::{time_in, time_key};
use crate::services::editor::{Editor, check_login};
use backup_file::{Head, Record, SettingKind};
use base_kv_api::KvError;
use base_types::{TenantId, WallMs};
use management::AskError;
use management::model::Restored;
use management::words::{count, list};
use metadata_store::{Key, Row, Scope, Table, Tables, View};
use mqtt_auth::{Account, UsersUnavailable};
use mqtt_bridge::Definition;
use serde_json::Value;
use std::collections::{BTreeMap, HashMap};
use std::io;
use tracing::warn;

/// Tables that format 1 has. Restrictions come first, so that an interrupted restore admits no banned user.
const BASIC: [(SettingKind, Table); 4] = [
    (SettingKind::Ban, Table::Bans),
    (SettingKind::Tenant, Table::Settings),
    (SettingKind::User, Table::Users),
    (SettingKind::Token, Table::Tokens),
];
const EXTENDED: [(SettingKind, Table); 3] =
    [(SettingKind::Acl, Table::Acl), (SettingKind::Deletion, Table::Deletions), (SettingKind::Bridge, Table::Bridges)];
const ROWS_PER_READ: usize = 1000;

/// The deletions and reuses of tenants before the first snapshot of a backup.
///
/// The settings are read after the last snapshot. If they have the same deletions, each name has belonged to one tenant
/// all the time, so that no tenant's users are saved with another one's data (P13).
pub(super) struct Start<'a> {
    view: &'a View,
    /// Whether the pending changes count, and the rows in memory will do.
    without_quorum: bool,
    deletions: Vec<(Key, Row)>,
}

impl<'a> Start<'a> {
    pub(super) fn now(view: &'a View, without_quorum: bool) -> Self {
        // Outdated rows only cost another attempt.
        let deletions = view.snapshot(without_quorum, |tables| Rows::Replica(tables).deletions().ok()).ok().flatten();
        let deletions = deletions.unwrap_or_else(|| view.cached(&Scope::Table(Table::Deletions)));
        Self { view, without_quorum, deletions }
    }

    /// Returns which data these deletions have removed.
    pub(super) fn deleted_data(&self) -> HashMap<TenantId, deleted_data::Record> {
        deleted_data::records(&self.deletions)
    }

    /// Passes the settings of this moment to `with`. Fails if a tenant was deleted or reused since the start.
    pub(super) fn with_settings(
        &self,
        membership: Option<&Membership>,
        with: impl FnOnce(Settings<'_>) -> Result<(), KvError>,
    ) -> Result<(), KvError> {
        let read = |rows: Rows<'_>| {
            if rows.deletions().map_err(failed)? != self.deletions {
                return Err(failed("a tenant was deleted or enabled again at the same time; try again"));
            }
            with(Settings::read(rows, membership).map_err(failed)?)
        };
        if self.without_quorum && self.view.read(|_| Ok(())).is_err() {
            return read(Rows::Memory(&self.view.all_cached()));
        }
        self.view.snapshot(self.without_quorum, |tables| read(Rows::Replica(tables))).map_err(failed)?
    }
}

/// The rows of one moment.
#[derive(Clone, Copy)]
enum Rows<'a> {
    Replica(Tables<'a>),
    /// The rows in memory, because the replica can't be read. Users are not among them.
    Memory(&'a BTreeMap<Key, Row>),
}

impl Rows<'_> {
    /// Passes each row of a table to `take`.
    fn each(self, table: Table, take: &mut dyn FnMut(Key, Row) -> io::Result<()>) -> io::Result<()> {
        let tables = match self {
            Self::Replica(tables) => tables,
            Self::Memory(all) => {
                let mut rows = all.iter().filter(|(key, _)| key.table == table);
                return rows.try_for_each(|(key, row)| take(key.clone(), row.clone()));
            }
        };
        let (scope, mut after) = (Scope::Table(table), None);
        loop {
            let page = tables.page(&scope, after.as_ref(), ROWS_PER_READ).map_err(io::Error::other)?;
            let Some((last, _)) = page.last() else { return Ok(()) };
            after = Some(last.clone());
            page.into_iter().try_for_each(|(key, row)| take(key, row))?;
        }
    }

    fn deletions(self) -> io::Result<Vec<(Key, Row)>> {
        let mut all = Vec::new();
        self.each(Table::Deletions, &mut |key, row| {
            all.push((key, row));
            Ok(())
        })?;
        Ok(all)
    }
}

/// Settings for one backup. The kinds that need format 2 are read first, because the head names the format.
pub(super) struct Settings<'a> {
    rows: Rows<'a>,
    /// ACL, deletions of tenants and balancers.
    extended: Vec<Record>,
    /// Bridges. They end the backup, so that a restore starts them only after their sessions.
    pub(super) bridges: Vec<Record>,
    /// Whether releases up to 0.3.0 must be able to restore the backup.
    is_for_0_3: bool,
}

impl<'a> Settings<'a> {
    /// Returns the incarnation that a user has in this backup.
    pub(super) fn incarnation(&self, tenant: &TenantId, name: &str) -> Result<Option<u64>, UsersUnavailable> {
        let Rows::Replica(tables) = self.rows else { return Err(UsersUnavailable) };
        users::incarnation(tables, tenant, name).map_err(|_| UsersUnavailable)
    }

    fn read(rows: Rows<'a>, membership: Option<&Membership>) -> io::Result<Self> {
        let (mut extended, mut bridges) = (membership.map(balancers::records).unwrap_or_default(), Vec::new());
        let mut deleted = BTreeMap::<TenantId, WallMs>::new();
        for (kind, table) in EXTENDED {
            rows.each(table, &mut |key, row| {
                if kind == SettingKind::Bridge {
                    let tenant = bridge(&key, &row.value).map(|it| it.session.tenant).unwrap_or_default();
                    bridges.push(record(kind, &Key { tenant, ..key }, row));
                } else if let Some(at) = time_in(&key, &row) {
                    // The numbers in the record of a deletion mean nothing to another cluster, but its time does.
                    let latest = deleted.entry(key.tenant).or_default();
                    *latest = at.max(*latest);
                } else {
                    extended.push(record(kind, &key, row));
                }
                Ok(())
            })?;
        }
        extended.extend(deleted.iter().map(|(tenant, at)| Record::Setting {
            kind: SettingKind::Deletion,
            key: text_of(&time_key(tenant)),
            value: at.0.to_string(),
        }));
        Ok(Self { rows, extended, bridges, is_for_0_3: false })
    }

    /// Leaves out the settings that releases up to 0.3.0 can't read, and logs which, because the receiver can't tell.
    pub(super) fn into_format_1(self) -> Self {
        let has = |wanted: SettingKind| {
            let mut records = self.extended.iter().chain(&self.bridges);
            records.any(|record| matches!(record, Record::Setting { kind, .. } if *kind == wanted))
        };
        let kinds = [
            (SettingKind::Acl, "the cluster ACL"),
            (SettingKind::Bridge, "bridges"),
            (SettingKind::Balancer, "balancer options"),
            (SettingKind::Deletion, "the names of deleted tenants"),
        ];
        let omitted: Vec<_> = kinds.iter().filter(|(kind, _)| has(*kind)).map(|(_, name)| (*name).to_owned()).collect();
        if !omitted.is_empty() {
            warn!(
                "a backup omits {}, because it was requested in format 1; use `hermod` 0.4.0 or later, or add \
                 `format=2` to the request",
                list(&omitted)
            );
        }
        Self { extended: Vec::new(), bridges: Vec::new(), is_for_0_3: true, ..self }
    }

    /// Adds what a reader must know about the settings to `head`.
    pub(super) fn describe(&self, head: Head) -> Head {
        let is_extended = !self.extended.is_empty() || !self.bridges.is_empty();
        Head { is_extended, lacks_users: matches!(self.rows, Rows::Memory(_)), ..head }
    }

    /// Passes everything except the bridges to `add`. The ACL precedes the users that it restricts.
    pub(super) fn write(&self, add: &mut dyn FnMut(&Record) -> io::Result<()>) -> io::Result<()> {
        self.extended.iter().try_for_each(&mut *add)?;
        let mut omitted = 0;
        for (kind, table) in BASIC {
            let is_checked = self.is_for_0_3 && table == Table::Users;
            self.rows.each(table, &mut |key, row| {
                if is_checked && Account::from_json(&row.value).is_some_and(|account| account.needs_0_4()) {
                    omitted += 1;
                    return Ok(());
                }
                add(&record(kind, &key, row))
            })?;
        }
        if omitted > 0 {
            warn!(
                "a backup in format 1 omits {} with a password hash of Mosquitto 2.1, which 0.3.0 can't read; set \
                 their passwords again, or use `hermod` 0.4.0 or later",
                count(omitted, "user")
            );
        }
        Ok(())
    }
}

fn record(kind: SettingKind, key: &Key, row: Row) -> Record {
    Record::Setting { kind, key: text_of(key), value: row.value }
}

fn bridge(key: &Key, json: &str) -> Option<Definition> {
    Definition::read(&key.name, &serde_json::from_str(json).ok()?).ok()
}

/// Checks a setting of a backup, and returns the key of its row.
fn read(kind: SettingKind, text: &str, value: &Value) -> Result<Key, AskError> {
    let invalid = |why: &str| AskError::Refused(format!("the setting {text:?} in the backup is not valid: {why}"));
    let table = BASIC.iter().chain(&EXTENDED).find(|(of, _)| *of == kind).map(|(_, table)| *table);
    let key = table.and_then(|table| key_of(table, text)).ok_or_else(|| invalid("its tenant is not valid"))?;
    match kind {
        SettingKind::User => {
            let account = Account::from_json(&value.to_string()).ok_or_else(|| invalid("it has no password hash"))?;
            Account::new(account.hash(), account.acl().cloned()).map_err(invalid)?;
        }
        SettingKind::Acl if !text.is_empty() || !value.is_string() => return Err(invalid("it is not a cluster ACL")),
        SettingKind::Bridge => {
            let bridge = Definition::read(&key.name, value).map_err(|why| invalid(&why))?;
            if bridge.names_files() || bridge.session.tenant != key.tenant {
                return Err(invalid("the bridge names a file or another tenant"));
            }
            return Ok(Key { tenant: TenantId::default(), ..key });
        }
        _ => {}
    }
    Ok(key)
}

/// Returns the warning for a ban of a backup that the cluster has with an earlier end.
fn shorter_ban(ban: &str) -> String {
    let banned = serde_json::from_str::<Value>(ban).map(|mut ban| ban["value"].take()).unwrap_or_default();
    format!(
        "the cluster keeps its ban of {banned}, which ends before the one in the backup; extend it with \
         `hermod ban add`"
    )
}

impl Backups {
    /// Returns why a row of a backup is left out, if the operator has to know.
    fn conflict(&self, key: &Key, value: &str) -> Option<String> {
        let others = || self.store.view().cached(&Scope::Table(key.table)).into_iter();
        match key.table {
            Table::Acl => others()
                .any(|(_, row)| row.value != value)
                .then(|| "the ACL was not restored, because the cluster has another one".to_owned()),
            Table::Bridges => {
                let new = bridge(key, value)?;
                let others: Vec<_> = others().filter_map(|(key, row)| bridge(&key, &row.value)).collect();
                if let Some(other) = others.iter().find(|other| other.name == new.name && other.session != new.session)
                {
                    return Some(format!(
                        "the bridge {:?} was not restored, because the tenant {:?} has a bridge with this name",
                        new.name,
                        other.session.tenant.as_str()
                    ));
                }
                let other = others.iter().find(|other| other.name != new.name && other.competes_with(&new))?;
                Some(format!(
                    "the bridge {:?} was not restored, because {:?} has its client id at the same broker",
                    new.name, other.name
                ))
            }
            _ => None,
        }
    }

    /// Returns the names of those bridges of a backup that the cluster doesn't have.
    pub(super) fn new_bridges(&self, bridges: &[(SettingKind, String, Value)]) -> Result<Vec<String>, AskError> {
        let keys: Result<Vec<Key>, _> = bridges.iter().map(|(kind, key, value)| read(*kind, key, value)).collect();
        let present = self.store.view().cached(&Scope::Table(Table::Bridges));
        Ok(keys?.into_iter().filter(|key| present.iter().all(|(other, _)| other != key)).map(|key| key.name).collect())
    }

    /// Adds the settings of a backup. Existing ones stay as they are.
    pub(super) async fn restore_settings(
        &self,
        settings: Vec<(SettingKind, String, Value)>,
    ) -> Result<Restored, AskError> {
        let (now, mut rows, mut added) = (self.node.calendar.wall(), Vec::new(), Restored::default());
        for (kind, key, value) in &settings {
            if *kind == SettingKind::Balancer {
                added = added + Box::pin(self.restore_balancer(key, value)).await?;
            } else if expiry_of(value).is_none_or(|until| until > now) {
                let (key, json) = (read(*kind, key, value)?, value.to_string());
                match self.conflict(&key, &json) {
                    Some(warning) => added.warnings.push(warning),
                    None => rows.push((key, json, expiry_of(value))),
                }
            }
        }
        let editor = Editor::committing(&self.store, self.membership.as_deref());
        for some in Editor::batches(&rows, |(key, value, _)| key.tenant.as_str().len() + key.name.len() + value.len()) {
            let edited = editor.edit("restore a backup", |draft| {
                let (mut keys, mut warnings) = (Vec::new(), Vec::new());
                for (key, value, until) in some {
                    if let Some(row) = draft.get(key).filter(|row| !row.has_expired(now)) {
                        let ends_earlier = row.until.is_some_and(|end| until.is_none_or(|until| end < until));
                        if key.table == Table::Bans && ends_earlier {
                            warnings.push(shorter_ban(value));
                        }
                        continue;
                    }
                    if key.table == Table::Users
                        && let Err(why) = check_login(draft, &key.tenant, &key.name, &self.node.access)
                    {
                        let (name, tenant) = (&key.name, key.tenant.as_str());
                        warnings.push(format!("the user {name:?} of the tenant {tenant:?} was not restored: {why}"));
                    } else {
                        draft.put(key.clone(), value.clone(), *until);
                        keys.push(key.clone());
                    }
                }
                Ok((keys, warnings))
            });
            let (keys, warnings) = edited.await?;
            added.warnings.extend(warnings);
            for key in keys {
                match key.table {
                    Table::Users => added.add_user(&key.name),
                    Table::Tokens => added.add_token(&key.name),
                    Table::Bans => added.bans += 1,
                    Table::Settings => added.settings += 1,
                    Table::Bridges => added.bridges += 1,
                    Table::Acl => added.acls += 1,
                    Table::Deletions | Table::Losses | Table::Regions => {}
                }
            }
        }
        editor.finish().await;
        Ok(added)
    }

    /// Returns the number of users, including all that were committed before the call.
    pub(super) async fn count_users(&self) -> Result<u64, AskError> {
        self.store.catch_up().await;
        let users = self.store.view().read(|tables| tables.usage(&Scope::Table(Table::Users)));
        users.map(|users| users.rows).map_err(|error| AskError::Failed(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::services::deletions::is_reused_since;
    use crate::services::editor::{REUSED, deletion_of};
    use crate::services::tenants::begin_deletion;
    use base_kv_api::testing::MemRange;
    use base_types::{ManualClock, NodeId, WallMs};
    use dist_worker::DistCoproc;
    use hermod_data_path::testing::Cluster;
    use metadata_store::{Draft, MetadataCoproc, Store};
    use serde_json::json;
    use std::sync::Arc;

    #[tokio::test]
    async fn a_backup_gets_no_settings_if_a_tenant_was_deleted_since_its_start() {
        let (cluster, directory) = (Cluster::start(1).await, tempfile::tempdir().unwrap());
        let (clock, acme) = (Arc::new(ManualClock::new(WallMs(1))), TenantId::new("acme").unwrap());
        let (coproc, feed) = MetadataCoproc::new(DistCoproc::new(cluster.members[0].node.run).0);
        let range = Arc::new(MemRange::new(coproc, clock.clone()).unwrap());
        let store = Store::open(range, feed, NodeId(1), clock, directory.path());
        store.import().await.unwrap();
        let editor = Editor::committing(&store, None);
        // The second deletion changes only the version of its row.
        for deletes in [false, true, true, false] {
            let starts = [false, true].map(|without_quorum| Start::now(store.view(), without_quorum));
            let change = |draft: &mut Draft<'_>| {
                draft.put(Key::new(Table::Tokens, &TenantId::default(), "other"), "{}".to_owned(), None);
                if deletes {
                    begin_deletion(draft, &acme);
                }
                Ok(())
            };
            editor.edit("test", change).await.unwrap();
            assert_eq!(starts.map(|start| start.with_settings(None, |_| Ok(())).is_err()), [deletes; 2]);
        }
    }

    #[tokio::test]
    async fn the_time_of_a_deletion_survives_each_backup_and_restore() {
        let (cluster, acme) = (Cluster::start(1).await, TenantId::new("acme").unwrap());
        let mut saved = Vec::<(Key, String)>::new();
        // The first store deletes the tenant, and each later one is restored from the one before.
        for now in [1000, 5000, 9000] {
            let (clock, directory) = (Arc::new(ManualClock::new(WallMs(now))), tempfile::tempdir().unwrap());
            let (coproc, feed) = MetadataCoproc::new(DistCoproc::new(cluster.members[0].node.run).0);
            let range = Arc::new(MemRange::new(coproc, clock.clone()).unwrap());
            let store = Store::open(range, feed, NodeId(1), clock, directory.path());
            store.import().await.unwrap();
            let change = |draft: &mut Draft<'_>| {
                if now == 1000 {
                    deleted_data::record(draft, &acme, (&[], &Default::default()), 1);
                    draft.put(deletion_of(&acme), REUSED.to_owned(), None);
                }
                for (key, value) in &saved {
                    draft.put(key.clone(), value.clone(), None);
                }
                Ok(())
            };
            Editor::committing(&store, None).edit("test", change).await.unwrap();
            assert!(store.catch_up().await);
            let warns = [500, 2000].map(|backup| is_reused_since(store.view(), "acme", WallMs(backup)));
            assert_eq!(warns, [true, false], "{now}");

            saved.clear();
            let save = |settings: Settings<'_>| {
                for record in settings.extended {
                    let Record::Setting { kind, key, value } = record else { panic!("not a setting") };
                    saved.push((read(kind, &key, &serde_json::from_str(&value).unwrap()).unwrap(), value));
                }
                Ok(())
            };
            Start::now(store.view(), false).with_settings(None, save).unwrap();
            assert!(!saved.iter().any(|(key, _)| crate::metadata::deletion_record::is_record(key)));
        }
    }

    #[test]
    fn a_setting_is_checked_and_gets_the_key_of_its_row() {
        let key = |table, tenant: &'static str, name| Some(Key::new(table, &TenantId::new(tenant).unwrap(), name));
        let bridge = json!({ "tenant": "acme", "remote": { "url": "mqtt://centre" }, "topics": [{ "topic": "a" }] });
        for (kind, text, value, wanted) in [
            (SettingKind::Bridge, "acme\0up", bridge.clone(), key(Table::Bridges, "default", "up")),
            (SettingKind::Bridge, "other\0up", bridge, None),
            (SettingKind::Acl, "", json!("rules"), key(Table::Acl, "default", "")),
            (SettingKind::Acl, "acme\0", json!("rules"), None),
            (SettingKind::Deletion, "acme\0", json!("deleted"), key(Table::Deletions, "acme", "")),
        ] {
            assert_eq!(read(kind, text, &value).ok(), wanted, "{kind:?} {text:?}");
        }
    }
}
