//! Connects the store of the persistent sessions to its ranges: a single one, or eight.
//!
//! `division` learns in which ranges the sessions are, and on which nodes. `spreading` moves the sessions of an
//! existing cluster to eight ranges. The simulator runs this code too.

mod division;
mod spreading;

pub(crate) use spreading::execute;

use base_cluster::Cluster;
use base_kv::{Host, OpenError, RangeSpec};
use base_kv_api::balance::Landscape;
use base_types::Clock;
use inbox_store::{Division, InboxConfig, InboxCoproc, InboxStore, RANGES, RangeParts};
use std::sync::Arc;

/// Name of the store of the persistent sessions.
pub const SESSIONS: &str = "inbox";

/// Opens the replicas of the persistent sessions. A node learns from the numbers of the ranges whether its cluster has
/// a single range for all sessions, or several ones. So it is prepared for both.
///
/// # Errors
/// When `host` has a state machine for one of the ranges already.
pub fn open(host: &Host, config: &InboxConfig, clock: &Arc<dyn Clock>) -> Result<Arc<InboxStore>, OpenError> {
    let open = |id: u64, config: InboxConfig| -> Result<RangeParts, OpenError> {
        let (spec, (coproc, handle)) = (RangeSpec { store: SESSIONS, id }, InboxCoproc::new(config));
        let client = Arc::new(host.client(spec));
        host.register(spec, Box::new(coproc))?;
        Ok((client, handle))
    };
    let whole = open(RangeSpec::whole(SESSIONS).id, config.clone())?;
    let spread = Division::Spread.ranges().map(|id| open(id, config.clone().shared_by(RANGES)));
    let spread = spread.collect::<Result<Vec<_>, _>>()?;
    Ok(InboxStore::undecided(whole, spread, clock))
}

/// Keeps the store of the persistent sessions informed about its ranges, and moves the sessions when the balancers have
/// created new ranges for them. `landscape` returns the present state of the store's replicas on all nodes. Never
/// returns.
pub async fn follow(landscape: impl Fn() -> Landscape, cluster: &Cluster, host: &Host, inbox: &InboxStore) {
    tokio::join!(
        division::follow(&landscape, cluster, host, inbox),
        spreading::keep_chosen_ranges(host, inbox),
        spreading::keep_moving(&landscape, host, inbox)
    );
}

/// Like [`follow`], for a node without a cluster. It may be what is left of a cluster whose sessions have moved to
/// eight ranges, or were moving there. Never returns.
pub async fn follow_alone(landscape: impl Fn() -> Landscape, host: &Host, inbox: &InboxStore) {
    if division::moves(&landscape()) {
        inbox.expect_spreading();
        tokio::join!(spreading::keep_chosen_ranges(host, inbox), spreading::keep_moving(&landscape, host, inbox));
    }
    std::future::pending().await
}
