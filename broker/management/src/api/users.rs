//! HTTP routes for the users who may connect over MQTT.

use super::openapi::{DELETE, Done, GET, POST, PUT, Route};
use super::{Management, Role};
use crate::Problem;
use crate::ask;
use crate::model::{Changed, UserEdit};
use schemars::JsonSchema;
use serde::Deserialize;
use std::sync::Arc;
use telemetry::{Caller, audit};

/// Maximum number of names on one page.
const PAGE_MAX: usize = 10_000;

pub(super) fn routes() -> [Route; 6] {
    use Role::{Administer, View};
    [
        Route::new(GET, "/users", View, "Lists the users of the cluster, and those in the users file of this node")
            .read(list),
        Route::new(GET, "/users/{name}", View, "Shows a user").ask_with(|OneUser { name }| ask::User { name }),
        Route::new(POST, "/users", Administer, "Adds a user to the cluster").take(add).commits(),
        Route::new(PUT, "/users", Administer, "Changes the password or the access rules of a user of the cluster")
            .take(change)
            .commits(),
        Route::new(POST, "/users/import", Administer, "Adds or replaces up to 1,000 users of the cluster")
            .take(import)
            .commits(),
        Route::new(DELETE, "/users/{name}", Administer, "Removes a user from the cluster, and disconnects its clients")
            .act(async |management, caller, OneUser { name }| remove(management, caller, name).await)
            .commits(),
    ]
}

/// User to which a request applies.
#[derive(Debug, Deserialize, JsonSchema)]
struct OneUser {
    /// Name of the user.
    name: String,
}

/// Part of the sorted list of users.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Page {
    /// Name after which the list begins: the last one of the previous page.
    after: Option<String>,
    /// Maximum number of names. If missing, the response has all of them.
    #[schemars(range(min = 1, max = 10_000))]
    limit: Option<usize>,
}

async fn list(management: Arc<Management>, Page { after, limit }: Page) -> Result<Option<Vec<String>>, Problem> {
    if limit.is_some_and(|limit| !(1..=PAGE_MAX).contains(&limit)) {
        return Err(Problem::Wrong(format!("limit: must be from 1 to {PAGE_MAX}")));
    }
    management.ask_here(ask::Users { after, search: String::new(), limit: limit.unwrap_or(usize::MAX) }).await
}

async fn add(management: Arc<Management>, caller: Caller, user: UserEdit) -> Result<Changed<Done>, Problem> {
    let name = user.name.clone();
    let changed = management.commit(&caller, ask::AddUser(user)).await?;
    audit!(management.gate, &caller, {}, "added the user {name:?}");
    Ok(Done::one(changed))
}

async fn change(management: Arc<Management>, caller: Caller, user: UserEdit) -> Result<Changed<Done>, Problem> {
    let what = match (user.password.is_some() || user.password_hash.is_some(), user.acl.is_some()) {
        (true, true) => "the password and the access rules",
        (true, false) => "the password",
        (false, true) => "the access rules",
        (false, false) => {
            return Err(Problem::Wrong("the request has neither a new password nor new rules".to_owned()));
        }
    };
    let name = user.name.clone();
    let changed = management.commit(&caller, ask::ChangeUser(user)).await?;
    audit!(management.gate, &caller, {}, "changed {what} of the user {name:?}");
    Ok(Done::one(changed))
}

async fn import(management: Arc<Management>, caller: Caller, users: Vec<UserEdit>) -> Result<Changed<Done>, Problem> {
    let count = users.len();
    let changed = management.commit(&caller, ask::ImportUsers(users)).await?;
    audit!(management.gate, &caller, { count, }, "imported {}", crate::words::count(count as u64, "user"));
    Ok(changed.with(Done { count }))
}

async fn remove(management: Arc<Management>, caller: Caller, name: String) -> Result<Changed<Done>, Problem> {
    let changed = management.commit(&caller, ask::RemoveUser { name: name.clone() }).await?;
    audit!(management.gate, &caller, {}, "removed the user {name:?}");
    Ok(Done::one(changed))
}
