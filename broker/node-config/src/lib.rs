//! Reads the configuration of a node from a YAML file, environment variables and `-D name=value`, and checks it.
//!
//! [`load`] reads all sources and reports all mistakes at once; the configuration that it returns needs no further
//! check. Configuration files of BifroMQ, another MQTT broker, can be loaded too: keys that exist in both brokers have
//! the same names, and a key that has no effect in Hermod causes a [`Warning`]. The macro `section!` declares each key
//! once, with its documentation, type, default and range. Reading, printing, the list of known keys and `conf/node.yml`
//! follow from these declarations; most are in `config.rs`.
//!
//! Start with [`NodeConfig`] and [`load`]. This crate opens no port and writes no file.

mod address;
mod balancers;
mod bifromq;
mod bridges;
mod check;
mod cluster;
mod config;
#[cfg(test)]
mod document_test;
mod error;
mod leaf;
mod listener;
mod load;
mod name;
mod nearest;
mod path;
mod print;
mod providers;
mod public;
mod reload;
mod rename;
mod secret;
mod section;
mod source;
mod store;
mod streams;
mod tenants;
mod words;

pub use address::{AddressError, Hosts};
pub use balancers::{Balancers, plain_option};
pub use bridges::DeclaredBridges;
pub use cluster::{
    Cluster, ClusterConfig, ClusterTls, ClusterTlsConfig, Endpoint, EndpointError, Protection, SecretText,
};
pub use config::{
    ApiServerConfig, AuthConfig, DeniedSubAck, EventsConfig, LogConfig, MqttServerConfig, MqttServiceConfig,
    NodeConfig, STORES, StateStoreConfig,
};
pub use error::{Refused, Violation, Warning};
pub use listener::{Listener, ListenerAuth, ListenerKind, Listeners, ProxyProtocol, ProxyProtocolMode, SslConfig};
pub use load::{Inputs, Loaded, PACKET_BETWEEN_NODES, STORED_IN_CLUSTER, load};
pub use name::{Labels, Word};
pub use nearest::nearest;
pub use print::InForce;
pub use providers::Providers;
pub use reload::Changes;
pub use rename::{Rename, RenameError};
pub use secret::{Secret, SecretError};
pub use source::{Place, Source, Sources};
pub use store::{BalanceConfig, StoreConfig, VoterCount};
pub use streams::{DeclaredStream, DeclaredStreams};
pub use tenants::{Overrides, SettingError, TenantOverrides, override_setting, plain_setting, setting_name};

/// File in the data directory with a token that permits everything at the HTTP port of the node.
pub const TOKEN_FILE: &str = "api-token";
