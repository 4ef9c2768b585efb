//! The HTTP routes `/health` and `/ready`, for load balancers and supervisors. They need no API token.

use super::readiness::Ready;
use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use management::model::Alarm;
use management::{Activity, Condition};
use serde_json::{Value, json};
use std::sync::Arc;

pub(crate) fn router(ready: Arc<Ready>) -> Router {
    Router::new()
        .route("/health", get(async |State(ready): State<Arc<Ready>>| respond(Activity::Health, &ready.alarms())))
        .route(
            "/ready",
            get(async |State(ready): State<Arc<Ready>>, RawQuery(query)| {
                respond(Activity::Ready, &relevant(ready.alarms(), query.as_deref()))
            }),
        )
        .with_state(ready)
}

/// Returns the alarms that a request to `/ready` asks about. With `standby=ok`, a node in a standby region counts as
/// ready, which an orchestrator needs to continue a rolling upgrade.
fn relevant(mut alarms: Vec<Alarm>, query: Option<&str>) -> Vec<Alarm> {
    if query.is_some_and(|query| query.split('&').any(|parameter| parameter == "standby=ok")) {
        alarms.retain(|alarm| alarm.condition() != Condition::Standby);
    }
    alarms
}

fn respond(activity: Activity, alarms: &[Alarm]) -> Response {
    let (status, body) = report(activity, alarms);
    (status, [(header::CONTENT_TYPE, "application/json")], format!("{body}\n")).into_response()
}

/// Returns status 503 with the alarms that block `activity`, or else 200. Alarms that block neither probe are warnings.
fn report(activity: Activity, alarms: &[Alarm]) -> (StatusCode, Value) {
    let listed = |activity, blocks: bool| -> Vec<Value> {
        let wanted = alarms.iter().filter(|alarm| alarm.condition().blocks(activity) == blocks);
        let mut entries = Vec::new();
        for alarm in wanted.cloned().map(Alarm::without_names) {
            let entry = json!({ "what": alarm.what, "why": alarm.why, "condition": alarm.condition() });
            // Each range of a store has its own alarm, and so do clients, whose names are left out here.
            if !entries.contains(&entry) {
                entries.push(entry);
            }
        }
        entries
    };
    let good = if activity == Activity::Health { "healthy" } else { "ready" };
    let (reasons, warnings) = (listed(activity, true), listed(Activity::Ready, false));
    let (status, mut body) = match reasons.is_empty() {
        true => (StatusCode::OK, json!({ "status": good })),
        false => (StatusCode::SERVICE_UNAVAILABLE, json!({ "status": format!("not {good}"), "reasons": reasons })),
    };
    if !warnings.is_empty() {
        body["warnings"] = warnings.into();
    }
    (status, body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_not_ready_says_why_and_stays_healthy() {
        assert_eq!(report(Activity::Ready, &[]), (StatusCode::OK, json!({"status": "ready"})));
        let alarms = [Condition::StoreUnready.because("no leader".to_owned()).of_store("inbox")];
        let reasons = json!([{"what": "store inbox", "why": "no leader", "condition": "store_unready"}]);
        let body = json!({"status": "not ready", "reasons": reasons});
        assert_eq!(report(Activity::Ready, &alarms), (StatusCode::SERVICE_UNAVAILABLE, body));
        assert_eq!(report(Activity::Health, &alarms), (StatusCode::OK, json!({"status": "healthy"})));
    }

    #[test]
    fn a_standby_node_is_ready_only_for_a_probe_that_accepts_one() {
        let is_ready = |conditions: &[Condition], query| {
            let alarms = conditions.iter().map(|condition| condition.alarm()).collect();
            report(Activity::Ready, &relevant(alarms, query)).0 == StatusCode::OK
        };
        let queries = [None, Some("standby=no"), Some("standby=ok")];
        assert_eq!(queries.map(|query| is_ready(&[Condition::Standby], query)), [false, false, true]);
        assert!(!is_ready(&[Condition::Standby, Condition::Drained], Some("standby=ok")));
    }

    #[test]
    fn a_warning_names_no_client() {
        let (status, body) = report(Activity::Ready, &[Condition::QueueFilling.because("meter-7".to_owned())]);
        assert_eq!((status, &body["warnings"][0]["what"]), (StatusCode::OK, &json!("queues")));
        assert!(!body.to_string().contains("meter-7"), "{body}");
    }

    #[test]
    fn identical_reasons_are_listed_once() {
        let alarms = ["inbox", "dist", "inbox"].map(|store| Condition::NoQuorum.alarm().of_store(store));
        assert_eq!(report(Activity::Ready, &alarms), report(Activity::Ready, &alarms[..2]));
        assert_eq!(report(Activity::Ready, &alarms).1["reasons"].as_array().map(Vec::len), Some(2));
    }
}
