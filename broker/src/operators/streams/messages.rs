//! Reads the messages of a stream for an operator, in the order of their times.

use crate::operators::Nodes;
use crate::services::errors::refused;
use base_types::{TenantId, TopicFilter, WallMs};
use futures_util::future::try_join_all;
use management::AskError;
use management::model::{BlockingMessage, Payload, StreamMessage, StreamPage, StreamSearch};
use std::time::Duration;
use stream_api::{Blocker, Cursor, Dates, Group, Page, Part, Read, Record, Start, Stream};
use tokio::time::Instant;

/// Time after which a request returns what it has found so far.
const SEARCH_WITHIN: Duration = Duration::from_secs(1);
/// Size of the messages that are read from a partition at once, and of the payloads on a page.
const PART_BYTES: usize = 64 << 10;
const PAGE_BYTES: usize = 4 << 20;
/// Size of the payload that is shown of a message that blocks a group.
const BLOCKER_BYTES: usize = 200;

fn describe(partition: u8, record: Record, dates: &Dates, payload_bytes: usize) -> StreamMessage {
    let Record { offset, time, message } = record;
    let (topic, payload) = (message.topic.as_str().to_owned(), Payload::new(&message.payload, payload_bytes));
    let publisher = message.publisher.map(|publisher| publisher.as_str().to_owned());
    StreamMessage { partition, offset, time_millis: dates.of(time).0, topic, publisher, payload }
}

/// Progress of a search. As text, it is the end of the search and the offsets, with dots between them.
struct Search {
    until: WallMs,
    cursors: Vec<Cursor>,
}

impl Search {
    fn parse(text: &str, partitions: u8) -> Option<Self> {
        let numbers: Vec<u64> = text.split('.').map(|number| number.parse().ok()).collect::<Option<_>>()?;
        let (until, offsets) = numbers.split_first().filter(|(_, offsets)| offsets.len() == usize::from(partitions))?;
        let cursor = |(partition, offset): (u8, &u64)| Cursor::at(partition, *offset);
        Some(Self { until: WallMs(*until), cursors: (0..).zip(offsets).map(cursor).collect() })
    }

    fn text(&self) -> String {
        let offsets = self.cursors.iter().map(|cursor| cursor.offset.unwrap_or(0));
        [self.until.0].into_iter().chain(offsets).map(|number| number.to_string()).collect::<Vec<_>>().join(".")
    }

    /// Takes at most `max` messages from a part of each partition, as far as no unread message can be older. Also
    /// returns whether the search is complete.
    fn merge(&mut self, parts: Vec<Part>, max: usize) -> (Vec<(u8, Record)>, bool) {
        let unread_from = parts.iter().filter(|part| !part.is_end).map(|part| part.cursor.time).min();
        let upto = unread_from.map_or(self.until, |time| time.min(self.until));
        self.cursors = parts.iter().map(|part| part.cursor).collect();
        let each = |part: Part| part.records.into_iter().map(move |record| (part.cursor.partition, record));
        let mut taken: Vec<_> = parts.into_iter().flat_map(each).collect();
        taken.sort_by_key(|(partition, record)| (record.time, *partition, record.offset));
        let left = taken.split_off(taken.partition_point(|(_, record)| record.time <= upto).min(max));
        for (partition, record) in left.iter().rev() {
            self.cursors[usize::from(*partition)].offset = Some(record.offset);
        }
        let next = left.first().map(|(_, record)| record.time).into_iter().chain(unread_from).min();
        (taken, next.is_none_or(|next| next > self.until))
    }
}

impl Nodes {
    pub(crate) async fn stream_messages(
        &self,
        tenant: &TenantId,
        wanted: StreamSearch,
    ) -> Result<StreamPage, AskError> {
        let (began, today) = (Instant::now(), self.node.today());
        let now = today.date();
        let ignores_filter = wanted.filter.is_none();
        let filter = TopicFilter::new(wanted.filter.unwrap_or_else(|| "#".to_owned()));
        let filter = filter.map_err(|error| refused(format_args!("this is no topic filter: {error}")))?;
        let start = Start::parse(wanted.from.as_deref().unwrap_or("first"), now).map_err(refused)?;
        let until = Start::parse_end(wanted.to.as_deref().unwrap_or("now"), now).map_err(refused)?;
        let (start, until) = (today.start_at(start), today.time_at(until));
        if matches!(start, Start::At(from) if from > until) {
            return Err(refused("the search ends before it begins: `from` must be earlier than `to`"));
        }
        let limit = Some(wanted.limit.unwrap_or(100)).filter(|limit| (1..=1000).contains(limit));
        let limit = limit.ok_or_else(|| refused("limit must be from 1 to 1000"))?;
        let catalog = self.streams_of(tenant).await?;
        let stream = &super::existing(&catalog, tenant, &wanted.name)?.stream;
        let partitions = stream.settings.partitions;
        let mut search = match &wanted.after {
            Some(after) => {
                Search::parse(after, partitions).ok_or_else(|| refused("after must be the `next` of a page"))?
            }
            None => Search { until, cursors: (0..partitions).map(Cursor::new).collect() },
        };
        let (mut page, mut bytes, shown) = (StreamPage::default(), 0, wanted.payload_bytes.unwrap_or(4096));
        loop {
            let read = |cursor: &Cursor| Read {
                stream: stream.id,
                filter: filter.clone(),
                worker: None,
                start,
                cursors: vec![*cursor],
                max_messages: limit.div_ceil(4),
                max_bytes: PART_BYTES,
                waits: false,
                ignores_filter,
            };
            let parts = try_join_all(search.cursors.iter().map(|cursor| self.read_part(stream, read(cursor)))).await?;
            let dates: Vec<_> = parts.iter().map(|part| part.dates.clone()).collect();
            let (taken, is_complete) = search.merge(parts, limit - page.messages.len());
            for (partition, record) in taken {
                bytes += record.message.payload.len().min(shown);
                page.messages.push(describe(partition, record, &dates[usize::from(partition)], shown));
            }
            if is_complete || page.messages.len() >= limit || bytes >= PAGE_BYTES || began.elapsed() >= SEARCH_WITHIN {
                return Ok(StreamPage { next: (!is_complete).then(|| search.text()), ..page });
            }
        }
    }

    /// Reads the message that blocks a group. Returns `None` if it is gone, or its range does not answer.
    pub(super) async fn blocking_message(
        &self,
        stream: &Stream,
        group: &Group,
        blocker: Blocker,
    ) -> Option<BlockingMessage> {
        let Blocker { failures, partition, offset } = blocker;
        let read = Read {
            stream: stream.id,
            filter: group.filter.clone(),
            worker: None,
            start: Start::First,
            cursors: vec![Cursor::at(partition, offset)],
            max_messages: 1,
            max_bytes: PART_BYTES,
            waits: false,
            ignores_filter: false,
        };
        let Part { mut records, dates, .. } = self.read_part(stream, read).await.ok()?;
        let record = records.pop().filter(|record| record.offset == offset)?;
        Some(BlockingMessage { failures, message: describe(partition, record, &dates, BLOCKER_BYTES) })
    }

    async fn read_part(&self, stream: &Stream, read: Read) -> Result<Part, AskError> {
        let page = self.node.inbox.streams().read(stream, read).await;
        match page.map_err(|error| AskError::Failed(error.to_string()))? {
            Page::Parts(mut parts) => parts.pop(),
            Page::NoStream | Page::NoWorker => None,
        }
        .ok_or_else(|| AskError::Failed(format!("the stream {:?} is being created, restored or deleted", stream.name)))
    }
}
