//! Data types for the bridges that the cluster runs to other brokers.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Bridge with its state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Bridge {
    /// Name of the bridge.
    pub name: String,
    /// Tenant of the local topics; `null` for the default tenant.
    pub tenant: Option<String>,
    /// URLs of the remote broker; empty if only the queue of a removed bridge is left.
    pub remote: Vec<String>,
    /// Name of the node that runs the bridge; `null` if none does.
    pub node: Option<String>,
    /// Reason why messages don't pass; `null` while the bridge works.
    pub fault: Option<String>,
    /// Problem that needs attention although messages pass, such as a loop.
    pub warning: Option<String>,
    /// Number of messages that wait for the remote broker; 0 if no node runs the bridge.
    pub messages: u64,
    /// Size of these messages.
    pub bytes: u64,
    /// Seconds for which the oldest of them has waited, at most since this node started.
    pub oldest_seconds: Option<u64>,
    /// Keys of the bridge without its password; `null` if only nodes of release 0.3.0 know the bridge.
    pub keys: Option<Value>,
    /// Whether the bridge has a password, which `keys` lacks.
    pub has_password: bool,
    /// Whether the bridge is in the configuration file, so that requests can't change it.
    pub is_in_file: bool,
}

impl Bridge {
    /// Returns the state in words.
    #[must_use]
    pub fn state(&self) -> String {
        let warning = || self.warning.as_ref().map(|warning| format!("connected, but {warning}"));
        self.fault.clone().or_else(warning).unwrap_or_else(|| "connected".to_owned())
    }

    /// Returns whether only the queue of the bridge is left.
    pub(crate) fn is_orphan(&self) -> bool {
        self.remote.is_empty()
    }

    /// Returns the number of waiting messages. Only the node that runs the bridge or reports the orphan knows it.
    #[must_use]
    pub fn waiting(&self) -> Option<u64> {
        (self.node.is_some() || self.is_orphan()).then_some(self.messages)
    }

    /// Returns the age of the oldest waiting message in words.
    #[must_use]
    pub fn age(&self) -> String {
        self.oldest_seconds.map_or("-".to_owned(), crate::words::duration)
    }
}

/// New or changed bridge.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BridgeEdit {
    /// Name of the bridge, which is its client id at the remote broker.
    pub name: String,
    /// Object with `remote`, `topics`, and optionally `tenant` and `queueBytes`, as in the configuration. It must name
    /// no file.
    pub keys: Value,
}
