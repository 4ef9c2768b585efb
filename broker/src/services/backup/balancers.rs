//! Writes the balancer settings that operators have changed to a backup, and restores them.

use super::Backups;
use crate::cluster::{BalancerChange, Membership};
use crate::services::errors::not_agreed;
use backup_file::{Record, SettingKind};
use management::AskError;
use management::model::Restored;
use serde_json::Value;

pub(super) fn records(membership: &Membership) -> Vec<Record> {
    let entries = membership.balancer_changes.changes().borrow().clone();
    let changed = entries.iter().filter(|(_, entry)| !BalancerChange::from_value(&entry.value).is_empty());
    let kind = SettingKind::Balancer;
    changed.map(|(key, entry)| Record::Setting { kind, key: key.clone(), value: entry.value.to_string() }).collect()
}

impl Backups {
    /// Restores the settings of a balancer, unless an operator has changed it in this cluster. Settings that this
    /// cluster can't use cause only a warning, because the data does not depend on them.
    pub(super) async fn restore_balancer(&self, key: &str, value: &Value) -> Result<Restored, AskError> {
        let left_out = |why: &str| {
            let warnings = vec![format!("the settings of the balancer {key:?} were not restored: {why}")];
            Ok(Restored { warnings, ..Restored::default() })
        };
        let Some(membership) = &self.membership else { return left_out("a standalone node has no balancers") };
        let (store, name) = key.split_once('/').unwrap_or_default();
        let Some(control) = membership.status.controls.iter().find(|control| control.store() == store) else {
            return left_out("this cluster has no such store");
        };
        let BalancerChange { enabled, options, .. } = BalancerChange::from_value(value);
        let name = match control.policies().may_change(name, enabled, &options) {
            Ok(name) => name,
            Err(error) => return left_out(&error.to_string()),
        };
        let own = BalancerChange::of(&membership.balancer_changes.changes().borrow(), store, &name);
        if !own.is_empty() {
            return if own.to_value() == *value { Ok(Restored::default()) } else { left_out("it has other settings") };
        }
        membership.balancer_changes.change(store, &name, enabled, options).await.map_err(not_agreed)?;
        let warning = format!("the balancer {key:?} now has the settings {value}; check that they suit this cluster");
        Ok(Restored { balancers: 1, warnings: vec![warning], ..Restored::default() })
    }
}
