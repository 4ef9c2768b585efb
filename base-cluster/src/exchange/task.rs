//! Task that keeps the values that nodes share by gossip up to date. It sends the values of this node to all peers.
//! Each second, it compares its copy of all nodes' values with the copy of one peer. It also checks by pings whether
//! the peers answer calls, and notifies evicted nodes.

use super::{COMPARE, Exchange, PING, SEND, begin};
use crate::facts::{Delta, Have, NodeFacts, put_list};
use crate::links::Links;
use crate::member::{MemberState, Members};
use base_rpc::{Lane, Mesh, Service};
use base_types::wire::Reader;
use base_types::{NodeId, NodeRun};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use rand::rngs::SmallRng;
use rand::seq::IteratorRandom;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};

/// Result of a call to a peer.
enum Done {
    /// The peer has this node's shared values up to the change with this number; `None` if the peer did not answer.
    Sent(NodeRun, Option<u64>),
    Compared,
    Pinged(NodeRun, Option<u8>),
    /// Whether an evicted process now has this node's shared values, which list the eviction.
    Notified(NodeRun, bool),
}

const EVERY: Duration = Duration::from_secs(1);
/// Time for which changes of shared values are collected, so that they are sent together.
const GATHER: Duration = Duration::from_millis(50);
const DEADLINE: Duration = Duration::from_secs(5);
const PING_DEADLINE: Duration = Duration::from_secs(2);
/// Number of pings that must fail in a row before a peer counts as unreachable.
const FAILURES: u32 = 2;
/// Time for which the shared values of a node are kept after it has died or left.
const KEPT: Duration = Duration::from_secs(600);
/// Maximum number of rounds in one comparison with a peer. In each round, the two nodes send each other one message
/// with missing values. Several rounds are needed when the values don't fit into one message.
const ROUNDS: usize = 64;

/// State of the exchange of shared values with a live peer.
struct Peer {
    run: NodeRun,
    /// Last change of this node's shared values that the peer has; `None` if this is not known.
    has: Option<u64>,
    is_sending: bool,
    is_pinged: bool,
    failures: u32,
    met: Instant,
}

/// Task that keeps the values that all nodes share by gossip up to date, on this node and its peers. It ends after the
/// membership task.
pub(crate) struct Task<L: ?Sized> {
    exchange: Arc<Exchange>,
    links: Arc<L>,
    members: watch::Receiver<Arc<Members>>,
    rng: SmallRng,
    peers: BTreeMap<NodeId, Peer>,
    calls: FuturesUnordered<BoxFuture<'static, Done>>,
    comparing: u32,
    /// Nodes that share values but are not in the list of members, each with the time at which this was noticed.
    non_members: BTreeMap<NodeId, Instant>,
    /// Evicted processes that have been notified, or are being notified.
    notified: BTreeSet<NodeRun>,
}

impl Exchange {
    /// Fetches all values that a node has and this one lacks. Returns whether that node has answered.
    pub(crate) async fn fetch(&self, mesh: &dyn Mesh, node: NodeId) -> bool {
        for _ in 0..ROUNDS {
            match self.fetch_some(mesh, node).await {
                None => return false,
                Some((_, false)) => break,
                Some((_, true)) => {}
            }
        }
        true
    }

    /// Fetches as many missing values as fit into one message. Returns what the node has, and whether any value was
    /// new.
    async fn fetch_some(&self, mesh: &(impl Mesh + ?Sized), node: NodeId) -> Option<(Vec<Have>, bool)> {
        let mut body = begin(COMPARE);
        put_list(&self.book.lock().digest(), &mut body, Have::put);
        let call = mesh.call(node, Lane::Bulk, Service::FACTS, body.freeze(), DEADLINE).await;
        let (theirs, deltas) = self.decode(node, call, |r| Ok((Have::get_list(r)?, Delta::get_list(r)?)))?;
        Some((theirs, self.learn(deltas)))
    }

    /// Sends some of this node's values. Returns the last change that `node` has afterwards.
    async fn send(&self, mesh: &(impl Mesh + ?Sized), node: NodeId, own: Vec<Delta>) -> Option<u64> {
        let mut body = begin(SEND);
        put_list(&own, &mut body, Delta::put);
        let call = mesh.call(node, Lane::Bulk, Service::FACTS, body.freeze(), DEADLINE).await;
        let haves = self.decode(node, call, Have::get_list)?;
        haves.into_iter().find(|have| have.run == self.me).map(|have| have.upto)
    }

    /// Sends all of this node's values, and takes none in return. Returns whether `node` has got them.
    async fn send_all(&self, mesh: &(impl Mesh + ?Sized), node: NodeId) -> bool {
        // The node is usually down, and a ping is cheap.
        if mesh.call(node, Lane::Raft, Service::FACTS, begin(PING).freeze(), PING_DEADLINE).await.is_err() {
            return false;
        }
        let mut has = None;
        for _ in 0..ROUNDS {
            let lacking = self.book.lock().own_since(has);
            if lacking.is_empty() {
                return true;
            }
            has = self.send(mesh, node, lacking).await;
            if has.is_none() {
                break;
            }
        }
        false
    }
}

impl<L: Links + ?Sized> Task<L> {
    pub(crate) fn new(
        exchange: Arc<Exchange>,
        links: Arc<L>,
        members: watch::Receiver<Arc<Members>>,
        rng: SmallRng,
    ) -> Self {
        let calls = FuturesUnordered::new();
        Self {
            exchange,
            links,
            members,
            rng,
            peers: BTreeMap::new(),
            calls,
            comparing: 0,
            non_members: BTreeMap::new(),
            notified: BTreeSet::new(),
        }
    }

    pub(crate) async fn run(mut self) {
        let exchange = Arc::clone(&self.exchange);
        let mut every = tokio::time::interval(EVERY);
        every.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut send_at = None;
        loop {
            tokio::select! {
                // The fixed order makes simulations with the same seed take the same course.
                biased;
                changed = self.members.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    self.on_members();
                }
                () = exchange.written.notified() => {
                    send_at.get_or_insert_with(|| Instant::now() + GATHER);
                }
                () = tokio::time::sleep_until(send_at.unwrap_or_else(Instant::now)), if send_at.is_some() => {
                    send_at = None;
                    self.send_to_all();
                }
                _ = every.tick() => self.on_tick(),
                Some(done) = self.calls.next() => self.on_done(done),
            }
        }
    }

    fn on_members(&mut self) {
        let members = Arc::clone(&self.members.borrow_and_update());
        // A node that is itself dead, or has left, calls no other nodes.
        let am_live = members.get(members.me).is_some_and(|me| me.state.is_live());
        let live: BTreeSet<_> = members.live_peers().map(|member| member.run).filter(|_| am_live).collect();
        let gone: Vec<_> = self.peers.values().map(|peer| peer.run).filter(|run| !live.contains(run)).collect();
        for run in gone {
            self.peers.remove(&run.node);
            self.exchange.answers.send_if_modified(|answers| answers.remove(&run.node).is_some());
            self.exchange.called_by.lock().remove(&run.node);
        }
        for run in live {
            if self.peers.contains_key(&run.node) {
                continue;
            }
            self.exchange.book.lock().remember(run);
            self.peers.insert(
                run.node,
                Peer { run, has: None, is_sending: false, is_pinged: false, failures: 0, met: Instant::now() },
            );
            self.send_to(run.node);
            self.compare(run.node);
            self.ping(run.node);
        }
    }

    fn on_tick(&mut self) {
        if let Some(peer) = self.peers.keys().choose(&mut self.rng).copied()
            && self.comparing < 4
        {
            self.compare(peer);
        }
        for peer in self.peers.keys().copied().collect::<Vec<_>>() {
            self.ping(peer);
        }
        self.send_to_all();
        self.notify_evicted();
        self.forget();
    }

    /// Tells evicted processes of their eviction. One that gets no gossip packets would otherwise keep serving clients.
    fn notify_evicted(&mut self) {
        let (members, facts) = (Arc::clone(&self.members.borrow()), Arc::clone(&self.exchange.facts.borrow()));
        let is_member = |run: &NodeRun| members.get(run.node).is_some_and(|member| member.run == *run);
        self.notified.retain(is_member);
        if !members.get(members.me).is_some_and(|me| me.state.is_live()) {
            return;
        }
        for run in facts.of(members.me).into_iter().flat_map(NodeFacts::evicted).filter(is_member) {
            if self.notified.insert(run) {
                let (exchange, links) = (Arc::clone(&self.exchange), Arc::clone(&self.links));
                self.calls
                    .push(Box::pin(async move { Done::Notified(run, exchange.send_all(&*links, run.node).await) }));
            }
        }
    }

    fn send_to_all(&mut self) {
        for peer in self.peers.keys().copied().collect::<Vec<_>>() {
            self.send_to(peer);
        }
    }

    /// Sends a peer those shared values of this node that the peer lacks.
    fn send_to(&mut self, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node).filter(|peer| !peer.is_sending) else { return };
        let run = peer.run;
        let lacking = self.exchange.book.lock().own_since(peer.has);
        if lacking.is_empty() {
            return;
        }
        peer.is_sending = true;
        let (exchange, links) = (Arc::clone(&self.exchange), Arc::clone(&self.links));
        self.calls.push(Box::pin(async move { Done::Sent(run, exchange.send(&*links, node, lacking).await) }));
    }

    /// Compares this node's copy of all shared values with the copy of a peer. Each node sends the values that the
    /// other one lacks, so that both copies are complete afterwards.
    fn compare(&mut self, node: NodeId) {
        self.comparing += 1;
        let (exchange, links) = (Arc::clone(&self.exchange), Arc::clone(&self.links));
        self.calls.push(Box::pin(async move {
            let mut before = None;
            for _ in 0..ROUNDS {
                let Some((theirs, has_learned)) = exchange.fetch_some(&*links, node).await else { break };
                let lacking = exchange.book.lock().lacking(&theirs);
                // A node does not take back the values of a dead node that it has forgotten. The other node may keep
                // them for some more minutes, and must not send them again and again.
                let is_refused = before.as_ref() == Some(&theirs);
                if !has_learned && (lacking.is_empty() || is_refused) {
                    break;
                }
                before = Some(theirs);
                if !lacking.is_empty() {
                    let mut body = begin(SEND);
                    put_list(&lacking, &mut body, Delta::put);
                    let call = links.call(node, Lane::Bulk, Service::FACTS, body.freeze(), DEADLINE).await;
                    if call.is_err() {
                        break;
                    }
                }
            }
            Done::Compared
        }));
    }

    fn ping(&mut self, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node).filter(|peer| !peer.is_pinged) else { return };
        peer.is_pinged = true;
        let run = peer.run;
        let call = self.links.call(node, Lane::Raft, Service::FACTS, begin(PING).freeze(), PING_DEADLINE);
        let exchange = Arc::clone(&self.exchange);
        self.calls.push(Box::pin(async move { Done::Pinged(run, exchange.decode(node, call.await, Reader::u8)) }));
    }

    fn on_done(&mut self, done: Done) {
        match done {
            Done::Compared => self.comparing -= 1,
            Done::Notified(_, true) => {}
            Done::Notified(run, false) => _ = self.notified.remove(&run),
            Done::Sent(run, has) => {
                let Some(peer) = self.peers.get_mut(&run.node).filter(|peer| peer.run == run) else { return };
                peer.is_sending = false;
                // Without an answer, the next tick sends the facts again.
                if has.is_some() {
                    peer.has = has;
                    self.send_to(run.node);
                }
            }
            Done::Pinged(run, answer) => {
                let Some(peer) = self.peers.get_mut(&run.node).filter(|peer| peer.run == run) else { return };
                peer.is_pinged = false;
                peer.failures = if answer.is_some() { 0 } else { peer.failures.saturating_add(1) };
                let is_first = !self.exchange.answers.borrow().contains_key(&run.node);
                let answers = match answer {
                    Some(_) => true,
                    // A peer that has never answered counts as unreachable sooner, because its address may be wrong.
                    None if peer.failures >= FAILURES || is_first && peer.met.elapsed() >= PING_DEADLINE => false,
                    None => return,
                };
                self.exchange.answers.send_if_modified(|all| all.insert(run.node, answers) != Some(answers));
                let mut called_by = self.exchange.called_by.lock();
                match answer {
                    Some(1) => _ = called_by.insert(run.node, true),
                    Some(2) => _ = called_by.insert(run.node, false),
                    _ => _ = called_by.remove(&run.node),
                }
            }
        }
    }

    fn forget(&mut self) {
        let now = Instant::now();
        let members = Arc::clone(&self.members.borrow());
        let non_members = &mut self.non_members;
        non_members.retain(|node, _| members.get(*node).is_none());
        let _: Result<_, std::convert::Infallible> = self.exchange.change(|book| {
            let news = book.forget(|run| {
                let since = match members.get(run.node).map(|member| member.state) {
                    Some(MemberState::Alive | MemberState::Suspect) => return false,
                    Some(MemberState::Dead(since) | MemberState::Left(since)) => since,
                    None => *non_members.entry(run.node).or_insert(now),
                };
                now.saturating_duration_since(since) > KEPT
            });
            (news, Ok(()))
        });
    }
}
