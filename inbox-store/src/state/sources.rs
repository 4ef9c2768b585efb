//! Queues messages that come from sessions in other ranges, and recognizes repetitions by the numbers of the messages.
//! A will that takes several commands keeps its progress in the same way.

use super::State;
use crate::command::{InsertCommand, KnownSource, Source, Span};
use crate::corrupt;
use crate::reply::{self, Numbered};
use crate::schema::assigned::{put_receivers, read_receivers};
use crate::schema::inbound::Progress;
use crate::schema::source::{self, SourceKind};
use crate::schema::will;
use base_kv_api::{ApplyCx, KvError, KvSpace};
use base_types::wire::Reader;
use bytes::Bytes;
use inbox_api::{DropCause, InboxReceiver, InsertOutcome, SessionVersion};
use std::collections::BTreeMap;

/// Messages from one source in another range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Seen {
    /// Number below which all messages are settled: no insert is repeated for them any more.
    pub(super) settled: u64,
    /// Other messages by their numbers, each with its progress unless it is queued for all its receivers.
    pub(super) messages: BTreeMap<u64, Option<Progress>>,
}

impl State {
    /// Queues a message from a session that may be in another range, unless the same message was queued before.
    pub(super) fn insert_from_elsewhere(
        &mut self,
        cx: &ApplyCx,
        insert: &InsertCommand,
        source: &Source,
        span: Span,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        let seen = self.sources.get(&(source.incarnation, source.kind));
        let progress = match seen.and_then(|seen| seen.messages.get(&source.number)) {
            Some(None) => return Ok(reply::all_repeated()),
            None if seen.is_some_and(|seen| source.number < seen.settled) => return Ok(reply::all_repeated()),
            Some(Some(progress)) => Some(*progress),
            None => None,
        };
        let done = progress.map_or(0, |progress| progress.upto);
        if done < span.after {
            // The command before this one was refused, so the whole insert will be repeated.
            return Ok(reply::fenced());
        }
        let outcomes = self.queue(cx, insert, progress, space)?;
        let is_refused = |outcome: &InsertOutcome| {
            matches!(outcome, InsertOutcome::NoInbox | InsertOutcome::Dropped(DropCause::QueueFullRejected))
        };
        let is_accepted = progress.is_some_and(|p| p.is_accepted) || !outcomes.iter().all(is_refused);
        let progress = match span.upto {
            Some(upto) => Some(Progress { upto: upto.max(done), is_accepted }),
            None if is_accepted => None,
            // Nobody has the message, so a repetition has to try all receivers again.
            None => Some(Progress { upto: 0, is_accepted }),
        };
        self.remember_source(source, progress, space);
        Ok(reply::outcomes(&outcomes))
    }

    /// Queues a will for a part of its receivers, except those that have it already. The last part deletes the will.
    pub(super) fn insert_will(
        &mut self,
        cx: &ApplyCx,
        insert: &InsertCommand,
        version: SessionVersion,
        span: Span,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        // A will that is not in `wills` was published or cancelled before, or its connection is still open.
        if !self.wills.contains_key(&version) {
            return Ok(reply::all_repeated());
        }
        let SessionVersion { incarnation, attach: number } = version;
        let seen = self.sources.get(&(incarnation, SourceKind::Will));
        let progress = seen.and_then(|seen| *seen.messages.get(&number)?);
        let done = progress.map_or(0, |progress| progress.upto);
        if done < span.after {
            // The command before this one was refused, so the whole insert will be repeated.
            return Ok(reply::fenced());
        }
        match span.upto {
            Some(upto) => {
                let source = Source { incarnation, kind: SourceKind::Will, number, settled: 0 };
                self.remember_source(&source, Some(Progress { upto: upto.max(done), is_accepted: true }), space);
            }
            None => self.cancel_will(version, space),
        }
        Ok(reply::outcomes(&self.queue(cx, insert, progress, space)?))
    }

    /// Stores the members that shared subscriptions have chosen for a will, or returns those of an earlier attempt.
    pub(super) fn choose_for_will(
        &mut self,
        version: SessionVersion,
        members: &[InboxReceiver],
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        if !self.wills.contains_key(&version) {
            return Ok(reply::numbered(None));
        }
        let key = will::members_key(version);
        let first = space.get(&key)?.map(|value| read_receivers(&mut Reader::new(value))).transpose();
        let first_members = first.map_err(corrupt("read the members that were chosen for a will"))?;
        if first_members.is_none() {
            let mut value = Vec::new();
            put_receivers(&mut value, members);
            space.put(&key, &value);
        }
        // Only a will with a progress has members to delete.
        let SessionVersion { incarnation, attach: number } = version;
        if self.sources.get(&(incarnation, SourceKind::Will)).is_none_or(|seen| !seen.messages.contains_key(&number)) {
            let source = Source { incarnation, kind: SourceKind::Will, number, settled: 0 };
            self.remember_source(&source, Some(Progress { upto: 0, is_accepted: true }), space);
        }
        Ok(reply::numbered(Some(&Numbered { first_members, ..Numbered::default() })))
    }

    /// Deletes the progress and the chosen members of a will of this range, if it has any.
    pub(super) fn forget_will_progress(&mut self, version: SessionVersion, space: &mut dyn KvSpace) {
        let id = (version.incarnation, SourceKind::Will);
        let Some(seen) = self.sources.get_mut(&id) else { return };
        if seen.messages.remove(&version.attach).is_some() {
            space.delete(&source::key(id, version.attach));
            space.delete(&will::members_key(version));
        }
        if seen.messages.is_empty() {
            self.sources.remove(&id);
        }
    }

    /// Stores that a message from another range is queued here, and forgets the earlier messages that are settled.
    pub(super) fn remember_source(&mut self, from: &Source, progress: Option<Progress>, space: &mut dyn KvSpace) {
        #[cfg(feature = "sim")]
        if crate::sim::has(crate::sim::Fault::ForgetSources) {
            return;
        }
        let id = (from.incarnation, from.kind);
        let seen = self.sources.entry(id).or_default();
        seen.settled = seen.settled.max(from.settled.min(from.number));
        seen.messages.insert(from.number, progress);
        let open = seen.messages.split_off(&seen.settled);
        for settled in std::mem::replace(&mut seen.messages, open).into_keys() {
            space.delete(&source::key(id, settled));
        }
        space.put(&source::key(id, from.number), &source::encode(seen.settled, progress));
    }

    /// Forgets messages from sessions in other ranges that have ended.
    pub(super) fn forget(&mut self, sources: &[KnownSource], space: &mut dyn KvSpace) -> Bytes {
        for &(incarnation, kind, last) in sources {
            let id = (incarnation, kind);
            if self.sources.get(&id).and_then(Seen::last) != Some(last) {
                continue;
            }
            let messages = self.sources.remove(&id).map(|seen| seen.messages).unwrap_or_default();
            messages.into_keys().for_each(|number| space.delete(&source::key(id, number)));
        }
        reply::done()
    }

    /// Returns from which sessions in other ranges messages are known here.
    pub(crate) fn sources(&self) -> Vec<KnownSource> {
        let known = |(&(incarnation, kind), seen): (&(u64, SourceKind), &Seen)| Some((incarnation, kind, seen.last()?));
        self.sources.iter().filter_map(known).collect()
    }

    /// Returns whether a session of this range has ended, and nothing is left of it from which messages may come.
    pub(crate) fn is_finished(&self, incarnation: u64) -> bool {
        incarnation < self.next_incarnation
            && !self.inboxes.contains_key(&incarnation)
            && !self.ended.contains_key(&incarnation)
            && self.first_will(incarnation).is_none()
    }

    /// Returns the version of the earliest will of a session that still waits to be published.
    pub(crate) fn first_will(&self, incarnation: u64) -> Option<SessionVersion> {
        let version = |attach| SessionVersion { incarnation, attach };
        self.wills.range(version(0)..=version(u64::MAX)).next().map(|(first, _)| *first)
    }
}

impl Seen {
    /// Returns the highest number of a message.
    fn last(&self) -> Option<u64> {
        self.messages.last_key_value().map(|(&number, _)| number)
    }
}
