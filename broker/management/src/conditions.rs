//! The table of conditions: every state of a node or cluster that blocks an activity, or that operators should know of.
//!
//! The checks of CONNECT and PUBLISH, `/ready`, `/health`, gossip, `hermod status`, `hermod upgrade-check`, the
//! dashboard, the metrics and the alert rules all read this table. To add a condition, add a row here. The code that
//! detects it then calls `Conditions::set` on its node, or returns [`Condition::alarm`].

use mqtt_codec::ReasonCode;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Activity of a node that a condition can block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    /// Passing `/health`. A blocked node needs a restart.
    Health,
    /// Passing `/ready`, so that load balancers send clients.
    Ready,
    /// Accepting CONNECT. A blocked node refuses it before authentication, with the condition's reason code.
    Connect,
    /// Serving an authenticated client. A blocked node redirects it to a node that serves its tenant.
    Serve,
    /// Acknowledging a message from a client, a bridge, the HTTP API or an import.
    Publish,
    /// Publishing wills. They stay stored meanwhile.
    Will,
}

/// How urgently a condition needs an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// An operator asked for this state, so it is no problem.
    Planned,
    /// Nothing is wrong now.
    Note,
    /// Clients may be affected unless an operator acts.
    Warning,
    /// Clients are refused now, or messages can't be stored.
    Critical,
}

impl Severity {
    /// Returns the name of the severity in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Planned => "planned",
            Self::Note => "note",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }
}

/// Part of the system that a condition concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The cluster. Each node detects the condition by itself.
    Cluster,
    /// One node, which reports the condition to the others by gossip.
    Node,
    /// One node, which doesn't gossip the condition: it is brief, or the other nodes see its cause.
    Local,
    /// Individual clients, streams or bridges in a cluster that works. Nodes gossip the condition. It never blocks an
    /// upgrade, and only callers with an API token see more than the text in this table.
    Clients,
}

/// Properties of a condition.
#[derive(Clone, Copy, Debug)]
pub struct Row {
    /// Default for [`Alarm::what`](crate::model::Alarm::what).
    pub subject: &'static str,
    /// How urgently the condition needs an operator.
    pub severity: Severity,
    /// Part of the system that the condition concerns.
    pub scope: Scope,
    /// Activities that stop on a node that has the condition.
    pub blocks: &'static [Activity],
    /// Reason code in CONNACK, if the condition blocks [`Activity::Connect`].
    pub reason_code: ReasonCode,
    /// Whether the node closes the connection without sending this CONNACK. Some clients never retry after a refusal,
    /// but all of them retry after a closed connection.
    pub omits_connack: bool,
    /// Whether the condition usually ends within milliseconds, so that a CONNECT or an HTTP publish waits for that.
    pub is_brief: bool,
    /// Cause and consequence. The code that detects the condition may have a more specific text.
    pub text: &'static str,
    /// Remedy without its full stop; empty if it depends on the cause.
    pub remedy: &'static str,
    /// Dedicated alert rule in `conf/monitoring/alerts.yml`. Without one, the general rule for the severity fires.
    pub alert: Option<&'static str>,
}

const fn row(subject: &'static str, severity: Severity, scope: Scope, text: &'static str) -> Row {
    let (reason_code, omits_connack, is_brief) = (ReasonCode::ServerUnavailable, false, false);
    Row { subject, severity, scope, blocks: &[], reason_code, omits_connack, is_brief, text, remedy: "", alert: None }
}

impl Row {
    const fn blocks(self, blocks: &'static [Activity]) -> Self {
        Self { blocks, ..self }
    }

    const fn reason_code(self, reason_code: ReasonCode) -> Self {
        Self { reason_code, ..self }
    }

    const fn omits_connack(self) -> Self {
        Self { omits_connack: true, ..self }
    }

    const fn brief(self) -> Self {
        Self { is_brief: true, ..self }
    }

    const fn remedy(self, remedy: &'static str) -> Self {
        Self { remedy, ..self }
    }

    const fn alert(self, alert: &'static str) -> Self {
        Self { alert: Some(alert), ..self }
    }
}

macro_rules! conditions {
    ($($(#[$meta:meta])* $variant:ident $name:literal => $row:expr;)*) => {
        /// State of a node or cluster that blocks an activity, or that operators should know of.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
        #[expect(missing_docs, reason = "the row of each condition describes it")]
        pub enum Condition {
            $($(#[$meta])* #[serde(rename = $name)] $variant,)*
        }

        impl Condition {
            /// All conditions. If several block an activity, the first one is reported.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the name of the condition in JSON, gossip and metrics.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// Returns the properties of the condition.
            #[must_use]
            pub const fn row(self) -> &'static Row {
                use Activity::{Connect, Health, Publish, Ready, Serve, Will};
                use Scope::{Clients, Cluster, Local, Node};
                use Severity::{Critical, Note, Planned, Warning};
                match self {
                    $(Self::$variant => &const { $row },)*
                }
            }
        }
    };
}

const FREE_SPACE: &str = "Free space on it, let clients read their queued messages, or delete retained messages";
const RENEW: &str = "Replace the file and its key; the node loads them without a restart";
const SEE_NAMES: &str = "Run `hermod status` with a token, or open the dashboard, to see the names";

conditions! {
    LogFailed "log_failed" => row("log", Critical, Node, "this node can't write its Raft log")
        .blocks(&[Health, Ready])
        .alert("HermodDiskRefuses");
    TaskFailed "task_failed" => row("task", Critical, Node, "a task of this node has failed")
        .blocks(&[Health, Ready])
        .remedy("Restart this node")
        .alert("HermodNotReady");
    Excluded "excluded" => row("cluster", Critical, Node, "the cluster has excluded this node")
        .blocks(&[Health, Ready])
        .alert("HermodNotReady");
    StartingWithoutQuorum "starting_without_quorum" =>
        row("clients", Critical, Local, "this node accepts no clients, because it has found no quorum since its start")
        .blocks(&[Ready, Connect])
        .omits_connack()
        .alert("HermodNotReady");
    Starting "starting" => row("clients", Warning, Local, "this node accepts no clients, because it is still starting")
        .blocks(&[Ready, Connect, Publish])
        .omits_connack()
        .alert("HermodNotReady");
    AccessUnknown "access_unknown" =>
        row("access", Warning, Node, "this node accepts no clients until it has the current users and bans")
        .blocks(&[Ready, Connect, Publish, Will])
        .brief()
        .omits_connack();
    Stopping "stopping" => row("clients", Warning, Local, "this node accepts no clients, because it is being stopped")
        .blocks(&[Ready])
        .alert("HermodNotReady");
    Draining "draining" =>
        row("maintenance", Planned, Local, "this node is being drained, and waits for load balancers to notice")
        .blocks(&[Ready])
        .remedy("`hermod drain NODE --undo` ends the drain");
    Drained "drained" => row("maintenance", Planned, Local, "an operator has drained this node for maintenance")
        .blocks(&[Ready, Connect])
        .reason_code(ReasonCode::UseAnotherServer)
        .remedy("`hermod drain NODE --undo` makes it accept clients again");
    Standby "standby" =>
        row("region", Planned, Local, "this node is in a standby region, so clients must connect to the active one")
        .blocks(&[Ready, Serve]);
    // A client would get a new session instead of the one in the backup, and a message would miss that session.
    Restoring "restoring" =>
        row("restore", Critical, Cluster, "this node accepts no clients and no messages until a backup is restored")
        .blocks(&[Ready, Connect, Publish, Will])
        .remedy(
            "Run `hermod restore FILE`, or repeat it if it was interrupted. For a cluster without a backup, remove \
             stateStoreConfig.awaitRestore",
        );
    // Only the import's own messages pass.
    AwaitingImport "awaiting_import" =>
        row("import", Critical, Node, "this node accepts no clients and no messages until a database is imported")
        .blocks(&[Ready, Connect, Publish, Will])
        .remedy(
            "Run `hermod import mosquitto.db`, or repeat it if it was interrupted. If you have a later backup, run \
             `hermod restore FILE` instead. To start without data, remove stateStoreConfig.awaitImport",
        );
    // A client would trigger the will of its connection to the lost region.
    Promoting "promoting" =>
        row("region", Critical, Cluster, "this node accepts no clients until the promotion of a region is complete")
        .blocks(&[Ready, Connect, Publish, Will])
        .remedy("`hermod region promote REGION` completes it, or shows what it waits for");
    NoLease "no_lease" => row(
            "standby region",
            Critical,
            Cluster,
            "this node accepts no clients, because a standby region is silent or too far behind",
        )
        .blocks(&[Ready, Connect, Publish, Will])
        .remedy("If no other region is promoted or being promoted, `hermod region max-lag off` lets the cluster go on");
    Full "full" => row("connections", Warning, Local, "this node has reached its connection limit and refuses clients")
        .blocks(&[Ready])
        .remedy("Raise maxConnections and the limit of open files, or add a node")
        .alert("HermodNotReady");
    Quarantine "quarantine" =>
        row("quarantine", Critical, Node, "this node serves no client until it has undone a mistaken recovery")
        .blocks(&[Ready])
        .remedy("If that lasts, check the node's connections, stop evicted nodes, and upgrade older ones");
    StoreUnready "store_unready" => row("store", Warning, Local, "this node can't use a store")
        .blocks(&[Ready])
        .alert("HermodNotReady");
    WaitsForVotes "waits_for_votes" => row("replicas", Warning, Local, "this node has not taken over the votes of a lost one")
        .blocks(&[Ready])
        .alert("HermodNotReady");

    DiskFull "disk_full" => row("disk", Critical, Node, "the disk with the data directory is full")
        .blocks(&[Ready])
        .remedy("Free space on the disk")
        .alert("HermodDiskRefuses");
    DiskSlow "disk_slow" => row(
            "disk",
            Warning,
            Node,
            "the disk with the data directory takes more than 2 s to write, so clients of this node wait for their \
             acknowledgements",
        )
        .blocks(&[Ready])
        .remedy("Connect them to another node. Look for a failing disk, or for another program that writes much")
        .alert("HermodNotReady");
    DiskRefusing "disk_refusing" => row("disk", Critical, Node, "this node stores no new messages (diskRefusePercent)")
        .remedy(FREE_SPACE)
        .alert("HermodDiskRefuses");
    DiskFilling "disk_filling" => row("disk", Warning, Node, "the disk is nearly full (diskAlarmPercent)")
        .remedy(FREE_SPACE)
        .alert("HermodDiskFills");
    CommitsStalled "commits_stalled" =>
        row("messages", Critical, Node, "clients of this node keep waiting for the stores, or are refused by them")
        .remedy("Check the CPU load, disks and network of all nodes. Publish less, or give the nodes more resources");
    QuorumUnstable "quorum_unstable" => row("replicas", Warning, Node, "a leader on this node keeps losing its quorum")
        .remedy("Check the CPU load, disks and network of all nodes. If they are slow by design, raise timingFactor");
    CertificateExpired "certificate_expired" => row("certificate", Critical, Node, "a certificate has expired")
        .remedy(RENEW)
        .alert("HermodCertificateEnded");
    CertificateExpiring "certificate_expiring" => row("certificate", Warning, Node, "a certificate expires soon")
        .remedy(RENEW)
        .alert("HermodCertificateEnds");
    CrlExpired "crl_expired" => row("certificate", Warning, Node, "a certificate revocation list has expired")
        .remedy("Put the CA's current list into crlFile; the node loads it without a restart");
    AccessFileInvalid "access_file_invalid" => row("access", Warning, Node, "a users, ACL or TLS file is invalid")
        .remedy("Correct the file: its old content stays in force until then");
    AccessNotMigrated "access_not_migrated" =>
        row("upgrade", Warning, Node, "users and tokens are not in the route store yet, so changes may stay uncommitted")
        .remedy("Check the disks, and restart any node that is named here. If it is gone for good, evict and replace it");
    ListenerFull "listener_full" => row("listener", Warning, Node, "a listener has reached its connection limit")
        .remedy("Raise its maxConnections");
    GroupUnserved "group_unserved" => row("groups of nodes", Critical, Node, "no node accepts the clients of a tenant");

    NoQuorum "no_quorum" => row("store", Critical, Cluster, "a range has lost its quorum").blocks(&[Ready]);
    Membership "membership" => row("cluster", Critical, Cluster, "this node can't join its cluster").blocks(&[Ready]);
    UpgradeMissing "upgrade_missing" => row("cluster", Critical, Cluster, "a node runs an incompatible release")
        .blocks(&[Ready]);
    RangeUnavailable "range_unavailable" => row("store", Critical, Cluster, "a range has no leader, or does not exist");
    SomeRangesUnavailable "some_ranges_unavailable" =>
        row("store", Critical, Cluster, "some ranges of the session store don't serve");
    ReplicaProblem "replica_problem" => row("store", Warning, Cluster, "a range lacks replicas, or one of them is faulty");
    NodeAway "node_away" => row("node", Warning, Cluster, "a node is down").alert("HermodNodeDown");
    NodeUnreachable "node_unreachable" => row("node", Critical, Cluster, "two running nodes can't call each other");
    NoNodeAccepts "no_node_accepts" => row("clients", Critical, Cluster, "no node accepts clients")
        .remedy("End a maintenance with `hermod drain NODE --undo`, or raise maxConnections");
    SeedMissing "seed_missing" => row("cluster", Warning, Cluster, "no node was ever found at a seed")
        .remedy("Start the node there, or remove the address from clusterConfig.seedEndpoints");
    ChangesLost "changes_lost" =>
        row("lost changes", Warning, Cluster, "a recovery may have undone changes to users, tokens, bans and settings")
        .remedy(
            "Repeat the later changes, above all removals and bans; `hermod events` may list them. Then run `hermod \
             recover --acknowledge`",
        );
    RestoreAbandoned "restore_abandoned" =>
        row("restore", Warning, Cluster, "a restore was interrupted, so the cluster serves clients with incomplete data")
        .remedy("Repeat `hermod restore FILE` with the same backup");
    BalancerFailed "balancer_failed" => row("balancer", Warning, Cluster, "a balancer does not work");
    RegionMissing "region_missing" => row("regions", Warning, Cluster, "a node lacks the label of its region");
    StandbyBehind "standby_behind" => row("region", Warning, Cluster, "a standby region lacks the latest data")
        .remedy("A new node catches up by itself. Otherwise check the nodes, and the network between the regions")
        .alert("HermodStandbyRegionBehind");

    MessagesDropped "messages_dropped" =>
        row("lost messages", Warning, Clients, "full queues have dropped acknowledged messages")
        .remedy(SEE_NAMES)
        .alert("HermodAcknowledgedMessagesDropped");
    QueueFilling "queue_filling" =>
        row("queues", Warning, Clients, "the queue of a session will soon be full, and then drops messages")
        .remedy(SEE_NAMES)
        .alert("HermodQueueFillsUp");
    AbsentMember "absent_member" => row(
            "shared subscriptions",
            Warning,
            Clients,
            "an absent member of a shared subscription keeps messages from the other members",
        )
        .remedy(SEE_NAMES);
    StreamGroupBehind "stream_group_behind" =>
        row("streams", Warning, Clients, "retention is about to remove messages that a group has not read")
        .remedy(SEE_NAMES)
        .alert("HermodStreamGroupBehind");
    StreamGroupBlocked "stream_group_blocked" =>
        row("streams", Warning, Clients, "the workers of a group keep failing at the same message")
        .remedy(SEE_NAMES);
    StreamRestoring "stream_restoring" =>
        row("streams", Warning, Clients, "a stream is being restored, so messages on its topics are refused")
        .remedy(SEE_NAMES);
    StreamMissing "stream_missing" =>
        row("streams", Warning, Clients, "a stream in the configuration can't be created, so its messages are not stored")
        .remedy("Remove the cause, or correct `streams` in the configuration and restart the node");
    ChangesPending "changes_pending" =>
        row("pending changes", Warning, Clients, "changes of users, tokens or other settings are not committed yet")
        .remedy("They are committed once there is a quorum. Repeat them if their node is lost before that, or restarts with a full disk");
    BridgeDown "bridge_down" => row("bridges", Warning, Clients, "a bridge is disconnected or blocked, so messages don't pass")
        .remedy("`hermod bridges` shows the cause");
    BridgeBehind "bridge_behind" => row("bridges", Warning, Clients, "messages have waited in a bridge for over 5 minutes")
        .remedy("`hermod bridges` names it. Check the network, the remote broker's limits and maxMessagesPerSec");
    BridgeSessionLost "bridge_session_lost" =>
        row("bridges", Warning, Clients, "a remote broker has lost the session of a bridge, with its incoming messages")
        .remedy("`hermod bridges` names it. Check that broker's persistence, and its limits for sessions");
    BridgeContested "bridge_contested" =>
        row("bridges", Warning, Clients, "another client keeps taking the session of a bridge, with its incoming messages")
        .remedy("`hermod bridges` names it. Stop the other bridge, which may run in a region that is cut off");
    BridgeLoop "bridge_loop" => row("bridges", Warning, Clients, "a bridge receives messages that it has already forwarded")
        .remedy("`hermod bridges` names it. Change its topics, or those of the bridge that sends them back");

    RegionState "region_state" => row("region", Note, Cluster, "the cluster has an active region");
    Recovered "recovered" => row("recovery", Note, Cluster, "a range was recovered within the last day")
        .remedy("`hermod recover --report` says what may be missing. Run it on each node: only the surviving one has a range's report");
    TwoVoters "two_voters" => row("cluster", Note, Cluster, "each of the two nodes needs the other one to store messages")
        .remedy("Before you remove a node for good, run `hermod balancer set ReplicaCntBalancer votersPerRange=1`");
    Placement "placement" => row("store", Note, Cluster, "the placement of replicas is about to change, or waits");
    AccessDiffers "access_differs" => row("access", Note, Cluster, "the nodes have different users or ACL rules");
    AccessOpen "access_open" => row("logins", Note, Local, "the authentication settings are lenient");

    #[serde(other)]
    Other "other" => row("cluster", Warning, Cluster, "a node of another release reports a problem");
}

impl Condition {
    /// Returns whether the condition blocks an activity.
    #[must_use]
    pub const fn blocks(self, activity: Activity) -> bool {
        let (blocks, mut at) = (self.row().blocks, 0);
        while at < blocks.len() && blocks[at] as u8 != activity as u8 {
            at += 1;
        }
        at < blocks.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_refuses_clients_is_not_ready() {
        for condition in Condition::ALL {
            let refuses = [Activity::Health, Activity::Connect, Activity::Serve].map(|it| condition.blocks(it));
            assert!(!refuses.contains(&true) || condition.blocks(Activity::Ready), "{condition:?}");
        }
    }

    #[test]
    fn the_general_alert_rules_skip_exactly_the_conditions_with_a_dedicated_rule() {
        let rules = include_str!("../../../conf/monitoring/alerts.yml");
        for severity in [Severity::Critical, Severity::Warning] {
            let mut skipped = Vec::new();
            for condition in Condition::ALL.iter().filter(|condition| condition.row().severity == severity) {
                let Some(alert) = condition.row().alert else { continue };
                assert!(rules.contains(&format!("- alert: {alert}\n")), "alerts.yml lacks {alert}");
                skipped.push(condition.name());
            }
            let selector = format!("condition!~\"{}\"", skipped.join("|"));
            assert!(rules.contains(&selector), "alerts.yml lacks {selector}");
        }
    }
}
