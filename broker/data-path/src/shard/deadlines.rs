//! Enforces the deadlines of connections: for CONNECT, keep-alive, incomplete packets, and clients that do not read.

use super::Shard;
use super::connection::{Conn, Phase};
use super::isolation::isolate;
use crate::machine::output::OutputShare;
use crate::records::counters;
use crate::records::refusals::Reason;
use base_types::Clock;
use inbox_api::WillFate;
use mqtt_codec::ReasonCode;
use mqtt_session::Event;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Interval at which the end of a login is compared with the date, in case that was corrected.
const CHECK_DATE_EVERY: Duration = Duration::from_secs(60);
/// Time after which a client that reads nothing of its output is disconnected.
const STUCK_AFTER: Duration = Duration::from_secs(60);

/// Time between two checks of a long queue. Its share shrinks as other queues grow, even if it gets no more messages.
const TRIM_EVERY: Duration = Duration::from_millis(250);

impl Conn {
    /// Returns the next deadline of the MQTT session, for example for the client's CONNECT, for its answer to an AUTH,
    /// or for its next packet within the Keep Alive.
    fn session_deadline(&self) -> Option<Instant> {
        // While a service decides about a request of the client, nothing is read, so the client can't miss a deadline.
        if self.is_open() && !self.is_asking() { self.session.poll_timeout() } else { None }
    }

    /// Returns whether the login of the client has ended, for example because its token has expired.
    fn is_login_over(&self, now: Instant, calendar: &dyn Clock) -> bool {
        self.is_open() && self.identity.valid_until.is_some_and(|(at, date)| at <= now || date <= calendar.wall())
    }

    /// Returns the event that ends the connection because the login has ended.
    fn login_is_over(&mut self) -> Event {
        self.identity.valid_until = None;
        self.report.refusal = Some(Reason::LoginEnded);
        Event::Disconnect { reason: ReasonCode::MaximumConnectTime, will: WillFate::Publish }
    }

    /// Returns the earliest time at which something is due for this connection: a deadline of the client, the end of
    /// its login, the end of a pause by a bandwidth limit, a WebSocket ping, or the check of a long queue. The deadline
    /// for the rest of an incomplete packet has a timer of its own, see [`super::read::Input::next_packet_timer`].
    fn deadline(&self, now: Instant) -> Option<Instant> {
        let reading = self.input.throttle.next_start(now);
        let writing = if self.output.outbox.is_empty() { None } else { self.output.throttle.next_start(now) };
        let ping = self.output.ping_due.filter(|_| self.is_open());
        let login = self.identity.valid_until.filter(|_| self.is_open()).map(|(at, _)| at.min(now + CHECK_DATE_EVERY));
        let trim = OutputShare::is_long_queue(self.session.queue_memory()).then(|| now + TRIM_EVERY);
        [self.session_deadline(), login, self.stuck_at(), reading, writing, ping, trim].into_iter().flatten().min()
    }

    /// Returns when the client has taken too long to read its output, or the connection too long to end.
    fn stuck_at(&self) -> Option<Instant> {
        match self.phase {
            Phase::Lingering(until) => Some(until),
            Phase::Gone => None,
            _ => self.output.broken_until.or(self.output.blocked_since.map(|since| since + STUCK_AFTER)),
        }
    }

    fn give_up(&mut self) {
        if self.is_open() && self.output.broken_until.is_none() {
            self.report.end_cause = Some(counters::NOT_READING);
        }
        self.abort();
    }

    /// Forgets the timers of this connection that have fired.
    fn timer_fired(&mut self, now: Instant) {
        self.scheduled = self.scheduled.filter(|at| *at > now);
        self.input.timer_fired(now);
        // The next packet of the client may be there, but the node does not read it now.
        if self.turn.is_waiting() || self.input.throttle.next_start(now).is_some() && !self.is_closed_by_client() {
            self.session.progress(now);
        }
    }
}

impl Shard {
    /// Handles each connection whose timer is due: disconnects a client that has missed a deadline, sends a WebSocket
    /// ping, or continues after a pause by a bandwidth limit.
    pub(super) async fn timer_loop(self: Rc<Self>) {
        loop {
            self.timers.wait(&*self.node.clock).await;
            let now = self.node.clock.now();
            self.list_postponed();
            while let Some(session) = self.timers.due(now) {
                let Some(conn) = self.find(session) else { continue };
                isolate(&conn, || self.handle_timer(&conn, now));
            }
        }
    }

    fn handle_timer(self: &Rc<Self>, conn: &Rc<RefCell<Conn>>, now: Instant) {
        let mut conn_ref = conn.borrow_mut();
        conn_ref.timer_fired(now);
        conn_ref.ping_if_due(now);
        let is_stuck = conn_ref.stuck_at().is_some_and(|at| at <= now);
        let is_packet_late = conn_ref.is_packet_late(now);
        drop(conn_ref);
        if is_stuck {
            conn.borrow_mut().give_up();
        } else if is_packet_late {
            let event = conn.borrow_mut().packet_is_late();
            self.dispatch_to(conn, event);
        } else if conn.borrow().is_login_over(now, &*self.node.calendar) {
            let event = conn.borrow_mut().login_is_over();
            self.dispatch_to(conn, event);
        } else if conn.borrow().session_deadline().is_some_and(|at| at <= now) {
            self.dispatch_to(conn, Event::Timeout);
        }
        let mut conn_ref = conn.borrow_mut();
        self.trim_queue(&mut conn_ref, self.moment());
        conn_ref.wake_if_throttled();
        self.schedule(&mut conn_ref, now);
    }

    /// Sets a timer for the next deadline of a connection, unless an earlier timer is set already.
    pub(super) fn schedule(&self, conn: &mut Conn, now: Instant) {
        if let Some(at) = conn.deadline(now)
            && conn.scheduled.is_none_or(|scheduled| at < scheduled)
        {
            conn.scheduled = Some(at);
            self.timers.set(at, Some(conn.me));
        }
        if let Some(at) = conn.input.next_packet_timer() {
            self.timers.set(at, Some(conn.me));
        }
    }
}
