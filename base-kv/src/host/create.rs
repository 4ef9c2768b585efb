//! Creates the ranges of a store that is spread over several ones, or will be. Also creates a range anew whose replicas
//! are all lost.

use super::execute::ExecuteError;
use super::notes::Note;
use super::record::{Record, State};
use super::{Host, Inner};
use crate::raft::Slot;
use crate::random::random;
use crate::range::Replica;
use base_kv_api::recovery::{Member, RecoveryReport};
use base_kv_api::{KvError, RangeId, ReplicaId};
use base_task::critical;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Pause before the second attempt to start a new range. It doubles with each attempt, up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

fn refused(cause: &str) -> ExecuteError {
    ExecuteError::Storage(KvError { doing: "create the ranges of a store", cause: cause.to_owned() })
}

impl Host {
    /// Continues a range without any data, because all its replicas are lost for good. `lost` are these replicas, as
    /// far as they are known. The range gets a new Raft group, as in a recovery. So if one of them returns, the new
    /// group replaces it, and its node keeps the data in an archive. The new epoch is also higher than `above`, for a
    /// caller that doesn't know the range's last one.
    ///
    /// # Errors
    /// Fails if this node has a replica of the range, or the storage engine fails.
    pub async fn recreate(
        &self,
        store: &str,
        before: RangeId,
        above: u64,
        lost: Vec<Member>,
    ) -> Result<RecoveryReport, ExecuteError> {
        // Use a separate task, so that a caller that is dropped does not leave a range that is recorded but never runs.
        let (inner, store) = (Arc::clone(&self.inner), store.to_owned());
        let creating = critical("new range").spawn(async move { inner.recreate(store, before, above, lost).await });
        creating.await.unwrap_or_else(|error| Err(ExecuteError::Unknown(error.to_string())))
    }
}

impl Inner {
    async fn recreate(
        self: &Arc<Self>,
        store: String,
        before: RangeId,
        above: u64,
        others: Vec<Member>,
    ) -> Result<RecoveryReport, ExecuteError> {
        self.registered(&store, before.id)
            .ok_or(ExecuteError::Unsupported("ranges without registered coprocessors"))?;
        let mut slots = self.slots.lock().await;
        if slots.closed {
            return Err(refused("this node is shutting down"));
        }
        // A learner whose leader has failed before sending anything can never join its range.
        let is_blank = |it: &&Arc<Replica>| it.store == store && it.range.id == before.id && it.last().is_none();
        let blank = self.replicas.read().values().find(is_blank).map(|replica| replica.id.counter);
        if let Some(counter) = blank {
            self.end(&mut slots, counter, State::Retired).await?;
            self.forget(&mut slots, counter).await?;
        }
        if slots.records.iter().any(|record| record.is_live() && record.store == store && record.range.id == before.id)
        {
            return Err(refused("this node has a replica of the range"));
        }
        let now = self.shared.clock.wall();
        let after = before.recovered(now, above, random()?);
        let record = self.write_down(&mut slots, &store, after, State::Founded, self.term()).await?;
        let survivor = ReplicaId { store: self.shared.store, counter: record.counter };
        let records = vec![record];
        if !self.start_created(&records).await {
            critical("late replica start").long_lived().spawn(start_later(Arc::downgrade(self), records));
        }
        tracing::warn!(store, range = %before, later = %after, "created a range anew without any data, because all its replicas are lost");
        let report = RecoveryReport {
            store,
            before,
            after,
            at: after.recovered_at().unwrap_or(now),
            survivor,
            last: (0, 0),
            committed: 0,
            lost_at_most: None,
            lost_probably: None,
            others,
            known: BTreeMap::new(),
        };
        self.shared.writer.write(vec![report.change(Slot(survivor.counter))]).await?;
        Ok(report)
    }

    /// Creates the first replicas of these ranges on this node. All their records are written at once, so after a crash
    /// either all ranges exist or none. Does nothing if this node has created them before.
    ///
    /// From then on, the ranges exist. If one of them does not start, this node tries again in the background. A store
    /// that has a single range gets only the ranges that it has `chosen`.
    pub(super) async fn create_ranges(
        self: &Arc<Self>,
        store: &str,
        ids: &BTreeSet<u64>,
        chosen: Option<u64>,
    ) -> Result<(), ExecuteError> {
        if ids.iter().any(|id| self.registered(store, *id).is_none()) {
            return Err(ExecuteError::Unsupported("ranges without registered coprocessors"));
        }
        let mut slots = self.slots.lock().await;
        if slots.closed {
            return Err(refused("this node is shutting down"));
        }
        let known = slots.records.iter().filter(|record| record.is_live() && record.store == store);
        let known: BTreeSet<u64> = known.map(|record| record.range.id).collect();
        if known.is_superset(ids) {
            return Ok(());
        }
        // The data of an existing store moves from range 0 to the new ranges later.
        if known.iter().any(|id| *id != 0) {
            return Err(refused("this node already has some of several ranges"));
        }
        let lineage = match chosen {
            None if known.is_empty() => self.new_lineage(&slots)?,
            Some(creation) if self.chosen.lock().get(store) == Some(&creation) => creation,
            _ => return Err(refused("the single range of the store has not chosen them")),
        };
        let first = RangeId { id: 0, lineage, epoch: 1 };
        let ranges: Vec<RangeId> = ids.iter().map(|id| first.sibling(*id)).collect();
        let records = self.write_down_all(&mut slots, store, &ranges, State::Founded, self.term()).await?;
        if !self.start_created(&records).await {
            critical("late replica start").long_lived().spawn(start_later(Arc::downgrade(self), records));
        }
        Ok(())
    }

    /// Starts those of the new ranges that don't run yet. Returns whether all of them run now. Call it only while the
    /// slots are locked.
    async fn start_created(&self, records: &[Record]) -> bool {
        let mut all_run = true;
        for record in records {
            let Some(client) = self.registered(&record.store, record.range.id) else { continue };
            if client.replica().is_some() {
                continue;
            }
            let Err(error) = self.open(&client, record).await else {
                self.broken.lock().remove(&record.counter);
                continue;
            };
            all_run = false;
            let error = error.to_string();
            let before = self.broken.lock().insert(record.counter, (record.clone(), error.clone()));
            if before.is_none_or(|(_, before)| before != error) {
                let Record { store, range, .. } = record;
                tracing::warn!(store, %range, error, "could not start a new range, so its clients have to wait; trying again");
            }
        }
        all_run
    }
}

/// Starts new ranges that did not start when they were created.
async fn start_later(inner: Weak<Inner>, mut records: Vec<Record>) {
    let mut pause = PAUSE_MIN;
    loop {
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(PAUSE_MAX);
        let Some(inner) = inner.upgrade() else { return };
        let slots = inner.slots.lock().await;
        // A recovery may have replaced a range.
        records.retain(|record| slots.records.iter().any(|it| it.counter == record.counter && it.is_live()));
        if slots.closed || inner.start_created(&records).await {
            return;
        }
    }
}
