//! Decides which queued messages of a persistent session go to other members of its shared subscriptions: when the
//! session ends (MQTT 5.0 §4.8.2), or its client may not receive them.
//!
//! A queue entry records the shared subscriptions that chose its session, see [`Entry::groups`]. Without a record, a
//! message counts as one of a shared subscription if its topic matches the filter of that subscription, and no normal
//! subscription of the session.

use crate::delivery::node::Node;
use crate::delivery::routing::denials::{Denials, with_denial};
use crate::delivery::routing::handover::{Candidates, Doubt, Handover, Passing};
use crate::records::counters;
use base_types::{ClientKey, Message, QoS, SharedFilter, SubscriptionFilter, TopicFilter, TopicName};
use bytestring::ByteString;
use inbox_api::{Entry, Giver, GroupId, Groups, InboxError, Origin, copy_number};
use std::collections::HashSet;
use std::sync::Arc;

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
    pub(crate) fn group_of(&self, topic: &TopicName) -> Option<&SharedFilter> {
        let shared = self.shared.iter().find(|shared| shared.filter.matches(topic))?;
        (!self.own.iter().any(|filter| filter.matches(topic))).then_some(shared)
    }

    /// Returns the shared subscriptions to which a queued message belongs.
    fn groups_of(&self, entry: &Entry) -> Groups {
        match entry.groups.is_recorded() {
            true => entry.groups.clone(),
            false => self.group_of(&entry.message.topic).map(Groups::of).unwrap_or_default(),
        }
    }
}

/// Persistent session that gives queued messages to other members of its shared subscriptions.
#[derive(Debug)]
pub(crate) struct Member {
    inbox: ClientKey,
    giver: Giver,
    /// Number of the session for which the messages were meant. Only for returned ones, it is not that of the giver.
    session: u64,
    filters: Filters,
}

impl Member {
    pub(crate) fn new(inbox: ClientKey, giver: Giver, filters: Filters) -> Self {
        Self { inbox, giver, session: giver.incarnation(), filters }
    }

    /// Begins to pass on a queued message. Messages below the number `sent_upto` may have been sent to the client. Also
    /// returns how many messages count as dropped already.
    pub(crate) fn pass_on(&self, node: &Node, entry: &Entry, sent_upto: u64) -> (Passing, u64) {
        self.offer(node, entry, sent_upto, &entry.message, Candidates::All)
    }

    /// Like [`Self::pass_on`], for a message whose subscription is denied.
    pub(crate) fn pass_on_withdrawn(&self, node: &Node, entry: &Entry, sent_upto: u64) -> (Passing, u64) {
        // While a node runs release 0.3.0, such members keep their routes, and would choose themselves or each other.
        match node.dist.leads_to(&entry.message.topic, &self.inbox, self.giver.incarnation()) {
            true => self.pass_on_denied(node, entry, sent_upto),
            false => self.pass_on(node, entry, sent_upto),
        }
    }

    /// Like [`Self::pass_on`], for a message that the connected client may not receive. Records the denial.
    pub(crate) fn pass_on_denied(&self, node: &Node, entry: &Entry, sent_upto: u64) -> (Passing, u64) {
        let (ClientKey { tenant, client }, incarnation) = (&self.inbox, self.giver.incarnation());
        let copies = self.filters.groups_of(entry).ids().len() as u64;
        let Some(message) = (copies > 0).then(|| with_denial(&entry.message, client, incarnation)).flatten() else {
            return (Passing::new(entry.seq), copies.max(1));
        };
        // Routing leaves out a member whose rules it knows, so the rules have just changed, and may allow an earlier
        // member again. If that happens twice, the nodes have different rules, and the message would circle.
        let has_new_rules = !node.may_receive(tenant, client, incarnation, &message.topic)
            && !Denials::of(&entry.message).contains(client, incarnation);
        let candidates = if has_new_rules { Candidates::All } else { Candidates::NotDenied };
        self.offer(node, entry, sent_upto, &Arc::new(message), candidates)
    }

    /// Begins to give `message` to each shared subscription of an entry. An entry without any counts as dropped.
    fn offer(
        &self,
        node: &Node,
        entry: &Entry,
        sent_upto: u64,
        message: &Arc<Message>,
        candidates: Candidates,
    ) -> (Passing, u64) {
        let groups = self.filters.groups_of(entry);
        let count = groups.ids().len();
        let (mut passing, mut lost) = (Passing::new(entry.seq), count.max(1) as u64);
        let (has_ended, may_be_sent) = (matches!(self.giver, Giver::Ended(_)), entry.may_be_sent(sent_upto));
        // If the member has subscribed with QoS 0, the next one may still get the message with its own QoS.
        let qos = if has_ended && entry.qos == QoS::AtMostOnce { message.qos } else { entry.qos };
        let candidates = match qos {
            _ if message.is_expired(node.clock.wall()) => return (passing, lost),
            QoS::AtMostOnce if has_ended => return (passing, lost),
            // A message with QoS 2 that may have been sent must not go to another client [MQTT-4.8.2-5]. But the last
            // connection of an ended session may have stored a receiver in another range instead of sending it.
            QoS::ExactlyOnce if may_be_sent && has_ended && node.inbox.is_spread() => Candidates::Nobody,
            QoS::ExactlyOnce if may_be_sent => return (passing, lost),
            _ => candidates,
        };
        // A single shared subscription takes the message itself, which is copy 0.
        for (copy, &group) in (u16::from(count > 1)..u16::MAX).zip(groups.ids()) {
            let (inbox, seq) = (self.inbox.clone(), copy_number(entry.seq, copy));
            let (giver, origin) = ((inbox.clone(), self.session), Origin::Left { inbox, giver: self.giver, seq });
            let (message, doubt) = (Arc::clone(message), Doubt::default());
            let handover = Handover { giver, origin, group, message, candidates, doubt, unwilling: Default::default() };
            lost -= u64::from(passing.begin(node, handover));
        }
        (passing, lost)
    }

    /// Passes on the queue of an ended session, or of returned messages. Call it after the subscription routes of the
    /// session are removed. It may be called again after an error, because the store gives each message away only once.
    pub(crate) async fn pass_on_left(mut self, node: &Arc<Node>) -> Result<(), InboxError> {
        let (mut from, mut lost, mut result) = (0, 0, Ok(()));
        // Shared subscriptions whose later messages must not overtake a failed one. The others go on.
        let mut stuck: Vec<GroupId> = Vec::new();
        loop {
            let mut left = node.inbox.left_behind(&self.inbox, self.giver.incarnation(), from).await?;
            let Some(last) = left.entries.last() else { break };
            from = last.seq + 1;
            self.session = left.returned_by.unwrap_or(self.session);
            left.entries.retain(|entry| !self.filters.groups_of(entry).ids().iter().any(|id| stuck.contains(id)));
            let (passings, remaining): (Vec<_>, Vec<u64>) =
                left.entries.iter().map(|entry| self.pass_on(node, entry, left.sent_upto)).unzip();
            let settled = Passing::settle_all(node, passings).await;
            for id in settled.failed.iter().flat_map(Passing::failed_groups) {
                stuck.extend((!stuck.contains(&id)).then_some(id));
            }
            lost += settled.lost + remaining.iter().sum::<u64>();
            result = result.and(settled.result);
            // Without members, nothing above waits, and a long queue would keep this thread from Raft's tasks.
            tokio::task::yield_now().await;
        }
        // After an error, the next call finds the lost messages again.
        if result.is_ok() && lost > 0 {
            let is_withdrawn =
                self.session != self.giver.incarnation() && node.inbox.may_live(&self.inbox, self.session);
            let cause = if is_withdrawn { counters::NOT_AUTHORIZED } else { counters::SESSION_ENDED };
            node.metrics.node().dropped.add(cause, lost);
        }
        result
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

    #[test]
    fn the_group_of_a_message_is_guessed_only_without_a_record() {
        let filters = Filters::parse(&std::iter::once(Box::from("$share/g/t")).collect());
        let message = Arc::new(Message {
            topic: TopicName::new("t").unwrap(),
            payload: "job".into(),
            qos: QoS::ExactlyOnce,
            retain: false,
            properties: bytes::Bytes::new(),
            expires_at: None,
            publisher: None,
        });
        for (groups, count) in [(Groups::NONE, 0), (Groups::default(), 1)] {
            let (message, qos, subscription_identifiers) = (Arc::clone(&message), QoS::ExactlyOnce, Vec::new());
            let entry = Entry { seq: 1, message, qos, retain: false, subscription_identifiers, groups };
            assert_eq!(filters.groups_of(&entry).ids().len(), count);
        }
    }
}
