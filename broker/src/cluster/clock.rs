//! Gives all nodes of a cluster the same time.
//!
//! Sessions, messages and wills are stored with times, and other nodes decide later whether they have expired. So each
//! node asks all others for their time and uses the median. Two nodes outvote a third one that starts with a wrong
//! clock. A wall clock that is set while its node runs has no effect, see [`RunningClock`].

use super::known_nodes::{KnownNodesFile, LastSeen};
use base_cluster::Members;
use base_rpc::{Handler, Lane, Mesh, Reply, Rpc, Service};
use base_types::{Clock, NodeId, NodeRun};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use hermod_data_path::machine::clock::RunningClock;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

/// Time between two comparisons with the clocks of all nodes. When a node joins or leaves, the clocks are compared at
/// once.
const EVERY: Duration = Duration::from_secs(5);
/// Time until the next comparison of the clocks if fewer than two other nodes answered.
const AGAIN: Duration = Duration::from_millis(500);
/// Time limit for the answer of a node with its time. A later answer would be too inexact.
const DEADLINE: Duration = Duration::from_millis(500);
/// Maximum difference of two clocks that count as equal, in milliseconds.
const CLOSE: i64 = 2_000;
/// Smallest correction of this node's time, in milliseconds.
const STEP: i64 = 50;
/// Longest downtime that a starting node believes without asking, in milliseconds. Its clock can be ahead by as much.
const TRUSTED_DOWNTIME: i64 = 60_000;
/// Time for which a starting node waits for another one to confirm a longer downtime.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(3);
/// Time by which a node must be older than a starting one to decide alone, in milliseconds.
const ESTABLISHED: i64 = 10_000;

/// Clock readings of a node, in milliseconds. The answers of several nodes arrive at different moments. To compare
/// them, the asking node converts all but `age` to the moment at which it was started itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Reading {
    /// Time that the node uses for sessions, messages and wills, since 1970.
    epoch: i64,
    /// Wall clock of the node's machine, since 1970.
    wall: i64,
    /// Time for which the node had run when it answered.
    age: i64,
    /// Wall clock of most nodes, since 1970, if the node knows it. Release 0.3.0 does not tell it.
    common: Option<i64>,
}

impl Reading {
    fn of(clock: &RunningClock) -> Self {
        let running = clock.running();
        Self { epoch: clock.epoch(), wall: clock.own_wall() - running, age: running, common: clock.common_wall() }
    }
}

/// Answers other nodes that ask for the time of this node.
pub(crate) fn serve(clock: &Arc<RunningClock>, mesh: &dyn Mesh) {
    mesh.serve(Service::CLOCK, Arc::new(ClockService(Arc::clone(clock))));
}

/// Corrects the clocks of a starting node, if it has been down for long by its own account, or its wall clock has gone
/// back. Call it before the stores open: the only voter of a range would expire sessions at once, and the API would
/// accept expired tokens.
pub(crate) async fn confirm_downtime(clock: &Arc<RunningClock>, rpc: &Arc<Rpc>, data_dir: &Path) {
    let own = Reading::of(clock);
    if clock.downtime().max(own.epoch - own.wall) > TRUSTED_DOWNTIME {
        let known = KnownNodesFile::open(data_dir).nodes().all();
        let peers = known.values().filter(|node| node.addr.port() != 0 && node.last_seen != LastSeen::Gone);
        let peers = peers.inspect(|node| rpc.set_peer(node.run, node.addr)).map(|node| node.run.node);
        adopt_first_answers(clock, &(Arc::clone(rpc) as _), peers.collect()).await;
    }
}

async fn adopt_first_answers(clock: &Arc<RunningClock>, mesh: &Arc<dyn Mesh>, peers: Vec<NodeId>) {
    let deadline = Instant::now() + CONFIRMED_WITHIN;
    while !peers.is_empty() && Instant::now() < deadline {
        let mut readings = ask(clock, mesh, peers.clone()).await;
        let own = Reading::of(clock);
        // A single node that is starting too may be the one with the wrong clock.
        if readings.len() > 1 || readings.iter().any(|it| it.age > own.age + ESTABLISHED) {
            clock.set_common_wall(common_wall(&own, false, &readings));
            readings.push(own);
            return clock.set_epoch(common_epoch(&readings).unwrap_or(own.epoch));
        }
        tokio::time::sleep(AGAIN).await;
    }
}

/// Keeps the time of this node at the median of all nodes' times, until `stop` is cancelled.
pub(crate) async fn follow(
    clock: Arc<RunningClock>,
    mesh: Arc<dyn Mesh>,
    mut members: watch::Receiver<Arc<Members>>,
    stop: CancellationToken,
) {
    let at_start = Reading::of(&clock);
    let mut was_wrong = log_difference(at_start.common.map_or(0, |common| at_start.wall - common), false);
    loop {
        let now = Arc::clone(&members.borrow_and_update());
        let peers: Vec<_> = now.live_peers().map(|member| member.run.node).collect();
        let more = peers.len() > 1;
        let mut readings = ask(&clock, &mesh, peers).await;
        let own = Reading::of(&clock);
        let is_complete = !more || readings.len() > 1;
        // A node that has just started takes the result from any peer, without waiting for a hanging one.
        if is_complete || own.common.is_none() {
            let common = common_wall(&own, was_wrong, &readings);
            clock.set_common_wall(common);
            was_wrong = log_difference(common.map_or(0, |common| own.wall - common), was_wrong);
        }
        readings.push(own);
        let pause = if is_complete { EVERY } else { AGAIN };
        if let Some(epoch) = common_epoch(&readings)
            && (epoch - clock.epoch()).abs() >= STEP
        {
            clock.set_epoch(epoch);
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(pause) => {}
            changed = members.changed() => if changed.is_err() { return },
        }
    }
}

/// Logs when this machine's clock becomes wrong or right, and returns whether it is wrong.
fn log_difference(ahead: i64, was_wrong: bool) -> bool {
    let is_wrong = ahead.abs() > CLOSE;
    if is_wrong && !was_wrong {
        let (secs, way) = (ahead.abs() / 1000, if ahead > 0 { "ahead of" } else { "behind" });
        warn!(
            ahead_secs = ahead / 1000,
            "the clock of this machine is {secs} s {way} those of most nodes, so this node uses their time; check NTP"
        );
    } else if was_wrong && !is_wrong {
        info!("the clock of this machine agrees with those of most nodes again");
    }
    is_wrong
}

/// Asks other nodes for their time.
async fn ask(clock: &Arc<RunningClock>, mesh: &Arc<dyn Mesh>, peers: Vec<NodeId>) -> Vec<Reading> {
    let mut answers = JoinSet::new();
    for peer in peers {
        let asked = clock.running();
        let call = mesh.call(peer, Lane::Data, Service::CLOCK, Bytes::new(), DEADLINE);
        let clock = Arc::clone(clock);
        base_task::critical("clock request").spawn_in(&mut answers, async move {
            let mut answer = call.await.ok()?;
            // The node answered about half a round trip ago.
            let since = i64::midpoint(asked, clock.running());
            let time = i64::try_from(answer.try_get_u64().ok()?).ok()?;
            let (wall, age) = (answer.try_get_i64().ok()?, answer.try_get_i64().ok()?);
            let common = answer.try_get_i64().ok().map(|common| common - since);
            Some(Reading { epoch: time - since, wall: wall - since, age, common })
        });
    }
    let mut readings = Vec::new();
    while let Some(answer) = answers.join_next().await {
        readings.extend(answer.ok().flatten());
    }
    readings
}

fn median(values: impl Iterator<Item = i64>) -> i64 {
    let mut values: Vec<_> = values.collect();
    values.sort_unstable();
    values.get(values.len().saturating_sub(1) / 2).copied().unwrap_or(0)
}

/// Returns the time that all nodes should use. If there are only two nodes and they disagree, the one that has run for
/// longer is right, because sessions and messages were stored with its time.
fn common_epoch(readings: &[Reading]) -> Option<i64> {
    match readings {
        [] | [_] => None,
        [a, b] if (a.epoch - b.epoch).abs() > CLOSE => Some(if a.age > b.age { a.epoch } else { b.epoch }),
        all => Some(median(all.iter().map(|reading| reading.epoch))),
    }
}

/// Returns the wall clock of most nodes, or `None` if it is unknown.
///
/// Only three clocks can outvote one. With fewer, an earlier result stays in force, so that the failure of one node
/// doesn't bring back the wrong clock of another. `was_wrong` tells whether the own clock differed from that result.
fn common_wall(own: &Reading, was_wrong: bool, others: &[Reading]) -> Option<i64> {
    let agrees = |wall: i64| (wall - own.wall).abs() <= CLOSE;
    let middle = || median(others.iter().chain([own]).map(|reading| reading.wall));
    match others {
        // A clock that was right may have been corrected since, for example after a suspension.
        [] => own.common.map(|common| if was_wrong && !agrees(common) { common } else { own.wall }),
        [other] => own.common.or(other.common).map(|common| if agrees(other.wall) { middle() } else { common }),
        _ => Some(middle()),
    }
}

struct ClockService(Arc<RunningClock>);

impl Handler for ClockService {
    fn handle(&self, _: NodeRun, _: Bytes, reply: Reply) {
        let mut answer = BytesMut::with_capacity(32);
        answer.put_u64(self.0.wall().0);
        answer.put_i64(self.0.own_wall());
        answer.put_i64(self.0.running());
        if let Some(common) = self.0.common_wall() {
            answer.put_i64(common + self.0.running());
        }
        reply.send(answer.freeze());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base_cluster::{Member, MemberState};
    use base_rpc::MemHub;
    use base_types::Incarnation;
    use hermod_data_path::machine::clock::Calendar;
    use hermod_data_path::testing::{Wrong, until};
    use std::sync::atomic::Ordering;
    use std::time::Instant;

    const HOUR: i64 = 3_600_000;

    fn start(hub: &MemHub, own: &[Arc<Wrong>]) -> Vec<Arc<RunningClock>> {
        let all = Vec::from_iter(0..own.len());
        own.iter().enumerate().map(|(at, wrong)| start_one(hub, at, wrong, &all)).collect()
    }

    /// Starts the node with the index `at`, which takes the nodes `alive` for alive.
    fn start_one(hub: &MemHub, at: usize, wrong: &Arc<Wrong>, alive: &[usize]) -> Arc<RunningClock> {
        let run = |at: usize| NodeRun { node: NodeId(at as u64 + 1), incarnation: Incarnation(1) };
        let member = |at: usize| {
            let addr = ([127, 0, 0, 1], 1).into();
            (run(at).node, Member { run: run(at), addr, state: MemberState::Alive, rpc: None })
        };
        let nowhere = tempfile::tempdir().unwrap();
        let mesh = Arc::new(hub.enter(run(at)));
        let clock = RunningClock::open(Arc::clone(wrong) as Arc<dyn Clock>, nowhere.path());
        serve(&clock, &*mesh);
        let members = Members { me: run(at).node, nodes: alive.iter().copied().map(member).collect() };
        let (sender, members) = watch::channel(Arc::new(members));
        let running = follow(Arc::clone(&clock), mesh, members, CancellationToken::new());
        tokio::spawn(async move { (running.await, sender) });
        clock
    }

    /// Returns the difference of a clock from the right time.
    fn error(clock: &dyn Clock, right: &Wrong) -> i64 {
        let time = clock.wall().0 as i64;
        let wrong = right.1.swap(0, Ordering::Relaxed);
        let error = time - right.wall().0 as i64;
        right.1.store(wrong, Ordering::Relaxed);
        error.abs()
    }

    #[tokio::test]
    async fn a_wrong_clock_is_outvoted_and_clocks_that_are_set_later_change_nothing() {
        const MINUTE: i64 = 60_000;
        for wrong in [HOUR, -HOUR] {
            let begin = Instant::now();
            let own = [Wrong::by(begin, 0), Wrong::by(begin, 30), Wrong::by(begin, wrong)];
            let hub = MemHub::default();
            let clocks = start(&hub, &own);
            let all_right = || clocks.iter().zip(&own).all(|(clock, own)| error(&**clock, own) < MINUTE);
            until("all are right", all_right).await;
            let dates: Vec<_> = clocks.iter().map(|clock| Calendar(Arc::clone(clock))).collect();
            until("all have the right date", || dates.iter().zip(&own).all(|(date, own)| error(date, own) < MINUTE))
                .await;
            own.iter().for_each(|own| own.1.store(-wrong, Ordering::Relaxed));
            assert!(all_right());
            // Another node asks all three.
            let mesh: Arc<dyn Mesh> = Arc::new(hub.enter(NodeRun { node: NodeId(9), incarnation: Incarnation(1) }));
            let readings = loop {
                let readings = ask(&clocks[0], &mesh, (1..=3).map(NodeId).collect()).await;
                if readings.len() == 3 {
                    break readings;
                }
            };
            assert!((common_epoch(&readings).unwrap() - clocks[0].epoch()).abs() < MINUTE);
        }
    }

    #[tokio::test]
    async fn a_node_that_starts_with_a_wrong_clock_does_not_wait_for_a_silent_peer() {
        let (begin, hub) = (Instant::now(), MemHub::default());
        let clocks = start(&hub, &[0, 0, 0].map(|error| Wrong::by(begin, error)));
        until("the clocks are compared", || clocks[0].common_wall().is_some()).await;
        let wrong = Wrong::by(begin, HOUR);
        let date = Calendar(start_one(&hub, 3, &wrong, &[0, 3, 9]));
        until("the node has the right date", || error(&date, &wrong) < HOUR / 2).await;
    }

    #[tokio::test]
    async fn a_long_downtime_is_outvoted_by_two_nodes_but_not_by_one_that_is_starting_too() {
        let (begin, hub, directory) = (Instant::now(), MemHub::default(), tempfile::tempdir().unwrap());
        let (right, stop) = (Wrong::by(begin, 0), CancellationToken::new());
        let _others = start(&hub, &[0, 0].map(|error| Wrong::by(begin, error)));
        stop.cancel();
        RunningClock::open(Arc::clone(&right) as _, directory.path()).run(stop).await;
        let mesh: Arc<dyn Mesh> = Arc::new(hub.enter(NodeRun { node: NodeId(3), incarnation: Incarnation(1) }));
        for (peers, hours) in [([1, 2], 0), ([1, 9], 1)] {
            let clock = RunningClock::open(Wrong::by(begin, HOUR) as _, directory.path());
            assert!(clock.downtime() > TRUSTED_DOWNTIME);
            adopt_first_answers(&clock, &mesh, peers.map(NodeId).to_vec()).await;
            let errors = [error(&*clock, &right), error(&Calendar(clock), &right)];
            assert_eq!(errors.map(|error| (error + HOUR / 2) / HOUR), [hours; 2]);
        }
    }

    fn dated(wall: i64, common: Option<i64>) -> Reading {
        Reading { epoch: 0, wall, age: 0, common }
    }

    #[test]
    fn an_outvoted_clock_stays_outvoted_while_other_nodes_are_down() {
        let (right, wrong, restarted) = (dated(0, Some(0)), dated(HOUR, Some(0)), dated(HOUR, None));
        assert_eq!(common_wall(&wrong, true, &[right]), Some(0));
        assert_eq!(common_wall(&wrong, true, &[]), Some(0));
        assert_eq!(common_wall(&right, false, &[]), Some(0), "the others will ask for it after their restart");
        assert_eq!(common_wall(&restarted, false, &[right]), Some(0));
        assert_eq!(common_wall(&right, false, &[restarted]), Some(0));
        assert_eq!(common_wall(&dated(0, None), false, &[wrong]), Some(0));
    }

    #[test]
    fn a_single_clock_outvotes_no_other_and_corrected_clocks_count_again() {
        assert_eq!(common_wall(&dated(0, None), false, &[dated(HOUR, None)]), None);
        assert_eq!(common_wall(&dated(0, Some(HOUR)), true, &[dated(30, Some(HOUR))]), Some(0));
        assert_eq!(common_wall(&dated(30, Some(0)), true, &[]), Some(30));
        assert_eq!(common_wall(&dated(HOUR, Some(0)), false, &[]), Some(HOUR));
    }

    #[test]
    fn of_two_nodes_that_disagree_the_one_that_has_run_for_longer_is_right() {
        let reading = |epoch, age| Reading { epoch, wall: 0, age, common: None };
        assert_eq!(common_epoch(&[reading(5, 1)]), None);
        assert_eq!(common_epoch(&[reading(0, 9), reading(HOUR, 1)]), Some(0));
        assert_eq!(common_epoch(&[reading(0, 1), reading(HOUR, 9)]), Some(HOUR));
        assert_eq!(common_epoch(&[reading(10, 9), reading(0, 1)]), Some(0));
        assert_eq!(common_epoch(&[reading(HOUR, 9), reading(3, 1), reading(-HOUR, 1)]), Some(3));
    }
}
