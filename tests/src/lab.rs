//! Fault laboratory. It runs a cluster of real processes, each in its own network namespace, under a load of numbered
//! messages. Then it injects faults and checks what the clients saw.
//!
//! [`Sandbox`] and [`Net`] isolate the nodes, [`Cluster`] starts and stops them, [`Load`] runs the clients, and
//! [`Checker`] finds violations. A [`Scenario`] combines all of these under a name, and `hermod-lab` runs it.
//! A [`Week`] draws its actions and faults from a seed instead.

mod checker;
mod cluster;
mod findings;
mod growth;
mod load;
mod net;
mod payload;
mod returning;
mod sandbox;
mod scenario;
mod spread;
mod switch;
mod table;
mod throughput;
mod weeks;
mod wills;

pub use checker::{Checker, Delivery, Event, Message, Sink, SinkKind, Source};
pub use cluster::{Cluster, ClusterSetup, Range, STORES};
pub use findings::Findings;
pub use growth::{Growth, grow};
pub use load::{ClientStates, Load};
pub use net::Net;
pub use returning::{Returning, returning};
pub use sandbox::{Sandbox, Scratch};
pub use scenario::{Plan, Run, SCENARIOS, Scenario, ScenarioRunner, scenario};
pub use spread::{Queueing, Spread, spread};
pub use table::{print_header, print_row};
pub use throughput::{Flow, Throughput, throughput};
pub use weeks::{Week, WeekPlan, shrink};
pub use wills::{LeaderFate, Wills, wills};
