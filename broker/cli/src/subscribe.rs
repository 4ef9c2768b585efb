//! `hermod sub`: subscribes to topics and prints the messages.

use super::amount::positive_seconds;
use super::connection::{ConnectionArgs, qos};
use super::format::Format;
use super::{CliError, output};
use base_types::{PacketId, RetainHandling, SubscriptionFilter, TopicFilter};
use clap::Args;
use mqtt_client::{Client, Incoming, explain};
use mqtt_codec::{Publish, SubAck, Subscribe, SubscribeFilter};
use std::io::{self, Write};
use std::num::NonZeroU32;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// Subscribe to topics and print the messages
///
/// The flags match mosquitto_sub. The command exits on Ctrl-C, after -C messages, or after -W seconds.
#[derive(Args, Debug)]
#[command(
    disable_help_flag = true,
    after_help = "Examples:
  hermod sub -t 'home/#' -v
  hermod sub -t '$SYS/#' -F '%t = %p' -W 3
  hermod sub -t '$share/workers/jobs/+' -q 1 -i worker-1 -c
  hermod sub -t home/kitchen/temperature -C 1 -F json"
)]
pub struct SubArgs {
    /// Topic filter, which can contain the wildcards + and #. Can be repeated
    #[arg(short = 't', long, value_name = "FILTER", required_unless_present = "unsubscribe")]
    topic: Vec<String>,

    /// Don't print messages whose topic matches this filter. Can be repeated
    #[arg(short = 'T', long, value_name = "FILTER")]
    filter_out: Vec<String>,

    /// Unsubscribe an existing session (-c) from this filter. Can be repeated
    #[arg(short = 'U', long, value_name = "FILTER")]
    unsubscribe: Vec<String>,

    /// Quality of service: 0 at most once, 1 at least once, 2 exactly once
    #[arg(short = 'q', long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=2))]
    qos: u8,

    /// Exit after this many messages
    #[arg(short = 'C', value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,

    /// Exit with code 27 after this many seconds
    #[arg(short = 'W', value_name = "SECONDS", value_parser = positive_seconds::<u64>)]
    timeout: Option<u64>,

    /// Exit once the broker acknowledges the subscriptions. With -c and -q 1 or 2, the session then queues QoS 1 and 2
    /// messages until the client reconnects
    #[arg(short = 'E')]
    exit_after_subscribe: bool,

    /// Print the topic before each payload
    #[arg(short = 'v', long, conflicts_with = "format")]
    verbose: bool,

    /// Output format: `json`, or a template with these placeholders: %t topic, %p payload, %x payload in hex, %l
    /// payload length, %q QoS, %r retain flag, %d duplicate flag, %m packet id, %U Unix time of receipt, %j the whole
    /// message as JSON
    #[arg(short = 'F', value_name = "FORMAT")]
    format: Option<String>,

    /// Don't print a newline after each message
    #[arg(short = 'N')]
    no_line_end: bool,

    /// Don't print retained messages from before the subscription
    #[arg(short = 'R')]
    no_retained: bool,

    /// Print only retained messages from before the subscription
    #[arg(long, conflicts_with = "no_retained")]
    retained_only: bool,

    /// Don't receive messages that the same client id has published (MQTT 5.0)
    #[arg(long)]
    no_local: bool,

    /// Receive the retain flag as it was published (MQTT 5.0)
    #[arg(long)]
    retain_as_published: bool,

    /// Retained messages to receive (MQTT 5.0): 0 all, 1 all if the subscription is new, 2 none
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=2))]
    retain_handling: u8,

    /// Identifier that the broker attaches to messages matching these subscriptions (MQTT 5.0)
    #[arg(long, value_name = "NUMBER")]
    subscription_identifier: Option<NonZeroU32>,

    #[command(flatten)]
    connection: ConnectionArgs,
}

/// Runs `hermod sub`.
///
/// # Errors
/// Fails if the broker can't be reached, if it refuses the client or all filters, or after the time limit of `-W`.
pub fn run_sub(args: &SubArgs) -> Result<(), CliError> {
    let printer = Printer::new(args)?;
    let subscribe = args.subscribe()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime
        .map_err(CliError::io("cannot start the runtime for network connections"))?
        .block_on(run(args, printer, subscribe))
}

async fn run(args: &SubArgs, mut printer: Printer, subscribe: Subscribe) -> Result<(), CliError> {
    let deadline = args.timeout.map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let (mut client, _) = Client::connect(args.connection.options()?).await?;
    if !args.unsubscribe.is_empty() {
        client.unsubscribe(&args.unsubscribe).await?;
    }
    if !subscribe.filters.is_empty() {
        client.subscribe(subscribe).await?;
    }
    loop {
        let incoming = tokio::select! {
            incoming = client.step() => incoming?,
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                client.disconnect().await?;
                return Err(CliError::TimedOut(args.timeout.unwrap_or_default()));
            }
            _ = tokio::signal::ctrl_c() => return Ok(client.disconnect().await?),
        };
        let done = match incoming {
            // A message that can't be printed stays in the session, because it is not acknowledged.
            Incoming::Message(publish) => match printer.print(&publish) {
                // The reader of the pipe has closed it, as in `hermod sub … | head`.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => true,
                printed => {
                    let is_last = printed.map_err(CliError::io("cannot write to standard output"))?;
                    client.acknowledge(&publish).await?;
                    is_last
                }
            },
            Incoming::SubAck(suback) => {
                args.check(&suback)?;
                args.exit_after_subscribe
            }
            Incoming::UnsubAck => args.exit_after_subscribe && args.topic.is_empty(),
            Incoming::Acknowledged { .. } | Incoming::Other => false,
        };
        if done {
            return Ok(client.disconnect().await?);
        }
    }
}

impl SubArgs {
    fn subscribe(&self) -> Result<Subscribe, CliError> {
        for filter in &self.topic {
            SubscriptionFilter::parse(&filter.as_str().into())
                .map_err(|error| CliError::Usage(format!("-t {filter:?}: {error}")))?;
        }
        let retain_handling = match self.retain_handling {
            0 => RetainHandling::Send,
            1 => RetainHandling::SendIfNew,
            _ => RetainHandling::DontSend,
        };
        let filters = self.topic.iter().map(|filter| SubscribeFilter {
            filter: filter.as_str().into(),
            qos: qos(self.qos),
            no_local: self.no_local,
            retain_as_published: self.retain_as_published,
            retain_handling,
        });
        Ok(Subscribe {
            packet_id: PacketId::MIN,
            subscription_identifier: self.subscription_identifier,
            user_properties: Vec::new(),
            filters: filters.collect(),
        })
    }

    /// Warns about refused filters. Fails if all filters were refused, because no message would come.
    fn check(&self, suback: &SubAck) -> Result<(), CliError> {
        // The packet has one reason string, which is shown with the first refusal.
        let mut why = suback.properties.as_ref().and_then(|properties| properties.reason_string.as_deref());
        let refused: Vec<String> = self
            .topic
            .iter()
            .zip(&suback.reason_codes)
            .filter(|(_, code)| code.is_error())
            .map(|(filter, code)| format!("{filter:?}: {}", explain(*code, why.take())))
            .collect();
        if !refused.is_empty() && refused.len() == suback.reason_codes.len() {
            return Err(CliError::Refused(refused.join(", ")));
        }
        for text in refused {
            output::warn(format_args!("the broker refused the subscription {text}"));
        }
        Ok(())
    }
}

/// Selects, prints and counts messages.
struct Printer {
    format: Format,
    line_end: bool,
    filter_out: Vec<TopicFilter>,
    /// Whether to print retained messages, and whether to print messages that are not retained.
    wanted: (bool, bool),
    /// Number of messages that are still to be printed before the command ends (`-C`).
    left: Option<u64>,
}

impl Printer {
    fn new(args: &SubArgs) -> Result<Self, CliError> {
        let format = match &args.format {
            Some(text) => Format::parse(text).map_err(|error| CliError::Usage(format!("-F {text:?}: {error}")))?,
            None => Format::plain(args.verbose),
        };
        let out = |filter: &String| {
            TopicFilter::new(filter.clone()).map_err(|error| CliError::Usage(format!("-T {filter:?}: {error}")))
        };
        Ok(Self {
            format,
            line_end: !args.no_line_end,
            filter_out: args.filter_out.iter().map(out).collect::<Result<_, _>>()?,
            wanted: (!args.no_retained, !args.retained_only),
            left: args.count,
        })
    }

    /// Prints a message, if it is selected. Returns whether the number of messages in `-C` is now reached.
    fn print(&mut self, publish: &Publish) -> io::Result<bool> {
        let wanted = if publish.retain { self.wanted.0 } else { self.wanted.1 };
        let out =
            publish.topic.as_ref().is_some_and(|topic| self.filter_out.iter().any(|filter| filter.matches(topic)));
        if !wanted || out {
            return Ok(false);
        }
        let mut text = self.format.show(publish);
        if self.line_end {
            text.push(b'\n');
        }
        let mut stdout = io::stdout().lock();
        stdout.write_all(&text)?;
        stdout.flush()?;
        self.left = self.left.map(|left| left.saturating_sub(1));
        Ok(self.left == Some(0))
    }
}
