//! Archived replicas: they take no part in their Raft group any more. Their data is kept for an export or import, and
//! in case the recovery that replaced them is undone.

use super::execute::ExecuteError;
use super::notes::{Archived, Note};
use super::record::{Record, State};
use super::{Host, Inner, Slots};
use crate::engine::is_no_space;
use crate::off_thread::off_thread;
use crate::raft::{COMPLETING, Change, Keys, LogId, LogStore, Slot, applied_key, data_slot_span, slot_key};
use crate::range::{Replica, Shared, Stopped};
use base_kv_api::recovery::{Archive, Fork};
use base_kv_api::{KvError, KvRead, RangeId, ReplicaId, Visit};
use base_types::{Chain, WallMs};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// Interval at which the node checks whether the replicas that it has set aside on disk exceed the configured maximum
/// age or size.
pub(super) const TRIM_EVERY: Duration = Duration::from_secs(600);
const INCOMPLETE: &str = "lacks its latest writes, because the disk was full; free disk space, and restart this node";

/// Limits of one import call: the number of its commands, and their size in bytes.
const IMPORT_COMMANDS: usize = 256;
const IMPORT_BYTES: usize = 256 << 10;

fn joined(error: impl ToString) -> KvError {
    KvError { doing: "read an archive", cause: error.to_string() }
}

impl Host {
    /// Returns the replicas that this node no longer uses, but whose data it keeps on disk. The replica that was set
    /// aside first comes first.
    ///
    /// # Errors
    /// Fails if the storage engine fails.
    pub async fn archives(&self) -> Result<Vec<Archive>, KvError> {
        let slots = self.inner.slots.lock().await;
        self.inner.archives(&slots).await
    }

    /// Reads all keys of a replica whose data was set aside on disk, to check that none is damaged.
    ///
    /// # Errors
    /// Fails if this node has set no such replica aside, or if the data is damaged.
    pub async fn check_archive(&self, replica: ReplicaId) -> Result<(), ExecuteError> {
        self.inner.read_archived(replica, |keys| keys.each(&mut |_, _| Visit::More)).await
    }

    /// Calls `with` with a snapshot of the keys of a replica whose data was set aside on disk.
    ///
    /// # Errors
    /// Fails if this node has set no such replica aside, if the data is missing, or if `with` returns an error.
    pub async fn read_archive(
        &self,
        replica: ReplicaId,
        mut with: impl FnMut(&dyn KvRead) -> Result<(), KvError> + Send + 'static,
    ) -> Result<(), ExecuteError> {
        self.inner.read_archived(replica, move |keys| with(keys)).await
    }

    /// Imports data of a replica that was set aside on disk into the range that this node uses now for the same store.
    /// Each call imports the next part. `after` is the position at which the previous call ended; it is empty for the
    /// first call. Importing the same part again has no further effect. Returns the number of imported commands, and
    /// the position for the next call; `None` after the last part. Leaves out the commands whose position `is_wanted`
    /// rejects.
    ///
    /// Fails if this node has set no such replica aside, if the data is damaged, or if the range refuses new data. Also
    /// fails if the replica belonged to the same cluster as the range, because most of its data is in the range
    /// already. Some commands may have been imported before the failure.
    pub async fn import_archive(
        &self,
        replica: ReplicaId,
        after: Vec<u8>,
        is_wanted: impl Fn(&[u8]) -> bool + Send + 'static,
    ) -> Result<(usize, Option<Vec<u8>>), ExecuteError> {
        self.import(replica, after, false, is_wanted).await
    }

    /// Like [`Self::import_archive`], into a range that [`Self::recreate`] has emptied since the replica belonged to
    /// it.
    ///
    /// # Errors
    /// As [`Self::import_archive`], except that the replica may belong to the same cluster.
    pub async fn import_into_recreated(
        &self,
        replica: ReplicaId,
        after: Vec<u8>,
        is_wanted: impl Fn(&[u8]) -> bool + Send + 'static,
    ) -> Result<(usize, Option<Vec<u8>>), ExecuteError> {
        self.import(replica, after, true, is_wanted).await
    }

    async fn import(
        &self,
        replica: ReplicaId,
        after: Vec<u8>,
        is_recreated: bool,
        is_wanted: impl Fn(&[u8]) -> bool + Send + 'static,
    ) -> Result<(usize, Option<Vec<u8>>), ExecuteError> {
        if after.is_empty() {
            self.check_archive(replica).await?;
        }
        let inner = &self.inner;
        let record = inner.archived(&*inner.slots.lock().await, replica)?.clone();
        let unfit = |why| ExecuteError::Unfit { replica, why };
        let client = inner.registered(&record.store, record.range.id).ok_or(ExecuteError::NoReplica(record.range))?;
        let coproc = client.coproc().ok_or(ExecuteError::NoReplica(record.range))?;
        let live = client.replica().ok_or(unfit("can't be imported: this node has no replica of the range yet"))?;
        if live.range.lineage == record.range.lineage && !is_recreated {
            let why = "has its first log entries in common with the range that this node uses now, so an import would duplicate most data: use `hermod archive export`. If `hermod recover` has recreated the range empty, start the node on which it ran, and try again";
            return Err(unfit(why));
        }
        if !coproc.lock().keeps_data() {
            return Ok((0, None));
        }
        let page = Arc::new(Mutex::new((Vec::new(), 0, None)));
        let filled = Arc::clone(&page);
        let read = inner.read_archived(replica, move |keys| {
            let mut page = filled.lock();
            let (commands, bytes, last) = &mut *page;
            let mut seen = 0;
            coproc.lock().import(record.range, keys, &after, &mut |place, command| {
                *last = Some(place.to_vec());
                *bytes += command.len();
                seen += 1;
                if is_wanted(place) {
                    commands.push(command);
                }
                if seen < IMPORT_COMMANDS && *bytes < IMPORT_BYTES { Visit::More } else { Visit::Enough }
            })
        });
        read.await?;
        let (commands, _, last) = std::mem::take(&mut *page.lock());
        // A command that overtook a failed one would make a repeated import skip it.
        let chain = Chain::default();
        let replies: Vec<_> = commands.iter().map(|command| client.mutate(command, false, Some(&chain))).collect();
        let count = replies.len();
        for reply in replies {
            reply.await.map_err(|error| ExecuteError::Unknown(error.to_string()))?;
        }
        Ok((count, last))
    }

    /// Deletes the data of a replica that was set aside on disk.
    ///
    /// # Errors
    /// Fails if this node has set no such replica aside, or if the storage engine fails.
    pub async fn delete_archive(&self, replica: ReplicaId) -> Result<(), ExecuteError> {
        let mut slots = self.inner.slots.lock().await;
        let record = self.inner.archived(&slots, replica)?.clone();
        tracing::info!(store = record.store, range = %record.range, %replica, "deleting an archived replica on request");
        Ok(self.inner.forget(&mut slots, record.counter).await?)
    }
}

impl Inner {
    /// Reads the keys of a replica whose data was set aside on disk. Fails if the data is deleted in the meantime.
    async fn read_archived(
        &self,
        replica: ReplicaId,
        mut with: impl FnMut(&Keys<'_>) -> Result<(), KvError> + Send + 'static,
    ) -> Result<(), ExecuteError> {
        let slot = Slot(self.archived(&*self.slots.lock().await, replica)?.counter);
        if self.incomplete.lock().contains(&replica.counter) {
            return Err(ExecuteError::Unfit { replica, why: INCOMPLETE });
        }
        let Shared { log, data, writer, .. } = self.shared.clone();
        let read = off_thread(move || {
            let has_log = LogStore::open(slot, log, Arc::clone(&data), writer, Arc::default())
                .is_ok_and(|log| log.last().is_some());
            if has_log && data.get(&applied_key(slot))?.is_none() {
                return Err(joined("its data is missing, because a damaged database of this node was replaced"));
            }
            data.view(&mut |all| with(&Keys::new(slot, all)))
        });
        read.await.map_err(joined)??;
        self.archived(&*self.slots.lock().await, replica).map(drop)
    }

    fn archived<'a>(&self, slots: &'a Slots, replica: ReplicaId) -> Result<&'a Record, ExecuteError> {
        let mut archived = slots.records.iter().filter(|record| record.state == State::Archived);
        let found = archived.find(|record| (self.shared.store, record.counter) == (replica.store, replica.counter));
        found.ok_or(ExecuteError::Unfit { replica, why: "is not archived on this node" })
    }

    async fn archives(&self, slots: &Slots) -> Result<Vec<Archive>, KvError> {
        let records: Vec<Record> = slots.records.iter().filter(|r| r.state == State::Archived).cloned().collect();
        let shared = self.shared.clone();
        let archives = off_thread(move || records.iter().map(|record| describe(&shared, record)).collect());
        let mut archives: Vec<Archive> = archives.await.map_err(joined).flatten()?;
        archives.sort_by_key(|archive| (archive.at, archive.replica));
        Ok(archives)
    }

    /// Stops a replica and archives it: its data stays on the disk, but the node uses the range `successor` instead.
    /// `fork` is what the replica's range and `successor` have in common.
    pub(super) async fn archive(
        &self,
        slots: &mut Slots,
        counter: u64,
        successor: Option<RangeId>,
        fork: Fork<LogId>,
    ) -> Result<(), KvError> {
        let replica = self.replicas.read().get(&counter).cloned();
        let fork = match fork {
            Fork::At(id) => replica.as_ref().and_then(|replica| replica.common(id)).map_or(Fork::Unknown, Fork::At),
            Fork::Disjoint | Fork::Unknown => fork,
        };
        let note = Archived::new(self.shared.clock.wall(), successor, fork);
        self.shared.writer.write(vec![note.change(Slot(counter))]).await?;
        self.end(slots, counter, State::Archived).await?;
        if let Some(replica) = replica {
            self.complete(&replica).await;
        } else if let Some(record) = slots.records.iter().find(|record| record.counter == counter) {
            // The cause for which the replica could not start may have passed, as a full disk does.
            self.complete_from_disk(record).await?;
        }
        Ok(())
    }

    /// Applies the remaining log entries of a stopped replica to its data, and writes the data to disk. Some of these
    /// entries may have been acknowledged.
    pub(super) async fn complete(&self, replica: &Arc<Replica>) {
        self.complete_stopped(Stopped::of(replica), replica.range, replica.id.counter).await;
    }

    async fn complete_stopped(&self, stopped: Stopped, range: RangeId, counter: u64) {
        let (data, replica) = (Arc::clone(&self.shared.data), ReplicaId { store: self.shared.store, counter });
        let completed = async {
            off_thread(move || stopped.complete().and_then(|()| data.flush())).await.map_err(joined)??;
            self.shared.writer.write(vec![Change::Delete(slot_key(Slot(counter), COMPLETING))]).await
        };
        if let Err(error) = completed.await {
            self.note_incomplete(range, replica, &error);
        }
    }

    /// Reports an archive that lacks its last log entries. Unless a restart can mend that, it stays readable.
    fn note_incomplete(&self, range: RangeId, replica: ReplicaId, error: &KvError) {
        if is_no_space(error) || self.shared.is_disk_full() {
            self.incomplete.lock().insert(replica.counter);
            tracing::warn!(%range, %replica, %error, "an archived replica {INCOMPLETE}");
        } else {
            tracing::warn!(%range, %replica, %error, "could not apply the last log entries to an archived replica, so its archive lacks them");
        }
    }

    /// Completes the archives that a crash has interrupted. Call it before any replica uses their coprocessors.
    pub(super) async fn complete_interrupted(&self, records: &[Record]) -> Result<(), KvError> {
        for record in records.iter().filter(|it| it.state == State::Archived) {
            self.complete_from_disk(record).await?;
        }
        Ok(())
    }

    /// Completes the archive of a replica that is not loaded, unless another replica uses its coprocessor.
    async fn complete_from_disk(&self, &Record { ref store, range, counter, .. }: &Record) -> Result<(), KvError> {
        if let Some(client) = self.registered(store, range.id).filter(|it| it.replica().is_none())
            && let Some(coproc) = client.coproc()
            && self.shared.log.get(&slot_key(Slot(counter), COMPLETING))?.is_some()
        {
            match Stopped::open(&self.shared, client.spec.store, Slot(counter), Arc::clone(&coproc)).await {
                Ok(stopped) => self.complete_stopped(stopped, range, counter).await,
                Err(error) => self.note_incomplete(range, ReplicaId { store: self.shared.store, counter }, &error),
            }
            // The node may never get another replica of one of several ranges.
            if range.id != 0 {
                coproc.lock().on_removed();
            }
        }
        Ok(())
    }

    /// Deletes the data of replicas that were set aside on disk: first of those that are older than
    /// `age`, and then of the oldest ones until the rest is within the configured size. For each range, the
    /// replica that was set aside last is deleted only because of its age, since it may have the only copy of some
    /// data. Also deletes the data of removed replicas that could not be deleted before, for example because the disk
    /// was full. An `age` of `Duration::MAX` deletes none by age.
    pub(super) async fn trim_archives(&self, age: Duration) {
        let mut slots = self.slots.lock().await;
        if slots.closed {
            return;
        }
        let removed = slots.records.iter().filter(|record| record.state == State::Retired);
        for counter in removed.map(|record| record.counter).collect::<Vec<_>>() {
            if let Err(error) = self.forget(&mut slots, counter).await {
                tracing::warn!(slot = counter, %error, "can't delete the data of a replica that was removed from its range; the node tries again later");
            }
        }
        let archives = match self.archives(&slots).await {
            Ok(archives) => archives,
            Err(error) => return tracing::warn!(%error, "could not list the archived replicas, so none is deleted now"),
        };
        let now = self.shared.clock.wall();
        for archive in archives.iter().filter(|archive| archive.at.is_none()) {
            // An older release archived this replica without storing the time. Its age counts from now.
            let note = Archived::new(now, archive.successor, Fork::Unknown);
            let written = self.shared.writer.write(vec![note.change(Slot(archive.replica.counter))]).await;
            if let Err(error) = written {
                return tracing::warn!(%error, "could not save the time at which a replica was archived (set aside on the disk); the node deletes no archived replica now, and tries again later");
            }
        }
        for (archive, why) in surplus(&archives, now, self.shared.config.archive_bytes, age) {
            let Archive { store, range, replica, .. } = archive;
            match self.forget(&mut slots, replica.counter).await {
                Ok(()) => {
                    tracing::warn!(store, %range, %replica, bytes = archive.bytes, why, "deleted an archived replica")
                }
                Err(error) => tracing::warn!(store, %range, %replica, %error, "could not delete an archived replica"),
            }
        }
    }
}

/// Returns the change that makes the next start call [`Inner::complete_interrupted`] for a replica. Write it together
/// with the replica's archived state.
pub(super) fn completing(counter: u64) -> Change {
    Change::Put(slot_key(Slot(counter), COMPLETING), Vec::new())
}

/// Chooses the replicas whose data is to be deleted, and returns each with the reason. `archives` are all replicas
/// whose data this node has set aside on disk. They must be sorted by age, the oldest first.
fn surplus(archives: &[Archive], now: WallMs, bytes: u64, age: Duration) -> Vec<(&Archive, &'static str)> {
    let mut latest = BTreeSet::new();
    let mut total = 0;
    let mut surplus = Vec::new();
    for archive in archives.iter().rev() {
        let is_latest = latest.insert((&archive.store, archive.range.id));
        total += archive.bytes;
        if archive.at.is_some_and(|at| u128::from(now.since(at)) > age.as_millis()) {
            surplus.push((archive, "it is older than the maximum age of archives"));
        } else if total > bytes && !is_latest {
            surplus.push((archive, "all archives together exceed their size limit"));
        }
    }
    surplus
}

fn describe(shared: &Shared, record: &Record) -> Result<Archive, KvError> {
    let slot = Slot(record.counter);
    let Shared { log, data, writer, .. } = shared.clone();
    let span = data_slot_span(slot);
    let bytes = data.size(&span.start..&span.end) + log.size(&span.start..&span.end);
    let note = Archived::find(&*log, slot)?;
    // The Raft log of a damaged replica may have no readable end.
    let last = LogStore::open(slot, log, data, writer, Arc::default()).ok().and_then(|log| log.last());
    let position = |id: LogId| (id.committed_leader_id().term, id.index);
    Ok(Archive {
        store: record.store.clone(),
        range: record.range,
        replica: ReplicaId { store: shared.store, counter: record.counter },
        at: note.as_ref().map(|note| note.at),
        successor: note.as_ref().and_then(|note| note.successor),
        fork: note.map_or(Fork::Unknown, |note| note.fork_from(&record.range)),
        last: last.map_or((0, 0), position),
        bytes,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host_test::{Disk, command};
    use base_kv_api::RangeClient;

    async fn archived_values(host: &Host, replica: ReplicaId) -> Vec<Vec<u8>> {
        let found = Arc::new(Mutex::new(Vec::new()));
        let filled = Arc::clone(&found);
        let read = host.inner.read_archived(replica, move |keys| {
            keys.scan(b""..&[0xff; 12], &mut |_, value| {
                filled.lock().push(value.to_vec());
                Visit::More
            })
        });
        read.await.unwrap();
        found.lock().clone()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_archive_has_the_writes_for_which_the_disk_had_no_space_when_the_replica_stopped() {
        let disk = Disk::new();
        let (host, range) = disk.open().await;
        range.ready().await;
        let replica = Arc::clone(&host.inner.replicas.read()[&1]);
        disk.data.fill_up(true);
        range.mutate(command(7)).await.unwrap();
        let mut slots = host.inner.slots.lock().await;
        host.inner.end(&mut slots, 1, State::Archived).await.unwrap();
        drop(slots);
        disk.data.fill_up(false);
        host.inner.complete(&replica).await;
        let mut found = Vec::new();
        let read = replica.machine.read(&mut |keys| {
            keys.scan(b""..&[0xff; 12], &mut |_, value| {
                found.push(value.to_vec());
                Visit::More
            })
        });
        read.unwrap();
        assert_eq!(found, [command(7)]);
        host.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_archive_that_a_full_disk_has_left_incomplete_is_not_read_before_a_restart() {
        let disk = Disk::new();
        let (host, range) = disk.open().await;
        range.ready().await;
        let replica = host.inner.replicas.read()[&1].id;
        disk.data.fill_up(true);
        range.mutate(command(7)).await.unwrap();
        host.inner.archive(&mut *host.inner.slots.lock().await, 1, None, Fork::Unknown).await.unwrap();
        disk.data.fill_up(false);
        let refusal = host.inner.read_archived(replica, |_| Ok(())).await.unwrap_err().to_string();
        assert!(refusal.contains("restart this node"), "{refusal}");
        host.shutdown().await.unwrap();
        drop((host, range));

        let host = disk.start().await;
        assert_eq!(archived_values(&host, replica).await, [command(7)]);
        host.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_archive_of_a_replica_that_does_not_run_has_the_writes_that_only_its_log_had() {
        let disk = Disk::new();
        let (host, range) = disk.open().await;
        range.ready().await;
        disk.data.fill_up(true);
        range.mutate(command(7)).await.unwrap();
        let replica = host.inner.replicas.write().remove(&1).unwrap();
        host.inner.registered(replica.store, 0).unwrap().put(None);
        replica.stop("a test").await;
        disk.data.fill_up(false);
        host.inner.archive(&mut *host.inner.slots.lock().await, 1, None, Fork::Unknown).await.unwrap();
        assert_eq!(archived_values(&host, replica.id).await, [command(7)]);
        host.shutdown().await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_archive_that_a_crash_has_interrupted_is_completed_at_the_next_start() {
        let disk = Disk::new();
        let (host, range) = disk.open().await;
        range.ready().await;
        range.mutate(command(7)).await.unwrap();
        let replica = host.inner.replicas.read()[&1].id;
        host.inner.end(&mut *host.inner.slots.lock().await, 1, State::Archived).await.unwrap();
        disk.data.crash();
        host.shutdown().await.unwrap();
        drop((host, range));

        let host = disk.start().await;
        assert_eq!(archived_values(&host, replica).await, [command(7)]);
        host.shutdown().await.unwrap();
    }

    #[test]
    fn old_archives_go_and_of_too_many_the_oldest_but_never_the_latest_of_a_range() {
        let archive = |counter, store: &str, at, bytes| Archive {
            store: store.into(),
            range: RangeId { id: 0, lineage: 1, epoch: counter },
            replica: counter.into(),
            at: Some(WallMs(at)),
            successor: None,
            fork: Fork::Unknown,
            last: (1, 1),
            bytes,
        };
        let archives = [
            archive(1, "inbox", 0, 10),
            archive(2, "inbox", 5_000, 10),
            archive(3, "dist", 6_000, 10),
            archive(4, "inbox", 7_000, 100),
        ];
        let gone = |now, bytes, age| -> Vec<u64> {
            let age = Duration::from_millis(age);
            surplus(&archives, WallMs(now), bytes, age).iter().map(|(archive, _)| archive.replica.counter).collect()
        };
        assert_eq!(gone(8_000, 1_000, 10_000), [0; 0]);
        assert_eq!(gone(8_000, 1_000, 7_000), [1]);
        assert_eq!(gone(8_000, 120, 10_000), [1]);
        assert_eq!(gone(8_000, 1, 10_000), [2, 1]);
        assert_eq!(gone(80_000, 1_000, 10_000), [4, 3, 2, 1]);
    }
}
