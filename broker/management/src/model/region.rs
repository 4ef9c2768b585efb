//! Data types for the regions of a cluster.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::fmt;

/// Regions of the cluster, as one node sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Regions {
    /// Name of the active region; `null` if the cluster has none, so that all nodes vote and serve clients.
    pub active: Option<String>,
    /// Whether the active region accepts no clients yet, because its promotion is not complete.
    pub is_promoting: bool,
    /// Lag or silence of a standby region at which the active one stops serving; `null` if it never does.
    pub max_lag_seconds: Option<u64>,
    /// Values of the node label `region`, in the order of their names.
    pub regions: Vec<Region>,
    /// The latest promotion by release 0.4.0 or later.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_promotion: Option<LastPromotion>,
    /// `false` if only the asked node has stored the change that this response reports; absent otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub committed: Option<bool>,
    /// Explanation for `committed`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The promotion that began the current term of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct LastPromotion {
    /// Name of the promoted region.
    pub region: String,
    /// Number of the term.
    pub term: u64,
    /// Time before which nothing that was acknowledged is missing; `null` if it is unknown.
    pub complete_before_millis: Option<u64>,
}

/// Nodes with the same value of the label `region`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Region {
    /// Name of the region.
    pub name: String,
    /// `active`, `standby`, or `voting` if the voters are spread over all regions.
    pub state: String,
    /// Number of nodes, without evicted ones.
    pub nodes: u64,
    /// Number of nodes that answer.
    pub running: u64,
    /// Number of ranges that have a voter in the region.
    pub votes_in_ranges: u64,
    /// Ranges of which no running node of the region has a replica, such as `inbox 9`.
    pub missing_ranges: Vec<String>,
    /// For a standby region, or a voting one under a lag limit: it has everything that was acknowledged this many
    /// milliseconds ago. `null` if its nodes have never caught up.
    pub lag_millis: Option<u64>,
    /// The same moment as a time, by the clocks of the standby region.
    pub complete_before_millis: Option<u64>,
}

impl Region {
    /// Returns whether the region is a standby that still has voters, because a switch is under way.
    #[must_use]
    pub fn has_votes_to_give(&self) -> bool {
        self.state == "standby" && self.votes_in_ranges > 0
    }
}

impl fmt::Display for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let part = if self.running < self.nodes { format!("{} of ", self.running) } else { String::new() };
        write!(f, "{}, {part}{}", self.state, crate::words::count(self.nodes, "node"))?;
        match self.lag_millis {
            Some(lag @ ..60_000) => write!(f, ", {}.{} s behind", lag / 1000, lag % 1000 / 100),
            Some(lag) => write!(f, ", {} behind", crate::words::duration(lag / 1000)),
            None if self.state == "standby" => f.write_str(", not caught up"),
            None => Ok(()),
        }
    }
}

/// Progress of the promotion of a standby region.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Promotion {
    /// Time before which nothing that was acknowledged is missing; `null` if it is unknown.
    pub complete_before_millis: Option<u64>,
    /// Time of the last surviving change to users, tokens, bans and settings, in milliseconds since 1970. Present only
    /// if later ones may be lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_change_millis: Option<u64>,
    /// Reasons why the promotion is not complete. Repeat the request until there is none.
    pub obstacles: Vec<String>,
    /// Whether this request has begun the promotion, or begun it again with other replicas.
    #[serde(default)]
    pub has_begun: bool,
    /// Number of the latest promotion of any region, or 0. Absent until all nodes run 0.4.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub term: Option<u64>,
}
