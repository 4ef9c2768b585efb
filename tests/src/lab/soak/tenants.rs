//! Tenants in a run. The clients of the run are those of the default tenant, so their checks notice any harm that an
//! action for another tenant does.

use super::site::{Site, TIMEOUT};
use crate::Client;
use crate::wire::{self, Connect, Level};
use serde_json::Value;
use std::io::{self, Write};
use std::net::TcpStream;
use std::time::Duration;

/// Tenant that is exported, deleted and restored.
const MOVED: &str = "acme";
/// Tenant whose clients are only connected, so that the nodes divide their time between tenants all run.
const NEIGHBOUR: &str = "neighbour";
/// A long password can have a hash that is quick to check. The nodes of a run have no processor time to spare.
const PASSWORD: &str = "qT7vK2xW9mB4nR6zL8cH3jF5";

/// Returns the answer of a member to an HTTP request. Asks again until one answers with status 200.
fn ask(site: &mut Site<'_>, request: &str, body: &str) -> io::Result<String> {
    let mut answer = String::new();
    site.until(TIMEOUT, |site| {
        let node = site.draw_members(1)[0];
        let status;
        (status, answer) = site.cluster.ask(node, request, body).unwrap_or_else(|error| (0, error.to_string()));
        Ok((status != 200).then(|| format!("{request} has the status {status}: {answer}")))
    })?;
    Ok(answer)
}

fn add_user(site: &mut Site<'_>, tenant: &str) -> io::Result<()> {
    let users = format!(r#"[{{"name": "device", "password": "{PASSWORD}", "isRandom": true}}]"#);
    ask(site, &format!("POST /api/v1/users/import?tenant={tenant}"), &users).map(drop)
}

pub(super) fn add_neighbour(site: &mut Site<'_>) -> io::Result<()> {
    add_user(site, NEIGHBOUR)
}

/// Connects a client of the neighbour to each member that runs. Does not wait for the answers.
pub(super) fn connect_neighbours(site: &Site<'_>) -> Vec<TcpStream> {
    let connect = |node: &usize| {
        let (id, user, mut packet) = (format!("neighbour-{node}"), format!("{NEIGHBOUR}/device"), Vec::new());
        let connect = Connect { login: Some((&user, PASSWORD)), keep_alive: 0, ..Connect::clean(Level::V5, &id) };
        wire::connect(&mut packet, &connect);
        let mut stream = TcpStream::connect_timeout(&site.cluster.mqtt(*node), Duration::from_millis(50)).ok()?;
        stream.write_all(&packet).ok().map(|()| stream)
    };
    site.members.iter().filter_map(connect).collect()
}

/// Connects a client of the moved tenant to any member, as soon as that member accepts it.
fn connect(site: &mut Site<'_>, connect: Connect<'_>) -> io::Result<Client> {
    let (user, mut connected) = (format!("{MOVED}/device"), Err(io::Error::other("no attempt")));
    site.until(TIMEOUT, |site| {
        let node = site.draw_members(1)[0];
        connected = Client::connect(site.cluster.mqtt(node), &Connect { login: Some((&user, PASSWORD)), ..connect });
        Ok(connected.as_ref().err().map(|error| format!("a client of {MOVED} can't connect: {error}")))
    })?;
    connected
}

/// Runs `work` while the cluster has no fault, because its clients wait for their answers.
fn without_fault<T>(site: &mut Site<'_>, work: impl FnOnce(&mut Site<'_>) -> io::Result<T>) -> io::Result<T> {
    site.holds_fault = true;
    site.end_fault()?;
    site.until_ready()?;
    site.until_served("no fault lasts")?;
    site.insist(&["tenant", "unset", MOVED, "Enabled"])?;
    let result = work(site);
    site.holds_fault = false;
    result
}

/// Deletes the moved tenant, unless the cluster has nothing of it.
fn delete(site: &mut Site<'_>) -> io::Result<()> {
    site.until(TIMEOUT, |site| {
        let (is_success, output) = site.run(&["tenant", "delete", MOVED, "--yes"])?;
        let is_gone = is_success || output.contains("has no clients, no data and no settings");
        Ok((!is_gone).then(|| format!("`hermod tenant delete` fails: {output}")))
    })
}

/// Gives a tenant sessions with the client ids of the default tenant. Exports, deletes and restores it.
pub(super) fn export_delete_restore(site: &mut Site<'_>) -> io::Result<()> {
    // An earlier step may have left data.
    delete(site)?;
    let ids = without_fault(site, fill)?;
    let file = site.cluster.directory().join(format!("{MOVED}-{}.backup", site.load.now())).display().to_string();
    site.insist(&["backup", "create", &file, "--tenant", MOVED])?;
    delete(site)?;
    site.insist(&["restore", &file, "--tenant", MOVED])?;
    without_fault(site, |site| {
        for id in &ids {
            let mut client = connect(site, Connect::persistent(Level::V5, id))?;
            let mut found = vec![client.message()?];
            found.extend(client.drain()?);
            if found.len() != 1 || found[0].payload != MOVED {
                return Err(io::Error::other(format!("after the restore of {MOVED}, its client {id} got {found:?}")));
            }
            client.disconnect()?;
        }
        Ok(())
    })
}

/// Creates sessions that subscribe to all topics and have one waiting message. Returns their client ids.
fn fill(site: &mut Site<'_>) -> io::Result<Vec<String>> {
    add_user(site, MOVED)?;
    let page: Value = serde_json::from_str(&ask(site, "GET /api/v1/clients?limit=8", "")?)?;
    let clients = page["clients"].as_array().into_iter().flatten();
    let ids = clients.filter_map(|client| client["clientId"].as_str());
    let ids: Vec<String> = ids.filter(|id| !id.starts_with("$bridge/")).map(str::to_owned).collect();
    for id in &ids {
        let mut client = connect(site, Connect::persistent(Level::V5, id))?;
        client.subscribe("#", 2)?;
        client.disconnect()?;
    }
    match connect(site, Connect::clean(Level::V5, "publisher"))?.publish("orders", MOVED, 2, false)? {
        0 if !ids.is_empty() => Ok(ids),
        code => Err(io::Error::other(format!("a message to the sessions {ids:?} of {MOVED} got the code {code:#x}"))),
    }
}
