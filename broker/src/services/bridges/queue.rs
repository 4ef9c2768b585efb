//! Watches the queue of a bridge. Each node with a replica does, so that the queue keeps its age in a failover.

use base_types::ClientKey;
use hermod_data_path::delivery::node::Node;
use mqtt_bridge::Definition;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

/// Maximum number of remembered ends of the queue. Beyond it, every second one is forgotten.
const ENDS_MAX: usize = 4096;

pub(super) struct Queue {
    node: Arc<Node>,
    session: ClientKey,
    seen: Mutex<Seen>,
}

#[derive(Default)]
struct Seen {
    /// Number of the session. A new session numbers its messages anew.
    incarnation: u64,
    /// Number and size of the waiting messages.
    size: (u64, u64),
    /// Numbers behind the last queued message, each with the time at which this node first saw it.
    ends: VecDeque<(u64, Instant)>,
}

impl Queue {
    pub(super) fn new(node: &Arc<Node>, bridge: &Definition) -> Arc<Self> {
        Arc::new(Self { node: Arc::clone(node), session: bridge.session.clone(), seen: Mutex::default() })
    }

    pub(super) fn is_for(&self, bridge: &Definition) -> bool {
        self.session == bridge.session
    }

    pub(super) fn look(&self) {
        let mut seen = self.seen.lock();
        let Ok(Some(view)) = self.node.inbox.view(&self.session, 0, 1) else { return };
        let (incarnation, first) = (view.summary.version.incarnation, view.entries.first().map(|entry| entry.seq));
        if seen.incarnation != incarnation {
            *seen = Seen { incarnation, ..Seen::default() };
        }
        seen.update(first, (view.summary.messages, view.summary.bytes), Instant::now());
    }

    /// Returns the number and size of the waiting messages.
    pub(super) fn size(&self) -> (u64, u64) {
        self.seen.lock().size
    }

    /// Returns the time at which this node first saw the oldest waiting message.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.seen.lock().ends.front().map(|(_, at)| *at)
    }
}

impl Seen {
    /// Records the size of the queue, and the number of its first message.
    fn update(&mut self, first: Option<u64>, size: (u64, u64), now: Instant) {
        self.size = size;
        let Some(first) = first else { return self.ends.clear() };
        self.ends.retain(|(end, _)| *end > first);
        if self.ends.len() >= ENDS_MAX {
            self.ends = self.ends.iter().copied().step_by(2).collect();
        }
        let end = first + size.0;
        if self.ends.back().is_none_or(|(last, _)| *last < end) {
            self.ends.push_back((end, now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::QoS;
    use hermod_data_path::testing::{Cluster, clean, publish, until};
    use mqtt_codec::Version;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_that_does_not_run_the_bridge_knows_the_age_of_its_queue() {
        let cluster = Cluster::start(2).await;
        let keys = serde_json::json!({"remote": {"url": "mqtt://centre"}, "topics": [{"topic": "t"}]});
        let queue = Queue::new(&cluster.members[1].node, &Definition::read("centre", &keys).unwrap());
        let mut bridge = cluster.connect_bridge(0, "$bridge/centre").await;
        bridge.subscribe("t", QoS::AtLeastOnce).await;
        cluster.connect(0, clean(Version::V5, "sensor")).await.publish(publish("t", "x", QoS::AtLeastOnce, 1)).await;
        until("the message has an age", || {
            queue.look();
            queue.oldest().is_some()
        })
        .await;
    }
}
