//! The balancer that keeps the wanted number of voters and learners for each range.

mod drained;
mod group;
mod regions;
mod share;
mod spread;

use crate::agreement::{ALL, agreed, agreed_voters};
use crate::backoff::Backoff;
use crate::condition_times::ConditionTimes;
use crate::range_order::RangeOrder;
use crate::registry::{BalancerKind, StoreSetup};
use crate::view::{SOON, is_alive, is_divided, is_spread, led, quorum, sooner, winner_over};
use base_kv_api::balance::{Balancer, Command, Decision, Landscape, Liveness, ReplicaView, Role};
use base_kv_api::{RangeId, ReplicaId};
use base_types::NodeId;
use group::{Group, Member, Standing, members, replica_at};
use serde::Deserialize;
use share::Shares;
pub use spread::unlabelled;
use std::collections::BTreeSet;
use std::time::Duration;

/// Gives every range that this node leads its wanted voters and learners, with one change at a time.
///
/// **Number of voters.** A range gets the wanted number of voters, or as many as there are nodes. Even numbers are
/// avoided, because the additional voter only makes the majority larger: four nodes have three voters even if five are
/// wanted. Two nodes are the exception and have two voters, so that everything acknowledged is on both disks. Such a
/// range stops while either node is away. With a single voter, the range would stop only while that voter's node is
/// away, but acknowledged data would be lost together with the disk of that node.
///
/// **Choice of voters.** Only a learner that has caught up becomes a voter, and only on a node that is not shutting
/// down. It replaces a lost voter in one joint change, so that the number of voters never drops. A voter counts as lost
/// if its node
///
/// - was declared dead `replaceDeadAfterSec` ago, or has been missing in the list of known nodes for that time;
/// - was evicted, or was shut down normally `replaceLeftAfterSec` ago, because a node that only restarts is back
///   sooner;
/// - is alive and has reported for ten seconds that it does not have the replica, so its disk was lost;
/// - has had the replica in a stopped state for `replaceDeadAfterSec`.
///
/// A voter on a node that is shutting down is replaced at once if a learner can take over. If the store has several
/// ranges, each replacement has to copy data first. So a node that is shutting down keeps its replicas for
/// `replaceLeftAfterSec`, unless the range would lose its majority with all such nodes. One that was shut down keeps
/// them for `replaceDeadAfterSec`. A lost voter without a replacement stays a member, because it may return. It is
/// removed only if the remaining voters then tolerate more failures: five voters of which two are lost become three.
///
/// A node with a full disk gets a vote only in place of a lost or missing voter.
///
/// A leader that is shutting down leaves all changes to the next one. If no voter can take over, it first gives a vote
/// to a node that stays (`drained.rs`).
///
/// A replica whose node was shut down normally stays a voter until another replica has taken over its vote. So when all
/// nodes are stopped one after the other, all voters keep their votes, and the next start does not need the node that
/// stopped last.
///
/// **Places.** With `spreadVotersOver: rack`, the voters are spread over the values of the node label `rack`. One voter
/// after the other moves there (`spread.rs`).
///
/// **Shares.** If the data of the store is spread over several ranges, each node gets the same share of their replicas.
/// When a node joins or leaves, the replicas move one after the other (`share.rs`).
///
/// **Learners.** Every node that has no replica and is alive, known and not shutting down gets a learner
/// (`learnersPerRange` −1), or only as many nodes as configured. With several ranges, −1 means none, because each node
/// stores only its share. Learners on lost nodes and surplus learners are removed.
///
/// **Regions.** If the cluster has an active region, only its nodes vote, and all of the above applies to them. Each
/// standby region gets learners of its own (`regions.rs`).
///
/// **After a recovery.** A node that was away while its range was recovered still has a replica of the old Raft group,
/// and can't use the range. So it gets a learner of the new group, which replaces the old replica. If no learner is
/// wanted there, it is removed again at once, and the node uses the replicas of other nodes.
///
/// **Different configurations.** The nodes may have different options, for example while an operator changes them node
/// by node. Then the smallest value counts that a majority of the nodes accepts (`agreement.rs`). So a single node with
/// an old configuration can't reduce the number of replicas. Nodes of earlier releases don't report all of their
/// options. They count as nodes that agree with the leader, but want no fewer replicas than there are.
///
/// The balancer does nothing during a change of membership, without a working majority of voters, and on a leader that
/// knows of a newer leader. It also does nothing for a range that another cluster has created too, if the other
/// cluster's range has the smaller random number (`lineage`): the data of the other cluster may soon replace the data
/// of this one.
pub struct ReplicaCnt {
    /// Options of this node.
    own: Policy,
    /// Options on which the nodes agree.
    policy: Policy,
    absent: ConditionTimes<NodeId>,
    lost: ConditionTimes<(RangeId, ReplicaId)>,
    stopped: ConditionTimes<(RangeId, ReplicaId)>,
    uneven: ConditionTimes<RangeId>,
    movable: ConditionTimes<RangeId>,
    draining: ConditionTimes<NodeId>,
    refused: Backoff<NodeId>,
    order: RangeOrder,
    why: String,
    advice: Option<String>,
}

/// Time for which a live node must report that it lacks a replica until the replica counts as lost. Reports from before
/// the replica was created can still arrive.
const LOST_AFTER: Duration = Duration::from_secs(10);
/// Time to wait for a third voter before a range gets only two.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Options of [`ReplicaCnt`].
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct ReplicaCntOptions {
    /// Wanted number of voters of a range, 1 to 15. An even number counts as the odd number below it. `None`: the
    /// number of the store applies.
    pub voters_per_range: Option<u32>,
    /// Wanted number of learners of a range in addition to the voters, 0 to 1000; −1 for one on every other node.
    pub learners_per_range: i32,
    /// Seconds after which the replicas of a dead node are replaced, 1 to 2592000.
    pub replace_dead_after_sec: u64,
    /// Seconds after which the replicas of a node that was shut down normally are replaced, 0 to 2592000.
    pub replace_left_after_sec: u64,
    /// Label of the nodes over whose values the voters are spread, such as `rack`. `None`: they are not spread.
    pub spread_voters_over: Option<String>,
}

impl Default for ReplicaCntOptions {
    fn default() -> Self {
        Self {
            voters_per_range: None,
            learners_per_range: -1,
            replace_dead_after_sec: 300,
            replace_left_after_sec: 30,
            spread_voters_over: None,
        }
    }
}

const VOTERS: &str = "votersPerRange";

#[derive(Clone, Debug)]
struct Policy {
    voters: usize,
    learners: Option<usize>,
    dead_after: Duration,
    left_after: Duration,
    /// The store has several ranges, so that each replacement of a replica has to copy data.
    copies: bool,
    /// Label over whose values the voters are spread.
    spread_over: Option<String>,
}

impl Policy {
    /// Returns the options on which the nodes agree, if this node has these.
    fn agreed(&self, landscape: &Landscape, led: &[&ReplicaView]) -> Self {
        let number = |option: &str, own: i64, unreported: i64| {
            agreed(landscape, led, &format!("{}.{option}", ReplicaCnt::NAME), own, unreported)
        };
        let signed = |number: usize| i64::try_from(number).unwrap_or(i64::MAX);
        let learners = self.learners.map_or(ALL, signed);
        let present = led.iter().map(|leader| signed(leader.learners.len())).max().unwrap_or(0);
        let learners = number(ReplicaCnt::LEARNERS, learners, learners.max(present));
        let time = |option, own: Duration| {
            let own = i64::try_from(own.as_secs()).unwrap_or(i64::MAX);
            Duration::from_secs(number(option, own, own).unsigned_abs())
        };
        let label = landscape.spread_label().or(self.spread_over.as_deref());
        Self {
            voters: agreed_voters(landscape, led, self.voters),
            learners: if learners == ALL { is_spread(landscape).then_some(0) } else { usize::try_from(learners).ok() },
            dead_after: time(ReplicaCnt::DEAD_AFTER, self.dead_after),
            left_after: time(ReplicaCnt::LEFT_AFTER, self.left_after),
            copies: is_spread(landscape),
            spread_over: label.filter(|label| !label.is_empty()).map(str::to_owned),
        }
    }
}

impl BalancerKind for ReplicaCnt {
    const NAME: &'static str = "ReplicaCntBalancer";
    type Options = ReplicaCntOptions;

    fn build(options: Self::Options, setup: &StoreSetup) -> Result<Box<dyn Balancer>, String> {
        Ok(Box::new(Self::new(&options, setup)?))
    }
}

impl ReplicaCnt {
    /// Name of the option [`ReplicaCntOptions::learners_per_range`].
    pub const LEARNERS: &'static str = "learnersPerRange";
    /// Name of the option [`ReplicaCntOptions::spread_voters_over`].
    pub const SPREAD_OVER: &'static str = "spreadVotersOver";
    /// Name of the option [`ReplicaCntOptions::replace_dead_after_sec`].
    pub const DEAD_AFTER: &'static str = "replaceDeadAfterSec";
    /// Name of the option [`ReplicaCntOptions::replace_left_after_sec`].
    pub const LEFT_AFTER: &'static str = "replaceLeftAfterSec";

    /// Creates a balancer with these options.
    ///
    /// # Errors
    /// Fails if an option is out of range. The error says which values are allowed.
    pub fn new(options: &ReplicaCntOptions, setup: &StoreSetup) -> Result<Self, String> {
        let voters = options.voters_per_range.unwrap_or(setup.voters);
        if !(1..=15).contains(&voters) {
            return Err("votersPerRange must be from 1 to 15".into());
        }
        if !(-1..=1000).contains(&options.learners_per_range) {
            return Err("learnersPerRange must be from 0 to 1000, or -1 for every other node".into());
        }
        if !(1..=2_592_000).contains(&options.replace_dead_after_sec) {
            return Err("replaceDeadAfterSec must be from 1 to 2592000".into());
        }
        if options.replace_left_after_sec > 2_592_000 {
            return Err("replaceLeftAfterSec must be from 0 to 2592000".into());
        }
        let label = options.spread_voters_over.as_deref().unwrap_or_default();
        if !label.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)) {
            return Err("spreadVotersOver must be the name of a label in clusterConfig.labels, such as rack".into());
        }
        let policy = Policy {
            voters: (voters - u32::from(voters.is_multiple_of(2))) as usize,
            learners: usize::try_from(options.learners_per_range).ok(),
            dead_after: Duration::from_secs(options.replace_dead_after_sec),
            left_after: Duration::from_secs(options.replace_left_after_sec),
            copies: false,
            spread_over: Some(label.to_owned()).filter(|label| !label.is_empty()),
        };
        Ok(Self {
            own: policy.clone(),
            policy,
            absent: ConditionTimes::default(),
            lost: ConditionTimes::default(),
            stopped: ConditionTimes::default(),
            uneven: ConditionTimes::default(),
            movable: ConditionTimes::default(),
            draining: ConditionTimes::default(),
            refused: Backoff::default(),
            order: RangeOrder::default(),
            why: String::new(),
            advice: None,
        })
    }

    /// Records since when nodes have been unknown, and replicas missing or stopped. The balancer reacts only when such
    /// a state has lasted for some time.
    fn observe(&mut self, now: Duration, landscape: &Landscape, led: &[&ReplicaView]) {
        self.draining.observe(now, landscape.nodes.iter().filter(|(_, node)| node.draining).map(|(id, _)| *id));
        let members = || led.iter().flat_map(|leader| members(leader).map(move |(id, home)| (*leader, id, home)));
        self.absent.observe(now, members().map(|(_, _, home)| home).filter(|home| !landscape.nodes.contains_key(home)));
        let is = |leader: &ReplicaView, replica, home, state: fn(Option<&ReplicaView>) -> bool| {
            let node = landscape.nodes.get(&home).filter(|node| is_alive(node) && node.known);
            node.is_some_and(|_| state(replica_at(landscape, leader.range, replica, home)))
        };
        let lasting = |state: fn(Option<&ReplicaView>) -> bool| {
            members()
                .filter(move |(leader, replica, home)| is(leader, *replica, *home, state))
                .map(|(leader, replica, _)| (leader.range, replica))
                .collect::<Vec<_>>()
        };
        let (lost, stopped) = (
            lasting(|there| there.is_none()),
            lasting(|there| there.is_some_and(|replica| replica.role == Role::Stopped)),
        );
        self.lost.observe(now, lost);
        self.stopped.observe(now, stopped);
    }

    /// Returns whether a member works, is away for now, or is lost.
    fn standing(
        &self,
        now: Duration,
        shares: &Shares<'_>,
        leader: &ReplicaView,
        replica: ReplicaId,
        home: NodeId,
    ) -> Standing {
        let landscape = shares.landscape;
        let gone_when = |gone| if gone { Standing::Gone } else { Standing::Away };
        let lasts = |lasting: Option<Duration>, limit| lasting.is_some_and(|lasting| lasting >= limit);
        if replica == leader.replica {
            return Standing::Here;
        }
        let Some(node) = landscape.nodes.get(&home) else {
            return gone_when(lasts(self.absent.lasting(now, &home), self.policy.dead_after));
        };
        match node.liveness {
            Liveness::Dead(since) => gone_when(since >= self.policy.dead_after),
            Liveness::Left(since) if self.policy.copies && since < self.policy.dead_after => Standing::Away,
            Liveness::Left(since) if since >= self.policy.left_after => Standing::Stopped,
            Liveness::Left(_) => Standing::Away,
            Liveness::Removed(since) => gone_when(since >= self.policy.left_after),
            Liveness::Alive if !node.known => Standing::Away,
            Liveness::Alive => match replica_at(landscape, leader.range, replica, home) {
                None => gone_when(lasts(self.lost.lasting(now, &(leader.range, replica)), LOST_AFTER)),
                Some(there) if there.role == Role::Stopped => {
                    gone_when(lasts(self.stopped.lasting(now, &(leader.range, replica)), self.policy.dead_after))
                }
                Some(_) if node.draining => {
                    let leaves_after = self.policy.left_after + shares.wait_to_leave(leader, home);
                    let stays = self.policy.copies && !lasts(self.draining.lasting(now, &home), leaves_after);
                    let is_draining = |home: &&NodeId| landscape.nodes.get(*home).is_some_and(|node| node.draining);
                    let is_urgent = leader.voters.values().filter(is_draining).count() * 2 >= leader.voters.len();
                    if stays && !is_urgent { Standing::Here } else { Standing::Leaving }
                }
                Some(_) => Standing::Here,
            },
        }
    }

    fn step(&mut self, now: Duration, landscape: &Landscape, shares: &Shares<'_>, leader: &ReplicaView) -> Decision {
        let range = leader.range;
        if leader.changing {
            self.why = format!("range {range}: a change of membership is in progress");
            return Decision::WakeAfter(SOON);
        }
        if let Some((_, winner)) = winner_over(landscape, range) {
            self.why = format!(
                "range {range}: waits, because another cluster has created the same range as {}, and the data of that cluster may replace the data of this one",
                winner.range
            );
            return Decision::Idle;
        }
        let group = Group::of(self, now, landscape, shares, leader);
        if group.live(&group.voters_now()) < quorum(leader.voters.len()) {
            self.why = format!("range {range}: waits for a majority of its voters");
            return Decision::WakeAfter(SOON);
        }
        if landscape.nodes.get(&landscape.me).is_some_and(|me| me.draining) {
            return self.find_successor(now, &group);
        }
        if let Some(decision) = self.switch_region(now, &group) {
            return decision;
        }
        match self.change_active_members(now, &group) {
            decision @ Decision::Now(_) => decision,
            later => sooner(later, self.change_standby_learners(now, &group)),
        }
    }

    /// Returns the next change of the voters, and of the learners that can become voters.
    fn change_active_members(&mut self, now: Duration, group: &Group<'_>) -> Decision {
        let (leader, range) = (group.leader, group.leader.range);
        let (mut voters, waits) = self.voters(now, group);
        if voters == group.voters_now() {
            voters = group.exchange().unwrap_or(voters);
        }
        if voters != group.voters_now() && group.is_no_worse(&voters, self.policy.voters) {
            self.why = group.reason(&voters);
            return Decision::Now(Command::ChangeVoters { range, config: leader.config, voters });
        }
        let learners = self.learners_to_remove(group);
        if !learners.is_empty() {
            self.why = format!(
                "range {range}: removes the learners {learners:?}: their nodes are lost, or there are too many"
            );
            return Decision::Now(Command::RemoveLearners { range, config: leader.config, learners });
        }
        if group.hands_over
            && let Some(to) = group.next_leader()
        {
            self.why = format!("range {range}: this node has more replicas than others, and can give this one away");
            return Decision::Now(Command::TransferLeader { range, to });
        }
        let added = self.learner_to_add(now, group);
        if let Decision::Idle = added
            && (waits || group.is_unsettled())
        {
            self.why = format!("range {range}: waits for learners to catch up, or for nodes to return");
            return Decision::WakeAfter(SOON);
        }
        added
    }

    /// Returns the replicas that should vote, and whether a better choice may be possible soon.
    fn voters(&mut self, now: Duration, group: &Group<'_>) -> (BTreeSet<ReplicaId>, bool) {
        let wanted = self.policy.voters;
        let label = self.policy.spread_over.as_deref();
        let mut chosen = group.kept();
        if chosen.len() > wanted {
            // The leader comes first, and stays there.
            let rest = chosen.split_off(1);
            chosen = [chosen.clone(), group.in_turn(label, &chosen, rest)].concat();
            chosen.truncate(wanted);
        }
        let mut kept = chosen.len();
        let newcomers = (wanted - kept).min(group.newcomers_max(wanted));
        chosen.extend(group.in_turn(label, &chosen, group.promotable()).into_iter().take(newcomers));
        let stopped = group.stopped(&chosen, wanted - chosen.len());
        kept += stopped.len();
        chosen.extend(stopped);
        if chosen.len() % 2 == 1 {
            return (chosen.into_iter().collect(), false);
        }
        // The number of chosen voters is even, so one more of the present voters does not enlarge the majority. It can
        // help: a node that is shutting down still votes, and a lost one may return.
        if let Some(spare) = group.spare(&chosen) {
            chosen.push(spare);
            return (chosen.into_iter().collect(), true);
        }
        let third_to_come = group.homes_free_of_voters(&chosen) > 0;
        let patient = {
            let held = self.uneven.lasting(now, &group.leader.range).unwrap_or_default();
            if !third_to_come || chosen.len() > 2 { chosen.len() == 2 } else { held >= TIMEOUT }
        };
        if !patient && (chosen.len() > kept || chosen.len() > 2) {
            chosen.pop();
        }
        (chosen.into_iter().collect(), third_to_come)
    }

    /// Returns the wanted number of learners; `None` for one on every node.
    fn learners_wanted(&self, group: &Group<'_>) -> Option<usize> {
        Some(self.learners_at_rest(group)? + usize::from(group.crowded.is_some()))
    }

    /// Returns the wanted number of learners if no healthy voter should move; `None` for one on every node.
    fn learners_at_rest(&self, group: &Group<'_>) -> Option<usize> {
        if self.own.learners.is_none() && is_divided(group.landscape, group.leader.range.id) {
            return None;
        }
        // Future voters are learners first, so they are wanted in addition. If the store has several ranges, no replica
        // is kept for a vote that the range can't have.
        let voters = if self.policy.copies { group.possible_voters(self.policy.voters) } else { self.policy.voters };
        Some(self.policy.learners? + voters.saturating_sub(group.kept().len()))
    }

    fn learners_to_remove(&self, group: &Group<'_>) -> BTreeSet<ReplicaId> {
        let mut homes: BTreeSet<NodeId> =
            group.voters().filter(|member| member.counts()).map(|member| member.home).collect();
        let mut left = self.learners_at_rest(group).unwrap_or(usize::MAX);
        // One more learner can take over the vote of a healthy voter. Any other learner would keep it from coming.
        let mut relief = usize::from(group.crowded.is_some());
        // Keep the best learners, so that the worst ones are removed.
        let mut learners: Vec<&Member> = group.learners().collect();
        learners.sort_by_key(|member| {
            let home = member.home;
            (group.is_too_full(home), member.standing, !group.relieves(home), !member.caught_up, group.rank(home))
        });
        let mut remove = BTreeSet::new();
        for member in learners {
            let gone = matches!(member.standing, Standing::Stopped | Standing::Gone) && !member.lost;
            let place = if relief > 0 && group.relieves(member.home) { &mut relief } else { &mut left };
            if gone || *place == 0 || !homes.insert(member.home) {
                remove.insert(member.replica);
            } else {
                *place -= 1;
            }
        }
        remove
    }

    fn learner_to_add(&mut self, now: Duration, group: &Group<'_>) -> Decision {
        // A learner that can't get a vote must not keep out one that can.
        let useful = group.learners().filter(|learner| !group.is_too_full(learner.home)).count();
        let has_all = |wanted: Option<usize>| wanted.is_some_and(|wanted| useful >= wanted);
        let mut homes = group.homes_without_replica();
        let is_outdated =
            |home: &NodeId| group.is_left_behind(*home) && group.members.iter().all(|member| member.home != *home);
        if has_all(self.learners_wanted(group)) && !homes.iter().any(is_outdated) {
            return Decision::Idle;
        }
        if self.learners_at_rest(group).is_some() {
            homes.retain(|home| is_outdated(home) || !group.is_too_full(*home));
        }
        let comes_first = |home: &NodeId| is_outdated(home) || group.relieves(*home);
        homes.sort_by_key(|home| !comes_first(home));
        if has_all(self.learners_at_rest(group)) {
            homes.retain(comes_first);
        }
        self.add_learner(now, group, homes)
    }

    /// Adds a learner on the first of these nodes that has not refused one lately.
    fn add_learner(&mut self, now: Duration, group: &Group<'_>, homes: Vec<NodeId>) -> Decision {
        let (range, mut decision) = (group.leader.range, Decision::Idle);
        for node in homes {
            if let Some(left) = self.refused.wait(now, &node) {
                self.why = format!("range {range}: node {node} refused a replica; the next attempt is in {left:?}");
                decision = sooner(decision, Decision::WakeAfter(left));
                continue;
            }
            self.why = format!("range {range}: node {node} has no replica");
            return Decision::Now(Command::AddLearner { range, config: group.leader.config, node });
        }
        decision
    }
}

impl Balancer for ReplicaCnt {
    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn balance(&mut self, now: Duration, landscape: &Landscape) -> Decision {
        let mut led = led(landscape);
        self.policy = self.own.agreed(landscape, &led);
        self.observe(now, landscape, &led);
        self.why.clear();
        self.advice = drained::waits_for_space(landscape);
        let shares = Shares::of(landscape);
        let may_move = self.observe_moves(now, &shares, &led);
        let two: Vec<RangeId> = led
            .iter()
            .filter(|leader| Group::of(self, now, landscape, &shares, leader).is_two_to_be())
            .map(|leader| leader.range)
            .collect();
        self.uneven.observe(now, two);
        let mut decision = if may_move { Decision::WakeAfter(SOON) } else { Decision::Idle };
        led.sort_by_key(|leader| self.order.rank(leader.range));
        for leader in led {
            decision = sooner(decision, self.step(now, landscape, &shares, leader));
            if matches!(decision, Decision::Now(_)) {
                break;
            }
        }
        decision
    }

    fn settings(&self) -> Vec<(&'static str, String)> {
        let Policy { voters, learners, dead_after, left_after, spread_over, .. } = &self.own;
        vec![
            (VOTERS, voters.to_string()),
            (Self::LEARNERS, learners.map_or("-1".to_owned(), |learners| learners.to_string())),
            (Self::DEAD_AFTER, dead_after.as_secs().to_string()),
            (Self::LEFT_AFTER, left_after.as_secs().to_string()),
            (Self::SPREAD_OVER, spread_over.clone().unwrap_or_default()),
        ]
    }

    fn settled(&mut self, now: Duration, command: &Command, outcome: Result<(), &str>) {
        self.order.settled(command, outcome);
        if let Command::AddLearner { node, .. } = command {
            match outcome {
                Ok(()) => self.refused.accepted(node),
                Err(_) => self.refused.refused(now, *node),
            }
        }
    }

    fn postponed(&mut self, command: &Command) -> bool {
        self.order.put_last(command);
        true
    }

    fn why(&self) -> &str {
        &self.why
    }

    fn advice(&self) -> Option<&str> {
        self.advice.as_deref()
    }
}
