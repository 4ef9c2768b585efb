//! Passes on which rows may have changed, from the replica to the view.

use crate::Key;
use crate::txn::{Txn, Write};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Notify;

/// Maximum number of keys in [`Touched::Keys`].
const KEYS_MAX: usize = 10_000;

/// Rows that may have changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Touched {
    /// Only these rows.
    Keys(BTreeSet<Key>),
    /// Any row.
    All,
}

impl Default for Touched {
    fn default() -> Self {
        Self::Keys(BTreeSet::new())
    }
}

impl Touched {
    pub(crate) fn add(&mut self, key: &Key) {
        match self {
            Self::Keys(keys) if keys.len() < KEYS_MAX => drop(keys.insert(key.clone())),
            _ => *self = Self::All,
        }
    }

    pub(crate) fn add_writes(&mut self, txn: &Txn) {
        for write in &txn.writes {
            match write {
                Write::Clear(_) => *self = Self::All,
                write => self.add(write.key()),
            }
        }
    }

    fn absorb(&mut self, other: Self) {
        match other {
            Self::Keys(keys) => keys.iter().for_each(|key| self.add(key)),
            Self::All => *self = Self::All,
        }
    }
}

/// Connection from a [`MetadataCoproc`](crate::MetadataCoproc) to its [`View`](crate::View).
#[derive(Clone, Debug, Default)]
pub struct Feed(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    touched: Mutex<Option<Touched>>,
    arrived: Notify,
    /// Number of calls of [`Feed::send`].
    sent: AtomicU64,
    /// Number of those calls whose changes the watchers have got.
    settled: AtomicU64,
}

impl Feed {
    pub(crate) fn send(&self, touched: Touched) {
        let mut waiting = self.0.touched.lock();
        waiting.get_or_insert_default().absorb(touched);
        self.0.sent.fetch_add(1, Ordering::AcqRel);
        drop(waiting);
        self.0.arrived.notify_one();
    }

    /// Returns the changes so far, and the number to [settle](Self::settle) once they are in force.
    pub(crate) fn take(&self) -> (Option<Touched>, u64) {
        let mut waiting = self.0.touched.lock();
        (waiting.take(), self.0.sent.load(Ordering::Acquire))
    }

    pub(crate) fn settle(&self, taken: u64) {
        self.0.settled.store(taken, Ordering::Release);
    }

    /// Returns whether all changes that the replica has applied are in force. Takes no lock.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.0.sent.load(Ordering::Acquire) <= self.0.settled.load(Ordering::Acquire)
    }

    pub(crate) async fn sent(&self) {
        self.0.arrived.notified().await;
    }
}
