//! Joins this node to a cluster, and controls where the replicas of the stores live.
//!
//! | question | files |
//! | --- | --- |
//! | Which nodes are there, and what do they know about each other? | `network`, `certificates`, `membership`, `facts`, `names`, `known_nodes`, `clock` |
//! | Which nodes have the replicas of a store? | `control`, `landscape`, `reports`, `balancer_settings`, `log_format`, `regions`, `other_cluster` |
//! | What do operators see and change? | `findings`, `status`, `alarms`, `copies`, `access_files`, `shared_settings`, `shared_users`, `lineage`, `balancer_changes`, `history_events` |

mod access_files;
mod alarms;
mod balancer_changes;
mod balancer_settings;
mod certificates;
mod clock;
mod control;
pub(crate) mod copies;
mod dead_nodes;
mod facts;
mod findings;
mod history_events;
mod known_nodes;
mod landscape;
mod lineage;
mod log_format;
mod membership;
mod names;
mod network;
mod other_cluster;
mod regions;
mod reports;
pub(crate) mod room;
pub(crate) mod shared_settings;
pub(crate) mod shared_users;
mod status;
mod successors;

pub(crate) use access_files::{compare_rules, publish as publish_access_files};
pub(crate) use alarms::{
    TAKES_NO_CLIENTS, is_reported, report as report_alarms, shared as shared_alarms, takes_no_clients,
};
pub(crate) use balancer_changes::BalancerChange;
pub(crate) use balancer_settings::BalancerChangeError;
pub(crate) use certificates::NodeCertificates;
pub(crate) use clock::{confirm_downtime, follow as follow_clocks, serve as serve_clock};
pub(crate) use control::Control;
pub(crate) use dead_nodes::run_dead_nodes;
pub(crate) use facts::is_draining;
pub(crate) use history_events::{Home, describe_member, log_recovery, range_recovered};
pub(crate) use lineage::{archive_file, is_of_other_cluster, peers_of_lineage};
pub(crate) use log_format::{awaited_nodes, wait_for_newest as wait_for_log_format};
pub(crate) use membership::Membership;
pub(crate) use network::{InCluster, JoinError, Sockets, check_certificates, listen, start_gossip};
pub(crate) use other_cluster::{count_gossiped_metadata, run as watch_other_clusters};
pub(crate) use regions::{Active, ActiveRegion};
pub(crate) use shared_settings::{AgreeError, SharedSettings};
pub(crate) use shared_users::SharedUsers;
pub(crate) use status::{Status, is_available, state_name};

pub(crate) use node_config::STORES;

#[cfg(test)]
mod cluster_test;
