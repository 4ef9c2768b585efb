//! Keys and values of collected writes. Most of them are short, and need no allocation.

use bytes::Bytes;
use smallvec::SmallVec;
use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::Deref;

/// Most keys are a type byte and two integers of 8 bytes.
type Short = SmallVec<[u8; SHORT]>;
const SHORT: usize = 24;

/// Key of a write, in the order of its bytes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Key(Short);

/// Value of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Value {
    /// The first bytes of the array are the value, and the number is its length.
    Short([u8; SHORT], u8),
    /// Readers share the memory of a long value.
    Long(Bytes),
}

impl Key {
    pub(super) fn from_slice(key: &[u8]) -> Self {
        Self(Short::from_slice(key))
    }
}

impl Clone for Key {
    /// Copies all bytes at once. `SmallVec` would clone each of them.
    fn clone(&self) -> Self {
        Self::from_slice(self)
    }
}

impl Ord for Key {
    /// Compares eight bytes at a time. For short keys, that is faster than a call of `memcmp`.
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        let (ours, theirs) = (self.as_chunks().0, other.as_chunks().0);
        if let Some((ours, theirs)) = ours.iter().zip(theirs).find(|(ours, theirs)| ours != theirs) {
            return u64::from_be_bytes(*ours).cmp(&u64::from_be_bytes(*theirs));
        }
        let equal = 8 * ours.len().min(theirs.len());
        self[equal..].iter().cmp(&other[equal..])
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Deref for Key {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Value {
    pub(super) fn from_slice(value: &[u8]) -> Self {
        let mut short = [0; SHORT];
        let Some(start) = short.get_mut(..value.len()) else { return Self::Long(Bytes::copy_from_slice(value)) };
        start.copy_from_slice(value);
        Self::Short(short, value.len() as u8)
    }

    pub(super) fn to_bytes(&self) -> Bytes {
        match self {
            Self::Short(..) => Bytes::copy_from_slice(self),
            Self::Long(bytes) => bytes.clone(),
        }
    }
}

impl Deref for Value {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Short(bytes, len) => &bytes[..usize::from(*len)],
            Self::Long(bytes) => bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn keys_are_ordered_as_their_bytes(common in vec(0u8..2, 0..30), a in vec(0u8..3, 0..12), b in vec(0u8..3, 0..12)) {
            let (a, b) = ([&common[..], &a].concat(), [&common[..], &b].concat());
            prop_assert_eq!(Key::from_slice(&a).cmp(&Key::from_slice(&b)), a.cmp(&b));
        }

        #[test]
        fn values_of_any_length_keep_their_bytes(bytes in vec(any::<u8>(), 0..2 * SHORT)) {
            prop_assert_eq!(Value::from_slice(&bytes).to_bytes(), bytes);
        }
    }
}
