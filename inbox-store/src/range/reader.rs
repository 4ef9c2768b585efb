//! Reads message queues for connections: from memory at once, or from disk on other threads.

use super::read_disk::EXPIRED_PER_READ;
use crate::coproc::Shared;
use crate::remote::follow::fetch_from_leader;
use crate::tail::Page;
use crate::timer::ExpiredEntries;
use base_kv_api::{KvError, KvRead, RangeClient};
use base_types::{ClientKey, Clock};
use inbox_api::{Entry, InboxError, InboxFuture, SessionVersion};
use parking_lot::Mutex;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::timeout;

/// Time within which a node that has lost its replica begins to use those of other nodes.
const SWITCH_WAIT: Duration = Duration::from_millis(250);

/// Reader for the message queues of all sessions.
///
/// Threads that serve clients call it, so it must not make them wait: neither for the disk, nor for the state of the
/// sessions while a command changes it. If thousands of clients return at the same moment, their queues are read in
/// turns. The next turn begins only when the connection has taken the messages of an earlier one, so that the clients
/// with queues can't keep a thread from serving others.
pub(crate) struct QueueReader {
    pub(super) range: Arc<dyn RangeClient>,
    pub(super) shared: Arc<Shared>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) expired: Arc<Mutex<ExpiredEntries>>,
    /// Runtime with the threads that read from disk, and the number of queues that they may read at the same time.
    /// `None` if the caller's thread reads.
    pub(super) threads: Option<(Handle, Semaphore)>,
}

/// Request for messages of one queue, see [`crate::InboxStore::fetch`].
#[derive(Clone)]
pub(crate) struct Request {
    pub(crate) inbox: ClientKey,
    pub(crate) version: SessionVersion,
    pub(crate) from_seq: u64,
    pub(crate) max: usize,
    pub(crate) max_bytes: usize,
}

impl QueueReader {
    pub(super) fn fetch(self: &Arc<Self>, request: Request) -> InboxFuture<Vec<Entry>> {
        if self.threads.is_none() {
            return Box::pin(std::future::ready(self.read_here(request)));
        }
        if let Some(result) = self.read_memory(&request) {
            return Box::pin(std::future::ready(result));
        }
        let reader = Arc::clone(self);
        Box::pin(async move {
            match reader.read_in_turn(request.clone()).await {
                // The replica may have moved to another node while the read waited for its turn.
                Err(InboxError::Unavailable { .. }) if reader.has_lost_replica().await => {
                    fetch_from_leader(Arc::clone(&reader.range), request).await
                }
                Err(InboxError::Fenced) if reader.range.is_remote() => {
                    fetch_from_leader(Arc::clone(&reader.range), request).await
                }
                read => read.inspect_err(|error| report_unreadable(&request, error)),
            }
        })
    }

    /// Does some work on another thread, as soon as few enough queues and streams are being read.
    async fn in_turn<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, InboxError> + Send + 'static,
    ) -> Result<T, InboxError> {
        let Some((runtime, turns)) = &self.threads else { return work() };
        // The turn ends when the caller polls this future and gets the messages.
        let _turn = turns.acquire().await.map_err(unavailable)?;
        base_task::critical("queue reader").spawn_blocking_on(runtime, work).await.map_err(unavailable)?
    }

    async fn read_in_turn(self: &Arc<Self>, mut request: Request) -> Result<Vec<Entry>, InboxError> {
        loop {
            let (reader, this) = (Arc::clone(self), request.clone());
            match self.in_turn(move || reader.read(&this)).await? {
                ControlFlow::Break(entries) => return Ok(entries),
                ControlFlow::Continue(next) => request.from_seq = next,
            }
        }
    }

    fn read_here(&self, mut request: Request) -> Result<Vec<Entry>, InboxError> {
        loop {
            match self.read(&request)? {
                ControlFlow::Break(entries) => return Ok(entries),
                ControlFlow::Continue(next) => request.from_seq = next,
            }
        }
    }

    /// Calls `with` with a snapshot of the replica, in turn with the reads of queues.
    pub(crate) async fn with_keys<T: Send + 'static>(
        &self,
        with: impl FnOnce(&dyn KvRead) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, InboxError> {
        let (range, mut with, mut read) = (Arc::clone(&self.range), Some(with), None);
        self.in_turn(move || {
            let mut once = |keys: &dyn KvRead| with.take().map(|with| with(keys)).transpose().map(|it| read = it);
            range.read(&mut once).map_err(unavailable)?;
            read.ok_or_else(|| unavailable("the replica was not read"))
        })
        .await
    }

    /// Returns whether this node uses the replicas of other nodes, or begins to do so in a moment.
    async fn has_lost_replica(&self) -> bool {
        timeout(SWITCH_WAIT, self.range.until_remote(true)).await.is_ok()
    }

    /// Reads messages that are in memory. Returns `None` if some have to be read from disk, or if another thread uses
    /// the state of the sessions.
    fn read_memory(&self, request: &Request) -> Option<Result<Vec<Entry>, InboxError>> {
        let &Request { version, from_seq, max, max_bytes, .. } = request;
        let mut state = self.shared.state.try_lock()?;
        if state.is_on_disk(version, from_seq) {
            return None;
        }
        let plan = state.plan_fetch(version, from_seq, Page::new(max, max_bytes), self.clock.wall());
        drop(state);
        let Some(plan) = plan else { return Some(Err(InboxError::Fenced)) };
        self.report_expired(version, &plan.expired);
        Some(Ok(plan.cached.entries))
    }

    /// Reads messages from disk and memory. Blocks. If it finds only a long run of expired ones, it returns the number
    /// at which to continue, because an empty result would look like the end of the queue.
    fn read(&self, request: &Request) -> Result<ControlFlow<Vec<Entry>, u64>, InboxError> {
        let &Request { version, from_seq, max, max_bytes, .. } = request;
        let now = self.clock.wall();
        let plan = self.shared.state.lock().plan_fetch(version, from_seq, Page::new(max, max_bytes), now);
        let Some(mut plan) = plan else { return Err(InboxError::Fenced) };
        if !plan.disk.is_empty() {
            let mut page = Page::new(max, max_bytes);
            let read = self.read_disk(version.incarnation, plan.disk.clone(), plan.sent_upto, now, &mut page);
            let expired = read.map_err(unavailable)?;
            let read_upto = page.entries.iter().map(|entry| entry.seq).chain(expired.iter().copied()).max();
            let read_upto = read_upto.unwrap_or(plan.disk.start.saturating_sub(1));
            if page.entries.is_empty() && expired.len() >= EXPIRED_PER_READ {
                self.report_expired(version, &expired);
                return Ok(ControlFlow::Continue(read_upto + 1));
            }
            plan.expired.extend(expired);
            let is_complete = {
                let mut state = self.shared.state.lock();
                state.record_fetched(version, &page.accounts);
                state.is_read_upto(version, read_upto, plan.disk.end)
            };
            // Entries in memory follow those on disk. Append them only when all of the latter have been read.
            match is_complete {
                None => return Err(InboxError::Fenced),
                Some(false) => {}
                Some(true) => page.append(plan.cached),
            }
            plan.cached = page;
        }
        self.report_expired(version, &plan.expired);
        Ok(ControlFlow::Break(plan.cached.entries))
    }

    /// Lets the timer task remove messages that have expired in their queue.
    pub(super) fn report_expired(&self, version: SessionVersion, expired: &[u64]) {
        if !expired.is_empty() {
            self.expired.lock().add(version, expired);
            self.shared.wake.notify_one();
        }
    }
}

fn unavailable(cause: impl ToString) -> InboxError {
    InboxError::Unavailable { cause: cause.to_string() }
}

fn report_unreadable(request: &Request, error: &InboxError) {
    if let InboxError::Unavailable { cause } = error {
        let client = &request.inbox.client;
        tracing::error!(error = cause, %client, "can't read the message queue of client {client}: {cause}");
    }
}
