//! Serves one connection from its first byte to its last: writes, closes and reads whenever its task is woken.

use super::Shard;
use super::connection::{Conn, Phase};
use super::isolation::isolate;
use super::read::{Stage, Step};
use super::turns::TURN;
use crate::records::counters;
use mqtt_session::Event;
use mqtt_transport::Transport;
use std::cell::RefCell;
use std::ops::ControlFlow;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};
use tokio::io::AsyncWrite;
use tokio_util::io::poll_read_buf;

/// Number of steps in a row of one connection before the others of its thread get their turn.
const STEPS_IN_A_ROW: usize = 4;

/// Maximum time for which a closed connection waits until the client has closed it too.
const LINGER: Duration = Duration::from_secs(2);

impl Conn {
    fn has_sent_disconnect(&self) -> bool {
        self.report.end_cause == Some(counters::BY_CLIENT)
    }

    /// Returns whether the connection has nothing to do until its client sends more, as after most reads. The task of
    /// `cx` is woken then.
    fn has_read_all(&self, cx: &mut Context<'_>) -> bool {
        let Transport::Tcp(stream) = &self.transport else { return false };
        let is_waiting = self.input.is_empty() && self.output.blocked_since.is_none() && self.is_open();
        is_waiting && !self.is_paused() && !self.uses_throttle() && stream.poll_read_ready(cx).is_pending()
    }
}

impl Shard {
    /// Serves a connection until its transport is gone.
    pub(super) async fn serve(self: Rc<Self>, conn: Rc<RefCell<Conn>>) {
        std::future::poll_fn(|cx| isolate(&conn, || self.poll_conn(&conn, cx)).unwrap_or(Poll::Ready(()))).await;
        self.finish(&conn);
    }

    fn poll_conn(self: &Rc<Self>, conn: &Rc<RefCell<Conn>>, cx: &mut Context<'_>) -> Poll<()> {
        let is_called = conn.borrow_mut().turn.answer_call();
        if !self.node.tenants.compete() {
            return self.poll_steps(conn, cx, is_called, None);
        }
        let (share, began) = (Rc::clone(&conn.borrow().turn.share), self.node.clock.now());
        let is_behind = !is_called && conn.borrow().turn.is_behind_others();
        let polled = self.poll_steps(conn, cx, is_called, Some(if is_behind { began } else { began + TURN }));
        let now = self.charge(&share, began);
        if is_called {
            self.call_next(&share, now);
        }
        polled
    }

    /// Writes, and reads in a few steps. From `until` on, the connection must wait for its next turn to read.
    fn poll_steps(
        self: &Rc<Self>,
        conn: &Rc<RefCell<Conn>>,
        cx: &mut Context<'_>,
        is_called: bool,
        until: Option<Instant>,
    ) -> Poll<()> {
        for number in 0..=STEPS_IN_A_ROW {
            let at = self.moment();
            let mut conn_ref = conn.borrow_mut();
            conn_ref.set_waker(cx);
            self.write_remaining(conn, &mut conn_ref, at.now);
            if !conn_ref.is_open() {
                match ready!(self.poll_close(&mut conn_ref, at.now, cx)) {
                    ControlFlow::Continue(()) => continue,
                    ControlFlow::Break(()) => return Poll::Ready(()),
                }
            }
            if !self.may_read(&mut conn_ref, at.now) {
                if conn_ref.is_held_by_quota(at.now) && self.answer_pings_ahead(&mut conn_ref, cx, at) {
                    self.mark_dirty(conn, &mut conn_ref);
                }
                return Poll::Pending;
            }
            let size = self.batch_size(&conn_ref.turn, is_called, at.now);
            let has_had_its_turn = number == STEPS_IN_A_ROW || number > 0 && !is_called && conn_ref.input.has_more;
            let is_late = until.is_some_and(|until| until <= at.now);
            if is_late || has_had_its_turn || size == 0 && conn_ref.input.begins_with_publish() {
                if self.node.other_nodes.is_in_cluster() {
                    conn_ref.postpone_connect(&self.node.stalls, at.now);
                }
                self.wait_for_turn(&mut conn_ref, is_called && number == 0);
                return Poll::Pending;
            }
            let mut step = Step { at, size, published: Vec::new() };
            let handled = self.poll_packets(&mut conn_ref, cx, &mut step);
            if handled.is_ready() {
                if conn_ref.needs_flush() {
                    self.mark_dirty(conn, &mut conn_ref);
                } else {
                    self.schedule(&mut conn_ref, at.now);
                }
            }
            drop(conn_ref);
            if !step.published.is_empty() {
                self.route(conn, at, step.published);
            }
            ready!(handled);
            if conn.borrow().has_read_all(cx) {
                return Poll::Pending;
            }
        }
        // The connection is being closed, which takes more steps.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Writes output that the transport did not take before. New output is written by the task in `flush.rs`.
    fn write_remaining(self: &Rc<Self>, conn: &Rc<RefCell<Conn>>, conn_ref: &mut Conn, now: Instant) {
        let output = &conn_ref.output;
        if output.blocked_since.is_none() && !output.throttle.is_used() && conn_ref.is_open() {
            return;
        }
        self.write(conn_ref, now);
        self.schedule(conn_ref, now);
        if conn_ref.wants_retained() || conn_ref.can_resume() {
            self.mark_dirty(conn, conn_ref);
        }
    }

    /// Takes the next step to close a transport. Returns [`ControlFlow::Break`] once the transport is gone.
    fn poll_close(&self, conn: &mut Conn, now: Instant, cx: &mut Context<'_>) -> Poll<ControlFlow<()>> {
        match conn.phase {
            Phase::Open => {}
            Phase::Closing if conn.output.is_held || !conn.output.outbox.is_empty() => return Poll::Pending,
            // A client sends nothing after DISCONNECT [MQTT-3.14.4-1], but TLS and WebSocket still close themselves.
            Phase::Closing if conn.has_sent_disconnect() && matches!(conn.transport, Transport::Tcp(_)) => {
                return Poll::Ready(ControlFlow::Break(()));
            }
            Phase::Closing => {
                // An error does not matter: the client may have closed the transport first.
                let _ = ready!(Pin::new(&mut conn.transport).poll_shutdown(cx));
                conn.phase = Phase::Lingering(now + LINGER);
                self.schedule(conn, now);
            }
            Phase::Lingering(_) | Phase::Gone if conn.input.stage == Stage::Postponed => return Poll::Pending,
            Phase::Lingering(_) => {
                self.skim_while_lingering(conn);
                conn.input.bytes.reserve(1024);
                let read = ready!(poll_read_buf(Pin::new(&mut conn.transport), cx, &mut conn.input.bytes));
                if !read.is_ok_and(|count| count > 0) {
                    return Poll::Ready(ControlFlow::Break(()));
                }
            }
            Phase::Gone => return Poll::Ready(ControlFlow::Break(())),
        }
        Poll::Ready(ControlFlow::Continue(()))
    }

    /// Returns whether packets may be read from the client now. If not, the task of the connection is woken when they
    /// may.
    fn may_read(&self, conn: &mut Conn, now: Instant) -> bool {
        // No limit delays a DISCONNECT that was read already, because the keep-alive could expire and publish the will.
        let is_limited = !conn.input.begins_with_disconnect();
        conn.input.is_paused = conn.is_paused() || is_limited && conn.has_unrouted() && self.node.unrouted.is_high();
        if conn.input.is_paused {
            conn.input.packet_due = None;
            return false;
        }
        (!is_limited || conn.input.throttle.next_start(now).is_none()) && !conn.turn.is_waiting()
    }

    /// Removes a connection whose transport is gone. If the connection owned the session of its client,
    /// [`Shard::detach`] releases the session.
    fn finish(self: &Rc<Self>, conn: &Rc<RefCell<Conn>>) {
        let (at, mut published) = (self.moment(), Vec::new());
        // If the broker gave up the transport, the session does not know this yet. It may still have messages with QoS
        // 0 from the client.
        self.handle(&mut conn.borrow_mut(), at, Event::TransportClosed, &mut published);
        if !published.is_empty() {
            self.route(conn, at, published);
        }
        let mut conn_ref = conn.borrow_mut();
        let cause = conn_ref.report.end_cause.unwrap_or(counters::TRANSPORT_CLOSED);
        self.metrics.connections[counters::layer(conn_ref.peer.kind)].dec();
        let node = self.node.metrics.node();
        match conn_ref.report.accepted {
            Some(version) => {
                self.metrics.clients[counters::protocol(version)].dec();
                node.disconnects.inc(cause);
            }
            None => node.refused.inc(cause),
        }
        conn_ref.log_refusal(cause);
        self.report_end(&mut conn_ref, cause);
        conn_ref.phase = Phase::Gone;
        let slot = conn_ref.me.slot as usize;
        self.release(&mut conn_ref);
        if let Some(rare) = &mut conn_ref.rare {
            rare.discard_will = None;
        }
        drop(conn_ref);
        self.conns.borrow_mut().try_remove(slot);
        if self.shutting_down.get() {
            self.mailbox.wake();
        }
    }
}
