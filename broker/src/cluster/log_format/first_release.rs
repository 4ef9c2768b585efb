//! Detects nodes of release 0.0.0, which can't read the oldest log format that this release writes. A node stores
//! nothing, and accepts no clients, until it knows that all nodes run a later release.

use super::{is_live, readers};
use crate::cluster::facts::{ABOUT, LOG_FORMAT, LogFormats};
use crate::cluster::status::Status;
use base_cluster::{Facts, Members};
use base_kv_api::OLDEST_LOG_FORMAT;
use base_types::NodeId;
use std::collections::BTreeSet;
use tracing::warn;

/// Warns of each node with release 0.0.0 that is not yet in `known`, and adds it.
pub(super) fn warn_of_new(status: &Status, known: &mut BTreeSet<NodeId>) {
    let found = first_releases(&status.cluster.members().borrow(), &status.cluster.facts().borrow());
    for node in found.into_iter().filter(|node| known.insert(*node)) {
        warn!(%node, "{}", of_first_release(&status.name_of(node)));
    }
}

/// Returns the live nodes that run release 0.0.0. They share their addresses by gossip, but no format of the Raft log.
fn first_releases(members: &Members, facts: &Facts) -> Vec<NodeId> {
    let is_old = |node: &NodeId| facts.get(*node, ABOUT).is_some() && facts.get(*node, LOG_FORMAT).is_none();
    members.live_peers().map(|member| member.run.node).filter(is_old).collect()
}

fn of_first_release(name: &str) -> String {
    format!(
        "node {name} runs Hermod 0.0.0, which can't work together with this release: stop that node, and start it with \
         this release"
    )
}

/// Returns the reasons why this node stores nothing yet: nodes that run release 0.0.0, and missing nodes that may still
/// run it. Empty as soon as this node has found that all nodes run a later release.
pub(in crate::cluster) fn missing_upgrades(status: &Status) -> Vec<String> {
    if status.host.log_format().writes() >= OLDEST_LOG_FORMAT {
        return Vec::new();
    }
    let (members, facts) = (status.cluster.members().borrow().clone(), status.cluster.facts().borrow().clone());
    let old = first_releases(&members, &facts);
    let (readers, _) = readers(status, &members, &facts);
    let may_be_old =
        |(node, formats): &(NodeId, LogFormats)| !is_live(&members, *node) && formats.reads < OLDEST_LOG_FORMAT;
    let missing = readers.into_iter().filter(may_be_old).map(|(node, _)| {
        format!(
            "node {} is down, and may still have Hermod 0.0.0: start it with this release, or run `hermod evict {node}` \
             if it never returns",
            status.name_of(node)
        )
    });
    old.iter().map(|node| of_first_release(&status.name_of(*node))).chain(missing).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_cluster::{Cluster, ClusterOptions};
    use base_rpc::{Listen, Rpc, RpcConfig, Security};
    use base_types::{Incarnation, NodeRun};
    use hermod_data_path::testing::until;
    use std::net::SocketAddr;
    use tokio::net::{TcpListener, UdpSocket};

    /// Lets a node join the gossip of the nodes at these addresses.
    async fn join(node: u64, seeds: &[SocketAddr]) -> Cluster {
        let me = NodeRun { node: NodeId(node), incarnation: Incarnation(1) };
        let (tcp, udp) = loop {
            let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
            if let Ok(udp) = UdpSocket::bind(tcp.local_addr().unwrap()).await {
                break (tcp, udp);
            }
        };
        let rpc = Rpc::start(RpcConfig::new(me, "test", Listen::Bound(tcp), Security::Plain)).await.unwrap();
        let options = ClusterOptions {
            me,
            env: "test".to_owned(),
            advertise: None,
            seeds: seeds.iter().map(ToString::to_string).collect(),
            secrets: Vec::new(),
            is_certified: false,
            timing_factor: 1,
            seed: None,
        };
        Cluster::start(options, rpc, udp).await.unwrap()
    }

    #[tokio::test]
    async fn a_node_that_reports_no_log_format_runs_the_first_release() {
        let me = join(1, &[]).await;
        let (old, new) = (join(2, &[me.advertised()]).await, join(3, &[me.advertised()]).await);
        new.publish(LOG_FORMAT, LogFormats::default().encode()).unwrap();
        for node in [&old, &new] {
            node.publish(ABOUT, "the version and addresses").unwrap();
        }
        let facts = me.facts();
        let has_come = |node: &Cluster| facts.borrow().get(node.me().node, ABOUT).is_some();
        until("both nodes are known", || has_come(&old) && has_come(&new)).await;
        assert_eq!(first_releases(&me.members().borrow(), &facts.borrow()), [old.me().node]);
    }
}
