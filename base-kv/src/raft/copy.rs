//! Copies a replica within its node, to recover a range that has lost its majority: the copy continues as the only
//! voter of a new Raft group.
//!
//! The data is copied first, while the old replica still answers reads. Once the old replica has stopped, the log
//! entries that the copied data lacks are copied too.

use super::codec::{log_id_bytes, vote_bytes};
use super::keys::{PURGED, Slot, VOTE, applied_key, data_key, slot_key, slot_span};
use super::{Change, Entry, Host, LeaderId, LogId, LogStore, Machine, Membership, Proposal, Vote};
use crate::copying::CopyStep;
use crate::engine::Engine;
use base_kv_api::{KvError, ReplicaId, Visit};
use openraft::EntryPayload;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Number of bytes after which a copy checks again whether it should continue.
const LOOK_EVERY: u64 = 4 << 20;

fn failed(cause: impl ToString) -> KvError {
    KvError { doing: "copy a replica", cause: cause.to_string() }
}

/// Copies the data of a replica as of one moment, and returns the last log entry that the data contains. The copy is on
/// disk when the function returns; after an error or a crash it is incomplete. `go_on` is called now and then, and can
/// end the copy. Blocks.
pub(crate) fn copy_data(
    machine: &Machine,
    data: &dyn Engine,
    to: Slot,
    staging: &Path,
    go_on: &dyn Fn() -> Result<(), KvError>,
) -> Result<Option<LogId>, KvError> {
    let staging = staging.join(to.0.to_string());
    std::fs::create_dir_all(&staging).map_err(failed)?;
    let span = slot_span(to);
    let (mut upto, total) = (None, machine.uncompressed_size());
    let copied = machine.view(&mut |applied, keys| {
        upto = applied.log_id;
        data.replace(&span.start..&span.end, &staging, machine.size(), &mut |sink| {
            sink(&applied_key(to), &applied.encode())?;
            let (mut full, mut done, mut looked, mut outcome) = (Vec::new(), 0, 0, Ok(()));
            keys.each(&mut |key, value| {
                data_key(to, key, &mut full);
                done += (full.len() + value.len()) as u64;
                outcome = sink(&full, value);
                if outcome.is_ok() && done - looked >= LOOK_EVERY {
                    looked = done;
                    machine.copying.report(CopyStep::Recovers, done, total);
                    outcome = go_on();
                }
                if outcome.is_ok() { Visit::More } else { Visit::Enough }
            })?;
            outcome
        })
    });
    machine.copying.end();
    std::fs::remove_dir_all(&staging).map_err(failed)?;
    copied.map(|()| upto)
}

/// Returns the writes that create the Raft log of the copied replica, and the id of the last entry from the old log.
///
/// The old log can have entries that were not applied to the copied data yet. It is unknown which of them were
/// committed and acknowledged, so the copy gets them all. Only entries that changed the membership of the old Raft
/// group are replaced by blank ones. An additional entry makes the copy the only voter, and `first` follows it.
pub(crate) fn copy_log(
    log: &LogStore,
    copied: Option<LogId>,
    to: ReplicaId,
    home: Host,
    first: Option<Proposal>,
) -> Result<(Vec<Change>, Option<LogId>), KvError> {
    let (vote, purged) = log.marks();
    if purged > copied {
        return Err(failed("the Raft log was purged past the end of the copied data"));
    }
    let mut entries = log.entries(copied.map_or(0, |id| id.index + 1), u64::MAX)?;
    if entries.first().map(|entry| *entry.log_id.committed_leader_id()) < copied.map(|id| *id.committed_leader_id()) {
        // These entries were never committed: a snapshot has replaced them, but the Raft log was not truncated yet.
        entries.clear();
    }
    for entry in entries.iter_mut().filter(|entry| matches!(entry.payload, EntryPayload::Membership(_))) {
        entry.payload = EntryPayload::Blank;
    }
    let last = entries.last().map(|entry| entry.log_id).or(copied);
    let term = vote.map_or(0, |vote| vote.leader_id.term).max(last.map_or(0, |id| id.committed_leader_id().term)) + 1;
    let leader = LeaderId { term, node_id: to };
    let members = Membership::new(vec![BTreeSet::from([to])], BTreeMap::from([(to, home)])).map_err(failed)?;
    let log_id = LogId::new(leader, last.map_or(0, |id| id.index + 1));
    entries.push(Entry { log_id, payload: EntryPayload::Membership(members) });
    if let Some(first) = first {
        entries.push(Entry { log_id: LogId::new(leader, log_id.index + 1), payload: EntryPayload::Normal(first) });
    }
    let slot = Slot(to.counter);
    let changes = vec![
        Change::Put(slot_key(slot, VOTE), vote_bytes(&Vote { leader_id: leader, committed: false })),
        Change::Put(slot_key(slot, PURGED), log_id_bytes(copied.as_ref())),
        Change::Append(slot, entries),
    ];
    Ok((changes, last))
}
