//! Checks that `hermod status` does not keep saying "All well" while clients are in trouble (P10).

use super::site::Site;
use crate::Daemon;
use crate::lab::findings::Breach;
use std::io;
use std::time::{Duration, Instant};

/// Number of consecutive "All well" during trouble that count as a violation. They are at least a second apart.
const DENIALS: u32 = 10;
/// Time without an acknowledgement from which a publisher counts as refused.
const REFUSED: Duration = Duration::from_secs(3);
/// Age of its oldest message from which a consumer group counts as stuck. A handover between workers may take 10 s.
const STUCK: Duration = Duration::from_secs(15);

#[derive(Default)]
pub(super) struct Watch {
    /// Trouble that the current action sees with its own clients.
    pub(super) trouble: Option<&'static str>,
    asked: Option<Instant>,
    status: Option<Daemon>,
    denials: u32,
}

pub(super) fn is_all_well(status: &str) -> bool {
    status.starts_with("All well")
}

fn trouble(site: &Site<'_>) -> Option<&'static str> {
    let (checker, now) = (site.load.checker(), site.load.now());
    let is_refused = Duration::from_nanos(checker.present_gap(now)) > REFUSED;
    let is_stuck = checker.group_waits_since().is_some_and(|since| Duration::from_nanos(now - since) > STUCK);
    site.watch
        .trouble
        .or(is_refused.then_some("a publisher gets no acknowledgements"))
        .or(is_stuck.then_some("acknowledged messages don't reach the consumer group"))
}

/// Asks for the status once a second while there is trouble. Never waits for the response.
pub(super) fn watch(site: &mut Site<'_>) -> io::Result<()> {
    if site.watch.asked.is_some_and(|at| at.elapsed() < Duration::from_secs(1)) {
        return Ok(());
    }
    site.watch.asked = Some(Instant::now());
    let Some((trouble, node)) = trouble(site).zip(site.working().first().copied()) else {
        (site.watch.status, site.watch.denials) = (None, 0);
        return Ok(());
    };
    if let Some(status) = &mut site.watch.status {
        if status.exited()?.is_none() {
            return Ok(());
        }
        site.watch.denials = if is_all_well(&status.log()) { site.watch.denials + 1 } else { 0 };
    }
    if site.watch.denials == DENIALS {
        site.load.report(Breach::Dishonest, format!("\"All well\" for {DENIALS} s while {trouble}"));
    }
    site.watch.status = Some(site.cluster.command_as("watch", node, &["status"])?);
    Ok(())
}
