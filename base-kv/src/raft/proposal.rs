//! Payload of a Raft log entry: one or more commands that the same node has proposed, or several such proposals.

use super::Decree;
use base_types::WallMs;
use base_types::wire::{Reader, WireError, put_prefixed};
use bytes::{BufMut, Bytes, BytesMut};
use std::fmt;

/// Payload of a log entry: a timestamp and many commands, in the form in which the log stores them.
///
/// Layout: one byte with the format version; then 8 bytes each for the timestamp, the id of the proposer, the number of
/// the series that the entry belongs to, and the number of the entry in that series (see [`Origin`]); then 4 bytes with
/// the number of commands; then each command with its length in front. Commands are read as slices of these bytes.
/// Format 1 has no proposer. Nodes without a cluster wrote it, and recoveries do. Format 3 is an entry with which the
/// first release merged the data of two clusters (a [`Decree`]): the format version, the timestamp, then the content of
/// the `Decree`. Format 4 is like format 2, but its proposer has no replica of the range. So all replicas keep the
/// replies to the commands, for the case that their node has to answer the proposer. Format 5 contains proposals of
/// several nodes, which the leader has merged ([`Proposal::merged`]): the format version, the timestamp, then each
/// proposal in format 2 or 4, with its length in front.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Proposal(pub(crate) Bytes);

/// Proposer and number of a log entry. They ensure that the entry is applied only once, however often it is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    /// Id of the disk of the node that proposed the entry.
    pub(crate) proposer: u64,
    /// Number of the series that the entry belongs to. A proposer begins a new series when its process starts, and
    /// whenever it stops repeating an entry whose outcome it does not know.
    pub(crate) series: u64,
    /// Number of the entry within its series, from 1.
    pub(crate) seq: u64,
}

const FORMAT_ALONE: u8 = 1;
const FORMAT: u8 = 2;
const FORMAT_DECREE: u8 = 3;
const FORMAT_REMOTE: u8 = 4;
const FORMAT_MERGED: u8 = 5;
const HEADER: usize = 37;

/// Proposal that is being filled with commands.
pub(crate) struct Gathering {
    bytes: Vec<u8>,
    count: u32,
}

impl Gathering {
    /// Creates an empty proposal with room for about `expected` bytes of commands.
    pub(crate) fn new(expected: usize) -> Self {
        let mut bytes = Vec::with_capacity((HEADER + expected + expected / 8 + 10).max(512));
        bytes.put_bytes(FORMAT, HEADER);
        Self { bytes, count: 0 }
    }

    /// Appends a command, and returns how many commands the log entry had before.
    pub(crate) fn push(&mut self, command: &[u8]) -> u32 {
        put_prefixed(&mut self.bytes, command);
        self.count += 1;
        self.count - 1
    }

    pub(crate) fn count(&self) -> usize {
        self.count as usize
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn finish(mut self, stamped: WallMs, origin: &Origin) -> Proposal {
        let mut header = &mut self.bytes[1..HEADER];
        for n in [stamped.0, origin.proposer, origin.series, origin.seq] {
            header.put_u64(n);
        }
        header.put_u32(self.count);
        Proposal(self.bytes.into())
    }
}

impl Proposal {
    fn u64_at(&self, at: usize) -> Result<u64, WireError> {
        let bytes = self.0.get(at..at + 8).and_then(|b| b.try_into().ok()).ok_or(WireError::Truncated)?;
        Ok(u64::from_be_bytes(bytes))
    }

    /// Returns the byte offset in the payload at which the number of commands is stored.
    fn count_at(&self) -> Result<usize, WireError> {
        match self.0.first() {
            Some(&FORMAT_ALONE) => Ok(9),
            Some(&(FORMAT | FORMAT_REMOTE)) => Ok(HEADER - 4),
            Some(&other) => Err(WireError::UnknownFormat(other)),
            None => Err(WireError::Truncated),
        }
    }

    /// Creates an entry that is written directly into a Raft log. It needs no proposer, because nobody repeats it.
    pub(crate) fn without_proposer(command: &[u8], stamped: WallMs) -> Self {
        let mut bytes = vec![FORMAT_ALONE];
        bytes.put_u64(stamped.0);
        bytes.put_u32(1);
        put_prefixed(&mut bytes, command);
        Self(bytes.into())
    }

    /// Returns whether the proposal was made by [`Self::without_proposer`], or by a node without a cluster.
    pub(crate) fn lacks_proposer(&self) -> bool {
        self.0.first() == Some(&FORMAT_ALONE)
    }

    /// Merges proposals into one log entry. Replicas apply each of them as if it had an entry of its own.
    pub(crate) fn merged(proposals: &[Self], stamped: WallMs) -> Self {
        let size: usize = proposals.iter().map(|proposal| proposal.0.len() + 5).sum();
        let mut bytes = BytesMut::with_capacity(9 + size);
        bytes.put_u8(FORMAT_MERGED);
        bytes.put_u64(stamped.0);
        proposals.iter().for_each(|proposal| put_prefixed(&mut bytes, &proposal.0));
        Self(bytes.freeze())
    }

    fn is_merged(&self) -> bool {
        self.0.first() == Some(&FORMAT_MERGED)
    }

    /// Returns the proposals that were merged into this entry, in order. An entry that was not merged is the only one.
    pub(crate) fn parts(&self) -> Parts {
        if self.is_merged() {
            Parts { alone: None, merged: Reader::new(self.0.slice(self.0.len().min(9)..)) }
        } else {
            Parts { alone: Some(self.clone()), merged: Reader::new(Bytes::new()) }
        }
    }

    /// Returns the timestamp that the leader gave to the entry.
    pub(crate) fn stamped(&self) -> Result<WallMs, WireError> {
        if !self.is_decree() && !self.is_merged() {
            self.count_at()?;
        }
        self.u64_at(1).map(WallMs)
    }

    /// Creates an entry like those with which the first release merged the data of two clusters. Later releases only
    /// read such entries, so only tests create them.
    #[cfg(test)]
    pub(crate) fn of_decree(decree: &Decree, stamped: WallMs) -> Self {
        let mut bytes = BytesMut::with_capacity(64);
        bytes.put_u8(FORMAT_DECREE);
        bytes.put_u64(stamped.0);
        decree.encode_to(&mut bytes);
        Self(bytes.freeze())
    }

    fn is_decree(&self) -> bool {
        self.0.first() == Some(&FORMAT_DECREE)
    }

    /// Returns the content of an entry with which the first release merged the data of two clusters; `None` for any
    /// other entry.
    pub(crate) fn decree(&self) -> Result<Option<Decree>, WireError> {
        if !self.is_decree() {
            return Ok(None);
        }
        let mut r = Reader::new(self.0.clone());
        r.bytes(9)?;
        Decree::decode(r).map(Some)
    }

    /// Returns the proposer and number of the entry. Entries in format 1 have neither.
    pub(crate) fn origin(&self) -> Result<Option<Origin>, WireError> {
        if self.count_at()? == 9 {
            return Ok(None);
        }
        Ok(Some(Origin { proposer: self.u64_at(9)?, series: self.u64_at(17)?, seq: self.u64_at(25)? }))
    }

    /// Returns whether the proposer has no replica of the range, so that the leader has to answer the commands.
    pub(crate) fn is_remote(&self) -> bool {
        self.0.first() == Some(&FORMAT_REMOTE)
    }

    /// Appends the proposal to a message, as the proposal of a node without a replica.
    pub(crate) fn put_remote(&self, out: &mut BytesMut) {
        out.put_u8(FORMAT_REMOTE);
        out.put_slice(self.0.get(1..).unwrap_or_default());
    }

    /// Returns the proposal with another timestamp. Changes the bytes in place, unless other values share them; then
    /// they are copied.
    pub(crate) fn restamped(self, stamped: WallMs) -> Self {
        let mut bytes = BytesMut::from(self.0);
        if let Some(stamp) = bytes.get_mut(1..9) {
            stamp.copy_from_slice(&stamped.0.to_be_bytes());
        }
        Self(bytes.freeze())
    }

    /// Returns the number of commands in the entry. An entry that merges the data of two clusters has none.
    pub(crate) fn count(&self) -> u64 {
        if self.is_merged() {
            return self.parts().filter_map(Result::ok).filter(|part| !part.is_merged()).map(|part| part.count()).sum();
        }
        let at = self.count_at().ok();
        let count = at.and_then(|at| self.0.get(at..at + 4)?.try_into().ok());
        count.map_or(0, |count| u64::from(u32::from_be_bytes(count)))
    }

    /// Returns the commands of the entry, in order.
    pub(crate) fn commands(&self) -> Result<Commands, WireError> {
        let at = self.count_at()?;
        let count = self.0.get(at..at + 4).and_then(|b| b.try_into().ok()).ok_or(WireError::Truncated)?;
        Ok(Commands { left: u32::from_be_bytes(count), reader: Reader::new(self.0.slice(at + 4..)) })
    }
}

/// The proposals in a log entry.
pub(crate) struct Parts {
    alone: Option<Proposal>,
    merged: Reader,
}

impl Iterator for Parts {
    type Item = Result<Proposal, WireError>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(alone) = self.alone.take() {
            return Some(Ok(alone));
        }
        if self.merged.is_empty() {
            return None;
        }
        let part = self.merged.prefixed().map(Proposal);
        if part.is_err() {
            self.merged = Reader::new(Bytes::new());
        }
        Some(part)
    }
}

pub(crate) struct Commands {
    left: u32,
    reader: Reader,
}

impl Iterator for Commands {
    type Item = Result<Bytes, WireError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.left == 0 {
            if self.reader.is_empty() {
                return None;
            }
            return Some(
                std::mem::replace(&mut self.reader, Reader::new(Bytes::new())).finish().map(|()| Bytes::new()),
            );
        }
        self.left -= 1;
        let command = self.reader.prefixed();
        if command.is_err() {
            self.left = 0;
            self.reader = Reader::new(Bytes::new());
        }
        Some(command)
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn an_entry_of_a_node_that_was_alone_is_read() {
        let mut bytes = vec![FORMAT_ALONE];
        bytes.put_u64(9);
        bytes.put_u32(1);
        put_prefixed(&mut bytes, b"x");
        let proposal = Proposal(bytes.into());
        assert_eq!((proposal.stamped(), proposal.origin()), (Ok(WallMs(9)), Ok(None)));
        assert_eq!(proposal.commands().unwrap().collect::<Result<Vec<_>, _>>().unwrap(), ["x"]);
    }

    #[test]
    fn a_decree_is_read_back_and_has_no_commands() {
        let successor = base_kv_api::RangeId { id: 1, lineage: 2, epoch: 3 };
        for decree in [Decree::GiveWay(successor), Decree::Contain([4, 5].into())] {
            let proposal = Proposal::of_decree(&decree, WallMs(1)).restamped(WallMs(9));
            assert_eq!((proposal.stamped(), proposal.decree()), (Ok(WallMs(9)), Ok(Some(decree))));
            assert!(proposal.commands().is_err() && proposal.origin().is_err() && proposal.count() == 0);
            assert!(Proposal(proposal.0.slice(..proposal.0.len() - 1)).decree().is_err());
        }
    }

    #[test]
    fn merged_proposals_are_read_in_order_and_a_proposer_cannot_send_them() {
        let proposal = |proposer, commands: &[&str]| {
            let mut gathering = Gathering::new(0);
            commands.iter().for_each(|command| _ = gathering.push(command.as_bytes()));
            gathering.finish(WallMs(1), &Origin { proposer, series: 1, seq: 1 })
        };
        let parts = [proposal(1, &["a", "b"]), proposal(2, &[]), proposal(3, &["c"])];
        let merged = Proposal::merged(&parts, WallMs(2)).restamped(WallMs(3));
        assert_eq!((merged.stamped(), merged.decree(), merged.count()), (Ok(WallMs(3)), Ok(None), 3));
        assert_eq!(merged.parts().collect::<Result<Vec<_>, _>>().unwrap(), parts);
        assert_eq!(parts[0].parts().collect::<Result<Vec<_>, _>>().unwrap(), parts[..1]);
        assert!(merged.commands().is_err() && merged.origin().is_err());
        let cut = Proposal(merged.0.slice(..merged.0.len() - 1));
        assert!(cut.parts().any(|part| part.is_err()));
    }

    proptest! {
        #[test]
        fn commands_survive_a_proposal_as_slices_of_it(
            commands in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..300), 0..20), stamp in any::<u64>(),
        ) {
            let mut gathering = Gathering::new(0);
            for (command, n) in commands.iter().zip(0..) {
                prop_assert_eq!(gathering.push(command), n);
            }
            let origin = Origin { proposer: 1, series: 2, seq: stamp };
            let proposal = gathering.finish(WallMs(1), &origin).restamped(WallMs(stamp));
            prop_assert_eq!(proposal.stamped().unwrap(), WallMs(stamp));
            prop_assert_eq!(proposal.origin().unwrap(), Some(origin));
            prop_assert_eq!(proposal.count(), commands.len() as u64);
            let read: Result<Vec<Bytes>, _> = proposal.commands().unwrap().collect();
            prop_assert_eq!(&read.unwrap(), &commands);
            let cut = Proposal(proposal.0.slice(..proposal.0.len() - 1));
            prop_assert!(cut.commands().is_err() || cut.commands().unwrap().any(|c| c.is_err()));
        }
    }
}
