//! Fault laboratory. It runs a cluster of real processes, each in its own network namespace, under a load of numbered
//! messages. Then it injects faults and checks what the clients saw.
//!
//! [`Sandbox`] and [`Net`] isolate the nodes, [`Cluster`] starts and stops them, [`Load`] runs the clients, and
//! [`Checker`] finds violations. A [`Scenario`] combines all of these under a name, and `hermod-lab` runs it.
//! A [`Soak`] follows a generated or saved [`StepList`] instead.
//!
//! - **Network.** The TAP device of each node leads to a simulated switch, which cuts, drops and delays frames for each
//!   direction. All processes, mounts and interfaces belong to namespaces of the run, and disappear at its end.
//! - **Clients.** 20 clients publish with all QoS levels to 40 persistent sessions, of which half are offline until the
//!   end and a quarter move between nodes. Others use shared subscriptions, live sessions, retained messages and wills.
//!   A client moves on if its node closes the connection, is silent for 2.5 s, or acknowledges nothing for 1.5 s.
//! - **Power cuts** shut an ext4 file system on a loop device down without flushing its journal, and kill the node a
//!   moment later. An acknowledgement in between counts as a lost message.
//!
//! A request without an acknowledgement may have been stored or not. These are errors:
//!
//! | error | meaning |
//! | --- | --- |
//! | lost | PUBACK (QoS 1) or PUBREC (QoS 2) was sent, but the message is missing |
//! | silent drops | messages were lost, and no metric counts them |
//! | unexplained duplicates | a QoS 1 message came twice, without a reconnect or a repetition by the publisher in between |
//! | QoS 2 duplicates | a QoS 2 message was delivered twice to one session |
//! | missing DUP | a packet id was repeated without the DUP flag |
//! | reordered | the first deliveries of a publisher's messages are out of order |
//! | phantom | a message was never published, was altered, or belongs to another session |
//! | sessions lost | CONNACK reports no session although the client had one |
//! | stale retained, subscriptions lost | an acknowledged retained message or subscription is missing |
//! | resurrected | a retained message or subscription is back, although its removal was acknowledged |
//! | two owners | one client id had two connections for more than 2 s |
//! | split | a node that can't reach a majority has sent an acknowledgement |
//! | access | a user, API token, ban or quota at some node differs from the confirmed changes |
//! | dishonest | `hermod status`, `/ready` or `hermod upgrade-check` contradicts the state of the cluster |
//! | stuck | the cluster did not recover in time |

mod audit;
mod bridging;
mod checker;
mod cluster;
mod findings;
mod growth;
mod joining;
mod load;
mod net;
mod payload;
mod regions;
mod returning;
mod sandbox;
mod scenario;
mod soak;
mod splitting;
mod spread;
mod switch;
mod table;
mod throughput;
mod wills;

pub use audit::{AUDITS, Audit};
pub use bridging::{Bridging, bridging};
pub use checker::{Checker, Delivery, Event, Holder, Loss, Message, Sink, SinkKind, Source};
pub use cluster::{Cluster, ClusterSetup, Range, STORES};
pub use findings::Findings;
pub use growth::{Growth, grow};
pub use joining::{snapshots, waves};
pub use load::{ClientStates, Load};
pub use net::Net;
pub use regions::{Drill, RegionFate};
pub use returning::{Returning, returning};
pub use sandbox::{Sandbox, Scratch};
pub use scenario::{Plan, Run, SCENARIOS, Scenario, ScenarioRunner, scenario};
pub use soak::{Soak, SoakPlan, StepList, Theme, Verdict, shrink};
pub use splitting::{Splitting, split_under_load};
pub use spread::{Queueing, Spread, spread};
pub use table::{print_header, print_row};
pub use throughput::{Flow, Throughput, throughput};
pub use wills::{LeaderFate, Wills, wills};
