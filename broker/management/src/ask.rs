//! All questions that a node answers for operators, each with the type of its answer.

use crate::model::{self, *};
use crate::question::{Ask, questions};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// Value of the setting `Enabled` with which [`ChangeTenant`] creates a tenant. It means `true`, but the change is
/// refused if the tenant is disabled, unless it was deleted.
pub const ENABLED_AS_NEW: &str = "new";

/// One version of an API token, as the asking node knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredToken {
    /// Tenant of the token; the default tenant if the token is for the whole cluster.
    pub tenant: String,
    /// Name of the token.
    pub name: String,
    /// Number and node of the change that created the token.
    pub version: (u64, u64),
    /// Lineage, epoch and number of changes of a replica that has the token; `None` if the token is pending.
    pub seen_at: Option<(u64, u64, u64)>,
}

questions! {
    /// Requests the clients that are connected to the node.
    Connections(Search) -> Part;
    /// Requests persistent sessions. Only the leader of the session store returns any.
    Sessions(Search) -> Part;
    /// Requests the data of some clients: their connections to the node and, if the node leads the session store, their
    /// persistent sessions.
    Clients {
        /// Ids of the requested clients.
        client_ids: Vec<String>,
    } -> Vec<model::Client>;
    /// Requests all details of one client.
    Client {
        /// Id of the requested client.
        client_id: String,
        /// Field [`number`](crate::model::WaitingMessage::number) of the first waiting message to return.
        from: u64,
        /// Maximum number of waiting messages to return.
        messages: usize,
    } -> Option<ClientView>;
    /// Disconnects clients from the node. The answer is a list of the clients that were connected.
    Disconnect {
        /// Ids of the clients to disconnect.
        client_ids: Vec<String>,
    } -> Vec<String>;
    /// Ends persistent sessions. The answer is `None` if another node leads the session store.
    EndSessions {
        /// Ids of the clients whose sessions end.
        client_ids: Vec<String>,
    } -> Option<EndedSessions>;
    /// Ends persistent sessions whose clients have not connected since the sessions were looked up. The answer is
    /// `None` if another node leads the session store.
    EndSleepingSessions {
        /// Sessions to end.
        sessions: Vec<SleepingSession>,
    } -> Option<EndedSessions>;
    /// Adds a subscription for a client, or removes it if `qos` is `None`. Only one node makes the change: the node to
    /// which the client is connected or, for a disconnected client, the leader of the session store. All other nodes
    /// answer `None`.
    ChangeSubscription {
        /// Id of the client whose subscription changes.
        client_id: String,
        /// Topic filter of the subscription.
        filter: String,
        /// QoS of a new subscription; `None` removes the subscription.
        qos: Option<u8>,
    } -> Option<Result<(), NotChanged>>;
    /// Requests the clients without a persistent session that are connected to the node and would receive a message.
    LiveReceivers {
        /// Topic of the message.
        topic: String,
    } -> Receivers;
    /// Requests the persistent sessions that would receive a message. The answer is `None` if another node leads the
    /// session store.
    SessionReceivers {
        /// Topic of the message.
        topic: String,
    } -> Option<Receivers>;
    /// Requests retained messages. The answer is `None` if another node leads the store of retained messages.
    Retained(RetainedSearch) -> Option<Result<RetainedPage, String>>;
    /// Traces the packets of a client or a topic, and requests the steps that the node has recorded since the previous
    /// request. A step is an action of the node on a packet. The node stops tracing 10 s after the last request.
    Trace(TraceSearch) -> model::Trace;
    /// Requests the events of the node, the newest first.
    Events(EventSearch) -> Vec<Event>;
    /// Requests lost messages and refused logins, combined by client and cause.
    Incidents {
        /// Start of the time span whose events are combined, in milliseconds since 1970.
        since_millis: u64,
    } -> model::Incidents;
    /// Like [`Incidents`], but only for the tenant of the question. Nodes that can't keep tenants apart refuse it.
    TenantIncidents {
        /// Start of the time span whose events are combined, in milliseconds since 1970.
        since_millis: u64,
    } -> model::Incidents;
    /// Requests the number of clients with a client id, user name or address that are connected to the node, by tenant.
    /// A tenant in which the client id has only a stored session has the number 0.
    ClientsByTenant {
        /// Kind of the value.
        kind: BanKind,
        /// Client id, user name or address.
        value: String,
    } -> BTreeMap<String, u64>;
    /// Requests the tenants of the busiest clients that the node knows.
    BusiestTenants {
        /// Value by which clients are compared.
        order: Order,
        /// Maximum number of tenants.
        limit: usize,
    } -> Vec<String>;
    /// Requests the current statistics of the node, and their history of the last hour.
    Figures -> NodeFigures;
    /// Requests the statistics of the whole cluster for an hour, a day or a week, also of nodes that are gone.
    History(HistorySearch) -> HistoryPage;
    /// Requests the parts that the asking node lacks in its copies of the journals. A journal has the events and
    /// statistics of one node for a week.
    JournalParts {
        /// End of each journal and copy on the asking node, by name.
        ends: BTreeMap<String, JournalEnd>,
    } -> Vec<JournalPart>;
    /// Asks for events or incidents on nodes that are gone. The node answers from its copies of their journals.
    OfGoneNodes(Box<Question>) -> model::OfGoneNodes;
    /// Requests the current statistics of the node without their history, which would be most of the answer.
    CurrentFigures -> NodeFigures;
    /// Requests the present time by the clock with which the nodes store times, for example when a client disconnected.
    /// The answer is a number of milliseconds since 1970. It differs from the date if somebody has corrected the date
    /// since the node started.
    StoredTime -> u64;
    /// Requests the time by which bans and tokens expire, in milliseconds since 1970. Nodes of release 0.3.0 refuse it.
    CalendarTime -> u64;
    /// Requests the state of the cluster as the node sees it.
    Health -> model::Health;
    /// Requests the nodes, stores and problems of the cluster as the node sees them.
    Cluster -> ClusterStatus;
    /// Requests the replicas of a store that each node reports.
    Landscape(Named) -> StoreLandscape;
    /// Evicts a node: all nodes treat it as dead until it is restarted.
    Evict(ToEvict) -> EvictedNode;
    /// Requests the state of the members of all ranges that have a replica on the node, or have lost their majority.
    Surveys(Named) -> model::Surveys;
    /// Like [`Surveys`], but only for the ranges that have a replica on the node.
    OwnSurveys(Named) -> model::Surveys;
    /// Recovers a range that has lost its majority, on the node with the most advanced replica.
    Recover(ToRecover) -> Recovered;
    /// Like [`Recover`], but only if the asked node has that replica.
    RecoverOwn(ToRecover) -> Recovered;
    /// Like [`RecoverOwn`], as a part of the promotion of a standby region.
    PromoteOwn(ToRecover) -> Recovered;
    /// Requests the regions of the cluster.
    Regions -> model::Regions;
    /// Chooses the active region. The balancers then move the voters there.
    SwitchRegion {
        /// Name of the region; `None` lets all nodes vote and serve clients.
        name: Option<String>,
    } -> model::Regions;
    /// Sets the lag of a standby region at which the active one stops serving.
    LimitLag {
        /// The limit; `None` removes it.
        seconds: Option<u64>,
    } -> model::Regions;
    /// Requests the lag of the node's region in milliseconds, if it is a standby that has caught up. The answer lets
    /// the asking node serve for the rest of the limit.
    StandbyLag -> Option<u64>;
    /// Begins or continues the promotion of a standby region, because the active one is gone.
    PromoteRegion {
        /// Name of the region.
        name: String,
        /// Whether to report only what would be missing.
        is_dry_run: bool,
        /// Term that the caller has based its decision on.
        term: Option<u64>,
    } -> Promotion;
    /// Gives the clients of the lost region time to connect to the promoted one before their wills are published. The
    /// answer lists the ranges of the sessions for which the node has done this, because it leads them.
    DeferWills -> Vec<u64>;
    /// Requests the recoveries that the node has carried out.
    Recoveries -> model::Recoveries;
    /// Ends the alarm that a recovery may have lost changes to users, tokens, bans and settings.
    AcknowledgeLoss -> AcknowledgedLoss;
    /// Requests the archives of the node.
    Archives -> model::Archives;
    /// Requests a page of the messages in an archive.
    ArchivedMessages(ArchivePart) -> ArchivePage;
    /// Archives the data of the node's cluster, and lets the cluster join another one that the node has found.
    JoinOtherCluster -> CreatedArchives;
    /// Adds a part of an archive to the data.
    ImportArchive(ArchiveImport) -> ImportedPart;
    /// Adds a part of the users, tokens, bans and settings in an archive, as far as they are absent.
    ImportMetadata(ArchiveImport) -> ImportedMetadata;
    /// Adds sessions and retained messages of another broker.
    Import(ForeignData) -> ImportResult;
    /// Deletes an archive.
    DeleteArchive(ArchivePart) -> DeletedArchive;
    /// Waits until the stores have committed everything that the node has requested before, such as the
    /// acknowledgements of its clients. The answer is the number of sessions in the ranges that the node leads.
    CommitAll -> u64;
    /// Lets the node keep messages that move to another range of the sessions in their old queues too, for a moment, so
    /// that a backup finds them. Release 0.3.0 doesn't know this request.
    HoldHandovers -> ();
    /// Lets the node make a snapshot of the sessions in the ranges that it leads, for a backup that another node makes.
    /// The answer is a list with the indices of these ranges.
    OpenSessions {
        /// Number of the backup.
        backup: String,
    } -> Vec<usize>;
    /// Like [`OpenSessions`], with the streams in these ranges. Nodes of release 0.2.0 refuse it.
    OpenSessionsAndStreams {
        /// Number of the backup.
        backup: String,
    } -> Vec<usize>;
    /// Requests the node's replicas, for a backup without quorum. Nodes of release 0.3.0 refuse it.
    /// The answer is `None` while a recovery or promotion replaces one of them.
    ListReplicas -> Option<Survivor>;
    /// Like [`OpenSessions`], for the node's replicas of certain ranges, whether it leads them or not.
    OpenReplicas {
        /// Number of the backup.
        backup: String,
        /// Numbers of the ranges.
        ranges: Vec<u64>,
        /// Whether to include the streams in these ranges.
        with_streams: bool,
    } -> Vec<usize>;
    /// Requests a block of such a snapshot. The answer is the block in base64, or `None` after the last one.
    ReadSessions {
        /// Number of the backup.
        backup: String,
        /// Number of the block, beginning with 1.
        number: u64,
    } -> Option<String>;
    /// Requests the last backup of the cluster. The answer is `None` if there is none.
    LastBackup -> Option<Backup>;
    /// Records a backup as the last one of the cluster.
    RecordBackup(Backup) -> ();
    /// Begins or continues to restore a backup.
    BeginRestore(ToRestore) -> Restore;
    /// Ends a restore.
    EndRestore {
        /// Number of the restore.
        run: String,
        /// Whether to end it even if a recovery or promotion may have lost a part of it.
        accepts_loss: bool,
    } -> RestoreEnd;
    /// Starts or ends the maintenance of the node. When the maintenance starts, the node hands its Raft leaderships
    /// over to other nodes and disconnects its clients, which then connect to other nodes.
    Drain {
        /// `true` starts the maintenance, `false` ends it.
        is_drained: bool,
    } -> ();
    /// Asks whether a node may begin its maintenance: another node must go on accepting clients. All nodes ask the same
    /// one, which permits one after the other. So they can't all begin at the same moment.
    MayDrain {
        /// Id of the node.
        node: String,
    } -> ();
    /// Starts or stops the move of clients from the node to nodes with fewer clients. The answer is the number of
    /// clients that the node still has to give away.
    Rebalance {
        /// `true` starts the move, `false` stops it.
        goes_on: bool,
    } -> u64;
    /// Announces clients that a rebalance is about to disconnect, so that the connect rate of their tenants doesn't
    /// refuse them. Nodes of release 0.3.0 refuse it.
    ExpectClients {
        /// Client ids by tenant.
        clients: BTreeMap<String, Vec<String>>,
    } -> ();
    /// Requests the balancers that run on the node, and their latest decisions.
    Balancers -> model::Balancers;
    /// Requests one balancer.
    Balancer(Named) -> model::Balancer;
    /// Changes a balancer on all nodes.
    ChangeBalancer {
        /// Balancer to change.
        named: Named,
        /// Whether the balancer is enabled; `None` does not change this.
        enabled: Option<bool>,
        /// New values of options. The value null restores the configured value.
        options: Map<String, Value>,
    } -> ChangedBalancer;
    /// Requests the topic levels directly below `under` that lead to retained messages. The answer is `None` if another
    /// node leads the store of retained messages.
    TopicLevels {
        /// Upper levels of the topic, each followed by `/`; empty for the first level.
        under: String,
    } -> Option<Vec<TopicLevel>>;
    /// Publishes a message through the node. The answer is whether any client subscribes to the topic.
    Publish(model::Publish) -> bool;
    /// Stores a message as the retained message of its topic, or deletes it if the payload is empty. Current
    /// subscribers don't receive it.
    Retain(model::Publish) -> ();
    /// Deletes retained messages through the node. The answer is their number.
    DeleteRetained {
        /// Topic filter that selects the messages.
        filter: String,
    } -> usize;
    /// Requests the topics to which the clients of a node publish most.
    Traffic -> Vec<TopicTraffic>;
    /// Requests the streams, in the order of their names.
    Streams -> Vec<model::Stream>;
    /// Requests one stream.
    Stream {
        /// Name of the stream.
        name: String,
    } -> model::Stream;
    /// Creates a stream.
    CreateStream(StreamSettings) -> model::Stream;
    /// Changes settings of a stream.
    ChangeStream(StreamSettings) -> model::Stream;
    /// Deletes a stream. The answer is the stream as it was.
    DeleteStream {
        /// Name of the stream.
        name: String,
    } -> model::Stream;
    /// Moves a group to another place in its stream.
    SeekGroup {
        /// Group to move.
        group: GroupChoice,
        /// New place, such as `first` or `-1h`.
        to: String,
    } -> model::Stream;
    /// Moves a group past the message that blocks it.
    SkipMessage {
        /// Group to move.
        group: GroupChoice,
        /// Partition of the message.
        partition: u8,
        /// Offset of the message.
        offset: u64,
    } -> model::Stream;
    /// Requests for each group how many unread messages a change would discard.
    Unread(UnreadSearch) -> Vec<UnreadMessages>;
    /// Waits until the node knows the routes of a new stream. The answer is whether it does.
    ConfirmRoutes -> bool;
    /// Deletes a group without workers.
    DeleteGroup(GroupChoice) -> model::Stream;
    /// Requests messages of a stream.
    StreamMessages(StreamSearch) -> StreamPage;
    /// Requests the bridges that the node knows. Only those that it runs have a state.
    Bridges -> Vec<Bridge>;
    /// Adds or changes a bridge on all nodes.
    SetBridge {
        /// Name and keys of the bridge.
        edit: BridgeEdit,
        /// Number of messages that wait for the remote broker; `None` if no node that answers runs the bridge.
        waiting: Option<u64>,
        /// Size of these messages.
        bytes: Option<u64>,
    } -> ();
    /// Removes a bridge from all nodes. The answer is the tenant and the client id of its session, which remains.
    RemoveBridge {
        /// Name of the bridge.
        name: String,
    } -> (String, String);
    /// Puts a change of users, tokens or other settings into force, which another node has just made.
    ApplyChange {
        /// Number and node of the change if it is pending; `None` if it is committed.
        pending: Option<(u64, u64)>,
    } -> ();
    /// Asks whether a token has been removed or replaced. Nodes of release 0.3.0 refuse it.
    IsTokenRemoved(StoredToken) -> bool;
    /// Asks which pending changes will be refused, because a token that they require has been removed or replaced.
    /// Nodes of release 0.3.0 refuse it.
    VoidChanges {
        /// Number and node of each change, and the token.
        changes: Vec<((u64, u64), StoredToken)>,
    } -> Vec<(u64, u64)>;
    /// Requests the list of bans.
    Bans -> Vec<Ban>;
    /// Requests the bans of all tenants.
    AllBans -> Vec<ListedBan>;
    /// Adds a ban. The answer is the active ban that it has replaced.
    AddBan(Ban) -> Option<Ban>;
    /// Removes a ban. The answer is whether the ban existed.
    RemoveBan {
        /// Kind of the banned value: client id, user name or address.
        kind: BanKind,
        /// Banned client id, user name or address.
        value: String,
    } -> bool;
    /// Requests the list of tokens, without their secrets.
    Tokens -> Vec<Token>;
    /// Creates a token. The answer contains its secret.
    AddToken(Token) -> NewToken;
    /// Removes a token. The answer is whether the token existed.
    RemoveToken {
        /// Name of the token.
        name: String,
    } -> bool;
    /// Requests the current problems that need an operator, on the node itself and, as far as it knows, in the cluster.
    Alarms -> Vec<Alarm>;
    /// Requests the tenants that have clients, data or settings, in the order of their names.
    Tenants -> Vec<model::Tenant>;
    /// Asks whether the node has seen another tenant than the default one.
    HasTenants -> bool;
    /// Requests one tenant.
    Tenant {
        /// Name of the tenant.
        name: String,
    } -> model::Tenant;
    /// Changes settings of a tenant on all nodes.
    ChangeTenant {
        /// Name of the tenant.
        name: String,
        /// New values by the name of their setting. `None` restores the configured value.
        changes: BTreeMap<String, Option<String>>,
    } -> model::Tenant;
    /// Begins to delete a tenant: disables it, which disconnects its clients, and removes its tokens.
    DisableTenant {
        /// Name of the tenant.
        name: String,
    } -> ();
    /// Ends sessions of a deleted tenant in the ranges that the node leads, for some seconds. The answer is their
    /// number.
    EndSessionsOfTenant {
        /// Name of the tenant.
        name: String,
    } -> u64;
    /// Deletes the other data of a deleted tenant, if it has no sessions any more.
    DeleteTenant {
        /// Name of the tenant.
        name: String,
    } -> DeletedTenant;
    /// Requests the configuration of the node.
    Configuration -> Vec<ConfigValue>;
    /// Requests the listeners and the configuration of the node. Nodes of release 0.3.0, which hide fewer secrets in
    /// their [`Configuration`], refuse it.
    Setup -> NodeSetup;
    /// Requests the sorted names of the users of the cluster and in the node's users file; `None` if the node checks no
    /// user names.
    Users {
        /// Name after which the list begins.
        after: Option<String>,
        /// Text that the names contain, in any case.
        search: String,
        /// Maximum number of names.
        limit: usize,
    } -> Option<Vec<String>>;
    /// Requests the number of users of the cluster and in the node's users file.
    UserCount -> u64;
    /// Requests one user.
    User {
        /// Name of the user.
        name: String,
    } -> model::User;
    /// Requests the users with these names that exist.
    SomeUsers {
        /// Names of the users.
        names: Vec<String>,
    } -> Vec<model::User>;
    /// Adds a user to the cluster.
    AddUser(UserEdit) -> ();
    /// Changes the password or the access rules of a user of the cluster.
    ChangeUser(UserEdit) -> ();
    /// Adds users to the cluster, or replaces those with the same names.
    ImportUsers(Vec<UserEdit>) -> ();
    /// Removes a user from the cluster.
    RemoveUser {
        /// Name of the user.
        name: String,
    } -> ();
    /// Requests the text of the node's file with access rules; `None` if the node has no such file.
    Rules -> Option<String>;
    /// Requests the ACL rules of the cluster.
    Acl -> ClusterAcl;
    /// Replaces the ACL rules of the cluster with this text.
    SetAcl(String) -> ();
    /// Removes the ACL rules of the cluster.
    ClearAcl -> ();
    /// Asks whether a client of the node may publish or subscribe.
    CheckAcl(AclQuery) -> AclDecision;
    /// Requests the last lines of the node's log.
    Log -> Vec<String>;
    /// Reads or changes the log filter of the node. The answer is the filter in force.
    LogLevel {
        /// New log filter; null changes nothing.
        filter: Option<String>,
    } -> String;
}
