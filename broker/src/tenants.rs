//! Tenants: who may have a session, and whose it is.

pub(crate) mod admission;
pub(crate) mod bans;
pub(crate) mod owners;
