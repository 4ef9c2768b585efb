//! Requests that one node sends to another on behalf of an operator, to get data or to make changes.

use crate::model::{
    ArchivePart, Backup, Ban, BanKind, EventSearch, ForeignData, HistorySearch, JournalEnd, Named, Publish,
    RetainedSearch, Search, SleepingSession, ToEvict, ToRecover, ToRestore, Token, TraceSearch, UserEdit,
};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::time::Duration;

/// Maximum time to wait until a node answers an operator's request for data. After that, the response to the operator
/// lacks the data of this node.
const ANSWERS_WITHIN: Duration = Duration::from_secs(1);
/// Maximum time to wait until a node has disconnected clients, ended sessions, changed a subscription or begun its
/// maintenance for an operator.
const CHANGES_WITHIN: Duration = Duration::from_secs(30);

/// Request of an operator that one node sends to another, encoded as JSON. A node with another release refuses requests
/// that it does not know.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Question {
    /// Asks another question about the clients and messages of a tenant. All other questions are about the default
    /// tenant.
    OfTenant {
        /// Name of the tenant.
        tenant: String,
        /// Question about this tenant.
        question: Box<Question>,
    },
    /// Requests the clients that are connected to the node. The answer is a [`Part`](crate::model::Part).
    Connections(Search),
    /// Requests persistent sessions. Only the leader of the session store returns any. The answer is a
    /// [`Part`](crate::model::Part).
    Sessions(Search),
    /// Requests the data of some clients: their connections to the node and, if the node leads the session store, their
    /// persistent sessions.
    #[serde(rename_all = "camelCase")]
    Clients {
        /// Ids of the requested clients.
        client_ids: Vec<String>,
    },
    /// Requests all details of one client. The answer is a [`ClientView`](crate::model::ClientView).
    #[serde(rename_all = "camelCase")]
    Client {
        /// Id of the requested client.
        client_id: String,
        /// Field [`number`](crate::model::WaitingMessage::number) of the first waiting message to return.
        from: u64,
        /// Maximum number of waiting messages to return.
        messages: usize,
    },
    /// Disconnects clients from the node. The answer is a list of the clients that were connected.
    #[serde(rename_all = "camelCase")]
    Disconnect {
        /// Ids of the clients to disconnect.
        client_ids: Vec<String>,
    },
    /// Ends persistent sessions. The answer is an [`EndedSessions`](crate::model::EndedSessions), or null if
    /// another node leads the session store.
    #[serde(rename_all = "camelCase")]
    EndSessions {
        /// Ids of the clients whose sessions end.
        client_ids: Vec<String>,
    },
    /// Ends persistent sessions whose clients have not connected since the sessions were looked up. The answer is an
    /// [`EndedSessions`](crate::model::EndedSessions), or null if another node leads the session store.
    EndSleepingSessions {
        /// Sessions to end.
        sessions: Vec<SleepingSession>,
    },
    /// Adds a subscription for a client, or removes it if `qos` is `None`. Only one node makes the change: the node to
    /// which the client is connected or, for a disconnected client, the leader of the session store. All other nodes
    /// answer null.
    #[serde(rename_all = "camelCase")]
    ChangeSubscription {
        /// Id of the client whose subscription changes.
        client_id: String,
        /// Topic filter of the subscription.
        filter: String,
        /// QoS of a new subscription; `None` removes the subscription.
        qos: Option<u8>,
    },
    /// Requests the clients without a persistent session that are connected to the node and would receive a message.
    /// The answer is a [`Receivers`](crate::model::Receivers).
    LiveReceivers {
        /// Topic of the message.
        topic: String,
    },
    /// Requests the persistent sessions that would receive a message. The answer is a
    /// [`Receivers`](crate::model::Receivers), or null if another node leads the session store.
    SessionReceivers {
        /// Topic of the message.
        topic: String,
    },
    /// Requests retained messages. The answer is a [`RetainedPage`](crate::model::RetainedPage), or null if another
    /// node leads the store of retained messages.
    Retained(RetainedSearch),
    /// Traces the packets of a client or a topic, and requests the steps that the node has recorded since the previous
    /// request. A step is an action of the node on a packet. The answer is a [`Trace`](crate::model::Trace). The node
    /// stops tracing 10 s after the last request.
    Trace(TraceSearch),
    /// Requests the events of the node, the newest first.
    Events(EventSearch),
    /// Requests lost messages and refused logins, combined by client and cause. The answer is an
    /// [`Incidents`](crate::model::Incidents).
    #[serde(rename_all = "camelCase")]
    Incidents {
        /// Start of the time span whose events are combined, in milliseconds since 1970.
        since_millis: u64,
    },
    /// Requests the current statistics of the node, and their history of the last hour. The answer is a
    /// [`NodeFigures`](crate::model::NodeFigures).
    Figures,
    /// Requests the statistics of the whole cluster for an hour, a day or a week, also of nodes that are gone. The
    /// answer is a [`HistoryPage`](crate::model::HistoryPage).
    History(HistorySearch),
    /// Requests the parts that the asking node lacks in its copies of the journals. A journal has the events and
    /// statistics of one node for a week. The answer is a list of [`JournalPart`](crate::model::JournalPart).
    JournalParts {
        /// End of each journal and copy on the asking node, by name.
        ends: BTreeMap<String, JournalEnd>,
    },
    /// Asks for events or incidents on nodes that are gone. The node answers from its copies of their journals. The
    /// answer is an [`OfGoneNodes`](crate::model::OfGoneNodes).
    OfGoneNodes(Box<Self>),
    /// Requests the current statistics of the node without their history, which would be most of the answer.
    CurrentFigures,
    /// Requests the present time by the clock with which the nodes store times, for example when a client disconnected.
    /// The answer is a number of milliseconds since 1970. It differs from the date if somebody has corrected the date
    /// since the node started.
    StoredTime,
    /// Requests the state of the cluster as the node sees it. The answer is a [`Health`](crate::model::Health).
    Health,
    /// Requests the nodes, stores and problems of the cluster as the node sees them. The answer is a
    /// [`ClusterStatus`](crate::model::ClusterStatus).
    Cluster,
    /// Requests the replicas of a store that each node reports. The answer is a
    /// [`StoreLandscape`](crate::model::StoreLandscape).
    Landscape(Named),
    /// Evicts a node: all nodes treat it as dead until it is restarted. The answer is an
    /// [`EvictedNode`](crate::model::EvictedNode).
    Evict(ToEvict),
    /// Requests the state of the members of all ranges that have a replica on the node, or have lost their majority.
    /// The answer is a [`Surveys`](crate::model::Surveys).
    Surveys(Named),
    /// Like [`Self::Surveys`], but only for the ranges that have a replica on the node.
    OwnSurveys(Named),
    /// Recovers a range that has lost its majority, on the node with the most advanced replica. The answer is a
    /// [`Recovered`](crate::model::Recovered).
    Recover(ToRecover),
    /// Like [`Self::Recover`], but only if the asked node has that replica.
    RecoverOwn(ToRecover),
    /// Requests the recoveries that the node has carried out. The answer is a
    /// [`Recoveries`](crate::model::Recoveries).
    Recoveries,
    /// Requests the archives of the node. The answer is an [`Archives`](crate::model::Archives).
    Archives,
    /// Requests a page of the messages in an archive. The answer is an [`ArchivePage`](crate::model::ArchivePage).
    ArchivedMessages(ArchivePart),
    /// Archives the data of the node's cluster, and lets the cluster join another one that the node has found. The
    /// answer is a [`CreatedArchives`](crate::model::CreatedArchives).
    JoinOtherCluster,
    /// Adds a part of an archive to the data. The answer is an [`ImportedPart`](crate::model::ImportedPart).
    ImportArchive(ArchivePart),
    /// Adds sessions and retained messages of another broker. The answer is an
    /// [`ImportResult`](crate::model::ImportResult).
    Import(ForeignData),
    /// Deletes an archive. The answer is a [`DeletedArchive`](crate::model::DeletedArchive).
    DeleteArchive(ArchivePart),
    /// Waits until the stores have committed everything that the node has requested before, such as the
    /// acknowledgements of its clients. The answer is the number of sessions in the ranges that the node leads.
    CommitAll,
    /// Lets the node make a snapshot of the sessions in the ranges that it leads, for a backup that another node makes.
    /// The answer is a list with the indices of these ranges.
    OpenSessions {
        /// Number of the backup.
        backup: String,
    },
    /// Requests a block of such a snapshot. The answer is the block in base64, or null after the last one.
    ReadSessions {
        /// Number of the backup.
        backup: String,
        /// Number of the block, beginning with 1.
        number: u64,
    },
    /// Requests the last backup of the cluster. The answer is a [`Backup`](crate::model::Backup), or null if there is
    /// none.
    LastBackup,
    /// Records a backup as the last one of the cluster.
    RecordBackup(Backup),
    /// Begins or continues to restore a backup. The answer is a [`Restore`](crate::model::Restore).
    BeginRestore(ToRestore),
    /// Ends a restore. The answer is a [`RestoreEnd`](crate::model::RestoreEnd).
    EndRestore {
        /// Number of the restore.
        run: String,
    },
    /// Starts or ends the maintenance of the node. When the maintenance starts, the node hands its Raft leaderships
    /// over to other nodes and disconnects its clients, which then connect to other nodes.
    #[serde(rename_all = "camelCase")]
    Drain {
        /// `true` starts the maintenance, `false` ends it.
        is_drained: bool,
    },
    /// Asks whether a node may begin its maintenance: another node must go on accepting clients. All nodes ask the same
    /// one, which permits one after the other. So they can't all begin at the same moment.
    MayDrain {
        /// Id of the node.
        node: String,
    },
    /// Starts or stops the move of clients from the node to nodes with fewer clients. The answer is the number of
    /// clients that the node still has to give away.
    #[serde(rename_all = "camelCase")]
    Rebalance {
        /// `true` starts the move, `false` stops it.
        goes_on: bool,
    },
    /// Requests the balancers that run on the node, and their latest decisions. The answer is a
    /// [`Balancers`](crate::model::Balancers).
    Balancers,
    /// Requests one balancer. The answer is a [`Balancer`](crate::model::Balancer).
    Balancer(Named),
    /// Changes a balancer on all nodes. The answer is a [`ChangedBalancer`](crate::model::ChangedBalancer).
    ChangeBalancer {
        /// Balancer to change.
        named: Named,
        /// Whether the balancer is enabled; `None` does not change this.
        enabled: Option<bool>,
        /// New values of options. The value null restores the configured value.
        options: Map<String, Value>,
    },
    /// Requests the topic levels directly below `under` that lead to retained messages. The answer is a list of
    /// [`TopicLevel`](crate::model::TopicLevel), or null if another node leads the store of retained messages.
    TopicLevels {
        /// Upper levels of the topic, each followed by `/`; empty for the first level.
        under: String,
    },
    /// Publishes a message through the node. The answer is whether any client subscribes to the topic.
    Publish(Publish),
    /// Stores a message as the retained message of its topic, or deletes it if the payload is empty. Current
    /// subscribers don't receive it.
    Retain(Publish),
    /// Deletes retained messages through the node. The answer is their number.
    DeleteRetained {
        /// Topic filter that selects the messages.
        filter: String,
    },
    /// Requests the list of bans.
    Bans,
    /// Adds a ban.
    AddBan(Ban),
    /// Removes a ban. The answer is whether the ban existed.
    RemoveBan {
        /// Kind of the banned value: client id, user name or address.
        kind: BanKind,
        /// Banned client id, user name or address.
        value: String,
    },
    /// Requests the list of tokens, without their secrets.
    Tokens,
    /// Creates a token. The answer contains its secret.
    AddToken(Token),
    /// Removes a token. The answer is whether the token existed.
    RemoveToken {
        /// Name of the token.
        name: String,
    },
    /// Requests the current problems that need an operator, on the node itself and, as far as it knows, in the cluster.
    Alarms,
    /// Requests the configuration of the node.
    Configuration,
    /// Requests the names of all users of the cluster and in the node's users file; null if the node checks no user
    /// names.
    Users,
    /// Requests one user. The answer is a [`User`](crate::model::User).
    User {
        /// Name of the user.
        name: String,
    },
    /// Adds a user to the cluster.
    AddUser(UserEdit),
    /// Changes the password or the access rules of a user of the cluster.
    ChangeUser(UserEdit),
    /// Adds users to the cluster, or replaces those with the same names.
    ImportUsers(Vec<UserEdit>),
    /// Removes a user from the cluster.
    RemoveUser {
        /// Name of the user.
        name: String,
    },
    /// Requests the text of the node's file with access rules; null if the node has no such file.
    Rules,
    /// Requests the last lines of the node's log.
    Log,
    /// Reads or changes the log filter of the node. The answer is the filter in force.
    LogLevel {
        /// New log filter; null changes nothing.
        filter: Option<String>,
    },
}

impl Question {
    /// Returns the maximum time to wait for the answer to this request.
    #[must_use]
    pub fn patience(&self) -> Duration {
        match self {
            Self::OfTenant { question, .. } => question.patience(),
            Self::Disconnect { .. }
            | Self::EndSessions { .. }
            | Self::EndSleepingSessions { .. }
            | Self::ChangeSubscription { .. }
            | Self::Import(_)
            | Self::EndRestore { .. }
            | Self::OwnSurveys(_)
            | Self::RecoverOwn(_)
            | Self::Drain { .. } => CHANGES_WITHIN,
            _ => ANSWERS_WITHIN,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// During a rolling upgrade, nodes of version 0.1.0 pass on these questions, and get them from newer nodes. Both
    /// refuse unknown fields.
    #[test]
    fn nodes_of_version_0_1_0_understand_and_ask_the_same_questions() {
        let clients = json!({ "search": "a", "state": null, "node": null, "mqtt": null, "order": null, "after": null, "limit": 9 });
        let events =
            json!({ "clientId": "c", "event": null, "beforeMillis": null, "sinceMillis": null, "limit": null });
        for question in [
            json!({ "connections": clients }),
            json!({ "sessions": clients }),
            json!({ "clients": { "clientIds": ["c"] } }),
            json!({ "client": { "clientId": "c", "from": 0, "messages": 10 } }),
            json!({ "disconnect": { "clientIds": ["c"] } }),
            json!({ "endSessions": { "clientIds": ["c"] } }),
            json!({ "endSleepingSessions": { "sessions": [{ "clientId": "c", "asleepSinceMillis": 1 }] } }),
            json!({ "changeSubscription": { "clientId": "c", "filter": "a/#", "qos": 1 } }),
            json!({ "liveReceivers": { "topic": "a" } }),
            json!({ "sessionReceivers": { "topic": "a" } }),
            json!({ "retained": { "filter": "a/#", "after": null, "limit": null, "payloadBytes": 0 } }),
            json!({ "trace": { "client": "c", "topic": null, "after": null } }),
            json!({ "events": events }),
            json!({ "incidents": { "sinceMillis": 1 } }),
            json!("figures"),
            json!("currentFigures"),
            json!({ "drain": { "isDrained": true } }),
            json!("balancers"),
            json!({ "topicLevels": { "under": "a/" } }),
            json!({ "logLevel": { "filter": "info" } }),
        ] {
            let read: Question = serde_json::from_value(question.clone()).unwrap();
            assert_eq!(serde_json::to_value(read).unwrap(), question);
        }
    }
}
