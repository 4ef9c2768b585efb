//! Drill with two regions under load: a switch there and back, the loss of the active region, the promotion of the
//! standby, and the way back.

use super::checker::Loss;
use super::cluster::{Cluster, ClusterSetup};
use super::findings::Findings;
use super::load::{ClientStates, Load};
use super::net::Net;
use super::spread::{self, Queueing};
use crate::wire::{Connect, Level, Will};
use crate::{Client, wait_until};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(180);
/// Time limit for the first copy of the data.
const COPIED: Duration = Duration::from_secs(3_600);
/// Half of the round trip between the regions.
const DELAY: Duration = Duration::from_millis(50);

/// Way in which the active region is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum RegionFate {
    /// Its nodes are killed.
    Kill,
    /// Its links to the standby are cut, and it goes on serving its clients.
    Cut,
}

/// Plan of a drill.
#[derive(Clone, Debug)]
pub struct Drill {
    /// Nodes of the region `east`, which is active at first. The other hosts of the network are the region `west`.
    pub east: ClusterSetup,
    /// Way in which `east` is lost.
    pub fate: RegionFate,
    /// Clients that run all the time.
    pub clients: ClientStates,
    /// Time for which the lag and the time to PUBACK are measured.
    pub measures: Duration,
    /// Megabytes of queued messages that `east` has before `west` joins.
    pub megabytes: usize,
    /// Bytes per second between a node of `east` and one of `west`; `None` without a limit.
    pub speed: Option<u32>,
}

struct Regions<'a> {
    cluster: Cluster<'a>,
    east: Vec<usize>,
    west: Vec<usize>,
    arguments: Vec<String>,
    say: &'a mut dyn FnMut(String),
}

fn check(holds: bool, what: impl Into<String>) -> io::Result<()> {
    if holds { Ok(()) } else { Err(io::Error::other(what.into())) }
}

impl Drill {
    /// Plays the drill, passes each result to `say`, and returns what the clients have found.
    ///
    /// # Errors
    /// A step fails or does not end.
    pub fn play(&self, net: &Net, directory: &Path, say: &mut dyn FnMut(String)) -> io::Result<Findings> {
        let (east, west) = (0..net.hosts()).partition(|host| *host < self.east.nodes);
        let (cluster, arguments) = (Cluster::prepare(net, self.east.clone(), directory)?, self.east.arguments.clone());
        let mut regions = Regions { cluster, east, west, arguments, say };
        net.delay_between(&regions.east, &regions.west, DELAY, self.speed);
        regions.launch(&regions.east.clone())?;
        regions.cluster.wait_whole(TIMEOUT)?;
        wait_until("east is active", TIMEOUT, || {
            Ok(regions.cluster.run(0, &["region", "switch", "east"])?.0 == Some(0))
        })?;
        regions.measure(self, "without a standby", 1)?;
        regions.add_standby(self.megabytes)?;
        regions.measure(self, "with a standby", 2)?;
        regions.measure_outage(self, 3)?;

        // The wills of clients that don't return after a move wait for ten minutes, longer than the checker.
        let clients = ClientStates { wills: 0, reads_in_faults: false, ..self.clients };
        let mut load = Load::start(regions.cluster.addresses(), clients, 4, 1, TIMEOUT)?;
        regions.switch(&mut load, "west", false)?;
        regions.switch(&mut load, "east", true)?;
        regions.promote(&mut load, self.fate)?;
        regions.switch(&mut load, "east", false)?;
        load.calm();
        load.finish(TIMEOUT)
    }
}

impl Regions<'_> {
    fn launch(&mut self, nodes: &[usize]) -> io::Result<()> {
        for &node in nodes {
            let region = if self.east.contains(&node) { "east" } else { "west" };
            let own = [
                format!("labels=region={region}"),
                format!("name={region}{}", node + 1),
                format!("clientAddress={region}:1883"),
            ];
            let own = own.map(|setting| format!("-DclusterConfig.{setting}"));
            self.cluster.change_arguments([&self.arguments[..], &own].concat());
            self.cluster.launch(node)?;
        }
        Ok(())
    }

    /// Queues messages in east, starts west, and waits until it has them.
    fn add_standby(&mut self, megabytes: usize) -> io::Result<()> {
        if megabytes > 0 {
            spread::sleep(&self.cluster)?;
            spread::publish(
                &self.cluster,
                Queueing { messages: megabytes * 1_000, payload: 1_000, window: 10, is_json: false },
            )?;
        }
        let began = Instant::now();
        self.launch(&self.west.clone())?;
        wait_until("west has caught up", COPIED, || Ok(self.lag(0, "west").is_some()))?;
        (self.say)(format!("west has joined, and copied {megabytes} MB of messages, in {:.1?}", began.elapsed()));
        Ok(())
    }

    /// Measures east while west is cut off, and checks that no replica moves. Then lets west catch up.
    fn measure_outage(&mut self, drill: &Drill, run: u32) -> io::Result<()> {
        if drill.measures.is_zero() {
            return Ok(());
        }
        let before = self.roles()?;
        self.cluster.net().cut(&self.east, &self.west);
        self.measure(drill, "with the standby cut off", run)?;
        check(self.roles()? == before, "replicas or votes have moved during the outage of west")?;
        self.mend();
        let began = Instant::now();
        let is_close = |lag: Duration| lag < Duration::from_secs(1);
        wait_until("west has caught up again", COPIED, || Ok(self.lag(0, "west").is_some_and(is_close)))?;
        (self.say)(format!("west has caught up {:.1?} after the repair of the link", began.elapsed()));
        Ok(())
    }

    /// Returns range and node of each replica, and whether it is a learner.
    fn roles(&self) -> io::Result<BTreeSet<(String, String, bool)>> {
        let (health, mut roles) = (self.cluster.json(0, "/api/v1/cluster")?, BTreeSet::new());
        for range in health["ranges"].as_array().into_iter().flatten() {
            let name = format!("{} {}", range["store"], range["range"]);
            let copies = range["copies"].as_array().into_iter().flatten();
            roles.extend(copies.map(|copy| (name.clone(), copy["node"].to_string(), copy["role"] == "learner")));
        }
        check(!roles.is_empty(), format!("the cluster lists no replicas: {health}")).map(|()| roles)
    }

    fn mend(&self) {
        self.east.iter().for_each(|one| self.west.iter().for_each(|other| self.cluster.net().mend(*one, *other)));
    }

    /// Returns the lag of a standby region, as a node sees it.
    fn lag(&self, node: usize, name: &str) -> Option<Duration> {
        let all = self.cluster.json(node, "/api/v1/regions").ok()?;
        let region = all["regions"].as_array()?.iter().find(|region| region["name"] == name)?;
        region["lagMillis"].as_u64().filter(|_| region["running"] == region["nodes"]).map(Duration::from_millis)
    }

    fn measure(&mut self, drill: &Drill, when: &str, run: u32) -> io::Result<()> {
        if drill.measures.is_zero() {
            return Ok(());
        }
        let addresses = self.east.iter().map(|node| self.cluster.mqtt(*node)).collect();
        let (mut load, mut lags) = (Load::start(addresses, drill.clients, run, 1, TIMEOUT)?, Vec::new());
        for _ in 0..drill.measures.as_secs() {
            load.play(Duration::from_secs(1))?;
            lags.extend(self.lag(0, "west"));
        }
        let (half, most) = (load.latency().quantile(0.5), load.latency().quantile(0.99));
        let is_complete = lags.len() as u64 == drill.measures.as_secs();
        let lag =
            lags.iter().max().filter(|_| is_complete).map_or(String::new(), |lag| format!("; lag at most {lag:?}"));
        let findings = load.finish(TIMEOUT)?;
        let rate = findings.acknowledged / drill.measures.as_secs();
        (self.say)(format!("{when}: {rate} messages/s, PUBACK p50 {half:.1?}, p99 {most:.1?}{lag}"));
        check(findings.violations() == 0, findings.to_string())
    }

    /// Runs a command while the clients go on, and returns its output if it has succeeded.
    fn run(&self, load: &mut Load, node: usize, command: &str) -> io::Result<Result<String, String>> {
        let (mut running, mut status) = (self.cluster.command(node, &command.split(' ').collect::<Vec<_>>())?, None);
        until(load, &format!("`hermod {command}` ends"), || {
            status = running.exited()?;
            Ok(status.is_some())
        })?;
        Ok(if status.is_some_and(|status| status.success()) { Ok(running.log()) } else { Err(running.log()) })
    }

    /// Repeats a command until it succeeds.
    fn insist(&self, load: &mut Load, node: usize, command: &str) -> io::Result<String> {
        let began = Instant::now();
        loop {
            match self.run(load, node, command)? {
                Ok(output) => return Ok(output),
                Err(output) => check(began.elapsed() < TIMEOUT, format!("`hermod {command}` fails: {output}"))?,
            }
            load.play(Duration::from_millis(200))?;
        }
    }

    /// Switches to a region. If the old one `crashes`, its last node is killed as soon as the switch has begun.
    fn switch(&mut self, load: &mut Load, name: &str, crashes: bool) -> io::Result<()> {
        let (new, old) = if name == "east" {
            (self.east.clone(), self.west.clone())
        } else {
            (self.west.clone(), self.east.clone())
        };
        self.insist(load, new[0], "status")?;
        load.fault();
        load.begin_gaps();
        let began = Instant::now();
        let victim = old.last().copied().filter(|_| crashes && old.len() >= 3);
        if let Some(victim) = victim {
            let request = format!("POST /api/v1/regions/{name}/switch");
            until(load, "the switch begins", || Ok(self.cluster.ask(new[0], &request, "")?.0 == 200))?;
            self.cluster.kill(victim)?;
        }
        self.insist(load, new[0], &format!("region switch {name}"))?;
        let took = began.elapsed();
        let has_clients = |node: &usize| {
            let all = self.cluster.json(new[0], "/api/v1/nodes").unwrap_or_default();
            let is_it = |it: &&Value| it["name"].as_str().is_some_and(|it| it[4..] == (node + 1).to_string());
            all["nodes"].as_array().into_iter().flatten().find(is_it).is_some_and(|it| it["clients"] != 0)
        };
        until(load, "the old region has no clients", || Ok(!old.iter().any(has_clients)))?;
        served(load)?;
        let (gap, crash) = (load.longest_gap(), if victim.is_some() { " with a crash" } else { "" });
        (self.say)(format!("switch to {name}{crash}: {took:.1?}; longest wait for PUBACK {gap:.2?}"));
        let code = Client::refused(self.cluster.mqtt(old[0]), &Connect::clean(Level::V5, "stray"))?;
        check(code == 0x9C && self.cluster.unready(old[0]).is_some(), "a standby node accepts clients")?;
        self.launch(victim.as_slice())
    }

    /// Loses east, promotes west, and lets east return.
    fn promote(&mut self, load: &mut Load, fate: RegionFate) -> io::Result<()> {
        let (east, west, net) = (self.east.clone(), self.west[0], self.cluster.net());
        self.insist(load, west, "status")?;
        let will = Some(Will { topic: "drill/will", payload: "gone", delay: 0 });
        let (device, witness) =
            (Connect { will, ..Connect::clean(Level::V5, "device") }, Connect::persistent(Level::V5, "witness"));
        let mut first = Client::connect(self.cluster.mqtt(0), &witness)?;
        first.subscribe("drill/#", 1)?;
        first.disconnect()?;
        let mut old_connection = Client::connect(self.cluster.mqtt(0), &device)?;
        check(old_connection.publish("drill/before", "east", 1, false)? == 0, "east refuses a message")?;
        let sent = Instant::now();
        until(load, "west has the message", || {
            Ok(self.lag(west, "west").is_some_and(|lag| lag + Duration::from_secs(3) < sent.elapsed()))
        })?;

        load.fault();
        match fate {
            RegionFate::Kill => east.iter().try_for_each(|node| self.cluster.kill(*node))?,
            RegionFate::Cut => net.cut(&east, &self.west),
        }
        let (lost_at, began) = (load.now(), Instant::now());
        let stated: Value = serde_json::from_str(&self.insist(load, west, "region promote west --dry-run --json")?)?;
        let millis = stated["completeBeforeMillis"].as_u64().ok_or_else(|| io::Error::other(stated.to_string()))?;
        let (since, promoted) = (load.time_of(millis), load.now());
        load.begin_rollback();
        self.insist(load, west, "region promote west --yes")?;
        let (took, before) = (began.elapsed(), Duration::from_nanos(lost_at.saturating_sub(since)));
        (self.say)(format!(
            "promotion: west serves {took:.1?} after the loss, and has all until {before:.2?} before it"
        ));
        let mut new_connection = Client::connect(self.cluster.mqtt(west), &device)?;
        check(new_connection.publish("drill/after", "west", 1, false)? == 0, "west refuses a message")?;
        new_connection.disconnect()?;

        match fate {
            RegionFate::Kill => self.launch(&east)?,
            RegionFate::Cut => self.mend(),
        }
        let began = Instant::now();
        until(load, "east is a standby", || Ok(self.lag(west, "east").is_some()))?;
        self.insist(load, 0, "status")?;
        (self.say)(format!("east has caught up as a standby {:.1?} after its return", began.elapsed()));
        let archives = self.cluster.json(0, "/recovery/archives")?;
        check(archives["archives"].as_array().is_some_and(|all| !all.is_empty()), "east has no archive")?;
        served(load)?;
        // P5: a region that is only cut off acknowledges messages until it learns of the promotion.
        let is_forked = fate == RegionFate::Cut;
        let until = if is_forked { load.now() } else { promoted };
        load.end_rollback(Loss { is_forked, ..Loss::of_period(since..until) }, TIMEOUT)?;
        // A will would be between the two messages, or right behind them.
        let mut witness = Client::connect(self.cluster.mqtt(west), &witness)?;
        check(witness.session_present() && witness.publish("drill/end", "", 1, false)? == 0, "a session is lost")?;
        let topics: Vec<String> = witness.messages(3)?.into_iter().map(|(topic, _)| topic).collect();
        check(topics == ["drill/before", "drill/after", "drill/end"], format!("the witness got {topics:?}"))
    }
}

fn until(load: &mut Load, what: &str, done: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    check(load.play_until(TIMEOUT, done)?.is_some(), format!("waited in vain until {what}"))
}

fn served(load: &mut Load) -> io::Result<()> {
    check(load.play_until_served(TIMEOUT)?.is_some(), "not all publishers get acknowledgements")
}
