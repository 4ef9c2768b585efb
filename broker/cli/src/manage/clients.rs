//! `hermod clients`, `hermod sessions` and `hermod client`: list, show and disconnect clients.

use super::super::ask::confirmed;
use super::table::{Table, shown};
use super::watch::events_table;
use super::{InTenant, escape, output, path, read, warn_of};
use crate::CliError;
use clap::Args;
use management::model::{Client, ClientPage, ClientView, State};
use management::words::{count, duration, grouped, moment, now_millis, per_second, size};
use serde_json::{Value, json};

/// List connected and disconnected clients across the cluster
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod clients                    shows the first 100 clients
  hermod clients pump --connected   shows connected clients with `pump` in their id, user or address
  hermod clients --order sends      lists the busiest publishers first")]
pub struct ClientsArgs {
    /// Text to find in the client id, username or address. Default: all clients
    search: Option<String>,
    /// Show only connected clients
    #[arg(long)]
    connected: bool,
    /// Show only disconnected clients with a persistent session
    #[arg(long, conflicts_with = "connected")]
    asleep: bool,
    /// Show only clients on this node, given by address or id prefix
    #[arg(long)]
    node: Option<String>,
    /// Sort in descending order by `sends` (messages per second from the client), `gets` (messages per second to the
    /// client) or `waiting` (queued messages)
    #[arg(long, value_parser = ["sends", "gets", "waiting"])]
    order: Option<String>,
    /// Maximum number of rows; 0 shows all
    #[arg(long, default_value_t = 100)]
    limit: usize,
    #[command(flatten)]
    access: InTenant,
}

impl ClientsArgs {
    /// Runs `hermod clients`.
    ///
    /// # Errors
    /// Fails if the node can't be reached or refuses the request.
    pub fn run(&self) -> Result<(), CliError> {
        let state = if self.connected { Some("connected") } else { self.asleep.then_some("asleep") };
        let same = [
            ("search", self.search.as_deref()),
            ("state", state),
            ("node", self.node.as_deref()),
            ("order", self.order.as_deref()),
        ];
        list(&self.access, &same, self.limit, false)
    }
}

/// List the sessions of disconnected clients
#[derive(Args, Debug)]
pub struct SessionsArgs {
    /// Text to find in the client id or username. Default: all sessions
    search: Option<String>,
    /// Sort by queue length, longest first
    #[arg(long)]
    fullest: bool,
    /// Maximum number of rows; 0 shows all
    #[arg(long, default_value_t = 100)]
    limit: usize,
    #[command(flatten)]
    access: InTenant,
}

impl SessionsArgs {
    /// Runs `hermod sessions`.
    ///
    /// # Errors
    /// Fails if the node can't be reached or refuses the request.
    pub fn run(&self) -> Result<(), CliError> {
        let order = self.fullest.then_some("waiting");
        list(
            &self.access,
            &[("search", self.search.as_deref()), ("state", Some("asleep")), ("order", order)],
            self.limit,
            true,
        )
    }
}

/// Prints clients page by page, so that a long list needs little memory.
fn list(access: &InTenant, same: &[(&str, Option<&str>)], limit: usize, of_sessions: bool) -> Result<(), CliError> {
    let node = access.node()?;
    let (mut left, mut after, mut is_first) = (if limit == 0 { usize::MAX } else { limit }, None::<String>, true);
    loop {
        let wanted = left.min(1000).to_string();
        let mut parameters = same.to_vec();
        parameters.extend([("limit", Some(wanted.as_str())), ("after", after.as_deref())]);
        let page: ClientPage = read(node.get(&path("/clients", &parameters))?)?;
        warn_of(&page.missing);
        left -= page.clients.len().min(left);
        if access.json {
            for client in &page.clients {
                output::line(json!(client))?;
            }
        } else {
            output::print(table(&page.clients, of_sessions, is_first))?;
        }
        is_first &= page.clients.is_empty();
        match page.next {
            _ if output::is_closed() => return Ok(()),
            Some(next) if left > 0 => after = Some(next),
            Some(_) if !access.json => {
                return output::line("the list has more rows; see --limit, or search for a part of the name");
            }
            _ if is_first && !access.json => {
                return output::line(if of_sessions { "no session matches" } else { "no client matches" });
            }
            _ => return Ok(()),
        }
    }
}

fn table(clients: &[Client], of_sessions: bool, with_titles: bool) -> String {
    let now = now_millis();
    let mut table = match of_sessions {
        true => Table::new(["client", "user", "began (UTC)", "ends (UTC)", "subscriptions", "waiting", "size"]),
        false => Table::new(["client", "node", "user", "address", "since (UTC)", "sends/s", "gets/s", "waiting"]),
    };
    for client in clients {
        let (connection, session) =
            (client.connection.clone().unwrap_or_default(), client.session.clone().unwrap_or_default());
        let user = client.user.clone().unwrap_or_else(|| "-".to_owned());
        if of_sessions {
            let ends = session.ends_at_millis.map_or_else(|| "never".to_owned(), |at| moment(at, now));
            let began = moment(session.since_millis, now);
            table.row([
                client.client_id.clone(),
                user,
                began,
                ends,
                grouped(session.subscriptions),
                grouped(session.waiting_messages),
                size(session.waiting_bytes),
            ]);
        } else {
            let is_connected = client.state == State::Connected;
            let since =
                if is_connected { connection.since_millis } else { session.asleep_since_millis.unwrap_or_default() };
            table.row([
                client.client_id.clone(),
                if is_connected { connection.node } else { "disconnected".to_owned() },
                user,
                if connection.address.is_empty() { "-".to_owned() } else { connection.address },
                moment(since, now),
                per_second(connection.received.messages_per_second),
                per_second(connection.sent.messages_per_second),
                grouped(session.waiting_messages),
            ]);
        }
    }
    match (table.is_empty(), with_titles) {
        (true, _) => String::new(),
        (_, true) => table.to_string(),
        (_, false) => table.without_titles(),
    }
}

/// Show a client, disconnect it, or delete its session
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod client historian-2
  hermod client historian-2 --waiting 300
  hermod client historian-2 --disconnect")]
pub struct ClientArgs {
    /// Client id
    client: String,
    /// Disconnect the client. Most clients reconnect immediately; use `hermod ban` to prevent that
    #[arg(long)]
    disconnect: bool,
    /// Disconnect the client and delete its session, including subscriptions and queued messages. Messages queued for a
    /// shared subscription go to its other members
    #[arg(long, conflicts_with = "disconnect")]
    end_session: bool,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
    /// Maximum number of queued messages to show
    #[arg(long, value_name = "COUNT", default_value_t = 10)]
    waiting: usize,
    #[command(flatten)]
    access: InTenant,
}

impl ClientArgs {
    /// Runs `hermod client`.
    ///
    /// # Errors
    /// Fails if the node can't be reached or refuses the request, or if there is no such client.
    pub fn run(&self) -> Result<(), CliError> {
        let node = self.access.node()?;
        if self.disconnect {
            node.post(&format!("/api/v1/clients/{}/disconnect", escape(&self.client)), &Value::Null)?;
            return output::line(format_args!("{} was disconnected", shown(&self.client)));
        }
        let one = format!("/clients/{}", escape(&self.client));
        let messages = self.waiting.to_string();
        let found = node.get(&path(&one, &[("messages", Some(&messages))]))?;
        if self.end_session {
            let view: ClientView = read(found)?;
            let waiting = view.client.session.map_or(0, |session| session.waiting_messages);
            let question =
                format!("Delete the session of {} with {}?", shown(&self.client), count(waiting, "waiting message"));
            if !self.yes && !confirmed(&question, "--yes")? {
                return output::line("nothing was changed");
            }
            node.post("/api/v1/clients/end-sessions", &json!({ "clientIds": [self.client] }))?;
            return output::line(format_args!("the session of {} was deleted", shown(&self.client)));
        }
        let events = read(node.get(&path("/events", &[("clientId", Some(&self.client)), ("limit", Some("10"))]))?)?;
        self.access.print(found, |view: ClientView| {
            warn_of(&view.missing);
            let events = events_table(events);
            render(&view) + &if events.is_empty() { String::new() } else { format!("\n{events}") }
        })
    }
}

fn render(view: &ClientView) -> String {
    let mut out = String::new();
    let now = now_millis();
    let ClientView { client, subscriptions, will, waiting, waiting_max, .. } = view;
    let mut fact = |name: &str, value: String| out.push_str(&format!("{name:<15} {}\n", shown(&value)));
    fact("client", client.client_id.clone());
    fact("user", client.user.clone().unwrap_or_else(|| "none".to_owned()));
    match &client.connection {
        None => fact("state", "disconnected".to_owned()),
        Some(it) => {
            fact(
                "state",
                format!("connected to {} for {}", it.node, duration(now.saturating_sub(it.since_millis) / 1000)),
            );
            let listener = if it.listener.is_empty() { String::new() } else { format!(" at {}", it.listener) };
            fact("address", format!("{}, MQTT {} over {}{listener}", it.address, it.mqtt, it.transport));
            fact("keep-alive", format!("{} s", it.keep_alive_seconds));
            for (name, flow) in [("publishes", it.received), ("receives", it.sent)] {
                let per_second = per_second(flow.messages_per_second);
                fact(
                    name,
                    format!(
                        "{per_second} messages/s; {} with {} since it connected",
                        count(flow.messages, "message"),
                        size(flow.bytes)
                    ),
                );
            }
            if it.dropped > 0 {
                fact("lost", format!("{} to this client", count(it.dropped, "message")));
            }
        }
    }
    if let Some(session) = &client.session {
        let messages = match waiting_max {
            Some(max) => format!("{} of at most {}", grouped(session.waiting_messages), count(*max, "message")),
            None => count(session.waiting_messages, "message"),
        };
        fact("session", format!("since {} UTC", moment(session.since_millis, now)));
        fact("waiting", format!("{messages}, {}", size(session.waiting_bytes)));
    }
    if let Some(will) = will {
        fact("will", format!("{}: {}", will.topic, will.payload));
    }
    let mut filters = Table::new(["subscription", "qos"]);
    subscriptions.iter().for_each(|it| filters.row([it.filter.clone(), it.qos.to_string()]));
    let mut messages = Table::new(["waiting message", "qos", "payload"]);
    waiting.iter().for_each(|it| messages.row([it.topic.clone(), it.qos.to_string(), it.payload.to_string()]));
    for table in [filters, messages].iter().filter(|table| !table.is_empty()) {
        out.push_str(&format!("\n{table}"));
    }
    out
}
