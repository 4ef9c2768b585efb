//! Chooses one complete copy of the data among the replicas of a region.
//!
//! The sessions move from a single range to several once. The new ranges are the copy if the region has all of them
//! sealed and knows of the handover. Otherwise the single range is, even if the old region has given it up.

use crate::plan::Member;
use crate::record::Term;
use crate::rule::Rule;
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;

/// The ranges that a cluster can have.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct Layout {
    /// Stores that always consist of range 0.
    pub whole: &'static [&'static str],
    /// Store of the sessions, which begins as range 0.
    pub sessions: &'static str,
    /// Ranges to which the sessions move.
    pub spread: RangeInclusive<u64>,
}

/// ID of a range's Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Range {
    /// Number of the range within its store.
    pub id: u64,
    /// Tells apart ranges that were created separately.
    pub lineage: u64,
    /// Rises with each recovery and promotion.
    pub epoch: u64,
}

/// A replica, as its node reports it.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Holding {
    /// Name of the store.
    pub store: String,
    /// The replica's Raft group.
    pub range: Range,
    /// Number of the replica on its node.
    pub replica: u64,
    /// Term in which the replica was created. It is frozen in all other terms.
    pub term: Term,
    /// ID of the last log entry. Within a Raft group, a higher one has every committed entry of a lower one.
    pub last: [u64; 4],
    /// The replica has every write that was acknowledged before this time. A single range that has given its sessions
    /// away keeps the time from before.
    pub complete_before: Option<u64>,
    /// Part of the replica in the move of the sessions.
    pub part: Part,
}

/// Part of a replica in the move of the sessions. `creation` identifies an attempt to move them; 0 matches any attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Part {
    /// The range has never taken part in a move.
    #[default]
    None,
    /// The single range.
    Single {
        /// The latest attempt.
        creation: u64,
        /// State of the single range.
        handover: Handover,
    },
    /// One of the new ranges.
    New {
        /// The attempt that has created the range.
        creation: u64,
        /// State of the new range.
        fill: Fill,
    },
}

/// State of the single range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Handover {
    /// The range owns the sessions.
    Pending,
    /// The new ranges own the sessions, and this one still has its data.
    Given,
    /// The range has deleted its data.
    Emptied,
}

/// State of a new range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Fill {
    /// The replica lacks some copies.
    Partial,
    /// The replica has all copies.
    Sealed,
    /// The replica has all copies, and knows of the handover.
    Serving,
    /// An operator has created the range again, empty.
    Recreated,
}

/// Ranges that have the sessions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Division {
    /// The single range.
    Single,
    /// The new ranges.
    Spread {
        /// The attempt that has created them, or 0.
        creation: u64,
    },
}

/// A replica from which a promotion continues its range.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Source {
    /// Node of the replica.
    pub node: Member,
    /// The replica at the time of the choice.
    pub holding: Holding,
}

/// Replicas that have all the data of a cluster between them.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CompleteCopy {
    /// One replica of each range.
    pub sources: Vec<Source>,
    /// Ranges that have the sessions.
    pub division: Division,
    /// Whether the sessions have left the single range, which is the copy only because some new ranges are incomplete.
    pub is_fallback: bool,
    /// The recovery point: nothing that was acknowledged before this time is missing.
    pub complete_before: Option<u64>,
}

/// Returns the most advanced replica of the most recent Raft group. It has everything that any replica of that group
/// has.
fn best<'a>(candidates: impl Iterator<Item = (Member, &'a Holding)> + Clone) -> Option<Source> {
    let (_, recent) = candidates.clone().max_by_key(|(_, it)| (it.term, it.complete_before, it.range.epoch))?;
    let group = candidates.filter(|(_, it)| (it.term, it.range) == (recent.term, recent.range));
    let (node, longest) = group.max_by_key(|(node, it)| (it.last, *node))?;
    Some(Source { node, holding: Holding { complete_before: recent.complete_before, ..longest.clone() } })
}

fn fill(holding: &Holding) -> Option<Fill> {
    if let Part::New { fill, .. } = holding.part { Some(fill) } else { None }
}

impl CompleteCopy {
    /// Returns the attempt to move the sessions that ends if the cluster continues with this copy.
    #[must_use]
    pub fn abandoned_move(&self) -> Option<u64> {
        self.sources.iter().find_map(|source| match (source.holding.part, self.division) {
            (Part::Single { creation, .. }, Division::Single) => Some(creation),
            _ => None,
        })
    }

    /// Chooses the most recent complete copy among the replicas of a region.
    ///
    /// # Errors
    /// Returns the missing ranges, each as its store and number.
    pub fn choose<'a>(
        layout: &Layout,
        holdings: impl Iterator<Item = (Member, &'a Holding)> + Clone,
    ) -> Result<Self, Vec<(&'static str, u64)>> {
        let of = |store, id| holdings.clone().filter(move |(_, it)| it.store == store && it.range.id == id);
        let single = best(of(layout.sessions, 0));
        let (creation, handover) = match single.as_ref().map(|source| source.holding.part) {
            Some(Part::Single { creation, handover }) => (creation, Some(handover)),
            part => (0, part.map(|_| Handover::Pending)),
        };
        let is_chosen = |holding: &Holding| match holding.part {
            Part::New { creation: of, .. } if of != creation => creation == 0 && handover != Some(Handover::Pending),
            _ => true,
        };
        let chosen = |id| best(of(layout.sessions, id).filter(|(_, holding)| is_chosen(holding)));
        let new: Vec<Option<Source>> = layout.spread.clone().map(chosen).collect();
        let fills = || new.iter().map(|source| source.as_ref().and_then(|source| fill(&source.holding)));
        let has_seals = fills().all(|fill| fill.is_some_and(|it| it != Fill::Partial || !Rule::CompleteCopy.holds()));
        let is_serving = fills().any(|fill| fill == Some(Fill::Serving));
        let is_spread = match handover {
            Some(Handover::Pending) => has_seals && is_serving,
            Some(Handover::Given) => has_seals,
            Some(Handover::Emptied) => true,
            // A cluster that began with several ranges has no single one, and no seals.
            None => {
                let is_moving = fills().any(|fill| matches!(fill, Some(Fill::Partial | Fill::Sealed)));
                is_serving || !is_moving && new.iter().any(Option::is_some)
            }
        };

        let single_before = single.as_ref().map(|source| source.holding.complete_before);
        let mut wanted: Vec<_> = layout.whole.iter().map(|store| ((*store, 0), best(of(*store, 0)))).collect();
        if is_spread {
            wanted.extend(layout.spread.clone().map(|id| (layout.sessions, id)).zip(new));
        } else {
            wanted.push(((layout.sessions, 0), single.clone()));
        }
        let missing: Vec<_> = wanted.iter().filter(|(_, source)| source.is_none()).map(|(range, _)| *range).collect();
        if !missing.is_empty() {
            return Err(missing);
        }
        let mut sources: Vec<Source> = wanted.into_iter().filter_map(|(_, source)| source).collect();
        let complete_before = |holding: &Holding| match fill(holding) {
            Some(Fill::Partial) if Rule::CompleteCopy.holds() => None,
            // A seal proves that the replica has everything that the single range ever had.
            Some(Fill::Sealed | Fill::Serving) => holding.complete_before.max(single_before.flatten()),
            None if holding.range.id != 0 && single_before.is_some() => None,
            _ => holding.complete_before,
        };
        let complete_before = sources.iter().map(|source| complete_before(&source.holding)).min().flatten();
        // The single range tells new nodes where the sessions are.
        sources.extend(single.filter(|_| is_spread));
        let division = if is_spread { Division::Spread { creation } } else { Division::Single };
        let is_fallback = !is_spread && (is_serving || handover == Some(Handover::Given));
        Ok(Self { sources, division, is_fallback, complete_before })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAYOUT: Layout = Layout { whole: &[], sessions: "inbox", spread: 2..=3 };

    fn holding(id: u64, part: Part, complete_before: u64) -> Holding {
        let (store, range) = ("inbox".to_owned(), Range { id, lineage: 1, epoch: 1 });
        let complete_before = Some(complete_before);
        Holding { store, range, replica: id, term: Term::default(), last: [0; 4], complete_before, part }
    }

    fn single(handover: Handover) -> Holding {
        holding(0, Part::Single { creation: 7, handover }, 10)
    }

    fn new(id: u64, fill: Fill, complete_before: u64) -> Holding {
        holding(id, Part::New { creation: 7, fill }, complete_before)
    }

    type Chosen = Result<(Division, Option<u64>), Vec<(&'static str, u64)>>;

    fn choose(holdings: &[Holding]) -> Chosen {
        let copy = CompleteCopy::choose(&LAYOUT, holdings.iter().map(|holding| (Member(1), holding)))?;
        Ok((copy.division, copy.complete_before))
    }

    #[test]
    fn the_single_range_is_the_copy_until_all_new_ones_are_sealed_and_the_handover_is_known() {
        use {Fill::*, Handover::*};
        let (at_single, spread) = (Ok((Division::Single, Some(10))), Division::Spread { creation: 7 });
        assert_eq!(choose(&[single(Given), new(2, Serving, 20), new(3, Partial, 20)]), at_single);
        assert_eq!(choose(&[single(Given), new(2, Serving, 20)]), at_single);
        assert_eq!(choose(&[single(Pending), new(2, Sealed, 20), new(3, Sealed, 20)]), at_single);
        assert_eq!(choose(&[single(Pending), new(2, Serving, 20), new(3, Sealed, 15)]), Ok((spread, Some(15))));
        assert_eq!(choose(&[single(Given), new(2, Sealed, 5), new(3, Sealed, 20)]), Ok((spread, Some(10))));
    }

    #[test]
    fn ranges_of_another_attempt_are_no_copy() {
        let other = |id| holding(id, Part::New { creation: 8, fill: Fill::Serving }, 20);
        for single in [single(Handover::Pending), holding(0, Part::None, 10)] {
            assert_eq!(choose(&[single, other(2), other(3)]), Ok((Division::Single, Some(10))));
        }
    }

    #[test]
    fn without_the_data_of_the_single_range_each_new_one_is_needed() {
        use Fill::*;
        let (emptied, spread) = (single(Handover::Emptied), Division::Spread { creation: 7 });
        assert_eq!(choose(&[emptied.clone(), new(2, Serving, 20)]), Err(vec![("inbox", 3)]));
        assert_eq!(choose(&[emptied, new(2, Serving, 20), new(3, Partial, 20)]), Ok((spread, None)));
        assert_eq!(choose(&[new(2, Sealed, 20), new(3, Sealed, 20)]), Err(vec![("inbox", 0)]));
        let born_spread = [holding(2, Part::None, 20), holding(3, Part::None, 15)];
        assert_eq!(choose(&born_spread), Ok((Division::Spread { creation: 0 }, Some(15))));
    }

    #[test]
    fn the_longest_log_of_a_group_has_the_recovery_point_of_the_others() {
        let longest = Holding { last: [1, 0, 0, 9], complete_before: None, ..holding(0, Part::None, 0) };
        let holdings = [(Member(1), &holding(0, Part::None, 10)), (Member(2), &longest)];
        let copy = CompleteCopy::choose(&LAYOUT, holdings.into_iter()).unwrap();
        assert_eq!((copy.sources[0].node, copy.complete_before), (Member(2), Some(10)));
    }
}
