//! Identity of a client, and the order of its connections.

use crate::{ClientId, TenantId};
use std::cmp::Ordering;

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
/// connections are stored, or neither of them is. The larger value then belongs to the newer connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ConnectionOrder {
    /// Number of the stored session. Each new stored session of the client gets a larger number. 0 if the session is
    /// not stored: it ends with the connection, and has no will.
    pub incarnation: u64,
    /// Number of the connection among all connections to the stored session. It grows with each new connection. If the
    /// session is not stored, this number is larger than that of every earlier connection of the client to any node.
    pub number: u64,
}

impl PartialOrd for ConnectionOrder {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        let comparable = (self.incarnation == 0) == (other.incarnation == 0);
        comparable.then(|| (self.incarnation, self.number).cmp(&(other.incarnation, other.number)))
    }
}
