//! `hermod-lab regions`: plays the drill with two regions, and prints its times.

use hermod_tests::lab::{ClientStates, Cluster, ClusterSetup, Drill, Net, RegionFate, Sandbox};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use std::{env, io};

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Number of nodes in the region that is active at first. With four or more, the sessions are in eight ranges.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..))]
    east: u8,
    /// Number of nodes in the standby region.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    west: u8,
    /// Way in which the active region is lost.
    #[arg(long, default_value = "cut")]
    fate: RegionFate,
    /// Messages per second of all publishers together.
    #[arg(long, default_value_t = 400.0)]
    rate: f64,
    /// Megabytes of queued messages that the standby has to copy when it joins.
    #[arg(long, default_value_t = 0)]
    megabytes: usize,
    /// Speed of the link between the regions, in megabits per second. Default: no limit.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    megabits: Option<u32>,
    /// Seconds for which the lag and the time to PUBACK are measured, and for which the standby is cut off.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Program under test. Default: $HERMOD, or else the program of the latest build.
    #[arg(long)]
    hermod: Option<PathBuf>,
    /// Setting for each node, as for `hermod start -D`.
    #[arg(short = 'D', value_name = "NAME=VALUE")]
    set: Vec<String>,
}

impl Options {
    pub(crate) fn run(&self) -> io::Result<ExitCode> {
        Sandbox::enter()?.map_or_else(Ok, |sandbox| self.play(&sandbox))
    }

    fn play(&self, sandbox: &Sandbox) -> io::Result<ExitCode> {
        let net = Net::new(usize::from(self.east) + usize::from(self.west), sandbox, 1)?;
        if let Some(why) = net.limits() {
            return Err(io::Error::other(format!("the drill needs root, to delay and cut links: {why}")));
        }
        let plain = ClusterSetup::plain(super::program(self.hermod.as_ref())?, self.east.into());
        // Some subscribers stay offline until the end.
        let settings =
            ["tenantSettings.SessionInboxSize=1000000"].into_iter().chain(self.set.iter().map(String::as_str));
        let arguments = settings.map(|set| format!("-D{set}")).collect();
        let east = ClusterSetup { voters: 3, moves_sessions: true, arguments, ..plain };
        let rate = self.rate / ClientStates::LIGHT.publishers as f64;
        let clients = ClientStates { rate, ..ClientStates::LIGHT };
        let (measures, speed) = (Duration::from_secs(self.seconds), self.megabits.map(|megabits| megabits * 125_000));
        let drill = Drill { east, fate: self.fate, clients, measures, megabytes: self.megabytes, speed };
        let directory = sandbox.scratch().join("regions");
        let played = drill.play(&net, &directory, &mut |line| println!("{line}"));
        if played
            .inspect(|findings| print!("{findings}"))
            .inspect_err(|error| println!("{error}"))
            .is_ok_and(|it| it.violations() == 0)
        {
            return Ok(ExitCode::SUCCESS);
        }
        let kept = env::current_exe()?.with_file_name("lab").join("regions");
        Cluster::keep_logs(&directory, &kept)?;
        println!("FAILED; logs: {}", kept.display());
        Ok(ExitCode::FAILURE)
    }
}
