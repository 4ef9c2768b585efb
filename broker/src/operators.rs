//! Answers requests of operators about this node ([`Question`]). They come from the HTTP interface of this node or of
//! another node.

mod acl_check;
mod archived_metadata;
mod archives;
mod balancers;
pub(crate) mod capacity;
mod clients;
mod deleted_tenants;
mod ending;
mod events;
mod figures;
#[cfg(test)]
mod gate_test;
pub(crate) mod gauges;
mod import;
mod incidents;
mod lost_ranges;
pub(crate) mod messages;
pub(crate) mod probes;
#[cfg(test)]
mod publish_test;
pub(crate) mod readiness;
mod recovery;
mod regions;
mod status;
mod streams;
mod subscriptions;
mod tenants;
mod users;

use crate::cluster::{Membership, Status, is_of_other_cluster, wait_for_log_format};
use crate::metadata::{Metadata, losses};
use crate::services::editor::Editor;
use crate::services::errors::refused;
use crate::services::peers::{Answer, call, check_sender};
use crate::services::tokens::{OwnToken, Tokens};
use crate::services::{self, Services, acl, deleted_data, recheck};
use async_trait::async_trait;
use base_cluster::MemberState;
use base_kv::Host;
use base_rpc::{Handler, Mesh, Reply, Service};
use base_task::{isolated, service};
use base_types::{NodeId, NodeRun};
use bytes::Bytes;
use figures::Reported;
use hermod_data_path::delivery::node::Node;
use hermod_data_path::delivery::routes::RouteSearch;
use management::model::{BackupOptions, Changed, EventKind, Listener, Restored};
use management::{Ask, ask};
use management::{AskError, NodeName, Question};
use metadata_store::{Author, Version};
use mqtt_auth::ClusterUsers;
use node_config::{InForce, Loaded};
use parking_lot::Mutex;
use readiness::Ready;
use recovery::Purpose;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use telemetry::{Caller, LogHandle};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// Access to this node and to the other nodes of the cluster, for operators.
pub(crate) struct Nodes {
    node: Arc<Node>,
    host: Arc<Host>,
    /// Membership in the cluster; `None` for a node without a cluster.
    membership: Option<Arc<Membership>>,
    status: Option<Arc<Status>>,
    me: NodeName,
    /// URLs at which MQTT clients connect to this node.
    mqtt: Vec<String>,
    ready: Arc<Ready>,
    logs: LogHandle,
    config: Mutex<Vec<InForce>>,
    users_file: Option<PathBuf>,
    rules_file: Option<PathBuf>,
    listeners: Vec<Listener>,
    ports: import::Ports,
    /// Current alarms. The key is the part of the node that has the problem, such as `disk`.
    alarms: Mutex<BTreeMap<String, Reported>>,
    /// Time at which this node first saw each alarm of another node, in milliseconds since 1970, with the same key.
    alarms_of_others: Mutex<BTreeMap<String, u64>>,
    services: Services,
    metadata: Arc<Metadata>,
    users: ClusterUsers,
    /// Search for missing routes at the end of an import.
    route_search: RouteSearch,
}

/// Components of this node that [`Nodes::start`] needs.
pub(crate) struct Parts<'a> {
    pub(crate) node: &'a Arc<Node>,
    pub(crate) host: &'a Arc<Host>,
    pub(crate) loaded: &'a Loaded,
    pub(crate) membership: Option<Arc<Membership>>,
    pub(crate) users: ClusterUsers,
    /// Address of this node's HTTP interface. If the node runs alone, without a cluster, operators see it under this
    /// address.
    pub(crate) alone_at: SocketAddr,
    /// URLs at which MQTT clients connect to this node.
    pub(crate) mqtt: Vec<String>,
    pub(crate) ready: Arc<Ready>,
    pub(crate) logs: LogHandle,
    pub(crate) own_tokens: Vec<OwnToken>,
}

/// Matches a [`Question`], and encodes the answer. Each arm must have the type that its question names.
macro_rules! answer {
    ($question:ident, $($name:ident $(($inner:pat))? $({ $($field:ident),* })? => $answer:expr,)*) => {
        match $question {
            Question::OfTenant { .. } => Err(refused("a question can name one tenant")),
            $(Question::$name $(($inner))? $({ $($field),* })? => ask::$name::encode($answer),)*
        }
    };
}

impl Nodes {
    /// Answers the requests of operators that other nodes pass on, and starts the services. All of this ends when
    /// `stop` is cancelled.
    pub(crate) fn start(parts: Parts<'_>, stop: &CancellationToken) -> Arc<Self> {
        let Parts { node, host, loaded, membership, users, alone_at, mqtt, ready, logs, own_tokens } = parts;
        let address = membership.as_ref().map_or(alone_at, |membership| {
            let members = membership.cluster.members().borrow().clone();
            members.get(members.me).map_or(alone_at, |me| me.addr)
        });
        let (address, name) = (address.to_string(), loaded.config.cluster.name.as_ref());
        let name = name.map_or_else(|| address.clone(), |name| name.as_str().to_owned());
        let me = NodeName { id: node.run.node.to_string(), name, address };
        node.events.name_node(me.name.clone());
        let metadata = Arc::clone(&ready.metadata);
        let parts = services::Parts {
            node,
            host,
            loaded,
            membership: membership.as_ref(),
            metadata: &metadata,
            name: &me.name,
        };
        let services = Services::start(parts, own_tokens, stop);
        let nodes = Arc::new(Self {
            node: Arc::clone(node),
            host: Arc::clone(host),
            status: membership.as_ref().map(|membership| Arc::clone(&membership.status)),
            membership,
            me,
            mqtt,
            ready,
            logs,
            config: Mutex::new(loaded.in_force()),
            users_file: loaded.config.auth.users_file.clone(),
            rules_file: loaded.config.auth.acl_file.clone(),
            listeners: figures::listeners(&loaded.config),
            ports: import::Ports::of(&loaded.config),
            alarms: Mutex::default(),
            alarms_of_others: Mutex::default(),
            services,
            metadata,
            users,
            route_search: RouteSearch::default(),
        });
        if let Some(membership) = &nodes.membership {
            let names = Arc::clone(&membership.status.names);
            service("node names", stop, names.follow(membership.cluster.clone(), nodes.logs.clone(), stop.clone()));
            let store = Arc::clone(&nodes.metadata.store);
            service("pending tokens", stop, recheck::watch_pending(store, Arc::clone(membership), stop.clone()));
            membership.rpc.serve(Service::ADMIN, Arc::new(Answering(Arc::clone(&nodes))));
        }
        service("alarm events", stop, Arc::clone(&nodes).watch_alarms(stop.clone()));
        nodes
    }

    /// Refuses a new configuration if its storage quotas would remove messages from a stream.
    pub(crate) fn check_config(&self, new: &Loaded) -> Result<(), AskError> {
        self.services.streams.check_quotas(|tenant| self.services.tenants.quota_after_reload(tenant, &new.config))
    }

    /// Applies a configuration that was reloaded.
    pub(crate) fn reconfigure(&self, loaded: &Loaded) {
        self.services.tenants.reconfigure(&loaded.config);
        *self.config.lock() = loaded.in_force();
    }

    pub(crate) fn bridges(&self) -> Arc<services::bridges::Bridges> {
        Arc::clone(&self.services.bridges)
    }

    pub(crate) fn stream_service(&self) -> services::streams::StreamService {
        self.services.streams.clone()
    }

    /// Returns the tokens that operators have created for the HTTP interface.
    pub(crate) fn tokens(&self) -> Tokens {
        self.services.tokens.clone()
    }

    /// Returns the author of a caller's changes. Fails if this node can't tell whether its token was removed (P8).
    fn author(&self, caller: &Caller) -> Result<Author, AskError> {
        if caller.token_version.is_some() && self.metadata.misses_gossip() {
            let why =
                "this node is no longer a member of the cluster, so it can't confirm the API token; use another node";
            return Err(AskError::Failed(why.to_owned()));
        }
        Ok(self.services.tokens.author(caller))
    }

    async fn answer(&self, question: Question) -> Result<Value, AskError> {
        self.answer_with(&Editor::committing(&self.metadata.store, self.membership.as_deref()), question).await
    }

    async fn answer_with(&self, editor: &Editor<'_>, question: Question) -> Result<Value, AskError> {
        let (node, me) = (&self.node, &self.me);
        let Services { backups, bans, bridges, drain, history, rebalance, tokens, .. } = &self.services;
        let (tenant, question) = deleted_data::accept_question(node, question)?;
        let tenant = &tenant;
        if let Some(status) = self.status.as_deref().filter(|_| depends_on_log_format(&question)) {
            wait_for_log_format(status).await;
        }
        answer! { question,
            Connections(search) => clients::connections(node, tenant, me, &search),
            Sessions(search) => clients::sessions(node, tenant, &search),
            Clients { client_ids } => clients::some(node, tenant, me, &client_ids),
            Client { client_id, from, messages } => clients::view(node, tenant, me, &client_id, from, messages).await?,
            Disconnect { client_ids } => ending::disconnect(node, tenant, client_ids).await,
            EndSessions { client_ids } => ending::end_sessions(node, tenant, client_ids).await,
            EndSleepingSessions { sessions } => ending::end_sleeping(node, tenant, sessions).await,
            ChangeSubscription { client_id, filter, qos } =>
                subscriptions::change(node, tenant, &client_id, &filter, qos).await,
            LiveReceivers { topic } => messages::live_receivers(node, tenant, &topic).await,
            SessionReceivers { topic } => messages::session_receivers(node, tenant, &topic),
            Retained(search) => messages::unless_undone(node, || messages::retained(node, tenant, &search)).await,
            TopicLevels { under } =>
                messages::unless_undone(node, || messages::topic_levels(node, tenant, &under)).await,
            Publish(message) => {
                // Only such a message does not wait for the route store's quorum.
                if message.qos == 0 && !message.retain {
                    editor.check_token_with_quorum_or_peers().await?;
                } else {
                    editor.check_token_with_peers().await?;
                }
                messages::publish(node, tenant, message, || editor.check_token()).await?
            },
            Retain(message) =>
                messages::retain(node, tenant, message, editor.has_stored_token(), || editor.check_token()).await?,
            DeleteRetained { filter } => messages::delete_retained(node, tenant, &filter).await?,

            Streams => self.streams(tenant).await?,
            Stream { name } => self.stream(tenant, &name).await?,
            CreateStream(settings) => self.create_stream(tenant, settings).await?,
            ChangeStream(settings) => self.change_stream(tenant, settings).await?,
            DeleteStream { name } => self.delete_stream(tenant, &name).await?,
            SeekGroup { group, to } => self.seek_group(tenant, group, &to).await?,
            SkipMessage { group, partition, offset } => self.skip_message(tenant, group, partition, offset).await?,
            Unread(search) => self.unread(tenant, search).await?,
            ConfirmRoutes => node.confirm_routes().await.is_ok(),
            DeleteGroup(group) => self.delete_group(tenant, group).await?,
            StreamMessages(search) => self.stream_messages(tenant, search).await?,

            Traffic => node.events.traffic.topics(tenant),
            Trace(search) => self.trace(tenant, &search)?,
            Events(search) => self.events(self.since_reuse(tenant, search)).await,
            Incidents { since_millis } => incidents::since(node, None, None, since_millis),
            TenantIncidents { since_millis } => self.tenant_incidents(tenant, since_millis),
            ClientsByTenant { kind, value } => clients::by_tenant(node, kind, &value),
            BusiestTenants { order, limit } => clients::busiest_tenants(node, me, order, limit),
            OfGoneNodes(question) => self.of_gone_nodes(tenant, *question).await?,
            History(search) => history.page(search.span, node.calendar.wall()),
            JournalParts { ends } => history.missing_parts(ends).await,
            Figures => self.figures(true),
            CurrentFigures => self.figures(false),
            StoredTime => node.clock.wall().0,
            CalendarTime => node.calendar.wall().0,
            Alarms => self.alarms(),
            Configuration => self.configuration(),
            Setup => self.setup(),
            Log => self.logs.recent(),
            LogLevel { filter } => self.log_level(filter.as_deref()).map_err(refused)?,

            Health => self.health(),
            Cluster => self.cluster(),
            Landscape(named) => self.replicas(&named)?,
            Evict(node) => self.evict(node).await?,
            Drain { is_drained } => drain.set(is_drained).await.map_err(refused)?,
            MayDrain { node } => drain.permit(&node).map_err(refused)?,
            Rebalance { goes_on } => rebalance.set(goes_on).await.map_err(refused)?,
            ExpectClients { clients } => rebalance.expect(clients),
            Balancers => self.balancers(),
            Balancer(named) => self.balancer(&named)?,
            ChangeBalancer { named, enabled, options } => self.change_balancer(&named, enabled, options).await?,

            Surveys(named) => self.dry_run(&named).await,
            OwnSurveys(named) => self.own_surveys(&named).await,
            Recover(range) => self.recover(range, Purpose::Recovery).await?,
            RecoverOwn(range) => self.recover_own(range, Purpose::Recovery).await?,
            PromoteOwn(range) => self.recover_own(range, Purpose::Promotion).await?,
            Regions => self.regions(),
            SwitchRegion { name } => self.switch_region(name).await?,
            LimitLag { seconds } => self.limit_lag(seconds).await?,
            StandbyLag => self.status.as_ref().and_then(|status| status.own_lag()),
            PromoteRegion { name, is_dry_run, term } => self.promote_region(&name, is_dry_run, term).await?,
            DeferWills => self.defer_wills().await?,
            Recoveries => self.recoveries().await?,
            AcknowledgeLoss => {
                self.metadata.wait_for_assessment().await?;
                editor.edit("acknowledge a loss", |draft| Ok(losses::acknowledge(draft))).await?
            },
            Archives => self.archives().await?,
            ArchivedMessages(part) => self.archived_messages(&part).await?,
            JoinOtherCluster => self.join_other_cluster().await?,
            ImportArchive(part) => self.import_archive(part).await?,
            ImportMetadata(part) => self.import_metadata(editor, part).await?,
            DeleteArchive(part) => self.delete_archive(part).await?,
            Import(data) => self.import(tenant, data).await?,

            CommitAll => backups.commit_all().await?,
            HoldHandovers => backups.hold_handovers(),
            OpenSessions { backup } => backups.open_sessions(backup, None, false).await?,
            OpenSessionsAndStreams { backup } => backups.open_sessions(backup, None, true).await?,
            ListReplicas => backups.list_replicas(),
            OpenReplicas { backup, ranges, with_streams } => backups.open_sessions(backup, Some(ranges), with_streams).await?,
            ReadSessions { backup, number } => backups.read_sessions(&backup, number).await?,
            LastBackup => backups.last_backup(),
            RecordBackup(backup) => backups.record_backup(backup).await?,
            BeginRestore(wanted) => backups.begin_restore(wanted).await?,
            EndRestore { run, accepts_loss } => backups.end_restore(&run, accepts_loss, bridges).await?,

            HasTenants => node.tenants.are_several(),
            Tenants => self.tenants(),
            Tenant { name } => self.tenant(name)?,
            ChangeTenant { name, changes } => self.change_tenant(editor, name, changes).await?,
            DisableTenant { name } => self.disable_tenant(editor, name).await?,
            EndSessionsOfTenant { name } => self.end_sessions_of_tenant(name).await?,
            DeleteTenant { name } => self.delete_tenant(editor, name).await?,

            Bridges => bridges.list(),
            SetBridge { edit, waiting, bytes } => bridges.set(editor, edit, waiting, bytes).await?,
            RemoveBridge { name } => bridges.remove(editor, &name).await?,

            ApplyChange { pending } => {
                self.metadata.apply_change(pending.map(|(number, node)| Version { number, node: NodeId(node) })).await;
                self.metadata.wait_until_enforced().await;
            },
            IsTokenRemoved(token) => recheck::is_removed(self.metadata.view(), &token),
            VoidChanges { changes } => recheck::void_changes(self.metadata.view(), &changes),
            Bans => bans.list(tenant),
            AllBans => bans.list_all(),
            AddBan(ban) => services::bans::add(editor, tenant, ban).await?,
            RemoveBan { kind, value } => services::bans::remove(editor, tenant, kind, &value).await?,
            Tokens => tokens.list(tenant),
            AddToken(token) => services::tokens::add(editor, token).await?,
            RemoveToken { name } => services::tokens::remove(editor, tenant, &name).await?,
            Users { after, search, limit } => self.user_names(tenant, after, search, limit).await?,
            UserCount => self.count_users(tenant).await?,
            User { name } => self.user(tenant, &name)?,
            SomeUsers { names } => self.some_users(tenant, names)?,
            AddUser(user) => self.add_user(editor, tenant, user).await?,
            ChangeUser(user) => self.change_user(editor, tenant, user).await?,
            ImportUsers(users) => self.import_users(editor, tenant, users).await?,
            RemoveUser { name } => self.remove_user(editor, tenant, &name).await?,
            Rules => self.rules_file.as_deref().map(read_text).transpose().map_err(refused)?,
            Acl => acl::show(self.metadata.view())?,
            SetAcl(rules) => acl::set(editor, &rules).await?,
            ClearAcl => acl::clear(editor).await?,
            CheckAcl(query) => self.check_acl(&query)?,
        }
    }
}

/// Returns whether a request can be the first use of a feature that an older format of the Raft log lacks.
fn depends_on_log_format(question: &Question) -> bool {
    matches!(
        question,
        Question::CreateStream(_)
            | Question::SetBridge { .. }
            | Question::SetAcl(_)
            | Question::SwitchRegion { .. }
            | Question::BeginRestore(_)
    )
}

fn read_text(path: &Path) -> Result<String, String> {
    base_files::read(path).map_err(|error| format!("{}: {error}", path.display()))
}

#[async_trait]
impl management::Cluster for Nodes {
    fn nodes(&self) -> Vec<NodeName> {
        let mut nodes = vec![self.me.clone()];
        if let Some(membership) = &self.membership {
            let members = membership.cluster.members().borrow().clone();
            let others = members.nodes.values().filter(|member| member.run.node != members.me);
            let status = &membership.status;
            let expected = others.filter(|member| {
                !matches!(member.state, MemberState::Left(_)) && !status.known_nodes.is_gone(member.run.node, &members)
            });
            nodes.extend(expected.map(|it| NodeName {
                id: it.run.node.to_string(),
                name: status.shown(it.run.node),
                address: it.addr.to_string(),
            }));
        }
        nodes
    }

    async fn ask(&self, node: &NodeName, question: Question) -> Result<Value, AskError> {
        let Some(membership) = self.membership.as_ref().filter(|_| node.id != self.me.id) else {
            return self.answer(question).await;
        };
        let members = membership.cluster.members().borrow().clone();
        let member = members.nodes.values().find(|member| member.run.node.to_string() == node.id);
        let member = member.ok_or_else(|| AskError::Away("the node has left the cluster".to_owned()))?;
        if let MemberState::Dead(since) = member.state {
            return Err(AskError::Away(format!("the node has not answered for {} s", since.elapsed().as_secs())));
        }
        call(&*membership.rpc, member.run.node, &deleted_data::with_generation(&self.node, question)).await
    }

    async fn change(&self, caller: &Caller, question: Question) -> Result<Changed<Value>, AskError> {
        let editor = Editor::new(&self.metadata.store, self.membership.as_deref(), self.author(caller)?);
        let audit = editor.audit_guard(|text| {
            tracing::info!(target: telemetry::AUDIT, by = %caller, "{text}");
            let text = format!("{} {text}", caller.name);
            self.node.events.record_node(self.node.calendar.wall(), EventKind::Changed, text);
        });
        let answer = self.answer_with(&editor, question).await.map_err(|error| editor.doubt_absence(error));
        let (warning, ()) = tokio::join!(editor.finish(), self.metadata.wait_until_enforced());
        let changed = Changed::new(answer?, warning);
        audit.dismiss();
        Ok(changed)
    }

    async fn confirm_token(&self, caller: &Caller) -> Result<(), AskError> {
        let recovered = self.node.recovered_groups();
        Editor::new(&self.metadata.store, None, self.author(caller)?).confirm_token().await?;
        recheck::history(&self.node, caller, &recovered).await
    }

    async fn recheck_token(&self, caller: &Caller) -> Result<(), AskError> {
        let (author, membership) = (self.author(caller)?, self.membership.as_deref());
        let recovered = self.node.recovered_groups();
        let store = &self.metadata.store;
        recheck::token(store, author, |token| recheck::ask_peers(store.view(), membership, token)).await?;
        recheck::history(&self.node, caller, &recovered).await
    }

    fn history(&self) -> Vec<u64> {
        self.node.recovered_groups().iter().map(|group| group.epoch).collect()
    }

    async fn back_up(&self, options: BackupOptions) -> Result<mpsc::Receiver<io::Result<Bytes>>, AskError> {
        self.services.backups.begin_backup(options).await
    }

    async fn restore(&self, run: &str, records: Bytes) -> Result<Option<Restored>, AskError> {
        self.services.backups.restore_records(run, records).await
    }
}

/// Answers the requests of operators that other nodes pass on.
struct Answering(Arc<Nodes>);

impl Answering {
    /// Refuses a node of another cluster, because it has checked the request against that cluster's API tokens. The
    /// status, the alarms and the merge of two clusters send no questions to other nodes.
    fn check_cluster(&self, sender: NodeRun) -> Result<(), AskError> {
        let Nodes { membership, host, .. } = &*self.0;
        if membership.as_ref().is_some_and(|membership| is_of_other_cluster(&membership.cluster, host, sender)) {
            // `Refused` would count as this node's veto, for example against draining the sender.
            let why = "the node belongs to another cluster; send the request to that cluster, or merge the two";
            return Err(AskError::Failed(why.to_owned()));
        }
        Ok(())
    }
}

impl Handler for Answering {
    fn handle(&self, sender: NodeRun, body: Bytes, reply: Reply) {
        // A node with a later release may pass on a request that is unknown here. Dropping `reply` refuses the call.
        let Some(question) = Question::from_bytes(&body) else { return };
        let nodes = Arc::clone(&self.0);
        let has_switched = nodes.host.log_format().writes() >= metadata_store::LOG_FORMAT;
        let checked = self.check_cluster(sender).and_then(|()| check_sender(&body, has_switched));
        isolated("operator request").spawn(async move {
            let answer = Answer::from(match checked {
                Ok(()) => nodes.answer(question).await,
                Err(refusal) => Err(refusal),
            });
            reply.send(serde_json::to_vec(&answer).unwrap_or_default().into());
        });
    }
}
