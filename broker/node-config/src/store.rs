//! Settings of one replicated store: the number of voters, and the balancers that maintain the replicas.

use crate::balancers::Balancers;
use crate::section::section;
use crate::{NodeConfig, Source, Sources, Violation, Warning};
use base_kv_balance::{BalancerSpec, ProgramSpec, Registry, StoreSetup};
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
        /// Number of Raft voters. A message is acknowledged when a majority of them has it. A cluster with fewer nodes
        /// has fewer voters, and adds voters as nodes join. Use an odd number: an even one tolerates no more failures
        /// and is rounded down.
        ///
        /// It can also be set as dist_worker_range_voter_count in the environment or with -D. For the other stores, the
        /// names are inbox_store_range_voter_count and retain_store_range_voter_count.
        voters_per_range: u32 = 3, "votersPerRange" in 1..=15;
        /// Time for which the majority must be lost before RecoveryBalancer acts. It has an effect only if
        /// RecoveryBalancer is listed below.
        ///
        /// It can also be set as dist_worker_recovery_timeout_millis in the environment or with -D. For the other
        /// stores, the names are inbox_store_recovery_timeout_millis and retain_store_recovery_timeout_millis.
        recovery_timeout_millis: u64 = 10_000, "recoveryTimeoutMillis" in 0..=86_400_000, "ms";
        /// Settings of the balancers, which place and move the replicas.
        balance: BalanceConfig = BalanceConfig::default(), "balanceConfig";
    }
}

section! {
    /// Settings of the balancers of a store.
    BalanceConfig {
        /// A list of names, or a mapping of names to options. A list or mapping replaces the default balancers, which
        /// are marked with `*`. Empty: the default ones.
        ///
        /// ```text
        /// ReplicaCntBalancer *   keeps the number of voters and learners, and replaces lost ones
        ///   votersPerRange: 3             overrides the key of the same name above
        ///   learnersPerRange: -1          replicas without a vote, 0 to 1000; -1: one on every other node. With 0
        ///                                 for inboxStoreConfig, the other nodes serve clients, but don't store
        ///                                 their sessions. A node without a replica of another store serves no
        ///                                 clients
        ///   replaceDeadAfterSec: 300      seconds until the replicas of a dead node are replaced, 1 to 2592000
        ///   replaceLeftAfterSec: 30       the same for a node that was shut down normally, 0 to 2592000
        ///   spreadVotersOver: rack        spreads the voters over the values of this label (clusterConfig.labels)
        /// RangeLeaderBalancer *  distributes the Raft leaders of all stores over the nodes
        /// RangeSplitBalancer *   acts only on inboxStoreConfig: spreads the sessions over eight ranges, so that each
        ///                        node stores only a part of them. They never return to a single range
        ///   fromNodes: 4                  smallest number of nodes with which it does so, 1 to 1000; unset: one more
        ///                                 than votersPerRange, but never with a single voter
        /// RecoveryBalancer       recovers from a lost majority; may lose acknowledged messages, see docs/recovery.md
        ///   mode: lossy                   or safe: acts only if no acknowledged message can be missing
        ///   timeoutMillis: 10000          overrides recoveryTimeoutMillis above
        ///   timeoutAfterStartMillis: 300000  the same for nodes that this node has not met since its start, because they
        ///                                 may still be starting after a power cut; 0 to 86400000
        /// ```
        ///
        /// These balancers are always on; a mapping can set their options:
        ///
        /// ```text
        /// RangeBootstrapBalancer             creates the first replica in a new cluster
        ///   bootstrapTimeoutSec: 5        seconds to wait for a majority of the seeds, 0 to 86400; unset: no limit
        /// RedundantRangeRemovalBalancer      undoes a recovery if the majority was not lost
        /// UnreachableReplicaRemovalBalancer  removes replicas without a vote that their node has lost
        ///   suspicionSec: 10              seconds for which the node must report the loss, 1 to 86400
        /// ```
        ///
        /// BifroMQ's class names are accepted. DistWorkerSplitBalancer has no effect.
        ///
        /// A list can also contain your own programs (docs/balancers.md):
        ///
        /// ```text
        /// - ReplicaCntBalancer
        /// - exec: [/etc/hermod/my-policy.py]
        ///   timeoutMillis: 1000           time limit for an answer of the program, 10 to 60000
        ///   maxMemoryMiB: 512             memory limit of the program, 16 to 65536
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
