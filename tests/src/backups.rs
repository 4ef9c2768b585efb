//! Reads backup files.

use backup_file::{Block, Reader, Record, records};
use std::io;
use std::path::Path;

/// Returns the payloads of the wills in a backup, in alphabetical order.
///
/// # Errors
/// Fails if the file is no intact backup.
pub fn wills_in(file: impl AsRef<Path>) -> io::Result<Vec<String>> {
    let (mut reader, mut wills) = (Reader::open(file.as_ref()).map_err(io::Error::other)?, Vec::new());
    while let Some(block) = reader.read().map_err(io::Error::other)? {
        let Block::Records(block) = block else { continue };
        for record in records(block) {
            let stored = match record.map_err(io::Error::other)? {
                Record::Will { will, .. } => Some(*will),
                Record::Session(part) => part.state.and_then(|state| state.will),
                _ => None,
            };
            wills.extend(stored.map(|it| String::from_utf8_lossy(&it.will.message.payload).into_owned()));
        }
    }
    wills.sort();
    Ok(wills)
}
