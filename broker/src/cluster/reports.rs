//! Values that the nodes have shared by gossip for the landscapes of the stores, decoded once.
//!
//! A node needs the state of all replicas many times a second, and most reports have not changed since the last time.

use super::names::{Described, Names};
use super::room::Space;
use super::{STORES, facts, log_format};
use base_cluster::{Facts, NodeFacts};
use base_kv_api::balance::{ReplicaView, Role};
use base_region::Term;
use base_types::NodeId;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Option with the number of voters, as [`Report::settings`] names it.
const VOTERS: &str = "ReplicaCntBalancer.votersPerRange";

/// Report of one node about one store.
pub(crate) struct Report {
    /// Values in gossip from which the report was decoded.
    encoded: [Option<Bytes>; 4],
    /// Term to which the replicas belong.
    pub(crate) term: Term,
    /// `None` until the node has reported its replicas.
    pub(crate) replicas: Option<Vec<ReplicaView>>,
    /// Options with which the node runs the balancers. Nodes of earlier releases report only the number of voters, or
    /// nothing.
    pub(crate) settings: BTreeMap<String, String>,
    /// Number of ranges that the node leads.
    pub(crate) leaders: usize,
}

impl Report {
    fn decode(encoded: [Option<Bytes>; 4]) -> Self {
        let [replicas, working, settings, voters] = encoded.clone();
        let term = replicas.clone().map(|bytes| facts::split_term(bytes).0).unwrap_or_default();
        let mut replicas = replicas.and_then(|bytes| facts::decode_replicas(bytes).ok());
        let working = working.and_then(|bytes| facts::decode_working(bytes).ok()).unwrap_or_default();
        for replica in replicas.iter_mut().flatten() {
            replica.working_since = working.get(&replica.replica).copied();
        }
        let voters = || Some(vec![(VOTERS.to_owned(), facts::decode_voters(voters?).ok()?.to_string())]);
        let settings = settings.and_then(|bytes| facts::decode_pairs(bytes).ok()).or_else(voters);
        let leaders = replicas.iter().flatten().filter(|replica| replica.role == Role::Leader).count();
        Self { encoded, term, replicas, settings: settings.into_iter().flatten().collect(), leaders }
    }
}

/// Everything that one node has reported.
pub(crate) struct NodeReport {
    stores: BTreeMap<&'static str, Arc<Report>>,
    pub(crate) described: Described,
    pub(crate) draining: bool,
    /// See [`log_format::published`].
    pub(crate) sealed: u32,
    pub(super) space: Option<Space>,
}

impl NodeReport {
    /// Decodes the values of a node. Takes the reports of unchanged stores from the `earlier` one.
    fn decode(node: NodeId, facts: &Facts, names: &Names, earlier: Option<&Self>) -> Self {
        let of_store = |store: &'static str| {
            let keys = [facts::replicas_key, facts::working_key, facts::settings_key, facts::voters_key];
            let encoded = keys.map(|key| facts.get(node, &key(store)).cloned());
            let known = earlier.and_then(|earlier| earlier.stores.get(store)).filter(|known| known.encoded == encoded);
            (store, known.cloned().unwrap_or_else(|| Arc::new(Report::decode(encoded))))
        };
        Self {
            stores: STORES.into_iter().map(of_store).collect(),
            described: names.of(node, facts),
            draining: facts::is_draining(facts, node),
            sealed: log_format::published(facts, node).sealed,
            space: Space::shared_by(node, facts),
        }
    }

    pub(crate) fn of(&self, store: &str) -> Option<&Report> {
        self.stores.get(store).map(|report| &**report)
    }
}

/// Reports of all nodes whose values have arrived.
pub(crate) type NodeReports = BTreeMap<NodeId, Arc<NodeReport>>;

/// Latest reports, with the values from which they were decoded.
#[derive(Default)]
pub(crate) struct Reports(Mutex<(Arc<Facts>, Arc<NodeReports>)>);

impl Reports {
    /// Returns the reports in `facts`. Decodes only those of nodes whose values have changed since the last call.
    pub(crate) fn decode(&self, facts: &Arc<Facts>, names: &Names) -> Arc<NodeReports> {
        let (before, known) = &mut *self.0.lock();
        if !Arc::ptr_eq(before, facts) {
            let decode = |shared: &NodeFacts| {
                let (node, earlier) = (shared.run().node, known.get(&shared.run().node));
                // Gossip copies the values of a node before it changes them, because `before` still refers to them.
                let unchanged = earlier.filter(|_| before.of(node).is_some_and(|it| std::ptr::eq(it, shared)));
                let changed = || Arc::new(NodeReport::decode(node, facts, names, earlier.map(|it| &**it)));
                (node, unchanged.cloned().unwrap_or_else(changed))
            };
            (*before, *known) = (Arc::clone(facts), Arc::new(facts.iter().map(decode).collect()));
        }
        Arc::clone(known)
    }
}
