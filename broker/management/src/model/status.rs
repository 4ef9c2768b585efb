//! Data types for the nodes and stores of the cluster, as `hermod status` shows them.

use super::{Alarm, Balancer, Copy, Health, Member, Range};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::fmt;

/// Nodes, stores and problems of the cluster. A node without a cluster is a cluster of one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ClusterStatus {
    /// Name of the cluster (`clusterConfig.env`); `null` for a node without a cluster.
    pub env: Option<String>,
    /// Id of the node that answers.
    pub me: String,
    /// Nodes that this node has found since its start.
    pub nodes: Vec<NodeStatus>,
    /// Stores of the cluster.
    pub stores: Vec<StoreStatus>,
    /// Maximum number of further node failures after which all stores still accept data, whichever nodes fail; `null`
    /// if a store doesn't accept data now.
    pub tolerates: Option<usize>,
    /// Clients and messages of the whole cluster; `null` if the node that answers has release 0.2.0.
    #[serde(default)]
    pub totals: Option<Totals>,
    /// Current problems that need an operator.
    pub problems: Vec<Alarm>,
    /// Hints for operators that are no problems now.
    pub notes: Vec<Alarm>,
}

/// Clients and messages of all tenants on all nodes, about a second ago.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Totals {
    /// Number of connected clients.
    pub clients: u64,
    /// Number of stored sessions, with or without a connection.
    pub sessions: u64,
    /// Messages from clients per second.
    pub received_per_second: u64,
    /// Messages to clients per second.
    pub sent_per_second: u64,
    /// Size of the messages in queues and streams, and of the retained ones.
    pub stored_bytes: u64,
}

impl From<ClusterStatus> for Health {
    fn from(ClusterStatus { env, nodes, stores, tolerates, problems, notes, .. }: ClusterStatus) -> Self {
        let mut nodes: Vec<Member> = nodes.into_iter().map(|node| node.member).collect();
        nodes.sort_by(|a, b| (&a.name, &a.address).cmp(&(&b.name, &b.address)));
        let copy = |replica: &ReplicaStatus, role: &str| Copy {
            node: replica.node.clone(),
            role: role.to_owned(),
            lag: replica.lag,
            is_there: nodes.iter().any(|node| node.id == replica.node && node.is_there()),
        };
        let range = |store: &str, range: &RangeStatus| {
            let role =
                |voter: &ReplicaStatus| if Some(&voter.node) == range.leader.as_ref() { "leader" } else { "voter" };
            let voters = range.voters.iter().map(|voter| copy(voter, role(voter)));
            Range {
                store: store.to_owned(),
                range: range.range.clone(),
                is_available: range.available,
                wanted_voters: range.wanted_voters,
                copies: voters.chain(range.learners.iter().map(|learner| copy(learner, "learner"))).collect(),
            }
        };
        let ranges = stores.iter().flat_map(|store| store.ranges.iter().map(|it| range(&store.name, it))).collect();
        Self { name: env.unwrap_or_default(), nodes, ranges, tolerates, alarms: problems, notes }
    }
}

/// A node of the cluster, with its addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeStatus {
    /// State of the node, and the consequences of stopping it.
    #[serde(flatten)]
    pub member: Member,
    /// Number of times that the node was started.
    pub incarnation: u64,
    /// Whether the node answers over TCP; `null` if this node has not called it.
    pub answers_calls: Option<bool>,
    /// Hermod version of the node.
    pub version: String,
    /// Format of the Raft log that the node writes; `null` if the node that answers has release 0.1.0.
    pub log_format: Option<u32>,
    /// Services of the node, which are the same on all nodes.
    pub roles: String,
    /// URLs for MQTT clients.
    pub mqtt: Vec<String>,
    /// URL of the HTTP interface.
    pub api: String,
    /// Same as `isDraining`.
    pub draining: bool,
    /// Whether an operator has evicted the node since its last start.
    pub evicted: bool,
    /// Whether this node has answered the request.
    pub me: bool,
}

/// Stores of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Stores {
    /// Stores of the cluster.
    pub stores: Vec<StoreStatus>,
}

/// A store with its ranges. A range is a part of a store that one Raft group replicates.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct StoreStatus {
    /// Name of the store: `dist` (subscription routes), `inbox` (persistent sessions) or `retain` (retained messages).
    pub name: String,
    /// Ranges of the store.
    pub ranges: Vec<RangeStatus>,
    /// Maximum number of further node failures after which each range keeps its majority.
    pub tolerates: usize,
    /// Balancers of the store that give a reason for their last decision.
    pub balancers: Vec<Balancer>,
}

/// A range with its replicas and problems.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RangeStatus {
    /// Name of the range.
    pub range: String,
    /// Number of the range within its store.
    pub id: u64,
    /// Number of the Raft group, which rises with each recovery from a lost majority.
    pub epoch: u64,
    /// Whether the range can store data now.
    pub available: bool,
    /// Number of voters that the balancers aim for. Nodes of release 0.3.0 don't report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wanted_voters: Option<usize>,
    /// Id of the node that leads the range.
    pub leader: Option<String>,
    /// Replicas with a vote.
    pub voters: Vec<ReplicaStatus>,
    /// Replicas without a vote.
    pub learners: Vec<ReplicaStatus>,
    /// Number of voters that work and have caught up.
    pub in_sync: usize,
    /// Maximum number of further node failures after which the range keeps its majority.
    pub tolerates: usize,
    /// Problems of the range.
    pub why: Vec<String>,
}

/// A replica of a range.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ReplicaStatus {
    /// Id of the replica.
    pub replica: String,
    /// Id of the node that has the replica.
    pub node: String,
    /// Last known address of the node.
    pub address: Option<String>,
    /// Number of Raft log entries that the replica lacks; `null` if it is not known.
    pub lag: Option<u64>,
}

/// Replicas of a store on all nodes, as each node reports its own. Balancers decide from the same data.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct StoreLandscape {
    /// Name of the store.
    pub store: String,
    /// All known nodes.
    pub nodes: Vec<NodeReplicas>,
}

/// Replicas of a store on one node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct NodeReplicas {
    /// Id of the node.
    pub id: String,
    /// Whether the node is alive.
    pub alive: bool,
    /// Whether the node has reported its replicas.
    pub known: bool,
    /// Whether the node is stopping or in maintenance.
    pub draining: bool,
    /// Replicas on the node. `hermod balancer schema` describes their fields, under `replica`.
    pub replicas: Vec<Value>,
}

/// Balancers of all stores with their settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BalancerList {
    /// Stores, each with its balancers.
    pub stores: Vec<StoreBalancers>,
}

/// Balancers of a store with their settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StoreBalancers {
    /// Name of the store.
    pub name: String,
    /// Balancers of the store.
    pub balancers: Vec<Balancer>,
}

/// State of a balancer on one node, with the field names of BifroMQ.
#[derive(Debug, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BalancerState {
    /// Whether the balancer is disabled.
    pub(crate) disable: bool,
    /// Options that differ from the defaults.
    pub(crate) load_rules: Map<String, Value>,
    /// Time of the last change by an operator, in milliseconds since 1970; 0 if there was none.
    pub(crate) hlc: u64,
}

/// Store, and balancer of that store, to which a request applies. Each of them can also be a header, as in BifroMQ.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Named {
    /// Name of the store: `dist`, `inbox` or `retain`. BifroMQ's names, such as `dist.worker`, work too.
    #[serde(alias = "storeName", alias = "store")]
    pub store_name: String,
    /// Name of the balancer, or of its class in BifroMQ.
    pub balancer_factory_class: String,
}

impl Named {
    /// Returns whether the request applies to a store. A request that names no store applies to all.
    #[must_use]
    pub fn selects(&self, store: &str) -> bool {
        self.store_name.is_empty() || self.store_name.split('.').next() == Some(store)
    }
}

/// Node to evict.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ToEvict {
    /// Id of the node.
    pub node: String,
    /// Evict the node even if a store loses its Raft majority without it.
    pub force: bool,
}

/// Result of an eviction.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EvictedNode {
    /// Id of the evicted node.
    pub evicted: String,
    /// Id and last known address of the evicted node.
    pub name: String,
}

/// Result of a change of a balancer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ChangedBalancer {
    /// Store whose balancer was changed.
    pub store: String,
    /// Name of the balancer.
    pub balancer: String,
}

impl fmt::Display for ChangedBalancer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "balancer {} of store {}", self.balancer, self.store)
    }
}
