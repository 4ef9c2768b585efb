//! Tests the key-value store of a node on a file system that is really full. Without the right to mount a file system,
//! the test is skipped.

use base_kv::{Host, KvConfig, RangeSpec};
use base_kv_api::{ApplyCx, Coproc, KvError, KvRead, KvSpace, MutateError, RangeClient, Visit};
use base_types::{Incarnation, NodeId, NodeRun, SystemClock};
use bytes::Bytes;
use std::io::Write;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

/// A coprocessor that stores every command under its log position.
struct Keep;

impl Coproc for Keep {
    fn mutate(&mut self, cx: &ApplyCx, command: &Bytes, space: &mut dyn KvSpace) -> Result<Bytes, KvError> {
        space.put(&[cx.index.to_be_bytes(), u64::from(cx.position).to_be_bytes()].concat(), command);
        Ok(Bytes::new())
    }

    fn reset(&mut self, _: &dyn KvRead) -> Result<(), KvError> {
        Ok(())
    }
}

struct Small(tempfile::TempDir);

impl Small {
    fn mount(size: &str) -> Option<Self> {
        let dir = tempfile::tempdir().unwrap();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"]).arg(dir.path());
        mount.output().is_ok_and(|out| out.status.success()).then_some(Self(dir))
    }
}

impl Drop for Small {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(self.0.path()).output();
    }
}

/// Fills the file system completely with one file.
fn fill(path: &Path) {
    let mut file = std::fs::File::create(path).unwrap();
    while file.write_all(&[0; 64 << 10]).is_ok() {}
    while file.write_all(&[0; 512]).is_ok() {}
}

fn count(range: &base_kv::Range) -> usize {
    let mut count = 0;
    range
        .read(&mut |keys| {
            keys.scan(b""..&[0xff; 17], &mut |_, _| {
                count += 1;
                Visit::More
            })
        })
        .unwrap();
    count
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_file_system_stops_acknowledgements_and_nothing_else() {
    let Some(small) = Small::mount("96m") else {
        skipped::because("no right to mount a file system");
        return;
    };
    let dir = small.0.path();
    let junk = dir.join("junk");
    std::fs::write(&junk, vec![0; 40 << 20]).unwrap();
    let config = KvConfig {
        data_dir: dir.join("data"),
        min_free_bytes: 24 << 20,
        memtable_bytes: 2 << 20,
        log_bytes: 4 << 20,
        ..KvConfig::default()
    };
    let node = NodeRun { node: NodeId(1), incarnation: Incarnation(1) };
    let host = Host::open(config.clone(), node, Arc::new(SystemClock)).unwrap();
    let range = host.open_range(RangeSpec::whole("inbox"), Box::new(Keep)).await.unwrap();
    // Random bytes, which can't be compressed.
    let mut seed = 1u64;
    let mut command = || {
        let bytes = (0..512).flat_map(|_| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            seed.to_be_bytes()
        });
        bytes.collect::<Bytes>()
    };
    let mut answered = 0;
    loop {
        match range.mutate(command()).await {
            Ok(_) => answered += 1,
            Err(MutateError::NoSpace { .. }) => break,
            Err(error) => panic!("{error}"),
        }
    }
    assert!(answered > 100);
    // Another program also uses the reserve. Reads must work, no command may be acknowledged, and nothing may break.
    let more = dir.join("more");
    fill(&more);
    for _ in 0..10 {
        assert!(matches!(range.mutate(command()).await, Err(MutateError::NoSpace { .. })));
        assert_eq!(count(&range), answered);
    }
    std::fs::remove_file(&more).unwrap();
    std::fs::remove_file(&junk).unwrap();
    while range.mutate(command()).await.is_err() {
        tokio::task::yield_now().await;
    }
    assert_eq!(count(&range), answered + 1);
    host.shutdown().await.unwrap();
    drop((range, host));

    let host = loop {
        if let Ok(host) = Host::open(config.clone(), node, Arc::new(SystemClock)) {
            break host;
        }
        tokio::task::yield_now().await;
    };
    let range = host.open_range(RangeSpec::whole("inbox"), Box::new(Keep)).await.unwrap();
    range.ready().await;
    assert_eq!(count(&range), answered + 1);
    host.shutdown().await.unwrap();
}
