//! Moves a queued message to another member of a shared subscription. The session store lets only one member have it,
//! however often this is interrupted and repeated.

use crate::delivery::node::Node;
use crate::delivery::remote::Unwilling;
use crate::delivery::routing::denials::Denials;
use crate::delivery::routing::groups::inbox_receiver;
use crate::delivery::routing::{Picked, Search};
use crate::records::counters;
use base_types::{ClientId, ClientKey, Message, QoS, SharedFilter};
use inbox_api::{GroupId, InboxError, InboxFuture, Insert, InsertOutcome, Origin};
use std::future::ready;
use std::sync::Arc;
use telemetry::Metrics;

/// Maximum number of further attempts to give a message to another member of a shared subscription, if the session of
/// the chosen member no longer exists.
pub(super) const TRIES: usize = 8;

/// Members that may be chosen for a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Candidates {
    /// Members that were denied the message come last.
    All,
    NotDenied,
    /// The message is dropped, unless an interrupted handover has chosen a member.
    Nobody,
}

/// Copy of a queued message for one shared subscription.
pub(super) struct Handover {
    /// Client and number of the session for which the message was meant.
    pub(super) giver: (ClientKey, u64),
    pub(super) origin: Origin,
    pub(super) group: GroupId,
    pub(super) message: Arc<Message>,
    pub(super) candidates: Candidates,
    pub(super) doubt: Doubt,
    pub(super) unwilling: Unwilling,
}

/// Set while a QoS 2 message may have left its queue without reaching a member. If no retry clears it, the message
/// counts as dropped when the handover ends.
#[derive(Default)]
pub(super) struct Doubt(Option<Arc<Metrics>>);

impl Doubt {
    fn raise(&mut self, node: &Node) {
        self.0 = Some(Arc::clone(&node.metrics));
    }

    fn clear(&mut self) {
        self.0 = None;
    }
}

impl Drop for Doubt {
    fn drop(&mut self) {
        if let Some(metrics) = &self.0 {
            metrics.node().dropped.inc(counters::UNAVAILABLE);
        }
    }
}

/// Insert that takes a message from its old queue.
struct Attempt {
    inserted: InboxFuture<Vec<InsertOutcome>>,
    /// Chosen member, if it has no queue. It gets the message after the insert.
    direct: Option<(Picked, Arc<SharedFilter>)>,
    /// Chosen member, if it has a queue.
    member: Option<ClientId>,
}

impl Attempt {
    fn failed(error: InboxError) -> Self {
        Self { inserted: Box::pin(ready(Err(error))), direct: None, member: None }
    }
}

impl Handover {
    /// Like [`Self::send`], but fails instead of finding no member while a restore may still add one.
    fn attempt(&self, node: &Node) -> Option<Attempt> {
        // The check precedes the choice, because only the end of a restore implies that its routes are known.
        let may_wait =
            self.candidates != Candidates::Nobody && node.tenants.is_restoring(&self.giver.0.tenant, node.clock.wall());
        self.send(node, Search { unwilling: Some(&self.unwilling), ..Search::default() }).or_else(|| {
            if may_wait && self.is_deleted(node) != Ok(true) {
                let cause = "its tenant is being restored".to_owned();
                return Some(Attempt::failed(InboxError::Unavailable { cause }));
            }
            // Without another member, one whose node has not answered in time may still take the message.
            self.send(node, Search::default())
        })
    }

    /// Chooses a member and sends the insert. Returns `None` if there is no member.
    fn send(&self, node: &Node, search: Search<'_>) -> Option<Attempt> {
        let Self { giver: (ClientKey { tenant, .. }, _), message, .. } = self;
        let group = node.find_group(tenant, self.group, message)?;
        let picked = match self.candidates {
            Candidates::All => Some(node.pick_member(tenant, &group, message, search)?),
            Candidates::NotDenied => Some(node.pick_except(tenant, &group, message, search, &Denials::of(message))?),
            Candidates::Nobody => None,
        };
        // The check follows the choice, because the routes may belong to the next tenant with this name by now.
        match self.is_deleted(node) {
            Ok(false) => {}
            Ok(true) => return None,
            Err(error) => return Some(Attempt::failed(error)),
        }
        let (receivers, direct) = match picked {
            Some(Picked::Inbox(member)) => (vec![inbox_receiver(&group, member, message)], None),
            direct => (Vec::new(), direct.zip(Some(group))),
        };
        let member = receivers.first().map(|receiver| receiver.client.clone());
        let (tenant, message, origin) = (tenant.clone(), Arc::clone(message), self.origin.clone());
        let inserted = node.inbox.insert(Insert { tenant, message, receivers, origin, chain: None });
        Some(Attempt { inserted, direct, member })
    }

    fn is_deleted(&self, node: &Node) -> Result<bool, InboxError> {
        node.is_of_deleted_tenant(&self.giver.0, self.giver.1)
    }

    /// Waits for an attempt, and makes further ones if the chosen member is gone. Returns whether a member has the
    /// message.
    async fn finish(&mut self, node: &Arc<Node>, mut attempt: Attempt) -> Result<bool, InboxError> {
        let mut retries = 0..TRIES;
        loop {
            let Attempt { inserted, direct, member } = attempt;
            let outcomes = match inserted.await {
                // The message may have left its queue, and then a retry finds nothing to deliver. Below QoS 2, a
                // duplicate is better than a loss.
                Err(InboxError::Unknown) if direct.is_some() && self.message.qos < QoS::ExactlyOnce => Vec::new(),
                Err(InboxError::Unknown) if direct.is_some() => {
                    self.doubt.raise(node);
                    return Err(InboxError::Unknown);
                }
                outcomes => outcomes?,
            };
            match outcomes.first() {
                Some(InsertOutcome::NoInbox) => node.catch_up_with(&self.giver.0.tenant, member).await?,
                Some(InsertOutcome::Repeated) => return Ok(true),
                outcome => {
                    // This attempt has taken the message, so no earlier one did.
                    self.doubt.clear();
                    let Self { giver: (ClientKey { tenant, .. }, _), message, .. } = &*self;
                    // Another node chooses among the members that it has now.
                    let direct = direct.filter(|_| self.is_deleted(node) != Ok(true));
                    let deliver = |(picked, group): (_, Arc<_>)| {
                        node.deliver_to_member(picked, tenant, &group, message, Search::default())
                    };
                    return Ok(outcome.is_some() || direct.is_some_and(deliver));
                }
            }
            let Some(next) = retries.next().and_then(|_| self.attempt(node)) else {
                // The caller counts the message.
                self.doubt.clear();
                return Ok(false);
            };
            attempt = next;
        }
    }
}

/// Queued message on its way to other members. It must stay in its queue until [`Self::is_done`].
#[must_use]
pub(crate) struct Passing {
    pub(crate) seq: u64,
    /// Copies that stay in the queue until other nodes have told whether their members would take them. If such a
    /// member refused a copy later, no queue would have it meanwhile (P1).
    unasked: Vec<Handover>,
    under_way: Vec<(Handover, Attempt)>,
    failed: Vec<Handover>,
}

/// Outcome of [`Passing::settle_all`].
pub(crate) struct Settled {
    /// Numbers of the messages that can be removed from their queue.
    pub(crate) done: Vec<u64>,
    /// Number of copies that count as dropped.
    pub(crate) lost: u64,
    pub(crate) failed: Vec<Passing>,
    /// Error of the last failed message.
    pub(crate) result: Result<(), InboxError>,
}

impl Passing {
    pub(super) fn new(seq: u64) -> Self {
        Self { seq, unasked: Vec::new(), under_way: Vec::new(), failed: Vec::new() }
    }

    pub(crate) fn is_done(&self) -> bool {
        self.unasked.is_empty() && self.under_way.is_empty() && self.failed.is_empty()
    }

    pub(super) fn failed_groups(&self) -> impl Iterator<Item = GroupId> {
        self.failed.iter().map(|handover| handover.group)
    }

    /// Sends one copy, unless other nodes must be asked first. Returns false if there is no member.
    pub(super) fn begin(&mut self, node: &Node, handover: Handover) -> bool {
        if node.members_to_ask(&handover.giver.0.tenant, &handover.message).is_empty() {
            return self.send(node, handover);
        }
        self.unasked.push(handover);
        true
    }

    fn send(&mut self, node: &Node, mut handover: Handover) -> bool {
        let Some(attempt) = handover.attempt(node) else {
            // The caller counts the message.
            handover.doubt.clear();
            return false;
        };
        self.under_way.push((handover, attempt));
        true
    }

    /// Sends the failed copies again. Returns how many found no member.
    pub(crate) fn repeat(&mut self, node: &Node) -> u64 {
        std::mem::take(&mut self.failed).into_iter().map(|handover| u64::from(!self.begin(node, handover))).sum()
    }

    /// Asks the other nodes about all copies that wait for that, and sends them. Returns how many found no member.
    async fn ask_and_send(node: &Node, passings: &mut [Self]) -> u64 {
        let unasked: Vec<_> = passings.iter().flat_map(|passing| &passing.unasked).collect();
        let Some(first) = unasked.first() else { return 0 };
        let jobs: Vec<_> = unasked.iter().map(|handover| Arc::clone(&handover.message)).collect();
        let (answers, mut lost) = (node.ask_members(&first.giver.0.tenant, &jobs).await, 0);
        for passing in passings {
            for mut handover in std::mem::take(&mut passing.unasked) {
                handover.unwilling = answers.get(&handover.message.topic).cloned().unwrap_or_default();
                lost += u64::from(!passing.send(node, handover));
            }
        }
        lost
    }

    /// Waits for all copies of these messages of one session, and delivers those for members without a queue, in order.
    pub(crate) async fn settle_all(node: &Arc<Node>, mut passings: Vec<Self>) -> Settled {
        let lost = Self::ask_and_send(node, &mut passings).await;
        let mut settled = Settled { done: Vec::new(), lost, failed: Vec::new(), result: Ok(()) };
        for mut passing in passings {
            for (mut handover, attempt) in std::mem::take(&mut passing.under_way) {
                match handover.finish(node, attempt).await {
                    Ok(is_passed_on) => settled.lost += u64::from(!is_passed_on),
                    Err(error) => {
                        passing.failed.push(handover);
                        settled.result = Err(error);
                    }
                }
            }
            if passing.is_done() { settled.done.push(passing.seq) } else { settled.failed.push(passing) }
        }
        settled
    }
}
