//! `hermod evict`: declares that a node will not return, so that its replicas are replaced.

use super::ask::confirmed;
use super::node::{NodeArgs, escape, find, read};
use super::{CliError, output};
use clap::Args;
use management::model::{ClusterStatus, Member, ReplicaStatus};
use serde_json::Value;
use std::collections::BTreeMap;

/// Remove a node that is not coming back
///
/// The other nodes replace its replicas immediately and treat it as dead until it is restarted. If a store would lose
/// quorum without the node, the command asks for confirmation.
#[derive(Args, Debug)]
#[command(after_help = "Example:
  hermod evict 04f8c3
  hermod evict hall-2")]
pub struct EvictArgs {
    /// Node name, address or id (a prefix is enough), as shown by `hermod status`
    node: String,
    /// Skip the confirmation prompt, even if a store would lose quorum
    #[arg(long)]
    force: bool,
    #[command(flatten, next_help_heading = "Node that performs the eviction")]
    asked: NodeArgs,
}

/// Runs `hermod evict`.
///
/// # Errors
/// Fails if the node that carries out the eviction can't be reached or does not know the node to evict, or if the
/// eviction is not confirmed.
pub fn run_evict(args: &EvictArgs) -> Result<(), CliError> {
    let asked = args.asked.node()?;
    let node = whole_id(&read(asked.get("/cluster")?)?, &args.node)?;
    let evict = |force: bool| asked.post(&format!("/cluster/evict?node={}&force={force}", escape(&node)), &Value::Null);
    match evict(args.force) {
        Err(CliError::Answered { status: 412, why, .. }) => {
            if !confirmed(&format!("{why}. Evict the node nevertheless?"), "--force")? {
                return output::line("nothing was changed");
            }
            evict(true)?;
        }
        answer => drop(answer?),
    }
    output::line(format_args!("node {node} is treated as dead until it is started again"))
}

/// Returns the id of the node that an operator means: by its name, its address or the first digits of its id. A
/// complete id is accepted even if it is not in `status`, because the replicas of an unknown node can be replaced, too.
fn whole_id(status: &ClusterStatus, wanted: &str) -> Result<String, CliError> {
    let is_id = |digits: &str| digits.len() == 16 && digits.chars().all(|c| c.is_ascii_hexdigit());
    // After a restart of all nodes, only the Raft groups know a node that has not come back.
    let ranges = status.stores.iter().flat_map(|store| &store.ranges);
    let mut nodes: BTreeMap<&str, Member> = status.nodes.iter().map(|it| (&*it.member.id, it.member.clone())).collect();
    for ReplicaStatus { node, address, .. } in ranges.flat_map(|range| range.voters.iter().chain(&range.learners)) {
        let (id, address, state) = (node.clone(), address.clone().unwrap_or_default(), "dead".to_owned());
        nodes.entry(node).or_insert(Member { id, address, state, ..Member::default() });
    }
    // Of a lost node and a new one with its name, the operator means the lost one.
    let lost = find(nodes.values().filter(|node| !node.is_there() && node.name == wanted), wanted);
    match lost.or_else(|_| find(nodes.values(), wanted)) {
        // A new node can have the name and the address of a lost one.
        Ok(node) if node.is_there() && !node.id.starts_with(wanted) => Err(CliError::Usage(format!(
            "node {wanted} runs. To evict it nevertheless, give its id {}; to evict an earlier node at the same address, \
             give the id of that one",
            node.id
        ))),
        Ok(node) => Ok(node.id),
        Err(_) if is_id(wanted) => Ok(wanted.to_owned()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_name_or_address_in_the_status_means_the_lost_node() {
        let node =
            |id: &str, state: &str| json!({ "id": id, "name": "hall-1", "address": "10.0.0.1:5", "state": state });
        let voters = json!([{ "node": "0c", "address": "10.0.0.3:5" }, { "node": "0a" }]);
        let stores = json!([{ "name": "inbox", "ranges": [{ "voters": voters }] }]);
        let status = read(json!({ "nodes": [node("0a", "alive"), node("0b", "dead")], "stores": stores })).unwrap();
        assert_eq!(["hall-1", "10.0.0.3:5"].map(|wanted| whole_id(&status, wanted).unwrap()), ["0b", "0c"]);
        assert_eq!(find(status.nodes.iter().map(|node| &node.member), "hall-1").unwrap().id, "0a", "for a drain");
    }

    #[test]
    fn a_shortened_id_must_fit_one_node() {
        let lost = json!({ "id": "0b12345678901234", "name": "hall-2", "address": "10.0.0.2:5", "state": "dead" });
        let new = json!({ "id": "0a12345678901234", "name": "10.0.0.1:5", "address": "10.0.0.1:5", "state": "alive" });
        let status = json!({ "nodes": [lost, new] });
        let status = read(status).unwrap();
        for wanted in ["0b", "hall-2", "10.0.0.2:5", "10.0.0.2"] {
            assert_eq!(whole_id(&status, wanted).unwrap(), "0b12345678901234");
        }
        assert_eq!(whole_id(&status, "0a").unwrap(), "0a12345678901234");
        assert_eq!(whole_id(&status, "0123456789abcdef").unwrap(), "0123456789abcdef");
        // A short name can be the beginning of another id.
        let node = |id: &str, name: &str| json!({ "id": id, "name": name, "address": "10.0.0.1:5", "state": "dead" });
        let short = read(json!({ "nodes": [node("1a12345678901234", "2"), node("0b12345678901234", "1")] })).unwrap();
        assert_eq!(whole_id(&short, "1").unwrap(), "0b12345678901234");
        for (digits, why) in [("0", "more than one"), ("7", "no node has"), ("", "no node has"), ("10.0.0.1", "runs")] {
            let error = whole_id(&status, digits).unwrap_err().to_string();
            assert!(error.contains(why), "{digits:?}: {error}");
        }
    }
}
