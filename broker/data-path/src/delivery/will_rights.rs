//! Stored form of the rules that apply to a will. It is kept in the `expires_at` of the will's message, because all
//! releases store and back up that field, and replace it when they publish the will.

use base_types::{Message, WallMs};
use mqtt_auth::{ListenerTag, Principal, WillRules};
use std::sync::Arc;

/// Positions of the listener and of the kind of rules. The lowest bits have an incarnation, or else a [`name_tag`].
const LISTENER_SHIFT: u32 = u32::BITS;
const KIND_SHIFT: u32 = LISTENER_SHIFT + ListenerTag::BITS;

/// Facts about the login of a client that a node needs when its will is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WillRights {
    pub(super) rules: WillRules,
    /// Not stored with [`WillRules::ClusterUser`], whose incarnation tells the name.
    pub(super) name_tag: u32,
    pub(super) listener: ListenerTag,
}

/// Returns a hash (FNV-1a) that tells apart the names of a renamed user. It is stored, so it must never change.
pub(super) fn name_tag(client: &Principal) -> u32 {
    let name = client.user.as_deref().unwrap_or_default();
    name.bytes().fold(0x811c_9dc5, |hash: u32, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

impl WillRights {
    pub(super) fn encode(self) -> WallMs {
        let (kind, low): (u64, u32) = match self.rules {
            WillRules::Own => (1, self.name_tag),
            WillRules::Service => (2, self.name_tag),
            WillRules::Shared => (3, self.name_tag),
            WillRules::Listed => (4, self.name_tag),
            WillRules::ClusterUser(incarnation) => (5, incarnation),
            WillRules::Denied => (6, self.name_tag),
        };
        WallMs(kind << KIND_SHIFT | u64::from(self.listener.0) << LISTENER_SHIFT | u64::from(low))
    }

    /// Returns `None` for a will that release 0.3.0 has stored.
    pub(super) fn of(will: &Message) -> Option<Self> {
        let WallMs(stored) = will.expires_at?;
        let (low, listener) = (stored as u32, (stored >> LISTENER_SHIFT) as u32 % (1 << ListenerTag::BITS));
        let (rules, name_tag) = match stored >> KIND_SHIFT {
            1 => (WillRules::Own, low),
            2 => (WillRules::Service, low),
            3 => (WillRules::Shared, low),
            4 => (WillRules::Listed, low),
            5 => (WillRules::ClusterUser(low), 0),
            6 => (WillRules::Denied, low),
            _ => return None,
        };
        Some(Self { rules, name_tag, listener: ListenerTag(listener) })
    }
}

/// Ties a will from a backup or an archive to its username, because imported users get new incarnations.
pub fn tie_to_username(will: &mut Arc<Message>) {
    if let Some(rights @ WillRights { rules: WillRules::ClusterUser(_), .. }) = WillRights::of(will) {
        Arc::make_mut(will).expires_at = Some(WillRights { rules: WillRules::Listed, ..rights }.encode());
    }
}
