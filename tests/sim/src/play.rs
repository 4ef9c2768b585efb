//! Plays a [`Scenario`] with simulated nodes.

use crate::faults::both_ways;
use crate::node::name;
use crate::run::step;
use crate::scenario::{Event, Scenario};
use crate::world::World;
use simulated_net::{Outcome, Sim, cut, mend};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// Events that end other events: a node wakes up or a link is repaired, both at a given time, or the process of a node
/// ends after its shutdown.
#[derive(Default)]
struct Ends {
    hangs: Vec<(Duration, usize)>,
    cuts: Vec<(Duration, (usize, usize))>,
    /// Nodes that are shutting down, each with whether it has finished.
    stops: Vec<(Rc<Cell<bool>>, usize)>,
}

impl Ends {
    /// Ends the hangs and cuts whose time is over at `now`.
    fn end(&mut self, world: &World, sim: &mut Sim, now: Duration) {
        for (_, node) in self.hangs.extract_if(.., |(at, _)| *at <= now) {
            world.trace(format_args!("!! node {} wakes up", name(node)));
            sim.resume(&name(node));
        }
        for (_, (a, b)) in self.cuts.extract_if(.., |(at, _)| *at <= now) {
            world.trace(format_args!("!! nodes {} and {} can reach each other again", name(a), name(b)));
            both_ways(a, b, mend);
        }
        for (_, node) in self.stops.extract_if(.., |(finished, _)| finished.get()) {
            world.crash(sim, node);
        }
    }

    /// Ends the process of a node before it starts again or after it has lost its power.
    fn end_process(&mut self, world: &World, sim: &mut Sim, node: usize) {
        self.hangs.retain(|(_, hangs)| *hangs != node);
        self.stops.retain(|(_, stops)| *stops != node);
        world.crash(sim, node);
    }
}

/// Plays all steps of a scenario. At the end, all nodes run and the network works.
pub(crate) fn play(world: &Rc<World>, sim: &mut Sim, scenario: &Scenario) -> Outcome {
    let mut ends = Ends::default();
    for (pause, event) in &scenario.steps {
        let next = world.now() + *pause;
        while world.now() < next {
            step(world, sim)?;
            ends.end(world, sim, world.now());
        }
        world.trace(format_args!("!! {event}"));
        match *event {
            Event::Crash(node) => ends.end_process(world, sim, node),
            Event::ShutDown(node) => {
                let finished = Rc::new(Cell::new(false));
                let done = Rc::clone(&finished);
                world.put_on(node, |node| async move {
                    node.shut_down().await;
                    done.set(true);
                });
                // Clients find no way to the node from now on.
                world.stand_up(node);
                ends.stops.push((finished, node));
            }
            Event::Start(node) => {
                if ends.stops.iter().any(|(_, stops)| *stops == node) {
                    ends.end_process(world, sim, node);
                }
                world.restart(sim, node);
            }
            Event::Hang(node, time) => {
                sim.suspend(&name(node));
                ends.hangs.push((world.now() + time, node));
            }
            Event::Recover(node) => _ = world.put_on(node, |node| async move { node.recover().await }),
            Event::Cut(a, b, time) => {
                both_ways(a, b, cut);
                ends.cuts.push((world.now() + time, (a, b)));
            }
        }
    }
    // Some faults outlast the last step for a while, so that a recovery can follow.
    let last = world.now() + Duration::from_secs(20);
    while world.now() < last {
        step(world, sim)?;
        ends.end(world, sim, world.now());
    }
    ends.end(world, sim, Duration::MAX);
    (0..world.size).filter(|node| !world.up().contains(node)).for_each(|node| world.restart(sim, node));
    Ok(())
}
