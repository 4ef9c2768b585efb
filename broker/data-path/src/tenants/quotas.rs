//! Quotas: limits for all clients of a tenant together, in the whole cluster.
//!
//! A node knows the usage of the others from the last census, so a tenant can exceed a quota by what it adds in about a
//! second. Quotas are checked before a command is proposed, never when a store applies it. Connections and
//! subscriptions are recounted before they are refused (`delivery/remote/recount.rs`), so that a failover never is.

use super::Tenant;
use super::admission::Displaced;
use super::rate::Rate;
use super::usage::{Recount, Tally};
use base_types::{Message, TopicFilter};
use mqtt_session::Settings;
use parking_lot::Mutex;
use retain_store::RetainStore;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Time between two reports that one tenant has reached one quota.
const REPORT_EVERY: Duration = Duration::from_secs(10);
/// Maximum time for which the bandwidth quota delays an HTTP request.
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(3);
/// Minimum number of bytes by which deletions of retained messages may exceed the quota for queues.
const DELETABLE_MARGIN: u64 = 4096;

/// Nodes send each other their usage in this order, so a new quota belongs at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quota {
    Connections,
    ConnectRate,
    Sessions,
    PersistentSubscriptions,
    TransientSubscriptions,
    SessionBytes,
    RetainTopics,
    RetainBytes,
    InboundRate,
}

impl Quota {
    pub const ALL: [Self; 9] = [
        Self::Connections,
        Self::ConnectRate,
        Self::Sessions,
        Self::PersistentSubscriptions,
        Self::TransientSubscriptions,
        Self::SessionBytes,
        Self::RetainTopics,
        Self::RetainBytes,
        Self::InboundRate,
    ];

    /// Returns the name of the setting.
    pub fn name(self) -> &'static str {
        match self {
            Self::Connections => "TotalConnections",
            Self::ConnectRate => "TotalConnectPerSecond",
            Self::Sessions => "TotalPersistentSessions",
            Self::PersistentSubscriptions => "TotalPersistentSubscriptions",
            Self::TransientSubscriptions => "TotalTransientSubscriptions",
            Self::SessionBytes => "TotalPersistentSessionSpaceBytes",
            Self::RetainTopics => "TotalRetainTopics",
            Self::RetainBytes => "TotalRetainMessageSpaceBytes",
            Self::InboundRate => "TotalInboundBytesPerSecond",
        }
    }

    /// Returns the limit, if there is one.
    pub fn limit(self, settings: &Settings) -> Option<u64> {
        let limit = match self {
            Self::Connections => settings.total_connections,
            Self::ConnectRate => settings.total_connect_per_second,
            Self::Sessions => settings.total_persistent_sessions,
            Self::PersistentSubscriptions => settings.total_persistent_subscriptions,
            Self::TransientSubscriptions => settings.total_transient_subscriptions,
            Self::SessionBytes => settings.total_session_bytes,
            Self::RetainTopics => settings.total_retain_topics,
            Self::RetainBytes => settings.total_retain_bytes,
            Self::InboundRate => settings.total_inbound_bytes_per_second,
        };
        (limit > 0).then_some(limit)
    }
}

/// Reason why a tenant does not get more of something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    Quota(Quota),
    /// The disk has an alarm, and the tenant stores more than the average.
    DiskShare,
}

impl Shortage {
    const COUNT: usize = Quota::ALL.len() + 1;

    pub fn all() -> impl Iterator<Item = Self> {
        Quota::ALL.into_iter().map(Self::Quota).chain([Self::DiskShare])
    }

    fn index(self) -> usize {
        if let Self::Quota(quota) = self { quota as usize } else { Quota::ALL.len() }
    }

    /// Returns the reason why a tenant gets no more of something, for log messages and events.
    pub fn text(self) -> &'static str {
        let Self::Quota(quota) = self else {
            return "the disk fills up (diskAlarmPercent), and the tenant stores more than the average tenant";
        };
        match quota {
            Quota::Connections => "the tenant has as many connected clients as TotalConnections allows",
            Quota::ConnectRate => "the clients of the tenant connect faster than TotalConnectPerSecond allows",
            Quota::Sessions => "the tenant has as many stored sessions as TotalPersistentSessions allows",
            Quota::PersistentSubscriptions => {
                "the tenant has as many subscriptions as TotalPersistentSubscriptions allows"
            }
            Quota::TransientSubscriptions => {
                "the tenant has as many subscriptions as TotalTransientSubscriptions allows"
            }
            Quota::SessionBytes => {
                "the queues of the tenant have as many bytes as TotalPersistentSessionSpaceBytes allows"
            }
            Quota::RetainTopics => "the tenant has as many retained messages as TotalRetainTopics allows",
            Quota::RetainBytes => "the tenant would retain more bytes than TotalRetainMessageSpaceBytes allows",
            Quota::InboundRate => "the clients of the tenant send faster than TotalInboundBytesPerSecond allows",
        }
    }

    /// Returns the name of the setting behind the shortage.
    pub fn setting(self) -> &'static str {
        if let Self::Quota(quota) = self { quota.name() } else { "diskAlarmPercent" }
    }
}

/// State of a tenant's quotas on this node.
#[derive(Debug, Default)]
pub(super) struct Limits {
    pub(super) connects: Rate,
    pub(super) displaced: Mutex<Displaced>,
    inbound: Rate,
    /// Number of new sessions that are not counted among the stored ones yet.
    pub(super) admitted: AtomicU64,
    /// Number of persistent subscriptions that this node has granted since the last census.
    granted: AtomicU64,
    has_full_queues: AtomicBool,
    /// Bytes of deletions that may still be queued while the queues are full.
    deletable: AtomicU64,
    exceeds_disk_share: AtomicBool,
    refusals: Mutex<[Refusals; Shortage::COUNT]>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Refusals {
    count: u64,
    /// Value of `count` at the last report, and the time of that report.
    reported: Option<(u64, Instant)>,
}

impl Tenant {
    /// Applies new settings, or a new census.
    pub(super) fn update_limits(&self, Tally { others, all, .. }: &Tally) {
        let (settings, limits) = (self.settings(), &self.limits);
        limits.connects.share(settings.total_connect_per_second, others.sum[Quota::ConnectRate], others.connecting);
        limits.inbound.share(settings.total_inbound_bytes_per_second, others.sum[Quota::InboundRate], others.reading);
        let is_full = Quota::SessionBytes.limit(&settings).is_some_and(|limit| all[Quota::SessionBytes] >= limit);
        if !limits.has_full_queues.load(Ordering::Relaxed) {
            // Enough for all retained messages, with a margin for those that this census has missed.
            let deletable = all[Quota::RetainBytes].saturating_add(settings.total_session_bytes.max(DELETABLE_MARGIN));
            limits.deletable.store(deletable, Ordering::Relaxed);
        }
        limits.has_full_queues.store(is_full, Ordering::Relaxed);
    }

    pub(super) fn forget_granted(&self) {
        self.limits.granted.store(0, Ordering::Relaxed);
    }

    pub fn set_exceeds_disk_share(&self, exceeds: bool) {
        self.limits.exceeds_disk_share.store(exceeds, Ordering::Relaxed);
    }

    /// Counts bytes that were read from a client. Returns the time for which the node must not read from it.
    #[inline]
    pub(crate) fn count_read(&self, shard: u16, now: Instant, bytes: u64) -> Option<Duration> {
        self.meter.of_shard(shard).read_bytes.add(bytes);
        self.limits.inbound.take(now, bytes)
    }

    /// Counts a message from the HTTP API against the bandwidth quota. Returns the time for which it must wait, or
    /// refuses it if that would be longer than [`REQUEST_WAIT_MAX`].
    pub fn count_request(&self, now: Instant, message: &Message) -> Result<Duration, Shortage> {
        let (wait, bytes) = (self.limits.inbound.take(now, 0).unwrap_or_default(), message.cost() as u64);
        if wait > REQUEST_WAIT_MAX {
            return Err(Shortage::Quota(Quota::InboundRate));
        }
        self.meter.requested_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.limits.inbound.take(now, bytes);
        Ok(wait)
    }

    /// Returns whether the clients of the tenant have sent more than its quota allows.
    pub(crate) fn sends_too_fast(&self, now: Instant) -> bool {
        self.limits.inbound.take(now, 0).is_some()
    }

    /// Returns whether a persistent session may have a new subscription, and counts it then.
    pub fn grant_persistent_subscription(&self) -> bool {
        let Some(limit) = Quota::PersistentSubscriptions.limit(&self.settings()) else { return true };
        let tally = self.meter.tally();
        let has_room = tally.all[Quota::PersistentSubscriptions] + self.limits.granted.load(Ordering::Relaxed) < limit;
        self.limits.granted.fetch_add(has_room.into(), Ordering::Relaxed);
        has_room
    }

    /// Returns whether a new subscription may replace one of `ended` that the last census may still count.
    pub(crate) fn may_replace_persistent_subscription(&self, ended: u64) -> bool {
        let counted = self.meter.tally().all[Quota::PersistentSubscriptions];
        let limit = Quota::PersistentSubscriptions.limit(&self.settings());
        ended > 0 && limit.is_none_or(|limit| counted.saturating_sub(ended) < limit)
    }

    /// Returns how many subscriptions without a persistent session the tenant may have on this node. Without a
    /// `recount`, the last census gives the usage of the other nodes.
    pub(crate) fn transient_subscriptions_max(&self, recount: Option<Recount>) -> u64 {
        let counted = || self.meter.tally().others.sum[Quota::TransientSubscriptions];
        let left = |limit: u64| limit.saturating_sub(recount.map_or_else(counted, |it| it.others.subscriptions));
        Quota::TransientSubscriptions.limit(&self.settings()).map_or(u64::MAX, left)
    }

    fn disk_shortage(&self) -> Option<Shortage> {
        self.limits.exceeds_disk_share.load(Ordering::Relaxed).then_some(Shortage::DiskShare)
    }

    /// Returns the reason why no message may be queued for the tenant's persistent sessions, if there is one.
    pub(crate) fn queue_shortage(&self) -> Option<Shortage> {
        let is_full = self.limits.has_full_queues.load(Ordering::Relaxed);
        is_full.then_some(Shortage::Quota(Quota::SessionBytes)).or_else(|| self.disk_shortage())
    }

    /// Returns whether the queues have used nine tenths of their quota, or the tenant exceeds its share of the disk.
    pub fn has_nearly_full_queues(&self) -> bool {
        let is_near = |limit: u64| self.meter.tally().all[Quota::SessionBytes] >= limit - limit / 10;
        Quota::SessionBytes.limit(&self.settings()).is_some_and(is_near) || self.disk_shortage().is_some()
    }

    /// Returns the reason why a message may not become the retained one of its topic, if there is one. A message that
    /// needs no more room than the one that it replaces always may.
    pub(crate) fn retain_shortage(&self, store: &RetainStore, message: &Message) -> Option<Shortage> {
        let settings = self.settings();
        let [topics_max, bytes_max] = [Quota::RetainTopics, Quota::RetainBytes].map(|quota| quota.limit(&settings));
        let (disk, bytes) = (self.disk_shortage(), message.cost() as u64);
        if message.payload.is_empty() || topics_max.or(bytes_max).is_none() && disk.is_none() {
            return None;
        }
        let used = store.usage_of(&self.id);
        let shortage = |replaced: Option<u64>| {
            let more = bytes.saturating_sub(replaced.unwrap_or(0));
            if replaced.is_none() && topics_max.is_some_and(|max| used.topics >= max) {
                Some(Shortage::Quota(Quota::RetainTopics))
            } else if more > 0 && bytes_max.is_some_and(|max| used.bytes + more > max) {
                Some(Shortage::Quota(Quota::RetainBytes))
            } else {
                disk.filter(|_| more > 0)
            }
        };
        // The disk is read only for a message that has no room as a new one.
        shortage(None)?;
        shortage(self.retained_size(store, message))
    }

    /// Returns the size of the retained message that `message` would replace, if there is one.
    fn retained_size(&self, store: &RetainStore, message: &Message) -> Option<u64> {
        let topic = TopicFilter::new(message.topic.as_str().to_owned()).ok()?;
        Some(store.matches(&self.id, &topic, None, 1).ok()?.pop()?.cost() as u64)
    }

    /// Returns whether a message may be queued despite a shortage, because it deletes a retained message that is at
    /// least as large. Counts it then, so that a tenant can't fill its queues by retaining and deleting in turn.
    pub(crate) fn grant_deletion(&self, store: &RetainStore, message: &Message) -> bool {
        let bytes = message.cost() as u64;
        let spend = |left: u64| left.checked_sub(bytes);
        message.retain
            && message.payload.is_empty()
            && self.retained_size(store, message).is_some_and(|freed| bytes <= freed)
            && (!self.limits.has_full_queues.load(Ordering::Relaxed)
                || self.limits.deletable.try_update(Ordering::Relaxed, Ordering::Relaxed, spend).is_ok())
    }

    /// Counts a refusal. Returns the number of refusals since the last report, if it is time for the next one.
    pub(crate) fn count_refusal(&self, shortage: Shortage, now: Instant) -> Option<u64> {
        let Refusals { count, reported } = &mut self.limits.refusals.lock()[shortage.index()];
        *count += 1;
        if reported.is_some_and(|(_, at)| now < at + REPORT_EVERY) {
            return None;
        }
        Some(*count - reported.replace((*count, now)).map_or(0, |(before, _)| before))
    }

    pub(crate) fn forget_refusals(&self) {
        self.limits.refusals.lock().fill(Refusals::default());
    }

    pub fn refusals(&self, shortage: Shortage) -> u64 {
        self.limits.refusals.lock()[shortage.index()].count
    }
}
