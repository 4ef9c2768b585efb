//! Copies the sessions of an existing cluster from its single range to new ones, and gives them away.
//!
//! The single range serves all clients until almost everything is copied. Then it is frozen for a moment, while the
//! last changes are copied, and gives its sessions away with one command. Until that command, a failure costs nothing
//! but the work: the new ranges are given up, and the next attempt creates others.

use crate::command::{Change, Copies, Step};
use crate::range::{Copied, Pass, RecordedChanges, SessionRange};
use crate::schema::body::BodyId;
use crate::schema::spreading::{Spreading, Stage};
use crate::schema::{KeyKind, incarnation_of};
use crate::state::Home;
use crate::store::InboxStore;
use crate::store::ranges::{Division, Ranges};
use base_kv_api::KvError;
use base_region::{Fill, Part};
use bytes::Bytes;
use futures_util::future::try_join_all;
use inbox_api::InboxError;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Size of the copies in one command.
const BATCH_BYTES: usize = if cfg!(test) { 4096 } else { 256 << 10 };
/// Maximum number of sessions in one command once the new ranges have loaded them. They read each changed session
/// again, and a message to a fleet changes thousands with a few bytes each.
const BATCH_SESSIONS: usize = 128;
/// Maximum number of commands in flight to one range. The keys of a stream's partition all go to the same range, and
/// with one command per round trip, the publishers would add them faster than they are copied.
const IN_FLIGHT: usize = 8;
/// Factor for the time limits. Tests must pass on a machine of any speed.
pub(super) const SLOWDOWN: u64 = if cfg!(test) { 1000 } else { 1 };
/// Time in which the latest changes are copied if there are hardly any. Then the single range is frozen.
const BRIEF: Duration = Duration::from_millis(50);
/// Maximum time for copying the latest changes before the single range is frozen. Under load, there are always new
/// ones.
const SHORT: Duration = Duration::from_millis(500 * SLOWDOWN);
/// Time after which an attempt ends if the sessions change faster than they can be copied.
const CATCH_UP_MAX: Duration = Duration::from_secs(60 * SLOWDOWN);
/// Maximum time for which the single range is frozen. If the last changes can't be copied in this time, it serves its
/// sessions again. Messages wait longer than this, see `HELD_MAX`.
const FROZEN_MAX: Duration = Duration::from_secs(4 * SLOWDOWN);
/// Maximum pause after each page of copies. Together with the read of the next page, the pause takes half as long as
/// sending the page. So the clients have the Raft groups for themselves for at least a third of the time.
const REST_MAX: Duration = Duration::from_millis(200);
const TELL_EVERY: Duration = Duration::from_secs(1);
/// Time without a step after which the node has failed that copies the sessions.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Phase of the move before the sessions are given away, as the leader of the single range sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MovePhase {
    /// The single range has never chosen new ranges.
    Undecided,
    /// The new ranges are chosen, and get their replicas.
    Chosen,
    /// Some node copies the sessions. It goes on even if it no longer leads the single range.
    Copying,
    /// The node that copied the sessions has failed.
    Stalled,
    /// The last attempt was given up.
    GivenUp,
}

fn unavailable(cause: &str) -> InboxError {
    InboxError::Unavailable { cause: cause.to_owned() }
}

impl InboxStore {
    /// Records that the cluster has the ranges of [`crate::Division::Spread`] besides its single one, because its
    /// sessions move there, or have moved.
    pub fn expect_spreading(&self) {
        self.redirect().iter().for_each(|redirect| redirect.expect());
    }

    /// Returns whether the sessions have moved from a single range to several ones, as far as this node knows.
    pub fn has_moved(&self) -> bool {
        self.is_spread() && self.redirect().is_some_and(|redirect| redirect.is_given())
    }

    /// Returns which percentage of the sessions is copied while they move to new ranges. `None` if they don't.
    pub fn spreading_percent(&self) -> Option<u64> {
        let single = self.whole.only().filter(|_| !self.is_spread())?;
        let spreading = single.spreading()?;
        match spreading.stage {
            Stage::Chosen | Stage::Copying => Some(spreading.progress),
            Stage::Frozen | Stage::Given | Stage::Emptied => Some(99),
            Stage::GivenUp | Stage::Filling | Stage::Filled | Stage::Serving => None,
        }
    }

    /// Returns the phase of the move if this node has to lead it, because it leads the single range that still has the
    /// sessions.
    pub fn phase_to_lead(&self) -> Option<MovePhase> {
        let single = self.whole.only().filter(|single| single.leads() && !self.is_spread())?;
        self.redirect().filter(|redirect| !redirect.is_given() && !redirect.is_suspended())?;
        let Some(spreading) = single.spreading() else { return Some(MovePhase::Undecided) };
        match (spreading.stage, single.silence(spreading)) {
            (Stage::Chosen, _) => Some(MovePhase::Chosen),
            (Stage::GivenUp, _) => Some(MovePhase::GivenUp),
            (Stage::Frozen, silence) if silence > FROZEN_MAX => Some(MovePhase::Stalled),
            (Stage::Copying, silence) if silence > SILENCE_MAX => Some(MovePhase::Stalled),
            (Stage::Copying | Stage::Frozen, _) => Some(MovePhase::Copying),
            _ => None,
        }
    }

    /// Returns the single range and the new ones, if all nodes can read the steps of the move.
    fn ranges_of_move(&self) -> Result<(&Arc<SessionRange>, &Ranges), InboxError> {
        match (self.whole.only(), &self.spread) {
            (Some(single), Some(spread)) if single.may_spread() => Ok((single, &spread.ranges)),
            _ => Err(unavailable("a node of the cluster runs an earlier release")),
        }
    }

    /// Commits that the sessions will move to the ranges with the number `creation`, which don't exist yet. Returns the
    /// number of the attempt.
    ///
    /// # Errors
    /// When the single range does not answer, or has taken a step that this node does not know.
    pub async fn choose_ranges(&self, creation: u64) -> Result<u64, InboxError> {
        let (single, _) = self.ranges_of_move()?;
        let latest = single.spreading().map_or(0, |it| it.attempt);
        single.next_attempt(latest, Step::Choose, creation).await.map_err(of_move)
    }

    /// Makes the new ranges refuse all sessions until they have their copies.
    ///
    /// # Errors
    /// When a Raft group refuses the change or does not answer.
    pub async fn close_new_ranges(&self, attempt: u64, creation: u64) -> Result<(), InboxError> {
        let (_, ranges) = self.ranges_of_move()?;
        try_join_all(ranges.all().iter().map(|range| range.fill(attempt, creation))).await.map(drop).map_err(of_move)
    }

    /// Gives up the latest attempt to move the sessions, so that all nodes delete their copies. `unused` is a number
    /// that no ranges have. Returns false if that has to wait until all nodes are upgraded.
    ///
    /// # Errors
    /// When the single range does not answer, or has taken a step that this node does not know.
    pub async fn give_up_move(&self, unused: u64) -> Result<bool, InboxError> {
        let Some(single) = self.whole.only() else { return Ok(false) };
        let (latest, stage) = single.spreading().map_or((0, None), |it| (it.attempt, Some(it.stage)));
        if single.may_spread() {
            single.next_attempt(latest, Step::GiveUp, unused).await?;
        } else if stage == Some(Stage::Frozen) {
            // The clients can't wait for the upgrade.
            single.next_attempt(latest, Step::Begin, 0).await?;
        }
        Ok(single.may_spread())
    }

    /// Returns the number of the new ranges if the single range has chosen others than those that this node uses. The
    /// caller discards the replicas of all other ranges, and then calls [`Self::use_chosen_ranges`].
    pub async fn newly_chosen_ranges(&self) -> Option<u64> {
        self.redirect()?.newly_chosen().await
    }

    /// Records that this node has no other new ranges than those with the number `creation`.
    pub fn use_chosen_ranges(&self, creation: u64) {
        self.redirect().iter().for_each(|redirect| redirect.use_chosen(creation));
    }

    /// Returns whether the replica of the new range `id` on this node has no sessions that clients have used there.
    pub fn has_only_copies(&self, id: u64) -> bool {
        let ranges = self.spread.iter().flat_map(|spread| Division::Spread.ranges().zip(spread.ranges.all()));
        ranges.filter(|(other, _)| *other == id).all(|(_, range)| range.has_only_copies())
    }

    /// Returns whether the new range `id` began without its sessions, because it was recovered from a replica that had
    /// not got all of them.
    ///
    /// # Errors
    /// When the range does not answer.
    pub async fn has_lost_copies(&self, id: u64) -> Result<bool, InboxError> {
        let Some(range) = self.range_with_id(id) else { return Ok(false) };
        Ok(range.committed_spreading().await?.is_some_and(|it| it.history.has_lost_copies))
    }

    /// Returns whether the single range has given its sessions away. Unlike [`Self::has_moved`], it asks that range.
    ///
    /// # Errors
    /// When the range does not answer.
    pub async fn has_given_sessions(&self) -> Result<bool, InboxError> {
        let Some(single) = self.whole.only() else { return Ok(false) };
        Ok(single.committed_spreading().await?.is_some_and(|it| matches!(it.stage, Stage::Given | Stage::Emptied)))
    }

    /// Returns whether this node's replica of the new range `id` has not got all its sessions from the single range.
    pub fn replica_lacks_copies(&self, id: u64) -> bool {
        match self.part_in_move(id) {
            Part::New { fill, .. } => fill == Fill::Partial,
            Part::None => self.has_moved(),
            Part::Single { .. } => false,
        }
    }

    /// Moves the sessions from the single range to the chosen ones. Call this on the node that leads the single range,
    /// when all new ranges have enough replicas. The clients notice a pause of less than a second. It begins when
    /// `followed` has completed, which is first polled when nearly all is copied.
    ///
    /// # Errors
    /// When a Raft group refuses a change or does not answer, or when `obstacle` returns a reason first. The attempt is
    /// then given up as by [`Self::give_up_move`].
    pub async fn spread_sessions(
        &self,
        unused: u64,
        followed: impl Future<Output = ()>,
        obstacle: impl Future<Output = String>,
    ) -> Result<(), InboxError> {
        let (single, ranges) = self.ranges_of_move()?;
        let is_used = |chosen: &Spreading| self.redirect().is_some_and(|it| it.uses(chosen.creation));
        let chosen = single.spreading().filter(|it| it.stage == Stage::Chosen).filter(is_used);
        let creation = chosen.ok_or_else(|| of_move(InboxError::Fenced))?.creation;
        let attempt = single.next_attempt(0, Step::Begin, creation).await.map_err(of_move)?;
        let copier = Copier {
            single,
            ranges,
            attempt,
            sent: vec![0; ranges.all().len()],
            told: Instant::now(),
            is_loaded: false,
            work: Work::default(),
        };
        let copied = tokio::select! {
            biased;
            copied = copier.run(creation, followed) => copied,
            cause = obstacle => Err(InboxError::Unavailable { cause }),
        };
        if copied.is_err() {
            // If this fails too, the leader of the single range does it later.
            let _ = single.next_attempt(attempt, Step::GiveUp, unused).await;
        }
        copied.map_err(of_move)
    }
}

/// Explains why a step of the move was refused.
fn of_move(error: InboxError) -> InboxError {
    if error == InboxError::Fenced { unavailable("another node has taken over the move") } else { error }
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
    /// Whether the new ranges have taken [`Step::Load`].
    is_loaded: bool,
    work: Work,
}

/// Work of a move, in keys that the new ranges store, or read when they load the sessions.
#[derive(Default)]
struct Work {
    stored: u64,
    /// Keys that were there at the start, and those that clients have written since where the copy had not been yet.
    to_store: u64,
    loaded: u64,
    to_load: u64,
    /// Highest percentage so far.
    percent: u64,
}

impl Work {
    /// Returns which percentage is done. It never falls, although the work can grow.
    fn percent(&mut self) -> u64 {
        let all = self.to_store.max(self.stored) + self.to_load;
        self.percent = (100 * (self.stored + self.loaded) / all.max(1)).clamp(self.percent, 99);
        self.percent
    }
}

fn unreadable(error: KvError) -> InboxError {
    InboxError::Unavailable { cause: error.to_string() }
}

impl Copier<'_> {
    async fn run(mut self, creation: u64, followed: impl Future<Output = ()>) -> Result<(), InboxError> {
        let (single, attempt) = (self.single, self.attempt);
        let have_sessions = try_join_all(self.ranges.all().iter().map(|range| range.fill(attempt, creation))).await?;
        if have_sessions.contains(&true) {
            // The single range has given them away before. Its recovery without a majority has lost this.
            single.step(attempt, Step::Freeze, 0).await?;
            return single.step(attempt, Step::Give, 0).await;
        }
        let changes = single.record_changes();
        // All changes before the record began can be read after this.
        single.settled().await?;
        self.send_all(Pass::Store, &changes).await?;
        self.step_all(Step::Load).await?;
        self.is_loaded = true;
        self.send_all(Pass::Load, &changes).await?;
        self.catch_up(&changes).await?;
        let mut followed = std::pin::pin!(followed);
        while timeout(BRIEF, &mut followed).await.is_err() {
            self.tell(99).await?;
            self.catch_up(&changes).await?;
        }
        if let Some(at) = single.last_loss().filter(|_| single.keeps_history()) {
            try_join_all(self.ranges.all().iter().map(|range| range.step(attempt, Step::Inherit, at.0))).await?;
        }
        let last = async {
            single.step(attempt, Step::Freeze, 0).await?;
            // `unfinished` is complete, because nothing changes any more.
            self.send_changes(Vec::new(), &changes, None, single.unfinished()).await?;
            self.step_all(Step::Seal).await?;
            single.step(attempt, Step::Give, 0).await
        };
        let is_late = |_| Err(unavailable("the new ranges did not get the last changes in time"));
        timeout(FROZEN_MAX, last).await.unwrap_or_else(is_late)?;
        // The other replicas learn with the next log entry that this one is committed. If it fails, they learn it
        // later.
        let _ = single.settled().await;
        Ok(())
    }

    /// Takes a step in all new ranges that names the number of their copies.
    async fn step_all(&self, step: Step) -> Result<(), InboxError> {
        let ranges = self.ranges.all().iter().zip(&self.sent);
        try_join_all(ranges.map(|(range, sent)| range.step(self.attempt, step, *sent))).await.map(drop)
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
        Err(unavailable("the sessions change faster than they can be copied"))
    }

    /// Sends the keys of the single range, and changes of those that were sent before.
    async fn send_all(&mut self, pass: Pass, changes: &RecordedChanges<'_>) -> Result<(), InboxError> {
        let total = self.single.count_keys().max(1);
        let (sessions, to_load) = self.single.count_to_load();
        self.work.to_store = if pass == Pass::Store { total } else { self.work.stored };
        self.work.to_load = to_load;
        let (mut after, mut count, mut changed) = (Vec::new(), 0, 0);
        loop {
            let began = Instant::now();
            // With pages of a fixed size, the copy might never reach the end of a busy stream.
            let (page, last) = self.read(move |single| single.read_keys(pass, &after, 2 * changed)).await?;
            count += page.len() as u64;
            match pass {
                Pass::Store => self.work.stored = count,
                Pass::Load => self.work.loaded += count_sessions(&page) * to_load / sessions.max(1),
            }
            let reading = began.elapsed();
            let upto = last.as_deref().filter(|_| pass == Pass::Store);
            changed = self.send_changes(page, changes, upto, Vec::new()).await?;
            let Some(last) = last else { return Ok(()) };
            after = last;
            let percent = self.work.percent();
            self.tell(percent).await?;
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
    /// keys after `upto`, which are read later. Returns the size of all changes, including those.
    async fn send_changes(
        &mut self,
        mut copied: Vec<Copied>,
        changes: &RecordedChanges<'_>,
        upto: Option<&[u8]>,
        others: Vec<Copied>,
    ) -> Result<usize, InboxError> {
        let changed = changes.take()?;
        let deleted = changed.deleted.into_iter().map(|(start, end)| {
            let change = Change::DeleteRange { start: start.into(), end: end.into() };
            Copied { home: Home::All, change, body: None }
        });
        copied.extend(deleted);
        let all = changed.keys.len();
        let mut keys: VecDeque<_> =
            changed.keys.into_iter().filter(|key| upto.is_none_or(|upto| key[..] <= *upto)).collect();
        self.work.to_store += (all - keys.len()) as u64;
        while !keys.is_empty() {
            let (read, left) = self.read(move |single| single.read_changed(&mut keys).map(|read| (read, keys))).await?;
            keys = left;
            copied.extend(read);
            if !keys.is_empty() {
                self.send(std::mem::take(&mut copied)).await?;
            }
        }
        copied.extend(others);
        self.send(copied).await.map(|()| changed.bytes)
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
                if batches.last().is_none_or(|batch| batch.is_full(self.is_loaded)) {
                    batches.push(Batch::default());
                }
                if let Some(batch) = batches.last_mut() {
                    batch.add(&change, body.as_ref());
                }
            }
        }
        let (attempt, is_loaded) = (self.attempt, self.is_loaded);
        let of_ranges = self.ranges.all().iter().zip(&mut self.sent).zip(batches);
        let sending = of_ranges.map(|((range, sent), batches)| async move {
            for run in batches.split_inclusive(|batch| batch.reloads_many(is_loaded)) {
                for window in run.chunks(IN_FLIGHT) {
                    let copies: Vec<_> = window.iter().map(|batch| &batch.copies).collect();
                    range.copy(attempt, *sent, &copies).await?;
                    *sent += copies.len() as u64;
                }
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
    sessions: BTreeSet<u64>,
    bytes: usize,
}

impl Batch {
    fn is_full(&self, is_loaded: bool) -> bool {
        self.bytes >= BATCH_BYTES || self.reloads_many(is_loaded)
    }

    /// Returns whether the range's thread needs so long for this batch that no other one should wait behind it.
    fn reloads_many(&self, is_loaded: bool) -> bool {
        is_loaded && self.sessions.len() >= BATCH_SESSIONS
    }

    fn add(&mut self, change: &Change, body: Option<&(BodyId, Bytes)>) {
        if let Some((id, message)) = body
            && self.bodies.insert(*id)
        {
            self.bytes += message.len();
            self.copies.bodies.push((*id, message.clone()));
        }
        self.bytes += size_of_change(change);
        let (Change::Put { key, .. } | Change::Delete { key } | Change::DeleteRange { start: key, .. }) = change;
        self.sessions.extend(incarnation_of(key));
        self.copies.changes.push(change.clone());
    }
}

fn count_sessions(page: &[Copied]) -> u64 {
    let is_session =
        |it: &&Copied| matches!(&it.change, Change::Put { key, .. } if key.first() == Some(&(KeyKind::Inbox as u8)));
    page.iter().filter(is_session).count() as u64
}

fn size_of_change(change: &Change) -> usize {
    match change {
        Change::Put { key, value } => key.len() + value.len(),
        Change::Delete { key } => key.len(),
        Change::DeleteRange { start, end } => start.len() + end.len(),
    }
}
