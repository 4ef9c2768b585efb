//! Messages that were retained while a backup began: after the first look at the retained messages, and before the
//! second one. The sessions were read in between, so their queues may lack these messages. They are added to the queues
//! in the backup. Otherwise a session would end with an older message than the retained one after a restore.

use backup_file::{Record, SessionPart};
use base_kv_api::KvError;
use base_types::{ClientKey, Message, QoS, SubscriptionFilter, SubscriptionOptions, TenantId};
use inbox_api::Entry;
use retain_store::RetainedSnapshot;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of messages that may be retained while a backup begins, and their size in bytes.
const MESSAGES_MAX: usize = 5000;
const BYTES_MAX: usize = 16 << 20;

/// Messages that were retained while a backup began.
#[derive(Default)]
pub(super) struct Late {
    messages: BTreeMap<(TenantId, String), Arc<Message>>,
    /// Session whose parts are being read, with the messages that its queue may lack.
    current: Option<Session>,
}

struct Session {
    client: ClientKey,
    number: u64,
    /// First number for messages that are added to the queue. A restore appends them under new numbers.
    next_seq: u64,
    missing: BTreeMap<String, Entry>,
}

impl Late {
    /// Finds the messages that were retained between two moments. Returns `None` if there are too many.
    pub(super) fn find(before: &RetainedSnapshot<'_>, after: &RetainedSnapshot<'_>) -> Result<Option<Self>, KvError> {
        let changed = after.changed_since(before, MESSAGES_MAX, BYTES_MAX)?;
        Ok(changed.map(Self::new))
    }

    fn new(messages: Vec<(TenantId, Message)>) -> Self {
        let by_topic = messages.into_iter().map(|(tenant, message)| {
            let topic = message.topic.as_str().to_owned();
            ((tenant, topic), Arc::new(message))
        });
        Self { messages: by_topic.collect(), current: None }
    }

    /// Follows the parts of the sessions, which the caller reads in order. Returns messages that have to be added to
    /// the session before.
    pub(super) fn follow(&mut self, part: &Record) -> Option<Record> {
        if self.messages.is_empty() {
            return None;
        }
        let Record::Session(part) = part else { return self.finish() };
        let before = part.state.as_ref().and_then(|state| {
            let before = self.finish();
            let (client, number, next_seq) = (part.client.clone(), part.number, state.next_seq);
            self.current = Some(Session { client, number, next_seq, missing: BTreeMap::new() });
            before
        });
        if let Some(session) = &mut self.current {
            session.follow(part, &self.messages);
        }
        before
    }

    /// Returns the messages that have to be added to the current session.
    pub(super) fn finish(&mut self) -> Option<Record> {
        let Session { client, number, next_seq, missing } = self.current.take().filter(|it| !it.missing.is_empty())?;
        let messages = (next_seq..).zip(missing.into_values()).map(|(seq, entry)| Entry { seq, ..entry }).collect();
        Some(Record::Session(Box::new(SessionPart {
            client,
            number,
            state: None,
            subscriptions: Vec::new(),
            retained_due: Vec::new(),
            messages,
        })))
    }
}

impl Session {
    fn follow(&mut self, part: &SessionPart, all: &BTreeMap<(TenantId, String), Arc<Message>>) {
        for (filter, options) in &part.subscriptions {
            // Only one member of a shared subscription gets a message, and it is not known which one.
            let SubscriptionFilter::Normal(filter) = filter else { continue };
            if filter.has_wildcard() {
                for ((tenant, _), message) in all {
                    if *tenant == self.client.tenant && filter.matches(&message.topic) {
                        self.add(message, options);
                    }
                }
            } else if let Some(message) = all.get(&(self.client.tenant.clone(), filter.as_str().to_owned())) {
                self.add(message, options);
            }
        }
        for Entry { message, .. } in &part.messages {
            let is_same = |missing: &Entry| {
                let missing = &missing.message;
                (&missing.payload, &missing.publisher, &missing.properties)
                    == (&message.payload, &message.publisher, &message.properties)
            };
            if self.missing.get(message.topic.as_str()).is_some_and(is_same) {
                self.missing.remove(message.topic.as_str());
            }
        }
    }

    fn add(&mut self, message: &Arc<Message>, options: &SubscriptionOptions) {
        let qos = options.qos.min(message.qos);
        let is_own = options.no_local && message.publisher.as_ref() == Some(&self.client.client);
        if qos == QoS::AtMostOnce || is_own {
            return;
        }
        let new = || Entry {
            seq: 0,
            message: Arc::clone(message),
            qos,
            retain: false,
            subscription_identifiers: Vec::new(),
            groups: inbox_api::Groups::NONE,
        };
        let entry = self.missing.entry(message.topic.as_str().to_owned()).or_insert_with(new);
        entry.qos = entry.qos.max(qos);
        entry.retain |= options.retain_as_published && message.retain;
        entry.subscription_identifiers.extend(options.identifier);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use backup_file::SessionState;
    use base_types::{ClientId, TopicName};
    use bytes::Bytes;
    use bytestring::ByteString;
    use inbox_api::{FullPolicy, QueueLimits};

    fn message(topic: &str, payload: &'static str) -> Message {
        Message {
            topic: TopicName::new(topic.to_owned()).unwrap(),
            payload: Bytes::from_static(payload.as_bytes()),
            qos: QoS::AtLeastOnce,
            retain: true,
            properties: Bytes::new(),
            expires_at: None,
            publisher: None,
        }
    }

    fn session(client: &str, filter: &str, queue: &[(&str, &'static str)]) -> [Record; 3] {
        let state = SessionState {
            owner: ByteString::new(),
            expiry_secs: 9,
            limits: QueueLimits { messages: 9, bytes: 9, when_full: FullPolicy::DropOldest },
            detached_at: None,
            next_seq: 10,
            sent_upto: 0,
            released: Vec::new(),
            inbound: Vec::new(),
            will: None,
        };
        let part = SessionPart {
            client: ClientKey { tenant: TenantId::default(), client: ClientId::new(client.to_owned()).unwrap() },
            number: 1,
            state: None,
            subscriptions: Vec::new(),
            retained_due: Vec::new(),
            messages: Vec::new(),
        };
        let options = SubscriptionOptions { qos: QoS::ExactlyOnce, ..SubscriptionOptions::default() };
        let subscriptions = vec![(SubscriptionFilter::parse(&filter.to_owned().into()).unwrap(), options)];
        let messages = (1..).zip(queue).map(|(seq, (topic, payload))| Entry {
            seq,
            message: Arc::new(message(topic, payload)),
            qos: QoS::AtLeastOnce,
            retain: false,
            subscription_identifiers: Vec::new(),
            groups: Default::default(),
        });
        let parts = [
            SessionPart { state: Some(state), ..part.clone() },
            SessionPart { subscriptions, ..part.clone() },
            SessionPart { messages: messages.collect(), ..part },
        ];
        parts.map(|part| Record::Session(Box::new(part)))
    }

    /// Returns the client, and the numbers and topics of the messages that were added to its queue.
    fn added(record: Record) -> (String, Vec<(u64, String)>) {
        let Record::Session(part) = record else { panic!("{record:?}") };
        let messages = part.messages.iter().map(|entry| (entry.seq, entry.message.topic.to_string()));
        (part.client.client.to_string(), messages.collect())
    }

    #[test]
    fn each_queue_ends_with_the_retained_message() {
        let changed = [("a/1", "new"), ("a/2", "new"), ("b", "")];
        let changed = changed.map(|(topic, payload)| (TenantId::default(), message(topic, payload)));
        let mut late = Late::new(changed.into());
        let sessions = [
            session("all", "#", &[("a/1", "old"), ("a/1", "new")]),
            session("one", "a/2", &[]),
            session("has-it", "a/1", &[("a/1", "new")]),
            session("other", "c/#", &[("c/1", "x")]),
        ];
        let mut found = Vec::new();
        for part in sessions.into_iter().flatten() {
            found.extend(late.follow(&part).map(added));
        }
        found.extend(late.finish().map(added));
        let of_all = vec![(10, "a/2".to_owned()), (11, "b".to_owned())];
        assert_eq!(found, [("all".to_owned(), of_all), ("one".to_owned(), vec![(10, "a/2".to_owned())])]);
    }
}
