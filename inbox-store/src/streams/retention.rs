//! Removes the messages that a stream must no longer keep: the oldest ones, in whichever range they are.
//!
//! A range leader searches outside the state machine, and then proposes offsets, so that no replica waits for the disk.

use super::calls::{ANSWERS_WITHIN, Catalog, StreamError, Streams, late, worst};
use super::command::StreamCommand;
use super::describe::{Census, Cut, Division};
use super::state::StreamState;
use super::tally::Foreign;
use crate::range::SessionRange;
use crate::schema::stream::Partition;
use base_types::{TenantId, WallMs};
use futures_util::future::{join_all, try_join_all};
use inbox_api::InboxError;
use std::collections::BTreeMap;
use stream_api::{Group, Stage, Start, Stream, StreamId, StreamView};
use tokio::time::timeout;

/// Each removal leaves a range tombstone in RocksDB. So a stream that is too large loses this part of its size more.
const SPARE_PART: u64 = 32;
/// For the same reason, messages are removed only when the oldest is this part of its time too old, or a minute.
const LATE_PART: u64 = 100;
const LATE_MILLIS_MAX: u64 = 60_000;

/// Returns how much of a storage quota the streams of a tenant may use. `view` is one of them.
fn usable(quota: u64, view: &StreamView) -> u64 {
    (quota - quota / 10).saturating_sub(view.details.queued_bytes).max(quota / 2)
}

/// Storage quota of a tenant, as it applies to its streams.
#[derive(Clone, Copy, Debug)]
pub struct StreamQuota {
    /// Size of the quota, which the streams share with the queues.
    pub bytes: u64,
    /// Number of bytes that the streams may keep beyond their part of the quota.
    pub excess: u64,
}

impl StreamQuota {
    /// Returns a quota without an excess.
    #[must_use]
    pub fn exact(bytes: u64) -> Self {
        Self { bytes, excess: 0 }
    }
}

impl Catalog {
    /// Limits the streams of each tenant for which `quota` returns a storage quota. Together they leave a tenth of it
    /// free, so that the tenant can go on publishing. For queues, they give up at most half of it. Copies from a backup
    /// or an archive, which have no filters, get only what the other streams don't use.
    pub fn apply_quotas(&mut self, quota: impl Fn(&TenantId) -> Option<StreamQuota>) {
        let mut all: Vec<_> = self.streams.values_mut().filter(|view| view.stream.stage != Stage::Deleted).collect();
        for own in all.chunk_by_mut(|a, b| a.stream.tenant == b.stream.tenant) {
            let Some(quota) = quota(&own[0].stream.tenant) else { continue };
            let mut left = usable(quota.bytes, own[0]).saturating_add(quota.excess);
            // Each stream gets room in proportion to its size limit. The fuller ones get what the others don't use.
            let weight = |view: &StreamView| u128::from(view.stream.settings.max_bytes.max(1));
            let is_copy = |view: &StreamView| view.stream.settings.filters.is_empty();
            own.sort_by_key(|view| (is_copy(view), (u128::from(view.bytes) << 32) / weight(view)));
            for peers in own.chunk_by_mut(|a, b| is_copy(a) == is_copy(b)) {
                let mut weights: u128 = peers.iter().map(|view| weight(view)).sum();
                for view in peers {
                    let share = (u128::from(left) * weight(view) / weights) as u64;
                    (left, weights) = (left - share.min(view.bytes), weights - weight(view));
                    view.details.quota_bytes = Some(share);
                }
            }
        }
    }

    /// Returns how many more bytes the streams of a tenant can store before its storage quota removes messages.
    #[must_use]
    pub fn room_left(&self, tenant: &TenantId, quota: u64) -> u64 {
        let (usable, used) = self.usable_and_used(tenant, quota);
        usable.saturating_sub(used)
    }

    /// Returns how many bytes the streams of a tenant have beyond their part of its storage quota.
    #[must_use]
    pub fn excess(&self, tenant: &TenantId, quota: u64) -> u64 {
        let (usable, used) = self.usable_and_used(tenant, quota);
        used.saturating_sub(usable)
    }

    fn usable_and_used(&self, tenant: &TenantId, quota: u64) -> (u64, u64) {
        let own = || self.streams.values().filter(|view| view.stream.tenant == *tenant);
        let used: u64 = own().filter(|view| view.stream.stage != Stage::Deleted).map(|view| view.bytes).sum();
        (own().next().map_or(quota - quota / 10, |view| usable(quota, view)), used)
    }

    /// Returns the view of a stream, unless it shows another stream with that name, or a part of a restore.
    fn view_of(&self, stream: &Stream) -> Option<&StreamView> {
        let view = self.streams.get(&(stream.tenant.clone(), stream.name.clone()));
        view.filter(|view| view.stream.id == stream.id && view.stream.stage == Stage::Open)
    }

    /// Returns the size above which a stream loses messages. `stream` may be newer than the catalog.
    fn max_bytes(&self, stream: &Stream) -> u64 {
        self.view_of(stream)
            .and_then(|view| view.details.quota_bytes)
            .unwrap_or(u64::MAX)
            .min(stream.settings.max_bytes)
    }

    /// Returns whether a stream may keep a last message that is too large. Beyond the quota, that message would stay
    /// the last one, because all later ones are refused.
    fn keeps_last(&self, stream: &Stream) -> bool {
        self.view_of(stream).is_none_or(|view| view.details.quota_bytes.is_none_or(|share| view.bytes <= share))
    }
}

impl StreamState {
    /// Returns the cut before which messages are too old, once it is time to remove them.
    fn outdated(&self, now: WallMs) -> Option<Cut> {
        let keep = self.stream.settings.keep_secs.saturating_mul(1000);
        let is_due = now.since(self.oldest()?) > keep.saturating_add((keep / LATE_PART).min(LATE_MILLIS_MAX));
        is_due.then(|| Cut::before(WallMs(now.0.saturating_sub(keep))))
    }

    /// Returns whether a worker has left a position at a removed message, so that nobody else would count the loss.
    fn has_abandoned_position(&self) -> bool {
        let mut positions = self.groups.values().flat_map(|group| &group.positions);
        positions.any(|(at, it)| self.logs.get(at).is_some_and(|log| it.is_abandoned(log.bounds.first)))
    }

    /// Returns whether this range has more than its even share of `max_bytes`. Some range of a too large stream has.
    fn exceeds_share(&self, max_bytes: u64) -> bool {
        let (bytes, partitions) = (self.sum(Partition::bytes), self.stream.settings.partitions);
        u128::from(bytes) * u128::from(partitions) > u128::from(max_bytes) * self.logs.len() as u128
    }
}

impl SessionRange {
    /// Returns the results of `find` for the open streams, if this node leads the range.
    fn find_in_led<T>(&self, find: impl Fn(&StreamState) -> Option<T>) -> Vec<T> {
        let state = self.shared().state.lock();
        let led = state.streams.streams.values().filter(|_| state.leads() && !state.is_closed());
        led.filter(|it| it.stream.stage == Stage::Open).filter_map(find).collect()
    }

    async fn trim_by_age(&self) -> Result<(), StreamError> {
        let now = self.clock.wall();
        let due = |it: &StreamState| it.outdated(now).or_else(|| it.has_abandoned_position().then_some(Cut::FIRST));
        for (id, cut) in self.find_in_led(|state| Some((state.stream.id, due(state)?))) {
            let cuts = self.divide(id, cut).await?.offsets;
            self.change_stream(&self.trim_command(id, cuts, self.foreign(id, cut).await)).await?;
        }
        Ok(())
    }

    /// Stores the losses of the seeks that this replica has applied during the upgrade from release 0.3.0.
    async fn recount(&self) -> Result<(), StreamError> {
        let commands: Vec<_> = {
            let state = self.shared().state.lock();
            let open = state.streams.streams.values().filter(|it| it.stream.stage == Stage::Open && !state.is_closed());
            let due = open.flat_map(|it| it.groups.values()).filter(|group| group.unstored_losses() > 0);
            due.map(|it| StreamCommand::Recount { id: it.stream, group: it.group.clone(), skipped: it.skipped.clone() })
                .collect()
        };
        worst(join_all(commands.iter().filter(|_| self.has_details()).map(|it| self.change_stream(it))).await)
    }

    fn trim_command(&self, id: StreamId, cuts: Vec<(u8, u64)>, foreign: Foreign) -> StreamCommand {
        if self.has_details() {
            StreamCommand::CountingTrim { id, cuts, foreign }
        } else {
            StreamCommand::Trim { id, cuts }
        }
    }

    /// Counts the waiting messages before a cut that are outside the filters of their groups. A failure only makes the
    /// losses too high, so it holds nothing up.
    async fn foreign(&self, id: StreamId, cut: Cut) -> Foreign {
        census(self, id, cut).await.unwrap_or_default().foreign
    }
}

async fn census(range: &SessionRange, id: StreamId, cut: Cut) -> Result<Census, InboxError> {
    timeout(ANSWERS_WITHIN, range.census(id, cut)).await.unwrap_or_else(|_| Err(late()))
}

/// Like [`SessionRange::foreign`], for several ranges.
pub(super) async fn foreign_in(ranges: &[&SessionRange], id: StreamId, cut: Cut) -> Foreign {
    let mut all = Foreign::default();
    for Foreign(groups) in join_all(ranges.iter().map(|range| range.foreign(id, cut))).await {
        groups.into_iter().for_each(|(group, spans)| all.0.entry(group).or_default().extend(spans));
    }
    all
}

async fn divide(range: &SessionRange, id: StreamId, cut: Cut) -> Result<Division, InboxError> {
    timeout(ANSWERS_WITHIN, range.divide(id, cut)).await.unwrap_or_else(|_| Err(late()))
}

async fn divide_all(ranges: &[&SessionRange], id: StreamId, cut: Cut) -> Result<Division, InboxError> {
    Ok(try_join_all(ranges.iter().map(|range| divide(range, id, cut))).await?.into_iter().sum())
}

/// Finds the cut after which these ranges together have a little less than `max_bytes`, unless they fit already.
/// `whole` is their division at [`Cut::FIRST`].
async fn cut_for_size(
    ranges: &[&SessionRange],
    id: StreamId,
    whole: &Division,
    max_bytes: u64,
    keeps_last: bool,
) -> Result<Option<Cut>, InboxError> {
    let Some((oldest, newest)) = whole.times.filter(|_| whole.bytes_after > max_bytes) else { return Ok(None) };
    let (mut low, mut high) = (Cut::before(oldest), Cut::before(WallMs(newest.0 + 1)));
    let (mut low_fits, mut high_empties) = (false, true);
    let spare = max_bytes / SPARE_PART;
    while let Some(middle) = low.halfway_to(high) {
        match divide_all(ranges, id, middle).await?.bytes_after {
            kept if kept > max_bytes - spare => (low, low_fits) = (middle, kept <= max_bytes),
            kept if kept >= max_bytes - spare - spare / 2 => return Ok(Some(middle)),
            kept => (high, high_empties) = (middle, kept == 0),
        }
    }
    // A large message lies between the two cuts. It stays if there is room, or if it may stay as the last one.
    Ok(Some(if low_fits || (high_empties && keeps_last) { low } else { high }))
}

impl Streams<'_> {
    /// Applies the retention of the streams that are too old or too large in a range that this node leads. `catalog`
    /// has the limits that follow from quotas. Also stores the losses that an upgrade has left unstored.
    ///
    /// # Errors
    /// Fails if a range can't be read or changed.
    pub async fn trim(self, catalog: &Catalog) -> Result<(), StreamError> {
        let mut results = join_all(self.ranges().iter().map(|range| range.trim_by_age())).await;
        let large = |it: &StreamState| {
            it.exceeds_share(catalog.max_bytes(&it.stream)).then(|| (it.stream.id, it.stream.clone()))
        };
        let large: BTreeMap<_, _> = self.ranges().iter().flat_map(|range| range.find_in_led(large)).collect();
        results.extend(join_all(large.values().map(|stream| self.trim_by_size(stream, catalog))).await);
        results.extend(join_all(self.ranges().iter().map(|range| range.recount())).await);
        worst(results)
    }

    /// Cuts all ranges at the same time. Silent ones count as empty. Several leaders may do this at once, because each
    /// keeps the newest messages up to the limit.
    async fn trim_by_size(self, stream: &Stream, catalog: &Catalog) -> Result<(), StreamError> {
        let (id, all) = (stream.id, self.ranges());
        let answers = join_all(all.iter().map(|range| divide(range, id, Cut::FIRST))).await;
        let answered = all.iter().zip(answers).filter_map(|(range, answer)| Some((&**range, answer.ok()?)));
        let (ranges, parts): (Vec<_>, Vec<_>) = answered.unzip();
        let whole = parts.into_iter().sum();
        let (max_bytes, keeps_last) = (catalog.max_bytes(stream), catalog.keeps_last(stream));
        let Some(cut) = cut_for_size(&ranges, id, &whole, max_bytes, keeps_last).await? else { return Ok(()) };
        let offsets = divide_all(&ranges, id, cut).await?.offsets;
        let foreign = foreign_in(&ranges, id, cut).await;
        let trim = |range: &SessionRange, partitions: Vec<u8>| {
            let cuts: Vec<_> =
                offsets.iter().filter(|(partition, _)| partitions.contains(partition)).copied().collect();
            (!cuts.is_empty()).then(|| range.trim_command(id, cuts, foreign.part(None, &partitions)))
        };
        self.change(stream, trim).await
    }

    /// Returns for each group how many of its waiting messages lie `before` a place, or would be removed to fit the
    /// stream into `max_bytes`.
    ///
    /// # Errors
    /// Fails if a range does not answer.
    pub async fn unread(self, id: StreamId, before: Start, max_bytes: u64) -> Result<BTreeMap<Group, u64>, InboxError> {
        let ranges: Vec<_> = self.ranges().iter().map(|range| &**range).collect();
        let whole = divide_all(&ranges, id, Cut::FIRST).await?;
        let for_size = cut_for_size(&ranges, id, &whole, max_bytes, true).await?.unwrap_or(Cut::FIRST);
        let mut all = BTreeMap::new();
        for part in try_join_all(ranges.iter().map(|range| census(range, id, for_size.max(before.into())))).await? {
            part.unread.into_iter().for_each(|(group, unread)| *all.entry(group).or_default() += unread);
        }
        Ok(all)
    }
}
