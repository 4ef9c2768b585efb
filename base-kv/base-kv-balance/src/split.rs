//! The balancer that decides whether a store is spread over several ranges.

use crate::bootstrap::RangeBootstrap;
use crate::guard::{SPLIT_VOTERS, has_room_for_split, has_voters_for_split};
use crate::registry::{BalancerKind, StoreSetup};
use crate::view::{SOON, leaders, led, replicas, takes};
use base_kv_api::balance::{Balancer, Command, Decision, Landscape, Load};
use serde::Deserialize;
use std::collections::BTreeSet;
use std::time::Duration;

/// Creates several ranges for a store instead of a single one, if the cluster has enough nodes, or if the single range
/// is large or busy. Each range has its own thread, and each node stores only some ranges if there are enough nodes.
///
/// **New store.** Nodes count that are alive, and configured seeds that no node has found yet. The ranges are created
/// under the same conditions as a single range ([`RangeBootstrap`]).
///
/// **Store with a single range.** Live nodes count. The leader of the range creates the others when there has been a
/// reason for ten seconds, and the nodes have room for a second copy of the data. Then the store moves its data. That
/// can't be undone, so size and load only lead to advice, unless an operator has set their limits.
///
/// One node creates all ranges in one write. So they exist all or not at all, and no node ever adds a missing one: its
/// replicas may be on nodes that are down, and an empty range would hide their data.
///
/// A store whose data can't be divided ([`StoreSetup::parts`]) stays as it is.
pub struct RangeSplit {
    parts: BTreeSet<u64>,
    from_nodes: usize,
    from_bytes: Option<u64>,
    from_busy: Option<u8>,
    conditions: RangeBootstrap,
    /// Time since which the single range should be split, and can be.
    due_since: Option<Duration>,
    why: String,
    advice: Option<String>,
}

/// Time for which the reason for a split must last.
const STABLE: Duration = Duration::from_secs(10);

/// Size and load from which on a split is advised. A move of this size takes minutes, and the range needs spare time
/// for it.
const ADVISED: Load = Load { bytes: 1_000_000_000, busy_percent: 50 };
/// Number of nodes that no cluster reaches.
const NEVER: usize = usize::MAX;

/// Options of [`RangeSplit`]. Options of BifroMQ's balancer with the same name are ignored.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RangeSplitOptions {
    /// Number of nodes, 1 to 1000, from which on a store is spread. `None`: as soon as there are more nodes than voters
    /// of a range. Then a store with fewer than three voters is never spread, because its learners would lose their
    /// copies.
    pub from_nodes: Option<usize>,
    /// Size on disk from which on the single range is split. `None`: a split is only advised, from 1 GB on.
    pub from_bytes: Option<u64>,
    /// [`Load::busy_percent`], 1 to 100, from which on the single range is split. `None`: a split is only advised, from
    /// 50 % on.
    pub from_busy: Option<u8>,
}

impl BalancerKind for RangeSplit {
    const NAME: &'static str = "RangeSplitBalancer";
    type Options = RangeSplitOptions;

    fn build(options: Self::Options, setup: &StoreSetup) -> Result<Box<dyn Balancer>, String> {
        let from_nodes = match (options.from_nodes, setup.voters as usize) {
            (Some(from_nodes @ 1..=1000), _) => from_nodes,
            (Some(_), _) => return Err("fromNodes must be from 1 to 1000".into()),
            (None, ..SPLIT_VOTERS) => NEVER,
            (None, voters) => voters + 1,
        };
        let RangeSplitOptions { from_bytes, from_busy, .. } = options;
        if from_bytes == Some(0) {
            return Err("fromBytes must be at least 1".into());
        }
        if from_busy.is_some_and(|percent| !(1..=100).contains(&percent)) {
            return Err("fromBusy must be from 1 to 100".into());
        }
        Ok(Box::new(Self { from_bytes, from_busy, ..Self::new(setup.parts.clone(), from_nodes) }))
    }
}

impl RangeSplit {
    /// Returns a balancer that creates the ranges `parts` for a store if there are at least `from_nodes` nodes.
    #[must_use]
    pub fn new(parts: BTreeSet<u64>, from_nodes: usize) -> Self {
        let conditions = RangeBootstrap::new(parts.clone(), None);
        let (from_bytes, from_busy, due_since, why, advice) = Default::default();
        Self { parts, from_nodes, from_bytes, from_busy, conditions, due_since, why, advice }
    }

    /// Decides whether the single range is split. Nodes that don't lead it only give advice.
    fn divide(&mut self, now: Duration, landscape: &Landscape, due_since: Option<Duration>) -> Decision {
        let own = led(landscape).first().map(|single| (landscape.me, *single));
        self.why = "the store has a single range, and its leader decides whether the data is divided".into();
        let Some((home, single)) = own.or_else(|| leaders(landscape).pop()) else { return Decision::Idle };
        let load = landscape.nodes.get(&home).map(|node| node.load).unwrap_or_default();
        let nodes = landscape.nodes.values().filter(|node| takes(node)).count();
        let has_voters = has_voters_for_split(landscape, single);
        let reason = (nodes >= self.from_nodes)
            .then(|| format!("{nodes} nodes share the data, which has a single range so far"));
        let Some(reason) = reason.or_else(|| exceeded(load, self.from_bytes, self.from_busy)) else {
            self.why = self.why_single();
            self.advice = self.advise(load).filter(|_| has_voters.is_ok());
            return Decision::Idle;
        };
        let may = has_voters
            .and_then(|()| has_room_for_split(landscape, single).inspect_err(|why| self.advice = Some(why.clone())));
        if own.is_none() {
            return Decision::Idle;
        }
        if let Err(why) = may {
            self.why = why;
            return Decision::WakeAfter(SOON);
        }
        let left = STABLE.saturating_sub(now.saturating_sub(*self.due_since.insert(due_since.unwrap_or(now))));
        if !left.is_zero() {
            self.why = format!("splits the range if this lasts for ten seconds: {reason}");
            return Decision::WakeAfter(left);
        }
        self.why = reason;
        Decision::Now(Command::CreateRanges { ids: self.parts.clone() })
    }

    fn why_single(&self) -> String {
        let limits = [
            (self.from_nodes != NEVER).then(|| format!("{} nodes share it", self.from_nodes)),
            self.from_bytes.map(|bytes| format!("it has {bytes} bytes")),
            self.from_busy.map(|percent| format!("the range is {percent} % busy")),
        ];
        let limits: Vec<String> = limits.into_iter().flatten().collect();
        if limits.is_empty() {
            return format!(
                "a store with fewer than {SPLIT_VOTERS} voters keeps a single range, unless fromNodes is set"
            );
        }
        format!("the store has a single range: its data is divided when {}", limits.join(", or "))
    }

    /// Advises a split if the size or the load is high, and no operator has set a limit for it.
    fn advise(&self, load: Load) -> Option<String> {
        let bytes = self.from_bytes.is_none().then_some(ADVISED.bytes);
        let reason = exceeded(load, bytes, self.from_busy.is_none().then_some(ADVISED.busy_percent))?;
        Some(format!(
            "{reason}, and a split takes longer the more it grows. To split it now, which can't be undone, run `hermod \
             balancer set {} fromNodes={SPLIT_VOTERS} --store inbox`",
            Self::NAME
        ))
    }
}

/// Describes the limit that the load of the single range has reached, if any.
fn exceeded(load: Load, bytes: Option<u64>, busy_percent: Option<u8>) -> Option<String> {
    let large = bytes.filter(|bytes| load.bytes >= *bytes).map(|bytes| format!("has {} MB or more", bytes / 1_000_000));
    let busy = busy_percent.filter(|percent| load.busy_percent >= *percent);
    let busy = busy.map(|percent| format!("is busy for {percent} % of the time or more"));
    large.or(busy).map(|state| format!("the single range {state}"))
}

impl Balancer for RangeSplit {
    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn balance(&mut self, now: Duration, landscape: &Landscape) -> Decision {
        let due_since = self.due_since.take();
        self.advice = None;
        if self.parts.is_empty() {
            self.why = "the data of this store can't be spread over several ranges".into();
            return Decision::Idle;
        }
        if replicas(landscape).any(|(_, _, replica)| self.parts.contains(&replica.range.id)) {
            self.why = format!("the store has {} ranges", self.parts.len());
            return Decision::Idle;
        }
        if replicas(landscape).next().is_some() {
            return self.divide(now, landscape, due_since);
        }
        if self.from_nodes == NEVER {
            self.why = self.why_single();
            return Decision::Idle;
        }
        // The balancer looks at the conditions each time, because they must hold for a while.
        let decision = self.conditions.balance(now, landscape);
        let nodes = landscape.nodes.values().filter(|node| takes(node)).count() + landscape.missing_seeds;
        if nodes < self.from_nodes {
            self.why =
                format!("a new store with {nodes} nodes gets a single range, and with {} several", self.from_nodes);
            return Decision::Idle;
        }
        match decision {
            Decision::Now(_) => {
                self.why = format!("the store is new, and {nodes} nodes share its data");
                Decision::Now(Command::CreateRanges { ids: self.parts.clone() })
            }
            waits => {
                self.why = self.conditions.why().to_owned();
                waits
            }
        }
    }

    fn why(&self) -> &str {
        &self.why
    }

    fn advice(&self) -> Option<&str> {
        self.advice.as_deref()
    }
}
