//! The rows as releases up to 0.3.0 replicate them: in files, by gossip, and the last write wins.
//!
//! They are the interim rows of the view until the tables are imported. So a cluster with older nodes works as before,
//! and can be rolled back.

use super::STORE;
use super::enabled::{ENABLED, disables};
use super::released::{expiry_of, key_of, text_of};
use crate::cluster::shared_settings::{self, Entries, Expected};
use crate::cluster::shared_users::{self, Directory, UserChange};
use crate::cluster::{AgreeError, SharedSettings, SharedUsers, Status, archive_file};
use async_trait::async_trait;
use base_cluster::Cluster;
use base_kv::{Host, ReplicaId};
use base_rpc::Mesh;
use base_types::{NodeId, WallMs};
use futures_util::future::{join, join_all, select_all};
use management::words::list;
use metadata_store::{
    Confirmers, Interim, InterimError, InterimWrite, Key, LOG_FORMAT, Row, Store, Table, Version, View,
};
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// The tables besides the users, each with its name in gossip and the number of rows that older releases accept.
const SETTINGS: [(Table, &str, usize); 4] = [
    (Table::Tokens, "tokens", 200),
    (Table::Bans, "bans", 4000),
    (Table::Settings, "tenants", 10_000),
    (Table::Bridges, "bridges", 256),
];
/// Maximum number of users in one call to another node.
const USERS_PER_CALL: usize = 1000;
/// Time for which a change tries to fetch the rows of a majority, and the pause between two attempts.
const CATCH_UP_WAIT: Duration = Duration::from_secs(5);
const CATCH_UP_PAUSE: Duration = Duration::from_millis(100);

/// Components of this node that [`Gossiped::open`] needs.
pub(super) struct Parts {
    pub(super) store: Arc<Store>,
    pub(super) host: Arc<Host>,
    pub(super) mesh: Arc<dyn Mesh>,
    /// `None` on a node without a cluster.
    pub(super) status: Option<Arc<Status>>,
    pub(super) data_dir: PathBuf,
}

impl Parts {
    pub(super) fn cluster(&self) -> Option<&Cluster> {
        self.status.as_ref().map(|status| &status.cluster)
    }
}

pub(super) struct Gossiped {
    settings: [(Table, Arc<SharedSettings>); SETTINGS.len()],
    pub(super) users: Arc<SharedUsers>,
    view: Arc<View>,
    host: Arc<Host>,
    /// `None` on a node without a cluster.
    status: Option<Arc<Status>>,
    /// The settings and users that the view has.
    shown: Mutex<([Arc<Entries>; SETTINGS.len()], Directory)>,
}

impl Gossiped {
    /// Reads the files, and shows their rows in the view.
    pub(super) fn open(parts @ Parts { store, host, mesh, status, data_dir }: &Parts) -> Arc<Self> {
        let cluster = parts.cluster().cloned();
        let open = |name, max| SharedSettings::open(name, max, data_dir, mesh.me().node, cluster.clone());
        let gossiped = Arc::new(Self {
            settings: SETTINGS.map(|(table, name, max)| (table, open(name, max))),
            users: SharedUsers::open(data_dir, Arc::clone(mesh), cluster.clone()),
            view: Arc::clone(store.view()),
            host: Arc::clone(host),
            status: status.clone(),
            shown: Mutex::default(),
        });
        gossiped.show_changes();
        gossiped
    }

    /// Exchanges changes with the other nodes, until `stop`. Afterwards, nothing writes the files.
    pub(super) async fn run(&self, stop: &CancellationToken) {
        let settings = join_all(self.settings.iter().map(|(_, settings)| Arc::clone(settings).run(stop.clone())));
        let show = async {
            let (mut settings, mut users) = (self.settings.each_ref().map(|(_, it)| it.entries()), self.users.users());
            loop {
                self.show_changes();
                tokio::select! {
                    _ = select_all(settings.iter_mut().map(|entries| Box::pin(entries.changed()))) => {}
                    _ = users.changed() => {}
                }
            }
        };
        join(join(settings, Arc::clone(&self.users).run(stop.clone())), stop.run_until_cancelled(show)).await;
    }

    /// Waits, while [`Self::run`] runs, until the view has the rows of a majority of the voters. For some seconds, it
    /// waits for all live members too: just after a merge, a majority may consist of new nodes without any rows.
    pub(super) async fn refill(&self) {
        let until = Instant::now() + CATCH_UP_WAIT;
        loop {
            let answered = self.fetch_rows().await;
            let has_all = self.members_without(|node| answered.contains(&node) || !self.is_live(node)).is_empty();
            if self.has_majority(|node| answered.contains(&node)) && (has_all || Instant::now() >= until) {
                return;
            }
            sleep(CATCH_UP_PAUSE).await;
        }
    }

    /// Passes the rows of the other live nodes of this cluster to the view. Returns the nodes that have answered.
    async fn fetch_rows(&self) -> BTreeSet<NodeId> {
        let Some(status) = &self.status else { return BTreeSet::new() };
        let fetch = async |node| status.cluster.fetch_facts(&*status.rpc, node).await.then_some(node);
        let nodes = join_all(self.users.fetch_from_all().await.into_iter().map(fetch)).await;
        join_all(self.settings.iter().map(|(_, settings)| settings.catch_up())).await;
        self.show_changes();
        nodes.into_iter().flatten().collect()
    }

    /// Passes all changes so far to the view.
    pub(super) fn show_changes(&self) {
        let mut rows = Vec::new();
        let (settings_shown, users_shown) = &mut *self.shown.lock();
        for ((table, settings), shown) in self.settings.iter().zip(settings_shown) {
            let now = Arc::clone(&settings.entries().borrow());
            if Arc::ptr_eq(&now, shown) {
                continue;
            }
            let written = now.iter().filter(|(key, entry)| shown.get(*key) != Some(entry));
            rows.extend(
                written.filter_map(|(key, entry)| Some((key_of(*table, key)?, row(&entry.value, entry.version)))),
            );
            let gone = shown.keys().filter(|key| !now.contains_key(*key));
            rows.extend(gone.filter_map(|key| Some((key_of(*table, key)?, None))));
            *shown = now;
        }
        let users = self.users.users().borrow().clone();
        for UserChange { name, version: (at, node), account } in users.changes_since(users_shown) {
            let row = user_row(&account.unwrap_or_default(), (at, NodeId(node)));
            rows.extend(key_of(Table::Users, &name).map(|key| (key, row)));
        }
        *users_shown = users;
        self.view.set_interim(&rows);
    }

    /// Returns a number that is the same on nodes that show the same rows. Nodes drop expired rows at different times,
    /// so these don't count.
    pub(super) fn digest(&self, now: WallMs) -> u64 {
        let (settings, users) = &*self.shown.lock();
        let entries = settings.iter().flat_map(|entries| entries.values());
        let valid = entries.filter(|it| !it.value.is_null() && expiry_of(&it.value).is_none_or(|until| until > now));
        let versions = valid.map(|entry| entry.version.0.wrapping_mul(entry.version.1.0 | 1));
        versions.chain(users.digests()).fold(0, u64::wrapping_add)
    }

    /// Returns the removed rows, each with the time of its removal.
    pub(super) fn removals(&self) -> Vec<(Key, WallMs)> {
        let (settings, users) = self.shown.lock().clone();
        let mut removals = Vec::new();
        for ((table, _), entries) in self.settings.iter().zip(&settings) {
            let removed = entries.iter().filter(|(_, entry)| entry.value.is_null());
            removals.extend(removed.filter_map(|(key, entry)| Some((key_of(*table, key)?, WallMs(entry.version.0)))));
        }
        let removed = users.changes_since(&Directory::default()).into_iter().filter(|user| user.account.is_none());
        removals.extend(removed.filter_map(|user| Some((key_of(Table::Users, &user.name)?, WallMs(user.version.0)))));
        removals
    }

    /// Stops sharing the rows, and moves their files to the archive. Blocks.
    pub(super) fn archive(&self, parts: &Parts) -> io::Result<()> {
        let (cluster, data_dir) = (parts.cluster(), &parts.data_dir);
        let has_users = !self.users.users().borrow().is_empty();
        self.users.forget();
        let mut files = vec![(shared_users::KEY, data_dir.join(shared_users::FOLDER), has_users)];
        for ((_, name, _), (_, settings)) in SETTINGS.iter().zip(&self.settings) {
            files.push((name, shared_settings::file(name, data_dir), !settings.entries().borrow().is_empty()));
        }
        cluster.iter().for_each(|cluster| files.iter().for_each(|(name, ..)| cluster.retract(name)));
        files.iter().filter(|(_, path, _)| path.exists()).try_for_each(|(_, path, has_rows)| match has_rows {
            true => archive_file(path).map(drop),
            false if path.is_dir() => std::fs::remove_dir_all(path),
            false => std::fs::remove_file(path),
        })
    }

    /// Returns whether this node and those that `agrees` accepts are a majority of the route store's voters. Both a
    /// write and the import need one, so some node takes part in both.
    pub(super) fn has_majority(&self, agrees: impl Fn(NodeId) -> bool) -> bool {
        self.status.is_none()
            || self.host.replicas(STORE).iter().any(|own| is_majority(&own.voters, own.replica, &agrees))
    }

    /// Returns the names of the route store's other members, and of the absent nodes without a replica, that `agrees`
    /// rejects. An evicted node needs gossip to rejoin.
    fn members_without(&self, agrees: impl Fn(NodeId) -> bool) -> Vec<String> {
        let Some(status) = &self.status else { return Vec::new() };
        let (me, evicted) = (status.cluster.me().node, status.evicted());
        let replicas = self.host.replicas(STORE);
        let members = replicas.iter().flat_map(|own| own.voters.values().chain(own.learners.values()).copied());
        let (known, gossiped) = (status.known_nodes.all(), status.cluster.members().borrow().clone());
        let is_away = |node: &NodeId| !self.is_live(*node) && !status.known_nodes.is_gone(*node, &gossiped);
        let members = members.chain(known.keys().copied().filter(is_away));
        let serves = |node: NodeId| self.is_live(node) || evicted.iter().all(|gone| gone.node != node);
        let missing: BTreeSet<_> = members.filter(|node| *node != me && serves(*node) && !agrees(*node)).collect();
        missing.into_iter().map(|node| status.name_of(node)).collect()
    }

    /// Returns whether this node was evicted. It gets no gossip then, and changes are committed without it.
    pub(super) fn is_excluded(&self) -> bool {
        self.status.as_ref().is_some_and(|status| !self.is_live(status.cluster.me().node))
    }

    fn is_live(&self, node: NodeId) -> bool {
        let Some(status) = &self.status else { return false };
        let members = status.cluster.members().borrow().clone();
        members.get(node).is_some_and(|member| member.state.is_live())
    }

    /// Returns, for each part of the change, the nodes that have confirmed it.
    async fn write_all(&self, rows: &[InterimWrite]) -> Result<Vec<BTreeSet<NodeId>>, AgreeError> {
        let of = |table: Table| -> (Vec<(String, Value)>, Expected) {
            let split = |InterimWrite { key, replaces, value }: &InterimWrite| {
                let value = value.as_ref().and_then(|it| serde_json::from_str(it).ok()).unwrap_or_default();
                ((text_of(key), value), (text_of(key), replaces.map(|it| (it.number, it.node))))
            };
            rows.iter().filter(|row| row.key.table == table).map(split).unzip()
        };
        let (mut confirmed, mut failure) = (Vec::new(), None);
        let mut record = |written: Result<BTreeSet<NodeId>, AgreeError>| match written {
            // A part that is in force but not confirmed must not keep the others from being written.
            Err(error @ (AgreeError::Unconfirmed(_) | AgreeError::Write { .. })) => {
                failure = Some(error);
                Ok(())
            }
            Err(AgreeError::Outdated) if failure.is_some() || !confirmed.is_empty() => Err(AgreeError::Conflict),
            written => written.map(|nodes| confirmed.push(nodes)),
        };
        for (table, settings) in &self.settings {
            let (changed, expected) = of(*table);
            if !changed.is_empty() {
                record(settings.set_all(changed, &expected).await)?;
            }
        }
        let (users, expected) = of(Table::Users);
        for some in users.chunks(USERS_PER_CALL) {
            record(self.users.change(some, &expected).await)?;
        }
        failure.map_or(Ok(confirmed), Err)
    }
}

#[async_trait]
impl Interim for Gossiped {
    fn is_frozen(&self) -> bool {
        self.host.log_format().writes() >= LOG_FORMAT
    }

    async fn catch_up(&self) -> bool {
        let until = Instant::now() + CATCH_UP_WAIT;
        while !self.is_excluded() && Instant::now() < until {
            let answered = self.fetch_rows().await;
            if self.has_majority(|node| answered.contains(&node)) {
                return true;
            }
            sleep(CATCH_UP_PAUSE).await;
        }
        false
    }

    fn can_confirm(&self, rows: &[InterimWrite], by: Confirmers) -> bool {
        let is_live = |node| self.is_live(node);
        self.has_majority(is_live) && (!needs_all(rows, by) || self.members_without(is_live).is_empty())
    }

    /// Older releases don't record the deletions of tenants, so these are left out.
    async fn write(&self, rows: Vec<InterimWrite>, by: Confirmers) -> Result<(), InterimError> {
        if rows.iter().any(|row| row.key.table == Table::Acl) {
            let why = "a node of the cluster may run a release without ACL rules for the cluster; upgrade all nodes";
            return Err(InterimError::Refused(why.to_owned()));
        }
        let written = self.write_all(&rows).await;
        self.show_changes();
        let confirmed = written.map_err(|error| match error {
            AgreeError::Outdated => InterimError::Outdated,
            AgreeError::TooLarge(_) | AgreeError::Conflict => InterimError::Refused(error.to_string()),
            AgreeError::Write { .. } | AgreeError::Unconfirmed(_) => InterimError::Incomplete(error.to_string()),
        })?;
        let has_confirmed = |node| self.is_live(node) && confirmed.iter().all(|nodes| nodes.contains(&node));
        if !self.has_majority(has_confirmed) {
            let why = "no majority of the route store's voters has confirmed the change";
            return Err(InterimError::Incomplete(why.to_owned()));
        }
        let missing = self.members_without(has_confirmed);
        if !needs_all(&rows, by) || missing.is_empty() {
            return Ok(());
        }
        Err(InterimError::Incomplete(format!(
            "until the upgrade is complete, all nodes must confirm this change, and {} may still grant the old access",
            list(&missing)
        )))
    }
}

/// Returns whether all members have to confirm a write. The row that disables a tenant may be a mere addition.
fn needs_all(rows: &[InterimWrite], by: Confirmers) -> bool {
    let disables_tenant = |InterimWrite { key, value, .. }: &InterimWrite| {
        key.table == Table::Settings && key.name == ENABLED && value.as_deref().is_some_and(disables)
    };
    by == Confirmers::All || rows.iter().any(disables_tenant)
}

/// Returns whether the replica `own` and those on the nodes that `agrees` accepts are a majority of `voters`.
fn is_majority(voters: &BTreeMap<ReplicaId, NodeId>, own: ReplicaId, agrees: impl Fn(NodeId) -> bool) -> bool {
    voters.iter().filter(|(replica, node)| **replica == own || agrees(**node)).count() > voters.len() / 2
}

/// Returns the row with this value, or `None` if the value is null.
fn row(value: &Value, (number, node): (u64, NodeId)) -> Option<Row> {
    let (version, changed, until) = (Version { number, node }, WallMs(number), expiry_of(value));
    (!value.is_null()).then(|| Row { version, created: version, changed, until, value: value.to_string() })
}

/// Like [`row`], for a user. Gossip doesn't tell an edit from an addition, so all its users count as added before the
/// first transaction. Each thus has one incarnation until it is removed from the imported tables.
pub(super) fn user_row(account: &Value, version: (u64, NodeId)) -> Option<Row> {
    row(account, version).map(|row| Row { created: Version { number: 0, node: NodeId(0) }, ..row })
}

/// Returns the gossip keys of the [`SETTINGS`], which are also the names of their files.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    SETTINGS.into_iter().map(|(_, name, _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_voters_count_for_a_majority() {
        let suffice = |voters: u64, own: u64, others: &[u64]| {
            let voters = (1..=voters).map(|node| (ReplicaId::from(node), NodeId(node))).collect();
            is_majority(&voters, ReplicaId::from(own), |node| others.contains(&node.0))
        };
        assert!(suffice(1, 1, &[]) && suffice(3, 1, &[3]) && suffice(3, 4, &[1, 2]));
        assert!(!suffice(3, 1, &[]) && !suffice(3, 1, &[1, 4, 5]) && !suffice(3, 4, &[1]));
        assert!(!suffice(4, 1, &[2]) && !suffice(0, 1, &[2]));
    }
}
