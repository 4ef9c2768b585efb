//! Turns errors of the node into answers for operators.

use crate::cluster::AgreeError;
use inbox_store::StreamError;
use management::AskError;
use retain_store::api::RetainError;

/// Returns the answer to a request that has a mistake, or that the state of the cluster does not allow.
pub(crate) fn refused(why: impl ToString) -> AskError {
    AskError::Refused(why.to_string())
}

/// Returns the answer to an operator whose change of a shared setting failed.
pub(crate) fn not_agreed(error: AgreeError) -> AskError {
    let why = error.to_string();
    match error {
        AgreeError::TooLarge(_) | AgreeError::Conflict => AskError::Refused(why),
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
        StreamError::Store(error) => AskError::Failed(format!("{error}; the change may be incomplete, so repeat it")),
    }
}
