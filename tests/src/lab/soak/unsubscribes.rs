//! Kills a node while its clients unsubscribe. No route may outlast its subscription, because nothing would authorize
//! its messages any more (P8).

use super::faults::FaultKind;
use super::revocations::{publish, subscribe};
use super::site::{Site, TIMEOUT};
use super::tenants::{add_user, ask, login};
use crate::Client;
use crate::lab::findings::Breach;
use crate::wire::{self, Connect, Level};
use serde_json::Value;
use std::io;

const CLIENTS: usize = 40;

pub(super) fn interrupt(site: &mut Site<'_>) -> io::Result<()> {
    let (tenant, node) = (site.fresh_name(), site.draw_working()?);
    let (name, mqtt) = (tenant.clone(), site.cluster.mqtt(node));
    add_user(site, &tenant)?;
    let mut clients = site.retry(move |_, _| {
        let connect = |number| {
            let mut client = login(mqtt, &name, Connect::persistent(Level::V5, &format!("leaving-{number}")))?;
            subscribe(&mut client, "secret").map(|()| client)
        };
        (0..CLIENTS).map(connect).collect::<io::Result<Vec<Client>>>()
    })?;
    let mut packet = Vec::new();
    wire::unsubscribe(&mut packet, Level::V5, 1, "secret");
    // Each ping takes a moment, so the crash finds the requests at different stages. A client that has lost its
    // connection keeps its subscription.
    for client in &mut clients {
        drop(client.drain().and_then(|_| client.send(&packet)));
    }
    site.strike(FaultKind::Kill, node, site.tolerable(TIMEOUT))?;
    site.end_fault()?;
    site.until_healthy()?;
    publish(site, &tenant, "after the crash")?;
    let page = ask(site, format!("GET /api/v1/clients?limit={CLIENTS}&tenant={tenant}"), Value::Null)?;
    let clients = page["clients"].as_array().filter(|clients| !clients.is_empty());
    for client in clients.ok_or_else(|| io::Error::other(format!("{tenant} has no sessions")))? {
        if client["session"]["subscriptions"] == 0 && client["session"]["waitingMessages"] != 0 {
            site.load.report(Breach::Access, format!("{} gets messages without a subscription", client["clientId"]));
        }
    }
    site.insist(&["tenant", "delete", &tenant, "--yes"])
}
