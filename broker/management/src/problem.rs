//! Errors of requests to the HTTP API, each with its HTTP status.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde_json::json;
use telemetry::Denied;

/// Reason why a request failed. Each variant contains the complete error message, which is the field `error` of the
/// JSON response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// The role of the caller doesn't allow the request.
    #[error("{0}")]
    Denied(Denied),
    /// The request contains a mistake.
    #[error("{0}")]
    Wrong(String),
    /// The node refuses the request with this status.
    #[error("{1}")]
    Refused(StatusCode, String),
    /// The requested object doesn't exist.
    #[error("{0}")]
    Absent(String),
    /// The current state of the cluster doesn't allow the request.
    #[error("{0}")]
    Conflict(String),
    /// The request can't be fulfilled at the moment; a later attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
}

impl From<Denied> for Problem {
    fn from(denied: Denied) -> Self {
        Self::Denied(denied)
    }
}

impl Problem {
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::Denied(denied) => denied.clone().into_response().status(),
            Self::Wrong(_) => StatusCode::BAD_REQUEST,
            Self::Refused(status, _) => *status,
            Self::Absent(_) => StatusCode::NOT_FOUND,
            Self::Conflict(_) => StatusCode::CONFLICT,
            Self::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        match self {
            Self::Denied(denied) => denied.into_response(),
            _ => (self.status(), Json(json!({ "error": self.to_string() }))).into_response(),
        }
    }
}
