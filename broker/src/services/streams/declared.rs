//! Creates the missing streams of the configuration file. It changes none, because the files of the nodes may differ.
//!
//! A node accepts no clients while it is creating such a stream. One that can't be created raises an alarm instead.

use super::{LOOK_EVERY, OF_TENANT_MAX, STREAMS_MAX, StreamService, existing};
use base_types::TenantId;
use dist_worker::api::{Receiver, Route};
use hermod_data_path::delivery::confirmation::BOUND;
use management::words::size;
use management::{AskError, Condition};
use node_config::{DeclaredStream, NodeConfig, override_setting};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;
use stream_api::Settings;
use tokio::time::{Instant, sleep};
use tracing::warn;

/// Time for which the start of a node waits for a range that does not answer, or for the other nodes' log format.
const START_WAIT: Duration = Duration::from_secs(15);
/// Time between two attempts to create a stream that was refused.
const RETRY_EVERY: Duration = Duration::from_secs(5);

/// Streams of the configuration, which this node creates once for each cluster and tenant.
pub(crate) struct Declared {
    service: StreamService,
    all: Vec<DeclaredStream>,
    /// Lineage of the cluster to which `pending` refers.
    cluster: Option<u64>,
    /// Deletions of tenants to which `pending` refers.
    deletions: Arc<HashMap<TenantId, BTreeMap<u64, u64>>>,
    /// Streams that this node has not found or created yet, each with the cause for which the last attempt has failed.
    pending: Vec<(DeclaredStream, Option<AskError>)>,
    /// Cause of the current alarm.
    reported: Option<String>,
}

fn shown(DeclaredStream { tenant, name, .. }: &DeclaredStream) -> String {
    if *tenant == TenantId::default() { name.clone() } else { format!("{}/{name}", tenant.as_str()) }
}

impl Declared {
    pub(crate) fn new(service: StreamService, all: Vec<DeclaredStream>) -> Self {
        let (deletions, pending) = (Arc::default(), all.iter().map(|stream| (stream.clone(), None)).collect());
        Self { service, all, cluster: None, deletions, pending, reported: None }
    }

    /// Begins again with the streams that are gone, because this node has joined another cluster, or their tenant was
    /// deleted.
    fn notice_losses(&mut self) {
        let node = &self.service.node;
        let cluster = node.dist.lineage().map(|group| group.lineage);
        let has_moved = cluster.is_some_and(|now| self.cluster.replace(now).is_some_and(|before| before != now));
        let before = std::mem::replace(&mut self.deletions, node.tenants.deleted.load_full());
        let is_lost = |it: &DeclaredStream| has_moved || before.get(&it.tenant) != self.deletions.get(&it.tenant);
        self.pending.retain(|(stream, _)| !is_lost(stream));
        self.pending.extend(self.all.iter().filter(|it| is_lost(it)).map(|stream| (stream.clone(), None)));
    }

    /// The streams of a disabled tenant wait until it is enabled, because the tenant may have been deleted.
    fn is_wanted(&self, stream: &DeclaredStream) -> bool {
        self.service.node.tenants.settings(&stream.tenant).enabled
    }

    /// Returns the wanted streams that get no messages, with the last errors.
    fn missing(&self) -> impl Iterator<Item = &(DeclaredStream, Option<AskError>)> {
        let routes = self.service.node.dist.stream_routes();
        self.pending.iter().filter(move |(stream, _)| {
            let leads_to_it = |route: &Route| {
                route.tenant == stream.tenant
                    && matches!(&route.receiver, Receiver::Stream(to) if to.name == stream.name)
            };
            self.is_wanted(stream) && !routes.iter().any(leads_to_it)
        })
    }

    /// Returns when each stream exists or is refused, or when the store has not answered for [`START_WAIT`].
    pub(crate) async fn create_before_serving(&mut self) {
        let until = Instant::now() + START_WAIT;
        let is_undecided = |error: &Option<AskError>| matches!(error, None | Some(AskError::Failed(_)));
        while self.missing().any(|(_, error)| is_undecided(error)) && Instant::now() < until {
            self.try_all().await;
            sleep(BOUND).await;
        }
        self.report();
    }

    /// Goes on with the remaining streams, and warns of those that differ from the file. Never returns.
    pub(crate) async fn run(mut self) {
        while !self.all.is_empty() {
            self.try_all().await;
            self.report();
            sleep(if self.reported.is_some() { RETRY_EVERY } else { LOOK_EVERY }).await;
        }
        std::future::pending().await
    }

    /// Makes one attempt to create each wanted stream.
    pub(crate) async fn try_all(&mut self) {
        self.notice_losses();
        // If the store fails for one stream, it would for the others.
        let mut failure = None;
        for (stream, _) in std::mem::take(&mut self.pending) {
            let error = match &failure {
                _ if !self.is_wanted(&stream) => None,
                Some(failure) => Some(AskError::Failed(String::clone(failure))),
                None => match self.create(&stream).await {
                    Ok(()) => continue,
                    Err(error) => Some(error),
                },
            };
            if let Some(AskError::Failed(why)) = &error {
                failure = Some(why.clone());
            }
            self.pending.push((stream, error));
        }
    }

    /// Creates a stream unless it exists. Only [`AskError::Failed`] may end by itself.
    async fn create(&self, stream: &DeclaredStream) -> Result<(), AskError> {
        let (service, DeclaredStream { tenant, name, wanted }) = (&self.service, stream);
        let Err(error) = service.create(tenant, name, wanted).await else { return Ok(()) };
        if matches!(error, AskError::Failed(_)) || !service.node.inbox.streams().are_known() {
            return Err(AskError::Failed(error.to_string()));
        }
        // Another node may have created it at the same time.
        let catalog = service.catalog().await?;
        let found = &existing(&catalog, tenant, name).map_err(|_| error)?.stream;
        if wanted.new_stream().is_ok_and(|settings| settings != found.settings) {
            warn!(
                tenant = tenant.as_str(),
                stream = name,
                "the stream {name} of the configuration is not applied: it exists with other settings; \
                 `hermod stream change` changes them"
            );
        }
        service.announce(found).await
    }

    fn report(&mut self) {
        let missing: Vec<_> =
            self.missing().filter_map(|(stream, error)| Some((shown(stream), error.as_ref()?))).collect();
        let cause = missing.first().map(|(name, error)| {
            let more = if missing.len() > 1 { format!(" and {} more", missing.len() - 1) } else { String::new() };
            format!("messages are not stored, because the declared stream {name}{more} can't be created: {error}")
        });
        let conditions = &self.service.node.conditions;
        match &cause {
            Some(cause) => conditions.set_because(Condition::StreamMissing, cause.clone()),
            None => drop(conditions.set(Condition::StreamMissing, false)),
        }
        if let (Some(cause), None) = (&cause, &self.reported) {
            warn!("{cause}");
        }
        self.reported = cause;
    }
}

/// Returns the tenant, name and settings of each stream in a configuration.
pub(crate) fn definitions(config: &NodeConfig) -> Vec<(TenantId, String, Settings)> {
    let define = |it: &DeclaredStream| Some((it.tenant.clone(), it.name.clone(), it.wanted.new_stream().ok()?));
    config.streams.0.iter().filter_map(define).collect()
}

/// Returns why streams of a configuration won't be created, as far as the file and this machine's disk show.
pub(crate) fn warnings(config: &NodeConfig) -> Vec<String> {
    let (all, mut sizes, mut warnings) = (&config.streams.0, BTreeMap::<_, Vec<u64>>::new(), Vec::new());
    for stream in all {
        sizes.entry(&stream.tenant).or_default().extend(stream.wanted.new_stream().map(|settings| settings.max_bytes));
    }
    let total = |sizes: &[u64]| sizes.iter().fold(0, |sum: u64, size| sum.saturating_add(*size));
    if all.len() > STREAMS_MAX {
        warnings.push(format!("streams: a cluster can have {STREAMS_MAX} streams, but there are {}", all.len()));
    }
    for (tenant, sizes) in &sizes {
        let mut settings = config.tenant.clone();
        for (name, value) in config.tenants.0.iter().filter(|(id, _)| id == *tenant).flat_map(|(_, values)| values) {
            // Loading the configuration has checked the values.
            drop(override_setting(&mut settings, name, value, false));
        }
        let (tenant, count, bytes, quota) = (tenant.as_str(), sizes.len(), total(sizes), settings.total_session_bytes);
        if count > OF_TENANT_MAX {
            warnings.push(format!("streams: a tenant can have {OF_TENANT_MAX} streams, but {tenant:?} has {count}"));
        }
        if (1..bytes).contains(&quota) {
            let (bytes, quota) = (size(bytes), size(quota));
            warnings.push(format!(
                "streams: those of the tenant {tenant:?} need {bytes}, but TotalPersistentSessionSpaceBytes is {quota}"
            ));
        }
    }
    // The data directory may not exist yet.
    let directory = std::path::absolute(&config.data_dir).unwrap_or_default();
    let disk = directory.ancestors().find_map(|path| rustix::fs::statvfs(path).ok());
    let needed = total(&sizes.into_values().flatten().collect::<Vec<_>>()).saturating_mul(2);
    if let Some(disk) = disk.map(|disk| disk.f_blocks.saturating_mul(disk.f_frsize)).filter(|disk| *disk < needed) {
        let (needed, disk) = (size(needed), size(disk));
        warnings
            .push(format!("streams: with up to three nodes, each needs {needed} for them, but this disk has {disk}"));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use stream_api::Wanted;

    #[test]
    fn a_check_of_the_configuration_names_each_limit_that_its_streams_exceed() {
        let found = |count: usize, size: &str, quota| {
            let wanted = Wanted { topics: vec!["#".into()], max_size: Some(size.into()), ..Wanted::default() };
            let stream =
                |n: usize| DeclaredStream { tenant: TenantId::default(), name: n.to_string(), wanted: wanted.clone() };
            let mut config = NodeConfig::default();
            (config.streams.0, config.tenant.total_session_bytes) = ((0..count).map(stream).collect(), quota);
            warnings(&config).join("\n")
        };
        assert_eq!(found(64, "1MB", 64_000_000), "");
        for (found, expected) in [
            (found(65, "1MB", 0), "a tenant can have 64"),
            (found(1025, "1MB", 0), "a cluster can have 1024"),
            (found(2, "1MB", 1_500_000), "TotalPersistentSessionSpaceBytes"),
            (found(1, "900000TB", 0), "this disk has"),
        ] {
            assert!(found.contains(expected), "{found}");
        }
    }
}
