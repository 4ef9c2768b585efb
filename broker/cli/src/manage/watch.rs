//! `hermod events`, `hermod trace` and `hermod top`: show recent events, the packets of a client or topic, and the
//! busiest clients.

use super::table::{Table, shown};
use super::{InTenant, output, path, read, warn_of};
use crate::CliError;
use clap::{ArgGroup, Args};
use management::model::{EventPage, Incidents, NodeFigures, NodeList, Order, TenantClient, TopClients, Trace};
use management::words::{clock_of, grouped, moment, now_millis, per_second};
use std::io::IsTerminal;
use std::time::Duration;

/// Time between two requests of `hermod trace` for newly traced packets.
const TRACE_EVERY: Duration = Duration::from_millis(500);
/// Maximum number of problems of clients that `hermod events` lists.
const TITLES: usize = 10;
/// Time between two updates of `hermod top`.
const TOP_EVERY: Duration = Duration::from_secs(5);

/// List recent events, such as new connections, refused connections and lost messages
#[derive(Args, Debug)]
pub struct EventsArgs {
    /// Show only events for this client id
    #[arg(long)]
    client: Option<String>,
    /// Show only events whose client id, user or address contains this text
    #[arg(long)]
    search: Option<String>,
    /// Show only events of this kind
    #[arg(long, value_parser = ["connected", "disconnected", "refused", "denied", "dropped", "leaderChanged", "rangeRecovered", "historyGaveWay", "alarmBegan", "alarmEnded", "changed"])]
    kind: Option<String>,
    /// Maximum number of events
    #[arg(long, default_value_t = 50)]
    limit: usize,
    #[command(flatten)]
    access: InTenant,
}

impl EventsArgs {
    /// Runs `hermod events`.
    ///
    /// # Errors
    /// Fails if the node can't be reached or refuses the request.
    pub fn run(&self) -> Result<(), CliError> {
        let limit = self.limit.to_string();
        let parameters = [
            ("clientId", self.client.as_deref()),
            ("search", self.search.as_deref()),
            ("event", self.kind.as_deref()),
            ("limit", Some(limit.as_str())),
        ];
        let node = self.access.node()?;
        let answer = node.get(&path("/events", &parameters))?;
        let is_all = parameters[..3].iter().all(|(_, value)| value.is_none());
        // An older release does not know this request.
        let incidents = if is_all && !self.access.json { node.get("/api/v1/incidents").ok() } else { None };
        let incidents: Incidents = incidents.and_then(|found| read(found).ok()).unwrap_or_default();
        self.access.print(answer, |page: EventPage| {
            warn_of(&page.missing);
            let table = events_table(page);
            let mut text = if table.is_empty() { "no event matches\n".to_owned() } else { table.to_string() };
            let titles = management::titles(&incidents);
            if !titles.is_empty() {
                text.push_str("\nworth a look in the last hour:\n");
                titles.iter().take(TITLES).for_each(|title| text.push_str(&format!("  {}\n", shown(title))));
            }
            text
        })
    }
}

/// Returns events as a table. The newest one is last, because a terminal shows the end of the output.
pub(super) fn events_table(page: EventPage) -> Table {
    let now = now_millis();
    let mut table = Table::new(["time (UTC)", "node", "tenant", "client", "address", "event"]);
    for event in page.events.into_iter().rev() {
        let [client, address] = [event.client_id, event.address].map(|text| text.unwrap_or_else(|| "-".to_owned()));
        table.row([
            moment(event.at_millis, now),
            event.node,
            event.tenant.unwrap_or_default(),
            client,
            address,
            event.text,
        ]);
    }
    table.hide_unused_tenants();
    table
}

/// Trace packets for a client or topic across all nodes
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod trace --client historian-2
  hermod trace --topic 'site/north/#'")]
#[command(group(ArgGroup::new("traced").args(["client", "topic"]).required(true).multiple(true)))]
pub struct TraceArgs {
    /// Client id
    #[arg(long)]
    client: Option<String>,
    /// Topic or topic filter
    #[arg(long)]
    topic: Option<String>,
    #[command(flatten)]
    access: InTenant,
}

impl TraceArgs {
    /// Runs `hermod trace` until it is interrupted.
    ///
    /// # Errors
    /// Fails if the node can't be reached or refuses the request.
    pub fn run(&self) -> Result<(), CliError> {
        let node = self.access.node()?;
        let mut after: Option<String> = None;
        loop {
            let parameters =
                [("client", self.client.as_deref()), ("topic", self.topic.as_deref()), ("after", after.as_deref())];
            let trace: Trace = read(node.get(&path("/trace", &parameters))?)?;
            if after.is_none() {
                warn_of(&trace.missing);
            }
            if trace.lost > 0 {
                output::warn(format_args!(
                    "{} steps of the trace are missing, because a node stores only the latest steps",
                    grouped(trace.lost)
                ));
            }
            for step in trace.steps {
                if self.access.json {
                    output::line(serde_json::json!(step))?;
                    continue;
                }
                let (client, topic) = (step.client_id.unwrap_or_default(), step.topic.unwrap_or_default());
                let at = format!("{}.{:03}", clock_of(step.at_millis), step.at_millis % 1000);
                output::line(format_args!(
                    "{at}  {}  {}  {}  {}",
                    step.node,
                    shown(&client),
                    shown(&topic),
                    step.text
                ))?;
            }
            if output::is_closed() {
                return Ok(());
            }
            after = Some(trace.next);
            std::thread::sleep(TRACE_EVERY);
        }
    }
}

/// Show the clients with the highest message rates and the longest queues
///
/// In a terminal, the lists refresh every 5 s until you press Ctrl-C. When piped, they are printed once. They cover all
/// tenants unless --tenant is given.
#[derive(Args, Debug)]
pub struct TopArgs {
    /// Print the lists once and exit
    #[arg(long)]
    once: bool,
    /// Number of clients in each list
    #[arg(long, default_value_t = 10)]
    limit: usize,
    #[command(flatten)]
    access: InTenant,
}

impl TopArgs {
    /// Runs `hermod top`.
    ///
    /// # Errors
    /// Fails if the node can't be reached or refuses the request.
    pub fn run(&self) -> Result<(), CliError> {
        let node = self.access.node()?;
        let limit = self.limit.to_string();
        let is_once = self.once || self.access.json || !std::io::stdout().is_terminal();
        loop {
            let lists = ["sends", "gets", "waiting"].map(|order| {
                let ask = |route| node.get(&path(route, &[("order", Some(order)), ("limit", Some(&limit))]));
                let answer = match ask("/top") {
                    // An older release lists only one tenant.
                    Err(CliError::Answered { status: 404, .. }) => ask("/clients")?,
                    answer => answer?,
                };
                Ok::<_, CliError>((order, answer))
            });
            let lists = lists.into_iter().collect::<Result<Vec<_>, _>>()?;
            if self.access.json {
                return output::line(serde_json::json!(
                    lists.into_iter().collect::<std::collections::BTreeMap<_, _>>()
                ));
            }
            let mut text = match node.get("/api/v1/nodes") {
                // The token of a tenant may not read the figures of the nodes.
                Err(CliError::Answered { status: 403, .. }) => String::new(),
                answer => summary(read(answer?)?),
            };
            for (order, answer) in lists {
                text.push_str(&top(order, read(answer)?));
            }
            if text.is_empty() {
                text.push_str("no client is busy\n");
            }
            // The escape sequences clear the screen and move the cursor to its top.
            output::print(format_args!("{}{text}", if is_once { "" } else { "\x1b[2J\x1b[H" }))?;
            if is_once {
                return Ok(());
            }
            std::thread::sleep(TOP_EVERY);
        }
    }
}

fn summary(mut nodes: NodeList) -> String {
    warn_of(&nodes.missing);
    // Nodes of release 0.1.0 answer without names.
    let name = |node: &NodeFigures| if node.name.is_empty() { node.address.clone() } else { node.name.clone() };
    nodes.nodes.sort_by_key(name);
    let mut table = Table::new(["node", "clients", "received/s", "sent/s", "lost in 10 s"]);
    for node in nodes.nodes {
        let last = node.history.last().cloned().unwrap_or_default();
        let lost: u64 = last.dropped.values().sum();
        table.row([
            name(&node),
            grouped(node.clients),
            per_second(last.received),
            per_second(last.sent),
            grouped(lost),
        ]);
    }
    table.to_string()
}

fn top(order: &str, page: TopClients) -> String {
    let title = match order {
        "sends" => "publishes most",
        "gets" => "receives most",
        _ => "most waiting",
    };
    let mut table = Table::new([title, "tenant", "node", if order == "waiting" { "waiting" } else { "messages/s" }]);
    let is_busy = |it: &TenantClient| Order::named(order).is_some_and(|order| order.of(&it.client) > 0.0);
    for TenantClient { tenant, client } in page.clients.into_iter().filter(is_busy) {
        let connection = client.connection.unwrap_or_default();
        let value = match order {
            "sends" => per_second(connection.received.messages_per_second),
            "gets" => per_second(connection.sent.messages_per_second),
            _ => grouped(client.session.map_or(0, |session| session.waiting_messages)),
        };
        let at = if connection.node.is_empty() { "disconnected".to_owned() } else { connection.node };
        table.row([client.client_id, tenant.unwrap_or_default(), at, value]);
    }
    table.hide_unused_tenants();
    if table.is_empty() { String::new() } else { format!("\n{table}") }
}
