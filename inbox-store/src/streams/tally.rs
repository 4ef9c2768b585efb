//! Remembers which of a group's waiting messages are *foreign*, that is, outside its filter.
//!
//! Each replica examines a waiting message once, at a limited rate, and keeps one bit for it in memory. A message that
//! it has not examined counts as one of the group, so no figure is ever too low.
//!
//! A removed message can't be examined again. So its bit is stored with each position that has yet to pass it.

use super::group::GroupState;
use super::log::Log;
use crate::schema::stream::{Position, decode_record, record_key};
use crate::schema::{KeyKind, read_numbered};
use base_kv_api::{KvError, KvRead, Visit};
use base_types::{Message, TopicFilter, filter_matches};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use stream_api::Group;

/// Size of the messages that one query examines.
pub(super) const EXAMINED_MAX: usize = if cfg!(test) { 20_000 } else { 4 << 20 };
/// Size of the messages after which the turn of a stream ends.
pub(super) const TURN_BYTES: usize = EXAMINED_MAX / 64;
/// Maximum number of words in the tallies of a range, which is enough for 134 million messages.
pub(super) const WORDS_MAX: usize = if cfg!(test) { 128 } else { 2 << 20 };
/// Maximum number of removed messages whose bits are stored with a position, which is written again whenever it moves.
const STORED_MAX: u64 = 1 << 20;
/// Maximum number of words in a command.
pub(super) const SENT_WORDS_MAX: usize = 64 << 10;
const BITS: u64 = u64::BITS as u64;

/// Foreign messages of a group in one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tally {
    /// Offsets that are examined, or were removed before that.
    known: Range<u64>,
    /// A bit for each of these offsets, from the last multiple of [`BITS`] on. It is set for a foreign message.
    words: VecDeque<u64>,
}

/// Size of the messages that a turn has examined, and the number of words that it may still add.
struct Turn {
    bytes: usize,
    words_left: usize,
}

/// Returns the number of words with a bit for each of these offsets.
pub(super) fn words_for(offsets: Range<u64>) -> usize {
    usize::try_from(offsets.end.div_ceil(BITS).saturating_sub(offsets.start / BITS)).unwrap_or(usize::MAX)
}

impl Tally {
    fn at(offset: u64) -> Self {
        Self { known: offset..offset, words: VecDeque::new() }
    }

    /// Adds what another tally knows about the offsets below `end`. All offsets between the two must be removed.
    fn add(&mut self, other: &Self, end: u64) {
        let offsets = self.known.start..end.min(other.known.end);
        for (start, word) in other.words_in(offsets.clone()).filter(|(_, word)| *word != 0) {
            let length = words_for(offsets.start..start + 1);
            self.words.resize(self.words.len().max(length), 0);
            self.words[length - 1] |= word;
        }
        self.known.end = self.known.end.max(offsets.end);
    }

    /// Returns the part below `cut` that a position lacks, in at most `words_left` words, and subtracts these.
    pub(super) fn to_store(&self, position: &Position, cut: u64, words_left: &mut usize) -> Self {
        let from = position.removed.as_ref().map_or(position.offset, |stored| stored.known.end);
        let (mut part, fitting) = (Self::at(from), (from / BITS + *words_left as u64) * BITS);
        part.add(self, cut.min(position.offset + STORED_MAX).min(fitting));
        *words_left -= part.words.len();
        part
    }

    /// Adds the bits of the messages below `first`, which are removed, to those that a position has.
    pub(super) fn store(&self, position: &mut Position, first: u64) {
        let mut all = Self::at(position.offset);
        for part in position.removed.as_deref().into_iter().chain([self]) {
            all.add(part, first.min(position.offset + STORED_MAX));
        }
        position.removed = (!all.words.is_empty()).then(|| Arc::new(all));
    }

    /// Returns whether this tally knows nothing from an offset on.
    pub(super) fn is_passed(&self, offset: u64) -> bool {
        self.known.end <= offset
    }

    /// Returns the words that have some of these offsets, without their other bits, each with the offset of its bit 0.
    fn words_in(&self, offsets: Range<u64>) -> impl Iterator<Item = (u64, u64)> {
        let (from, to) = (offsets.start.max(self.known.start), offsets.end.min(self.known.end));
        let skipped = usize::try_from(from / BITS - self.known.start / BITS).unwrap_or(usize::MAX);
        let starts = (from / BITS..to.div_ceil(BITS)).map(|word| word * BITS);
        starts.zip(self.words.iter().skip(skipped)).map(move |(start, word)| {
            let from_on =
                |offset: u64| if offset >= start + BITS { 0 } else { u64::MAX << offset.saturating_sub(start) };
            (start, word & from_on(from) & !from_on(to))
        })
    }

    pub(crate) fn foreign(&self, offsets: Range<u64>) -> u64 {
        self.words_in(offsets).map(|(_, word)| u64::from(word.count_ones())).sum()
    }

    /// Returns the first offset from this one on that may be a message of the group.
    pub(super) fn next_own(&self, mut offset: u64) -> u64 {
        for (start, word) in self.words_in(offset..u64::MAX) {
            let Some(bit) = offset.checked_sub(start) else { break };
            offset += u64::from((word >> bit).trailing_ones());
        }
        offset
    }

    /// Returns whether the newest message of the partition is examined.
    pub(super) fn covers(&self, log: &Log) -> bool {
        self.known.end >= log.bounds.next
    }

    /// Forgets the messages before the group's position.
    fn follow(&mut self, position: u64) {
        if (self.known.start..=self.known.end).contains(&position) {
            let passed = usize::try_from(position / BITS - self.known.start / BITS).unwrap_or(usize::MAX);
            self.words.drain(..passed.min(self.words.len()));
            self.known.start = position;
        } else {
            *self = Self::at(position);
        }
    }

    /// Forgets the newest messages, so that at most this many words stay, and frees unused memory.
    fn shorten(&mut self, words: usize) {
        if words < self.words.len() {
            self.words.truncate(words);
            self.known.end = self.known.start.max((self.known.start / BITS + words as u64) * BITS);
        }
        if self.words.len() < self.words.capacity() / 4 {
            self.words.shrink_to_fit();
        }
    }

    /// Examines further messages while the turn lasts.
    fn extend(&mut self, log: &Log, filter: &TopicFilter, turn: &mut Turn, keys: &dyn KvRead) -> Result<(), KvError> {
        let from = record_key(log.number, self.known.end.max(log.bounds.first));
        let to = record_key(log.number, log.bounds.next);
        if from >= to {
            return Ok(());
        }
        keys.scan(&from..&to, &mut |key, value| {
            let Some((_, offset)) = read_numbered(KeyKind::Record, key) else { return Visit::More };
            let added = words_for(self.known.start..offset + 1).saturating_sub(self.words.len());
            if added > turn.words_left {
                return Visit::Enough;
            }
            self.words.resize(self.words.len() + added, 0);
            let topic = decode_record(value).ok().and_then(|(_, message)| Message::topic_in(message));
            if let Some(word) = self.words.back_mut() {
                *word |=
                    u64::from(topic.is_some_and(|topic| !filter_matches(filter.as_str(), topic))) << (offset % BITS);
            }
            self.known.end = offset + 1;
            (turn.words_left, turn.bytes) = (turn.words_left - added, turn.bytes + value.len());
            if turn.bytes < TURN_BYTES { Visit::More } else { Visit::Enough }
        })
    }
}

/// Moment at which a query has copied the state of a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Moment {
    /// Number that grows with each copy.
    pub(super) number: u64,
    /// Time of the last recovery of the range, after which new messages may get the offsets of lost ones.
    pub(super) recovered_at: u64,
}

/// Tallies of the groups whose filters match only a part of their stream, for one stream in one range.
#[derive(Debug, Default)]
pub(super) struct Tallies {
    groups: BTreeMap<Group, BTreeMap<u8, Tally>>,
    /// Moment of the positions at which the tallies begin.
    moment: Moment,
    /// Index of the tally with which the next turn begins.
    next: usize,
    /// Share of [`WORDS_MAX`]; `None` until the range has described all its streams.
    pub(super) words_max: Option<usize>,
    /// Size of the examined messages. It is halved whenever the range describes all its streams.
    pub(super) load: f64,
}

impl Tallies {
    pub(super) fn get(&self, group: &Group, partition: u8) -> Option<&Tally> {
        self.groups.get(group)?.get(&partition)
    }

    /// Lets the tallies begin at the positions of these groups, and fits them into the stream's share of the memory.
    pub(super) fn follow<'a>(&mut self, moment: Moment, groups: impl Iterator<Item = &'a GroupState>) {
        // An older position would look like a seek, after which all messages are examined again.
        if moment.number < self.moment.number {
            return;
        }
        let mut before = std::mem::take(&mut self.groups);
        if std::mem::replace(&mut self.moment, moment).recovered_at != moment.recovered_at {
            before.clear();
        }
        let mut words_left = self.words_max.unwrap_or(WORDS_MAX);
        for GroupState { group, positions, .. } in groups {
            let own = self.groups.entry(group.clone()).or_insert(before.remove(group).unwrap_or_default());
            for (partition, position) in positions {
                let tally = own.entry(*partition).or_default();
                tally.follow(position.offset);
                position.removed.iter().for_each(|stored| tally.add(stored, u64::MAX));
                tally.shorten(words_left);
                words_left -= tally.words.len();
            }
        }
    }

    /// Examines about [`TURN_BYTES`] of messages, or less if no more can be examined. Returns their size.
    pub(super) fn take_turn(
        &mut self,
        moment: Moment,
        logs: &BTreeMap<u8, Log>,
        keys: &dyn KvRead,
    ) -> Result<usize, KvError> {
        let all = self.groups.iter_mut().flat_map(|(group, own)| own.iter_mut().map(move |it| (&group.filter, it)));
        let mut all: Vec<_> = all.collect();
        if all.is_empty() || moment.recovered_at != self.moment.recovered_at {
            return Ok(0);
        }
        let words = all.iter().map(|(_, (_, tally))| tally.words.len()).sum();
        let mut turn = Turn { bytes: 0, words_left: self.words_max.unwrap_or(WORDS_MAX).saturating_sub(words) };
        self.next %= all.len();
        all.rotate_left(self.next);
        for (filter, (partition, tally)) in all {
            self.next += 1;
            logs.get(partition).map_or(Ok(()), |log| tally.extend(log, filter, &mut turn, keys))?;
            if turn.bytes >= TURN_BYTES {
                break;
            }
        }
        Ok(turn.bytes)
    }
}

/// Foreign messages that a command does not count as lost, by group and partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Foreign(pub(super) BTreeMap<Group, BTreeMap<u8, Span>>);

/// Offsets from a group's position on, with the number of foreign messages among them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Span {
    pub(super) offsets: Range<u64>,
    pub(super) foreign: u64,
    /// Bits to store if a worker holds the position, because only that worker will know which messages it has missed.
    pub(super) held: Option<Tally>,
}

impl Foreign {
    /// Returns the numbers for some partitions, of one group or of all.
    pub(super) fn part(&self, only: Option<&Group>, partitions: &[u8]) -> Self {
        let mut part = self.clone();
        part.0.retain(|group, spans| {
            spans.retain(|partition, _| partitions.contains(partition));
            !spans.is_empty() && only.is_none_or(|only| only == group)
        });
        part
    }

    pub(super) fn get(&self, group: &Group, partition: u8) -> Option<&Span> {
        self.0.get(group)?.get(&partition)
    }

    /// Returns how many of these offsets may be messages of a group. The group may have moved since the count.
    pub(super) fn own(&self, group: &Group, partition: u8, offsets: Range<u64>) -> u64 {
        let length = |offsets: Range<u64>| offsets.end.saturating_sub(offsets.start);
        let foreign = self.get(group, partition).map_or(0, |Span { offsets: span, foreign, .. }| {
            let shared = length(span.start.max(offsets.start)..span.end.min(offsets.end));
            foreign.saturating_sub(length(span.clone()) - shared)
        });
        length(offsets).saturating_sub(foreign)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tally_agrees_with_a_list_wherever_its_group_is() {
        let is_foreign =
            |offset: u64| (70..300).contains(&offset) && (!offset.is_multiple_of(7) || (100..260).contains(&offset));
        let word = |start: u64| (0..BITS).map(|bit| u64::from(is_foreign(start * BITS + bit)) << bit).sum();
        let mut tally = Tally { known: 70..300, words: (1..5).map(word).collect() };
        for position in [70, 71, 127, 128, 256, 300] {
            tally.follow(position);
            let is_known = |offset: &u64| *offset >= position && is_foreign(*offset);
            for from in 0..400 {
                assert_eq!(Some(tally.next_own(from)), (from..).find(|offset| !is_known(offset)), "{position} {from}");
                for to in [0, 64, 128, 129, 299, 400] {
                    assert_eq!(tally.foreign(from..to), (from..to).filter(is_known).count() as u64);
                }
            }
        }
    }

    #[test]
    fn a_position_stores_the_bits_of_removed_messages_up_to_its_limits() {
        let all = Tally { known: 70..2 * STORED_MAX, words: vec![u64::MAX; words_for(70..2 * STORED_MAX)].into() };
        let mut position = Position::default();
        for (offset, cut, first, mut words_left, stored) in [
            (100, 300, 200, 9, 100),
            (150, 300, 300, 9, 150),
            (150, 900, 900, 0, 150),
            (150, 900, 900, 2, 234),
            (150, u64::MAX, u64::MAX, SENT_WORDS_MAX, STORED_MAX),
        ] {
            position.offset = offset;
            all.to_store(&position, cut, &mut words_left).store(&mut position, first);
            assert_eq!(position.removed.as_ref().unwrap().foreign(0..u64::MAX), stored);
            assert_eq!(Position::decode(&position.encode()).unwrap(), position);
        }
    }

    #[test]
    fn a_count_from_before_a_move_of_the_group_hides_no_loss() {
        let group = crate::streams::streams_test::group();
        let foreign = Foreign([(group.clone(), [(0, Span { offsets: 10..20, foreign: 6, held: None })].into())].into());
        let own = [10..20, 5..25, 12..20, 18..20, 20..20].map(|offsets| foreign.own(&group, 0, offsets));
        assert_eq!(own, [4, 14, 4, 2, 0]);
    }
}
