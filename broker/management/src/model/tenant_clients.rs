//! Data types for answers about the clients of several tenants.

use super::{Ban, Client, Missing};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Effect of a new ban.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Banned {
    /// Number of new bans, which is 1.
    pub count: usize,
    /// Number of connected clients that the ban has hit. Missing if it has hit none on the nodes that answered, and a
    /// node did not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clients: Option<u64>,
    /// Up to 10 other tenants that have such a client, if the tenant of the ban has none. Always missing for the token
    /// of a tenant.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_tenants: Vec<String>,
    /// Active ban of the same client, user or address that the new one has replaced, even if it would have ended later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced: Option<Ban>,
    /// End of the new ban in milliseconds since 1970. Missing if it never ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until_millis: Option<u64>,
}

/// A client with its tenant.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct TenantClient {
    /// Tenant of the client; missing for the default tenant, and if the request is about one tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Connection and session of the client.
    #[serde(flatten)]
    pub client: Client,
}

/// The busiest clients.
#[derive(Clone, Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct TopClients {
    /// Clients, the busiest first.
    pub clients: Vec<TenantClient>,
    /// Always `null`, as in other sorted lists of clients.
    pub next: Option<String>,
    /// Nodes and stores that didn't answer. Their clients are missing in the list.
    pub missing: Vec<Missing>,
}
