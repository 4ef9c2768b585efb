//! Simulation of a Hermod cluster. The nodes run the broker's code for gossip, for calls between nodes, for Raft and
//! for the stores. Time, network, disks and random choices are simulated and follow from a seed, so the same seed gives
//! the same events, down to the last packet.
//!
//! [`run`] simulates one to seven nodes that form a cluster. Clients publish, subscribe, take sessions over and move to
//! other nodes, while nodes crash, hang, lose unsynced writes or whole disks, are cut off, or get a wrong clock. A
//! [`Kind`] is either some seconds of random faults, or a [`Scenario`](scenario::Scenario) of minutes in which the
//! cluster may recover from a lost majority several times. Then the cluster must become healthy, and `invariants`
//! checks the recorded packets, Raft leaders and final replicas for violations. Faults that are put into the code on
//! purpose ([`Mutant`]) show that the checks find errors.
//!
//! The simulation replaces UDP and TCP (by the crate `simulated-net`), the disks (by `base_kv::sim`), the clocks and
//! the clients. It leaves out MQTT connections, RocksDB and the threads of the broker. The fault laboratory in
//! `tests/src/lab` tests these with real processes. Read [`run`] first, then `node` and `invariants`.

mod chance;
mod clock;
mod devices;
mod disk;
mod ears;
mod faults;
mod growth;
pub mod history;
mod invariants;
mod mutant;
mod node;
mod packets;
mod play;
mod policy;
mod regions;
mod run;
pub mod scenario;
mod world;

pub use invariants::Finding;
pub use mutant::Mutant;
pub use packets::Packets;
pub use run::{Kind, Plan, Report, run};
