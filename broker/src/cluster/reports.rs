//! Replicas and options of balancers that the nodes have reported by gossip, decoded once.
//!
//! A node needs the state of all replicas many times a second, and most reports have not changed since the last time.

use super::facts;
use base_cluster::{Facts, Members};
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
        Self { encoded, term, replicas, settings: settings.into_iter().flatten().collect() }
    }

    /// Returns the number of ranges that the node leads.
    pub(crate) fn leaders(&self) -> usize {
        self.replicas.iter().flatten().filter(|replica| replica.role == Role::Leader).count()
    }
}

/// Latest report of each node about each store.
#[derive(Default)]
pub(crate) struct Reports(Mutex<BTreeMap<(NodeId, &'static str), Arc<Report>>>);

impl Reports {
    pub(crate) fn of(&self, node: NodeId, store: &'static str, facts: &Facts) -> Arc<Report> {
        let keys = [facts::replicas_key, facts::working_key, facts::settings_key, facts::voters_key];
        let encoded = keys.map(|key| facts.get(node, &key(store)).cloned());
        let mut all = self.0.lock();
        let known = all.get(&(node, store)).filter(|known| known.encoded == encoded).cloned();
        known.unwrap_or_else(|| {
            let new = Arc::new(Report::decode(encoded));
            all.insert((node, store), Arc::clone(&new));
            new
        })
    }

    /// Forgets the reports of nodes that gossip has forgotten.
    pub(crate) fn keep_only(&self, members: &Members) {
        let mut all = self.0.lock();
        if all.len() > super::STORES.len() * members.nodes.len() {
            all.retain(|(node, _), _| members.get(*node).is_some());
        }
    }
}
