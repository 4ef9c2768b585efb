//! Messages from the broker to the client.
//!
//! QoS 0 messages are sent at once, unless they would overtake another message of their topic. A [`Window`] limits the
//! number of unacknowledged QoS 1 and 2 messages. If the client's session is stored, these messages come from its
//! stored queue ([`InboxReader`]). Otherwise, messages that can't be sent at once wait in a queue in memory
//! ([`LiveQueue`]). Messages from streams wait with the broker until there is room for them ([`Streamed`]).

mod alias;
mod deliver;
mod live_queue;
mod puller;
mod streamed;
mod unacknowledged;
mod unfreed;
mod window;

pub(crate) use alias::AliasesOut;
pub(crate) use live_queue::LiveQueue;
pub use live_queue::queued_memory;
pub(crate) use puller::InboxReader;
pub(crate) use streamed::Streamed;
pub(crate) use unacknowledged::Unacknowledged;
pub(crate) use unfreed::Unfreed;
pub(crate) use window::{DeliveryState, Window};

use crate::{Action, Alias, Delivery, DropReason};
use base_types::{PacketId, QoS, WallMs};
use mqtt_codec::{Packet, PublishParts, Version, has_discouraged_characters};
use std::num::NonZeroU32;

/// Limits and topic aliases for the messages to one client.
#[derive(Debug)]
pub(crate) struct Sender {
    /// Protocol version; `None` before CONNECT.
    pub(crate) version: Option<Version>,
    /// Maximum Packet Size of the client in bytes.
    pub(crate) max_packet_size: Option<NonZeroU32>,
    /// Whether the client accepts reason strings in acknowledgements (Request Problem Information).
    pub(crate) accepts_reasons: bool,
    /// Topic aliases, if the client accepts any.
    pub(crate) aliases: Option<Box<AliasesOut>>,
}

impl Sender {
    /// Checks that the message has not expired, fits the client's Maximum Packet Size, and has a topic that all clients
    /// can read.
    pub(crate) fn judge(&self, delivery: &Delivery, wall: WallMs) -> Result<(), DropReason> {
        if delivery.message.is_expired(wall) {
            return Err(DropReason::Expired);
        }
        if has_discouraged_characters(delivery.message.topic.as_str()) {
            return Err(DropReason::TopicInvalid);
        }
        let Some(max) = self.max_packet_size else { return Ok(()) };
        // The size takes an alias into account only if the topic already has one. A new alias is assigned later, and
        // only if the packet still fits with it.
        let alias = self.aliases.as_ref().and_then(|aliases| aliases.known(&delivery.message.topic));
        let fits = |alias| publish_size(delivery, alias) <= max.get() as usize;
        if fits(alias) || fits(None) { Ok(()) } else { Err(DropReason::PacketTooLarge) }
    }

    /// Returns whether the packet fits the client's Maximum Packet Size [MQTT-3.1.2-24].
    pub(crate) fn fits(&self, packet: &Packet) -> bool {
        self.max_packet_size
            .is_none_or(|max| mqtt_codec::encoded_len(packet, Version::V5).is_ok_and(|len| len <= max.get() as usize))
    }

    /// Sends a PUBLISH that [`Sender::judge`] has accepted.
    pub(crate) fn send(&mut self, delivery: Delivery, packet_id: Option<PacketId>, dup: bool, out: &mut Vec<Action>) {
        let alias = self.alias(&delivery);
        out.push(Action::Deliver { delivery, packet_id, dup, alias });
    }

    fn alias(&mut self, delivery: &Delivery) -> Option<Alias> {
        let aliases = self.aliases.as_mut()?;
        let topic = &delivery.message.topic;
        let alias = aliases.known(topic).or_else(|| aliases.next())?;
        if let Some(max) = self.max_packet_size
            && publish_size(delivery, Some(alias)) > max.get() as usize
        {
            return None;
        }
        if !alias.known {
            aliases.assign(topic, alias);
        }
        Some(alias)
    }
}

/// Returns the size of the encoded PUBLISH in bytes. It is encoded for 5.0, because only 5.0 clients have a maximum
/// size. The remaining time until expiry does not change the size.
fn publish_size(delivery: &Delivery, alias: Option<Alias>) -> usize {
    let message = &delivery.message;
    let parts = PublishParts {
        topic: if alias.is_some_and(|alias| alias.known) { "" } else { message.topic.as_str() },
        payload: &message.payload,
        qos: delivery.qos,
        message_expiry_interval: message.expires_at.map(|_| 0),
        topic_alias: alias.map(|alias| alias.alias),
        subscription_identifiers: &delivery.subscription_identifiers,
        forwarded: &message.properties,
        ..PublishParts::default()
    };
    parts.encoded_len(Version::V5)
}

/// Returns the state of a PUBLISH with this QoS directly after it was sent.
pub(crate) fn first_flight(qos: QoS) -> DeliveryState {
    match qos {
        QoS::AtMostOnce => DeliveryState::Done,
        QoS::AtLeastOnce => DeliveryState::AwaitsPubAck,
        QoS::ExactlyOnce => DeliveryState::AwaitsPubRec,
    }
}
