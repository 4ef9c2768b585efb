//! Lists the settings for callers who must not see secrets.
//!
//! Numbers and flags are public. A text is hidden unless its key is listed here, so a new key with a secret, or an
//! option of a plugin, needs no change to stay hidden.

use crate::print::whole;
use crate::{InForce, Loaded};
use serde_yaml::Value;

const HIDDEN: &str = "***";

/// Keys whose texts are public: settings without their sections, and options of providers and bridges.
const PUBLIC: &str = "
    ackPolicy aclFile advertiseHost allowAnonymous allowedOrigins alpn audience certFile cleanSession clientAddress
    clientAuth clientId clusterDomainName crlFile dataDir direction durability dynamicSecurity env format host issuer
    keepAliveSec keyFile legacyCertificates level localPrefix maxMessagesPerSec mode name NodeGroup passwordFile
    protocol protocolVersion qos queueBytes remotePrefix renamedUsers retain seedEndpoints SessionInboxFull
    subAckDeniedCode tenant topic trustCertsFile trustedAddresses tryPrivate user username users usersFile wsPath";

/// Keys with URLs, of which only the scheme and the host are public.
const URLS: [&str; 3] = ["jwks", "url", "webhook"];

/// Settings whose keys are names that an operator has chosen, and whose texts are all public.
const PUBLIC_MAPS: [&str; 3] = ["clusterConfig.labels", "streams", "tenants"];

impl Loaded {
    /// Returns all settings with their current values, in the order in which [`Loaded::print`] prints them. Hides each
    /// text that is not known to be public.
    #[must_use]
    pub fn in_force(&self) -> Vec<InForce> {
        let mut config = self.config.clone();
        let public = config.entries().into_iter().filter_map(|entry| {
            let leaf = entry.leaf.as_ref()?;
            let value = match leaf.get() {
                // The type of a secret shows only where the secret comes from.
                text @ Value::String(_) if leaf.is_secret() => text,
                value if PUBLIC_MAPS.contains(&entry.path.as_str()) => value,
                value => hide(entry.split().1, value),
            };
            let value = if value.is_null() { String::new() } else { whole(&value) };
            Some(InForce { value, source: self.sources.of(&entry.path), key: entry.path })
        });
        public.collect()
    }
}

fn hide(key: &str, value: Value) -> Value {
    match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => value,
        Value::Sequence(items) => items.into_iter().map(|item| hide(key, item)).collect(),
        Value::Mapping(entries) => {
            let hide = |(key, value): (Value, Value)| (key.clone(), hide(key.as_str().unwrap_or_default(), value));
            Value::Mapping(entries.into_iter().map(hide).collect())
        }
        Value::String(url) if URLS.contains(&key) => origin(&url).unwrap_or_else(|| HIDDEN.to_owned()).into(),
        Value::String(_) if PUBLIC.split_whitespace().any(|public| public == key) => value,
        Value::String(_) | Value::Tagged(_) => HIDDEN.into(),
    }
}

/// Returns a URL without its credentials, path and query, any of which may contain a key.
fn origin(url: &str) -> Option<String> {
    let (scheme, rest) = url.split_once("://")?;
    let (authority, path) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    // A password with a slash in it would look like a host and a port.
    if path.contains('@') {
        return None;
    }
    let host = authority.rsplit('@').next()?;
    Some(format!("{scheme}://{host}{}", if path.is_empty() { "" } else { "/…" }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Inputs, load};

    fn shown(key: &str, yaml: &str) -> String {
        whole(&hide(key, serde_yaml::from_str(yaml).unwrap())).replace(['"', '\''], "")
    }

    #[test]
    fn texts_of_unknown_keys_are_hidden_at_any_depth() {
        assert_eq!(shown("newKey", "hunter2"), "***");
        assert_eq!(
            shown("providers", "[{ldap: {bindPassword: hunter2, user: sub}}, {users: /etc/users}]"),
            "[{ldap: {bindPassword: ***, user: sub}}, {users: /etc/users}]"
        );
        assert_eq!(
            shown("balancers", "[{exec: [/bin/b, hunter2], timeoutMillis: 5}]"),
            "[{exec: [***, ***], timeoutMillis: 5}]"
        );
    }

    #[test]
    fn a_url_shows_only_its_scheme_and_host() {
        for (url, wanted) in [
            ("https://hooks.example/T0/B0/key", "https://hooks.example/…"),
            ("http://10.0.0.7:8080?token=key", "http://10.0.0.7:8080/…"),
            ("http://ann:key@10.0.0.7:8080", "http://10.0.0.7:8080"),
            ("http://ann:k/ey@10.0.0.7", "***"),
            ("key", "***"),
        ] {
            assert_eq!(shown("webhook", url), wanted);
        }
    }

    #[test]
    fn only_the_secrets_of_a_configuration_are_hidden() {
        let defines = [("apiServerConfig.token", "hunter2hunter2hunter2"), ("clusterConfig.labels", "{zone: a}")];
        let defines = defines.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let loaded = load(&Inputs { defines, ..Inputs::default() }).unwrap();
        let hidden: Vec<_> =
            loaded.in_force().into_iter().filter(|it| it.value.contains(HIDDEN)).map(|it| it.key).collect();
        assert_eq!(hidden, ["apiServerConfig.token"], "a new key with a public text belongs in PUBLIC");
    }
}
