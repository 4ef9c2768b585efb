//! Calls of the store that read all sessions at one moment, or add sessions and wills from elsewhere.

use crate::range::{DueWill, SessionRange};
use crate::schema::{KeyKind, ended, inbox, subscription};
use crate::state;
use crate::store::InboxStore;
use crate::streams::transfer;
use crate::transfer::export::{Exported, export_sessions};
use crate::{Added, ArchivedPart, Division, ImportedSession, WillHandling};
use base_kv_api::{KvError, KvRead, Visit};
use base_types::{Chain, ClientKey};
use bytes::Bytes;
use futures_util::future::join_all;
use inbox_api::{InboxError, InboxFuture};
use std::fmt;
use std::sync::Arc;

/// Ranges that a snapshot of the sessions covers.
#[derive(Clone, Copy, Debug)]
pub enum RangeChoice<'a> {
    /// All ranges.
    All,
    /// The ranges that this node leads.
    Led,
    /// The ranges with these numbers, see [`Division::ranges`](crate::Division::ranges).
    Numbered(&'a [u64]),
}

/// Sessions of some ranges at one moment.
pub struct SessionSnapshot<'a> {
    /// Index and keys of a range, and the snapshot of the other ones. `None` if there are no ranges.
    first: Option<(usize, &'a dyn KvRead, &'a SessionSnapshot<'a>)>,
}

impl fmt::Debug for SessionSnapshot<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionSnapshot").field("ranges", &self.ranges()).finish_non_exhaustive()
    }
}

impl SessionSnapshot<'_> {
    /// Returns the indices of the ranges whose sessions are in the snapshot. The index of the first range is 0.
    #[must_use]
    pub fn ranges(&self) -> Vec<usize> {
        self.first.iter().flat_map(|(index, _, others)| others.ranges().into_iter().chain([*index])).collect()
    }

    /// Returns whether an ended session still has messages for other members of its shared subscriptions.
    /// [`Self::each`] leaves these out.
    ///
    /// # Errors
    /// When the stored keys can't be read.
    pub fn has_left_messages(&self) -> Result<bool, KvError> {
        let Some((_, keys, others)) = self.first else { return Ok(false) };
        let (ended_keys, mut found) = (KeyKind::Ended.all(), false);
        state::each(keys, ended_keys.start.to_vec()..ended_keys.end.to_vec(), |_, value| {
            found |= ended::decode(Bytes::copy_from_slice(value))?.2.is_some();
            Ok(())
        })?;
        Ok(found || others.has_left_messages()?)
    }

    /// Returns whether a shared subscription has ever chosen one of the sessions for a message. Reads no queues.
    ///
    /// # Errors
    /// When the stored keys can't be read.
    pub fn has_chosen_sessions(&self) -> Result<bool, KvError> {
        let Some((_, keys, others)) = self.first else { return Ok(false) };
        let (inbox_keys, mut found) = (KeyKind::Inbox.all(), false);
        state::each(keys, inbox_keys.start.to_vec()..inbox_keys.end.to_vec(), |_, value| {
            found = found || inbox::decode(Bytes::copy_from_slice(value))?.was_chosen;
            Ok(())
        })?;
        Ok(found || others.has_chosen_sessions()?)
    }

    /// Returns whether a subscription has not got all its retained messages yet.
    ///
    /// # Errors
    /// When the stored keys can't be read.
    pub fn has_retained_due(&self) -> Result<bool, KvError> {
        let Some((_, keys, others)) = self.first else { return Ok(false) };
        let (all, mut found) = (KeyKind::Subscription.all(), false);
        state::each(keys, all.start.to_vec()..all.end.to_vec(), |_, value| {
            found = found || subscription::decode_all(value)?.due.is_some();
            Ok(())
        })?;
        Ok(found || others.has_retained_due()?)
    }

    /// Passes all sessions to `each` in parts, until it returns [`Visit::Enough`]. The parts of a session follow one
    /// another. The streams of a range follow its sessions, if they are wanted.
    ///
    /// # Errors
    /// When the stored keys can't be read.
    pub fn each(&self, with_streams: bool, each: &mut dyn FnMut(Exported) -> Visit) -> Result<(), KvError> {
        let Some((_, keys, others)) = self.first else { return Ok(()) };
        let mut last = Visit::More;
        export_sessions(keys, &mut |part| {
            last = each(part);
            last
        })?;
        if with_streams && last == Visit::More {
            transfer::pieces(keys, &[], &mut |_, piece| {
                last = each(Exported::Stream(piece));
                last
            })?;
        }
        if last == Visit::More { others.each(with_streams, each) } else { Ok(()) }
    }
}

/// Makes snapshots of `ranges`, and passes them to `with` together with `others`.
fn view(
    ranges: &[(usize, &Arc<SessionRange>)],
    others: &SessionSnapshot<'_>,
    with: &mut dyn FnMut(&SessionSnapshot<'_>) -> Result<(), KvError>,
) -> Result<(), KvError> {
    let Some(((index, first), rest)) = ranges.split_first() else { return with(others) };
    first.snapshot(&mut |keys| view(rest, &SessionSnapshot { first: Some((*index, keys, others)) }, with))
}

impl InboxStore {
    /// Returns the number of ranges that the sessions are divided into, and whether this node has a replica of each.
    pub fn replicas(&self) -> (usize, bool) {
        let ranges = self.ranges().all();
        (ranges.len(), ranges.iter().all(|range| range.has_replica()))
    }

    /// Calls `with` with a snapshot of the sessions in some ranges. The snapshot does not change while `with` reads it,
    /// however long that takes.
    ///
    /// # Errors
    /// When the storage engine fails, when this node has no replica of a range, or when `with` returns an error.
    pub fn snapshot(
        &self,
        choice: RangeChoice<'_>,
        with: &mut dyn FnMut(&SessionSnapshot<'_>) -> Result<(), KvError>,
    ) -> Result<(), KvError> {
        let ranges = match (choice, &self.spread) {
            // A starting node may not know yet that these ranges have the sessions.
            (RangeChoice::Numbered(numbers), Some(spread)) if !numbers.contains(&0) => &spread.ranges,
            _ => self.ranges(),
        };
        let wanted = ranges.all().iter().enumerate().filter(|(_, range)| match choice {
            RangeChoice::All => true,
            RangeChoice::Led => range.leads(),
            RangeChoice::Numbered(numbers) => {
                numbers.contains(&range.number.map_or(0, |index| Division::Spread.ranges().start() + u64::from(index)))
            }
        });
        view(&wanted.collect::<Vec<_>>(), &SessionSnapshot { first: None }, with)
    }

    /// Waits until all changes that this node has requested before the call are committed or refused.
    ///
    /// The result is an error if a Raft group does not answer, or if the sessions are just moving to other ranges, so
    /// that the changes wait.
    pub fn settled(&self) -> InboxFuture<()> {
        let ranges: Vec<_> = self.ranges().all().iter().map(|range| range.settled()).collect();
        let holds_back = self.holds_back();
        Box::pin(async move {
            join_all(ranges).await.into_iter().collect::<Result<(), _>>()?;
            if holds_back() { Err(InboxError::Moving) } else { Ok(()) }
        })
    }

    /// Adds a session of another broker, or a part of one. The first part must have the state of the session. A
    /// repeated part has no further effect.
    ///
    /// If the client has a session here already, that one keeps its state, and gets the subscriptions and messages in
    /// addition. Sessions of different users are not merged. Returns what was added, or `None` if a reply was lost or
    /// came from an older release.
    ///
    /// # Errors
    /// When the Raft group refuses the change or does not answer. Some of the data may have been imported.
    pub async fn import(&self, session: ImportedSession) -> Result<Option<Added>, InboxError> {
        self.dispatch(session, |session| self.range_of(&session.inbox).import(session)).await
    }

    /// Adds parts of archived sessions, each to the range of its client. The parts of a session must come in the order
    /// of the archive. A repeated part has no further effect.
    ///
    /// # Errors
    /// When a Raft group refuses a change or does not answer. Some of the parts may have been imported.
    pub async fn adopt(&self, archived: &[ArchivedPart]) -> Result<(), InboxError> {
        let adopt = |()| {
            let chain = Chain::default();
            let parts = archived.iter().map(|part| self.range_of(&part.client).adopt_archived(part, chain.clone()));
            let adopted = join_all(parts.collect::<Vec<_>>());
            async { adopted.await.into_iter().collect() }
        };
        self.dispatch((), adopt).await
    }

    /// Imports the will of a client without a persistent session. The will is cancelled if the client is connected, or
    /// connects before the will is due. `origin` has the number of the import, which is the same for all of its parts,
    /// and the numbers of the session and of the connection within the import. A repeated call has no further effect.
    ///
    /// # Errors
    /// When the Raft group refuses the change or does not answer.
    pub async fn import_will(
        &self,
        inbox: ClientKey,
        origin: (u64, u64, u64),
        will: DueWill,
        handling: WillHandling,
    ) -> Result<(), InboxError> {
        self.dispatch(will, |will| self.range_of(&inbox).import_will(inbox.clone(), origin, will, handling)).await
    }
}
