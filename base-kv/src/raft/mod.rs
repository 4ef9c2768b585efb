//! Provides what openraft needs to run a range: types, log store, state machine and network. Only this folder and
//! `range` use openraft.

mod catch_up;
mod chunks;
mod codec;
mod copy;
mod fence;
mod heartbeats;
mod image;
mod in_sync;
mod incoming;
mod joint;
mod kept_replies;
mod keys;
mod large_file;
mod leaders;
mod lineages;
mod links;
mod log_store;
mod log_writer;
mod machine;
mod network;
mod outgoing;
mod pace;
mod proposal;
mod proposers;
mod quarantine;
mod state_machine;
#[cfg(test)]
mod suite;
mod unwritten_state;
pub(crate) mod wire;

pub(crate) use catch_up::CatchUpRate;
pub(crate) use chunks::CHUNKS_AT_ONCE;
pub(crate) use codec::{
    put_log_id, put_membership, put_replica, put_standing, put_vote, read_log_id, read_membership, read_standing,
    read_vote, replica as read_replica, replica,
};
pub(crate) use copy::{copy_data, copy_log};
pub(crate) use fence::{Fence, Promise};
pub(crate) use heartbeats::{Heartbeats, gather, heartbeats};
pub(crate) use image::Image;
pub(crate) use in_sync::InSync;
pub(crate) use incoming::Incoming;
pub(crate) use joint::{ChangeError, change_members};
pub(crate) use kept_replies::{ENTRIES_KEPT, FullDisk, outcome_reply, read_outcome};
pub(crate) use keys::{
    ARCHIVED, COMPLETE_BEFORE, COMPLETING, ESTIMATE, GIVEN_UP, ORIGIN, PROMISE, RECORD, REPORT, SEALED,
};
#[cfg(test)]
pub(crate) use keys::{COMMITTED, entry_start};
pub(crate) use keys::{Keys, Slot, applied_key, data_slot_span, global_key, slot_key};
pub(crate) use lineages::{Decree, Lineages, put_lineages, read_lineages};
#[cfg(fuzzing)]
pub(crate) use log_store::read_entry;
pub(crate) use log_store::{LogStore, OLDER_COPY, Progress};
pub(crate) use log_writer::{Change, LogWriter};
pub(crate) use machine::{Machine, MachineLimits, Nobody, Outcome, OutcomeReceiver, SharedCoproc};
pub(crate) use network::{Failed, Peers, SharedNetwork};
pub(crate) use outgoing::{Outgoing, has_room, read_announced};
pub(crate) use proposal::{Gathering, Origin, Proposal};
pub(crate) use proposers::{Last, Proposers, Verdict};
pub(crate) use quarantine::{BREAK, Inquiry, Quarantine};
pub(crate) use state_machine::StateMachine;

use base_kv_api::ReplicaId;
use base_types::NodeId;
use openraft::raft::responder::Responder;
use std::fmt;

/// Types that openraft uses for the Raft group of a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Types;

impl openraft::RaftTypeConfig for Types {
    type D = Proposal;
    type R = ();
    type NodeId = ReplicaId;
    type Node = Host;
    type Term = u64;
    type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, ReplicaId>;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = joint::Step;
    type Payload = openraft::EntryPayload<Proposal, Membership>;
    type Entry = openraft::Entry<Self::LeaderId, Self::Payload>;
    #[cfg(not(feature = "sim"))]
    type AsyncRuntime = openraft::impls::TokioRuntime;
    #[cfg(feature = "sim")]
    type AsyncRuntime = crate::sim::Seeded;
    type Responder<T>
        = Callback<T>
    where
        T: openraft::OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: openraft::OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

pub(crate) type Entry = openraft::type_config::alias::EntryOf<Types>;
pub(crate) type LogId = openraft::type_config::alias::LogIdOf<Types>;
pub(crate) type LeaderId = openraft::type_config::alias::CommittedLeaderIdOf<Types>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<Types>;
pub(crate) type Membership = openraft::Membership<ReplicaId, Host>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;
pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<Types, Image>;
pub(crate) type Raft = openraft::Raft<Types, StateMachine>;

/// Returns a successful reply that contains the id of a replica.
pub(crate) fn done_with_replica(id: ReplicaId) -> bytes::BytesMut {
    let mut out = wire::done(16);
    put_replica(&mut out, id);
    out
}

/// Node that hosts a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Host(pub(crate) NodeId);

impl Default for Host {
    fn default() -> Self {
        Self(NodeId(0))
    }
}

/// Function that is called once with the result of a proposal. If the result is unknown, it is dropped without being
/// called.
pub(crate) struct Callback<T>(pub(crate) Box<dyn FnOnce(T) + Send>);

impl<T: Send + 'static> Responder<Types, T> for Callback<T> {
    fn on_complete(self, result: T) {
        (self.0)(result);
    }
}

/// Converts a storage error for openraft, which then stops the replica.
pub(crate) fn io_error(error: impl fmt::Display) -> std::io::Error {
    std::io::Error::other(error.to_string())
}
