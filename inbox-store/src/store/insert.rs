//! Queues messages for persistent sessions in several ranges, each message once, whatever crashes in between.
//!
//! No command changes two ranges. So a message that must not be queued twice gets a number in the range of the session
//! from which it comes, and the ranges of its receivers remember this number. After a crash, the message is sent again
//! with the same number, and only the ranges that do not have it yet queue it. For a will and for a message that a
//! session gives away, the last command goes to the range where the message was stored, and deletes it there.

use super::holds::Holds;
use super::order::{OnItsWay, Publishers, Turn};
use super::ranges::Ranges;
use crate::command::Source;
use crate::reply::{Assigned, Numbered};
use crate::schema::assigned::Assignment;
use crate::schema::source::SourceKind;
use base_types::{Chain, ClientKey, PacketId};
use futures_util::future::join_all;
use inbox_api::{
    ChosenMembers, Commit, DropCause, Giver, InboxError, InboxFuture, InboxReceiver, Insert, InsertOutcome, Origin,
    SessionVersion,
};
use std::sync::Arc;
use tokio::runtime::Handle;

pub(crate) type Outcomes = Vec<InsertOutcome>;

/// Queues messages in several ranges.
pub(crate) struct Spreader {
    pub(super) ranges: Ranges,
    pub(super) publishers: Arc<Publishers>,
    /// Order of the messages that sessions give away, by the clients of these sessions.
    pub(super) givers: Arc<Publishers>,
    pub(super) holds: Arc<Holds>,
    /// Runtime for the messages that can't be sent to their ranges at once.
    pub(super) runtime: Handle,
}

/// QoS 2 message of a client with a persistent session, whose receivers are in several ranges.
struct Published {
    inbox: ClientKey,
    version: SessionVersion,
    packet_id: PacketId,
    has_other_receivers: bool,
    members: Option<ChosenMembers>,
    /// Number of the message, which the range of the publisher is about to assign, see [`crate::range`].
    number: InboxFuture<Option<Numbered>>,
}

impl Spreader {
    /// Queues a message, see [`crate::InboxStore::insert`].
    pub(crate) fn insert(&self, insert: Insert) -> InboxFuture<Outcomes> {
        match &insert.origin {
            Origin::None | Origin::Inbound { .. } => self.publish(insert),
            Origin::Will { inbox, version, members } => {
                let (home, version) = (self.ranges.index_of(&inbox.client), *version);
                match members.clone().filter(|_| self.ranges.all()[home].records_groups()) {
                    Some(members) => self.publish_shared_will(home, version, members, insert),
                    None => self.publish_will(home, version, &insert),
                }
            }
            Origin::Left { inbox, giver, seq } => self.hand_on(inbox.clone(), *giver, *seq, insert),
        }
    }

    /// Queues a message behind the earlier ones of its publisher.
    fn publish(&self, insert: Insert) -> InboxFuture<Outcomes> {
        let published = self.number(&insert);
        let publisher = match &insert.origin {
            Origin::Inbound { inbox, .. } => Some(inbox.clone()),
            _ => insert.message.publisher.clone().map(|client| ClientKey { tenant: insert.tenant.clone(), client }),
        };
        let Some(publisher) = publisher else { return Box::pin(joined(send(&self.ranges, insert, None))) };
        let Some((on_its_way, turn)) = self.publishers.add(publisher, published.is_some()) else {
            insert.chain.inspect(Chain::mark_broken);
            return too_many();
        };
        let Some(turn) = turn else {
            let sent = send(&self.ranges, insert, None);
            return Box::pin(async move {
                let _on_its_way = on_its_way;
                joined(sent).await
            });
        };
        let publishing = publish_later(self.ranges.clone(), insert, published, on_its_way, turn);
        let task = base_task::critical("queueing").spawn_on(&self.runtime, publishing);
        Box::pin(async move { task.await.unwrap_or(Err(InboxError::Unknown)) })
    }

    /// Requests a number for a QoS 2 message if its receivers are in other ranges than its publisher, or may be when
    /// the message is repeated, because a shared subscription chooses them. Otherwise the range of the publisher can
    /// queue the message and store its packet id with a single command.
    fn number(&self, insert: &Insert) -> Option<Published> {
        let Origin::Inbound { inbox, version, packet_id, has_other_receivers, members } = &insert.origin else {
            return None;
        };
        let (home, receivers) = (self.ranges.index_of(&inbox.client), || insert.receivers.iter());
        if members.is_none() && receivers().all(|receiver| self.ranges.index_of(&receiver.client) == home) {
            return None;
        }
        let chosen = members.as_ref().map(|members| chosen_among(insert, members)).unwrap_or_default();
        Some(Published {
            inbox: inbox.clone(),
            version: *version,
            packet_id: *packet_id,
            has_other_receivers: *has_other_receivers,
            members: members.clone(),
            number: self.ranges.all()[home].number(*version, *packet_id, &insert.message, &chosen),
        })
    }

    /// Queues a will, unless its own range `home` has it no longer: then it was queued or cancelled before. The other
    /// ranges may not know this, because the sessions may have been in a single range at that time.
    fn publish_will(&self, home: usize, version: SessionVersion, insert: &Insert) -> InboxFuture<Outcomes> {
        let (ranges, insert) = (self.ranges.clone(), insert.clone());
        let repeated = vec![InsertOutcome::Repeated; insert.receivers.len()];
        match ranges.all()[home].has_will(version) {
            Some(true) => send_will(&ranges, home, version, &insert),
            Some(false) => Box::pin(std::future::ready(Ok(repeated))),
            None => Box::pin(async move {
                match ranges.all()[home].ask_will(version).await? {
                    true => send_will(&ranges, home, version, &insert).await,
                    false => Ok(repeated),
                }
            }),
        }
    }

    /// Queues a will for which shared subscriptions have chosen `members`. Its range `home` stores the choice first,
    /// because the next leader would choose others.
    fn publish_shared_will(
        &self,
        home: usize,
        version: SessionVersion,
        members: ChosenMembers,
        mut insert: Insert,
    ) -> InboxFuture<Outcomes> {
        let ranges = self.ranges.clone();
        let stored = ranges.all()[home].choose_for_will(version, &chosen_among(&insert, &members));
        Box::pin(async move {
            let Some(Numbered { first_members, .. }) = stored.await? else {
                return Ok(vec![InsertOutcome::Repeated; insert.receivers.len()]);
            };
            if let Some(first) = first_members {
                keep_first_choice(&mut insert, Some(members), first);
            }
            send_will(&ranges, home, version, &insert).await
        })
    }

    /// Gives a queued message to another session, behind the earlier ones of its queue. The range of the old queue
    /// first stores who gets the message, so that after a crash nobody else gets it too.
    fn hand_on(&self, inbox: ClientKey, giver: Giver, seq: u64, insert: Insert) -> InboxFuture<Outcomes> {
        let (ranges, home) = (self.ranges.clone(), self.ranges.index_of(&inbox.client));
        let Some((waiting, Some(mut turn))) = self.givers.add(inbox, true) else { return too_many() };
        let assigned = ranges.all()[home].assign(giver, seq, insert.receivers.first(), 0);
        let holds = Arc::clone(&self.holds);
        let task = base_task::critical("queueing").spawn_on(&self.runtime, async move {
            turn.begin().await?;
            let sent = send_assigned(&ranges, home, (giver, seq), assigned.await?, insert, holds);
            turn.end();
            drop(waiting);
            sent.await
        });
        Box::pin(async move { task.await.unwrap_or(Err(InboxError::Unknown)) })
    }
}

/// Returns the receivers that shared subscriptions have chosen.
fn chosen_among(insert: &Insert, members: &ChosenMembers) -> Vec<InboxReceiver> {
    let is_member = |it: &&InboxReceiver| !it.groups.is_empty() || members.sessions.contains(&it.incarnation);
    insert.receivers.iter().filter(is_member).cloned().collect()
}

fn too_many() -> InboxFuture<Outcomes> {
    let cause = "too many messages of this client are waiting".to_owned();
    Box::pin(std::future::ready(Err(InboxError::Unavailable { cause })))
}

/// Queues a message for the session that the range `home` has stored as its receiver, and then deletes it there.
fn send_assigned(
    ranges: &Ranges,
    home: usize,
    (giver, seq): (Giver, u64),
    assigned: Assigned,
    insert: Insert,
    holds: Arc<Holds>,
) -> InboxFuture<Outcomes> {
    let own = Arc::clone(&ranges.all()[home]);
    let (Assignment { receiver, number }, settled) = match assigned {
        Assigned::Gone => return Box::pin(std::future::ready(Ok(vec![InsertOutcome::Repeated]))),
        // A connected client gets the message as soon as it is deleted here.
        Assigned::Nobody => return own.insert(insert),
        Assigned::To { chosen, settled } => (chosen, settled),
    };
    let is_wanted = insert.receivers.first() == Some(&receiver);
    let (range, chosen) = (ranges.index_of(&receiver.client), receiver.incarnation);
    let given = Insert { receivers: vec![receiver], ..insert.clone() };
    let queued = if range == home {
        own.insert(given)
    } else {
        let (kind, number) = number.map_or((SourceKind::Left, seq), |number| (SourceKind::Given, number));
        ranges.all()[range].insert_from(given, Source { incarnation: giver.incarnation(), kind, number, settled })
    };
    let target = Arc::clone(&ranges.all()[range]);
    Box::pin(async move {
        let outcomes = queued.await?;
        if outcomes.contains(&InsertOutcome::NoInbox) {
            own.assign(giver, seq, None, chosen).await?;
            return Ok(outcomes);
        }
        if range != home {
            let group = target.lineage();
            holds.wait().await;
            // A promotion or recovery may have lost the new copy meanwhile. The caller then queues it again.
            if target.lineage() != group {
                return Err(InboxError::Unknown);
            }
            own.insert(Insert { receivers: Vec::new(), ..insert }).await?;
        }
        Ok(if is_wanted { outcomes } else { vec![InsertOutcome::Repeated] })
    })
}

/// Queues a will in the other ranges first, and then in its own range `home`, which deletes the stored will.
fn send_will(ranges: &Ranges, home: usize, version: SessionVersion, insert: &Insert) -> InboxFuture<Outcomes> {
    let SessionVersion { incarnation, attach: number } = version;
    // A will of an earlier connection may be published later than this one.
    let settled = ranges.all()[home].first_will(incarnation).map_or(0, |first| first.attach);
    let source = Source { incarnation, kind: SourceKind::Will, number, settled };
    let mut others = ranges.divide(insert.clone());
    let own = others.iter().position(|(range, _)| *range == home).map(|at| others.swap_remove(at).1);
    let own = own.unwrap_or_else(|| Insert { receivers: Vec::new(), ..insert.clone() });
    let sent = others.into_iter().map(|(range, part)| ranges.all()[range].insert_from(part, source)).collect();
    let home = Arc::clone(&ranges.all()[home]);
    Box::pin(async move {
        let mut outcomes = joined(sent).await?;
        outcomes.extend(home.insert(own).await?);
        Ok(outcomes)
    })
}

/// Sends a message to the ranges of its receivers. `source` contains its number if it has one. Without a number, a QoS
/// 2 message of a client with a persistent session goes to the range of this session as a whole.
fn send(ranges: &Ranges, insert: Insert, source: Option<Source>) -> Vec<InboxFuture<Outcomes>> {
    if let (None, Origin::Inbound { inbox, .. }) = (source, &insert.origin) {
        let home = Arc::clone(ranges.of(&inbox.client));
        return vec![home.insert(insert)];
    }
    let send = |(range, part): (usize, Insert)| match source {
        Some(source) => ranges.all()[range].insert_from(part, source),
        None => ranges.all()[range].insert(part),
    };
    ranges.divide(insert).into_iter().map(send).collect()
}

/// Queues a message when all earlier messages of its publisher are sent, and it has a number if it needs one.
async fn publish_later(
    ranges: Ranges,
    mut insert: Insert,
    published: Option<Published>,
    _on_its_way: OnItsWay,
    mut turn: Turn,
) -> Result<Outcomes, InboxError> {
    turn.begin().await?;
    let Some(Published { inbox, version, packet_id, has_other_receivers, members, number }) = published else {
        let sent = send(&ranges, insert, None);
        turn.end();
        return joined(sent).await;
    };
    let Some(Numbered { number, settled, first_members }) = number.await? else {
        turn.end();
        return Ok(vec![InsertOutcome::Repeated; insert.receivers.len()]);
    };
    let has_members = members.is_some();
    let is_only_queued = first_members.is_some_and(|first| keep_first_choice(&mut insert, members, first));
    let source = Source { incarnation: version.incarnation, kind: SourceKind::Published, number, settled };
    let sent = send(&ranges, insert, Some(source));
    turn.end();
    let outcomes = joined(sent).await.map_err(|error| match error {
        // The choice of the members is stored, so connected clients may not get the repetition. The broker counts the
        // message as lost for them only if the outcome is unknown.
        InboxError::Unavailable { .. } | InboxError::NoSpace { .. } if has_members => InboxError::Unknown,
        error => error,
    })?;
    if is_only_queued {
        return Ok(vec![InsertOutcome::Repeated; outcomes.len().max(1)]);
    }
    let is_refused = |outcome: &InsertOutcome| *outcome == InsertOutcome::Dropped(DropCause::QueueFullRejected);
    if !has_other_receivers && outcomes.iter().all(is_refused) {
        // The publisher gets an error, which ends the exchange, and may use the packet id for another message.
        let released = Commit { released_inbound: vec![packet_id], ..Commit::default() };
        ranges.of(&inbox.client).commit(version, &released).await.map_err(|_| InboxError::Unknown)?;
    }
    Ok(outcomes)
}

/// Replaces the members of shared subscriptions that were `chosen` for a repeated message by those that were chosen
/// `first`. Returns whether the message must count as a repetition even if a range lacks it, so that no connected
/// client gets it directly: its shared subscription may have the message already.
fn keep_first_choice(insert: &mut Insert, chosen: Option<ChosenMembers>, first: Vec<InboxReceiver>) -> bool {
    let ChosenMembers { sessions, has_direct } = chosen.unwrap_or_default();
    let is_first = |receiver: &InboxReceiver| first.iter().any(|member| member.incarnation == receiver.incarnation);
    insert.receivers.retain(|receiver| !sessions.contains(&receiver.incarnation) && !is_first(receiver));
    // A newly chosen member stays if it has a subscription of its own, but must not pass the message on.
    insert.receivers.iter_mut().for_each(|receiver| receiver.groups.clear());
    insert.receivers.extend(first);
    // Without receivers, no range can tell whether the first attempt was complete.
    has_direct || insert.receivers.is_empty()
}

/// Waits until all ranges have answered. If some of them failed, but not all, the outcome is unknown, so that the
/// message is sent again.
pub(crate) async fn joined(sent: Vec<InboxFuture<Outcomes>>) -> Result<Outcomes, InboxError> {
    let (mut outcomes, mut failed) = (Vec::new(), Vec::new());
    let count = sent.len();
    for answer in join_all(sent).await {
        match answer {
            Ok(part) => outcomes.extend(part),
            Err(error) => failed.push(error),
        }
    }
    if let Some(first) = failed.first() {
        let is_definite = failed.len() == count && !failed.contains(&InboxError::Unknown);
        return Err(if is_definite { first.clone() } else { InboxError::Unknown });
    }
    // The message is new as long as one range did not have it.
    if outcomes.iter().any(|outcome| *outcome != InsertOutcome::Repeated) {
        let had_it = outcomes.iter_mut().filter(|outcome| **outcome == InsertOutcome::Repeated);
        had_it.for_each(|outcome| *outcome = InsertOutcome::Stored);
    }
    Ok(outcomes)
}
