//! The commands of the program `hermod` that need no node in their own process: all but `start` and `config`.
//!
//! Each command has a struct for its arguments and a function that runs it. The caller prints the error of a command
//! and exits with its code.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks"))]

mod amount;
mod archive;
mod ask;
mod balancer;
mod bench;
mod bridge;
mod config_source;
mod connection;
mod erlang;
mod error;
mod evict;
mod format;
mod health;
mod http;
mod import;
mod init;
mod manage;
mod node;
pub mod output;
mod password;
mod publish;
mod recover;
mod status;
mod subscribe;
mod upgrade_check;
mod user;

pub use archive::{ArchiveArgs, run_archive};
pub use balancer::{BalancerArgs, run_balancer};
pub use bench::BenchArgs;
pub use bridge::{BridgeArgs, run_bridge};
pub use config_source::ConfigSource;
pub use error::CliError;
pub use evict::{EvictArgs, run_evict};
pub use health::HealthArgs;
pub use import::{CheckFiles, ImportArgs, import};
pub use init::InitArgs;
pub use manage::{
    AclArgs, BackupArgs, BanArgs, BridgesArgs, CanStopArgs, ClientArgs, ClientsArgs, CompletionsArgs, DrainArgs,
    EventsArgs, ManualArgs, RebalanceArgs, RegionArgs, RestoreArgs, RetainedArgs, SessionsArgs, StreamArgs,
    SubscriptionsArgs, SupportArgs, TenantArgs, TenantsArgs, TokenArgs, TopArgs, TraceArgs,
};
pub use publish::{PubArgs, run_pub};
pub use recover::{RecoverArgs, run_recover};
pub use status::{StatusArgs, run_status};
pub use subscribe::{SubArgs, run_sub};
pub use upgrade_check::UpgradeCheckArgs;
pub use user::{UserArgs, run_user};
