//! Data types for the state of the cluster: nodes, Raft groups, balancers, and the number of failures that it
//! tolerates.

use super::Alarm;
use crate::Condition;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// State of the cluster as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Health {
    /// Name of the cluster (`clusterConfig.env`); empty for a node that runs alone.
    pub name: String,
    /// Nodes of the cluster, ordered by address.
    pub nodes: Vec<Member>,
    /// Ranges of all stores. A range is a part of a store that one Raft group replicates.
    pub ranges: Vec<Range>,
    /// Maximum number of further node failures after which all stores still accept data, whichever nodes fail; `null`
    /// if a store doesn't accept data now.
    pub tolerates: Option<usize>,
    /// Current problems that need an operator.
    pub alarms: Vec<Alarm>,
    /// Hints for operators that are no problems now, such as different users on the nodes.
    #[serde(default)]
    pub notes: Vec<Alarm>,
}

impl Health {
    /// Returns whether one of the alarms has this condition.
    pub(crate) fn has(&self, condition: Condition) -> bool {
        self.alarms.iter().any(|alarm| alarm.condition() == condition)
    }
}

/// A node of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Member {
    /// Id of the node.
    pub id: String,
    /// Name of the node in its configuration, or its address if it has none.
    pub name: String,
    /// Address of the node.
    pub address: String,
    /// Labels of the node in its configuration.
    pub labels: BTreeMap<String, String>,
    /// State of the node: `alive`, `suspect`, `dead` or `left`.
    pub state: String,
    /// Seconds since the node failed or left the cluster.
    pub for_seconds: Option<u64>,
    /// Whether the node is stopping or in maintenance. A node in maintenance runs, but hands its clients and Raft
    /// leaderships over to other nodes.
    pub is_draining: bool,
    /// Whether the disk of the node is so full that the node refuses messages. It takes no vote from a drained node.
    pub is_disk_full: bool,
    /// Reason why the node accepts no clients: `drained`, `standby` or `full`.
    pub takes_no_clients: Option<String>,
    /// Ranges (parts of the stores, each with a Raft group of its own) that would lose the majority of their voters if
    /// this node stopped. These ranges could then store no data. The list is empty if the node can be stopped safely.
    pub stop_breaks: Vec<String>,
    /// Reason why clients would be refused if this node stopped, although all ranges keep their majority: it is the
    /// last one of a group, the active region needs this standby node, or its region is being promoted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_refuses: Option<String>,
    /// Stores whose Raft group the node leads. After its stop, writes to these stores wait for a new leader.
    pub leads: Vec<String>,
}

impl Member {
    /// Returns true if the state of the node is `alive` or `suspect`, and false if it is `dead` or `left`.
    #[must_use]
    pub fn is_there(&self) -> bool {
        self.state == "alive" || self.state == "suspect"
    }

    /// Returns whether the cluster stores data and accepts all clients without this node.
    #[must_use]
    pub fn can_stop(&self) -> bool {
        !self.is_there() || self.stop_breaks.is_empty() && self.stop_refuses.is_none()
    }
}

/// A range and its copies. A range is a part of a store that one Raft group replicates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Range {
    /// Store to which the range belongs: `dist` (subscription routes), `inbox` (persistent sessions) or `retain`
    /// (retained messages).
    pub store: String,
    /// Id of the range.
    pub range: String,
    /// Whether the range can store data at the moment.
    pub is_available: bool,
    /// Number of voters that the balancers aim for. Nodes of release 0.3.0 don't report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wanted_voters: Option<usize>,
    /// Copies of the range.
    pub copies: Vec<Copy>,
}

/// A copy (replica) of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Copy {
    /// Id of the node that holds the copy.
    pub node: String,
    /// Role of the copy: `leader`, `voter` or `learner`.
    pub role: String,
    /// Number of Raft log entries that the copy lacks; `null` if it is not known.
    pub lag: Option<u64>,
    /// Whether the node of the copy answers.
    pub is_there: bool,
}

impl Range {
    /// Returns the number of voters, and how many of them answer.
    #[must_use]
    pub fn voters(&self) -> (usize, usize) {
        let voters = self.copies.iter().filter(|copy| copy.role != "learner");
        (voters.clone().count(), voters.filter(|copy| copy.is_there).count())
    }
}

/// A balancer with its current state. A balancer is a policy that decides which nodes hold and lead the replicas of a
/// store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Balancer {
    /// Store whose replicas the balancer manages.
    pub store: String,
    /// Name of the balancer.
    pub name: String,
    /// Whether the balancer is enabled.
    pub is_enabled: bool,
    /// Same as `isEnabled`.
    pub enabled: bool,
    /// Whether the balancer can't be disabled.
    pub always_on: bool,
    /// Command line, if the balancer is a separate program.
    pub program: Option<Vec<String>>,
    /// Options that differ from the defaults.
    pub options: Map<String, Value>,
    /// Time of the last change by an operator, in milliseconds since 1970; `null` if there was none.
    pub changed_at_millis: Option<u64>,
    /// Reason for the balancer's last command, or the reason why it gives none at the moment.
    pub says: Option<String>,
    /// Reason why the balancer does not work, if it has failed.
    pub trouble: Option<String>,
}

/// Decision of a balancer to change the replicas of a store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Decision {
    /// Time of the balancer's decision, in milliseconds since 1970, by the wall clock of its node.
    pub at_millis: u64,
    /// Address of the node on which the balancer made the decision.
    pub node: String,
    /// Store whose replicas the balancer changes: `dist`, `inbox` or `retain`.
    pub store: String,
    /// Name of the balancer.
    pub balancer: String,
    /// Change that the balancer decided on.
    pub command: String,
    /// The balancer's reason for the change.
    pub why: String,
    /// State of the change: `under way`, `done` or `refused`.
    pub outcome: String,
    /// Time at which the change was done or refused, in milliseconds since 1970.
    pub settled_at_millis: Option<u64>,
    /// Reason why the change was refused.
    pub refusal: Option<String>,
    /// The whole decision as one sentence.
    pub text: String,
}

/// Balancers of all stores, and their latest decisions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Balancers {
    /// Balancers of all stores.
    pub balancers: Vec<Balancer>,
    /// Latest decisions, the newest first.
    pub decisions: Vec<Decision>,
}
