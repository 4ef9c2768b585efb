//! Dashboard pages with the users who may connect over MQTT, and with the password and the rules of one user.

use super::forms::{Api, Fields, Next, refuse_if_outdated};
use super::{Failure, Frame, InTenant, address, show as page};
use crate::model::User;
use crate::words::{DEFAULT_TENANT, count, filters, shell};
use crate::{Problem, ask};
use askama::Template;
use axum::extract::Query;
use axum::response::Html;
use serde::Deserialize;
use serde_json::{Value, json};

/// Maximum number of users on the page.
const SHOWN: usize = 200;

/// A user's own rules, as the fields of the form have them.
#[derive(Debug, Default, PartialEq)]
struct Rules {
    /// `acl` without own rules, `topics` for allowed topics, or `json` for all other rules.
    kind: &'static str,
    /// Topic filters, one on each line.
    publish: String,
    subscribe: String,
    json: String,
}

impl Rules {
    fn of(acl: Option<&Value>) -> Self {
        let Some(acl) = acl else { return Self { kind: "acl", ..Self::default() } };
        // A topic that a text area would change stays in JSON.
        let line = |topic: &Value| {
            topic.as_str().filter(|it| it.trim() == *it && !it.contains(['\r', '\n'])).map(str::to_owned)
        };
        let lines = |key: &str| -> Option<String> {
            let lists = [key, "all"].into_iter().filter_map(|key| acl.get(key)).map(Value::as_array);
            let topics = lists.collect::<Option<Vec<_>>>()?.into_iter().flatten().map(line);
            Some(topics.collect::<Option<Vec<_>>>()?.join("\n"))
        };
        match (acl.is_object(), lines("pub"), lines("sub")) {
            (true, Some(publish), Some(subscribe)) => Self { kind: "topics", publish, subscribe, json: String::new() },
            _ => Self { kind: "json", json: format!("{acl:#}"), ..Self::default() },
        }
    }

    /// Returns the allowed topics, with a label for each action.
    fn topics(&self) -> [(&'static str, Vec<&str>); 2] {
        [("May publish to", self.publish.lines().collect()), ("May subscribe to", self.subscribe.lines().collect())]
    }

    /// Returns the value of `acl` for the API.
    fn typed(fields: &Fields) -> Result<Value, Problem> {
        match fields.get("rules") {
            "acl" => Ok(json!([])),
            "topics" => Ok(json!({ "pub": fields.lines("publish"), "sub": fields.lines("subscribe") })),
            "json" => match serde_json::from_str(fields.get("json")) {
                Ok(rules @ (Value::Array(_) | Value::Object(_))) => Ok(rules),
                Ok(_) => Err(Problem::Wrong("the rules must be a JSON list or object".to_owned())),
                Err(error) => Err(Problem::Wrong(format!("the rules are not valid JSON: {error}"))),
            },
            _ => Err(Problem::Wrong("choose which rules apply to the user".to_owned())),
        }
    }
}

#[derive(Template)]
#[template(path = "users.html")]
struct UsersPage {
    frame: Frame,
    says: String,
    /// Whether the node checks usernames.
    is_in_use: bool,
    search: String,
    /// The first users that match the search.
    users: Vec<(User, Rules)>,
    /// Last name on this page, if another page follows.
    next: Option<String>,
    new_rules: Rules,
}

/// Query parameters with a part of a user name, and the last name of the previous page.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct SearchForm {
    search: String,
    after: Option<String>,
}

pub(super) async fn list(
    InTenant(visitor, management): InTenant,
    Query(SearchForm { search, after }): Query<SearchForm>,
) -> Result<Html<String>, Failure> {
    let (mut frame, _) =
        management.frame(&visitor, "/ui/users", "hermod user list".into(), "/api/v1/users".into()).await?;
    let is_default = management.tenant().is_none_or(|tenant| tenant == DEFAULT_TENANT);
    frame.report("add", |name| match name.split_once('/').filter(|_| is_default) {
        Some((tenant, user)) => format!(
            "The user {name} was added to the default tenant, because a slash does not select a tenant. If the user \
             belongs in the tenant {tenant}, remove it, and add {user} there."
        ),
        None => format!("The user {name} was added."),
    });
    frame.report("remove", |name| format!("The user {name} was removed."));
    let names = management.ask_here(ask::Users { after, search: search.clone(), limit: SHOWN + 1 }).await?;
    let says = match names {
        None => "No users are configured.".to_owned(),
        Some(_) => format!("{} can log in.", count(management.ask_here(ask::UserCount).await?, "user")),
    };
    let (is_in_use, mut names) = (names.is_some(), names.unwrap_or_default());
    let next = (names.len() > SHOWN).then(|| names[SHOWN - 1].clone());
    names.truncate(SHOWN);
    let with_rules = |user: User| (user.clone(), Rules::of(user.acl.as_ref()));
    let users = management.ask_here(ask::SomeUsers { names }).await?.into_iter().map(with_rules).collect();
    Ok(page(&UsersPage { frame, says, is_in_use, search, users, next, new_rules: Rules::of(None) }))
}

#[derive(Template)]
#[template(path = "user.html")]
struct UserPage {
    frame: Frame,
    user: User,
    rules: Rules,
    /// See [`refuse_if_outdated`].
    was: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Named {
    name: String,
}

pub(super) async fn show(
    InTenant(visitor, management): InTenant,
    Query(Named { name }): Query<Named>,
) -> Result<Html<String>, Failure> {
    let terminal = format!("hermod user rules {}", shell(&name));
    let (mut frame, _) = management.frame(&visitor, "/ui/users", terminal, address(&["users", &name])).await?;
    frame.report("password", |_| "The password was changed.".to_owned());
    frame.report("rules", |_| "The rules were saved. They also apply to connected clients.".to_owned());
    let user = management.ask_here(ask::User { name }).await?;
    Ok(page(&UserPage { frame, rules: Rules::of(user.acl.as_ref()), was: json!(user.acl).to_string(), user }))
}

pub(super) async fn act(api: Api, fields: Fields) -> Result<Next, Problem> {
    let (action, name, password) = (fields.action(), fields.get("name"), fields.get("password"));
    if let Some(was) = fields.given("was") {
        let user: User = api.get(&["users", name], &[]).await?;
        refuse_if_outdated(was, &json!(user.acl))?;
    }
    let (name, reply) = match action {
        "add" => {
            let user = json!({ "name": name.trim(), "password": password, "acl": Rules::typed(&fields)? });
            (name.trim(), api.post(&["users"], user).await?)
        }
        "password" => (name, api.put(&["users"], json!({ "name": name, "password": password })).await?),
        "rules" => (name, api.put(&["users"], json!({ "name": name, "acl": Rules::typed(&fields)? })).await?),
        "remove" => (name, api.delete(&["users", name], &[]).await?),
        _ => return Err(fields.unknown_action()),
    };
    Ok(match action {
        "add" | "remove" => Next::open("/ui/users", &[("did", reply.did(action)), ("value", name)]),
        _ => Next::open("/ui/user", &[("name", name), ("did", reply.did(action))]),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn saved_unchanged(acl: &Value) -> Value {
        let Rules { kind, publish, subscribe, json } = Rules::of(Some(acl));
        let fields = [("rules", kind), ("publish", &publish), ("subscribe", &subscribe), ("json", &json)];
        // A browser turns a carriage return in a text area into a line break.
        let fields = fields.map(|(name, text)| (name, text.replace('\r', "\n")));
        let body = form_urlencoded::Serializer::new(String::new()).extend_pairs(fields).finish();
        Rules::typed(&Fields::parse(body.replace("%0A", "%0D%0A").as_bytes())).unwrap()
    }

    #[test]
    fn saving_an_unchanged_form_keeps_the_permissions() {
        for acl in [
            json!({ "pub": ["a/#", "b"], "sub": [] }),
            json!({ "pub": [], "sub": [] }),
            json!({ "pub": ["ends with a space "] }),
            json!({ "pub": "single" }),
            json!({ "pub": ["a\rb"] }),
            json!([{ "permission": "deny", "action": "publish", "topic": "a" }]),
        ] {
            assert_eq!(saved_unchanged(&acl), acl);
        }
        assert_eq!(saved_unchanged(&json!({ "pub": ["a"], "all": ["b"] })), json!({ "pub": ["a", "b"], "sub": ["b"] }));
    }
}
