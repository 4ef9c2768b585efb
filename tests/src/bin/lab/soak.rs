//! `hermod-lab soak`: runs saved or generated step lists, each in a process of its own, and shrinks those that fail.

use hermod_tests::lab::{Cluster, Net, Sandbox, SoakPlan, StepList, Theme, Verdict, shrink};
use hermod_tests::raise_file_limit;
use std::io::Write;
use std::path::{Path, PathBuf, absolute};
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;
use std::{env, fs, io, thread};

/// Precedes the kind of the first violation in the last line of a failed run.
const FAILED: &str = ": FAILED: ";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Step lists to run, or directories with such files. Without any, lists are generated from seeds.
    #[arg(conflicts_with_all = ["seed", "seeds", "steps", "short", "theme"])]
    lists: Vec<PathBuf>,
    /// First seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of seeds.
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// Number of steps in a generated list. Default: ten to twenty.
    #[arg(long)]
    steps: Option<u64>,
    /// Same as `--steps 4`.
    #[arg(long, conflicts_with = "steps")]
    short: bool,
    /// Generates only the actions of this theme.
    #[arg(long)]
    theme: Option<Theme>,
    /// Prints the lists instead of running them.
    #[arg(long)]
    print: bool,
    /// Number of lists that run at the same time.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Runs only the steps with these numbers.
    #[arg(long, value_delimiter = ',', num_args = 0.., value_name = "NUMBERS", conflicts_with = "seeds")]
    only: Option<Vec<usize>>,
    /// Shrinks a failing list even if it is the only one.
    #[arg(long, conflicts_with = "no_shrink")]
    shrink: bool,
    /// Does not shrink failing lists.
    #[arg(long)]
    no_shrink: bool,
    /// Binary under test. Default: $HERMOD, or else the binary of the latest build.
    #[arg(long)]
    hermod: Option<PathBuf>,
    /// Binary of an older release, 0.3.0 or later. Every third seed begins with an upgrade from it.
    #[arg(long)]
    released: Option<PathBuf>,
    /// Setting for each node, as for `hermod start -D`.
    #[arg(short = 'D', value_name = "NAME=VALUE")]
    set: Vec<String>,
}

impl Options {
    pub(crate) fn run(&self) -> io::Result<ExitCode> {
        let mut lists = if self.lists.is_empty() { self.generate() } else { read(&self.lists)? };
        if let Some(only) = &self.only {
            lists.iter_mut().for_each(|(_, list)| *list = list.only(only));
        }
        match &lists[..] {
            [] => Err(io::Error::other("there is no step list to run")),
            _ if self.print => {
                lists.iter().try_for_each(|(name, list)| writeln!(io::stdout(), "# {name}\n{list}"))?;
                Ok(ExitCode::SUCCESS)
            }
            [(name, list)] if !self.shrink => {
                Sandbox::enter()?.map_or_else(Ok, |sandbox| self.play(name, list, &sandbox))
            }
            _ => self.play_all(&lists),
        }
    }

    fn generate(&self) -> Vec<(String, StepList)> {
        let steps = self.steps.or(self.short.then_some(4));
        let prefix = self.theme.map_or("seed".to_owned(), |theme| format!("{theme:?}").to_lowercase());
        (self.seed..self.seed.saturating_add(self.seeds))
            .map(|seed| (format!("{prefix}-{seed}"), StepList::generate(seed, steps, self.theme)))
            .collect()
    }

    fn play_all(&self, lists: &[(String, StepList)]) -> io::Result<ExitCode> {
        let next = AtomicUsize::new(0);
        let work = || -> io::Result<Vec<String>> {
            let mut failed = Vec::new();
            while let Some((name, list)) = lists.get(next.fetch_add(1, Ordering::Relaxed)) {
                failed.extend(self.judge(name, list)?);
            }
            Ok(failed)
        };
        let failed: io::Result<Vec<_>> = thread::scope(|scope| {
            let jobs: Vec<_> = (0..self.jobs.max(1)).map(|_| scope.spawn(work)).collect();
            jobs.into_iter().map(|job| job.join().map_err(|_| io::Error::other("a job has panicked"))?).collect()
        });
        let failed = failed?.concat();
        if failed.is_empty() {
            println!("PASSED: {} soak runs", lists.len());
            return Ok(ExitCode::SUCCESS);
        }
        println!("FAILED: {} of {} soak runs\n  {}", failed.len(), lists.len(), failed.join("\n  "));
        Ok(ExitCode::FAILURE)
    }

    /// Runs one list and prints its result. Returns the last line of a failed run.
    fn judge(&self, name: &str, list: &StepList) -> io::Result<Option<String>> {
        let (has_passed, output) = self.play_apart(name, list)?;
        let last = output.lines().last().unwrap_or_default();
        println!("{}", if has_passed { last } else { &output });
        if let Some(violation) = violation_in(&output).filter(|_| !self.no_shrink) {
            let name_of_shrunk = format!("{name}-shrunk");
            let shrunk =
                shrink(list, |list| Ok(violation_in(&self.play_apart(&name_of_shrunk, list)?.1) == Some(violation)))?;
            let file = kept(name)?.join("shrunk.steps");
            fs::write(&file, shrunk.to_string())?;
            println!("{name}: the shortest list with this kind of violation is {}:\n{shrunk}", file.display());
        }
        Ok((!has_passed).then(|| last.to_owned()))
    }

    /// Runs a list in another process, which has a network of its own. Returns whether it has passed, and its output.
    fn play_apart(&self, name: &str, list: &StepList) -> io::Result<(bool, String)> {
        let directory = tempfile::tempdir()?;
        let file = directory.path().join(format!("{name}.steps"));
        fs::write(&file, list.to_string())?;
        let mut command = Command::new(env::current_exe()?);
        command.arg("soak").arg(file).arg("--hermod").arg(super::program(self.hermod.as_ref())?).args(self.arguments());
        if let Some(released) = &self.released {
            command.arg("--released").arg(released);
        }
        let output = command.output()?;
        Ok((output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()))
    }

    fn arguments(&self) -> Vec<String> {
        self.set.iter().map(|set| format!("-D{set}")).collect()
    }

    fn play(&self, name: &str, list: &StepList, sandbox: &Sandbox) -> io::Result<ExitCode> {
        let _ = raise_file_limit();
        let (start, net) = (Instant::now(), Net::new(SoakPlan::HOSTS, sandbox, 1)?);
        if let Some(why) = net.limits() {
            return Err(io::Error::other(format!("soak tests need root, to cut links and to mount disks: {why}")));
        }
        let plan = SoakPlan {
            list: list.clone(),
            program: super::program(self.hermod.as_ref())?,
            released: self.released.as_ref().map(absolute).transpose()?,
            arguments: self.arguments(),
        };
        let directory = sandbox.scratch().join("soak");
        let soak = plan.play(&net, &directory).or_else(|error| {
            keep(name, list, &directory, &error.to_string())?;
            Err(io::Error::other(format!("{name}: {error}")))
        })?;
        let report = format!("{}\n{}", soak.story.join("\n"), soak.findings);
        print!("{name}\n{report}");
        let (verdict, seconds) = (list.judge(&soak.findings), start.elapsed().as_secs());
        let first = soak.findings.examples.first();
        let first =
            first.map_or(String::new(), |(kind, text)| format!("{kind}: {}", text.lines().next().unwrap_or_default()));
        if soak.findings.violations() > 0 {
            keep(name, list, &directory, &report)?;
        }
        match verdict {
            Verdict::Passed => {
                println!("{name}: passed in {seconds} s, with {} acknowledged messages", soak.findings.acknowledged)
            }
            Verdict::FailedAsExpected => println!("{name}: failed as expected in {seconds} s ({first})"),
            Verdict::PassedUnexpectedly => println!("{name}: the expected violation did not occur"),
            Verdict::Failed => println!("{name}{FAILED}{first}"),
        }
        Ok(if matches!(verdict, Verdict::Passed | Verdict::FailedAsExpected) {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        })
    }
}

/// Reads step lists from files and directories, and names each after its file.
fn read(paths: &[PathBuf]) -> io::Result<Vec<(String, StepList)>> {
    let mut lists = Vec::new();
    for path in paths {
        if path.is_dir() {
            let mut entries = fs::read_dir(path)?.map(|entry| Ok(entry?.path())).collect::<io::Result<Vec<_>>>()?;
            entries.sort();
            lists.extend(read(&entries)?);
        } else {
            let list = fs::read_to_string(path).and_then(|text| text.parse());
            let list = list.map_err(|error| io::Error::other(format!("{}: {error}", path.display())))?;
            lists.push((path.file_stem().unwrap_or_default().display().to_string(), list));
        }
    }
    Ok(lists)
}

fn violation_in(output: &str) -> Option<&str> {
    output.lines().last()?.split_once(FAILED)?.1.split(':').next()
}

fn kept(name: &str) -> io::Result<PathBuf> {
    Ok(env::current_exe()?.with_file_name("lab").join(format!("soak-{name}")))
}

/// Saves the logs, the list and the report of a run.
fn keep(name: &str, list: &StepList, directory: &Path, report: &str) -> io::Result<()> {
    let kept = kept(name)?;
    // An earlier run of the same list may have left its logs.
    let _ = fs::remove_dir_all(&kept);
    Cluster::keep_logs(directory, &kept)?;
    println!("logs: {}", kept.display());
    fs::write(kept.join("run.steps"), list.to_string())?;
    fs::write(kept.join("findings.txt"), report)
}
