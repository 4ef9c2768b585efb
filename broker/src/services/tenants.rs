//! Changes the settings of single tenants, which all nodes share, and applies them to this node. They win over those in
//! the configuration file.

use super::Parts;
use super::census::COUNT_EVERY;
use super::editor::{DELETED, Editor, REUSED, deletion_of};
use super::errors::refused;
use crate::metadata::enabled::{ENABLED, disables};
use base_cluster::Cluster;
use base_kv_api::KvError;
use base_types::{TenantId, WallMs, shell};
use hermod_data_path::delivery::node::Node;
use hermod_data_path::tenants::groups::{Groups, LABEL};
use hermod_data_path::tenants::quotas::Quota;
use inbox_store::TenantLimits;
use management::AskError;
use management::Condition;
use management::ask::ENABLED_AS_NEW;
use metadata_store::{Draft, Key, Row, Scope, Store, Table, Tables, View};
use mqtt_session::Settings;
use node_config::{
    NodeConfig, Overrides, PACKET_BETWEEN_NODES, SettingError, override_setting, plain_setting, setting_name,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

/// Gossip key of [`ForClients`].
const FOR_CLIENTS: &str = "for-clients";

/// Facts that other nodes need to send clients to a node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct ForClients {
    /// Value of the node's label [`LABEL`].
    label: Option<String>,
    address: Option<String>,
    /// The node is drained, or in a standby region.
    is_drained: bool,
}

/// Settings of the tenants of the cluster.
pub(crate) struct TenantSettings {
    node: Arc<Node>,
    cluster: Option<Cluster>,
    view: Arc<View>,
    in_file: Mutex<BTreeMap<TenantId, Overrides>>,
    own: ForClients,
    /// Settings of the tenants that have their own.
    configured: Mutex<HashMap<TenantId, Arc<Settings>>>,
    /// Groups of nodes that tenants name.
    named_groups: Mutex<BTreeSet<String>>,
    /// Whether this node has learned what operators have set.
    knows_changes: AtomicBool,
}

/// Whether a tenant has sessions, retained messages or streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TenantData {
    /// A quorum has confirmed that there are none.
    Absent,
    Possible,
}

fn key(tenant: &TenantId, name: &str) -> Key {
    Key::new(Table::Settings, tenant, name)
}

fn values(rows: Vec<(Key, Row)>) -> Overrides {
    rows.into_iter().map(|(key, row)| (key.name, serde_json::from_str(&row.value).unwrap_or(row.value))).collect()
}

/// Returns the storage quota that results from the defaults, a tenant's values in the file, and those that are `set`.
/// Returns `None` if there is none, or if a value is invalid.
fn storage_quota(defaults: &Settings, in_file: Option<&Overrides>, set: &Overrides) -> Option<u64> {
    let mut settings = defaults.clone();
    let all = in_file.into_iter().chain([set]).flatten();
    for (name, value) in all.filter(|(name, _)| setting_name(name) == Quota::SessionBytes.name()) {
        override_setting(&mut settings, name, value, false).ok()?;
    }
    Quota::SessionBytes.limit(&settings)
}

/// Returns whether an operator has disabled a tenant, and makes the change depend on that.
pub(crate) fn is_disabled(draft: &mut Draft<'_>, tenant: &TenantId) -> bool {
    draft.get(&key(tenant, ENABLED)).is_some_and(|row| disables(&row.value))
}

/// Refuses to create a tenant that is disabled, even if that is committed while the change runs. The name of a deleted
/// tenant is free only if nothing is left of it: its deletion may be unfinished, or a restore may have undone it.
/// `in_file` has the tenant's own values in the configuration file.
fn refuse_if_disabled(
    draft: &mut Draft<'_>,
    tenant: &TenantId,
    in_file: Option<&Overrides>,
    data: TenantData,
) -> Result<(), AskError> {
    let in_file = in_file.into_iter().flatten().rfind(|(name, _)| setting_name(name) == ENABLED);
    let is_disabled = match draft.get(&key(tenant, ENABLED)) {
        Some(row) => disables(&row.value),
        None => in_file.is_some_and(|(_, value)| disables(&json!(value).to_string())),
    };
    let is_deleted = draft.get(&deletion_of(tenant)).is_some_and(|row| row.value == DELETED);
    let tables = [Table::Users, Table::Tokens, Table::Bans];
    let is_gone =
        is_deleted && data == TenantData::Absent && tables.iter().all(|it| draft.peek_all(*it, tenant).is_empty());
    if !is_disabled || is_gone {
        return Ok(());
    }
    let advice = match is_deleted {
        true => format!(
            "; it has data from a restore or an unfinished deletion. To keep that data, run `hermod tenant unset {} \
             Enabled`; to begin without it, delete the tenant again",
            shell(tenant.as_str())
        ),
        false => String::new(),
    };
    Err(AskError::conflict(format!("the tenant {:?} already exists, and is disabled{advice}", tenant.as_str())))
}

/// Returns whether a tenant is deleted and still disabled. Deletions are not recorded until the tables are imported.
fn deletion_stands(tables: Tables<'_>, tenant: &TenantId) -> Result<bool, KvError> {
    let is_recorded = tables.get(&deletion_of(tenant))?.is_some_and(|row| row.value == DELETED);
    let is_disabled = tables.get(&key(tenant, ENABLED))?.is_some_and(|row| disables(&row.value));
    Ok(is_disabled && (is_recorded || tables.head()?.is_none()))
}

fn deletion_stopped(tenant: &TenantId) -> AskError {
    AskError::conflict(format!(
        "the tenant {:?} was enabled while it was deleted, or its deletion is not recorded; delete it again if that is \
         still wanted",
        tenant.as_str()
    ))
}

/// Fails unless the deletion of a tenant is committed, and nobody has enabled the tenant since. Call it between listing
/// data and deleting it, so that the list has nothing of a later tenant with this name.
pub(crate) async fn confirm_deletion(store: &Store, tenant: &TenantId) -> Result<(), AskError> {
    if !Box::pin(store.catch_up()).await {
        let why = "the route store has no quorum, so this node deletes no data of the tenant; try again";
        return Err(AskError::Failed(why.to_owned()));
    }
    let committed = store.view().read_committed(|tables| deletion_stands(tables, tenant));
    // A pending change may have enabled the tenant.
    let in_force = store.view().read(|tables| deletion_stands(tables, tenant));
    match (committed, in_force) {
        (Ok(true), Ok(true)) => Ok(()),
        (Err(error), _) | (_, Err(error)) => Err(AskError::Failed(error.to_string())),
        (Ok(_), Ok(_)) => Err(deletion_stopped(tenant)),
    }
}

/// Begins to delete a tenant: disables it, removes its tokens, and keeps anybody from adding users or tokens.
pub(crate) fn begin_deletion(draft: &mut Draft<'_>, tenant: &TenantId) {
    // A pending deletion must not hit a later tenant with this name, and `latest_deletion` needs a new row.
    draft.replace(deletion_of(tenant), DELETED.to_owned(), None);
    draft.put(key(tenant, ENABLED), json!("false").to_string(), None);
    draft.clear(Table::Tokens, tenant);
    draft.mark_as_revocation();
}

/// Deletes the users, bans and settings of a tenant. It stays disabled, because its clients may have JWTs.
pub(crate) fn finish_deletion(draft: &mut Draft<'_>, tenant: &TenantId) -> Result<(), AskError> {
    if !is_disabled(draft, tenant) || draft.get(&deletion_of(tenant)).is_some_and(|row| row.value == REUSED) {
        return Err(deletion_stopped(tenant));
    }
    [Table::Users, Table::Bans, Table::Settings].into_iter().for_each(|table| draft.clear(table, tenant));
    begin_deletion(draft, tenant);
    Ok(())
}

impl TenantSettings {
    /// Puts the settings in force, before the node accepts clients.
    pub(crate) fn new(parts: Parts<'_>) -> Arc<Self> {
        let config = &parts.loaded.config;
        let label = config.cluster.labels.all().get(LABEL).cloned();
        let settings = Arc::new(Self {
            node: Arc::clone(parts.node),
            cluster: parts.membership.map(|membership| membership.cluster.clone()),
            view: Arc::clone(parts.metadata.view()),
            in_file: Mutex::new(config.tenants.0.iter().cloned().collect()),
            own: ForClients { label, address: config.cluster.client_address.clone(), is_drained: false },
            configured: Mutex::default(),
            named_groups: Mutex::default(),
            knows_changes: AtomicBool::new(false),
        });
        settings.apply(config.tenants.0.iter().map(|(id, _)| id));
        let weak = Arc::downgrade(&settings);
        settings.view.watch(Table::Settings, move |changes| {
            if let Some(settings) = weak.upgrade() {
                settings.apply(changes.iter().map(|change| &change.key.tenant));
                settings.knows_changes.store(true, Ordering::Release);
                settings.apply_queue_limits();
            }
        });
        settings
    }

    /// Applies the sections `tenantSettings` and `tenants` of a configuration that was reloaded.
    pub(crate) fn reconfigure(&self, config: &NodeConfig) {
        *self.in_file.lock() = config.tenants.0.iter().cloned().collect();
        self.node.tenants.set_defaults(config.tenant.clone());
        let own: Vec<_> = self.configured.lock().keys().cloned().collect();
        self.apply(own.iter().chain(config.tenants.0.iter().map(|(id, _)| id)));
        if self.knows_changes.load(Ordering::Acquire) {
            self.apply_queue_limits();
        }
    }

    /// Returns the storage quota that a tenant would have after a reload of the configuration.
    pub(crate) fn quota_after_reload(&self, tenant: &TenantId, config: &NodeConfig) -> Option<u64> {
        let in_file = config.tenants.0.iter().find(|(id, _)| id == tenant).map(|(_, own)| own);
        let set = values(self.view.cached(&Scope::Tenant(Table::Settings, tenant.clone())));
        storage_quota(&config.tenant, in_file, &set)
    }

    /// Returns the storage quota that a tenant would have after these changes, if they set or unset it.
    pub(crate) fn quota_after(&self, tenant: &TenantId, changes: &BTreeMap<String, Option<String>>) -> Option<u64> {
        let (name, value) = changes.iter().rfind(|(name, _)| setting_name(name) == Quota::SessionBytes.name())?;
        let set: Overrides = value.iter().map(|value| (name.clone(), value.clone())).collect();
        let defaults = Settings::clone(&self.node.tenants.defaults());
        storage_quota(&defaults, self.in_file.lock().get(tenant), &set)
    }

    /// Returns the values of a tenant that replace the defaults.
    pub(crate) fn overrides(&self, tenant: &TenantId) -> Overrides {
        self.with_file(tenant, &values(self.view.cached(&Scope::Tenant(Table::Settings, tenant.clone()))))
    }

    /// Adds the values in the configuration file to those that operators have `set`.
    fn with_file(&self, tenant: &TenantId, set: &Overrides) -> Overrides {
        let in_file = self.in_file.lock();
        let all = in_file.get(tenant).into_iter().chain([set]).flatten();
        all.map(|(name, value)| (setting_name(name), value.clone())).collect()
    }

    /// Returns whether a tenant is deleted, and has no setting except that it is disabled.
    pub(crate) fn is_deleted(&self, tenant: &TenantId) -> bool {
        self.view.cached_row(&deletion_of(tenant)).is_some_and(|row| row.value == DELETED)
            && self.overrides(tenant).len() == 1
    }

    /// Returns the time at which the name of a deleted tenant was put to use again.
    pub(crate) fn reused_at(&self, tenant: &TenantId) -> Option<WallMs> {
        self.view.cached_row(&deletion_of(tenant)).filter(|row| row.value == REUSED).map(|row| row.changed)
    }

    /// Changes settings of a tenant. `None` returns to the value in the configuration. `data` is awaited only before a
    /// deleted tenant is created again.
    pub(crate) async fn change(
        &self,
        editor: &Editor<'_>,
        tenant: &TenantId,
        changes: BTreeMap<String, Option<String>>,
        data: impl Future<Output = Result<TenantData, AskError>>,
    ) -> Result<(), AskError> {
        let mut changes: BTreeMap<_, _> =
            changes.into_iter().map(|(name, value)| (setting_name(&name), value)).collect();
        let is_new = changes.get(ENABLED).is_some_and(|value| value.as_deref() == Some(ENABLED_AS_NEW));
        if is_new {
            changes.insert(ENABLED.to_owned(), Some("true".to_owned()));
        }
        let is_deleted = self.view.cached_row(&deletion_of(tenant)).is_some_and(|row| row.value == DELETED);
        let data = if is_new && is_deleted { data.await? } else { TenantData::Possible };
        let names: Vec<&str> = changes.keys().map(String::as_str).collect();
        let what = format!("set {} for the tenant {:?}", names.join(", "), tenant.as_str());
        let changed = editor.edit(&what, |draft| {
            if is_new {
                let in_file = self.in_file.lock().get(tenant).cloned();
                refuse_if_disabled(draft, tenant, in_file.as_ref(), data)?;
            }
            self.plan(draft, tenant, &changes)
        });
        changed.await
    }

    fn plan(
        &self,
        draft: &mut Draft<'_>,
        tenant: &TenantId,
        changes: &BTreeMap<String, Option<String>>,
    ) -> Result<(), AskError> {
        let mut set = values(draft.peek_all(Table::Settings, tenant));
        for (name, value) in changes {
            let was_set = set.remove(name).is_some();
            let value = match plain_setting(name, value.as_deref().unwrap_or_default(), self.cluster.is_some()) {
                Ok(plain) => value.is_some().then_some(plain),
                Err(error) if value.is_none() && (was_set || matches!(error, SettingError::Value(_))) => None,
                Err(error) => return Err(refused(format_args!("{name}: {error}"))),
            };
            set.extend(value.clone().map(|value| (name.clone(), value)));
            match value {
                Some(value) => draft.put(key(tenant, name), json!(value).to_string(), None),
                None => _ = draft.remove(&key(tenant, name)),
            }
        }
        let settings = self.resolve(tenant, self.with_file(tenant, &set));
        // No pending change may hit a later tenant with this name, not even a revocation.
        let is_deleted = draft.get(&deletion_of(tenant)).is_some_and(|row| row.value == DELETED);
        // Without a value of its own, the tenant is enabled as soon as the configuration file says so.
        let is_reused = is_deleted && (settings.enabled || !set.contains_key(ENABLED));
        if !settings.enabled && !is_reused && changes.keys().eq([ENABLED]) {
            draft.mark_as_revocation();
            return Ok(());
        }
        if let Some(contradiction) = settings.contradictions().pop() {
            return Err(refused(contradiction));
        }
        changes.keys().for_each(|name| drop(draft.get(&key(tenant, name))));
        if is_reused {
            draft.put(deletion_of(tenant), REUSED.to_owned(), None);
        }
        Ok(())
    }

    fn resolve(&self, tenant: &TenantId, overrides: Overrides) -> Settings {
        let mut settings = Settings::clone(&self.node.tenants.defaults());
        for (name, value) in overrides {
            let Err(error) = override_setting(&mut settings, &name, &value, false) else { continue };
            let tenant = tenant.as_str();
            if name == ENABLED {
                settings.enabled = false;
                warn!(
                    tenant,
                    "the tenant {tenant:?} is disabled, because {ENABLED} is invalid ({error}); set it again"
                );
            } else {
                warn!(
                    tenant,
                    name, "this node ignores {name} of the tenant {tenant:?} ({error}); upgrade it, or unset the key"
                );
            }
        }
        // The value may have been set on a single node that has grown or was restored since.
        if self.cluster.is_some() {
            settings.max_user_payload_bytes = settings.max_user_payload_bytes.min(PACKET_BETWEEN_NODES);
        }
        settings
    }

    /// Gives these tenants their current settings, and disconnects the clients of disabled ones.
    fn apply<'a>(&self, changed: impl Iterator<Item = &'a TenantId>) {
        let mut configured = self.configured.lock();
        for id in changed.collect::<BTreeSet<_>>() {
            match self.overrides(id) {
                overrides if overrides.is_empty() && !self.in_file.lock().contains_key(id) => configured.remove(id),
                overrides => configured.insert(id.clone(), Arc::new(self.resolve(id, overrides))),
            };
        }
        self.node.tenants.configure(&configured);
        let (defaults, mut named_groups) = (self.node.tenants.defaults(), self.named_groups.lock());
        let all = configured.values().chain([&*defaults]);
        *named_groups = all.filter_map(|settings| settings.node_group.clone()).collect();
        self.update_groups(&named_groups);
        self.node.recheck_access();
    }

    /// Applies the queue limits to offline sessions too. That must wait until this node knows what operators have set.
    fn apply_queue_limits(&self) {
        let configured = self.configured.lock();
        let own = configured.iter().map(|(id, settings)| (id.clone(), settings.queue_limits())).collect();
        self.node.inbox.set_limits(TenantLimits { defaults: self.node.tenants.defaults().queue_limits(), own });
    }

    fn own(&self) -> ForClients {
        let is_drained = [Condition::Drained, Condition::Standby].into_iter().any(|it| self.node.conditions.has(it));
        ForClients { is_drained, ..self.own.clone() }
    }

    fn update_groups(&self, named: &BTreeSet<String>) {
        let group = |node: &ForClients| node.label.clone().filter(|label| named.contains(label));
        let mut groups = Groups { own: group(&self.own), ..Groups::default() };
        let mut accepting = BTreeMap::<_, Vec<_>>::new();
        if !self.own().is_drained {
            accepting.insert(groups.own.clone(), vec![self.node.run.node]);
        }
        if let Some(cluster) = &self.cluster {
            let (members, facts) = (cluster.members().borrow().clone(), cluster.facts().borrow().clone());
            for node in members.live_peers().map(|member| member.run.node) {
                let shared = facts.get(node, FOR_CLIENTS).and_then(|shared| serde_json::from_slice(shared).ok());
                let other: ForClients = shared.unwrap_or_default();
                if group(&other) != groups.own {
                    groups.strangers.insert(node);
                }
                if !other.is_drained {
                    accepting.entry(group(&other)).or_default().push(node);
                    groups.addresses.entry(group(&other)).or_default().extend(other.address.map(Into::into));
                }
            }
        }
        let of_default = (!named.is_empty()).then(|| self.node.tenants.default.settings().node_group.clone());
        groups.needed = named.iter().cloned().map(Some).chain(of_default).collect();
        for needed in groups.needed.clone() {
            match accepting.get(&needed).map(Vec::as_slice) {
                None => drop(groups.unserved.insert(needed)),
                Some(&[only]) => drop(groups.last.insert(only, needed)),
                Some(_) => {}
            }
        }
        self.node.tenants.groups.store(Arc::new(groups));
    }

    /// Follows the groups of the nodes, until `stop`.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let mut shared = ForClients::default();
        loop {
            let own = self.own();
            if let Some(cluster) = self.cluster.as_ref().filter(|_| own != shared) {
                match cluster.publish(FOR_CLIENTS, serde_json::to_vec(&own).unwrap_or_default()) {
                    Ok(()) => shared = own,
                    Err(error) => debug!(%error, "other nodes can't send clients to this one: they lack its address"),
                }
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(COUNT_EVERY) => self.update_groups(&self.named_groups.lock()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_kv_api::testing::{Inert, MemGroup};
    use base_types::{ManualClock, NodeId};
    use metadata_store::{Author, MetadataCoproc};

    #[tokio::test(start_paused = true)]
    async fn creating_a_tenant_enables_a_deleted_one_but_no_disabled_one() {
        let (clock, directory) = (Arc::new(ManualClock::new(WallMs(1_000_000))), tempfile::tempdir().unwrap());
        let [(first, first_feed), (second, second_feed)] = [Inert, Inert].map(MetadataCoproc::new);
        let group = MemGroup::new([first, second], clock.clone()).unwrap();
        let leader = Store::open(Arc::new(group.on(0)), first_feed, NodeId(1), clock.clone(), directory.path());
        let cut_off = Store::open(Arc::new(group.on(1)), second_feed, NodeId(2), clock, directory.path());
        leader.import().await.unwrap();
        assert!(cut_off.catch_up().await);
        group.hold(1);

        let (acme, editor) = (TenantId::new("acme").unwrap(), Editor::committing(&leader, None));
        let create = |draft: &mut Draft<'_>| -> Result<(), AskError> {
            refuse_if_disabled(draft, &acme, None, TenantData::Absent)?;
            draft.put(key(&acme, ENABLED), json!("true").to_string(), None);
            Ok(())
        };
        let disabled = editor.edit("disable", |draft| {
            draft.put(Key::new(Table::Users, &acme, "ann"), "{}".to_owned(), None);
            draft.put(key(&acme, ENABLED), json!("false").to_string(), None);
            Ok(())
        });
        disabled.await.unwrap();
        assert!(editor.edit("create", create).await.is_err());

        Editor::new(&cut_off, None, Author::default()).edit("create", create).await.unwrap();
        group.release(1);
        assert!(cut_off.catch_up().await);
        let mut discarded = 0;
        cut_off.commit_pending(|_| discarded += 1).await;
        assert_eq!(discarded, 1, "the pending creation is discarded");

        let begun = editor.edit("delete", |draft| {
            begin_deletion(draft, &acme);
            Ok(())
        });
        begun.await.unwrap();
        assert!(editor.edit("create", create).await.is_err(), "the tenant still has a user");
        editor.edit("delete", |draft| finish_deletion(draft, &acme)).await.unwrap();
        editor.edit("create", create).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn creating_a_tenant_is_refused_while_the_configuration_file_disables_it() {
        let (clock, directory) = (Arc::new(ManualClock::new(WallMs(1_000_000))), tempfile::tempdir().unwrap());
        let (coproc, feed) = MetadataCoproc::new(Inert);
        let group = MemGroup::new([coproc], clock.clone()).unwrap();
        let store = Store::open(Arc::new(group.on(0)), feed, NodeId(1), clock, directory.path());
        store.import().await.unwrap();

        let (acme, editor) = (TenantId::new("acme").unwrap(), Editor::committing(&store, None));
        for (value, is_set, is_refused) in [("false", false, true), ("true", false, false), ("false", true, false)] {
            let in_file = Overrides::from([(ENABLED.to_owned(), value.to_owned())]);
            if is_set {
                let enabled = editor.edit("enable", |draft| {
                    draft.put(key(&acme, ENABLED), json!("true").to_string(), None);
                    Ok(())
                });
                enabled.await.unwrap();
            }
            let created = editor
                .edit("create", |draft| refuse_if_disabled(draft, &acme, Some(&in_file), TenantData::Absent))
                .await;
            assert_eq!(created.is_err(), is_refused, "{value} {is_set}");
        }
    }

    #[test]
    fn an_unset_storage_quota_falls_back_to_the_file_and_then_to_the_default() {
        let quota = |value: &str| Overrides::from([(Quota::SessionBytes.name().to_owned(), value.to_owned())]);
        let (defaults, in_file) = (Settings { total_session_bytes: 1000, ..Settings::default() }, quota("2MB"));
        assert_eq!(storage_quota(&defaults, Some(&in_file), &quota("3000")), Some(3000));
        assert_eq!(storage_quota(&defaults, Some(&in_file), &quota("0")), None);
        assert_eq!(storage_quota(&defaults, Some(&in_file), &Overrides::new()), Some(2_000_000));
        assert_eq!(storage_quota(&defaults, None, &Overrides::new()), Some(1000));
    }
}
