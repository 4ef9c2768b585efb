//! Tracks the log entries that this node has proposed to a range until their outcome is known.

use super::answers::Answers;
use super::queue::Waiting;
use crate::raft::{Last, Origin, Outcome, OutcomeReceiver, Proposal, Verdict};
use crate::stats::KvObserver;
use base_kv_api::MutateError;
use base_types::WallMs;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Log entries that this node has proposed to a range and that have no outcome yet. They are numbered, and stay here in
/// order until the replica on this node has applied them.
///
/// Each entry carries the id of its proposer, the number of its series and its number in the series. The range
/// applies the entries of a series in order and only once. Therefore an entry without an outcome can be sent again, to
/// any leader. A node that gives up an entry begins a new series. Once the range has applied an entry of the new
/// series, it never applies one of an older series.
pub(crate) struct Session {
    proposer: u64,
    store: &'static str,
    observer: Arc<dyn KvObserver>,
    state: Mutex<State>,
    changed: Notify,
}

/// Progress of the entries that this node has proposed to a range.
pub(crate) struct Progress {
    pub(crate) series: u64,
    /// Number of proposed log entries whose outcome is unknown.
    pub(crate) unsettled: usize,
    /// Number of proposed log entries whose outcome is known.
    pub(crate) settled: u64,
    /// Whether the range refused an entry, because it has not applied the entry that this node proposed before it.
    pub(crate) gap: bool,
}

struct State {
    series: u64,
    /// Sequence number for the next log entry that this node proposes.
    next: u64,
    unsettled: VecDeque<Unsettled>,
    /// Whether the range refused an entry, because it has not applied the entry that this node proposed before it.
    gap: bool,
    /// Number of proposed log entries whose outcome is known. It shows progress.
    settled: u64,
    /// Whether the leader answers the entries, because this node has no replica that has caught up.
    is_remote: bool,
    used: Instant,
}

struct Unsettled {
    seq: u64,
    proposal: Proposal,
    answers: Arc<Answers>,
    since: Instant,
    commands: u64,
}

/// If this node has proposed nothing to a range for this time, its next log entry begins a new series. This time is
/// much shorter than the one after which the range forgets the last entry of the node.
const NEW_LIFE_AFTER: std::time::Duration = std::time::Duration::from_secs(3600);

impl Session {
    pub(crate) fn new(proposer: u64, series: u64, store: &'static str, observer: Arc<dyn KvObserver>) -> Self {
        let (unsettled, used) = (VecDeque::new(), Instant::now());
        let state = State { series, next: 1, unsettled, gap: false, settled: 0, is_remote: false, used };
        Self { proposer, store, observer, state: Mutex::new(state), changed: Notify::new() }
    }

    /// Sets whether the leader answers the entries of this node, because the node has no replica that has caught up.
    pub(crate) fn set_remote(&self, is_remote: bool) {
        self.state.lock().is_remote = is_remote;
    }

    /// Waits until the outcome of a proposed log entry is known, or the entry must be sent again.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Returns the progress of the proposed log entries. Resets `gap`, so that each refusal is reported only once.
    pub(crate) fn progress(&self) -> Progress {
        let mut state = self.state.lock();
        let gap = std::mem::take(&mut state.gap);
        Progress { series: state.series, unsettled: state.unsettled.len(), settled: state.settled, gap }
    }

    /// Returns the number of proposed log entries whose outcome is unknown.
    #[cfg(test)]
    pub(crate) fn under_way(&self) -> usize {
        self.state.lock().unsettled.len()
    }

    /// Numbers a log entry, and returns it as a proposal.
    pub(crate) fn begin(&self, entry: Waiting, stamped: WallMs) -> (u64, Proposal) {
        let mut state = self.state.lock();
        if state.unsettled.is_empty() && state.used.elapsed() > NEW_LIFE_AFTER {
            state.new_life();
        }
        state.used = Instant::now();
        let seq = state.next;
        state.next += 1;
        let commands = entry.gathering.count() as u64;
        let origin = Origin { proposer: self.proposer, series: state.series, seq };
        let proposal = entry.gathering.finish(stamped, &origin);
        let (answers, since) = (entry.answers, entry.since);
        state.unsettled.push_back(Unsettled { seq, proposal: proposal.clone(), answers, since, commands });
        (seq, proposal)
    }

    /// Returns the proposed log entries after `seq` whose outcome is unknown.
    pub(crate) fn after(&self, seq: u64) -> Vec<(u64, Proposal)> {
        let state = self.state.lock();
        let after = state.unsettled.iter().filter(|entry| entry.seq > seq);
        after.map(|entry| (entry.seq, entry.proposal.clone())).collect()
    }

    /// Checks whether a proposed log entry still has no outcome although its first command was queued before `then`.
    pub(crate) fn is_overdue(&self, then: Instant) -> bool {
        self.state.lock().unsettled.front().is_some_and(|oldest| oldest.since <= then)
    }

    /// Breaks the chains of all proposed commands without an outcome, because they are about to be given up.
    pub(crate) fn break_chains(&self) {
        self.state.lock().unsettled.iter().for_each(|entry| entry.answers.break_chains());
    }

    /// Gives up all proposed log entries without an outcome, and begins a new series. If `then` is given, does this
    /// only if the oldest of these entries is from before that time.
    pub(crate) fn give_up(&self, then: Option<Instant>) {
        let given_up = {
            let mut state = self.state.lock();
            if then.is_some_and(|then| state.unsettled.front().is_none_or(|oldest| oldest.since > then)) {
                return;
            }
            state.new_life()
        };
        unknown(given_up);
    }
}

fn unknown(entries: impl IntoIterator<Item = Unsettled>) {
    entries.into_iter().for_each(|entry| entry.answers.complete(Err(MutateError::Unknown)));
}

impl State {
    /// Begins a new series of log entries, and returns the entries of the old series that have no outcome. As soon as
    /// the range has applied an entry of the new series, it never applies any of these.
    fn new_life(&mut self) -> VecDeque<Unsettled> {
        self.series += 1;
        self.next = 1;
        self.gap = false;
        std::mem::take(&mut self.unsettled)
    }
}

impl OutcomeReceiver for Session {
    fn proposer(&self) -> u64 {
        self.proposer
    }

    fn settled(&self, entries: Vec<(Origin, Outcome)>) {
        let (mut answered, mut lost) = (Vec::new(), Vec::new());
        {
            let mut state = self.state.lock();
            for (origin, outcome) in entries {
                if origin.series != state.series {
                    continue;
                }
                match outcome {
                    Outcome::Applied(replies) => {
                        while state.unsettled.front().is_some_and(|entry| entry.seq <= origin.seq) {
                            let Some(entry) = state.unsettled.pop_front() else { break };
                            state.settled += 1;
                            if entry.seq == origin.seq {
                                answered.push((entry, replies));
                                break;
                            }
                            lost.push(entry);
                        }
                    }
                    // This refusal needs no action: either the entry was applied before, or a new series begins before
                    // it can be applied.
                    Outcome::Refused(Verdict::Apply | Verdict::Duplicate) => {}
                    Outcome::Refused(Verdict::Gap) => state.gap = true,
                    Outcome::Refused(Verdict::Superseded) => {
                        // Another process has used a copy of this disk, and has started more often. The next series
                        // gets a number like those after the next start.
                        state.series |= u64::from(u32::MAX);
                        lost.extend(state.new_life());
                    }
                }
            }
        }
        for (entry, replies) in answered {
            entry.answers.complete(Ok(replies));
            self.observer.committed(self.store, entry.since.elapsed(), entry.commands);
        }
        unknown(lost);
        self.changed.notify_one();
    }

    fn skipped(&self, last: Last) {
        let lost = {
            let mut state = self.state.lock();
            if last.series < state.series {
                return;
            }
            if last.series > state.series {
                // The range has a series that this process never began, so another process uses a copy of this disk.
                state.series = last.series;
                state.new_life()
            } else if state.is_remote {
                // The new replica of this node lacks the replies, but the leader has them.
                return;
            } else {
                let settled = state.unsettled.iter().take_while(|entry| entry.seq <= last.seq).count();
                state.settled += settled as u64;
                state.unsettled.drain(..settled).collect()
            }
        };
        unknown(lost);
        self.changed.notify_one();
    }
}
