//! Reads and builds blocks of the properties that a server forwards unaltered from publishers to subscribers.

use crate::encode::{Length, Sink};
use crate::property::{Properties, Property, id, sets};
use crate::reader::{Reader, has_discouraged_characters};
use crate::{DecodeError, EncodeError, MAX_PROPERTIES, MAX_PROPERTY_BYTES, PacketType, Publish};
use bytes::{Bytes, BytesMut};

/// Property of a message that a server forwards unaltered to subscribers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are those of the MQTT specification")]
pub enum ForwardedProperty<'a> {
    /// `true` if the payload is UTF-8.
    PayloadFormatIndicator(bool),
    ContentType(&'a str),
    ResponseTopic(&'a str),
    CorrelationData(&'a [u8]),
    UserProperty(&'a str, &'a str),
}

/// Iterator over the properties in [`crate::Publish::forwarded`] or [`crate::Will::forwarded`], in the order in which
/// the packet contains them.
///
/// An item is an error if the property is invalid. This cannot happen with properties that [`crate::Decoder::decode`]
/// has accepted. The iterator ends after an error.
pub struct ForwardedProperties<'a>(Option<Properties<'a>>);

impl<'a> ForwardedProperties<'a> {
    /// Creates an iterator over a block of properties in wire form, without the length that precedes it in a packet.
    #[must_use]
    pub fn new(block: &'a [u8]) -> Self {
        Self(Some(Properties::new(Reader::new(PacketType::Publish, block), sets::FORWARDED)))
    }
}

impl<'a> Iterator for ForwardedProperties<'a> {
    type Item = Result<ForwardedProperty<'a>, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        let property = match self.0.as_mut()?.next() {
            Ok(property) => property?,
            Err(error) => {
                self.0 = None;
                return Some(Err(error));
            }
        };
        Some(Ok(match property {
            Property::PayloadFormatIndicator(utf8) => ForwardedProperty::PayloadFormatIndicator(utf8),
            Property::ContentType(text) => ForwardedProperty::ContentType(text),
            Property::ResponseTopic(topic) => ForwardedProperty::ResponseTopic(topic),
            Property::CorrelationData(data) => ForwardedProperty::CorrelationData(data),
            Property::User(name, value) => ForwardedProperty::UserProperty(name, value),
            _ => return None,
        }))
    }
}

/// Returns whether a text that subscribers get with a message has control characters or non-characters: its topic name,
/// or a text in its block of forwarded properties. Some clients end the connection when they read such a text; see
/// [`has_discouraged_characters`].
#[must_use]
pub fn has_discouraged_text(topic: &str, forwarded: &[u8]) -> bool {
    has_discouraged_characters(topic)
        || (!forwarded.is_empty()
            && ForwardedProperties::new(forwarded).flatten().any(|property| match property {
                ForwardedProperty::ContentType(text) | ForwardedProperty::ResponseTopic(text) => {
                    has_discouraged_characters(text)
                }
                ForwardedProperty::UserProperty(name, value) => {
                    has_discouraged_characters(name) || has_discouraged_characters(value)
                }
                ForwardedProperty::PayloadFormatIndicator(_) | ForwardedProperty::CorrelationData(_) => false,
            }))
}

/// Returns whether [`crate::Decoder::decode`] accepts the forwarded properties of a message together with its expiry
/// interval.
#[must_use]
pub fn has_acceptable_properties(message: &Publish) -> bool {
    let (count, bytes): (usize, usize) = if message.message_expiry_interval.is_some() { (1, 5) } else { (0, 0) };
    let count = ForwardedProperties::new(&message.forwarded).try_fold(count, |count, it| it.map(|_| count + 1));
    count.is_ok_and(|count| count <= MAX_PROPERTIES) && bytes + message.forwarded.len() <= MAX_PROPERTY_BYTES
}

/// Builder of a property block for [`crate::Publish::forwarded`], [`crate::Will::forwarded`] or
/// [`base_types::Message::properties`].
///
/// It does not validate the properties, except for the length of their fields.
#[derive(Clone, Debug, Default)]
pub struct ForwardedBuilder(BytesMut);

impl ForwardedBuilder {
    /// Creates a builder without properties.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Continues a block, and reserves memory for `more` bytes.
    #[must_use]
    pub fn after(block: &[u8], more: usize) -> Self {
        let mut all = BytesMut::with_capacity(block.len() + more);
        all.extend_from_slice(block);
        Self(all)
    }

    /// Appends a property.
    ///
    /// # Errors
    /// Fails when a string or the correlation data is longer than 65,535 bytes. Nothing is appended then.
    pub fn push(&mut self, property: ForwardedProperty<'_>) -> Result<&mut Self, EncodeError> {
        fn write(property: ForwardedProperty<'_>, out: &mut impl Sink) {
            match property {
                ForwardedProperty::PayloadFormatIndicator(utf8) => {
                    out.bool_property(id::PAYLOAD_FORMAT_INDICATOR, Some(utf8))
                }
                ForwardedProperty::ContentType(text) => out.binary_property(id::CONTENT_TYPE, Some(text)),
                ForwardedProperty::ResponseTopic(topic) => out.binary_property(id::RESPONSE_TOPIC, Some(topic)),
                ForwardedProperty::CorrelationData(data) => out.binary_property(id::CORRELATION_DATA, Some(data)),
                ForwardedProperty::UserProperty(name, value) => {
                    out.u8(id::USER_PROPERTY);
                    out.binary(name);
                    out.binary(value);
                }
            }
        }
        let mut length = Length::default();
        write(property, &mut length);
        self.0.reserve(length.of(PacketType::Publish)?);
        write(property, &mut self.0);
        Ok(self)
    }

    /// Returns the finished block of properties.
    #[must_use]
    pub fn build(self) -> Bytes {
        self.0.freeze()
    }
}
