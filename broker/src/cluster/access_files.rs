//! Compares the users and access rules of the nodes. Each node reads them from files of its own, so a user who was
//! removed on one node could still log in on the others.
//!
//! Each node shares digests of its files by gossip ([`AccessDigests`]), which don't reveal the files.

use super::known_nodes::{KnownNode, KnownNodes};
use super::status::Status;
use base_cluster::{Cluster, Facts, Members};
use base_rpc::{PeerStatus, Reach};
use base_types::{NodeId, NodeRun};
use bytes::Bytes;
use futures_util::future::join_all;
use management::Condition;
use management::model::Alarm;
use mqtt_auth::{Access, AccessDigests, Layout};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Gossip key of the digests of a node's users and access rules.
const KEY: &str = "access-files";
/// Gossip key of the [`Absent`] nodes that a node remembers.
const ABSENT_KEY: &str = "absent-listeners";
/// Interval at which the list of known nodes is read again, because it reports no changes.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// Interval at which this node looks for nodes that it reaches only over TCP.
const FETCH_EVERY: Duration = Duration::from_millis(250);

/// Listeners of a node that is down. Gossip forgets such a node, and some of the others may have missed its last start.
#[derive(PartialEq, Serialize, Deserialize)]
struct Absent {
    node: u64,
    start: u64,
    layout: Layout,
}

/// Shares the digests of this node's users and rules.
pub(crate) fn publish(cluster: &Cluster, access: &Access) {
    let AccessDigests { users, rules } = access.digests();
    let value = json!({ "users": users, "rules": rules, "setups": access.rules_by_setup(), "layout": access.layout() });
    if let Err(error) = cluster.publish(KEY, value.to_string().into_bytes()) {
        warn!(
            %error,
            "this node can't share the digests of its users and access rules by gossip, so nobody notices if they differ \
             from those of other nodes; restart this node"
        );
    }
}

/// Compares the rules of this node with those of the other nodes whenever either change, until `stop`. Nodes that are
/// down count too, because offline sessions wait for their return.
pub(crate) async fn compare_rules(status: Arc<Status>, access: Arc<Access>, stop: CancellationToken) {
    tokio::join!(keep_comparing(&status, &access, &stop), stop.run_until_cancelled(fetch_without_gossip(&status)));
}

/// Fetches the listeners of the nodes that answer over TCP, but not by gossip. This node can catch up with their Raft
/// logs, and then serves their sessions. Never returns.
///
/// The listeners come with all other gossip values. So evicted nodes are left out, and so is an upgrade, during which
/// those values include API tokens and bans.
async fn fetch_without_gossip(status: &Status) {
    loop {
        let members = status.cluster.members().borrow().clone();
        let is_unheard = |peer: &PeerStatus| {
            peer.reach == Reach::Reachable
                && !is_live(&members, peer.run.node)
                && status.host.log_format().writes() >= metadata_store::LOG_FORMAT
                && !status.known_nodes.is_gone(peer.run.node, &members)
                && !status.evicted().iter().any(|gone| gone.node == peer.run.node && *gone >= peer.run)
        };
        let unheard = status.rpc.peers().into_iter().filter(is_unheard);
        join_all(unheard.map(|peer| status.cluster.fetch_facts(&*status.rpc, peer.run.node))).await;
        tokio::time::sleep(FETCH_EVERY).await;
    }
}

async fn keep_comparing(status: &Status, access: &Access, stop: &CancellationToken) {
    let cluster = &status.cluster;
    let (mut facts, mut members, mut compared) = (cluster.facts(), cluster.members(), Default::default());
    let mut published = Vec::new();
    loop {
        let (members_now, facts_now) = (members.borrow_and_update().clone(), facts.borrow_and_update().clone());
        let known = status.known_nodes.all();
        let mut layouts: BTreeMap<_, _> = known.iter().map(|(node, known)| (*node, known.layout.clone())).collect();
        for node in facts_now.iter().map(|facts| facts.run().node) {
            let layout = layout_of(&members_now, &facts_now, node, known.get(&node));
            layouts.extend(layout.map(|layout| (node, layout)));
        }
        layouts.retain(|node, _| !status.known_nodes.is_gone(*node, &members_now));
        let is_absent = |node| !is_live(&members_now, node) && !status.known_nodes.is_gone(node, &members_now);
        let absent = remembered(&known, is_absent);
        if absent != published {
            if let Err(error) = cluster.publish(ABSENT_KEY, json!(absent).to_string()) {
                warn!(%error, "this node can't share the listeners of the nodes that are down; evict those that won't return");
            }
            published = absent;
        }
        let layouts = layouts.into_values().chain(reported(&members_now, &facts_now, &known, is_absent));
        let all = (shared(&members_now, &facts_now), layouts.collect::<Vec<_>>());
        if all != compared {
            let others = all.0.iter().filter(|(node, _)| **node != cluster.me().node);
            let setups = others.filter_map(|(_, value)| serde_json::from_value(value["setups"].clone()).ok());
            access.compare_with(&setups.collect::<Vec<_>>(), &all.1);
            compared = all;
        }
        // Most changes of the gossip values are reports about replicas, which arrive many times per second.
        let seen = listener_facts(&facts_now);
        let are_others = async { facts.wait_for(|facts| listener_facts(facts) != seen).await.map(drop) };
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(LOOK_AGAIN) => {}
            changed = are_others => if changed.is_err() { return },
            changed = members.changed() => if changed.is_err() { return },
        }
    }
}

/// Returns the gossip values from which the comparison follows.
fn listener_facts(facts: &Facts) -> Vec<(NodeRun, [Option<Bytes>; 2])> {
    facts.iter().map(|node| (node.run(), [KEY, ABSENT_KEY].map(|key| node.get(key).cloned()))).collect()
}

fn is_live(members: &Members, node: NodeId) -> bool {
    node == members.me || members.get(node).is_some_and(|member| member.state.is_live())
}

fn remembered(known: &KnownNodes, is_absent: impl Fn(NodeId) -> bool) -> Vec<Absent> {
    let absent = known.values().filter(|it| is_absent(it.run.node) && it.layout != Layout::default());
    absent.map(|it| Absent { node: it.run.node.0, start: it.run.incarnation.0, layout: it.layout.clone() }).collect()
}

/// Returns the listeners of absent nodes that the other live nodes remember, unless this node knows a later start.
fn reported(members: &Members, facts: &Facts, known: &KnownNodes, is_absent: impl Fn(NodeId) -> bool) -> Vec<Layout> {
    let of = |node| serde_json::from_slice::<Vec<Absent>>(facts.get(node, ABSENT_KEY)?).ok();
    let reports = members.live_peers().filter_map(|member| of(member.run.node)).flatten();
    let is_current = |it: &Absent| known.get(&NodeId(it.node)).is_none_or(|known| known.run.incarnation.0 <= it.start);
    reports.filter(|it| is_absent(NodeId(it.node)) && is_current(it)).map(|it| it.layout).collect()
}

/// Returns the listeners of a node, if gossip has its rules and those of this node. A node that is down keeps its
/// `known` layout, unless it changed while this node was away.
pub(super) fn layout_of(members: &Members, facts: &Facts, node: NodeId, known: Option<&KnownNode>) -> Option<Layout> {
    #[derive(Deserialize)]
    struct Shared {
        layout: Layout,
    }
    let of = |node| serde_json::from_slice::<Shared>(facts.get(node, KEY)?).ok().map(|shared| shared.layout);
    let (theirs, run) = (of(node)?, facts.of(node)?.run());
    let is_news = known.is_none_or(|known| known.run <= run && !known.layout.is_same(&theirs));
    (is_live(members, node) || is_news).then_some(theirs.compared(&of(members.me)?))
}

impl Status {
    /// Returns whether a node that is down had a listener that no live node has. The sessions of that listener stay
    /// with their owners only until the node counts as gone.
    pub(super) fn had_own_listener(&self, node: NodeId) -> bool {
        let (members, facts) = (self.cluster.members().borrow().clone(), self.cluster.facts().borrow().clone());
        let live = members.live_peers().map(|member| member.run.node).chain([members.me]);
        let live: Vec<Layout> = live.filter_map(|live| layout_of(&members, &facts, live, None)).collect();
        let known = self.known_nodes.all();
        let reported = reported(&members, &facts, &known, |absent| absent == node);
        known.get(&node).map(|it| &it.layout).into_iter().chain(&reported).any(|it| it.has_listener_beyond(&live))
    }

    /// Returns a note if the live nodes have different users, and one if they have different rules.
    pub(super) fn access_notes(&self) -> Vec<Alarm> {
        let (members, facts) = (self.cluster.members().borrow().clone(), self.cluster.facts().borrow().clone());
        notes(&shared(&members, &facts), |node| members.get(node).map_or_else(String::new, |it| it.addr.to_string()))
    }
}

/// Returns what the live nodes share. Nodes of an earlier release share nothing.
fn shared(members: &Members, facts: &Facts) -> BTreeMap<NodeId, Value> {
    let live = members.nodes.values().filter(|member| member.state.is_live()).map(|member| member.run.node);
    live.filter_map(|node| Some((node, serde_json::from_slice(facts.get(node, KEY)?).ok()?))).collect()
}

fn notes(shared: &BTreeMap<NodeId, Value>, address: impl Fn(NodeId) -> String) -> Vec<Alarm> {
    let mut notes = Vec::new();
    for (key, what, file, risk) in [
        ("users", "users", "auth.usersFile", "a user who was removed on one node may still log in on another"),
        ("rules", "access rules", "auth.aclFile", "a client may do more on one node than on another"),
    ] {
        let mut groups: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (node, value) in shared {
            groups.entry(value[key].to_string()).or_default().push(address(*node));
        }
        if groups.len() > 1 {
            let providers = if key == "users" { "auth.providers, and the same " } else { "" };
            let groups: Vec<String> = groups.into_values().map(|nodes| nodes.join(", ")).collect();
            let why = format!(
                "the nodes have different {what}, so {risk}. Give all nodes the same {providers}file {file} if they use \
                 one. The nodes that agree: {}",
                groups.join(" | ")
            );
            notes.push(Condition::AccessDiffers.because(why).of(what.to_owned()));
        }
    }
    notes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_with_other_files_are_named() {
        let say = |files: [Option<&str>; 3]| -> Vec<String> {
            let shared = files.into_iter().zip(1..);
            let shared = shared.map(|(users, node)| (NodeId(node), json!({ "users": users, "rules": "same" })));
            let notes = notes(&shared.collect(), |node| format!("n{}", node.0));
            notes.into_iter().map(|note| format!("{}: {}", note.what, note.why)).collect()
        };
        assert!(say([Some("a"); 3]).is_empty() && say([None; 3]).is_empty());
        let different = say([Some("a"), Some("b"), Some("a")]);
        assert!(different.len() == 1 && different[0].ends_with("n1, n3 | n2"), "{different:?}");
        assert_eq!(say([None, Some("a"), None]).len(), 1, "one node has no users file");
    }
}
