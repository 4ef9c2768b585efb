//! The setting `auth.providers`: a list of providers of authentication with their options.

use crate::leaf::{scalar_text, texts};
use crate::section::Leaf;
use mqtt_auth::ProviderSpec;
use serde_yaml::{Mapping, Value};

/// Providers of authentication in the order in which they are asked.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Providers(pub Vec<ProviderSpec>);

const ALLOWED: &str = "a list of providers with their options, such as `- users: /etc/hermod/users.txt`";

fn provider((name, options): (&Value, &Value)) -> Result<ProviderSpec, String> {
    let name = scalar_text(name).ok_or(ALLOWED)?;
    let options = if options.is_null() { Value::Mapping(Mapping::new()) } else { options.clone() };
    let options = serde_json::to_value(options).map_err(|_| ALLOWED)?;
    Ok(ProviderSpec { name, options })
}

fn item(value: &Value) -> Result<ProviderSpec, String> {
    match value {
        Value::Mapping(map) if map.len() == 1 => map.iter().next().map_or(Err(ALLOWED.into()), provider),
        Value::Mapping(_) => Err(ALLOWED.into()),
        name => provider((name, &Value::Null)),
    }
}

impl Leaf for Providers {
    fn set(&mut self, value: &Value) -> Result<(), String> {
        self.0 = match value {
            Value::Null => Vec::new(),
            Value::Sequence(items) => items.iter().map(item).collect::<Result<_, _>>()?,
            Value::Mapping(map) => map.iter().map(provider).collect::<Result<_, _>>()?,
            names => {
                texts(names).ok_or(ALLOWED)?.into_iter().map(|name| item(&name.into())).collect::<Result<_, _>>()?
            }
        };
        Ok(())
    }

    fn get(&self) -> Value {
        let entry = |spec: &ProviderSpec| {
            let options = serde_yaml::to_value(&spec.options).unwrap_or_default();
            Value::Mapping([(Value::from(spec.name.as_str()), options)].into_iter().collect())
        };
        Value::Sequence(self.0.iter().map(entry).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn parse(text: &str) -> Result<Providers, String> {
        let mut providers = Providers::default();
        providers.set(&serde_yaml::from_str(text).unwrap())?;
        Ok(providers)
    }

    #[test]
    fn a_list_keeps_its_order_and_its_options() {
        let wanted =
            [("jwt", json!({"jwks": "/keys", "user": "sub"})), ("certificate", json!({})), ("users", json!("/f"))];
        let wanted = Providers(wanted.map(|(name, options)| ProviderSpec { name: name.into(), options }).to_vec());
        let list = "[{jwt: {jwks: /keys, user: sub}}, certificate, {users: /f}]";
        assert_eq!(parse(list).as_ref(), Ok(&wanted));
        assert_eq!(parse("{jwt: {jwks: /keys, user: sub}, certificate: , users: /f}").as_ref(), Ok(&wanted));
        let mut again = Providers::default();
        again.set(&wanted.get()).unwrap();
        assert_eq!(again, wanted);
        assert_eq!(parse(""), Ok(Providers::default()));
        assert_eq!(parse("jwt, certificate"), parse("[jwt, certificate]"));
        assert!(parse("[{a: 1, b: 2}]").is_err() && parse("[[a]]").is_err());
    }
}
