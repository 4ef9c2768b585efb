//! HTTP routes for metrics and the log filter: `/metrics` and `/log/level`.

mod gate;
mod server;
mod token;

use crate::{LogHandle, Metrics, encode, table};
use axum::Router;
use axum::body::Bytes;
use axum::extract::{ConnectInfo, DefaultBodyLimit, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use serde_json::{Value, json};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

pub use gate::{Caller, Denied, Gate, Holder, LoginFuture, Role, Tokens, cookie_with, login_of, other_page};
pub use server::{Encrypt, LongResponse, Stream, serve};
pub use token::Token;

/// Tracing target of the audit log, which records all changes by operators.
pub const AUDIT: &str = "hermod::audit";

/// Records a change by an operator in the audit log and in the events of the node. The arguments are the [`Gate`] that
/// admitted the caller, a reference to the [`Caller`], and the text. The fields in braces, each with a comma, appear
/// only in the log.
#[macro_export]
macro_rules! audit {
    ($gate:expr, $caller:expr, { $($fields:tt)* }, $($text:tt)+) => {{
        let (caller, text) = ($caller, format!($($text)+));
        tracing::info!(target: $crate::AUDIT, by = %caller, $($fields)* "{text}");
        $gate.report(caller.tenant.as_deref(), format!("{} {text}", caller.name));
    }};
}

/// Maximum length of a request body, in bytes.
const MAX_BODY: usize = 4096;

/// Data for the HTTP routes of metrics and the log filter.
pub struct ApiState {
    /// Metrics for `/metrics`.
    pub metrics: Arc<Metrics>,
    /// Log filter for `/log/level`; `None` if this process does not log.
    pub logs: Option<LogHandle>,
    /// Checks whether the caller may change the log filter.
    pub gate: Arc<Gate>,
}

impl fmt::Debug for ApiState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApiState").field("gate", &self.gate).finish_non_exhaustive()
    }
}

/// Returns the HTTP routes `/metrics` and `/log/level`. They can be merged with other routes or
/// passed to [`serve`].
pub fn router(state: Arc<ApiState>) -> Router {
    Router::new()
        .route("/metrics", get(metrics))
        .route("/log/level", get(log_level).put(set_log_level))
        .layer(DefaultBodyLimit::max(MAX_BODY))
        .with_state(state)
}

async fn metrics(
    State(state): State<Arc<ApiState>>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
) -> Response {
    let mut samples = state.metrics.samples();
    if state.gate.open(Role::View, peer, &headers).is_ok() {
        state.metrics.add_private(&mut samples);
    }
    if let Some(logs) = &state.logs {
        samples.add(&table::LOG_LINES_DROPPED, &[], logs.dropped() as f64);
    }
    ([(header::CONTENT_TYPE, encode::CONTENT_TYPE)], encode::encode(&samples)).into_response()
}

async fn log_level(State(state): State<Arc<ApiState>>) -> Response {
    match &state.logs {
        Some(logs) => json(StatusCode::OK, &json!({ "filter": logs.filter() })),
        None => json(StatusCode::NOT_FOUND, &json!({ "error": "this process does not log" })),
    }
}

/// Replaces the log filter of this node. The caller needs the role `operate`, as for `/api/v1/log-level`, which
/// replaces the filter on all nodes. The request body is the filter as plain text, for example
/// `info,hermod::shard=debug`.
async fn set_log_level(
    State(state): State<Arc<ApiState>>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let caller = match state.gate.open(Role::Operate, peer, &headers) {
        Ok(caller) => caller,
        Err(denied) => return denied.into_response(),
    };
    let Some(logs) = &state.logs else {
        return json(StatusCode::NOT_FOUND, &json!({ "error": "this process does not log" }));
    };
    let Ok(filter) = std::str::from_utf8(&body) else {
        return json(StatusCode::BAD_REQUEST, &json!({ "error": "the request body is not UTF-8" }));
    };
    match logs.set_filter(filter.trim()) {
        Ok(()) => {
            let filter = filter.trim();
            audit!(state.gate, &caller, { filter, }, "changed the log filter of this node to {filter:?}");
            json(StatusCode::OK, &json!({ "filter": logs.filter() }))
        }
        Err(error) => json(StatusCode::BAD_REQUEST, &json!({ "error": error.to_string() })),
    }
}

fn json(status: StatusCode, value: &Value) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], format!("{value}\n")).into_response()
}
