//! Data types for bans of clients, for tokens of the HTTP interface, and for users.

use crate::words::date;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::fmt;

/// Kind of value that a ban names: a client id, a user name or an IP address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum BanKind {
    /// Client id.
    Client,
    /// User name.
    User,
    /// IP address.
    Address,
}

impl BanKind {
    /// Returns the name of this kind of value in JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::User => "user",
            Self::Address => "address",
        }
    }
}

/// A ban, which keeps clients with a certain property from connecting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Ban {
    /// Whether `value` is a client id, a user name or an IP address.
    pub kind: BanKind,
    /// Banned client id, user name or address.
    #[schemars(length(min = 1, max = 1024))]
    pub value: String,
    /// End of the ban in milliseconds since 1970; if missing, the ban never ends.
    #[serde(default)]
    pub until_millis: Option<u64>,
    /// Duration of the ban, from which the cluster's clock computes `untilMillis`. Only in a request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration_millis: Option<u64>,
    /// Reason for the ban, as a note for other operators.
    #[serde(default)]
    #[schemars(length(max = 1024))]
    pub why: String,
    /// Operator who created the ban. Ignored in a request.
    #[serde(default)]
    pub by: String,
}

impl Ban {
    /// Returns whether this ban ends after one that ends at `until_millis`.
    #[must_use]
    pub fn outlasts(&self, until_millis: Option<u64>) -> bool {
        self.until_millis.unwrap_or(u64::MAX) > until_millis.unwrap_or(u64::MAX)
    }

    /// Describes the duration for a message: `a permanent ban`, or `a ban until 28 Nov 2031 06:11 UTC`.
    #[must_use]
    pub fn describe(&self) -> String {
        self.until_millis.map_or_else(|| "a permanent ban".to_owned(), |until| format!("a ban until {}", date(until)))
    }
}

/// A ban in a list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct ListedBan {
    /// Tenant of the client or user. Missing for the default tenant, and in the list of one tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// The ban itself.
    #[serde(flatten)]
    pub ban: Ban,
}

/// A token for the HTTP interface, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Token {
    /// Name of the token, which appears in the audit log.
    #[schemars(length(min = 1, max = 64))]
    pub name: String,
    /// Role of the token: `view`, `operate` or `administer`.
    #[schemars(extend("enum" = ["view", "operate", "administer"]))]
    pub role: String,
    /// Time in milliseconds since 1970 at which the token expires; if missing, it never does.
    #[serde(default)]
    pub until_millis: Option<u64>,
    /// Lifetime of the token, from which the cluster's clock computes `untilMillis`. Only in a request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration_millis: Option<u64>,
    /// The only tenant for which the token is valid; if missing, it is valid for the whole cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// A new token. Its secret is shown only once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct NewToken {
    /// Secret of the token, to be sent as `Authorization: Bearer TOKEN`.
    pub token: String,
}

/// Password or password hash in a request. Debug output does not contain it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct Hidden(pub String);

impl fmt::Debug for Hidden {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

/// User to add to the cluster, or to change there.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct UserEdit {
    /// Name of the user.
    #[schemars(length(min = 1, max = 1024))]
    pub name: String,
    /// Password. If missing, an existing user keeps the old one.
    #[serde(default)]
    pub password: Option<Hidden>,
    /// Whether the password is random and has at least 20 characters. Then a hash is stored that is quick to check.
    #[serde(default)]
    pub is_random: bool,
    /// Hash of the password, from a users file of Hermod or Mosquitto, instead of the password.
    #[serde(default)]
    pub password_hash: Option<Hidden>,
    /// Access rules of the user, in one of the two forms for tokens, such as `{"pub": ["a/#"], "sub": ["b"]}`. With
    /// `[]`, the rules in `aclFile` apply. If missing, an existing user keeps the old ones.
    #[serde(default)]
    pub acl: Option<Value>,
}

/// A user with a password.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct User {
    /// Name of the user.
    pub name: String,
    /// Whether the user belongs to the cluster, and can be changed by requests.
    pub is_in_cluster: bool,
    /// Whether the users file of the node has this name. If the cluster has it too, the file does not matter.
    pub is_in_file: bool,
    /// Time of the last change in the cluster, in milliseconds since 1970.
    pub changed_millis: Option<u64>,
    /// The user's own access rules. If missing, the rules in `aclFile` apply.
    pub acl: Option<Value>,
}
