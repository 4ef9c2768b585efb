//! Runs the state machine of `base-region` on a node. The broker and the simulator both use it.
//!
//! | File | Job |
//! | --- | --- |
//! | `agent.rs` | Applies events, and persists the state before anybody sees it |
//! | `exchange.rs` | Exchanges the record by gossip and by calls, which also grant leases |
//! | `effects.rs` | Promotes ranges, opens the sessions, archives frozen replicas and commits plans |
//! | `commands.rs` | Commands of operators |
//! | `lag.rs` | Measures how far each region is behind |
//! | `handovers.rs` | Makes messages that move between session ranges wait for the standby regions |

mod agent;
mod commands;
mod effects;
mod exchange;
mod handovers;
mod lag;

pub use agent::{Agent, Parts, Site};
pub use commands::{CommandError, Waiting};
pub use lag::RegionCopy;

use base_region::Layout;
use std::time::Duration;

/// Time in which a client can connect to another region without causing its will. DNS records have to change first.
pub const MOVE_SECS: u32 = 600;
/// Lag above which a standby region counts as a problem, and handovers between session ranges stop waiting for it
/// unless there is a lag limit.
pub const LAG_MAX: Duration = Duration::from_secs(30);

/// Store whose range commits the plan, and whose lineage identifies the cluster.
const ROUTES: &str = "dist";
const SESSIONS: &str = "inbox";
const STORES: [&str; 3] = [ROUTES, SESSIONS, "retain"];
const LAYOUT: Layout = Layout { whole: &[ROUTES, "retain"], sessions: SESSIONS, spread: 8..=15 };
