//! Imports a tenant's sessions while another user has their client IDs. That user must get none of their messages, and
//! their owner must get them all from a repeated import (P1, P4).

use super::site::{Site, TIMEOUT};
use super::tenants::{PASSWORD, add_user, ask, login};
use crate::Client;
use crate::lab::findings::Breach;
use crate::wire::{self, Connect, Level};
use base64ct::{Base64, Encoding};
use serde_json::{Value, json};
use std::io;

/// Enough sessions to reach most of eight ranges.
const SESSIONS: u64 = 16;

/// Sends the last part of an import, until its sessions have their routes.
pub(super) fn send(site: &mut Site<'_>, tenant: &str, data: &Value) -> io::Result<()> {
    site.until(TIMEOUT, |site| {
        let result = ask(site, format!("POST /api/v1/import?tenant={tenant}"), data.clone())?;
        Ok((result["isUnfinished"] == true).then(|| "the imported sessions get no routes".to_owned()))
    })
}

/// Returns the last part of a new import.
pub(super) fn part(site: &mut Site<'_>, sessions: &[Value]) -> Value {
    json!({"source": format!("{:016x}", site.random.below(u64::MAX)), "sessions": sessions, "isLast": true})
}

fn id(number: u64) -> String {
    format!("imported-{number}")
}

fn session(number: u64) -> Value {
    let mut packet = Vec::new();
    let publish = wire::Publish { topic: b"queued", payload: b"x", qos: 1, packet_id: 1, retain: false, dup: false };
    wire::publish(&mut packet, Level::V5, &publish);
    let state = json!({"user": "device", "port": 1883, "expirySeconds": 600, "nextNumber": 2});
    let messages = [json!({"number": 1, "packet": Base64::encode_string(&packet)})];
    json!({"number": number, "clientId": id(number), "state": state, "messages": messages})
}

/// Connects the other user once with each client ID, and returns the number of messages that it gets.
fn visit(site: &mut Site<'_>, tenant: &str, session_expiry: u32) -> io::Result<usize> {
    let visit = |number| {
        let user = format!("{tenant}/stranger");
        site.retry(move |mqtt, _| {
            let (login, id) = (Some((user.as_str(), PASSWORD)), id(number));
            let mut client =
                Client::connect(mqtt, &Connect { login, session_expiry, ..Connect::persistent(Level::V5, &id) })?;
            let messages = client.drain()?.len();
            client.disconnect().map(|()| messages)
        })
    };
    (1..=SESSIONS).map(visit).sum()
}

pub(super) fn repeat_skipped(site: &mut Site<'_>) -> io::Result<()> {
    let tenant = site.fresh_name();
    add_user(site, &tenant)?;
    let users = json!([{"name": "stranger", "password": PASSWORD, "isRandom": true}]);
    ask(site, format!("POST /api/v1/users/import?tenant={tenant}"), users)?;
    visit(site, &tenant, 600)?;
    let data = part(site, &(1..=SESSIONS).map(session).collect::<Vec<_>>());
    send(site, &tenant, &data)?;
    if visit(site, &tenant, 0)? > 0 {
        site.load.report(Breach::Access, "a user got the imported messages of another one".to_owned());
    }
    site.until(TIMEOUT, |site| {
        let page = ask(site, format!("GET /api/v1/clients?tenant={tenant}"), Value::Null)?;
        Ok((page["clients"] != json!([])).then(|| format!("sessions without an expiry interval remain: {page}")))
    })?;

    send(site, &tenant, &data)?;
    for id in (1..=SESSIONS).map(id) {
        let (name, client) = (tenant.clone(), id.clone());
        let mut owner = site.retry(move |mqtt, _| login(mqtt, &name, Connect::persistent(Level::V5, &client)))?;
        site.require(Breach::Lost, TIMEOUT, |_| {
            Ok(owner.drain()?.is_empty().then(|| format!("a repeated import has not added the queue of {id}")))
        })?;
    }
    site.insist(&["tenant", "delete", &tenant, "--yes"])
}
