//! Implements `ackPolicy: insync`: an entry is committed only when every voter has it on disk.
//!
//! openraft commits an entry as soon as a majority has it. With `insync`, a leader reports to openraft that a voter has
//! an entry only once all voters have it. A voter that delays the others is demoted to a learner, and becomes a voter
//! again when it has caught up.

use super::LeaderId;
use base_kv_api::ReplicaId;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Waker};
use std::time::Duration;
use tokio::time::Instant;

/// Log positions of the voters of a range, as their leader knows them.
#[derive(Default)]
pub(crate) struct InSync(Mutex<State>);

#[derive(Default)]
struct State {
    /// Leader or candidate that has the vote of this replica; `None` once the replica has stopped.
    leader: Option<LeaderId>,
    /// Index of a new leader's first entry, and the voters that suffice to commit it.
    first_entry: Option<(u64, BTreeSet<ReplicaId>)>,
    /// Voters of the range, including the leader.
    voters: BTreeSet<ReplicaId>,
    /// Index of the last entry that each replica has on disk.
    has: BTreeMap<ReplicaId, u64>,
    /// Last index of the longest Raft log among the voters at an earlier time, and that time. A voter that still lacks
    /// the entry with this index is late.
    mark: Option<(u64, Instant)>,
    /// Voters that delay a change of membership, so commits don't wait for them until the change is done.
    excused: BTreeSet<ReplicaId>,
    /// Tasks that wait until all voters have an entry.
    waiting: BTreeMap<ReplicaId, Waker>,
}

impl State {
    fn wake(&mut self) {
        std::mem::take(&mut self.waiting).into_values().for_each(Waker::wake);
    }

    /// Returns the index of the last entry that all these voters have.
    fn common<'a>(&self, voters: impl Iterator<Item = &'a ReplicaId>) -> u64 {
        voters.map(|voter| self.has.get(voter).copied().unwrap_or(0)).min().unwrap_or(0)
    }
}

impl InSync {
    pub(crate) fn set_leader(&self, leader: Option<LeaderId>) {
        let mut state = self.0.lock();
        (state.leader, state.first_entry) = (leader, None);
        state.wake();
    }

    pub(crate) fn is_led_by(&self, leader: LeaderId) -> bool {
        self.0.lock().leader == Some(leader)
    }

    /// Lets a new leader commit up to `index` with only these voters, so that it can demote the others.
    pub(crate) fn commit_first_entry(&self, index: u64, voters: BTreeSet<ReplicaId>) {
        let mut state = self.0.lock();
        state.first_entry = Some((index, voters));
        state.wake();
    }

    pub(crate) fn set_voters(&self, voters: &BTreeSet<ReplicaId>) {
        let mut state = self.0.lock();
        if state.voters != *voters {
            (state.voters, state.mark) = (voters.clone(), None);
            state.wake();
        }
    }

    pub(crate) fn knows_voters(&self) -> bool {
        !self.0.lock().voters.is_empty()
    }

    /// Replaces the set of voters for which commits don't wait while a change of membership is in progress.
    pub(crate) fn excuse(&self, voters: BTreeSet<ReplicaId>) {
        let mut state = self.0.lock();
        if state.excused != voters {
            state.excused = voters;
            state.wake();
        }
    }

    /// Forgets the log position of a voter, because a new leader begins to replicate to it, or because it has lost the
    /// end of its Raft log.
    pub(crate) fn forget(&self, voter: ReplicaId) {
        self.0.lock().has.remove(&voter);
    }

    /// Records that a voter has everything up to `index` on disk.
    pub(crate) fn has(&self, voter: ReplicaId, index: u64) {
        let mut state = self.0.lock();
        let has = state.has.entry(voter).or_default();
        if *has < index {
            *has = index;
            state.wake();
        }
    }

    /// Returns the highest log index that may be reported to openraft now as being on the disk of `replica`. The
    /// calling task is woken when this may have changed.
    pub(crate) fn allowed(&self, replica: ReplicaId, cx: &Context<'_>) -> u64 {
        let mut state = self.0.lock();
        state.waiting.insert(replica, cx.waker().clone());
        if state.voters.is_empty() || state.voters.contains(&replica) {
            let first = state.first_entry.as_ref().map_or(0, |(index, voters)| state.common(voters.iter()).min(*index));
            state.common(state.voters.difference(&state.excused)).max(first)
        } else {
            u64::MAX
        }
    }

    /// Returns the voters with the shortest log, if the others have waited for them longer than `timeout`. Must be
    /// called regularly.
    pub(crate) fn late(&self, timeout: Duration) -> BTreeSet<ReplicaId> {
        let mut state = self.0.lock();
        let furthest = state.has.iter().filter(|(id, _)| state.voters.contains(id)).map(|(_, has)| *has).max();
        let Some(furthest) = furthest else { return BTreeSet::new() };
        let least = state.common(state.voters.iter());
        match state.mark {
            Some((mark, at)) if least < mark => {
                let last = |voter: &&ReplicaId| state.has.get(*voter).copied().unwrap_or(0) == least;
                let late = if at.elapsed() < timeout { None } else { Some(state.voters.iter().filter(last)) };
                late.into_iter().flatten().copied().collect()
            }
            _ => {
                state.mark = Some((furthest, Instant::now()));
                BTreeSet::new()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(1);

    fn ids(ids: &[u64]) -> BTreeSet<ReplicaId> {
        ids.iter().map(|id| ReplicaId::from(*id)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn what_one_voter_has_is_told_once_all_have_it_or_the_others_are_suspended() {
        let (gate, cx) = (InSync::default(), Context::from_waker(Waker::noop()));
        assert_eq!(gate.allowed(2.into(), &cx), 0, "the voters are not known yet");
        gate.set_voters(&ids(&[1, 2, 3]));
        gate.has(1.into(), 10);
        gate.has(2.into(), 9);
        assert_eq!((gate.allowed(2.into(), &cx), gate.allowed(4.into(), &cx)), (0, u64::MAX));
        gate.has(3.into(), 7);
        assert_eq!(gate.allowed(2.into(), &cx), 7);

        assert!(gate.late(TIMEOUT).is_empty());
        tokio::time::advance(TIMEOUT / 2).await;
        gate.has(2.into(), 10);
        assert!(gate.late(TIMEOUT).is_empty());
        tokio::time::advance(TIMEOUT / 2).await;
        assert_eq!(gate.late(TIMEOUT), ids(&[3]));
        gate.has(3.into(), 10);
        assert!(gate.late(TIMEOUT).is_empty(), "it caught up");

        gate.has(1.into(), 12);
        gate.has(2.into(), 11);
        assert_eq!(gate.allowed(2.into(), &cx), 10);
        gate.excuse(ids(&[3]));
        assert_eq!(gate.allowed(2.into(), &cx), 11, "a change of membership does not wait for a late voter");
        gate.excuse(ids(&[]));
        assert_eq!(gate.allowed(2.into(), &cx), 10);
        gate.has(2.into(), 12);
        gate.commit_first_entry(11, ids(&[1, 2]));
        assert_eq!(gate.allowed(2.into(), &cx), 11, "later entries wait for the demotion");
        gate.set_voters(&ids(&[1, 2]));
        assert_eq!(gate.allowed(2.into(), &cx), 12);
    }
}
