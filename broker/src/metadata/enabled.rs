//! Reads the row that says whether a tenant is enabled.

use mqtt_session::Settings;
use node_config::override_setting;

/// Name of the setting, and of its row.
pub(crate) const ENABLED: &str = "Enabled";

/// Returns whether this value of the row disables its tenant. A value is stored as it was typed, so it has to be parsed
/// in the same way as for the settings that logins use.
pub(crate) fn disables(value: &str) -> bool {
    let (Ok(typed), mut settings) = (serde_json::from_str::<String>(value), Settings::default()) else { return false };
    override_setting(&mut settings, ENABLED, &typed, false).is_ok() && !settings.enabled
}
