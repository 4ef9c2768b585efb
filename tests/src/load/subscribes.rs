//! Measures subscribing, as a fleet does it after an outage.

use super::figures::Span;
use super::{Figures, Target, connect, subscribe};
use crate::Usage;
use std::io;

/// Lets clients without a persistent session subscribe to `each` topic filters, to which nobody else subscribes.
pub(super) fn run(target: &Target, clients: usize, each: usize) -> io::Result<Figures> {
    let mut figures = Figures { unit: "subscribed", rss_before: Usage::of(target.pid)?.rss, ..Figures::default() };
    let mut swarm = target.swarm()?;
    let numbers: Vec<usize> = connect(&mut swarm, target, "load-subscriber", clients, true)?.0.collect();
    let span = Span::start(target)?;
    subscribe(&mut swarm, &numbers, 1, each, |client, number| format!("devices/{client}/commands/{number}"))?;
    span.end(&mut figures, (clients * each) as u64)?;
    Ok(figures)
}
