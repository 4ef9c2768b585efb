//! Reads passwords from a terminal, a pipe or a file, but not from arguments, which other users of the machine can see.

use super::{CliError, output};
use node_config::Secret;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use std::io::{BufRead, IsTerminal, Write};
use std::path::Path;

/// Reads a new password from a file, or else from standard input. In a terminal, the user types it twice.
pub(crate) fn new_password(file: Option<&Path>) -> Result<Secret, CliError> {
    if let Some(path) = file {
        return from_file(path);
    }
    if !std::io::stdin().is_terminal() {
        return line();
    }
    let first = ask("Password: ")?;
    if ask("Again: ")? == first { Ok(first) } else { Err(CliError::PasswordsDiffer) }
}

/// Reads a password from a file with a single line.
pub(crate) fn from_file(path: &Path) -> Result<Secret, CliError> {
    let password = Secret::read(path).map_err(|error| CliError::File(error.to_string()))?;
    if password.expose().contains('\n') {
        return Err(CliError::File(format!("{}: a file with a password must have a single line", path.display())));
    }
    Ok(password)
}

fn line() -> Result<Secret, CliError> {
    let mut text = String::new();
    std::io::stdin().lock().read_line(&mut text).map_err(CliError::io("cannot read a password from standard input"))?;
    // Some programs write a byte-order mark first.
    Ok(Secret::from_line(text.strip_prefix('\u{feff}').unwrap_or(&text)))
}

fn ask(prompt: &str) -> Result<Secret, CliError> {
    output::prompt(prompt);
    let hidden = Hidden::new()?;
    let answer = line();
    drop(hidden);
    // The line end that the user typed was not shown.
    output::note("");
    answer
}

/// While this value exists, the terminal does not show the characters that the user types.
struct Hidden(Termios);

impl Hidden {
    fn new() -> Result<Self, CliError> {
        let what = "cannot turn off the echo of the terminal";
        let before = tcgetattr(std::io::stdin()).map_err(|error| CliError::io(what)(error.into()))?;
        let mut silent = before.clone();
        silent.local_modes -= LocalModes::ECHO;
        tcsetattr(std::io::stdin(), OptionalActions::Now, &silent).map_err(|error| CliError::io(what)(error.into()))?;
        std::io::stderr().flush().map_err(CliError::io(what))?;
        Ok(Self(before))
    }
}

impl Drop for Hidden {
    fn drop(&mut self) {
        // If this fails, the user can still restore the echo with `reset`.
        let _ = tcsetattr(std::io::stdin(), OptionalActions::Now, &self.0);
    }
}
