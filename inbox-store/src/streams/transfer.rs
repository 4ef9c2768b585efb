//! Reads the streams of a replica for a backup, or for an operator who looks into an archive.

use super::read::{Room, scan};
use super::state::StreamsState;
use crate::schema::stream::record_key;
use crate::schema::{KeyKind, read_numbered};
use base_kv_api::{KvError, KvRead, Visit};
use stream_api::{Cursor, Piece, Position, Stage};

const PIECE_MESSAGES: usize = if cfg!(test) { 3 } else { 1024 };
const PIECE_BYTES: usize = 64 << 10;

/// Passes the partitions of all streams to `each` in pieces, each with the place behind it. Begins at the place
/// `after`, unless that is none in a stream.
///
/// # Errors
/// Fails if the stored keys can't be read.
pub fn pieces(keys: &dyn KvRead, after: &[u8], each: &mut dyn FnMut(&[u8], Piece) -> Visit) -> Result<(), KvError> {
    let (number, offset) = read_numbered(KeyKind::Record, after).unwrap_or_default();
    for state in StreamsState::load(keys)?.streams.values().filter(|state| state.stream.stage == Stage::Open) {
        for (&partition, log) in state.logs.iter().filter(|(_, log)| log.number >= number) {
            let mut from = if log.number == number { offset } else { log.bounds.first };
            // The last piece of a partition has no messages.
            while from <= log.bounds.next {
                let mut cursor = Cursor { offset: Some(from), ..Cursor::new(partition) };
                let mut room = Room { messages: PIECE_MESSAGES, bytes: PIECE_BYTES, scanned: usize::MAX };
                let (mut records, _) = scan(log, &mut cursor, None, &mut room, keys)?;
                // A date that a wrong clock has given would make retention remove the message after a restore.
                for record in &mut records {
                    record.time.0 = record.time.0.saturating_add_signed(state.dates.ahead());
                }
                let groups = state.groups.values().filter(|_| records.is_empty());
                let positions = groups.filter_map(|group| {
                    let position = group.positions.get(&partition)?;
                    // The backup lacks the removed messages that a worker still has.
                    let offset = position.offset.max(log.bounds.first);
                    let missed = offset - position.offset - position.foreign(position.offset..offset);
                    Some(Position { group: group.group.clone(), offset, lost: position.lost + missed })
                });
                let (positions, next) =
                    (positions.collect(), records.last().map_or(log.bounds.next, |it| it.offset) + 1);
                let piece = Piece { stream: state.stream.clone(), partition, from, records, positions };
                if each(&record_key(log.number, next), piece) == Visit::Enough {
                    return Ok(());
                }
                from = next;
            }
        }
    }
    Ok(())
}

/// Returns whether a place of an export is one in a stream, so that all sessions were exported before.
pub(crate) fn is_place(after: &[u8]) -> bool {
    read_numbered(KeyKind::Record, after).is_some()
}
