//! Applies the storage quotas of tenants to their streams, without letting a lowered quota or a restore remove
//! messages.

use super::StreamService;
use crate::services::errors::{not_changed, refused};
use base_types::{TenantId, TopicFilter, WallMs};
use hermod_data_path::tenants::quotas::Quota;
use inbox_store::{Catalog, StreamQuota};
use management::AskError;
use management::words::size;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use stream_api::{Cursor, Page, Piece, Read, Stage, Start, Stream, StreamId, StreamView, stored_size};
use tracing::warn;

/// The excess of each tenant's streams over their part of its storage quota.
///
/// Streams have an excess if a node starts with a lower quota, or a restore brings more messages. Retention then keeps
/// them at their size. The excess ends as the streams or the queues shrink.
#[derive(Default)]
pub(super) struct SeenQuotas {
    tenants: Mutex<BTreeMap<TenantId, Seen>>,
    /// Time at which this process first compared streams with quotas.
    since: OnceLock<WallMs>,
}

/// A new stream whose messages are all younger than this was filled by publishers, and gets no excess.
const LIVE_MILLIS: u64 = 5000;

/// Retention cuts a little below its limit. Streams have shrunk only if they have lost more than this part.
const SHRUNK_PART: u64 = 8;

#[derive(Clone, Default)]
struct Seen {
    quota: u64,
    excess: u64,
    /// Size of the streams when they last gained an excess.
    bytes: u64,
    /// Streams whose messages `excess` takes into account.
    streams: BTreeSet<StreamId>,
    /// Whether the excess fills the quota.
    is_full: bool,
}

impl Seen {
    /// Takes a catalog into account, and returns the quota for retention. That is `None` while a size is unknown. Only
    /// a new stream with a message from before `live_from` gains an excess.
    fn update(&mut self, catalog: &Catalog, tenant: &TenantId, quota: u64, live_from: WallMs) -> Option<StreamQuota> {
        let own =
            || catalog.streams.values().filter(|it| it.stream.tenant == *tenant && it.stream.stage != Stage::Deleted);
        let new = || own().filter(|view| !self.streams.contains(&view.stream.id));
        let lowered_by = self.quota.saturating_sub(quota);
        // A range that lags may still be importing the messages of a stream that is open in the others.
        if !catalog.silent.is_empty() || catalog.unfinished.iter().any(|stream| stream.tenant == *tenant) {
            let excess = self.excess.saturating_add(lowered_by);
            return new().next().is_none().then_some(StreamQuota { bytes: quota, excess });
        }
        let (mut open, restoring): (Vec<_>, Vec<_>) = new().partition(|view| view.stream.stage == Stage::Open);
        open.retain(|view| view.oldest.is_some_and(|oldest| oldest < live_from));
        let sum = |views: &[&StreamView]| views.iter().map(|view| view.bytes).sum::<u64>();
        let (used, found) = (own().map(|view| view.bytes).sum::<u64>(), catalog.excess(tenant, quota));
        let gained = found.min(self.excess.saturating_add(lowered_by).saturating_add(sum(&open)));
        if gained > self.excess {
            (self.excess, self.bytes) = (gained, used);
        }
        let size = self.bytes.min(used + used / SHRUNK_PART);
        self.excess = if found == 0 { 0 } else { self.excess.min(size.saturating_sub(used - found)) };
        let queued = own().next().map_or(0, |view| view.details.queued_bytes);
        self.is_full = found > 0 && self.excess >= found && used.saturating_add(queued) >= quota;
        let counted = own().map(|view| view.stream.id).filter(|id| restoring.iter().all(|it| it.stream.id != *id));
        (self.quota, self.streams) = (quota, counted.collect());
        let excess = self.excess.max(found.min(self.excess.saturating_add(sum(&restoring))));
        Some(StreamQuota { bytes: quota, excess })
    }
}

impl StreamService {
    /// Limits the streams in a catalog to what the storage quotas of their tenants leave.
    pub(crate) fn apply_quotas(&self, catalog: &mut Catalog) {
        self.apply_quotas_after(catalog, &self.seen_quotas.tenants.lock());
    }

    /// Like [`Self::apply_quotas`], for the catalog of all tenants that retention uses next. Records the excesses.
    pub(super) fn enforce_quotas(&self, catalog: &mut Catalog) {
        let mut seen = self.seen_quotas.tenants.lock();
        let now = self.apply_quotas_after(catalog, &seen);
        for (tenant, now) in now.iter().filter(|(id, now)| now.is_full && seen.get(*id).is_none_or(|it| !it.is_full)) {
            warn!(
                "the streams of the tenant {:?} have {}, more than its quota TotalPersistentSessionSpaceBytes of {} leaves, so \
                 its new messages are refused; raise the quota, or run `hermod stream change --max-size`",
                tenant.as_str(),
                size(now.bytes),
                size(now.quota)
            );
        }
        if catalog.silent.is_empty() {
            seen.clear();
        }
        seen.extend(now);
    }

    /// Applies the quotas with the excesses that were seen `before`, and returns the present ones.
    fn apply_quotas_after(&self, catalog: &mut Catalog, before: &BTreeMap<TenantId, Seen>) -> BTreeMap<TenantId, Seen> {
        let (wall, mut now, mut quotas) = (self.node.clock.wall(), BTreeMap::new(), BTreeMap::new());
        let live_from = WallMs(wall.0.saturating_sub(LIVE_MILLIS)).max(*self.seen_quotas.since.get_or_init(|| wall));
        for tenant in catalog.streams.keys().map(|(tenant, _)| tenant).collect::<BTreeSet<_>>() {
            let Some(quota) = Quota::SessionBytes.limit(&self.node.tenants.settings(tenant)) else { continue };
            let mut seen = before.get(tenant).cloned().unwrap_or_default();
            quotas.extend(seen.update(catalog, tenant, quota, live_from).map(|quota| (tenant.clone(), quota)));
            now.insert(tenant.clone(), seen);
        }
        catalog.apply_quotas(|tenant| quotas.get(tenant).copied());
        now
    }

    /// Refuses new storage quotas if they would make retention remove messages at once. `quota` returns `None` for a
    /// tenant that needs no check.
    pub(crate) fn check_quotas(&self, quota: impl Fn(&TenantId) -> Option<u64>) -> Result<(), AskError> {
        let mut catalog = Catalog::clone(&self.node.streams.catalog.load());
        let before: Vec<_> = catalog.streams.values().map(StreamView::max_bytes).collect();
        catalog.apply_quotas(|tenant| quota(tenant).map(StreamQuota::exact));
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
    use stream_api::Settings;

    /// Id of a stream that publishers have just filled. Those with lower ids have older messages.
    const LIVE: u64 = 9;

    /// Returns the size limit that retention applies under a quota, if the only stream has this id, stage and size.
    fn limit(seen: &mut Seen, (id, stage, bytes): (u64, Stage, u64), queued: u64, quota: u64) -> u64 {
        let (tenant, mut catalog) = (TenantId::default(), Catalog::default());
        let settings = Settings { max_bytes: 2000, ..Settings::default() };
        let stream = Stream { stage, ..successor(&catalog, (&tenant, "t"), StreamId::new(id << 8), settings) };
        let (groups, details) = Default::default();
        let mut view = StreamView { stream, partitions: 0, messages: 0, bytes, oldest: None, groups, details };
        (view.details.queued_bytes, view.oldest) = (queued, Some(WallMs(id)));
        catalog.streams.insert((tenant.clone(), "t".to_owned()), view);
        let enforced = seen.update(&catalog, &tenant, quota, WallMs(LIVE));
        catalog.apply_quotas(|_| enforced);
        catalog.streams.values().map(StreamView::max_bytes).sum()
    }

    #[test]
    fn retention_removes_nothing_because_of_the_quota_with_which_a_node_starts() {
        for (bytes, queued) in [(900, 0), (990, 0), (550, 600), (900, 400), (1500, 0)] {
            assert_eq!(limit(&mut Seen::default(), (1, Stage::Open, bytes), queued, 1000), bytes, "{queued}");
        }
    }

    #[test]
    fn an_excess_does_not_grow_and_ends_as_the_queues_or_streams_shrink() {
        let mut seen = Seen::default();
        let steps =
            [(850, 400, 850), (850, 100, 850), (870, 100, 850), (820, 100, 850), (600, 400, 550), (820, 0, 900)];
        for (bytes, queued, expected) in steps.into_iter().chain([(950, 0, 900), (900, 200, 700)]) {
            assert_eq!(limit(&mut seen, (1, Stage::Open, bytes), queued, 1000), expected, "{bytes}, {queued}");
        }
    }

    #[test]
    fn a_stream_that_publishers_fill_at_once_gets_no_excess() {
        assert_eq!(limit(&mut Seen::default(), (LIVE, Stage::Open, 800), 400, 1000), 500);
    }

    #[test]
    fn the_cuts_of_retention_do_not_wear_an_excess_away() {
        let mut seen = Seen::default();
        for bytes in [990, 991, 955, 992, 950] {
            assert_eq!(limit(&mut seen, (1, Stage::Open, bytes), 0, 1000), 990, "{bytes}");
        }
    }

    #[test]
    fn neither_a_restore_nor_a_lower_quota_makes_retention_remove_messages() {
        let mut seen = Seen::default();
        assert_eq!(limit(&mut seen, (1, Stage::Open, 0), 0, 1000), 900);
        for (stage, bytes, quota) in
            [(Stage::Restoring, 950, 1000), (Stage::Open, 1200, 1000), (Stage::Open, 1200, 500)]
        {
            assert_eq!(limit(&mut seen, (2, stage, bytes), 0, quota), bytes, "{stage:?}, {quota}");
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
        catalog.apply_quotas(|_| Some(StreamQuota::exact(1000)));
        assert_eq!(catalog.streams.values().map(StreamView::max_bytes).collect::<Vec<_>>(), [800, 200]);
    }
}
