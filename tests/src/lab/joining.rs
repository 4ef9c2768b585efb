//! Measures what it takes for a node to join a cluster with much data, or with many sessions.

use super::cluster::{Cluster, ClusterSetup};
use super::net::Net;
use super::spread::{AT_ONCE, Queueing, missing, publish, receive, sleep, visit};
use crate::load::store_meanwhile;
use crate::wire::{Connect, Level};
use crate::{Client, bytes_in, wait_until};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

const TIMEOUT: Duration = Duration::from_secs(120);
/// Time limit for a node to get its data.
const JOINED: Duration = Duration::from_secs(3600);
const PAYLOAD: usize = 10_000;

/// Queues JSON in a cluster of three nodes, and replaces a node twice by an empty one while a client publishes. The
/// second time, the new node is killed while it receives its snapshot, and again while it installs it. Passes each
/// result to `say`. Returns the number of published messages that the sessions don't get in the end. With
/// `spreads_sessions`, they are in eight ranges.
///
/// # Errors
/// A node fails or does not catch up, or the data is so small that it needs no snapshot.
pub fn snapshots(
    program: &Path,
    directory: &Path,
    megabytes: usize,
    spreads_sessions: bool,
    say: &dyn Fn(String),
) -> io::Result<usize> {
    let (net, messages) = (Net::loopback(3), megabytes * 1_000_000 / PAYLOAD);
    let arguments = vec!["-DtenantSettings.SessionInboxSize=1000000".to_owned()];
    let setup = ClusterSetup {
        replace_after: Some(5),
        spreads_sessions,
        arguments,
        ..ClusterSetup::plain(program.to_owned(), 3)
    };
    let mut cluster = Cluster::start(&net, setup, directory, TIMEOUT)?;
    sleep(&cluster)?;
    publish(&cluster, Queueing { messages, payload: PAYLOAD, window: 2, is_json: true })?;
    let mut meanwhile = 0;
    for kills in [&[][..], &["incoming", "snapshot"]] {
        let leader = cluster.wait_leader("inbox", TIMEOUT)?;
        let new = (leader + 1) % 3;
        cluster.kill(new)?;
        cluster.wipe(new)?;
        let data = [leader, new].map(|node| cluster.data(node));
        let (replica, before) = (bytes_in(&data[0].join("ranges")), bytes_in(&data[0]));
        let (began, mut most) = (Instant::now(), [0; 2]);
        cluster.launch(new)?;
        let waits = store_meanwhile(cluster.mqtt(leader), &mut || {
            for kind in kills {
                wait_for_file(&data[1].join("staging"), kind)?;
                cluster.kill(new)?;
                cluster.launch(new)?;
            }
            wait_until("the new node has its replicas", JOINED, || {
                most = [0, 1].map(|at| most[at].max(bytes_in(&data[at])));
                Ok(cluster.ailment().is_none())
            })
        })?;
        meanwhile += waits.count() as usize;
        let [sender, receiver] = [most[0].saturating_sub(before), most[1]].map(|bytes| bytes as f64 / replica as f64);
        say(format!(
            "a replica of {} MB with {} kills: {:.0?}; additional disk space, in replicas: {sender:.2} on the leader, \
             {receiver:.2} on the new node; longest wait for a PUBACK: {:.0?}",
            replica / 1_000_000,
            kills.len(),
            began.elapsed(),
            waits.quantile(1.0)
        ));
    }
    let received = receive(&cluster, &["stored".to_owned()], meanwhile, |_, _| true)?;
    Ok(missing(&cluster, messages)? + meanwhile.saturating_sub(received))
}

/// Waits until a node has a file with this extension in its directory for snapshots. Small snapshots are soon gone.
fn wait_for_file(staging: &Path, kind: &str) -> io::Result<()> {
    let is_wanted = |file: fs::DirEntry| file.path().extension().is_some_and(|it| it == kind);
    let began = Instant::now();
    while !fs::read_dir(staging).is_ok_and(|files| files.flatten().any(is_wanted)) {
        if began.elapsed() > JOINED {
            return Err(io::Error::other(format!("the new node never had a file `*.{kind}`")));
        }
        thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}

/// Creates persistent sessions in a cluster of three nodes, and lets them reconnect in waves while a node without a
/// replica of them joins. Returns the time until that node serves a persistent session, and the number of reconnects.
///
/// # Errors
/// A node fails, or the new one does not catch up.
pub fn waves(program: &Path, directory: &Path, sessions: usize) -> io::Result<(Duration, usize)> {
    let net = Net::loopback(4);
    let setup = ClusterSetup { few_store_sessions: true, ..ClusterSetup::plain(program.to_owned(), 3) };
    let mut cluster = Cluster::start(&net, setup, directory, TIMEOUT)?;
    let batches = (0..sessions).step_by(AT_ONCE);
    batches.clone().try_for_each(|first| visit(&cluster, first))?;
    cluster.launch(3)?;
    let (began, new) = (Instant::now(), cluster.mqtt(3));
    let subscribe = || Client::connect(new, &Connect::persistent(Level::V5, "newcomer"))?.subscribe("news", 1);
    thread::scope(|scope| {
        let probe = scope.spawn(|| {
            let serves = || Ok(subscribe().is_ok_and(|code| code == 1));
            wait_until("the new node serves a persistent session", 5 * TIMEOUT, serves).map(|()| began.elapsed())
        });
        let mut waves = batches.cycle().take_while(|_| !probe.is_finished());
        let reconnects = waves.try_fold(0, |count, first| visit(&cluster, first).map(|()| count + AT_ONCE))?;
        Ok((probe.join().map_err(|_| io::Error::other("the probe failed"))??, reconnects))
    })
}
