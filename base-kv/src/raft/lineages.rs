//! Log entries that merge the data of two clusters. Only the first release wrote them, but later releases must read
//! them.

use super::wire::{put_range, read_range};
use base_kv_api::RangeId;
use base_types::wire::{Reader, WireError, put_varint};
use bytes::BufMut;
use std::collections::BTreeSet;

/// Other clusters whose data the first release merged with that of this range. Later releases only read this record. It
/// is part of the replicated state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Lineages {
    /// The range of another cluster that gets the data of this range. This range never applies a command again.
    pub(crate) successor: Option<RangeId>,
    /// Ranges of other clusters whose keys have all been copied into this range. Each is given by its random number
    /// (`lineage`).
    pub(crate) contained: BTreeSet<u64>,
}

/// Administrative log entry with which the first release merged the data of two clusters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Decree {
    /// Ends this range in favor of another cluster's range: no later command is applied.
    GiveWay(RangeId),
    /// Records that this range now contains all keys that other clusters had in the ranges with these random numbers
    /// (`lineage`).
    Contain(BTreeSet<u64>),
}

// These numbers are stored in the Raft log: never change or reuse one.
const GIVE_WAY: u8 = 1;
const CONTAIN: u8 = 2;

impl Lineages {
    pub(crate) fn follow(&mut self, decree: Decree) {
        match decree {
            // The first such entry is final, because some data may already have been moved.
            Decree::GiveWay(successor) => _ = self.successor.get_or_insert(successor),
            Decree::Contain(lineages) => self.contained.extend(lineages),
        }
    }

    pub(super) fn encode_to(&self, out: &mut impl BufMut) {
        out.put_u8(u8::from(self.successor.is_some()));
        self.successor.iter().for_each(|successor| put_range(out, successor));
        put_lineages(out, &self.contained);
    }

    pub(super) fn decode(r: &mut Reader) -> Result<Self, WireError> {
        let successor = if r.u8()? == 0 { None } else { Some(read_range(r)?) };
        Ok(Self { successor, contained: read_lineages(r)? })
    }
}

impl Decree {
    #[cfg(test)]
    pub(super) fn encode_to(&self, out: &mut impl BufMut) {
        match self {
            Self::GiveWay(successor) => {
                out.put_u8(GIVE_WAY);
                put_range(out, successor);
            }
            Self::Contain(lineages) => {
                out.put_u8(CONTAIN);
                put_lineages(out, lineages);
            }
        }
    }

    pub(super) fn decode(mut r: Reader) -> Result<Self, WireError> {
        let decree = match r.u8()? {
            GIVE_WAY => Self::GiveWay(read_range(&mut r)?),
            CONTAIN => Self::Contain(read_lineages(&mut r)?),
            other => return Err(WireError::Invalid { what: "an administrative log entry", value: u64::from(other) }),
        };
        r.finish().map(|()| decree)
    }
}

pub(crate) fn put_lineages(out: &mut impl BufMut, lineages: &BTreeSet<u64>) {
    put_varint(out, lineages.len() as u64);
    lineages.iter().for_each(|lineage| out.put_u64(*lineage));
}

pub(crate) fn read_lineages(r: &mut Reader) -> Result<BTreeSet<u64>, WireError> {
    (0..r.varint()?).map(|_| r.u64()).collect()
}
