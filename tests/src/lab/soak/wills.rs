//! Finds the wills that a restore, a promotion or a region switch has deferred. They wait for ten minutes, longer than
//! a run lasts, so the run looks for them in a backup.

use super::site::{RUN, Site};
use backup_file::{Block, Reader, Record, records};
use std::io;
use std::path::Path;

/// Longest delay of a deferred will ("Wills" in `docs/promises.md`), in milliseconds, with a second for rounding.
const DEFERRED: u64 = 601_000;
/// Milliseconds within which a will is due so soon that the clients wait for it instead.
const SOON: u64 = 10_000;

/// Tells the checker the wills that the cluster has scheduled for the next ten minutes.
pub(super) fn report_scheduled(site: &mut Site<'_>) -> io::Result<()> {
    let file = site.cluster.directory().join("last.backup").display().to_string();
    site.insist(&["backup", "create", &file])?;
    let now = (site.load.began() * 1e3) as u64 + site.load.now() / 1_000_000;
    let mut wills = scheduled(Path::new(&file))?;
    wills.retain(|(_, due)| (now + SOON..now + DEFERRED).contains(due));
    site.note(format!("  {} wills are scheduled", wills.len()));
    wills.into_iter().for_each(|(will, _)| site.load.will_is_scheduled(will));
    Ok(())
}

/// Returns the number of each will in a backup that has a due time, and that time in milliseconds since 1970.
fn scheduled(file: &Path) -> io::Result<Vec<(usize, u64)>> {
    let (mut reader, mut wills) = (Reader::open(file).map_err(io::Error::other)?, Vec::new());
    let topic = format!("will/{RUN}");
    while let Some(block) = reader.read().map_err(io::Error::other)? {
        let Block::Records(block) = block else { continue };
        for record in records(block) {
            if let Record::Will { will: stored, .. } = record.map_err(io::Error::other)?
                && stored.will.message.topic.as_str() == topic
                && let Some(due) = stored.due
            {
                let number = String::from_utf8_lossy(&stored.will.message.payload).parse();
                wills.push((number.map_err(io::Error::other)?, due.0));
            }
        }
    }
    Ok(wills)
}
