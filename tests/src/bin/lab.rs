//! Fault laboratory: injects faults into a cluster of real nodes, and checks that its MQTT clients lose nothing and get
//! nothing twice.

#[path = "lab/audit.rs"]
mod audit;
#[path = "lab/regions.rs"]
mod regions;
#[path = "lab/soak.rs"]
mod soak;

use clap::builder::RangedU64ValueParser;
use clap::{Parser, Subcommand};
use hermod_tests::lab::{
    Bridging, Flow, Growth, LeaderFate, Net, Plan, Queueing, Run, SCENARIOS, Sandbox, Scenario, ScenarioRunner,
    Splitting, bridging, grow, print_header, print_row, returning, scenario, snapshots, split_under_load, spread,
    throughput, waves, wills,
};
use hermod_tests::{hermod, raise_file_limit};
use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Injects faults into a cluster, and checks that its MQTT clients lose nothing and get nothing twice.
#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Lists the scenarios.
    List,
    /// Runs the named scenarios.
    Run {
        /// Names of the scenarios.
        #[arg(required = true)]
        names: Vec<String>,
        #[command(flatten)]
        options: Options,
    },
    /// Runs all scenarios.
    All {
        #[command(flatten)]
        options: Options,
    },
    /// Runs soak tests: generated or saved sequences of operator actions and faults.
    #[command(alias = "weeks")]
    Soak(soak::Options),
    /// Switches between two regions that are 100 ms apart, loses the active one, and promotes the standby.
    Regions(regions::Options),
    /// Plays faults and commands in a cluster with regions, and checks what the manual promises for each.
    Audit(audit::Options),
    /// Queues messages for a bridge to Mosquitto, and kills its node while it passes them on. Fails if one is missing.
    Bridge {
        /// Program under test. Default: $HERMOD, or else the program of the latest build.
        #[arg(long)]
        hermod: Option<PathBuf>,
        /// Number of messages, with QoS 0 and 100 bytes each.
        #[arg(long, default_value_t = 8_000_000)]
        messages: usize,
        /// Version of MQTT between the bridge and Mosquitto.
        #[arg(long, default_value = "5.0", value_parser = ["3.1.1", "5.0"])]
        protocol: String,
    },
    /// Kills a node with many clients, measures how fast the other nodes publish their wills, and checks that each will
    /// arrives once.
    Wills {
        /// Program under test. Default: $HERMOD, or else the program of the latest build.
        #[arg(long)]
        hermod: Option<PathBuf>,
        /// Number of clients of the killed node, each with a will.
        #[arg(long, default_value_t = 15_000)]
        clients: usize,
        /// Sets the RETAIN flag of the wills.
        #[arg(long)]
        retain: bool,
        /// Kills no node. Instead, the clients close their connections, and this happens to the leader of the
        /// persistent sessions, which publishes the wills.
        #[arg(long)]
        leader: Option<LeaderFate>,
    },
    /// Restarts a node without a cluster, after SIGKILL and after SIGTERM. Checks that clients that connect again
    /// within 20 s stop their wills, and that the other wills arrive once.
    Returning {
        /// Program under test. Default: $HERMOD, or else the program of the latest build.
        #[arg(long)]
        hermod: Option<PathBuf>,
        /// Number of clients, each with a will. Two thirds of them connect again.
        #[arg(long, default_value_t = 3_000)]
        clients: usize,
    },
    /// Measures how queued messages spread over the nodes of clusters of several sizes, and the processor time for each
    /// message.
    Spread {
        /// Program under test. Default: $HERMOD, or else the program of the latest build.
        #[arg(long)]
        hermod: Option<PathBuf>,
        /// Sizes of the clusters. With four or more nodes, the sessions are spread over eight ranges.
        #[arg(long, value_delimiter = ',', default_values_t = [3, 6, 9], value_name = "NUMBERS")]
        nodes: Vec<usize>,
        /// Number of messages. Each is queued for one of 10,000 disconnected sessions.
        #[arg(long, default_value_t = 500_000)]
        messages: usize,
        /// Number of unacknowledged messages of each of the 90 publishers.
        #[arg(long, default_value_t = 100)]
        window: usize,
    },
    /// Measures how long the sessions of a cluster of three nodes need to move when two nodes join and one leaves, and
    /// how long clients wait in the meantime. Fails if a message is lost.
    Grow {
        /// Program under test. Default: $HERMOD, or else the program of the latest build.
        #[arg(long)]
        hermod: Option<PathBuf>,
        /// Number of queued messages, with 1 KiB each.
        #[arg(long, default_value_t = 1_000_000)]
        messages: usize,
        /// Number of runs, each with a new cluster.
        #[arg(long, default_value_t = 1)]
        runs: usize,
    },
    /// Replaces a node of a cluster with much queued JSON, and measures the time and the disk space for its snapshot.
    /// Then repeats that, and kills the new node in each phase. Fails if a message is refused or lost.
    Snapshot {
        /// Program under test. Default: $HERMOD, or else the program of the latest build.
        #[arg(long)]
        hermod: Option<PathBuf>,
        /// Size of the queued messages before compression. A smaller size needs no snapshot.
        #[arg(long, default_value_t = 10_000, value_parser = RangedU64ValueParser::<usize>::new().range(200..))]
        megabytes: usize,
        /// Stores the sessions in eight ranges, which need eight times the size.
        #[arg(long)]
        spread: bool,
    },
    /// Splits the sessions of three nodes into eight ranges while a stream is written at half of the highest rate.
    /// Fails if the move does not end, or if a message is lost.
    Split {
        /// Program under test. Default: $HERMOD, or else the program of the latest build.
        #[arg(long)]
        hermod: Option<PathBuf>,
    },
    /// Measures how soon a node without a replica of the sessions serves clients, while all sessions keep reconnecting.
    Waves {
        /// Program under test. Default: $HERMOD, or else the program of the latest build.
        #[arg(long)]
        hermod: Option<PathBuf>,
        /// Number of persistent sessions.
        #[arg(long, default_value_t = 200_000)]
        sessions: usize,
    },
    /// Compares one node with three nodes: rate of QoS 1 messages to persistent sessions, CPU time of QoS 0 messages,
    /// and CPU use without load.
    Throughput {
        /// Program under test. Default: $HERMOD, or else the program of the latest build.
        #[arg(long)]
        hermod: Option<PathBuf>,
        /// Seconds per measurement.
        #[arg(long, default_value_t = 8.0)]
        seconds: f64,
        /// Number of QoS 0 messages per second.
        #[arg(long, default_value_t = 10_000)]
        rate: u64,
    },
}

#[derive(clap::Args)]
struct Options {
    /// Number of runs per scenario, instead of the scenario's own.
    #[arg(long, alias = "rounds", value_parser = clap::value_parser!(u64).range(1..))]
    runs: Option<u64>,
    /// Seconds that each fault lasts, instead of the scenario's own.
    #[arg(long)]
    seconds: Option<f64>,
    /// Seed of an earlier run, to repeat its random choices.
    #[arg(long)]
    seed: Option<u64>,
    /// Program under test. Default: $HERMOD, or else the program of the latest build.
    #[arg(long)]
    hermod: Option<PathBuf>,
    /// Program of an older release, with which the scenario `upgrade` begins.
    #[arg(long)]
    released: Option<PathBuf>,
    /// Starts a new cluster for each run.
    #[arg(long)]
    fresh: bool,
    /// Seconds that a cluster may take to form, and that clients may take to receive all their messages at the end.
    #[arg(long, alias = "patience", default_value_t = 30)]
    timeout: u64,
    /// Number of nodes, instead of the scenario's own. With a single node, no other node can hide the effect of a
    /// fault.
    #[arg(long, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    nodes: Option<usize>,
    /// Spreads the persistent sessions over eight ranges in all scenarios. Use it with `--nodes 5`.
    #[arg(long)]
    spread: bool,
    /// Setting for each node, as for `hermod start -D`.
    #[arg(short = 'D', value_name = "NAME=VALUE")]
    set: Vec<String>,
}

fn main() -> ExitCode {
    let (chosen, options): (Vec<&Scenario>, Options) = match Arguments::parse().command {
        Command::Throughput { hermod, seconds, rate } => {
            return end(measure(hermod, Duration::from_secs_f64(seconds), rate).map(|()| ExitCode::SUCCESS));
        }
        Command::Wills { hermod, clients, retain, leader } => {
            return end(measure_wills(hermod, clients, retain, leader));
        }
        Command::Returning { hermod, clients } => return end(restart_under_wills(hermod, clients)),
        Command::Spread { hermod, nodes, messages, window } => {
            return end(measure_spread(hermod, &nodes, Queueing { messages, payload: 256, window, is_json: false }));
        }
        Command::Grow { hermod, messages, runs } => return end(measure_growth(hermod, messages, runs)),
        Command::Snapshot { hermod, megabytes, spread } => return end(measure_snapshots(hermod, megabytes, spread)),
        Command::Split { hermod } => return end(measure_split(hermod)),
        Command::Waves { hermod, sessions } => return end(measure_waves(hermod, sessions)),
        Command::Soak(options) => return end(options.run()),
        Command::Regions(options) => return end(options.run()),
        Command::Audit(options) => return end(options.run()),
        Command::Bridge { hermod, messages, protocol } => return end(measure_bridge(hermod, messages, &protocol)),
        Command::List => {
            for Scenario { name, what, .. } in SCENARIOS {
                println!("{name:<32} {what}");
            }
            return ExitCode::SUCCESS;
        }
        Command::All { options } => (SCENARIOS.iter().collect(), options),
        Command::Run { names, options } => {
            let chosen: Option<Vec<_>> = names.iter().map(|name| scenario(name)).collect();
            let Some(chosen) = chosen else {
                eprintln!("hermod-lab: unknown scenario; `hermod-lab list` shows all scenarios");
                return ExitCode::FAILURE;
            };
            let refused = chosen.iter().find_map(|scenario| Some((scenario.name, scenario.refuses(options.nodes)?)));
            if let Some((name, why)) = refused {
                eprintln!("hermod-lab: scenario {name} can't run: {why}");
                return ExitCode::FAILURE;
            }
            (chosen, options)
        }
    };
    end(Sandbox::enter().and_then(|sandbox| sandbox.map_or_else(Ok, |sandbox| play(&sandbox, &chosen, &options))))
}

fn end(result: io::Result<ExitCode>) -> ExitCode {
    result.unwrap_or_else(|error| {
        eprintln!("hermod-lab: {error}");
        ExitCode::FAILURE
    })
}

fn program(given: Option<&PathBuf>) -> io::Result<PathBuf> {
    given.map_or_else(hermod, std::path::absolute)
}

fn measure(hermod: Option<PathBuf>, time: Duration, rate: u64) -> io::Result<()> {
    let directory = tempfile::TempDir::with_prefix("hermod-lab-")?;
    let found = throughput(&program(hermod.as_ref())?, directory.path(), time, rate)?;
    let durable = |name: &str, flow: &Flow| {
        let millis = |time: Duration| time.as_secs_f64() * 1e3;
        println!(
            "durable QoS 1, {name:<12} {:>8.0}/s  PUBACK p50 {:>6.2} ms, p99 {:>6.2} ms  {:>6.1} µs of processor time per message",
            flow.rate,
            millis(flow.p50),
            millis(flow.p99),
            flow.cpu
        );
    };
    let live = |name: &str, flow: &Flow| {
        println!("live QoS 0, {name:<15} {:>8.0}/s  {:>44.1} µs of processor time per message", flow.rate, flow.cpu);
    };
    durable("one node", &found.durable_one);
    durable("three nodes", &found.durable_three);
    live("inside a node", &found.live_inside);
    live("across two", &found.live_across);
    println!("three idle nodes: {:.1} % of a processor core each", found.idle * 100.0);
    println!(
        "durable QoS 1: rate of three nodes {:.0} % of one node (goal: at least 50 %); live QoS 0: processor time across two nodes {:.1} times that inside a node (goal: at most 2)",
        found.durable_three.rate / found.durable_one.rate * 100.0,
        found.live_across.cpu / found.live_inside.cpu,
    );
    Ok(())
}

fn measure_spread(hermod: Option<PathBuf>, sizes: &[usize], queueing: Queueing) -> io::Result<ExitCode> {
    let program = program(hermod.as_ref())?;
    let mut first = None;
    let mut is_even = true;
    for &nodes in sizes {
        let directory = tempfile::TempDir::with_prefix("hermod-lab-")?;
        let found = spread(&program, directory.path(), nodes, queueing)?;
        let share = found.stored.iter().sum::<u64>() as f64 / nodes as f64;
        let differs = |stored: &u64| (*stored as f64 - share).abs() / share.max(1.0);
        let most = found.stored.iter().map(differs).fold(0.0, f64::max);
        // Three replicas of each of eight ranges can't be divided evenly by nine nodes, for example.
        is_even &= most <= 0.2 || !(3 * 8usize).is_multiple_of(nodes);
        let first = *first.get_or_insert(found.cpu);
        println!(
            "{nodes} nodes: {:>6.0} messages/s, {:>6.1} µs of processor time per message and node ({:.2} times the first \
             cluster); stored messages on each node: {:?}, at most {:.0} % from the average",
            found.rate,
            found.cpu,
            found.cpu / first,
            found.stored,
            most * 100.0
        );
    }
    Ok(if is_even { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn measure_growth(hermod: Option<PathBuf>, messages: usize, runs: usize) -> io::Result<ExitCode> {
    let print = |Growth { change, took, waits, stored }| {
        let [p50, p99, longest] = [0.5, 0.99, 1.0].map(|part| waits.quantile(part).as_secs_f64() * 1e3);
        println!(
            "{change}: {:.0} s; PUBACK for a stored message: p50 {p50:.1} ms, p99 {p99:.1} ms, longest {longest:.0} ms; \
             stored messages on each node: {stored:?}",
            took.as_secs_f64()
        );
    };
    let mut code = ExitCode::SUCCESS;
    for run in 1..=runs {
        let directory = tempfile::TempDir::with_prefix("hermod-lab-")?;
        let lost = grow(&program(hermod.as_ref())?, directory.path(), messages, print)?;
        println!("run {run} of {runs}: {lost} acknowledged messages lost");
        if lost > 0 {
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

fn measure_snapshots(hermod: Option<PathBuf>, megabytes: usize, spread: bool) -> io::Result<ExitCode> {
    let directory = tempfile::TempDir::with_prefix("hermod-lab-")?;
    let lost = snapshots(&program(hermod.as_ref())?, directory.path(), megabytes, spread, &|line| println!("{line}"))?;
    println!("{lost} messages refused or lost");
    Ok(if lost == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn measure_split(hermod: Option<PathBuf>) -> io::Result<ExitCode> {
    let directory = tempfile::TempDir::with_prefix("hermod-lab-")?;
    let Splitting { highest_rate, rate, took, pause, lost, lost_in_stream } =
        split_under_load(&program(hermod.as_ref())?, directory.path())?;
    println!(
        "at {rate:.0} of at most {highest_rate:.0} messages/s, the move took {took:.0?}; longest pause {pause:.1?}; \
         the subscribers lack {lost} acknowledged messages, and the stream {lost_in_stream}"
    );
    if lost + lost_in_stream == 0 {
        return Ok(ExitCode::SUCCESS);
    }
    println!("the logs are in {}", directory.keep().display());
    Ok(ExitCode::FAILURE)
}

fn measure_waves(hermod: Option<PathBuf>, sessions: usize) -> io::Result<ExitCode> {
    let directory = tempfile::TempDir::with_prefix("hermod-lab-")?;
    let (took, reconnects) = waves(&program(hermod.as_ref())?, directory.path(), sessions)?;
    println!("{sessions} sessions: the new node serves after {took:.1?} and {reconnects} reconnects");
    Ok(ExitCode::SUCCESS)
}

fn measure_bridge(hermod: Option<PathBuf>, messages: usize, protocol: &str) -> io::Result<ExitCode> {
    let directory = tempfile::TempDir::with_prefix("hermod-lab-")?;
    let Bridging { queued, passed_on, pause, repeated } =
        bridging(&program(hermod.as_ref())?, directory.path(), messages, protocol)?;
    println!(
        "{messages} messages: queued in {queued:.1?}, passed on in {passed_on:.1?}, complete and in order; \
         the kill caused a pause of {pause:.1?}, and {repeated} repetitions"
    );
    Ok(ExitCode::SUCCESS)
}

fn measure_wills(
    hermod: Option<PathBuf>,
    clients: usize,
    retain: bool,
    leader: Option<LeaderFate>,
) -> io::Result<ExitCode> {
    let _ = raise_file_limit();
    let directory = tempfile::TempDir::with_prefix("hermod-lab-")?;
    let found = wills(&program(hermod.as_ref())?, directory.path(), clients, retain, leader)?;
    println!(
        "{clients} wills: the first published {:.1} s after the connections ended, the last {:.2} s later; {} missing, {} repeated",
        found.noticed.as_secs_f64(),
        found.took.as_secs_f64(),
        found.missing,
        found.repeated,
    );
    Ok(if found.missing + found.repeated == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn restart_under_wills(hermod: Option<PathBuf>, clients: usize) -> io::Result<ExitCode> {
    let _ = raise_file_limit();
    let program = program(hermod.as_ref())?;
    let mut is_right = true;
    for (signal, is_killed) in [("SIGKILL", true), ("SIGTERM", false)] {
        let found = returning(&program, clients, is_killed)?;
        println!(
            "{clients} clients, {signal}: the first will published {:.1} s after the restart; {} wills of clients that \
             had returned, {} others not published once, {} topics without their newest message at the end",
            found.waited.as_secs_f64(),
            found.unwanted,
            found.wrong,
            found.outdated,
        );
        is_right &= found.unwanted + found.wrong + found.outdated == 0;
    }
    Ok(if is_right { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn play(sandbox: &Sandbox, chosen: &[&Scenario], options: &Options) -> io::Result<ExitCode> {
    let _ = raise_file_limit();
    let now = || SystemTime::now().duration_since(UNIX_EPOCH).map_or(1, |now| u64::from(now.subsec_nanos()));
    let seed = options.seed.unwrap_or_else(now);
    let program = program(options.hermod.as_ref())?;
    let plan = Plan {
        program: program.clone(),
        runs: options.runs,
        seconds: options.seconds,
        drawn: options.seed,
        seed,
        released: options.released.as_ref().map(std::path::absolute).transpose()?,
        keep: std::env::current_exe()?.with_file_name("lab"),
        timeout: Duration::from_secs(options.timeout),
        arguments: options.set.iter().flat_map(|set| ["-D".to_owned(), set.clone()]).collect(),
        fresh: options.fresh,
        nodes: options.nodes,
        spreads_sessions: options.spread,
    };
    let hosts = chosen.iter().map(|scenario| scenario.room(options.nodes)).max().unwrap_or(3);
    let net = Net::new(hosts, sandbox, seed)?;
    match net.limits() {
        None => println!("{}, seed {seed}, each node in a network namespace of its own", program.display()),
        Some(why) => println!("{}, seed {seed}, all nodes on loopback addresses, because {why}", program.display()),
    }
    let theatre = ScenarioRunner::new(&net, sandbox.scratch(), plan);
    let (mut results, mut skipped) = (Vec::new(), Vec::new());
    for scenario in chosen.iter().copied() {
        if let Some(why) = theatre.lacks(scenario) {
            println!("SKIPPED {}: {why}", scenario.name);
            skipped.push(scenario.name);
            continue;
        }
        let start = Instant::now();
        let runs = theatre.play(scenario, |number, run| tell(scenario, number, run, start))?;
        results.push((scenario, runs));
    }
    println!();
    print_header();
    let good = results.iter().fold(true, |good, (scenario, runs)| print_row(scenario, runs) && good);
    let runs: Vec<&Run> = results.iter().flat_map(|(_, runs)| runs).collect();
    println!("\n{}", result(good, &runs, &skipped));
    Ok(if good { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the last line of the output.
fn result(good: bool, runs: &[&Run], skipped: &[&str]) -> String {
    let acknowledged: u64 = runs.iter().map(|run| run.findings.acknowledged).sum();
    let mut text = match (good, runs) {
        (true, []) => "SKIPPED".to_owned(),
        (true, _) => format!(
            "PASSED: {} runs; none of {acknowledged} acknowledged messages was lost, reordered or wrongly repeated",
            runs.len()
        ),
        (false, _) => {
            format!("FAILED: {} runs with {acknowledged} acknowledged messages; see the table", runs.len())
        }
    };
    if !skipped.is_empty() {
        text.push_str(&format!("; skipped {}", skipped.join(", ")));
    }
    text
}

fn tell(scenario: &Scenario, number: u64, run: &Run, start: Instant) {
    let millis = |time: Option<Duration>| time.map_or("-".to_owned(), |time| format!("{} ms", time.as_millis()));
    println!(
        "{}, run {}, after {:.0} s: {} messages acknowledged, longest gap {}, healed after {}, {}; {}",
        scenario.name,
        number + 1,
        start.elapsed().as_secs_f64(),
        run.findings.acknowledged,
        millis(run.gap),
        millis(run.healed),
        if run.is_clean() { "nothing found".to_owned() } else { format!("{} FOUND", run.findings.violations()) },
        run.notes.join("; "),
    );
    if let Some(broken) = &run.broken {
        println!("the run did not finish: {broken}");
    }
    if !run.is_clean() {
        print!("{}", run.findings);
    }
    if let Some(kept) = &run.kept {
        println!("  logs: {}", kept.display());
    }
}
