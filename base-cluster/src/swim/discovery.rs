//! Search for missing nodes: *hello* asks which node is at an address, and *welcome* answers.

use super::{Standing, Swim};
use crate::member::MemberState;
use crate::peer::Peer;
use crate::problem::Problem;
use crate::seal::{HEADER, Kind, Refusal, TAG};
use base_types::{NodeId, NodeRun};
use rand::RngExt;
use rand::seq::SliceRandom;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

/// Question to an address: which node has this address? It is padded, so that the answer is never longer than the
/// question.
#[derive(Serialize, Deserialize)]
struct Hello {
    token: u32,
}

#[derive(Serialize, Deserialize)]
struct Welcome {
    token: u32,
    /// Identity of the node that answers.
    peer: Peer,
    /// Source address of the [`Hello`], as the answering node saw it.
    seen_as: SocketAddr,
    /// Identity under which the answering node knows the asking one, if it does.
    known: Option<Peer>,
}

/// Length of the body of a [`Hello`], in bytes. The body of a [`Welcome`] has 138 bytes at most.
const HELLO_LENGTH: usize = 144;
/// Maximum number of [`Hello`] questions that a node answers per second.
const WELCOMES_PER_SECOND: u32 = 256;
/// Pause between two searches. `RangeBootstrapBalancer` lets empty seeds wait for longer than this before they found a
/// cluster.
pub(super) const SEARCH_PAUSE: Duration = Duration::from_secs(1);
/// Number of dead nodes to which each search sends a [`Hello`].
const DEAD_ASKED: usize = 3;

impl Swim {
    pub(super) fn on_hello(
        &mut self,
        from: SocketAddr,
        (run, salt): (NodeRun, u64),
        body: &[u8],
        length: usize,
    ) -> Result<(), Refusal> {
        let hello: Hello = decode(body)?;
        if matches!(self.standing, Standing::Left(_) | Standing::Fenced(..)) {
            return Ok(());
        }
        let (since, count) = &mut self.welcomes;
        if self.effects.now.saturating_duration_since(*since) >= Duration::from_secs(1) {
            (*since, *count) = (self.effects.now, 0);
        }
        *count += 1;
        if *count > WELCOMES_PER_SECOND {
            return Err(Refusal::Flood);
        }
        let known = self.known(|peer| peer.node() == run.node);
        let welcome = Welcome { token: hello.token, peer: *self.foca.identity(), seen_as: from, known };
        if let Ok(body) = postcard::to_vec(&welcome)
            && HEADER + body.len() + TAG <= length
        {
            let packet = self.seal.seal(Kind::Welcome, (run.node, salt), &body);
            self.send(from, packet);
        }
        Ok(())
    }

    pub(super) fn on_welcome(&mut self, sender: (NodeRun, u64), body: &[u8]) -> Result<(), Refusal> {
        let welcome: Welcome = decode(body)?;
        let peer = welcome.peer;
        if (peer.run(), peer.salt) != sender {
            return Err(Refusal::Malformed);
        }
        self.seeds.answered(welcome.token, peer.node());
        if let Some(known) = welcome.known.filter(|known| known.node() == self.me.node()) {
            let (mine, theirs) = (self.me.run().incarnation, known.run().incarnation);
            if theirs > mine {
                self.fence(Problem::Superseded { mine, known: theirs });
            } else if theirs == mine && known.is_evicted() {
                self.fence(Problem::Evicted);
            } else if theirs == mine && known.salt != self.me.salt {
                self.fence(Problem::Twin { from: known.addr });
            }
        }
        match self.standing {
            Standing::Active => {}
            Standing::Outside => _ = self.unheard.get_or_insert((self.effects.now, welcome.seen_as)),
            Standing::Left(_) | Standing::Fenced(..) => return Ok(()),
        }
        let is_met = self.foca.iter_members().any(|member| member.id() == &peer);
        if !is_met || self.standing == Standing::Outside {
            self.run_foca(|foca, effects| foca.announce(peer, effects));
        }
        Ok(())
    }

    /// Sends [`Hello`] questions to find missing nodes. While this node is alone, it asks all seeds and all addresses
    /// that it ever knew. Otherwise it asks the seeds at which no live node was found, and a few dead nodes. It also
    /// asks a node that probes an earlier process at this address.
    pub(super) fn search(&mut self) {
        let outside = match self.standing {
            Standing::Outside => true,
            Standing::Active => false,
            Standing::Left(_) | Standing::Fenced(..) => {
                self.search_at = self.effects.now + SEARCH_PAUSE;
                return;
            }
        };
        if outside && self.renewed.is_some_and(|at| self.effects.now >= at + 2 * SEARCH_PAUSE) {
            // With a new identity, foca probes nobody until its next update. If all others have died meanwhile, none
            // comes, and they would stay alive for ever.
            self.run_foca(|foca, effects| foca.apply_many(std::iter::empty(), false, effects));
            self.flush();
        }
        let mut targets: BTreeMap<SocketAddr, u32> = self.seeds.unmet(&self.view).collect();
        let evicted: BTreeSet<_> = self.evictions().into_iter().map(|run| run.node).collect();
        let others = self.view.nodes.values().filter(|member| {
            let is_wanted = if outside { true } else { !member.state.is_live() };
            let run = member.run.node;
            is_wanted && run != self.view.me && !matches!(member.state, MemberState::Left(_)) && !evicted.contains(&run)
        });
        let mut others: Vec<_> = others.map(|member| member.addr).collect();
        let count = if outside { others.len() } else { DEAD_ASKED };
        for address in others.partial_shuffle(&mut self.rng, count).0 {
            targets.entry(*address).or_insert(0);
        }
        // Other nodes look for this address only after they have declared its earlier process dead.
        if let Some(caller) = self.caller.take() {
            targets.entry(caller).or_insert(0);
        }
        for (address, token) in targets {
            self.send_hello(address, token);
        }
        let jitter = self.rng.random_range(0.7..1.0);
        self.search_at = self.effects.now + SEARCH_PAUSE.mul_f64(jitter);
    }

    fn send_hello(&mut self, address: SocketAddr, token: u32) {
        let mut body = [0; HELLO_LENGTH];
        if address.port() != 0 && postcard::to_slice(&Hello { token }, &mut body).is_ok() {
            let packet = self.seal.seal(Kind::Hello, (NodeId(0), 0), &body);
            self.send(address, packet);
        }
    }
}

fn decode<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, Refusal> {
    postcard::take_from_bytes(body).map(|(value, _padding)| value).map_err(|_| Refusal::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::Incarnation;

    #[test]
    fn the_longest_welcome_is_not_longer_than_the_question() {
        let addr: SocketAddr = "[ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff]:65535".parse().unwrap();
        let run = NodeRun { node: NodeId(u64::MAX), incarnation: Incarnation(u64::MAX) };
        let peer = Peer::new(run, u64::MAX, addr).evicted();
        let welcome = Welcome { token: u32::MAX, peer, seen_as: addr, known: Some(peer) };
        assert_eq!(postcard::to_vec(&welcome).unwrap().len(), 138);
        const { assert!(138 <= HELLO_LENGTH) };
    }
}
