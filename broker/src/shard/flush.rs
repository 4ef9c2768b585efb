//! Task of a shard that writes the output of the connections (the flusher). The task runs after the other ready tasks
//! of its thread, so that it can write all new output of a connection together.

use super::connection::Conn;
use super::isolation::isolate;
use super::{Moment, Shard};
use crate::delivery::live::SessionRef;
use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Instant;

impl Conn {
    /// Returns whether [`Shard::flush`] has something to do for the connection. After most acknowledgements of a
    /// subscriber, it has not.
    pub(super) fn needs_flush(&self) -> bool {
        !self.output.outbox.is_empty()
            || !self.is_open()
            || self.session.has_inbox()
            || self.session.is_held()
            || !self.retained.is_empty()
    }
}

impl Shard {
    /// Marks a connection, so that [`Shard::flush_loop`] writes its output next. `conn_ref` is the borrowed content of
    /// `conn`.
    pub(super) fn mark_dirty(&self, conn: &Rc<RefCell<Conn>>, conn_ref: &mut Conn) {
        if !conn_ref.is_dirty {
            conn_ref.is_dirty = true;
            self.dirty.borrow_mut().push(Rc::clone(conn));
            self.wake_flusher();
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
            let dirty = std::mem::take(&mut *self.dirty.borrow_mut());
            let at = self.moment();
            for conn in &dirty {
                isolate(conn, || self.flush(conn, at));
            }
            self.reuse_list(dirty);
            if self.has_output() {
                // Tasks that became ready meanwhile run first, so that the next flush covers their output.
                tokio::task::yield_now().await;
            }
        }
    }

    fn has_output(&self) -> bool {
        !self.dirty.borrow().is_empty() || self.outgoing.is_ready()
    }

    /// Reuses the memory of the list of flushed connections for the next flush, unless connections are already marked
    /// for that flush.
    fn reuse_list(&self, mut flushed: Vec<Rc<RefCell<Conn>>>) {
        let mut list = self.dirty.borrow_mut();
        if list.is_empty() {
            flushed.clear();
            *list = flushed;
        }
    }

    fn flush(self: &Rc<Self>, conn: &Rc<RefCell<Conn>>, at: Moment) {
        let mut conn_ref = conn.borrow_mut();
        conn_ref.is_dirty = false;
        self.flush_session(&mut conn_ref, at);
        self.send_retained(&mut conn_ref, at);
        self.write(&mut conn_ref, at.now);
        if conn_ref.wants_retained() || conn_ref.can_resume() {
            self.flush_again(conn_ref.me);
        }
        self.schedule(&mut conn_ref, at.now);
        conn_ref.wake_if_needed();
    }

    pub(super) fn write(&self, conn: &mut Conn, now: Instant) {
        let bytes_per_sec = conn.identity.tenant.settings.out_bound_band_width;
        conn.write(&mut self.spare_buffers.borrow_mut(), &self.metrics, bytes_per_sec, now);
    }

    /// Flushes a connection again after the other tasks of the shard had their turn.
    fn flush_again(self: &Rc<Self>, me: SessionRef) {
        let shard = Rc::clone(self);
        super::SHARD.spawn_local(async move {
            tokio::task::yield_now().await;
            if let Some(conn) = shard.find(me) {
                shard.mark_dirty(&conn, &mut conn.borrow_mut());
            }
        });
    }
}
