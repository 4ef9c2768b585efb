//! Makes changes: commits them through Raft, or queues them while there is no quorum.

mod import;
mod queue;

use crate::command::{Command, Reply};
use crate::row::Stage;
use crate::txn::{Limit, Refusal, Txn, Write};
use crate::{Author, Draft, Feed, Key, Pending, Queue, Scope, Tables, Unavailable, Version, View};
use async_trait::async_trait;
use base_kv_api::{KvError, MutateError, RangeClient};
use base_types::{Clock, NodeId};
use parking_lot::Mutex;
pub use queue::Discarded;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};

/// Maximum wait for a quorum, and then for a commit. It covers an election.
const QUORUM_WAIT: Duration = Duration::from_secs(5);
/// Maximum wait for a quorum that was missing at the last attempt.
const SHORT_QUORUM_WAIT: Duration = Duration::from_millis(500);
const IMPORT_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of attempts after which a change gives up, if other nodes keep changing the rows that it has read.
const ATTEMPTS: usize = 16;
/// Maximum number of expired rows that one change deletes to make room.
const PURGED_MAX: usize = 100;

/// Replicates changes before the tables are imported.
#[async_trait]
pub trait Interim: Send + Sync {
    /// Returns whether the import may have begun, so that a write could be missed.
    fn is_frozen(&self) -> bool;

    /// Passes the rows of the other nodes to the view. Returns whether it has all confirmed changes afterwards.
    async fn catch_up(&self) -> bool {
        true
    }

    /// Returns whether the nodes run that have to confirm a [write](Self::write).
    fn can_confirm(&self, _rows: &[InterimWrite], _by: Confirmers) -> bool {
        true
    }

    /// Writes rows on all nodes, and passes them to [`View::set_interim`]. Succeeds only if `by` have exactly these
    /// rows, or are in reach if there are no rows.
    async fn write(&self, rows: Vec<InterimWrite>, by: Confirmers) -> Result<(), InterimError>;
}

/// Change of one interim row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InterimWrite {
    /// Key of the row.
    pub key: Key,
    /// Version that the row must still have on this node, or `None` if it must still be absent.
    pub replaces: Option<Version>,
    /// New value, or `None` to delete the row.
    pub value: Option<String>,
}

/// Members of the range that must confirm a write of interim rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Confirmers {
    /// A majority of the voters, so that the import includes the rows. This is enough for a mere addition.
    Majority,
    /// All members. A node can't tell that it has missed interim rows, so it would keep granting the old access.
    All,
}

/// Reason why [`Interim::write`] failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InterimError {
    /// Nothing was written.
    Refused(String),
    /// Nothing was written, because a row has changed since it was read. The view has that change now.
    Outdated,
    /// The rows are in force, but a live node or one of the [`Confirmers`] has not confirmed them.
    Incomplete(String),
}

/// How durable a change is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// There was nothing to write.
    Unchanged,
    /// A quorum has the change on disk.
    Committed,
    /// The change waits for a quorum in this node's queue.
    Pending(Version),
    /// Like [`Self::Pending`], but the queue could not be written to the disk. Only revocations take effect then.
    PendingInMemory(Version),
    /// [`Interim`] has written the change to all live nodes, which include its [`Confirmers`].
    Replicated,
    /// The change is in force on this node, but may get lost or be missing elsewhere, for this reason.
    Unconfirmed(String),
}

/// Reason why a change failed. Unless the variant says otherwise, the change has no effect.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ChangeError {
    /// The rows can't be read.
    #[error("{0}; try again, or use another node")]
    Unavailable(#[from] Unavailable),
    /// The token of the author is no longer valid.
    #[error("the token of this request has been removed")]
    TokenRemoved,
    /// The change would exceed a limit.
    #[error("there is no room for more {}", .0.scope.table().rows_name())]
    Full(Limit),
    /// Other changes of the same rows kept coming first.
    #[error("other operators keep changing the same settings; try again")]
    Contended,
    /// The author requires a commit, and there is no quorum.
    #[error("nothing was changed, because this node can't commit changes now; run `hermod status` to see why")]
    NoQuorum,
    /// There is no quorum, and no room in the queue.
    #[error("nothing was changed, because this node can't commit changes now, and has too many pending ones")]
    QueueFull,
    /// There is no quorum, and the queue can't be stored.
    #[error("nothing was changed, because this node can't commit changes now, or store them on its disk: {0}")]
    QueueUnwritable(String),
    /// The range has refused the command, or its outcome is unknown.
    #[error(transparent)]
    Range(#[from] MutateError),
    /// [`Interim`] has refused the change.
    #[error("{0}")]
    InterimRefused(String),
    /// The author requires a commit, and the outcome is [`Outcome::Unconfirmed`]. The change is in force.
    #[error("the change is in force, but may get lost: {0}")]
    InterimIncomplete(String),
}

/// Permission to make a change. The semaphore is never closed, so the permit is always there.
type Turn = Arc<Option<OwnedSemaphorePermit>>;

/// Where a change goes.
enum Route {
    Raft,
    Queue,
    Interim { interim: Arc<dyn Interim>, has_quorum: bool },
}

/// The tables, as one node reads and changes them.
pub struct Store {
    view: Arc<View>,
    range: Arc<dyn RangeClient>,
    me: NodeId,
    clock: Arc<dyn Clock>,
    /// Lets this node make one change at a time. Replicas rely on that to recognize a repeated transaction.
    turn: Arc<Semaphore>,
    /// Highest transaction number that this node has used or heard of.
    last_number: AtomicU64,
    /// Whether the last attempt to reach a quorum succeeded.
    has_quorum: AtomicBool,
    interim: Mutex<Option<Arc<dyn Interim>>>,
    queue: watch::Sender<Arc<Queue>>,
    queue_file: PathBuf,
    /// Queues of the other nodes.
    others: Mutex<Vec<Queue>>,
}

impl Store {
    /// Opens the tables in `range`, and reads the pending changes from `data_dir`. Call [`View::refresh`] next.
    pub fn open(range: Arc<dyn RangeClient>, feed: Feed, me: NodeId, clock: Arc<dyn Clock>, data_dir: &Path) -> Self {
        let queue_file = data_dir.join(Queue::FILE);
        let store = Self {
            view: Arc::new(View::new(Arc::clone(&range), feed)),
            range,
            me,
            clock,
            turn: Arc::new(Semaphore::new(1)),
            last_number: AtomicU64::new(0),
            has_quorum: AtomicBool::new(false),
            interim: Mutex::default(),
            queue: watch::Sender::new(Arc::new(queue::read(&queue_file))),
            queue_file,
            others: Mutex::default(),
        };
        store.honor_pending();
        store
    }

    /// Returns the rows that are in force on this node.
    pub fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// Sets where changes go until the tables are imported.
    pub fn set_interim(&self, interim: Option<Arc<dyn Interim>>) {
        *self.interim.lock() = interim;
    }

    /// Waits until the changes that this node has begun are done.
    pub async fn settle(&self) {
        drop(self.take_turn().await);
    }

    async fn take_turn(&self) -> Turn {
        Arc::new(Arc::clone(&self.turn).acquire_owned().await.ok())
    }

    /// Returns whether the last attempt to reach a quorum succeeded.
    pub fn has_quorum(&self) -> bool {
        self.has_quorum.load(Ordering::Relaxed)
    }

    /// Puts all changes into force that were committed before the call. Returns false if there is no quorum.
    pub async fn catch_up(&self) -> bool {
        self.catch_up_within(QUORUM_WAIT).await
    }

    async fn catch_up_within(&self, wait: Duration) -> bool {
        let has_quorum = matches!(timeout(wait, self.range.linearize()).await, Ok(Ok(())));
        if has_quorum {
            self.view.trust();
        }
        self.has_quorum.store(has_quorum, Ordering::Relaxed);
        self.honor_pending();
        self.view.refresh().is_ok() && has_quorum
    }

    /// Makes the change that `plan` drafts, and puts it into force on this node. `what` describes it for operators.
    /// If another node changes a row that `plan` has read, `plan` runs again.
    ///
    /// # Errors
    /// The inner error is that of `plan`, which changes nothing.
    pub async fn change<T, E>(
        &self,
        author: &Author,
        what: &str,
        plan: impl Fn(&mut Draft<'_>) -> Result<T, E>,
    ) -> Result<Result<(T, Outcome), E>, ChangeError> {
        let turn = self.take_turn().await;
        for _ in 0..ATTEMPTS {
            let route = self.route(&turn).await;
            let draft = |tables: Tables<'_>| {
                let mut draft = Draft::new(tables, &self.view, self.next_id(tables)?, self.clock.wall(), author);
                let planned = plan(&mut draft);
                Ok((planned, draft.finish(author)?))
            };
            let (planned, (txn, is_revocation)) = self.read_for(&route, draft)?;
            let value = match planned {
                Ok(value) => value,
                Err(error) => return Ok(Err(error)),
            };
            let tenant = author.tenant.as_ref().map(|tenant| tenant.as_str().to_owned());
            if let Some(outcome) =
                self.submit(&turn, route, author, Pending { what: what.into(), txn, is_revocation, tenant }).await?
            {
                // If this fails, the view has the change once it is available again.
                drop(self.view.refresh());
                return Ok(Ok((value, outcome)));
            }
        }
        Err(ChangeError::Contended)
    }

    async fn route(&self, turn: &Turn) -> Route {
        // A change must not overtake the pending ones.
        if !self.queue.borrow().changes.is_empty() {
            return Route::Queue;
        }
        let is_cut_off = !self.has_quorum() && self.view.read_committed(|_| Ok(())).is_ok();
        let has_quorum = self.catch_up_within(if is_cut_off { SHORT_QUORUM_WAIT } else { QUORUM_WAIT }).await;
        let interim = self.interim.lock().clone();
        if let Some(interim) = interim.filter(|interim| !interim.is_frozen() && self.view.head().is_none()) {
            let has_quorum = has_quorum && catch_up_interim(turn, &interim).await;
            return Route::Interim { interim, has_quorum };
        }
        let imported = async {
            while self.view.head().is_none() {
                sleep(IMPORT_POLL_INTERVAL).await;
            }
        };
        if has_quorum && timeout(QUORUM_WAIT, imported).await.is_ok() { Route::Raft } else { Route::Queue }
    }

    /// Reads the rows that a change builds on. One that is committed now can't depend on pending changes.
    fn read_for<T>(
        &self,
        route: &Route,
        with: impl FnOnce(Tables<'_>) -> Result<T, KvError>,
    ) -> Result<T, Unavailable> {
        match route {
            Route::Queue => self.view.read(with),
            Route::Raft | Route::Interim { .. } => self.view.read_committed(with),
        }
    }

    /// Returns a new transaction id. The clock keeps numbers growing across a restart with a stale replica.
    fn next_id(&self, tables: Tables<'_>) -> Result<Version, KvError> {
        let decided = tables.decision(self.me)?.map_or(0, |last| last.number);
        self.last_number.fetch_max(decided.max(self.clock.wall().0), Ordering::Relaxed);
        let number = self.last_number.fetch_add(Version::STEP, Ordering::Relaxed) + Version::STEP;
        Ok(Version { number, node: self.me })
    }

    /// Sends a change on its route. Returns `None` if it has to be drafted again.
    async fn submit(
        &self,
        turn: &Turn,
        route: Route,
        author: &Author,
        mut change: Pending,
    ) -> Result<Option<Outcome>, ChangeError> {
        if change.txn.writes.is_empty() {
            return match route {
                Route::Raft => Ok(Some(Outcome::Unchanged)),
                // The change may repeat one that only this node has.
                Route::Interim { interim, has_quorum: true } => {
                    self.write_interim(turn, interim, &change, author, Outcome::Unchanged).await
                }
                _ if author.requires_commit => Err(ChangeError::NoQuorum),
                _ => Ok(Some(Outcome::Unconfirmed("this node found nothing to change, but has no quorum".to_owned()))),
            };
        }
        match self.check(&route, &mut change.txn)? {
            Ok(()) => {}
            Err(Refusal::Full(limit)) => return Err(ChangeError::Full(limit)),
            Err(Refusal::Conflict(key)) if author.token.as_ref().is_some_and(|(token, _)| *token == key) => {
                return Err(ChangeError::TokenRemoved);
            }
            Err(_) => return Ok(None),
        }
        match route {
            Route::Raft => match self.propose(Command::Txn(change.txn.clone()), change.is_revocation).await {
                Ok(reply) => return Ok(reply.ok().map(|()| Outcome::Committed)),
                Err(error) if author.requires_commit || !may_wait(&error, &change) => return Err(error.into()),
                Err(_) => {}
            },
            Route::Queue | Route::Interim { has_quorum: false, .. } if author.requires_commit => {
                return Err(ChangeError::NoQuorum);
            }
            Route::Queue => {}
            Route::Interim { interim, has_quorum } => {
                let outcome = if has_quorum {
                    Outcome::Replicated
                } else {
                    Outcome::Unconfirmed("this node has no quorum".to_owned())
                };
                return self.write_interim(turn, interim, &change, author, outcome).await;
            }
        }
        self.enqueue(turn, change).await.map(Some)
    }

    /// Writes a change to the interim rows, and returns `if_confirmed` if the other nodes confirm them before the
    /// import begins. Returns `None` if the change has to be drafted again.
    async fn write_interim(
        &self,
        turn: &Turn,
        interim: Arc<dyn Interim>,
        change: &Pending,
        author: &Author,
        if_confirmed: Outcome,
    ) -> Result<Option<Outcome>, ChangeError> {
        let txn = &change.txn;
        let (conflict, rows, only_adds) = self
            .view
            .read_committed(|tables| Ok((txn.conflict(tables)?, txn.rows(tables)?, txn.only_adds(tables)?)))?;
        if conflict.is_some() && !rows.is_empty() {
            return Ok(None);
        }
        // Nothing checks the conditions later. This node may have been evicted, and have missed committed removals.
        let may_undo_removal = !change.is_revocation && (author.token.is_some() || !only_adds);
        if may_undo_removal && matches!(if_confirmed, Outcome::Unconfirmed(_)) {
            return Err(ChangeError::NoQuorum);
        }
        let by = if only_adds && !change.is_revocation { Confirmers::Majority } else { Confirmers::All };
        if author.requires_commit && !interim.can_confirm(&rows, by) {
            return Err(ChangeError::NoQuorum);
        }
        // A write that is cancelled halfway would reach the disk, but take effect only at the next start.
        let turn = Arc::clone(turn);
        let written = base_task::critical("change of interim rows").spawn(async move {
            let _turn = turn;
            interim.write(rows, by).await
        });
        let why = match written.await.unwrap_or_else(|error| Err(InterimError::Incomplete(error.to_string()))) {
            Ok(()) if matches!(if_confirmed, Outcome::Unconfirmed(_)) || self.precedes_import().await => {
                return Ok(Some(if_confirmed));
            }
            Ok(()) => "this node can't confirm that the upgrade includes the change".to_owned(),
            Err(InterimError::Outdated) => return Ok(None),
            Err(InterimError::Refused(why)) => return Err(ChangeError::InterimRefused(why)),
            Err(InterimError::Incomplete(why)) => why,
        };
        if author.requires_commit {
            Err(ChangeError::InterimIncomplete(why))
        } else {
            Ok(Some(Outcome::Unconfirmed(why)))
        }
    }

    /// Returns whether a quorum confirms that no import has begun. The import waits for the writes of live nodes, but
    /// not for those of a node that hangs.
    async fn precedes_import(&self) -> bool {
        self.catch_up().await && matches!(self.view.read_committed(|tables| tables.has_begun_import()), Ok(false))
    }

    /// Tries a transaction on this node's rows. If it lacks room, lets it delete expired rows first.
    fn check(&self, route: &Route, txn: &mut Txn) -> Result<Reply, Unavailable> {
        let attempt = |txn: &Txn| self.read_for(route, |tables| Ok(txn.effect(tables.0, Stage::Pending)?.map(drop)));
        let mut purged: Vec<Scope> = Vec::new();
        loop {
            match attempt(txn)? {
                Err(Refusal::Full(Limit { scope, .. })) if !purged.contains(&scope) => {
                    let expired = self.view.cached(&scope).into_iter().filter(|(_, row)| row.has_expired(txn.at));
                    let purges: Vec<_> = expired.take(PURGED_MAX).map(|(key, _)| Write::Purge(key)).collect();
                    txn.writes.splice(0..0, purges);
                    purged.push(scope);
                }
                reply => return Ok(reply),
            }
        }
    }

    async fn propose(&self, command: Command, from_reserve: bool) -> Result<Reply, MutateError> {
        let command = command.encode();
        let reply = if from_reserve { self.range.mutate_from_reserve(command) } else { self.range.mutate(command) };
        let reply = timeout(QUORUM_WAIT, reply).await.map_err(|_| MutateError::Unknown)??;
        postcard::from_bytes(&reply).map_err(|_| MutateError::Unknown)
    }
}

/// Runs [`Interim::catch_up`] to its end even if the caller is cancelled, because it writes files.
async fn catch_up_interim(turn: &Turn, interim: &Arc<dyn Interim>) -> bool {
    let (turn, interim) = (Arc::clone(turn), Arc::clone(interim));
    let caught_up = base_task::critical("fetch of interim rows").spawn(async move {
        let _turn = turn;
        interim.catch_up().await
    });
    caught_up.await.unwrap_or(false)
}

/// Returns whether a change that the range has not committed becomes pending.
fn may_wait(error: &MutateError, change: &Pending) -> bool {
    match error {
        MutateError::NoSpace { .. } => change.is_revocation,
        MutateError::TooLarge { .. } => false,
        _ => true,
    }
}

#[cfg(test)]
mod store_test;
