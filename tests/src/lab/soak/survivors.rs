//! Reuses the client id of a connection whose node is cut off, so that the node does not learn of the takeover.

use super::accounting::SETTLES;
use super::faults::FaultKind;
use super::site::{Site, TIMEOUT};
use super::tenants::{add_user, login};
use crate::Client;
use crate::lab::findings::Breach;
use crate::wire::{Connect, Level};
use std::io;
use std::time::Duration;

const TOPIC: &str = "data";
/// Time for which the cut goes on after the takeover. The node learns of the takeover if the cut ends sooner.
const UNNOTICED: Duration = Duration::from_secs(3);

/// Lets the second connection publish and leave during the cut. Afterwards, the first one must end, or its acknowledged
/// message must reach a clean session at a third node.
pub(super) fn reuse_client_id(site: &mut Site<'_>) -> io::Result<()> {
    let (tenant, mut nodes) = (site.fresh_name(), site.draw_members(site.members.len()));
    // A node that was declared dead soon disconnects its clients, so there is no time for an election.
    nodes.sort_by_cached_key(|node| site.cluster.leads(*node, "dist") || site.cluster.leads(*node, "inbox"));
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
