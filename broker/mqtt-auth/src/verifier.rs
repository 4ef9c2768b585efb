//! Checks passwords against their hashes on all processor cores, in the order in which the logins arrived.

use crate::Refusal;
use crate::fingerprint::{Fingerprint, Fingerprints};
use crate::password::Checker;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tracing::{info, warn};

/// Maximum number of logins that wait for their password check; further logins are refused. Each waiting login is also
/// an open connection, and counts toward the connection limit.
const WAITING_MAX: usize = 65_536;
/// Longest normal wait for a password check. If a login waits longer, a log message warns about a backlog.
const LONG: Duration = Duration::from_secs(1);
/// Minimum time between two log messages about a backlog of password checks.
const SAY_EVERY: Duration = Duration::from_secs(10);

/// A password that waits for its check.
pub(crate) struct PasswordCheck {
    pub(crate) hash: Box<str>,
    pub(crate) password: Box<[u8]>,
    pub(crate) fingerprint: Fingerprint,
}

/// Starts threads that check passwords and end when no login waits. They have a lower priority than the threads that
/// serve connected clients.
#[derive(Debug)]
pub(crate) struct Verifier(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    threads_max: usize,
    fingerprints: Arc<Fingerprints>,
    queue: Mutex<Queue>,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<Waiting>,
    threads: usize,
    backlog: Option<Backlog>,
}

impl std::fmt::Debug for Queue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Queue").field("waiting", &self.waiting.len()).field("threads", &self.threads).finish()
    }
}

struct Waiting {
    claim: PasswordCheck,
    since: Instant,
    answer: oneshot::Sender<bool>,
}

/// Backlog of password checks that was reported in a log message, because logins waited longer than 1 s.
struct Backlog {
    begun: Instant,
    said: Instant,
    checked: u64,
}

impl Verifier {
    pub(crate) fn new(threads: usize, fingerprints: Arc<Fingerprints>) -> Self {
        Self(Arc::new(Shared { threads_max: threads.max(1), fingerprints, queue: Mutex::default() }))
    }

    /// Waits in the queue of password checks, and returns whether the password belongs to the hash. A caller that drops
    /// this future gives up its place in the queue.
    pub(crate) async fn check(&self, claim: PasswordCheck) -> Result<bool, Refusal> {
        let (answer, answered) = oneshot::channel();
        let wants_thread = {
            let mut queue = self.0.queue.lock();
            if queue.waiting.len() >= WAITING_MAX {
                return Err(Refusal::Busy);
            }
            queue.waiting.push_back(Waiting { claim, since: Instant::now(), answer });
            let wants_thread = queue.threads < self.0.threads_max;
            queue.threads += usize::from(wants_thread);
            wants_thread
        };
        if wants_thread {
            let thread = Thread { shared: Arc::clone(&self.0), is_counted: true };
            let started = base_task::isolated("password checks").spawn_thread("passwords", move || thread.run());
            if let Err(error) = started {
                warn!(%error, "cannot start a thread that checks passwords; logins may wait longer or be refused");
            }
        }
        answered.await.map_err(|_| Refusal::Unavailable)
    }
}

/// One of the threads that check passwords, counted in [`Queue::threads`] while it exists.
struct Thread {
    shared: Arc<Shared>,
    is_counted: bool,
}

impl Thread {
    fn run(mut self) {
        give_way();
        let mut checker = Checker::default();
        while let Some(Waiting { claim, since, answer }) = self.next() {
            if answer.is_closed() {
                continue;
            }
            let PasswordCheck { hash, password, fingerprint } = claim;
            // Many devices may share an account: while this login waited, the same password may have been checked for
            // another one.
            let known = self.shared.fingerprints.is_right(&fingerprint);
            let right = known || checker.verify(&password, &hash);
            if right && !known {
                self.shared.fingerprints.found_right(fingerprint);
            }
            self.shared.queue.lock().checked(since, self.shared.threads_max);
            // Sending fails if the client has disconnected, which is fine.
            let _ = answer.send(right);
        }
    }

    /// Returns the next login whose password must be checked. If no login waits, this thread is removed from
    /// [`Queue::threads`] before the lock of the queue is released, so that the next login starts a new thread.
    fn next(&mut self) -> Option<Waiting> {
        let mut queue = self.shared.queue.lock();
        let next = queue.waiting.pop_front();
        if next.is_none() {
            queue.threads -= 1;
            self.is_counted = false;
        }
        next
    }
}

impl Drop for Thread {
    fn drop(&mut self) {
        if !self.is_counted {
            return;
        }
        // The thread couldn't be started, or it panicked. If it was the only one, the waiting logins would never be
        // answered, so they are refused.
        let mut queue = self.shared.queue.lock();
        queue.threads -= 1;
        if queue.threads == 0 {
            queue.waiting.clear();
        }
    }
}

impl Queue {
    /// Counts a checked password, and logs a warning while logins wait for more than 1 s.
    fn checked(&mut self, since: Instant, threads: usize) {
        let (now, waiting) = (Instant::now(), self.waiting.len());
        let waited = now.saturating_duration_since(since);
        match &mut self.backlog {
            None if waited < LONG => {}
            None => {
                let seconds = waited.as_secs();
                warn!(
                    waiting,
                    seconds,
                    threads,
                    "too many logins at once, or too little CPU time: they wait longer than 1 s for their password \
                    check; for long random passwords, `hermod user add --random` makes hashes that are checked faster"
                );
                self.backlog = Some(Backlog { begun: now, said: now, checked: 0 });
            }
            Some(backlog) if waiting == 0 => {
                let seconds = now.saturating_duration_since(backlog.begun).as_secs();
                info!(
                    checked = backlog.checked + 1,
                    seconds, "password checks have caught up: no login is waiting any more"
                );
                self.backlog = None;
            }
            Some(backlog) => {
                backlog.checked += 1;
                if now.saturating_duration_since(backlog.said) >= SAY_EVERY {
                    backlog.said = now;
                    let per_second = backlog.checked / now.saturating_duration_since(backlog.begun).as_secs().max(1);
                    warn!(
                        waiting,
                        per_second, threads, "password checks have not caught up yet: logins are still waiting"
                    );
                }
            }
        }
    }
}

/// Lowers the priority of this thread, so that many simultaneous logins don't slow down the clients that are connected.
fn give_way() {
    #[cfg(target_os = "linux")]
    {
        // On Linux each thread has its own priority. Lowering it needs no privilege. If the call fails, the thread
        // keeps the normal priority.
        let _ = rustix::process::setpriority_process(Some(rustix::thread::gettid()), 10);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{HashCost, hash_password};

    #[test]
    fn a_client_that_has_left_costs_nothing_and_the_next_is_answered() {
        let fingerprints = Arc::new(Fingerprints::new().unwrap());
        let verifier = Verifier::new(1, Arc::clone(&fingerprints));
        let login = |password: &[u8]| {
            let hash = hash_password(password, HashCost::minimal()).unwrap();
            let fingerprint = fingerprints.of(&hash, password);
            let (answer, answered) = oneshot::channel();
            let claim = PasswordCheck { hash: hash.into(), password: password.into(), fingerprint };
            verifier.0.queue.lock().waiting.push_back(Waiting { claim, since: Instant::now(), answer });
            (answered, move |known: &Fingerprints| known.is_right(&fingerprint))
        };
        let (left, left_is_known) = login(b"left");
        let (mut stays, stays_is_known) = login(b"stays");
        drop(left);
        verifier.0.queue.lock().threads = 1;
        Thread { shared: Arc::clone(&verifier.0), is_counted: true }.run();
        assert_eq!(stays.try_recv(), Ok(true));
        assert!(!left_is_known(&fingerprints) && stays_is_known(&fingerprints));
        assert_eq!(verifier.0.queue.lock().threads, 0);
    }

    #[test]
    fn a_thread_that_could_not_start_leaves_nobody_waiting() {
        let verifier = Verifier::new(1, Arc::new(Fingerprints::new().unwrap()));
        let (answer, mut answered) = oneshot::channel();
        let fingerprint = verifier.0.fingerprints.of("", b"");
        let claim = PasswordCheck { hash: "".into(), password: [].into(), fingerprint };
        verifier.0.queue.lock().waiting.push_back(Waiting { claim, since: Instant::now(), answer });
        verifier.0.queue.lock().threads = 1;
        drop(Thread { shared: Arc::clone(&verifier.0), is_counted: true });
        assert_eq!(answered.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }
}
