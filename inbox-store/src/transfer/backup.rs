//! Reads the sessions of a range for a backup.

use crate::command;
use crate::range::SessionRange;
use crate::range::retry::refused;
use crate::reply;
use base_kv_api::{KvError, KvRead};
use inbox_api::InboxFuture;

impl SessionRange {
    pub(crate) fn has_replica(&self) -> bool {
        !self.is_remote()
    }

    /// Calls `with` with a snapshot of the replica on this node.
    pub(crate) fn snapshot(&self, with: &mut dyn FnMut(&dyn KvRead) -> Result<(), KvError>) -> Result<(), KvError> {
        self.range.read(with)
    }

    /// Waits until all changes that this node has requested before the call are committed or refused.
    pub(crate) fn settled(&self) -> InboxFuture<()> {
        self.pacer.hurry_all();
        // Commands are applied in the order of their requests, and this one changes nothing.
        let reply = self.range.mutate_from_reserve(command::settle_ended(&[]));
        Box::pin(async move { reply::read_done(reply.await.map_err(refused)?) })
    }
}
