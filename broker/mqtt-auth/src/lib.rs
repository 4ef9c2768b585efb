//! Authenticates MQTT clients, and decides what each may publish, retain and receive.
//!
//! [`Access`] has an ordered list of providers. Each [`Provider`] knows one kind of credentials: passwords,
//! certificates or tokens. The first one that knows the credentials of a client decides, and returns a [`Grant`] with
//! the client's identity and rights. A [`Registry`] lists the providers that a configuration can name.
//!
//! [`Access::permissions`] compiles the rules that concern one client into [`Permissions`], so that the check of a
//! message only compares strings. Permissions carry a generation number. When [`Access::generation`] returns another
//! number, the broker requests the permissions again and discards all decisions that it cached from them.
//!
//! If a file has a mistake when it is read again, its previous content stays in force. If an error makes a check
//! impossible, access is denied.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test sees the panics of its own tasks"))]

mod access;
mod account_files;
mod accounts;
mod acl;
mod answers;
mod certificate;
mod cluster_users;
mod emqx_hash;
mod fingerprint;
mod http_service;
mod jwt;
mod known_devices;
mod limiter;
mod mosquitto;
mod options;
mod password;
mod pattern;
mod permissions;
mod provider;
mod registry;
mod rule;
mod rules;
mod token_rules;
mod user_name;
mod users;
mod verifier;
mod watched_file;

pub use access::{
    Access, AccessConfig, AccessDigests, AccessError, Anonymous, Attempt, ClusterRules, Explanation, Layout,
    ListenerAccess, ListenerTag, RulesBySetup, WillRules,
};
pub use acl::AclError;
pub use answers::{Action, Answers, Ask, Ruling, Verdict};
pub use cluster_users::{Account, ClusterUsers, UserSource, UsersUnavailable};
pub use emqx_hash::EmqxAlgorithm;
pub use limiter::LoginLimit;
pub use password::{HashCost, PasswordError, check_hash, check_random, hash_password, is_slow_hash, random_password};
pub use permissions::{Permissions, Source, StreamDenial, StreamReading, Subscribing};
pub use provider::{
    Acceptance, Answer, ConnectInfo, Decision, Exchange, Grant, Principal, Provider, ProviderError, Refusal, Rights,
    Standing,
};
pub use registry::{Fetch, ProviderKind, ProviderSpec, Registry, Reply, Request, Setup};
pub use rules::{RuleText, Rules};
pub use user_name::{UserName, without_jwt};
pub use users::{Users, UsersError};
