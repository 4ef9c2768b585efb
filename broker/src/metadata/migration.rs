//! Moves the [gossiped](super::gossiped) rows into the tables, once all nodes are upgraded.
//!
//! 1. A node that writes the new log format no longer changes gossiped rows. It keeps merging those of other nodes, and
//!    reports their digest.
//! 2. When all live nodes report the same digest, and include a majority of the voters, the leader has every change
//!    that such a majority has confirmed. It imports its rows.
//! 3. Each node that sees the imported tables reports the changes that they lack, and archives its files.
//!
//! A new cluster takes the same steps without any rows.

use super::Metadata;
use super::gossiped::{Gossiped, Parts};
use crate::cluster::{awaited_nodes, peers_of_lineage};
use base_kv::Role;
use base_types::{NodeId, WallMs};
use management::Condition;
use management::model::{Alarm, EventKind};
use management::words::{count, list};
use metadata_store::{Interim, Key, Row, Scope, Table, Unavailable, View};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Gossip key of the digest of a node's frozen rows.
const KEY: &str = "frozen-settings";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between two checks whether this node has joined a cluster without tables.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a starting node waits for the import, or for the users of other nodes.
const START_WAIT: Duration = Duration::from_secs(5);
const ALARM_AFTER: Duration = Duration::from_secs(30);
/// Maximum number of differing rows that an event names.
const NAMED_MAX: usize = 20;
const ROWS_PER_READ: usize = 1000;

pub(super) struct Migration {
    parts: Arc<Parts>,
    /// `None` once the tables are imported.
    gossiped: Mutex<Option<Arc<Gossiped>>>,
    /// Time since which the import waits, and the reason.
    waiting: Mutex<Option<(Instant, String)>>,
}

impl Migration {
    pub(super) fn open(parts: Parts) -> Self {
        let migration = Self { parts: Arc::new(parts), gossiped: Mutex::default(), waiting: Mutex::default() };
        migration.set(Some(Gossiped::open(&migration.parts)));
        migration
    }

    fn set(&self, gossiped: Option<Arc<Gossiped>>) {
        self.parts.store.set_interim(gossiped.clone().map(|gossiped| gossiped as Arc<dyn Interim>));
        *self.gossiped.lock() = gossiped;
        *self.waiting.lock() = None;
    }

    fn gossiped(&self) -> Option<Arc<Gossiped>> {
        self.gossiped.lock().clone()
    }

    fn wait_because(&self, obstacle: Option<String>) {
        let mut waiting = self.waiting.lock();
        let since = waiting.as_ref().map_or_else(Instant::now, |(since, _)| *since);
        *waiting = obstacle.map(|why| (since, why));
    }

    pub(super) fn alarm(&self) -> Option<Alarm> {
        let (_, why) = self.waiting.lock().clone().filter(|(since, _)| since.elapsed() >= ALARM_AFTER)?;
        Some(Condition::AccessNotMigrated.because(format!("{}: {why}", Condition::AccessNotMigrated.row().text)))
    }
}

impl Metadata {
    /// Returns whether this node was evicted before the import, so that a quorum can't tell it of removed tokens.
    pub(crate) fn misses_gossip(&self) -> bool {
        self.migration.gossiped().is_some_and(|gossiped| gossiped.is_excluded())
    }

    /// Takes the steps of the migration whenever the range has no tables. Never returns.
    pub(super) async fn migrate(&self) {
        loop {
            if let Some(gossiped) = self.migration.gossiped() {
                let stop = CancellationToken::new();
                let refilled = stop.run_until_cancelled(self.keep_interim_complete(&gossiped));
                let imported = async {
                    self.bring_about_import(&gossiped).await;
                    stop.cancel();
                };
                tokio::join!(gossiped.run(&stop), refilled, imported);
                self.retire(gossiped).await;
            }
            // The node may join another cluster, and a recovery may lose the import.
            while !self.view().lacks_tables() {
                sleep(IDLE_POLL_INTERVAL).await;
            }
            self.migration.set(Some(Gossiped::open(&self.migration.parts)));
        }
    }

    /// Gets the rows from the other nodes whenever only those have them: after an earlier import, which has archived
    /// the files, and after this node has joined another cluster. Never returns.
    async fn keep_interim_complete(&self, gossiped: &Gossiped) {
        let lineage = || self.range.id().map(|range| range.lineage);
        loop {
            if self.view().is_interim_retired() {
                let before = lineage();
                gossiped.refill().await;
                if lineage() == before {
                    self.view().resume_interim();
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the tables are imported, or this node has compared its gossiped users with the other nodes.
    pub(super) async fn wait_for_gossiped(&self) {
        let Some(gossiped) = self.migration.gossiped() else { return };
        let imported = async {
            while self.view().head().is_none() {
                sleep(POLL_INTERVAL / 10).await;
            }
        };
        tokio::select! {
            _ = timeout(START_WAIT, imported) => {}
            () = gossiped.users.wait_until_current(), if self.membership.is_some() => gossiped.show_changes(),
        }
        self.refresh();
    }

    /// Returns when the tables are imported.
    async fn bring_about_import(&self, gossiped: &Gossiped) {
        let mut reported = None;
        while self.view().head().is_none() {
            if gossiped.is_frozen() {
                if reported.is_none() {
                    self.store.settle().await;
                }
                gossiped.show_changes();
                let digest = gossiped.digest(self.node.calendar.wall());
                if reported.replace(digest) != Some(digest) {
                    self.report_digest(digest);
                }
                let mut obstacle = self.obstacle(gossiped, digest);
                if obstacle.is_none() && self.range.stats().is_some_and(|replica| replica.role == Role::Leader) {
                    match self.store.import().await {
                        Ok(()) => return,
                        Err(error) => obstacle = Some(error.to_string()),
                    }
                }
                self.migration.wait_because(obstacle);
            } else if let Some(membership) = &self.membership {
                // Only the id finds a node that gossip has forgotten.
                let evicted = membership.status.evicted();
                let name = |node| match (membership.status.name_of(node), evicted.iter().any(|it| it.node == node)) {
                    (name, true) => format!("{name} (evicted, but it still has replicas; add a node to replace it)"),
                    (name, false) => format!("{name} (if it is gone, run `hermod evict {node}` here)"),
                };
                let names: Vec<_> = awaited_nodes(&membership.status).into_iter().map(name).collect();
                let awaited = Some(names).filter(|names| !names.is_empty());
                self.migration.wait_because(awaited.map(|names| format!("the upgrade waits for {}", list(&names))));
            } else {
                let why = "the data of this node still lists other nodes; start it once with clusterConfig, and run \
                           `hermod status` to see which nodes to evict";
                self.migration.wait_because(Some(why.to_owned()));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the reason why the rows with this digest can't be imported yet.
    fn obstacle(&self, gossiped: &Gossiped, digest: u64) -> Option<String> {
        let status = &self.membership.as_ref()?.status;
        let reports = self.reports();
        let others = reports.iter().filter(|(_, report)| *report != Some(digest));
        let names: Vec<String> = others.map(|(node, _)| status.name_of(*node)).collect();
        if !names.is_empty() {
            return Some(format!("this node has other users or settings than {}", list(&names)));
        }
        let has_majority = gossiped.has_majority(|voter| reports.iter().any(|(node, _)| *node == voter));
        (!has_majority).then(|| "this node gets no gossip from a majority of the route store's voters".to_owned())
    }

    /// Returns the digests that the other live nodes of this cluster report.
    fn reports(&self) -> Vec<(NodeId, Option<u64>)> {
        let Some(cluster) = self.migration.parts.cluster() else { return Vec::new() };
        let facts = cluster.facts().borrow().clone();
        let report = |node| serde_json::from_slice(facts.get(node, KEY)?).ok();
        let peers = peers_of_lineage(cluster, self.range.id().map(|range| range.lineage));
        peers.into_iter().map(|node| (node, report(node))).collect()
    }

    fn report_digest(&self, digest: u64) {
        let Some(cluster) = self.migration.parts.cluster() else { return };
        if let Err(error) = cluster.publish(KEY, digest.to_string()) {
            warn!(%error, "this node can't report its users and settings by gossip; restart this node");
        }
    }

    /// Archives the files, after the tables were imported.
    async fn retire(&self, gossiped: Arc<Gossiped>) {
        self.migration.set(None);
        self.migration.parts.cluster().iter().for_each(|cluster| cluster.retract(KEY));
        // From now on, the view won't fall back to the interim rows.
        self.refresh();
        let (parts, node) = (Arc::clone(&self.migration.parts), Arc::clone(&self.node));
        let archived = base_task::critical("archive of settings").spawn_blocking(move || {
            let view = parts.store.view();
            let mut written = interim_changes(view);
            if !written.is_empty() {
                info!(
                    rows = written.len(),
                    "users, tokens and other settings are now in the route store; their files move to archived-settings"
                );
            }
            // A single read, because removals are being committed meanwhile.
            let is_imported = |key: &Key, at: WallMs| {
                let is_current = |row: Row| row.changed >= at;
                view.read_committed(|tables| Ok(tables.was_removed(key)? || tables.get(key)?.is_some_and(is_current)))
            };
            written.retain(|(key, at)| !is_imported(key, *at).unwrap_or(false));
            let committed = |key: &Key| view.read_committed(|tables| tables.get(key));
            for text in differences(&written, &gossiped.removals(), committed) {
                warn!("{text}");
                node.events.record_node(node.calendar.wall(), EventKind::Changed, text);
            }
            view.clear_interim();
            gossiped.archive(&parts)
        });
        if let Ok(Err(error)) = archived.await {
            warn!(%error, "can't archive the old files with users and settings, which are no longer used; check the disk");
        }
    }
}

/// Returns the keys of the interim rows, each with the time of its last change.
fn interim_changes(view: &View) -> Vec<(Key, WallMs)> {
    let mut changes = Vec::new();
    for table in Table::ALL {
        let mut after: Option<Key> = None;
        while let Ok(page) = view.read_interim(|rows| rows.page(&Scope::Table(table), after.as_ref(), ROWS_PER_READ))
            && let Some((last, _)) = page.last()
        {
            after = Some(last.clone());
            changes.extend(page.into_iter().map(|(key, row)| (key, row.changed)));
        }
    }
    changes
}

/// Describes the written and removed rows of this node that the tables lack. `committed` reads a row of the tables.
///
/// Such changes are not repeated: the tables have no record of removals before the import.
fn differences(
    written: &[(Key, WallMs)],
    removed: &[(Key, WallMs)],
    committed: impl Fn(&Key) -> Result<Option<Row>, Unavailable>,
) -> Vec<String> {
    let (mut discarded, mut missing) = (Vec::new(), Vec::new());
    for ((key, at), exists) in written.iter().map(|it| (it, true)).chain(removed.iter().map(|it| (it, false))) {
        match committed(key) {
            // A later edit of an imported user, which `user_row` gives the incarnation 0, does not supersede a removal.
            Ok(Some(row)) if row.changed < *at || !exists && row.created.number == 0 => discarded.push(key),
            Ok(None) if exists => missing.push(key),
            _ => {}
        }
    }
    let name = |key: &&Key| format!("{:?} ({} of {:?})", key.name, key.table.rows_name(), key.tenant.as_str());
    let names = |keys: &[&Key]| keys.iter().take(NAMED_MAX).map(name).collect::<Vec<_>>().join(", ");
    let mut texts = Vec::new();
    if !discarded.is_empty() {
        texts.push(format!(
            "discarded the uncommitted removal or change of {}, such as {}, because the upgrade went on without this \
             node; repeat what is still wanted",
            count(discarded.len() as u64, "setting"),
            names(&discarded)
        ));
    }
    if !missing.is_empty() {
        texts.push(format!(
            "the cluster does not use {} from this node's files, such as {}; they were removed later, or discarded \
             because they were never committed, so add them again if they are needed",
            count(missing.len() as u64, "setting"),
            names(&missing)
        ));
    }
    texts
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::TenantId;
    use metadata_store::Version;

    fn row(created: u64, changed: WallMs) -> Row {
        let created = Version { number: created, node: NodeId(0) };
        Row { version: created, created, changed, until: None, value: String::new() }
    }

    #[test]
    fn a_discarded_removal_is_named_although_the_user_was_edited_later() {
        let bob = [(Key::new(Table::Users, &TenantId::default(), "bob"), WallMs(7))];
        let edited = |_: &Key| Ok(Some(row(0, WallMs(9))));
        assert!(differences(&[], &bob, edited).concat().contains(r#""bob""#));
        assert_eq!(differences(&bob, &[], edited), Vec::<String>::new());
    }

    #[test]
    fn changes_that_the_import_has_missed_are_named() {
        let at = |name: &str, at| (Key::new(Table::Users, &TenantId::default(), name), WallMs(at));
        let tables = [at("same", 5), at("edited", 5), at("revived", 5), at("added-again", 9)];
        let committed = |key: &Key| Ok(tables.iter().find(|(it, _)| it == key).map(|(_, at)| row(at.0, *at)));
        let (written, removed) =
            ([at("same", 5), at("edited", 7), at("added", 7)], [at("revived", 7), at("added-again", 7), at("gone", 7)]);
        let texts = differences(&written, &removed, committed);
        let named = |text: &String| {
            let names = ["same", "edited", "added", "revived", "added-again", "gone"];
            names.into_iter().filter(|name| text.contains(&format!("{name:?}"))).collect::<Vec<_>>()
        };
        assert_eq!(texts.iter().map(named).collect::<Vec<_>>(), [vec!["edited", "revived"], vec!["added"]]);
    }
}
