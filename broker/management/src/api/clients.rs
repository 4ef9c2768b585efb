//! HTTP routes that list, show and disconnect clients, and end their sessions.

use super::openapi::{Done, GET, POST, Route};
use super::{Management, Role};
use crate::ask;
use crate::cluster::{Answers, ask_all};
use crate::model::{Missing, Order, Search};
use crate::{Problem, clients};
use axum::http::StatusCode;
use base_types::ClientId;
use schemars::JsonSchema;
use serde::Deserialize;
use std::collections::BTreeSet;
use std::sync::Arc;
use telemetry::{Caller, audit};

/// Maximum number of clients that one request may disconnect, or whose sessions it may end.
const AT_ONCE: usize = 10_000;

pub(super) fn routes() -> [Route; 6] {
    use Role::{Operate, View};
    let end = "Disconnects clients, and deletes their sessions with all waiting messages";
    [
        Route::new(GET, "/clients", View, "Lists connected clients, and disconnected ones whose session is kept")
            .read(async |management, search: Search| clients::list(&*management.cluster, &search).await),
        Route::new(GET, "/clients/{clientId}", View, "Shows all details of one client").read(
            async |management, ViewOptions { client_id, from, messages }| {
                let messages = messages.unwrap_or(10).min(1000);
                let view = clients::view(&*management.cluster, &client_id, from, messages).await;
                management.or_elsewhere(&client_id, view).await
            },
        ),
        Route::new(GET, "/top", View, "Lists the busiest clients of all tenants, or of one").read(
            async |management, Top { order, limit }| {
                management.top(order.unwrap_or(Order::Sends), limit.unwrap_or(10)).await
            },
        ),
        Route::new(POST, "/clients/{clientId}/disconnect", Operate, "Disconnects a client")
            .act(async |it, caller, of: OneClient| change(it, caller, Change::Disconnect, vec![of.client_id]).await)
            .without_quorum(),
        Route::new(POST, "/clients/disconnect", Operate, "Disconnects clients")
            .take(async |it, caller, of: Named| change(it, caller, Change::Disconnect, of.client_ids).await)
            .without_quorum(),
        Route::new(POST, "/clients/end-sessions", Operate, end)
            .take(async |it, caller, of: Named| change(it, caller, Change::EndSession, of.client_ids).await),
    ]
}

/// Query parameters for the list of the busiest clients.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Top {
    /// Value by which clients are compared; `sends` by default.
    order: Option<Order>,
    /// Maximum number of clients; 10 by default.
    #[schemars(range(min = 1, max = 1000))]
    limit: Option<usize>,
}

/// Clients to which a request applies.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Named {
    /// Client ids, at most 10,000.
    #[schemars(length(max = 10_000))]
    client_ids: Vec<String>,
}

/// Client to which a request applies.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct OneClient {
    /// Id of the client.
    client_id: String,
}

/// Client, and range of its waiting messages that the response shows.
#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
struct ViewOptions {
    /// Id of the client.
    client_id: String,
    /// Field `number` of the first waiting message to show. By default, the response begins with the oldest message.
    from: u64,
    /// Maximum number of waiting messages to show; 10 by default, at most 1,000.
    #[schemars(range(max = 1000))]
    messages: Option<usize>,
}

/// Action of an operator on clients: `Disconnect` ends only their connections, `EndSession` also deletes their
/// persistent sessions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    Disconnect,
    EndSession,
}

async fn change(
    management: Arc<Management>,
    caller: Caller,
    change: Change,
    client_ids: Vec<String>,
) -> Result<Done, Problem> {
    management.change_clients(&caller, change, client_ids).await.map(|count| Done { count })
}

/// Returns whether a client is a bridge that the caller may not change. Bridges belong to the whole cluster, although
/// each has its session in a tenant.
pub(crate) fn is_foreign_bridge(caller: &Caller, client_id: &str) -> bool {
    caller.is_confined && client_id.starts_with(ClientId::BRIDGE)
}

pub(super) fn refuse_foreign_bridge(caller: &Caller, client_id: &str) -> Result<(), Problem> {
    if is_foreign_bridge(caller, client_id) {
        let why = format!("{client_id:?} is a bridge, so this needs a token for the whole cluster");
        return Err(Problem::Refused(StatusCode::FORBIDDEN, why));
    }
    Ok(())
}

impl Management {
    /// Disconnects clients and, for [`Change::EndSession`], deletes their sessions. Returns the number of clients that
    /// had a connection or a session.
    pub(crate) async fn change_clients(
        &self,
        caller: &Caller,
        change: Change,
        client_ids: Vec<String>,
    ) -> Result<usize, Problem> {
        if client_ids.len() > AT_ONCE {
            return Err(Problem::Wrong(format!(
                "the request names {} clients; at most {AT_ONCE} are allowed",
                client_ids.len()
            )));
        }
        if change == Change::EndSession {
            client_ids.iter().try_for_each(|client_id| refuse_foreign_bridge(caller, client_id))?;
        }
        let cluster = &*self.cluster;
        let mut changed = BTreeSet::new();
        let question = ask::Disconnect { client_ids: client_ids.clone() };
        let Answers { all, mut missing } = ask_all(cluster, &question).await;
        changed.extend(all.into_iter().flat_map(|(_, ended)| ended));
        let (mut what, mut of) = ("connections", "connection");
        // Sessions that are kept although they should end, and the reason.
        let mut kept = None;
        if change == Change::EndSession {
            let question = ask::EndSessions { client_ids: client_ids.clone() };
            let (ended, why) = clients::end_sessions(cluster, &question).await;
            if why.is_none() || !ended.is_empty() {
                (what, of) = ("sessions", "session");
            }
            match why {
                None => changed.extend(ended),
                Some(why) => {
                    missing.insert(0, Missing { what: "sessions".to_owned(), why: why.clone() });
                    if ended.is_empty() {
                        kept = Some(("the sessions", why));
                    } else {
                        // Clients that have lost only their connection don't count.
                        changed = ended;
                        kept = Some(("other sessions", why));
                    }
                }
            }
        }
        match (changed.len(), missing.first()) {
            (0, Some(missing)) => Err(Problem::Unavailable(format!("{}: {}", missing.what, missing.why))),
            (0, None) if client_ids.len() == 1 => {
                let client = &client_ids[0];
                self.or_elsewhere(client, Err(Problem::Absent(format!("the client {client:?} has no {of}")))).await
            }
            (count, _) => {
                let client = if count == 1 { changed.first().map_or("", String::as_str) } else { "" };
                let ended = match client {
                    "" => format!("the {what} of {count} clients"),
                    client => format!("the {of} of the client {client:?}"),
                };
                audit!(self.gate, caller, { client, count, }, "ended {ended}");
                if let Some((sessions, why)) = kept {
                    return Err(Problem::Unavailable(format!("only {ended} ended, but {sessions} are kept: {why}")));
                }
                Ok(count)
            }
        }
    }
}
