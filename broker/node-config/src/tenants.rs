//! Settings of single tenants, which replace those of `tenantSettings`.

use crate::bifromq;
use crate::leaf::{resolved, scalar_text};
use crate::load::{PACKET_BETWEEN_NODES, TENANT_SETTINGS};
use crate::nearest::nearest;
use crate::section::{Entry, Field, Leaf, join};
use base_types::TenantId;
use mqtt_session::Settings;
use serde_yaml::Value;
use std::collections::BTreeMap;

/// Setting that is read when a node stops, for all its clients at once.
const OF_ALL_TENANTS: &str = "NoLWTWhenServerShuttingDown";

/// Values of one tenant by the name of their setting, as they were typed.
pub type Overrides = BTreeMap<String, String>;

/// Tenants with settings of their own, in the order of the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TenantOverrides(pub Vec<(TenantId, Overrides)>);

/// Reason why a tenant can't have a setting or a value. Its text follows the name of the setting and a colon.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SettingError {
    /// No setting has the name. Contains a similar name, if there is one.
    #[error("unknown key; {}", .0.as_ref().map_or_else(
        || "tenantSettings in `hermod config print` has all keys".to_owned(),
        |known| format!("did you mean {known:?}?"),
    ))]
    Unknown(Option<String>),
    /// The setting can't differ between tenants.
    #[error("this key holds for all tenants; set it in tenantSettings")]
    OfAllTenants,
    /// The value is not allowed. Contains a description of the allowed values.
    #[error("must be {0}")]
    Value(String),
}

/// Returns the name of a setting as `hermod config print` shows it, also if `name` is an older one.
#[must_use]
pub fn setting_name(name: &str) -> String {
    bifromq::canonical(&join(TENANT_SETTINGS, name))[TENANT_SETTINGS.len() + 1..].to_owned()
}

/// Replaces one of the settings of a tenant.
///
/// # Errors
/// Fails if the name or the value is wrong. The settings are unchanged then.
pub fn override_setting(
    settings: &mut Settings,
    name: &str,
    value: &str,
    is_in_cluster: bool,
) -> Result<(), SettingError> {
    set(settings, name, value, is_in_cluster).map(drop)
}

/// Checks the value of a tenant's setting, and returns it without a unit, which is how nodes of all releases read it.
///
/// # Errors
/// Fails if the name or the value is wrong.
pub fn plain_setting(name: &str, value: &str, is_in_cluster: bool) -> Result<String, SettingError> {
    let number = set(&mut Settings::default(), name, value, is_in_cluster)?;
    Ok(number.map_or_else(|| value.to_owned(), |number| number.to_string()))
}

/// Replaces a setting, and returns its new value if that is a number.
fn set(settings: &mut Settings, name: &str, value: &str, is_in_cluster: bool) -> Result<Option<u64>, SettingError> {
    let name = setting_name(name);
    if name == OF_ALL_TENANTS {
        return Err(SettingError::OfAllTenants);
    }
    let mut entries = Vec::new();
    settings.add_to(&mut entries, Entry::default());
    entries.retain(|entry| entry.leaf.is_some());
    let Some(entry) = entries.iter_mut().find(|entry| entry.path == name) else {
        let names = entries.iter().map(|entry| entry.path.as_str());
        return Err(SettingError::Unknown(nearest(&name, names).map(str::to_owned)));
    };
    if is_in_cluster && name == "MaxUserPayloadBytes" {
        entry.range = Some(1..=PACKET_BETWEEN_NODES.into());
    }
    entry.set(&value.into()).map_err(SettingError::Value)?;
    Ok(entry.leaf.as_ref().and_then(|leaf| leaf.get().as_u64()))
}

impl Leaf for TenantOverrides {
    fn set(&mut self, value: &Value) -> Result<(), String> {
        // A key without a value keeps the value of `tenantSettings`.
        let overrides = |value: &Value| match value {
            Value::Null => Some(Overrides::new()),
            value => {
                let given = value.as_mapping()?.iter().filter(|(_, value)| !value.is_null());
                given.map(|(key, value)| Some((scalar_text(key)?, scalar_text(value)?))).collect()
            }
        };
        let tenant = |(name, value)| Some((TenantId::new(scalar_text(name)?).ok()?, overrides(value)?));
        let tenants = value.as_mapping().and_then(|tenants| tenants.iter().map(tenant).collect());
        self.0 = tenants.ok_or("names of tenants with their settings, such as `acme: {TotalConnections: 5000}`")?;
        Ok(())
    }

    fn get(&self) -> Value {
        let setting = |(key, value): (&String, &String)| (Value::from(&**key), resolved(&Value::from(&**value)));
        let tenants =
            self.0.iter().map(|(id, own)| (id.as_str().into(), Value::Mapping(own.iter().map(setting).collect())));
        if self.0.is_empty() { Value::Null } else { Value::Mapping(tenants.collect()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_gets_a_value_by_the_new_and_by_the_released_name() {
        let mut settings = Settings::default();
        for (name, value) in [("MaxSessionsPerTenant", "7"), ("Enabled", "false"), ("NodeGroup", "blue")] {
            assert_eq!(override_setting(&mut settings, name, value, true), Ok(()));
        }
        let group = Some("blue".to_owned());
        let expected =
            Settings { total_persistent_sessions: 7, enabled: false, node_group: group, ..Settings::default() };
        assert_eq!(settings, expected);
    }

    #[test]
    fn a_value_with_a_unit_is_stored_as_a_plain_number() {
        for (name, value, plain) in [
            ("TotalPersistentSessionSpaceBytes", "5GB", "5000000000"),
            ("InBoundBandWidth", "1.5 MB/s", "1500000"),
            ("MaxSessionExpirySeconds", "1d12h", "129600"),
            ("MsgPubPerSec", "10", "10"),
            ("NodeGroup", "5m", "5m"),
        ] {
            assert_eq!(plain_setting(name, value, true).unwrap(), plain);
        }
    }

    #[test]
    fn a_wrong_name_or_value_is_explained_and_changes_nothing() {
        let mut settings = Settings::default();
        for (name, value, why) in [
            ("TotalConnection", "5", "unknown key; did you mean \"TotalConnections\"?"),
            ("MaximumQoS", "3", "must be a whole number from 0 to 2"),
            ("MaxUserPayloadBytes", "20000000", "must be a whole number from 1 to 12582912"),
            ("MaxUserPayloadBytes", "20MB", "must be a size from 1 to 12582912 B"),
            ("SessionInboxBytes", "1G", "must be a size: G can mean a power of 1000 or of 1024; write GB or GiB"),
            ("SessionInboxSize", "5MB", "must be a whole number from 1 to 4294967295"),
            (OF_ALL_TENANTS, "false", "this key holds for all tenants; set it in tenantSettings"),
        ] {
            assert_eq!(override_setting(&mut settings, name, value, true).unwrap_err().to_string(), why);
        }
        assert_eq!(settings, Settings::default());
    }
}
