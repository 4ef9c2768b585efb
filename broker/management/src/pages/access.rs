//! Dashboard pages with the bans of clients, users and addresses, and with the tokens for the HTTP interface.

use super::forms::{Api, Fields, Next};
use super::{Failure, Frame, InTenant, link, show as page};
use crate::Problem;
use crate::model::{BanKind, Banned, Changed, ListedBan, NewToken, Token};
use crate::words::{count, filters, list};
use askama::Template;
use axum::extract::Query;
use axum::http::Method;
use axum::response::Html;
use base_types::units;
use serde::Deserialize;
use serde_json::json;

/// Returns the duration of a ban or token in milliseconds. The field `for` is empty if it never ends.
pub(super) fn duration_millis(fields: &Fields) -> Result<Option<u64>, Problem> {
    let Some(text) = fields.given("for") else { return Ok(None) };
    let seconds =
        units::seconds(text).map_err(|error| Problem::Wrong(format!("{text:?} is not a duration: {error}")))?;
    Ok(Some(seconds.saturating_mul(1000)))
}

/// Returns the value of the query parameter `did` after `action` has added a ban.
pub(super) fn did_ban(added: &Changed<Banned>, action: &'static str) -> &'static str {
    match &added.answer.replaced {
        _ if added.warning.is_some() => super::PENDING,
        Some(old) if old.outlasts(added.answer.until_millis) => "shorten",
        _ => action,
    }
}

/// Returns the notice about a ban that has replaced a longer one.
pub(super) fn shortened(value: &str) -> String {
    format!("{value} was already banned for longer. The ban now ends earlier.")
}

#[derive(Template)]
#[template(path = "bans.html")]
struct BansPage {
    frame: Frame,
    says: String,
    bans: Vec<ListedBan>,
}

/// Query parameter with the kind of a new ban that has hit nobody.
#[derive(Deserialize)]
pub(super) struct Missed {
    missed: Option<BanKind>,
}

pub(super) async fn bans(
    InTenant(visitor, management): InTenant,
    Query(Missed { missed }): Query<Missed>,
) -> Result<Html<String>, Failure> {
    let bans = management.bans(true).await?;
    let has_tenants = bans.iter().any(|ban| ban.tenant.is_some());
    let program = link("/api/v1/bans", &[("allTenants", if has_tenants { "true" } else { "" })]);
    let (mut frame, _) = management.frame(&visitor, "/ui/bans", "hermod ban list".into(), program).await?;
    frame.report("add", |value| format!("{value} is banned."));
    frame.report("shorten", shortened);
    frame.report("remove", |value| format!("{value} is no longer banned."));
    if let Some(kind) = missed {
        let tenants = management.hits(kind, &frame.did.1).await.other_tenants;
        let there = match tenants.len() {
            0 => String::new(),
            1 => format!(" It exists in the tenant {}.", list(&tenants)),
            _ => format!(" It exists in the tenants {}.", list(&tenants)),
        };
        frame.report("add", |value| format!("{value} is banned, but the ban matches no connected client.{there}"));
    }
    let says = match bans.len() {
        0 => "There are no bans.".to_owned(),
        1 => "1 ban is active.".to_owned(),
        more => format!("{} are active.", count(more as u64, "ban")),
    };
    Ok(page(&BansPage { frame, says, bans }))
}

pub(super) async fn change_bans(api: Api, fields: Fields) -> Result<Next, Problem> {
    let (kind, value) = (fields.get("kind"), fields.get("value"));
    match fields.action() {
        "add" => {
            let (value, why) = (value.trim(), fields.get("why"));
            let ban = json!({ "kind": kind, "value": value, "durationMillis": duration_millis(&fields)?, "why": why });
            let added: Changed<Banned> = api.send(Method::POST, &["bans"], &[], Some(ban)).await?;
            let did = did_ban(&added, "add");
            let missed = if added.answer.clients == Some(0) { kind } else { "" };
            Ok(Next::open("/ui/bans", &[("did", did), ("value", value), ("missed", missed)]))
        }
        "remove" => {
            // The list of all tenants names the tenant in a field, so that the next page is that list again.
            let mut ban = vec![("kind", kind), ("value", value)];
            ban.extend(fields.given("of").map(|tenant| ("tenant", tenant)));
            let reply = api.delete(&["bans"], &ban).await?;
            // The page of a client has this form too.
            Ok(match fields.get("client") {
                "" => Next::open("/ui/bans", &[("did", reply.did("remove")), ("value", value)]),
                client => Next::open("/ui/client", &[("id", client), ("did", reply.did("unban"))]),
            })
        }
        _ => Err(fields.unknown_action()),
    }
}

#[derive(Template)]
#[template(path = "tokens.html")]
struct TokensPage {
    frame: Frame,
    says: String,
    tokens: Vec<Token>,
}

pub(super) async fn tokens(InTenant(visitor, management): InTenant, api: Api) -> Result<Html<String>, Failure> {
    // Only the role `administer` may list tokens, which the API checks.
    let tokens: Vec<Token> = api.get(&["tokens"], &[]).await?;
    let (mut frame, _) =
        management.frame(&visitor, "/ui/tokens", "hermod token list".into(), "/api/v1/tokens".into()).await?;
    frame.report("remove", |name| format!("The token {name} was removed."));
    let says = match tokens.len() {
        0 => "There are no tokens.".to_owned(),
        1 => "1 token is valid.".to_owned(),
        more => format!("{} are valid.", count(more as u64, "token")),
    };
    Ok(page(&TokensPage { frame, says, tokens }))
}

pub(super) async fn change_tokens(api: Api, fields: Fields) -> Result<Next, Problem> {
    let name = fields.get("name");
    match fields.action() {
        // The login would end before the page could show the new secret.
        "add" if api.uses_token(name.trim()) => Err(Problem::Conflict(format!(
            "you are logged in with the token {:?}, so replacing it would lock you out; create a token with another \
             name, log in with it, and then replace or remove this one",
            name.trim()
        ))),
        "add" => {
            let duration = duration_millis(&fields)?;
            let token = json!({ "name": name.trim(), "role": fields.get("role"), "durationMillis": duration });
            let made: Changed<NewToken> = api.send(Method::POST, &["tokens"], &[], Some(token)).await?;
            Ok(Next::Reveal { secret: made.answer.token, is_pending: made.warning.is_some() })
        }
        "remove" => {
            let reply = api.delete(&["tokens", name], &[]).await?;
            Ok(Next::open("/ui/tokens", &[("did", reply.did("remove")), ("value", name)]))
        }
        _ => Err(fields.unknown_action()),
    }
}
