//! Dashboard page with the list of clients.

use super::forms::{Api, Fields, Next, Reply};
use super::{Failure, Frame, InTenant, link, show as page};
use crate::ask;
use crate::cluster::ask_all;
use crate::model::{Event, EventSearch, Order, Search, State as ClientState, TenantClient};
use crate::words::{count, filters, grouped, moment, now_millis, per_second, shell};
use crate::{Management, Problem, events};
use askama::Template;
use axum::extract::Query;
use axum::http::Method;
use axum::response::Html;
use serde::Deserialize;
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};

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
    /// Tenant of the client in `after`; empty for the default one.
    of: String,
    /// Number of clients that the previous action has changed.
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

    /// Returns the path of the page with the same search in another order, or from another client on.
    fn path(&self, order: &str, of: &str, after: &str) -> String {
        let Self { search, state, node, mqtt, .. } = self;
        let fields = [("search", search.as_str()), ("state", state), ("node", node), ("mqtt", mqtt)];
        link(
            "/ui/clients",
            &[fields[0], fields[1], fields[2], fields[3], ("order", order), ("of", of), ("after", after)],
        )
    }

    fn is_all(&self) -> bool {
        [&self.search, &self.state, &self.node, &self.mqtt].into_iter().all(String::is_empty)
    }
}

/// A client in the list. `None` is an unknown value.
struct Row {
    id: String,
    /// `None` for the tenant of the page.
    tenant: Option<String>,
    /// Name of the checkbox that selects the client, which includes its tenant.
    field: String,
    is_connected: bool,
    /// Name of the client's node, or `Disconnected`.
    place: Option<String>,
    user: String,
    address: String,
    mqtt: String,
    since: Option<String>,
    sends: Option<String>,
    gets: Option<String>,
    waiting: Option<String>,
}

impl From<TenantClient> for Row {
    fn from(TenantClient { tenant, client }: TenantClient) -> Self {
        let is_connected = client.state == ClientState::Connected;
        // The session can say that the client is connected, although its node did not answer.
        let is_known = client.connection.is_some() || !is_connected;
        let connection = client.connection.unwrap_or_default();
        let since = match is_connected {
            true => is_known.then_some(connection.since_millis),
            false => client.session.as_ref().and_then(|session| session.asleep_since_millis),
        };
        let waiting = client.session.map(|session| session.waiting_messages);
        Self {
            id: client.client_id,
            field: tenant.as_ref().map_or_else(|| "client".to_owned(), |tenant| format!("client:{tenant}")),
            tenant,
            is_connected,
            place: is_known.then(|| if is_connected { connection.node } else { "Disconnected".to_owned() }),
            user: client.user.unwrap_or_default(),
            address: connection.address,
            mqtt: connection.mqtt,
            since: since.map(|since| moment(since, now_millis())),
            sends: is_known.then(|| per_second(connection.received.messages_per_second)),
            gets: is_known.then(|| per_second(connection.sent.messages_per_second)),
            waiting: waiting.or((!connection.is_persistent).then_some(0)).map(grouped),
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
    InTenant(visitor, management): InTenant,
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
    let (found, next) = management.clients(search, &wanted.of).await?;
    frame.missing = found.missing;
    frame.report("disconnect", |_| format!("{} disconnected.", count(wanted.count, "client")));
    frame.report("end", |_| format!("{} deleted.", count(wanted.count, "session")));
    let next = next.map_or_else(String::new, |(of, after)| wanted.path(&wanted.order, &of, &after));
    let is_plain =
        !wanted.search.is_empty() && [&wanted.state, &wanted.node, &wanted.mqtt].iter().all(|it| it.is_empty());
    let gone = if is_plain && next.is_empty() { management.gone(&wanted.search).await? } else { Vec::new() };
    let nodes = match management.is_confined {
        true => management.cluster.nodes().into_iter().map(|node| node.name).collect(),
        false => health.nodes.into_iter().map(|node| node.name).collect(),
    };
    Ok(page(&ClientsPage {
        says: management.clients_heading(frame.knows_sessions).await,
        frame,
        nodes,
        shown: count(found.clients.len() as u64, "client"),
        clients: found.clients.into_iter().map(Row::from).collect(),
        gone,
        wanted,
        next,
    }))
}

impl Management {
    async fn clients_heading(&self, knows_sessions: bool) -> String {
        // The statistics of the nodes count all tenants.
        if let Some(tenant) = self.tenant() {
            return format!("Clients of the tenant {tenant}");
        }
        let figures = self.nodes_now().await.nodes;
        let (connected, asleep) =
            (figures.iter().map(|it| it.clients).sum(), figures.iter().map(|it| it.sleeping_sessions).sum());
        let are = |value: u64| if value == 1 { "is" } else { "are" };
        let connected = format!("{} {} connected", count(connected, "client"), are(connected));
        match knows_sessions {
            true => format!("{connected}, {} {} disconnected.", grouped(asleep), are(asleep)),
            false => format!("{connected}. The number of disconnected ones is unknown."),
        }
    }

    /// Finds clients that have neither a connection nor a session, such as refused ones, by their events. Returns the
    /// last event of each.
    async fn gone(&self, search: &str) -> Result<Vec<Event>, Problem> {
        let search = EventSearch { search: Some(search.to_owned()), limit: Some(1000), ..EventSearch::default() };
        let mut last = events::list(&*self.cluster, search).await?.events;
        let key =
            |event: &Event| Some((event.tenant.clone().filter(|_| self.tenant().is_none()), event.client_id.clone()?));
        let mut gone = BTreeSet::new();
        last.retain(|event| key(event).is_some_and(|key| gone.insert(key)));
        let mut by_tenant: BTreeMap<Option<String>, Vec<String>> = BTreeMap::new();
        for (tenant, client) in std::mem::take(&mut gone) {
            by_tenant.entry(tenant).or_default().push(client);
        }
        for (tenant, client_ids) in by_tenant.into_iter().take(GONE) {
            let of_other = tenant.clone().map(|tenant| self.of_tenant(tenant, false));
            let cluster = &*of_other.as_deref().unwrap_or(self).cluster;
            let known = ask_all(cluster, &ask::Clients { client_ids: client_ids.clone() }).await.all;
            let known: BTreeSet<String> = known.into_iter().flat_map(|(_, all)| all).map(|it| it.client_id).collect();
            gone.extend(client_ids.into_iter().filter(|id| !known.contains(id)).map(|id| (tenant.clone(), id)));
        }
        last.retain(|event| key(event).is_some_and(|key| gone.contains(&key)));
        last.truncate(GONE);
        Ok(last)
    }
}

/// Disconnects the selected clients or ends their sessions, with one request for each tenant.
pub(super) async fn act(api: Api, fields: Fields) -> Result<Next, Problem> {
    let route = match fields.action() {
        "disconnect" => "disconnect",
        "end" if fields.given("sure").is_some() => "end-sessions",
        "end" => {
            return Err(Problem::Wrong("confirm with the checkbox that the sessions are to be deleted".to_owned()));
        }
        _ => return Err(fields.unknown_action()),
    };
    let mut selected: BTreeMap<Option<&str>, Vec<&str>> = BTreeMap::new();
    for (name, client) in fields.iter().filter(|(name, _)| name.split(':').next() == Some("client")) {
        selected.entry(name.strip_prefix("client:")).or_default().push(client);
    }
    if selected.is_empty() {
        return Err(Problem::Wrong("no client is selected; select clients in the first column".to_owned()));
    }
    let mut changed = 0;
    for (tenant, clients) in selected {
        let (query, body) = (tenant.map(|tenant| ("tenant", tenant)), json!({ "clientIds": clients }));
        match api.send::<Reply>(Method::POST, &["clients", route], query.as_slice(), Some(body)).await {
            Ok(reply) => changed += reply.count,
            Err(problem) if changed == 0 => return Err(problem),
            Err(problem) => {
                let why = format!("the action stopped after {}: {problem}", count(changed, "client"));
                return Err(Problem::Refused(problem.status(), why));
            }
        }
    }
    Ok(Next::open("/ui/clients", &[("did", fields.action()), ("count", &changed.to_string())]))
}
