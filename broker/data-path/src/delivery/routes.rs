//! Writes the replicated subscription routes (crate `dist-worker`), which lead from topic filters to their subscribers.
//! `own.rs` writes the routes that lead to this node, and `inboxes.rs` those that lead to persistent sessions.
//! `session.rs` changes the routes of one such session together with its subscriptions, and `ended.rs` removes them
//! when it has ended.

mod ended;
mod inboxes;
mod own;
mod session;

pub use ended::{Ended, run_ended};
pub use inboxes::{RouteSearch, ensure_routes, repair_routes, run_adopted};
pub use own::{OwnRoutes, RouteKeeper, run_own_routes};
pub(crate) use session::Began;
pub use session::{NotRemoved, SessionRoutes};
