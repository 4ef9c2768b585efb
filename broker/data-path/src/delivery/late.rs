//! Notices clients that the stores keep waiting, or refuse as too busy. An overloaded cluster keeps its leaders, so no
//! other condition shows that.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::timeout;

/// Requests of this node's clients that have taken longer than a limit.
pub(crate) struct LateRequests {
    limit: Duration,
    /// Number of late requests that still wait.
    waiting: AtomicUsize,
    /// Whether a request has ended late or in vain since the last call of [`Self::take`].
    has_ended: AtomicBool,
}

impl LateRequests {
    pub(crate) fn new(limit: Duration) -> Self {
        Self { limit, waiting: AtomicUsize::new(0), has_ended: AtomicBool::new(false) }
    }

    /// Waits for a store on behalf of a client.
    pub(crate) async fn watch<T>(&self, request: impl Future<Output = T>) -> T {
        let mut request = pin!(request);
        if let Ok(outcome) = timeout(self.limit, &mut request).await {
            return outcome;
        }
        self.waiting.fetch_add(1, Ordering::Relaxed);
        let _late = Late(self);
        request.await
    }

    /// Records that a store was too busy for a request, or unavailable.
    pub(crate) fn record_failure(&self) {
        self.has_ended.store(true, Ordering::Relaxed);
    }

    /// Returns whether a request has been late, or has failed, since the last call.
    pub(crate) fn take(&self) -> bool {
        self.has_ended.swap(false, Ordering::Relaxed) || self.waiting.load(Ordering::Relaxed) > 0
    }
}

struct Late<'a>(&'a LateRequests);

impl Drop for Late<'_> {
    fn drop(&mut self) {
        self.0.record_failure();
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}
