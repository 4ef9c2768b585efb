//! Decides which data is kept when two clusters that were created separately find each other. Each of them has its own
//! data for the same stores.
//!
//! Each node decides for itself. No node has to hold all ranges, so it asks the nodes of both clusters what they have:
//!
//! - Sessions and retained messages outrank metadata such as users, which outranks nothing. If its own cluster has the
//!   lower [`Rank`], the node joins the other cluster. If both are empty, the cluster with the larger random ID
//!   (`lineage`) joins the other one. To join, a node sets its replicas of all stores aside in one write: their data
//!   stays on the disk, but is no longer used. Then the node gets new replicas like a new node.
//! - If both clusters have data, or both only metadata, one of them stores nothing new until an operator chooses the
//!   cluster whose data is set aside ([`Host::leave_lineage`]). The operator does this on one node of that cluster. The
//!   other nodes of the cluster set their data aside when they learn of it.
//! - Releases up to 0.3.0 don't report metadata, so their clusters are assumed to have some.
//!
//! A node without data can join the other cluster, and its old cluster loses no acknowledged data. The node's own Raft
//! log has no command with data, so each majority that acknowledged such a command consists of other nodes.

use super::execute::ExecuteError;
use super::notes::{Archived, GivenUp, Note};
use super::record::{Record, State};
use super::service::failed;
use super::{Inner, Slots};
use crate::off_thread::off_thread;
use crate::raft::wire::{self, Address, Refusal, kind, put_range, read_range};
use crate::raft::{Change, Failed, Keys, RECORD, Slot, slot_key};
use crate::range::Replica;
use base_kv_api::recovery::Fork;
use base_kv_api::{KvError, Met, OtherLineage, RangeId, ReplicaId, Visit};
use base_region::Term;
use base_rpc::{Lane, Service};
use base_types::NodeId;
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use bytes::{BufMut, BytesMut};
use futures_util::future::join_all;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const ASK_DEADLINE: Duration = Duration::from_secs(2);
/// Time between the last command and the stop of a replica, so that commands in progress reach the Raft log.
const SETTLE: Duration = Duration::from_millis(200);
/// Time for which a node that has left its cluster for another one accepts no new replica from the old cluster. The
/// remaining members would otherwise give it one at once.
const LEFT_LATELY: Duration = Duration::from_secs(60);

/// Returns whether a node has metadata outside its replicas. May block.
pub(super) type MetadataCheck = Arc<dyn Fn() -> bool + Send + Sync>;

/// The most valuable content of a replica or a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    #[default]
    Nothing,
    /// Settings that operators have made, such as users.
    Metadata,
    /// Data that can't be created again, such as sessions or retained messages.
    Data,
}

/// A node's replica of a range, as reported to a node that compares the data of two clusters.
#[derive(Clone, Debug, PartialEq, Eq)]
struct LineageReplica {
    store: String,
    range: RangeId,
    rank: Rank,
    /// The node no longer uses this replica, because the data of another cluster has replaced the replica's data.
    left: bool,
    /// The replica is the only member of its range.
    is_alone: bool,
    /// The release of the node knows [`Rank::Metadata`].
    knows_ranks: bool,
}

// Releases up to 0.3.0 know the first two flags, and ignore the others.
const DATA: u8 = 1;
const LEFT: u8 = 2;
const NO_METADATA: u8 = 4;
const ALONE: u8 = 8;
const KNOWS_RANKS: u8 = 16;

fn put_sides(out: &mut BytesMut, sides: &[LineageReplica]) {
    put_varint(out, sides.len() as u64);
    for side in sides {
        put_prefixed(out, side.store.as_bytes());
        put_range(out, &side.range);
        let flags = [
            (DATA, side.rank == Rank::Data),
            (LEFT, side.left),
            (NO_METADATA, side.rank == Rank::Nothing),
            (ALONE, side.is_alone),
            (KNOWS_RANKS, side.knows_ranks),
        ];
        out.put_u8(flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).sum());
    }
}

fn read_sides(mut r: Reader) -> Result<Vec<LineageReplica>, WireError> {
    let side = |r: &mut Reader| {
        let (store, range, flags) = (r.text("name of a store")?.to_string(), read_range(r)?, r.u8()?);
        let has = |flag: u8| flags & flag != 0;
        let rank = match (has(DATA), has(NO_METADATA)) {
            (true, _) => Rank::Data,
            (false, false) => Rank::Metadata,
            (false, true) => Rank::Nothing,
        };
        Ok(LineageReplica { store, range, rank, left: has(LEFT), is_alone: has(ALONE), knows_ranks: has(KNOWS_RANKS) })
    };
    let sides = (0..r.varint()?).map(|_| side(&mut r)).collect::<Result<_, WireError>>()?;
    r.finish().map(|()| sides)
}

/// One of two clusters that have met, summed up over all its stores.
#[derive(Clone, Copy, Debug)]
struct Side {
    rank: Rank,
    /// The cluster has a single node.
    is_alone: bool,
    knows_ranks: bool,
}

impl Side {
    fn of<'a>(replicas: impl Iterator<Item = &'a LineageReplica> + Clone) -> Self {
        Self {
            rank: replicas.clone().map(|replica| replica.rank).max().unwrap_or_default(),
            is_alone: replicas.clone().all(|replica| replica.is_alone),
            knows_ranks: replicas.into_iter().all(|replica| replica.knows_ranks),
        }
    }
}

/// The decision of a node whose cluster has met another cluster with its own data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LineageDecision {
    GoOn,
    /// The node joins the other cluster, because its own has less to lose.
    GiveWay,
    /// The node joins the other cluster, because an operator has decided, on another node, to give up the data of the
    /// node's own cluster.
    Follow,
    /// An operator has to choose one of the clusters. `here`: until then, the node's own cluster stores nothing new.
    Wait {
        here: bool,
    },
}

/// Decides what a node does when its cluster meets another one. `left` is the highest rank that other nodes of this
/// cluster have given up. `smaller`: of the random IDs of the two clusters, this cluster has the smaller one.
fn decision(left: Rank, ours: Side, theirs: Side, smaller: bool) -> LineageDecision {
    match (ours.rank.cmp(&theirs.rank), ours.rank) {
        _ if left > Rank::Nothing && left >= ours.rank => LineageDecision::Follow,
        (Ordering::Less, _) => LineageDecision::GiveWay,
        (Ordering::Equal, Rank::Nothing) if !smaller => LineageDecision::GiveWay,
        (Ordering::Greater, _) | (Ordering::Equal, Rank::Nothing) => LineageDecision::GoOn,
        (Ordering::Equal, Rank::Metadata) if ours.is_alone != theirs.is_alone => {
            LineageDecision::Wait { here: ours.is_alone }
        }
        // The other cluster may be empty, so it must not stop this one.
        (Ordering::Equal, Rank::Metadata) if !theirs.knows_ranks => LineageDecision::Wait { here: false },
        (Ordering::Equal, _) => LineageDecision::Wait { here: !smaller },
    }
}

/// Claim of a cluster to keep serving when it meets another one. The higher one wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Precedence {
    /// The cluster has never had an active region.
    #[default]
    None,
    /// The cluster has had an active region, but no promotion. This decides only between clusters that hold the same
    /// kind of content.
    ActiveRegion,
    /// The cluster was promoted, so the other one is usually its old region after a wipe. It keeps serving even if it
    /// has only settings.
    Promoted(Term),
}

/// Applies the precedence of both clusters to a decision.
fn with_precedence(decision: LineageDecision, ours: (Rank, Precedence), theirs: (Rank, Precedence)) -> LineageDecision {
    let order = ours.1.cmp(&theirs.1);
    let keeps_settings = |side| matches!(side, (Rank::Metadata, Precedence::Promoted(_)));
    match (decision, order) {
        (LineageDecision::Wait { .. }, Ordering::Greater | Ordering::Less) => {}
        (LineageDecision::GiveWay, Ordering::Greater) if keeps_settings(ours) => {}
        (LineageDecision::GoOn, Ordering::Less) if keeps_settings(theirs) => {}
        _ => return decision,
    }
    LineageDecision::Wait { here: order.is_lt() }
}

/// Reason why a node archives its replicas.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    Outranked,
    Operator,
}

/// A replica on this node, and the range that the other cluster has for the same store.
type Pair = (Arc<Replica>, RangeId);

/// Returns whether `replicas` include some, but not all ranges of a store that is spread over several ones.
fn lacks_range<'a>(replicas: impl Iterator<Item = &'a LineageReplica>) -> bool {
    let known: BTreeSet<(&str, u64)> = replicas.map(|replica| (replica.store.as_str(), replica.range.id)).collect();
    known.iter().filter(|(_, id)| *id != 0).any(|(store, id)| {
        // Eight ranges have the numbers 8 to 15.
        let count = 1_u64 << id.ilog2();
        (count..2 * count).any(|sibling| !known.contains(&(*store, sibling)))
    })
}

impl super::Host {
    /// Makes `store` count as one with [metadata](base_kv_api::Coproc::holds_metadata) while `exists` returns true.
    /// This is meant for metadata that the node keeps outside the store. `exists` may block. Call it before
    /// [`Self::start`].
    pub fn count_as_metadata(&self, store: &'static str, exists: impl Fn() -> bool + Send + Sync + 'static) {
        self.inner.outside_metadata.lock().insert(store, Arc::new(exists));
    }

    /// Decides what this node does after it has met another cluster with its own data for the same ranges, and does it.
    /// Call this function repeatedly while the range of the other cluster has a leader.
    ///
    /// # Errors
    /// Fails if a node can't be asked, or if the storage engine fails. Nothing has changed then.
    pub async fn meet(&self, other: &OtherLineage) -> Result<Met, ExecuteError> {
        self.meet_ranked(other, [Precedence::None; 2], false).await
    }

    /// Like [`Self::meet`], with the `precedence` of this cluster and of the other one. With `keeps_metadata`, this
    /// cluster also waits for an operator if it has only metadata, and the other one has data.
    ///
    /// # Errors
    /// As [`Self::meet`].
    pub async fn meet_ranked(
        &self,
        other: &OtherLineage,
        precedence: [Precedence; 2],
        keeps_metadata: bool,
    ) -> Result<Met, ExecuteError> {
        let inner = &self.inner;
        let (pairs, theirs) = inner.ask_other_cluster(other).await?;
        let Some((first, successor)) = pairs.first() else { return Ok(Met::GoesOn) };
        let smaller = first.range.lineage < successor.lineage;
        let is_mine = |side: &&LineageReplica| {
            let mut mine = pairs.iter().map(|(replica, _)| (replica.store, replica.range));
            mine.any(|(store, range)| store == side.store && range.is_same_cluster(side.range))
        };
        let mut ours = inner.sides().await?;
        ours.retain(|side| !side.left);
        let (answers, unanswered) = inner.ask_members(&pairs).await;
        ours.extend(answers);
        // If the first release has begun to merge a range into the other cluster, the range stores nothing new any
        // more, so it counts as archived.
        let merged = pairs.iter().any(|(replica, _)| replica.machine.successor().is_some());
        let left = Side::of(ours.iter().filter(is_mine).filter(|side| side.left)).rank;
        let left = if merged { Rank::Data } else { left };
        let is_theirs = |side: &&LineageReplica| {
            pairs.iter().any(|(replica, other)| replica.store == side.store && other.is_same_cluster(side.range))
        };
        // Once a member has joined the other cluster, the rest has to follow, and ranges disappear with their nodes.
        let has_begun = ours.iter().filter(is_theirs).any(|side| !side.left);
        let unanswered = unanswered.filter(|_| !has_begun && lacks_range(ours.iter().filter(is_mine)));
        let ours = Side::of(ours.iter().filter(is_mine));
        let mut theirs = Side::of(theirs.iter().filter(is_theirs).filter(|side| !side.left));
        // An earlier release does not report this.
        theirs.is_alone |= !theirs.knows_ranks && other.followers.is_empty();
        let wait = |here| {
            if here {
                pairs.iter().for_each(|(replica, other)| replica.await_choice(*other));
            }
            Ok(Met::Waits { here })
        };
        let decided = decision(left, ours, theirs, smaller);
        match with_precedence(decided, (ours.rank, precedence[0]), (theirs.rank, precedence[1])) {
            LineageDecision::GoOn => Ok(Met::GoesOn),
            LineageDecision::GiveWay if keeps_metadata && ours.rank == Rank::Metadata => wait(true),
            LineageDecision::GiveWay => {
                // The range that no node has reported may have data.
                if let Some(error) = unanswered {
                    return Err(error);
                }
                let at_most = if theirs.rank == Rank::Data { Rank::Metadata } else { Rank::Nothing };
                inner.leave(pairs, other, at_most, Cause::Outranked).await.map(|_| Met::GaveWay)
            }
            LineageDecision::Follow => inner.leave(pairs, other, left, Cause::Operator).await.map(|_| Met::Archived),
            LineageDecision::Wait { here } => wait(here),
        }
    }

    /// Lets this node store new data again after [`Met::Waits`]. Call it when the other cluster is gone. Otherwise the
    /// node resumes only several seconds after the last [`Self::meet`].
    pub fn forget_other_cluster(&self) {
        let replicas: Vec<Arc<Replica>> = self.inner.replicas.read().values().cloned().collect();
        replicas.iter().for_each(|replica| replica.forget_rival());
    }

    /// Sets all data of this node aside on disk, where it is no longer used, and joins the other cluster, because an
    /// operator chose so. The other nodes of this cluster do the same when they [`meet`](Self::meet) the other cluster.
    ///
    /// Fails if this node can't get all acknowledged commands, or if the storage engine fails. Nothing has changed
    /// then, except that the ranges of this cluster accept no new data for a few seconds.
    pub async fn leave_lineage(&self, other: &OtherLineage) -> Result<Vec<ReplicaId>, ExecuteError> {
        let inner = &self.inner;
        let (pairs, _) = inner.ask_other_cluster(other).await?;
        for (replica, successor) in &pairs {
            inner.announce_winner(replica, *successor).await;
        }
        sleep(SETTLE).await;
        for (replica, _) in &pairs {
            let client = inner.registered(replica.store, replica.range.id);
            let client = client.ok_or(ExecuteError::NoReplica(replica.range))?;
            if client.catch_up().await.is_err() {
                let why = "may lack messages, because no leader answers: start more nodes of its cluster, or run `hermod recover`";
                return Err(ExecuteError::Unfit { replica: replica.id, why });
            }
        }
        inner.leave(pairs, other, Rank::Data, Cause::Operator).await
    }
}

impl Inner {
    /// Asks the nodes of the other cluster for their replicas, and returns these after the [pairs](Self::pairs). Only
    /// the leader has to answer.
    async fn ask_other_cluster(&self, other: &OtherLineage) -> Result<(Vec<Pair>, Vec<LineageReplica>), ExecuteError> {
        let leader = self.ask_sides(other.leader, other.mine, other.range);
        let followers = join_all(other.followers.iter().map(|it| self.ask_sides(*it, other.mine, other.range)));
        let (leader, followers) = tokio::join!(leader, followers);
        let mut theirs = leader?;
        let mut pairs = self.pairs(&theirs);
        for sides in followers.into_iter().flatten() {
            // A follower may have left that cluster already.
            if sides.iter().any(|side| !side.left && side.range.is_same_cluster(other.range)) {
                theirs.extend(sides);
            }
        }
        // The node of the leader may have no range of a store that is spread over several ones.
        if pairs.is_empty() {
            pairs = self.pairs(&theirs);
        }
        Ok((pairs, theirs))
    }

    /// Pairs each replica on this node with the range that the other cluster has created for the same store. If only
    /// one of the clusters has spread the store over several ranges, or the other node lacks the range, any range of
    /// the store will do. Leaves out ranges that both clusters have in common. Returns no pairs if this node or
    /// `theirs` lacks a store, because a node joins another cluster with all its stores at once.
    fn pairs(&self, theirs: &[LineageReplica]) -> Vec<Pair> {
        let clients: Vec<_> = self.clients.lock().values().cloned().collect();
        let mut missing: BTreeSet<&str> = clients.iter().map(|client| client.spec.store).collect();
        let mut pairs = Vec::new();
        // A replica without a membership belongs to no cluster yet.
        let replicas = clients.iter().filter_map(|client| client.replica());
        for replica in replicas.filter(|replica| replica.membership().log_id().is_some()) {
            let same = theirs.iter().filter(|side| !side.left && side.store == replica.store);
            let Some(other) = same.min_by_key(|side| side.range.id != replica.range.id) else { return Vec::new() };
            missing.remove(replica.store);
            if !replica.range.is_same_cluster(other.range) {
                pairs.push((replica, other.range));
            }
        }
        if !missing.is_empty() {
            return Vec::new();
        }
        // Sort the pairs, so that both clusters compare the lineages of the same store.
        pairs.sort_by_key(|(replica, _)| (replica.store, replica.range.id));
        pairs
    }

    async fn ask_sides(
        &self,
        (leader, node): (ReplicaId, NodeId),
        mine: RangeId,
        range: RangeId,
    ) -> Result<Vec<LineageReplica>, ExecuteError> {
        let failed = |cause: String| ExecuteError::Node { node, cause };
        let from = self.replicas.read().values().find(|replica| replica.range == mine).map(|replica| replica.id);
        let address = Address { range, from: from.unwrap_or_default(), to: leader };
        let mut body = address.head(kind::LINEAGES, 1);
        body.put_u8(KNOWS_RANKS);
        let asked = self.shared.network.ask(node, Lane::Bulk, Service::REPLICA, body.freeze(), ASK_DEADLINE).await;
        let told = asked.map_err(|error: Failed| failed(error.to_string()))?;
        let mut sides = read_sides(told).map_err(|error| failed(error.to_string()))?;
        // If the node has returned to a cluster, its archives don't mean that this cluster is given up.
        let used: Vec<_> =
            sides.iter().filter(|side| !side.left).map(|side| (side.store.clone(), side.range)).collect();
        sides.retain(|side| {
            !side.left || !used.iter().any(|(store, range)| *store == side.store && range.is_same_cluster(side.range))
        });
        Ok(sides)
    }

    /// Asks all other nodes that have replicas of the ranges in `pairs` which replicas they have, and whether these
    /// replicas contain data. Returns the answers that arrive, and the error of a node that has not answered.
    async fn ask_members(&self, pairs: &[Pair]) -> (Vec<LineageReplica>, Option<ExecuteError>) {
        let mut nodes = BTreeSet::new();
        let mut asked = Vec::new();
        for (replica, _) in pairs {
            for (address, node) in others(replica) {
                if nodes.insert(node) {
                    asked.push(self.ask_sides((address.to, node), replica.range, replica.range));
                }
            }
        }
        let (mut sides, mut unanswered) = (Vec::new(), None);
        for answer in join_all(asked).await {
            match answer {
                Ok(answer) => sides.extend(answer),
                Err(error) => unanswered = Some(error),
            }
        }
        (sides, unanswered)
    }

    /// Returns the replicas that this node uses, and those that it gave up for the data of another cluster.
    async fn sides(&self) -> Result<Vec<LineageReplica>, KvError> {
        let replicas: Vec<Arc<Replica>> = self.replicas.read().values().cloned().collect();
        let archived: Vec<Record> = {
            let slots = self.slots.lock().await;
            slots.records.iter().filter(|record| record.state == State::Archived).cloned().collect()
        };
        let mut left = Vec::new();
        for record in archived {
            let note = Archived::find(&*self.shared.log, Slot(record.counter))?;
            let successor = note.and_then(|note| note.successor);
            if successor.is_some_and(|successor| successor.lineage != record.range.lineage)
                && let Some(coproc) = self.registered(&record.store, record.range.id).and_then(|client| client.coproc())
            {
                let is_given_up = GivenUp::find(&*self.shared.log, Slot(record.counter))?.is_some();
                left.push((record, coproc, if is_given_up { Rank::Metadata } else { Rank::Nothing }));
            }
        }
        let (data, outside) = (Arc::clone(&self.shared.data), self.outside_metadata.lock().clone());
        let read = off_thread(move || {
            let mut sides = Vec::new();
            for replica in replicas {
                let (store, range) = (replica.store.to_owned(), replica.range);
                let (rank, is_alone) = (rank_of(&replica, outside.get(replica.store))?, others(&replica).is_empty());
                sides.push(LineageReplica { store, range, rank, left: false, is_alone, knows_ranks: true });
            }
            for (Record { counter, store, range, .. }, coproc, mut rank) in left {
                data.view(&mut |all| {
                    let coproc = coproc.lock();
                    coproc.import(range, &Keys::new(Slot(counter), all), &[], &mut |_, _| {
                        if coproc.keeps_data() {
                            rank = Rank::Data;
                        }
                        Visit::Enough
                    })
                })?;
                sides.push(LineageReplica { store, range, rank, left: true, is_alone: false, knows_ranks: true });
            }
            Ok(sides)
        });
        read.await.map_err(|error| KvError { doing: "compare the data of two clusters", cause: error.to_string() })?
    }

    /// Notifies all members of a range that the data of another cluster replaces theirs, so that they store nothing new
    /// for a while.
    async fn announce_winner(&self, replica: &Replica, successor: RangeId) {
        replica.yield_to(successor);
        let told = others(replica).into_iter().map(|(address, node)| {
            let mut body = address.head(kind::OUTLIVED, 24);
            put_range(&mut body, &successor);
            self.shared.network.ask(node, Lane::Bulk, Service::REPLICA, body.freeze(), ASK_DEADLINE)
        });
        for error in join_all(told).await.into_iter().filter_map(Result::err) {
            tracing::warn!(store = replica.store, range = %replica.range, %error, "could not notify another node that an operator is archiving the data of this cluster; the archive may lack messages that the other node still accepts");
        }
    }

    /// Stops these replicas, and sets their data aside on disk in one write. Fails if one of them has a higher rank
    /// than `at_most`.
    async fn leave(
        &self,
        pairs: Vec<Pair>,
        other: &OtherLineage,
        at_most: Rank,
        cause: Cause,
    ) -> Result<Vec<ReplicaId>, ExecuteError> {
        pairs.iter().for_each(|(replica, other)| replica.yield_to(*other));
        sleep(SETTLE).await;
        let mut slots = self.slots.lock().await;
        let runs = |replica: &Replica| self.replicas.read().contains_key(&replica.id.counter);
        if slots.closed || !pairs.iter().all(|(replica, _)| runs(replica)) {
            return Err(ExecuteError::Changing);
        }
        self.shared.log_format.fall_back_to(other.leader.1).await?;
        for (replica, _) in &pairs {
            self.replicas.write().remove(&replica.id.counter);
            if let Some(client) = self.registered(replica.store, replica.range.id) {
                client.part();
            }
            replica.stop("this node is joining another cluster").await;
            // The node may turn to the other cluster's ranges before the archives are written.
            replica.machine.on_archived();
        }
        let archived = match self.save(&pairs, at_most).await {
            Ok(None) => self.write_down_left(&mut slots, &pairs, cause).await.map_err(ExecuteError::from),
            Ok(Some(replica)) => Err(ExecuteError::Unfit { replica, why: "has received data in the meantime" }),
            Err(error) => Err(error.into()),
        };
        if let Err(error) = archived {
            self.reopen(&slots, &pairs).await?;
            return Err(error);
        }
        for (replica, successor) in &pairs {
            let (store, range, replica_id) = (replica.store, replica.range, replica.id);
            tracing::warn!(
                store, %range, replica = %replica_id, %successor, with_data = at_most == Rank::Data,
                "archived the replica, because this node joins another cluster, which has its own data for the range"
            );
            self.complete(replica).await;
        }
        Ok(pairs.iter().map(|(replica, _)| replica.id).collect())
    }

    /// Writes the applied entries of the stopped replicas in `pairs` to disk. Returns the first replica with a higher
    /// rank than `at_most`, counting the commands that are only in its Raft log.
    async fn save(&self, pairs: &[Pair], at_most: Rank) -> Result<Option<ReplicaId>, KvError> {
        let replicas: Vec<Arc<Replica>> = pairs.iter().map(|(replica, _)| Arc::clone(replica)).collect();
        let outside = self.outside_metadata.lock().clone();
        let found = off_thread(move || {
            for replica in replicas {
                replica.machine.save()?;
                if at_most < Rank::Data
                    && (rank_of(&replica, outside.get(replica.store))? > at_most
                        || replica.may_get_data()?
                        || at_most < Rank::Metadata && replica.may_get_metadata()?)
                {
                    return Ok(Some(replica.id));
                }
            }
            Ok(None)
        });
        found.await.map_err(|error| KvError { doing: "archive a replica", cause: error.to_string() })?
    }

    async fn write_down_left(&self, slots: &mut Slots, pairs: &[Pair], cause: Cause) -> Result<(), KvError> {
        let mut records = slots.records.clone();
        let (at, mut changes) = (self.shared.clock.wall(), Vec::new());
        for (replica, successor) in pairs {
            let slot = Slot(replica.id.counter);
            changes.push(Archived::new(at, Some(*successor), Fork::Disjoint).change(slot));
            changes.push(super::archive::completing(slot.0));
            changes.extend((cause == Cause::Operator).then(|| GivenUp.change(slot)));
            for record in records.iter_mut().filter(|record| record.counter == slot.0) {
                record.state = State::Archived;
                changes.push(Change::Put(slot_key(slot, RECORD), record.encode()));
            }
        }
        self.shared.writer.write(changes).await?;
        slots.records = records;
        Ok(())
    }

    /// Starts the stopped replicas in `pairs` again, each of them even if another one fails. Returns the last error.
    async fn reopen(&self, slots: &Slots, pairs: &[Pair]) -> Result<(), KvError> {
        let mut reopened = Ok(());
        for (replica, _) in pairs {
            let record = slots.records.iter().find(|record| record.counter == replica.id.counter);
            let client = self.registered(replica.store, replica.range.id);
            let Some((record, client)) = record.cloned().zip(client) else { continue };
            if let Err(error) = self.open(&client, &record).await {
                self.broken.lock().insert(record.counter, (record, error.to_string()));
                reopened = Err(error);
            }
        }
        reopened
    }

    /// Returns whether this node has replicas of a store, but none in the cluster that `range` belongs to. For range 0,
    /// those of the other stores count too, so that a stray replica can't keep this node out of its own cluster.
    pub(super) fn is_in_other_cluster(&self, store: &str, range: RangeId) -> bool {
        let replicas: Vec<Arc<Replica>> = self.replicas.read().values().cloned().collect();
        // A replica without a membership belongs to no cluster yet.
        let joined: Vec<_> = replicas.iter().filter(|it| it.membership().log_id().is_some()).collect();
        joined.iter().any(|it| it.store == store)
            && !joined.iter().any(|it| (it.store == store || range.id == 0) && it.range.shares_cluster_with(range))
    }

    /// Returns whether this node has recently left the cluster that `range` belongs to, to join another cluster.
    pub(super) fn left_lately(&self, slots: &Slots, store: &str, range: RangeId) -> Result<bool, KvError> {
        let archived = slots.records.iter().filter(|record| record.state == State::Archived && record.store == store);
        // The node may have had only other ranges of the store.
        let Some(last) = archived.max_by_key(|record| (record.range.id == range.id, record.counter)) else {
            return Ok(false);
        };
        let note = Archived::find(&*self.shared.log, Slot(last.counter))?;
        let left = note.filter(|note| note.successor.is_some_and(|successor| !successor.is_same_cluster(range)));
        let lately = left.is_some_and(|note| {
            let ago = Duration::from_millis(self.shared.clock.wall().since(note.at));
            ago < LEFT_LATELY
        });
        Ok(lately && last.range.is_same_cluster(range))
    }

    /// Returns the reply for a node that compares the data of two clusters: the replicas on this node, and their
    /// ranks. `knows_ranks` says whether the release of that node knows metadata.
    pub(super) async fn answer_sides(&self, knows_ranks: bool) -> Result<BytesMut, Refusal> {
        let mut sides = self.sides().await.map_err(failed)?;
        // An earlier release would give up its metadata for a cluster without data, unless it sees no replicas there.
        if !knows_ranks && !sides.iter().any(|side| !side.left && side.rank == Rank::Data) {
            sides.retain(|side| side.left);
        }
        let mut done = wire::done(64);
        put_sides(&mut done, &sides);
        Ok(done)
    }
}

/// Returns the rank of the applied content of a replica, and of the metadata that its store has `outside`. Blocks.
fn rank_of(replica: &Replica, outside: Option<&MetadataCheck>) -> Result<Rank, KvError> {
    Ok(if replica.machine.holds_data(replica.range)? {
        Rank::Data
    } else if replica.machine.holds_metadata()? || outside.is_some_and(|exists| exists()) {
        Rank::Metadata
    } else {
        Rank::Nothing
    })
}

/// Returns the addresses and nodes of the other members of a range.
fn others(replica: &Replica) -> Vec<(Address, NodeId)> {
    let membership = replica.membership();
    let others = membership.membership().nodes().filter(|(id, _)| **id != replica.id);
    others.map(|(to, host)| (Address { range: replica.range, from: replica.id, to: *to }, host.0)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Engine, Sync};
    use crate::host_test::{Disk, Journal};
    use crate::raft::applied_key;
    use crate::range::RangeSpec;

    use LineageDecision::{Follow, GiveWay, GoOn, Wait};
    use Rank::{Data, Metadata, Nothing};

    fn side(rank: Rank) -> Side {
        Side { rank, is_alone: false, knows_ranks: true }
    }

    /// Returns the decisions of the cluster with the smaller lineage, and of the other one.
    fn both(smaller: Side, larger: Side) -> [LineageDecision; 2] {
        [decision(Nothing, smaller, larger, true), decision(Nothing, larger, smaller, false)]
    }

    #[test]
    fn the_lower_rank_gives_way_and_of_equal_ranks_the_larger_lineage_yields() {
        for (low, high) in [(Nothing, Metadata), (Nothing, Data), (Metadata, Data)] {
            assert_eq!(both(side(low), side(high)), [GiveWay, GoOn]);
            assert_eq!(both(side(high), side(low)), [GoOn, GiveWay]);
        }
        assert_eq!(both(side(Nothing), side(Nothing)), [GoOn, GiveWay]);
        for rank in [Metadata, Data] {
            assert_eq!(both(side(rank), side(rank)), [Wait { here: false }, Wait { here: true }]);
        }
    }

    /// Returns the decisions of a cluster with this precedence, and of one without any.
    fn both_with(precedence: Precedence, first: Rank, second: Rank) -> [LineageDecision; 2] {
        let [ahead, behind] = both(side(first), side(second));
        let (first, second) = ((first, precedence), (second, Precedence::None));
        [with_precedence(ahead, first, second), with_precedence(behind, second, first)]
    }

    #[test]
    fn an_active_region_decides_only_between_equal_ranks() {
        let both = |first, second| both_with(Precedence::ActiveRegion, first, second);
        for rank in [Metadata, Data] {
            assert_eq!(both(rank, rank), [Wait { here: false }, Wait { here: true }]);
        }
        assert_eq!(both(Metadata, Data), [GiveWay, GoOn]);
    }

    #[test]
    fn a_promoted_cluster_gives_way_only_if_it_is_empty() {
        let both = |first, second| both_with(Precedence::Promoted(Term { number: 1, id: 1 }), first, second);
        for (first, second) in [(Metadata, Metadata), (Metadata, Data), (Data, Data)] {
            assert_eq!(both(first, second), [Wait { here: false }, Wait { here: true }]);
        }
        assert_eq!(both(Data, Metadata), [GoOn, GiveWay]);
        assert_eq!(both(Nothing, Data), [GiveWay, GoOn]);
    }

    #[test]
    fn a_lone_node_waits_if_both_clusters_have_only_metadata() {
        let alone = |rank| Side { is_alone: true, ..side(rank) };
        assert_eq!(both(alone(Metadata), side(Metadata)), [Wait { here: true }, Wait { here: false }]);
        assert_eq!(both(side(Metadata), alone(Metadata)), [Wait { here: false }, Wait { here: true }]);
        // Earlier releases decide by the lineage if both have data.
        assert_eq!(both(alone(Data), side(Data)), [Wait { here: false }, Wait { here: true }]);
    }

    #[test]
    fn a_node_follows_its_members_unless_it_would_lose_more_than_they_did() {
        assert_eq!(decision(Data, side(Data), side(Data), true), Follow);
        assert_eq!(decision(Metadata, side(Metadata), side(Metadata), true), Follow);
        assert_eq!(decision(Metadata, side(Data), side(Metadata), true), GoOn);
    }

    #[test]
    fn a_cluster_of_an_earlier_release_outranks_an_empty_one_and_stops_only_a_lone_node() {
        let mut out = BytesMut::new();
        put_varint(&mut out, 1);
        put_prefixed(&mut out, b"dist");
        put_range(&mut out, &RangeId { id: 0, lineage: 2, epoch: 1 });
        out.put_u8(0);
        let earlier = Side::of(read_sides(Reader::new(out.freeze())).unwrap().iter());
        assert_eq!(decision(Nothing, side(Nothing), earlier, true), GiveWay);
        assert_eq!(decision(Nothing, side(Metadata), earlier, false), Wait { here: false });
        let alone = |side| Side { is_alone: true, ..side };
        assert_eq!(decision(Nothing, alone(side(Metadata)), earlier, true), Wait { here: true });
        assert_eq!(decision(Nothing, alone(side(Metadata)), alone(earlier), false), Wait { here: false });
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_replica_that_does_not_start_again_keeps_no_other_one_from_it() {
        let disk = Disk::new();
        let (host, _inbox) = disk.open().await;
        let _retain = host.open_range(RangeSpec::whole("retain"), Box::new(Journal)).await.unwrap();
        let inner = &host.inner;
        let stopped: Vec<_> = std::mem::take(&mut *inner.replicas.write()).into_values().collect();
        let mut pairs = Vec::new();
        for replica in stopped {
            replica.stop("a test").await;
            let other = replica.range;
            pairs.push((replica, other));
        }
        disk.data.write(Sync::Now, &mut |batch| batch.put(&applied_key(Slot(1)), b"damaged")).unwrap();
        let slots = inner.slots.lock().await;
        assert!(inner.reopen(&slots, &pairs).await.is_err());
        assert_eq!(inner.replicas.read().keys().copied().collect::<Vec<_>>(), [2]);
        assert_eq!(inner.broken.lock().keys().copied().collect::<Vec<_>>(), [1]);
    }

    #[test]
    fn sides_survive_the_wire() {
        let side = |store: &str, rank, left| {
            let range = RangeId { id: 1, lineage: 2, epoch: 3 };
            LineageReplica { store: store.into(), range, rank, left, is_alone: !left, knows_ranks: true }
        };
        let sides = [side("inbox", Data, false), side("retain", Nothing, true), side("dist", Metadata, true)];
        let mut out = BytesMut::new();
        put_sides(&mut out, &sides);
        let bytes = out.freeze();
        for cut in 0..bytes.len() {
            assert!(read_sides(Reader::new(bytes.slice(..cut))).is_err(), "cut at {cut}");
        }
        assert_eq!(read_sides(Reader::new(bytes)).as_deref(), Ok(&sides[..]));
    }
}
