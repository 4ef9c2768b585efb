//! Steps of a range when the sessions move from a single range to several new ones.
//!
//! `docs/decisions/sessions-in-ranges.md` describes the whole move.

use super::State;
use crate::command::{Command, Step};
use crate::reply::{self, Numbered};
use crate::schema::spreading::{self, Spreading, Stage};
use base_kv_api::{ApplyCx, KvError, KvSpace};
use bytes::Bytes;

impl State {
    /// Returns the progress of this range in the move of the sessions to new ranges; `None` if there is no such move.
    pub(crate) fn spreading(&self) -> Option<Spreading> {
        self.spreading
    }

    /// Returns whether this range refuses all changes of its sessions, because they are moving or have moved.
    pub(crate) fn is_closed(&self) -> bool {
        self.spreading.is_some_and(|spreading| spreading.stage.is_closed())
    }

    /// Returns whether this range may apply a command now. While the range is closed, the order of its log decides
    /// which commands of a node come before the move, and which after it.
    pub(super) fn accepts(&self, command: &Command) -> bool {
        let Some(Spreading { attempt: latest, stage, .. }) = self.spreading else { return true };
        match command {
            Command::Step { .. } | Command::Copy { .. } => true,
            // This one changes nothing. Its reply proves that all commands before it are applied.
            Command::SettleEnded { incarnations } if incarnations.is_empty() => true,
            Command::InsertDuring { attempt, .. } => *attempt == latest && !stage.is_closed(),
            _ => !stage.is_closed(),
        }
    }

    /// Takes a step of the move, unless a later attempt has begun. A repeated step changes nothing.
    pub(super) fn step(
        &mut self,
        cx: &ApplyCx,
        attempt: u64,
        step: Step,
        value: u64,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        let (latest, stage) = self.spreading.map_or((0, None), |it| (it.attempt, Some(it.stage)));
        let is_latest = attempt == latest;
        let (stage, progress) = match (step, stage) {
            (Step::Begin, None | Some(Stage::Copying | Stage::Frozen)) => {
                let attempt = cx.stamped.0.max(latest + 1);
                self.enter(Spreading { attempt, stage: Stage::Copying, progress: 0, told_at: cx.stamped }, space);
                return Ok(reply::numbered(Some(&Numbered { number: attempt, ..Numbered::default() })));
            }
            (Step::Progress, Some(Stage::Copying)) if is_latest => (Stage::Copying, value),
            (Step::Freeze, Some(Stage::Copying)) if is_latest => (Stage::Frozen, 0),
            (Step::Give, Some(Stage::Frozen)) if is_latest => (Stage::Given, 0),
            (Step::Empty, Some(Stage::Given)) if is_latest => {
                space.delete_range(&[0]..&[u8::MAX]);
                (Stage::Emptied, 0)
            }
            (Step::Fill, Some(Stage::Serving)) => return Ok(reply::flags(&[true])),
            (Step::Fill, Some(Stage::Filling)) if attempt <= latest => {
                return Ok(if is_latest { reply::flags(&[false]) } else { reply::fenced() });
            }
            (Step::Fill, Some(Stage::Filling)) => (Stage::Filling, 0),
            (Step::Fill, None) if self.inboxes.is_empty() && self.ended.is_empty() => (Stage::Filling, 0),
            (Step::Load, Some(Stage::Filling)) if is_latest => {
                // A late repetition must not forget the sessions that copies have loaded since.
                if self.spreading.is_some_and(|filling| filling.progress == value) {
                    self.arriving = Some(Box::new(Self::new(self.config.clone())));
                }
                return Ok(reply::done());
            }
            (Step::Serve, Some(Stage::Filling)) if is_latest => (Stage::Serving, 0),
            // An operator has created the range anew, because all its replicas were lost.
            (Step::Serve, None) => return Ok(reply::done()),
            (Step::Serve, Some(Stage::Serving))
            | (Step::Empty, Some(Stage::Emptied))
            | (Step::Give, Some(Stage::Given | Stage::Emptied))
            | (Step::Freeze, Some(Stage::Frozen))
                if is_latest || step == Step::Serve =>
            {
                return Ok(reply::done());
            }
            _ => return Ok(reply::fenced()),
        };
        if step == Step::Fill {
            space.delete_range(&[0]..&[u8::MAX]);
        }
        self.enter(Spreading { attempt, stage, progress, told_at: cx.stamped }, space);
        match (stage, self.arriving.take()) {
            (Stage::Serving, Some(mut arriving)) => {
                arriving.load_common(space)?;
                self.replace(Self { spreading: self.spreading, ..*arriving });
            }
            (Stage::Filling | Stage::Serving | Stage::Emptied, _) => self.reset(space)?,
            _ => {}
        }
        Ok(if step == Step::Fill { reply::flags(&[false]) } else { reply::done() })
    }

    pub(super) fn enter(&mut self, now: Spreading, space: &mut dyn KvSpace) {
        space.put(&spreading::KEY, &spreading::encode(&now));
        self.spreading = Some(now);
        // The timer task rests while the range is closed.
        self.woken = true;
    }
}
