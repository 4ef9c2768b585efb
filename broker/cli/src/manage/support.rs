//! `hermod support`: a file with everything that helps to find the cause of a problem.

use super::{Access, output};
use crate::CliError;
use base_files::Draft;
use clap::Args;
use serde_json::{Value, json};
use std::io::Write;
use std::path::PathBuf;

/// Parts of a report: their names, and the HTTP paths that return them.
const PARTS: [(&str, &str); 10] = [
    ("cluster", "/api/v1/cluster"),
    ("nodes", "/api/v1/nodes"),
    ("alarms", "/api/v1/alarms"),
    ("balancers", "/api/v1/balancers"),
    ("events", "/api/v1/events?limit=1000"),
    ("log", "/api/v1/log"),
    ("configuration", "/api/v1/configuration"),
    ("recoveries", "/recovery/reports"),
    ("status", "/cluster"),
    ("ready", "/ready"),
];

/// Write a diagnostic report for troubleshooting
///
/// The report contains the status, events, logs, metrics and configuration, but no secrets. It does include client ids,
/// usernames and IP addresses, so review it before sharing it.
#[derive(Args, Debug)]
pub struct SupportArgs {
    /// Output file (JSON)
    #[arg(default_value = "hermod-support.json")]
    file: PathBuf,
    #[command(flatten)]
    access: Access,
}

impl SupportArgs {
    /// Runs `hermod support`.
    ///
    /// # Errors
    /// Fails if the node can't be reached or does not accept the token, or if the file can't be written.
    pub fn run(&self) -> Result<(), CliError> {
        let node = self.access.node()?;
        let mut report = json!({ "program": hermod_version::VERSION });
        for (name, path) in PARTS {
            report[name] = match node.get(path) {
                Ok(answer) => answer,
                // These errors concern all parts of the report, so there would be nothing to report.
                Err(error @ (CliError::Api { .. } | CliError::Token { .. })) => return Err(error),
                // For example, a node that is not ready answers with an error.
                Err(error) => Value::String(error.to_string()),
            };
        }
        report["metrics"] = match node.get_text("/metrics") {
            Ok(metrics) => metrics.lines().collect(),
            Err(error) => Value::String(error.to_string()),
        };
        let written = Draft::begin(&self.file).and_then(|draft| {
            draft.file().write_all(format!("{report:#}\n").as_bytes())?;
            draft.complete()
        });
        written.map_err(CliError::io(format!("cannot write {}", self.file.display())))?;
        output::line(format_args!(
            "wrote {}; it contains client ids, user names and IP addresses, but no secrets",
            self.file.display()
        ))
    }
}
