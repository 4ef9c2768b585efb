//! QoS 2 is exactly once (promise P3, MQTT 5.0 §4.3.3). A message published with QoS 2 enters the queue of a subscriber
//! once, however often its PUBLISH was repeated, and reaches the application once. A message that nobody sent is a
//! violation too.
//!
//! A recovery without proof that it lost nothing makes the broker forget the packet IDs of publishers
//! (`docs/decisions/packet-ids.md`). Only a message that waited for its PUBREC at that moment may arrive again.

use crate::devices::FIRST_WITH_WILL;
use crate::history::{History, Published};
use crate::node::SESSIONS;
use base_types::QoS;
use std::collections::BTreeMap;

pub(crate) fn check(history: &History) -> Vec<String> {
    let mut wrong = Vec::new();
    let mut entries = BTreeMap::new();
    for delivery in history.deliveries.iter().filter(|delivery| delivery.message.0 < FIRST_WITH_WILL) {
        let Some(published) = history.published.get(&delivery.message) else {
            wrong.push(format!(
                "subscriber {} got message {:?}, which nobody sent",
                delivery.subscriber, delivery.message
            ));
            continue;
        };
        if published.topic != delivery.topic {
            wrong.push(format!(
                "message {:?} was delivered on topic {} but published on {}",
                delivery.message, delivery.topic, published.topic
            ));
        }
        if published.qos != QoS::ExactlyOnce || was_forgotten(history, published) {
            continue;
        }
        let key = (&delivery.subscriber, delivery.message);
        let first = entries.entry(key).or_insert((delivery.entry, 0));
        if first.0 != delivery.entry {
            wrong.push(format!(
                "subscriber {} got message {:?} as two inbox entries, {:?} and {:?}",
                key.0, key.1, first.0, delivery.entry
            ));
        }
        if delivery.qos == QoS::ExactlyOnce && delivery.surfaced {
            first.1 += 1;
            if first.1 == 2 {
                wrong.push(format!("the application of subscriber {} got message {:?} twice", key.0, key.1));
            }
        }
    }
    wrong
}

/// Returns whether a recovery may have made the broker forget the packet ID of a message that waited for its PUBREC.
pub(super) fn was_forgotten(history: &History, message: &Published) -> bool {
    let mut unproven = history.recoveries.iter().filter(|it| it.store == SESSIONS && it.report.lost_at_most != Some(0));
    unproven.any(|recovery| message.first_sent_at < recovery.at && message.acked_at.is_none_or(|at| at >= recovery.at))
}
