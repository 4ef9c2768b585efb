//! The Raft log of a replica, stored in a database with the logs of all replicas of the node.

use super::codec::{log_id, log_id_bytes, membership, vote, vote_bytes};
use super::keys::{COMMITTED, PURGED, Slot, VOTE, entries_end, entry_start, parse_entry_key, slot_key};
use super::leaders::Leaders;
use super::log_writer::{BLANK, Change, LogWriter, MEMBERSHIP, NORMAL, entry_cost};
use super::{Entry, InSync, LogId, Proposal, Types, Vote, io_error};
use crate::engine::Engine;
use base_kv_api::{KvError, ReplicaId, Visit};
use base_types::wire::WireError;
use bytes::Bytes;
use futures_util::stream;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Raft log of one replica. openraft reads and writes the log through this type.
#[derive(Clone)]
pub(crate) struct LogStore {
    log: Arc<Log>,
}

struct Log {
    slot: Slot,
    engine: Arc<dyn Engine>,
    data: Arc<dyn Engine>,
    writer: Arc<LogWriter>,
    progress: Arc<Progress>,
    state: Mutex<State>,
}

struct State {
    vote: Option<Vote>,
    committed: Option<LogId>,
    /// Last committed entry as it is in the database, or is about to be.
    committed_written: Option<LogId>,
    /// Whether `committed_written` waits to be written.
    writing_committed: bool,
    purged: Option<LogId>,
    last: Option<LogId>,
    leaders: Leaders,
    /// Last entries of the Raft log, kept in memory: all that are not yet on disk, and as many unapplied ones as fit
    /// into `TAIL_BYTES`.
    tail: VecDeque<Entry>,
    tail_bytes: usize,
}

impl State {
    fn push(&mut self, entry: &Entry) {
        self.tail_bytes += entry_cost(entry);
        self.tail.push_back(entry.clone());
    }

    /// Removes entries from memory. All entries before index `settled` are on disk and applied, and are removed. If the
    /// remaining entries take more than `TAIL_BYTES`, the oldest of them are removed too, as far as they are on disk,
    /// which means before index `written`.
    fn forget(&mut self, settled: u64, written: u64) {
        while let Some(entry) = self.tail.front()
            && (entry.log_id.index < settled || entry.log_id.index < written && self.tail_bytes > TAIL_BYTES)
        {
            self.tail_bytes -= entry_cost(entry);
            self.tail.pop_front();
        }
    }
}

/// Progress of a replica through its Raft log. Each number is an index plus 1, so 0 means that there is no entry.
#[derive(Default)]
pub(crate) struct Progress {
    /// Index after the last log entry that is on disk.
    pub(crate) written: AtomicU64,
    /// Index after the last entry that is applied, at least in memory.
    pub(crate) applied: AtomicU64,
    /// Index after the last entry whose effects are in the data on disk. The Raft log is purged at most up to here.
    pub(crate) flushed: AtomicU64,
    /// Index of the first entry that is still in the Raft log.
    pub(crate) purged: AtomicU64,
    /// Id of this replica, and the object that tracks up to which entry each voter has the Raft log on disk. Only used
    /// under `ackPolicy: insync`.
    pub(crate) in_sync: Option<(ReplicaId, Arc<InSync>)>,
}

impl Progress {
    /// Reports to [`InSync`] up to which entry this replica has its Raft log on disk. Under `ackPolicy: insync`,
    /// acknowledgements wait until all voters have an entry on disk.
    fn wrote(&self) {
        if let (Some((me, in_sync)), Some(last)) = (&self.in_sync, self.written.load(Ordering::Acquire).checked_sub(1))
        {
            in_sync.has(*me, last);
        }
    }
}

/// Maximum number of entries that are read at once.
const CHUNK: u64 = 64;
/// Size in bytes at which no further entries are read from disk at once. All Raft groups of the node wait meanwhile.
const CHUNK_BYTES: usize = 128 << 10;
/// Size in bytes at which an append request takes no further entries.
const APPEND_BYTES: usize = 1 << 20;
/// Maximum size, in bytes, of entries that are already on disk but stay in memory until they are applied. Without a
/// limit they could fill the memory, because a replica that applies slowly still acknowledges what it has written.
const TAIL_BYTES: usize = 16 << 20;
/// Size of the largest payload that openraft gets when it reads ahead of the state machine. It holds 1,024 entries or
/// more, whatever their size.
const READ_AHEAD_BYTES: usize = TAIL_BYTES / 1024;

fn next(id: Option<&LogId>) -> u64 {
    id.map_or(0, |id| id.index + 1)
}

fn corrupt(what: &'static str) -> impl Fn(WireError) -> KvError {
    move |error| KvError { doing: what, cause: format!("damaged: {error}") }
}

/// Cause of a contradiction between a replica and its leader, as part of the error.
pub(crate) const OLDER_COPY: &str = "Some node runs on an older copy of its data";

/// Returns the error with which a replica stops because its leader would replace committed entries. `applied` is the
/// index of the last one.
pub(crate) fn contradiction(applied: u64, leader: &str) -> KvError {
    let cause = format!(
        "this replica has applied committed log entries up to index {applied}, but the leader {leader}. \
         {OLDER_COPY}. This replica has stopped, so that its data is kept. To accept the loss, start this node with \
         an empty data directory. To continue with the data of this node instead, stop the other nodes, restart this \
         one, and run `hermod recover`"
    );
    KvError { doing: "follow the leader", cause }
}

impl Log {
    /// Returns the index after the last entry that this replica has applied or knows to be committed.
    fn committed(&self) -> u64 {
        let applied = self.progress.applied.load(Ordering::Acquire);
        let state = self.state.lock();
        applied.max(next(state.committed.min(state.last).as_ref()))
    }

    /// Writes which entry was committed last. After a restart, the replica refuses to replace the entries up to there,
    /// even for a leader that lacks them. Nobody waits for this write, so a crash within the next few milliseconds can
    /// still undo it.
    fn write_committed(self: &Arc<Self>) {
        let change = {
            let mut state = self.state.lock();
            if state.writing_committed || state.committed == state.committed_written {
                return;
            }
            (state.writing_committed, state.committed_written) = (true, state.committed);
            Change::Put(slot_key(self.slot, COMMITTED), log_id_bytes(state.committed.as_ref()))
        };
        let log = Arc::clone(self);
        self.writer.submit_unsynced(change, move |_| {
            log.state.lock().writing_committed = false;
            log.write_committed();
        });
    }
}

impl LogStore {
    pub(crate) fn open(
        slot: Slot,
        engine: Arc<dyn Engine>,
        data: Arc<dyn Engine>,
        writer: Arc<LogWriter>,
        progress: Arc<Progress>,
    ) -> Result<Self, KvError> {
        let read_id = |kind, what| -> Result<Option<LogId>, KvError> {
            let bytes = engine.get(&slot_key(slot, kind))?;
            Ok(bytes.map(|bytes| log_id(bytes).map_err(corrupt(what))).transpose()?.flatten())
        };
        let purged = read_id(PURGED, "read the purged log id")?;
        let committed = read_id(COMMITTED, "read the committed log id")?;
        let vote = engine.get(&slot_key(slot, VOTE))?.map(|b| vote(b).map_err(corrupt("read the vote"))).transpose()?;
        let mut last = purged;
        let mut leaders = Leaders::default();
        if let Some(purged) = purged {
            leaders.purge(purged);
        }
        let mut hole = None;
        engine.scan(&entry_start(slot, next(purged.as_ref()))..&entries_end(slot), &mut |key, _| {
            match parse_entry_key(key) {
                Some((id, _)) if id.index == next(last.as_ref()) || last.is_none() => {
                    last = Some(id);
                    leaders.push(id);
                }
                Some((id, _)) => hole = Some(id.index),
                None => hole = Some(next(last.as_ref())),
            }
            if hole.is_some() { Visit::Enough } else { Visit::More }
        })?;
        if let Some(index) = hole {
            let cause =
                format!("damaged: the Raft log has entry {index} where entry {} is expected", next(last.as_ref()));
            return Err(KvError { doing: "open the Raft log", cause });
        }
        progress.written.store(next(last.as_ref()), Ordering::Release);
        progress.wrote();
        progress.purged.store(next(purged.as_ref()), Ordering::Release);
        let state = State {
            vote,
            committed,
            committed_written: committed,
            writing_committed: false,
            purged,
            last,
            leaders,
            tail: VecDeque::new(),
            tail_bytes: 0,
        };
        Ok(Self { log: Arc::new(Log { slot, engine, data, writer, progress, state: Mutex::new(state) }) })
    }

    /// Returns the vote of the replica, and the last entry that was purged from its Raft log.
    pub(crate) fn marks(&self) -> (Option<Vote>, Option<LogId>) {
        let state = self.log.state.lock();
        (state.vote, state.purged)
    }

    /// Returns the last entry of the Raft log, even if it is not on disk yet.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.log.state.lock().last
    }

    /// Returns the size of the entries that are kept in memory, in bytes.
    #[cfg(test)]
    pub(crate) fn held(&self) -> usize {
        self.log.state.lock().tail_bytes
    }

    /// Checks that the Raft log of a leader has the committed entries of this replica. `theirs` are the ids of entries
    /// in the leader's log. Returns an error if the leader has a different entry in place of a committed one. This
    /// replica must not follow such a leader: openraft would trust the leader, and acknowledge entries that this
    /// replica does not have.
    pub(crate) fn contradicts<'a>(&self, theirs: impl Iterator<Item = &'a LogId>) -> Option<KvError> {
        let committed = self.log.committed().checked_sub(1)?;
        let state = self.log.state.lock();
        // The terms of purged entries are no longer known, so these entries are skipped.
        let (theirs, ours) = theirs
            .take_while(|id| id.index <= committed)
            .filter_map(|id| Some((id, state.leaders.id_at(id.index)?)))
            .find(|(theirs, ours)| *theirs != ours)?;
        let term = |id: &LogId| id.committed_leader_id().term;
        let differs = format!(
            "has entry {} from term {}, and this replica has it from term {}",
            ours.index,
            term(theirs),
            term(&ours)
        );
        Some(contradiction(committed, &differs))
    }

    /// Returns the entries in `[start, end)` that the Raft log contains.
    pub(crate) fn entries(&self, start: u64, end: u64) -> Result<Vec<Entry>, KvError> {
        self.first_entries(start, end, usize::MAX)
    }

    /// Returns an entry from [`RaftLogReader::entries_stream`] with its payload, if that was left out.
    pub(super) fn with_payload(&self, entry: Entry) -> Result<Entry, KvError> {
        if !matches!(&entry.payload, EntryPayload::Normal(proposal) if proposal.0.is_empty()) {
            return Ok(entry);
        }
        let index = entry.log_id.index;
        self.entries(index, index + 1)?.pop().filter(|found| found.log_id == entry.log_id).ok_or_else(|| missing(index))
    }

    /// Returns the first few entries in `[start, end)`, or all if there are only a few.
    fn chunk(&self, start: u64, end: u64) -> Result<Vec<Entry>, KvError> {
        self.first_entries(start, end.min(start.saturating_add(CHUNK)), CHUNK_BYTES)
    }

    /// Returns the entries in `[start, end)`, but ends early when it has read `max_bytes` from disk.
    fn first_entries(&self, start: u64, end: u64, max_bytes: usize) -> Result<Vec<Entry>, KvError> {
        let (start, from_tail) = {
            let state = self.log.state.lock();
            let start = start.max(next(state.purged.as_ref()));
            let end = end.min(next(state.last.as_ref()));
            if start >= end {
                return Ok(Vec::new());
            }
            let first = state.tail.front().map_or(end, |entry| entry.log_id.index);
            let tail = state.tail.iter().skip(usize::try_from(start.saturating_sub(first)).unwrap_or(usize::MAX));
            let tail: Vec<Entry> = tail.take_while(|entry| entry.log_id.index < end).cloned().collect();
            let disk_end = first.min(end);
            if start >= disk_end {
                return Ok(tail);
            }
            (start..disk_end, tail)
        };
        let (mut entries, mut bytes) = (Vec::new(), 0);
        let mut damage = None;
        let slot = self.log.slot;
        self.log.engine.scan(&entry_start(slot, start.start)..&entry_start(slot, start.end), &mut |key, value| {
            match read_entry(key, value) {
                Ok(entry) => entries.push(entry),
                Err(error) => damage = Some(error),
            }
            bytes += value.len();
            if damage.is_some() || bytes >= max_bytes { Visit::Enough } else { Visit::More }
        })?;
        if let Some(error) = damage {
            return Err(corrupt("read a log entry")(error));
        }
        if bytes < max_bytes {
            entries.extend(from_tail);
        }
        Ok(entries)
    }

    fn bounds(&self, range: &impl RangeBounds<u64>) -> (u64, u64) {
        let start = match range.start_bound() {
            Bound::Included(&n) => n,
            Bound::Excluded(&n) => n + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(&n) => n + 1,
            Bound::Excluded(&n) => n,
            Bound::Unbounded => u64::MAX,
        };
        (start, end)
    }
}

fn missing(index: u64) -> KvError {
    KvError { doing: "read the Raft log", cause: format!("log entry {index} is missing") }
}

fn without_large_payload(mut entry: Entry) -> Entry {
    if let EntryPayload::Normal(proposal) = &mut entry.payload
        && proposal.0.len() > READ_AHEAD_BYTES
    {
        proposal.0 = Bytes::new();
    }
    entry
}

pub(crate) fn read_entry(key: &[u8], value: &[u8]) -> Result<Entry, WireError> {
    let (log_id, kind) = parse_entry_key(key).ok_or(WireError::Truncated)?;
    let payload = match kind {
        BLANK => EntryPayload::Blank,
        NORMAL => EntryPayload::Normal(Proposal(Bytes::copy_from_slice(value))),
        MEMBERSHIP => EntryPayload::Membership(membership(Bytes::copy_from_slice(value))?),
        other => return Err(WireError::Invalid { what: "the kind of a log entry", value: u64::from(other) }),
    };
    Ok(Entry { log_id, payload })
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (start, end) = self.bounds(&range);
        self.entries(start, end).map_err(io_error)
    }

    // Limits the entries of one append request by their size in bytes.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let mut entries = self.chunk(start, end).map_err(io_error)?;
        let mut bytes = 0;
        let fits = entries.iter().take_while(|entry| {
            let fits = bytes < APPEND_BYTES;
            bytes += entry_cost(entry);
            fits
        });
        let fits = fits.count();
        entries.truncate(fits);
        Ok(entries)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.log.state.lock().vote)
    }

    // Reads the entries for the state machine. openraft collects them all before it applies the first, so large
    // payloads are left out until then; see `LogStore::with_payload`.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl futures_util::Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        use futures_util::StreamExt;
        let (start, end) = self.bounds(&range);
        let chunks = stream::unfold((self.clone(), start), move |(reader, start)| async move {
            if start >= end {
                return None;
            }
            let chunk = match reader.chunk(start, end) {
                Ok(entries) if entries.is_empty() => return None,
                // The replica applies these entries. If it skipped a missing one, its state would differ from that of
                // the other replicas.
                Ok(entries) if entries.first().is_some_and(|entry| entry.log_id.index != start) => {
                    return Some((vec![Err(io_error(missing(start)))], (reader, end)));
                }
                Ok(entries) => entries,
                Err(error) => return Some((vec![Err(io_error(error))], (reader, end))),
            };
            let after = chunk.last().map_or(end, |entry| entry.log_id.index + 1);
            if after < end {
                // The other Raft groups share this thread.
                tokio::task::yield_now().await;
            }
            Some((chunk.into_iter().map(without_large_payload).map(Ok).collect::<Vec<_>>(), (reader, after)))
        });
        Box::pin(chunks.flat_map(stream::iter))
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, io::Error> {
        let state = self.log.state.lock();
        Ok(LogState { last_purged_log_id: state.purged, last_log_id: state.last })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        if let Some((_, in_sync)) = &self.log.progress.in_sync {
            in_sync.set_leader(Some(vote.leader_id));
        }
        #[cfg(feature = "sim")]
        if crate::sim::has(crate::sim::Fault::ForgetVotes) {
            self.log.state.lock().vote = Some(*vote);
            return Ok(());
        }
        let change = Change::Put(slot_key(self.log.slot, VOTE), vote_bytes(vote));
        self.log.writer.write(vec![change]).await.map_err(io_error)?;
        self.log.state.lock().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.log.state.lock().committed = committed;
        self.log.write_committed();
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        let state = self.log.state.lock();
        // After a crash, the Raft log may end before the last entry that was known to be committed.
        Ok(state.committed.min(state.last))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let log = Arc::clone(&self.log);
        let written = next(entries.last().map(|entry| &entry.log_id));
        let mut changes = Vec::with_capacity(2);
        {
            let mut state = log.state.lock();
            let written = log.progress.written.load(Ordering::Acquire);
            state.forget(log.progress.applied.load(Ordering::Acquire).min(written), written);
            entries.iter().for_each(|entry| {
                state.leaders.push(entry.log_id);
                state.push(entry);
            });
            if let Some(last) = entries.last() {
                state.last = Some(last.log_id);
            }
            if state.committed != state.committed_written {
                state.committed_written = state.committed;
                let bytes = log_id_bytes(state.committed.as_ref());
                changes.push(Change::Put(slot_key(log.slot, COMMITTED), bytes));
            }
        }
        if let Some((_, in_sync)) = &log.progress.in_sync {
            for entry in &entries {
                let EntryPayload::Membership(members) = &entry.payload else { continue };
                // While the voters are being changed, only the new set counts.
                members.get_joint_config().last().into_iter().for_each(|new| in_sync.set_voters(new));
            }
        }
        changes.push(Change::Append(log.slot, entries));
        let progress = Arc::clone(&log.progress);
        log.writer.submit(changes, move |result| {
            if result.is_ok() {
                progress.written.fetch_max(written, Ordering::AcqRel);
                progress.wrote();
            }
            callback.io_completed(result.map_err(io_error));
        });
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        let from = next(last.as_ref());
        let committed = self.log.committed();
        if from < committed {
            return Err(io_error(contradiction(committed - 1, &format!("has different entries from index {from} on"))));
        }
        self.log.writer.write(vec![Change::Truncate(self.log.slot, from)]).await.map_err(io_error)?;
        let mut state = self.log.state.lock();
        state.leaders.truncate(from);
        while let Some(entry) = state.tail.pop_back() {
            if entry.log_id.index < from {
                state.tail.push_back(entry);
                break;
            }
            state.tail_bytes -= entry_cost(&entry);
        }
        if next(state.last.as_ref()) > from {
            state.last = last;
        }
        self.log.progress.written.fetch_min(from, Ordering::AcqRel);
        if let Some((me, in_sync)) = &self.log.progress.in_sync {
            in_sync.forget(*me);
            self.log.progress.wrote();
        }
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        let gone = next(Some(&upto));
        // Every purged log entry must already be in the data on disk.
        if self.log.progress.flushed.load(Ordering::Acquire) < gone {
            let data = Arc::clone(&self.log.data);
            crate::off_thread::off_thread(move || data.flush()).await.map_err(io_error)?.map_err(io_error)?;
        }
        {
            let mut state = self.log.state.lock();
            if state.purged >= Some(upto) {
                return Ok(());
            }
            state.purged = Some(upto);
            state.leaders.purge(upto);
            self.log.progress.purged.store(gone, Ordering::Release);
            state.last = state.last.max(Some(upto));
            state.forget(gone, gone);
        }
        let marker = Change::Put(slot_key(self.log.slot, PURGED), log_id_bytes(Some(&upto)));
        // No caller waits until the purge of the Raft log is on disk. If a crash undoes the purge, it is repeated.
        self.log.writer.submit(vec![marker, Change::Purge(self.log.slot, upto.index)], |_| {});
        Ok(())
    }
}
