//! The type [`Host`] manages the replicas of a node: it creates, starts, stops and removes them, and answers the
//! requests of other nodes.

mod archive;
mod chosen;
mod create;
mod databases;
mod epoch;
mod execute;
mod give_back;
mod notes;
mod other_lineage;
mod oversized;
mod own_writes;
mod quarantine;
mod record;
mod recover;
mod retire;
mod service;
#[cfg(feature = "sim")]
mod simulated;
mod term;
mod ticker;
mod without_replica;

pub use execute::ExecuteError;
pub use other_lineage::Precedence;

use crate::config::{Durability, KvConfig};
use crate::copying::CopyProgress;
use crate::data_dir::{DataDir, Marks, OpenError};
use crate::engine::{Engine, Sync};
use crate::log_format::LogFormat;
use crate::raft::{
    CatchUpRate, Change, Heartbeats, LogWriter, Outgoing, Promise, Quarantine, RECORD, SharedNetwork, Slot,
    data_slot_span, global_key, slot_key,
};
use crate::random::random;
use crate::range::{Client, Range, RangeSpec, Replica, Shared, Start};
use crate::space::{Probe, Space};
use crate::stats::{HostStats, KvObserver};
use base_kv_api::balance::{ReplicaView, Role};
use base_kv_api::recovery::BEING_RECOVERED;
use base_kv_api::{Coproc, FIRST_LOG_FORMAT, KvError, NEWEST_LOG_FORMAT, RangeId, ReplicaId};
use base_region::Term;
use base_rpc::{MemHub, Mesh};
use base_types::wire::Reader;
use base_types::{Clock, NodeId, NodeRun};
use databases::open_databases;
use futures_util::future::BoxFuture;
use notes::Note;
use parking_lot::{Mutex, RwLock};
use record::{Record, State, damaged, read_records};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;
use tokio::task::AbortHandle;

/// The key-value store of a node, with its disk, its Raft log writer and its replicas.
pub struct Host {
    inner: Arc<Inner>,
}

pub(crate) struct Inner {
    shared: Shared,
    /// Main records of all replicas on this disk: the range, ID and state of each replica. A task that creates or
    /// removes a replica holds this lock.
    slots: tokio::sync::Mutex<Slots>,
    /// The running replicas. The key is the `counter` of their [`ReplicaId`], which identifies a replica on this disk.
    replicas: RwLock<BTreeMap<u64, Arc<Replica>>>,
    clients: Mutex<BTreeMap<RangeSpec, Arc<Client>>>,
    /// The replicas that could not be started, each with the reason. The key is the `counter` of their [`ReplicaId`].
    broken: Mutex<BTreeMap<u64, (Record, String)>>,
    /// The `counter` of each archived replica that lacks its last log entries until a restart, because the disk was
    /// full.
    incomplete: Mutex<BTreeSet<u64>>,
    /// Number of the ranges that the single range of each store has chosen, see [`Host::keep_only`].
    chosen: Mutex<BTreeMap<String, u64>>,
    /// Checks for the metadata of a store that is kept outside its replicas, see [`Host::count_as_metadata`].
    outside_metadata: Mutex<BTreeMap<&'static str, other_lineage::MetadataCheck>>,
    /// The term of this node, and of each running replica. Lock it after `replicas`.
    terms: Mutex<term::Terms>,
    ticker: Mutex<Option<AbortHandle>>,
    /// The nodes in standby regions, see [`Host::set_standby_nodes`].
    standby: Mutex<BTreeSet<NodeId>>,
    /// The disk takes long to write, or did so a short time ago.
    slow_disk: AtomicBool,
    /// The host is shutting down, so long operations have to end early.
    closing: Arc<AtomicBool>,
}

struct Slots {
    next: u64,
    records: Vec<Record>,
    closed: bool,
}

// Keys of the node itself: the random ID of the disk, the number for the next replica, the number of times that the
// disk was opened, and that number at the last normal shutdown.
const STORE: u8 = 1;
const NEXT: u8 = 2;
const RUNS: u8 = 3;
const SHUT_DOWN: u8 = 4;
/// Key of the node's term, with the state of its region machine.
const TERM: u8 = 5;
/// Key of [`KvConfig::value_bytes`] in the last run.
const VALUE_BYTES: u8 = 6;

/// The storage engines and services that a host uses.
pub(crate) struct HostParts {
    pub(crate) log: Arc<dyn Engine>,
    pub(crate) data: Arc<dyn Engine>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) observer: Arc<dyn KvObserver>,
    pub(crate) space: Space,
    pub(crate) mesh: Arc<dyn Mesh>,
    /// The data directory; `None` if the disk is simulated.
    pub(crate) data_dir: Option<Arc<DataDir>>,
}

impl Host {
    /// Opens or creates the key-value store of a node without a cluster. Call it on a tokio runtime.
    ///
    /// Blocks while the storage engine replays its write-ahead log, so call it before the node accepts clients.
    ///
    /// # Errors
    /// Fails if another process uses the directory, or if the directory has an unknown format or belongs to another
    /// node; nothing is changed then. Also fails if the data is damaged.
    pub fn open(config: KvConfig, node: NodeRun, clock: Arc<dyn Clock>) -> Result<Self, OpenError> {
        let mesh = Arc::new(MemHub::default().enter(node));
        // No other node reads this Raft log, so the node may write the newest format at once.
        Self::on_disk(config, mesh, clock, Arc::new(()), NEWEST_LOG_FORMAT)
    }

    /// Opens or creates the key-value store of a node that reaches other nodes over `mesh`. Afterwards, call
    /// [`Host::register`] for each range, and then [`Host::start`]. A new node proposes no commands until
    /// [`LogFormat::allow`] permits a format that all nodes can read.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Host::open`].
    pub fn open_with_mesh(
        config: KvConfig,
        mesh: Arc<dyn Mesh>,
        clock: Arc<dyn Clock>,
        observer: Arc<dyn KvObserver>,
    ) -> Result<Self, OpenError> {
        Self::on_disk(config, mesh, clock, observer, FIRST_LOG_FORMAT)
    }

    /// Opens the data directory. The node may write Raft log entries up to `log_format` at once.
    fn on_disk(
        config: KvConfig,
        mesh: Arc<dyn Mesh>,
        clock: Arc<dyn Clock>,
        observer: Arc<dyn KvObserver>,
        log_format: u32,
    ) -> Result<Self, OpenError> {
        let data_dir = Arc::new(DataDir::open(&config.data_dir, mesh.me().node)?);
        let (log, data) = open_databases(&config, &data_dir)?;
        let space = Space::new(Probe::Disk(config.data_dir.clone()), config.min_free_bytes)
            .refusing_from(config.refuse_percent);
        data_dir.raise(Marks { sealed: log_format, writes: log_format })?;
        Self::over(config, HostParts { log, data, clock, observer, space, mesh, data_dir: Some(data_dir) })
    }

    pub(crate) fn over(config: KvConfig, parts: HostParts) -> Result<Self, OpenError> {
        let HostParts { log, data, clock, observer, space, mesh, data_dir } = parts;
        sweep(&config.data_dir.join("staging"))?;
        let number = |key| -> Result<Option<u64>, KvError> {
            log.get(&global_key(key))?.map(|bytes| Reader::new(bytes).u64()).transpose().map_err(damaged)
        };
        let store = match number(STORE)? {
            Some(store) => store,
            None => random()?,
        };
        let value_bytes = config.value_bytes as u64;
        if number(VALUE_BYTES)?.is_some_and(|before| before > value_bytes) {
            oversized::refuse(&config, [&*log, &*data])?;
        }
        let runs = number(RUNS)?;
        let run = runs.unwrap_or(0) + 1;
        let has_crashed = runs.is_some() && runs != number(SHUT_DOWN)?;
        log.write(Sync::Now, &mut |batch| {
            batch.put(&global_key(STORE), &store.to_be_bytes());
            batch.put(&global_key(RUNS), &run.to_be_bytes());
            batch.put(&global_key(VALUE_BYTES), &value_bytes.to_be_bytes());
        })?;
        let (records, terms) = (read_records(&*log, store)?, term::Terms::read(&*log)?);
        let next = records.iter().map(|record| record.counter + 1).max().unwrap_or(1).max(number(NEXT)?.unwrap_or(1));
        let sync = match config.durability {
            Durability::Fsync => Sync::Now,
            Durability::NoSync => Sync::Os,
        };
        let started = LogWriter::start(Arc::clone(&log), sync, Arc::clone(&observer));
        let path = config.data_dir.clone();
        let writer = Arc::new(started.map_err(|source| OpenError::Io { doing: "start a thread for", path, source })?);
        let append_deadline = config.election.1 * 2;
        let space = Arc::new(space);
        let node = mesh.me().node;
        let (heartbeats, outgoing, catch_up) = (Heartbeats::default(), Outgoing::default(), CatchUpRate::default());
        let (quarantine, log_format) = (Quarantine::default(), Arc::new(LogFormat::new(data_dir)));
        let network = SharedNetwork {
            mesh,
            heartbeats,
            outgoing,
            catch_up,
            quarantine,
            log_format: Arc::clone(&log_format),
            append_deadline,
        };
        let shared = Shared {
            config: Arc::new(config),
            budgets: Arc::default(),
            node,
            store,
            series: run << 32 | random()? >> 33,
            has_crashed,
            log,
            data,
            writer,
            clock,
            observer,
            space,
            network: Arc::new(network),
            log_format,
            older_replicas: Arc::default(),
            changes: watch::Sender::new(0),
        };
        let inner = Inner {
            shared,
            slots: tokio::sync::Mutex::new(Slots { next, records, closed: false }),
            replicas: RwLock::default(),
            clients: Mutex::default(),
            broken: Mutex::default(),
            incomplete: Mutex::default(),
            chosen: Mutex::default(),
            outside_metadata: Mutex::default(),
            terms: Mutex::new(terms),
            ticker: Mutex::default(),
            standby: Mutex::default(),
            slow_disk: AtomicBool::new(false),
            closing: Arc::default(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Registers the coprocessor of a range, the state machine with which this node applies the commands of the range.
    /// Call it once per range, before [`Host::start`], on the tokio runtime that will drive the range.
    ///
    /// # Errors
    /// Fails if the range already has a coprocessor.
    pub fn register(&self, spec: RangeSpec, coproc: Box<dyn Coproc>) -> Result<(), OpenError> {
        if self.inner.client(spec).register(Arc::new(Mutex::new(coproc))) {
            Ok(())
        } else {
            Err(refused(spec, "it is already open"))
        }
    }

    /// Starts the replicas on the disk, and begins to answer other nodes, on the tokio runtime of the caller. A damaged
    /// replica is not started but reported as a fault, and other members of its range can replace it.
    ///
    /// # Errors
    /// Fails if the storage engine fails.
    pub async fn start(&self) -> Result<(), OpenError> {
        self.inner.open_known().await?;
        self.inner.start_ticker();
        service::serve(&self.inner);
        Ok(())
    }

    /// Returns a client for a range, whether or not this node has a replica of it. Call it on the tokio runtime that
    /// will drive the range.
    #[must_use]
    pub fn client(&self, spec: RangeSpec) -> Range {
        Range { client: self.inner.client(spec) }
    }

    /// Starts the replica of a range, on the tokio runtime of the caller. A new range is created with this replica as
    /// its only voter. Commands can be sent at once. Before you read, wait for
    /// [`RangeClient::ready`](base_kv_api::RangeClient::ready).
    ///
    /// # Errors
    /// Fails if the range is already open, the host is shut down, or the storage engine fails.
    pub async fn open_range(&self, spec: RangeSpec, coproc: Box<dyn Coproc>) -> Result<Range, OpenError> {
        self.register(spec, coproc)?;
        self.inner.bootstrap(spec).await?;
        self.inner.start_ticker();
        Ok(self.client(spec))
    }

    /// Returns this node's replicas of a store's ranges, including those that could not be started. Leaves out frozen
    /// ones.
    #[must_use]
    pub fn replicas(&self, store: &str) -> Vec<ReplicaView> {
        let replicas = self.inner.replicas.read();
        let running = replicas.values().filter(|replica| replica.store == store && !replica.fence.is_frozen());
        let (running, term) = (running.map(|replica| replica.view()), self.term());
        let broken = self.inner.broken.lock();
        let broken = broken.values().filter(|(record, _)| record.store == store && record.term == term);
        running.chain(broken.map(|(record, fault)| record.broken(self.inner.shared.store, fault))).collect()
    }

    /// Returns this node's replicas of a store that can be read, including frozen ones. Returns `None` for the moment
    /// in which a recovery or promotion replaces one of them with its copy, or in which one is starting.
    #[must_use]
    pub fn readable_replicas(&self, store: &str) -> Option<Vec<ReplicaView>> {
        let replicas = self.inner.replicas.read();
        if self.inner.broken.lock().values().any(|(record, fault)| record.store == store && fault == BEING_RECOVERED) {
            return None;
        }
        let started = |replica: &Arc<Replica>| {
            let view = replica.view();
            // Raft reports the state of a replica a moment after its start.
            let is_unreported = view.term == 0 && view.applied == 0 && view.role != Role::Stopped;
            (!is_unreported || replica.last().is_none_or(|last| last.index == 0)).then_some(view)
        };
        replicas.values().filter(|replica| replica.store == store).map(started).collect()
    }

    /// Returns the number and the approximate size on disk of each replica of a store. The newest data is missing.
    #[must_use]
    pub fn sizes(&self, store: &str) -> Vec<(u64, u64)> {
        let replicas: Vec<_> = self.inner.replicas.read().values().filter(|it| it.store == store).cloned().collect();
        let size = |replica: Arc<Replica>| {
            let span = data_slot_span(Slot(replica.id.counter));
            (replica.range.id, self.inner.shared.data.size(&span.start..&span.end))
        };
        replicas.into_iter().map(size).collect()
    }

    /// Returns the progress of the copies to replicas on this node that have taken more than 2 s so far.
    #[must_use]
    pub fn copies(&self) -> Vec<CopyProgress> {
        self.inner.replicas.read().values().filter_map(|it| it.machine.copying.progress(it.store, it.range)).collect()
    }

    /// Returns the free disk space above the reserve. Without any, the host refuses new data.
    #[must_use]
    pub fn bytes_left(&self) -> u64 {
        let Shared { space, clock, .. } = &self.inner.shared;
        if space.full(clock.now()) { 0 } else { space.free().saturating_sub(space.needed()) }
    }

    /// Returns the versions of the Raft log format: which one this node may write, and which one a release must know to
    /// open its data directory.
    #[must_use]
    pub fn log_format(&self) -> &LogFormat {
        &self.inner.shared.log_format
    }

    /// Sets the replicas of a node that runs release 0.3.0 or an earlier one; `None` if it runs a later one. Such a
    /// node can tell whether a recovery was a mistake only if the question names its replica.
    pub fn set_older_replicas(&self, node: NodeId, replicas: Option<Vec<(RangeId, ReplicaId)>>) {
        let mut known = self.inner.shared.older_replicas.lock();
        match replicas {
            Some(replicas) => known.insert(node, replicas),
            None => known.remove(&node),
        };
    }

    /// Sets which nodes are in a standby region. They still vote during a switchover, but slow connections then neither
    /// move leadership back to them nor keep it there.
    pub fn set_standby_nodes(&self, nodes: BTreeSet<NodeId>) {
        *self.inner.standby.lock() = nodes;
    }

    /// Returns a counter that changes whenever a replica is added or removed, or its role, leader, membership or fault
    /// changes.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.inner.shared.changes.subscribe()
    }

    /// Returns statistics of the disk, the Raft log and all ranges.
    #[must_use]
    pub fn stats(&self) -> HostStats {
        let shared = &self.inner.shared;
        let totals = shared.writer.totals();
        let clients: Vec<_> = self.inner.clients.lock().values().cloned().collect();
        HostStats {
            syncs: totals.syncs.load(Ordering::Relaxed),
            entries: totals.entries.load(Ordering::Relaxed),
            bytes: totals.bytes.load(Ordering::Relaxed),
            disk_full: shared.is_disk_full(),
            slow_disk: self.inner.slow_disk.load(Ordering::Relaxed),
            in_quarantine: shared.network.quarantine.holds(),
            free_bytes: shared.space.free(),
            memory_bytes: shared.log.memory() + shared.data.memory(),
            unflushed_bytes: shared.data.unflushed(),
            failure: shared.writer.failure(),
            ranges: clients.into_iter().filter_map(|client| Range { client }.stats()).collect(),
        }
    }

    /// Stops all replicas and writes all data to disk. Waiting commands get the error
    /// [`base_kv_api::MutateError::Stopped`]. A second call does nothing. Another host can open the directory once
    /// this host and all its [`Range`]s have been dropped, and their tasks have ended.
    ///
    /// # Errors
    /// Fails if the last flush fails. Acknowledged commands are in the Raft log even then.
    pub async fn shutdown(&self) -> Result<(), KvError> {
        const WHY: &str = base_kv_api::MutateError::SHUTDOWN;
        self.inner.closing.store(true, Ordering::Relaxed);
        let mut slots = self.inner.slots.lock().await;
        if std::mem::replace(&mut slots.closed, true) {
            return Ok(());
        }
        if let Some(ticker) = self.inner.ticker.lock().take() {
            ticker.abort();
        }
        let running = std::mem::take(&mut *self.inner.replicas.write());
        let would_know = running.values().all(|replica| self.inner.would_know(replica));
        for replica in running.values() {
            replica.stop(WHY).await;
        }
        self.inner.clients.lock().values().for_each(|client| client.close(WHY));
        let Shared { log, data, writer, series, .. } = self.inner.shared.clone();
        let flushed = crate::off_thread::off_thread(move || {
            writer.close();
            log.flush().and(data.flush())?;
            // A node that has crashed, and now stops again before it has met the others, still may have missed a
            // recovery.
            if would_know {
                log.write(Sync::Now, &mut |batch| batch.put(&global_key(SHUT_DOWN), &(series >> 32).to_be_bytes()))?;
            }
            Ok(())
        });
        let flushed = flushed.await.map_err(|e| KvError { doing: "shut down", cause: e.to_string() });
        flushed?
    }
}

fn refused(spec: RangeSpec, why: &'static str) -> OpenError {
    OpenError::Range { store: spec.store, range: spec.id, why }
}

/// Deletes unfinished files of the node's previous process. If the installation of a snapshot was interrupted, keeps
/// the snapshot file, because the installation is repeated from it. Only earlier releases wrote `outgoing` files.
fn sweep(staging: &Path) -> Result<(), OpenError> {
    let io = |doing| move |source| OpenError::Io { doing, path: staging.to_owned(), source };
    std::fs::create_dir_all(staging).map_err(io("make"))?;
    for entry in std::fs::read_dir(staging).map_err(io("read"))? {
        let path = entry.map_err(io("read"))?.path();
        if path.is_dir() {
            std::fs::remove_dir_all(path).map_err(io("clean"))?;
        } else if path.extension().is_some_and(|kind| kind == "incoming" || kind == "outgoing") {
            std::fs::remove_file(path).map_err(io("clean"))?;
        }
    }
    Ok(())
}

impl Inner {
    fn client(&self, spec: RangeSpec) -> Arc<Client> {
        let mut clients = self.clients.lock();
        Arc::clone(clients.entry(spec).or_insert_with(|| Client::start(&self.shared, spec)))
    }

    /// Returns the client of a range if the range has a coprocessor.
    fn registered(&self, store: &str, id: u64) -> Option<Arc<Client>> {
        let clients = self.clients.lock();
        let client = clients.values().find(|client| client.spec.store == store && client.spec.id == id);
        client.filter(|client| client.coproc().is_some()).cloned()
    }

    async fn open_known(&self) -> Result<(), OpenError> {
        let mut slots = self.slots.lock().await;
        let known = slots.records.clone();
        self.complete_interrupted(&known).await?;
        for record in known {
            if record.state == State::Retired {
                self.forget(&mut slots, record.counter).await?;
            } else if record.is_live()
                && let Some(client) = self.registered(&record.store, record.range.id)
                && client.replica().is_none()
                && let Err(error) = self.open(&client, &record).await
            {
                let Record { store, range, .. } = &record;
                tracing::error!(store, %range, %error, "could not start a replica; its data is kept, and other members of the range can replace it");
                self.broken.lock().insert(record.counter, (record, error.to_string()));
            }
        }
        Ok(())
    }

    /// Creates the first replica of a range, unless this node has one.
    async fn bootstrap(&self, spec: RangeSpec) -> Result<(), OpenError> {
        let mut slots = self.slots.lock().await;
        if slots.closed {
            return Err(refused(spec, "this node is shutting down"));
        }
        let client = self.registered(spec.store, spec.id);
        let client = client.ok_or_else(|| refused(spec, "no coprocessor is registered for it"))?;
        if client.replica().is_some() {
            return Ok(());
        }
        let known = slots.records.iter().find(|r| r.is_live() && r.store == spec.store && r.range.id == spec.id);
        let record = match known {
            Some(record) => record.clone(),
            None => {
                let range = RangeId { id: spec.id, lineage: self.new_lineage(&slots)?, epoch: 1 };
                self.write_down(&mut slots, spec.store, range, State::Founded, self.term()).await?
            }
        };
        self.open(&client, &record).await?;
        Ok(())
    }

    /// Returns a random lineage for a new range. If two clusters meet, and both or neither of them have
    /// data, the cluster with the smaller lineages continues. All lineages of a cluster have the same upper 32
    /// bits, so that the same cluster has the smaller id for every store.
    fn new_lineage(&self, slots: &Slots) -> Result<u64, KvError> {
        const SIDE: u64 = 0xffff_ffff << 32;
        let known = slots.records.iter().find(|record| record.is_live()).map(|record| record.range.lineage);
        Ok(known.unwrap_or(self.shared.store) & SIDE | random()? & !SIDE)
    }

    /// Stores the record of a new replica under a new, unique ID.
    async fn write_down(
        &self,
        slots: &mut Slots,
        store: &str,
        range: RangeId,
        state: State,
        term: Term,
    ) -> Result<Record, KvError> {
        let written = self.write_down_all(slots, store, &[range], state, term).await?.pop();
        written.ok_or_else(|| KvError { doing: "create a range", cause: "it has no record".into() })
    }

    /// Stores the records of new replicas in one write, each under a new, unique ID.
    async fn write_down_all(
        &self,
        slots: &mut Slots,
        store: &str,
        ranges: &[RangeId],
        state: State,
        term: Term,
    ) -> Result<Vec<Record>, KvError> {
        let record =
            |(counter, range): (u64, &RangeId)| Record { counter, store: store.to_owned(), range: *range, state, term };
        let records: Vec<Record> = (slots.next..).zip(ranges).map(record).collect();
        let next = slots.next + records.len() as u64;
        let put = |record: &Record| Change::Put(slot_key(Slot(record.counter), RECORD), record.encode());
        let mut changes: Vec<Change> = records.iter().map(put).collect();
        // The next free ID is on disk before these ones are used, so that no ID is given twice.
        changes.push(Change::Put(global_key(NEXT), next.to_be_bytes().to_vec()));
        self.shared.writer.write(changes).await?;
        slots.next = next;
        slots.records.extend_from_slice(&records);
        Ok(records)
    }

    /// Starts the replica that a record describes.
    ///
    /// The future is boxed because an `async fn` is compiled again in each crate that awaits it, even indirectly, and
    /// this one contains all of openraft.
    fn open<'a>(&'a self, client: &'a Arc<Client>, record: &'a Record) -> BoxFuture<'a, Result<Arc<Replica>, KvError>> {
        Box::pin(async move {
            let Some(coproc) = client.coproc() else {
                return Err(KvError {
                    doing: "open a range",
                    cause: "no coprocessor is registered for the range".into(),
                });
            };
            let id = ReplicaId { store: self.shared.store, counter: record.counter };
            let (store, outcomes) = (client.spec.store, client.outcomes());
            let start = match Promise::find(&*self.shared.log, Slot(record.counter))? {
                _ if record.term != self.term() => Start::Leaving(Promise { to: record.range, survivor: None }),
                Some(promise) => Start::Leaving(promise),
                None if record.state == State::Founded => Start::Founder,
                None => Start::Member,
            };
            let note = term::ReplicaTerm::read(&*self.shared.log, record)?;
            let replica = Replica::start(&self.shared, store, record.range, id, coproc, outcomes, start).await?;
            self.admit(&replica, note);
            client.put(Some(Arc::clone(&replica)));
            Ok(replica)
        })
    }
}
