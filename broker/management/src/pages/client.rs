//! Dashboard page about one client: its connection, its session, and what has happened to it, also if it never got in.
//! On this page, an operator can disconnect the client, ban it, remove its bans, and end its session.

use super::access::{BanForm, DURATIONS, PENDING, PENDING_NOTICE, ban_time};
use super::{Actor, Failure, Frame, InTenant, Visitor, link, show as page};
use crate::api::Change;

use crate::findings::{Finding, Grade};
use crate::incidents::{HOUR, advice_for_end, find_loops, is_loop, notes};
use crate::model::{Ban, BanKind, Client, ClientView, Event, EventKind, EventSearch, Incidents, ListedBan, Missing};
use crate::words::{DEFAULT_TENANT, filters, now_millis, shell};
use crate::{Problem, clients, events};
use askama::Template;
use axum::extract::{Form, Path, Query};
use axum::response::{Html, Redirect};
use serde::Deserialize;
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
    /// Whether the client has neither a connection nor a session.
    is_gone: bool,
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
    /// Previous action of the operator, whose result the page shows.
    did: String,
}

/// Redirects requests for `/ui/clients/ID`, the former path of the page.
pub(super) async fn moved(Path(client): Path<String>) -> Redirect {
    Redirect::temporary(&link("/ui/client", &[("id", &client)]))
}

pub(super) async fn show(
    InTenant(visitor, management): InTenant<Visitor>,
    Query(Wanted { id: client, from, did }): Query<Wanted>,
) -> Result<Html<String>, Failure> {
    let escaped = form_urlencoded::byte_serialize(client.as_bytes()).collect::<String>().replace('+', "%20");
    let program = match client.as_str() {
        "." | ".." => link("/api/v1/clients", &[("search", &client)]),
        _ => format!("/api/v1/clients/{escaped}"),
    };
    let terminal = format!("hermod events --client {}", shell(&client));
    let (mut frame, _) = management.frame(&visitor, "/ui/clients", terminal, program).await?;
    let search = EventSearch { client_id: Some(client.clone()), limit: Some(1000), ..EventSearch::default() };
    let mut events = events::list(&*management.cluster, search).await?.events;
    let view = match clients::view(&*management.cluster, &client, from, MESSAGES).await {
        Err(Problem::Absent(_)) if events.is_empty() => {
            let why =
                "It is not connected, has no session, and no event names it. Check the spelling of the client id.";
            let tenants = management.hits(BanKind::Client, &client).await.other_tenants;
            return Err(match tenants.is_empty() {
                true => Problem::Absent(format!("There is no client {client:?}. {why}")).into(),
                false => Failure::Elsewhere { client, tenants },
            });
        }
        // The events tell why the client is neither connected nor has a session.
        Err(Problem::Absent(_)) => without_session(&client, Vec::new()),
        Err(Problem::Unavailable(why)) => {
            without_session(&client, vec![Missing { what: "the session store".to_owned(), why }])
        }
        view => view?,
    };
    frame.missing = view.missing.clone();
    frame.done = match did.as_str() {
        "disconnect" => Some(format!("{client} was disconnected.")),
        "end" => Some(format!("The session of {client} was deleted.")),
        "ban" => Some(format!("{client} is banned.")),
        "unban" => Some("The ban was removed.".to_owned()),
        PENDING => Some(PENDING_NOTICE.to_owned()),
        _ => None,
    };
    let more_events = if events.len() > EVENTS { link("/ui/events", &[("search", &client)]) } else { String::new() };
    let offline = events.iter().find(|event| matches!(event.event, EventKind::Disconnected | EventKind::Refused));
    let offline = offline.filter(|_| view.client.connection.is_none()).cloned();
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

/// Returns the view of a client without a connection, of whose session nothing is known.
fn without_session(client: &str, missing: Vec<Missing>) -> ClientView {
    let client = Client { client_id: client.to_owned(), ..Client::default() };
    ClientView { client, missing, ..ClientView::default() }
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

#[derive(Deserialize)]
pub(super) struct Action {
    r#do: String,
    ban: Option<String>,
    sure: Option<String>,
    #[serde(flatten)]
    form: BanForm,
}

pub(super) async fn act(
    InTenant(Actor(caller), management): InTenant<Actor>,
    Query(Wanted { id: client, .. }): Query<Wanted>,
    Form(action): Form<Action>,
) -> Result<Redirect, Failure> {
    let mut did = action.r#do.as_str();
    let change = match did {
        "ban" => None,
        "end" if action.sure.is_none() => {
            return Err(
                Problem::Wrong("Confirm with the checkbox that the session is to be deleted.".to_owned()).into()
            );
        }
        "end" => Some(Change::EndSession),
        _ => Some(Change::Disconnect),
    };
    let is_banned = change.is_none() || action.ban.is_some();
    if is_banned {
        let why = if action.form.why.is_empty() { "banned in the dashboard" } else { &action.form.why }.to_owned();
        let (value, until_millis) = (client.clone(), ban_time(&action.form.hours)?);
        let ban = Ban { kind: BanKind::Client, value, until_millis, why, by: String::new() };
        did = management.ban(&caller, ban).await?.did(if change == Some(Change::EndSession) { did } else { "ban" });
    }
    if let Some(change) = change {
        let changed = management.change_clients(&caller, change, vec![client.clone()]).await;
        // The ban has already disconnected the client, so a failure of this call doesn't matter.
        if !is_banned {
            changed?;
        }
    }
    Ok(Redirect::to(&link("/ui/client", &[("id", &client), ("did", did)])))
}
