//! The loop that runs the balancers of a store and carries out their commands. The simulator runs it too.

use crate::sessions::{self, SESSIONS};
use base_cluster::Cluster;
use base_kv::{ExecuteError, Host};
use base_kv_api::RangeId;
use base_kv_api::balance::{Command, Decision, Landscape, RegionState};
use base_kv_api::recovery::{RecoveryReport, Survey};
use base_kv_balance::{Controller, ProblemKind, diagnose};
use inbox_store::{Division, InboxStore};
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
        let Some(mut landscape) = setting.observe() else { return rest(began, DECIDE_AGAIN).await };
        // A node whose labels are unknown may be in the active region.
        let known = landscape.nodes.iter().filter(|(_, node)| node.region_name().is_some());
        let standby = known.filter(|(_, node)| node.region == RegionState::Standby);
        self.host.set_standby_nodes(standby.map(|(id, _)| *id).collect());
        refuse_unsealed(&mut landscape, |id| self.inbox.replica_lacks_copies(id));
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

/// Keeps the balancers from recovering one of eight ranges from a replica on this node that `lacks_copies` of its
/// sessions, because the range would continue empty. This node may not know yet whether the move has ended. If it has
/// not, the single range gives it up, so the range needs no recovery.
fn refuse_unsealed(landscape: &mut Landscape, lacks_copies: impl Fn(u64) -> bool) {
    if landscape.store != SESSIONS {
        return;
    }
    let me = landscape.me;
    // A complete Raft log has all copies, even if the replica has not applied them yet.
    for survey in landscape.surveys.iter_mut().filter(|survey| survey.refusal.is_none() && !survey.complete) {
        let is_here = survey.members.iter().any(|member| Some(member.replica) == survey.best && member.node == me);
        if is_here && Division::Spread.ranges().contains(&survey.range.id) && lacks_copies(survey.range.id) {
            let why = "its surviving replica never got its sessions from range 0; start another node of the range, or \
                       give up these sessions with `hermod recover`";
            survey.refusal = Some(why.to_owned());
        }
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

#[cfg(test)]
mod tests {
    use super::*;
    use base_kv_api::balance::{Balancer, Role};
    use base_kv_api::recovery::{Answer, Member, Standing};
    use base_kv_balance::{Recovery, RecoveryMode};
    use base_types::{Incarnation, NodeId, NodeRun};

    /// Returns the survey of a range of whose three voters only the one on node 1 is left.
    fn survey(id: u64) -> Survey {
        let standing = Standing {
            role: Role::Follower,
            term: 1,
            last: (1, 1),
            committed: 1,
            working: false,
            working_since: None,
            promised: None,
        };
        let member = |(id, answer): (u64, Answer)| Member { replica: id.into(), node: NodeId(id), votes: true, answer };
        Survey {
            range: RangeId { id, lineage: 1, epoch: 1 },
            config: 1,
            members: (1..).zip([Answer::Here(standing), Answer::Gone, Answer::Gone]).map(member).collect(),
            best: Some(1.into()),
            refusal: None,
            complete: false,
            lost_at_most: None,
            lost_probably: None,
        }
    }

    #[test]
    fn the_lossy_mode_recovers_all_ranges_except_those_that_would_continue_empty() {
        // Only the replica of range 9 has its sessions.
        let recovered = |surveys: Vec<Survey>| {
            let run = NodeRun { node: NodeId(1), incarnation: Incarnation(1) };
            let mut landscape = Landscape { surveys, ..Landscape::alone(run, SESSIONS, Vec::new()) };
            refuse_unsealed(&mut landscape, |id| id != 9);
            match Recovery::new(RecoveryMode::Lossy, Duration::ZERO).balance(Duration::ZERO, &landscape) {
                Decision::Now(Command::Recover(order)) => Some(order.range.id),
                _ => None,
            }
        };
        assert_eq!(recovered(vec![survey(8)]), None);
        assert_eq!(recovered(vec![survey(8), survey(9)]), Some(9));
        assert_eq!(recovered(vec![survey(0)]), Some(0));
        assert_eq!(recovered(vec![Survey { complete: true, ..survey(8) }]), Some(8));
    }
}
