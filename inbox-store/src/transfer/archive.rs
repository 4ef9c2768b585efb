//! Import of sessions from an archive, the old data of a replica, into the range of each client. The archive may come
//! from a cluster that divided its sessions into other ranges.

use crate::corrupt;
use crate::schema::inbox;
use crate::schema::spreading::{self, Spreading, Stage};
use crate::transfer::adoption::{self, Part, WillHandling, read_within};
use base_kv_api::{KvError, KvRead, RangeId, Visit};
use base_types::{ClientKey, Message};
use bytestring::ByteString;
use std::sync::Arc;

/// Part of an archived session, or an archived will.
pub struct ArchivedPart {
    /// Position after this part, from which an interrupted import continues.
    pub place: Vec<u8>,
    /// Client to which this part belongs.
    pub client: ClientKey,
    pub(crate) lineage: u64,
    pub(crate) incarnation: u64,
    pub(crate) part: Part,
}

impl ArchivedPart {
    /// Returns the client and the owner of the will in this part, if it has one.
    #[must_use]
    pub fn will(&self) -> Option<(&ClientKey, &str)> {
        let record = match &self.part {
            Part::Inbox(inbox) => inbox.will.as_ref()?,
            Part::Will { will, .. } => will,
            Part::Subscriptions(..) | Part::Entries(_) | Part::SharedEntries(..) | Part::ArchivedEntries(_) => {
                return None;
            }
        };
        Some((&self.client, &record.will.owner))
    }

    /// Returns the message of the will in this part, if it has one.
    pub fn will_message_mut(&mut self) -> Option<&mut Arc<Message>> {
        match &mut self.part {
            Part::Inbox(inbox) => Some(&mut inbox.will.as_mut()?.will.message),
            Part::Will { will, .. } => Some(&mut will.will.message),
            Part::Subscriptions(..) | Part::Entries(_) | Part::SharedEntries(..) | Part::ArchivedEntries(_) => None,
        }
    }

    /// Returns the client and the owner of the session, if this is its first part.
    pub fn owner_mut(&mut self) -> Option<(&ClientKey, &mut ByteString)> {
        if let Part::Inbox(inbox) = &mut self.part { Some((&self.client, &mut inbox.owner)) } else { None }
    }

    /// Decides what the import does with the will in this part.
    pub fn handle_will(&mut self, wanted: WillHandling) {
        match &mut self.part {
            Part::Inbox(inbox) => inbox.will_handling = wanted,
            Part::Will { handling, .. } => *handling = wanted,
            Part::Subscriptions(..) | Part::Entries(_) | Part::SharedEntries(..) | Part::ArchivedEntries(_) => {}
        }
    }
}

/// Progress of an archived range in the move of the sessions to several ranges.
#[derive(Clone, Copy, Debug, Default)]
pub struct ArchivedMove(Option<Spreading>);

impl ArchivedMove {
    /// Reads the progress from the keys of an archive.
    ///
    /// # Errors
    /// When the stored keys can't be read.
    pub fn read(keys: &dyn KvRead) -> Result<Self, KvError> {
        let stored = keys.get(&spreading::KEY)?.map(spreading::decode).transpose();
        stored.map(Self).map_err(corrupt("read the progress of an archived range"))
    }

    /// Returns whether this is a single range that has given its sessions away.
    #[must_use]
    pub fn is_given(&self) -> bool {
        self.0.is_some_and(|single| single.stage.is_given())
    }

    /// Returns whether this single range has given its sessions away, and the range `new` has got its whole share.
    #[must_use]
    pub fn is_continued_by(&self, new: &Self) -> bool {
        let (Some(single), Some(new)) = (self.0, new.0) else { return false };
        single.stage.is_given()
            && (single.attempt, single.creation) == (new.attempt, new.creation)
            && matches!(new.stage, Stage::Filled | Stage::Serving)
            && !new.history.has_lost_copies
    }
}

/// Parts of an archive that one pass over it reads. Each pass has its own positions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArchivePass {
    /// All parts.
    Sessions,
    /// The parts with a will once more, see [`WillHandling::Postpone`].
    Wills,
}

/// Passes the sessions in an archive to `each`, in parts. `keys` are those of a replica of the range `from`. Begins
/// after the position `after`; `b""` is the start.
///
/// # Errors
/// When the stored keys can't be read.
pub fn archived_parts(
    keys: &dyn KvRead,
    from: RangeId,
    pass: ArchivePass,
    after: &[u8],
    each: &mut dyn FnMut(ArchivedPart) -> Visit,
) -> Result<(), KvError> {
    let mut failed = None;
    let read = match pass {
        ArchivePass::Sessions => adoption::parts,
        ArchivePass::Wills => adoption::parts_with_wills,
    };
    read(keys, after, &mut |place, incarnation, part| {
        let client = match (&part, read_within(place)) {
            (Part::Will { will, .. }, _) => Ok(will.id.clone()),
            (Part::Inbox(inbox), _) => Ok(inbox.id.clone()),
            (_, Some((key, _))) => inbox::decode_key(key),
            (_, None) => inbox::decode_key(place),
        };
        match client {
            Ok(client) => {
                each(ArchivedPart { place: place.to_vec(), client, lineage: from.lineage, incarnation, part })
            }
            Err(error) => {
                failed = Some(error);
                Visit::Enough
            }
        }
    })?;
    failed.map_or(Ok(()), |error| Err(corrupt("read an archived session")(error)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::spreading::History;
    use base_types::WallMs;

    fn at(stage: Stage, creation: u64, has_lost_copies: bool) -> ArchivedMove {
        let history = History { recovered_at: None, has_lost_copies };
        ArchivedMove(Some(Spreading { attempt: 1, stage, progress: 0, told_at: WallMs(1), creation, history }))
    }

    #[test]
    fn only_a_new_range_with_all_its_sessions_continues_the_single_one() {
        let (given, serving) = (at(Stage::Given, 7, false), at(Stage::Serving, 7, false));
        assert!(given.is_continued_by(&serving) && given.is_continued_by(&at(Stage::Filled, 7, false)));
        assert!(!at(Stage::Copying, 7, false).is_continued_by(&serving));
        let (unsealed, emptied) = (at(Stage::Filling, 7, false), at(Stage::Serving, 7, true));
        for new in [unsealed, emptied, at(Stage::Serving, 8, false), ArchivedMove::default()] {
            assert!(!given.is_continued_by(&new), "{new:?}");
        }
    }
}
