//! Checks the will message of a CONNECT.

use crate::Settings;
use crate::reason::{Fault, Restriction};
use base_types::{ClientId, Message};
use bytes::Bytes;
use bytestring::ByteString;
use inbox_api::{PendingWill, WillSender};
use mqtt_codec::{ReasonCode, Will, has_discouraged_text};
use std::sync::Arc;

/// Checks the will against the limits of the settings. Returns a copy of the will, because the original would keep the
/// whole CONNECT packet in memory.
pub(crate) fn accept(will: &Will, client: &ClientId, settings: &Settings) -> Result<PendingWill, Fault> {
    if will.qos > settings.maximum_qos {
        return Err(Fault::restricted(Restriction::Qos, "the QoS of the will is above the maximum QoS of the server"));
    }
    if will.retain && !settings.retain_enabled {
        return Err(Fault::restricted(
            Restriction::Retain,
            "the will is a retained message, and these are disabled on the server",
        ));
    }
    if will.payload.len() as u64 > u64::from(settings.max_last_will_bytes) {
        return Err(Fault::restricted(Restriction::WillSize, "the payload of the will is too large"));
    }
    if !settings.allows_topic(will.topic.as_str()) {
        return Err(Fault::restricted(
            Restriction::TopicSize,
            "the topic of the will exceeds a limit for length or levels",
        ));
    }
    if has_discouraged_text(will.topic.as_str(), &will.forwarded) {
        return Err(Fault::new(
            ReasonCode::TopicNameInvalid,
            "the topic or a property of the will contains a control character, such as a line break",
        ));
    }
    let invalid = will.payload_is_utf8 && std::str::from_utf8(&will.payload).is_err();
    if invalid && settings.payload_format_validation_enabled {
        return Err(Fault::restricted(
            Restriction::PayloadFormat,
            "the payload of the will is declared as UTF-8 but is not valid UTF-8",
        ));
    }
    Ok(PendingWill {
        message: Arc::new(Message {
            topic: will.topic.detached(),
            payload: Bytes::copy_from_slice(&will.payload),
            qos: will.qos,
            retain: will.retain,
            properties: Bytes::copy_from_slice(&will.forwarded),
            expires_at: None,
            publisher: Some(client.clone()),
        }),
        delay_secs: will.delay_interval,
        expiry_secs: will.message_expiry_interval,
        owner: ByteString::new(),
        sender: WillSender::default(),
    })
}
