//! Detects and stops messages that go in circles, for example through two bridges in opposite directions.
//!
//! A circling message looks like a device that repeats itself. So when one message keeps coming, the bridge marks one
//! copy with a user property, and only the return of that mark proves a loop. From then on it marks every message, and
//! drops those that return. Otherwise messages pass unchanged.

use base_types::TopicName;
use bytes::Bytes;
use mqtt_codec::{ForwardedBuilder, ForwardedProperties, ForwardedProperty, Publish};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;
use tokio::time::Instant;

const PROPERTY: &str = "hermod-loop-check";
/// Times for which one message each is watched. The more messages are in a loop, the longer each takes to return.
const WATCHED_FOR: [Duration; 3] = [Duration::from_secs(10), Duration::from_secs(100), Duration::from_secs(1000)];
/// Number of repetitions of a watched message at which it is marked.
const REPETITIONS: u32 = 5;
/// Time for which all messages are marked after one has returned.
const MARKS_ALL_FOR: Duration = Duration::from_secs(600);

/// Result of the check of a message.
pub(crate) enum Checked {
    /// The message is passed on, with this mark if there is one.
    Passes(Option<u64>),
    /// The bridge has passed this very message on before.
    Returned,
}

struct Watched {
    topic: Option<TopicName>,
    payload: Bytes,
    until: Instant,
    repetitions: u32,
}

#[derive(Default)]
pub(crate) struct Loops {
    /// Makes the marks of this direction of this bridge differ from all others.
    secret: RandomState,
    watched: [Option<Watched>; WATCHED_FOR.len()],
    has_marked: bool,
    marks_all_until: Option<Instant>,
}

impl Loops {
    pub(crate) fn check(&mut self, message: &Publish) -> Checked {
        let now = Instant::now();
        if self.has_marked && self.has_own_mark(message) {
            self.marks_all_until = Some(now + MARKS_ALL_FOR);
            return Checked::Returned;
        }
        let is_marked = self.marks_all_until.is_some_and(|until| now < until) || self.is_suspicious(message, now);
        self.has_marked |= is_marked;
        Checked::Passes(is_marked.then(|| self.mark(message)))
    }

    /// Returns the mark of a message. It depends on the content, because an application may copy the user properties of
    /// a request to its response.
    fn mark(&self, message: &Publish) -> u64 {
        self.secret.hash_one((&message.topic, &message.payload))
    }

    fn has_own_mark(&self, message: &Publish) -> bool {
        ForwardedProperties::new(&message.forwarded).flatten().any(|property| {
            matches!(property, ForwardedProperty::UserProperty(PROPERTY, mark) if mark.parse() == Ok(self.mark(message)))
        })
    }

    fn is_suspicious(&mut self, Publish { topic, payload, .. }: &Publish, now: Instant) -> bool {
        let mut is_suspicious = false;
        for (slot, time) in self.watched.iter_mut().zip(WATCHED_FOR) {
            let Some(watched) = slot.as_mut().filter(|watched| now < watched.until) else {
                let (topic, payload) = (topic.clone(), payload.clone());
                *slot = Some(Watched { topic, payload, until: now + time, repetitions: 0 });
                continue;
            };
            if (&watched.topic, &watched.payload) == (topic, payload) {
                watched.repetitions = watched.repetitions.saturating_add(1);
                is_suspicious |= watched.repetitions == REPETITIONS;
            }
        }
        is_suspicious
    }
}

/// Returns the properties of a message with a mark added.
pub(crate) fn marked(properties: &Bytes, mark: u64) -> Bytes {
    let mut all = ForwardedBuilder::after(properties, 64);
    // Only an overlong text would fail.
    let _ = all.push(ForwardedProperty::UserProperty(PROPERTY, &mark.to_string()));
    all.build()
}
