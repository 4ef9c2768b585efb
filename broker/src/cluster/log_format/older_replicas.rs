//! Tells the host which replicas the nodes of an older release have, so that it can ask them about a mistaken recovery.

use super::published;
use crate::cluster::STORES;
use crate::cluster::facts::{LOG_FORMAT, decode_replicas, replicas_key};
use crate::cluster::status::Status;
use base_kv_api::NEWEST_LOG_FORMAT;

/// Passes the replicas of the nodes with an older release to the host, which keeps them longer than gossip does.
pub(super) fn note(status: &Status) {
    let facts = status.cluster.facts().borrow().clone();
    for node in facts.iter().map(|node| node.run().node).filter(|node| facts.get(*node, LOG_FORMAT).is_some()) {
        let replicas = |store| decode_replicas(facts.get(node, &replicas_key(store))?.clone()).ok();
        let is_older = published(&facts, node).reads < NEWEST_LOG_FORMAT;
        if !is_older {
            status.host.set_older_replicas(node, None);
        } else if let Some(replicas) = STORES.into_iter().map(replicas).collect::<Option<Vec<_>>>() {
            let ids = replicas.iter().flatten().map(|it| (it.range, it.replica));
            status.host.set_older_replicas(node, Some(ids.collect()));
        }
    }
}
