//! Asks an HTTP service: limits how many questions are open, and spares a service that hangs.

pub(super) use crate::answers::DEADLINE;
use crate::registry::{Fetch, Reply, Request};
use base_http::{Url, authority};
use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tracing::{info, warn};

/// Part of the time limit that is left for the service. A login that has waited longer for a place is refused.
const FOR_SERVICE: Duration = Duration::from_secs(1);
/// Number of questions that are open at the same time. Further ones wait for their turn.
const OPEN_MAX: usize = 64;
/// Number of questions that may wait in each [`Lane`]. Further ones are refused.
const WAITING_MAX: usize = 65_536;
/// Number of different users without an answer after which the service gets only one question in each [`TRY_EVERY`].
/// One device can't cause that, even if the service hangs at its credentials.
pub(super) const SILENT_MAX: usize = 5;
const TRY_EVERY: Duration = Duration::from_secs(1);

/// Reason why a question has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoAnswer {
    /// Too many questions are open.
    Busy,
    /// The service fails.
    Failed,
}

/// Request to the service.
pub(super) struct Question<'a> {
    /// Last part of the path.
    pub(super) path: &'static str,
    /// Tenant that the question is about; empty for a login.
    pub(super) tenant: &'a str,
    /// User whom the question is about.
    pub(super) user: &'a str,
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) json: String,
    /// Time at which the question fails, even if it has waited for a place.
    pub(super) deadline: Instant,
}

/// Line of questions to one service.
pub(super) struct Line {
    url: Url,
    fetch: Fetch,
    open: Semaphore,
    lanes: Mutex<HashMap<String, Weak<Lane>>>,
    health: Mutex<Health>,
}

/// Questions of one tenant. At most [`OPEN_MAX`] of them are ahead of another tenant's question (P13).
struct Lane {
    /// Counts questions that are open or wait.
    waiting: Semaphore,
    /// Counts questions that are open, or wait together with those of other tenants.
    front: Semaphore,
}

#[derive(Debug, Default)]
struct Health {
    /// Whether the last question had no valid answer.
    has_failed: bool,
    /// Users whose questions have timed out since the last one that did not.
    silent: BTreeSet<String>,
    tried: Option<Instant>,
}

impl Line {
    pub(super) fn new(url: Url, fetch: Fetch) -> Self {
        Self { url, fetch, open: Semaphore::new(OPEN_MAX), lanes: Mutex::default(), health: Mutex::default() }
    }

    fn lane(&self, tenant: &str) -> Arc<Lane> {
        let mut lanes = self.lanes.lock();
        lanes.get(tenant).and_then(Weak::upgrade).unwrap_or_else(|| {
            let lane = Arc::new(Lane { waiting: Semaphore::new(WAITING_MAX), front: Semaphore::new(OPEN_MAX) });
            if lanes.len() == lanes.capacity() {
                lanes.retain(|_, lane| lane.strong_count() > 0);
            }
            lanes.insert(tenant.to_owned(), Arc::downgrade(&lane));
            lane
        })
    }

    /// Posts JSON to a path of the service, and returns the answer that `parse` reads. The caller must not add a
    /// timeout, which would cancel the request before it is recorded.
    pub(super) async fn ask<T>(
        &self,
        Question { path, tenant, user, headers, json, deadline }: Question<'_>,
        parse: impl FnOnce(&Reply) -> Result<T, String>,
    ) -> Result<T, NoAnswer> {
        let lane = self.lane(tenant);
        let Ok(_place) = lane.waiting.try_acquire() else { return Err(NoAnswer::Busy) };
        let turn = async { (lane.front.acquire().await, self.open.acquire().await) };
        let Ok(_turn) = timeout_at(deadline - FOR_SERVICE, turn).await else {
            return Err(NoAnswer::Busy);
        };
        if !self.may_try() {
            return Err(NoAnswer::Failed);
        }
        let mut url = self.url.clone();
        url.set_path(&format!("{}/{path}", self.url.path().trim_end_matches('/')));
        let reply = timeout_at(deadline, (self.fetch)(Request { url: url.into(), headers, json: Some(json) })).await;
        let silent = reply.is_err().then_some(user);
        let reply = reply.unwrap_or_else(|_| Err(format!("no answer within {} s", DEADLINE.as_secs())));
        let answer = reply.and_then(|reply| parse(&reply));
        self.record(answer.as_ref().err(), silent);
        answer.map_err(|_| NoAnswer::Failed)
    }

    /// Returns whether the service may get a question now. While it hangs, most are refused at once.
    fn may_try(&self) -> bool {
        let mut health = self.health.lock();
        let is_due = health.silent.len() < SILENT_MAX || health.tried.is_none_or(|at| at.elapsed() >= TRY_EVERY);
        if is_due {
            health.tried = Some(Instant::now());
        }
        is_due
    }

    /// Records the outcome of a question, and its user if it has timed out. The log names only the first failure.
    fn record(&self, error: Option<&String>, silent: Option<&str>) {
        let mut health = self.health.lock();
        match silent {
            Some(user) if health.silent.len() < SILENT_MAX => drop(health.silent.insert(user.to_owned())),
            Some(_) => {}
            None => health.silent.clear(),
        }
        let had_failed = std::mem::replace(&mut health.has_failed, error.is_some());
        match error {
            Some(error) if !had_failed => warn!(
                server = authority(&self.url),
                error,
                "the HTTP service for logins has failed, so clients are refused that it has not accepted lately: {error}"
            ),
            None if had_failed => info!(server = authority(&self.url), "the HTTP service for logins answers again"),
            _ => {}
        }
    }
}
