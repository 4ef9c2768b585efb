//! Measures how long a backup and a restore of many queued messages take, and how much a backup slows clients down.

use super::bystanders::{Bystanders, store_meanwhile};
use super::durable::{create_sessions, publish};
use super::{Target, connect};
use crate::wire::Level;
use crate::{Node, Swarm, Usage};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

/// Number of sessions over which the messages are spread.
const SESSIONS: usize = 1000;
/// Time for which the latency is measured before the backup.
const QUIET: Duration = Duration::from_secs(10);

/// Figures of a backup and its restore.
#[derive(Clone, Copy, Debug)]
pub struct BackupFigures {
    /// Number of queued messages.
    pub messages: u64,
    /// Size of the backup in bytes.
    pub bytes: u64,
    /// Time that the backup took.
    pub backup: Duration,
    /// Time that the restore into another node took.
    pub restore: Duration,
    /// Latencies before the backup and during it.
    pub latencies: [Latency; 2],
    /// Highest resident memory of the node during the backup, and before it, in bytes.
    pub rss: (u64, u64),
}

/// 99th percentiles of the times that clients wait.
#[derive(Clone, Copy, Debug)]
pub struct Latency {
    /// From a PUBLISH with QoS 0 to its delivery.
    pub message: Duration,
    /// From a PUBLISH with QoS 1 that a session stores to its PUBACK.
    pub stored: Duration,
}

/// Queues messages in a node, backs it up, and restores the backup into another node.
///
/// # Errors
/// A node does not start, or a command fails.
pub fn back_up(messages: usize) -> io::Result<BackupFigures> {
    let node = Node::start_default()?;
    let target = Target::new(node.mqtt(), node.pid(), Level::V5);
    let sessions = SESSIONS.min(messages);
    let each = (messages / sessions) as u64;
    let mut swarm = Swarm::new(true)?;
    create_sessions(&mut swarm, &target, sessions, false)?;
    let (publishers, window) = connect(&mut swarm, &target, "load-publisher", sessions, true)?;
    publish(&mut swarm, publishers.start, sessions, u64::from(window.min(20)), each)?;
    drop(swarm);

    let bystanders = Bystanders::start(node.mqtt(), None)?;
    let file = node.scratch().join("load.backup");
    let latency = |during: &mut dyn FnMut() -> io::Result<()>| -> io::Result<Latency> {
        drop(bystanders.turn_over());
        let stored = store_meanwhile(node.mqtt(), during)?;
        Ok(Latency { message: bystanders.turn_over().messages.quantile(0.99), stored: stored.quantile(0.99) })
    };
    let quiet = latency(&mut || {
        thread::sleep(QUIET);
        Ok(())
    })?;
    let (rss, mut rss_peak) = (Usage::of(node.pid())?.rss, 0);
    let start = Instant::now();
    let busy = latency(&mut || {
        run(&node, &["backup", "create"], &file, &mut || {
            rss_peak = rss_peak.max(Usage::of(node.pid())?.rss);
            Ok(())
        })
    })?;
    let backup = start.elapsed();
    drop(bystanders);

    let other = Node::start_default()?;
    let start = Instant::now();
    run(&other, &["restore"], &file, &mut || Ok(()))?;
    let restore = start.elapsed();
    let restored = other.metric("hermod_queued_messages")?;
    if restored < (each * sessions as u64) as f64 {
        return Err(io::Error::other(format!("only {restored} messages were restored")));
    }
    Ok(BackupFigures {
        messages: each * sessions as u64,
        bytes: fs::metadata(&file)?.len(),
        backup,
        restore,
        latencies: [quiet, busy],
        rss: (rss_peak, rss),
    })
}

/// Runs a command for a node, and calls `meanwhile` again and again until the command ends.
fn run(node: &Node, action: &[&str], file: &Path, meanwhile: &mut dyn FnMut() -> io::Result<()>) -> io::Result<()> {
    let mut child = node.command(action)?.arg(file).stdout(Stdio::null()).spawn()?;
    loop {
        if let Some(status) = child.try_wait()? {
            return if status.success() {
                Ok(())
            } else {
                Err(io::Error::other(format!("{action:?} ended with {status}")))
            };
        }
        meanwhile()?;
        thread::sleep(Duration::from_millis(50));
    }
}
