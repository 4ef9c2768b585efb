//! Starts, stops and kills the nodes of the fault laboratory. `cluster/state.rs` requests their state.

mod state;

pub use state::Range;

use super::net::Net;
use crate::wait::pause_after;
use crate::{Daemon, Disk, Tool, Usage, free_port};
use rustix::process::Signal;
use serde_json::Value;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

/// Settings with which a cluster starts.
#[derive(Clone, Debug)]
pub struct ClusterSetup {
    /// Path of the program under test.
    pub program: PathBuf,
    /// Number of nodes at the start. The network may have room for more nodes.
    pub nodes: usize,
    /// Number of voters of each Raft group.
    pub voters: usize,
    /// Whether the data of each node is on a file system of its own, which power cuts need.
    pub disks: bool,
    /// Seconds until the replicas of a dead node are replaced; `None` for the default.
    pub replace_after: Option<u64>,
    /// Whether only voters have a replica of the persistent sessions, and the other nodes serve clients without one.
    pub few_store_sessions: bool,
    /// Whether the persistent sessions are spread over eight ranges, of which each node has only some.
    pub spreads_sessions: bool,
    /// Whether the persistent sessions move to eight ranges when the cluster has four nodes.
    pub moves_sessions: bool,
    /// Additional arguments for `hermod start`.
    pub arguments: Vec<String>,
}

impl ClusterSetup {
    /// Returns the settings for a number of nodes, each of which votes in every Raft group. The nodes run the program
    /// that [`crate::hermod`] finds.
    ///
    /// # Errors
    /// The program was not found.
    pub fn of(nodes: usize) -> io::Result<Self> {
        Ok(Self::plain(crate::hermod()?, nodes))
    }

    /// Puts the sessions into eight ranges with three voters each. The nodes then wait three times as long for each
    /// other: on a busy machine, a debug build can't answer the heartbeats of ten Raft groups in time, so that these
    /// would elect new leaders all the time.
    #[must_use]
    pub fn in_eight_ranges(self) -> Self {
        let arguments = vec!["-DclusterConfig.timingFactor=3".to_owned()];
        Self { voters: 3, spreads_sessions: true, arguments, ..self }
    }

    /// Returns the settings for a number of nodes that run `program`. Each node votes in every Raft group.
    #[must_use]
    pub fn plain(program: PathBuf, nodes: usize) -> Self {
        Self {
            program,
            nodes,
            voters: nodes,
            disks: false,
            replace_after: None,
            few_store_sessions: false,
            spreads_sessions: false,
            moves_sessions: false,
            arguments: Vec::new(),
        }
    }
}

/// Cluster under test. All nodes are killed when it is dropped.
#[derive(Debug)]
pub struct Cluster<'a> {
    net: &'a Net,
    setup: ClusterSetup,
    directory: PathBuf,
    nodes: Vec<Member>,
    /// Options of `RecoveryBalancer` in YAML; `None` if the nodes don't use this balancer.
    recovery: Option<String>,
    /// Additional YAML at the top level of each configuration file.
    more: String,
    /// Settings of `tlsListener` besides its address; `None` if the nodes have no such listener.
    tls: Option<Value>,
}

#[derive(Debug)]
struct Member {
    daemon: Option<Daemon>,
    stopped: bool,
    ports: Ports,
    disk: Option<Disk>,
    /// Days by which the wall clock of the node is ahead.
    days_ahead: i32,
}

#[derive(Clone, Copy, Debug)]
struct Ports {
    mqtt: u16,
    tls: u16,
    http: u16,
    cluster: u16,
}

/// Token of the HTTP port of all nodes.
pub(super) const TOKEN: &str = "the token of the laboratory";

/// Names of the stores.
pub const STORES: [&str; 3] = ["dist", "inbox", "retain"];

/// Time limit for a `hermod` command that the laboratory runs.
const COMMAND: Duration = Duration::from_secs(300);

/// Replaces the folder `to` by a copy of the folder `from`.
fn copy_folder(from: &Path, to: &Path) -> io::Result<()> {
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    Tool::run("cp", &["-a", &from.to_string_lossy(), &to.to_string_lossy()]).map(drop)
}

/// Returns the path of the library that changes the wall clock of one process.
fn faketime() -> io::Result<String> {
    let path = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    if Path::new(&path).exists() { Ok(path) } else { Err(io::Error::other("libfaketime is missing; run `make setup`")) }
}

impl<'a> Cluster<'a> {
    /// Starts all nodes at once and waits until they form a healthy cluster.
    ///
    /// # Errors
    /// A node does not start, or the cluster is not healthy within `limit`.
    pub fn start(net: &'a Net, setup: ClusterSetup, directory: &Path, limit: Duration) -> io::Result<Self> {
        let mut cluster = Self::prepare(net, setup, directory)?;
        cluster.launch_all(limit)?;
        Ok(cluster)
    }

    /// Starts all nodes at once and waits until they form a healthy cluster.
    ///
    /// # Errors
    /// As [`Self::start`].
    pub fn launch_all(&mut self, limit: Duration) -> io::Result<()> {
        for node in 0..self.setup.nodes {
            self.launch(node)?;
        }
        self.wait_whole(limit).map(|_| ())
    }

    /// Sets the options of `RecoveryBalancer`, in YAML, for nodes that start from now on. With `None`, they don't use
    /// this balancer.
    pub fn recover_by_itself(&mut self, options: Option<&str>) {
        self.recovery = options.map(ToOwned::to_owned);
    }

    /// Sets the number of voters of each Raft group, for nodes that start from now on.
    pub fn want_voters(&mut self, voters: usize) {
        self.setup.voters = voters;
    }

    /// Sets the additional arguments for nodes that start from now on.
    pub fn change_arguments(&mut self, arguments: Vec<String>) {
        self.setup.arguments = arguments;
    }

    /// Sets additional top-level YAML for nodes that start from now on.
    pub(super) fn configure(&mut self, yaml: String) {
        self.more = yaml;
    }

    /// Enables `tlsListener` with these settings, for nodes that start from now on.
    pub(super) fn listen_with_tls(&mut self, settings: Value) {
        self.tls = Some(settings);
    }

    /// Returns the address of a node's `tlsListener`.
    pub(super) fn tls(&self, node: usize) -> SocketAddr {
        (self.net.address(node), self.nodes[node].ports.tls).into()
    }

    /// Sets the number of initial nodes, for nodes that start from now on. A single one runs without a cluster.
    pub(super) fn resize(&mut self, nodes: usize) {
        self.setup.nodes = nodes;
    }

    /// Prepares a cluster without starting its nodes; [`Self::launch`] starts each.
    ///
    /// # Errors
    /// No port is free, or the directory or the disks can't be created.
    pub fn prepare(net: &'a Net, setup: ClusterSetup, directory: &Path) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        let mut nodes = Vec::new();
        for _ in 0..net.hosts() {
            let ports = match net.limits() {
                None => Ports { mqtt: 1883, tls: 8883, http: 8091, cluster: 8899 },
                Some(_) => Ports { mqtt: free_port()?, tls: free_port()?, http: free_port()?, cluster: free_port()? },
            };
            let disk = if setup.disks { Some(Disk::new(1 << 30)?) } else { None };
            nodes.push(Member { daemon: None, stopped: false, ports, disk, days_ahead: 0 });
        }
        Ok(Self { net, setup, directory: directory.to_owned(), nodes, recovery: None, more: String::new(), tls: None })
    }

    /// Returns the number of nodes with which the cluster starts.
    #[must_use]
    pub fn len(&self) -> usize {
        self.setup.nodes
    }

    /// Returns whether the cluster has no nodes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.setup.nodes == 0
    }

    /// Returns the network of the nodes.
    #[must_use]
    pub fn net(&self) -> &'a Net {
        self.net
    }

    /// Returns the MQTT address of a node.
    #[must_use]
    pub fn mqtt(&self, node: usize) -> SocketAddr {
        (self.net.address(node), self.nodes[node].ports.mqtt).into()
    }

    /// Returns the HTTP address of a node.
    #[must_use]
    pub fn api(&self, node: usize) -> SocketAddr {
        (self.net.address(node), self.nodes[node].ports.http).into()
    }

    /// Returns the MQTT addresses of all nodes, in the order of their numbers.
    #[must_use]
    pub fn addresses(&self) -> Vec<SocketAddr> {
        (0..self.nodes.len()).map(|node| self.mqtt(node)).collect()
    }

    /// Returns the process id of a running node.
    #[must_use]
    pub fn pid(&self, node: usize) -> Option<u32> {
        self.nodes[node].daemon.as_ref().map(Daemon::pid)
    }

    /// Returns the CPU time and memory of a node, or zeros if it does not run.
    #[must_use]
    pub fn usage(&self, node: usize) -> Usage {
        self.pid(node).and_then(|pid| Usage::of(pid).ok()).unwrap_or_default()
    }

    /// Returns the directory with the configuration files and logs of the nodes.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Copies the configuration files and logs in the directory of a cluster to another directory.
    ///
    /// # Errors
    /// A file can't be copied.
    pub fn keep_logs(directory: &Path, to: &Path) -> io::Result<()> {
        fs::create_dir_all(to)?;
        for entry in fs::read_dir(directory)? {
            let path = entry?.path();
            if let (true, Some(name)) = (path.is_file(), path.file_name()) {
                fs::copy(&path, to.join(name))?;
            }
        }
        Ok(())
    }

    /// Returns the path of a node's log, which continues over restarts.
    #[must_use]
    pub fn log(&self, node: usize) -> PathBuf {
        self.directory.join(format!("node{}.log", node + 1))
    }

    /// Returns whether a node runs: it was started, and was neither killed nor suspended since.
    #[must_use]
    pub fn runs(&self, node: usize) -> bool {
        self.nodes[node].daemon.is_some() && !self.nodes[node].stopped
    }

    /// Starts a node on its existing data directory, without waiting for it.
    ///
    /// # Errors
    /// The program can't be started.
    pub fn launch(&mut self, node: usize) -> io::Result<()> {
        let all: Vec<usize> = (0..self.setup.nodes).collect();
        self.launch_with_seeds(node, &all)
    }

    /// Starts a node like [`Self::launch`], but gives it only these nodes as seeds.
    ///
    /// # Errors
    /// The program can't be started.
    pub fn launch_with_seeds(&mut self, node: usize, seeds: &[usize]) -> io::Result<()> {
        let config = self.directory.join(format!("node{}.yml", node + 1));
        fs::write(&config, self.yaml(node, seeds))?;
        let mut command = self.net.command(node, &self.setup.program);
        command.arg("start").arg("--config").arg(&config).current_dir(&self.directory);
        for store in ["dist_worker", "inbox_store", "retain_store"] {
            command.arg("-D").arg(format!("{store}_range_voter_count={}", self.setup.voters));
        }
        command.args(&self.setup.arguments);
        let days = self.nodes[node].days_ahead;
        if days != 0 {
            command.env("LD_PRELOAD", faketime()?).env("FAKETIME", format!("{days:+}d"));
            command.env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        self.nodes[node].daemon = Some(Daemon::spawn(&mut command, &self.log(node))?);
        self.nodes[node].stopped = false;
        Ok(())
    }

    /// Sets the days by which the wall clock of a node is ahead, from its next start on.
    pub(super) fn skew_clock(&mut self, node: usize, days_ahead: i32) {
        self.nodes[node].days_ahead = days_ahead;
    }

    /// Starts a node without a `clusterConfig`.
    ///
    /// # Errors
    /// As [`Self::launch`].
    pub fn launch_alone(&mut self, node: usize) -> io::Result<()> {
        let nodes = std::mem::replace(&mut self.setup.nodes, 1);
        let launched = self.launch_with_seeds(node, &[]);
        self.setup.nodes = nodes;
        launched
    }

    /// Sets the program for nodes that start from now on.
    pub fn change_program(&mut self, program: PathBuf) {
        self.setup.program = program;
    }

    /// Lets the nodes that start from now on move the sessions to eight ranges.
    pub(super) fn allow_move_of_sessions(&mut self) {
        self.setup.moves_sessions = true;
    }

    /// Kills a node with SIGKILL.
    ///
    /// # Errors
    /// The operating system refuses the signal.
    pub fn kill(&mut self, node: usize) -> io::Result<()> {
        self.nodes[node].stopped = false;
        self.nodes[node].daemon.take().map_or(Ok(()), |mut daemon| daemon.kill())
    }

    /// Suspends a node with SIGSTOP, so that it hangs.
    ///
    /// # Errors
    /// The operating system refuses the signal.
    pub fn stop(&mut self, node: usize) -> io::Result<()> {
        self.nodes[node].stopped = true;
        self.nodes[node].daemon.as_mut().map_or(Ok(()), |daemon| daemon.signal(Signal::STOP))
    }

    /// Resumes a suspended node with SIGCONT.
    ///
    /// # Errors
    /// The operating system refuses the signal.
    pub fn resume(&mut self, node: usize) -> io::Result<()> {
        self.nodes[node].stopped = false;
        self.nodes[node].daemon.as_mut().map_or(Ok(()), |daemon| daemon.signal(Signal::CONT))
    }

    /// Asks a node to stop, with SIGTERM. [`Self::left`] returns whether it has stopped.
    ///
    /// # Errors
    /// The operating system refuses the signal.
    pub fn ask_to_leave(&mut self, node: usize) -> io::Result<()> {
        self.nodes[node].daemon.as_mut().map_or(Ok(()), |daemon| daemon.signal(Signal::TERM))
    }

    /// Returns the exit status of a node that was asked to stop, or `None` while it runs.
    ///
    /// # Errors
    /// The operating system does not report the state of the process.
    pub fn left(&mut self, node: usize) -> io::Result<Option<ExitStatus>> {
        let Some(daemon) = &mut self.nodes[node].daemon else { return Ok(Some(ExitStatus::default())) };
        let status = daemon.exited()?;
        if status.is_some() {
            self.nodes[node].daemon = None;
        }
        Ok(status)
    }

    /// Simulates a power cut of several nodes. All their disks lose the writes without fsync, and then the nodes are
    /// killed. In between, `meanwhile` is called.
    ///
    /// # Errors
    /// The nodes have no disks of their own, a tool fails, or `meanwhile` does.
    pub fn power_cut(&mut self, nodes: &[usize], meanwhile: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        for &node in nodes {
            self.disk(node)?.shut_down()?;
        }
        meanwhile()?;
        for &node in nodes {
            self.kill(node)?;
        }
        for &node in nodes {
            if let Some(disk) = &self.nodes[node].disk {
                disk.unmount()?;
                disk.mount()?;
            }
        }
        Ok(())
    }

    /// Returns the file system with the data of a node.
    ///
    /// # Errors
    /// The nodes have no disks of their own.
    pub fn disk(&self, node: usize) -> io::Result<&Disk> {
        self.nodes[node].disk.as_ref().ok_or_else(|| io::Error::other("the node has no disk of its own"))
    }

    /// Deletes the data of a stopped node.
    ///
    /// # Errors
    /// The file system refuses to delete the data.
    pub fn wipe(&mut self, node: usize) -> io::Result<()> {
        if self.data(node).exists() { fs::remove_dir_all(self.data(node)) } else { Ok(()) }
    }

    /// Copies the data of a stopped node, and returns the folder with the copy.
    ///
    /// # Errors
    /// The copy can't be written.
    pub fn copy(&self, node: usize) -> io::Result<PathBuf> {
        let copy = self.directory.join(format!("node{}.copy", node + 1));
        copy_folder(&self.data(node), &copy)?;
        Ok(copy)
    }

    /// Replaces the data of a stopped node by a copy from [`Self::copy`].
    ///
    /// # Errors
    /// The data can't be replaced.
    pub fn put_back(&mut self, node: usize, copy: &Path) -> io::Result<()> {
        copy_folder(copy, &self.data(node))
    }

    /// Starts `hermod ARGUMENTS` with the configuration of a node.
    ///
    /// # Errors
    /// The program can't be started.
    pub fn command(&self, node: usize, arguments: &[&str]) -> io::Result<Daemon> {
        let name = arguments.concat().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        self.command_as(&name, node, arguments)
    }

    /// Like [`Self::command`], with a name for the output file. Concurrent commands need different names.
    pub(super) fn command_as(&self, name: &str, node: usize, arguments: &[&str]) -> io::Result<Daemon> {
        let log = self.directory.join(format!("node{}.{name}.out", node + 1));
        // The file may exist from an earlier run of the same command.
        let _ = fs::remove_file(&log);
        let mut command = self.net.command(node, &self.setup.program);
        command.args(arguments).arg("--config").arg(self.directory.join(format!("node{}.yml", node + 1)));
        Daemon::spawn(&mut command, &log)
    }

    /// Runs `hermod ARGUMENTS` with the configuration of a node, and returns its exit code and output.
    ///
    /// # Errors
    /// The program can't be started, or does not end in time.
    pub fn run(&self, node: usize, arguments: &[&str]) -> io::Result<(Option<i32>, String)> {
        let mut command = self.command(node, arguments)?;
        let status = command.wait(COMMAND)?;
        Ok((status.code(), command.log()))
    }

    /// Waits until the cluster is healthy, and returns how long that took.
    ///
    /// # Errors
    /// A node ended unexpectedly, or the cluster is still not healthy after `limit`.
    pub fn wait_whole(&mut self, limit: Duration) -> io::Result<Duration> {
        let start = Instant::now();
        loop {
            if let Some(ended) = self.ended()? {
                return Err(io::Error::other(ended));
            }
            let check = Instant::now();
            match self.ailment() {
                None => return Ok(start.elapsed()),
                Some(ailment) if start.elapsed() > limit => {
                    return Err(io::Error::new(
                        io::ErrorKind::TimedOut,
                        format!("cluster not healthy after {limit:?}: {ailment}"),
                    ));
                }
                Some(_) => thread::sleep(pause_after(check)),
            }
        }
    }

    /// Returns a description of a node that ended unexpectedly, with the end of its log.
    ///
    /// # Errors
    /// The operating system does not report the state of a process.
    pub fn ended(&mut self) -> io::Result<Option<String>> {
        for (node, member) in self.nodes.iter_mut().enumerate() {
            if let Some(daemon) = &mut member.daemon
                && let Some(status) = daemon.exited()?
            {
                let log = daemon.log();
                let lines: Vec<&str> = log.lines().collect();
                let end = lines[lines.len().saturating_sub(8)..].join("\n");
                return Ok(Some(format!("node {} ended with {status}:\n{end}", node + 1)));
            }
        }
        Ok(None)
    }

    /// Returns the data directory of a node.
    #[must_use]
    pub fn data(&self, node: usize) -> PathBuf {
        match &self.nodes[node].disk {
            Some(disk) => disk.path().join("data"),
            None => self.directory.join(format!("node{}", node + 1)),
        }
    }

    fn yaml(&self, node: usize, seeds: &[usize]) -> String {
        let Ports { mqtt, tls, http, cluster } = self.nodes[node].ports;
        let host = self.net.address(node);
        let address = |seed: &usize| format!("{}:{}", self.net.address(*seed), self.nodes[*seed].ports.cluster);
        let seeds: Vec<String> = seeds.iter().map(address).collect();
        let tls = self.tls.clone().map_or(String::new(), |mut listener| {
            (listener["enable"], listener["host"], listener["port"]) =
                (true.into(), host.to_string().into(), tls.into());
            format!("tlsListener: {listener}\n    ")
        });
        let mut yaml = format!(
            "dataDir: {}\n\
             mqttServiceConfig:\n  server:\n    \
             tcpListener: {{ host: \"{host}\", port: {mqtt} }}\n    \
             {tls}wsListener: {{ enable: false }}\n\
             apiServerConfig: {{ host: \"{host}\", httpPort: {http}, token: {TOKEN} }}\n\
             allowAnonymous: true\n",
            self.data(node).display()
        );
        if self.setup.nodes > 1 {
            yaml.push_str(&format!(
                "clusterConfig:\n  env: Lab\n  host: {host}\n  port: {cluster}\n  seedEndpoints: \"{}\"\n  \
                 secret: the secret of the laboratory\n",
                seeds.join(",")
            ));
        }
        let ClusterSetup { replace_after, few_store_sessions, spreads_sessions, moves_sessions, .. } = self.setup;
        let has_options = replace_after.is_some() || self.recovery.is_some() || few_store_sessions;
        // The default balancers would move the sessions.
        let keeps_single_range = !moves_sessions && self.net.hosts() > 3 && self.setup.nodes > 1;
        if has_options || spreads_sessions || keeps_single_range {
            let replace = replace_after
                .map_or(String::new(), |after| format!("replaceDeadAfterSec: {after}, replaceLeftAfterSec: {after}"));
            let recovery = self.recovery.as_ref();
            let recovery = recovery.map_or(String::new(), |options| format!(", RecoveryBalancer: {options}"));
            yaml.push_str("stateStoreConfig:\n");
            for store in ["distWorkerConfig", "inboxStoreConfig", "retainStoreConfig"] {
                let has_sessions = store == "inboxStoreConfig";
                let learners = if few_store_sessions && has_sessions { "learnersPerRange: 0, " } else { "" };
                let split = match (spreads_sessions, moves_sessions) {
                    (true, _) if has_sessions => "RangeSplitBalancer: {fromNodes: 2}, ",
                    (_, true) if has_sessions => "RangeSplitBalancer: {}, ",
                    _ => "",
                };
                yaml.push_str(&format!(
                    "  {store}:\n    balanceConfig:\n      balancers: {{{split}ReplicaCntBalancer: \
                     {{{learners}{replace}}}, RangeLeaderBalancer: {{}}{recovery}}}\n"
                ));
            }
        }
        yaml + &self.more
    }
}
