//! Shows streams to operators, as a list, as alarms and as metrics, and changes their groups.

mod messages;

use super::Nodes;
use crate::services::editor::{DELETED, check_deletion, deletion_of};
use crate::services::errors::{not_changed, refused};
use crate::services::streams::existing;
use crate::services::tenants::confirm_deletion;
use base_types::{TenantId, WallMs};
use futures_util::future::join_all;
use hermod_data_path::delivery::node::Node;
use inbox_store::Catalog;
use management::model::{
    self, Alarm, GroupChoice, Missing, StreamGroup, StreamSettings, StreamWorker, UnreadMessages, UnreadSearch,
};
use management::words::{count, list, shell, tenant_option};
use management::{AskError, Condition};
use stream_api::{Blocker, Group, GroupView, Refusal, Stage, Start, Stream, StreamView, Wanted};
use telemetry::{Samples, table};

fn wanted(settings: &StreamSettings) -> Wanted {
    let StreamSettings { topics, keep, max_size, partitions, key, .. } = settings.clone();
    Wanted { topics, partitions: partitions.map(|number| number.to_string()), key, keep, max_size }
}

fn groups(stream: &StreamView, now: WallMs) -> impl Iterator<Item = StreamGroup> {
    stream.groups.iter().map(move |(group, view)| describe_group(stream, group, view, now))
}

fn describe_group(stream: &StreamView, group: &Group, view: &GroupView, now: WallMs) -> StreamGroup {
    let workers = view.workers.values();
    StreamGroup {
        name: group.name.clone(),
        filter: group.filter.as_str().to_owned(),
        workers: workers
            .map(|(id, held)| StreamWorker { client_id: id.as_str().to_owned(), partitions: *held })
            .collect(),
        waiting: view.waiting,
        lag_millis: view.oldest_waiting.map(|oldest| now.since(oldest)),
        lost: view.lost,
        includes_other_topics: stream.details.uncounted.contains(group),
        blocked_by: None,
        retention_percent: stream.retention_percent(view),
    }
}

fn describe(view: &StreamView, catalog: &Catalog, now: WallMs) -> model::Stream {
    let (Stream { name, stage, settings, .. }, why) = (&view.stream, "it does not answer");
    let missing = |range| Missing { what: format!("the partitions in range {range}"), why: why.to_owned() };
    model::Stream {
        name: name.clone(),
        topics: settings.filters.iter().map(|filter| filter.as_str().to_owned()).collect(),
        keep_seconds: settings.keep_secs,
        max_bytes: settings.max_bytes,
        quota_bytes: Some(view.max_bytes()).filter(|bytes| *bytes < settings.max_bytes),
        partitions: settings.partitions,
        key: settings.key.to_string(),
        is_restoring: *stage == Stage::Restoring,
        is_declared: false,
        messages: view.messages,
        bytes: view.bytes,
        oldest_age_millis: view.oldest.map(|oldest| now.since(oldest)),
        groups: groups(view, now).collect(),
        missing: catalog.silent.iter().map(missing).collect(),
    }
}

/// Returns the streams that are not deleted.
fn all(catalog: &Catalog) -> impl Iterator<Item = &StreamView> {
    catalog.streams.values().filter(|view| view.stream.stage != Stage::Deleted)
}

impl Nodes {
    /// Returns the streams of a tenant, as far as the ranges answer.
    async fn streams_of(&self, tenant: &TenantId) -> Result<Catalog, AskError> {
        let streams = self.node.inbox.streams();
        let mut catalog =
            if streams.are_known() { streams.catalog(Some(tenant), true).await } else { Catalog::default() };
        self.services.streams.apply_quotas(&mut catalog);
        let why = "no range of the sessions answers, so the streams are unknown; `hermod status` shows what to do";
        let is_unknown = catalog.silent.len() >= self.node.inbox.replicas().0.max(1);
        if is_unknown { Err(AskError::Failed(why.to_owned())) } else { Ok(catalog) }
    }

    /// Describes a stream together with the messages that block its groups.
    async fn describe_stream(&self, view: &StreamView, catalog: &Catalog) -> model::Stream {
        let mut described = describe(view, catalog, self.node.clock.wall());
        let Stream { tenant, name, .. } = &view.stream;
        described.is_declared = self.services.declared.0.iter().any(|it| it.tenant == *tenant && it.name == *name);
        for (group, name) in described.groups.iter_mut().zip(view.groups.keys()) {
            if let Some(blocker) = view.details.blockers.get(name) {
                group.blocked_by = self.blocking_message(&view.stream, name, *blocker).await;
            }
        }
        described
    }

    pub(super) async fn streams(&self, tenant: &TenantId) -> Result<Vec<model::Stream>, AskError> {
        let catalog = self.streams_of(tenant).await?;
        Ok(join_all(all(&catalog).map(|view| self.describe_stream(view, &catalog))).await)
    }

    pub(super) async fn stream(&self, tenant: &TenantId, name: &str) -> Result<model::Stream, AskError> {
        let catalog = self.streams_of(tenant).await?;
        Ok(self.describe_stream(existing(&catalog, tenant, name)?, &catalog).await)
    }

    /// Describes a stream after a change. This can't fail, because the operator would take the change for failed.
    async fn changed(&self, stream: Stream) -> model::Stream {
        let shown = self.stream(&stream.tenant, &stream.name).await;
        shown.unwrap_or_else(|error| {
            let (groups, details) = Default::default();
            let view = StreamView { stream, partitions: 0, messages: 0, bytes: 0, oldest: None, groups, details };
            let missing = vec![Missing { what: "the messages and groups".to_owned(), why: error.to_string() }];
            model::Stream { missing, ..describe(&view, &Catalog::default(), self.node.clock.wall()) }
        })
    }

    pub(super) async fn create_stream(
        &self,
        tenant: &TenantId,
        new: StreamSettings,
    ) -> Result<model::Stream, AskError> {
        let is_deleted = self.metadata.view().cached_row(&deletion_of(tenant)).is_some_and(|row| row.value == DELETED);
        check_deletion(is_deleted, tenant)?;
        Ok(self.changed(self.services.streams.create(tenant, &new.name, &wanted(&new)).await?).await)
    }

    pub(super) async fn change_stream(
        &self,
        tenant: &TenantId,
        new: StreamSettings,
    ) -> Result<model::Stream, AskError> {
        Ok(self.changed(self.services.streams.change(tenant, &new.name, &wanted(&new)).await?).await)
    }

    pub(super) async fn delete_stream(&self, tenant: &TenantId, name: &str) -> Result<model::Stream, AskError> {
        let catalog = self.services.streams.catalog().await?;
        let view = existing(&catalog, tenant, name)?;
        let described = self.describe_stream(view, &catalog).await;
        self.services.streams.delete(&view.stream).await.map(|()| described)
    }

    /// Deletes all streams of a deleted tenant, and returns their number.
    pub(super) async fn delete_streams(&self, tenant: &TenantId) -> Result<u64, AskError> {
        let mut deleted = 0;
        if self.node.inbox.streams().are_known() {
            let catalog = self.services.streams.catalog().await?;
            confirm_deletion(&self.metadata.store, tenant).await?;
            for view in all(&catalog).filter(|view| view.stream.tenant == *tenant) {
                self.services.streams.delete(&view.stream).await?;
                deleted += 1;
            }
        }
        Ok(deleted)
    }

    pub(super) async fn has_streams(&self, tenant: &TenantId) -> Result<bool, AskError> {
        Ok(self.node.inbox.streams().are_known()
            && all(&self.services.streams.catalog().await?).any(|view| view.stream.tenant == *tenant))
    }

    /// Parses a place in a stream, such as `first`, `-1h` or a date.
    fn place(&self, text: &str) -> Result<Start, AskError> {
        let today = self.node.today();
        Start::parse(text, today.date()).map(|start| today.start_at(start)).map_err(refused)
    }

    /// Returns the one group that an operator means, with its stream and its number of workers.
    async fn group(&self, tenant: &TenantId, choice: &GroupChoice) -> Result<(Stream, Group, usize), AskError> {
        let (catalog, GroupChoice { name, group, filter }) = (self.services.streams.catalog().await?, choice);
        let view = existing(&catalog, tenant, name)?;
        let is_meant =
            |it: &Group| it.name == *group && filter.as_ref().is_none_or(|filter| filter == it.filter.as_str());
        match &view.groups.iter().filter(|(it, _)| is_meant(it)).collect::<Vec<_>>()[..] {
            [(group, figures)] => Ok((view.stream.clone(), (*group).clone(), figures.workers.len())),
            [] => {
                Err(AskError::absent(format!("the stream {name:?} has no such group; `hermod stream show` lists them")))
            }
            several => {
                let filters: Vec<_> = several.iter().map(|(group, _)| format!("{:?}", group.filter.as_str())).collect();
                Err(refused(format_args!("several groups have this name; choose by their filter: {}", list(&filters))))
            }
        }
    }

    pub(super) async fn seek_group(
        &self,
        tenant: &TenantId,
        choice: GroupChoice,
        to: &str,
    ) -> Result<model::Stream, AskError> {
        let to = self.place(to)?;
        let (stream, group, _) = self.group(tenant, &choice).await?;
        self.node.inbox.streams().seek(&stream, &group, to).await.map_err(not_changed)?;
        Ok(self.changed(stream).await)
    }

    pub(super) async fn skip_message(
        &self,
        tenant: &TenantId,
        choice: GroupChoice,
        partition: u8,
        offset: u64,
    ) -> Result<model::Stream, AskError> {
        let (stream, group, _) = self.group(tenant, &choice).await?;
        self.node.inbox.streams().skip(&stream, &group, partition, offset).await.map_err(not_changed)?;
        Ok(self.changed(stream).await)
    }

    /// Returns for each group how many unread messages a change would discard.
    pub(super) async fn unread(
        &self,
        tenant: &TenantId,
        search: UnreadSearch,
    ) -> Result<Vec<UnreadMessages>, AskError> {
        let (UnreadSearch { name, before, keep, max_size }, now) = (search, self.node.clock.wall());
        let catalog = self.services.streams.catalog().await?;
        let StreamView { stream, groups, details, .. } = existing(&catalog, tenant, &name)?;
        let (changes_age, changes_size) = (keep.is_some(), max_size.is_some());
        let new = Wanted { keep, max_size, ..Wanted::default() }.apply(stream.settings.clone()).map_err(refused)?;
        let before = match before {
            Some(_) if changes_age => return Err(refused("`before` and `keep` exclude each other")),
            Some(date) => self.place(&date)?,
            None if changes_age => Start::At(WallMs(now.0.saturating_sub(new.keep_secs.saturating_mul(1000)))),
            None => Start::First,
        };
        let max_bytes = if changes_size { new.max_bytes } else { u64::MAX };
        let unread = self.node.inbox.streams().unread(stream.id, before, max_bytes).await;
        let unread = unread.map_err(|error| AskError::Failed(error.to_string()))?;
        let describe = |group: &Group| UnreadMessages {
            group: group.name.clone(),
            filter: group.filter.as_str().to_owned(),
            messages: unread.get(group).copied().unwrap_or(0),
            includes_other_topics: details.uncounted.contains(group),
        };
        Ok(groups.keys().map(describe).collect())
    }

    pub(super) async fn delete_group(&self, tenant: &TenantId, choice: GroupChoice) -> Result<model::Stream, AskError> {
        let (stream, group, workers) = self.group(tenant, &choice).await?;
        if workers > 0 {
            return Err(AskError::conflict(Refusal::HasWorkers));
        }
        self.services.streams.delete_group(&stream, &group).await?;
        Ok(self.changed(stream).await)
    }
}

/// Returns the subject of an alarm about a stream, and the arguments that name the stream in a command.
fn names(Stream { tenant, name, .. }: &Stream) -> (String, String) {
    let tenant = (*tenant != TenantId::default()).then_some(tenant.as_str());
    let subject = tenant.map_or_else(|| format!("stream {name}"), |tenant| format!("stream {tenant}/{name}"));
    (subject, format!("{}{}", shell(name.as_str()), tenant_option(tenant)))
}

/// Returns an alarm if retention will soon remove messages that a group has not read.
fn behind(view: &StreamView, now: WallMs) -> Option<Alarm> {
    let at_risk: Vec<_> = groups(view, now).filter(StreamGroup::is_at_risk).map(|group| group.name).collect();
    let (first, (subject, stream)) = (shell(at_risk.first()?), names(&view.stream));
    let cause = match &at_risk[..] {
        [one] => format!("retention is about to remove messages that the group {one} has not read"),
        _ => format!("retention is about to remove messages that the groups {} have not read", list(&at_risk)),
    };
    let keep_more = match view.max_bytes() < view.stream.settings.max_bytes {
        true => "Or raise the tenant's quota TotalPersistentSessionSpaceBytes, which limits the stream".to_owned(),
        false => format!("Or keep more, with `hermod stream change {stream}` and `--keep` or `--max-size`"),
    };
    let to_do = vec![
        format!("Start its workers, or more of them; `hermod stream show {stream}` shows the lag"),
        keep_more,
        format!("If nobody needs the group, run `hermod stream delete {stream} --group {first}`"),
    ];
    Some(Condition::StreamGroupBehind.because(cause).of(subject).remedies(to_do))
}

/// Returns an alarm if a message blocks a group.
fn blocked(view: &StreamView) -> Option<Alarm> {
    let (Group { name, .. }, Blocker { failures, partition, offset }) = view.details.blockers.first_key_value()?;
    let ((subject, stream), times) = (names(&view.stream), count(u64::from(*failures), "time"));
    let cause = format!("workers of the group {name} have failed {times} at offset {offset} in partition {partition}");
    let to_do = vec![
        format!("Check the workers' logs; `hermod stream show {stream}` prints the message"),
        format!("If they can't process this message, run `hermod stream skip {stream} {}`", shell(name)),
    ];
    Some(Condition::StreamGroupBlocked.because(cause).of(subject).remedies(to_do))
}

/// Returns an alarm if messages are refused, because a restore of their stream has not ended.
fn restoring(stream: &Stream) -> Option<Alarm> {
    let (subject, name) =
        (stream.stage == Stage::Restoring && !stream.settings.filters.is_empty()).then(|| names(stream))?;
    let to_do = vec![
        "Wait for `hermod restore`, or repeat it if it was interrupted".to_owned(),
        format!("Or give up its old messages: run `hermod stream delete {name}`, and create it again"),
    ];
    Some(Condition::StreamRestoring.alarm().of(subject).remedies(to_do))
}

/// Returns the alarms of all streams.
pub(super) fn alarms(node: &Node) -> Vec<Alarm> {
    let (catalog, now) = (node.streams.catalog.load(), node.clock.wall());
    all(&catalog).flat_map(|view| [restoring(&view.stream), blocked(view), behind(view, now)]).flatten().collect()
}

/// Returns the number of groups whose unread messages retention will soon remove.
pub(super) fn groups_at_risk(node: &Node) -> usize {
    let catalog = node.streams.catalog.load();
    all(&catalog).flat_map(|view| groups(view, node.clock.wall())).filter(StreamGroup::is_at_risk).count()
}

/// Adds the metrics of the streams, whose names are private. Only the leader of the routes reports them, so that each
/// appears once.
#[allow(clippy::cast_precision_loss, reason = "Prometheus knows only floats")]
pub(super) fn read(node: &Node, out: &mut Samples) {
    let (catalog, now) = (node.streams.catalog.load(), node.clock.wall());
    for view in all(&catalog).filter(|_| node.dist.leads()) {
        let (tenant, name) = (view.stream.tenant.as_str(), view.stream.name.as_str());
        out.add(&table::STREAM_MESSAGES, &[tenant, name], view.messages as f64);
        out.add(&table::STREAM_BYTES, &[tenant, name], view.bytes as f64);
        for group in groups(view, now) {
            for (metric, value) in [
                (&table::GROUP_WORKERS, group.workers.len() as f64),
                (&table::GROUP_WAITING, group.waiting as f64),
                (&table::GROUP_LAG, group.lag_millis.unwrap_or(0) as f64 / 1000.0),
                (&table::GROUP_RETENTION, group.retention_percent as f64 / 100.0),
                (&table::GROUP_LOST, group.lost as f64),
            ] {
                out.add(metric, &[tenant, name, &group.name, &group.filter], value);
            }
        }
    }
}
