//! Shares the reads and the memory for tallies evenly among the tenants of a range, and then among each tenant's
//! streams. An unused share goes to the others.

use super::describe::Outline;
use super::tally::{EXAMINED_MAX, Moment, TURN_BYTES, WORDS_MAX};
use base_kv_api::{KvError, KvRead};
use std::collections::BTreeMap;

fn by_tenant(outlines: &[Outline]) -> impl Iterator<Item = Vec<&Outline>> {
    let mut tenants = BTreeMap::<_, Vec<_>>::new();
    for outline in outlines {
        tenants.entry(outline.tenant()).or_default().push(outline);
    }
    tenants.into_values()
}

/// Replaces the need of each claim by its share of `left`.
fn divide<T>(mut left: usize, mut claims: Vec<(usize, T)>) -> impl Iterator<Item = (usize, T)> {
    claims.sort_by_key(|(need, _)| *need);
    (1..=claims.len()).rev().zip(claims).map(move |(peers, (need, claim))| {
        let share = left / peers;
        left -= share.min(need);
        (share, claim)
    })
}

/// Gives each stream its share of the memory, and lets its past reads count less. Needs all streams of the range.
pub(super) fn renew(outlines: &[Outline]) {
    let tenants = by_tenant(outlines).map(|own| {
        let own: Vec<_> = own.into_iter().map(|outline| (outline.words_needed(), outline)).collect();
        (own.iter().map(|(need, _)| need).sum(), own)
    });
    for (share, outline) in divide(WORDS_MAX, tenants.collect()).flat_map(|(share, own)| divide(share, own)) {
        let mut tallies = outline.tallies.lock();
        (tallies.words_max, tallies.load) = (Some(share), tallies.load / 2.0);
    }
}

/// Returns the index of the claim with the lowest load.
fn lightest<T>(claims: &[(f64, T)]) -> Option<usize> {
    claims.iter().enumerate().min_by(|(_, a), (_, b)| a.0.total_cmp(&b.0)).map(|(index, _)| index)
}

/// Examines up to [`EXAMINED_MAX`] of waiting messages. Each turn goes to the tenant that has had the least of late,
/// and there to the stream that has had the least.
#[allow(clippy::cast_precision_loss, reason = "loads are only compared")]
pub(super) fn examine(outlines: &[Outline], moment: Moment, keys: &dyn KvRead) -> Result<(), KvError> {
    outlines.iter().for_each(|outline| outline.tallies.lock().follow(moment, outline.partial_groups()));
    let tenants = by_tenant(outlines).map(|own| {
        let own = own.into_iter().filter(|outline| outline.partial_groups().next().is_some());
        let own: Vec<_> = own.map(|outline| (outline.tallies.lock().load, outline)).collect();
        (own.iter().map(|(load, _)| load).sum::<f64>(), own)
    });
    let (mut tenants, mut examined) = (Vec::from_iter(tenants), 0);
    while examined < EXAMINED_MAX
        && let Some(tenant) = lightest(&tenants)
    {
        let (of_tenant, own) = &mut tenants[tenant];
        let Some(stream) = lightest(own) else {
            tenants.swap_remove(tenant);
            continue;
        };
        let outline = own[stream].1;
        let mut tallies = outline.tallies.lock();
        let bytes = tallies.take_turn(moment, &outline.logs, keys)?;
        for load in [of_tenant, &mut own[stream].0, &mut tallies.load] {
            *load += bytes as f64;
        }
        examined += bytes;
        if bytes < TURN_BYTES {
            own.swap_remove(stream);
        }
    }
    Ok(())
}
