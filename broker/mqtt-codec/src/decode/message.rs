//! Reads the properties of application messages, which arrive in a PUBLISH or as the will in a CONNECT.

use crate::DecodeError;
use crate::property::{Properties, Property};
use std::num::NonZeroU16;

/// Properties of an application message, from a PUBLISH or a will.
#[derive(Default)]
pub(super) struct MessageProperties {
    pub(super) message_expiry_interval: Option<u32>,
    pub(super) topic_alias: Option<NonZeroU16>,
    pub(super) subscription_identifiers: Vec<u32>,
    pub(super) will_delay_interval: u32,
    pub(super) payload_is_utf8: bool,
    pub(super) forwarded: Forwarded,
}

/// Properties that a server forwards unaltered. They are validated and in wire form.
pub(super) enum Forwarded {
    /// Position of the forwarded properties if no other property stands between them, which is the usual case. They are
    /// the `length` bytes that start `back` bytes before the end of the property block.
    ///
    /// The position is not stored as a slice, because a slice would borrow the read buffer. The decoder could then not
    /// remove the packet from the buffer.
    Slice { back: usize, length: usize },
    /// Copy of the forwarded properties, for packets with other properties between them.
    Gathered(Vec<u8>),
}

impl Default for Forwarded {
    fn default() -> Self {
        Self::Slice { back: 0, length: 0 }
    }
}

impl MessageProperties {
    pub(super) fn read(mut properties: Properties<'_>) -> Result<Self, DecodeError> {
        let mut out = Self::default();
        let block = properties.reader.rest;
        // `start..end` is the range of adjacent forwarded properties, and `at` the end of the property that was read
        // last.
        let (mut start, mut end, mut at) = (0, 0, 0);
        while let Some(property) = properties.next()? {
            let from = std::mem::replace(&mut at, block.len() - properties.reader.rest.len());
            match property {
                Property::MessageExpiryInterval(secs) => out.message_expiry_interval = Some(secs),
                Property::TopicAlias(alias) => out.topic_alias = Some(alias),
                Property::SubscriptionIdentifier(id) => out.subscription_identifiers.push(id.get()),
                Property::WillDelayInterval(secs) => out.will_delay_interval = secs,
                other => {
                    if let Property::PayloadFormatIndicator(utf8) = other {
                        out.payload_is_utf8 = utf8;
                    }
                    match &mut out.forwarded {
                        Forwarded::Gathered(bytes) => bytes.extend_from_slice(&block[from..at]),
                        Forwarded::Slice { .. } if end > start && end != from => {
                            out.forwarded = Forwarded::Gathered([&block[start..end], &block[from..at]].concat());
                        }
                        Forwarded::Slice { .. } => {
                            if end == start {
                                start = from;
                            }
                            end = at;
                        }
                    }
                }
            }
        }
        if let Forwarded::Slice { back, length } = &mut out.forwarded {
            (*back, *length) = (block.len() - start, end - start);
        }
        Ok(out)
    }
}
