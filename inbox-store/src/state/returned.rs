//! Keeps the messages of shared subscriptions whose chosen member has ended, or has lost the subscription.
//!
//! Such *returned* messages are stored like the queue of an ended session, under a new session number. The broker
//! passes them on in the same way, so another member gets each of them once, whatever fails in between.
//!
//! A queue of returned messages is reported to the broker only when the client's earlier queues are gone, which keeps
//! the messages in order. Once it may be reported, it must not grow, because the broker deletes it when it is done.

use super::{EndedInbox, State, Timer};
use crate::command::client_tag;
use crate::schema::ended::{self, RemainingQueue, Returned};
use crate::schema::entry::{self, EntryBody, EntryHead};
use base_kv_api::{ApplyCx, KvSpace};
use base_types::{ClientKey, QoS, WallMs};
use inbox_api::RANGES;
use std::sync::Arc;

impl State {
    /// Stores a message for other members of the shared subscriptions in `head`. The session `by` was chosen for it.
    pub(super) fn keep_returned(
        &mut self,
        cx: &ApplyCx,
        (id, by): (&Arc<ClientKey>, u64),
        head: EntryHead,
        body: &EntryBody,
        space: &mut dyn KvSpace,
    ) {
        // A queue behind an earlier returned one has never been reported. That is not so behind the queue of a session,
        // which can end later.
        let growing = {
            let returned = |number| Some((number, self.left(number)?.returned?));
            let mut queues = self.queues_left_by(id).rev().filter_map(returned);
            queues.next().filter(|(_, newest)| newest.by == by && queues.next().is_some())
        };
        let (number, last) = match growing {
            Some((number, Returned { last, .. })) => (number, last + 1),
            None => {
                let range = client_tag(id.client.as_str()) as usize % RANGES;
                (self.allot(cx, Some(range as u8), space).incarnation, 1)
            }
        };
        let left = Some(RemainingQueue { first: 1, sent_upto: 0, returned: Some(Returned { by, last }) });
        space.put(&ended::key(number), &ended::encode(id, 0, left));
        match self.ended.get_mut(&number) {
            Some(ended) => ended.left = left,
            None => self.add_ended(number, Arc::clone(id), 0, left),
        }
        // An ended session passes on no entry with QoS 0, but the next member may have subscribed with a higher one.
        let head = EntryHead { qos: QoS::AtLeastOnce, ..head };
        self.scratch.clear();
        entry::encode(&head, body, &mut self.scratch);
        space.put_new(&entry::key(number, last), &self.scratch);
    }

    /// Returns whether this is a queue of returned messages behind an earlier queue of its client.
    pub(crate) fn is_waiting(&self, number: u64) -> bool {
        let Some(ended) = self.ended.get(&number) else { return false };
        ended.left.is_some_and(|left| left.returned.is_some()) && self.queues_left_by(&ended.id).next() != Some(number)
    }

    fn queues_left_by(&self, id: &Arc<ClientKey>) -> impl DoubleEndedIterator<Item = u64> {
        self.left_queues.range((Arc::clone(id), 0)..=(Arc::clone(id), u64::MAX)).map(|(_, number)| *number)
    }

    pub(super) fn add_ended(
        &mut self,
        number: u64,
        id: Arc<ClientKey>,
        subscriptions: u64,
        left: Option<RemainingQueue>,
    ) {
        self.left_queues.extend(left.map(|_| (Arc::clone(&id), number)));
        self.ended.insert(number, EndedInbox { id, subscriptions, left, tell_at: WallMs(0) });
        self.set_timer(WallMs(0), Timer::Ended(number));
    }

    /// Removes an ended session from the state, and makes a queue that has waited for it due.
    pub(super) fn remove_ended(&mut self, number: u64) -> Option<EndedInbox> {
        let ended = self.ended.remove(&number)?;
        self.timers.remove(&(ended.tell_at, Timer::Ended(number)));
        let was_first = self.queues_left_by(&ended.id).next() == Some(number);
        self.left_queues.remove(&(Arc::clone(&ended.id), number));
        let next = self.queues_left_by(&ended.id).next();
        if let Some(next) = next.filter(|_| was_first) {
            self.told_ended(next, WallMs(0));
            self.woken = true;
        }
        Some(ended)
    }
}
