//! Measures how well heartbeats get through to each other node.
//!
//! If packets are lost or a cable is damaged, a majority may still answer a leader often enough for it to go on, while
//! each commit waits for TCP to send data again. Only the leader can see that. The other voters have good connections
//! among themselves, receive the leader's messages in time, and let it lead. If their connections are slow too,
//! another leader does not help. So a leader asks a voter that answers late how long it waits for other nodes.

use base_types::NodeId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// Quality of the connections from this node to the others.
#[derive(Default)]
pub(crate) struct Links(BTreeMap<NodeId, Link>);

#[derive(Default)]
struct Link {
    /// Times at which recent heartbeats were answered, and how long each answer took.
    answers: VecDeque<(Instant, Duration)>,
    /// Time at which the other node was last asked for [`Links::slowest_without`].
    asked: Option<Instant>,
    /// Time of the other node's last reply to that question, and the reply.
    elsewhere: Option<(Instant, Duration)>,
}

/// Age at which the answer to a heartbeat no longer counts.
const RECENT: Duration = Duration::from_secs(3);
/// Base value for the delay after which the answer to a heartbeat is late. The full delay is this value plus twice the
/// usual time: that of the quickest recent answer, or the time that the other node waits itself. TCP sends lost data
/// again after 200 ms at the earliest.
const LATE: Duration = Duration::from_millis(150);
/// Number of late answers that make a connection bad. They must be spread over at least `APART`, so that a single pause
/// does not count.
const LATE_ONES: usize = 3;
const APART: Duration = Duration::from_secs(1);
/// Shortest pause between two questions to a node that answers late.
const ASK_AGAIN: Duration = Duration::from_millis(400);

impl Links {
    /// Records the answer to a heartbeat. Returns whether the caller has to ask the node how long it waits itself, and
    /// pass the reply to [`Links::reported`].
    pub(crate) fn answered(&mut self, node: NodeId, now: Instant, took: Duration) -> bool {
        let link = self.0.entry(node).or_default();
        while link.answers.front().is_some_and(|(at, _)| now.duration_since(*at) > RECENT) {
            link.answers.pop_front();
        }
        link.answers.push_back((now, took));
        let asks = took > LATE && link.asked.is_none_or(|at| now.duration_since(at) >= ASK_AGAIN);
        if asks {
            link.asked = Some(now);
        }
        asks
    }

    /// Returns how long this node has recently waited at most on its best connection to a node other than `asker`. It
    /// is zero if this node sends no heartbeats to such a node.
    pub(crate) fn slowest_without(&self, asker: NodeId, now: Instant) -> Duration {
        let others = self.0.iter().filter(|(node, _)| **node != asker);
        others.filter_map(|(_, link)| link.recent(now).map(|(_, took)| *took).max()).min().unwrap_or_default()
    }

    /// Records the result of [`Links::slowest_without`] on another node.
    pub(crate) fn reported(&mut self, node: NodeId, now: Instant, slowest: Duration) {
        self.0.entry(node).or_default().elsewhere = Some((now, slowest));
    }

    /// Returns the nodes whose answers are late again and again.
    pub(crate) fn bad(&self, now: Instant) -> BTreeSet<NodeId> {
        self.0.iter().filter(|(_, link)| link.is_bad(now)).map(|(node, _)| *node).collect()
    }
}

impl Link {
    fn recent(&self, now: Instant) -> impl DoubleEndedIterator<Item = &(Instant, Duration)> {
        self.answers.iter().filter(move |(at, _)| now.duration_since(*at) <= RECENT)
    }

    fn is_bad(&self, now: Instant) -> bool {
        let recent = || self.recent(now);
        let elsewhere = self.elsewhere.filter(|(at, _)| now.duration_since(*at) <= RECENT).map(|(_, took)| took);
        let late = |since: Instant, until: Instant| {
            let answers = move || recent().filter(move |(at, _)| (since..=until).contains(at));
            let most = LATE + 2 * answers().map(|(_, took)| *took).min().max(elsewhere).unwrap_or_default();
            answers().filter(move |(_, took)| *took > most).map(|(at, _)| *at)
        };
        let Some((oldest, _)) = recent().next() else { return false };
        let Some((began, ended)) = late(*oldest, now).next().zip(late(*oldest, now).next_back()) else { return false };
        // If the connection has become slower or faster in general, no quick answer lies between the slow ones. So they
        // are compared only with each other.
        let last = late(began, ended).next_back();
        last.is_some_and(|last| last.duration_since(began) >= APART) && late(began, ended).count() >= LATE_ONES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);

    /// Checks whether a connection is bad after heartbeats every 125 ms, whose answers took these times in
    /// milliseconds.
    fn is_bad_after(took: impl IntoIterator<Item = u64>) -> bool {
        let (mut links, mut now) = (Links::default(), Instant::now());
        for took in took {
            now += Duration::from_millis(125);
            links.answered(NODE, now, Duration::from_millis(took));
        }
        links.bad(now).contains(&NODE)
    }

    #[test]
    fn a_connection_that_is_late_again_and_again_is_bad() {
        let lossy = [1, 1, 210, 90, 1, 1, 1, 430, 300, 180, 50, 1, 1, 220, 100, 1];
        assert!(is_bad_after(lossy));
        assert!(!is_bad_after(lossy.into_iter().chain([1; 24])), "a connection can recover");
    }

    #[test]
    fn a_late_node_is_no_better_leader_if_it_waits_as_long_for_all_other_nodes() {
        let (asker, third, dead) = (NodeId(2), NodeId(3), NodeId(4));
        for (waits_for_third, is_bad) in [(2, true), (300, false)] {
            let (mut links, mut theirs, mut now) = (Links::default(), Links::default(), Instant::now());
            for took in [1, 1, 210, 90, 1, 1, 1, 430, 300, 180, 50, 1, 1, 220, 100, 1] {
                now += Duration::from_millis(125);
                for (node, took) in [(asker, took), (third, waits_for_third), (dead, 2_000)] {
                    theirs.answered(node, now, Duration::from_millis(took));
                }
                if links.answered(NODE, now, Duration::from_millis(took)) {
                    links.reported(NODE, now, theirs.slowest_without(asker, now));
                }
            }
            assert_eq!(links.bad(now).contains(&NODE), is_bad, "it waits {waits_for_third} ms for a third node");
        }
    }

    #[test]
    fn a_connection_that_has_become_faster_is_not_bad() {
        assert!((1..=24).all(|quick| !is_bad_after([500; 24].into_iter().chain(std::iter::repeat_n(1, quick)))));
    }

    #[test]
    fn one_pause_a_long_way_and_silence_are_no_reason() {
        assert!(!is_bad_after([1, 1, 1, 1, 800, 675, 550, 425, 300, 175, 1, 1, 1, 1, 1, 1]));
        let long = [150, 210, 260, 190, 120, 290, 240, 200, 170, 220, 300, 180, 230, 210, 160, 250];
        assert!(!is_bad_after(long));
        assert!((1..=long.len()).all(|count| !is_bad_after([1; 12].into_iter().chain(long.into_iter().take(count)))));
        assert!(!is_bad_after([]));
    }
}
