//! Cleans up after nodes that have crashed or restarted: removes the subscription routes to their clients, marks the
//! persistent sessions of these clients as disconnected, and removes them from the groups of streams. In each store,
//! the node that leads the Raft group of the store does this for the whole cluster.

use super::landscape::evicted;
use base_cluster::{Cluster, MemberState, Members};
use base_types::NodeRun;
use hermod_data_path::delivery::node::Node;
use management::Condition;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

/// Interval between two searches for subscription routes and persistent sessions that still name a crashed or restarted
/// node. One search is not enough, because a change that a node sent before its crash may be committed later.
const SEARCH_EVERY: Duration = Duration::from_secs(2);

/// Interval between two searches for routes and sessions of crashed or restarted nodes during [`STARTING`], and
/// while [`View::is_undecided`]. It is short, because the wills of clients that a crash disconnected must be published
/// soon.
const SEARCH_SOON: Duration = Duration::from_millis(50);

/// Time after the start of this node during which it searches for routes and sessions of crashed nodes more often
/// ([`SEARCH_SOON`]). A store can be cleaned only once its Raft group has a leader, and usually it has one within
/// this time.
const STARTING: Duration = Duration::from_secs(10);

/// Time for which this node, after its own start, waits for nodes that are absent from the cluster. Nodes that are
/// still absent after this time count as dead. An operator can evict them earlier.
const ABSENCE_MAX: Duration = Duration::from_secs(300);

/// Time for which a new leader ignores the deaths that it recorded before it became the leader. It may have been cut
/// off then, and a Raft group can heal sooner than gossip does.
const GOSSIP_HEALS: Duration = Duration::from_secs(3);

/// Time after an election in which a death may still follow from a suspicion that began during a cut. The death of a
/// crashed leader is usually recorded later.
const OLD_SUSPICION: Duration = Duration::from_millis(1200);

/// Cleans up after crashed or restarted nodes until `stop`. A node without a cluster (`cluster` is `None`) cleans up
/// after its own earlier runs.
pub(crate) async fn run_dead_nodes(
    node: Arc<Node>,
    cluster: Option<Cluster>,
    timing_factor: u32,
    stop: CancellationToken,
) {
    let start = Instant::now();
    let mut members = cluster.as_ref().map(Cluster::members);
    let (mut led, mut elected) = (Led::default(), start);
    loop {
        let before = std::mem::replace(&mut led, Led::by(&node));
        if led.has_more_than(&before) {
            elected = Instant::now();
        }
        let view = cluster.as_ref().zip(members.as_mut()).map(|(cluster, members)| {
            let members = Arc::clone(&members.borrow_and_update());
            let evicted = evicted(&members, &cluster.facts().borrow());
            let doubts_until = doubts_until(elected, Instant::now(), timing_factor);
            View { members, evicted, drops_absent: start.elapsed() > ABSENCE_MAX, doubts_until }
        });
        // A standalone node that leads its stores finds everything in one search.
        let is_final = cluster.is_none() && led.routes && led.sessions;
        let refuted = async {
            match view.as_ref().zip(members.clone()) {
                Some((view, mut members)) => members.wait_for(|now| view.is_refuted_by(now)).await.is_ok(),
                None => std::future::pending().await,
            }
        };
        // A search can wait for a quorum for many seconds, and must not go on when a node has returned meanwhile.
        let has_evicted = tokio::select! {
            biased;
            goes_on = refuted => if goes_on { continue } else { return },
            has_evicted = search(&node, view.as_ref(), start) => has_evicted,
        };
        let is_complete = is_final && has_evicted;
        let is_urgent = start.elapsed() < STARTING && !is_complete || view.as_ref().is_some_and(View::is_undecided);
        let changed = async {
            match &mut members {
                Some(members) => members.changed().await.is_ok(),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = stop.cancelled() => return,
            goes_on = changed => if !goes_on { return },
            () = sleep(if is_urgent { SEARCH_SOON } else { SEARCH_EVERY }) => {}
        }
    }
}

/// Returns the time up to which a leader doubts the deaths that it has recorded, or `None` once gossip has healed.
fn doubts_until(elected: Instant, now: Instant, timing_factor: u32) -> Option<Instant> {
    (now < elected + GOSSIP_HEALS * timing_factor).then_some(elected + OLD_SUSPICION * timing_factor)
}

/// Cleans up once in the Raft groups that this node leads. Returns false if stream workers could not be removed.
async fn search(node: &Node, view: Option<&View>, start: Instant) -> bool {
    let is_dead = |run: NodeRun| run != node.run && view.is_none_or(|view| view.is_dead(run));
    remove_routes(node, is_dead).await;
    // A worker of an absent node would hold up its group, and has no will that could be published too early.
    let is_absent = |run| start.elapsed() > STARTING && view.is_some_and(|view| view.is_absent(run));
    let evicted = node.inbox.streams().evict(|run| is_dead(run) || is_absent(run)).await;
    if let Err(error) = &evicted {
        debug!(%error, "workers on a crashed or restarted node can't be removed from their groups yet; tries again");
    }
    // A node without a cluster does this before it accepts clients (`Running::resume_sessions`). Here it only repeats
    // an attempt that failed.
    // During the promotion of a region, all nodes accept no clients, and `defer_wills` does this.
    if (view.is_some() || start.elapsed() > STARTING) && !node.conditions.has(Condition::Promoting) {
        detach_sessions(node, is_dead).await;
    }
    evicted.is_ok()
}

/// Raft groups that this node leads.
#[derive(Default)]
struct Led {
    routes: bool,
    /// Whether this node leads any range of the sessions.
    sessions: bool,
    /// Ranges of the sessions that it does not lead, if there are several.
    elsewhere: Vec<u64>,
}

impl Led {
    fn by(node: &Node) -> Self {
        Self { routes: node.dist.leads(), sessions: node.inbox.leads(), elsewhere: node.inbox.led_elsewhere() }
    }

    fn has_more_than(&self, before: &Self) -> bool {
        self.routes && !before.routes
            || self.sessions && !before.sessions
            || before.elsewhere.iter().any(|range| !self.elsewhere.contains(range))
    }
}

/// Nodes of the cluster, as this node knows them.
struct View {
    members: Arc<Members>,
    /// Nodes that an operator evicted, each with its incarnation number, which grows with each start of the node.
    evicted: Vec<NodeRun>,
    /// Whether nodes that are not members of the cluster count as dead.
    drops_absent: bool,
    /// See [`doubts_until`].
    doubts_until: Option<Instant>,
}

impl View {
    /// Returns whether a node has stayed away after all nodes were down. Membership does not list such a node.
    fn is_absent(&self, run: NodeRun) -> bool {
        self.doubts_until.is_none() && self.members.get(run.node).is_none()
    }

    fn is_dead(&self, run: NodeRun) -> bool {
        let Some(member) = self.members.get(run.node) else {
            return self.is_evicted(run) || self.drops_absent && self.is_absent(run);
        };
        match member.state {
            MemberState::Dead(since) if member.run == run && !self.is_evicted(run) => {
                self.doubts_until.is_none_or(|until| until < since)
            }
            _ => self.members.is_gone(run),
        }
    }

    /// Returns whether a node may count as dead soon. Elections must then be noticed in time to precede that death.
    fn is_undecided(&self) -> bool {
        self.doubts_until.is_some() || self.members.nodes.values().any(|member| member.state == MemberState::Suspect)
    }

    /// Returns whether a process that is dead or absent in this view is live in a newer list of members.
    fn is_refuted_by(&self, newer: &Members) -> bool {
        newer.live_peers().any(|member| self.members.is_gone(member.run) || self.members.get(member.run.node).is_none())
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
    use base_cluster::Member;
    use base_types::{ClientId, ClientKey, Incarnation, NodeId, SubscriptionFilter, TenantId};
    use bytestring::ByteString;
    use dist_worker::api::{Receiver, Route};
    use hermod_data_path::testing::{self, until};
    use inbox_api::{Adopts, Attach};

    const OTHER: NodeRun = NodeRun { node: NodeId(2), incarnation: Incarnation(2) };

    fn members(run: NodeRun, state: MemberState) -> Members {
        let member = Member { run, addr: ([127, 0, 0, 1], 1).into(), state, rpc: None };
        Members { me: NodeId(1), nodes: [(run.node, member)].into() }
    }

    fn view(state: MemberState, doubts_until: Option<Instant>) -> View {
        View { members: Arc::new(members(OTHER, state)), evicted: Vec::new(), drops_absent: true, doubts_until }
    }

    #[test]
    fn a_new_leader_ignores_deaths_that_it_may_have_recorded_while_it_was_cut_off() {
        let start = Instant::now();
        let [before, elected, soon, after, healed] =
            [0, 1000, 1100, 2500, 4000].map(|ms| start + Duration::from_millis(ms));
        let doubts = |now| doubts_until(elected, now, 1);
        let absent = NodeRun { node: NodeId(3), ..OTHER };
        let mut new = view(MemberState::Dead(before), doubts(soon));
        assert!(!new.is_dead(OTHER) && !new.is_dead(absent));
        assert!(new.is_dead(NodeRun { incarnation: Incarnation(1), ..OTHER }), "a restart is certain");
        new.evicted = vec![OTHER, absent];
        assert!(new.is_dead(OTHER) && new.is_dead(absent), "an eviction is certain");
        assert!(view(MemberState::Left(before), doubts(soon)).is_dead(OTHER));
        assert!(!view(MemberState::Dead(soon), doubts(soon)).is_dead(OTHER), "the suspicion began in the cut");
        assert!(view(MemberState::Dead(after), doubts(after)).is_dead(OTHER));
        let settled = view(MemberState::Dead(before), doubts(healed));
        assert!(settled.is_dead(OTHER) && settled.is_dead(absent));
    }

    #[test]
    fn a_search_is_refuted_only_if_the_same_process_returns() {
        let view = view(MemberState::Dead(Instant::now()), None);
        assert!(view.is_refuted_by(&members(OTHER, MemberState::Alive)));
        assert!(!view.is_refuted_by(&view.members));
        assert!(!view.is_refuted_by(&members(NodeRun { incarnation: Incarnation(3), ..OTHER }, MemberState::Alive)));
    }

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
        let cleaner = tokio::spawn(run_dead_nodes(Arc::clone(node), None, 1, stop.clone()));
        until("only the living run has a route and a persistent session", || {
            node.dist.runs() == [(node.run, 1)] && node.inbox.holders() == [(node.run, 1)]
        })
        .await;
        stop.cancel();
        cleaner.await.unwrap();
    }
}
