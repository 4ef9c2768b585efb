//! Reads users, access rules and certificates again when their files change.

use crate::cluster::publish_access_files;
use base_cluster::Cluster;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::machine::certificates::Certificates;
use management::Condition;
use mqtt_auth::Access;
use node_config::NodeConfig;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Returns the time between two checks whether users, access rules or certificates have changed. If it is configured as
/// 0, the node reads these files again only after SIGHUP.
pub(super) fn interval(config: &NodeConfig) -> Duration {
    match config.auth.reload_interval_sec {
        0 => Duration::MAX,
        secs => Duration::from_secs(u64::from(secs)),
    }
}

/// Reads users, access rules and certificates again when their files have changed, and on SIGHUP. Ends when `stop` is
/// cancelled. In a cluster, the other nodes learn whether their users and rules are the same.
pub(super) async fn reload_files(
    access: Arc<Access>,
    cluster: Option<Cluster>,
    certificates: Arc<Certificates>,
    node: Arc<Node>,
    every: Duration,
    stop: CancellationToken,
) {
    let Ok(mut hangup) = signal(SignalKind::hangup()) else {
        warn!(
            "this node can't receive SIGHUP, so it reads changed users, access rules and certificates only after a \
             restart"
        );
        return stop.cancelled().await;
    };
    let share = || {
        if let Some(cluster) = &cluster {
            publish_access_files(cluster, &access.digests());
        }
    };
    share();
    loop {
        let reloaded = tokio::select! {
            () = stop.cancelled() => return,
            _ = hangup.recv() => access.reload().map(|()| true),
            () = tokio::time::sleep(every) => access.reload_if_changed(),
        };
        match &reloaded {
            Ok(true) => {
                info!("users and access rules were read again and are in force");
                node.conditions.set(Condition::AccessFileInvalid, false);
            }
            Ok(false) => {}
            Err(error) => {
                warn!(%error, "a changed file with users or access rules can't be used, so its old content stays in force");
                node.conditions.set_because(Condition::AccessFileInvalid, error.to_string());
            }
        }
        // If one of the two files has a mistake, the other one may have changed nevertheless.
        if !matches!(reloaded, Ok(false)) {
            share();
            node.recheck_access();
        }
        if certificates.reload() {
            node.recheck_access();
        }
    }
}
