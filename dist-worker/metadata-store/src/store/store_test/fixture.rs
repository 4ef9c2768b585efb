//! Nodes with stores on a range in memory, whose connections a test can cut.

use super::*;
use base_kv_api::testing::{MemGroup, MemReplica, MemSpace};
use base_kv_api::{ApplyCx, Coproc, KvRead, KvSpace, MutateFuture, RangeId};
use base_types::ManualClock;
use bytes::Bytes;
use tempfile::TempDir;

/// The store that shares the range. It has no commands.
pub(super) struct Neighbor;

impl Coproc for Neighbor {
    fn mutate(&mut self, _: &ApplyCx, _: &Bytes, _: &mut dyn KvSpace) -> Result<Bytes, KvError> {
        Ok(Bytes::new())
    }

    fn reset(&mut self, _: &dyn KvRead) -> Result<(), KvError> {
        Ok(())
    }
}

#[derive(Clone, Default)]
pub(super) struct Faults {
    pub(super) is_cut_off: bool,
    pub(super) loses_replies: bool,
    pub(super) is_disk_full: bool,
    /// Number of commands after which the node is cut off.
    pub(super) commands_left: Option<usize>,
    /// Keys that the node reads instead of those of its replica.
    pub(super) keys: Option<MemSpace>,
    pub(super) lineage: u64,
}

struct Link(MemReplica, Arc<Mutex<Faults>>);

#[async_trait]
impl RangeClient for Link {
    fn mutate(&self, command: Bytes) -> MutateFuture {
        if self.1.lock().is_disk_full {
            return Box::pin(async { Err(MutateError::NoSpace { free: 1, needed: 2 }) });
        }
        self.mutate_from_reserve(command)
    }

    fn mutate_from_reserve(&self, command: Bytes) -> MutateFuture {
        let mut faults = self.1.lock();
        if faults.is_cut_off || faults.commands_left == Some(0) {
            return Box::pin(async { Err(MutateError::NoLeader) });
        }
        faults.commands_left = faults.commands_left.map(|left| left - 1);
        let (reply, is_lost) = (self.0.mutate(command), faults.loses_replies);
        Box::pin(async move { if is_lost { Err(MutateError::Unknown) } else { reply.await } })
    }

    fn read(&self, with: &mut dyn FnMut(&dyn KvRead) -> Result<(), KvError>) -> Result<(), KvError> {
        let keys = self.1.lock().keys.clone();
        match keys {
            Some(keys) => with(&keys),
            None => self.0.read(with),
        }
    }

    async fn linearize(&self) -> Result<(), MutateError> {
        if self.1.lock().is_cut_off { Err(MutateError::NoLeader) } else { Ok(()) }
    }

    async fn ready(&self) {}

    fn lineage(&self) -> Option<RangeId> {
        Some(RangeId { id: 0, lineage: self.1.lock().lineage, epoch: 1 })
    }
}

pub(super) struct Cluster {
    pub(super) group: MemGroup,
    pub(super) clock: Arc<ManualClock>,
    pub(super) stores: Vec<Store>,
    nodes: Vec<(Feed, Arc<Mutex<Faults>>, TempDir)>,
}

impl Cluster {
    /// Starts three nodes whose tables are not imported yet.
    pub(super) fn unimported() -> Self {
        let clock = Arc::new(ManualClock::new(WallMs(1_000_000)));
        let (coprocs, feeds): (Vec<_>, Vec<_>) = (0..3).map(|_| MetadataCoproc::new(Neighbor)).unzip();
        let group = MemGroup::new(coprocs, clock.clone()).unwrap();
        let nodes = feeds.into_iter().map(|feed| (feed, Arc::default(), tempfile::tempdir().unwrap())).collect();
        let mut cluster = Self { group, clock, stores: Vec::new(), nodes };
        cluster.stores = (0..3).map(|node| cluster.open(node)).collect();
        cluster
    }

    pub(super) async fn start() -> Self {
        let cluster = Self::unimported();
        cluster.stores[0].import().await.unwrap();
        cluster.gossip().await;
        cluster
    }

    fn open(&self, node: usize) -> Store {
        let (feed, faults, directory) = &self.nodes[node];
        let link = Arc::new(Link(self.group.on(node), Arc::clone(faults)));
        let store = Store::open(link, feed.clone(), NodeId(node as u64), self.clock.clone(), directory.path());
        store.view().refresh().unwrap();
        store
    }

    pub(super) fn restart(&mut self, node: usize) {
        self.stores[node] = self.open(node);
    }

    pub(super) fn faults(&self, node: usize) -> parking_lot::MutexGuard<'_, Faults> {
        // A replica that is replaced resets its state machine.
        self.nodes[node].0.send(crate::Touched::All);
        self.nodes[node].1.lock()
    }

    pub(super) fn cut_off(&self, node: usize) {
        self.group.hold(node);
        self.faults(node).is_cut_off = true;
    }

    /// Reconnects a node, and returns the reasons for which it has discarded pending changes.
    pub(super) async fn heal(&self, node: usize) -> Vec<String> {
        self.group.release(node);
        *self.faults(node) = Faults::default();
        assert!(self.stores[node].catch_up().await);
        let mut reasons = Vec::new();
        self.stores[node].commit_pending(|discarded| reasons.push(discarded.why)).await;
        self.gossip().await;
        reasons
    }

    /// Lets each node hear the queues of the others.
    pub(super) async fn gossip(&self) {
        for store in &self.stores {
            let others = self.stores.iter().filter(|other| other.me != store.me);
            store.set_other_queues(
                others.map(|other| Queue::decode(&other.queue().borrow().encode()).unwrap()).collect(),
            );
            store.catch_up().await;
        }
    }

    /// Returns the value of a row on each node.
    pub(super) fn values(&self, key: &Key) -> [String; 3] {
        std::array::from_fn(|node| {
            let view = self.stores[node].view();
            view.refresh().unwrap();
            let row = view.read(|tables| tables.get(key)).unwrap();
            assert!(!key.table.is_cached() || view.cached_row(key) == row);
            row.map(|row| row.value).unwrap_or_default()
        })
    }

    pub(super) async fn change_as(
        &self,
        node: usize,
        author: &Author,
        plan: impl Fn(&mut Draft<'_>),
    ) -> Result<Outcome, ChangeError> {
        let plan = |draft: &mut Draft<'_>| {
            plan(draft);
            Ok::<(), ()>(())
        };
        Ok(self.stores[node].change(author, "test", plan).await?.unwrap().1)
    }

    pub(super) async fn change(&self, node: usize, plan: impl Fn(&mut Draft<'_>)) -> Outcome {
        self.change_as(node, &Author::default(), plan).await.unwrap()
    }
}
