//! Changes the bans that all nodes share, and applies them to this node.

use crate::cluster::SharedSettings;
use crate::services::errors::{not_agreed, refused};
use base_types::TenantId;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::records::events::other_tenant;
use hermod_data_path::tenants::bans;
use management::AskError;
use management::model::{Ban, BanKind, ListedBan};
use serde_json::Value;
use std::net::IpAddr;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Maximum number of bans of clients, users and addresses.
pub(crate) const BANS_MAX: usize = 4000;

/// Bans of the cluster.
#[derive(Clone)]
pub(crate) struct SharedBans {
    pub(crate) node: Arc<Node>,
    pub(crate) settings: Arc<SharedSettings>,
}

impl SharedBans {
    fn all(&self) -> Vec<(TenantId, Ban)> {
        let entries = self.settings.entries().borrow().clone();
        bans::read(entries.iter().map(|(key, ban)| (key, &ban.value)), self.node.calendar.wall())
    }

    pub(crate) fn list(&self, tenant: &TenantId) -> Vec<Ban> {
        self.all().into_iter().filter(|(of, _)| of == tenant).map(|(_, ban)| ban).collect()
    }

    /// Returns the bans of all tenants.
    pub(crate) fn list_all(&self) -> Vec<ListedBan> {
        self.all().into_iter().map(|(tenant, ban)| ListedBan { tenant: other_tenant(&tenant), ban }).collect()
    }

    /// Removes all bans of the clients and users of a tenant, and returns their number.
    pub(crate) async fn remove_tenant(&self, tenant: &TenantId) -> Result<usize, AskError> {
        let bans = self.list(tenant).into_iter().filter(|ban| ban.kind != BanKind::Address);
        let removed: Vec<_> = bans.map(|ban| (bans::key(tenant, ban.kind, &ban.value), Value::Null)).collect();
        let count = removed.len();
        self.settings.set_all(removed).await.map(|()| count).map_err(not_agreed)
    }

    pub(crate) async fn add(&self, tenant: &TenantId, mut ban: Ban) -> Result<(), AskError> {
        if ban.value.is_empty() || ban.value.len() > 1024 || ban.why.len() > 1024 {
            let why = "the banned value must have 1 to 1024 bytes, and the reason for the ban at most 1024 bytes";
            return Err(AskError::Refused(why.to_owned()));
        }
        if ban.kind == BanKind::Address {
            let wrong = |_| AskError::Refused(format!("{:?} is not an IP address", ban.value));
            ban.value.parse::<IpAddr>().map_err(wrong)?;
            ban.value = bans::canonical(ban.kind, &ban.value);
        }
        let entry = serde_json::to_value(&ban).map_err(refused)?;
        self.settings.set(&bans::key(tenant, ban.kind, &ban.value), entry).await.map_err(not_agreed)
    }

    /// Removes a ban, and returns whether it existed.
    pub(crate) async fn remove(&self, tenant: &TenantId, kind: BanKind, value: &str) -> Result<bool, AskError> {
        let key = bans::key(tenant, kind, value);
        let was_there = !self.settings.get(&key).value.is_null();
        if was_there {
            self.settings.set(&key, Value::Null).await.map_err(not_agreed)?;
        }
        Ok(was_there)
    }

    /// Applies the bans to this node whenever they change, until `stop` is cancelled.
    pub(crate) async fn run(self, stop: CancellationToken) {
        let mut entries = self.settings.entries();
        loop {
            entries.mark_unchanged();
            self.node.bans.replace(self.all());
            // Each shard (a thread that serves connections) disconnects those of its clients that are banned now.
            self.node.recheck_access();
            tokio::select! {
                () = stop.cancelled() => return,
                changed = entries.changed() => if changed.is_err() { return },
            }
        }
    }
}
