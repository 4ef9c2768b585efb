//! Types for balancers, the policies that decide which nodes hold and lead the replicas of a range.
//!
//! A [`Balancer`] reads a [`Landscape`], which is the state of all nodes and replicas as one node knows it, and returns
//! a [`Decision`]. It has no clock, no I/O, and no memory beyond its own fields.
//!
//! A decision can contain a [`Command`]. The caller of the balancer carries the command out, reports the outcome to the
//! balancer, and passes the next landscape with the time since the process started. A command that changes the members
//! of a range contains the version of the member list on which it is based ([`ReplicaView::config`]). If the list has
//! changed since then, the command is refused and nothing happens.

use crate::recovery::{Recovery, Survey};
use crate::{RangeId, ReplicaId};
use base_types::{NodeId, NodeRun, WallMs};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

/// State of all nodes and of the replicas of one store, as one node knows it. Two nodes can know different states for a
/// while, and neither is authoritative.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Landscape {
    /// The node that sees the cluster in this state.
    pub me: NodeId,
    /// The store whose replicas are described: `dist`, `inbox` or `retain`.
    pub store: String,
    /// All known nodes, including this one.
    pub nodes: BTreeMap<NodeId, NodeView>,
    /// Progress of this node in finding its seeds, the configured nodes through which it joins the cluster.
    pub joined: Joined,
    /// Number of seeds at which no node has answered yet.
    pub missing_seeds: usize,
    /// Number of ranges of other stores that each node leads. Only the stores that come before this one in a fixed
    /// order count, so that two stores never avoid each other in turn.
    pub other_leaders: BTreeMap<NodeId, usize>,
    /// Reports about ranges that have a replica on this node and seem to have lost the majority of their voters. For
    /// each such range, this node has just asked all members for their state.
    pub surveys: Vec<Survey>,
}

impl Landscape {
    /// Returns the landscape of a node without a cluster, which has these replicas of a store.
    #[must_use]
    pub fn alone(run: NodeRun, store: &str, replicas: Vec<ReplicaView>) -> Self {
        let me = NodeView { liveness: Liveness::Alive, known: true, replicas, ..NodeView::unknown(run) };
        Self {
            me: run.node,
            store: store.to_owned(),
            nodes: BTreeMap::from([(run.node, me)]),
            joined: Joined::Alone,
            missing_seeds: 0,
            other_leaders: BTreeMap::new(),
            surveys: Vec::new(),
        }
    }

    /// Returns the value of `spreadVotersOver` that more than half of the nodes report, if there is one. An empty value
    /// spreads nothing. Nodes that are down count too, so that an outage does not change the result.
    #[must_use]
    pub fn spread_label(&self) -> Option<&str> {
        let nodes = || self.nodes.values().filter(|node| !matches!(node.liveness, Liveness::Removed(_)));
        let mut labels: Vec<&str> = nodes().filter_map(|node| Some(node.settings.get(SPREAD_OVER)?.as_str())).collect();
        labels.sort_unstable();
        let half = nodes().count() / 2;
        labels.chunk_by(|a, b| a == b).find(|same| same.len() > half).map(|same| same[0])
    }

    /// Replaces the value of `spreadVotersOver` that the nodes report.
    pub fn set_spread_label(&mut self, label: &str) {
        for node in self.nodes.values_mut() {
            node.settings.insert(SPREAD_OVER.to_owned(), label.to_owned());
        }
    }

    /// Sets [`NodeView::region`] of all nodes, for a cluster whose active region has this name.
    pub fn set_active_region(&mut self, name: &str) {
        let wants = |node: &NodeView| {
            node.liveness == Liveness::Alive && node.settings.get(SPREAD_OVER).is_some_and(|label| label == REGION)
        };
        let spreads = self.spread_label().map_or_else(|| self.nodes.values().any(wants), |label| label == REGION);
        let other = if spreads { RegionState::Voting } else { RegionState::Standby };
        for node in self.nodes.values_mut() {
            node.region = if node.region_name() == Some(name) { RegionState::Active } else { other };
        }
    }
}

/// Label of a node that names its region.
pub const REGION: &str = "region";
const SPREAD_OVER: &str = "ReplicaCntBalancer.spreadVotersOver";

/// Part that the region of a node has in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegionState {
    /// The node is in the active region, or the cluster has none.
    Active,
    /// The node is in another region, and the voters are spread over all regions. It should lead no range.
    Voting,
    /// The node is in another region, and should have only learners.
    Standby,
}

impl RegionState {
    /// Returns the name of the state for operators and balancer programs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Voting => "voting",
            Self::Standby => "standby",
        }
    }
}

/// The progress of a node in finding its seeds, the configured nodes through which it joins the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Joined {
    /// The node has no seeds except itself.
    Alone,
    /// At least a majority of the seeds is alive and has shared its state by gossip. The node itself counts if it is a
    /// seed.
    Majority,
    /// The node has found fewer than a majority of its seeds, and is still looking for the others.
    Looking {
        /// Moment at which the node began to look for its seeds, counted from the start of its process. If the node
        /// loses a majority that it had found, the search begins anew.
        since: Duration,
    },
}

/// A node, as another node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeView {
    /// ID of the node, and how often its process has been started, as far as is known.
    pub run: NodeRun,
    /// Address at which other nodes reach this node.
    pub address: Option<SocketAddr>,
    /// Name of the node in its configuration (`clusterConfig.name`), if it has one.
    pub name: Option<String>,
    /// Labels of the node in its configuration (`clusterConfig.labels`), such as `rack: a`. Nodes of earlier releases
    /// have none.
    pub labels: BTreeMap<String, String>,
    /// Whether the node is alive, dead, stopped or removed.
    pub liveness: Liveness,
    /// The node is shutting down and accepts no new replicas or leaders.
    pub draining: bool,
    /// The node runs a release that can't read the Raft logs of this cluster. It gets no replica until it is upgraded.
    pub outdated: bool,
    /// Disk space of the node for replicas of this store. Stores other than `inbox` report only whether the node
    /// refuses messages, as [`Room::Short`].
    pub room: Room,
    /// The disk of the node is so full that the node refuses messages.
    pub full: bool,
    /// Size and load of the node's replica of the single range. Only the store `inbox` reports it, until it is split.
    pub load: Load,
    /// Whether the node is in the active region.
    pub region: RegionState,
    /// The node has reported its replicas, so `replicas` is valid. Until then its replicas are unknown.
    pub known: bool,
    /// The node has not answered this one since this one started, although others may have passed on its reports.
    pub unmet: bool,
    /// The node's replicas of this store.
    pub replicas: Vec<ReplicaView>,
    /// Options with which the node runs the balancers of this store ([`Balancer::settings`]), by balancer and option,
    /// as in `ReplicaCntBalancer.votersPerRange`. Nodes of earlier releases report no options, or only that one.
    pub settings: BTreeMap<String, String>,
}

impl NodeView {
    /// Returns the value of the node's label [`REGION`].
    #[must_use]
    pub fn region_name(&self) -> Option<&str> {
        self.labels.get(REGION).map(String::as_str)
    }

    /// Returns the view of a node that has reported neither its address nor its replicas.
    #[must_use]
    pub fn unknown(run: NodeRun) -> Self {
        Self {
            run,
            address: None,
            name: None,
            labels: BTreeMap::new(),
            liveness: Liveness::Dead(Duration::ZERO),
            draining: false,
            outdated: false,
            room: Room::Enough,
            full: false,
            load: Load::default(),
            region: RegionState::Active,
            known: false,
            unmet: false,
            replicas: Vec::new(),
            settings: BTreeMap::new(),
        }
    }
}

/// Size and load of a replica. Both are 0 if its node does not report them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// Approximate size on disk.
    pub bytes: u64,
    /// Share of the last minute that the replica has spent applying log entries as the leader, in percent. A range
    /// uses one thread, so 100 is its limit.
    pub busy_percent: u8,
}

/// Disk space of a node, compared with the size of a replica. The best comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Room {
    /// The node can take another replica, or has not reported its space.
    Enough,
    /// The node can keep its replicas, but should get no more.
    Little,
    /// The node should give replicas away.
    Short,
}

impl Room {
    /// Returns the name of the room for balancer programs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Enough => "enough",
            Self::Little => "little",
            Self::Short => "short",
        }
    }
}

/// Whether a node is alive, and if not, why and for how long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// The node answers.
    Alive,
    /// Gossip declared the node dead, this long ago.
    Dead(Duration),
    /// The node was shut down normally, this long ago. It is expected to return with its data.
    Left(Duration),
    /// The node won't return: an operator evicted it, or another node now answers at its address. Balancers treat the
    /// node as if it had been gone for this long.
    Removed(Duration),
}

/// A replica, as its own node describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaView {
    /// The range that this replica belongs to.
    pub range: RangeId,
    /// The replica's unique ID.
    pub replica: ReplicaId,
    /// The replica's role in Raft.
    pub role: Role,
    /// The replica's Raft term.
    pub term: u64,
    /// The leader that the replica follows, if it knows one.
    pub leader: Option<ReplicaId>,
    /// Index of the log entry with the list of voters and learners that the replica uses. It rises with each change of
    /// the list.
    pub config: u64,
    /// The replica knows of a change of the voters or learners that is still in progress.
    pub changing: bool,
    /// The voters of the range, each with its node.
    pub voters: BTreeMap<ReplicaId, NodeId>,
    /// The learners of the range, which receive the Raft log and have no vote, each with its node.
    pub learners: BTreeMap<ReplicaId, NodeId>,
    /// Term and index of the replica's last log entry.
    pub last: (u64, u64),
    /// Index of the last entry that the replica knows to be committed.
    pub committed: u64,
    /// Index of the last entry that the replica has applied.
    pub applied: u64,
    /// Index of the last log entry that each other replica has. Only a leader knows this; elsewhere it is empty.
    pub matched: BTreeMap<ReplicaId, u64>,
    /// Time since which the range has had a leader with a majority of the voters, as far as this replica can tell.
    /// Interruptions below 20 s, such as elections, are ignored when they are over. `None` during an interruption.
    pub working_since: Option<WallMs>,
    /// The reason why the replica does not work; `None` while it works.
    pub fault: Option<String>,
}

impl ReplicaView {
    /// Returns whether the recovery that created the Raft group `recovered` was a mistake. If so, this replica's group
    /// continues, and the group `recovered` is given up.
    ///
    /// A recovery replaces a group that seems to have lost the majority of its voters. It was a mistake if the majority
    /// of this replica's group has worked without interruption since before the recovery. The promotion of a standby
    /// region is never a mistake.
    #[must_use]
    pub fn outlasts(&self, recovered: RangeId) -> bool {
        self.range.outlasts(self.working_since, recovered)
    }
}

/// The role of a replica in its Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Receives the Raft log and has no vote.
    Learner,
    /// Votes, and follows a leader.
    Follower,
    /// Asks the other voters for their votes.
    Candidate,
    /// Leads the range.
    Leader,
    /// Has stopped; [`ReplicaView::fault`] has the reason.
    Stopped,
}

impl Role {
    /// Returns the name of the role for operators and balancer programs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Learner => "learner",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Leader => "leader",
            Self::Stopped => "stopped",
        }
    }
}

/// A single change to the replicas of a range. It is carried out completely or refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Creates the first replica of a range on this node, as the only voter.
    Bootstrap {
        /// Number of the range within its store.
        id: u64,
    },
    /// Creates the first replicas of several ranges on this node, each as the only voter of its range. A crash leaves
    /// either all of these ranges or none.
    CreateRanges {
        /// Numbers of the ranges within their store.
        ids: BTreeSet<u64>,
    },
    /// Makes a node create a replica with a new ID, and adds it to the range as a learner. Only the leader can do this.
    /// The new replica can replace an older one on the same node. If the older replica was removed from the range, its
    /// data is deleted. If it belongs to a Raft group from before a recovery, or is damaged, its data is set aside on
    /// disk.
    AddLearner {
        /// The range that gets the learner.
        range: RangeId,
        /// Index of the log entry with the list of voters and learners that the balancer saw ([`ReplicaView::config`]).
        /// If the list has changed since, the command is refused.
        config: u64,
        /// The node that gets the replica.
        node: NodeId,
    },
    /// Replaces the set of voters by a joint change of membership. Only the leader can do this. Learners in the new set
    /// become voters. Voters outside it become learners, or leave the range if their nodes don't answer. The command is
    /// refused if a new voter has not answered the leader lately: the joint change could not be committed and would
    /// stay unfinished.
    ChangeVoters {
        /// The range whose voters change.
        range: RangeId,
        /// Index of the log entry with the list of voters and learners that the balancer saw ([`ReplicaView::config`]).
        /// If the list has changed since, the command is refused.
        config: u64,
        /// All voters after the change.
        voters: BTreeSet<ReplicaId>,
    },
    /// Removes learners from the range. Only the leader can do this.
    RemoveLearners {
        /// The range that loses the learners.
        range: RangeId,
        /// Index of the log entry with the list of voters and learners that the balancer saw ([`ReplicaView::config`]).
        /// If the list has changed since, the command is refused.
        config: u64,
        /// The learners to remove.
        learners: BTreeSet<ReplicaId>,
    },
    /// Hands leadership to another voter. Only the leader can do this.
    TransferLeader {
        /// The range that gets a new leader.
        range: RangeId,
        /// The voter that becomes the leader.
        to: ReplicaId,
    },
    /// Continues a range with a single replica after the majority of its voters was lost. That replica becomes the only
    /// voter of a new Raft group, in which the other members can't take part. Only the node that has the surviving
    /// replica can execute the command. The command is refused while a majority is reachable, or if another reachable
    /// member has a longer Raft log.
    Recover(Recovery),
    /// Undoes a recovery from a lost majority. Since the recovery, the range has two Raft groups: the old one, which
    /// continues, and the recovered one. The node that executes this command leaves the recovered group.
    ///
    /// There are two reasons for this. The recovery was a mistake, because the majority of the old group never stopped
    /// working ([`ReplicaView::outlasts`]). Or the old group works, and the recovered one can have no majority again,
    /// because the nodes of most of its voters have already left it.
    ///
    /// The node sets its replica of the recovered group aside on disk, where it is no longer used. If the node did the
    /// recovery itself, and still has its replica of the old group on disk, it uses that replica again. Otherwise the
    /// leader of the old group gives the node a new replica.
    ///
    /// Each node with a replica of the recovered group has to execute the command. The command is refused unless the
    /// leader of the old group confirms that its majority works, and one of the two reasons holds.
    GiveBack {
        /// The range, with the number (epoch) of the Raft group that the recovery created. This group is given up.
        range: RangeId,
        /// Index of the log entry with the list of voters and learners that the balancer saw ([`ReplicaView::config`]),
        /// in the Raft group that is given up. If the list has changed since, the command is refused.
        config: u64,
        /// The range, with the number (epoch) of the Raft group from before the recovery. This group continues.
        earlier: RangeId,
        /// The leader of the Raft group that continues, and the leader's node.
        leader: (ReplicaId, NodeId),
    },
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let list = |f: &mut fmt::Formatter<'_>, replicas: &BTreeSet<ReplicaId>| {
            let texts: Vec<_> = replicas.iter().map(ToString::to_string).collect();
            f.write_str(&texts.join(", "))
        };
        match self {
            Self::Bootstrap { id } => write!(f, "creates range {id}"),
            Self::CreateRanges { ids } => {
                let ids: Vec<_> = ids.iter().map(ToString::to_string).collect();
                write!(f, "creates the ranges {}", ids.join(", "))
            }
            Self::AddLearner { range, node, .. } => write!(f, "range {range}: adds a learner on node {node}"),
            Self::ChangeVoters { range, voters, .. } => {
                write!(f, "range {range}: changes the voters to ")?;
                list(f, voters)
            }
            Self::RemoveLearners { range, learners, .. } => {
                write!(f, "range {range}: removes the learners ")?;
                list(f, learners)
            }
            Self::TransferLeader { range, to } => write!(f, "range {range}: hands leadership to {to}"),
            Self::Recover(Recovery { range, survivor, .. }) => {
                write!(f, "range {range}: recovers without its majority, with replica {survivor}")
            }
            Self::GiveBack { range, earlier, .. } => {
                write!(
                    f,
                    "range {range}: undoes the recovery, because the range continues in the old Raft group {earlier}"
                )
            }
        }
    }
}

/// The result of a balancer: a command, a pause, or nothing to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Nothing to do until the state of the nodes or replicas changes.
    Idle,
    /// Nothing to do now. The balancer wants to be asked again after this time.
    WakeAfter(Duration),
    /// A command to carry out now.
    Now(Command),
}

/// A policy that decides where the replicas and leaders of ranges are.
pub trait Balancer: Send + 'static {
    /// Returns the balancer's name, as used in the configuration, in logs and in metrics.
    fn name(&self) -> &str;

    /// Returns the next decision (a command, a pause or nothing) for the ranges that this node is responsible for:
    /// those that it leads, those that no node has created yet, and those that have lost their majority.
    ///
    /// `now` is the time since the process started. It never goes back.
    fn balance(&mut self, now: Duration, landscape: &Landscape) -> Decision;

    /// Receives the outcome of the balancer's last command: success, or the reason for the refusal. A balancer can use
    /// the reason to try something else next time.
    fn settled(&mut self, _now: Duration, _command: &Command, _outcome: Result<(), &str>) {}

    /// Receives a command of the balancer that has to wait, because it was refused lately or has been undone several
    /// times. Returns whether the balancer now puts its other ranges first. If so, it is asked again at once, until it
    /// gives a command that need not wait, or repeats one that does.
    fn postponed(&mut self, _command: &Command) -> bool {
        false
    }

    /// Returns the options that should have the same value on all nodes, each with the value on this node.
    fn settings(&self) -> Vec<(&'static str, String)> {
        Vec::new()
    }

    /// Returns the reason for the last decision, as text for people.
    fn why(&self) -> &str {
        ""
    }

    /// Returns a hint for operators, which `hermod status` shows as a note.
    fn advice(&self) -> Option<&str> {
        None
    }

    /// Returns the reason why the balancer can't decide, as text for operators; `None` while it works.
    fn fault(&self) -> Option<&str> {
        None
    }
}
