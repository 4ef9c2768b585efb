//! The balancer that creates the first replica of each range in a new cluster.

use crate::registry::{BalancerKind, StoreSetup};
use crate::view::{SOON, is_alive, replicas, unreported};
use base_kv_api::balance::{Balancer, Command, Decision, Joined, Landscape};
use base_types::{NodeId, NodeRun};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Creates the first replica of each range exactly once, in whatever order the nodes start.
///
/// A range is not created while a known node has not reported its replicas, or has a replica of the range. Dead nodes
/// and nodes that left count too, because their data may return. Otherwise the live node with the smallest ID creates
/// the range:
///
/// - when it has no other seeds ([`Joined::Alone`]) or a majority of them is alive ([`Joined::Majority`]), and the set
///   of live nodes has not changed for two seconds, or for six seconds if there are fewer than three;
/// - without a majority of the seeds, only after `bootstrapTimeoutSec` seconds, and never if that option is not set
///   ([`Joined::Looking`]).
///
/// Without a majority of the seeds, there are two cases in which the range is not created even after
/// `bootstrapTimeoutSec`:
///
/// - Some node has another range of the store. The ranges of a store are created together, so the missing range
///   probably exists too, on nodes that can't be reached.
/// - The node has found none of its seeds. A wrong secret or a firewall may be the reason, and the node would become a
///   cluster of its own.
///
/// If `bootstrapTimeoutSec` is set, two halves of a cluster can each create the range. The two ranges then have
/// different random numbers (`lineage`), so [`other_lineage`](crate::other_lineage) can tell them apart.
pub struct RangeBootstrap {
    ranges: BTreeSet<u64>,
    /// Time for which a node looks for a majority of its seeds before it creates missing ranges without one. `None` if
    /// the node always waits for a majority.
    timeout: Option<Duration>,
    seen: Option<(Duration, Shape)>,
    why: String,
}

/// Time for which the set of live nodes must not change before a range is created. These nodes may be the seeds of a
/// running cluster, and have lost their disks. The other nodes of that cluster look for them every second.
const STABLE: Duration = Duration::from_secs(2);
/// Like [`STABLE`], for one or two nodes. Releases up to 0.3.0 look for their seeds only every five seconds.
const UNSOUGHT: Duration = Duration::from_secs(6);

/// The state that must not change for a while before a range is created: whether this node has found its seeds, which
/// nodes are alive, and how often each of them has been started.
type Shape = (bool, BTreeMap<NodeId, NodeRun>);

/// Options of [`RangeBootstrap`].
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct RangeBootstrapOptions {
    /// Number of seconds, 0 to 86400, for which a node looks for a majority of its seeds before it creates missing
    /// ranges without one. `None`: the node always waits for a majority.
    pub bootstrap_timeout_sec: Option<u64>,
}

impl BalancerKind for RangeBootstrap {
    const NAME: &'static str = "RangeBootstrapBalancer";
    type Options = RangeBootstrapOptions;

    fn build(options: Self::Options, setup: &StoreSetup) -> Result<Box<dyn Balancer>, String> {
        if options.bootstrap_timeout_sec.is_some_and(|secs| secs > 86_400) {
            return Err("bootstrapTimeoutSec must be from 0 to 86400".into());
        }
        Ok(Box::new(Self::new(setup.ranges.clone(), options.bootstrap_timeout_sec.map(Duration::from_secs))))
    }
}

impl RangeBootstrap {
    /// Returns a balancer that creates the ranges with these numbers. If the node has not found a majority of its seeds
    /// after `timeout`, the balancer creates the ranges without one. If `timeout` is `None`, it always waits for a
    /// majority.
    #[must_use]
    pub fn new(ranges: BTreeSet<u64>, timeout: Option<Duration>) -> Self {
        Self { ranges, timeout, seen: None, why: String::new() }
    }

    /// Returns for how long the set of live nodes has not changed.
    fn unchanged(&mut self, now: Duration, shape: Shape) -> Duration {
        match &self.seen {
            Some((since, seen)) if *seen == shape => now.saturating_sub(*since),
            _ => {
                self.seen = Some((now, shape));
                Duration::ZERO
            }
        }
    }

    fn wait(&mut self, after: Duration, why: String) -> Decision {
        self.why = why;
        Decision::WakeAfter(after)
    }
}

impl Balancer for RangeBootstrap {
    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn balance(&mut self, now: Duration, landscape: &Landscape) -> Decision {
        let known: BTreeSet<u64> = replicas(landscape).map(|(_, _, replica)| replica.range.id).collect();
        // Other ranges than these exist if the store was spread over several ones when it was new.
        let missing = self.ranges.difference(&known).next().filter(|_| known.is_subset(&self.ranges));
        let Some(id) = missing.copied() else {
            self.seen = None;
            self.why = "all ranges exist".into();
            return Decision::Idle;
        };
        let alive = || landscape.nodes.iter().filter(|(_, node)| is_alive(node));
        let joined = !matches!(landscape.joined, Joined::Looking { .. });
        let lasting = self.unchanged(now, (joined, alive().map(|(id, node)| (*id, node.run)).collect()));

        if let Some(node) = unreported(landscape) {
            return self.wait(SOON, format!("range {id}: waits until node {node} reports its replicas, or is evicted"));
        }
        if let Joined::Looking { since } = landscape.joined {
            let Some(timeout) = self.timeout else {
                let why = "a new cluster begins when a majority of its seeds is alive: start more of them, or remove \
                           those that don't exist from seedEndpoints";
                return self.wait(SOON, format!("range {id}: {why}"));
            };
            let left = (since + timeout).saturating_sub(now);
            if !left.is_zero() {
                return self.wait(left, format!("range {id}: waits for a majority of the seeds"));
            }
            if alive().count() == 1 {
                let why = "this node has found none of its seeds, and they may have created the range already: start \
                           one of the seeds, or remove all other seeds from the configuration";
                return self.wait(SOON, format!("range {id}: {why}"));
            }
            if !known.is_empty() {
                return self.wait(SOON, format!("range {id}: exists, but the nodes that have it can't be reached"));
            }
        }
        let maker = alive().find(|(_, node)| !node.draining).map(|(node, _)| *node);
        if maker != Some(landscape.me) {
            let who =
                maker.map_or_else(|| "a node that is not shutting down".to_owned(), |node| format!("node {node}"));
            return self.wait(SOON, format!("range {id}: waits for {who} to create it"));
        }
        let stable = if joined && alive().count() < 3 { UNSOUGHT } else { STABLE };
        if let Some(left) = stable.checked_sub(lasting).filter(|left| !left.is_zero()) {
            return self.wait(left, format!("range {id}: waits a few seconds for other nodes, which may have it"));
        }
        self.why = match landscape.joined {
            Joined::Alone => format!("no node has range {id}, and this node has no other seeds"),
            Joined::Majority => format!("no node of the majority has range {id}, and this node has the smallest ID"),
            Joined::Looking { .. } => format!("no known node has range {id}, and no majority of the seeds was found"),
        };
        Decision::Now(Command::Bootstrap { id })
    }

    fn why(&self) -> &str {
        &self.why
    }
}
