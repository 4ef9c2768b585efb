use std::time::Duration;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinError;
use tokio::time::Instant;

/// Time for which a task may keep the heartbeats and the gossip of its thread waiting.
const TURN: Duration = Duration::from_millis(50);

/// Runs one step of synchronous work that began at `began`. Once the work has turned out to be long, the other tasks of
/// this thread move to another one.
pub(crate) fn step_aside_if_long<T>(began: Instant, step: impl FnOnce() -> T) -> T {
    let can_move = || Handle::try_current().is_ok_and(|it| it.runtime_flavor() == RuntimeFlavor::MultiThread);
    if began.elapsed() > TURN && can_move() { tokio::task::block_in_place(step) } else { step() }
}

/// Runs blocking work on another thread, so that no async task has to wait for it. A simulation runs the work at once
/// on the same thread: its time does not advance meanwhile, and another thread would finish at a different moment each
/// time.
#[cfg(not(feature = "sim"))]
pub(crate) async fn off_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
    base_task::critical("disk access").spawn_blocking(work).await
}

#[cfg(feature = "sim")]
pub(crate) async fn off_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
    Ok(work())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_long_work() {
        let working = tokio::spawn(async {
            let (began, heartbeat) = (Instant::now(), tokio::spawn(async {}));
            while !heartbeat.is_finished() && began.elapsed() < Duration::from_secs(60) {
                step_aside_if_long(began, std::thread::yield_now);
            }
            heartbeat.is_finished()
        });
        assert!(working.await.unwrap());
    }
}
