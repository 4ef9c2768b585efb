//! Creates, changes and deletes streams, and keeps them in order: applies their retention, completes changes that a
//! crash has interrupted, and removes workers that could not leave their groups.

mod archived;
pub(crate) mod declared;
mod quotas;

use self::quotas::SeenQuotas;
use super::deleted_data::refuse_if_damaged;
use super::errors::{not_changed, not_completed, pending, refused};
use super::peers;
use crate::cluster::Membership;
use crate::cluster::room::left_on_others;
use base_kv_api::RangeId;
use base_types::TenantId;
use dist_worker::api::{Receiver, Route};
use futures_util::future::{join, join_all};
use hermod_data_path::delivery::confirmation::BOUND;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::tenants::quotas::Quota;
use inbox_store::{Catalog, StreamError};
use management::words::{list, size};
use management::{AskError, Condition, ask};
use metadata_store::Store;
use ring::digest::{SHA256, digest};
use ring::rand::{SystemRandom, generate};
use std::sync::Arc;
use std::time::Duration;
use stream_api::{Group, Piece, Refusal, Settings, Stage, Stream, StreamId, StreamView, Wanted, check_name};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

const LOOK_EVERY: Duration = Duration::from_secs(1);
const TRIM_EVERY: Duration = Duration::from_millis(500);
/// Maximum number of streams of a tenant, and of the cluster.
const OF_TENANT_MAX: usize = 64;
const STREAMS_MAX: usize = 1024;
/// Maximum number of copies of a tenant, and of the cluster. Copies are the streams without filters. An import makes
/// one of a stream for each archive, so 24 for eight ranges with three replicas.
const COPIES_OF_TENANT_MAX: usize = 24 * OF_TENANT_MAX;
const COPIES_MAX: usize = 4096;
/// The definition of a deleted stream stays for ten minutes. Once the cluster has [`STREAMS_MAX`] definitions, only a
/// tenant with fewer than this many can add one.
const DEFINITIONS_RESERVED: usize = 2 * OF_TENANT_MAX;
/// Number of nodes that have a replica of each of eight ranges by default.
const REPLICAS: u64 = 3;

/// Manages the streams of the cluster.
#[derive(Clone)]
pub(crate) struct StreamService {
    node: Arc<Node>,
    membership: Option<Arc<Membership>>,
    seen_quotas: Arc<SeenQuotas>,
    /// Tables that record the deletions of tenants.
    tables: Option<Arc<Store>>,
}

/// Returns the stream with this name, unless it is deleted.
pub(crate) fn existing<'a>(catalog: &'a Catalog, tenant: &TenantId, name: &str) -> Result<&'a StreamView, AskError> {
    let found = catalog.streams.get(&(tenant.clone(), name.to_owned()));
    let why = || format!("there is no stream {name:?}; `hermod stream list` shows the streams");
    found.filter(|view| view.stream.stage != Stage::Deleted).ok_or_else(|| AskError::absent(why()))
}

fn being_restored(name: &str) -> AskError {
    AskError::conflict(format!(
        "the stream {name:?} is being restored; repeat `hermod restore` if it was interrupted, or delete the stream first"
    ))
}

/// Returns the definition of a new stream, which follows all earlier ones with its name.
pub(super) fn successor(
    catalog: &Catalog,
    (tenant, name): (&TenantId, &str),
    id: StreamId,
    settings: Settings,
) -> Stream {
    let before = catalog.streams.get(&(tenant.clone(), name.to_owned())).map_or(0, |view| view.stream.revision);
    let revision = before.max(Stream::revision_before(catalog.generation(tenant))) + 1;
    Stream { tenant: tenant.clone(), name: name.to_owned(), id, revision, stage: Stage::Open, settings }
}

/// Returns the id of a stream that a repeated request must find again. A deleted tenant's stream has another id,
/// or a recovered range would add the later tenant's messages to it.
pub(super) fn id_from(number: u64, generation: u32) -> StreamId {
    StreamId::new(number.wrapping_add(u64::from(generation)))
}

/// Returns a number that follows from a text, for [`id_from`].
pub(super) fn number_from(text: &str) -> u64 {
    digest(&SHA256, text.as_bytes()).as_ref().first_chunk().map_or(0, |start| u64::from_le_bytes(*start))
}

/// Refuses a new stream if there are too many. Deleted streams count only against their own tenant, and copies have
/// [their own limit](check_copy_count).
fn check_count(catalog: &Catalog, tenant: &TenantId) -> Result<(), AskError> {
    let all = || catalog.streams.values().map(|view| &view.stream).filter(|stream| !stream.settings.filters.is_empty());
    let own = || all().filter(|stream| stream.tenant == *tenant);
    let exists = |stream: &&Stream| stream.stage != Stage::Deleted;
    if own().filter(exists).count() >= OF_TENANT_MAX || all().filter(exists).count() >= STREAMS_MAX {
        return Err(refused(format_args!("a tenant can have {OF_TENANT_MAX} streams, and a cluster {STREAMS_MAX}")));
    }
    if all().count() >= STREAMS_MAX && own().count() >= DEFINITIONS_RESERVED {
        return Err(refused("the tenant has deleted too many streams in the last ten minutes; try again later"));
    }
    Ok(())
}

/// Refuses a new copy of a stream if there are too many.
pub(super) fn check_copy_count(catalog: &Catalog, tenant: &TenantId) -> Result<(), AskError> {
    let is_copy = |stream: &&Stream| stream.stage != Stage::Deleted && stream.settings.filters.is_empty();
    let all = || catalog.streams.values().map(|view| &view.stream).filter(is_copy);
    if all().filter(|copy| copy.tenant == *tenant).count() >= COPIES_OF_TENANT_MAX || all().count() >= COPIES_MAX {
        return Err(AskError::conflict(format!(
            "a tenant can have {COPIES_OF_TENANT_MAX} copies of streams, and a cluster {COPIES_MAX}; delete some, and \
             repeat the command"
        )));
    }
    Ok(())
}

impl StreamService {
    pub(crate) fn new(node: &Arc<Node>, membership: Option<&Arc<Membership>>) -> Self {
        Self { node: Arc::clone(node), membership: membership.cloned(), seen_quotas: Arc::default(), tables: None }
    }

    /// Returns the service for a node on which tenants can be deleted.
    pub(crate) fn with_tables(self, tables: &Arc<Store>) -> Self {
        Self { tables: Some(Arc::clone(tables)), ..self }
    }

    /// Returns the catalog from which a new stream of a tenant follows. The stream would be removed if this node missed
    /// a deletion of the tenant, and so gave it an earlier generation.
    pub(super) async fn catalog_for_new(&self, tenant: &TenantId) -> Result<Catalog, AskError> {
        let recovered = self.node.recovered_groups();
        if let Some(tables) = self.tables.as_ref().filter(|_| *tenant != TenantId::default())
            && !Box::pin(tables.catch_up()).await
        {
            let why = "no stream was created, because the route store has no quorum; `hermod status` shows what to do";
            return Err(AskError::Failed(why.to_owned()));
        }
        refuse_if_damaged(&self.node, tenant)?;
        let catalog = self.catalog().await?;
        if catalog.generation(tenant) > 0 {
            self.check_recoveries(&recovered).await?;
        }
        Ok(catalog)
    }

    /// Fails if a catalog may come from a recovery that is being undone. A deletion or a later generation in it would
    /// remove a stream, or its routes, from the ranges that have returned to the quorum's history already.
    async fn check_recoveries(&self, recovered: &[RangeId]) -> Result<(), AskError> {
        let why = "no stream was changed, because a recovery is replacing this node's data; try again";
        if self.node.recoveries_stand(recovered).await { Ok(()) } else { Err(AskError::Failed(why.to_owned())) }
    }

    /// Returns all streams as they are now. A change needs the answer of every range.
    pub(crate) async fn catalog(&self) -> Result<Catalog, AskError> {
        if !self.node.inbox.streams().are_known() {
            return Err(AskError::conflict(
                "a node of the cluster may run a release without streams; upgrade all nodes",
            ));
        }
        let recovered = self.node.recovered_groups();
        let catalog = self.node.inbox.streams().catalog_for_change().await;
        let silent: Vec<_> = catalog.silent.iter().map(u64::to_string).collect();
        let why =
            format!("these ranges of the sessions don't answer: {}; `hermod status` shows what to do", list(&silent));
        if !silent.is_empty() {
            return Err(AskError::Failed(why));
        }
        self.check_recoveries(&recovered).await?;
        // Otherwise the next change would give an emptied range the stream without its groups.
        self.node.inbox.streams().complete(&catalog).await.map_err(|error| not_changed(error.into()))?;
        Ok(catalog)
    }

    /// Creates a stream, and returns its definition. A repetition with the same settings has no further effect.
    pub(crate) async fn create(&self, tenant: &TenantId, name: &str, wanted: &Wanted) -> Result<Stream, AskError> {
        check_name(name).map_err(refused)?;
        let (settings, catalog) = (wanted.new_stream().map_err(refused)?, self.catalog_for_new(tenant).await?);
        match existing(&catalog, tenant, name) {
            Ok(view) if view.stream.stage == Stage::Restoring => return Err(being_restored(name)),
            Ok(same) if same.stream.settings == settings => {
                return self.define(&same.stream).await.map(|()| same.stream.clone());
            }
            Ok(_) => {
                let why =
                    format!("the stream {name:?} exists with other settings; `hermod stream change` changes them");
                return Err(AskError::conflict(why));
            }
            Err(_) => {}
        }
        check_count(&catalog, tenant)?;
        let random =
            generate(&SystemRandom::new()).map_err(|_| AskError::Failed("there is no random number".into()))?;
        let stream = successor(&catalog, (tenant, name), StreamId::new(u64::from_le_bytes(random.expose())), settings);
        self.check_room(&catalog, &stream)?;
        self.define(&stream).await.map(|()| stream)
    }

    pub(crate) async fn change(&self, tenant: &TenantId, name: &str, wanted: &Wanted) -> Result<Stream, AskError> {
        let catalog = self.catalog().await?;
        let old = &existing(&catalog, tenant, name)?.stream;
        let settings = wanted.apply(old.settings.clone()).map_err(refused)?;
        if (settings.key, settings.partitions) != (old.settings.key, old.settings.partitions) {
            return Err(refused("the key and the number of partitions never change; create another stream instead"));
        }
        if old.settings.filters.is_empty() && !settings.filters.is_empty() {
            check_count(&catalog, tenant)?;
        }
        let new = Stream { revision: old.revision + 1, settings, ..old.clone() };
        if new.settings.max_bytes > old.settings.max_bytes {
            self.check_room(&catalog, &new)?;
        }
        self.define(&new).await.map(|()| new)
    }

    pub(crate) async fn delete(&self, stream: &Stream) -> Result<(), AskError> {
        self.define(&Stream { revision: stream.revision + 1, stage: Stage::Deleted, ..stream.clone() }).await
    }

    /// Deletes a group that had no workers a moment ago.
    pub(crate) async fn delete_group(&self, stream: &Stream, group: &Group) -> Result<(), AskError> {
        self.node.inbox.streams().delete_group(stream, group).await.map_err(|error| match error {
            // A worker has just joined, and each range decides for itself.
            StreamError::Refused(Refusal::HasWorkers) => {
                not_changed(error).partly_applied("some of its positions may be deleted already")
            }
            _ => not_changed(error),
        })
    }

    /// Adds a piece of a backup or an archive to a stream that is being restored.
    pub(super) async fn import(&self, mut piece: Piece) -> Result<(), AskError> {
        // Times never go back, so all new messages would get the date of one from the future.
        let today = self.node.today().date();
        piece.records.iter_mut().for_each(|record| record.time = record.time.min(today));
        self.node.inbox.streams().import(piece).await.map_err(not_changed)
    }

    /// Stores a definition in all ranges. Returns when all nodes route by it.
    pub(super) async fn define(&self, stream: &Stream) -> Result<(), AskError> {
        let (streams, ahead) = (self.node.inbox.streams(), self.node.today().ahead);
        streams.decide(stream).await.map_err(not_changed)?;
        streams.spread(stream).await.map_err(not_completed)?;
        if ahead != 0 && stream.stage != Stage::Deleted {
            streams.correct_dates(stream, ahead).await.map_err(not_completed)?;
        }
        self.announce(stream).await
    }

    /// Changes the routes of a stream, and waits until all nodes route by them.
    async fn announce(&self, stream: &Stream) -> Result<(), AskError> {
        self.route(stream, &self.node.dist.stream_routes()).await?;
        // After this time, each node has the routes before it acknowledges a message. With QoS 0, it does not check.
        sleep(BOUND).await;
        let others = async {
            let Some(membership) = &self.membership else { return };
            let members = membership.cluster.members().borrow().clone();
            let ask = |node| peers::ask(&*membership.rpc, node, ask::ConfirmRoutes);
            join_all(members.live_peers().map(|member| ask(member.run.node))).await;
        };
        // A node that does not answer can't store messages either.
        drop(join(timeout(LOOK_EVERY, self.node.confirm_routes()), others).await);
        Ok(())
    }

    /// Adds the routes that a stream lacks, and removes those of its earlier revisions. `routes` are those of all
    /// streams.
    async fn route(&self, stream: &Stream, routes: &[Route]) -> Result<(), AskError> {
        let wanted = self.node.dist.routes_of(stream);
        let missing = wanted.iter().filter(|route| !routes.contains(route)).cloned().collect();
        // The definition is stored even on a full disk, where an operator may need to shrink the stream.
        self.node.dist.renew(None, missing).await.map_err(pending)?;
        let is_outdated = |route: &&Route| {
            matches!(&route.receiver, Receiver::Stream(to) if to.name == stream.name && to.revision < stream.revision)
                && route.tenant == stream.tenant
                && wanted.iter().all(|wanted| wanted.filter != route.filter)
        };
        self.node.dist.remove(routes.iter().filter(is_outdated).cloned().collect()).await.map_err(pending)
    }

    /// Refuses a size that does not fit the quota of the tenant, or a disk, once all streams are full.
    fn check_room(&self, catalog: &Catalog, new: &Stream) -> Result<(), AskError> {
        let existing = || catalog.streams.values().filter(|view| view.stream.stage != Stage::Deleted);
        // The streams of other tenants count with what they have, so that no tenant can reserve the disks.
        let own = || existing().filter(|view| view.stream.tenant == new.tenant);
        let taken: u64 = own().filter(|view| view.stream.id != new.id).map(|view| view.stream.settings.max_bytes).sum();
        let too_large = |room: u64, limit: &str| {
            let why = format!("a stream of {} does not fit: {limit} {}", size(new.settings.max_bytes), size(room));
            if new.settings.max_bytes > room { Err(refused(why)) } else { Ok(()) }
        };
        if let Some(quota) = Quota::SessionBytes.limit(&self.node.tenants.settings(&new.tenant)) {
            too_large(quota.saturating_sub(taken), "the quota TotalPersistentSessionSpaceBytes leaves")?;
        }
        let mut left =
            self.membership.as_ref().map(|membership| left_on_others(&membership.cluster)).unwrap_or_default();
        left.extend(self.node.disk.bytes_left());
        let Some(least) = left.iter().min() else { return Ok(()) };
        // With eight ranges, each node has only a part of each stream.
        let nodes = if self.node.inbox.is_spread() { (left.len() as u64).max(REPLICAS) } else { REPLICAS };
        let space = (least / REPLICAS).saturating_mul(nodes).saturating_add(own().map(|view| view.bytes).sum());
        let room = (space / 2).saturating_sub(taken);
        if new.tenant != TenantId::default() && new.settings.max_bytes > room {
            return Err(refused(format_args!("a stream of {} does not fit the disks", size(new.settings.max_bytes))));
        }
        too_large(room, "a stream needs twice its size for snapshots and compaction, so the fullest disk leaves")
    }

    /// Keeps all streams in order, until `stop`.
    pub(super) async fn run(self, stop: CancellationToken) {
        let trim = async {
            loop {
                sleep(TRIM_EVERY).await;
                if let Err(error) = self.trim().await {
                    debug!(%error, "old messages of a stream can't be removed yet; tries again");
                }
            }
        };
        let tend = async {
            loop {
                sleep(LOOK_EVERY).await;
                if let Err(error) = self.tend().await {
                    debug!(%error, "a change of a stream can't be completed yet; tries again");
                }
            }
        };
        stop.run_until_cancelled(async { tokio::join!(trim, tend) }).await;
    }

    /// Applies the retention. A size limit in one range, or a quota in the route store, cuts all ranges.
    async fn trim(&self) -> Result<(), AskError> {
        let (streams, recovered) = (self.node.inbox.streams(), self.node.recovered_groups());
        if !streams.exist_here() {
            return Ok(());
        }
        self.check_recoveries(&recovered).await?;
        streams.trim(&self.node.streams.catalog.load_full()).await.map_err(not_changed)
    }

    async fn tend(&self) -> Result<(), AskError> {
        let (node, streams, recovered) = (&self.node, self.node.inbox.streams(), self.node.recovered_groups());
        let routes = node.dist.stream_routes();
        let is_used = streams.exist_here() || !routes.is_empty();
        let mut catalog = if is_used { streams.catalog(None, false).await } else { Catalog::default() };
        // A quota that an operator has raised meanwhile must not remove messages.
        if !node.conditions.has(Condition::Starting) && !node.conditions.has(Condition::AccessUnknown) {
            self.enforce_quotas(&mut catalog);
        }
        let catalog = Arc::new(catalog);
        node.streams.catalog.store(Arc::clone(&catalog));
        self.remove_departed_workers(&catalog).await;
        // One node decides, so that all ranges get the same dates.
        if node.dist.leads() {
            self.correct_dates(&catalog).await;
        }
        if !is_used || !node.inbox.leads() {
            return Ok(());
        }
        join_all(catalog.revived.iter().map(|stream| self.remove_revived(stream))).await;
        // Revisions begin anew once a deletion is forgotten, so a lagging replica's definition can seem the latest.
        let catalog = if catalog.unfinished.is_empty() { catalog } else { Arc::new(streams.catalog(None, true).await) };
        self.check_recoveries(&recovered).await?;
        if let Err(error) = streams.complete(&catalog).await {
            debug!(%error, "a range lacks the definition of a stream");
        }
        for StreamView { stream, .. } in catalog.streams.values() {
            if stream.stage == Stage::Deleted && catalog.silent.is_empty() && !catalog.unfinished.contains(stream) {
                streams.forget(stream.id).await.map_err(not_changed)?;
            }
            self.route(stream, &routes).await?;
        }
        self.correct_stray_routes(&catalog, routes).await
    }

    /// Removes the workers that have left this node. A range without quorum does not keep them in the other ranges.
    async fn remove_departed_workers(&self, catalog: &Catalog) {
        let (node, mut removals) = (&self.node, Vec::new());
        for StreamView { stream, groups, .. } in catalog.streams.values() {
            for (group, view) in groups {
                let departed =
                    view.workers.keys().filter(|it| it.run == node.run && !node.streams.has_worker(it.number));
                removals.extend(departed.map(|worker| node.inbox.streams().advance(stream, group, *worker, &[], true)));
            }
        }
        if let Some(error) = join_all(removals).await.into_iter().find_map(Result::err) {
            debug!(%error, "a worker that has left can't be removed from all ranges yet; tries again");
        }
    }

    /// Deletes a stream of a deleted tenant. A range in which a later tenant's stream has the name refuses that.
    async fn remove_revived(&self, stream: &Stream) {
        if !self.node.confirm_deletions().await || !self.node.inbox.streams().is_revived(stream) {
            return;
        }
        let deleted = Stream { revision: stream.revision + 1, stage: Stage::Deleted, ..stream.clone() };
        let (tenant, name) = (stream.tenant.as_str(), stream.name.as_str());
        match self.node.inbox.streams().spread(&deleted).await {
            Ok(()) | Err(StreamError::Refused(_)) => warn!(
                tenant,
                stream = name,
                "removed the stream {name} of the deleted tenant {tenant:?}, which a recovery or promotion had brought \
                 back"
            ),
            Err(error) => debug!(%error, "a stream of a deleted tenant can't be removed yet; tries again"),
        }
    }

    /// Lets the streams follow a correction of the machines' date.
    async fn correct_dates(&self, catalog: &Catalog) {
        let ahead = self.node.today().ahead;
        let is_wrong = |view: &&StreamView| view.details.dates_ahead.iter().any(|used| *used != ahead);
        let wrong = catalog.streams.values().filter(|view| view.stream.stage == Stage::Open).filter(is_wrong);
        for result in join_all(wrong.map(|view| self.node.inbox.streams().correct_dates(&view.stream, ahead))).await {
            if let Err(error) = result {
                debug!(%error, "the dates of a stream can't be corrected yet; tries again");
            }
        }
    }

    /// Corrects the routes that are ahead of the definitions, because a recovery of the sessions has lost changes.
    async fn correct_stray_routes(&self, catalog: &Catalog, mut routes: Vec<Route>) -> Result<(), AskError> {
        routes.retain(|route| stray(catalog, route).is_some());
        if routes.is_empty() {
            return Ok(());
        }
        // A recovery that is about to be undone lacks the streams of the majority, and a confirmation waits for that.
        self.node.confirm_routes().await.map_err(|error| AskError::Failed(error.to_string()))?;
        // Outdated deletions of tenants would hide streams that exist.
        if !self.node.refresh_access() {
            return Ok(());
        }
        // A stream is defined before it gets routes, so a fresh catalog has it if it exists.
        let fresh = self.catalog().await?;
        for route in routes {
            match stray(&fresh, &route) {
                // Only a later revision can replace the route without a gap.
                Some((revision, Some(stream))) => {
                    return self.define(&Stream { revision: revision + 1, ..stream.clone() }).await;
                }
                Some((_, None)) => {
                    info!(filter = %route.filter, "removes a route to a stream that no longer exists");
                    self.node.dist.remove(vec![route]).await.map_err(|error| AskError::Failed(error.to_string()))?;
                }
                None => {}
            }
        }
        Ok(())
    }
}

/// Returns the revision of a route that is newer than its stream, or that leads to another stream with the same name
/// and revision. Also returns the stream if a range knows it.
fn stray<'a>(catalog: &'a Catalog, route: &Route) -> Option<(u64, Option<&'a Stream>)> {
    let Receiver::Stream(to) = &route.receiver else { return None };
    let stream = catalog.streams.get(&(route.tenant.clone(), to.name.clone())).map(|view| &view.stream);
    // The stream of a deleted tenant must not get the revision of a later tenant's route.
    let stream = stream.filter(|it| Stream::revision_before(it.generation().saturating_add(1)) > to.revision);
    let is_behind = |it: &Stream| it.revision < to.revision || (it.revision == to.revision && it.id != to.id);
    stream.is_none_or(is_behind).then_some((to.revision, stream))
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::http::StatusCode;
    use base_types::{ClientId, QoS, TopicFilter};
    use hermod_data_path::testing::{Cluster, Fate, clean, publish, until};
    use mqtt_codec::Version;
    use stream_api::{Start, WorkerId};

    fn topics(filter: &str) -> Wanted {
        Wanted { topics: vec![filter.to_owned()], ..Wanted::default() }
    }

    /// Returns a node with the stream `orders`.
    async fn begin() -> (Cluster, StreamService, Stream) {
        let cluster = Cluster::start(1).await;
        let service = StreamService::new(&cluster.members[0].node, None);
        let stream = service.create(&TenantId::default(), "orders", &topics("old")).await.unwrap();
        (cluster, service, stream)
    }

    /// Changes the topics of the stream to `new`. Runs `meanwhile` once the deciding range has stored the change.
    async fn change_during(cluster: &Cluster, service: &StreamService, meanwhile: impl Future) -> AskError {
        let (range, tenant, wanted) = (&cluster.members[0].to_inboxes, TenantId::default(), topics("new"));
        range.doom("orders", Fate::Unheard);
        let interfere = async {
            until("the change is decided", || range.has_come()).await;
            meanwhile.await;
            range.release().await;
        };
        join(service.change(&tenant, "orders", &wanted), interfere).await.0.unwrap_err()
    }

    fn routed(service: &StreamService) -> Vec<String> {
        service.node.dist.stream_routes().iter().map(|route| route.filter.to_string()).collect()
    }

    #[tokio::test]
    async fn a_change_that_loses_a_quorum_after_it_was_decided_is_pending_and_completes_by_itself() {
        for loses_routes in [false, true] {
            let (cluster, service, _) = begin().await;
            let store = if loses_routes { &cluster.members[0].to_routes } else { &cluster.members[0].to_inboxes };
            let error = change_during(&cluster, &service, async { store.doom("new", Fate::Refused) }).await;
            assert!(matches!(&error, AskError::Failed(why) if why.contains("stored, but pending")), "{error:?}");
            assert_eq!(routed(&service), ["old"]);
            service.tend().await.unwrap();
            assert_eq!(routed(&service), ["new"]);
        }
    }

    #[tokio::test]
    async fn a_change_that_loses_its_quorum_before_it_is_decided_can_be_repeated() {
        let (cluster, service, Stream { tenant, name, .. }) = begin().await;
        cluster.members[0].to_inboxes.doom("new", Fate::Refused);
        let error = service.change(&tenant, &name, &topics("new")).await.unwrap_err();
        assert!(matches!(&error, AskError::Failed(why) if why.contains("may have taken effect")), "{error:?}");
        service.change(&tenant, &name, &topics("new")).await.unwrap();
        assert_eq!(routed(&service), ["new"]);
    }

    #[tokio::test]
    async fn a_departed_worker_that_can_not_be_removed_keeps_no_other_one_in_its_group() {
        let (cluster, service, stream) = begin().await;
        let (node, client) = (&service.node, ClientId::new("worker").unwrap());
        for (number, name) in [(1, "first"), (2, "second")] {
            let group = Group { name: name.to_owned(), filter: TopicFilter::new("#").unwrap() };
            let worker = (WorkerId { run: node.run, number }, &client);
            node.inbox.streams().join(&stream, &group, worker, Start::First, None).await.unwrap();
        }
        cluster.members[0].to_inboxes.doom("first", Fate::Refused);
        service.tend().await.unwrap();
        let view = node.inbox.streams().catalog(None, true).await.streams.into_values().next().unwrap();
        assert_eq!(view.groups.values().map(|group| group.workers.len()).collect::<Vec<_>>(), [1, 0]);
    }

    #[tokio::test]
    async fn a_decided_change_that_another_one_overtakes_is_partly_applied() {
        let (cluster, service, Stream { tenant, name, .. }) = begin().await;
        let overtake = async { service.change(&tenant, &name, &topics("later")).await.unwrap() };
        let error = change_during(&cluster, &service, overtake).await;
        assert!(matches!(error, AskError::Status(StatusCode::FAILED_DEPENDENCY, _)), "{error:?}");
        assert_eq!(routed(&service), ["later"]);
    }

    #[tokio::test]
    async fn the_deletion_of_a_group_that_a_worker_has_just_joined_is_partly_applied() {
        let cluster = Cluster::start_spread(1).await;
        let (node, client) = (&cluster.members[0].node, ClientId::new("worker").unwrap());
        let service = StreamService::new(node, None);
        let stream = service.create(&TenantId::default(), "orders", &topics("#")).await.unwrap();
        let group = Group { name: "g".to_owned(), filter: TopicFilter::new("#").unwrap() };
        let worker = (WorkerId { run: node.run, number: 1 }, &client);
        node.inbox.streams().join(&stream, &group, worker, Start::First, Some(3)).await.unwrap();
        let error = service.delete_group(&stream, &group).await.unwrap_err();
        assert!(matches!(error, AskError::Status(StatusCode::FAILED_DEPENDENCY, _)), "{error:?}");
    }

    #[tokio::test]
    async fn two_definitions_with_one_revision_are_replaced_by_a_later_one() {
        for (id, stage) in [(1, Stage::Open), (2, Stage::Open), (1, Stage::Deleted)] {
            let cluster = Cluster::start_spread(1).await;
            let (node, tenant) = (&cluster.members[0].node, TenantId::default());
            let (service, streams) = (StreamService::new(node, None), node.inbox.streams());
            let new = |id, filter| {
                successor(&Catalog::default(), (&tenant, "t"), StreamId::new(id), topics(filter).new_stream().unwrap())
            };
            streams.decide(&Stream { stage, ..new(id, "one") }).await.unwrap();
            // Only the range of partition 0 refuses the second definition.
            streams.spread(&new(1, "other")).await.unwrap_err();
            service.tend().await.unwrap();
            let all = streams.definitions(None).await.unwrap();
            assert_eq!((all[0].revision, all[0].stage), (2, Stage::Open));
            assert_eq!(all, vec![all[0].clone(); 8]);
            assert_eq!(routed(&service), [all[0].settings.filters[0].as_str()]);
        }
    }

    #[tokio::test]
    async fn a_route_to_another_stream_with_the_same_name_and_revision_is_removed() {
        let (_cluster, service, stream) = begin().await;
        let other = Stream { id: StreamId::new(1), settings: topics("other").new_stream().unwrap(), ..stream };
        service.node.dist.add(service.node.dist.routes_of(&other)).await.unwrap();
        service.tend().await.unwrap();
        assert_eq!(routed(&service), ["old"]);
    }

    /// Reports that the tenant was deleted, although the ranges still have its streams.
    fn know_deletion(service: &StreamService) {
        service.node.inbox.streams().set_generations(Arc::new([(TenantId::default(), 1)].into()));
    }

    /// Returns the names of the streams that the ranges have, whichever generation they belong to.
    async fn stored(service: &StreamService) -> Vec<String> {
        let catalog = service.catalog().await.unwrap();
        let all = catalog.streams.values().map(|view| &view.stream).chain(&catalog.revived);
        all.filter(|stream| stream.stage != Stage::Deleted).map(|stream| stream.name.clone()).collect()
    }

    #[tokio::test]
    async fn a_revived_stream_is_hidden_at_once_and_then_removed() {
        let (_cluster, service, Stream { tenant, name, .. }) = begin().await;
        know_deletion(&service);
        let streams = service.node.inbox.streams();
        assert_eq!(streams.find(&tenant, &name).await, Ok(None));
        assert_eq!(streams.definitions(None).await, Ok(Vec::new()));
        assert!(existing(&service.catalog().await.unwrap(), &tenant, &name).is_err());
        let own = service.create(&tenant, "own", &topics("new")).await.unwrap();
        assert!(!own.exceeds(&own.settings.filters[0]));
        for _ in 0..2 {
            service.tend().await.unwrap();
        }
        assert_eq!(stored(&service).await, ["own"]);
        assert_eq!(routed(&service), ["new"]);
    }

    #[tokio::test]
    async fn a_revived_stream_neither_wins_its_name_nor_stays_as_a_copy() {
        let (cluster, service, Stream { tenant, name, .. }) = begin().await;
        service.change(&tenant, &name, &topics("secret")).await.unwrap();
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        publisher.publish(publish("secret", "old", QoS::AtLeastOnce, 1)).await;
        assert_eq!(existing(&service.catalog().await.unwrap(), &tenant, &name).unwrap().messages, 1);
        know_deletion(&service);
        let revived = service.catalog().await.unwrap().revived;
        let new = service.create(&tenant, &name, &topics("new")).await.unwrap();
        // The removal may come late.
        service.remove_revived(&revived[0]).await;
        assert_eq!(stored(&service).await, ["orders"]);
        let catalog = service.catalog().await.unwrap();
        let view = existing(&catalog, &tenant, &name).unwrap();
        assert_eq!((&view.stream, view.messages), (&new, 0));
    }

    /// Reports that the routes of the first node come from a recovery that is about to be undone.
    fn undo_recovery(cluster: &Cluster) {
        let member = &cluster.members[0];
        let recovered = RangeId { id: 0, lineage: 1, epoch: 1 }.recovered(member.node.clock.wall(), 0, 1);
        *member.to_routes.id.lock() = Some(recovered);
        *member.to_routes.outlasted.lock() = Some(recovered);
    }

    #[tokio::test]
    async fn a_deletion_from_a_recovery_that_is_being_undone_neither_removes_nor_replaces_a_stream() {
        let (cluster, service, stream) = begin().await;
        undo_recovery(&cluster);
        know_deletion(&service);
        service.remove_revived(&stream).await;
        assert!(service.create(&stream.tenant, &stream.name, &topics("new")).await.is_err());
        assert_eq!(service.node.inbox.streams().catalog(None, true).await.revived, [stream]);
    }

    #[tokio::test]
    async fn a_definition_from_a_recovery_that_is_being_undone_reaches_no_other_range() {
        let cluster = Cluster::start_spread(1).await;
        let service = StreamService::new(&cluster.members[0].node, None);
        let stream = service.create(&TenantId::default(), "orders", &topics("old")).await.unwrap();
        let streams = service.node.inbox.streams();
        let deleted = Stream { revision: stream.revision + 1, stage: Stage::Deleted, ..stream };
        streams.decide(&deleted).await.unwrap();
        undo_recovery(&cluster);
        assert!(service.tend().await.is_err() && service.catalog().await.is_err());
        assert_eq!(streams.catalog(None, true).await.unfinished.len(), 1);
    }

    #[tokio::test]
    async fn a_deletion_from_sessions_whose_recovery_is_being_undone_removes_no_route() {
        let (cluster, service, stream) = begin().await;
        let member = &cluster.members[0];
        let deleted = Stream { revision: stream.revision + 1, stage: Stage::Deleted, ..stream };
        member.node.inbox.streams().define(&deleted).await.unwrap();
        let recovered = RangeId { id: 0, lineage: 1, epoch: 1 }.recovered(member.node.clock.wall(), 0, 1);
        *member.to_inboxes.id.lock() = Some(recovered);
        *member.to_routes.outlasted.lock() = Some(recovered);
        assert!(service.tend().await.is_err() && service.catalog().await.is_err());
        assert_eq!(routed(&service), ["old"]);
        *member.to_routes.outlasted.lock() = None;
        service.tend().await.unwrap();
        assert!(routed(&service).is_empty());
    }

    #[tokio::test]
    async fn a_size_limit_from_a_recovery_that_is_being_undone_removes_no_message() {
        let (cluster, service, stream) = begin().await;
        let mut publisher = cluster.connect(0, clean(Version::V5, "publisher")).await;
        for id in 1..=3 {
            publisher.publish(publish("old", "live", QoS::AtLeastOnce, id)).await;
            cluster.skip(Duration::from_millis(10));
        }
        let (streams, settings) = (service.node.inbox.streams(), Settings { max_bytes: 1, ..stream.settings.clone() });
        streams.define(&Stream { revision: stream.revision + 1, settings, ..stream }).await.unwrap();
        let messages = async || streams.catalog(None, true).await.streams.values().next().unwrap().messages;
        undo_recovery(&cluster);
        assert!(service.trim().await.is_err());
        assert_eq!(messages().await, 3);
        *cluster.members[0].to_routes.outlasted.lock() = None;
        service.trim().await.unwrap();
        assert!(messages().await < 3);
    }

    #[tokio::test]
    async fn a_node_that_can_not_read_the_deletions_removes_no_stream() {
        let (_cluster, service, _) = begin().await;
        service.node.refresh_access_with(|| false);
        know_deletion(&service);
        service.tend().await.unwrap();
        assert_eq!(stored(&service).await, ["orders"]);
        assert_eq!(routed(&service), ["old"]);
    }

    #[tokio::test]
    async fn a_route_of_a_later_tenant_does_not_adopt_a_revived_stream() {
        let (_cluster, service, old) = begin().await;
        let settings = topics("new").new_stream().unwrap();
        let lost = Stream { id: StreamId::new(1), revision: Stream::revision_before(1) + 1, settings, ..old.clone() };
        service.node.dist.add(service.node.dist.routes_of(&lost)).await.unwrap();
        service.tend().await.unwrap();
        assert_eq!(service.node.inbox.streams().definitions(None).await, Ok(vec![old]));
    }

    fn add(catalog: &mut Catalog, (tenant, number): (&TenantId, usize), stage: Stage, settings: Settings) {
        let (tenant, name) = (tenant.clone(), number.to_string());
        let stream =
            Stream { tenant: tenant.clone(), name: name.clone(), id: StreamId::new(1), revision: 1, stage, settings };
        let (groups, details) = Default::default();
        let view = StreamView { stream, partitions: 0, messages: 0, bytes: 0, oldest: None, groups, details };
        catalog.streams.insert((tenant, name), view);
    }

    #[test]
    fn copies_have_a_limit_of_their_own() {
        let [busy, quiet] = ["busy", "quiet"].map(|name| TenantId::new(name).unwrap());
        let mut catalog = Catalog::default();
        let limits = [(0..COPIES_OF_TENANT_MAX, [false, true]), (COPIES_OF_TENANT_MAX..COPIES_MAX, [false, false])];
        for (numbers, has_room) in limits {
            for number in numbers {
                add(&mut catalog, (&busy, number), Stage::Open, Settings::default());
            }
            assert_eq!([&busy, &quiet].map(|tenant| check_copy_count(&catalog, tenant).is_ok()), has_room);
            assert!(check_count(&catalog, &busy).is_ok());
        }
    }

    #[tokio::test]
    async fn a_copy_gets_filters_only_within_the_limit_of_streams() {
        let (_cluster, service, stream) = begin().await;
        let streams = service.node.inbox.streams();
        for number in 0..OF_TENANT_MAX {
            let settings = if number == 0 { Settings::default() } else { stream.settings.clone() };
            let (name, id) = (number.to_string(), StreamId::new(number as u64));
            streams.define(&Stream { name, id, settings, ..stream.clone() }).await.unwrap();
        }
        let error = service.change(&stream.tenant, "0", &topics("new")).await.unwrap_err();
        assert!(error.to_string().contains("64 streams"), "{error}");
    }

    #[test]
    fn deleted_streams_count_only_against_their_own_tenant() {
        let [busy, quiet] = ["busy", "quiet"].map(|name| TenantId::new(name).unwrap());
        let mut catalog = Catalog::default();
        for number in 0..STREAMS_MAX {
            assert!(check_count(&catalog, &busy).is_ok());
            add(&mut catalog, (&busy, number), Stage::Deleted, topics("#").new_stream().unwrap());
        }
        assert_eq!([&busy, &quiet].map(|tenant| check_count(&catalog, tenant).is_ok()), [false, true]);
    }
}
