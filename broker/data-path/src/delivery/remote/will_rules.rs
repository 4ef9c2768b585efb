//! Asks a node that has the listener of a will whether its users, rules and CAs still allow that will. The leader of
//! the client's session range publishes the will, and it may lack that listener or the client's CA.

use super::OtherNodes;
use crate::delivery::node::Node;
use crate::delivery::rights::Verdict;
use base_rpc::{CallError, Handler, Lane, Reply, Service};
use base_types::wire::{Reader, put_prefixed, put_varint};
use base_types::{ClientId, ClientKey, Message, NodeId, NodeRun, QoS, TenantId, TopicName, WallMs};
use bytes::{BufMut, Bytes, BytesMut};
use bytestring::ByteString;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use inbox_api::{InboxError, PendingWill};
use mqtt_transport::StoredChain;
use std::sync::{Arc, Weak};

/// Answer of a node that has not applied all access changes that the asking node has. A node that lacks the listener
/// sends an empty answer, and any other one the two flags of its [`Verdict`].
const BEHIND: &[u8] = &[2];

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
    /// Returns the greatest verdict of the other nodes with the listener of a will, or `None` if no live node has it.
    /// Fails if a node that may have it can't tell now.
    pub(in crate::delivery) async fn ask_listener(
        &self,
        client: &ClientKey,
        will: &PendingWill,
    ) -> Result<Option<Verdict>, InboxError> {
        let question = Question::encode(self.access_changes(), client, will);
        let (mesh, deadline) = (&self.other_nodes.mesh, self.confirmation.timeout());
        let ask = async |node: NodeId| {
            (node, mesh.call(node, Lane::Data, Service::WILL_RULES, question.clone(), deadline).await)
        };
        let mut answers: FuturesUnordered<_> = self.other_nodes.peers().into_iter().map(ask).collect();
        let (mut undecided, mut verdict) = (None, None);
        while let Some((node, answer)) = answers.next().await {
            match answer.as_deref() {
                Ok(&[knows, allows]) => {
                    verdict = verdict.max(Some(Verdict { knows_certificate: knows != 0, allows: allows != 0 }));
                    if knows != 0 && allows != 0 {
                        return Ok(verdict);
                    }
                }
                Ok([]) => {}
                // A node of release 0.3.0 refuses the question, and so does one that is still starting.
                Err(CallError::Refused { .. }) if !self.inbox.is_upgraded() => {}
                Ok(_) | Err(_) => undecided = Some(node),
            }
        }
        let cause = |node| format!("node {node} may have the listener of the will, and has not authorized it");
        undecided.map_or(Ok(verdict), |node| Err(InboxError::Unavailable { cause: cause(node) }))
    }

    fn answer_about_will(&self, question: &Question) -> Bytes {
        let Question { access_changes, client, owner, will, certificates } = question;
        if self.lacks_listener_of(will) {
            // Another listener of this node may have the CA.
            let is_revoked = StoredChain::new(&self.tls, certificates).is_revoked();
            return if is_revoked { Bytes::from_static(&[1, 0]) } else { Bytes::new() };
        }
        if !self.refresh_access_if_behind() || self.access_changes() < *access_changes {
            return BEHIND.into();
        }
        let Verdict { knows_certificate, allows } = self.judge_will(client, owner, will, certificates);
        Bytes::copy_from_slice(&[knows_certificate.into(), allows.into()])
    }
}

/// Answers the questions of other nodes.
pub(super) struct WillResponder(pub(super) Weak<OtherNodes>);

impl Handler for WillResponder {
    fn handle(&self, _: NodeRun, body: Bytes, reply: Reply) {
        let node: Option<Arc<Node>> = self.0.upgrade().and_then(|remote| remote.node.get()?.upgrade());
        reply.send(match node.zip(Question::decode(body)) {
            Some((node, question)) => node.answer_about_will(&question),
            None => BEHIND.into(),
        });
    }
}
