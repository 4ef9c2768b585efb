//! Brings each message from its publisher to its receivers: clients of this node, clients of other nodes, and
//! persistent sessions.

pub(crate) mod arrival;
pub(crate) mod batch;
pub(crate) mod cleanup;
pub(crate) mod commits;
pub(crate) mod conditions;
pub(crate) mod confirmation;
pub(crate) mod connections;
mod controls;
pub(crate) mod detach;
pub(crate) mod gate;
pub(crate) mod latest_connections;
mod lease;
pub(crate) mod live;
pub(crate) mod mailbox;
#[cfg(test)]
mod newest_test;
pub(crate) mod node;
pub(crate) mod publish;
#[cfg(test)]
mod publish_test;
mod quotas;
pub(crate) mod remote;
pub(crate) mod rights;
pub(crate) mod routes;
pub(crate) mod routing;
#[cfg(test)]
mod spread_test;
pub(crate) mod store_events;
pub(crate) mod streams;
pub(crate) mod tasks;
pub(crate) mod wills;
#[cfg(test)]
mod without_replica_test;

pub(crate) use controls::NotStored;
