//! The list of all balancers that a configuration can name.

use crate::controller::Controller;
use crate::{
    RangeBootstrap, RangeLeader, RangeSplit, Recovery, RedundantRangeRemoval, ReplicaCnt, UnreachableReplicaRemoval,
};
use base_kv_api::balance::Balancer;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::time::Duration;

/// The balancers that a configuration of this process can name, see [`Registry::install`].
static INSTALLED: OnceLock<Registry> = OnceLock::new();

/// A balancer that a configuration can name: its name, its options, and its constructor.
///
/// ```
/// use base_kv_api::balance::{Balancer, Decision, Landscape};
/// use base_kv_balance::{BalancerKind, BalancerSpec, Registry, StoreSetup};
/// use std::time::Duration;
///
/// /// Does nothing, and wants to be asked again after a while.
/// struct Content(Duration);
///
/// #[derive(serde::Deserialize)]
/// #[serde(rename_all = "camelCase", deny_unknown_fields, default)]
/// struct ContentOptions {
///     every_sec: u64,
/// }
///
/// impl Default for ContentOptions {
///     fn default() -> Self {
///         Self { every_sec: 60 }
///     }
/// }
///
/// impl BalancerKind for Content {
///     const NAME: &'static str = "ContentBalancer";
///     type Options = ContentOptions;
///
///     fn build(options: ContentOptions, _: &StoreSetup) -> Result<Box<dyn Balancer>, String> {
///         Ok(Box::new(Self(Duration::from_secs(options.every_sec))))
///     }
/// }
///
/// impl Balancer for Content {
///     fn name(&self) -> &'static str {
///         Self::NAME
///     }
///
///     fn balance(&mut self, _now: Duration, _landscape: &Landscape) -> Decision {
///         Decision::WakeAfter(self.0)
///     }
/// }
///
/// let registry = Registry::standard().register::<Content>();
/// let list = [BalancerSpec { name: "ContentBalancer".into(), options: serde_json::json!({ "everySec": 5 }) }];
/// assert!(registry.build(&list, &StoreSetup::default()).is_ok());
/// ```
pub trait BalancerKind {
    /// Name of the balancer in the configuration, in logs and in metrics.
    const NAME: &'static str;

    /// Options of the balancer. Every option needs a default, and unknown options must be refused:
    /// `#[serde(deny_unknown_fields, default)]`.
    type Options: DeserializeOwned;

    /// Creates the balancer.
    ///
    /// # Errors
    /// Fails if an option has an invalid value. The error is a sentence that says which values are allowed.
    fn build(options: Self::Options, setup: &StoreSetup) -> Result<Box<dyn Balancer>, String>;
}

/// Settings that all balancers of a store share.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreSetup {
    /// Largest number of voters that the store wants for a range.
    pub voters: u32,
    /// IDs of the ranges that are created when the store is new.
    pub ranges: BTreeSet<u64>,
    /// IDs of the ranges that [`RangeSplit`] creates instead, to spread the data of a new store. Empty if the data
    /// can't be divided.
    pub parts: BTreeSet<u64>,
    /// Time for which the majority of a range must be lost before [`Recovery`] acts.
    pub recovery_timeout: Duration,
}

impl Default for StoreSetup {
    /// Returns the defaults: three voters, one range, and ten seconds until a recovery.
    fn default() -> Self {
        Self {
            voters: 3,
            ranges: BTreeSet::from([0]),
            parts: BTreeSet::new(),
            recovery_timeout: Duration::from_secs(10),
        }
    }
}

/// A balancer, as a configuration names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BalancerSpec {
    /// Name of the balancer. The class name of a BifroMQ balancer works too, and selects Hermod's balancer for the same
    /// purpose.
    pub name: String,
    /// Options of the balancer as a JSON object; null for the defaults.
    pub options: Value,
}

impl BalancerSpec {
    /// Returns the balancer with this name and default options.
    #[must_use]
    pub fn named(name: impl Into<String>) -> Self {
        Self { name: name.into(), options: Value::Null }
    }
}

/// A balancer that is a separate program, as a configuration describes it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgramSpec {
    /// Name of the balancer, in logs and on the command line.
    pub name: String,
    /// Path of the program, and its arguments.
    pub command: Vec<String>,
    /// Longest time that the program may take for an answer.
    pub timeout: Duration,
    /// Memory limit of the program in MiB.
    pub memory_mib: u64,
}

/// The reason why a balancer can't be created.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BalancerError {
    /// There is no balancer with this name.
    #[error("there is no balancer {name:?}; the available balancers are {}", known.join(", "))]
    Unknown {
        /// The name in the configuration.
        name: String,
        /// Names of all balancers.
        known: Vec<&'static str>,
    },
    /// The configured list of balancers names the same one twice.
    #[error("the list of balancers names {name} twice")]
    Twice {
        /// Name of the balancer.
        name: &'static str,
    },
    /// An option of the balancer is unknown or has an invalid value.
    #[error("invalid options of the balancer {name}: {reason}")]
    Options {
        /// Name of the balancer.
        name: &'static str,
        /// Name of the option with the mistake; `None` if the mistake is not in a particular option.
        option: Option<String>,
        /// The mistake, and the values that are allowed.
        reason: String,
    },
}

impl BalancerError {
    fn options(name: &'static str, options: &Value, reason: String) -> Self {
        let keys = options.as_object().into_iter().flat_map(|options| options.keys());
        let option = keys.filter(|key| reason.contains(key.as_str())).max_by_key(|key| key.len()).cloned();
        Self::Options { name, option, reason }
    }
}

type Build = fn(&Value, &StoreSetup) -> Result<Box<dyn Balancer>, String>;

#[derive(Clone, Debug)]
struct Kind {
    name: &'static str,
    build: Build,
    always: bool,
    default: bool,
}

/// The balancers that a configuration can name.
#[derive(Clone, Debug, Default)]
pub struct Registry {
    kinds: Vec<Kind>,
    inert: Vec<(&'static str, &'static str)>,
}

fn build<K: BalancerKind>(options: &Value, setup: &StoreSetup) -> Result<Box<dyn Balancer>, String> {
    let options = if options.is_null() { Value::Object(serde_json::Map::new()) } else { options.clone() };
    let parsed = serde_json::from_value(options.clone()).map_err(|error| match wrong_option::<K>(&options) {
        Some((option, value)) => format!("{option} = {value}: {error}"),
        None => error.to_string(),
    });
    K::build(parsed?, setup)
}

/// Returns the option that can't be parsed. Each option has a default, so each one can be tried alone.
fn wrong_option<K: BalancerKind>(options: &Value) -> Option<(&String, &Value)> {
    options.as_object()?.iter().find(|(option, value)| {
        let alone = serde_json::Map::from_iter([((*option).clone(), (*value).clone())]);
        serde_json::from_value::<K::Options>(Value::Object(alone)).is_err()
    })
}

impl Registry {
    /// Returns an empty registry.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns a registry with all balancers of this crate. It also accepts the name of the BifroMQ balancer that
    /// splits the subscription routes, and ignores it, because these are always in one range.
    #[must_use]
    pub fn standard() -> Self {
        const ONE_RANGE: &str = "has no effect: the subscription routes are always in one range";
        Self::new()
            .always::<RedundantRangeRemoval>()
            .default_one::<RangeSplit>()
            .always::<RangeBootstrap>()
            .always::<UnreachableReplicaRemoval>()
            .default_one::<ReplicaCnt>()
            .default_one::<RangeLeader>()
            .register::<Recovery>()
            .without_effect("DistWorkerSplitBalancer", ONE_RANGE)
    }

    /// Uses this registry for all configurations of this process, so that they can name its balancers. Returns `false`
    /// and changes nothing if a configuration has been read already.
    pub fn install(self) -> bool {
        INSTALLED.set(self).is_ok()
    }

    /// Returns the balancers that a configuration can name: those from [`Registry::install`], or
    /// [`Registry::standard`].
    #[must_use]
    pub fn installed() -> &'static Self {
        INSTALLED.get_or_init(Self::standard)
    }

    /// Adds a balancer that is used only if a configuration lists it. Balancers are asked in the order in which they
    /// were registered.
    #[must_use]
    pub fn register<K: BalancerKind>(self) -> Self {
        self.with::<K>(false, false)
    }

    /// Adds a balancer that is used unless a configuration has its own list.
    #[must_use]
    pub fn default_one<K: BalancerKind>(self) -> Self {
        self.with::<K>(false, true)
    }

    /// Adds a balancer that is always used. A configuration can still set its options.
    #[must_use]
    pub fn always<K: BalancerKind>(self) -> Self {
        self.with::<K>(true, true)
    }

    fn with<K: BalancerKind>(mut self, always: bool, default: bool) -> Self {
        self.kinds.retain(|kind| kind.name != K::NAME);
        self.kinds.push(Kind { name: K::NAME, build: build::<K>, always, default });
        self
    }

    /// Adds a balancer name that a configuration may contain although Hermod ignores it, and the reason why Hermod
    /// ignores it.
    #[must_use]
    pub fn without_effect(mut self, name: &'static str, why: &'static str) -> Self {
        self.inert.push((name, why));
        self
    }

    /// Returns all names that a configuration may list.
    pub fn names(&self) -> impl Iterator<Item = &'static str> {
        self.kinds.iter().map(|kind| kind.name).chain(self.inert.iter().map(|(name, _)| *name))
    }

    /// Returns the balancers that are used if the configuration has no list.
    #[must_use]
    pub fn defaults(&self) -> Vec<BalancerSpec> {
        self.kinds
            .iter()
            .filter(|kind| kind.default && !kind.always)
            .map(|kind| BalancerSpec::named(kind.name))
            .collect()
    }

    /// Returns Hermod's name for a balancer. For a class of BifroMQ
    /// (`org.apache.bifromq.dist.worker.balance.ReplicaCntBalancerFactory`), that is the last part without `Factory`.
    ///
    /// # Errors
    /// Fails if there is no balancer with this name.
    pub fn canonical(&self, name: &str) -> Result<&'static str, BalancerError> {
        let last = name.trim().rsplit('.').next().unwrap_or_default();
        let last = last.strip_suffix("Factory").unwrap_or(last);
        self.names()
            .find(|known| *known == last)
            .ok_or_else(|| BalancerError::Unknown { name: name.to_owned(), known: self.names().collect() })
    }

    /// Returns whether a balancer runs in every store and can't be switched off.
    #[must_use]
    pub fn is_always_on(&self, name: &str) -> bool {
        self.kinds.iter().any(|kind| kind.name == name && kind.always)
    }

    /// Returns the reason why Hermod ignores this balancer name, if a configuration may contain the name nevertheless.
    /// Returns `None` for all other names.
    #[must_use]
    pub fn inert(&self, name: &str) -> Option<&'static str> {
        let name = self.canonical(name).ok()?;
        self.inert.iter().find(|(known, _)| *known == name).map(|(_, why)| *why)
    }

    /// Creates the balancers of a list, and those that are always used.
    ///
    /// # Errors
    /// Fails at the first mistake in the list.
    pub fn build(&self, list: &[BalancerSpec], setup: &StoreSetup) -> Result<Controller, BalancerError> {
        let mut named: Vec<(&'static str, &Value)> = Vec::new();
        for spec in list {
            let name = self.canonical(&spec.name)?;
            if named.iter().any(|(other, _)| *other == name) {
                return Err(BalancerError::Twice { name });
            }
            named.push((name, &spec.options));
        }
        let mut balancers = Vec::new();
        for kind in &self.kinds {
            let options = named.iter().find(|(name, _)| *name == kind.name).map(|(_, options)| *options);
            let options = match options {
                Some(options) => options,
                None if kind.always => &Value::Null,
                None => continue,
            };
            let balancer =
                (kind.build)(options, setup).map_err(|reason| BalancerError::options(kind.name, options, reason))?;
            balancers.push(balancer);
        }
        Ok(Controller::new(balancers))
    }
}
