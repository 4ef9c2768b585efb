//! Dashboard pages with the bans of clients, users and addresses, and with the tokens for the HTTP interface.

use super::{Actor, Administrator, Failure, Frame, InTenant, Visitor, link, show as page};
use crate::ask;
use crate::findings::Grade;
use crate::model::{Ban, BanKind, Changed, ListedBan, NewToken, Token};
use crate::words::{count, filters, list, now_millis};
use crate::{Management, Problem};
use askama::Template;
use axum::extract::{Form, Query};
use axum::http::{HeaderValue, header};
use axum::response::{Html, IntoResponse, Redirect, Response};
use serde::Deserialize;

/// Choices for the duration of a ban or a token: hours and name.
pub(super) const DURATIONS: [(&str, &str); 4] =
    [("1", "1 hour"), ("24", "1 day"), ("168", "1 week"), ("", "Until removed")];

/// Returns the end of a ban or token in milliseconds since 1970. `hours` is empty if it never ends.
pub(super) fn ban_time(hours: &str) -> Result<Option<u64>, Problem> {
    if hours.is_empty() {
        return Ok(None);
    }
    let hours: u64 = hours.parse().map_err(|_| Problem::Wrong(format!("{hours:?} is not a number of hours")))?;
    Ok(Some(now_millis().saturating_add(hours.saturating_mul(3_600_000))))
}

/// Fields of the form that adds or removes a ban.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct BanForm {
    pub(super) kind: String,
    pub(super) value: String,
    /// Duration in hours; empty for a ban without an end.
    pub(super) hours: String,
    pub(super) why: String,
}

impl BanForm {
    fn kind(&self) -> Result<BanKind, Problem> {
        let kind = [BanKind::Client, BanKind::User, BanKind::Address].into_iter().find(|kind| kind.name() == self.kind);
        kind.ok_or_else(|| Problem::Wrong(format!("a ban names a client, a user or an address, not {:?}", self.kind)))
    }
}

#[derive(Template)]
#[template(path = "bans.html")]
struct BansPage {
    frame: Frame,
    says: String,
    bans: Vec<ListedBan>,
}

/// Previous action of the operator, whose result the page shows.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Did {
    pub(super) did: String,
    pub(super) value: String,
}

/// Value of [`Did::did`] after a change that is not committed.
pub(super) const PENDING: &str = "pending";
pub(super) const PENDING_NOTICE: &str = "The change is not committed, because this node has no quorum. It is in force \
    here, and is committed when the quorum returns. If this node is lost first, repeat the change.";

impl<T> Changed<T> {
    /// Returns the value of [`Did::did`] for this change.
    pub(super) fn did<'a>(&self, action: &'a str) -> &'a str {
        if self.warning.is_some() { PENDING } else { action }
    }
}

/// Query parameter with the kind of a new ban that has hit nobody.
#[derive(Deserialize)]
pub(super) struct Missed {
    missed: Option<BanKind>,
}

pub(super) async fn bans(
    InTenant(visitor, management): InTenant<Visitor>,
    Query(Did { did, value }): Query<Did>,
    Query(Missed { missed }): Query<Missed>,
) -> Result<Html<String>, Failure> {
    let bans = management.bans(true).await?;
    let has_tenants = bans.iter().any(|ban| ban.tenant.is_some());
    let program = link("/api/v1/bans", &[("allTenants", if has_tenants { "true" } else { "" })]);
    let (mut frame, _) = management.frame(&visitor, "/ui/bans", "hermod ban list".into(), program).await?;
    frame.done = match did.as_str() {
        "add" => Some(match missed {
            None => format!("{value} is banned."),
            Some(kind) => {
                let tenants = management.hits(kind, &value).await.other_tenants;
                let there = match tenants.len() {
                    0 => String::new(),
                    1 => format!(" It exists in the tenant {}.", list(&tenants)),
                    _ => format!(" It exists in the tenants {}.", list(&tenants)),
                };
                format!("{value} is banned, but the ban matches no connected client.{there}")
            }
        }),
        "remove" => Some(format!("{value} is no longer banned.")),
        PENDING => Some(PENDING_NOTICE.to_owned()),
        _ => None,
    };

    let says = match bans.len() {
        0 => "There are no bans.".to_owned(),
        1 => "1 ban is active.".to_owned(),
        more => format!("{} are active.", count(more as u64, "ban")),
    };
    Ok(page(&BansPage { frame, says, bans }))
}

#[derive(Deserialize)]
pub(super) struct ChangedBan {
    r#do: String,
    #[serde(flatten)]
    ban: BanForm,
    /// Client whose page contains the form; empty on the page with all bans.
    #[serde(default)]
    client: String,
}

pub(super) async fn change_bans(
    InTenant(Actor(caller), management): InTenant<Actor>,
    Form(ChangedBan { r#do: what, ban: form, client }): Form<ChangedBan>,
) -> Result<Redirect, Failure> {
    let (kind, value) = (form.kind()?, form.value.trim().to_owned());
    let mut missed = "";
    let did = if what == "remove" {
        let removed = management.remove_ban(&caller, kind, &value).await?;
        if !client.is_empty() {
            return Ok(Redirect::to(&link("/ui/client", &[("id", &client), ("did", removed.did("unban"))])));
        }
        removed.did(&what)
    } else {
        let until_millis = ban_time(&form.hours)?;
        let ban = Ban { kind, value: value.clone(), until_millis, why: form.why, by: String::new() };
        let added = management.ban(&caller, ban).await?;
        if added.answer.clients == Some(0) {
            missed = kind.name();
        }
        added.did(&what)
    };
    Ok(Redirect::to(&link("/ui/bans", &[("did", did), ("value", &value), ("missed", missed)])))
}

#[derive(Template)]
#[template(path = "tokens.html")]
struct TokensPage {
    frame: Frame,
    says: String,
    tokens: Vec<Token>,
    /// Name and secret of the token that was just created.
    made: Option<(String, String)>,
}

pub(super) async fn tokens(
    InTenant(visitor, _): InTenant<Visitor>,
    InTenant(Administrator(_), management): InTenant<Administrator>,
    Query(Did { did, value }): Query<Did>,
) -> Result<Html<String>, Failure> {
    let mut shown = management.tokens_page(&visitor).await?;
    shown.frame.done = match did.as_str() {
        "remove" => Some(format!("The token {value} was removed.")),
        PENDING => Some(PENDING_NOTICE.to_owned()),
        _ => None,
    };
    Ok(page(&shown))
}

/// Fields of the forms that create and remove tokens.
#[derive(Deserialize)]
pub(super) struct ChangedToken {
    r#do: String,
    name: String,
    #[serde(default)]
    role: String,
    #[serde(default)]
    hours: String,
}

/// Creates or removes a token. The page shows the secret of a new token once, so the browser must not store it.
pub(super) async fn change_tokens(
    InTenant(visitor, _): InTenant<Visitor>,
    InTenant(Administrator(caller), management): InTenant<Administrator>,
    Form(ChangedToken { r#do: what, name, role, hours }): Form<ChangedToken>,
) -> Result<Response, Failure> {
    if what == "remove" {
        let did = management.remove_token(&caller, &name).await?.did("remove");
        return Ok(Redirect::to(&link("/ui/tokens", &[("did", did), ("value", &name)])).into_response());
    }
    let token = Token { name: name.trim().to_owned(), role, until_millis: ban_time(&hours)?, tenant: None };
    let Changed { answer: NewToken { token: secret }, warning, .. } = management.add_token(&caller, token).await?;
    let mut shown = management.tokens_page(&visitor).await?;
    shown.frame.done = warning.map(|_| PENDING_NOTICE.to_owned());
    shown.made = Some((name, secret));
    Ok(([(header::CACHE_CONTROL, HeaderValue::from_static("no-store"))], page(&shown)).into_response())
}

impl Management {
    async fn tokens_page(&self, visitor: &Visitor) -> Result<TokensPage, Problem> {
        let (frame, _) = self.frame(visitor, "/ui/tokens", "hermod token list".into(), "/api/v1/tokens".into()).await?;
        let tokens: Vec<Token> = self.ask_here(ask::Tokens).await?;
        let says = match tokens.len() {
            0 => "There are no tokens.".to_owned(),
            1 => "1 token is valid.".to_owned(),
            more => format!("{} are valid.", count(more as u64, "token")),
        };
        Ok(TokensPage { frame, says, tokens, made: None })
    }
}
