//! Replaces the parts of a node that a simulation can't use: the disk becomes memory that loses unsynced writes,
//! threads become tasks, and all random numbers come from one seed.
//!
//! A simulation runs on one thread, so its shared state is in thread-local variables. The caller passes the simulated
//! network as a [`base_rpc::Mesh`].

use crate::engine::MemEngine;
use openraft::rt::deterministic_rng::DeterministicRng;
use std::cell::Cell;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

pub(crate) type Seeded = DeterministicRng<openraft::impls::TokioRuntime>;

thread_local! {
    static CHANCE: Cell<u64> = const { Cell::new(0) };
    static INJECTED: Cell<Option<Fault>> = const { Cell::new(None) };
    static SYNC: Cell<(u64, u64)> = const { Cell::new((300, 3_000)) };
}

/// Begins a simulation on this thread, without faults and with random numbers from `seed`.
pub fn begin(seed: u64) {
    CHANCE.set(seed);
    INJECTED.set(None);
    SYNC.set((300, 3_000));
}

/// Returns the next random number of the simulation (splitmix64).
#[must_use]
pub fn random() -> u64 {
    let state = CHANCE.get().wrapping_add(0x9e37_79b9_7f4a_7c15);
    CHANCE.set(state);
    let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Sets the shortest and the longest time that simulated disks take to sync from now on.
pub fn syncs_take(least: Duration, most: Duration) {
    SYNC.set((least.as_micros() as u64, most.as_micros() as u64));
}

/// Fault that is put into the code on purpose. The simulation has to find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// Replicas don't write their votes to disk.
    ForgetVotes,
    /// A replica that has just started counts as complete, although others may have recovered the range without it.
    TrustOldCopies,
    /// A leader that was suspended reports that its majority has worked all the time.
    IgnoreSuspensions,
    /// A node with a voter stays in its term, so its replicas keep running after a promotion.
    IgnoreTerms,
}

/// Puts a fault into the code of all nodes of this simulation.
pub fn inject(fault: Fault) {
    INJECTED.set(Some(fault));
}

pub(crate) fn has(fault: Fault) -> bool {
    INJECTED.get() == Some(fault)
}

pub(crate) fn sync_takes() -> Duration {
    let (least, most) = SYNC.get();
    Duration::from_micros(least + random() % (most - least).max(1))
}

pub(crate) fn seeded<F: Future>(future: F) -> impl Future<Output = F::Output> {
    Seeded::scope(random(), future)
}

/// Simulated disk of a node. A clone refers to the same disk.
#[derive(Clone, Default)]
pub struct Disk {
    pub(crate) log: Arc<MemEngine>,
    pub(crate) data: Arc<MemEngine>,
}

impl Disk {
    /// Simulates a power cut. Of the unsynced writes, the disk keeps only the oldest ones. Their number is random and
    /// can be 0.
    pub fn crash(&self) {
        let keep = |unsynced: usize| random() as usize % (unsynced + 1);
        self.log.crash_keeping(keep);
        self.data.crash_keeping(keep);
    }

    /// Injects a fault that the simulation has to find: from now on, the disk only claims to sync.
    pub fn lie(&self) {
        self.log.lie();
        self.data.lie();
    }
}
