//! State of the cluster for operators: its problems, its metrics, and the Raft groups (ranges) that would lose their
//! majority without a node.

use super::alarms::alarms_of;
use super::control::Control;
use super::facts::{self, About};
use super::known_nodes::{KnownNode, KnownNodesList, LastSeen};
use super::landscape::{MEETING, evicted};
use super::log_format;
use super::names::Names;
use super::regions::ActiveRegion;
use crate::cluster::STORES;
use base_cluster::{Cluster, EvictError, Member, MemberState, Members, Problem};
use base_kv::Host;
use base_kv_api::ReplicaId;
use base_kv_api::balance::{Liveness, RegionState, Role};
use base_kv_api::recovery::RecoveryReport;
use base_kv_api::{KvError, OtherLineage};
use base_kv_balance::{Diagnosis, ProblemKind, RangeHealth, other_lineage, sees_other_lineage};
use base_rpc::{Lane, Mesh, Rpc};
use base_types::{Incarnation, NodeId, NodeRun};
use management::Condition;
use management::model::{Alarm, Region};
use management::words::{duration, now_millis};
use std::net::SocketAddr;
use std::sync::Arc;
use telemetry::{Samples, table};
use tokio::time::Instant;
use tracing::warn;

/// State of the cluster, as this node sees it.
pub(crate) struct Status {
    /// Name of the cluster (`clusterConfig.env`).
    pub(crate) env: String,
    pub(crate) cluster: Cluster,
    pub(crate) rpc: Arc<Rpc>,
    /// The stores of this node.
    pub(crate) controls: Vec<Arc<Control>>,
    pub(crate) host: Arc<Host>,
    pub(crate) known_nodes: KnownNodesList,
    pub(crate) names: Arc<Names>,
    pub(crate) active_region: Arc<ActiveRegion>,
    pub(crate) started: Instant,
}

/// Voters of a range, when one of their nodes is about to stop.
#[derive(Clone, Copy)]
struct Votes {
    all: usize,
    /// Size of a majority.
    needed: usize,
    live: usize,
    /// Live voters on other nodes that are neither drained nor being stopped, have caught up, and have disk space.
    staying: usize,
    /// Such nodes, with or without a vote.
    staying_nodes: usize,
    /// The members are being changed, so the range may need more of these voters than a majority.
    is_changing: bool,
}

/// Returns whether the voter of a range on `node` has not caught up. Commits would wait until it has.
fn is_out_of_sync(diagnosis: &Diagnosis, range: &RangeHealth, node: NodeId) -> bool {
    diagnosis.problems.iter().filter(|problem| problem.range == Some(range.range)).any(|problem| match &problem.kind {
        ProblemKind::UnderReplicated { missing, .. } => missing.iter().any(|(_, home, _)| *home == node),
        _ => false,
    })
}

impl Votes {
    /// Returns whether the range has several voters, and needs each live one.
    fn hang_on_one(&self) -> bool {
        self.all > 1 && self.live == self.needed
    }
}

impl Status {
    /// Returns the Raft groups (ranges) of a store, and their problems. A node that can't be reached over TCP counts as
    /// dead, even before gossip declares it dead.
    pub(crate) fn diagnosis(&self, control: &Control) -> Diagnosis {
        control.diagnosis_without(|node| self.rpc.is_unreachable(node))
    }

    /// Returns the alarms of all other live nodes, such as a full disk, each with the name of its node.
    pub(crate) fn alarms_of_others(&self) -> Vec<(String, Alarm)> {
        let (members, facts) = (self.cluster.members().borrow().clone(), self.cluster.facts().borrow().clone());
        let of = |node: NodeId| alarms_of(node, &facts).into_iter().map(move |alarm| (self.shown(node), alarm));
        members.live_peers().flat_map(|member| of(member.run.node)).collect()
    }

    /// Returns notes on what an operator should know although nothing is wrong now: differences between the users and
    /// access rules of the nodes, nodes whose balancers have other options than most nodes
    /// ([`Control::other_settings`]), and Raft groups (ranges) that get more voters after a restart of their leader
    /// ([`Control::grows_later`]).
    pub(crate) fn notes(&self) -> Vec<Alarm> {
        let of_store = |control: &Arc<Control>| {
            let diagnosis = self.diagnosis(control);
            let notes = diagnosis.problems.iter().filter_map(|problem| control.grows_later(&diagnosis, problem));
            notes
                .chain(control.other_settings())
                .chain(control.advice())
                .map(|why| Condition::Placement.because(why).of_store(control.store()))
                .collect::<Vec<_>>()
        };
        let access = self.access_notes().into_iter();
        let state = |region: Region| {
            let votes = "; it still has votes, which move only while ReplicaCntBalancer is enabled";
            let state = format!("{region}{}", if region.has_votes_to_give() { votes } else { "" });
            Condition::RegionState.because(state).of(format!("region {}", region.name))
        };
        let regions = self.regions_in_use().into_iter();
        regions
            .map(state)
            .chain(self.recovery().filter(|_| !self.active_region.is_frozen()))
            .chain(access)
            .chain(self.pair())
            .chain(self.copies())
            .chain(self.controls.iter().flat_map(of_store))
            .collect()
    }

    /// Returns a note if a range was recovered from a lost majority within the last day.
    fn recovery(&self) -> Option<Alarm> {
        let ranges = self.controls.iter().flat_map(|control| control.diagnosis().ranges);
        let age = now_millis().saturating_sub(ranges.filter_map(|range| range.range.recovered_at()).max()?.0) / 1000;
        let why = format!("the cluster was recovered from a lost majority {} ago", duration(age));
        (age < 24 * 3600).then(|| Condition::Recovered.because(why))
    }

    /// Returns a note on how to remove a node if the cluster has only two nodes that vote. Without this preparation,
    /// the other one could store nothing new.
    fn pair(&self) -> Option<Alarm> {
        let is_pair = |control: &Arc<Control>| {
            let ranges = control.diagnosis().ranges;
            !ranges.is_empty() && ranges.iter().all(|range| range.voters.len() == 2 && range.in_sync == 2)
        };
        let all = self.controls.iter().all(is_pair);
        all.then(|| Condition::TwoVoters.alarm())
    }

    /// Returns the ranges of each store and their problems, in the order of [`Self::controls`].
    pub(crate) fn diagnoses(&self) -> Vec<Diagnosis> {
        self.controls.iter().map(|control| control.diagnosis()).collect()
    }

    /// Returns the reasons why this node can't serve: it has not found the cluster, or a Raft group (range) has lost
    /// its majority.
    pub(crate) fn keeps_from_serving(&self, diagnoses: &[Diagnosis]) -> Vec<Alarm> {
        // After a recovery, a node may serve although it reaches no other node.
        let has_majority = |diagnosis: &Diagnosis| {
            let (parts, single): (Vec<_>, Vec<_>) = diagnosis.ranges.iter().partition(|range| range.range.id != 0);
            let is_available = |range: &&RangeHealth| is_available(range, diagnosis);
            parts.iter().any(is_available) || !single.is_empty() && single.iter().all(is_available)
        };
        let serves = diagnoses.iter().all(has_majority);
        let me = self.cluster.me().node;
        let mut of_stores: Vec<Alarm> = Vec::new();
        for (control, diagnosis) in self.controls.iter().zip(diagnoses) {
            // This node uses all ranges of a store that is spread over several ones. Those without a majority stop only
            // their own clients.
            let is_spread = diagnosis.ranges.iter().any(|range| range.range.id != 0);
            let is_here =
                |range: &RangeHealth| range.voters.values().chain(range.learners.values()).any(|on| *on == me);
            // While this cluster is connected to another one with data of its own, the other one may lack a majority.
            let is_used = |range: &&RangeHealth| is_spread || is_here(range);
            if diagnosis.ranges.iter().filter(is_used).any(|range| is_available(range, diagnosis)) {
                continue;
            }
            let problems = diagnosis.problems.iter();
            let lost = problems.filter(|problem| matches!(problem.kind, ProblemKind::NoMajority { .. }));
            of_stores.extend(lost.map(|problem| self.explain(control, problem)));
        }
        // A store without a majority names the missing nodes already.
        let is_known =
            |problem: &Problem| matches!(problem, Problem::NoSeed { .. }) && (serves || !of_stores.is_empty());
        let problems = self.cluster.problems().into_iter().filter(|problem| !is_known(problem));
        let problems = problems.map(|problem| Condition::Membership.because(problem.to_string()));
        let upgrades = log_format::missing_upgrades(self).into_iter().map(|why| Condition::UpgradeMissing.because(why));
        [problems.chain(upgrades).collect(), of_stores].concat()
    }

    /// Adds the metrics of the cluster to `out`, the metrics for Prometheus.
    #[allow(clippy::cast_precision_loss, reason = "Prometheus knows only floats")]
    pub(crate) fn read(&self, out: &mut Samples) {
        let members = self.cluster.members().borrow().clone();
        let shown = || members.nodes.values().filter(|member| !self.known_nodes.is_gone(member.run.node, &members));
        for state in ["alive", "suspect", "dead", "left"] {
            let count = shown().filter(|member| state_name(member.state).0 == state).count();
            out.add(&table::CLUSTER_NODES, &[state], count as f64);
        }
        for store in STORES {
            let recoveries = self.recoveries().unwrap_or_default();
            let times = recoveries.iter().filter(|report| report.store == store).map(|report| report.at.0);
            out.add(&table::RECOVERIES, &[store], times.clone().count() as f64);
            out.add(&table::LAST_RECOVERY, &[store], times.max().unwrap_or(0) as f64 / 1000.0);
        }
        for control in &self.controls {
            let diagnosis = control.diagnosis();
            let serving = diagnosis.ranges.iter().filter(|range| is_available(range, &diagnosis)).count();
            let unavailable = diagnosis.ranges.len() - serving;
            for (state, count) in [("serving", serving), ("unavailable", unavailable)] {
                out.add(&table::STORE_RANGES, &[control.store(), state], count as f64);
            }
        }
        for region in self.regions_in_use().iter().filter(|region| region.state == RegionState::Standby.name()) {
            let seconds = region.lag_millis.map_or(f64::INFINITY, |lag| lag as f64 / 1000.0);
            out.add(&table::REGION_LAG, &[&region.name], seconds);
        }
        let packets = self.cluster.packets();
        out.add(&table::CLUSTER_PACKETS, &["out"], packets.sent as f64);
        out.add(&table::CLUSTER_PACKETS, &["in"], packets.taken as f64);
        for (cause, count) in packets.refused {
            out.add(&table::CLUSTER_REFUSED, &["udp", cause.name()], count as f64);
        }
        let calls = self.rpc.counters();
        for (because, count) in calls.refused {
            out.add(&table::CLUSTER_REFUSED, &["tcp", because.label()], count as f64);
        }
        for (lane, counters) in Lane::ALL.iter().zip(calls.lanes) {
            let lane = match lane {
                Lane::Raft => "raft",
                Lane::Data => "data",
                Lane::Bulk => "bulk",
            };
            for (direction, bytes, frames) in
                [("in", counters.bytes_in, counters.frames_in), ("out", counters.bytes_out, counters.frames_out)]
            {
                out.add(&table::RPC_BYTES, &[lane, direction], bytes as f64);
                out.add(&table::RPC_FRAMES, &[lane, direction], frames as f64);
            }
            for (cause, count) in [("busy", counters.busy), ("lost", counters.lost), ("unsent", counters.unsent)] {
                out.add(&table::RPC_DROPPED, &[lane, cause], count as f64);
            }
        }
    }

    /// Evicts a node: all nodes treat it as dead, and its replicas are replaced at once. Gossip does not know a dead
    /// node if all other nodes were started after its death. Such a node can be evicted nevertheless if a Raft group
    /// (range) still has a replica on it, or if this node remembers it.
    pub(crate) async fn evict(&self, node: NodeId) -> Result<(), EvictError> {
        let run = self.last_run(node);
        let is_remembered = self.known_nodes.all().get(&node).is_some_and(|known| known.last_seen != LastSeen::Gone);
        // SWIM excludes an evicted process for good. That would stop a region that was promoted behind a broken link.
        if !self.may_be_cut_off(node).await {
            match self.cluster.evict(node).await {
                Err(EvictError::Unknown(_))
                    if is_remembered || self.has_replicas(node) || self.active_region.knows(node) => {}
                result => result?,
            }
        }
        self.declare_gone(run);
        Ok(())
    }

    /// Returns the nodes that have been down ever since this one started, and still have a replica or a region.
    pub(crate) fn unmet_members(&self, members: &Members) -> Vec<Member> {
        let is_unmet = |known: &&KnownNode| {
            let node = known.run.node;
            members.get(node).is_none() && (self.has_replicas(node) || self.active_region.knows(node))
        };
        let member = |known: &KnownNode| {
            let state = match known.last_seen {
                LastSeen::Met if self.started.elapsed() > MEETING => MemberState::Dead(self.started),
                LastSeen::Stopped => MemberState::Left(self.started),
                LastSeen::Met | LastSeen::Gone => return None,
            };
            Some(Member { run: known.run, addr: known.addr, state, rpc: None })
        };
        self.known_nodes.all().values().filter(is_unmet).filter_map(member).collect()
    }

    pub(super) fn last_run(&self, node: NodeId) -> NodeRun {
        let unknown = NodeRun { node, incarnation: Incarnation(u64::MAX) };
        let before = self.known_nodes.all().get(&node).map_or(unknown, |known| known.run);
        self.cluster.members().borrow().get(node).map_or(before, |member| member.run)
    }

    /// Reports by gossip that a node won't return, unless it is started again.
    pub(super) fn declare_gone(&self, run: NodeRun) {
        let node = run.node;
        let mut evicted = self.declared_gone();
        evicted.retain(|other| other.node != node);
        evicted.push(run);
        if let Err(error) = self.cluster.publish(facts::EVICTED, facts::encode_nodes(&evicted)) {
            let name = self.name_of(node);
            warn!(
                %node,
                %error,
                "the other nodes can't be notified of the eviction of node {name}, so its replicas are replaced \
                 only after `replaceDeadAfterSec`; evict it again"
            );
        }
    }

    fn declared_gone(&self) -> Vec<NodeRun> {
        let declared = self.cluster.facts().borrow().get(self.cluster.me().node, facts::EVICTED).cloned();
        declared.and_then(|bytes| facts::decode_nodes(bytes).ok()).unwrap_or_default()
    }

    /// Takes back [`Self::declare_gone`] for processes that were only cut off. They would count as gone at their next
    /// outage.
    pub(crate) async fn withdraw_evictions(&self) {
        let members = self.cluster.members().borrow().clone();
        for run in self.declared_gone().into_iter().filter(|run| members.live_peers().any(|it| it.run == *run)) {
            if self.active_region.has_record() && self.active_region.agent.reaches(run.node).await {
                let others: Vec<NodeRun> = self.declared_gone().into_iter().filter(|other| *other != run).collect();
                // If this fails, the next call tries again.
                drop(self.cluster.publish(facts::EVICTED, facts::encode_nodes(&others)));
            }
        }
    }

    /// Returns the nodes that operators have evicted. Each entry has the number of a node's start (incarnation): the
    /// eviction applies to this start and to earlier ones, and no longer after a restart.
    pub(crate) fn evicted(&self) -> Vec<NodeRun> {
        evicted(&self.cluster.members().borrow(), &self.cluster.facts().borrow())
    }

    /// Returns the last known address of a node.
    pub(crate) fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        self.controls.first()?.address_of(node)
    }

    /// Returns the name of a node for messages to operators: its configured name with its address, or what is known.
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        self.controls.first().map_or_else(|| node.to_string(), |control| control.name_of(node))
    }

    /// Returns the name of a node in its configuration, if it has one.
    pub(crate) fn configured_name(&self, node: NodeId) -> Option<String> {
        self.names.of(node, &self.cluster.facts().borrow()).name
    }

    /// Returns the short name of a node, as tables show it: its configured name, else its address, else its id.
    pub(crate) fn shown(&self, node: NodeId) -> String {
        let address = || self.address_of(node).filter(|address| address.port() != 0).map(|address| address.to_string());
        self.configured_name(node).or_else(address).unwrap_or_else(|| node.to_string())
    }

    /// Returns the recoveries from a lost majority that this node has carried out.
    ///
    /// # Errors
    /// Fails if the storage engine fails.
    pub(crate) fn recoveries(&self) -> Result<Vec<RecoveryReport>, KvError> {
        self.host.recoveries()
    }

    /// Returns a Raft group (range) that another cluster also has, but with different data. Returns `None` if gossip
    /// has found no such cluster.
    pub(crate) fn other_lineage(&self) -> Option<OtherLineage> {
        self.controls.iter().find_map(|control| other_lineage(&control.landscape()))
    }

    /// Returns whether a live node has a replica of another cluster, even if that cluster has no leader.
    pub(super) fn sees_other_lineage(&self) -> bool {
        self.controls.iter().any(|control| sees_other_lineage(&control.landscape()))
    }

    /// Lists the ranges (Raft groups of the stores) that need `node` for their majority, if all drained nodes stop too.
    /// This includes ranges that have already lost it: they need each voter that is left.
    pub(crate) fn would_break_without(&self, node: NodeId) -> Vec<String> {
        self.breaking_without(node, |votes| votes.staying < votes.needed || votes.is_changing)
    }

    /// Lists the ranges that have a majority now, would lose it without `node`, and wait for a voter to return or to be
    /// replaced.
    pub(super) fn would_break_until_repaired(&self, node: NodeId) -> Vec<String> {
        self.breaking_without(node, |votes| votes.hang_on_one() && votes.live < votes.all)
    }

    /// Lists the ranges for which this node delays its stop: another voter has to return, or nodes that stay have to
    /// take over votes.
    pub(super) fn worth_waiting_for(&self) -> Vec<String> {
        self.breaking_without(self.cluster.me().node, |votes| {
            let can_move = votes.all > 1 && votes.live >= votes.needed && votes.staying_nodes >= votes.needed;
            votes.hang_on_one() || can_move && votes.staying < votes.needed
        })
    }

    /// Lists the ranges of which `node` has a working voter, if `breaks` returns true for their votes.
    fn breaking_without(&self, node: NodeId, breaks: fn(&Votes) -> bool) -> Vec<String> {
        let (mut broken, facts) = (Vec::new(), self.cluster.facts().borrow().clone());
        let is_full = |node: NodeId| alarms_of(node, &facts).iter().any(|it| it.condition() == Condition::DiskFull);
        for control in &self.controls {
            let landscape = control.landscape();
            // A node that has just started opens its stores first, and reports its replicas by gossip later.
            let is_live = |other: &NodeId| {
                let is_alive = landscape.nodes.get(other).is_some_and(|it| it.liveness == Liveness::Alive && it.known);
                // The quorum may reach `node`, even if this one doesn't.
                is_alive && (*other == node || !self.rpc.is_unreachable(*other))
            };
            let stays = |other: &&NodeId| {
                let is_draining = landscape.nodes.get(*other).is_none_or(|it| it.draining);
                **other != node && is_live(other) && !is_draining && !is_full(**other)
            };
            let may_vote =
                |node: &&NodeId| landscape.nodes.get(*node).is_some_and(|it| it.region != RegionState::Standby);
            let diagnosis = control.diagnosis_of(&landscape);
            for range in &diagnosis.ranges {
                let has_stopped = |id: &ReplicaId, home: &NodeId| {
                    let mut replicas = landscape.nodes.get(home).into_iter().flat_map(|it| &it.replicas);
                    replicas.any(|it| it.replica == *id && it.role == Role::Stopped)
                };
                let homes = || range.voters.iter().filter(|(id, home)| !has_stopped(id, home)).map(|(_, home)| home);
                let is_behind = |home: &NodeId| is_out_of_sync(&diagnosis, range, *home);
                let votes @ Votes { all, live, staying, .. } = Votes {
                    all: range.voters.len(),
                    needed: range.voters.len() / 2 + 1,
                    live: homes().filter(|home| is_live(home)).count(),
                    staying: homes().filter(stays).filter(|home| !is_behind(home)).count(),
                    staying_nodes: landscape.nodes.keys().filter(stays).filter(may_vote).count(),
                    is_changing: diagnosis.is_changing(range.range),
                };
                if homes().any(|home| *home == node) && is_live(&node) && breaks(&votes) {
                    let drained = match live - staying - 1 {
                        0 if votes.is_changing => ", and its members are being changed".to_owned(),
                        0 => String::new(),
                        _ if homes().any(|home| *home != node && is_live(home) && is_full(*home)) => {
                            ", but one of them has a full disk".to_owned()
                        }
                        _ if homes().any(|home| *home != node && is_live(home) && is_behind(home)) => {
                            ", but one of them is behind".to_owned()
                        }
                        others => format!(", and {others} of the others may stop too"),
                    };
                    let (store, range) = (control.store(), range.range);
                    broken.push(format!("{store} range {range}: {live} of {all} voters are alive{drained}"));
                }
            }
        }
        broken
    }

    fn has_replicas(&self, node: NodeId) -> bool {
        let ranges = self.controls.iter().flat_map(|control| control.diagnosis().ranges);
        ranges.into_iter().any(|range| range.voters.values().chain(range.learners.values()).any(|on| *on == node))
    }

    /// Returns the format of the Raft log that a node writes; the oldest one if the node has reported none.
    pub(crate) fn log_format(&self, node: NodeId) -> u32 {
        log_format::published(&self.cluster.facts().borrow(), node).writes
    }

    /// Returns the version and the addresses that a node has shared by gossip; empty ones if it has shared none.
    pub(crate) fn about(&self, node: NodeId) -> About {
        let published = self.cluster.facts().borrow().get(node, facts::ABOUT).cloned();
        published.and_then(|bytes| About::decode(bytes).ok()).unwrap_or_default()
    }
}

/// Returns the name of a node's state. If the node is gone, also returns the time at which it left or was declared
/// dead.
pub(crate) fn state_name(state: MemberState) -> (&'static str, Option<Instant>) {
    match state {
        MemberState::Alive => ("alive", None),
        MemberState::Suspect => ("suspect", None),
        MemberState::Dead(since) => ("dead", Some(since)),
        MemberState::Left(since) => ("left", Some(since)),
    }
}

/// Returns whether a Raft group (range) has a leader that a majority follows. A node that has lost its majority may
/// still consider itself the leader.
pub(crate) fn is_available(range: &RangeHealth, diagnosis: &Diagnosis) -> bool {
    let out = |kind: &ProblemKind| matches!(kind, ProblemKind::NoMajority { .. } | ProblemKind::NoLeader);
    range.leader.is_some() && !diagnosis.problems.iter().any(|p| p.range == Some(range.range) && out(&p.kind))
}
