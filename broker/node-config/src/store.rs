//! Settings of one replicated store: the number of voters, and the balancers that maintain the replicas.

use crate::balancers::Balancers;
use crate::section::section;
use crate::{NodeConfig, Source, Sources, Violation, Warning};
use base_kv_balance::{BalancerSpec, ProgramSpec, Registry, ReplicaCnt, StoreSetup};
use std::fmt;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

/// Balancer that maintains the number of voters.
const REPLICA_CNT: &str = "ReplicaCntBalancer";
/// Key for the number of voters in the section of a store. The balancer [`REPLICA_CNT`] has an option with the same
/// name and meaning.
const VOTERS: &str = "votersPerRange";

section! {
    /// Settings of one replicated store.
    StoreConfig {
        /// Number of Raft voters. A message is acknowledged once a majority of them (a quorum) have it. A smaller
        /// cluster starts with fewer voters and adds more as nodes join. Use an odd number: an even one adds no fault
        /// tolerance and is rounded down.
        ///
        /// You can also set dist_worker_range_voter_count in the environment or with -D. The other stores use
        /// inbox_store_range_voter_count and retain_store_range_voter_count.
        voters_per_range: u32 = 3, "votersPerRange" in 1..=15;
        /// How long RecoveryBalancer waits after quorum is lost before it acts. Applies only if RecoveryBalancer is
        /// listed below.
        ///
        /// You can also set dist_worker_recovery_timeout_millis in the environment or with -D. The other stores use
        /// inbox_store_recovery_timeout_millis and retain_store_recovery_timeout_millis.
        recovery_timeout_millis: u64 = 10_000, "recoveryTimeoutMillis" in 0..=86_400_000, "ms";
        /// Balancers, which place and move replicas.
        balance: BalanceConfig = BalanceConfig::default(), "balanceConfig";
    }
}

section! {
    /// Settings of the balancers of a store.
    BalanceConfig {
        /// A list of balancer names, or a mapping of names to options. Setting this key replaces the default balancers,
        /// marked `*` below.
        ///
        /// ```text
        /// ReplicaCntBalancer *   maintains the number of voters and learners, and replaces lost ones
        ///   votersPerRange: 3             overrides the key of the same name above
        ///   learnersPerRange: -1          inboxStoreConfig only: non-voting replicas, 0 to 1000; -1: one on each
        ///                                 remaining node. With 0, those nodes serve clients without storing
        ///                                 their sessions
        ///   replaceDeadAfterSec: 300      seconds before a dead node's replicas are replaced, 1 to 2592000. If
        ///                                 unset, an empty node that joins meanwhile takes over after 30 s
        ///   replaceLeftAfterSec: 30       the same for a node that shut down gracefully, 0 to 2592000
        ///   spreadVotersOver: rack        spreads voters across the values of this label (clusterConfig.labels)
        /// RangeLeaderBalancer *  distributes the Raft leaders of all stores across nodes
        /// RangeSplitBalancer *   inboxStoreConfig only: splits the sessions into eight ranges, so that each
        ///                        node stores only some of them. The split cannot be undone
        ///   fromNodes: 4                  cluster size that triggers the split, 1 to 1000; unset: one more
        ///                                 than votersPerRange, but never below three voters
        ///   fromBytes: 1000000000         size on disk that triggers the split; unset: only a note, from 1 GB
        ///   fromBusy: 50                  the same for the range's busy time, in percent of the last minute
        /// RecoveryBalancer       recovers from quorum loss; may lose acknowledged messages (docs/recovery.md)
        ///   mode: lossy                   or safe: acts only if no acknowledged message can be missing
        ///   timeoutMillis: 10000          overrides recoveryTimeoutMillis above
        ///   timeoutAfterStartMillis: 300000  the same for nodes not seen since this node started, because they
        ///                                 may still be booting after a power outage; 0 to 86400000
        /// ```
        ///
        /// These balancers are always enabled. Use a mapping to set their options:
        ///
        /// ```text
        /// RangeBootstrapBalancer             creates the first replica in a new cluster
        ///   bootstrapTimeoutSec: 5        seconds to wait for a majority of the seeds, 0 to 86400; unset: no limit
        /// RedundantRangeRemovalBalancer      undoes a recovery if quorum was not actually lost
        /// UnreachableReplicaRemovalBalancer  removes learners whose node has lost the replica
        ///   suspicionSec: 10              seconds for which the node must report the loss, 1 to 86400
        /// ```
        ///
        /// BifroMQ's class names are accepted. DistWorkerSplitBalancer has no effect.
        ///
        /// A list can also contain your own balancer plugins (docs/balancers.md):
        ///
        /// ```text
        /// - ReplicaCntBalancer
        /// - exec: [/etc/hermod/my-policy.py]
        ///   timeoutMillis: 1000           response timeout, 10 to 60000
        ///   maxMemoryMiB: 512             memory limit, 16 to 65536
        /// ```
        balancers: Balancers = Balancers::default(), "balancers";
    }
}

impl StoreConfig {
    /// Returns the store's settings for its balancers. `Registry::build` needs them together with
    /// [`StoreConfig::balancers`].
    #[must_use]
    pub fn setup(&self) -> StoreSetup {
        let recovery_timeout = Duration::from_millis(self.recovery_timeout_millis);
        StoreSetup { voters: self.voters_per_range, recovery_timeout, ..StoreSetup::default() }
    }

    /// Returns the built-in balancers by name, with their options.
    #[must_use]
    pub fn balancers(&self) -> Vec<BalancerSpec> {
        let known = self.balance.balancers.known();
        known.map_or_else(|| Registry::installed().defaults(), |specs| specs.cloned().collect())
    }

    /// Returns the balancers that are external programs. They run after the built-in ones.
    #[must_use]
    pub fn programs(&self) -> Vec<ProgramSpec> {
        self.balance.balancers.programs().cloned().collect()
    }
}

/// Maximum number of voters in each Raft group of a store, and the source of this setting. The `Display` output is a
/// log message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VoterCount {
    /// Name of the store: `dist` (subscription routes), `inbox` (persistent sessions) or `retain` (retained messages).
    pub store: &'static str,
    /// Maximum number of voters; always odd.
    pub voters: u32,
    /// Source of the setting.
    pub source: Source,
}

impl fmt::Display for VoterCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let s = if self.voters == 1 { "" } else { "s" };
        write!(f, "each range of store {} has at most {} voter{s} ({})", self.store, self.voters, self.source)
    }
}

pub(crate) fn voter_counts(config: &NodeConfig, sources: &Sources) -> Vec<VoterCount> {
    crate::STORES
        .into_iter()
        .zip(config.state_store.stores())
        .map(|(store, (section, config))| VoterCount {
            store,
            voters: config.voters_per_range,
            source: sources.of(&format!("stateStoreConfig.{section}.{VOTERS}")),
        })
        .collect()
}

/// Determines the number of voters of each store, and checks the options of the balancers.
pub(crate) fn resolve(
    config: &mut NodeConfig,
    sources: &mut Sources,
    directory: &Path,
    violations: &mut Vec<Violation>,
    warnings: &mut Vec<Warning>,
) {
    let sections = config.state_store.stores().map(|(section, _)| section);
    for (section, store) in sections.into_iter().zip(config.state_store.stores_mut()) {
        let needs_replica = section != "inboxStoreConfig";
        let voters_key = format!("stateStoreConfig.{section}.{VOTERS}");
        let list_key = format!("stateStoreConfig.{section}.balanceConfig.balancers");
        let mut adopted = Vec::new();
        for twin in &TWINS {
            match twin.settle(store, section, sources) {
                Ok(value) => adopted.extend(value.map(|value| (twin, value))),
                Err(message) => {
                    let (key, source) = (list_key.clone(), sources.of(&list_key));
                    violations.push(Violation { key, value: None, source, message });
                }
            }
        }
        for (index, wrong) in store.balance.balancers.check(&store.setup(), directory) {
            let source = sources.within(&list_key, index, wrong.option.as_deref());
            violations.push(Violation { key: list_key.clone(), value: None, source, message: wrong.message });
        }
        for (twin, value) in adopted {
            (twin.set)(store, value);
            sources.set(&format!("stateStoreConfig.{section}.{}", twin.key), sources.of(&list_key));
        }
        let mut warn = |key: &str, message: String| {
            warnings.push(Warning { key: key.to_owned(), source: sources.of(key), message });
        };
        if store.voters_per_range.is_multiple_of(2) && store.voters_per_range > 0 {
            let even = store.voters_per_range;
            store.voters_per_range = even - 1;
            let message = format!(
                "{even} is even: as a number of voters, it tolerates no more failures than {}, which is used instead",
                even - 1
            );
            warn(&voters_key, message);
        }
        if let Some(list) = store.balance.balancers.known() {
            let mut counts = false;
            for spec in list {
                counts |= spec.name == REPLICA_CNT;
                if needs_replica && spec.name == REPLICA_CNT && spec.options[ReplicaCnt::LEARNERS].is_u64() {
                    let why = "learnersPerRange is ignored, because each node needs a replica of this store; remove it";
                    warn(&list_key, why.to_owned());
                }
                if let Some(why) = Registry::installed().inert(&spec.name) {
                    warn(&list_key, format!("{} {why}", spec.name));
                }
            }
            if !counts {
                warn(
                    &list_key,
                    format!("without {REPLICA_CNT}, replicas of this store are neither added nor replaced"),
                );
            }
        }
    }
}

/// A number that can be set in two places: as a key of the store, and as an option of one of its balancers.
struct DuplicateSetting {
    balancer: &'static str,
    option: &'static str,
    key: &'static str,
    allowed: RangeInclusive<u64>,
    get: fn(&StoreConfig) -> u64,
    set: fn(&mut StoreConfig, u64),
}

const TWINS: [DuplicateSetting; 2] = [
    DuplicateSetting {
        balancer: REPLICA_CNT,
        option: VOTERS,
        key: VOTERS,
        allowed: 1..=15,
        get: |store| u64::from(store.voters_per_range),
        set: |store, count| store.voters_per_range = u32::try_from(count).unwrap_or(u32::MAX),
    },
    DuplicateSetting {
        balancer: "RecoveryBalancer",
        option: "timeoutMillis",
        key: "recoveryTimeoutMillis",
        allowed: 0..=86_400_000,
        get: |store| store.recovery_timeout_millis,
        set: |store, millis| store.recovery_timeout_millis = millis,
    },
];

impl DuplicateSetting {
    /// Removes the number from the balancer's options, so that only the key of the store contains a number. Returns the
    /// removed number if the key must take it over. This is so if the key is not set, or if the balancer's options come
    /// from a source with a higher precedence.
    ///
    /// # Errors
    /// Returns an error when the number is not allowed, or when both places have different numbers from sources with
    /// the same precedence.
    fn settle(&self, store: &mut StoreConfig, section: &str, sources: &Sources) -> Result<Option<u64>, String> {
        let Self { balancer, option, key, allowed, .. } = self;
        let Some(said) = self.take(store) else { return Ok(None) };
        let value = said.as_u64().filter(|value| allowed.contains(value)).ok_or_else(|| {
            format!(
                "{balancer}: {option} = {said} must be a whole number from {} to {}",
                allowed.start(),
                allowed.end()
            )
        })?;
        let key = format!("stateStoreConfig.{section}.{key}");
        let (of_key, of_list) =
            (sources.of(&key), sources.of(&format!("stateStoreConfig.{section}.balanceConfig.balancers")));
        let own = (self.get)(store);
        if of_key == Source::Default || of_key.rank() < of_list.rank() {
            Ok(Some(value))
        } else if of_key.rank() == of_list.rank() && value != own {
            Err(format!("{balancer} has {option} = {value}, but {key} = {own}; set only one of them"))
        } else {
            Ok(None)
        }
    }

    fn take(&self, store: &mut StoreConfig) -> Option<serde_json::Value> {
        store.balance.balancers.known_mut(self.balancer)?.options.as_object_mut()?.remove(self.option)
    }
}
