//! Groups of nodes: a node with the label `group: blue` serves only the tenants with `NodeGroup: blue`.
//!
//! A node whose label no tenant names is in no group. So the label does no harm in a cluster that has it for balancers.

use base_types::NodeId;
use bytestring::ByteString;
use management::Condition;
use management::model::Alarm;
use std::collections::{BTreeMap, BTreeSet};

/// Label of a node that names its group.
pub const LABEL: &str = "group";

/// Group of this node, and the nodes of all groups. `None` stands for the nodes and tenants without a group.
#[derive(Debug, Default)]
pub struct Groups {
    pub own: Option<String>,
    /// Nodes that are not in the same group as this one.
    pub strangers: BTreeSet<NodeId>,
    /// Client addresses of the other nodes that accept clients, by group.
    pub addresses: BTreeMap<Option<String>, Vec<ByteString>>,
    /// Groups that tenants need. Empty if no tenant names one.
    pub needed: BTreeSet<Option<String>>,
    /// Groups that tenants need, and in which no node accepts clients.
    pub unserved: BTreeSet<Option<String>>,
    /// Nodes that alone accept the clients of a group that tenants need.
    pub last: BTreeMap<NodeId, Option<String>>,
}

fn tenants_of(group: Option<&str>) -> String {
    group.map_or_else(|| "the tenants without a group".to_owned(), |it| format!("the tenants of the group {it:?}"))
}

impl Groups {
    /// Returns why some clients would have no node if this one stopped.
    pub fn lack_node_without(&self, node: NodeId) -> Option<String> {
        let tenants = tenants_of(self.last.get(&node)?.as_deref());
        Some(format!("no other node accepts the clients of {tenants}; start one first"))
    }

    /// Describes tenants that have a node now, but none among the nodes with these values of [`LABEL`].
    pub fn unserved_by(&self, labels: &[Option<String>]) -> Option<String> {
        let groups: BTreeSet<_> = labels.iter().map(|it| if self.needed.contains(it) { it } else { &None }).collect();
        let lacking = self.needed.difference(&self.unserved).find(|group| !groups.contains(group))?;
        Some(tenants_of(lacking.as_deref()))
    }

    /// Returns the alarm for operators if the clients of a tenant have no node.
    pub fn warning(&self) -> Option<Alarm> {
        let why = match self.unserved.first()? {
            Some(group) => format!(
                "no node with the label {LABEL}={group:?} accepts clients, so tenants with this NodeGroup can't connect; \
                 start such a node, or change their NodeGroup"
            ),
            None => {
                "all nodes that accept clients belong to groups, so the default tenant can't connect; start a node \
                     without a group, or give this tenant a NodeGroup"
                    .to_owned()
            }
        };
        Some(Condition::GroupUnserved.because(why))
    }

    /// Returns the address of a node in a group. `number` chooses one of several.
    pub(crate) fn address(&self, group: &Option<String>, number: u32) -> Option<ByteString> {
        let addresses = self.addresses.get(group)?;
        addresses.get((number as usize).checked_rem(addresses.len())?).cloned()
    }
}
