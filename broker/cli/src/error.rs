//! Error of a command, with a text for the user and an exit code.

use mqtt_auth::{PasswordError, UsersError};
use mqtt_client::ClientError;
use node_config::{Refused, Violation};
use std::io;
use std::path::PathBuf;

/// Reason why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// The configuration has mistakes.
    #[error("{}", mistakes(&.0.violations))]
    Config(#[from] Refused),
    /// The node could not be started.
    #[error("{0}")]
    Start(String),
    /// The node ended, because only a restart helps. systemd restarts it.
    #[error("the node has ended and needs a restart: {0}")]
    NeedsRestart(String),
    /// The node ended, because another process uses its node id, or an operator has evicted it.
    #[error("the node has ended, and only an operator may restart it: {0}")]
    Excluded(String),
    /// Files that the configuration names can't be used: users, rules or certificates.
    #[error("a node with this configuration would not start:\n  {}", .0.join("\n  "))]
    Files(Vec<String>),
    /// The users file can't be read or changed.
    #[error("{path}: {source}", path = path.display())]
    Users {
        /// Path of the users file.
        path: PathBuf,
        /// Reason why the users file can't be read or changed.
        source: UsersError,
    },
    /// The configuration of another broker can't be imported.
    #[error("{0}")]
    Import(String),
    /// The file of a bridge can't be used.
    #[error("{0}")]
    Bridge(String),
    /// Another client has connected with the client id of the bridge.
    #[error(
        "another bridge with the name {name:?} has connected to {at}, so this one ends; give each bridge a name of its own"
    )]
    BridgeTakenOver {
        /// Name of the bridge.
        name: String,
        /// URL of the broker to which the other bridge has connected.
        at: String,
    },
    /// The file of a backup can't be used.
    #[error("{0}")]
    Backup(String),
    /// A password can't be used.
    #[error("{0}")]
    Password(#[from] PasswordError),
    /// A file with a password or a token can't be used.
    #[error("{0}")]
    File(String),
    /// The two passwords that were typed differ.
    #[error("the two passwords differ; nothing was changed")]
    PasswordsDiffer,
    /// The operating system reported an error, for example because a file can't be read or written.
    #[error("{what}: {source}")]
    Io {
        /// Beginning of the error text, which names the failed action, such as "cannot write to standard output".
        what: String,
        /// Error of the operating system.
        source: io::Error,
    },
    /// The arguments contradict each other or have an invalid value.
    #[error("{0}; see --help")]
    Usage(String),
    /// The arguments are valid, but name something that does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The change was begun, but makes no progress.
    #[error("{0}")]
    Unfinished(String),
    /// A change needs a confirmation, and there is no terminal to ask on.
    #[error("not confirmed: {question}\nThere is no terminal to answer on. To confirm, repeat the command with {flag}")]
    NotConfirmed {
        /// Question that the user of the command has to confirm.
        question: String,
        /// Option that confirms the change.
        flag: &'static str,
    },
    /// The connection to a broker failed.
    #[error("{0}")]
    Client(#[from] ClientError),
    /// The fleet of `hermod bench` can't run.
    #[error("{0}")]
    Bench(#[from] mqtt_bench::Error),
    /// The broker refused messages.
    #[error("the broker refused {count} of {all} messages, the first one with {reason}")]
    NotPublished {
        /// Number of refused messages.
        count: u64,
        /// Number of all messages that the command sent, including the refused ones.
        all: u64,
        /// Reason code of the first refused message.
        reason: String,
    },
    /// The HTTP port of a node can't be reached, or its answer can't be read.
    #[error(
        "cannot get an answer from the node at {api}: {why}; check that a node runs there and that this is its HTTP \
         port (--api)"
    )]
    Api {
        /// Address of the HTTP port.
        api: String,
        /// Reason why the request failed.
        why: String,
    },
    /// The node accepts only requests with a valid token.
    #[error("{}", token_error(.api, *.had_token))]
    Token {
        /// Address of the HTTP port.
        api: String,
        /// Whether the request had a token.
        had_token: bool,
    },
    /// The answer of the node has an unknown form.
    #[error("cannot read the answer of the node: {0}; the node may run another release of Hermod than this command")]
    Unreadable(#[from] serde_json::Error),
    /// The node answered the request with an HTTP error status.
    #[error("the request to the node at {api} failed: {why}")]
    Answered {
        /// Address of the HTTP port.
        api: String,
        /// HTTP status.
        status: u16,
        /// Reason for the error, from the answer of the node.
        why: String,
    },
    /// The broker refused all subscriptions.
    #[error("the broker refused all subscriptions: {0}")]
    Refused(String),
    /// `hermod acl check` has found that the action is denied.
    #[error("the action is denied")]
    AclDenies,
    /// `hermod acl check` can't know the decision.
    #[error("the decision depends on the client's JWT, or on an HTTP service")]
    AclUnknown,
    /// `hermod sub` has ended at its time limit (`-W`).
    #[error("stopped waiting for messages after {0} s, the time limit of -W")]
    TimedOut(u64),
}

fn mistakes(violations: &[Violation]) -> String {
    let plural = if violations.len() == 1 { "" } else { "s" };
    let lines: String = violations.iter().map(|violation| format!("  {violation}\n")).collect();
    format!("the configuration has {} error{plural}:\n{lines}conf/node.yml describes every key", violations.len())
}

fn token_error(api: &str, had_token: bool) -> String {
    if had_token {
        return format!("the node at {api} refused the token: it is wrong, expired or removed; see --token-file");
    }
    format!(
        "the node at {api} requires a token: name a file with one (--token-file), or the configuration of the node \
         (--config)"
    )
}

impl CliError {
    /// Returns the exit code of the process. It is 27 if `hermod sub` has ended at its time limit (`-W`), as with
    /// mosquitto_sub. `conf/hermod.service` relies on the codes 3 and 4 of a node, and `docs/bridges.md` on code 4 of a
    /// bridge.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::TimedOut(_) => 27,
            Self::NeedsRestart(_) => 3,
            Self::Excluded(_) | Self::BridgeTakenOver { .. } => 4,
            Self::AclDenies => 5,
            Self::AclUnknown => 6,
            _ => 1,
        }
    }

    pub(crate) fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self::Io { what, source }
    }
}
