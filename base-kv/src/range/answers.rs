//! The replies to the commands of a log entry, and the futures that wait for them.

use base_kv_api::MutateError;
use base_types::Chain;
use bytes::Bytes;
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

/// Replies to the commands of one log entry, and the tasks that wait for them. They share one lock and one allocation.
#[derive(Default)]
pub(crate) struct Answers(Mutex<State>);

#[derive(Default)]
struct State {
    outcome: Option<Result<Vec<Bytes>, MutateError>>,
    waiting: Vec<Option<Waker>>,
    /// Chains of the commands, which break if the log entry fails.
    chains: Vec<Chain>,
}

impl Answers {
    pub(crate) fn add_chain(&self, chain: Chain) {
        self.0.lock().chains.push(chain);
    }

    pub(crate) fn break_chains(&self) {
        self.0.lock().chains.iter().for_each(Chain::mark_broken);
    }

    /// Sets the outcome of a log entry's commands, and wakes all tasks that wait for it. Only the first outcome counts.
    pub(crate) fn complete(&self, outcome: Result<Vec<Bytes>, MutateError>) {
        let waiting = {
            let mut state = self.0.lock();
            if state.outcome.is_some() {
                return;
            }
            if outcome.is_err() {
                state.chains.iter().for_each(Chain::mark_broken);
            }
            state.outcome = Some(outcome);
            std::mem::take(&mut state.waiting)
        };
        // One task often waits for several commands in a row. It is woken only once for them.
        let mut last: Option<Waker> = None;
        for waker in waiting.into_iter().flatten() {
            if !last.as_ref().is_some_and(|last| last.will_wake(&waker)) {
                waker.wake_by_ref();
                last = Some(waker);
            }
        }
    }
}

/// Future that returns the reply to one command.
pub(crate) struct Answer {
    pub(crate) answers: Arc<Answers>,
    pub(crate) position: usize,
}

impl Future for Answer {
    type Output = Result<Bytes, MutateError>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let mut state = self.answers.0.lock();
        match &mut state.outcome {
            // A leader that answers a node without a replica may have lost the replies, see `Outcome::Applied`.
            Some(Ok(replies)) => {
                Poll::Ready(replies.get_mut(self.position).map(std::mem::take).ok_or(MutateError::Unknown))
            }
            Some(Err(error)) => Poll::Ready(Err(error.clone())),
            None => {
                if state.waiting.len() <= self.position {
                    state.waiting.resize(self.position + 1, None);
                }
                match &mut state.waiting[self.position] {
                    Some(waker) => waker.clone_from(cx.waker()),
                    slot => *slot = Some(cx.waker().clone()),
                }
                Poll::Pending
            }
        }
    }
}
