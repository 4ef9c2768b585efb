//! Encodes the messages and subscriptions of Mosquitto's database as MQTT 5.0 packets.

use super::database::{Stored, Subscription};
use bytes::BytesMut;
use mqtt_codec::{Decoder, MAX_PROPERTIES, MAX_PROPERTY_BYTES, Role, Version};

const USER_PROPERTY: u8 = 0x26;

fn put_varint(out: &mut Vec<u8>, mut value: usize) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}

/// Appends a text with its length in front. Texts in the file of Mosquitto have at most 65,535 bytes.
fn put_text(out: &mut Vec<u8>, text: &str) {
    out.extend(u16::try_from(text.len()).unwrap_or(u16::MAX).to_be_bytes());
    out.extend(text.as_bytes());
}

/// Returns a packet with its fixed header.
fn packet(first: u8, body: &[u8]) -> Vec<u8> {
    let mut packet = Vec::with_capacity(5 + body.len());
    packet.push(first);
    put_varint(&mut packet, body.len());
    packet.extend(body);
    packet
}

pub(super) fn publish_packet(
    stored: &Stored,
    qos: u8,
    retain: bool,
    packet_id: u16,
    identifier: u32,
    expiry: Option<u32>,
) -> Vec<u8> {
    let mut properties = valid_properties(&stored.properties);
    if let Some(expiry) = expiry {
        properties.push(0x02);
        properties.extend(expiry.to_be_bytes());
    }
    if identifier > 0 {
        properties.push(0x0b);
        put_varint(&mut properties, identifier as usize);
    }
    let mut body = Vec::with_capacity(stored.payload.len() + stored.topic.len() + properties.len() + 8);
    put_text(&mut body, &stored.topic);
    if qos > 0 {
        body.extend(packet_id.to_be_bytes());
    }
    put_varint(&mut body, properties.len());
    body.extend(properties);
    body.extend(&stored.payload);
    packet(0x30 | (qos & 3) << 1 | u8::from(retain), &body)
}

/// Returns the properties of a message without those that MQTT 5.0 forbids, but Mosquitto forwards, such as an empty
/// Response Topic. Also removes those that exceed Hermod's limits, user properties first.
pub(super) fn valid_properties(mut properties: &[u8]) -> Vec<u8> {
    let is_valid = |property: &[u8]| {
        let mut body = Vec::new();
        put_text(&mut body, "topic");
        put_varint(&mut body, property.len());
        body.extend(property);
        check(&packet(0x30, &body), Role::Client).is_some()
    };
    let mut valid = Vec::new();
    while let Some((first, rest)) = property_length(properties).and_then(|length| properties.split_at_checked(length)) {
        if is_valid(first) {
            valid.push(first);
        }
        properties = rest;
    }
    // The expiry interval and the subscription identifier need room too.
    let (mut count, mut bytes) = (2, 10 + properties.len());
    for is_user in [false, true] {
        valid.retain(|property| {
            if property.starts_with(&[USER_PROPERTY]) != is_user {
                return true;
            }
            let fits = count < MAX_PROPERTIES && bytes + property.len() <= MAX_PROPERTY_BYTES;
            if fits {
                (count, bytes) = (count + 1, bytes + property.len());
            }
            fits
        });
    }
    valid.push(properties);
    valid.concat()
}

/// Returns the length of the first property, if it is one that a broker forwards.
fn property_length(properties: &[u8]) -> Option<usize> {
    let after_text = |at: usize| Some(at + 2 + usize::from(u16::from_be_bytes(*properties.get(at..)?.first_chunk()?)));
    match properties.first()? {
        // Payload Format Indicator
        0x01 => Some(2),
        // Content Type, Response Topic and Correlation Data
        0x03 | 0x08 | 0x09 => after_text(1),
        &USER_PROPERTY => after_text(after_text(1)?),
        _ => None,
    }
}

pub(super) fn subscribe_packet(subscription: &Subscription) -> Vec<u8> {
    let mut properties = Vec::new();
    if subscription.identifier > 0 {
        properties.push(0x0b);
        put_varint(&mut properties, subscription.identifier as usize);
    }
    let mut body = vec![0, 1];
    put_varint(&mut body, properties.len());
    body.extend(properties);
    put_text(&mut body, &subscription.filter);
    body.push(subscription.options);
    packet(0x82, &body)
}

/// Returns `Some` if a packet is valid in MQTT 5.0.
pub(super) fn check(packet: &[u8], role: Role) -> Option<()> {
    let mut decoder = Decoder::new(role, u32::MAX);
    decoder.set_version(Version::V5);
    decoder.decode(&mut BytesMut::from(packet)).ok()?.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_invalid_properties_of_a_message_are_removed() {
        let (user, response): (&[u8], &[u8]) = (b"\x26\0\x01k\0\x01v", b"\x08\0\x01a");
        for invalid in [&b"\x08\0\0"[..], b"\x08\0\x01#", b"\x01\x02"] {
            assert_eq!(valid_properties(&[user, invalid, response].concat()), [user, response].concat());
        }
    }

    #[test]
    fn properties_above_the_limits_of_a_message_are_removed() {
        let user = |bytes: u16| [&b"\x26\0\x01k"[..], &bytes.to_be_bytes(), &vec![b'v'; bytes.into()]].concat();
        let response = b"\x08\0\x01a";
        for users in [user(33_000).repeat(2), user(1).repeat(300), user(65_526)] {
            let properties = [&users[..], response].concat();
            let stored = Stored { topic: "a".into(), properties, ..Stored::default() };
            assert!(check(&publish_packet(&stored, 1, false, 1, 268_435_455, Some(60)), Role::Client).is_some());
            assert!(valid_properties(&stored.properties).windows(4).any(|it| it == response));
        }
    }

    #[test]
    fn packets_have_all_that_mosquitto_has_stored() {
        let stored = Stored {
            topic: "site/1".into(),
            payload: vec![0, 255],
            properties: b"\x03\x00\x04text".to_vec(),
            ..Stored::default()
        };
        let packet = publish_packet(&stored, 2, true, 9, 300, Some(60));
        let mut decoder = Decoder::new(Role::Client, u32::MAX);
        decoder.set_version(Version::V5);
        let decoded = decoder.decode(&mut BytesMut::from(&packet[..])).unwrap();
        let Some(mqtt_codec::Packet::Publish(publish)) = decoded else { panic!("{decoded:?}") };
        assert_eq!((publish.qos as u8, publish.retain, publish.packet_id.map(Into::into)), (2, true, Some(9_u16)));
        assert_eq!((&publish.payload[..], &publish.forwarded[..]), (&stored.payload[..], &stored.properties[..]));
        assert_eq!((publish.message_expiry_interval, publish.subscription_identifiers), (Some(60), vec![300]));
        let filter = Subscription { filter: "a/#".into(), options: 0b1_1101, identifier: 7 };
        assert!(check(&subscribe_packet(&filter), Role::Server).is_some());
        assert!(check(&subscribe_packet(&Subscription { options: 0xff, ..filter }), Role::Server).is_none());
    }
}
