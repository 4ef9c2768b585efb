//! Keeps messages out of a session that were routed to it before their subscription was withdrawn, but arrive later.

use crate::command::{InsertCommand, Receiver};
use crate::corrupt;
use crate::inbox::Inbox;
use crate::schema::{KeyKind, all_below, subscription};
use base_kv_api::{ApplyCx, KvError, KvRead, KvSpace, Visit};
use base_types::{Message, SubscriptionFilter, WallMs};
use inbox_api::{GroupId, Groups};

/// Time after a withdrawal for which each message has to match a subscription of its session. It is far longer than
/// any request between nodes can wait.
const CHECK_SECS: u64 = 300;

impl Inbox {
    /// Begins or prolongs the checks of [`Self::accepts`], if a command is part of a withdrawal.
    pub(super) fn note_withdrawal(&mut self, at: Option<WallMs>, space: &mut dyn KvSpace) {
        if at.is_some() {
            self.record.withdrawn_at = at;
            self.save_record(space);
        }
    }

    /// Returns `None` if this session has just had a subscription withdrawn, and no other one calls for the message.
    /// Otherwise returns those shared subscriptions of the receiver that the session has lost.
    pub(super) fn accepts(
        &self,
        cx: &ApplyCx,
        insert: &InsertCommand,
        receiver: &Receiver,
        keys: &dyn KvRead,
    ) -> Result<Option<Groups>, KvError> {
        if self.record.withdrawn_at.is_none_or(|at| at.plus_secs(CHECK_SECS) < cx.stamped) {
            return Ok(Some(Groups::NONE));
        }
        let Ok(message) = Message::decode(insert.body.clone()) else { return Ok(Some(Groups::NONE)) };
        let all = all_below(KeyKind::Subscription, receiver.incarnation);
        let (mut is_wanted, mut lost, mut result) = (false, receiver.groups.clone(), Ok(()));
        // A withdrawal that has lost its connection counts no more, because the next one may be allowed again.
        let connection = Some(self.record.version.attach);
        keys.scan(&all.start..&all.end, &mut |key, value| {
            result = subscription::decode_key(key).and_then(|filter| {
                if receiver.groups.fits(&filter, &message)
                    && subscription::decode_all(value)?.withdrawn_by != connection
                {
                    is_wanted = true;
                    if let SubscriptionFilter::Shared(shared) = &filter {
                        drop(lost.extract(|id| id == GroupId::of(shared)));
                    }
                }
                Ok(())
            });
            if result.is_err() || is_wanted && lost.is_empty() { Visit::Enough } else { Visit::More }
        })?;
        result.map_err(corrupt("read a subscription"))?;
        // A message that another session gives away is meant only for its shared subscription.
        Ok((is_wanted && (lost.is_empty() || receiver.returns_as.is_some())).then_some(lost))
    }
}
