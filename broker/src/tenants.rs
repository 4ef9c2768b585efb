//! Tenants: groups of clients with topics, sessions and limits of their own. A login finds the [`Tenant`] of a client,
//! and its connection keeps it.

pub(crate) mod admission;
pub(crate) mod bans;
pub(crate) mod owners;

use base_types::TenantId;
use mqtt_session::Settings;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};

/// Settings and counters of a tenant on this node.
#[derive(Debug)]
pub(crate) struct Tenant {
    pub(crate) id: TenantId,
    pub(crate) settings: Arc<Settings>,
    /// Number of new sessions that are not counted among the stored ones yet, see [`admission`].
    admitted: AtomicU64,
}

impl Tenant {
    fn new(id: TenantId, settings: Arc<Settings>) -> Arc<Self> {
        Arc::new(Self { id, settings, admitted: AtomicU64::new(0) })
    }
}

/// The tenants that are in use on this node. Tokens can name any number of them, so the others are forgotten.
#[derive(Debug)]
pub(crate) struct Tenants {
    /// Tenant of the clients whose login names none, and of connections before their login.
    pub(crate) default: Arc<Tenant>,
    others: Mutex<HashMap<TenantId, Weak<Tenant>>>,
}

impl Tenants {
    /// Creates the list. All tenants have these settings.
    pub(crate) fn new(settings: Settings) -> Self {
        Self { default: Tenant::new(TenantId::default(), Arc::new(settings)), others: Mutex::default() }
    }

    pub(crate) fn find(&self, id: &TenantId) -> Arc<Tenant> {
        if *id == self.default.id {
            return Arc::clone(&self.default);
        }
        let mut others = self.others.lock();
        if let Some(tenant) = others.get(id).and_then(Weak::upgrade) {
            return tenant;
        }
        // Before the map grows, so that the time for each new tenant is constant on average.
        if others.len() == others.capacity() {
            others.retain(|_, tenant| tenant.strong_count() > 0);
            let used = others.len();
            others.reserve(used);
        }
        let tenant = Tenant::new(id.detached(), Arc::clone(&self.default.settings));
        others.insert(tenant.id.clone(), Arc::downgrade(&tenant));
        tenant
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_is_the_same_while_it_is_in_use_and_takes_no_memory_afterwards() {
        let tenants = Tenants::new(Settings::default());
        let find = |number: u32| tenants.find(&TenantId::new(format!("customer-{number}")).unwrap());
        let used = find(0);
        (1..10_000).map(find).for_each(drop);
        assert!(Arc::ptr_eq(&used, &find(0)) && tenants.others.lock().len() < 100);
    }
}
