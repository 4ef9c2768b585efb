//! Answers questions about the streams in one range: from the replica on this node or, without one, by the leader.

use super::command::DETAILS_FORMAT;
use super::describe::{Census, Cut, Division, Outline};
use super::log::Log;
use super::shares;
use super::tally::{Moment, Tallies};
use crate::corrupt;
use crate::range::SessionRange;
use crate::remote::follow::ask;
use crate::remote::query::Query;
use crate::schema::stream::{Position, decode_record, group_key, record_key};
use crate::schema::{KeyKind, read_numbered};
use base_kv_api::{KvError, KvRead, RangeId, Visit};
use base_types::{Message, TenantId, TopicFilter, WallMs, filter_matches};
use bytes::{Bytes, BytesMut};
use inbox_api::InboxError;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use stream_api::{
    Cursor, Dates, Group, Page, Part, Read, Record, Refusal, Stage, Start, Stream, StreamId, StreamView, decode, encode,
};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// Maximum time for which a read waits for news.
const NEWS_WAIT: Duration = Duration::from_secs(1);
/// Size of the messages after which a read ends although its filter has matched too few. Queues wait for their turn
/// meanwhile.
const SCANNED_MAX: usize = 1 << 20;

/// Question of a node without a replica. Add variants only at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StreamQuery {
    Read(Read),
    Definitions,
    Describe(Option<TenantId>),
    /// Like [`Self::Describe`], with the details of each stream. This and the later ones need [`DETAILS_FORMAT`].
    Details(Option<TenantId>),
    Divide(StreamId, Cut),
    /// Like [`Self::Read`], with the dates of the stream.
    ReadDated(Read),
    Census(StreamId, Cut),
    /// Like [`Self::ReadDated`], with [`Read::ignores_filter`].
    ReadUnfiltered(Read),
}

/// Outcome of a look at the state in memory.
enum Plan {
    Answer(Page),
    /// Partitions to read, with their current holds, the dates of their messages, the tallies of their stream, and the
    /// notification of news.
    Read(Vec<(Log, Cursor)>, Dates, Arc<Mutex<Tallies>>, Arc<Notify>),
}

/// Room that is left in a page.
pub(super) struct Room {
    pub(super) messages: usize,
    pub(super) bytes: usize,
    pub(super) scanned: usize,
}

impl Room {
    fn is_left(&self) -> bool {
        self.messages > 0 && self.bytes > 0 && self.scanned > 0
    }
}

impl SessionRange {
    pub(crate) async fn answer_stream_query(&self, query: StreamQuery) -> Result<Bytes, InboxError> {
        Ok(Bytes::from(match query {
            StreamQuery::Read(mut read) => {
                // Only a search wants messages without waiting. In release 0.3.0, its pages name no recovery.
                if read.worker.is_none() && read.max_messages > 0 && !read.waits {
                    read.cursors.iter_mut().for_each(|cursor| cursor.recovered_at = u64::MAX);
                }
                encode(&self.read_stream_here(read).await?.0, Vec::new())
            }
            StreamQuery::ReadDated(read) => encode(&self.read_stream_here(read).await?, Vec::new()),
            StreamQuery::ReadUnfiltered(read) => {
                encode(&self.read_stream_here(Read { ignores_filter: true, ..read }).await?, Vec::new())
            }
            StreamQuery::Definitions => encode(&self.definitions_here(), Vec::new()),
            StreamQuery::Describe(tenant) => encode(&self.describe_here(tenant).await?, Vec::new()),
            StreamQuery::Divide(id, cut) => encode(&self.divide_here(id, cut).await?, Vec::new()),
            StreamQuery::Census(id, cut) => encode(&self.census_here(id, cut).await?, Vec::new()),
            StreamQuery::Details(tenant) => {
                let views = self.describe_here(tenant).await?;
                encode(&Vec::from_iter(views.iter().map(|view| (view, &view.details))), Vec::new())
            }
        }))
    }

    async fn ask_leader<T: DeserializeOwned>(&self, query: StreamQuery) -> Result<T, InboxError> {
        ask(&*self.range, &Query::Stream(query), |answer| decode(&answer)).await
    }

    pub(super) async fn read_stream(&self, read: Read) -> Result<Page, InboxError> {
        let (mut page, dates) = if !self.is_remote() {
            self.read_stream_here(read).await?
        } else if self.has_details() {
            let query =
                if read.ignores_filter { StreamQuery::ReadUnfiltered(read) } else { StreamQuery::ReadDated(read) };
            self.ask_leader(query).await?
        } else {
            let page = self.ask_leader(StreamQuery::Read(read.clone())).await?;
            if forgets_recovery(&read, &page, self.lineage()) {
                return Err(InboxError::Unavailable { cause: "the leader of the range is changing".to_owned() });
            }
            (page, Dates::default())
        };
        if let Page::Parts(parts) = &mut page {
            parts.iter_mut().for_each(|part| part.dates.clone_from(&dates));
        }
        Ok(page)
    }

    /// Returns the definitions of all streams, also of deleted ones.
    pub(super) async fn definitions(&self) -> Result<Vec<Stream>, InboxError> {
        if self.is_remote() { self.ask_leader(StreamQuery::Definitions).await } else { Ok(self.definitions_here()) }
    }

    pub(super) async fn describe(&self, tenant: Option<TenantId>) -> Result<Vec<StreamView>, InboxError> {
        if !self.is_remote() {
            self.describe_here(tenant).await
        } else if self.has_details() {
            let views: Vec<_> = self.ask_leader(StreamQuery::Details(tenant)).await?;
            Ok(views.into_iter().map(|(view, details)| StreamView { details, ..view }).collect())
        } else {
            let mut views: Vec<StreamView> = self.ask_leader(StreamQuery::Describe(tenant)).await?;
            for StreamView { stream, groups, details, .. } in &mut views {
                details.uncounted = groups.keys().filter(|group| stream.exceeds(&group.filter)).cloned().collect();
            }
            Ok(views)
        }
    }

    pub(super) async fn divide(&self, id: StreamId, cut: Cut) -> Result<Division, InboxError> {
        if !self.is_remote() {
            self.divide_here(id, cut).await
        } else if self.has_details() {
            self.ask_leader(StreamQuery::Divide(id, cut)).await
        } else {
            Err(InboxError::Unavailable { cause: Refusal::NeedsUpgrade.to_string() })
        }
    }

    async fn divide_here(&self, id: StreamId, cut: Cut) -> Result<Division, InboxError> {
        let outline = self.shared().state.lock().streams.streams.get(&id).map(|state| Outline::of(state, 0));
        let Some(outline) = outline else { return Ok(Division::default()) };
        self.queues.with_keys(move |keys| outline.divide(cut, keys)).await
    }

    pub(super) async fn census(&self, id: StreamId, cut: Cut) -> Result<Census, InboxError> {
        if !self.is_remote() {
            self.census_here(id, cut).await
        } else if self.has_details() {
            self.ask_leader(StreamQuery::Census(id, cut)).await
        } else {
            Err(InboxError::Unavailable { cause: Refusal::NeedsUpgrade.to_string() })
        }
    }

    async fn census_here(&self, id: StreamId, cut: Cut) -> Result<Census, InboxError> {
        let (outlines, moment) = self.outlines(|stream| stream.id == id);
        let count = move |keys: &dyn KvRead| {
            shares::examine(&outlines, moment, keys)?;
            outlines.first().map_or_else(|| Ok(Census::default()), |outline| outline.census(cut, keys))
        };
        self.queues.with_keys(count).await
    }

    fn outlines(&self, is_wanted: impl Fn(&Stream) -> bool) -> (Vec<Outline>, Moment) {
        let recovered_at = self.recovered_at();
        let state = self.shared().state.lock();
        let wanted = state.streams.streams.values().filter(|it| is_wanted(&it.stream));
        let outlines = wanted.map(|it| Outline::of(it, state.queued_bytes_of(&it.stream.tenant))).collect();
        (outlines, Moment { number: self.stream_copies.fetch_add(1, Ordering::Relaxed), recovered_at })
    }

    /// Returns whether all nodes know the commands and queries of [`DETAILS_FORMAT`].
    pub(super) fn has_details(&self) -> bool {
        self.range.may_write(DETAILS_FORMAT)
    }

    /// Returns the time of the last recovery of the range, or 0.
    pub(super) fn recovered_at(&self) -> u64 {
        self.lineage().and_then(|range| range.recovered_at()).map_or(0, |at| at.0)
    }

    pub(super) fn definitions_here(&self) -> Vec<Stream> {
        self.shared().state.lock().streams.streams.values().map(|state| state.stream.clone()).collect()
    }

    async fn describe_here(&self, tenant: Option<TenantId>) -> Result<Vec<StreamView>, InboxError> {
        let (outlines, moment) = self.outlines(|stream| tenant.as_ref().is_none_or(|tenant| stream.tenant == *tenant));
        let now = self.clock.wall();
        let describe = move |keys: &dyn KvRead| {
            if tenant.is_none() {
                shares::renew(&outlines);
            }
            shares::examine(&outlines, moment, keys)?;
            outlines.into_iter().map(|outline| outline.view(now, keys)).collect()
        };
        self.queues.with_keys(describe).await
    }

    fn plan(&self, read: &Read) -> Plan {
        let (recovered_at, replica) = (self.recovered_at(), self.range.lineage());
        let state = self.shared().state.lock();
        let Some(stream) = state.streams.streams.get(&read.stream).filter(|it| it.stream.stage == Stage::Open) else {
            return Plan::Answer(Page::NoStream);
        };
        let mut worker = None;
        if let Some(reading) = &read.worker {
            let group = stream.groups.get(&Group { name: reading.group.clone(), filter: read.filter.clone() });
            let Some(group) = group.filter(|group| group.workers.contains_key(&reading.id)) else {
                return Plan::Answer(Page::NoWorker);
            };
            worker = Some((group, reading.id));
        }
        let current = |asked: &Cursor| {
            let (log, mut cursor) = (*stream.logs.get(&asked.partition)?, Cursor { recovered_at, ..*asked });
            if let Some((group, id)) = worker {
                let (hold, position) = group.hold(cursor.partition, id).unzip();
                cursor.hold = hold;
                // Before the upgrade from release 0.3.0 has ended, retention moves the position and counts the loss.
                cursor.offset = if cursor.continues(asked) { cursor.offset.max(position) } else { position };
            } else {
                // While the replica is being replaced, the reader must neither see a recovery nor take one for undone.
                cursor.recovered_at = replica.map_or(asked.recovered_at, |id| id.recovered_at().map_or(0, |at| at.0));
                if cursor.recovered_at > asked.recovered_at {
                    cursor.offset = cursor.offset.map(|offset| offset.min(log.bounds.next));
                }
            }
            Some((log, cursor))
        };
        let logs = read.cursors.iter().filter_map(current).collect();
        Plan::Read(logs, stream.dates.clone(), Arc::clone(&stream.tallies), Arc::clone(&stream.news))
    }

    async fn read_stream_here(&self, read: Read) -> Result<(Page, Dates), InboxError> {
        let (until, read) = (Instant::now() + NEWS_WAIT, Arc::new(read));
        let is_new = |cursor: &Cursor| !read.cursors.contains(cursor);
        loop {
            // The notification is enabled before the second look, so that no change falls between them.
            let Plan::Read(.., news) = self.plan(&read) else { break };
            let mut news = std::pin::pin!(news.notified());
            news.as_mut().enable();
            let Plan::Read(logs, dates, tallies, _) = self.plan(&read) else { break };
            // A worker learns a new hold first, and with it the position of its group.
            let only_looks = read.worker.is_some() && logs.iter().any(|(_, cursor)| is_new(cursor));
            let parts = if only_looks || !logs.iter().any(|(log, cursor)| needs_disk(&read, log, cursor)) {
                logs.iter().map(|(log, cursor)| part(log, *cursor, Vec::new())).collect()
            } else {
                let read = Arc::clone(&read);
                self.queues.with_keys(move |keys| read_parts(&read, logs, &tallies, keys)).await?
            };
            if !read.waits || parts.iter().any(|part| is_new(&part.cursor)) || timeout_at(until, news).await.is_err() {
                return Ok((Page::Parts(parts), dates));
            }
        }
        let page = match self.plan(&read) {
            Plan::Answer(page) => page,
            Plan::Read(..) => Page::Parts(Vec::new()),
        };
        Ok((page, Dates::default()))
    }
}

/// Returns whether a page would move a reader without a group back, although `range` does not show that the recovery
/// was undone. Release 0.3.0 also reports no recovery if it loses its replica during a read.
fn forgets_recovery(read: &Read, page: &Page, range: Option<RangeId>) -> bool {
    let Page::Parts(parts) = page else { return false };
    read.worker.is_none()
        && read.cursors.iter().any(|asked| asked.recovered_at > 0)
        && parts.iter().any(|part| part.cursor.recovered_at == 0)
        && range.is_none_or(|range| range.recovered_at().is_some())
}

fn needs_disk(read: &Read, log: &Log, cursor: &Cursor) -> bool {
    let may_read = read.worker.is_none() || cursor.hold.is_some_and(|hold| !hold.is_ending);
    may_read && cursor.offset.is_none_or(|offset| read.max_messages > 0 && offset < log.bounds.next)
        || unseen_recovery(read, cursor).is_some()
}

/// Returns the time of a recovery since the previous read of a reader without a group. Messages from then on may have
/// offsets that the reader has passed.
fn unseen_recovery(read: &Read, cursor: &Cursor) -> Option<WallMs> {
    let asked = read.cursors.iter().find(|asked| asked.partition == cursor.partition)?;
    let is_unseen = read.worker.is_none() && asked.offset.is_some() && asked.recovered_at < cursor.recovered_at;
    is_unseen.then_some(WallMs(cursor.recovered_at))
}

fn part(log: &Log, cursor: Cursor, records: Vec<Record>) -> Part {
    Part { records, is_end: cursor.offset >= Some(log.bounds.next), ..Part::empty(cursor) }
}

/// Returns how many messages a reader has missed, because retention has removed these offsets.
fn missed(
    read: &Read,
    partition: u8,
    removed: Range<u64>,
    tallies: &Mutex<Tallies>,
    keys: &dyn KvRead,
) -> Result<u64, KvError> {
    let all = removed.end.saturating_sub(removed.start);
    let Some(worker) = read.worker.as_ref().filter(|_| all > 0) else { return Ok(all) };
    let group = Group { name: worker.group.clone(), filter: read.filter.clone() };
    let tallied = tallies.lock().get(&group, partition).map_or(0, |tally| tally.foreign(removed.clone()));
    // A new replica may not have begun its tallies yet.
    let stored = keys.get(&group_key(KeyKind::Position, read.stream.number(partition), &group))?;
    let stored =
        stored.map(|value| Position::decode(&value)).transpose().map_err(corrupt("read a group's position"))?;
    Ok(all - stored.map_or(0, |position| position.foreign(removed)).max(tallied))
}

fn read_parts(
    read: &Read,
    logs: Vec<(Log, Cursor)>,
    tallies: &Mutex<Tallies>,
    keys: &dyn KvRead,
) -> Result<Vec<Part>, KvError> {
    let mut room = Room { messages: read.max_messages, bytes: read.max_bytes, scanned: SCANNED_MAX };
    let filter = (!read.ignores_filter).then_some(&read.filter);
    let read_part = |(log, mut cursor): (Log, Cursor)| {
        if !needs_disk(read, &log, &cursor) {
            return Ok(part(&log, cursor, Vec::new()));
        }
        let mut from = cursor.offset.map_or_else(|| log.offset_of(read.start, keys), Ok)?;
        if let Some(at) = unseen_recovery(read, &cursor) {
            from = from.min(log.offset_of(Start::At(at), keys)?);
        }
        cursor.offset = Some(from.max(log.bounds.first));
        // Retention may have removed more since the bounds were copied.
        let (records, first) = scan(&log, &mut cursor, filter, &mut room, keys)?;
        let removed = missed(read, cursor.partition, from..first.unwrap_or(log.bounds.first), tallies, keys)?;
        Ok(Part { removed, ..part(&log, cursor, records) })
    };
    logs.into_iter().map(read_part).collect()
}

/// Reads the matching messages from a cursor on while there is room, and moves the cursor behind all that it examined.
/// Also returns the offset of the first one that it examined.
pub(super) fn scan(
    log: &Log,
    cursor: &mut Cursor,
    filter: Option<&TopicFilter>,
    room: &mut Room,
    keys: &dyn KvRead,
) -> Result<(Vec<Record>, Option<u64>), KvError> {
    let (from, to) = (record_key(log.number, cursor.offset.unwrap_or(0)), record_key(log.number, log.bounds.next));
    if !room.is_left() || from >= to {
        return Ok((Vec::new(), None));
    }
    // All messages share one buffer.
    let (mut buffer, mut found, mut first, mut result) = (BytesMut::new(), Vec::new(), None, Ok(()));
    keys.scan(&from..&to, &mut |key, value| {
        let Some((_, offset)) = read_numbered(KeyKind::Record, key) else { return Visit::More };
        first.get_or_insert(offset);
        result = decode_record(value).map(|(mark, message)| {
            (cursor.offset, cursor.time) = (Some(offset + 1), mark.time);
            room.scanned = room.scanned.saturating_sub(value.len());
            let matches = |filter: &TopicFilter| {
                Message::topic_in(message).is_none_or(|topic| filter_matches(filter.as_str(), topic))
            };
            if filter.is_none_or(matches) {
                buffer.extend_from_slice(message);
                found.push((offset, mark.time, message.len()));
                (room.messages, room.bytes) = (room.messages - 1, room.bytes.saturating_sub(message.len()));
            }
        });
        if result.is_ok() && room.is_left() { Visit::More } else { Visit::Enough }
    })?;
    let mut buffer = buffer.freeze();
    let record =
        |(offset, time, length)| Ok(Record { offset, time, message: Message::decode(buffer.split_to(length))? });
    let records = result.and_then(|()| found.into_iter().map(record).collect());
    Ok((records.map_err(corrupt("read a message of a stream"))?, first))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::streams::streams_test::request;

    #[test]
    fn an_old_leader_undoes_a_recovery_only_if_the_range_shows_it() {
        let first = RangeId { id: 0, lineage: 1, epoch: 1 };
        let recovered = first.recovered(WallMs(1_800_000_000_000), 0, 1);
        let cursor = |recovered_at| Cursor { recovered_at, ..Cursor::new(0) };
        let forgets = |asked, answered, range| {
            forgets_recovery(&request(cursor(asked)), &Page::Parts(vec![Part::empty(cursor(answered))]), range)
        };
        assert_eq!([Some(recovered), None, Some(first)].map(|range| forgets(5, 0, range)), [true, true, false]);
        assert!(!forgets(5, 5, Some(recovered)) && !forgets(0, 0, None));
    }
}
