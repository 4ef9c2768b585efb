//! Data types for tenants: their usage, quotas and settings.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A tenant with its figures in the whole cluster. They are up to two seconds old.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Tenant {
    /// Name of the tenant.
    pub name: String,
    /// Whether its clients may connect.
    pub is_enabled: bool,
    /// Number of connected clients.
    pub clients: u64,
    /// Number of stored sessions.
    pub sessions: u64,
    /// Number of subscriptions.
    pub subscriptions: u64,
    /// Number of retained messages.
    pub retained_messages: u64,
    /// Bytes of the queued and retained messages.
    pub stored_bytes: u64,
    /// Messages per second from its clients.
    pub received_per_second: u64,
    /// Messages per second to its clients.
    pub sent_per_second: u64,
    /// Quotas that are set, the fullest first.
    pub quotas: Vec<QuotaUse>,
    /// Settings that replace those of `tenantSettings`, by name.
    pub settings: BTreeMap<String, String>,
}

/// A quota, and how much of it is used.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct QuotaUse {
    /// Name of the setting, such as `TotalConnections`.
    pub name: String,
    /// Amount in use.
    pub used: u64,
    /// Value of the setting.
    pub limit: u64,
}

impl QuotaUse {
    /// Returns whether the quota limits bytes rather than a count.
    #[must_use]
    pub fn is_in_bytes(&self) -> bool {
        self.name.contains("Bytes")
    }

    /// Returns the used part in percent. It can be above 100, for example after the quota was lowered.
    #[must_use]
    pub fn percent(&self) -> u64 {
        self.used.saturating_mul(100) / self.limit.max(1)
    }
}

impl Tenant {
    /// Describes the fullest quota: `TotalConnections 80 %`. Empty if no quota is set.
    #[must_use]
    pub fn fullest_quota(&self) -> String {
        self.quotas.first().map_or_else(String::new, |quota| format!("{} {} %", quota.name, quota.percent()))
    }
}

/// Result of a request that deletes a tenant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DeletedTenant {
    /// Number of sessions that this request has ended.
    pub sessions: u64,
    /// Number of streams that this request has deleted.
    pub streams: u64,
    /// Number of retained messages that this request has deleted.
    pub retained_messages: u64,
    /// Whether data of the tenant is left. Repeat the request with `continue=true` then.
    pub is_unfinished: bool,
}
