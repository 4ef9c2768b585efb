//! Reason why a node accepts no clients, which it shares with the other nodes by gossip.

use base_cluster::Facts;
use base_types::NodeId;

/// Reason why a node accepts no more clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoRoom {
    /// An operator has drained the node.
    Drained,
    /// The node is in a standby region.
    Standby,
    /// The node has reached its connection limit.
    Full,
}

impl NoRoom {
    /// Gossip key of the reason. A node that accepts clients shares nothing under this key.
    pub(crate) const KEY: &str = "takes-no-clients";

    /// Returns the name of the reason, as gossip and `GET /cluster` contain it.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Drained => "drained",
            Self::Standby => "standby",
            Self::Full => "full",
        }
    }

    /// Returns why a node accepts no clients, as the node has reported by gossip. Returns `None` if the node accepts
    /// clients.
    pub(crate) fn of(node: NodeId, facts: &Facts) -> Option<Self> {
        let name = facts.get(node, Self::KEY)?;
        [Self::Drained, Self::Standby, Self::Full].into_iter().find(|reason| reason.name().as_bytes() == &name[..])
    }
}
