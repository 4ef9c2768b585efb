//! Queues QoS 2 messages from clients with persistent sessions, and recognizes repetitions by their packet ids.

use super::State;
use crate::command::{InboundOrigin, InsertCommand, NumberCommand, Source};
use crate::inbox::Inbox;
use crate::reply::{self, Numbered};
use crate::schema::inbound::{self, Inbound, Progress};
use crate::schema::source::SourceKind;
use base_kv_api::{ApplyCx, KvError, KvSpace};
use base_types::WallMs;
use bytes::Bytes;
use inbox_api::{DropCause, InsertOutcome};

impl State {
    /// Queues a QoS 2 message, and stores its packet id until PUBREL. If the message has very many receivers, this
    /// command contains a part of them, and its progress is stored with the packet id. After a crash, the client sends
    /// the message again, and only the missing receivers get it.
    pub(super) fn insert_inbound(
        &mut self,
        cx: &ApplyCx,
        insert: &InsertCommand,
        from: &InboundOrigin,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        let recovered_at = self.last_loss(insert.context.recovered_at);
        let Some(publisher) = self.owned(from.version) else { return Ok(reply::fenced()) };
        let known = publisher.inbound.get(&from.packet_id).copied();
        let repeated = known.filter(|known| known.may_be(from.content, recovered_at));
        let progress = match repeated {
            Some(Inbound { number: Some(number), .. }) => {
                // The first attempt had receivers in other ranges too, so this range knows its own ones by the number.
                let source = publisher.published(number);
                return self.insert_from_elsewhere(cx, insert, &source, from.span, space);
            }
            Some(Inbound { progress: None, .. }) => return Ok(reply::all_repeated()),
            Some(Inbound { progress, .. }) => progress,
            None => None,
        };
        let done = progress.map_or(0, |progress| progress.upto);
        if done < from.span.after {
            // The command before this one was refused, so the client will send the message again.
            return Ok(reply::fenced());
        }
        let outcomes = self.queue(cx, insert, progress, space)?;
        let rejected = InsertOutcome::Dropped(DropCause::QueueFullRejected);
        let all_refuse = !outcomes.is_empty() && outcomes.iter().all(|outcome| *outcome == rejected);
        let is_accepted = progress.is_some_and(|p| p.is_accepted) || from.has_other_receivers || !all_refuse;
        let Some(publisher) = self.owned(from.version) else { return Ok(reply::outcomes(&outcomes)) };
        let key = inbound::key(from.version.incarnation, from.packet_id);
        let progress = from.span.upto.map(|upto| Progress { upto: upto.max(done), is_accepted });
        if is_accepted || progress.is_some() {
            let since = from.content.map(|_| first_seen(repeated, cx, recovered_at));
            let now = Inbound { content: from.content, since, progress, number: None };
            publisher.inbound.insert(from.packet_id, now);
            match known {
                Some(_) => space.put(&key, &inbound::encode(&now)),
                None => space.put_new(&key, &inbound::encode(&now)),
            }
        } else if known.is_some() {
            // If nobody gets the message, the PUBREC with that error ends the exchange, and the client may use the
            // packet id for another message.
            publisher.inbound.remove(&from.packet_id);
            space.delete(&key);
        }
        Ok(reply::outcomes(&outcomes))
    }

    /// Stores the packet id of a QoS 2 message with receivers in several ranges until PUBREL, and assigns a number to
    /// the message. A repetition of the message gets the same number, and the members of shared subscriptions that were
    /// chosen first.
    pub(super) fn number(
        &mut self,
        cx: &ApplyCx,
        command: &NumberCommand,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        let &NumberCommand { version, packet_id, content, recovered_at, .. } = command;
        let recovered_at = self.last_loss(recovered_at);
        let Some(publisher) = self.owned(version) else { return Ok(reply::fenced()) };
        let known =
            publisher.inbound.get(&packet_id).filter(|known| known.may_be(Some(content), recovered_at)).copied();
        let key = inbound::key(version.incarnation, packet_id);
        let (number, first_members) = match known {
            Some(Inbound { number: Some(number), .. }) => {
                let stored = inbound::decode_with_members(&space.get(&key)?.unwrap_or_default());
                (number, Some(stored.map_err(crate::corrupt("read the packet id of a QoS 2 message"))?.1))
            }
            Some(Inbound { progress: None, .. }) => return Ok(reply::numbered(None)),
            _ => {
                let number = self.allot(cx, None, space).incarnation;
                let since = Some(first_seen(known, cx, recovered_at));
                let now = Inbound { content: Some(content), since, progress: None, number: Some(number) };
                space.put(&key, &inbound::encode_with_members(&now, &command.members));
                if let Some(publisher) = self.owned(version) {
                    publisher.inbound.insert(packet_id, now);
                }
                (number, None)
            }
        };
        let Some(source) = self.owned(version).map(|publisher| publisher.published(number)) else {
            return Ok(reply::fenced());
        };
        if let Some(progress) = known.and_then(|known| known.progress) {
            // In an earlier attempt, all receivers were in this range, and some of them have the message.
            self.remember_source(&source, Some(progress), space);
        }
        Ok(reply::numbered(Some(&Numbered { number, settled: source.settled, first_members })))
    }
}

/// Returns when a message came first. A new one counts as later than the last recovery, even if the leader's clock is
/// behind that of the node that has recovered the range.
fn first_seen(known: Option<Inbound>, cx: &ApplyCx, recovered_at: Option<WallMs>) -> WallMs {
    let earliest = WallMs(recovered_at.map_or(0, |at| at.0 + 1));
    known.and_then(|known| known.since).unwrap_or(cx.stamped.max(earliest))
}

impl Inbox {
    /// Removes the packet ids from before a recovery, whose PUBRELs may never come. The previous connection may have
    /// outlasted the recovery, so it can have left later ones too.
    pub(super) fn forget_inbound_before(&mut self, recovered_at: WallMs, space: &mut dyn KvSpace) {
        let incarnation = self.incarnation();
        self.inbound.retain(|id, known| {
            let is_later = known.since > Some(recovered_at);
            if !is_later {
                space.delete(&inbound::key(incarnation, *id));
            }
            is_later
        });
    }

    /// Returns how the ranges of the receivers recognize a QoS 2 message that the client of this session has published.
    fn published(&self, number: u64) -> Source {
        let settled = self.inbound.values().filter_map(|inbound| inbound.number).min().unwrap_or(number);
        Source { incarnation: self.incarnation(), kind: SourceKind::Published, number, settled }
    }
}

impl Inbound {
    /// Returns whether a message with this hash may be a repetition of this one. If this one is older than the last
    /// recovery, its PUBREL may be lost. A new message would then be acknowledged as a repetition, and dropped.
    fn may_be(&self, content: Option<u32>, recovered_at: Option<WallMs>) -> bool {
        let is_outdated = self.since.is_some_and(|since| Some(since) <= recovered_at);
        !is_outdated && (self.content.is_none() || content.is_none() || self.content == content)
    }
}
