//! Tools that test the broker from outside: MQTT clients with a packet codec of their own, the load generator, the
//! fault laboratory, and the processes under test. The tests themselves are in `tests/`, one
//! file per feature.

pub mod lab;
pub mod load;
pub mod released;
pub mod wire;

mod backups;
mod client;
mod daemon;
mod disk;
mod histogram;
mod http;
mod installed;
mod listener;
mod login_service;
mod nginx;
mod node;
mod peer;
mod random;
mod swarm;
mod tls;
mod tool;
mod tracker;
mod usage;
mod wait;
mod watchers;

pub use backups::wills_in;
pub use client::{Client, Message};
pub use daemon::{Daemon, free_port, loopback, raise_file_limit};
pub use disk::Disk;
pub use histogram::Histogram;
pub use http::{http, http_bytes, http_get, sample};
pub use installed::{Program, lacks, postgres_programs};
pub use listener::Listener;
pub use login_service::{login_service, tenant_logins};
pub use nginx::Nginx;
pub use node::{Node, NodeSetup, accepts_clients, hermod};
pub use peer::Peer;
pub use random::Random;
pub use swarm::{Event, Swarm, Transport, answer};
pub use tls::tls_client;
pub use tool::{Tool, python, script};
pub use tracker::{Found, SharedTracker, Tracker};
pub use usage::Usage;
pub use wait::wait_until;
pub use watchers::Watchers;

use usage::bytes_in;
