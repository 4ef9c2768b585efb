//! Keeps this node's pending changes on disk, commits pending changes in order, and decides which pending changes are
//! in force.

use super::{ChangeError, Outcome, Store, Turn};
use crate::command::Command;
use crate::txn::Refusal;
use crate::{Pending, Queue, Table};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::watch;
use tracing::warn;

/// A pending change that will never be committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Discarded {
    /// Description of the change.
    pub what: String,
    /// Reason why it was discarded.
    pub why: String,
}

/// Whether a queue takes effect only if it could be written to the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Storage {
    Required,
    Optional,
}

pub(super) fn read(file: &Path) -> Queue {
    let queue = match std::fs::read(file) {
        Ok(bytes) => Queue::decode(&bytes),
        Err(error) => (error.kind() == io::ErrorKind::NotFound).then(Queue::default),
    };
    queue.unwrap_or_else(|| {
        let path = file.display();
        warn!(%path, "can't read {path}, so this node's pending changes are lost; repeat those that were not committed");
        Queue::default()
    })
}

impl Store {
    /// Returns this node's pending changes, which the caller shares with the other nodes.
    pub fn queue(&self) -> watch::Receiver<Arc<Queue>> {
        self.queue.subscribe()
    }

    /// Sets the queues of the other nodes. Call [`View::refresh`](crate::View::refresh) next.
    pub fn set_other_queues(&self, queues: Vec<Queue>) {
        *self.others.lock() = queues;
        self.honor_pending();
    }

    /// Returns the changes of all nodes that wait for their commit, oldest first.
    pub fn pending(&self) -> Vec<Pending> {
        let mut all = self.heard();
        all.retain(|change| !self.is_decided(change));
        all
    }

    fn heard(&self) -> Vec<Pending> {
        let (others, own) = (self.others.lock(), Arc::clone(&self.queue.borrow()));
        // A node keeps honoring changes while its replica is being replaced.
        let lineage = self.view.lineage();
        let queues = others.iter().chain([&*own]).filter(|queue| lineage.is_none() || queue.lineage == lineage);
        let mut all: Vec<_> = queues.flat_map(|queue| &queue.changes).cloned().collect();
        all.sort_by_key(Pending::id);
        all
    }

    fn is_decided(&self, change: &Pending) -> bool {
        self.view.read_committed(|tables| tables.has_decided(change.id())).unwrap_or(false)
    }

    /// Commits the pending changes in order, as far as possible. Those of other nodes are among them, because their
    /// node may be lost, and later changes may build on them. Call it after [`Self::catch_up`] has succeeded.
    ///
    /// Passes each change that will never be committed to `report` at once, because the process may end at any time.
    pub async fn commit_pending(&self, mut report: impl FnMut(Discarded) + Send) {
        let turn = self.take_turn().await;
        for Pending { what, txn, .. } in self.pending() {
            match self.propose(Command::Txn(txn), true).await {
                Ok(Err(Refusal::NotImported)) | Err(_) => break,
                // Another node may have been quicker.
                Ok(Ok(()) | Err(Refusal::Superseded)) => {}
                Ok(Err(refusal)) => report(Discarded { what, why: explain(&refusal) }),
            }
        }
        let mut queue = Queue::clone(&self.queue.borrow());
        let length = queue.changes.len();
        if self.view.lineage().is_some_and(|lineage| queue.lineage != Some(lineage)) {
            let why = || "this node has joined another cluster".to_owned();
            queue.changes.drain(..).for_each(|change| report(Discarded { what: change.what, why: why() }));
        }
        queue.changes.retain(|change| !self.is_decided(change));
        if queue.changes.len() < length
            && let Err(error) = self.replace_queue(&turn, queue, Storage::Optional).await
        {
            warn!(%error, "can't remove committed changes from {}; check the disk", self.queue_file.display());
        }
        // If this fails, the view has the changes once it is available again.
        drop(self.view.refresh());
    }

    pub(super) async fn enqueue(&self, turn: &Turn, change: Pending) -> Result<Outcome, ChangeError> {
        let mut queue = Queue::clone(&self.queue.borrow());
        if queue.changes.is_empty() {
            queue.lineage = self.view.lineage();
        }
        if queue.lineage != self.view.lineage() || !queue.has_room_for(&change) {
            return Err(ChangeError::QueueFull);
        }
        let (id, is_revocation) = (change.id(), change.is_revocation);
        queue.changes.push(change);
        match self.replace_queue(turn, queue, if is_revocation { Storage::Optional } else { Storage::Required }).await {
            Ok(()) => Ok(Outcome::Pending(id)),
            Err(error) if is_revocation => {
                let file = self.queue_file.display();
                warn!(%error, "can't write {file}, so a pending change is lost if this node restarts; check the disk");
                Ok(Outcome::PendingInMemory(id))
            }
            Err(error) => Err(ChangeError::QueueUnwritable(error.to_string())),
        }
    }

    /// Stores a new queue, and puts it into force. This completes and keeps the turn even if the caller is cancelled.
    async fn replace_queue(&self, turn: &Turn, queue: Queue, storage: Storage) -> io::Result<()> {
        let (file, current, turn) = (self.queue_file.clone(), self.queue.clone(), Arc::clone(turn));
        let replaced = base_task::critical("pending changes").spawn_blocking(move || {
            let _turn = turn;
            let written = match queue.changes.is_empty() {
                false => base_files::replace(&file, &queue.encode()),
                true if file.exists() => std::fs::remove_file(&file),
                true => Ok(()),
            };
            if written.is_ok() || storage == Storage::Optional {
                current.send_replace(Arc::new(queue));
            }
            written
        });
        let written = replaced.await.unwrap_or_else(|error| Err(error.into()));
        self.honor_pending();
        written
    }

    /// Passes the pending changes that this node honors to the view: its own, and all revocations. The grants of other
    /// nodes count only if this node can't commit them.
    pub(super) fn honor_pending(&self) {
        self.view.set_pending(|| {
            let (heard, can_commit) = (self.heard(), self.has_quorum() && self.view.head().is_some());
            // A new change of this node must come after those that it has seen.
            self.last_number.fetch_max(heard.last().map_or(0, |change| change.id().number), Ordering::Relaxed);
            let is_honored = |change: &Pending| change.is_revocation || change.id().node == self.me || !can_commit;
            heard.into_iter().filter(is_honored).map(|change| change.txn).collect()
        });
    }
}

fn explain(refusal: &Refusal) -> String {
    match refusal {
        Refusal::Conflict(key) => match key.table {
            Table::Deletions => format!("the tenant {:?} was deleted or reused meanwhile", key.tenant.as_str()),
            table => format!("{:?} has changed in the {} meanwhile", key.name, table.rows_name()),
        },
        Refusal::Full(limit) => ChangeError::Full(limit.clone()).to_string(),
        Refusal::Superseded | Refusal::NotImported | Refusal::Malformed => "the cluster can't read it".to_owned(),
    }
}
