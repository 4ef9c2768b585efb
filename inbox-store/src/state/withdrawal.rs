//! Keeps messages out of a session that were routed to it before their subscription was withdrawn, but arrive later.

use crate::command::{InsertCommand, Receiver};
use crate::corrupt;
use crate::inbox::Inbox;
use crate::schema::{KeyKind, all_below, subscription};
use base_kv_api::{ApplyCx, KvError, KvRead, KvSpace, Visit};
use base_types::{Message, WallMs};

/// Time after a withdrawal for which each message has to match a subscription of its session. It is far longer than
/// any request between nodes can wait.
const CHECK_SECS: u64 = 300;

impl Inbox {
    /// Begins or prolongs the checks of [`Self::is_withdrawn`], if a command is part of a withdrawal.
    pub(super) fn note_withdrawal(&mut self, at: Option<WallMs>, space: &mut dyn KvSpace) {
        if at.is_some() {
            self.record.withdrawn_at = at;
            self.save_record(space);
        }
    }

    /// Returns whether this session has just had a subscription withdrawn, and no other one calls for the message.
    pub(super) fn is_withdrawn(
        &self,
        cx: &ApplyCx,
        insert: &InsertCommand,
        receiver: &Receiver,
        keys: &dyn KvRead,
    ) -> Result<bool, KvError> {
        if self.record.withdrawn_at.is_none_or(|at| at.plus_secs(CHECK_SECS) < cx.stamped) {
            return Ok(false);
        }
        let Ok(message) = Message::decode(insert.body.clone()) else { return Ok(false) };
        let (all, mut is_wanted) = (all_below(KeyKind::Subscription, receiver.incarnation), Ok(false));
        // A withdrawal that has lost its connection counts no more, because the next one may be allowed again.
        let connection = Some(self.record.version.attach);
        keys.scan(&all.start..&all.end, &mut |key, value| {
            is_wanted = subscription::decode_key(key).and_then(|filter| {
                Ok(receiver.groups.fits(&filter, &message)
                    && subscription::decode_all(value)?.withdrawn_by != connection)
            });
            if is_wanted == Ok(false) { Visit::More } else { Visit::Enough }
        })?;
        Ok(!is_wanted.map_err(corrupt("read a subscription"))?)
    }
}
