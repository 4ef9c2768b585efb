//! Names the changes that a recovery has undone, by comparing this node's archives with the current rows.

use super::deletion_record::is_record;
use super::enabled::{ENABLED, disables};
use super::{CHECK_INTERVAL, Metadata, STORE};
use base_kv_api::recovery::{Archive, Fork};
use base_kv_api::{KvError, ReplicaId};
use base_types::TenantId;
use management::model::EventKind;
use metadata_store::{Key, Table, Tables, Undone};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::time::sleep;
use tracing::{debug, warn};

/// Maximum number of names for each kind of change.
const NAMED_MAX: usize = 100;

/// Returns the name of a row for operators, without its table.
pub(crate) fn name_of(Key { tenant, name, .. }: &Key) -> String {
    if *tenant == TenantId::default() {
        format!("{name:?}")
    } else {
        format!("{name:?} of tenant {:?}", tenant.as_str())
    }
}

/// Number and first names of the undone changes, by kind.
#[derive(Default)]
struct Findings(BTreeMap<String, (usize, Vec<String>)>);

impl Findings {
    fn add(&mut self, Undone { key, archived, current }: &Undone) {
        let rows = key.table.rows_name();
        let (kind, name) = match (key.table, archived.as_deref(), current) {
            // Sorts first: until this is repeated, a later tenant with the name would get the deleted one's data.
            (Table::Deletions, Some(_), _) if is_record(key) => {
                ("deleted tenants that are back (delete them first)".to_owned(), format!("{:?}", key.tenant.as_str()))
            }
            (Table::Deletions, ..) => return,
            (Table::Settings, Some(value), _) if key.name == ENABLED && disables(value) => {
                ("re-enabled tenants".to_owned(), format!("{:?}", key.tenant.as_str()))
            }
            (_, None, _) => (format!("revived {rows}"), name_of(key)),
            (_, Some(_), None) => (format!("lost {rows}"), name_of(key)),
            (_, Some(_), Some(_)) => (format!("reverted {rows}"), name_of(key)),
        };
        let (count, names) = self.0.entry(kind).or_default();
        *count += 1;
        names.extend((*count <= NAMED_MAX).then_some(name));
    }

    fn lines(&self) -> Vec<String> {
        let line = |(kind, (count, names)): (&String, &(usize, Vec<String>))| match count - names.len() {
            0 => format!("{kind}: {}", names.join(", ")),
            more => format!("{kind}: {} and {more} more", names.join(", ")),
        };
        self.0.iter().map(line).collect()
    }
}

impl Metadata {
    /// Compares each archive once after each start, so that an interruption loses no report. Never returns.
    pub(super) async fn compare_archives(&self) {
        let mut compared = BTreeSet::new();
        loop {
            sleep(CHECK_INTERVAL).await;
            if self.host.archived(STORE).is_some_and(|archived| !archived.is_subset(&compared)) {
                self.compare_new(&mut compared).await;
            }
        }
    }

    async fn compare_new(&self, compared: &mut BTreeSet<ReplicaId>) {
        let Ok(archives) = self.host.archives().await else { return };
        if !self.store.catch_up().await {
            return;
        }
        let Some(range) = self.range.id().filter(|_| self.view().head().is_some()) else { return };
        for archive in archives.iter().filter(|archive| archive.store == STORE) {
            let is_fork = archive.range.lineage == range.lineage && archive.range != range;
            if !compared.contains(&archive.replica) && is_fork && archive.fork != Fork::At(archive.last) {
                let lines = self.compare(archive).await;
                // The epoch of the range shows no trace of an undone recovery, so only this node can raise the alarm.
                let needs_alarm = !lines.is_empty() && archive.range.succeeds(&range);
                if needs_alarm && let Err(error) = self.assess_undone(archive.range).await {
                    debug!(%error, "can't record yet that an undone recovery has lost changes");
                    continue;
                }
                self.report_undone(archive.replica, &lines);
            }
            compared.insert(archive.replica);
        }
    }

    /// Returns a line for each kind of change that only the archive has.
    async fn compare(&self, archive: &Archive) -> Vec<String> {
        let (findings, name) = (Arc::new(Mutex::new(Findings::default())), archive.replica);
        let (filled, view, now) = (Arc::clone(&findings), Arc::clone(self.view()), self.node.calendar.wall());
        let read = self.host.read_archive(name, move |keys| {
            let compared = view.undone(Tables(keys), now, &mut |undone| filled.lock().add(&undone));
            compared.map_err(|error| KvError { doing: "compare an archive", cause: error.to_string() })
        });
        if let Err(error) = read.await {
            warn!(archive = %name, %error, "can't tell which changes a recovery has undone; restart this node to try again");
        }
        findings.lock().lines()
    }

    fn report_undone(&self, name: ReplicaId, lines: &[String]) {
        for line in lines {
            let text = format!("a recovery has undone changes that archive {name} has, so repeat them; {line}");
            warn!("{text}");
            self.node.events.record_node(self.node.calendar.wall(), EventKind::HistoryGaveWay, text);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_revived_users_do_not_hide_a_lost_ban_or_a_tenant() {
        let (mut findings, acme) = (Findings::default(), TenantId::new("acme").unwrap());
        let mut add = |table, name: &str, archived: Option<&str>, current: Option<&str>| {
            let (archived, current) = (archived.map(str::to_owned), current.map(str::to_owned));
            findings.add(&Undone { key: Key::new(table, &acme, name), archived, current });
        };
        (0..NAMED_MAX + 2).for_each(|number| add(Table::Users, &number.to_string(), None, Some("{}")));
        add(Table::Bans, "client/a", Some("{}"), None);
        add(Table::Settings, "Enabled", Some("\"false\""), None);
        let lines = findings.lines();
        assert_eq!(lines[..2], [r#"lost bans: "client/a" of tenant "acme""#, r#"re-enabled tenants: "acme""#]);
        assert!(lines[2].starts_with("revived users: \"0\"") && lines[2].ends_with(" and 2 more"), "{lines:?}");
    }

    #[test]
    fn a_tenant_is_named_as_re_enabled_however_false_was_spelled() {
        for (typed, is_named) in [("False", true), (" FALSE ", true), ("True", false), ("no", true)] {
            let (mut findings, key) = (Findings::default(), Key::new(Table::Settings, &TenantId::default(), ENABLED));
            findings.add(&Undone { key, archived: Some(format!("{typed:?}")), current: None });
            assert_eq!(findings.lines()[0].starts_with("re-enabled tenants"), is_named, "{typed}");
        }
    }
}
