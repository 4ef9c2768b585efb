//! HTTP routes that list, change and delete tenants.

use super::openapi::{DELETE, GET, PUT, Route};
use super::{Management, Role};
use crate::access::in_tenant;
use crate::cluster::ask_all;
use crate::model::{Changed, DeletedTenant, Tenant};
use crate::{Problem, ask};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::sync::Arc;
use telemetry::{Caller, audit};

pub(super) fn routes() -> [Route; 4] {
    use Role::{Administer, View};
    [
        Route::new(GET, "/tenants", View, "Lists the tenants with their usage, quotas and settings").ask(ask::Tenants),
        Route::new(GET, "/tenants/{name}", View, "Shows a tenant").act(show).in_tenant(),
        Route::new(PUT, "/tenants", Administer, "Changes settings and quotas of a tenant on all nodes")
            .take(change)
            .commits(),
        Route::new(DELETE, "/tenants/{name}", Administer, "Disables a tenant, and deletes all its data")
            .act(delete)
            .commits(),
    ]
}

/// Tenant to which a request applies.
#[derive(Debug, Deserialize, JsonSchema)]
struct OneTenant {
    /// Name of the tenant.
    name: String,
}

/// Step of a tenant's deletion.
#[derive(Debug, Deserialize, JsonSchema)]
struct ToDelete {
    /// Name of the tenant.
    name: String,
    /// Only continues a deletion that has begun. The request fails if the tenant has been enabled since.
    #[serde(default, rename = "continue")]
    continues: bool,
}

/// Change of a tenant's settings.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct TenantChange {
    /// Name of the tenant.
    name: String,
    /// New values by the name of their setting, such as `{"TotalConnections": 5000}`. The value null restores the
    /// configured value. Other settings stay as they are.
    settings: BTreeMap<String, Value>,
}

async fn show(management: Arc<Management>, caller: Caller, OneTenant { name }: OneTenant) -> Result<Tenant, Problem> {
    // Refuses the token of another tenant.
    in_tenant(caller, &management, Some(name.clone()))?;
    management.of_cluster().ask_here(ask::Tenant { name }).await
}

async fn change(management: Arc<Management>, caller: Caller, change: TenantChange) -> Result<Changed<Tenant>, Problem> {
    let TenantChange { name, settings } = change;
    let text = |(key, value): (String, Value)| match value {
        Value::Null => Ok((key, None)),
        Value::String(text) => Ok((key, Some(text))),
        Value::Bool(_) | Value::Number(_) => Ok((key, Some(value.to_string()))),
        Value::Array(_) | Value::Object(_) => Err(Problem::Wrong(format!("{key}: must be a single value"))),
    };
    let changes = settings.into_iter().map(text).collect::<Result<BTreeMap<_, _>, _>>()?;
    let tenant = management.commit(&caller, ask::ChangeTenant { name: name.clone(), changes: changes.clone() }).await?;
    let each =
        changes.iter().map(|(key, value)| value.as_ref().map_or(format!("unset {key}"), |it| format!("{key}={it}")));
    let changed = each.collect::<Vec<_>>().join(", ");
    audit!(management.gate, &caller, {}, "changed settings of the tenant {name:?}: {changed:?}");
    Ok(tenant)
}

async fn delete(
    management: Arc<Management>,
    caller: Caller,
    ToDelete { name, continues }: ToDelete,
) -> Result<Changed<DeletedTenant>, Problem> {
    if !continues {
        let disabled = management.commit(&caller, ask::DisableTenant { name: name.clone() }).await?;
        audit!(management.gate, &caller, {}, "began to delete the tenant {name:?}");
        // A pending deletion may be discarded, and the next steps can't tell it from an earlier one.
        if let Some(pending) = disabled.warning {
            let done = "the tenant is disabled and its API tokens are revoked";
            return Err(Problem::Unavailable(format!("{done}, but no data was deleted, because {pending}")));
        }
    }
    // If a node does not answer, its sessions are left, and the next question finds that out.
    let ended = ask_all(&*management.cluster, &ask::EndSessionsOfTenant { name: name.clone() }).await;
    let sessions = ended.all.iter().map(|(_, sessions)| sessions).sum();
    let Changed { answer, warning, .. } = management.commit(&caller, ask::DeleteTenant { name: name.clone() }).await?;
    let deleted = DeletedTenant { sessions, ..answer };
    let part = if deleted.is_unfinished { "a part of " } else { "" };
    audit!(management.gate, &caller, { sessions, }, "deleted {part}the tenant {name:?}");
    Ok(Changed::new(deleted, warning))
}
