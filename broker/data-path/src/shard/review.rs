//! Withdraws subscriptions that are no longer authorized. The authorization service is asked again once a minute, also
//! about wills, and the ACL is checked when it changes. Both are checked before a persistent session is resumed.

use super::Shard;
use super::ask::{ask_subscriptions, publishing, subscribing};
use super::connection::Conn;
use crate::delivery::live::SessionRef;
use crate::delivery::routes::SessionRoutes;
use crate::delivery::routing::{Filters, Member, Passing};
use crate::records::counters;
use crate::records::refusals::Reason;
use base_kv_api::RangeId;
use base_types::{ClientKey, QoS, SubscriptionFilter, SubscriptionOptions, TopicName};
use futures_util::{StreamExt, stream};
use inbox_api::{Attached, Commit, Entry, Giver, InboxError, PACKET_IDS, SessionVersion, Surplus, WillFate};
use mqtt_auth::{Action, Answers, Principal, Ruling};
use mqtt_codec::ReasonCode;
use mqtt_session::{Event, SubscribeEntry};
use std::collections::{HashMap, HashSet};
use std::future::ready;
use std::hash::Hash;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout_at};
use tracing::debug;

/// Interval at which the reviews of a shard's connections begin. It equals the default lifetime of a cached response.
const REVIEW_EVERY: Duration = if cfg!(test) { Duration::from_millis(100) } else { Duration::from_secs(60) };

/// Time for which the rulings of a [`Precheck`] are valid. It covers a takeover unless that waits for a Raft leader.
const PRECHECK_LASTS: Duration = Duration::from_secs(10);

/// Maximum number and approximate size of the queued messages that are checked at once.
const PAGE: usize = 256;
const PAGE_BYTES: usize = 256 * 1024;

/// Outcome of the review of a persistent session that a client resumes.
pub(super) enum Review {
    /// All subscriptions are authorized.
    Passed,
    /// A subscription is denied. The client must be disconnected, also if the store has failed to remove the
    /// subscription: its next connection tries again.
    Withdrawn {
        /// Numbers of the removed QoS 2 messages whose packet ids the client may hold.
        abandoned: Vec<u64>,
    },
    /// The service has failed for a subscription without a valid ruling of [`Shard::precheck`]. The takeover has
    /// cancelled the earlier will, so the client must be accepted with its new will, and then disconnected.
    Undecided,
}

/// Rulings of the service about the subscriptions that a session had before its takeover.
pub(super) struct Precheck {
    /// Rulings by filter and QoS, which is all that the service learns about a subscription.
    rulings: HashMap<(String, QoS), Ruling>,
    ends: Instant,
}

impl Precheck {
    async fn ask(client: &Principal, entries: &[SubscribeEntry]) -> Self {
        // A denial deletes the queue, and a cached one may be older than the grant that another node has got.
        if let Some(answers) = client.answers() {
            entries.iter().flat_map(subscribing).for_each(|action| answers.expire_denial(client, &action));
        }
        let rulings = ask_subscriptions(client, entries).await;
        Self { rulings: entries.iter().map(Self::key).zip(rulings).collect(), ends: Instant::now() + PRECHECK_LASTS }
    }

    fn key(entry: &SubscribeEntry) -> (String, QoS) {
        (entry.filter.to_text(), entry.options.qos)
    }

    pub(super) fn has_undecided(&self) -> bool {
        self.rulings.values().any(|ruling| *ruling == Ruling::Undecided)
    }
}

/// Returns a ruling for each subscription. Asks the service only about those for which `precheck` has no valid one.
async fn complete(precheck: Option<Precheck>, client: &Principal, entries: &[SubscribeEntry]) -> Vec<Ruling> {
    let mut known = precheck.filter(|it| Instant::now() < it.ends).map(|it| it.rulings).unwrap_or_default();
    let missed: Vec<_> = entries.iter().filter(|entry| !known.contains_key(&Precheck::key(entry))).cloned().collect();
    known.extend(Precheck::ask(client, &missed).await.rulings);
    entries.iter().map(|entry| known.get(&Precheck::key(entry)).copied().unwrap_or(Ruling::Undecided)).collect()
}

/// The subscriptions of a connection whose options are needed later, by their text: those that a service decides about,
/// and stored ones with No Local or an identifier. Rules of a user can depend on the QoS, which is 1 for the others.
#[derive(Default)]
pub(super) struct Remembered(HashMap<Box<str>, SubscribeEntry>);

impl Remembered {
    pub(super) fn remove(&mut self, filter: &SubscriptionFilter) {
        if !self.0.is_empty() {
            self.0.remove(&*filter.to_text());
        }
    }
}

impl Conn {
    fn has_service(&self) -> bool {
        self.identity.principal.as_ref().is_some_and(|client| client.answers().is_some())
    }

    /// Records the options of a subscription, if they are needed later.
    pub(super) fn remember_options(&mut self, filter: &SubscriptionFilter, options: SubscriptionOptions) {
        // A session that is being resumed has no inbox yet.
        let is_stored = self.attachment.inbox.is_some() && (self.session.has_inbox() || !self.session.is_connected());
        let needs_qos = options.qos != QoS::AtLeastOnce && !self.identity.user.is_empty();
        if self.has_service() || is_stored && (options.no_local || options.identifier.is_some() || needs_qos) {
            let entry = SubscribeEntry { filter: filter.detached(), options };
            self.rare().remembered.0.insert(filter.to_text().into(), entry);
        } else if let Some(rare) = &mut self.rare {
            rare.remembered.remove(filter);
        }
    }

    /// Returns a subscription of a persistent session, with the options that are needed later.
    pub(super) fn subscription(&self, filter: &SubscriptionFilter) -> Option<SubscribeEntry> {
        let text = self.subscriptions.filters.get(&*filter.to_text())?;
        let usual = SubscriptionOptions { qos: QoS::AtLeastOnce, ..SubscriptionOptions::default() };
        let remembered = self.rare.as_ref().and_then(|rare| rare.remembered.0.get(text));
        Some(SubscribeEntry { filter: filter.detached(), options: remembered.map_or(usual, |entry| entry.options) })
    }

    /// Returns the subscription identifiers with which a persistent session gets all messages on a topic. Returns
    /// `None` if it doesn't get all of them, as with a shared subscription. If `is_own`, asks about the messages that
    /// its own client publishes.
    pub(super) fn identifiers_for(&self, topic: &TopicName, is_own: bool) -> Option<Vec<u32>> {
        let mut identifiers: Option<Vec<u32>> = None;
        for text in &self.subscriptions.filters {
            let remembered = self.rare.as_ref().and_then(|rare| rare.remembered.0.get(text));
            let options = remembered.map(|entry| entry.options).unwrap_or_default();
            if let Ok(SubscriptionFilter::Normal(filter)) = SubscriptionFilter::parse(&(**text).into())
                && filter.matches(topic)
                && !(is_own && options.no_local)
            {
                identifiers.get_or_insert_default().extend(options.identifier);
            }
        }
        identifiers
    }

    /// Returns the event that disconnects a client which has lost a subscription. MQTT has no other way to tell it.
    pub(super) fn subscription_is_withdrawn(&mut self) -> Event {
        self.report.refusal = Some(Reason::SubscriptionWithdrawn);
        Event::Disconnect { reason: ReasonCode::NotAuthorized, will: WillFate::Discard }
    }

    /// Returns the events that disconnect a client right after CONNACK, unless its session has passed the review.
    pub(super) fn end_after(&mut self, review: Review) -> Vec<Event> {
        match review {
            Review::Passed => Vec::new(),
            Review::Withdrawn { abandoned } => vec![Event::Abandoned(abandoned), self.subscription_is_withdrawn()],
            Review::Undecided => {
                self.report.refusal = Some(Reason::SubscriptionUndecided);
                vec![Event::Disconnect { reason: ReasonCode::ServerBusy, will: WillFate::Publish }]
            }
        }
    }

    /// Returns the event that disconnects a client which may no longer connect.
    pub(super) fn access_is_withdrawn(&mut self) -> Event {
        self.report.refusal = Some(Reason::RightsChanged);
        Event::Disconnect { reason: ReasonCode::NotAuthorized, will: WillFate::Discard }
    }

    /// Forgets the subscriptions that were refused after the service had allowed them, such as by a quota.
    pub(super) fn forget_refused(&mut self) {
        let filters = &self.subscriptions.filters;
        if let Some(rare) = self.rare.as_mut().filter(|rare| rare.remembered.0.len() > filters.len()) {
            rare.remembered.0.retain(|text, _| filters.contains(text));
        }
    }
}

impl Shard {
    /// Returns whether the ACL has revoked a subscription of a connected client, which must then be disconnected. That
    /// ends a clean session, and [`Self::review_stored`] removes the subscription from a persistent one.
    pub(super) fn has_revoked_subscription(&self, conn: &mut Conn) -> bool {
        let (tenant, me) = (conn.identity.tenant.id.clone(), conn.me);
        let permissions = conn.identity.permissions(&self.node.access);
        let is_revoked = |text: &str| {
            let Ok(filter) = SubscriptionFilter::parse(&text.into()) else { return false };
            let remembered = conn.rare.as_ref().and_then(|rare| rare.remembered.0.get(text)).map(|entry| entry.options);
            let options = remembered.or_else(|| self.node.live_read().options(&tenant, &filter, me));
            permissions.revokes(&filter, options.map_or(QoS::AtLeastOnce, |options| options.qos))
        };
        permissions.has_subscribe_rules() && conn.subscriptions.filters.iter().any(|text| is_revoked(text))
    }

    /// Reviews the connections that have subscriptions or a will about which a service decides.
    pub(super) async fn review_loop(self: Rc<Self>) {
        let has_any = |conn: &Conn| {
            conn.has_service()
                && conn.rare.as_ref().is_some_and(|rare| !rare.remembered.0.is_empty() || rare.will_target.is_some())
        };
        let list = || {
            let conns = self.connections().into_iter().filter(|conn| has_any(&conn.borrow()));
            conns.map(|conn| conn.borrow().me).collect::<Vec<_>>()
        };
        let shard = &self;
        review_regularly(list, |me| async move {
            shard.review(me).await;
            shard.review_will(me).await;
        })
        .await;
    }

    /// Disconnects a client whose will the service denies by now, and discards the will.
    async fn review_will(self: &Rc<Self>, me: SessionRef) {
        let found = self.find(me).and_then(|conn| {
            let conn = conn.borrow();
            let will = conn.rare.as_ref()?.will_target.as_ref().filter(|_| conn.session.is_connected())?;
            Some((conn.identity.principal.clone()?, publishing(&will.to_message())))
        });
        let Some((client, action)) = found else { return };
        if is_now_denied(&client, [action]).await
            && let Some(conn) = self.find(me)
        {
            conn.borrow_mut().report.refusal = Some(Reason::WillDenied);
            self.dispatch_to(&conn, Event::Disconnect { reason: ReasonCode::NotAuthorized, will: WillFate::Discard });
        }
    }

    /// Removes the subscriptions that the service denies, and then disconnects the client. A failure of the service
    /// withdraws nothing.
    async fn review(self: &Rc<Self>, me: SessionRef) {
        let found = self.find(me).and_then(|conn| {
            let conn = conn.borrow();
            let entries: Vec<_> = conn.rare.as_ref()?.remembered.0.values().cloned().collect();
            Some((conn.identity.principal.clone()?, entries))
        });
        let Some((client, entries)) = found else { return };
        let client = &client;
        let reviews = stream::iter(entries).map(|entry: SubscribeEntry| async move {
            is_now_denied(client, subscribing(&entry)).await && self.withdraw(me, entry.filter).await
        });
        let has_withdrawn =
            reviews.buffer_unordered(Answers::REVIEWS_MAX).fold(false, |any, it| ready(any || it)).await;
        if has_withdrawn && let Some(conn) = self.find(me) {
            let event = conn.borrow_mut().subscription_is_withdrawn();
            self.dispatch_to(&conn, event);
        }
    }

    /// Removes a subscription, and returns whether the client still had it. That of a persistent session stays until
    /// [`Self::review_stored`] removes it together with its messages, which can arrive at any moment.
    async fn withdraw(self: &Rc<Self>, me: SessionRef, filter: SubscriptionFilter) -> bool {
        let (answer, removed) = oneshot::channel();
        {
            let Some(conn) = self.find(me) else { return false };
            let (mut conn, text) = (conn.borrow_mut(), filter.to_text());
            if !conn.session.is_connected() || !conn.subscriptions.filters.contains(&*text) {
                return false;
            }
            if conn.session.has_inbox() {
                return true;
            }
            if let Some(client) = conn.identity.claimed() {
                self.count_withdrawn(&client, &text);
            }
            self.change_subscription(&mut conn, filter, None, answer);
        }
        drop(removed.await);
        true
    }

    fn count_withdrawn(&self, client: &ClientKey, filter: &str) {
        self.node.metrics.node().denied.inc(counters::SUBSCRIBE);
        self.node.events.denied.add(client, counters::SUBSCRIBE, 1, filter);
    }

    /// Asks the service about the subscriptions of the session that a client wants to resume. This precedes the
    /// takeover, which ends the older connection and cancels its will. It may miss subscriptions, which are left to
    /// [`Self::review_stored`].
    pub(super) async fn precheck(&self, client: &Principal, id: &ClientKey) -> Option<Precheck> {
        let (node, deadline) = (&self.node, Instant::now() + self.node.confirmation.timeout());
        drop(timeout_at(deadline, Box::pin(node.inbox.linearize_range(node.inbox.number_of(id)))).await);
        let incarnation = node.inbox.incarnation(id)?;
        if !node.inbox.is_persistent(id) || self.is_stranger(client, id) || node.is_revived(id, incarnation) {
            return None;
        }
        let stored = timeout_at(deadline, node.inbox.subscriptions_of(id, incarnation)).await;
        let Ok(Ok(mut stored)) = stored else { return None };
        // The ACL removes these subscriptions whatever the service responds.
        let permissions = node.access.permissions(client);
        stored.retain(|(filter, options)| !permissions.revokes(filter, options.qos));
        let entries: Vec<_> = stored.into_iter().map(|(filter, options)| SubscribeEntry { filter, options }).collect();
        Some(Precheck::ask(client, &entries).await)
    }

    /// Reviews a persistent session before CONNACK, because a device may leave again before the service responds.
    /// Removes the denied subscriptions with their queued messages.
    pub(super) async fn review_stored(
        &self,
        me: SessionRef,
        client: &Principal,
        id: &ClientKey,
        lineage: Option<RangeId>,
        session: &mut Attached,
        precheck: Option<Precheck>,
    ) -> Review {
        let Some(version) = session.version else { return Review::Passed };
        let entry =
            |(filter, options): &(SubscriptionFilter, _)| SubscribeEntry { filter: filter.clone(), options: *options };
        let entries: Vec<_> = session.subscriptions.iter().map(entry).collect();
        let rulings = if client.answers().is_some() { complete(precheck, client, &entries).await } else { Vec::new() };
        let mut permissions = self.node.access.permissions(client);
        if entries.iter().any(|entry| permissions.revokes(&entry.filter, entry.options.qos)) {
            // Stale rules must not remove a subscription.
            if self.node.confirm_routes().await.is_err() || !self.node.refresh_access() {
                (session.subscriptions, session.retained_due) = Default::default();
                return Review::Withdrawn { abandoned: Vec::new() };
            }
            permissions = self.node.access.permissions(client);
        }
        let (mut denied, mut kept, mut denies_qos_2) = (Vec::new(), Vec::new(), false);
        for (index, SubscribeEntry { filter, options }) in entries.into_iter().enumerate() {
            let is_denied = rulings.get(index) == Some(&Ruling::Denied) || permissions.revokes(&filter, options.qos);
            denies_qos_2 |= is_denied && options.qos == QoS::ExactlyOnce;
            if is_denied { denied.push(filter) } else { kept.push((filter, options)) }
        }
        if denied.is_empty() && !rulings.contains(&Ruling::Undecided) {
            return Review::Passed;
        }
        // This connection sends nothing, so it resumes no retained messages and no streams.
        (session.subscriptions, session.retained_due) = Default::default();
        if denied.is_empty() {
            return Review::Undecided;
        }
        let mut abandoned = Vec::new();
        // Only a client that is still there can free packet ids, so the removal waits for its next connection.
        if denies_qos_2 && session.first_seq < session.sent_upto && self.has_left(me).await {
            return Review::Withdrawn { abandoned };
        }
        denied.iter().for_each(|filter| self.count_withdrawn(id, &filter.to_text()));
        let withdrawal = Withdrawal { shard: self, id, version, lineage, session, denied, kept };
        if let Err(error) = withdrawal.perform(&mut abandoned).await {
            debug!(client = %id.client, %error, "the denied subscriptions of this client could not be removed yet");
        }
        Review::Withdrawn { abandoned }
    }

    /// Returns whether a client has closed its connection while it waited for CONNACK.
    async fn has_left(&self, me: SessionRef) -> bool {
        // `take_session` still borrows the connection if nothing has had to wait so far.
        tokio::task::yield_now().await;
        self.find(me).is_none_or(|conn| !conn.borrow().is_open() || conn.borrow().is_closed_by_client())
    }
}

/// Reviews all items of a list at a fixed interval, enough of them at once to use all requests that reviews may have.
/// A round that takes longer than the interval delays the next one.
async fn review_regularly<T: Eq + Hash, F: Future<Output = ()>>(list: impl Fn() -> Vec<T>, review: impl Fn(T) -> F) {
    let mut rounds = interval_at(Instant::now() + REVIEW_EVERY, REVIEW_EVERY);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        rounds.tick().await;
        // A set has a new order in each round. Requests that time out suspend the service, and in a fixed order that
        // would always fail the same clients.
        let shuffled: HashSet<T> = list().into_iter().collect();
        stream::iter(shuffled).for_each_concurrent(Answers::REVIEWS_MAX, &review).await;
    }
}

/// Returns whether the service denies one of the actions that it had allowed a connected client.
async fn is_now_denied(client: &Principal, actions: impl IntoIterator<Item = Action>) -> bool {
    let Some(answers) = client.answers() else { return false };
    // Cached responses never make this task wait.
    tokio::task::coop::consume_budget().await;
    for action in actions {
        if answers.review(client, &action).await == Ruling::Denied {
            return true;
        }
    }
    false
}

/// Removal of subscriptions from a persistent session that no client is reading.
struct Withdrawal<'a> {
    shard: &'a Shard,
    id: &'a ClientKey,
    version: SessionVersion,
    lineage: Option<RangeId>,
    session: &'a Attached,
    denied: Vec<SubscriptionFilter>,
    kept: Vec<(SubscriptionFilter, SubscriptionOptions)>,
}

impl Withdrawal<'_> {
    /// Removes the subscriptions, and their messages. Adds to `abandoned` as [`Self::drop_messages`] does.
    async fn perform(&self, abandoned: &mut Vec<u64>) -> Result<(), InboxError> {
        let Self { shard: Shard { node, .. }, id, version, lineage, session, .. } = *self;
        let mut checked = session.first_seq;
        // The subscriptions stay until their messages are gone, so that the next review finds them after a failure.
        let drop_messages = Box::pin(async { self.drop_messages(checked, abandoned).await.map(|next| checked = next) });
        let routes = SessionRoutes { node, id, version, lineage };
        routes.withdraw_after(&self.denied, drop_messages).await.map_err(|error| error.cause)?;
        // A restore or a late insert may have added messages for them meanwhile.
        self.drop_messages(checked, abandoned).await.map(drop)
    }

    /// Removes the queued messages that only denied subscriptions match. That includes those below `sent_upto`, which
    /// may never have been sent. Another member gets those of a shared subscription, also if they stay. Adds a message
    /// to `abandoned` once its removal is committed, if the client may hold its packet id. Begins at the number `from`,
    /// and returns the number at which to continue.
    async fn drop_messages(&self, mut from: u64, abandoned: &mut Vec<u64>) -> Result<u64, InboxError> {
        let Self { shard, id, version, session, denied, .. } = self;
        let node = &shard.node;
        let member = Member::new((*id).clone(), Giver::Connected(*version), Filters::new(denied.iter().cloned()));
        // A connection has not sent a message that it has begun to pass on.
        let sent_upto =
            |entry: &Entry| if session.leaving.binary_search(&entry.seq).is_ok() { 0 } else { session.sent_upto };
        // From this number on, packet ids repeat those of earlier messages, which may stay in the queue.
        let repeats = session.first_seq + PACKET_IDS;
        // No connection has sent a QoS 2 message whose packet id is not freed yet.
        let unsent = if session.unfreed.is_empty() { repeats } else { repeats.min(session.unfreed.start) };
        let may_be_held =
            |entry: &Entry| entry.qos == QoS::ExactlyOnce && entry.may_be_sent(sent_upto(entry).min(unsent));
        loop {
            let mut entries = node.inbox.fetch(id, *version, from, PAGE, PAGE_BYTES).await?;
            let Some(last) = entries.last() else { return Ok(from) };
            from = last.seq + 1;
            entries.retain(|entry| any_matches(denied, &entry.message.topic));
            node.inbox.trim(id, *version, &self.extract_trimmed(&mut entries)).await?;
            let (passings, lost): (Vec<_>, Vec<u64>) =
                entries.iter().map(|entry| member.pass_on_withdrawn(node, entry, sent_upto(entry))).unzip();
            let settled = Passing::settle_all(node, passings).await;
            // These messages go to no other member, so none of them has failed.
            let held: Vec<u64> = entries.iter().filter(|entry| may_be_held(entry)).map(|entry| entry.seq).collect();
            let mut removal = Commit { done: settled.done, ..Commit::default() };
            for &seq in &held {
                removal.abandon(seq);
            }
            node.inbox.commit(id, *version, removal).await?;
            abandoned.extend(held);
            shard.count_dropped(counters::NOT_AUTHORIZED, settled.lost + lost.iter().sum::<u64>());
            settled.result?;
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Takes those messages from the list that a remaining subscription keeps, or that the store can return to their
    /// shared subscriptions. That needs no other range, unlike a handover. Returns the ones with a surplus.
    fn extract_trimmed(&self, entries: &mut Vec<Entry>) -> Vec<(u64, Surplus)> {
        let (mut trimmed, may_return) = (Vec::new(), self.shard.node.inbox.records_groups());
        entries.retain(|entry| {
            let mut surplus = Surplus::whole(&entry.subscription_identifiers, &entry.groups);
            for (filter, options) in self.kept.iter().filter(|(filter, _)| entry.groups.fits(filter, &entry.message)) {
                surplus.subtract(filter, *options);
            }
            // A QoS 2 message that may have been sent keeps its QoS, and goes to no other client [MQTT-4.8.2-5].
            let is_fixed = entry.qos == QoS::ExactlyOnce && entry.may_be_sent(self.session.sent_upto)
                || self.session.leaving.binary_search(&entry.seq).is_ok();
            if surplus.is_all(entry.qos) {
                if is_fixed || !may_return || entry.groups.is_empty() {
                    return true;
                }
                surplus.groups = entry.groups.clone();
            }
            if !is_fixed && !surplus.is_nothing(entry.qos) {
                trimmed.push((entry.seq, surplus));
            }
            false
        });
        trimmed
    }
}

fn any_matches(filters: &[SubscriptionFilter], topic: &TopicName) -> bool {
    filters.iter().filter(|filter| filter.stream().is_none()).any(|filter| filter.topic_filter().matches(topic))
}

#[cfg(test)]
mod tests {
    use super::{PAGE, PRECHECK_LASTS, Precheck, complete, review_regularly};
    use crate::records::counters;
    use crate::shard::detach_test::with_will;
    use crate::testing::{Cluster, Device, Fate, Member, clean, persistent, publish, until};
    use async_trait::async_trait;
    use base_kv_api::RangeId;
    use base_types::{ClientId, ClientKey, QoS, SubscriptionFilter, SubscriptionOptions, TenantId, WallMs};
    use inbox_api::{Detach, WillFate};
    use mqtt_auth::{
        Access, AccessConfig, Action, Answer, Answers, Ask, ClusterRules, ConnectInfo, Grant, Principal, Provider,
        ProviderError, Rights, Ruling, UserName, Verdict,
    };
    use mqtt_codec::{Connect, Packet, ReasonCode, Version};
    use mqtt_session::SubscribeEntry;
    use parking_lot::Mutex;
    use retain_store::RetainConfig;
    use std::cell::RefCell;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
    use std::time::Duration;
    use tokio::time::{Instant, timeout};

    /// Service that allows everything, until it is told to deny subscriptions to `secret`, or a will.
    #[derive(Default)]
    struct Policy {
        denies: AtomicBool,
        denies_will: AtomicBool,
        is_slow: AtomicBool,
        /// Whether denials may be cached. Other responses never are.
        has_lasting_denials: AtomicBool,
        /// Whether the service fails instead of allowing an action.
        fails: AtomicBool,
        failures: AtomicUsize,
        requests: AtomicUsize,
        /// Whether responses wait.
        is_held: AtomicBool,
        /// Policy that [`Uncached`] applies to the next login instead of this one.
        next: Mutex<Option<Arc<Self>>>,
    }

    struct Service(Arc<Policy>);

    #[async_trait]
    impl Ask for Service {
        async fn ask(&self, _: &TenantId, _: Option<&UserName>, action: &Action) -> Result<Verdict, ProviderError> {
            self.0.requests.fetch_add(1, Ordering::Relaxed);
            until("the response is released", || !self.0.is_held.load(Ordering::Relaxed)).await;
            let is_secret = matches!(action, Action::Subscribe { filter, .. } if filter.ends_with("secret"));
            let is_will = matches!(action, Action::Publish { topic, .. } if topic.as_str().ends_with("state"));
            let allow = !(is_secret && self.0.denies.load(Ordering::Relaxed)
                || is_will && self.0.denies_will.load(Ordering::Relaxed));
            if allow && self.0.fails.load(Ordering::Relaxed) {
                self.0.failures.fetch_add(1, Ordering::Relaxed);
                return Err("no response".into());
            }
            if self.0.is_slow.load(Ordering::Relaxed) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            let lasts = !allow && self.0.has_lasting_denials.load(Ordering::Relaxed);
            Ok(Verdict { allow, valid_for: (!lasts).then_some(Duration::ZERO) })
        }
    }

    /// Provider whose clients find no cached responses, as if each of them connected to another node.
    struct Uncached(Arc<Policy>);

    #[async_trait]
    impl Provider for Uncached {
        async fn login(&self, _: &ConnectInfo) -> Answer {
            let policy = self.0.next.lock().take().unwrap_or_else(|| Arc::clone(&self.0));
            let answers = Arc::new(Answers::new(Service(policy)));
            Answer::Accept(Grant { rights: Rights::Ask(answers), ..Grant::to(UserName::new("user").unwrap()) })
        }
    }

    async fn start() -> (Cluster, Arc<Policy>) {
        let policy = Arc::new(Policy::default());
        (Cluster::start_asking(Service(Arc::clone(&policy))).await, policy)
    }

    async fn start_uncached(size: u64) -> (Cluster, Arc<Policy>) {
        let policy = Arc::new(Policy::default());
        let provider = Arc::new(Uncached(Arc::clone(&policy)));
        let access = Access::open(AccessConfig::default()).unwrap().with_providers([provider as _]);
        (Cluster::start_with(size, RetainConfig::default(), access).await, policy)
    }

    fn key(id: &'static str) -> ClientKey {
        ClientKey { tenant: TenantId::default(), client: ClientId::new(id).unwrap() }
    }

    async fn assert_unavailable(cluster: &Cluster, node: usize, connect: Connect) {
        let mut device = Device::begin(cluster.members[node].at, connect).await;
        let Some(Packet::ConnAck(ack)) = device.read().await else { panic!("no CONNACK") };
        assert_eq!(ack.reason_code, ReasonCode::ServerUnavailable);
        assert_eq!(device.read().await, None);
    }

    /// Leaves a persistent session behind that subscribes to these filters.
    async fn subscribe_and_leave(cluster: &Cluster, id: &'static str, filters: &[&'static str]) {
        let mut device = cluster.connect(0, persistent(Version::V5, id)).await;
        device.subscribe_all(filters.iter().copied(), QoS::AtLeastOnce).await;
        device.send(Packet::Disconnect(Default::default())).await;
        device.closed().await;
        until("the session is released", || cluster.members[0].node.inbox.holder(&key(id)).is_none()).await;
    }

    async fn publish_all(cluster: &Cluster, topics: &[&'static str]) {
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        for topic in topics {
            publisher.publish(publish(topic, topic, QoS::AtLeastOnce, 1)).await;
        }
    }

    #[tokio::test]
    async fn a_device_that_leaves_before_the_service_responds_loses_the_subscription_and_its_messages() {
        let (cluster, policy) = start().await;
        subscribe_and_leave(&cluster, "device", &["secret", "open"]).await;
        policy.denies.store(true, Ordering::Relaxed);
        publish_all(&cluster, &["secret", "open"]).await;
        policy.is_slow.store(true, Ordering::Relaxed);
        let mut device = Device::begin(cluster.members[0].at, persistent(Version::V5, "device")).await;
        device.send(Packet::Disconnect(Default::default())).await;
        device.closed().await;
        let node = &cluster.members[0].node;
        assert_eq!((node.inbox.stats().subscriptions.all, node.dist.route_count()), (1, 1));
        assert_eq!(node.metrics.node().dropped.get(counters::NOT_AUTHORIZED), 1);
        assert_eq!(cluster.connect(0, persistent(Version::V5, "device")).await.payload().await, "open");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_message_that_arrives_after_the_withdrawal_of_its_subscription_is_not_queued() {
        for filter in ["secret", "$share/group/secret"] {
            let (cluster, policy) = start().await;
            let inboxes = &cluster.members[0].to_inboxes;
            subscribe_and_leave(&cluster, "device", &[filter, "open"]).await;
            let mut publisher = cluster.connect(0, clean(Version::V5, "writer")).await;
            inboxes.doom("in flight", Fate::Late);
            publisher.send(Packet::Publish(publish("secret", "in flight", QoS::AtLeastOnce, 1))).await;
            until("the message is routed", || inboxes.has_come()).await;
            subscribe_and_leave(&cluster, "other", &[filter]).await;
            policy.denies.store(true, Ordering::Relaxed);
            cluster.connect(0, persistent(Version::V5, "device")).await.closed().await;
            policy.denies.store(false, Ordering::Relaxed);
            inboxes.release().await;
            assert!(matches!(publisher.answer().await, Some(Packet::PubAck(_))));
            until("no message is returned", || cluster.members[0].node.inbox.stats().ended == 0).await;
            publish_all(&cluster, &["open", "secret"]).await;
            assert_eq!(cluster.connect(0, persistent(Version::V5, "device")).await.payload().await, "open");
            let first = cluster.connect(0, persistent(Version::V5, "other")).await.payload().await;
            assert_eq!(first, if filter == "secret" { "secret" } else { "in flight" });
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_withdrawal_during_an_upgrade_passes_no_job_to_its_own_session() {
        let (cluster, policy) = start().await;
        cluster.members[0].to_inboxes.is_mixed.store(true, Ordering::Relaxed);
        subscribe_and_leave(&cluster, "device", &["$share/group/secret"]).await;
        subscribe_and_leave(&cluster, "other", &["$share/group/secret"]).await;
        publish_all(&cluster, &["secret", "secret"]).await;
        policy.denies.store(true, Ordering::Relaxed);
        cluster.connect(0, persistent(Version::V5, "device")).await.closed().await;
        let queued = |id| cluster.members[0].node.inbox.view(&key(id), 0, 0).unwrap().unwrap().summary.messages;
        assert_eq!(["device", "other"].map(queued), [0, 2]);
    }

    #[tokio::test]
    async fn a_remaining_shared_subscription_gets_queued_qos_0_messages_after_a_withdrawal() {
        let (cluster, policy) = start().await;
        subscribe_and_leave(&cluster, "device", &["secret", "$share/group/jobs"]).await;
        policy.denies.store(true, Ordering::Relaxed);
        cluster.connect(0, persistent(Version::V5, "device")).await.closed().await;
        let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        let retained = mqtt_codec::Publish { retain: true, ..publish("jobs", "retained", QoS::AtMostOnce, 0) };
        publisher.send(Packet::Publish(retained)).await;
        publisher.publish(publish("jobs", "next", QoS::AtLeastOnce, 1)).await;
        assert_eq!(device.payload().await, "retained");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_withdrawal_refuses_messages_from_its_first_step_until_another_connection_takes_over() {
        let (cluster, policy) = start_uncached(2).await;
        let (member, late) = (&cluster.members[0], &cluster.members[1].to_inboxes);
        subscribe_and_leave(&cluster, "device", &["secret"]).await;
        let mut publisher = cluster.connect(1, clean(Version::V5, "writer")).await;
        late.doom("in flight", Fate::Late);
        publisher.send(Packet::Publish(publish("secret", "in flight", QoS::AtLeastOnce, 1))).await;
        until("the message is routed", || late.has_come()).await;
        policy.denies.store(true, Ordering::Relaxed);
        member.to_routes.doom("secret", Fate::Unheard);
        let _denied = Device::begin(member.at, persistent(Version::V5, "device")).await;
        until("the withdrawal has begun", || member.to_routes.has_come()).await;
        late.release().await;
        policy.denies.store(false, Ordering::Relaxed);
        let mut device = cluster.connect(1, persistent(Version::V5, "device")).await;
        publish_all(&cluster, &["secret"]).await;
        assert_eq!(device.payload().await, "secret");
    }

    #[tokio::test]
    async fn a_shared_subscription_keeps_only_its_own_messages_if_an_overlapping_one_is_withdrawn() {
        let (cluster, policy) = start().await;
        subscribe_and_leave(&cluster, "device", &["secret", "$share/group/#"]).await;
        subscribe_and_leave(&cluster, "other", &["$share/group/#"]).await;
        publish_all(&cluster, &["secret", "secret"]).await;
        let queued = || cluster.members[0].node.inbox.view(&key("device"), 0, 0).unwrap().unwrap().summary.messages;
        assert_eq!(queued(), 2);
        policy.denies.store(true, Ordering::Relaxed);
        cluster.connect(0, persistent(Version::V5, "device")).await.closed().await;
        assert_eq!(queued(), 1);
    }

    #[tokio::test]
    async fn another_member_gets_the_queued_messages_of_a_withdrawn_shared_subscription() {
        let (cluster, policy) = start().await;
        subscribe_and_leave(&cluster, "device", &["$share/group/secret"]).await;
        publish_all(&cluster, &["secret"]).await;
        subscribe_and_leave(&cluster, "other", &["$share/group/secret"]).await;
        policy.denies.store(true, Ordering::Relaxed);
        let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
        assert!(
            matches!(device.answer().await, Some(Packet::Disconnect(end)) if end.reason_code == ReasonCode::NotAuthorized)
        );
        assert_eq!(device.next_message().await, None);
        policy.denies.store(false, Ordering::Relaxed);
        assert_eq!(cluster.connect(0, persistent(Version::V5, "other")).await.payload().await, "secret");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_withdrawn_member_that_keeps_a_job_for_another_subscription_returns_it_to_the_group() {
        for kept in ["#", "$share/second/#"] {
            let (cluster, policy) = start().await;
            let Member { node, to_inboxes, .. } = &cluster.members[0];
            subscribe_and_leave(&cluster, "device", &["$share/group/secret", kept]).await;
            let mut publisher = cluster.connect(0, clean(Version::V5, "writer")).await;
            publisher.publish(publish("secret", "queued", QoS::AtLeastOnce, 1)).await;
            to_inboxes.doom("in flight", Fate::Late);
            publisher.send(Packet::Publish(publish("secret", "in flight", QoS::AtLeastOnce, 2))).await;
            until("the message is routed", || to_inboxes.has_come()).await;
            subscribe_and_leave(&cluster, "other", &["$share/group/secret"]).await;
            policy.denies.store(true, Ordering::Relaxed);
            cluster.connect(0, persistent(Version::V5, "device")).await.closed().await;
            to_inboxes.release().await;
            assert!(matches!(publisher.answer().await, Some(Packet::PubAck(_))));
            until("the jobs are passed on", || node.inbox.stats().ended == 0).await;
            let queued = |id| node.inbox.view(&key(id), 0, 0).unwrap().unwrap().summary.messages;
            assert_eq!(["device", "other"].map(queued), [2, 2], "{kept}");

            // The end of the session doesn't give them to the group again.
            cluster.connect(0, clean(Version::V5, "device")).await;
            until("the session is removed", || node.inbox.stats().ended == 0).await;
            assert_eq!(queued("other"), 2, "{kept}");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_message_that_stays_after_a_withdrawal_is_delivered_as_the_remaining_subscription_asks() {
        let cases =
            ["secret", "$share/group/secret"].map(|denied| [(denied, QoS::AtMostOnce), (denied, QoS::AtLeastOnce)]);
        for (denied, qos) in cases.into_iter().flatten() {
            let (cluster, policy) = start().await;
            let inboxes = &cluster.members[0].to_inboxes;
            let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
            device.subscribe_with_identifier(denied, QoS::ExactlyOnce, 7).await;
            device.subscribe_with_identifier("+", qos, 9).await;
            device.subscribe("end/end", QoS::AtLeastOnce).await;
            drop(device);
            subscribe_and_leave(&cluster, "device", &["other"]).await;
            let mut publisher = cluster.connect(0, clean(Version::V5, "writer")).await;
            publisher.publish(publish("secret", "queued", QoS::ExactlyOnce, 1)).await;
            inboxes.doom("in flight", Fate::Late);
            publisher.send(Packet::Publish(publish("secret", "in flight", QoS::ExactlyOnce, 2))).await;
            until("the message is routed", || inboxes.has_come()).await;
            policy.denies.store(true, Ordering::Relaxed);
            cluster.connect(0, persistent(Version::V5, "device")).await.closed().await;
            inboxes.release().await;
            publisher.answer().await;
            publish_all(&cluster, &["end/end"]).await;
            let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
            for _ in 0..2 * u8::from(qos) {
                let message = device.next_message().await.unwrap();
                assert_eq!((message.qos, &message.subscription_identifiers[..]), (qos, &[9][..]));
            }
            assert_eq!(device.payload().await, "end/end", "{denied}");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_withdrawal_does_not_wait_for_the_next_member() {
        let (cluster, policy) = start().await;
        let inboxes = &cluster.members[0].to_inboxes;
        subscribe_and_leave(&cluster, "device", &["$share/group/secret", "open"]).await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "writer")).await;
        publisher.publish(publish("secret", "the job", QoS::AtLeastOnce, 1)).await;
        publish_all(&cluster, &["open"]).await;
        subscribe_and_leave(&cluster, "other", &["$share/group/secret"]).await;
        inboxes.doom("the job", Fate::Late);
        policy.denies.store(true, Ordering::Relaxed);
        cluster.connect(0, persistent(Version::V5, "device")).await.closed().await;
        assert_eq!(cluster.connect(0, persistent(Version::V5, "device")).await.payload().await, "open");
        policy.denies.store(false, Ordering::Relaxed);
        until("the next member is chosen", || inboxes.has_come()).await;
        inboxes.release().await;
        assert_eq!(cluster.connect(0, persistent(Version::V5, "other")).await.payload().await, "the job");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn returned_jobs_keep_their_order_although_the_first_ones_are_slow() {
        let (cluster, policy) = start().await;
        let Member { node, to_inboxes, .. } = &cluster.members[0];
        subscribe_and_leave(&cluster, "device", &["$oshare/group/secret"]).await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "writer")).await;
        for job in std::iter::repeat_n("early job", PAGE).chain(["late job"]) {
            publisher.publish(publish("secret", job, QoS::AtLeastOnce, 1)).await;
        }
        subscribe_and_leave(&cluster, "other", &["$oshare/group/secret"]).await;
        to_inboxes.doom("early job", Fate::Late);
        policy.denies.store(true, Ordering::Relaxed);
        cluster.connect(0, persistent(Version::V5, "device")).await.closed().await;
        until("the first job is on its way", || to_inboxes.has_come()).await;
        // The cleanup of a later session proves that the cleanup has not waited for the first job.
        subscribe_and_leave(&cluster, "witness", &["open"]).await;
        cluster.connect(0, clean(Version::V5, "witness")).await;
        until("the later session is cleaned up", || node.dist.route_count() == 1 && node.inbox.stats().ended <= 2)
            .await;
        let queued = || node.inbox.view(&key("other"), 0, 2 * PAGE).unwrap().unwrap().entries;
        assert!(queued().iter().all(|entry| entry.message.payload == "early job"));
        to_inboxes.release().await;
        until("all jobs have arrived", || queued().len() == PAGE + 1).await;
        assert_eq!(queued()[PAGE].message.payload, "late job");
    }

    /// Leaves a session as the crash of its node does. Its queue has three messages on `secret`, and one on `open`.
    /// Only the first was sent, but the second is below `sent_upto` too.
    async fn queue_and_crash(cluster: &Cluster, filter: &'static str, qos: QoS) {
        let (node, id) = (&cluster.members[0].node, key("device"));
        let mut connect = persistent(Version::V5, "device");
        connect.properties.receive_maximum = Some(std::num::NonZeroU16::MIN);
        // The limit for a member with QoS 2 depends on how many messages its first read finds.
        cluster.connect(0, connect.clone()).await.subscribe_all([filter, "open"], qos).await;
        until("the connection has ended", || node.registry.find(&id).is_none()).await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        let messages = [("secret", "sent"), ("secret", "reserved"), ("secret", "unsent"), ("open", "open")];
        for ((topic, payload), packet_id) in messages.into_iter().zip(1..) {
            publisher.publish(publish(topic, payload, qos, packet_id)).await;
        }
        let mut device = cluster.connect(0, connect).await;
        assert_eq!(device.unacknowledged().await.payload, "sent");
        // The connection can't lower `sent_upto` after this.
        let version = node.inbox.ownership(&id).unwrap().version;
        let detach = Detach { inbox: id.clone(), version, expiry_secs: None, will: WillFate::Discard };
        node.inbox.detach(detach).await.unwrap();
        drop(device);
        until("the connection has ended", || node.registry.find(&id).is_none()).await;
        assert_eq!(node.inbox.view(&id, 0, 0).unwrap().unwrap().sent_upto, 3);
    }

    /// Resumes a session with a denied subscription, and returns the packet ids of the PUBRELs before the DISCONNECT.
    async fn resume_denied(cluster: &Cluster) -> Vec<u16> {
        let (mut device, mut freed) = (cluster.connect(0, persistent(Version::V5, "device")).await, Vec::new());
        loop {
            match device.read().await {
                Some(Packet::PubRel(release)) => freed.push(release.packet_id.get()),
                Some(Packet::Disconnect(end)) if end.reason_code == ReasonCode::NotAuthorized => return freed,
                other => panic!("expected PUBREL or DISCONNECT, got {other:?}"),
            }
        }
    }

    #[tokio::test]
    async fn a_subscription_that_is_withdrawn_after_a_crash_leaves_no_message_and_no_packet_id() {
        for (qos, freed) in [(QoS::AtLeastOnce, vec![]), (QoS::ExactlyOnce, vec![1, 2])] {
            let (cluster, policy) = start().await;
            queue_and_crash(&cluster, "secret", qos).await;
            policy.denies.store(true, Ordering::Relaxed);
            assert_eq!(resume_denied(&cluster).await, freed);
            assert_eq!(cluster.members[0].node.metrics.node().dropped.get(counters::NOT_AUTHORIZED), 3);
            assert_eq!(cluster.connect(0, persistent(Version::V5, "device")).await.payload().await, "open");
        }
    }

    #[tokio::test]
    async fn the_review_of_a_session_whose_recovery_is_undone_meanwhile_removes_no_route() {
        let (cluster, policy) = start_uncached(1).await;
        let (member, original) = (&cluster.members[0], RangeId { id: 0, lineage: 1, epoch: 1 });
        let node = &member.node;
        subscribe_and_leave(&cluster, "device", &["secret", "open"]).await;
        policy.denies.store(true, Ordering::Relaxed);
        *member.to_inboxes.id.lock() = Some(original.recovered(node.clock.wall(), 0, 1));
        member.to_inboxes.doom("device", Fate::Late);
        let mut device = Device::begin(member.at, persistent(Version::V5, "device")).await;
        until("the client waits for its session", || member.to_inboxes.has_come()).await;
        *member.to_inboxes.id.lock() = Some(original);
        member.to_inboxes.release().await;
        device.closed().await;
        assert_eq!(node.metrics.node().denied.get(counters::SUBSCRIBE), 1);
        assert_eq!((node.inbox.stats().subscriptions.all, node.dist.route_count()), (2, 2));

        resume_denied(&cluster).await;
        assert_eq!((node.inbox.stats().subscriptions.all, node.dist.route_count()), (1, 1));
    }

    #[tokio::test]
    async fn a_withdrawn_member_passes_on_no_qos_2_message_that_it_may_have_received() {
        for (qos, first, dropped) in [(QoS::AtLeastOnce, "sent", 0), (QoS::ExactlyOnce, "unsent", 2)] {
            let (cluster, policy) = start().await;
            queue_and_crash(&cluster, "$share/group/secret", qos).await;
            subscribe_and_leave(&cluster, "other", &["$share/group/secret"]).await;
            policy.denies.store(true, Ordering::Relaxed);
            resume_denied(&cluster).await;
            assert_eq!(cluster.members[0].node.metrics.node().dropped.get(counters::NOT_AUTHORIZED), dropped);
            policy.denies.store(false, Ordering::Relaxed);
            assert_eq!(cluster.connect(0, persistent(Version::V5, "other")).await.payload().await, first);
        }
    }

    #[tokio::test]
    async fn a_device_that_leaves_during_the_review_frees_its_packet_ids_on_its_next_connection() {
        let (cluster, policy) = start().await;
        let member = &cluster.members[0];
        queue_and_crash(&cluster, "secret", QoS::ExactlyOnce).await;
        policy.denies.store(true, Ordering::Relaxed);
        policy.is_slow.store(true, Ordering::Relaxed);
        member.to_inboxes.doom("device", Fate::Late);
        let device = Device::begin(member.at, persistent(Version::V5, "device")).await;
        until("the client waits for its session", || member.to_inboxes.has_come()).await;
        drop(device);
        member.to_inboxes.release().await;
        until("the session is released", || member.node.inbox.holder(&key("device")).is_none()).await;
        assert_eq!(resume_denied(&cluster).await, [1, 2]);
    }

    #[tokio::test]
    async fn a_subscription_that_the_service_now_denies_is_withdrawn() {
        for reconnects in [false, true] {
            let (cluster, policy) = start().await;
            let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
            device.subscribe_all(["secret", "open"], QoS::AtLeastOnce).await;
            if reconnects {
                device = cluster.connect(0, persistent(Version::V5, "device")).await;
            }
            policy.denies.store(true, Ordering::Relaxed);
            let Some(Packet::Disconnect(end)) = device.answer().await else { panic!("no DISCONNECT") };
            assert_eq!(end.reason_code, ReasonCode::NotAuthorized);

            publish_all(&cluster, &["secret", "open"]).await;
            resume_denied(&cluster).await;
            assert_eq!(cluster.connect(0, persistent(Version::V5, "device")).await.payload().await, "open");
        }
    }

    #[tokio::test]
    async fn a_connected_client_loses_the_backlog_of_a_subscription_that_the_service_now_denies() {
        let (cluster, policy) = start().await;
        let mut device = cluster.connect(0, persistent(Version::V5, "device")).await;
        device.subscribe_all(["secret", "open"], QoS::AtLeastOnce).await;
        publish_all(&cluster, &["secret"]).await;
        device.unacknowledged().await;
        policy.denies.store(true, Ordering::Relaxed);
        device.closed().await;
        publish_all(&cluster, &["open"]).await;
        resume_denied(&cluster).await;
        assert_eq!(cluster.connect(0, persistent(Version::V5, "device")).await.payload().await, "open");
    }

    #[tokio::test]
    async fn a_will_that_the_service_now_denies_is_dropped_and_counted() {
        let (cluster, policy) = start().await;
        let mut watcher = cluster.connect(0, clean(Version::V5, "watcher")).await;
        watcher.subscribe("#", QoS::AtLeastOnce).await;
        let mut device = cluster.connect(0, with_will(clean(Version::V5, "device"))).await;
        policy.denies_will.store(true, Ordering::Relaxed);
        let Some(Packet::Disconnect(end)) = device.answer().await else { panic!("no DISCONNECT") };
        assert_eq!(end.reason_code, ReasonCode::NotAuthorized);
        let node = &cluster.members[0].node;
        until("the will is counted", || node.metrics.node().dropped.get(counters::WILL_NOT_AUTHORIZED) == 1).await;
        until("the session has ended", || node.inbox.holder(&key("device")).is_none()).await;
        publish_all(&cluster, &["open"]).await;
        assert_eq!(watcher.payload().await, "open");
    }

    #[tokio::test]
    async fn a_client_is_accepted_without_a_denied_will_to_a_server_topic() {
        let (cluster, policy) = start().await;
        policy.denies_will.store(true, Ordering::Relaxed);
        let mut connect = with_will(clean(Version::V5, "device"));
        connect.will.as_mut().unwrap().topic = base_types::TopicName::new("$aws/state").unwrap();
        let _device = cluster.connect(0, connect).await;
        assert_eq!(policy.requests.load(Ordering::Relaxed), 1);
        assert_eq!(cluster.members[0].node.inbox.stats().inboxes, 0);
    }

    #[tokio::test]
    async fn a_session_that_the_service_cannot_authorize_is_not_resumed_and_loses_nothing() {
        let ends_with_connection = Connect { clean_start: false, ..clean(Version::V5, "device") };
        for connect in [persistent(Version::V5, "device"), ends_with_connection] {
            let (cluster, policy) = start_uncached(1).await;
            let (member, id) = (&cluster.members[0], key("device"));
            subscribe_and_leave(&cluster, "device", &["open"]).await;
            publish_all(&cluster, &["open"]).await;
            policy.fails.store(true, Ordering::Relaxed);
            assert_unavailable(&cluster, 0, connect).await;
            let kept = member.node.inbox.view(&id, 0, 0).unwrap().unwrap().summary;
            assert_eq!((kept.attached, kept.subscriptions, kept.messages), (None, 1, 1));
            assert!(member.node.inbox.is_persistent(&id));
        }
    }

    /// Begins a resume that waits for the service until the returned policy is released.
    async fn begin_held(cluster: &Cluster, policy: &Policy, node: usize) -> (Device, Arc<Policy>) {
        let held = Arc::new(Policy { is_held: AtomicBool::new(true), ..Policy::default() });
        *policy.next.lock() = Some(Arc::clone(&held));
        let device = Device::begin(cluster.members[node].at, persistent(Version::V5, "device")).await;
        until("the service is asked", || held.requests.load(Ordering::Relaxed) > 0).await;
        (device, held)
    }

    /// Lets the service respond, and returns whether the connection is accepted.
    async fn is_accepted((device, held): &mut (Device, Arc<Policy>)) -> bool {
        held.is_held.store(false, Ordering::Relaxed);
        let Some(Packet::ConnAck(ack)) = device.read().await else { panic!("no CONNACK") };
        !ack.reason_code.is_error()
    }

    #[tokio::test]
    async fn the_resume_that_is_authenticated_last_stays_whichever_gets_its_response_first() {
        for (node, is_overtaken) in [(0, true), (1, true), (0, false), (1, false)] {
            let (cluster, policy) = start_uncached(2).await;
            subscribe_and_leave(&cluster, "device", &["open"]).await;
            let mut older = begin_held(&cluster, &policy, 0).await;
            // Both logins could otherwise fall into the same millisecond.
            let now = WallMs(cluster.members[0].node.newest_order().number);
            cluster.members[node].node.client_connections.stamp(now);
            let mut newer = begin_held(&cluster, &policy, node).await;
            if is_overtaken {
                assert!(is_accepted(&mut newer).await);
                assert!(!is_accepted(&mut older).await);
            } else {
                assert!(is_accepted(&mut older).await);
                assert!(is_accepted(&mut newer).await);
                older.0.closed().await;
            }
            newer.0.send(Packet::PingReq).await;
            assert_eq!(newer.0.answer().await, Some(Packet::PingResp));
        }
    }

    #[tokio::test]
    async fn a_refused_resume_neither_ends_the_older_connection_nor_cancels_its_will() {
        for node in [0, 1] {
            let (cluster, policy) = start_uncached(2).await;
            let mut connect = with_will(persistent(Version::V5, "device"));
            connect.will.as_mut().unwrap().delay_interval = 600;
            let mut device = cluster.connect(0, connect).await;
            device.subscribe("open", QoS::AtLeastOnce).await;
            policy.fails.store(true, Ordering::Relaxed);
            assert_unavailable(&cluster, node, persistent(Version::V5, "device")).await;
            device.send(Packet::PingReq).await;
            assert_eq!(device.answer().await, Some(Packet::PingResp));

            drop(device);
            let wills = || cluster.members[0].node.inbox.stats().wills;
            until("the will is pending", || wills() == 1).await;
            assert_unavailable(&cluster, node, persistent(Version::V5, "device")).await;
            assert_eq!(wills(), 1);
        }
    }

    #[tokio::test]
    async fn a_subscription_keeps_its_route_if_a_newer_connection_overtakes_its_withdrawal() {
        let (cluster, policy) = start_uncached(2).await;
        let member = &cluster.members[0];
        subscribe_and_leave(&cluster, "device", &["secret"]).await;
        policy.denies.store(true, Ordering::Relaxed);
        member.to_routes.doom("secret", Fate::Late);
        let _denied = Device::begin(member.at, persistent(Version::V5, "device")).await;
        until("the withdrawal has begun", || member.to_routes.has_come()).await;
        policy.denies.store(false, Ordering::Relaxed);
        let mut device = cluster.connect(1, persistent(Version::V5, "device")).await;
        member.to_routes.release().await;
        until("the route is back", || member.node.dist.route_count() == 1).await;
        publish_all(&cluster, &["secret"]).await;
        assert_eq!(device.payload().await, "secret");
    }

    #[tokio::test]
    async fn a_cached_denial_removes_no_stored_subscription() {
        for has_outage in [false, true] {
            let (cluster, policy) = start().await;
            subscribe_and_leave(&cluster, "device", &["secret"]).await;
            publish_all(&cluster, &["secret"]).await;
            policy.has_lasting_denials.store(true, Ordering::Relaxed);
            policy.denies.store(true, Ordering::Relaxed);
            let mut other = cluster.connect(0, clean(Version::V5, "other")).await;
            other.ask_for("secret", QoS::AtLeastOnce).await;
            assert!(matches!(other.answer().await, Some(Packet::SubAck(ack)) if ack.reason_codes[0].is_error()));
            policy.denies.store(false, Ordering::Relaxed);
            if has_outage {
                policy.fails.store(true, Ordering::Relaxed);
                assert_unavailable(&cluster, 0, persistent(Version::V5, "device")).await;
                assert_eq!(cluster.members[0].node.inbox.stats().queued_messages, 1);
            } else {
                assert_eq!(cluster.connect(0, persistent(Version::V5, "device")).await.payload().await, "secret");
            }
        }
    }

    #[tokio::test]
    async fn a_session_with_a_denied_and_an_undecided_subscription_is_not_resumed() {
        let (cluster, policy) = start_uncached(1).await;
        subscribe_and_leave(&cluster, "device", &["secret", "open"]).await;
        publish_all(&cluster, &["secret", "open"]).await;
        policy.denies.store(true, Ordering::Relaxed);
        policy.fails.store(true, Ordering::Relaxed);
        assert_unavailable(&cluster, 0, persistent(Version::V5, "device")).await;
        policy.fails.store(false, Ordering::Relaxed);
        assert_eq!(cluster.connect(0, persistent(Version::V5, "device")).await.next_message().await, None);
        assert_eq!(cluster.connect(0, persistent(Version::V5, "device")).await.payload().await, "open");
    }

    #[tokio::test]
    async fn a_subscription_that_is_undecided_only_after_the_takeover_sends_nothing_and_loses_no_will() {
        let (cluster, policy) = start_uncached(1).await;
        let member = &cluster.members[0];
        let set_rules = |rules: &str| member.node.access.set_cluster_rules(ClusterRules::parse(rules).unwrap());
        subscribe_and_leave(&cluster, "device", &["a/#"]).await;
        publish_all(&cluster, &["a/x"]).await;
        // The first check skips a subscription that the ACL revokes.
        set_rules("rules: [{deny: subscribe, topics: 'a/#', exact: true}, {allow: all, topics: '#'}]");
        member.to_inboxes.doom("device", Fate::Late);
        let mut connect = with_will(persistent(Version::V5, "device"));
        connect.will.as_mut().unwrap().delay_interval = 600;
        let mut device = Device::begin(member.at, connect).await;
        until("the client waits for its session", || member.to_inboxes.has_come()).await;
        set_rules("rules: [{allow: all, topics: '#'}]");
        policy.fails.store(true, Ordering::Relaxed);
        member.to_inboxes.release().await;
        assert!(matches!(device.read().await, Some(Packet::ConnAck(ack)) if ack.session_present));
        let end = device.read().await;
        assert!(matches!(&end, Some(Packet::Disconnect(it)) if it.reason_code == ReasonCode::ServerBusy), "{end:?}");
        until("the will is pending", || member.node.inbox.stats().wills == 1).await;
        policy.fails.store(false, Ordering::Relaxed);
        assert_eq!(cluster.connect(0, persistent(Version::V5, "device")).await.payload().await, "a/x");
    }

    #[tokio::test]
    async fn a_resume_asks_once_about_each_subscription() {
        let (cluster, policy) = start_uncached(1).await;
        subscribe_and_leave(&cluster, "device", &["secret", "open"]).await;
        // The denial ends the connection, so no periodic review adds requests.
        policy.denies.store(true, Ordering::Relaxed);
        policy.requests.store(0, Ordering::Relaxed);
        resume_denied(&cluster).await;
        assert_eq!(policy.requests.load(Ordering::Relaxed), 2);
    }

    #[tokio::test]
    async fn a_failure_of_the_service_during_the_takeover_does_not_end_an_authorized_resume() {
        let (cluster, policy) = start_uncached(1).await;
        let member = &cluster.members[0];
        subscribe_and_leave(&cluster, "device", &["open"]).await;
        publish_all(&cluster, &["open"]).await;
        member.to_inboxes.doom("device", Fate::Late);
        let mut device = Device::begin(member.at, persistent(Version::V5, "device")).await;
        until("the client waits for its session", || member.to_inboxes.has_come()).await;
        policy.fails.store(true, Ordering::Relaxed);
        member.to_inboxes.release().await;
        assert!(matches!(device.read().await, Some(Packet::ConnAck(ack)) if ack.session_present));
        assert_eq!(device.payload().await, "open");
    }

    #[tokio::test(start_paused = true)]
    async fn a_ruling_of_the_precheck_applies_only_to_its_filter_and_qos_and_expires() {
        let entry = |filter: &str, qos| SubscribeEntry {
            filter: SubscriptionFilter::parse(&filter.into()).unwrap(),
            options: SubscriptionOptions { qos, ..SubscriptionOptions::default() },
        };
        let entries = [entry("b", QoS::AtLeastOnce), entry("a", QoS::ExactlyOnce), entry("a", QoS::AtLeastOnce)];
        // This client has no service, so each new question is allowed.
        let client =
            Principal { tenant: TenantId::default(), user: None, client: key("device").client, accepted: None };
        for (wait, expected) in [(PRECHECK_LASTS / 2, Ruling::Denied), (PRECHECK_LASTS, Ruling::Allowed)] {
            let mut precheck = Precheck::ask(&client, &entries[2..]).await;
            precheck.rulings.insert(Precheck::key(&entries[2]), Ruling::Denied);
            tokio::time::sleep(wait).await;
            assert_eq!(complete(Some(precheck), &client, &entries).await, [Ruling::Allowed, Ruling::Allowed, expected]);
        }
    }

    #[tokio::test]
    async fn a_failure_of_the_service_withdraws_nothing() {
        let (cluster, policy) = start().await;
        let mut device = cluster.connect(0, clean(Version::V5, "device")).await;
        device.subscribe("secret", QoS::AtLeastOnce).await;
        policy.fails.store(true, Ordering::Relaxed);
        until("the subscription is reviewed", || policy.failures.load(Ordering::Relaxed) > 0).await;
        policy.fails.store(false, Ordering::Relaxed);
        device.publish(publish("secret", "still here", QoS::AtLeastOnce, 1)).await;
        assert_eq!(device.payload().await, "still here");
    }

    #[tokio::test(start_paused = true)]
    async fn reviews_run_concurrently_and_begin_at_a_fixed_interval() {
        // The interval is 100 ms, and each 16 connections take 20 ms.
        for (connections, expected) in [(48_usize, vec![160, 260, 360]), (96, vec![220, 340])] {
            let (begun, ends) = (Instant::now(), RefCell::new(Vec::<u128>::new()));
            let (ends, done) = (&ends, &AtomicUsize::new(0));
            let review = |_: usize| async move {
                tokio::time::sleep(Duration::from_millis(20)).await;
                if done.fetch_add(1, Ordering::Relaxed) + 1 == connections {
                    done.store(0, Ordering::Relaxed);
                    ends.borrow_mut().push(begun.elapsed().as_millis() / 10 * 10);
                }
            };
            let rounds = review_regularly(|| (1..=connections).collect::<Vec<_>>(), review);
            assert!(timeout(Duration::from_millis(390), rounds).await.is_err());
            assert_eq!(ends.take(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_round_reviews_all_connections_in_a_new_order() {
        let (all, reviewed): (Vec<usize>, _) = ((0..100).collect(), RefCell::new(Vec::new()));
        let review = |number: usize| {
            reviewed.borrow_mut().push(number);
            std::future::ready(())
        };
        assert!(timeout(Duration::from_millis(250), review_regularly(|| all.clone(), review)).await.is_err());
        let mut first = reviewed.take();
        let mut second = first.split_off(all.len());
        assert_ne!(first[..Answers::REVIEWS_MAX], second[..Answers::REVIEWS_MAX]);
        first.sort_unstable();
        second.sort_unstable();
        assert_eq!([&first, &second], [&all; 2]);
    }
}
