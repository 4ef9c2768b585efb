//! Measured values of the load generator.

use crate::wire::Level;
use crate::{Found, Histogram, Listener, Swarm, Transport, Usage};
use serde::Serialize;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Broker under load, and how the load generator measures it.
#[derive(Clone, Debug)]
pub struct Target {
    /// MQTT address of the broker.
    pub address: SocketAddr,
    /// Protocol that carries MQTT at this address.
    pub transport: Transport,
    /// Process id of the broker, whose CPU time and memory are measured.
    pub pid: u32,
    /// Protocol level of the clients.
    pub level: Level,
    /// User name and password of the clients.
    pub login: Option<(&'static str, &'static str)>,
    /// Duration of the measurement, for scenarios without an end of their own.
    pub measure: Duration,
    /// Directory on the disk that holds the broker's data. The scenario `durable` measures the cost of an fsync there.
    pub disk: Option<PathBuf>,
}

impl Target {
    /// Returns a broker that is reached over TCP without a login, for scenarios with an end of their own.
    #[must_use]
    pub fn new(address: SocketAddr, pid: u32, level: Level) -> Self {
        Self { address, transport: Transport::Tcp, pid, level, login: None, measure: Duration::ZERO, disk: None }
    }

    /// Returns the same broker, reached through this listener if there is one.
    #[must_use]
    pub fn through(self, listener: Option<&Listener>) -> Self {
        let Some(listener) = listener else { return self };
        Self { address: listener.address(), transport: listener.transport.clone(), ..self }
    }

    /// Creates a group of clients for the broker, which acknowledge messages by themselves.
    pub(super) fn swarm(&self) -> io::Result<Swarm> {
        Ok(Swarm::new(true)?.over(self.transport.clone()))
    }
}

/// Longest time that a client may wait because a broker has a lot of work for others.
const WAIT_MAX: Duration = Duration::from_millis(500);

/// Measured values of a scenario.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Figures {
    /// Name of the scenario.
    pub scenario: String,
    /// Meaning of the messages that `cpu_per_million` counts, such as "delivered".
    pub unit: &'static str,
    /// Number of messages that the broker handled during the measurement.
    pub messages: u64,
    /// Duration of the measurement in seconds.
    pub seconds: f64,
    /// CPU seconds that all threads of the broker used per million messages.
    pub cpu_per_million: f64,
    /// CPU seconds that the broker used per second.
    pub broker_cpu: f64,
    /// CPU seconds that the load generator used per second. A value near 1 means that the generator may limit the rate.
    pub generator_cpu: f64,
    /// Resident memory of the broker before the clients connect, in bytes.
    pub rss_before: u64,
    /// Highest resident memory of the broker, in bytes.
    pub rss_peak: u64,
    /// Median time from PUBLISH to delivery in microseconds; 0 if the scenario does not measure it.
    pub p50_us: u64,
    /// 99th percentile of the time from PUBLISH to delivery in microseconds.
    pub p99_us: u64,
    /// Longest time that a client waited which did not take part in the load, in milliseconds; 0 if the scenario has no
    /// such clients.
    pub longest_wait_ms: f64,
    /// Number of lost, reordered and duplicate messages.
    pub found: Found,
    /// Other values of the scenario, with their names.
    pub more: Vec<(&'static str, f64)>,
}

impl Figures {
    /// Messages per second.
    #[must_use]
    pub fn rate(&self) -> f64 {
        self.messages as f64 / self.seconds.max(1e-9)
    }

    /// Returns whether a client that did not take part in the load waited longer than 500 ms.
    #[must_use]
    pub fn is_late(&self) -> bool {
        self.longest_wait_ms > WAIT_MAX.as_secs_f64() * 1e3
    }

    /// Returns whether messages were lost, reordered or duplicated.
    #[must_use]
    pub fn is_faulty(&self) -> bool {
        self.found != Found::default()
    }

    pub(super) fn set_latency(&mut self, latency: &Histogram) {
        self.p50_us = latency.quantile(0.5).as_micros() as u64;
        self.p99_us = latency.quantile(0.99).as_micros() as u64;
    }
}

/// Measurement of the CPU time and memory of the broker and of this process.
pub(super) struct Span {
    pid: u32,
    broker: Usage,
    own: Usage,
    start: Instant,
}

impl Span {
    pub(super) fn start(target: &Target) -> io::Result<Self> {
        let own = Usage::of(std::process::id())?;
        Ok(Self { pid: target.pid, broker: Usage::of(target.pid)?, own, start: Instant::now() })
    }

    /// Ends the measurement, and stores its values in `figures`. `messages` is the number of messages in this time.
    pub(super) fn end(self, figures: &mut Figures, messages: u64) -> io::Result<()> {
        let seconds = self.start.elapsed().as_secs_f64();
        let broker = Usage::of(self.pid)?;
        let own = Usage::of(std::process::id())?;
        figures.messages = messages;
        figures.seconds = seconds;
        figures.cpu_per_million = (broker.cpu - self.broker.cpu) * 1e6 / messages.max(1) as f64;
        figures.broker_cpu = (broker.cpu - self.broker.cpu) / seconds;
        figures.generator_cpu = (own.cpu - self.own.cpu) / seconds;
        figures.rss_peak = broker.peak;
        Ok(())
    }
}
