//! Lets two users share a client id. The one who is refused or removed must not keep the other one out (P4).

use super::access::SPREADS;
use super::faults::FaultKind;
use super::site::{Site, TIMEOUT};
use super::survivors::followers_first;
use super::tenants::{PASSWORD, add_user, ask, login};
use crate::Client;
use crate::lab::findings::Breach;
use crate::wire::{Connect, Level};
use serde_json::{Value, json};
use std::io;
use std::net::SocketAddr;

/// Reason code for a client id that belongs to another user.
const OTHER_USER: u8 = 0x85;

pub(super) fn play(site: &mut Site<'_>) -> io::Result<()> {
    let tenant = site.fresh_name();
    add_user(site, &tenant)?;
    let users = json!([{"name": "stranger", "password": PASSWORD, "isRandom": true}]);
    ask(site, format!("POST /api/v1/users/import?tenant={tenant}"), users)?;
    refuse(site, &tenant)?;
    remove_during_cut(site, &tenant)?;
    site.insist(&["tenant", "delete", &tenant, "--yes"])
}

/// Connects a user with a clean session, until the node accepts it.
fn connect(site: &mut Site<'_>, mqtt: SocketAddr, user: String, id: String) -> io::Result<Client> {
    site.retry(move |_, _| {
        Client::connect(mqtt, &Connect { login: Some((&user, PASSWORD)), ..Connect::clean(Level::V5, &id) })
    })
}

/// Lets the stranger ask for persistent sessions with the ids of connected clients.
fn refuse(site: &mut Site<'_>, tenant: &str) -> io::Result<()> {
    let [owner, stranger] = ["device", "stranger"].map(|user| format!("{tenant}/{user}"));
    for id in (0..20).map(|number| format!("held-{number}")) {
        let [here, there] = [site.draw_working()?, site.draw_working()?].map(|node| site.cluster.mqtt(node));
        let _connected = connect(site, here, owner.clone(), id.clone())?;
        let own = Connect { login: Some((&owner, PASSWORD)), ..Connect::clean(Level::V5, &id) };
        let foreign = Connect { login: Some((&stranger, PASSWORD)), ..Connect::persistent(Level::V5, &id) };
        // A node that does not reply in time can't prevent the CONNACK.
        if Client::refused(there, &foreign)? == OTHER_USER {
            site.require(Breach::Access, SPREADS, |_| {
                let is_locked_out = Client::refused(here, &own)? == OTHER_USER;
                Ok(is_locked_out.then(|| format!("a refused login keeps the client {id} out")))
            })?;
        }
    }
    Ok(())
}

/// Removes the stranger while its node is cut off, and gives its client id to the other user.
fn remove_during_cut(site: &mut Site<'_>, tenant: &str) -> io::Result<()> {
    let [cut_off, second, _, ..] = followers_first(site)[..] else { return Ok(()) };
    let [there, here] = [cut_off, second].map(|node| site.cluster.mqtt(node));
    let mut removed = connect(site, there, format!("{tenant}/stranger"), "reused".to_owned())?;
    site.strike(FaultKind::Isolation, cut_off, site.tolerable(TIMEOUT))?;
    ask(site, format!("DELETE /api/v1/users/stranger?tenant={tenant}"), Value::Null)?;
    let name = tenant.to_owned();
    let mut successor = site.retry(move |_, _| login(here, &name, Connect::clean(Level::V5, "reused")))?;
    site.end_fault()?;
    site.until_healthy()?;
    site.require(Breach::Access, SPREADS, |_| {
        Ok(removed.drain().is_ok().then(|| "the client of a removed user is still connected".to_owned()))
    })?;
    if let Err(error) = successor.drain() {
        site.load
            .report(Breach::Access, format!("a removed user has displaced the next one of its client id: {error}"));
    }
    Ok(())
}
