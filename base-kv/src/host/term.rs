//! Fences replicas by the term of the cluster, which each promotion of a region raises (`docs/decisions/regions.md`).
//!
//! Each replica belongs to the term in which it was created, and is frozen while its node is in another term: it
//! answers no Raft message, balancers don't see it, and it can't be recovered. Its data stays readable. A promotion
//! continues one frozen replica of each range in the new term, and all others are archived.

use super::execute::ExecuteError;
use super::notes::{CompleteBefore, Note};
use super::record::{Record, State, damaged};
use super::{Host, Inner, TERM};
use crate::engine::Engine;
use crate::raft::wire::{put_term, read_term};
use crate::raft::{Change, LeaderId, LogId, Slot, global_key};
use crate::range::Replica;
use base_kv_api::recovery::{Answer, Fork, Member, RecoveryReport};
use base_kv_api::{KvError, RangeId, ReplicaId};
use base_region::{Holding, Part, Promotion, Range, Source, Space, Term};
use base_types::WallMs;
use base_types::wire::Reader;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Progress of a replica's recovery point, in milliseconds, after which it is written to disk again.
const STORE_EVERY: u64 = 5_000;

/// The term of a node, and of its replicas by their numbers.
#[derive(Default)]
pub(super) struct Terms {
    current: Term,
    replicas: BTreeMap<u64, ReplicaTerm>,
    /// The source that is being replaced by its copy, during which neither of them runs.
    switching: Option<Holding>,
}

#[derive(Clone, Copy)]
pub(super) struct ReplicaTerm {
    term: Term,
    complete_before: Option<u64>,
    /// Value of `complete_before` on disk.
    stored: Option<u64>,
}

fn read_state(log: &dyn Engine) -> Result<Option<(Term, Bytes)>, KvError> {
    let Some(mut r) = log.get(&global_key(TERM))?.map(Reader::new) else { return Ok(None) };
    Ok(Some((read_term(&mut r).map_err(damaged)?, r.rest())))
}

impl Terms {
    pub(super) fn read(log: &dyn Engine) -> Result<Self, KvError> {
        Ok(Self { current: read_state(log)?.unwrap_or_default().0, ..Self::default() })
    }

    fn freeze_if_outdated(&self, replica: &Replica) {
        if self.replicas.get(&replica.id.counter).is_some_and(|it| it.term != self.current) {
            replica.fence.freeze(replica.range);
        }
    }
}

impl ReplicaTerm {
    pub(super) fn read(log: &dyn Engine, record: &Record) -> Result<Self, KvError> {
        let stored = CompleteBefore::find(log, Slot(record.counter))?.map(|note| note.0);
        Ok(Self { term: record.term, complete_before: stored, stored })
    }
}

fn range_of(Holding { range: Range { id, lineage, epoch }, .. }: &Holding) -> RangeId {
    RangeId { id: *id, lineage: *lineage, epoch: *epoch }
}

/// Returns the Raft group in which a promotion continues the range of a source. All nodes compute the same one.
fn promoted(source: &Source, promotion: &Promotion, term: Term) -> RangeId {
    range_of(&source.holding).promoted(WallMs(promotion.at), 0, term.id)
}

impl Host {
    /// Returns the term of this node.
    #[must_use]
    pub fn term(&self) -> Term {
        self.inner.term()
    }

    /// Returns the Raft groups of a store that a promotion has created in `term`.
    #[must_use]
    pub fn promoted_ranges(store: &str, promotion: &Promotion, term: Term) -> Vec<RangeId> {
        let sources = promotion.copy.sources.iter().filter(|source| source.holding.store == store);
        sources.map(|source| promoted(source, promotion, term)).collect()
    }

    /// Returns the `state` from the last call of [`Self::store_term`], also from before a restart.
    ///
    /// # Errors
    /// Fails if the storage engine fails.
    pub fn term_state(&self) -> Result<Option<Bytes>, KvError> {
        Ok(read_state(&*self.inner.shared.log)?.map(|(_, state)| state))
    }

    /// Stores the term of this node with the caller's `state`, in one write, and freezes the replicas of other terms.
    ///
    /// # Errors
    /// Fails if the storage engine fails. Nothing has changed then.
    pub async fn store_term(&self, term: Term, state: &[u8]) -> Result<(), KvError> {
        let (inner, mut value) = (&self.inner, Vec::new());
        #[cfg(feature = "sim")]
        if crate::sim::has(crate::sim::Fault::IgnoreTerms)
            && inner.replicas.read().values().any(|replica| replica.membership().voter_ids().any(|id| id == replica.id))
        {
            return Ok(());
        }
        put_term(&mut value, term);
        value.extend_from_slice(state);
        inner.shared.writer.write(vec![Change::Put(global_key(TERM), value)]).await?;
        {
            let (replicas, mut terms) = (inner.replicas.read(), inner.terms.lock());
            if std::mem::replace(&mut terms.current, term) == term {
                return Ok(());
            }
            replicas.values().for_each(|replica| terms.freeze_if_outdated(replica));
        }
        inner.forget_remote_ranges();
        inner.shared.changed();
        Ok(())
    }

    /// Returns the sizes of the [replicas](Holding::replica), and the disk space for a promotion's copies of them.
    #[must_use]
    pub fn space_for_copies(&self) -> Space {
        let (inner, space) = (&self.inner, &self.inner.shared.space);
        let counters: Vec<u64> = inner.replicas.read().values().map(|replica| replica.id.counter).collect();
        space.look();
        let replicas = counters.into_iter().map(|counter| (counter, inner.data_size(Slot(counter)))).collect();
        Space { replicas, spare: space.free().checked_sub(space.needed()) }
    }

    /// Returns the replicas that have joined their range, frozen ones included. [`Holding::part`] is left to the
    /// caller.
    #[must_use]
    pub fn holdings(&self) -> Vec<Holding> {
        let (replicas, terms) = (self.inner.replicas.read(), self.inner.terms.lock());
        let holding = |replica: &Arc<Replica>| {
            let ReplicaTerm { term, complete_before, .. } = *terms.replicas.get(&replica.id.counter)?;
            replica.membership().log_id().as_ref()?;
            let last = replica.last()?;
            let (leader, RangeId { id, lineage, epoch }) = (last.committed_leader_id(), replica.range);
            Some(Holding {
                store: replica.store.to_owned(),
                range: Range { id, lineage, epoch },
                replica: replica.id.counter,
                term,
                last: [leader.term, leader.node_id.store, leader.node_id.counter, last.index],
                complete_before,
                part: Part::None,
            })
        };
        let mut holdings: Vec<Holding> = replicas.values().filter_map(holding).collect();
        let is_missing =
            |source: &&Holding| holdings.iter().all(|it| (&it.store, it.range.id) != (&source.store, source.range.id));
        holdings.extend(terms.switching.as_ref().filter(is_missing).cloned());
        holdings
    }

    /// Returns the lineage of this node's replica of a store, even if it is frozen or does not run.
    #[must_use]
    pub fn lineage(&self, store: &str) -> Option<u64> {
        let (replicas, broken) = (self.inner.replicas.read(), self.inner.broken.lock());
        let running = replicas.values().filter(|it| it.store == store && it.membership().log_id().is_some());
        let stopped = broken.values().filter(|(record, _)| record.store == store).map(|(record, _)| record.range);
        running.map(|replica| replica.range).chain(stopped).map(|range| range.lineage).next()
    }

    /// Records that a replica has every write that was acknowledged before `time`, in milliseconds since 1970. After a
    /// restart, [`Holding::complete_before`] is at most a few seconds older.
    ///
    /// # Errors
    /// Fails if the storage engine fails.
    pub async fn mark_complete(&self, replica: u64, time: u64) -> Result<(), KvError> {
        // The lock keeps the replica from being deleted. If it is taken, a later call writes.
        let slots = self.inner.slots.try_lock().ok();
        let exists = slots.as_ref().is_some_and(|slots| slots.records.iter().any(|it| it.counter == replica));
        {
            let mut terms = self.inner.terms.lock();
            let Some(known) = terms.replicas.get_mut(&replica) else { return Ok(()) };
            known.complete_before = Some(time);
            if !exists || known.stored.is_some_and(|stored| stored.abs_diff(time) < STORE_EVERY) {
                return Ok(());
            }
            known.stored = Some(time);
        }
        // The writer has received the replica's log entries before, so they are on disk no later than this note.
        self.inner.shared.writer.write(vec![CompleteBefore(time).change(Slot(replica))]).await
    }

    /// Continues a range in `term`, with a copy of the frozen replica `source` as its only voter.
    ///
    /// # Errors
    /// Fails if this node is in another term or lacks the replica, if the disk has no space for the copy, or if the
    /// storage engine fails. The range is unchanged then.
    pub async fn take_over(
        &self,
        term: Term,
        promotion: &Promotion,
        source: &Source,
    ) -> Result<RecoveryReport, ExecuteError> {
        // Use a separate task, so that a caller that is dropped does not leave the copy unfinished.
        let (inner, holding, later) =
            (Arc::clone(&self.inner), source.holding.clone(), promoted(source, promotion, term));
        let copying = base_task::critical("promotion").long_lived();
        let copying = copying.spawn(async move { inner.take_over(term, &holding, later).await });
        copying.await.unwrap_or_else(|error| Err(ExecuteError::Unknown(error.to_string())))
    }

    /// Archives all frozen replicas, because `promotion` has begun `term` and is complete.
    ///
    /// # Errors
    /// Fails if this node is in another term, or if the storage engine fails. Repeat the call then.
    pub async fn archive_frozen(&self, term: Term, promotion: &Promotion) -> Result<(), KvError> {
        let inner = &self.inner;
        let mut slots = inner.slots.lock().await;
        let frozen: Vec<Record> = slots.records.iter().filter(|it| it.is_live() && it.term != term).cloned().collect();
        for Record { counter, store, range, .. } in frozen {
            if slots.closed || inner.term() != term {
                return Err(KvError { doing: "archive a replica", cause: format!("this node has left term {term}") });
            }
            let mut sources = promotion.copy.sources.iter();
            let source = sources.find(|it| (&it.holding.store, it.holding.range.id) == (&store, range.id));
            // The promotion does not tell where the source's Raft group has parted from another one.
            let fork = source.filter(|source| range_of(&source.holding) == range).map_or(Fork::Unknown, |source| {
                let [term, store, counter, index] = source.holding.last;
                Fork::At(LogId::new(LeaderId { term, node_id: ReplicaId { store, counter } }, index))
            });
            let replica = inner.replicas.read().get(&counter).cloned();
            inner.archive(&mut slots, counter, source.map(|source| promoted(source, promotion, term)), fork).await?;
            // The node may never get another replica of one of several ranges.
            replica.filter(|_| range.id != 0).inspect(|replica| replica.machine.on_removed());
            inner.broken.lock().remove(&counter);
        }
        inner.forget_remote_ranges();
        Ok(())
    }
}

impl Inner {
    pub(super) fn term(&self) -> Term {
        self.terms.lock().current
    }

    pub(super) fn term_of(&self, replica: &Replica) -> Term {
        self.terms.lock().replicas.get(&replica.id.counter).map(|it| it.term).unwrap_or_default()
    }

    /// Adds a replica that has started to the running ones, frozen if the term has changed meanwhile.
    pub(super) fn admit(&self, replica: &Arc<Replica>, note: ReplicaTerm) {
        let (mut replicas, mut terms) = (self.replicas.write(), self.terms.lock());
        terms.replicas.retain(|counter, _| replicas.contains_key(counter));
        terms.replicas.insert(replica.id.counter, note);
        terms.freeze_if_outdated(replica);
        self.shared.network.quarantine.add(replica.range);
        replicas.insert(replica.id.counter, Arc::clone(replica));
    }

    fn forget_remote_ranges(&self) {
        self.clients.lock().values().for_each(|client| client.remote.forget_if(|_| true));
    }

    async fn take_over(&self, term: Term, source: &Holding, later: RangeId) -> Result<RecoveryReport, ExecuteError> {
        let mut slots = self.slots.lock().await;
        let missing = || ExecuteError::NoReplica(range_of(source));
        let client = self.registered(&source.store, source.range.id).ok_or_else(missing)?;
        let old = self.replicas.read().get(&source.replica).cloned().ok_or_else(missing)?;
        if slots.closed || self.term() != term || self.term_of(&old) == term {
            return Err(ExecuteError::Unfit { replica: old.id, why: "is not frozen by this promotion" });
        }
        self.check_space(&old)?;
        old.fence.until_still().await;
        let new = self.write_down(&mut slots, &source.store, later, State::Retired, term).await?;
        let to = ReplicaId { store: self.shared.store, counter: new.counter };
        let copied = async {
            let note = source.complete_before.map(|time| CompleteBefore(time).change(Slot(to.counter)));
            self.shared.writer.write(note.into_iter().collect()).await?;
            self.copy(&old, Slot(to.counter)).await
        };
        let copied = match copied.await {
            Ok(copied) => copied,
            Err(error) => {
                // If this fails, the next start deletes the unfinished replica.
                let _ = self.forget(&mut slots, to.counter).await;
                return Err(error.into());
            }
        };
        let report = report(&old, later);
        self.terms.lock().switching = Some(source.clone());
        let switched = self.switch(&mut slots, &client, &old, to, (copied, false), &report).await;
        self.terms.lock().switching = None;
        switched.map(|()| report)
    }
}

fn report(old: &Replica, later: RangeId) -> RecoveryReport {
    let membership = old.membership();
    let voters: BTreeSet<ReplicaId> = membership.voter_ids().filter(|id| *id != old.id).collect();
    let lost = membership.membership().nodes().filter(|(id, _)| voters.contains(id));
    let lost = lost.map(|(id, host)| Member { replica: *id, node: host.0, votes: true, answer: Answer::Unreachable });
    RecoveryReport {
        store: old.store.to_owned(),
        before: old.range,
        after: later,
        at: later.recovered_at().unwrap_or_default(),
        survivor: old.id,
        last: old.last().map_or((0, 0), |id| (id.committed_leader_id().term, id.index)),
        committed: old.view().committed,
        lost_at_most: old.missed_writes(0),
        lost_probably: Some(old.probably_missed_writes(0, &voters)),
        others: lost.collect(),
        known: BTreeMap::new(),
    }
}
