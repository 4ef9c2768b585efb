//! Reads of subscriptions, of the messages that ended sessions have left behind, and the like: from the replica on this
//! node or, without one, by the leader.

use crate::corrupt;
use crate::range::SessionRange;
use crate::remote::follow::ask;
use crate::remote::query::{self, Query};
use crate::schema::{KeyKind, below, incarnation_of, subscription};
use crate::tail::Page;
use base_kv_api::{KvError, Visit};
use base_types::{ClientKey, PacketId, SubscriptionFilter, SubscriptionOptions, WallMs};
use bytes::Bytes;
use inbox_api::{InboxError, LeftBehind, SessionVersion, SubscriptionPage};

/// Maximum number of messages that one read returns from the queue of an ended session.
const LEFT_AT_ONCE: usize = 256;
const LEFT_BYTES: usize = 1 << 20;
/// Size of the pages in which the subscriptions of one session are read. The last page extends into other sessions.
const SUBSCRIPTIONS_AT_ONCE: usize = if cfg!(test) { 2 } else { 32 };

fn unavailable(error: KvError) -> InboxError {
    InboxError::Unavailable { cause: error.to_string() }
}

impl SessionRange {
    pub(crate) async fn subscriptions(&self, after: Option<Bytes>, max: usize) -> Result<SubscriptionPage, InboxError> {
        if self.range.is_remote() {
            let query = Query::Subscriptions { after, max: max as u64 };
            return ask(&*self.range, &query, query::read_subscriptions).await;
        }
        self.read_subscriptions(after, max).map_err(unavailable)
    }

    pub(crate) async fn subscriptions_of(
        &self,
        incarnation: u64,
    ) -> Result<Vec<(SubscriptionFilter, SubscriptionOptions)>, InboxError> {
        let prefix = below(KeyKind::Subscription, incarnation);
        let (mut found, mut after) = (Vec::new(), Some(Bytes::copy_from_slice(&prefix)));
        while after.is_some() {
            let page = self.subscriptions(after, SUBSCRIPTIONS_AT_ONCE).await?;
            let own = page.subscriptions.into_iter().filter(|it| it.1 == incarnation);
            found.extend(own.map(|(_, _, filter, options)| (filter, options)));
            after = page.next.filter(|next| next.starts_with(&prefix));
        }
        Ok(found)
    }

    pub(super) fn read_subscriptions(&self, after: Option<Bytes>, max: usize) -> Result<SubscriptionPage, KvError> {
        let all = KeyKind::Subscription.all();
        let start = after.map_or_else(|| all.start.to_vec(), |after| [&after[..], &[0]].concat());
        let (mut found, mut next, mut failed) = (Vec::new(), None, None);
        self.range.read(&mut |keys| {
            keys.scan(&start..&all.end, &mut |key, value| {
                match subscription::decode_key(key).and_then(|filter| Ok((filter, subscription::decode(value)?))) {
                    Ok((filter, options)) => found.push((incarnation_of(key).unwrap_or(0), filter, options)),
                    Err(error) => failed = Some(error),
                }
                if found.len() >= max {
                    next = Some(Bytes::copy_from_slice(key));
                }
                if failed.is_some() || next.is_some() { Visit::Enough } else { Visit::More }
            })
        })?;
        if let Some(error) = failed {
            return Err(corrupt("read a subscription")(error));
        }
        let state = self.handle.shared.state.lock();
        let named = |(incarnation, filter, options)| Some((state.id(incarnation)?, incarnation, filter, options));
        Ok(SubscriptionPage { subscriptions: found.into_iter().filter_map(named).collect(), next })
    }

    pub(crate) async fn has_subscription(
        &self,
        incarnation: u64,
        filter: &SubscriptionFilter,
    ) -> Result<bool, InboxError> {
        if self.range.is_remote() {
            let query = Query::HasSubscription { incarnation, filter: filter.clone() };
            return ask(&*self.range, &query, query::read_flag).await;
        }
        self.read_subscription(incarnation, filter).map_err(unavailable)
    }

    /// Returns whether a will still waits to be published, as the replica on this node knows it; `None` without a
    /// replica.
    pub(crate) fn has_will(&self, version: SessionVersion) -> Option<bool> {
        (!self.range.is_remote()).then(|| self.handle.shared.state.lock().has_will(version))
    }

    /// Asks the leader whether a will still waits to be published.
    pub(crate) async fn ask_will(&self, version: SessionVersion) -> Result<bool, InboxError> {
        ask(&*self.range, &Query::HasWill { version }, query::read_flag).await
    }

    pub(super) fn read_subscription(&self, incarnation: u64, filter: &SubscriptionFilter) -> Result<bool, KvError> {
        let (key, mut found) = (subscription::key(incarnation, filter), false);
        self.range.read(&mut |keys| {
            found = keys.get(&key)?.is_some();
            Ok(())
        })?;
        Ok(found)
    }

    pub(crate) async fn received_at(
        &self,
        inbox: &ClientKey,
        packet_id: PacketId,
    ) -> Result<Option<WallMs>, InboxError> {
        if self.range.is_remote() {
            let query = Query::Received { inbox: inbox.clone(), packet_id };
            return ask(&*self.range, &query, query::read_time).await;
        }
        Ok(self.know_received(inbox, packet_id))
    }

    pub(super) fn know_received(&self, inbox: &ClientKey, packet_id: PacketId) -> Option<WallMs> {
        self.handle.shared.state.lock().received_at(inbox, packet_id)
    }

    pub(crate) async fn left_behind(&self, incarnation: u64, from_seq: u64) -> Result<LeftBehind, InboxError> {
        if self.range.is_remote() {
            return ask(&*self.range, &Query::Left { incarnation, from_seq }, query::read_left).await;
        }
        // The caller deletes a queue that seems empty. After a move, the replica may not have that queue yet, and
        // the last returned messages may not be visible even on the leader.
        let is_returned = self.handle.shared.state.lock().left(incarnation).is_some_and(|it| it.returned.is_some());
        if !self.leads() || is_returned && from_seq == 0 {
            self.range.linearize().await.map_err(|error| InboxError::Unavailable { cause: error.to_string() })?;
        }
        self.read_left(incarnation, from_seq).map_err(unavailable)
    }

    pub(crate) async fn given_at(&self) -> Result<u64, InboxError> {
        if self.range.is_remote() {
            return ask(&*self.range, &Query::Given, query::read_index).await;
        }
        self.range.linearize().await.map_err(|error| InboxError::Unavailable { cause: error.to_string() })?;
        Ok(self.handle.shared.state.lock().given_at())
    }

    /// Returns whether these sessions have ended, and nothing is left of them from which messages may come.
    pub(crate) async fn are_finished(&self, incarnations: Vec<u64>) -> Result<Vec<bool>, InboxError> {
        if self.range.is_remote() {
            return ask(&*self.range, &Query::Finished { incarnations }, query::read_flags).await;
        }
        Ok(self.know_finished(&incarnations))
    }

    pub(super) fn know_finished(&self, incarnations: &[u64]) -> Vec<bool> {
        // A replica that lags does not know some sessions yet, but it can tell them from ended ones by their numbers.
        let state = self.handle.shared.state.lock();
        incarnations.iter().map(|incarnation| state.is_finished(*incarnation)).collect()
    }

    pub(super) fn read_left(&self, incarnation: u64, from_seq: u64) -> Result<LeftBehind, KvError> {
        let left = self.handle.shared.state.lock().left(incarnation);
        let Some(left) = left else { return Ok(LeftBehind::default()) };
        let mut page = Page::new(LEFT_AT_ONCE, LEFT_BYTES);
        // Read expired entries too, because the caller counts them.
        let seqs = left.first.max(from_seq)..u64::MAX;
        self.queues.read_disk(incarnation, seqs, u64::MAX, WallMs(0), &mut page)?;
        Ok(LeftBehind { entries: page.entries, sent_upto: left.sent_upto, returned_by: left.returned.map(|it| it.by) })
    }
}
