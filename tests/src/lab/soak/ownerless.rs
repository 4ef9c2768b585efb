//! Publishes to sessions whose user is unknown for now. They must queue what that user may receive (P1).

use super::imports;
use super::site::{Site, TIMEOUT};
use super::tenants::{PASSWORD, ask};
use crate::Client;
use crate::lab::findings::Breach;
use crate::wire::{self, Connect, Level};
use base64ct::{Base64, Encoding};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::{fs, io};

/// Only a user's own rules allow the topics of this step.
const RULES: &str = "pattern deny ownerless/#\npattern readwrite #\npattern readwrite $stream/#\n";
const EXPIRY_SECS: u32 = 600;

fn connect(mqtt: SocketAddr, user: &str, id: &str) -> io::Result<Client> {
    let login = Some((user, PASSWORD));
    Client::connect(mqtt, &Connect { login, session_expiry: EXPIRY_SECS, ..Connect::persistent(Level::V5, id) })
}

fn add_user(site: &mut Site<'_>, name: &str) -> io::Result<()> {
    let users = json!([{"name": name, "password": PASSWORD, "isRandom": true, "acl": {"all": ["ownerless/#"]}}]);
    ask(site, "POST /api/v1/users/import".to_owned(), users).map(drop)
}

/// Queues a message for a session whose user is removed, and for one that is imported with a doubtful username.
pub(super) fn play(site: &mut Site<'_>) -> io::Result<()> {
    let (user, file) = (site.fresh_name(), site.cluster.directory().join("cluster.acl"));
    let (topic, ids) = (format!("ownerless/{user}"), ["removed", "imported"].map(|kind| format!("{user}-{kind}")));
    fs::write(&file, RULES)?;
    site.insist(&["acl", "set", &file.to_string_lossy()])?;
    add_user(site, &user)?;
    let (name, id, filter) = (user.clone(), ids[0].clone(), topic.clone());
    site.retry(move |mqtt, _| super::revocations::subscribe(&mut connect(mqtt, &name, &id)?, &filter))?;
    ask(site, format!("DELETE /api/v1/users/{user}"), Value::Null)?;
    import(site, &user, &ids[1], &topic)?;

    ask(site, "POST /api/v1/publish".to_owned(), json!({"topic": topic, "payload": "x", "qos": 1}))?;
    add_user(site, &user)?;
    for id in ids {
        let (name, client) = (user.clone(), id.clone());
        let mut session = site.retry(move |mqtt, _| connect(mqtt, &name, &client))?;
        site.require(Breach::Lost, TIMEOUT, |_| {
            Ok(session.drain()?.is_empty().then(|| format!("the session {id} has not queued a message for its user")))
        })?;
    }
    site.insist(&["acl", "clear"])
}

fn import(site: &mut Site<'_>, user: &str, id: &str, topic: &str) -> io::Result<()> {
    let mut packet = Vec::new();
    wire::subscribe(&mut packet, Level::V5, 1, &[(topic, 1)]);
    let state = json!({"user": user, "isUserDoubtful": true, "expirySeconds": EXPIRY_SECS});
    let session =
        json!({"number": 1, "clientId": id, "state": state, "subscriptions": [Base64::encode_string(&packet)]});
    let data = imports::part(site, &[session]);
    imports::send(site, "default", &data)
}
