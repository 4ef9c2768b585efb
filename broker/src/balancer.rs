//! Types for custom balancers. A [`Balancer`] is a policy that decides which nodes hold the replicas of a store, and
//! which replicas lead. A [`BalancerKind`] defines the name and the options of a balancer. A [`Registry`] lists the
//! kinds of balancers for [`run`](crate::run). The manual is `docs/balancers.md`.

pub use base_kv_api::balance::{
    Balancer, Command, Decision, Joined, Landscape, Liveness, Load, NodeView, RegionState, ReplicaView, Role,
};
pub use base_kv_api::{RangeId, ReplicaId};
pub use base_kv_balance::{BalancerKind, BalancerSpec, Registry, StoreSetup, testing};
pub use base_types::NodeId;
