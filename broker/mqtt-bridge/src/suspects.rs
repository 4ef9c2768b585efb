//! Decides whether the receiving broker can never accept a message.
//!
//! Many brokers refuse a message by closing the connection, which they also do during an outage. To tell these apart,
//! the bridge alternates between the suspect and other messages, the *controls*. It gives the suspect up only if it has
//! failed right after each of [`STRIKES_MAX`] accepted controls. An outage yields at most one such strike, and failures
//! that don't depend on the message yield each strike with a probability below one half.

use base_types::TopicName;
use mqtt_client::{ClientError, Refusal};
use mqtt_codec::{Publish, ReasonCode};
use mqtt_session::Retry;
use std::collections::HashMap;

/// Number of failures of the suspect before the first control.
const FAILURES_BEFORE_CONTROL: u32 = 2;
/// Number of failures of the suspect after which any message may be a control, even at the cost of the order.
const FAILURES_BEFORE_ANY_CONTROL: u32 = 16;
pub(crate) const STRIKES_MAX: u32 = 10;
/// Maximum number of topics whose refused messages are remembered.
const PRECEDENTS_MAX: usize = 1000;

/// Cause of a refusal, or of the end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Blame {
    /// The broker will never accept the message.
    Message,
    /// The broker denies the message, or has withdrawn the access of the connection. Only the former keeps happening.
    MessageOrAccess,
    /// The broker throttles, or it or the network has trouble that may pass.
    Broker,
    Unclear,
}

impl Blame {
    pub(crate) fn of(error: &ClientError) -> Self {
        match error {
            ClientError::Disconnected(ReasonCode::NotAuthorized, _) => Self::MessageOrAccess,
            ClientError::Disconnected(code, _) => Self::of_code(*code),
            ClientError::Closed => Self::Unclear,
            _ => Self::Broker,
        }
    }

    pub(crate) fn of_refusal(refusal: &Refusal) -> Self {
        match Retry::of(&refusal.properties) {
            Some(Retry::Later) => Self::Broker,
            Some(Retry::Never) => Self::Message,
            None => Self::of_code(refusal.code),
        }
    }

    fn of_code(code: ReasonCode) -> Self {
        use ReasonCode as R;
        match code {
            R::NotAuthorized | R::TopicNameInvalid | R::PacketTooLarge | R::PayloadFormatInvalid => Self::Message,
            R::RetainNotSupported | R::QoSNotSupported => Self::Message,
            R::UnspecifiedError | R::ImplementationSpecificError | R::MalformedPacket | R::ProtocolError => {
                Self::Unclear
            }
            _ => Self::Broker,
        }
    }
}

/// Evidence against the oldest message that the broker has not accepted.
#[derive(Debug, Default)]
pub(crate) struct Trial {
    failures: u32,
    strikes: u32,
    last: Option<Attempt>,
    has_failed_control: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Attempt {
    SuspectFailed,
    ControlFailed,
    ControlPassed,
}

impl Trial {
    /// Records that the suspect has failed for no clear reason. Returns whether the broker will never accept it.
    pub(crate) fn suspect_failed(&mut self) -> bool {
        self.failures = self.failures.saturating_add(1);
        self.strikes += u32::from(self.last == Some(Attempt::ControlPassed));
        self.last = Some(Attempt::SuspectFailed);
        self.strikes >= STRIKES_MAX
    }

    pub(crate) fn control_ended(&mut self, has_passed: bool) {
        self.last = Some(if has_passed { Attempt::ControlPassed } else { Attempt::ControlFailed });
        self.has_failed_control = !has_passed;
    }

    pub(crate) fn wants_control(&self) -> bool {
        self.last == Some(Attempt::SuspectFailed) && self.failures >= FAILURES_BEFORE_CONTROL
    }

    /// Returns whether the last control has failed, so that the next one should be a message that has passed before.
    pub(crate) fn wants_proven_control(&self) -> bool {
        self.has_failed_control
    }

    pub(crate) fn takes_any_control(&self) -> bool {
        self.failures >= FAILURES_BEFORE_ANY_CONTROL
    }
}

/// Size of the smallest message that was given up, by topic and RETAIN flag. A message that is at least as large needs
/// no trial of its own, which would take longer than devices take to publish the next one.
#[derive(Debug, Default)]
pub(crate) struct Precedents(HashMap<(Option<TopicName>, bool), usize>);

impl Precedents {
    pub(crate) fn add(&mut self, message: &Publish) {
        if self.0.len() >= PRECEDENTS_MAX {
            self.0.clear();
        }
        let smallest = self.0.entry((message.topic.clone(), message.retain)).or_insert(usize::MAX);
        *smallest = size(message).min(*smallest);
    }

    pub(crate) fn cover(&self, message: &Publish) -> bool {
        !self.0.is_empty()
            && self.0.get(&(message.topic.clone(), message.retain)).is_some_and(|it| *it <= size(message))
    }

    /// Forgets a precedent that an accepted message has disproved.
    pub(crate) fn accepted(&mut self, message: &Publish) {
        if self.cover(message) {
            self.0.remove(&(message.topic.clone(), message.retain));
        }
    }
}

/// Returns the size of a message's payload and properties.
pub(crate) fn size(message: &Publish) -> usize {
    message.payload.len() + message.forwarded.len()
}
