//! State of the cluster as this node sees it: nodes, replicas, and the number of nodes that can fail while all stores
//! keep their majority. A node without a cluster is a cluster of one.

use super::Nodes;
use super::figures::on_node;
use crate::cluster::{Control, STORES, is_available, shared_alarms, state_name, takes_no_clients};
use crate::services::drain::refusal_without;
use crate::services::peers::node_id;
use axum::http::StatusCode;
use base_kv_api::ReplicaId;
use base_kv_api::balance::{Landscape, Liveness, NodeView};
use base_kv_balance::{RangeHealth, diagnose, replica_json};
use base_types::NodeId;
use hermod_data_path::sessions::SESSIONS;
use hermod_data_path::tenants::quotas::Quota;
use hermod_data_path::tenants::usage::{Figures, Traffic};
use management::model::{
    Alarm, ClusterStatus, EvictedNode, Health, Member, Named, NodeReplicas, NodeStatus, RangeStatus, ReplicaStatus,
    StoreLandscape, StoreStatus, ToEvict, Totals,
};
use management::{AskError, Condition, NodeName, Scope};
use std::collections::BTreeMap;
use std::sync::Arc;
use tracing::warn;

impl Nodes {
    /// Returns the nodes, stores and problems of the cluster.
    pub(super) fn cluster(&self) -> ClusterStatus {
        let stores: Vec<StoreStatus> = STORES.into_iter().map(|store| self.store(store)).collect();
        let is_whole =
            |store: &StoreStatus| !store.ranges.is_empty() && store.ranges.iter().all(|range| range.available);
        let of_leases = self.status.as_ref().and_then(|status| status.spare_lease_nodes());
        let tolerates = stores.iter().map(|store| store.tolerates).chain(of_leases).min();
        let tolerates = tolerates.filter(|_| stores.iter().all(is_whole));
        let mut notes = self.status.as_ref().map(|status| status.notes()).unwrap_or_default();
        let spreading = |percent| Condition::Placement.because(format!("spreading sessions: {percent} %"));
        notes.extend(self.node.inbox.spreading_percent().map(|percent| spreading(percent).of_store(SESSIONS)));
        notes.extend(self.node.access.warnings().into_iter().map(|why| Condition::AccessOpen.because(why.to_owned())));
        ClusterStatus {
            env: self.status.as_ref().map(|status| status.env.clone()),
            me: self.me.id.clone(),
            nodes: self.members(&stores),
            stores,
            tolerates,
            totals: Some(self.totals()),
            problems: self.with_times(self.public_problems()),
            notes: self.with_times(notes),
        }
    }

    /// Returns the problems for callers without a token. In a cluster, all nodes give nearly the same answer, because
    /// it leaves out the local symptoms of the cluster's problems.
    fn public_problems(&self) -> Vec<Alarm> {
        let (mut own, mut of_nodes) = (self.ready.alarms(), Vec::new());
        if let Some(status) = &self.status {
            let me = status.shown(self.node.run.node);
            of_nodes.extend(shared_alarms(own).into_iter().map(|alarm| (me.clone(), alarm)));
            of_nodes.extend(status.alarms_of_others());
            own = self.node.conditions.alarms();
            own.retain(|alarm| matches!(alarm.condition().row().scope, Scope::Cluster | Scope::Local));
            own.extend(self.metadata.loss_alarm());
        }
        let mut problems: Vec<Alarm> = self.ready.problems(own).into_iter().map(Alarm::without_names).collect();
        problems.dedup();
        problems.extend(of_nodes.into_iter().map(|(node, alarm)| on_node(alarm.without_names(), &node)));
        problems
    }

    /// Returns the state of the cluster for the dashboard.
    pub(super) fn health(&self) -> Health {
        Health { alarms: self.alarms(), ..Health::from(self.cluster()) }
    }

    /// Returns the clients and messages of all tenants on all nodes, as the last census has counted them.
    fn totals(&self) -> Totals {
        let mut all = Figures::default();
        self.node.tenants.all().iter().for_each(|tenant| all += &tenant.meter.tally().all);
        Totals {
            clients: all[Quota::Connections],
            sessions: all[Quota::Sessions],
            received_per_second: all[Traffic::ReceivedPerSecond],
            sent_per_second: all[Traffic::SentPerSecond],
            stored_bytes: all.stored_bytes(),
        }
    }

    fn members(&self, stores: &[StoreStatus]) -> Vec<NodeStatus> {
        let leads = |id: &String| {
            let leads = |store: &&StoreStatus| {
                store.ranges.iter().any(|range| range.available && range.leader.as_ref() == Some(id))
            };
            stores.iter().filter(leads).map(|store| store.name.clone()).collect::<Vec<_>>()
        };
        let roles = "broker dist inbox retain".to_owned();
        let Some(status) = &self.status else {
            let NodeName { id, name, address } = self.me.clone();
            return vec![NodeStatus {
                incarnation: self.node.run.incarnation.0,
                version: crate::VERSION.to_owned(),
                log_format: Some(self.host.log_format().writes()),
                roles,
                mqtt: self.mqtt.clone(),
                api: format!("http://{address}"),
                me: true,
                member: Member {
                    state: "alive".to_owned(),
                    stop_breaks: stores.iter().map(|store| store.name.clone()).collect(),
                    leads: leads(&id),
                    id,
                    name,
                    address,
                    ..Member::default()
                },
                ..NodeStatus::default()
            }];
        };
        let members = status.cluster.members().borrow().clone();
        let facts = Arc::clone(&status.cluster.facts().borrow());
        let evicted = status.evicted();
        let node = |member: &base_cluster::Member| {
            let (node, (state, since)) = (member.run.node, state_name(member.state));
            let (id, about) = (node.to_string(), status.about(node));
            let is_gone = |gone: &base_types::NodeRun| gone.node == node && gone >= &member.run;
            NodeStatus {
                incarnation: member.run.incarnation.0,
                answers_calls: member.rpc,
                version: about.version,
                log_format: Some(status.log_format(node)),
                roles: roles.clone(),
                mqtt: about.mqtt,
                api: about.api,
                draining: about.draining,
                evicted: evicted.iter().any(is_gone),
                me: node == members.me,
                member: Member {
                    name: status.shown(node),
                    labels: status.names.of(node, &facts).labels,
                    address: member.addr.to_string(),
                    state: state.to_owned(),
                    for_seconds: since.map(|since| since.elapsed().as_secs()),
                    is_draining: about.draining,
                    is_disk_full: crate::cluster::room::is_full(node, &facts),
                    takes_no_clients: takes_no_clients(node, &facts).map(|reason| reason.name().to_owned()),
                    stop_breaks: status.would_break_without(node),
                    stop_refuses: refusal_without(node, &self.node, status),
                    leads: leads(&id),
                    id,
                },
            }
        };
        let shown = members.nodes.values().filter(|it| !status.known_nodes.is_gone(it.run.node, &members));
        shown.chain(&status.unmet_members(&members)).map(node).collect()
    }

    /// Returns the controller of a store's replicas; `None` on a node without a cluster.
    pub(super) fn control(&self, store: &str) -> Option<&Arc<Control>> {
        self.controls().iter().find(|control| control.store() == store)
    }

    pub(super) fn controls(&self) -> &[Arc<Control>] {
        self.status.as_ref().map_or(&[], |status| &status.controls)
    }

    /// Returns the last known address of a node.
    pub(super) fn address_of(&self, node: NodeId) -> Option<String> {
        match &self.status {
            Some(status) => status.address_of(node).map(|address| address.to_string()),
            None => (node == self.node.run.node).then(|| self.me.address.clone()),
        }
    }

    /// Returns all nodes and their replicas of a store, as this node knows them.
    pub(super) fn landscape(&self, store: &str) -> Landscape {
        let alone = || Landscape::alone(self.node.run, store, self.host.replicas(store));
        self.control(store).map_or_else(alone, |control| control.landscape())
    }

    /// Returns the store that a request names.
    pub(super) fn store_of(&self, named: &Named) -> Result<&'static str, AskError> {
        let found = STORES.into_iter().find(|store| !named.store_name.is_empty() && named.selects(store));
        let why = || format!("there is no store {:?}; the stores are {}", named.store_name, STORES.join(", "));
        found.ok_or_else(|| AskError::absent(why()))
    }

    /// Returns the replicas of a store that each node reports.
    pub(super) fn replicas(&self, named: &Named) -> Result<StoreLandscape, AskError> {
        let Landscape { store, nodes, .. } = self.landscape(self.store_of(named)?);
        let node = |node: NodeView| NodeReplicas {
            id: node.run.node.to_string(),
            alive: node.liveness == Liveness::Alive,
            known: node.known,
            draining: node.draining,
            replicas: node.replicas.iter().map(replica_json).collect(),
        };
        Ok(StoreLandscape { store, nodes: nodes.into_values().map(node).collect() })
    }

    fn store(&self, name: &str) -> StoreStatus {
        let control = self.control(name);
        let of_cluster = self.status.as_ref().zip(control);
        let names = self.status.as_ref().map(|status| status.names()).unwrap_or_default();
        let diagnosis = match of_cluster {
            Some((status, control)) => status.diagnosis(control),
            None => diagnose(&self.landscape(name), 1),
        };
        let range = |range: &RangeHealth| {
            let replicas = |replicas: &BTreeMap<ReplicaId, NodeId>| {
                let replica = |(replica, node): (&ReplicaId, &NodeId)| ReplicaStatus {
                    replica: replica.to_string(),
                    node: node.to_string(),
                    address: self.address_of(*node),
                    lag: range.lag.get(replica).copied(),
                };
                replicas.iter().map(replica).collect()
            };
            let problems = diagnosis.problems.iter().filter(|problem| problem.range == Some(range.range));
            let why = problems.filter_map(|problem| match of_cluster {
                Some((_, control)) if control.grows_later(&diagnosis, problem).is_some() => None,
                Some((status, control)) => {
                    Some(format!("range {}: {}", range.range, names.fill(&status.explain(control, problem).why)))
                }
                None => Some(problem.to_string()),
            });
            RangeStatus {
                range: range.range.to_string(),
                id: range.range.id,
                epoch: range.range.epoch,
                available: is_available(range, &diagnosis),
                leader: range.leader.map(|(_, node)| node.to_string()),
                voters: replicas(&range.voters),
                wanted_voters: Some(range.wanted_voters),
                learners: replicas(&range.learners),
                in_sync: range.in_sync,
                tolerates: range.tolerates,
                why: why.collect(),
            }
        };
        let mut balancers = control.map(|control| control.balancers()).unwrap_or_default();
        balancers.retain(|balancer| balancer.says.is_some());
        // While the sessions move from a single range to others, either that one serves them, or the others.
        let has_single = name == SESSIONS && diagnosis.ranges.iter().any(|range| range.range.id == 0);
        let is_used = |range: &&RangeHealth| !has_single || (range.range.id == 0) != self.node.inbox.has_moved();
        let ranges = diagnosis.ranges.iter().filter(is_used).map(range).collect();
        StoreStatus { name: name.to_owned(), ranges, tolerates: diagnosis.tolerates, balancers }
    }

    /// Evicts a node: all nodes treat it as dead until it is restarted. Refuses to take the majority from a store
    /// or from a standby region that the active one needs, unless `force` is true.
    pub(super) async fn evict(&self, ToEvict { node: id, force }: ToEvict) -> Result<EvictedNode, AskError> {
        let node = node_id(&id).map_err(AskError::Refused)?;
        let Some(status) = &self.status else {
            return Err(AskError::conflict("this node runs alone, and a node can't evict itself"));
        };
        let broken = status.would_break_without(node);
        if !broken.is_empty() && !force {
            let why = format!("without node {node}, these stores would lose their majority: {}", broken.join("; "));
            return Err(AskError::Status(StatusCode::PRECONDITION_FAILED, why));
        }
        if let Some(why) = status.lacks_lease_without(node).filter(|_| !force) {
            return Err(AskError::Status(StatusCode::PRECONDITION_FAILED, format!("without node {node}, {why}")));
        }
        // The address of the node is unknown once the node is evicted and forgotten.
        let name = status.name_of(node);
        status.evict(node).await.map_err(AskError::conflict)?;
        warn!(%node, "node {name} was evicted by an operator; restart that node to let it join the cluster again");
        Ok(EvictedNode { evicted: id, name })
    }
}
