//! Identity of a client, and the order of its connections.

use crate::{ClientId, TenantId, WallMs};
use std::cmp::Ordering;

/// Date from which the creation times in session numbers ([`ConnectionOrder::incarnation`]) are counted: 2024-01-01.
pub const INCARNATION_EPOCH: WallMs = WallMs(1_704_067_200_000);
/// Number of low bits in a session number ([`ConnectionOrder::incarnation`]) that distinguish sessions created in the
/// same millisecond. The bits above them are the creation time, in milliseconds since [`INCARNATION_EPOCH`]. 16 bits
/// are enough for 65,536 new sessions in a millisecond.
pub const INCARNATIONS_PER_MS: u32 = 16;

/// Milliseconds by which the number of a connection to a stored session may be ahead of the connection's time.
const NUMBER_AHEAD_MS: u64 = 1000;

/// Identity of a client: tenant and client id. A client has at most one connection and at most one session.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ClientKey {
    /// Tenant to which the client belongs. Client ids are unique only within a tenant.
    pub tenant: TenantId,
    /// Client id from the CONNECT packet, or the one that the broker assigned.
    pub client: ClientId,
}

impl ClientKey {
    /// Returns the smallest key of a tenant. A range over its clients begins with it.
    #[must_use]
    pub fn first_of(tenant: &TenantId) -> Self {
        Self { tenant: tenant.clone(), client: ClientId::smallest() }
    }

    /// Returns a key behind all clients of a tenant and before those of the next one.
    #[must_use]
    pub fn end_of(tenant: &TenantId) -> Self {
        Self::first_of(&tenant.next())
    }
}

/// Position of a connection among all connections of its client. It shows which of two connections is newer.
///
/// A session is stored if it is persistent or has a will. Two values can be compared only if the sessions of both
/// connections are stored, or neither of them is. The larger value then belongs to the newer connection, unless a
/// recovery or an import lies between them: see [`Self::compare`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionOrder {
    /// Number of the stored session. Each new stored session of the client gets a larger number. 0 if the session is
    /// not stored: it ends with the connection, and has no will.
    pub incarnation: u64,
    /// Number of the connection among all connections to the stored session. It grows with each new connection. If the
    /// session is not stored, this number is larger than that of every earlier connection of the client to any node.
    pub number: u64,
}

impl ConnectionOrder {
    /// Returns when the stored session was created, by the clock of the leader.
    #[must_use]
    pub fn session_began(self) -> WallMs {
        WallMs((self.incarnation >> INCARNATIONS_PER_MS).saturating_add(INCARNATION_EPOCH.0))
    }

    /// Compares the age of two connections of one client, if it is known. The newer one is greater.
    ///
    /// A new session ends the previous one. If the client resumed the older session afterwards, a recovery has lost the
    /// newer one, or it belongs to another cluster. The session numbers then say nothing about the connections.
    #[must_use]
    pub fn compare(self, other: Self) -> Option<Ordering> {
        let outlives = |older: Self, newer: Self| {
            older.incarnation < newer.incarnation
                && older.number.saturating_sub(NUMBER_AHEAD_MS) > newer.session_began().0
        };
        self.partial_cmp(&other).filter(|_| !outlives(self, other) && !outlives(other, self))
    }
}

impl PartialOrd for ConnectionOrder {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        let comparable = (self.incarnation == 0) == (other.incarnation == 0);
        comparable.then(|| (self.incarnation, self.number).cmp(&(other.incarnation, other.number)))
    }
}
