//! Counts what a tenant uses: on this node as it happens, and in the whole cluster once a second.

use super::Tenant;
use super::quotas::Quota;
use base_types::NodeRun;
use crossbeam_utils::CachePadded;
use parking_lot::{Mutex, MutexGuard};
use std::ops::{AddAssign, Index, IndexMut};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use telemetry::Counter;

/// Quotas for the data in the ranges.
const STORED: [Quota; 5] =
    [Quota::Sessions, Quota::PersistentSubscriptions, Quota::SessionBytes, Quota::RetainTopics, Quota::RetainBytes];

/// Figure about the messages of a tenant for which there is no quota. Nodes send each other the figures in this order,
/// so a new one belongs at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    Received,
    Sent,
    /// Bytes of the received payloads.
    ReceivedBytes,
    SentBytes,
    Dropped,
    ReceivedPerSecond,
    SentPerSecond,
}

/// Usage of a tenant on one node, or on several together. Only the leader of a range counts what is stored in it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Figures {
    quotas: [u64; Quota::ALL.len()],
    traffic: [u64; Traffic::SentPerSecond as usize + 1],
    /// One bit for each range in which stored data was counted.
    pub ranges: u64,
}

macro_rules! index {
    ($($index:ty => $field:ident),*) => {$(
        impl Index<$index> for Figures {
            type Output = u64;

            fn index(&self, index: $index) -> &u64 {
                &self.$field[index as usize]
            }
        }

        impl IndexMut<$index> for Figures {
            fn index_mut(&mut self, index: $index) -> &mut u64 {
                &mut self.$field[index as usize]
            }
        }
    )*};
}
index!(Quota => quotas, Traffic => traffic);

impl AddAssign<&Self> for Figures {
    fn add_assign(&mut self, other: &Self) {
        let pairs = self.quotas.iter_mut().zip(other.quotas).chain(self.traffic.iter_mut().zip(other.traffic));
        pairs.for_each(|(sum, more)| *sum = sum.saturating_add(more));
    }
}

impl Figures {
    /// Returns the figures as they are sent to other nodes.
    pub fn lists(&self) -> (&[u64], &[u64], u64) {
        (&self.quotas, &self.traffic, self.ranges)
    }

    /// Reads the figures of another node, whose release may know more or fewer of them.
    pub fn from_lists(quotas: &[u64], traffic: &[u64], ranges: u64) -> Self {
        let at = |list: &[u64], index: usize| list.get(index).copied().unwrap_or(0);
        Self {
            quotas: std::array::from_fn(|i| at(quotas, i)),
            traffic: std::array::from_fn(|i| at(traffic, i)),
            ranges,
        }
    }

    pub fn stored_bytes(&self) -> u64 {
        self[Quota::SessionBytes] + self[Quota::RetainBytes]
    }

    pub fn subscriptions(&self) -> u64 {
        self[Quota::PersistentSubscriptions] + self[Quota::TransientSubscriptions]
    }

    /// Returns whether the tenant has clients or data.
    pub fn is_in_use(&self) -> bool {
        self.quotas.iter().any(|used| *used > 0)
    }
}

/// Counters of a tenant that one shard updates.
#[derive(Debug, Default)]
pub struct ShardCounters {
    pub received: Counter,
    pub received_bytes: Counter,
    pub sent: Counter,
    pub sent_bytes: Counter,
    pub dropped: Counter,
    /// All bytes that were read from the clients.
    pub(crate) read_bytes: Counter,
    pub(crate) connects: Counter,
    /// Time for which the shard has worked for the tenant while several tenants had clients.
    pub busy_nanos: Counter,
}

/// Usage of a tenant that ends with the connections of its clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Clients {
    pub(crate) connections: u64,
    /// Subscriptions of clean sessions.
    pub(crate) subscriptions: u64,
}

/// Usage of a tenant on other nodes, as they have reported it just now rather than in the last census.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Recount {
    pub(crate) others: Clients,
    /// Whether one of these nodes still has a connection of the client that caused the recount.
    pub(crate) has_client: bool,
}

/// Clients of a tenant on another node.
#[derive(Debug)]
pub(super) struct OnNode {
    pub(super) node: NodeRun,
    pub(super) clients: Clients,
    /// Whether the node has failed or is being drained, so that its clients are expected on other nodes.
    pub(super) is_leaving: bool,
}

/// Figures of the other nodes.
#[derive(Debug, Default)]
pub struct Others {
    pub(crate) sum: Figures,
    /// Nodes on which the tenant has clients.
    pub(super) nodes: Vec<OnNode>,
    /// Number of nodes at which clients have connected in the last second, and from whose clients they have read.
    pub(super) connecting: u64,
    pub(super) reading: u64,
    /// Whether two nodes have counted the same range.
    overlap: bool,
}

impl Others {
    pub fn add(&mut self, run: NodeRun, is_leaving: bool, node: &Figures) {
        let clients =
            Clients { connections: node[Quota::Connections], subscriptions: node[Quota::TransientSubscriptions] };
        self.nodes.extend((clients.connections > 0).then_some(OnNode { node: run, clients, is_leaving }));
        self.overlap |= self.sum.ranges & node.ranges != 0;
        self.sum += node;
        self.sum.ranges |= node.ranges;
        self.connecting += u64::from(node[Quota::ConnectRate] > 0);
        self.reading += u64::from(node[Quota::InboundRate] > 0);
    }
}

/// Result of the last census, and what the next one has counted so far.
#[derive(Debug, Default)]
pub struct Tally {
    pub own: Figures,
    pub(super) others: Others,
    /// Figures of the whole cluster.
    pub all: Figures,
    pub next_own: Figures,
    pub next_others: Others,
    /// Data in local replicas of ranges that no leader has reported. It counts here, but is not shared.
    next_unreported: Figures,
    /// Counters of the last census that are in `own` only as rates.
    connects: u64,
    read_bytes: u64,
    /// Part of the [totals](Meter::totals) that belongs to deleted tenants with this name.
    of_deleted: Figures,
}

impl Tally {
    /// Counts data in the ranges that this node leads.
    pub fn add_own(&mut self, ranges: u64, used: &[(Quota, u64)]) {
        used.iter().for_each(|(quota, more)| self.next_own[*quota] += more);
        self.next_own.ranges |= ranges;
    }

    /// Counts data in a replica that does not lead, unless a leader has reported its ranges to the next census.
    pub fn add_unreported(&mut self, ranges: u64, used: &[(Quota, u64)]) {
        if (self.next_own.ranges | self.next_others.sum.ranges) & ranges == 0 {
            used.iter().for_each(|(quota, more)| self.next_unreported[*quota] += more);
        }
    }
}

/// Counters of a tenant.
#[derive(Debug)]
pub struct Meter {
    shards: Box<[CachePadded<ShardCounters>]>,
    /// Number of clients on this node.
    pub(super) connections: AtomicU64,
    /// Bytes of the messages from the HTTP API.
    pub(super) requested_bytes: AtomicU64,
    tally: Mutex<Tally>,
}

impl Meter {
    pub(super) fn new(shards: usize) -> Self {
        let shards = (0..shards).map(|_| CachePadded::default()).collect();
        Self { shards, connections: AtomicU64::new(0), requested_bytes: AtomicU64::new(0), tally: Mutex::default() }
    }

    /// Returns the counters that only the shard with this index may change.
    pub(crate) fn of_shard(&self, index: u16) -> &ShardCounters {
        &self.shards[usize::from(index)]
    }

    pub fn sum(&self, counter: fn(&ShardCounters) -> &Counter) -> u64 {
        self.shards.iter().map(|shard| counter(shard).get()).sum()
    }

    /// Returns the counters that a census reports as totals.
    fn totals(&self) -> [(Traffic, u64); 5] {
        [
            (Traffic::Received, self.sum(|it| &it.received)),
            (Traffic::ReceivedBytes, self.sum(|it| &it.received_bytes)),
            (Traffic::Sent, self.sum(|it| &it.sent)),
            (Traffic::SentBytes, self.sum(|it| &it.sent_bytes)),
            (Traffic::Dropped, self.sum(|it| &it.dropped)),
        ]
    }

    pub fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock()
    }
}

impl Tenant {
    pub(crate) fn connections_here(&self) -> u64 {
        self.meter.connections.load(Ordering::Relaxed)
    }

    /// Discards the cluster's figures of the last census, and lets the totals of the next one begin at 0. The counters
    /// stay, because only their shards may change them.
    pub(crate) fn forget_usage(&self) {
        let mut tally = self.meter.tally();
        for (figure, total) in self.meter.totals() {
            tally.of_deleted[figure] = total;
        }
        tally.all = Figures::default();
        self.update_limits(&tally);
    }

    /// Returns the clients on another node at the last census.
    pub(crate) fn clients_on(&self, node: NodeRun) -> Clients {
        self.meter.tally().others.nodes.iter().find(|on| on.node == node).map(|on| on.clients).unwrap_or_default()
    }

    /// Completes a census that comes `passed` after the one before. Returns whether the figures of this node have
    /// changed, and those of the cluster.
    pub fn complete_census(&self, passed: Duration) -> (bool, Figures) {
        let (meter, mut tally) = (&self.meter, self.meter.tally());
        let millis = u64::try_from(passed.as_millis()).unwrap_or(u64::MAX).max(1);
        let rate = |now: u64, before: u64| (now.saturating_sub(before).saturating_mul(1000)).div_ceil(millis);
        let connects = meter.sum(|it| &it.connects);
        let read_bytes = meter.sum(|it| &it.read_bytes) + meter.requested_bytes.load(Ordering::Relaxed);
        let mut own = std::mem::take(&mut tally.next_own);
        own[Quota::Connections] = self.connections_here();
        own[Quota::ConnectRate] = rate(connects, tally.connects);
        own[Quota::InboundRate] = rate(read_bytes, tally.read_bytes);
        let of_deleted = tally.of_deleted;
        for (figure, total) in meter.totals() {
            own[figure] = total.saturating_sub(of_deleted[figure]);
        }
        own[Traffic::ReceivedPerSecond] = rate(own[Traffic::Received], tally.own[Traffic::Received]);
        own[Traffic::SentPerSecond] = rate(own[Traffic::Sent], tally.own[Traffic::Sent]);

        let (has_changed, others) = (own != tally.own, std::mem::take(&mut tally.next_others));
        let mut all = own;
        all += &others.sum;
        all += &tally.next_unreported;
        // After a change of leader, the figures of the old one last for some seconds, and must not count twice.
        if others.overlap || own.ranges & others.sum.ranges != 0 {
            STORED.into_iter().for_each(|quota| all[quota] = all[quota].min(tally.all[quota]));
        }
        let is_same = !has_changed && all == tally.all;
        *tally = Tally { own, others, all, connects, read_bytes, of_deleted, ..Tally::default() };
        self.forget_granted();
        if !is_same {
            self.update_limits(&tally);
        }
        (has_changed, all)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::{Incarnation, NodeId, TenantId};
    use std::sync::Arc;

    #[test]
    fn a_local_replica_counts_only_while_no_leader_reports_its_range() {
        let tenant = Tenant::new(TenantId::default(), Arc::default(), 0, 1);
        let node = NodeRun { node: NodeId(1), incarnation: Incarnation(1) };
        let census = |reported: u64| {
            let mut leader = Figures { ranges: reported, ..Figures::default() };
            leader[Quota::SessionBytes] = 100;
            tenant.meter.tally().next_others.add(node, false, &leader);
            tenant.meter.tally().add_unreported(0b01, &[(Quota::SessionBytes, 7)]);
            let (has_changed, all) = tenant.complete_census(Duration::from_secs(1));
            assert!(!has_changed, "there is nothing to share");
            all[Quota::SessionBytes]
        };
        assert_eq!([0b11, 0b10, 0b11].map(census), [100, 107, 100]);
    }

    #[test]
    fn the_last_census_of_a_deleted_tenant_is_forgotten_before_the_next_one() {
        let tenant = Tenant::new(TenantId::default(), Arc::default(), 0, 1);
        tenant.meter.tally().add_own(0, &[(Quota::TransientSubscriptions, 1)]);
        assert!(tenant.complete_census(Duration::from_secs(1)).1.is_in_use());
        tenant.forget_usage();
        assert!(!tenant.meter.tally().all.is_in_use());
    }

    #[test]
    fn a_range_counts_once_while_its_old_and_its_new_leader_report_it() {
        let tenant = Tenant::new(TenantId::default(), Arc::default(), 0, 1);
        let counted = |(ranges, bytes): (u64, u64)| {
            let mut figures = Figures { ranges, ..Figures::default() };
            figures[Quota::SessionBytes] = bytes;
            figures
        };
        let node = NodeRun { node: NodeId(1), incarnation: Incarnation(1) };
        let census = |own, others: [(u64, u64); 2]| {
            tenant.meter.tally().next_own = counted(own);
            others.iter().for_each(|other| tenant.meter.tally().next_others.add(node, false, &counted(*other)));
            tenant.complete_census(Duration::from_secs(1)).1[Quota::SessionBytes]
        };
        assert_eq!(census((0b01, 10), [(0b10, 50), (0, 0)]), 60);
        assert_eq!(census((0b01, 10), [(0b10, 50), (0b10, 50)]), 60, "another node has taken over");
        assert_eq!(census((0b11, 60), [(0, 0), (0b10, 50)]), 60, "this node has taken over");
        assert_eq!(census((0b11, 70), [(0, 0), (0, 0)]), 70);
    }
}
