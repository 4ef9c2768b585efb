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
        for (index, bridge) in self.0.iter().enumerate() {
            if let Some(other) = self.0[..index].iter().find(|other| other.competes_with(bridge)) {
                let (one, other) = (&other.name, &bridge.name);
                return Err(format!("bridges with different `clientId`s, but {one:?} and {other:?} have the same one"));
            }
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_bridges_can_have_the_same_client_id_only_at_different_brokers() {
        let set = |host| {
            let bridge = |host| format!("{{remote: {{url: 'mqtt://{host}', clientId: x}}, topics: [{{topic: t}}]}}");
            let text = format!("{{a: {}, b: {}}}", bridge("one"), bridge(host));
            DeclaredBridges::default().set(&serde_yaml::from_str(&text).unwrap())
        };
        assert_eq!(set("two"), Ok(()));
        assert!(set("one").unwrap_err().contains("\"a\" and \"b\" have the same one"));
    }
}
