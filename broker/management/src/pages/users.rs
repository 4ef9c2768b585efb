//! Dashboard page with the users who may connect over MQTT.

use super::access::{Did, PENDING, PENDING_NOTICE};
use super::{Administrator, Failure, Frame, InTenant, Visitor, link, show as page};

use crate::api::{add_user, change_user, remove_user};
use crate::ask;
use crate::findings::Grade;
use crate::model::{ClusterAcl, Hidden, UserEdit};
use crate::words::count;
use askama::Template;
use axum::extract::{Form, Query};
use axum::response::{Html, Redirect};
use serde::Deserialize;
use std::sync::Arc;

/// Maximum number of users on the page.
const SHOWN: usize = 200;

#[derive(Template)]
#[template(path = "users.html")]
struct UsersPage {
    frame: Frame,
    says: String,
    search: String,
    /// Names of the first users that match the search.
    users: Vec<String>,
    /// Has no rules for the token of a tenant, because they cover all tenants.
    acl: ClusterAcl,
    /// Last name on this page, if another page follows.
    next: Option<String>,
}

/// Query parameters with a part of a user name, and the last name of the previous page.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct SearchForm {
    search: String,
    after: Option<String>,
}

pub(super) async fn show(
    InTenant(visitor, management): InTenant<Visitor>,
    Query(SearchForm { search, after }): Query<SearchForm>,
    Query(Did { did, value }): Query<Did>,
) -> Result<Html<String>, Failure> {
    let (mut frame, _) =
        management.frame(&visitor, "/ui/users", "hermod user list".into(), "/api/v1/users".into()).await?;
    frame.done = match did.as_str() {
        "save" => Some(format!("The user {value} was saved.")),
        "remove" => Some(format!("The user {value} was removed.")),
        PENDING => Some(PENDING_NOTICE.to_owned()),
        _ => None,
    };
    let names = management.ask_here(ask::Users { after, search: search.clone(), limit: SHOWN + 1 }).await?;
    let says = match names {
        None => "No users are configured.".to_owned(),
        Some(_) => format!("{} can log in.", count(management.ask_here(ask::UserCount).await?, "user")),
    };
    let mut users = names.unwrap_or_default();
    let next = (users.len() > SHOWN).then(|| users[SHOWN - 1].clone());
    users.truncate(SHOWN);
    let acl = match management.is_confined {
        true => ClusterAcl::default(),
        false => management.of_cluster().ask_here(ask::Acl).await?,
    };
    Ok(page(&UsersPage { frame, says, search, users, next, acl }))
}

/// Fields of the forms that save and remove users.
#[derive(Deserialize)]
pub(super) struct ChangedUser {
    r#do: String,
    name: String,
    #[serde(default)]
    password: String,
}

/// Adds a user, sets a new password or removes the user.
pub(super) async fn change(
    InTenant(Administrator(caller), management): InTenant<Administrator>,
    Form(ChangedUser { r#do: what, name, password }): Form<ChangedUser>,
) -> Result<Redirect, Failure> {
    let changed = if what == "remove" {
        remove_user(Arc::clone(&management), caller, name.clone()).await?
    } else {
        let is_known = management.ask_here(ask::User { name: name.clone() }).await.is_ok();
        let (password, is_random, password_hash, acl) = (Some(Hidden(password)), false, None, None);
        let user = UserEdit { name: name.clone(), password, is_random, password_hash, acl };
        match is_known {
            true => change_user(management, caller, user).await?,
            false => add_user(management, caller, user).await?,
        }
    };
    Ok(Redirect::to(&link("/ui/users", &[("did", changed.did(&what)), ("value", &name)])))
}
