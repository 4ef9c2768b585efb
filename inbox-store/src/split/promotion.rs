//! The part of the sessions in the promotion of a standby region, which may come at any step of the move.
//!
//! The promotion decides whether the single range or the new ones continue. The move rests meanwhile, because the
//! replicas on a node may belong to either side of that decision.

use crate::command::Step;
use crate::range::SessionRange;
use crate::schema::spreading::Stage;
use crate::store::InboxStore;
use crate::store::ranges::Division;
use base_region::{Fill, Handover, Part};
use base_types::{Incarnation, NodeId, NodeRun};
use inbox_api::InboxError;
use std::sync::Arc;

/// A process to which no session is connected.
const NOBODY: NodeRun = NodeRun { node: NodeId(0), incarnation: Incarnation(0) };

impl InboxStore {
    pub(crate) fn range_with_id(&self, id: u64) -> Option<&Arc<SessionRange>> {
        let spread = self.spread.iter().flat_map(|spread| Division::Spread.ranges().zip(spread.ranges.all()));
        Division::Whole.ranges().zip(self.whole.all()).chain(spread).find(|(other, _)| *other == id).map(|(_, it)| it)
    }

    /// Returns the state of this node's replica of a range in the move of the sessions.
    pub fn part_in_move(&self, id: u64) -> Part {
        let Some(range) = self.range_with_id(id) else { return Part::None };
        let Some(spreading) = range.spreading() else {
            let recreated = range.lineage().filter(|range| id != 0 && range.recovered_at().is_some());
            return recreated.map_or(Part::None, |it| Part::New { creation: it.creation(), fill: Fill::Recreated });
        };
        let creation = spreading.creation;
        let (single, new) = (|handover| Part::Single { creation, handover }, |fill| Part::New { creation, fill });
        match spreading.stage {
            Stage::Chosen | Stage::Copying | Stage::Frozen | Stage::GivenUp => single(Handover::Pending),
            Stage::Given => single(Handover::Given),
            Stage::Emptied => single(Handover::Emptied),
            Stage::Filling => new(Fill::Partial),
            Stage::Filled => new(Fill::Sealed),
            Stage::Serving => new(Fill::Serving),
        }
    }

    /// Sets whether the single range keeps the sessions that it has given away, because a standby region may need them.
    pub fn keep_single_range(&self, keeps: bool) {
        self.redirect().iter().for_each(|redirect| redirect.keep_single(keeps));
    }

    /// Suspends the move on this node while a promotion is in progress. `abandoned` is the number of the new ranges
    /// that the last promotion has given up for the single range.
    pub fn follow_promotion(&self, is_in_progress: bool, abandoned: Option<u64>) {
        self.redirect().iter().for_each(|redirect| redirect.follow_promotion(is_in_progress, abandoned));
    }

    /// Returns whether a promotion is in progress, see [`Self::follow_promotion`].
    pub fn is_move_suspended(&self) -> bool {
        self.redirect().is_some_and(|redirect| redirect.is_suspended())
    }

    /// Prepares a promoted range for clients: ends the move as `division` says, marks all sessions as disconnected, and
    /// defers all wills by `secs` seconds. `unused` is a number that no ranges have. A repeated call only defers the
    /// wills again.
    ///
    /// # Errors
    /// When the range refuses a change or does not answer.
    pub async fn take_over(
        &self,
        id: u64,
        division: base_region::Division,
        unused: u64,
        secs: u32,
    ) -> Result<(), InboxError> {
        let Some(range) = self.range_with_id(id) else { return Ok(()) };
        let is_spread = division != base_region::Division::Single;
        if let Some(at) = range.committed_spreading().await? {
            match (id, at.stage) {
                (0, Stage::GivenUp) if !is_spread => {}
                (0, _) if !is_spread => range.next_attempt(at.attempt, Step::Reopen, unused).await.map(drop)?,
                (0, Stage::Given | Stage::Emptied) | (_, Stage::Serving) => {}
                (0, _) => range.step(at.attempt, Step::Confirm, at.creation).await?,
                _ => range.step(at.attempt, Step::Serve, at.creation).await?,
            }
        }
        if is_spread == (id != 0) {
            range.resume(NOBODY, secs).await?;
        }
        Ok(())
    }

    /// Makes this node use the ranges that a promotion has continued. Call it while the move is suspended.
    pub fn enter_term(&self, division: base_region::Division) {
        if division == base_region::Division::Single {
            self.split.iter().for_each(|split| split.forget());
            self.divide(Division::Whole);
            // Wakes a starting node that waits for the end of the move.
            self.place.set(Division::Whole);
        }
    }
}
