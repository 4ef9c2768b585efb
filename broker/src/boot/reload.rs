//! Reads users, access rules and certificates again when their files change, and the configuration on SIGHUP.

use crate::cluster::publish_access_files;
use crate::operators::Nodes;
use base_cluster::Cluster;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::machine::certificates::Certificates;
use management::Condition;
use mqtt_auth::{Access, AccessError};
use node_config::{Inputs, Loaded};
use std::sync::Arc;
use std::time::Duration;
use telemetry::LogHandle;
use tokio::signal::unix::Signal;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Returns the log filter for a configured level. It silences useless messages of other crates, unless it names them:
///
/// - openraft logs an error for each message to a replica that was stopped on purpose. Hermod itself reports replicas
///   that have stopped for another reason.
/// - rustls logs a warning for each client that sends an IP address as server name, which is harmless.
pub(crate) fn log_filter(level: &str) -> String {
    let mut filter = level.to_owned();
    for (module, level) in [("openraft", "off"), ("rustls::msgs::handshake", "error")] {
        if !filter.contains(module) {
            filter.push_str(&format!(",{module}={level}"));
        }
    }
    filter
}

/// Parts of a node that depend on its files.
pub(super) struct Reloader {
    /// Sources of the configuration.
    pub(super) inputs: Inputs,
    /// Configuration in force.
    pub(super) loaded: Loaded,
    pub(super) access: Arc<Access>,
    pub(super) cluster: Option<Cluster>,
    pub(super) certificates: Arc<Certificates>,
    pub(super) node: Arc<Node>,
    pub(super) operators: Arc<Nodes>,
    pub(super) logs: LogHandle,
}

impl Reloader {
    /// Follows the files until `stop` is cancelled.
    pub(super) async fn run(mut self, mut hangup: Signal, stop: CancellationToken) {
        self.share();
        loop {
            let every = match self.loaded.config.auth.reload_interval_sec {
                0 => Duration::MAX,
                secs => Duration::from_secs(u64::from(secs)),
            };
            let (reloaded, is_forced) = tokio::select! {
                () = stop.cancelled() => return,
                _ = hangup.recv() => {
                    self.reload_config();
                    (self.access.reload().map(|()| true), true)
                }
                () = tokio::time::sleep(every) => (self.access.reload_if_changed(), false),
            };
            self.apply_access(&reloaded);
            if self.certificates.reload(is_forced) {
                self.node.recheck_access();
            }
        }
    }

    /// Lets the other nodes compare their users and rules with those of this node.
    fn share(&self) {
        if let Some(cluster) = &self.cluster {
            publish_access_files(cluster, &self.access);
        }
    }

    fn apply_access(&self, reloaded: &Result<bool, AccessError>) {
        match reloaded {
            Ok(true) => {
                info!("users and access rules were read again and are in force");
                self.node.conditions.set(Condition::AccessFileInvalid, false);
            }
            Ok(false) => return,
            Err(error) => {
                warn!(%error, "a changed file with users or access rules can't be used, so its old content stays in force");
                self.node.conditions.set_because(Condition::AccessFileInvalid, error.to_string());
            }
        }
        // If one of the two files has a mistake, the other one may have changed nevertheless.
        self.share();
        self.node.recheck_access();
    }

    /// Applies the configuration file, and reports the result in the log and as an event.
    fn reload_config(&mut self) {
        let Some(file) = self.inputs.file.clone() else { return };
        let (name, level) = (file.display(), self.loaded.config.log.level.clone());
        let new = match file.metadata() {
            // A pipe would now be empty, which would reset all keys.
            Ok(found) if !found.is_file() => Err("it is not a regular file".to_owned()),
            _ => node_config::load(&self.inputs).map_err(|refused| {
                // The values may be secret, and operators with the role `view` can read events.
                let keys: Vec<_> = refused.violations.iter().map(|it| format!("{} ({})", it.key, it.source)).collect();
                format!("it has errors in {}; `hermod config check` explains them", keys.join(", "))
            }),
        };
        let new = new.and_then(|new| self.operators.check_config(&new).map(|()| new).map_err(|why| why.to_string()));
        let (text, needs_operator) = match new.map(|new| self.loaded.reload(new)) {
            Ok(changes) => {
                self.operators.reconfigure(&self.loaded);
                (format!("reloaded {name}: {changes}"), !changes.need_restart.is_empty())
            }
            Err(why) => (format!("kept the old configuration instead of reloading {name}: {why}"), true),
        };
        if needs_operator {
            warn!("{text}");
        } else {
            info!("{text}");
        }
        self.node.events.record_change(self.node.calendar.wall(), None, 0, text);
        // An unchanged key leaves alone a level that an operator has set through the API.
        let new_level = &self.loaded.config.log.level;
        if *new_level != level
            && let Err(error) = self.logs.set_filter(&log_filter(new_level))
        {
            warn!(%error, "the new log.level can't be applied; correct it in {name}");
        }
    }
}
