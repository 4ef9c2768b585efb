//! Sends the commands of a node that has no replica of the range to the leader, in order, and repeats them until the
//! leader has answered them.

use super::client::Client;
use super::merge::merges;
use super::proposer::{LOOK, UsedGroup};
use super::remote::{Leader, head};
use super::resend::Resend;
use crate::raft::wire::{self, Refusal, kind};
use crate::raft::{ENTRIES_KEPT, Failed, Origin, OutcomeReceiver, Proposal, read_outcome};
use base_rpc::CallError;
use bytes::Bytes;
use futures_util::stream::FuturesOrdered;
use futures_util::{FutureExt, StreamExt};
use std::pin::Pin;
use std::sync::Arc;
use tokio::time::{MissedTickBehavior, interval};

/// Answer of a leader to a log entry that was sent to it.
type Answer = (Leader, Origin, Result<Bytes, CallError>);

/// Sends the commands of this node to the leader of a range, as long as this node has no replica that has caught up.
pub(super) struct RemoteProposer<'a> {
    client: &'a Arc<Client>,
    leader: Option<Leader>,
    /// Answers to the log entries that were sent since the last repetition, in the order of the entries.
    answers: FuturesOrdered<Pin<Box<dyn Future<Output = Answer> + Send>>>,
    resend: Resend,
}

impl<'a> RemoteProposer<'a> {
    pub(super) fn new(client: &'a Arc<Client>) -> Self {
        Self { client, leader: None, answers: FuturesOrdered::new(), resend: Resend::new(&client.shared.config) }
    }

    /// Proposes entries until this node has a replica that has caught up, and all entries have their outcome.
    pub(super) async fn run(mut self, used: &mut UsedGroup) {
        let client = self.client;
        let mut leaders = client.remote.leaders();
        let mut look = interval(LOOK);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut caught_up = std::pin::pin!(client.caught_up());
        let mut finding = std::pin::pin!(client.remote.keep_finding_leader(&client.shared));
        let mut has_replica = false;
        client.queue.open();
        loop {
            let leader = *leaders.borrow_and_update();
            if let Some(leader) = leader {
                used.change_to(leader.range, true, client);
                client.propose_to(leader.range);
            }
            let progress = client.session.progress();
            if has_replica && progress.unsettled == 0 {
                // The leader may have answered commands that the replica has not applied yet.
                if client.linearize().await.is_ok() {
                    return;
                }
                has_replica = false;
                caught_up.set(client.caught_up());
            }
            let config = &client.shared.config;
            self.resend.follow(&progress, false, leader != self.leader, config);
            self.leader = leader;
            if self.resend.doubts(&progress, leader.is_some(), config) {
                client.remote.doubt();
            }
            let unsettled = self.send_all(progress.unsettled, if has_replica { 0 } else { ENTRIES_KEPT });
            let again = self.resend.again;
            let open = leader.is_some() && again.is_none() && !has_replica && unsettled < ENTRIES_KEPT;
            let idle = client.queue.depth().0 == 0;
            let only_many = open && self.only_many(unsettled);
            tokio::select! {
                () = client.session.changed() => {}
                () = client.queue.filled(only_many), if open || idle => {}
                Some(answer) = self.answers.next(), if !self.answers.is_empty() => self.answered(answer),
                _ = leaders.changed() => {}
                () = &mut finding => {}
                () = &mut caught_up, if !has_replica => has_replica = true,
                () = Resend::pause(again) => {}
                _ = look.tick(), if !idle || unsettled > 0 => client.expire(),
            }
        }
    }

    /// Sends the entries that the leader has not received yet, and then new ones until `window` entries are waiting for
    /// their outcome. Returns the number of entries that wait.
    fn send_all(&mut self, mut unsettled: usize, window: usize) -> usize {
        let client = self.client;
        let (Some(leader), None) = (self.leader, self.resend.again) else { return unsettled };
        if self.resend.cursor == 0 {
            client.expire();
            // The leader answers the repeated entries too. An older answer may never come.
            self.answers = FuturesOrdered::new();
        }
        for (seq, proposal) in client.session.after(self.resend.cursor) {
            self.send(leader, seq, &proposal);
        }
        while unsettled < window
            && client.queue.is_filled(self.only_many(unsettled))
            && let Some(entry) = client.queue.take()
        {
            let (seq, proposal) = client.session.begin(entry, client.shared.clock.wall());
            unsettled += 1;
            self.send(leader, seq, &proposal);
        }
        unsettled
    }

    /// Returns whether a few commands have to wait until the outcome of the `unsettled` entries is known. They do if
    /// the leader merges proposals, see `merge.rs`.
    fn only_many(&self, unsettled: usize) -> bool {
        merges(self.client.spec.id, &self.client.shared) && self.resend.has_just_sent(unsettled)
    }

    fn send(&mut self, leader: Leader, seq: u64, proposal: &Proposal) {
        let Ok(Some(origin)) = proposal.origin() else { return };
        self.resend.sends(seq);
        let shared = &self.client.shared;
        let mut body = head(shared, leader, kind::PROPOSE, proposal.0.len());
        proposal.put_remote(&mut body);
        let call = shared.network.call_leader(leader.node, shared.network.for_readers(body), shared.config.deadline);
        self.answers.push_back(call.map(move |called| (leader, origin, called)).boxed());
    }

    /// Handles the answer of a leader to an entry. If the leader did not apply the entry, all entries without an
    /// outcome are sent again.
    fn answered(&mut self, (leader, origin, called): Answer) {
        let read = |bytes| Ok(read_outcome(wire::read_reply(bytes)?)?);
        match called.map_err(Failed::from).and_then(read) {
            Ok((outcome, full_disk)) => {
                self.client.remote.set_full_disk(full_disk);
                self.client.session.settled(vec![(origin, outcome)]);
            }
            Err(failed) => {
                let next = match failed {
                    Failed::Refused(Refusal::NotLeader(next)) => next,
                    Failed::Refused(_) | Failed::Call(_) => None,
                };
                self.client.remote.is_wrong(leader, next);
                self.answers = FuturesOrdered::new();
                self.resend.refused_elsewhere();
            }
        }
    }
}
