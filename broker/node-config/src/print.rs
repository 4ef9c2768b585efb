//! Prints a configuration as YAML, and formats values for messages.

use crate::section::Entry;
use crate::{Loaded, NodeConfig, Source, Sources};
use serde_yaml::Value;
use std::fmt::Write;

impl NodeConfig {
    /// Returns the configuration as a YAML file that would load the same values. A comment names the source of each
    /// value that is not the default.
    #[must_use]
    pub fn print(&self, sources: &Sources) -> String {
        let mut out = String::new();
        for entry in self.clone().entries() {
            let comment = match sources.of(&entry.path) {
                Source::Default => String::new(),
                source => format!("  # {}", source.to_string().escape_debug()),
            };
            // Writing to a `String` never fails.
            let _ = writeln!(out, "{}{comment}", entry.line());
        }
        out
    }
}

impl Entry<'_> {
    /// Returns the entry as a line of a YAML file.
    pub(crate) fn line(&self) -> String {
        let (section, key) = self.split();
        let depth = if section.is_empty() { 0 } else { section.split('.').count() };
        let space = if self.value().is_empty() { "" } else { " " };
        format!("{}{key}:{space}{}", "  ".repeat(depth), self.value())
    }

    /// Returns the value as YAML; empty if there is none.
    fn value(&self) -> String {
        let value = self.leaf.as_ref().map_or(Value::Null, |leaf| leaf.get());
        if value.is_null() { String::new() } else { whole(&value) }
    }
}

impl Loaded {
    /// Returns the configuration as YAML, see [`NodeConfig::print`].
    #[must_use]
    pub fn print(&self) -> String {
        self.config.print(&self.sources)
    }
}

/// A setting with its current value and the source of the value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InForce {
    /// Dotted name of the setting, such as `clusterConfig.port`.
    pub key: String,
    /// Value as YAML; empty if there is none. Secrets are hidden.
    pub value: String,
    /// Source of the value.
    pub source: Source,
}

/// Formats a value on one line, including the contents of mappings.
pub(crate) fn whole(value: &Value) -> String {
    match value {
        Value::Mapping(map) => {
            let entries = map.iter().map(|(key, value)| format!("{}: {}", flow(key), whole(value)));
            format!("{{{}}}", entries.collect::<Vec<_>>().join(", "))
        }
        Value::Sequence(items) => format!("[{}]", items.iter().map(whole).collect::<Vec<_>>().join(", ")),
        scalar => flow(scalar),
    }
}

/// Formats a value for a message, as it was typed. Invisible characters, such as a no-break space, are escaped.
pub(crate) fn shown(value: &Value) -> String {
    match value {
        Value::String(text)
            if !text.is_empty()
                && text.chars().all(|c| c == ' ' || c.is_alphanumeric() || c.is_ascii_punctuation()) =>
        {
            text.clone()
        }
        other => flow(other),
    }
}

/// Formats a value on one line, without the contents of mappings.
pub(crate) fn flow(value: &Value) -> String {
    match value {
        Value::Sequence(items) => format!("[{}]", items.iter().map(flow).collect::<Vec<_>>().join(", ")),
        Value::Mapping(_) => "{…}".into(),
        Value::Null => "null".into(),
        Value::String(text)
            if text.chars().any(|c| c.is_control() || c.is_whitespace() && c != ' ' || ",[]{}:".contains(c)) =>
        {
            format!("{text:?}")
        }
        scalar => serde_yaml::to_string(scalar).map(|text| text.trim_end().to_owned()).unwrap_or_default(),
    }
}
