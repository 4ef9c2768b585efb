//! The steps of which the sequences of the audit consist.

use crate::lab::cluster::{Cluster, ClusterSetup};
use crate::lab::net::Net;
use crate::wire::{Connect, Level};
use crate::{Client, wait_until};
use serde_json::Value;
use std::io;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

pub(super) const TIMEOUT: Duration = Duration::from_secs(90);
pub(super) const EAST: [usize; 3] = [0, 1, 2];
/// The first node of the region `west`.
pub(super) const WEST: usize = 3;

pub(super) fn check(holds: bool, what: impl Into<String>) -> io::Result<()> {
    if holds { Ok(()) } else { Err(io::Error::other(what.into())) }
}

/// A cluster in several regions. The persistent session `reader` subscribes to `data/#`.
pub(super) struct Sites<'a> {
    pub(super) cluster: Cluster<'a>,
    regions: &'static str,
    pub(super) program: PathBuf,
    released: Option<PathBuf>,
    began: Instant,
}

impl<'a> Sites<'a> {
    pub(super) fn new(
        net: &'a Net,
        directory: &Path,
        regions: &'static str,
        program: PathBuf,
        released: Option<PathBuf>,
    ) -> io::Result<Self> {
        let setup = ClusterSetup { moves_sessions: true, ..ClusterSetup::plain(program.clone(), EAST.len()) };
        Ok(Self {
            cluster: Cluster::prepare(net, setup, directory)?,
            regions,
            program,
            released,
            began: Instant::now(),
        })
    }

    pub(super) fn say(&self, what: impl std::fmt::Display) {
        println!("{:6.1} s  {what}", self.began.elapsed().as_secs_f32());
    }

    pub(super) fn region(&self, node: usize) -> &'static str {
        match self.regions.as_bytes()[node] {
            b'e' => "east",
            b'w' => "west",
            b'n' => "north",
            _ => "remote",
        }
    }

    /// Makes nodes that start from now on run release 0.3.0.
    pub(super) fn use_released(&mut self) -> io::Result<()> {
        self.cluster.change_program(self.released.clone().ok_or_else(|| io::Error::other("this needs --released"))?);
        Ok(())
    }

    /// Starts nodes with seeds in east and west.
    pub(super) fn launch(&mut self, nodes: &[usize]) -> io::Result<()> {
        self.launch_with_seeds(nodes, &[0, 1, 2, WEST])
    }

    pub(super) fn launch_with_seeds(&mut self, nodes: &[usize], seeds: &[usize]) -> io::Result<()> {
        self.say(format_args!("start {nodes:?}"));
        nodes.iter().try_for_each(|&node| {
            let region = self.region(node);
            let settings = [format!("labels=region={region}"), format!("name={region}{node}")];
            self.cluster.change_arguments(settings.map(|setting| format!("-DclusterConfig.{setting}")).into());
            self.cluster.launch_with_seeds(node, seeds)
        })
    }

    pub(super) fn kill(&mut self, nodes: &[usize]) -> io::Result<()> {
        self.say(format_args!("kill {nodes:?}"));
        nodes.iter().try_for_each(|node| self.cluster.kill(*node))
    }

    /// Stops nodes together, by SIGTERM.
    pub(super) fn stop(&mut self, nodes: &[usize]) -> io::Result<()> {
        self.say(format_args!("stop {nodes:?}"));
        nodes.iter().try_for_each(|node| self.cluster.ask_to_leave(*node))?;
        nodes
            .iter()
            .try_for_each(|node| wait_until("a node stops", TIMEOUT, || Ok(self.cluster.left(*node)?.is_some())))
    }

    pub(super) fn cut(&self, these: &[usize], those: &[usize]) {
        self.say(format_args!("cut {these:?} from {those:?}"));
        self.cluster.net().cut(these, those);
    }

    pub(super) fn heal(&self) {
        self.say("repair all links");
        self.cluster.net().heal();
    }

    /// Lets time pass in which something must not happen, checking it every half second.
    pub(super) fn holds_for(&self, secs: u64, mut check: impl FnMut() -> io::Result<()>) -> io::Result<()> {
        (0..2 * secs).try_for_each(|_| check().map(|()| std::thread::sleep(Duration::from_millis(500))))
    }

    /// Returns whether a command succeeds, and its output.
    pub(super) fn run(&self, node: usize, command: &str) -> io::Result<(bool, String)> {
        let (code, output) = self.cluster.run(node, &command.split(' ').collect::<Vec<_>>())?;
        Ok((code == Some(0), output))
    }

    /// Repeats a command until it prints `wanted`, with or without success. Returns its output.
    pub(super) fn until_says(&self, node: usize, command: &str, succeeds: bool, wanted: &str) -> io::Result<String> {
        let mut last = (false, String::new());
        let said = wait_until(&format!("`hermod {command}` says {wanted:?} at node {node}"), TIMEOUT, || {
            last = self.run(node, command)?;
            let has_said = last.0 == succeeds && last.1.contains(wanted);
            std::thread::sleep(Duration::from_millis(if has_said { 0 } else { 400 }));
            Ok(has_said)
        });
        said.map_err(|error| io::Error::other(format!("{error}; it says: {}", last.1)))?;
        self.say(format_args!("node {node}: hermod {command}"));
        Ok(last.1)
    }

    pub(super) fn insist(&self, node: usize, command: &str) -> io::Result<String> {
        self.until_says(node, command, true, "")
    }

    /// Starts east, the session `reader`, and these standby nodes, and waits until they have caught up.
    pub(super) fn set_up(&mut self, standbys: &[usize], limit: Option<&str>) -> io::Result<()> {
        self.launch_with_seeds(&EAST, &EAST)?;
        self.cluster.wait_whole(TIMEOUT)?;
        self.insist(0, "region switch east")?;
        let mut reader = self.connect(0, &Connect::persistent(Level::V5, "reader"))?;
        reader.subscribe("data/#", 1)?;
        reader.disconnect()?;
        self.launch(standbys)?;
        self.until_caught_up(standbys)?;
        limit.map_or(Ok(()), |limit| self.insist(0, &format!("region max-lag {limit}")).map(drop))
    }

    /// Waits until each node sees its region as a standby with everything from before this call, and has all its
    /// routes.
    pub(super) fn until_caught_up(&self, nodes: &[usize]) -> io::Result<()> {
        let since = Instant::now();
        nodes.iter().try_for_each(|&node| {
            wait_until(&format!("node {node} has caught up"), TIMEOUT, || {
                let all = self.cluster.json(node, "/api/v1/regions").unwrap_or_default();
                let own = all["regions"].as_array().into_iter().flatten().find(|it| it["name"] == self.region(node));
                let lag = own.and_then(|own| own["lagMillis"].as_u64()).map(Duration::from_millis);
                // The report of the lag is up to three seconds old.
                let is_current = lag.is_some_and(|lag| lag + Duration::from_secs(3) < since.elapsed());
                Ok(is_current && self.cluster.ranges(node).is_ok_and(|all| all.iter().any(|it| it.store == "dist")))
            })
        })
    }

    pub(super) fn until_spread(&self, node: usize) -> io::Result<()> {
        wait_until("the sessions have moved", TIMEOUT, || {
            std::thread::sleep(Duration::from_millis(300));
            let (_, status) = self.run(node, "status")?;
            Ok(status.contains("8 of 8 ranges") && !status.contains("spreading"))
        })
    }

    /// Promotes the region of a node, and returns the stated recovery point.
    pub(super) fn promote(&self, node: usize) -> io::Result<Option<u64>> {
        let command = format!("region promote {}", self.region(node));
        self.insist(node, &format!("{command} --dry-run"))?;
        let (succeeded, output) = self.run(node, &format!("{command} --yes --json"))?;
        check(succeeded, format!("the promotion fails: {output}"))?;
        self.say(format_args!("{} is promoted", self.region(node)));
        Ok(serde_json::from_str::<Value>(&output)?["completeBeforeMillis"].as_u64())
    }

    /// Begins the promotion of a node's region, like a command that is interrupted.
    pub(super) fn begin_promotion(&self, node: usize) -> io::Result<()> {
        let request = format!("POST /api/v1/regions/{}/promotion", self.region(node));
        wait_until("the promotion begins", TIMEOUT, || Ok(self.cluster.ask(node, &request, "")?.0 == 200))
    }

    /// Connects like a device, again and again.
    pub(super) fn connect(&self, node: usize, connect: &Connect<'_>) -> io::Result<Client<TcpStream>> {
        let mut client = Err(io::Error::other("no attempt"));
        wait_until(&format!("node {node} accepts a client"), TIMEOUT, || {
            client = Client::connect(self.cluster.mqtt(node), connect);
            Ok(client.is_ok())
        })?;
        client
    }

    /// Returns whether a node acknowledges a message over HTTP, which even a standby node can.
    pub(super) fn acknowledges(&self, node: usize) -> bool {
        let message = r#"{"topic": "probe", "payload": "x", "qos": 1, "retain": true}"#;
        self.cluster.ask(node, "POST /api/v1/publish", message).is_ok_and(|(status, _)| status == 200)
    }

    /// Publishes a message for the reader, and waits for its acknowledgement.
    pub(super) fn send(&self, node: usize, payload: &str) -> io::Result<()> {
        wait_until(&format!("node {node} acknowledges a message"), TIMEOUT, || {
            let mut sender = self.connect(node, &Connect::clean(Level::V5, "sender"))?;
            Ok(sender.publish("data/1", payload, 1, false).is_ok_and(|code| code == 0))
        })
    }

    /// Checks that exactly these messages wait for the reader. Some may come twice, because [`Self::send`] repeats
    /// them.
    pub(super) fn expect(&self, node: usize, wanted: &[&str]) -> io::Result<()> {
        self.send(node, "end")?;
        let (mut reader, mut got) = (self.connect(node, &Connect::persistent(Level::V5, "reader"))?, Vec::new());
        check(reader.session_present(), "the session of the reader is lost")?;
        while got.last().is_none_or(|last| last != "end") {
            got.push(reader.message()?.payload.chars().take(20).collect::<String>());
        }
        got.dedup();
        got.pop();
        check(got == wanted, format!("the reader got {got:?} instead of {wanted:?}"))?;
        reader.drain()?;
        reader.disconnect()
    }

    /// Waits until the nodes are standbys that have caught up, and the cluster is healthy.
    pub(super) fn until_rejoined(&self, nodes: &[usize], active: usize) -> io::Result<()> {
        self.until_caught_up(nodes)?;
        self.until_says(active, "status", true, &format!("region {}: active", self.region(active))).map(drop)
    }
}
