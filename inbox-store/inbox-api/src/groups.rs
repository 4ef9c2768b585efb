//! Records which shared subscriptions have chosen a persistent session for a message, so that other members of exactly
//! these get the message if the session does not.

use base_types::wire::{Reader, WireError, put_varint};
use base_types::{Message, SharedFilter, SubscriptionFilter};
use bytes::BufMut;
use std::sync::Arc;

/// Hash that identifies a shared subscription among those that match a topic. Its name may be far larger than a
/// message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupId(pub u64);

impl GroupId {
    /// Returns the FNV-1a hash of the subscription's text. The hash is stored, so it must never change.
    #[must_use]
    pub fn of(shared: &SharedFilter) -> Self {
        let parts: [&str; 5] = [shared.mode.prefix(), "/", &shared.group, "/", shared.filter.as_str()];
        let add = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
        Self(parts.into_iter().flat_map(str::bytes).fold(0xcbf2_9ce4_8422_2325, add))
    }
}

/// List of shared subscriptions. An empty one, which is the usual case, needs no allocation. The default is empty and
/// not [recorded](Self::is_recorded).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Groups {
    ids: Option<Arc<Vec<GroupId>>>,
    is_recorded: bool,
    is_set_aside: bool,
}

/// Bit in the encoded length of a list that is [set aside](Groups::is_set_aside).
const SET_ASIDE: u64 = 1 << 32;

impl From<GroupId> for Groups {
    fn from(id: GroupId) -> Self {
        Self { ids: Some(Arc::new(vec![id])), ..Self::NONE }
    }
}

impl Groups {
    /// Record that no shared subscription has chosen the session.
    pub const NONE: Self = Self { ids: None, is_recorded: true, is_set_aside: false };

    /// Returns a list of one shared subscription.
    #[must_use]
    pub fn of(shared: &SharedFilter) -> Self {
        GroupId::of(shared).into()
    }

    /// Returns whether it is known which shared subscriptions have chosen the session. Release 0.3.0 can't read such a
    /// list, even if it is empty.
    #[inline]
    #[must_use]
    pub fn is_recorded(&self) -> bool {
        self.is_recorded
    }

    /// Returns whether the message waits for other members of these shared subscriptions, and was never sent to the
    /// session that has it; see [`crate::Commit::set_aside`].
    #[inline]
    #[must_use]
    pub fn is_set_aside(&self) -> bool {
        self.is_set_aside
    }

    /// Marks the message as [set aside](Self::is_set_aside), unless the list is empty.
    pub fn set_aside(&mut self) {
        self.is_set_aside |= !self.is_empty();
    }

    /// Returns whether the list is empty.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ids.is_none()
    }

    /// Returns the shared subscriptions in the order in which they were added.
    #[inline]
    #[must_use]
    pub fn ids(&self) -> &[GroupId] {
        self.ids.as_deref().map(Vec::as_slice).unwrap_or_default()
    }

    /// Returns whether a subscription can be the reason why a message with this list is queued. A shared one must have
    /// chosen the session, if that is recorded.
    #[must_use]
    pub fn fits(&self, filter: &SubscriptionFilter, message: &Message) -> bool {
        match filter {
            SubscriptionFilter::Shared(shared) if self.is_recorded => self.ids().contains(&GroupId::of(shared)),
            _ => filter.stream().is_none() && filter.topic_filter().matches(&message.topic),
        }
    }

    /// Adds the shared subscriptions of another list.
    pub fn append(&mut self, other: &Self) {
        other.ids().iter().for_each(|id| self.push(*id));
    }

    /// Removes the shared subscriptions that `is_meant` selects, and returns them.
    #[must_use]
    pub fn extract(&mut self, is_meant: impl Fn(GroupId) -> bool) -> Self {
        let (all, mut extracted) = (self.ids.take(), Self::NONE);
        for &id in all.iter().flat_map(|ids| ids.iter()) {
            if is_meant(id) { extracted.push(id) } else { self.push(id) }
        }
        extracted
    }

    /// Removes all shared subscriptions. A recorded list stays recorded.
    pub fn clear(&mut self) {
        self.ids = None;
    }

    fn push(&mut self, id: GroupId) {
        Arc::make_mut(self.ids.get_or_insert_default()).push(id);
        self.is_recorded = true;
    }

    /// Appends the number of ids and 8 bytes for each. A list that is not recorded takes no bytes, so the caller needs
    /// a flag.
    pub fn encode_to(&self, out: &mut impl BufMut) {
        if self.is_recorded {
            let ids = self.ids();
            put_varint(out, ids.len() as u64 | if self.is_set_aside { SET_ASIDE } else { 0 });
            ids.iter().for_each(|id| out.put_u64(id.0));
        }
    }

    /// Decodes a list. Reads nothing unless it `is_recorded`.
    ///
    /// # Errors
    /// Fails when the bytes are not an encoded list.
    #[inline]
    pub fn decode(r: &mut Reader, is_recorded: bool) -> Result<Self, WireError> {
        let mut groups = Self { is_recorded, ..Self::default() };
        if is_recorded {
            let length = r.varint()?;
            groups.is_set_aside = length & SET_ASIDE != 0;
            for _ in 0..length & !SET_ASIDE {
                groups.push(GroupId(r.u64()?));
            }
        }
        Ok(groups)
    }
}

/// Number of bits that the number of a queued message takes in a [`copy_number`].
const SEQ_BITS: u32 = 48;

/// Returns the number for [`crate::Origin::Left`] of one copy of a message that goes to several shared subscriptions.
/// Copies count from 1; 0 is the message itself.
#[must_use]
pub fn copy_number(seq: u64, copy: u16) -> u64 {
    (u64::from(copy) << SEQ_BITS) | seq
}

/// Returns the number of the queued message to which a [`copy_number`] refers.
#[must_use]
pub fn seq_of_copy(number: u64) -> u64 {
    number & ((1 << SEQ_BITS) - 1)
}
