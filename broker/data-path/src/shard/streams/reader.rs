//! State of one subscription to a stream: its cursors, the messages that wait, and those that are not acknowledged. It
//! does no I/O.

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::{Duration, Instant};
use stream_api::{Cursor, Failure, Gap, Part, Progress, Record, Report};

/// Number and size of the waiting messages below which the next page is read. A page is not larger, because the
/// other connections of the shard wait while it is read and sent.
pub(super) const PAGE_MESSAGES: usize = 256;
pub(super) const PAGE_BYTES: usize = 256 * 1024;
/// Maximum distance between the oldest message that is not acknowledged and the next one to send.
const SENT_MAX: usize = 16 * 1024;
/// Time between two commits of a position. A worker whose node dies gets the messages of this time again.
pub(super) const COMMIT_EVERY: Duration = Duration::from_millis(100);
/// Time between two checks of the holds while no messages are read, because enough of them wait.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Time for which a worker that must give up a partition waits for its next acknowledgement.
const HAND_OVER_WITHIN: Duration = Duration::from_secs(10);
/// Time after which a worker that does not acknowledge its oldest message is disconnected.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Reader {
    partitions: Vec<Partition>,
    waiting: VecDeque<(u8, Record)>,
    waiting_bytes: usize,
    /// Sent messages from the oldest one that is not acknowledged on, with their partitions and offsets. `None` stands
    /// for one that needs no acknowledgement any more.
    sent: VecDeque<Option<(u8, u64)>>,
    /// Number of the first message in `sent`.
    first: u64,
    /// Time from which on the oldest sent or waiting message has been the oldest one.
    oldest_since: Option<Instant>,
    /// Time until which acknowledgements are awaited after the subscription has ended.
    ends_at: Option<Instant>,
    /// Time of the last acknowledgement; `None` once the client can't send any more.
    acknowledged_at: Option<Instant>,
    /// Oldest unacknowledged message at the end of the connection.
    failure: Option<Failure>,
    /// Whether the cursors of a reader without a group belong to the eight ranges.
    is_spread: bool,
}

#[derive(Debug)]
struct Partition {
    cursor: Cursor,
    /// Cursor of a reader without a group before it learned of the last recovery.
    before_recovery: Option<Cursor>,
    /// Cursor with which a read is under way, and the time at which the last read began.
    reading: Option<Cursor>,
    read_at: Instant,
    /// Position that is stored for the group, and the time at which the last commit began.
    committed: Option<u64>,
    committed_at: Instant,
    is_committing: bool,
    /// Time at which the partition is given up, even without all acknowledgements.
    ends_at: Option<Instant>,
    /// Whether the commit under way gives the partition up, so that nothing may be read from it.
    is_released: bool,
    /// Offsets of the skipped messages that the stored position has not passed.
    skipped: Vec<Range<u64>>,
    /// Gaps before the cursor that the stored position has not passed.
    gaps: Vec<Gap>,
    /// Time since which commits have had no answer.
    unconfirmed_since: Option<Instant>,
    /// Whether that has lasted so long that another worker may have the partition.
    is_paused: bool,
}

impl Partition {
    fn may_read(&self) -> bool {
        !self.is_released && !self.is_paused
    }
}

/// Outcome of a commit of positions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Committed {
    Stored,
    /// The range does not have the stream.
    Refused,
    Unanswered,
}

impl Reader {
    /// Begins to read a stream with this number of partitions. Earlier messages need no acknowledgement any more.
    pub(super) fn begin(&mut self, partitions: u8, now: Instant) {
        let new = |partition| Partition {
            cursor: Cursor::new(partition),
            before_recovery: None,
            reading: None,
            read_at: now,
            committed: None,
            committed_at: now,
            is_committing: false,
            ends_at: None,
            is_released: false,
            skipped: Vec::new(),
            gaps: Vec::new(),
            unconfirmed_since: None,
            is_paused: false,
        };
        let (first, ends_at) = (self.first + self.sent.len() as u64, self.ends_at);
        *self = Self { partitions: (0..partitions).map(new).collect(), first, ends_at, ..Self::default() };
    }

    pub(super) fn has_room(&self) -> bool {
        self.waiting.len() < PAGE_MESSAGES && self.waiting_bytes < PAGE_BYTES
    }

    /// Returns whether time alone brings work: a commit, a check of the holds, or a deadline.
    pub(super) fn needs_timer(&self, is_worker: bool) -> bool {
        let is_behind =
            |it: &Partition| it.cursor.hold.is_some_and(|hold| hold.is_ending || it.committed != it.cursor.offset);
        let has_work = |it: &Partition| is_behind(it) || it.unconfirmed_since.is_some();
        self.ends_at.is_some() || is_worker && (self.oldest_since.is_some() || self.partitions.iter().any(has_work))
    }

    /// Begins the reads that are due, and returns their cursors: a list for each range, with the oldest messages first.
    /// `ranges` has the index of the range of each partition.
    pub(super) fn begin_reads(&mut self, ranges: &[usize], is_worker: bool, now: Instant) -> Vec<Vec<Cursor>> {
        let (has_room, mut reads) = (self.has_room(), BTreeMap::<_, Vec<_>>::new());
        for (partition, range) in self.partitions.iter_mut().zip(ranges).filter(|_| self.ends_at.is_none()) {
            let is_due = has_room || is_worker && now >= partition.read_at + LOOK_EVERY;
            if is_due && partition.reading.is_none() && partition.may_read() {
                (partition.reading, partition.read_at) = (Some(partition.cursor), now);
                reads.entry(range).or_default().push(partition.cursor);
            }
        }
        reads.values_mut().for_each(|cursors| cursors.sort_by_key(|cursor| cursor.time));
        reads.into_values().collect()
    }

    /// Moves a reader without a group back if `parts` show that a recovery was undone, because other messages have the
    /// offsets that it has read since then. [`Self::end_read`] then ignores these parts.
    pub(super) fn follow_recoveries(&mut self, parts: &[Part], is_spread: bool) {
        // The new ranges have all messages of the single one, but none of its recoveries.
        if std::mem::replace(&mut self.is_spread, is_spread) != is_spread {
            self.partitions.iter_mut().for_each(|it| (it.cursor.recovered_at, it.before_recovery) = (0, None));
        }
        for Part { cursor, .. } in parts {
            let partition = self.partitions.get_mut(usize::from(cursor.partition));
            let Some(it) = partition.filter(|it| it.reading == Some(it.cursor)) else { continue };
            match cursor.recovered_at.cmp(&it.cursor.recovered_at) {
                Ordering::Greater => it.before_recovery = Some(it.cursor),
                Ordering::Less => it.cursor = it.before_recovery.take().unwrap_or(Cursor::new(cursor.partition)),
                Ordering::Equal => {}
            }
        }
    }

    /// Ends the read of the partitions in `asked`. It has no parts if it failed.
    pub(super) fn end_read(&mut self, asked: &[Cursor], parts: Vec<Part>, now: Instant) {
        for Part { records, cursor, removed, .. } in parts {
            let number = cursor.partition;
            let Some(partition) = self.partitions.get_mut(usize::from(number)) else { continue };
            // The partition was given up or paused, or the subscription has ended, while the read was under way.
            if partition.reading != Some(partition.cursor) || !partition.may_read() || self.ends_at.is_some() {
                continue;
            }
            let is_ending = cursor.hold.is_some_and(|hold| hold.is_ending);
            partition.ends_at = is_ending.then(|| partition.ends_at.unwrap_or(now + HAND_OVER_WITHIN));
            if !cursor.continues(&partition.cursor) {
                self.forget(cursor, now);
                continue;
            }
            partition.cursor = cursor;
            if removed > 0 && cursor.hold.is_some() {
                let before = records.first().map(|record| record.offset).or(cursor.offset);
                partition.gaps.extend(before.map(|before| Gap { partition: number, before, messages: removed }));
            }
            self.waiting_bytes += records.iter().map(|record| record.message.cost()).sum::<usize>();
            self.waiting.extend(records.into_iter().map(|record| (number, record)));
            if is_ending {
                self.put_back(number);
            }
        }
        for cursor in asked {
            self.partitions.get_mut(usize::from(cursor.partition)).into_iter().for_each(|it| it.reading = None);
        }
        self.tidy(now);
    }

    /// Continues a partition with another hold, or without one. Its earlier messages no longer move the position.
    fn forget(&mut self, cursor: Cursor, now: Instant) {
        self.put_back(cursor.partition);
        self.sent.iter_mut().for_each(|sent| *sent = sent.filter(|(partition, _)| *partition != cursor.partition));
        let partition = &mut self.partitions[usize::from(cursor.partition)];
        (partition.cursor, partition.committed, partition.skipped) = (cursor, cursor.offset, Vec::new());
        partition.ends_at = cursor.hold.is_some_and(|hold| hold.is_ending).then_some(now);
        (partition.unconfirmed_since, partition.gaps) = (None, Vec::new());
    }

    /// Removes the waiting messages of a partition, and moves its cursor back to the first of them.
    fn put_back(&mut self, number: u8) {
        if let Some((_, first)) = self.waiting.iter().find(|(partition, _)| *partition == number) {
            let Partition { cursor, gaps, .. } = &mut self.partitions[usize::from(number)];
            cursor.offset = Some(first.offset);
            // The next read finds them again.
            gaps.retain(|gap| gap.before <= first.offset);
            self.waiting.retain(|(partition, _)| *partition != number);
            self.waiting_bytes = self.waiting.iter().map(|(_, record)| record.message.cost()).sum();
        }
    }

    /// Removes the acknowledged messages at the front.
    fn tidy(&mut self, now: Instant) {
        while self.sent.front() == Some(&None) {
            self.sent.pop_front();
            (self.first, self.oldest_since) = (self.first + 1, None);
        }
        let has_any = !self.sent.is_empty() || !self.waiting.is_empty();
        self.oldest_since = has_any.then(|| self.oldest_since.unwrap_or(now));
    }

    pub(super) fn can_send(&self) -> bool {
        !self.waiting.is_empty() && self.sent.len() < SENT_MAX
    }

    /// Takes the next message to send. Returns it with its number and its partition.
    pub(super) fn send(&mut self) -> Option<(u64, u8, Record)> {
        let (partition, record) = self.waiting.pop_front()?;
        self.waiting_bytes -= record.message.cost();
        self.sent.push_back(Some((partition, record.offset)));
        Some((self.first + self.sent.len() as u64 - 1, partition, record))
    }

    fn sent(&mut self, number: u64) -> Option<&mut Option<(u8, u64)>> {
        self.sent.get_mut(usize::try_from(number.checked_sub(self.first)?).ok()?)
    }

    /// Records that the message with this number was dropped or rejected. The position passes it, and a group counts
    /// it as lost.
    pub(super) fn skip(&mut self, number: u64, now: Instant) {
        if let Some(&mut Some((partition, offset))) = self.sent(number) {
            let Partition { cursor, skipped, .. } = &mut self.partitions[usize::from(partition)];
            match skipped.last_mut() {
                Some(last) if last.end == offset => last.end += 1,
                _ => skipped.extend(cursor.hold.map(|_| offset..offset + 1)),
            }
        }
        self.acknowledge(number, now);
    }

    /// Records that the message with this number is acknowledged, or needs no acknowledgement.
    pub(super) fn acknowledge(&mut self, number: u64, now: Instant) {
        if let Some(sent) = self.sent(number) {
            *sent = None;
            self.acknowledged_at = Some(now);
        } else {
            // The worker is still processing earlier messages, such as those from before a seek.
            self.oldest_since = None;
        }
        self.tidy(now);
    }

    /// Records that the client has acknowledged the oldest message of all its subscriptions to streams.
    pub(super) fn extend_deadlines(&mut self, now: Instant) {
        (self.oldest_since, self.acknowledged_at) = (self.oldest_since.and(Some(now)), Some(now));
    }

    /// Returns whether a deadline for acknowledgements has passed. Each acknowledgement extends it.
    fn has_passed(&self, deadline: Instant, now: Instant) -> bool {
        now >= deadline && self.acknowledged_at.is_none_or(|at| now >= at + HAND_OVER_WITHIN)
    }

    /// Returns the position in each partition that the worker holds.
    pub(super) fn progress(&self, now: Instant) -> Vec<Progress> {
        let mut open = vec![None; self.partitions.len()];
        let waiting = self.waiting.iter().map(|(partition, record)| (*partition, record.offset));
        for (partition, offset) in self.sent.iter().flatten().copied().chain(waiting) {
            open[usize::from(partition)].get_or_insert(offset);
        }
        let held = self.partitions.iter().zip(open).filter(|(partition, _)| partition.cursor.hold.is_some());
        let progress = |(partition, open): (&Partition, Option<u64>)| Progress {
            cursor: Cursor { offset: open.or(partition.cursor.offset), ..partition.cursor },
            releases: partition.ends_at.is_some_and(|at| open.is_none() || self.has_passed(at, now)),
        };
        held.map(progress).collect()
    }

    /// Returns the report that belongs to a commit of these positions.
    pub(super) fn report(&self, progress: &[Progress]) -> Report {
        let skipped = progress.iter().map(|progress| progress.cursor.partition).flat_map(|partition| {
            self.partitions[usize::from(partition)].skipped.iter().map(move |offsets| (partition, offsets.clone()))
        });
        let gaps = progress.iter().flat_map(|progress| &self.partitions[usize::from(progress.cursor.partition)].gaps);
        Report { skipped: skipped.collect(), failure: self.failure, gaps: gaps.copied().collect() }
    }

    /// Begins the commits that are due, and returns their positions: a list for each range.
    pub(super) fn begin_commits(&mut self, ranges: &[usize], now: Instant) -> Vec<Vec<Progress>> {
        let is_due =
            |it: &Partition| it.cursor.hold.is_some() && !it.is_committing && now >= it.committed_at + COMMIT_EVERY;
        if !self.partitions.iter().any(is_due) {
            return Vec::new();
        }
        let mut commits = BTreeMap::<_, Vec<_>>::new();
        for progress in self.progress(now) {
            let index = usize::from(progress.cursor.partition);
            let partition = &mut self.partitions[index];
            if !is_due(partition) {
                continue;
            }
            partition.committed_at = now;
            if progress.releases
                || progress.cursor.offset != partition.committed
                || partition.unconfirmed_since.is_some()
            {
                partition.unconfirmed_since.get_or_insert(now);
                (partition.is_committing, partition.is_released) = (true, progress.releases);
                commits.entry(ranges.get(index)).or_default().push(progress);
            }
        }
        commits.into_values().collect()
    }

    /// Stops sending from the partitions whose commits have had no answer for `limit`, until they get one. This node
    /// may be cut off, and its replica would not show that another worker has taken over.
    pub(super) fn pause_unconfirmed(&mut self, limit: Duration, now: Instant) {
        for index in 0..self.partitions.len() {
            let partition = &mut self.partitions[index];
            if !partition.is_paused && partition.unconfirmed_since.is_some_and(|since| now >= since + limit) {
                partition.is_paused = true;
                self.put_back(index as u8);
                self.tidy(now);
            }
        }
    }

    pub(super) fn end_commit(&mut self, sent: &[Progress], outcome: Committed, now: Instant) {
        let is_stored = outcome == Committed::Stored;
        for Progress { cursor, releases } in sent {
            let partition = &mut self.partitions[usize::from(cursor.partition)];
            (partition.is_committing, partition.is_released) = (false, false);
            if outcome != Committed::Unanswered {
                (partition.unconfirmed_since, partition.is_paused) = (None, false);
            }
            if is_stored && *releases {
                self.forget(Cursor::new(cursor.partition), now);
            } else if is_stored && cursor.continues(&partition.cursor) {
                partition.committed = cursor.offset;
                partition.skipped.retain(|offsets| Some(offsets.end) > cursor.offset);
                partition.gaps.retain(|gap| Some(gap.before) > cursor.offset);
            }
        }
        self.tidy(now);
    }

    /// Returns the partition and the offset of the oldest unacknowledged message.
    pub(super) fn oldest_sent(&self) -> Option<(u8, u64)> {
        self.sent.front().copied().flatten()
    }

    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.ends_at.is_none() && self.oldest_since.is_some_and(|since| now >= since + STALLED_AFTER)
    }

    /// Ends the subscription: nothing more is sent. Acknowledgements still count for a while if the client
    /// `can_answer`.
    pub(super) fn stop(&mut self, can_answer: bool, now: Instant) {
        if !can_answer && self.failure.is_none() {
            let (oldest, has_stalled) = (self.oldest_sent(), self.is_stalled(now));
            self.failure = oldest.map(|(partition, offset)| Failure { partition, offset, has_stalled });
        }
        let at = if can_answer { now + HAND_OVER_WITHIN } else { now };
        self.acknowledged_at = self.acknowledged_at.filter(|_| can_answer);
        self.ends_at = Some(self.ends_at.map_or(at, |before| before.min(at)));
        (0..self.partitions.len() as u8).for_each(|partition| self.put_back(partition));
    }

    /// Returns whether the stream was found, and the subscription has not ended.
    pub(super) fn is_open(&self) -> bool {
        !self.partitions.is_empty() && !self.is_stopped()
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.ends_at.is_some()
    }

    /// Returns whether the subscription has ended, and waits for no acknowledgement.
    pub(super) fn is_finished(&self, now: Instant) -> bool {
        self.ends_at.is_some_and(|at| self.has_passed(at, now) || self.sent.iter().all(Option::is_none))
    }
}

#[cfg(test)]
mod tests {
    use super::super::{MESSAGE_BITS, Reading, Readings, Shared};
    use super::*;
    use base_types::{Message, QoS, SubscriptionFilter, SubscriptionOptions, TopicName, WallMs};
    use mqtt_session::SubscribeEntry;
    use std::cell::RefCell;
    use std::rc::Rc;
    use stream_api::{Hold, Subscription};
    use tokio::sync::Notify;

    /// Worker that holds partition 0 with epoch 1 from offset 10 on, has sent three messages, and has one waiting.
    fn worker(now: Instant) -> Reader {
        let mut reader = Reader::default();
        reader.begin(1, now);
        answer(&mut reader, (1, false), 10..10, now);
        answer(&mut reader, (1, false), 10..14, now);
        assert_eq!([(); 3].map(|()| reader.send().unwrap().2.offset), [10, 11, 12]);
        reader
    }

    fn answer(reader: &mut Reader, (epoch, is_ending): (u64, bool), offsets: Range<u64>, now: Instant) {
        let asked = reader.begin_reads(&[0], true, now).concat();
        let cursor = Cursor { offset: Some(offsets.end), hold: Some(Hold { epoch, is_ending }), ..asked[0] };
        let (topic, (payload, properties)) = (TopicName::new("t").unwrap(), Default::default());
        let message = Message {
            topic,
            payload,
            qos: QoS::AtMostOnce,
            retain: false,
            properties,
            expires_at: None,
            publisher: None,
        };
        let records = offsets.map(|offset| Record { offset, time: WallMs(0), message: message.clone() }).collect();
        reader.end_read(&asked, vec![Part { records, ..Part::empty(cursor) }], now);
    }

    fn position(reader: &Reader, now: Instant) -> (u64, bool) {
        let Progress { cursor, releases } = reader.progress(now)[0];
        (cursor.offset.unwrap(), releases)
    }

    #[test]
    fn the_position_is_the_first_message_that_is_not_acknowledged() {
        let now = Instant::now();
        let mut reader = worker(now);
        for (number, expected) in [(1, 10), (0, 12), (2, 13)] {
            reader.acknowledge(number, now);
            assert_eq!(position(&reader, now), (expected, false));
        }
    }

    #[test]
    fn a_partition_is_given_up_after_its_acknowledgements_or_after_a_deadline() {
        let now = Instant::now();
        let mut reader = worker(now);
        answer(&mut reader, (1, true), 14..14, now);
        assert!(!reader.can_send());
        assert_eq!([now, now + HAND_OVER_WITHIN].map(|at| position(&reader, at)), [(10, false), (10, true)]);
        (0..3).for_each(|number| reader.acknowledge(number, now));
        assert_eq!(position(&reader, now), (13, true));
    }

    #[test]
    fn a_slow_worker_keeps_a_partition_while_it_acknowledges() {
        let now = Instant::now();
        let (mut reader, later) = (worker(now), now + HAND_OVER_WITHIN);
        answer(&mut reader, (1, true), 14..14, now);
        reader.acknowledge(0, later - COMMIT_EVERY);
        assert_eq!([later, later + HAND_OVER_WITHIN].map(|at| position(&reader, at)), [(11, false), (11, true)]);
    }

    #[test]
    fn a_gap_behind_messages_that_are_put_back_is_left_to_the_next_read() {
        let now = Instant::now();
        let mut reader = worker(now);
        let asked = reader.begin_reads(&[0], true, now).concat();
        reader.end_read(&asked, vec![Part { removed: 6, ..Part::empty(Cursor { offset: Some(20), ..asked[0] }) }], now);
        assert_eq!(reader.report(&reader.progress(now)).gaps, [Gap { partition: 0, before: 20, messages: 6 }]);
        reader.put_back(0);
        assert_eq!(reader.report(&reader.progress(now)).gaps, []);
    }

    #[test]
    fn a_reader_goes_back_after_an_undone_recovery_but_not_after_the_move_to_eight_ranges() {
        for (is_spread, expected) in [(false, 10), (true, 20)] {
            let (now, mut reader) = (Instant::now(), Reader::default());
            reader.begin(1, now);
            for (offset, recovered_at, is_spread) in [(10, 0, false), (20, 5, false), (20, 0, is_spread)] {
                let asked = reader.begin_reads(&[0], false, now).concat();
                let parts = vec![Part::empty(Cursor { offset: Some(offset), recovered_at, ..asked[0] })];
                reader.follow_recoveries(&parts, is_spread);
                reader.end_read(&asked, parts, now);
            }
            let next = reader.begin_reads(&[0], false, now)[0][0];
            assert_eq!((next.offset, next.recovered_at), (Some(expected), 0));
        }
    }

    #[test]
    fn acknowledgements_from_before_a_seek_move_nothing() {
        let now = Instant::now();
        let mut reader = worker(now);
        answer(&mut reader, (2, false), 10..10, now);
        answer(&mut reader, (2, false), 10..12, now);
        reader.send();
        (0..3).for_each(|number| reader.acknowledge(number, now));
        assert_eq!(position(&reader, now), (10, false));
    }

    #[test]
    fn a_worker_is_stalled_only_while_its_oldest_message_stays_the_same() {
        let now = Instant::now();
        let (mut reader, later) = (worker(now), now + STALLED_AFTER);
        reader.acknowledge(1, later);
        assert!(reader.is_stalled(later));
        reader.acknowledge(0, later);
        assert!(!reader.is_stalled(later));
    }

    #[test]
    fn a_worker_is_not_stalled_while_it_acknowledges_messages_from_before_a_seek() {
        let now = Instant::now();
        let (mut reader, later) = (worker(now), now + STALLED_AFTER);
        answer(&mut reader, (2, false), 10..10, now);
        answer(&mut reader, (2, false), 10..12, now);
        reader.send();
        reader.acknowledge(0, later);
        assert!(!reader.is_stalled(later) && reader.is_stalled(later + STALLED_AFTER));
    }

    #[test]
    fn a_worker_is_not_stalled_while_it_acknowledges_earlier_messages_of_another_stream() {
        let (now, filter) = (Instant::now(), SubscriptionFilter::parse(&"$share/stream:t:g/#".into()).unwrap());
        let subscription = Subscription::parse(&filter, WallMs(0)).unwrap().unwrap();
        let shared = Rc::new(Shared { subscription, reader: RefCell::new(worker(now)), wake: Notify::new() });
        let entry = SubscribeEntry { filter, options: SubscriptionOptions::default() };
        let all = vec![Reading { number: 0, entry, shared: Rc::clone(&shared), is_paused: false }];
        let other = 1_u64 << MESSAGE_BITS;
        let mut readings = Readings { all, in_flight: [other, 0, 1, 2, other + 1].into(), ..Readings::default() };
        for (ticket, is_stalled) in [(other + 1, true), (other, false)] {
            readings.acknowledge(ticket, now + STALLED_AFTER);
            assert_eq!(shared.reader.borrow().is_stalled(now + STALLED_AFTER), is_stalled);
        }
    }

    #[test]
    fn nothing_is_sent_or_read_from_a_partition_while_its_commits_get_no_answer() {
        let (now, limit) = (Instant::now(), Duration::from_secs(1));
        let (mut reader, began) = (worker(now), now + COMMIT_EVERY);
        reader.acknowledge(0, now);
        let commit = reader.begin_commits(&[0], began).concat();
        reader.pause_unconfirmed(limit, began + limit / 2);
        assert!(reader.can_send());

        let later = began + limit;
        reader.pause_unconfirmed(limit, later);
        reader.end_commit(&commit, Committed::Unanswered, later);
        assert!(!reader.can_send() && reader.begin_reads(&[0], true, later).is_empty());

        let commit = reader.begin_commits(&[0], later).concat();
        reader.end_commit(&commit, Committed::Stored, later);
        assert_eq!(reader.begin_reads(&[0], true, later)[0][0].offset, Some(13));
    }

    #[test]
    fn only_a_lost_connection_is_a_failure_at_its_oldest_unacknowledged_message() {
        let now = Instant::now();
        for (can_answer, at, expected) in
            [(true, now, None), (false, now, Some(false)), (false, now + STALLED_AFTER, Some(true))]
        {
            let mut reader = worker(now);
            reader.acknowledge(0, now);
            reader.stop(can_answer, at);
            let expected = expected.map(|has_stalled| Failure { partition: 0, offset: 11, has_stalled });
            assert_eq!(reader.report(&reader.progress(at)).failure, expected);
        }
    }
}
