//! Interface of a node to the streams of the cluster. Each change goes to all ranges, and can be repeated.

use super::command::{STREAMS_FORMAT, StreamCommand};
use super::retention::foreign_in;
use crate::InboxStore;
use crate::command;
use crate::range::SessionRange;
use crate::range::retry::repeat;
use crate::reply;
use base_types::{ClientId, NodeRun, TenantId};
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use inbox_api::InboxError;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use stream_api::{
    Group, Page, Piece, Progress, Read, Refusal, Report, Stage, Start, Stream, StreamId, StreamView, WorkerId, encode,
    partition_id,
};
use tokio::time::{Instant, timeout};

/// Time within which a range must describe its streams.
pub(super) const ANSWERS_WITHIN: Duration = Duration::from_secs(2);
/// Time for which the definition of a deleted stream stays. No command is under way for so long.
const DELETED_MILLIS: u64 = 600_000;

/// Reason why a change of a stream or group has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StreamError {
    /// A range has refused the change.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// A range did not answer, or can't store the change now. Other ranges may have made it.
    #[error(transparent)]
    Store(#[from] InboxError),
}

/// Streams of the cluster, also deleted ones.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    /// Figures of each stream, by tenant and name.
    pub streams: BTreeMap<(TenantId, String), StreamView>,
    /// Numbers of the ranges that did not answer. The figures lack their partitions.
    pub silent: Vec<u64>,
    /// Streams of which a range has an older definition, or none, after an interrupted change or a recovery.
    pub unfinished: Vec<Stream>,
    /// Streams of deleted tenants that a recovery has brought back. The other fields leave them out.
    pub revived: Vec<Stream>,
    /// Present generation of each name whose tenant was deleted.
    pub generations: Arc<HashMap<TenantId, u32>>,
}

impl Catalog {
    /// Returns the generation of a tenant's new streams. It is never below that of its other streams, even if the route
    /// store has lost the deletion.
    #[must_use]
    pub fn generation(&self, tenant: &TenantId) -> u32 {
        let own = self.streams.values().map(|view| &view.stream).filter(|stream| stream.tenant == *tenant);
        own.map(Stream::generation).chain(self.generations.get(tenant).copied()).max().unwrap_or(0)
    }
}

fn is_revived(generations: &HashMap<TenantId, u32>, stream: &Stream) -> bool {
    generations.get(&stream.tenant).is_some_and(|present| stream.generation() < *present)
}

/// Access to the streams in the ranges of an [`InboxStore`].
#[derive(Clone, Copy)]
pub struct Streams<'a>(&'a InboxStore);

impl InboxStore {
    /// Returns the access to the streams.
    pub fn streams(&self) -> Streams<'_> {
        Streams(self)
    }
}

impl SessionRange {
    /// Returns the command that stores a definition. `groups` are those that the stream has in other ranges.
    fn definition(&self, stream: &Stream, partitions: Vec<u8>, groups: Vec<Group>) -> StreamCommand {
        let stream = stream.clone();
        if self.has_details() {
            StreamCommand::Complete { stream, partitions, groups }
        } else {
            StreamCommand::Define { stream, partitions }
        }
    }

    /// Proposes a command until its outcome is known. Only imports are refused while the disk is full.
    pub(super) async fn change_stream(&self, change: &StreamCommand) -> Result<(), StreamError> {
        let is_import = matches!(change, StreamCommand::Import(_) | StreamCommand::Supplement(_));
        let command = command::stream(change);
        let attempt = || match is_import {
            true => self.range.mutate(command.clone()),
            false => self.range.mutate_from_reserve(command.clone()),
        };
        let (reply, is_repeated) = repeat(Instant::now() + self.deadline, true, attempt).await?;
        match reply::read_stream(reply)? {
            // The later definition may build on an earlier attempt.
            Err(Refusal::Outdated) if is_repeated && !is_import => Err(InboxError::Unknown.into()),
            outcome => Ok(outcome?),
        }
    }
}

/// Returns a refusal if there is one, or else the first error. A move must be noticed before both.
pub(super) fn worst(results: Vec<Result<(), StreamError>>) -> Result<(), StreamError> {
    let rank = |error: &StreamError| match error {
        StreamError::Store(InboxError::Moving) => 0,
        StreamError::Refused(_) => 1,
        StreamError::Store(_) => 2,
    };
    results.into_iter().filter_map(Result::err).min_by_key(rank).map_or(Ok(()), Err)
}

/// Orders the definitions of one name, alike on all nodes. Within a revision, an open stream wins, which loses nothing.
fn precedence(stream: &Stream) -> (u64, bool, Vec<u8>) {
    (stream.revision, stream.stage == Stage::Open, encode(stream, Vec::new()))
}

pub(super) fn late() -> InboxError {
    InboxError::Unavailable { cause: "a range with partitions of the streams does not answer".to_owned() }
}

impl<'a> Streams<'a> {
    pub(super) fn ranges(self) -> &'a [Arc<SessionRange>] {
        self.0.ranges().all()
    }

    /// Returns whether all nodes run a release that knows streams. Until then, nothing here may be changed or asked.
    #[must_use]
    pub fn are_known(self) -> bool {
        self.ranges().first().is_some_and(|range| range.range.may_write(STREAMS_FORMAT))
    }

    /// Sets the present generation of each name whose tenant was deleted. From then on, this node finds no stream of an
    /// earlier generation.
    pub fn set_generations(self, present: Arc<HashMap<TenantId, u32>>) {
        *self.0.generations.lock() = present;
    }

    /// Returns whether a stream belongs to a deleted tenant.
    #[must_use]
    pub fn is_revived(self, stream: &Stream) -> bool {
        is_revived(&self.0.generations.lock(), stream)
    }

    /// Returns whether a replica on this node has the definition of a stream, or of a deleted one.
    #[must_use]
    pub fn exist_here(self) -> bool {
        self.ranges().iter().any(|range| !range.shared().state.lock().streams.streams.is_empty())
    }

    /// Returns the index of the range of each partition. The indexes change when the sessions move to eight ranges.
    #[must_use]
    pub fn range_indexes(self, stream: &Stream) -> Vec<usize> {
        let index = |partition| self.0.ranges().index_of(&partition_id(&stream.name, partition));
        (0..stream.settings.partitions).map(index).collect()
    }

    fn range_of(self, stream: &Stream, partition: u8) -> &'a Arc<SessionRange> {
        self.0.ranges().of(&partition_id(&stream.name, partition))
    }

    /// Sends a command to each range for which `command` returns one. It gets the range with its partitions.
    pub(super) async fn change(
        self,
        stream: &Stream,
        command: impl Fn(&SessionRange, Vec<u8>) -> Option<StreamCommand>,
    ) -> Result<(), StreamError> {
        let attempt = |()| {
            let (ranges, indexes) = (self.ranges(), self.range_indexes(stream));
            let commands = ranges.iter().enumerate().filter_map(|(index, range)| {
                let partitions = (0..).zip(&indexes).filter(|(_, at)| **at == index).map(|(partition, _)| partition);
                Some((range, command(range, partitions.collect())?))
            });
            let sent: Vec<_> = commands.map(|(range, it)| async move { range.change_stream(&it).await }).collect();
            async { worst(join_all(sent).await) }
        };
        self.0.dispatch((), attempt).await
    }

    /// Returns the streams of a tenant, or of all. If `is_fresh`, the answer has all changes that were committed before
    /// the call. Waits two seconds at most.
    pub async fn catalog(self, tenant: Option<&TenantId>, is_fresh: bool) -> Catalog {
        self.catalog_within(tenant, is_fresh, |_| ANSWERS_WITHIN).await
    }

    /// Returns a fresh [`Self::catalog`] of all streams. Waits for each range as long as the change itself would.
    pub async fn catalog_for_change(self) -> Catalog {
        self.catalog_within(None, true, |range| range.deadline).await
    }

    async fn catalog_within(
        self,
        tenant: Option<&TenantId>,
        is_fresh: bool,
        limit: impl Fn(&SessionRange) -> Duration,
    ) -> Catalog {
        let describe = async |range: &Arc<SessionRange>| {
            if is_fresh {
                range.fresh().await.ok()?;
            }
            range.describe(tenant.cloned()).await.ok()
        };
        let (numbers, ranges) = (self.0.numbers(), self.ranges());
        let answers = join_all(ranges.iter().map(|range| timeout(limit(range), describe(range)))).await;
        let mut catalog = Catalog { generations: Arc::clone(&self.0.generations.lock()), ..Catalog::default() };
        let mut named = BTreeMap::<_, Vec<StreamView>>::new();
        for (number, answer) in numbers.zip(answers) {
            let Ok(Some(views)) = answer else {
                catalog.silent.push(number);
                continue;
            };
            for view in views {
                if view.stream.stage == Stage::Deleted || !is_revived(&catalog.generations, &view.stream) {
                    named.entry((view.stream.tenant.clone(), view.stream.name.clone())).or_default().push(view);
                } else if !catalog.revived.contains(&view.stream) {
                    catalog.revived.push(view.stream);
                }
            }
        }
        // During an upgrade from release 0.3.0, the winner of a tie would remove the other stream's messages.
        let keeps_copies = ranges.iter().all(|range| range.has_details());
        for (name, mut others) in named {
            let is_missing = others.len() + catalog.silent.len() < ranges.len();
            others.sort_by_cached_key(|view| precedence(&view.stream));
            let Some(mut view) = others.pop() else { continue };
            let stream = &mut view.stream;
            // Each side of a split brain can decide a revision. Only a later one replaces both.
            if keeps_copies && others.iter().any(|it| it.stream.revision == stream.revision && it.stream != *stream) {
                stream.revision += 1;
            }
            let is_older = |it: &StreamView| it.stream.revision < stream.revision;
            if (is_missing && stream.stage != Stage::Deleted) || others.iter().any(is_older) {
                catalog.unfinished.push(stream.clone());
            }
            for other in others {
                view.add(other);
            }
            catalog.streams.insert(name, view);
        }
        catalog
    }

    /// Returns the stream with this name, as the first range that answers has it.
    ///
    /// # Errors
    /// Fails if no range answers.
    pub async fn find(self, tenant: &TenantId, name: &str) -> Result<Option<Stream>, InboxError> {
        if !self.are_known() {
            return Ok(None);
        }
        let ask = async |range: &Arc<SessionRange>| {
            range.fresh().await?;
            range.definitions().await.map(|all| (all, range.recovered_at() != 0))
        };
        let mut answers: FuturesUnordered<_> = self.ranges().iter().map(|it| timeout(it.deadline, ask(it))).collect();
        let mut found = Err(late());
        while let Some(answer) = answers.next().await {
            let Ok(Ok((all, is_recovered))) = answer else { continue };
            match all.into_iter().find(|it| it.tenant == *tenant && it.name == name && !self.is_revived(it)) {
                // The recovery may have emptied the range.
                None if is_recovered => found = Ok(None),
                stream => return Ok(stream.filter(|it| it.stage == Stage::Open)),
            }
        }
        found
    }

    /// Returns the definitions of the streams in the range with this number, or in all ranges.
    ///
    /// # Errors
    /// Fails if this node has no replica of the range, and its leader does not answer.
    pub async fn definitions(self, range: Option<u64>) -> Result<Vec<Stream>, InboxError> {
        let asked = self.0.numbers().zip(self.ranges()).filter(|(number, _)| range.is_none_or(|it| it == *number));
        let answers = join_all(asked.filter(|_| self.are_known()).map(|(_, range)| range.definitions())).await;
        let all = answers.into_iter().collect::<Result<Vec<_>, _>>()?;
        Ok(all.into_iter().flatten().filter(|stream| !self.is_revived(stream)).collect())
    }

    /// Returns the definitions in this node's replica of the range with this number, also those of deleted streams.
    #[must_use]
    pub fn definitions_in_replica(self, range: u64) -> Vec<Stream> {
        self.0.range_with_id(range).map(|range| range.definitions_here()).unwrap_or_default()
    }

    /// Creates, changes or deletes a stream, with [`Self::decide`] and [`Self::spread`].
    ///
    /// # Errors
    /// Fails if another definition has won, or if a range does not answer.
    pub async fn define(self, stream: &Stream) -> Result<(), StreamError> {
        self.decide(stream).await?;
        self.spread(stream).await
    }

    /// Stores a definition in the range of partition 0, which accepts only one for each revision. From then on, the
    /// change can't be taken back: [`Self::complete`] ends it if the caller does not.
    ///
    /// # Errors
    /// Fails if another definition has won, or if the range does not answer.
    pub async fn decide(self, stream: &Stream) -> Result<(), StreamError> {
        self.change(stream, |range, partitions| {
            partitions.contains(&0).then(|| range.definition(stream, partitions, Vec::new()))
        })
        .await
    }

    /// Stores a decided definition in all ranges.
    ///
    /// # Errors
    /// Fails if a range has a later definition, or does not answer.
    pub async fn spread(self, stream: &Stream) -> Result<(), StreamError> {
        self.change(stream, |range, partitions| Some(range.definition(stream, partitions, Vec::new()))).await
    }

    /// Brings the unfinished definitions of a catalog to all ranges, with their groups.
    ///
    /// # Errors
    /// Fails if a range does not answer.
    pub async fn complete(self, catalog: &Catalog) -> Result<(), InboxError> {
        let complete = async |StreamView { stream, groups, .. }: &StreamView| {
            let command = |range: &SessionRange, partitions| {
                Some(range.definition(stream, partitions, groups.keys().cloned().collect()))
            };
            match self.change(stream, command).await {
                // A range has a later definition.
                Ok(()) | Err(StreamError::Refused(_)) => Ok(()),
                Err(StreamError::Store(error)) => Err(error),
            }
        };
        let unfinished = catalog.streams.values().filter(|view| catalog.unfinished.contains(&view.stream));
        join_all(unfinished.map(complete)).await.into_iter().collect()
    }

    /// Sets by how many milliseconds the dates of a stream's new messages are ahead of the cluster's clock. Has no
    /// effect during an upgrade from release 0.3.0.
    ///
    /// # Errors
    /// Fails if the stream is gone, or if a range does not answer.
    pub async fn correct_dates(self, stream: &Stream, ahead: i64) -> Result<(), StreamError> {
        self.change(stream, |range, _| range.has_details().then_some(StreamCommand::Date { id: stream.id, ahead }))
            .await
    }

    /// Reads partitions of a stream. All cursors must be in the range of the first one.
    ///
    /// # Errors
    /// Fails if the disk can't be read, or if this node has no replica and the leader does not answer.
    pub async fn read(self, stream: &Stream, read: Read) -> Result<Page, InboxError> {
        let range = self.range_of(stream, read.cursors.first().map_or(0, |cursor| cursor.partition));
        timeout(range.deadline, range.read_stream(read)).await.unwrap_or_else(|_| Err(late()))
    }

    /// Adds a worker to a group, in the range of one partition or in all. A new group begins at `start`.
    ///
    /// # Errors
    /// Fails if the stream is gone or has too many groups or workers, or if a range does not answer.
    pub async fn join(
        self,
        stream: &Stream,
        group: &Group,
        (worker, client): (WorkerId, &ClientId),
        start: Start,
        only: Option<u8>,
    ) -> Result<(), StreamError> {
        let join =
            || StreamCommand::Join { id: stream.id, group: group.clone(), worker, client: client.clone(), start };
        self.change(stream, |_, partitions| only.is_none_or(|only| partitions.contains(&only)).then(join)).await
    }

    /// Moves positions of a group, and then removes the worker from all ranges if it `leaves`.
    ///
    /// # Errors
    /// Fails if the stream is gone, or if a range does not answer.
    pub async fn advance(
        self,
        stream: &Stream,
        group: &Group,
        worker: WorkerId,
        progress: &[Progress],
        leaves: bool,
    ) -> Result<(), StreamError> {
        self.report(stream, (group, worker), (progress, &Report::default()), leaves).await
    }

    /// Like [`Self::advance`], for a worker that may have skipped messages or failed.
    ///
    /// # Errors
    /// Fails if the stream is gone, or if a range does not answer.
    pub async fn report(
        self,
        stream: &Stream,
        (group, worker): (&Group, WorkerId),
        (progress, report): (&[Progress], &Report),
        leaves: bool,
    ) -> Result<(), StreamError> {
        self.change(stream, |range, partitions| {
            // After a recovery, an offset from before may be that of a message which the worker has not seen.
            let is_valid = |it: &&Progress| it.cursor.recovered_at == range.recovered_at();
            let own = progress.iter().filter(|it| partitions.contains(&it.cursor.partition));
            let progress: Vec<_> = own.filter(is_valid).copied().collect();
            let (id, group) = (leaves || !progress.is_empty()).then(|| (stream.id, group.clone()))?;
            Some(match range.has_details() {
                true => StreamCommand::Report { id, group, worker, progress, leaves, report: report.clone() },
                false => StreamCommand::Advance { id, group, worker, progress, leaves },
            })
        })
        .await
    }

    /// Moves a group to another place in its stream. Unread messages before that place count as lost.
    ///
    /// # Errors
    /// Fails if the stream is gone, or if a range does not answer.
    pub async fn seek(self, stream: &Stream, group: &Group, to: Start) -> Result<(), StreamError> {
        let ranges: Vec<_> = self.ranges().iter().map(|range| &**range).collect();
        let foreign = foreign_in(&ranges, stream.id, to.into()).await;
        let seek = |range: &SessionRange, partitions: Vec<u8>| match (range.has_details(), stream.id, group.clone()) {
            (true, id, group) => {
                Some(StreamCommand::CountingSeek { id, foreign: foreign.part(Some(&group), &partitions), group, to })
            }
            (false, id, group) => Some(StreamCommand::Seek { id, group, to }),
        };
        self.change(stream, seek).await
    }

    /// Moves a group past its next message in a partition, which counts as lost. A repetition has no further effect.
    ///
    /// # Errors
    /// Fails if the group has not reached this offset, during an upgrade, or if the range does not answer.
    pub async fn skip(self, stream: &Stream, group: &Group, partition: u8, offset: u64) -> Result<(), StreamError> {
        if partition >= stream.settings.partitions {
            return Err(Refusal::NotNext.into());
        } else if !self.range_of(stream, partition).has_details() {
            return Err(Refusal::NeedsUpgrade.into());
        }
        let skip = || StreamCommand::Skip { id: stream.id, group: group.clone(), partition, offset };
        self.change(stream, |_, partitions| partitions.contains(&partition).then(skip)).await
    }

    /// Deletes a group with its positions.
    ///
    /// # Errors
    /// Fails if the group has workers, or if a range does not answer.
    pub async fn delete_group(self, stream: &Stream, group: &Group) -> Result<(), StreamError> {
        self.change(stream, |_, _| Some(StreamCommand::DeleteGroup { id: stream.id, group: group.clone() })).await
    }

    /// Adds a piece of a backup to its stream, which must be in [`Stage::Restoring`]. The pieces of a partition must
    /// come in order.
    ///
    /// # Errors
    /// Fails if the stream is in another stage, if an earlier piece is missing, or if the range can't store the piece.
    pub async fn import(self, piece: Piece) -> Result<(), StreamError> {
        let import = |range: &SessionRange| match range.has_details() {
            true => StreamCommand::Supplement(Box::new(piece.clone())),
            false => StreamCommand::Import(Box::new(piece.clone())),
        };
        self.change(&piece.stream, |range, partitions| partitions.contains(&piece.partition).then(|| import(range)))
            .await
    }

    /// Removes the workers of node processes that have ended, in the ranges that this node leads.
    ///
    /// # Errors
    /// Fails if a range does not answer.
    pub async fn evict(self, is_dead: impl Fn(NodeRun) -> bool) -> Result<(), StreamError> {
        let mut evictions = Vec::new();
        for range in self.ranges().iter().filter(|range| range.leads()) {
            let dead = range.shared().state.lock().streams.runs().into_iter().filter(|run| is_dead(*run));
            evictions.extend(dead.map(|run| async move { range.change_stream(&StreamCommand::Evict { run }).await }));
        }
        worst(join_all(evictions).await)
    }

    /// Removes the definition of a deleted stream from the ranges that this node leads, once it is old enough. Call it
    /// only if no range has an earlier definition.
    ///
    /// # Errors
    /// Fails if a range does not answer.
    pub async fn forget(self, id: StreamId) -> Result<(), StreamError> {
        let is_due = |range: &&Arc<SessionRange>| {
            let state = range.shared().state.lock();
            let age = state.streams.streams.get(&id).map(|stream| range.clock.wall().since(stream.defined_at));
            state.leads() && age > Some(DELETED_MILLIS)
        };
        let forget = StreamCommand::Forget { id };
        worst(join_all(self.ranges().iter().filter(is_due).map(|range| range.change_stream(&forget))).await)
    }
}
