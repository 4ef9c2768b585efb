//! Receives snapshots from a leader, chunk by chunk.

use super::codec::Applied;
use super::large_file::{PacedFile, TemporaryFile};
use super::{Image, Snapshot, SnapshotMeta, read_image};
use base_kv_api::KvError;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::Instant;

/// Snapshot that is being received, chunk by chunk, into a file.
pub(crate) struct Incoming {
    transfer: u64,
    written: u64,
    file: PacedFile,
    path: TemporaryFile,
    /// Time at which the last chunk arrived.
    since: Instant,
}

/// Time without a chunk after which the sender counts as gone. A sender gives up earlier, and then begins a new
/// transfer.
const GONE_AFTER: Duration = Duration::from_secs(60);

fn failed(error: impl std::fmt::Display) -> KvError {
    KvError { doing: "receive a snapshot", cause: error.to_string() }
}

impl Incoming {
    /// Writes a chunk of a snapshot to its file. The first chunk begins a new file and discards an unfinished one.
    /// Every other chunk must directly follow the previous one. Blocks.
    pub(crate) fn chunk(
        this: Option<Self>,
        path: impl FnOnce() -> PathBuf,
        transfer: u64,
        offset: u64,
        bytes: &[u8],
    ) -> Result<Self, KvError> {
        let mut this = match this {
            Some(this) if this.transfer == transfer && this.written == offset => this,
            _ if offset == 0 => {
                let path = path();
                let file = PacedFile::create(&path).map_err(failed)?;
                Self { transfer, written: 0, file, path: TemporaryFile(path), since: Instant::now() }
            }
            _ => return Err(failed("a chunk does not follow the previous one")),
        };
        this.file.write_all(bytes).map_err(failed)?;
        this.written += bytes.len() as u64;
        this.since = Instant::now();
        Ok(this)
    }

    /// Returns whether the rest of the snapshot will not arrive.
    pub(crate) fn is_abandoned(&self, now: Instant) -> bool {
        now.duration_since(self.since) >= GONE_AFTER
    }

    /// Syncs the received file to disk, checks it, and returns the snapshot. The file exists until the returned
    /// [`TemporaryFile`] is dropped. Blocks.
    pub(crate) fn finish(self) -> Result<(Snapshot, Applied, TemporaryFile), KvError> {
        self.file.finish().map_err(failed)?;
        let applied = read_image(&self.path.0, &mut |_, _| Ok(()))?;
        let meta = SnapshotMeta { last_log_id: applied.log_id, last_membership: applied.membership.clone() };
        Ok((Snapshot { meta, snapshot: Image::File(self.path.0.clone()) }, applied, self.path))
    }
}
