//! Starts Mosquitto, FlashMQ and NATS, the brokers with which the load generator compares Hermod.

use crate::{Daemon, accepts_clients, free_port, loopback};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{fs, str};
use tempfile::TempDir;

/// Process of another broker. It accepts clients on a loopback port. Only NATS keeps something on disk.
#[derive(Debug)]
pub struct Peer {
    daemon: Daemon,
    port: u16,
    _scratch: TempDir,
}

impl Peer {
    /// Starts Mosquitto with these lines at the end of its configuration, and waits until it accepts a client. Its
    /// queues have no limit.
    ///
    /// # Errors
    /// Mosquitto does not start.
    pub fn mosquitto(program: &Path, more: &str) -> io::Result<Self> {
        // Mosquitto searches lists for packet ids, so it needs the least CPU time with few unacknowledged messages. 100
        // are enough for all load scenarios.
        Self::start(program, |port| {
            format!(
                "listener {port} 127.0.0.1\nallow_anonymous true\npersistence false\nmax_queued_messages 0\n\
                 max_inflight_messages 100\nlog_dest stderr\nlog_type error\nlog_type warning\n{more}\n"
            )
        })
    }

    /// Starts FlashMQ with these lines at the end of its configuration, and waits until it accepts a client. Its queues
    /// have room for the messages of all load scenarios, so that it drops none.
    ///
    /// # Errors
    /// FlashMQ does not start.
    pub fn flashmq(program: &Path, more: &str) -> io::Result<Self> {
        Self::start(program, |port| {
            format!(
                "allow_anonymous true\nlog_level warning\nmax_qos_msg_pending_per_client 65535\n\
                 max_qos_bytes_pending_per_client 4000000000\nclient_max_write_buffer_size 67108864\n\
                 listen {{\n  protocol mqtt\n  port {port}\n  inet_protocol ip4\n  inet4_bind_address 127.0.0.1\n}}\n\
                 {more}\n"
            )
        })
    }

    /// Starts NATS with JetStream on a number of nodes, each of which stores all messages, and waits until each accepts
    /// a client. With `syncs`, NATS calls fsync before each acknowledgement (`sync_interval: always`, since version
    /// 2.10).
    ///
    /// # Errors
    /// NATS does not start.
    pub fn nats(program: &Path, nodes: usize, syncs: bool) -> io::Result<Vec<Self>> {
        let cluster_ports = (0..nodes).map(|_| free_port()).collect::<io::Result<Vec<_>>>()?;
        let routes: Vec<_> = cluster_ports.iter().map(|port| format!("nats://127.0.0.1:{port}")).collect();
        let sync = if syncs { "sync_interval: always" } else { "" };
        let launch = |own: &u16| {
            let (clients, cluster) =
                (free_port()?, format!("name: peers, listen: 127.0.0.1:{own}, routes: {routes:?}"));
            let cluster = if nodes > 1 { format!("cluster {{ {cluster} }}") } else { String::new() };
            Self::launch(program, |port| {
                format!(
                    "server_name: node{own}\nlisten: 127.0.0.1:{clients}\njetstream {{\nstore_dir: data\n{sync}\n}}\n\
                     mqtt {{ listen: 127.0.0.1:{port}, stream_replicas: {nodes} }}\n{cluster}\n"
                )
            })
        };
        let peers = cluster_ports.iter().map(launch).collect::<io::Result<Vec<_>>>()?;
        peers.into_iter().map(Self::when_ready).collect()
    }

    fn start(program: &Path, config: impl FnOnce(u16) -> String) -> io::Result<Self> {
        Self::launch(program, config)?.when_ready()
    }

    fn launch(program: &Path, config: impl FnOnce(u16) -> String) -> io::Result<Self> {
        let scratch = TempDir::with_prefix("peer-")?;
        let port = free_port()?;
        let path = scratch.path().join("broker.conf");
        fs::write(&path, config(port))?;
        let mut command = Command::new(std::path::absolute(program)?);
        let daemon =
            Daemon::spawn(command.arg("-c").arg(&path).current_dir(&scratch), &scratch.path().join("broker.log"))?;
        Ok(Self { daemon, port, _scratch: scratch })
    }

    fn when_ready(mut self) -> io::Result<Self> {
        let address = self.mqtt();
        self.daemon.wait_ready(Duration::from_secs(120), || accepts_clients(address))?;
        Ok(self)
    }

    /// Returns name and version of a broker program, such as `mosquitto version 2.0.11`.
    ///
    /// # Errors
    /// The program does not start, or does not print its version.
    pub fn version(program: &Path) -> io::Result<String> {
        // Mosquitto prints its version with its help text. FlashMQ has an option for it.
        for option in ["-h", "--version"] {
            let printed = Command::new(program).arg(option).output()?;
            let text = str::from_utf8(&printed.stdout).unwrap_or_default();
            if let Some(version) = text.lines().find(|line| line.to_lowercase().contains(" version ")) {
                return Ok(version.trim().to_owned());
            }
        }
        Err(io::Error::other(format!("{} does not print its version", program.display())))
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// The operating system refuses the signal.
    pub fn signal(&mut self, signal: rustix::process::Signal) -> io::Result<()> {
        self.daemon.signal(signal)
    }

    /// Returns the process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.daemon.pid()
    }

    /// Returns the MQTT address.
    #[must_use]
    pub fn mqtt(&self) -> SocketAddr {
        loopback(self.port)
    }
}
