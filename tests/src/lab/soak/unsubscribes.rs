//! Interrupts and overlaps changes of subscriptions. No route may outlast its subscription, because nothing would
//! authorize its messages any more (P8), and no granted subscription may lack its route (P1).

use super::access::SPREADS;
use super::faults::FaultKind;
use super::revocations::{publish, subscribe};
use super::site::{Site, TIMEOUT};
use super::tenants::{add_user, ask, login};
use crate::Client;
use crate::lab::findings::Breach;
use crate::wire::{self, Connect, Incoming, Level};
use serde_json::Value;
use std::io;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

const CLIENTS: usize = 40;
/// Number of clients whose UNSUBSCRIBE is overtaken. They must all resume within a short partition.
const OVERTAKEN: usize = 4;
/// Number of times that a client replaces its filter.
const REPLACEMENTS: u16 = 40;

fn sessions(mqtt: SocketAddr, tenant: &str, count: usize) -> io::Result<Vec<Client>> {
    (0..count).map(|number| login(mqtt, tenant, Connect::persistent(Level::V5, &format!("leaving-{number}")))).collect()
}

/// Creates a tenant with subscribed clients at a node.
fn subscribers(site: &mut Site<'_>, node: usize, count: usize) -> io::Result<(String, Vec<Client>)> {
    let (tenant, mqtt) = (site.fresh_name(), site.cluster.mqtt(node));
    add_user(site, &tenant)?;
    let name = tenant.clone();
    let clients = site.retry(move |_, _| {
        let mut clients = sessions(mqtt, &name, count)?;
        clients.iter_mut().try_for_each(|client| subscribe(client, "secret")).map(|()| clients)
    })?;
    Ok((tenant, clients))
}

fn unsubscribe_packet(id: u16, filter: &str) -> Vec<u8> {
    let mut packet = Vec::new();
    wire::unsubscribe(&mut packet, Level::V5, id, filter);
    packet
}

fn subscribe_packet(id: u16, filter: &str) -> Vec<u8> {
    let mut packet = Vec::new();
    wire::subscribe(&mut packet, Level::V5, id, &[(filter, 1)]);
    packet
}

/// Publishes a message, compares the queues of a tenant's sessions with their subscriptions, and deletes the tenant.
/// Unless the sessions `were_resumed`, a subscription may miss the message.
fn check_queues(site: &mut Site<'_>, tenant: &str, were_resumed: bool) -> io::Result<()> {
    site.until_healthy()?;
    publish(site, tenant, "after the crash")?;
    site.require(Breach::Lost, SPREADS, |site| {
        let page = ask(site, format!("GET /api/v1/clients?limit={CLIENTS}&tenant={tenant}"), Value::Null)?;
        let (clients, mut missed) = (page["clients"].as_array().filter(|clients| !clients.is_empty()), None);
        for client in clients.ok_or_else(|| io::Error::other(format!("{tenant} has no sessions")))? {
            let (id, session) = (&client["clientId"], &client["session"]);
            if session["subscriptions"] == 0 && session["waitingMessages"] != 0 {
                site.load.report(Breach::Access, format!("{id} gets messages without a subscription"));
            } else if were_resumed && session["subscriptions"] == 1 && session["waitingMessages"] == 0 {
                missed = Some(format!("{id} has resumed its subscription, but gets no messages"));
            }
        }
        Ok(missed)
    })?;
    site.insist(&["tenant", "delete", tenant, "--yes"])
}

/// Kills a node while its clients unsubscribe.
pub(super) fn interrupt(site: &mut Site<'_>) -> io::Result<()> {
    let node = site.draw_working()?;
    let (tenant, mut clients) = subscribers(site, node, CLIENTS)?;
    // Each ping takes a moment, so the crash finds the requests at different stages. A client that has lost its
    // connection keeps its subscription.
    for client in &mut clients {
        drop(client.drain().and_then(|_| client.send(&unsubscribe_packet(1, "secret"))));
    }
    site.strike(FaultKind::Kill, node, site.tolerable(TIMEOUT))?;
    site.end_fault()?;
    check_queues(site, &tenant, false)
}

/// Lets clients unsubscribe at a cut-off node, and resume their sessions at another one. The first node then dies, and
/// its kernel sends the waiting requests when the partition heals.
pub(super) fn overtake(site: &mut Site<'_>) -> io::Result<()> {
    let working = site.working();
    let follower = working.iter().find(|node| !site.cluster.leads(**node, "dist"));
    let Some(&node) = follower.filter(|_| working.len() >= 3) else { return interrupt(site) };
    let (tenant, mut clients) = subscribers(site, node, OVERTAKEN)?;
    site.strike(FaultKind::Isolation, node, site.tolerable(Duration::from_secs(20)))?;
    for client in &mut clients {
        drop(client.send(&unsubscribe_packet(1, "secret")));
    }
    let name = tenant.clone();
    site.retry(move |mqtt, _| sessions(mqtt, &name, OVERTAKEN)?.into_iter().try_for_each(Client::disconnect))?;
    site.cluster.kill(node)?;
    site.end_fault()?;
    site.pass(site.tolerable(Duration::from_secs(4)) / 2)?;
    site.launch(node)?;
    check_queues(site, &tenant, true)
}

/// Cuts the link between a node and the route store's leader for a moment. Meanwhile, clients subscribe at that node,
/// move to another one, and unsubscribe there, so that their routes arrive last. If the first node `dies`, it hangs
/// while its kernel sends them, and is then killed.
pub(super) fn delay_routes(site: &mut Site<'_>, dies: bool) -> io::Result<()> {
    // The sessions must have another leader. Some setups never spread them, so this waits only for a while.
    let (start, leads_both) =
        (Instant::now(), |site: &Site<'_>, node| ["dist", "inbox"].map(|it| site.cluster.leads(node, it)) == [true; 2]);
    while start.elapsed() < TIMEOUT && site.working().into_iter().any(|node| leads_both(site, node)) {
        site.pass(Duration::from_secs(2))?;
    }
    let (leaders, others): (Vec<_>, Vec<_>) =
        site.working().into_iter().partition(|it| site.cluster.leads(*it, "dist"));
    let (&[leader], &[node, other, ..]) = (&leaders[..], &others[..]) else { return interrupt(site) };
    let (tenant, [first, second]) = (site.fresh_name(), [node, other].map(|node| site.cluster.mqtt(node)));
    add_user(site, &tenant)?;
    let name = tenant.clone();
    let clients = site.retry(move |_, _| sessions(first, &name, OVERTAKEN))?;
    site.load.fault();
    site.cluster.net().cut(&[node], &[leader]);
    for mut client in clients {
        drop(client.send(&subscribe_packet(1, "secret")));
    }
    if dies {
        site.pass(Duration::from_millis(100))?;
        site.cluster.stop(node)?;
    }
    let name = tenant.clone();
    let moved = thread::spawn(move || {
        let leave = |mut client: Client| client.unsubscribe("secret").and_then(|()| client.disconnect());
        sessions(second, &name, OVERTAKEN)?.into_iter().try_for_each(leave)
    });
    let passed = site.pass(Duration::from_millis(if dies { 700 } else { 400 }));
    site.cluster.net().mend(node, leader);
    passed?;
    // A client that could not move keeps its subscription.
    drop(site.beside_clients(TIMEOUT, move || moved.join())?);
    site.pass(Duration::from_secs(3))?;
    if dies {
        site.load.fault();
        site.cluster.kill(node)?;
        site.launch(node)?;
    }
    check_queues(site, &tenant, false)
}

/// Lets a client replace its filter again and again by another one that matches the same topic. It doesn't wait for
/// SUBACK before it unsubscribes, and must get all messages.
pub(super) fn replace(site: &mut Site<'_>) -> io::Result<()> {
    let node = site.draw_working()?;
    let (tenant, mut clients) = subscribers(site, node, 1)?;
    let mut client = clients.pop().ok_or_else(|| io::Error::other("no client"))?;
    let (mqtt, name) = (site.cluster.mqtt(node), tenant.clone());
    let changes = thread::spawn(move || {
        for (id, filters) in (1..=REPLACEMENTS).zip([["secret/#", "secret"], ["secret", "secret/#"]].iter().cycle()) {
            client
                .send(&[subscribe_packet(2 * id, filters[0]), unsubscribe_packet(2 * id + 1, filters[1])].concat())?;
            client.wait("an UNSUBACK", |incoming| matches!(incoming, Incoming::UnsubAck(..)).then_some(()))?;
        }
        io::Result::Ok(client)
    });
    let unmatched = site.beside_clients(TIMEOUT, move || {
        let (mut publisher, mut unmatched) = (login(mqtt, &name, Connect::clean(Level::V5, "writer"))?, 0);
        while !changes.is_finished() {
            // No Matching Subscribers
            unmatched += u32::from(publisher.publish("secret", "between", 1, false)? == 0x10);
        }
        changes.join().map_err(|_| io::Error::other("a probe has panicked"))?.map(|_| unmatched)
    })??;
    if unmatched > 0 {
        site.load.report(Breach::Lost, format!("{unmatched} messages matched neither the old nor the new filter"));
    }
    site.insist(&["tenant", "delete", &tenant, "--yes"])
}
