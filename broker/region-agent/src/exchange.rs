//! Exchanges the record. Gossip brings it to all nodes. Calls once a second prove that a node has stored it, and their
//! answers grant leases and report the progress of a promotion.

use crate::agent::{Agent, Site};
use crate::{ROUTES, STORES};
use base_kv::Precedence;
use base_kv_api::balance::{Liveness, NodeView, RegionState, Role};
use base_region::{Census, Event, Member, Phase, Record, Report, Reports, Term};
use base_rpc::{Lane, Reply, Service};
use base_types::{NodeId, NodeRun};
use bytes::Bytes;
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tracing::debug;

/// Gossip key of the record.
pub(crate) const RECORD: &str = "region-record";
const GOSSIP_INTERVAL: Duration = Duration::from_millis(250);
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of the rounds during a promotion, and the shortest one otherwise.
const SHORT_INTERVAL: Duration = Duration::from_millis(100);
/// Time limit for an answer, so that a node that hangs does not delay the leases of the others for long.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// A call whose record has to be stored before it is answered.
pub(crate) type Call = (Record, Reply);

fn encode(value: &impl serde::Serialize) -> Bytes {
    // Records and reports always encode.
    serde_json::to_vec(value).unwrap_or_default().into()
}

impl Agent {
    pub(crate) fn serve(self: &Arc<Self>) {
        let agent = Arc::downgrade(self);
        let handler = move |_: NodeRun, body: Bytes, reply: Reply| {
            let Some((agent, record)) = agent.upgrade().zip(serde_json::from_slice::<Record>(&body).ok()) else {
                return;
            };
            if agent.with_record(|own| *own == record) {
                reply.send(encode(&agent.report()));
            } else {
                drop(agent.calls.0.try_send((record, reply)));
            }
        };
        self.parts.mesh.serve(Service::REGIONS, Arc::new(handler));
    }

    pub(crate) async fn answer_calls(&self) {
        let Some(mut calls) = self.calls.1.lock().take() else { return };
        while let Some((record, reply)) = calls.recv().await {
            if self.observe(Event::Told(&record)).await {
                reply.send(encode(&self.report()));
            }
        }
    }

    fn report(&self) -> Report {
        let (region, holdings) = (self.parts.region.clone(), self.holdings());
        let space = self.parts.host.space_for_copies();
        let machine = self.machine.borrow();
        let plan = &machine.record().plan;
        let has_all_voters = plan.active == region && plan.phase != Phase::Moving;
        let lag = if has_all_voters { Some(0) } else { self.lags.of_own_region() };
        let mut report = machine.report(self.now(), region, lag, holdings);
        report.space = space;
        report.trouble.clone_from(&self.trouble.lock());
        report
    }

    /// Sends the record to these nodes, and returns the reports that arrive in time, with this node's own.
    pub(crate) async fn call(&self, nodes: BTreeSet<Member>) -> Reports {
        self.send(self.with_record(encode), nodes).await
    }

    /// Like [`Self::call`], with a record that this node has not stored.
    pub(crate) async fn offer(&self, record: &Record, nodes: BTreeSet<Member>) -> Reports {
        self.send(encode(record), nodes).await
    }

    async fn send(&self, body: Bytes, mut nodes: BTreeSet<Member>) -> Reports {
        nodes.remove(&self.me());
        let call = async |node: Member| {
            let answer =
                self.parts.mesh.call(NodeId(node.0), Lane::Data, Service::REGIONS, body.clone(), ANSWER_TIMEOUT);
            Some((node, serde_json::from_slice(&answer.await.ok()?).ok()?))
        };
        let mut reports: Reports = join_all(nodes.into_iter().map(call)).await.into_iter().flatten().collect();
        reports.insert(self.me(), self.report());
        reports
    }

    /// Returns whether a node answers now. Nodes of release 0.3.0 never do.
    pub async fn reaches(&self, node: NodeId) -> bool {
        self.call([Member(node.0)].into()).await.contains_key(&Member(node.0))
    }

    pub(crate) async fn keep_calling(&self, site: &impl Site) {
        loop {
            let pause = sleep(ROUND_INTERVAL);
            if self.with_record(Record::is_in_use) {
                self.round(site).await;
            }
            sleep(SHORT_INTERVAL).await;
            if self.with_record(|record| record.promoting().is_none()) {
                tokio::select! {
                    () = pause => {}
                    () = self.hurry.notified() => {}
                }
            }
        }
    }

    async fn round(&self, site: &impl Site) {
        let (mut peers, mut census) = (self.machine.borrow().peers(), None);
        let leads = self.parts.host.replicas(ROUTES).iter().any(|replica| replica.role == Role::Leader);
        if leads && self.with_record(|record| record.plan.active.is_some() && record.promoting().is_none()) {
            let members = self.parts.cluster.members().borrow().clone();
            peers.extend(members.live_peers().map(|member| Member(member.run.node.0)));
            census = self.census(site);
        }
        let asked_at = self.now();
        let reports = self.call(peers).await;
        self.observe(Event::Round { asked_at, reports: &reports, census: census.as_ref() }).await;
        self.note_progress(&reports);
    }

    fn census(&self, site: &impl Site) -> Option<Census> {
        let mut census = Census { of_version: self.with_record(|record| record.plan.version), ..Census::default() };
        for store in STORES {
            let nodes = site.landscape(store)?.nodes;
            let is_far = |node: &NodeView| node.region == RegionState::Standby && node.region_name().is_some();
            let replicas = nodes.values().filter(|node| node.liveness == Liveness::Alive).flat_map(|it| &it.replicas);
            let mut voters = replicas.flat_map(|replica| replica.voters.values());
            census.has_far_voters |= voters.any(|home| nodes.get(home).is_some_and(is_far));
            let gone = nodes.iter().filter(|(_, node)| matches!(node.liveness, Liveness::Removed(_)));
            census.gone.extend(gone.map(|(id, _)| Member(id.0)));
        }
        Some(census)
    }

    /// Shares the record by gossip, and takes over newer ones from other nodes and from the committed plan.
    pub(crate) async fn follow_gossip(&self, site: &impl Site) {
        let (cluster, mut changes) = (&self.parts.cluster, self.machine());
        let (mut published, mut seen, mut seen_in) = (Record::default(), BTreeMap::new(), 0);
        loop {
            self.follow_lineage(site).await;
            let lineage = self.with_record(|record| record.lineage);
            if std::mem::replace(&mut seen_in, lineage) != lineage {
                seen.clear();
            }
            let facts = cluster.facts().borrow().clone();
            for (node, bytes) in facts.iter().filter_map(|node| Some((node.run().node, node.get(RECORD)?))) {
                let record = (seen.get(&node) != Some(bytes)).then_some(bytes);
                if let Some(record) = record.and_then(|bytes| serde_json::from_slice(bytes).ok())
                    && self.observe(Event::Told(&record)).await
                {
                    seen.insert(node, bytes.clone());
                }
            }
            seen.retain(|node, _| facts.of(*node).is_some());
            self.follow_committed(site).await;
            let record = changes.borrow_and_update().record().clone();
            if !record.is_in_use() && published.is_in_use() {
                cluster.retract(RECORD);
            } else if record.is_in_use()
                && record != published
                && let Err(error) = cluster.publish(RECORD, encode(&record))
            {
                debug!(%error, "can't share the region record by gossip, so other nodes get it only by calls");
            }
            published = record;
            drop(timeout(GOSSIP_INTERVAL, changes.changed()).await);
        }
    }

    /// Takes over the committed plan. The node that has committed it may have failed before it told anybody.
    pub(crate) async fn follow_committed(&self, site: &impl Site) {
        if let Some(record) = site.committed().and_then(|plan| self.with_record(|record| record.with_plan(plan))) {
            self.observe(Event::Told(&record)).await;
        }
    }

    /// Starts a new record if this node has joined another cluster. Returns whether the record belongs to a cluster.
    pub(crate) async fn follow_lineage(&self, site: &impl Site) -> bool {
        let own = self.with_record(|record| record.lineage);
        match self.lineage(site) {
            Some(lineage) => lineage == own || self.observe(Event::Joined(lineage)).await,
            None => own != Record::default().lineage || self.with_record(Record::is_in_use),
        }
    }

    /// Returns the cluster of this node. Without a replica, it stays in its cluster while any live node does.
    fn lineage(&self, site: &impl Site) -> Option<u64> {
        self.parts.host.lineage(ROUTES).or_else(|| {
            let nodes = site.landscape(ROUTES)?.nodes;
            let replicas = nodes.values().filter(|node| node.liveness == Liveness::Alive).flat_map(|it| &it.replicas);
            let live: BTreeSet<u64> = replicas.filter(|it| !it.voters.is_empty()).map(|it| it.range.lineage).collect();
            let own = self.with_record(|record| record.lineage);
            // During a promotion, the replicas of the own cluster are frozen, and gossip does not show them.
            let stays = live.contains(&own) || self.with_record(|record| record.promoting().is_some());
            live.first().copied().filter(|_| !stays)
        })
    }

    /// Returns the precedence of this cluster, and of the other one to which `node` belongs.
    #[must_use]
    pub fn precedence_beside(&self, node: NodeId) -> [Precedence; 2] {
        let rank = |record: &Record| match record.term {
            _ if !record.is_in_use() => Precedence::None,
            term if term == Term::default() => Precedence::ActiveRegion,
            term => Precedence::Promoted(term),
        };
        let theirs = self.parts.cluster.facts().borrow().get(node, RECORD).cloned();
        let theirs: Option<Record> = theirs.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        [self.with_record(rank), theirs.as_ref().map(rank).unwrap_or_default()]
    }
}
