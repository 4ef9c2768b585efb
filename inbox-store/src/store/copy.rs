//! Copies the sessions of an existing cluster from its single range to new ones, and gives them away.
//!
//! The single range serves all clients until almost everything is copied. Then it is frozen for a moment, while the
//! last changes are copied, and gives its sessions away with one command. Until that command, a failure costs nothing
//! but the work: the next attempt begins from the start.

use super::InboxStore;
use super::ranges::Ranges;
use crate::command::{Change, Copies, Step};
use crate::range::{Copied, Pass, RecordedChanges, SessionRange};
use crate::schema::body::BodyId;
use crate::schema::spreading::Stage;
use crate::state::Home;
use base_kv_api::KvError;
use bytes::Bytes;
use futures_util::future::try_join_all;
use inbox_api::InboxError;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Size of the copies in one command.
const BATCH_BYTES: usize = if cfg!(test) { 4096 } else { 256 << 10 };
/// Factor for the time limits. Tests must pass on a machine of any speed.
pub(super) const PATIENCE: u64 = if cfg!(test) { 1000 } else { 1 };
/// Time in which the latest changes are copied if there are hardly any. Then the single range is frozen.
const BRIEF: Duration = Duration::from_millis(50);
/// Maximum time for copying the latest changes before the single range is frozen. Under load, there are always new
/// ones.
const SHORT: Duration = Duration::from_millis(500 * PATIENCE);
/// Time after which an attempt ends if the sessions change faster than they can be copied.
const CATCH_UP_MAX: Duration = Duration::from_secs(60 * PATIENCE);
/// Maximum time for which the single range is frozen. If the last changes can't be copied in this time, it serves its
/// sessions again. Messages wait longer than this, see `HELD_MAX`.
const FROZEN_MAX: Duration = Duration::from_secs(4 * PATIENCE);
/// Maximum pause after each page of copies. Together with the read of the next page, the pause takes half as long as
/// sending the page. So the clients have the Raft groups for themselves for at least a third of the time.
const REST_MAX: Duration = Duration::from_millis(200);
const TELL_EVERY: Duration = Duration::from_secs(1);
/// Time without a step after which the node has failed that copies the sessions.
const SILENCE_MAX: Duration = Duration::from_secs(30);

impl InboxStore {
    /// Records that the cluster has the ranges of [`super::Division::Spread`] besides its single one, because its
    /// sessions move there, or have moved.
    pub fn expect_spreading(&self) {
        self.crossing.iter().for_each(|crossing| crossing.expect());
    }

    /// Returns whether the sessions have moved from a single range to several ones, as far as this node knows.
    pub fn has_moved(&self) -> bool {
        self.is_spread() && self.crossing.as_ref().is_some_and(|crossing| crossing.is_given())
    }

    /// Returns which percentage of the sessions is copied while they move to new ranges. `None` if they don't.
    pub fn spreading_percent(&self) -> Option<u64> {
        let single = self.whole.only().filter(|_| !self.is_spread())?;
        let spreading = (*single.follow_spreading().borrow())?;
        match spreading.stage {
            Stage::Copying => Some(spreading.progress),
            Stage::Frozen | Stage::Given | Stage::Emptied => Some(99),
            Stage::Filling | Stage::Serving => None,
        }
    }

    /// Returns whether this node has to move the sessions to new ranges if the cluster has these, because it leads the
    /// single range that still has the sessions.
    pub fn leads_single(&self) -> bool {
        let is_given = |single: &SessionRange| single.follow_spreading().borrow().is_some_and(|it| it.stage.is_given());
        let leads = self.whole.only().is_some_and(|single| single.leads() && !is_given(single));
        leads && self.spread.is_some() && !self.is_spread()
    }

    /// Prepares the new ranges, so that no node uses one before it has its sessions. If an earlier attempt to move the
    /// sessions has frozen the single range, the range serves its clients again. Returns whether that was necessary.
    ///
    /// # Errors
    /// When a Raft group refuses the change or does not answer.
    pub async fn prepare_spreading(&self) -> Result<bool, InboxError> {
        let (Some(single), Some(spread)) = (self.whole.only(), &self.spread) else { return Ok(false) };
        let is_needed = match single.silence() {
            None => true,
            Some((Stage::Frozen, silence)) => silence > FROZEN_MAX,
            Some(_) => false,
        };
        if !is_needed || !single.may_spread() {
            return Ok(false);
        }
        let attempt = single.begin_spreading().await?;
        try_join_all(spread.ranges.all().iter().map(|range| range.fill(attempt))).await.map(|_| true)
    }

    /// Returns whether some node copies the sessions to new ranges at this moment, as far as this node knows. It goes
    /// on even if it no longer leads the single range.
    pub fn is_copying(&self) -> bool {
        let silence = self.whole.only().and_then(|single| single.silence());
        silence.is_some_and(|(_, silence)| silence < SILENCE_MAX)
    }

    /// Moves the sessions from the single range to the new ones. Call this on the node that leads the single range,
    /// when all new ranges have enough replicas. The clients notice a pause of less than a second.
    ///
    /// # Errors
    /// When a Raft group refuses a change or does not answer. The single range then keeps the sessions, and the call
    /// can be repeated.
    pub async fn spread_sessions(&self) -> Result<(), InboxError> {
        let (Some(single), Some(spread)) = (self.whole.only(), &self.spread) else { return Ok(()) };
        if !single.may_spread() {
            let cause = "a node of the cluster runs an earlier release".to_owned();
            return Err(InboxError::Unavailable { cause });
        }
        let attempt = single.begin_spreading().await?;
        let sent = vec![0; spread.ranges.all().len()];
        let copied = Copier { single, ranges: &spread.ranges, attempt, sent, told: Instant::now() }.run().await;
        if copied.is_err() {
            // The range may be frozen. If this fails too, the next leader does it.
            let _ = single.begin_spreading().await;
        }
        copied.map_err(|error| match error {
            InboxError::Fenced => {
                let cause = "another node has begun to move the sessions".to_owned();
                InboxError::Unavailable { cause }
            }
            other => other,
        })
    }
}

/// One attempt to move the sessions.
struct Copier<'a> {
    single: &'a Arc<SessionRange>,
    ranges: &'a Ranges,
    attempt: u64,
    /// Number of copies that each new range has got.
    sent: Vec<u64>,
    /// Time of the last step with the progress of this attempt.
    told: Instant,
}

fn unreadable(error: KvError) -> InboxError {
    InboxError::Unavailable { cause: error.to_string() }
}

impl Copier<'_> {
    async fn run(mut self) -> Result<(), InboxError> {
        let (single, attempt) = (self.single, self.attempt);
        let have_sessions = try_join_all(self.ranges.all().iter().map(|range| range.fill(attempt))).await?;
        if have_sessions.contains(&true) {
            // The single range has given them away before. Its recovery without a majority has lost this.
            single.step(attempt, Step::Freeze, 0).await?;
            return single.step(attempt, Step::Give, 0).await;
        }
        let changes = single.record_changes();
        // All changes before the record began can be read after this.
        single.settled().await?;
        self.send_all(Pass::Store, &changes).await?;
        let loading = self.ranges.all().iter().zip(&self.sent);
        try_join_all(loading.map(|(range, sent)| range.step(attempt, Step::Load, *sent))).await?;
        self.send_all(Pass::Load, &changes).await?;
        self.catch_up(&changes).await?;
        let last = async {
            single.step(attempt, Step::Freeze, 0).await?;
            // `unfinished` is complete, because nothing changes any more.
            self.send_changes(Vec::new(), &changes, None, single.unfinished()).await?;
            single.step(attempt, Step::Give, 0).await
        };
        let cause = || "the new ranges did not get the last changes in time".to_owned();
        timeout(FROZEN_MAX, last).await.unwrap_or_else(|_| Err(InboxError::Unavailable { cause: cause() }))?;
        // The other replicas learn with the next log entry that this one is committed. If it fails, they learn it
        // later.
        let _ = single.settled().await;
        Ok(())
    }

    /// Sends the changes of the single range until there are so few new ones that the clients can wait for these.
    async fn catch_up(&mut self, changes: &RecordedChanges<'_>) -> Result<(), InboxError> {
        let (until, mut before) = (Instant::now() + CATCH_UP_MAX, Duration::MAX);
        while Instant::now() < until {
            let began = Instant::now();
            self.send_changes(Vec::new(), changes, None, Vec::new()).await?;
            let took = began.elapsed();
            if took <= BRIEF || took <= SHORT && took >= before.mul_f32(0.7) {
                return Ok(());
            }
            before = took;
            self.tell(99).await?;
        }
        Err(InboxError::Unavailable { cause: "the sessions change faster than they can be copied".to_owned() })
    }

    /// Sends the keys of the single range, and changes of those that were sent before.
    async fn send_all(&mut self, pass: Pass, changes: &RecordedChanges<'_>) -> Result<(), InboxError> {
        let total = self.single.count_keys().max(1);
        let (mut after, mut count) = (Vec::new(), 0);
        loop {
            let began = Instant::now();
            let (page, last) = self.read(move |single| single.read_keys(pass, &after)).await?;
            count += page.len() as u64;
            let reading = began.elapsed();
            let upto = last.as_deref().filter(|_| pass == Pass::Store);
            self.send_changes(page, changes, upto, Vec::new()).await?;
            let Some(last) = last else { return Ok(()) };
            after = last;
            self.tell(if pass == Pass::Store { (100 * count / total).min(99) } else { 99 }).await?;
            // If the clients add keys faster than they are copied, pauses would let the copy never end.
            if count < total {
                let sending = began.elapsed().saturating_sub(reading);
                sleep((sending / 2).saturating_sub(reading).min(REST_MAX)).await;
            }
        }
    }

    /// Reads from the disk of the single range, on another thread unless the configuration has none for reads.
    async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&SessionRange) -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, InboxError> {
        let single = Arc::clone(self.single);
        if single.shared().state.lock().config().readers == 0 {
            return read(&single).map_err(unreadable);
        }
        base_task::critical("move of sessions")
            .spawn_blocking(move || read(&single))
            .await
            .map_err(|_| InboxError::Unknown)?
            .map_err(unreadable)
    }

    /// Stores about once a second which percentage is copied. This also shows that this node is still at work.
    async fn tell(&mut self, percent: u64) -> Result<(), InboxError> {
        if self.told.elapsed() < TELL_EVERY {
            return Ok(());
        }
        self.told = Instant::now();
        self.single.step(self.attempt, Step::Progress, percent).await
    }

    /// Sends `copied`, then the changes of the single range since the last call, and then `others`. Leaves out changed
    /// keys after `upto`, which are read later.
    async fn send_changes(
        &mut self,
        mut copied: Vec<Copied>,
        changes: &RecordedChanges<'_>,
        upto: Option<&[u8]>,
        others: Vec<Copied>,
    ) -> Result<(), InboxError> {
        let changed = changes.take()?;
        let deleted = changed.deleted.into_iter().map(|(start, end)| {
            let change = Change::DeleteRange { start: start.into(), end: end.into() };
            Copied { home: Home::All, change, body: None }
        });
        copied.extend(deleted);
        let mut keys: VecDeque<_> =
            changed.keys.into_iter().filter(|key| upto.is_none_or(|upto| key[..] <= *upto)).collect();
        while !keys.is_empty() {
            let (read, left) = self.read(move |single| single.read_changed(&mut keys).map(|read| (read, keys))).await?;
            keys = left;
            copied.extend(read);
            if !keys.is_empty() {
                self.send(std::mem::take(&mut copied)).await?;
            }
        }
        copied.extend(others);
        self.send(copied).await
    }

    /// Sends copies to their ranges: to all ranges at the same time, and to each in the order of the list.
    async fn send(&mut self, copied: Vec<Copied>) -> Result<(), InboxError> {
        let count = self.sent.len();
        let mut batches: Vec<Vec<Batch>> = (0..count).map(|_| Vec::new()).collect();
        for Copied { home, change, body } in copied {
            let homes = match home {
                Home::All => 0..count,
                Home::Of(tag) => tag as usize % count..tag as usize % count + 1,
                Home::Nobody => continue,
            };
            for batches in &mut batches[homes] {
                if batches.last().is_none_or(|batch| batch.bytes >= BATCH_BYTES) {
                    batches.push(Batch::default());
                }
                if let Some(batch) = batches.last_mut() {
                    batch.add(&change, body.as_ref());
                }
            }
        }
        let attempt = self.attempt;
        let of_ranges = self.ranges.all().iter().zip(&mut self.sent).zip(batches);
        let sending = of_ranges.map(|((range, sent), batches)| async move {
            for batch in batches {
                range.copy(attempt, *sent, &batch.copies).await?;
                *sent += 1;
            }
            Ok(())
        });
        try_join_all(sending).await.map(drop)
    }
}

/// Copies for one range that fit into one command.
#[derive(Default)]
struct Batch {
    copies: Copies,
    bodies: BTreeSet<BodyId>,
    bytes: usize,
}

impl Batch {
    fn add(&mut self, change: &Change, body: Option<&(BodyId, Bytes)>) {
        if let Some((id, message)) = body
            && self.bodies.insert(*id)
        {
            self.bytes += message.len();
            self.copies.bodies.push((*id, message.clone()));
        }
        self.bytes += match change {
            Change::Put { key, value } => key.len() + value.len(),
            Change::Delete { key } => key.len(),
            Change::DeleteRange { start, end } => start.len() + end.len(),
        };
        self.copies.changes.push(change.clone());
    }
}
