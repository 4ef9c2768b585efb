//! Scenarios in which a node is cut off for longer than `recoveryTimeoutMillis`, after which `RecoveryBalancer`
//! recovers its Raft groups in the mode `lossy`, but not in the mode `safe`.

use super::ScenarioRun;
use super::links::{cut_off, heal, isolate};
use crate::lab::load::{ClientStates, Load};
use crate::wire::{Connect, Level};
use crate::{Client, wait_until};
use inbox_store::Division;
use serde_json::Value;
use std::io;
use std::time::Duration;

/// Number of messages that the cut-off node acknowledges alone.
const OWN: usize = 50;
/// Time limit for the cut-off node to continue alone, and to join the majority again.
const LIMIT: Duration = Duration::from_secs(60);

/// Checks the mode `safe`: the cut-off node waits, because it may lack acknowledged writes.
pub(super) fn safe(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    stage.load(ClientStates::default())?;
    let minority = stage.random.below(stage.cluster.len() as u64) as usize;
    let before = stage.cluster.events(minority, "rangeRecovered").len();
    stage.quiet()?;
    cut_off(stage, minority);
    isolate(stage, &[minority]);
    let seconds = stage.seconds(15.0);
    stage.play(seconds)?;
    let recovered = stage.cluster.events(minority, "rangeRecovered").len() - before;
    heal(stage)?;
    if recovered > 0 {
        stage.run.broken = Some(format!("the cut-off node recovered {recovered} ranges alone in safe mode"));
    }
    Ok(())
}

/// Checks the mode `lossy`: the cut-off node continues alone. Once the network is repaired, it sets its own writes
/// aside in an archive on its disk, and joins the majority, which never stopped.
pub(super) fn lossy(stage: &mut ScenarioRun<'_, '_>) -> io::Result<()> {
    let minority = stage.random.below(stage.cluster.len() as u64) as usize;
    let majority: Vec<usize> = (0..stage.cluster.len()).filter(|node| *node != minority).collect();
    // With eight ranges, the node can continue only those of which it has a replica.
    let division = if stage.cluster.is_spread() { Division::Spread } else { Division::Whole };
    let ranges = stage.cluster.ranges(minority)?.into_iter().filter(|range| range.store == "inbox");
    let mut numbers = ranges.filter_map(|range| range.id.split('@').next()?.parse().ok());
    let number = numbers.find(|number| division.ranges().contains(number));
    let number = number.ok_or_else(|| io::Error::other("the node has no replica of the sessions"))?;
    let name_in_range = |name: &str| {
        let mut names = (0..).map(|suffix| format!("{name}-{}-{suffix}", stage.number));
        names.find(|name| division.range_of(name) == number).unwrap_or_default()
    };
    let (name, device) = (name_in_range("witness"), name_in_range("device"));
    let is_in_range = |event: &Value| {
        event["store"] == "inbox" && event["range"].as_str().is_some_and(|id| id.starts_with(&format!("{number}@")))
    };
    let (witness, topic) =
        (Connect { clean: false, session_expiry: 3_600, ..Connect::clean(Level::V5, &name) }, format!("{name}/own"));
    let mut client = Client::connect(stage.cluster.mqtt(majority[0]), &witness)?;
    client.subscribe(&topic, 1)?;
    client.disconnect()?;
    let addresses = majority.iter().map(|node| stage.cluster.mqtt(*node)).collect();
    let run = stage.random.below(1 << 30) as u32;
    stage.load = Some(Load::start(addresses, ClientStates::default(), run, stage.plan.seed, stage.plan.timeout)?);
    let before = stage.cluster.events(minority, "historyGaveWay").len();
    // An earlier run may have recovered the same node.
    let recovered = stage.cluster.events(minority, "rangeRecovered").len();
    stage.quiet()?;
    cut_off(stage, minority);
    // The other clients use the nodes of the majority.
    let ScenarioRun { load: Some(load), cluster, .. } = stage else { return Ok(()) };
    let serves = || {
        Ok(cluster.events(minority, "rangeRecovered").iter().skip(recovered).any(is_in_range)
            && matches!(cluster.get(minority, "/ready"), Ok((200, _))))
    };
    if load.play_until(LIMIT, serves)?.is_none() {
        return Err(io::Error::other("the minority did not recover and accept clients alone"));
    }
    let mut device = Client::connect(cluster.mqtt(minority), &Connect::clean(Level::V5, &device))?;
    for number in 0..OWN {
        let code = device.publish(&topic, &number.to_string(), 1, false)?;
        if code >= 0x80 {
            return Err(io::Error::other(format!("the minority refused a message with {code:#04x}")));
        }
    }
    drop(device);
    load.play(Duration::from_secs(1))?;
    heal(stage)?;
    wait_until("the minority reports the writes that it gave up", LIMIT, || {
        let events = stage.cluster.events(minority, "historyGaveWay");
        Ok(events.len() > before && events[before..].iter().any(is_in_range))
    })?;
    let events = stage.cluster.events(minority, "historyGaveWay");
    let Some(told) = events.iter().rfind(|event| is_in_range(event)) else { return Ok(()) };
    stage.note(format!("{} writes of the cut-off node given up, exact: {}", told["writes"], told["exact"]));
    let mut wrong = Vec::new();
    if told["exact"] != true || told["writes"].as_u64().is_none_or(|writes| writes < OWN as u64) {
        wrong.push(format!("the cut-off node gave up {OWN} messages, but reports {told}"));
    }
    let archive = told["archive"].as_str().unwrap_or_default().to_owned();
    let (_, exported) = stage.run_at(minority, &["archive", "export", &archive])?;
    let exported = exported.lines().filter(|line| line.contains(&topic)).count();
    if exported != OWN {
        wrong.push(format!("the archive contains {exported} of {OWN} messages"));
    }
    let mut client = Client::connect(stage.cluster.mqtt(minority), &witness)?;
    let came = client.drain()?.len();
    if !client.session_present() || came > 0 {
        wrong.push(format!(
            "session present: {}; {came} messages came that the cut-off node gave up",
            client.session_present()
        ));
    }
    if !wrong.is_empty() {
        stage.run.broken = Some(wrong.join("\n"));
    }
    Ok(())
}
