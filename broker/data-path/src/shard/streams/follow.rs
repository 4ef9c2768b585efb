//! Task of one subscription to a stream. It reads pages for the [`Reader`], commits its positions, and leaves the group
//! in the end, even if the connection is gone by then.

use super::reader::{COMMIT_EVERY, Committed, PAGE_BYTES, PAGE_MESSAGES, Reader, STALLED_AFTER};
use super::{Refused, Shared};
use crate::delivery::live::SessionRef;
use crate::delivery::streams::LocalWorker;
use crate::records::counters;
use crate::shard::Shard;
use base_types::ClientKey;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use inbox_api::{DEFERRED_SECS, WillFate};
use inbox_store::{StreamError, Streams};
use mqtt_codec::ReasonCode;
use mqtt_session::{Event, SubscribeOutcome};
use std::cell::{Cell, RefMut};
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};
use stream_api::{Cursor, Group, Page, Part, Progress, Read, Refusal, Start, Stream, Worker, WorkerId};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tracing::{debug, warn};

/// Time for which SUBACK waits for the ranges. One without a majority is joined when it is back.
const OPENS_WITHIN: Duration = Duration::from_secs(3);
/// Usual time in which a worker joins all ranges. Several workers often start at once.
const CREATED_WITHIN: Duration = Duration::from_millis(200);
/// Time between two searches for a stream that does not exist.
const FIND_EVERY: Duration = Duration::from_secs(2);
/// Time between two checks that the node of a worker reaches the cluster.
const PROBE_EVERY: Duration = Duration::from_secs(5);
/// Pause after a read that has failed.
const READ_AGAIN: Duration = Duration::from_millis(200);

pub(super) struct Follower {
    pub(super) shard: Rc<Shard>,
    pub(super) me: SessionRef,
    pub(super) client: ClientKey,
    pub(super) shared: Rc<Shared>,
    /// Place that stands for `now` in a range that answers only later. At first, the time of the SUBSCRIBE.
    pub(super) since: Cell<Start>,
}

/// Stream that is being read, and the worker that reads it.
struct Opened {
    stream: Stream,
    worker: Option<(Group, WorkerId)>,
}

impl Follower {
    fn streams(&self) -> Streams<'_> {
        self.shard.node.inbox.streams()
    }

    fn reader(&self) -> RefMut<'_, Reader> {
        self.shared.reader.borrow_mut()
    }

    fn now(&self) -> Instant {
        self.shard.node.clock.now()
    }

    /// Returns the start for a range that did not answer before SUBACK.
    fn late_start(&self) -> Start {
        match (self.shared.subscription.start, self.since.get()) {
            (Start::Now, since) | (_, since @ Start::First) => since,
            (start, _) => start,
        }
    }

    /// Follows the stream until the subscription ends. While the stream does not exist, waits for it. `outcome` gets
    /// the result of the first attempt.
    pub(super) async fn run(self, outcome: oneshot::Sender<Result<(), Refused>>) {
        let (mut outcome, mut start) = (Some(outcome), self.shared.subscription.start);
        while !self.reader().is_stopped() {
            let worker = LocalWorker::new(&self.shard.node);
            let opened = self.open(worker.id, std::mem::replace(&mut start, self.late_start())).await;
            if let Some(outcome) = outcome.take() {
                // Nobody waits for the outcome of a stored subscription.
                drop(outcome.send(opened.as_ref().map(drop).map_err(Refused::clone)));
            }
            match opened {
                Ok(opened) => {
                    self.follow(&opened).await;
                    self.leave(&opened).await;
                }
                Err(_) => drop(timeout(FIND_EVERY, self.shared.wake.notified()).await),
            }
        }
    }

    /// Finds the stream and the start in each partition, and joins the group.
    async fn open(&self, worker: WorkerId, start: Start) -> Result<Opened, Refused> {
        let subscription = &self.shared.subscription;
        let found = self.streams().find(&self.client.tenant, &subscription.stream).await;
        let failed = SubscribeOutcome::Failed(ReasonCode::UnspecifiedError);
        let found = found.map_err(|error| Refused { outcome: failed, why: error.to_string() })?;
        let unknown =
            || format!("there is no stream {:?}; `hermod stream list` shows the streams", subscription.stream);
        let stream = found.ok_or_else(|| Refused::new(ReasonCode::TopicFilterInvalid, unknown()))?;
        self.reader().begin(stream.settings.partitions, self.now());
        let group = subscription.group.clone().map(|name| Group { name, filter: subscription.filter.clone() });
        let opened = Opened { stream, worker: group.map(|group| (group, worker)) };
        if let Some((group, worker)) = &opened.worker {
            // A range may have missed the creation of the group, so `now` or `-5s` would skip its messages since then.
            let start = if start != Start::First && self.existed(&opened.stream, group).await {
                self.since.set(Start::First);
                Start::First
            } else {
                start
            };
            let joined = self.streams().join(&opened.stream, group, (*worker, &self.client.client), start, None);
            return match timeout(OPENS_WITHIN, joined).await {
                Ok(Err(StreamError::Refused(why @ (Refusal::TooManyGroups | Refusal::TooManyWorkers)))) => {
                    Err(Refused::new(ReasonCode::QuotaExceeded, why))
                }
                _ => Ok(opened),
            };
        }
        let reads = self.reader().begin_reads(&self.streams().range_indexes(&opened.stream), false, self.now());
        let find_start = async |cursors: Vec<Cursor>| {
            let read = Read { start, ..self.request(&opened, &cursors, false) };
            let parts = match timeout(OPENS_WITHIN, self.streams().read(&opened.stream, read)).await {
                Ok(Ok(Page::Parts(parts))) => parts,
                _ => Vec::new(),
            };
            self.end_read(&cursors, parts);
        };
        join_all(reads.into_iter().map(find_start)).await;
        Ok(opened)
    }

    /// Returns whether a group exists in some range. If so, gives its first worker time to create it in the others.
    async fn existed(&self, stream: &Stream, group: &Group) -> bool {
        let catalog = self.streams().catalog(Some(&stream.tenant), true).await;
        let view = catalog.streams.values().find(|view| view.stream.id == stream.id);
        let Some(group) = view.and_then(|view| view.groups.get(group)) else { return false };
        if !group.workers.is_empty() && self.shard.node.inbox.is_spread() {
            sleep(CREATED_WITHIN).await;
        }
        true
    }

    fn request(&self, opened: &Opened, cursors: &[Cursor], has_room: bool) -> Read {
        Read {
            stream: opened.stream.id,
            filter: self.shared.subscription.filter.clone(),
            worker: opened.worker.as_ref().map(|(group, id)| Worker { group: group.name.clone(), id: *id }),
            start: self.late_start(),
            cursors: cursors.to_vec(),
            max_messages: if has_room { PAGE_MESSAGES } else { 0 },
            max_bytes: PAGE_BYTES,
            waits: has_room,
            ignores_filter: false,
        }
    }

    /// Reads and commits until the subscription has ended, or the stream is gone.
    async fn follow(&self, opened: &Opened) {
        let (mut reads, mut commits) = (FuturesUnordered::new(), FuturesUnordered::new());
        let (is_worker, mut ranges, mut is_spread) = (opened.worker.is_some(), Vec::new(), None);
        let mut cut_off = pin!(self.until_cut_off(&opened.stream));
        loop {
            if is_spread != Some(self.shard.node.inbox.is_spread()) {
                is_spread = Some(self.shard.node.inbox.is_spread());
                ranges = self.streams().range_indexes(&opened.stream);
            }
            let now = self.now();
            if is_worker && self.reader().is_stalled(now) {
                self.disconnect_stalled();
            }
            let (needs_timer, is_working) = {
                let mut reader = self.reader();
                if reader.is_finished(now) {
                    return;
                }
                if is_worker {
                    reader.pause_unconfirmed(self.shard.node.confirmation.timeout(), now);
                    commits.extend(reader.begin_commits(&ranges, now).into_iter().map(|it| self.commit(opened, it)));
                }
                let (has_room, due) = (reader.has_room(), reader.begin_reads(&ranges, is_worker, now));
                reads.extend(due.into_iter().map(|cursors| self.read(opened, cursors, has_room)));
                (reader.needs_timer(is_worker), is_worker && !reader.is_stopped())
            };
            tokio::select! {
                Some(exists) = reads.next() => if !exists { return },
                Some(()) = commits.next() => {}
                () = self.shared.wake.notified() => {}
                () = sleep(COMMIT_EVERY), if needs_timer => {}
                () = &mut cut_off, if is_working => self.disconnect_cut_off(),
            }
        }
    }

    /// Stores a worker's positions in one range.
    async fn commit(&self, Opened { stream, worker }: &Opened, progress: Vec<Progress>) {
        let Some((group, worker)) = worker else { return };
        let report = self.reader().report(&progress);
        let outcome = match self.streams().report(stream, (group, *worker), (&progress, &report), false).await {
            Ok(()) => Committed::Stored,
            Err(StreamError::Refused(_)) => Committed::Refused,
            Err(StreamError::Store(_)) => Committed::Unanswered,
        };
        self.reader().end_commit(&progress, outcome, self.now());
    }

    /// Reads partitions of one range, and lets the connection send the messages. Returns whether the stream exists.
    async fn read(&self, opened: &Opened, cursors: Vec<Cursor>, has_room: bool) -> bool {
        let (Opened { stream, worker }, streams) = (opened, self.streams());
        let mut parts = match (streams.read(stream, self.request(opened, &cursors, has_room)).await, worker) {
            (Ok(Page::Parts(parts)), _) if !parts.is_empty() && !self.is_replaced(stream) => parts,
            (Ok(Page::NoWorker), Some((group, worker))) => {
                let (worker, only) = ((*worker, &self.client.client), cursors.first().map(|cursor| cursor.partition));
                if streams.join(stream, group, worker, self.late_start(), only).await.is_err() {
                    sleep(READ_AGAIN).await;
                }
                cursors.iter().map(|cursor| Part::empty(Cursor::new(cursor.partition))).collect()
            }
            (failed, _) => {
                debug!(client = %self.client.client, stream = stream.name, ?failed, "a stream can't be read now; tries again");
                sleep(READ_AGAIN).await;
                let found = streams.find(&stream.tenant, &stream.name).await;
                if found.is_ok_and(|found| found.is_none_or(|found| found.id != stream.id)) {
                    return false;
                }
                Vec::new()
            }
        };
        if parts.iter().any(|part| !part.records.is_empty())
            && self.shard.find(self.me).is_some_and(|conn| self.shard.has_stale_access(&mut conn.borrow_mut()))
        {
            match timeout(self.shard.node.confirmation.timeout(), self.shard.confirm_access(self.me)).await {
                Ok(true) => {}
                Ok(false) => return true,
                // Another worker may have the partitions by now, so they are read again.
                Err(_) => parts.clear(),
            }
        }
        for Part { records, dates, .. } in &mut parts {
            records.iter_mut().for_each(|record| record.time = dates.of(record.time));
        }
        let removed = parts.iter().map(|part| part.removed).sum();
        self.end_read(&cursors, parts);
        let Some(conn) = self.shard.find(self.me) else { return true };
        // A group counts its losses when its position passes them.
        if removed > 0 && worker.is_none() {
            self.shard.report_dropped(&conn.borrow(), counters::STREAM_RETENTION, removed);
        }
        if self.reader().can_send() {
            self.shard.mark_dirty(&conn, &mut conn.borrow_mut());
        }
        true
    }

    /// Returns whether another stream has taken the name of this one, which may remain readable as a copy.
    fn is_replaced(&self, stream: &Stream) -> bool {
        let catalog = self.shard.node.streams.catalog.load();
        let named = catalog.streams.get(&(stream.tenant.clone(), stream.name.clone()));
        named.is_some_and(|view| view.stream.id != stream.id && view.stream.revision > stream.revision)
    }

    fn end_read(&self, asked: &[Cursor], parts: Vec<Part>) {
        if self.shared.subscription.group.is_none() {
            self.reader().follow_recoveries(&parts, self.shard.node.inbox.is_spread());
        }
        self.reader().end_read(asked, parts, self.now());
    }

    /// Waits until this node reaches the leader of no range.
    async fn until_cut_off(&self, stream: &Stream) {
        sleep(PROBE_EVERY).await;
        while self.streams().find(&stream.tenant, &stream.name).await.is_ok() {
            sleep(PROBE_EVERY).await;
        }
    }

    /// Disconnects a worker that would get no new messages here, so that it tries another node.
    fn disconnect_cut_off(&self) {
        let why = "this node reaches no leader of the session store; `hermod status` shows the cause";
        self.disconnect(why, ReasonCode::ServerBusy, WillFate::Defer { secs: DEFERRED_SECS });
    }

    /// Disconnects a worker that does not acknowledge, so that others get its partitions.
    fn disconnect_stalled(&self) {
        let seconds = STALLED_AFTER.as_secs();
        let why = match self.reader().oldest_sent() {
            Some((partition, offset)) => format!(
                "it has not acknowledged the message with offset {offset} in partition {partition} for {seconds} s; \
                 `hermod stream show` prints that message, and `hermod stream skip` skips it"
            ),
            None => format!(
                "it has had no room for a message for {seconds} s; check that it reads from its connection and \
                 acknowledges the messages of its other subscriptions"
            ),
        };
        self.disconnect(&why, ReasonCode::ImplementationSpecificError, WillFate::Publish);
    }

    fn disconnect(&self, why: &str, reason: ReasonCode, will: WillFate) {
        let (client, stream) = (&self.client.client, &self.shared.subscription.stream);
        warn!(%client, stream, "disconnected the worker {:?} of the stream {stream}, because {why}", client.as_str());
        self.reader().stop(false, self.now());
        self.shard.dispatch(self.me, Event::Disconnect { reason, will });
    }

    /// Commits the last positions of a worker, and removes it from its group.
    async fn leave(&self, Opened { stream, worker }: &Opened) {
        let progress = self.reader().progress(self.now());
        let report = self.reader().report(&progress);
        self.reader().begin(0, self.now());
        let Some((group, worker)) = worker else { return };
        if let Err(error) = self.streams().report(stream, (group, *worker), (&progress, &report), true).await {
            debug!(client = %self.client.client, stream = stream.name, %error, "a worker could not leave its group; the node removes it later");
        }
    }
}
