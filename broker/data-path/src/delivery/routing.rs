//! Finds the receivers of a message: clients that are connected to this node, other nodes with subscribers, persistent
//! sessions and streams.

mod chosen;
mod denials;
mod groups;
mod handover;
mod redistribute;
mod second_choice;
mod send;
mod shares;

pub(crate) use denials::{Denials, publisher_of};
pub(crate) use groups::{Picked, has_queue};
pub(crate) use handover::Passing;
pub(crate) use redistribute::{Filters, Member};
pub(crate) use second_choice::Search;
pub(crate) use shares::Shares;

use crate::delivery::batch::BatchTarget;
use crate::delivery::live::{LiveTable, Matching, SessionRef, Target};
use crate::delivery::node::Node;
use crate::delivery::remote::Unwilling;
use crate::records::counters;
use base_types::RetainHandling;
use base_types::{ClientId, ClientKey, Message, NodeId, QoS, TenantId, TopicName};
use dist_worker::api::{GroupMatch, InboxMatch, Matches};
use inbox_api::{ChosenMembers, Groups, InboxReceiver};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Path of a message to its receivers. Messages of one topic must not overtake each other, so a message may have to
/// follow the path of an earlier one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeliveryPath {
    /// Whether each node delivers the message to its own subscribers, in the order in which retained messages are
    /// committed. This order is the same on all nodes.
    pub(crate) ordered: bool,
    /// Whether connected clients with a persistent session get the message through its stored queue, even with QoS 0.
    pub(crate) queued: bool,
}

impl DeliveryPath {
    /// Combines two paths into one on which a message can't overtake earlier messages of either path.
    pub(crate) fn and(self, other: Self) -> Self {
        Self { ordered: self.ordered || other.ordered, queued: self.queued || other.queued }
    }
}

/// Receivers that get a message only after the session store has ruled out a duplicate.
#[derive(Default)]
pub(crate) struct Postponed {
    live: Vec<Target>,
    nodes: Vec<(NodeId, BatchTarget)>,
    /// Connected persistent sessions that have subscribed with QoS 0.
    found: Vec<InboxReceiver>,
}

impl Postponed {
    pub(crate) fn count(&self) -> usize {
        self.live.len() + self.nodes.len() + self.found.len()
    }

    /// Removes all receivers except other nodes if `is_late` returns true, and returns how many it has removed.
    pub(crate) fn remove_clients_if(&mut self, is_late: impl FnOnce() -> bool) -> usize {
        let clients = self.live.len() + self.found.len();
        if clients == 0 || !is_late() {
            return 0;
        }
        self.live.clear();
        self.found.clear();
        clients
    }

    pub(crate) fn into_receivers(self) -> Receivers {
        Receivers { live: self.live, nodes: self.nodes, inboxes: self.found, ..Receivers::default() }
    }
}

/// Receivers of a message. Callers reuse the value, so that its lists keep their memory.
#[derive(Default)]
pub(crate) struct Receivers {
    /// Clients that are connected to this node and get the message directly.
    pub(crate) live: Vec<Target>,
    /// Persistent sessions whose stored queue gets the message, and then the partitions of streams. Before
    /// [`Node::address`], it has all matching persistent sessions, each with the QoS of its subscription.
    pub(crate) inboxes: Vec<InboxReceiver>,
    /// Other nodes that get the message, each with its receivers there.
    pub(crate) nodes: Vec<(NodeId, BatchTarget)>,
    /// Number of nodes that deliver the message to their own subscribers, in the commit order of the retained messages.
    pub(crate) ordered: usize,
    /// Persistent sessions that match a message whose delivery to other receivers is deferred, see
    /// [`Reach::Rest`](crate::delivery::publish::Reach::Rest).
    pub(crate) known: BTreeSet<ClientId>,
    /// Members that shared subscriptions have chosen for a QoS 2 message or a will, if one of these has persistent
    /// members.
    pub(crate) members: Option<ChosenMembers>,
    /// Whether a shared subscription has chosen a member without a queue on another node, and may queue the message for
    /// a persistent member if that one doesn't take it.
    has_backup: bool,
    /// Members that shared subscriptions must not choose for the message. The caller sets them.
    pub(crate) unwilling: Unwilling,
    is_will: bool,
    /// Receivers that [`Node::postpone`] has set aside.
    pub(crate) postponed: Postponed,
    left_out: LeftOut,
    matches: Matches,
    previous: Previous,
}

/// Numbers of matching subscriptions that don't get a message, by cause.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct LeftOut {
    not_authorized: usize,
    group_fanout: usize,
}

/// Receivers of the previous message, for the next one with the same topic, QoS and RETAIN flag. Most clients publish
/// to one topic again and again.
#[derive(Default)]
struct Previous {
    /// Whether the current message may have a next one that was received together with it.
    is_kept: bool,
    message: Option<(TopicName, QoS, bool)>,
    live: Vec<Target>,
}

impl Receivers {
    pub(crate) fn for_will() -> Self {
        Self { is_will: true, ..Self::default() }
    }

    /// Begins with a new batch: messages that one client has sent, and that were received together. None of them has to
    /// reach a subscription that is newer than the first lookup of its topic.
    pub(crate) fn begin_batch(&mut self, has_several: bool) {
        self.previous.is_kept = has_several;
        self.previous.message = None;
    }

    fn clear(&mut self) {
        self.live.clear();
        self.inboxes.clear();
        self.nodes.clear();
        self.ordered = 0;
        self.members = None;
        self.has_backup = false;
        self.left_out = LeftOut::default();
        self.matches.clear();
    }

    /// Returns whether a message has the same receivers as the previous one of its batch, and lists them again.
    pub(crate) fn repeats(&mut self, message: &Message) -> bool {
        let is_same = |(topic, qos, retain): &(TopicName, QoS, bool)| {
            *qos == message.qos && *retain == message.retain && *topic == message.topic
        };
        let repeats = self.previous.message.as_ref().is_some_and(is_same);
        if repeats {
            // A message to another topic may have come in between.
            self.clear();
            self.live.clone_from(&self.previous.live);
        }
        repeats
    }

    /// Keeps the receivers of a message for the next one of its batch. All of them must be clients of this node that
    /// get the message directly: others, such as the members of a shared subscription, are chosen for each message.
    fn keep(&mut self, message: &Message) {
        if self.previous.is_kept {
            self.previous.live.clone_from(&self.live);
            self.previous.message = Some((message.topic.clone(), message.qos, message.retain));
        }
    }

    /// Writes the client ids of the matching persistent sessions into `known`. Call it before [`Node::address`].
    pub(crate) fn remember_found(&mut self) {
        self.known = self.inboxes.iter().map(|found| found.client.clone()).collect();
    }

    /// Returns the numbers of connected clients and of other nodes, including postponed ones.
    pub(crate) fn connected(&self) -> (usize, usize) {
        let Postponed { live, nodes, found } = &self.postponed;
        (self.live.len() + live.len() + found.len(), self.nodes.len() + nodes.len())
    }

    /// Returns whether a queue or a stream gets the message, at once or in place of a member on another node.
    pub(crate) fn may_be_queued(&self) -> bool {
        !self.inboxes.is_empty() || self.has_backup
    }

    /// Returns the number of shared subscriptions for whose members on other nodes the acknowledgement must wait.
    pub(crate) fn awaited_groups(&self) -> Option<usize> {
        self.has_backup.then(|| self.nodes.iter().map(|(_, target)| target.groups()).sum()).filter(|groups| *groups > 0)
    }

    /// Returns the shared subscriptions that match the message.
    pub(crate) fn groups(&self) -> &[GroupMatch] {
        &self.matches.groups
    }

    /// Returns the number of receivers that the publisher's node knows. Each other node counts as one.
    pub(crate) fn count(&self) -> usize {
        self.live.len() + self.inboxes.len() + self.nodes.len() + self.ordered
    }
}

/// Returns the highest QoS at which a message is queued for a session. A bridge must keep those with QoS 0 too.
pub(crate) fn queued_qos(client: &ClientId, message: &Message) -> QoS {
    if client.is_bridge() { message.qos.max(QoS::AtLeastOnce) } else { message.qos }
}

/// Turns a matching subscription of a persistent session into a receiver of the message. `qos` limits the QoS of the
/// delivery.
fn to_receiver(found: InboxMatch, message: &Message, qos: QoS) -> InboxReceiver {
    let InboxMatch { client, incarnation, options } = found;
    let (qos, retain) = (options.qos.min(qos), message.retain && options.retain_as_published);
    InboxReceiver {
        client,
        incarnation,
        qos,
        retain,
        subscription_identifiers: Vec::from_iter(options.identifier),
        groups: Groups::NONE,
    }
}

/// Returns whether a subscription with No Local matches a message of its own client, which it does not get.
fn is_echo(found: &InboxMatch, message: &Message) -> bool {
    found.options.no_local && message.publisher.as_ref() == Some(&found.client)
}

/// Merges the receivers that are the same session, as [`merge_overlapping`](super::live::merge_overlapping) does for
/// connections. Routes to an earlier session with the same client id may remain. They count as another session.
fn merge_sessions(receivers: &mut Vec<InboxReceiver>) {
    // The sessions of each filter are sorted already, and only the stable sort profits from that.
    receivers.sort_by(|a, b| (a.incarnation, &a.client).cmp(&(b.incarnation, &b.client)));
    receivers.dedup_by(|next, kept| {
        let is_same = next.incarnation == kept.incarnation && next.client == kept.client;
        if is_same {
            (kept.qos, kept.retain) = (kept.qos.max(next.qos), kept.retain || next.retain);
            kept.subscription_identifiers.append(&mut next.subscription_identifiers);
            kept.groups.append(&next.groups);
        }
        is_same
    });
}

/// Records the member that a shared subscription has chosen. `subscribers` are the persistent sessions that get the
/// message anyway.
fn record_choice(members: &mut ChosenMembers, picked: Option<&Picked>, subscribers: &[InboxReceiver]) {
    match picked {
        Some(Picked::Inbox(member)) if member.options.qos > QoS::AtMostOnce => {
            let is_subscriber = subscribers.iter().any(|other| other.incarnation == member.incarnation);
            members.sessions.extend((!is_subscriber).then_some(member.incarnation));
        }
        Some(_) => members.has_direct = true,
        None => {}
    }
}

impl Node {
    /// Returns whether a persistent session with a matching subscription gets a message. With some rules, a
    /// client may subscribe to more than it may receive, and the other messages must not fill its queue. If the nodes
    /// have different rules, only the client's connection can tell. With a YAML ACL, it also decides while the client
    /// is connected, because its node may just have loaded a more generous file.
    fn may_get(&self, tenant: &TenantId, client: &ClientId, incarnation: u64, message: &Message) -> bool {
        !self.access.filters_queues()
            || self.access.rules_differ()
            || self.may_receive(tenant, client, incarnation, &message.topic)
            || !self.access.accepts_wide_filters() && self.is_connected(tenant, client)
    }

    /// Finds the receivers of `message`. `from` is the session of its publisher, if that is on this node.
    pub(crate) fn receivers(
        &self,
        tenant: &TenantId,
        message: &Message,
        from: Option<SessionRef>,
        path: DeliveryPath,
        live: &LiveTable,
        into: &mut Receivers,
    ) {
        self.find(tenant, message, from, path, live, into);
        self.address(tenant, message, path, into);
    }

    /// Finds the receivers of a message as [`Self::receivers`] does, but does not choose the path to each persistent
    /// session yet. [`Self::address`] does that.
    pub(crate) fn find(
        &self,
        tenant: &TenantId,
        message: &Message,
        from: Option<SessionRef>,
        path: DeliveryPath,
        live: &LiveTable,
        into: &mut Receivers,
    ) {
        into.clear();
        if !path.ordered {
            live.matches(tenant, message, from, Matching::Direct, &mut into.live);
        }
        let convert = |found| (!is_echo(&found, message)).then(|| to_receiver(found, message, QoS::ExactlyOnce));
        self.dist.matches_as(tenant, &message.topic, &mut into.matches, &mut into.inboxes, convert);
        if into.matches.is_empty() && into.inboxes.is_empty() {
            if path == DeliveryPath::default() {
                into.keep(message);
            }
            return;
        }
        if path.ordered {
            into.ordered = into.matches.nodes.len();
        } else {
            let alive = into.matches.nodes.iter().filter(|run| self.other_nodes.is_alive(**run));
            into.nodes.extend(alive.map(|run| (run.node, BatchTarget::Subscribers)));
        }
        into.inboxes.reserve_exact(into.matches.groups.len() + into.matches.streams.len());
        if self.access.filters_queues() {
            let subscribed = into.inboxes.len();
            into.inboxes.retain(|receiver| self.may_get(tenant, &receiver.client, receiver.incarnation, message));
            // With Mosquitto's rules, it is normal that a subscription matches far more than its client may read.
            if !self.access.accepts_wide_filters() {
                into.left_out.not_authorized = subscribed - into.inboxes.len();
            }
        }
        if !into.matches.groups.is_empty() {
            let groups_max = usize::try_from(self.tenants.settings(tenant).max_group_fanout).unwrap_or(usize::MAX);
            into.left_out.group_fanout = into.matches.groups.len().saturating_sub(groups_max);
            into.matches.groups.truncate(groups_max);
        }
        let subscribers = into.inboxes.len();
        let may_fail_over = into.is_will && message.qos > QoS::AtMostOnce && self.other_nodes.is_in_cluster();
        for group in &into.matches.groups {
            let willing = into.unwilling.remove_from(group).and_then(|it| self.pick(tenant, &it, message, live, &[]));
            let picked = may_fail_over.then(|| self.pick_for_will(tenant, group, message)).flatten();
            // Without another member, one whose node has not answered in time may still take the message.
            let picked = picked.or(willing).or_else(|| self.pick(tenant, group, message, live, &[]));
            if (message.qos == QoS::ExactlyOnce || may_fail_over) && !group.inboxes.is_empty() {
                record_choice(into.members.get_or_insert_default(), picked.as_ref(), &into.inboxes[..subscribers]);
            }
            let has_backup = message.qos > QoS::AtMostOnce
                && picked.as_ref().is_some_and(|picked| self.needs_answer(tenant, picked))
                && has_queue(group);
            into.has_backup |= has_backup && !into.is_will;
            match picked {
                Some(Picked::Live(target)) => into.live.push(target),
                Some(Picked::Node(node)) => into.nodes.push((node, BatchTarget::Group((*group.filter).clone()))),
                Some(Picked::Inbox(inbox)) => {
                    let groups = Groups::of(&group.filter);
                    let mut member = InboxReceiver { groups, ..to_receiver(inbox, message, QoS::ExactlyOnce) };
                    // Its node must get the job and answer, even if the member has left when a deferral ends.
                    let is_subscriber = || into.inboxes[..subscribers].iter().any(|it| it.client == member.client);
                    if has_backup && !path.ordered && !is_subscriber() {
                        let id = ClientKey { tenant: tenant.clone(), client: member.client.clone() };
                        self.address_directly(id, message.qos, &mut member, &mut into.live, &mut into.nodes);
                    } else {
                        into.inboxes.push(member);
                    }
                }
                None if !group.inboxes.is_empty() || live.member_count(tenant, &group.filter) > 0 => {
                    into.left_out.not_authorized += 1;
                }
                None => {}
            }
        }
    }

    /// Counts a message as dropped for the subscriptions that [`Self::find`] has left out. Call it once the message is
    /// accepted: a search alone drops nothing.
    pub(crate) fn count_left_out(&self, receivers: &mut Receivers) {
        let left_out = std::mem::take(&mut receivers.left_out);
        if left_out != LeftOut::default() {
            let dropped = &self.metrics.node().dropped;
            dropped.add(counters::NOT_AUTHORIZED, left_out.not_authorized as u64);
            dropped.add(counters::GROUP_FANOUT, left_out.group_fanout as u64);
        }
    }

    /// Sets aside the receivers that must wait for a duplicate check, and returns their number. Call it before
    /// [`Self::address`]. Whether a persistent session waits depends on its subscription and not on the message, so
    /// that no message overtakes a waiting one.
    pub(crate) fn postpone(&self, tenant: &TenantId, into: &mut Receivers) -> usize {
        merge_sessions(&mut into.inboxes);
        let waits = |it: &mut InboxReceiver| it.qos == QoS::AtMostOnce && self.is_connected(tenant, &it.client);
        into.postponed = Postponed {
            live: std::mem::take(&mut into.live),
            nodes: std::mem::take(&mut into.nodes),
            found: into.inboxes.extract_if(.., waits).collect(),
        };
        // The members of such a message were asked before.
        into.has_backup = false;
        into.postponed.count()
    }

    /// Adds the persistent sessions that subscribed after a message was routed, except for those in the lists `known`.
    /// Leaves out shared subscriptions, because one member of each has the message already.
    pub(crate) fn find_late(
        &self,
        tenant: &TenantId,
        message: &Message,
        known: &[Arc<BTreeSet<ClientId>>],
        into: &mut Receivers,
    ) {
        let found = self.unknown_matches(tenant, message, known, &mut into.matches);
        into.inboxes.extend(found.map(|found| to_receiver(found, message, QoS::ExactlyOnce)));
    }

    /// Returns the subscriptions of persistent sessions that match a message, except those of the `known` sessions.
    fn unknown_matches(
        &self,
        tenant: &TenantId,
        message: &Message,
        known: &[Arc<BTreeSet<ClientId>>],
        matches: &mut Matches,
    ) -> impl Iterator<Item = InboxMatch> {
        matches.clear();
        self.dist.matches(tenant, &message.topic, matches);
        // The streams have the message already.
        matches.streams.clear();
        let is_known = move |client: &ClientId| known.iter().any(|sessions| sessions.contains(client));
        let gets = move |found: &InboxMatch| {
            !is_echo(found, message) && self.may_get(tenant, &found.client, found.incarnation, message)
        };
        matches.inboxes.drain(..).filter(move |found| !is_known(&found.client) && gets(found))
    }

    /// Returns the persistent sessions that subscribe to a retained message and are not `known`, as receivers that get
    /// it in answer to their subscriptions.
    pub(crate) fn late_subscribers(
        &self,
        tenant: &TenantId,
        message: &Message,
        known: &[Arc<BTreeSet<ClientId>>],
    ) -> Vec<InboxReceiver> {
        let mut matches = Matches::default();
        let late = self.unknown_matches(tenant, message, known, &mut matches);
        let late = late.filter(|found| found.options.retain_handling != RetainHandling::DontSend);
        let answer = |found: InboxMatch| {
            let qos = queued_qos(&found.client, message);
            InboxReceiver { retain: true, ..to_receiver(found, message, qos) }
        };
        let mut late = late.map(answer).collect();
        merge_sessions(&mut late);
        late
    }

    /// Chooses the path of a message to each matching persistent session, and its partition in each matching stream.
    pub(crate) fn address(&self, tenant: &TenantId, message: &Message, path: DeliveryPath, into: &mut Receivers) {
        if !into.inboxes.is_empty() {
            self.address_sessions(tenant, message, path, into);
        }
        let streams = &mut into.matches.streams;
        if !streams.is_empty() {
            match (message.qos == QoS::AtMostOnce).then(|| self.streams_lack_room(tenant)).flatten() {
                Some(cause) => self.metrics.node().dropped.add(cause, streams.len() as u64),
                None => self.add_partitions(streams, message, &mut into.inboxes),
            }
            streams.clear();
        }
    }

    /// Sends a message to each persistent session through its stored queue, or directly with QoS 0. Drops receivers
    /// beyond the limits of the fan-out.
    fn address_sessions(&self, tenant: &TenantId, message: &Message, path: DeliveryPath, into: &mut Receivers) {
        merge_sessions(&mut into.inboxes);
        // A message to a large fleet blocks its thread meanwhile, so the list is filtered in place.
        into.inboxes.retain_mut(|receiver| {
            let subscribed = receiver.qos;
            receiver.qos = subscribed.min(message.qos);
            if receiver.qos > QoS::AtMostOnce {
                return true;
            }
            // A bridge queues messages with QoS 0 too, as far as there is room, like a stream.
            if subscribed > QoS::AtMostOnce && receiver.client.is_bridge() {
                receiver.qos = QoS::AtLeastOnce;
                return self
                    .streams_lack_room(tenant)
                    .inspect(|cause| self.metrics.node().dropped.inc(cause))
                    .is_none();
            }
            // A message with QoS 0 reaches a persistent session only while that is connected.
            let id = ClientKey { tenant: tenant.clone(), client: receiver.client.clone() };
            if receiver.groups.is_empty() && !self.inbox.may_live(&id, receiver.incarnation) {
                return false;
            }
            // The stored queue has no message of a QoS 0 subscription that this one could overtake. In a cluster, there
            // is an exception: other nodes may queue messages with `DeliveryPath::ordered` for the session at the same
            // time.
            let overtakes = subscribed > QoS::AtMostOnce || path.ordered && self.other_nodes.is_in_cluster();
            if path.queued && overtakes && self.is_connected(tenant, &id.client) {
                return true;
            }
            self.address_directly(id, message.qos, receiver, &mut into.live, &mut into.nodes);
            false
        });
        if into.inboxes.is_empty() {
            return;
        }
        let settings = self.tenants.settings(tenant);
        let inboxes_max =
            settings.max_persistent_fanout.min(settings.max_persistent_fanout_bytes / (message.cost() as u64).max(1));
        let inboxes_max = usize::try_from(inboxes_max).unwrap_or(usize::MAX);
        if into.inboxes.len() > inboxes_max {
            // Like streams, bridges don't count.
            let (before, mut places) = (into.inboxes.len(), 0..inboxes_max);
            into.inboxes.retain(|receiver| receiver.client.is_bridge() || places.next().is_some());
            self.metrics.node().dropped.add(counters::PERSISTENT_FANOUT, (before - into.inboxes.len()) as u64);
        }
    }

    /// Sends a message with QoS 0 to the connection of a persistent session, on this node or another one. `qos` is that
    /// of its publisher.
    fn address_directly(
        &self,
        id: ClientKey,
        qos: QoS,
        receiver: &mut InboxReceiver,
        live: &mut Vec<Target>,
        nodes: &mut Vec<(NodeId, BatchTarget)>,
    ) {
        let (retain, identifiers) = (receiver.retain, receiver.subscription_identifiers[..].into());
        let mut groups = std::mem::take(&mut receiver.groups);
        if let Some(session) = self.registry.find(&id) {
            live.push(Target::by_client_id(session, retain, identifiers, id.tenant, groups));
        } else if let Some(run) = self.inbox.holder(&id).filter(|run| self.other_nodes.is_alive(*run)) {
            if !groups.is_empty() && !self.inbox.records_groups() {
                groups.clear();
            }
            nodes.push((run.node, BatchTarget::Client { client: id.client, retain, identifiers, groups }));
        } else if !groups.is_empty() && qos > QoS::AtMostOnce {
            // The member has left since it was chosen. A batch to this node is never sent, so others are chosen.
            nodes.push((self.run.node, BatchTarget::Client { client: id.client, retain, identifiers, groups }));
        } else {
            self.metrics.node().dropped.inc(counters::OFFLINE);
            self.events.dropped.add(&id, counters::OFFLINE, 1, "");
        }
    }
}
