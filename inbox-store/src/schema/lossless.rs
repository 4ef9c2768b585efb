//! Latest recovery or promotion that may have lost writes, and the lossless recoveries after it. The id of the range
//! shows only the time of the last of them, and a node without a replica may not know that id yet.
//! Key: kind (1 byte). Value: both times of [`Lossless`], as varints.

use super::KeyKind;
use base_types::WallMs;
use base_types::wire::{Reader, WireError, put_varint};
use bytes::BufMut;

pub(crate) const KEY: [u8; 1] = [KeyKind::Lossless as u8];

/// Period in which the range has lost no acknowledged write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Lossless {
    /// Time of the recovery or promotion before the period.
    pub(crate) after: WallMs,
    /// Time of the last recovery in the period, or `after` if there is none.
    pub(crate) upto: WallMs,
}

impl Lossless {
    pub(crate) fn encode_to(self, out: &mut impl BufMut) {
        put_varint(out, self.after.0);
        put_varint(out, self.upto.0);
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, WireError> {
        Ok(Self { after: WallMs(r.varint()?), upto: WallMs(r.varint()?) })
    }
}
