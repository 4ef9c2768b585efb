//! The macro `section!`, which declares the settings of a node, and the list of all settings that the macro creates.

use crate::NodeConfig;
use crate::leaf::whole_number;
use base_types::units::Unit;
use serde_yaml::Value;
use std::any::Any;
use std::ops::RangeInclusive;

/// Compares and copies the values of settings, whatever their type.
pub(crate) trait AnyValue: Any {
    fn equals(&self, other: &dyn Leaf) -> bool;

    /// Copies a value of the same type.
    fn assign(&mut self, other: &dyn Leaf);
}

impl<L: Any + Clone + PartialEq> AnyValue for L {
    fn equals(&self, other: &dyn Leaf) -> bool {
        (other as &dyn Any).downcast_ref() == Some(self)
    }

    fn assign(&mut self, other: &dyn Leaf) {
        if let Some(other) = (other as &dyn Any).downcast_ref() {
            self.clone_from(other);
        }
    }
}

/// Type of a setting.
pub(crate) trait Leaf: AnyValue {
    /// Parses and sets the value.
    ///
    /// # Errors
    /// Returns a description of the allowed values that completes the sentence "… must be".
    fn set(&mut self, value: &Value) -> Result<(), String>;

    /// Returns the value in the form in which a file would contain it.
    fn get(&self) -> Value;

    /// Returns whether the value is secret. Error and log messages must not contain a secret, not even an invalid one.
    fn is_secret(&self) -> bool {
        false
    }
}

/// A key in the configuration file: a setting, or a section with further keys.
#[derive(Default)]
pub(crate) struct Entry<'a> {
    /// Dotted path of the key, such as `clusterConfig.port`.
    pub(crate) path: String,
    /// Value of the setting; `None` for a section.
    pub(crate) leaf: Option<&'a mut dyn Leaf>,
    /// Allowed range of a number.
    pub(crate) range: Option<RangeInclusive<u64>>,
    /// Unit of a number, such as `s`.
    pub(crate) unit: &'static str,
    /// Documentation of the key, line by line.
    #[cfg(test)]
    pub(crate) text: &'static [&'static str],
}

impl Entry<'_> {
    /// Returns the path of the section with this key, and the key itself.
    pub(crate) fn split(&self) -> (&str, &str) {
        self.path.rsplit_once('.').unwrap_or(("", &self.path))
    }

    /// Checks and sets the value of a setting. A number may have a unit, such as `5GB` or `90s`.
    ///
    /// # Errors
    /// Returns a description of the allowed values that completes the sentence "… must be".
    pub(crate) fn set(&mut self, value: &Value) -> Result<(), String> {
        let number = self.range.as_ref().map(|range| self.number(value, range)).transpose()?.map(Value::from);
        self.leaf.as_mut().map_or(Ok(()), |leaf| leaf.set(number.as_ref().unwrap_or(value)))
    }

    fn number(&self, value: &Value, range: &RangeInclusive<u64>) -> Result<u64, String> {
        let (from, to, text) = (range.start(), range.end(), value.as_str().unwrap_or_default().trim());
        let (unit, text) = match self.unit {
            "B" => (Some((Unit::Bytes, "a size")), text),
            "B/s" => (Some((Unit::Bytes, "a size per second")), text.strip_suffix("/s").unwrap_or(text)),
            "ms" => (Some((Unit::Millis, "a duration")), text),
            "s" => (Some((Unit::Seconds, "a duration")), text),
            "days" => (Some((Unit::Days, "a duration")), text),
            own => (None, text.strip_suffix(own).unwrap_or(text)),
        };
        let (number, allowed) = match (whole_number(value).or_else(|| whole_number(&text.into())), unit) {
            // Digits that are no whole number begin with 0, which YAML parsers read differently.
            (None, Some((unit, kind))) if text.parse::<i128>().is_err() => {
                let number = unit.parse(text).map_err(|error| format!("{kind}: {error}"))?;
                (Some(number), format!("{kind} from {from} to {to} {}", self.unit))
            }
            (number, _) => (number, format!("a whole number from {from} to {to}")),
        };
        number.filter(|number| range.contains(number)).ok_or(allowed)
    }
}

impl NodeConfig {
    /// Returns all keys of the configuration file, in their order. A section comes before its keys.
    pub(crate) fn entries(&mut self) -> Vec<Entry<'_>> {
        let mut entries = Vec::new();
        self.add_to(&mut entries, Entry::default());
        entries.split_off(1)
    }
}

/// Type of a field in a section: the type of a setting, or another section.
pub(crate) trait Field {
    /// Adds the entry of the field to a list, and the entries of all keys below it.
    fn add_to<'a>(&'a mut self, entries: &mut Vec<Entry<'a>>, entry: Entry<'a>);
}

impl<L: Leaf> Field for L {
    fn add_to<'a>(&'a mut self, entries: &mut Vec<Entry<'a>>, entry: Entry<'a>) {
        entries.push(Entry { leaf: Some(self), ..entry });
    }
}

pub(crate) fn join(prefix: &str, key: &str) -> String {
    if prefix.is_empty() { key.to_owned() } else { format!("{prefix}.{key}") }
}

/// Declares a section of the configuration file as a struct. Each row has the documentation of a key, its field, type,
/// default and name, and for a number the range and unit. `UPDATE_DOCS=1 cargo test -p node-config` copies the
/// documentation to `conf/node.yml`. With `if`, the key exists only if a method of another field returns `true`.
macro_rules! section {
    ($(#[$about:meta])* $name:ident { $($rows:tt)* }) => {
        mqtt_session::settings! { $(#[$about])* $name { $($rows)* } }
        $crate::section::keys! { $(#[$about])* $name { $($rows)* } }
    };
}
pub(crate) use section;

/// Implements [`Field`] for a struct with settings.
macro_rules! keys {
    ($(#[$about:meta])* $name:ident { $(
        $(#[doc = $text:literal])*
        $field:ident: $type:ty = $default:expr
            $(, $key:literal $(if $owner:ident.$test:ident)? $(in $range:expr $(, $unit:literal)?)?)?;
    )* }) => {
        impl $crate::section::Field for $name {
            fn add_to<'a>(
                &'a mut self,
                entries: &mut Vec<$crate::section::Entry<'a>>,
                entry: $crate::section::Entry<'a>,
            ) {
                let section = entry.path.clone();
                entries.push(entry);
                $(
                    #[cfg(test)]
                    #[allow(unused_variables, reason = "a field without a key has no entry")]
                    let text: &[&str] = &[$($text),*];
                    $(if true $(&& self.$owner.$test())? {
                        let entry = $crate::section::Entry {
                            path: $crate::section::join(&section, $key),
                            leaf: None,
                            range: None$(.or(Some($range)))?,
                            unit: concat!($($($unit)?)?),
                            #[cfg(test)]
                            text,
                        };
                        self.$field.add_to(entries, entry);
                    })?
                )*
            }
        }
    };
}
pub(crate) use keys;
