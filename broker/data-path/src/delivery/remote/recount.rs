//! Asks the other nodes how many clients a tenant has right now.
//!
//! The census is up to two seconds old, and counts a failed node until that node is declared dead. A client that fails
//! over would therefore be refused because of its own earlier connection. So a node recounts before it refuses a
//! connection or a subscription at a quota.

use super::OtherNodes;
use crate::delivery::node::Node;
use crate::tenants::Tenant;
use crate::tenants::usage::{Clients, Recount};
use base_rpc::{CallError, Handler, Lane, Reply, Service};
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use base_types::{ClientId, ClientKey, NodeRun, TenantId};
use bytes::{BufMut, Bytes, BytesMut};
use futures_util::future::join_all;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Time after which the clients of a node that does not respond are not counted.
const DEADLINE: Duration = Duration::from_secs(1);

impl OtherNodes {
    /// Returns whether a node is alive, and its connection to this node is not known to be broken.
    pub fn is_reachable(&self, node: NodeRun) -> bool {
        self.is_alive(node) && !self.mesh.is_unreachable(node.node)
    }

    /// Counts the clients of a tenant on the other nodes, on behalf of `client`.
    pub(crate) async fn recount(&self, tenant: &Tenant, client: &ClientId) -> Recount {
        let mut request = BytesMut::new();
        put_prefixed(&mut request, tenant.id.as_str().as_bytes());
        put_prefixed(&mut request, client.as_str().as_bytes());
        let (request, nodes) = (request.freeze(), self.alive.load_full());
        let ask = async |node: NodeRun| {
            match self.mesh.call(node.node, Lane::Data, Service::RECOUNT, request.clone(), DEADLINE).await {
                Ok(response) => read_response(response).unwrap_or_default(),
                // The node runs an older release, or is overloaded rather than lost.
                Err(CallError::Refused { .. } | CallError::Busy { .. }) => {
                    Recount { others: tenant.clients_on(node), has_client: false }
                }
                Err(CallError::Unreachable { .. } | CallError::Lost { .. } | CallError::TimedOut { .. }) => {
                    Recount::default()
                }
            }
        };
        let mut sum = Recount::default();
        for Recount { others, has_client } in join_all(nodes.values().map(|peer| ask(peer.node))).await {
            sum.has_client |= has_client;
            sum.others.connections += others.connections;
            // The old connection is about to end, and it may own all subscriptions on its node.
            sum.others.subscriptions += if has_client { 0 } else { others.subscriptions };
        }
        sum
    }
}

fn read_request(request: Bytes) -> Option<ClientKey> {
    let mut r = Reader::new(request);
    let tenant = TenantId::new(r.text("tenant").ok()?).ok()?;
    Some(ClientKey { tenant, client: ClientId::new(r.text("client id").ok()?).ok()? })
}

fn respond(node: &Node, client: &ClientKey) -> Bytes {
    let mut out = BytesMut::new();
    // A connection releases its client id last, so if the client is not found, the numbers below exclude it.
    out.put_u8(node.registry.find(client).is_some().into());
    put_varint(&mut out, node.tenants.known(&client.tenant).map_or(0, |tenant| tenant.connections_here()));
    put_varint(&mut out, node.live_read().subscriptions_of(&client.tenant));
    out.freeze()
}

fn read_response(response: Bytes) -> Result<Recount, WireError> {
    let mut r = Reader::new(response);
    Ok(Recount { has_client: r.u8()? != 0, others: Clients { connections: r.varint()?, subscriptions: r.varint()? } })
}

/// Responds to the recounts of other nodes.
pub(super) struct Responder(pub(super) Weak<OtherNodes>);

impl Handler for Responder {
    fn handle(&self, _: NodeRun, body: Bytes, reply: Reply) {
        let node: Option<Arc<Node>> = self.0.upgrade().and_then(|remote| remote.node.get()?.upgrade());
        if let Some((node, client)) = node.zip(read_request(body)) {
            reply.send(respond(&node, &client));
        }
    }
}
