//! Serves the part of BifroMQ's HTTP API that concerns clients and messages. BifroMQ is another MQTT broker. Parameters
//! are HTTP headers, the payload is the body, and the status codes and bodies of the answers are those of BifroMQ. Only
//! the error messages are longer. The default tenant is called `DevOnly`, and is also used when `tenant_id` is missing.

use crate::access::{Viewer, confirm_token, enter, open};
use crate::api::{AUDIT, BODY_MAX, Change, is_foreign_bridge};
use crate::ask;
use crate::cluster::ask_all;
use crate::model::{Client, ClientView, NotChanged, Publish, Search, SleepingSession, State as ClientState};
use crate::{Management, Problem, clients, words};
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, FromRequestParts, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, post, put};
use axum::{Json, Router};
use serde_json::json;
use std::sync::Arc;
use telemetry::{Caller, Role, audit};
use tracing::info;

/// BifroMQ's name for the default tenant.
const DEFAULT_TENANT: &str = "DevOnly";
/// Header with the id of a request, which the answer repeats.
const REQUEST_ID: &str = "req_id";

/// Returns the HTTP routes of BifroMQ's API.
pub(crate) fn router(management: Arc<Management>) -> Router {
    // The node checks the token of a message itself, and knows whether the message needs a quorum.
    let without_quorum =
        Router::new().route("/pub", post(publish)).route("/retain", post(retain)).route("/kill", delete(kill));
    Router::new()
        .route("/retain", delete(expire_retained))
        .route("/session", get(session).delete(expire_sessions))
        .route("/session/inbox", get(inbox))
        .route("/sub", put(subscribe))
        .route("/unsub", delete(unsubscribe))
        .route("/services", get(services))
        .route("/service/landscape", get(landscape))
        .route_layer(from_fn_with_state((Arc::clone(&management), Role::Operate), confirm_token))
        .merge(without_quorum)
        .layer(DefaultBodyLimit::max(BODY_MAX))
        .layer(from_fn(repeat_id))
        .with_state(management)
}

/// Adds the id of a request to its answer. A request without a number as its id gets one from the time.
async fn repeat_id(request: Request, next: Next) -> Response {
    let given = request.headers().get(REQUEST_ID).filter(|id| id.to_str().is_ok_and(|id| id.parse::<i64>().is_ok()));
    let id = given.cloned().unwrap_or_else(|| HeaderValue::from(words::now_millis() << 16));
    let mut response = next.run(request).await;
    response.headers_mut().insert(REQUEST_ID, id);
    response
}

/// Request that reads: the interface for its tenant, and its headers.
struct Reading(Arc<Management>, HeaderMap);

/// Request that makes a change: its caller, the interface for its tenant, and its headers.
struct Acting(Caller, Arc<Management>, HeaderMap);

fn let_in(parts: &Parts, management: &Arc<Management>, needs: Role) -> Result<(Caller, Arc<Management>), Problem> {
    let named = find(&parts.headers, "tenant_id")?.filter(|tenant| !tenant.is_empty());
    if named != Some(DEFAULT_TENANT) {
        return enter(parts, management, needs, named.map(str::to_owned));
    }
    Ok((open(parts, management, needs)?, Arc::clone(management)))
}

impl FromRequestParts<Arc<Management>> for Reading {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, management: &Arc<Management>) -> Result<Self, Problem> {
        let_in(parts, management, Role::View).map(|(_, management)| Self(management, parts.headers.clone()))
    }
}

impl FromRequestParts<Arc<Management>> for Acting {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, management: &Arc<Management>) -> Result<Self, Problem> {
        let (caller, management) = let_in(parts, management, Role::Operate)?;
        Ok(Self(caller, management, parts.headers.clone()))
    }
}

/// Returns the value of a header, or `None` if the header is missing.
fn find<'a>(headers: &'a HeaderMap, name: &str) -> Result<Option<&'a str>, Problem> {
    let text = headers.get(name).map(|value| value.to_str());
    text.transpose().map_err(|_| Problem::Wrong(format!("the header {name} contains characters that are not ASCII")))
}

fn need<'a>(headers: &'a HeaderMap, name: &str) -> Result<&'a str, Problem> {
    find(headers, name)?
        .filter(|value| !value.is_empty())
        .ok_or_else(|| Problem::Wrong(format!("the header {name} is missing")))
}

fn number(headers: &HeaderMap, name: &str) -> Result<Option<u64>, Problem> {
    let wrong = |text: &str| Problem::Wrong(format!("the header {name} must be a number, not {text:?}"));
    find(headers, name)?.map(|text| text.parse().map_err(|_| wrong(text))).transpose()
}

/// Returns the header `expiry_seconds` of a request that deletes sessions or retained messages. Sessions are deleted if
/// their client has been disconnected for at least this many seconds. For retained messages, the value must be 0,
/// because their age is not known. A request whose header is missing or empty is refused. If this counted as 0, a
/// script that fails to set the value would delete everything.
fn expiry(headers: &HeaderMap) -> Result<u64, Problem> {
    let seconds = number(headers, "expiry_seconds")?;
    seconds.ok_or_else(|| Problem::Wrong("the header expiry_seconds is missing".to_owned()))
}

async fn publish(Acting(caller, management, headers): Acting, body: Bytes) -> Result<Response, Problem> {
    let message = message(&headers, &body)?;
    let topic = message.topic.clone();
    let matched = match management.commit(&caller, ask::Publish(message)).await {
        // The other parameters were checked before, so the topic is wrong.
        Err(Problem::Wrong(error)) => {
            return Ok((StatusCode::FORBIDDEN, Json(json!({ "error": error }))).into_response());
        }
        matched => matched?.answer,
    };
    info!(target: AUDIT, by = %caller, topic, "published a message");
    Ok(if matched { "OK" } else { "NO_MATCH" }.into_response())
}

async fn retain(Acting(caller, management, headers): Acting, body: Bytes) -> Result<&'static str, Problem> {
    let message = message(&headers, &body)?;
    let topic = message.topic.clone();
    management.commit(&caller, ask::Retain(message)).await?;
    info!(target: AUDIT, by = %caller, topic, "stored a retained message");
    Ok(if body.is_empty() { "CLEARED" } else { "RETAINED" })
}

fn message(headers: &HeaderMap, body: &[u8]) -> Result<Publish, Problem> {
    let topic = need(headers, "topic")?.to_owned();
    let qos = number(headers, "qos")?.and_then(|qos| u8::try_from(qos).ok()).filter(|qos| *qos <= 2);
    let qos = qos.ok_or_else(|| Problem::Wrong("the header qos must be 0, 1 or 2".to_owned()))?;
    let expiry_seconds = match number(headers, "expiry_seconds")? {
        Some(0) => return Err(Problem::Wrong("the header expiry_seconds must be larger than 0".to_owned())),
        seconds => seconds.map(|seconds| u32::try_from(seconds).unwrap_or(u32::MAX)),
    };
    let payload_base64 = Some(<base64ct::Base64 as base64ct::Encoding>::encode_string(body));
    Ok(Publish { topic, payload: None, payload_base64, qos, retain: false, expiry_seconds })
}

/// Deletes all retained messages. The time of their publication is not stored, so they can't be selected by age.
async fn expire_retained(Acting(caller, management, headers): Acting) -> Result<(), Problem> {
    if expiry(&headers)? > 0 {
        let why = "expiry_seconds must be 0, which deletes all retained messages: their age is not known";
        return Err(Problem::Wrong(why.to_owned()));
    }
    management.delete_retained(&caller, "#".to_owned()).await.map(drop)
}

/// Returns the client from the header `client_id`. If there is a header `user_id`, the client must belong to that user.
/// A client without a verified user name belongs to every user, because BifroMQ requires the header for all clients.
async fn of_user(management: &Management, headers: &HeaderMap) -> Result<ClientView, Problem> {
    let view = clients::view(&*management.cluster, need(headers, "client_id")?, 0, 0).await?;
    let user = find(headers, "user_id")?.unwrap_or_default();
    if !user.is_empty() && view.client.user.as_deref().is_some_and(|owner| owner != user) {
        return Err(Problem::Absent(format!("the user {user:?} has no session with this client id")));
    }
    Ok(view)
}

/// Returns the client as [`of_user`] does, or `None` if it doesn't exist.
async fn find_of_user(management: &Management, headers: &HeaderMap) -> Result<Option<ClientView>, Problem> {
    match of_user(management, headers).await {
        Err(Problem::Absent(_)) => Ok(None),
        view => view.map(Some),
    }
}

async fn session(Reading(management, headers): Reading) -> Result<Response, Problem> {
    let tenant = management.tenant().unwrap_or(DEFAULT_TENANT);
    let client = find_of_user(&management, &headers).await?.map(|view| view.client);
    let Some((Client { client_id, user, .. }, connection)) = client.and_then(|mut client| {
        let connection = client.connection.take()?;
        Some((client, connection))
    }) else {
        return Ok(StatusCode::NOT_FOUND.into_response());
    };
    let version = match connection.mqtt.as_str() {
        "3.1" => "3",
        "3.1.1" => "4",
        _ => "5",
    };
    let metadata = json!({
        "ver": version,
        "userId": user.unwrap_or_default(),
        "clientId": client_id,
        "channelId": format!("{}-{}", connection.address, connection.since_millis),
        "address": connection.address,
        "broker": connection.node,
        "sessionType": if connection.is_persistent { "p" } else { "t" },
    });
    Ok(Json(json!({ "tenantId": tenant, "type": "MQTT", "metadata": metadata })).into_response())
}

/// Returns the name that BifroMQ gives to a QoS.
fn qos_name(qos: u8) -> &'static str {
    match qos {
        0 => "AT_MOST_ONCE",
        1 => "AT_LEAST_ONCE",
        _ => "EXACTLY_ONCE",
    }
}

async fn inbox(Reading(management, headers): Reading) -> Result<Response, Problem> {
    let none = || (StatusCode::NOT_FOUND, "NO_INBOX").into_response();
    let Some(view) = find_of_user(&management, &headers).await? else { return Ok(none()) };
    let session = view.client.session.as_ref();
    let connected_since = view.client.connection.as_ref().map(|connection| connection.since_millis);
    let Some(created_at) = session.map(|session| session.since_millis).or(connected_since) else {
        return Ok(none());
    };
    let asleep_since = session.and_then(|session| session.asleep_since_millis);
    let filters = view.subscriptions.iter().map(|it| {
        let options = json!({
            "qos": qos_name(it.qos),
            "retainAsPublished": it.retain_as_published,
            "noLocal": it.no_local,
        });
        (it.filter.clone(), options)
    });
    let mut state = json!({
        "createdAt": created_at.to_string(),
        "limit": view.waiting_max.unwrap_or_default(),
        // A session that ends with its connection has no expiry.
        "expirySeconds": session.map_or(0, |_| view.expiry_seconds.unwrap_or(u32::MAX)),
        "topicFilters": filters.collect::<serde_json::Map<_, _>>(),
        "undeliveredMsgCount": session.map_or(0, |session| session.waiting_messages).to_string(),
        "lastActiveAt": asleep_since.unwrap_or_else(words::now_millis).to_string(),
    });
    if let Some(will) = view.will {
        state["will"] = json!({
            "topic": will.topic,
            "qos": qos_name(will.qos),
            "isRetain": will.retain,
            "delaySeconds": will.delay_seconds,
        });
    }
    if let Some(at) = asleep_since {
        state["detachedAt"] = at.to_string().into();
    }
    Ok(Json(state).into_response())
}

/// Ends the sessions of clients that have been disconnected for at least `expiry_seconds`. If a client connects again
/// before its session is deleted, the session is kept.
async fn expire_sessions(Acting(caller, management, headers): Acting) -> Result<(), Problem> {
    let seconds = expiry(&headers)?;
    let before = match seconds {
        // The clocks of other nodes may be ahead of this node's clock.
        0 => u64::MAX,
        seconds => {
            let now: u64 = management.ask_here(ask::StoredTime).await?;
            now.saturating_sub(seconds.saturating_mul(1000))
        }
    };
    let if_old = |client: Client| {
        let asleep_since_millis = client.session?.asleep_since_millis.filter(|since| *since <= before)?;
        Some(SleepingSession { client_id: client.client_id, asleep_since_millis })
    };
    let mut search = Search { state: Some(ClientState::Asleep), limit: Some(1000), ..Search::default() };
    let mut count = 0;
    loop {
        let page = clients::list(&*management.cluster, &search).await?;
        if let Some(missing) = page.missing.iter().find(|missing| missing.what == clients::no_leader().what) {
            return Err(Problem::Unavailable(missing.why.clone()));
        }
        let own = page.clients.into_iter().filter(|client| !is_foreign_bridge(&caller, &client.client_id));
        let sessions: Vec<_> = own.filter_map(if_old).collect();
        if !sessions.is_empty() {
            let question = ask::EndSleepingSessions { sessions };
            let (ended, kept) = clients::end_sessions(&*management.cluster, &question).await;
            if let Some(why) = kept {
                return Err(Problem::Unavailable(why));
            }
            count += ended.len();
        }
        search.after = page.next;
        if search.after.is_none() {
            audit!(
                management.gate, &caller, { count, },
                "ended the sessions of {count} clients that were disconnected for at least {seconds} s"
            );
            return Ok(());
        }
    }
}

/// Searches for clients, and disconnects each client for which `is_wanted` returns true. Returns the number of
/// disconnected clients.
async fn disconnect_all(
    management: &Management,
    caller: &Caller,
    mut search: Search,
    is_wanted: impl Fn(&Client) -> bool + Send + Sync,
) -> Result<usize, Problem> {
    let mut changed = 0;
    loop {
        let page = clients::list(&*management.cluster, &search).await?;
        let wanted: Vec<String> = page.clients.into_iter().filter(&is_wanted).map(|client| client.client_id).collect();
        if !wanted.is_empty() {
            changed += match management.change_clients(caller, Change::Disconnect, wanted).await {
                // The only client in these search results has disconnected since the search.
                Err(Problem::Absent(_)) => 0,
                changed => changed?,
            };
        }
        match page.next {
            Some(next) => search.after = Some(next),
            None => return Ok(changed),
        }
    }
}

/// Disconnects one client, all clients of a user, or all clients. As in BifroMQ, it is no error if none is connected.
async fn kill(Acting(caller, management, headers): Acting) -> Result<(), Problem> {
    if find(&headers, "server_redirect")?.is_some_and(|redirect| !matches!(redirect, "no" | "")) {
        let why = "server_redirect must be no; to move clients to another node, use `hermod drain`";
        return Err(Problem::Wrong(why.to_owned()));
    }
    management.cluster.recheck_token(&caller).await?;
    if find(&headers, "client_id")?.is_some_and(|client| !client.is_empty()) {
        let Some(view) = find_of_user(&management, &headers).await? else { return Ok(()) };
        let killed = management.change_clients(&caller, Change::Disconnect, vec![view.client.client_id]).await;
        return killed.map(drop).or_else(|error| if matches!(error, Problem::Absent(_)) { Ok(()) } else { Err(error) });
    }
    let user = find(&headers, "user_id")?.filter(|user| !user.is_empty()).map(str::to_owned);
    let search =
        Search { state: Some(ClientState::Connected), search: user.clone(), limit: Some(1000), ..Search::default() };
    let is_it = |client: &Client| user.is_none() || client.user == user;
    disconnect_all(&management, &caller, search, is_it).await.map(drop)
}

async fn subscribe(Acting(caller, management, headers): Acting) -> Result<Response, Problem> {
    let qos = number(&headers, "sub_qos")?.and_then(|qos| u8::try_from(qos).ok()).filter(|qos| *qos <= 2);
    let qos = qos.ok_or_else(|| Problem::Wrong("the header sub_qos must be 0, 1 or 2".to_owned()))?;
    change(&management, &caller, &headers, Some(qos)).await
}

async fn unsubscribe(Acting(caller, management, headers): Acting) -> Result<Response, Problem> {
    change(&management, &caller, &headers, None).await
}

/// Adds a subscription for a client, or removes it if `qos` is `None`. The node that holds the client's session makes
/// the change.
async fn change(
    management: &Management,
    caller: &Caller,
    headers: &HeaderMap,
    qos: Option<u8>,
) -> Result<Response, Problem> {
    let filter = need(headers, "topic_filter")?.to_owned();
    let Some(view) = find_of_user(management, headers).await? else {
        return Ok(StatusCode::NOT_FOUND.into_response());
    };
    let client_id = view.client.client_id;
    let question = ask::ChangeSubscription { client_id: client_id.clone(), filter: filter.clone(), qos };
    let answers = ask_all(&*management.cluster, &question).await;
    match answers.all.into_iter().find_map(|(_, done)| done) {
        Some(Ok(())) => {}
        Some(Err(NotChanged::Wrong(why))) => return Err(Problem::Wrong(why)),
        Some(Err(NotChanged::Denied { denied })) => {
            return Ok((StatusCode::UNAUTHORIZED, Json(json!({ "error": denied }))).into_response());
        }
        Some(Err(NotChanged::Failed { failed })) => return Err(Problem::Unavailable(failed)),
        None => return Err(Problem::Unavailable("no node holds the client's session at the moment".to_owned())),
    }
    let what = if qos.is_some() { "added" } else { "removed" };
    let was_there = view.subscriptions.iter().any(|subscription| subscription.filter == filter);
    audit!(
        management.gate, caller, { client = client_id, filter, },
        "{what} the subscription of the client {client_id:?} to {filter:?}"
    );
    let answer = match (qos.is_some(), was_there) {
        (true, true) => "EXISTS",
        (false, false) => "NO_SUB",
        _ => "OK",
    };
    Ok(answer.into_response())
}

/// Names of the BifroMQ services that `GET /services` returns. Each node of Hermod is reported as a provider of all
/// these services.
const SERVICES: [&str; 3] = ["dist.DistService", "inboxservice.InboxService", "retain.RetainService"];

async fn services(_: Viewer) -> Response {
    Json(SERVICES).into_response()
}

async fn landscape(
    _: Viewer,
    State(management): State<Arc<Management>>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let name = need(&headers, "service_name")?;
    if !SERVICES.contains(&name) {
        return Ok((StatusCode::NOT_FOUND, format!("Service not found: {name}")).into_response());
    }
    let server = |node: crate::NodeName| {
        let (host, port) = node.address.rsplit_once(':').unwrap_or((node.address.as_str(), "0"));
        json!({ "hostId": node.id, "id": node.id, "address": host, "port": port.parse::<u16>().unwrap_or(0), "attributes": {}, "groups": [] })
    };
    Ok(Json(management.cluster.nodes().into_iter().map(server).collect::<Vec<_>>()).into_response())
}
