//! Asks a node that has the listener of a will whether its users, rules and CAs still allow that will. The leader of
//! the client's session range publishes the will, and it may lack that listener.

use super::OtherNodes;
use crate::delivery::node::Node;
use base_rpc::{CallError, Handler, Lane, Reply, Service};
use base_types::wire::{Reader, put_prefixed, put_varint};
use base_types::{ClientId, ClientKey, Message, NodeId, NodeRun, QoS, TenantId, TopicName, WallMs};
use bytes::{BufMut, Bytes, BytesMut};
use bytestring::ByteString;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use inbox_api::{InboxError, PendingWill};
use mqtt_transport::is_chain_revoked;
use std::sync::{Arc, Weak};

/// Answers of a node. It may also lack the listener, which it tells with an empty answer.
const DENIED: u8 = 0;
const ALLOWED: u8 = 1;
/// The node has not applied all access changes that the asking node has.
const BEHIND: u8 = 2;

/// Will without its payload and properties.
struct Question {
    access_changes: u64,
    client: ClientKey,
    owner: ByteString,
    will: Message,
    certificates: Vec<Bytes>,
}

impl Question {
    fn encode(access_changes: u64, client: &ClientKey, will: &PendingWill) -> Bytes {
        let PendingWill { message: will, owner, sender, .. } = will;
        let mut out = BytesMut::new();
        put_varint(&mut out, access_changes);
        for text in [client.tenant.as_str(), client.client.as_str(), owner, will.topic.as_str()] {
            put_prefixed(&mut out, text.as_bytes());
        }
        out.put_slice(&[will.qos as u8, will.retain.into()]);
        put_varint(&mut out, will.expires_at.map_or(0, |rights| rights.0));
        sender.certificates.iter().for_each(|certificate| put_prefixed(&mut out, certificate));
        out.freeze()
    }

    fn decode(body: Bytes) -> Option<Self> {
        let mut r = Reader::new(body);
        let access_changes = r.varint().ok()?;
        let tenant = TenantId::new(r.text("tenant").ok()?).ok()?;
        let client = ClientKey { tenant, client: ClientId::new(r.text("client id").ok()?).ok()? };
        let owner = r.text("owner").ok()?;
        let will = Message {
            topic: TopicName::new(r.text("topic").ok()?).ok()?,
            qos: QoS::try_from(r.u8().ok()?).ok()?,
            retain: r.u8().ok()? != 0,
            expires_at: Some(WallMs(r.varint().ok()?)),
            payload: Bytes::new(),
            properties: Bytes::new(),
            publisher: None,
        };
        let certificates = std::iter::from_fn(|| r.prefixed().ok()).collect();
        Some(Self { access_changes, client, owner, will, certificates })
    }
}

impl Node {
    /// Returns whether any node with the listener of a will allows it, or `None` if no live node has that listener.
    /// Fails if a node that may have it can't tell now.
    pub(crate) async fn ask_listener(
        &self,
        client: &ClientKey,
        will: &PendingWill,
    ) -> Result<Option<bool>, InboxError> {
        let question = Question::encode(self.access_changes(), client, will);
        let (mesh, deadline) = (&self.other_nodes.mesh, self.confirmation.timeout());
        let ask = async |node: NodeId| {
            (node, mesh.call(node, Lane::Data, Service::WILL_RULES, question.clone(), deadline).await)
        };
        let mut answers: FuturesUnordered<_> = self.other_nodes.peers().into_iter().map(ask).collect();
        let (mut undecided, mut verdict) = (None, None);
        while let Some((node, answer)) = answers.next().await {
            match answer.as_deref() {
                Ok([ALLOWED]) => return Ok(Some(true)),
                // Another node may have a listener with the same name, and other users.
                Ok([DENIED]) => verdict = Some(false),
                Ok([]) => {}
                // A node of release 0.3.0 refuses the question, and so does one that is still starting.
                Err(CallError::Refused { .. }) if !self.inbox.is_upgraded() => {}
                Ok(_) | Err(_) => undecided = Some(node),
            }
        }
        let cause = |node| format!("node {node} may have the listener of the will, and has not authorized it");
        undecided.map_or(Ok(verdict), |node| Err(InboxError::Unavailable { cause: cause(node) }))
    }

    fn answer_about_will(&self, question: &Question) -> Option<u8> {
        let Question { access_changes, client, owner, will, certificates } = question;
        if self.lacks_listener_of(will) {
            return None;
        }
        if !self.refresh_access_if_behind() || self.access_changes() < *access_changes {
            return Some(BEHIND);
        }
        let is_allowed = !is_chain_revoked(&self.tls, certificates) && self.rules_allow_will(client, owner, will);
        Some(if is_allowed { ALLOWED } else { DENIED })
    }
}

/// Answers the questions of other nodes.
pub(super) struct WillResponder(pub(super) Weak<OtherNodes>);

impl Handler for WillResponder {
    fn handle(&self, _: NodeRun, body: Bytes, reply: Reply) {
        let node: Option<Arc<Node>> = self.0.upgrade().and_then(|remote| remote.node.get()?.upgrade());
        let answer = match node.zip(Question::decode(body)) {
            Some((node, question)) => node.answer_about_will(&question),
            None => Some(BEHIND),
        };
        reply.send(answer.into_iter().collect());
    }
}
