//! Bans of clients, users and IP addresses, as they are in force on this node.

use base_types::{TenantId, WallMs};
use management::model::BanKind;
use parking_lot::RwLock;
use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};

/// Bans, each with the time at which it ends. Each CONNECT is checked against them.
#[derive(Debug, Default)]
pub struct Bans {
    all: RwLock<HashMap<(TenantId, BanKind, String), WallMs>>,
    has_any: AtomicBool,
}

/// Returns the tenant to which a ban belongs. Addresses are banned for all tenants.
pub fn tenant_of(tenant: &TenantId, kind: BanKind) -> TenantId {
    if kind == BanKind::Address { TenantId::default() } else { tenant.clone() }
}

/// Returns a banned value in the form in which [`Bans`] has it. People write an IPv6 address in several ways.
pub fn canonical(kind: BanKind, value: &str) -> String {
    let address = value.parse::<IpAddr>().ok().filter(|_| kind == BanKind::Address);
    address.map_or_else(|| value.to_owned(), |address| address.to_canonical().to_string())
}

impl Bans {
    /// Puts a ban in force until the given time, or lifts it.
    pub fn set(&self, tenant: &TenantId, kind: BanKind, value: &str, until: Option<WallMs>) {
        let (mut all, key) = (self.all.write(), (tenant_of(tenant, kind), kind, value.to_owned()));
        match until {
            Some(until) => all.insert(key, until),
            None => all.remove(&key),
        };
        self.has_any.store(!all.is_empty(), Ordering::Release);
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.has_any.load(Ordering::Acquire)
    }

    /// Returns the kind of a ban that applies to the client id, one of the user names or the address, if there is one.
    pub(crate) fn find(
        &self,
        tenant: &TenantId,
        client: &str,
        users: &[&str],
        address: Option<IpAddr>,
        now: WallMs,
    ) -> Option<BanKind> {
        if self.is_empty() {
            return None;
        }
        let bans = self.all.read();
        let address = address.map(|address| (BanKind::Address, address.to_canonical().to_string()));
        let others = [(BanKind::Client, client.to_owned())].into_iter().chain(address);
        let users = users.iter().map(|user| (BanKind::User, (*user).to_owned()));
        let mut keys = others.chain(users).map(|(kind, value)| (tenant_of(tenant, kind), kind, value));
        keys.find(|key| bans.get(key).is_some_and(|until| *until > now)).map(|(_, kind, _)| kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOREVER: Option<WallMs> = Some(WallMs(u64::MAX));

    #[test]
    fn a_ban_holds_until_its_end() {
        let (bans, tenant) = (Bans::default(), TenantId::default());
        bans.set(&tenant, BanKind::Client, "c", Some(WallMs(1000)));
        bans.set(&tenant, BanKind::User, "ann", FOREVER);
        bans.set(&tenant, BanKind::Address, "10.0.0.7", FOREVER);
        let find = |client: &str, user: &str, address: &str, now| {
            bans.find(&TenantId::default(), client, &["", user], Some(address.parse().unwrap()), WallMs(now))
        };
        assert_eq!(find("c", "", "10.0.0.1", 999), Some(BanKind::Client));
        assert_eq!(find("c", "", "10.0.0.1", 1000), None);
        assert_eq!(find("x", "ann", "10.0.0.1", 5000), Some(BanKind::User));
        assert_eq!(find("x", "", "::ffff:10.0.0.7", 5000), Some(BanKind::Address), "the same address over IPv6");
        assert_eq!(find("ann", "c", "10.0.0.1", 5), None);
        bans.set(&tenant, BanKind::User, "ann", None);
        assert_eq!(find("x", "ann", "10.0.0.1", 5000), None);
    }

    #[test]
    fn a_ban_of_one_tenant_does_not_concern_another_one() {
        let acme = TenantId::new("acme").unwrap();
        let (client, address) = (BanKind::Client, BanKind::Address);
        let bans = Bans::default();
        bans.set(&acme, client, "c", FOREVER);
        bans.set(&acme, address, "10.0.0.7", FOREVER);
        let find = |tenant: &TenantId, client: &str, address: &str| {
            bans.find(tenant, client, &[], Some(address.parse().unwrap()), WallMs(0))
        };
        let ours = TenantId::default();
        assert_eq!((find(&acme, "c", "10.0.0.1"), find(&ours, "c", "10.0.0.1")), (Some(client), None));
        assert_eq!([&acme, &ours].map(|tenant| find(tenant, "x", "10.0.0.7")), [Some(address); 2]);
    }
}
