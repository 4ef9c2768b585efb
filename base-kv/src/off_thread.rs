use tokio::task::JoinError;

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
