//! Agrees on a snapshot with the replica that needs it, and then sends it.

use super::image::{Encoder, Format};
use super::network::{Failed, Peer, SharedNetwork};
use super::wire::{self, kind};
use super::{Entry, Image, LogId, Snapshot, Vote};
use crate::off_thread::off_thread;
use base_kv_api::KvError;
use base_rpc::{Lane, Service};
use base_types::wire::{Reader, WireError};
use bytes::{BufMut, BytesMut};
use openraft::RaftLogReader;
use openraft::raft::AppendEntriesRequest;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// State that all replicas of a node share to send snapshots.
pub(crate) struct Outgoing {
    /// Permit that only one replica holds at a time to send a snapshot. It is free again while the other node installs
    /// the snapshot.
    turn: Semaphore,
}

impl Default for Outgoing {
    fn default() -> Self {
        Self { turn: Semaphore::new(1) }
    }
}

/// Maximum time that another node may take to answer whether it has room for a snapshot.
const ROOM_DEADLINE: Duration = Duration::from_secs(5);

/// Byte in the reply to [`kind::ROOM`] by which a node says that it reads [`Format::Lz4`].
const READS_LZ4: u8 = 1;

/// Reason why a snapshot was not sent.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unsent {
    #[error(transparent)]
    Peer(#[from] Failed),
    #[error(transparent)]
    Here(#[from] KvError),
}

/// Reads from the data of a replica on another thread.
pub(super) async fn read<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, KvError> + Send + 'static,
) -> Result<T, KvError> {
    off_thread(work).await.map_err(|error| KvError { doing: "read a snapshot", cause: error.to_string() })?
}

impl Peer {
    /// Sends a snapshot, once the receiving node has confirmed that it has the replica and enough room. Returns the
    /// current Raft vote (term and leader) of that replica.
    pub(super) async fn send_image(
        &mut self,
        network: &SharedNetwork,
        vote: &Vote,
        snapshot: Snapshot,
    ) -> Result<Vote, Unsent> {
        let Image::Live(machine) = snapshot.snapshot else {
            return Err(KvError { doing: "send a snapshot", cause: "it is not one of a running replica".into() }.into());
        };
        let last = snapshot.meta.last_log_id;
        if let Some(last) = last
            && self.continue_from_offered(network, vote, last).await?
        {
            return Ok(*vote);
        }
        let measured = Arc::clone(&machine);
        let (stored, uncompressed) = read(move || Ok((measured.size(), measured.uncompressed_size()))).await?;
        let format = self.ask_for_room(network, stored, uncompressed).await?;
        // Waiting can't fail, because the semaphore is never closed.
        let turn = network.outgoing.turn.acquire().await.ok();
        let encoder = read(move || Encoder::new(machine, format)).await?;
        self.offered = last;
        self.send_chunks(network, vote, encoder, turn).await
    }

    /// Brings the replica up to the entry `last` from the log, if it has installed the previous snapshot after all,
    /// for example when it restarted. Returns whether that has worked.
    ///
    /// openraft retries a snapshot until one is confirmed (`SnapshotTransmitter::stream_snapshot`). A second one would
    /// need room beside the data of the first.
    async fn continue_from_offered(
        &mut self,
        network: &SharedNetwork,
        vote: &Vote,
        last: LogId,
    ) -> Result<bool, Failed> {
        let mut entries = Vec::new();
        while let Some(prev) = self.offered {
            let upto = entries.last().map_or(prev, |entry: &Entry| entry.log_id);
            let request =
                AppendEntriesRequest { vote: *vote, prev_log_id: Some(prev), entries, leader_commit: Some(upto) };
            let body = network.for_readers(wire::append_request(&self.address, &request));
            let reply = network.ask(self.node, Lane::Raft, Service::RAFT, body, ROOM_DEADLINE).await?;
            if !wire::read_append_reply(reply, Some(prev), Some(upto))?.is_ok_and(|matched| matched == Some(upto)) {
                break;
            }
            if upto >= last {
                return Ok(true);
            }
            let next = upto.index + 1;
            entries = self.peers.log.limited_get_log_entries(next, last.index + 1).await.unwrap_or_default();
            // The entries may have been purged.
            self.offered = entries.first().is_some_and(|entry| entry.log_id.index == next).then_some(upto);
        }
        Ok(false)
    }

    /// Asks the other node whether it has the replica, and room for a snapshot of data with these sizes. Returns the
    /// best format that the node reads.
    async fn ask_for_room(&self, network: &SharedNetwork, stored: u64, uncompressed: u64) -> Result<Format, Failed> {
        let mut body = self.address.head(kind::ROOM, 16);
        // Release 0.3.0 reads only this number, and doubles it. It needs room for a plain file and for the tables.
        body.put_u64(stored.midpoint(uncompressed));
        body.put_u64(stored);
        let mut reply = network.ask(self.node, Lane::Bulk, Service::REPLICA, body.freeze(), ROOM_DEADLINE).await?;
        Ok(if reply.u8() == Ok(READS_LZ4) { Format::Lz4 } else { Format::Plain })
    }
}

/// Reads from a question for room how large the data is on the disk of the sender.
pub(crate) fn read_announced(mut r: Reader) -> Result<u64, WireError> {
    let first = r.u64()?;
    if r.is_empty() { Ok(first) } else { r.u64() }
}

/// Returns the reply of a node that has room for a snapshot.
pub(crate) fn has_room() -> BytesMut {
    let mut out = wire::done(1);
    out.put_u8(READS_LZ4);
    out
}
