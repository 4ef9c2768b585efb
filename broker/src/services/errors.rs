//! Turns errors of the node into answers for operators.

use crate::cluster::AgreeError;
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
