//! Keeps the messages of shared subscriptions whose chosen member has ended, or has lost the subscription.
//!
//! Such *returned* messages are stored like the queue of an ended session, under a new session number. The broker
//! passes them on in the same way, so another member gets each of them once, whatever fails in between.
//!
//! Each shared subscription has its own queues, so that one with an unreachable member delays no other. A queue is
//! reported to the broker only when its earlier ones and those of the client's earlier sessions are gone, which keeps
//! the messages in order. Once it may be reported, it must not grow, because the broker deletes it when it is done.

use super::{EndedInbox, State, Timer};
use crate::command::client_tag;
use crate::schema::ended::{self, RemainingQueue, Returned};
use crate::schema::entry::{self, EntryBody, EntryHead};
use base_kv_api::{ApplyCx, KvError, KvSpace};
use base_types::{ClientKey, QoS, WallMs};
use inbox_api::{GroupId, RANGES};
use std::sync::Arc;

impl State {
    /// Stores a message for other members of the shared subscriptions in `head`. The session `by` was chosen for it.
    pub(super) fn keep_returned(
        &mut self,
        cx: &ApplyCx,
        (id, by): (&Arc<ClientKey>, u64),
        head: &EntryHead,
        body: &EntryBody,
        space: &mut dyn KvSpace,
    ) -> Result<(), KvError> {
        for &group in head.groups.ids() {
            let key = self.extend_returned(cx, (id, by), group, space);
            body.shared().map(|body| self.ledger.refer(body, space)).transpose()?;
            // An ended session passes on no entry with QoS 0, but the next member may have subscribed with a higher
            // one.
            let head = EntryHead { qos: QoS::AtLeastOnce, groups: group.into(), ..head.clone() };
            self.scratch.clear();
            entry::encode(&head, body, &mut self.scratch);
            space.put_new(&key, &self.scratch);
        }
        Ok(())
    }

    /// Makes room for a returned message of one shared subscription, and returns the key for it.
    fn extend_returned(
        &mut self,
        cx: &ApplyCx,
        (id, by): (&Arc<ClientKey>, u64),
        group: GroupId,
        space: &mut dyn KvSpace,
    ) -> [u8; 17] {
        // A queue behind an earlier returned one has never been reported. That is not so behind the queue of a session,
        // which can end later.
        let growing = {
            let returned = |number| Some((number, self.left(number)?.returned?));
            let mut queues = self.queues_left_by(id, Some(group)).rev().filter_map(returned);
            queues.next().filter(|(_, newest)| newest.by == by && queues.next().is_some())
        };
        let (number, last) = match growing {
            Some((number, Returned { last, .. })) => (number, last + 1),
            None => {
                let range = client_tag(id.client.as_str()) as usize % RANGES;
                (self.allot(cx, Some(range as u8), space).incarnation, 1)
            }
        };
        let left = Some(RemainingQueue { first: 1, sent_upto: 0, returned: Some(Returned { by, group, last }) });
        space.put(&ended::key(number), &ended::encode(id, 0, left));
        match self.ended.get_mut(&number) {
            Some(ended) => ended.left = left,
            None => self.add_ended(number, Arc::clone(id), 0, left),
        }
        entry::key(number, last)
    }

    /// Returns whether this is a queue of returned messages behind an earlier queue.
    pub(crate) fn is_waiting(&self, number: u64) -> bool {
        let Some(EndedInbox { id, left: Some(left), .. }) = self.ended.get(&number) else { return false };
        let has_earlier = |group| self.queues_left_by(id, group).next().is_some_and(|first| first < number);
        left.returned.is_some() && (has_earlier(None) || has_earlier(left.group()))
    }

    /// Returns the queues that a client has returned to a shared subscription, or else those of its ended sessions.
    fn queues_left_by(&self, id: &Arc<ClientKey>, group: Option<GroupId>) -> impl DoubleEndedIterator<Item = u64> {
        self.left_queues.range((Arc::clone(id), group, 0)..=(Arc::clone(id), group, u64::MAX)).map(|it| it.2)
    }

    /// Returns the queues that may wait for one of [`Self::queues_left_by`].
    fn queues_behind(&self, id: &Arc<ClientKey>, group: Option<GroupId>) -> impl Iterator<Item = u64> {
        let (first, last) = (group.unwrap_or(GroupId(0)), group.unwrap_or(GroupId(u64::MAX)));
        self.left_queues.range((Arc::clone(id), Some(first), 0)..=(Arc::clone(id), Some(last), u64::MAX)).map(|it| it.2)
    }

    pub(super) fn add_ended(
        &mut self,
        number: u64,
        id: Arc<ClientKey>,
        subscriptions: u64,
        left: Option<RemainingQueue>,
    ) {
        self.left_queues.extend(left.map(|left| (Arc::clone(&id), left.group(), number)));
        self.ended.insert(number, EndedInbox { id, subscriptions, left, tell_at: WallMs(0) });
        self.set_timer(WallMs(0), Timer::Ended(number));
    }

    /// Removes an ended session from the state, and makes the queues that have waited for it due.
    pub(super) fn remove_ended(&mut self, number: u64) -> Option<EndedInbox> {
        let ended = self.ended.remove(&number)?;
        self.timers.remove(&(ended.tell_at, Timer::Ended(number)));
        if let Some(group) = ended.left.map(RemainingQueue::group) {
            let mut waiting: Vec<_> = self.queues_behind(&ended.id, group).filter(|it| self.is_waiting(*it)).collect();
            self.left_queues.remove(&(Arc::clone(&ended.id), group, number));
            waiting.retain(|it| !self.is_waiting(*it));
            for next in waiting {
                self.told_ended(next, WallMs(0));
                self.woken = true;
            }
        }
        Some(ended)
    }
}
