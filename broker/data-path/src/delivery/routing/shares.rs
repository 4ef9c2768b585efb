//! Remembers which shared subscription has given each message to a clean session, so that another member of the same
//! one gets the message if this session does not (MQTT 5.0 §4.8.2).

use super::Search;
use crate::delivery::node::Node;
use crate::records::counters;
use base_types::{Message, QoS, SharedFilter, TenantId};
use mqtt_session::Unfinished;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};

type Group = Arc<(TenantId, SharedFilter)>;

/// Messages of shared subscriptions that a clean session may still hold. They are recognized by their address, so each
/// copy for the session needs an allocation of its own.
#[derive(Default)]
pub(crate) struct Shares(VecDeque<(Weak<Message>, Group)>);

impl Shares {
    /// Records a message, and forgets those that nobody holds any more.
    pub(crate) fn add(&mut self, message: &Arc<Message>, group: Group) {
        while self.0.front().is_some_and(|(held, _)| held.strong_count() == 0) {
            self.0.pop_front();
        }
        // The client may never acknowledge the first message.
        if self.0.len() == self.0.capacity() {
            self.0.retain(|(held, _)| held.strong_count() > 0);
            self.0.reserve(self.0.len());
        }
        self.0.push_back((Arc::downgrade(message), group));
    }

    /// Gives messages to other members of their shared subscriptions. Returns how many found one. `generation` is that
    /// of the session.
    pub(crate) fn pass_on<'a>(
        &self,
        node: &Arc<Node>,
        generation: u32,
        messages: impl Iterator<Item = &'a Arc<Message>>,
    ) -> usize {
        let groups: BTreeMap<_, _> = self.0.iter().map(|(held, group)| (held.as_ptr(), group)).collect();
        let (now, mut passed) = (node.clock.wall(), 0);
        for message in messages.filter(|message| !message.is_expired(now)) {
            if let Some(group) = groups.get(&Arc::as_ptr(message)) {
                passed +=
                    usize::from(node.deliver_to_group(&group.0, generation, &group.1, message, Search::default()));
            }
        }
        passed
    }

    /// Passes on the undelivered messages of an ended session. Call it after its subscriptions are removed.
    pub(crate) fn leave(&self, node: &Arc<Node>, generation: u32, left: &Unfinished) {
        // These were sent to the client once, so they don't count as lost if no other member gets them.
        self.pass_on(node, generation, left.unacknowledged.iter());
        let waiting = left.waiting.iter().filter(|it| it.qos > QoS::AtMostOnce).map(|it| &it.message);
        let lost = left.waiting.len() - self.pass_on(node, generation, waiting);
        if lost > 0 {
            node.metrics.node().dropped.add(counters::SESSION_ENDED, lost as u64);
        }
    }
}
