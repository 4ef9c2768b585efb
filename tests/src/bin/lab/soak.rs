//! `hermod-lab soak`: plays the soak runs of several seeds, each in a process of its own, and shrinks those that fail.

use hermod_tests::lab::{Net, Sandbox, SoakPlan, shrink};
use hermod_tests::raise_file_limit;
use std::path::{PathBuf, absolute};
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicU64, Ordering};
use std::{env, io, thread};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// First seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of seeds. Without this option, one seed is played, and all its steps are printed.
    #[arg(long)]
    seeds: Option<u64>,
    /// Number of seeds that are played at the same time.
    #[arg(long, default_value_t = 2, requires = "seeds")]
    jobs: usize,
    /// Plays four steps with faults of up to 8 s, instead of ten to twenty with faults of up to 60 s.
    #[arg(long)]
    short: bool,
    /// Plays only the steps with these numbers.
    #[arg(long, value_delimiter = ',', num_args = 0.., value_name = "NUMBERS", conflicts_with = "seeds")]
    only: Option<Vec<usize>>,
    /// Does not search for the shortest sequence of a seed that fails.
    #[arg(long, requires = "seeds")]
    no_shrink: bool,
    /// Program under test. Default: $HERMOD, or else the program of the latest build.
    #[arg(long)]
    hermod: Option<PathBuf>,
    /// Program of an older release. Every third seed begins with an upgrade from it.
    #[arg(long)]
    released: Option<PathBuf>,
    /// Setting for each node, as for `hermod start -D`.
    #[arg(short = 'D', value_name = "NAME=VALUE")]
    set: Vec<String>,
}

impl Options {
    pub(crate) fn run(&self) -> io::Result<ExitCode> {
        let plan = SoakPlan {
            seed: self.seed,
            is_short: self.short,
            only: self.only.clone(),
            program: super::program(self.hermod.as_ref())?,
            released: self.released.as_ref().map(absolute).transpose()?,
            arguments: self.set.iter().map(|set| format!("-D{set}")).collect(),
            keep: env::current_exe()?.with_file_name("lab"),
        };
        match self.seeds {
            Some(seeds) => self.play_all(&plan, seeds),
            None => Sandbox::enter()?.map_or_else(Ok, |sandbox| play(&plan, &sandbox)),
        }
    }

    fn play_all(&self, plan: &SoakPlan, seeds: u64) -> io::Result<ExitCode> {
        let next = AtomicU64::new(0);
        let work = || -> io::Result<Vec<(u64, String)>> {
            let mut failed = Vec::new();
            while let number = next.fetch_add(1, Ordering::Relaxed)
                && number < seeds
            {
                let plan = SoakPlan { seed: plan.seed + number, ..plan.clone() };
                failed.extend(self.judge(&plan)?.map(|violation| (plan.seed, violation)));
            }
            Ok(failed)
        };
        let failed: io::Result<Vec<_>> = thread::scope(|scope| {
            let jobs: Vec<_> = (0..self.jobs.max(1)).map(|_| scope.spawn(work)).collect();
            jobs.into_iter().map(|job| job.join().map_err(|_| io::Error::other("a job has panicked"))?).collect()
        });
        let mut failed = failed?.concat();
        failed.sort_unstable();
        if failed.is_empty() {
            println!("PASSED: {seeds} soak runs");
            return Ok(ExitCode::SUCCESS);
        }
        println!("FAILED: {} of {seeds} soak runs", failed.len());
        failed.iter().for_each(|(seed, violation)| println!("  seed {seed}: {violation}"));
        Ok(ExitCode::FAILURE)
    }

    /// Plays one run and prints its result. Returns its first violation, if it has failed.
    fn judge(&self, plan: &SoakPlan) -> io::Result<Option<String>> {
        let (has_passed, mut output) = play_apart(plan)?;
        if has_passed {
            println!("{}", output.lines().last().unwrap_or_default());
            return Ok(None);
        }
        println!("{output}");
        if !self.no_shrink {
            let steps = shrink(plan.numbers(), |steps| {
                let (has_passed, shorter) = play_apart(&SoakPlan { only: Some(steps.to_vec()), ..plan.clone() })?;
                if !has_passed {
                    output = shorter;
                }
                Ok(!has_passed)
            })?;
            println!("seed {}: the shortest sequence that fails is `--only {}`\n{output}", plan.seed, joined(&steps));
        }
        let example = output.lines().find_map(|line| line.trim().strip_prefix("e.g. "));
        Ok(Some(example.or(output.lines().last()).unwrap_or_default().to_owned()))
    }
}

fn joined(steps: &[usize]) -> String {
    steps.iter().map(usize::to_string).collect::<Vec<_>>().join(",")
}

/// Plays a run in another process, which has a network of its own. Returns whether it has passed, and its output.
fn play_apart(plan: &SoakPlan) -> io::Result<(bool, String)> {
    let mut command = Command::new(env::current_exe()?);
    command.args(["soak", "--seed", &plan.seed.to_string(), "--hermod"]).arg(&plan.program).args(&plan.arguments);
    command.args(plan.is_short.then_some("--short"));
    if let Some(released) = &plan.released {
        command.arg("--released").arg(released);
    }
    if let Some(steps) = &plan.only {
        command.arg("--only").args(steps.iter().map(usize::to_string));
    }
    let output = command.output()?;
    Ok((output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()))
}

fn play(plan: &SoakPlan, sandbox: &Sandbox) -> io::Result<ExitCode> {
    let _ = raise_file_limit();
    let net = Net::new(SoakPlan::HOSTS, sandbox, plan.seed)?;
    if let Some(why) = net.limits() {
        return Err(io::Error::other(format!("soak runs need root, for links that can be cut and for disks: {why}")));
    }
    let week = plan.play(&net, &sandbox.scratch().join("week"))?;
    println!("seed {}\n{}", plan.seed, week.story.join("\n"));
    let Some(kept) = week.kept else {
        let (steps, acknowledged) = (plan.numbers().len(), week.findings.acknowledged);
        println!("seed {}: nothing found in {steps} steps with {acknowledged} acknowledged messages", plan.seed);
        return Ok(ExitCode::SUCCESS);
    };
    println!("{}seed {}: FAILED; logs: {}", week.findings, plan.seed, kept.display());
    Ok(ExitCode::FAILURE)
}
