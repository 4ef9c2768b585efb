//! Authenticates a client: checks bans, and asks the providers of authentication.

use super::Shard;
use super::connection::Conn;
use super::login_start::LoginStart;
use super::takeover::taken_over;
use crate::delivery::arrival::BridgeLogin;
use crate::delivery::confirmation::{CLIENT_TIMEOUT, FRESH_WAIT};
use crate::delivery::live::SessionRef;
use crate::records::refusals::Reason;
use crate::tenants::Tenant;
use base_types::{ClientId, ClientKey, QoS, SubscriptionFilter, TopicName, WallMs};
use bytes::Bytes;
use bytestring::ByteString;
use futures_util::FutureExt;
use inbox_api::{InboxError, SessionRules, SessionVersion};
use management::Activity;
use management::model::BanKind;
use mqtt_auth::{Acceptance, Access, ConnectInfo, Decision, Exchange, Grant, Permissions, Principal};
use mqtt_codec::{Connect, ReasonCode};
use mqtt_session::{AuthOutcome, AuthRequest, Event, Settings};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::debug;

/// Interval at which a shard checks whether a client that waits for its authentication has closed its connection.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Verified identity of a client, and its permissions.
pub(super) struct Identity {
    /// The default tenant until the login.
    pub(super) tenant: Arc<Tenant>,
    /// Value of [`Tenant::reopenings`] at the login.
    reopenings: u32,
    /// Value of [`Tenant::generation`] at the login.
    generation: u32,
    /// Verified user name; empty for an anonymous client. For a refused client, the name that it sent.
    pub(super) user: ByteString,
    /// User name in CONNECT, if it is not the verified one. It is only compared with bans, and gives no permissions.
    pub(super) sent_user: Option<Box<str>>,
    /// Result of the login, until `principal` has it.
    pub(super) accepted: Option<Acceptance>,
    /// Identity by which the permissions are found, once the client id is known.
    pub(super) principal: Option<Principal>,
    /// Time at which the login ends, and with it the connection, unless the client authenticates again before.
    /// It is kept as a date too, which can be corrected meanwhile.
    pub(super) valid_until: Option<(Instant, WallMs)>,
    pub(super) login_start: LoginStart,
    /// Whether the client id is registered for this connection.
    pub(super) is_claimed: bool,
    /// Set if the client is a bridge that runs in this node.
    pub(super) bridge: Option<Box<BridgeLogin>>,
    permissions: Permissions,
    coverage: Coverage,
    /// Data of CONNECT, kept for enhanced authentication.
    connect_info: Option<Box<ConnectInfo>>,
}

/// Relation between the permissions of a client and the subscriptions that it has made on its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Coverage {
    /// The client has made no subscription yet.
    Unused,
    /// The client may receive all messages that match its subscriptions, so they need no check.
    Whole,
    /// Each message must be checked.
    Partial,
}

/// Change of a stored will, because its client has re-authenticated with other rules.
struct WillChange {
    inbox: ClientKey,
    version: SessionVersion,
    /// Stored form of the rules that apply from now on.
    rules: WallMs,
    /// Whether the new login allows the will.
    is_allowed: bool,
}

impl Identity {
    /// Returns the identity of a client that has not logged in.
    pub(super) fn new(tenant: Arc<Tenant>, now: Instant) -> Self {
        Self {
            reopenings: tenant.reopenings(),
            generation: 0,
            tenant,
            user: ByteString::new(),
            sent_user: None,
            accepted: None,
            principal: None,
            valid_until: None,
            login_start: LoginStart::Awaited(now),
            is_claimed: false,
            bridge: None,
            permissions: Permissions::nothing(0),
            coverage: Coverage::Unused,
            connect_info: None,
        }
    }

    /// Returns whether the client's tenant has been disabled or deleted since the login, even if it is enabled again.
    /// A node that was cut off can learn of a deletion and a reuse at once, so that only the generation changes.
    pub(super) fn has_lost_tenant(&self) -> bool {
        !self.tenant.settings().enabled || self.tenant.reopenings() != self.reopenings || self.is_of_other_generation()
    }

    /// Returns whether the client's tenant has been deleted since the login, or the deletion before it is lost.
    #[inline]
    pub(super) fn is_of_other_generation(&self) -> bool {
        self.tenant.generation() != self.generation
    }

    /// Returns the generation in which the client has logged in.
    #[inline]
    pub(super) fn generation(&self) -> u32 {
        self.generation
    }

    /// Returns the current permissions of the client. Compiles them again if a rule may have changed.
    pub(super) fn permissions(&mut self, access: &Access) -> &Permissions {
        if self.permissions.generation() != access.generation()
            && let Some(principal) = &self.principal
        {
            self.permissions = access.permissions(principal);
            if self.coverage == Coverage::Whole {
                self.coverage = Coverage::Partial;
            }
        }
        &self.permissions
    }

    /// Returns a snapshot of the permissions by which to discard messages, or `None` if the client must leave. A
    /// removed user may receive nothing, but its messages are kept, so later permissions must not be used instead.
    pub(super) fn permissions_if_admitted(&mut self, access: &Access) -> Option<Permissions> {
        Some(self.permissions(access)).filter(|it| it.may_connect()).cloned()
    }

    /// Records that the client subscribes. `is_covered` is true if it may receive all messages that match the new
    /// subscriptions, and has no older ones from earlier connections. Once a message must be checked, all later ones
    /// are: after an UNSUBSCRIBE, some may still be on their way from other threads.
    pub(super) fn subscribes(&mut self, is_covered: bool) {
        let is_whole = is_covered && self.coverage != Coverage::Partial;
        self.coverage = if is_whole { Coverage::Whole } else { Coverage::Partial };
    }

    /// Returns whether the client may receive a message that matches one of its subscriptions.
    pub(super) fn may_receive(&mut self, access: &Access, topic: &TopicName) -> bool {
        // The permissions may have changed since the client subscribed.
        self.permissions(access);
        self.coverage == Coverage::Whole || self.permissions.may_receive(topic)
    }

    /// Returns where other nodes can find the rules of this client.
    pub(super) fn session_rules(&self, access: &Access) -> SessionRules {
        match &self.principal {
            Some(client) if access.has_rules_of_login(client, self.connect_info.is_some()) => SessionRules::OfLogin,
            Some(client) if access.has_used_account(client) => SessionRules::OfListedOwner,
            _ => SessionRules::OfOwner,
        }
    }

    pub(super) fn is_logged_in(&self) -> bool {
        self.accepted.is_some() || self.principal.is_some()
    }

    pub(super) fn key(&self) -> Option<ClientKey> {
        let Principal { tenant, client, .. } = self.principal.as_ref()?;
        Some(ClientKey { tenant: tenant.clone(), client: client.clone() })
    }

    /// Returns the tenant and the client id while the client id is registered for this connection.
    pub(super) fn claimed(&self) -> Option<ClientKey> {
        self.key().filter(|_| self.is_claimed)
    }
}

impl Conn {
    /// Returns whether the client has closed its connection during a slow login. After a quick one, it may only have
    /// sent its messages without waiting for CONNACK.
    pub(super) fn has_abandoned_login(&self, now: Instant) -> bool {
        let LoginStart::Read(start) = self.identity.login_start else { return false };
        now.saturating_duration_since(start) > CLIENT_TIMEOUT && self.is_closed_by_client()
    }

    /// Returns whether the tenant has changed a setting that this connection [would keep](Settings::updated).
    pub(super) fn has_outdated_settings(&self) -> bool {
        let (own, current) = (self.session.settings(), self.identity.tenant.settings());
        if self.identity.bridge.is_some() {
            let current = for_bridge(&current);
            return own.updated(&current) != *current;
        }
        !std::ptr::eq(own, &**current) && own.updated(&current) != **current
    }
}

/// Returns a tenant's settings without those that would keep a bridge from queuing messages.
pub(super) fn for_bridge(settings: &Settings) -> Arc<Settings> {
    let max_session_expiry_seconds =
        settings.max_session_expiry_seconds.max(Settings::default().max_session_expiry_seconds);
    Arc::new(Settings {
        force_transient: false,
        max_session_expiry_seconds,
        mqtt5_enabled: true,
        wildcard_subscription_enabled: true,
        subscription_identifier_enabled: true,
        maximum_qos: settings.maximum_qos.max(QoS::AtLeastOnce),
        max_topic_filters_per_sub: u16::MAX,
        max_topic_filters_per_inbox: u32::MAX,
        retain_message_match_limit: 0,
        // A bridge needs its whole window to find a message that the remote broker accepts.
        sending_maximum: settings.sending_maximum.max(Settings::default().sending_maximum),
        ..settings.clone()
    })
}

impl Shard {
    /// Authenticates a client after CONNECT or AUTH. Returns the outcome for the session if it is there at once, for
    /// example because the client needs no password. Otherwise passes it to the session later.
    pub(super) fn authenticate(self: &Rc<Self>, conn: &mut Conn, request: AuthRequest) -> Option<Event> {
        conn.identity.login_start.read(&self.node.stalls, self.node.clock.now());
        if !matches!(request, AuthRequest::Connect(_)) || !self.node.conditions.blocks_briefly(Activity::Connect) {
            return self.log_in(conn, request);
        }
        let (me, shard) = (conn.me, Rc::clone(self));
        self.spawn_for(me, async move {
            let has_ended = shard.node.conditions.until(|conditions| !conditions.blocks_briefly(Activity::Connect));
            tokio::select! {
                _ = tokio::time::timeout(FRESH_WAIT, has_ended) => {}
                () = shard.client_has_left(me) => return,
            }
            let Some(conn) = shard.find(me).filter(|conn| conn.borrow().is_open()) else { return };
            // A client that has given up may be connected elsewhere by now, and must not lose its session there.
            if conn.borrow().is_closed_by_client() {
                return shard.drop_abandoned(&mut conn.borrow_mut());
            }
            let event = shard.log_in(&mut conn.borrow_mut(), request);
            event.into_iter().for_each(|event| shard.dispatch_to(&conn, event));
        });
        None
    }

    /// Like [`Self::authenticate`], without waiting for the end of a brief condition.
    fn log_in(self: &Rc<Self>, conn: &mut Conn, request: AuthRequest) -> Option<Event> {
        let info = match request {
            AuthRequest::Connect(connect) => {
                let info = connect_info(conn, connect, self.node.calendar.wall());
                conn.identity.sent_user = info.username.as_deref().map(Box::from);
                if let Some(reason) = self.refuse_early(conn, &info) {
                    return Some(Event::Authenticated(AuthOutcome::Refuse { reason }));
                }
                if let Some(bridge) = &conn.identity.bridge {
                    let grant = Box::new(Grant { tenant: bridge.tenant.clone(), ..Grant::default() });
                    return self.decided(conn, Decision::Accept(grant, Acceptance::default()), &info);
                }
                conn.identity.connect_info = info.exchange.is_some().then(|| Box::new(info.clone()));
                info
            }
            AuthRequest::Continue { method, data, reauthenticate } => {
                let info = conn.identity.connect_info.as_mut()?;
                info.exchange = Some(Exchange { method, data, reauthenticate });
                info.at = self.node.calendar.wall();
                (**info).clone()
            }
        };
        let (access, peer) = (Arc::clone(&self.node.access), Arc::clone(&conn.peer));
        let mut login = Box::pin(async move { (access.at(&peer.listener).login(&info).await, info) });
        if let Some((decision, info)) = (&mut login).now_or_never() {
            return self.decided(conn, decision, &info);
        }
        let (me, shard) = (conn.me, Rc::clone(self));
        self.spawn_for(me, async move {
            let (decision, info) = tokio::select! {
                decided = login => decided,
                () = shard.client_has_left(me) => return,
            };
            let Some(conn) = shard.find(me) else { return };
            let event = shard.decided(&mut conn.borrow_mut(), decision, &info);
            event.into_iter().for_each(|event| shard.dispatch_to(&conn, event));
        });
        None
    }

    /// Records the decision of the authentication providers, and returns it for the session. If the stored will has to
    /// change first, passes it to the session later.
    fn decided(self: &Rc<Self>, conn: &mut Conn, decision: Decision, info: &ConnectInfo) -> Option<Event> {
        let outcome = match decision {
            Decision::Accept(grant, acceptance) => {
                let accepted = self.accept_login(conn, *grant, acceptance);
                accepted.unwrap_or_else(|reason| AuthOutcome::Refuse { reason })
            }
            Decision::Continue(data) => AuthOutcome::Continue { data },
            Decision::Refuse(refusal) => {
                conn.set_login_refusal(refusal, info);
                AuthOutcome::Refuse { reason: refusal.reason_code() }
            }
        };
        if matches!(outcome, AuthOutcome::Accept { .. })
            && let Some(change) = self.will_change(conn)
        {
            self.spawn_for(conn.me, Rc::clone(self).change_will(conn.me, change, outcome));
            return None;
        }
        Some(Event::Authenticated(outcome))
    }

    /// Returns how the stored will of a client has to change after a re-authentication, if at all.
    fn will_change(&self, conn: &mut Conn) -> Option<WillChange> {
        let target = conn.rare.as_ref()?.will_target.as_ref()?;
        let (will, stored, (inbox, version)) = (target.to_message(), target.rules, conn.inbox()?);
        let is_allowed = conn.identity.permissions(&self.node.access).may_publish(&will.topic, will.qos, will.retain);
        let rules = self.node.renewed_will_rules(conn.identity.principal.as_ref()?, &conn.peer, &will, is_allowed)?;
        (stored != Some(rules)).then_some(WillChange { inbox, version, rules, is_allowed })
    }

    /// Commits the change of a will, and only then acknowledges the re-authentication. If this node crashes, the node
    /// that publishes the will knows nothing of the client but what is stored.
    async fn change_will(self: Rc<Self>, me: SessionRef, change: WillChange, accepted: AuthOutcome) {
        let WillChange { inbox, version, rules, is_allowed } = change;
        let result = self.node.inbox.set_will_rules(&inbox, version, rules).await;
        let Some(conn) = self.find(me).filter(|conn| conn.borrow().is_open()) else { return };
        let refuse = |reason| Event::Authenticated(AuthOutcome::Refuse { reason });
        let event = match result {
            Ok(true) => {
                if let Some(target) = &mut conn.borrow_mut().rare().will_target {
                    target.rules = Some(rules);
                }
                Event::Authenticated(accepted)
            }
            // While a node runs release 0.3.0, only the end of its connection can remove a will.
            Ok(false) if !is_allowed => {
                conn.borrow_mut().report.refusal = Some(Reason::WillDenied);
                refuse(ReasonCode::NotAuthorized)
            }
            Ok(false) => Event::Authenticated(accepted),
            Err(InboxError::Fenced) => taken_over(),
            Err(error) => {
                debug!(client = %inbox.client, %error, "refused a re-authentication: the stored will of the client could not be changed");
                refuse(ReasonCode::ServerBusy)
            }
        };
        self.dispatch_to(&conn, event);
    }

    /// Records the identity that a provider has verified. Refuses a banned user, a client whose tenant this node does
    /// not serve, and a connected client that has authenticated again with another identity.
    fn accept_login(&self, conn: &mut Conn, grant: Grant, acceptance: Acceptance) -> Result<AuthOutcome, ReasonCode> {
        let Grant { tenant, user, client: client_id, until, data, response_information, .. } = grant;
        if let Some(principal) = &mut conn.identity.principal {
            if (&principal.tenant, &principal.user) != (&tenant, &user) {
                conn.report.refusal = Some(Reason::OtherIdentity);
                return Err(ReasonCode::NotAuthorized);
            }
            principal.accepted = Some(acceptance);
            conn.identity.permissions = Permissions::nothing(0);
            for filter in conn.subscriptions.filters.iter().filter(|filter| filter.starts_with('$')) {
                if let Ok(SubscriptionFilter::Shared(shared)) = SubscriptionFilter::parse(&ByteString::from(&**filter))
                {
                    self.node.live_write().renew(&shared, conn.me, principal);
                    self.node.registry.set_member(conn.me, principal);
                }
            }
        } else {
            conn.identity.tenant = self.node.tenants.find(&tenant);
            conn.turn.share = self.shares.of(&conn.identity.tenant);
            let settings = Arc::clone(&conn.identity.tenant.settings());
            conn.identity.reopenings = conn.identity.tenant.reopenings();
            conn.identity.generation = conn.identity.tenant.generation();
            conn.session.use_settings(if conn.identity.bridge.is_some() { for_bridge(&settings) } else { settings });
            conn.input.set_max_packet_size(conn.session.settings().max_packet_size());
            conn.identity.user = user.map_or_else(ByteString::new, |user| user.as_bytestring().clone());
            conn.identity.accepted = Some(acceptance);
            if conn.identity.sent_user.as_deref() == Some(&*conn.identity.user) {
                conn.identity.sent_user = None;
            }
            // Before the login, only the name in CONNECT was known.
            if let Some(kind) = self.find_ban(conn, client_id.as_ref()) {
                conn.report.refusal = Some(Reason::Banned(kind));
                return Err(ReasonCode::Banned);
            }
            if !conn.session.settings().enabled {
                conn.report.refusal = Some(Reason::TenantDisabled);
                return Err(ReasonCode::NotAuthorized);
            }
            if self.node.tenants.has_damaged_deletion(&tenant) {
                conn.report.refusal = Some(Reason::DamagedDeletion);
                return Err(ReasonCode::ServerUnavailable);
            }
            let (groups, group) = (self.node.tenants.groups.load(), &conn.session.settings().node_group);
            let blocking = self.node.conditions.blocking(Activity::Serve);
            if (blocking.is_some() || groups.own != *group) && conn.identity.bridge.is_none() {
                conn.report.refusal = Some(blocking.map_or(Reason::OtherGroup, Reason::Condition));
                return Ok(AuthOutcome::Redirect { server: groups.address(group, conn.me.generation) });
            }
        }
        let valid_for = until.map(|until| Duration::from_millis(until.0.saturating_sub(self.node.calendar.wall().0)));
        conn.identity.valid_until =
            valid_for.and_then(|valid_for| self.node.clock.now().checked_add(valid_for)).zip(until);
        Ok(AuthOutcome::Accept { client_id, data, response_information })
    }

    /// Returns the reason to refuse a client before its password is checked, if there is one.
    fn refuse_early(&self, conn: &mut Conn, info: &ConnectInfo) -> Option<ReasonCode> {
        let (conditions, is_bridge) = (&self.node.conditions, conn.identity.bridge.is_some());
        let blocking = if is_bridge { conditions.blocking_bridges() } else { conditions.blocking(Activity::Connect) };
        if let Some(condition) = blocking {
            conn.report.refusal = Some(Reason::Condition(condition));
            return Some(condition.row().reason_code);
        }
        if let Some(kind) = self.find_ban(conn, None) {
            conn.set_refused_user(info);
            conn.report.refusal = Some(Reason::Banned(kind));
            return Some(ReasonCode::Banned);
        }
        // The revocation lists may have changed during the handshake.
        if conn.has_revoked_certificate() {
            conn.report.refusal = Some(Reason::CertificateRevoked);
            return Some(ReasonCode::NotAuthorized);
        }
        None
    }

    /// Waits until a client that is being authenticated has closed its connection, and then removes the connection. The
    /// shard reads nothing from such a client, so it would not notice this otherwise.
    async fn client_has_left(self: &Rc<Self>, me: SessionRef) {
        loop {
            tokio::time::sleep(CHECK_EVERY).await;
            let Some(conn) = self.find(me) else { return };
            let mut conn = conn.borrow_mut();
            if conn.is_closed_by_client() {
                return self.drop_abandoned(&mut conn);
            }
        }
    }

    /// Returns the kind of a ban that applies to the client of a connection, if there is one. `client` replaces the
    /// client id of the connection.
    pub(super) fn find_ban(&self, conn: &Conn, client: Option<&ClientId>) -> Option<BanKind> {
        let client = client.or(conn.session.client_id()).map_or("", |client| client.as_str());
        let mut users = [&*conn.identity.user, conn.identity.sent_user.as_deref().unwrap_or_default()];
        // Another tenant may have a client or a user with this name, and only the login tells the tenant.
        let client = if conn.identity.is_logged_in() || !self.node.access.has_tenants() {
            client
        } else {
            users = ["", ""];
            ""
        };
        let address = conn.identity.bridge.is_none().then(|| conn.peer.addr.ip());
        self.node.bans.find(&conn.identity.tenant.id, client, &users, address, self.node.calendar.wall())
    }
}

fn connect_info(conn: &Conn, connect: Connect, at: WallMs) -> ConnectInfo {
    let certificate = conn.peer.tls.as_ref().and_then(|tls| tls.client_cert_der.clone());
    let properties = connect.properties;
    ConnectInfo {
        client_id: connect.client_id,
        username: connect.username,
        password: connect.password,
        peer: conn.peer.addr.ip(),
        is_local: conn.peer.is_local,
        certificate: certificate.map(Bytes::from),
        exchange: properties.authentication_method.map(|method| Exchange {
            method,
            data: properties.authentication_data,
            reauthenticate: false,
        }),
        at,
    }
}

#[cfg(test)]
#[path = "login_test.rs"]
mod login_test;
