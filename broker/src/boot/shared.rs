//! Creates the [`Node`] object, which all threads and services of a node share. It holds the stores, the settings, the
//! metrics and the clock.

use super::limits::shard_count;
use super::network::Network;
use super::stores::Stores;
use base_types::Clock;
use hermod_data_path::delivery::node::{ClientLimits, Node, NodeParts};
use hermod_data_path::machine::clock::Calendar;
use hermod_data_path::machine::disk::Disk;
use hermod_data_path::tenants::owners::Owners;
use mqtt_auth::Access;
use mqtt_codec::ReasonCode;
use mqtt_transport::Tls;
use node_config::{DeniedSubAck, NodeConfig};
use std::sync::Arc;
use std::time::Duration;
use telemetry::Metrics;

pub(super) fn create(
    config: &NodeConfig,
    access: &Arc<Access>,
    tls: Vec<Arc<Tls>>,
    metrics: Arc<Metrics>,
    stores: &Stores,
    network: &Network,
) -> Arc<Node> {
    let server = &config.mqtt_service.server;
    Node::new(NodeParts {
        clock: Arc::clone(&network.clock) as Arc<dyn Clock>,
        calendar: Arc::new(Calendar(Arc::clone(&network.clock))),
        limits: ClientLimits {
            connect_bytes_max: server.max_connect_bytes,
            connect_timeout: Duration::from_secs(u64::from(server.conn_timeout_sec)),
            packet_timeout: Duration::from_secs(u64::from(server.packet_timeout_sec)),
        },
        settings: config.tenant.clone(),
        access: Arc::clone(access),
        owners: owners(config, access),
        tls,
        subscribe_denied: match config.auth.sub_ack_denied_code {
            DeniedSubAck::NotAuthorized => ReasonCode::NotAuthorized,
            DeniedSubAck::Generic => ReasonCode::UnspecifiedError,
        },
        metrics,
        dist: Arc::clone(&stores.dist) as _,
        inbox: Arc::clone(&stores.inbox) as _,
        retain: Arc::clone(&stores.retain) as _,
        disk: disk(config),
        shard_count: shard_count(server.worker_threads),
        mesh: Arc::clone(&network.mesh),
        is_in_cluster: network.cluster.is_some(),
        timing_factor: config.cluster.timing_factor,
    })
}

fn owners(config: &NodeConfig, access: &Access) -> Owners {
    let renamed = config.auth.renamed_users.iter().map(|rename| (rename.old.clone(), rename.new.clone()));
    Owners::new(renamed, !access.has_users())
}

fn disk(config: &NodeConfig) -> Arc<Disk> {
    let percent = |value| u8::try_from(value).unwrap_or(100);
    let (alarm, refuse) = (config.state_store.disk_alarm_percent, config.state_store.disk_refuse_percent);
    Arc::new(Disk::new(config.data_dir.clone(), percent(alarm), percent(refuse)))
}
