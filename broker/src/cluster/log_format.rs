//! Switches the cluster to a newer format of the Raft log once every node can read it, so that nodes of two releases
//! work together.
//!
//! The switch has two steps. When all nodes can read a format, each node seals its data directory for it: releases that
//! can't read the format can't open the directory any more. When all nodes have sealed their directories, each node
//! begins to write the format. From then on, a node of an older release that joins later gets no replica.
//! Each node reports by gossip which format it reads, seals and writes.
//!
//! Another cluster, or a recovery that is later undone, may have switched without the older nodes. So a node follows
//! the switch of other nodes only if all histories that it sees have made it.

mod first_release;
mod older_replicas;

pub(super) use first_release::missing_upgrades;

use super::facts::{LOG_FORMAT, LogFormats, decode_replicas, replicas_key};
use super::known_nodes::LastSeen;
use super::lineage::STORE;
use super::shared_settings::SharedSettings;
use super::status::Status;
use base_cluster::{Cluster, Facts, Members};
use base_kv::{Host, LogFormat, OpenError, ReportedFormats};
use base_kv_api::balance::RegionState;
use base_kv_api::{NEWEST_LOG_FORMAT, OLDEST_LOG_FORMAT, RangeId};
use base_types::NodeId;
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Time after which the Raft log formats of the nodes are compared again even if gossip reports no change, because a
/// range may have got new members.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// Maximum time for which an operator's request waits for the switch, and the time between its checks.
const SWITCH_WAIT: Duration = Duration::from_secs(5);
const SWITCH_POLL: Duration = Duration::from_millis(100);

/// Returns the Raft log formats that a node has reported by gossip; the oldest format if it has reported none.
pub(super) fn published(facts: &Facts, node: NodeId) -> LogFormats {
    let bytes = facts.get(node, LOG_FORMAT).cloned();
    bytes.and_then(|bytes| LogFormats::decode(bytes).ok()).unwrap_or_default()
}

fn own(format: &LogFormat) -> LogFormats {
    LogFormats { reads: NEWEST_LOG_FORMAT, sealed: format.sealed(), writes: format.writes() }
}

/// Publishes the formats of this node, and lets it compare them with those of other nodes.
pub(super) fn connect(cluster: &Cluster, host: &Host) {
    let facts = cluster.facts();
    host.log_format().compare_with(move |node| {
        let LogFormats { reads, writes, .. } = published(&facts.borrow(), node);
        ReportedFormats { reads, writes }
    });
    publish(cluster, host);
}

/// Reports by gossip which formats of the Raft log this node reads and writes.
pub(super) fn publish(cluster: &Cluster, host: &Host) {
    if let Err(error) = cluster.publish(LOG_FORMAT, own(host.log_format()).encode()) {
        warn!(
            %error,
            "this node can't report its Raft log format to the other nodes, so the cluster keeps the \
             oldest one; restart this node"
        );
    }
}

/// Next step of this node towards a newer format of the Raft log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Seal(u32),
    Write(u32),
}

/// Returns the next step of this node towards a newer format of the Raft log. `me` are the formats of this node,
/// `others` those of all nodes that may get the Raft log, and `written` is the result of [`written_by_all`].
fn next(me: LogFormats, others: &[LogFormats], written: u32) -> Option<Step> {
    // A node writes a format only after all nodes have sealed their data directories for it.
    let written = written.min(me.reads);
    let all_read = others.iter().map(|other| other.reads).min().unwrap_or(me.reads).min(me.reads).max(written);
    let all_sealed = others.iter().map(|other| other.sealed).min().unwrap_or(me.sealed).max(written);
    if me.sealed < all_read {
        Some(Step::Seal(all_read))
    } else if me.writes < all_sealed.min(me.sealed) {
        Some(Step::Write(all_sealed.min(me.sealed)))
    } else {
        None
    }
}

/// Takes the steps towards the newest format of the Raft log, and warns of nodes that run release 0.0.0, until `stop`.
/// `settings` are those that stay in gossip after the switch.
pub(super) async fn run(status: Arc<Status>, settings: [Arc<SharedSettings>; 2], stop: CancellationToken) {
    let (cluster, format) = (&status.cluster, status.host.log_format());
    let (mut members, mut facts) = (cluster.members(), cluster.facts());
    let mut known = BTreeSet::new();
    loop {
        first_release::warn_of_new(&status, &mut known);
        older_replicas::note(&status);
        let is_done = format.writes() == NEWEST_LOG_FORMAT;
        if !is_done && let Some(step) = next_step(&status) {
            // The switch has left this node out, so it may have accepted changes from API tokens that were removed.
            if matches!(step, Step::Seal(to) if to <= written_by_peers(cluster)) {
                join_all(settings.iter().map(|settings| settings.replace_with_shared())).await;
            }
            match take(format, step).await {
                Ok(()) => publish(cluster, &status.host),
                Err(error) => {
                    warn!(
                        %error,
                        "this node can't mark its data directory for the newer Raft log format, so the cluster keeps \
                         the older one; check the disk. The node tries again in {} s",
                        LOOK_AGAIN.as_secs()
                    );
                    sleep(LOOK_AGAIN).await;
                }
            }
            continue;
        }
        tokio::select! {
            () = stop.cancelled() => return,
            _ = members.changed(), if !is_done => {}
            _ = facts.changed(), if !is_done => {}
            () = sleep(LOOK_AGAIN) => {}
        }
    }
}

/// Waits up to [`SWITCH_WAIT`] until this node writes the newest format. Returns at once if a node may run an older
/// release. The last node of a rolling upgrade can be ready before the switch.
pub(crate) async fn wait_for_newest(status: &Status) {
    let others = || {
        let (members, facts) = (status.cluster.members().borrow().clone(), status.cluster.facts().borrow().clone());
        readers(status, &members, &facts).0.into_values().collect()
    };
    wait_for_switch(|| status.host.log_format().writes(), others).await;
}

async fn wait_for_switch(writes: impl Fn() -> u32, others: impl Fn() -> Vec<LogFormats>) {
    let until = Instant::now() + SWITCH_WAIT;
    while writes() < NEWEST_LOG_FORMAT
        && others().iter().all(|other| other.reads >= NEWEST_LOG_FORMAT)
        && Instant::now() < until
    {
        sleep(SWITCH_POLL).await;
    }
}

async fn take(format: &LogFormat, step: Step) -> Result<(), OpenError> {
    match step {
        Step::Seal(to) => format.seal(to).await,
        Step::Write(to) => {
            format.allow(to).await?;
            info!(
                format = to,
                "all nodes read this Raft log format, so this node writes it from now on; older releases can't join \
                 any more"
            );
            Ok(())
        }
    }
}

/// Returns the nodes that are down and delay the switch. Until then, they also keep revocations from being committed.
pub(crate) fn awaited_nodes(status: &Status) -> Vec<NodeId> {
    let (members, facts) = (status.cluster.members().borrow().clone(), status.cluster.facts().borrow().clone());
    let down = readers(status, &members, &facts).0.into_iter().filter(|(node, _)| !is_live(&members, *node));
    down.filter(|(_, formats)| formats.sealed < NEWEST_LOG_FORMAT).map(|(node, _)| node).collect()
}

/// Returns the newest format that each history has switched to, or 0 if no peer is in the `own` cluster. `peers` has
/// the range of each node's route store, and the format that the node writes.
fn written_by_all(own: Option<RangeId>, peers: impl IntoIterator<Item = (RangeId, u32)>) -> u32 {
    let mut newest = BTreeMap::new();
    for (history, writes) in peers {
        newest.entry(history).and_modify(|newest| *newest = writes.max(*newest)).or_insert(writes);
    }
    let sees_own = own.is_none_or(|own| newest.keys().any(|history| history.lineage == own.lineage));
    newest.into_values().min().filter(|_| sees_own).unwrap_or(0)
}

/// Returns the result of [`written_by_all`] for the live peers of this node.
pub(super) fn written_by_peers(cluster: &Cluster) -> u32 {
    let (members, facts) = (cluster.members().borrow().clone(), cluster.facts().borrow().clone());
    let history = |node| Some(decode_replicas(facts.get(node, &replicas_key(STORE))?.clone()).ok()?.first()?.range);
    let peers = members.live_peers().map(|member| member.run.node);
    let peers = peers.filter_map(|node| Some((history(node)?, published(&facts, node).writes)));
    written_by_all(history(members.me), peers)
}

fn next_step(status: &Status) -> Option<Step> {
    let written = written_by_peers(&status.cluster);
    let (members, facts) = (status.cluster.members().borrow().clone(), status.cluster.facts().borrow().clone());
    let (readers, are_all_known) = readers(status, &members, &facts);
    let others = if are_all_known { readers.into_values().collect() } else { vec![LogFormats::default()] };
    next(own(status.host.log_format()), &others, written)
}

/// Returns the other nodes that may get the Raft log of this node, with their formats, and whether all of them are
/// known.
fn readers(status: &Status, members: &Members, facts: &Facts) -> (BTreeMap<NodeId, LogFormats>, bool) {
    let mut nodes: BTreeSet<NodeId> = members.live_peers().map(|member| member.run.node).collect();
    let mut are_all_known = true;
    for control in &status.controls {
        let ranges = control.diagnosis().ranges;
        // The members of a range are unknown until this node knows the range itself.
        are_all_known &= !ranges.is_empty();
        nodes.extend(ranges.iter().flat_map(|range| range.voters.values().chain(range.learners.values()).copied()));
    }
    // A node whose replicas were replaced, or that a recovery has dropped, may only be cut off and still serve clients.
    // A new cluster has no such node, and stores nothing until it has switched.
    if status.host.log_format().writes() >= OLDEST_LOG_FORMAT {
        let known = status.known_nodes.all();
        nodes.extend(known.iter().filter(|(_, node)| node.last_seen != LastSeen::Gone).map(|(id, _)| *id));
    }
    // A promotion drops the replicas of the old region, whose nodes return as a standby.
    nodes.extend(status.nodes_of_regions(RegionState::Standby).concat());
    nodes.remove(&members.me);
    let evicted = status.evicted();
    let formats = |node: NodeId| {
        let mut formats = published(facts, node);
        // An evicted node does not return, so the cluster need not wait until it has a later release than 0.0.0.
        if !is_live(members, node) && evicted.iter().any(|gone| gone.node == node) {
            (formats.reads, formats.sealed) =
                (formats.reads.max(OLDEST_LOG_FORMAT), formats.sealed.max(OLDEST_LOG_FORMAT));
        }
        (node, formats)
    };
    (nodes.into_iter().map(formats).collect(), are_all_known)
}

fn is_live(members: &Members, node: NodeId) -> bool {
    members.get(node).is_some_and(|member| member.state.is_live())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn one_node_that_cannot_read_a_format_keeps_all_from_writing_it() {
        let old = LogFormats::default();
        let new = LogFormats { reads: 2, sealed: 1, writes: 1 };
        assert_eq!(next(new, &[new, old], 1), None);
        assert_eq!(next(new, &[new, new], 1), Some(Step::Seal(2)));
        assert_eq!(next(new, &[], 0), Some(Step::Seal(2)));
    }

    #[test]
    fn a_node_that_joins_late_follows_the_nodes_that_already_write_a_format_and_ignores_dead_ones() {
        let (late, writer) =
            (LogFormats { reads: 2, sealed: 2, writes: 1 }, LogFormats { reads: 2, sealed: 2, writes: 2 });
        assert_eq!(next(late, &[writer, LogFormats::default()], 2), Some(Step::Write(2)));
        // This release can't read format 3, so nodes that write it give this node no replica.
        assert_eq!(next(LogFormats { writes: 2, ..late }, &[LogFormats { reads: 3, sealed: 3, writes: 3 }], 3), None);
    }

    #[test]
    fn a_switch_in_another_cluster_or_after_a_recovery_is_not_followed() {
        let range = |lineage, epoch| RangeId { id: 0, lineage, epoch };
        assert_eq!(written_by_all(None, [(range(1, 1), 4), (range(1, 1), 5)]), 5);
        assert_eq!(written_by_all(None, [(range(1, 1), 4), (range(2, 1), 5)]), 4);
        assert_eq!(written_by_all(None, [(range(1, 1), 4), (range(1, 2), 5)]), 4);
        assert_eq!(written_by_all(Some(range(1, 1)), [(range(2, 1), 5)]), 0);
        assert_eq!(written_by_all(Some(range(1, 1)), [(range(1, 2), 5)]), 5);
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_waits_for_the_switch_only_while_all_nodes_read_the_newest_format() {
        let before = NEWEST_LOG_FORMAT - 1;
        let old = LogFormats { reads: before, sealed: before, writes: before };
        let new = LogFormats { reads: NEWEST_LOG_FORMAT, ..old };
        let (at_once, soon, never) = (Duration::ZERO, Duration::from_secs(2), Duration::MAX);
        for (others, switch, waited) in [
            ([new, new], at_once, at_once),
            ([new, new], soon, soon),
            ([new, new], never, SWITCH_WAIT),
            ([new, old], never, at_once),
            ([new, LogFormats::default()], never, at_once),
        ] {
            let start = Instant::now();
            let writes = || if start.elapsed() < switch { before } else { NEWEST_LOG_FORMAT };
            wait_for_switch(writes, || others.to_vec()).await;
            assert_eq!(start.elapsed().as_secs(), waited.as_secs(), "{others:?}, {switch:?}");
        }
    }

    proptest! {
        /// The nodes act in any order. Some start with an old release and are upgraded, or return to the old release
        /// while they can.
        #[test]
        fn no_node_writes_a_format_that_another_node_can_fail_to_read(moves in prop::collection::vec((0..3usize, 0..4u8), 1..200)) {
            let mut nodes = [LogFormats::default(); 3];
            for (at, what) in moves {
                let others: Vec<_> = (0..3).filter(|other| *other != at).map(|other| nodes[other]).collect();
                let written = others.iter().map(|other| other.writes).max().unwrap_or(0);
                let node = &mut nodes[at];
                match what {
                    0 => node.reads = 2,
                    1 if node.sealed == 1 => node.reads = 1,
                    _ if node.reads == 2 => match next(*node, &others, written) {
                        Some(Step::Seal(to)) => node.sealed = to,
                        Some(Step::Write(to)) => node.writes = to,
                        None => {}
                    },
                    _ => {}
                }
                if nodes.iter().any(|node| node.writes == 2) {
                    prop_assert!(nodes.iter().all(|node| node.reads == 2 && node.sealed == 2), "{nodes:?}");
                }
            }
        }
    }
}
