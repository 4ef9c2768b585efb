//! Counts what each tenant uses on this node once a second, shares it by gossip, and adds the figures of the other
//! nodes.

mod expired;

use crate::cluster::is_draining;
use base_cluster::Cluster;
use base_types::{NodeId, NodeRun, TenantId};
use bytes::Bytes;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::tenants::Tenant;
use hermod_data_path::tenants::quotas::Quota;
use hermod_data_path::tenants::usage::{Figures, Tally};
use inbox_store::TenantUsage;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tracing::debug;

pub(super) const COUNT_EVERY: Duration = Duration::from_secs(1);
/// Number of values by which a node shares its figures. Gossip sends only the values that have changed, so idle tenants
/// cause little traffic.
const PARTS: usize = 64;
/// A tenant with less than this part of the disk is not the reason why the disk fills up.
const NEGLIGIBLE_PART: u64 = 1000;
/// Bit in [`Figures::ranges`] for the range of the retained messages. The lower ones are for the sessions.
const RETAIN_RANGE: u64 = 1 << u8::BITS;

/// Figures of some tenants on another node, as they were shared and decoded.
struct Part {
    shared: Bytes,
    tenants: Vec<(TenantId, Figures)>,
}

/// Name of a tenant with [`Figures::lists`], as JSON has them.
type Shared = (String, (Vec<u64>, Vec<u64>, u64));

struct Census {
    node: Arc<Node>,
    cluster: Option<Cluster>,
    keys: [String; PARTS],
    parts: HashMap<(NodeId, usize), Part>,
    /// Other nodes that are being drained or stopped.
    draining: Vec<NodeRun>,
}

/// Takes a census each second, until `stop`.
pub(super) async fn run(node: Arc<Node>, cluster: Option<Cluster>, stop: CancellationToken) {
    let keys = std::array::from_fn(|part| format!("tenant-usage/{part}"));
    let mut last = node.clock.now();
    let searched = Arc::clone(&node);
    let mut search = pin!(expired::run(&searched));
    let mut census = Census { node, cluster, keys, parts: HashMap::new(), draining: Vec::new() };
    loop {
        let now = census.node.clock.now();
        census.take(now.duration_since(std::mem::replace(&mut last, now)));
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(COUNT_EVERY) => {}
            () = census.follow_drains() => {}
            () = &mut search => {}
        }
    }
}

fn part_of(tenant: &TenantId) -> usize {
    let mut hasher = DefaultHasher::new();
    tenant.hash(&mut hasher);
    (hasher.finish() % PARTS as u64) as usize
}

fn decode(shared: &[u8]) -> Vec<(TenantId, Figures)> {
    let lists: Vec<Shared> = serde_json::from_slice(shared).unwrap_or_default();
    let tenant = |(name, (quotas, traffic, ranges)): Shared| {
        Some((TenantId::new(name).ok()?, Figures::from_lists(&quotas, &traffic, ranges)))
    };
    lists.into_iter().filter_map(tenant).collect()
}

impl Census {
    fn serves(&self, node: NodeRun) -> bool {
        self.node.reaches(node) && !self.draining.contains(&node)
    }

    fn expect_failovers(&self, tenants: &[Arc<Tenant>]) {
        let now = self.node.clock.now();
        tenants.iter().for_each(|tenant| tenant.expect_failovers(&|node| self.serves(node), now));
    }

    /// Notices at once when a node begins to drain, because its clients may arrive before the next census. Never
    /// returns.
    async fn follow_drains(&mut self) {
        if let Some(cluster) = self.cluster.clone() {
            let mut facts = cluster.facts();
            facts.mark_changed();
            while facts.changed().await.is_ok() {
                let (members, facts) = (cluster.members().borrow().clone(), facts.borrow().clone());
                let peers = members.live_peers().map(|member| member.run);
                let draining: Vec<_> = peers.filter(|run| is_draining(&facts, run.node)).collect();
                if draining != self.draining {
                    self.draining = draining;
                    self.expect_failovers(&self.node.tenants.all());
                }
            }
        }
        std::future::pending().await
    }

    fn take(&mut self, passed: Duration) {
        self.count_stored();
        self.add_other_nodes();
        // Local replicas stand in for ranges without a leader.
        self.count_ranges(self.node.inbox.followed_usage(), !self.node.retain.leads(), Tally::add_unreported);
        let tenants = self.node.tenants.all();
        self.expect_failovers(&tenants);
        let (mut changed, mut connected, mut in_use, mut stored) = ([false; PARTS], 0, 0, 0);
        for tenant in &tenants {
            let (has_changed, all) = tenant.complete_census(passed);
            if has_changed {
                changed[part_of(&tenant.id)] = true;
            }
            connected += usize::from(all[Quota::Connections] > 0);
            in_use += u64::from(all.is_in_use());
            stored += all.stored_bytes();
        }
        self.node.tenants.set_connected_in_cluster(connected);
        // A single tenant has exactly the average.
        let disk_share =
            self.node.disk.size_in_alarm().map(|size| (stored / in_use.max(1)).max(size / NEGLIGIBLE_PART));
        for tenant in &tenants {
            tenant.set_exceeds_disk_share(
                disk_share.is_some_and(|share| tenant.meter.tally().all.stored_bytes() > share),
            );
        }
        if changed.contains(&true) {
            self.share(&tenants, &changed);
        }
        drop(tenants);
        self.node.tenants.forget_unused();
    }

    /// Counts the subscriptions on this node, and the data in the ranges that it leads.
    fn count_stored(&self) {
        self.count_ranges(self.node.inbox.usage(), self.node.retain.leads(), Tally::add_own);
        for (tenant, subscriptions) in self.node.live_subscriptions_by_tenant() {
            let tenant = self.node.tenants.find(&tenant);
            tenant.meter.tally().add_own(0, &[(Quota::TransientSubscriptions, subscriptions)]);
        }
    }

    /// Passes the usage in session ranges to `add`, and that of the retained messages if `with_retained`.
    fn count_ranges(
        &self,
        sessions: impl Iterator<Item = (u8, (TenantId, u64, TenantUsage))>,
        with_retained: bool,
        add: impl Fn(&mut Tally, u64, &[(Quota, u64)]),
    ) {
        let add = |tenant: &TenantId, ranges: u64, used: &[(Quota, u64)]| {
            add(&mut self.node.tenants.find(tenant).meter.tally(), ranges, used);
        };
        for (eighths, (tenant, sessions, usage)) in sessions {
            let subscriptions = (Quota::PersistentSubscriptions, usage.subscriptions);
            add(
                &tenant,
                eighths.into(),
                &[(Quota::Sessions, sessions), subscriptions, (Quota::SessionBytes, usage.bytes)],
            );
        }
        for (tenant, usage) in if with_retained { self.node.retain.usage() } else { Vec::new() } {
            add(&tenant, RETAIN_RANGE, &[(Quota::RetainTopics, usage.topics), (Quota::RetainBytes, usage.bytes)]);
        }
    }

    fn add_other_nodes(&mut self) {
        let Some(cluster) = &self.cluster else { return };
        let (members, facts) = (cluster.members().borrow().clone(), cluster.facts().borrow().clone());
        let mut before = std::mem::take(&mut self.parts);
        for run in members.live_peers().map(|member| member.run) {
            let (node, is_leaving) = (run.node, !self.serves(run));
            for (index, shared) in self.keys.iter().enumerate().filter_map(|(i, key)| Some((i, facts.get(node, key)?)))
            {
                let same = before.remove(&(node, index)).filter(|part| part.shared == *shared);
                let part = same.unwrap_or_else(|| Part { shared: shared.clone(), tenants: decode(shared) });
                for (id, figures) in &part.tenants {
                    // The totals of a tenant that has left must not keep it in use.
                    let tenants = &self.node.tenants;
                    let tenant = if figures.is_in_use() { Some(tenants.find(id)) } else { tenants.known(id) };
                    tenant.inspect(|tenant| tenant.meter.tally().next_others.add(run, is_leaving, figures));
                }
                self.parts.insert((node, index), part);
            }
        }
    }

    /// Shares the parts that have changed.
    fn share(&self, tenants: &[Arc<Tenant>], changed: &[bool; PARTS]) {
        let Some(cluster) = &self.cluster else { return };
        let mut parts: [Vec<(&str, Figures)>; PARTS] = std::array::from_fn(|_| Vec::new());
        for (tenant, part) in tenants.iter().map(|it| (it, part_of(&it.id))).filter(|(_, part)| changed[*part]) {
            let own = tenant.meter.tally().own;
            parts[part].extend((own != Figures::default()).then_some((tenant.id.as_str(), own)));
        }
        for ((key, part), _) in self.keys.iter().zip(&parts).zip(changed).filter(|(_, changed)| **changed) {
            let lists: Vec<_> = part.iter().map(|(name, figures)| (name, figures.lists())).collect();
            if let Err(error) = cluster.publish(key, serde_json::to_vec(&lists).unwrap_or_default()) {
                debug!(%error, "the other nodes don't learn what tenants use on this node, so quotas can be exceeded");
            }
        }
    }
}
