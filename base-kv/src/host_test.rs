//! Tests the key-value store of a single node on in-memory storage engines: power failures, broken disks and full
//! disks.

use crate::engine::{Engine, MemEngine};
use crate::host::HostParts;
use crate::space::{Probe, Space};
use crate::{Host, KvConfig, Range, RangeSpec, Role};
use base_kv_api::balance::Command;
use base_kv_api::{ApplyCx, Coproc, KvError, KvRead, KvSpace, MutateError, RangeClient, Visit};
use base_rpc::MemHub;
use base_types::{Incarnation, NodeId, NodeRun, SystemClock};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// A coprocessor whose range can't start until the flag is true.
struct Hindered(Arc<AtomicBool>);

impl Coproc for Hindered {
    fn mutate(&mut self, _: &ApplyCx, command: &Bytes, _: &mut dyn KvSpace) -> Result<Bytes, KvError> {
        Ok(command.clone())
    }

    fn reset(&mut self, _: &dyn KvRead) -> Result<(), KvError> {
        let cause = || KvError { doing: "start", cause: "too many open files".into() };
        self.0.load(Ordering::Relaxed).then_some(()).ok_or_else(cause)
    }
}

/// A coprocessor that stores its commands in the order in which they were applied.
pub(crate) struct Journal;

impl Coproc for Journal {
    fn mutate(&mut self, cx: &ApplyCx, command: &Bytes, space: &mut dyn KvSpace) -> Result<Bytes, KvError> {
        let mut key = cx.index.to_be_bytes().to_vec();
        key.extend_from_slice(&cx.position.to_be_bytes());
        space.put(&key, command);
        Ok(command.clone())
    }

    fn reset(&mut self, _: &dyn KvRead) -> Result<(), KvError> {
        Ok(())
    }
}

pub(crate) struct Disk {
    pub(crate) log: Arc<MemEngine>,
    pub(crate) data: Arc<MemEngine>,
    free: Arc<AtomicU64>,
    dir: tempfile::TempDir,
}

impl Disk {
    pub(crate) fn new() -> Self {
        Self {
            log: Arc::default(),
            data: Arc::default(),
            free: Arc::new(AtomicU64::new(1000)),
            dir: tempfile::tempdir().unwrap(),
        }
    }

    pub(crate) async fn open(&self) -> (Host, Range) {
        let host = self.host(self.dir.path()).unwrap();
        let range = host.open_range(RangeSpec::whole("inbox"), Box::new(Journal)).await.unwrap();
        (host, range)
    }

    /// Starts the replicas on the disk, without creating one.
    pub(crate) async fn start(&self) -> Host {
        let host = self.host(self.dir.path()).unwrap();
        host.register(RangeSpec::whole("inbox"), Box::new(Journal)).unwrap();
        host.start().await.unwrap();
        host
    }

    fn host(&self, dir: &Path) -> Result<Host, crate::OpenError> {
        let config = KvConfig { data_dir: dir.to_owned(), log_entries: 5, unwritten_bytes: 0, ..KvConfig::default() };
        let (log, data): (Arc<dyn Engine>, Arc<dyn Engine>) = (self.log.clone(), self.data.clone());
        let space = Space::new(Probe::Said(Arc::clone(&self.free)), 100);
        let (clock, observer) = (Arc::new(SystemClock), Arc::new(()));
        let node = NodeRun { node: NodeId(1), incarnation: Incarnation(1) };
        let mesh = Arc::new(MemHub::default().enter(node));
        Host::over(config, HostParts { log, data, clock, observer, space, mesh, data_dir: None })
    }
}

async fn soon<T>(what: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(300), what).await.expect("must finish within the deadline")
}

fn journal(range: &Range) -> Vec<u64> {
    let mut found = Vec::new();
    range
        .read(&mut |keys| {
            keys.scan(b""..&[0xff; 12], &mut |_, v| {
                found.push(u64::from_be_bytes(v.try_into().unwrap()));
                Visit::More
            })
        })
        .unwrap();
    found
}

pub(crate) fn command(n: u64) -> Bytes {
    Bytes::copy_from_slice(&n.to_be_bytes())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_power_cut_at_any_write_loses_nothing_that_was_answered_and_keeps_the_order() {
    let mut cut_short = 0;
    for (log_breaks, data_breaks) in (4..40).step_by(3).flat_map(|n| [(n, u64::MAX), (u64::MAX, n)]) {
        let disk = Disk::new();
        let (host, range) = disk.open().await;
        soon(range.ready()).await;
        disk.log.break_after(log_breaks);
        disk.data.break_after(data_breaks);
        let mut answered = Vec::new();
        for round in 0..20 {
            let replies: Vec<_> = (0..5).map(|n| range.mutate(command(round * 5 + n))).collect();
            for (reply, n) in replies.into_iter().zip(0..) {
                if soon(reply).await.is_ok() {
                    answered.push(round * 5 + n);
                }
            }
        }
        cut_short += usize::from(answered.len() < 100);
        soon(host.shutdown()).await.ok();
        drop((host, range));
        disk.log.crash();
        disk.data.crash();

        let (host, range) = disk.open().await;
        soon(range.ready()).await;
        let found = journal(&range);
        let what = format!("log broke after {log_breaks}, data after {data_breaks}");
        assert!(
            answered.iter().all(|n| found.binary_search(n).is_ok()),
            "{what}: not all answered commands {answered:?} are in {found:?}"
        );
        assert!(found.is_sorted(), "{what}: {found:?}");
        assert_eq!(soon(range.mutate(command(1000))).await, Ok(command(1000)), "{what}");
        soon(host.shutdown()).await.unwrap();
    }
    assert!(cut_short > 10, "only {cut_short} power failures interrupted a command");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_disk_stops_the_replica_and_it_says_why() {
    let disk = Disk::new();
    let (host, range) = disk.open().await;
    soon(range.ready()).await;
    disk.log.break_after(0);
    assert_eq!(soon(range.mutate(command(1))).await, Err(MutateError::Unknown));
    let stopped = soon(async {
        loop {
            let stats = range.stats().unwrap();
            if stats.role == Role::Stopped {
                break stats;
            }
            tokio::task::yield_now().await;
        }
    });
    assert!(stopped.await.unready.is_some_and(|why| why.contains("input/output error")));
    assert!(host.stats().failure.is_some_and(|why| why.contains("input/output error")));
    // The call must fail and not wait forever for a stopped replica.
    assert!(soon(range.linearize()).await.is_err());
    soon(host.shutdown()).await.ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_refuses_says_so_and_goes_on_once_there_is_space() {
    let disk = Disk::new();
    let (host, range) = disk.open().await;
    assert_eq!(soon(range.mutate(command(1))).await, Ok(command(1)));
    disk.free.store(99, Ordering::Relaxed);
    let deadline = Instant::now() + Duration::from_secs(300);
    let refused = loop {
        match soon(range.mutate(command(2))).await {
            Err(error) => break error,
            Ok(_) => assert!(Instant::now() < deadline),
        }
    };
    assert_eq!(refused, MutateError::NoSpace { free: 99, needed: 100 });
    assert!(refused.is_retryable() && host.stats().disk_full);
    assert!(range.stats().unwrap().unready.is_some_and(|why| why.contains("disk is full")));
    assert!(!journal(&range).is_empty(), "reads must work while the disk is full");
    // Commands that free space may use half of the reserve.
    assert_eq!(soon(range.mutate_from_reserve(command(4))).await, Ok(command(4)));
    disk.free.store(49, Ordering::Relaxed);
    let refused = loop {
        match soon(range.mutate_from_reserve(command(5))).await {
            Err(error) => break error,
            Ok(_) => assert!(Instant::now() < deadline),
        }
    };
    assert_eq!(refused, MutateError::NoSpace { free: 49, needed: 50 });
    disk.free.store(1000, Ordering::Relaxed);
    while soon(range.mutate(command(3))).await.is_err() {
        assert!(Instant::now() < deadline);
        tokio::task::yield_now().await;
    }
    assert!(range.stats().unwrap().unready.is_none());
    soon(host.shutdown()).await.unwrap();
}

/// Another program has used the last free byte of the disk, including the reserve of the node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_without_a_byte_delays_what_is_on_its_way_and_nothing_breaks() {
    for log_is_full in [true, false] {
        let disk = Disk::new();
        let (host, range) = disk.open().await;
        soon(range.ready()).await;
        if log_is_full {
            disk.log.fill_up(true)
        } else {
            disk.data.fill_up(true)
        }
        let first = range.mutate(command(0));
        tokio::pin!(first);
        if log_is_full {
            let early = tokio::time::timeout(Duration::from_millis(300), &mut first).await;
            assert!(early.is_err(), "a command was answered although the log has no free byte: {early:?}");
        } else {
            // A command is answered as soon as it is in the log.
            soon(&mut first).await.unwrap();
        }
        let replies: Vec<_> = (1..20).map(|n| range.mutate(command(n))).collect();
        let all = futures_util::future::join_all(replies);
        tokio::pin!(all);
        let early = tokio::time::timeout(Duration::from_millis(300), &mut all).await;
        assert!(early.is_err(), "a command was answered although the disk had no free byte: {early:?}");
        disk.log.fill_up(false);
        disk.data.fill_up(false);
        if log_is_full {
            soon(first).await.unwrap();
        }
        assert!(soon(all).await.iter().all(Result::is_ok));
        assert_eq!(journal(&range), (0..20).collect::<Vec<_>>());
        assert!(range.stats().unwrap().unready.is_none());
        soon(host.shutdown()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_replica_never_gets_the_name_of_an_old_one() {
    let disk = Disk::new();
    let (host, range) = disk.open().await;
    let first = range.replica_id().unwrap();
    let second = host.open_range(RangeSpec::whole("dist"), Box::new(Journal)).await.unwrap().replica_id().unwrap();
    assert_ne!(first, second);
    soon(host.shutdown()).await.unwrap();
    drop((host, range));
    let (host, range) = disk.open().await;
    assert_eq!(range.replica_id().unwrap(), first, "a replica must keep its ID over a restart");
    let third = host.open_range(RangeSpec::whole("retain"), Box::new(Journal)).await.unwrap().replica_id().unwrap();
    assert!(third.counter > second.counter);
    soon(host.shutdown()).await.unwrap();
    // A wiped disk counts as a new disk with a new ID.
    let (host, range) = Disk::new().open().await;
    assert_ne!(range.replica_id().unwrap().store, first.store);
    soon(host.shutdown()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_power_cut_while_the_ranges_of_a_store_are_created_leaves_all_or_none() {
    let ids: BTreeSet<u64> = (8..16).collect();
    let mut left = BTreeSet::new();
    for breaks_after in 0..12 {
        let disk = Disk::new();
        let open = async || {
            let host = disk.host(disk.dir.path()).unwrap();
            ids.iter().for_each(|id| host.register(RangeSpec { store: "inbox", id: *id }, Box::new(Journal)).unwrap());
            host.start().await.unwrap();
            host
        };
        let host = open().await;
        disk.log.break_after(breaks_after);
        let _ = soon(host.execute("inbox", Command::CreateRanges { ids: ids.clone() })).await;
        soon(host.shutdown()).await.ok();
        drop(host);
        disk.log.crash();
        disk.data.crash();

        let host = open().await;
        let found = host.replicas("inbox").len();
        assert!(found == 0 || found == 8, "{found} ranges exist after a power cut at write {breaks_after}");
        left.insert(found);
        soon(host.execute("inbox", Command::CreateRanges { ids: ids.clone() })).await.unwrap();
        let single = host.execute("inbox", Command::CreateRanges { ids: [0].into() }).await;
        assert!(single.is_err(), "range 0 would hide the data of the others");
        for id in &ids {
            let range = host.client(RangeSpec { store: "inbox", id: *id });
            assert_eq!(soon(range.mutate(command(*id))).await, Ok(command(*id)));
        }
        soon(host.shutdown()).await.unwrap();
    }
    assert_eq!(left.len(), 2, "each power cut had the same result");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_range_that_does_not_start_names_the_cause_and_starts_later() {
    let disk = Disk::new();
    let host = disk.host(disk.dir.path()).unwrap();
    let ids: BTreeSet<u64> = (8..11).collect();
    let can_start = Arc::<AtomicBool>::default();
    for id in &ids {
        let hindrance = if *id == 8 { Arc::clone(&can_start) } else { Arc::new(true.into()) };
        host.register(RangeSpec { store: "inbox", id: *id }, Box::new(Hindered(hindrance))).unwrap();
    }
    host.start().await.unwrap();
    soon(host.execute("inbox", Command::CreateRanges { ids: ids.clone() })).await.unwrap();
    let faults: Vec<_> = host.replicas("inbox").into_iter().filter_map(|replica| replica.fault).collect();
    assert!(matches!(&faults[..], [fault] if fault.contains("too many open files")), "{faults:?}");
    can_start.store(true, Ordering::Relaxed);
    for id in &ids {
        let range = host.client(RangeSpec { store: "inbox", id: *id });
        soon(range.ready()).await;
        assert_eq!(soon(range.mutate(command(*id))).await, Ok(command(*id)));
    }
    let has_fault = || host.replicas("inbox").iter().any(|replica| replica.fault.is_some());
    soon(async {
        while has_fault() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await;
    assert_eq!(host.replicas("inbox").len(), 3);
    soon(host.shutdown()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_with_a_single_range_gets_only_the_ranges_that_it_has_chosen_last() {
    let disk = Disk::new();
    let (host, ids): (_, BTreeSet<u64>) = (disk.host(disk.dir.path()).unwrap(), (8..10).collect());
    for id in [0, 8, 9] {
        host.register(RangeSpec { store: "inbox", id }, Box::new(Journal)).unwrap();
    }
    host.start().await.unwrap();
    soon(host.execute("inbox", Command::Bootstrap { id: 0 })).await.unwrap();
    assert!(host.execute("inbox", Command::CreateRanges { ids: ids.clone() }).await.is_err());
    let (first, second) = (host.new_creation().await.unwrap(), host.new_creation().await.unwrap());
    host.keep_only("inbox", first, |_| true).await.unwrap();
    soon(host.create_chosen("inbox", &ids, first)).await.unwrap();

    soon(host.keep_only("inbox", second, |id| id == 8)).await.unwrap();
    assert_eq!(host.replicas("inbox").len(), 1);
    let archived: Vec<u64> = host.archives().await.unwrap().iter().map(|archive| archive.range.id).collect();
    assert_eq!(archived, [9], "only a replica with data of its own is kept");
    assert!(host.create_chosen("inbox", &ids, first).await.is_err());
    soon(host.create_chosen("inbox", &ids, second)).await.unwrap();
    let range = host.client(RangeSpec { store: "inbox", id: 8 });
    soon(range.ready()).await;
    assert_eq!(soon(range.mutate(command(1))).await, Ok(command(1)));
    soon(host.shutdown()).await.unwrap();
}
