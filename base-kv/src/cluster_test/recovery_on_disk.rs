//! Tests on RocksDB how a range recovers after it has lost the majority of its voters, also if the process is killed
//! during the recovery.

use super::harness::{Journal, SOON, command, lead, soon, until, with_all_votes, with_learner};
use super::recovery::{order, sorted};
use crate::raft::Proposal;
use crate::raft::wire::{Address, kind};
use crate::{ExecuteError, Host, KvConfig, OpenError, Range, RangeSpec, ReportedFormats};
use base_kv_api::balance::{Command, Role};
use base_kv_api::{MutateError, NEWEST_LOG_FORMAT, OLDEST_LOG_FORMAT, RangeClient, RangeId};
use base_rpc::{Lane, MemHub, Mesh, Service};
use base_types::{Incarnation, NodeId, NodeRun, SystemClock, WallMs};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Enough commands for table files of more than 64 KiB.
const COMMANDS: u64 = 50_000;
/// Enough commands for more than one log entry.
const FEW_COMMANDS: u64 = 4_200;
/// Output of a process that has passed all crash points of a recovery.
const FINISHED: &str = "the recovered range is ready";

pub(super) async fn open(hub: &MemHub, dir: &Path, node: u64, run: u64) -> (Host, Range) {
    let (host, range) = open_like_a_new_member(hub, dir, node, run).await;
    host.log_format().allow(NEWEST_LOG_FORMAT).await.unwrap();
    (host, range)
}

/// Opens a node that does not know yet which commands the other nodes can read.
async fn open_like_a_new_member(hub: &MemHub, dir: &Path, node: u64, run: u64) -> (Host, Range) {
    let run = NodeRun { node: NodeId(node), incarnation: Incarnation(run) };
    let data_dir = dir.join(node.to_string());
    let config = KvConfig { data_dir, min_free_bytes: 0, deadline: SOON, ..KvConfig::default() };
    let mesh = Arc::new(hub.enter(run));
    let host = soon(async {
        loop {
            match Host::open_with_mesh(config.clone(), mesh.clone(), Arc::new(SystemClock), Arc::new(())) {
                // The tasks of the previous host have not ended yet.
                Err(OpenError::InUse { .. }) => tokio::task::yield_now().await,
                opened => break opened.unwrap(),
            }
        }
    })
    .await;
    host.register(RangeSpec::whole("inbox"), Box::new(Journal)).unwrap();
    host.start().await.unwrap();
    let range = host.client(RangeSpec::whole("inbox"));
    (host, range)
}

/// Starts three voters and waits until all of them have this number of commands.
pub(super) async fn make_three(hub: &MemHub, dir: &Path, commands: u64) -> [(Host, Range); 3] {
    let nodes = [open(hub, dir, 1, 1).await, open(hub, dir, 2, 1).await, open(hub, dir, 3, 1).await];
    let (first, range) = &nodes[0];
    first.execute("inbox", Command::Bootstrap { id: 0 }).await.unwrap();
    soon(range.ready()).await;
    let hosts = nodes.each_ref().map(|(host, _)| host);
    lead(&hosts, |view| with_learner(1)(view).or_else(|| with_learner(2)(view)).or_else(|| with_all_votes(view))).await;
    let replies: Vec<_> = (0..commands).map(|n| range.mutate(command(n))).collect();
    for reply in replies {
        soon(reply).await.unwrap();
    }
    // A majority is enough for the replies, but the tests continue with the third node.
    until("all voters have everything", || {
        let mut views = hosts.iter().map(|host| host.replicas("inbox").remove(0));
        let leader = views.find(|view| view.role == Role::Leader);
        leader.is_some_and(|view| {
            view.voters.keys().all(|voter| *voter == view.replica || view.matched.get(voter) == Some(&view.last.1))
        })
    })
    .await;
    nodes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_proposes_nothing_until_all_nodes_can_read_its_commands() {
    let dir = tempfile::tempdir().unwrap();
    let (host, range) = open_like_a_new_member(&MemHub::default(), dir.path(), 1, 1).await;
    host.execute("inbox", Command::Bootstrap { id: 0 }).await.unwrap();
    until("the node leads its range", || host.replicas("inbox")[0].role == Role::Leader).await;
    assert_eq!(soon(range.mutate(command(1))).await, Err(MutateError::OldNodes));
    let waits = tokio::spawn({
        let range = range.clone();
        async move { range.ready().await }
    });
    host.log_format().allow(OLDEST_LOG_FORMAT).await.unwrap();
    soon(waits).await.unwrap();
    assert_eq!(soon(range.mutate(command(1))).await, Ok(command(1)));
    host.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_the_switch_a_leader_accepts_older_proposals_only_from_upgraded_nodes() {
    let (hub, dir) = (MemHub::default(), tempfile::tempdir().unwrap());
    let (host, range) = open(&hub, dir.path(), 1, 1).await;
    host.log_format().compare_with(|node| ReportedFormats { reads: node.0.try_into().unwrap(), writes: 4 });
    host.execute("inbox", Command::Bootstrap { id: 0 }).await.unwrap();
    soon(range.ready()).await;
    let view = host.replicas("inbox").remove(0);
    let mut proposal = Address { range: view.range, from: view.replica, to: view.replica }.head(kind::PROPOSE, 0);
    proposal.extend_from_slice(&Proposal::without_proposer(&command(1), WallMs(1)).0);
    let proposal = proposal.freeze();
    for (reads, is_answered) in [(NEWEST_LOG_FORMAT - 1, false), (NEWEST_LOG_FORMAT, true)] {
        let sender = hub.enter(NodeRun { node: NodeId(reads.into()), incarnation: Incarnation(1) });
        let reply = sender.call(NodeId(1), Lane::Data, Service::RANGE, proposal.clone(), SOON).await;
        assert_eq!(reply.is_ok(), is_answered, "{reply:?}");
    }
    host.shutdown().await.unwrap();
}

async fn recover(host: &Host) -> RangeId {
    let deadline = Instant::now() + SOON;
    loop {
        match host.recover("inbox", order(&host.replicas("inbox")[0])).await {
            Ok(report) => return report.after,
            Err(error @ ExecuteError::Working { .. }) => assert!(Instant::now() < deadline, "{error}"),
            Err(error) => panic!("{error}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovered_range_survives_a_restart_on_a_real_disk() {
    let (hub, dir) = (MemHub::default(), tempfile::tempdir().unwrap());
    let [one, two, three] = make_three(&hub, dir.path(), COMMANDS).await;
    for (node, (host, _)) in [(1, one), (2, two)] {
        hub.leave(NodeId(node));
        host.shutdown().await.unwrap();
    }
    let later = recover(&three.0).await;
    soon(three.1.ready()).await;
    assert_eq!(sorted(&three.1).len() as u64, COMMANDS);
    soon(three.1.mutate(command(COMMANDS))).await.unwrap();
    let archives = three.0.archives().await.unwrap();
    assert!(archives.len() == 1 && archives[0].bytes > COMMANDS, "{archives:?}");
    three.0.shutdown().await.unwrap();
    drop(three);
    let (host, range) = open(&hub, dir.path(), 3, 2).await;
    soon(range.ready()).await;
    assert_eq!((range.id(), host.recoveries().unwrap()[0].after), (Some(later), later));
    assert_eq!(sorted(&range), (0..=COMMANDS).collect::<Vec<_>>());
    host.shutdown().await.unwrap();
    drop((host, range));

    // Change one byte in each file of the data, at a position that belongs to the archived replica.
    for file in std::fs::read_dir(dir.path().join("3/ranges")).unwrap().map(|file| file.unwrap().path()) {
        if file.extension().is_some_and(|kind| kind == "sst") {
            let mut bytes = std::fs::read(&file).unwrap();
            let at = bytes.len() / 4;
            // Small files have no pairs at that position.
            if bytes.len() > 64 << 10 {
                bytes[at] ^= 1;
                std::fs::write(&file, bytes).unwrap();
            }
        }
    }
    let (host, _range) = open(&hub, dir.path(), 3, 3).await;
    let read = host.check_archive(archives[0].replica).await;
    assert!(matches!(read, Err(ExecuteError::Storage(_))), "{read:?}");
    host.shutdown().await.ok();
}

/// Creates the range with three voters in `dir` and kills its own process. With `KILL_AFTER`, it recovers the third
/// member instead, and kills its process after that many crash points.
async fn recover_until_killed(dir: &Path) {
    let hub = MemHub::default();
    let Ok(after) = std::env::var("KILL_AFTER") else {
        let _nodes = make_three(&hub, dir, FEW_COMMANDS).await;
        std::process::abort();
    };
    let (host, range) = open(&hub, dir, 3, 2).await;
    crate::engine::crash::after(after.parse().unwrap());
    recover(&host).await;
    soon(range.ready()).await;
    println!("{FINISHED}");
    std::process::abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_process_that_dies_while_it_recovers_has_everything_afterwards() {
    // The test starts itself as the process that dies.
    if let Ok(dir) = std::env::var("KILL_DIR") {
        return recover_until_killed(Path::new(&dir)).await;
    }
    let made = tempfile::tempdir().unwrap();
    let run = |dir: &Path, after: Option<u64>| {
        let mut child = std::process::Command::new(std::env::current_exe().unwrap());
        child.args([std::thread::current().name().unwrap(), "--exact", "--nocapture"]).env("KILL_DIR", dir);
        child.envs(after.map(|after| ("KILL_AFTER", after.to_string())));
        let output = child.output().unwrap();
        assert_eq!(output.status.code(), None, "the process was not killed: {output:?}");
        String::from_utf8_lossy(&output.stdout).contains(FINISHED)
    };
    run(made.path(), None);
    let (mut after, mut not_yet, mut recovered, mut finished) = (0, 0, 0, false);
    while !finished {
        let dir = tempfile::tempdir().unwrap();
        let copied = std::process::Command::new("cp").arg("-r").arg(made.path().join("3")).arg(dir.path()).status();
        assert!(copied.unwrap().success());
        finished = run(dir.path(), Some(after));
        let (host, range) = open(&MemHub::default(), dir.path(), 3, 3).await;
        let staged = std::fs::read_dir(dir.path().join("3/staging")).unwrap().count();
        assert_eq!(staged, 0, "an unfinished copy was not deleted");
        if range.id().unwrap().epoch == 1 {
            not_yet += 1;
            recover(&host).await;
        } else {
            recovered += 1;
        }
        soon(range.ready()).await;
        assert!(sorted(&range).into_iter().eq(0..FEW_COMMANDS), "killed after {after} crash points");
        soon(range.mutate(command(FEW_COMMANDS))).await.unwrap();
        host.shutdown().await.unwrap();
        after += 1;
    }
    assert!(
        not_yet >= 5 && recovered >= 5,
        "the old replica was live after {not_yet} kills, and the new one after {recovered}"
    );
}
