//! Settings that limit the clients of a tenant. Their names are those of the broker BifroMQ.

mod table;

use base_types::QoS;
use inbox_api::{FullPolicy, QueueLimits};

/// Declares a struct with settings. Each row contains the documentation of a setting, its field, type and default, its
/// key in the configuration file, and the range and unit of a number. A field without a key is no setting.
///
/// The macro itself uses only the documentation, the type and the default. `node-config`, which declares the settings
/// of a node with the same rows, reads and documents the settings.
#[macro_export]
macro_rules! settings {
    ($(#[$about:meta])* $name:ident { $(
        $(#[$text:meta])*
        $field:ident: $type:ty = $default:expr
            $(, $key:literal $(if $owner:ident.$test:ident)? $(in $range:expr $(, $unit:literal)?)?)?;
    )* }) => {
        $(#[$about])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub struct $name { $( $(#[$text])* pub $field: $type, )* }

        impl Default for $name {
            fn default() -> Self {
                Self { $( $field: $default, )* }
            }
        }
    };
}

crate::client_settings!(settings);

impl Settings {
    /// Returns one sentence for each contradiction between settings. The list is empty if there is none.
    #[must_use]
    pub fn contradictions(&self) -> Vec<String> {
        let mut found = Vec::new();
        if self.min_session_expiry_seconds > self.max_session_expiry_seconds {
            found.push(format!(
                "MinSessionExpirySeconds ({}) is more than MaxSessionExpirySeconds ({})",
                self.min_session_expiry_seconds, self.max_session_expiry_seconds
            ));
        }
        if self.max_keep_alive_seconds != 0 && self.min_keep_alive_seconds > self.max_keep_alive_seconds {
            found.push(format!(
                "MinKeepAliveSeconds ({}) is more than MaxKeepAliveSeconds ({})",
                self.min_keep_alive_seconds, self.max_keep_alive_seconds
            ));
        }
        if !(self.mqtt3_enabled || self.mqtt4_enabled || self.mqtt5_enabled) {
            found.push("MQTT3Enabled, MQTT4Enabled and MQTT5Enabled are all false".to_owned());
        }
        found
    }

    /// Returns the size of the largest packet that a client may send, in bytes.
    #[must_use]
    pub fn max_packet_size(&self) -> u32 {
        self.max_user_payload_bytes
    }

    /// Returns the limits for the message queue of a stored session.
    #[must_use]
    pub fn queue_limits(&self) -> QueueLimits {
        QueueLimits {
            messages: u64::from(self.session_inbox_size),
            bytes: self.session_inbox_bytes,
            when_full: self.session_inbox_full,
        }
    }

    /// Returns the settings for a connection that has these ones, after those of its tenant have changed to `new`. The
    /// connection keeps what was agreed at CONNECT, because MQTT has no way to announce a change.
    #[must_use]
    pub fn updated(&self, new: &Self) -> Self {
        let queue = self.queue_limits().updated(new.queue_limits());
        Self {
            mqtt3_enabled: self.mqtt3_enabled,
            mqtt4_enabled: self.mqtt4_enabled,
            mqtt5_enabled: self.mqtt5_enabled,
            node_group: self.node_group.clone(),
            max_last_will_bytes: self.max_last_will_bytes,
            max_keep_alive_seconds: self.max_keep_alive_seconds,
            min_keep_alive_seconds: self.min_keep_alive_seconds,
            max_silence_seconds: self.max_silence_seconds,
            max_session_expiry_seconds: self.max_session_expiry_seconds,
            min_session_expiry_seconds: self.min_session_expiry_seconds,
            force_transient: self.force_transient,
            max_user_payload_bytes: self.max_user_payload_bytes,
            retain_enabled: self.retain_enabled,
            wildcard_subscription_enabled: self.wildcard_subscription_enabled,
            subscription_identifier_enabled: self.subscription_identifier_enabled,
            shared_subscription_enabled: self.shared_subscription_enabled,
            maximum_qos: self.maximum_qos,
            max_topic_alias: self.max_topic_alias,
            receiving_maximum: self.receiving_maximum,
            sending_maximum: self.sending_maximum,
            session_inbox_size: u32::try_from(queue.messages).unwrap_or(u32::MAX),
            session_inbox_bytes: queue.bytes,
            ..new.clone()
        }
    }

    /// Returns whether a topic name or filter is within the limits for its length, its levels and the length of each
    /// level. A topic that is shorter than the smallest limit cannot exceed any of them, so nothing else is checked.
    pub(crate) fn allows_topic(&self, topic: &str) -> bool {
        let shortest = self.max_topic_levels.min(self.max_topic_level_length).min(self.max_topic_length);
        // A topic of n bytes has at most n + 1 levels.
        topic.len() < usize::from(shortest)
            || (topic.len() <= usize::from(self.max_topic_length)
                && topic.split('/').all(|level| level.len() <= usize::from(self.max_topic_level_length))
                && topic.bytes().filter(|b| *b == b'/').count() < usize::from(self.max_topic_levels))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_are_held_to_length_levels_and_level_length() {
        let settings =
            Settings { max_topic_levels: 3, max_topic_level_length: 4, max_topic_length: 10, ..Settings::default() };
        for good in ["a", "a/b/c", "abcd/abcd", "//", "abcd/abc/d"] {
            assert!(settings.allows_topic(good), "{good}");
        }
        for bad in ["a/b/c/d", "abcde", "abcd/abcd/d", "///"] {
            assert!(!settings.allows_topic(bad), "{bad}");
        }
    }
}
