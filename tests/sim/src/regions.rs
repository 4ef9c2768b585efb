//! Plays the loss of the active region `east`, and the promotion of the standby `west`. The nodes run the broker's
//! agent.

use crate::chance::Chance;
use crate::faults::both_ways;
use crate::node::{Node, STORES};
use crate::policy::Policy;
use crate::run::{pass, step};
use crate::world::World;
use base_kv::RangeSpec;
use base_kv_api::RangeClient;
use base_kv_api::balance::Landscape;
use base_kv_api::recovery::RecoveryReport;
use base_region::{Change, Committed, Gate, Roster};
use region_agent::Agent;
use simulated_net::{Outcome, Sim, cut, mend};
use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Nodes of the region that is active at first.
pub(crate) const EAST: Range<usize> = 0..3;
/// Time limit for each step of the promotion.
const STEP_LIMIT: Duration = Duration::from_secs(30);

/// Way in which `east` is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Dead,
    /// It goes on serving its clients.
    CutOff,
}

/// Plan of a promotion, and its progress.
#[derive(Clone, Debug)]
pub(crate) struct Regions {
    /// Number of nodes in both regions.
    pub(crate) nodes: usize,
    pub(crate) fate: Fate,
    /// Number of ranges that are promoted when `east` returns. If it is more than there are, `west` serves first.
    pub(crate) returns_after: usize,
    /// Whether the agent of each node lets it accept clients.
    serves: Vec<Cell<bool>>,
    /// Stands in for the row with the plan, because the simulated range of the routes has no tables.
    committed: RefCell<Option<Committed>>,
}

impl Regions {
    pub(crate) fn new(seed: u64) -> Self {
        let mut chance = Chance::new(seed, "regions");
        let nodes = EAST.end + chance.within(1..4) as usize;
        // Ten seeds in a row have each fate with each moment of the return.
        let fate = if seed.is_multiple_of(2) { Fate::Dead } else { Fate::CutOff };
        let returns_after = (seed / 2) as usize % (STORES.len() + 2);
        let serves = (0..nodes).map(|node| Cell::new(EAST.contains(&node))).collect();
        Self { nodes, fate, returns_after, serves, committed: RefCell::default() }
    }

    pub(crate) fn name_of(node: usize) -> &'static str {
        if EAST.contains(&node) { "east" } else { "west" }
    }

    pub(crate) fn accepts_clients(&self, node: usize) -> bool {
        self.serves[node].get()
    }

    /// Returns the nodes that must vote when the cluster is healthy.
    pub(crate) fn voters(&self) -> Range<usize> {
        if self.is_complete() { self.west() } else { EAST }
    }

    fn is_complete(&self) -> bool {
        self.west().any(|node| self.accepts_clients(node))
    }

    fn west(&self) -> Range<usize> {
        EAST.end..self.nodes
    }

    fn links(&self, change: fn(&str, &str)) {
        EAST.for_each(|east| self.west().for_each(|west| both_ways(east, west, change)));
    }
}

/// The agent of a simulated node, and its surroundings.
pub(crate) struct Site {
    pub(crate) agent: Arc<Agent>,
    pub(crate) policies: [Policy; STORES.len()],
    /// The last committed plan that this node has read.
    pub(crate) read: RefCell<Option<Committed>>,
}

impl region_agent::Site for Site {
    fn landscape(&self, store: &str) -> Option<Landscape> {
        self.policies.iter().find(|policy| policy.store == store).map(Policy::landscape)
    }

    fn committed(&self) -> Option<Committed> {
        self.read.borrow().clone()
    }

    async fn commit(&self, next: &Committed) -> Result<bool, String> {
        let Policy { host, world, store, .. } = &self.policies[0];
        host.client(RangeSpec::whole(store)).linearize().await.map_err(|error| error.to_string())?;
        let mut committed = world.regions.as_ref().ok_or("there are no regions")?.committed.borrow_mut();
        let follows = committed.as_ref().is_none_or(|last| next.follows(last));
        if follows {
            *committed = Some(next.clone());
        }
        self.read.replace(committed.clone());
        Ok(follows)
    }

    fn promoted(&self, report: RecoveryReport) {
        if let Some(Policy { world, store, .. }) = self.policies.iter().find(|policy| policy.store == report.store) {
            world.recovered(store, report, true);
        }
    }
}

impl Site {
    /// Runs the agent, and tells the devices whether this node accepts them.
    pub(crate) async fn run(self: Rc<Self>) {
        let (Policy { world, index, .. }, mut changes) = (&self.policies[0], self.agent.machine());
        let Some(regions) = &world.regions else { return };
        let follow = async {
            while changes.changed().await.is_ok() {
                let machine = changes.borrow_and_update();
                let is_active = machine.record().plan.active.as_deref().unwrap_or("east") == Regions::name_of(*index);
                regions.serves[*index].set(is_active && machine.gate() == Gate::Open);
            }
        };
        tokio::join!(self.agent.run(&*self), follow);
    }
}

fn until(world: &Rc<World>, sim: &mut Sim, what: &str, is_done: impl Fn() -> bool) -> Outcome {
    let deadline = world.now() + STEP_LIMIT;
    while !is_done() {
        if world.now() >= deadline {
            return Err(format!("waited in vain until {what}").into());
        }
        step(world, sim)?;
    }
    Ok(())
}

/// Runs a command of an operator on a node.
fn command<F>(world: &Rc<World>, sim: &mut Sim, node: usize, run: impl FnOnce(Rc<Site>) -> F + 'static) -> Outcome
where
    F: Future<Output = Result<(), region_agent::CommandError>> + 'static,
{
    let outcome = Rc::new(RefCell::new(None));
    let ends = Rc::clone(&outcome);
    world.put_on(node, move |node: Rc<Node>| async move {
        if let Some(site) = node.region.clone() {
            let outcome = run(site).await;
            ends.replace(Some(outcome));
        }
    });
    until(world, sim, "a command ends", || outcome.borrow().is_some())?;
    Ok(outcome.take().unwrap_or(Ok(()))?)
}

/// Plays the promotion. At the end, all nodes run.
pub(crate) fn play(world: &Rc<World>, sim: &mut Sim, regions: &Regions) -> Outcome {
    let mut chance = Chance::new(world.seed, "promotion");
    let mut pause = |sim: &mut Sim, millis| pass(world, sim, Duration::from_millis(chance.within(millis)));
    let begin = Change::Begin { active: "east".to_owned(), limit: None, roster: Roster::new() };
    command(world, sim, EAST.start, async |site| site.agent.change(&*site, begin).await)?;
    pause(sim, 2_000..4_000)?;
    world.trace(format_args!("!! the region east is lost: {regions:?}"));
    match regions.fate {
        Fate::Dead => EAST.for_each(|node| world.crash(sim, node)),
        Fate::CutOff => regions.links(cut),
    }
    pause(sim, 3_000..8_000)?;
    command(world, sim, EAST.end, async |site| {
        site.agent.promote(&*site, "west").await?;
        let stated = site.agent.with_record(|record| record.promotion.as_ref()?.copy.complete_before);
        site.policies[0].world.history.borrow_mut().promoted_before =
            Some(crate::clock::elapsed_at(stated.unwrap_or(0)));
        Ok(())
    })?;

    let promoted = || world.history.borrow().recoveries.len();
    until(world, sim, "the ranges are promoted", || promoted() >= regions.returns_after.min(STORES.len()))?;
    if regions.returns_after > STORES.len() {
        until(world, sim, "west serves", || regions.is_complete())?;
        pause(sim, 2_000..5_000)?;
    }
    match regions.fate {
        Fate::Dead => EAST.for_each(|node| world.restart(sim, node)),
        Fate::CutOff => regions.links(mend),
    }
    until(world, sim, "west serves", || regions.is_complete())?;
    pause(sim, 0..6_000)
}
