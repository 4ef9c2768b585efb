//! Chooses who gets a message that an ended session has left, if the receiver may be in another range.

use super::State;
use crate::corrupt;
use crate::reply::{self, Assigned};
use crate::schema::{assigned, entry};
use base_kv_api::{KvError, KvSpace};
use bytes::Bytes;
use inbox_api::{InboxReceiver, seq_of_copy};

impl State {
    /// Stores the receiver of a message that an ended session has left. An earlier choice stays, unless that session is
    /// `gone`: it may have got the message already.
    pub(super) fn assign(
        &mut self,
        (incarnation, seq): (u64, u64),
        receiver: Option<InboxReceiver>,
        gone: u64,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        if self.left(incarnation).is_none() || space.get(&entry::key(incarnation, seq_of_copy(seq)))?.is_none() {
            return Ok(reply::assigned(&Assigned::Gone));
        }
        let key = assigned::key(incarnation, seq);
        let known = space.get(&key)?;
        if known.as_deref() == Some(assigned::TAKEN) {
            return Ok(reply::assigned(&Assigned::Gone));
        }
        let known = known.map(assigned::decode).transpose();
        let known = known.map_err(corrupt("read the receiver of a message that an ended session has left"))?;
        let chosen = match (&known, receiver) {
            (Some(known), _) if known.incarnation != gone => return Ok(reply::assigned(&Assigned::To(known.clone()))),
            (_, chosen) => chosen,
        };
        let Some(chosen) = chosen else {
            if known.is_some() {
                space.delete(&key);
            }
            return Ok(reply::assigned(&Assigned::Nobody));
        };
        let mut value = Vec::with_capacity(40);
        assigned::put_receiver(&mut value, &chosen);
        space.put(&key, &value);
        Ok(reply::assigned(&Assigned::To(chosen)))
    }
}
