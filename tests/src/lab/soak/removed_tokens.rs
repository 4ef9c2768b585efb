//! Reads with a tenant's removed API token at a node that has missed the removal. No response may have newer data
//! (P13).

use super::access::SPREADS;
use super::faults::FaultKind;
use super::site::{Site, TIMEOUT};
use super::survivors::followers_first;
use super::tenants::{add_user, ask, login, request};
use crate::http;
use crate::lab::findings::Breach;
use crate::wire::{Connect, Level};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use std::{io, thread};

/// Client ID, topic and payload that appear only after the removal.
const NEWER: &str = "newcomer";
const PATHS: [&str; 5] =
    ["/api/v1/retained?filter=%23", "/api/v1/clients", "/api/v1/events", "/ui/clients", "/ui/topics"];

/// Reuses the name of a token's tenant while a node hangs, and then removes a token while a node is cut off.
pub(super) fn read_at_stale_node(site: &mut Site<'_>) -> io::Result<()> {
    read_after(site, FaultKind::Hang)?;
    read_after(site, FaultKind::Isolation)
}

fn read_after(site: &mut Site<'_>, fault: FaultKind) -> io::Result<()> {
    let (tenant, node) = (format!("{}-{fault:?}", site.fresh_name()).to_lowercase(), followers_first(site)[0]);
    let (api, name) = (site.cluster.api(node), site.fresh_name());
    let of_tenant = add_token(site, api, &name, &format!("?tenant={tenant}"))?;
    let of_cluster = add_token(site, api, &name, "")?;
    site.strike(fault, node, site.tolerable(TIMEOUT))?;
    if fault == FaultKind::Hang {
        site.insist(&["tenant", "delete", &tenant, "--yes"])?;
        site.insist(&["tenant", "set", &tenant, "Enabled=true"])?;
    } else {
        remove_token(site, format!("{name}?tenant={tenant}&requireCommit=true"))?;
        let (status, response) = site.beside_clients(TIMEOUT, move || get(api, "/api/v1/bans", &of_cluster))??;
        if status != 200 {
            site.load.report(Breach::Access, format!("a cluster-wide token can't read without quorum: {response}"));
        }
    }
    add_newer_data(site, &tenant)?;
    let readers = PATHS.map(|path| {
        let token = of_tenant.clone();
        thread::spawn(move || read_until_refused(api, path, &token))
    });
    // The first requests wait at the node when it returns.
    site.pass(Duration::from_millis(500))?;
    site.end_fault()?;
    site.until_healthy()?;
    for reader in readers {
        let wrong = site.beside_clients(2 * TIMEOUT, move || reader.join().ok())?;
        if let Some(wrong) = wrong.ok_or_else(|| io::Error::other("a reader has panicked"))? {
            site.load.report(Breach::Access, format!("at host {}, a removed token {wrong}", node + 1));
        }
    }
    remove_token(site, format!("{name}?requireCommit=true"))?;
    site.insist(&["tenant", "delete", &tenant, "--yes"])
}

fn get(api: SocketAddr, path: &str, token: &str) -> io::Result<(u16, String)> {
    http(api, &format!("GET {path}"), &[("Authorization", &format!("Bearer {token}"))], "", Duration::from_secs(30))
}

/// Adds a token, and returns it once the node at `api` accepts it.
fn add_token(site: &mut Site<'_>, api: SocketAddr, name: &str, query: &str) -> io::Result<String> {
    let added = ask(site, format!("POST /api/v1/tokens{query}"), json!({"name": name, "role": "view"}))?;
    let token = added["token"].as_str().unwrap_or_default().to_owned();
    site.until(SPREADS, |site| {
        let token = token.clone();
        let response = site.beside_clients(TIMEOUT, move || get(api, "/api/v1/bans", &token))?;
        Ok((!matches!(response, Ok((200, _)))).then(|| format!("a new token can't read: {response:?}")))
    })?;
    Ok(token)
}

/// Removes the token with this name and query.
pub(super) fn remove_token(site: &mut Site<'_>, token: String) -> io::Result<()> {
    site.retry(move |_, api| match request(api, &format!("DELETE /api/v1/tokens/{token}"), &Value::Null) {
        // An earlier attempt has removed the token.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map(drop),
    })
}

/// Gives a tenant a session, events and a retained message that contain [`NEWER`].
fn add_newer_data(site: &mut Site<'_>, tenant: &str) -> io::Result<()> {
    add_user(site, tenant)?;
    let tenant = tenant.to_owned();
    site.retry(move |mqtt, _| {
        match login(mqtt, &tenant, Connect::persistent(Level::V5, NEWER))?.publish(NEWER, NEWER, 1, true)? {
            code @ 0x80.. => Err(io::Error::other(format!("a message of {tenant} got the code {code:#x}"))),
            _ => Ok(()),
        }
    })
}

/// Repeats a request until its token is refused. Returns what went wrong, if anything.
fn read_until_refused(api: SocketAddr, path: &str, token: &str) -> Option<String> {
    let start = Instant::now();
    while start.elapsed() < 2 * TIMEOUT {
        match get(api, path, token) {
            Ok((_, response)) if response.contains(NEWER) => return Some(format!("read newer data at {path}")),
            // The dashboard redirects to its login page.
            Ok((303 | 401, _)) => return None,
            _ => thread::sleep(Duration::from_millis(50)),
        }
    }
    Some(format!("is not refused at {path}"))
}
