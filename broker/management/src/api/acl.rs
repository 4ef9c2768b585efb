//! HTTP routes for the ACL rules of the cluster. The rules cover all tenants, so their tokens can't use these routes.

use super::openapi::{DELETE, Done, GET, NoQuery, PUT, Route};
use super::{Management, Role};
use crate::Problem;
use crate::ask;
use crate::model::Changed;
use schemars::JsonSchema;
use serde::Deserialize;
use std::sync::Arc;
use telemetry::{Caller, audit};

pub(super) fn routes() -> [Route; 4] {
    use Role::{Administer, View};
    [
        Route::new(GET, "/acl", View, "Shows the ACL rules of the cluster").ask(ask::Acl),
        Route::new(PUT, "/acl", Administer, "Replaces the ACL rules of the cluster")
            .take(set)
            .commits()
            .for_all_tenants(),
        Route::new(DELETE, "/acl", Administer, "Removes the ACL rules of the cluster")
            .act(clear)
            .commits()
            .for_all_tenants(),
        Route::new(GET, "/acl/check", View, "Checks whether a client may publish or subscribe, and names the rule")
            .ask_with(ask::CheckAcl),
    ]
}

/// New ACL rules of the cluster.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct NewAcl {
    /// Rules in the YAML syntax of `aclFile`, up to 64 KiB.
    rules: String,
}

async fn set(management: Arc<Management>, caller: Caller, acl: NewAcl) -> Result<Changed<Done>, Problem> {
    let changed = management.commit(&caller, ask::SetAcl(acl.rules)).await?;
    audit!(management.gate, &caller, {}, "replaced the ACL rules of the cluster");
    Ok(Done::one(changed))
}

async fn clear(management: Arc<Management>, caller: Caller, _: NoQuery) -> Result<Changed<Done>, Problem> {
    let changed = management.commit(&caller, ask::ClearAcl).await?;
    audit!(management.gate, &caller, {}, "removed the ACL rules of the cluster");
    Ok(Done::one(changed))
}
