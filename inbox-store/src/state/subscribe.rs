//! Subscriptions of persistent sessions in the replicated state.

use super::State;
use crate::command::InsertCommand;
use crate::inbox::Inbox;
use crate::ledger::TenantUsage;
use crate::schema::subscription::{self, Due, Stored};
use crate::{corrupt, reply};
use base_kv_api::{ApplyCx, KvError, KvSpace};
use base_types::{SubscriptionFilter, SubscriptionOptions, WallMs};
use bytes::Bytes;
use inbox_api::{SessionVersion, SubscriptionCount};

fn read(key: &[u8], space: &dyn KvSpace) -> Result<Option<Stored>, KvError> {
    space.get(key)?.map(|value| subscription::decode_all(&value)).transpose().map_err(corrupt("read a subscription"))
}

impl State {
    /// Returns the session of a connection that may have ended, unless another one has owned it since.
    fn last_owned(&mut self, version: SessionVersion) -> Option<&mut Inbox> {
        self.inboxes.get_mut(&version.incarnation).map(|inbox| &mut **inbox).filter(|inbox| inbox.version() == version)
    }

    /// Updates the counters after the subscriptions of a session have changed. `before` is their former number.
    fn count_subscriptions(&mut self, version: SessionVersion, before: SubscriptionCount) {
        let Some(inbox) = self.inboxes.get(&version.incarnation) else { return };
        self.ledger.stats.subscriptions -= before;
        self.ledger.stats.subscriptions += inbox.subscriptions;
        let [before, now] = [before.all, inbox.subscriptions.all].map(TenantUsage::of_subscriptions);
        self.ledger.change_usage(&inbox.id.tenant, before, now);
    }

    pub(super) fn subscribe(
        &mut self,
        version: SessionVersion,
        subscriptions: &[(SubscriptionFilter, SubscriptionOptions)],
        marks_due: bool,
        reports_next: bool,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        // Earlier releases, which write the plain form of the command, refuse a connection that has ended.
        let inbox = if reports_next { self.last_owned(version) } else { self.owned(version) };
        let Some(inbox) = inbox else { return Ok(reply::fenced()) };
        let before = inbox.subscriptions;
        let mut existed = Vec::with_capacity(subscriptions.len());
        for (filter, options) in subscriptions {
            let key = subscription::key(version.incarnation, filter);
            let stored = read(&key, space)?;
            let there = stored.is_some();
            let is_due = marks_due && options.gets_retained(filter, there);
            let due = if is_due { Some(None) } else { stored.and_then(|stored| stored.due) };
            space.put(&key, &subscription::encode_with_due(options, &due));
            if !there {
                inbox.subscriptions.add(filter);
            }
            existed.push(there);
        }
        let next_seq = reports_next.then(|| inbox.seqs.next());
        self.count_subscriptions(version, before);
        Ok(reply::subscribed(&existed, next_seq))
    }

    /// Stores which retained messages a subscription still gets, unless it has got all of them or was removed.
    pub(super) fn retained_queued(
        &mut self,
        version: SessionVersion,
        filter: &SubscriptionFilter,
        due: &Due,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        if self.last_owned(version).is_none() {
            return Ok(reply::fenced());
        }
        let key = subscription::key(version.incarnation, filter);
        if let Some(Stored { options, due: Some(_), .. }) = read(&key, space)? {
            space.put(&key, &subscription::encode_with_due(&options, due));
        }
        Ok(reply::done())
    }

    /// Queues retained messages for a subscription, unless it was removed, and stores which ones it still gets.
    pub(super) fn retained_page(
        &mut self,
        cx: &ApplyCx,
        version: SessionVersion,
        (filter, due): (&SubscriptionFilter, &Due),
        is_retry: bool,
        inserts: &[InsertCommand],
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        if self.owned(version).is_none() {
            return Ok(reply::fenced());
        }
        let stored = read(&subscription::key(version.incarnation, filter), space)?;
        if stored.is_none_or(|stored| is_retry && stored.due == *due) {
            return Ok(reply::done());
        }
        for insert in inserts {
            self.insert(cx, insert, space)?;
        }
        self.retained_queued(version, filter, due, space)
    }

    pub(super) fn begin_unsubscribe(
        &mut self,
        version: SessionVersion,
        filters: &[SubscriptionFilter],
        withdrawn_at: Option<WallMs>,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        let Some(inbox) = self.last_owned(version) else { return Ok(reply::fenced()) };
        inbox.note_withdrawal(withdrawn_at, space);
        for filter in filters {
            // A group keeps choosing a member until its route is gone, so refusing its jobs now could lose them.
            let withdrawn_by =
                withdrawn_at.filter(|_| matches!(filter, SubscriptionFilter::Normal(_))).map(|_| version.attach);
            let key = subscription::key(version.incarnation, filter);
            if let Some(stored) = read(&key, space)? {
                space.put(&key, &subscription::encode_unsubscribing(&stored.options, withdrawn_by));
            }
        }
        Ok(reply::done())
    }

    /// Removes subscriptions. A connection that has ended can only complete a removal that it has begun.
    pub(super) fn unsubscribe(
        &mut self,
        version: SessionVersion,
        filters: &[SubscriptionFilter],
        withdrawn_at: Option<WallMs>,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        let mut has_begun = false;
        for filter in filters {
            has_begun |=
                read(&subscription::key(version.incarnation, filter), space)?.is_some_and(|it| it.is_unsubscribing);
        }
        let inbox = if has_begun { self.last_owned(version) } else { self.owned(version) };
        let Some(inbox) = inbox else { return Ok(reply::fenced()) };
        inbox.note_withdrawal(withdrawn_at, space);
        let before = inbox.subscriptions;
        let mut existed = Vec::with_capacity(filters.len());
        for filter in filters {
            let key = subscription::key(version.incarnation, filter);
            let there = space.get(&key)?.is_some();
            if there {
                space.delete(&key);
                inbox.subscriptions.remove(filter);
            }
            existed.push(there);
        }
        self.count_subscriptions(version, before);
        Ok(reply::flags(&existed))
    }
}
