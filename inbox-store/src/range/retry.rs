//! Repeats requests about persistent sessions that their Raft group refuses for a passing reason.

use super::SessionRange;
use base_kv_api::{MutateError, MutateFuture, RangeClient};
use bytes::Bytes;
use inbox_api::InboxError;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

const FIRST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_millis(250);

impl SessionRange {
    /// Waits until this node knows all changes that were acknowledged on any node before the call.
    pub(crate) async fn fresh(&self) -> Result<(), InboxError> {
        let until = Instant::now() + self.deadline;
        let fresh = timeout_at(until, repeat(until, false, || self.linearize())).await;
        let late = || "no leader confirmed in time that this node is up to date".to_owned();
        fresh.unwrap_or_else(|_| Err(InboxError::Unavailable { cause: late() })).map(drop)
    }

    /// Repeats a change of a session for a while if the Raft group refuses it for a passing reason. Use it only for
    /// changes whose order does not matter. When the disk is full, these changes may still use the reserved space,
    /// which is closed to new messages. So clients can connect and receive their queued messages, and this frees space.
    pub(crate) async fn change(&self, command: Bytes) -> Result<Bytes, InboxError> {
        let attempt = || self.range.mutate_from_reserve(command.clone());
        repeat(Instant::now() + self.deadline, false, attempt).await.map(|(reply, _)| reply)
    }

    /// Repeats a change of subscriptions until its outcome is known, because a client would not notice that a
    /// subscription is missing. Applying the change twice has no further effect. Also returns whether an earlier
    /// attempt may have been applied.
    pub(super) async fn change_surely(&self, command: Bytes, first: MutateFuture) -> Result<(Bytes, bool), InboxError> {
        repeat(Instant::now() + self.deadline, true, attempts(&self.range, command, first)).await
    }
}

/// Returns a function that returns `first`, the first attempt to make a change, and later makes further attempts.
pub(super) fn attempts(
    range: &Arc<dyn RangeClient>,
    command: Bytes,
    first: MutateFuture,
) -> impl FnMut() -> MutateFuture + use<> {
    let (range, mut first) = (Arc::clone(range), Some(first));
    move || first.take().unwrap_or_else(|| range.mutate_from_reserve(command.clone()))
}

/// Repeats a request until the time `until` while the Raft group refuses it for a passing reason, and also while its
/// outcome is unknown if `repeats_unknown` is true. Also returns whether an earlier attempt may have been applied.
pub(crate) async fn repeat<T, F: Future<Output = Result<T, MutateError>>>(
    until: Instant,
    repeats_unknown: bool,
    mut attempt: impl FnMut() -> F,
) -> Result<(T, bool), InboxError> {
    let (mut pause, mut is_unknown) = (FIRST_PAUSE, false);
    loop {
        let error = match attempt().await {
            Ok(reply) => return Ok((reply, is_unknown)),
            Err(error) => error,
        };
        is_unknown |= error == MutateError::Unknown;
        // `Joining` means that data from other nodes may replace this node's data. The session exists in that data too,
        // or the connection is notified that it does not.
        let is_unclear = matches!(error, MutateError::Unknown | MutateError::Joining);
        let may_repeat = error.is_retryable() || repeats_unknown && is_unclear;
        if !may_repeat || Instant::now() + pause >= until {
            // Also logs the error if the replica has stopped.
            let refused = refused(error);
            // An earlier attempt may have been applied, although the last one was refused.
            return Err(if is_unknown { InboxError::Unknown } else { refused });
        }
        sleep(pause).await;
        pause = (2 * pause).min(LONGEST_PAUSE);
    }
}

pub(crate) fn refused(error: MutateError) -> InboxError {
    match error {
        MutateError::Unknown => InboxError::Unknown,
        MutateError::Stopped { cause } if cause == MutateError::SHUTDOWN => InboxError::Unknown,
        MutateError::Stopped { cause } => {
            // The replica may have applied the change before it stopped.
            tracing::error!(%cause, "a replica of persistent sessions on this node has stopped, so a change has no outcome: {cause}");
            InboxError::Unknown
        }
        full @ MutateError::NoSpace { .. } => InboxError::NoSpace { cause: full.to_string() },
        nothing_changed => InboxError::Unavailable { cause: nothing_changed.to_string() },
    }
}
