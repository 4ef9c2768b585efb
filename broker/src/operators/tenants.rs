//! Shows the tenants to operators, as a list and as metrics, and deletes the data of one.

use super::{Nodes, ending};
use crate::services::deleted_data;
use crate::services::editor::Editor;
use crate::services::errors::refused;
use crate::services::tenants::{TenantData, begin_deletion, confirm_deletion, finish_deletion};
use base_types::{Message, QoS, TenantId};
use bytes::Bytes;
use futures_util::future::join_all;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::tenants::Tenant;
use hermod_data_path::tenants::quotas::{Quota, Shortage};
use hermod_data_path::tenants::usage::{Tally, Traffic};
use management::AskError;
use management::model::{self, DeletedTenant, EndedSessions, QuotaUse};
use metadata_store::{Store, Table};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use telemetry::{Samples, table};
use tokio::time::{Instant, timeout};

/// Maximum number of tenants that have metrics of their own.
const LABELLED_MAX: usize = 100;
/// Number of sessions or retained messages that are deleted together.
const AT_ONCE: usize = 1024;
/// Time for which enabling a tenant waits for its declared streams and its bridges.
const PREPARES_WITHIN: Duration = Duration::from_secs(3);
/// Time after which a step of a deletion ends, although data is left. The next request continues.
const STEP_WITHIN: Duration = Duration::from_secs(3);

fn id(name: String) -> Result<TenantId, AskError> {
    TenantId::new(name).map_err(|error| refused(format_args!("this is no name of a tenant: {error}")))
}

fn failed(error: impl ToString) -> AskError {
    AskError::Failed(error.to_string())
}

/// Deletes all retained messages of a tenant.
async fn delete_retained(node: &Node, store: &Store, tenant: &TenantId) -> Result<(), AskError> {
    let mut after = None;
    loop {
        let (topics, from) =
            (node.retain.topics(tenant, after.as_ref(), AT_ONCE).map_err(failed)?, node.newest_order());
        let Some(last) = topics.last().cloned() else { return Ok(()) };
        confirm_deletion(store, tenant).await?;
        let deletions = topics.into_iter().map(|topic| {
            let (payload, properties, qos) = (Bytes::new(), Bytes::new(), QoS::AtMostOnce);
            let empty = Message { topic, payload, qos, retain: true, properties, expires_at: None, publisher: None };
            node.retain.retain(tenant, Arc::new(empty), from)
        });
        // The caller finds out whether any message is left.
        join_all(deletions).await;
        after = Some(last);
    }
}

/// Returns the id of a tenant that may be deleted.
fn deletable(name: String) -> Result<TenantId, AskError> {
    let why = "the default tenant can't be deleted; delete its sessions and retained messages instead";
    Some(id(name)?).filter(|id| *id != TenantId::default()).ok_or_else(|| refused(why))
}

impl Nodes {
    fn describe(&self, tenant: &Tenant) -> model::Tenant {
        let (all, settings) = (tenant.meter.tally().all, tenant.settings());
        let used = |quota: Quota| {
            Some(QuotaUse { name: quota.name().to_owned(), used: all[quota], limit: quota.limit(&settings)? })
        };
        let mut quotas: Vec<_> = Quota::ALL.into_iter().filter_map(used).collect();
        quotas.sort_by_key(|quota| Reverse(quota.percent()));
        model::Tenant {
            name: tenant.id.as_str().to_owned(),
            is_enabled: settings.enabled,
            clients: all[Quota::Connections],
            sessions: all[Quota::Sessions],
            subscriptions: all.subscriptions(),
            retained_messages: all[Quota::RetainTopics],
            stored_bytes: all.stored_bytes(),
            received_per_second: all[Traffic::ReceivedPerSecond],
            sent_per_second: all[Traffic::SentPerSecond],
            quotas,
            settings: self.services.tenants.overrides(&tenant.id),
        }
    }

    /// Returns the tenants that have users, tokens, bans, streams or bridges. They may have nothing else.
    fn named_tenants(&self) -> BTreeSet<TenantId> {
        let of_users = self.metadata.view().read(|tables| tables.tenants(Table::Users, usize::MAX)).unwrap_or_default();
        let tokens = self.services.tokens.list(&TenantId::default()).into_iter().map(|token| token.tenant);
        let bans = self.services.bans.list_all().into_iter().map(|ban| ban.tenant);
        let names = tokens.chain(bans).flatten();
        let of_streams = self.node.dist.stream_routes().into_iter().map(|route| route.tenant);
        let others = of_streams.chain(self.services.bridges.tenants()).chain(of_users);
        names.filter_map(|name| TenantId::new(name).ok()).chain(others).collect()
    }

    /// Returns a tenant of which the cluster has anything. The census may not have counted its data yet.
    fn existing(&self, id: &TenantId) -> Result<Arc<Tenant>, AskError> {
        let Node { tenants, inbox, retain, .. } = &*self.node;
        let exists = || inbox.count_of(id) > 0 || retain.usage_of(id).topics > 0 || self.named_tenants().contains(id);
        let why = || format!("the tenant {:?} has no clients, no data and no settings", id.as_str());
        tenants.known(id).or_else(|| exists().then(|| tenants.find(id))).ok_or_else(|| AskError::absent(why()))
    }

    pub(super) fn tenants(&self) -> Vec<model::Tenant> {
        let mut all: Vec<_> = self.named_tenants().iter().map(|id| self.node.tenants.find(id)).collect();
        let is_gone = |it: &Arc<Tenant>| self.services.tenants.is_deleted(&it.id) && !it.meter.tally().all.is_in_use();
        all.extend(self.node.tenants.all().into_iter().filter(|tenant| !is_gone(tenant)));
        all.sort_by(|a, b| a.id.cmp(&b.id));
        all.dedup_by(|a, b| a.id == b.id);
        all.iter().map(|tenant| self.describe(tenant)).collect()
    }

    pub(super) fn tenant(&self, name: String) -> Result<model::Tenant, AskError> {
        Ok(self.describe(&*self.existing(&id(name)?)?))
    }

    pub(super) async fn change_tenant(
        &self,
        editor: &Editor<'_>,
        name: String,
        changes: BTreeMap<String, Option<String>>,
    ) -> Result<model::Tenant, AskError> {
        let id = id(name)?;
        if let Some(quota) = self.services.tenants.quota_after(&id, &changes) {
            self.services.streams.check_quotas(|tenant| (*tenant == id).then_some(quota))?;
        }
        let is_enabled = || self.node.tenants.settings(&id).enabled;
        let was_enabled = is_enabled();
        self.services.tenants.change(editor, &id, changes, Box::pin(self.data_of(&id))).await?;
        if !was_enabled && is_enabled() {
            // The change itself needs no quorum, and must not fail for the lack of one.
            drop(timeout(PREPARES_WITHIN, Box::pin(self.services.prepare_tenant(&id))).await);
        }
        // A tenant without data is forgotten with its last setting.
        Ok(self.describe(&self.node.tenants.find(&id)))
    }

    async fn data_of(&self, id: &TenantId) -> Result<TenantData, AskError> {
        let Node { inbox, retain, .. } = &*self.node;
        inbox.linearize().await.map_err(failed)?;
        retain.fresh().await.map_err(failed)?;
        let has_data = inbox.count_of(id) > 0
            || retain.usage_of(id).topics > 0
            || !self.services.bridges.stored_of(id).is_empty()
            || self.has_streams(id).await?;
        Ok(if has_data { TenantData::Possible } else { TenantData::Absent })
    }

    pub(super) async fn disable_tenant(&self, editor: &Editor<'_>, name: String) -> Result<(), AskError> {
        let id = deletable(name)?;
        self.existing(&id)?;
        let what = format!("delete the tenant {:?}", id.as_str());
        let begun = editor.edit(&what, |draft| {
            begin_deletion(draft, &id);
            Ok(())
        });
        begun.await
    }

    pub(super) async fn end_sessions_of_tenant(&self, name: String) -> Result<u64, AskError> {
        let (id, until) = (deletable(name)?, Instant::now() + STEP_WITHIN);
        let (mut ended, mut after) = (0, None);
        while Instant::now() < until {
            let sessions = self.node.inbox.list(&id, after.as_ref(), AT_ONCE);
            let Some(last) = sessions.last() else { break };
            after = Some(last.inbox.client.clone());
            confirm_deletion(&self.metadata.store, &id).await?;
            let clients = sessions.iter().map(|session| session.inbox.client.as_str().to_owned()).collect();
            match ending::end_sessions(&self.node, &id, clients).await {
                Some(EndedSessions::All(some) | EndedSessions::Partly { ended: some, .. }) => {
                    ended += some.len() as u64
                }
                None => break,
            }
        }
        Ok(ended)
    }

    /// Returns the generation of a later tenant with this name, or `None` if a retained message has arrived meanwhile.
    async fn begin_generation(&self, id: &TenantId) -> Result<Option<u32>, AskError> {
        if !self.node.retain.has_generations() {
            return Ok(Some(0));
        }
        let latest = self.services.streams.catalog().await?.generation(id);
        self.node.retain.begin_generation(id, latest).await.map_err(failed)
    }

    pub(super) async fn delete_tenant(&self, editor: &Editor<'_>, name: String) -> Result<DeletedTenant, AskError> {
        let (id, node, store) = (deletable(name)?, &self.node, &*self.metadata.store);
        confirm_deletion(store, &id).await?;
        node.inbox.linearize().await.map_err(failed)?;
        // In this order, a recovery in between can't pair its Raft group with the higher count of the one before.
        let groups = node.inbox.lineages();
        let below = node.inbox.next_incarnations();
        // The counts that follow must include each session with a lower number.
        node.inbox.linearize().await.map_err(failed)?;
        node.retain.fresh().await.map_err(failed)?;
        let before = node.retain.usage_of(&id).topics;
        if node.inbox.count_of(&id) == 0 {
            timeout(STEP_WITHIN, delete_retained(node, store, &id)).await.unwrap_or(Ok(()))?;
            node.retain.fresh().await.map_err(failed)?;
        }
        let left = node.retain.usage_of(&id).topics;
        let is_unfinished = node.inbox.count_of(&id) > 0 || left > 0;
        let mut streams = 0;
        if !is_unfinished {
            streams = self.delete_streams(&id).await?;
            let Some(generation) = self.begin_generation(&id).await? else {
                return Ok(DeletedTenant { sessions: 0, streams, retained_messages: before, is_unfinished: true });
            };
            self.services.bridges.remove_tenant(editor, &id).await?;
            let what = format!("delete the users of the tenant {:?}", id.as_str());
            let finished = editor.edit(&what, |draft| {
                finish_deletion(draft, &id)?;
                deleted_data::record(draft, &id, (&groups, &below), generation);
                Ok(())
            });
            finished.await?;
        }
        Ok(DeletedTenant { sessions: 0, streams, retained_messages: before.saturating_sub(left), is_unfinished })
    }
}

/// Adds the metrics of the tenants. Those with settings of their own come first, then the others by name.
#[allow(clippy::cast_precision_loss, reason = "Prometheus knows only floats")]
pub(super) fn read(node: &Node, out: &mut Samples) {
    let mut tenants: Vec<Arc<Tenant>> = node.tenants.all();
    tenants.sort_by_cached_key(|it| (it.id != TenantId::default(), !node.tenants.is_configured(it), it.id.clone()));
    for tenant in tenants.iter().take(LABELLED_MAX) {
        let (name, meter, settings) = (tenant.id.as_str(), &tenant.meter, tenant.settings());
        let Tally { own, all, .. } = *meter.tally();
        for (metric, value) in [
            (&table::TENANT_CLIENTS, own[Quota::Connections]),
            (&table::TENANT_RECEIVED, meter.sum(|it| &it.received)),
            (&table::TENANT_SENT, meter.sum(|it| &it.sent)),
            (&table::TENANT_RECEIVED_BYTES, meter.sum(|it| &it.received_bytes)),
            (&table::TENANT_SENT_BYTES, meter.sum(|it| &it.sent_bytes)),
            (&table::TENANT_DROPPED, meter.sum(|it| &it.dropped)),
            (&table::TENANT_STORED_BYTES, own.stored_bytes()),
        ] {
            out.add(metric, &[name], value as f64);
        }
        out.add(&table::TENANT_SHARD_SECONDS, &[name], meter.sum(|it| &it.busy_nanos) as f64 / 1e9);
        for shortage in Shortage::all() {
            let limit =
                if let Shortage::Quota(quota) = shortage { quota.limit(&settings).map(|it| (quota, it)) } else { None };
            if let Some((quota, limit)) = limit {
                out.add(&table::TENANT_QUOTA_USED, &[name, quota.name()], all[quota] as f64 / limit as f64);
            }
            let refusals = tenant.refusals(shortage);
            if refusals > 0 || limit.is_some() {
                out.add(&table::TENANT_REFUSALS, &[name, shortage.setting()], refusals as f64);
            }
        }
    }
}
