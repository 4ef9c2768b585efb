//! Keys and values of collected writes. Most of them are short, and need no allocation.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::Deref;
use std::sync::Arc;

/// Length up to which bytes need no allocation. Most keys are a type byte and two integers of 8 bytes.
const SHORT: usize = 22;

/// Key or value of a write, in the order of its bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Compact {
    /// The bytes, filled up with zeros, and their length.
    Short([u8; SHORT], u8),
    Long(Arc<[u8]>),
}

impl From<&[u8]> for Compact {
    #[inline]
    fn from(bytes: &[u8]) -> Self {
        let mut short = [0; SHORT];
        let Some(start) = short.get_mut(..bytes.len()) else { return Self::Long(bytes.into()) };
        start.copy_from_slice(bytes);
        Self::Short(short, bytes.len() as u8)
    }
}

/// Returns numbers that have the order of the bytes. They overlap by two bytes.
#[inline]
fn numbers(bytes: &[u8; SHORT]) -> (u128, u64) {
    let first = bytes.first_chunk().copied().map_or(0, u128::from_be_bytes);
    (first, bytes.last_chunk().copied().map_or(0, u64::from_be_bytes))
}

impl Ord for Compact {
    /// Compares short keys as numbers, which is faster than a call of `memcmp`.
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Short(ours, len), Self::Short(theirs, other_len)) => {
                (numbers(ours), len).cmp(&(numbers(theirs), other_len))
            }
            _ => self[..].cmp(other),
        }
    }
}

impl PartialOrd for Compact {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Deref for Compact {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            Self::Short(bytes, len) => &bytes[..usize::from(*len)],
            Self::Long(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for Compact {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn keys_are_ordered_as_their_bytes(common in vec(0u8..2, 0..26), a in vec(0u8..3, 0..4), b in vec(0u8..3, 0..4)) {
            let (a, b) = ([&common[..], &a].concat(), [&common[..], &b].concat());
            prop_assert_eq!(Compact::from(&a[..]).cmp(&Compact::from(&b[..])), a.cmp(&b));
        }

        #[test]
        fn values_of_any_length_keep_their_bytes(bytes in vec(any::<u8>(), 0..2 * SHORT)) {
            prop_assert_eq!(&Compact::from(&bytes[..])[..], bytes);
        }
    }
}
