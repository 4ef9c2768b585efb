//! `hermod bench`: runs a simulated fleet against a broker, and prints its progress and result.

use super::connection::{LoginArgs, qos, topic_name};
use super::{CliError, output};
use crate::amount::positive_seconds;
use base_types::units;
use clap::{Args, value_parser};
use management::words::{count, grouped, per_second};
use mqtt_bench::{Counts, Event, Latency, PAYLOAD_BYTES_MIN, Plan, Report};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::time::Duration;

const CLIENTS_MAX: i64 = 100_000;
const PAYLOAD_BYTES_MAX: u64 = 1 << 20;

/// Simulate a fleet of devices, and count lost messages
///
/// Devices publish numbered messages to subscribers with persistent sessions. The clients are spread over the given
/// nodes, and fail over to the next one when a connection ends. The command works with any MQTT broker, and removes its
/// sessions at the end.
///
/// A message is lost if the broker acknowledged it and never delivered it. With QoS 0, every sent message counts as
/// acknowledged. Duplicates after a failover are normal with QoS 1.
///
/// The exit code is 2 if a message was lost or never answered, or if none arrived. It is 1 if the clients can't
/// connect at the start.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod bench :1883 :1884 :1885
  hermod bench --devices 1000 --rate 2 --size 1KiB --qos 2 --duration 1m --json
  hermod bench mqtt.example.org --cafile ca.pem -u ann --password-file ann.password")]
pub struct BenchArgs {
    /// Nodes of the broker, as HOST:PORT. The default host is 127.0.0.1, and the default port 1883, or 8883 with TLS
    #[arg(value_name = "ADDRESS", default_value = "127.0.0.1", value_delimiter = ',', value_parser = address)]
    nodes: Vec<(String, Option<u16>)>,
    /// Number of devices that publish
    #[arg(long, value_name = "COUNT", default_value_t = 30, value_parser = value_parser!(u32).range(1..=CLIENTS_MAX))]
    devices: u32,
    /// Number of subscribers. Each receives the messages of its share of the devices
    #[arg(long, value_name = "COUNT", default_value_t = 3, value_parser = value_parser!(u32).range(1..=CLIENTS_MAX))]
    subscribers: u32,
    /// Messages per second from each device. A device skips messages while it is offline or has 100 in flight
    #[arg(long = "rate", value_name = "RATE", default_value = "10", value_parser = interval)]
    interval: Duration,
    /// Quality of service: 0 at most once, 1 at least once, 2 exactly once
    #[arg(short, long, default_value_t = 1, value_parser = value_parser!(u8).range(0..=2))]
    qos: u8,
    /// Payload size, from 20 bytes to 1MiB
    #[arg(long, default_value = "64", value_parser = payload_bytes)]
    size: usize,
    /// Topic below which the devices publish
    #[arg(short, long, default_value = "bench")]
    topic: String,
    /// How long the devices publish, such as 30s or 5m. Default: until Ctrl-C
    #[arg(long, value_name = "TIME", value_parser = duration)]
    duration: Option<Duration>,
    /// At the end, outstanding messages count as lost after this long without progress
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = duration)]
    wait: Duration,
    /// Keep-alive interval. A client fails over after one or two intervals without a response
    #[arg(short, long, value_name = "SECONDS", default_value_t = 5, value_parser = positive_seconds::<u16>)]
    keepalive: u16,
    /// Print the result as JSON. Progress always goes to standard error
    #[arg(long)]
    json: bool,
    #[command(flatten, next_help_heading = "Connection")]
    login: LoginArgs,
}

impl BenchArgs {
    /// Runs `hermod bench`. Returns whether messages arrived and none was lost or unanswered.
    ///
    /// # Errors
    /// Fails if a client can't connect or subscribe at the start.
    pub fn run(&self) -> Result<bool, CliError> {
        let limit = getrlimit(Resource::Nofile);
        // If the limit stays too low, the first client without a socket says so.
        let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
        let mut previous = Counts::default();
        let report = mqtt_bench::run(&self.plan()?, &mut |event| match event {
            Event::Progress(elapsed, counts) => {
                output::note(progress(elapsed, &previous, &counts));
                previous = counts;
            }
            Event::Skipped(address, cause) => output::warn(format_args!("skipped {address}: {cause}")),
            Event::Waiting => output::note("Waiting for outstanding messages. Ctrl-C stops waiting."),
            Event::CleaningUp => output::note("Removing the sessions."),
            Event::SessionsLeft(left, name) => output::warn(format_args!(
                "could not remove {}; delete those whose client id begins with {name} on the broker",
                count(left as u64, "session")
            )),
        })?;
        output::line(if self.json { serde_json::to_string_pretty(&report)? } else { summary(&report) })?;
        Ok(report.counts.outstanding + report.counts.in_flight() == 0 && report.counts.received > 0)
    }

    fn plan(&self) -> Result<Plan, CliError> {
        topic_name(&self.topic)?;
        let default_port = if self.login.uses_tls() { 8883 } else { 1883 };
        // The password file may be a pipe, which can be read only once.
        let login = self.login.options("", default_port, self.keepalive)?;
        let node = |(host, port): &(String, Option<u16>)| mqtt_client::Options {
            host: host.clone(),
            port: port.unwrap_or(default_port),
            ..login.clone()
        };
        Ok(Plan {
            nodes: self.nodes.iter().map(node).collect(),
            topic: self.topic.clone(),
            devices: self.devices,
            subscribers: NonZeroU32::new(self.subscribers).unwrap_or(NonZeroU32::MIN),
            interval: self.interval,
            qos: qos(self.qos),
            payload_bytes: self.size,
            duration: self.duration,
            wait: self.wait,
        })
    }
}

fn progress(elapsed: Duration, before: &Counts, now: &Counts) -> String {
    format!(
        "{:>4} s  sent {:>6}  received {:>6}  in flight {:>4}  queued {:>4}  refused {}  reconnects {}  offline {}",
        elapsed.as_secs(),
        now.sent - before.sent,
        now.received - before.received,
        now.in_flight(),
        now.outstanding,
        now.refused - before.refused,
        now.reconnects - before.reconnects,
        now.offline,
    )
}

fn summary(report: &Report) -> String {
    let Counts { sent, acknowledged, refused, received, outstanding, duplicated, reordered, reconnects, offline } =
        report.counts;
    let latency = report.latency_ms.as_ref().map_or("unknown: no message arrived".to_owned(), |latency| {
        let Latency { p50, p90, p99, max } = latency;
        format!("p50 {p50:.1} ms, p90 {p90:.1} ms, p99 {p99:.1} ms, max {max:.1} ms")
    });
    let [sent, acknowledged, received] = [sent, acknowledged, received].map(grouped);
    let mut rows = vec![
        ("messages", format!("{sent} sent, {acknowledged} acknowledged, {received} received")),
        ("throughput", format!("{} messages/s over {:.1} s", per_second(report.messages_per_second), report.seconds)),
        ("latency", latency),
        ("longest pause", format!("{:.0} ms ({})", report.longest_pause_ms, count(reconnects, "reconnect"))),
        ("lost", grouped(outstanding)),
        ("duplicated", grouped(duplicated)),
        ("reordered", grouped(reordered)),
    ];
    if let Some(reason) = &report.first_refusal {
        rows.push(("refused", format!("{}, the first with {reason}", grouped(refused))));
    }
    if report.counts.in_flight() > 0 {
        rows.push(("unanswered", grouped(report.counts.in_flight())));
    }
    if report.interrupted {
        rows.push(("interrupted", "messages that were still queued count as lost".to_owned()));
    }
    if offline > 0 {
        rows.push((
            "offline",
            format!("{} at the end; messages queued for them count as lost", count(offline, "client")),
        ));
    }
    rows.iter().map(|(name, value)| format!("\n{name:<15}{value}")).collect()
}

fn address(text: &str) -> Result<(String, Option<u16>), &'static str> {
    const FORMS: &str = "write HOST, HOST:PORT or :PORT, and use --cafile for TLS";
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !text.ends_with(']') && text.parse::<IpAddr>().is_err() => {
            (host, Some(port.parse().map_err(|_| FORMS)?))
        }
        _ => (text, None),
    };
    match host.trim_matches(['[', ']']) {
        "" if port.is_some() => Ok(("127.0.0.1".to_owned(), port)),
        // The resolver would take a port without its colon for an IPv4 address.
        host if host.contains('/') || host.bytes().all(|byte| byte.is_ascii_digit()) => Err(FORMS),
        host => Ok((host.to_owned(), port)),
    }
}

fn interval(rate: &str) -> Result<Duration, &'static str> {
    let rate = rate.parse::<f64>().ok().filter(|rate| (0.001..=100_000.0).contains(rate));
    rate.map(|rate| Duration::from_secs_f64(1.0 / rate)).ok_or("write a number from 0.001 to 100000")
}

fn payload_bytes(text: &str) -> Result<usize, String> {
    let bytes = units::bytes(text).map_err(|error| error.to_string())?;
    let is_allowed = (PAYLOAD_BYTES_MIN as u64..=PAYLOAD_BYTES_MAX).contains(&bytes);
    is_allowed.then_some(bytes as usize).ok_or_else(|| "write a size from 20 bytes to 1MiB".to_owned())
}

fn duration(text: &str) -> Result<Duration, String> {
    positive_seconds(text).map(Duration::from_secs)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_can_omit_its_host_or_its_port() {
        for (text, host, port) in [
            ("broker", "broker", None),
            ("broker:1884", "broker", Some(1884)),
            (":1884", "127.0.0.1", Some(1884)),
            ("::1", "::1", None),
            ("[::1]", "::1", None),
            ("[::1]:1884", "::1", Some(1884)),
        ] {
            assert_eq!(address(text), Ok((host.to_owned(), port)));
        }
        for text in ["", "1883", "broker:", "broker:70000", "mqtt://broker", "mqtt://broker:1883"] {
            assert!(address(text).is_err(), "{text}");
        }
    }

    #[test]
    fn rates_sizes_and_times_outside_their_limits_are_refused() {
        assert_eq!((interval("0.5").ok(), payload_bytes("4KiB")), (duration("2s").ok(), Ok(4096)));
        assert!(["0", "-1", "NaN", "inf"].into_iter().all(|rate| interval(rate).is_err()));
        assert!(payload_bytes("19").is_err() && payload_bytes("2MB").is_err() && duration("0s").is_err());
    }
}
