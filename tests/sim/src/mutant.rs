//! Faults that are put into the code on purpose, to check that the simulation finds them.

use crate::regions::{Fate, Regions};
use crate::run::Kind;
use crate::scenario::{Event, Mode, Scenario};
use base_kv::sim::Fault;
use std::time::Duration;

/// Fault that is put into the code on purpose. At least one simulation must then violate an invariant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Mutant {
    /// The publisher gets its acknowledgement before the message is committed.
    AcknowledgeBeforeCommit,
    /// Disks report a sync as done without doing it.
    SkipFsync,
    /// Replicas don't write their votes to disk.
    ForgetVote,
    /// Nodes look up subscribers in routes that may be outdated, and acknowledge the messages all the same.
    StaleRoutes,
    /// Repeated deliveries lack the DUP flag.
    DropDup,
    /// A replica that has just started may recover its store alone in mode `safe`, although another one may have done
    /// so before and have newer data.
    TrustOldCopies,
    /// A leader that was suspended reports that its majority never stopped working, and so undoes a recovery that took
    /// place in the meantime.
    IgnoreSuspensions,
    /// The leader of a range of the sessions does not tell the nodes without a replica which of their clients have
    /// queued messages.
    LoseNotices,
    /// A range of the sessions queues a message from another range again when its publisher repeats it.
    InsertTwice,
    /// A worker of a stream moves the position of its group with an acknowledgement from before a seek.
    StaleAdvance,
    /// The voters of the old region ignore the term of a promotion, and keep their Raft groups running.
    UndoPromotion,
}

impl Mutant {
    /// All mutants.
    pub const ALL: [Self; 11] = [
        Self::AcknowledgeBeforeCommit,
        Self::SkipFsync,
        Self::ForgetVote,
        Self::StaleRoutes,
        Self::DropDup,
        Self::TrustOldCopies,
        Self::IgnoreSuspensions,
        Self::LoseNotices,
        Self::InsertTwice,
        Self::StaleAdvance,
        Self::UndoPromotion,
    ];

    /// Returns what must happen to the cluster so that the fault shows.
    #[must_use]
    pub fn kind(self) -> Kind {
        match self {
            Self::TrustOldCopies | Self::IgnoreSuspensions => Kind::Recovery,
            Self::LoseNotices | Self::InsertTwice => Kind::Ranges,
            Self::UndoPromotion => Kind::Promotion,
            _ => Kind::Faults,
        }
    }

    /// Returns whether the fault can show in a simulation with this seed. Others need not be tried.
    #[must_use]
    pub fn can_show(self, seed: u64) -> bool {
        let scenario = Scenario::new(seed);
        let is_safe = scenario.nodes == 2 && scenario.recovery == Some(Mode::Safe);
        match self {
            Self::TrustOldCopies => {
                is_safe
                    && scenario.recovery_timeout_after_start_secs <= 10
                    && scenario.steps.iter().any(|(_, event)| matches!(event, Event::Recover(_)))
            }
            Self::IgnoreSuspensions => {
                // The first node has created the Raft groups and still leads them. It hangs until the other node has
                // recovered them and acknowledged messages.
                let suspended = Duration::from_secs(scenario.recovery_timeout_secs + 6)..Duration::from_secs(17);
                let first = scenario.steps.first_chunk();
                is_safe
                    && matches!(first, Some([(_, Event::Hang(0, time)), (pause, _)])
                        if suspended.contains(time) && pause > time)
            }
            Self::StaleAdvance => crate::devices::has_stream(seed),
            Self::UndoPromotion => matches!(Regions::new(seed), Regions { fate: Fate::CutOff, returns_after: 1.., .. }),
            _ => true,
        }
    }

    /// Puts the fault into the code that runs on this thread, if it is not in the simulated clients or disks.
    pub(crate) fn begin(self) {
        match self {
            Self::ForgetVote => base_kv::sim::inject(Fault::ForgetVotes),
            Self::TrustOldCopies => base_kv::sim::inject(Fault::TrustOldCopies),
            Self::IgnoreSuspensions => base_kv::sim::inject(Fault::IgnoreSuspensions),
            Self::UndoPromotion => base_kv::sim::inject(Fault::IgnoreTerms),
            Self::LoseNotices => inbox_store::sim::inject(inbox_store::sim::Fault::LoseNotices),
            Self::InsertTwice => inbox_store::sim::inject(inbox_store::sim::Fault::ForgetSources),
            Self::StaleAdvance => inbox_store::sim::inject(inbox_store::sim::Fault::StaleAdvance),
            _ => {}
        }
    }
}
