//! Keeps the messages of each publisher in order while they go to several ranges.

use base_types::ClientKey;
use inbox_api::InboxError;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::sync::oneshot::{self, Receiver, Sender, error::TryRecvError};

/// Maximum number of messages of one publisher that are on their way to the ranges.
const OPEN_MAX: usize = 1 << 16;

/// Messages that are on their way to the ranges, by publisher.
#[derive(Default)]
pub(super) struct Publishers {
    publishers: Mutex<HashMap<ClientKey, Open>>,
    /// Wakes the tasks that wait until the last message of a publisher has arrived.
    arrived: Notify,
}

#[derive(Default)]
struct Open {
    messages: usize,
    last: Earlier,
}

/// State of the message that the next message of a publisher follows.
#[derive(Default)]
enum Earlier {
    /// The message was sent to its ranges, or there is none.
    #[default]
    Sent,
    /// The message waits. The channel tells when it has been sent to its ranges.
    Held(Receiver<()>),
    /// The message was given up before it was sent.
    Failed,
}

impl Earlier {
    /// Takes the outcome of a waiting message from its channel, which reports it only once.
    fn update(&mut self) {
        let Self::Held(held) = self else { return };
        match held.try_recv() {
            Ok(()) => *self = Self::Sent,
            Err(TryRecvError::Closed) => *self = Self::Failed,
            Err(TryRecvError::Empty) => {}
        }
    }
}

/// Message on its way to the ranges. It has arrived or failed when this value is dropped.
pub(super) struct OnItsWay {
    publishers: Arc<Publishers>,
    publisher: ClientKey,
}

fn earlier_failed() -> InboxError {
    InboxError::Unavailable { cause: "an earlier message of the same client could not be stored".to_owned() }
}

/// Turn of a message that can't be sent at once, among those of its publisher. If the turn is dropped before
/// [`Turn::end`], the message was not sent, and the later ones are not sent either: the client has to send them again
/// in their order.
pub(super) struct Turn {
    before: Earlier,
    sent: Sender<()>,
}

impl Turn {
    /// Waits until all earlier messages of the publisher have been sent to their ranges.
    pub(super) async fn begin(&mut self) -> Result<(), InboxError> {
        let is_sent = match std::mem::take(&mut self.before) {
            Earlier::Sent => true,
            Earlier::Held(held) => held.await.is_ok(),
            Earlier::Failed => false,
        };
        if is_sent { Ok(()) } else { Err(earlier_failed()) }
    }

    /// Lets the next message of the publisher go.
    pub(super) fn end(self) {
        // If no other message waits, nobody listens.
        let _ = self.sent.send(());
    }
}

impl Publishers {
    /// Adds a message of a publisher. Also returns its turn if the message can't be sent at once, because `must_wait`
    /// is set, or an earlier message waits. Returns `None` if the publisher has too many messages under way.
    pub(super) fn add(self: &Arc<Self>, publisher: ClientKey, must_wait: bool) -> Option<(OnItsWay, Option<Turn>)> {
        let mut publishers = self.publishers.lock();
        let open = publishers.entry(publisher.clone()).or_default();
        if open.messages >= OPEN_MAX {
            return None;
        }
        open.messages += 1;
        open.last.update();
        let turn = (must_wait || !matches!(open.last, Earlier::Sent)).then(|| {
            let (sent, held) = oneshot::channel();
            Turn { before: std::mem::replace(&mut open.last, Earlier::Held(held)), sent }
        });
        Some((OnItsWay { publishers: Arc::clone(self), publisher }, turn))
    }

    /// Lets the messages of a new connection go although one of an earlier connection has failed: the client sends
    /// everything again that was not acknowledged. Call this when the earlier connection has ended.
    pub(super) fn begin_anew(&self, publisher: &ClientKey) {
        if let Some(open) = self.publishers.lock().get_mut(publisher) {
            open.last.update();
            if matches!(open.last, Earlier::Failed) {
                open.last = Earlier::Sent;
            }
        }
    }

    /// Waits until all messages that a client has published before have arrived in their ranges, or have failed.
    pub(super) async fn all_arrived(&self, publisher: &ClientKey) {
        loop {
            let mut arrived = std::pin::pin!(self.arrived.notified());
            arrived.as_mut().enable();
            if !self.publishers.lock().contains_key(publisher) {
                return;
            }
            arrived.await;
        }
    }
}

impl Drop for OnItsWay {
    fn drop(&mut self) {
        let mut publishers = self.publishers.publishers.lock();
        let Some(open) = publishers.get_mut(&self.publisher) else { return };
        open.messages -= 1;
        if open.messages == 0 {
            publishers.remove(&self.publisher);
            drop(publishers);
            self.publishers.arrived.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::inbox;

    #[test]
    fn a_new_connection_publishes_while_a_sent_message_of_the_old_one_has_no_answer() {
        let publishers = Arc::<Publishers>::default();
        let (_unanswered, turn) = publishers.add(inbox("c"), true).unwrap();
        turn.unwrap().end();
        publishers.begin_anew(&inbox("c"));
        assert!(publishers.add(inbox("c"), false).unwrap().1.is_none(), "the message must be sent at once");
    }

    #[tokio::test]
    async fn messages_behind_a_failed_one_fail_until_the_client_connects_again() {
        let publishers = Arc::<Publishers>::default();
        let (_unanswered, turn) = publishers.add(inbox("c"), true).unwrap();
        drop(turn);
        for _ in 0..2 {
            let (_, turn) = publishers.add(inbox("c"), false).unwrap();
            assert!(matches!(turn.unwrap().begin().await, Err(InboxError::Unavailable { .. })));
        }
        publishers.begin_anew(&inbox("c"));
        assert!(publishers.add(inbox("c"), false).unwrap().1.is_none());
    }
}
