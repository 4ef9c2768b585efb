//! Finds other members for the messages of shared subscriptions that another node has not delivered.
//!
//! The answer to a batch lists the positions of these messages as ascending varints.

use crate::delivery::batch::{BatchMessage, BatchReader, BatchTarget};
use crate::delivery::node::Node;
use crate::delivery::receipt::Receipt;
use crate::delivery::routing::{Denials, Search};
use crate::records::counters;
use base_types::wire::Reader;
use base_types::{ClientKey, NodeId, QoS};
use bytes::Bytes;
use smallvec::SmallVec;
use std::sync::Arc;

/// Number of missing answers that drop a message of a shared subscription.
const TRIES: usize = 4;
/// Flag in a position: the persistent session for which the message was meant is not connected to the node. Release
/// 0.3.0 never gets it, because it asks only about clean sessions.
pub(super) const IS_OFFLINE: u64 = 1 << 32;

/// Outcome of an [`Offer`].
pub(super) enum Answer {
    /// Positions of the messages that the node has not delivered.
    Missed(Bytes),
    /// The node has certainly delivered nothing.
    NotSent,
    Unknown,
}

/// Sent batch whose answer is awaited.
pub(super) struct Offer {
    pub(super) to: NodeId,
    pub(super) body: Bytes,
    /// Receipts of jobs, by ascending position.
    pub(super) receipts: Vec<(u32, Receipt)>,
    /// See [`Search::tried`].
    pub(super) tried: SmallVec<NodeId, TRIES>,
    /// See [`Search::silent`].
    pub(super) silent: SmallVec<NodeId, TRIES>,
}

impl Offer {
    /// Handles the messages that the answer lists, or all of them if there was no answer. Sends those for a shared
    /// subscription to another member, and counts the others as lost.
    pub(super) fn redirect(self, node: &Arc<Node>, answer: Answer) {
        let Self { to, body, receipts, mut tried, mut silent } = self;
        let Ok(batch) = BatchReader::new(body) else { return };
        let (is_answered, may_have_delivered) =
            (matches!(answer, Answer::Missed(_)), matches!(answer, Answer::Unknown));
        let mut answer = Reader::new(if let Answer::Missed(positions) = answer { positions } else { Bytes::new() });
        let mut missed = std::iter::from_fn(|| answer.varint().ok()).peekable();
        let mut receipts = receipts.into_iter().peekable();
        tried.push(to);
        silent.extend((!is_answered).then_some(to));
        let may_go_on = silent.len() < TRIES;
        for (at, record) in (0_u32..).zip(batch) {
            let Ok(BatchMessage { tenant, generation, target, message, .. }) = record else { break };
            let receipt = receipts.next_if(|(position, _)| *position == at).map(|(_, receipt)| receipt);
            let miss = missed.next_if(|position| position & !IS_OFFLINE == u64::from(at));
            if is_answered && miss.is_none() {
                continue;
            }
            let search = Search { tried: &tried, silent: &silent, unwilling: None, receipt: receipt.as_ref() };
            let (lost, cause) = match target {
                BatchTarget::Group(shared) if may_go_on && (!may_have_delivered || message.qos > QoS::AtMostOnce) => {
                    let message = Arc::new(message);
                    let is_taken = node.deliver_to_group(&tenant, generation, &shared, &message, search);
                    let is_denied = is_answered && !Denials::of(&message).is_empty();
                    (usize::from(!is_taken), if is_denied { counters::NOT_AUTHORIZED } else { counters::NODE_AWAY })
                }
                // Only QoS 1 allows a second copy of what a persistent session may have got.
                BatchTarget::Client { client, groups, .. }
                    if may_go_on && !groups.is_empty() && (!may_have_delivered || message.qos == QoS::AtLeastOnce) =>
                {
                    // The answer says nothing about the clean sessions of that node.
                    let search = Search { tried: &tried[..tried.len() - usize::from(is_answered)], ..search };
                    let cause = match miss {
                        None if to == node.run.node => counters::OFFLINE,
                        None => counters::NODE_AWAY,
                        Some(position) if position & IS_OFFLINE != 0 => counters::OFFLINE,
                        Some(_) => counters::NOT_AUTHORIZED,
                    };
                    let (id, message) = (ClientKey { tenant, client }, Arc::new(message));
                    let silent: Vec<NodeId> = silent.iter().copied().chain(is_answered.then_some(to)).collect();
                    let is_taken = |group| match cause == counters::NOT_AUTHORIZED {
                        true => node.deliver_denied((&id, None), generation, group, &message, search),
                        false => {
                            let search = Search { silent: &silent, ..search };
                            node.deliver_missed(&id.tenant, generation, group, &message, search)
                        }
                    };
                    let lost = groups.ids().iter().filter(|group| !is_taken(**group)).count();
                    if lost > 0 && cause == counters::OFFLINE {
                        node.events.dropped.add(&id, cause, lost as u64, "");
                    }
                    (lost, cause)
                }
                _ => {
                    receipt.inspect(Receipt::fail);
                    (1, counters::NODE_AWAY)
                }
            };
            if lost > 0 {
                node.metrics.node().dropped.add(cause, lost as u64);
            }
        }
    }
}
