//! Simulated node of a cluster. It runs the broker's code for gossip, for calls between nodes, for Raft and for the
//! stores. Its sockets, clocks and disk are simulated.

use crate::clock::SimClock;
use crate::ears::Ears;
use crate::history::Sum;
use crate::mutant::Mutant;
use crate::policy::{Policy, controller, meet};
use crate::regions::{Regions, Site};
use crate::world::{Desk, World};
use base_cluster::{Advertise, Cluster, ClusterOptions, Secret};
use base_kv::{Host, KvConfig, OpenError, Range, RangeSpec};
use base_kv_api::balance::ReplicaView;
use base_kv_api::recovery::Recovery;
use base_kv_api::{KvError, MutateError, RangeClient, Visit};
use base_kv_balance::BalancerError;
use base_rpc::net::UdpSocket;
use base_rpc::{Listen, Mesh, Rpc, RpcConfig, Security};
use base_types::{Clock, Message, NodeRun, TenantId, TopicName};
use dist_worker::api::Matches;
use dist_worker::{DistCoproc, DistWorker};
use hermod_data_path::balancing::Balancing;
use hermod_data_path::sim::{Broker, Events, Parts, follow_sessions, open_sessions};
use inbox_api::{InboxError, InsertOutcome, Origin};
use inbox_store::{Division, InboxConfig, InboxCoproc, InboxStore};
use region_agent::Agent;
use retain_store::{RetainConfig, RetainCoproc, RetainStore};
use simulated_net::Outcome;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

pub(crate) const STORES: [&str; 3] = ["dist", SESSIONS, "retain"];
pub(crate) const SESSIONS: &str = "inbox";
const PORT: u16 = 7000;
/// Time for which a message waits until its node has confirmed that it knows all subscription routes, as in the broker.
const TIMEOUT: Duration = Duration::from_secs(8);
/// Interval at which the leader of a store looks for routes and sessions that dead nodes left behind.
const REAP_EVERY: Duration = Duration::from_millis(500);
/// Time after its start at which a node removes the stream workers of nodes that it has not met, as in the broker.
const ABSENT_AFTER: Duration = Duration::from_secs(10);
const OBSERVE_EVERY: Duration = Duration::from_millis(20);

/// Running node of the simulated cluster.
pub(crate) struct Node {
    pub(crate) index: usize,
    pub(crate) run: NodeRun,
    pub(crate) world: Rc<World>,
    pub(crate) host: Arc<Host>,
    pub(crate) cluster: Cluster,
    pub(crate) dist: Arc<DistWorker>,
    pub(crate) inbox: Arc<InboxStore>,
    pub(crate) retain: Arc<RetainStore>,
    pub(crate) ears: Arc<Ears>,
    pub(crate) region: Option<Rc<Site>>,
    broker: Broker,
}

/// Returns the host name of the node with this index.
pub(crate) fn name(index: usize) -> String {
    format!("n{}", index + 1)
}

/// Runs the node with this index until it crashes.
pub(crate) async fn run(world: Rc<World>, index: usize) -> Outcome {
    let disk = &world.disks[index];
    let run = disk.start();
    let at = (Ipv4Addr::UNSPECIFIED, PORT);
    let rpc = Rpc::start(RpcConfig::new(run, "sim", Listen::Bind(at.into()), Security::Plain)).await?;
    let udp = UdpSocket::bind(at).await?;
    let clock: Arc<dyn Clock> = Arc::new(SimClock { wrong_by: Arc::clone(&world.wrong_clocks[index]) });
    let config = KvConfig {
        data_dir: disk.files(),
        log_entries: 150,
        ack_policy: world.ack_policy(),
        wait_for_voters: world.wait_for_voters(),
        unwritten_bytes: 4 << 10,
        ..KvConfig::default()
    };
    let mesh = Arc::clone(&rpc) as Arc<dyn Mesh>;
    let host = Arc::new(Host::open_simulated(config, mesh, Arc::clone(&clock), &disk.kv())?);
    let ranges: Vec<Range> = STORES.iter().map(|store| host.client(RangeSpec::whole(store))).collect();
    let client = |store: usize| Arc::new(ranges[store].clone()) as Arc<dyn RangeClient>;

    let (coproc, routes) = DistCoproc::new(run);
    host.register(RangeSpec::whole(STORES[0]), Box::new(coproc))?;
    let dist = Arc::new(DistWorker::new(client(0), routes));
    let (events, listener) = Events::new();
    let ears = Ears::new(listener);
    let inbox = sessions(&world, &host, run, &clock)?;
    inbox.listen(ears.clone());
    let (coproc, figures) = RetainCoproc::new();
    host.register(RangeSpec::whole(STORES[2]), Box::new(coproc))?;
    let retain = Arc::new(RetainStore::new(client(2), figures, Arc::clone(&clock), RetainConfig::default()));
    host.start().await?;

    let options = ClusterOptions {
        me: run,
        env: "sim".into(),
        advertise: Some(Advertise { host: name(index), port: PORT }),
        seeds: world.side(index).map(|seed| format!("{}:{PORT}", name(seed))).collect(),
        secrets: vec![Secret::new("simulated")],
        is_certified: false,
        timing_factor: 1,
        seed: Some(world.seed),
    };
    let cluster = Cluster::start(options, Arc::clone(&rpc), udp).await?;
    let parts = region_agent::Parts {
        host: Arc::clone(&host),
        inbox: Arc::clone(&inbox),
        cluster: cluster.clone(),
        mesh: Arc::clone(&rpc) as _,
        clock: Arc::clone(&clock),
        calendar: Arc::new(SimClock { wrong_by: Arc::default() }),
        region: Some(Regions::name_of(index).to_owned()),
    };
    let agent = world.regions.is_some().then(|| Agent::open(parts)).transpose()?;
    let policy = |store| -> Result<Policy, BalancerError> {
        let balancing = Balancing::new(store, Arc::clone(&host), Arc::clone(&inbox), controller(&world, store)?);
        let (host, cluster, agent, world) = (Arc::clone(&host), cluster.clone(), agent.clone(), Rc::clone(&world));
        Ok(Policy { store, host, cluster, balancing: Rc::new(balancing), agent, world, index, traced: Rc::default() })
    };
    let policies = [policy(STORES[0])?, policy(STORES[1])?, policy(STORES[2])?];
    for policy in policies.clone() {
        tokio::task::spawn_local(policy.clone().keep_publishing());
        tokio::task::spawn_local(policy.run());
    }
    tokio::task::spawn_local(meet(policies.to_vec()));
    if world.growth.is_some() {
        let (policy, inbox) = (policies[1].clone(), Arc::clone(&inbox));
        tokio::task::spawn_local(async move {
            follow_sessions(|| policy.landscape(), &policy.cluster, &policy.host, &inbox).await;
        });
    }
    let region = agent.map(|agent| Rc::new(Site { agent, policies, read: RefCell::default() }));
    region.iter().for_each(|site| drop(tokio::task::spawn_local(Rc::clone(site).run())));
    #[expect(clippy::disallowed_methods, reason = "a simulation is short, so the queue stays small")]
    let (desk, mut jobs): (Desk, _) = mpsc::unbounded_channel();
    let parts = Parts {
        clock,
        mesh: rpc,
        dist: Arc::clone(&dist),
        inbox: Arc::clone(&inbox),
        retain: Arc::clone(&retain),
        routes: client(0),
    };
    let broker = Broker::start(parts, events)?;
    let mine = Rc::clone(&world);
    let node = Node { index, run, world: mine, host, cluster, dist, inbox, retain, ears, region, broker };
    let node = Rc::new(node);
    tokio::task::spawn_local(Rc::clone(&node).observe());
    tokio::task::spawn_local(Rc::clone(&node).reap());
    world.trace(format_args!("node {} started as {run:?}", name(index)));
    if world.growth.is_some() {
        // As in the broker, a node accepts no clients until it knows where their sessions are.
        node.inbox.ready().await;
    }
    world.sit(index, desk);
    while let Some(job) = jobs.recv().await {
        tokio::task::spawn_local(job(Rc::clone(&node)));
    }
    Ok(())
}

/// Waits a moment for the answer of a leader. The error says why there is none.
async fn answered(asked: impl Future<Output = Result<(), MutateError>>) -> Result<(), String> {
    match timeout(Duration::from_millis(500), asked).await {
        Ok(answer) => answer.map_err(|error| error.to_string()),
        Err(_) => Err("no leader answers within 500 ms".to_owned()),
    }
}

/// Opens the replicas of the persistent sessions. Only a cluster that grows is prepared for eight ranges.
fn sessions(world: &World, host: &Host, run: NodeRun, clock: &Arc<dyn Clock>) -> Result<Arc<InboxStore>, OpenError> {
    let config = InboxConfig { readers: 0, ..InboxConfig::new(run.node) };
    if world.growth.is_some() {
        return open_sessions(host, &config, clock);
    }
    let (spec, (coproc, handle)) = (RangeSpec::whole(SESSIONS), InboxCoproc::new(config));
    host.register(spec, Box::new(coproc))?;
    Ok(InboxStore::start(Arc::new(host.client(spec)), handle, Arc::clone(clock)))
}

impl Node {
    /// Publishes a message as the broker does for a client, and returns when the message is stored in the queues of the
    /// persistent sessions.
    pub(crate) async fn publish(&self, message: Message, origin: Origin) -> Result<Vec<InsertOutcome>, InboxError> {
        if self.world.mutant != Some(Mutant::StaleRoutes)
            && timeout(TIMEOUT, self.broker.confirm_routes()).await.is_err()
        {
            return Err(InboxError::Unavailable { cause: "the routes were not confirmed in time".to_owned() });
        }
        if self.world.mutant == Some(Mutant::AcknowledgeBeforeCommit) {
            drop(self.broker.publish(message, origin));
            return Ok(Vec::new());
        }
        self.broker.publish(message, origin).await
    }

    /// Returns the hash and the number of entries of this node's replica of a range, after the replica has applied
    /// everything that was committed. Returns `None` if other nodes store this part of the sessions.
    pub(crate) async fn checksum(&self, spec: RangeSpec) -> Option<Sum> {
        let range = self.host.client(spec);
        if self.inbox.is_spread() && spec.store == SESSIONS && range.is_remote() {
            return None;
        }
        Some(Self::sum(&range).await)
    }

    async fn sum(range: &Range) -> Sum {
        range.linearize().await.map_err(|error| error.to_string())?;
        let (mut hash, mut count) = (DefaultHasher::new(), 0);
        let read = range.read(&mut |keys| {
            keys.scan(b""..&[0xff; 32], &mut |key, value| {
                hash.write_usize(key.len());
                hash.write(key);
                hash.write(value);
                count += 1;
                Visit::More
            })
        });
        read.map_err(|KvError { doing, cause }| format!("{doing}: {cause}"))?;
        Ok((hash.finish(), count))
    }

    /// Checks that every Raft group has all its voters and a leader that answers this node. The error names the
    /// problem.
    pub(crate) async fn is_well(&self, voters: usize) -> Result<(), String> {
        for store in STORES {
            let views = self.host.replicas(store);
            for ReplicaView { range, fault, voters: present, .. } in &views {
                if let Some(fault) = fault {
                    return Err(format!("store {store}, range {range}: {fault}"));
                }
                if present.len() < voters {
                    return Err(format!("store {store}, range {range}: only {} voters", present.len()));
                }
            }
            if store == SESSIONS && self.world.is_spread() {
                self.reaches_all_sessions().await?;
            } else if views.len() == 1 {
                let range = self.host.client(RangeSpec::whole(store));
                answered(range.linearize()).await.map_err(|why| format!("store {store}: {why}"))?;
            } else {
                return Err(format!("store {store}: {} replicas, not 1", views.len()));
            }
        }
        Ok(())
    }

    /// Checks that this node uses the eight ranges of the sessions, and that the leader of each answers.
    async fn reaches_all_sessions(&self) -> Result<(), String> {
        if !self.inbox.is_spread() {
            return Err("the sessions are not in eight ranges".to_owned());
        }
        for id in Division::Spread.ranges() {
            let answer = answered(self.inbox.linearize_range(id)).await;
            answer.map_err(|why| format!("store {SESSIONS}, range {id}: {why}"))?;
        }
        Ok(())
    }

    /// Recovers each store of two voters that has no majority, as an operator does with `hermod recover`.
    pub(crate) async fn recover(&self) {
        for store in STORES {
            for view in self.host.replicas(store) {
                let Ok(survey) = self.host.survey(store, view.range).await else { continue };
                // Both voters have everything that was acknowledged. A learner may lack some of it.
                if survey.refusal.is_some() || view.voters.len() != 2 || !view.voters.contains_key(&view.replica) {
                    continue;
                }
                let order = Recovery {
                    range: survey.range,
                    config: survey.config,
                    survivor: view.replica,
                    unreachable_are_lost: true,
                    complete_only: false,
                    known: BTreeMap::new(),
                };
                match self.host.recover(store, order).await {
                    Ok(report) => self.world.recovered(store, report, true),
                    Err(error) => {
                        self.world.trace(format_args!("store {store}: not recovered by an operator: {error}"))
                    }
                }
            }
        }
    }

    /// Stops the node normally, as the broker does after SIGTERM: other nodes take over the leaderships, all data is
    /// written to disk, and the node leaves the cluster.
    pub(crate) async fn shut_down(&self) {
        self.host.hand_over().await;
        let stopped = self.host.shutdown().await;
        self.cluster.leave().await;
        self.world.trace(format_args!("node {} has stopped: {stopped:?}", name(self.index)));
    }

    /// Records the role of each replica for the invariants and the trace.
    async fn observe(self: Rc<Self>) {
        let mut changes = self.host.changes();
        let mut before = BTreeMap::new();
        loop {
            tokio::select! {
                _ = changes.changed() => {}
                () = sleep(OBSERVE_EVERY) => {}
            }
            if let Some(percent) = self.inbox.spreading_percent() {
                self.world.saw_spreading(percent);
            }
            for store in STORES {
                for view in self.host.replicas(store) {
                    let now = (view.role, view.term, view.leader, view.config, view.fault.clone());
                    if before.get(&(store, view.replica)) != Some(&now) {
                        let (role, term, config) = (view.role, view.term, view.config);
                        let fault = view.fault.as_deref().unwrap_or_default();
                        let (id, node) = (view.range.id, self.run.node);
                        self.world.trace(format_args!(
                            "store {store}, range {id}, node {node}: {role:?}, term {term}, config {config} {fault}"
                        ));
                        before.insert((store, view.replica), now);
                    }
                    self.world.history.borrow_mut().saw(store, &view);
                }
            }
        }
    }

    /// Removes the routes to dead nodes, and marks the sessions of their clients as disconnected. Only the leader of
    /// each store does so.
    async fn reap(self: Rc<Self>) {
        let (mut members, start) = (self.cluster.members(), Instant::now());
        loop {
            tokio::select! {
                changed = members.changed() => if changed.is_err() { return },
                () = sleep(REAP_EVERY) => {}
            }
            let now = members.borrow_and_update().clone();
            let gone = |run: &NodeRun| *run != self.run && now.is_gone(*run);
            if self.dist.leads() {
                for (run, _) in self.dist.runs().into_iter().filter(|(run, _)| gone(run)) {
                    let outcome = self.dist.forget_run(run).await;
                    self.world.trace(format_args!("removed the routes to dead node {run:?}: {outcome:?}"));
                }
            }
            if self.inbox.leads()
                && self.region.as_ref().is_none_or(|site| site.agent.gate() != base_region::Gate::Closed)
            {
                for (run, _) in self.inbox.holders().into_iter().filter(|(run, _)| gone(run)) {
                    let outcome = self.inbox.detach_node(run).await;
                    self.world.trace(format_args!("disconnected the sessions of dead node {run:?}: {outcome:?}"));
                }
            }
            let is_absent = |run: NodeRun| start.elapsed() > ABSENT_AFTER && now.get(run.node).is_none();
            // A failure is repeated in the next round.
            let _ = self.inbox.streams().evict(|run| gone(&run) || is_absent(run)).await;
        }
    }

    /// Returns whether this node routes a topic to the persistent session of a client.
    pub(crate) fn leads_to(&self, topic: &TopicName, client: &str) -> bool {
        let mut matches = Matches::default();
        self.dist.matches(&TenantId::default(), topic, &mut matches);
        matches.inboxes.iter().any(|found| found.client.as_str() == client)
    }
}
