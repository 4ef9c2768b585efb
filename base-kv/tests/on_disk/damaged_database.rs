//! Tests a single node whose databases lost files that RocksDB needs to open them.

use base_kv::{Host, KvConfig, OpenError, Range, RangeSpec};
use base_kv_api::{ApplyCx, Coproc, KvError, KvRead, KvSpace, RangeClient, Visit};
use base_types::{Incarnation, NodeId, NodeRun, SystemClock};
use bytes::Bytes;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A coprocessor that stores every command as a key.
struct Keep;

impl Coproc for Keep {
    fn mutate(&mut self, _: &ApplyCx, command: &Bytes, space: &mut dyn KvSpace) -> Result<Bytes, KvError> {
        space.put(command, b"");
        Ok(Bytes::new())
    }

    fn reset(&mut self, _: &dyn KvRead) -> Result<(), KvError> {
        Ok(())
    }
}

struct Node {
    dir: tempfile::TempDir,
    config: KvConfig,
}

impl Node {
    /// Stores 200 commands and stops. The node purges its Raft log whenever `log_entries` entries were applied.
    async fn with_data(log_entries: u64) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        let node = Self { dir, config: KvConfig { data_dir, min_free_bytes: 0, log_entries, ..KvConfig::default() } };
        let (host, range) = node.start().await.unwrap();
        for n in 0..200u64 {
            range.mutate(Bytes::copy_from_slice(&n.to_be_bytes())).await.unwrap();
        }
        while log_entries < 200 && range.stats().unwrap().purged_index == 0 {
            tokio::task::yield_now().await;
        }
        host.shutdown().await.unwrap();
        node
    }

    /// Starts the node as soon as its last process has released the directory.
    async fn start(&self) -> Result<(Host, Range), OpenError> {
        let node = NodeRun { node: NodeId(1), incarnation: Incarnation(1) };
        let host = loop {
            match Host::open(self.config.clone(), node, Arc::new(SystemClock)) {
                Err(OpenError::InUse { .. }) => tokio::task::yield_now().await,
                opened => break opened?,
            }
        };
        match host.open_range(RangeSpec::whole("inbox"), Box::new(Keep)).await {
            Ok(range) => {
                range.ready().await;
                Ok((host, range))
            }
            Err(error) => {
                host.shutdown().await.unwrap();
                Err(error)
            }
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join("data").join(name)
    }
}

fn count(range: &Range) -> usize {
    let mut count = 0;
    let scan = |keys: &dyn KvRead, count: &mut usize| {
        keys.scan(b""..&[0xff; 9], &mut |_, _| {
            *count += 1;
            Visit::More
        })
    };
    range.read(&mut |keys| scan(keys, &mut count)).unwrap();
    count
}

fn manifest(database: &Path) -> PathBuf {
    database.join(std::fs::read_to_string(database.join("CURRENT")).unwrap().trim_end())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_data_is_restored_from_the_log() {
    let node = Node::with_data(100_000).await;
    std::fs::write(manifest(&node.path("ranges")), "").unwrap();
    let (host, range) = node.start().await.unwrap();
    assert_eq!(count(&range), 200);
    let cause = std::fs::read_to_string(node.path("damaged-1/CAUSE")).unwrap();
    assert!(cause.contains("ranges/MANIFEST-") && cause.contains("is empty"), "{cause}");
    assert!(node.path("damaged-1/ranges/CURRENT").exists());
    host.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_a_part_of_its_data_does_not_start() {
    loop {
        let node = Node::with_data(20).await;
        std::fs::remove_file(manifest(&node.path("ranges"))).unwrap();
        let error = match node.start().await {
            Err(error) => error.to_string(),
            // The purge of the log had not reached the disk when the node stopped, so the log still has everything.
            Ok((host, range)) => {
                assert_eq!(count(&range), 200);
                host.shutdown().await.unwrap();
                continue;
            }
        };
        let again = node.start().await.err().unwrap().to_string();
        for error in [error, again] {
            assert!(
                error.contains("the data lacks log entries 0 to ") && error.contains("restore a backup"),
                "{error}"
            );
        }
        return;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_damaged_or_missing_log_does_not_start_and_changes_nothing() {
    let node = Node::with_data(100_000).await;
    let (log, elsewhere) = (node.path("log"), node.path("elsewhere"));
    std::fs::rename(log.join("CURRENT"), &elsewhere).unwrap();
    for _ in 0..2 {
        let error = node.start().await.err().unwrap().to_string();
        assert!(error.contains("log/CURRENT") && error.contains("is missing"), "{error}");
    }
    std::fs::rename(&elsewhere, log.join("CURRENT")).unwrap();

    std::fs::rename(&log, &elsewhere).unwrap();
    let error = node.start().await.err().unwrap().to_string();
    assert!(error.contains("is missing, but ranges/ has data") && !log.exists(), "{error}");
    std::fs::rename(&elsewhere, &log).unwrap();

    let (host, range) = node.start().await.unwrap();
    assert_eq!(count(&range), 200);
    host.shutdown().await.unwrap();
}
