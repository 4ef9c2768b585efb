//! Bans of clients, users and IP addresses. Gossip spreads them to all nodes (`cluster/shared_settings.rs`).

use arc_swap::ArcSwap;
use base_types::{TenantId, WallMs};
use management::model::{Ban, BanKind};
use serde_json::Value;
use std::collections::HashMap;
use std::net::IpAddr;

/// Separates the parts of a key. Neither tenants nor client ids contain it.
const SEPARATOR: char = '\0';

/// Bans in force, each with the time at which it ends. Each CONNECT is checked against them.
#[derive(Debug, Default)]
pub struct Bans(ArcSwap<HashMap<(TenantId, BanKind, String), WallMs>>);

/// Returns the tenant to which a ban belongs. Addresses are banned for all tenants.
fn tenant_of(tenant: &TenantId, kind: BanKind) -> TenantId {
    if kind == BanKind::Address { TenantId::default() } else { tenant.clone() }
}

/// Returns a banned value in the form in which [`Bans`] has it. People write an IPv6 address in several ways.
pub fn canonical(kind: BanKind, value: &str) -> String {
    let address = value.parse::<IpAddr>().ok().filter(|_| kind == BanKind::Address);
    address.map_or_else(|| value.to_owned(), |address| address.to_canonical().to_string())
}

/// Returns the name under which a ban is stored in the settings that all nodes share.
pub fn key(tenant: &TenantId, kind: BanKind, value: &str) -> String {
    let (tenant, value, kind) = (tenant_of(tenant, kind), canonical(kind, value), kind.name());
    if tenant == TenantId::default() {
        return format!("{kind}/{value}");
    }
    format!("{kind}{SEPARATOR}{}{SEPARATOR}{value}", tenant.as_str())
}

/// Returns the tenant of the ban that is stored under a key.
pub(crate) fn tenant_of_key(key: &str) -> Option<TenantId> {
    // The value in a key of the default tenant can contain the separator.
    match key.split_once(SEPARATOR).filter(|(kind, _)| !kind.contains('/')) {
        Some((_, rest)) => TenantId::new(rest.split(SEPARATOR).next()?.to_owned()).ok(),
        None => Some(TenantId::default()),
    }
}

/// Reads the bans with their tenants from the settings that all nodes share, by key. Leaves out bans that have ended.
pub fn read<'a>(settings: impl Iterator<Item = (&'a String, &'a Value)>, now: WallMs) -> Vec<(TenantId, Ban)> {
    let ban = |(key, setting): (&String, &Value)| {
        Some((tenant_of_key(key)?, serde_json::from_value::<Ban>(setting.clone()).ok()?))
    };
    settings.filter_map(ban).filter(|(_, ban)| ban.until_millis.is_none_or(|until| until > now.0)).collect()
}

impl Bans {
    /// Puts `bans` in force, and ends all other bans.
    pub fn replace(&self, bans: Vec<(TenantId, Ban)>) {
        let end = |ban: &Ban| WallMs(ban.until_millis.unwrap_or(u64::MAX));
        let each = bans.into_iter().map(|(tenant, ban)| ((tenant, ban.kind, ban.value.clone()), end(&ban)));
        self.0.store(each.collect::<HashMap<_, _>>().into());
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.load().is_empty()
    }

    /// Returns the kind of a ban that applies to the client id, one of the user names or the address, if there is one.
    pub(crate) fn find(
        &self,
        tenant: &TenantId,
        client: &str,
        users: &[&str],
        address: IpAddr,
        now: WallMs,
    ) -> Option<BanKind> {
        let bans = self.0.load();
        if bans.is_empty() {
            return None;
        }
        let others = [(BanKind::Client, client.to_owned()), (BanKind::Address, address.to_canonical().to_string())];
        let users = users.iter().map(|user| (BanKind::User, (*user).to_owned()));
        let mut keys = others.into_iter().chain(users).map(|(kind, value)| (tenant_of(tenant, kind), kind, value));
        keys.find(|key| bans.get(key).is_some_and(|until| *until > now)).map(|(_, kind, _)| kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ban(kind: BanKind, value: &str, until_millis: Option<u64>) -> (TenantId, Ban) {
        let ban = Ban { kind, value: value.into(), until_millis, why: String::new(), by: String::new() };
        (TenantId::default(), ban)
    }

    #[test]
    fn a_ban_holds_until_its_end() {
        let bans = Bans::default();
        bans.replace(vec![
            ban(BanKind::Client, "c", Some(1000)),
            ban(BanKind::User, "ann", None),
            ban(BanKind::Address, "10.0.0.7", None),
        ]);
        let find = |client: &str, user: &str, address: &str, now| {
            bans.find(&TenantId::default(), client, &["", user], address.parse().unwrap(), WallMs(now))
        };
        assert_eq!(find("c", "", "10.0.0.1", 999), Some(BanKind::Client));
        assert_eq!(find("c", "", "10.0.0.1", 1000), None);
        assert_eq!(find("x", "ann", "10.0.0.1", 5000), Some(BanKind::User));
        assert_eq!(find("x", "", "::ffff:10.0.0.7", 5000), Some(BanKind::Address), "the same address over IPv6");
        assert_eq!(find("ann", "c", "10.0.0.1", 5), None);
    }

    #[test]
    fn the_ban_of_an_address_is_found_in_each_spelling() {
        let key = |kind, value| key(&TenantId::default(), kind, value);
        assert_eq!(key(BanKind::Address, "2001:DB8:0::7"), "address/2001:db8::7");
        assert_eq!(key(BanKind::Address, "::ffff:10.0.0.7"), "address/10.0.0.7");
        assert_eq!(key(BanKind::Client, "2001:DB8:0::7"), "client/2001:DB8:0::7");
    }

    #[test]
    fn a_ban_of_one_tenant_does_not_concern_another_one() {
        let acme = TenantId::new("acme").unwrap();
        let (client, address) = (BanKind::Client, BanKind::Address);
        let settings = [(client, "c"), (address, "10.0.0.7")]
            .map(|(kind, value)| (key(&acme, kind, value), serde_json::to_value(ban(kind, value, None).1).unwrap()));
        let bans = Bans::default();
        bans.replace(read(settings.iter().map(|(key, value)| (key, value)), WallMs(0)));
        let find = |tenant: &TenantId, client: &str, address: &str| {
            bans.find(tenant, client, &[], address.parse().unwrap(), WallMs(0))
        };
        let ours = TenantId::default();
        assert_eq!((find(&acme, "c", "10.0.0.1"), find(&ours, "c", "10.0.0.1")), (Some(client), None));
        assert_eq!([&acme, &ours].map(|tenant| find(tenant, "x", "10.0.0.7")), [Some(address); 2]);
    }
}
