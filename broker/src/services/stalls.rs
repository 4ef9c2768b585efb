//! Reports when publishers wait for a long time without any commit, as in an overloaded cluster.

use hermod_data_path::delivery::node::Node;
use management::Condition;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Number of checks in a row that must find no progress.
const CHECKS: u32 = 10;

/// Sets and clears [`Condition::CommitsStalled`], until `stop`.
pub(super) async fn run(node: Arc<Node>, stop: CancellationToken) {
    let mut stalled = 0;
    while stop.run_until_cancelled(tokio::time::sleep(CHECK_EVERY)).await.is_some() {
        check(&node, &mut stalled);
    }
}

/// Makes one check. `stalled` counts the checks in a row that have found no progress.
fn check(node: &Node, stalled: &mut u32) {
    *stalled = if node.commits_are_stalled() { stalled.saturating_add(1) } else { 0 };
    node.conditions.set(Condition::CommitsStalled, *stalled >= CHECKS);
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::QoS;
    use hermod_data_path::testing::{Cluster, Fate, clean, persistent, publish, until};
    use mqtt_codec::{Packet, Version};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_node_reports_a_stall_only_while_none_of_its_messages_is_committed() {
        let cluster = Cluster::start(1).await;
        let (member, mut stalled) = (&cluster.members[0], 0);
        let mut is_reported_after = |checks| {
            (0..checks).for_each(|_| check(&member.node, &mut stalled));
            member.node.conditions.has(Condition::CommitsStalled)
        };
        cluster.connect(0, persistent(Version::V5, "reader")).await.subscribe("a", QoS::AtLeastOnce).await;
        assert!(!is_reported_after(CHECKS), "the node is idle");

        member.to_inboxes.doom("slow", Fate::Late);
        let mut waiting = cluster.connect(0, clean(Version::V5, "waiting")).await;
        waiting.send(Packet::Publish(publish("a", "slow", QoS::AtLeastOnce, 1))).await;
        until("the message waits", || member.node.commits_are_stalled()).await;
        assert_eq!([CHECKS - 1, 1].map(&mut is_reported_after), [false, true]);

        cluster.connect(0, clean(Version::V5, "other")).await.publish(publish("a", "quick", QoS::AtLeastOnce, 1)).await;
        assert!(!is_reported_after(1));
    }
}
