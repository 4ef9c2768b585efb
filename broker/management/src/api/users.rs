//! HTTP routes for the users who may connect over MQTT.

use super::openapi::{DELETE, Done, GET, POST, PUT, Route};
use super::{Management, Role};
use crate::Problem;
use crate::ask;
use crate::model::UserEdit;
use schemars::JsonSchema;
use serde::Deserialize;
use std::sync::Arc;
use telemetry::{Caller, audit};

/// Maximum number of users up to which the token of a tenant can add one. All tenants share the room for users.
const TENANT_USERS: usize = 5000;

pub(super) fn routes() -> [Route; 6] {
    use Role::{Administer, View};
    [
        Route::new(GET, "/users", View, "Lists the users of the cluster, and those in the users file of this node")
            .ask(ask::Users),
        Route::new(GET, "/users/{name}", View, "Shows a user").ask_with(|OneUser { name }| ask::User { name }),
        Route::new(POST, "/users", Administer, "Adds a user to the cluster").take(add),
        Route::new(PUT, "/users", Administer, "Changes the password or the access rules of a user of the cluster")
            .take(change),
        Route::new(POST, "/users/import", Administer, "Adds or replaces up to 1,000 users of the cluster").take(import),
        Route::new(DELETE, "/users/{name}", Administer, "Removes a user from the cluster, and disconnects its clients")
            .act(async |management, caller, OneUser { name }| remove(management, caller, name).await),
    ]
}

/// User to which a request applies.
#[derive(Debug, Deserialize, JsonSchema)]
struct OneUser {
    /// Name of the user.
    name: String,
}

/// Refuses users beyond the number that the token of a tenant may add.
async fn check_room(management: &Management, users: &[UserEdit]) -> Result<(), Problem> {
    if !management.is_confined {
        return Ok(());
    }
    let known = management.ask_here(ask::Users).await?.unwrap_or_default();
    let new = users.iter().filter(|user| known.binary_search(&user.name).is_err()).count();
    if new > 0 && known.len() + new > TENANT_USERS {
        let why = format!("more than {TENANT_USERS} users of a tenant need a token for the whole cluster");
        return Err(Problem::Conflict(why));
    }
    Ok(())
}

pub(crate) async fn add(management: Arc<Management>, caller: Caller, user: UserEdit) -> Result<Done, Problem> {
    let name = user.name.clone();
    check_room(&management, std::slice::from_ref(&user)).await?;
    management.ask_here(ask::AddUser(user)).await?;
    audit!(management.gate, &caller, {}, "added the user {name:?}");
    Ok(Done { count: 1 })
}

pub(crate) async fn change(management: Arc<Management>, caller: Caller, user: UserEdit) -> Result<Done, Problem> {
    let what = match (user.password.is_some() || user.password_hash.is_some(), user.acl.is_some()) {
        (true, true) => "the password and the access rules",
        (true, false) => "the password",
        (false, true) => "the access rules",
        (false, false) => {
            return Err(Problem::Wrong("the request has neither a new password nor new rules".to_owned()));
        }
    };
    let name = user.name.clone();
    management.ask_here(ask::ChangeUser(user)).await?;
    audit!(management.gate, &caller, {}, "changed {what} of the user {name:?}");
    Ok(Done { count: 1 })
}

async fn import(management: Arc<Management>, caller: Caller, users: Vec<UserEdit>) -> Result<Done, Problem> {
    let count = users.len();
    check_room(&management, &users).await?;
    management.ask_here(ask::ImportUsers(users)).await?;
    audit!(management.gate, &caller, { count, }, "imported {count} users");
    Ok(Done { count })
}

pub(crate) async fn remove(management: Arc<Management>, caller: Caller, name: String) -> Result<Done, Problem> {
    management.ask_here(ask::RemoveUser { name: name.clone() }).await?;
    audit!(management.gate, &caller, {}, "removed the user {name:?}");
    Ok(Done { count: 1 })
}
