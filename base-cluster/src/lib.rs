//! Cluster membership: the identity of this node, the state of all nodes, and small values that each node shares by
//! gossip.
//!
//! [`Identity`] gives a node its id and counts its starts. [`Cluster`] takes part in the gossip (SWIM over encrypted
//! UDP packets): it finds other nodes through the seeds and reports which nodes are alive ([`Members`],
//! [`MemberEvent`]). It also spreads the shared values ([`Facts`]) to all nodes, by calls over [`Links`]. A [`Problem`]
//! describes to the operator why a node can't take part.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks"))]

mod cluster;
mod driver;
mod exchange;
mod facts;
#[cfg(fuzzing)]
pub mod fuzzing;
mod identity;
mod introductions;
mod links;
mod look_up;
mod member;
mod net;
mod options;
mod peer;
mod problem;
mod seal;
mod seeds;
mod swim;

pub use cluster::{Cluster, EvictError, Packets};
pub use facts::{FactError, Facts, NodeFacts};
pub use identity::{Identity, IdentityError};
pub use links::Links;
pub use member::{Joined, Member, MemberEvent, MemberState, Members};
pub use net::Datagrams;
pub use options::{Advertise, ClusterOptions, Secret, StartError};
pub use problem::Problem;
pub use seal::Refusal;
pub use seeds::MissingSeed;
