//! Receives snapshots from a leader, chunk by chunk, as long as the disk has room for them.

use super::codec::Applied;
use super::large_file::{PacedFile, TemporaryFile};
use super::{Image, Snapshot, SnapshotMeta};
use crate::copying::{CopyStep, Copying};
use crate::space::{Reservation, Space};
use base_kv_api::KvError;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// State of a replica for receiving snapshots. A snapshot needs room for its file, and for the database tables that are
/// made from the file.
pub(crate) struct Incoming {
    space: Arc<Space>,
    copying: Arc<Copying>,
    /// Size of the data on the disk of the leader, as it has announced it. The tables will be about as large, and so
    /// will a compressed file.
    announced: u64,
    /// Size that the last file would have exceeded when the room ran out, and the time of that. Release 0.3.0 announces
    /// the compressed size, and then sends uncompressed data.
    too_large: Option<(u64, Instant)>,
    part: Option<Part>,
}

/// Snapshot that is being received into a file.
struct Part {
    transfer: u64,
    written: u64,
    file: PacedFile,
    kept: Kept,
    /// Time at which the last chunk arrived.
    since: Instant,
}

/// Keeps the file of a snapshot, and the room for its tables, until it is dropped.
pub(crate) struct Kept {
    path: TemporaryFile,
    _tables: Reservation,
}

/// Time without a chunk after which the sender counts as gone. A sender gives up earlier, and then begins a new
/// transfer.
const GONE_AFTER: Duration = Duration::from_secs(60);
/// Time after which a snapshot that did not fit is tried again without more room, because the data may have shrunk.
const TOO_LARGE_FOR: Duration = Duration::from_secs(600);

fn failed(error: impl std::fmt::Display) -> KvError {
    KvError { doing: "receive a snapshot", cause: error.to_string() }
}

impl Incoming {
    pub(crate) fn new(space: Arc<Space>, copying: Arc<Copying>) -> Self {
        Self { space, copying, announced: 0, too_large: None, part: None }
    }

    /// Discards an unfinished snapshot, and checks that there is room for a new one, whose data takes `announced` bytes
    /// on the disk of the leader. Blocks.
    pub(crate) fn expect(&mut self, announced: u64) -> Result<(), KvError> {
        (self.announced, self.part) = (announced, None);
        let too_large = self.too_large.filter(|(_, at)| at.elapsed() < TOO_LARGE_FOR);
        let file = too_large.map_or(announced, |(bytes, _)| bytes.max(announced));
        self.check_room(file.saturating_add(announced), 0)
    }

    fn check_room(&self, more: u64, written: u64) -> Result<(), KvError> {
        let missing = self.space.lacks(more, written);
        if missing == 0 {
            return Ok(());
        }
        self.copying.report(CopyStep::WaitsForRoom, 0, missing);
        let megabytes = missing.div_ceil(1_000_000);
        Err(failed(format!("it needs at least {megabytes} MB more disk space for a snapshot; free space there")))
    }

    /// Writes a chunk of a snapshot to its file. The first chunk begins a new file and discards an unfinished one.
    /// Every other chunk must directly follow the previous one. Blocks.
    pub(crate) fn chunk(
        &mut self,
        path: impl FnOnce() -> PathBuf,
        transfer: u64,
        offset: u64,
        bytes: &[u8],
    ) -> Result<(), KvError> {
        let mut part = match self.part.take().filter(|part| part.transfer == transfer && part.written == offset) {
            Some(part) => part,
            None if offset == 0 => {
                let path = path();
                let file = PacedFile::create(&path).map_err(failed)?;
                let kept = Kept { path: TemporaryFile(path), _tables: self.space.reserve(self.announced) };
                Part { transfer, written: 0, file, kept, since: Instant::now() }
            }
            None => return Err(failed("a chunk does not follow the previous one")),
        };
        let end = offset + bytes.len() as u64;
        // The next attempt needs a quarter more room, so that a file of unknown size fails only a few times.
        self.check_room(bytes.len() as u64, offset)
            .inspect_err(|_| self.too_large = Some((end + end / 4, Instant::now())))?;
        part.file.write_all(bytes).map_err(failed)?;
        self.copying.report(CopyStep::Receives, end, self.announced);
        self.part = Some(Part { written: end, since: Instant::now(), ..part });
        Ok(())
    }

    /// Discards an unfinished snapshot if its rest will not arrive. Blocks.
    pub(crate) fn discard_abandoned(&mut self, now: Instant) {
        self.part.take_if(|part| now.duration_since(part.since) >= GONE_AFTER);
    }

    /// Syncs the received file to disk, checks it, and returns the snapshot. Blocks.
    pub(crate) fn finish(&mut self) -> Result<(Snapshot, Applied, Kept), KvError> {
        let Part { written, file, kept, .. } = self.part.take().ok_or_else(|| failed("no chunk has arrived"))?;
        self.too_large = None;
        file.finish().map_err(failed)?;
        let (image, applied) =
            Image::checked(&kept.path.0, &|read| self.copying.report(CopyStep::Checks, read, written))?;
        let meta = SnapshotMeta { last_log_id: applied.log_id, last_membership: applied.membership.clone() };
        Ok((Snapshot { meta, snapshot: image }, applied, kept))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::space::Probe;
    use std::sync::atomic::{AtomicU64, Ordering};

    fn disk(free: u64) -> (Arc<AtomicU64>, impl Fn() -> Incoming) {
        let free = Arc::new(AtomicU64::new(free));
        let space = Arc::new(Space::new(Probe::Said(Arc::clone(&free)), 100));
        (free, move || Incoming::new(Arc::clone(&space), Arc::default()))
    }

    #[tokio::test(start_paused = true)]
    async fn a_file_that_is_larger_than_announced_stops_in_time_and_then_waits_for_more_room() {
        let ((free, replica), folder) = (disk(1_000), tempfile::tempdir().unwrap());
        let (mut incoming, file) = (replica(), folder.path().join("part"));
        incoming.expect(200).unwrap();
        let mut written = 0;
        while incoming.chunk(|| file.clone(), 1, written, &[0; 100]).is_ok() {
            written += 100;
            free.fetch_sub(100, Ordering::Relaxed);
        }
        assert_eq!(written, 700, "the reserve and the room for the tables stay free");
        assert!(!file.exists());
        free.store(1_000, Ordering::Relaxed);
        assert!(incoming.expect(200).is_err());
        free.store(2_000, Ordering::Relaxed);
        incoming.expect(200).unwrap();
        free.store(1_000, Ordering::Relaxed);
        tokio::time::advance(TOO_LARGE_FOR).await;
        incoming.expect(200).unwrap();
    }

    #[tokio::test]
    async fn snapshots_of_two_ranges_do_not_count_on_the_same_room() {
        let ((_, replica), folder) = (disk(1_000), tempfile::tempdir().unwrap());
        let (mut first, mut second) = (replica(), replica());
        first.expect(400).unwrap();
        first.chunk(|| folder.path().join("part"), 1, 0, b"chunk").unwrap();
        assert!(second.expect(400).is_err());
        first.discard_abandoned(Instant::now() + GONE_AFTER);
        second.expect(400).unwrap();
    }
}
