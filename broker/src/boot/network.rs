//! Connects a starting node to the other nodes of its cluster, and creates the node's clock. In a cluster, this clock
//! follows the median of the clocks of all nodes.

use crate::cluster::{self, InCluster, JoinError, NodeCertificates, Sockets};
use base_rpc::{MemHub, Mesh};
use base_types::{NodeRun, SystemClock};
use hermod_data_path::machine::clock::RunningClock;
use node_config::Loaded;
use std::sync::Arc;

/// Connections of this node to the other nodes, and the clock that says when sessions and messages expire.
pub(super) struct Network {
    /// Sends remote procedure calls to other nodes. On a node without a cluster, each call to another node fails.
    pub(super) mesh: Arc<dyn Mesh>,
    pub(super) clock: Arc<RunningClock>,
    /// Gossip and RPC of the cluster; `None` for a node without a cluster.
    pub(super) cluster: Option<InCluster>,
    /// Certificates for the connections to other nodes; `None` without `clusterConfig.tls`.
    pub(super) certificates: Option<Arc<NodeCertificates>>,
}

impl Network {
    /// Begins to accept calls of other nodes, and to find these nodes by gossip.
    pub(super) async fn start(me: NodeRun, loaded: &Loaded, sockets: Option<Sockets>) -> Result<Self, JoinError> {
        let clock = RunningClock::open(Arc::new(SystemClock), &loaded.config.data_dir);
        let Some((config, sockets)) = loaded.cluster.as_ref().zip(sockets) else {
            return Ok(Self { mesh: Arc::new(MemHub::default().enter(me)), clock, cluster: None, certificates: None });
        };
        let (rpc, certificates) = cluster::listen(me, config, sockets.tcp).await?;
        cluster::serve_clock(&clock, &*rpc);
        cluster::confirm_downtime(&clock, &rpc, &loaded.config.data_dir).await;
        let gossip = cluster::start_gossip(me, config, &rpc, sockets.udp).await?;
        let cluster = InCluster { env: config.env.clone(), rpc: Arc::clone(&rpc), gossip };
        Ok(Self { mesh: rpc, clock, cluster: Some(cluster), certificates: certificates.map(Arc::new) })
    }
}
