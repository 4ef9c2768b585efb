//! Handles SUBSCRIBE: checks permissions, and adds the subscriptions and their routes.

use super::Shard;
use super::ask::Asked;
use super::connection::Conn;
use super::retained::Cursor;
use super::streams::Opening;
use super::subscribe_order::{Change, Stored, SubscribeOrder, Turn};
use super::takeover::taken_over;
use crate::delivery::live::SessionRef;
use crate::delivery::routes::{Began, SessionRoutes};
use crate::records::counters;
use crate::tenants::quotas::{Quota, Shortage};
use crate::tenants::usage::Recount;
use base_kv_api::RangeId;
use base_types::{ClientKey, QoS, SubscriptionFilter, SubscriptionOptions};
use dist_worker::api::Route;
use inbox_api::Attached;
use inbox_api::{InboxError, SessionVersion};
use mqtt_auth::Subscribing;
use mqtt_codec::ReasonCode;
use mqtt_session::{Event, OpId, SubscribeEntry, SubscribeOutcome};
use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use tokio::sync::oneshot;
use tracing::debug;

/// Reason string for a subscription to a stream that exceeds a limit.
const TOO_MANY: &str = "the client or its tenant has reached the maximum number of subscriptions";

/// Id for changes of subscriptions that an operator requested. The session of the client ignores their outcomes.
pub(super) const OF_OPERATOR: OpId = OpId(u64::MAX);

/// Subscriptions of one session.
#[derive(Default)]
pub(super) struct Subscriptions {
    /// Topic filters as the client sent them, so a shared one begins with `$share/`. Pending packets count as
    /// successful.
    pub(super) filters: HashSet<Box<str>, foldhash::fast::RandomState>,
    /// Number of SUBSCRIBEs and UNSUBSCRIBEs that have not taken effect yet.
    pub(super) pending: usize,
    pub(super) order: SubscribeOrder,
    /// Whether the client has connected again. Its last messages are then lost if they wait for a SUBSCRIBE.
    pub(super) is_taken_over: bool,
}

impl Subscriptions {
    /// No longer counts a SUBSCRIBE or UNSUBSCRIBE as pending, because it has taken effect or failed.
    pub(super) fn end(&mut self) {
        self.pending -= 1;
        if self.pending == 0 {
            self.order.clear();
        }
    }
}

impl Conn {
    /// Counts a SUBSCRIBE or UNSUBSCRIBE as pending, and returns its place in the order of these packets. Call it
    /// before the packet changes [`Subscriptions::filters`].
    pub(super) fn begin_change<'a>(
        &mut self,
        change: Change,
        filters: impl Iterator<Item = &'a SubscriptionFilter>,
    ) -> Turn {
        let stored = filters.filter(|_| self.session.has_inbox());
        let stored = stored.map(|filter| (filter.to_text(), self.subscription(filter))).collect();
        self.subscriptions.pending += 1;
        self.subscriptions.order.next(change, stored)
    }

    /// Returns whether the client has subscriptions that end with its connection. No store keeps messages for them.
    pub(super) fn subscribes_live(&self) -> bool {
        self.is_open() && !self.session.has_inbox() && !self.subscriptions.filters.is_empty()
    }
}

/// SUBSCRIBE that has not taken effect yet.
struct Request {
    me: SessionRef,
    op: OpId,
    turn: Turn,
    /// Filters that the client is allowed to subscribe to, each with its index in the SUBSCRIBE.
    granted: Vec<(usize, SubscribeEntry)>,
    /// Outcomes for all filters of the SUBSCRIBE.
    outcomes: Vec<SubscribeOutcome>,
    /// Cause for which a subscription to a stream was refused; empty if none was.
    why: String,
}

/// Subscription to a stream that is being opened.
struct ToStream {
    /// Index in the SUBSCRIBE.
    index: usize,
    filter: SubscriptionFilter,
    /// Whether the client did not have the subscription before.
    is_new: bool,
    opening: Opening,
}

impl Shard {
    pub(super) fn subscribe(self: &Rc<Self>, conn: &mut Conn, op: OpId, entries: Vec<SubscribeEntry>) {
        let has_service = conn.identity.principal.as_ref().is_some_and(|client| client.answers().is_some());
        if has_service || conn.is_asking() || self.needs_recount(conn, &entries) {
            self.ask_first(conn, Asked::Subscribe(op, entries));
        } else {
            self.subscribe_decided(conn, op, entries, &[], None);
        }
    }

    /// Returns whether new subscriptions would exceed their quota by the last census, which may still count those of
    /// the client's previous connection.
    pub(super) fn needs_recount(&self, conn: &Conn, entries: &[SubscribeEntry]) -> bool {
        let (tenant, max) = (&conn.identity.tenant, conn.identity.tenant.transient_subscriptions_max(None));
        max < u64::MAX
            && !conn.session.has_inbox()
            && self.node.other_nodes.is_in_cluster()
            && self.node.live_read().subscriptions_of(&tenant.id) + entries.len() as u64 > max
    }

    /// Adds subscriptions after a service has decided about each of them, in the order of `entries`. Without a service,
    /// `allowed` is empty.
    pub(super) fn subscribe_decided(
        self: &Rc<Self>,
        conn: &mut Conn,
        op: OpId,
        entries: Vec<SubscribeEntry>,
        allowed: &[bool],
        recount: Option<Recount>,
    ) {
        let (granted, outcomes, why) = self.check_filters(conn, entries, allowed);
        let turn = conn.begin_change(Change::Subscribe, granted.iter().map(|(_, entry)| &entry.filter));
        for (_, entry) in &granted {
            conn.remember_options(&entry.filter, entry.options);
            conn.subscriptions.order.join(&entry.filter);
        }
        if conn.session.has_inbox() {
            self.record_member(conn, granted.iter().map(|(_, entry)| &entry.filter));
        }
        let mut request = Request { me: conn.me, op, turn, granted, outcomes, why };
        if conn.session.has_inbox()
            && let Some(inbox) = conn.inbox()
        {
            let added = self.add_filters(conn, &mut request);
            conn.rare().latest.begin_subscribe();
            let stored = request.granted.iter().filter(|(_, entry)| entry.filter.stream().is_some());
            let is_new = |entry: &SubscribeEntry| added.iter().any(|text| **text == entry.filter.to_text());
            let streams = stored.map(|(index, entry)| self.open_stream(conn, *index, entry, is_new(entry))).collect();
            self.subscribe_inbox(request, inbox, added, streams);
        } else {
            let streams = self.open_live_streams(conn, &mut request, recount);
            self.subscribe_live(conn, request, streams, recount);
        }
    }

    /// Takes the subscriptions to streams out of a clean session's request, and opens those that the quota allows.
    fn open_live_streams(
        self: &Rc<Self>,
        conn: &mut Conn,
        request: &mut Request,
        recount: Option<Recount>,
    ) -> Vec<ToStream> {
        let limit = conn.session.settings().max_topic_filters_per_inbox as usize;
        let mut streams = Vec::new();
        for (index, entry) in request.granted.extract_if(.., |(_, entry)| entry.filter.stream().is_some()) {
            let (tenant, text) = (&conn.identity.tenant, entry.filter.to_text().into_boxed_str());
            let is_new = !conn.subscriptions.filters.contains(&text);
            if is_new && conn.subscriptions.filters.len() >= limit {
                request.outcomes[index] = SubscribeOutcome::Refused(ReasonCode::QuotaExceeded);
                TOO_MANY.clone_into(&mut request.why);
                continue;
            }
            let (quota, mut live) = (tenant.transient_subscriptions_max(recount), self.node.live_write());
            if is_new && live.subscriptions_of(&tenant.id) >= quota {
                drop(live);
                request.outcomes[index] = SubscribeOutcome::Refused(ReasonCode::QuotaExceeded);
                TOO_MANY.clone_into(&mut request.why);
                self.report_over_quota(conn, Quota::TransientSubscriptions, &[text]);
                continue;
            }
            live.add_stream(&tenant.id, &entry.filter, conn.me);
            drop(live);
            conn.subscriptions.filters.insert(text);
            streams.push(self.open_stream(conn, index, &entry, is_new));
        }
        streams
    }

    fn open_stream(self: &Rc<Self>, conn: &mut Conn, index: usize, entry: &SubscribeEntry, is_new: bool) -> ToStream {
        ToStream { index, filter: entry.filter.detached(), is_new, opening: self.read_stream(conn, entry) }
    }

    /// Waits until subscriptions to streams are open, and records their outcomes. Writes the cause of a refusal to
    /// `why`.
    async fn until_open(
        &self,
        me: SessionRef,
        streams: Vec<ToStream>,
        outcomes: &mut [SubscribeOutcome],
        why: &mut String,
    ) {
        for ToStream { index, filter, is_new, opening } in streams {
            let (Ok(Err(refused)), Some(conn)) = (opening.await, self.find(me)) else { continue };
            let mut conn = conn.borrow_mut();
            self.report_refused_stream(&conn, &filter, &refused.why);
            if is_new {
                conn.subscriptions.filters.remove(&*filter.to_text());
                self.node.live_write().remove(&conn.identity.tenant.id, &filter, me);
            }
            (outcomes[index], *why) = (refused.outcome, refused.why);
        }
    }

    /// Checks which filters the client is allowed to subscribe to. Returns the allowed filters with their indexes in
    /// the SUBSCRIBE, one outcome for each filter of the SUBSCRIBE, and [`Request::why`].
    fn check_filters(
        &self,
        conn: &mut Conn,
        entries: Vec<SubscribeEntry>,
        allowed: &[bool],
    ) -> (Vec<(usize, SubscribeEntry)>, Vec<SubscribeOutcome>, String) {
        let tenant = conn.identity.tenant.id.clone();
        let permissions = conn.identity.permissions(&self.node.access);
        let mut outcomes = Vec::with_capacity(entries.len());
        let mut granted = Vec::with_capacity(entries.len());
        let (mut denied, mut first_denied, mut why) = (0, None, String::new());
        let mut is_covered = !conn.session.has_inbox();
        for (index, mut entry) in entries.into_iter().enumerate() {
            if entry.filter.stream().is_some() {
                entry.options.qos = entry.options.qos.min(QoS::AtLeastOnce);
            }
            match permissions.may_subscribe(&entry.filter, entry.options.qos) {
                Subscribing::Allowed { check_each } if allowed.get(index).is_none_or(|allowed| *allowed) => {
                    is_covered &= !check_each;
                    outcomes.push(SubscribeOutcome::Granted(entry.options.qos));
                    granted.push((index, entry));
                }
                Subscribing::Allowed { .. } | Subscribing::Denied => {
                    self.node.metrics.node().denied.inc(counters::SUBSCRIBE);
                    denied += 1;
                    if entry.filter.stream().is_some() {
                        why = format!(
                            "the access rules don't let the client subscribe to {}",
                            entry.filter.topic_filter()
                        );
                    }
                    first_denied.get_or_insert_with(|| entry.filter.to_text());
                    let (wall, client) = (self.node.clock.wall(), conn.session.client_id());
                    self.trace_denied(wall, &tenant, client, None, format_args!("subscription to {}", entry.filter));
                    outcomes.push(SubscribeOutcome::Refused(self.node.subscribe_denied));
                }
            }
        }
        conn.identity.subscribes(is_covered);
        if let Some(filter) = first_denied
            && let Some(client) = conn.identity.claimed()
        {
            self.node.events.denied.add(&client, counters::SUBSCRIBE, denied, &filter);
        }
        (granted, outcomes, why)
    }

    /// Lets routing check the rules of a persistent session's connection, if one of these filters is shared.
    pub(super) fn record_member<'a>(&self, conn: &Conn, mut filters: impl Iterator<Item = &'a SubscriptionFilter>) {
        if let Some(principal) = &conn.identity.principal
            && filters.any(|filter| matches!(filter, SubscriptionFilter::Shared(_)))
        {
            self.node.registry.set_member(conn.me, principal);
        }
    }

    /// Adds the topic filters of a SUBSCRIBE for a persistent session to [`Subscriptions::filters`]. Refuses filters
    /// above the maximum number for a session (`MaxTopicFiltersPerInbox`). Returns the filters that were not on the
    /// list yet.
    fn add_filters(&self, conn: &mut Conn, request: &mut Request) -> Vec<Box<str>> {
        let limit = conn.session.settings().max_topic_filters_per_inbox as usize;
        let (mut added, mut over_quota, now) = (Vec::new(), Vec::new(), self.node.clock.now());
        request.granted.retain(|(index, entry)| {
            let text = entry.filter.to_text().into_boxed_str();
            if conn.subscriptions.filters.contains(&text) {
                return true;
            }
            let mut has_room = conn.subscriptions.filters.len() < limit;
            if has_room && conn.identity.bridge.is_none() && !conn.grant_persistent_subscription(now) {
                has_room = false;
                over_quota.push(text.clone());
            }
            if has_room {
                conn.subscriptions.filters.insert(text.clone());
                added.push(text);
            } else {
                request.outcomes[*index] = SubscribeOutcome::Refused(ReasonCode::QuotaExceeded);
                if entry.filter.stream().is_some() {
                    TOO_MANY.clone_into(&mut request.why);
                }
            }
            has_room
        });
        self.report_over_quota(conn, Quota::PersistentSubscriptions, &over_quota);
        added
    }

    fn report_over_quota(&self, conn: &Conn, quota: Quota, filters: &[Box<str>]) {
        for filter in filters {
            self.report_shortage(conn, Shortage::Quota(quota), "refused a subscription of", filter);
        }
    }

    fn subscribe_live(
        self: &Rc<Self>,
        conn: &mut Conn,
        request: Request,
        streams: Vec<ToStream>,
        recount: Option<Recount>,
    ) {
        let Request { me, op, mut turn, granted, mut outcomes, mut why } = request;
        let limit = conn.session.settings().max_topic_filters_per_inbox as usize;
        let members_max = conn.session.settings().max_shared_group_members as usize;
        let tenant = conn.identity.tenant.id.clone();
        let Some(principal) = &conn.identity.principal else { return };
        let filters = &mut conn.subscriptions.filters;
        let mut added = Vec::with_capacity(granted.len());
        let (quota, mut over_quota) = (conn.identity.tenant.transient_subscriptions_max(recount), Vec::new());
        let committed = {
            let mut live = self.node.live_write();
            let mut routes = Vec::with_capacity(granted.len());
            for (index, entry) in granted {
                let text = entry.filter.to_text();
                let is_new = !filters.contains(&*text);
                let is_group_full = match &entry.filter {
                    SubscriptionFilter::Shared(shared) => live.member_count(&tenant, shared) >= members_max,
                    SubscriptionFilter::Normal(_) => false,
                };
                if is_new && (filters.len() >= limit || is_group_full) {
                    outcomes[index] = SubscribeOutcome::Refused(ReasonCode::QuotaExceeded);
                    continue;
                }
                if is_new && live.subscriptions_of(&tenant) >= quota {
                    outcomes[index] = SubscribeOutcome::Refused(ReasonCode::QuotaExceeded);
                    over_quota.push(text.into_boxed_str());
                    continue;
                }
                let filter = entry.filter.detached();
                let change = live.add(&tenant, &filter, me, entry.options, principal);
                filters.insert(text.into_boxed_str());
                if !change.existed {
                    routes.push(filter.clone());
                }
                added.push((index, filter, entry.options, change.existed));
            }
            self.node.routes.add(&tenant, routes)
        };
        self.report_over_quota(conn, Quota::TransientSubscriptions, &over_quota);
        let shard = Rc::clone(self);
        self.spawn_for(me, async move {
            let mut cursors = Vec::with_capacity(added.len());
            let (committed, is_updated) = tokio::join!(committed, shard.update_retained());
            let is_committed = matches!(committed, Ok(Ok(())));
            if is_committed && !is_updated {
                // The commit shows that there is a leader again.
                shard.update_retained().await;
            }
            shard.until_open(me, streams, &mut outcomes, &mut why).await;
            let is_stale =
                |conn: Rc<RefCell<Conn>>| shard.must_catch_up(&mut conn.borrow_mut(), shard.node.clock.now());
            if is_committed && shard.find(me).is_some_and(is_stale) {
                // Otherwise the retained messages would wait for this after SUBACK, and newer ones could overtake them.
                drop(tokio::time::timeout(shard.node.confirmation.timeout(), shard.catch_up()).await);
            }
            turn.wait().await;
            for (index, filter, options, existed) in &added {
                if shard.finish_live(me, filter, *existed, is_committed) {
                    cursors.extend(Cursor::new(filter, *options, *existed));
                } else {
                    outcomes[*index] = SubscribeOutcome::Failed(ReasonCode::UnspecifiedError);
                }
            }
            let filters: Vec<_> = added.into_iter().map(|(_, filter, ..)| filter).collect();
            shard.begin_live(&tenant, &filters, me, &mut cursors);
            shard.subscribed(me, op, (outcomes, why), cursors);
        });
    }

    fn subscribe_inbox(
        self: &Rc<Self>,
        request: Request,
        (id, version): (ClientKey, SessionVersion),
        added: Vec<Box<str>>,
        streams: Vec<ToStream>,
    ) {
        let Request { me, op, mut turn, mut granted, mut outcomes, mut why } = request;
        let shard = Rc::clone(self);
        self.spawn_for(me, async move {
            shard.until_open(me, streams, &mut outcomes, &mut why).await;
            granted.retain(|(index, _)| matches!(outcomes[*index], SubscribeOutcome::Granted(_)));
            let list: Vec<_> = granted.iter().map(|(_, e)| (e.filter.detached(), e.options)).collect();
            let route = |(filter, options): &(SubscriptionFilter, SubscriptionOptions)| {
                Route::to_inbox(id.clone(), version.into(), filter.clone(), *options)
            };
            let routes = list.iter().map(route).collect();
            turn.may_commit().await;
            let began = Began::now(&shard.node);
            // Without a cluster, a message that is retained from now on reaches the session when it is published.
            let marks_due = shard.node.other_nodes.is_in_cluster() || shard.node.retain.topic_count() > 0;
            let (lineage, mut made) = (shard.node.inbox.lineage_of(&id), HashMap::new());
            let added: HashSet<&str> = added.iter().map(AsRef::as_ref).collect();
            let needs_route =
                |it: &SubscribeEntry| it.filter.stream().is_none() && added.contains(&*it.filter.to_text());
            let stored = |entry: &SubscribeEntry| (entry.filter.to_text(), Some(entry.clone()));
            let existed = match shard.node.inbox.subscribe_with_retained(&id, version, list, marks_due).await {
                Ok((existed, next_seq)) => {
                    if let Some(conn) = shard.find(me) {
                        conn.borrow_mut().rare().latest.record_backlog(next_seq);
                    }
                    made.extend(granted.iter().map(|(_, entry)| stored(entry)));
                    let has_new = granted.iter().any(|(_, entry)| needs_route(entry));
                    shard.add_routes(&id, version, lineage, routes, has_new, began).await.map(|()| existed)
                }
                Err(InboxError::Fenced) => {
                    shard.dispatch(me, taken_over());
                    return;
                }
                Err(error) => {
                    // A restore or a recovery gives each stored subscription a route, so revocations must know of it.
                    let may_be_stored = |entry: &&SubscribeEntry| error == InboxError::Unknown && needs_route(entry);
                    made.extend(granted.iter().map(|(_, entry)| entry).filter(may_be_stored).map(stored));
                    Err(error.to_string())
                }
            };
            let mut cursors = Vec::new();
            match existed {
                Ok(existed) => {
                    for ((_, entry), existed) in granted.into_iter().zip(existed) {
                        cursors
                            .extend(Cursor::new(&entry.filter, entry.options, existed).map(|it| it.stored(marks_due)));
                    }
                }
                Err(error) => {
                    debug!(client = %id.client, error, "refused SUBSCRIBE: the subscriptions could not be committed");
                    for (index, _) in granted {
                        outcomes[index] = SubscribeOutcome::Failed(ReasonCode::UnspecifiedError);
                    }
                }
            }
            turn.wait().await;
            shard.finish_stored(me, &mut turn, &made);
            shard.subscribed(me, op, (outcomes, why), Vec::new());
            drop(turn);
            shard.answer_with_retained(me, cursors).await;
        });
    }

    /// Continues to send the retained messages for the subscriptions of an earlier connection.
    pub(super) fn resume_retained(self: &Rc<Self>, conn: &mut Conn, attached: &mut Attached) {
        let resumed = |(index, after): (usize, _)| {
            let (filter, options) = attached.subscriptions.get(index)?;
            Cursor::resumed(filter, *options, after)
        };
        let cursors: Vec<_> = std::mem::take(&mut attached.retained_due).into_iter().filter_map(resumed).collect();
        if !cursors.is_empty() {
            conn.rare().latest.begin_subscribe();
            let (me, shard) = (conn.me, Rc::clone(self));
            self.spawn_for(me, async move { shard.answer_with_retained(me, cursors).await });
        }
    }

    /// Adds the subscription routes that lead from the topic filters of a SUBSCRIBE to a persistent session. Unless it
    /// `has_new` routes, this also works while the disk is full.
    pub(super) async fn add_routes(
        self: &Rc<Self>,
        id: &ClientKey,
        version: SessionVersion,
        lineage: Option<RangeId>,
        routes: Vec<Route>,
        has_new: bool,
        began: Began,
    ) -> Result<(), String> {
        self.node.confirm_lineage(id, lineage).await.map_err(|error| error.to_string())?;
        let dist = &self.node.dist;
        let added = match has_new {
            true => dist.add_since(began.revision, routes.clone()).await,
            false => dist.renew(began.revision, routes.clone()).await,
        };
        if began.needs_check(&self.node) {
            // SUBACK does not wait for this check, which may take long.
            let (shard, id) = (Rc::clone(self), id.clone());
            super::SHARD.spawn_local(async move {
                SessionRoutes { node: &shard.node, id: &id, version, lineage }.remove_overtaken(routes).await
            });
        }
        added.map_err(|error| error.to_string())
    }

    /// Finishes a packet's changes of a persistent session, of which `made` were successful. Takes the others back in
    /// [`Subscriptions::filters`], because a revocation only reaches the subscriptions that are listed there.
    pub(super) fn finish_stored(self: &Rc<Self>, me: SessionRef, turn: &mut Turn, made: &HashMap<String, Stored>) {
        let Some(conn) = self.find(me) else { return };
        let withdrawn = {
            let (mut conn, mut has_kept) = (conn.borrow_mut(), false);
            for (text, stored) in conn.subscriptions.order.finish(turn, made) {
                if let Some(SubscribeEntry { filter, options }) = stored {
                    conn.subscriptions.filters.insert(text.into());
                    conn.remember_options(&filter, options);
                    self.record_member(&conn, std::iter::once(&filter));
                    has_kept = true;
                } else {
                    conn.subscriptions.filters.remove(&*text);
                }
            }
            // The rules may have changed meanwhile.
            (has_kept && self.has_revoked_subscription(&mut conn)).then(|| conn.subscription_is_withdrawn())
        };
        if let Some(event) = withdrawn {
            self.dispatch_to(&conn, event);
        }
    }

    fn subscribed(
        self: &Rc<Self>,
        me: SessionRef,
        op: OpId,
        (outcomes, why): (Vec<SubscribeOutcome>, String),
        cursors: Vec<Cursor>,
    ) {
        if let Some(conn) = self.find(me) {
            let mut conn = conn.borrow_mut();
            conn.subscriptions.end();
            conn.forget_refused();
            conn.stop_unsubscribed(self.node.clock.now());
            conn.add_cursors(cursors);
        }
        let refusal = outcomes.first().and_then(|outcome| match outcome {
            SubscribeOutcome::Granted(_) => None,
            SubscribeOutcome::Refused(reason) | SubscribeOutcome::Failed(reason) => Some(*reason),
        });
        self.answer_operator(me, op, refusal);
        self.dispatch(me, Event::SubscribeExplained(op, outcomes, why));
    }

    /// Returns whether a subscription of a client without a persistent session has a committed route, and removes it
    /// otherwise. If it `existed`, its SUBSCRIBE has committed nothing for it.
    fn finish_live(&self, me: SessionRef, filter: &SubscriptionFilter, existed: bool, is_committed: bool) -> bool {
        let Some(conn) = self.find(me) else { return false };
        let mut conn = conn.borrow_mut();
        let (tenant, undone) = (conn.identity.tenant.id.clone(), conn.subscriptions.order.undone());
        // An earlier SUBSCRIBE that has failed meanwhile may have removed the subscription.
        let has_route = if !undone.is_empty() && undone.remove(&filter.to_text()) {
            is_committed && !existed && self.node.live_read().options(&tenant, filter, me).is_some()
        } else {
            is_committed || existed
        };
        if !has_route {
            undone.insert(filter.to_text());
            conn.subscriptions.filters.remove(&*filter.to_text());
            self.node.live_write().remove(&tenant, filter, me);
            let client = conn.session.client_id();
            debug!(?client, %filter, "refused SUBSCRIBE: the route of the subscription could not be committed");
        }
        has_route
    }

    /// Changes a subscription of a client on behalf of an operator, who gets an answer when this is done. Without
    /// options, the subscription is removed.
    pub(super) fn change_subscription(
        self: &Rc<Self>,
        conn: &mut Conn,
        filter: SubscriptionFilter,
        options: Option<SubscriptionOptions>,
        answer: oneshot::Sender<Result<(), ReasonCode>>,
    ) {
        conn.rare().operators.push_back(answer);
        match options {
            None => self.unsubscribe(conn, OF_OPERATOR, vec![filter]),
            Some(options) => self.subscribe(conn, OF_OPERATOR, vec![SubscribeEntry { filter, options }]),
        }
    }

    /// Reports the outcome of a changed subscription to the operator who requested it, if there is one.
    pub(super) fn answer_operator(&self, me: SessionRef, op: OpId, refusal: Option<ReasonCode>) {
        let conn = self.find(me).filter(|_| op == OF_OPERATOR);
        if let Some(answer) = conn.and_then(|conn| conn.borrow_mut().rare().operators.pop_front()) {
            // The operator may have stopped waiting.
            let _ = answer.send(refusal.map_or(Ok(()), Err));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{Cluster, Fate, clean, persistent, publish};
    use base_types::QoS;
    use mqtt_codec::{Packet, Version};

    #[tokio::test]
    async fn a_subscription_remains_if_the_route_of_another_one_can_not_be_committed() {
        let cluster = Cluster::start(2).await;
        let mut client = cluster.connect(0, clean(Version::V5, "client")).await;
        client.subscribe("old", QoS::AtLeastOnce).await;
        cluster.members[0].to_routes.doom("new", Fate::Refused);
        client.send_subscribe(["old", "new"], QoS::AtLeastOnce).await;
        let Some(Packet::SubAck(ack)) = client.answer().await else { panic!("no SUBACK") };
        let failed: Vec<bool> = ack.reason_codes.iter().map(|code| code.is_error()).collect();
        assert_eq!(failed, [false, true]);
        client.publish(publish("old", "x", QoS::AtLeastOnce, 9)).await;
        assert_eq!(client.payload().await, "x");
    }

    #[tokio::test]
    async fn a_message_waits_for_the_shared_subscription_that_its_client_has_sent_before() {
        let cluster = Cluster::start(1).await;
        let (routes, mut client) = (&cluster.members[0].to_routes, cluster.connect(0, clean(Version::V5, "c")).await);
        routes.doom("jobs", Fate::Late);
        client.ask_for("$share/group/jobs", QoS::AtMostOnce).await;
        client.send_together([Packet::PingReq, Packet::Publish(publish("jobs", "own", QoS::AtMostOnce, 0))]).await;
        assert_eq!(client.read().await, Some(Packet::PingResp));
        routes.release().await;
        assert!(matches!(client.answer().await, Some(Packet::SubAck(_))));
        client.publish(publish("jobs", "later", QoS::AtLeastOnce, 1)).await;
        assert_eq!(client.payload().await, "own");
    }

    #[tokio::test]
    async fn a_message_on_another_topic_does_not_wait_for_a_shared_subscription() {
        let cluster = Cluster::start(1).await;
        let mut client = cluster.connect(0, clean(Version::V5, "c")).await;
        client.subscribe("state", QoS::AtMostOnce).await;
        cluster.members[0].to_routes.doom("jobs", Fate::Late);
        client.ask_for("$share/group/jobs", QoS::AtMostOnce).await;
        client.send(Packet::Publish(publish("state", "up", QoS::AtMostOnce, 0))).await;
        assert_eq!(client.payload().await, "up");
    }

    #[tokio::test]
    async fn a_message_that_waits_for_a_subscription_is_published_if_its_client_connects_again() {
        for connect in [clean, persistent] {
            let cluster = Cluster::start(1).await;
            let mut reader = cluster.connect(0, clean(Version::V5, "reader")).await;
            reader.subscribe("state", QoS::AtMostOnce).await;
            let mut client = cluster.connect(0, connect(Version::V5, "c")).await;
            cluster.members[0].to_routes.doom("jobs", Fate::Late);
            client.ask_for("$share/jobs/state", QoS::AtMostOnce).await;
            client.send_together([Packet::PingReq, Packet::Publish(publish("state", "old", QoS::AtMostOnce, 0))]).await;
            assert_eq!(client.read().await, Some(Packet::PingResp));
            let mut client = cluster.connect(0, connect(Version::V5, "c")).await;
            client.publish(publish("state", "new", QoS::AtLeastOnce, 1)).await;
            assert_eq!(reader.payload().await, "old");
        }
    }

    #[tokio::test]
    async fn a_single_node_commits_routes_to_itself_only_for_shared_subscriptions() {
        let cluster = Cluster::start(1).await;
        let mut client = cluster.connect(0, clean(Version::V5, "client")).await;
        for (filter, topic, routes) in [("own", "own", 0), ("$share/group/shared", "shared", 1)] {
            client.subscribe(filter, QoS::AtLeastOnce).await;
            client.publish(publish(topic, topic, QoS::AtLeastOnce, 1)).await;
            assert_eq!(client.payload().await, topic);
            assert_eq!(cluster.members[0].node.dist.route_count(), routes);
        }
    }
}
