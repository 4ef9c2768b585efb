//! Adds the place of a message in its stream to its user properties, and escapes text at which clients disconnect.
//!
//! A worker that disconnects gets the same message again, so one such character would block its group.

use base_types::Message;
use mqtt_codec::{ForwardedBuilder, ForwardedProperties, ForwardedProperty, has_discouraged_characters};
use std::borrow::Cow;
use stream_api::Record;

/// Paho Python takes a property with this character for malformed.
const BYTE_ORDER_MARK: char = '\u{feff}';

fn is_unsafe(text: &str) -> bool {
    has_discouraged_characters(text) || !text.is_ascii() && text.contains(BYTE_ORDER_MARK)
}

/// Replaces each unsafe character by its code, such as `\u{a}`, and cuts the result to the length of an MQTT string.
fn escaped(text: &str) -> Cow<'_, str> {
    if !is_unsafe(text) {
        return text.into();
    }
    let mut safe = String::new();
    for character in text.chars() {
        let length = safe.len();
        match is_unsafe(character.encode_utf8(&mut [0; 4])) {
            true => safe.extend(character.escape_unicode()),
            false => safe.push(character),
        }
        if safe.len() > usize::from(u16::MAX) {
            safe.truncate(length);
            break;
        }
    }
    safe.into()
}

/// Returns the message of a record with safe properties, followed by its place.
pub(super) fn with_place(partition: u8, Record { offset, time, message }: Record) -> Message {
    use ForwardedProperty::{ContentType, ResponseTopic, UserProperty};
    let publisher = escaped(message.publisher.as_ref().map_or("", |publisher| publisher.as_str()));
    let mut properties = ForwardedBuilder::after(&[], message.properties.len() + 80 + publisher.len());
    // A property with at most 65,535 bytes can't fail.
    for property in ForwardedProperties::new(&message.properties).flatten() {
        let _ = match property {
            ContentType(text) => properties.push(ContentType(&escaped(text))),
            ResponseTopic(text) => properties.push(ResponseTopic(&escaped(text))),
            UserProperty(name, value) => properties.push(UserProperty(&escaped(name), &escaped(value))),
            binary => properties.push(binary),
        };
    }
    for (name, number) in [("partition", partition.into()), ("offset", offset), ("time", time.0)] {
        let _ = properties.push(UserProperty(name, itoa::Buffer::new().format(number)));
    }
    let _ = properties.push(UserProperty("publisher", &publisher));
    Message { properties: properties.build(), ..message }
}

#[cfg(test)]
mod tests {
    use super::ForwardedProperty::{ContentType, CorrelationData, UserProperty};
    use super::*;
    use base_types::{ClientId, QoS, TopicName, WallMs};

    #[test]
    fn no_text_of_a_device_reaches_a_worker_with_a_character_at_which_clients_disconnect() {
        let mut own = ForwardedBuilder::new();
        for property in [ContentType("\u{feff}json"), CorrelationData(b"\n"), UserProperty("größe", "1\u{feff}")] {
            own.push(property).unwrap();
        }
        let message = Message {
            topic: TopicName::new("t").unwrap(),
            payload: "x".into(),
            qos: QoS::AtMostOnce,
            retain: false,
            properties: own.build(),
            expires_at: None,
            publisher: ClientId::new("\u{feff}zähler\r\n").ok(),
        };
        let sent = with_place(1, Record { offset: 2, time: WallMs(3), message });
        let expected = [
            ContentType("\\u{feff}json"),
            CorrelationData(b"\n"),
            UserProperty("größe", "1\\u{feff}"),
            UserProperty("partition", "1"),
            UserProperty("offset", "2"),
            UserProperty("time", "3"),
            UserProperty("publisher", "\\u{feff}zähler\\u{d}\\u{a}"),
        ];
        assert_eq!(Vec::from_iter(ForwardedProperties::new(&sent.properties).flatten()), expected);
        assert_eq!(escaped(&"\n".repeat(60_000)).len(), 65_535);
    }
}
