//! Types for two clusters that were created separately, and whose nodes have found each other. Each of the clusters has
//! its own data for the same ranges.

use crate::{RangeId, ReplicaId};
use base_types::NodeId;

/// A range that exists twice, because two clusters created it separately before their nodes found each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OtherLineage {
    /// ID of the range in this node's cluster.
    pub mine: RangeId,
    /// ID of the range in the other cluster. It differs from `mine` in the `lineage`, a random number that a range gets
    /// when it is created.
    pub range: RangeId,
    /// The leader of the range in the other cluster, and its node.
    pub leader: (ReplicaId, NodeId),
    /// The other voters and learners of that range whose nodes are alive, each with its node.
    pub followers: Vec<(ReplicaId, NodeId)>,
}

/// The reaction of a node when its cluster has found another cluster that has its own data for the same ranges.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Met {
    /// The node keeps its data.
    GoesOn,
    /// Both clusters have data, or both have only metadata, so an operator has to decide which cluster's data is kept.
    Waits {
        /// `true`: this node's cluster stores nothing new until an operator has decided. `false`: the other cluster
        /// stores nothing new until then.
        here: bool,
    },
    /// This node's cluster had no data, and no metadata unless the other one has data. The node has set its replicas
    /// aside on disk, and joins the other cluster.
    GaveWay,
    /// An operator has decided, on another node of this cluster, that the data of the other cluster is kept. So this
    /// node has set its replicas aside on disk too, and joins the other cluster.
    Archived,
}
