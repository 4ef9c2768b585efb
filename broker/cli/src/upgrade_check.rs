//! `hermod upgrade-check`: says whether a node of a running cluster may now be upgraded to the version of this program,
//! and names the next step. `plan.rs` decides, and `changes.rs` finds the texts of the changelog that matter.

mod changes;
mod plan;

pub(crate) use changes::Release;

use super::manage::name_last_backup;
use super::node::{Node, NodeArgs, read};
use super::{CliError, output};
use clap::Args;
use management::model::{ClusterStatus, Member, NodeStatus};
use plan::{Advice, Plan};
use std::fmt::Write as _;

/// Check whether the cluster can be upgraded to this binary's version, and show the next step
///
/// During a rolling upgrade, run this command with the new binary before upgrading each node. The exit code is 0 if a
/// node can be upgraded now, 2 if you need to do something first, and 1 on error.
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod upgrade-check
  hermod upgrade-check --changes
  ./hermod-new/bin/hermod upgrade-check --api 10.0.0.2:8091")]
pub struct UpgradeCheckArgs {
    /// Print all changelog entries for this upgrade
    #[arg(long)]
    changes: bool,
    /// Print the result as JSON
    #[arg(long, conflicts_with = "changes")]
    json: bool,
    #[command(flatten, next_help_heading = "Node")]
    node: NodeArgs,
}

impl UpgradeCheckArgs {
    /// Runs `hermod upgrade-check`. Returns whether a node may be upgraded now.
    ///
    /// # Errors
    /// Fails if the node can't be reached or refuses the request.
    pub fn run(&self) -> Result<bool, CliError> {
        let node = self.node.node_to_read()?;
        let plan = Plan::new(&status(&node)?, hermod_version::VERSION);
        if self.json {
            output::line(format_args!("{:#}", serde_json::to_value(&plan)?))?;
        } else if self.changes {
            output::print(plan.changes().map(|change| format!("{}\n\n", change.text)).collect::<String>())?;
        } else {
            output::print(render(&plan))?;
            if plan.next.is_some() {
                name_last_backup(&node);
            }
        }
        Ok(plan.may_upgrade)
    }
}

/// Asks a node for the state of its cluster. A node of release 0.1.0 that runs without a cluster only has metrics.
fn status(node: &Node) -> Result<ClusterStatus, CliError> {
    match node.get("/cluster") {
        Err(CliError::Answered { api, status: 404, .. }) => {
            let metrics = node.get_text("/metrics")?;
            let version = metrics.split_once("hermod_build_info{version=\"").and_then(|(_, rest)| rest.split_once('"'));
            let version = version.map_or_else(String::new, |(version, _)| version.to_owned());
            let member = Member { name: api.clone(), address: api, state: "alive".to_owned(), ..Member::default() };
            let node = NodeStatus { member, version, me: true, ..NodeStatus::default() };
            Ok(ClusterStatus { nodes: vec![node], ..ClusterStatus::default() })
        }
        answer => read(answer?),
    }
}

fn render(plan: &Plan) -> String {
    let mut out = format!("This program is Hermod {}.\n", plan.program);
    for (version, nodes) in &plan.versions {
        add(&mut out, format_args!("{version:<18}  {}", nodes.join(", ")));
    }
    let changes: Vec<_> = plan.changes().collect();
    // Somebody who has upgraded the first node has read them.
    if !changes.is_empty() && !plan.versions.contains_key(&plan.program) {
        add(&mut out, format_args!("\nRead about these changes first, with `hermod upgrade-check --changes`:"));
        changes.iter().for_each(|change| add(&mut out, format_args!("  - {}", change.title)));
    }
    add(&mut out, format_args!(""));
    let answer = match (plan.may_upgrade, &plan.next) {
        (false, _) => "no: something has to be done before the next node is upgraded",
        (true, Some(_)) => "yes: the next node may be upgraded",
        (true, None) => {
            "yes: all nodes have the version of this program and are healthy. To check an upgrade, run this command with \
             the new program"
        }
    };
    add(&mut out, format_args!("{answer}"));
    plan.reasons.iter().for_each(|reason| advise(&mut out, "! ", reason));
    plan.notes.iter().for_each(|note| add(&mut out, format_args!("note: {note}")));
    if let Some(next) = plan.next.as_ref().filter(|_| plan.may_upgrade) {
        advise(&mut out, "next: ", next);
    }
    out
}

/// Adds a sentence, and what to do in numbered lines.
fn advise(out: &mut String, mark: &str, Advice { what, to_do }: &Advice) {
    add(out, format_args!("{mark}{what}"));
    for (at, step) in to_do.iter().enumerate() {
        let number = if to_do.len() > 1 { format!("{}. ", at + 1) } else { String::new() };
        add(out, format_args!("    {number}{step}"));
    }
}

fn add(out: &mut String, text: std::fmt::Arguments<'_>) {
    // Writing to a string does not fail.
    let _ = writeln!(out, "{text}");
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn an_operator_reads_the_answer_the_reason_and_the_next_step() {
        let node = |name, state| json!({"id": name, "name": name, "state": state, "version": "0.1.0+aa"});
        let status = |second| {
            let nodes = json!([node("hall-1", "alive"), node("hall-2", second), node("hall-3", "alive")]);
            read::<ClusterStatus>(json!({ "env": "Test", "nodes": nodes })).unwrap()
        };
        let shown = render(&Plan::new(&status("alive"), "0.2.0+bb"));
        for wanted in [
            "This program is Hermod 0.2.0+bb.\n0.1.0+aa            hall-1, hall-2, hall-3\n",
            "  - Rolling back to 0.1.0\n",
            "\nyes: the next node may be upgraded\n",
            "\nnext: upgrade node hall-1\n    1. `hermod drain hall-1`",
        ] {
            assert!(shown.contains(wanted), "{wanted} is missing in\n{shown}");
        }
        let upgraded = json!({"id": "a", "name": "hall-1", "state": "alive", "version": "0.2.0+bb"});
        let begun = json!({ "env": "Test", "nodes": [upgraded, node("hall-2", "alive")] });
        let shown = render(&Plan::new(&read(begun).unwrap(), "0.2.0+bb"));
        assert!(!shown.contains("Rolling back") && shown.contains("next: upgrade node hall-2"), "{shown}");
        let shown = render(&Plan::new(&status("left"), "0.2.0+bb"));
        assert!(
            shown.contains("\nno: ") && shown.contains("\n! node hall-2 was shut down\n    1. Start it"),
            "{shown}"
        );
        assert!(!shown.contains("next: "), "{shown}");
    }
}
