//! Cleans up after nodes that have crashed or restarted: removes the subscription routes to their clients, marks the
//! persistent sessions of these clients as disconnected, and removes them from the groups of streams. In each store,
//! the node that leads the Raft group of the store does this for the whole cluster.

use super::landscape::evicted;
use base_cluster::{Cluster, Members};
use base_types::NodeRun;
use hermod_data_path::delivery::node::Node;
use management::Condition;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

/// Interval between two searches for subscription routes and persistent sessions that still name a crashed or restarted
/// node. One search is not enough, because a change that a node sent before its crash may be committed later.
const SEARCH_EVERY: Duration = Duration::from_secs(2);

/// Interval between two searches for routes and sessions of crashed or restarted nodes during [`STARTING`]. It is
/// short, because the wills of clients that a crash disconnected must be published soon.
const SEARCH_AT_START: Duration = Duration::from_millis(50);

/// Time after the start of this node during which it searches for routes and sessions of crashed nodes more often
/// ([`SEARCH_AT_START`]). A store can be cleaned only once its Raft group has a leader, and usually it has one within
/// this time.
const STARTING: Duration = Duration::from_secs(10);

/// Time for which this node, after its own start, waits for nodes that are absent from the cluster. Nodes that are
/// still absent after this time count as dead. An operator can evict them earlier.
const ABSENCE_MAX: Duration = Duration::from_secs(300);

/// Cleans up after crashed or restarted nodes until `stop`. A node without a cluster (`cluster` is `None`) cleans up
/// after its own earlier runs.
pub(crate) async fn run_dead_nodes(node: Arc<Node>, cluster: Option<Cluster>, stop: CancellationToken) {
    let start = Instant::now();
    let mut members = cluster.as_ref().map(Cluster::members);
    loop {
        let view = cluster.as_ref().zip(members.as_mut()).map(|(cluster, members)| {
            let members = Arc::clone(&members.borrow_and_update());
            let evicted = evicted(&members, &cluster.facts().borrow());
            View { members, evicted, drops_absent: start.elapsed() > ABSENCE_MAX }
        });
        let is_dead = |run: NodeRun| run != node.run && view.as_ref().is_none_or(|view| view.is_dead(run));
        // A standalone node that leads its stores finds everything in one search.
        let mut is_complete = cluster.is_none() && node.dist.leads() && node.inbox.leads();
        remove_routes(&node, is_dead).await;
        // A worker of an absent node would hold up its group, and has no will that could be published too early.
        let is_absent = |run| start.elapsed() > STARTING && view.as_ref().is_some_and(|view| view.is_absent(run));
        if let Err(error) = node.inbox.streams().evict(|run| is_dead(run) || is_absent(run)).await {
            is_complete = false;
            debug!(%error, "workers on a crashed or restarted node can't be removed from their groups yet; tries again");
        }
        // A node without a cluster does this before it accepts clients (`Running::resume_sessions`). Here it only
        // repeats an attempt that failed.
        // During the promotion of a region, all nodes accept no clients, and `defer_wills` does this.
        if (cluster.is_some() || start.elapsed() > STARTING) && !node.conditions.has(Condition::Promoting) {
            detach_sessions(&node, is_dead).await;
        }
        let changed = async {
            match &mut members {
                Some(members) => members.changed().await.is_ok(),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = stop.cancelled() => return,
            goes_on = changed => if !goes_on { return },
            () = sleep(if start.elapsed() < STARTING && !is_complete { SEARCH_AT_START } else { SEARCH_EVERY }) => {}
        }
    }
}

/// Nodes of the cluster, as this node knows them.
struct View {
    members: Arc<Members>,
    /// Nodes that an operator evicted, each with its incarnation number, which grows with each start of the node.
    evicted: Vec<NodeRun>,
    /// Whether nodes that are not members of the cluster count as dead.
    drops_absent: bool,
}

impl View {
    /// Returns whether a node has stayed away after all nodes were down. Membership does not list such a node.
    fn is_absent(&self, run: NodeRun) -> bool {
        self.members.get(run.node).is_none()
    }

    fn is_dead(&self, run: NodeRun) -> bool {
        self.members.is_gone(run) || self.is_absent(run) && (self.drops_absent || self.is_evicted(run))
    }

    fn is_evicted(&self, run: NodeRun) -> bool {
        self.evicted.iter().any(|evicted| evicted.node == run.node && evicted.incarnation >= run.incarnation)
    }
}

/// Removes the subscription routes to crashed or restarted nodes, if this node leads the Raft group of the routes.
async fn remove_routes(node: &Node, is_dead: impl Fn(NodeRun) -> bool) {
    let dead_routes = node.dist.leads().then(|| node.dist.runs()).into_iter().flatten();
    for (run, routes) in dead_routes.filter(|(run, _)| is_dead(*run)) {
        match node.dist.forget_run(run).await {
            Ok(_) => info!(node = %run.node, routes, "removed subscription routes to a crashed or restarted node"),
            Err(error) => {
                debug!(node = %run.node, %error, "subscription routes to a crashed or restarted node can't be removed yet; tries again");
            }
        }
    }
}

/// Marks the persistent sessions as disconnected whose clients were connected to crashed or restarted nodes, if this
/// node leads the Raft group of the sessions.
async fn detach_sessions(node: &Node, is_dead: impl Fn(NodeRun) -> bool) {
    let dead_holders = node.inbox.leads().then(|| node.inbox.holders()).into_iter().flatten();
    for (run, sessions) in dead_holders.filter(|(run, _)| is_dead(*run)) {
        // Without a cluster, the clients can connect only to this node, which has just restarted. So they get some time
        // to do that before their wills are published.
        let detached = match node.other_nodes.is_in_cluster() {
            true => node.inbox.detach_node(run).await,
            false => node.inbox.resume(node.run).await,
        };
        match detached {
            Ok(_) => {
                info!(node = %run.node, sessions, "marked the persistent sessions of a crashed or restarted node as disconnected")
            }
            Err(error) => {
                debug!(node = %run.node, %error, "persistent sessions of a crashed or restarted node can't be marked as disconnected yet; tries again");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::{ClientId, ClientKey, Incarnation, SubscriptionFilter, TenantId};
    use bytestring::ByteString;
    use dist_worker::api::{Receiver, Route};
    use hermod_data_path::testing::{self, until};
    use inbox_api::{Adopts, Attach};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_without_a_cluster_cleans_up_after_its_earlier_runs() {
        let cluster = testing::Cluster::start(1).await;
        let node = &cluster.members[0].node;
        let dead = NodeRun { incarnation: Incarnation(0), ..node.run };
        let tenant = TenantId::default();
        for run in [dead, node.run] {
            let filter = SubscriptionFilter::parse(&ByteString::from_static("t")).unwrap();
            let route = Route { tenant: tenant.clone(), filter, receiver: Receiver::Node(run) };
            node.dist.add(vec![route]).await.unwrap();
            let client = ClientId::new(format!("client of run {}", run.incarnation.0)).unwrap();
            let attach = Attach {
                inbox: ClientKey { tenant: tenant.clone(), client },
                clean_start: false,
                expiry_secs: 60,
                owner: ByteString::new(),
                adopts: Adopts::Anybodys,
                rules: inbox_api::SessionRules::Unknown,
                node: run,
                since: 0,
                will: None,
                limits: node.tenants.defaults().queue_limits(),
                expected: None,
            };
            node.inbox.attach(attach).await.unwrap();
        }
        node.inbox.resume(node.run).await.unwrap();
        let stop = CancellationToken::new();
        let cleaner = tokio::spawn(run_dead_nodes(Arc::clone(node), None, stop.clone()));
        until("only the living run has a route and a persistent session", || {
            node.dist.runs() == [(node.run, 1)] && node.inbox.holders() == [(node.run, 1)]
        })
        .await;
        stop.cancel();
        cleaner.await.unwrap();
    }
}
