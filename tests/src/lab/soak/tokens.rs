//! Uses a removed API token at a node that is cut off. Its pending change is discarded, and must delete no data.

use super::accounting::{Ledger, SETTLES};
use super::faults::FaultKind;
use super::revocations::publish_as;
use super::site::{Site, TIMEOUT};
use super::survivors::followers_first;
use super::tenants::{ask, request, topics};
use crate::http;
use crate::lab::findings::Breach;
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::{io, thread};

/// Name of the tenant's stream.
const STREAM: &str = "side";

/// Lets the token delete a tenant that is merely disabled, and ends the cut as soon as that deletion is pending. The
/// tenant must keep its queued messages, its stream and its retained message.
pub(super) fn delete_disabled_tenant(site: &mut Site<'_>) -> io::Result<()> {
    let (mut ledger, node) = (Ledger::open(site)?, followers_first(site)[0]);
    let (tenant, api) = (ledger.tenant.clone(), site.cluster.api(node));
    site.insist(&["stream", "create", STREAM, "data", "--max-size", "1MB", "--tenant", &tenant])?;
    publish_as(site, &tenant, "kept", true)?;
    // A session delays the deletion of the other data, so only some tenants have one.
    let has_session = site.step.is("reads", "queue");
    if has_session {
        ledger.fetch(site, "data")?;
    }
    ledger.publish(site, "data", 5, 10)?;
    let bearer = add_token(site, &tenant, api)?;

    site.strike(FaultKind::Isolation, node, site.tolerable(TIMEOUT))?;
    let removal = format!("DELETE /api/v1/tokens/{tenant}?requireCommit=true");
    site.retry(move |_, api| match request(api, &removal, &Value::Null) {
        // An earlier attempt has removed the token.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map(drop),
    })?;
    site.insist(&["tenant", "set", &tenant, "Enabled=false"])?;
    let line = format!("DELETE /api/v1/tenants/{tenant}");
    let deletion = thread::spawn(move || http(api, &line, &[("Authorization", &bearer)], "", TIMEOUT));
    site.until(TIMEOUT, |site| {
        let command = site.cluster.command_as("status", node, &["status"])?;
        let is_taken = site.outcome(command)?.1.contains("delete the tenant") || deletion.is_finished();
        Ok((!is_taken).then(|| "a deletion is neither pending nor refused".to_owned()))
    })?;
    site.end_fault()?;
    let response = site.beside_clients(TIMEOUT, move || deletion.join().ok())?;
    site.note(format!("  the removed token gets the response {response:?}"));
    site.until_healthy()?;

    site.insist(&["tenant", "unset", &tenant, "Enabled"])?;
    site.require(Breach::Lost, SETTLES, |site| {
        let streams = ask(site, format!("GET /api/v1/streams?tenant={tenant}"), Value::Null)?;
        let retained = topics(site, &tenant, "retained")?;
        let is_whole = streams.to_string().contains(&format!("{STREAM:?}")) && !retained.is_empty();
        Ok((!is_whole).then(|| format!("a removed token has deleted data; {retained:?} and {streams} are left")))
    })?;
    if has_session {
        ledger.collect(site, "data", "a deletion with a removed token")?;
    }
    ledger.close(site)
}

/// Adds a token for the whole cluster, and returns its `Authorization` header once the node at `api` accepts it.
pub(super) fn add_token(site: &mut Site<'_>, name: &str, api: SocketAddr) -> io::Result<String> {
    let added = ask(site, "POST /api/v1/tokens".to_owned(), json!({"name": name, "role": "administer"}))?;
    let bearer = format!("Bearer {}", added["token"].as_str().unwrap_or_default());
    site.retry(move |_, _| {
        let (status, text) = http(api, "GET /api/v1/bans", &[("Authorization", &bearer)], "", SETTLES)?;
        if status == 200 { Ok(bearer) } else { Err(io::Error::other(format!("a new token is refused: {text}"))) }
    })
}
