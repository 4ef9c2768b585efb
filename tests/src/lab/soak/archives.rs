//! Checks archives. A node must not call one redundant if it has the only copy of an acknowledged message, and an
//! import must not admit the users of a deleted tenant (P14). The archives of a lost range must together restore all
//! its acknowledged messages.

use super::access::check_user;
use super::accounting::{Ledger, SETTLES, SLEEPER};
use super::disasters::{end_rollback, recover_store};
use super::faults::FaultKind;
use super::site::{Site, TIMEOUT};
use super::tenants::{add_user, ask, login, request};
use super::{bridge, streams};
use crate::lab::checker::Loss;
use crate::lab::findings::Breach;
use crate::wire::{self, Connect, Level};
use inbox_store::Division;
use serde_json::Value;
use std::io;
use std::time::{Duration, Instant};

const STORE: &str = "retain";
/// Nanoseconds for which a replica may have lagged when its node stops.
pub(super) const LAG: u64 = 5_000_000_000;

/// Recovers the retained messages twice on a node that has missed one of them. Another node has that message, and
/// misses both recoveries.
pub(super) fn miss_two_recoveries(site: &mut Site<'_>) -> io::Result<()> {
    // With more nodes, the absent one need not have the message.
    let [stale, returning, absent] = site.draw_members(site.members.len())[..] else { return Ok(()) };
    let (tenant, began) = (site.fresh_name(), site.load.now());
    add_user(site, &tenant)?;
    // After a crash of this node too, the other stores would wait a minute for the absent one.
    site.stop(&[stale])?;
    retain(site, &tenant, "lost", 1)?;
    site.load.begin_rollback();
    site.load.fault();
    site.cluster.kill(returning)?;
    site.cluster.kill(absent)?;
    site.launch(stale)?;
    recover_store(site, STORE)?;

    site.launch(returning)?;
    site.until(TIMEOUT, |site| {
        let cluster = site.cluster.json(stale, "/cluster")?;
        let store = cluster["stores"].as_array().into_iter().flatten().find(|store| store["name"] == STORE);
        let range = store.map_or(&Value::Null, |store| &store["ranges"][0]);
        let has_grown = range["voters"].as_array().is_some_and(|voters| voters.len() == 2) && range["inSync"] == 2;
        Ok((!has_grown).then(|| format!("the recovered range gets no second voter: {range}")))
    })?;
    // The Raft log must outgrow that of the absent node, so that its length alone does not reveal the loss.
    retain(site, &tenant, "kept", 50)?;
    site.load.fault();
    site.cluster.kill(returning)?;
    recover_store(site, STORE)?;

    let loss = Loss { retained: began.saturating_sub(LAG)..site.load.now(), ..Loss::default() };
    site.load.fault();
    site.launch(returning)?;
    site.launch(absent)?;
    end_rollback(site, loss, "the lost nodes have returned")?;
    site.until_healthy()?;
    site.require(Breach::Dishonest, SETTLES, |site| {
        let listed = site.cluster.json(absent, "/recovery/archives")?;
        let admits_loss = listed["archives"].as_array().into_iter().flatten().any(|archive| {
            let is_new = archive["atMillis"].as_u64().is_some_and(|at| site.load.time_of(at) > began);
            let has_own = archive["ownWrites"].as_u64().is_some_and(|writes| writes > 0);
            archive["store"] == STORE && is_new && (has_own || archive["ownWritesExact"] == false)
        });
        Ok((!admits_loss).then(|| format!("after two recoveries, no archive admits to a lost message: {listed}")))
    })?;
    site.insist(&["tenant", "delete", &tenant, "--yes"])
}

/// Sets the retained message of a topic `count` times.
fn retain(site: &mut Site<'_>, tenant: &str, topic: &'static str, count: usize) -> io::Result<()> {
    let tenant = tenant.to_owned();
    site.retry(move |mqtt, _| {
        let mut sensor = login(mqtt, &tenant, Connect::clean(Level::V5, "sensor"))?;
        (0..count).try_for_each(|number| match sensor.publish(topic, &number.to_string(), 1, true)? {
            code @ 0x80.. => Err(io::Error::other(format!("a retained message is refused with {code:#x}"))),
            _ => Ok(()),
        })
    })
}

/// Imports the users in the archives that a node has made since `began`. These have the user of a deleted tenant whose
/// name is in use again. That user may return only when the operator asks for it.
pub(super) fn import_reused_tenant(site: &mut Site<'_>, node: usize, tenant: &str, began: u64) -> io::Result<()> {
    let archives = archives_since(site, node, began)?;
    let names: Vec<&str> =
        archives.iter().filter(|it| it["store"] == "dist").filter_map(|it| it["replica"].as_str()).collect();
    if names.is_empty() {
        return Err(io::Error::other(format!(
            "an undone recovery has left no archive of the route store: {archives:?}"
        )));
    }
    let mut import = vec!["archive", "import", "--metadata"];
    import.extend(names);
    site.insist_at(node, &import)?;
    check_user(site, tenant, false)?;
    import.extend(["--reused-tenant", tenant]);
    site.insist_at(node, &import)?;
    check_user(site, tenant, true)
}

/// Returns the archives that a node has made since `began`.
fn archives_since(site: &mut Site<'_>, node: usize, began: u64) -> io::Result<Vec<Value>> {
    let api = site.cluster.api(node);
    let listed = site.retry(move |_, _| request(api, "GET /recovery/archives", &Value::Null))?;
    let is_new = |archive: &&Value| archive["atMillis"].as_u64().is_some_and(|at| site.load.time_of(at) > began);
    Ok(listed["archives"].as_array().into_iter().flatten().filter(is_new).cloned().collect())
}

/// Session range whose former leader has other messages in its Raft log than those that were acknowledged.
pub(super) struct Diverged {
    /// Nodes with a replica. The first one is the former leader, which is dead.
    pub(super) nodes: Vec<usize>,
    range: u64,
    /// Time at which the former leader was cut off.
    since: u64,
    ledger: Ledger,
}

impl Diverged {
    /// Cuts a leader off while it queues messages, and kills it. Its successor then acknowledges other messages.
    /// Returns `None` without eight ranges: a single one has a replica on every survivor.
    pub(super) fn create(site: &mut Site<'_>) -> io::Result<Option<Self>> {
        if site.members.len() <= 3 {
            return Ok(None);
        }
        bridge::check(site)?;
        let (mut ledger, range) = (Ledger::open(site)?, Division::Spread.range_of(SLEEPER));
        ledger.fetch(site, "data")?;
        // The survivors must have the user.
        streams::until_replicated(site)?;
        let Some(nodes) = spread_replicas(site, range)? else { return ledger.close(site).map(|()| None) };

        let (mqtt, tenant) = (site.cluster.mqtt(nodes[0]), ledger.tenant.clone());
        let mut sensor = site.retry(move |_, _| login(mqtt, &tenant, Connect::clean(Level::V5, "hasty")))?;
        // The ledger never owes a message with this number.
        let (unowed, mut packets) = (u64::MAX.to_string(), Vec::new());
        for packet_id in 2..=20 {
            let (topic, payload) = ("data".as_bytes(), unowed.as_bytes());
            let publish = wire::Publish { dup: false, qos: 1, retain: false, packet_id, topic, payload };
            wire::publish(&mut packets, Level::V5, &publish);
        }
        // A cut-off node accepts messages only within 50 ms of confirming its routes, as it does for this one.
        let first = sensor.publish("data", &unowed, 1, false);
        let since = site.load.now();
        site.cluster.net().cut(&nodes[..1], &site.members);
        let sent = first.and(sensor.send(&packets));
        site.strike(FaultKind::Isolation, nodes[0], TIMEOUT)?;
        site.note(format!("  the leader of range {range} gets messages that it can't commit: {sent:?}"));
        site.cluster.kill(nodes[0])?;
        site.end_fault()?;
        ledger.publish(site, "data", 10, 1)?;
        Ok(Some(Self { nodes, range, since, ledger }))
    }

    /// Imports the archives of the returned nodes, beginning with the former leader's, and requires each acknowledged
    /// message. `recovery` is the loss that the recovery has announced.
    pub(super) fn import(self, site: &mut Site<'_>, recovery: &Loss) -> io::Result<()> {
        let Self { nodes, range, since, ledger } = self;
        if !recovery.emptied.contains(&range) {
            site.note(format!("  nothing is imported, because a replica of range {range} has moved to a survivor"));
            return ledger.close(site);
        }
        // The other clients of the range get old messages, subscriptions and wills back, as they do from a restore.
        site.load.begin_rollback();
        site.load.fault();
        let prefix = format!("{range}@");
        let is_of_range =
            |it: &&Value| it["store"] == "inbox" && it["range"].as_str().is_some_and(|id| id.starts_with(&prefix));
        for node in nodes {
            let mut name = String::new();
            site.until(TIMEOUT, |site| {
                let archives = archives_since(site, node, since)?;
                name = archives.iter().filter(is_of_range).filter_map(|it| it["replica"].as_str()).take(1).collect();
                Ok(name.is_empty().then(|| format!("host {} has no archive of range {range}: {archives:?}", node + 1)))
            })?;
            site.insist_at(node, &["archive", "import", &name])?;
            delete_archived_streams(site)?;
        }
        let loss = Loss { sessions: since..recovery.sessions.end, emptied: vec![range], ..Loss::default() };
        end_rollback(site, loss, "the archives are imported")?;
        ledger.collect(site, "data", "the import of diverged archives")?;
        ledger.close(site)
    }
}

/// Waits for the end of the move to eight ranges, and returns the [`replicas`] of one. Returns `None` after a timeout.
pub(super) fn spread_replicas(site: &mut Site<'_>, range: u64) -> io::Result<Option<Vec<usize>>> {
    let (start, mut nodes) = (Instant::now(), None);
    while nodes.is_none() && start.elapsed() < TIMEOUT {
        site.pass(Duration::from_millis(500))?;
        let (_, status) = site.run(&["status"])?;
        let is_spread = status.contains("8 of 8 ranges serve") && !status.contains("spreading");
        nodes = replicas(site, range).filter(|_| is_spread);
    }
    Ok(nodes)
}

/// Returns the members with a replica of a session range, beginning with its leader. Returns `None` during an election,
/// or while a replica moves.
fn replicas(site: &Site<'_>, range: u64) -> Option<Vec<usize>> {
    let (prefix, mut found) = (format!("{range}@"), Vec::<(bool, usize)>::new());
    for &node in &site.members {
        let replica = site.cluster.ranges(node).ok()?.into_iter().find(|it| it.id.starts_with(&prefix));
        found.extend(replica.map(|it| (it.led, node)));
    }
    found.sort_by_key(|(led, _)| !led);
    matches!(found[..], [(true, _), (false, _), _]).then(|| found.iter().map(|(_, node)| *node).collect())
}

/// Deletes the copies of streams that an import has made. No worker reads them.
fn delete_archived_streams(site: &mut Site<'_>) -> io::Result<()> {
    let listed = ask(site, "GET /api/v1/streams".to_owned(), Value::Null)?;
    let names = listed.as_array().into_iter().flatten().filter_map(|stream| stream["name"].as_str());
    names
        .filter(|name| name.contains("-archived-"))
        .try_for_each(|name| site.insist_unless(&["stream", "delete", name, "--yes"], &["no stream"]))
}
