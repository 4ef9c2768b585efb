//! Dashboard page about one client: its connection, its session, and what has happened to it, also if it never got in.
//! On this page, an operator can disconnect the client, ban it, remove its bans, and end its session.

use super::access::{did_ban, duration_millis, shortened};
use super::forms::{Api, Fields, Next};
use super::{Failure, Frame, InTenant, address, link, show as page};
use crate::findings::Finding;
use crate::incidents::{HOUR, advice_for_end, find_loops, is_loop, notes};
use crate::model::{
    Ban, BanKind, Banned, Changed, Client, ClientView, Event, EventKind, EventSearch, Incidents, ListedBan,
};
use crate::words::{DEFAULT_TENANT, filters, now_millis, shell};
use crate::{Problem, clients, events};
use askama::Template;
use axum::extract::{Path, Query};
use axum::http::Method;
use axum::response::{Html, Redirect};
use serde::Deserialize;
use serde_json::json;
use std::net::SocketAddr;

/// Maximum number of waiting messages on the page.
const MESSAGES: usize = 10;
/// Maximum number of events on the page, as in `hermod events`.
const EVENTS: usize = 50;

#[derive(Template)]
#[template(path = "client.html")]
struct ClientPage {
    frame: Frame,
    view: ClientView,
    /// Whether the client has neither a connection nor a session, as far as the node knows.
    is_gone: bool,
    /// Whether the client may be connected to a node that did not answer.
    is_connection_unknown: bool,
    /// Whether the client may have a session that the node can't read.
    is_session_unknown: bool,
    /// Seconds for which the session is kept after the connection ends; `None` means forever.
    expiry: Option<u64>,
    next_waiting: Option<u64>,
    /// Last event that explains why the client is not connected, and what to do about it.
    offline: Option<(Event, &'static str)>,
    /// Bans that keep the client away.
    bans: Vec<ListedBan>,
    findings: Vec<Finding>,
    events: Vec<Event>,
    more_events: String,
}

/// Query parameters of the page. The client id is not in the path, because browsers remove the ids `.` and `..` there.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Wanted {
    id: String,
    /// Number of the first waiting message to show.
    from: u64,
}

/// Redirects requests for `/ui/clients/ID`, the former path of the page.
pub(super) async fn moved(Path(client): Path<String>) -> Redirect {
    Redirect::temporary(&link("/ui/client", &[("id", &client)]))
}

pub(super) async fn show(
    InTenant(visitor, management): InTenant,
    Query(Wanted { id: client, from }): Query<Wanted>,
) -> Result<Html<String>, Failure> {
    let program = match client.as_str() {
        "." | ".." => link("/api/v1/clients", &[("search", &client)]),
        _ => address(&["clients", &client]),
    };
    let terminal = format!("hermod events --client {}", shell(&client));
    let (mut frame, _) = management.frame(&visitor, "/ui/clients", terminal, program).await?;
    let search = EventSearch { client_id: Some(client.clone()), limit: Some(1000), ..EventSearch::default() };
    let mut events = events::list(&*management.cluster, search).await?.events;
    let (view, missing) = clients::find(&*management.cluster, &client, from, MESSAGES).await;
    if view.is_none() && missing.is_empty() && events.is_empty() {
        let why = "It is not connected, has no session, and no event names it. Check the spelling of the client id.";
        let tenants = management.hits(BanKind::Client, &client).await.other_tenants;
        return Err(match tenants.is_empty() {
            true => Problem::Absent(format!("There is no client {client:?}. {why}")).into(),
            false => Failure::Elsewhere { client, tenants },
        });
    }
    // The events tell why a client is neither connected nor has a session.
    let unseen =
        || ClientView { client: Client { client_id: client.clone(), ..Client::default() }, ..ClientView::default() };
    let view = view.unwrap_or_else(unseen);
    let Client { connection, session, .. } = &view.client;
    let is_node_missing = missing.iter().any(|missing| missing.what != clients::SESSIONS);
    let is_connection_unknown =
        connection.is_none() && is_node_missing && session.as_ref().is_none_or(|session| session.is_connected);
    let is_session_unknown = session.is_none()
        && match connection {
            Some(connection) => connection.is_persistent,
            None => missing.iter().any(|missing| missing.what == clients::SESSIONS),
        };
    frame.missing = missing;
    frame.report("disconnect", |_| format!("{client} was disconnected."));
    frame.report("end", |_| format!("The session of {client} was deleted."));
    frame.report("ban", |_| format!("{client} is banned."));
    frame.report("shorten", |_| shortened(&client));
    frame.report("unban", |_| "The ban was removed.".to_owned());
    let more_events = if events.len() > EVENTS { link("/ui/events", &[("search", &client)]) } else { String::new() };
    // The end of an earlier connection doesn't explain the state after a later one.
    let is_end = |event: &Event| matches!(event.event, EventKind::Disconnected | EventKind::Refused);
    let last =
        events.iter().find(|event| is_end(event) || is_connection_unknown && event.event == EventKind::Connected);
    let offline = last.filter(|event| is_end(event) && connection.is_none()).cloned();
    let findings = findings(&events, offline.is_none());
    events.truncate(EVENTS);
    let mut bans = management.bans(false).await?;
    if management.tenant().is_some_and(|tenant| tenant != DEFAULT_TENANT) && !management.is_confined {
        // The default tenant has the bans of addresses, which hold for all tenants.
        let of_default = management.of_cluster().bans(false).await?;
        bans.extend(of_default.into_iter().filter(|it| it.ban.kind == BanKind::Address));
    }
    bans.retain(|it| applies(&it.ban, &view.client, offline.as_ref()));
    Ok(page(&ClientPage {
        frame,
        is_gone: view.client.connection.is_none() && view.client.session.is_none(),
        is_connection_unknown,
        is_session_unknown,
        expiry: view.expiry_seconds.map(u64::from),
        next_waiting: view.waiting.last().filter(|_| view.waiting.len() == MESSAGES).map(|last| last.number + 1),
        offline: offline.map(|event| {
            let cause = if bans.is_empty() { event.cause.as_deref().unwrap_or_default() } else { "banned" };
            let to_do = advice_for_end(cause);
            (event, to_do)
        }),
        bans,
        findings,
        events,
        more_events,
        view,
    }))
}

/// Returns whether a ban keeps a client away. `last` is the event about its last attempt to connect.
fn applies(ban: &Ban, client: &Client, last: Option<&Event>) -> bool {
    let address = client.connection.as_ref().map(|connection| &connection.address);
    let address =
        address.or(last.and_then(|event| event.address.as_ref())).and_then(|it| it.parse::<SocketAddr>().ok());
    match ban.kind {
        BanKind::Client => ban.value == client.client_id,
        BanKind::User => client.user.as_ref().or(last.and_then(|event| event.user.as_ref())) == Some(&ban.value),
        BanKind::Address => address.is_some_and(|address| address.ip().to_canonical().to_string() == ban.value),
    }
}

/// Describes the problems that a client has had within the last hour. Its events have the newest one first. For a
/// client that is not connected, another part of the page describes refused logins.
fn findings(events: &[Event], is_connected: bool) -> Vec<Finding> {
    let an_hour_ago = now_millis().saturating_sub(HOUR);
    let recent = || events.iter().filter(|event| event.at_millis >= an_hour_ago);
    let of = |kind: EventKind| recent().filter(|event| event.event == kind).cloned().collect();
    let loops = find_loops(recent()).into_iter().filter(is_loop).collect();
    let mut incidents = Incidents { loops, ..Incidents::default() };
    incidents.lost.events = of(EventKind::Dropped);
    incidents.refused.events = if is_connected { of(EventKind::Refused) } else { Vec::new() };
    incidents.denied.events = of(EventKind::Denied);
    notes(&incidents).into_iter().map(|finding| Finding { client: None, ..finding }).collect()
}

pub(super) async fn act(api: Api, fields: Fields) -> Result<Next, Problem> {
    let client = fields.get("id");
    let named = json!({ "clientIds": [client] });
    let did = match fields.action() {
        // A ban also disconnects the client.
        action if action == "ban" || action == "disconnect" && fields.given("ban").is_some() => {
            let why = fields.given("why").unwrap_or("banned in the dashboard");
            let duration = duration_millis(&fields)?;
            let ban = json!({ "kind": "client", "value": client, "durationMillis": duration, "why": why });
            let added: Changed<Banned> = api.send(Method::POST, &["bans"], &[], Some(ban)).await?;
            did_ban(&added, "ban")
        }
        "disconnect" => api.post(&["clients", "disconnect"], named).await?.did("disconnect"),
        "end" if fields.given("sure").is_none() => {
            return Err(Problem::Wrong("confirm with the checkbox that the session is to be deleted".to_owned()));
        }
        "end" => api.post(&["clients", "end-sessions"], named).await?.did("end"),
        _ => return Err(fields.unknown_action()),
    };
    Ok(Next::open("/ui/client", &[("id", client), ("did", did)]))
}
