//! State of one run of a scenario, and the steps that scenarios have in common.

use super::{Plan, Run};
use crate::lab::cluster::{Cluster, STORES};
use crate::lab::load::{ClientStates, Load};
use crate::random::Random;
use std::io;
use std::time::{Duration, Instant};

/// Time limit for the cluster to recover. After that, the run counts as stuck.
pub(super) const WHOLE: Duration = Duration::from_secs(60);

/// State of one run of a scenario.
pub(super) struct ScenarioRun<'c, 'n> {
    pub(super) cluster: &'c mut Cluster<'n>,
    pub(super) plan: &'c Plan,
    pub(super) number: u64,
    pub(super) random: Random,
    pub(super) load: Option<Load>,
    pub(super) run: Run,
}

impl ScenarioRun<'_, '_> {
    pub(super) fn load(&mut self, cast: ClientStates) -> io::Result<&mut Load> {
        self.load_on(cast, |_| true)
    }

    /// Connects the clients only to the nodes for which `serves` returns true.
    pub(super) fn load_on(&mut self, cast: ClientStates, serves: impl Fn(usize) -> bool) -> io::Result<&mut Load> {
        // Each run has topics and client ids of its own, because earlier runs have used the same cluster.
        let name = self.random.below(1 << 30) as u32;
        let nodes = (0..self.cluster.len()).filter(|node| serves(*node));
        let addresses = nodes.map(|node| self.cluster.mqtt(node)).collect();
        let load = Load::start(addresses, cast, name, self.plan.seed ^ self.number, self.plan.timeout)?;
        Ok(self.load.insert(load))
    }

    pub(super) fn play(&mut self, seconds: f64) -> io::Result<()> {
        self.load.as_mut().map_or(Ok(()), |load| load.play(Duration::from_secs_f64(seconds)))
    }

    /// Returns the duration of the fault in seconds: the one from the command line, or else the scenario's own.
    pub(super) fn seconds(&self, own: f64) -> f64 {
        self.plan.seconds.unwrap_or(own)
    }

    /// Runs the clients for two seconds without a fault, and then records that the fault begins.
    pub(super) fn quiet(&mut self) -> io::Result<()> {
        self.play(2.0)?;
        if let Some(load) = &mut self.load {
            load.begin_gaps();
            load.fault();
        }
        Ok(())
    }

    pub(super) fn fault(&mut self) {
        if let Some(load) = &mut self.load {
            load.fault();
        }
    }

    pub(super) fn note(&mut self, note: String) {
        self.run.notes.push(note);
    }

    /// Waits until a node reports that it leads the Raft group of a store, and returns the node.
    pub(super) fn leader(&mut self, store: &str) -> io::Result<usize> {
        self.cluster.wait_leader(store, WHOLE)
    }

    pub(super) fn follower(&mut self) -> io::Result<usize> {
        let leader = self.leader("inbox")?;
        let others: Vec<usize> = (0..self.cluster.len()).filter(|node| *node != leader).collect();
        Ok(others[self.random.below(others.len() as u64) as usize])
    }

    /// Returns the store whose leader this run attacks. The stores take turns from run to run.
    pub(super) fn store(&self) -> &'static str {
        STORES[(self.number as usize + 1) % STORES.len()]
    }

    /// Records the longest time without an acknowledgement so far as the gap of this run.
    pub(super) fn take_gap(&mut self) {
        if let Some(load) = &self.load {
            let gap = load.longest_gap();
            self.run.gap = Some(self.run.gap.map_or(gap, |before| before.max(gap)));
        }
    }

    /// Waits until every publisher gets acknowledgements, and records how long that took.
    pub(super) fn until_served(&mut self) -> io::Result<()> {
        let Some(load) = &mut self.load else { return Ok(()) };
        match load.play_until_served(WHOLE)? {
            Some(time) => self.run.healed = Some(time),
            None => load.stuck(format!("not every publisher is served within {WHOLE:?}")),
        }
        Ok(())
    }

    /// Waits until the cluster is healthy, and records how long that took.
    pub(super) fn until_whole(&mut self) -> io::Result<()> {
        let Some(load) = &mut self.load else { return Ok(()) };
        let cluster = &mut *self.cluster;
        let start = Instant::now();
        let time = load.play_until(WHOLE, || match cluster.ended()? {
            Some(ended) => Err(io::Error::other(ended)),
            None => Ok(cluster.ailment().is_none()),
        })?;
        match time {
            Some(_) => {
                load.calm();
                self.run.healed = Some(self.run.healed.unwrap_or_default().max(start.elapsed()));
            }
            None => {
                let ailment = self.cluster.ailment().unwrap_or_default();
                load.stuck(format!("the cluster is not healthy within {WHOLE:?}: {ailment}"));
            }
        }
        Ok(())
    }

    /// Ends the load: the clients receive their last messages, and the checker looks for violations.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        let Some(load) = self.load.take() else { return Ok(()) };
        let began = load.began();
        self.note(format!("run began {}:{:06.3} past the hour", (began / 60.0) as u64 % 60, began % 60.0));
        let latency = load.latency();
        let (p50, p99) = (latency.quantile(0.5), latency.quantile(0.99));
        self.note(format!(
            "time to acknowledgement p50 {:.1} ms, p99 {:.1} ms",
            p50.as_secs_f64() * 1e3,
            p99.as_secs_f64() * 1e3
        ));
        let mut findings = load.finish(self.plan.timeout)?;
        if findings.lost > 0 {
            let dropped = self.dropped();
            findings.silent = findings.lost.saturating_sub(dropped);
            self.note(format!("the metrics of the running nodes count {dropped} dropped messages"));
            let queued = self.sum("hermod_queued_messages ");
            self.note(format!("{queued} messages are still queued"));
        }
        self.run.findings = findings;
        if let Some(ended) = self.cluster.ended()? {
            return Err(io::Error::other(ended));
        }
        Ok(())
    }

    /// Runs `hermod ARGUMENTS` at a node while the clients go on, and returns its exit code and output.
    pub(super) fn run_at(&mut self, node: usize, arguments: &[&str]) -> io::Result<(Option<i32>, String)> {
        let mut command = self.cluster.command(node, arguments)?;
        let start = Instant::now();
        while start.elapsed() < WHOLE {
            if let Some(status) = command.exited()? {
                return Ok((status.code(), command.log()));
            }
            match &mut self.load {
                Some(load) => load.play(Duration::from_millis(10))?,
                None => std::thread::sleep(Duration::from_millis(10)),
            }
        }
        Err(io::Error::other(format!("hermod {} still runs after {WHOLE:?}", arguments.join(" "))))
    }

    /// Returns the number of messages that the running nodes count as dropped.
    pub(super) fn dropped(&self) -> u64 {
        self.sum("hermod_messages_dropped_total{")
    }

    /// Returns the sum of the metrics of the running nodes whose lines begin with `start`.
    fn sum(&self, start: &str) -> u64 {
        let running = (0..self.cluster.len()).filter(|node| self.cluster.runs(*node));
        let metrics = running.filter_map(|node| self.cluster.get(node, "/metrics").ok());
        let sums = metrics.map(|(_, text)| {
            let lines = text.lines().filter(|line| line.starts_with(start));
            lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum::<f64>() as u64
        });
        sums.sum()
    }
}
