//! `hermod-lab audit`: plays the sequences of the disaster-recovery audit, each in a process of its own.

use hermod_tests::lab::{AUDITS, Audit, Cluster, Net, Sandbox};
use std::path::PathBuf;
use std::process::{self, Command, ExitCode};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;
use std::{env, io, thread};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Sequences to play. Default: all, but those that begin with `upgrade` only with --released.
    #[arg(value_parser = clap::builder::PossibleValuesParser::new(AUDITS.iter().map(|audit| audit.name)))]
    names: Vec<String>,
    /// Number of times that each sequence is played.
    #[arg(long, default_value_t = 1)]
    runs: usize,
    /// Number of sequences that are played at once.
    #[arg(long, default_value_t = 3)]
    jobs: usize,
    /// Program under test. Default: $HERMOD, or else the program of the latest build.
    #[arg(long)]
    hermod: Option<PathBuf>,
    /// Program of release 0.3.0.
    #[arg(long)]
    released: Option<PathBuf>,
    /// Plays the only sequence in this process.
    #[arg(long, hide = true)]
    here: bool,
}

impl Options {
    pub(crate) fn run(&self) -> io::Result<ExitCode> {
        let is_chosen = |audit: &&Audit| match self.names.is_empty() {
            true => self.released.is_some() || !audit.name.starts_with("upgrade"),
            false => self.names.iter().any(|name| name == audit.name),
        };
        let chosen: Vec<&Audit> = AUDITS.iter().filter(is_chosen).collect();
        if let ([audit], true) = (&chosen[..], self.here) {
            return Sandbox::enter()?.map_or_else(Ok, |sandbox| self.play(audit, &sandbox));
        }
        let (all, next, failed) = (chosen.repeat(self.runs), AtomicUsize::new(0), AtomicUsize::new(0));
        let work = || {
            while let Some(audit) = all.get(next.fetch_add(1, Ordering::Relaxed)) {
                let began = Instant::now();
                match self.play_apart(audit) {
                    Ok(()) => println!("{:26} ok, {:.0?}", audit.name, began.elapsed()),
                    Err(error) => {
                        failed.fetch_add(1, Ordering::Relaxed);
                        println!("{:26} FAILED\n{error}", audit.name);
                    }
                }
            }
        };
        thread::scope(|scope| (0..self.jobs).for_each(|_| drop(scope.spawn(work))));
        let failed = failed.into_inner();
        println!("{} passed, {failed} failed, 0 skipped", all.len() - failed);
        Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    fn play_apart(&self, audit: &Audit) -> io::Result<()> {
        let mut command = Command::new(env::current_exe()?);
        command.args(["audit", "--here", audit.name, "--hermod"]).arg(super::program(self.hermod.as_ref())?);
        self.released.iter().for_each(|released| _ = command.arg("--released").arg(released));
        let output = command.output()?;
        let text = [output.stdout, output.stderr].concat();
        if output.status.success() { Ok(()) } else { Err(io::Error::other(String::from_utf8_lossy(&text))) }
    }

    fn play(&self, audit: &Audit, sandbox: &Sandbox) -> io::Result<ExitCode> {
        let net = Net::new(audit.hosts(), sandbox, 1)?;
        if let Some(why) = net.limits() {
            return Err(io::Error::other(format!("the audit needs root, to delay and cut links: {why}")));
        }
        let (directory, released) = (sandbox.scratch().join("audit"), self.released.as_ref().map(std::path::absolute));
        let played = audit.play(&net, &directory, super::program(self.hermod.as_ref())?, released.transpose()?);
        let Err(error) = played else { return Ok(ExitCode::SUCCESS) };
        let kept = env::current_exe()?.with_file_name("lab").join(format!("{}-{}", audit.name, process::id()));
        Cluster::keep_logs(&directory, &kept)?;
        println!("{error}\nlogs: {}", kept.display());
        Ok(ExitCode::FAILURE)
    }
}
