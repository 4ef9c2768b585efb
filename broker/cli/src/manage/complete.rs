//! `hermod completions` and `hermod manual`, which are generated from the definitions of the commands.

use super::output;
use crate::CliError;
use clap::{Args, Command};
use clap_complete::Shell;
use std::fs;
use std::path::PathBuf;

/// Print a shell completion script
#[derive(Args, Debug)]
#[command(after_help = "Examples:
  hermod completions bash > /etc/bash_completion.d/hermod
  hermod completions zsh > /usr/share/zsh/site-functions/_hermod")]
pub struct CompletionsArgs {
    /// Shell to generate the script for
    shell: Shell,
}

impl CompletionsArgs {
    /// Runs `hermod completions`.
    ///
    /// # Errors
    /// Fails if standard output can't be written.
    pub fn run(&self, program: &mut Command) -> Result<(), CliError> {
        let mut text = Vec::new();
        clap_complete::generate(self.shell, program, "hermod", &mut text);
        output::print(String::from_utf8_lossy(&text))
    }
}

/// Generate man pages: hermod.1 and one page per command
#[derive(Args, Debug)]
#[command(after_help = "Example:
  hermod manual /usr/local/share/man/man1")]
pub struct ManualArgs {
    /// Output directory, created if missing
    directory: PathBuf,
}

impl ManualArgs {
    /// Runs `hermod manual`.
    ///
    /// # Errors
    /// Fails if the directory can't be written.
    pub fn run(&self, program: Command) -> Result<(), CliError> {
        let directory = self.directory.display().to_string();
        let written =
            fs::create_dir_all(&self.directory).and_then(|()| clap_mangen::generate_to(program, &self.directory));
        written.map_err(CliError::io(format!("cannot write the manual pages to {directory}")))?;
        output::line(format_args!("wrote the manual pages to {directory}"))
    }
}
