//! Subscription options of MQTT.

use crate::QoS;

/// Subscription options of one topic filter in a SUBSCRIBE (MQTT 5.0 §3.8.3.1). Subscriptions of MQTT 3.1.1 have only a
/// QoS, and the defaults of all other options.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct SubscriptionOptions {
    /// Maximum QoS with which messages are delivered to this subscription.
    pub qos: QoS,
    /// No Local: messages that the subscriber itself published are not delivered to it.
    pub no_local: bool,
    /// Retain As Published: messages keep the RETAIN flag of their PUBLISH; otherwise it is cleared.
    pub retain_as_published: bool,
    /// Retain Handling: whether the subscriber gets retained messages when it subscribes.
    pub retain_handling: RetainHandling,
    /// Subscription identifier, 1 to 268,435,455 (5.0 §3.8.2.1.2).
    pub identifier: Option<u32>,
}

impl SubscriptionOptions {
    /// Returns whether a subscription with these options gets the retained messages (MQTT 5.0 §3.8.3.1). `existed` says
    /// whether it replaces one with the same filter. Shared subscriptions get none.
    #[must_use]
    pub fn gets_retained(&self, filter: &crate::SubscriptionFilter, existed: bool) -> bool {
        let is_wanted = match self.retain_handling {
            RetainHandling::Send => true,
            RetainHandling::SendIfNew => !existed,
            RetainHandling::DontSend => false,
        };
        is_wanted && matches!(filter, crate::SubscriptionFilter::Normal(_))
    }
}

/// Retain Handling option: when a subscriber gets the retained messages that match its filter (MQTT 5.0 §3.8.3.1).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum RetainHandling {
    /// Option 0: the subscriber gets retained messages at each SUBSCRIBE.
    #[default]
    Send = 0,
    /// Option 1: the subscriber gets retained messages only if the subscription did not exist before the SUBSCRIBE.
    SendIfNew = 1,
    /// Option 2: the subscriber gets no retained messages when it subscribes.
    DontSend = 2,
}
