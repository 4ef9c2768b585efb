//! Brings whole sessions into and out of the store: for backups, archives, joined clusters and other brokers.

pub(crate) mod adoption;
pub(crate) mod archive;
mod backup;
pub(crate) mod calls;
pub(crate) mod export;
pub(crate) mod import;
#[cfg(test)]
mod import_test;
