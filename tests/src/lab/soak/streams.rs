//! A stream in a long run. It stores the messages of all publishers, and workers read it all the time.

use super::site::{CLIENTS, RUN, Site};
use std::io;

const NAME: &str = "week";

/// Creates the stream, unless it exists.
pub(super) fn create(site: &mut Site<'_>) -> io::Result<()> {
    let filters: Vec<_> = (0..CLIENTS.publishers).map(|publisher| format!("lab/{RUN}/{publisher}/#")).collect();
    let filters = filters.iter().map(String::as_str);
    site.insist(&["stream", "create", NAME, "--max-size", "100MB"].into_iter().chain(filters).collect::<Vec<_>>())
}

pub(super) fn begin(site: &mut Site<'_>) -> io::Result<()> {
    site.has_stream = true;
    create(site)?;
    site.load.read_stream(NAME, CLIENTS, RUN);
    Ok(())
}

/// Moves the group back to the beginning. The workers must still get each new message, in order.
pub(super) fn seek(site: &mut Site<'_>) -> io::Result<()> {
    site.insist(&["stream", "seek", NAME, "workers", "--to", "first"])
}
