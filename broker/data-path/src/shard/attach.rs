//! Makes a new connection the owner of its client's session, after CONNECT.

use super::Shard;
use super::ask::{ask, publishing};
use super::connection::Conn;
use super::detach::WillTarget;
use super::pass_on::PassingOn;
use super::review::{Precheck, Review};
use super::takeover::{TAKEOVER_WAIT, taken_over};
use crate::delivery::confirmation::FRESH_WAIT;
use crate::delivery::connections::{Announcement, ClientConnection, ConnectionNumber};
use crate::delivery::latest_connections::{PublisherConnection, SETTLES};
use crate::delivery::live::SessionRef;
use crate::delivery::routes::Began;
use crate::delivery::routing::DeliveryPath;
use crate::delivery::waiting::{Superseded, Turn};
use crate::records::refusals::Reason;
use crate::tenants::admission::{Admission, Applicant};
use crate::tenants::quotas::{Quota, Shortage};
use crate::tenants::usage::Recount;
use base_kv_api::RangeId;
use base_types::{ClientKey, ConnectionOrder, Message, SubscriptionFilter};
use bytestring::ByteString;
use dist_worker::api::Route;
use futures_util::FutureExt;
use inbox_api::{
    Adopts, Attach, AttachError, Attached, Detach, InboxError, Ownership, QueueLimits, SessionRules, SessionVersion,
    WillFate,
};
use mqtt_auth::{Principal, Ruling, UserName};
use mqtt_codec::ReasonCode;
use mqtt_session::{AttachRequest, Event, SubscribeEntry};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;
use tracing::debug;

/// Ownership of the client's session by its connection, from CONNECT on.
#[derive(Default)]
pub(super) struct Attachment {
    /// Identifier by which the store recognizes this connection as the owner of the client's stored state. The stored
    /// state is a persistent session, or only the will of a client without one. `None` if the client has neither.
    pub(super) inbox: Option<SessionVersion>,
    /// Sequence number in the stored message queue of the session. Messages with a lower number may have been sent
    /// already on an earlier connection. They are sent again, even if the client has received a newer message on their
    /// topic.
    pub(super) resent_below: u64,
    /// Place of this connection in the order of the client's connections.
    pub(super) order: ConnectionOrder,
    /// End of the time in which messages of the client's earlier connections may still arrive.
    young_until: Option<Instant>,
    /// Whether this node has recorded this connection as the latest one over which the client publishes. From then on,
    /// the node drops messages that the client published over an older connection and that arrive late.
    pub(super) is_recorded: bool,
    /// Value of [`Confirmation::resumed`](crate::delivery::confirmation::Confirmation::resumed) at the last check that
    /// this connection still owns its session. The value changes whenever this process may have been suspended, and
    /// then the check is repeated.
    pub(super) verified: u64,
    /// Number of subscriptions of the session that this connection has ended, less those that it has replaced.
    ended_subscriptions: u32,
}

impl Attachment {
    /// Keeps the messages of this connection from counting as older than those of the connection with this `number`.
    pub(super) fn outlive(&mut self, number: u64) {
        // The connections of a stored session are numbered by its store.
        if self.order.incarnation == 0 {
            self.order.number = self.order.number.max(number);
        }
    }
}

/// Outcome of the waits before the claim of the client id, which can refuse a CONNECT before it has any effect.
struct Rulings {
    will: Ruling,
    /// `None` unless the client resumes a session whose subscriptions this node could read.
    precheck: Option<Precheck>,
    /// `None` if the connection has not waited.
    turn: Option<Turn>,
}

impl Rulings {
    const ALLOWED: Self = Self { will: Ruling::Allowed, precheck: None, turn: None };
}

/// Result of registering the client id for a connection.
struct Claimed {
    /// Place within the session limit, which is held until the new session is stored.
    admission: Admission,
    /// Name under which new sessions of the user are stored.
    owner: ByteString,
    adopts: Adopts,
    rules: SessionRules,
    stamp: ConnectionNumber,
    /// `None` on a node without a cluster.
    announcement: Option<Announcement>,
    /// Older connection of the client on this node.
    older: Option<SessionRef>,
    /// The client, whose stored subscriptions are authorized again.
    reviewed: Option<Principal>,
}

/// Session that a connection has taken over.
struct Opened {
    attached: Attached,
    review: Review,
}

/// Reason why the client id was not registered for a connection.
enum Unclaimed {
    Refused(ReasonCode),
    /// The tenant is at its connection quota by the last census, which may still count this client elsewhere.
    NeedsRecount,
}

impl From<ReasonCode> for Unclaimed {
    fn from(reason: ReasonCode) -> Self {
        Self::Refused(reason)
    }
}

impl Conn {
    /// Returns the key of the client's stored session, and the identifier by which its store recognizes this
    /// connection.
    pub(super) fn inbox(&self) -> Option<(ClientKey, SessionVersion)> {
        Some((self.identity.key()?, self.attachment.inbox?))
    }

    /// Returns whether the tenant's quota allows a new subscription of the persistent session, and counts it then.
    /// Shortly after a Clean Start, the census still includes the subscriptions of the previous session.
    pub(super) fn grant_persistent_subscription(&mut self, now: Instant) -> bool {
        let ended = if self.source(now).is_recent { self.attachment.ended_subscriptions } else { 0 };
        self.attachment.ended_subscriptions = ended.saturating_sub(1);
        let tenant = &self.identity.tenant;
        tenant.grant_persistent_subscription() || tenant.may_replace_persistent_subscription(ended.into())
    }

    /// Returns the data that identifies this connection in the messages that the client publishes over it. By this
    /// data, nodes recognize late messages from older connections of the client.
    pub(super) fn source(&self, now: Instant) -> PublisherConnection {
        let is_young = self.attachment.young_until.is_some_and(|until| now < until);
        PublisherConnection { connection: self.attachment.order, is_recent: is_young }
    }
}

impl Shard {
    /// Registers the client id for a connection, ends an older connection of the client, and takes over its session.
    /// Returns the outcome for the MQTT session if it is there at once. Otherwise passes it to the MQTT session later.
    pub(super) fn attach(self: &Rc<Self>, conn: &mut Conn, mut request: AttachRequest) -> Vec<Event> {
        let id = ClientKey { tenant: conn.identity.tenant.id.clone(), client: request.client_id.detached() };
        let (user, accepted) = (UserName::new(&conn.identity.user), conn.identity.accepted.take());
        let principal = Principal { tenant: id.tenant.clone(), user, client: id.client.clone(), accepted };
        if let Some(will) = &mut request.will {
            self.node.record_will_rights(&principal, conn.identity.sent_user.as_deref(), &conn.peer, will);
        }
        conn.identity.principal = Some(principal);
        let permissions = conn.identity.permissions(&self.node.access);
        drop_server_will(&mut request, |will| !permissions.may_publish(&will.topic, will.qos, will.retain));
        if let Some(will) = &request.will {
            conn.rare().will_target = Some(WillTarget::of(&will.message));
            // The will is published in the commit order of the retained messages. Earlier messages of the client to the
            // same topic must take the same path, so that the will can't overtake them.
            conn.rare()
                .publishing
                .topic_order
                .require(&will.message.topic, DeliveryPath { ordered: true, queued: true });
        }
        let principal = conn.identity.principal.as_ref();
        let service = principal.filter(|client| client.answers().is_some()).cloned();
        let resuming = service.clone().filter(|_| !request.clean_start);
        let question = service.zip(request.will.as_ref().map(|will| publishing(&will.message)));
        // A node that was suspended or cut off may have missed a ban, a new password or the removal of a user. Such a
        // login must not claim the client id, which disconnects the device that uses it and can end its session.
        let to_confirm = principal.filter(|_| self.node.other_nodes.is_in_cluster()).cloned();
        let must_wait = |client: &Principal| self.needs_confirmation(client, &id) || !self.has_recent_access();
        if question.is_none() && resuming.is_none() && !to_confirm.as_ref().is_some_and(must_wait) {
            // The node may have caught up only after the authentication.
            if let Some(reason) = to_confirm.and_then(|_| self.reason_to_leave(conn)) {
                return vec![Event::Attached(Err(reason))];
            }
            return self.take_session(conn, id, request, Rulings::ALLOWED, None);
        }
        let (me, shard, turn) = (conn.me, Rc::clone(self), Some(self.take_turn(conn, &id)));
        self.spawn_for(me, async move {
            let mut will = match question {
                Some((client, will)) => ask(&client, &[will]).await.pop().unwrap_or(Ruling::Denied),
                None => Ruling::Allowed,
            };
            if drop_server_will(&mut request, |_| will == Ruling::Denied) {
                will = Ruling::Allowed;
                if let Some(conn) = shard.find(me) {
                    conn.borrow_mut().rare().will_target = None;
                }
            }
            let precheck = match resuming.filter(|_| will == Ruling::Allowed) {
                Some(client) => Box::pin(shard.precheck(&client, &id)).await,
                None => None,
            };
            if let Some(client) = to_confirm
                && let Err(error) = Box::pin(shard.node.late.watch(shard.confirm_before_claim(me, &client, &id))).await
            {
                return shard.finish_attach(me, id, false, Err(error));
            }
            shard.take_session_later(me, id, request, Rulings { will, precheck, turn }, None);
        });
        Vec::new()
    }

    /// Fixes the place of a connection among those of its client, before it waits.
    fn take_turn(&self, conn: &Conn, id: &ClientKey) -> Turn {
        let (owner, _) = self.owner_of(id, conn.identity.principal.as_ref());
        self.node.client_connections.waiting.enter(id, owner, || self.new_stamp())
    }

    fn new_stamp(&self) -> ConnectionNumber {
        ConnectionNumber(self.node.newest_order().number)
    }

    /// Returns whether this node's users, rules and bans are recent enough for a login to go ahead without a wait.
    fn has_recent_access(&self) -> bool {
        self.node.confirmation.covers_delivery(self.node.clock.now()) && self.node.refresh_access_if_behind()
    }

    /// Returns whether a login always has to pass [`Self::confirm_login`].
    fn needs_confirmation(&self, client: &Principal, id: &ClientKey) -> bool {
        client.is_cluster_user() || self.is_stranger(client, id)
    }

    /// Waits until a login may go ahead unconfirmed, so that clients without a stored session can connect while only
    /// the route store has no quorum. Never returns for other logins.
    async fn until_exempt(&self, client: &Principal, id: &ClientKey) {
        // A session that only holds the will of the client's last connection may be about to end.
        let mut was_exempt = false;
        loop {
            let is_exempt = !self.needs_confirmation(client, id) && !self.node.may_have_session(id).await;
            if is_exempt && was_exempt {
                return;
            }
            was_exempt = is_exempt;
            // After a partition, the route store may answer later than the session store.
            tokio::time::sleep(self.node.confirmation.timeout().min(FRESH_WAIT) / 2).await;
        }
    }

    /// Confirms a login. If its session seems to belong to another user, also waits until this node knows the owner.
    async fn confirm_before_claim(
        self: &Rc<Self>,
        me: SessionRef,
        client: &Principal,
        id: &ClientKey,
    ) -> Result<(), AttachError> {
        let deadline = tokio::time::Instant::now() + FRESH_WAIT;
        tokio::select! {
            biased;
            confirmed = self.confirm_login(me, client, deadline) => confirmed?,
            () = self.until_exempt(client, id) => return Ok(()),
        }
        if !self.is_stranger(client, id) {
            return Ok(());
        }
        // The owner may have just ended the session with a DISCONNECT that is not committed yet.
        if let Some(ended) = self.node.registry.find(id).filter(|_| !self.node.registry.is_open(id)) {
            self.kick(id, ended, ReasonCode::SessionTakenOver).await;
        }
        self.node.client_connections.until_released(id).await;
        let caught_up = Box::pin(self.node.inbox.linearize_range(self.node.inbox.number_of(id)));
        if matches!(tokio::time::timeout_at(deadline, caught_up).await, Ok(Ok(()))) {
            return Ok(());
        }
        Err(AttachError::Inbox(InboxError::Unavailable { cause: "its owner could not be confirmed".to_owned() }))
    }

    /// Returns the name under which new sessions of a client are stored, and whose sessions it may take over.
    fn owner_of(&self, id: &ClientKey, principal: Option<&Principal>) -> (ByteString, Adopts) {
        let user = principal.and_then(|principal| principal.user.as_ref());
        let owner = if self.node.owners.has_renames() && !self.node.inbox.is_upgraded() {
            self.node.owners.owner_during_upgrade(&id.tenant, user)
        } else {
            self.node.owners.owner(&id.tenant, user)
        };
        let may_adopt = principal.is_some_and(|principal| self.node.access.may_adopt_anonymous(principal));
        let adopts = self.node.owners.adopts(&owner, may_adopt, self.node.access.has_users_elsewhere());
        (owner, adopts)
    }

    /// Returns whether this node knows a stored session with this client id that the client may not take over.
    pub(super) fn is_stranger(&self, client: &Principal, id: &ClientKey) -> bool {
        let Some(stored) = self.node.inbox.owner(id) else { return false };
        let (owner, adopts) = self.owner_of(id, Some(client));
        let is_inherited = self.node.owners.has_renames() && self.node.is_owner(client, &stored);
        !adopts.allows(&owner, &stored) && !is_inherited
    }

    /// Waits until this node has the current users, rules and bans. Fails if the client's login is not valid by them.
    async fn confirm_login(
        self: &Rc<Self>,
        me: SessionRef,
        client: &Principal,
        deadline: tokio::time::Instant,
    ) -> Result<(), AttachError> {
        let is_confirmed = tokio::time::timeout_at(deadline, Box::pin(self.confirm_access(me))).await == Ok(true);
        if is_confirmed && !client.has_outdated_password() {
            return Ok(());
        }
        Err(AttachError::Inbox(InboxError::Unavailable { cause: "its access could not be confirmed".to_owned() }))
    }

    /// Calls [`Self::take_session`] after a wait, if the connection is still open.
    fn take_session_later(
        self: &Rc<Self>,
        me: SessionRef,
        id: ClientKey,
        request: AttachRequest,
        rulings: Rulings,
        recount: Option<Recount>,
    ) {
        if let Some(conn) = self.find(me).filter(|conn| conn.borrow().is_open()) {
            let events = self.take_session(&mut conn.borrow_mut(), id, request, rulings, recount);
            events.into_iter().for_each(|event| self.dispatch_to(&conn, event));
        }
    }

    /// Takes over the session of a client, unless `rulings` refuse it. Returns the outcome for the MQTT session if it
    /// is there at once, as for most clients without a persistent session.
    fn take_session(
        self: &Rc<Self>,
        conn: &mut Conn,
        id: ClientKey,
        request: AttachRequest,
        mut rulings: Rulings,
        recount: Option<Recount>,
    ) -> Vec<Event> {
        // A client that has given up may be connected elsewhere by now, and must not lose its session there.
        if conn.has_abandoned_login(self.node.clock.now()) {
            self.drop_abandoned(conn);
            return Vec::new();
        }
        let claimed = match self.claim(conn, &id, &request, &rulings, recount) {
            Ok(claimed) => claimed,
            Err(Unclaimed::Refused(reason)) => return vec![Event::Attached(Err(reason))],
            Err(Unclaimed::NeedsRecount) => {
                rulings.turn.get_or_insert_with(|| self.take_turn(conn, &id));
                let (me, shard, tenant) = (conn.me, Rc::clone(self), Arc::clone(&conn.identity.tenant));
                self.spawn_for(me, async move {
                    let recount = shard.node.other_nodes.recount(&tenant, &id.client).await;
                    shard.take_session_later(me, id, request, rulings, Some(recount));
                });
                return Vec::new();
            }
        };
        let ends_with_connection = request.expiry_secs == 0;
        let limits = conn.identity.bridge.as_ref().map(|bridge| bridge.queue);
        let limits = limits.unwrap_or_else(|| self.node.tenants.settings(&id.tenant).queue_limits());
        let opening = Rc::clone(self).open_session(conn.me, id.clone(), request, claimed, limits, rulings.precheck);
        let mut opening = Box::pin(opening);
        if let Some(result) = (&mut opening).now_or_never() {
            return self.attached(conn, id, ends_with_connection, result);
        }
        let (me, shard) = (conn.me, Rc::clone(self));
        self.spawn_for(me, async move { shard.finish_attach(me, id, ends_with_connection, opening.await) });
        Vec::new()
    }

    /// Passes the outcome of [`Self::attach`] to the MQTT session after a wait.
    fn finish_attach(
        self: &Rc<Self>,
        me: SessionRef,
        id: ClientKey,
        ends_with_connection: bool,
        result: Result<Opened, AttachError>,
    ) {
        let Some(conn) = self.find(me) else { return self.give_back(id, result) };
        let events = self.attached(&mut conn.borrow_mut(), id, ends_with_connection, result);
        events.into_iter().for_each(|event| self.dispatch_to(&conn, event));
    }

    /// Ends an older connection of a client, and takes over its stored session.
    async fn open_session(
        self: Rc<Self>,
        me: SessionRef,
        id: ClientKey,
        request: AttachRequest,
        claimed: Claimed,
        limits: QueueLimits,
        precheck: Option<Precheck>,
    ) -> Result<Opened, AttachError> {
        let Claimed { admission, owner, adopts, rules, stamp, announcement, older, reviewed } = claimed;
        let waits = older.is_some() || announcement.is_some();
        if let Some(older) = older {
            self.kick(&id, older, ReasonCode::SessionTakenOver).await;
        }
        if let Some(announcement) = announcement {
            // With renamed users, the node must know the session in order to find the name of its owner.
            let learn_session = async {
                if !owner.is_empty() && self.node.owners.has_renames() {
                    self.node.may_have_session(&id).await;
                }
            };
            tokio::join!(announcement.arrived(), Box::pin(learn_session));
            if request.expiry_secs > 0 && self.node.access.has_users() {
                Box::pin(self.await_objections(&id, &announcement)).await;
            }
            if announcement.is_refused(stamp) {
                return Err(AttachError::NotOwner);
            }
            // The store takes the request for a new one, although each of these waits may have outlasted a partition.
            if self.is_login_over(me) {
                return Err(AttachError::Superseded);
            }
        }
        if waits && self.node.registry.find(&id) != Some(me) {
            return Err(AttachError::Superseded);
        }
        // The session of a renamed user may be stored under another one of its names.
        let is_own = |stored: &ByteString| reviewed.as_ref().is_some_and(|client| self.node.is_owner(client, stored));
        let stored = self.node.owners.has_renames().then(|| self.node.inbox.owner(&id)).flatten();
        let inherited = stored.filter(|stored| *stored != owner && is_own(stored));
        let attach = Attach {
            inbox: id.clone(),
            clean_start: request.clean_start,
            expiry_secs: request.expiry_secs,
            owner: inherited.unwrap_or(owner),
            adopts,
            rules,
            node: self.node.run,
            since: stamp.0,
            will: request.will,
            limits,
            expected: None,
        };
        let is_unchanged = |before: &Ownership| {
            before.owner == attach.owner && (before.rules == SessionRules::OfLogin || rules != SessionRules::OfLogin)
        };
        let unchanged = self.node.inbox.ownership(&id).filter(is_unchanged).map(|before| before.version.incarnation);
        let has_user = !attach.owner.is_empty();
        let (lineage, began) = (self.node.inbox.lineage_of(&id), Began::now(&self.node));
        let result = self.node.late.watch(self.node.attach_unless_revived(attach)).await;
        drop(admission);
        let mut attached = result?;
        // An earlier login may have changed the rules and failed before it set the routes, which nothing records.
        let has_new_rules = |version: SessionVersion| {
            self.node.inbox.is_spread()
                && (Some(version.incarnation) != unchanged || has_user && self.is_filtered_by_publishers(&attached))
        };
        if let Some(version) = attached.version
            && !attached.subscriptions.is_empty()
            && (attached.may_lack_routes || has_new_rules(version))
            && let Err(cause) = Box::pin(self.renew_routes(&id, version, lineage, &attached, began)).await
        {
            self.give_back(id, Ok(Opened { attached, review: Review::Passed }));
            return Err(AttachError::Inbox(InboxError::Unavailable { cause }));
        }
        // Wills of earlier connections are published before the messages of this one. A will that can't be published
        // now does not keep the client from connecting.
        drop(tokio::time::timeout(TAKEOVER_WAIT, self.node.inbox.wills_are_out(&id)).await);
        let review = match reviewed.filter(|_| !attached.subscriptions.is_empty()) {
            Some(client) => Box::pin(self.review_stored(me, &client, &id, lineage, &mut attached, precheck)).await,
            None => Review::Passed,
        };
        Ok(Opened { attached, review })
    }

    /// Waits longer for slow nodes if a client is about to create a persistent session. Another user may have a clean
    /// session with its ID on such a node, and the new session would lock that user out.
    async fn await_objections(&self, id: &ClientKey, announcement: &Announcement) {
        let is_resumed = async {
            if self.node.inbox.incarnation(id).is_none() {
                drop(self.node.inbox.linearize_range(self.node.inbox.number_of(id)).await);
            }
            if self.node.inbox.incarnation(id).is_none() {
                std::future::pending().await
            }
        };
        tokio::select! {
            biased;
            () = announcement.completed() => {}
            () = is_resumed => {}
            () = tokio::time::sleep(2 * self.node.confirmation.timeout()) => {}
        }
    }

    /// Returns whether a client that waits for its session has given up, or has been refused meanwhile.
    fn is_login_over(&self, me: SessionRef) -> bool {
        let Some(conn) = self.find(me) else { return true };
        // If nothing has had to wait so far, `take_session` still borrows the connection, and has just checked it.
        conn.try_borrow().is_ok_and(|it| !it.session.is_attaching() || it.has_abandoned_login(self.node.clock.now()))
    }

    /// Returns whether a publisher's node applies the access rules of a session before it queues a message there.
    fn is_filtered_by_publishers(&self, session: &Attached) -> bool {
        let is_group =
            |filter: &SubscriptionFilter| matches!(filter, SubscriptionFilter::Shared(_)) && filter.stream().is_none();
        self.node.access.filters_queues() || session.subscriptions.iter().any(|(filter, _)| is_group(filter))
    }

    /// Sets the routes of a session again, because an earlier connection has begun to remove one, or may have had other
    /// access rules. With several ranges, a publisher's node confirms only its routes. They now tell it if its sessions
    /// are outdated.
    async fn renew_routes(
        self: &Rc<Self>,
        id: &ClientKey,
        version: SessionVersion,
        lineage: Option<RangeId>,
        session: &Attached,
        began: Began,
    ) -> Result<(), String> {
        let subscriptions = session.subscriptions.iter().cloned();
        let routes =
            subscriptions.map(|(filter, options)| Route::to_inbox(id.clone(), version.into(), filter, options));
        self.add_routes(id, version, lineage, routes.collect(), false, began).await
    }

    /// Checks whether a client may connect, and registers its client id for this connection on all nodes.
    fn claim(
        &self,
        conn: &mut Conn,
        id: &ClientKey,
        request: &AttachRequest,
        rulings: &Rulings,
        recount: Option<Recount>,
    ) -> Result<Claimed, Unclaimed> {
        if id.client.is_bridge() && conn.identity.bridge.is_none() {
            conn.report.refusal = Some(Reason::IdOfBridge);
            return Err(ReasonCode::ClientIdentifierNotValid.into());
        }
        let permissions = conn.identity.permissions(&self.node.access);
        let will = request.will.as_ref().map(|will| &will.message);
        if !permissions.may_connect() {
            conn.report.refusal = Some(Reason::ConnectDenied);
            return Err(ReasonCode::NotAuthorized.into());
        }
        let may_publish = |will: &Message| permissions.may_publish(&will.topic, will.qos, will.retain);
        if rulings.will == Ruling::Denied || will.is_some_and(|will| !may_publish(will)) {
            conn.report.refusal = Some(Reason::WillDenied);
            return Err(ReasonCode::NotAuthorized.into());
        }
        if rulings.will == Ruling::Undecided {
            conn.report.refusal = Some(Reason::WillUndecided);
            return Err(ReasonCode::ServerUnavailable.into());
        }
        if rulings.precheck.as_ref().is_some_and(Precheck::has_undecided) {
            conn.report.refusal = Some(Reason::SubscriptionUndecided);
            return Err(ReasonCode::ServerUnavailable.into());
        }
        // The node may have caught up since the authentication. An outdated expiry could end the stored session (P1).
        if conn.has_outdated_settings() {
            conn.report.refusal = Some(Reason::SettingsChanged);
            return Err(ReasonCode::ServerBusy.into());
        }
        let is_persistent = request.expiry_secs > 0;
        let (tenant, now) = (&conn.identity.tenant, self.node.clock.now());
        let is_here = || self.node.registry.find(id).is_some();
        let is_reachable = |node| self.node.other_nodes.is_reachable(node);
        let applicant = Applicant { id, is_persistent, is_here: &is_here, recount, is_reachable: &is_reachable };
        let admission = match tenant.admit(&self.node.inbox, applicant, now) {
            Ok(admission) => admission,
            Err(Quota::Connections) if recount.is_none() && self.node.other_nodes.is_in_cluster() => {
                return Err(Unclaimed::NeedsRecount);
            }
            Err(quota) => {
                // The end of the connection is logged with this reason.
                let shortage = Shortage::Quota(quota);
                tenant.count_refusal(shortage, now);
                conn.report.refusal = Some(Reason::Quota { setting: shortage.setting(), text: shortage.text() });
                return Err(ReasonCode::QuotaExceeded.into());
            }
        };
        let principal = conn.identity.principal.as_ref();
        let (owner, adopts) = self.owner_of(id, principal);
        let connected = self.node.owners.has_renames().then(|| self.node.registry.user(id)).flatten();
        let alias = connected.filter(|user| self.node.is_renamed_user(&id.tenant, &owner, user));
        let (me, turn) = (conn.me, rulings.turn.as_ref());
        let spares_anonymous = adopts == Adopts::Nobodys && !owner.is_empty() && self.node.inbox.is_upgraded();
        let connection = |stamp| ClientConnection { id: id.clone(), user: owner.clone(), stamp, spares_anonymous };
        let register = |stamp| self.node.registry.claim(connection(stamp), me, alias.as_ref(), adopts).ok();
        let claim = || self.node.client_connections.waiting.claim(id, &owner, turn, || self.new_stamp(), register);
        // The store would refuse a stranger too, but by then it may have kept out or disconnected the owner. A session
        // that only holds a will is left to the store, because the announcement waits for the end of it.
        let is_guarded = self.node.inbox.is_persistent(id);
        let is_foreign = principal.is_some_and(|client| {
            is_guarded && self.is_stranger(client, id) || self.node.is_session_of_merged_user(client, id, &owner)
        });
        let claimed = if is_foreign { None } else { claim().map_err(|Superseded| ReasonCode::SessionTakenOver)? };
        let Some((stamp, older)) = claimed else {
            conn.report.refusal = Some(Reason::OtherUser);
            return Err(ReasonCode::ClientIdentifierNotValid.into());
        };
        let announce = || self.node.client_connections.tell(connection(stamp));
        let announcement = self.node.other_nodes.is_in_cluster().then(announce);
        conn.identity.is_claimed = true;
        self.node.tenants.enter(&conn.identity.tenant, self.index);
        conn.attachment.order = ConnectionOrder { incarnation: 0, number: stamp.0 };
        conn.attachment.young_until = Some(now + SETTLES);
        let (reviewed, rules) = (conn.identity.principal.clone(), conn.identity.session_rules(&self.node.access));
        Ok(Claimed { admission, owner, adopts, rules, stamp, announcement, older, reviewed })
    }

    /// Releases a stored session whose connection ended before it had the session.
    fn give_back(&self, id: ClientKey, result: Result<Opened, AttachError>) {
        // The client got no CONNACK, so its will is not published, and a new session must not reserve the client id.
        if let Ok(Opened { attached: Attached { version: Some(version), session_present, .. }, .. }) = result {
            let expiry_secs = (!session_present).then_some(0);
            self.detach_unused(Detach { inbox: id, version, expiry_secs, will: WillFate::Discard });
        }
    }

    /// Records that a connection has its session. Returns the events for the MQTT session.
    fn attached(
        self: &Rc<Self>,
        conn: &mut Conn,
        id: ClientKey,
        ends_with_connection: bool,
        result: Result<Opened, AttachError>,
    ) -> Vec<Event> {
        if !conn.is_open() {
            self.give_back(id, result);
            return Vec::new();
        }
        let mut end = Vec::new();
        let event = match result {
            Ok(Opened { mut attached, review }) => {
                if let Some(version) = attached.version {
                    conn.attachment.inbox = Some(version);
                    conn.attachment.order = version.into();
                    conn.attachment.resent_below = attached.sent_upto;
                    conn.attachment.ended_subscriptions = attached.ended_subscriptions.try_into().unwrap_or(u32::MAX);
                    if !attached.leaving.is_empty() {
                        conn.rare().passing_on = Some(Box::new(PassingOn::inherit(attached.leaving.clone())));
                    }
                    // Another connection may have taken over the session already, before this one could be notified.
                    end = if self.node.inbox.owns(&id, version) { conn.end_after(review) } else { vec![taken_over()] };
                    let filters = attached.subscriptions.iter().map(|(filter, _)| filter.to_text().into_boxed_str());
                    conn.subscriptions.filters = filters.collect();
                    attached.subscriptions.iter().for_each(|(filter, options)| conn.remember_options(filter, *options));
                    self.record_member(conn, attached.subscriptions.iter().map(|(filter, _)| filter));
                    self.resume_retained(conn, &mut attached);
                    for (filter, options) in attached.subscriptions.iter().filter(|it| it.0.stream().is_some()) {
                        self.resume_stream(conn, SubscribeEntry { filter: filter.clone(), options: *options });
                    }
                }
                if self.node.other_nodes.is_in_cluster()
                    && let Some((_, own)) = self.node.registry.find_claim(&id).filter(|claim| claim.0 == conn.me)
                {
                    self.node.client_connections.record_accepted(own);
                }
                // If only a will is stored, no messages are queued, and the session ends with its connection.
                if ends_with_connection && !attached.session_present {
                    attached.version = None;
                }
                Ok(attached)
            }
            Err(AttachError::NotOwner) => {
                conn.report.refusal = Some(Reason::OtherUser);
                Err(ReasonCode::ClientIdentifierNotValid)
            }
            Err(AttachError::Superseded) => Err(ReasonCode::SessionTakenOver),
            Err(AttachError::Inbox(error)) => {
                self.node.late.record_failure();
                debug!(client = %id.client, %error, "refused a client: its persistent session could not be created or taken over");
                Err(ReasonCode::ServerUnavailable)
            }
        };
        // The store knows nothing of a later connection whose session has ended. This will would follow its messages.
        let has_will = event.is_ok() && conn.rare.as_ref().is_some_and(|rare| rare.will_target.is_some());
        if has_will && self.node.other_nodes.is_in_cluster() && conn.has_abandoned_login(self.node.clock.now()) {
            return vec![taken_over(), Event::Attached(event)];
        }
        let mut events = vec![Event::Attached(event)];
        events.extend(end);
        events
    }
}

/// Removes a denied will to a server topic (`$SYS/…`), and returns whether there was one. Bridges of Mosquitto send one
/// by default, and work without it.
fn drop_server_will(request: &mut AttachRequest, is_denied: impl FnOnce(&Message) -> bool) -> bool {
    let dropped = request.will.take_if(|will| will.message.topic.as_str().starts_with('$') && is_denied(&will.message));
    let Some(will) = dropped else { return false };
    request.will_topic = None;
    let topic = will.message.topic.as_str();
    debug!(client = %request.client_id, topic, "dropped the will of a client: clients are not allowed to publish to this topic");
    true
}
