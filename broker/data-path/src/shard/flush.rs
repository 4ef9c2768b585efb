//! Task of a shard that writes the output of the connections (the flusher). The task runs after the other ready tasks
//! of its thread, so that it can write all new output of a connection together. Each of its runs is a round of
//! `turns.rs`.

use super::connection::Conn;
use super::isolation::isolate;
use super::pace::Pace;
use super::turns::Share;
use super::{Moment, Shard};
use crate::delivery::live::SessionRef;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Instant;

/// Connections of a tenant whose output is not written yet.
#[derive(Default)]
pub(super) struct Unwritten {
    /// Connections for the next flush.
    dirty: RefCell<VecDeque<Rc<RefCell<Conn>>>>,
    /// Rest of a flush that the end of a turn has interrupted.
    flushing: RefCell<VecDeque<Rc<RefCell<Conn>>>>,
    pace: RefCell<Pace>,
}

impl Unwritten {
    pub(super) fn is_interrupted(&self) -> bool {
        !self.flushing.borrow().is_empty()
    }

    fn is_paused(&self, now: Instant) -> bool {
        self.pace.borrow().is_paused(now)
    }

    /// Begins a flush if there is output, unless it should wait for more.
    fn begin_flush(&self, more_comes: bool, now: Instant) {
        let connections = self.dirty.borrow().len();
        if connections > 0 && !self.is_interrupted() && self.pace.borrow_mut().try_begin(connections, more_comes, now) {
            self.flushing.swap(&self.dirty);
        }
    }

    fn end_flush(&self, now: Instant) {
        self.pace.borrow_mut().end(!self.dirty.borrow().is_empty(), now);
    }
}

impl Conn {
    /// Returns whether [`Shard::flush`] has something to do for the connection. After most acknowledgements of a
    /// subscriber, it has not.
    pub(super) fn needs_flush(&self) -> bool {
        !self.output.outbox.is_empty()
            || !self.is_open()
            || self.session.has_inbox()
            || self.session.is_held()
            || !self.retained.is_empty()
            || self.reads_streams()
    }
}

impl Shard {
    /// Marks a connection, so that [`Shard::flush_loop`] writes its output next. `conn_ref` is the borrowed content of
    /// `conn`.
    pub(super) fn mark_dirty(&self, conn: &Rc<RefCell<Conn>>, conn_ref: &mut Conn) {
        if !conn_ref.is_dirty {
            conn_ref.is_dirty = true;
            conn_ref.turn.share.output.dirty.borrow_mut().push_back(Rc::clone(conn));
            self.list(&conn_ref.turn.share);
        }
    }

    pub(super) fn wake_flusher(&self) {
        if let Some(waker) = self.flusher.borrow_mut().take() {
            waker.wake();
        }
    }

    /// Sends messages to other shards and nodes, and writes the output of all connections that were marked since the
    /// last flush.
    pub(super) async fn flush_loop(self: Rc<Self>) {
        let mut shares = Vec::new();
        loop {
            poll_fn(|cx| {
                if !self.has_output() {
                    *self.flusher.borrow_mut() = Some(cx.waker().clone());
                    return Poll::Pending;
                }
                Poll::Ready(())
            })
            .await;
            self.send_outgoing();
            std::mem::swap(&mut shares, &mut self.shares.listed.borrow_mut());
            let (mut at, mut has_called) = (self.moment(), false);
            for share in shares.drain(..) {
                share.is_listed.set(false);
                share.begin_round();
                self.flush_share(&share, &mut at);
                has_called |= self.call_waiting(&share, at.now);
                let (output, is_dirty) = (&share.output, !share.output.dirty.borrow().is_empty());
                if share.has_waiting() || output.is_interrupted() || is_dirty && !output.is_paused(at.now) {
                    self.list(&share);
                } else if is_dirty {
                    self.list_later(&share, at.now);
                }
            }
            if has_called || self.has_output() {
                // Tokio polls the sockets, and the tasks that became ready run first. The next flush covers their
                // output.
                tokio::task::yield_now().await;
            }
        }
    }

    fn has_output(&self) -> bool {
        !self.shares.listed.borrow().is_empty() || self.outgoing.is_ready()
    }

    /// Writes the output of a tenant's connections, until the end of its turn.
    fn flush_share(self: &Rc<Self>, share: &Rc<Share>, at: &mut Moment) {
        let competes = self.node.tenants.compete();
        share.output.begin_flush(competes && share.has_waiting(), at.now);
        while share.has_time() {
            let Some(conn) = share.output.flushing.borrow_mut().pop_front() else { break };
            isolate(&conn, || self.flush(&conn, *at));
            if competes {
                at.now = self.charge(share, at.now);
            }
        }
        if !share.output.is_interrupted() {
            share.output.end_flush(at.now);
        }
    }

    /// Drops the output that waits when the shard ends. A connection and its share would keep each other alive.
    pub(super) fn forget_output(&self) {
        for share in self.shares.listed.take().into_iter().chain(self.shares.later.take()) {
            drop((share.output.dirty.take(), share.output.flushing.take()));
        }
    }

    fn flush(self: &Rc<Self>, conn: &Rc<RefCell<Conn>>, at: Moment) {
        let mut conn_ref = conn.borrow_mut();
        conn_ref.is_dirty = false;
        self.flush_session(&mut conn_ref, at);
        self.send_retained(&mut conn_ref, at);
        self.send_streams(&mut conn_ref, at);
        self.write(&mut conn_ref, at.now);
        let queued = conn_ref.session.queue_length();
        conn_ref.output.memory.set_queue_length(queued);
        if conn_ref.wants_retained() || conn_ref.can_resume() {
            self.flush_again(conn_ref.me);
        }
        self.schedule(&mut conn_ref, at.now);
        conn_ref.wake_if_needed();
    }

    pub(super) fn write(&self, conn: &mut Conn, now: Instant) {
        let bytes_per_sec = conn.session.settings().out_bound_band_width;
        conn.write(&mut self.spare_buffers.borrow_mut(), &self.metrics, bytes_per_sec, now);
    }

    /// Flushes a connection again after the other tasks of the shard had their turn.
    pub(super) fn flush_again(self: &Rc<Self>, me: SessionRef) {
        let shard = Rc::clone(self);
        super::SHARD.spawn_local(async move {
            tokio::task::yield_now().await;
            if let Some(conn) = shard.find(me) {
                shard.mark_dirty(&conn, &mut conn.borrow_mut());
            }
        });
    }
}
