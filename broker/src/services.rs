//! Background work of a node that operators can see or steer. Each service has a file here, and a line in
//! [`Services::start`]. Its tasks are supervised: if one ends early, the node stops serving
//! (`docs/decisions/tasks.md`).

pub(crate) mod acl;
mod backup;
pub(crate) mod bans;
pub(crate) mod bridges;
mod census;
pub(crate) mod deleted_data;
pub(crate) mod deletions;
pub(crate) mod drain;
pub(crate) mod editor;
pub(crate) mod errors;
pub(crate) mod history;
mod losses;
mod outlets;
pub(crate) mod peers;
mod rebalance;
pub(crate) mod receivers;
pub(crate) mod recheck;
mod stalls;
pub(crate) mod standby;
pub(crate) mod streams;
mod sys_topics;
pub(crate) mod tenants;
pub(crate) mod tokens;

use crate::cluster::{Membership, SharedSettings};
use crate::metadata::Metadata;
use backup::Backups;
pub(crate) use backup::presume_restore;
use bans::Bans;
use base_kv::Host;
use base_task::service;
use base_types::TenantId;
use bridges::Bridges;
use drain::Drain;
use hermod_data_path::delivery::node::Node;
use history::History;
use node_config::{DeclaredStreams, Loaded};
use rebalance::Rebalance;
use std::sync::Arc;
use streams::StreamService;
use tenants::TenantSettings;
use tokens::{LOGINS_MAX, OwnToken, Tokens};
use tokio_util::sync::CancellationToken;

/// The services that answer operators.
pub(crate) struct Services {
    pub(crate) backups: Backups,
    pub(crate) bans: Bans,
    pub(crate) bridges: Arc<Bridges>,
    pub(crate) drain: Arc<Drain>,
    pub(crate) history: Arc<History>,
    pub(crate) rebalance: Arc<Rebalance>,
    pub(crate) streams: StreamService,
    /// Streams in the configuration of this node.
    pub(crate) declared: DeclaredStreams,
    pub(crate) tenants: Arc<TenantSettings>,
    pub(crate) tokens: Tokens,
}

/// Components of this node that the services use.
#[derive(Clone, Copy)]
pub(crate) struct Parts<'a> {
    pub(crate) node: &'a Arc<Node>,
    pub(crate) host: &'a Arc<Host>,
    pub(crate) loaded: &'a Loaded,
    /// Membership in the cluster; `None` for a node without a cluster.
    pub(crate) membership: Option<&'a Arc<Membership>>,
    pub(crate) metadata: &'a Metadata,
    /// Name of this node for operators.
    pub(crate) name: &'a str,
}

impl Services {
    /// Starts all services. They end when `stop` is cancelled.
    pub(crate) fn start(parts: Parts<'_>, own_tokens: Vec<OwnToken>, stop: &CancellationToken) -> Self {
        let Parts { node, host, loaded, membership, metadata, .. } = parts;
        let (config, cluster) = (&loaded.config, membership.map(|membership| membership.cluster.clone()));
        let (own, stopped) = (|| Arc::clone(node), || stop.clone());
        let shared = |name, max| {
            let settings = SharedSettings::open(name, max, &config.data_dir, node.run.node, cluster.clone());
            service("shared settings", stop, Arc::clone(&settings).run(stopped()));
            settings
        };

        acl::serve(metadata.view(), node);
        let bans = Bans::new(node, metadata.view());
        let tokens = Tokens::new(node, metadata.view(), shared("logins", LOGINS_MAX), own_tokens);
        deleted_data::serve(metadata.view(), node);
        let tenants = TenantSettings::new(parts);
        service("tenant settings", stop, Arc::clone(&tenants).run(stopped()));
        service("census of tenants", stop, census::run(own(), cluster.clone(), stopped()));
        let streams = StreamService::new(node, membership).with_tables(&metadata.store);
        service("streams", stop, streams.clone().run(stopped()));
        let restores = shared("backups", backup::NOTES_MAX);
        let bridges = Bridges::new(parts, Arc::clone(&restores));
        service("bridges", stop, Arc::clone(&bridges).run(stopped()));
        let backups = Backups::new(parts, restores);
        service("restore guard", stop, backups.guard_restore(config.state_store.await_restore, stopped()));
        service("import guard", stop, backups.guard_import(config.state_store.await_import, stopped()));
        service("restores", stop, backups.report_restores(stopped()));
        service("abandoned restore", stop, backups.resume_abandoned(stopped()));

        let history = Arc::new(History::open(config.data_dir.clone(), node.run.node.to_string()));
        service("history", stop, Arc::clone(&history).run(own(), stopped()));
        service("queue watch", stop, losses::watch_queues(own(), stopped()));
        service("memory release", stop, crate::malloc::release_freed_memory(stopped()));
        service("stall watch", stop, stalls::run(own(), stopped()));
        let drain = Arc::new(Drain::new(own(), Arc::clone(host), membership.cloned()));
        let rebalance = Arc::new(Rebalance::new(own(), membership.cloned()));
        if let Some(membership) = membership {
            service(
                "history copies",
                stop,
                Arc::clone(&history).copy_journals(own(), Arc::clone(membership), stopped()),
            );
            service("rebalance", stop, Arc::clone(&rebalance).run(config.cluster.rebalance, stopped()));
            standby::apply(node, &membership.status);
            service(
                "standby",
                stop,
                standby::run(own(), Arc::clone(membership), Arc::clone(&metadata.store), stopped()),
            );
            service("drain permissions", stop, Arc::clone(&drain).follow_permissions(stopped()));
            service("drain", stop, Arc::clone(&drain).run(stopped()));
        }

        service("$SYS topics", stop, sys_topics::run_sys(own(), cluster.clone(), stopped()));
        receivers::start(&node.events);
        service("event subscribers", stop, outlets::to_subscribers(own(), stopped()));
        if let Some(url) = config.events.webhook.as_ref().and_then(|url| base_http::parse_url(url).ok()) {
            service("webhook", stop, outlets::to_webhook(own(), url, loaded.webhook_token.clone(), stopped()));
        }
        Self {
            backups,
            bans,
            bridges,
            drain,
            history,
            rebalance,
            streams,
            declared: config.streams.clone(),
            tenants,
            tokens,
        }
    }

    /// Creates the declared streams of a tenant that was just enabled, and subscribes for its bridges, so that they get
    /// its first message. The services go on with what fails here.
    pub(crate) async fn prepare_tenant(&self, tenant: &TenantId) {
        let own = self.declared.0.iter().filter(|stream| stream.tenant == *tenant).cloned().collect();
        streams::declared::Declared::new(self.streams.clone(), own).try_all().await;
        self.bridges.subscribe_unattended().await;
    }
}
