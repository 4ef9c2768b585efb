//! Replicated state of the streams in one range, and the commands that change it.

use super::command::StreamCommand;
use super::group::GroupState;
use super::log::Log;
use super::tally::{Foreign, Tallies};
use crate::command::client_tag;
use crate::ledger::Ledger;
use crate::schema::stream::{Partition, Position, decode_group, owner};
use crate::schema::{KeyKind, all_below, below};
use crate::state::{Home, each};
use base_kv_api::{ApplyCx, KvError, KvRead, KvSpace};
use base_types::{ClientId, NodeRun, TenantId, WallMs};
use inbox_api::RANGES;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use stream_api::{
    Dates, GROUPS_MAX, Group, Piece, Progress, Refusal, Report, Stage, Start, Stream, StreamId, WORKERS_MAX, WorkerId,
    decode, decode_with, encode_with, partition_id,
};
use tokio::sync::Notify;

/// Outcome of a command. The outer error stops the replica.
type Applied = Result<Result<(), Refusal>, KvError>;

#[derive(Debug, Default)]
pub(crate) struct StreamsState {
    pub(super) streams: BTreeMap<StreamId, StreamState>,
    /// Streams whose readers are woken when the current log entries are applied.
    changed: BTreeSet<StreamId>,
    scratch: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct StreamState {
    pub(super) stream: Stream,
    /// Time at which the range got this definition.
    pub(super) defined_at: WallMs,
    pub(super) dates: Dates,
    pub(super) logs: BTreeMap<u8, Log>,
    pub(super) groups: BTreeMap<Group, GroupState>,
    /// Wakes the reads that wait for messages or holds.
    pub(super) news: Arc<Notify>,
    /// Only queries use these, so they are not replicated.
    pub(super) tallies: Arc<Mutex<Tallies>>,
}

impl Drop for StreamState {
    fn drop(&mut self) {
        self.news.notify_waiters();
    }
}

impl StreamsState {
    pub(crate) fn load(keys: &dyn KvRead) -> Result<Self, KvError> {
        let mut streams = BTreeMap::new();
        let all = |kind: KeyKind| kind.all().start.to_vec()..kind.all().end.to_vec();
        each(keys, all(KeyKind::Stream), |_, value| {
            let ((stream, defined_at), dates): ((Stream, _), _) = decode_with(value)?;
            streams.entry(stream.id).or_insert(StreamState::new(stream, defined_at)).dates = dates;
            Ok(())
        })?;
        for kind in [KeyKind::Partition, KeyKind::Group, KeyKind::Position] {
            each(keys, all(kind), |key, value| {
                let Some((id, partition)) = owner(key) else { return Ok(()) };
                let Some(state) = streams.get_mut(&id) else { return Ok(()) };
                if kind == KeyKind::Partition {
                    state.logs.insert(partition, Log { number: id.number(partition), bounds: decode(value)? });
                    return Ok(());
                }
                let group = decode_group(key)?;
                let group = state.groups.entry(group.clone()).or_insert_with(|| GroupState::new(id, group));
                match kind {
                    KeyKind::Group => group.workers = decode(value)?,
                    _ => drop(group.positions.insert(partition, Position::decode(value)?)),
                }
                Ok(())
            })?;
        }
        Ok(Self { streams, ..Self::default() })
    }

    /// Returns whether the range has no stream, except for deleted ones.
    pub(crate) fn is_empty(&self) -> bool {
        self.streams.values().all(|state| state.stream.stage == Stage::Deleted)
    }

    /// Returns the tenant, the number of messages and their size, for each stream.
    pub(crate) fn usage(&self) -> impl Iterator<Item = (&TenantId, u64, u64)> {
        let existing = self.streams.values().filter(|state| state.stream.stage != Stage::Deleted);
        existing.map(|state| (&state.stream.tenant, state.sum(Partition::messages), state.sum(Partition::bytes)))
    }

    /// Returns the node processes that have workers.
    pub(super) fn runs(&self) -> BTreeSet<NodeRun> {
        let groups = self.streams.values().flat_map(|state| state.groups.values());
        groups.flat_map(|group| group.workers.keys()).map(|worker| worker.run).collect()
    }

    /// Returns which new ranges get a key of a stream when the single range is divided.
    pub(crate) fn home_of(&self, key: &[u8]) -> Home {
        let Some((id, partition)) = owner(key) else { return Home::Nobody };
        match self.streams.get(&id) {
            None => Home::Nobody,
            Some(_) if key[0] == KeyKind::Stream as u8 || key[0] == KeyKind::Group as u8 => Home::All,
            Some(state) => Home::Of(client_tag(partition_id(&state.stream.name, partition).as_str())),
        }
    }

    /// Wakes the readers of the streams that have changed. Call this when they can see the changes.
    pub(crate) fn settle(&mut self) {
        while let Some(id) = self.changed.pop_first() {
            self.streams.get(&id).inspect(|state| state.news.notify_waiters());
        }
    }

    /// Returns whether the range can't store the messages of a stream, although it does not know it to be deleted. A
    /// stream without filters is a copy, to which only an outdated route leads.
    pub(crate) fn lacks(&self, id: StreamId) -> bool {
        let is_closed = |it: &Stream| it.stage != Stage::Deleted && it.routed_filters().is_empty();
        self.streams.get(&id).is_none_or(|state| is_closed(&state.stream))
    }

    /// Appends an encoded message to a partition. Returns whether the partition exists.
    pub(crate) fn append(
        &mut self,
        (id, partition): (StreamId, u8),
        tenant: &TenantId,
        time: WallMs,
        message: &[u8],
        space: &mut dyn KvSpace,
    ) -> bool {
        let is_meant = |state: &&mut StreamState| state.stream.tenant == *tenant && state.stream.stage == Stage::Open;
        let Some(state) = self.streams.get_mut(&id).filter(is_meant) else { return false };
        let Some(log) = state.logs.get_mut(&partition) else { return false };
        log.append(time, message, &mut self.scratch, space);
        self.changed.insert(id);
        true
    }

    pub(crate) fn apply(
        &mut self,
        cx: &ApplyCx,
        command: StreamCommand,
        ledger: &mut Ledger,
        space: &mut dyn KvSpace,
    ) -> Applied {
        use StreamCommand as C;
        match command {
            C::Define { stream, partitions } => Ok(self.define(stream, &partitions, cx.stamped, ledger, space)),
            C::Complete { stream, partitions, groups } => {
                let (id, is_new) = (stream.id, !self.streams.contains_key(&stream.id));
                let defined = self
                    .make_way(&stream, cx.stamped, space)
                    .and_then(|()| self.define(stream, &partitions, cx.stamped, ledger, space));
                if let Some(state) = self.streams.get_mut(&id).filter(|it| is_new && it.stream.stage == Stage::Open) {
                    groups.into_iter().take(GROUPS_MAX).for_each(|group| state.add_empty_group(group, space));
                }
                Ok(defined)
            }
            C::Date { id, ahead } => {
                let state = self.streams.get_mut(&id).ok_or(Refusal::NoStream);
                Ok(state.map(|state| state.correct_dates(cx.stamped, ahead, space)))
            }
            C::Forget { id } => {
                if self.streams.get(&id).is_some_and(|state| state.stream.stage == Stage::Deleted) {
                    self.remove(id, space);
                }
                Ok(Ok(()))
            }
            C::Evict { run } => {
                for (id, state) in &mut self.streams {
                    state.groups.values_mut().for_each(|group| remove_workers(group, |it| it.run == run, space));
                    self.changed.insert(*id);
                }
                Ok(Ok(()))
            }
            C::Trim { id, cuts } => self.change(id, Stage::Open, |state| state.trim(&cuts, ledger, space)),
            C::CountingTrim { id, cuts, foreign } => {
                self.change(id, Stage::Open, |state| state.counting_trim(&cuts, &foreign, ledger, space))
            }
            C::Join { id, group, worker, client, start } => {
                self.change(id, Stage::Open, |state| state.join(group, (worker, client), start, space))
            }
            C::Advance { id, group, worker, progress, leaves } => self.change(id, Stage::Open, |state| {
                state.advance((&group, worker), (&progress, &Report::default()), leaves, ledger, space);
                Ok(Ok(()))
            }),
            C::Report { id, group, worker, progress, leaves, report } => self.change(id, Stage::Open, |state| {
                let progress = state.seen(progress, space)?;
                state.advance((&group, worker), (&progress, &report), leaves, ledger, space);
                Ok(Ok(()))
            }),
            C::Seek { id, group, to } => {
                self.change(id, Stage::Open, |state| state.seek(&group, to, None, ledger, space))
            }
            C::CountingSeek { id, group, to, foreign } => {
                self.change(id, Stage::Open, |state| state.seek(&group, to, Some(&foreign), ledger, space))
            }
            C::Recount { id, group, skipped } => self.change(id, Stage::Open, |state| {
                if let Some(group) = state.groups.get_mut(&group) {
                    group.recount(&skipped, space);
                }
                Ok(Ok(()))
            }),
            C::Skip { id, group, partition, offset } => {
                self.change(id, Stage::Open, |state| Ok(state.skip(&group, (partition, offset), ledger, space)))
            }
            C::DeleteGroup { id, group } => self.change(id, Stage::Open, |state| {
                if state.groups.get(&group).is_some_and(|group| !group.workers.is_empty()) {
                    return Ok(Err(Refusal::HasWorkers));
                }
                state.groups.remove(&group).inspect(|group| group.delete(space));
                Ok(Ok(()))
            }),
            C::Import(piece) => self.change(piece.stream.id, Stage::Restoring, |state| Ok(state.import(*piece, space))),
            C::Supplement(piece) => {
                self.change(piece.stream.id, Stage::Restoring, |state| Ok(state.supplement(*piece, space)))
            }
        }
    }

    /// Changes a stream if it is in this stage.
    fn change(&mut self, id: StreamId, stage: Stage, change: impl FnOnce(&mut StreamState) -> Applied) -> Applied {
        let Some(state) = self.streams.get_mut(&id).filter(|state| state.stream.stage == stage) else {
            return Ok(Err(Refusal::NoStream));
        };
        self.changed.insert(id);
        change(state)
    }

    /// Prepares for a definition that changes which stream has a name. The one that loses the name stays as a copy if
    /// it has messages, because the definition can come from the other side of a split brain. That of a deleted
    /// tenant never stays. After this, [`Self::define`] finds no other stream with the name or the id.
    fn make_way(&mut self, new: &Stream, now: WallMs, space: &mut dyn KvSpace) -> Result<(), Refusal> {
        let has_name = |it: &Stream| (&it.tenant, &it.name) == (&new.tenant, &new.name);
        let all = || self.streams.values().map(|state| &state.stream);
        let rival = all().find(|it| it.id != new.id && has_name(it));
        // Another range has made this stream a copy first, or it has won its name back with a later definition.
        let renamed = all().find(|it| it.id == new.id && !has_name(it));
        if rival.into_iter().chain(renamed).any(|it| it.revision >= new.revision)
            || renamed.is_some_and(|it| it.tenant != new.tenant || new.stage == Stage::Restoring)
        {
            return Err(Refusal::Outdated);
        }
        if let Some(id) = rival.map(|it| it.id) {
            let is_kept = |it: &&mut StreamState| {
                it.stream.stage == Stage::Open && it.oldest().is_some() && it.stream.generation() == new.generation()
            };
            match self.streams.get_mut(&id).filter(is_kept) {
                Some(state) => state.become_copy(new.revision, now, space),
                None => self.remove(id, space),
            }
        }
        if let Some(state) = self.streams.get_mut(&new.id) {
            state.stream.name.clone_from(&new.name);
        }
        Ok(())
    }

    fn define(
        &mut self,
        new: Stream,
        partitions: &[u8],
        now: WallMs,
        ledger: &mut Ledger,
        space: &mut dyn KvSpace,
    ) -> Result<(), Refusal> {
        let mut all = self.streams.values().map(|state| &state.stream);
        if let Some(old) = all.find(|old| old.id == new.id || (&old.tenant, &old.name) == (&new.tenant, &new.name)) {
            if *old == new {
                return Ok(());
            } else if old.revision >= new.revision || (&old.tenant, &old.name) != (&new.tenant, &new.name) {
                return Err(Refusal::Outdated);
            } else if old.id != new.id || new.stage == Stage::Deleted {
                // During an upgrade from release 0.3.0, a replaced stream can't stay as a copy.
                let replaced = self.streams.get(&old.id).filter(|_| old.id != new.id && old.stage == Stage::Open);
                let lost = replaced.map_or(0, |state| state.sum(Partition::messages));
                ledger.count(|stats| stats.missed_streams += lost);
                self.remove(old.id, space);
            }
        }
        let id = new.id;
        let state = self.streams.entry(id).or_insert_with(|| StreamState::new(new.clone(), now));
        for &partition in partitions.iter().filter(|_| new.stage != Stage::Deleted) {
            let empty = Log { number: id.number(partition), bounds: Partition::default() };
            state.logs.entry(partition).or_insert(empty).save(&mut self.scratch, space);
        }
        (state.stream, state.defined_at) = (new, now);
        state.save(space);
        Ok(())
    }

    /// Removes a stream with all its keys.
    fn remove(&mut self, id: StreamId, space: &mut dyn KvSpace) {
        let Some(state) = self.streams.remove(&id) else { return };
        space.delete(&below(KeyKind::Stream, id.number(0)));
        state.groups.values().for_each(|group| group.delete(space));
        for log in state.logs.values() {
            let records = all_below(KeyKind::Record, log.number);
            space.delete_range(&records.start..&records.end);
            space.delete(&below(KeyKind::Partition, log.number));
            space.freed(log.bounds.bytes());
        }
    }
}

/// Returns the name under which a replaced stream stays. Its last digit keeps all partitions in their ranges: each
/// digit gives the hash other low bits, and these alone decide the range.
#[must_use]
pub fn name_of_copy(Stream { name, id, .. }: &Stream) -> String {
    let range = |name: &str| client_tag(partition_id(name, 0).as_str()) as usize % RANGES;
    let tag = (id.number(0) >> 6) & 0x0fff_ffff;
    let with = |digit: usize| format!("{name:.46}-replaced-{tag:07x}{digit}");
    with((0..RANGES).find(|digit| range(&with(*digit)) == range(name)).unwrap_or_default())
}

fn remove_workers(group: &mut GroupState, is_gone: impl Fn(&WorkerId) -> bool, space: &mut dyn KvSpace) {
    let before = group.workers.len();
    group.workers.retain(|worker, _| !is_gone(worker));
    if group.workers.len() < before {
        group.save_workers(space);
    }
}

impl StreamState {
    fn new(stream: Stream, defined_at: WallMs) -> Self {
        let (dates, logs, groups, news, tallies) = Default::default();
        Self { stream, defined_at, dates, logs, groups, news, tallies }
    }

    fn save(&self, space: &mut dyn KvSpace) {
        let value = encode_with(&(&self.stream, self.defined_at), &self.dates, Vec::new());
        space.put(&below(KeyKind::Stream, self.stream.id.number(0)), &value);
    }

    /// Gives up the name and the filters for the definition with this revision, and keeps all else.
    fn become_copy(&mut self, revision: u64, now: WallMs, space: &mut dyn KvSpace) {
        self.stream.name = name_of_copy(&self.stream);
        self.stream.settings.filters.clear();
        (self.stream.revision, self.defined_at) = (revision, now);
        self.save(space);
    }

    /// Returns the time of the oldest message.
    pub(super) fn oldest(&self) -> Option<WallMs> {
        self.logs.values().filter_map(|log| log.bounds.oldest()).min()
    }

    fn correct_dates(&mut self, now: WallMs, ahead: i64, space: &mut dyn KvSpace) {
        // All messages of a restore must be converted alike.
        if self.stream.stage == Stage::Open || self.oldest().is_none() {
            let newest = self.logs.values().map(|log| log.bounds.end.time).fold(now, WallMs::max);
            self.dates.correct(WallMs(newest.0 + 1), ahead, self.oldest());
            self.save(space);
        }
    }

    pub(super) fn sum(&self, of: impl Fn(&Partition) -> u64) -> u64 {
        self.logs.values().map(|log| of(&log.bounds)).sum()
    }

    fn trim(&mut self, cuts: &[(u8, u64)], ledger: &mut Ledger, space: &mut dyn KvSpace) -> Applied {
        for &(partition, upto) in cuts {
            let Some(log) = self.logs.get_mut(&partition) else { continue };
            log.trim(upto, space)?;
            for group in self.groups.values_mut() {
                group.change(partition, space, |position| {
                    let lost = log.bounds.first.saturating_sub(position.offset);
                    (position.offset, position.lost) = (position.offset + lost, position.lost + lost);
                    ledger.count(|stats| stats.removed_unread += lost);
                });
            }
        }
        Ok(Ok(()))
    }

    fn counting_trim(
        &mut self,
        cuts: &[(u8, u64)],
        foreign: &Foreign,
        ledger: &mut Ledger,
        space: &mut dyn KvSpace,
    ) -> Applied {
        for (partition, upto) in cuts {
            self.logs.get_mut(partition).map_or(Ok(()), |log| log.trim(*upto, space))?;
        }
        for (name, group) in &mut self.groups {
            for (&partition, log) in &self.logs {
                let first = log.bounds.first;
                if let Some(held) = foreign.get(name, partition).and_then(|span| span.held.as_ref())
                    && group.positions.get(&partition).is_some_and(|position| position.holder.is_some())
                {
                    group.change(partition, space, |position| held.store(position, first));
                }
                let position = group.positions.get(&partition).filter(|position| position.is_abandoned(first));
                let Some(lost) = position.map(|it| foreign.own(name, partition, it.offset..first)) else { continue };
                group.change(partition, space, |it| (it.offset, it.lost) = (first, it.lost + lost));
                ledger.count(|stats| stats.removed_unread += lost);
            }
        }
        Ok(Ok(()))
    }

    /// Adds a group without workers to a stream without messages.
    fn add_empty_group(&mut self, name: Group, space: &mut dyn KvSpace) {
        let mut group = GroupState::new(self.stream.id, name.clone());
        self.logs.keys().for_each(|partition| group.change(*partition, space, |_| {}));
        group.save_workers(space);
        self.groups.insert(name, group);
    }

    fn join(&mut self, group: Group, worker: (WorkerId, ClientId), start: Start, space: &mut dyn KvSpace) -> Applied {
        if self.groups.len() >= GROUPS_MAX && !self.groups.contains_key(&group) {
            return Ok(Err(Refusal::TooManyGroups));
        }
        let group = self.groups.entry(group.clone()).or_insert_with(|| GroupState::new(self.stream.id, group));
        for (partition, log) in &self.logs {
            if !group.positions.contains_key(partition) {
                let offset = log.offset_of(start, space)?;
                group.change(*partition, space, |position| position.offset = offset);
            }
        }
        if group.workers.len() >= WORKERS_MAX && !group.workers.contains_key(&worker.0) {
            return Ok(Err(Refusal::TooManyWorkers));
        }
        group.workers.extend([worker]);
        group.save_workers(space);
        Ok(Ok(()))
    }

    /// Limits positions to the messages that their worker has seen. A command sent before a recovery can follow it.
    fn seen(&self, mut progress: Vec<Progress>, keys: &dyn KvRead) -> Result<Vec<Progress>, KvError> {
        for Progress { cursor, .. } in &mut progress {
            if let Some(log) = self.logs.get(&cursor.partition) {
                cursor.offset = Some(log.seen_upto(*cursor, keys)?);
            }
        }
        Ok(progress)
    }

    fn advance(
        &mut self,
        (group, worker): (&Group, WorkerId),
        (progress, report): (&[Progress], &Report),
        leaves: bool,
        ledger: &mut Ledger,
        space: &mut dyn KvSpace,
    ) {
        let Some(group) = self.groups.get_mut(group) else { return };
        for progress in progress {
            let end = self.logs.get(&progress.cursor.partition).map_or(0, |log| log.bounds.next);
            let removed = group.advance(worker, (*progress, report), end, space);
            ledger.count(|stats| stats.removed_unread += removed);
        }
        remove_workers(group, |it| leaves && *it == worker, space);
    }

    /// Moves a group. Its holders get a new epoch, so that their acknowledgements of earlier messages move nothing.
    /// Without `foreign`, the stored losses stay the same, as on the replicas that run release 0.3.0.
    fn seek(
        &mut self,
        name: &Group,
        to: Start,
        foreign: Option<&Foreign>,
        ledger: &mut Ledger,
        space: &mut dyn KvSpace,
    ) -> Applied {
        let Some(group) = self.groups.get_mut(name) else { return Ok(Ok(())) };
        for (partition, log) in &self.logs {
            let offset = log.offset_of(to, space)?;
            let from = group.positions.get(partition).map_or(0, |position| position.offset);
            let own = |upto| foreign.unwrap_or(&Foreign::default()).own(name, *partition, from..upto);
            let (missed, removed) = (own(offset), own(log.bounds.first).min(own(offset)));
            ledger.count(|stats| stats.removed_unread += removed);
            ledger.count(|stats| stats.skipped_unread += missed - removed);
            if foreign.is_none() {
                *group.skipped.entry(*partition).or_default() += missed;
            }
            let lost = foreign.map_or(0, |_| missed);
            group.change(*partition, space, |it| (it.offset, it.holder, it.lost) = (offset, None, it.lost + lost));
        }
        Ok(Ok(()))
    }

    /// Moves a group past one message. Has no effect if the group has passed it already.
    fn skip(
        &mut self,
        group: &Group,
        (partition, offset): (u8, u64),
        ledger: &mut Ledger,
        space: &mut dyn KvSpace,
    ) -> Result<(), Refusal> {
        let exists = self.logs.get(&partition).is_some_and(|log| offset < log.bounds.next);
        let group = self.groups.get_mut(group).filter(|_| exists).ok_or(Refusal::NotNext)?;
        let next = group.positions.get(&partition).map(|position| position.offset);
        if next == Some(offset) {
            group.change(partition, space, |it| (it.offset, it.holder, it.lost) = (offset + 1, None, it.lost + 1));
            ledger.count(|stats| stats.skipped_unread += 1);
        }
        if next >= Some(offset) { Ok(()) } else { Err(Refusal::NotNext) }
    }

    fn supplement(&mut self, mut piece: Piece, space: &mut dyn KvSpace) -> Result<(), Refusal> {
        let partition = piece.partition;
        piece
            .positions
            .retain(|it| self.groups.get(&it.group).is_none_or(|own| !own.positions.contains_key(&partition)));
        self.import(piece, space)
    }

    fn import(&mut self, piece: Piece, space: &mut dyn KvSpace) -> Result<(), Refusal> {
        let log = self.logs.get_mut(&piece.partition).ok_or(Refusal::NoStream)?;
        let (mut scratch, mut message) = (Vec::new(), Vec::new());
        if log.bounds.messages() == 0 && log.bounds.next < piece.from {
            (log.bounds.first, log.bounds.next) = (piece.from, piece.from);
            log.save(&mut scratch, space);
        }
        if piece.from > log.bounds.next {
            return Err(Refusal::Outdated);
        }
        let next = log.bounds.next;
        for record in piece.records.iter().filter(|record| record.offset >= next) {
            message.clear();
            record.message.encode_to(&mut message);
            let time = WallMs(record.time.0.saturating_add_signed(self.dates.ahead().saturating_neg()));
            log.append(time, &message, &mut scratch, space);
        }
        for imported in piece.positions.into_iter().take(GROUPS_MAX) {
            let new = || GroupState::new(self.stream.id, imported.group.clone());
            let group = self.groups.entry(imported.group.clone()).or_insert_with(new);
            let offset = imported.offset.clamp(log.bounds.first, log.bounds.next);
            group.change(piece.partition, space, |position| (position.offset, position.lost) = (offset, imported.lost));
            group.save_workers(space);
        }
        Ok(())
    }
}

#[cfg(test)]
impl StreamsState {
    /// Returns all state that is derived from the stored keys, as text.
    pub(crate) fn digest(&self) -> String {
        let each = self.streams.values().map(|it| (&it.stream, it.defined_at, &it.dates, &it.logs, &it.groups));
        format!("{:#?}", each.collect::<Vec<_>>())
    }
}
