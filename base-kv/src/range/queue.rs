//! The queue of commands that wait to be proposed to a range.

use super::answers::{Answer, Answers};
use crate::budget::Share;
use crate::raft::Gathering;
use base_kv_api::MutateError;
use base_types::Chain;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Queue of commands that wait to be proposed. They are already encoded as parts of log entries, so that each command
/// is copied only once.
pub(crate) struct Queue {
    limits: Limits,
    state: Mutex<State>,
    filled: Notify,
}

#[derive(Debug)]
pub(crate) struct Limits {
    pub(crate) queue_commands: usize,
    pub(crate) queue_bytes: Share,
    pub(crate) command_bytes: usize,
    pub(crate) entry_commands: usize,
    pub(crate) entry_bytes: usize,
}

/// Returns whether these commands are so many, or so large, that a log entry of their own costs little in comparison.
pub(super) fn are_many(commands: u64, bytes: usize) -> bool {
    commands >= 64 || bytes >= 64 << 10
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Waiting>,
    commands: usize,
    bytes: usize,
    /// Size of the log entry that was taken last, in bytes. The next one starts with as much room, because growing
    /// would copy its commands.
    last_bytes: usize,
    closed: Option<MutateError>,
}

impl State {
    fn is_large(&self) -> bool {
        are_many(self.commands as u64, self.bytes)
    }
}

/// Log entry that is being filled with commands.
pub(crate) struct Waiting {
    pub(crate) gathering: Gathering,
    pub(crate) answers: Arc<Answers>,
    pub(crate) since: Instant,
    bytes: usize,
    /// Chain of the latest command that has one. Most commands have the same one as the command before.
    chain: Option<Chain>,
}

impl Queue {
    pub(crate) fn new(limits: Limits) -> Self {
        Self { limits, state: Mutex::default(), filled: Notify::new() }
    }

    /// Appends a command to the queue, or returns the reason why the queue refuses it.
    pub(crate) fn push(&self, command: &[u8], chain: Option<&Chain>) -> Result<Answer, MutateError> {
        let Limits { queue_bytes, .. } = &self.limits;
        let Limits { queue_commands, command_bytes, entry_commands, entry_bytes, .. } = self.limits;
        let size = command.len();
        if size > command_bytes {
            return Err(MutateError::TooLarge { size, limit: command_bytes });
        }
        let mut state = self.state.lock();
        if let Some(why) = &state.closed {
            return Err(why.clone());
        }
        if chain.is_some_and(Chain::is_broken) {
            return Err(MutateError::ChainBroken);
        }
        if state.commands >= queue_commands || (queue_bytes.lacks(size as u64) && state.commands > 0) {
            return Err(MutateError::Busy { waiting: state.commands });
        }
        let (first, was_large) = (state.waiting.is_empty(), state.is_large());
        state.commands += 1;
        state.bytes += size;
        queue_bytes.set(state.bytes as u64);
        let is_due = first || !was_large && state.is_large();
        let room = |w: &Waiting| w.gathering.count() < entry_commands && w.gathering.len() + size <= entry_bytes;
        if !state.waiting.back().is_some_and(room) {
            let (since, expected) = (Instant::now(), size.max(std::mem::take(&mut state.last_bytes)));
            state.waiting.push_back(Waiting {
                gathering: Gathering::new(expected),
                answers: Arc::default(),
                since,
                bytes: 0,
                chain: None,
            });
        }
        let Some(last) = state.waiting.back_mut() else { return Err(MutateError::Unknown) };
        last.bytes += size;
        if let Some(chain) = chain.filter(|chain| last.chain.as_ref() != Some(chain)) {
            last.answers.add_chain(chain.clone());
            last.chain = Some(chain.clone());
        }
        let position = last.gathering.push(command) as usize;
        let answers = Arc::clone(&last.answers);
        drop(state);
        if is_due {
            self.filled.notify_one();
        }
        Ok(Answer { answers, position })
    }

    /// Returns whether commands wait in the queue. If `only_many` is set, a few of them don't count ([`are_many`]).
    pub(crate) fn is_filled(&self, only_many: bool) -> bool {
        let state = self.state.lock();
        !state.waiting.is_empty() && (!only_many || state.is_large())
    }

    /// Waits until commands wait in the queue, see [`Queue::is_filled`].
    pub(crate) async fn filled(&self, only_many: bool) {
        while !self.is_filled(only_many) {
            self.filled.notified().await;
        }
    }

    /// Removes the oldest log entry from the queue and returns it.
    pub(crate) fn take(&self) -> Option<Waiting> {
        let mut state = self.state.lock();
        let taken = state.waiting.pop_front()?;
        state.commands -= taken.gathering.count();
        state.bytes -= taken.bytes;
        state.last_bytes = taken.bytes;
        self.limits.queue_bytes.set(state.bytes as u64);
        Some(taken)
    }

    /// Refuses all queued commands. If `then` is given, refuses them only if the oldest one was queued before that
    /// time. The commands fail together: the sender of the oldest command will repeat it, and later commands must not
    /// overtake it.
    pub(crate) fn refuse(&self, then: Option<Instant>, why: &MutateError) {
        let refused = {
            let mut state = self.state.lock();
            if then.is_some_and(|then| state.waiting.front().is_none_or(|first| first.since > then)) {
                return;
            }
            (state.commands, state.bytes) = (0, 0);
            self.limits.queue_bytes.set(0);
            // Under the lock, so that no later command of these chains gets into the queue.
            state.waiting.iter().for_each(|entry| entry.answers.break_chains());
            std::mem::take(&mut state.waiting)
        };
        refused.into_iter().for_each(|entry| entry.answers.complete(Err(why.clone())));
    }

    /// Refuses all queued commands, and all new ones until the queue is opened again.
    pub(crate) fn close(&self, why: &MutateError) {
        self.state.lock().closed = Some(why.clone());
        self.refuse(None, why);
        self.filled.notify_one();
    }

    /// Lets the queue accept commands again.
    pub(crate) fn open(&self) {
        self.state.lock().closed = None;
    }

    /// Returns the number of queued commands and their total size in bytes.
    pub(crate) fn depth(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.commands, state.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue() -> Queue {
        Queue::new(Limits {
            queue_commands: 5,
            queue_bytes: Share::alone(100),
            command_bytes: 60,
            entry_commands: 2,
            entry_bytes: 80,
        })
    }

    #[test]
    fn commands_stand_in_the_order_of_the_calls_in_entries_of_bounded_size() {
        let queue = queue();
        for n in 0..5u8 {
            queue.push(&[n], None).unwrap();
        }
        let mut seen = Vec::new();
        while let Some(entry) = queue.take() {
            assert!(entry.gathering.count() <= 2);
            let origin = crate::raft::Origin { proposer: 0, series: 0, seq: 0 };
            let proposal = entry.gathering.finish(base_types::WallMs(0), &origin);
            seen.extend(proposal.commands().unwrap().map(|c| c.unwrap()[0]));
        }
        assert_eq!(seen, [0, 1, 2, 3, 4]);
        assert_eq!(queue.depth(), (0, 0));
    }

    #[test]
    fn a_full_queue_is_busy_and_takes_again_once_emptied() {
        let queue = queue();
        for _ in 0..5 {
            queue.push(b"x", None).unwrap();
        }
        assert_eq!(queue.push(b"x", None).err(), Some(MutateError::Busy { waiting: 5 }));
        while queue.take().is_some() {}
        queue.push(&[0; 60], None).unwrap();
        assert_eq!(queue.push(&[0; 60], None).err(), Some(MutateError::Busy { waiting: 1 }));
        assert_eq!(queue.push(&[0; 61], None).err(), Some(MutateError::TooLarge { size: 61, limit: 60 }));
    }

    #[test]
    fn a_refused_command_stops_the_later_ones_of_its_chain_before_anybody_reads_its_answer() {
        let (queue, chain) = (queue(), Chain::default());
        let _unread = queue.push(b"first", Some(&chain)).unwrap();
        queue.refuse(None, &MutateError::NoLeader);
        assert_eq!(queue.push(b"second", Some(&chain)).err(), Some(MutateError::ChainBroken));
        queue.push(b"other", Some(&Chain::default())).unwrap();
    }

    #[test]
    fn a_proposed_command_with_an_unknown_outcome_breaks_its_chain() {
        let (queue, chains) = (queue(), [Chain::default(), Chain::default()]);
        for (chain, outcome) in chains.iter().zip([Ok(Vec::new()), Err(MutateError::Unknown)]) {
            queue.push(b"x", Some(chain)).unwrap();
            queue.take().unwrap().answers.complete(outcome);
        }
        assert_eq!(chains.map(|chain| chain.is_broken()), [false, true]);
    }

    #[tokio::test]
    async fn a_few_commands_can_wait_for_more() {
        let limits = Limits {
            queue_commands: 1_000,
            queue_bytes: Share::alone(1 << 20),
            command_bytes: 1 << 20,
            entry_commands: 1_000,
            entry_bytes: 1 << 20,
        };
        let queue = Queue::new(limits);
        assert!(!queue.is_filled(false));
        queue.push(b"x", None).unwrap();
        queue.filled(false).await;
        assert!(!queue.is_filled(true));
        let many = queue.filled(true);
        let more = async { (0..100).for_each(|_| drop(queue.push(b"x", None).unwrap())) };
        tokio::join!(many, more);
        while queue.take().is_some() {}
        queue.push(&[0; 100_000], None).unwrap();
        assert!(queue.is_filled(true), "a large command need not wait");
    }

    #[tokio::test]
    async fn closed_means_those_that_wait_and_those_that_come_until_it_is_opened() {
        let queue = queue();
        let answer = queue.push(b"x", None).unwrap();
        queue.close(&MutateError::NoLeader);
        assert_eq!(answer.await, Err(MutateError::NoLeader));
        assert_eq!(queue.push(b"x", None).err(), Some(MutateError::NoLeader));
        queue.open();
        queue.push(b"x", None).unwrap();
        assert_eq!(queue.depth(), (1, 1));
    }
}
