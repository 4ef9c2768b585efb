//! Converts between YAML values and the types of settings: numbers, texts, paths, addresses and lists.

use crate::path::expand;
use crate::section::Leaf;
use crate::{Hosts, Rename};
use base_files::yaml::{Data, Node};
use ipnet::IpNet;
use mqtt_transport::{Origin, parse_network};
use serde_yaml::Value;
use std::fmt::Display;
use std::path::PathBuf;

/// Converts a parsed YAML node into a [`Value`]. Scalars stay texts, exactly as they were typed, because the type
/// depends on the key.
pub(crate) fn typed(node: &Node) -> Value {
    match &node.data {
        Data::Null => Value::Null,
        Data::Plain(text) | Data::Quoted(text) => Value::String(text.clone()),
        Data::List(items) => Value::Sequence(items.iter().map(typed).collect()),
        Data::Map(entries) => Value::Mapping(entries.iter().map(|(key, value)| (typed(key), typed(value))).collect()),
    }
}

/// Parses a whole number, with or without quotes around it. `010` is refused, because some YAML parsers read it as 8
/// and others as 10.
pub(crate) fn whole_number(value: &Value) -> Option<u64> {
    let Value::String(text) = value else { return value.as_u64() };
    let text = text.trim();
    let digits = text.strip_prefix('+').unwrap_or(text);
    match digits.get(..2) {
        Some("0x") => u64::from_str_radix(&digits[2..], 16).ok(),
        Some("0o") => u64::from_str_radix(&digits[2..], 8).ok(),
        Some("0b") => u64::from_str_radix(&digits[2..], 2).ok(),
        Some(start) if start.starts_with('0') => None,
        _ => digits.parse().ok().filter(|_| !digits.starts_with('+')),
    }
}

/// Parses `true` or `false`, with or without quotes around it.
pub(crate) fn flag(value: &Value) -> Option<bool> {
    match value {
        Value::String(text) => text.trim().to_ascii_lowercase().parse().ok(),
        other => other.as_bool(),
    }
}

/// Converts texts that contain a whole number, `true` or `false` into YAML numbers and booleans, also within lists and
/// mappings.
pub(crate) fn resolved(value: &Value) -> Value {
    match value {
        Value::Sequence(items) => Value::Sequence(items.iter().map(resolved).collect()),
        Value::Mapping(map) => Value::Mapping(map.iter().map(|(key, value)| (key.clone(), resolved(value))).collect()),
        Value::String(text) => match (whole_number(value), text.parse::<i64>(), flag(value)) {
            (Some(number), ..) => Value::from(number),
            (_, Ok(number), _) if number < 0 => Value::from(number),
            (.., Some(flag)) => Value::Bool(flag),
            _ => value.clone(),
        },
        other => other.clone(),
    }
}

/// Returns a scalar as text, as it was written; `None` for lists and mappings.
pub(crate) fn scalar_text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(flag) => Some(flag.to_string()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

macro_rules! number {
    ($($type:ty),*) => { $(
        impl Leaf for $type {
            fn set(&mut self, value: &Value) -> Result<(), String> {
                let number = whole_number(value).and_then(|number| Self::try_from(number).ok());
                *self = number.ok_or_else(|| format!("a whole number from {} to {}", Self::MIN, Self::MAX))?;
                Ok(())
            }

            fn get(&self) -> Value {
                Value::from(*self)
            }
        }
    )* };
}
number!(u16, u32, u64);

impl Leaf for String {
    fn set(&mut self, value: &Value) -> Result<(), String> {
        *self = scalar_text(value).filter(|text| !text.contains('\0')).ok_or("a text")?;
        Ok(())
    }

    fn get(&self) -> Value {
        Value::String(self.clone())
    }
}

impl Leaf for PathBuf {
    fn set(&mut self, value: &Value) -> Result<(), String> {
        let text = scalar_text(value).filter(|text| !text.is_empty() && !text.contains('\0')).ok_or("a path")?;
        *self = expand(&text)?;
        Ok(())
    }

    fn get(&self) -> Value {
        Value::String(self.display().to_string())
    }
}

/// A setting that can be absent: an empty value removes it.
impl<L: Leaf + Clone + Default + PartialEq> Leaf for Option<L> {
    fn set(&mut self, value: &Value) -> Result<(), String> {
        *self = if value.is_null() || value.as_str() == Some("") {
            None
        } else {
            let mut leaf = L::default();
            leaf.set(value)?;
            Some(leaf)
        };
        Ok(())
    }

    fn get(&self) -> Value {
        self.as_ref().map_or(Value::Null, Leaf::get)
    }

    fn is_secret(&self) -> bool {
        L::default().is_secret()
    }
}

/// Returns the items of a YAML list as strings. If the value is a single scalar instead of a list, it is split at its
/// commas.
pub(crate) fn texts(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::Null => Some(Vec::new()),
        Value::Sequence(items) => items.iter().map(scalar_text).collect(),
        other => Some(
            scalar_text(other)?.split(',').map(|part| part.trim().to_owned()).filter(|part| !part.is_empty()).collect(),
        ),
    }
}

impl Leaf for Hosts {
    fn set(&mut self, value: &Value) -> Result<(), String> {
        let allowed = || "an IP address, `localhost`, `*`, or a list of them".to_owned();
        *self = Self::parse(&texts(value).ok_or_else(allowed)?).map_err(|_| allowed())?;
        Ok(())
    }

    fn get(&self) -> Value {
        list(self.iter().map(|address| address.to_string()))
    }
}

fn list(items: impl Iterator<Item = String>) -> Value {
    let mut items: Vec<Value> = items.map(Value::String).collect();
    if items.len() == 1 { items.remove(0) } else { Value::Sequence(items) }
}

/// Type whose values can be in a list.
pub(crate) trait Item: Clone + Display + PartialEq + 'static {
    /// Description of the list, which completes the sentence "… must be".
    const ALLOWED: &'static str;

    fn parse(text: &str) -> Option<Self>;
}

impl<I: Item> Leaf for Vec<I> {
    fn set(&mut self, value: &Value) -> Result<(), String> {
        let texts = texts(value).ok_or(I::ALLOWED)?;
        *self = texts.iter().map(|text| I::parse(text)).collect::<Option<_>>().ok_or(I::ALLOWED)?;
        Ok(())
    }

    fn get(&self) -> Value {
        Value::Sequence(self.iter().map(|item| Value::String(item.to_string())).collect())
    }
}

impl Item for IpNet {
    const ALLOWED: &'static str = "a list of networks such as 10.0.0.0/8 or single addresses";

    fn parse(text: &str) -> Option<Self> {
        parse_network(text).ok()
    }
}

impl Item for Origin {
    const ALLOWED: &'static str = "a list of origins, each a scheme and a host, such as https://example.org";

    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }
}

impl Item for Rename {
    const ALLOWED: &'static str = "a list of renamed users, each as old=new";

    fn parse(text: &str) -> Option<Self> {
        text.parse().ok()
    }
}
