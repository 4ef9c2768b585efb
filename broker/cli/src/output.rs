//! Output of the commands. A closed pipe, such as after `| head`, is not an error.

use super::CliError;
use std::fmt::Display;
use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether the reader of standard output has closed it.
static IS_CLOSED: AtomicBool = AtomicBool::new(false);

/// Writes a text to standard output.
///
/// # Errors
/// Fails if standard output can't be written, for example because the disk is full.
pub fn print(text: impl Display) -> Result<(), CliError> {
    let mut out = io::stdout().lock();
    match write!(out, "{text}").and_then(|()| out.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
            IS_CLOSED.store(true, Ordering::Relaxed);
            Ok(())
        }
        written => written.map_err(CliError::io("cannot write to standard output")),
    }
}

/// Returns whether the reader of standard output has closed it. A command that only prints then ends.
pub(crate) fn is_closed() -> bool {
    IS_CLOSED.load(Ordering::Relaxed)
}

/// Writes a line to standard output.
///
/// # Errors
/// Fails like [`print()`].
pub fn line(text: impl Display) -> Result<(), CliError> {
    print(format_args!("{text}\n"))
}

/// Writes a line to standard error, so that the user sees it even if standard output goes to a file.
pub(crate) fn note(text: impl Display) {
    // The command continues even if nobody can read the line.
    let _ = writeln!(io::stderr(), "{text}");
}

/// Writes a warning to standard error.
pub fn warn(text: impl Display) {
    note(format_args!("warning: {text}"));
}

/// Writes a question to standard error, without a line end. The answer follows on the same line.
pub(crate) fn prompt(text: impl Display) {
    // Without a question there is no confirmation, and nothing is changed.
    let _ = write!(io::stderr(), "{text}");
}
