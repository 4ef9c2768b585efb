//! Keeps this node's pending changes on disk, commits them in order, and decides which pending changes are in force.

use super::{ChangeError, Store};
use crate::command::Command;
use crate::txn::Refusal;
use crate::{Pending, Queue, Table};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::watch;
use tracing::warn;

/// Name of the file with the queue, in the data directory.
pub(super) const FILE: &str = "pending-changes";

/// A pending change that will never be committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Discarded {
    /// Description of the change.
    pub what: String,
    /// Reason why it was discarded.
    pub why: String,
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

    /// Commits this node's pending changes, as far as possible. Call it after [`Self::catch_up`] has succeeded.
    /// Returns the changes whose conditions have failed.
    pub async fn commit_pending(&self) -> Vec<Discarded> {
        let _turn = self.turn.acquire().await;
        let mut queue = Queue::clone(&self.queue.borrow());
        let (mut decided, mut discarded) = (0, Vec::new());
        for change in &queue.changes {
            let why = match self.view.lineage() == queue.lineage {
                false if self.view.lineage().is_none() => break,
                false => Some("this node has joined another cluster".to_owned()),
                true if self.view.head().is_none() || self.waits_for_other_node(change) => break,
                true => match self.propose(Command::Txn(change.txn.clone()), true).await {
                    Ok(Err(Refusal::NotImported)) | Err(_) => break,
                    // After a restart, the file can still list changes that were committed.
                    Ok(Ok(()) | Err(Refusal::Superseded)) => None,
                    Ok(Err(refusal)) => Some(explain(&refusal)),
                },
            };
            discarded.extend(why.map(|why| Discarded { what: change.what.clone(), why }));
            decided += 1;
        }
        if decided > 0 {
            queue.changes.drain(..decided);
            if let Err(error) = self.save(&queue).await {
                warn!(%error, "can't remove committed changes from {}; check the disk", self.queue_file.display());
            }
            self.set_queue(queue);
            // If this fails, the view has the changes once it is available again.
            drop(self.view.refresh());
        }
        discarded
    }

    /// Returns whether a change builds on a pending grant of another node, which has to be committed first.
    fn waits_for_other_node(&self, change: &Pending) -> bool {
        let is_decided = |other: &Pending| self.view.read_committed(|tables| tables.has_decided(other.id()));
        let is_needed =
            |other: &&Pending| !other.is_revocation && other.id() < change.id() && change.txn.depends_on(&other.txn);
        let others = self.others.lock().clone();
        let of_cluster = others.iter().filter(|queue| queue.lineage == self.view.lineage());
        of_cluster.flat_map(|queue| &queue.changes).filter(is_needed).any(|other| !is_decided(other).unwrap_or(false))
    }

    pub(super) async fn enqueue(&self, change: Pending) -> Result<(), ChangeError> {
        let mut queue = Queue::clone(&self.queue.borrow());
        if queue.changes.is_empty() {
            queue.lineage = self.view.lineage();
        }
        if queue.lineage != self.view.lineage() || !queue.has_room_for(&change) {
            return Err(ChangeError::QueueFull);
        }
        let is_revocation = change.is_revocation;
        queue.changes.push(change);
        match self.save(&queue).await {
            Ok(()) => {}
            Err(error) if is_revocation => warn!(
                %error,
                "can't write {}, so a pending change is lost if this node restarts; check the disk",
                self.queue_file.display()
            ),
            Err(error) => return Err(ChangeError::QueueUnwritable(error.to_string())),
        }
        self.set_queue(queue);
        Ok(())
    }

    async fn save(&self, queue: &Queue) -> io::Result<()> {
        let (file, bytes) = (self.queue_file.clone(), (!queue.changes.is_empty()).then(|| queue.encode()));
        let write = move || match bytes {
            Some(bytes) => base_files::replace(&file, &bytes),
            None if file.exists() => std::fs::remove_file(&file),
            None => Ok(()),
        };
        base_task::critical("pending changes").spawn_blocking(write).await.unwrap_or_else(|error| Err(error.into()))
    }

    fn set_queue(&self, queue: Queue) {
        self.queue.send_replace(Arc::new(queue));
        self.honor_pending();
    }

    /// Passes the pending changes that this node honors to the view: its own, and all revocations. It honors the grants
    /// of other nodes only if it can't commit changes either, so that a cut-off node grants nothing on the majority.
    pub(super) fn honor_pending(&self) {
        let others = self.others.lock();
        let own = Arc::clone(&self.queue.borrow());
        let can_commit = self.has_quorum() && self.view.head().is_some();
        let is_honored = |it: &&Pending| it.is_revocation || it.id().node == self.me || !can_commit;
        // A node keeps honoring changes while its replica is being replaced.
        let lineage = self.view.lineage();
        let queues = others.iter().chain([&*own]).filter(|queue| lineage.is_none() || queue.lineage == lineage);
        let mut honored: Vec<_> =
            queues.flat_map(|queue| &queue.changes).filter(is_honored).map(|it| it.txn.clone()).collect();
        honored.sort_by_key(|txn| txn.id);
        // A new change of this node must come after those that it has seen.
        self.last_number.fetch_max(honored.last().map_or(0, |txn| txn.id.number), Ordering::Relaxed);
        self.view.set_pending(honored);
    }
}

fn explain(refusal: &Refusal) -> String {
    match refusal {
        Refusal::Conflict(key) => match key.table {
            Table::Deletions => format!("the tenant {:?} was deleted meanwhile", key.tenant.as_str()),
            table => format!("{:?} has changed in the {} meanwhile", key.name, table.rows_name()),
        },
        Refusal::Full(limit) => ChangeError::Full(limit.clone()).to_string(),
        Refusal::Superseded | Refusal::NotImported | Refusal::Malformed => "the cluster can't read it".to_owned(),
    }
}
