//! The only place at which the everyday calls of the store meet the move of its sessions.

use crate::InboxStore;
use crate::split::redirect::Redirect;
use crate::store::Spread;
use crate::store::ranges::{Place, Ranges};
use base_kv_api::MutateError;
use base_types::ClientKey;
use inbox_api::{Commit, InboxError, InboxFuture, Insert, InsertOutcome, SessionVersion};
use std::sync::Arc;
use tokio::task::AbortHandle;

/// State of the move on this node, and the task that follows it. Dropping it stops the task.
pub(crate) struct Split {
    pub(super) redirect: Arc<Redirect>,
    following: AbortHandle,
}

impl Split {
    /// Starts to follow the move. Returns `None` unless the store has a single range and ranges to spread over.
    pub(crate) fn start(whole: &Ranges, spread: Option<&Spread>, place: &Arc<Place>) -> Option<Self> {
        let (single, Spread { ranges, spreader, .. }) = whole.only().zip(spread)?;
        let redirect = Redirect::new(Arc::clone(single), ranges.clone(), Arc::clone(spreader), Arc::clone(place));
        let following = base_task::critical("move of sessions").long_lived().spawn(Arc::clone(&redirect).run());
        Some(Self { redirect, following: following.abort_handle() })
    }

    /// See [`Redirect::forget`].
    pub(crate) fn forget(&self) {
        self.redirect.forget();
    }
}

impl Drop for Split {
    fn drop(&mut self) {
        self.following.abort();
    }
}

impl InboxStore {
    pub(super) fn redirect(&self) -> Option<&Arc<Redirect>> {
        self.split.as_ref().map(|split| &split.redirect)
    }

    /// Returns the redirect while the sessions are moving.
    fn moving(&self) -> Option<&Arc<Redirect>> {
        self.redirect().filter(|redirect| redirect.is_on() && !self.place.is_spread())
    }

    /// Makes a call that changes sessions. If it is refused because they are moving, repeats it when they have arrived.
    pub(crate) async fn dispatch<A, T, E, F>(&self, argument: A, call: impl Fn(A) -> F) -> Result<T, E>
    where
        A: Clone,
        E: From<InboxError> + PartialEq,
        F: Future<Output = Result<T, E>>,
    {
        match self.moving() {
            Some(redirect) => redirect.repeat(|| call(argument.clone())).await,
            None => call(argument).await,
        }
    }

    /// Like [`Self::dispatch`], for a message. It is sent before the function returns, so that it keeps its order.
    pub(crate) fn dispatch_insert(&self, insert: Insert) -> InboxFuture<Vec<InsertOutcome>> {
        match (self.spread_now(), self.redirect()) {
            (Some(spread), _) => spread.spreader.insert(insert),
            (None, Some(redirect)) if redirect.is_on() => redirect.insert(insert),
            (None, _) => self.whole.all()[0].insert(insert),
        }
    }

    /// Like [`Self::dispatch_insert`], for the progress of a connection.
    pub(crate) fn dispatch_commit(
        &self,
        inbox: &ClientKey,
        version: SessionVersion,
        commit: Commit,
    ) -> InboxFuture<()> {
        match self.moving() {
            Some(redirect) => redirect.commit(inbox, version, commit),
            None => self.range_of(inbox).commit(version, &commit),
        }
    }

    /// Returns a function that tells whether changes are being held back, so that they are in no range.
    pub(crate) fn holds_back(&self) -> impl FnOnce() -> bool + use<> {
        let single = self.moving().and(self.whole.only()).cloned();
        || single.is_some_and(|single| single.is_closed())
    }

    /// Returns whether this node knows that its division of the sessions is about to change.
    pub(crate) fn is_division_outdated(&self) -> bool {
        !self.is_spread() && self.redirect().is_some_and(|redirect| redirect.is_given())
    }

    /// Like [`Self::is_division_outdated`], but asks the single range.
    pub(crate) async fn ask_is_division_outdated(&self) -> Result<bool, MutateError> {
        match self.whole.only().filter(|_| self.split.is_some() && !self.is_spread()) {
            Some(single) => single.has_given().await.map_err(|_| MutateError::NoLeader),
            None => Ok(false),
        }
    }
}
