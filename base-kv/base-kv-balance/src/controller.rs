//! Asks the balancers of a store in order and checks their commands.

use crate::backoff::Backoff;
use crate::guard::objection;
use crate::placement_history::PlacementHistory;
use crate::view::{SOON, sooner};
use base_kv_api::balance::{Balancer, Command, Decision, Landscape};
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// Asks all balancers of a store for a decision, and returns one command: that of the first balancer in the list that
/// wants one. Only one command is in progress at a time.
///
/// The caller runs a loop: it calls [`Controller::next`], carries out the command, and reports the outcome to
/// [`Controller::settled`]. It repeats this when the landscape (the state of all nodes and replicas) has changed, or
/// when the time has passed after which a balancer wanted to be asked again. Every balancer gets every landscape, even
/// if an earlier balancer has already returned a command, because some balancers act only when a condition has been
/// true for some time.
///
/// The controller trusts no balancer. It refuses commands that could lose data, or that are based on an outdated list
/// of members, and gives the balancer the reason ([`objection`]). If balancers undo each other's changes, it delays
/// their commands, longer each time. While a command is delayed, its balancer can give others
/// ([`Balancer::postponed`]).
pub struct Controller {
    policies: Vec<Policy>,
    /// Balancer that gave the command in progress, unless it has been replaced since.
    asker: Option<usize>,
    refused: Backoff<String>,
    returns: PlacementHistory,
    decisions: VecDeque<Record>,
    /// Total number of commands from all balancers, including those that were refused.
    count: u64,
}

struct Policy {
    name: Arc<str>,
    balancer: Box<dyn Balancer>,
    /// Reason why the balancer's command has to wait: other balancers undid it several times.
    held: Option<String>,
    /// The command that the balancer still wants although it was refused, and the reasons of both sides.
    refusal: Option<(Command, String)>,
}

impl Policy {
    fn decide(&mut self, now: Duration, landscape: &Landscape) -> Decision {
        let decision = self.balancer.balance(now, landscape);
        self.refusal.take_if(|(refused, _)| !matches!(&decision, Decision::Now(command) if command == refused));
        decision
    }

    fn why(&self) -> &str {
        let refusal = self.refusal.as_ref().map(|(_, why)| why);
        self.held.as_ref().or(refusal).map_or(self.balancer.why(), String::as_str)
    }
}

/// The time for which a command has to wait, and whether its balancer can give another one meanwhile.
enum Wait {
    /// Only this command waits.
    Command(Duration),
    /// All commands of the balancer wait. After a command that was carried out, another one could be based on an
    /// outdated state, and move a second replica at the same time.
    Balancer(Duration),
}

/// Maximum number of commands of one balancer that are postponed in one decision.
const POSTPONED_MAX: usize = 64;
/// Number of past commands that the controller keeps.
const DECISIONS_MAX: usize = 64;
/// Time for which a command is not repeated after it was carried out, because the known state of the cluster may not
/// show its result yet.
const SETTLE: Duration = Duration::from_secs(1);

/// A command that a balancer gave, with its outcome. `Display` shows it as one line of text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Number of the command, counted from 1 by this controller.
    pub number: u64,
    /// Time at which the balancer gave the command, counted from the start of the process.
    pub at: Duration,
    /// Name of the balancer that gave the command.
    pub balancer: Arc<str>,
    /// The command that the balancer gave.
    pub command: Command,
    /// The balancer's reason for the command, as text for people; empty if it gave none.
    pub why: String,
    /// Whether the command is in progress, was carried out, or was refused.
    pub outcome: Outcome,
}

/// The state of a balancer's command: in progress, carried out, or refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The command is in progress.
    UnderWay,
    /// The command was carried out at this time, counted from the start of the process.
    Done(Duration),
    /// The command was refused or failed at this time, counted from the start of the process. The text is the reason.
    Refused(Duration, String),
}

impl Record {
    fn is_under_way(&self) -> bool {
        self.outcome == Outcome::UnderWay
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { balancer, command, why, outcome, .. } = self;
        write!(f, "{balancer}: {command}")?;
        if !why.is_empty() {
            write!(f, " (reason: {why})")?;
        }
        match outcome {
            Outcome::UnderWay => f.write_str(": under way"),
            Outcome::Done(at) => write!(f, ": done after {:.1} s", at.saturating_sub(self.at).as_secs_f64()),
            Outcome::Refused(_, reason) => write!(f, ": refused: {reason}"),
        }
    }
}

impl Controller {
    /// Creates a controller that asks these balancers in this order.
    #[must_use]
    pub fn new(balancers: Vec<Box<dyn Balancer>>) -> Self {
        let mut controller = Self {
            policies: Vec::new(),
            asker: None,
            refused: Backoff::default(),
            returns: PlacementHistory::default(),
            decisions: VecDeque::new(),
            count: 0,
        };
        balancers.into_iter().for_each(|balancer| controller.add(balancer));
        controller
    }

    /// Adds a balancer, which is asked after all others.
    pub fn add(&mut self, balancer: Box<dyn Balancer>) {
        self.policies.push(Policy { name: balancer.name().into(), balancer, held: None, refusal: None });
    }

    /// Returns the next decision, and the name of the balancer that made it. While a command is in progress, the
    /// decision is [`Decision::Idle`].
    pub fn next(&mut self, now: Duration, landscape: &Landscape) -> (Decision, Option<&str>) {
        let decisions: Vec<Decision> = self.policies.iter_mut().map(|policy| policy.decide(now, landscape)).collect();
        self.returns.observe(now, landscape);
        if self.decisions.back().is_some_and(Record::is_under_way) {
            return (Decision::Idle, None);
        }
        let mut rest = (Decision::Idle, None);
        for (index, decision) in decisions.into_iter().enumerate() {
            self.policies[index].held = None;
            let decision = self.admit(now, landscape, index, decision);
            if let Decision::Now(command) = &decision {
                self.begin(now, index, command);
                self.returns.order(landscape, command);
                return (decision, Some(&self.policies[index].name));
            }
            let merged = sooner(rest.0.clone(), decision);
            if merged != rest.0 {
                rest = (merged, Some(index));
            }
        }
        (rest.0, rest.1.map(|index| &*self.policies[index].name))
    }

    /// Returns the first command of a balancer that need not wait, starting with its `decision`, or else the time after
    /// which to ask it again.
    fn admit(&mut self, now: Duration, landscape: &Landscape, index: usize, mut decision: Decision) -> Decision {
        let (mut postponed, mut wake) = (Vec::new(), Decision::Idle);
        while let Decision::Now(command) = decision {
            if postponed.contains(&command) || postponed.len() == POSTPONED_MAX {
                return wake;
            }
            match self.may(now, landscape, index, &command) {
                Ok(()) => return Decision::Now(command),
                Err(Wait::Balancer(left)) => return sooner(wake, Decision::WakeAfter(left)),
                // A balancer that gives a command can't say when its other ranges are due.
                Err(Wait::Command(left)) => wake = sooner(wake, Decision::WakeAfter(left.min(SOON))),
            }
            let policy = &mut self.policies[index];
            if !policy.balancer.postponed(&command) {
                return wake;
            }
            postponed.push(command);
            decision = policy.decide(now, landscape);
        }
        sooner(wake, decision)
    }

    /// Checks whether a balancer may give this command now. If not, returns the time to wait.
    fn may(&mut self, now: Duration, landscape: &Landscape, index: usize, command: &Command) -> Result<(), Wait> {
        if let Some(left) = self.settling(now, command) {
            return Err(Wait::Balancer(left));
        }
        if let Some(left) = self.refused.wait(now, &key(&self.policies[index].name, command)) {
            return Err(Wait::Command(left));
        }
        if let Some(objection) = objection(landscape, command) {
            self.begin(now, index, command);
            self.settled(now, Err(objection));
            return Err(Wait::Balancer(SETTLE));
        }
        let Some((left, times)) = self.returns.wait(now, landscape, command) else { return Ok(()) };
        self.policies[index].held = Some(format!(
            "{command}: this command was carried out {times} times and undone each time, so each repetition waits \
             longer. Either another balancer or another version of this one has undone it, or, with `ackPolicy: \
             insync`, a voter often delays acknowledgements and loses its vote"
        ));
        Err(Wait::Command(left))
    }

    fn begin(&mut self, now: Duration, index: usize, command: &Command) {
        self.asker = Some(index);
        self.count += 1;
        let policy = &self.policies[index];
        let record = Record {
            number: self.count,
            at: now,
            balancer: Arc::clone(&policy.name),
            command: command.clone(),
            why: policy.balancer.why().to_owned(),
            outcome: Outcome::UnderWay,
        };
        if self.decisions.len() == DECISIONS_MAX {
            self.decisions.pop_front();
        }
        self.decisions.push_back(record);
    }

    /// Records the outcome of the last command that [`Controller::next`] returned, and reports the outcome to the
    /// balancer that wanted this command.
    pub fn settled(&mut self, now: Duration, outcome: Result<(), String>) {
        let Some(record) = self.decisions.back_mut().filter(|record| record.is_under_way()) else { return };
        let key = key(&record.balancer, &record.command);
        if let Some(index) = self.asker.take() {
            let told = outcome.as_ref().copied().map_err(String::as_str);
            let (policy, command) = (&mut self.policies[index], &record.command);
            policy.balancer.settled(now, command, told);
            let wish = if record.why.is_empty() { command.to_string() } else { record.why.clone() };
            policy.refusal = told.err().map(|reason| (command.clone(), format!("{wish}; refused: {reason}")));
        }
        record.outcome = match outcome {
            Ok(()) => {
                self.refused.accepted(&key);
                Outcome::Done(now)
            }
            Err(reason) => {
                self.refused.refused(now, key);
                Outcome::Refused(now, reason)
            }
        };
    }

    /// Returns the last commands, oldest first.
    pub fn decisions(&self) -> impl DoubleEndedIterator<Item = &Record> {
        self.decisions.iter()
    }

    /// Returns the name of each balancer, and what it does or waits for.
    pub fn whys(&self) -> impl Iterator<Item = (&str, &str)> {
        self.policies.iter().map(|policy| (&*policy.name, policy.why()))
    }

    /// Returns the options of the balancers that should have the same value on all nodes, for
    /// [`NodeView::settings`](base_kv_api::balance::NodeView::settings).
    #[must_use]
    pub fn settings(&self) -> BTreeMap<String, String> {
        let of = |policy: &Policy| {
            let name = Arc::clone(&policy.name);
            policy.balancer.settings().into_iter().map(move |(option, value)| (format!("{name}.{option}"), value))
        };
        self.policies.iter().flat_map(of).collect()
    }

    /// Returns the names of the balancers that don't work, each with the reason ([`Balancer::fault`]).
    pub fn faults(&self) -> impl Iterator<Item = (&str, &str)> {
        self.policies.iter().filter_map(|policy| Some((&*policy.name, policy.balancer.fault()?)))
    }

    /// Returns the hints of the balancers for operators ([`Balancer::advice`]).
    pub fn advice(&self) -> impl Iterator<Item = &str> {
        self.policies.iter().filter_map(|policy| policy.balancer.advice())
    }

    /// Returns the names of the balancers whose changes are undone again and again, each with its command.
    pub fn undone(&self) -> impl Iterator<Item = (&str, &str)> {
        self.policies.iter().filter_map(|policy| Some((&*policy.name, policy.held.as_deref()?)))
    }

    /// Replaces the balancers by those of `other`, and keeps this controller's list of past commands. It is used when
    /// options change while the node runs.
    pub fn replace(&mut self, other: Self) {
        self.policies = other.policies;
        self.asker = None;
        self.refused = Backoff::default();
    }

    /// Returns how long a command has to wait because it was carried out a moment ago.
    fn settling(&self, now: Duration, command: &Command) -> Option<Duration> {
        let just_done = self.decisions.iter().rev().find_map(|record| match record.outcome {
            Outcome::Done(at) if record.command == *command => (at + SETTLE).checked_sub(now),
            _ => None,
        });
        just_done.filter(|left| !left.is_zero())
    }
}

/// Returns a text that identifies the change that a balancer's command makes. It is the same if the balancer computes
/// the command again for a newer list of members.
fn key(name: &str, command: &Command) -> String {
    let mut command = command.clone();
    match &mut command {
        Command::AddLearner { config, .. }
        | Command::ChangeVoters { config, .. }
        | Command::RemoveLearners { config, .. }
        | Command::GiveBack { config, .. } => *config = 0,
        Command::Recover(recovery) => {
            recovery.config = 0;
            recovery.known.clear();
        }
        Command::Bootstrap { .. } | Command::CreateRanges { .. } | Command::TransferLeader { .. } => {}
    }
    format!("{name} {command:?}")
}
