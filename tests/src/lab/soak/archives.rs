//! Checks archives. A node must not call one redundant if it has the only copy of an acknowledged message, and an
//! import must not admit the users of a deleted tenant (P14).

use super::access::check_user;
use super::accounting::SETTLES;
use super::disasters::{end_rollback, recover_store};
use super::site::{Site, TIMEOUT};
use super::tenants::{add_user, login, request};
use crate::lab::checker::Loss;
use crate::lab::findings::Breach;
use crate::wire::{Connect, Level};
use serde_json::Value;
use std::io;

const STORE: &str = "retain";
/// Nanoseconds for which a replica may have lagged when its node stops.
const LAG: u64 = 5_000_000_000;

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
    let api = site.cluster.api(node);
    let listed = site.retry(move |_, _| request(api, "GET /recovery/archives", &Value::Null))?;
    let is_new = |archive: &&Value| archive["atMillis"].as_u64().is_some_and(|at| site.load.time_of(at) > began);
    let archives = listed["archives"].as_array().into_iter().flatten().filter(is_new);
    let names: Vec<&str> =
        archives.filter(|it| it["store"] == "dist").filter_map(|it| it["replica"].as_str()).collect();
    if names.is_empty() {
        return Err(io::Error::other(format!("an undone recovery has left no archive of the route store: {listed}")));
    }
    let mut import = vec!["archive", "import", "--metadata"];
    import.extend(names);
    site.insist_at(node, &import)?;
    check_user(site, tenant, false)?;
    import.extend(["--reused-tenant", tenant]);
    site.insist_at(node, &import)?;
    check_user(site, tenant, true)
}
