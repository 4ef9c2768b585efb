//! Moves the sessions from a single range to several new ones: reads the keys of the single range for the copy, and
//! sends copies and steps of the move to a range.

use crate::command::{self, Change, Copies, Step};
use crate::range::SessionRange;
use crate::range::retry::repeat;
use crate::remote::follow::ask;
use crate::remote::query::{self, Query};
use crate::reply;
use crate::schema::KeyKind;
use crate::schema::body::{self, BodyId};
use crate::schema::spreading::{Spreading, Stage};
use crate::state::{ChangedKeys, Home, shared_body};
use base_kv_api::{KvError, KvRead, RangeId, Visit};
use base_types::{ClientKey, NodeRun};
use bytes::Bytes;
use inbox_api::{InboxError, SessionVersion};
use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

/// Minimum size of the keys and values that are read at once.
const PAGE_BYTES: usize = if cfg!(test) { 2048 } else { 256 << 10 };
/// Size from which on no more changed keys are read at once.
const CHANGED_BYTES: usize = if cfg!(test) { 2048 } else { 4 << 20 };
/// Kinds of keys that the new ranges get. Shared messages ([`KeyKind::Body`]) come with the queue entries that refer to
/// them.
const COPIED: [KeyKind; 16] = [
    KeyKind::Counter,
    KeyKind::Inbox,
    KeyKind::Subscription,
    KeyKind::Entry,
    KeyKind::Cursor,
    KeyKind::Will,
    KeyKind::Released,
    KeyKind::Inbound,
    KeyKind::Ended,
    KeyKind::Adopted,
    KeyKind::Assigned,
    KeyKind::Stream,
    KeyKind::Group,
    KeyKind::Partition,
    KeyKind::Position,
    KeyKind::Record,
];
/// Kinds of keys of which each session has at least one: a stored session, a will that waits, or an ended session.
const OF_EACH_SESSION: [KeyKind; 3] = [KeyKind::Inbox, KeyKind::Will, KeyKind::Ended];
/// Part of [`PAGE_BYTES`] that a key takes which a new range has to read when it loads a session.
const LOADED_KEY_BYTES: usize = if cfg!(test) { 64 } else { 512 };
/// Maximum time for which a command of the move is repeated. Clients wait for none of them except the last ones, which
/// have a deadline together.
const COPY_WAIT: Duration = Duration::from_secs(30);
/// Pause before a range is asked again that could not be reached.
const AGAIN: Duration = Duration::from_millis(20);

/// Keys of the single range that are sent to the new ones, page by page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pass {
    /// All keys, so that the new ranges store them.
    Store,
    /// A key of each session once more, so that the new ranges load the session, see [`Step::Load`].
    Load,
}

/// Change for the new ranges.
pub(crate) struct Copied {
    pub(crate) home: Home,
    pub(crate) change: Change,
    /// Shared message to which a queue entry refers.
    pub(crate) body: Option<(BodyId, Bytes)>,
}

/// Reads the message to which a queue entry refers, if other entries share it.
fn read_body(keys: &dyn KvRead, key: &[u8], value: &Bytes) -> Result<Option<(BodyId, Bytes)>, KvError> {
    let Some(id) = shared_body(key, value)? else { return Ok(None) };
    let missing = || KvError { doing: "read a queued message", cause: "it is missing on disk".into() };
    Ok(Some((id, keys.get(&body::key(id))?.ok_or_else(missing)?)))
}

impl SessionRange {
    /// Returns the progress of this range in the move of the sessions, and reports its changes. They come from the
    /// replica on this node.
    pub(crate) fn follow_spreading(&self) -> watch::Receiver<Option<Spreading>> {
        self.handle.shared.spreading.subscribe()
    }

    /// Returns the same as [`Self::follow_spreading`] at this moment. Without a replica on this node, the leader knows.
    pub(crate) async fn ask_spreading(&self) -> Result<Option<Spreading>, InboxError> {
        ask(&*self.range, &Query::Spreading, query::read_spreading).await
    }

    /// Reads the next keys of this range after the key `after`. Also returns the last key unless there are no more.
    /// The page is about as large as `wanted` bytes, within limits.
    pub(crate) fn read_keys(
        &self,
        pass: Pass,
        after: &[u8],
        wanted: usize,
    ) -> Result<(Vec<Copied>, Option<Vec<u8>>), KvError> {
        let page_bytes = wanted.clamp(PAGE_BYTES, CHANGED_BYTES);
        let (mut found, mut bytes) = (Vec::new(), 0);
        let kinds: &[KeyKind] = if pass == Pass::Store { &COPIED } else { &OF_EACH_SESSION };
        let size = |key: &[u8], value: &[u8]| match pass {
            Pass::Store => key.len() + value.len(),
            Pass::Load => value.len() + LOADED_KEY_BYTES * self.handle.shared.state.lock().keys_to_load(key),
        };
        self.range.read(&mut |keys| {
            for all in kinds.iter().map(|kind| kind.all()) {
                if bytes >= page_bytes || after >= &all.end[..] {
                    continue;
                }
                let start = if after < &all.start[..] { all.start.to_vec() } else { [after, &[0]].concat() };
                keys.scan(&start..&all.end, &mut |key, value| {
                    bytes += size(key, value);
                    found.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value), None));
                    if bytes >= page_bytes { Visit::Enough } else { Visit::More }
                })?;
            }
            found.iter_mut().try_for_each(|(key, value, body)| {
                *body = read_body(keys, key, value)?;
                Ok(())
            })
        })?;
        let last = found.last().filter(|_| bytes >= page_bytes).map(|(key, ..)| key.to_vec());
        let state = self.handle.shared.state.lock();
        let mut copied = Vec::with_capacity(found.len());
        for (key, value, body) in found {
            let home = state.home_of(&key);
            if home != Home::Nobody {
                let cursor = if pass == Pass::Load { state.newer_cursor(&key) } else { None };
                copied.extend(cursor.map(|change| Copied { home, change, body: None }));
                copied.push(Copied { home, change: Change::Put { key, value }, body });
            }
        }
        Ok((copied, last))
    }

    /// Reads the present values of some of these changed keys, and removes the keys from the list.
    pub(crate) fn read_changed(&self, changed: &mut VecDeque<Vec<u8>>) -> Result<Vec<Copied>, KvError> {
        let (mut found, mut bytes) = (Vec::new(), 0);
        self.range.read(&mut |keys| {
            while bytes < CHANGED_BYTES
                && let Some(key) = changed.pop_front()
            {
                let (value, key) = (keys.get(&key)?, Bytes::from(key));
                let body = value.as_ref().map(|value| read_body(keys, &key, value)).transpose()?.flatten();
                bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
                bytes += body.as_ref().map_or(0, |(_, message)| message.len());
                found.push((key, value, body));
            }
            Ok(())
        })?;
        let state = self.handle.shared.state.lock();
        let copied = found.into_iter().map(|(key, value, body)| {
            let home = state.home_of(&key);
            match value {
                // Nobody knows any more to which range the deleted key belonged.
                None if home == Home::Nobody => Copied { home: Home::All, change: Change::Delete { key }, body },
                None => Copied { home, change: Change::Delete { key }, body },
                Some(value) => Copied { home, change: Change::Put { key, value }, body },
            }
        });
        Ok(copied.filter(|copied| copied.home != Home::Nobody).collect())
    }

    /// Returns whether the replica on this node refuses all changes, because the sessions are moving or have moved.
    pub(crate) fn is_closed(&self) -> bool {
        self.handle.shared.state.lock().is_closed()
    }

    /// Returns whether this range refuses all changes, because the sessions are moving or have moved. Without a
    /// replica, asks the leader, but only if this node has heard of an attempt to move the sessions of this range.
    pub(crate) async fn is_moving(&self) -> Result<bool, InboxError> {
        if self.has_replica() {
            return Ok(self.is_closed());
        }
        let may_move = self.attempt.load(Ordering::Relaxed) != 0;
        Ok(may_move && self.ask_spreading().await?.is_some_and(|spreading| spreading.stage.is_closed()))
    }

    /// Begins to record which keys of this range change. The record ends when the returned value is dropped.
    pub(crate) fn record_changes(&self) -> RecordedChanges<'_> {
        self.handle.shared.state.lock().record_changes();
        RecordedChanges(self)
    }

    /// Returns the changes that the new ranges need in addition to the keys of this range.
    pub(crate) fn unfinished(&self) -> Vec<Copied> {
        let changes = self.handle.shared.state.lock().unfinished();
        changes.into_iter().map(|(home, change)| Copied { home, change, body: None }).collect()
    }

    /// Returns the number of the keys that a copy of this range has, roughly.
    pub(crate) fn count_keys(&self) -> u64 {
        let stats = self.handle.shared.state.lock().stats();
        2 * stats.inboxes + stats.subscriptions.all + stats.queued_messages + stats.stream_messages
    }

    /// Returns the number of sessions, and that of the keys which the new ranges read when they load them.
    pub(crate) fn count_to_load(&self) -> (u64, u64) {
        let state = self.handle.shared.state.lock();
        (state.stats().inboxes, state.all_keys_to_load())
    }

    /// Sends a step of the move. It may use the reserve of the disk, so that a move can end when a disk is full.
    async fn send_step(&self, attempt: u64, step: Step, value: u64) -> Result<Bytes, InboxError> {
        let (command, until) = (command::step(attempt, step, value), Instant::now() + COPY_WAIT);
        Ok(repeat(until, true, || self.range.mutate_from_reserve(command.clone())).await?.0)
    }

    /// Takes a step of the move.
    pub(crate) async fn step(&self, attempt: u64, step: Step, value: u64) -> Result<(), InboxError> {
        reply::read_done(self.send_step(attempt, step, value).await?)
    }

    /// Takes a step that ends the attempt `latest` of this single range, and returns the number of the next one.
    pub(crate) async fn next_attempt(&self, latest: u64, step: Step, creation: u64) -> Result<u64, InboxError> {
        let numbered = reply::read_numbered(self.send_step(latest, step, creation).await?)?;
        numbered.map(|attempt| attempt.number).ok_or(InboxError::Unknown)
    }

    /// Returns the progress of the replica on this node in the move of the sessions.
    pub(crate) fn spreading(&self) -> Option<Spreading> {
        *self.handle.shared.spreading.borrow()
    }

    /// Returns the progress of this range in the move of the sessions, with all steps that were committed before.
    pub(crate) async fn committed_spreading(&self) -> Result<Option<Spreading>, InboxError> {
        self.linearize().await.map_err(|error| InboxError::Unavailable { cause: error.to_string() })?;
        if self.has_replica() { Ok(self.handle.shared.state.lock().spreading()) } else { self.ask_spreading().await }
    }

    /// Returns the progress of this new range if its replica on this node serves sessions that it has got in a move.
    pub(crate) fn serving(&self) -> Option<Spreading> {
        let spreading = self.spreading().filter(|it| it.stage == Stage::Serving && self.has_replica())?;
        let creation = self.range.lineage().map_or(spreading.creation, RangeId::creation);
        Some(Spreading { creation, ..spreading })
    }

    /// Returns whether the replica on this node has no sessions that clients have used there.
    pub(crate) fn has_only_copies(&self) -> bool {
        let state = self.handle.shared.state.lock();
        state.is_closed() || state.stats().inboxes == 0 && state.streams.is_empty()
    }

    /// Returns whether this range has given its sessions to new ones.
    pub(crate) async fn has_given(&self) -> Result<bool, InboxError> {
        let spreading = match self.has_replica() {
            true => self.handle.shared.state.lock().spreading(),
            false => self.ask_spreading().await?,
        };
        Ok(spreading.is_some_and(|spreading| spreading.stage.is_given()))
    }

    /// Prepares this new range for the copies of an attempt. Returns whether the range has its sessions already.
    pub(crate) async fn fill(&self, attempt: u64, creation: u64) -> Result<bool, InboxError> {
        let flags = reply::read_flags(self.send_step(attempt, Step::Fill, creation).await?)?;
        Ok(flags.first() == Some(&true))
    }

    /// Sends several commands with copies to this new range at once. They are numbered from `first` on.
    pub(crate) async fn copy(&self, attempt: u64, first: u64, copies: &[&Copies]) -> Result<(), InboxError> {
        let commands = (first..).zip(copies).map(|(number, copies)| command::copy(attempt, number, copies));
        let in_flight: Vec<_> = commands.map(|command| (self.range.mutate(command.clone()), command)).collect();
        for (sent, command) in in_flight {
            // The range also refuses the commands that follow a lost one, and ignores those that it already has.
            if !sent.await.is_ok_and(|reply| reply::read_done(reply).is_ok()) {
                let until = Instant::now() + COPY_WAIT;
                reply::read_done(repeat(until, true, || self.range.mutate(command.clone())).await?.0)?;
            }
        }
        Ok(())
    }

    /// Makes this new range serve the sessions that it has got. Waits until this node knows them.
    pub(crate) async fn serve(&self, given: Spreading) {
        let step = if self.keeps_history() { Step::ServeAndRecord } else { Step::Serve };
        while let Err(error) = self.step(given.attempt, step, given.creation).await {
            tracing::debug!(%error, range = self.number, "a new range of the sessions does not serve yet: {error}");
            sleep(AGAIN).await;
        }
        while self.linearize().await.is_err() {
            sleep(AGAIN).await;
        }
    }

    /// Returns for how long nobody has taken a step of the move.
    pub(crate) fn silence(&self, spreading: Spreading) -> Duration {
        Duration::from_millis(self.clock.wall().since(spreading.told_at))
    }

    /// Returns whether all nodes can read the commands of the move.
    pub(crate) fn may_spread(&self) -> bool {
        self.range.may_write(command::SPREADING_FORMAT)
    }

    /// Returns whether all nodes can read the steps that write the [`History`](crate::schema::spreading::History).
    pub(crate) fn keeps_history(&self) -> bool {
        self.range.may_write(command::HISTORY_FORMAT)
    }

    /// Sets whether the sessions of this range belong to other ranges. Then this one reports no events.
    pub(crate) fn set_left(&self, is_left: bool) {
        self.handle.shared.is_left.store(is_left, Ordering::Release);
    }

    /// Makes messages for this range valid only during the attempt with this number; 0 means always.
    pub(crate) fn set_attempt(&self, attempt: u64) {
        // Messages from before the attempt must be in the log before the range is frozen. Nobody would repeat them.
        self.pacer.hurry_all();
        self.attempt.store(attempt, Ordering::Relaxed);
    }

    /// Returns the sessions of this range that are connected to this node.
    pub(crate) fn held_here(&self) -> Vec<(ClientKey, SessionVersion)> {
        self.handle.shared.held_here()
    }

    /// Continues the work of this node on sessions that were in the range `old` before: numbers its calls after the
    /// earlier ones.
    pub(crate) fn continue_calls(&self, old: &Self) {
        self.calls.fetch_max(old.calls.load(Ordering::Relaxed), Ordering::Relaxed);
    }

    /// Returns the calls that this node still has to undo.
    pub(crate) fn take_abandoned(&self) -> Vec<(ClientKey, NodeRun, u64)> {
        self.abandoned.lock().drain(..).collect()
    }

    /// Undoes a call that connected a client to its session in another range before.
    pub(crate) fn abandon(&self, call: (ClientKey, NodeRun, u64)) {
        self.abandoned.lock().push_back(call);
        self.wake();
    }
}

/// Record of the keys of a range that have changed, see [`SessionRange::record_changes`].
pub(crate) struct RecordedChanges<'a>(&'a SessionRange);

impl RecordedChanges<'_> {
    /// Returns the keys that have changed since the last call.
    pub(crate) fn take(&self) -> Result<ChangedKeys, InboxError> {
        let changed = self.0.handle.shared.state.lock().take_changed();
        let cause = || "the sessions change faster than they can be copied".to_owned();
        changed.ok_or_else(|| InboxError::Unavailable { cause: cause() })
    }
}

impl Drop for RecordedChanges<'_> {
    fn drop(&mut self) {
        self.0.handle.shared.state.lock().stop_recording();
    }
}
