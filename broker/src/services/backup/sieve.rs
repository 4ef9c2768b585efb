//! Keeps deleted data out of a backup, where it would pass for that of a successor with the same name (P13).
//!
//! A replica has such data if it lags, or for a moment after a recovery. A restore can't tell, because it assigns new
//! numbers and ids.

use super::stream_names::StreamNames;
use crate::services::deleted_data;
use backup_file::Record;
use base_kv_api::RangeId;
use base_types::{ClientKey, TenantId};
use inbox_store::Division;
use std::collections::HashMap;

/// Deletions that were known before the snapshots of a backup, so that later ones take nothing from it.
#[derive(Default)]
pub(super) struct Sieve {
    pub(super) deletions: HashMap<TenantId, deleted_data::Record>,
    /// Raft groups of the replicas that are read.
    pub(super) groups: Vec<RangeId>,
    /// Whether these replicas may lack committed changes.
    pub(super) may_lag: bool,
    pub(super) streams: StreamNames,
}

impl Sieve {
    /// Returns whether a record from the session store belongs in the backup. May rename its stream.
    pub(super) fn passes(&mut self, record: &mut Record) -> bool {
        match record {
            Record::Session(part) => !self.is_deleted(&part.client, part.number),
            // A will can outlast its session, and so the deletion, in any replica.
            Record::Will { client, number, .. } => {
                !self.deletions.get(&client.tenant).is_some_and(|it| it.follows(client, *number))
            }
            Record::Stream(piece) => {
                let deletion = self.deletions.get(&piece.stream.tenant);
                !deletion.is_some_and(|it| it.has_ended(&piece.stream)) && self.streams.admit(piece)
            }
            Record::Retained { .. } | Record::Setting { .. } => true,
        }
    }

    /// Returns whether the session with this number belongs to a deleted tenant.
    fn is_deleted(&self, client: &ClientKey, number: u64) -> bool {
        let Some(deletion) = self.deletions.get(&client.tenant) else { return false };
        let has_client = |group: &&RangeId| {
            Division::of(group.id).is_some_and(|division| division.range_of(client.client.as_str()) == group.id)
        };
        self.groups.iter().find(has_client).is_some_and(|&group| {
            deletion.is_revived(client, number, group) || self.may_lag && deletion.is_stale(client, number, group)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use backup_file::SessionPart;
    use base_types::{ClientId, WallMs};
    use hermod_data_path::delivery::revived::DeletedBelow;
    use inbox_api::SessionVersion;
    use stream_api::{Piece, Settings, Stage, Stream, StreamId};

    /// Number of the deleted tenant's session, and the count of its range at the deletion.
    const OLD: u64 = 1 << 40;
    const COUNT: u64 = 1 << 50;

    fn first(division: Division) -> RangeId {
        RangeId { id: division.range_of("device"), lineage: 1, epoch: 1 }
    }

    /// Returns the Raft group of a recovery that follows the beginning of the session with this number.
    fn recovered(group: RangeId, incarnation: u64) -> RangeId {
        let began = SessionVersion { incarnation, attach: 1 }.began();
        group.recovered(WallMs(began.0 + 1), 0, 1)
    }

    /// Returns whether a backup from a replica of `read` has the sessions `OLD` and `COUNT`, if their tenant was
    /// deleted in the Raft group `deleted`.
    fn kept(deleted: RangeId, read: RangeId, may_lag: bool) -> [bool; 2] {
        let mut deletion = deleted_data::Record::default();
        // Another range has counted further.
        let other = RangeId { id: deleted.id ^ 1, ..deleted };
        deletion.add((&[deleted, other], &[(deleted.id, COUNT), (other.id, u64::MAX)].into()), 1);
        let mut sieve = Sieve { groups: vec![read], may_lag, ..Sieve::default() };
        sieve.deletions.insert(TenantId::default(), deletion);
        [OLD, COUNT].map(|number| {
            let client = ClientKey { tenant: TenantId::default(), client: ClientId::new("device").unwrap() };
            let (subscriptions, retained_due, messages) = Default::default();
            let part = SessionPart { client, number, state: None, subscriptions, retained_due, messages };
            sieve.passes(&mut Record::Session(Box::new(part)))
        })
    }

    #[test]
    fn a_lagging_replica_adds_no_session_of_a_deleted_tenant() {
        let (whole, spread) = (first(Division::Whole), first(Division::Spread));
        let later = recovered(spread, 0);
        for (deleted, read) in [(whole, whole), (spread, spread), (spread, whole), (later, later), (later, spread)] {
            assert_eq!(kept(deleted, read, true), [false, true], "{deleted:?} {read:?}");
        }
    }

    #[test]
    fn a_backup_right_after_a_recovery_has_no_revived_session() {
        let group = first(Division::Spread);
        assert_eq!(kept(group, recovered(group, COUNT), false), [false, true]);
    }

    #[test]
    fn a_backup_has_no_stream_of_an_earlier_tenant_with_the_same_name() {
        let mut deletion = deleted_data::Record::default();
        deletion.add((&[], &DeletedBelow::default()), 1);
        let mut sieve = Sieve { deletions: [(TenantId::default(), deletion)].into(), ..Sieve::default() };
        let kept = [0, 1].map(|generation| {
            let stream = Stream {
                tenant: TenantId::default(),
                name: "s".to_owned(),
                id: StreamId::new(1),
                revision: Stream::revision_before(generation) + 1,
                stage: Stage::Open,
                settings: Settings::default(),
            };
            let piece = Piece { stream, partition: 0, from: 0, records: Vec::new(), positions: Vec::new() };
            sieve.passes(&mut Record::Stream(Box::new(piece)))
        });
        assert_eq!(kept, [false, true]);
    }

    #[test]
    fn a_session_with_a_low_number_from_another_count_stays() {
        let (whole, spread) = (first(Division::Whole), first(Division::Spread));
        // A lost node's clock was ahead. In the second case, the sessions have moved since the recovery.
        for (deleted, read) in
            [(spread, recovered(spread, 0)), (whole, spread), (spread, RangeId { lineage: 2, ..spread })]
        {
            assert_eq!(kept(deleted, read, true), [true, true], "{deleted:?} {read:?}");
        }
    }
}
