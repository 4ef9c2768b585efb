//! Shares the state of a store's replicas on this node by gossip, and reports ranges that this node begins to lead.

use super::Control;
use crate::cluster::{facts, log_format};
use base_kv_api::RangeId;
use base_kv_api::balance::Role;
use bytes::Bytes;
use management::model::EventKind;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Minimum time between two gossip messages about a store's state if only the indexes of the Raft log have changed.
const INDEXES_EVERY: Duration = Duration::from_secs(1);

/// Latest state of the store that this node has shared by gossip: the values of its five gossip keys, and the time at
/// which the node last shared one of them.
struct Published {
    facts: [Bytes; 5],
    at: Instant,
}

impl Control {
    pub(super) async fn keep_publishing(&self, stop: &CancellationToken) {
        let mut changes = self.host.changes();
        let mut published = Published { facts: Default::default(), at: Instant::now() };
        let mut led = BTreeSet::new();
        loop {
            let changed = tokio::select! {
                () = stop.cancelled() => return,
                changed = changes.changed() => changed.is_ok(),
                () = sleep(INDEXES_EVERY) => false,
            };
            let is_first = published.facts[0].is_empty();
            if changed || is_first || published.at.elapsed() >= INDEXES_EVERY {
                self.publish(&mut published);
            }
            self.report_leaderships(&mut led);
        }
    }

    /// Shares the state of the replicas on this node and of the balancers by gossip, as far as it differs from
    /// `published`.
    fn publish(&self, published: &mut Published) {
        // In this order, no replica is reported with a later term than its own.
        let (term, replicas) = (self.host.term(), self.host.replicas(self.store));
        // Nor with a newer format, which this node may have written in another history.
        log_format::publish(&self.cluster, &self.host);
        let options = self.balancing.controller.lock().settings();
        let facts = [
            (facts::replicas_key(self.store), facts::in_term(term, facts::encode_replicas(&replicas))),
            (facts::working_key(self.store), facts::encode_working(&replicas)),
            (facts::troubles_key(self.store), facts::encode_pairs(self.troubles())),
            (facts::settings_key(self.store), facts::encode_pairs(self.settings.with_spreading(options))),
            (facts::voters_key(self.store), facts::encode_voters(self.settings.voters())),
        ];
        for ((key, value), known) in facts.into_iter().zip(&mut published.facts) {
            if value == *known {
                continue;
            }
            match self.cluster.publish(&key, value.clone()) {
                Ok(()) => (*known, published.at) = (value, Instant::now()),
                Err(error) => warn!(
                    store = self.store,
                    key,
                    %error,
                    "this node can't share the state of its store {} by gossip, so the balancers of other nodes \
                     decide with an old state",
                    self.store
                ),
            }
        }
    }

    /// Sends an event to the listener for each range whose Raft leader this node has become since the last call.
    fn report_leaderships(&self, led: &mut BTreeSet<RangeId>) {
        if self.listener.get().is_none() {
            return;
        }
        let replicas = self.host.replicas(self.store);
        let now: BTreeSet<_> = replicas.iter().filter(|it| it.role == Role::Leader).map(|it| it.range).collect();
        for range in now.difference(led) {
            self.report(EventKind::LeaderChanged, format!("this node leads range {range} of store {}", self.store));
        }
        *led = now;
    }
}
