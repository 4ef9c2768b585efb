//! Soak tests: real nodes under load go through a list of operator actions and faults. A list is generated from a
//! seed, or read from a file in `tests/soak`. A new feature adds its action to `soak/catalog.rs`.

mod access;
mod accounting;
mod archives;
mod awaited_import;
mod bridge;
mod catalog;
mod certificates;
mod clocks;
mod commands;
mod denied_wills;
mod disasters;
mod faults;
mod groups;
mod honesty;
mod imports;
mod maintenance;
mod merge;
mod names;
mod operator;
mod outdated;
mod ownerless;
mod pending;
mod regions;
mod removed_tokens;
mod revivals;
mod revocations;
mod service;
mod setup;
mod shrink;
mod site;
mod stalled;
mod steps;
mod strangers;
mod streams;
mod successors;
mod survivors;
mod tenants;
mod tokens;
mod undone;
mod unfinished_files;
mod unsubscribes;
mod upgrade;
mod wills;

pub use catalog::Theme;
pub use shrink::shrink;
pub use steps::{StepList, Verdict};

use super::findings::Findings;
use super::net::Net;
use site::Site;
use std::io;
use std::path::{Path, PathBuf};

/// Input of one soak run.
#[derive(Clone, Debug)]
pub struct SoakPlan {
    /// Configuration of the cluster, and the steps to run.
    pub list: StepList,
    /// Binary under test.
    pub program: PathBuf,
    /// Binary of an older release. Every third seed begins with it, and upgrades the nodes first.
    pub released: Option<PathBuf>,
    /// Additional arguments for `hermod start`.
    pub arguments: Vec<String>,
}

/// Result of one soak run.
#[derive(Debug)]
pub struct Soak {
    /// Actions, faults and responses of the cluster, each with its time.
    pub story: Vec<String>,
    /// Violations that the clients and the operator have seen.
    pub findings: Findings,
}

impl SoakPlan {
    /// Number of hosts that the network of a run needs.
    pub const HOSTS: usize = 8;

    /// Runs the steps up to the first violation, with the logs of the nodes in `directory`.
    ///
    /// # Errors
    /// A tool of the laboratory fails, or the cluster does not start. Later failures of the cluster are in the result.
    pub fn play(&self, net: &Net, directory: &Path) -> io::Result<Soak> {
        let mut site = Site::open(net, directory, self)?;
        let result = self.play_steps(&mut site);
        site.close(result)
    }

    fn older_release(&self) -> Option<&PathBuf> {
        self.released.as_ref().filter(|_| self.list.cluster.seed.is_multiple_of(3))
    }

    fn play_steps(&self, site: &mut Site<'_>) -> io::Result<()> {
        if let Some(old) = self.older_release() {
            site.note("upgrade from the released version");
            upgrade::play(site, old, &self.program)?;
        }
        site.load.hurry();
        for (number, step) in [&self.list.cluster].into_iter().chain(&self.list.steps).enumerate() {
            site.neighbours = tenants::connect_neighbours(site);
            site.begin_step(number, step);
            step.kind.play(site)?;
            site.check_nodes()?;
            // Until the first line has created the stream, one that is declared too large raises an alarm.
            if number == 0 && self.older_release().is_some() {
                site.until_healthy()?;
            }
            if !site.expects_fault() {
                access::check(site)?;
                streams::check(site)?;
            }
        }
        site.outlast_fault()?;
        bridge::check(site)?;
        site.until_healthy()?;
        access::check(site)?;
        site.check_takeover()?;
        wills::report_scheduled(site)
    }
}
