//! Settings of a store's balancers, which place the replicas of the store: the configuration file of this node, with
//! the changes that operators have made since.

use super::balancer_changes::BalancerChange;
use super::shared_settings::Entries;
use base_kv_api::balance::{Landscape, REGION};
use base_kv_balance::{BalancerError, BalancerSpec, Controller, ProgramSpec, Registry, ReplicaCnt, StoreSetup};
use base_kv_program::Program;
use hermod_data_path::sessions::SESSIONS;
use inbox_store::Division;
use management::model::Balancer;
use node_config::StoreConfig;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use tokio::sync::{Notify, watch};

const REPLICA_CNT: &str = "ReplicaCntBalancer";
const VOTERS: &str = "votersPerRange";

/// Settings of the balancers that place the replicas of one store.
pub(crate) struct BalancerSettings {
    store: &'static str,
    config: StoreConfig,
    changes: watch::Receiver<Arc<Entries>>,
    /// Notified when a balancer that is a separate program has answered or failed.
    program_answered: Arc<Notify>,
    /// Configured number of voters for each Raft group (range) of the store.
    voters: AtomicU32,
}

/// Reason why a balancer can't be changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BalancerChangeError {
    /// No balancer has this name.
    #[error("there is no balancer {name:?}; known are {}", known.join(", "))]
    Unknown { name: String, known: Vec<String> },
    /// The options are invalid.
    #[error("{0}")]
    Options(#[from] BalancerError),
    /// The balancer can't be disabled.
    #[error("balancer {0} can't be disabled: it is always on")]
    AlwaysOn(String),
    /// The balancer is a separate program, whose options can't be changed over HTTP.
    #[error(
        "balancer {0} is a separate program, so its options can be changed only in the configuration file of each node"
    )]
    Program(String),
    /// The request names a program to start as a balancer. The node refuses the request, because nobody may start
    /// programs over HTTP.
    #[error("`exec` is refused: only the configuration file of a node can name a program to start")]
    Exec,
    /// The request limits the learners of a store of which each node needs a replica.
    #[error(
        "learnersPerRange applies only to store inbox (`--store inbox`), because a node without a replica of store {0} \
         can't serve clients"
    )]
    Learners(&'static str),
    /// The request would turn standby regions into voting ones or back, although no balancer moves the voters.
    #[error(
        "enable {0} first: spreadVotersOver=region changes which regions serve clients, and the voters must follow"
    )]
    Disabled(String),
}

impl BalancerSettings {
    pub(crate) fn new(store: &'static str, config: StoreConfig, changes: watch::Receiver<Arc<Entries>>) -> Self {
        let voters = AtomicU32::new(config.voters_per_range);
        Self { store, config, changes, program_answered: Arc::default(), voters }
    }

    /// Returns the settings that operators have changed.
    pub(crate) fn changes(&self) -> watch::Receiver<Arc<Entries>> {
        self.changes.clone()
    }

    /// Waits until a balancer that is a separate program has answered or failed.
    pub(crate) async fn program_answered(&self) {
        self.program_answered.notified().await;
    }

    /// Creates the enabled balancers, and starts those that are separate programs.
    ///
    /// # Errors
    /// Fails at the first invalid option.
    pub(crate) fn build(&self) -> Result<Controller, BalancerError> {
        let specs: Vec<BalancerSpec> = self
            .list()
            .into_iter()
            .filter(|listed| listed.is_enabled && listed.program.is_none())
            .map(|listed| BalancerSpec { name: listed.name, options: Value::Object(listed.options) })
            .collect();
        let counting = specs.iter().find(|spec| spec.name == REPLICA_CNT);
        let voters = counting.and_then(|spec| u32::try_from(spec.options.get(VOTERS)?.as_u64()?).ok());
        // An even number of voters tolerates no more failures than the odd number below it, so the odd number is used.
        let voters = voters.map_or(self.config.voters_per_range, |voters| voters.saturating_sub(1) | 1);
        let mut controller = Registry::installed().build(&specs, &StoreSetup { voters, ..self.setup() })?;
        for spec in self.config.programs().into_iter().filter(|spec| self.is_enabled(&spec.name, true)) {
            controller.add(Box::new(Program::start(self.store, spec, Arc::clone(&self.program_answered))));
        }
        self.voters.store(voters, Ordering::Relaxed);
        Ok(controller)
    }

    /// Returns the settings that all balancers of the store share. Only the persistent sessions can be spread over
    /// several ranges.
    fn setup(&self) -> StoreSetup {
        let parts = (self.store == SESSIONS).then(|| Division::Spread.ranges());
        StoreSetup { parts: parts.into_iter().flatten().collect(), ..self.config.setup() }
    }

    /// Returns the configured number of voters for each Raft group (range) of the store.
    pub(crate) fn voters(&self) -> u32 {
        self.voters.load(Ordering::Relaxed)
    }

    /// Gives all nodes in a landscape the `spreadVotersOver` that an operator has set for the cluster, if it is
    /// valid. It decides whether there is a standby region, and the last report of a node may be older.
    pub(crate) fn apply_spreading(&self, landscape: &mut Landscape) {
        let Some(changed) = self.change(REPLICA_CNT).options.remove(ReplicaCnt::SPREAD_OVER) else { return };
        if let Some(label) = self.spread_label().filter(|label| changed == *label) {
            landscape.set_spread_label(&label);
        }
    }

    /// Adds `spreadVotersOver` to the options that the enabled balancers report. Disabling its balancer leaves the
    /// voters where they are, so their sites must keep serving clients.
    pub(crate) fn with_spreading(&self, mut reported: BTreeMap<String, String>) -> BTreeMap<String, String> {
        let key = format!("{REPLICA_CNT}.{}", ReplicaCnt::SPREAD_OVER);
        reported.entry(key).or_insert_with(|| self.spread_label().unwrap_or_default());
        reported
    }

    fn spread_label(&self) -> Option<String> {
        Some(self.find(REPLICA_CNT).ok()?.options.get(ReplicaCnt::SPREAD_OVER)?.as_str()?.to_owned())
    }

    fn change(&self, name: &str) -> BalancerChange {
        BalancerChange::of(&self.changes.borrow(), self.store, name)
    }

    fn is_enabled(&self, name: &str, default: bool) -> bool {
        self.change(name).enabled.unwrap_or(default)
    }

    /// Lists all balancers of the store with their settings. The list includes disabled balancers. Ignores changed
    /// options that this release does not accept.
    pub(crate) fn list(&self) -> Vec<Balancer> {
        let registry = Registry::installed();
        let configured = self.config.balancers();
        let mut list = Vec::new();
        for name in registry.names().filter(|name| registry.inert(name).is_none()) {
            let spec = configured.iter().find(|spec| spec.name == name);
            let always_on = registry.is_always_on(name);
            let own = spec.and_then(|spec| spec.options.as_object()).cloned().unwrap_or_default();
            let mut options = own.clone();
            let change = self.change(name);
            options.extend(change.options);
            if self.check(name, &options).is_err() {
                options = own;
            }
            // Release 0.3.0 accepted such a limit.
            if self.limits_needed_learners(name, &options) {
                options.remove(ReplicaCnt::LEARNERS);
            }
            list.push(Balancer {
                name: name.to_owned(),
                is_enabled: always_on || change.enabled.unwrap_or(spec.is_some()),
                always_on,
                options,
                ..Balancer::default()
            });
        }
        list.extend(self.config.programs().into_iter().map(|ProgramSpec { name, command, .. }| Balancer {
            is_enabled: self.is_enabled(&name, true),
            name,
            program: Some(command),
            ..Balancer::default()
        }));
        for balancer in &mut list {
            self.store.clone_into(&mut balancer.store);
            balancer.enabled = balancer.is_enabled;
            balancer.changed_at_millis = Some(self.change(&balancer.name).at).filter(|at| *at > 0);
        }
        list
    }

    /// Returns whether these options would leave nodes without a replica that they need to serve clients.
    fn limits_needed_learners(&self, name: &str, options: &Map<String, Value>) -> bool {
        let limit = options.get(ReplicaCnt::LEARNERS).and_then(Value::as_u64);
        self.store != SESSIONS && name == REPLICA_CNT && limit.is_some()
    }

    fn check(&self, name: &str, options: &Map<String, Value>) -> Result<(), BalancerError> {
        let spec = BalancerSpec { name: name.to_owned(), options: Value::Object(options.clone()) };
        Registry::installed().build(&[spec], &self.setup()).map(drop)
    }

    /// Finds a balancer by its name, or by the name of its class in BifroMQ.
    ///
    /// # Errors
    /// Fails if no balancer has this name.
    pub(crate) fn find(&self, name: &str) -> Result<Balancer, BalancerChangeError> {
        let mut list = self.list();
        let ours = Registry::installed().canonical(name).unwrap_or(name);
        match list.iter().position(|listed| listed.name == ours) {
            Some(at) => Ok(list.swap_remove(at)),
            None => {
                let known = list.into_iter().map(|listed| listed.name).collect();
                Err(BalancerChangeError::Unknown { name: name.to_owned(), known })
            }
        }
    }

    /// Checks whether an operator may change a balancer in the requested way. Returns Hermod's name of the balancer,
    /// because the request may use the name from BifroMQ.
    ///
    /// # Errors
    /// Fails with the reason why the change is refused.
    pub(crate) fn may_change(
        &self,
        name: &str,
        enabled: Option<bool>,
        options: &Map<String, Value>,
    ) -> Result<String, BalancerChangeError> {
        if name == "exec" || options.contains_key("exec") {
            return Err(BalancerChangeError::Exec);
        }
        let listed = self.find(name)?;
        if listed.always_on && enabled == Some(false) {
            return Err(BalancerChangeError::AlwaysOn(listed.name));
        }
        if listed.program.is_some() && !options.is_empty() {
            return Err(BalancerChangeError::Program(listed.name));
        }
        if self.limits_needed_learners(&listed.name, options) {
            return Err(BalancerChangeError::Learners(self.store));
        }
        let spreads =
            |options: &Map<String, Value>| options.get(ReplicaCnt::SPREAD_OVER).is_some_and(|it| it == REGION);
        let mut all = listed.options.clone();
        all.extend(options.clone());
        all.retain(|_, value| !value.is_null());
        if !listed.is_enabled && enabled.is_none() && spreads(&all) != spreads(&listed.options) {
            return Err(BalancerChangeError::Disabled(listed.name));
        }
        if listed.program.is_none() {
            self.check(&listed.name, &all)?;
        }
        Ok(listed.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::balancer_changes::key;
    use crate::cluster::shared_settings::Entry;
    use base_types::{Incarnation, NodeId, NodeRun};
    use serde_json::json;

    fn options(value: Value) -> Map<String, Value> {
        value.as_object().cloned().unwrap_or_default()
    }

    /// Returns the settings of a store in which an operator has changed one balancer.
    fn changed(balancer: &str, enabled: Option<bool>, options: Value) -> BalancerSettings {
        changed_in("inbox", balancer, enabled, options)
    }

    fn changed_in(store: &'static str, balancer: &str, enabled: Option<bool>, options: Value) -> BalancerSettings {
        let change = BalancerChange { enabled, options: self::options(options), at: 1 };
        let entry = Entry { value: change.to_value(), version: (1, NodeId(1)) };
        let changes = Entries::from([(key(store, balancer), entry)]);
        BalancerSettings::new(store, StoreConfig::default(), watch::channel(Arc::new(changes)).1)
    }

    fn on(policies: &BalancerSettings) -> Vec<String> {
        let list = policies.list().into_iter().filter(|listed| listed.is_enabled && !listed.always_on);
        list.map(|listed| listed.name).collect()
    }

    #[test]
    fn a_change_wins_over_the_configuration() {
        let defaults = ["RangeSplitBalancer", "ReplicaCntBalancer", "RangeLeaderBalancer"];
        assert_eq!(on(&changed("other", None, json!({}))), defaults);
        assert_eq!(on(&changed("RangeLeaderBalancer", Some(false), json!({}))), defaults[..2]);
        assert_eq!(on(&changed("RecoveryBalancer", Some(true), json!({ "mode": "safe" }))).len(), 4);
        let voters = |count: Value| {
            let policies = changed("ReplicaCntBalancer", None, json!({ "votersPerRange": count }));
            policies.build().unwrap();
            policies.voters()
        };
        assert_eq!(voters(json!(5)), 5);
        assert_eq!(voters(json!("many")), 3, "an invalid option has no effect");
    }

    #[test]
    fn a_changed_label_for_spreading_counts_if_it_is_valid_even_while_its_balancer_is_disabled() {
        let label = |enabled, options| {
            let run = NodeRun { node: NodeId(1), incarnation: Incarnation(1) };
            let mut landscape = Landscape::alone(run, "inbox", Vec::new());
            changed(REPLICA_CNT, enabled, options).apply_spreading(&mut landscape);
            landscape.spread_label().map(str::to_owned)
        };
        assert_eq!(label(None, json!({ "spreadVotersOver": "region" })).as_deref(), Some("region"));
        assert_eq!(label(None, json!({ "spreadVotersOver": "" })).as_deref(), Some(""));
        assert_eq!(label(None, json!({ "votersPerRange": 5 })), None);
        assert_eq!(label(Some(false), json!({ "spreadVotersOver": "region" })).as_deref(), Some("region"));
        assert_eq!(label(None, json!({ "spreadVotersOver": "region", "votersPerRange": "many" })), None);
    }

    #[test]
    fn a_disabled_balancer_keeps_the_roles_of_the_regions() {
        for label in ["", "region"] {
            let disabled = changed(REPLICA_CNT, Some(false), json!({ "spreadVotersOver": label }));
            assert_eq!(disabled.with_spreading(BTreeMap::new())["ReplicaCntBalancer.spreadVotersOver"], label);
            let may =
                |enabled, new| disabled.may_change(REPLICA_CNT, enabled, &options(json!({ "spreadVotersOver": new })));
            for new in ["", "region"] {
                assert_eq!((may(None, new).is_ok(), may(Some(true), new).is_ok()), (new == label, true));
            }
        }
        let unset = changed(REPLICA_CNT, Some(false), json!({})).with_spreading(BTreeMap::new());
        assert_eq!(Vec::from_iter(unset.into_values()), [""], "the node outvotes one that has the option");
    }

    #[test]
    fn only_the_session_store_can_limit_its_learners() {
        for (store, learners) in [("inbox", "0"), ("dist", "-1"), ("retain", "-1")] {
            let stored = changed_in(store, REPLICA_CNT, None, json!({ "learnersPerRange": 0, "votersPerRange": 5 }));
            assert_eq!(stored.build().unwrap().settings()["ReplicaCntBalancer.learnersPerRange"], learners);
            assert_eq!(stored.voters(), 5);
            let may = |value| stored.may_change(REPLICA_CNT, None, &options(json!({ "learnersPerRange": value })));
            assert_eq!(may(json!(1)).is_ok(), store == "inbox");
            assert!(may(json!(-1)).is_ok() && may(Value::Null).is_ok());
        }
    }

    #[test]
    fn an_invalid_change_is_refused_with_the_reason() {
        let policies = changed("other", None, json!({}));
        let may = |name: &str, enabled, changed| {
            policies.may_change(name, enabled, &options(changed)).map_err(|error| error.to_string())
        };
        let class = "org.apache.bifromq.inbox.store.balance.ReplicaCntBalancerFactory";
        assert_eq!(may(class, None, json!({ "votersPerRange": 5 })), Ok("ReplicaCntBalancer".to_owned()));
        for (name, enabled, changed, why) in [
            ("ReplicaCountBalancer", Some(true), json!({}), "known are RedundantRangeRemovalBalancer"),
            ("ReplicaCntBalancer", None, json!({ "voters": 5 }), "unknown field `voters`"),
            ("ReplicaCntBalancer", None, json!({ "votersPerRange": 99 }), "from 1 to 15"),
            ("RangeBootstrapBalancer", Some(false), json!({}), "always on"),
            ("DistWorkerSplitBalancer", Some(true), json!({}), "there is no balancer"),
            ("exec", Some(true), json!({}), "`exec` is refused"),
            ("ReplicaCntBalancer", None, json!({ "exec": ["/bin/true"] }), "`exec` is refused"),
        ] {
            let error = may(name, enabled, changed).unwrap_err();
            assert!(error.contains(why), "{name}: {error}");
        }
    }
}
