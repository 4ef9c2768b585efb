//! Dashboard page with the list of clients.

use super::{Actor, Failure, Frame, InTenant, Visitor, link, show as page};
use crate::api::Change;
use crate::ask;
use crate::cluster::ask_all;
use crate::findings::Grade;
use crate::model::{Client, Event, EventSearch, Order, Search, State as ClientState};
use crate::words::{count, filters, shell};
use crate::{Management, Problem, clients, events};
use askama::Template;
use axum::extract::Query;
use axum::response::{Html, Redirect};
use serde::Deserialize;
use std::collections::BTreeSet;

const LIMIT: usize = 25;
/// Maximum number of clients without a connection and a session that a search shows.
const GONE: usize = 10;

/// Fields of the search form; empty ones are ignored.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct SearchForm {
    search: String,
    state: String,
    node: String,
    mqtt: String,
    order: String,
    after: String,
    /// Previous action of the operator, whose result the page shows.
    did: String,
    count: u64,
}

impl SearchForm {
    /// Returns whether a field of the form has this value.
    fn has(&self, field: &str, value: &str) -> bool {
        let of_field = match field {
            "state" => &self.state,
            "node" => &self.node,
            "mqtt" => &self.mqtt,
            _ => &self.order,
        };
        of_field == value
    }

    /// Returns the path of the page with the same search in another order.
    fn path(&self, order: &str, after: &str) -> String {
        let Self { search, state, node, mqtt, .. } = self;
        let fields = [("search", search.as_str()), ("state", state), ("node", node), ("mqtt", mqtt)];
        link("/ui/clients", &[fields[0], fields[1], fields[2], fields[3], ("order", order), ("after", after)])
    }

    fn is_all(&self) -> bool {
        [&self.search, &self.state, &self.node, &self.mqtt].into_iter().all(String::is_empty)
    }
}

struct Row {
    id: String,
    is_connected: bool,
    /// Address of the client's node, or `Disconnected`.
    place: String,
    user: String,
    address: String,
    mqtt: String,
    since: u64,
    sends: f64,
    gets: f64,
    waiting: u64,
}

impl From<Client> for Row {
    fn from(client: Client) -> Self {
        let connection = client.connection.unwrap_or_default();
        let session = client.session.unwrap_or_default();
        let is_connected = client.state == ClientState::Connected;
        Self {
            id: client.client_id,
            is_connected,
            place: if is_connected { connection.node } else { "Disconnected".to_owned() },
            user: client.user.unwrap_or_default(),
            address: connection.address,
            mqtt: connection.mqtt,
            since: if is_connected { connection.since_millis } else { session.asleep_since_millis.unwrap_or_default() },
            sends: connection.received.messages_per_second,
            gets: connection.sent.messages_per_second,
            waiting: session.waiting_messages,
        }
    }
}

#[derive(Template)]
#[template(path = "clients.html")]
struct ClientsPage {
    frame: Frame,
    says: String,
    wanted: SearchForm,
    nodes: Vec<String>,
    clients: Vec<Row>,
    /// Last events of clients that match the search, but have neither a connection nor a session.
    gone: Vec<Event>,
    shown: String,
    next: String,
}

pub(super) async fn show(
    InTenant(visitor, management): InTenant<Visitor>,
    Query(wanted): Query<SearchForm>,
) -> Result<Html<String>, Failure> {
    let some = |text: &String| (!text.is_empty()).then(|| text.clone());
    let program = link("/api/v1/clients", &[("search", &wanted.search), ("state", &wanted.state), ("limit", "25")]);
    let part = some(&wanted.search).map_or_else(String::new, |part| format!(" {}", shell(&part)));
    let terminal = format!("hermod clients{part}");
    let (mut frame, health) = management.frame(&visitor, "/ui/clients", terminal, program).await?;
    let search = Search {
        search: some(&wanted.search),
        state: match wanted.state.as_str() {
            "connected" => Some(ClientState::Connected),
            "asleep" => Some(ClientState::Asleep),
            _ => None,
        },
        node: some(&wanted.node),
        mqtt: some(&wanted.mqtt),
        order: Order::named(&wanted.order),
        after: some(&wanted.after),
        limit: Some(LIMIT),
    };
    let found = clients::list(&*management.cluster, &search).await?;

    frame.missing = found.missing;
    frame.done = match wanted.did.as_str() {
        "disconnect" => Some(format!("{} disconnected.", count(wanted.count, "client"))),
        "end" => Some(format!("{} deleted.", count(wanted.count, "session"))),
        _ => None,
    };
    let next = found.next.map_or_else(String::new, |next| wanted.path(&wanted.order, &next));
    let is_plain =
        !wanted.search.is_empty() && [&wanted.state, &wanted.node, &wanted.mqtt].iter().all(|it| it.is_empty());
    let gone = if is_plain && next.is_empty() { management.gone(&wanted.search).await? } else { Vec::new() };
    let nodes = match management.is_confined {
        true => management.cluster.nodes().into_iter().map(|node| node.name).collect(),
        false => health.nodes.into_iter().map(|node| node.name).collect(),
    };
    Ok(page(&ClientsPage {
        frame,
        says: management.clients_heading().await,
        nodes,
        shown: count(found.clients.len() as u64, "client"),
        clients: found.clients.into_iter().map(Row::from).collect(),
        gone,
        wanted,
        next,
    }))
}

impl Management {
    async fn clients_heading(&self) -> String {
        // The statistics of the nodes count all tenants.
        if let Some(tenant) = self.tenant() {
            return format!("Clients of the tenant {tenant}");
        }
        let figures = self.nodes_now().await.nodes;
        let (connected, asleep) =
            (figures.iter().map(|it| it.clients).sum(), figures.iter().map(|it| it.sleeping_sessions).sum());
        let are = |value: u64| if value == 1 { "is" } else { "are" };
        let (clients, others) = (count(connected, "client"), crate::words::grouped(asleep));
        format!("{clients} {} connected, {others} {} disconnected.", are(connected), are(asleep))
    }

    /// Finds clients that have neither a connection nor a session, such as refused ones, by their events. Returns the
    /// last event of each.
    async fn gone(&self, search: &str) -> Result<Vec<Event>, Problem> {
        let search = EventSearch { search: Some(search.to_owned()), limit: Some(1000), ..EventSearch::default() };
        let mut seen = BTreeSet::new();
        let mut last = events::list(&*self.cluster, search).await?.events;
        // Without a tenant, the page lists only the clients of the default one.
        last.retain(|event| self.tenant().is_some() || event.tenant.is_none());
        last.retain(|event| event.client_id.as_ref().is_some_and(|client| seen.insert(client.clone())));
        let client_ids: Vec<String> = seen.into_iter().collect();
        let known = ask_all(&*self.cluster, &ask::Clients { client_ids }).await.all;
        let known: BTreeSet<String> =
            known.into_iter().flat_map(|(_, clients)| clients).map(|client| client.client_id).collect();
        last.retain(|event| event.client_id.as_ref().is_some_and(|client| !known.contains(client)));
        last.truncate(GONE);
        Ok(last)
    }
}

/// Disconnects the selected clients or ends their sessions. The request body contains the field `client` several times,
/// which [`axum::Form`] can't parse.
pub(super) async fn act(
    InTenant(Actor(caller), management): InTenant<Actor>,
    body: String,
) -> Result<Redirect, Failure> {
    let fields: Vec<(String, String)> = form_urlencoded::parse(body.as_bytes()).into_owned().collect();
    let value = |name: &str| fields.iter().find(|(key, _)| key == name).map_or("", |(_, value)| value.as_str());
    let clients: Vec<String> = fields.iter().filter(|(key, _)| key == "client").map(|(_, id)| id.clone()).collect();
    if clients.is_empty() {
        return Err(Problem::Wrong("No client is selected. Select clients in the first column.".to_owned()).into());
    }
    let (change, did) = match value("do") {
        "end" if value("sure") == "yes" => (Change::EndSession, "end"),
        "end" => {
            let why =
                "Deleting a session discards its queued messages, which can't be undone. Confirm it with “I am sure”.";
            return Err(Problem::Wrong(why.to_owned()).into());
        }
        _ => (Change::Disconnect, "disconnect"),
    };
    let done = management.change_clients(&caller, change, clients).await?;
    Ok(Redirect::to(&format!("/ui/clients?did={did}&count={done}")))
}
