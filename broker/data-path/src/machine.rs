//! Resources of the machine that a node uses: clock, disk, memory and certificates.

pub mod certificates;
pub mod clock;
pub mod disk;
pub mod memory;
pub mod output;
