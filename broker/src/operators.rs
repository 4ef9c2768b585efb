//! Answers requests of operators about this node ([`Question`]). They come from the HTTP interface of this node or of
//! another node.

mod archives;
mod backup;
mod balancers;
pub(crate) mod capacity;
mod clients;
mod drain;
mod ending;
mod figures;
pub(crate) mod gauges;
mod history;
mod import;
mod incidents;
mod losses;
mod lost_ranges;
pub(crate) mod messages;
mod outlets;
pub(crate) mod readiness;
mod rebalance;
pub(crate) mod receivers;
mod recovery;
mod status;
mod subscriptions;
pub(crate) mod sys_topics;
pub(crate) mod tokens;
mod users;

use crate::cluster::{AgreeError, Membership, SharedSettings, SharedUsers, Status};
use crate::delivery::mailbox::ShardCommand;
use crate::delivery::node::Node;
use crate::delivery::routes::RouteSearch;
use crate::operators::tokens::{LOGINS_MAX, OwnToken, TokenError, Tokens};
use crate::records::bans;
use async_trait::async_trait;
use axum::http::StatusCode;
use backup::Backups;
use base_cluster::MemberState;
use base_kv::Host;
use base_rpc::{CallError, Handler, Lane, Mesh, Reply, Service};
use base_task::{isolated, service};
use base_types::{NodeId, NodeRun, TenantId};
use bytes::Bytes;
use figures::Reported;
use history::History;
use management::model::{Ban, Incidents};
use management::{AskError, NodeName, Question};
use node_config::{InForce, Loaded};
use parking_lot::Mutex;
use rebalance::Rebalance;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use telemetry::{LogHandle, Readiness};
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

/// Time limit for the answer of another node to an operator's request ([`Question`]). Some requests have a longer limit
/// ([`Question::patience`]).
const DEADLINE: Duration = Duration::from_secs(5);
/// Maximum number of bans of clients, users and addresses.
const BANS_MAX: usize = 4000;
/// Maximum number of tokens for the HTTP interface.
const TOKENS_MAX: usize = 200;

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
    readiness: Arc<dyn Readiness>,
    logs: LogHandle,
    config: Vec<InForce>,
    users_file: Option<PathBuf>,
    rules_file: Option<PathBuf>,
    history: Arc<History>,
    /// Current alarms. The key is the part of the node that has the problem, such as `disk`.
    alarms: Mutex<BTreeMap<String, Reported>>,
    /// Time at which this node first saw each alarm of another node, in milliseconds since 1970, with the same key.
    alarms_of_others: Mutex<BTreeMap<String, u64>>,
    permitted_drains: Mutex<drain::Permissions>,
    /// Notified when this node is drained and has handed over its Raft leaderships, so that its clients can leave.
    handed_over: Arc<Notify>,
    rebalance: Rebalance,
    bans: Arc<SharedSettings>,
    tokens: Tokens,
    users: Arc<SharedUsers>,
    backups: Backups,
    /// Search for missing routes at the end of a restore or an import.
    route_search: RouteSearch,
}

/// Components of this node that [`Nodes::start`] needs.
pub(crate) struct Parts<'a> {
    pub(crate) node: &'a Arc<Node>,
    pub(crate) host: &'a Arc<Host>,
    pub(crate) loaded: &'a Loaded,
    pub(crate) membership: Option<Arc<Membership>>,
    pub(crate) users: Arc<SharedUsers>,
    /// Address of this node's HTTP interface. If the node runs alone, without a cluster, operators see it under this
    /// address.
    pub(crate) alone_at: SocketAddr,
    /// URLs at which MQTT clients connect to this node.
    pub(crate) mqtt: Vec<String>,
    pub(crate) readiness: Arc<dyn Readiness>,
    pub(crate) logs: LogHandle,
    pub(crate) own_tokens: Vec<OwnToken>,
}

impl Nodes {
    /// Answers the requests of operators that other nodes pass on, and starts the tasks for events, alarms, bans and
    /// statistics. All of this ends when `stop` is cancelled.
    pub(crate) fn start(parts: Parts<'_>, stop: &CancellationToken) -> Arc<Self> {
        let Parts { node, host, loaded, membership, users, alone_at, mqtt, readiness, logs, own_tokens } = parts;
        let address = membership.as_ref().map_or(alone_at, |membership| {
            let members = membership.cluster.members().borrow().clone();
            members.get(members.me).map_or(alone_at, |me| me.addr)
        });
        let (address, name) = (address.to_string(), loaded.config.cluster.name.as_ref());
        let name = name.map_or_else(|| address.clone(), |name| name.as_str().to_owned());
        let me = NodeName { id: node.run.node.to_string(), name, address };
        node.events.name_node(me.name.clone());
        let agreed = |name, max| {
            let cluster = membership.as_ref().map(|membership| membership.cluster.clone());
            let agreed = SharedSettings::open(name, max, &loaded.config.data_dir, node.run.node, cluster);
            service("shared settings", stop, Arc::clone(&agreed).run(stop.clone()));
            agreed
        };
        let bans = agreed("bans", BANS_MAX);
        let tokens = Tokens::new(agreed("tokens", TOKENS_MAX), agreed("logins", LOGINS_MAX), own_tokens);
        let backups = Backups::new(agreed("backups", backup::NOTES_MAX));
        let awaits = loaded.config.state_store.await_restore;
        // The listeners may open before the task runs.
        node.restoring.store(awaits, Ordering::Relaxed);
        service(
            "restore guard",
            stop,
            backup::keep_clients_away(Arc::clone(node), backups.notes(), awaits, stop.clone()),
        );
        service("bans", stop, follow_bans(Arc::clone(node), Arc::clone(&bans), stop.clone()));
        let history = Arc::new(History::open(loaded.config.data_dir.clone(), me.id.clone()));
        service("history", stop, Arc::clone(&history).run(Arc::clone(node), stop.clone()));
        let nodes = Arc::new(Self {
            node: Arc::clone(node),
            host: Arc::clone(host),
            status: membership.as_ref().map(|membership| Arc::clone(&membership.status)),
            membership,
            me,
            mqtt,
            readiness,
            logs,
            config: loaded.in_force(),
            users_file: loaded.config.auth.users_file.clone(),
            rules_file: loaded.config.auth.acl_file.clone(),
            history,
            alarms: Mutex::default(),
            alarms_of_others: Mutex::default(),
            permitted_drains: Mutex::default(),
            handed_over: Arc::default(),
            rebalance: Rebalance::default(),
            bans,
            tokens,
            users,
            backups,
            route_search: RouteSearch::default(),
        });
        if let Some(membership) = &nodes.membership {
            let names = Arc::clone(&membership.status.names);
            service("node names", stop, names.follow(membership.cluster.clone(), nodes.logs.clone(), stop.clone()));
            membership.rpc.serve(Service::ADMIN, Arc::new(Answering(Arc::clone(&nodes))));
        }
        service("alarm events", stop, Arc::clone(&nodes).watch_alarms(stop.clone()));
        if nodes.membership.is_some() {
            service("rebalance", stop, Arc::clone(&nodes).keep_balanced(loaded.config.cluster.rebalance, stop.clone()));
            service("drain permissions", stop, Arc::clone(&nodes).follow_drains(stop.clone()));
            service("drain", stop, drain::keep_empty(Arc::clone(node), Arc::clone(&nodes.handed_over), stop.clone()));
        }
        service("history copies", stop, Arc::clone(&nodes).copy_journals(stop.clone()));
        receivers::start(&node.events);
        service("event subscribers", stop, outlets::to_subscribers(Arc::clone(node), stop.clone()));
        if let Some(url) = loaded.config.events.webhook.as_ref().and_then(|url| base_http::parse_url(url).ok()) {
            service(
                "webhook",
                stop,
                outlets::to_webhook(Arc::clone(node), url, loaded.webhook_token.clone(), stop.clone()),
            );
        }
        nodes
    }

    /// Returns the tokens that operators have created for the HTTP interface.
    pub(crate) fn tokens(&self) -> Tokens {
        self.tokens.clone()
    }

    async fn answer(&self, question: Question) -> Result<Value, AskError> {
        let (node, me) = (&self.node, &self.me);
        let (tenant, question) = match question {
            Question::OfTenant { tenant, question } => (TenantId::new(tenant), *question),
            question => (Ok(TenantId::default()), question),
        };
        let tenant = &tenant.map_err(|error| AskError::Refused(error.to_string()))?;
        match question {
            Question::OfTenant { .. } => Err(AskError::Refused("a question can name one tenant".to_owned())),
            Question::Connections(search) => value(&clients::connections(node, tenant, me, &search)),
            Question::Sessions(search) => value(&clients::sessions(node, tenant, &search)),
            Question::Clients { client_ids } => value(&clients::some(node, tenant, me, &client_ids)),
            Question::Client { client_id, from, messages } => {
                value(&clients::view(node, tenant, me, &client_id, from, messages).await?)
            }
            Question::Disconnect { client_ids } => value(&ending::disconnect(node, tenant, client_ids).await),
            Question::EndSessions { client_ids } => value(&ending::end_sessions(node, tenant, client_ids).await),
            Question::EndSleepingSessions { sessions } => value(&ending::end_sleeping(node, tenant, sessions).await),
            Question::ChangeSubscription { client_id, filter, qos } => {
                value(&subscriptions::change(node, tenant, &client_id, &filter, qos).await)
            }
            Question::LiveReceivers { topic } => value(&messages::live_receivers(node, tenant, &topic).await),
            Question::SessionReceivers { topic } => value(&messages::session_receivers(node, tenant, &topic)),
            Question::Retained(search) => value(&messages::retained(node, tenant, &search)),
            Question::Trace(search) => done(node.trace.ask(tenant, &search, node.clock.now()).map(|mut trace| {
                trace.steps.iter_mut().for_each(|step| step.at_millis = node.date_of(step.at_millis));
                trace
            })),
            Question::Events(search) => {
                let (node, history) = (Arc::clone(node), Arc::clone(&self.history));
                let found =
                    isolated("operator request").spawn_blocking(move || history::find(&node, &history, &search)).await;
                value(&found.unwrap_or_default())
            }
            Question::Incidents { since_millis } => {
                let unheard = incidents::unheard(node, since_millis);
                value(&Incidents { unheard, ..incidents::incidents(&node.events, since_millis) })
            }
            Question::Figures => value(&self.figures(true)),
            Question::History(search) => value(&self.history.page(search.span, node.calendar.wall())),
            Question::JournalParts { ends } => {
                let history = Arc::clone(&self.history);
                value(
                    &isolated("operator request")
                        .spawn_blocking(move || history.missing(&ends))
                        .await
                        .unwrap_or_default(),
                )
            }
            Question::OfGoneNodes(question) => value(&self.of_gone_nodes(*question).await?),
            Question::CurrentFigures => value(&self.figures(false)),
            Question::StoredTime => value(&node.clock.wall().0),
            Question::Health => value(&self.health()),
            Question::Cluster => value(&self.cluster()),
            Question::Landscape(named) => value(&self.replicas(&named)?),
            Question::Evict(node) => value(&self.evict(node).await?),
            Question::Surveys(named) => value(&self.surveys(&named).await),
            Question::OwnSurveys(named) => value(&self.own_surveys(&named).await),
            Question::Recover(range) => self.recover(range).await,
            Question::RecoverOwn(range) => value(&self.recover_own(range).await?),
            Question::Recoveries => value(&self.recoveries()?),
            Question::Archives => value(&self.archives().await?),
            Question::ArchivedMessages(part) => value(&self.archived_messages(&part).await?),
            Question::JoinOtherCluster => value(&self.join_other_cluster().await?),
            Question::ImportArchive(part) => value(&self.import_archive(part).await?),
            Question::Import(data) => value(&self.import(tenant, data).await?),
            Question::DeleteArchive(part) => value(&self.delete_archive(part).await?),
            Question::CommitAll => value(&backup::commit_all(node).await?),
            Question::OpenSessions { backup } => value(&self.open_sessions(backup).await?),
            Question::ReadSessions { backup, number } => value(&self.read_sessions(&backup, number).await?),
            Question::LastBackup => value(&self.last_backup()),
            Question::RecordBackup(backup) => value(&self.record_backup(backup).await?),
            Question::BeginRestore(wanted) => value(&self.begin_restore(wanted).await?),
            Question::EndRestore { run } => value(&self.end_restore(&run).await?),
            Question::Drain { is_drained } => done(self.drain(is_drained).await),
            Question::Rebalance { goes_on } => done(self.rebalance(goes_on).await),
            Question::MayDrain { node } => done(self.may_drain(&node)),
            Question::Balancers => value(&self.balancers()),
            Question::Balancer(named) => value(&self.balancer(&named)?),
            Question::ChangeBalancer { named, enabled, options } => {
                value(&self.change_balancer(&named, enabled, options).await?)
            }
            Question::TopicLevels { under } => value(&messages::topic_levels(node, tenant, &under)),
            Question::Publish(message) => value(&messages::publish(node, tenant, message).await?),
            Question::Retain(message) => value(&messages::retain(node, tenant, message).await?),
            Question::DeleteRetained { filter } => value(&messages::delete_retained(node, tenant, &filter).await?),
            Question::Bans => {
                let all = bans::read(
                    self.bans.entries().borrow().iter().map(|(key, ban)| (key, &ban.value)),
                    node.calendar.wall(),
                );
                value(&all.into_iter().filter(|(of, _)| of == tenant).map(|(_, ban)| ban).collect::<Vec<_>>())
            }
            Question::AddBan(ban) => value(&self.ban(tenant, ban).await?),
            Question::RemoveBan { kind, value } => {
                let key = bans::key(tenant, kind, &value);
                let was_there = !self.bans.get(&key).value.is_null();
                if was_there {
                    self.bans.set(&key, Value::Null).await.map_err(not_agreed)?;
                }
                Ok(Value::Bool(was_there))
            }
            Question::Tokens => value(&self.tokens.list()),
            Question::AddToken(token) => value(&self.tokens.add(token).await.map_err(|error| match error {
                TokenError::Agree(error) => not_agreed(error),
                error => AskError::Refused(error.to_string()),
            })?),
            Question::RemoveToken { name } => value(&self.tokens.remove(&name).await.map_err(not_agreed)?),
            Question::Alarms => value(&self.alarms()),
            Question::Configuration => value(&self.configuration()),
            Question::Users => value(&self.user_names()?),
            Question::User { name } => value(&self.user(&name)?),
            Question::AddUser(user) => value(&self.add_user(user).await?),
            Question::ChangeUser(user) => value(&self.change_user(user).await?),
            Question::ImportUsers(users) => value(&self.import_users(users).await?),
            Question::RemoveUser { name } => value(&self.remove_user(name).await?),
            Question::Rules => done(self.rules_file.as_deref().map(read_text).transpose()),
            Question::Log => value(&self.logs.recent()),
            Question::LogLevel { filter } => done(self.log_level(filter.as_deref())),
        }
    }

    async fn ban(&self, tenant: &TenantId, mut ban: Ban) -> Result<(), AskError> {
        if ban.value.is_empty() || ban.value.len() > 1024 || ban.why.len() > 1024 {
            let why = "the banned value must have 1 to 1024 bytes, and the reason for the ban at most 1024 bytes";
            return Err(AskError::Refused(why.to_owned()));
        }
        if ban.kind == management::model::BanKind::Address {
            let wrong = |_| AskError::Refused(format!("{:?} is not an IP address", ban.value));
            ban.value.parse::<IpAddr>().map_err(wrong)?;
            ban.value = bans::canonical(ban.kind, &ban.value);
        }
        let entry = serde_json::to_value(&ban).map_err(|error| AskError::Refused(error.to_string()))?;
        self.bans.set(&bans::key(tenant, ban.kind, &ban.value), entry).await.map_err(not_agreed)
    }
}

/// Reads the id of a node, 16 hexadecimal digits.
fn node_id(text: &str) -> Result<NodeId, String> {
    let id = u64::from_str_radix(text, 16);
    id.map(NodeId).map_err(|_| format!("{text:?} is no node id; `hermod status` shows the ids of all nodes"))
}

fn read_text(path: &Path) -> Result<String, String> {
    base_files::read(path).map_err(|error| format!("{}: {error}", path.display()))
}

/// Applies the list of bans to this node whenever the list changes, until `stop` is cancelled.
async fn follow_bans(node: Arc<Node>, agreed: Arc<SharedSettings>, stop: CancellationToken) {
    let mut entries = agreed.entries();
    loop {
        let bans =
            bans::read(entries.borrow_and_update().iter().map(|(key, ban)| (key, &ban.value)), node.calendar.wall());
        node.bans.replace(bans);
        // Each shard (a thread that serves connections) disconnects those of its clients that are banned now.
        node.shards.iter().for_each(|shard| shard.send(ShardCommand::AccessChanged));
        tokio::select! {
            () = stop.cancelled() => return,
            changed = entries.changed() => if changed.is_err() { return },
        }
    }
}

/// Converts the answer to an operator's request into JSON.
fn value(answer: &impl Serialize) -> Result<Value, AskError> {
    serde_json::to_value(answer).map_err(|error| AskError::Refused(error.to_string()))
}

/// Converts the result of an operator's request into JSON, or its error into [`AskError::Refused`].
fn done<T: Serialize, E: ToString>(outcome: Result<T, E>) -> Result<Value, AskError> {
    value(&outcome.map_err(|error| AskError::Refused(error.to_string()))?)
}

/// Returns the answer to an operator whose change of a shared setting failed.
fn not_agreed(error: AgreeError) -> AskError {
    let why = error.to_string();
    match error {
        AgreeError::TooLarge(_) | AgreeError::Conflict => AskError::Refused(why),
        AgreeError::Write { .. } | AgreeError::Unconfirmed(_) => AskError::Failed(why),
    }
}

/// Answer to an operator's request ([`Question`]) that another node passed on, encoded as JSON.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum Answer {
    Found(Value),
    Refused(String),
    /// The node could not fulfil the request. Nodes of earlier releases report this as `Refused`.
    Failed(String),
    /// The node refused the request for a reason that has an HTTP status of its own. Nodes of earlier releases don't
    /// know this form, and ask nothing to which it is the answer.
    Status(u16, String),
}

impl From<Result<Value, AskError>> for Answer {
    fn from(answer: Result<Value, AskError>) -> Self {
        match answer {
            Ok(value) => Self::Found(value),
            Err(AskError::Refused(why)) => Self::Refused(why),
            Err(AskError::TooLarge(why)) => Self::Status(StatusCode::PAYLOAD_TOO_LARGE.as_u16(), why),
            Err(AskError::Status(status, why)) => Self::Status(status.as_u16(), why),
            Err(AskError::Failed(why) | AskError::Away(why)) => Self::Failed(why),
        }
    }
}

impl From<Answer> for Result<Value, AskError> {
    fn from(answer: Answer) -> Self {
        Err(match answer {
            Answer::Found(value) => return Ok(value),
            Answer::Refused(why) => AskError::Refused(why),
            Answer::Failed(why) => AskError::Failed(why),
            Answer::Status(status, why) => match StatusCode::from_u16(status) {
                Ok(status) => AskError::Status(status, why),
                Err(_) => AskError::Refused(why),
            },
        })
    }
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
        call(&*membership.rpc, member.run.node, &question).await
    }

    async fn back_up(&self) -> Result<mpsc::Receiver<io::Result<Bytes>>, AskError> {
        self.begin_backup().await
    }

    async fn restore(&self, run: &str, records: Bytes) -> Result<(), AskError> {
        self.restore_records(run, records).await
    }
}

async fn call(mesh: &dyn Mesh, to: NodeId, question: &Question) -> Result<Value, AskError> {
    let body = serde_json::to_vec(question).map_err(|error| AskError::Refused(error.to_string()))?;
    let deadline = question.patience().max(DEADLINE);
    let answer =
        mesh.call(to, Lane::Bulk, Service::ADMIN, body.into(), deadline).await.map_err(|error| match error {
            CallError::Refused { .. } => {
                AskError::Away("the node is starting, or its older release does not know this request".to_owned())
            }
            error => AskError::Away(error.to_string()),
        })?;
    let answer: Answer = serde_json::from_slice(&answer)
        .map_err(|error| AskError::Away(format!("the answer of the node can't be read: {error}")))?;
    answer.into()
}

/// Answers the requests of operators that other nodes pass on.
struct Answering(Arc<Nodes>);

impl Handler for Answering {
    fn handle(&self, _: NodeRun, body: Bytes, reply: Reply) {
        // A node with a later release may pass on a request that is unknown here. Dropping `reply` refuses the call.
        let Ok(question) = serde_json::from_slice::<Question>(&body) else { return };
        let nodes = Arc::clone(&self.0);
        isolated("operator request").spawn(async move {
            let answer = Answer::from(nodes.answer(question).await);
            reply.send(serde_json::to_vec(&answer).unwrap_or_default().into());
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_of_another_node_keeps_its_http_status() {
        for (sent, received) in [
            (AskError::absent("no user"), AskError::absent("no user")),
            (AskError::conflict("busy"), AskError::conflict("busy")),
            (AskError::TooLarge("2 MB".into()), AskError::Status(StatusCode::PAYLOAD_TOO_LARGE, "2 MB".into())),
            (AskError::Refused("wrong".into()), AskError::Refused("wrong".into())),
            (AskError::Failed("no leader".into()), AskError::Failed("no leader".into())),
        ] {
            let answer = serde_json::to_vec(&Answer::from(Err(sent))).unwrap();
            let answer: Answer = serde_json::from_slice(&answer).unwrap();
            assert_eq!(Result::from(answer), Err(received));
        }
    }
}
