//! Remembers recent removals of routes to persistent sessions, so that a delayed command can't undo one.
//!
//! A connection adds a route after the session store has accepted its subscription. That command can be delayed for any
//! time, while a newer connection unsubscribes. So each removal gets the next [`Revision`] and leaves a *tombstone*,
//! and each change names the revision at which it began. The store skips a route that the same or a newer connection
//! has removed since then.
//!
//! Tombstones expire. The store refuses a change that began before an expired one, so no delay is long enough to undo
//! a removal.

use crate::schema::KeyKind;
use base_kv_api::{KvError, KvRead, KvSpace};
use base_types::WallMs;
use base_types::wire::{Reader, WireError};
use bytes::BufMut;
use ring::digest::{SHA256, digest};

/// Time for which tombstones are kept at least, and so the longest time that a change can always take.
const KEEP_MS: u64 = 60_000;
/// Number of removals beyond which tombstones expire earlier, in case the clock of the range stands still.
const REMOVALS_MAX: u64 = 1 << 20;
/// Number of removals whose tombstones each new removal can delete. More than one, so that a backlog shrinks.
const EXPIRED_AT_ONCE: usize = 2;
/// Length of the hash by which a tombstone names its route, whose key may have 64 KiB.
const HASH_LEN: usize = 16;

/// Number of the last removal with tombstones that a replica has applied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Revision(pub(crate) u64);

/// Key of a tombstone: its [`KeyKind`], and a hash of the key of its route. The value has the revision, then the
/// [rank](crate::api::Route::outranks) of the removal, 8 bytes for each number.
pub(crate) struct Key([u8; 1 + HASH_LEN]);

impl Key {
    pub(crate) fn of_route(key: &[u8]) -> Self {
        Self::of_hash(&digest(&SHA256, key).as_ref()[..HASH_LEN])
    }

    fn of_hash(hash: &[u8]) -> Self {
        let mut key = [KeyKind::Tombstone as u8; 1 + HASH_LEN];
        key[1..].copy_from_slice(hash);
        Self(key)
    }
}

/// Last removal of a route.
#[derive(Clone, Copy)]
pub(crate) struct Tombstone {
    pub(crate) revision: Revision,
    /// Numbers of the session and of the connection that removed the route.
    pub(crate) rank: (u64, u64),
}

impl Tombstone {
    pub(crate) fn find(key: &Key, keys: &dyn KvRead) -> Result<Option<Self>, KvError> {
        read(keys, &key.0, |mut r| Ok(Self { revision: Revision(r.u64()?), rank: (r.u64()?, r.u64()?) }))
    }
}

/// Removals whose tombstones are stored: those after `expired`, up to `latest`. The key [`KeyKind::Revisions`] has both
/// numbers. Each removal has a key with its revision, whose value has its time and the hashes of its routes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Removals {
    pub(crate) expired: Revision,
    pub(crate) latest: Revision,
}

impl Removals {
    pub(crate) fn load(keys: &dyn KvRead) -> Result<Self, KvError> {
        let decode = |mut r: Reader| Ok(Self { expired: Revision(r.u64()?), latest: Revision(r.u64()?) });
        read(keys, &[KeyKind::Revisions as u8], decode).map(Option::unwrap_or_default)
    }

    /// Stores the tombstones of one removal, each with its rank, and deletes some that have expired.
    pub(crate) fn record(
        &mut self,
        now: WallMs,
        removed: &[(Key, (u64, u64))],
        space: &mut dyn KvSpace,
    ) -> Result<(), KvError> {
        for _ in 0..EXPIRED_AT_ONCE {
            self.expire_oldest(now, space)?;
        }
        self.latest.0 += 1;
        let mut removal = now.0.to_be_bytes().to_vec();
        for (key, (session, connection)) in removed {
            space.put(&key.0, [self.latest.0, *session, *connection].map(u64::to_be_bytes).as_flattened());
            removal.put_slice(&key.0[1..]);
        }
        space.put(&removal_key(self.latest), &removal);
        space.put(&[KeyKind::Revisions as u8], [self.expired.0, self.latest.0].map(u64::to_be_bytes).as_flattened());
        Ok(())
    }

    fn expire_oldest(&mut self, now: WallMs, space: &mut dyn KvSpace) -> Result<(), KvError> {
        let oldest = Revision(self.expired.0 + 1);
        let decode = |mut r: Reader| Ok((WallMs(r.u64()?), r.rest()));
        let Some((at, hashes)) = read(space, &removal_key(oldest), decode)? else { return Ok(()) };
        if now.since(at) < KEEP_MS && self.latest.0 - self.expired.0 < REMOVALS_MAX {
            return Ok(());
        }
        for key in hashes.as_chunks::<HASH_LEN>().0.iter().map(|hash| Key::of_hash(hash)) {
            if Tombstone::find(&key, space)?.is_some_and(|it| it.revision == oldest) {
                space.delete(&key.0);
            }
        }
        space.delete(&removal_key(oldest));
        self.expired = oldest;
        Ok(())
    }
}

fn removal_key(revision: Revision) -> Vec<u8> {
    [&[KeyKind::Removal as u8][..], &revision.0.to_be_bytes()].concat()
}

fn read<T>(
    keys: &dyn KvRead,
    key: &[u8],
    decode: impl FnOnce(Reader) -> Result<T, WireError>,
) -> Result<Option<T>, KvError> {
    let decoded = keys.get(key)?.map(|value| decode(Reader::new(value))).transpose();
    decoded.map_err(|cause| KvError { doing: "read the tombstone of a subscription route", cause: cause.to_string() })
}
