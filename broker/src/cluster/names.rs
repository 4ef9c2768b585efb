//! Names and labels of the nodes. People see the name of a node (`clusterConfig.name`), or its address if it has none.
//! Balancers see the labels (`clusterConfig.labels`).

use super::facts::{ABOUT, decode_pairs, encode_pairs};
use super::known_nodes::KnownNodes;
use base_cluster::{Cluster, Facts};
use base_kv_api::balance::{Landscape, NodeView, REGION};
use base_types::NodeId;
use node_config::NodeConfig;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use telemetry::{LogHandle, NodeNames};
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Gossip key of the name and the labels of a node. Nodes of release 0.1.0 don't share it.
const KEY: &str = "name-and-labels";
/// Entry with the name of the node. All other entries are labels, with this prefix.
const NAME: &str = "name";
const LABEL: &str = "label.";

/// Name and labels of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Described {
    pub(crate) name: Option<String>,
    pub(crate) labels: BTreeMap<String, String>,
}

impl Described {
    pub(crate) fn of(config: &NodeConfig) -> Self {
        let name = config.cluster.name.as_ref().map(|name| name.as_str().to_owned());
        Self { name, labels: config.cluster.labels.all().clone() }
    }

    pub(super) fn of_view(node: &NodeView) -> Self {
        Self { name: node.name.clone(), labels: node.labels.clone() }
    }

    /// Returns whether two nodes have the same name, and are not known to be in different regions. Regions are often
    /// set up from the same template.
    pub(super) fn is_namesake_of(&self, other: &Self) -> bool {
        let regions = self.labels.get(REGION).zip(other.labels.get(REGION));
        self.name.is_some() && self.name == other.name && regions.is_none_or(|(mine, theirs)| mine == theirs)
    }

    /// Shares the name and the labels with the other nodes by gossip.
    pub(crate) fn publish(&self, cluster: &Cluster) {
        if *self == Self::default() {
            return;
        }
        let name = self.name.iter().map(|name| (NAME.to_owned(), name.clone()));
        let labels = self.labels.iter().map(|(label, value)| (format!("{LABEL}{label}"), value.clone()));
        if let Err(error) = cluster.publish(KEY, encode_pairs(name.chain(labels))) {
            warn!(%error, "this node can't share its name and its labels by gossip, so other nodes show its address");
        }
    }
}

/// Names and labels of all nodes, as they have shared them by gossip. Those of dead nodes are kept.
#[derive(Debug, Default)]
pub(crate) struct Names(Mutex<BTreeMap<NodeId, Described>>);

impl Names {
    /// Returns the names and regions that this node knew before its restart.
    pub(crate) fn remembered(nodes: &KnownNodes) -> Self {
        let named = nodes.iter().map(|(id, node)| {
            let labels = node.region.iter().map(|region| (REGION.to_owned(), region.clone())).collect();
            (*id, Described { name: node.name.clone(), labels })
        });
        Self(Mutex::new(named.collect()))
    }

    /// Returns the name and the labels of a node; empty ones if it has shared none.
    pub(crate) fn of(&self, node: NodeId, facts: &Facts) -> Described {
        let mut known = self.0.lock();
        // A restarted node first shares nothing. It shares its description, if it has one, before its version.
        if let Some(shared) = facts.of(node).filter(|shared| shared.get(KEY).or(shared.get(ABOUT)).is_some()) {
            let pairs = shared.get(KEY).cloned().and_then(|bytes| decode_pairs(bytes).ok()).unwrap_or_default();
            let mut described = Described::default();
            for (key, value) in pairs {
                if let Some(label) = key.strip_prefix(LABEL) {
                    described.labels.insert(label.to_owned(), value);
                } else if key == NAME {
                    described.name = Some(value);
                }
            }
            known.insert(node, described);
        }
        known.get(&node).cloned().unwrap_or_default()
    }

    /// Makes the log messages of this node show the names of the nodes, until `stop` is cancelled.
    pub(crate) async fn follow(self: Arc<Self>, cluster: Cluster, logs: LogHandle, stop: CancellationToken) {
        let mut facts = cluster.facts();
        let mut last = NodeNames::default();
        loop {
            let now = facts.borrow_and_update().clone();
            let ids = now.iter().map(|shared| shared.run().node);
            let named = ids.filter_map(|node| Some((node.to_string(), self.of(node, &now).name?)));
            let names: NodeNames = named.collect();
            if names != last {
                logs.name_nodes(names.clone());
                last = names;
            }
            tokio::select! {
                () = stop.cancelled() => return,
                changed = facts.changed() => if changed.is_err() { return },
            }
        }
    }
}

/// Returns the names of all nodes, by their ids and by the ids of their replicas. The name of a node without a name is
/// its address.
pub(crate) fn names(landscape: &Landscape) -> NodeNames {
    let shown = |node: NodeId| {
        let node = landscape.nodes.get(&node)?;
        node.name.clone().or(node.address.map(|address| address.to_string()))
    };
    let replicas = landscape.nodes.values().flat_map(|node| &node.replicas);
    let members = replicas.flat_map(|replica| replica.voters.iter().chain(&replica.learners));
    let replicas = members.filter_map(|(replica, home)| Some((replica.to_string(), shown(*home)?)));
    landscape.nodes.keys().filter_map(|node| Some((node.to_string(), shown(*node)?))).chain(replicas).collect()
}
