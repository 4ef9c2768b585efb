//! Reads the options of a provider. A configuration has only texts, and the type of each option decides what its text
//! means: `123` is a number for one option, and a name for another.

use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{IntoDeserializer, Visitor};
use serde::{Deserializer, forward_to_deserialize_any};
use serde_json::{Error, Map, Value};

/// Options whose texts become numbers and flags, except where a text is expected.
pub(crate) struct Options(pub(crate) Value);

fn number_or_flag(text: &str) -> Option<Value> {
    let text = text.trim().to_ascii_lowercase();
    let in_base = |(prefix, base)| u64::from_str_radix(text.strip_prefix(prefix)?, base).ok();
    let number = [("0x", 16), ("0o", 8), ("0b", 2)].into_iter().find_map(in_base).map(Value::from);
    let is_whole = |value: &Value| value.is_boolean() || value.is_u64() || value.is_i64();
    number.or_else(|| serde_json::from_str(text.strip_prefix('+').unwrap_or(&text)).ok().filter(is_whole))
}

fn entries<'de>(map: Map<String, Value>) -> MapDeserializer<'de, impl Iterator<Item = (Value, Options)>, Error> {
    MapDeserializer::new(map.into_iter().map(|(key, value)| (Value::from(key), Options(value))))
}

impl<'de> Deserializer<'de> for Options {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0 {
            Value::Array(list) => SeqDeserializer::new(list.into_iter().map(Self)).deserialize_any(visitor),
            Value::Object(map) => entries(map).deserialize_any(visitor),
            Value::String(text) => number_or_flag(&text).unwrap_or(Value::String(text)).deserialize_any(visitor),
            other => other.deserialize_any(visitor),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.0.deserialize_str(visitor)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.0.deserialize_string(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        match self.0 {
            Value::Object(map) if map.len() == 1 => visitor.visit_enum(MapAccessDeserializer::new(entries(map))),
            other => other.deserialize_enum(name, variants, visitor),
        }
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char bytes byte_buf unit unit_struct seq tuple tuple_struct
        map struct identifier ignored_any
    }
}

impl IntoDeserializer<'_, Error> for Options {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde::Deserialize;
    use serde_json::json;

    #[test]
    fn the_type_of_an_option_decides_what_its_text_means() {
        #[derive(Debug, PartialEq, Deserialize)]
        struct Wanted {
            texts: Vec<String>,
            name: Option<String>,
            numbers: Vec<i32>,
            flag: bool,
            any: Value,
        }
        let options = json!({
            "texts": ["True", "0x10"], "name": "2718", "numbers": ["0x10", "-3"], "flag": "True", "any": ["7", "07"]
        });
        let (texts, name) = (vec!["True".to_owned(), "0x10".to_owned()], Some("2718".to_owned()));
        let wanted = Wanted { texts, name, numbers: vec![16, -3], flag: true, any: json!([7, "07"]) };
        assert_eq!(Wanted::deserialize(Options(options)).unwrap(), wanted);
    }
}
