//! Finds a message that the receiving broker never takes, so that it does not block the bridge for good.
//!
//! Many brokers refuse a message by ending the connection, and the sending broker then delivers it again. So after such
//! an end, the bridge sends one message at a time, and sees which one fails. If the broker gives no clear reason, it
//! may be unable to store any message. Then the bridge leaves one out only if the broker has taken another one in
//! between.

use base_types::TopicName;
use mqtt_client::{ClientError, Refusal};
use mqtt_codec::{Publish, ReasonCode};
use mqtt_session::Retry;
use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};

/// Number of messages that are sent one at a time after a failure. No more can have been under way.
const SINGLY: usize = 100;
/// Number of failures without a clear reason after which another message is tried first.
const FAILURES_MAX: u32 = 2;
/// Maximum number of messages, and of topics, that are remembered.
const REMEMBERED_MAX: usize = 1000;

/// Cause of a refusal, or of the end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Blame {
    /// The broker will never take the message.
    Message,
    /// The broker or the network has trouble, which may pass.
    Broker,
    Unclear,
}

impl Blame {
    pub(super) fn of(error: &ClientError) -> Self {
        match error {
            ClientError::Disconnected(code, _) | ClientError::NotStored(code, _) => Self::of_code(*code),
            ClientError::Closed => Self::Unclear,
            _ => Self::Broker,
        }
    }

    pub(super) fn of_refusal(refusal: &Refusal) -> Self {
        match Retry::of(&refusal.properties).filter(|_| refusal.code == ReasonCode::QuotaExceeded) {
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
            R::UnspecifiedError | R::ImplementationSpecificError | R::QuotaExceeded => Self::Unclear,
            R::MalformedPacket | R::ProtocolError | R::PacketIdentifierInUse => Self::Unclear,
            _ => Self::Broker,
        }
    }
}

/// Properties of a message by which it is recognized when the sending broker delivers it again.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Mark {
    /// Topic at the receiving broker.
    pub(super) topic: TopicName,
    retain: bool,
    bytes: usize,
    payload: u64,
}

impl Mark {
    pub(super) fn of(topic: TopicName, message: &Publish) -> Self {
        let mut payload = DefaultHasher::new();
        message.payload.hash(&mut payload);
        Self { topic, retain: message.retain, bytes: message.payload.len(), payload: payload.finish() }
    }

    /// Returns whether a broker that refuses `refused` probably refuses this message too.
    fn is_like(&self, refused: &Self) -> bool {
        self.topic == refused.topic && self.retain == refused.retain && self.bytes >= refused.bytes / 2
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Record {
    /// The message has failed this often.
    Failed(u32),
    /// The message has failed several times, and the broker has taken another one since.
    Overtaken,
    Refused,
}

/// Knowledge about the messages for one broker, which outlives the connections.
#[derive(Debug, Default)]
pub(super) struct Suspects {
    /// Number of messages that are still sent one at a time.
    singly: usize,
    records: HashMap<Mark, Record>,
    /// Topics of the messages that were left out. Further messages with them get only one attempt.
    refused_topics: HashSet<TopicName>,
}

impl Suspects {
    /// Returns whether a message must be acknowledged before the next one is sent.
    pub(super) fn sends_singly(&self) -> bool {
        self.singly > 0
    }

    /// Records a failure. `open` has the messages that were under way.
    pub(super) fn failed(&mut self, blame: Blame, open: Vec<Mark>) {
        if blame == Blame::Broker || open.is_empty() {
            return;
        }
        let was_alone = std::mem::replace(&mut self.singly, SINGLY) > 0;
        let Some([mark]) = <[Mark; 1]>::try_from(open).ok().filter(|_| was_alone) else { return };
        let record = match self.records.get(&mark) {
            _ if blame == Blame::Message || self.refused_topics.contains(&mark.topic) => Record::Refused,
            Some(Record::Overtaken | Record::Refused) => Record::Refused,
            Some(Record::Failed(count)) => Record::Failed(count.saturating_add(1)),
            None => Record::Failed(1),
        };
        if self.records.len() >= REMEMBERED_MAX {
            self.records.clear();
        }
        self.records.insert(mark, record);
    }

    /// Records that the broker has taken a message.
    pub(super) fn taken(&mut self, mark: &Mark) {
        if !self.sends_singly() {
            return;
        }
        self.singly -= 1;
        self.refused_topics.remove(&mark.topic);
        // A message that has failed before shows that the broker has recovered, so the others begin anew.
        if self.records.remove(mark).is_some() || self.singly == 0 {
            self.records.retain(|_, record| *record == Record::Refused);
        }
        let held = self.records.values_mut().filter(|record| is_held(record));
        held.for_each(|record| *record = Record::Overtaken);
    }

    /// Returns whether a message is left out, and forgets it.
    pub(super) fn leaves_out(&mut self, mark: &Mark) -> bool {
        let is_refused = self.records.get(mark) == Some(&Record::Refused);
        if is_refused {
            self.records.remove(mark);
            if self.refused_topics.len() < REMEMBERED_MAX {
                self.refused_topics.insert(mark.topic.clone());
            }
        }
        is_refused
    }

    /// Returns the position of the first waiting message that is neither held back nor like one that is.
    pub(super) fn next<'a>(&self, mut waiting: impl Iterator<Item = &'a Mark>) -> Option<usize> {
        let mut held: Vec<&Mark> = Vec::new();
        waiting.position(|mark| {
            if self.records.get(mark).is_some_and(is_held) {
                held.push(mark);
            }
            !held.iter().any(|held| mark.is_like(held))
        })
    }
}

fn is_held(record: &Record) -> bool {
    matches!(record, Record::Failed(count) if *count >= FAILURES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::QoS;
    use mqtt_client::testing::message;

    /// Passes messages of the form `TOPIC PAYLOAD` on, one at a time. `fails` gets the number of an attempt and its
    /// message. Returns the messages that the broker has taken.
    fn pass(texts: &[&'static str], fails: impl Fn(usize, &str) -> Option<Blame>) -> Vec<&'static str> {
        let mark = |text: &'static str| {
            let message = Publish { payload: text.into(), ..message(QoS::AtLeastOnce, None) };
            (Mark::of(TopicName::new(&text[..1]).unwrap(), &message), text)
        };
        let (mut waiting, mut taken): (Vec<_>, _) = (texts.iter().copied().map(mark).collect(), Vec::new());
        let mut suspects = Suspects::default();
        for attempt in 0..100 {
            waiting.retain(|(mark, _)| !suspects.leaves_out(mark));
            let at = suspects.next(waiting.iter().map(|(mark, _)| mark)).unwrap_or(0);
            let Some((mark, text)) = waiting.get(at).cloned() else { return taken };
            match fails(attempt, text) {
                Some(blame) => suspects.failed(blame, vec![mark]),
                None => {
                    suspects.taken(&mark);
                    taken.push(waiting.remove(at).1);
                }
            }
        }
        panic!("the bridge is blocked with {waiting:?}");
    }

    #[test]
    fn a_message_that_always_fails_is_left_out() {
        for blame in [Blame::Message, Blame::Unclear] {
            let denied = |_, text: &str| text.starts_with('a').then_some(blame);
            assert_eq!(pass(&["a 1", "a 2", "b 3", "a 4", "b 5"], denied), ["b 3", "b 5"]);
            let too_large = |_, text: &str| (text.len() > 3).then_some(blame);
            assert_eq!(pass(&["a 1", "a 2222222", "a 3"], too_large), ["a 1", "a 3"]);
        }
    }

    #[test]
    fn an_outage_of_any_length_loses_nothing_and_keeps_the_order_of_each_topic() {
        for (blame, length) in [Blame::Broker, Blame::Unclear].into_iter().flat_map(|it| (0..30).map(move |n| (it, n)))
        {
            let mut taken =
                pass(&["a 1", "a 2", "b 3", "a 4", "b 5"], |attempt, _| (attempt < length).then_some(blame));
            taken.sort_by_key(|text| &text[..1]);
            assert_eq!(taken, ["a 1", "a 2", "a 4", "b 3", "b 5"], "{blame:?} {length}");
        }
    }
}
