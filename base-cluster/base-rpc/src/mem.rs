//! Calls between nodes of the same process, for tests and for a node without a cluster.

use crate::mesh::{CallError, CallFuture, Handler, Lane, Mesh, Reply, Service};
use base_types::{NodeId, NodeRun};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// Network between nodes of the same process. Tests can cut and repair its links. A node without a cluster is its only
/// member.
#[derive(Clone, Debug, Default)]
pub struct MemHub(Arc<Mutex<Links>>);

#[derive(Default)]
struct Links {
    nodes: BTreeMap<NodeId, Arc<Node>>,
    /// Links that are cut, as pairs of sender and receiver.
    cut: BTreeSet<(NodeId, NodeId)>,
}

impl std::fmt::Debug for Links {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Links").field("cut", &self.cut).finish_non_exhaustive()
    }
}

struct Node {
    run: NodeRun,
    handlers: Mutex<BTreeMap<Service, Arc<dyn Handler>>>,
    lanes: BTreeMap<Lane, mpsc::Sender<Message>>,
}

struct Message {
    from: NodeRun,
    service: Service,
    body: Bytes,
    reply: Reply,
}

/// Connection of one node to a [`MemHub`].
#[derive(Clone)]
pub struct MemMesh {
    hub: MemHub,
    node: Arc<Node>,
}

/// Maximum number of messages that wait for a node, per [`Lane`].
const WAITING: usize = 4096;

impl MemHub {
    /// Adds a node, whose handlers run on the tokio runtime of the caller. If the node was there already, calls go to
    /// the new instance from now on.
    #[must_use]
    pub fn enter(&self, run: NodeRun) -> MemMesh {
        let mut lanes = BTreeMap::new();
        let mut receivers = Vec::new();
        for lane in Lane::ALL {
            let (sender, receiver) = mpsc::channel::<Message>(WAITING);
            lanes.insert(lane, sender);
            receivers.push(receiver);
        }
        let node = Arc::new(Node { run, handlers: Mutex::default(), lanes });
        for mut receiver in receivers {
            let node = Arc::downgrade(&node);
            base_task::critical("calls in memory").long_lived().spawn(async move {
                while let Some(message) = receiver.recv().await {
                    let Some(node) = node.upgrade() else { return };
                    let handler = node.handlers.lock().get(&message.service).cloned();
                    if let Some(handler) = handler {
                        handler.handle(message.from, message.body, message.reply);
                    }
                }
            });
        }
        self.0.lock().nodes.insert(run.node, Arc::clone(&node));
        MemMesh { hub: self.clone(), node }
    }

    /// Removes a node, so that nobody can call it any more.
    pub fn leave(&self, node: NodeId) {
        self.0.lock().nodes.remove(&node);
    }

    /// Cuts the link from one node to another for messages and replies. The opposite direction stays open.
    pub fn cut(&self, from: NodeId, to: NodeId) {
        self.0.lock().cut.insert((from, to));
    }

    /// Repairs all links.
    pub fn heal(&self) {
        self.0.lock().cut.clear();
    }

    fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.0.lock().cut.contains(&(from, to))
    }

    fn reach(&self, from: NodeId, to: NodeId) -> Result<Arc<Node>, CallError> {
        let links = self.0.lock();
        let node = links.nodes.get(&to).filter(|_| !links.cut.contains(&(from, to)));
        node.cloned().ok_or_else(|| CallError::Unreachable {
            to,
            cause: "the node does not exist, or the link to it is cut".into(),
        })
    }
}

impl MemMesh {
    fn post(&self, to: NodeId, lane: Lane, service: Service, body: Bytes, reply: Reply) -> Result<(), CallError> {
        let peer = self.hub.reach(self.node.run.node, to)?;
        let message = Message { from: self.node.run, service, body, reply };
        let Some(lane) = peer.lanes.get(&lane) else { return Err(CallError::Refused { to }) };
        lane.try_send(message).map_err(|error| {
            let mut message = error.into_inner();
            message.reply.0 = None;
            CallError::Busy { to }
        })
    }
}

impl Mesh for MemMesh {
    fn me(&self) -> NodeRun {
        self.node.run
    }

    fn call(&self, to: NodeId, lane: Lane, service: Service, body: Bytes, deadline: Duration) -> CallFuture {
        let (sender, receiver) = oneshot::channel();
        if let Err(error) = self.post(to, lane, service, body, Reply(Some(Box::new(sender)))) {
            return Box::pin(std::future::ready(Err(error)));
        }
        let (hub, me) = (self.hub.clone(), self.node.run.node);
        Box::pin(async move {
            let answered = tokio::time::timeout(deadline, receiver).await;
            if hub.is_cut(to, me) {
                return Err(CallError::TimedOut { to });
            }
            match answered {
                Ok(Ok(Some(body))) => Ok(body),
                Ok(Ok(None)) => Err(CallError::Refused { to }),
                Ok(Err(_)) => Err(CallError::Lost { to }),
                Err(_) => Err(CallError::TimedOut { to }),
            }
        })
    }

    fn send(&self, to: NodeId, lane: Lane, service: Service, body: Bytes) -> Result<(), CallError> {
        self.post(to, lane, service, body, Reply::nobody())
    }

    fn serve(&self, service: Service, handler: Arc<dyn Handler>) {
        self.node.handlers.lock().insert(service, handler);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_types::Incarnation;

    fn run(node: u64) -> NodeRun {
        NodeRun { node: NodeId(node), incarnation: Incarnation(1) }
    }

    const SOON: Duration = Duration::from_secs(5);

    #[tokio::test]
    async fn a_call_is_answered_and_a_cut_link_is_not_crossed() {
        let hub = MemHub::default();
        let (a, b) = (hub.enter(run(1)), hub.enter(run(2)));
        b.serve(
            Service::ADMIN,
            Arc::new(|from: NodeRun, body: Bytes, reply: Reply| {
                assert_eq!(from, run(1));
                if !body.is_empty() {
                    reply.send(body);
                }
            }),
        );
        let call = |text: &'static str| a.call(NodeId(2), Lane::Data, Service::ADMIN, text.into(), SOON);
        assert_eq!(call("x").await, Ok("x".into()));
        assert_eq!(call("").await, Err(CallError::Refused { to: NodeId(2) }));
        hub.cut(NodeId(1), NodeId(2));
        assert!(matches!(call("x").await, Err(CallError::Unreachable { .. })));
        hub.heal();
        hub.cut(NodeId(2), NodeId(1));
        assert_eq!(call("x").await, Err(CallError::TimedOut { to: NodeId(2) }));
        hub.heal();
        assert_eq!(call("x").await, Ok("x".into()));
    }
}
