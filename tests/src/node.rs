//! Starts and stops single broker processes for tests.

use crate::http::check_labels;
use crate::wire::{self, Incoming, Level};
use crate::{Daemon, free_port, http, loopback, sample};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs};
use tempfile::TempDir;

/// Settings with which a node starts.
#[derive(Clone, Debug, Default)]
pub struct NodeSetup {
    /// Data directory. `None` means a temporary directory that is deleted with the [`Node`].
    pub data_dir: Option<PathBuf>,
    /// Additional YAML below `mqttServiceConfig.server`, without indentation.
    pub server: String,
    /// Additional YAML at the top level.
    pub top: String,
    /// Additional arguments for `hermod start`.
    pub arguments: Vec<String>,
    /// Additional environment variables.
    pub environment: Vec<(String, String)>,
    /// Program to start. `None` means the one that [`hermod`] finds.
    pub program: Option<PathBuf>,
}

/// Broker process with ports of its own, which it keeps over restarts.
#[derive(Debug)]
pub struct Node {
    setup: NodeSetup,
    scratch: TempDir,
    ports: Ports,
    daemon: Daemon,
    bearer: String,
}

#[derive(Clone, Copy, Debug)]
struct Ports {
    mqtt: u16,
    ws: u16,
    http: u16,
}

/// Time limit for the start of a node, and for an answer. A debug build on a busy machine needs long.
const LIMIT: Duration = Duration::from_secs(300);

impl Node {
    /// Starts a node and waits until it accepts a client.
    ///
    /// # Errors
    /// The node does not start. The error contains the end of its log.
    pub fn start(setup: NodeSetup) -> io::Result<Self> {
        let scratch = TempDir::with_prefix("hermod-")?;
        let ports = Ports { mqtt: free_port()?, ws: free_port()?, http: free_port()? };
        let daemon = spawn(&setup, scratch.path(), ports)?;
        let mut node = Self { setup, scratch, ports, daemon, bearer: String::new() };
        node.wait_ready()?;
        Ok(node)
    }

    /// Starts a node with default settings, except for its ports and data directory.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn start_default() -> io::Result<Self> {
        Self::start(NodeSetup::default())
    }

    /// Kills the node if it still runs, and starts it again with the same data and ports.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn restart(&mut self) -> io::Result<()> {
        self.daemon.kill()?;
        self.daemon = spawn(&self.setup, self.scratch.path(), self.ports)?;
        self.wait_ready()
    }

    /// Like [`Self::restart`], with another configuration.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn restart_with(&mut self, setup: NodeSetup) -> io::Result<()> {
        self.setup = setup;
        self.restart()
    }

    /// Returns the process of the node.
    pub fn daemon(&mut self) -> &mut Daemon {
        &mut self.daemon
    }

    /// Returns the process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.daemon.pid()
    }

    /// Returns the address for MQTT over TCP.
    #[must_use]
    pub fn mqtt(&self) -> SocketAddr {
        loopback(self.ports.mqtt)
    }

    /// Returns the address for MQTT over WebSocket.
    #[must_use]
    pub fn ws(&self) -> SocketAddr {
        loopback(self.ports.ws)
    }

    /// Returns the address of the HTTP server.
    #[must_use]
    pub fn http(&self) -> SocketAddr {
        loopback(self.ports.http)
    }

    /// Returns the data directory.
    #[must_use]
    pub fn data_dir(&self) -> PathBuf {
        self.setup.data_dir.clone().unwrap_or_else(|| self.scratch.path().join("data"))
    }

    /// Returns a temporary directory that is deleted with the node.
    #[must_use]
    pub fn scratch(&self) -> &Path {
        self.scratch.path()
    }

    /// Returns the output of the node since its first start.
    #[must_use]
    pub fn log(&self) -> String {
        self.daemon.log()
    }

    /// Returns the value of the HTTP header `Authorization` that permits everything. It is empty if the release of the
    /// node knows no tokens.
    #[must_use]
    pub fn bearer(&self) -> &str {
        &self.bearer
    }

    /// Sends a request such as `DELETE /path` with the token of the node, and returns the status and body of the
    /// answer.
    ///
    /// Without a token, the answer would depend on the other tests. A node refuses a program that accepts connections,
    /// because it may be a proxy, and some tests run an HTTP service in this process.
    ///
    /// # Errors
    /// The node does not answer, or the answer is not HTTP.
    pub fn ask(&self, request: &str, headers: &[(&str, &str)], body: &str) -> io::Result<(u16, String)> {
        let token = (!self.bearer.is_empty()).then_some(("Authorization", self.bearer.as_str()));
        let headers: Vec<_> = headers.iter().copied().chain(token).collect();
        http(self.http(), request, &headers, body, LIMIT)
    }

    /// Sends `GET path` to the node as [`Self::ask`] does.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub fn get(&self, path: &str) -> io::Result<(u16, String)> {
        self.ask(&format!("GET {path}"), &[], "")
    }

    /// Returns the command `hermod ARGUMENTS` with the address and the token of the node.
    ///
    /// # Errors
    /// The program is not built.
    pub fn command(&self, arguments: &[&str]) -> io::Result<Command> {
        let mut command = Command::new(program(&self.setup)?);
        command.args(arguments).arg("--api").arg(self.http().to_string());
        command.arg("--token-file").arg(self.data_dir().join("api-token")).current_dir(self.scratch());
        Ok(command)
    }

    /// Runs `hermod ARGUMENTS` for the node. Returns whether the command succeeded, and its output and errors.
    ///
    /// # Errors
    /// The program can't be started.
    pub fn run(&self, arguments: &[&str]) -> io::Result<(bool, String)> {
        let done = self.command(arguments)?.output()?;
        let text = [done.stdout, done.stderr].concat();
        Ok((done.status.success(), String::from_utf8_lossy(&text).into_owned()))
    }

    /// Returns the value of a metric from `/metrics`, such as `hermod_sessions{state="connected"}`, or 0 if the node
    /// does not have it.
    ///
    /// # Errors
    /// As [`Self::get`].
    pub fn metric(&self, name: &str) -> io::Result<f64> {
        let metrics = self.get("/metrics")?.1;
        check_labels(&metrics, name)?;
        Ok(sample(&metrics, name))
    }

    fn wait_ready(&mut self) -> io::Result<()> {
        let to = self.mqtt();
        self.daemon.wait_ready(LIMIT, || accepts_clients(to))?;
        let token = fs::read_to_string(self.data_dir().join("api-token"));
        self.bearer = token.map(|token| format!("Bearer {}", token.trim())).unwrap_or_default();
        Ok(())
    }
}

fn spawn(setup: &NodeSetup, scratch: &Path, ports: Ports) -> io::Result<Daemon> {
    let config = scratch.join("node.yml");
    let data = setup.data_dir.clone().unwrap_or_else(|| scratch.join("data"));
    let Ports { mqtt, ws, http } = ports;
    let server: String = setup.server.lines().map(|line| format!("    {line}\n")).collect();
    let yaml = format!(
        "dataDir: {}\n\
         mqttServiceConfig:\n  server:\n    \
         tcpListener: {{ host: 127.0.0.1, port: {mqtt} }}\n    \
         wsListener: {{ host: 127.0.0.1, port: {ws} }}\n\
         {server}\
         apiServerConfig: {{ host: 127.0.0.1, httpPort: {http} }}\n{}",
        data.display(),
        setup.top
    );
    fs::write(&config, yaml)?;
    let mut command = Command::new(program(setup)?);
    command.arg("start").arg("--config").arg(&config).args(&setup.arguments).current_dir(scratch);
    command.envs(setup.environment.iter().cloned());
    Daemon::spawn(&mut command, &scratch.join("hermod.log"))
}

fn program(setup: &NodeSetup) -> io::Result<PathBuf> {
    setup.program.clone().map_or_else(hermod, Ok)
}

/// Returns the path of the `hermod` program: `$HERMOD`, or else the program of the same build profile as the caller.
///
/// # Errors
/// The program is not built.
pub fn hermod() -> io::Result<PathBuf> {
    env::var_os("HERMOD").map_or_else(hermod_of_this_build, std::path::absolute)
}

fn hermod_of_this_build() -> io::Result<PathBuf> {
    // A test program is in `PROFILE/build/PACKAGE/HASH/out`, and a tool in `PROFILE`.
    let this = env::current_exe()?;
    let found = this.ancestors().skip(1).take(5).map(|directory| directory.join("hermod")).find(|path| path.is_file());
    found.ok_or_else(|| io::Error::other("the program `hermod` is not built; run `make build` or `cargo build`"))
}

/// Returns whether a broker at this address accepts clients. A broker that refuses this client for lack of a password
/// counts too.
#[must_use]
pub fn accepts_clients(to: SocketAddr) -> bool {
    let attempt = || -> io::Result<bool> {
        let mut stream = TcpStream::connect_timeout(&to, Duration::from_secs(2))?;
        stream.set_read_timeout(Some(Duration::from_secs(2)))?;
        let mut out = Vec::new();
        wire::connect(&mut out, &wire::Connect::clean(Level::V4, "ready?"));
        stream.write_all(&out)?;
        let mut answer = [0; 4];
        stream.read_exact(&mut answer)?;
        // Some brokers send no CONNACK if DISCONNECT has already arrived.
        out.clear();
        wire::disconnect(&mut out);
        stream.write_all(&out)?;
        Ok(matches!(wire::parse(Level::V4, answer[0], &answer[2..])?, Incoming::ConnAck { code: 0 | 4 | 5, .. }))
    };
    attempt().unwrap_or(false)
}

#[cfg(test)]
mod tests {
    /// CI sets `HERMOD`, so no other test would notice there if Cargo moved the test programs.
    #[test]
    fn the_tests_find_the_program_without_a_variable() {
        let found = super::hermod_of_this_build().unwrap();
        assert!(found.with_file_name("build").is_dir(), "{}", found.display());
    }
}
