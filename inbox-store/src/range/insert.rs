//! Proposes the commands that queue a message for persistent sessions.

use super::SessionRange;
use super::pacer::Proposal;
use super::retry::refused;
use crate::command::{self, InsertContext, KnownSource, Source, Span};
use crate::reply::{self, Assigned, Numbered};
use base_types::{Chain, Message, PacketId, QoS, TenantId, WallMs};
use bytes::Bytes;
use inbox_api::{
    Giver, InboxError, InboxFuture, InboxReceiver, Insert, InsertOutcome, Origin, QueueLimits, SessionVersion, Surplus,
};
use std::sync::atomic::Ordering;

/// Number of receivers in one command if a message has very many, so that no command occupies the replicas for long.
pub(crate) const USUAL_RECEIVERS: usize = if cfg!(test) { 1000 } else { 16 * 1024 };
/// Maximum number of receivers in one command. Each command contains the message, so a large message has fewer
/// commands.
const RECEIVERS_MAX: usize = 64 * 1024;
/// Maximum size of the receivers in one command. The broker allows 2 MiB for a command besides the message.
const RECEIVERS_BYTES: usize = (2 << 20) - 4096;

impl SessionRange {
    /// Queues a message, with several commands if there are very many receivers. The commands are not repeated after an
    /// error, because a later message of the same publisher might overtake them.
    pub(crate) fn insert(&self, insert: Insert) -> InboxFuture<Vec<InsertOutcome>> {
        let counts = self.range.may_write(command::SPAN_FORMAT);
        let usual = (insert.message.cost() / 64).clamp(USUAL_RECEIVERS, RECEIVERS_MAX);
        let receivers_max = match &insert.origin {
            Origin::None if insert.receivers.is_empty() => return Box::pin(std::future::ready(Ok(Vec::new()))),
            // A crash between two commands would lose the message for the later receivers.
            Origin::Inbound { .. } if !counts => RECEIVERS_MAX,
            Origin::None | Origin::Inbound { .. } => usual,
            Origin::Will { .. } if self.range.may_write(command::WILL_PARTS_FORMAT) => usual,
            // The first command deletes the will or the old queue entry. If the others failed, nothing would repeat
            // them.
            Origin::Will { .. } | Origin::Left { .. } => usize::MAX,
        };
        let context = self.context_of(&insert);
        self.in_parts(insert, receivers_max, |insert, part, span| {
            // Without the span, the first command stores the packet id. With this id, the others would look like
            // repetitions.
            let origin = if counts || span.after == 0 { &insert.origin } else { &Origin::None };
            command::insert(insert, part, origin, counts.then_some(span), context)
        })
    }

    /// Queues a message that comes from a session in another range. `origin` of the insert is ignored.
    pub(crate) fn insert_from(&self, insert: Insert, source: Source) -> InboxFuture<Vec<InsertOutcome>> {
        let usual = (insert.message.cost() / 64).clamp(USUAL_RECEIVERS, RECEIVERS_MAX);
        let context = self.context_of(&insert);
        self.in_parts(insert, usual, |insert, part, span| command::insert_from(insert, part, &source, span, context))
    }

    fn context_of(&self, insert: &Insert) -> InsertContext {
        InsertContext { limits: self.limits_of(&insert.tenant), recovered_at: self.recovery_for(&insert.message) }
    }

    /// Returns the time of the last recovery, if the command for a message needs it and all nodes can read it.
    fn recovery_for(&self, message: &Message) -> Option<WallMs> {
        let has_time = message.qos == QoS::ExactlyOnce && self.range.may_write(command::FREEING_FORMAT);
        has_time.then(|| self.last_recovery()).flatten()
    }

    /// Returns the current queue limits of a tenant, or `None` while some node can't read commands that carry them.
    pub(crate) fn limits_of(&self, tenant: &TenantId) -> Option<QueueLimits> {
        let limits = self.limits.read().as_ref()?.of(tenant);
        self.range.may_write(command::LIMITS_FORMAT).then_some(limits)
    }

    /// Sends one command for each part of the receivers that `command` encodes.
    fn in_parts(
        &self,
        mut insert: Insert,
        receivers_max: usize,
        command: impl Fn(&Insert, &[InboxReceiver], Span) -> Bytes,
    ) -> InboxFuture<Vec<InsertOutcome>> {
        let mut span = Span::default();
        let count = insert.receivers.len();
        // A failure in one of several ranges concerns only the sessions there.
        let chain = insert.chain.take().map(|chain| match self.number {
            Some(number) => chain.part(number.into()),
            None => chain,
        });
        if receivers_max == usize::MAX || fitting(&insert.receivers, receivers_max) >= count {
            return self.propose(&insert, command(&insert, &insert.receivers, span), count, chain);
        }
        insert.receivers.sort_unstable_by_key(|receiver| receiver.incarnation);
        let mut rest = &insert.receivers[..];
        let mut answers = Vec::new();
        while !rest.is_empty() {
            let part;
            (part, rest) = rest.split_at(fitting(rest, receivers_max));
            span.upto = part.last().filter(|_| !rest.is_empty()).map(|last| last.incarnation);
            answers.push(self.propose(&insert, command(&insert, part, span), part.len(), chain.clone()));
            span.after = span.upto.unwrap_or(0);
        }
        Box::pin(async move {
            let mut outcomes = Vec::with_capacity(count);
            for answer in answers {
                outcomes.extend(answer.await?);
            }
            Ok(outcomes)
        })
    }

    fn propose(
        &self,
        insert: &Insert,
        command: Bytes,
        receivers: usize,
        chain: Option<Chain>,
    ) -> InboxFuture<Vec<InsertOutcome>> {
        let command = match self.attempt.load(Ordering::Relaxed) {
            0 => command,
            attempt => command::insert_during(attempt, &command),
        };
        let reply = self.pacer.propose(&insert.tenant, &insert.message, Proposal { command, chain, receivers });
        Box::pin(async move { reply::read_outcomes(reply.await.map_err(refused)?, receivers) })
    }

    /// Sends a command that is not repeated after an error.
    fn send<T: 'static>(
        &self,
        command: Bytes,
        read: impl FnOnce(Bytes) -> Result<T, InboxError> + Send + 'static,
    ) -> InboxFuture<T> {
        let reply = self.range.mutate(command);
        Box::pin(async move { read(reply.await.map_err(refused)?) })
    }

    /// Stores the packet id of a QoS 2 message with receivers in several ranges, and the `members` that shared
    /// subscriptions have chosen for it. Returns the number of the message, or `None` if all receivers have the message
    /// already.
    pub(crate) fn number(
        &self,
        version: SessionVersion,
        packet_id: PacketId,
        message: &Message,
        members: &[InboxReceiver],
    ) -> InboxFuture<Option<Numbered>> {
        self.send(
            command::number(version, packet_id, message, members, self.recovery_for(message)),
            reply::read_numbered,
        )
    }

    pub(crate) fn records_groups(&self) -> bool {
        self.range.may_write(command::GROUPS_FORMAT)
    }

    /// Stores the `members` that shared subscriptions have chosen for a will, unless an earlier attempt has. Returns
    /// `None` if the will is published or cancelled already.
    pub(crate) fn choose_for_will(
        &self,
        version: SessionVersion,
        members: &[InboxReceiver],
    ) -> InboxFuture<Option<Numbered>> {
        self.send(command::choose_for_will(version, members), reply::read_numbered)
    }

    /// Stores who gets a message that a session gives away. An earlier choice stays, unless the session with the number
    /// `gone` was chosen.
    pub(crate) fn assign(
        &self,
        giver: Giver,
        seq: u64,
        receiver: Option<&InboxReceiver>,
        gone: u64,
    ) -> InboxFuture<Assigned> {
        let is_upgraded = self.range.may_write(command::GIVING_FORMAT);
        self.send(command::assign(giver, seq, receiver, gone, is_upgraded), reply::read_assigned)
    }

    pub(crate) async fn trim(&self, version: SessionVersion, messages: &[(u64, Surplus)]) -> Result<(), InboxError> {
        if messages.is_empty() || !self.records_groups() {
            return Ok(());
        }
        reply::read_done(self.change(command::trim(version, messages)).await?)
    }

    /// Forgets messages from sessions in other ranges that have ended.
    pub(crate) fn forget(&self, sources: &[KnownSource]) -> InboxFuture<()> {
        self.send(command::forget(sources), reply::read_done)
    }
}

/// Returns how many of the receivers fit into one command.
pub(crate) fn fitting(receivers: &[InboxReceiver], max: usize) -> usize {
    let mut bytes = 0;
    let fits = |receiver: &&InboxReceiver| {
        bytes += 16 + 5 * receiver.subscription_identifiers.len();
        if !receiver.groups.is_empty() {
            bytes += 9 * receiver.groups.ids().len() + 3 + receiver.client.as_str().len();
        }
        bytes <= RECEIVERS_BYTES
    };
    receivers.iter().take(max).take_while(fits).count().max(1)
}
