//! HTTP routes for bans, tokens and access rules.

use super::clients::refuse_foreign_bridge;
use super::openapi::{DELETE, Done, GET, POST, Route};
use super::{Management, Role};
use crate::Problem;
use crate::access::in_tenant;
use crate::ask;
use crate::model::{self, Ban, BanKind, Changed, ListedBan, NewToken, Token};
use crate::words::{DEFAULT_TENANT, exists_in};
use axum::http::StatusCode;
use schemars::JsonSchema;
use serde::Deserialize;
use std::sync::Arc;
use telemetry::{Caller, audit};

pub(super) fn routes() -> [Route; 7] {
    use Role::{Administer, Operate, View};
    [
        Route::new(GET, "/bans", View, "Lists the banned clients, users and addresses")
            .read(async |management, BanSearch { all_tenants }| management.bans(all_tenants).await)
            .in_tenant(),
        Route::new(POST, "/bans", Operate, "Bans a client, a user or an address, and disconnects it")
            .take(async |management, caller, ban| management.ban(&caller, ban).await)
            .commits()
            .in_tenant(),
        Route::new(DELETE, "/bans", Operate, "Removes a ban")
            .act(async |management, caller, of: Banned| {
                management.remove_ban(&caller, of.kind, &of.value).await.map(Done::one)
            })
            .commits()
            .in_tenant(),
        Route::new(GET, "/tokens", Administer, "Lists the tokens of this interface").ask(ask::Tokens).in_tenant(),
        Route::new(POST, "/tokens", Administer, "Creates a token; its secret is shown only in this response")
            .take(async |management, caller, token| management.add_token(&caller, token).await)
            .commits()
            .in_tenant(),
        Route::new(DELETE, "/tokens/{name}", Administer, "Removes a token")
            .act(async |management, caller, of: OneToken| {
                management.remove_token(&caller, &of.name).await.map(Done::one)
            })
            .commits()
            .in_tenant(),
        Route::new(GET, "/rules", View, "Shows the file with the access rules").ask(ask::Rules),
    ]
}

/// Query parameters for the list of bans.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct BanSearch {
    /// Whether the list has the bans of all tenants, unless the request or its token names a tenant.
    #[serde(default)]
    all_tenants: bool,
}

/// Token to which a request applies.
#[derive(Debug, Deserialize, JsonSchema)]
struct OneToken {
    /// Name of the token.
    name: String,
}

/// Query parameters that identify a ban.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Banned {
    /// Kind of the banned value: client id, user name or address.
    kind: BanKind,
    /// Banned client id, user name or address.
    value: String,
}

/// Returns the caller as the audit log records it for a ban. The ban of an address holds for all tenants, so it belongs
/// to none of them, and their tokens can't change it.
fn for_ban(caller: &Caller, kind: BanKind, value: &str) -> Result<Caller, Problem> {
    match (kind, caller.is_confined) {
        (BanKind::Address, true) => {
            let why = "the ban of an address holds for all tenants, so it needs a token for the whole cluster";
            Err(Problem::Refused(StatusCode::FORBIDDEN, why.to_owned()))
        }
        (BanKind::Address, false) => Ok(Caller { tenant: None, ..caller.clone() }),
        (BanKind::Client, _) => refuse_foreign_bridge(caller, value).map(|()| caller.clone()),
        (BanKind::User, _) => Ok(caller.clone()),
    }
}

impl Management {
    /// Returns the bans of the tenant of the request. If it names none, returns those of all tenants or of the default
    /// one.
    pub(crate) async fn bans(&self, all_tenants: bool) -> Result<Vec<ListedBan>, Problem> {
        match all_tenants && self.tenant().is_none() {
            true => self.ask_here(ask::AllBans).await,
            false => {
                Ok(self.ask_here(ask::Bans).await?.into_iter().map(|ban| ListedBan { tenant: None, ban }).collect())
            }
        }
    }

    /// Returns the end of a ban or token. A duration counts by the cluster's clock, because the caller's or this
    /// machine's may be wrong.
    async fn end(&self, until_millis: Option<u64>, duration_millis: Option<u64>) -> Result<Option<u64>, Problem> {
        match (until_millis, duration_millis) {
            (until, None) => Ok(until),
            (Some(_), Some(_)) => Err(Problem::Wrong("give either untilMillis or durationMillis".to_owned())),
            (None, Some(0)) => Err(Problem::Wrong("the duration must be greater than 0".to_owned())),
            (None, Some(duration)) => Ok(Some(self.ask_here(ask::CalendarTime).await?.saturating_add(duration))),
        }
    }

    /// Bans a client, a user or an address.
    async fn ban(&self, caller: &Caller, ban: Ban) -> Result<Changed<model::Banned>, Problem> {
        let caller = &for_ban(caller, ban.kind, &ban.value)?;
        // Afterwards, the clients are no longer connected.
        let hits = self.hits(ban.kind, &ban.value).await;
        let until_millis = self.end(ban.until_millis, ban.duration_millis).await?;
        let ban = Ban { by: caller.name.clone(), until_millis, duration_millis: None, ..ban };
        let changed = self.commit(caller, ask::AddBan(ban.clone())).await?;
        let Ban { kind, value, until_millis: until, why, .. } = ban;
        let replaced = changed.answer.clone();
        let instead = replaced.as_ref().map(|old| format!(", replacing {}", old.describe())).unwrap_or_default();
        audit!(self.gate, caller, { until, why, }, "banned the {} {value:?}{instead}", kind.name());
        Ok(changed.with(model::Banned { replaced, until_millis, ..hits }))
    }

    /// Removes the ban of a client, a user or an address.
    async fn remove_ban(&self, caller: &Caller, kind: BanKind, value: &str) -> Result<Changed<()>, Problem> {
        let caller = &for_ban(caller, kind, value)?;
        let removed = self.commit(caller, ask::RemoveBan { kind, value: value.to_owned() }).await?;
        if !removed.answer {
            let others = if self.is_confined { Vec::new() } else { self.ask_here(ask::AllBans).await? };
            let same = others.into_iter().filter(|it| it.ban.kind == kind && it.ban.value == value);
            let tenants: Vec<_> = same.map(|it| it.tenant.unwrap_or_else(|| DEFAULT_TENANT.to_owned())).collect();
            let there = exists_in(&tenants).replacen("it exists", "such a ban exists", 1);
            return Err(Problem::Absent(format!("the {} {value:?} is not banned{there}", kind.name())));
        }
        audit!(self.gate, caller, {}, "removed the ban of the {} {value:?}", kind.name());
        Ok(removed.with(()))
    }

    /// Creates a token for the HTTP interface. It is valid for the tenant of the request, if there is one.
    async fn add_token(self: &Arc<Self>, caller: &Caller, token: Token) -> Result<Changed<NewToken>, Problem> {
        let (caller, management) = in_tenant(caller.clone(), self, token.tenant.clone())?;
        let until_millis = self.end(token.until_millis, token.duration_millis).await?;
        let token = Token { tenant: caller.tenant.clone(), until_millis, duration_millis: None, ..token };
        let made = management.commit(&caller, ask::AddToken(token.clone())).await?;
        let Token { name, role, until_millis: until, .. } = token;
        audit!(self.gate, &caller, { role, until, }, "created the token {name:?}");
        Ok(made)
    }

    /// Removes a token for the HTTP interface.
    async fn remove_token(&self, caller: &Caller, name: &str) -> Result<Changed<()>, Problem> {
        let removed = self.commit(caller, ask::RemoveToken { name: name.to_owned() }).await?;
        if !removed.answer {
            let same = self.ask_here(ask::Tokens).await?.into_iter().filter(|token| token.name == name);
            let tenants: Vec<String> = same.filter_map(|token| token.tenant).collect();
            return Err(Problem::Absent(format!("there is no token {name:?}{}", exists_in(&tenants))));
        }
        audit!(self.gate, caller, {}, "removed the token {name:?}");
        Ok(removed.with(()))
    }
}
