//! Sequences in which a lag limit must keep two regions from serving at once.

use super::sites::{EAST, Sites, TIMEOUT, WEST, check};
use crate::wait_until;
use crate::wire::{Connect, Level};
use std::time::Duration;
use std::{fs, io};

/// Host of the broker to which a bridge connects.
const REMOTE: usize = 4;

fn stays_stopped(sites: &Sites<'_>, nodes: &[usize]) -> io::Result<()> {
    let stopped = |node: &usize| check(!sites.acknowledges(*node), format!("node {node} serves without a lease"));
    sites.holds_for(3, || nodes.iter().try_for_each(stopped))
}

/// The link fails while the voters move, with `RecoveryBalancer`. A client stays connected to east.
pub(super) fn cut_during_switch(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.cluster.recover_by_itself(Some("{mode: lossy, timeoutMillis: 2000}"));
    sites.set_up(&[WEST], Some("10s"))?;
    sites.send(0, "before")?;
    sites.until_caught_up(&[WEST])?;
    let mut client = sites.connect(0, &Connect { keep_alive: 0, ..Connect::clean(Level::V5, "device") })?;
    sites.cluster.net().delay_between(&EAST, &[WEST], Duration::from_millis(100), None);
    check(sites.cluster.ask(0, "POST /api/v1/regions/west/switch", "")?.0 == 200, "the switch is refused")?;
    sites.cut(&EAST, &[WEST]);
    let recoveries = |node| Ok::<_, io::Error>(sites.cluster.events(node, "rangeRecovered").len());
    sites
        .holds_for(12, || check(recoveries(0)? + recoveries(WEST)? == 0, "a range was recovered during the switch"))?;
    sites.until_says(WEST, "recover --yes", false, "hermod region promote west")?;
    check(sites.promote(WEST)?.is_some(), "the promotion states no recovery point")?;
    check(client.publish("data/1", "late", 1, false).is_err(), "east has acknowledged a message after the promotion")?;
    stays_stopped(sites, &EAST)?;
    sites.heal();
    sites.until_rejoined(&EAST, WEST)?;
    sites.expect(WEST, &["before"])
}

/// One of three standby nodes is cut off and restarted.
pub(super) fn lone_standby_node(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.set_up(&[WEST, 4, 5], Some("10s"))?;
    sites.cut(&[0, 1, 2, 4, 5], &[WEST]);
    sites.kill(&[WEST])?;
    sites.launch(&[WEST])?;
    sites.until_says(WEST, "region", true, "west: standby, 1 of 3 nodes")?;
    sites.until_says(WEST, "region promote west --yes", false, "most nodes of west don't answer")?;
    sites.holds_for(12, || check(sites.acknowledges(0), "east has stopped"))?;
    sites.heal();
    sites.until_caught_up(&[WEST])?;
    sites.until_says(WEST, "region promote west --yes", false, "east still works")?;
    sites.until_rejoined(&[WEST], 0)
}

/// West dies after its promotion has frozen east.
pub(super) fn promoted_region_dies(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.set_up(&[WEST], Some("20s"))?;
    sites.send(0, "before")?;
    sites.cut(&EAST, &[WEST]);
    sites.begin_promotion(WEST)?;
    sites.heal();
    sites.until_says(0, "status", false, "until its promotion is complete")?;
    sites.kill(&[WEST])?;
    stays_stopped(sites, &EAST)?;
    sites.promote(0)?;
    sites.launch(&[WEST])?;
    sites.until_rejoined(&[WEST], 0)?;
    sites.expect(0, &["before"])
}

/// West was promoted once. Later, east is lost after a switch back to west, with a limit.
pub(super) fn lost_after_switch_back(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.set_up(&[WEST], None)?;
    sites.kill(&EAST)?;
    sites.promote(WEST)?;
    sites.launch(&EAST)?;
    sites.until_rejoined(&EAST, WEST)?;
    for command in ["region switch east", "region max-lag 10s", "region switch west"] {
        sites.insist(0, command)?;
    }
    sites.until_rejoined(&EAST, WEST)?;
    sites.kill(&EAST)?;
    sites.until_says(WEST, "status", false, "hermod region max-lag off")?;
    check(!sites.run(WEST, "region promote west --yes")?.0, "the command claims a promotion that changes nothing")?;
    sites.insist(WEST, "region max-lag off")?;
    sites.expect(WEST, &[])
}

/// A limit remains when the voters are spread over three regions.
pub(super) fn limit_with_three_sites(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.set_up(&[WEST, 4], Some("10s"))?;
    sites.insist(0, "balancer set ReplicaCntBalancer spreadVotersOver=region")?;
    // The lag follows the last comma. The status needs it to tell whether north grants leases.
    sites.until_says(0, "region", true, "north: voting, 1 node, ")?;
    sites.until_says(0, "can-stop north4", false, "hermod region max-lag off").map(drop)
}

/// West gets two more nodes while its only one is cut off, which may be promoted.
pub(super) fn growth_behind_cut(sites: &mut Sites<'_>) -> io::Result<()> {
    sites.set_up(&[WEST], Some("10s"))?;
    sites.cut(&[0, 1, 2, 4, 5], &[WEST]);
    sites.launch(&[4, 5])?;
    sites.until_caught_up(&[4, 5])?;
    sites.promote(WEST)?;
    stays_stopped(sites, &[0, 1, 2, 4, 5])?;
    sites.send(WEST, "west")?;
    sites.heal();
    sites.until_rejoined(&EAST, WEST)?;
    sites.expect(4, &["west"])
}

/// Sets up a bridge that takes `data/#` from a broker that both regions reach, cuts the regions apart, and promotes
/// west.
fn bridge(sites: &mut Sites<'_>, limit: Option<&str>) -> io::Result<()> {
    sites.set_up(&[WEST], limit)?;
    sites.launch_with_seeds(&[REMOTE], &[REMOTE])?;
    let (file, remote) = (sites.cluster.directory().join("bridge.yml"), sites.cluster.mqtt(REMOTE));
    fs::write(
        &file,
        format!("remote: {{url: 'mqtt://{remote}'}}\ntopics: [{{topic: 'data/#', direction: in, qos: 1}}]"),
    )?;
    sites.insist(0, &format!("bridges set link {}", file.display()))?;
    sites.send(REMOTE, "before")?;
    sites.until_caught_up(&[WEST])?;
    sites.cut(&EAST, &[WEST]);
    sites.promote(WEST).map(drop)
}

pub(super) fn bridge_with_limit(sites: &mut Sites<'_>) -> io::Result<()> {
    bridge(sites, Some("10s"))?;
    let names: Vec<String> = (0..30).map(|number| number.to_string()).collect();
    names.iter().try_for_each(|name| sites.send(REMOTE, name).and_then(|()| sites.holds_for(1, || Ok(()))))?;
    let wanted: Vec<&str> = ["before"].into_iter().chain(names.iter().map(String::as_str)).collect();
    sites.expect(WEST, &wanted)
}

pub(super) fn bridge_without_limit(sites: &mut Sites<'_>) -> io::Result<()> {
    bridge(sites, None)?;
    let has_alarm = || {
        Ok(sites
            .cluster
            .get(WEST, "/metrics")?
            .1
            .lines()
            .any(|it| it.contains("bridge_contested") && it.ends_with(" 1")))
    };
    wait_until("the bridge raises an alarm", TIMEOUT, has_alarm)?;
    sites.until_says(WEST, "status", false, "keeps taking the session").map(drop)
}
