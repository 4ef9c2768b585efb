//! Result of a change of users, tokens, bans, tenant settings, bridges or ACL rules.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Response to a change, which also says whether the change is durable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Changed{T}")]
pub struct Changed<T> {
    /// Result of the change.
    #[serde(flatten)]
    pub answer: T,
    /// False if the change is pending, because the node has no quorum. Missing if the change is committed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub committed: Option<bool>,
    /// Where a pending change is in force, and what happens to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

impl<T> Changed<T> {
    /// Describes a change that is pending if there is a `warning`, and committed otherwise.
    pub fn new(answer: T, warning: Option<String>) -> Self {
        Self { answer, committed: warning.is_some().then_some(false), warning }
    }

    /// Replaces the result.
    pub fn with<U>(self, answer: U) -> Changed<U> {
        Changed::new(answer, self.warning)
    }
}
