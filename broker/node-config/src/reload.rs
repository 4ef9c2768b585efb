//! Decides which changed keys a running node applies, and which need a restart.

use crate::Loaded;
use crate::section::Entry;
use std::collections::BTreeMap;
use std::fmt;

/// Moment at which the change of a key takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Reload,
    Restart,
}

/// Keys and sections that SIGHUP applies, followed by their exceptions. All other keys need a restart. The marks in
/// `conf/node.yml` are generated from this table.
pub(crate) const EFFECTS: [(&str, Effect); 5] = [
    ("auth.reloadIntervalSec", Effect::Reload),
    ("log.level", Effect::Reload),
    ("tenants", Effect::Reload),
    ("tenantSettings", Effect::Reload),
    // The stores size their commands by it.
    ("tenantSettings.MaxUserPayloadBytes", Effect::Restart),
];

fn effect(key: &str) -> Effect {
    let covers = |path: &str| key.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'));
    EFFECTS.iter().rfind(|(path, _)| covers(path)).map_or(Effect::Restart, |(_, effect)| *effect)
}

/// Keys whose values differ between a running node and its configuration. It has no values, which may be secret.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Keys whose new values are in force.
    pub applied: Vec<String>,
    /// Keys that keep their old values until the node restarts.
    pub need_restart: Vec<String>,
}

impl fmt::Display for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lists = [("applied", &self.applied), ("restart this node to apply", &self.need_restart)];
        let lists = lists.iter().filter(|(_, keys)| !keys.is_empty());
        let parts: Vec<_> = lists.map(|(what, keys)| format!("{what} {}", keys.join(", "))).collect();
        if parts.is_empty() { f.write_str("no key has changed") } else { f.write_str(&parts.join("; ")) }
    }
}

impl Loaded {
    /// Takes over those values of `new` that a running node can apply, and reports all differences.
    pub fn reload(&mut self, mut new: Self) -> Changes {
        let mut changes = Changes::default();
        let secrets = self.secrets().into_iter().zip(new.secrets());
        let secrets: Vec<_> = secrets.filter(|(old, new)| old != new).map(|((key, _), _)| key.to_owned()).collect();
        let mut old: BTreeMap<_, _> = self.config.entries().into_iter().map(|it| (it.path, it.leaf)).collect();
        // A listener that was added or removed is named once, without its keys.
        let mut restart = |key: String| {
            let is_named = |section: &String| key.strip_prefix(section).is_some_and(|rest| rest.starts_with('.'));
            if !changes.need_restart.iter().any(is_named) {
                changes.need_restart.push(key);
            }
        };
        for Entry { path, leaf, .. } in new.config.entries() {
            match (old.remove(&path), leaf) {
                (Some(None), None) => {}
                (Some(Some(old)), Some(leaf)) if old.equals(leaf) && !secrets.contains(&path) => {}
                (Some(Some(old)), Some(leaf)) if effect(&path) == Effect::Reload => {
                    old.assign(leaf);
                    self.sources.adopt(&path, &new.sources);
                    changes.applied.push(path);
                }
                _ => restart(path),
            }
        }
        old.into_keys().for_each(restart);
        changes
    }

    /// Returns the secrets by their keys. One in a file can change while its key stays the same.
    fn secrets(&self) -> [(&'static str, Option<&crate::Secret>); 4] {
        let protection = self.cluster.as_ref().map(|cluster| &cluster.protection);
        [
            ("apiServerConfig.token", self.api_token.as_ref()),
            ("clusterConfig.secret", protection.and_then(|it| it.secret.as_ref())),
            ("clusterConfig.otherSecret", protection.and_then(|it| it.other_secret.as_ref())),
            ("events.webhookToken", self.webhook_token.as_ref()),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Inputs, NodeConfig, Source, load};

    fn loaded(defines: &[(&str, &str)], token: &str) -> Loaded {
        let defines = defines.iter().chain(&[("apiServerConfig.token", "env:TOKEN")]);
        let defines = defines.map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let environment = vec![("TOKEN".to_owned(), token.repeat(16))];
        load(&Inputs { defines, environment, ..Inputs::default() }).unwrap()
    }

    #[test]
    fn each_changed_key_is_applied_or_reported_until_the_restart() {
        let mut running = loaded(&[("MaxBans", "1"), ("mqttServiceConfig.server.listeners.old.port", "1884")], "a");
        let defines = [
            ("log.level", "debug"),
            ("log.format", "json"),
            ("MaxUserPayloadBytes", "1MB"),
            ("mqttServiceConfig.server.listeners.new.port", "1885"),
        ];
        let restart = "restart this node to apply mqttServiceConfig.server.listeners.new, apiServerConfig.token, \
                       tenantSettings.MaxUserPayloadBytes, log.format, mqttServiceConfig.server.listeners.old";
        let report = running.reload(loaded(&defines, "b")).to_string();
        assert_eq!(report, format!("applied tenantSettings.MaxBans, log.level; {restart}"));
        let (config, defaults) = (&running.config, NodeConfig::default());
        assert_eq!((&config.tenant, &*config.log.level), (&defaults.tenant, "debug"));
        let sources = ["tenantSettings.MaxBans", "log.level", "log.format"].map(|key| running.sources.of(key));
        assert_eq!(sources, [Source::Default, Source::Define, Source::Default]);
        assert_eq!(running.reload(loaded(&defines, "b")).to_string(), restart);
        assert_eq!(running.reload(running.clone()).to_string(), "no key has changed");
    }

    #[test]
    fn the_table_names_existing_keys() {
        let mut config = NodeConfig::default();
        let entries = config.entries();
        assert!(EFFECTS.iter().all(|(path, _)| entries.iter().any(|entry| entry.path == *path)));
    }
}
