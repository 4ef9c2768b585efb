//! HTTP routes for bans, tokens and access rules.

use super::openapi::{DELETE, Done, GET, POST, Route};
use super::{Management, Role};
use crate::Problem;
use crate::ask;
use crate::model::{Ban, BanKind, NewToken, Token};
use schemars::JsonSchema;
use serde::Deserialize;
use telemetry::{Caller, audit};

pub(super) fn routes() -> [Route; 7] {
    use Role::{Administer, Operate, View};
    [
        Route::new(GET, "/bans", View, "Lists the banned clients, users and addresses").ask(ask::Bans).in_tenant(),
        Route::new(POST, "/bans", Operate, "Bans a client, a user or an address, and disconnects it")
            .take(async |management, caller, ban| management.ban(&caller, ban).await.map(|()| Done { count: 1 }))
            .in_tenant(),
        Route::new(DELETE, "/bans", Operate, "Removes a ban")
            .act(async |management, caller, of: Banned| {
                management.remove_ban(&caller, of.kind, &of.value).await.map(|()| Done { count: 1 })
            })
            .in_tenant(),
        Route::new(GET, "/tokens", Administer, "Lists the tokens of this interface").ask(ask::Tokens),
        Route::new(POST, "/tokens", Administer, "Creates a token; its secret is shown only in this response")
            .take(async |management, caller, token| management.add_token(&caller, token).await),
        Route::new(DELETE, "/tokens/{name}", Administer, "Removes a token").act(
            async |management, caller, of: OneToken| {
                management.remove_token(&caller, &of.name).await.map(|()| Done { count: 1 })
            },
        ),
        Route::new(GET, "/rules", View, "Shows the file with the access rules").ask(ask::Rules),
    ]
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

impl Management {
    /// Bans a client, a user or an address.
    pub(crate) async fn ban(&self, caller: &Caller, ban: Ban) -> Result<(), Problem> {
        let ban = Ban { by: caller.name.clone(), ..ban };
        self.ask_here(ask::AddBan(ban.clone())).await?;
        let Ban { kind, value, until_millis: until, why, .. } = ban;
        audit!(self.gate, caller, { until, why, }, "banned the {} {value:?}", kind.name());
        Ok(())
    }

    /// Removes the ban of a client, a user or an address.
    pub(crate) async fn remove_ban(&self, caller: &Caller, kind: BanKind, value: &str) -> Result<(), Problem> {
        let was_there: bool = self.ask_here(ask::RemoveBan { kind, value: value.to_owned() }).await?;
        if !was_there {
            return Err(Problem::Absent(format!("the {} {value:?} is not banned", kind.name())));
        }
        audit!(self.gate, caller, {}, "removed the ban of the {} {value:?}", kind.name());
        Ok(())
    }

    /// Creates a token for the HTTP interface.
    pub(crate) async fn add_token(&self, caller: &Caller, token: Token) -> Result<NewToken, Problem> {
        let made = self.ask_here(ask::AddToken(token.clone())).await?;
        let Token { name, role, until_millis: until } = token;
        audit!(self.gate, caller, { role, until, }, "created the token {name:?}");
        Ok(made)
    }

    /// Removes a token for the HTTP interface.
    pub(crate) async fn remove_token(&self, caller: &Caller, name: &str) -> Result<(), Problem> {
        let was_there: bool = self.ask_here(ask::RemoveToken { name: name.to_owned() }).await?;
        if !was_there {
            return Err(Problem::Absent(format!("there is no token {name:?}")));
        }
        audit!(self.gate, caller, {}, "removed the token {name:?}");
        Ok(())
    }
}
