//! Changes the bans of the cluster, and applies them to this node.

use super::editor::{Editor, refuse_if_deleted, refuse_if_past};
use base_types::{TenantId, WallMs};
use hermod_data_path::delivery::node::Node;
use hermod_data_path::records::events::other_tenant;
use hermod_data_path::tenants::bans::{canonical, tenant_of};
use management::AskError;
use management::model::{Ban, BanKind, ListedBan};
use metadata_store::{Change, Key, Row, Scope, Table, View};
use serde_json::json;
use std::net::IpAddr;
use std::sync::Arc;

/// Bans of the cluster.
pub(crate) struct Bans {
    node: Arc<Node>,
    view: Arc<View>,
}

fn key(tenant: &TenantId, kind: BanKind, value: &str) -> Key {
    Key {
        table: Table::Bans,
        tenant: tenant_of(tenant, kind),
        name: format!("{}/{}", kind.name(), canonical(kind, value)),
    }
}

/// Returns what a row bans. Its key is enough for that, so even an unreadable row keeps the client out (P8).
fn subject(key: &Key) -> Option<(BanKind, &str)> {
    let (kind, value) = key.name.split_once('/')?;
    [BanKind::Client, BanKind::User, BanKind::Address].into_iter().find(|it| it.name() == kind).zip(Some(value))
}

fn end_of(row: &Row) -> WallMs {
    row.until.unwrap_or(WallMs(u64::MAX))
}

impl Bans {
    /// Puts the bans in force on this node, and follows their changes.
    pub(crate) fn new(node: &Arc<Node>, view: &Arc<View>) -> Self {
        let own = Arc::clone(node);
        view.watch(Table::Bans, move |changes| {
            for Change { key, after, .. } in changes {
                if let Some((kind, value)) = subject(key) {
                    own.bans.set(&key.tenant, kind, value, after.as_ref().map(end_of));
                }
            }
            // Each shard disconnects those of its clients that are banned now.
            own.recheck_access();
        });
        Self { node: Arc::clone(node), view: Arc::clone(view) }
    }

    fn in_force(&self, scope: &Scope) -> impl Iterator<Item = (TenantId, Ban)> {
        let now = self.node.calendar.wall();
        let rows = self.view.cached(scope).into_iter().filter(move |(_, row)| !row.has_expired(now));
        rows.filter_map(|(key, row)| Some((key.tenant, serde_json::from_str(&row.value).ok()?)))
    }

    pub(crate) fn list(&self, tenant: &TenantId) -> Vec<Ban> {
        self.in_force(&Scope::Tenant(Table::Bans, tenant.clone())).map(|(_, ban)| ban).collect()
    }

    /// Returns the bans of all tenants.
    pub(crate) fn list_all(&self) -> Vec<ListedBan> {
        let bans = self.in_force(&Scope::Table(Table::Bans));
        bans.map(|(tenant, ban)| ListedBan { tenant: other_tenant(&tenant), ban }).collect()
    }
}

/// Adds a ban, and returns the active one that it replaces.
pub(crate) async fn add(editor: &Editor<'_>, tenant: &TenantId, mut ban: Ban) -> Result<Option<Ban>, AskError> {
    if ban.value.is_empty() || ban.value.len() > 1024 || ban.why.len() > 1024 {
        let why = "the banned value must have 1 to 1024 bytes, and the reason for the ban at most 1024 bytes";
        return Err(AskError::Refused(why.to_owned()));
    }
    if ban.kind == BanKind::Address {
        let wrong = |_| AskError::Refused(format!("{:?} is not an IP address", ban.value));
        ban.value.parse::<IpAddr>().map_err(wrong)?;
        ban.value = canonical(ban.kind, &ban.value);
    }
    let (key, until) = (key(tenant, ban.kind, &ban.value), ban.until_millis.map(WallMs));
    let what = format!("ban the {} {:?}", ban.kind.name(), ban.value);
    let added = editor.edit(&what, |draft| {
        refuse_if_deleted(draft, &key.tenant)?;
        refuse_if_past(draft, until)?;
        // A ban with an end must not replace a longer one that is committed while it is pending.
        let old = if until.is_some() { draft.get(&key) } else { draft.peek(&key) };
        let old = old.filter(|old| !old.has_expired(draft.now()));
        if old.as_ref().zip(until).is_none_or(|(old, until)| until >= end_of(old)) {
            draft.mark_as_revocation();
        }
        draft.put(key.clone(), json!(ban).to_string(), until);
        Ok(old.and_then(|old| serde_json::from_str(&old.value).ok()))
    });
    added.await
}

/// Removes a ban, and returns whether it existed.
pub(crate) async fn remove(
    editor: &Editor<'_>,
    tenant: &TenantId,
    kind: BanKind,
    value: &str,
) -> Result<bool, AskError> {
    let (key, what) = (key(tenant, kind, value), format!("remove the ban of the {} {value:?}", kind.name()));
    // A pending removal must not lift a ban that somebody has renewed meanwhile.
    editor.remove(&what, |draft| draft.get(&key).is_some() && draft.remove(&key)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ban_of_an_address_is_found_in_each_spelling_and_for_each_tenant() {
        let acme = TenantId::new("acme").unwrap();
        let of_all = |name| Key::new(Table::Bans, &TenantId::default(), name);
        assert_eq!(key(&acme, BanKind::Address, "2001:DB8:0::7"), of_all("address/2001:db8::7"));
        assert_eq!(key(&acme, BanKind::Address, "::ffff:10.0.0.7"), of_all("address/10.0.0.7"));
        assert_eq!(key(&acme, BanKind::Client, "2001:DB8:0::7"), Key::new(Table::Bans, &acme, "client/2001:DB8:0::7"));
    }
}
