//! Reads the row that says whether a tenant is enabled.

use mqtt_session::Settings;
use node_config::override_setting;

/// Name of the setting, and of its row.
pub(crate) const ENABLED: &str = "Enabled";

/// Returns whether this value of the row disables its tenant. A value is stored as it was typed, so it has to be parsed
/// in the same way as for the settings that logins use. A value that is not understood disables the tenant (P8).
pub(crate) fn disables(value: &str) -> bool {
    let (typed, mut settings) = (serde_json::from_str(value).unwrap_or_else(|_| value.to_owned()), Settings::default());
    override_setting(&mut settings, ENABLED, &typed, false).is_err() || !settings.enabled
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_value_that_means_true_enables_a_tenant() {
        assert!(!disables(r#""true""#));
        assert!([r#""false""#, r#""falsd""#, "0"].into_iter().all(disables));
    }
}
