//! Record of the clients whose sessions or wills have changed, for nodes without a replica.

use base_types::ClientKey;
use std::collections::VecDeque;
use std::sync::Arc;

/// Number of changes that are kept at least. A node that lacks more than are kept reads the list of all sessions anew.
/// That takes longer with more sessions, so a large range keeps as many changes as a quarter of its sessions.
const CHANGES_MIN: usize = if cfg!(test) { 8 } else { 1 << 14 };

/// Latest changes, each with the index of its log entry. All replicas keep this record, so that a node without a
/// replica can continue with any new leader.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    /// Log entry that is being applied. `None` until the first command after the replica has loaded its state.
    index: Option<u64>,
    /// Last log entry whose commands are all applied.
    upto: u64,
    /// Log entry after which the record is complete.
    complete_after: u64,
    /// Maximum length of `changes`.
    capacity: usize,
    changes: VecDeque<(u64, Arc<ClientKey>)>,
}

/// Clients whose sessions or wills have changed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Changed {
    pub(crate) clients: Vec<Arc<ClientKey>>,
    /// Log entry up to which the list is complete.
    pub(crate) upto: u64,
    /// Whether there are no later changes.
    pub(crate) is_all: bool,
}

impl Journal {
    /// Begins to apply a command of the log entry `index`, in a range with this number of sessions.
    pub(super) fn begin(&mut self, index: u64, sessions: usize) {
        self.capacity = CHANGES_MIN.max(sessions / 4);
        if self.index.is_none() {
            self.complete_after = index.saturating_sub(1);
            self.upto = self.complete_after;
        }
        self.index = Some(index);
    }

    /// Records that all commands of the current log entry are applied.
    pub(super) fn settle(&mut self) {
        self.upto = self.index.unwrap_or(self.upto);
    }

    /// Records that the session or a will of a client has changed.
    pub(super) fn record(&mut self, client: &Arc<ClientKey>) {
        // While the state is loaded, nothing changes.
        let Some(index) = self.index else { return };
        if self.changes.back().is_some_and(|(at, last)| *at == index && Arc::ptr_eq(last, client)) {
            return;
        }
        while self.changes.len() >= self.capacity
            && let Some((oldest, _)) = self.changes.pop_front()
        {
            self.complete_after = oldest;
        }
        self.changes.push_back((index, Arc::clone(client)));
    }

    /// Returns the last log entry whose commands are all applied; `None` if no command was applied since the replica
    /// has loaded its state.
    pub(super) fn upto(&self) -> Option<u64> {
        self.index.map(|_| self.upto)
    }

    /// Returns the clients whose sessions or wills have changed after the log entry `since`: about `max` of them, the
    /// earliest first. Returns `None` if the record does not go back so far.
    pub(super) fn after(&self, since: u64, max: usize) -> Option<Changed> {
        if self.index.is_none() || since < self.complete_after {
            return None;
        }
        let first = self.changes.partition_point(|(index, _)| *index <= since);
        let (mut clients, mut last) = (Vec::new(), since);
        for (index, client) in self.changes.range(first..) {
            // All changes of one log entry stay together.
            if clients.len() >= max && *index > last {
                return Some(Changed { clients, upto: last.min(self.upto), is_all: false });
            }
            last = *index;
            clients.push(Arc::clone(client));
        }
        Some(Changed { clients, upto: self.upto.max(since), is_all: true })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::inbox;

    #[test]
    fn changes_are_listed_until_there_are_too_many() {
        let clients: Vec<_> = (0..20).map(|n| Arc::new(inbox(&format!("c{n}")))).collect();
        let mut journal = Journal::default();
        journal.record(&clients[0]);
        assert_eq!((journal.after(0, 9), journal.upto()), (None, None));
        let change = |journal: &mut Journal, index: u64, changed: &[usize]| {
            journal.begin(index, if index > 10 { 80 } else { 20 });
            changed.iter().for_each(|client| journal.record(&clients[*client]));
            journal.settle();
        };
        change(&mut journal, 5, &[1]);
        change(&mut journal, 6, &[2, 2, 3, 4]);
        change(&mut journal, 8, &[5]);
        change(&mut journal, 9, &[]);
        let listed = |journal: &Journal, since, max| {
            let Changed { clients: found, upto, is_all } = journal.after(since, max)?;
            let at = |client: &Arc<ClientKey>| clients.iter().position(|other| other == client).unwrap();
            Some((found.iter().map(at).collect::<Vec<_>>(), upto, is_all))
        };
        assert_eq!(listed(&journal, 3, 9), None, "nobody knows what entry 4 has changed");
        assert_eq!(listed(&journal, 4, 9), Some((vec![1, 2, 3, 4, 5], 9, true)));
        assert_eq!(listed(&journal, 5, 1), Some((vec![2, 3, 4], 6, false)), "entry 6 stays whole");
        assert_eq!(listed(&journal, 9, 1), Some((vec![], 9, true)));
        change(&mut journal, 10, &[6, 7, 8, 9]);
        assert_eq!(listed(&journal, 4, 99), None, "the change of entry 5 is forgotten");
        assert_eq!(listed(&journal, 6, 99), Some((vec![5, 6, 7, 8, 9], 10, true)));
        change(&mut journal, 11, &[0, 1, 2, 3, 4, 5, 6, 7, 8, 9]);
        assert!(listed(&journal, 6, 99).is_some(), "a range with more sessions keeps more changes");
    }
}
