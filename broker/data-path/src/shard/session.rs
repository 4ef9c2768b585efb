//! Drives the session of a connection: passes events to it, and performs the actions that it requests.

use super::ask::Asked;
use super::connection::{Conn, Phase};
use super::deliver::{Frames, Sending};
use super::publish::Published;
use super::write::OUTBOX_HIGH;
use super::{Moment, Shard};
use crate::records::counters;
use crate::records::refusals::Reason;
use inbox_api::WillFate;
use mqtt_auth::Ruling;
use mqtt_codec::{Packet, ReasonCode};
use mqtt_session::{Action, CloseReason, Delivery, Event};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;
use telemetry::PacketKind;
use tracing::debug;

impl Shard {
    /// Passes an event to a session, and performs the resulting actions. Messages that the client published are
    /// appended to `published`.
    pub(super) fn handle(self: &Rc<Self>, conn: &mut Conn, at: Moment, event: Event, published: &mut Vec<Published>) {
        let mut actions = self.actions.borrow_mut().pop().unwrap_or_default();
        conn.session.handle(at.now, at.wall, event, &mut actions);
        // Most acknowledgments lead to no action.
        if !actions.is_empty() {
            self.perform(conn, at, &mut actions, published, &mut Frames::new(1));
        }
        self.actions.borrow_mut().push(actions);
    }

    /// Passes a message to the session of a receiver. `frames` contains the encoded PUBLISH that several receivers
    /// share.
    pub(super) fn handle_delivery(
        self: &Rc<Self>,
        conn: &mut Conn,
        at: Moment,
        delivery: Delivery,
        frames: &mut Frames,
    ) {
        let mut actions = self.actions.borrow_mut().pop().unwrap_or_default();
        conn.session.handle(at.now, at.wall, Event::Deliver(delivery), &mut actions);
        // Most messages lead to a single PUBLISH, which needs no loop over the actions.
        if let [Action::Deliver { .. }] = actions[..]
            && let Some(Action::Deliver { delivery, packet_id, dup, alias }) = actions.pop()
        {
            self.send_publish(conn, at, Sending { delivery, packet_id, dup, alias }, frames);
        } else {
            self.perform(conn, at, &mut actions, &mut Vec::new(), frames);
        }
        self.actions.borrow_mut().push(actions);
    }

    /// Performs the actions that a session has collected over a batch of events.
    pub(super) fn flush_session(self: &Rc<Self>, conn: &mut Conn, at: Moment) {
        let mut published = Vec::new();
        let mut actions = self.actions.borrow_mut().pop().unwrap_or_default();
        if conn.can_resume() {
            conn.session.resume(at.wall, &mut actions);
            self.perform(conn, at, &mut actions, &mut published, &mut Frames::new(1));
        }
        // Fetched entries may lead to another commit.
        loop {
            conn.session.flush(&mut actions);
            if actions.is_empty() {
                break;
            }
            self.perform(conn, at, &mut actions, &mut published, &mut Frames::new(1));
        }
        self.actions.borrow_mut().push(actions);
    }

    pub(super) fn perform(
        self: &Rc<Self>,
        conn: &mut Conn,
        at: Moment,
        actions: &mut Vec<Action>,
        published: &mut Vec<Published>,
        frames: &mut Frames,
    ) {
        let mut events = VecDeque::new();
        loop {
            for action in actions.drain(..) {
                match action {
                    Action::Send(packet @ Packet::Auth(_)) if conn.identity.principal.is_some() => {
                        self.send_packet(conn, at, &packet);
                        events.extend(self.apply_renewed_rules(conn));
                    }
                    Action::Send(packet) => self.send_packet(conn, at, &packet),
                    Action::Deliver { delivery, packet_id, dup, alias } => {
                        self.send_publish(conn, at, Sending { delivery, packet_id, dup, alias }, frames);
                    }
                    Action::Publish { op, message, inbound } => {
                        let permissions = conn.identity.permissions(&self.node.access);
                        let is_allowed = permissions.may_publish(&message.topic, message.qos, message.retain);
                        // The client leaves before it gets a final refusal, so it keeps its messages with QoS 1 and 2.
                        if !permissions.may_connect() {
                            events.push_back(conn.access_is_withdrawn());
                        }
                        let decided = conn.may_publish(&message);
                        let ruling = if is_allowed { decided.unwrap_or(Ruling::Allowed) } else { Ruling::Denied };
                        let next = Published {
                            op,
                            message,
                            inbound,
                            ruling,
                            waited: Duration::ZERO,
                            unwilling: Default::default(),
                        };
                        match decided {
                            Some(_) => published.push(next),
                            None => self.ask_first(conn, Asked::Publish(next)),
                        }
                    }
                    Action::Fetch { from_seq, max } => events.extend(self.fetch(conn, from_seq, max)),
                    Action::Commit { op, commit } => self.commit(conn, op, commit),
                    Action::Authenticate(request) => events.extend(self.authenticate(conn, *request)),
                    Action::Attach(request) => events.extend(self.attach(conn, *request)),
                    Action::Subscribe { op, entries } => self.subscribe(conn, op, entries),
                    Action::Unsubscribe { op, filters } => self.unsubscribe(conn, op, filters),
                    Action::Detach { expiry_secs, will } => {
                        let has_disconnected = self.skim_last_packets(conn, at.now, will);
                        self.detach(conn, expiry_secs, if has_disconnected { WillFate::Discard } else { will });
                    }
                    Action::Leave(unfinished) => conn.rare().unfinished = Some(unfinished),
                    Action::Acknowledged(ticket) => conn.rare().streams.acknowledge(ticket, at.now),
                    Action::Rejected(ticket) => {
                        conn.rare().streams.skip(ticket, at.now);
                        self.report_dropped(conn, counters::STREAM_SKIPPED, 1);
                    }
                    Action::Dropped { cause, count } => self.report_dropped(conn, counters::drop_cause(cause), count),
                    Action::Close(reason) => {
                        if matches!(reason, CloseReason::Refused(ReasonCode::SessionTakenOver)) {
                            self.skim_last_packets(conn, at.now, WillFate::Discard);
                        }
                        // A refused client may keep its socket open, and must not hold the client ID meanwhile.
                        if matches!(reason, CloseReason::Refused(_)) {
                            self.release(conn);
                        }
                        self.close(conn, &reason);
                    }
                }
            }
            let Some(event) = events.pop_front() else { return };
            conn.session.handle(at.now, at.wall, event, actions);
        }
    }

    fn send_packet(&self, conn: &mut Conn, at: Moment, packet: &Packet) {
        if let (Packet::ConnAck(_), Some(Reason::Condition(condition))) = (packet, conn.report.refusal)
            && condition.row().omits_connack
        {
            return;
        }
        self.metrics.packets_sent[counters::kind(packet)].inc();
        if let (Packet::ConnAck(connack), Some(version)) = (packet, conn.session.version())
            && !connack.reason_code.is_error()
        {
            conn.report.accepted = Some(version);
            self.metrics.clients[counters::protocol(version)].inc();
            self.metrics.connects[counters::protocol(version)].inc();
            self.report_connected(conn, version);
        }
        self.trace_sent(conn, at.wall, packet);
        conn.send(packet, &mut self.spare_buffers.borrow_mut());
    }

    fn send_publish(&self, conn: &mut Conn, at: Moment, sending: Sending, frames: &mut Frames) {
        let delivery = &sending.delivery;
        self.metrics.packets_sent[PacketKind::Publish].inc();
        self.metrics.messages_sent[delivery.qos].inc();
        self.metrics.payload_sent[delivery.qos].add(delivery.message.payload.len() as u64);
        let of_tenant = conn.identity.tenant.meter.of_shard(self.index);
        of_tenant.sent.inc();
        of_tenant.sent_bytes.add(delivery.message.payload.len() as u64);
        if let Some(record) = &conn.report.record {
            record.sent.count(delivery.message.payload.len());
        }
        if conn.is_traced(&self.node.trace) {
            let client = conn.session.client_id();
            let text = || format!("sent with QoS {}", delivery.qos as u8);
            self.node.trace.tell(
                at.wall,
                "sent",
                &conn.identity.tenant.id,
                client,
                Some(&delivery.message.topic),
                text,
            );
        }
        conn.send_publish(sending, at.wall, frames, &mut self.spare_buffers.borrow_mut());
        if conn.output.outbox.len() > OUTBOX_HIGH {
            conn.session.hold();
        }
    }

    /// Begins to close the transport of a connection. The remaining output is still written.
    fn close(&self, conn: &mut Conn, reason: &CloseReason) {
        let client = conn.session.client_id();
        debug!(?client, peer = %conn.peer.addr, ?reason, "closing the connection of a client");
        let cause = *conn.report.end_cause.get_or_insert(counters::close_cause(reason));
        conn.phase = Phase::Closing;
        self.report_end(conn, cause);
    }
}
