//! Reuses the client id of a connection whose node is cut off, so that the node does not learn of the takeover.

use super::accounting::{Ledger, SETTLES, SLEEPER};
use super::faults::FaultKind;
use super::revocations::subscribe;
use super::site::{Site, TIMEOUT};
use super::streams::until_replicated;
use super::tenants::{add_user, ask, login};
use crate::lab::findings::Breach;
use crate::wire::{self, Connect, Level, Will};
use crate::{Client, http_get};
use serde_json::json;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};
use std::thread;
use std::time::Duration;

const TOPIC: &str = "data";
/// Time for which the cut goes on after the takeover. The node learns of the takeover if the cut ends sooner.
const UNNOTICED: Duration = Duration::from_secs(3);
/// Number of clients whose CONNECT waits at a node.
const DEVICES: usize = 8;
/// Value of `maxConnPerSec` in a run whose clients abandon CONNECTs at a suspended node.
pub(super) const SLOW_ACCEPTS: usize = 100;

/// Lets the second connection publish and leave during the cut. Afterwards, the first one must end, or its acknowledged
/// message must reach a clean session at a third node.
pub(super) fn reuse_client_id(site: &mut Site<'_>) -> io::Result<()> {
    let (tenant, nodes) = (site.fresh_name(), followers_first(site));
    let [cut_off, second, third, ..] = nodes[..] else { return Ok(()) };
    add_user(site, &tenant)?;
    let mut survivor = connect(site, cut_off, &tenant, "device", |_| Ok(0))?;
    let mut subscriber = connect(site, third, &tenant, "subscriber", |client| client.subscribe(TOPIC, 1))?;

    site.strike(FaultKind::Isolation, cut_off, site.tolerable(TIMEOUT))?;
    let successor = connect(site, second, &tenant, "device", |client| client.publish(TOPIC, "successor", 1, false))?;
    site.beside_clients(TIMEOUT, move || successor.disconnect()).map(drop)?;
    site.pass(UNNOTICED)?;
    site.end_fault()?;
    site.until_healthy()?;

    // A clean session is owed nothing once it has ended, or until the two nodes reach each other again.
    let mut lacks = |payload: &str| subscriber.drain().is_ok_and(|all| all.iter().all(|it| it.payload != payload));
    site.until(TIMEOUT, |site| {
        connect(site, cut_off, &tenant, "witness", |client| client.publish(TOPIC, "witness", 1, false))?;
        Ok(lacks("witness").then(|| "no message of a node that was cut off reaches a clean session".to_owned()))
    })?;
    let (code, mut survivor) =
        site.beside_clients(TIMEOUT, move || (survivor.publish(TOPIC, "survivor", 1, false), survivor))?;
    site.note(format!("  the older connection publishes: {code:?}"));
    if code.is_ok_and(|code| code < 0x80) {
        site.require(Breach::Lost, SETTLES, |_| {
            let is_lost = lacks("survivor") && survivor.drain().is_ok();
            Ok(is_lost.then(|| "a connection has survived its takeover, but its message does not arrive".to_owned()))
        })?;
    }
    site.insist(&["tenant", "delete", &tenant, "--yes"])
}

/// Lets clients give up a CONNECT at a cut-off or suspended node, and get a message for their sessions at another node.
/// Afterwards, these CONNECTs must neither discard the sessions nor publish their wills (P4).
pub(super) fn abandon_connects(site: &mut Site<'_>) -> io::Result<()> {
    let (topic, node) = (site.fresh_name(), followers_first(site)[0]);
    let ids: Vec<_> = (0..DEVICES).map(|number| format!("{topic}-{number}")).collect();
    let (is_suspended, at) = (site.step.is("node", "suspended"), site.cluster.mqtt(node));
    site.strike(if is_suspended { FaultKind::Hang } else { FaultKind::Isolation }, node, site.tolerable(TIMEOUT))?;
    if is_suspended {
        // These connections keep the later ones in the accept queue for 3 s after the node has resumed.
        (0..3 * SLOW_ACCEPTS).try_for_each(|_| TcpStream::connect_timeout(&at, SETTLES).map(drop))?;
    }
    let mut abandoned: Vec<TcpStream> = Vec::new();
    for (id, clean) in ids.iter().zip([true, false].into_iter().cycle()) {
        let (will, mut packet) = (Some(Will { topic: &topic, payload: "will", delay: 0 }), Vec::new());
        wire::connect(&mut packet, &Connect { clean, will, ..device(id) });
        let stream = TcpStream::connect_timeout(&at, SETTLES);
        abandoned.extend(stream.and_then(|mut stream| stream.write_all(&packet).map(|()| stream)).ok());
    }
    if !is_suspended {
        // The node must read these CONNECTs during the cut, even on a busy machine.
        let api = site.cluster.api(node);
        site.retry(move |_, _| http_get(api, "/health", TIMEOUT))?;
    }
    site.pass(Duration::from_secs(1))?;
    drop(abandoned);

    queue_message(site, &ids, &topic)?;
    // If the fault has ended by itself, a CONNECT may have succeeded before the next one, and its will is due.
    let were_delayed = site.victim().is_some();
    site.end_fault()?;
    site.until_healthy()?;
    if is_suspended {
        // This client is behind the abandoned ones in the accept queue.
        let last = topic.clone();
        site.retry(move |_, _| Client::connect(at, &Connect::clean(Level::V5, &last))?.disconnect())?;
    }
    site.pass(Duration::from_secs(3))?;

    for id in &ids {
        let (name, topic) = (id.clone(), topic.clone());
        let queued = site.retry(move |mqtt, _| peek(mqtt, &name, &topic))?;
        if !queued.iter().any(|payload| payload == "acknowledged") {
            site.load.report(Breach::Lost, format!("an abandoned CONNECT has discarded the later session of {id}"));
        }
        if were_delayed && queued.iter().any(|payload| payload == "will") {
            site.load.report(Breach::TwoOwners, format!("{id} got the will of an abandoned CONNECT"));
        }
    }
    end_sessions(site, ids)
}

/// Bans devices while a node is suspended, and lets their CONNECTs with Clean Start wait there. Their sessions must
/// still have their messages when the bans end (P1).
pub(super) fn start_clean_while_banned(site: &mut Site<'_>) -> io::Result<()> {
    let (topic, node) = (site.fresh_name(), followers_first(site)[0]);
    let ids: Vec<_> = (0..DEVICES).map(|number| format!("{topic}-{number}")).collect();
    queue_message(site, &ids, &topic)?;
    until_replicated(site)?;
    site.strike(FaultKind::Hang, node, site.tolerable(TIMEOUT))?;
    // After a shorter suspension, the node may read the bans before the CONNECTs.
    site.pass(Duration::from_secs(4))?;
    ban(site, &ids)?;
    // A node that is back already may use its old rules for another 250 ms, and rightly accept a Clean Start.
    if site.victim().is_some() {
        let at = site.cluster.mqtt(node);
        let start = |id: String| thread::spawn(move || Client::refused(at, &Connect { clean: true, ..device(&id) }));
        let waiting: Vec<_> = ids.iter().cloned().map(start).collect();
        site.pass(Duration::from_millis(500))?;
        site.end_fault()?;
        let codes: Vec<_> =
            site.beside_clients(TIMEOUT, move || waiting.into_iter().map(|it| it.join().ok()?.ok()).collect())?;
        site.note(format!("  the banned devices get the codes {codes:x?}"));
    }
    site.until_healthy()?;
    check_after_bans(site, ids, &topic)
}

pub(super) fn ban(site: &mut Site<'_>, ids: &[String]) -> io::Result<()> {
    ids.iter()
        .try_for_each(|id| ask(site, "POST /api/v1/bans".to_owned(), json!({"kind": "client", "value": id})).map(drop))
}

/// Ends the bans of devices, and then their sessions. Each must still have the message of [`queue_message`].
pub(super) fn check_after_bans(site: &mut Site<'_>, ids: Vec<String>, topic: &str) -> io::Result<()> {
    for id in &ids {
        site.insist_unless(&["ban", "remove", "client", id], &["is not banned"])?;
        let (name, topic) = (id.clone(), topic.to_owned());
        if !site.retry(move |mqtt, _| peek(mqtt, &name, &topic))?.iter().any(|payload| payload == "acknowledged") {
            site.load.report(Breach::Lost, format!("a CONNECT of the banned client {id} has discarded its session"));
        }
    }
    end_sessions(site, ids)
}

/// Lifts a tenant's `ForceTransient` while a node is cut off, and resumes an older session there just before the cut
/// ends. The node may refuse the client, but the session must outlive that connection (P1).
pub(super) fn resume_with_stale_settings(site: &mut Site<'_>) -> io::Result<()> {
    let mut ledger = Ledger::open(site)?;
    ledger.fetch(site, "data")?;
    ledger.publish(site, "data", 5, 1)?;
    site.insist(&["tenant", "set", &ledger.tenant, "ForceTransient=true"])?;
    until_replicated(site)?;
    let node = followers_first(site)[0];
    site.strike(FaultKind::Isolation, node, site.tolerable(TIMEOUT))?;
    site.insist(&["tenant", "unset", &ledger.tenant, "ForceTransient"])?;
    // A node that is back already may rightly use its old settings for another 250 ms.
    if site.victim().is_some() {
        let (at, tenant) = (site.cluster.mqtt(node), ledger.tenant.clone());
        let waiting = thread::spawn(move || login(at, &tenant, Connect::persistent(Level::V5, SLEEPER))?.disconnect());
        site.pass(Duration::from_millis(500))?;
        site.end_fault()?;
        let outcome = site.beside_clients(TIMEOUT, move || joined(waiting.join()))?;
        site.note(format!("  the login at the returning node ends with {outcome:?}"));
        unless_refused(outcome)?;
    }
    site.until_healthy()?;
    ledger.collect(site, "data", "a login at a node with outdated settings")?;
    ledger.close(site)
}

/// Subscribes devices to a topic, and queues the message `acknowledged` for them.
pub(super) fn queue_message(site: &mut Site<'_>, ids: &[String], topic: &str) -> io::Result<()> {
    let (ids, topic) = (ids.to_vec(), topic.to_owned());
    site.retry(move |mqtt, _| {
        ids.iter().try_for_each(|id| resume(mqtt, id, &topic)?.disconnect())?;
        publish(&mut Client::connect(mqtt, &Connect::clean(Level::V5, &topic))?, &topic, "acknowledged")
    })
}

/// Ends the sessions of anonymous devices.
pub(super) fn end_sessions(site: &mut Site<'_>, ids: Vec<String>) -> io::Result<()> {
    site.retry(move |mqtt, _| {
        ids.iter().try_for_each(|id| Client::connect(mqtt, &Connect::clean(Level::V5, id))?.disconnect())
    })
}

/// Returns an anonymous CONNECT, because that of a user would wait for the end of a cut before it has any effect.
pub(super) fn device(id: &str) -> Connect<'_> {
    Connect { session_expiry: 600, ..Connect::persistent(Level::V5, id) }
}

/// Connects a device that leaves its messages queued, and subscribes.
pub(super) fn resume(mqtt: SocketAddr, id: &str, topic: &str) -> io::Result<Client> {
    let mut client = Client::connect(mqtt, &device(id))?;
    client.leave_messages_queued();
    subscribe(&mut client, topic).map(|()| client)
}

/// Returns the payloads in a device's queue. A message to itself marks their end.
fn peek(mqtt: SocketAddr, id: &str, topic: &str) -> io::Result<Vec<String>> {
    let (mut client, mut queued) = (resume(mqtt, id, topic)?, Vec::new());
    publish(&mut client, topic, id)?;
    while queued.last().is_none_or(|payload: &String| payload != id) {
        queued.push(client.message()?.payload);
    }
    Ok(queued)
}

/// Publishes a QoS 1 message, which must have a subscriber.
pub(super) fn publish(client: &mut Client, topic: &str, payload: &str) -> io::Result<()> {
    match client.publish(topic, payload, 1, false)? {
        0 => Ok(()),
        code => Err(io::Error::other(format!("a message to {topic} got the code {code:#x}"))),
    }
}

/// Returns the result of a client's thread. A panic is an error.
pub(super) fn joined<T>(result: thread::Result<io::Result<T>>) -> io::Result<T> {
    result.map_err(|_| io::Error::other("a client has panicked"))?
}

/// Returns `None` if the broker has refused a client or closed its connection. Any other error remains one.
pub(super) fn unless_refused<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, PermissionDenied, UnexpectedEof};
    result.map(Some).or_else(|error| match error.kind() {
        BrokenPipe | ConnectionRefused | ConnectionReset | PermissionDenied | UnexpectedEof => Ok(None),
        _ => Err(error),
    })
}

/// Returns the members in random order, but leaders last. A node that was declared dead soon disconnects its clients,
/// so a cut leaves no time for an election.
pub(super) fn followers_first(site: &mut Site<'_>) -> Vec<usize> {
    let mut nodes = site.draw_members(site.members.len());
    nodes.sort_by_cached_key(|node| site.cluster.leads(*node, "dist") || site.cluster.leads(*node, "inbox"));
    nodes
}

/// Connects a client to a node and sends its first request, until the node accepts both.
fn connect(
    site: &mut Site<'_>,
    node: usize,
    tenant: &str,
    id: &'static str,
    request: fn(&mut Client) -> io::Result<u8>,
) -> io::Result<Client> {
    let (mqtt, tenant) = (site.cluster.mqtt(node), tenant.to_owned());
    site.retry(move |_, _| {
        let mut client = login(mqtt, &tenant, Connect::clean(Level::V5, id))?;
        match request(&mut client)? {
            code @ 0x80.. => Err(io::Error::other(format!("a request of {id} is refused with {code:#x}"))),
            _ => Ok(client),
        }
    })
}
