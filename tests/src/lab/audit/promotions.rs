//! Sequences in which a promotion must keep its data, and must last.

use super::sites::{EAST, Sites, TIMEOUT, WEST, check};
use crate::wait_until;
use crate::wire::{Connect, Level, Will};
use std::io;
use std::time::{Duration, SystemTime};

const CONTAINED: &str = "the current data contains all of its writes";

fn now_millis() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// Sends 6 MB that a slow link needs some time for. Returns the beginning of each message.
fn send_megabytes(sites: &Sites<'_>) -> io::Result<Vec<String>> {
    // Hexadecimal digits of a simple generator, which compression halves at best.
    let mut state = 1u64;
    let mut noise = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        format!("{:08x}", state >> 32)
    };
    let names: Vec<String> = (0..60).map(|number| format!("{number:020}")).collect();
    names
        .iter()
        .try_for_each(|name| sites.send(0, &(name.clone() + &(0..12_500).map(|_| noise()).collect::<String>())))?;
    Ok(names)
}

/// The drill of the manual, with a device that takes two minutes to return.
pub(super) fn drill(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.set_up(&[WEST], None)?;
    for region in ["west", "east"] {
        sites.insist(0, "status")?;
        sites.insist(0, &format!("region switch {region}"))?;
    }
    let will = Some(Will { topic: "data/will", payload: "gone", delay: 0 });
    let device = Connect { will, keep_alive: 0, ..Connect::persistent(Level::V5, "device") };
    let _connection = sites.connect(0, &device)?;
    sites.send(0, "before")?;
    sites.until_caught_up(&[WEST])?;
    sites.stop(&EAST)?;
    sites.promote(WEST)?;
    sites.holds_for(120, || Ok(()))?;
    let _connection = sites.connect(WEST, &device)?;
    sites.expect(WEST, &["before"])?;
    sites.insist(WEST, "recover --acknowledge")?;
    sites.launch(&EAST)?;
    sites.until_rejoined(&EAST, WEST)?;
    sites.until_says(0, "archive list", true, CONTAINED)?;
    sites.insist(0, "region switch east")?;
    sites.insist(0, "status").map(drop)
}

/// East moves its sessions to eight ranges while it is cut off and west is promoted.
pub(super) fn move_behind_cut(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.set_up(&[WEST], None)?;
    sites.launch(&[4])?;
    sites.until_says(WEST, "region", true, "east: active, 4 nodes")?;
    sites.cut(&[0, 1, 2, 4], &[WEST]);
    sites.promote(WEST)?;
    sites.send(WEST, "west")?;
    sites.until_spread(0)?;
    sites.send(0, "east")?;
    sites.heal();
    sites.until_rejoined(&[0, 1, 2, 4], WEST)?;
    sites.expect(WEST, &["west"])?;
    let archives: String =
        [0, 1].map(|node| sites.insist(node, "archive list")).into_iter().collect::<io::Result<_>>()?;
    let of_eight: Vec<&str> = archives.lines().filter(|line| line.contains("inbox range 9@")).collect();
    let is_unique = |line: &&str| !line.contains(CONTAINED);
    check(!of_eight.is_empty() && of_eight.iter().all(is_unique), format!("east's archives are wrong: {archives}"))
}

/// East is lost right after the move to eight ranges, which west follows over a slow link.
pub(super) fn lost_after_move(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.set_up(&[WEST], None)?;
    let names = send_megabytes(sites)?;
    let sent = now_millis();
    sites.until_caught_up(&[WEST])?;
    sites.cluster.net().delay_between(&[0, 1, 2, 4], &[WEST], Duration::from_millis(20), Some(500_000));
    sites.launch(&[4])?;
    sites.until_spread(0)?;
    sites.kill(&[0, 1, 2, 4])?;
    let stated = sites.promote(WEST)?;
    check(stated >= Some(sent), format!("the recovery point {stated:?} is earlier than {sent}"))?;
    sites.expect(WEST, &names.iter().map(String::as_str).collect::<Vec<_>>())
}

/// After the move, east is lost together with two nodes of west, which had some of the eight ranges.
pub(super) fn back_to_single_range(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.set_up(&[WEST, 4, 5], None)?;
    sites.send(0, "before")?;
    let before = now_millis();
    sites.launch(&[6])?;
    sites.until_spread(0)?;
    let after = now_millis();
    sites.send(0, "after")?;
    sites.until_caught_up(&[WEST])?;
    let of_sessions = |node: &usize| sites.cluster.ranges(*node).map_or(usize::MAX, |all| all.len());
    let survivor = [WEST, 4, 5].into_iter().min_by_key(of_sessions).unwrap_or(WEST);
    sites.kill(&(0..7).filter(|node| *node != survivor).collect::<Vec<_>>())?;
    sites.until_says(survivor, "region promote west --yes", false, "lack some session ranges; start the others")?;
    let others: Vec<usize> = [WEST, 4, 5].into_iter().filter(|node| *node != survivor).collect();
    others.iter().try_for_each(|node| sites.insist(survivor, &format!("evict west{node}")).map(drop))?;
    let stated = sites.promote(survivor)?;
    check((Some(before)..Some(after)).contains(&stated), format!("{stated:?} is not between {before} and {after}"))?;
    sites.expect(survivor, &["before"])?;
    sites.launch(&others)?;
    sites.send(others[0], "returned")?;
    sites.expect(others[1], &["returned"])
}

/// `RecoveryBalancer` and an operator try to recover the ranges while the promotion waits.
pub(super) fn recovery_during_promotion(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.cluster.recover_by_itself(Some("{mode: lossy, timeoutMillis: 2000}"));
    sites.set_up(&[WEST], Some("15s"))?;
    sites.cut(&EAST, &[WEST]);
    sites.begin_promotion(WEST)?;
    let status = sites.until_says(WEST, "status", false, "hermod region promote west")?;
    check(!status.contains("hermod recover"), format!("the status advises a recovery: {status}"))?;
    sites.until_says(WEST, "recover --yes --force", false, "is being promoted")?;
    // Nobody repeats the command.
    sites.send(WEST, "west")?;
    sites.heal();
    sites.until_rejoined(&EAST, WEST)?;
    sites.expect(WEST, &["west"])
}

/// East is built again from empty disks while it can't reach the promoted west, and gets a client.
pub(super) fn rebuilt_region(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.set_up(&[WEST], None)?;
    sites.kill(&EAST)?;
    sites.promote(WEST)?;
    sites.cut(&EAST, &[WEST]);
    EAST.into_iter().try_for_each(|node| sites.cluster.wipe(node))?;
    sites.launch_with_seeds(&EAST, &EAST)?;
    sites.connect(0, &Connect::persistent(Level::V5, "stray"))?.disconnect()?;
    sites.heal();
    sites.until_says(0, "status", false, "hermod archive create")?;
    sites.holds_for(8, || check(sites.acknowledges(WEST), "west has stopped storing messages"))?;
    sites.send(WEST, "west")?;
    sites.insist(0, "archive create --yes")?;
    sites.until_rejoined(&EAST, WEST)?;
    sites.expect(WEST, &["west"])
}

/// An operator lifts the limit in the cut-off east, and each side evicts the other.
pub(super) fn commands_behind_cut(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.set_up(&[WEST], Some("10s"))?;
    sites.cut(&EAST, &[WEST]);
    sites.promote(WEST)?;
    sites.send(WEST, "west")?;
    sites.insist(0, "region max-lag off")?;
    sites.insist(0, "evict west3")?;
    sites.send(0, "east")?;
    EAST.into_iter().try_for_each(|node| sites.insist(WEST, &format!("evict east{node}")).map(drop))?;
    sites.heal();
    sites.until_rejoined(&EAST, WEST)?;
    sites.expect(WEST, &["west"])
}

/// West and north are both promoted without knowing of each other.
pub(super) fn two_promotions(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.set_up(&[WEST, 4], None)?;
    sites.kill(&EAST)?;
    sites.cut(&[WEST], &[4]);
    let retain =
        |node, name: &str| sites.connect(node, &Connect::clean(Level::V5, "sender"))?.publish("r", name, 1, true);
    for node in [WEST, 4] {
        sites.promote(node)?;
        sites.send(node, sites.region(node))?;
        retain(node, sites.region(node))?;
    }
    sites.heal();
    let active = |node| sites.cluster.json(node, "/api/v1/regions").map(|all| all["active"].clone());
    wait_until("the regions agree", TIMEOUT, || Ok(active(WEST)? == active(4)?))?;
    let (winner, loser) = if active(WEST)? == "west" { (WEST, 4) } else { (4, WEST) };
    sites.until_caught_up(&[loser])?;
    sites.expect(winner, &[sites.region(winner)])?;
    let mut watcher = sites.connect(winner, &Connect::clean(Level::V5, "watcher"))?;
    watcher.subscribe("r", 1)?;
    check(watcher.message()?.payload == sites.region(winner), "the other region has won the retained messages")
}

/// Nodes restart before, during and after a promotion.
pub(super) fn restarts(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.set_up(&[WEST], None)?;
    sites.kill(&[0, 1, 2, WEST])?;
    sites.launch(&EAST)?;
    sites.until_says(0, "status", false, "none of its nodes answers")?;
    sites.until_says(0, "region", true, "region west: standby, 0 of 1 node")?;
    sites.launch(&[WEST])?;
    sites.insist(0, "region max-lag 10s")?;
    sites.send(0, "before")?;
    let sent = now_millis();
    // The recovery point on disk is up to five seconds old.
    sites.holds_for(3, || Ok(()))?;
    sites.until_caught_up(&[WEST])?;
    sites.kill(&[0, 1, 2, WEST])?;
    sites.launch(&[WEST])?;
    sites.until_says(WEST, "region promote west --dry-run", true, "has everything that was acknowledged before")?;
    sites.begin_promotion(WEST)?;
    for _ in 0..2 {
        sites.kill(&[WEST])?;
        sites.launch(&[WEST])?;
        sites.connect(WEST, &Connect::clean(Level::V5, "device"))?;
    }
    let stated = sites.cluster.json(WEST, "/api/v1/regions")?["lastPromotion"]["completeBeforeMillis"].as_u64();
    check(stated >= Some(sent), format!("the recovery point {stated:?} is earlier than {sent}"))?;
    sites.expect(WEST, &["before"])
}

/// The node that has promoted the ranges is lost while the promotion waits, and the other one of west is restarted.
pub(super) fn source_dies(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.set_up(&[WEST, 4], Some("1m"))?;
    sites.send(0, "before")?;
    sites.until_caught_up(&[WEST, 4])?;
    sites.kill(&EAST)?;
    sites.begin_promotion(WEST)?;
    let is_source = |node: &usize| !sites.cluster.events(*node, "rangeRecovered").is_empty();
    wait_until("a range is promoted", TIMEOUT, || Ok([WEST, 4].iter().any(is_source)))?;
    let (source, other) = if is_source(&WEST) { (WEST, 4) } else { (4, WEST) };
    sites.kill(&[WEST, 4])?;
    sites.launch(&[other])?;
    sites.insist(other, "region max-lag off")?;
    sites.insist(other, &format!("evict west{source} --force"))?;
    sites.promote(other)?;
    sites.expect(other, &["before"])
}

/// The node that has promoted the sessions is lost before the other one of west has copied them.
pub(super) fn source_dies_afterward(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.set_up(&[WEST, 4], None)?;
    let names = send_megabytes(sites)?;
    sites.until_caught_up(&[WEST, 4])?;
    sites.kill(&EAST)?;
    sites.cluster.net().delay_between(&[WEST], &[4], Duration::from_millis(5), Some(200_000));
    sites.promote(WEST)?;
    let has_promoted = |node| sites.cluster.events(node, "rangeRecovered").iter().any(|it| it["store"] == "inbox");
    let (source, other) = if has_promoted(WEST) { (WEST, 4) } else { (4, WEST) };
    let archive_of_sessions =
        |list: String| list.lines().find(|it| it.contains("inbox"))?.split(' ').next().map(str::to_owned);
    let archive = archive_of_sessions(sites.until_says(other, "archive list", true, "inbox")?).unwrap_or_default();
    sites.kill(&[source])?;
    sites.until_says(other, "recover --dry-run", false, "only without its data")?;
    sites.insist(other, "recover --yes --force")?;
    sites.insist(other, &format!("archive import {archive}"))?;
    sites.expect(other, &names.iter().map(String::as_str).collect::<Vec<_>>())
}

/// East loses two nodes despite a limit, recovers, and grows to four.
pub(super) fn growth_after_recovery(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.set_up(&[WEST], Some("10s"))?;
    sites.send(2, "before")?;
    sites.until_caught_up(&[WEST])?;
    sites.kill(&[0, 1])?;
    sites.until_says(2, "status", false, "hermod recover")?;
    sites.insist(2, "recover --yes")?;
    sites.launch_with_seeds(&[4, 5, 6], &[2, WEST])?;
    sites.until_spread(2)?;
    sites.expect(6, &["before"])
}

/// A cluster of release 0.3.0 is promoted, moves its sessions, and is upgraded.
pub(super) fn upgrade_after_promotion(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.use_released()?;
    sites.set_up(&[WEST, 4, 5], None)?;
    sites.kill(&EAST)?;
    sites.promote(WEST)?;
    sites.launch(&[0, 1, 2, 6])?;
    sites.until_spread(WEST)?;
    sites.send(WEST, "old")?;
    sites.insist(WEST, "region max-lag 30s")?;
    let archives = |sites: &Sites<'_>| {
        let count = |node| Ok(sites.cluster.json(node, "/recovery/archives")?["archives"].as_array().map(Vec::len));
        (0..7).map(count).collect::<io::Result<Vec<_>>>()
    };
    sites.until_rejoined(&EAST, WEST)?;
    let before = archives(sites)?;
    sites.cluster.change_program(sites.program.clone());
    for node in 0..7 {
        sites.stop(&[node])?;
        sites.launch(&[node])?;
        sites.insist(node, "status")?;
    }
    sites.holds_for(35, || check(sites.acknowledges(WEST), "west has lost its lease"))?;
    check(archives(sites)? == before, "the upgrade has archived replicas")?;
    sites.until_says(0, "region", true, "west stops while a standby is silent or behind for 30 s")?;
    sites.kill(&[WEST, 4, 5, 6])?;
    sites.promote(0)?;
    sites.until_says(0, "region", true, "the last promotion, of east")?;
    sites.expect(0, &["old"])
}

/// West is upgraded and promoted while east still runs release 0.3.0.
pub(super) fn upgrade_with_promotion(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.use_released()?;
    sites.set_up(&[WEST], Some("10s"))?;
    sites.cluster.change_program(sites.program.clone());
    sites.stop(&[WEST])?;
    sites.launch(&[WEST])?;
    sites.holds_for(12, || Ok(()))?;
    sites.send(0, "east")?;
    sites.until_caught_up(&[WEST])?;
    sites.cut(&EAST, &[WEST]);
    sites.promote(WEST)?;
    check(!sites.acknowledges(0), "both regions serve")?;
    sites.send(WEST, "west")?;
    sites.heal();
    sites.until_rejoined(&EAST, WEST)?;
    sites.expect(WEST, &["east", "west"])
}
