//! Disaster-recovery audit: sequences of faults and commands in a cluster with regions, each with the result that
//! `docs/regions.md` promises. The region `east` is active at first.

mod leases;
mod promotions;
mod sites;

use super::net::Net;
use sites::Sites;
use std::io;
use std::path::{Path, PathBuf};

/// One sequence of the audit.
#[derive(Debug)]
pub struct Audit {
    /// Name on the command line.
    pub name: &'static str,
    /// The region of each host, by its first letter.
    regions: &'static str,
    play: fn(&mut Sites<'_>) -> io::Result<()>,
}

const fn audit(name: &'static str, regions: &'static str, play: fn(&mut Sites<'_>) -> io::Result<()>) -> Audit {
    Audit { name, regions, play }
}

/// All sequences. Those whose names begin with `upgrade` need the binary of release 0.3.0.
pub const AUDITS: &[Audit] = &[
    audit("drill", "eeew", promotions::drill),
    audit("move-behind-cut", "eeewe", promotions::move_behind_cut),
    audit("lost-after-move", "eeewe", promotions::lost_after_move),
    audit("back-to-single-range", "eeewwwe", promotions::back_to_single_range),
    audit("recovery-during-promotion", "eeew", promotions::recovery_during_promotion),
    audit("rebuilt-region", "eeew", promotions::rebuilt_region),
    audit("commands-behind-cut", "eeew", promotions::commands_behind_cut),
    audit("two-promotions", "eeewn", promotions::two_promotions),
    audit("restarts", "eeew", promotions::restarts),
    audit("source-dies", "eeeww", promotions::source_dies),
    audit("source-dies-afterward", "eeeww", promotions::source_dies_afterward),
    audit("growth-after-recovery", "eeeweee", promotions::growth_after_recovery),
    audit("upgrade-after-promotion", "eeewwww", promotions::upgrade_after_promotion),
    audit("upgrade-with-promotion", "eeew", promotions::upgrade_with_promotion),
    audit("cut-during-switch", "eeew", leases::cut_during_switch),
    audit("lone-standby-node", "eeewww", leases::lone_standby_node),
    audit("promoted-region-dies", "eeew", leases::promoted_region_dies),
    audit("lost-after-switch-back", "eeew", leases::lost_after_switch_back),
    audit("limit-with-three-sites", "eeewn", leases::limit_with_three_sites),
    audit("growth-behind-cut", "eeewww", leases::growth_behind_cut),
    audit("bridge-with-limit", "eeewr", leases::bridge_with_limit),
    audit("bridge-without-limit", "eeewr", leases::bridge_without_limit),
];

impl Audit {
    /// Returns the number of hosts that the sequence needs.
    #[must_use]
    pub fn hosts(&self) -> usize {
        self.regions.len()
    }

    /// Plays the sequence with the binary `program`. `released` is the binary of release 0.3.0.
    ///
    /// # Errors
    /// The cluster breaks a promise, or a step does not end.
    pub fn play(&self, net: &Net, directory: &Path, program: PathBuf, released: Option<PathBuf>) -> io::Result<()> {
        (self.play)(&mut Sites::new(net, directory, self.regions, program, released)?)
    }
}
