//! Updates the list of cluster members from the state of the SWIM library foca, and from the values that nodes share.

use super::{Standing, Swim};
use crate::member::{Member, MemberEvent, MemberState};
use crate::peer::Peer;
use crate::problem::Problem;
use base_types::{NodeId, NodeRun};
use foca::State;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

/// Time after joining within which gossip about each live node should have arrived here. A node that gossip has not
/// mentioned by then is considered dead.
pub(super) const GOSSIP_COMPLETE_AFTER: Duration = Duration::from_secs(10);

/// Minimum time for which a node is suspected here before the report of its death counts. A node that returns from a
/// partition reports the deaths of healthy nodes, which object in this time. A real death is not delayed, because it
/// follows a longer suspicion.
pub(super) const TIME_TO_OBJECT: Duration = Duration::from_millis(1200);

impl Swim {
    /// Updates the list of members from the state of the SWIM library foca, and records an event for each change.
    pub(super) fn refresh(&mut self) {
        let now = self.effects.now;
        let me = self.me.run();
        let is_out = |peer: &Peer| peer.is_evicted() && peer.run().incarnation >= me.incarnation;
        if self.foca.iter_membership_state().any(|member| member.id().node() == me.node && is_out(member.id())) {
            self.fence(Problem::Evicted);
        }
        let view = &mut self.view;
        for member in self.foca.iter_membership_state().filter(|member| member.id().node() != me.node) {
            let peer = member.id();
            let before = view.nodes.get(&peer.node()).cloned();
            let same = before.as_ref().filter(|before| before.run == peer.run());
            let is_doubted = member.state() != State::Alive && same.is_some_and(|before| before.state.is_live());
            let may_object = if is_doubted {
                now < *self.doubted.entry(peer.node()).or_insert(now) + self.time_to_object
            } else {
                self.doubted.remove(&peer.node());
                false
            };
            let state = match (member.state(), same.map(|before| before.state)) {
                (_, Some(state @ MemberState::Left(_))) => state,
                _ if peer.left => MemberState::Left(now),
                (State::Down, Some(state @ MemberState::Dead(_))) => state,
                (State::Down, _) if may_object && !peer.is_evicted() => MemberState::Suspect,
                (State::Down, _) => MemberState::Dead(now),
                (State::Alive, _) => MemberState::Alive,
                (State::Suspect, _) => MemberState::Suspect,
            };
            let rpc = same.and_then(|before| before.rpc);
            let after = Member { run: peer.run(), addr: peer.addr, state, rpc };
            if before.as_ref() == Some(&after) {
                continue;
            }
            if let Some(before) = before.as_ref().filter(|before| before.run != after.run && before.state.is_live()) {
                self.events.push(MemberEvent::Dead(before.run));
            }
            let was_live = same.map(|before| before.state.is_live());
            match state {
                MemberState::Alive | MemberState::Suspect if was_live != Some(true) => {
                    self.events.push(MemberEvent::Up(after.run));
                }
                MemberState::Dead(_) if was_live != Some(false) => self.events.push(MemberEvent::Dead(after.run)),
                MemberState::Left(_) if same.map(|before| before.state) != Some(state) => {
                    self.events.push(MemberEvent::Left(after.run));
                }
                _ => {}
            }
            view.nodes.insert(peer.node(), after);
            self.changed = true;
        }
        let mine = match self.standing {
            Standing::Active | Standing::Outside => MemberState::Alive,
            Standing::Left(since) => MemberState::Left(since),
            Standing::Fenced(since, _) => MemberState::Dead(since),
        };
        if let Some(member) = view.nodes.get_mut(&me.node)
            && member.state != mine
        {
            member.state = mine;
            self.changed = true;
            let ended =
                if matches!(mine, MemberState::Left(_)) { MemberEvent::Left(me) } else { MemberEvent::Dead(me) };
            self.events.push(ended);
        }
        self.alone_since =
            if view.live_peers().next().is_some() { None } else { Some(self.alone_since.unwrap_or(now)) };
    }

    /// Adds nodes that are known only from the values that they have shared, and marks them as dead. SWIM mentions only
    /// live nodes, and it has not mentioned these in the 10 s since this node joined.
    pub(crate) fn add_dead(&mut self, now: Instant, nodes: &[(NodeRun, SocketAddr)]) {
        if self.active_since.is_none_or(|since| now.saturating_duration_since(since) < GOSSIP_COMPLETE_AFTER) {
            return;
        }
        for (run, addr) in nodes.iter().filter(|(run, _)| run.node != self.me.node()) {
            self.view.nodes.entry(run.node).or_insert_with(|| {
                self.changed = true;
                self.events.push(MemberEvent::Dead(*run));
                Member { run: *run, addr: *addr, state: MemberState::Dead(now), rpc: None }
            });
        }
    }

    /// Records whether a node answers calls.
    pub(crate) fn set_rpc(&mut self, node: NodeId, answers: bool) {
        if let Some(member) = self.view.nodes.get_mut(&node)
            && member.rpc != Some(answers)
        {
            member.rpc = Some(answers);
            self.changed = true;
        }
    }
}
