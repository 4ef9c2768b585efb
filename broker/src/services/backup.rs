//! Makes a backup of the cluster while it runs, and restores one.
//!
//! A backup has the sessions, the streams and the retained messages of one moment, and the shared settings. The
//! subscription routes are not in it, because they follow from the subscriptions of the sessions. Each store has Raft
//! groups of its own, and several groups have no common moment. [`Source::try_run`] chooses the moment of each group so
//! that these rules hold:
//!
//! 1. The backup has everything that was acknowledged before it began. All snapshots are made after their nodes have
//!    applied everything that was committed before.
//! 2. No session gets a message again that it had acknowledged before the backup began. All nodes first commit the
//!    acknowledgements that they have received.
//! 3. The last message on a topic in the queue of a session is the retained message of the topic, if that was the last
//!    one. The retained messages are read after the sessions, when all nodes have committed the retained part of each
//!    message that is in a queue. Messages that were retained in between are added to the queues that lack them
//!    ([`Late`]).
//! 4. A tenant's users and its data belong to the same bearer of its name. The settings are read last, from a snapshot
//!    too, and the backup starts over if a tenant was deleted or reused since its [`Start`].
//! 5. All ranges belong to one history. The backup starts over if a recovery is undone meanwhile, or is about to be.
//!
//! These rules need a quorum in every range. Without one, [`survivors`] saves what is left.

mod awaited_import;
mod balancers;
mod connected;
mod convert;
mod elsewhere;
mod late;
mod pace;
mod restore;
mod settings;
mod sieve;
mod sorted;
mod stream_names;
mod streams;
mod survivors;

use crate::cluster::{Membership, SharedSettings};
use crate::services::Parts;
use crate::services::errors::not_agreed;
use crate::services::peers;
use crate::services::streams::StreamService;
use backup_file::{Head, Record, Writer};
use base_kv::Host;
use base_kv_api::{KvError, RangeId, Visit};
use base_types::Message;
use bytes::Bytes;
use convert::{record, without_will_if};
use elsewhere::{Elsewhere, Exports};
use futures_util::future::{join, join_all};
use hermod_data_path::delivery::node::Node;
use hermod_data_path::delivery::routes::RouteSearch;
use inbox_api::InboxError;
use inbox_store::{RangeChoice, SessionSnapshot};
use late::Late;
use management::AskError;
use management::Condition;
use management::ask;
use management::model::{Backup, BackupOptions};
use metadata_store::Store;
use mqtt_auth::{PasswordError, random_password};
use node_config::DeclaredStreams;
use pace::Pace;
pub(crate) use restore::presume_restore;
pub(super) use restore::waiting_bridges;
use retain_store::RetainedSnapshot;
use retain_store::api::RetainError;
use serde_json::json;
use settings::{Settings, Start};
use sieve::Sieve;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::{Duration, Instant};
use stream_names::StreamNames;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tracing::warn;

/// Maximum number of settings about backups that the nodes share. Each unfinished restore has one.
pub(super) const NOTES_MAX: usize = 1000;
/// Name of the shared setting with the last backup.
const LAST: &str = "last";
/// Number of blocks that may wait until the receiver takes them.
const BLOCKS_WAITING: usize = 4;
/// Time for which a backup waits for a moment at which each range has a leader, few retained messages change, and no
/// session is passing messages to other members of its shared subscriptions.
const BEGINS_WITHIN: Duration = Duration::from_secs(8);
const TRY_AGAIN: Duration = Duration::from_millis(250);
/// Time for which a node holds its handovers between ranges, if one of them has spoiled an attempt.
const HOLD_HANDOVERS: Duration = Duration::from_secs(2);
/// Reason why a backup would miss messages that are between two queues.
const PASSING_ON: &str = "messages of ended or withdrawn members are still on their way to other members of their shared \
                          subscriptions; they wait while a disk is full, a range has no quorum, a restore runs or \
                          a standby region is behind";

/// Shared settings about backups, and the backups for which this node reads data.
pub(crate) struct Backups {
    node: Arc<Node>,
    host: Arc<Host>,
    membership: Option<Arc<Membership>>,
    /// Name of the cluster in the head of a backup.
    cluster: String,
    store: Arc<Store>,
    /// Search for missing routes at the end of a restore.
    route_search: RouteSearch,
    /// The last backup, and the restore that is in progress.
    notes: Arc<SharedSettings>,
    /// Locked while this node makes a backup.
    turn: Arc<Mutex<()>>,
    exports: Arc<Exports>,
    streams: StreamService,
    /// Streams in the configuration of this node.
    declared: DeclaredStreams,
}

impl Backups {
    pub(crate) fn new(parts: Parts<'_>, notes: Arc<SharedSettings>) -> Self {
        Self {
            node: Arc::clone(parts.node),
            host: Arc::clone(parts.host),
            membership: parts.membership.cloned(),
            cluster: parts.membership.map_or(parts.name, |membership| &membership.status.env).to_owned(),
            store: Arc::clone(&parts.metadata.store),
            route_search: RouteSearch::default(),
            notes,
            turn: Arc::default(),
            exports: Arc::default(),
            streams: StreamService::new(parts.node, parts.membership).with_tables(&parts.metadata.store),
            declared: parts.loaded.config.streams.clone(),
        }
    }

    /// Refuses clients while a whole backup is restored. With `awaits`, also refuses them from now until then. Returns
    /// the task for this, which runs until `stop`.
    pub(crate) fn guard_restore(&self, awaits: bool, stop: CancellationToken) -> impl Future<Output = ()> + use<> {
        // The listeners may open before the task runs.
        self.node.conditions.set(Condition::Restoring, awaits);
        restore::keep_clients_away(Arc::clone(&self.node), Arc::clone(&self.notes), awaits, stop)
    }

    /// See [`restore::report_restores`].
    pub(crate) fn report_restores(&self, stop: CancellationToken) -> impl Future<Output = ()> + use<> {
        restore::report_restores(Arc::clone(&self.node), Arc::clone(&self.notes), stop)
    }

    /// See [`restore::resume_abandoned`].
    pub(crate) fn resume_abandoned(&self, stop: CancellationToken) -> impl Future<Output = ()> + use<> {
        restore::resume_abandoned(Arc::clone(&self.node), Arc::clone(&self.notes), stop)
    }

    /// See [`commit_all`].
    pub(crate) async fn commit_all(&self) -> Result<u64, AskError> {
        commit_all(&self.node).await
    }

    pub(crate) fn hold_handovers(&self) {
        self.node.inbox.hold_handovers(HOLD_HANDOVERS);
    }
}

/// Commits everything that this node has requested from the stores before the call. Returns the number of sessions in
/// the ranges that this node leads.
async fn commit_all(node: &Node) -> Result<u64, AskError> {
    let (sessions, retained) = node.between_messages(|| (node.inbox.settled(), node.retain.settled()));
    let (sessions, retained) = join(sessions, retained).await;
    if matches!(sessions, Err(InboxError::NoSpace { .. })) || matches!(retained, Err(RetainError::NoSpace { .. })) {
        let why = "a full disk keeps this node from committing; free disk space, or use another node";
        return Err(AskError::Failed(why.to_owned()));
    }
    if let Err(error) = sessions.map_err(|error| error.to_string()).and(retained.map_err(|error| error.to_string())) {
        tracing::debug!(error, "the stores have not committed their commands for a backup or a restore");
        let why = "a range has no leader with a majority now, and a backup or restore needs all ranges; try again, or \
                   run `hermod status` to see what to do";
        return Err(AskError::Failed(why.to_owned()));
    }
    let stats = node.inbox.stats();
    Ok(if stats.leads { stats.inboxes } else { 0 })
}

impl Backups {
    /// Begins a backup, and returns the blocks of its file as they are read.
    pub(crate) async fn begin_backup(
        &self,
        options: BackupOptions,
    ) -> Result<mpsc::Receiver<io::Result<Bytes>>, AskError> {
        if self.node.conditions.has(Condition::Restoring) {
            return Err(AskError::conflict("a backup would be incomplete, because this cluster waits for a restore"));
        }
        if self.awaits_import() {
            return Err(AskError::conflict("a backup would be incomplete, because this cluster waits for an import"));
        }
        let turn = Arc::clone(&self.turn).try_lock_owned();
        let turn = turn.map_err(|_| AskError::conflict("this node is making another backup already"))?;
        let without_quorum = options.without_quorum.unwrap_or(false);
        let source = Source {
            node: Arc::clone(&self.node),
            host: Arc::clone(&self.host),
            membership: self.membership.clone(),
            store: Arc::clone(&self.store),
            cluster: self.cluster.clone(),
            with_streams: options.streams.unwrap_or(true) && self.node.inbox.streams().are_known(),
            without_quorum,
            may_extend: options.format.is_some_and(|format| format >= 2),
            runtime: Handle::current(),
        };
        let (parts, mut blocks) = mpsc::channel(BLOCKS_WAITING);
        let (begin, begun) = oneshot::channel();
        base_task::isolated("backup").spawn_blocking(move || {
            let _turn = turn;
            source.run(begin, &parts);
        });
        if begun.await.is_ok() {
            return Ok(blocks);
        }
        let why = blocks.recv().await.and_then(Result::err).map(|error| error.to_string());
        let remedy = match without_quorum {
            true => "Try another node",
            false => {
                "Fix the problems that `hermod status` shows, and try again. If a quorum is lost, add \
                 `--without-quorum` for an incomplete backup of what the reachable nodes have"
            }
        };
        Err(AskError::Failed(format!(
            "the backup can't begin: {}. {remedy}",
            why.unwrap_or_else(|| "the node stops, or has logged an internal error".to_owned())
        )))
    }

    /// Returns the last backup of the cluster, if there is one.
    pub(crate) fn last_backup(&self) -> Option<Backup> {
        serde_json::from_value(self.notes.get(LAST).value).ok()
    }

    pub(crate) async fn record_backup(&self, backup: Backup) -> Result<(), AskError> {
        if backup.name.len() > 4096 {
            return Err(AskError::Refused("the name of a backup can have up to 4096 bytes".to_owned()));
        }
        self.notes.set(LAST, json!(backup)).await.map_err(not_agreed)
    }
}

/// Returns a random number with 16 hexadecimal digits.
fn random_number() -> Result<String, PasswordError> {
    random_password().map(|digits| digits.chars().take(16).collect())
}

fn failed(error: impl ToString) -> KvError {
    KvError { doing: "make a backup", cause: error.to_string() }
}

/// Lets all live nodes commit what they have requested from the stores. Returns the number of all sessions, and the
/// names of the nodes that did not confirm it.
async fn commit_everywhere(node: &Node, membership: Option<&Arc<Membership>>) -> Result<(u64, Vec<String>), AskError> {
    let others = async {
        let Some(membership) = membership else { return Vec::new() };
        let members = membership.cluster.members().borrow().clone();
        let answers = members.live_peers().map(async |member| {
            let answer = peers::ask(&*membership.rpc, member.run.node, ask::CommitAll).await;
            answer.map_err(|_| membership.status.shown(member.run.node))
        });
        join_all(answers).await
    };
    let (own, others) = join(commit_all(node), others).await;
    let (mut sessions, mut silent) = (own?, Vec::new());
    for answer in others {
        match answer {
            Ok(led) => sessions += led,
            Err(name) => silent.push(name),
        }
    }
    Ok((sessions, silent))
}

/// Repeats an attempt until it takes `begin`, or until `limit` has passed. Returns the last outcome. Blocks.
fn until_begun<B, T>(begin: &mut Option<B>, limit: Duration, mut attempt: impl FnMut(&mut Option<B>) -> T) -> T {
    let until = Instant::now() + limit;
    loop {
        let outcome = attempt(begin);
        if begin.is_none() || Instant::now() >= until {
            return outcome;
        }
        std::thread::sleep(TRY_AGAIN);
    }
}

/// Data of the cluster, as this node has it.
struct Source {
    node: Arc<Node>,
    host: Arc<Host>,
    membership: Option<Arc<Membership>>,
    store: Arc<Store>,
    /// Name of the cluster, or of this node if it runs alone.
    cluster: String,
    with_streams: bool,
    without_quorum: bool,
    /// Whether the receiver reads format 2.
    may_extend: bool,
    runtime: Handle,
}

impl Source {
    /// Writes a backup to `parts`, and reports to `begin` when its moment has come. Blocks.
    fn run(&self, begin: oneshot::Sender<()>, parts: &mpsc::Sender<io::Result<Bytes>>) {
        let try_run = if self.without_quorum { Self::try_without_quorum } else { Self::try_run };
        let mut begin = Some(begin);
        let why = match until_begun(&mut begin, BEGINS_WITHIN, |begin| try_run(self, begin, parts)) {
            Ok(true) => return,
            Ok(false) if self.without_quorum => "a node could not read its replicas of the sessions".to_owned(),
            Ok(false) => {
                format!(
                    "too many retained messages change at once, a range of the sessions has no leader, or {PASSING_ON}"
                )
            }
            Err(KvError { cause, .. }) => cause,
        };
        if !parts.is_closed() {
            warn!(why, "a backup of the cluster failed: {why}");
            // If the receiver is gone, nobody needs the reason.
            drop(parts.blocking_send(Err(io::Error::other(why))));
        }
    }

    /// Returns false if this was no moment for a backup, see [`BEGINS_WITHIN`].
    fn try_run(
        &self,
        begin: &mut Option<oneshot::Sender<()>>,
        parts: &mpsc::Sender<io::Result<Bytes>>,
    ) -> Result<bool, KvError> {
        let (node, mut is_written) = (&self.node, false);
        let commit = || self.runtime.block_on(commit_everywhere(node, self.membership.as_ref())).map_err(failed);
        let catch_up = || match self.runtime.block_on(self.store.catch_up()) {
            true => Ok(()),
            false => Err(failed("the route store, which has the users and tokens, has no quorum")),
        };
        let id = random_number().map_err(failed)?;
        let recovered = node.recovered_groups();
        let start = Start::now(self.store.view(), false);
        let mut streams = self.stream_names();
        node.retain.snapshot(&mut |before| {
            let at_millis = node.clock.wall().0;
            let (_, unconfirmed) = commit()?;
            catch_up()?;
            self.runtime.block_on(node.inbox.linearize()).map_err(failed)?;
            let mut sieve = Sieve {
                deletions: start.deleted_data(),
                groups: node.inbox.lineages(),
                streams: std::mem::take(&mut streams),
                may_lag: false,
            };
            // If the sessions are in several ranges, each one is read on the node that leads it.
            let (ranges, has_all) = node.inbox.replicas();
            let by_leaders = ranges > 1 || !has_all;
            let handovers = || self.runtime.block_on(node.inbox.handovers()).map_err(failed);
            let earlier = handovers()?;
            node.inbox.snapshot(if by_leaders { RangeChoice::Led } else { RangeChoice::All }, &mut |sessions| {
                if sessions.has_left_messages()? {
                    return Err(failed(PASSING_ON));
                }
                let mut elsewhere = Elsewhere::default();
                if by_leaders {
                    elsewhere =
                        self.runtime.block_on(Elsewhere::open(self.membership.as_ref(), &id, self.with_streams));
                    if !elsewhere.completes(sessions.ranges(), ranges) {
                        return Ok(());
                    }
                    if handovers()? != earlier {
                        self.runtime.block_on(self.hold_handovers());
                        return Ok(());
                    }
                }
                commit()?;
                self.runtime.block_on(node.retain.fresh()).map_err(failed)?;
                node.retain.snapshot(&mut |retained| {
                    catch_up()?;
                    self.with_settings(&start, &recovered, |settings| {
                        let Some(late) = Late::find(before, retained)? else { return Ok(()) };
                        is_written = true;
                        begin.take().into_iter().for_each(|begin| _ = begin.send(()));
                        let head = settings.describe(self.head(id.clone(), at_millis, unconfirmed.clone()));
                        let mut writer = self.begin_file(parts, &head, sessions, &elsewhere)?;
                        self.write(&mut writer, &settings, retained, sessions, &elsewhere, (late, &mut sieve))?;
                        writer.finish().map(drop).map_err(failed)
                    })
                })
            })
        })?;
        Ok(is_written)
    }

    /// Asks all nodes to hold their handovers for the next attempt, which notices if one has not.
    async fn hold_handovers(&self) {
        self.node.inbox.hold_handovers(HOLD_HANDOVERS);
        let Some(membership) = &self.membership else { return };
        let members = membership.cluster.members().borrow().clone();
        join_all(members.live_peers().map(|it| peers::ask(&*membership.rpc, it.run.node, ask::HoldHandovers))).await;
    }

    /// Reads which stream has each name now, from the ranges that answer.
    fn stream_names(&self) -> StreamNames {
        if !self.with_streams {
            return StreamNames::default();
        }
        let catalog = self.runtime.block_on(self.node.inbox.streams().catalog(None, true));
        StreamNames::new(catalog.streams.into_values().map(|view| view.stream).collect())
    }

    fn head(&self, id: String, at_millis: u64, unconfirmed: Vec<String>) -> Head {
        let (sessions, retained) = (self.node.inbox.stats(), &self.node.retain);
        // Each record has some bytes besides the messages.
        let records = sessions.queued_messages + sessions.inboxes * 2 + retained.topic_count() as u64;
        let streams = self.node.streams.catalog.load().streams.values().map(|view| view.bytes).sum::<u64>();
        let streams = if self.with_streams { streams } else { 0 };
        Head {
            id,
            cluster: self.cluster.clone(),
            release: crate::VERSION.to_owned(),
            at_millis,
            expected_bytes: sessions.queued_bytes + streams + retained.payload_bytes() + 30 * records,
            unconfirmed,
            ..Head::default()
        }
    }

    /// Like [`Start::with_settings`], with only the settings that the receiver can read. This is the last
    /// snapshot, so it also fails unless the recoveries stand that this node had `recovered` before the first one.
    fn with_settings(
        &self,
        start: &Start<'_>,
        recovered: &[RangeId],
        with: impl FnOnce(Settings<'_>) -> Result<(), KvError>,
    ) -> Result<(), KvError> {
        start.with_settings(self.membership.as_deref(), |all| {
            if !self.runtime.block_on(self.node.recoveries_stand(recovered)) {
                return Err(failed("a recovery is replacing this node's data, or is being undone; try again"));
            }
            with(if self.may_extend { all } else { all.into_format_1() })
        })
    }

    /// Writes the head. Chooses format 2 if the sessions may need it, and the receiver reads it.
    fn begin_file<'a>(
        &self,
        parts: &'a mpsc::Sender<io::Result<Bytes>>,
        head: &Head,
        sessions: &SessionSnapshot<'_>,
        elsewhere: &Elsewhere,
    ) -> Result<Writer<Blocks<'a>>, KvError> {
        // Sessions from other nodes arrive after the head. They name no shared subscriptions until every node has
        // sealed its data directory against release 0.3.0.
        let is_recording = self.host.log_format().sealed() >= metadata_store::LOG_FORMAT;
        let is_extended = head.is_extended
            || self.may_extend
                && is_recording
                && (!elsewhere.is_empty() || sessions.has_chosen_sessions()? || sessions.has_retained_due()?);
        Writer::begin(Blocks::to(parts), &Head { is_extended, ..head.clone() }).map_err(failed)
    }

    /// Writes the settings, the retained messages, the sessions and the bridges, in this order.
    fn write(
        &self,
        writer: &mut Writer<Blocks<'_>>,
        settings: &Settings<'_>,
        retained: &RetainedSnapshot<'_>,
        sessions: &SessionSnapshot<'_>,
        elsewhere: &Elsewhere,
        (mut late, sieve): (Late, &mut Sieve),
    ) -> Result<(), KvError> {
        settings.write(&mut |record| writer.add(record)).map_err(failed)?;
        let mut result = Ok(());
        let mut add = |record: &Record| {
            result = writer.add(record);
            if result.is_ok() { Visit::More } else { Visit::Enough }
        };
        retained.each(&mut |tenant, message: Message| add(&Record::Retained { tenant, message: Box::new(message) }))?;
        let mut add_session = |part: Record| {
            // Restored users get new incarnations, so a restore can't tell by them who has set a will.
            let part = without_will_if(part, |client, will| {
                !self.node.tie_to_author(client, will, |name| settings.incarnation(&client.tenant, name))
            });
            let Some(mut part) = part else { return Visit::More };
            if !sieve.passes(&mut part) {
                return Visit::More;
            }
            match late.follow(&part).map(|missing| add(&missing)) {
                Some(Visit::Enough) => Visit::Enough,
                _ => add(&part),
            }
        };
        sessions.each(self.with_streams, &mut |part| record(part, &self.node).map_or(Visit::More, &mut add_session))?;
        elsewhere.each(&self.runtime, &mut add_session)?;
        late.finish().iter().for_each(|missing| _ = add(missing));
        result.map_err(failed)?;
        settings.bridges.iter().try_for_each(|bridge| writer.add(bridge)).map_err(failed)
    }
}

/// Passes the blocks of a backup on, at a rate that clients hardly notice.
struct Blocks<'a> {
    parts: &'a mpsc::Sender<io::Result<Bytes>>,
    pace: Pace,
}

impl<'a> Blocks<'a> {
    fn to(parts: &'a mpsc::Sender<io::Result<Bytes>>) -> Self {
        Self { parts, pace: Pace::default() }
    }
}

impl Write for Blocks<'_> {
    fn write(&mut self, block: &[u8]) -> io::Result<usize> {
        self.pace.rest();
        let sent = self.parts.blocking_send(Ok(Bytes::copy_from_slice(block)));
        self.pace.go_on();
        sent.map(|()| block.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_attempt_is_repeated_only_until_the_backup_begins_or_its_time_is_up() {
        for (limit, expected) in [(Duration::from_secs(300), 2), (Duration::ZERO, 1)] {
            let mut attempts = 0;
            let outcome: Result<(), u32> = until_begun(&mut Some(()), limit, |begin| {
                attempts += 1;
                if attempts == 2 {
                    *begin = None;
                }
                Err(attempts)
            });
            assert_eq!(outcome, Err(expected));
        }
    }
}
