//! Restores a backup through the commands of the stores, record by record. So the cluster may have any number of nodes.
//!
//! A restore has a random number, under which the stores remember what they have restored. If it is interrupted, the
//! next attempt with the same backup continues with the same number, and nothing is restored twice.

use super::sorted::Sorted;
use super::streams::StreamRestore;
use super::{Backups, commit_everywhere, random_number};
use crate::cluster::SharedSettings;
use crate::services::bridges::Bridges;
use crate::services::deletions::{Deletions, is_reused_since};
use crate::services::errors::{check_lease, not_agreed, not_retained};
use backup_file::{StoredWill, fits};
use base_kv_api::RangeId;
use base_types::{TenantId, WallMs};
use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use hermod_data_path::delivery::node::Node;
use hermod_data_path::delivery::{routes, tie_to_username};
use inbox_api::InboxError;
use inbox_store::{Added, DueWill, ImportedSession, Pause, WillHandling};
use management::AskError;
use management::Condition;
use management::model::{Restore, RestoreEnd, Restored, ToRestore};
use management::words::{count, list, shell};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::iter::successors;
use std::sync::Arc;
use std::time::Duration;
use stream_api::{Piece, Stage, StreamId, StreamView};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

/// Name of the shared setting with the full restore in progress. A partial one is named `restore/SLOT/TENANT`.
const RESTORE: &str = "restore";
/// Name of the shared setting with the number of the backup from which the whole cluster was restored.
pub(super) const RESTORED: &str = "restored";
/// Name of the shared setting with [`Progress::active_millis`] of the last abandoned restore whose sessions expire.
const ABANDONED: &str = "abandoned";
/// Maximum number of partial restores of one tenant at the same time.
const SLOTS: u8 = 4;
/// Number of records that are sent to a store at the same time.
const AT_ONCE: usize = 512;
/// Time after a restore within which clients can connect before their wills are published, in seconds. Many of them
/// return only when the whole cluster works again.
const RETURN_SECS: u32 = 600;
/// Time after which a request ends although routes are missing. The next request continues.
const ROUTES_WITHIN: Duration = Duration::from_secs(5);

/// Time after which the nodes accept clients again although a restore is not complete: nobody continues it.
const SILENCE_MAX: Duration = Duration::from_secs(120);
/// Time between two messages to the other nodes that the restore goes on.
const NOTED_EVERY: Duration = Duration::from_secs(30);
/// Time between two checks for an abandoned restore.
const CHECKED_EVERY: Duration = Duration::from_secs(1);

/// Restore in progress, as all nodes know it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Progress {
    run: String,
    wanted: ToRestore,
    /// Time at which the restore went on, in milliseconds since 1970. It is up to [`NOTED_EVERY`] too early.
    active_millis: u64,
    /// Whether the restore is noted under the name of its tenant, which releases before 0.4.0 never do.
    #[serde(default)]
    is_of_tenant: bool,
    /// Number that distinguishes the partial restores of a tenant, below [`SLOTS`].
    #[serde(default)]
    slot: u8,
    /// Whether the restore has counted as abandoned before it went on.
    #[serde(default)]
    was_abandoned: bool,
    /// Names of the bridges that this partial restore adds, see [`waiting_bridges`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    bridges: BTreeSet<String>,
    /// Deletions of tenants that preceded the restore. Releases before 0.4.0 don't note them.
    #[serde(default)]
    deletions: Option<Deletions>,
    /// Tenants whose names were reused when the restore began, so that it has warned of them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    reused: BTreeSet<String>,
    /// The epoch of each of the [`groups`] when the last attempt began. Releases before 0.4.0 don't note them.
    #[serde(default)]
    epochs: Option<BTreeMap<String, u64>>,
    /// Streams that the last attempt has begun to fill.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    streams: BTreeSet<StreamId>,
}

impl Progress {
    fn read(notes: &SharedSettings) -> Option<Self> {
        serde_json::from_value(notes.get(RESTORE).value).ok()
    }

    /// Returns the restores of the cluster and of all tenants.
    fn all(notes: &SharedSettings) -> Vec<Self> {
        let entries = Arc::clone(&notes.entries().borrow());
        let restores = entries.iter().filter(|(name, _)| name.split('/').next() == Some(RESTORE));
        restores.filter_map(|(_, entry)| serde_json::from_value(entry.value.clone()).ok()).collect()
    }

    /// Returns the restores that are not abandoned.
    fn running(notes: &SharedSettings, now: WallMs) -> Vec<Self> {
        Self::all(notes).into_iter().filter(|it| !it.is_abandoned(now)).collect()
    }

    /// Returns the tenant of a partial restore.
    fn tenant(&self) -> String {
        let named = self.wanted.only.iter().find_map(|part| part.strip_prefix("tenant:"));
        named.map_or_else(|| TenantId::default().as_str().to_owned(), str::to_owned)
    }

    /// Returns whether the restore includes the stream with this name in the backup.
    fn selects_stream(&self, tenant: &TenantId, name: &str) -> bool {
        let selects = |part: &str| part == "streams" || part.strip_prefix("streams:").is_some_and(|it| fits(it, name));
        self.is_whole() || self.tenant() == tenant.as_str() && self.selects(selects)
    }

    /// Returns whether the restore includes everything of its tenant, or a part that `fits`.
    fn selects(&self, fits: impl Fn(&str) -> bool) -> bool {
        let parts = || self.wanted.only.iter().filter(|part| !part.starts_with("tenant:"));
        parts().next().is_none() || parts().any(|part| fits(part))
    }

    /// Returns the name of the shared setting with this restore.
    fn name(&self) -> String {
        if self.is_of_tenant { format!("{RESTORE}/{}/{}", self.slot, self.tenant()) } else { RESTORE.to_owned() }
    }

    fn is_abandoned(&self, now: WallMs) -> bool {
        Duration::from_millis(now.since(WallMs(self.active_millis))) >= SILENCE_MAX
    }

    /// Lets the sessions that this partial restore has added expire.
    async fn resume_expiry(&self, node: &Node) -> Result<(), InboxError> {
        let Ok(tenant) = TenantId::new(self.tenant()) else { return Ok(()) };
        node.inbox.end_partial_restore(&tenant, self.slot).await
    }

    /// Returns whether the restore fills an empty cluster.
    fn is_whole(&self) -> bool {
        self.wanted.only.is_empty()
    }
}

/// Returns the names of the bridges that must not run yet, because their incoming messages would miss the sessions of a
/// partial restore. An abandoned restore holds none: its sessions have routes by then, and its streams refuse messages.
pub(crate) fn waiting_bridges(notes: &SharedSettings, now: WallMs) -> BTreeSet<String> {
    Progress::running(notes, now).into_iter().flat_map(|it| it.bridges).collect()
}

/// Makes the data path wait for a restore until [`report_restores`] knows better. Call it before its tasks start.
pub(crate) fn presume_restore(node: &Node) {
    node.tenants.restores.store(Arc::new([(None, WallMs(u64::MAX))].into()));
}

/// Tells the data path which tenants are being restored, until `stop`.
pub(crate) async fn report_restores(node: Arc<Node>, notes: Arc<SharedSettings>, stop: CancellationToken) {
    let restore = |it: Progress| {
        let tenant = if it.is_whole() { None } else { Some(TenantId::new(it.tenant()).ok()?) };
        Some((tenant, WallMs(it.active_millis).plus_secs(SILENCE_MAX.as_secs())))
    };
    let (restores, mut changes) = (&node.tenants.restores, notes.entries());
    let report = async {
        loop {
            changes.mark_unchanged();
            let mut running = Progress::running(&notes, node.clock.wall());
            running.sort_by_key(|it| it.active_millis);
            let current: HashMap<_, _> = running.into_iter().filter_map(restore).collect();
            let mut with_ended = HashMap::clone(&restores.load());
            with_ended.extend(current.clone());
            let has_ended = with_ended.len() > current.len();
            restores.store(Arc::new(with_ended));
            // For this node, a restore ends only when its routes have arrived.
            if has_ended && !node.dist.catch_up().await {
                tokio::time::sleep(CHECKED_EVERY).await;
                continue;
            }
            restores.store(Arc::new(current));
            if changes.changed().await.is_err() {
                return;
            }
        }
    };
    stop.run_until_cancelled(report).await;
}

/// Refuses clients on this node while a whole backup is restored, until `stop`. With `awaits`, also refuses them
/// before.
pub(crate) async fn keep_clients_away(
    node: Arc<Node>,
    notes: Arc<SharedSettings>,
    awaits: bool,
    stop: CancellationToken,
) {
    let mut changes = notes.entries();
    loop {
        changes.mark_unchanged();
        let progress = Progress::read(&notes).filter(Progress::is_whole);
        let since = progress.as_ref().map(|it| node.clock.wall().since(WallMs(it.active_millis)));
        let left = since.and_then(|since| SILENCE_MAX.checked_sub(Duration::from_millis(since)));
        let is_awaited = awaits && notes.get(RESTORED).value.is_null();
        node.conditions.set(Condition::Restoring, left.is_some() || is_awaited);
        match progress.filter(|_| left.is_none() && !is_awaited) {
            Some(Progress { run, wanted, .. }) => {
                let cause = format!(
                    "the restore of backup {} was interrupted, so the cluster serves clients with incomplete data \
                     (`POST /api/v1/restore/{run}/end?acceptLoss=true` accepts that for good)",
                    wanted.backup
                );
                node.conditions.set_because(Condition::RestoreAbandoned, cause);
            }
            None => _ = node.conditions.set(Condition::RestoreAbandoned, false),
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(left.unwrap_or(SILENCE_MAX)) => {}
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

/// Lets the sessions of an abandoned restore expire, because their clients can connect again, until `stop`. One node
/// does this once for each interruption, because it also defers all waiting wills.
pub(crate) async fn resume_abandoned(node: Arc<Node>, notes: Arc<SharedSettings>, stop: CancellationToken) {
    let resume = async {
        // Resuming a partial restore again changes nothing, so other nodes need not know.
        let mut resumed = Vec::new();
        loop {
            tokio::time::sleep(CHECKED_EVERY).await;
            let mut partial = Progress::all(&notes);
            partial.retain(|it| it.is_of_tenant && it.is_abandoned(node.clock.wall()) && node.dist.leads());
            resumed.retain(|it| partial.contains(it));
            for progress in partial {
                if !resumed.contains(&progress) && progress.resume_expiry(&node).await.is_ok() {
                    resumed.push(progress);
                }
            }
            if node.conditions.has(Condition::RestoreAbandoned)
                && node.dist.leads()
                && let Some(Progress { active_millis, .. }) = Progress::read(&notes)
                && notes.get(ABANDONED).value != active_millis
                && node.inbox.end_restore(RETURN_SECS).await.is_ok()
                && let Err(error) = notes.set(ABANDONED, json!(active_millis)).await
            {
                debug!(%error, "not all nodes know yet that the sessions of the abandoned restore expire");
            }
        }
    };
    stop.run_until_cancelled(resume).await;
}

/// Logs and returns the warning that a restore may give the data of a deleted tenant to a new one.
fn warn_of_reuse(tenant: &str, backup: &str) -> String {
    let warning = format!(
        "the tenant {tenant:?} was deleted after this backup was made, and its name was enabled again, so the restored \
         data belongs to the earlier tenant. If the name now belongs to someone else, remove the restored data, users \
         and tokens, or run `hermod tenant delete {}` and restore a backup of the new tenant from before this restore",
        shell(tenant)
    );
    warn!(tenant, backup, "{warning}");
    warning
}

/// Returns the Raft group of each range, with a name for the range.
fn groups(node: &Node) -> impl Iterator<Item = (String, RangeId)> {
    let single = [("dist", node.dist.lineage()), ("retain", node.retain.lineage())];
    let single = single.into_iter().filter_map(|(store, group)| Some((store.to_owned(), group?)));
    single.chain(node.inbox.lineages().into_iter().map(|group| (format!("inbox {}", group.id), group)))
}

/// Returns whether a range may have lost writes since it had the epoch `before`: its recovery was undone, or there was
/// a recovery or promotion with losses.
fn is_rolled_back(group: RangeId, before: u64) -> bool {
    group.epoch < before || group.epoch > before && group.rolled_back_at().is_some()
}

fn rolled_back() -> AskError {
    AskError::conflict(
        "a recovery or promotion may have lost what was restored so far; repeat the restore, or end it with \
         `acceptLoss=true`",
    )
}

fn run_number(run: &str) -> Option<u64> {
    u64::from_str_radix(run, 16).ok().filter(|_| run.len() == 16)
}

impl Backups {
    fn restoring(&self) -> Option<Progress> {
        Progress::read(&self.notes)
    }

    /// Lets all nodes know that a restore goes on.
    async fn note_restore(&self, progress: Progress) -> Result<(), AskError> {
        let now = self.node.clock.wall();
        let was_abandoned = progress.was_abandoned || progress.is_abandoned(now);
        let progress = Progress { active_millis: now.0, was_abandoned, ..progress };
        self.notes.set(&progress.name(), json!(progress)).await.map_err(not_agreed)
    }

    /// Returns the deletions of the tenants to which a restore writes.
    async fn deletions(&self, progress: &Progress) -> Result<Deletions, AskError> {
        let tenant = (!progress.is_whole()).then(|| progress.tenant());
        Deletions::learn(&self.store, tenant.as_deref()).await
    }

    /// Fails if a range may have lost what a restore has written since its last attempt began.
    fn check_epochs(&self, progress: &Progress) -> Result<(), AskError> {
        let Some(epochs) = &progress.epochs else { return Ok(()) };
        let has_lost =
            |(name, group): (String, RangeId)| is_rolled_back(group, epochs.get(&name).copied().unwrap_or(0));
        if groups(&self.node).any(has_lost) { Err(rolled_back()) } else { Ok(()) }
    }

    /// Fails if a tenant to which a restore writes was deleted since it began, or its name was reused.
    async fn check_deletions(&self, progress: &Progress) -> Result<(), AskError> {
        let Some(earlier) = &progress.deletions else { return Ok(()) };
        let deletions = self.deletions(progress).await?;
        deletions.refuse_new(earlier, "restore")?;
        match self.reused(progress, &deletions).difference(&progress.reused).next() {
            Some(tenant) => Err(AskError::conflict(format!(
                "the deleted tenant {tenant:?} was enabled during the restore; if its name now belongs to someone \
                 else, remove the restored data, users and tokens, and otherwise repeat the restore"
            ))),
            None => Ok(()),
        }
    }

    /// Returns the tenants of a restore that were deleted after its backup, and whose names were enabled again.
    fn reused(&self, progress: &Progress, deletions: &Deletions) -> BTreeSet<String> {
        // A backup has the time of the cluster's clock, and a deletion that of the calendar.
        let made = WallMs(progress.wanted.at_millis.min(self.node.date_of(progress.wanted.at_millis)));
        let mut tenants = if progress.is_whole() { deletions.tenants() } else { [progress.tenant()].into() };
        tenants.retain(|tenant| is_reused_since(self.store.view(), tenant, made));
        tenants
    }

    /// Begins a restore, or continues the same one after an interruption.
    pub(crate) async fn begin_restore(&self, wanted: ToRestore) -> Result<Restore, AskError> {
        check_lease(&self.node)?;
        let fresh = random_number().map_err(|error| AskError::Failed(error.to_string()))?;
        let begun = Progress::all(&self.notes).into_iter().find(|progress| progress.wanted == wanted);
        let progress = if let Some(begun) = begun {
            begun
        } else {
            if wanted.only.is_empty() {
                self.refuse_data(WallMs(wanted.at_millis)).await?;
            }
            // A later request of this restore may reach an older node.
            let is_of_tenant = !wanted.only.is_empty() && self.host.log_format().writes() >= metadata_store::LOG_FORMAT;
            let (run, bridges) = (fresh.clone(), BTreeSet::new());
            self.in_free_slot(Progress {
                run,
                wanted,
                active_millis: self.node.clock.wall().0,
                is_of_tenant,
                slot: 0,
                was_abandoned: false,
                bridges,
                deletions: None,
                reused: BTreeSet::new(),
                epochs: None,
                streams: BTreeSet::new(),
            })?
        };
        // This restore takes the place of an abandoned one of its tenant, whose sessions may not expire yet.
        let is_replaced =
            |it: &Progress| it.is_of_tenant && it.name() == progress.name() && it.wanted != progress.wanted;
        if let Some(replaced) = Progress::all(&self.notes).into_iter().find(is_replaced) {
            replaced.resume_expiry(&self.node).await.map_err(|error| AskError::Failed(error.to_string()))?;
        }
        let deletions = self.deletions(&progress).await?;
        // Under the old number, the stores would skip the sessions that a deletion of the tenant has removed since. A
        // full restore keeps its number for the other tenants, whose wills it would otherwise repeat.
        let is_undone = !progress.is_whole()
            && progress.deletions.as_ref().is_some_and(|earlier| deletions.refuse_new(earlier, "restore").is_err());
        let goes_on = progress.run != fresh && !is_undone;
        let run = if goes_on { progress.run.clone() } else { fresh };
        let reused = self.reused(&progress, &deletions);
        let warnings = reused.iter().map(|tenant| warn_of_reuse(tenant, &progress.wanted.backup));
        let warning = warnings.chain(self.warn_of_rollback(&progress)).reduce(|all, next| format!("{all}; {next}"));
        let epochs = Some(groups(&self.node).map(|(name, group)| (name, group.epoch)).collect());
        let (deletions, streams) = (Some(deletions), BTreeSet::new());
        self.note_restore(Progress { run: run.clone(), deletions, reused, epochs, streams, ..progress }).await?;
        Ok(Restore { run, goes_on, warning })
    }

    /// Returns whether a partial restore meets a cluster in which a recovery or promotion after the backup may have
    /// lost messages.
    fn follows_rollback(&self, progress: &Progress) -> bool {
        let mut rollbacks = self.node.inbox.lineages().into_iter().filter_map(|range| range.rolled_back_at());
        !progress.is_whole() && rollbacks.any(|at| at.0 >= progress.wanted.at_millis)
    }

    /// Returns a warning if a partial restore skips messages that a later recovery or promotion may have lost.
    fn warn_of_rollback(&self, progress: &Progress) -> Option<String> {
        (self.follows_rollback(progress) && progress.selects(|part| part.split(':').next() == Some("sessions"))).then(|| {
            "a recovery or promotion after this backup may have lost queued messages, and sessions that have survived \
             it get none from the backup. To restore the queue of such a session, let its client receive its waiting \
             messages, run `hermod client ID --end-session`, and repeat the restore"
                .to_owned()
        })
    }

    /// Gives a new partial restore a slot that no running restore of its tenant has.
    fn in_free_slot(&self, new: Progress) -> Result<Progress, AskError> {
        let running = Progress::running(&self.notes, self.node.clock.wall());
        let is_free = |new: &Progress| !new.is_of_tenant || running.iter().all(|it| it.name() != new.name());
        (0..SLOTS).map(|slot| Progress { slot, ..new.clone() }).find(is_free).ok_or_else(|| {
            AskError::conflict(format!(
                "the tenant {:?} has {SLOTS} unfinished restores; complete one, or wait until one has been interrupted \
                 for two minutes",
                new.tenant()
            ))
        })
    }

    /// Returns whether the cluster has only what clients have stored after the moment `backup`, because they were back
    /// before the operator.
    fn has_only_newer_data(&self, backup: WallMs) -> bool {
        let is_untouched = Progress::all(&self.notes).is_empty();
        let mut has_older = self.oldest_session().is_some_and(|oldest| oldest <= backup);
        let read = self.node.retain.snapshot(&mut |retained| retained.has_older(backup).map(|it| has_older |= it));
        is_untouched && self.notes.get(RESTORED).value.is_null() && read.is_ok() && !has_older
    }

    /// Returns the time at which the oldest persistent session began.
    fn oldest_session(&self) -> Option<WallMs> {
        let inbox = &self.node.inbox;
        let of_tenant = |tenant: TenantId| {
            let first = inbox.list(&tenant, None, AT_ONCE);
            let pages =
                successors(Some(first), |page| Some(inbox.list(&tenant, Some(&page.last()?.inbox.client), AT_ONCE)));
            pages.flatten().map(|session| session.version.began()).min()
        };
        inbox.tenants().into_iter().filter_map(of_tenant).min()
    }

    /// Refuses to restore a whole backup into a cluster with data of its own. `backup` is the moment of the backup.
    async fn refuse_data(&self, backup: WallMs) -> Result<(), AskError> {
        let node = &self.node;
        node.inbox.linearize().await.map_err(|error| AskError::Failed(error.to_string()))?;
        node.retain.fresh().await.map_err(not_retained)?;
        let (sessions, silent) = commit_everywhere(node, self.membership.as_ref()).await?;
        if !silent.is_empty() {
            let why = format!("{} did not answer, so it is not known whether the cluster is empty", list(&silent));
            return Err(AskError::Failed(why));
        }
        let users = self.count_users().await?;
        let has_streams = node.inbox.streams().are_known();
        let streams = if has_streams { self.streams.catalog().await?.streams } else { BTreeMap::new() };
        let open = || streams.values().filter(|view| view.stream.stage == Stage::Open);
        let is_older = |view: &StreamView| view.oldest.is_some_and(|oldest| oldest <= backup);
        let found = [
            count(sessions, "session"),
            count(node.retain.topic_count() as u64, "retained message"),
            count(open().map(|view| view.messages).sum(), "stream message"),
            count(users, "user"),
        ];
        let mut found: Vec<String> = found.into_iter().filter(|found| !found.starts_with("0 ")).collect();
        found.extend(self.notes.get(RESTORED).value.as_str().map(|backup| format!("the data of backup {backup}")));
        if found.is_empty() || users == 0 && !open().any(is_older) && self.has_only_newer_data(backup) {
            return Ok(());
        }
        let begun = self.restoring().filter(Progress::is_whole);
        let begun = begun.map_or_else(String::new, |progress| {
            format!(". The restore of backup {} was interrupted: repeat it with the same file", progress.wanted.backup)
        });
        Err(AskError::conflict(format!(
            "the cluster is not empty: it has {}. A whole backup can only fill a new cluster; `--only` or `--tenant` \
             adds a part of it to this one{begun}",
            list(&found)
        )))
    }

    /// Returns the restore `run` and its number. From time to time, lets all nodes know that it goes on.
    async fn restore_goes_on(&self, run: &str) -> Result<(Progress, u64), AskError> {
        check_lease(&self.node)?;
        let progress = Progress::all(&self.notes).into_iter().find(|progress| progress.run == run);
        let Some((progress, source)) = progress.zip(run_number(run)) else {
            return Err(AskError::absent(format!("there is no restore with the number {run:?}")));
        };
        if u128::from(self.node.clock.wall().since(WallMs(progress.active_millis))) >= NOTED_EVERY.as_millis() {
            self.note_restore(progress.clone()).await?;
        }
        Ok((progress, source))
    }

    /// Adds records of a backup to the stores. Returns what they did not have before, if that is known.
    pub(crate) async fn restore_records(&self, run: &str, block: Bytes) -> Result<Option<Restored>, AskError> {
        let (progress, source) = self.restore_goes_on(run).await?;
        self.check_epochs(&progress)?;
        self.check_deletions(&progress).await?;
        self.route_search.forget(run);
        let added = Box::pin(self.add_records(progress.clone(), source, block)).await;
        // A request that has failed may have added data too.
        self.check_deletions(&progress).await?;
        added
    }

    /// Adds pieces to their streams, and notes the streams that this attempt fills.
    async fn add_pieces(&self, progress: &mut Progress, pieces: Vec<Piece>) -> Result<Restored, AskError> {
        let restore = StreamRestore {
            backup: &progress.wanted.backup,
            is_whole: progress.is_whole(),
            // A restore of a whole tenant stays safe to repeat.
            repairs: self.follows_rollback(progress) && progress.wanted.only.iter().any(|it| it.starts_with("streams")),
            begun: &progress.streams,
        };
        let partitions = self.assign_pieces(&pieces, &restore).await?;
        let known = progress.streams.len();
        progress.streams.extend(partitions.iter().flatten().map(|piece| piece.stream.id));
        if progress.streams.len() > known {
            self.note_restore(progress.clone()).await?;
        }
        self.restore_partitions(partitions).await
    }

    async fn add_records(
        &self,
        mut progress: Progress,
        source: u64,
        block: Bytes,
    ) -> Result<Option<Restored>, AskError> {
        let (is_whole, now) = (progress.is_whole(), self.node.clock.wall());
        let mut sorted = Sorted::read(block, source)?;
        let too_large = if self.membership.is_some() { sorted.fit_for_cluster()? } else { Vec::new() };
        let Sorted { mut sessions, mut wills, retained, settings, bridges, streams } = sorted;
        let mut added = self.restore_settings(settings).await? + self.add_pieces(&mut progress, streams).await?;
        added.skipped_messages += too_large.len() as u64;
        added.warnings.extend(too_large);
        for some in retained.chunks(AT_ONCE) {
            let adding = some.iter().map(|(tenant, message)| self.node.retain.import(tenant, message));
            added.retained += try_join_all(adding).await.map_err(not_retained)?.into_iter().map(u64::from).sum::<u64>();
        }
        let with_wills = sessions.iter().filter(|it| it.state.as_ref().is_some_and(|state| state.will.is_some()));
        let with_wills = with_wills.map(|it| &it.inbox).chain(wills.iter().map(|(client, ..)| client));
        let connected = self.connected(with_wills.filter(|_| is_whole).cloned().collect()).await;
        let deletions = progress.deletions.as_ref().filter(|_| is_whole);
        for session in &mut sessions {
            session.source = deletions.map_or(source, |it| it.number_for(&session.inbox.tenant, source));
            let is_known = self.node.inbox.incarnation(&session.inbox).is_some();
            let Some(state) = &mut session.state else { continue };
            state.owner = self.node.owner_for_import(&session.inbox, &state.owner);
            if self.node.inbox.owner(&session.inbox).is_some_and(|owner| owner != state.owner) {
                added.skipped_sessions += 1;
                added.warnings.push(format!(
                    "skipped the session {:?} of tenant {:?}: its client id belongs to another user",
                    session.inbox.client.as_str(),
                    session.inbox.tenant.as_str()
                ));
            }
            // The time between backup and restore does not count for the expiry of a session: its client could not
            // connect. Neither does the restore itself, or the other members of its groups would still be missing.
            let backup = WallMs(progress.wanted.at_millis);
            let asleep_for = state.detached_at.map_or(0, |at| backup.since(at));
            let may_pause =
                (is_whole || progress.is_of_tenant) && self.host.log_format().writes() >= metadata_store::LOG_FORMAT;
            state.pause = may_pause.then_some(Pause {
                since: now,
                slot: (!is_whole).then_some(progress.slot),
                has_lapsed: progress.was_abandoned,
            });
            state.detached_at = Some(WallMs(now.0.saturating_sub(asleep_for)));
            // The will of a connection is outdated if its client has a newer one.
            let will = state.will.take().filter(|_| is_whole);
            if will.as_ref().is_some_and(|it| is_known || connected.has(&session.inbox, &it.will.owner)) {
                state.will_handling = WillHandling::Discard;
            }
            let session_secs = u64::from(state.expiry_secs).saturating_sub(asleep_for.div_ceil(1000));
            state.will = will.map(|will| later(will, session_secs, backup, now));
        }
        let import = |session: ImportedSession| async move {
            // A session can span several requests, and counts in the first one.
            let is_first = session.state.is_some();
            let restored = |it: Added| Restored {
                sessions: (is_first && it.is_changed).into(),
                messages: it.messages,
                ..Restored::default()
            };
            Ok(self.node.inbox.import(session).await?.map(restored))
        };
        let added = in_turns(sessions, import).await?.into_iter().try_fold(added, |sum, more| Some(sum + more?));
        wills.retain(|_| is_whole);
        in_turns(wills, |(client, number, connection, StoredWill { will, due })| {
            let handling =
                if connected.has(&client, &will.owner) { WillHandling::Discard } else { WillHandling::Schedule };
            let will = later(DueWill { will, due }, 0, WallMs(progress.wanted.at_millis), now);
            self.node.inbox.import_will(client, (source, number, connection), will, handling)
        })
        .await?;
        if !is_whole && !bridges.is_empty() {
            Box::pin(self.hold_bridges(progress, self.new_bridges(&bridges)?)).await?;
        }
        // A bridge must find its session.
        let bridges = Box::pin(self.restore_settings(bridges)).await?;
        Ok(added.map(|added| added + bridges))
    }

    /// Keeps the bridges with these names from running until a partial restore ends.
    async fn hold_bridges(&self, mut progress: Progress, names: Vec<String>) -> Result<(), AskError> {
        // An older node would start them at once. They end the backup, so all sessions can get their routes now.
        if !progress.is_of_tenant {
            routes::ensure_routes(&self.node).await.map_err(AskError::Failed)?;
        }
        progress.bridges.extend(names);
        self.note_restore(progress).await
    }

    /// Ends a restore: connects the restored sessions with their topics. Unless the caller `accepts_loss`, fails if a
    /// part of it may be lost.
    pub(crate) async fn end_restore(
        &self,
        run: &str,
        accepts_loss: bool,
        bridges: &Bridges,
    ) -> Result<RestoreEnd, AskError> {
        let (progress, _) = self.restore_goes_on(run).await?;
        let Some(added) = self.route_search.go_on(&self.node, run, ROUTES_WITHIN).await else {
            return Ok(RestoreEnd { is_unfinished: true, ..RestoreEnd::default() });
        };
        added.map_err(|error| AskError::Failed(format!("the restored sessions get no new messages yet: {error}")))?;
        if !accepts_loss {
            if !self.node.recoveries_stand(&self.node.recovered_groups()).await {
                return Err(rolled_back());
            }
            self.check_epochs(&progress)?;
            self.check_begun(&progress.streams).await?;
        }
        // Another restore of this backup may have filled other streams only in part.
        let selects = |tenant: &TenantId, name: &str| progress.selects_stream(tenant, name);
        let end = self.open_streams(&progress.wanted.backup, &selects).await?;
        if progress.is_whole() {
            Box::pin(bridges.subscribe_unattended()).await;
            // Clients can return only from now on, however long the restore has taken.
            let ended = self.node.inbox.end_restore(RETURN_SECS).await;
            ended.map_err(|error| AskError::Failed(error.to_string()))?;
            self.notes.set(RESTORED, json!(progress.wanted.backup)).await.map_err(not_agreed)?;
        } else if progress.is_of_tenant {
            progress.resume_expiry(&self.node).await.map_err(|error| AskError::Failed(error.to_string()))?;
        }
        self.notes.set(&progress.name(), Value::Null).await.map_err(not_agreed)?;
        // The caller may connect clients at once, before `keep_clients_away` sees the change.
        if progress.is_whole() {
            self.node.conditions.set(Condition::Restoring, false);
            self.node.conditions.set(Condition::AwaitingImport, false);
        }
        Ok(end)
    }
}

/// Imports `items`, a limited number at a time.
async fn in_turns<T, R, F: Future<Output = Result<R, InboxError>>>(
    mut items: Vec<T>,
    import: impl Fn(T) -> F,
) -> Result<Vec<R>, AskError> {
    let mut results = Vec::with_capacity(items.len());
    while !items.is_empty() {
        let some = items.split_off(items.len().saturating_sub(AT_ONCE));
        for imported in join_all(some.into_iter().map(&import)).await {
            results.push(imported.map_err(|error| AskError::Failed(error.to_string()))?);
        }
    }
    Ok(results)
}

/// Gives a client time to connect before its will is published: the time that it had left at the moment of the
/// `backup`, and at least [`RETURN_SECS`]. That time ends with the `session_secs` that its session had left. So if the
/// session expires within [`RETURN_SECS`], the end of the restore defers the will, and the expiry does not publish it.
fn later(DueWill { mut will, due }: DueWill, session_secs: u64, backup: WallMs, now: WallMs) -> DueWill {
    tie_to_username(&mut will.message);
    let left = due.map_or(u64::from(will.delay_secs), |due| due.since(backup).div_ceil(1000));
    DueWill { will, due: Some(now.plus_secs(left.min(session_secs).max(u64::from(RETURN_SECS)))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovery_and_its_undoing_both_roll_a_range_back() {
        let first = RangeId { id: 0, lineage: 1, epoch: 0 };
        let recovered = first.recovered(WallMs(1_800_000_000_000), 0, 1);
        assert!(is_rolled_back(recovered, first.epoch) && is_rolled_back(first, recovered.epoch));
        assert!(!is_rolled_back(recovered, recovered.epoch) && !is_rolled_back(first, first.epoch));
    }

    #[test]
    fn the_number_of_a_restore_has_sixteen_digits() {
        assert_eq!(run_number("00000000000000ff"), Some(255));
        assert_eq!([run_number("ff"), run_number("00000000000000fg"), run_number("")], [None; 3]);
    }
}
