//! Step lists: their text format, their generator, and the failure that a list may expect.

use super::catalog::{CLUSTER, Effect, KINDS, Kind, PLANT, Theme};
use crate::lab::findings::Findings;
use crate::random::Random;
use std::str::FromStr;
use std::time::Duration;
use std::{fmt, io};

/// Configuration and steps of a soak run. `docs/testing.md` describes the text format.
#[derive(Clone, Debug)]
pub struct StepList {
    pub(super) cluster: Step,
    pub(super) steps: Vec<Step>,
    expected: Option<Expected>,
}

#[derive(Clone, Debug)]
pub(super) struct Step {
    pub(super) kind: &'static Kind,
    /// Options whose value is not the default.
    pub(super) options: Vec<(&'static str, &'static str)>,
    /// Seed for the choice of nodes and delays. Each step has its own, so that leaving out others does not change it.
    pub(super) seed: u64,
}

#[derive(Clone, Debug)]
struct Expected {
    violation: String,
    /// Part of the description of the violation.
    text: String,
    depends_on_timing: bool,
}

/// Outcome of a run, compared with the expectation of its list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// There was no violation, and none was required.
    Passed,
    /// The expected violation occurred.
    FailedAsExpected,
    /// The list requires a violation, but there was none.
    PassedUnexpectedly,
    /// There were violations, and the list expects none of them.
    Failed,
}

fn invalid(why: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

impl Step {
    /// Returns the value of an option, or "" if this kind of step has no such option.
    pub(super) fn get(&self, key: &str) -> &'static str {
        let defaults = self.kind.options.iter().map(|(name, values)| (*name, values[0]));
        self.options.iter().copied().chain(defaults).find(|(name, _)| *name == key).map_or("", |(_, value)| value)
    }

    pub(super) fn is(&self, key: &str, value: &str) -> bool {
        let exists = self.kind.options.iter().any(|(name, values)| *name == key && values.contains(&value));
        assert!(exists, "{} has no option {key}={value}", self.kind.name);
        self.get(key) == value
    }

    pub(super) fn number(&self, key: &str) -> usize {
        self.get(key).parse().unwrap_or(0)
    }

    pub(super) fn seconds(&self, key: &str) -> Duration {
        Duration::from_secs(self.number(key) as u64)
    }

    /// Draws a step. Each option is drawn with a chance of one in `odds`, and otherwise keeps its default.
    fn draw(kind: &'static Kind, odds: u64, random: &mut Random) -> Self {
        let mut options = Vec::new();
        for (name, values) in kind.options.iter().filter(|option| **option != PLANT) {
            let value = *random.pick(values);
            if random.below(odds) == 0 && value != values[0] {
                options.push((*name, value));
            }
        }
        Self { kind, options, seed: random.below(1_000) }
    }

    fn parse(line: &str, kinds: &'static [Kind]) -> io::Result<Self> {
        let mut words = line.split_whitespace();
        let name = words.next().unwrap_or_default();
        let kind = kinds.iter().find(|kind| kind.name == name).ok_or_else(|| {
            invalid(format!("`{line}` must begin with one of {:?}", kinds.iter().map(|it| it.name).collect::<Vec<_>>()))
        })?;
        let mut step = Self { kind, options: Vec::new(), seed: 0 };
        for word in words {
            let wrong = || invalid(format!("{name} has no option `{word}`; it has {:?}", kind.options));
            match word.split_once('=').ok_or_else(wrong)? {
                ("seed", seed) => step.seed = seed.parse().map_err(|_| wrong())?,
                (key, value) => {
                    let (key, values) = kind.options.iter().find(|(name, _)| *name == key).ok_or_else(wrong)?;
                    let value = *values.iter().find(|known| **known == value).ok_or_else(wrong)?;
                    step.options.extend((value != values[0]).then_some((*key, value)));
                }
            }
        }
        Ok(step)
    }
}

impl StepList {
    /// Generates a list with `count` steps, or with ten to twenty. With a `theme`, all actions belong to it.
    #[must_use]
    pub fn generate(seed: u64, count: Option<u64>, theme: Option<Theme>) -> Self {
        let mut random = Random::new(seed);
        let cluster = Step { seed, ..Step::draw(&CLUSTER, 3, &mut random) };
        let fits = |kind: &&Kind| matches!(kind.effect, Effect::Action(of, _) if theme.is_none_or(|theme| theme == of));
        let actions: Vec<_> = KINDS.iter().filter(fits).collect();
        let faults: Vec<_> = KINDS.iter().filter(|kind| kind.fault().is_some()).collect();
        let count = count.unwrap_or_else(|| 10 + random.below(11));
        let mut steps: Vec<Step> = Vec::new();
        for number in 1..=count {
            // A fault needs an action after it, into which it can fall.
            let may_fail = number < count && steps.last().is_none_or(|step| step.kind.fault().is_none());
            let kinds = if may_fail && random.below(2) == 0 { &faults } else { &actions };
            let kind = *random.pick(kinds);
            steps.push(Step::draw(kind, 1, &mut random));
        }
        Self { cluster, steps, expected: None }
    }

    /// Returns the list with only the steps that have these numbers, counted from 1.
    #[must_use]
    pub fn only(&self, numbers: &[usize]) -> Self {
        let steps = self.steps.iter().zip(1..).filter(|(_, number)| numbers.contains(number));
        Self { steps: steps.map(|(step, _)| step.clone()).collect(), ..self.clone() }
    }

    /// Returns whether a run with these findings can end early. A planted bug may cause other violations before the
    /// expected one.
    pub(super) fn is_decided(&self, findings: &Findings) -> bool {
        match self.judge(findings) {
            Verdict::FailedAsExpected => true,
            Verdict::Failed => self.expected.is_none(),
            Verdict::Passed | Verdict::PassedUnexpectedly => false,
        }
    }

    /// Compares the findings of a run with the expectation of the list.
    #[must_use]
    pub fn judge(&self, findings: &Findings) -> Verdict {
        let occurred =
            |it: &Expected| findings.examples.iter().any(|(of, text)| *of == it.violation && text.contains(&it.text));
        match &self.expected {
            Some(expected) if occurred(expected) => Verdict::FailedAsExpected,
            _ if findings.violations() > 0 => Verdict::Failed,
            Some(expected) if !expected.depends_on_timing => Verdict::PassedUnexpectedly,
            _ => Verdict::Passed,
        }
    }
}

impl FromStr for StepList {
    type Err = io::Error;

    fn from_str(text: &str) -> io::Result<Self> {
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let cluster = Step::parse(lines.next().unwrap_or_default(), std::slice::from_ref(&CLUSTER))?;
        let mut list = Self { cluster, steps: Vec::new(), expected: None };
        for line in lines {
            let Some((word @ ("expect" | "expect-sometimes"), rest)) = line.split_once(' ') else {
                list.steps.push(Step::parse(line, KINDS)?);
                continue;
            };
            let is_known = |(name, _): &(&str, &str)| Findings::default().wrong().iter().any(|(it, _)| it == name);
            let (violation, text) = rest
                .split_once(": ")
                .filter(is_known)
                .filter(|_| list.expected.is_none())
                .ok_or_else(|| invalid(format!("`{line}`: a list can have one line `{word} VIOLATION: TEXT`")))?;
            list.expected =
                Some(Expected { violation: violation.into(), text: text.into(), depends_on_timing: word != "expect" });
        }
        Ok(list)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.kind.name)?;
        self.options.iter().try_for_each(|(key, value)| write!(f, " {key}={value}"))?;
        if self.seed == 0 { Ok(()) } else { write!(f, " seed={}", self.seed) }
    }
}

impl fmt::Display for StepList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        [&self.cluster].into_iter().chain(&self.steps).try_for_each(|step| writeln!(f, "{step}"))?;
        let Some(Expected { violation, text, depends_on_timing }) = &self.expected else { return Ok(()) };
        writeln!(f, "expect{} {violation}: {text}", if *depends_on_timing { "-sometimes" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::super::catalog::HOW;
    use super::*;
    use crate::lab::findings::Breach;
    use std::fs;
    use std::path::Path;

    fn saved(directory: &str) -> Vec<StepList> {
        let files = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("soak").join(directory));
        files
            .into_iter()
            .flatten()
            .map(|file| fs::read_to_string(file.unwrap().path()).unwrap().parse().unwrap())
            .collect()
    }

    #[test]
    fn the_lists_that_must_pass_in_ci_cover_every_action_and_fault() {
        assert!(include_str!("../../../../.ci/run").contains(" tests/soak/passing tests/soak/planted"));
        let lists = saved("passing");
        assert!(lists.iter().all(|list| list.expected.is_none()));
        let steps = || lists.iter().flat_map(|list| &list.steps);
        for Kind { name, .. } in KINDS {
            assert!(steps().any(|step| step.kind.name == *name), "no list has the step {name}");
        }
        for how in HOW.1 {
            assert!(steps().any(|step| step.get("how") == *how), "no list has how={how}");
        }
        // `midway` needs the binary of an older release, which CI doesn't build.
        for option in CLUSTER.options.iter().filter(|option| **option != PLANT && option.0 != "midway") {
            assert!(lists.iter().any(|list| list.cluster.get(option.0) != option.1[0]), "no list varies {}", option.0);
        }
    }

    #[test]
    fn planted_and_known_bugs_expect_a_violation() {
        for plant in &PLANT.1[1..] {
            let list = saved("planted").into_iter().find(|list| list.cluster.is("plant", plant)).expect(plant);
            assert_eq!(list.judge(&Findings::default()), Verdict::PassedUnexpectedly);
        }
        assert!(saved("known").iter().all(|list| list.expected.is_some()));
    }

    #[test]
    fn generated_lists_can_be_read_back_and_have_every_kind_of_step() {
        let texts: Vec<_> = (0..50).map(|seed| StepList::generate(seed, None, None).to_string()).collect();
        texts.iter().for_each(|text| assert_eq!(text.parse::<StepList>().unwrap().to_string(), *text));
        assert!(KINDS.iter().all(|kind| texts.concat().contains(&format!("\n{} ", kind.name))));
        assert!(!texts.concat().contains("plant"));
    }

    #[test]
    fn misspelled_lists_are_refused() {
        for text in ["", "wait", "cluster\nwiat", "cluster node=3", "cluster nodes=2", "cluster\nexpect lots: x"] {
            assert!(text.parse::<StepList>().is_err(), "{text}");
        }
    }

    #[test]
    fn only_the_expected_violation_is_tolerated() {
        let judge = |line, findings: &Findings| format!("cluster\n{line}").parse::<StepList>().unwrap().judge(findings);
        let mut findings = Findings::default();
        assert_eq!(judge("expect-sometimes access: ann", &findings), Verdict::Passed);
        findings.report(Breach::Access, "ann is back".to_owned());
        assert_eq!(judge("expect access: ann", &findings), Verdict::FailedAsExpected);
        for line in ["", "expect lost: ann", "expect-sometimes access: bob"] {
            assert_eq!(judge(line, &findings), Verdict::Failed);
        }
    }
}
