//! Balancer settings that operators have changed while the cluster runs.

use super::shared_settings::{AgreeError, Entries, SharedSettings};
use base_cluster::Cluster;
use serde_json::{Map, Value, json};
use std::path::Path;
use std::sync::Arc;
use tokio::sync::watch;
use tracing::info;

/// Maximum number of balancers with changed settings. The three stores together have far fewer balancers.
const CHANGES_MAX: usize = 256;
/// Maximum size of a balancer's changed options as JSON, in bytes.
const OPTIONS_MAX: usize = 16 << 10;

/// Changed settings of a balancer in one store. They take precedence over the configuration files of the nodes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct BalancerChange {
    /// Whether the balancer is enabled. `None` leaves this to the configuration.
    pub(crate) enabled: Option<bool>,
    /// Changed options. All other options keep their configured value.
    pub(crate) options: Map<String, Value>,
    /// Time of the last change in milliseconds since 1970; 0 if there was none.
    pub(crate) at: u64,
}

impl BalancerChange {
    /// Returns the changed settings of a balancer; the default if nothing was changed.
    pub(crate) fn of(entries: &Entries, store: &str, balancer: &str) -> Self {
        let Some(entry) = entries.get(&key(store, balancer)) else { return Self::default() };
        Self { at: entry.version.0, ..Self::from_value(&entry.value) }
    }

    pub(crate) fn from_value(value: &Value) -> Self {
        let options = value["options"].as_object().cloned().unwrap_or_default();
        Self { enabled: value["enabled"].as_bool(), options, at: 0 }
    }

    /// Returns whether the configuration decides everything.
    pub(crate) fn is_empty(&self) -> bool {
        self.enabled.is_none() && self.options.is_empty()
    }

    pub(crate) fn to_value(&self) -> Value {
        json!({ "enabled": self.enabled, "options": self.options })
    }
}

pub(crate) fn key(store: &str, balancer: &str) -> String {
    format!("{store}/{balancer}")
}

/// Changed settings of all balancers, the same on each node of the cluster.
pub(crate) struct BalancerChanges(Arc<SharedSettings>);

impl BalancerChanges {
    /// Reads the changed settings from the disk, and shares them by gossip.
    pub(crate) fn open(data_dir: &Path, cluster: Cluster) -> Self {
        Self(SharedSettings::open("balancers", CHANGES_MAX, data_dir, cluster.me().node, Some(cluster)))
    }

    /// Returns the changed settings that are in force.
    pub(crate) fn changes(&self) -> watch::Receiver<Arc<Entries>> {
        self.0.entries()
    }

    pub(super) fn settings(&self) -> Arc<SharedSettings> {
        Arc::clone(&self.0)
    }

    /// Changes a balancer of a store on all live nodes. The value null restores the configured value of an option.
    ///
    /// # Errors
    /// Fails if the change was not written on this node, or not confirmed by all live nodes.
    pub(crate) async fn change(
        &self,
        store: &str,
        balancer: &str,
        enabled: Option<bool>,
        options: Map<String, Value>,
    ) -> Result<(), AgreeError> {
        let mut change = BalancerChange::of(&self.0.entries().borrow(), store, balancer);
        change.enabled = enabled.or(change.enabled);
        for (option, value) in options {
            if value.is_null() {
                change.options.remove(&option);
            } else {
                change.options.insert(option, value);
            }
        }
        if Value::Object(change.options.clone()).to_string().len() > OPTIONS_MAX {
            return Err(AgreeError::TooLarge(format!("the options of a balancer can have up to {OPTIONS_MAX} bytes")));
        }
        self.0.set(&key(store, balancer), change.to_value()).await?;
        info!(
            store,
            balancer, "the changed settings of balancer {balancer} of store {store} are in force on all live nodes"
        );
        Ok(())
    }
}
