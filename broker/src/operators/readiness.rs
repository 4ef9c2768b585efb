//! Collects the alarms of this node: the conditions that are set on it, and those that its stores, disk and listeners
//! show. They decide whether the node is ready and healthy.

use crate::cluster::{STORES, Status};
use crate::metadata::Metadata;
use base_cluster::Problem;
use base_kv::{Host, HostStats, RangeStats, Role};
use base_task::Supervisor;
use hermod_data_path::delivery::arrival::{ConnectionLimit, ListenerConnections};
use hermod_data_path::delivery::node::Node;
use hermod_data_path::machine::certificates::Certificates;
use hermod_data_path::sessions::SESSIONS;
use inbox_store::RANGES;
use management::model::Alarm;
use management::words::{count, list};
use management::{Activity, Condition, Scope, Severity};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// Time between two checks whether the node needs a restart.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// State of a node that decides whether the node is ready for clients.
pub(crate) struct Ready {
    pub(crate) node: Arc<Node>,
    pub(crate) host: Arc<Host>,
    /// State of the cluster; `None` for a node without a cluster.
    pub(crate) status: Option<Arc<Status>>,
    pub(crate) metadata: Arc<Metadata>,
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
    pub(crate) kind: FailureKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// The Raft log or a task has failed.
    Internal,
    /// An operator has evicted this node. A restart undoes that.
    Evicted,
    /// Another process uses the id of this node. A restart would exclude that process.
    Duplicate,
}

impl Ready {
    /// Waits until this node can't go on without a restart, for a reason of the `wanted` kind.
    pub(crate) async fn failed(&self, wanted: impl Fn(FailureKind) -> bool) -> Failure {
        loop {
            if let Some(reason) = self.failures(&self.host.stats()).pop() {
                let kind = match self.cast_out.get() {
                    None => FailureKind::Internal,
                    Some(Problem::Evicted) => FailureKind::Evicted,
                    Some(_) => FailureKind::Duplicate,
                };
                if wanted(kind) {
                    return Failure { why: reason.why, kind };
                }
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Calls `look` for a task that watches the alarms. In a cluster, it examines all replicas, so it runs on another
    /// thread: on a busy machine, it would delay the heartbeats of the Raft groups until their leaders step down.
    pub(crate) async fn examine(self: &Arc<Self>, look: fn(&Self) -> Vec<Alarm>) -> Vec<Alarm> {
        if self.status.is_none() {
            return look(self);
        }
        let ready = Arc::clone(self);
        match base_task::critical("alarms").spawn_blocking(move || look(&ready)).await {
            Ok(alarms) => alarms,
            // The panic has failed the node, or the runtime is shutting down.
            Err(_) => self.failures(&self.host.stats()),
        }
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
    fn some_sessions_are_silent(&self, stats: &HostStats) -> Option<Alarm> {
        let silent = if self.node.inbox.is_spread() { self.silent_ranges(stats) } else { Vec::new() };
        let (first, why) = silent.first().filter(|_| silent.len() < RANGES)?;
        let numbers: Vec<String> = silent.iter().map(|(number, _)| number.to_string()).collect();
        let cause = format!(
            "{} of {RANGES} ranges serve: this node refuses the clients whose sessions are in range {}. Range {first}: \
             {why}",
            RANGES - silent.len(),
            list(&numbers)
        );
        let to_do = vec!["`hermod status` shows what to do".to_owned()];
        Some(Condition::SomeRangesUnavailable.because(cause).of_store(SESSIONS).remedies(to_do))
    }

    /// Returns whether no alarm blocks `/ready`.
    pub(crate) fn is_ready(alarms: &[Alarm]) -> bool {
        !alarms.iter().any(|alarm| alarm.condition().blocks(Activity::Ready))
    }

    /// Returns all alarms of this node. Those of clients contain names.
    pub(crate) fn alarms(&self) -> Vec<Alarm> {
        let stats = self.host.stats();
        let mut alarms = self.failures(&stats);
        // The node has closed its stores, so all other alarms would be consequences.
        if self.supervisor.failure().is_some() {
            return alarms;
        }
        alarms.extend(self.node.conditions.alarms());
        let (of_storage, of_sessions) = (self.of_storage(&stats), self.some_sessions_are_silent(&stats));
        let blocks_messages = alarms.iter().any(|alarm| alarm.condition().blocks(Activity::Publish));
        // These alarms name the cause of a stall.
        if blocks_messages || !of_storage.is_empty() || of_sessions.is_some() {
            alarms.retain(|alarm| alarm.condition() != Condition::CommitsStalled);
        }
        alarms.extend(of_storage);
        // Each lapse is over before gossip shows it.
        alarms.extend(stats.ranges.iter().any(|range| range.is_unstable).then(|| Condition::QuorumUnstable.alarm()));
        if self.limit.is_full() {
            let cause = format!("this node has {} connections and takes no more", self.limit.max());
            alarms.push(Condition::Full.because(cause));
        }
        // A busy node counts as ready: under load all nodes are busy, and clients would find no node.
        if let Some(status) = self.status.as_ref().filter(|_| !alarms.is_empty()) {
            let names = status.names();
            alarms = alarms.into_iter().map(|alarm| alarm.rewritten(&|text| names.fill(text))).collect();
        }
        alarms.extend(self.node.disk.warning());
        alarms.extend(self.certificates.warnings());
        alarms.extend(self.metadata.alarms());
        for listener in self.listeners.iter().filter(|listener| listener.is_full()) {
            let cause = format!("it has {} and takes no more", count(listener.count() as u64, "connection"));
            alarms.push(Condition::ListenerFull.because(cause).of(format!("listener {}", listener.name)));
        }
        alarms.extend(of_sessions);
        alarms.extend(self.node.queues.report().warnings.iter().cloned());
        alarms.extend(self.node.tenants.groups.load().warning());
        alarms
    }

    /// Returns the problems that an operator has to solve: those of the cluster and of the streams, and those among
    /// `own`, the alarms of this node. Problems with the same cause appear once.
    pub(crate) fn problems(&self, own: Vec<Alarm>) -> Vec<Alarm> {
        let mut found = self.status.as_ref().map(|status| status.problems()).unwrap_or_default();
        for alarm in own.into_iter().filter(|alarm| alarm.condition().row().severity >= Severity::Warning) {
            let is_of_cluster = alarm.condition().row().scope == Scope::Cluster;
            // A store without a quorum also has no leader.
            let covers = |known: &Alarm| {
                is_of_cluster && known.condition() == alarm.condition() || known.is_urgent && known.what == alarm.what
            };
            if !found.iter().any(covers) {
                found.push(alarm);
            }
        }
        found.extend(super::streams::alarms(&self.node));
        found
    }

    /// Returns the alarms that only a restart ends.
    fn failures(&self, stats: &HostStats) -> Vec<Alarm> {
        let log = stats.failure.clone().map(|why| Condition::LogFailed.because(why));
        let task = self.supervisor.failure().map(|why| Condition::TaskFailed.because(why.to_string()));
        let cluster = self.cast_out.get().map(|why| Condition::Excluded.because(why.to_string()));
        log.into_iter().chain(task).chain(cluster).collect()
    }

    /// Returns the reasons why this node can't store messages.
    fn of_storage(&self, stats: &HostStats) -> Vec<Alarm> {
        let mut alarms = Vec::new();
        if stats.disk_full {
            alarms.push(Condition::DiskFull.because(format!(
                "the disk with the data directory has run out of space ({} bytes are free now), so this node stores \
                 nothing new",
                stats.free_bytes
            )));
        }
        if stats.in_quarantine {
            alarms.push(Condition::Quarantine.alarm());
        }
        // If the disks of all nodes are slow, the leaders stay ready, so that clients find a node.
        let leads = stats.ranges.iter().any(|range| range.role == Role::Leader);
        if stats.slow_disk && self.status.is_some() && !leads {
            // A slow disk is the cause of the other symptoms.
            alarms.push(Condition::DiskSlow.alarm());
            return alarms;
        }
        if let Some(status) = &self.status {
            let diagnoses = status.diagnoses();
            alarms.extend(status.keeps_from_serving(&diagnoses));
            alarms.extend(status.waits_for_votes(&diagnoses));
        }
        for store in STORES {
            // The cluster may have named the cause and the remedy already.
            if !alarms.iter().any(|alarm| alarm.store() == Some(store)) {
                let causes = self.unready(store, stats).into_iter();
                alarms.extend(causes.map(|cause| Condition::StoreUnready.because(cause).of_store(store)));
            }
        }
        alarms
    }

    /// Returns the reasons why this node can't use a store at all.
    fn unready(&self, store: &str, stats: &HostStats) -> Vec<String> {
        if store == SESSIONS && self.node.inbox.is_spread() {
            let silent = self.silent_ranges(stats);
            let are_all = silent.len() == RANGES;
            return silent.into_iter().take(usize::from(are_all)).map(|(_, why)| why).collect();
        }
        if store == SESSIONS {
            match self.node.inbox.serves_without_replica() {
                Ok(true) => return Vec::new(),
                Ok(false) => {}
                Err(why) => return vec![why.to_owned()],
            }
        }
        // While the sessions move to new ranges, only the single one serves them.
        let is_used = |range: &&RangeStats| range.store == store && (store != SESSIONS || range.range.id == 0);
        let mut replicas = stats.ranges.iter().filter(is_used).peekable();
        if replicas.peek().is_none() {
            let why = "this node has no replica of the store: the cluster has not created it yet, or this node still \
                       copies it from another node";
            return vec![why.to_owned()];
        }
        replicas.filter_map(|replica| replica.unready.clone()).collect()
    }
}
