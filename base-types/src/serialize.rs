//! Lets serde encode the types whose values are checked when they are read.

use crate::{ClientId, Message, TenantId, TopicFilter};
use bytes::Bytes;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

macro_rules! as_text {
    ($($name:ident),*) => {$(
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
                out.serialize_str(self.as_str())
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                Self::new(String::deserialize(from)?).map_err(Error::custom)
            }
        }
    )*};
}

as_text!(TenantId, ClientId, TopicFilter);

/// A message is the bytes of [`Message::encode_to`], so only binary formats can read it again.
impl Serialize for Message {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let mut encoded = Vec::with_capacity(self.encoded_len_max());
        self.encode_to(&mut encoded);
        out.serialize_bytes(&encoded)
    }
}

impl<'de> Deserialize<'de> for Message {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        Self::decode(Bytes::copy_from_slice(Deserialize::deserialize(from)?)).map_err(Error::custom)
    }
}
