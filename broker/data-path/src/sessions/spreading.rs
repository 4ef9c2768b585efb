//! Moves the persistent sessions of an existing cluster from their single range to several new ones.
//!
//! The single range commits each decision first: which ranges to create, and whether to give them up. Each node follows
//! these decisions. The leader of the single range makes them, and copies the sessions.

use super::SESSIONS;
use super::division::moves;
use base_kv::{ExecuteError, Host};
use base_kv_api::KvError;
use base_kv_api::balance::{Command, Landscape, Liveness, NodeView, RegionState, ReplicaView, Role, Room};
use inbox_api::InboxError;
use inbox_store::{Division, InboxStore, MovePhase};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

/// Interval at which this node checks whether it has to move the sessions. If another node fails while it moves them,
/// the clients wait until its successor has noticed this.
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Number of voters that each new range needs before it gets sessions.
const VOTERS: usize = 3;
/// Time for which the new ranges must have their voters. Their leaders and replicas first spread over the nodes.
const STABLE: Duration = Duration::from_secs(5);
/// Time after which the new ranges are given up if one of them has no leader.
const LEADERLESS_MAX: Duration = Duration::from_secs(15);
/// Time after which the new ranges are given up if they lack voters on nodes with room.
const UNREADY_MAX: Duration = Duration::from_secs(300);
/// Time in which the log indexes of all replicas arrive by gossip.
const GOSSIPED: Duration = Duration::from_secs(2);
/// Time after which the move ends although a standby region lags. That region then keeps using the single range.
const STANDBY_WAIT: Duration = Duration::from_secs(600);
/// Pause after a failure.
const TRY_AGAIN: Duration = Duration::from_secs(1);

/// Carries out a command of a balancer of the sessions. If the command creates ranges besides the single one, commits
/// that in the single range first.
///
/// # Errors
/// Fails for the reasons of [`Host::execute`], or if the single range has no majority or has decided otherwise.
pub(crate) async fn execute(host: &Host, inbox: &InboxStore, command: Command) -> Result<(), ExecuteError> {
    let ids = match command {
        Command::CreateRanges { ids } if !host.replicas(SESSIONS).is_empty() => ids,
        command => return host.execute(SESSIONS, command).await,
    };
    let failed = |error: InboxError| KvError { doing: "create ranges for the sessions", cause: error.to_string() };
    let creation = host.new_creation().await?;
    let attempt = inbox.choose_ranges(creation).await.map_err(failed)?;
    // The caller ends this wait if a later decision has replaced this one.
    while host.chosen(SESSIONS) != Some(creation) {
        sleep(LOOK_EVERY / 4).await;
    }
    host.create_chosen(SESSIONS, &ids, creation).await?;
    Ok(inbox.close_new_ranges(attempt, creation).await.map_err(failed)?)
}

/// Discards the replicas of all new ranges except those that the single range has chosen. Never returns.
pub(super) async fn keep_chosen_ranges(host: &Host, inbox: &InboxStore) {
    loop {
        if let Some(creation) = inbox.newly_chosen_ranges().await {
            match host.keep_only(SESSIONS, creation, |id| inbox.has_only_copies(id)).await {
                Ok(()) => inbox.use_chosen_ranges(creation),
                Err(error) => {
                    warn!(%error, "this node can't discard the copies of a failed move of the sessions: {error}");
                    sleep(TRY_AGAIN).await;
                }
            }
        }
        sleep(LOOK_EVERY).await;
    }
}

/// Moves the sessions when their new ranges are ready, and gives up a move that can't succeed. Never returns.
pub(super) async fn keep_moving(landscape: impl Fn() -> Landscape, host: &Host, inbox: &InboxStore) {
    let mut seen: Option<(Readiness, Instant)> = None;
    loop {
        sleep(LOOK_EVERY).await;
        let before = seen.take();
        // The landscape takes some work, so look first whether there is anything to do.
        let has_others = || host.replicas(SESSIONS).iter().any(|replica| replica.range.id != 0);
        let cause = match inbox.phase_to_lead() {
            Some(MovePhase::Undecided) if has_others() && moves(&landscape()) => "an earlier release has begun it",
            Some(MovePhase::Stalled) => "the node that copied them has failed",
            Some(MovePhase::Chosen) => {
                let now = readiness(&landscape());
                let (_, since) = *seen.insert(before.filter(|(it, _)| *it == now).unwrap_or((now, Instant::now())));
                match now {
                    Readiness::Ready if since.elapsed() >= STABLE => {
                        copy(&landscape, host, inbox).await;
                        seen = None;
                        continue;
                    }
                    Readiness::Leaderless if since.elapsed() >= LEADERLESS_MAX => "a new range has no leader",
                    Readiness::LacksVoters if since.elapsed() >= UNREADY_MAX => "too few nodes run and have room",
                    _ => continue,
                }
            }
            _ => continue,
        };
        let Ok(unused) = host.new_creation().await else { continue };
        match inbox.give_up_move(unused).await {
            Ok(true) => warn!("gave up the move of the persistent sessions to eight ranges, because {cause}; {STAY}"),
            Ok(false) | Err(_) => sleep(TRY_AGAIN).await,
        }
    }
}

const STAY: &str = "they stay in their single range, and the cluster tries again by itself";

async fn copy(landscape: &impl Fn() -> Landscape, host: &Host, inbox: &InboxStore) {
    let Ok(unused) = host.new_creation().await else { return };
    let no_room = async {
        loop {
            sleep(LOOK_EVERY).await;
            let landscape = landscape();
            let is_full = |node: &NodeView| node.room == Room::Short && is_alive(node) && parts(node).next().is_some();
            if let Some(id) = landscape.nodes.iter().find_map(|(id, node)| is_full(node).then_some(id)) {
                return format!("node {id} has too little disk space for the copies");
            }
        }
    };
    info!("this node now copies the persistent sessions of the cluster to eight new ranges");
    let began = Instant::now();
    match inbox.spread_sessions(unused, standbys_follow(landscape), no_room).await {
        Ok(()) => info!("all persistent sessions are copied to their new ranges, after {:.1?}", began.elapsed()),
        Err(error) => warn!(%error, "the move of the persistent sessions to eight ranges has failed: {error}; {STAY}"),
    }
}

/// Waits until each running standby region has the copies that the new ranges have now. Otherwise its recovery point
/// would stand still after the handover, until it had caught up.
async fn standbys_follow(landscape: &impl Fn() -> Landscape) {
    let is_standby = |node: &&NodeView| is_alive(node) && node.region == RegionState::Standby;
    if !landscape().nodes.values().any(|node| is_standby(&node)) {
        return;
    }
    sleep(GOSSIPED).await;
    let (then, until) = (landscape(), Instant::now() + STANDBY_WAIT);
    let applied = |nodes: &[&NodeView], id| {
        nodes.iter().flat_map(|node| parts(node)).filter(|it| it.range.id == id).map(|it| it.applied).max()
    };
    let all: Vec<&NodeView> = then.nodes.values().filter(|node| is_alive(node)).collect();
    while Instant::now() < until {
        let now = landscape();
        let follows = |node: &NodeView| {
            let region = now.nodes.values().filter(is_standby).filter(|it| it.region_name() == node.region_name());
            let region: Vec<&NodeView> = region.collect();
            Division::Spread.ranges().all(|id| applied(&region, id) >= applied(&all, id))
        };
        if now.nodes.values().filter(is_standby).filter(|node| node.room != Room::Short).all(follows) {
            return;
        }
        sleep(LOOK_EVERY).await;
    }
}

/// State of the new ranges before they get sessions, the best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Readiness {
    /// Each range has enough voters, as many of them run as in the single range, and its live members have room.
    Ready,
    LacksVoters,
    Leaderless,
}

fn is_alive(node: &NodeView) -> bool {
    node.liveness == Liveness::Alive
}

fn parts(node: &NodeView) -> impl Iterator<Item = &ReplicaView> {
    node.replicas.iter().filter(|replica| replica.range.id != 0)
}

fn readiness(landscape: &Landscape) -> Readiness {
    let live = |home| landscape.nodes.get(home).filter(|node| is_alive(node));
    let leader_of = |id| {
        let replicas = landscape.nodes.values().filter(|node| is_alive(node)).flat_map(|node| &node.replicas);
        replicas.filter(|replica| replica.range.id == id && replica.role == Role::Leader).max_by_key(|it| it.term)
    };
    let copies = leader_of(0).map_or(VOTERS, |single| single.voters.values().filter_map(live).count().min(VOTERS));
    let of_range = |id| {
        let Some(leader) = leader_of(id) else { return Readiness::Leaderless };
        let mut members = leader.voters.values().chain(leader.learners.values()).filter_map(live);
        let has_voters = leader.voters.len() >= VOTERS && leader.voters.values().filter_map(live).count() >= copies;
        if has_voters && !leader.changing && members.all(|node| node.room != Room::Short) {
            Readiness::Ready
        } else {
            Readiness::LacksVoters
        }
    };
    Division::Spread.ranges().map(of_range).max().unwrap_or(Readiness::Leaderless)
}
