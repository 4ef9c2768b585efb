//! Replaces the data of a replica by a snapshot that it has received.

use super::Machine;
use crate::copying::CopyStep;
use crate::engine::{NO_SPACE_WAIT, is_no_space};
use crate::raft::codec::Applied;
use crate::raft::image::Decoder;
use crate::raft::keys::{INSTALLING, applied_key, data_key, slot_key, slot_span};
use crate::raft::log_store::contradiction;
use crate::raft::{Change, Image, LogWriter, io_error, large_file};
use base_kv_api::KvError;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Machine {
    pub(super) fn image_path(&self) -> PathBuf {
        self.staging.join(format!("{}.snapshot", self.slot.0))
    }

    /// Returns the approximate size of the replica's data on disk, in bytes.
    pub(crate) fn size(&self) -> u64 {
        let span = slot_span(self.slot);
        self.data.size(&span.start..&span.end)
    }

    /// Returns the approximate size that the replica's data on disk has without compression, in bytes. Blocks.
    pub(crate) fn uncompressed_size(&self) -> u64 {
        (self.size() as f64 * self.data.compression_ratio()) as u64
    }

    /// Replaces the data by a snapshot. If a crash interrupts this, a marker on disk makes the replica repeat it from
    /// the file of the snapshot when it is started again.
    pub(in crate::raft) async fn install_snapshot(
        self: &Arc<Self>,
        image: Image,
        writer: &LogWriter,
    ) -> Result<(), io::Error> {
        let marker = slot_key(self.slot, INSTALLING);
        self.with_space(move |machine| image.write_to(&machine.image_path())).await?;
        writer.write(vec![Change::Put(marker, Vec::new())]).await.map_err(io_error)?;
        let changing = self.change().await?;
        self.with_space(Self::install_and_load).await?;
        drop(changing);
        writer.write(vec![Change::Delete(marker)]).await.map_err(io_error)?;
        large_file::remove(&self.image_path())
    }

    /// Runs `work`, which may need disk space. While the disk is full, repeats it until it succeeds or the replica is
    /// closed.
    async fn with_space(
        self: &Arc<Self>,
        work: impl Fn(&Self) -> Result<(), KvError> + Send + Sync + 'static,
    ) -> Result<(), io::Error> {
        let work = Arc::new(work);
        let mut waits = false;
        loop {
            let (machine, work) = (Arc::clone(self), Arc::clone(&work));
            let done = crate::off_thread::off_thread(move || work(&machine));
            match done.await.map_err(io_error)? {
                Err(error) if is_no_space(&error) && !self.closed.load(Ordering::Acquire) => {
                    if !std::mem::replace(&mut waits, true) {
                        tracing::error!(slot = self.slot.0, %error, "can't install a snapshot, because the disk is full; waiting until space is freed");
                    }
                    tokio::time::sleep(NO_SPACE_WAIT).await;
                }
                done => return done.map_err(io_error),
            }
        }
    }

    /// Returns an error if the snapshot of a leader lacks committed entries that this replica has applied. Such a
    /// snapshot must not replace the data of this replica.
    pub(crate) fn contradicts(&self, theirs: &Applied) -> Option<KvError> {
        let ours = self.applied.lock();
        let (here, there) = (ours.log_id?, theirs.log_id?);
        // openraft ignores a snapshot that is not newer.
        let lacks = there > here && (there.index <= here.index || ours.proposers.exceed(&theirs.proposers));
        lacks.then(|| contradiction(here.index, &format!("sent a snapshot up to {} without some of them", there.index)))
    }

    fn install_and_load(&self) -> Result<(), KvError> {
        self.install()?;
        self.load()?;
        self.progress.flushed.fetch_max(self.progress.applied.load(Ordering::Acquire), Ordering::AcqRel);
        Ok(())
    }

    /// Replaces all keys of the replica by those of the file at [`Machine::image_path`]. Can be repeated safely.
    pub(super) fn install(&self) -> Result<(), KvError> {
        self.write_out()?;
        let path = self.image_path();
        let staging = self.staging.join(self.slot.0.to_string());
        let io = |error: io::Error| KvError { doing: "stage a snapshot", cause: error.to_string() };
        // After a crash, a file in this directory can be a hard link to a table that the engine uses. It must be
        // deleted, not overwritten.
        match std::fs::remove_dir_all(&staging) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io(error)),
            _ => std::fs::create_dir_all(&staging).map_err(io)?,
        }
        let span = slot_span(self.slot);
        let length = std::fs::metadata(&path).map_err(io)?.len();
        self.data.replace(&span.start..&span.end, &staging, length, &mut |sink| {
            let (decoder, applied) = Decoder::open(&path)?;
            sink(&applied_key(self.slot), &applied.encode())?;
            let mut full = Vec::new();
            decoder.pairs(&|read| self.copying.report(CopyStep::Installs, read, length), &mut |key, value| {
                data_key(self.slot, key, &mut full);
                sink(&full, value)
            })
        })?;
        std::fs::remove_dir_all(&staging).map_err(io)
    }
}
