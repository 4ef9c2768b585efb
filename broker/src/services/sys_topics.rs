//! Publishes the `$SYS/broker/…` topics, with statistics of the whole cluster. If there are several tenants, the
//! clients of each get only the statistics of their own tenant.

use base_cluster::Cluster;
use base_types::NodeId;
use hermod_data_path::delivery::node::Node;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use telemetry::{SysFigures, SysTopics};
use tokio_util::sync::CancellationToken;
use tracing::debug;

/// Interval between two publications of the `$SYS/broker/…` topics.
const PUBLISH_EVERY: Duration = Duration::from_secs(10);

/// Gossip key under which a node shares its own statistics.
const SYS_FACT: &str = "sys";

/// Shares the statistics of this node by gossip, and returns those of all live nodes of the cluster.
fn sys_figures(node: &Node, cluster: Option<&Cluster>) -> BTreeMap<NodeId, SysFigures> {
    let own = SysFigures::of(&node.metrics);
    let Some(cluster) = cluster else { return [(NodeId(0), own)].into() };
    if let Err(error) = cluster.publish(SYS_FACT, own.encode()) {
        debug!(%error, "the other nodes don't get the statistics of this node, so the sums that they publish under $SYS are too low");
    }
    let (members, facts) = (cluster.members().borrow().clone(), cluster.facts().borrow().clone());
    let others = members.live_peers().map(|member| member.run.node);
    let figures = others.filter_map(|node| Some((node, SysFigures::decode(facts.get(node, SYS_FACT)?))));
    figures.chain([(members.me, own)]).collect()
}

/// Publishes the `$SYS/broker/…` values until `stop`, and keeps them for later subscribers.
pub(crate) async fn run_sys(node: Arc<Node>, cluster: Option<Cluster>, stop: CancellationToken) {
    let mut topics = SysTopics::default();
    let mut last = node.clock.now();
    loop {
        let now = node.clock.now();
        let figures = sys_figures(&node, cluster.as_ref());
        let round = topics.round(&node.metrics, figures, now.duration_since(last));
        node.set_sys_messages(round);
        for id in node.directory.tenants() {
            let sys = node.sys_messages(&node.tenants.find(&id));
            for message in &sys {
                node.announce_here(&id, message);
            }
        }
        last = now;
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(PUBLISH_EVERY) => {}
        }
    }
}
