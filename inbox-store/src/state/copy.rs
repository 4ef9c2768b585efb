//! Copies the keys of the single range to the new ones: tells which of them gets a key, and applies copies there.

use super::State;
use super::changes::{ChangedKeys, Changes};
use crate::command::{Change, Copies, client_tag};
use crate::corrupt;
use crate::inbox::Inbox;
use crate::reply;
use crate::schema::body::{self, BodyId};
use crate::schema::entry::{self, EntryBody};
use crate::schema::inbound::{self, Inbound};
use crate::schema::source::{self, SourceKind};
use crate::schema::spreading::{Spreading, Stage};
use crate::schema::{KeyKind, counter, cursor, inbox, incarnation_of};
use base_kv_api::{KvError, KvSpace, Visit};
use base_types::ClientKey;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Number of searches for keys that each session takes when it is loaded, even without subscriptions and messages.
const SEEKS: usize = 9;

/// New ranges that get a key of the single range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Home {
    All,
    /// The range of the client whose id has this hash, see [`client_tag`].
    Of(u32),
    /// The session of the key has ended, and the key will be deleted.
    Nobody,
}

impl State {
    /// Returns which new ranges get a key.
    pub(crate) fn home_of(&self, key: &[u8]) -> Home {
        let is = |kind: KeyKind| key.first() == Some(&(kind as u8));
        if is(KeyKind::Counter) || is(KeyKind::Adopted) {
            return Home::All;
        }
        if key.first() >= Some(&(KeyKind::Stream as u8)) {
            return self.streams.home_of(key);
        }
        let tag = match is(KeyKind::Inbox) {
            true => inbox::decode_key(key).ok().map(|id| client_tag(id.client.as_str())),
            false => incarnation_of(key).and_then(|incarnation| self.tag_of(incarnation)),
        };
        tag.map_or(Home::Nobody, Home::Of)
    }

    /// Returns the hash of the client id to which a session, an ended session or a waiting will belongs.
    fn tag_of(&self, incarnation: u64) -> Option<u32> {
        if let Some(inbox) = self.inboxes.get(&incarnation) {
            return Some(inbox.tag);
        }
        let will = || self.wills.get(&self.first_will(incarnation)?).map(|will| &will.id);
        let id = self.ended.get(&incarnation).map(|ended| &ended.id).or_else(will)?;
        Some(client_tag(id.client.as_str()))
    }

    /// Returns about how many keys a new range reads when it loads the session of this key.
    pub(crate) fn keys_to_load(&self, key: &[u8]) -> usize {
        SEEKS + self.stored_at(key).map_or(0, |inbox| inbox.subscriptions.all as usize)
    }

    /// Returns the sum of [`Self::keys_to_load`] over all sessions.
    pub(crate) fn all_keys_to_load(&self) -> u64 {
        SEEKS as u64 * self.ledger.stats.inboxes + self.ledger.stats.subscriptions.all
    }

    /// Returns the present cursor of the session with this key, if the stored cursor lacks some queued messages. With
    /// it, a new range need not read these messages when it loads the session.
    pub(crate) fn newer_cursor(&self, key: &[u8]) -> Option<Change> {
        let inbox = self.stored_at(key).filter(|inbox| inbox.saved_next < inbox.seqs.next())?;
        let key = Bytes::copy_from_slice(&cursor::key(inbox.incarnation()));
        Some(Change::Put { key, value: inbox.cursor().into() })
    }

    /// Returns the session whose record has this key.
    fn stored_at(&self, key: &[u8]) -> Option<&Inbox> {
        let id = (key.first() == Some(&(KeyKind::Inbox as u8))).then(|| inbox::decode_key(key).ok()).flatten()?;
        self.inboxes.get(self.names.get(&id)?).map(|inbox| &**inbox)
    }

    /// Begins to record which keys change, until [`State::stop_recording`].
    pub(crate) fn record_changes(&mut self) {
        self.changes = Some(Changes::default());
    }

    pub(crate) fn stop_recording(&mut self) {
        self.changes = None;
    }

    /// Returns the keys that have changed since the last call. Returns `None` if the record is not complete.
    pub(crate) fn take_changed(&mut self) -> Option<ChangedKeys> {
        Some(self.changes.as_mut()?.take())
    }

    /// Returns the changes that the new ranges need in addition to the keys of this range, when nothing changes here
    /// any more.
    ///
    /// A QoS 2 message for very many receivers may be queued for only some of them. This range knows them by the packet
    /// id of the message. In several ranges, the message needs a number for that. Each range also needs the progress of
    /// such a will.
    pub(crate) fn unfinished(&self) -> Vec<(Home, Change)> {
        let copied = |key: &[u8], value: Vec<u8>| Change::Put { key: Bytes::copy_from_slice(key), value: value.into() };
        let (mut changes, mut next) = (Vec::new(), self.next_incarnation);
        for (incarnation, inbox) in &self.inboxes {
            for (id, inbound) in &inbox.inbound {
                let Inbound { progress: progress @ Some(_), number: None, .. } = *inbound else { continue };
                let numbered = Inbound { progress: None, number: Some(next), ..*inbound };
                let known = source::key((*incarnation, SourceKind::Published), next);
                let key = inbound::key(*incarnation, *id);
                changes.push((Home::Of(inbox.tag), copied(&key, inbound::encode(&numbered))));
                changes.push((Home::All, copied(&known, source::encode(0, progress))));
                next += 1;
            }
        }
        for (id, seen) in &self.sources {
            let progress = |(number, it): (&u64, &_)| copied(&source::key(*id, *number), source::encode(0, *it));
            changes.extend(seen.messages.iter().map(|message| (Home::All, progress(message))));
        }
        // No new range may assign one of the numbers that this one has assigned.
        changes.push((Home::All, copied(&counter::KEY, counter::encode(next))));
        changes
    }

    /// Applies copies of the single range to this new range. They must come in the order of their numbers. Repeated
    /// ones change nothing.
    pub(super) fn copy(
        &mut self,
        attempt: u64,
        number: u64,
        copies: &Copies,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        let filling = self.spreading.filter(|it| it.attempt == attempt && it.stage == Stage::Filling);
        let Some(filling) = filling.filter(|filling| number <= filling.progress) else { return Ok(reply::fenced()) };
        if number < filling.progress {
            return Ok(reply::done());
        }
        let sessions = self.arriving.as_ref().map(|arriving| arriving.sessions_in(&copies.changes)).transpose()?;
        let bodies: BTreeMap<BodyId, &Bytes> = copies.bodies.iter().map(|(id, message)| (*id, message)).collect();
        for change in &copies.changes {
            match change {
                Change::Put { key, value } => {
                    if let Some(id) = shared_body(key, value)?
                        && space.get(key)?.is_none()
                        && self.ledger.refer(id, space)?
                    {
                        let message = bodies.get(&id).ok_or_else(|| KvError {
                            doing: "copy a queued message",
                            cause: "it is missing in the command".into(),
                        })?;
                        space.put(&body::key(id), message);
                    }
                    space.put(key, value);
                }
                Change::Delete { key } => {
                    self.release_copy(key, space)?;
                    space.delete(key);
                }
                Change::DeleteRange { start, end } => {
                    if start.first() == Some(&(KeyKind::Entry as u8)) {
                        let mut keys = Vec::new();
                        space.scan(start..end, &mut |key, _| {
                            keys.push(key.to_vec());
                            Visit::More
                        })?;
                        keys.iter().try_for_each(|key| self.release_copy(key, space))?;
                    }
                    space.delete_range(start..end);
                }
            }
        }
        if let Some(arriving) = &mut self.arriving {
            sessions.into_iter().flatten().try_for_each(|(number, id)| arriving.reload(number, id, space))?;
        }
        self.enter(Spreading { progress: number + 1, ..filling }, space);
        Ok(reply::done())
    }

    /// Returns the numbers of the sessions whose keys change, with their clients as far as the changes name them.
    fn sessions_in(&self, changes: &[Change]) -> Result<BTreeMap<u64, Option<Arc<ClientKey>>>, KvError> {
        let mut sessions: BTreeMap<u64, Option<Arc<ClientKey>>> = BTreeMap::new();
        for change in changes {
            // A deleted range of keys belongs to one session.
            let (Change::Put { key, .. } | Change::Delete { key } | Change::DeleteRange { start: key, .. }) = change;
            if key.first() >= Some(&(KeyKind::Stream as u8)) {
                continue;
            } else if key.first() != Some(&(KeyKind::Inbox as u8)) {
                // Keys of no session are harmless here: nothing is stored below the number that they seem to contain.
                sessions
                    .extend(incarnation_of(key).filter(|number| !sessions.contains_key(number)).map(|it| (it, None)));
                continue;
            }
            let id = Arc::new(inbox::decode_key(key).map_err(corrupt("read a stored session"))?);
            if let Some(before) = self.names.get(&id) {
                sessions.insert(*before, Some(Arc::clone(&id)));
            }
            if let Change::Put { value, .. } = change {
                let record = inbox::decode(value.clone()).map_err(corrupt("read a stored session"))?;
                sessions.insert(record.version.incarnation, Some(id));
            }
        }
        Ok(sessions)
    }

    /// Deletes the shared message of a copied queue entry if no other entry refers to it.
    fn release_copy(&mut self, key: &[u8], space: &mut dyn KvSpace) -> Result<(), KvError> {
        if key.first() != Some(&(KeyKind::Entry as u8)) {
            return Ok(());
        }
        let Some(value) = space.get(key)? else { return Ok(()) };
        match entry::decode_account(&value).map_err(corrupt("read a queued message"))? {
            (cost, Some(body)) => self.ledger.release(body, 1, cost, space),
            (cost, None) => {
                space.freed(cost);
                Ok(())
            }
        }
    }
}

/// Returns the id of the shared message to which a queue entry refers. Returns `None` for other keys.
pub(crate) fn shared_body(key: &[u8], value: &Bytes) -> Result<Option<BodyId>, KvError> {
    if key.first() != Some(&(KeyKind::Entry as u8)) {
        return Ok(None);
    }
    Ok(match entry::decode(value.clone()).map_err(corrupt("read a queued message"))?.1 {
        EntryBody::Shared(id) => Some(id),
        EntryBody::Inline(_) => None,
    })
}
