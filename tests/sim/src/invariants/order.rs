//! Messages of one publisher, topic and QoS arrive in order (promise P2, MQTT 5.0 §4.6). Only first deliveries are
//! compared, and only of messages that were first sent after the subscription was acknowledged.
//!
//! The check ignores messages that were first sent before the subscription existed, because these may arrive after
//! newer ones. For example, a publisher gives up a delayed PUBLISH and sends the message again over another node,
//! before the subscription exists. If the first node processes the delayed PUBLISH after the subscription has begun,
//! the subscriber gets this old message late.

use crate::devices::FIRST_WITH_WILL;
use crate::history::{History, Subscription};
use hermod_data_path::sim::BOUND;
use std::collections::{BTreeMap, BTreeSet};

pub(crate) fn check(history: &History) -> Vec<String> {
    let mut wrong = Vec::new();
    let (mut last, mut seen) = (BTreeMap::new(), BTreeSet::new());
    for delivery in history.deliveries.iter().filter(|delivery| delivery.message.0 < FIRST_WITH_WILL) {
        let (publisher, number) = delivery.message;
        if !seen.insert((&delivery.subscriber, delivery.message)) {
            continue;
        }
        let owed = history.published.get(&delivery.message).is_some_and(|published| {
            let subscriptions = history.subscriptions.get(&delivery.subscriber).into_iter().flatten();
            let in_time = |s: &Subscription| s.topic == delivery.topic && s.acked_at + BOUND <= published.first_sent_at;
            let mut lasting = subscriptions.filter(|s| s.ended_at.is_none_or(|ended| Some(ended) > published.acked_at));
            lasting.any(in_time)
        });
        if !owed {
            continue;
        }
        let before = last.entry((&delivery.subscriber, publisher, &delivery.topic)).or_insert(0);
        if *before > number {
            wrong.push(format!(
                "subscriber {} got message {:?} after number {before} of the same publisher and topic",
                delivery.subscriber, delivery.message
            ));
        }
        *before = number.max(*before);
    }
    wrong
}
