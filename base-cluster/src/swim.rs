//! Cluster membership by the SWIM protocol, without I/O and without a clock: packets, times and commands go in;
//! packets, the list of members and events come out.
//!
//! The library foca (SWIM with suspicion) decides which nodes are alive. It talks only to nodes whose identity it
//! knows. Therefore `discovery` adds messages that ask an address which node is there. With them, `discovery` regularly
//! searches for missing nodes. Without this search, two halves of a cluster that have declared each other dead would
//! wait for each other for ever. This module also encrypts all packets.

mod discovery;
mod effects;
#[cfg(test)]
mod swim_test;
mod view;

use self::discovery::SEARCH_PAUSE;
use self::effects::{Effects, Notice, config};
use self::view::{GOSSIP_COMPLETE_AFTER, TIME_TO_OBJECT};
use crate::member::{Joined, Member, MemberEvent, MemberState, Members};
use crate::options::Secret;
use crate::peer::Peer;
use crate::problem::Problem;
use crate::seal::{Kind, Refusal, Seal};
use crate::seeds::{MissingSeed, Resolved, Seeds};
use base_types::{NodeId, NodeRun};
use bytes::Bytes;
use foca::{Foca, NoCustomBroadcast, PostcardCodec, State, Timer};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

/// Time within which some other node probes a member, at timing factor 1.
const PROBED_WITHIN: Duration = Duration::from_millis(1200);

/// State of one node in the membership protocol.
pub(crate) struct Swim {
    foca: Foca<Peer, PostcardCodec, SmallRng, NoCustomBroadcast>,
    effects: Effects,
    seal: Seal,
    seeds: Seeds,
    rng: SmallRng,
    me: Peer,
    standing: Standing,
    /// Time of the next search for missing nodes.
    search_at: Instant,
    /// Sender of the last packet that was meant for an earlier process at this address.
    caller: Option<SocketAddr>,
    /// Time until which this node counts as looking, because the nodes of a slow cluster probe it less often.
    looks_until: Instant,
    started: Instant,
    renewed: Option<Instant>,
    active_since: Option<Instant>,
    /// Time at which this node lost contact with all others; `None` while another node is alive.
    alone_since: Option<Instant>,
    /// Set while other nodes answer to the source address of our packets, but nothing arrives at the advertised
    /// address. Contains the time at which this began, and that source address.
    unheard: Option<(Instant, SocketAddr)>,
    twin: Option<(Instant, SocketAddr)>,
    welcomes: (Instant, u32),
    /// Processes from which packets have arrived, and that have not proven themselves with a certificate yet, with the
    /// source address of the packet.
    strangers: BTreeMap<NodeRun, SocketAddr>,
    env: String,
    view: Members,
    /// Time since which foca has listed each node as suspected or down, as long as the node is live in `view`.
    doubted: BTreeMap<NodeId, Instant>,
    time_to_object: Duration,
    changed: bool,
    events: Vec<MemberEvent>,
    counts: Counts,
}

/// Settings of the membership protocol.
pub(crate) struct SwimOptions<'a> {
    pub(crate) me: NodeRun,
    pub(crate) advertised: SocketAddr,
    pub(crate) env: &'a str,
    pub(crate) secrets: &'a [Secret],
    /// Whether `secrets` contains only a random secret of this node, which it gives to nodes with a certificate.
    pub(crate) is_certified: bool,
    pub(crate) seeds: &'a [String],
    pub(crate) timing_factor: u32,
    /// Seed of all random numbers. `salt` must differ at each start of the node.
    pub(crate) chance: u64,
    pub(crate) salt: u64,
}

/// Numbers of gossip packets that were used, sent and refused.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    pub(crate) taken: u64,
    pub(crate) sent: u64,
    pub(crate) refused: BTreeMap<Refusal, u64>,
}

/// Relation of this node to the cluster, as it follows from gossip.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Standing {
    /// Another node knows this one.
    Active,
    /// No other node knows this one yet, or any more.
    Outside,
    /// This node has left the cluster.
    Left(Instant),
    /// This node must stay out of the cluster until it is restarted.
    Fenced(Instant, Problem),
}

const PROBLEM_AFTER: Duration = Duration::from_millis(4500);
const UNHEARD_AFTER: Duration = Duration::from_secs(3);
/// Delay at which a late timer shows that this process was stopped or got no CPU time. All timers are then postponed,
/// so that the other nodes get their full time to answer.
const LATE: Duration = Duration::from_secs(1);
const TWIN_FOR: Duration = Duration::from_secs(60);
/// Maximum number of strangers that wait for their introduction.
const STRANGERS: usize = 64;

impl Swim {
    pub(crate) fn new(options: &SwimOptions<'_>, now: Instant) -> Self {
        let me = Peer::new(options.me, options.salt, options.advertised);
        let mut rng = SmallRng::seed_from_u64(options.chance);
        let foca = Foca::new(me, config(options.timing_factor.max(1)), SmallRng::from_rng(&mut rng), PostcardCodec);
        let myself = Member { run: options.me, addr: me.addr, state: MemberState::Alive, rpc: None };
        let mut seal = Seal::new(options.env, options.secrets, options.me, options.salt);
        if options.is_certified {
            seal.require_introductions();
        }
        Self {
            foca,
            effects: Effects::new(now),
            seal,
            seeds: Seeds::new(options.seeds, now),
            rng,
            me,
            standing: Standing::Outside,
            search_at: now,
            caller: None,
            looks_until: now + PROBED_WITHIN * options.timing_factor.saturating_sub(1),
            started: now,
            renewed: None,
            active_since: None,
            alone_since: Some(now),
            unheard: None,
            twin: None,
            welcomes: (now, 0),
            strangers: BTreeMap::new(),
            env: options.env.to_owned(),
            view: Members { me: options.me.node, nodes: [(options.me.node, myself)].into() },
            doubted: BTreeMap::new(),
            time_to_object: TIME_TO_OBJECT * options.timing_factor.max(1),
            changed: true,
            events: vec![MemberEvent::Up(options.me)],
            counts: Counts::default(),
        }
    }

    /// Returns the time at which [`Swim::on_time`] must be called next.
    pub(crate) fn next(&self) -> Instant {
        self.effects.timers.first_key_value().map_or(self.search_at, |((due, _), _)| self.search_at.min(*due))
    }

    /// Runs all timers of the membership protocol that are due at `now`.
    pub(crate) fn on_time(&mut self, now: Instant) {
        self.effects.now = now;
        if let Some(late) = now.checked_duration_since(self.next()).filter(|late| *late > LATE) {
            let timers = std::mem::take(&mut self.effects.timers);
            // The additional 0.1 s give time to read the packets that wait in the socket.
            let late = late + LATE / 10;
            self.effects.timers = timers.into_iter().map(|((due, n), timer)| ((due + late, n), timer)).collect();
        }
        while let Some(entry) = self.effects.timers.first_entry()
            && entry.key().0 <= now
        {
            let timer = entry.remove();
            if self.is_refuted(&timer) {
                continue;
            }
            self.run_foca(|foca, effects| foca.handle_timer(timer, effects));
            self.flush();
        }
        if now >= self.search_at {
            self.search();
        }
        self.refresh();
    }

    /// Returns whether a timer would declare a node dead that is no longer suspected. foca 2.0 would report this to the
    /// node, even if the node has refuted the suspicion.
    fn is_refuted(&self, timer: &Timer<Peer>) -> bool {
        let Timer::ChangeSuspectToDown { member_id, incarnation, .. } = timer else { return false };
        !self.foca.iter_members().any(|member| {
            (member.id(), member.incarnation(), member.state()) == (member_id, *incarnation, State::Suspect)
        })
    }

    /// Handles a received gossip packet, which is decrypted in place.
    pub(crate) fn on_packet(&mut self, now: Instant, from: SocketAddr, packet: &mut [u8]) -> Result<(), Refusal> {
        self.effects.now = now;
        let length = packet.len();
        let claimed = Seal::sender_of(packet);
        let mut is_stranger = false;
        let done = self.seal.open(packet).and_then(|opened| {
            let sender = (opened.from, opened.salt);
            is_stranger = !opened.is_proven;
            match (opened.kind, opened.body) {
                // A proxy in front of the nodes sent our own question back to us. The next one may reach another node.
                _ if sender == (self.me.run(), self.me.salt) => Ok(()),
                _ if opened.from.node == self.me.node() && opened.is_proven => {
                    if opened.from.incarnation < self.me.run().incarnation {
                        return Err(Refusal::Replayed);
                    }
                    self.twin = Some((now, from));
                    Err(Refusal::Twin)
                }
                (Kind::Hello, body) => self.on_hello(from, sender, body, length),
                (Kind::Welcome, body) => self.on_welcome(sender, body),
                (Kind::Gossip, body) => self.on_gossip(body),
            }
        });
        if (is_stranger || done == Err(Refusal::Secret))
            && let Some(run) = claimed.filter(|run| run.node != self.me.node())
            && self.strangers.len() < STRANGERS
        {
            self.strangers.insert(run, from);
        }
        match done {
            Ok(()) => self.counts.taken += 1,
            Err(refusal) => {
                *self.counts.refused.entry(refusal).or_default() += 1;
                self.seeds.refused(from, refusal);
                if refusal == Refusal::Misdirected {
                    self.caller = Some(from);
                    self.search_at = self.search_at.min(now + SEARCH_PAUSE / 4);
                }
            }
        }
        self.flush();
        self.refresh();
        done
    }

    fn on_gossip(&mut self, body: &[u8]) -> Result<(), Refusal> {
        if matches!(self.standing, Standing::Left(_) | Standing::Fenced(..)) {
            return Ok(());
        }
        self.unheard = None;
        match self.foca.handle_data(body, &mut self.effects) {
            Err(foca::Error::Decode(_) | foca::Error::MalformedPacket | foca::Error::DataTooBig) => {
                Err(Refusal::Malformed)
            }
            Err(error) => {
                tracing::debug!(%error, "the SWIM library foca reports an error");
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    fn send(&mut self, to: SocketAddr, packet: Bytes) {
        self.counts.sent += 1;
        self.effects.packets.push((to, packet));
    }

    /// Encrypts the packets of the SWIM library foca, and handles its notifications.
    fn flush(&mut self) {
        for notice in std::mem::take(&mut self.effects.notices) {
            self.on_notice(notice);
        }
        for (peer, data) in std::mem::take(&mut self.effects.gossip) {
            if peer.addr.port() != 0 && !matches!(self.standing, Standing::Fenced(..)) {
                let packet = self.seal.seal(Kind::Gossip, (peer.node(), peer.salt), &data);
                self.send(peer.addr, packet);
            }
        }
    }

    fn on_notice(&mut self, notice: Notice) {
        let now = self.effects.now;
        if matches!(self.standing, Standing::Left(_) | Standing::Fenced(..)) {
            return;
        }
        self.active_since = None;
        match notice {
            Notice::Active => {
                self.standing = Standing::Active;
                self.active_since = Some(now);
                self.unheard = None;
            }
            Notice::Outside => {
                self.standing = Standing::Outside;
                self.search_at = now + Duration::from_millis(self.rng.random_range(0..300));
            }
            Notice::Renewed => {
                self.standing = Standing::Outside;
                let again = self.renewed.is_some_and(|before| now.saturating_duration_since(before) < SEARCH_PAUSE);
                // Ask at once, because the answer says whether this node may return to the cluster at all.
                self.search_at = if again { now + SEARCH_PAUSE } else { now };
                self.renewed = Some(now);
            }
        }
    }

    fn run_foca(
        &mut self,
        act: impl FnOnce(
            &mut Foca<Peer, PostcardCodec, SmallRng, NoCustomBroadcast>,
            &mut Effects,
        ) -> Result<(), foca::Error>,
    ) {
        if let Err(error) = act(&mut self.foca, &mut self.effects) {
            tracing::debug!(%error, "the SWIM library foca reports an error");
        }
    }

    /// Returns the first known node for which `is_wanted` returns true. The node may be dead.
    fn known(&self, is_wanted: impl Fn(&Peer) -> bool) -> Option<Peer> {
        self.foca.iter_membership_state().map(foca::Member::id).find(|peer| is_wanted(peer)).copied()
    }

    fn fence(&mut self, problem: Problem) {
        if !matches!(self.standing, Standing::Left(_) | Standing::Fenced(..)) {
            self.standing = Standing::Fenced(self.effects.now, problem);
            // Without timers this node sends no more packets.
            self.effects.timers.clear();
        }
    }

    /// Replaces the addresses of the seeds after a name resolution.
    pub(crate) fn on_resolved(&mut self, now: Instant, seeds: Vec<Resolved>) {
        if self.seeds.resolved(seeds) {
            self.search_at = self.search_at.min(now);
        }
    }

    /// Announces that this node leaves the cluster. Call [`Swim::farewell`] a few times after it.
    pub(crate) fn leave(&mut self, now: Instant) {
        self.effects.now = now;
        if matches!(self.standing, Standing::Left(_) | Standing::Fenced(..)) {
            return;
        }
        let left = self.foca.identity().leaving();
        self.run_foca(|foca, effects| {
            foca.change_identity(left, &mut *effects).and_then(|()| foca.leave_cluster(effects))
        });
        self.flush();
        self.standing = Standing::Left(now);
        self.refresh();
    }

    /// Repeats that this node leaves the cluster, because packets can get lost.
    pub(crate) fn farewell(&mut self, now: Instant) {
        self.effects.now = now;
        self.run_foca(|foca, effects| foca.gossip(effects));
        self.flush();
    }

    /// Evicts processes of nodes: all nodes treat them as dead, whatever these processes send.
    pub(crate) fn on_evicted(&mut self, now: Instant, runs: &[NodeRun]) {
        self.effects.now = now;
        let known: BTreeSet<_> = self.evictions().into_iter().collect();
        for run in runs.iter().filter(|run| !known.contains(run)) {
            if run.node == self.me.node() {
                if run.incarnation >= self.me.run().incarnation {
                    self.fence(Problem::Evicted);
                }
                continue;
            }
            let peer = self.known(|peer| peer.run() == *run);
            let peer = peer.unwrap_or_else(|| Peer::new(*run, 0, SocketAddr::from(([0, 0, 0, 0], 0))));
            let down = foca::Member::down(peer.evicted());
            self.run_foca(|foca, effects| foca.apply_many(std::iter::once(down), true, effects));
        }
        self.flush();
        self.refresh();
    }

    /// Returns all evictions that are known and still in force.
    pub(crate) fn evictions(&self) -> Vec<NodeRun> {
        let peers = self.foca.iter_membership_state().map(foca::Member::id);
        peers.filter(|peer| peer.is_evicted()).map(Peer::run).collect()
    }

    /// Returns the gossip packets to send, and removes them from the queue.
    pub(crate) fn take_packets(&mut self) -> Vec<(SocketAddr, Bytes)> {
        std::mem::take(&mut self.effects.packets)
    }

    /// Returns the processes that have sent packets without having proven themselves, and forgets them.
    pub(crate) fn take_strangers(&mut self) -> BTreeMap<NodeRun, SocketAddr> {
        std::mem::take(&mut self.strangers)
    }

    /// Accepts the packets of a node that has proven itself with a certificate, see [`Seal::introduce`], and looks for
    /// it at once.
    pub(crate) fn introduce(&mut self, now: Instant, node: NodeId, secret: Option<&Secret>) {
        self.seal.introduce(node, secret, &self.env);
        self.search_at = self.search_at.min(now);
    }

    /// Returns the membership events since the last call.
    pub(crate) fn take_events(&mut self) -> Vec<MemberEvent> {
        std::mem::take(&mut self.events)
    }

    /// Returns the list of members if it has changed since the last call.
    pub(crate) fn take_change(&mut self) -> Option<Members> {
        std::mem::take(&mut self.changed).then(|| self.view.clone())
    }

    pub(crate) fn members(&self) -> &Members {
        &self.view
    }

    pub(crate) fn counts(&self) -> &Counts {
        &self.counts
    }

    pub(crate) fn joined(&mut self, known: impl Fn(NodeId) -> bool, now: Instant) -> Joined {
        if now < self.looks_until {
            return Joined::Looking { since: self.started };
        }
        self.seeds.joined(&self.view, known, now)
    }

    /// Returns the seeds that have not answered in the 10 s since this node joined the cluster, or later.
    pub(crate) fn missing_seeds(&self, now: Instant) -> Vec<MissingSeed> {
        match self.active_since {
            Some(since) if now.saturating_duration_since(since) >= GOSSIP_COMPLETE_AFTER => {
                self.seeds.missing(&self.view)
            }
            _ => Vec::new(),
        }
    }

    pub(crate) fn problems(&self, now: Instant) -> Vec<Problem> {
        let mut problems = Vec::new();
        let for_so_long = |since: Instant, time| now.saturating_duration_since(since) >= time;
        if let Standing::Fenced(_, problem) = &self.standing {
            problems.push(problem.clone());
        } else if self.alone_since.is_some_and(|since| for_so_long(since, PROBLEM_AFTER))
            && self.unheard.is_none()
            && let Some(tried) = self.seeds.failures(&self.view)
        {
            problems.push(Problem::NoSeed { tried });
        }
        if let Some((since, seen_as)) = self.unheard
            && for_so_long(since, UNHEARD_AFTER)
        {
            problems.push(Problem::AdvertisedAddress { advertised: self.me.addr, seen_as });
        }
        if let Some((when, from)) = self.twin
            && !for_so_long(when, TWIN_FOR)
        {
            problems.push(Problem::Twin { from });
        }
        problems
    }
}
