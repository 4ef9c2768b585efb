//! Progress of a cluster that moves its sessions from a single range to several new ones. A range without this key
//! serves its sessions, and takes part in no such move.
//!
//! Key: kind (1 byte). Value: format version and stage (1 byte each), then the other fields of [`Spreading`] as
//! varints. Version 1 lacks `creation`, and only version 3 has `history`.

use super::KeyKind;
use base_types::WallMs;
use base_types::wire::{Reader, WireError, put_varint};
use bytes::{BufMut, Bytes};

const FIRST_FORMAT: u8 = 1;
const FORMAT: u8 = 2;
const WITH_HISTORY: u8 = 3;

pub(crate) const KEY: [u8; 1] = [KeyKind::Spreading as u8];

/// Progress of a range in the move of the sessions from a single range to several new ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Spreading {
    /// Number of the attempt. A later attempt has a higher number, and begins from the start.
    pub(crate) attempt: u64,
    pub(crate) stage: Stage,
    /// Percentage of the keys that are copied in [`Stage::Copying`], and number of the copies that have arrived in
    /// [`Stage::Filling`]; otherwise 0.
    pub(crate) progress: u64,
    /// Time of the last step. A node that copies the sessions takes one every second.
    pub(crate) told_at: WallMs,
    /// Number of the new ranges ([`base_kv_api::RangeId::creation`]); 0 in a move of release 0.2.0.
    pub(crate) creation: u64,
    pub(crate) history: History,
}

/// Effects of recoveries on the sessions of a new range, which the id of the range does not show.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct History {
    /// Time of the last recovery or promotion of the single range before the move.
    pub(crate) recovered_at: Option<WallMs>,
    /// Whether the range began without sessions, because it was recovered from a replica that was not sealed.
    pub(crate) has_lost_copies: bool,
}

/// Stage of a range in the move of the sessions. The numbers are on disk: never change or reuse one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Stage {
    /// The single range serves its sessions while they are copied.
    Copying = 1,
    /// The single range changes nothing while the last changes are copied.
    Frozen = 2,
    /// The sessions belong to the new ranges. The single range still has its old data.
    Given = 3,
    /// The single range has deleted its old data.
    Emptied = 4,
    /// A new range gets copies, and does nothing with them yet.
    Filling = 5,
    /// A new range serves the sessions that it has got.
    Serving = 6,
    /// The single range serves its sessions, and has chosen the new ranges. These get their replicas.
    Chosen = 7,
    /// The single range serves its sessions, and has given the new ranges up. No range has its `creation`.
    GivenUp = 8,
    /// A new range has all its copies.
    Filled = 9,
}

impl Stage {
    /// Returns whether a range in this stage refuses all changes of its sessions.
    pub(crate) fn is_closed(self) -> bool {
        !matches!(self, Self::Chosen | Self::Copying | Self::GivenUp | Self::Serving)
    }

    /// Returns whether the sessions of the single range belong to the new ranges.
    pub(crate) fn is_given(self) -> bool {
        matches!(self, Self::Given | Self::Emptied)
    }

    fn decode(value: u8) -> Result<Self, WireError> {
        let stages = [
            Self::Copying,
            Self::Frozen,
            Self::Given,
            Self::Emptied,
            Self::Filling,
            Self::Serving,
            Self::Chosen,
            Self::GivenUp,
            Self::Filled,
        ];
        let invalid = WireError::Invalid { what: "a stage of the spreading of the sessions", value: u64::from(value) };
        stages.into_iter().find(|stage| *stage as u8 == value).ok_or(invalid)
    }
}

pub(crate) fn encode(spreading: &Spreading) -> Vec<u8> {
    let mut out = Vec::with_capacity(16);
    // Nodes of earlier releases have to read the moves in which they take part.
    let format = match spreading.creation {
        _ if spreading.history != History::default() => WITH_HISTORY,
        0 => FIRST_FORMAT,
        _ => FORMAT,
    };
    out.put_slice(&[format, spreading.stage as u8]);
    put_varint(&mut out, spreading.attempt);
    put_varint(&mut out, spreading.progress);
    put_varint(&mut out, spreading.told_at.0);
    if format != FIRST_FORMAT {
        put_varint(&mut out, spreading.creation);
    }
    if format == WITH_HISTORY {
        put_varint(&mut out, spreading.history.recovered_at.map_or(0, |at| at.0));
        put_varint(&mut out, u64::from(spreading.history.has_lost_copies));
    }
    out
}

pub(crate) fn decode(value: Bytes) -> Result<Spreading, WireError> {
    let mut r = Reader::new(value);
    let format = r.u8()?;
    if !(FIRST_FORMAT..=WITH_HISTORY).contains(&format) {
        return Err(WireError::UnknownFormat(format));
    }
    let spreading = Spreading {
        stage: Stage::decode(r.u8()?)?,
        attempt: r.varint()?,
        progress: r.varint()?,
        told_at: WallMs(r.varint()?),
        creation: if format == FIRST_FORMAT { 0 } else { r.varint()? },
        history: if format == WITH_HISTORY { read_history(&mut r)? } else { History::default() },
    };
    r.finish().map(|()| spreading)
}

fn read_history(r: &mut Reader) -> Result<History, WireError> {
    let recovered_at = Some(WallMs(r.varint()?)).filter(|at| at.0 != 0);
    Ok(History { recovered_at, has_lost_copies: r.varint()? != 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_stage_is_read_as_it_was_and_every_cut_is_refused() {
        for (stage, creation) in (1..=9).zip([0, 1 << 60].into_iter().cycle()) {
            let history = History { recovered_at: (stage > 3).then_some(WallMs(1 << 45)), has_lost_copies: stage > 6 };
            let stage = Stage::decode(stage).unwrap();
            let spreading =
                Spreading { attempt: 1 << 40, stage, progress: 300, told_at: WallMs(1 << 50), creation, history };
            let value = Bytes::from(encode(&spreading));
            assert!((0..value.len()).all(|cut| decode(value.slice(..cut)).is_err()));
            assert_eq!(decode(value), Ok(spreading));
        }
        assert!(Stage::decode(0).is_err() && Stage::decode(10).is_err());
    }
}
