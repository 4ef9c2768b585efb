//! Turns errors of the node into answers for operators.

use crate::cluster::AgreeError;
use hermod_data_path::delivery::node::Node;
use inbox_store::StreamError;
use management::{AskError, Condition};
use retain_store::api::RetainError;
use std::fmt::Display;

/// Returns the answer to a request that has a mistake, or that the state of the cluster does not allow.
pub(crate) fn refused(why: impl ToString) -> AskError {
    AskError::Refused(why.to_string())
}

/// Returns the answer to an operator whose change of a shared setting failed.
pub(crate) fn not_agreed(error: AgreeError) -> AskError {
    let why = error.to_string();
    match error {
        AgreeError::TooLarge(_) | AgreeError::Conflict | AgreeError::Outdated => AskError::Refused(why),
        AgreeError::Write { .. } | AgreeError::Unconfirmed(_) => AskError::Failed(why),
    }
}

/// Returns the answer to an operator whose change of a retained message failed.
pub(crate) fn not_retained(error: RetainError) -> AskError {
    let why = error.to_string();
    match error {
        RetainError::Unavailable { .. } | RetainError::NoSpace { .. } | RetainError::Unknown => AskError::Failed(why),
        RetainError::TooMany { .. } | RetainError::Outdated | RetainError::Repeated => AskError::Refused(why),
    }
}

/// Returns the answer to an operator whose change of a stream or group failed.
pub(crate) fn not_changed(error: StreamError) -> AskError {
    match error {
        StreamError::Refused(refusal) => AskError::conflict(refusal),
        StreamError::Store(error) => AskError::Failed(format!(
            "{error}; the change may have taken effect, wholly or in part, and is safe to repeat"
        )),
    }
}

/// Returns the answer to an operator whose definition of a stream is decided, but not in force everywhere.
pub(crate) fn not_completed(error: StreamError) -> AskError {
    match error {
        StreamError::Refused(_) => AskError::conflict("somebody else has changed the stream since")
            .partly_applied("this change was stored before, and `hermod stream show` shows the result"),
        StreamError::Store(error) => pending(error),
    }
}

/// Returns the answer to an operator whose change of a stream the cluster completes once `cause` has ended.
pub(crate) fn pending(cause: impl Display) -> AskError {
    AskError::Failed(format!(
        "the change is stored, but pending: {cause}; the cluster completes it by itself, and it is safe to repeat"
    ))
}

/// Refuses to add data in a region that the lag limit has stopped, because a promotion may have replaced it.
pub(crate) fn check_lease(node: &Node) -> Result<(), AskError> {
    if node.conditions.has(Condition::NoLease) { Err(AskError::Failed(Condition::NoLease.alarm().why)) } else { Ok(()) }
}
