//! Keeps only those new ranges of a store that its single range has chosen.
//!
//! A store with a single range commits a number in that range before it gets several ranges ([`RangeId::creation`]). A
//! node may create the ranges and then hang, while the others give that attempt up and create them again. So each node
//! learns the committed number, discards its replicas of all other attempts, and ignores those of other nodes.

use super::execute::ExecuteError;
use super::record::{Record, State};
use super::{Host, Inner};
use base_kv_api::balance::Landscape;
use base_kv_api::recovery::Fork;
use base_kv_api::{KvError, RangeId};
use std::collections::BTreeSet;

impl Host {
    /// Returns a new random number for ranges that are created together.
    ///
    /// # Errors
    /// Fails if the operating system has no random numbers.
    pub async fn new_creation(&self) -> Result<u64, KvError> {
        let lineage = self.inner.new_lineage(&*self.inner.slots.lock().await)?;
        Ok(RangeId { id: 0, lineage, epoch: 1 }.creation())
    }

    /// Returns the number from the last call of [`Host::keep_only`] for a store.
    #[must_use]
    pub fn chosen(&self, store: &str) -> Option<u64> {
        self.inner.chosen.lock().get(store).copied()
    }

    /// Records that the single range of a store has chosen the ranges of `creation`, and discards the replicas of all
    /// others. `is_copy` gets the number of a range, and returns whether the replica on this node has nothing but
    /// copies. Such a replica is deleted, and any other one is archived.
    ///
    /// # Errors
    /// Fails if the storage engine fails. Repeat the call then.
    pub async fn keep_only(&self, store: &str, creation: u64, is_copy: impl Fn(u64) -> bool) -> Result<(), KvError> {
        let inner = &self.inner;
        let mut slots = inner.slots.lock().await;
        if slots.closed {
            return Ok(());
        }
        inner.chosen.lock().insert(store.to_owned(), creation);
        for client in inner.clients.lock().values().filter(|client| client.spec.store == store) {
            client.remote.forget_if(|range| inner.is_discarded(store, range));
        }
        let is_discarded = |record: &&Record| record.store == store && inner.is_discarded(store, record.range);
        let discarded: Vec<Record> =
            slots.records.iter().filter(|it| it.is_live()).filter(is_discarded).cloned().collect();
        for Record { counter, range, .. } in discarded {
            if is_copy(range.id) {
                inner.registered(store, range.id).inspect(|client| client.part());
                inner.end(&mut slots, counter, State::Retired).await?;
                inner.forget(&mut slots, counter).await?;
            } else {
                tracing::warn!(store, %range, "archives a replica of a range that was created twice; `hermod archive export` prints its messages");
                let successor = RangeId { lineage: creation, ..range }.sibling(range.id);
                inner.archive(&mut slots, counter, Some(successor), Fork::Disjoint).await?;
            }
            inner.broken.lock().remove(&counter);
        }
        inner.shared.changed();
        Ok(())
    }

    /// Creates the first replicas of the ranges that the single range of a store has chosen.
    ///
    /// # Errors
    /// Fails unless `creation` is the number from the last call of [`Host::keep_only`], or if the storage engine fails.
    pub async fn create_chosen(&self, store: &str, ids: &BTreeSet<u64>, creation: u64) -> Result<(), ExecuteError> {
        self.inner.create_ranges(store, ids, Some(creation)).await
    }

    /// Removes the replicas from a landscape that other nodes have yet to discard, or can't because they are dead.
    pub fn hide_discarded(&self, landscape: &mut Landscape) {
        for node in landscape.nodes.values_mut() {
            node.replicas.retain(|replica| !self.inner.is_discarded(&landscape.store, replica.range));
        }
    }
}

impl Inner {
    /// Returns whether a range belongs to this cluster, but to an attempt that its store has given up.
    pub(super) fn is_discarded(&self, store: &str, range: RangeId) -> bool {
        let is_other = |chosen: &u64| chosen >> 32 == range.lineage >> 32 && *chosen != range.creation();
        range.id != 0 && self.chosen.lock().get(store).is_some_and(is_other)
    }
}
