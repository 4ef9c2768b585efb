//! `hermod recover`: makes stores work again that have lost the majority of their Raft voters.

use super::ask::confirmed;
use super::node::{Node, NodeArgs, read, show};
use super::{CliError, manage, output};
use clap::Args;
use management::model::{
    AcknowledgedLoss, RangeMember, RangeSurvey, Recovered, Recoveries, Surveys, later_changes_lost,
};
use management::words::count;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fmt::Write as _;

/// Recover stores that have lost quorum
///
/// The most up-to-date surviving replica of each affected store becomes its only voter. Acknowledged messages that were
/// stored only on the missing nodes are lost. So are such changes to users, tokens, bans and settings: a removed user
/// may come back. Run the command once, against any surviving node.
///
/// If a missing node was shut down gracefully and its disk is intact, restart it instead, because it still has its
/// data. Recovering without it requires confirmation even with --yes; only --force skips that prompt.
///
/// If the session store has eight ranges, one of them may have lost every replica, and can only restart empty. The
/// command recovers the other ranges first, then asks for confirmation unless you pass --force.
///
/// Recover only while the missing nodes are stopped. Afterward, start them only while the surviving nodes are running,
/// or with empty data directories. Otherwise they could resume serving their old data.
///
/// The exit code is 0 if nothing is left to recover, 2 if a store still has no quorum, and 1 if the node is unreachable
/// or you did not confirm.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod recover --dry-run           shows all replicas, and how many writes may be lost
  hermod backup create survivor.backup --without-quorum
  hermod recover --store inbox --yes
  hermod recover --report            shows earlier recoveries")]
pub struct RecoverArgs {
    /// Recover only this store: `dist` (subscriptions, users), `inbox` (sessions) or `retain` (retained messages)
    #[arg(long, value_parser = ["dist", "inbox", "retain"])]
    store: Option<String>,
    /// Show each store's replicas, including missing ones, without changing anything
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Skip the confirmation prompt, unless a missing node was shut down gracefully and so still has its data
    #[arg(long)]
    yes: bool,
    /// Skip all confirmation prompts, even if a missing node was shut down gracefully or a range has no replicas left
    #[arg(long, conflicts_with = "dry_run")]
    force: bool,
    /// Show past recoveries on this node and how many writes each may have lost
    #[arg(long, conflicts_with_all = ["yes", "force", "dry_run", "store"])]
    report: bool,
    /// End the alarm that a recovery or promotion may have undone changes to users, tokens, bans and settings
    #[arg(long, conflicts_with_all = ["yes", "force", "dry_run", "store", "report", "json"])]
    acknowledge: bool,
    /// Print JSON. Nothing is changed without --yes or --force
    #[arg(long)]
    json: bool,
    #[command(flatten, next_help_heading = "Node")]
    node: NodeArgs,
}

/// Runs `hermod recover`. Returns whether nothing is left to recover.
///
/// # Errors
/// Fails if the node can't be reached or refuses the request, or if a confirmation is missing.
pub fn run_recover(args: &RecoverArgs) -> Result<bool, CliError> {
    let node = args.node.node()?;
    if args.acknowledge {
        let AcknowledgedLoss { acknowledged } = read(node.post("/recovery/acknowledge", &Value::Null)?)?;
        let text = if acknowledged { "the possible loss is acknowledged" } else { "nothing to acknowledge" };
        return output::line(text).map(|()| true);
    }
    if args.report {
        return show(node.get("/recovery/reports")?, args.json, |it| render_reports(&it)).map(|()| true);
    }
    let path = args.store.as_ref().map_or("/recovery".to_owned(), |store| format!("/recovery?store={store}"));
    let answer = node.get(&path)?;
    let surveys: Surveys = read(answer.clone())?;
    let lost: Vec<&RangeSurvey> = surveys.ranges.iter().filter(|range| range.refusal.is_none()).collect();
    let stuck = surveys.ranges.iter().filter(|range| range.refusal.is_some() && !range.works).count();
    let agreed = args.yes || args.force;
    if !args.json {
        output::print(render_surveys(&surveys))?;
    } else if !agreed {
        output::line(format_args!("{answer:#}"))?;
    }
    if !args.json && lost.is_empty() && stuck == 0 {
        output::line("nothing to recover")?;
    }
    if !lost.is_empty() && (agreed || !args.json) {
        manage::name_last_regular_backup(&node);
        output::note(backup_advice(&surveys));
    }
    if lost.is_empty() || args.dry_run || (args.json && !agreed) {
        return Ok(lost.is_empty() && stuck == 0);
    }
    // The ranges with a replica don't wait for the answer about those that would lose all their data.
    let (empty, surviving): (Vec<_>, Vec<_>) = lost.into_iter().partition(|range| range.has_no_replica);
    let (mut done, mut is_whole) = (Recoveries::default(), Ok(stuck == 0));
    for ranges in [surviving, empty].into_iter().filter(|ranges| !ranges.is_empty()) {
        let Some(force) = args.confirm(&ranges).unwrap_or_else(|error| {
            is_whole = Err(error);
            None
        }) else {
            is_whole = is_whole.map(|_| false);
            break;
        };
        let recoveries = recover(&node, &ranges, force)?;
        is_whole = is_whole.map(|is_whole| is_whole && recoveries.len() == ranges.len());
        if !args.json {
            output::print(recoveries.iter().map(render_report).collect::<String>())?;
        }
        done.recoveries.extend(recoveries);
    }
    match (args.json, done.recoveries.is_empty()) {
        (_, true) if is_whole.is_err() => {}
        (true, _) => output::line(format_args!("{:#}", json!(done)))?,
        (false, true) => output::line("nothing was changed")?,
        (false, false) => output::print(START_FIRST)?,
    }
    is_whole
}

/// Returns how to save the data of the node that has sent these surveys.
fn backup_advice(surveys: &Surveys) -> &'static str {
    if surveys.backs_up_without_quorum {
        "Before you recover, save the surviving data with `hermod backup create FILE --without-quorum`."
    } else {
        "This node can't back up the surviving data before you recover, because that requires release 0.4.0."
    }
}

impl RecoverArgs {
    /// Asks whether to recover these ranges, unless an option answers that. Returns `None` if not, and otherwise
    /// whether the operator has accepted to give up data that may still exist.
    fn confirm(&self, lost: &[&RangeSurvey]) -> Result<Option<bool>, CliError> {
        let warning = question_about_empty(lost).or_else(|| question_about_stopped(lost));
        let goes_on = match &warning {
            _ if self.force => true,
            Some(question) => confirmed(question, "--force")?,
            None => {
                let ranges = count(lost.len() as u64, "range");
                let question = format!("Are the lost nodes off, and should {ranges} continue without them?");
                self.yes || confirmed(&question, "--yes")?
            }
        };
        Ok(goes_on.then_some(warning.is_some()))
    }
}

/// Recovers ranges, and returns the reports of those that were recovered.
fn recover(node: &Node, lost: &[&RangeSurvey], force: bool) -> Result<Vec<Recovered>, CliError> {
    let mut reports = Vec::new();
    for RangeSurvey { store, range, config, .. } in lost {
        let path = format!("/recovery/run?store={store}&range={range}&config={config}&force={force}");
        match node.post(&path, &Value::Null) {
            Ok(report) => reports.push(read(report)?),
            Err(error) => output::warn(format_args!("{store} range {range} was not recovered: {error}")),
        }
    }
    Ok(reports)
}

fn line(out: &mut String, text: std::fmt::Arguments<'_>) {
    // Writing to a string does not fail.
    let _ = writeln!(out, "{text}");
}

/// Returns the id, the name and the address of a node as columns of a list.
fn columns(member: &RangeMember) -> String {
    let known = [Some(&member.node), member.name.as_ref(), member.address.as_ref()];
    known.into_iter().flatten().cloned().collect::<Vec<_>>().join("  ")
}

/// Returns the name and the address of a node as part of a sentence.
fn name(member: &RangeMember) -> String {
    let name = member.name.as_ref().unwrap_or(&member.node);
    member.address.as_ref().map_or_else(|| name.clone(), |address| format!("{name} ({address})"))
}

/// Returns the voters of a Raft group (range) that are missing because their nodes were shut down normally. Also
/// returns whether the range would have a majority if these nodes were started.
fn stopped(range: &RangeSurvey) -> (Vec<&RangeMember>, bool) {
    let voters = || range.members.iter().filter(|member| member.votes);
    let stopped: Vec<&RangeMember> = voters().filter(|member| member.stopped).collect();
    let there = voters().filter(|member| member.last_index.is_some()).count();
    let enough = (there + stopped.len()) * 2 > voters().count();
    (stopped, enough)
}

/// Returns the question to ask before a recovery gives up nodes that were shut down normally and still have their data.
/// Returns `None` if there is no such node.
fn question_about_stopped(ranges: &[&RangeSurvey]) -> Option<String> {
    let found: Vec<_> = ranges.iter().map(|range| stopped(range)).filter(|(nodes, _)| !nodes.is_empty()).collect();
    let names: BTreeSet<String> = found.iter().flat_map(|(nodes, _)| nodes).map(|member| name(member)).collect();
    let (nodes, them) = match names.len() {
        0 => return None,
        1 => ("This node was", "the node"),
        _ => ("These nodes were", "the nodes"),
    };
    let names = names.into_iter().collect::<Vec<_>>().join(", ");
    let then = if found.iter().all(|(_, enough)| *enough) { "nothing is lost" } else { "less may be lost" };
    Some(format!(
        "{nodes} shut down normally and can be started again: {names}. Start {them}, and {then}. Recover without \
         {them} nevertheless?"
    ))
}

/// Returns the question to ask before ranges continue without any data. Returns `None` if there is no such range.
fn question_about_empty(ranges: &[&RangeSurvey]) -> Option<String> {
    let empty = ranges.iter().filter(|range| range.has_no_replica);
    let data = match empty.clone().any(|range| range.store == "dist") {
        true => "users, tokens, bans, settings and other data",
        false => "sessions and queued messages",
    };
    let names: Vec<_> = empty.map(|range| format!("{} range {}", range.store, range.range)).collect();
    let stopped = question_about_stopped(ranges);
    let question =
        stopped.as_deref().unwrap_or("Are the lost nodes off, and should the cluster continue without them?");
    let names = Some(names.join(", ")).filter(|names| !names.is_empty())?;
    Some(format!("All {data} in {names} will be lost, because no replica with this data is left. {question}"))
}

/// Returns how many acknowledged writes a recovery loses: at most `at_most` if the missing nodes may have gone on
/// without this one, and `probably` if they have not.
fn lost(at_most: Option<u64>, probably: Option<u64>) -> String {
    match (at_most, probably) {
        (Some(0), _) => "nothing that was acknowledged is lost".to_owned(),
        (_, Some(count)) => format!(
            "up to {count} acknowledged writes may be lost, or more if the missing nodes went on after the survivor had \
             lost contact with them"
        ),
        (Some(count), None) => format!("up to {count} acknowledged writes may be lost"),
        (None, None) => "an unknown number of acknowledged writes may be lost".to_owned(),
    }
}

fn render_surveys(surveys: &Surveys) -> String {
    let mut out = String::new();
    let mut has_estimate = false;
    for range in &surveys.ranges {
        line(&mut out, format_args!("{} range {}", range.store, range.range));
        for member in &range.members {
            let role = if member.votes { "voter  " } else { "learner" };
            let position = match (member.last_term, member.last_index, member.committed) {
                (Some(term), Some(index), Some(committed)) => {
                    format!("term {term}, last entry {index}, committed {committed}")
                }
                _ => member.state.clone(),
            };
            let survivor = if Some(&member.replica) == range.survivor.as_ref() { "  (most advanced)" } else { "" };
            line(&mut out, format_args!("  {role}  {}  {position}{survivor}", columns(member)));
        }
        if let Some(why) = &range.refusal {
            line(&mut out, format_args!("  {why}"));
            continue;
        }
        if range.has_no_replica {
            line(
                &mut out,
                format_args!(
                    "  no running node has a usable replica; the range can continue only without its data. If `hermod archive list` shows an older copy, import it afterward"
                ),
            );
            continue;
        }
        has_estimate |= range.lost_at_most.is_some_and(|count| count > 0);
        let away = match stopped(range) {
            (nodes, true) if !nodes.is_empty() => {
                "its majority returns, and nothing is lost, when the stopped nodes are started; without these nodes,"
            }
            _ => "its majority is lost;",
        };
        line(
            &mut out,
            format_args!(
                "  {away} the range can continue with the most advanced replica: {}",
                lost(range.lost_at_most, range.lost_probably)
            ),
        );
        if let Some(warning) = lost_changes(&range.store, range.lost_at_most, range.last_change_millis) {
            line(&mut out, format_args!("  {warning}"));
        }
        if let Some(risk) = &range.risk {
            line(&mut out, format_args!("  {risk}"));
        }
    }
    if has_estimate {
        line(&mut out, format_args!("{WRITES}"));
    }
    out
}

/// Returns the warning that a recovery may undo changes of access. The lost nodes may have had the very first ones.
fn lost_changes(store: &str, lost_at_most: Option<u64>, last_change_millis: Option<u64>) -> Option<String> {
    let first = "if users, tokens, bans or settings were changed on the missing nodes, those changes may be lost";
    last_change_millis
        .map(later_changes_lost)
        .or_else(|| (store == "dist" && lost_at_most != Some(0)).then(|| first.to_owned()))
}

fn render_reports(Recoveries { recoveries }: &Recoveries) -> String {
    if recoveries.is_empty() {
        return "this node has not recovered any range; other nodes may have reports of their own\n".to_owned();
    }
    recoveries.iter().map(render_report).collect::<String>() + START_FIRST
}

fn render_report(report: &Recovered) -> String {
    let mut out = String::new();
    let Recovered { store, before, range, survivor, last_index, committed, .. } = report;
    let lost = lost(report.lost_at_most, report.lost_probably);
    line(&mut out, format_args!("{store} range {before} goes on as {range}"));
    if *last_index == 0 {
        line(&mut out, format_args!("  no replica was left, so the range begins without data"));
    } else {
        line(&mut out, format_args!("  survivor {survivor}: last entry {last_index}, committed {committed}; {lost}"));
    }
    if let Some(warning) = lost_changes(store, report.lost_at_most, report.last_change_millis) {
        line(&mut out, format_args!("  {warning}"));
    }
    for member in &report.others {
        line(&mut out, format_args!("  without   {}: {}", columns(member), member.state));
    }
    if let Some(sessions) = report.sessions.as_ref().filter(|sessions| !sessions.is_empty()) {
        // Clients of several tenants can have the same id.
        let mut names: Vec<&str> = sessions.iter().map(String::as_str).collect::<BTreeSet<_>>().into_iter().collect();
        let has_more = names.len() > SESSIONS_SHOWN || report.more_sessions == Some(true);
        names.truncate(SESSIONS_SHOWN);
        let more = if has_more { " and more; see `hermod recover --report --json`" } else { "" };
        line(&mut out, format_args!("  sessions that may miss messages: {}{more}", names.join(", ")));
    }
    if report.sessions_need_token {
        line(&mut out, format_args!("  sessions may miss messages; the node names them only to requests with a token"));
    }
    out
}

/// Maximum number of client ids in the text about a recovery.
const SESSIONS_SHOWN: usize = 10;

const WRITES: &str = "These numbers are estimates, and often nothing is missing. A write is a message, but also an \
                      acknowledgement, a subscription or a login. Streams are in the ranges of the store inbox.";

/// Warning after a recovery. Raft can't tell the return of lost nodes from a normal start, so the operator has to know.
const START_FIRST: &str = "Start the lost nodes only while the surviving nodes run, or with empty data directories. \
                           Otherwise they could go on with their old data, and what they acknowledge would be lost \
                           when the surviving nodes return.\n";

#[cfg(test)]
mod tests {
    use super::*;

    fn range(stopped: &[&str], dead: &[&str]) -> RangeSurvey {
        let mut members = vec![json!({ "node": "01", "votes": true, "replica": "1.1", "lastIndex": 7 })];
        let away = |node: &&str| json!({ "node": node, "address": format!("10.0.0.{node}:5"), "votes": true });
        members.extend(dead.iter().map(away));
        members.extend(stopped.iter().map(away).map(|mut member| {
            member["stopped"] = json!(true);
            member
        }));
        read(json!({ "store": "inbox", "range": "0@1.1", "survivor": "1.1", "members": members })).unwrap()
    }

    #[test]
    fn nodes_that_were_only_stopped_are_named_before_a_range_goes_on_without_them() {
        let (both, one, few) = (range(&["2", "3"], &[]), range(&["2"], &["3"]), range(&["2"], &["3", "4", "5"]));
        let question = question_about_stopped(&[&one, &both]).unwrap();
        for wanted in ["2 (10.0.0.2:5), 3 (10.0.0.3:5)", "Start the nodes, and nothing is lost"] {
            assert!(question.contains(wanted), "{wanted} is missing in {question}");
        }
        assert!(question_about_stopped(&[&one]).unwrap().contains("Start the node, and nothing is lost"));
        assert!(question_about_stopped(&[&few]).unwrap().contains("Start the node, and less may be lost"));
        assert_eq!(question_about_stopped(&[&range(&[], &["2", "3"])]), None);
    }

    #[test]
    fn a_person_is_asked_before_a_range_goes_on_without_any_data() {
        let (some, none) = (range(&[], &["2", "3"]), RangeSurvey { has_no_replica: true, ..range(&["2"], &["3"]) });
        assert_eq!(question_about_empty(&[&some]), None);
        let question = question_about_empty(&[&some, &none]).unwrap();
        assert!(
            question.contains("in inbox range 0@1.1 will be lost") && question.contains("(10.0.0.2:5)"),
            "{question}"
        );
        assert!(
            render_surveys(&Surveys { ranges: vec![none], ..Surveys::default() }).contains("only without its data")
        );
    }

    #[test]
    fn the_number_that_a_person_reads_does_not_grow_while_he_thinks() {
        assert_eq!(lost(Some(0), Some(0)), "nothing that was acknowledged is lost");
        assert!(lost(Some(46_900), Some(12)).starts_with("up to 12 acknowledged writes may be lost, or more if"));
        assert_eq!(lost(Some(900), None), "up to 900 acknowledged writes may be lost", "a report of an older release");
        assert!(lost(None, None).contains("unknown number"));
    }

    #[test]
    fn after_a_recovery_a_person_learns_how_to_start_the_other_nodes() {
        let report = Recoveries { recoveries: vec![Recovered::default()] };
        assert!(render_reports(&report).contains("Start the lost nodes only while the surviving nodes run"));
        assert!(!render_reports(&Recoveries::default()).contains("Start the lost nodes"));
    }

    #[test]
    fn a_lossy_recovery_warns_of_lost_bans_even_if_the_survivor_has_none() {
        let warns = |store: &str, lost_at_most| {
            render_report(&Recovered { store: store.to_owned(), lost_at_most, ..Recovered::default() }).contains("bans")
        };
        assert_eq!([warns("dist", Some(2)), warns("dist", Some(0)), warns("inbox", Some(2))], [true, false, false]);
    }

    #[test]
    fn a_person_sees_whether_a_majority_is_lost_and_which_node_to_start() {
        let shown = |range| render_surveys(&Surveys { ranges: vec![range], ..Surveys::default() });
        assert!(shown(range(&[], &["2", "3"])).contains("its majority is lost"));
        let mut risky = range(&[], &["2"]);
        risky.risk = Some("node 2 may have continued the range alone. Start that node".to_owned());
        assert!(shown(risky).contains("Start that node"));
        let stopped = shown(range(&["2"], &["3"]));
        assert!(!stopped.contains("is lost;") && stopped.contains("nothing is lost, when"), "{stopped}");
    }

    #[test]
    fn a_backup_without_quorum_is_advised_only_if_the_node_can_make_one() {
        let is_advised = |answer| backup_advice(&read(answer).unwrap()).contains("--without-quorum");
        assert!(is_advised(json!({ "ranges": [], "backsUpWithoutQuorum": true })));
        assert!(!is_advised(json!({ "ranges": [] })), "the response of release 0.3.0");
    }
}
