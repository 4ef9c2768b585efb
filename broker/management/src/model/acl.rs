//! Data types for the ACL rules of the cluster, and for checking a client against all rules.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// ACL rules of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ClusterAcl {
    /// Rules as they were set, in the YAML syntax of `aclFile`; null if the cluster has none.
    pub rules: Option<String>,
    /// Reason why the node can't read the rules. It then refuses all clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Action whose permission is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum AclAction {
    /// Publish a message or a will.
    Publish,
    /// Subscribe to a topic filter.
    Subscribe,
}

/// Client and action to check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct AclQuery {
    /// Whether the client publishes or subscribes.
    pub action: AclAction,
    /// Topic, or topic filter.
    pub topic: String,
    /// Username, without the tenant. If missing, the client is anonymous.
    pub user: Option<String>,
    /// Client id. Default: the username, or `anonymous`.
    pub client_id: Option<String>,
    /// Tenant of the user. Default: the default tenant.
    pub tenant: Option<String>,
    /// Name of a listener. If missing, the node's own users and rules file apply.
    pub listener: Option<String>,
    /// QoS of the message or subscription.
    #[serde(default)]
    #[schemars(range(max = 2))]
    pub qos: u8,
    /// Whether the message is retained.
    #[serde(default)]
    pub retain: bool,
}

/// Set of rules that a decision comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum AclSource {
    /// The user's own rules.
    User,
    /// The rules of the cluster.
    Cluster,
    /// The rules file of the node or listener.
    File,
    /// No rule decides.
    Default,
}

/// Decision about an action, with the rule that makes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct AclDecision {
    /// Whether the rules that the node knows allow the action.
    pub is_allowed: bool,
    /// False if a JWT or an HTTP service can overrule the decision.
    pub is_certain: bool,
    /// Set of rules that decides.
    pub source: AclSource,
    /// Position of the rule, counted from 1. In a user's own rules, each topic counts as one rule.
    pub number: Option<u32>,
    /// Line on which the rule begins.
    pub line: Option<usize>,
    /// The rule, or a description of the default.
    pub text: String,
    /// Client id that was checked.
    pub client_id: String,
    /// Limits of the answer.
    pub notes: Vec<String>,
}
