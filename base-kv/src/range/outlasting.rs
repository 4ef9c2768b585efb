//! Asks another node whether it works in a Raft group that outlasts a recovered one, so that the recovery was a
//! mistake.

use super::replica::{READ_WAIT, Shared};
use crate::raft::wire::{self, Address, kind, put_range, read_range};
use crate::raft::{Failed, put_replica, read_standing, replica as read_replica};
use base_kv_api::balance::Role;
use base_kv_api::{RangeId, ReplicaId};
use base_rpc::{CallError, Lane, Service};
use base_types::NodeId;
use base_types::wire::{Reader, WireError};
use bytes::{BufMut, BytesMut};
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// Last known replicas of the nodes whose release does not know [`kind::OUTLASTS`].
pub(crate) type OlderReplicas = Mutex<BTreeMap<NodeId, Vec<(RangeId, ReplicaId)>>>;

/// Raft group whose majority has worked since before a recovery.
pub(crate) struct Outlasting {
    pub(crate) group: RangeId,
    pub(crate) leader: Option<(ReplicaId, NodeId)>,
}

impl Outlasting {
    /// Returns the reply to [`kind::OUTLASTS`].
    pub(crate) fn reply(&self) -> BytesMut {
        let mut out = wire::done(49);
        put_range(&mut out, &self.group);
        out.put_u8(u8::from(self.leader.is_some()));
        if let Some((leader, node)) = self.leader {
            put_replica(&mut out, leader);
            out.put_u64(node.0);
        }
        out
    }

    fn read(mut r: Reader) -> Result<Self, WireError> {
        let group = read_range(&mut r)?;
        let leader = if r.u8()? == 0 { None } else { Some((read_replica(&mut r)?, NodeId(r.u64()?))) };
        Ok(Self { group, leader })
    }
}

impl Shared {
    /// Returns the Raft group in which a node works if that group outlasts `recovered`.
    ///
    /// # Errors
    /// Fails if the node gives no answer.
    pub(crate) async fn ask_outlasts(&self, node: NodeId, recovered: RangeId) -> Result<Option<Outlasting>, CallError> {
        let nobody = ReplicaId::default();
        let is_earlier = |(group, _): &(RangeId, ReplicaId)| recovered.succeeds(group);
        let older = self.older_replicas.lock().get(&node).map(|replicas| replicas.iter().copied().find(is_earlier));
        let Some(earlier) = older else {
            let reply = self.ask_replica(node, Address { range: recovered, from: nobody, to: nobody }, kind::OUTLASTS);
            return Ok(reply.await?.and_then(|reply| Outlasting::read(reply).ok()));
        };
        let Some((group, replica)) = earlier else { return Ok(None) };
        let reply = self.ask_replica(node, Address { range: group, from: nobody, to: replica }, kind::STANDING).await?;
        let standing = reply.and_then(|mut reply| read_standing(&mut reply).ok());
        let standing = standing.filter(|it| it.working && group.outlasts(it.working_since, recovered));
        Ok(standing.map(|it| Outlasting { group, leader: (it.role == Role::Leader).then_some((replica, node)) }))
    }

    /// Returns the reply of a node, or `None` if it refuses the request.
    async fn ask_replica(&self, node: NodeId, address: Address, kind: u8) -> Result<Option<Reader>, CallError> {
        let (body, deadline) = (address.head(kind, 0).freeze(), self.config.stretch(READ_WAIT));
        match self.network.ask(node, Lane::Raft, Service::REPLICA, body, deadline).await {
            Ok(reply) => Ok(Some(reply)),
            Err(Failed::Refused(_)) => Ok(None),
            Err(Failed::Call(error)) => Err(error),
        }
    }
}
