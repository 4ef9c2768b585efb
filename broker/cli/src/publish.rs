//! `hermod pub`: publishes messages to a topic.

use super::CliError;
use super::amount::seconds;
use super::connection::{ConnectionArgs, qos, topic_name};
use base_types::units;
use bytes::Bytes;
use clap::Args;
use mqtt_client::{Client, ClientError};
use mqtt_codec::{ForwardedBuilder, ForwardedProperty, Publish, Version};
use std::io::{BufRead, Read};
use std::path::PathBuf;
use std::time::Duration;
use tokio::sync::mpsc;

/// Publish messages to a topic
///
/// The flags match mosquitto_pub. With QoS 1 and 2, the command waits for the broker to acknowledge every message. The
/// exit code is 1 if the broker rejects one.
#[derive(Args, Debug)]
#[command(
    disable_help_flag = true,
    after_help = "Examples:
  hermod pub -t home/kitchen/temperature -m 21.5
  hermod pub -t home/kitchen/temperature -m 21.5 -q 1 -r
  tail -f sensor.log | hermod pub -t sensors/1 -l -q 1
  hermod pub -h broker.example -u ann --password-file secret -t a -f picture.png"
)]
pub struct PubArgs {
    /// Topic to publish to
    #[arg(short = 't', long)]
    topic: String,

    #[command(flatten)]
    what: What,

    /// Quality of service: 0 at most once, 1 at least once, 2 exactly once
    #[arg(short = 'q', long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=2))]
    qos: u8,

    /// Retain the message: the broker also sends it to later subscribers
    #[arg(short = 'r', long)]
    retain: bool,

    /// Number of times to publish the message
    #[arg(long, value_name = "COUNT", default_value_t = 1, conflicts_with_all = ["stdin_line"])]
    repeat: u64,

    /// Seconds to wait between repeated messages
    #[arg(long, value_name = "SECONDS", default_value_t = 0.0, value_parser = delay)]
    repeat_delay: f64,

    /// Message expiry interval in seconds (MQTT 5.0)
    #[arg(long, value_name = "SECONDS", value_parser = seconds::<u32>)]
    message_expiry: Option<u32>,

    /// MIME type of the payload (MQTT 5.0)
    #[arg(long, value_name = "TYPE")]
    content_type: Option<String>,

    /// Topic for responses to the message (MQTT 5.0)
    #[arg(long, value_name = "TOPIC")]
    response_topic: Option<String>,

    /// Correlation data for matching a response to this message (MQTT 5.0)
    #[arg(long, value_name = "TEXT")]
    correlation_data: Option<String>,

    /// User property of the message (MQTT 5.0). Can be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    user_property: Vec<String>,

    #[command(flatten)]
    connection: ConnectionArgs,
}

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
struct What {
    /// Payload of the message
    #[arg(short = 'm', long)]
    message: Option<String>,

    /// Read the payload from this file
    #[arg(short = 'f', long, value_name = "FILE")]
    file: Option<PathBuf>,

    /// Publish each line of standard input as a message
    #[arg(short = 'l', long)]
    stdin_line: bool,

    /// Publish all of standard input as one message
    #[arg(short = 's', long)]
    stdin_file: bool,

    /// Publish an empty message. With -r, this deletes the topic's retained message
    #[arg(short = 'n', long)]
    null_message: bool,
}

/// Parses a number of seconds, which may have decimals as in `mosquitto_pub`, or a duration such as `500ms`.
fn delay(text: &str) -> Result<f64, String> {
    let seconds = text.parse().or_else(|_| units::millis(text).map(|millis| millis as f64 / 1000.0));
    let seconds = seconds.map_err(|error| error.to_string())?;
    (0.0..=86_400.0).contains(&seconds).then_some(seconds).ok_or_else(|| "must be from 0 to 86400 seconds".to_owned())
}

/// Runs `hermod pub`.
///
/// # Errors
/// Fails if the broker can't be reached, refuses the client, or refuses a message.
pub fn run_pub(args: &PubArgs) -> Result<(), CliError> {
    let message = args.message()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(CliError::io("cannot start the runtime for network connections"))?.block_on(async {
        let (mut client, _) = Client::connect(args.connection.options()?).await?;
        let all = if args.what.stdin_line {
            send_lines(&mut client, message).await?
        } else {
            args.send(&mut client, message).await?
        };
        let refused = client.settle().await?;
        client.disconnect().await?;
        match refused {
            Some((count, reason)) => Err(CliError::NotPublished { count, all, reason }),
            None => Ok(()),
        }
    })
}

impl PubArgs {
    fn message(&self) -> Result<Publish, CliError> {
        let payload = if let Some(text) = &self.what.message {
            Bytes::from(text.clone())
        } else if let Some(path) = &self.what.file {
            Bytes::from(std::fs::read(path).map_err(CliError::io(format!("cannot read {}", path.display())))?)
        } else if self.what.stdin_file {
            let mut payload = Vec::new();
            std::io::stdin().lock().read_to_end(&mut payload).map_err(CliError::io("cannot read standard input"))?;
            Bytes::from(payload)
        } else {
            Bytes::new()
        };
        let forwarded = self.forwarded()?;
        if self.connection.login.version() < Version::V5 && (self.message_expiry.is_some() || !forwarded.is_empty()) {
            return Err(CliError::Usage("message properties require MQTT 5.0 (-V 5)".into()));
        }
        Ok(Publish {
            retain: self.retain,
            message_expiry_interval: self.message_expiry,
            forwarded,
            ..Publish::new(topic_name(&self.topic)?, qos(self.qos), payload)
        })
    }

    fn forwarded(&self) -> Result<Bytes, CliError> {
        let mut properties = Vec::new();
        properties.extend(self.content_type.as_deref().map(ForwardedProperty::ContentType));
        properties.extend(self.response_topic.as_deref().map(ForwardedProperty::ResponseTopic));
        let correlation = self.correlation_data.as_deref().map(str::as_bytes);
        properties.extend(correlation.map(ForwardedProperty::CorrelationData));
        for text in &self.user_property {
            let (name, value) = text
                .split_once('=')
                .ok_or_else(|| CliError::Usage(format!("--user-property {text:?} must be NAME=VALUE")))?;
            properties.push(ForwardedProperty::UserProperty(name, value));
        }
        let mut builder = ForwardedBuilder::default();
        for property in properties {
            builder.push(property).map_err(ClientError::from)?;
        }
        Ok(builder.build())
    }

    async fn send(&self, client: &mut Client, message: Publish) -> Result<u64, CliError> {
        for round in 0..self.repeat {
            if round > 0 && self.repeat_delay > 0.0 {
                client.pause(Duration::from_secs_f64(self.repeat_delay)).await?;
            }
            client.publish(message.clone()).await?;
        }
        Ok(self.repeat)
    }
}

/// Publishes each line of standard input. Answers packets of the broker while no line arrives.
async fn send_lines(client: &mut Client, message: Publish) -> Result<u64, CliError> {
    let (lines, mut incoming) = mpsc::channel(256);
    // This thread ends with standard input or with the process.
    let reading = base_task::critical("standard input").spawn_thread("stdin", move || {
        for line in std::io::stdin().lock().split(b'\n') {
            let failed = line.is_err();
            if lines.blocking_send(line).is_err() || failed {
                return;
            }
        }
    });
    reading.map_err(CliError::io("cannot read standard input"))?;
    let mut count = 0;
    loop {
        tokio::select! {
            line = incoming.recv() => match line {
                Some(line) => {
                    let payload = Bytes::from(line.map_err(CliError::io("cannot read standard input"))?);
                    client.publish(Publish { payload, ..message.clone() }).await?;
                    count += 1;
                }
                None => return Ok(count),
            },
            stepped = client.step_over_messages() => stepped?,
        }
    }
}
