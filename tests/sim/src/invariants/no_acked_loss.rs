//! No acknowledged message is lost (promise P1). The message reaches every persistent session that had subscribed
//! before it was sent and had not begun to unsubscribe.

use crate::history::History;
use hermod_data_path::sim::BOUND;

pub(crate) fn check(history: &History) -> Vec<String> {
    let mut lost = Vec::new();
    for subscriber in history.subscriptions.keys() {
        let got = history.got(subscriber);
        for id in history.expected(subscriber, BOUND).difference(&got) {
            let message = &history.published[id];
            lost.push(format!(
                "subscriber {subscriber} never got message {id:?} on topic {} (sent at {:.3} s, acknowledged at {:.3} s)",
                message.topic,
                message.sent_at.as_secs_f64(),
                message.acked_at.unwrap_or_default().as_secs_f64()
            ));
        }
    }
    lost
}
