//! Backups, restores and recoveries. Each tells the checker the loss that the product has announced, and no more.

use super::accounting::{Ledger, SLEEPER};
use super::archives::Diverged;
use super::faults::FaultKind;
use super::outdated::Outdated;
use super::site::{CLIENTS, RUN, Site, TIMEOUT};
use super::successors::Succession;
use super::undone::{Change, change_at_recovered_node, start_clean_at_recovered_node};
use super::{access, archives, bridge, groups, revivals, setup, streams, tenants};
use crate::lab::checker::Loss;
use crate::wire::{Connect, Level};
use serde_json::Value;
use std::io;
use std::time::Duration;

/// Makes a backup. An ordinary attempt may fail only during a fault, or while sessions move.
pub(super) fn back_up(site: &mut Site<'_>) -> io::Result<()> {
    let (file, since) = (site.fresh_file(), site.load.now());
    let command = ["backup", "create", &file];
    if site.step.is("how", "once") {
        let (is_success, output) = site.run(&command)?;
        if !is_success && !site.was_disturbed_lately() && !output.contains("again") {
            return Err(io::Error::other(format!("a backup fails without a fault: {output}")));
        }
    } else {
        site.attempt(&command)?;
    }
    // The manual says that the file exists only if it is complete.
    if !std::fs::exists(&file)? {
        site.insist(&command)?;
    }
    if let (false, output) = site.run(&["backup", "check", &file])? {
        return Err(io::Error::other(format!("the backup is damaged: {output}")));
    }
    site.backup = Some((file, since));
    Ok(())
}

/// Returns the file of the latest backup and the time at which it began. Makes a backup if there is none.
fn latest_backup(site: &mut Site<'_>) -> io::Result<(String, u64)> {
    if let Some(backup) = &site.backup {
        return Ok(backup.clone());
    }
    let (file, since) = (site.fresh_file(), site.load.now());
    site.insist(&["backup", "create", &file])?;
    site.pass(Duration::from_secs(2))?;
    Ok(site.backup.insert((file, since)).clone())
}

/// Restores sessions that still exist. Their clients must not notice it.
pub(super) fn restore_sessions(site: &mut Site<'_>) -> io::Result<()> {
    if site.step.is("of", "group") {
        return groups::restore_left_jobs(site);
    }
    if site.step.is("of", "denied-member") {
        return groups::deny_during_restore(site);
    }
    if site.step.is("of", "survivors") {
        return site.without_fault(revivals::restore_from_survivors);
    }
    let (file, _) = latest_backup(site)?;
    site.carry_out(&["restore", &file, "--only", "sessions:lab-*-away-*", "--only", "sessions:lab-*-stay-*"], &[])
}

/// Loses all nodes, and restores the latest backup into new ones. The clients are back before the operator.
pub(super) fn restore_cluster(site: &mut Site<'_>) -> io::Result<()> {
    let (mut file, since) = latest_backup(site)?;
    if site.setup.is("plant", "empty-restore") {
        file = site.cluster.directory().join(setup::EMPTY_BACKUP).display().to_string();
    }
    // A declared stream that has new messages is not replaced by the one in the backup.
    let awaits = site.step.is("await", "yes") || !site.setup.is("stream", "created");
    lose(site, &site.members.clone())?;
    site.pass(Duration::from_millis(500))?;
    let (lost, arguments) = (site.load.now(), site.arguments.clone());
    site.arguments.extend(awaits.then(|| "-DstateStoreConfig.awaitRestore=true".to_owned()));
    site.add(site.step.number("nodes"))?;
    site.until(TIMEOUT, |site| {
        let (_, status) = site.run(&["status"])?;
        Ok((!super::operator::tolerates_a_loss(&status)).then(|| format!("the new nodes form no cluster: {status}")))
    })?;
    site.pass(Duration::from_secs(2))?;
    site.holds_fault = false;
    site.carry_out(&["restore", &file], &["the cluster is not empty"])?;
    site.arguments = arguments;
    // Without `awaitRestore`, the new nodes acknowledge messages for subscribers of which they don't know yet.
    let period = since..if awaits { lost } else { site.load.now() };
    access::roll_back(site, &period)?;
    end_rollback(site, Loss { served_empty: !awaits, ..Loss::of_period(period) }, "the backup is restored")?;
    site.holds_fault = false;
    Ok(())
}

/// Loses most nodes, and recovers with one command on any survivor, or with `RecoveryBalancer`. Then the lost nodes
/// return, or new ones replace them.
///
/// At a cut-off node, the operator only believes that the others are lost. Their quorum never stops working, so P5 lets
/// their data win, and nothing may be lost.
pub(super) fn recover(site: &mut Site<'_>) -> io::Result<()> {
    if site.cuts_off() {
        if site.step.is("writes", "banned") && site.setup.is("quotas", "no") {
            return site.without_fault(start_clean_at_recovered_node);
        }
        return match Change::of(site) {
            Some(change) => site.without_fault(|site| change_at_recovered_node(site, change)),
            None => recover_by_mistake(site),
        };
    }
    let diverged = if site.step.is("old", "diverged") { site.without_fault(Diverged::create)? } else { None };
    let is_outdated = matches!(site.step.get("old"), "outdated" | "unrecovered");
    let outdated = if is_outdated { site.without_fault(Outdated::create)? } else { None };
    let lost = match (&diverged, &outdated) {
        (Some(diverged), _) => diverged.nodes.clone(),
        (_, Some(outdated)) => outdated.lost.to_vec(),
        _ => site.draw_members(site.members.len() / 2 + 1),
    };
    let failed = lose(site, &lost)?;
    site.until_dead(lost.len())?;
    if let Some(outdated) = &outdated {
        outdated.start(site, site.setup.is("balancers", "bifromq"))?;
    }
    let loss = recover_survivors(site, failed)?;
    if let Some(outdated) = outdated {
        outdated.check(site)?;
    }
    if site.step.is("old", "gone") {
        site.add(lost.len())?;
    } else {
        site.take_back(&lost)?;
    }
    site.until_healthy()?;
    site.until_ready()?;
    if let Some(diverged) = diverged {
        diverged.import(site, &loss)?;
    }
    site.holds_fault = false;
    Ok(())
}

/// Recovers from the loss of the quorum at the time `failed`, and returns the announced loss. Leaves faults on hold.
pub(super) fn recover_survivors(site: &mut Site<'_>, failed: u64) -> io::Result<Loss> {
    let is_automatic = site.setup.is("balancers", "bifromq");
    if !is_automatic && site.attempt(&["recover", "--yes"])?.is_empty() && !site.step.is("how", "once") {
        site.run(&["recover", "--yes"])?;
    }
    site.until(if is_automatic { TIMEOUT } else { Duration::from_secs(15) }, |site| {
        let survey: Value = serde_json::from_str(&site.run(&["recover", "--dry-run", "--json"])?.1).unwrap_or_default();
        let is_done = |range: &Value| range["works"] == true || range["hasNoReplica"] == true;
        let is_done = survey["ranges"].as_array().is_some_and(|ranges| ranges.iter().all(is_done));
        Ok((!is_done).then(|| format!("ranges with a replica are left unrecovered: {survey}")))
    })?;
    site.insist(&["recover", "--force"])?;
    site.until_served("`hermod recover` has succeeded")?;
    let mut reports: Vec<_> =
        site.members.iter().flat_map(|node| site.cluster.events(*node, "rangeRecovered")).collect();
    reports.retain(|report| report["atMillis"].as_u64().is_some_and(|at| site.load.time_of(at) > failed));
    if site.setup.is("plant", "dropped-retained") {
        let oldest = format!("DELETE /api/v1/retained?filter=retained/{RUN}/{}", CLIENTS.retained);
        tenants::ask(site, oldest, Value::Null)?;
    }
    let loss = Loss::of_reports(&reports, failed, |millis| site.load.time_of(millis));
    end_rollback(site, loss.clone(), "`hermod recover` has succeeded")?;
    // Only the route store has users, tokens, bans and quotas.
    reports.retain(|report| report["store"] == "dist");
    let undone = Loss::of_reports(&reports, failed, |millis| site.load.time_of(millis)).sessions;
    access::roll_back(site, &undone).map(|()| loss)
}

/// Recovers a cut-off node, while the other nodes delete a tenant and reuse its name. The node archives its data when
/// the cut ends, and the operator imports the users in that archive.
fn recover_by_mistake(site: &mut Site<'_>) -> io::Result<()> {
    let (tenant, began) = (format!("{}-reused", site.fresh_name()), site.load.now());
    let node = site.without_fault(|site| {
        tenants::add_user(site, &tenant)?;
        let mut succession = site.step.is("writes", "deleted-tenant").then(|| Succession::prepare(site)).transpose()?;
        let node = streams::read_through_undone_recovery(site, |site| {
            if let Some((succession, node)) = succession.as_mut().zip(site.victim()) {
                succession.publish_at(site, node)?;
                succession.outpace_quorum(site, node)?;
                succession.reuse_name(site)?;
            }
            if let Some(node) = site.victim().filter(|_| site.step.is("writes", "deleted-stream")) {
                // This fails if the node lacks a replica of a range.
                let delete = ["stream", "delete", streams::NAME, "--yes"];
                let command = site.cluster.command_as("cut-off", node, &delete)?;
                let (_, output) = site.outcome(command)?;
                site.note(format!("  `hermod stream delete` says: {}", output.lines().last().unwrap_or_default()));
            }
            site.insist(&["tenant", "delete", &tenant, "--yes"])?;
            site.insist(&["tenant", "set", &tenant, "Enabled=true"])
        })?;
        succession.map_or(Ok(()), |succession| succession.check(site)).map(|()| node)
    })?;
    if site.step.is("how", "cut-off-and-lost") {
        return Ok(());
    }
    archives::import_reused_tenant(site, node, &tenant, began)
}

/// Extent of a recovery at a cut-off node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Recovered {
    /// All ranges of which the node has a replica.
    OwnRanges,
    /// The cut has interrupted the move to eight ranges, and a replica there never got its sessions.
    WithoutMovedSessions,
}

/// Runs `hermod recover --yes` at a cut-off node, and repeats it while the node is unsure that the others are lost.
/// Fails if the command is refused for any other reason.
pub(super) fn recover_cut_off(site: &mut Site<'_>, node: usize, options: &[&str]) -> io::Result<Recovered> {
    const UNSURE: [&str; 6] = [
        "did not answer in time",
        "ended before its reply",
        "reports that a majority of the voters works",
        "it runs and answers over UDP",
        "has not reported yet whether it has a replica",
        "have changed since `hermod recover` showed them",
    ];
    loop {
        let command = site.cluster.command_as("cut-off", node, &[["recover", "--yes"].as_slice(), options].concat())?;
        let (is_success, output) = site.outcome(command)?;
        site.note(format!("  `hermod recover --yes` says: {}", output.lines().last().unwrap_or_default()));
        if site.victim().is_none() {
            return Err(io::Error::other(format!("the node is not recovered during the cut: {output}")));
        }
        let refusals: Vec<_> = output.lines().filter(|line| line.contains("was not recovered")).collect();
        let lacks_replicas = output.contains("because no replica with this data is left");
        if is_success {
            return Ok(Recovered::OwnRanges);
        } else if UNSURE.iter().any(|text| output.contains(text)) {
            site.pass(Duration::from_secs(1))?;
        } else if refusals.is_empty() && lacks_replicas {
            return Ok(Recovered::OwnRanges);
        } else if !refusals.is_empty() && refusals.iter().all(|line| line.contains("never got its sessions")) {
            return Ok(Recovered::WithoutMovedSessions);
        } else if !refusals.is_empty() && site.setup.is("balancers", "bifromq") {
            // `RecoveryBalancer` may have been quicker.
            site.pass(Duration::from_secs(1))?;
        } else {
            return Err(io::Error::other(format!("`hermod recover --yes` fails at a cut-off node: {output}")));
        }
    }
}

/// Recovers one store on a node that has missed a subscription's change from QoS 0 to 1, or the whole session. The
/// surviving session store has the subscription, so later messages must arrive.
pub(super) fn recover_one_store(site: &mut Site<'_>) -> io::Result<()> {
    // `RecoveryBalancer` would recover the other stores too.
    if site.setup.is("balancers", "bifromq") {
        return Ok(());
    }
    if !site.step.is("store", "dist") && site.step.is("missed", "deletion") {
        return site.without_fault(revivals::revive_deleted_tenant);
    }
    if site.step.is("store", "retain") {
        return site.without_fault(archives::miss_two_recoveries);
    }
    if site.step.is("store", "inbox") && site.step.is("missed", "departure") {
        return site.without_fault(groups::end_revived_session);
    }
    site.without_fault(|site| {
        let (mut ledger, stale) = (Ledger::open(site)?, site.draw_working()?);
        let others: Vec<_> = site.members.iter().copied().filter(|node| *node != stale).collect();
        if site.step.is("store", "dist") {
            roll_routes_back(site, &ledger, stale, &others)?;
        } else {
            recover_sessions_by_mistake(site, &ledger, stale, &others)?;
        }
        site.until_healthy()?;
        site.load.direct_to(&site.members);
        ledger.publish(site, "data", 5, 1)?;
        ledger.collect(site, "data", "the recovery of one store")?;
        ledger.close(site)
    })
}

fn roll_routes_back(site: &mut Site<'_>, ledger: &Ledger, stale: usize, others: &[usize]) -> io::Result<()> {
    let tenant = ledger.tenant.clone();
    site.retry(move |mqtt, _| {
        tenants::login(mqtt, &tenant, Connect::persistent(Level::V5, SLEEPER))?.subscribe("data", 0)
    })?;
    site.load.fault();
    site.cluster.kill(stale)?;
    ledger.fetch(site, "data")?;
    others.iter().try_for_each(|node| site.cluster.kill(*node))?;
    site.launch(stale)?;
    recover_store(site, "dist")?;
    others.iter().try_for_each(|node| site.launch(*node))
}

/// Repeats `hermod recover` for one store until it has recovered a range.
pub(super) fn recover_store(site: &mut Site<'_>, store: &str) -> io::Result<()> {
    site.until(TIMEOUT, |site| {
        let (_, output) = site.run(&["recover", "--yes", "--store", store])?;
        Ok((!output.contains("goes on as")).then_some(output))
    })
}

fn recover_sessions_by_mistake(site: &mut Site<'_>, ledger: &Ledger, stale: usize, others: &[usize]) -> io::Result<()> {
    site.load.direct_to(others);
    site.load.break_connections();
    site.strike(FaultKind::Isolation, stale, TIMEOUT)?;
    site.pass(site.tolerable(Duration::from_secs(8)))?;
    ledger.fetch(site, "data")?;
    let command = site.cluster.command_as("cut-off", stale, &["recover", "--yes", "--store", "inbox"])?;
    site.outcome(command)?;
    site.end_fault()?;
    // A message makes the node repair the routes, whether or not it is accepted.
    let (mqtt, tenant) = (site.cluster.mqtt(stale), ledger.tenant.clone());
    let publish =
        move || tenants::login(mqtt, &tenant, Connect::clean(Level::V5, "sensor"))?.publish("other", "0", 1, false);
    site.beside_clients(TIMEOUT, publish).map(drop)
}

/// Kills nodes, gives them up, and returns the time of their loss.
pub(super) fn lose(site: &mut Site<'_>, nodes: &[usize]) -> io::Result<u64> {
    site.holds_fault = true;
    site.end_fault()?;
    // Bridges are not in backups, and the survivors may lack the queue.
    bridge::check(site)?;
    let now = site.load.now();
    site.load.begin_rollback();
    site.kill(nodes).map(|()| now)
}

/// Waits until the clients are served again, and tells the checker the announced loss. Leaves faults on hold.
pub(super) fn end_rollback(site: &mut Site<'_>, loss: Loss, promise: &str) -> io::Result<()> {
    site.holds_fault = true;
    site.end_fault()?;
    site.note(format!("  announced: {loss:?}"));
    site.until_served(promise)?;
    site.check_takeover()?;
    site.load.end_rollback(loss, TIMEOUT)?;
    site.note("  all clients have their sessions again");
    site.until_served(promise)
}
