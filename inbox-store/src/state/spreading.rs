//! Steps of a range when the sessions move from a single range to several new ones.
//!
//! `docs/decisions/sessions-in-ranges.md` describes the whole move.

use super::State;
use crate::command::{Command, Step};
use crate::reply::{self, Numbered};
use crate::schema::spreading::{self, History, Spreading, Stage};
use base_kv_api::{ApplyCx, KvError, KvSpace};
use base_types::WallMs;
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

    /// Returns when the single range was last recovered before this range got its sessions from it. A command names
    /// only the recoveries of its own range, but a client may stay away until after the move.
    pub(super) fn inherited_recovery(&self) -> Option<WallMs> {
        self.spreading?.history.recovered_at
    }

    /// Returns whether this range may apply a command now. While the range is closed, the order of its log decides
    /// which commands of a node come before the move, and which after it.
    pub(super) fn accepts(&self, command: &Command) -> bool {
        let Some(Spreading { attempt: latest, stage, .. }) = self.spreading else { return true };
        match command {
            Command::Step { .. } | Command::Copy { .. } | Command::Lossless(_) => true,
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
        match step {
            Step::Fill | Step::Load | Step::Seal | Step::Serve | Step::ServeAndRecord => {
                self.step_of_new(cx, attempt, step, value, space)
            }
            Step::Inherit => Ok(self.inherit(attempt, WallMs(value), space)),
            _ => self.step_of_single(cx, attempt, step, value, space),
        }
    }

    fn inherit(&mut self, attempt: u64, recovered_at: WallMs, space: &mut dyn KvSpace) -> Bytes {
        let filling = self.spreading.filter(|it| it.attempt == attempt && it.stage == Stage::Filling);
        let Some(mut filling) = filling else { return reply::fenced() };
        filling.history.recovered_at = Some(recovered_at);
        self.enter(filling, space);
        reply::done()
    }

    /// Returns the latest attempt, the number of its new ranges, and the stage of this range.
    fn latest(&self) -> (u64, u64, Option<Stage>) {
        self.spreading.map_or((0, 0, None), |it| (it.attempt, it.creation, Some(it.stage)))
    }

    fn step_of_single(
        &mut self,
        cx: &ApplyCx,
        attempt: u64,
        step: Step,
        value: u64,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        use Stage::{Chosen, Copying, Emptied, Frozen, Given, GivenUp};
        let (latest, creation, stage) = self.latest();
        let (is_latest, next) = (attempt == latest, cx.stamped.0.max(latest + 1));
        let (attempt, stage, creation) = match (step, stage) {
            (Step::Choose, Some(Chosen)) | (Step::GiveUp | Step::Reopen, Some(GivenUp)) if value == creation => {
                return Ok(numbered(latest));
            }
            // `attempt` is the one that the sender has seen last, so a deposed leader decides nothing.
            (Step::Choose, None | Some(Chosen | GivenUp)) if is_latest => (next, Chosen, value),
            (Step::GiveUp, None | Some(Chosen | Copying | Frozen)) if is_latest => (next, GivenUp, value),
            (Step::Reopen, Some(Chosen | Copying | Frozen | Given)) if is_latest => (next, GivenUp, value),
            (Step::Begin, Some(Chosen)) if value == creation => (next, Copying, creation),
            (Step::Begin, None | Some(Copying | Frozen)) if value == 0 && creation == 0 => (next, Copying, 0),
            (Step::Progress, Some(Copying)) if is_latest => (latest, Copying, creation),
            (Step::Freeze, Some(Copying)) if is_latest => (latest, Frozen, creation),
            (Step::Give, Some(Frozen)) if is_latest => (latest, Given, creation),
            (Step::Empty, Some(Given)) if is_latest => (latest, Emptied, creation),
            (Step::Confirm, _) if creation != 0 && creation != value => return Ok(reply::fenced()),
            (Step::Confirm, Some(stage @ (Given | Emptied))) => (latest, stage, value),
            (Step::Confirm, _) => (attempt, Given, value),
            (Step::Empty, Some(Emptied)) | (Step::Give, Some(Given | Emptied)) | (Step::Freeze, Some(Frozen))
                if is_latest =>
            {
                return Ok(reply::done());
            }
            _ => return Ok(reply::fenced()),
        };
        if step == Step::Empty {
            space.delete_range(&[0]..&[u8::MAX]);
        }
        let progress = if step == Step::Progress { value } else { 0 };
        let history = History::default();
        self.enter(Spreading { attempt, stage, progress, told_at: cx.stamped, creation, history }, space);
        if step == Step::Empty {
            self.reset(space)?;
        }
        Ok(if matches!(step, Step::Choose | Step::GiveUp | Step::Reopen | Step::Begin) {
            numbered(attempt)
        } else {
            reply::done()
        })
    }

    fn step_of_new(
        &mut self,
        cx: &ApplyCx,
        attempt: u64,
        step: Step,
        value: u64,
        space: &mut dyn KvSpace,
    ) -> Result<Bytes, KvError> {
        use Stage::{Filled, Filling, Serving};
        let (step, records) = if step == Step::ServeAndRecord { (Step::Serve, true) } else { (step, false) };
        let (latest, creation, stage) = self.latest();
        let is_latest = attempt == latest;
        let has_all = is_latest && self.spreading.is_some_and(|filling| filling.progress == value);
        let (stage, creation, is_emptied) = match (step, stage) {
            (Step::Fill, Some(Serving)) => return Ok(reply::flags(&[true])),
            (Step::Fill, Some(Filling | Filled)) if attempt <= latest => {
                return Ok(if is_latest { reply::flags(&[false]) } else { reply::fenced() });
            }
            (Step::Fill, Some(Filling | Filled)) => (Filling, value, true),
            (Step::Fill, None) if self.inboxes.is_empty() && self.ended.is_empty() && self.streams.is_empty() => {
                (Filling, value, true)
            }
            (Step::Load, Some(Filling)) if is_latest => {
                // A late repetition must not forget the sessions that copies have loaded since.
                if has_all {
                    self.arriving = Some(Box::new(Self::new(self.config.clone())));
                }
                return Ok(reply::done());
            }
            (Step::Seal, Some(Filling)) if has_all => (Filled, creation, false),
            (Step::Seal, Some(Filled)) if is_latest => return Ok(reply::done()),
            // Without a stage, an operator has created the range anew, because all its replicas were lost.
            (Step::Serve, None | Some(Serving)) => return Ok(reply::done()),
            (Step::Serve, _) if creation != 0 && creation != value => return Ok(reply::fenced()),
            (Step::Serve, Some(Filled)) => (Serving, creation, false),
            // Release 0.2.0 did not seal its ranges.
            (Step::Serve, Some(Filling)) if creation == 0 && is_latest => (Serving, 0, false),
            // The sessions are given away only after all ranges are sealed, so a recovery has lost some copies.
            (Step::Serve, Some(Filling)) if value != 0 => {
                tracing::warn!(
                    "a range of the persistent sessions begins without sessions, because it was recovered from a \
                     replica that had not got all of them; `hermod archive import` adds them from an archive of \
                     range 0, and `hermod restore --only` from a backup"
                );
                (Serving, value, true)
            }
            _ => return Ok(reply::fenced()),
        };
        if is_emptied {
            self.arriving = None;
            space.delete_range(&[0]..&[u8::MAX]);
        }
        let history = match self.spreading {
            Some(before) if !is_emptied => before.history,
            _ => History { has_lost_copies: records, ..History::default() },
        };
        self.enter(Spreading { attempt, stage, progress: 0, told_at: cx.stamped, creation, history }, space);
        if stage != Filled {
            match self.arriving.take() {
                Some(mut arriving) => {
                    arriving.load_common(space)?;
                    self.replace(Self { spreading: self.spreading, lossless: self.lossless, ..*arriving });
                }
                None => self.reset(space)?,
            }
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

fn numbered(attempt: u64) -> Bytes {
    reply::numbered(Some(&Numbered { number: attempt, ..Numbered::default() }))
}
