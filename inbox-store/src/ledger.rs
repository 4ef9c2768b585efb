//! Counters of all persistent sessions, and reference counts of the messages that several queues share.

use crate::corrupt;
use crate::schema::body::{self, BodyId};
use base_kv_api::{KvError, KvSpace};
use base_types::{ClientKey, TenantId};
use inbox_api::{DropCause, InboxStats};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// Maximum number of reference counts of shared messages that are kept in memory. All of them are on disk.
const REFS_CACHED: usize = 16 * 1024;

/// Maximum number of entries in `losses`, which counts lost messages for each session and cause. Losses for which there
/// is no room are counted only in the totals.
const LOSSES_MAX: usize = 4096;

/// Subscriptions and queued bytes of the persistent sessions of one tenant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TenantUsage {
    /// Number of subscriptions.
    pub subscriptions: u64,
    /// Size of the queued messages in bytes. A message counts once for each queue that has it.
    pub bytes: u64,
}

impl TenantUsage {
    pub(crate) const NOTHING: Self = Self { subscriptions: 0, bytes: 0 };

    pub(crate) fn of_bytes(bytes: u64) -> Self {
        Self { subscriptions: 0, bytes }
    }

    pub(crate) fn of_subscriptions(subscriptions: u64) -> Self {
        Self { subscriptions, bytes: 0 }
    }
}

/// Counters of all persistent sessions, and reference counts of the messages that their queues share.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    pub(crate) stats: InboxStats,
    /// Usage of each tenant that has any.
    pub(crate) tenants: BTreeMap<TenantId, TenantUsage>,
    /// Whether this node leads the Raft group.
    pub(crate) leads: bool,
    /// Whether this node [counts](base_kv_api::ApplyCx::counts) the events of the command that is being applied.
    pub(crate) counts: bool,
    /// Bytes of memory that queued messages take, for all sessions together.
    pub(crate) cached_bytes: usize,
    /// Number of messages that each session lost, until [`Ledger::take_losses`] takes them.
    losses: HashMap<(Arc<ClientKey>, DropCause), u64>,
    /// Reference counts of the newest shared messages, as they are on disk.
    refs: BTreeMap<BodyId, u64>,
}

impl Ledger {
    pub(crate) fn count(&mut self, count: impl FnOnce(&mut InboxStats)) {
        if self.counts {
            count(&mut self.stats);
        }
    }

    /// Records that something of a tenant that used `before` uses `now`.
    pub(crate) fn change_usage(&mut self, tenant: &TenantId, before: TenantUsage, now: TenantUsage) {
        let all = match self.tenants.get_mut(tenant) {
            Some(all) => all,
            None => self.tenants.entry(tenant.clone()).or_default(),
        };
        all.subscriptions = (all.subscriptions + now.subscriptions).saturating_sub(before.subscriptions);
        all.bytes = (all.bytes + now.bytes).saturating_sub(before.bytes);
        if *all == TenantUsage::NOTHING {
            self.tenants.remove(tenant);
        }
    }

    /// Counts messages that a session lost.
    pub(crate) fn lose(&mut self, inbox: &Arc<ClientKey>, cause: DropCause, count: u64) {
        if count == 0 || !self.counts {
            return;
        }
        match cause {
            DropCause::QueueFullOldest => self.stats.dropped_oldest += count,
            DropCause::QueueFullNewest => self.stats.dropped_newest += count,
            DropCause::QueueFullRejected => self.stats.rejected += count,
            DropCause::Expired => self.stats.expired += count,
        }
        let key = (Arc::clone(inbox), cause);
        if self.losses.len() < LOSSES_MAX || self.losses.contains_key(&key) {
            *self.losses.entry(key).or_default() += count;
        }
    }

    /// Returns how many messages were lost since the last call, by session and cause.
    pub(crate) fn take_losses(&mut self) -> Vec<(ClientKey, DropCause, u64)> {
        let losses = std::mem::take(&mut self.losses);
        losses.into_iter().map(|((inbox, cause), count)| ((*inbox).clone(), cause, count)).collect()
    }

    /// Stores how many queue entries refer to a new shared message.
    pub(crate) fn begin_refs(&mut self, id: BodyId, refs: u64, space: &mut dyn KvSpace) {
        space.put_new(&body::refs_key(id), &body::encode_refs(refs));
        self.remember_refs(id, refs);
    }

    fn remember_refs(&mut self, id: BodyId, refs: u64) {
        self.refs.insert(id, refs);
        if self.refs.len() > REFS_CACHED {
            self.refs.pop_first();
        }
    }

    /// Sets how many queue entries refer to a shared message of `cost` bytes. At 0, the message is deleted.
    fn set_refs(&mut self, id: BodyId, refs: u64, cost: u64, space: &mut dyn KvSpace) {
        if refs == 0 {
            self.refs.remove(&id);
            space.delete(&body::refs_key(id));
            space.delete(&body::key(id));
            space.freed(cost);
            return;
        }
        space.put(&body::refs_key(id), &body::encode_refs(refs));
        self.remember_refs(id, refs);
    }

    /// Returns how many queue entries refer to a shared message.
    fn refs(&self, id: BodyId, space: &dyn KvSpace) -> Result<u64, KvError> {
        Ok(match self.refs.get(&id) {
            Some(&refs) => refs,
            None => match space.get(&body::refs_key(id))? {
                Some(value) => body::decode_refs(value).map_err(corrupt("read a message's reference count"))?,
                None => 0,
            },
        })
    }

    /// Adds a reference to a message that several queues share. Returns whether it is the first one, so that the
    /// message has to be stored.
    pub(crate) fn refer(&mut self, id: BodyId, space: &mut dyn KvSpace) -> Result<bool, KvError> {
        let refs = self.refs(id, space)?;
        self.set_refs(id, refs + 1, 0, space);
        Ok(refs == 0)
    }

    /// Removes `count` references to a message of `cost` bytes that several queues share.
    pub(crate) fn release(
        &mut self,
        id: BodyId,
        count: u64,
        cost: u64,
        space: &mut dyn KvSpace,
    ) -> Result<(), KvError> {
        let refs = self.refs(id, space)?;
        self.set_refs(id, refs.saturating_sub(count), cost, space);
        Ok(())
    }
}
