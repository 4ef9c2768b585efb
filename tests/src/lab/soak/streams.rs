//! Streams in a run. The main one stores the messages of all publishers, and a consumer group reads it all the time.

use super::accounting::{Ledger, SETTLES};
use super::disasters::{Recovered, recover_cut_off};
use super::honesty::is_all_well;
use super::site::{CLIENTS, RUN, Site, TIMEOUT};
use super::tenants::{ask, login, request, topics};
use crate::lab::cluster::Range;
use crate::lab::findings::Breach;
use crate::lab::load::partition_id;
use crate::wire::{Connect, Level};
use crate::{Client, Daemon, wait_until};
use inbox_store::Division;
use serde_json::Value;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

pub(super) const NAME: &str = "main";
pub(super) const SIZE: &str = "100MB";
/// Subscription to the stream that an action creates for its own tenant.
const GROUP: &str = "$share/stream:side:db/#";

pub(super) fn filters() -> Vec<String> {
    (0..CLIENTS.publishers).map(|publisher| format!("lab/{RUN}/{publisher}/#")).collect()
}

/// Creates the main stream unless the configuration declares it, and runs the clients until there is data to lose.
pub(super) fn begin(site: &mut Site<'_>) -> io::Result<()> {
    let filters = filters();
    let create: Vec<_> =
        ["stream", "create", NAME, "--max-size", SIZE].into_iter().chain(filters.iter().map(String::as_str)).collect();
    if !site.setup.is("stream", "created") {
        site.require(Breach::Dishonest, Duration::from_secs(10), |site| {
            let is_hidden = !site.run(&["stream", "show", NAME])?.0 && is_all_well(&site.run(&["status"])?.1);
            Ok(is_hidden.then(|| "\"All well\" while a declared stream does not exist".to_owned()))
        })?;
    }
    site.insist(if site.setup.is("stream", "declared") { &["stream", "show", NAME] } else { &create })?;
    site.load.read_stream(NAME, site.clients, RUN);
    site.until_served("the cluster has started")?;
    site.pass(Duration::from_secs(3))
}

/// Returns the numbers of waiting and of lost messages of a stream's first group, or the reason why they are unknown.
fn figures(site: &mut Site<'_>, stream: &str, tenant: &str) -> io::Result<Result<(u64, u64), String>> {
    let (_, output) = site.run(&["stream", "show", stream, "--json", "--tenant", tenant])?;
    let group = &serde_json::from_str::<Value>(&output).unwrap_or_default()["groups"][0];
    Ok(group["waiting"].as_u64().zip(group["lost"].as_u64()).ok_or(output))
}

/// Checks that each acknowledged message has reached the main group, or that the group shows it as waiting or lost.
pub(super) fn check(site: &mut Site<'_>) -> io::Result<()> {
    let before = site.load.now();
    site.require(Breach::Silent, SETTLES, |site| {
        if site.load.checker().owed_to_group(before) == 0 {
            return Ok(None);
        }
        // A worker records a message before it acknowledges it, so the debt is read after the figures.
        let (shown, owed) = (figures(site, NAME, "default")?, site.load.checker().owed_to_group(before));
        let is_explained = shown.as_ref().is_ok_and(|(waiting, lost)| waiting + lost >= owed);
        Ok((!is_explained).then(|| format!("the group lacks {owed} messages, but (waiting, lost) is {shown:?}")))
    })
}

/// Checks that the group of a ledger shows each missing message as waiting or lost, before and after it has read the
/// rest, and that the metrics count the lost ones.
fn balance(site: &mut Site<'_>, ledger: &Ledger, after: &str) -> io::Result<()> {
    for has_read in [false, true] {
        site.require(Breach::Silent, SETTLES, |site| {
            if has_read {
                ledger.fetch(site, GROUP)?;
            }
            let (shown, owed) = (figures(site, "side", &ledger.tenant)?, ledger.owed().len() as u64);
            let is_explained =
                shown.as_ref().is_ok_and(|(waiting, lost)| u64::from(!has_read) * waiting + lost >= owed);
            Ok((!is_explained)
                .then(|| format!("after {after}, {owed} messages are missing, but (waiting, lost) is {shown:?}")))
        })?;
    }
    ledger.balance(site, GROUP, after)
}

fn create<'a>(tenant: &'a str, size: &'a str) -> [&'a str; 8] {
    ["stream", "create", "side", "data", "--max-size", size, "--tenant", tenant]
}

/// Moves the main group back to the beginning, or another group past its backlog.
pub(super) fn seek(site: &mut Site<'_>) -> io::Result<()> {
    if site.step.is("to", "first") {
        return site.carry_out(&["stream", "seek", NAME, "workers", "--to", "first"], &[]);
    }
    site.without_fault(|site| {
        let mut ledger = Ledger::open(site)?;
        site.insist(&create(&ledger.tenant, "1MB"))?;
        ledger.fetch(site, GROUP)?;
        ledger.publish(site, "data", 50, 16)?;
        site.attempt(&["stream", "seek", "side", "db", "--to", "now", "--tenant", &ledger.tenant])?;
        balance(site, &ledger, "a forward seek")?;
        ledger.close(site)
    })
}

/// Recovers a cut-off node by mistake, and lets a reader without a group read there. When the recovery is undone, other
/// messages get the offsets that it has read. It must receive them, or be disconnected. Calls `meanwhile` between the
/// recovery and the reader's start, and returns the node.
pub(super) fn read_through_undone_recovery(
    site: &mut Site<'_>,
    meanwhile: impl FnOnce(&mut Site<'_>) -> io::Result<()>,
) -> io::Result<usize> {
    let (mut ledger, mut reader) = (Ledger::open(site)?, None);
    site.insist(&create(&ledger.tenant, "1MB"))?;
    until_replicated(site)?;
    let (_, status) = site.run(&["status"])?;
    let is_spread = status.contains("8 of 8 ranges serve") && !status.contains("spreading");
    let node = site.while_cut_off(true, |site, node| {
        let recovered = recover_cut_off(site, node, &[])?;
        meanwhile(site)?;
        if recovered == Recovered::WithoutMovedSessions {
            site.note("  the recovered node serves no reader, because it has missed the move of the sessions");
            return Ok(node);
        }
        if let Some(range) = missing_replica(site, node, is_spread)? {
            site.note(format!("  the recovered node serves no reader, because it has no replica of range {range}"));
            return Ok(node);
        }
        let (mqtt, tenant) = (site.cluster.mqtt(node), ledger.tenant.clone());
        reader = Some(site.retry(move |_, _| read_ahead(mqtt, &tenant))?);
        site.victim().ok_or_else(|| io::Error::other("the recovered node serves no reader during the cut"))
    })?;
    site.until_healthy()?;
    site.load.direct_to(&site.members);
    if let Some(mut reader) = reader {
        ledger.publish(site, "data", 5, 1)?;
        site.require(Breach::Lost, SETTLES, |_| {
            let Ok(messages) = reader.drain() else { return Ok(None) };
            ledger.owed().retain(|number| messages.iter().all(|message| message.payload != number.to_string()));
            let missing = ledger.owed().len();
            Ok((missing > 0).then(|| format!("after an undone recovery, a connected reader lacks {missing} messages")))
        })?;
    }
    ledger.close(site).map(|()| node)
}

/// Waits until all working nodes have applied the changes so far, so that a recovery at any of them keeps these.
pub(super) fn until_replicated(site: &mut Site<'_>) -> io::Result<()> {
    let mut first: Option<Vec<Range>> = None;
    site.until(TIMEOUT, |site| {
        let replicas =
            match site.working().iter().map(|node| site.cluster.ranges(*node)).collect::<io::Result<Vec<_>>>() {
                Ok(replicas) => replicas.concat(),
                Err(error) => return Ok(Some(error.to_string())),
            };
        let first = first.get_or_insert_with(|| replicas.clone());
        let lagging = replicas.iter().find(|replica| {
            first.iter().any(|it| it.store == replica.store && it.id == replica.id && it.applied > replica.applied)
        });
        Ok(lagging.map(|replica| format!("a replica does not catch up: {replica:?}")))
    })
}

/// Returns a range that [`read_ahead`] needs, and of which a cut-off node has no replica. Until the sessions are spread
/// over eight ranges, it may need any range.
fn missing_replica(site: &mut Site<'_>, node: usize, is_spread: bool) -> io::Result<Option<u64>> {
    let api = site.cluster.api(node);
    let survey = site.retry(move |_, _| request(api, "GET /recovery?store=inbox", &Value::Null))?;
    let needed = ["reader", "sensor", &partition_id("side", "sensor")].map(|id| Division::Spread.range_of(id));
    let has_replica =
        |range: &Value| range["members"].as_array().into_iter().flatten().any(|member| member["answered"] == true);
    let missing = survey["ranges"].as_array().into_iter().flatten().filter(|range| !has_replica(range));
    let mut numbers = missing.filter_map(|range| range["range"].as_str()?.split('@').next()?.parse::<u64>().ok());
    Ok(numbers.find(|number| !is_spread || needed.contains(number)))
}

/// Returns a reader without a group that has received messages which only this node has.
fn read_ahead(mqtt: SocketAddr, tenant: &str) -> io::Result<Client> {
    const COUNT: usize = 10;
    let mut reader = login(mqtt, tenant, Connect::clean(Level::V5, "reader"))?;
    reader.subscribe("$share/stream:side/#", 1)?;
    // The ledger publishes with this client id too, and so to the same partition.
    let mut sensor = login(mqtt, tenant, Connect::clean(Level::V5, "sensor"))?;
    // With this route, the node's route store has a later write than all changes that it has missed so far.
    sensor.subscribe("other", 1)?;
    for _ in 0..COUNT {
        if let code @ 0x80.. = sensor.publish("data", "abandoned", 1, false)? {
            return Err(io::Error::other(format!("a message is refused with {code:#x}")));
        }
    }
    let mut received = 0;
    wait_until("the reader at the recovered node gets its messages", SETTLES, || {
        received += reader.drain()?.len();
        Ok(received >= COUNT)
    })?;
    Ok(reader)
}

/// Overfills a stream whose tenant has a storage quota and an offline client. Retention must make room, and count the
/// unread messages that it removes.
pub(super) fn fill(site: &mut Site<'_>) -> io::Result<()> {
    site.without_fault(|site| {
        let mut ledger = Ledger::open(site)?;
        let is_tight = site.step.is("quota", "tight");
        let quota = format!("TotalPersistentSessionSpaceBytes={}", if is_tight { 1_000_000 } else { 9_000_000 });
        site.insist(&["tenant", "set", &ledger.tenant, &quota])?;
        ledger.fetch(site, "commands")?;
        ledger.publish(site, "commands", 20, 20_000)?;
        site.insist(&create(&ledger.tenant, "1MB"))?;
        ledger.fetch(site, GROUP)?;
        for count in [40, 70] {
            ledger.publish(site, "data", count, 20_000)?;
            // Nodes exchange their usage once a second.
            site.pass(Duration::from_secs(3))?;
            balance(site, &ledger, "a stream overflowed")?;
        }
        site.require(Breach::Dishonest, Duration::from_secs(10), |site| {
            let is_refused = ledger.publish(site, "data", 1, 20_000)? == 0;
            Ok(is_refused.then(|| "a fully read stream blocks its tenant".to_owned()))
        })?;
        ledger.close(site)
    })
}

/// Deletes a stream, and restores it from a pipe. If the pipe breaks, the operator gives up the old messages and
/// creates the stream again.
pub(super) fn restore(site: &mut Site<'_>) -> io::Result<()> {
    if site.step.is("names", "long") {
        return site.without_fault(restore_long_names);
    }
    site.without_fault(|site| {
        let mut ledger = Ledger::open(site)?;
        let (tenant, breaks) = (ledger.tenant.clone(), site.step.is("pipe", "broken"));
        site.carry_out_as("create", &create(&tenant, "50MB"), &[])?;
        // The command sends the backup in large parts, and one of them has to arrive before the pipe breaks.
        ledger.publish(site, "data", if breaks { 150 } else { 10 }, 60_000)?;
        let file = site.fresh_file();
        site.insist(&["backup", "create", &file, "--tenant", &tenant])?;
        site.carry_out_as("delete", &["stream", "delete", "side", "--yes", "--tenant", &tenant], &["no stream"])?;
        let (bytes, node) = (fs::metadata(&file)?.len() * if breaks { 3 } else { 4 } / 4, site.draw_working()?);
        let mut pipe = site.cluster.net().command(node, Path::new("sh"));
        let restore = format!("restore - --only streams:side --tenant {tenant} --config node{}.yml", node + 1);
        pipe.args(["-c", &format!("head -c {bytes} \"$0\" | \"$1\" {restore}"), &file]).arg(&site.program);
        let directory = site.cluster.directory();
        let command = Daemon::spawn(pipe.current_dir(directory), &directory.join(format!("{tenant}.out")))?;
        let (mut works, output) = site.outcome(command)?;
        site.note(format!("  the restore says: {}", output.trim()));
        if breaks && site.run(&create(&tenant, "50MB"))?.0 {
            ledger.owed().clear();
            works = true;
        }
        let again = ["restore", &file, "--only", "streams:side", "--tenant", &tenant];
        if !works {
            site.insist(&again)?;
        }
        ledger.publish(site, "data", 20, 16)?;
        if breaks && works {
            // A stream that still counts as being restored can't be read.
            site.run(&again)?;
        }
        ledger.collect(site, GROUP, "the restore of a stream")?;
        ledger.close(site)
    })
}

/// Restores two streams beside the live ones. Their names differ only in the part for which the name of a copy has no
/// room, but each must get its own copy.
fn restore_long_names(site: &mut Site<'_>) -> io::Result<()> {
    let mut ledger = Ledger::open(site)?;
    let (tenant, file, mut sent) = (ledger.tenant.clone(), site.fresh_file(), Vec::new());
    for topic in ["orders", "alarms"] {
        let name = format!("{}-{topic}", "x".repeat(55));
        site.insist(&["stream", "create", &name, topic, "--max-size", "1MB", "--tenant", &tenant])?;
        sent.push((topic, ledger.publish(site, topic, 10, 16)?));
    }
    site.insist(&["backup", "create", &file, "--tenant", &tenant])?;
    site.insist(&["restore", &file, "--only", "streams:x*", "--tenant", &tenant])?;
    site.require(Breach::Lost, SETTLES, |site| {
        let list = ask(site, format!("GET /api/v1/streams?tenant={tenant}"), Value::Null)?;
        let names = list.as_array().into_iter().flatten().filter_map(|stream| stream["name"].as_str());
        let mut copies = Vec::new();
        for name in names.filter(|name| name.contains("-restored")) {
            copies.push(topics(site, &tenant, &format!("streams/{name}/messages"))?);
        }
        // A copy may also have messages that were not acknowledged.
        let is_restored = |&(topic, count): &(&str, usize)| {
            copies.iter().any(|copy| copy.len() >= count && copy.iter().all(|it| it == topic))
        };
        Ok((!sent.iter().all(is_restored))
            .then(|| format!("streams with long names had the messages {sent:?}, but their copies have {copies:?}")))
    })?;
    ledger.close(site)
}
