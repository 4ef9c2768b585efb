//! Dashboard page with the list of tenants.

use super::{Failure, Frame, Visitor, link, show as page};
use crate::findings::Grade;
use crate::model::Tenant;
use crate::words::{count, grouped, size};
use crate::{Management, ask};
use askama::Template;
use axum::extract::State;
use axum::response::Html;
use std::cmp::Reverse;
use std::sync::Arc;

/// Maximum number of tenants on the page.
const SHOWN_MAX: usize = 200;

#[derive(Template)]
#[template(path = "tenants.html")]
struct TenantsPage {
    frame: Frame,
    says: String,
    /// Tenants with the links to their overviews, those with most clients first.
    tenants: Vec<(String, Tenant)>,
    more: usize,
}

pub(super) async fn show(visitor: Visitor, State(management): State<Arc<Management>>) -> Result<Html<String>, Failure> {
    let (frame, _) =
        management.frame(&visitor, "/ui/tenants", "hermod tenants".into(), "/api/v1/tenants".into()).await?;
    let mut all = management.ask_here(ask::Tenants).await?;
    all.sort_by_key(|tenant| Reverse(tenant.clients));
    let (says, more) = (count(all.len() as u64, "tenant"), all.len().saturating_sub(SHOWN_MAX));
    let with_link = |tenant: Tenant| (link("/ui/overview", &[("tenant", &tenant.name)]), tenant);
    Ok(page(&TenantsPage { frame, says, tenants: all.into_iter().take(SHOWN_MAX).map(with_link).collect(), more }))
}
