//! Brings each message from its publisher to its receivers: clients of this node, clients of other nodes, and
//! persistent sessions.

pub mod arrival;
pub(crate) mod batch;
pub mod cleanup;
pub(crate) mod commits;
pub(crate) mod conditions;
pub mod confirmation;
pub(crate) mod connections;
mod controls;
pub mod detach;
pub mod gate;
mod generations;
mod late;
#[cfg(test)]
mod late_test;
pub(crate) mod latest_connections;
mod lease;
pub mod live;
pub mod mailbox;
#[cfg(test)]
mod newest_test;
pub mod node;
mod ordered;
pub(crate) mod publish;
mod quotas;
pub(crate) mod receipt;
pub(crate) mod remote;
pub mod revived;
#[cfg(test)]
mod revived_test;
pub(crate) mod rights;
pub mod routes;
pub(crate) mod routing;
#[cfg(test)]
mod spread_test;
pub(crate) mod stalls;
pub mod store_events;
pub mod streams;
mod sys;
pub mod tasks;
pub(crate) mod waiting;
mod will_rights;
pub(crate) mod wills;
#[cfg(test)]
mod without_replica_test;

pub use controls::NotStored;
pub use will_rights::tie_to_username;
