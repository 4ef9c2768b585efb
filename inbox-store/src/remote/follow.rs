//! Keeps the index of all sessions up to date while this node has no replica of them: asks the leader for changes, and
//! notifies the connections of this node.

use crate::coproc::Shared;
use crate::index::{KnownSessions, ListedClient, SessionIndex};
use crate::range::SessionRange;
use crate::range::reader::Request;
use crate::remote::query::{Changes, Page, Position, Query, RemoteNode, read_fetched};
use crate::state::Notice;
use base_kv_api::{MutateError, RangeClient, RangeId};
use base_types::NodeId;
use base_types::wire::WireError;
use bytes::Bytes;
use inbox_api::{Entry, InboxError};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

/// Pause after the leader has refused a query.
const AGAIN: Duration = Duration::from_millis(20);
/// Time without an answer of the leader after which this node can't serve clients with persistent sessions.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Maximum number of simultaneous queries of [`Follower::catch_up`]. With a single one, a call would wait for two
/// round trips to the leader.
const QUERIES_MAX: usize = 4;

/// Follower of the sessions on a node without a replica.
pub(crate) struct Follower {
    range: Arc<dyn RangeClient>,
    shared: Arc<Shared>,
    node: NodeId,
    /// Position up to which the index has all changes; `None` while there is no index.
    position: Mutex<Option<Position>>,
    answered: Mutex<Option<Instant>>,
    /// Number of calls of [`Follower::catch_up`] so far.
    calls: AtomicU64,
    /// Number of these calls that the answers so far cover.
    covered: AtomicU64,
    /// Permits to ask a query for these calls. The calls that wait for one share the next query.
    queries: Semaphore,
}

impl Follower {
    pub(crate) fn new(range: Arc<dyn RangeClient>, shared: Arc<Shared>, node: NodeId) -> Arc<Self> {
        let (position, answered, calls, covered) = Default::default();
        Arc::new(Self { range, shared, node, position, answered, calls, covered, queries: Semaphore::new(QUERIES_MAX) })
    }

    /// Follows the leader whenever this node has no replica. Never returns.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            self.range.until_remote(true).await;
            tokio::select! {
                () = self.follow() => {}
                () = self.range.until_remote(false) => self.use_replica(),
            }
        }
    }

    /// Returns the range whose sessions the index has.
    pub(super) fn lineage(&self) -> Option<RangeId> {
        self.position.lock().and_then(|position| position.range)
    }

    /// Returns the reason why this node can't serve clients with persistent sessions.
    pub(super) fn trouble(&self) -> Option<&'static str> {
        let answered = *self.answered.lock();
        match answered {
            None => {
                Some("this node has no replica of the store, and still reads the list of all sessions from the leader")
            }
            Some(at) if at.elapsed() > SILENCE_MAX => {
                Some("this node has no replica of the store, and the leader does not answer")
            }
            Some(_) => None,
        }
    }

    async fn follow(&self) {
        let mut heard = 0;
        loop {
            let since = *self.position.lock();
            let followed = match since {
                None => self.list().await,
                Some(since) => {
                    let remote_node = Some(RemoteNode { node: self.node, heard });
                    self.ask_changes(since, remote_node, false).await.map(|changes| heard = changes.number)
                }
            };
            match followed {
                Ok(()) => self.shared.state.lock().forget_if_removed(),
                Err(error) => {
                    tracing::debug!(%error, "this node has no replica of the persistent sessions, and the leader does not answer yet");
                    sleep(AGAIN).await;
                }
            }
        }
    }

    async fn query_changes(
        &self,
        since: Position,
        remote_node: Option<RemoteNode>,
        is_fresh: bool,
    ) -> Result<Changes, MutateError> {
        let answer = self.range.ask(Query::Changes { since, remote_node }.encode(), is_fresh).await?;
        Changes::decode(answer).map_err(|error| MutateError::Stopped { cause: error.to_string() })
    }

    /// Asks for the sessions that have changed since a position, and updates the index.
    async fn ask_changes(
        &self,
        since: Position,
        remote_node: Option<RemoteNode>,
        is_fresh: bool,
    ) -> Result<Changes, MutateError> {
        let mut changes = self.query_changes(since, remote_node, is_fresh).await?;
        let mut notices = Vec::new();
        {
            let mut position = self.position.lock();
            match (changes.position, *position) {
                // The leader no longer knows the changes since that position.
                (None, Some(present)) if present == since => *position = None,
                (Some(next), Some(present)) if next.range == present.range && next.index >= present.index => {
                    self.update(std::mem::take(&mut changes.clients), &mut notices);
                    *position = Some(next);
                }
                // Another answer has brought these changes before.
                _ => {}
            }
        }
        let queued = changes.queued.drain(..).map(|(client, version)| Notice::Queued(Arc::new(client), version));
        notices.extend(queued);
        *self.answered.lock() = Some(Instant::now());
        self.shared.tell(notices);
        Ok(changes)
    }

    /// Updates entries of the index, and adds notices for the connections of this node that have lost their sessions.
    fn update(&self, clients: Vec<ListedClient>, notices: &mut Vec<Notice>) {
        let mut index = self.shared.index.lock();
        for listed in clients {
            let client = listed.client.clone();
            if let Some(lost) = index.update(listed) {
                notices.push(Notice::Fenced(Arc::new(client), lost));
            }
        }
        drop(index);
        self.shared.will_gone.notify_waiters();
    }

    /// Reads the list of all sessions from the leader, and replaces the index.
    async fn list(&self) -> Result<(), MutateError> {
        let (mut index, mut position, mut after) = (SessionIndex::new(self.node), None, None);
        loop {
            let answer = self.range.ask(Query::List { after }.encode(), position.is_none()).await?;
            let page = Page::decode(answer).map_err(|error| MutateError::Stopped { cause: error.to_string() })?;
            let known: &mut Position = position.get_or_insert(page.position);
            if page.position.range != known.range {
                return Err(MutateError::Joining);
            }
            // A leader that was replaced a moment ago may describe an earlier state.
            known.index = known.index.min(page.position.index);
            after = page.clients.last().map(|listed| listed.client.clone());
            for listed in page.clients {
                index.update(listed);
            }
            if page.is_last || after.is_none() {
                break;
            }
            // Otherwise the leader could forget the changes of the earlier pages before the list is complete.
            if known.index < page.position.index {
                self.apply_changes(&mut index, known).await?;
            }
        }
        // If this node had a replica until now, the sessions are known from there.
        let lost = self.shared.held_here().into_iter().filter(|(client, version)| !index.owns(client, *version));
        let lost = lost.map(|(client, version)| Notice::Fenced(Arc::new(client), version)).collect();
        *self.shared.index.lock() = index;
        self.shared.uses_index.store(true, Ordering::Release);
        *self.position.lock() = position;
        *self.answered.lock() = Some(Instant::now());
        self.shared.will_gone.notify_waiters();
        self.shared.tell(lost);
        Ok(())
    }

    /// Brings an incomplete index from `position` up to date.
    async fn apply_changes(&self, index: &mut SessionIndex, position: &mut Position) -> Result<(), MutateError> {
        loop {
            let changes = self.query_changes(*position, None, false).await?;
            *position = changes.position.ok_or(MutateError::Joining)?;
            for listed in changes.clients {
                index.update(listed);
            }
            if changes.is_all {
                return Ok(());
            }
        }
    }

    /// Uses the new replica on this node instead of the index.
    fn use_replica(&self) {
        (*self.position.lock(), *self.answered.lock()) = (None, None);
        // Connections read their queues at the leader before the index is complete, so they are reminded without one
        // too.
        self.shared.uses_index.store(false, Ordering::Release);
        let held = std::mem::replace(&mut *self.shared.index.lock(), SessionIndex::new(self.node)).held_here();
        let notices = {
            let mut state = self.shared.state.lock();
            state.remind();
            let lost = held.into_iter().filter(|(client, version)| !state.owns(client, *version));
            let lost: Vec<_> = lost.map(|(client, version)| Notice::Fenced(Arc::new(client), version)).collect();
            state.take_notices().into_iter().chain(lost).collect()
        };
        self.shared.will_gone.notify_waiters();
        self.shared.tell(notices);
    }

    /// Waits until the index contains everything that was committed before the call.
    pub(super) async fn catch_up(&self) -> Result<(), MutateError> {
        let call = self.calls.fetch_add(1, Ordering::Relaxed);
        // Waiting can't fail, because the semaphore is never closed.
        let _permit = self.queries.acquire().await;
        if self.covered.load(Ordering::Acquire) > call {
            return Ok(());
        }
        let calls = self.calls.load(Ordering::Relaxed);
        loop {
            let since = self.position.lock().ok_or(MutateError::NoLeader)?;
            let changes = self.ask_changes(since, None, true).await?;
            if changes.position.is_none() {
                return Err(MutateError::NoLeader);
            }
            if changes.is_all {
                self.covered.fetch_max(calls, Ordering::AcqRel);
                return Ok(());
            }
        }
    }
}

impl SessionRange {
    /// Returns whether this node has no replica of the sessions.
    pub(crate) fn is_remote(&self) -> bool {
        self.range.is_remote() || self.handle.shared.uses_index.load(Ordering::Acquire)
    }

    pub(crate) async fn linearize(&self) -> Result<(), MutateError> {
        let is_remote = self.is_remote();
        let known = if is_remote { self.follower.catch_up().await } else { self.range.linearize().await };
        if is_remote == self.is_remote() { known } else { Err(MutateError::NoLeader) }
    }

    pub(crate) fn lineage(&self) -> Option<RangeId> {
        if self.is_remote() { self.follower.lineage() } else { self.range.lineage() }
    }

    pub(crate) fn serves_without_replica(&self) -> Result<bool, &'static str> {
        match self.range.is_remote().then(|| self.follower.trouble()).flatten() {
            Some(trouble) => Err(trouble),
            None => Ok(self.range.is_remote()),
        }
    }

    pub(crate) async fn ready(&self) {
        self.range.ready().await;
        while self.serves_without_replica().is_err() {
            sleep(AGAIN).await;
        }
    }
}

/// Asks the leader for queued messages, see [`crate::InboxStore::fetch`].
pub(crate) async fn fetch_from_leader(range: Arc<dyn RangeClient>, request: Request) -> Result<Vec<Entry>, InboxError> {
    let Request { inbox, version, from_seq, max, max_bytes } = request;
    let query = Query::Fetch { inbox, version, from_seq, max: max as u64, max_bytes: max_bytes as u64 };
    ask(&*range, &query, read_fetched).await?.ok_or(InboxError::Fenced)
}

/// Asks the leader a query, and reads the answer. Waits as long as there is no leader.
pub(crate) async fn ask<T>(
    range: &dyn RangeClient,
    query: &Query,
    read: impl Fn(Bytes) -> Result<T, WireError>,
) -> Result<T, InboxError> {
    loop {
        let cause = match range.ask(query.encode(), false).await {
            Ok(answer) => match read(answer) {
                Ok(read) => return Ok(read),
                Err(error) => error.to_string(),
            },
            Err(error) if error.is_retryable() => {
                sleep(AGAIN).await;
                continue;
            }
            Err(error) => error.to_string(),
        };
        return Err(InboxError::Unavailable { cause });
    }
}
