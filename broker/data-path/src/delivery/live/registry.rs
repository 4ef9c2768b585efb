//! Maps each client id to its connection on this node. A client id never has two connections (P4 in
//! `docs/promises.md`).

use super::SessionRef;
use super::member_rights::MemberRights;
use crate::delivery::connections::{ClientConnection as SentClaim, ConnectionNumber};
use base_types::{ClientKey, Message};
use bytestring::ByteString;
use foldhash::fast::RandomState;
use inbox_api::Adopts;
use mqtt_auth::{Access, Principal};
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;

/// Connections of the clients on this node, at most one for each client id.
#[derive(Debug, Default)]
pub(crate) struct Registry {
    sessions: RwLock<HashMap<ClientKey, Claim, RandomState>>,
}

/// Connection that owns a client id.
#[derive(Debug)]
struct Claim {
    session: SessionRef,
    /// Verified user name; empty for anonymous clients.
    user: ByteString,
    /// Number that orders the connections of this client on all nodes. The newest one has the largest number.
    stamp: ConnectionNumber,
    /// See [`SentClaim::spares_anonymous`].
    spares_anonymous: bool,
    /// Whether the connection still takes messages. If not, it only waits until its session counts as disconnected.
    is_open: bool,
    /// Set once a persistent session has a shared subscription.
    rights: Option<Arc<MemberRights>>,
}

/// Reason why a member doesn't take a message directly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// It has no connection, or that has not resumed its session yet.
    Offline,
    Denied,
}

/// Error: a client of another user is connected with this client id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OtherUser;

impl Claim {
    fn to_send(&self, id: &ClientKey) -> SentClaim {
        SentClaim {
            id: id.clone(),
            user: self.user.clone(),
            stamp: self.stamp,
            spares_anonymous: self.spares_anonymous,
        }
    }
}

impl Registry {
    /// Registers `session` as the connection of a client id, and returns the previous one. Fails if the previous
    /// connection belongs to another user, unless `adopts` allows the takeover or `alias` is that user.
    pub(crate) fn claim(
        &self,
        SentClaim { id, user, stamp, spares_anonymous }: SentClaim,
        session: SessionRef,
        alias: Option<&ByteString>,
        adopts: Adopts,
    ) -> Result<Option<SessionRef>, OtherUser> {
        let mut sessions = self.sessions.write();
        if sessions.get(&id).is_some_and(|claim| !adopts.allows(&user, &claim.user) && alias != Some(&claim.user)) {
            return Err(OtherUser);
        }
        let before = sessions.insert(id, Claim { session, user, stamp, spares_anonymous, is_open: true, rights: None });
        Ok(before.map(|claim| claim.session).filter(|before| *before != session))
    }

    /// Records the current login of a persistent session that has a shared subscription.
    pub(crate) fn set_member(&self, session: SessionRef, principal: &Principal) {
        let id = ClientKey { tenant: principal.tenant.clone(), client: principal.client.clone() };
        if let Some(claim) = self.sessions.write().get_mut(&id).filter(|claim| claim.session == session) {
            claim.rights = Some(Arc::new(MemberRights::new(principal)));
        }
    }

    /// Returns why the connection of a persistent member to this node can't take a message, or `None` if it can.
    pub(crate) fn obstacle(&self, id: &ClientKey, message: &Message, access: &Access) -> Option<Obstacle> {
        let rights = self.sessions.read().get(id).filter(|claim| claim.is_open).and_then(|claim| claim.rights.clone());
        let Some(rights) = rights else { return Some(Obstacle::Offline) };
        (!rights.may_receive(message, access)).then_some(Obstacle::Denied)
    }

    /// Records that a connection has ended, although it keeps its client id until [`Self::release`].
    pub(crate) fn close(&self, id: &ClientKey, session: SessionRef) {
        if let Some(claim) = self.sessions.write().get_mut(id).filter(|claim| claim.session == session) {
            claim.is_open = false;
        }
    }

    /// Returns whether a client has a connection that has not ended.
    pub(crate) fn is_open(&self, id: &ClientKey) -> bool {
        self.sessions.read().get(id).is_some_and(|claim| claim.is_open)
    }

    /// Frees the client id of a connection, unless a newer connection has taken it over.
    pub(crate) fn release(&self, id: &ClientKey, session: SessionRef) {
        let mut sessions = self.sessions.write();
        if sessions.get(id).is_some_and(|claim| claim.session == session) {
            sessions.remove(id);
        }
    }

    /// Returns the connection of a client, and the message that announces it to other nodes. Leaves out a connection
    /// that has ended.
    pub(crate) fn find_claim(&self, id: &ClientKey) -> Option<(SessionRef, SentClaim)> {
        let sessions = self.sessions.read();
        let claim = sessions.get(id).filter(|claim| claim.is_open)?;
        Some((claim.session, claim.to_send(id)))
    }

    /// Returns the messages that announce all connections of this node to other nodes.
    pub(crate) fn claims(&self) -> Vec<SentClaim> {
        let sessions = self.sessions.read();
        sessions.iter().filter(|(_, claim)| claim.is_open).map(|(id, claim)| claim.to_send(id)).collect()
    }

    /// Returns the user of a client's connection.
    pub(crate) fn user(&self, id: &ClientKey) -> Option<ByteString> {
        self.sessions.read().get(id).map(|claim| claim.user.clone())
    }

    /// Returns the connection of a client.
    pub(crate) fn find(&self, id: &ClientKey) -> Option<SessionRef> {
        self.sessions.read().get(id).map(|claim| claim.session)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::{ClientId, TenantId};

    #[test]
    fn a_session_is_taken_over_by_its_own_user_only() {
        let registry = Registry::default();
        let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("c").unwrap() };
        let session = |slot| SessionRef { shard: 0, slot, generation: 1 };
        let claim = |user: &'static str, slot, adopts| {
            let new =
                SentClaim { id: id.clone(), user: user.into(), stamp: ConnectionNumber(1), spares_anonymous: false };
            registry.claim(new, session(slot), None, adopts)
        };
        assert_eq!(claim("ann", 1, Adopts::Anonymous), Ok(None));
        assert_eq!(claim("bob", 2, Adopts::Anonymous), Err(OtherUser));
        assert_eq!(claim("ann", 3, Adopts::Anonymous), Ok(Some(session(1))));
        registry.close(&id, session(1));
        assert!(registry.is_open(&id));
        registry.release(&id, session(1));
        assert_eq!(registry.find(&id), Some(session(3)), "a late release of the old session changes nothing");
        registry.close(&id, session(3));
        assert!(!registry.is_open(&id), "the connection has ended, although it still has the client id");
        registry.release(&id, session(3));
        assert_eq!(claim("", 4, Adopts::Nobodys), Ok(None));
        assert_eq!(claim("bob", 5, Adopts::Anonymous), Ok(Some(session(4))));
    }
}
