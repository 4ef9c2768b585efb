//! Compares the rate at which Hermod and NATS store messages on disk, on one node and on three.

use super::queued::Queued;
use super::{Figures, TIMEOUT, Target};
use crate::lab::{Cluster, ClusterSetup, Net};
use crate::wire::Level;
use crate::{Node, Peer};
use std::io;
use std::path::Path;
use tempfile::TempDir;

const LOAD: Queued = Queued { sessions: 10, each: 2_000, shared: false, drained: false };

/// Broker that stores the messages of persistent sessions on disk.
#[derive(Clone, Copy, Debug)]
pub enum DurableBroker<'a> {
    /// Hermod, which calls fsync before each acknowledgement.
    Hermod,
    /// NATS with JetStream.
    Nats {
        /// Path of `nats-server`.
        program: &'a Path,
        /// Whether it calls fsync before each acknowledgement. By default, it does so every two minutes.
        syncs: bool,
    },
}

impl DurableBroker<'_> {
    /// Starts a number of nodes, each of which stores all messages, and queues 20,000 messages with QoS 1 for ten
    /// offline sessions. CPU time and memory in the result are those of the node that has the clients.
    ///
    /// # Errors
    /// A node does not start, or refuses a client.
    pub fn store(self, nodes: usize) -> io::Result<Figures> {
        let run = |address, pid| LOAD.run(&Target::new(address, pid, Level::V4));
        match self {
            Self::Nats { program, syncs } => {
                let peers = Peer::nats(program, nodes, syncs)?;
                run(peers[0].mqtt(), peers[0].pid())
            }
            Self::Hermod if nodes == 1 => {
                let node = Node::start_default()?;
                run(node.mqtt(), node.pid())
            }
            Self::Hermod => {
                let (net, scratch) = (Net::loopback(nodes), TempDir::new()?);
                let cluster = Cluster::start(&net, ClusterSetup::of(nodes)?, scratch.path(), TIMEOUT)?;
                run(cluster.mqtt(0), cluster.pid(0).unwrap_or(0))
            }
        }
    }
}
