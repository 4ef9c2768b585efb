//! Applies the storage quotas of tenants to their streams, without letting a lowered quota or a restore remove
//! messages.

use super::StreamService;
use crate::services::errors::{not_changed, refused};
use base_types::{TenantId, TopicFilter};
use hermod_data_path::tenants::quotas::Quota;
use inbox_store::Catalog;
use management::AskError;
use management::words::size;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use stream_api::{Cursor, Page, Piece, Read, Stage, Start, Stream, StreamView, stored_size};
use tracing::warn;

/// The last storage quota of each tenant that this process has compared with its streams.
#[derive(Default)]
pub(super) struct SeenQuotas(Mutex<BTreeMap<TenantId, Seen>>);

#[derive(Clone, Copy, PartialEq, Eq)]
struct Seen {
    quota: u64,
    /// Sum of the size limits of the tenant's streams.
    allowed: u64,
    /// Whether the streams have fitted the quota once, so that retention keeps them within it. They don't if a node
    /// starts with a lower quota, or a restore brings more messages.
    fits: bool,
}

impl SeenQuotas {
    /// Forgets the tenants that have no streams in a catalog of all tenants.
    pub(super) fn forget_absent(&self, catalog: &Catalog) {
        let tenants: BTreeSet<_> = catalog.streams.keys().map(|(tenant, _)| tenant).collect();
        self.0.lock().retain(|tenant, _| tenants.contains(tenant) || !catalog.silent.is_empty());
    }

    /// Returns whether retention may remove messages of a tenant to keep its streams within `quota`.
    fn is_enforced(&self, catalog: &Catalog, tenant: &TenantId, quota: u64) -> bool {
        let own =
            || catalog.streams.values().filter(|it| it.stream.tenant == *tenant && it.stream.stage != Stage::Deleted);
        let (allowed, used) = own().fold((0_u64, 0_u64), |(allowed, used), view| {
            (allowed.saturating_add(view.stream.settings.max_bytes), used + view.bytes)
        });
        let is_restoring = own().any(|view| view.stream.stage == Stage::Restoring);
        let mut seen = self.0.lock();
        let before = seen.get(tenant).copied();
        if before.is_some_and(|it| it.fits && it.quota <= quota && (allowed <= it.allowed || is_restoring)) {
            return true;
        }
        // Retention keeps the streams a tenth of the quota below this.
        let queued = own().next().map_or(0, |view| view.details.queued_bytes);
        let least = quota / 2 + quota / 10;
        let room = quota.saturating_sub(queued).max(least);
        let now = Seen { quota, allowed, fits: allowed <= room || used <= room };
        // The rest of the messages may be in a range that does not answer, or still in the backup.
        if now.fits && allowed > least && (is_restoring || !catalog.silent.is_empty()) {
            return false;
        }
        if !now.fits && before != Some(now) {
            warn!(
                "the streams of the tenant {:?} have {}, more than its quota TotalPersistentSessionSpaceBytes of {} leaves, so \
                 its new messages are refused; raise the quota, or run `hermod stream change --max-size`",
                tenant.as_str(),
                size(used),
                size(quota)
            );
        }
        seen.insert(tenant.clone(), now);
        now.fits
    }
}

impl StreamService {
    /// Limits the streams in a catalog to what the storage quotas of their tenants leave.
    pub(crate) fn apply_quotas(&self, catalog: &mut Catalog) {
        let enforced = |(tenant, _): &(TenantId, String)| {
            let quota = Quota::SessionBytes.limit(&self.node.tenants.settings(tenant))?;
            self.seen_quotas.is_enforced(catalog, tenant, quota).then(|| (tenant.clone(), quota))
        };
        let mut tenants: Vec<_> = catalog.streams.keys().collect();
        tenants.dedup_by_key(|(tenant, _)| tenant.clone());
        let quotas: BTreeMap<_, _> = tenants.into_iter().filter_map(enforced).collect();
        catalog.apply_quotas(|tenant| quotas.get(tenant).copied());
    }

    /// Refuses new storage quotas if they would make retention remove messages at once. `quota` returns `None` for a
    /// tenant that needs no check.
    pub(crate) fn check_quotas(&self, quota: impl Fn(&TenantId) -> Option<u64>) -> Result<(), AskError> {
        let mut catalog = Catalog::clone(&self.node.streams.catalog.load());
        let before: Vec<_> = catalog.streams.values().map(StreamView::max_bytes).collect();
        catalog.apply_quotas(quota);
        match catalog.streams.values().zip(before).find(|(view, before)| view.max_bytes() < view.bytes.min(*before)) {
            Some((view, _)) => Err(AskError::conflict(format!(
                "the new storage quota would remove messages from the stream {:?} of the tenant {:?}, because it \
                 leaves only {} for it; shrink the stream first with `hermod stream change --max-size`, or delete it",
                view.stream.name,
                view.stream.tenant.as_str(),
                size(view.max_bytes())
            ))),
            None => Ok(()),
        }
    }

    /// Returns the offset of the next message in a partition, or 0 if the stream can't be read yet.
    async fn end_of(&self, stream: &Stream, partition: u8) -> Result<u64, AskError> {
        let read = Read {
            stream: stream.id,
            filter: TopicFilter::new("#".to_owned()).map_err(refused)?,
            worker: None,
            start: Start::Now,
            cursors: vec![Cursor::new(partition)],
            max_messages: 0,
            max_bytes: 0,
            waits: false,
            ignores_filter: false,
        };
        let page = self.node.inbox.streams().read(stream, read).await.map_err(|error| not_changed(error.into()))?;
        let Page::Parts(parts) = page else { return Ok(0) };
        Ok(parts.first().and_then(|part| part.cursor.offset).unwrap_or(0))
    }

    /// Refuses to add pieces to a restored or imported stream if the storage quota of its tenant has no room for them.
    pub(in crate::services) async fn check_copy(&self, copy: &Stream, pieces: &[Piece]) -> Result<(), AskError> {
        let Some(quota) = Quota::SessionBytes.limit(&self.node.tenants.settings(&copy.tenant)) else { return Ok(()) };
        let mut added = 0;
        for pieces in pieces.chunk_by(|a, b| a.partition == b.partition) {
            // A partition ignores the messages before its end.
            let end = self.end_of(copy, pieces[0].partition).await?;
            let new = pieces.iter().flat_map(|piece| &piece.records).filter(|record| record.offset >= end);
            added += new.map(|record| stored_size(&record.message)).sum::<u64>();
        }
        if added <= self.catalog().await?.room_left(&copy.tenant, quota) {
            return Ok(());
        }
        Err(AskError::conflict(format!(
            "the stream {:?} does not fit the quota TotalPersistentSessionSpaceBytes of the tenant {:?}; raise the \
             quota, or shrink or delete another stream, and repeat the command",
            copy.name,
            copy.tenant.as_str()
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::super::successor;
    use super::*;
    use stream_api::{Settings, StreamId};

    #[test]
    fn a_quota_that_is_too_small_for_the_streams_and_queues_together_is_not_enforced_at_the_start() {
        let (tenant, mut catalog) = (TenantId::default(), Catalog::default());
        let settings = Settings { max_bytes: 2000, ..Settings::default() };
        let (stream, (groups, details)) =
            (successor(&catalog, (&tenant, "t"), StreamId::new(1), settings), Default::default());
        let mut view = StreamView { stream, partitions: 0, messages: 0, bytes: 0, oldest: None, groups, details };
        for (bytes, queued, is_enforced) in [(900, 0, true), (500, 600, true), (900, 400, false)] {
            (view.bytes, view.details.queued_bytes) = (bytes, queued);
            catalog.streams.insert((tenant.clone(), "t".to_owned()), view.clone());
            assert_eq!(SeenQuotas::default().is_enforced(&catalog, &tenant, 1000), is_enforced, "{bytes}, {queued}");
        }
    }

    #[test]
    fn a_copy_takes_no_room_from_a_live_stream() {
        let (tenant, mut catalog) = (TenantId::default(), Catalog::default());
        let filters = vec![TopicFilter::new("a/#".to_owned()).unwrap()];
        for (name, filters, bytes, room) in [("t", filters, 700, 200), ("t-restored", Vec::new(), 600, 0)] {
            let settings = Settings { filters, max_bytes: 800, ..Settings::default() };
            let stream = successor(&catalog, (&tenant, name), StreamId::new(bytes), settings);
            let (groups, details) = Default::default();
            let view = StreamView { stream, partitions: 0, messages: 0, bytes, oldest: None, groups, details };
            catalog.streams.insert((tenant.clone(), name.to_owned()), view);
            assert_eq!(catalog.room_left(&tenant, 1000), room);
        }
        catalog.apply_quotas(|_| Some(1000));
        assert_eq!(catalog.streams.values().map(StreamView::max_bytes).collect::<Vec<_>>(), [800, 200]);
    }
}
