//! Keeps the order of a client's connections while they wait between their authentication and the claim of the client
//! id, for example for the authorization service (promise P4 in docs/promises.md).
//!
//! A connection gets its number before it waits. It is refused if this node learns meanwhile that a later connection of
//! the same user has claimed the client id, even if that one has ended again.

use crate::delivery::connections::{ClientConnection, ConnectionNumber};
use base_types::ClientKey;
use bytestring::ByteString;
use foldhash::fast::RandomState;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

type Waiters = HashMap<ClientKey, Vec<Waiter>, RandomState>;

/// Connections that wait on this node. Numbers are assigned and client ids are claimed under its lock, so a waiting
/// connection misses no claim with a larger number.
#[derive(Default)]
pub(crate) struct Waiting(Arc<Mutex<Waiters>>);

struct Waiter {
    user: ByteString,
    stamp: ConnectionNumber,
    overtaken_by: Overtaker,
}

/// User of a later connection that has claimed the client id. Of several, the greatest value counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Overtaker {
    Nobody,
    OtherUser,
    SameUser,
}

/// Place of a waiting connection in the order of the client's connections. Dropping it ends the wait.
pub(crate) struct Turn {
    waiters: Arc<Mutex<Waiters>>,
    id: ClientKey,
    stamp: ConnectionNumber,
}

/// Error: a later connection of the same user has claimed the client id.
pub(crate) struct Superseded;

impl Waiting {
    /// Records a connection that begins to wait, with a number from `new_stamp`.
    pub(crate) fn enter(&self, id: &ClientKey, user: ByteString, new_stamp: impl FnOnce() -> ConnectionNumber) -> Turn {
        let mut waiters = self.0.lock();
        let stamp = new_stamp();
        waiters.entry(id.clone()).or_default().push(Waiter { user, stamp, overtaken_by: Overtaker::Nobody });
        Turn { waiters: Arc::clone(&self.0), id: id.clone(), stamp }
    }

    /// Records a connection that has claimed its client id on another node.
    pub(super) fn note(&self, other: &ClientConnection) {
        overtake(&mut self.0.lock(), &other.id, &other.user, other.stamp);
    }

    /// Calls `register` with the number of a connection, which is a new one unless the connection has waited for its
    /// `turn`. Returns that number and the result, or `None` if `register` refuses the connection.
    pub(crate) fn claim<T>(
        &self,
        id: &ClientKey,
        user: &ByteString,
        turn: Option<&Turn>,
        new_stamp: impl FnOnce() -> ConnectionNumber,
        register: impl FnOnce(ConnectionNumber) -> Option<T>,
    ) -> Result<Option<(ConnectionNumber, T)>, Superseded> {
        let mut waiters = self.0.lock();
        let own = turn.and_then(|turn| waiters.get(id)?.iter().find(|waiter| waiter.stamp == turn.stamp));
        let stamp = match own.map(|own| (own.overtaken_by, own.stamp)) {
            Some((Overtaker::Nobody, stamp)) => stamp,
            // Between users the older connection stays, so the early number would disconnect a stranger.
            Some((Overtaker::OtherUser, _)) | None => new_stamp(),
            Some((Overtaker::SameUser, _)) => return Err(Superseded),
        };
        let Some(registered) = register(stamp) else { return Ok(None) };
        overtake(&mut waiters, id, user, stamp);
        Ok(Some((stamp, registered)))
    }
}

/// Marks the waiting connections that are older than the one that has claimed their client id.
fn overtake(waiters: &mut Waiters, id: &ClientKey, user: &ByteString, stamp: ConnectionNumber) {
    for waiter in waiters.get_mut(id).into_iter().flatten().filter(|waiter| waiter.stamp < stamp) {
        let overtaker = if waiter.user == *user { Overtaker::SameUser } else { Overtaker::OtherUser };
        waiter.overtaken_by = waiter.overtaken_by.max(overtaker);
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut waiters = self.waiters.lock();
        let Some(of_client) = waiters.get_mut(&self.id) else { return };
        of_client.retain(|waiter| waiter.stamp != self.stamp);
        if of_client.is_empty() {
            waiters.remove(&self.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::{ClientId, TenantId};

    #[test]
    fn a_waiting_connection_keeps_its_number_unless_a_later_one_claims_the_client_id() {
        let id = ClientKey { tenant: TenantId::default(), client: ClientId::new("c").unwrap() };
        let (waiting, ann) = (Waiting::default(), ByteString::from_static("ann"));
        for (user, stamp, expected) in [("ann", 4, Some(5)), ("ann", 6, None), ("bob", 4, Some(5)), ("bob", 6, Some(9))]
        {
            let turn = waiting.enter(&id, ann.clone(), || ConnectionNumber(5));
            let (user, stamp) = (ByteString::from_static(user), ConnectionNumber(stamp));
            waiting.note(&ClientConnection { id: id.clone(), user, stamp, spares_anonymous: false });
            let claimed = waiting.claim(&id, &ann, Some(&turn), || ConnectionNumber(9), |_| Some(()));
            assert_eq!(claimed.ok().flatten().map(|(stamp, ())| stamp.0), expected);
        }
        assert!(waiting.0.lock().is_empty());
    }
}
