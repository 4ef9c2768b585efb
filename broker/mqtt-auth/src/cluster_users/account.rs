//! The stored form of a user of the cluster.

use crate::password::{check_hash, has_long_salt};
use crate::token_rules::TokenRules;
use crate::{Rights, Rules};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::fmt;
use std::sync::Arc;

/// Password and rules of a user.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Account {
    hash: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    acl: Option<Value>,
    /// Fields that a later release has written. They are kept for the nodes that know them.
    #[serde(flatten)]
    other: Map<String, Value>,
}

impl Account {
    /// Creates an account from the hash of a password, as in a users file, and access rules in one of the two forms for
    /// tokens. Without rules, those of the node apply.
    ///
    /// # Errors
    /// Fails with a text that says what is wrong. The text contains neither the hash nor the rules.
    pub fn new(hash: &str, acl: Option<Value>) -> Result<Self, &'static str> {
        check_hash(hash)
            .map_err(|_| "the password hash must be one of `hermod user add`, `mosquitto_passwd` or bcrypt")?;
        if let Some(acl) = &acl {
            TokenRules::parse(acl)?;
        }
        Ok(Self { hash: hash.to_owned(), acl, other: Map::new() })
    }

    /// Reads a stored account. Returns `None` if it is unreadable.
    #[must_use]
    pub fn from_json(json: &str) -> Option<Self> {
        serde_json::from_str(json).ok()
    }

    /// Returns the stored form of the account.
    #[must_use]
    pub fn to_json(&self) -> String {
        json!(self).to_string()
    }

    /// Returns the hash of the password.
    #[must_use]
    pub fn hash(&self) -> &str {
        &self.hash
    }

    /// Returns the user's own access rules; `None` if the rules of the node apply.
    #[must_use]
    pub fn acl(&self) -> Option<&Value> {
        self.acl.as_ref()
    }

    /// Returns whether releases up to 0.3.0 refuse the password hash, as they do those of Mosquitto 2.1.
    #[must_use]
    pub fn needs_0_4(&self) -> bool {
        has_long_salt(self.hash())
    }

    pub(super) fn rights(&self) -> Rights {
        // Rules of a later release that this one can't read allow nothing.
        let rules = |acl| Rights::Rules(Arc::new(Rules::from(TokenRules::parse(acl).unwrap_or_default())));
        self.acl.as_ref().map_or(Rights::Node, rules)
    }
}

impl fmt::Debug for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The output never contains the hash of the password.
        f.debug_struct("Account").field("acl", &self.acl).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{HashCost, hash_password};

    #[test]
    fn an_account_is_stored_as_it_came_and_never_shown_with_its_hash() {
        let hash = hash_password(b"a", HashCost::minimal()).unwrap();
        let account = Account::new(&hash, Some(json!({ "pub": ["a/#"] }))).unwrap();
        let mut json = serde_json::to_value(&account).unwrap();
        assert_eq!(json, json!({ "hash": hash, "acl": { "pub": ["a/#"] } }));
        json["later"] = json!(true);
        let read = Account::from_json(&json.to_string()).unwrap();
        assert_eq!(read.to_json(), json.to_string());
        assert!(!format!("{read:?}").contains("argon2"));
        assert!(Account::new("secret", None).is_err() && Account::new(&hash, Some(json!("all"))).is_err());
    }
}
