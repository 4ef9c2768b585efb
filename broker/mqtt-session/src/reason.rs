//! Selects the reason codes that report outcomes to the client.
//! Other parts of the broker may report any reason code, but each packet type allows only some of them (5.0 §2.4). The
//! packet then gets the nearest code that it can have.

use crate::{PublishOutcome, SubscribeOutcome, UnsubscribeOutcome};
use base_types::QoS;
use bytestring::ByteString;
use mqtt_codec::{ReasonCode, ReasonProperties, UserProperty};
use std::borrow::Cow;

/// Restriction in the settings that a client violated. Log messages name the setting, so that an operator can change
/// it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restriction {
    /// The protocol version of the client is disabled.
    ProtocolVersion,
    /// The client was silent for longer than its keep-alive or the settings allow.
    Silence,
    /// A packet is larger than the broker accepts.
    PacketSize,
    /// The payload of the will is too large.
    WillSize,
    /// A payload is declared as UTF-8 but is not valid UTF-8.
    PayloadFormat,
    /// Retained messages are disabled.
    Retain,
    /// The QoS of a message is above the maximum.
    Qos,
    /// A topic name is too long or has too many levels.
    TopicSize,
    /// A topic alias is above the server's Topic Alias Maximum.
    TopicAlias,
    /// The client sent more unacknowledged QoS 1 and 2 messages than the server's Receive Maximum allows.
    ReceiveMaximum,
    /// The client publishes more messages per second than allowed.
    MessageRate,
    /// Shared subscriptions are disabled.
    SharedSubscriptions,
    /// Subscription identifiers are disabled.
    SubscriptionIdentifiers,
    /// Wildcards in topic filters are disabled.
    Wildcards,
}

impl Restriction {
    /// Returns the reason code that reports the violation to the client.
    fn reason_code(self) -> ReasonCode {
        match self {
            Self::ProtocolVersion => ReasonCode::UnsupportedProtocolVersion,
            Self::Silence => ReasonCode::KeepAliveTimeout,
            Self::PacketSize | Self::WillSize => ReasonCode::PacketTooLarge,
            Self::PayloadFormat => ReasonCode::PayloadFormatInvalid,
            Self::Retain => ReasonCode::RetainNotSupported,
            Self::Qos => ReasonCode::QoSNotSupported,
            Self::TopicSize => ReasonCode::TopicNameInvalid,
            Self::TopicAlias => ReasonCode::TopicAliasInvalid,
            Self::ReceiveMaximum => ReasonCode::ReceiveMaximumExceeded,
            Self::MessageRate => ReasonCode::MessageRateTooHigh,
            Self::SharedSubscriptions => ReasonCode::SharedSubscriptionsNotSupported,
            Self::SubscriptionIdentifiers => ReasonCode::SubscriptionIdentifiersNotSupported,
            Self::Wildcards => ReasonCode::WildcardSubscriptionsNotSupported,
        }
    }
}

/// Fault that ends the connection: the reason code for the client, and a text for the client and for log messages.
#[derive(Debug)]
pub(crate) struct Fault {
    pub(crate) reason: ReasonCode,
    pub(crate) text: Cow<'static, str>,
    /// Restriction that the client violated, if the fault depends on the settings.
    pub(crate) restriction: Option<Restriction>,
}

impl Fault {
    pub(crate) fn new(reason: ReasonCode, text: impl Into<Cow<'static, str>>) -> Self {
        Self { reason, text: text.into(), restriction: None }
    }

    /// Creates the fault of a client that violated a restriction in the settings.
    pub(crate) fn restricted(restriction: Restriction, text: &'static str) -> Self {
        Self { restriction: Some(restriction), ..Self::new(restriction.reason_code(), text) }
    }

    /// Creates the fault of a client whose bytes could not be decoded.
    pub(crate) fn malformed(reason: ReasonCode, detail: String) -> Self {
        // The decoder reports this code only for a packet above the maximum size in the settings.
        let restriction = (reason == ReasonCode::PacketTooLarge).then_some(Restriction::PacketSize);
        Self { restriction, ..Self::new(reason, detail) }
    }

    pub(crate) fn protocol(text: &'static str) -> Self {
        Self::new(ReasonCode::ProtocolError, text)
    }
}

/// Advice in a PUBACK or PUBREC whose reason code alone doesn't say whether the cause may pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    /// A disk, a tenant or the queues have no room now, or the authorization service is unavailable.
    Later,
    /// The message is too large.
    Never,
}

impl Retry {
    /// Name of the user property.
    const PROPERTY: &str = "hermod-retry";

    const fn name(self) -> &'static str {
        match self {
            Self::Later => "later",
            Self::Never => "never",
        }
    }

    pub(crate) fn property(self) -> UserProperty {
        (ByteString::from_static(Self::PROPERTY), ByteString::from_static(self.name()))
    }

    /// Reads the advice of an acknowledgement. Returns `None` if it has none, as with other brokers.
    #[must_use]
    pub fn of(properties: &ReasonProperties) -> Option<Self> {
        [Self::Later, Self::Never].into_iter().find(|it| properties.user_properties.contains(&it.property()))
    }
}

/// Reason string for a message that exceeds a limit of the queues or of the retained messages. Bridges before release
/// 0.4.0 recognize it, so it never changes.
pub const NOBODY_GETS_IT: &str = "a limit for waiting or retained messages is reached, and nobody gets this message";

/// Reason string for [`PublishOutcome::Undecided`].
pub(crate) const UNDECIDED: &str = "the authorization service is unavailable: send the message again later";

/// Reason string with [`Retry::Later`] for a full disk. Bridges before release 0.4.0 recognize it, so it never changes.
pub const DISK_IS_FULL: &str = "a disk of the broker is full: send the message again later";

/// Reason string for a message for which its tenant has no room now. It ends with [`DISK_IS_FULL`], so that bridges of
/// all releases wait.
pub(crate) const TENANT_IS_FULL: &str =
    "the tenant has used up its storage, or a disk of the broker is full: send the message again later";

/// Reason string for a message whose stream is being restored. It ends with [`DISK_IS_FULL`] too.
pub(crate) const STREAM_IS_RESTORING: &str =
    "a stream for this topic is being restored, or a disk of the broker is full: send the message again later";

/// Reason string for a message that no retention can make room for.
pub(crate) const LARGER_THAN_STREAM: &str = "the message is larger than the size limit of a stream for its topic";

/// State of the acknowledgement for a PUBLISH.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AckState {
    /// The outcome of the PUBLISH is not known yet.
    Waiting,
    /// The client gets a PUBACK or PUBREC with this code.
    Ack(ReasonCode),
    /// The client gets a PUBACK or PUBREC with the code Quota exceeded and the reason [`NOBODY_GETS_IT`].
    NobodyGetsIt(Retry),
    /// The same with the reason [`TENANT_IS_FULL`].
    TenantIsFull,
    /// The same with the reason [`STREAM_IS_RESTORING`] or [`LARGER_THAN_STREAM`].
    RefusedByStream(Retry),
    /// The client gets a PUBACK or PUBREC with the code Not authorized and the reason [`UNDECIDED`].
    Undecided,
    /// The client gets no acknowledgement for the PUBLISH.
    Silent,
}

impl AckState {
    /// Returns whether the acknowledgement has an error code.
    pub(crate) fn is_refusal(self) -> bool {
        match self {
            Self::Waiting | Self::Silent => false,
            Self::Ack(code) => code.is_error(),
            Self::NobodyGetsIt(_) | Self::Undecided | Self::TenantIsFull | Self::RefusedByStream(_) => true,
        }
    }
}

/// Returns the acknowledgement for the outcome of a PUBLISH. In 3.1 and 3.1.1, an acknowledgement cannot
/// report an error. A message that the broker refuses for good is therefore acknowledged like any other (3.1.1
/// §3.3.5.2). A message that could not be stored in time is not acknowledged, so that the client sends it again.
pub(crate) fn published(is_v5: bool, outcome: PublishOutcome) -> AckState {
    match (outcome, is_v5) {
        (PublishOutcome::Accepted { receivers: 0 }, true) => AckState::Ack(ReasonCode::NoMatchingSubscribers),
        (PublishOutcome::Accepted { .. }, _) => AckState::Ack(ReasonCode::Success),
        (PublishOutcome::Refused(ReasonCode::QuotaExceeded), true) => AckState::NobodyGetsIt(Retry::Later),
        (PublishOutcome::Refused(ReasonCode::PacketTooLarge), true) => AckState::NobodyGetsIt(Retry::Never),
        (PublishOutcome::Undecided, true) => AckState::Undecided,
        (PublishOutcome::Refused(reason) | PublishOutcome::Failed(reason), true) => AckState::Ack(in_pub_ack(reason)),
        (PublishOutcome::Refused(_), false) => AckState::Ack(ReasonCode::Success),
        (PublishOutcome::RefusedByStream(retry), true) => AckState::RefusedByStream(retry),
        (PublishOutcome::Undecided | PublishOutcome::RefusedByStream(_), false) => AckState::Silent,
        (PublishOutcome::TenantIsFull, true) => AckState::TenantIsFull,
        (PublishOutcome::DiskIsFull, true) => AckState::Ack(ReasonCode::QuotaExceeded),
        (PublishOutcome::Failed(_) | PublishOutcome::DiskIsFull | PublishOutcome::TenantIsFull, false) => {
            AckState::Silent
        }
    }
}

pub(crate) fn subscribed(outcome: SubscribeOutcome) -> ReasonCode {
    match outcome {
        SubscribeOutcome::Granted(QoS::AtMostOnce) => ReasonCode::Success,
        SubscribeOutcome::Granted(QoS::AtLeastOnce) => ReasonCode::GrantedQoS1,
        SubscribeOutcome::Granted(QoS::ExactlyOnce) => ReasonCode::GrantedQoS2,
        SubscribeOutcome::Refused(reason) | SubscribeOutcome::Failed(reason) => in_sub_ack(reason),
    }
}

pub(crate) fn unsubscribed(outcome: UnsubscribeOutcome) -> ReasonCode {
    match outcome {
        UnsubscribeOutcome::Removed => ReasonCode::Success,
        UnsubscribeOutcome::NotFound => ReasonCode::NoSubscriptionExisted,
        UnsubscribeOutcome::Refused(reason) => in_unsub_ack(reason),
    }
}

/// Converts `reason` to the nearest reason code that a CONNACK can have when it refuses a client (5.0 §3.2.2.2).
pub(crate) fn in_conn_ack(reason: ReasonCode) -> ReasonCode {
    use ReasonCode as R;
    match reason {
        R::UnspecifiedError
        | R::MalformedPacket
        | R::ProtocolError
        | R::ImplementationSpecificError
        | R::UnsupportedProtocolVersion
        | R::ClientIdentifierNotValid
        | R::BadUserNameOrPassword
        | R::NotAuthorized
        | R::ServerUnavailable
        | R::ServerBusy
        | R::Banned
        | R::BadAuthenticationMethod
        | R::TopicNameInvalid
        | R::PacketTooLarge
        | R::QuotaExceeded
        | R::PayloadFormatInvalid
        | R::RetainNotSupported
        | R::QoSNotSupported
        | R::UseAnotherServer
        | R::ServerMoved
        | R::ConnectionRateExceeded => reason,
        R::ServerShuttingDown => R::ServerUnavailable,
        R::MessageRateTooHigh => R::QuotaExceeded,
        R::AdministrativeAction => R::NotAuthorized,
        R::ReceiveMaximumExceeded | R::TopicAliasInvalid => R::ProtocolError,
        R::Success
        | R::GrantedQoS1
        | R::GrantedQoS2
        | R::DisconnectWithWill
        | R::NoMatchingSubscribers
        | R::NoSubscriptionExisted
        | R::ContinueAuthentication
        | R::ReAuthenticate
        | R::KeepAliveTimeout
        | R::SessionTakenOver
        | R::TopicFilterInvalid
        | R::PacketIdentifierInUse
        | R::PacketIdentifierNotFound
        | R::SharedSubscriptionsNotSupported
        | R::MaximumConnectTime
        | R::SubscriptionIdentifiersNotSupported
        | R::WildcardSubscriptionsNotSupported => R::UnspecifiedError,
    }
}

/// Converts `reason` to the nearest reason code that a DISCONNECT from the server can have (5.0 §3.14.2.1).
pub(crate) fn in_disconnect(reason: ReasonCode) -> ReasonCode {
    use ReasonCode as R;
    match reason {
        R::Success
        | R::UnspecifiedError
        | R::MalformedPacket
        | R::ProtocolError
        | R::ImplementationSpecificError
        | R::NotAuthorized
        | R::ServerBusy
        | R::ServerShuttingDown
        | R::BadAuthenticationMethod
        | R::KeepAliveTimeout
        | R::SessionTakenOver
        | R::TopicFilterInvalid
        | R::TopicNameInvalid
        | R::ReceiveMaximumExceeded
        | R::TopicAliasInvalid
        | R::PacketTooLarge
        | R::MessageRateTooHigh
        | R::QuotaExceeded
        | R::AdministrativeAction
        | R::PayloadFormatInvalid
        | R::RetainNotSupported
        | R::QoSNotSupported
        | R::UseAnotherServer
        | R::ServerMoved
        | R::SharedSubscriptionsNotSupported
        | R::ConnectionRateExceeded
        | R::MaximumConnectTime
        | R::SubscriptionIdentifiersNotSupported
        | R::WildcardSubscriptionsNotSupported => reason,
        R::ServerUnavailable => R::ServerBusy,
        R::BadUserNameOrPassword | R::Banned => R::NotAuthorized,
        R::UnsupportedProtocolVersion
        | R::ClientIdentifierNotValid
        | R::PacketIdentifierInUse
        | R::PacketIdentifierNotFound => R::ProtocolError,
        R::GrantedQoS1
        | R::GrantedQoS2
        | R::DisconnectWithWill
        | R::NoMatchingSubscribers
        | R::NoSubscriptionExisted
        | R::ContinueAuthentication
        | R::ReAuthenticate => R::UnspecifiedError,
    }
}

/// Converts `reason` to the nearest reason code that a PUBACK or PUBREC can have when it refuses a PUBLISH (5.0
/// §3.4.2.1, §3.5.2.1).
pub(crate) fn in_pub_ack(reason: ReasonCode) -> ReasonCode {
    use ReasonCode as R;
    match reason {
        R::UnspecifiedError
        | R::ImplementationSpecificError
        | R::NotAuthorized
        | R::TopicNameInvalid
        | R::PacketIdentifierInUse
        | R::QuotaExceeded
        | R::PayloadFormatInvalid => reason,
        R::Banned | R::BadUserNameOrPassword | R::AdministrativeAction => R::NotAuthorized,
        R::PacketTooLarge | R::MessageRateTooHigh => R::QuotaExceeded,
        R::Success
        | R::GrantedQoS1
        | R::GrantedQoS2
        | R::DisconnectWithWill
        | R::NoMatchingSubscribers
        | R::NoSubscriptionExisted
        | R::ContinueAuthentication
        | R::ReAuthenticate
        | R::MalformedPacket
        | R::ProtocolError
        | R::UnsupportedProtocolVersion
        | R::ClientIdentifierNotValid
        | R::ServerUnavailable
        | R::ServerBusy
        | R::ServerShuttingDown
        | R::BadAuthenticationMethod
        | R::KeepAliveTimeout
        | R::SessionTakenOver
        | R::TopicFilterInvalid
        | R::PacketIdentifierNotFound
        | R::ReceiveMaximumExceeded
        | R::TopicAliasInvalid
        | R::RetainNotSupported
        | R::QoSNotSupported
        | R::UseAnotherServer
        | R::ServerMoved
        | R::SharedSubscriptionsNotSupported
        | R::ConnectionRateExceeded
        | R::MaximumConnectTime
        | R::SubscriptionIdentifiersNotSupported
        | R::WildcardSubscriptionsNotSupported => R::UnspecifiedError,
    }
}

/// Converts `reason` to the nearest reason code that a SUBACK can have for a refused topic filter (5.0 §3.9.3).
fn in_sub_ack(reason: ReasonCode) -> ReasonCode {
    match reason {
        ReasonCode::SharedSubscriptionsNotSupported
        | ReasonCode::SubscriptionIdentifiersNotSupported
        | ReasonCode::WildcardSubscriptionsNotSupported
        | ReasonCode::QuotaExceeded => reason,
        other => in_unsub_ack(other),
    }
}

/// Converts `reason` to the nearest reason code that an UNSUBACK can have for a subscription that could not be removed
/// (5.0 §3.11.3).
fn in_unsub_ack(reason: ReasonCode) -> ReasonCode {
    match reason {
        ReasonCode::TopicFilterInvalid => reason,
        ReasonCode::TopicNameInvalid => ReasonCode::TopicFilterInvalid,
        // The other codes are those of PUBACK, except for two that refer to messages.
        other => match in_pub_ack(other) {
            ReasonCode::QuotaExceeded | ReasonCode::PayloadFormatInvalid => ReasonCode::UnspecifiedError,
            code => code,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReasonCode as R;

    #[test]
    fn a_failed_publish_is_told_only_where_the_version_can() {
        let failed = PublishOutcome::Failed(R::ServerBusy);
        assert_eq!(published(false, failed), AckState::Silent);
        assert_eq!(published(true, failed), AckState::Ack(R::UnspecifiedError));
        let refused = PublishOutcome::Refused(R::NotAuthorized);
        assert_eq!(published(false, refused), AckState::Ack(R::Success));
        assert_eq!(published(true, refused), AckState::Ack(R::NotAuthorized));
    }

    #[test]
    fn a_bridge_takes_a_full_tenant_for_a_full_disk() {
        assert!(TENANT_IS_FULL.ends_with(DISK_IS_FULL));
    }

    #[test]
    fn every_code_that_a_packet_carries_is_one_of_its_own() {
        for reason in
            [R::ServerUnavailable, R::ServerBusy, R::QuotaExceeded, R::Success, R::KeepAliveTimeout, R::Banned]
        {
            assert!(in_conn_ack(reason).is_error());
            assert!(in_pub_ack(reason).is_error());
            assert!(in_sub_ack(reason).is_error());
            assert!(in_unsub_ack(reason).is_error());
        }
        assert_eq!(in_sub_ack(R::QuotaExceeded), R::QuotaExceeded);
        assert_eq!(in_unsub_ack(R::QuotaExceeded), R::UnspecifiedError);
        assert_eq!(in_disconnect(R::ServerUnavailable), R::ServerBusy);
    }
}
