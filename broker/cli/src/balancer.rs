//! `hermod balancer`: shows, changes and tests the balancers. A balancer decides which nodes hold and lead the replicas
//! of a store.

use super::node::{NodeArgs, escape, runtime, show};
use super::{CliError, output};
use base_kv_api::balance::{Balancer, Command, Decision as Wanted, Landscape};
use base_kv_balance::testing::{Finding, Report, Trial};
use base_kv_balance::{BalancerSpec, ProgramSpec, SCHEMA};
use base_kv_program::Tried;
use base_types::units::Unit;
use clap::{Args, Subcommand};
use management::model::{BalancerList, Balancers, Decision};
use serde_json::{Map, Value};
use std::fmt::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

/// Show, configure and test the balancers, which place and recover replicas
///
/// Changes apply to all nodes immediately, persist across restarts, and override the configuration files.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod balancer list
  hermod balancer set ReplicaCntBalancer votersPerRange=5
  hermod balancer set ReplicaCntBalancer votersPerRange=      resets the option
  hermod balancer disable RangeLeaderBalancer --store inbox
  hermod balancer test /etc/hermod/my-policy.py")]
pub struct BalancerArgs {
    #[command(subcommand)]
    action: Action,
    #[command(flatten, next_help_heading = "Node")]
    node: NodeArgs,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List each store's balancers with their options and current state
    List {
        /// Print the list as JSON
        #[arg(long)]
        json: bool,
    },
    /// Enable a balancer
    Enable(Named),
    /// Disable a balancer
    Disable(Named),
    /// Set balancer options. OPTION= without a value restores the configured value
    Set {
        #[command(flatten)]
        named: Named,
        /// Option and its value, such as votersPerRange=5
        #[arg(required = true, value_name = "OPTION=VALUE", value_parser = option)]
        options: Vec<(String, Value)>,
    },
    /// List the node's recent balancer decisions with their reasons and results
    Log {
        /// Print the decisions as JSON
        #[arg(long)]
        json: bool,
    },
    /// Print the JSON schema of the balancer plugin protocol
    Schema,
    /// Test a balancer plugin on simulated clusters
    ///
    /// Simulated nodes fail, come back, lose their disks, leave and join. The plugin must then reach a stable state
    /// with enough replicas, without undoing other balancers' decisions. The nodes have the addresses 10.0.0.1,
    /// 10.1.0.2, 10.2.0.3, 10.0.0.4 and so on, and the label zone=a, b or c.
    ///
    /// The exit code is 0 if the plugin passes, 2 if it fails, and 1 if the test could not run.
    Test {
        /// Number of simulated clusters
        #[arg(long, default_value_t = 20)]
        seeds: u64,
        /// Seed of the first simulated cluster. To reproduce a failure, use the seed from its report
        #[arg(long, default_value_t = 0)]
        first: u64,
        /// Timeout for each plugin response, in milliseconds
        #[arg(long, default_value_t = 1000, value_parser = |text: &str| Unit::Millis.parse(text))]
        timeout: u64,
        /// Comma-separated balancers to run alongside the plugin. `none` runs only those that can't be disabled.
        /// Default: the default balancers
        #[arg(long, value_name = "NAMES", value_delimiter = ',')]
        beside: Option<Vec<String>>,
        /// Plugin executable to test, with its arguments
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        program: Vec<String>,
    },
}

/// Time between two lines about the progress of `hermod balancer test`.
const PROGRESS_EVERY: Duration = Duration::from_secs(5);

#[derive(Args, Debug)]
struct Named {
    /// Balancer name from `hermod balancer list`
    balancer: String,
    /// Apply the change to one store: dist, inbox or retain. Default: all stores
    #[arg(long)]
    store: Option<String>,
}

fn option(text: &str) -> Result<(String, Value), String> {
    let (name, value) = text.split_once('=').ok_or("must be OPTION=VALUE, such as votersPerRange=5")?;
    let value = match value {
        "" => Value::Null,
        value => serde_json::from_str(value).unwrap_or_else(|_| value.into()),
    };
    Ok((name.to_owned(), value))
}

/// Runs `hermod balancer`. Returns `false` if `hermod balancer test` has found a fault of the balancer program.
///
/// # Errors
/// Fails if the node can't be reached or refuses the request.
pub fn run_balancer(args: &BalancerArgs) -> Result<bool, CliError> {
    let get = |path: &str| args.node.node()?.get(path);
    match &args.action {
        Action::Schema => output::print(SCHEMA)?,
        Action::Test { seeds, first, timeout, beside, program } => {
            return test(*first..first.saturating_add(*seeds), *timeout, beside.as_deref(), program);
        }
        Action::List { json } => show(get("/store/balancers")?, *json, |listed| render(&listed))?,
        Action::Log { json } => show(get("/store/balancer/log")?, *json, |log| render_log(&log))?,
        Action::Enable(named) => change(args, named, "enable", &Value::Null)?,
        Action::Disable(named) => change(args, named, "disable", &Value::Null)?,
        Action::Set { named, options } => {
            let options: Map<String, Value> = options.iter().cloned().collect();
            let voters = options.get("votersPerRange").and_then(Value::as_u64);
            change(args, named, "rules", &Value::Object(options))?;
            if let Some(even) = voters.filter(|voters| *voters > 0 && voters.is_multiple_of(2)) {
                let odd = even - 1;
                output::warn(format_args!("{even} voters tolerate no more failures than {odd}, so ranges get {odd}"));
            }
        }
    }
    Ok(true)
}

/// Changes a balancer in one store, or in all stores that have it.
fn change(args: &BalancerArgs, named: &Named, what: &str, body: &Value) -> Result<(), CliError> {
    let Named { balancer, store } = named;
    let node = args.node.node()?;
    let stores = store.as_deref().map_or(vec!["dist", "inbox", "retain"], |store| vec![store]);
    let (mut changed, mut missing) = (Vec::new(), None);
    for store in stores {
        let (store_name, name) = (escape(store), escape(balancer));
        let path = format!("/store/balancer/{what}?store_name={store_name}&balancer_factory_class={name}");
        match node.put(&path, body) {
            Ok(_) => changed.push(store),
            // A balancer program can belong to a single store.
            Err(error @ CliError::Answered { status: 404, .. }) => missing = Some(error),
            Err(error) => return Err(error),
        }
    }
    match missing {
        Some(error) if changed.is_empty() => Err(error),
        _ => {
            let plural = if changed.len() == 1 { "" } else { "s" };
            let stores = changed.join(", ");
            output::line(format_args!("changed {balancer} on all live nodes, for the store{plural} {stores}"))
        }
    }
}

/// Returns the balancers of each store, one in each line.
fn render(listed: &BalancerList) -> String {
    if listed.stores.iter().all(|store| store.balancers.is_empty()) {
        return "this node runs without a cluster, so it has no balancers\n".to_owned();
    }
    let mut out = String::new();
    for store in &listed.stores {
        let _ = writeln!(out, "{}", store.name);
        for balancer in &store.balancers {
            let state = match (balancer.always_on, balancer.enabled) {
                (true, _) => "always on",
                (_, true) => "on",
                _ => "off",
            };
            let mut line = format!("  {state:<9}  {}", balancer.name);
            for (option, value) in &balancer.options {
                let _ = write!(line, " {option}={value}");
            }
            if balancer.changed_at_millis.is_some() {
                line.push_str(" (changed)");
            }
            match (&balancer.trouble, &balancer.says) {
                (Some(trouble), _) => line.push_str(&format!("  ! {trouble}")),
                (None, Some(says)) => line.push_str(&format!("  {says}")),
                (None, None) => {}
            }
            let _ = writeln!(out, "{line}");
        }
    }
    out
}

fn render_log(log: &Balancers) -> String {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    if log.decisions.is_empty() {
        return "the balancers of this node have made no decision since it started\n".to_owned();
    }
    let line = |decision: &Decision| {
        let ago = now.saturating_sub(Duration::from_millis(decision.at_millis)).as_secs();
        format!("{ago:>7} s ago  {:<6}  {}\n", decision.store, decision.text)
    };
    log.decisions.iter().map(line).collect()
}

fn test(
    seeds: std::ops::Range<u64>,
    timeout: u64,
    beside: Option<&[String]>,
    program: &[String],
) -> Result<bool, CliError> {
    let list = beside.map(|names| names.iter().filter(|name| *name != "none").map(BalancerSpec::named).collect());
    let name = Path::new(&program[0]).file_name().map_or_else(String::new, |name| name.to_string_lossy().into_owned());
    let timeout = Duration::from_millis(timeout);
    let spec = ProgramSpec { name, command: program.to_vec(), timeout, memory_mib: 512 };
    let runtime = Arc::new(runtime()?);
    let (commands, first, all) = (Arc::new(AtomicUsize::new(0)), seeds.start, seeds.end - seeds.start);
    let (mut report, mut told) = (Report::default(), Instant::now());
    for seed in seeds {
        if told.elapsed() >= PROGRESS_EVERY {
            output::note(format_args!("tested {} of {all} clusters", seed - first));
            told = Instant::now();
        }
        let (spec, runtime, commands) = (spec.clone(), Arc::clone(&runtime), Arc::clone(&commands));
        let trial = Trial { seeds: seed..seed + 1, list: list.clone(), ..Trial::default() };
        let tried = move || Counted { program: Tried::start(&spec, &runtime), commands: Arc::clone(&commands) };
        let Report { landscapes, commands, findings } = trial.run(move |_| vec![Box::new(tried())]);
        report.landscapes += landscapes;
        report.commands += commands;
        report.findings.extend(findings);
    }
    output::line(summary(&report))?;
    if report.is_good() && commands.load(Ordering::Relaxed) == 0 {
        output::warn(format_args!(
            "the program gave no command, so this test shows little: does it know the addresses and labels of the \
             simulated nodes? `hermod balancer test --help` lists them"
        ));
    }
    Ok(report.is_good())
}

/// Returns the report as text. A program that can't run has the same fault in each cluster, which is shown once.
fn summary(report: &Report) -> String {
    let mut different: Vec<(&Finding, u64)> = Vec::new();
    for finding in &report.findings {
        match different.iter_mut().find(|(first, _)| first.fault == finding.fault && first.what == finding.what) {
            Some((_, same)) => *same += 1,
            None => different.push((finding, 0)),
        }
    }
    let faults = report.findings.len();
    let mut text =
        format!("{} questions to balancers, {} commands, {faults} faults", report.landscapes, report.commands);
    for (Finding { seed, fault, what }, same) in different {
        let more = if same > 0 { format!(" and {same} more") } else { String::new() };
        text.push_str(&format!("\nseed {seed}{more}: {fault:?}: {what}"));
    }
    text
}

/// A tested balancer program. Counts its commands, including those that were refused.
struct Counted {
    program: Tried,
    commands: Arc<AtomicUsize>,
}

impl Balancer for Counted {
    fn name(&self) -> &str {
        self.program.name()
    }

    fn balance(&mut self, now: Duration, landscape: &Landscape) -> Wanted {
        self.program.balance(now, landscape)
    }

    fn settled(&mut self, now: Duration, command: &Command, outcome: Result<(), &str>) {
        self.commands.fetch_add(1, Ordering::Relaxed);
        self.program.settled(now, command, outcome);
    }

    fn postponed(&mut self, command: &Command) -> bool {
        self.program.postponed(command)
    }

    fn why(&self) -> &str {
        self.program.why()
    }

    fn fault(&self) -> Option<&str> {
        self.program.fault()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::read;
    use base_kv_balance::testing::Fault;
    use serde_json::json;

    #[test]
    fn a_fault_in_all_clusters_is_shown_once() {
        let finding = |seed, what: &str| Finding { seed, fault: Fault::Fails, what: what.to_owned() };
        let findings = vec![finding(3, "no python"), finding(4, "no disk"), finding(5, "no python")];
        let text = summary(&Report { landscapes: 7, commands: 1, findings });
        let wanted = "7 questions to balancers, 1 commands, 3 faults\nseed 3 and 1 more: Fails: no python\n\
                      seed 4: Fails: no disk";
        assert_eq!(text, wanted);
    }

    #[test]
    fn options_are_numbers_words_or_nothing() {
        for (text, value) in [("a=5", json!(5)), ("a=safe", json!("safe")), ("a=", Value::Null), ("a=-1", json!(-1))] {
            assert_eq!(option(text), Ok(("a".to_owned(), value)));
        }
        assert!(option("a").is_err());
    }

    #[test]
    fn a_person_sees_what_is_on_and_what_fails() {
        let balancers = json!([
            {"name": "RangeBootstrapBalancer", "alwaysOn": true, "enabled": true, "options": {}},
            {"name": "ReplicaCntBalancer", "enabled": true, "options": {"votersPerRange": 5}, "changedAtMillis": 7},
            {"name": "mine.py", "enabled": true, "options": {}, "says": "nothing", "trouble": "it hangs"},
            {"name": "RecoveryBalancer", "enabled": false, "options": {}},
        ]);
        let shown = render(&read(json!({ "stores": [{ "name": "inbox", "balancers": balancers }] })).unwrap());
        let wanted = "inbox\n  always on  RangeBootstrapBalancer\n  on         ReplicaCntBalancer votersPerRange=5 (changed)\n  \
                      on         mine.py  ! it hangs\n  off        RecoveryBalancer\n";
        assert_eq!(shown, wanted);
    }
}
