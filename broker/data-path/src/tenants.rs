//! Tenants: groups of clients with topics, sessions, settings and quotas of their own. A login finds the [`Tenant`] of
//! a client, and its connection keeps it. Nobody creates a tenant: it exists while something names it.
//!
//! - `usage` counts what a tenant uses, and `services/census.rs` adds it up over all nodes once a second.
//! - `quotas` and `admission` compare it with the limits, before anything is proposed to a store.
//! - `backlog` limits the messages of a tenant that wait for a store or another thread. `shard/turns.rs` divides the
//!   time of each thread.
//! - `groups` knows which nodes serve a tenant.

pub(crate) mod admission;
pub(crate) mod backlog;
pub mod bans;
pub mod groups;
pub mod owners;
pub mod quotas;
mod rate;
pub mod usage;

use arc_swap::{ArcSwap, Guard};
use backlog::{Backlog, COMMITS_MIN, DELIVERIES_MIN};
use base_types::{TenantId, WallMs};
use groups::Groups;
use mqtt_session::Settings;
use parking_lot::RwLock;
use quotas::Limits;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use usage::Meter;

/// Settings and counters of a tenant on this node.
#[derive(Debug)]
pub struct Tenant {
    pub id: TenantId,
    settings: ArcSwap<Settings>,
    /// Number of times that the tenant has been enabled again.
    reopenings: AtomicU32,
    /// Copy of [`Tenants::generation`], which each message needs.
    generation: AtomicU32,
    pub meter: Meter,
    limits: Limits,
    /// Messages that wait for their commit.
    pub(crate) commits: Arc<Backlog>,
    /// Messages that wait for another thread or node.
    pub(crate) deliveries: Arc<Backlog>,
}

impl Tenant {
    fn new(id: TenantId, settings: Arc<Settings>, generation: u32, shards: usize) -> Arc<Self> {
        let (limits, [commits, deliveries]) = (Limits::default(), [COMMITS_MIN, DELIVERIES_MIN].map(Backlog::new));
        let (reopenings, generation, meter) = (AtomicU32::new(0), AtomicU32::new(generation), Meter::new(shards));
        let tenant = Self { id, settings: settings.into(), reopenings, generation, meter, limits, commits, deliveries };
        tenant.update_limits(&tenant.meter.tally());
        Arc::new(tenant)
    }

    /// Returns the settings in force. A connection keeps some of those of its CONNECT ([`Settings::updated`]).
    pub fn settings(&self) -> Guard<Arc<Settings>> {
        self.settings.load()
    }

    /// Returns how often the tenant has been enabled again. Each time, its name may have passed to a new tenant.
    pub(crate) fn reopenings(&self) -> u32 {
        self.reopenings.load(Ordering::SeqCst)
    }

    /// Returns the [generation](Tenants::generation) of the tenant's name.
    #[inline]
    pub(crate) fn generation(&self) -> u32 {
        self.generation.load(Ordering::Acquire)
    }
}

/// The tenants that are in use in the cluster. Logins can name any number of them, so the others are forgotten.
#[derive(Debug)]
pub struct Tenants {
    /// Tenant of the clients whose login names none, and of connections before their login.
    pub default: Arc<Tenant>,
    /// Settings of the tenants that have none of their own.
    defaults: ArcSwap<Settings>,
    others: RwLock<HashMap<TenantId, Arc<Tenant>>>,
    /// Whether `others` has ever had a tenant.
    has_had_others: AtomicBool,
    /// Number of tenants with clients on this node.
    connected: AtomicUsize,
    /// Whether several tenants have clients in the cluster.
    compete: AtomicBool,
    pub groups: ArcSwap<Groups>,
    /// Session numbers that the deletions of tenants have recorded, by tenant and range.
    pub deleted: ArcSwap<HashMap<TenantId, BTreeMap<u64, u64>>>,
    /// Generation of each name whose tenant was ever deleted.
    generations: ArcSwap<HashMap<TenantId, u32>>,
    /// Tenants whose deletion record can't be read. Their data may be that of an earlier tenant with the same name.
    pub damaged_deletions: ArcSwap<HashSet<TenantId>>,
    /// Times at which the unfinished restores count as abandoned, by tenant. That of the whole cluster has none.
    pub restores: ArcSwap<HashMap<Option<TenantId>, WallMs>>,
    shards: usize,
}

impl Tenants {
    pub(crate) fn new(defaults: Settings, shards: usize) -> Self {
        let defaults = Arc::new(defaults);
        let default = Tenant::new(TenantId::default(), Arc::clone(&defaults), 0, shards);
        let (others, has_had_others, connected, compete, groups, deleted, damaged_deletions) = Default::default();
        Self {
            default,
            defaults: defaults.into(),
            others,
            has_had_others,
            connected,
            compete,
            groups,
            deleted,
            generations: ArcSwap::default(),
            damaged_deletions,
            restores: ArcSwap::default(),
            shards,
        }
    }

    /// Returns whether a restore may still add sessions and their routes to a tenant.
    pub(crate) fn is_restoring(&self, tenant: &TenantId, now: WallMs) -> bool {
        let restores = self.restores.load();
        [None, Some(tenant.clone())].iter().any(|key| restores.get(key).is_some_and(|until| now < *until))
    }

    /// Returns the settings of the tenants that have none of their own.
    pub fn defaults(&self) -> Guard<Arc<Settings>> {
        self.defaults.load()
    }

    /// Replaces the defaults. Tenants that are in use get them from the next call of [`Self::configure`].
    pub fn set_defaults(&self, defaults: Settings) {
        self.defaults.store(Arc::new(defaults));
    }

    /// Returns a tenant. It is remembered at least while somebody has it.
    pub fn find(&self, id: &TenantId) -> Arc<Tenant> {
        self.known(id).unwrap_or_else(|| {
            self.has_had_others.store(true, Ordering::Relaxed);
            let new = || Tenant::new(id.detached(), self.defaults.load_full(), self.generation(id), self.shards);
            Arc::clone(self.others.write().entry(id.detached()).or_insert_with(new))
        })
    }

    /// Returns a tenant if it is in use.
    pub fn known(&self, id: &TenantId) -> Option<Arc<Tenant>> {
        if *id == self.default.id { Some(Arc::clone(&self.default)) } else { self.others.read().get(id).cloned() }
    }

    /// Returns the current settings of a tenant.
    pub fn settings(&self, id: &TenantId) -> Guard<Arc<Settings>> {
        if *id == self.default.id { self.default.settings() } else { self.find(id).settings() }
    }

    /// Returns a number that rises with each deletion of a tenant with this name, and falls if one is lost. It is 0
    /// until all nodes can read it in a batch.
    pub fn generation(&self, id: &TenantId) -> u32 {
        self.generations.load().get(id).copied().unwrap_or(0)
    }

    /// Returns the generation of each name whose tenant was ever deleted.
    pub fn generations(&self) -> Arc<HashMap<TenantId, u32>> {
        self.generations.load_full()
    }

    /// Sets the generation of each name whose tenant was ever deleted, and returns whether any has changed.
    pub fn set_generations(&self, generations: &Arc<HashMap<TenantId, u32>>) -> bool {
        // The lock keeps `find` from adding a tenant with an outdated copy.
        let others = self.others.read();
        for tenant in others.values().chain([&self.default]) {
            tenant.generation.store(generations.get(&tenant.id).copied().unwrap_or(0), Ordering::Release);
        }
        self.generations.swap(Arc::clone(generations)) != *generations
    }

    /// Returns whether nobody may read the data of a tenant, because its deletion record is damaged.
    pub fn has_damaged_deletion(&self, id: &TenantId) -> bool {
        self.damaged_deletions.load().contains(id)
    }

    /// Returns all tenants that are in use, the default one first.
    pub fn all(&self) -> Vec<Arc<Tenant>> {
        [&self.default].into_iter().chain(self.others.read().values()).cloned().collect()
    }

    /// Returns whether another tenant than the default one has been in use since this node started.
    pub fn are_several(&self) -> bool {
        self.has_had_others.load(Ordering::Relaxed)
    }

    /// Returns whether several tenants have clients, so that each gets only its share while others want theirs.
    pub(crate) fn compete(&self) -> bool {
        self.compete.load(Ordering::Relaxed)
    }

    /// Records how many tenants have clients in the cluster.
    pub fn set_connected_in_cluster(&self, tenants: usize) {
        self.compete.store(tenants.max(self.connected.load(Ordering::Relaxed)) > 1, Ordering::Relaxed);
    }

    /// Gives tenants settings of their own, and the defaults to all others.
    pub fn configure(&self, own: &HashMap<TenantId, Arc<Settings>>) {
        let configured: Vec<_> = own.keys().map(|id| self.find(id)).collect();
        for tenant in self.all() {
            let settings = own.get(&tenant.id).map_or_else(|| self.defaults.load_full(), Arc::clone);
            if settings.enabled && !tenant.settings().enabled {
                tenant.reopenings.fetch_add(1, Ordering::SeqCst);
            }
            tenant.settings.store(settings);
            tenant.update_limits(&tenant.meter.tally());
        }
        drop(configured);
    }

    /// Returns whether a tenant has settings of its own.
    pub fn is_configured(&self, tenant: &Tenant) -> bool {
        !Arc::ptr_eq(&tenant.settings(), &self.defaults())
    }

    /// Forgets the tenants that have no clients, no data and no settings.
    pub fn forget_unused(&self) {
        self.others.write().retain(|_, tenant| {
            Arc::strong_count(tenant) > 1 || tenant.meter.tally().all.is_in_use() || self.is_configured(tenant)
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_is_remembered_while_it_is_in_use_or_has_settings() {
        let tenants = Tenants::new(Settings::default(), 1);
        let id = |number: u32| TenantId::new(format!("customer-{number}")).unwrap();
        let used = tenants.find(&id(0));
        tenants.configure(&[(id(1), Arc::new(Settings { enabled: false, ..Settings::default() }))].into());
        (2..1000).for_each(|number| drop(tenants.find(&id(number))));
        tenants.forget_unused();
        assert_eq!(tenants.all().len(), 3);
        assert!(Arc::ptr_eq(&used, &tenants.find(&id(0))) && !tenants.settings(&id(1)).enabled);

        tenants.configure(&HashMap::new());
        drop(used);
        tenants.forget_unused();
        assert_eq!(tenants.all().len(), 1);
    }
}
