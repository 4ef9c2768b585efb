//! Bridges that the cluster runs to other brokers.

use crate::leaf::scalar_text;
use crate::section::Leaf;
use mqtt_bridge::Definition;
use serde_yaml::Value;

const FORM: &str =
    "names of bridges with their keys, such as `centre: {remote: {url: 'mqtt://host'}, topics: [{topic: '#'}]}`";

/// Bridges in the order of the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeclaredBridges(pub Vec<Definition>);

impl Leaf for DeclaredBridges {
    fn set(&mut self, value: &Value) -> Result<(), String> {
        let read = |(name, keys): (&Value, &Value)| {
            let (name, keys) = scalar_text(name).zip(serde_json::to_value(keys).ok()).ok_or(FORM)?;
            Definition::read(&name, &keys).map_err(|why| format!("valid bridges, but in {name:?}: {why}"))
        };
        self.0 = value.as_mapping().ok_or(FORM)?.iter().map(read).collect::<Result<_, _>>()?;
        Ok(())
    }

    fn is_secret(&self) -> bool {
        true
    }

    fn get(&self) -> Value {
        let printed = |Definition { name, source, .. }: &Definition| {
            let mut keys = source.clone();
            keys.pointer_mut("/remote/password").into_iter().for_each(|password| *password = "***".into());
            (name.as_str().into(), serde_yaml::to_value(keys).unwrap_or_default())
        };
        if self.0.is_empty() { Value::Null } else { Value::Mapping(self.0.iter().map(printed).collect()) }
    }
}
