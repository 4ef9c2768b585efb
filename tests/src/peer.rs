//! Starts Mosquitto and FlashMQ, the brokers with which the load generator compares Hermod.

use crate::{Daemon, accepts_clients, free_port, loopback};
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{fs, str};
use tempfile::TempDir;

/// Process of another broker. It accepts clients on a loopback port, and keeps everything in memory.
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

    /// Starts FlashMQ, and waits until it accepts a client. Its queues have room for the messages of all load
    /// scenarios, so that it drops none.
    ///
    /// # Errors
    /// FlashMQ does not start.
    pub fn flashmq(program: &Path) -> io::Result<Self> {
        Self::start(program, |port| {
            format!(
                "allow_anonymous true\nlog_level warning\nmax_qos_msg_pending_per_client 65535\n\
                 max_qos_bytes_pending_per_client 4000000000\nclient_max_write_buffer_size 67108864\n\
                 listen {{\n  protocol mqtt\n  port {port}\n  inet_protocol ip4\n  inet4_bind_address 127.0.0.1\n}}\n"
            )
        })
    }

    fn start(program: &Path, config: impl FnOnce(u16) -> String) -> io::Result<Self> {
        let scratch = TempDir::with_prefix("peer-")?;
        let port = free_port()?;
        let path = scratch.path().join("broker.conf");
        fs::write(&path, config(port))?;
        let mut daemon = Daemon::spawn(Command::new(program).arg("-c").arg(&path), &scratch.path().join("broker.log"))?;
        daemon.wait_ready(Duration::from_secs(120), || accepts_clients(loopback(port)))?;
        Ok(Self { daemon, port, _scratch: scratch })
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
