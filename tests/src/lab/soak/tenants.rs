//! Tenants in a run. The clients of the run are those of the default tenant, so their checks notice any harm that an
//! action for another tenant does.

use super::site::Site;
use crate::lab::cluster::TOKEN;
use crate::lab::findings::Breach;
use crate::wire::{self, Connect, Level};
use crate::{Client, http};
use serde_json::{Value, json};
use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// Tenant that is exported, deleted and restored.
const MOVED: &str = "acme";
/// Tenant whose clients are only connected, so that the nodes divide their time between tenants throughout.
pub(super) const NEIGHBOUR: &str = "neighbour";
/// A long password can have a hash that is quick to check. The nodes of a run have no processor time to spare.
pub(super) const PASSWORD: &str = "qT7vK2xW9mB4nR6zL8cH3jF5";

/// Sends an HTTP request, and returns the response if its status is 200. A pending change counts as a failure: it may
/// or may not take effect later.
pub(super) fn request(api: SocketAddr, line: &str, body: &Value) -> io::Result<Value> {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let (status, response) =
        http(api, line, &[("Authorization", &format!("Bearer {TOKEN}"))], &body, Duration::from_secs(30))?;
    let kind = match status {
        200 => match serde_json::from_str::<Value>(&response)? {
            pending if pending["committed"] == false => io::ErrorKind::Other,
            response => return Ok(response),
        },
        404 => io::ErrorKind::NotFound,
        _ => io::ErrorKind::Other,
    };
    Err(io::Error::new(kind, format!("{line} has the status {status}: {response}")))
}

/// Repeats an HTTP request until a member answers with status 200.
pub(super) fn ask(site: &mut Site<'_>, line: String, body: Value) -> io::Result<Value> {
    site.retry(move |_, api| request(api, &line, &body))
}

/// Returns the topics of a tenant's first 1,000 messages at an API path, such as `retained`.
pub(super) fn topics(site: &mut Site<'_>, tenant: &str, path: &str) -> io::Result<Vec<String>> {
    let page = ask(site, format!("GET /api/v1/{path}?filter=%23&limit=1000&tenant={tenant}"), Value::Null)?;
    let messages = page["messages"].as_array().into_iter().flatten();
    Ok(messages.filter_map(|message| message["topic"].as_str()).map(str::to_owned).collect())
}

/// Adds the user `device` to a tenant.
pub(super) fn add_user(site: &mut Site<'_>, tenant: &str) -> io::Result<()> {
    let users = json!([{"name": "device", "password": PASSWORD, "isRandom": true}]);
    ask(site, format!("POST /api/v1/users/import?tenant={tenant}"), users).map(drop)
}

/// Connects as the user of [`add_user`].
pub(super) fn login(mqtt: SocketAddr, tenant: &str, connect: Connect<'_>) -> io::Result<Client> {
    Client::connect(mqtt, &Connect { login: Some((&format!("{tenant}/device"), PASSWORD)), ..connect })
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

/// Gives a tenant sessions with the client ids of the default tenant. Exports, deletes and restores it.
pub(super) fn export_delete_restore(site: &mut Site<'_>) -> io::Result<()> {
    let (delete, is_absent) = (["tenant", "delete", MOVED, "--yes"], ["has no clients, no data and no settings"]);
    // An earlier step may have left data.
    site.insist_unless(&delete, &is_absent)?;
    let ids = site.without_fault(fill)?;
    let file = site.fresh_file();
    site.insist(&["backup", "create", &file, "--tenant", MOVED])?;
    let begun = site
        .step
        .is("deleted", "in-restore")
        .then(|| site.without_fault(|site| begin_restore(site, MOVED)))
        .transpose()?;
    site.carry_out_as("delete", &delete, &is_absent)?;
    if let Some(path) = begun {
        site.without_fault(|site| check_stopped(site, format!("PUT {path}")))?;
    }
    site.carry_out_as("restore", &["restore", &file, "--tenant", MOVED], &[])?;
    site.without_fault(|site| {
        site.insist(&["tenant", "unset", MOVED, "Enabled"])?;
        for id in ids {
            let name = id.clone();
            let found = site.retry(move |mqtt, _| {
                let mut client = login(mqtt, MOVED, Connect::persistent(Level::V5, &name))?;
                // The message stays queued, in case this attempt fails.
                client.leave_messages_queued();
                Ok([vec![client.message()?], client.drain()?].concat())
            })?;
            if found.len() != 1 || found[0].payload != MOVED {
                return Err(io::Error::other(format!("after the restore of {MOVED}, its client {id} got {found:?}")));
            }
        }
        Ok(())
    })
}

/// Begins a restore of a tenant, and returns its path in the API.
pub(super) fn begin_restore(site: &mut Site<'_>, tenant: &str) -> io::Result<String> {
    let wanted = json!({"backup": site.fresh_name(), "atMillis": 1, "only": [format!("tenant:{tenant}")]});
    let begun = ask(site, "POST /api/v1/restore".to_owned(), wanted)?;
    Ok(format!("/api/v1/restore/{}", begun["run"].as_str().unwrap_or_default()))
}

/// Checks that a restore gets no further after the deletion of its tenant (P13).
fn check_stopped(site: &mut Site<'_>, next_part: String) -> io::Result<()> {
    let goes_on = site.retry(move |_, api| match request(api, &next_part, &Value::Null) {
        Err(error) if error.to_string().contains("was deleted during the restore") => Ok(false),
        other => other.map(|_| true),
    })?;
    if goes_on {
        site.load.report(Breach::Access, format!("the restore of {MOVED} goes on after the tenant's deletion"));
    }
    Ok(())
}

/// Creates sessions that subscribe to all topics and have one waiting message. Returns their client ids.
fn fill(site: &mut Site<'_>) -> io::Result<Vec<String>> {
    site.insist(&["tenant", "unset", MOVED, "Enabled"])?;
    add_user(site, MOVED)?;
    let page = ask(site, "GET /api/v1/clients?limit=8".to_owned(), Value::Null)?;
    let clients = page["clients"].as_array().into_iter().flatten();
    let ids = clients.filter_map(|client| client["clientId"].as_str());
    let ids: Vec<String> = ids.filter(|id| !id.starts_with("$bridge/")).map(str::to_owned).collect();
    site.retry(move |mqtt, _| {
        let mut worst = 0;
        for id in &ids {
            let mut client = login(mqtt, MOVED, Connect { clean: true, ..Connect::persistent(Level::V5, id) })?;
            worst = worst.max(client.subscribe("#", 2)?);
            client.disconnect()?;
        }
        match (worst, login(mqtt, MOVED, Connect::clean(Level::V5, "publisher"))?.publish("orders", MOVED, 2, false)?) {
            (2, 0) => Ok(ids),
            codes => Err(io::Error::other(format!("the sessions {ids:?} of {MOVED} got the codes {codes:x?}"))),
        }
    })
}
