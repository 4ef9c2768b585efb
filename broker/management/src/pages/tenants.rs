//! Dashboard page with the list of tenants.

use super::forms::{Api, Fields, Next};
use super::tenant_overview::{QuotaRow, quota_rows};
use super::{Failure, Frame, Visitor, link, show as page};
use crate::model::Tenant;
use crate::words::{count, filters};
use crate::{Management, Problem, ask};
use askama::Template;
use axum::extract::{Query, State};
use axum::response::Html;
use serde::Deserialize;
use serde_json::json;
use std::cmp::Reverse;
use std::sync::Arc;

/// Maximum number of tenants on the page.
const SHOWN_MAX: usize = 200;

#[derive(Template)]
#[template(path = "tenants.html")]
struct TenantsPage {
    frame: Frame,
    says: String,
    search: String,
    /// Tenants with the links to their overviews and their fullest quotas, those with most clients first.
    tenants: Vec<(String, Tenant, Option<QuotaRow>)>,
    more: usize,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct SearchForm {
    search: String,
}

pub(super) async fn show(
    visitor: Visitor,
    State(management): State<Arc<Management>>,
    Query(SearchForm { search }): Query<SearchForm>,
) -> Result<Html<String>, Failure> {
    let (mut frame, _) =
        management.frame(&visitor, "/ui/tenants", "hermod tenants".into(), "/api/v1/tenants".into()).await?;
    frame.report("delete", |name| {
        format!("The tenant {name} was deleted. Its clients can't connect until you create or enable it again.")
    });
    let mut all = management.ask_here(ask::Tenants).await?;
    let (says, part) = (count(all.len() as u64, "tenant"), search.to_lowercase());
    all.retain(|tenant| tenant.name.to_lowercase().contains(&part));
    all.sort_by_key(|tenant| Reverse(tenant.clients));
    let more = all.len().saturating_sub(SHOWN_MAX);
    let row = |tenant: Tenant| {
        let fullest = quota_rows(&tenant, &frame).into_iter().next();
        (link("/ui/overview", &[("tenant", &tenant.name)]), tenant, fullest)
    };
    let tenants = all.into_iter().take(SHOWN_MAX).map(row).collect();
    Ok(page(&TenantsPage { frame, says, search, tenants, more }))
}

pub(super) async fn create(api: Api, fields: Fields) -> Result<Next, Problem> {
    let name = fields.get("name").trim();
    // The API has one request to create and to change a tenant. This list can be outdated, so the change itself refuses
    // a disabled tenant.
    if api.get::<Vec<Tenant>>(&["tenants"], &[]).await?.iter().any(|tenant| tenant.name == name) {
        return Err(Problem::Conflict(format!("the tenant {name:?} already exists")));
    }
    // A tenant without data exists through its settings.
    let mut settings = json!({ "Enabled": ask::ENABLED_AS_NEW });
    for key in ["TotalConnections", "TotalPersistentSessionSpaceBytes"] {
        if let Some(value) = fields.given(key) {
            settings[key] = value.into();
        }
    }
    let reply = api.put(&["tenants"], json!({ "name": name, "settings": settings })).await?;
    Ok(Next::open("/ui/overview", &[("tenant", name), ("did", reply.did("create"))]))
}
