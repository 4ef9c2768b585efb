//! The loop that runs the balancers of a store and carries out their commands. The simulator runs it too.

use crate::sessions::{self, SESSIONS};
use base_cluster::Cluster;
use base_kv::{ExecuteError, Host};
use base_kv_api::RangeId;
use base_kv_api::balance::{Command, Decision, Landscape};
use base_kv_api::recovery::{RecoveryReport, Survey};
use base_kv_balance::{Controller, ProblemKind, diagnose};
use inbox_store::InboxStore;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

/// Time limit for a command, such as a change of a range's members, which needs a quorum.
const COMMAND_DEADLINE: Duration = Duration::from_secs(30);
/// Time after which the balancers decide again even if no change was reported. Some changes are not reported, for
/// example that a learner has caught up.
const DECIDE_AGAIN: Duration = Duration::from_millis(500);
/// Pause of the balancers after one of them has panicked, so that its panics do not fill the log.
const AFTER_PANIC: Duration = Duration::from_secs(10);
/// Pause after a command, so that the next decision sees its effect.
const AFTER_COMMAND: Duration = Duration::from_millis(20);
/// After a decision without a command, the balancers rest for this multiple of the time that it has taken.
const REST_FACTOR: u32 = 100;
/// Interval at which callers should call [`Balancing::survey_lost_ranges`].
pub const SURVEY_EVERY: Duration = Duration::from_secs(1);
/// Maximum age at which a survey still counts.
const SURVEY_HOLDS: Duration = Duration::from_secs(5);

/// The surroundings in which the balancers of a store run.
pub trait Setting {
    /// Returns the state of all nodes and replicas, or `None` while the balancers have to rest.
    fn observe(&self) -> Option<Landscape>;

    /// Completes when the balancers have to decide again for a reason other than gossip or the replicas.
    fn woken(&self) -> impl Future<Output = ()>;

    /// Returns why this node must not carry out a command.
    fn objection(&self, command: &Command) -> Option<String>;

    /// Receives the report of a recovery that a balancer has ordered.
    fn recovered(&self, report: RecoveryReport);

    /// Runs after each decision, and after its command.
    fn decided(&self);
}

/// The balancers of one store on this node.
pub struct Balancing {
    store: &'static str,
    host: Arc<Host>,
    inbox: Arc<InboxStore>,
    pub controller: Mutex<Controller>,
    /// Time from which the balancers count.
    pub start: Instant,
    /// Latest answers of the members of ranges that have no quorum, each with its time.
    surveys: Mutex<Vec<(Survey, Instant)>>,
}

impl Balancing {
    pub fn new(store: &'static str, host: Arc<Host>, inbox: Arc<InboxStore>, controller: Controller) -> Self {
        Self {
            store,
            host,
            inbox,
            controller: Mutex::new(controller),
            start: Instant::now(),
            surveys: Mutex::default(),
        }
    }

    /// Lets the balancers decide after each change. Never returns.
    pub async fn run(&self, cluster: &Cluster, setting: &impl Setting) {
        let (mut members, mut facts, mut replicas) = (cluster.members(), cluster.facts(), self.host.changes());
        let mut pause = Duration::ZERO;
        loop {
            tokio::select! {
                _ = replicas.changed() => {}
                _ = members.changed() => {}
                _ = facts.changed() => {}
                () = setting.woken() => {}
                () = sleep(pause) => {}
            }
            pause = self.decide(setting).await;
            setting.decided();
        }
    }

    /// Asks the balancers for a command, and carries it out. Returns the time after which they should decide again.
    async fn decide(&self, setting: &impl Setting) -> Duration {
        let began = Instant::now();
        let Some(landscape) = setting.observe() else { return rest(began, DECIDE_AGAIN).await };
        // A balancer can be the code of a user. Clients are served without balancers too.
        let decide = || self.controller.lock().next(self.start.elapsed(), &landscape).0;
        let Ok(decision) = base_task::isolated("balancer").catch(decide) else {
            sleep(AFTER_PANIC).await;
            return Duration::ZERO;
        };
        let command = match decision {
            Decision::Idle => return rest(began, DECIDE_AGAIN).await,
            Decision::WakeAfter(after) => return rest(began, after.min(DECIDE_AGAIN)).await,
            Decision::Now(command) => command,
        };
        let outcome = match setting.objection(&command) {
            Some(why) => Err(why),
            None => match timeout(COMMAND_DEADLINE, self.execute(setting, command)).await {
                Ok(outcome) => outcome.map_err(|error| error.to_string()),
                Err(_) => Err(format!(
                    "the command was not done within {} s; the range may still carry it out",
                    COMMAND_DEADLINE.as_secs()
                )),
            },
        };
        self.controller.lock().settled(self.start.elapsed(), outcome);
        AFTER_COMMAND
    }

    async fn execute(&self, setting: &impl Setting, command: Command) -> Result<(), ExecuteError> {
        debug!(store = self.store, "this node carries out a command of a balancer of store {}: {command}", self.store);
        match command {
            Command::Recover(order) => self.host.recover(self.store, order).await.map(|it| setting.recovered(it)),
            command if self.store == SESSIONS => sessions::execute(&self.host, &self.inbox, command).await,
            command => self.host.execute(self.store, command).await,
        }
    }

    /// Calls `survey` for each range that has no quorum according to gossip, even if an earlier survey has shown one.
    /// Returns whether there is such a range.
    pub async fn survey_lost_ranges<F>(&self, landscape: Landscape, voters: u32, survey: impl Fn(RangeId) -> F) -> bool
    where
        F: Future<Output = Result<Survey, ExecuteError>>,
    {
        let problems = diagnose(&Landscape { surveys: Vec::new(), ..landscape }, voters).problems;
        let lost = problems.iter().filter(|problem| matches!(problem.kind, ProblemKind::NoMajority { .. }));
        let (lost, mut surveys): (Vec<RangeId>, _) = (lost.filter_map(|problem| problem.range).collect(), Vec::new());
        for &range in &lost {
            match survey(range).await {
                Ok(survey) => surveys.push((survey, Instant::now())),
                Err(error) => {
                    debug!(store = self.store, %range, %error, "can't ask the members of a range for their state")
                }
            }
        }
        *self.surveys.lock() = surveys;
        !lost.is_empty()
    }

    /// Returns the surveys for [`Landscape::surveys`].
    pub fn recent_surveys(&self) -> Vec<Survey> {
        self.surveys.lock().iter().filter(|(_, at)| at.elapsed() < SURVEY_HOLDS).map(|(it, _)| it.clone()).collect()
    }
}

/// Waits after a decision that has begun at `began`, and returns what is left of the `pause` until the next one. Each
/// change in gossip causes a decision. Without this wait, they would take the thread from Raft on a busy machine.
async fn rest(began: Instant, pause: Duration) -> Duration {
    let rest = (REST_FACTOR * began.elapsed()).min(pause);
    if !rest.is_zero() {
        sleep(rest).await;
    }
    pause - rest
}
