//! Reports a connection to operators: in log messages, events, traces, metrics and the list of clients.

use super::Shard;
use super::connection::Conn;
use crate::delivery::live::{Connected, Flow};
use crate::records::counters;
use crate::records::events::EventClient;
use crate::records::refusals::{Reason, Refusal};
use crate::records::trace::{Interest, Trace};
use base_types::{ClientId, Message, TenantId, TopicName, WallMs};
use management::model::EventKind;
use mqtt_auth::{ConnectInfo, Refusal as LoginRefusal, without_jwt};
use mqtt_codec::{Packet, ReasonCode, Version};
use std::cell::Cell;
use std::fmt::Display;
use std::slice;
use std::sync::Arc;
use telemetry::{Counter, Label};

/// Information about a connection for operators.
#[derive(Default)]
pub(super) struct Report {
    /// Entry in the list of connected clients, from CONNACK on.
    pub(super) record: Option<Arc<Connected>>,
    /// Protocol version of the client, once CONNACK has accepted it.
    pub(super) accepted: Option<Version>,
    /// Whether packets of the client must be compared with the traces that operators watch.
    interest: Cell<Interest>,
    /// Reason why the broker refused or disconnected the client, if its MQTT session does not know the reason.
    pub(super) refusal: Option<Reason>,
    /// Cause of the connection's end, as a label in the metrics.
    pub(super) end_cause: Option<&'static str>,
    is_end_reported: bool,
}

impl Conn {
    /// Sets the reason why the authentication provider refuses a client.
    pub(super) fn set_login_refusal(&mut self, refusal: LoginRefusal, info: &ConnectInfo) {
        if self.identity.principal.is_none() {
            self.set_refused_user(info);
        }
        self.report.refusal = Some(Reason::Login(refusal));
    }

    /// Records the unverified username of a refused client. It is only used to report the refusal.
    pub(super) fn set_refused_user(&mut self, info: &ConnectInfo) {
        self.identity.user = without_jwt(info.username.as_deref().unwrap_or_default()).into();
    }

    /// Returns whether packets of the client must be compared with the traces that operators watch.
    #[inline]
    pub(super) fn is_traced(&self, trace: &Trace) -> bool {
        trace.is_on() && self.is_in(trace)
    }

    #[cold]
    fn is_in(&self, trace: &Trace) -> bool {
        // The tenant of the client is known after the login.
        !self.identity.is_of_other_generation() && trace.concerns(&self.report.interest, self.identity.key().as_ref())
    }

    pub(super) fn who(&self) -> EventClient<'_> {
        let is_logged_in = self.identity.accepted.is_some() || self.identity.principal.is_some();
        EventClient {
            tenant: (is_logged_in && !self.identity.is_of_other_generation()).then_some(&self.identity.tenant.id),
            generation: self.identity.generation(),
            client: self.session.client_id(),
            user: &self.identity.user,
            address: Some(self.peer.addr),
            topic: "",
            is_offline: false,
        }
    }

    /// Logs that the client was refused or disconnected. Ordinary ends of a connection are not logged.
    pub(super) fn log_refusal(&self, cause: &'static str) {
        const ORDINARY: [&str; 5] = [
            counters::BY_CLIENT,
            counters::TRANSPORT_CLOSED,
            counters::CONNECT_TIMEOUT,
            "server_shutting_down",
            "use_another_server",
        ];
        if ORDINARY.contains(&cause) {
            return;
        }
        self.permit.refusals().report(&Refusal {
            client: self.session.client_id(),
            user: &self.identity.user,
            address: self.peer.addr,
            listener: &self.peer.listener,
            cause,
            reason: self.report.refusal,
            fault: self.session.fault(),
            restriction: self.session.restriction(),
            was_connected: self.report.accepted.is_some(),
        });
    }
}

impl Shard {
    /// Reports to operators that a client has connected, and adds it to the list of clients.
    pub(super) fn report_connected(&self, conn: &mut Conn, version: Version) {
        let Some(id) = conn.identity.claimed() else { return };
        let since = self.node.calendar.wall();
        let record = Arc::new(Connected {
            session: conn.me,
            tenant_generation: conn.identity.generation(),
            user: conn.identity.user.clone(),
            address: conn.peer.addr,
            transport: conn.peer.kind,
            listener: Arc::clone(&conn.peer.listener),
            version,
            keep_alive: conn.session.keep_alive(),
            since,
            is_persistent: conn.session.has_inbox(),
            received: Flow::default(),
            sent: Flow::default(),
            dropped: Counter::default(),
        });
        conn.report.record = Some(Arc::clone(&record));
        let persistent = if record.is_persistent { " with a persistent session" } else { "" };
        let (version, listener) = (counters::protocol(version).name(), &conn.peer.listener);
        let text = format!("connected to {listener} with MQTT {version}{persistent}");
        self.node.events.record_client(since, EventKind::Connected, conn.who(), "", 1, text);
        self.node.directory.enter(id, record);
    }

    /// Reports the end of a connection, once. A connection without CONNECT is not reported.
    pub(super) fn report_end(&self, conn: &mut Conn, cause: &'static str) {
        if std::mem::replace(&mut conn.report.is_end_reported, true) {
            return;
        }
        // The client did not wait for CONNACK, or connected again before it.
        const NOT_REFUSED: [&str; 3] = [counters::BY_CLIENT, counters::TRANSPORT_CLOSED, "session_taken_over"];
        let (event, end) = match (conn.report.accepted, conn.session.client_id()) {
            (Some(_), _) => (EventKind::Disconnected, "disconnected"),
            (None, Some(_)) if NOT_REFUSED.contains(&cause) => {
                (EventKind::Disconnected, "disconnected before the broker had answered")
            }
            (None, Some(_)) => (EventKind::Refused, "refused"),
            (None, None) => return,
        };
        let reason = match (conn.report.refusal, conn.session.fault()) {
            (Some(reason), _) => reason.text(),
            (None, "") => counters::in_words(cause),
            (None, fault) => fault,
        };
        // A cause without an explanation is the name of a reason code.
        let reason = if reason == cause { cause.replace('_', " ") } else { reason.to_owned() };
        let text = format!("{end}: {reason}");
        let who = conn.who();
        // The administrator of a tenant sees the wrong passwords of its users.
        let is_unknown = who.tenant.is_none() && !conn.identity.is_of_other_generation();
        let named = if is_unknown { self.node.access.tenant_of_login(who.user) } else { None };
        let generation = named.as_ref().map_or(who.generation, |tenant| self.node.tenants.generation(tenant));
        let who = EventClient { tenant: who.tenant.or(named.as_ref()), generation, ..who };
        self.node.events.record_client(self.node.calendar.wall(), event, who, cause, 1, text);
    }

    /// Records a received packet in the traces that operators watch.
    pub(super) fn trace_received(&self, conn: &Conn, wall: WallMs, packet: &Packet) {
        if !conn.is_traced(&self.node.trace) {
            return;
        }
        let topic = if let Packet::Publish(publish) = packet { publish.topic.as_ref() } else { None };
        let text = || match packet {
            Packet::Publish(publish) => {
                format!("received with QoS {}, {} bytes", publish.qos as u8, publish.payload.len())
            }
            packet => format!("received {}", counters::kind(packet).name().to_uppercase()),
        };
        self.node.trace.tell(wall, "received", &conn.identity.tenant.id, conn.session.client_id(), topic, text);
    }

    /// Records a sent packet, except for a PUBLISH, in the traces that operators watch.
    pub(super) fn trace_sent(&self, conn: &Conn, wall: WallMs, packet: &Packet) {
        if !conn.is_traced(&self.node.trace) {
            return;
        }
        let text = || {
            let name = counters::kind(packet).name().to_uppercase();
            match first_error(packet) {
                Some(code) => format!("sent {name} with the reason code {}", code.name()),
                None => format!("sent {name}"),
            }
        };
        self.node.trace.tell(wall, "sent", &conn.identity.tenant.id, conn.session.client_id(), None, text);
    }

    /// Records in the traces that operators watch that the access rules denied something to a client. `denied` begins
    /// the text of the step, for example with `PUBLISH`.
    pub(super) fn trace_denied(
        &self,
        wall: WallMs,
        tenant: &TenantId,
        client: Option<&ClientId>,
        topic: Option<&TopicName>,
        denied: impl Display,
    ) {
        if self.node.trace.is_on() {
            let text = || format!("{denied} denied by the access rules");
            self.node.trace.tell(wall, "denied", tenant, client, topic, text);
        }
    }

    /// Records in the operators' traces that a message was stored. `inboxes` is the number of persistent sessions that
    /// have it in their queue.
    pub(super) fn trace_stored(&self, tenant: &TenantId, message: &Message, inboxes: u64, is_retained: bool) {
        let retained = if message.payload.is_empty() { "removed the" } else { "stored as the" };
        let text = || match (is_retained, inboxes) {
            (true, 0) => format!("{retained} retained message"),
            (true, _) => format!("{retained} retained message, and queued for {inboxes} persistent sessions"),
            (false, _) => format!("stored in the queues of {inboxes} persistent sessions"),
        };
        if is_retained || inboxes > 0 {
            let wall = self.node.clock.wall();
            self.node.trace.tell(wall, "stored", tenant, message.publisher.as_ref(), Some(&message.topic), text);
        }
    }

    /// Counts messages that did not reach a receiver.
    pub(super) fn count_dropped(&self, cause: &'static str, count: u64) {
        self.node.metrics.node().dropped.add(cause, count);
    }

    /// Counts and reports messages that did not reach the client of a connection.
    pub(super) fn report_dropped(&self, conn: &Conn, cause: &'static str, count: u64) {
        self.count_dropped(cause, count);
        if conn.identity.is_of_other_generation() {
            return;
        }
        conn.identity.tenant.meter.of_shard(self.index).dropped.add(count);
        if self.node.trace.is_on() {
            let (client, wall) = (conn.session.client_id(), self.node.clock.wall());
            let text = || format!("dropped {count} messages: {cause}");
            self.node.trace.tell(wall, "dropped", &conn.identity.tenant.id, client, None, text);
        }
        if let (Some(record), Some(client)) = (&conn.report.record, conn.identity.claimed()) {
            record.dropped.add(count);
            self.node.events.dropped.add(&client, cause, count, "");
        }
    }
}

/// Returns the first reason code in a packet from the broker that reports an error.
fn first_error(packet: &Packet) -> Option<ReasonCode> {
    let codes: &[ReasonCode] = match packet {
        Packet::ConnAck(connack) => slice::from_ref(&connack.reason_code),
        Packet::PubAck(ack) | Packet::PubRec(ack) | Packet::PubRel(ack) | Packet::PubComp(ack) => {
            slice::from_ref(&ack.reason_code)
        }
        Packet::SubAck(suback) => &suback.reason_codes,
        Packet::UnsubAck(unsuback) => &unsuback.reason_codes,
        Packet::Disconnect(disconnect) => slice::from_ref(&disconnect.reason_code),
        _ => &[],
    };
    codes.iter().copied().find(|code| code.is_error())
}
