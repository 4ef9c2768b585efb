//! Makes the snapshot files that followers need, and sends them.

use super::image::applied_in;
use super::large_file::TemporaryFile;
use super::machine::Machine;
use super::network::{Failed, Peer, SharedNetwork};
use super::wire::{Address, Refusal, kind};
use super::{Image, LogId, Snapshot, SnapshotMeta, Vote};
use crate::space::Space;
use base_kv_api::KvError;
use base_rpc::{CallError, Lane, Service};
use base_types::NodeId;
use bytes::BufMut;
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// State that all replicas of a node share to send snapshots.
pub(crate) struct Outgoing {
    /// Permit that only one replica holds at a time to make and send a snapshot. It is free again while the other node
    /// installs the snapshot.
    turn: Semaphore,
    space: Arc<Space>,
}

/// Last snapshot file that a leader has made. It is kept until a follower has received it, so that a failed transfer
/// can be repeated with the same file.
#[derive(Default)]
pub(crate) struct KeptSnapshot(Mutex<Option<Made>>);

#[derive(Clone)]
struct Made {
    meta: SnapshotMeta,
    bytes: u64,
    file: Arc<TemporaryFile>,
}

impl KeptSnapshot {
    /// Returns the metadata of the kept snapshot file, if the Raft log still has all entries that the snapshot lacks.
    /// Entries before index `purged` are no longer in the log.
    pub(crate) fn meta(&self, purged: u64) -> Option<SnapshotMeta> {
        let mut made = self.0.lock();
        if made.as_ref().is_some_and(|made| end(&made.meta) < purged) {
            *made = None;
        }
        made.as_ref().map(|made| made.meta.clone())
    }

    /// Stops keeping the snapshot file. The file is deleted as soon as no task reads it any more.
    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Returns the kept snapshot file, if it contains the effects of all log entries up to `wanted`.
    fn with(&self, wanted: Option<LogId>) -> Option<Made> {
        self.0.lock().clone().filter(|made| made.meta.last_log_id >= wanted)
    }
}

/// Returns the index of the first entry that a snapshot does not contain.
fn end(meta: &SnapshotMeta) -> u64 {
    meta.last_log_id.map_or(0, |id| id.index + 1)
}

/// Maximum time that another node may take to answer whether it has room for a snapshot.
const ROOM_DEADLINE: Duration = Duration::from_secs(5);

impl Outgoing {
    pub(crate) fn new(space: Arc<Space>) -> Self {
        Self { turn: Semaphore::new(1), space }
    }

    /// Refuses to make a snapshot file for which this node has too little disk space.
    fn check(&self, bytes: u64) -> Result<(), KvError> {
        self.space.look();
        let (free, needed) = (self.space.free(), self.space.needed().saturating_add(bytes));
        if free >= needed {
            return Ok(());
        }
        let cause = format!(
            "the file needs about {bytes} bytes of disk space, but only {free} are free, and a part of them must stay free"
        );
        Err(KvError { doing: "make a snapshot", cause })
    }
}

/// Reason why a snapshot was not sent.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unsent {
    #[error(transparent)]
    Peer(#[from] Failed),
    #[error(transparent)]
    Here(#[from] KvError),
}

impl Peer {
    /// Sends a snapshot. Returns the current Raft vote (term and leader) of the replica that receives it. The snapshot
    /// file is written only after the receiving node has confirmed that it has the replica and enough room.
    pub(super) async fn send_image(
        &self,
        network: &SharedNetwork,
        vote: &Vote,
        snapshot: Snapshot,
    ) -> Result<Vote, Unsent> {
        let machine = match snapshot.snapshot {
            Image::Live(machine) => machine,
            Image::File(path) => return self.send_file(network, vote, &path, None).await,
        };
        let wanted = snapshot.meta.last_log_id;
        let bytes = machine.kept.with(wanted).map_or_else(|| machine.size(), |made| made.bytes);
        ask_for_room(network, self.node, &self.address, bytes).await?;
        // Waiting can't fail, because the semaphore is never closed.
        let turn = network.outgoing.turn.acquire().await.ok();
        let made = match machine.kept.with(wanted) {
            Some(made) => made,
            None => {
                network.outgoing.check(machine.size())?;
                let made = self.make(Arc::clone(&machine)).await?;
                *machine.kept.0.lock() = Some(made.clone());
                made
            }
        };
        let vote = self.send_file(network, vote, &made.file.0, turn).await?;
        machine.kept.clear();
        Ok(vote)
    }

    async fn make(&self, machine: Arc<Machine>) -> Result<Made, KvError> {
        let staging = self.peers.staging.clone();
        let made = crate::off_thread::off_thread(move || {
            let file = TemporaryFile(staging.join(format!("{:016x}.outgoing", crate::random::random()?)));
            Image::Live(machine).write_to(&file.0)?;
            let applied = applied_in(&file.0)?;
            let meta = SnapshotMeta { last_log_id: applied.log_id, last_membership: applied.membership };
            Ok(Made { meta, bytes: length(&file.0)?, file: Arc::new(file) })
        });
        made.await.map_err(|error| KvError { doing: "make a snapshot", cause: error.to_string() })?
    }
}

fn length(path: &Path) -> Result<u64, KvError> {
    let length = std::fs::metadata(path).map(|about| about.len());
    length.map_err(|error| KvError { doing: "make a snapshot", cause: error.to_string() })
}

/// Asks a node whether it has the replica and enough room for a snapshot.
async fn ask_for_room(network: &SharedNetwork, node: NodeId, address: &Address, bytes: u64) -> Result<(), Failed> {
    let mut body = address.head(kind::ROOM, 8);
    body.put_u64(bytes);
    match network.ask(node, Lane::Bulk, Service::REPLICA, body.freeze(), ROOM_DEADLINE).await {
        // A node with an older version does not know this question. Its reply to the first chunk shows whether it has
        // the replica.
        Ok(_) | Err(Failed::Call(CallError::Refused { .. })) => Ok(()),
        Err(error) => Err(error),
    }
}

/// Checks whether this node has room for a snapshot: for the received file, and for the database table that is made
/// from it.
pub(crate) fn room(space: &Space, bytes: u64) -> Result<(), Refusal> {
    space.look();
    let (free, needed) = (space.free(), space.needed().saturating_add(bytes.saturating_mul(2)));
    if free >= needed {
        return Ok(());
    }
    Err(Refusal::Failed(format!(
        "not enough disk space for a snapshot of {bytes} bytes: {needed} bytes are needed, {free} are free"
    )))
}
