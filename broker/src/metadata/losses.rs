//! Raises an alarm after a recovery or promotion that may have undone changes, until an operator acknowledges it.
//!
//! The epoch of the range proves that it was recovered, and the [`Assessment`] names the last epoch that a node has
//! examined. So if a node is interrupted before it has committed its assessment, that work is still visibly due.

use super::{CHECK_INTERVAL, Metadata, RETRY_DELAY, STORE};
use base_kv_api::RangeId;
use base_kv_api::balance::Role;
use base_kv_api::recovery::RecoveryReport;
use base_types::{TenantId, WallMs};
use management::model::{AcknowledgedLoss, Alarm, later_changes_lost};
use management::words::instant;
use management::{AskError, Condition};
use metadata_store::{Author, ChangeError, Draft, Key, LOG_FORMAT, Row, Table, Tables};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

/// Time for which the leader leaves the assessment to the node that has the report of the recovery.
const REPORTER_WAIT: Duration = Duration::from_secs(30);
/// Maximum time for which an acknowledgement waits for the assessment of the last recovery.
const ASSESSMENT_WAIT: Duration = Duration::from_secs(10);

/// Value of the only row in [`Table::Losses`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Assessment {
    /// Last epoch of the range whose recovery was examined.
    epoch: u64,
    /// Earliest possible loss that no operator has acknowledged.
    loss: Option<Loss>,
    /// Last epoch that was undone, and whose lost changes have raised the alarm.
    #[serde(default)]
    undone: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Loss {
    recovered_millis: u64,
    /// Time of the last surviving change, if it is known.
    last_change_millis: Option<u64>,
    /// Whether the recovery was undone, so that the changes on its nodes are lost.
    #[serde(default)]
    is_undone: bool,
}

/// State of the tables in the surviving replica at a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Surviving {
    /// Operators had never set a row.
    Unused,
    /// The rows were still gossiped ones, but other nodes may have imported and then changed them.
    Unimported,
    ChangedAt(WallMs),
    /// No replica survived, or its archive can't be read.
    Unknown,
}

impl Surviving {
    pub(crate) fn last_change(self) -> Option<u64> {
        if let Self::ChangedAt(at) = self { Some(at.0) } else { None }
    }
}

/// Facts about a recovery that only the node that carried it out has.
#[derive(Clone, Copy)]
struct Evidence {
    before: RangeId,
    is_lossless: bool,
    began_empty: bool,
    surviving: Surviving,
}

/// State of the assessment in this node's replica.
#[derive(Clone, Copy)]
struct Progress {
    assessment: Assessment,
    /// The range, unless its tables are not imported yet. Nothing is assessed before the import.
    range: Option<RangeId>,
}

impl Progress {
    /// Returns the range if its recovery has yet to be assessed.
    fn due(self) -> Option<RangeId> {
        self.range.filter(|range| range.recovered_at().is_some() && range.epoch > self.assessment.epoch)
    }
}

/// Waits until no assessment is due. `look` also returns whether the replica has caught up, because one that has not
/// may know nothing of a recovery. An alarm that it does know can be acknowledged without quorum.
async fn wait_until_assessed<F: Future<Output = (bool, Progress)>>(look: impl Fn() -> F) -> Result<(), AskError> {
    let assessed = async move {
        loop {
            let (is_current, progress) = look().await;
            if progress.due().is_none() && (is_current || progress.assessment.loss.is_some()) {
                return;
            }
            sleep(RETRY_DELAY).await;
        }
    };
    let why = "this node can't tell yet whether a recovery has lost changes, because it has no quorum or the cluster \
               is still examining the recovery; try again";
    timeout(ASSESSMENT_WAIT, assessed).await.map_err(|_| AskError::Failed(why.to_owned()))
}

fn key() -> Key {
    Key::new(Table::Losses, &TenantId::default(), "")
}

impl Assessment {
    fn of(row: Option<Row>) -> Self {
        row.and_then(|row| serde_json::from_str(&row.value).ok()).unwrap_or_default()
    }

    fn put(self, draft: &mut Draft<'_>) {
        draft.put(key(), serde_json::to_string(&self).unwrap_or_default(), None);
    }

    /// Adds the recovery that created `range`. Without evidence, it counts as lossy.
    fn including(self, range: RangeId, imported: WallMs, evidence: Option<Evidence>) -> Self {
        // Before the import, gossip replicated the rows.
        let is_open =
            |range: RangeId| range.epoch > self.epoch && range.recovered_at().is_some_and(|at| at >= imported);
        let (is_lossy, last_change_millis) = match evidence {
            Some(Evidence { began_empty: true, .. }) => (range.epoch > self.epoch, None),
            Some(Evidence { surviving: Surviving::Unused, .. }) => (false, None),
            Some(Evidence { surviving: Surviving::Unimported, is_lossless, before, .. }) => {
                let follows_another = before.epoch > self.epoch && before.recovered_at().is_some();
                (range.epoch > self.epoch && (!is_lossless || follows_another), None)
            }
            Some(Evidence { before, .. }) if is_open(before) => (true, None),
            Some(Evidence { is_lossless, surviving, .. }) => (!is_lossless && is_open(range), surviving.last_change()),
            None => (is_open(range), None),
        };
        let loss = |at: WallMs| Loss { recovered_millis: at.0, last_change_millis, is_undone: false };
        let loss = self.loss.or(range.recovered_at().filter(|_| is_lossy).map(loss));
        Self { epoch: self.epoch.max(range.epoch), loss, ..self }
    }

    /// Adds the loss of the changes in `range`, whose recovery was undone. Returns `None` if it was added before.
    fn including_undone(self, range: RangeId) -> Option<Self> {
        let at = range.recovered_at().filter(|_| range.epoch > self.undone)?;
        let loss = Loss { recovered_millis: at.0, last_change_millis: None, is_undone: true };
        Some(Self { loss: self.loss.or(Some(loss)), undone: range.epoch, ..self })
    }
}

impl Metadata {
    /// Returns the time of the last change in this node's replica, unless operators have never set a row.
    pub(crate) fn last_change(&self) -> Option<u64> {
        self.view().read_committed(|tables| tables.last_change()).ok().flatten().map(|at| at.0)
    }

    /// Reads the archive that a recovery on this node has made of the surviving replica.
    pub(crate) async fn surviving(&self, report: &RecoveryReport) -> Surviving {
        let found = Arc::new(Mutex::new(Surviving::Unknown));
        let filled = Arc::clone(&found);
        let read = self.host.read_archive(report.survivor, move |keys| {
            *filled.lock() = Tables(keys).last_change()?.map_or(Surviving::Unused, Surviving::ChangedAt);
            Ok(())
        });
        let found = if read.await.is_ok() { *found.lock() } else { Surviving::Unknown };
        if found == Surviving::Unused && self.may_have_lost_import(report) {
            return Surviving::Unimported;
        }
        // The archive lacks the log entries that the survivor had not applied yet.
        let unapplied = self.last_change().map(WallMs).filter(|at| found == Surviving::Unused && *at <= report.at);
        unapplied.map_or(found, Surviving::ChangedAt)
    }

    /// Returns whether rows were imported after a recovery, although the lost nodes could have imported them before.
    /// No node imports until all have sealed the log format.
    fn may_have_lost_import(&self, report: &RecoveryReport) -> bool {
        let is_imported_later = self.view().head().is_some_and(|head| head.imported > report.at);
        let was_impossible = |sealed: Option<u64>| sealed.is_none_or(|format| format < u64::from(LOG_FORMAT));
        is_imported_later && self.last_change().is_some() && !self.host.sealed_at(report).is_ok_and(was_impossible)
    }

    fn progress(&self) -> Progress {
        let assessment = Assessment::of(self.view().cached_row(&key()));
        Progress { assessment, range: self.range.id().filter(|_| self.view().head().is_some()) }
    }

    /// Waits until the last recovery has raised its alarm, or is known to need none. Call it before [`acknowledge`].
    pub(crate) async fn wait_for_assessment(&self) -> Result<(), AskError> {
        wait_until_assessed(|| self.current_progress()).await
    }

    /// Returns whether this node could catch up, and the progress after that attempt.
    async fn current_progress(&self) -> (bool, Progress) {
        (self.store.catch_up().await, self.progress())
    }

    /// Commits an assessment of each recovery. Never returns.
    pub(super) async fn assess_recoveries(&self) {
        let mut due_since = None;
        loop {
            if let Some((range, head)) = self.progress().due().zip(self.view().head()) {
                let waited = due_since.get_or_insert_with(Instant::now).elapsed();
                // The epoch has the time of the cluster's clock. The date may have been corrected before or after the
                // import, so the earlier of both readings counts.
                let lag = self.node.calendar.wall().0.saturating_sub(self.node.clock.wall().0);
                if let Err(error) = self.assess(range, WallMs(head.imported.0.saturating_sub(lag)), waited).await {
                    debug!(%error, "can't record yet what the recovery of the route store may have lost");
                }
            } else {
                due_since = None;
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn assess(&self, range: RangeId, imported: WallMs, waited: Duration) -> Result<(), ChangeError> {
        let reports = self.host.recoveries().unwrap_or_default();
        let evidence = match reports.iter().find(|report| report.store == STORE && report.after == range) {
            Some(_) if !self.store.catch_up().await => return Ok(()),
            Some(report) => Some(Evidence {
                before: report.before,
                is_lossless: report.lost_at_most == Some(0),
                began_empty: report.last.1 == 0,
                surviving: self.surviving(report).await,
            }),
            None if waited >= REPORTER_WAIT && self.range.stats().is_some_and(|it| it.role == Role::Leader) => None,
            None => return Ok(()),
        };
        let author = Author { requires_commit: true, ..Author::default() };
        let recorded = self.store.change(&author, "record a recovery", |draft| {
            Assessment::of(draft.get(&key())).including(range, imported, evidence).put(draft);
            Ok::<(), Infallible>(())
        });
        recorded.await.map(drop)
    }

    /// Raises the alarm, once, for changes that were lost when the recovery that created `range` was undone.
    pub(super) async fn assess_undone(&self, range: RangeId) -> Result<(), ChangeError> {
        let author = Author { requires_commit: true, ..Author::default() };
        let recorded = self.store.change(&author, "record an undone recovery", |draft| {
            if let Some(assessment) = Assessment::of(draft.get(&key())).including_undone(range) {
                assessment.put(draft);
            }
            Ok::<(), Infallible>(())
        });
        recorded.await.map(drop)
    }

    pub(crate) fn loss_alarm(&self) -> Option<Alarm> {
        let loss = Assessment::of(self.view().cached_row(&key())).loss?;
        let unknown = || "any earlier change to users, tokens, bans and settings may be undone".to_owned();
        let at = instant(loss.recovered_millis);
        Some(Condition::ChangesLost.because(if loss.is_undone {
            format!("the recovery of the route store at {at} was undone, so the later changes on its nodes are lost")
        } else {
            let lost = loss.last_change_millis.map_or_else(unknown, later_changes_lost);
            format!("the route store lost its quorum and was recovered at {at}: {lost}")
        }))
    }
}

/// Ends the alarm on all nodes.
pub(crate) fn acknowledge(draft: &mut Draft<'_>) -> AcknowledgedLoss {
    let assessment = Assessment::of(draft.get(&key()));
    if assessment.loss.is_some() {
        Assessment { loss: None, ..assessment }.put(draft);
    }
    AcknowledgedLoss { acknowledged: assessment.loss.is_some() }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: RangeId = RangeId { id: 0, lineage: 1, epoch: 1 };
    const IMPORTED: WallMs = WallMs(1_000);
    const LOSSY: Evidence = Evidence {
        before: FIRST,
        is_lossless: false,
        began_empty: false,
        surviving: Surviving::ChangedAt(WallMs(1_500)),
    };

    fn recovered(at: u64) -> RangeId {
        FIRST.recovered(WallMs(at), 0, 0)
    }

    #[test]
    fn a_recovery_raises_the_alarm_unless_it_is_known_to_be_harmless() {
        let loss = |at, evidence| {
            let assessed = Assessment::default().including(recovered(at), IMPORTED, evidence);
            assessed.loss.map(|loss| loss.last_change_millis)
        };
        assert_eq!(loss(2_000, Some(LOSSY)), Some(Some(1_500)));
        assert_eq!(loss(2_000, None), Some(None), "the node with the report is gone");
        assert_eq!(loss(500, Some(Evidence { began_empty: true, ..LOSSY })), Some(None));
        assert_eq!(loss(2_000, Some(Evidence { is_lossless: true, ..LOSSY })), None);
        assert_eq!(loss(2_000, Some(Evidence { surviving: Surviving::Unused, ..LOSSY })), None);
        assert_eq!(loss(500, None), None, "an earlier release was recovered");
        let second = Evidence { before: recovered(2_000), is_lossless: true, ..LOSSY };
        assert_eq!(loss(3_000, Some(second)), Some(None), "nobody has examined the first recovery");
    }

    #[test]
    fn a_survivor_that_missed_the_import_raises_the_alarm_once() {
        let unimported = Evidence { surviving: Surviving::Unimported, ..LOSSY };
        let assess = |before: Assessment, evidence| before.including(recovered(500), IMPORTED, Some(evidence));
        let raised = assess(Assessment::default(), unimported);
        assert_eq!(raised.loss.map(|loss| loss.last_change_millis), Some(None));
        assert_eq!(assess(Assessment { loss: None, ..raised }, unimported).loss, None);
        let lossless = Evidence { is_lossless: true, ..unimported };
        assert_eq!(assess(Assessment::default(), lossless).loss, None);
        assert!(assess(Assessment::default(), Evidence { before: recovered(400), ..lossless }).loss.is_some());
    }

    #[test]
    fn an_undone_recovery_raises_the_alarm_once() {
        let raised = Assessment::default().including_undone(recovered(2_000)).unwrap();
        assert!(raised.loss.is_some_and(|loss| loss.is_undone));
        let acknowledged = Assessment { loss: None, ..raised };
        assert_eq!(acknowledged.including_undone(recovered(2_000)), None);
        assert!(acknowledged.including_undone(recovered(3_000)).is_some_and(|again| again.loss.is_some()));
    }

    #[tokio::test(start_paused = true)]
    async fn an_acknowledgement_waits_for_the_assessment_of_the_last_recovery() {
        let unrecovered = Progress { assessment: Assessment::default(), range: Some(FIRST) };
        let due = Progress { range: Some(recovered(2_000)), ..unrecovered };
        let raised = Progress { assessment: due.assessment.including(recovered(2_000), IMPORTED, Some(LOSSY)), ..due };
        let states = Mutex::new(vec![(true, raised), (true, due), (false, unrecovered)]);
        assert_eq!(wait_until_assessed(|| std::future::ready(states.lock().pop().unwrap())).await, Ok(()));
        assert!(states.lock().is_empty(), "the wait has ended before the alarm");

        for (state, ends) in [
            ((true, unrecovered), true),
            ((false, raised), true),
            ((false, unrecovered), false),
            ((true, due), false),
            ((true, Progress { range: Some(recovered(3_000)), ..raised }), false),
        ] {
            assert_eq!(wait_until_assessed(|| std::future::ready(state)).await.is_ok(), ends);
        }
    }

    #[test]
    fn only_an_acknowledgement_ends_the_alarm_and_only_another_recovery_raises_it_again() {
        let raised = Assessment::default().including(recovered(2_000), IMPORTED, Some(LOSSY));
        let second = Some(Evidence { before: recovered(2_000), ..LOSSY });
        assert_eq!(raised.including(recovered(3_000), IMPORTED, second).loss, raised.loss);
        let acknowledged = Assessment { loss: None, ..raised };
        assert_eq!(acknowledged.including(recovered(2_000), IMPORTED, Some(LOSSY)), acknowledged);
        assert!(acknowledged.including(recovered(3_000), IMPORTED, second).loss.is_some());
    }
}
