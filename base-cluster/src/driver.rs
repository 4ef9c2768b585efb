//! The task that connects the SWIM state machine with sockets, time and the exchange of the values that nodes share by
//! gossip.

use crate::cluster::{EvictError, Packets, Shared};
use crate::exchange::Exchange;
use crate::facts::{EVICTED, NodeFacts};
use crate::introductions::{AT_ONCE, Introduced, Stranger, introduce};
use crate::links::Links;
use crate::look_up;
use crate::member::{MemberState, Members};
use crate::net::Datagrams;
use crate::options::Secret;
use crate::problem::Problem;
use crate::seal::{PACKET, Refusal};
use crate::swim::Swim;
use base_types::{NodeId, NodeRun};
use bytes::{BufMut, BytesMut};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior};

/// Request of a [`Cluster`](crate::Cluster) handle to the membership task.
pub(crate) enum Command {
    Leave(oneshot::Sender<()>),
    Evict(NodeId, oneshot::Sender<Result<(), EvictError>>),
}

/// Task that runs the membership protocol. It passes packets, time and commands to the state machine [`Swim`]. Then it
/// sends the packets that [`Swim`] returns, and reports changes of the membership to the users of [`crate::Cluster`].
pub(crate) struct Driver<S, L: ?Sized> {
    swim: Swim,
    socket: S,
    local: SocketAddr,
    links: Arc<L>,
    /// Random secret of this node, and nodes that have introduced themselves; `None` if the nodes have a configured
    /// secret or none at all.
    introductions: Option<(Secret, mpsc::Receiver<Introduced>)>,
    /// Introductions that this node has begun, and the nodes that they concern.
    introducing: FuturesUnordered<BoxFuture<'static, Result<Introduced, Stranger>>>,
    introducing_to: BTreeSet<NodeId>,
    shared: Arc<Shared>,
    exchange: Arc<Exchange>,
    /// Process and address of each other node, as they were last passed to `links`, the interface for calls to other
    /// nodes.
    linked: BTreeMap<NodeId, (NodeRun, SocketAddr)>,
    evicted: Vec<NodeRun>,
    /// Problems that were logged lately, by their text.
    logged_problems: BTreeMap<String, Instant>,
    /// Reasons for refused gossip packets that were logged lately.
    logged_refusals: BTreeMap<Refusal, Instant>,
}

/// Gossip key under which each node shares its address. The other nodes keep this value for some minutes after the node
/// has died. Without it, a node that joins in that time would not know that the dead node exists.
const ADDRESS: &str = "cluster.address";
/// Maximum number of gossip packets that are handled before the timers are checked again.
const BURST: usize = 64;
const TICK: Duration = Duration::from_millis(500);
const FAREWELLS: u32 = 3;
/// Time for which a node can still be called after SWIM has declared it dead, because perhaps only its gossip packets
/// get lost.
const DEAD_LINKED: Duration = Duration::from_secs(600);
const WARN_EVERY: Duration = Duration::from_secs(30);

impl<S: Datagrams, L: Links + ?Sized> Driver<S, L> {
    pub(crate) fn new(
        swim: Swim,
        socket: S,
        local: SocketAddr,
        links: Arc<L>,
        introductions: Option<(Secret, mpsc::Receiver<Introduced>)>,
        shared: Arc<Shared>,
        exchange: Arc<Exchange>,
    ) -> Self {
        Self {
            swim,
            socket,
            local,
            links,
            introductions,
            introducing: FuturesUnordered::new(),
            introducing_to: BTreeSet::new(),
            shared,
            exchange,
            linked: BTreeMap::new(),
            evicted: Vec::new(),
            logged_problems: BTreeMap::new(),
            logged_refusals: BTreeMap::new(),
        }
    }

    pub(crate) async fn run(mut self, mut commands: mpsc::Receiver<Command>, seeds: Vec<String>, me: SocketAddr) {
        let (resolved, mut resolutions) = mpsc::channel(1);
        base_task::critical("seed look-up").long_lived().spawn(look_up::repeatedly(
            seeds,
            me,
            self.local,
            resolved,
            self.shared.joined.subscribe(),
        ));
        if let Err(error) = self.exchange.write(ADDRESS, Some(me.to_string().into())) {
            tracing::warn!(%error, "can't share the address of this node with the other nodes: {error}");
        }
        let mut facts = self.exchange.facts();
        let mut answers = self.exchange.answers();
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // One byte longer than the longest packet, so that a packet that was cut off is recognized as too long.
        let mut buffer = [0; PACKET + 1];
        loop {
            let next = self.swim.next();
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(next) => self.swim.on_time(Instant::now()),
                command = commands.recv() => match command {
                    Some(Command::Evict(node, done)) => _ = done.send(self.evict(node)),
                    Some(Command::Leave(done)) => {
                        self.leave().await;
                        // The caller may have stopped waiting.
                        let _ = done.send(());
                        return;
                    }
                    None => return,
                },
                Some(seeds) = resolutions.recv() => self.swim.on_resolved(Instant::now(), seeds),
                Ok(()) = facts.changed() => self.on_facts(),
                Ok(()) = answers.changed() => {
                    for (node, answers) in &*answers.borrow_and_update() {
                        self.swim.set_rpc(*node, *answers);
                    }
                }
                _ = tick.tick() => self.on_tick(),
                Some(introduced) = next_introduced(&mut self.introductions) => self.on_introduced(Ok(introduced)),
                Some(introduced) = self.introducing.next() => self.on_introduced(introduced),
                // Packets come last in this ordered `select!`, so that a flood of them delays nothing else.
                received = self.socket.recv_from(&mut buffer) => match received {
                    Ok((length, from)) => self.on_burst(&mut buffer, length, from),
                    Err(error) => {
                        tracing::debug!(%error, "can't receive a gossip packet");
                        tokio::time::sleep(Duration::from_millis(5)).await;
                    }
                },
            }
            self.send();
            self.show();
            self.introduce_strangers();
        }
    }

    /// Introduces this node to the processes that have sent packets without having proven themselves.
    fn introduce_strangers(&mut self) {
        let members = Arc::clone(&self.shared.members.borrow());
        for (run, from) in self.swim.take_strangers() {
            let is_linked = self.linked.get(&run.node).is_some_and(|(linked, _)| *linked == run);
            let is_live = members.get(run.node).is_some_and(|member| member.state.is_live());
            if is_linked {
                self.introduce(run, None);
            } else if !is_live {
                // Somebody could pretend to be a live node at another address. A live node that was restarted
                // introduces itself.
                self.introduce(run, Some(from));
            }
        }
    }

    fn introduce(&mut self, run: NodeRun, at: Option<SocketAddr>) {
        let Some((own, _)) = &self.introductions else { return };
        if self.introducing.len() < AT_ONCE && self.introducing_to.insert(run.node) {
            self.introducing.push(Box::pin(introduce(Arc::clone(&self.links), own.clone(), run, at)));
        }
    }

    fn on_introduced(&mut self, introduced: Result<Introduced, Stranger>) {
        match introduced {
            Ok((run, secret)) => {
                self.introducing_to.remove(&run.node);
                self.swim.introduce(Instant::now(), run.node, secret.as_ref());
            }
            Err((run, at)) => {
                self.introducing_to.remove(&run.node);
                if let Some(at) = at {
                    // The attempt has removed the address of the node. But the node may have become a member in the
                    // meantime, or an earlier process of it may still be one.
                    if let Some((linked, addr)) = self.linked.get(&run.node) {
                        self.links.set_peer(*linked, *addr);
                    }
                    self.warn_of(Refusal::Secret, at, "the sender has no valid certificate of this cluster");
                }
            }
        }
    }

    fn on_burst(&mut self, buffer: &mut [u8], mut length: usize, mut from: SocketAddr) {
        for _ in 0..BURST {
            from.set_ip(from.ip().to_canonical());
            if let Some(packet) = buffer.get_mut(..length)
                && let Err(refusal) = self.swim.on_packet(Instant::now(), from, packet)
                && let Some(what) = refusal.foreign()
                // A node with a certificate introduces itself first.
                && (refusal != Refusal::Secret || self.introductions.is_none())
            {
                self.warn_of(refusal, from, what);
            }
            match self.socket.try_recv_from(buffer) {
                Ok(received) => (length, from) = received,
                Err(_) => return,
            }
        }
    }

    fn warn_of(&mut self, refusal: Refusal, from: SocketAddr, what: &str) {
        let now = Instant::now();
        let before = self.logged_refusals.get(&refusal);
        if before.is_none_or(|before| now.duration_since(*before) > WARN_EVERY) {
            self.logged_refusals.insert(refusal, now);
            let cause = refusal.name();
            tracing::warn!(%from, cause, "refused a gossip packet from {from}: {what}; further refusals for this reason are counted, but not logged for 30 s");
        }
    }

    /// Sends all waiting gossip packets. A packet that the socket does not take at once is dropped, because gossip
    /// tolerates loss.
    fn send(&mut self) {
        for (to, packet) in self.swim.take_packets() {
            let to = match (to.ip(), self.local.is_ipv6()) {
                (IpAddr::V4(ip), true) => SocketAddr::new(ip.to_ipv6_mapped().into(), to.port()),
                _ => to,
            };
            if let Err(error) = self.socket.try_send_to(&packet, to) {
                tracing::debug!(%to, %error, "can't send a gossip packet");
            }
        }
    }

    fn show(&mut self) {
        if let Some(members) = self.swim.take_change() {
            self.link(&members);
            self.shared.members.send_replace(Arc::new(members));
            self.pass_on_evictions();
            self.show_joined();
        }
        for event in self.swim.take_events() {
            tracing::info!("{event}");
            // This fails when nobody has subscribed to the events, which is no problem.
            let _ = self.shared.events.send(event);
        }
    }

    fn show_joined(&mut self) {
        let now = Instant::now();
        let facts = self.exchange.facts();
        let facts = facts.borrow();
        let members = Arc::clone(&self.shared.members.borrow());
        let is_current =
            |facts: &NodeFacts| members.get(facts.run().node).is_some_and(|member| member.run == facts.run());
        let joined = self.swim.joined(|node| facts.of(node).is_some_and(is_current), now);
        self.shared.joined.send_if_modified(|before| {
            if *before != joined {
                tracing::info!("{joined}");
            }
            std::mem::replace(before, joined) != joined
        });
    }

    /// Passes the addresses of all nodes to `links`, through which this node calls them. Removes a node that has left,
    /// and a dead one after a long time or when another node has its address.
    fn link(&mut self, members: &Members) {
        let now = Instant::now();
        let is_taken = |addr| members.nodes.values().any(|other| other.addr == addr && other.state.is_live());
        for member in members.nodes.values().filter(|member| member.run.node != members.me) {
            let node = member.run.node;
            let is_over = match member.state {
                MemberState::Alive | MemberState::Suspect => false,
                MemberState::Left(_) => true,
                MemberState::Dead(since) => now.saturating_duration_since(since) > DEAD_LINKED || is_taken(member.addr),
            };
            if is_over || member.addr.port() == 0 {
                if self.linked.remove(&node).is_some() {
                    self.links.forget_peer(node);
                }
            } else if self.linked.insert(node, (member.run, member.addr)) != Some((member.run, member.addr)) {
                self.links.set_peer(member.run, member.addr);
                self.introduce(member.run, None);
            }
        }
    }

    fn on_tick(&mut self) {
        let now = Instant::now();
        let members = Arc::clone(&self.shared.members.borrow());
        self.link(&members);
        self.show_joined();
        self.add_known_from_facts();
        let mut problems = self.swim.problems(now);
        if let Some(by) = self.exchange.uncalled_by()
            && let Some(member) = members.get(members.me)
        {
            problems.push(Problem::NoCalls { advertised: member.addr, by });
        }
        self.logged_problems.retain(|_, when| now.duration_since(*when) < WARN_EVERY);
        for problem in &problems {
            let text = problem.to_string();
            if let Entry::Vacant(entry) = self.logged_problems.entry(text) {
                tracing::warn!("{}", entry.key());
                entry.insert(now);
            }
        }
        *self.shared.problems.lock() = problems;
        *self.shared.missing_seeds.lock() = self.swim.missing_seeds(now);
        let counts = self.swim.counts();
        *self.shared.packets.lock() =
            Packets { sent: counts.sent, taken: counts.taken, refused: counts.refused.clone() };
    }

    /// Adds nodes to the list of members if they are known only from the values that they have shared by gossip.
    fn add_known_from_facts(&mut self) {
        let facts = self.exchange.facts();
        let facts = facts.borrow();
        let members = self.swim.members();
        let unknown = facts.iter().filter(|facts| members.get(facts.run().node).is_none());
        let address = |facts: &NodeFacts| std::str::from_utf8(facts.get(ADDRESS)?).ok()?.parse().ok();
        let unknown: Vec<_> = unknown.filter_map(|facts| Some((facts.run(), address(facts)?))).collect();
        self.swim.add_dead(Instant::now(), &unknown);
    }

    fn evict(&mut self, node: NodeId) -> Result<(), EvictError> {
        let members = self.swim.members();
        if node == members.me {
            return Err(EvictError::Myself);
        }
        let run = members.get(node).ok_or(EvictError::Unknown(node))?.run;
        self.on_evicted(&[run]);
        Ok(())
    }

    fn on_evicted(&mut self, runs: &[NodeRun]) {
        self.swim.on_evicted(Instant::now(), runs);
        // The list of members does not change if a node is dead already.
        self.pass_on_evictions();
    }

    fn pass_on_evictions(&mut self) {
        let evicted = self.swim.evictions();
        if evicted != self.evicted {
            let mut value = BytesMut::new();
            for run in &evicted {
                value.put_u64(run.node.0);
                value.put_u64(run.incarnation.0);
            }
            if let Err(error) = self.exchange.write(EVICTED, Some(value.freeze())) {
                tracing::warn!(%error, "can't report to the other nodes which nodes were evicted: {error}");
            }
            self.evicted = evicted;
        }
    }

    fn on_facts(&mut self) {
        let evicted = self.exchange.facts().borrow().evicted();
        self.on_evicted(&evicted);
        self.show_joined();
    }

    async fn leave(&mut self) {
        self.swim.leave(Instant::now());
        for _ in 0..FAREWELLS {
            self.send();
            self.show();
            tokio::time::sleep(Duration::from_millis(100)).await;
            self.swim.farewell(Instant::now());
        }
        self.send();
    }
}

/// Waits for the next node that introduces itself. Never returns if the nodes don't need this.
async fn next_introduced(introductions: &mut Option<(Secret, mpsc::Receiver<Introduced>)>) -> Option<Introduced> {
    match introductions {
        Some((_, introduced)) => introduced.recv().await,
        None => std::future::pending().await,
    }
}
