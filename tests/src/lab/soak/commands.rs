//! Runs `hermod` commands as operators do: once, interrupted, repeated, twice at once, or at a node that is cut off.

use super::faults::FaultKind;
use super::site::{Site, TIMEOUT};
use crate::Daemon;
use std::io;
use std::time::{Duration, Instant};

/// Time after which the operator interrupts a command at a cut-off node.
const PATIENCE: Duration = Duration::from_secs(3);
/// The same for a promotion or a change of access, which can succeed there.
const LONG_PATIENCE: Duration = Duration::from_secs(10);

/// Whether a command has succeeded, and its output.
pub(super) type Outcome = (bool, String);

/// Returns whether the output of a command says that its change may or may not take effect later.
pub(super) fn is_pending(output: &str) -> bool {
    output.contains("the change is not committed")
}

impl Site<'_> {
    /// Starts a command at a running member without a fault.
    pub(super) fn spawn(&mut self, name: &str, arguments: &[&str]) -> io::Result<Daemon> {
        let node = self.draw_working()?;
        self.cluster.command_as(name, node, arguments)
    }

    /// Waits for the end of a command.
    pub(super) fn outcome(&mut self, mut command: Daemon) -> io::Result<Outcome> {
        self.turn()?;
        self.until(2 * TIMEOUT, |_| {
            Ok(command.exited()?.is_none().then(|| format!("a command still runs: {}", command.log())))
        })?;
        Ok((command.exited()?.is_some_and(|status| status.success()), command.log()))
    }

    fn interrupt(&mut self, mut command: Daemon, after: Duration) -> io::Result<Outcome> {
        let start = Instant::now();
        while start.elapsed() < after && command.exited()?.is_none() {
            self.load.play(Duration::from_millis(1))?;
        }
        command.kill()?;
        self.outcome(command)
    }

    /// Runs `hermod ARGUMENTS` once.
    pub(super) fn run(&mut self, arguments: &[&str]) -> io::Result<Outcome> {
        let command = self.spawn(arguments[0], arguments)?;
        self.outcome(command)
    }

    /// Repeats `hermod ARGUMENTS` until it succeeds, and its change is committed.
    pub(super) fn insist(&mut self, arguments: &[&str]) -> io::Result<()> {
        self.insist_unless(arguments, &[])
    }

    /// Like [`Self::insist`], but also accepts a refusal with one of the texts in `done`.
    pub(super) fn insist_unless(&mut self, arguments: &[&str], done: &[&str]) -> io::Result<()> {
        self.until(TIMEOUT, |site| {
            let (is_success, output) = site.run(arguments)?;
            let is_done = (is_success && !is_pending(&output)) || done.iter().any(|text| output.contains(text));
            Ok((!is_done).then(|| format!("`hermod {}` fails: {output}", arguments.join(" "))))
        })?;
        self.note(format!("  `hermod {}` is done", arguments.join(" ")));
        Ok(())
    }

    /// Repeats `hermod ARGUMENTS` at one node until it succeeds, and its change is committed.
    pub(super) fn insist_at(&mut self, node: usize, arguments: &[&str]) -> io::Result<()> {
        self.until(TIMEOUT, |site| {
            let command = site.cluster.command_as(arguments[0], node, arguments)?;
            let (is_success, output) = site.outcome(command)?;
            let is_done = is_success && !is_pending(&output);
            Ok((!is_done).then(|| format!("`hermod {}` fails at host {}: {output}", arguments.join(" "), node + 1)))
        })?;
        self.note(format!("  `hermod {}` is done at host {}", arguments.join(" "), node + 1));
        Ok(())
    }

    /// Runs the main command of a step as its option `how` says. Returns the output of each successful attempt.
    pub(super) fn attempt(&mut self, arguments: &[&str]) -> io::Result<Vec<String>> {
        let outcomes = match self.step.get("how") {
            "interrupted" => {
                let longest = *self.random.pick(&[30, 100, 1_000]);
                let (after, command) = (self.random.below(longest), self.spawn("first", arguments)?);
                vec![self.interrupt(command, Duration::from_millis(after))?]
            }
            "repeated" => vec![self.run(arguments)?, self.run(arguments)?],
            "twice" => {
                let (first, second) = (self.spawn("first", arguments)?, self.spawn("second", arguments)?);
                vec![self.outcome(first)?, self.outcome(second)?]
            }
            // The cluster can't be healthy before its restore or promotion.
            _ if self.cuts_off() && self.load.checker().is_rolling_back() => {
                vec![self.run_cut_off(arguments)?]
            }
            _ if self.cuts_off() => self.without_fault(|site| {
                let outcome = site.run_cut_off(arguments)?;
                site.until_healthy()?;
                site.load.direct_to(&site.members);
                Ok(vec![outcome])
            })?,
            _ => vec![self.run(arguments)?],
        };
        for (is_success, output) in &outcomes {
            let (end, said) =
                (if *is_success { "succeeds" } else { "fails" }, output.lines().last().unwrap_or_default());
            self.note(format!("  `hermod {}` {end}: {said}", arguments.join(" ")));
        }
        Ok(outcomes.into_iter().filter_map(|(is_success, output)| is_success.then_some(output)).collect())
    }

    /// Like [`Self::attempt`], followed by [`Self::insist_unless`] if no attempt has succeeded.
    pub(super) fn carry_out(&mut self, arguments: &[&str], done: &[&str]) -> io::Result<()> {
        let is_open = self.attempt(arguments)?.iter().all(|output| is_pending(output));
        if is_open { self.insist_unless(arguments, done) } else { Ok(()) }
    }

    /// Like [`Self::carry_out`] if the option `command` of the step is `name`, and otherwise like
    /// [`Self::insist_unless`].
    pub(super) fn carry_out_as(&mut self, name: &str, arguments: &[&str], done: &[&str]) -> io::Result<()> {
        if self.step.is("command", name) {
            self.carry_out(arguments, done)
        } else {
            self.insist_unless(arguments, done)
        }
    }

    /// Returns whether the step sends its command to a node that is cut off.
    pub(super) fn cuts_off(&self) -> bool {
        self.step.get("how").starts_with("cut-off")
    }

    /// Runs a command at a node that is cut off.
    fn run_cut_off(&mut self, arguments: &[&str]) -> io::Result<Outcome> {
        let may_fork = matches!(arguments, ["region", "promote", ..]);
        let may_succeed = may_fork || matches!(arguments, ["user" | "token" | "ban" | "tenant", ..]);
        self.while_cut_off(may_fork, |site, node| {
            let command = site.cluster.command_as("cut-off", node, arguments)?;
            site.interrupt(command, if may_succeed { LONG_PATIENCE } else { PATIENCE })
        })
    }

    /// Cuts a node off, and calls `work` with it before the cut ends.
    pub(super) fn while_cut_off<T>(
        &mut self,
        may_fork: bool,
        work: impl FnOnce(&mut Self, usize) -> io::Result<T>,
    ) -> io::Result<T> {
        self.outlast_fault()?;
        let node = self.draw_working()?;
        self.cut_off(node, may_fork, work)
    }

    /// Like [`Self::while_cut_off`], for a given node. No other fault may be under way.
    pub(super) fn cut_off<T>(
        &mut self,
        node: usize,
        may_fork: bool,
        work: impl FnOnce(&mut Self, usize) -> io::Result<T>,
    ) -> io::Result<T> {
        if may_fork {
            // P5 lets the node continue with a history of its own, so the operator moves the clients away first.
            self.load.direct_to(&self.members.iter().copied().filter(|other| *other != node).collect::<Vec<_>>());
            self.load.break_connections();
        }
        self.strike(FaultKind::Isolation, node, TIMEOUT)?;
        self.pass(self.tolerable(Duration::from_secs(8)))?;
        let outcome = work(self, node)?;
        let is_lost = self.step.is("how", "cut-off-and-lost");
        if is_lost {
            self.note(format!("  host {} loses its disk", node + 1));
            self.cluster.kill(node)?;
            self.cluster.wipe(node)?;
        }
        self.end_fault()?;
        if is_lost {
            self.launch(node)?;
        }
        Ok(outcome)
    }
}
