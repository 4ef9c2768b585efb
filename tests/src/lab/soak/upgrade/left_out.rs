//! Runs a node of the older release beside a cluster that has completed its upgrade. The node knows no later
//! revocations.

use super::NOTICED;
use crate::Client;
use crate::lab::findings::Breach;
use crate::lab::soak::access::{self, SPREADS};
use crate::lab::soak::faults::FaultKind;
use crate::lab::soak::pending::happens;
use crate::lab::soak::revocations::subscribe;
use crate::lab::soak::site::{Site, TIMEOUT};
use crate::lab::soak::tenants::request;
use crate::wire::{Connect, Level};
use serde_json::Value;
use std::io;
use std::path::Path;
use std::time::Duration;

/// Waits until all members have moved their users, tokens and bans into the route store.
fn until_imported(site: &mut Site<'_>) -> io::Result<()> {
    let is_imported = |data: &Path| data.join("archived-settings").is_dir() && !data.join("bans.json").exists();
    site.until(TIMEOUT, |site| {
        let waits = site.members.iter().find(|node| !is_imported(&site.cluster.data(**node)));
        Ok(waits.map(|node| format!("host {} has not finished the import", node + 1)))
    })
}

/// Lets an empty node of the older release join after the import, and removes it again. It would accept removed API
/// tokens, so the upgraded nodes must refuse the requests that it passes on (P14).
pub(super) fn join_old_node(site: &mut Site<'_>, old: &Path, new: &Path) -> io::Result<()> {
    until_imported(site)?;
    // The host does not become a member, so no client or command uses it.
    let host = site.unused_hosts()[0];
    site.cluster.change_program(old.to_owned());
    site.start_empty(host, None)?;
    site.cluster.change_program(new.to_owned());
    let (api, name) = (site.cluster.api(host), site.names[host].clone());
    let get = |site: &mut Site<'_>, line: &'static str| site.retry(move |_, _| request(api, line, &Value::Null));
    site.until(TIMEOUT, |site| {
        let cluster = get(site, "GET /cluster")?;
        let alive = cluster["nodes"].as_array().into_iter().flatten().filter(|node| node["state"] == "alive").count();
        Ok((alive <= site.members.len()).then(|| format!("the old node does not see all others: {cluster}")))
    })?;
    let lists_clients = happens(site, SPREADS, |site| {
        let page = get(site, "GET /api/v1/clients")?;
        Ok(page["clients"].as_array().into_iter().flatten().any(|client| client["state"] == "connected"))
    })?;
    if lists_clients {
        site.load.report(Breach::Access, "a node of the older release lists the clients of upgraded nodes".to_owned());
    }
    site.stop(&[host])?;
    site.give_up(&[host]);
    site.insist_unless(&["evict", &name], &["no node has the name"])?;
    site.cluster.wipe(host)
}

/// Cuts off the last node of the older release, replaces it, and bans one of its clients. When the partition heals, no
/// message of that client may be delivered or retained (P14). Kills the node in the end.
pub(super) fn ban_client_of_evicted_node(site: &mut Site<'_>, old: usize, upgraded: usize) -> io::Result<()> {
    const BANNED: &str = "banned-at-evicted-node";
    let lasting = |id| Connect { keep_alive: 0, ..Connect::clean(Level::V5, id) };
    site.members.retain(|member| *member != old);
    site.load.direct_to(&site.members);
    site.load.break_connections();
    let mut watcher = Client::connect(site.cluster.mqtt(upgraded), &lasting("watches-evicted-node"))?;
    subscribe(&mut watcher, "evicted/#")?;
    let mut banned = Client::connect(site.cluster.mqtt(old), &lasting(BANNED))?;
    banned.publish("evicted/before", "allowed", 1, false)?;
    watcher.message()?;

    site.strike(FaultKind::Isolation, old, 3 * TIMEOUT)?;
    site.pass(NOTICED)?;
    let (name, host) = (site.names[old].clone(), site.unused_hosts().into_iter().find(|host| *host != old));
    let host = host.ok_or_else(|| io::Error::other("no host is free"))?;
    site.insist_at(upgraded, &["evict", &name])?;
    site.start_empty(host, None)?;
    site.members.push(host);
    site.until_ready()?;
    until_imported(site)?;
    site.insist(&["ban", "add", "client", BANNED, "--require-commit"])?;
    access::record_ban(site, BANNED, Some(true));

    site.end_fault()?;
    // The node disconnects the client when it learns of its eviction.
    for turn in 0..250 {
        if banned.publish("evicted/after", "banned", 0, turn % 2 == 0).is_err() {
            break;
        }
        site.pass(Duration::from_millis(20))?;
    }
    site.cluster.kill(old)?;
    // A new subscription gets the retained messages before any later message.
    subscribe(&mut watcher, "evicted/+")?;
    watcher.publish("evicted/end", "allowed", 1, false)?;
    if site.beside_clients(TIMEOUT, move || watcher.message())??.payload != "allowed" {
        site.load.report(Breach::Access, "a banned client publishes through an evicted node".to_owned());
    }
    site.members.push(old);
    Ok(())
}

/// Evicts the last node of the older release while it runs, and adds an API token there. No other node may get it.
pub(super) fn add_token_at_evicted_node(site: &mut Site<'_>, old: usize, upgraded: usize) -> io::Result<()> {
    const TOKEN: &str = "of-evicted-node";
    site.members.retain(|member| *member != old);
    site.load.fault();
    site.load.direct_to(&site.members);
    site.load.break_connections();
    let id = site.cluster.json(old, "/cluster")?["me"].as_str().unwrap_or_default().to_owned();
    site.insist_at(upgraded, &["evict", &id, "--force"])?;
    site.pass(NOTICED)?;
    site.cluster.ask(old, "POST /api/v1/tokens", &serde_json::json!({"name": TOKEN, "role": "view"}).to_string())?;
    site.pass(NOTICED)?;
    if site.cluster.ask(upgraded, "GET /api/v1/tokens", "")?.1.contains(TOKEN) {
        site.load.report(Breach::Access, "the cluster has a token that an evicted node has added".to_owned());
    }
    site.cluster.kill(old)?;
    site.members.push(old);
    Ok(())
}
