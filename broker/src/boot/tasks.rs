//! Starts the threads and background tasks of a node.

use super::network::Network;
use crate::cluster::{self, Membership};
use base_task::service;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::delivery::tasks;
use hermod_data_path::delivery::tasks::StoreQueues;
use hermod_data_path::machine::disk::run_disk;
use hermod_data_path::shard;
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Starts the background tasks that serve the whole node. They run until `stop` is cancelled.
pub(super) fn start(
    node: &Arc<Node>,
    network: &Network,
    membership: Option<&Arc<Membership>>,
    queues: StoreQueues,
    timing_factor: u32,
    stop: &CancellationToken,
) {
    crate::services::presume_restore(node);
    tasks::start(node, queues, stop);
    service("clock", stop, Arc::clone(&network.clock).run(stop.clone()));
    service("disk space", stop, run_disk(Arc::clone(&node.disk), stop.clone()));
    let cluster = membership.map(|membership| membership.cluster.clone());
    service("dead nodes", stop, cluster::run_dead_nodes(Arc::clone(node), cluster, timing_factor, stop.clone()));
    if let Some(membership) = membership {
        start_in_cluster(membership, node, network, stop);
    }
}

/// Starts the tasks that a node needs only in a cluster.
fn start_in_cluster(membership: &Arc<Membership>, node: &Arc<Node>, network: &Network, stop: &CancellationToken) {
    for control in &membership.status.controls {
        let node = Arc::clone(node);
        control.listen(Box::new(move |kind, text| node.events.record_node(node.calendar.wall(), kind, text)));
    }
    let (clock, mesh, members) = (Arc::clone(&network.clock), Arc::clone(&network.mesh), membership.cluster.members());
    service("cluster time", stop, cluster::follow_clocks(clock, mesh, members, stop.clone()));
    service("members", stop, Arc::clone(membership).follow_members(Arc::clone(node), stop.clone()));
    let (gossip, host) = (membership.cluster.clone(), Arc::clone(&membership.status.host));
    service("copies", stop, cluster::copies::share(gossip.clone(), Arc::clone(&host), stop.clone()));
    service("disk space", stop, cluster::room::share(gossip, Arc::clone(node), host, stop.clone()));
    let (status, node) = (Arc::clone(&membership.status), Arc::clone(node));
    service("other clusters", stop, cluster::watch_other_clusters(status, node, stop.clone()));
}

/// Starts the threads that serve the clients (shards).
pub(super) fn start_shards(node: &Arc<Node>) -> io::Result<Vec<JoinHandle<()>>> {
    let shards = 0..node.shards.len();
    shards.map(|index| shard::spawn(u16::try_from(index).unwrap_or(u16::MAX), Arc::clone(node))).collect()
}
