//! Reasons why a node does not start. Each text names the cause and what an operator can do.

use super::data_dir::Unusable;
use crate::cluster::JoinError;
use mqtt_auth::AccessError;
use mqtt_transport::TlsError;

/// Reason why a node does not start.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    /// Sockets can't be bound. The value contains one line of text for each of these sockets. The data directory was
    /// not changed.
    #[error("{}", .0.join("\n"))]
    Bind(Vec<String>),
    /// The certificates of a listener can't be used.
    #[error("{listener}: {error}")]
    Tls {
        /// Name of the listener.
        listener: String,
        /// Reason why the certificates can't be used.
        error: Box<TlsError>,
    },
    /// Users or access rules can't be read.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// The data directory can't be used.
    #[error(transparent)]
    DataDir(#[from] Unusable),
    /// The node can't join its cluster.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// A thread can't be started.
    #[error("the operating system starts no more threads: {0}; raise the limit of processes (`ulimit -u`, `TasksMax`)")]
    Thread(std::io::Error),
    /// The handler of a signal can't be installed.
    #[error("cannot handle SIGHUP: {0}")]
    Signal(std::io::Error),
}
