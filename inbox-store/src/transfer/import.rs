//! Import of persistent sessions from another broker.

use crate::ArchivedPart;
use crate::command;
use crate::range::SessionRange;
use crate::range::retry::{refused, repeat};
use crate::reply;
use crate::schema::cursor::EVERY;
use crate::schema::entry::EntryHead;
use crate::schema::will::WillRecord;
use crate::transfer::adoption::{self, Part, WillHandling};
use base_kv_api::MutateError;
use base_types::{Chain, ClientKey, PacketId, SubscriptionFilter, SubscriptionOptions, TopicName, WallMs};
use bytes::{Bytes, BytesMut};
use bytestring::ByteString;
use inbox_api::{Entry, InboxError, InboxFuture, PendingWill, QueueLimits};
use std::borrow::Cow;
use tokio::time::Instant;

/// Session of another broker, or a part of it.
#[derive(Clone, Debug)]
pub struct ImportedSession {
    /// Client of the session.
    pub inbox: ClientKey,
    /// Random number of the import, the same for all of its sessions.
    pub source: u64,
    /// Number of the session within the import.
    pub number: u64,
    /// State of the session; `None` if an earlier part had it.
    pub state: Option<ImportedState>,
    /// Subscriptions with their options.
    pub subscriptions: Vec<(SubscriptionFilter, SubscriptionOptions)>,
    /// Subscriptions whose retained messages are not all queued yet, in their order. Each has its index in
    /// `subscriptions`, and the last topic that is queued.
    pub retained_due: Vec<(usize, Option<TopicName>)>,
    /// Queued messages in order.
    pub messages: Vec<Entry>,
}

/// State of an imported session, without its subscriptions and its queue.
#[derive(Clone, Debug)]
pub struct ImportedState {
    /// User who owns the session; empty for anonymous.
    pub owner: ByteString,
    /// Seconds that the session outlives a connection; with `u32::MAX` it never expires.
    pub expiry_secs: u32,
    /// Limits of the session's message queue. Imported messages may exceed them.
    pub limits: QueueLimits,
    /// Time at which the last connection ended. `None` means now.
    pub detached_at: Option<WallMs>,
    /// Number that is higher than that of any queued message.
    pub next_seq: u64,
    /// Number below which queued messages may have been sent to the client.
    pub sent_upto: u64,
    /// Numbers of the QoS 2 messages for which the client has sent PUBREC but not PUBCOMP, in the order of their
    /// PUBRECs. They are no longer in the queue.
    pub released: Vec<u64>,
    /// Packet ids of the client's own QoS 2 messages that it has not released by PUBREL yet.
    pub inbound: Vec<PacketId>,
    /// Whether the session comes from a backup. If it still exists, or was restored before, it gets no message again.
    pub is_restored: bool,
    /// Whether the queue in the backup is known to be empty, so that no later part has messages.
    pub has_empty_queue: bool,
    /// Pause in the expiry of a restored session.
    pub pause: Option<crate::Pause>,
    /// Will of the last connection. It is cancelled if the client connects before the will is due.
    pub will: Option<DueWill>,
    /// Treatment of `will`.
    pub will_handling: WillHandling,
}

/// Will with its due time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DueWill {
    /// Will message with its delay.
    pub will: PendingWill,
    /// Time at which the will is due. `None` if its connection is open. An import counts this connection as ended, so
    /// that the will is due after its delay.
    pub due: Option<WallMs>,
}

/// Effect of an import on a session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Added {
    /// Whether the session was created, or has gained subscriptions or messages.
    pub is_changed: bool,
    /// Number of messages that were queued.
    pub messages: u64,
}

impl SessionRange {
    pub(crate) async fn import(&self, session: ImportedSession) -> Result<Option<Added>, InboxError> {
        let ImportedSession { inbox, source, number, state, subscriptions, retained_due, messages } = session;
        let state = state.map(|state| {
            let will = state.will.map(|it| WillRecord { id: inbox.clone(), due: it.due, will: it.will });
            // Otherwise each message covers the ones before it, once it is stored.
            let covered = if state.has_empty_queue { state.next_seq.saturating_sub(EVERY) } else { 0 };
            let is_resumable = state.is_restored && self.range.may_write(adoption::RESUMABLE_FORMAT);
            Part::Inbox(Box::new(adoption::Inbox {
                id: inbox.clone(),
                owner: state.owner,
                expiry_secs: state.expiry_secs,
                limits: state.limits,
                detached_at: state.detached_at,
                next: state.next_seq,
                sent_upto: state.sent_upto,
                released: state.released,
                inbound: state.inbound,
                is_restored: state.is_restored && self.range.may_write(adoption::RESTORED_FORMAT),
                covered: is_resumable.then_some(covered),
                pause: state.pause,
                will,
                will_handling: state.will_handling,
            }))
        });
        let subscriptions = subscriptions.chunks(adoption::PART_MAX).enumerate().map(|(number, part)| {
            let own = retained_due.iter().filter(|(index, _)| index / adoption::PART_MAX == number);
            let own = own.map(|(index, after)| (index % adoption::PART_MAX, after.clone()));
            Part::Subscriptions(part.to_vec(), own.collect())
        });
        let may_name = self.range.may_write(adoption::RESUMABLE_FORMAT);
        let entries = entries(&messages).into_iter().map(|part| match part {
            Part::Entries(entries) if may_name && entries.iter().any(|(_, head, _)| !head.groups.is_empty()) => {
                Part::SharedEntries(inbox.clone(), entries)
            }
            part => part,
        });
        let parts = state.into_iter().chain(subscriptions).chain(entries);
        self.adopt(parts.filter_map(|part| self.adopt_command((source, number), &part)).collect()).await
    }

    /// Imports the will of a client without a persistent session, see [`crate::InboxStore::import_will`].
    pub(crate) async fn import_will(
        &self,
        inbox: ClientKey,
        (source, number, attach): (u64, u64, u64),
        DueWill { will, due }: DueWill,
        handling: WillHandling,
    ) -> Result<(), InboxError> {
        let part = Part::Will { attach, will: Box::new(WillRecord { id: inbox, due, will }), handling };
        self.adopt(Vec::from_iter(self.adopt_command((source, number), &part))).await.map(drop)
    }

    /// Returns the command that imports a part of the session `number` from `source`, if one is needed.
    fn adopt_command(&self, (source, number): (u64, u64), part: &Part) -> Option<Bytes> {
        if matches!(part, Part::Will { handling: WillHandling::Postpone, .. }) {
            return None;
        }
        let is_upgraded = self.range.may_write(adoption::RESUMABLE_FORMAT);
        let part = if is_upgraded { Cow::Borrowed(part) } else { part.for_older_nodes()? };
        let adopt = command::adopt(source, number, &part, self.number, self.range.may_write(command::HANDING_FORMAT));
        Some(if self.range.may_write(command::EXTENDED_FORMAT) { command::extended(&adopt) } else { adopt })
    }

    /// Sends the commands of one session, which have an effect only in their order. Returns that effect, if known.
    async fn adopt(&self, commands: Vec<Bytes>) -> Result<Option<Added>, InboxError> {
        // All parts are on their way at the same time. None may overtake one that fails, whose messages would then
        // count as imported.
        let chain = Chain::default();
        let attempts: Vec<_> =
            commands.iter().map(|command| self.range.mutate_in_chain(command.clone(), chain.clone())).collect();
        let (mut has_failed, mut sum) = (false, Some(Added::default()));
        for attempt in attempts {
            match attempt.await {
                // Imported messages must not use the disk space that is reserved for changes that remove data.
                Err(full @ MutateError::NoSpace { .. }) => return Err(refused(full)),
                Err(_) => has_failed = true,
                Ok(reply) => {
                    sum = sum.zip(reply::read_added(reply)?).map(|(sum, more)| Added {
                        is_changed: sum.is_changed || more.is_changed,
                        messages: sum.messages + more.messages,
                    });
                }
            }
        }
        if has_failed {
            // A part has no effect without the one before it, so all are repeated in their order.
            for command in commands {
                let again = || self.range.mutate(command.clone());
                reply::read_done(repeat(Instant::now() + self.deadline, true, again).await?.0)?;
            }
        }
        Ok(sum.filter(|_| !has_failed))
    }
}

impl SessionRange {
    /// Adds a part of an archived session, which may come from another range.
    pub(crate) fn adopt_archived(&self, archived: &ArchivedPart, chain: Chain) -> InboxFuture<()> {
        let ArchivedPart { lineage, incarnation, part, .. } = archived;
        let part = match part {
            Part::Entries(entries) if self.range.may_write(adoption::RESUMABLE_FORMAT) => {
                Cow::Owned(Part::ArchivedEntries(entries.clone()))
            }
            _ => Cow::Borrowed(part),
        };
        let Some(command) = self.adopt_command((*lineage, *incarnation), &part) else {
            return Box::pin(std::future::ready(Ok(())));
        };
        let reply = self.range.mutate_in_chain(command, chain);
        Box::pin(async move { reply::read_done(reply.await.map_err(refused)?) })
    }
}

/// Splits queued messages into parts of limited size.
pub(super) fn entries(messages: &[Entry]) -> Vec<Part> {
    let (mut parts, mut part, mut bytes) = (Vec::new(), Vec::new(), 0);
    for Entry { seq, message, qos, retain, subscription_identifiers, groups } in messages {
        let head = EntryHead {
            qos: *qos,
            retain: *retain,
            subscription_identifiers: subscription_identifiers.clone(),
            cost: message.cost() as u64,
            expires_at: message.expires_at,
            groups: groups.clone(),
        };
        let mut body = BytesMut::with_capacity(message.encoded_len_max());
        message.encode_to(&mut body);
        bytes += body.len();
        part.push((*seq, head, body.freeze()));
        if part.len() >= adoption::PART_MAX || bytes >= adoption::PART_BYTES {
            parts.push(Part::Entries(std::mem::take(&mut part)));
            bytes = 0;
        }
    }
    if !part.is_empty() {
        parts.push(Part::Entries(part));
    }
    parts
}
