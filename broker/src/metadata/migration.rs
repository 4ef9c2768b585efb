//! Moves the [gossiped](super::gossiped) rows into the tables, once all nodes are upgraded.
//!
//! 1. A node that writes the new log format no longer changes gossiped rows. It keeps merging those of other nodes, and
//!    reports their digest.
//! 2. When all live nodes report the same digest, and include a majority of the voters, the leader has every change that
//!    such a majority has confirmed. It imports its rows.
//! 3. Each node that sees the imported tables archives its files.
//!
//! A new cluster takes the same steps without any rows.

use super::Metadata;
use super::gossiped::{Gossiped, Parts};
use crate::cluster::peers_of_lineage;
use base_kv::Role;
use base_types::NodeId;
use management::Condition;
use management::model::Alarm;
use management::words::{count, list};
use metadata_store::{Interim, Key, Scope, Table, View};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Gossip key of a node's [`Report`].
const KEY: &str = "frozen-settings";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between two checks whether this node has joined a cluster without tables.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which a starting node waits for the import, or for the users of other nodes.
const START_WAIT: Duration = Duration::from_secs(5);
const ALARM_AFTER: Duration = Duration::from_secs(30);
/// Maximum number of differing rows that a log message names.
const NAMED_MAX: usize = 20;
const ROWS_PER_READ: usize = 1000;

/// State of a node whose gossiped rows are frozen.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    digest: u64,
    is_damaged: bool,
}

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

    pub(super) fn alarm(&self) -> Option<Alarm> {
        let (_, why) = self.waiting.lock().clone().filter(|(since, _)| since.elapsed() >= ALARM_AFTER)?;
        Some(Condition::AccessNotMigrated.because(format!("{}: {why}", Condition::AccessNotMigrated.row().text)))
    }
}

impl Metadata {
    /// Takes the steps of the migration whenever the range has no tables. Never returns.
    pub(super) async fn migrate(&self) {
        loop {
            if let Some(gossiped) = self.migration.gossiped() {
                let stop = CancellationToken::new();
                let imported = async {
                    self.bring_about_import(&gossiped).await;
                    stop.cancel();
                };
                tokio::join!(gossiped.run(&stop), imported);
                self.retire(gossiped).await;
            }
            // The node may join another cluster, and a recovery may lose the import.
            while self.view().read_committed(|_| Ok(())).is_err() || self.view().head().is_some() {
                sleep(IDLE_POLL_INTERVAL).await;
            }
            self.migration.set(Some(Gossiped::open(&self.migration.parts)));
        }
    }

    /// Waits until the tables are imported, or this node has compared its gossiped users with the other nodes.
    pub(super) async fn wait_for_gossiped(&self) {
        let Some(gossiped) = self.migration.gossiped() else { return };
        let imported = async {
            while self.view().head().is_none() && !self.check_damage(&gossiped) {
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
            let is_lost = self.check_damage(gossiped);
            if gossiped.is_frozen() {
                if reported.is_none() {
                    self.store.settle().await;
                }
                gossiped.show_changes();
                let digest = gossiped.digest(self.node.calendar.wall());
                let report = Report { digest, is_damaged: !gossiped.damaged.is_empty() };
                if reported.replace(report) != Some(report) {
                    self.publish_report(report);
                }
                let mut obstacle =
                    if is_lost { Some("a file is damaged".to_owned()) } else { self.obstacle(gossiped, digest) };
                if obstacle.is_none() && self.range.stats().is_some_and(|replica| replica.role == Role::Leader) {
                    match self.store.import().await {
                        Ok(()) => return,
                        Err(error) => obstacle = Some(error.to_string()),
                    }
                }
                let mut waiting = self.migration.waiting.lock();
                let since = waiting.as_ref().map_or_else(Instant::now, |(since, _)| *since);
                *waiting = obstacle.map(|why| (since, why));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the reason why the rows with this digest can't be imported yet.
    fn obstacle(&self, gossiped: &Gossiped, digest: u64) -> Option<String> {
        let status = &self.membership.as_ref()?.status;
        let reports = self.reports();
        let others = reports.iter().filter(|(_, report)| report.is_none_or(|it| it.digest != digest));
        let names: Vec<String> = others.map(|(node, _)| status.name_of(*node)).collect();
        if !names.is_empty() {
            return Some(format!("this node has other users or settings than {}", list(&names)));
        }
        let has_majority = gossiped.has_majority(|voter| reports.iter().any(|(node, _)| *node == voter));
        (!has_majority).then(|| "this node gets no gossip from a majority of the route store's voters".to_owned())
    }

    /// Refuses clients, and returns true, if a file is damaged and no other node can replace its content. Otherwise a
    /// banned client could connect (P8).
    fn check_damage(&self, gossiped: &Gossiped) -> bool {
        let is_damaged = |(_, report): &(NodeId, Option<Report>)| report.is_some_and(|it| it.is_damaged);
        let is_lost = !gossiped.damaged.is_empty() && self.reports().iter().all(is_damaged);
        self.node.conditions.set(Condition::AccessDamaged, is_lost);
        is_lost
    }

    /// Returns the reports of the other live nodes of this cluster.
    fn reports(&self) -> Vec<(NodeId, Option<Report>)> {
        let Some(cluster) = &self.migration.parts.cluster else { return Vec::new() };
        let facts = cluster.facts().borrow().clone();
        let report = |node| serde_json::from_slice(facts.get(node, KEY)?).ok();
        let peers = peers_of_lineage(cluster, self.range.id().map(|range| range.lineage));
        peers.into_iter().map(|node| (node, report(node))).collect()
    }

    fn publish_report(&self, report: Report) {
        let Some(cluster) = &self.migration.parts.cluster else { return };
        if let Err(error) = cluster.publish(KEY, serde_json::to_vec(&report).unwrap_or_default()) {
            warn!(%error, "this node can't report its users and settings by gossip; restart this node");
        }
    }

    /// Archives the files, after the tables were imported.
    async fn retire(&self, gossiped: Arc<Gossiped>) {
        self.migration.set(None);
        self.node.conditions.set(Condition::AccessDamaged, false);
        self.migration.parts.cluster.iter().for_each(|cluster| cluster.retract(KEY));
        // From now on, the view won't fall back to the interim rows.
        self.refresh();
        let parts = Arc::clone(&self.migration.parts);
        let archived = base_task::critical("archive of settings").spawn_blocking(move || {
            log_differences(parts.store.view());
            parts.store.view().clear_interim();
            gossiped.archive(&parts)
        });
        if let Ok(Err(error)) = archived.await {
            warn!(%error, "can't archive the old files with users and settings, which are no longer used; check the disk");
        }
    }
}

/// Logs the interim rows that the tables lack. They were removed while this node was down, or never confirmed.
fn log_differences(view: &View) {
    let (mut rows, mut differing) = (0, Vec::new());
    for table in Table::ALL {
        let mut after: Option<Key> = None;
        while let Ok(page) = view.read_interim(|rows| rows.page(&Scope::Table(table), after.as_ref(), ROWS_PER_READ))
            && let Some((last, _)) = page.last()
        {
            after = Some(last.clone());
            rows += page.len() as u64;
            for (key, row) in page {
                let imported = view.read_committed(|tables| tables.get(&key));
                if imported.is_ok_and(|imported| imported.is_none_or(|imported| imported.changed < row.changed)) {
                    differing.push(key);
                }
            }
        }
    }
    if rows > 0 {
        info!(
            rows,
            "users, tokens and other settings are now in the route store; their files move to archived-settings"
        );
    }
    if !differing.is_empty() {
        let name = |key: &Key| format!("{:?} ({} of {:?})", key.name, key.table.rows_name(), key.tenant.as_str());
        let names: Vec<String> = differing.iter().take(NAMED_MAX).map(name).collect();
        warn!(
            "the cluster does not use {} from this node's files, such as {}; they were removed or never confirmed, so \
             add them again if they are needed",
            count(differing.len() as u64, "setting"),
            names.join(", ")
        );
    }
}
