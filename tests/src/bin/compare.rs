//! Compares the CPU time per message of Hermod (default settings) with that of another broker: Mosquitto or FlashMQ
//! (without persistence), or another version of Hermod. Both brokers run the same load on this machine, in turns.

#[path = "compare/chart.rs"]
mod chart;
#[path = "compare/spread.rs"]
mod spread;

use chart::Chart;
use clap::Parser;
use clap::builder::RangedU64ValueParser;
use hermod_tests::load::{DurableBroker, Figures, LOGIN, RuleKind, SCENARIOS, Scenario, Target};
use hermod_tests::wire::Level;
use hermod_tests::{Listener, Node, NodeSetup, Peer, Usage, Watchers, raise_file_limit};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};
use spread::Spread;
use std::io::{self, Write};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

/// Compares the CPU seconds per million messages of Hermod (default settings, with fsync) with those of Mosquitto or
/// FlashMQ (without persistence), or of another version of Hermod.
#[derive(Parser)]
struct Arguments {
    /// Path of the Mosquitto program.
    #[arg(long, default_value = "/usr/sbin/mosquitto")]
    mosquitto: PathBuf,
    /// Path of the FlashMQ program. Compares Hermod with FlashMQ instead of Mosquitto.
    #[arg(long)]
    flashmq: Option<PathBuf>,
    /// Path of the program `hermod` of another version. Compares Hermod with it instead of Mosquitto.
    #[arg(long, conflicts_with_all = ["flashmq", "alone", "watched"])]
    baseline: Option<PathBuf>,
    /// Runs both versions at the same time on one core, instead of in turns. A busy host then slows both alike, so a
    /// difference in CPU time of 3 % is measurable. Rates and latencies are much worse than usual.
    #[arg(long, requires = "baseline")]
    together: bool,
    /// Path of the program `nats-server`, version 2.10 or later. Compares only the rates at which Hermod and NATS store
    /// messages, on one node and on three.
    #[arg(long, conflicts_with_all = ["flashmq", "baseline", "alone", "watched", "rules", "shards", "scenarios"])]
    nats: Option<PathBuf>,
    /// Compares Hermod with itself instead of Mosquitto: with this number of threads for connections, and with one.
    #[arg(long, conflicts_with_all = ["flashmq", "baseline", "alone", "watched", "rules"])]
    shards: Option<usize>,
    /// Number of runs of each scenario on each broker, in turns. The median counts.
    #[arg(long, default_value_t = 3, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    rounds: usize,
    /// Seconds per measurement.
    #[arg(long, default_value_t = 4.0)]
    seconds: f64,
    /// Protocol level of the clients: 4 (MQTT 3.1.1) or 5 (MQTT 5.0).
    #[arg(long, default_value_t = 4)]
    protocol: u8,
    /// Measures Hermod only.
    #[arg(long)]
    alone: bool,
    /// Compares Hermod with itself instead of Mosquitto: without observers, and with ten open dashboards and a trace of
    /// one client.
    #[arg(long)]
    watched: bool,
    /// Compares Hermod with itself instead of Mosquitto: without access rules, and with those of each kind. Without a
    /// scenario, runs three typical ones.
    #[arg(long, conflicts_with_all = ["flashmq", "baseline", "alone", "watched"])]
    rules: bool,
    /// Writes all measured values to this file, one JSON object per line.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Writes an SVG bar chart of the ratios to this file. A scenario with a failed or faulty round gets no bar.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["alone", "nats"])]
    chart: Option<PathBuf>,
    /// Scenarios to run. Without a name, all of them run, except for those with 10 million messages.
    scenarios: Vec<String>,
}

/// Highest allowed ratio between two versions of Hermod, and between Hermod with and without observers or access rules:
/// 3 % more.
const ITSELF_BAR: f64 = 1.03;
/// Highest allowed ratio between Hermod with several threads for connections, and with one.
const SHARDS_BAR: f64 = 1.3;
/// Lowest allowed ratio of the rate at which Hermod stores messages to that of another broker that calls fsync.
const SYNCED_BAR: f64 = 10.0;
/// Scenarios that show the cost of access rules.
const WITH_RULES: [&str; 3] = ["fan-in-0", "pairs-1", "fan-out-0"];

/// Broker with which Hermod is compared.
enum Rival {
    Mosquitto(PathBuf),
    FlashMq(PathBuf),
    /// Another version of Hermod.
    Baseline(PathBuf),
    /// Hermod without dashboards and traces, while they watch the measured node.
    Unwatched,
    /// Hermod without access rules, while the measured node has some.
    Unruled,
    /// Hermod with one thread for connections.
    OneShard,
    Nobody,
}

impl Rival {
    fn new(arguments: &Arguments) -> Self {
        match (&arguments.flashmq, &arguments.baseline) {
            _ if arguments.alone => Self::Nobody,
            _ if arguments.watched => Self::Unwatched,
            _ if arguments.rules => Self::Unruled,
            _ if arguments.shards.is_some() => Self::OneShard,
            (_, Some(program)) => Self::Baseline(program.clone()),
            (Some(program), None) => Self::FlashMq(program.clone()),
            (None, None) => Self::Mosquitto(arguments.mosquitto.clone()),
        }
    }

    /// Returns the name of the broker in the JSON file.
    fn name(&self) -> &'static str {
        match self {
            Self::Mosquitto(_) => "mosquitto",
            Self::FlashMq(_) => "flashmq",
            Self::Baseline(_) => "baseline",
            Self::Unwatched | Self::Unruled => "hermod",
            Self::OneShard => "hermod, one shard",
            Self::Nobody => "nobody",
        }
    }

    /// Returns the highest allowed ratio of Hermod's CPU time to that of this broker.
    fn bar(&self, scenario: &Scenario) -> Option<f64> {
        match self {
            Self::Mosquitto(_) | Self::Nobody => scenario.bar,
            Self::FlashMq(_) => scenario.flashmq_bar(),
            Self::Baseline(_) | Self::Unwatched | Self::Unruled => Some(ITSELF_BAR),
            Self::OneShard => Some(SHARDS_BAR),
        }
    }

    /// Runs a scenario once with this broker. Returns `None` if there is nothing to compare.
    fn run(&self, arguments: &Arguments, scenario: &Scenario) -> io::Result<Option<Figures>> {
        let listener = scenario.listener()?;
        let more = |lines: fn(&Listener) -> String| listener.as_ref().map(lines).unwrap_or_default();
        let hermod = |setup| run_on_hermod(setup, false, arguments, scenario).map(Some);
        let peer = match self {
            Self::Mosquitto(program) if scenario.has_bar() => Peer::mosquitto(program, &more(Listener::mosquitto))?,
            Self::FlashMq(program) if scenario.has_bar() => Peer::flashmq(program, &more(Listener::flashmq))?,
            Self::Mosquitto(_) | Self::FlashMq(_) | Self::Nobody => return Ok(None),
            Self::Baseline(program) => {
                return hermod(NodeSetup { program: Some(program.clone()), ..NodeSetup::default() });
            }
            Self::Unwatched | Self::Unruled => return hermod(NodeSetup::default()),
            Self::OneShard => return hermod(with_shards(1)),
        };
        scenario.run(&target(arguments, peer.mqtt(), peer.pid(), None).through(listener.as_ref())).map(Some)
    }
}

fn with_shards(shards: usize) -> NodeSetup {
    NodeSetup { server: format!("workerThreads: {shards}"), ..NodeSetup::default() }
}

/// Runs a scenario once on a new node. Otherwise memory that one scenario left behind would count for the next.
fn run_on_hermod(
    mut setup: NodeSetup,
    is_watched: bool,
    arguments: &Arguments,
    scenario: &Scenario,
) -> io::Result<Figures> {
    let listener = scenario.listener()?;
    setup.arguments.extend(listener.iter().flat_map(Listener::hermod));
    setup.arguments.extend(scenario.hermod_argument().map(str::to_owned));
    let node = Node::start(setup)?;
    let _watchers = is_watched.then(|| Watchers::open(node.http())).transpose()?;
    let target = target(arguments, node.mqtt(), node.pid(), Some(node.scratch().to_owned()));
    scenario.run(&target.through(listener.as_ref()))
}

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("hermod-compare: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(arguments: &Arguments) -> io::Result<bool> {
    let _ = raise_file_limit();
    if let Some(unknown) = arguments.scenarios.iter().find(|name| hermod_tests::load::scenario(name).is_none()) {
        let known: Vec<&str> = SCENARIOS.iter().map(|scenario| scenario.name).collect();
        return Err(io::Error::other(format!("unknown scenario {unknown:?}; known scenarios: {}", known.join(", "))));
    }
    let cpu = format!("CPU: {}, {} cores", cpu_model(), thread::available_parallelism()?);
    println!("{cpu}");
    if arguments.together {
        // Threads and processes inherit this.
        let mut core = CpuSet::new();
        core.set(sched_getcpu());
        sched_setaffinity(None, &core)?;
    }
    if let Some(nats) = &arguments.nats {
        return compare_with_nats(nats, arguments.rounds);
    }
    let mut json = arguments.json.as_ref().map(std::fs::File::create).transpose()?;
    if arguments.scenarios.is_empty() {
        empty_node()?;
    }
    let rival = Rival::new(arguments);
    let peer = if let Rival::Mosquitto(program) | Rival::FlashMq(program) = &rival {
        let version = Peer::version(program)?;
        println!(
            "Peer: {version}. Bar: highest allowed ratio. Next to Mosquitto, it is set for version 2.1; Debian's 2.0.11 needs about 1.35 times as much CPU time."
        );
        version
    } else {
        rival.name().to_owned()
    };
    let method = format!(
        "median of {} rounds of {} s; MQTT {}",
        arguments.rounds,
        arguments.seconds,
        if arguments.protocol == 5 { "5.0" } else { "3.1.1" }
    );
    println!("CPU seconds per million messages; {method}");
    let legend = "10 × 100 → 2 means 10 publishers with a window of 100 in-flight messages each, and 2 subscribers";
    let mut chart = Chart::new(peer, vec![format!("{cpu}; {method}"), legend.to_owned()]);
    println!(
        "{:<42} {:>8} {:>8} {:>7} {:>6} {:>6}  {:>9} {:>13} {:>13}  faults",
        "scenario", "hermod", "peer", "ratio", "bar", "best", "msg/s", "p50/p99 us", "of the peer"
    );
    let mut fine = true;
    for scenario in SCENARIOS {
        let is_named = arguments.scenarios.iter().any(|name| name == scenario.name);
        let is_usual = arguments.scenarios.is_empty()
            && !scenario.is_long()
            && (!arguments.rules || WITH_RULES.contains(&scenario.name));
        if !is_named && !is_usual {
            continue;
        }
        let rules = if arguments.rules { RuleKind::ALL.map(Some).to_vec() } else { vec![None] };
        for rules in rules {
            fine &= compare(arguments, &rival, scenario, rules, json.as_mut(), &mut chart)?;
        }
    }
    if let Some(path) = &arguments.chart {
        std::fs::write(path, chart.to_string())
            .map_err(|error| io::Error::other(format!("can't write {}: {error}", path.display())))?;
    }
    Ok(fine)
}

/// Returns the model name of the CPU. Linux reports none on most arm64 machines.
fn cpu_model() -> String {
    let info = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(':'));
    model.map_or("unknown model", |(_, name)| name.trim()).to_owned()
}

fn compare(
    arguments: &Arguments,
    rival: &Rival,
    scenario: &Scenario,
    rules: Option<RuleKind>,
    mut json: Option<&mut std::fs::File>,
    chart: &mut Chart,
) -> io::Result<bool> {
    let (mut ours, mut theirs, folder) = (Vec::new(), Vec::new(), tempfile::tempdir()?);
    let mut failed = None;
    for _ in 0..arguments.rounds {
        let setup = match rules {
            Some(rules) => rules.setup(folder.path())?,
            None => arguments.shards.map(with_shards).unwrap_or_default(),
        };
        let run_ours = || run_on_hermod(setup, arguments.watched, arguments, scenario);
        let (of_rival, own) = if arguments.together {
            thread::scope(|scope| {
                let (of_rival, own) = (scope.spawn(|| rival.run(arguments, scenario)), run_ours());
                (of_rival.join().unwrap_or_else(|panic| resume_unwind(panic)), own)
            })
        } else {
            (rival.run(arguments, scenario), run_ours())
        };
        theirs.extend(of_rival?);
        match own {
            Ok(figures) => ours.push(figures),
            Err(error) => failed = Some(error),
        }
    }
    if let Some(json) = &mut json {
        let name = match rules {
            Some(rules) => format!("hermod, {}", rules.name()),
            None if arguments.watched => "hermod, watched".to_owned(),
            None => "hermod".to_owned(),
        };
        let names = [&*name, rival.name()];
        for (broker, figures) in names.into_iter().zip([&ours, &theirs]) {
            for figures in figures {
                writeln!(json, "{}", serde_json::json!({ "broker": broker, "figures": figures }))?;
            }
        }
    }
    let with_rules = rules.map_or_else(String::new, |rules| format!(", {}", rules.name()));
    let label = format!("{}{with_rules}", scenario.title);
    print!("{label:<42} ");
    let spreads = [("CPU time", (|it| it.cpu_per_million) as fn(&Figures) -> f64), ("rate", Figures::rate)]
        .map(|(name, of)| (name, Spread::of(ours.iter().zip(&theirs).map(|(ours, theirs)| of(ours) / of(theirs)))));
    let faulty = ours.iter().find(|figures| figures.is_faulty()).map(|figures| figures.found);
    let Some(median) = median(&mut ours) else {
        println!("failed: {}", failed.map_or_else(String::new, |error| error.to_string()));
        return Ok(false);
    };
    let of_peer = self::median(&mut theirs);
    let peer = of_peer.map(|figures| figures.cpu_per_million);
    let latency = |figures: &Figures| format!("{}/{}", figures.p50_us, figures.p99_us);
    let ratio = peer.map(|peer| median.cpu_per_million / peer);
    let or_dash = |value: Option<f64>| value.map_or_else(|| "-".to_owned(), |value| format!("{value:.2}"));
    let bar = rival.bar(scenario);
    let met = bar.zip(ratio).is_none_or(|(bar, ratio)| ratio <= bar) && !median.is_late();
    println!(
        "{:>8.2} {:>8} {:>6}{} {:>6} {:>6}  {:>9.0} {:>13} {:>13}  {}",
        median.cpu_per_million,
        or_dash(peer),
        or_dash(ratio),
        if met { ' ' } else { '!' },
        or_dash(bar),
        or_dash(scenario.best),
        median.rate(),
        latency(median),
        of_peer.map_or_else(|| "-".to_owned(), latency),
        faulty.map_or_else(
            || "none".to_owned(),
            |found| { format!("lost {}, reordered {}, duplicates {}", found.lost, found.reordered, found.duplicates) }
        ),
    );
    for (name, spread) in spreads.iter().filter(|_| matches!(rival, Rival::Baseline(_))) {
        spread.iter().for_each(|spread| println!("    ratio of the {name} within a round: {spread}"));
    }
    for (name, value) in &median.more {
        let same = of_peer.and_then(|figures| figures.more.iter().find(|(other, _)| other == name));
        println!("    {name}: {value:.1}{}", same.map(|(_, value)| format!("; peer {value:.1}")).unwrap_or_default());
    }
    if let Some(error) = failed {
        println!("    a round failed: {error}");
        return Ok(false);
    }
    if let (Some(ratio), None) = (ratio, faulty) {
        chart.add(label, ratio);
    }
    Ok(met && faulty.is_none())
}

fn target(arguments: &Arguments, address: std::net::SocketAddr, pid: u32, disk: Option<PathBuf>) -> Target {
    let level = if arguments.protocol == 5 { Level::V5 } else { Level::V4 };
    // A node that checks no passwords ignores them.
    let login = arguments.rules.then_some(LOGIN);
    Target { login, measure: Duration::from_secs_f64(arguments.seconds), disk, ..Target::new(address, pid, level) }
}

/// Prints the rates at which Hermod and NATS store messages. Returns whether Hermod has lost none, and is fast enough.
fn compare_with_nats(program: &Path, rounds: usize) -> io::Result<bool> {
    println!("Messages with QoS 1 per second, stored for 10 offline sessions; median of {rounds} rounds of 20,000");
    println!("nodes   hermod  NATS without fsync  NATS with fsync  ratio to that");
    let nats = |syncs| DurableBroker::Nats { program, syncs };
    let mut fine = true;
    for nodes in [1, 3] {
        let mut runs: [Vec<Figures>; 3] = Default::default();
        for _ in 0..rounds {
            for (broker, runs) in [DurableBroker::Hermod, nats(false), nats(true)].into_iter().zip(&mut runs) {
                runs.push(broker.store(nodes)?);
            }
        }
        let is_faulty = runs[0].iter().any(Figures::is_faulty);
        let [hermod, unsynced, synced] = runs.map(|mut runs| {
            runs.sort_by(|a, b| a.rate().total_cmp(&b.rate()));
            runs[rounds / 2].rate()
        });
        let faults = if is_faulty { "  Hermod lost, reordered or repeated messages" } else { "" };
        println!("{nodes:>5} {hermod:>8.0} {unsynced:>19.0} {synced:>16.0} {:>14.1}{faults}", hermod / synced);
        fine &= !is_faulty && hermod >= SYNCED_BAR * synced;
    }
    Ok(fine)
}

fn median(runs: &mut [Figures]) -> Option<&Figures> {
    runs.sort_by(|a, b| a.cpu_per_million.total_cmp(&b.cpu_per_million));
    runs.get(runs.len() / 2)
}

/// Measures a node without clients: time to start, memory and CPU use.
fn empty_node() -> io::Result<()> {
    let start = Instant::now();
    let node = Node::start(NodeSetup::default())?;
    let ready = start.elapsed();
    thread::sleep(Duration::from_secs(2));
    let (before, span) = (Usage::of(node.pid())?, Duration::from_secs(10));
    thread::sleep(span);
    let after = Usage::of(node.pid())?;
    println!(
        "Node without clients: ready in {:.2} s (at most 1), RSS {:.1} MB (at most 40), CPU {:.2} % of a core (at most 1)",
        ready.as_secs_f64(),
        after.rss as f64 / 1e6,
        (after.cpu - before.cpu) / span.as_secs_f64() * 100.0
    );
    Ok(())
}
