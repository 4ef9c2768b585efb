//! Resources of the machine that a node uses: clock, disk, memory and certificates.

pub(crate) mod certificates;
pub(crate) mod clock;
pub(crate) mod disk;
pub mod malloc;
pub(crate) mod memory;
pub(crate) mod output;
