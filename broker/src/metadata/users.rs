//! Lets authentication read the users from the tables.

use base_kv_api::KvError;
use base_task::service;
use base_types::TenantId;
use hermod_data_path::delivery::node::Node;
use metadata_store::{Key, Scope, Table, Tables, Touched, View};
use mqtt_auth::{ClusterUsers, UserSource, UsersUnavailable};
use ring::digest::{SHA256, digest};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// Maximum pause between two checks of all clients.
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// The pause is this many times as long as the check before it, so that frequent changes leave time for messages.
const PAUSE_FACTOR: u32 = 4;

/// Numbers of the changes to users that affect connected clients.
#[derive(Clone, Default)]
pub(super) struct Rechecks {
    requested: watch::Sender<u64>,
    done: watch::Sender<u64>,
}

impl Rechecks {
    /// Waits until the connected clients have been checked against all changes that the view has reported.
    pub(super) async fn wait(&self) {
        let requested = *self.requested.borrow();
        // The sender lives as long as `self`.
        drop(self.done.subscribe().wait_for(|done| *done >= requested).await);
    }

    async fn run(&self, node: &Node) {
        let mut requests = self.requested.subscribe();
        while let Ok(requested) = requests.wait_for(|requested| *requested > *self.done.borrow()).await.map(|it| *it) {
            let began = Instant::now();
            node.recheck_access();
            node.shards_have_delivered().await;
            self.done.send_replace(requested);
            sleep((began.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX)).await;
        }
    }
}

/// Connects `users` to the view, and applies their changes to connected clients until `stop`.
pub(super) fn serve(users: ClusterUsers, view: &Arc<View>, node: &Arc<Node>, stop: &CancellationToken) -> Rechecks {
    users.read_from(Source(Arc::downgrade(view)));
    let rechecks = Rechecks::default();
    let requested = rechecks.requested.clone();
    view.watch_users(move |touched| {
        let only: Option<Vec<_>> = match touched {
            Touched::Keys(keys) => Some(keys.iter().map(|key| (key.tenant.clone(), key.name.clone())).collect()),
            Touched::All => None,
        };
        if users.changed(only.as_deref()) {
            requested.send_modify(|number| *number += 1);
        }
    });
    let (own, node, stopped) = (rechecks.clone(), Arc::clone(node), stop.clone());
    service("changed users", stop, async move {
        stopped.run_until_cancelled(own.run(&node)).await;
    });
    rechecks
}

/// Returns a number that tells apart the users whom one transaction has added. It is stored in wills, so it must be the
/// same in all releases.
fn salt(name: &str) -> u64 {
    digest(&SHA256, name.as_bytes()).as_ref().iter().take(6).fold(0, |salt, byte| salt << 8 | u64::from(*byte))
}

/// See [`UserSource::incarnation`].
pub(crate) fn incarnation(tables: Tables<'_>, tenant: &TenantId, name: &str) -> Result<Option<u64>, KvError> {
    Ok(tables.get(&Key::new(Table::Users, tenant, name))?.map(|row| row.created.number ^ salt(name)))
}

struct Source(Weak<View>);

impl Source {
    fn read<T>(&self, with: impl FnOnce(Tables<'_>) -> Result<T, KvError>) -> Result<T, UsersUnavailable> {
        self.0.upgrade().and_then(|view| view.read(with).ok()).ok_or(UsersUnavailable)
    }
}

impl UserSource for Source {
    fn get(&self, tenant: &TenantId, name: &str) -> Result<Option<String>, UsersUnavailable> {
        self.read(|tables| Ok(tables.get(&Key::new(Table::Users, tenant, name))?.map(|row| row.value)))
    }

    fn incarnation(&self, tenant: &TenantId, name: &str) -> Result<Option<u64>, UsersUnavailable> {
        self.read(|tables| incarnation(tables, tenant, name))
    }

    fn near(&self, tenant: &TenantId, name: &str) -> Result<Option<String>, UsersUnavailable> {
        self.read(|tables| {
            let next = |after| Ok(tables.page(&Scope::Table(Table::Users), after, 1)?.pop().map(|(_, row)| row.value));
            let key = Key::new(Table::Users, tenant, name);
            next(Some(&key))?.map_or_else(|| next(None), |user| Ok(Some(user)))
        })
    }

    fn tenants(&self, limit: usize) -> Result<Vec<TenantId>, UsersUnavailable> {
        self.read(|tables| tables.tenants(Table::Users, limit))
    }
}

#[cfg(test)]
mod tests {
    use super::super::gossiped::user_row;
    use super::*;
    use base_kv_api::testing::{Inert, MemRange};
    use base_types::{ManualClock, NodeId, WallMs};
    use metadata_store::{Author, Draft, MetadataCoproc, Store};
    use serde_json::json;

    #[tokio::test]
    async fn a_gossiped_user_keeps_its_incarnation_through_the_import_until_it_is_removed() {
        let (clock, directory) = (Arc::new(ManualClock::new(WallMs(1_000_000))), tempfile::tempdir().unwrap());
        let (coproc, feed) = MetadataCoproc::new(Inert);
        let range = Arc::new(MemRange::new(coproc, clock.clone()).unwrap());
        let store = Store::open(range, feed, NodeId(1), clock, directory.path());
        let (tenant, source) = (TenantId::default(), Source(Arc::downgrade(store.view())));
        let (key, incarnation) =
            (Key::new(Table::Users, &tenant, "ann"), || source.incarnation(&tenant, "ann").unwrap());
        let gossip = |at| {
            store.view().set_interim(&[(key.clone(), user_row(&json!({"edited": at}), (at, NodeId(2))))]);
            store.view().refresh().unwrap();
        };
        let change = async |is_removal: bool| {
            let plan = |draft: &mut Draft<'_>| {
                if is_removal {
                    assert!(draft.remove(&key))
                } else {
                    draft.put(key.clone(), "{}".into(), None)
                }
                Ok::<_, ()>(())
            };
            store.change(&Author::default(), "a change", plan).await.unwrap().unwrap();
        };
        gossip(1);
        let first = incarnation().expect("a will that is set during an upgrade needs the incarnation");
        gossip(2);
        store.import().await.unwrap();
        change(false).await;
        assert_eq!(incarnation(), Some(first));
        change(true).await;
        change(false).await;
        assert!(incarnation().is_some_and(|second| second != first));
    }
}
