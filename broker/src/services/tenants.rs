//! Changes the settings of single tenants, which all nodes share, and applies them to this node. They win over those in
//! the configuration file.

use super::Parts;
use super::census::COUNT_EVERY;
use crate::cluster::SharedSettings;
use crate::services::errors::{not_agreed, refused};
use base_cluster::Cluster;
use base_types::TenantId;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::tenants::groups::{Groups, LABEL};
use inbox_store::TenantLimits;
use management::AskError;
use management::Condition;
use mqtt_session::Settings;
use node_config::{Overrides, SettingError, override_setting, setting_name};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

/// Maximum number of values that operators have set for tenants.
pub(crate) const VALUES_MAX: usize = 10_000;
/// Separates the tenant from the name of the setting in the key of a value. No tenant contains it.
const SEPARATOR: char = '\0';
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
    pub(crate) shared: Arc<SharedSettings>,
    in_file: BTreeMap<TenantId, Overrides>,
    own: ForClients,
    /// Groups of nodes that tenants name. Locked while settings are applied, so that the latest ones win.
    named_groups: Mutex<BTreeSet<String>>,
}

fn key(tenant: &TenantId, name: &str) -> String {
    format!("{}{SEPARATOR}{name}", tenant.as_str())
}

impl TenantSettings {
    /// Puts the settings in force, before the node accepts clients.
    pub(crate) fn new(parts: Parts<'_>, shared: Arc<SharedSettings>) -> Arc<Self> {
        let config = &parts.loaded.config;
        let label = config.cluster.labels.all().get(LABEL).cloned();
        let settings = Arc::new(Self {
            node: Arc::clone(parts.node),
            cluster: parts.membership.map(|membership| membership.cluster.clone()),
            shared,
            in_file: config.tenants.0.iter().cloned().collect(),
            own: ForClients { label, address: config.cluster.client_address.clone(), is_drained: false },
            named_groups: Mutex::default(),
        });
        settings.apply();
        settings
    }

    /// Returns the values that operators have set while the cluster ran.
    pub(crate) fn set_by_operators(&self) -> BTreeMap<TenantId, Overrides> {
        let (entries, mut all) = (self.shared.entries().borrow().clone(), BTreeMap::<_, Overrides>::new());
        for (key, entry) in entries.iter() {
            if let (Some((tenant, name)), Some(value)) = (key.split_once(SEPARATOR), entry.value.as_str())
                && let Ok(tenant) = TenantId::new(tenant.to_owned())
            {
                all.entry(tenant).or_default().insert(name.to_owned(), value.to_owned());
            }
        }
        all
    }

    /// Returns the values of a tenant that replace the defaults. `set` has those of operators.
    pub(crate) fn overrides(&self, tenant: &TenantId, set: Option<&Overrides>) -> Overrides {
        let all = self.in_file.get(tenant).into_iter().chain(set).flatten();
        all.map(|(name, value)| (setting_name(name), value.clone())).collect()
    }

    fn set(&self, settings: &mut Settings, name: &str, value: &str) -> Result<(), SettingError> {
        override_setting(settings, name, value, self.cluster.is_some())
    }

    /// Changes settings of a tenant on all live nodes. `None` returns to the value in the configuration.
    pub(crate) async fn change(
        &self,
        tenant: &TenantId,
        changes: BTreeMap<String, Option<String>>,
    ) -> Result<(), AskError> {
        let mut set = self.set_by_operators().remove(tenant).unwrap_or_default();
        let mut entries = Vec::new();
        for (name, value) in changes {
            let name = setting_name(&name);
            let was_set = set.remove(&name).is_some();
            match self.set(&mut Settings::default(), &name, value.as_deref().unwrap_or_default()) {
                Ok(()) => {}
                Err(error) if value.is_none() && (was_set || matches!(error, SettingError::Value(_))) => {}
                Err(error) => return Err(refused(format_args!("{name}: {error}"))),
            }
            set.extend(value.clone().map(|value| (name.clone(), value)));
            entries.push((key(tenant, &name), value.map_or(Value::Null, Value::String)));
        }
        if let Some(contradiction) = self.resolve(tenant, Some(&set)).contradictions().pop() {
            return Err(refused(contradiction));
        }
        let agreed = self.shared.set_all(entries).await;
        self.apply();
        agreed.map_err(not_agreed)
    }

    fn resolve(&self, tenant: &TenantId, set: Option<&Overrides>) -> Settings {
        let mut settings = Settings::clone(&self.node.tenants.defaults);
        for (name, value) in self.overrides(tenant, set) {
            if let Err(error) = self.set(&mut settings, &name, &value) {
                let tenant = tenant.as_str();
                warn!(
                    tenant,
                    name, "this node ignores {name} of the tenant {tenant:?} ({error}); upgrade it, or unset the key"
                );
            }
        }
        settings
    }

    /// Gives each tenant its settings, and disconnects the clients of disabled ones.
    fn apply(&self) {
        let mut named_groups = self.named_groups.lock();
        let set = self.set_by_operators();
        let tenants: BTreeSet<_> = self.in_file.keys().chain(set.keys()).collect();
        let own: HashMap<_, _> =
            tenants.into_iter().map(|id| (id.clone(), Arc::new(self.resolve(id, set.get(id))))).collect();
        let all = || own.values().chain([&self.node.tenants.defaults]);
        *named_groups = all().filter_map(|settings| settings.node_group.clone()).collect();
        self.node.tenants.configure(&own);
        self.node.inbox.set_limits(TenantLimits {
            defaults: self.node.tenants.defaults.queue_limits(),
            own: own.iter().map(|(id, settings)| (id.clone(), settings.queue_limits())).collect(),
        });
        self.update_groups(&named_groups);
        self.node.recheck_access();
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
        for needed in named.iter().cloned().map(Some).chain(of_default) {
            match accepting.get(&needed).map(Vec::as_slice) {
                None => drop(groups.unserved.insert(needed)),
                Some(&[only]) => drop(groups.last.insert(only, needed)),
                Some(_) => {}
            }
        }
        self.node.tenants.groups.store(Arc::new(groups));
    }

    /// Applies the settings whenever they change, and follows the groups of the nodes, until `stop`.
    pub(crate) async fn run(self: Arc<Self>, stop: CancellationToken) {
        let (mut entries, mut shared) = (self.shared.entries(), ForClients::default());
        // The settings may have changed since the start.
        entries.mark_changed();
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
                changed = entries.changed() => if changed.is_err() { return } else { self.apply() },
            }
        }
    }
}
