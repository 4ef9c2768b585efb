//! Replies to the latest commands of nodes that have no replica of a range, or may lose it.
//!
//! Usually a node gets the replies to its commands from its own replica. A node without a replica gets them from the
//! leader. If the leader dies before that, the node sends its log entries again to the next leader, which ignores them
//! as repetitions. So each replica keeps the replies, for the case that it becomes the leader. It also keeps those for
//! nodes that have a replica: it may be removed before it has applied their log entries.

use super::wire::{Refusal, done, malformed};
use super::{Origin, Outcome, Proposers, Verdict};
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use bytes::{BufMut, Bytes, BytesMut};
use std::collections::{BTreeMap, VecDeque};

/// Number of log entries of each proposer whose replies are kept. A node without a replica sends no more entries before
/// it knows the outcome of the first one.
pub(crate) const ENTRIES_KEPT: usize = 4;

/// Replies to the latest log entries of each other node.
#[derive(Default)]
pub(super) struct KeptReplies(BTreeMap<u64, Series>);

/// Replies to the latest log entries of one proposer, each with the number of the entry. All entries belong to the same
/// series.
#[derive(Default)]
struct Series {
    series: u64,
    replies: VecDeque<(u64, Vec<Bytes>)>,
}

impl KeptReplies {
    /// Keeps the replies to the commands of an entry. Forgets proposers that are not among the `known` ones any more.
    pub(super) fn keep(&mut self, origin: &Origin, replies: Vec<Bytes>, known: &Proposers) {
        if !self.0.contains_key(&origin.proposer) {
            self.0.retain(|proposer, _| known.last(*proposer).is_some());
        }
        let series = self.0.entry(origin.proposer).or_default();
        if series.series != origin.series {
            *series = Series { series: origin.series, ..Series::default() };
        }
        if series.replies.len() == ENTRIES_KEPT {
            series.replies.pop_front();
        }
        series.replies.push_back((origin.seq, replies));
    }

    /// Returns the replies to the commands of an entry, unless they were lost or are too old.
    pub(super) fn get(&self, origin: &Origin) -> Option<Vec<Bytes>> {
        let series = self.0.get(&origin.proposer).filter(|series| series.series == origin.series)?;
        series.replies.iter().find(|(seq, _)| *seq == origin.seq).map(|(_, replies)| replies.clone())
    }
}

/// Free disk space of a leader whose disk is full, and the space that it needs, in bytes.
pub(crate) type FullDisk = (u64, u64);

const APPLIED: u8 = 0;
const GAP: u8 = 1;
const SUPERSEDED: u8 = 2;

/// Encodes the leader's answer to a node without a replica: the outcome of a log entry, and whether the disk of the
/// leader is full.
pub(crate) fn outcome_reply(outcome: Outcome, full_disk: Option<FullDisk>) -> BytesMut {
    let mut out = done(64);
    out.put_u8(u8::from(full_disk.is_some()));
    if let Some((free, needed)) = full_disk {
        out.put_u64(free);
        out.put_u64(needed);
    }
    match outcome {
        Outcome::Applied(replies) => {
            out.put_u8(APPLIED);
            put_varint(&mut out, replies.len() as u64);
            replies.iter().for_each(|reply| put_prefixed(&mut out, reply));
        }
        Outcome::Refused(Verdict::Superseded) => out.put_u8(SUPERSEDED),
        Outcome::Refused(Verdict::Gap | Verdict::Apply | Verdict::Duplicate) => out.put_u8(GAP),
    }
    out
}

/// Reads the content of an answer that [`outcome_reply`] has encoded.
pub(crate) fn read_outcome(r: Reader) -> Result<(Outcome, Option<FullDisk>), Refusal> {
    fn read(mut r: Reader) -> Result<(Outcome, Option<FullDisk>), WireError> {
        let full_disk = if r.u8()? == 0 { None } else { Some((r.u64()?, r.u64()?)) };
        let outcome = match r.u8()? {
            APPLIED => Outcome::Applied((0..r.varint()?).map(|_| r.prefixed()).collect::<Result<_, _>>()?),
            GAP => Outcome::Refused(Verdict::Gap),
            SUPERSEDED => Outcome::Refused(Verdict::Superseded),
            other => return Err(WireError::Invalid { what: "the outcome of a log entry", value: u64::from(other) }),
        };
        r.finish().map(|()| (outcome, full_disk))
    }
    read(r).map_err(|error| malformed(&error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::wire::read_reply;
    use base_types::WallMs;

    fn origin(series: u64, seq: u64) -> Origin {
        Origin { proposer: 7, series, seq }
    }

    #[test]
    fn the_replies_to_the_last_entries_of_the_present_series_are_kept() {
        let (mut kept, mut known) = (KeptReplies::default(), Proposers::default());
        let reply = |seq: u64| vec![Bytes::copy_from_slice(&seq.to_be_bytes())];
        for seq in 1..=6 {
            known.admit(&origin(1, seq), WallMs(1));
            kept.keep(&origin(1, seq), reply(seq), &known);
        }
        let found: Vec<_> = (1..=7).map(|seq| kept.get(&origin(1, seq)).is_some()).collect();
        assert_eq!(found, [false, false, true, true, true, true, false]);
        assert_eq!(kept.get(&origin(1, 6)), Some(reply(6)));
        kept.keep(&origin(2, 1), reply(1), &known);
        assert_eq!((kept.get(&origin(1, 6)), kept.get(&origin(2, 1))), (None, Some(reply(1))));
        // The range has forgotten proposer 7 when another one comes.
        kept.keep(&Origin { proposer: 8, series: 1, seq: 1 }, reply(1), &Proposers::default());
        assert_eq!(kept.get(&origin(2, 1)), None);
    }

    #[test]
    fn an_answer_is_read_as_it_was_and_every_cut_is_refused() {
        let replies = vec![Bytes::from_static(b"one"), Bytes::new()];
        for full_disk in [None, Some((3, 4))] {
            let bytes = outcome_reply(Outcome::Applied(replies.clone()), full_disk).freeze();
            let (outcome, full) = read_outcome(read_reply(bytes.clone()).unwrap()).unwrap();
            assert!(matches!(outcome, Outcome::Applied(read) if read == replies) && full == full_disk);
            assert!((1..bytes.len()).all(|cut| read_outcome(read_reply(bytes.slice(..cut)).unwrap()).is_err()));
        }
        for verdict in [Verdict::Gap, Verdict::Superseded] {
            let bytes = outcome_reply(Outcome::Refused(verdict), None).freeze();
            let (outcome, _) = read_outcome(read_reply(bytes).unwrap()).unwrap();
            assert!(matches!(outcome, Outcome::Refused(read) if read == verdict));
        }
    }
}
