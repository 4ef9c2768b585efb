//! Sends load to a broker that already runs on this machine, and prints the CPU time and memory that the broker used.

use clap::Parser;
use hermod_tests::load::{
    Accounts, BackupFigures, Figures, Flood, FloodFigures, LoginFigures, SCENARIOS, Stage, Target, back_up,
    idle_tenants, logins, retained_updates, scenario, sleepers, streams_in_cluster, streams_on_one_node, users,
};
use hermod_tests::raise_file_limit;
use hermod_tests::wire::Level;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// Sends load to a broker on this machine and prints its CPU seconds per million messages, its memory, and lost,
/// reordered or duplicate messages.
#[derive(Parser)]
struct Arguments {
    /// MQTT address of the broker.
    #[arg(long, default_value = "127.0.0.1:1883")]
    address: SocketAddr,
    /// Process id of the broker. The scenarios `logins`, `users`, `sleepers`, `updates`, `backup` and those about
    /// tenants and streams don't need it, because they start nodes of their own.
    #[arg(long)]
    pid: Option<u32>,
    /// Number of devices that log in at the same time (`logins`), that are offline (`sleepers`), or that have a
    /// retained topic (`updates`).
    #[arg(long, default_value_t = 5000)]
    devices: usize,
    /// Number of users that are imported (`users`).
    #[arg(long, default_value_t = 1_000_000)]
    users: usize,
    /// Number of clients that are connected while users are changed (`users`).
    #[arg(long, default_value_t = 15_000)]
    connected: usize,
    /// Number of queued messages of 256 bytes that are backed up and restored (`backup`), or of messages in a stream
    /// (`streams`).
    #[arg(long, default_value_t = 1_000_000)]
    messages: usize,
    /// Number of nodes on which tenants compete (`tenants`). With more than one, `streams` measures clusters.
    #[arg(long, default_value_t = 1)]
    nodes: usize,
    /// Number of threads for connections on each of these nodes (`tenants`).
    #[arg(long, default_value_t = 1)]
    shards: usize,
    /// Measures only this flood (`tenants`).
    #[arg(long)]
    flood: Option<Flood>,
    /// Protocol level of the clients: 4 (MQTT 3.1.1) or 5 (MQTT 5.0).
    #[arg(long, default_value_t = 4)]
    protocol: u8,
    /// Seconds per measurement, after one second of warm-up.
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Directory on the disk that holds the broker's data. The scenario `durable` measures the time of an fsync there.
    #[arg(long)]
    disk: Option<PathBuf>,
    /// Prints one JSON object per scenario.
    #[arg(long)]
    json: bool,
    /// Scenarios to run: `list` shows them, `all` runs those that need `--pid`. Retained messages and sessions stay in
    /// the broker afterwards.
    #[arg(required = true)]
    scenarios: Vec<String>,
}

fn main() -> ExitCode {
    match run(&Arguments::parse()) {
        Ok(false) => ExitCode::SUCCESS,
        Ok(true) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("hermod-load: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Name of the scenario that needs a users file and a node that has just started.
const LOGINS: &str = "logins";

/// Name of the scenario that imports users into a cluster.
const USERS: &str = "users";

/// Name of the scenario with many offline devices.
const SLEEPERS: &str = "sleepers";

/// Name of the scenario that updates retained messages.
const UPDATES: &str = "updates";

/// Name of the scenario that backs up a node.
const BACKUP: &str = "backup";

/// Names of the scenarios in which a tenant floods, and in which 10,000 tenants are idle.
const TENANTS: &str = "tenants";
const IDLE_TENANTS: &str = "idle-tenants";

/// Name of the scenario that writes and reads a stream.
const STREAMS: &str = "streams";

fn run(arguments: &Arguments) -> io::Result<bool> {
    let _ = raise_file_limit();
    if arguments.scenarios == [LOGINS] {
        return all_logins(arguments.devices).map(|()| false);
    }
    if arguments.scenarios == [USERS] {
        return users(arguments.users, arguments.connected, &mut |line| println!("{line}"));
    }
    if arguments.scenarios == [SLEEPERS] {
        return sleepers(arguments.devices, &mut |line| println!("{line}")).map(|()| false);
    }
    if arguments.scenarios == [UPDATES] {
        for topics in [20_000, arguments.devices.max(1)] {
            let Figures { cpu_per_million, rss_peak, .. } = retained_updates(topics, arguments.devices.max(20_000))?;
            println!("an update among {topics} retained topics: {cpu_per_million:.1} us; {} MB", rss_peak / 1_000_000);
        }
        return Ok(false);
    }
    if arguments.scenarios == [BACKUP] {
        return backup(arguments.messages).map(|()| false);
    }
    if arguments.scenarios == [STREAMS] {
        let measure = if arguments.nodes > 1 { streams_in_cluster } else { streams_on_one_node };
        return measure(arguments.messages, &mut |line| println!("{line}")).map(|()| false);
    }
    let measure = Duration::from_secs_f64(arguments.seconds);
    if arguments.scenarios == [TENANTS] {
        return tenants(Stage { nodes: arguments.nodes, shards: arguments.shards, measure }, arguments.flood);
    }
    if arguments.scenarios == [IDLE_TENANTS] {
        let [without, with] = idle_tenants(10_000, measure)?.map(|part| 100.0 * part);
        println!("an idle node uses {without:.2} % of a processor, and {with:.2} % with 10,000 idle tenants");
        return Ok(false);
    }
    let is_list = arguments.scenarios.iter().all(|name| name == "list");
    let pid = arguments.pid.or(is_list.then_some(0));
    let pid = pid.ok_or_else(|| io::Error::other("--pid is missing: the process id of the broker"))?;
    let level = if arguments.protocol == 5 { Level::V5 } else { Level::V4 };
    let target = Target { measure, disk: arguments.disk.clone(), ..Target::new(arguments.address, pid, level) };
    let mut faulty = false;
    for name in &arguments.scenarios {
        if name == "list" {
            SCENARIOS.iter().for_each(|scenario| println!("{:<16} {}", scenario.name, scenario.title));
            println!(
                "{LOGINS:<16} devices with passwords log in after a restart, and once more (run it alone, without --pid)"
            );
            println!("{USERS:<16} import, memory and changes of many users (run it alone, without --pid)");
            println!("{SLEEPERS:<16} time, memory and disk for offline devices (run it alone, without --pid)");
            println!("{UPDATES:<16} updates among few and many retained topics (run it alone, without --pid)");
            println!("{BACKUP:<16} backup and restore of queued messages (run it alone, without --pid)");
            println!("{STREAMS:<16} a stream is written and read, and workers fail (run it alone, without --pid)");
            println!("{TENANTS:<16} a quiet tenant beside floods of another one (run it alone, without --pid)");
            println!("{IDLE_TENANTS:<16} processor time for 10,000 idle tenants (run it alone, without --pid)");
            continue;
        }
        let all = SCENARIOS.iter().filter(|scenario| name == "all" && scenario.is_plain() || scenario.name == name);
        if name != "all" && scenario(name).is_none() {
            return Err(io::Error::other(format!("unknown scenario {name:?}; `list` shows all scenarios")));
        }
        for scenario in all {
            if !scenario.is_plain() {
                return Err(io::Error::other(format!(
                    "{name} needs a node of its own: `hermod-compare --alone {name}`"
                )));
            }
            let figures = scenario.run(&target)?;
            faulty |= figures.is_faulty() || figures.is_late();
            if arguments.json {
                println!("{}", serde_json::to_string(&figures)?);
            } else {
                print(scenario.title, &figures);
            }
        }
    }
    Ok(faulty)
}

/// Returns whether the quiet tenant has lost a message.
fn tenants(stage: Stage, only: Option<Flood>) -> io::Result<bool> {
    let is_chosen = |flood: &Flood| only.is_none_or(|only| only == *flood);
    let (ms, mut has_lost) = (|time: Duration| time.as_secs_f64() * 1e3, false);
    println!("nodes: {}, shards: {}; times in ms", stage.nodes, stage.shards);
    println!("flood          alone/s  own ping or login  rate kept  quiet p99  control  ratio  worst for  lost");
    for flood in Flood::ALL.into_iter().filter(is_chosen) {
        let FloodFigures { rates: [alone, beside], own_wait, quiet: (p99, kind), control, lost } =
            stage.flood(flood)?;
        println!(
            "{:<12} {alone:>9.0} {:>18.0} {:>8.0} % {:>10.1} {:>8.1} {:>6.1}  {kind:<9} {lost:>5}",
            format!("{flood:?}"),
            ms(own_wait),
            100.0 * beside / alone,
            ms(p99),
            ms(control),
            p99.div_duration_f64(control),
        );
        has_lost |= lost > 0;
    }
    for flood in [Flood::Live, Flood::Stored].into_iter().filter(is_chosen) {
        let [one, many] = stage.two_floods(flood)?;
        let (all, part) = (one + many, 100.0 * one / (one + many));
        println!("two floods ({flood:?}) with 1 and 1,000 connections: the first gets {part:.0} % of {all:.0}/s");
    }
    Ok(has_lost)
}

fn backup(messages: usize) -> io::Result<()> {
    let BackupFigures { messages, bytes, backup, restore, latencies: [quiet, busy], rss } = back_up(messages)?;
    let (megabytes, ms) = (bytes as f64 / 1e6, |time: Duration| time.as_secs_f64() * 1e3);
    println!(
        "{messages} queued messages: backup of {megabytes:.0} MB in {:.1} s, restored in {:.1} s",
        backup.as_secs_f64(),
        restore.as_secs_f64()
    );
    println!(
        "p99 latency of other clients, before / during the backup: QoS 0 {:.2} ms / {:.2} ms, stored QoS 1 {:.2} ms / \
         {:.2} ms",
        ms(quiet.message),
        ms(busy.message),
        ms(quiet.stored),
        ms(busy.stored)
    );
    println!("memory of the node {} MB before, {} MB at most during the backup", rss.1 / 1_000_000, rss.0 / 1_000_000);
    Ok(())
}

fn all_logins(devices: usize) -> io::Result<()> {
    println!("{devices} devices log in at the same time; seconds until the last one is connected");
    println!(
        "{:<36} {:>9} {:>5} {:>8} {:>6} {:>7}   p99 latency of other clients, before / during the logins",
        "accounts", "restarted", "CPUs", "RSS peak", "logged", "again"
    );
    for accounts in Accounts::ALL {
        let LoginFigures { first, cpus, rss_peak, is_logged, again, quiet, busy, .. } = logins(accounts, devices)?;
        println!(
            "{:<36} {:>7.1} s {cpus:>5.2} {:>5} MB {:>6} {:>5.2} s   {:.1} ms / {:.1} ms",
            accounts.name(),
            first.as_secs_f64(),
            rss_peak / 1_000_000,
            if is_logged { "yes" } else { "no" },
            again.as_secs_f64(),
            quiet.as_secs_f64() * 1e3,
            busy.as_secs_f64() * 1e3,
        );
    }
    Ok(())
}

fn print(title: &str, figures: &Figures) {
    println!("{title}");
    println!(
        "  {:.2} CPU s per million {} ({} in {:.1} s, {:.0}/s; broker {:.2} CPUs, generator {:.2})",
        figures.cpu_per_million,
        figures.unit,
        figures.messages,
        figures.seconds,
        figures.rate(),
        figures.broker_cpu,
        figures.generator_cpu,
    );
    let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
    println!(
        "  latency p50 {} us, p99 {} us; RSS {:.1} MiB before, {:.1} MiB peak; lost {}, reordered {}, duplicates {}",
        figures.p50_us,
        figures.p99_us,
        mib(figures.rss_before),
        mib(figures.rss_peak),
        figures.found.lost,
        figures.found.reordered,
        figures.found.duplicates,
    );
    figures.more.iter().for_each(|(name, value)| println!("  {name}: {value:.1}"));
}
