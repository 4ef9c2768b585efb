//! `hermod stream`: creates, shows, reads, changes and deletes streams, and moves their groups.

use super::table::{Table, shown};
use super::{InTenant, escape, name_last_backup, output, path, read, warn_of};
use crate::CliError;
use crate::ask::{confirmed, is_agreed};
use crate::node::Node;
use clap::{Args, Subcommand};
use management::model::{
    BlockingMessage, Stream, StreamGroup, StreamMessage, StreamPage, StreamSettings, UnreadMessages,
};
use management::words::{count, duration, grouped, instant, size};
use serde_json::{Value, json};

/// Manage streams, which store messages for consumer groups
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod stream create telemetry 'dev/+/data/#' --keep 7d --max-size 5GB
  hermod sub -q 1 -t '$share/stream:telemetry:billing/dev/#'    # a worker of the group billing
  hermod stream show telemetry
  hermod stream read telemetry 'dev/42/#' --from -1h --to -50m
  hermod stream seek telemetry billing --to 2026-12-01T08:00Z
  hermod stream skip telemetry billing    # skip the one message that blocks the group")]
pub struct StreamArgs {
    #[command(subcommand)]
    command: StreamCommand,
    #[command(flatten)]
    access: InTenant,
}

#[derive(Debug, Subcommand)]
enum StreamCommand {
    /// Create a stream, which stores messages published from now on
    Create {
        #[command(flatten)]
        settings: Changeable,
        /// Number of partitions (8, 16, 32 or 64), which limits the active workers per consumer group. Default: 16
        #[arg(long, value_name = "NUMBER")]
        partitions: Option<u8>,
        /// Partition key: `client` for the publisher's client id, or `topic:N` for the first N topic levels. Messages
        /// with the same key stay in order. Default: client
        #[arg(long)]
        key: Option<String>,
    },
    /// List the streams
    List,
    /// Show a stream and the lag of its consumer groups
    Show {
        /// Name of the stream
        name: String,
    },
    /// Print stored messages in chronological order
    Read(ReadArgs),
    /// Move a consumer group to another position. Its workers continue from there immediately
    Seek {
        /// Name of the stream
        name: String,
        /// Name of the consumer group
        group: String,
        /// New position: `first`, `now`, a relative time such as -1h, or a timestamp such as 2026-12-01T08:00Z
        #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
        to: String,
        /// The consumer group's topic filter, if several groups share its name
        #[arg(long)]
        filter: Option<String>,
        /// Don't ask before skipping unread messages
        #[arg(long)]
        yes: bool,
    },
    /// Skip the one message that blocks a consumer group, as shown by `hermod stream show`
    Skip(SkipArgs),
    /// Change a stream's topics or retention. Reducing retention deletes messages immediately
    Change {
        #[command(flatten)]
        settings: Changeable,
        /// Don't ask before deleting unread messages
        #[arg(long)]
        yes: bool,
    },
    /// Delete a stream with its messages and consumer groups, or a single group
    Delete {
        /// Name of the stream
        name: String,
        /// Delete only this consumer group, which must have no workers
        #[arg(long, value_name = "NAME")]
        group: Option<String>,
        /// The consumer group's topic filter, if several groups share its name
        #[arg(long, requires = "group")]
        filter: Option<String>,
        /// Skip the confirmation prompt
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Args, Debug)]
struct Changeable {
    /// Name of the stream
    name: String,
    /// Topic filters of the messages to store
    #[arg(value_name = "FILTER")]
    topics: Vec<String>,
    /// Retention period, such as 36h. Default for a new stream: 7d
    #[arg(long, value_name = "TIME")]
    keep: Option<String>,
    /// Size above which the oldest messages are removed, such as 500MB. Default for a new stream: 1GB
    #[arg(long, value_name = "SIZE")]
    max_size: Option<String>,
}

impl Changeable {
    fn settings(&self) -> StreamSettings {
        let (name, topics, keep) = (self.name.clone(), self.topics.clone(), self.keep.clone());
        StreamSettings { name, topics, keep, max_size: self.max_size.clone(), partitions: None, key: None }
    }
}

#[derive(Args, Debug)]
struct SkipArgs {
    /// Name of the stream
    name: String,
    /// Name of the consumer group
    group: String,
    /// The consumer group's topic filter, if several groups share its name
    #[arg(long)]
    filter: Option<String>,
    /// Skip the group's next message in this partition instead
    #[arg(long, value_name = "NUMBER", requires = "offset")]
    partition: Option<u8>,
    /// Offset of that message
    #[arg(long, value_name = "NUMBER", requires = "partition")]
    offset: Option<u64>,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
}

#[derive(Args, Debug)]
struct ReadArgs {
    /// Name of the stream
    name: String,
    /// Topic or topic filter. Default: all messages, including topics that start with `$`
    filter: Option<String>,
    /// Start position: `first`, a relative time such as -1h, or a timestamp such as 2026-12-01T08:00Z
    #[arg(long, value_name = "TIME", default_value = "first", allow_hyphen_values = true)]
    from: String,
    /// End position, in the same format
    #[arg(long, value_name = "TIME", default_value = "now", allow_hyphen_values = true)]
    to: String,
    /// Maximum number of messages; 0 prints all
    #[arg(long, default_value_t = 100)]
    limit: usize,
}

fn list(streams: Vec<Stream>) -> String {
    streams.iter().take(1).for_each(|stream| warn_of(&stream.missing));
    let mut table = Table::new(["stream", "topics", "messages", "stored", "keep", "groups"]);
    for stream in streams {
        let (topics, messages, fill) = (stream.topics.join(" "), grouped(stream.messages), stream.fill());
        table.row([
            stream.name,
            topics,
            messages,
            fill,
            duration(stream.keep_seconds),
            stream.groups.len().to_string(),
        ]);
    }
    if table.is_empty() {
        "there are no streams; `hermod stream create` creates one\n".into()
    } else {
        table.to_string()
    }
}

fn line(message: &StreamMessage) -> String {
    format!("{}  {}  {}", instant(message.time_millis), shown(&message.topic), shown(&message.payload.to_string()))
}

/// Describes a message with its place and its publisher, in two lines.
fn located(message: &StreamMessage) -> String {
    let StreamMessage { partition, offset, publisher, .. } = message;
    let publisher = publisher.as_ref().map(|client| format!(", from client {client:?}")).unwrap_or_default();
    format!("offset {offset} in partition {partition}{publisher}:\n  {}", line(message))
}

/// Returns the lines below the table that explain the figures of a group.
fn remarks(group: &StreamGroup) -> String {
    let name = &group.name;
    let others = format!(
        "\nthe lag of {name} is still being counted, and may include messages outside its filter {}\n",
        shown(&group.filter)
    );
    let blocked = group.blocked_by.as_ref().map(|BlockingMessage { failures, message }| {
        let (times, message) = (count(u64::from(*failures), "time"), located(message));
        format!(
            "\n{name} is blocked: its workers have failed {times} at {message}\n\
             if they can't process this message, `hermod stream skip` skips it\n"
        )
    });
    group.includes_other_topics.then_some(others).into_iter().chain(blocked).collect()
}

fn show(stream: Stream) -> String {
    warn_of(&stream.missing);
    let (Stream { name, partitions, key, .. }, topics) = (&stream, shown(&stream.topics.join(" ")));
    let (messages, fill, keep) = (count(stream.messages, "message"), stream.fill(), duration(stream.keep_seconds));
    let stored = match stream.messages == 0 && !stream.missing.is_empty() {
        true => format!("up to {}", size(stream.max_bytes)),
        false => format!("{messages}, {fill}"),
    };
    let head = format!("{name}  {topics}\n{stored}; kept for {keep}; {partitions} partitions by {key}\n");
    let mut table = Table::new(["group", "filter", "workers", "waiting", "oldest waiting", "lost"]);
    for group in &stream.groups {
        let lag = if group.is_at_risk() { format!("{} (soon removed)", group.lag()) } else { group.lag() };
        let (workers, waiting) = (group.workers.len().to_string(), grouped(group.waiting));
        table.row([group.name.clone(), group.filter.clone(), workers, waiting, lag, grouped(group.lost)]);
    }
    match table.is_empty() {
        true if !stream.missing.is_empty() => head,
        true => format!(
            "{head}no group reads it; a worker subscribes to '$share/stream:{name}:GROUP/{}' with QoS 1\n",
            stream.example_filter()
        ),
        false => format!("{head}\n{table}{}", stream.groups.iter().map(remarks).collect::<String>()),
    }
}

fn fetch(node: &Node, name: &str) -> Result<Stream, CliError> {
    read(node.get(&format!("/api/v1/streams/{}", escape(name)))?)
}

fn group_path(name: &str, group: &str) -> String {
    format!("/streams/{}/groups/{}", escape(name), escape(group))
}

/// Returns the groups that a command means by a name and an optional filter.
fn named(stream: Stream, name: &str, filter: Option<&str>) -> impl Iterator<Item = StreamGroup> {
    stream.groups.into_iter().filter(move |group| group.name == name && filter.is_none_or(|it| it == group.filter))
}

/// Describes the unread messages that deleting these groups discards.
fn waiting(groups: impl IntoIterator<Item = StreamGroup>) -> Option<String> {
    summary(groups.into_iter().map(|StreamGroup { name, filter, waiting, includes_other_topics, .. }| UnreadMessages {
        group: name,
        filter,
        messages: waiting,
        includes_other_topics,
    }))
}

fn discards(unread: Option<&str>) -> String {
    unread.map(|unread| format!(" This discards {unread}.")).unwrap_or_default()
}

fn summary(unread: impl Iterator<Item = UnreadMessages>) -> Option<String> {
    let texts: Vec<_> = unread.filter(|unread| unread.messages > 0).map(|unread| unread.text()).collect();
    (!texts.is_empty()).then(|| management::words::list(&texts))
}

/// Describes the unread messages that a change would discard for the groups that `is_meant` selects.
fn unread(
    node: &Node,
    name: &str,
    change: &[(&str, Option<&str>)],
    is_meant: impl Fn(&UnreadMessages) -> bool,
) -> Result<Option<String>, CliError> {
    if change.iter().all(|(_, value)| value.is_none_or(|value| value == "first")) {
        return Ok(None);
    }
    match node.get(&path(&format!("/streams/{}/unread", escape(name)), change)) {
        Ok(answer) => Ok(summary(read::<Vec<UnreadMessages>>(answer)?.into_iter().filter(is_meant))),
        // Nodes of release 0.3.0 lack the route, and during their upgrade a range may be unable to count.
        Err(CliError::Answered { status: 404 | 503, .. }) => {
            let has_unread = fetch(node, name)?.groups.iter().any(|group| group.waiting > 0);
            Ok(has_unread.then(|| "any unread messages that this affects".to_owned()))
        }
        Err(error) => Err(error),
    }
}

impl StreamArgs {
    /// Runs `hermod stream`.
    ///
    /// # Errors
    /// Fails if the node can't be reached or refuses the request.
    pub fn run(&self) -> Result<(), CliError> {
        let node = self.access.node()?;
        let answer = match &self.command {
            StreamCommand::Create { settings, partitions, key } => {
                let settings = StreamSettings { partitions: *partitions, key: key.clone(), ..settings.settings() };
                node.post("/api/v1/streams", &json!(settings))?
            }
            StreamCommand::Change { settings, yes } => {
                let change = [("keep", settings.keep.as_deref()), ("maxSize", settings.max_size.as_deref())];
                let unread = unread(&node, &settings.name, &change, |_| true)?;
                return self.discard(unread, *yes, || node.put("/api/v1/streams", &json!(settings.settings())));
            }
            StreamCommand::Skip(skip) => return self.skip(&node, skip),
            StreamCommand::List => return self.access.print(node.get("/api/v1/streams")?, list),
            StreamCommand::Show { name } => node.get(&format!("/api/v1/streams/{}", escape(name)))?,
            StreamCommand::Read(search) => return self.read(&node, search),
            StreamCommand::Seek { name, group, to, filter, yes } => {
                let is_meant = |it: &UnreadMessages| it.group == *group && filter.iter().all(|own| *own == it.filter);
                let unread = unread(&node, name, &[("before", Some(to))], is_meant)?;
                let parameters = [("to", Some(to.as_str())), ("filter", filter.as_deref())];
                let seek = path(&format!("{}/seek", group_path(name, group)), &parameters);
                return self.discard(unread, *yes, || node.post(&seek, &json!(null)));
            }
            StreamCommand::Delete { name, group: None, yes, .. } => return self.delete(&node, name, *yes),
            StreamCommand::Delete { name, group: Some(group), filter, yes } => {
                let unread = waiting(named(fetch(&node, name)?, group, filter.as_deref()));
                let question = format!("Delete the positions of the group {group:?}?{}", discards(unread.as_deref()));
                if !yes && !confirmed(&question, "--yes")? {
                    return output::line("nothing was deleted");
                }
                let delete = path(&group_path(name, group), &[("filter", filter.as_deref())]);
                return self.discard(unread, true, || node.delete(&delete));
            }
        };
        self.access.print(answer, show)
    }

    /// Makes a change and shows the stream. If it discards `unread` messages, asks first and reports them.
    fn discard(
        &self,
        unread: Option<String>,
        yes: bool,
        change: impl FnOnce() -> Result<Value, CliError>,
    ) -> Result<(), CliError> {
        if let Some(unread) = &unread
            && !is_agreed(&format!("Discard {unread}?"), yes)?
        {
            return output::line("nothing was changed");
        }
        let answer = change()?;
        unread.inspect(|unread| output::note(format_args!("discarded {unread}")));
        self.access.print(answer, show)
    }

    fn skip(&self, node: &Node, skip: &SkipArgs) -> Result<(), CliError> {
        let SkipArgs { name, group, filter, partition, offset, yes } = skip;
        let (filter, partition, offset, what) = if let Some((partition, offset)) = partition.zip(*offset) {
            (filter.clone(), partition, offset, format!("offset {offset} in partition {partition}"))
        } else {
            let mut groups = named(fetch(node, name)?, group, filter.as_deref());
            let (only, None) = (groups.next(), groups.next()) else {
                return Err(CliError::Usage(format!("several groups are named {group:?}; choose one with --filter")));
            };
            let Some((message, filter)) = only.and_then(|it| Some((it.blocked_by?.message, it.filter))) else {
                return Err(CliError::NotFound(format!(
                    "no message blocks a group {group:?} of the stream {name:?}; `hermod stream show` lists the groups"
                )));
            };
            (Some(filter), message.partition, message.offset, located(&message))
        };
        if !is_agreed(&format!("The group {group} will never get the message at {what}\nSkip it?"), *yes)? {
            return output::line("nothing was changed");
        }
        let (partition, offset) = (partition.to_string(), offset.to_string());
        let parameters = [("partition", Some(&*partition)), ("offset", Some(&*offset)), ("filter", filter.as_deref())];
        let answer = node.post(&path(&format!("{}/skip", group_path(name, group)), &parameters), &json!(null))?;
        output::note(format_args!("the group {group} continues after the message at {what}"));
        self.access.print(answer, show)
    }

    fn delete(&self, node: &Node, name: &str, is_confirmed: bool) -> Result<(), CliError> {
        if !is_confirmed {
            let Stream { messages, groups, .. } = fetch(node, name)?;
            let (messages, unread) = (count(messages, "message"), discards(waiting(groups).as_deref()));
            name_last_backup(node);
            if !confirmed(&format!("Delete the stream {name:?} with {messages}?{unread}"), "--yes")? {
                return output::line("nothing was deleted");
            }
        }
        let deleted = |Stream { name, messages, groups, is_declared, .. }| {
            if is_declared {
                output::warn(
                    "remove the stream from `streams` in the nodes' configuration, or a restart creates it again",
                );
            }
            let unread = waiting(groups).map(|unread| format!(", including {unread}")).unwrap_or_default();
            format!("deleted the stream {name} with {}{unread}\n", count(messages, "message"))
        };
        self.access.print(node.delete(&format!("/api/v1/streams/{}", escape(name)))?, deleted)
    }

    fn read(&self, node: &Node, search: &ReadArgs) -> Result<(), CliError> {
        let ReadArgs { name, filter, from, to, limit } = search;
        let (wanted, mut printed, mut after) = (if *limit == 0 { usize::MAX } else { *limit }, 0, None::<String>);
        // Programs get whole payloads.
        let payload_bytes = self.access.json.then(|| u32::MAX.to_string());
        loop {
            let limit = (wanted - printed).min(1000).to_string();
            let given = [("from", from), ("to", to), ("limit", &limit)];
            let optional = [
                ("filter", filter.as_deref()),
                ("after", after.as_deref()),
                ("payloadBytes", payload_bytes.as_deref()),
            ];
            let parameters = [&given.map(|(name, value)| (name, Some(value.as_str())))[..], &optional].concat();
            let page: StreamPage = read(node.get(&path(&format!("/streams/{}/messages", escape(name)), &parameters))?)?;
            printed += page.messages.len();
            let lines = page.messages.iter().map(|it| match self.access.json {
                true => format!("{}\n", json!(it)),
                false => format!("{}\n", line(it)),
            });
            output::print(lines.collect::<String>())?;
            after = page.next;
            if after.is_none() || printed >= wanted || output::is_closed() {
                break;
            }
        }
        match (printed, after) {
            (0, None) => output::note("no message matches"),
            (_, Some(_)) if printed >= wanted => output::note("the stream may have more messages; see --limit"),
            _ => {}
        }
        Ok(())
    }
}
