//! Plays the loss of the active region `east`, and the promotion of the standby `west`.

use crate::chance::Chance;
use crate::faults::both_ways;
use crate::mutant::Mutant;
use crate::node::{Node, STORES, name};
use crate::run::{pass, step};
use crate::world::World;
use base_kv::RangeSpec;
use base_kv_api::RangeClient;
use base_kv_api::recovery::{Answer, Recovery};
use simulated_net::{Outcome, Sim, cut, mend};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// Nodes of the region that is active at first.
pub(crate) const EAST: Range<usize> = 0..3;
/// Time between two read indexes of a standby node, as in the broker.
const ASK_EVERY: Duration = Duration::from_millis(250);
/// Time limit for the promotion of one range.
const PROMOTES: Duration = Duration::from_secs(15);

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
    /// Whether each node knows that `west` is the active region.
    knows: Vec<Cell<bool>>,
    is_complete: Cell<bool>,
    /// Time before which any node of `west` has everything that was acknowledged, for each store.
    complete_before: [Cell<Duration>; STORES.len()],
}

impl Regions {
    pub(crate) fn new(seed: u64) -> Self {
        let mut chance = Chance::new(seed, "regions");
        let nodes = EAST.end + chance.within(1..4) as usize;
        // Ten seeds in a row have each fate with each moment of the return.
        let fate = if seed.is_multiple_of(2) { Fate::Dead } else { Fate::CutOff };
        let (returns_after, knows) = ((seed / 2) as usize % (STORES.len() + 2), vec![Cell::new(false); nodes]);
        Self { nodes, fate, returns_after, knows, is_complete: Cell::new(false), complete_before: Default::default() }
    }

    pub(crate) fn name_of(node: usize) -> &'static str {
        if EAST.contains(&node) { "east" } else { "west" }
    }

    /// Returns the active region, as a node knows it.
    pub(crate) fn active(&self, node: usize) -> &'static str {
        if self.knows[node].get() { "west" } else { "east" }
    }

    pub(crate) fn accepts_clients(&self, node: usize) -> bool {
        if self.knows[node].get() { !EAST.contains(&node) && self.is_complete.get() } else { EAST.contains(&node) }
    }

    /// Returns the nodes that must vote when the cluster is healthy.
    pub(crate) fn voters(&self) -> Range<usize> {
        if self.is_complete.get() { self.west() } else { EAST }
    }

    fn west(&self) -> Range<usize> {
        EAST.end..self.nodes
    }

    fn links(&self, change: fn(&str, &str)) {
        EAST.for_each(|east| self.west().for_each(|west| both_ways(east, west, change)));
    }
}

/// Measures the lag of a standby node, as the broker does.
pub(crate) async fn measure_lag(node: Rc<Node>) {
    let Some(regions) = node.world.regions.as_ref().filter(|it| it.west().contains(&node.index)) else { return };
    while !regions.knows[node.index].get() {
        for (store, complete_before) in STORES.into_iter().zip(&regions.complete_before) {
            let (began, range) = (node.world.now(), node.host.client(RangeSpec::whole(store)));
            if !range.is_remote() && range.linearize().await.is_ok() {
                complete_before.set(began.max(complete_before.get()));
            }
        }
        sleep(ASK_EVERY).await;
    }
}

/// Promotes the range of a store if this node has its best replica, and it has no majority. Returns whether the range
/// needs no promotion any more.
async fn promote(node: Rc<Node>, store: &'static str) -> bool {
    let Some(view) = node.host.replicas(store).pop() else { return false };
    let Ok(survey) = node.host.survey(store, view.range).await else { return false };
    if survey.refusal.is_some() || survey.best != Some(view.replica) {
        return survey.members.iter().any(|member| matches!(member.answer, Answer::Here(standing) if standing.working));
    }
    let (range, config, survivor, known) = (survey.range, survey.config, view.replica, BTreeMap::new());
    let order = Recovery { range, config, survivor, unreachable_are_lost: true, complete_only: false, known };
    let promoted = match node.world.mutant {
        Some(Mutant::UndoPromotion) => node.host.recover(store, order).await,
        _ => node.host.promote(store, order).await,
    };
    promoted.map(|report| node.world.recovered(store, report, true)).is_ok()
}

/// Plays the promotion. At the end, all nodes run, and know that `west` is active.
pub(crate) fn play(world: &Rc<World>, sim: &mut Sim, regions: &Regions) -> Outcome {
    let mut chance = Chance::new(world.seed, "promotion");
    let mut pause = |sim: &mut Sim, millis| pass(world, sim, Duration::from_millis(chance.within(millis)));
    pause(sim, 2_000..4_000)?;
    world.trace(format_args!("!! the region east is lost: {regions:?}"));
    match regions.fate {
        Fate::Dead => EAST.for_each(|node| world.crash(sim, node)),
        Fate::CutOff => regions.links(cut),
    }
    pause(sim, 3_000..8_000)?;
    world.history.borrow_mut().promoted_before = regions.complete_before.iter().map(Cell::get).min();
    regions.west().for_each(|node| regions.knows[node].set(true));

    let bring_back = |sim: &mut Sim| match regions.fate {
        Fate::Dead => EAST.for_each(|node| world.restart(sim, node)),
        Fate::CutOff => regions.links(mend),
    };
    for (done, store) in STORES.into_iter().enumerate() {
        if done == regions.returns_after {
            bring_back(sim);
            pause(sim, 0..1_500)?;
        }
        let (is_done, deadline) = (Rc::new(Cell::new(false)), world.now() + PROMOTES);
        for node in regions.west().cycle() {
            let (is_mine, has_ended) = (Rc::clone(&is_done), Rc::new(Cell::new(false)));
            let ends = Rc::clone(&has_ended);
            world.put_on(node, move |node| async move {
                is_mine.set(promote(node, store).await);
                ends.set(true);
            });
            while !has_ended.get() && world.now() < deadline {
                step(world, sim)?;
            }
            match is_done.get() {
                true => break,
                false if world.now() < deadline => pause(sim, 50..200)?,
                false => return Err(format!("node {} can't promote the store {store}", name(node)).into()),
            }
        }
    }
    regions.is_complete.set(true);
    if regions.returns_after > STORES.len() {
        pause(sim, 2_000..5_000)?;
    }
    if regions.returns_after >= STORES.len() {
        bring_back(sim);
    }
    // Gossip may bring the choice of the region much later than Raft messages.
    pause(sim, 0..6_000)?;
    EAST.for_each(|node| regions.knows[node].set(true));
    Ok(())
}
