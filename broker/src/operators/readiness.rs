//! Reports whether a node serves clients, with the reasons if it does not. The HTTP pages `/ready` and `/health` show
//! the result.

use crate::cluster::{STORES, Status};
use crate::delivery::arrival::{ConnectionLimit, ListenerConnections};
use crate::delivery::node::Node;
use crate::machine::certificates::Certificates;
use crate::sessions::SESSIONS;
use base_cluster::Problem;
use base_kv::{Host, HostStats, RangeStats, Role};
use base_task::Supervisor;
use inbox_store::RANGES;
use management::words::{count, list};
use management::{Activity, Condition};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use telemetry::{Readiness, Reason};

/// Part of the node that is not ready while the node is drained. This is no problem, because an operator wants it.
pub(crate) const MAINTENANCE: &str = "maintenance";
/// Part of the node that is not ready in a standby region. This is no problem either.
pub(crate) const REGION: &str = "region";
/// Part of the node that is not ready until a backup is restored.
pub(super) const RESTORE: &str = "restore";
/// Part of the node that is not ready while the node starts or stops.
pub(super) const CLIENTS: &str = "clients";
/// Time between two checks whether the node needs a restart.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// State of a node that decides whether the node is ready for clients.
pub(crate) struct Ready {
    pub(crate) node: Arc<Node>,
    pub(crate) host: Arc<Host>,
    /// State of the cluster; `None` for a node without a cluster.
    pub(crate) status: Option<Arc<Status>>,
    pub(crate) limit: ConnectionLimit,
    /// Connections of each listener.
    pub(crate) listeners: Arc<[Arc<ListenerConnections>]>,
    /// Certificates of all ports.
    pub(crate) certificates: Arc<Certificates>,
    /// Reason why the cluster excluded this node, if it did. The node can join again only after a restart.
    pub(crate) cast_out: OnceLock<Problem>,
    pub(crate) supervisor: &'static Supervisor,
}

/// Reason why a node can't go on without a restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure {
    pub(crate) why: String,
    /// Whether a restart is enough. It is not if another process uses the id of this node, because a restart would
    /// exclude that process.
    pub(crate) restart_helps: bool,
}

impl Ready {
    /// Waits until this node can't go on without a restart.
    pub(crate) async fn failed(&self) -> Failure {
        loop {
            if let Some(reason) = self.unhealthy().pop() {
                let restart_helps = self.cast_out.get().is_none_or(|problem| *problem == Problem::Evicted);
                return Failure { why: reason.why, restart_helps };
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

impl Ready {
    /// Returns the conditions of this node that block `/ready`, or the others.
    fn conditions(&self, blocks_ready: bool) -> Vec<Reason> {
        let reason = |(condition, cause): (Condition, String)| {
            let row = condition.row();
            let why = if row.remedy.is_empty() { cause } else { format!("{cause}. {}", row.remedy) };
            Reason { what: row.subject.to_owned(), why }
        };
        let all = self.node.conditions.all().into_iter();
        all.filter(|(condition, _)| condition.blocks(Activity::Ready) == blocks_ready).map(reason).collect()
    }

    /// Returns the ranges of the sessions that this node can't use now, each with its number and the reason. `stats`
    /// are those of the replicas on this node.
    fn silent_ranges(&self, stats: &HostStats) -> Vec<(u64, String)> {
        let here = |number| stats.ranges.iter().find(|range| range.store == SESSIONS && range.range.id == number);
        let is_silent = |(number, without_replica): (u64, Result<bool, &str>)| match (without_replica, here(number)) {
            (Ok(true), _) => None,
            (Err(why), _) => Some((number, why.to_owned())),
            (Ok(false), Some(replica)) => Some((number, replica.unready.clone()?)),
            (Ok(false), None) => Some((number, "this node has found no replica of it yet".to_owned())),
        };
        self.node.inbox.without_replica().into_iter().filter_map(is_silent).collect()
    }

    /// Returns a warning if this node can't use some of several ranges of the sessions. It still serves all other
    /// clients.
    fn some_sessions_are_silent(&self) -> Option<Reason> {
        let silent = if self.node.inbox.is_spread() { self.silent_ranges(&self.host.stats()) } else { Vec::new() };
        let (first, why) = silent.first().filter(|_| silent.len() < RANGES)?;
        let numbers: Vec<String> = silent.iter().map(|(number, _)| number.to_string()).collect();
        let why = format!(
            "{} of {RANGES} ranges serve: this node refuses the clients whose sessions are in range {}. Range {first}: \
             {why}. `hermod status` shows what to do",
            RANGES - silent.len(),
            list(&numbers)
        );
        Some(Reason { what: format!("store {SESSIONS}"), why })
    }
}

impl Readiness for Ready {
    fn not_ready(&self) -> Vec<Reason> {
        let stats = self.host.stats();
        let mut reasons = self.unhealthy();
        // The node has closed its stores, so all other reasons would be consequences.
        if self.supervisor.failure().is_some() {
            return reasons;
        }
        reasons.extend(self.conditions(true));
        if stats.disk_full {
            let why = format!(
                "the disk with the data directory has only {} bytes free, so this node stores nothing new; \
                 connected clients still get messages with QoS 0 and their queued messages. Free space on the disk",
                stats.free_bytes
            );
            reasons.push(Reason { what: "disk".to_owned(), why });
        }
        // If the disks of all nodes are slow, the leaders stay ready, so that clients find a node.
        let leads = stats.ranges.iter().any(|range| range.role == Role::Leader);
        let is_slow = stats.slow_disk && self.status.is_some() && !leads;
        if is_slow {
            let why = "the disk with the data directory takes more than 2 s to write, so clients of this node wait for \
                       their acknowledgements. Connect them to another node. Look for a failing disk, or for another \
                       program that writes much";
            reasons.push(Reason { what: "disk".to_owned(), why: why.to_owned() });
        }
        // A slow disk is the cause of the other symptoms.
        if let Some(status) = self.status.as_ref().filter(|_| !is_slow) {
            reasons.extend(status.keeps_from_serving());
            reasons.extend(status.waits_for_votes());
        }
        for store in STORES.into_iter().filter(|_| !is_slow) {
            // While the sessions move to new ranges, only the single one serves them.
            let is_used = |range: &&RangeStats| range.store == store && (store != SESSIONS || range.range.id == 0);
            let mut replicas = stats.ranges.iter().filter(is_used).peekable();
            let what = || format!("store {store}");
            // The cluster has named the cause and the remedy already.
            if reasons.iter().any(|reason| reason.what == what()) {
                continue;
            }
            if store == SESSIONS && self.node.inbox.is_spread() {
                let silent = self.silent_ranges(&stats);
                if silent.len() == RANGES {
                    reasons.extend(silent.into_iter().take(1).map(|(_, why)| Reason { what: what(), why }));
                }
                continue;
            }
            if store == SESSIONS {
                match self.node.inbox.serves_without_replica() {
                    Ok(true) => continue,
                    Ok(false) => {}
                    Err(why) => {
                        reasons.push(Reason { what: what(), why: why.to_owned() });
                        continue;
                    }
                }
            }
            if replicas.peek().is_none() {
                let why = "this node has no replica of the store: the cluster has not created it yet, or this node still copies it from another node";
                reasons.push(Reason { what: what(), why: why.to_owned() });
            }
            reasons.extend(replicas.filter_map(|r| r.unready.clone()).map(|why| Reason { what: what(), why }));
        }
        if self.limit.is_full() {
            let why = format!(
                "this node has {} connections and takes no more; see maxConnections and the limit of open files",
                self.limit.max()
            );
            reasons.push(Reason { what: "connections".to_owned(), why });
        }
        // A busy node counts as ready: under load all nodes are busy, and clients would find no node.
        let Some(status) = self.status.as_ref().filter(|_| !reasons.is_empty()) else { return reasons };
        let names = status.names();
        reasons.into_iter().map(|reason| Reason { why: names.fill(&reason.why), ..reason }).collect()
    }

    fn warnings(&self) -> Vec<Reason> {
        let full = self.listeners.iter().filter(|listener| listener.is_full()).map(|listener| Reason {
            what: format!("listener {}", listener.name),
            why: format!(
                "it has {} and takes no more; see its maxConnections",
                count(listener.count() as u64, "connection")
            ),
        });
        let sessions = self.some_sessions_are_silent();
        let of_node = self.node.disk.warning().into_iter().chain(self.certificates.warnings());
        let of_clients =
            self.node.queues.report().warnings.clone().into_iter().chain(self.node.tenants.groups.load().warning());
        of_node.chain(self.conditions(false)).chain(full).chain(sessions).chain(of_clients).collect()
    }

    fn unhealthy(&self) -> Vec<Reason> {
        let log = self.host.stats().failure.map(|why| Reason { what: "log".to_owned(), why });
        let cluster = self.cast_out.get().map(|why| Reason { what: "cluster".to_owned(), why: why.to_string() });
        let task = self
            .supervisor
            .failure()
            .map(|why| Reason { what: "task".to_owned(), why: format!("{why}; restart this node") });
        log.into_iter().chain(task).chain(cluster).collect()
    }
}
