//! Asks other nodes whether their members of shared subscriptions would take a job, before a member is chosen.
//!
//! The packet id of a QoS 2 job is stored before a member without a queue gets it, and a retry is acknowledged from
//! then on. So a [receipt](crate::delivery::receipt) would come too late: if a queue has to take the job, it must get
//! it with the packet id (P1). Likewise, a job that leaves one member's queue must enter the next queue in the same
//! step.
//!
//! A question is a batch of messages without payload. Its answer lists the positions that nobody would take.

use super::OtherNodes;
use crate::delivery::batch::{BatchMessage, BatchReader, BatchTarget, NodeBatch};
use crate::delivery::node::Node;
use crate::delivery::routing::has_queue;
use base_rpc::{CallError, Handler, Lane, Reply, Service};
use base_types::wire::{Reader, put_varint};
use base_types::{ClientId, ClientKey, Message, NodeId, NodeRun, QoS, TenantId, TopicName};
use bytes::{Bytes, BytesMut};
use dist_worker::api::{GroupMatch, Matches};
use futures_util::future::join_all;
use inbox_api::Groups;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Weak};

/// Members on other nodes that would not take the jobs of a topic, or whose node has not answered.
#[derive(Clone, Debug, Default)]
pub(crate) struct Unwilling(Option<Arc<Vec<(NodeId, BatchTarget)>>>);

impl Unwilling {
    /// Returns a group without these members, or `None` if there are none.
    pub(crate) fn remove_from(&self, group: &GroupMatch) -> Option<GroupMatch> {
        let (mut nodes, mut clients) = (Vec::new(), HashSet::<&ClientId>::new());
        for (node, target) in self.0.as_deref()? {
            match target {
                BatchTarget::Group(filter) if *filter == *group.filter => nodes.push(*node),
                BatchTarget::Client { client, .. } => _ = clients.insert(client),
                _ => {}
            }
        }
        // The same session may have a queue for the jobs of another group.
        let inboxes =
            group.inboxes.iter().filter(|it| it.options.qos > QoS::AtMostOnce || !clients.contains(&it.client));
        let nodes = group.nodes.iter().filter(|run| !nodes.contains(&run.node));
        Some(GroupMatch { nodes: nodes.copied().collect(), inboxes: inboxes.cloned().collect(), ..group.clone() })
    }
}

impl Node {
    /// Returns the members without a queue on other nodes, in those groups for a job that also have a member with one.
    pub(crate) fn members_to_ask(&self, tenant: &TenantId, job: &Message) -> Vec<(NodeId, BatchTarget)> {
        let (mut matches, mut members) = (Matches::default(), Vec::new());
        if job.qos > QoS::AtMostOnce {
            self.dist.matches_as(tenant, &job.topic, &mut matches, &mut Vec::<()>::new(), |_| None);
        }
        let is_alive = |run: &NodeRun| self.other_nodes.is_alive(*run);
        for group in matches.groups.iter().filter(|group| has_queue(group)) {
            let nodes = group.nodes.iter().copied().filter(is_alive);
            members.extend(nodes.map(|run| (run.node, BatchTarget::Group((*group.filter).clone()))));
            for member in group.inboxes.iter().filter(|member| member.options.qos == QoS::AtMostOnce) {
                let id = ClientKey { tenant: tenant.clone(), client: member.client.clone() };
                let Some(run) = self.inbox.holder(&id).filter(is_alive) else { continue };
                let (identifiers, groups) = (Default::default(), Groups::NONE);
                members.push((run.node, BatchTarget::Client { client: id.client, retain: false, identifiers, groups }));
            }
        }
        members
    }

    /// Asks about all [`Self::members_to_ask`] of these jobs, with one call to each node.
    pub(crate) async fn ask_members(&self, tenant: &TenantId, jobs: &[Arc<Message>]) -> HashMap<TopicName, Unwilling> {
        let mut questions: BTreeMap<NodeId, (NodeBatch, Vec<_>)> = BTreeMap::new();
        let mut topics = HashSet::new();
        for job in jobs.iter().filter(|job| job.qos > QoS::AtMostOnce && topics.insert(&job.topic)) {
            let empty = Message { payload: Bytes::new(), properties: Bytes::new(), ..Message::clone(job) };
            for (node, target) in self.members_to_ask(tenant, job) {
                let (batch, asked) = questions.entry(node).or_default();
                batch.push(tenant, 0, &target, &empty, None);
                asked.push((&job.topic, (node, target)));
            }
        }
        let ask = async |(node, (mut batch, mut asked)): (NodeId, (NodeBatch, Vec<_>))| {
            let (question, deadline) = (batch.take(0).0, self.confirmation.timeout());
            match self.other_nodes.mesh.call(node, Lane::Data, Service::MEMBERS, question, deadline).await {
                Ok(answer) => {
                    let mut answer = Reader::new(answer);
                    let listed: HashSet<u64> = std::iter::from_fn(|| answer.varint().ok()).collect();
                    let mut positions = 0..;
                    asked.retain(|_| positions.next().is_some_and(|at| listed.contains(&at)));
                }
                // The node runs release 0.3.0.
                Err(CallError::Refused { .. }) => asked.clear(),
                Err(_) => {}
            }
            asked
        };
        let mut unwilling: HashMap<&TopicName, Vec<_>> = HashMap::new();
        for (topic, member) in join_all(questions.into_iter().map(ask)).await.into_iter().flatten() {
            unwilling.entry(topic).or_default().push(member);
        }
        unwilling.into_iter().map(|(topic, members)| (topic.clone(), Unwilling(Some(Arc::new(members))))).collect()
    }
}

/// Answers the questions of other nodes.
pub(super) struct MembersResponder(pub(super) Weak<OtherNodes>);

impl Handler for MembersResponder {
    fn handle(&self, _: NodeRun, body: Bytes, reply: Reply) {
        let node: Option<Arc<Node>> = self.0.upgrade().and_then(|remote| remote.node.get()?.upgrade());
        let Some((node, question)) = node.zip(BatchReader::new(body).ok()) else { return };
        let mut answer = BytesMut::new();
        for (at, BatchMessage { tenant, target, message, .. }) in (0_u64..).zip(question.map_while(Result::ok)) {
            let takes = match target {
                BatchTarget::Subscribers => true,
                BatchTarget::Group(shared) => node.live_read().has_member_for(&tenant, &shared, &message, &node.access),
                BatchTarget::Client { client, .. } => {
                    node.registry.obstacle(&ClientKey { tenant, client }, &message, &node.access).is_none()
                }
            };
            if !takes {
                put_varint(&mut answer, at);
            }
        }
        reply.send(answer.freeze());
    }
}
