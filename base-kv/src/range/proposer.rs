//! Sends the commands of this node to the leader of a range, in order, and repeats them until their outcome is known.

use super::client::Client;
use super::merge::Sender;
use super::remote_proposer::RemoteProposer;
use super::replica::{Phase, Replica};
use super::resend::Resend;
use crate::raft::wire::{self, Address, Refusal, kind};
use crate::raft::{Callback, Failed, Proposal};
use base_kv_api::{MutateError, RangeId, ReplicaId};
use base_rpc::CallFuture;
use base_types::NodeId;
use bytes::BufMut;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use openraft::raft::ClientWriteResult;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{MissedTickBehavior, interval};

/// Interval at which the proposer looks for commands that have waited too long.
pub(super) const LOOK: Duration = Duration::from_millis(50);

type Places = watch::Receiver<Option<Arc<Replica>>>;

/// Proposes the queued commands to the current leader, entry by entry and in order, with a few entries in flight.
pub(super) async fn run(client: Arc<Client>) {
    let mut places = client.places();
    let mut used = UsedGroup::default();
    loop {
        let replica = places.borrow_and_update().clone();
        match replica {
            Some(replica) => {
                used.change_to(replica.range, false, &client);
                Proposer::new(&client, replica).run(&mut places).await;
            }
            None if client.begin_remote() => {
                RemoteProposer::new(&client).run(&mut used).await;
                client.end_remote();
            }
            None => {
                client.expire();
                let idle = client.queue.depth().0 == 0 && client.session.progress().unsettled == 0;
                tokio::select! {
                    _ = places.changed() => {}
                    () = client.remote.told() => {}
                    () = client.queue.filled(false), if idle => {}
                    () = tokio::time::sleep(LOOK), if !idle => {}
                }
            }
        }
    }
}

/// Raft group that this node has used last, and whether it had no replica of it then.
#[derive(Default)]
pub(super) struct UsedGroup(Option<(RangeId, bool)>);

impl UsedGroup {
    /// Records the Raft group that this node uses now. After a recovery, or when the node has joined another cluster,
    /// that group may lack what the node has written and read before.
    pub(super) fn change_to(&mut self, range: RangeId, is_remote: bool, client: &Client) {
        let Some((_, was_remote)) = self.0.replace((range, is_remote)).filter(|(before, _)| *before != range) else {
            return;
        };
        // A group applies the log entries of this node only in the order of their numbers. If it lacks one, it would
        // refuse all later ones. So the node begins a new series of numbers. The queued commands fail too, because they
        // would overtake those that their callers send again.
        client.session.break_chains();
        client.queue.refuse(None, &MutateError::NoLeader);
        client.session.give_up(None);
        if let Some(coproc) = client.coproc().filter(|_| was_remote || is_remote) {
            coproc.lock().on_other_group();
        }
    }
}

/// Sends the commands of this node to a range, as long as the node keeps the same replica of that range.
struct Proposer<'a> {
    client: &'a Arc<Client>,
    replica: Arc<Replica>,
    /// Replica that gets the proposed log entries.
    target: Option<Target>,
    /// Leader that another replica named when it refused an entry because it was not the leader itself.
    hint: Option<(ReplicaId, NodeId)>,
    calls: FuturesUnordered<CallFuture>,
    refused: Arc<Refused>,
    resend: Resend,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    Here,
    There(ReplicaId, NodeId),
}

/// Signal that the replica on this node did not add a proposal to its Raft log, or removed it later, because the log of
/// a new leader has other entries.
#[derive(Default)]
struct Refused {
    any: AtomicBool,
    told: Notify,
}

/// Guard that reports a proposal as refused when it is dropped, unless [`RefusalGuard::not`] was called.
pub(super) struct RefusalGuard(Option<Arc<Refused>>);

impl RefusalGuard {
    pub(super) fn not(mut self) {
        self.0 = None;
    }
}

impl Drop for RefusalGuard {
    fn drop(&mut self) {
        if let Some(refused) = self.0.take() {
            refused.any.store(true, Ordering::Release);
            refused.told.notify_one();
        }
    }
}

impl<'a> Proposer<'a> {
    fn new(client: &'a Arc<Client>, replica: Arc<Replica>) -> Self {
        Self {
            client,
            replica,
            target: None,
            hint: None,
            calls: FuturesUnordered::new(),
            refused: Arc::default(),
            resend: Resend::new(&client.shared.config),
        }
    }

    /// Proposes entries until this node's replica of the range is replaced.
    async fn run(mut self, places: &mut Places) {
        let client = self.client;
        let replica = Arc::clone(&self.replica);
        let mut phase = replica.phase.subscribe();
        let mut look = interval(LOOK);
        look.set_missed_tick_behavior(MissedTickBehavior::Delay);
        client.queue.open();
        client.propose_to(replica.range);
        loop {
            let now_phase = phase.borrow_and_update().clone();
            let target = match now_phase {
                // This replica was stopped because another one replaces it. The queued commands have already been
                // refused.
                Phase::Stopped(_) if places.has_changed().unwrap_or(true) => return,
                Phase::Stopped(cause) => {
                    client.queue.close(&MutateError::Stopped { cause });
                    client.session.give_up(None);
                    // Waiting can't fail, because the sender exists as long as the client.
                    let _ = places.changed().await;
                    return;
                }
                Phase::Leading if client.shared.network.quarantine.holds() => None,
                Phase::Leading => Some(Target::Here),
                Phase::Following(leader) => self.hint.or(leader).map(|(leader, node)| Target::There(leader, node)),
            };
            let progress = client.session.progress();
            let config = &client.shared.config;
            let refused = self.refused.any.swap(false, Ordering::AcqRel);
            self.resend.follow(&progress, refused, target != self.target, config);
            self.target = target;
            // The replies of a leader on another node are not enough to decide whether to send entries again: they can
            // be missing, or come from a leader that was replaced. So only entries that were applied on this node
            // count.
            let is_far = matches!(self.target, Some(Target::There(..)));
            // The leader that another replica named may be the one that does not answer.
            if self.resend.repeats(&progress, is_far, config) && self.hint.take().is_some() {
                continue;
            }
            let window = match self.target {
                Some(Target::Here) => config.entries_in_flight.max(1),
                _ => config.forwards_in_flight.max(1),
            };
            let unsettled = self.send_all(progress.unsettled, window).await;
            let again = self.resend.again;
            let open = self.target.is_some() && again.is_none() && unsettled < window;
            let idle = client.queue.depth().0 == 0;
            let only_many = open && self.only_many(unsettled);
            let refused = Arc::clone(&self.refused);
            tokio::select! {
                () = client.session.changed() => {}
                () = client.queue.filled(only_many), if open || idle => {}
                Some(called) = self.calls.next(), if !self.calls.is_empty() => self.called(called),
                () = refused.told.notified() => {}
                _ = phase.changed() => self.hint = None,
                _ = places.changed() => return,
                () = Resend::pause(again) => {}
                _ = look.tick(), if !idle || unsettled > 0 => client.expire(),
            }
        }
    }

    /// Sends the entries that the leader has not received yet, and then new ones until `window` entries are waiting for
    /// their outcome. Returns the number of entries that wait.
    async fn send_all(&mut self, mut unsettled: usize, window: usize) -> usize {
        let client = self.client;
        let (Some(target), None) = (self.target, self.resend.again) else { return unsettled };
        if self.resend.cursor == 0 {
            // If this process was paused, some entries have expired meanwhile. They must not be sent again.
            client.expire();
        }
        if self.resend.cursor == 0 || unsettled > 0 {
            for (seq, proposal) in client.session.after(self.resend.cursor) {
                self.send(target, seq, proposal, true).await;
            }
        }
        while unsettled < window
            && client.queue.is_filled(self.only_many(unsettled))
            && let Some(entry) = client.queue.take()
        {
            let (seq, proposal) = client.session.begin(entry, client.shared.clock.wall());
            unsettled += 1;
            self.send(target, seq, proposal, false).await;
        }
        unsettled
    }

    /// Returns whether a few commands have to wait until the outcome of the `unsettled` entries is known. They do if
    /// the leader merges proposals, see `merge.rs`.
    fn only_many(&self, unsettled: usize) -> bool {
        self.replica.merges() && self.resend.has_just_sent(unsettled)
    }

    async fn send(&mut self, target: Target, seq: u64, proposal: Proposal, sent_before: bool) {
        self.resend.sends(seq);
        match target {
            Target::Here if self.replica.merges() => {
                let unless = RefusalGuard(Some(Arc::clone(&self.refused)));
                self.replica.propose_for(proposal, Sender::Own(unless));
            }
            Target::Here => {
                let unless = RefusalGuard(Some(Arc::clone(&self.refused)));
                let callback = Callback(Box::new(move |result: ClientWriteResult<crate::raft::Types>| {
                    if result.is_ok() {
                        unless.not();
                    }
                }));
                let proposal = if sent_before { proposal.restamped(self.client.shared.clock.wall()) } else { proposal };
                self.replica.growth.add(proposal.count());
                // If Raft has ended, the task that watches the replica reports the cause.
                let _ = self.replica.raft.client_write_ff(proposal, Some(callback)).await;
            }
            Target::There(leader, node) => {
                let address = Address { range: self.replica.range, from: self.replica.id, to: leader };
                let mut body = address.head(kind::PROPOSE, proposal.0.len());
                body.put_slice(&proposal.0);
                let (network, deadline) = (&self.client.shared.network, self.client.shared.config.deadline);
                self.calls.push(network.call_leader(node, network.for_readers(body), deadline));
            }
        }
    }

    /// Handles the reply of a leader on another node to a proposed entry. If the leader has committed the entry, this
    /// node will apply it. Otherwise the entry is sent again.
    fn called(&mut self, called: Result<bytes::Bytes, base_rpc::CallError>) {
        let refusal = match called.map_err(Failed::from).and_then(|bytes| Ok(wire::read_reply(bytes)?)) {
            Ok(_) => return,
            Err(failed) => failed,
        };
        self.hint = match refusal {
            Failed::Refused(Refusal::NotLeader(hint)) => hint.filter(|(leader, _)| *leader != self.replica.id),
            _ => None,
        };
        self.resend.refused_elsewhere();
    }
}
