//! Asks for a confirmation before a change that can't be undone.

use super::{CliError, output};
use std::io::{self, BufRead, IsTerminal};

/// Asks the user of the command to confirm a change, and returns whether the user has confirmed it.
///
/// # Errors
/// Fails without a terminal. The error names `flag`, the option that confirms the change in advance.
pub(crate) fn confirmed(question: &str, flag: &'static str) -> Result<bool, CliError> {
    if !io::stdin().is_terminal() {
        return Err(CliError::NotConfirmed { question: question.to_owned(), flag });
    }
    // The question goes to standard error, because standard output may be redirected.
    output::prompt(format_args!("{question} [y/N] "));
    let mut answer = String::new();
    io::stdin()
        .lock()
        .read_line(&mut answer)
        .map_err(CliError::io("cannot read the confirmation from standard input"))?;
    Ok(matches!(answer.trim(), "y" | "Y" | "yes"))
}

/// Returns whether to go on. Asks only on a terminal, so that scripts need no `--yes`.
pub(crate) fn is_agreed(question: &str, yes: bool) -> Result<bool, CliError> {
    Ok(yes || !io::stdin().is_terminal() || confirmed(question, "--yes")?)
}
