//! Keeps the messages of shared subscriptions whose chosen member has ended, or has lost the subscription.
//!
//! Such *returned* messages are stored like the queue of an ended session, under a new session number. The broker
//! passes them on in the same way, so another member gets each of them once, whatever fails in between.

use super::{EndedInbox, State, Timer};
use crate::command::client_tag;
use crate::schema::ended::{self, RemainingQueue};
use crate::schema::entry::{self, EntryBody, EntryHead};
use base_kv_api::{ApplyCx, KvSpace};
use base_types::{ClientKey, QoS, WallMs};
use inbox_api::RANGES;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Queues of returned messages that the current log entry has created. Only that entry may add to them, because the
/// broker deletes a queue once it has passed on the messages that it found there.
#[derive(Debug, Default)]
pub(super) struct Returning {
    index: u64,
    /// Number of each queue and of its last message, by the member and the number of its session.
    queues: BTreeMap<(ClientKey, u64), (u64, u64)>,
}

impl State {
    /// Stores a message for other members of the shared subscriptions in `head`. `member` was chosen for it.
    pub(super) fn keep_returned(
        &mut self,
        cx: &ApplyCx,
        member: (ClientKey, u64),
        head: EntryHead,
        body: &EntryBody,
        space: &mut dyn KvSpace,
    ) {
        if self.returning.index != cx.index {
            self.returning = Returning { index: cx.index, queues: BTreeMap::new() };
        }
        let (number, seq) = match self.returning.queues.get(&member) {
            Some(&(number, last)) => (number, last + 1),
            None => (self.add_returned_queue(cx, &member, space), 1),
        };
        self.returning.queues.insert(member, (number, seq));
        // An ended session passes on no entry with QoS 0, but the next member may have subscribed with a higher one.
        let head = EntryHead { qos: QoS::AtLeastOnce, ..head };
        self.scratch.clear();
        entry::encode(&head, body, &mut self.scratch);
        space.put_new(&entry::key(number, seq), &self.scratch);
    }

    fn add_returned_queue(&mut self, cx: &ApplyCx, (id, session): &(ClientKey, u64), space: &mut dyn KvSpace) -> u64 {
        let range = client_tag(id.client.as_str()) as usize % RANGES;
        let number = self.allot(cx, Some(range as u8), space).incarnation;
        let left = Some(RemainingQueue { first: 1, sent_upto: 0, returned_by: Some(*session) });
        space.put(&ended::key(number), &ended::encode(id, 0, left));
        self.ended.insert(number, EndedInbox { id: Arc::new(id.clone()), subscriptions: 0, left, tell_at: WallMs(0) });
        self.set_timer(WallMs(0), Timer::Ended(number));
        number
    }
}
