//! Passes on which rows may have changed, from the replica to the view.

use crate::Key;
use crate::txn::{Txn, Write};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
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
pub struct Feed(Arc<(Mutex<Option<Touched>>, Notify)>);

impl Feed {
    pub(crate) fn send(&self, touched: Touched) {
        self.0.0.lock().get_or_insert_default().absorb(touched);
        self.0.1.notify_one();
    }

    pub(crate) fn take(&self) -> Option<Touched> {
        self.0.0.lock().take()
    }

    pub(crate) async fn sent(&self) {
        self.0.1.notified().await;
    }
}
