//! Nodes without a replica of the sessions, whose clients this node serves with queued messages while it leads.

use super::{Notice, State};
use crate::inbox::Inbox;
use crate::index::{ListedClient, ListedSession};
use crate::schema::inbox::Holder;
use crate::tail::Tail;
use base_types::{ClientKey, NodeId};
use inbox_api::SessionVersion;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Interval at which new messages are reported again until the connection reads them here. It may have read its queue
/// at a deposed leader that did not have them, or a change of the leader may have hidden that an answer was lost.
const REPORT_AGAIN: Duration = Duration::from_secs(1);

/// Nodes without a replica that ask this node for news, because it leads.
#[derive(Debug, Default)]
pub(super) struct RemoteNodes(BTreeMap<NodeId, RemoteNode>);

/// Reports of new messages for the sessions that are connected to a node without a replica.
#[derive(Debug, Default)]
struct RemoteNode {
    /// Number of the last answer.
    answer: u64,
    /// Reports in the last answer, which may not have arrived.
    sent: Vec<Queued>,
    waiting: Vec<Queued>,
    /// Numbers of the sessions that were reported since `checked`.
    reported: BTreeSet<u64>,
    /// Time at which the unread reports were last repeated.
    checked: Option<Instant>,
}

/// Session with new messages.
pub(crate) type Queued = (Arc<ClientKey>, SessionVersion);

impl RemoteNodes {
    pub(super) fn contains(&self, node: NodeId) -> bool {
        !self.0.is_empty() && self.0.contains_key(&node)
    }
}

fn is_on(inbox: &Inbox, node: NodeId) -> bool {
    matches!(inbox.record.holder, Holder::Attached(run) if run.node == node)
}

impl State {
    /// Adds the notice that a session has new messages: for the listener on this node, or for a node without a replica.
    pub(super) fn notify(&mut self, node: NodeId, queued: Queued) {
        // A new replica may lead before its own node uses it. That node then asks here for a moment, and never again.
        match self.remote_nodes.0.get_mut(&node).filter(|_| node != self.config.node) {
            Some(remote_node) => remote_node.waiting.push(queued),
            None => self.notices.push(Notice::Queued(queued.0, queued.1)),
        }
    }

    /// Returns whether the node `remote node`, which has no replica, has not heard yet of all new messages.
    pub(crate) fn has_queued_for(&self, remote_node: NodeId, heard: u64) -> bool {
        self.remote_nodes
            .0
            .get(&remote_node)
            .is_none_or(|remote_node| heard != remote_node.answer || !remote_node.waiting.is_empty())
    }

    /// Returns the sessions with new messages that are connected to the node `remote node`, which has no replica, and
    /// the number of this answer. `heard` is the number of the last answer that the node has got. If this node does not
    /// know that answer, because another node led then, all sessions with queued messages are returned.
    pub(crate) fn take_queued_for(&mut self, remote_node: NodeId, heard: u64, now: Instant) -> (u64, Vec<Queued>) {
        let known = self.remote_nodes.0.get(&remote_node).map(|remote_node| remote_node.answer);
        let is_known = heard != 0 && known.is_some_and(|last| heard == last || heard + 1 == last);
        if !is_known {
            self.welcome(remote_node);
        }
        self.repeat_unread(remote_node, now);
        let remote_node = self.remote_nodes.0.entry(remote_node).or_default();
        // Answers with the same number have the same reports. The node may have given up the query to which one of
        // them belongs, and its next query confirms the number all the same.
        if !is_known || heard == remote_node.answer {
            remote_node.sent = std::mem::take(&mut remote_node.waiting);
            #[cfg(feature = "sim")]
            remote_node.sent.retain(|_| !crate::sim::has(crate::sim::Fault::LoseNotices));
            remote_node.reported.extend(remote_node.sent.iter().map(|(_, version)| version.incarnation));
            remote_node.answer = heard.max(known.unwrap_or(0)) + 1;
        }
        (remote_node.answer, remote_node.sent.clone())
    }

    /// Reports the sessions again whose connections have not read their queues here since the last report. Without such
    /// a read, later messages of a session are not reported either.
    fn repeat_unread(&mut self, node: NodeId, now: Instant) {
        let Some(remote_node) = self.remote_nodes.0.get_mut(&node) else { return };
        if now.saturating_duration_since(*remote_node.checked.get_or_insert(now)) < REPORT_AGAIN {
            return;
        }
        remote_node.checked = Some(now);
        let reported =
            std::mem::take(&mut remote_node.reported).into_iter().filter_map(|number| self.inboxes.get(&number));
        let unread = reported.filter(|inbox| inbox.notified && is_on(inbox, node));
        remote_node.waiting.extend(unread.map(|inbox| (inbox.id.clone(), inbox.version())));
    }

    /// Begins to keep the newest messages in memory for the sessions that are connected to a node without a replica,
    /// and to report new messages to it.
    fn welcome(&mut self, remote_node: NodeId) {
        let mut waiting = Vec::new();
        for inbox in self.inboxes.values_mut().filter(|inbox| is_on(inbox, remote_node)) {
            inbox.drop_tail(&mut self.ledger);
            inbox.tail = Some(Box::new(Tail::new(inbox.seqs.next())));
            if inbox.queue.messages > 0 {
                inbox.notified = true;
                waiting.push((inbox.id.clone(), inbox.version()));
            }
        }
        self.remote_nodes.0.insert(remote_node, RemoteNode { waiting, ..RemoteNode::default() });
    }

    /// Forgets all nodes without a replica, because another node leads now.
    pub(super) fn dismiss_remote_nodes(&mut self) {
        for remote_node in std::mem::take(&mut self.remote_nodes.0).into_keys() {
            for inbox in self.inboxes.values_mut().filter(|inbox| is_on(inbox, remote_node)) {
                inbox.drop_tail(&mut self.ledger);
            }
        }
    }

    /// Reports the sessions that are connected to this node to its listener, if they have queued messages. The node has
    /// just begun to use its replica, and its connections have read their queues elsewhere before.
    pub(crate) fn remind(&mut self) {
        let node = self.config.node;
        for inbox in self.inboxes.values_mut().filter(|inbox| is_on(inbox, node)) {
            inbox.notified = false;
            if inbox.queue.messages > 0 {
                self.dirty.push(inbox.incarnation());
            }
        }
    }

    /// Returns the sessions that are connected to this node.
    pub(crate) fn held_here(&self) -> Vec<Queued> {
        let here = self.inboxes.values().filter(|inbox| is_on(inbox, self.config.node));
        here.map(|inbox| (inbox.id.clone(), inbox.version())).collect()
    }

    /// Returns what a node without a replica has to know about a client.
    pub(crate) fn listed(&self, client: &ClientKey) -> ListedClient {
        let session = self.names.get(client).and_then(|incarnation| self.inboxes.get(incarnation));
        let session = session.map(|inbox| ListedSession {
            version: inbox.version(),
            owner: inbox.record.owner.clone(),
            rules: inbox.record.rules,
            is_will_only: inbox.record.expiry_secs == 0,
            holder: match inbox.record.holder {
                Holder::Attached(run) => Some(run),
                Holder::DetachedAt(_) => None,
            },
        });
        ListedClient { client: client.clone(), session, has_will: self.wills_of.contains_key(client) }
    }

    /// Returns about `max` clients that have a session or a waiting will, in order, beginning after the client `after`.
    /// The list is shorter only at its end.
    pub(crate) fn list_all(&self, after: Option<&ClientKey>, max: usize) -> Vec<ListedClient> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let mut clients: Vec<&Arc<ClientKey>> =
            self.names.range::<ClientKey, _>((start, Bound::Unbounded)).map(|(client, _)| client).take(max).collect();
        // Some wills wait although their session has ended.
        let end =
            clients.last().filter(|_| clients.len() == max).map_or(Bound::Unbounded, |last| Bound::Included(&***last));
        let wills = self.wills_of.range::<ClientKey, _>((start, end)).map(|(client, _)| client);
        let others: Vec<_> = wills.filter(|client| !self.names.contains_key(*client)).collect();
        clients.extend(others);
        clients.sort_unstable();
        clients.into_iter().map(|client| self.listed(client)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::InboxConfig;
    use crate::testing::inbox;

    #[test]
    fn the_answer_to_a_query_that_was_given_up_takes_no_report_away() {
        const REMOTE_NODE: NodeId = NodeId(2);
        let (mut state, now) = (State::new(InboxConfig::new(NodeId(1))), Instant::now());
        let (first, _) = state.take_queued_for(REMOTE_NODE, 0, now);
        let (second, _) = state.take_queued_for(REMOTE_NODE, first, now);
        let queued = (Arc::new(inbox("c")), SessionVersion { incarnation: 1, attach: 1 });
        state.notify(REMOTE_NODE, queued.clone());
        let _given_up = state.take_queued_for(REMOTE_NODE, first, now);
        assert_eq!(state.take_queued_for(REMOTE_NODE, second, now).1, [queued]);
    }
}
