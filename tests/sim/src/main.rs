//! `hermod-sim` simulates clusters with the given seeds, and prints the invariants that were violated.

use clap::Parser;
use hermod_sim::{Kind, Mutant, Plan, Report, run};
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

#[derive(Parser)]
#[command(version, about)]
struct Args {
    /// First seed to simulate.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of seeds to simulate, counted from the first.
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// Puts this fault into the code on purpose, and succeeds if a simulation finds it.
    #[arg(long, alias = "plant")]
    mutant: Option<Mutant>,
    /// Puts each known fault into the code in simulations of its own, and succeeds if the simulations find all of them.
    #[arg(long, alias = "plants")]
    mutants: bool,
    /// Injects random faults for some seconds, instead of a scenario that can lead to recoveries from a lost
    /// majority.
    #[arg(long)]
    faults: bool,
    /// Lets two halves of the nodes each begin a cluster, and joins them during random faults.
    #[arg(long, alias = "halves")]
    merge: bool,
    /// Lets the cluster get more nodes and spread its sessions over eight ranges during random faults.
    #[arg(long)]
    ranges: bool,
    /// Loses the active region, promotes the standby, and lets the old region return at any step.
    #[arg(long)]
    promotion: bool,
    /// Prints this number of seeds in the end: those with the most Raft groups, and then with the most recoveries.
    #[arg(long, default_value_t = 0)]
    worst: usize,
    /// Simulates each seed twice, and fails if the events differ.
    #[arg(long)]
    replay: bool,
    /// Records every packet as an event, so that `--replay` compares packets too.
    #[arg(long)]
    packets: bool,
    /// Prints every event.
    #[arg(long)]
    aloud: bool,
    /// Number of simulations that run at the same time, each in its own thread.
    #[arg(long, default_value_t = 2)]
    threads: u64,
}

impl Args {
    fn kind(&self) -> Kind {
        match (self.ranges, self.merge, self.faults) {
            _ if self.promotion => Kind::Promotion,
            (true, ..) => Kind::Ranges,
            (_, true, _) => Kind::Merge,
            (.., true) => Kind::Faults,
            _ => Kind::Recovery,
        }
    }
}

fn main() -> ExitCode {
    let args = Args::parse();
    if args.packets {
        // This fails only if the process already has a log subscriber, and it has none.
        let _ = tracing::subscriber::set_global_default(hermod_sim::Packets);
    } else {
        let wanted = std::env::var("RUST_LOG").ok().and_then(|levels| levels.parse().ok());
        let levels = wanted.unwrap_or_else(|| {
            Targets::new().with_default(LevelFilter::ERROR).with_target("openraft", LevelFilter::OFF)
        });
        let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
        tracing_subscriber::registry().with(lines).with(levels).init();
    }
    let has_passed = if args.mutants { find_mutants(&args) } else { campaign(&args, args.mutant, args.threads) };
    if has_passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns whether all mutants are found. Each has one thread, so that no simulation goes on after its mutant is found.
fn find_mutants(args: &Args) -> bool {
    let (mutants, missed) = (Mutex::new(Mutant::ALL.into_iter().rev()), AtomicU64::new(0));
    let next = || mutants.lock().unwrap_or_else(PoisonError::into_inner).next();
    std::thread::scope(|scope| {
        for _ in 0..args.threads.max(1) {
            scope.spawn(|| {
                while let Some(mutant) = next() {
                    missed.fetch_add((!campaign(args, Some(mutant), 1)).into(), Ordering::Relaxed);
                }
            });
        }
    });
    missed.into_inner() == 0
}

/// Simulates all seeds. Returns true if no invariant was violated, or if the fault that was put into the code was
/// found.
fn campaign(args: &Args, mutant: Option<Mutant>, threads: u64) -> bool {
    let (next, bad, began) = (AtomicU64::new(args.seed), AtomicU64::new(0), Instant::now());
    let end = args.seed + args.seeds;
    let ran = AtomicU64::new(0);
    let worst = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..threads.clamp(1, args.seeds.max(1)) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    // One simulation that violates an invariant is enough to show that the mutant is found.
                    if seed >= end || (mutant.is_some() && bad.load(Ordering::Relaxed) > 0) {
                        return;
                    }
                    if mutant.is_some_and(|mutant| !mutant.can_show(seed)) {
                        continue;
                    }
                    let kind = mutant.map_or(args.kind(), Mutant::kind);
                    let plan = Plan { seed, mutant, kind, aloud: args.aloud };
                    let report = run(plan);
                    let done = ran.fetch_add(1, Ordering::Relaxed) + 1;
                    if done.is_multiple_of(50) && done < args.seeds {
                        eprintln!("{done} of {} seeds, {} with findings", args.seeds, bad.load(Ordering::Relaxed));
                    }
                    let differs = args.replay && replay_differs(plan, &report);
                    tell(&report, args);
                    worst.lock().unwrap_or_else(PoisonError::into_inner).push((report.groups, report.recoveries, seed));
                    if differs || !report.findings.is_empty() {
                        bad.fetch_add(1, Ordering::Relaxed);
                    }
                }
            });
        }
    });
    tell_worst(worst.into_inner().unwrap_or_else(PoisonError::into_inner), args.worst);
    let (ran, bad, took) = (ran.into_inner(), bad.into_inner(), began.elapsed().as_secs_f64());
    let rate = ran as f64 / took;
    match mutant {
        Some(mutant) => {
            println!("mutant {mutant:?}: {} in {ran} seeds ({took:.1} s)", if bad > 0 { "found" } else { "NOT FOUND" });
            bad > 0
        }
        None => {
            println!("{ran} seeds, {bad} with findings, {took:.1} s, {rate:.2} seeds/s");
            bad == 0
        }
    }
}

/// Simulates a plan again and returns whether the events differ. Prints the first difference.
fn replay_differs(plan: Plan, report: &Report) -> bool {
    let again = run(Plan { aloud: false, ..plan });
    if again.hash == report.hash {
        return false;
    }
    println!("seed {}: the second simulation differs from the first, beginning here:", plan.seed);
    let at = report.told.iter().zip(&again.told).position(|(a, b)| a != b).unwrap_or(0);
    for line in at.saturating_sub(3)..=at + 1 {
        let of = |report: &Report| report.told.get(line).cloned().unwrap_or_default();
        println!("    {} | {}", of(report), of(&again));
    }
    true
}

/// Prints the `count` seeds with the most Raft groups. If two have the same number, the one with more recoveries comes
/// first.
fn tell_worst(mut seeds: Vec<(usize, usize, u64)>, count: usize) {
    seeds.sort_unstable_by(|a, b| (b.0, b.1, a.2).cmp(&(a.0, a.1, b.2)));
    for (groups, recoveries, seed) in seeds.into_iter().take(count) {
        println!("seed {seed}: {groups} Raft groups, {recoveries} recoveries");
    }
}

fn tell(report: &Report, args: &Args) {
    let Report { seed, findings, hash, faults, acked, delivered, recoveries, simulated, .. } = report;
    if findings.is_empty() && args.seeds > 20 {
        return;
    }
    let simulated = simulated.as_secs_f64();
    println!(
        "seed {seed}: {acked} messages acknowledged, {delivered} messages delivered, {faults} faults, {recoveries} recoveries, {simulated:.1} s simulated, {hash:016x}"
    );
    findings.iter().take(8).for_each(|finding| println!("  {finding}"));
    if !findings.is_empty() && args.seeds > 1 {
        let kind = match args.kind() {
            Kind::Ranges => " ARGS=--ranges",
            Kind::Merge => " ARGS=--merge",
            Kind::Faults => " ARGS=--faults",
            Kind::Promotion => " ARGS=--promotion",
            Kind::Recovery => "",
        };
        println!("  every event: make sim SEED={seed}{kind}");
    }
}
