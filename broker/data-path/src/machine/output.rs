//! Memory budget for unsent output to clients, shared by all connections of a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Number of bytes that may wait for each client even if the memory budget is used up. They are enough for the messages
/// that usually collect before the next write.
const GUARANTEED: usize = 64 * 1024;

/// Number of bytes that wait to be sent to all clients of a node, and its limit.
#[derive(Debug)]
pub struct OutputMemory {
    used: AtomicUsize,
    max: usize,
}

impl OutputMemory {
    pub fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), max })
    }

    /// Returns how many bytes wait to be sent to all clients.
    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }
}

/// Part of [`OutputMemory`] that one client uses. Dropping it frees the part.
#[derive(Debug)]
pub(crate) struct OutputShare {
    all: Arc<OutputMemory>,
    own: usize,
}

impl OutputShare {
    pub(crate) fn new(all: Arc<OutputMemory>) -> Self {
        Self { all, own: 0 }
    }

    /// Sets how many bytes wait for the client. Bytes that the socket accepts at once are never counted here, so that
    /// fast clients cause no contention between threads.
    pub(crate) fn set(&mut self, bytes: usize) {
        if bytes > self.own {
            self.all.used.fetch_add(bytes - self.own, Ordering::Relaxed);
        } else if bytes < self.own {
            self.all.used.fetch_sub(self.own - bytes, Ordering::Relaxed);
        }
        self.own = bytes;
    }

    /// Returns whether a client with `bytes` of unsent output may get more: its output must not be larger than the
    /// memory that is still free. So a single slow client stops at half of the memory, and two equally slow ones stop
    /// at a third each. Some memory always remains for the next client.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        bytes <= GUARANTEED || bytes <= self.all.max.saturating_sub(self.all.used())
    }
}

impl Drop for OutputShare {
    fn drop(&mut self) {
        self.set(0);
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
    fn a_client_that_takes_everything_is_served_when_the_memory_is_full() {
        let memory = OutputMemory::new(1000);
        let mut greedy = OutputShare::new(Arc::clone(&memory));
        greedy.set(5000);
        let other = OutputShare::new(memory);
        assert!(other.has_room(GUARANTEED) && !other.has_room(GUARANTEED + 1));
    }
}
