//! Runs the tables with users, API tokens, bans, tenant settings and bridges on this node
//! (`docs/decisions/metadata.md`). The crate `metadata-store` has the tables; this module connects them to gossip, to
//! the node's conditions, and to the files of earlier releases.

mod damage;
pub(crate) mod deletion_record;
pub(crate) mod enabled;
mod gossiped;
pub(crate) mod losses;
mod migration;
mod missed;
mod pending;
pub(crate) mod released;
pub(crate) mod undone;
pub(crate) mod users;

pub(crate) use damage::{FileError, check_files};

use crate::cluster::Membership;
use base_cluster::Cluster;
use base_kv::{Host, Range};
use base_rpc::Mesh;
use base_task::service;
use bytes::Bytes;
use hermod_data_path::delivery::node::Node;
use management::Condition;
use management::model::Alarm;
use metadata_store::{Feed, Store, View};
use migration::Migration;
use mqtt_auth::ClusterUsers;
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Store whose range has the tables.
pub(crate) const STORE: &str = "dist";
/// Interval between two checks whether this node has to catch up, or has changes to commit.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum time for which a change waits for the check of the connected clients.
const ENFORCE_WAIT: Duration = Duration::from_secs(3);
/// Pause before the next attempt to catch up.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Returns what the other nodes have gossiped under a key, including those that are down.
fn shared_by_others(cluster: &Cluster, key: &str) -> Vec<Bytes> {
    let facts = cluster.facts().borrow().clone();
    let others = facts.iter().filter(|facts| facts.run().node != cluster.me().node);
    others.filter_map(|facts| facts.get(key).cloned()).collect()
}

/// The tables on this node.
pub(crate) struct Metadata {
    pub(crate) store: Arc<Store>,
    node: Arc<Node>,
    host: Arc<Host>,
    range: Range,
    membership: Option<Arc<Membership>>,
    migration: Migration,
    rechecks: users::Rechecks,
    /// Notified when the view has become unavailable, or has missed a change.
    fell_behind: Notify,
    /// Number of times that this node has failed to get a committed change since it last caught up.
    missed: Mutex<u64>,
    /// Whether the first attempt to catch up has ended.
    has_tried: watch::Sender<bool>,
}

/// Components of this node that [`Metadata::start`] needs.
pub(crate) struct Parts<'a> {
    pub(crate) node: &'a Arc<Node>,
    pub(crate) host: &'a Arc<Host>,
    /// Range that has the tables.
    pub(crate) range: Range,
    pub(crate) feed: Feed,
    pub(crate) mesh: &'a Arc<dyn Mesh>,
    pub(crate) membership: Option<&'a Arc<Membership>>,
    pub(crate) data_dir: &'a Path,
    pub(crate) users: ClusterUsers,
}

impl Metadata {
    /// Puts the rows on this node's disk into force, and keeps them up to date until `stop`.
    pub(crate) fn start(parts: Parts<'_>, stop: &CancellationToken) -> Arc<Self> {
        let Parts { node, host, range, feed, mesh, membership, data_dir, users } = parts;
        let clock = Arc::clone(&node.calendar);
        let watched = feed.clone();
        node.check_access_with(move || watched.is_settled());
        let store = Arc::new(Store::open(Arc::new(range.clone()), feed, node.run.node, clock, data_dir));
        let migration = Migration::open(gossiped::Parts {
            store: Arc::clone(&store),
            host: Arc::clone(host),
            mesh: Arc::clone(mesh),
            status: membership.map(|membership| Arc::clone(&membership.status)),
            data_dir: data_dir.to_owned(),
        });
        let rechecks = users::serve(users, store.view(), node, stop);
        let view = Arc::downgrade(store.view());
        node.refresh_access_with(move || view.upgrade().is_some_and(|view| view.refresh().is_ok()));
        let informed = Arc::clone(node);
        store.view().watch_head(move |changes| informed.set_access_changes(changes));
        let metadata = Arc::new(Self {
            store,
            node: Arc::clone(node),
            host: Arc::clone(host),
            range,
            membership: membership.cloned(),
            migration,
            rechecks,
            fell_behind: Notify::new(),
            missed: Mutex::new(0),
            has_tried: watch::Sender::default(),
        });
        metadata.refresh();
        let (own, stopped) = (Arc::clone(&metadata), stop.clone());
        service("metadata", stop, async move {
            let tasks = async {
                tokio::join!(
                    own.follow(),
                    own.keep_up(),
                    own.share_pending(),
                    own.look_for_missed(),
                    own.migrate(),
                    own.assess_recoveries(),
                    own.compare_archives()
                )
            };
            stopped.run_until_cancelled(Box::pin(tasks)).await;
        });
        metadata
    }

    /// Returns the rows that are in force.
    pub(crate) fn view(&self) -> &Arc<View> {
        self.store.view()
    }

    /// Waits until this node has caught up after its start, or has failed to for some seconds. Until then, its replica
    /// may still have tokens that were removed while the node was down.
    pub(crate) async fn wait_for_first_attempt(&self) {
        // The sender lives as long as `self`.
        drop(self.has_tried.subscribe().wait_for(|has_tried| *has_tried).await);
    }

    /// Waits until this node has all changes that were made while it was down. Call it once the range has a leader.
    pub(crate) async fn wait_until_current(&self) {
        while !self.store.catch_up().await {
            sleep(RETRY_DELAY).await;
        }
        self.refresh();
        self.has_tried.send_replace(true);
        self.wait_for_gossiped().await;
    }

    /// Waits until the rows in force apply to the connected clients too, or until `ENFORCE_WAIT` has passed.
    pub(crate) async fn wait_until_enforced(&self) {
        let enforced = async {
            self.rechecks.wait().await;
            // The other tables send their checks at once.
            self.node.shards_have_delivered().await;
        };
        if timeout(ENFORCE_WAIT, enforced).await.is_err() {
            warn!(
                "this node is still checking its connected clients {ENFORCE_WAIT:?} after a change, so some keep their \
                 old access for now; check its CPU load"
            );
        }
    }

    /// Returns the alarms that are not conditions of the node.
    pub(crate) fn alarms(&self) -> impl Iterator<Item = Alarm> {
        self.pending_alarm().into_iter().chain(self.migration.alarm()).chain(self.loss_alarm())
    }

    /// Puts the latest changes into force, and returns whether the rows are available.
    fn refresh(&self) -> bool {
        let is_available = self.view().refresh().is_ok();
        // The lock keeps a concurrent call from setting an older value last.
        let missed = self.missed.lock();
        // A node that is starting refuses clients anyway.
        let is_stale = !is_available || *missed > 0;
        self.node.conditions.set(Condition::AccessUnknown, is_stale && !self.node.conditions.has(Condition::Starting));
        is_available
    }

    async fn follow(&self) {
        loop {
            if self.refresh() {
                self.view().changed().await;
            } else {
                self.fell_behind.notify_one();
                drop(timeout(RETRY_DELAY, self.view().changed()).await);
            }
        }
    }

    /// Catches up with the leader whenever this node may be behind, or its quorum matters for pending changes. Commits
    /// pending changes.
    async fn keep_up(&self) {
        let (mut queue, mut is_behind) = (self.store.queue(), true);
        loop {
            let has_pending = !queue.borrow_and_update().changes().is_empty() || !self.store.pending().is_empty();
            let may_lack_quorum = !self.store.has_quorum() || self.range.stats().is_none_or(|it| it.unready.is_some());
            let missed = *self.missed.lock();
            if is_behind || has_pending || may_lack_quorum || missed > 0 {
                let is_current = self.store.catch_up().await;
                if is_current && missed > 0 {
                    *self.missed.lock() -= missed;
                    self.refresh();
                }
                if is_current && has_pending {
                    self.commit_pending().await;
                }
                self.has_tried.send_if_modified(|has_tried| !std::mem::replace(has_tried, true));
            }
            is_behind = tokio::select! {
                () = self.fell_behind.notified() => true,
                _ = queue.changed() => false,
                () = sleep(CHECK_INTERVAL) => false,
            };
        }
    }
}
