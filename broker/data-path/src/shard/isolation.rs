//! Ends a connection whose code has panicked, so that the other connections of its thread go on.
//!
//! The connection ends like a lost one: its session is released, and its will is published. If that panics too, the
//! node fails, because the session could stay taken for ever.

use super::Shard;
use super::connection::Conn;
use super::read::Stage;
use crate::delivery::live::SessionRef;
use crate::records::counters;
use base_task::Task;
use std::cell::RefCell;
use std::rc::Rc;
use tracing::error;

/// Work for a single connection.
pub(super) const CONNECTION: Task = base_task::isolated("client connection");

/// Does some work for a connection, which the caller must not have borrowed. If the work panics, ends the connection
/// and returns `None`.
#[inline]
pub(super) fn isolate<T>(conn: &RefCell<Conn>, work: impl FnOnce() -> T) -> Option<T> {
    CONNECTION.catch(work).inspect_err(|_| conn.borrow_mut().end_after_panic()).ok()
}

impl Shard {
    /// Starts a task for a connection. If the task panics, ends the connection.
    pub(super) fn spawn_for(self: &Rc<Self>, session: SessionRef, work: impl Future<Output = ()> + 'static) {
        let (shard, work) = (Rc::clone(self), CONNECTION.catching(Box::pin(work)));
        super::SHARD.spawn_local(async move {
            if work.await.is_err()
                && let Some(conn) = shard.find(session)
            {
                conn.borrow_mut().end_after_panic();
            }
        });
    }
}

impl Conn {
    #[cold]
    fn end_after_panic(&mut self) {
        error!(
            client = self.session.client_id().map_or("", |id| id.as_str()),
            peer = %self.peer.addr,
            "closed the connection of this client, because the code that serves it has panicked; the client can connect \
             again"
        );
        self.report.end_cause = Some(counters::INTERNAL_ERROR);
        // Reading could panic again.
        self.input.stage = Stage::Ended;
        self.abort();
    }
}
