//! Asks the leader of a range for its read index, with one request for many readers. A replica that has applied all log
//! entries up to the read index has everything that was committed before the request.

use base_kv_api::MutateError;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Maximum number of requests for a read index in flight. Several are useful if the leader is far away.
const AT_ONCE: usize = 8;
/// Time after the start of the latest request for a read index before another task may send one at the same time.
/// Readers that arrive sooner share the next request.
const APART: Duration = Duration::from_millis(10);

/// Readers that wait for the leader's read index, the index up to which their replica must have applied the Raft log.
/// One request serves all readers that arrived before it was sent.
#[derive(Default)]
pub(crate) struct Reads(Mutex<Waiting>);

#[derive(Default)]
struct Waiting {
    asking: usize,
    asked: Option<Instant>,
    next: Vec<oneshot::Sender<Result<u64, MutateError>>>,
}

impl Waiting {
    /// Checks whether to ask the leader for another read index now. The replies to earlier requests, which are still in
    /// flight, may not cover entries that were committed after these requests.
    fn asks(&self) -> bool {
        self.asking == 0 || self.asking < AT_ONCE && self.asked.is_none_or(|asked| asked.elapsed() >= APART)
    }
}

impl Reads {
    /// Adds a reader to the next request for a read index. If no task sends that request yet, starts one, which also
    /// serves all readers that come meanwhile.
    pub(crate) fn index<F: Future<Output = Result<u64, MutateError>> + Send>(
        self: &Arc<Self>,
        ask: impl Fn() -> F + Send + 'static,
    ) -> oneshot::Receiver<Result<u64, MutateError>> {
        let (sender, receiver) = oneshot::channel();
        let asks = {
            let mut waiting = self.0.lock();
            waiting.next.push(sender);
            let asks = waiting.asks();
            waiting.asking += usize::from(asks);
            asks
        };
        if asks {
            let reads = Arc::clone(self);
            base_task::critical("read index").spawn(async move {
                while let Some(batch) = reads.take() {
                    let answer = ask().await;
                    // A reader may have stopped waiting, and then needs no answer.
                    batch.into_iter().for_each(|reader| _ = reader.send(answer.clone()));
                }
            });
        }
        receiver
    }

    fn take(&self) -> Option<Vec<oneshot::Sender<Result<u64, MutateError>>>> {
        let mut waiting = self.0.lock();
        let batch = std::mem::take(&mut waiting.next);
        if batch.is_empty() {
            waiting.asking -= 1;
            return None;
        }
        waiting.asked = Some(Instant::now());
        Some(batch)
    }
}
