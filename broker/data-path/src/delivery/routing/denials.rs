//! Records with a message of a shared subscription which persistent members were denied it. Only the connection knows
//! the rules of a client with a JWT or an HTTP login, so routing would choose such members again and again.
//!
//! The record is a prefix of the message's publisher: `$denied/MEMBERS/PUBLISHER`. So it follows the message through
//! queues, batches and backups, and nodes of release 0.3.0 keep it. Shared subscriptions have no No Local option, which
//! would need the plain publisher.

use base_types::{ClientId, Message};
use std::hash::{DefaultHasher, Hash, Hasher};

const PREFIX: &str = "$denied/";
/// Number of hexadecimal digits for each member.
const DIGITS: usize = 16;
/// Maximum number of denials that a message records. The next one drops it.
const DENIALS_MAX: usize = 1024;

/// Persistent sessions that were denied a message.
#[derive(Debug, Default)]
pub(crate) struct Denials(Vec<u64>);

impl Denials {
    pub(crate) fn of(message: &Message) -> Self {
        let (members, _) = split(message);
        let parse = |at: usize| u64::from_str_radix(members.get(at..at + DIGITS)?, 16).ok();
        Self((0..members.len()).step_by(DIGITS).take(DENIALS_MAX).filter_map(parse).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn contains(&self, client: &ClientId, incarnation: u64) -> bool {
        !self.is_empty() && self.0.contains(&hash(client, incarnation))
    }
}

/// Returns a copy of a message that records one more denial, or `None` if the record is full. A repeated denial counts
/// too, so that a message can't circle through nodes that ignore the record.
pub(super) fn with_denial(message: &Message, client: &ClientId, incarnation: u64) -> Option<Message> {
    let (members, publisher) = split(message);
    if members.len() >= DENIALS_MAX * DIGITS {
        return None;
    }
    let record = format!("{PREFIX}{members}{:0DIGITS$x}/", hash(client, incarnation));
    // The longest client ids leave no room for the record.
    let both = ClientId::new(format!("{record}{}", publisher.unwrap_or_default()));
    Some(Message { publisher: Some(both.or_else(|_| ClientId::new(record)).ok()?), ..message.clone() })
}

/// Returns the client id of a message's publisher, without the record.
pub(crate) fn publisher_of(message: &Message) -> Option<&str> {
    split(message).1
}

/// Returns the recorded members and the publisher of a message.
fn split(message: &Message) -> (&str, Option<&str>) {
    let text = message.publisher.as_ref().map(ClientId::as_str);
    match text.and_then(|text| text.strip_prefix(PREFIX)?.split_once('/')) {
        Some((members, publisher)) => (members, (!publisher.is_empty()).then_some(publisher)),
        None => ("", text),
    }
}

/// Identifies a session. If a restore or an upgrade changes the result, the member is only offered the message again.
fn hash(client: &ClientId, incarnation: u64) -> u64 {
    let mut hasher = DefaultHasher::new();
    (client, incarnation).hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::{QoS, TopicName};
    use bytes::Bytes;

    fn id(text: &str) -> ClientId {
        ClientId::new(text).unwrap()
    }

    fn job(publisher: Option<&str>) -> Message {
        Message {
            topic: TopicName::new("jobs").unwrap(),
            payload: "job".into(),
            qos: QoS::AtLeastOnce,
            retain: false,
            properties: Bytes::new(),
            expires_at: None,
            publisher: publisher.map(id),
        }
    }

    #[test]
    fn a_message_keeps_its_denials_and_its_publisher() {
        let longest = "p".repeat(ClientId::LENGTH_MAX);
        for (publisher, kept) in [(None, None), (Some("site/p"), Some("site/p")), (Some(longest.as_str()), None)] {
            assert!(Denials::of(&job(publisher)).is_empty());
            let once = with_denial(&job(publisher), &id("a"), 1).unwrap();
            let twice = with_denial(&once, &id("b"), 2).unwrap();
            let denials = Denials::of(&twice);
            assert!(denials.contains(&id("a"), 1) && denials.contains(&id("b"), 2));
            assert!(!denials.contains(&id("a"), 3) && !denials.contains(&id("c"), 1));
            assert_eq!(publisher_of(&twice), kept);
        }
    }

    #[test]
    fn the_denials_of_a_message_are_limited() {
        let copies = std::iter::successors(Some(job(Some("p"))), |message| with_denial(message, &id("a"), 1));
        assert_eq!(copies.skip(1).take(2 * DENIALS_MAX).count(), DENIALS_MAX);
    }

    #[test]
    fn a_client_id_that_resembles_a_record_denies_nobody() {
        for publisher in ["$denied/", "$denied//", "$denied/1/p", "$denied/0123456789abcdeä/p"] {
            assert!(Denials::of(&job(Some(publisher))).is_empty(), "{publisher}");
        }
    }
}
