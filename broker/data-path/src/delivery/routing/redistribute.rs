//! Gives undelivered messages of a shared subscription to other members of the group when a persistent session ends
//! (MQTT 5.0 §4.8.2).
//!
//! A queue entry records the shared subscriptions that chose its session, unless it was imported or dates from release
//! 0.3.0. Without a record, a message counts as one of a shared subscription if its topic matches the filter of that
//! subscription, and no normal subscription of the session.

use crate::delivery::node::Node;
use crate::delivery::routing::Picked;
use crate::delivery::routing::denials::{Denials, with_denial};
use crate::delivery::routing::groups::Sent;
use crate::records::counters;
use base_types::{ClientKey, Message, QoS, SharedFilter, SubscriptionFilter, TenantId, TopicFilter, TopicName};
use bytestring::ByteString;
use inbox_api::{Entry, Groups, InboxError, InboxFuture, InboxReceiver, Insert, InsertOutcome, Origin, copy_number};
use std::collections::HashSet;
use std::sync::Arc;

/// Maximum number of further attempts to give a message to another member of a shared subscription, if the session of
/// the chosen member no longer exists.
pub(super) const TRIES: usize = 8;

/// Topic filters of a session.
#[derive(Debug)]
pub(crate) struct Filters {
    shared: Vec<SharedFilter>,
    own: Vec<TopicFilter>,
}

impl Filters {
    /// Separates the shared topic filters of a session from the others.
    pub(crate) fn new(subscriptions: impl Iterator<Item = SubscriptionFilter>) -> Self {
        let (mut shared, mut own) = (Vec::new(), Vec::new());
        for subscription in subscriptions.filter(|subscription| subscription.stream().is_none()) {
            match subscription {
                SubscriptionFilter::Shared(filter) => shared.push(filter),
                SubscriptionFilter::Normal(filter) => own.push(filter),
            }
        }
        Self { shared, own }
    }

    /// Parses the topic filters of a connected client.
    pub(crate) fn parse(subscriptions: &HashSet<Box<str>, foldhash::fast::RandomState>) -> Self {
        let parse = |text: &str| SubscriptionFilter::parse(&ByteString::from(text)).ok();
        Self::new(subscriptions.iter().filter_map(|text| parse(text)))
    }

    pub(crate) fn has_shared(&self) -> bool {
        !self.shared.is_empty()
    }

    /// Returns the group to which a message on this topic belongs, if it came from a shared subscription.
    fn group_of(&self, topic: &TopicName) -> Option<&SharedFilter> {
        let shared = self.shared.iter().find(|shared| shared.filter.matches(topic))?;
        (!self.own.iter().any(|filter| filter.matches(topic))).then_some(shared)
    }

    /// Returns the shared subscriptions to which a queued message belongs.
    fn groups_of(&self, entry: &Entry) -> Groups {
        match entry.groups.is_empty() {
            true => self.group_of(&entry.message.topic).map(Groups::of).unwrap_or_default(),
            false => entry.groups.clone(),
        }
    }
}

/// Calls `give` for each shared subscription of a queued message, with the number of its copy for [`Origin::Left`].
/// `give` returns whether there was a member. Returns how many copies are lost, or 1 if the message is not shared.
fn for_each_group(
    node: &Node,
    tenant: &TenantId,
    filters: &Filters,
    entry: &Entry,
    sent_upto: u64,
    mut give: impl FnMut(Arc<SharedFilter>, u64) -> bool,
) -> u64 {
    let groups = filters.groups_of(entry);
    let count = groups.ids().len();
    let mut lost = count.max(1) as u64;
    // A message with QoS 2 that may have been sent must not go to another client [MQTT-4.8.2-5].
    if (entry.qos == QoS::ExactlyOnce && entry.seq < sent_upto) || entry.message.is_expired(node.clock.wall()) {
        return lost;
    }
    // A single shared subscription takes the message itself, which is copy 0.
    for (copy, id) in (u16::from(count > 1)..=u16::MAX).zip(groups.ids()) {
        if let Some(group) = node.find_group(tenant, *id, &entry.message) {
            lost -= u64::from(give(group, copy_number(entry.seq, copy)));
        }
    }
    lost
}

/// Queued message on its way from a session that lives on to other members of its shared subscriptions. It must stay
/// in its queue until [`Self::is_done`], because the other queues may be in other ranges.
#[must_use]
pub(crate) struct Passing {
    pub(crate) seq: u64,
    under_way: Vec<(SharedCopy, InboxFuture<Vec<InsertOutcome>>)>,
    failed: Vec<SharedCopy>,
}

/// Copy of a message for one shared subscription.
struct SharedCopy {
    group: Arc<SharedFilter>,
    message: Arc<Message>,
}

impl Passing {
    fn of(entry: &Entry) -> Self {
        Self { seq: entry.seq, under_way: Vec::new(), failed: Vec::new() }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.under_way.is_empty() && self.failed.is_empty()
    }

    /// Waits for the inserts into the queues of the other members.
    pub(crate) async fn settle(&mut self) -> Result<(), InboxError> {
        let mut result = Ok(());
        for (copy, inserted) in std::mem::take(&mut self.under_way) {
            if let Err(error) = inserted.await {
                self.failed.push(copy);
                result = Err(error);
            }
        }
        result
    }

    /// Chooses members again for the copies whose inserts have failed. Returns how many found none.
    pub(crate) fn repeat(&mut self, node: &Arc<Node>, tenant: &TenantId) -> u64 {
        let mut lost = 0;
        for copy in std::mem::take(&mut self.failed) {
            let picked = node.pick_member(tenant, &copy.group, &copy.message, &[]);
            lost += u64::from(!self.send(node, tenant, picked, copy));
        }
        lost
    }

    /// Sends a copy to the chosen member. Returns whether there was one.
    fn send(&mut self, node: &Arc<Node>, tenant: &TenantId, picked: Option<Picked>, copy: SharedCopy) -> bool {
        match node.send_to_member(picked, tenant, &copy.group, &copy.message, &[]) {
            Sent::ToNobody => false,
            Sent::Directly => true,
            Sent::ToQueue(inserted) => {
                self.under_way.push((copy, inserted));
                true
            }
        }
    }
}

/// Sends an unsent message that a client will not get to other members of its shared subscriptions. Also returns how
/// many messages count as dropped.
pub(crate) fn pass_on(node: &Arc<Node>, tenant: &TenantId, filters: &Filters, entry: &Entry) -> (Passing, u64) {
    let mut passing = Passing::of(entry);
    let lost = for_each_group(node, tenant, filters, entry, 0, |group, _| {
        let picked = node.pick_member(tenant, &group, &entry.message, &[]);
        passing.send(node, tenant, picked, SharedCopy { group, message: Arc::clone(&entry.message) })
    });
    (passing, lost)
}

/// Like [`pass_on`], for a queued message that the client of a persistent session may not receive. Messages below the
/// number `sent_upto` may have been sent before.
pub(crate) fn pass_on_denied(
    node: &Arc<Node>,
    id: &ClientKey,
    incarnation: u64,
    filters: &Filters,
    entry: &Entry,
    sent_upto: u64,
) -> (Passing, u64) {
    let (tenant, message, mut passing) = (&id.tenant, &entry.message, Passing::of(entry));
    let lost = for_each_group(node, tenant, filters, entry, sent_upto, |group, _| {
        // Routing leaves out a member whose rules it knows, for as long as they deny the message.
        if !node.may_receive(tenant, &id.client, incarnation, &message.topic) {
            let picked = node.pick_member(tenant, &group, message, &[]);
            return passing.send(node, tenant, picked, SharedCopy { group, message: Arc::clone(message) });
        }
        let Some(message) = with_denial(message, &id.client, incarnation) else { return false };
        let picked = node.pick_except(tenant, &group, &message, &[], &Denials::of(&message));
        passing.send(node, tenant, picked, SharedCopy { group, message: Arc::new(message) })
    });
    (passing, lost)
}

/// Ended persistent session, which may have left messages of shared subscriptions.
#[derive(Debug)]
pub(crate) struct Member {
    inbox: ClientKey,
    incarnation: u64,
    filters: Filters,
}

/// Outcome of giving one queued message to another member of a shared subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    PassedOn,
    Lost,
    /// The session of the chosen member no longer exists, so another one must be chosen.
    MemberGone,
}

impl Member {
    pub(crate) fn new(inbox: ClientKey, incarnation: u64, filters: Filters) -> Self {
        Self { inbox, incarnation, filters }
    }

    /// Gives the queued messages of the ended session to other members of its shared subscriptions. Call it after the
    /// subscription routes of the session are removed. It may be called again after an error, because each message
    /// leaves its old queue in the same command that queues it elsewhere.
    pub(crate) async fn pass_on(&self, node: &Arc<Node>) -> Result<(), InboxError> {
        let (mut from, mut lost) = (0, 0);
        let result = loop {
            let left = match node.inbox.left_behind(&self.inbox, self.incarnation, from).await {
                Ok(left) => left,
                Err(error) => break Err(error),
            };
            let Some(last) = left.entries.last() else { break Ok(()) };
            from = last.seq + 1;
            match self.pass_on_page(node, left.entries, left.sent_upto).await {
                Ok(count) => lost += count,
                Err(error) => break Err(error),
            }
        };
        if lost > 0 {
            node.metrics.node().dropped.add(counters::SESSION_ENDED, lost);
        }
        result
    }

    /// Gives one page of queued messages to other members of a shared subscription, in order. Returns how many were
    /// lost.
    async fn pass_on_page(&self, node: &Arc<Node>, entries: Vec<Entry>, sent_upto: u64) -> Result<u64, InboxError> {
        let mut lost = 0;
        let mut under_way = Vec::with_capacity(entries.len());
        for entry in &entries {
            lost += for_each_group(node, &self.inbox.tenant, &self.filters, entry, sent_upto, |group, seq| {
                let is_kept = entry.qos > QoS::AtMostOnce;
                if is_kept {
                    under_way.push((self.give(node, &group, entry, seq), group, entry, seq));
                }
                is_kept
            });
        }
        for (given, group, entry, seq) in under_way {
            let mut outcome = given.await?;
            for _ in 0..TRIES {
                if outcome != Outcome::MemberGone {
                    break;
                }
                outcome = self.give(node, &group, entry, seq).await?;
            }
            lost += u64::from(outcome != Outcome::PassedOn);
        }
        Ok(lost)
    }

    /// Gives a queued message to another member of a shared subscription. The command that removes the message from its
    /// old queue is sent before this function returns. The returned future waits for the result of that command.
    fn give(
        &self,
        node: &Arc<Node>,
        group: &SharedFilter,
        entry: &Entry,
        seq: u64,
    ) -> impl Future<Output = Result<Outcome, InboxError>> + use<> {
        let (node, tenant, message) = (Arc::clone(node), self.inbox.tenant.clone(), Arc::clone(&entry.message));
        let (receivers, live): (Vec<InboxReceiver>, _) = match node.pick_member(&tenant, group, &message, &[]) {
            Some(Picked::Inbox(member)) => {
                (node.inbox_receiver(&tenant, group, member, &message).into_iter().collect(), None)
            }
            Some(picked @ (Picked::Live(_) | Picked::Node(_))) => (Vec::new(), Some((picked, group.clone()))),
            None => (Vec::new(), None),
        };
        let is_taken = live.is_some() || !receivers.is_empty();
        let origin = Origin::Left { inbox: self.inbox.clone(), incarnation: self.incarnation, seq };
        let insert = Insert { tenant: tenant.clone(), message: Arc::clone(&message), receivers, origin, chain: None };
        let inserted = is_taken.then(|| node.inbox.insert(insert));
        async move {
            let Some(inserted) = inserted else { return Ok(Outcome::Lost) };
            let outcomes = inserted.await?;
            if outcomes.contains(&InsertOutcome::NoInbox) {
                return Ok(Outcome::MemberGone);
            }
            let is_first = !outcomes.contains(&InsertOutcome::Repeated);
            if let Some((picked, group)) = live.filter(|_| is_first) {
                // The queue of the ended session no longer has the message, so no client gets it twice.
                return Ok(if node.deliver_to_member(Some(picked), &tenant, &group, &message, &[]) {
                    Outcome::PassedOn
                } else {
                    Outcome::Lost
                });
            }
            Ok(Outcome::PassedOn)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_came_over_the_group_unless_the_session_subscribed_to_it_alone() {
        let filters = |texts: &[&str]| Filters::parse(&texts.iter().map(|text| Box::from(*text)).collect());
        let topic = |text: &'static str| TopicName::new(text).unwrap();
        assert_eq!(filters(&["jobs/#"]).group_of(&topic("jobs/1")), None);
        let filters = filters(&["$share/g/jobs/#", "jobs/urgent"]);
        assert_eq!(filters.group_of(&topic("jobs/1")).map(|group| &*group.group), Some("g"));
        assert_eq!(filters.group_of(&topic("jobs/urgent")), None);
        assert_eq!(filters.group_of(&topic("other")), None);
    }
}
