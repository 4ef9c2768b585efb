//! Memory budgets for unsent output and for the queues of clean sessions, shared by all connections of a node.

use base_types::Message;
use bytes::Bytes;
use mqtt_session::{Delivery, queued_memory};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Number of bytes that may wait for each client even if the memory budget is used up. They are enough for the messages
/// that usually collect before the next write.
const GUARANTEED: usize = 64 * 1024;

/// Number of bytes that wait to be sent to all clients of a node. The limit applies to unsent output and to queues
/// separately, so that QoS 0 messages can't displace those with QoS 1 and 2.
#[derive(Debug)]
pub struct OutputMemory {
    used: AtomicUsize,
    queued: AtomicUsize,
    max: usize,
}

impl OutputMemory {
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), queued: AtomicUsize::new(0), max })
    }

    /// Returns how many bytes wait to be sent to all clients.
    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }
}

/// Part of [`OutputMemory`] that one client or one queued message uses. Dropping it frees the part.
#[derive(Debug)]
pub(crate) struct OutputShare {
    all: Arc<OutputMemory>,
    own: usize,
    queued: usize,
}

impl OutputShare {
    pub(crate) fn new(all: Arc<OutputMemory>) -> Self {
        Self { all, own: 0, queued: 0 }
    }

    /// Sets how many bytes wait for the client. Bytes that the socket accepts at once are never counted here, so that
    /// fast clients cause no contention between threads.
    pub(crate) fn set(&mut self, bytes: usize) {
        resize(&self.all.used, &mut self.own, bytes);
    }

    /// Returns whether a client with `bytes` of unsent output may get more: its output must not be larger than the
    /// memory that is still free. So a single slow client stops at half of the memory, and two equally slow ones stop
    /// at a third each. Some memory always remains for the next client.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        bytes <= GUARANTEED || bytes <= self.all.max.saturating_sub(self.all.used())
    }

    /// Returns whether a queue of `bytes` counts against the budget. A short one is neither limited nor counted.
    pub(crate) fn is_long_queue(bytes: usize) -> bool {
        bytes > GUARANTEED
    }

    /// Returns the size to which a queue of `bytes` must shrink, if it is larger than the memory that is still free, as
    /// in [`Self::has_room`]. The dropped bytes become free, so the two meet halfway.
    pub(crate) fn queue_limit(&self, bytes: usize) -> Option<usize> {
        let free = Self::is_long_queue(bytes).then(|| self.free_for_queues())?;
        (bytes > free).then(|| bytes.midpoint(free).max(GUARANTEED))
    }

    fn free_for_queues(&self) -> usize {
        self.all.max.saturating_sub(self.all.queued.load(Ordering::Relaxed))
    }

    /// Sets the length of the client's queue. Its messages are counted by [`Self::counted_copy`].
    pub(crate) fn set_queue_length(&mut self, length: usize) {
        let bytes = length * size_of::<Delivery>();
        resize(&self.all.queued, &mut self.queued, bytes - bytes % GUARANTEED);
    }

    /// Copies a message for a long queue. The copy is counted once, however many queues share it, until the last one
    /// drops it.
    pub(crate) fn counted_copy(&self, message: &Message) -> Message {
        let mut share = Self::new(Arc::clone(&self.all));
        resize(&self.all.queued, &mut share.queued, queued_memory(message));
        let copy = message.detached();
        Message { payload: Bytes::from_owner(CountedPayload { payload: copy.payload, _share: share }), ..copy }
    }
}

impl Drop for OutputShare {
    fn drop(&mut self) {
        self.set(0);
        self.set_queue_length(0);
    }
}

/// Sets a part of `total` to `bytes`.
fn resize(total: &AtomicUsize, part: &mut usize, bytes: usize) {
    if bytes > *part {
        total.fetch_add(bytes - *part, Ordering::Relaxed);
    } else if bytes < *part {
        total.fetch_sub(*part - bytes, Ordering::Relaxed);
    }
    *part = bytes;
}

struct CountedPayload {
    payload: Bytes,
    _share: OutputShare,
}

impl AsRef<[u8]> for CountedPayload {
    fn as_ref(&self) -> &[u8] {
        &self.payload
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills the share of a client that reads nothing, and returns its size.
    fn fill(share: &mut OutputShare) -> usize {
        let mut bytes = 0;
        while share.has_room(bytes) {
            bytes += 10_000;
            share.set(bytes);
        }
        bytes
    }

    #[test]
    fn slow_clients_leave_room_for_each_other_and_give_it_back() {
        let memory = OutputMemory::new(12_000_000);
        let mut first = OutputShare::new(Arc::clone(&memory));
        assert!((5_900_000..6_100_000).contains(&fill(&mut first)));
        let mut second = OutputShare::new(Arc::clone(&memory));
        assert!((2_900_000..3_100_000).contains(&fill(&mut second)));
        drop(first);
        assert!((4_400_000..4_600_000).contains(&fill(&mut OutputShare::new(Arc::clone(&memory)))));
        drop(second);
        assert_eq!(memory.used(), 0);
    }

    #[test]
    fn a_queued_message_is_counted_until_its_last_holder_drops_it() {
        let mut share = OutputShare::new(OutputMemory::new(1_000_000));
        for payload in [vec![], vec![0; 300_000]] {
            let message = Message {
                topic: base_types::TopicName::new("a").unwrap(),
                payload: payload.into(),
                qos: base_types::QoS::AtLeastOnce,
                retain: false,
                properties: Bytes::new(),
                expires_at: None,
                publisher: None,
            };
            let copy = share.counted_copy(&message).clone();
            assert_eq!((&copy, share.free_for_queues()), (&message, 1_000_000 - queued_memory(&message)));
        }
        share.set(1_000_000);
        assert_eq!(share.free_for_queues(), 1_000_000, "neither dropped messages nor unsent output limit a queue");
    }

    #[test]
    fn a_client_that_takes_everything_is_served_when_the_memory_is_full() {
        let memory = OutputMemory::new(1000);
        let mut greedy = OutputShare::new(Arc::clone(&memory));
        greedy.set(5000);
        let other = OutputShare::new(memory);
        assert!(other.has_room(GUARANTEED) && !other.has_room(GUARANTEED + 1));
    }
}
