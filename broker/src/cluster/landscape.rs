//! Creates the landscape of a store: the state of all nodes and replicas, from which balancers decide. It comes from
//! gossip, and from the list of nodes that this node knew before its restart.

use super::facts::{EVICTED, LogFormats, decode_nodes};
use super::known_nodes::{KnownNodes, LastSeen};
use super::names::{Described, Names};
use super::reports::NodeReports;
use base_cluster::{Facts, Joined, MemberState, Members};
use base_kv_api::balance::{self, Landscape, Liveness, NodeView, ReplicaView};
use base_types::{NodeId, NodeRun};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

/// The stores in the order in which their leaders are spread over the nodes. Each store considers only the leaders of
/// those before it.
const SPREADING: [&str; 3] = ["inbox", "dist", "retain"];
/// Time for which balancers assume that an evicted node has been gone, even if it was evicted just now. So they replace
/// its replicas at once, like those of a node that has been gone for long.
const EVICTED_AGE: Duration = Duration::from_secs(24 * 3600);
/// Time after the start of this node within which it finds all live nodes by gossip. A node that it knew before the
/// restart and has not found by then counts as dead.
pub(super) const MEETING: Duration = Duration::from_secs(5);

/// Everything that this node knows of the cluster at one moment.
pub(crate) struct Picture<'a> {
    pub(crate) members: &'a Members,
    pub(crate) facts: &'a Facts,
    pub(crate) joined: Joined,
    /// Start of this process. Balancers measure time from here.
    pub(crate) start: Instant,
    pub(crate) now: Instant,
    /// Nodes that this node has found by gossip, now or before its restart.
    pub(crate) known_nodes: &'a KnownNodes,
    pub(crate) names: &'a Names,
    pub(crate) reports: &'a NodeReports,
    /// Format of the Raft log that this node writes.
    pub(crate) writes: u32,
    /// This node is about to stop, or was taken out for maintenance.
    pub(crate) draining: bool,
}

/// Returns the nodes that operators have evicted, as all nodes report them by gossip. Each entry has the number of a
/// node's start (incarnation): the eviction applies to this start and to earlier ones, and no longer after a restart.
pub(crate) fn evicted(members: &Members, facts: &Facts) -> Vec<NodeRun> {
    let published = members.nodes.keys().filter_map(|node| facts.get(*node, EVICTED));
    let published = published.filter_map(|bytes| decode_nodes(bytes.clone()).ok()).flatten();
    // If nobody knew the last start of a node, its eviction has the highest number. It ends when gossip meets the node.
    let is_met = |run: &NodeRun| members.get(run.node).is_some_and(|member| member.addr.port() != 0);
    published.filter(|run| run.incarnation.0 < u64::MAX || !is_met(run)).chain(facts.evicted()).collect()
}

impl Picture<'_> {
    fn described(&self, node: NodeId) -> Described {
        self.reports.get(&node).map_or_else(|| self.names.of(node, self.facts), |report| report.described.clone())
    }

    /// Returns the last known address of a node. Gossip reports evicted nodes that it has not met without an address.
    fn address(&self, node: NodeId) -> Option<SocketAddr> {
        let met = self.members.get(node).map(|member| member.addr).filter(|address| address.port() != 0);
        met.or_else(|| Some(self.known_nodes.get(&node)?.addr).filter(|address| address.port() != 0))
    }

    /// Returns how many ranges each live node leads, of the stores whose leaders are spread before those of `store`.
    fn other_leaders(&self, store: &str) -> BTreeMap<NodeId, usize> {
        let mut leaders = BTreeMap::new();
        for member in self.members.nodes.values().filter(|member| member.state.is_live()) {
            let node = member.run.node;
            let before = SPREADING.into_iter().take_while(|other| *other != store);
            let count: usize = before.filter_map(|other| Some(self.reports.get(&node)?.of(other)?.leaders)).sum();
            leaders.extend((count > 0).then_some((node, count)));
        }
        leaders
    }

    /// Returns the state of all nodes and replicas of a store. `own` are the replicas on this node, whose state is
    /// newer than the one that this node has shared by gossip.
    pub(crate) fn landscape(&self, store: &'static str, own: Vec<ReplicaView>) -> Landscape {
        let me = self.members.me;
        let mut own = Some(own);
        let mut nodes = BTreeMap::new();
        for (id, member) in &self.members.nodes {
            let ago = |since: Instant| self.now.saturating_duration_since(since);
            let liveness = match member.state {
                MemberState::Alive | MemberState::Suspect => Liveness::Alive,
                MemberState::Dead(since) => Liveness::Dead(ago(since)),
                MemberState::Left(since) => Liveness::Left(ago(since)),
            };
            let is_me = *id == me;
            let shared = self.reports.get(id);
            let report = shared.and_then(|shared| shared.of(store));
            let replicas = if is_me { own.take() } else { report.and_then(|report| report.replicas.clone()) };
            let draining = if is_me { self.draining } else { shared.is_some_and(|shared| shared.draining) };
            let sealed = shared.map_or(LogFormats::default().sealed, |shared| shared.sealed);
            let Described { name, labels } = self.described(*id);
            let view = NodeView {
                run: member.run,
                address: self.address(*id),
                name,
                labels,
                liveness,
                draining,
                outdated: !is_me && sealed < self.writes,
                room: balance::Room::Enough,
                full: false,
                load: balance::Load::default(),
                region: balance::RegionState::Active,
                known: replicas.is_some(),
                unmet: false,
                replicas: replicas.unwrap_or_default(),
                settings: report.map(|report| report.settings.clone()).unwrap_or_default(),
            };
            nodes.insert(*id, view);
        }
        for (id, node) in self.known_nodes {
            let since = self.now.saturating_duration_since(self.start);
            let liveness = match node.last_seen {
                LastSeen::Gone => Liveness::Removed(since),
                LastSeen::Stopped => Liveness::Left(since),
                LastSeen::Met => Liveness::Dead(since),
            };
            match nodes.get_mut(id) {
                Some(view) => {
                    if let (Liveness::Dead(since) | Liveness::Left(since), LastSeen::Gone) =
                        (view.liveness, node.last_seen)
                    {
                        view.liveness = Liveness::Removed(since);
                    }
                }
                None if node.last_seen != LastSeen::Met || since > MEETING => {
                    let Described { name, labels } = self.described(*id);
                    let view = NodeView { name, labels, liveness, ..NodeView::unknown(node.run) };
                    nodes.insert(*id, NodeView { address: self.address(*id), ..view });
                }
                None => {}
            }
        }
        for node in evicted(self.members, self.facts) {
            let gone = Liveness::Removed(EVICTED_AGE);
            match nodes.get_mut(&node.node) {
                // The node was restarted after its eviction.
                Some(view) if view.run.incarnation > node.incarnation || view.liveness == Liveness::Alive => {}
                Some(view) => view.liveness = gone,
                None => {
                    nodes.insert(node.node, NodeView { liveness: gone, ..NodeView::unknown(node) });
                }
            }
        }
        let joined = match self.joined {
            // A node that is its own seed must not take itself for a new cluster after a restart.
            _ if self.known_nodes.keys().any(|id| !nodes.contains_key(id)) => {
                balance::Joined::Looking { since: self.now.saturating_duration_since(self.start) }
            }
            Joined::Alone => balance::Joined::Alone,
            Joined::Majority => balance::Joined::Majority,
            Joined::Looking { since } => {
                balance::Joined::Looking { since: since.saturating_duration_since(self.start) }
            }
        };
        let other_leaders = self.other_leaders(store);
        let store = store.to_owned();
        Landscape { me, store, nodes, joined, missing_seeds: 0, other_leaders, surveys: Vec::new() }
    }
}
