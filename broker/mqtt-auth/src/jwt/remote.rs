//! Keys that the issuer of tokens publishes at a URL.

use super::keys::{Keys, Verdict};
use super::token::Token;
use crate::registry::{Fetch, Request};
use base_http::{Url, authority};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{info, warn};

/// Time after which the keys are fetched again.
const REFRESH_AFTER: Duration = Duration::from_secs(300);
/// Minimum time between two requests.
const PAUSE: Duration = Duration::from_secs(1);
/// Time after which a failed request is repeated. Logins don't wait for one meanwhile.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// Time for which a key id that the server does not have causes no further request.
const MISSING_FOR: Duration = Duration::from_secs(30);
/// Number of such key ids that are remembered.
const MISSING_MAX: usize = 64;
/// Time limit for the answer of the server.
const DEADLINE: Duration = Duration::from_secs(5);

/// Keys from a URL. They are fetched from the start of the node on, and kept while the server fails.
pub(super) struct RemoteKeys {
    url: Url,
    fetch: Fetch,
    known: watch::Sender<Known>,
    /// Task that sends the requests, so that none ends when a client gives up its login.
    fetcher: OnceLock<JoinHandle<()>>,
    /// Ids of the keys with which tokens could not be verified, each with the time of that.
    missing: Mutex<HashMap<Option<String>, Instant>>,
}

/// The keys, and the state of the requests for them. Requests are numbered from 1.
#[derive(Clone, Default)]
struct Known {
    keys: Option<Arc<Keys>>,
    fetched: Option<Instant>,
    /// Time at which the last request failed, if it did.
    failed: Option<Instant>,
    wanted: u64,
    begun: u64,
    ended: u64,
}

impl Known {
    fn has_just_failed(&self) -> bool {
        self.failed.is_some_and(|at| at.elapsed() < RETRY_AFTER)
    }
}

impl RemoteKeys {
    pub(super) fn new(url: Url, fetch: Fetch) -> Self {
        Self { url, fetch, known: watch::Sender::default(), fetcher: OnceLock::new(), missing: Mutex::default() }
    }

    /// Begins to fetch the keys. A node that has had no login needs them too if the server fails, as a standby does.
    pub(super) fn start(&self) {
        self.fetcher.get_or_init(|| {
            base_task::critical("keys for tokens").spawn(keep_fetching(
                self.url.clone(),
                self.fetch,
                self.known.clone(),
            ))
        });
    }

    /// Checks the signature of a token. If no known key has signed it, the issuer may have a new one, so the result
    /// waits for a request that begins after this call. Returns `None` if the keys could never be fetched.
    pub(super) async fn verify(&self, token: &Token<'_>) -> Option<Verdict> {
        let known = self.known.borrow().clone();
        let is_old = known.fetched.is_none_or(|at| at.elapsed() >= REFRESH_AFTER);
        let is_missing = self.missing.lock().get(&token.key).is_some_and(|at| at.elapsed() < MISSING_FOR);
        let first = known.ended + u64::from(is_old);
        let last = if is_missing { first } else { known.begun + 1 };
        let mut verdict = None;
        for request in first..=last {
            verdict = self.keys_after(request).await.map(|keys| keys.verify(token));
            if verdict == Some(Verdict::Valid) {
                return verdict;
            }
        }
        let mut missing = self.missing.lock();
        missing.retain(|_, at| at.elapsed() < MISSING_FOR);
        if self.known.borrow().failed.is_none() && missing.len() < MISSING_MAX {
            missing.entry(token.key.clone()).or_insert_with(Instant::now);
        }
        verdict
    }

    /// Returns the keys when the request with this number has ended, or at once if the server has just failed.
    async fn keys_after(&self, request: u64) -> Option<Arc<Keys>> {
        let is_settled = |known: &Known| known.ended >= request || known.has_just_failed();
        if !is_settled(&self.known.borrow()) {
            self.start();
            self.known.send_modify(|known| known.wanted = known.wanted.max(request));
            // The wait can't fail, because `self` has the sender.
            drop(self.known.subscribe().wait_for(is_settled).await);
        }
        self.known.borrow().keys.clone()
    }
}

impl Drop for RemoteKeys {
    fn drop(&mut self) {
        self.fetcher.get().into_iter().for_each(JoinHandle::abort);
    }
}

async fn keep_fetching(url: Url, fetch: Fetch, known: watch::Sender<Known>) {
    let (server, mut changes) = (authority(&url), known.subscribe());
    loop {
        known.send_modify(|known| known.begun += 1);
        let request = Request { url: url.to_string(), headers: Vec::new(), json: None };
        let answer = match timeout(DEADLINE, fetch(request)).await {
            Ok(answer) => answer.and_then(|reply| Keys::parse_set(reply.successful()?)),
            Err(_) => Err(format!("no answer within {} s", DEADLINE.as_secs())),
        };
        known.send_modify(|known| {
            known.ended += 1;
            let had_failed = known.failed.take().is_some();
            match answer {
                // An empty set is a valid answer: the issuer has withdrawn its keys.
                Ok(keys) => {
                    let was_unusable = known.keys.as_ref().is_some_and(|old| old.why_unusable().is_some());
                    if let Some(why) = keys.why_unusable().filter(|_| !was_unusable) {
                        warn!(server, "all tokens are refused; check the issuer's key set, because {why}");
                    }
                    (known.keys, known.fetched) = (Some(Arc::new(keys)), Some(Instant::now()));
                    if had_failed {
                        info!(server, "the keys for tokens were fetched again");
                    }
                }
                Err(error) => {
                    (known.failed, known.wanted) = (Some(Instant::now()), known.ended);
                    let effect = if known.keys.is_some() {
                        "the old keys stay in use"
                    } else {
                        "clients with a token are refused"
                    };
                    if !had_failed {
                        warn!(
                            server,
                            error, "cannot fetch the keys for tokens: {error}; {effect}. Tries again every 10 s"
                        );
                    }
                }
            }
        });
        // Even without logins, the keys must be recent when the server begins to fail.
        let due = Instant::now() + if known.borrow().failed.is_some() { RETRY_AFTER } else { REFRESH_AFTER };
        sleep(PAUSE).await;
        drop(timeout_at(due, changes.wait_for(|known| known.wanted > known.ended)).await);
    }
}
