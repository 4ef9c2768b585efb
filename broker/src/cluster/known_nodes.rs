//! Keeps a file with all nodes that this node has found by gossip, so that it knows them after a restart.
//!
//! Gossip forgets all nodes when the process ends. A node that starts while other nodes are down still has to know
//! which nodes are missing. It shows them to operators, tries to reach them over TCP, and distinguishes nodes that were
//! stopped normally from those that failed. It also recognizes a new node that has the name of a missing one.
//!
//! Nodes that won't return are in a file of their own: those that an operator has evicted, and those whose address
//! a new node has now. Operators no longer see them.

use super::access_files::layout_of;
use super::landscape::evicted;
use super::names::{Described, Names};
use arc_swap::ArcSwap;
use base_cluster::{Facts, MemberState, Members};
use base_kv_api::balance::REGION;
use base_rpc::Rpc;
use base_types::{Incarnation, NodeId, NodeRun};
use base64ct::{Base64, Encoding};
use mqtt_auth::Layout;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tracing::warn;

const FILE: &str = "nodes";
/// File with the nodes that won't return. Release 0.1.0 ignores it.
const GONE_FILE: &str = "nodes-gone";
const MAGIC: &str = "hermod-nodes 1";
/// Maximum number of nodes in the files. If there are more, nodes that gossip does not know at present are removed
/// first.
const NODES_MAX: usize = 4096;
/// Optional words at the end of a node's line. Release 0.3.0 ignores them.
const NAME: &str = "name=";
const IN_REGION: &str = "region=";
const LAYOUT: &str = "listeners=";
const UNANSWERED: &str = "unanswered";
const SHARES_NAME: &str = "shares-name";
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// Another node that this node has found by gossip.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KnownNode {
    /// Id of the node, and the number of its latest known start.
    pub(crate) run: NodeRun,
    pub(crate) addr: SocketAddr,
    pub(crate) last_seen: LastSeen,
    /// Value of the node's `clusterConfig.name`.
    pub(crate) name: Option<String>,
    /// The node's region label. Nodes of different regions may have the same name.
    pub(crate) region: Option<String>,
    /// Whether the node has run beside another one with its name, which then does not show that it was replaced.
    pub(crate) shares_name: bool,
    /// Whether a new node has appeared at its address. An existing node there proves nothing, because container
    /// platforms hand out addresses anew at each start. This is not stored: it only bridges the time until gossip
    /// reports the death.
    pub(crate) has_successor: bool,
    /// Whether the node has ever responded to this one. If not, it may have been down before this node joined.
    pub(crate) has_answered: bool,
    /// Listeners that the node had last.
    pub(crate) layout: Layout,
}

/// State in which a node was last seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LastSeen {
    /// The node was alive, or had failed.
    Met,
    /// The node was stopped normally.
    Stopped,
    /// The node won't return: an operator has evicted it, or a new node has its address.
    Gone,
}

impl LastSeen {
    const ALL: [(Self, &'static str); 3] = [(Self::Met, "met"), (Self::Stopped, "stopped"), (Self::Gone, "gone")];
}

/// Nodes that this node has found by gossip. The key is the id of the node.
pub(crate) type KnownNodes = BTreeMap<NodeId, KnownNode>;

/// Nodes that this node has found by gossip, now or before its restart. Clones share the list.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownNodesList(Arc<ArcSwap<KnownNodes>>);

impl KnownNodesList {
    pub(crate) fn all(&self) -> Arc<KnownNodes> {
        self.0.load_full()
    }

    /// Returns whether this node has known other nodes, and none of them will return.
    pub(crate) fn are_all_gone(&self) -> bool {
        let nodes = self.0.load();
        !nodes.is_empty() && nodes.values().all(|node| node.last_seen == LastSeen::Gone)
    }

    /// Returns whether a node has ended for good, so that operators no longer see it. `members` are the nodes that
    /// gossip knows now.
    pub(crate) fn is_gone(&self, node: NodeId, members: &Members) -> bool {
        let is_live = members.get(node).is_some_and(|member| member.state.is_live());
        !is_live && self.0.load().get(&node).is_some_and(|known| known.last_seen == LastSeen::Gone)
    }
}

/// The files `nodes` and `nodes-gone` in the data directory, and their content.
pub(crate) struct KnownNodesFile {
    directory: PathBuf,
    nodes: KnownNodesList,
}

impl KnownNodesFile {
    /// Reads the known nodes from `data_dir`. If a file is missing or damaged, its list of nodes begins empty.
    pub(crate) fn open(data_dir: &Path) -> Self {
        let mut nodes = KnownNodes::new();
        for file in [GONE_FILE, FILE] {
            let path = data_dir.join(file);
            let Ok(text) = std::fs::read_to_string(&path) else { continue };
            match parse(&text) {
                Some(found) => nodes.extend(found),
                None => warn!(
                    path = %path.display(),
                    "the file {} is damaged and will be replaced; until this node has found the other nodes again, it \
                     does not report missing nodes",
                    path.display()
                ),
            }
        }
        Self { directory: data_dir.to_owned(), nodes: KnownNodesList(Arc::new(ArcSwap::from_pointee(nodes))) }
    }

    pub(crate) fn nodes(&self) -> &KnownNodesList {
        &self.nodes
    }

    /// Stores each change of the cluster's `members` in the files, until gossip ends. No longer calls nodes whose
    /// address another node has.
    pub(crate) async fn follow(
        self,
        mut members: watch::Receiver<Arc<Members>>,
        facts: watch::Receiver<Arc<Facts>>,
        names: Arc<Names>,
        rpc: Arc<Rpc>,
    ) {
        loop {
            let now = members.borrow_and_update().clone();
            let (shared, before) = (facts.borrow().clone(), self.nodes.all());
            let mut after = updated(&before, &now, &evicted(&now, &shared), |node| names.of(node, &shared));
            for (node, known) in &mut after {
                if let Some(layout) = layout_of(&now, &shared, *node, Some(known)) {
                    known.layout = layout;
                }
                if known.shares_name && before.get(node).is_none_or(|before| !before.shares_name) {
                    let (name, addr) = (known.name.as_deref().unwrap_or_default(), known.addr);
                    warn!(
                        "the node at {addr} and another one have the name {name}; give each its own `clusterConfig.name`"
                    );
                }
            }
            if after != *before {
                let addresses: BTreeSet<_> = now.live_peers().map(|member| member.addr).collect();
                let gone = after.values().filter(|node| node.last_seen == LastSeen::Gone);
                gone.filter(|node| addresses.contains(&node.addr)).for_each(|node| rpc.forget_peer(node.run.node));
                self.nodes.0.store(Arc::new(after.clone()));
                let directory = self.directory.clone();
                if let Ok(Err(error)) =
                    base_task::critical("known nodes").spawn_blocking(move || write(&directory, &after)).await
                {
                    warn!(
                        path = %self.directory.display(),
                        %error,
                        "the file {FILE} in {} can't be written, so after a restart this node may not report missing \
                         nodes; check the disk",
                        self.directory.display()
                    );
                }
            }
            // An eviction may be known before the list of members changes.
            if let Ok(Err(_)) = tokio::time::timeout(LOOK_AGAIN, members.changed()).await {
                return;
            }
        }
    }
}

/// Returns the known nodes after news from gossip. Keeps nodes that gossip does not know.
fn updated(
    before: &KnownNodes,
    members: &Members,
    evicted: &[NodeRun],
    describe: impl Fn(NodeId) -> Described,
) -> KnownNodes {
    let mut nodes = before.clone();
    let answering = members.live_peers().filter(|member| member.rpc == Some(true)).map(|member| member.run.node);
    let running: BTreeMap<_, _> = answering.chain([members.me]).map(|node| (node, describe(node))).collect();
    let has_namesake = |node: NodeId| {
        let mut others = running.iter().filter(|(other, _)| **other != node);
        running.get(&node).is_some_and(|own| others.any(|(_, other)| other.is_namesake_of(own)))
    };
    for member in members.nodes.values().filter(|member| member.run.node != members.me) {
        let known = before.get(&member.run.node);
        // Another node that has been away may still report an earlier start.
        if !member.state.is_live() && known.is_some_and(|known| known.run > member.run) {
            continue;
        }
        // Gossip reports evictions of nodes that it has not met, without their addresses.
        let addr = known.filter(|_| member.addr.port() == 0).map_or(member.addr, |known| known.addr);
        let last_seen = match member.state {
            MemberState::Alive | MemberState::Suspect => LastSeen::Met,
            _ if known.is_some_and(|it| it.last_seen == LastSeen::Gone && it.run >= member.run) => LastSeen::Gone,
            MemberState::Left(_) => LastSeen::Stopped,
            MemberState::Dead(_) => LastSeen::Met,
        };
        let has_answered = member.rpc == Some(true) || known.is_some_and(|known| known.has_answered);
        let (run, Described { name, mut labels }) = (member.run, describe(member.run.node));
        let region = labels.remove(REGION);
        let shares_name = has_namesake(run.node) || known.is_some_and(|it| it.shares_name && it.name == name);
        let layout = known.map(|known| known.layout.clone()).unwrap_or_default();
        let has_successor = known.is_some_and(|it| it.has_successor && it.run == run);
        nodes.insert(
            run.node,
            KnownNode { run, addr, last_seen, name, region, shares_name, has_successor, has_answered, layout },
        );
    }
    let nowhere = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    let is_live = |node: NodeId| members.get(node).is_some_and(|member| member.state.is_live());
    // A process that was declared gone behind a broken link may return.
    for run in evicted.iter().filter(|run| run.node != members.me && !is_live(run.node)) {
        let unmet = KnownNode {
            run: *run,
            addr: nowhere,
            last_seen: LastSeen::Gone,
            name: None,
            region: None,
            shares_name: false,
            has_successor: false,
            has_answered: false,
            layout: Layout::default(),
        };
        let known = nodes.entry(run.node).or_insert(unmet);
        if known.run <= *run {
            known.last_seen = LastSeen::Gone;
        }
    }
    let live = members.nodes.values().filter(|member| member.state.is_live());
    for holder in live {
        let is_new = holder.run.node != members.me && !before.contains_key(&holder.run.node);
        for node in nodes.values_mut().filter(|node| node.addr == holder.addr && node.run.node != holder.run.node) {
            // This node may hear of the successor first, or be the successor.
            node.has_successor |= is_new || !before.contains_key(&node.run.node);
            if node.has_successor && !is_live(node.run.node) {
                (node.last_seen, node.has_successor) = (LastSeen::Gone, false);
            }
        }
    }
    while nodes.len() > NODES_MAX {
        let unknown = nodes.keys().find(|node| members.get(**node).is_none()).copied();
        let Some(removed) = unknown.or(nodes.keys().next().copied()) else { break };
        nodes.remove(&removed);
    }
    nodes
}

/// Replaces the files of known nodes. After a crash, each has either the old or the new content. Blocks for two fsyncs.
fn write(directory: &Path, nodes: &KnownNodes) -> io::Result<()> {
    let is_gone = |node: &&KnownNode| node.last_seen == LastSeen::Gone;
    let path = directory.join(GONE_FILE);
    if nodes.values().any(|node| is_gone(&node)) || path.exists() {
        base_files::replace(&path, print(nodes.values().filter(is_gone)).as_bytes())?;
    }
    base_files::replace(&directory.join(FILE), print(nodes.values().filter(|node| !is_gone(node))).as_bytes())
}

fn print<'a>(nodes: impl Iterator<Item = &'a KnownNode>) -> String {
    let line = |node: &KnownNode| {
        let state = LastSeen::ALL.iter().find(|(state, _)| *state == node.last_seen).map_or("met", |(_, name)| name);
        let mut line = format!("{} {} {} {state}", node.run.node, node.run.incarnation.0, node.addr);
        let name = node.name.as_ref().map(|name| format!("{NAME}{name}"));
        let words =
            [name.as_deref(), node.shares_name.then_some(SHARES_NAME), (!node.has_answered).then_some(UNANSWERED)];
        for word in words.into_iter().flatten() {
            line.extend([" ", word]);
        }
        if let Some(region) = &node.region {
            line.extend([" ", IN_REGION, &Base64::encode_string(region.as_bytes())]);
        }
        if let Some(json) = serde_json::to_vec(&node.layout).ok().filter(|_| node.layout != Layout::default()) {
            line.extend([" ", LAYOUT, &Base64::encode_string(&json)]);
        }
        line + "\n"
    };
    format!("{MAGIC}\n{}", nodes.map(line).collect::<String>())
}

fn parse(text: &str) -> Option<KnownNodes> {
    let mut lines = text.lines();
    if lines.next()? != MAGIC {
        return None;
    }
    let node = |line: &str| {
        let mut words = line.split(' ');
        let node = NodeId(u64::from_str_radix(words.next()?, 16).ok()?);
        let incarnation = Incarnation(words.next()?.parse().ok()?);
        let addr = words.next()?.parse().ok()?;
        let state = words.next()?;
        let last_seen = LastSeen::ALL.into_iter().find(|(_, known)| *known == state)?.0;
        let name = words.clone().find_map(|word| word.strip_prefix(NAME)).map(str::to_owned);
        let decoded = |key| words.clone().find_map(|word| Base64::decode_vec(word.strip_prefix(key)?).ok());
        let region = decoded(IN_REGION).and_then(|region| String::from_utf8(region).ok());
        let layout = decoded(LAYOUT).and_then(|json| serde_json::from_slice(&json).ok()).unwrap_or_default();
        let shares_name = words.clone().any(|word| word == SHARES_NAME);
        let (run, has_answered) = (NodeRun { node, incarnation }, words.all(|word| word != UNANSWERED));
        Some((
            node,
            KnownNode { run, addr, last_seen, name, region, shares_name, has_successor: false, has_answered, layout },
        ))
    };
    lines.map(node).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_cluster::Member;
    use tokio::time::Instant;

    fn run(node: u64) -> NodeRun {
        NodeRun { node: NodeId(node), incarnation: Incarnation(3) }
    }

    fn members(states: &[(u64, u8, MemberState)]) -> Members {
        let member = |(node, host, state): &(u64, u8, MemberState)| {
            let addr = SocketAddr::from(([10, 0, 0, *host], u16::from(*host > 0) * 8899));
            (NodeId(*node), Member { run: run(*node), addr, state: *state, rpc: None })
        };
        Members { me: NodeId(1), nodes: states.iter().map(member).collect() }
    }

    fn states(nodes: &KnownNodes) -> Vec<(u64, LastSeen)> {
        nodes.values().map(|node| (node.run.node.0, node.last_seen)).collect()
    }

    #[test]
    fn a_node_that_starts_alone_knows_which_nodes_were_stopped_and_which_died() {
        let dir = tempfile::tempdir().unwrap();
        let now = Instant::now();
        let met = members(&[
            (1, 1, MemberState::Alive),
            (2, 2, MemberState::Left(now)),
            (u64::MAX, 3, MemberState::Dead(now)),
        ]);
        let mut nodes = updated(&KnownNodes::new(), &met, &[], |_| Described::default());
        nodes.get_mut(&NodeId(2)).unwrap().layout = serde_json::from_str(r#"{"setups": {"[] None": ""}}"#).unwrap();
        write(dir.path(), &nodes).unwrap();
        let again = KnownNodesFile::open(dir.path()).nodes().all();
        assert_eq!(*again, nodes);
        assert_eq!(states(&again), [(2, LastSeen::Stopped), (u64::MAX, LastSeen::Met)]);
        let alone = members(&[(1, 1, MemberState::Alive)]);
        assert_eq!(
            updated(&again, &alone, &[], |_| Described::default()),
            *again,
            "a node stays although gossip does not know it"
        );
        std::fs::write(dir.path().join(FILE), "hermod-nodes 1\n1 2").unwrap();
        assert!(KnownNodesFile::open(dir.path()).nodes().all().is_empty());
    }

    #[test]
    fn evicted_and_replaced_nodes_stay_gone_after_restarts_until_they_are_started_again() {
        let dir = tempfile::tempdir().unwrap();
        let now = Instant::now();
        let dead = MemberState::Dead(now);
        // Node 4 has the address of node 3.
        let met = members(&[(1, 1, MemberState::Alive), (2, 2, dead), (3, 3, dead), (4, 3, MemberState::Alive)]);
        let nodes = updated(&KnownNodes::new(), &met, &[run(2)], |_| Described::default());
        write(dir.path(), &nodes).unwrap();
        let again = KnownNodesFile::open(dir.path()).nodes().clone();
        assert_eq!(states(&again.all()), [(2, LastSeen::Gone), (3, LastSeen::Gone), (4, LastSeen::Met)]);
        // After the restart, gossip has forgotten the eviction, or knows only the id.
        for later in [members(&[(1, 1, MemberState::Alive)]), members(&[(1, 1, MemberState::Alive), (2, 0, dead)])] {
            assert_eq!(updated(&again.all(), &later, &[], |_| Described::default()), *again.all());
            assert!(again.is_gone(NodeId(2), &later) && !again.is_gone(NodeId(4), &later));
        }
        let returned = members(&[(1, 1, MemberState::Alive), (2, 2, MemberState::Alive)]);
        assert!(!again.is_gone(NodeId(2), &returned));
        assert_eq!(
            states(&updated(&again.all(), &returned, &[run(2)], |_| Described::default()))[0],
            (2, LastSeen::Met)
        );
    }

    #[test]
    fn stopped_nodes_are_not_gone_when_existing_nodes_get_their_addresses() {
        let (dir, alive) = (tempfile::tempdir().unwrap(), MemberState::Alive);
        let update = |before: &KnownNodes, now: &Members| {
            write(dir.path(), &updated(before, now, &[], |_| Described::default())).unwrap();
            KnownNodesFile::open(dir.path()).nodes().all()
        };
        let mut all = members(&[(1, 1, alive), (2, 2, alive), (3, 3, alive), (4, 4, alive)]);
        all.nodes.values_mut().for_each(|member| member.rpc = Some(true));
        let restarted = members(&[(1, 3, alive), (2, 4, alive)]);
        let nodes = update(&update(&update(&KnownNodes::new(), &all), &restarted), &restarted);
        let waiting = [(2, LastSeen::Met), (3, LastSeen::Met), (4, LastSeen::Met)];
        assert_eq!(states(&nodes), waiting);
        let swapped_back = members(&[(1, 1, alive), (3, 3, alive), (4, 4, alive)]);
        assert_eq!(states(&update(&nodes, &swapped_back)), waiting);
    }

    #[test]
    fn a_report_of_an_earlier_start_changes_nothing() {
        let mut met = members(&[(1, 1, MemberState::Alive), (2, 2, MemberState::Dead(Instant::now()))]);
        let nodes = updated(&KnownNodes::new(), &met, &[], |_| Described::default());
        met.nodes.get_mut(&NodeId(2)).unwrap().run.incarnation = Incarnation(2);
        assert_eq!(updated(&nodes, &met, &[], |_| Described::default()), nodes);
    }

    #[test]
    fn a_restarted_node_knows_the_names_of_the_others_and_which_of_them_ever_responded() {
        let dir = tempfile::tempdir().unwrap();
        let mut met = members(&[(1, 1, MemberState::Alive), (2, 2, MemberState::Alive), (3, 3, MemberState::Alive)]);
        met.nodes.get_mut(&NodeId(2)).unwrap().rpc = Some(true);
        let named =
            |node| Described { name: (node == NodeId(2)).then(|| UNANSWERED.to_owned()), ..Described::default() };
        let nodes = updated(&KnownNodes::new(), &met, &[], named);
        assert_eq!(nodes.values().map(|node| node.has_answered).collect::<Vec<_>>(), [true, false]);
        write(dir.path(), &nodes).unwrap();
        assert_eq!(*KnownNodesFile::open(dir.path()).nodes().all(), nodes);
        met.nodes.get_mut(&NodeId(2)).unwrap().rpc = Some(false);
        assert!(updated(&nodes, &met, &[], |_| Described::default())[&NodeId(2)].has_answered);
        let released = parse("hermod-nodes 1\n0000000000000002 3 10.0.0.2:8899 met\n").unwrap();
        assert_eq!(released[&NodeId(2)], KnownNode { name: None, ..nodes[&NodeId(2)].clone() });
    }

    #[test]
    fn a_restarted_node_tells_a_missing_node_from_its_namesake_in_another_region() {
        let dir = tempfile::tempdir().unwrap();
        let met = members(&[(1, 1, MemberState::Alive), (2, 2, MemberState::Alive)]);
        let named =
            |region: &str| Described { name: Some("n".into()), labels: [(REGION.into(), region.into())].into() };
        write(dir.path(), &updated(&KnownNodes::new(), &met, &[], |_| named("far east"))).unwrap();
        let missing =
            Names::remembered(&KnownNodesFile::open(dir.path()).nodes().all()).of(NodeId(2), &Facts::default());
        assert_eq!(["far east", "west"].map(|region| missing.is_namesake_of(&named(region))), [true, false]);
    }

    #[test]
    fn nodes_that_have_responded_at_the_same_time_share_their_name_until_it_changes() {
        let dir = tempfile::tempdir().unwrap();
        let named = |name: &str| Described { name: Some(name.to_owned()), ..Described::default() };
        let describe = |node: NodeId| named(if node == NodeId(1) { "a" } else { "b" });
        let sharing = |nodes: &KnownNodes| nodes.values().map(|node| node.shares_name).collect::<Vec<_>>();
        let mut met = members(&[(1, 1, MemberState::Alive), (2, 2, MemberState::Alive), (3, 3, MemberState::Alive)]);
        met.nodes.get_mut(&NodeId(3)).unwrap().rpc = Some(true);
        let replacing = updated(&KnownNodes::new(), &met, &[], describe);
        assert_eq!(sharing(&replacing), [false, false], "gossip may not have noticed the death of node 2 yet");
        met.nodes.get_mut(&NodeId(2)).unwrap().rpc = Some(true);
        write(dir.path(), &updated(&replacing, &met, &[], describe)).unwrap();
        let stored = KnownNodesFile::open(dir.path()).nodes().all();
        met.nodes.get_mut(&NodeId(2)).unwrap().rpc = Some(false);
        assert_eq!(sharing(&updated(&stored, &met, &[], describe)), [true, true]);
        assert_eq!(sharing(&updated(&stored, &met, &[], |node| named(&node.to_string()))), [false, false]);
    }
}
