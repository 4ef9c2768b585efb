//! Checks whether this machine has the programs of others that a test needs.

use std::env;
use std::path::{Path, PathBuf};

/// Program that only some tests need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// `mosquitto_pub` and `mosquitto_sub`.
    MosquittoClients,
    /// The broker Mosquitto.
    Mosquitto,
    /// nginx with its module for TCP.
    Nginx,
    /// The load balancer HAProxy.
    HaProxy,
    /// The command `openssl`.
    OpenSsl,
    /// The browser Chromium.
    Chromium,
    /// The server of PostgreSQL.
    PostgreSql,
    /// Python with paho-mqtt, psycopg and Playwright.
    Python,
    /// Node.js with mqtt.js and axe.
    NodeJs,
}

impl Program {
    fn is_installed(self) -> bool {
        let exists = |path: &str| Path::new(env!("CARGO_MANIFEST_DIR")).join(path).exists();
        let folders: Vec<PathBuf> = env::split_paths(&env::var_os("PATH").unwrap_or_default()).collect();
        let is_on_path = |name: &str| folders.iter().any(|folder| folder.join(name).exists());
        match self {
            Self::MosquittoClients => is_on_path("mosquitto_pub") && is_on_path("mosquitto_sub"),
            Self::Mosquitto => exists("/usr/sbin/mosquitto"),
            Self::Nginx => exists("/usr/sbin/nginx") && exists("/usr/lib/nginx/modules/ngx_stream_module.so"),
            Self::HaProxy => exists("/usr/sbin/haproxy"),
            Self::OpenSsl => is_on_path("openssl"),
            Self::Chromium => exists("/usr/bin/chromium"),
            Self::PostgreSql => postgres_programs().is_some(),
            Self::Python => exists(".venv/packages"),
            Self::NodeJs => is_on_path("node") && exists("node_modules/.package.json"),
        }
    }
}

/// Returns the directory with the programs of Debian's PostgreSQL, if it is installed.
#[must_use]
pub fn postgres_programs() -> Option<PathBuf> {
    let versions = Path::new("/usr/lib/postgresql").read_dir().ok()?.flatten();
    versions.map(|version| version.path().join("bin")).find(|programs| programs.join("initdb").exists())
}

/// Returns whether one of the programs is missing, so that the calling test must end. If so, reports the test as
/// skipped.
///
/// # Panics
/// In CI, if a program is missing.
#[must_use]
pub fn lacks(programs: &[Program]) -> bool {
    let missing: Vec<_> = programs.iter().filter(|program| !program.is_installed()).collect();
    if !missing.is_empty() {
        skipped::because(format!("this machine lacks {missing:?}; run `make setup`"));
    }
    !missing.is_empty()
}
