//! Finds topics whose messages nobody receives, because no client subscribes to them. Retained messages don't count:
//! later subscribers get them.
//!
//! Most brokers get many such messages on purpose, so counting them must cost nothing. Each thread that serves clients
//! only increases a number ([`Sampler`]), and reports one message in ten milliseconds with the number of those before
//! it. Each tenant has its own numbers and topics. [`Traffic`] finds the busiest topics in the same way.

use crate::records::events::{other_tenant, short};
use base_types::{Message, TenantId, WallMs};
use management::model::{TopicTraffic, UnheardTopic};
use management::words::DEFAULT_TENANT;
use parking_lot::Mutex;
use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::time::Duration;

/// Maximum number of tenants whose topics are counted. Beyond it, a new tenant replaces the one that was reported least
/// recently.
const TENANTS_MAX: usize = 128;
/// Maximum number of topics that are counted for a tenant. Beyond it, a new topic replaces the one with the fewest
/// messages.
const TOPICS_MAX: usize = 256;
/// Maximum number of tenants for which a thread counts messages between two reports.
const SAMPLES_MAX: usize = 4096;
/// Maximum number of topics in the list for operators.
const LISTED: usize = 50;
/// Minimum time between two reports of a thread, in milliseconds.
const PERIOD: u64 = 10;
/// Time after which a topic without messages is counted anew, in milliseconds.
const FORGOTTEN_AFTER: u64 = 600_000;

/// Topics with the most messages that nobody received.
#[derive(Debug, Default)]
pub struct Unheard(Mutex<HashMap<TenantId, OfTenant>>);

#[derive(Debug, Default)]
struct OfTenant {
    topics: HashMap<String, Topic>,
    /// Time of the last report, in milliseconds since 1970.
    at: u64,
}

#[derive(Debug)]
struct Topic {
    client: String,
    count: u64,
    since: WallMs,
    at: WallMs,
}

impl Unheard {
    fn add(&self, at: WallMs, tenant: &TenantId, message: &Message, count: u64) {
        let client = || message.publisher.as_ref().map_or_else(String::new, |client| short(client.as_str()));
        let name = short(message.topic.as_str());
        let mut tenants = self.0.lock();
        if tenants.len() == TENANTS_MAX
            && !tenants.contains_key(tenant)
            && let Some(oldest) = tenants.iter().min_by_key(|(_, of)| of.at).map(|(id, _)| id.clone())
        {
            tenants.remove(&oldest);
        }
        let of_tenant = tenants.entry(tenant.clone()).or_default();
        of_tenant.at = at.0;
        let topics = &mut of_tenant.topics;
        if let Some(known) = topics.get_mut(&name) {
            if at.0 > known.at.0 + FORGOTTEN_AFTER {
                (known.count, known.since) = (0, at);
            }
            (known.count, known.at) = (known.count + count, at);
            return;
        }
        let mut topic = Topic { client: client(), count, since: at, at };
        if topics.len() == TOPICS_MAX
            && let Some(rarest) = topics.iter().min_by_key(|(_, topic)| topic.count).map(|(name, _)| name.clone())
            && let Some(removed) = topics.remove(&rarest)
        {
            // Otherwise two frequent topics could replace each other all the time.
            topic.count += removed.count;
        }
        topics.insert(name, topic);
    }

    pub(super) fn forget(&self, tenant: &TenantId) {
        self.0.lock().remove(tenant);
    }

    /// Returns the topics with the most messages, beginning with the largest number. Without a tenant, returns those of
    /// all tenants.
    pub fn topics(&self, tenant: Option<&TenantId>) -> Vec<UnheardTopic> {
        let tenants = self.0.lock();
        let wanted = tenants.iter().filter(|(id, _)| tenant.is_none_or(|tenant| tenant == *id));
        let mut found: Vec<_> =
            wanted.flat_map(|(id, of)| of.topics.iter().map(move |(name, topic)| (id, name, topic))).collect();
        found.sort_by_key(|(id, name, topic)| (Reverse(topic.count), *name, *id));
        found.truncate(LISTED);
        let listed = |(id, name, topic): (&TenantId, &String, &Topic)| UnheardTopic {
            tenant: other_tenant(id),
            topic: name.clone(),
            client_id: topic.client.clone(),
            count: topic.count,
            since_millis: topic.since.0,
            at_millis: topic.at.0,
        };
        found.into_iter().map(listed).collect()
    }
}

/// Topics with the most messages of all, counted in the same way for each period of the statistics.
#[derive(Debug, Default)]
pub struct Traffic {
    pub(crate) current: Unheard,
    /// Counts of the last period, and its length.
    last: Mutex<(Unheard, Duration)>,
}

impl Traffic {
    /// Ends a period of this length.
    pub fn turn_over(&self, length: Duration) {
        // The lock keeps `forget` from missing the counts while they move.
        let mut last = self.last.lock();
        let counts = std::mem::take(&mut *self.current.0.lock());
        *last = (Unheard(Mutex::new(counts)), length);
    }

    pub(super) fn forget(&self, tenant: &TenantId) {
        self.current.forget(tenant);
        self.last.lock().0.forget(tenant);
    }

    /// Returns the busiest topics of a tenant in the last period.
    #[allow(clippy::cast_precision_loss, reason = "the counts are estimates")]
    pub fn topics(&self, tenant: &TenantId) -> Vec<TopicTraffic> {
        let last = self.last.lock();
        let rate = |UnheardTopic { topic, client_id, count, .. }| TopicTraffic {
            topic,
            per_second: count as f64 / last.1.as_secs_f64().max(1.0),
            client_id,
        };
        last.0.topics(Some(tenant)).into_iter().map(rate).collect()
    }
}

/// Counts the messages of one thread that nobody received, until the thread reports the next one of their tenant.
#[derive(Debug, Default)]
pub(crate) struct Sampler {
    /// The default tenant needs no search in the map.
    default: RefCell<Sample>,
    others: RefCell<HashMap<TenantId, Sample>>,
}

#[derive(Debug, Default)]
struct Sample {
    waiting: u64,
    reported: u64,
}

impl Sample {
    /// Counts a message. Returns the number of messages since the last report if the next one is due.
    fn count(&mut self, at: WallMs) -> Option<u64> {
        self.waiting += 1;
        if at.0.abs_diff(self.reported) < PERIOD {
            return None;
        }
        self.reported = at.0;
        Some(std::mem::take(&mut self.waiting))
    }
}

impl Sampler {
    /// Counts a message that nobody received. Its topic also stands for the tenant's messages since the last report.
    pub(crate) fn note(&self, unheard: &Unheard, at: WallMs, tenant: &TenantId, message: &Message) {
        let due = if tenant.as_str() == DEFAULT_TENANT {
            self.default.borrow_mut().count(at)
        } else {
            let mut others = self.others.borrow_mut();
            if let Some(sample) = others.get_mut(tenant) {
                sample.count(at)
            } else {
                if others.len() == SAMPLES_MAX {
                    others.clear();
                }
                others.entry(tenant.clone()).or_default().count(at)
            }
        };
        if let Some(count) = due {
            unheard.add(at, tenant, message, count);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::{QoS, TopicName};

    fn message(topic: &str) -> Message {
        Message {
            topic: TopicName::new(topic.to_owned()).unwrap(),
            payload: Default::default(),
            qos: QoS::AtMostOnce,
            retain: false,
            properties: Default::default(),
            expires_at: None,
            publisher: None,
        }
    }

    #[test]
    fn a_busy_topic_stands_out_among_many_and_the_memory_is_bounded() {
        let (unheard, sampler) = (Unheard::default(), Sampler::default());
        let (busy, mut all) = (message("old/line4"), 0);
        for at in 0..40_000 {
            if at % 100 == 0 {
                sampler.note(&unheard, WallMs(1_000_000 + at), &TenantId::default(), &message(&format!("rare/{at}")));
                all += 1;
            }
            sampler.note(&unheard, WallMs(1_000_000 + at), &TenantId::default(), &busy);
            all += 1;
        }
        assert_eq!(unheard.0.lock()[&TenantId::default()].topics.len(), TOPICS_MAX);
        let found = unheard.topics(None);
        assert_eq!((found.len(), found[0].topic.as_str()), (LISTED, "old/line4"));
        assert!(found[0].count * 10 > all * 8, "{} of {all}", found[0].count);
    }

    #[test]
    fn the_messages_of_one_tenant_never_count_for_another() {
        let (unheard, sampler) = (Unheard::default(), Sampler::default());
        let [acme, zeta] = ["acme", "zeta"].map(|name| TenantId::new(name).unwrap());
        for at in (1000..1100).map(WallMs) {
            (0..50).for_each(|_| sampler.note(&unheard, at, &zeta, &message("same")));
            if at.0 % 20 == 0 {
                sampler.note(&unheard, at, &acme, &message("same"));
            }
        }
        let found = unheard.topics(Some(&acme));
        assert_eq!((found.len(), found[0].tenant.as_deref(), found[0].count), (1, Some("acme"), 5));
        assert_eq!(unheard.topics(None).len(), 2);
    }
}
