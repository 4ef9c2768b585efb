//! Dashboard page with the ACL rules of the cluster, and a check of one action against all rules.

use super::forms::{Api, Fields, Next, refuse_if_outdated};
use super::{Failure, Frame, Visitor, show as page};
use crate::model::{AclDecision, AclSource, ClusterAcl};
use crate::words::filters;
use crate::{Management, Problem, ask};
use askama::Template;
use axum::extract::{RawQuery, State};
use axum::response::Html;
use serde_json::json;
use std::sync::Arc;

/// Parameters of `/api/v1/acl/check`, each with its field in the form. The field `tenant` would select the tenant of
/// all pages.
const CHECKED: [(&str, &str); 8] = [
    ("action", "action"),
    ("topic", "topic"),
    ("user", "user"),
    ("clientId", "client"),
    ("tenant", "of"),
    ("listener", "listener"),
    ("qos", "qos"),
    ("retain", "retain"),
];

#[derive(Template)]
#[template(path = "acl.html")]
struct AclPage {
    frame: Frame,
    acl: ClusterAcl,
    /// See [`refuse_if_outdated`].
    was: String,
    /// Text of this node's ACL file, or the reason why it can't be read.
    file: Result<Option<String>, Problem>,
    listeners: Vec<String>,
    /// Fields of the check.
    check: Fields,
    decision: Option<Result<AclDecision, Problem>>,
}

impl AclPage {
    /// Names the rule that has made a decision.
    fn source(decision: &AclDecision) -> String {
        let rules = match decision.source {
            AclSource::User => "the user's own rules",
            AclSource::Cluster => "the cluster's rules",
            AclSource::File => "the ACL file",
            AclSource::Default => return "by default".to_owned(),
        };
        let number = decision.number.map(|number| format!(", rule {number}")).unwrap_or_default();
        let line = decision.line.map(|line| format!(", line {line}")).unwrap_or_default();
        format!("by {rules}{number}{line}")
    }
}

pub(super) async fn show(
    visitor: Visitor,
    api: Api,
    State(management): State<Arc<Management>>,
    RawQuery(query): RawQuery,
) -> Result<Html<String>, Failure> {
    let (mut frame, _) = management.frame(&visitor, "/ui/acl", "hermod acl show".into(), "/api/v1/acl".into()).await?;
    frame.report("save", |_| "The rules are in force on all nodes.".to_owned());
    frame.report("remove", |_| "The cluster's rules were removed.".to_owned());
    let check = Fields::parse(query.unwrap_or_default().as_bytes());
    let decision = match check.get("action") {
        "" => None,
        _ => Some(api.get(&["acl", "check"], &CHECKED.map(|(parameter, field)| (parameter, check.get(field)))).await),
    };
    let listeners = management.ask_here(ask::Setup).await?.listeners.into_iter();
    let listeners = listeners.filter(|listener| listener.has_own_access).map(|listener| listener.name).collect();
    let (acl, file) = (management.ask_here(ask::Acl).await?, management.ask_here(ask::Rules).await);
    let was = json!(acl.rules).to_string();
    Ok(page(&AclPage { frame, acl, was, file, listeners, check, decision }))
}

pub(super) async fn act(api: Api, fields: Fields) -> Result<Next, Problem> {
    let api = api.for_all_tenants();
    if let Some(was) = fields.given("was") {
        let acl: ClusterAcl = api.get(&["acl"], &[]).await?;
        refuse_if_outdated(was, &json!(acl.rules))?;
    }
    let reply = match fields.action() {
        // Browsers end the lines of a text area with CRLF.
        "save" => api.put(&["acl"], json!({ "rules": fields.get("rules").replace("\r\n", "\n") })).await?,
        "remove" => api.delete(&["acl"], &[]).await?,
        _ => return Err(fields.unknown_action()),
    };
    Ok(Next::open("/ui/acl", &[("did", reply.did(fields.action()))]))
}
