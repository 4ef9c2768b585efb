//! Rebuilds the state of the persistent sessions from the stored keys, after a restart or a Raft snapshot.

use super::{Notice, State};
use crate::inbox::Inbox;
use crate::schema::inbox::Holder;
use crate::schema::lossless::{self, Lossless};
use crate::schema::spreading::{self, Stage};
use crate::{InboxConfig, corrupt};
use base_kv_api::{KvError, KvRead};
use base_types::wire::Reader;

impl State {
    /// Loads the state of all sessions from the stored keys.
    pub(crate) fn from_keys(config: InboxConfig, keys: &dyn KvRead) -> Result<Self, KvError> {
        let value = keys.get(&spreading::KEY)?.map(spreading::decode).transpose();
        let spreading = value.map_err(corrupt("read how far the sessions are spread"))?;
        let value = keys.get(&lossless::KEY)?.map(|value| Lossless::decode(&mut Reader::new(value))).transpose();
        let lossless = value.map_err(corrupt("read which recoveries have lost nothing"))?;
        let mut fresh = Self::new(config);
        // Copies that are not complete belong to no client yet.
        if !spreading.is_some_and(|it| matches!(it.stage, Stage::Filling | Stage::Filled | Stage::Emptied)) {
            fresh.load(keys)?;
        }
        Ok(Self { spreading, lossless, ..fresh })
    }

    /// Rebuilds the state of all sessions from the stored keys.
    pub(crate) fn reset(&mut self, keys: &dyn KvRead) -> Result<(), KvError> {
        self.replace(Self::from_keys(self.config.clone(), keys)?);
        Ok(())
    }

    /// Records that the replica was removed from its range.
    pub(crate) fn set_removed(&mut self) {
        self.is_removed = true;
    }

    /// Frees the memory of all sessions if the replica was removed. Notifies no connection, so call it only when the
    /// index of the sessions has taken the place of this state.
    pub(crate) fn forget_if_removed(&mut self) {
        if self.is_removed {
            let before = std::mem::replace(self, Self::new(self.config.clone()));
            self.ledger.stats += before.ledger.stats.counts();
        }
    }

    /// Replaces the state of all sessions by one that was loaded from the stored keys.
    pub(crate) fn replace(&mut self, fresh: Self) {
        let before = std::mem::replace(self, fresh);
        self.ledger.leads = before.ledger.leads;
        self.ledger.stats += before.ledger.stats.counts();
        self.woken = true;
        self.tell_difference(&before);
    }

    /// Notifies the connections of this node of all changes that a Raft snapshot brought in place of log entries.
    fn tell_difference(&mut self, before: &Self) {
        let node = self.config.node;
        let is_here = |inbox: &Inbox| matches!(inbox.record.holder, Holder::Attached(run) if run.node == node);
        for inbox in before.inboxes.values().filter(|inbox| is_here(inbox)) {
            // Compare the whole record. Another connection may have the same version if the snapshot comes from a
            // cluster that was joined to this one, or from a recovery without a majority.
            let same = |now: &Inbox| (&now.id, &now.record) == (&inbox.id, &inbox.record);
            if !self.inboxes.get(&inbox.incarnation()).is_some_and(|now| same(now)) {
                self.notices.push(Notice::Fenced(inbox.id.clone(), inbox.version()));
            }
        }
        let queued = self.inboxes.values().filter(|inbox| is_here(inbox) && inbox.queue.messages > 0);
        self.dirty.extend(queued.map(|inbox| inbox.incarnation()));
    }
}
