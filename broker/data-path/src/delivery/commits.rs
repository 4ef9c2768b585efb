//! Commits that a published message waits for: one for each store that takes it.

use inbox_api::{InboxFuture, InsertOutcome};
use retain_store::api::RetainFuture;
use smallvec::SmallVec;

/// Commit of a message in one store. The store works on it whether or not the future is polled.
pub(crate) enum Commit {
    /// The message is queued for persistent sessions.
    Queued(InboxFuture<Vec<InsertOutcome>>),
    /// The message is committed in the store of the retained messages.
    Retained(RetainFuture),
}

/// Commits of a message, in the order in which their outcomes count.
#[derive(Default)]
pub(crate) struct Commits(SmallVec<Commit, 2>);

impl Commits {
    pub(crate) fn push(&mut self, commit: Commit) {
        self.0.push(commit);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Removes the commit in the queues of persistent sessions.
    pub(crate) fn take_queued(&mut self) -> Option<InboxFuture<Vec<InsertOutcome>>> {
        match self.0.remove(self.0.iter().position(|commit| matches!(commit, Commit::Queued(_)))?) {
            Commit::Queued(queued) => Some(queued),
            _ => None,
        }
    }

    /// Removes the commit in the store of the retained messages.
    pub(crate) fn take_retained(&mut self) -> Option<RetainFuture> {
        match self.0.remove(self.0.iter().position(|commit| matches!(commit, Commit::Retained(_)))?) {
            Commit::Retained(retained) => Some(retained),
            _ => None,
        }
    }
}

impl FromIterator<Commit> for Commits {
    fn from_iter<I: IntoIterator<Item = Commit>>(commits: I) -> Self {
        Self(commits.into_iter().collect())
    }
}

impl IntoIterator for Commits {
    type Item = Commit;
    type IntoIter = smallvec::IntoIter<Commit, 2>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}
