//! Timing of a replica in its Raft group: when it last received a Raft message from a leader, when it campaigns, and
//! whether a majority answers it.

use super::majority_clock::INTERRUPTED_AGAIN;
use super::replica::Replica;
use crate::config::KvConfig;
use crate::raft::LogId;
use crate::raft::wire::{Address, kind};
use base_kv_api::ReplicaId;
use base_rpc::{Lane, Service};
use base_types::{NodeId, WallMs};
use futures_util::FutureExt;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};
use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Time for which a voter may campaign after it last saw a working majority. Later, it must first ask the other members
/// whether a recovery has replaced their Raft group. If no member knows of such a recovery, the voter may campaign for
/// this time again.
const CLEARED: Duration = Duration::from_secs(5);
/// Interval at which a voter without a leader asks the other members whether a recovery has replaced their Raft group.
const INQUIRE_AGAIN: Duration = Duration::from_millis(200);
/// Interval at which a leader asks the other members whether a recovery has replaced their Raft group. It asks only
/// while a member does not answer its heartbeats, because this member may already have moved to the new group.
const LEADER_INQUIRES_AGAIN: Duration = Duration::from_secs(1);
/// Time without answers from a majority after which a leader reports that it no longer leads.
pub(super) const MAJORITY_LOST: Duration = Duration::from_secs(1);
/// A quorum is unstable if its leader has lost it this often within [`LAPSES_WITHIN`]. A single fault does so once.
const LAPSES: usize = 3;
const LAPSES_WITHIN: Duration = Duration::from_secs(15);

/// Times of a replica's last contact with its group, and its current election timeout.
pub(super) struct ElectionTimer {
    last_contact: Instant,
    /// Time at which this replica last campaigned or last received a message from a leader, whichever was later.
    campaigned: Instant,
    /// Time at which the replica last asked whether it is still a member of its Raft group.
    asked: Instant,
    timeout: Duration,
    random: u64,
    /// Time at which the other members last confirmed that this replica may campaign.
    cleared: Option<Instant>,
    /// Time at which the replica last finished asking the other members whether a recovery has replaced the Raft group;
    /// `None` while it waits for their answers.
    inquired: Option<Instant>,
    /// Time since which a majority of the voters has answered each time that this replica asked whether a recovery has
    /// replaced the Raft group. `None` if the last question got too few answers.
    quorum: Option<Instant>,
    /// Nodes of voters for which this replica waits before it campaigns, because they may have continued the range
    /// without it.
    awaited: Vec<NodeId>,
    /// Time at which this leader last notified its followers that it has no majority.
    warned: Option<Instant>,
    /// The last times at which this replica lost its majority as the leader, the oldest first.
    lapses: [Option<Instant>; LAPSES],
    /// Whether the replica, since its start, has asked the other members whether a recovery has replaced the Raft
    /// group, and has waited for their answers.
    informed: bool,
    /// Log entries with the latest and the committed membership, as of the last tick.
    memberships: [Option<LogId>; 2],
    /// Whether the members have changed since this follower or learner last asked them. A new replica learns only from
    /// their answers since when the majority has worked.
    has_new_members: bool,
}

impl Replica {
    /// Records a message from a leader, or from a candidate that got the vote of this replica.
    pub(crate) fn record_contact(&self) {
        let mut timer = self.election_timer.lock();
        timer.last_contact = Instant::now();
        timer.campaigned = timer.last_contact;
        timer.awaited.clear();
        timer.draw_timeout(&self.shared.config);
    }

    /// Records that a majority of the Raft group works: this replica leads the group and a majority answers it, or it
    /// has just received a message from the leader.
    pub(super) fn works(&self) {
        self.majority_clock.works(|| self.shared.clock.wall());
    }

    /// Checks whether a majority of the Raft group works: this replica leads the group and a majority answers it, or it
    /// has just received a message from such a leader.
    pub(crate) fn is_working(&self) -> bool {
        self.majority_clock.within(self.stretch(MAJORITY_LOST))
    }

    /// Returns the time since which the majority has worked without a break. During an interruption that may still end
    /// before it counts as a break, the function returns the time too.
    pub(crate) fn worked_since(&self) -> Option<WallMs> {
        self.majority_clock.since().filter(|_| !self.fence.is_closed())
    }

    /// Returns the time since which the majority has worked without a break; `None` while no majority answers.
    pub(crate) fn working_since(&self) -> Option<WallMs> {
        #[cfg(feature = "sim")]
        if crate::sim::has(crate::sim::Fault::IgnoreSuspensions) {
            return self.worked_since();
        }
        self.worked_since().filter(|_| self.is_working())
    }

    /// Allows this replica to campaign, because no member that answered knows of a recovery that has replaced the Raft
    /// group.
    pub(crate) fn clear(&self) {
        self.election_timer.lock().cleared = Some(Instant::now());
    }

    /// Records that the replica has asked the other members whether a recovery has replaced the Raft group. `majority`
    /// means that a majority of the voters has answered. Returns for how long a majority has answered each such
    /// question.
    pub(crate) fn inquired(&self, majority: bool) -> Duration {
        let mut timer = self.election_timer.lock();
        timer.inquired = Some(Instant::now());
        timer.informed = true;
        if !majority {
            timer.quorum = None;
            return Duration::ZERO;
        }
        timer.quorum.get_or_insert_with(Instant::now).elapsed()
    }

    /// Records the nodes of the missing voters for which this replica waits before it campaigns.
    pub(crate) fn wait_for(&self, nodes: Vec<NodeId>) {
        let waits = !nodes.is_empty();
        let waited = !std::mem::replace(&mut self.election_timer.lock().awaited, nodes).is_empty();
        if waits != waited {
            self.shared.changed();
        }
        if let Some(why) = self.why_it_waits().filter(|_| !waited) {
            tracing::warn!(store = self.store, range = %self.range, "{why}");
        }
    }

    /// Returns the reason why this replica does not campaign yet, if it waits for missing voters.
    pub(super) fn why_it_waits(&self) -> Option<String> {
        let nodes: Vec<String> = self.election_timer.lock().awaited.iter().map(ToString::to_string).collect();
        (!nodes.is_empty()).then(|| {
            format!(
                "the range waits up to {} s for node {}, because the other voters have crashed, and it may have been \
                 recovered there in the meantime. Start that node first",
                self.shared.config.wait_for_voters.as_secs(),
                nodes.join(" and node ")
            )
        })
    }

    /// Checks whether the replica has asked the other members for their state since its start. Before that, it can't
    /// tell for how long a majority has worked.
    pub(crate) fn is_informed(&self) -> bool {
        self.election_timer.lock().informed
    }

    fn may_campaign(&self) -> bool {
        let cleared = || self.election_timer.lock().cleared.is_some_and(|at| at.elapsed() < CLEARED);
        !self.fence.is_closed() && (self.majority_clock.within(CLEARED) || cleared())
    }

    /// Checks whether the replica has to ask the other members again whether a recovery has replaced the Raft group:
    /// the last such question was answered at least `again` ago. If so, the caller must ask.
    fn inquires(&self, again: Duration) -> bool {
        let mut timer = self.election_timer.lock();
        let due = timer.inquired.is_some_and(|at| at.elapsed() >= again);
        if due {
            timer.inquired = None;
            timer.has_new_members = false;
        }
        due
    }

    /// Checks whether the replica has received no message from a leader for longer than an election takes.
    pub(super) fn has_lost_leader(&self) -> bool {
        self.election_timer.lock().last_contact.elapsed() > self.shared.config.election.1 * 2
    }

    /// Checks whether the replica has received no message from a leader for longer than `after`. Returns true at most
    /// once within that time.
    pub(crate) fn leaderless(&self, after: Duration) -> bool {
        let mut timer = self.election_timer.lock();
        let leaderless = timer.last_contact.elapsed() > after && timer.asked.elapsed() > after;
        if leaderless {
            timer.asked = Instant::now();
        }
        leaderless
    }

    /// Sends heartbeats or campaigns, depending on the role of the replica. A leader also checks that a majority
    /// answers; a voter campaigns when its election timeout has ended. Returns whether the caller must ask the other
    /// members whether a recovery has replaced the Raft group.
    ///
    /// Called twice per heartbeat interval for all replicas of the node at the same time, so that their heartbeats can
    /// be sent in one network message.
    pub(crate) fn tick(&self, with_heartbeat: bool) -> bool {
        let metrics = self.raft.server_metrics();
        let (state, may_lead, alone, decides, memberships) = {
            let now = metrics.borrow_watched();
            let members = now.membership_config.membership();
            let voters = members.get_joint_config();
            // A voter that is being removed may campaign, too. It may be the only one with the latest entries, and it
            // grants no vote to a candidate with a shorter log.
            let before = now.committed_membership_config.membership().get_joint_config();
            let may_lead = voters.iter().chain(before).any(|voters| voters.contains(&self.id));
            let decides = voters.iter().all(|voters| voters.len() == 1 && voters.contains(&self.id));
            let memberships = [*now.membership_config.log_id(), *now.committed_membership_config.log_id()];
            (now.state, may_lead, members.nodes().nth(1).is_none(), decides, memberships)
        };
        if std::mem::replace(&mut self.election_timer.lock().memberships, memberships) != memberships {
            self.group_changed.notify_one();
            let is_member = self.membership().membership().get_node(&self.id).is_some();
            self.election_timer.lock().has_new_members = is_member && state != ServerState::Leader;
        }
        if self.majority_clock.has_changed(self.working_since()) {
            self.shared.changed();
        }
        if self.is_working() {
            self.growth.look();
        }
        let fenced = self.fence.is_closed();
        match state {
            ServerState::Leader => {
                if with_heartbeat && !alone && !fenced {
                    // If Raft is too busy to take this request for a heartbeat, it does not need one.
                    let _ = self.raft.trigger().heartbeat().now_or_never();
                }
                if !self.count_majority(decides) {
                    self.tell_no_majority();
                }
                self.record_contact();
                if with_heartbeat && !alone && self.misses_member() && self.inquires(LEADER_INQUIRES_AGAIN) {
                    return true;
                }
            }
            ServerState::Follower | ServerState::Candidate | ServerState::Learner if may_lead => {
                if !self.may_campaign() {
                    return self.inquires(INQUIRE_AGAIN);
                }
                let is_leader_gone = self.is_leader_gone();
                let impatient = {
                    let mut timer = self.election_timer.lock();
                    let impatient = is_leader_gone || timer.campaigned.elapsed() > timer.timeout;
                    if impatient {
                        timer.campaigned = Instant::now();
                        timer.draw_timeout(&self.shared.config);
                        // The lease of the old leader has ended. The remaining wait only keeps candidates from
                        // campaigning at the same time.
                        timer.timeout -= self.shared.config.election.0 / 2;
                    }
                    impatient
                };
                if impatient {
                    let _ = self.raft.trigger().elect(true).now_or_never();
                }
            }
            _ => {}
        }
        let has_new_members = self.election_timer.lock().has_new_members;
        let lacks_history = state != ServerState::Leader && self.is_working() && !self.majority_clock.is_confirmed();
        (fenced || has_new_members || lacks_history || !self.is_informed() || self.majority_clock.is_behind())
            && self.inquires(INQUIRE_AGAIN)
    }

    /// Checks whether this follower may begin its first campaign early, because the connection to the node of its
    /// leader has ended, and the lease of that leader has too. Such a leader is not just slow.
    fn is_leader_gone(&self) -> bool {
        let is_due = {
            let timer = self.election_timer.lock();
            timer.campaigned == timer.last_contact && timer.campaigned.elapsed() > timer.shortened(&self.shared.config)
        };
        is_due && self.leader().is_some_and(|(_, node)| self.shared.network.mesh.is_unreachable(node))
    }

    /// Checks whether a member has not answered the heartbeats of this leader for a while.
    fn misses_member(&self) -> bool {
        let metrics = self.raft.metrics();
        let now = metrics.borrow_watched();
        let mut others = now.heartbeat.iter().flatten().filter(|(id, _)| **id != self.id);
        others.any(|(_, at)| at.is_none_or(|at| at.elapsed() >= LEADER_INQUIRES_AGAIN))
    }

    /// Notifies the followers that this leader has no majority. Otherwise they would conclude from its heartbeats that
    /// it has one.
    fn tell_no_majority(&self) {
        {
            let mut timer = self.election_timer.lock();
            if timer.warned.is_some_and(|at| at.elapsed() < INTERRUPTED_AGAIN) {
                return;
            }
            timer.warned = Some(Instant::now());
        }
        for (to, host) in self.membership().membership().nodes().filter(|(id, _)| **id != self.id) {
            let address = Address { range: self.range, from: self.id, to: *to };
            let body = address.head(kind::NO_MAJORITY, 0).freeze();
            // A follower that misses this message gets the next one.
            let _ = self.shared.network.mesh.send(host.0, Lane::Raft, Service::REPLICA, body);
        }
    }

    /// Checks whether a majority answers this leader. `decides` means that it is the only voter and needs no answers.
    fn count_majority(&self, decides: bool) -> bool {
        let metrics = self.raft.metrics();
        let time_limit = self.stretch(MAJORITY_LOST);
        let acked = metrics.borrow_watched().last_quorum_acked.map(|acked| acked.elapsed() < time_limit);
        let answered = decides || acked.unwrap_or(true);
        if (decides || acked == Some(true)) && !self.fence.is_closed() {
            self.works();
        }
        if self.majority.swap(answered, Ordering::AcqRel) != answered {
            if !answered {
                self.election_timer.lock().record_lapse(Instant::now());
                tracing::warn!(store = self.store, range = %self.range, "this replica leads the range, but no majority of the voters answers, so it can't commit commands");
            }
            self.group_changed.notify_one();
        }
        answered
    }

    /// Checks whether this replica keeps losing its majority as the leader.
    pub(super) fn is_unstable(&self) -> bool {
        let period = self.stretch(LAPSES_WITHIN);
        self.election_timer.lock().has_lapsed_often(period, Instant::now())
    }

    /// Checks whether this replica leads and most of the other voters are on `nodes`.
    pub(crate) fn leads_over(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let membership = self.membership();
        let membership = membership.membership();
        let others: BTreeSet<_> = membership.voter_ids().filter(|id| *id != self.id).collect();
        let of_them = membership.nodes().filter(|(id, host)| others.contains(*id) && nodes.contains(&host.0)).count();
        of_them * 2 > others.len() && self.is_leader()
    }

    /// Returns the voter that should lead next: among those that answer, the one with the most log entries.
    pub(crate) fn next_leader(&self) -> Option<ReplicaId> {
        self.possible_leaders().into_iter().next()
    }

    /// Returns the other voters that have answered recent heartbeats and so could lead next. The voter with the most
    /// log entries comes first.
    pub(crate) fn possible_leaders(&self) -> Vec<ReplicaId> {
        let metrics = self.raft.metrics();
        let now = metrics.borrow_watched();
        let Some((replication, heartbeat)) = now.replication.as_ref().zip(now.heartbeat.as_ref()) else {
            return Vec::new();
        };
        let fresh = |id: &ReplicaId| {
            heartbeat.get(id).is_some_and(|at| at.is_some_and(|at| at.elapsed() < self.shared.config.election.0 * 2))
        };
        let mut voters: Vec<_> = now.membership_config.voter_ids().filter(|id| *id != self.id && fresh(id)).collect();
        let matched = |id: &ReplicaId| replication.get(id).copied().flatten().map(|id| id.index);
        voters.sort_by_key(|id| std::cmp::Reverse(matched(id)));
        voters
    }
}

impl ElectionTimer {
    pub(super) fn new(config: &KvConfig, random: u64) -> Self {
        let now = Instant::now();
        Self {
            last_contact: now,
            campaigned: now,
            asked: now,
            timeout: config.election.1,
            random,
            cleared: None,
            inquired: now.checked_sub(INQUIRE_AGAIN).or(Some(now)),
            quorum: None,
            awaited: Vec::new(),
            warned: None,
            lapses: [None; LAPSES],
            informed: false,
            memberships: [None; 2],
            has_new_members: false,
        }
    }

    /// Returns the election timeout for a leader whose node can't be reached. It ends shortly after the lease, because
    /// the other voters have got the last heartbeat at slightly different times.
    fn shortened(&self, config: &KvConfig) -> Duration {
        config.lease() + (config.heartbeat + self.timeout.saturating_sub(config.election.0)) / 4
    }

    fn record_lapse(&mut self, now: Instant) {
        self.lapses[0] = Some(now);
        self.lapses.rotate_left(1);
    }

    fn has_lapsed_often(&self, period: Duration, now: Instant) -> bool {
        self.lapses[0].is_some_and(|oldest| now < oldest + period)
    }

    /// Chooses a new random election timeout, with an xorshift generator that has another seed on each replica.
    fn draw_timeout(&mut self, config: &KvConfig) {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        let (least, most) = config.election;
        let spread = most.saturating_sub(least).as_millis().max(1) as u64;
        self.timeout = least + Duration::from_millis(self.random % spread);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_is_unstable_only_while_it_keeps_lapsing() {
        let (mut timer, start) = (ElectionTimer::new(&KvConfig::default(), 1), Instant::now());
        let unstable = [0, 5, 10, 15, 30].map(|secs| {
            let now = start + Duration::from_secs(secs);
            timer.record_lapse(now);
            timer.has_lapsed_often(LAPSES_WITHIN, now)
        });
        assert_eq!(unstable, [false, false, true, true, false]);
    }

    #[test]
    fn the_timeout_for_an_unreachable_leader_is_shorter_but_outlasts_its_lease() {
        for factor in [1, 3] {
            let config = KvConfig::default().stretched(factor);
            let mut timer = ElectionTimer::new(&config, 1);
            for _ in 0..100 {
                let shortened = timer.shortened(&config);
                assert!(config.lease() < shortened && shortened < config.election.0, "{shortened:?}");
                timer.draw_timeout(&config);
            }
        }
    }
}
