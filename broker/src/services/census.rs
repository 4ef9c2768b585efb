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
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::num::NonZeroU32;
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
    /// Each tenant with the generation for which the node has counted.
    tenants: Vec<(TenantId, u32, Figures)>,
}

/// Name of a tenant with [`Figures::lists`] and its generation, as JSON has them. Release 0.3.0 can't read a
/// generation, and knows only generation 0, which is left out.
#[derive(Serialize, Deserialize)]
struct Shared(
    String,
    (Vec<u64>, Vec<u64>, u64),
    #[serde(default, skip_serializing_if = "Option::is_none")] Option<NonZeroU32>,
);

impl Shared {
    fn new(tenant: &TenantId, generation: u32, figures: &Figures) -> Self {
        let (quotas, traffic, ranges) = figures.lists();
        Self(tenant.as_str().to_owned(), (quotas.to_vec(), traffic.to_vec(), ranges), NonZeroU32::new(generation))
    }
}

impl Part {
    /// Returns the figures without those of other tenants with the same names, which a node reports if it has missed a
    /// deletion (P13).
    fn figures(&self, generations: &Generations) -> impl Iterator<Item = (&TenantId, &Figures)> {
        let current =
            self.tenants.iter().filter(move |(id, generation, _)| *generation == generation_of(generations, id));
        current.map(|(id, _, figures)| (id, figures))
    }
}

type Generations = HashMap<TenantId, u32>;

fn generation_of(generations: &Generations, tenant: &TenantId) -> u32 {
    generations.get(tenant).copied().unwrap_or(0)
}

struct Census {
    node: Arc<Node>,
    cluster: Option<Cluster>,
    keys: [String; PARTS],
    parts: HashMap<(NodeId, usize), Part>,
    /// Generations of the tenants' names when the latest census began.
    generations: Arc<Generations>,
    /// Other nodes that are being drained or stopped.
    draining: Vec<NodeRun>,
}

/// Takes a census each second, until `stop`.
pub(super) async fn run(node: Arc<Node>, cluster: Option<Cluster>, stop: CancellationToken) {
    let keys = std::array::from_fn(|part| format!("tenant-usage/{part}"));
    let mut last = node.clock.now();
    let searched = Arc::clone(&node);
    let mut search = pin!(expired::run(&searched));
    let mut census =
        Census { node, cluster, keys, parts: HashMap::new(), generations: Arc::default(), draining: Vec::new() };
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

fn decode(shared: &[u8]) -> Vec<(TenantId, u32, Figures)> {
    let lists: Vec<Shared> = serde_json::from_slice(shared).unwrap_or_default();
    let tenant = |Shared(name, (quotas, traffic, ranges), generation): Shared| {
        Some((
            TenantId::new(name).ok()?,
            generation.map_or(0, NonZeroU32::get),
            Figures::from_lists(&quotas, &traffic, ranges),
        ))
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
        let before = std::mem::replace(&mut self.generations, self.node.tenants.generations());
        self.count_stored();
        self.add_other_nodes();
        // Local replicas stand in for ranges without a leader.
        self.count_ranges(self.node.inbox.followed_usage(), !self.node.retain.leads(), Tally::add_unreported);
        let tenants = self.node.tenants.all();
        self.expect_failovers(&tenants);
        let (mut changed, mut connected, mut in_use, mut stored) = ([false; PARTS], 0, 0, 0);
        for tenant in &tenants {
            let (has_changed, all) = tenant.complete_census(passed);
            if has_changed || generation_of(&before, &tenant.id) != generation_of(&self.generations, &tenant.id) {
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
                for (id, figures) in part.figures(&self.generations) {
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
        let mut parts: [Vec<Shared>; PARTS] = std::array::from_fn(|_| Vec::new());
        for (tenant, part) in tenants.iter().map(|it| (it, part_of(&it.id))).filter(|(_, part)| changed[*part]) {
            let (own, generation) = (tenant.meter.tally().own, generation_of(&self.generations, &tenant.id));
            parts[part].extend((own != Figures::default()).then(|| Shared::new(&tenant.id, generation, &own)));
        }
        for ((key, part), _) in self.keys.iter().zip(&parts).zip(changed).filter(|(_, changed)| **changed) {
            if let Err(error) = cluster.publish(key, serde_json::to_vec(part).unwrap_or_default()) {
                debug!(%error, "the other nodes don't learn what tenants use on this node, so quotas can be exceeded");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acme() -> TenantId {
        TenantId::new("acme").unwrap()
    }

    fn encoded(generation: u32) -> Vec<u8> {
        serde_json::to_vec(&[Shared::new(&acme(), generation, &Figures::default())]).unwrap()
    }

    #[test]
    fn figures_count_only_for_the_generation_in_which_they_were_taken() {
        let counts = |(theirs, own): (u32, u32)| {
            let part = Part { shared: Bytes::new(), tenants: decode(&encoded(theirs)) };
            let generations = Generations::from([(acme(), own)]);
            part.figures(&generations).count()
        };
        assert_eq!([(0, 0), (0, 1), (1, 0), (1, 1), (1, 2)].map(counts), [1, 0, 0, 1, 0]);
    }

    #[test]
    fn figures_of_generation_0_have_the_form_of_release_0_3_0() {
        assert_eq!(encoded(0), serde_json::to_vec(&[("acme", Figures::default().lists())]).unwrap());
    }
}
