//! Executes the commands that a shard receives from other threads.

use super::deliver::Frames;
use super::detach::Waiter;
use super::quotas::UpdatedSettings;
use super::{Conn, Shard};
use crate::delivery::live::SessionRef;
use crate::delivery::mailbox::{Authorize, ShardCommand};
use crate::records::counters;
use crate::records::refusals::Reason;
use inbox_api::{DEFERRED_SECS, SessionVersion, WillFate};
use mqtt_codec::ReasonCode;
use mqtt_session::{Event, SubscribeEntry};
use std::cell::RefCell;
use std::rc::Rc;
use tokio::sync::oneshot;

impl Shard {
    pub(super) fn execute(self: &Rc<Self>, command: ShardCommand) {
        match command {
            ShardCommand::Arrival(arrival) => self.accept(arrival),
            ShardCommand::BridgeArrival(arrival) => self.accept_bridge(arrival),
            ShardCommand::Deliver { message, targets, authorize } => {
                let at = self.moment();
                let mut frames = Frames::new(targets.len());
                for target in targets {
                    match authorize {
                        Authorize::AtOnce => self.deliver(at, &message, target, &mut frames),
                        Authorize::AfterCatchUp => self.deliver_after_catch_up(at, &message, target, &mut frames),
                    }
                }
            }
            ShardCommand::Queued(session) => self.dispatch(session, Event::Queued),
            ShardCommand::Fenced(session, version, reason) => self.end_fenced(session, version, reason),
            ShardCommand::Kick { session, reason, will, done } => self.end_session(session, reason, will, done),
            ShardCommand::Replaced(session) => {
                // The store decides who owns a stored session.
                if self.find(session).is_some_and(|conn| conn.borrow().attachment.inbox.is_none()) {
                    self.mark_overtaken(session);
                    self.end_session(session, ReasonCode::SessionTakenOver, WillFate::Publish, None);
                }
            }
            ShardCommand::Outlived(session, number) => {
                if let Some(conn) = self.find(session) {
                    conn.borrow_mut().attachment.outlive(number);
                }
            }
            ShardCommand::Filters { session, answer } => {
                if let Some(conn) = self.find(session) {
                    // The operator may have stopped waiting.
                    drop(answer.send(conn.borrow().subscriptions.filters.iter().cloned().collect()));
                }
            }
            ShardCommand::ChangeSubscription { session, filter, options, answer } => {
                // A connection that does not have its session yet, or no longer, would add a subscription that nobody
                // removes.
                if let Some(conn) = self.find(session).filter(|conn| conn.borrow().session.is_connected()) {
                    if let Some(options) = options {
                        let entry = Box::new(SubscribeEntry { filter: filter.clone(), options });
                        self.dispatch_to(&conn, Event::Subscribing(entry));
                    }
                    self.change_subscription(&mut conn.borrow_mut(), filter, options, answer);
                }
            }
            // The connection that waits for the barrier may be gone.
            ShardCommand::Barrier(passed) => drop(passed.send(())),
            ShardCommand::Missed => self.end_live_subscribers(),
            ShardCommand::AccessChanged => self.end_unauthorized(),
            ShardCommand::Shutdown { wills, reason } => {
                self.shutting_down.set(true);
                for conn in self.connections() {
                    self.dispatch_to(&conn, Event::Disconnect { reason, will: wills });
                }
                // A shard without connections ends at once.
                self.mailbox.wake();
            }
            ShardCommand::End => self.conns.borrow_mut().clear(),
        }
    }

    /// Ends a connection because it has lost its session. `version` is the ownership version that is
    /// outdated now. Does nothing if the connection has a different one.
    fn end_fenced(self: &Rc<Self>, session: SessionRef, version: SessionVersion, reason: ReasonCode) {
        if let Some(conn) = self.find(session)
            && conn.borrow().attachment.inbox == Some(version)
        {
            // A takeover has settled the will. After a recovery, the store may still count this client as connected.
            let will = match reason {
                ReasonCode::SessionTakenOver => {
                    self.mark_overtaken(session);
                    WillFate::Discard
                }
                _ => WillFate::Defer { secs: DEFERRED_SECS },
            };
            self.dispatch_to(&conn, Event::Disconnect { reason, will });
        }
    }

    /// Disconnects a client. `done` is dropped once another connection can take over the session, and this ends the
    /// wait of the caller.
    fn end_session(
        self: &Rc<Self>,
        session: SessionRef,
        mut reason: ReasonCode,
        will: WillFate,
        done: Option<oneshot::Sender<()>>,
    ) {
        if let Some(done) = done {
            self.when_released(session, Waiter { done, is_takeover: reason == ReasonCode::SessionTakenOver });
        }
        let Some(conn) = self.find(session) else { return };
        if reason == ReasonCode::SessionTakenOver {
            self.read_last_packets(&conn);
        }
        if reason == ReasonCode::ClientIdentifierNotValid {
            let mut conn = conn.borrow_mut();
            conn.report.refusal = Some(Reason::OtherUser);
            // From now on, this connection keeps nobody else with the client id away.
            if let Some(id) = conn.identity.claimed() {
                self.node.registry.close(&id, session);
            }
            if conn.report.accepted.is_some() {
                // Only CONNACK can have the other reason code.
                reason = ReasonCode::NotAuthorized;
            }
        }
        self.dispatch_to(&conn, Event::Disconnect { reason, will });
    }

    /// Disconnects clients without a persistent session that may have missed messages, so that they subscribe again.
    fn end_live_subscribers(self: &Rc<Self>) {
        for conn in self.connections() {
            if conn.borrow().subscribes_live() {
                self.end_after_missed(&conn);
            }
        }
    }

    /// Ends the connections of clients that an operator has banned, whose certificate is revoked, whose tenant is
    /// disabled, or that the access rules no longer allow to connect. Applies the current rules and settings to the
    /// others.
    fn end_unauthorized(self: &Rc<Self>) {
        let mut settings = UpdatedSettings::new();
        for conn in self.connections() {
            let reason = self.reason_to_leave(&mut conn.borrow_mut());
            match reason {
                Some(reason) => {
                    let keeps_access = conn.borrow().report.refusal == Some(Reason::DamagedDeletion);
                    let will = if keeps_access { WillFate::Publish } else { WillFate::Discard };
                    self.dispatch_to(&conn, Event::Disconnect { reason, will });
                }
                None => {
                    self.update_settings(&conn, &mut settings);
                    self.end_pause(&mut conn.borrow_mut());
                    self.apply_rules_to_streams(&mut conn.borrow_mut());
                    let has_room = self.drop_denied(&mut conn.borrow_mut());
                    if has_room {
                        self.dispatch_to(&conn, Event::Queued);
                    }
                }
            }
        }
    }

    /// Applies the rules of a client's new token, although the node's rules have not changed. Returns an event if the
    /// client must leave, or the session has room for more messages now.
    pub(super) fn apply_renewed_rules(self: &Rc<Self>, conn: &mut Conn) -> Option<Event> {
        if self.has_revoked_subscription(conn) {
            return Some(conn.subscription_is_withdrawn());
        }
        conn.rare().streams.generation = 0;
        self.apply_rules_to_streams(conn);
        self.drop_denied(conn).then_some(Event::Queued)
    }

    /// Like [`Self::remove_denied`]. A node that is behind catches up before it drops a QoS 2 redelivery.
    fn drop_denied(self: &Rc<Self>, conn: &mut Conn) -> bool {
        let has_room = self.remove_denied(conn);
        if self.node.other_nodes.is_in_cluster() && conn.session.await_confirmation() {
            let (me, shard) = (conn.me, Rc::clone(self));
            self.spawn_for(me, async move {
                if shard.confirm_and_pass_on(me).await
                    && let Some(conn) = shard.find(me)
                {
                    shard.remove_denied(&mut conn.borrow_mut());
                    shard.dispatch_to(&conn, Event::RulesConfirmed);
                }
            });
        }
        has_room
    }

    /// Drops messages that wait for a client in memory, if the access rules no longer allow the client to receive them.
    /// Messages of a shared subscription go to other members of the group. Returns whether there were such messages.
    fn remove_denied(self: &Rc<Self>, conn: &mut Conn) -> bool {
        // If the client has just lost its access, the check for that change disconnects it.
        let Some(permissions) = conn.identity.permissions_if_admitted(&self.node.access) else { return false };
        let (stored, live) = conn.session.remove_denied(|topic| permissions.may_receive(topic));
        if stored.is_empty() && live.is_empty() {
            return false;
        }
        let generation = conn.identity.generation();
        let passed = conn.rare().shares.pass_on(&self.node, generation, live.iter());
        let lost = (live.len() - passed) as u64 + self.pass_on_confirmed(conn, stored);
        if lost > 0 {
            self.report_dropped(conn, counters::NOT_AUTHORIZED, lost);
        }
        true
    }

    pub(super) fn reason_to_leave(&self, conn: &mut Conn) -> Option<ReasonCode> {
        // A client that was logging in when the ban began is refused too.
        if conn.is_open()
            && let Some(kind) = self.find_ban(conn, None)
        {
            conn.report.refusal = Some(Reason::Banned(kind));
            return Some(ReasonCode::Banned);
        }
        if conn.is_open() && conn.has_revoked_certificate() {
            conn.report.refusal = Some(Reason::CertificateRevoked);
            return Some(ReasonCode::NotAuthorized);
        }
        if conn.is_open() && conn.identity.principal.is_some() && conn.identity.has_lost_tenant() {
            // The client's credentials may still be valid, so it should retry.
            if conn.identity.generation() > conn.identity.tenant.generation() {
                conn.report.refusal = Some(Reason::LostDeletion);
                return Some(ReasonCode::ServerBusy);
            }
            conn.report.refusal = Some(Reason::TenantDisabled);
            return Some(ReasonCode::NotAuthorized);
        }
        if conn.is_open()
            && conn.identity.principal.is_some()
            && self.node.tenants.has_damaged_deletion(&conn.identity.tenant.id)
        {
            conn.report.refusal = Some(Reason::DamagedDeletion);
            return Some(ReasonCode::ServerBusy);
        }
        // A client that is still waiting for its session has passed the check at CONNECT already.
        if !(conn.session.is_connected() || conn.is_open() && conn.identity.is_claimed) {
            return None;
        }
        let may_connect = conn.identity.permissions(&self.node.access).may_connect();
        if may_connect && !self.has_revoked_subscription(conn) {
            return None;
        }
        conn.report.refusal = Some(if may_connect { Reason::SubscriptionWithdrawn } else { Reason::RightsChanged });
        Some(ReasonCode::NotAuthorized)
    }

    pub(super) fn connections(&self) -> Vec<Rc<RefCell<Conn>>> {
        self.conns.borrow().iter().map(|(_, (_, conn))| Rc::clone(conn)).collect()
    }
}
