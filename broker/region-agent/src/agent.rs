//! Applies events to the state machine, one at a time.

use crate::commands::{CommandError, Waiting};
use crate::exchange::{Call, RECORD};
use crate::handovers::Handovers;
use crate::lag::Lags;
use crate::{LAYOUT, SESSIONS};
use base_cluster::Cluster;
use base_kv::Host;
use base_kv_api::KvError;
use base_kv_api::balance::Landscape;
use base_kv_api::recovery::RecoveryReport;
use base_region::{Committed, Effect, Event, Gate, Holding, Machine, Member, Millis, Record, Stored, Term};
use base_rpc::Mesh;
use base_types::Clock;
use inbox_store::InboxStore;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, mpsc, watch};
use tokio::time::Instant;
use tracing::{info, warn};

/// Number of calls with a new record that may wait for the disk. Further callers get no answer, and call again.
const WAITING_CALLS: usize = 64;

/// Services that the agent needs from the layers above it.
pub trait Site {
    /// Returns the state of all nodes and replicas of a store.
    fn landscape(&self, store: &str) -> Option<Landscape>;

    /// Returns the last plan that this node's replica of the routes has applied.
    fn committed(&self) -> Option<Committed>;

    /// Commits a plan in the range of the routes if it [follows](Committed::follows) the last one, and returns whether
    /// it did. The error says why the outcome is unknown.
    fn commit(&self, next: &Committed) -> impl Future<Output = Result<bool, String>>;

    /// Receives the report of a range that this node has promoted.
    fn promoted(&self, report: RecoveryReport);
}

/// Components of a node that its agent uses.
pub struct Parts {
    /// The replicas, and the disk for the state.
    pub host: Arc<Host>,
    /// The persistent sessions.
    pub inbox: Arc<InboxStore>,
    /// Gossip.
    pub cluster: Cluster,
    /// Calls to other nodes.
    pub mesh: Arc<dyn Mesh>,
    /// The clock of the stores.
    pub clock: Arc<dyn Clock>,
    /// The clock for recovery points, which operators compare with their own.
    pub calendar: Arc<dyn Clock>,
    /// The node's region label.
    pub region: Option<String>,
}

/// The region state machine of a node, with everything that drives it.
pub struct Agent {
    pub(crate) parts: Parts,
    start: Instant,
    /// Has only states that are on disk.
    pub(crate) machine: watch::Sender<Machine>,
    turn: Semaphore,
    /// Keeps two commands at this node from beginning different promotions in the same term.
    pub(crate) promoting: Semaphore,
    /// The latest effects, with the record that they refer to.
    pub(crate) due: watch::Sender<(Record, Vec<Effect>)>,
    /// Starts the next round early.
    pub(crate) hurry: Notify,
    pub(crate) calls: (mpsc::Sender<Call>, Mutex<Option<mpsc::Receiver<Call>>>),
    pub(crate) lags: Lags,
    pub(crate) handovers: Handovers,
    pub(crate) waiting: Mutex<Waiting>,
    /// Why the last effect of a promotion failed on this node.
    pub(crate) trouble: Mutex<Option<String>>,
}

impl Agent {
    /// Reads the state from the disk, and begins to answer other nodes. Call [`Agent::run`] next.
    ///
    /// # Errors
    /// Fails if the state can't be read.
    pub fn open(parts: Parts) -> Result<Arc<Self>, KvError> {
        let stored = parts.host.term_state()?.map(|bytes| serde_json::from_slice::<Stored>(&bytes)).transpose();
        let stored = stored.map_err(|error| KvError { doing: "read the region record", cause: error.to_string() })?;
        let machine = Machine::start(Member(parts.mesh.me().node.0), &LAYOUT, stored.unwrap_or_default(), 0);
        tell_sessions(&parts.inbox, &machine);
        let (calls, waiting_calls) = mpsc::channel(WAITING_CALLS);
        let agent = Arc::new(Self {
            parts,
            start: Instant::now(),
            machine: watch::Sender::new(machine),
            turn: Semaphore::new(1),
            promoting: Semaphore::new(1),
            due: watch::Sender::default(),
            hurry: Notify::new(),
            calls: (calls, Mutex::new(Some(waiting_calls))),
            lags: Lags::default(),
            handovers: Handovers::default(),
            waiting: Mutex::default(),
            trouble: Mutex::default(),
        });
        agent.serve();
        agent.guard_handovers();
        Ok(agent)
    }

    /// Drives the state machine. Never returns.
    pub async fn run(&self, site: &impl Site) {
        tokio::join!(
            self.answer_calls(),
            self.follow_gossip(site),
            self.keep_calling(site),
            self.run_effects(site),
            self.measure_lag(site),
            self.share_lag(site),
            self.confirm_handovers(site),
            self.answer_handovers(),
        );
    }

    /// Returns a receiver of the state. It changes with each renewed lease too.
    #[must_use]
    pub fn machine(&self) -> watch::Receiver<Machine> {
        self.machine.subscribe()
    }

    /// Calls `with` for the record, which must not change meanwhile.
    pub fn with_record<T>(&self, with: impl FnOnce(&Record) -> T) -> T {
        with(self.machine.borrow().record())
    }

    /// Returns whether this node may serve.
    #[must_use]
    pub fn gate(&self) -> Gate {
        self.machine.borrow().gate()
    }

    /// Returns the time that is left until the end of a lease from [`Self::gate`].
    #[must_use]
    pub fn left_until(&self, end: Option<Millis>) -> Duration {
        let left = end.and_then(|end| u64::try_from(end.saturating_sub(self.now())).ok());
        left.map(Duration::from_millis).unwrap_or_default()
    }

    /// Returns whether the balancers of a store have to rest. During a promotion they would replace frozen replicas. A
    /// node that knows of a record and sees no replica must not create the store again: its replicas are frozen or out
    /// of reach.
    #[must_use]
    pub fn holds_balancers(&self, landscape: &Landscape) -> bool {
        let is_empty = landscape.nodes.values().all(|node| node.replicas.is_empty());
        let knows_record = || self.parts.cluster.facts().borrow().iter().any(|node| node.get(RECORD).is_some());
        self.gate() == Gate::Closed || is_empty && (self.parts.host.term() != Term::default() || knows_record())
    }

    /// Applies the record to a landscape: labels nodes that gossip has forgotten, hides the replicas of nodes in
    /// earlier terms, and sets the active region. `term_of` returns the term in which a node has reported its replicas.
    pub fn amend(&self, landscape: &mut Landscape, term_of: impl Fn(base_types::NodeId) -> Term) {
        let machine = self.machine.borrow();
        let Record { term, plan, promotion, .. } = machine.record();
        let sources = promotion.iter().flat_map(|promotion| &promotion.copy.sources);
        // The ranges of a store share the upper half of their lineage. Other clusters have terms of their own.
        let is_ours = |lineage: u64| sources.clone().any(|source| source.holding.range.lineage >> 32 == lineage >> 32);
        for (id, node) in &mut landscape.nodes {
            if let Some(region) = plan.roster.get(&Member(id.0)).filter(|_| node.region_name().is_none() && !node.known)
            {
                node.labels.insert(base_kv_api::balance::REGION.to_owned(), region.clone());
            }
            if *id != landscape.me && promotion.is_some() && term_of(*id) < *term {
                node.replicas.retain(|replica| !is_ours(replica.range.lineage));
            }
        }
        if let Some(active) = &plan.active {
            landscape.set_active_region(active);
        }
    }

    pub(crate) fn me(&self) -> Member {
        Member(self.parts.mesh.me().node.0)
    }

    pub(crate) fn now(&self) -> Millis {
        Millis::try_from(self.start.elapsed().as_millis()).unwrap_or(Millis::MAX)
    }

    pub(crate) fn holdings(&self) -> Vec<Holding> {
        let mut holdings = self.parts.host.holdings();
        for holding in holdings.iter_mut().filter(|holding| holding.store == SESSIONS) {
            holding.part = self.parts.inbox.part_in_move(holding.range.id);
        }
        holdings
    }

    /// Takes a step, and returns when its state is on disk. If that fails, the step has not happened.
    pub(crate) async fn apply(&self, event: Event<'_>) -> Result<(), CommandError> {
        let _turn = self.turn.acquire().await;
        let before = self.machine.borrow().clone();
        let (next, effects) = before.step(self.now(), event)?;
        if next.stored() != before.stored() && (next.record().is_in_use() || before.record().is_in_use()) {
            // The types of the state always encode.
            let state = serde_json::to_vec(next.stored()).unwrap_or_default();
            self.parts.host.store_term(next.record().term, &state).await?;
            log_change(before.record(), next.record());
            self.hurry.notify_one();
        }
        tell_sessions(&self.parts.inbox, &next);
        if !effects.is_empty() {
            self.due.send_replace((next.record().clone(), effects));
        }
        if next != before {
            self.machine.send_replace(next);
        }
        Ok(())
    }

    /// Like [`Self::apply`], for an event that comes again.
    pub(crate) async fn observe(&self, event: Event<'_>) -> bool {
        let applied = self.apply(event).await;
        applied.inspect_err(|error| warn!(%error, "this node can't store the region record; check the disk")).is_ok()
    }
}

fn tell_sessions(inbox: &InboxStore, machine: &Machine) {
    let abandoned = machine.record().promotion.as_ref().and_then(|promotion| promotion.copy.abandoned_move());
    inbox.follow_promotion(machine.gate() == Gate::Closed, abandoned);
}

fn log_change(before: &Record, now: &Record) {
    let (term, region) = (now.term, now.plan.active.as_deref().unwrap_or("none"));
    let is_new_term = term != before.term && now.promotion.is_some();
    match (now.promoting(), before.promoting()) {
        (Some(_), _) if is_new_term => {
            warn!(%term, "region {region} is being promoted, so this node freezes its replicas and serves no clients");
        }
        (None, promoting) if is_new_term || promoting.is_some() && term == before.term => {
            warn!(%term, "region {region} was promoted, so this node archives its replicas of earlier terms");
        }
        _ if now.plan.active != before.plan.active => info!("the active region is now {region}"),
        _ => {}
    }
}
