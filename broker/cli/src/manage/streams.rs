//! `hermod stream`: creates, shows, reads, changes and deletes streams, and moves their groups.

use super::table::{Table, shown};
use super::{InTenant, escape, name_last_backup, output, path, read, warn_of};
use crate::CliError;
use crate::ask::confirmed;
use crate::node::Node;
use clap::{Args, Subcommand};
use management::model::{Stream, StreamPage, StreamSettings};
use management::words::{count, duration, grouped, instant};
use serde_json::json;

/// Manage streams, which store messages for consumer groups
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod stream create telemetry 'dev/+/data/#' --keep 7d --max-size 5GB
  hermod sub -q 1 -t '$share/stream:telemetry:billing/dev/#'    # a worker of the group billing
  hermod stream show telemetry
  hermod stream read telemetry 'dev/42/#' --from -1h --to -50m
  hermod stream seek telemetry billing --to 2026-12-01T08:00Z")]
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
    },
    /// Change a stream's topics or retention. Reducing retention deletes messages immediately
    Change(Changeable),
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
struct ReadArgs {
    /// Name of the stream
    name: String,
    /// Topic or topic filter
    #[arg(default_value = "#")]
    filter: String,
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

fn show(stream: Stream) -> String {
    warn_of(&stream.missing);
    let (Stream { name, partitions, key, .. }, topics) = (&stream, shown(&stream.topics.join(" ")));
    let (messages, fill, keep) = (count(stream.messages, "message"), stream.fill(), duration(stream.keep_seconds));
    let head = format!("{name}  {topics}\n{messages}, {fill}; kept for {keep}; {partitions} partitions by {key}\n");
    let mut table = Table::new(["group", "filter", "workers", "waiting", "oldest waiting", "lost"]);
    for group in &stream.groups {
        let lag = if group.is_at_risk() { format!("{} (soon removed)", group.lag()) } else { group.lag() };
        let (workers, waiting) = (group.workers.len().to_string(), grouped(group.waiting));
        table.row([group.name.clone(), group.filter.clone(), workers, waiting, lag, grouped(group.lost)]);
    }
    match table.is_empty() {
        true => format!("{head}no group reads it; a worker subscribes to '$share/stream:{name}:GROUP/#' with QoS 1\n"),
        false => format!("{head}\n{table}"),
    }
}

impl StreamArgs {
    /// Runs `hermod stream`.
    ///
    /// # Errors
    /// Fails if the node can't be reached or refuses the request.
    pub fn run(&self) -> Result<(), CliError> {
        let node = self.access.node()?;
        let of_group = |name: &str, group: &str| format!("/streams/{}/groups/{}", escape(name), escape(group));
        let answer = match &self.command {
            StreamCommand::Create { settings, partitions, key } => {
                let settings = StreamSettings { partitions: *partitions, key: key.clone(), ..settings.settings() };
                node.post("/api/v1/streams", &json!(settings))?
            }
            StreamCommand::Change(settings) => node.put("/api/v1/streams", &json!(settings.settings()))?,
            StreamCommand::List => return self.access.print(node.get("/api/v1/streams")?, list),
            StreamCommand::Show { name } => node.get(&format!("/api/v1/streams/{}", escape(name)))?,
            StreamCommand::Read(search) => return self.read(&node, search),
            StreamCommand::Seek { name, group, to, filter } => {
                let parameters = [("to", Some(to.as_str())), ("filter", filter.as_deref())];
                node.post(&path(&format!("{}/seek", of_group(name, group)), &parameters), &json!(null))?
            }
            StreamCommand::Delete { name, group: None, yes, .. } => return self.delete(&node, name, *yes),
            StreamCommand::Delete { name, group: Some(group), filter, yes } => {
                if !yes && !confirmed(&format!("Delete the positions of the group {group:?}?"), "--yes")? {
                    return output::line("nothing was deleted");
                }
                node.delete(&path(&of_group(name, group), &[("filter", filter.as_deref())]))?
            }
        };
        self.access.print(answer, show)
    }

    fn delete(&self, node: &Node, name: &str, is_confirmed: bool) -> Result<(), CliError> {
        let path = format!("/api/v1/streams/{}", escape(name));
        if !is_confirmed {
            let messages = count(read::<Stream>(node.get(&path)?)?.messages, "message");
            name_last_backup(node);
            if !confirmed(&format!("Delete the stream {name:?} with {messages}?"), "--yes")? {
                return output::line("nothing was deleted");
            }
        }
        let deleted = |it: Stream| format!("deleted the stream {} with {}\n", it.name, count(it.messages, "message"));
        self.access.print(node.delete(&path)?, deleted)
    }

    fn read(&self, node: &Node, search: &ReadArgs) -> Result<(), CliError> {
        let ReadArgs { name, filter, from, to, limit } = search;
        let (wanted, mut printed, mut after) = (if *limit == 0 { usize::MAX } else { *limit }, 0, None::<String>);
        // Programs get whole payloads.
        let payload_bytes = self.access.json.then(|| u32::MAX.to_string());
        loop {
            let limit = (wanted - printed).min(1000).to_string();
            let given = [("filter", filter), ("from", from), ("to", to), ("limit", &limit)];
            let optional = [("after", after.as_deref()), ("payloadBytes", payload_bytes.as_deref())];
            let parameters = [&given.map(|(name, value)| (name, Some(value.as_str())))[..], &optional].concat();
            let page: StreamPage = read(node.get(&path(&format!("/streams/{}/messages", escape(name)), &parameters))?)?;
            printed += page.messages.len();
            let lines = page.messages.iter().map(|it| match self.access.json {
                true => format!("{}\n", json!(it)),
                false => {
                    format!("{}  {}  {}\n", instant(it.time_millis), shown(&it.topic), shown(&it.payload.to_string()))
                }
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
