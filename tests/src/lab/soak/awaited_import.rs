//! Starts a cluster that takes over from another broker (`awaitImport`). A node crashes during the import, and a bridge
//! has messages waiting for the imported sessions. No session may miss one of these, or one from its old queue (P1).

use super::site::TIMEOUT;
use super::tenants::{PASSWORD, login, request};
use crate::lab::cluster::Cluster;
use crate::wire::{self, Connect, Level};
use crate::{Client, Peer, free_port, wait_until};
use base64ct::{Base64, Encoding};
use serde_json::{Value, json};
use std::ops::Range;
use std::path::Path;
use std::{fs, io};

pub(super) const ARGUMENT: &str = "-DstateStoreConfig.awaitImport=true";
/// Name of the tenant, and of its bridge.
const NAME: &str = "migrated";
/// Numbers of the sessions in the two parts of the import.
const PARTS: [Range<u64>; 2] = [1..9, 9..17];
/// Payload and QoS of the messages that wait at the remote broker.
const WAITING: [(&str, u8); 2] = [("open", 1), ("close", 2)];
/// Size of the message that is retained, and in each imported queue. The tenant's clients may send only half as much.
const QUEUED_BYTES: usize = 2_000;

/// Imports the sessions into nodes that were just started with [`ARGUMENT`], and checks their messages.
pub(super) fn play(cluster: &mut Cluster<'_>, restart: impl Fn(&mut Cluster<'_>) -> io::Result<()>) -> io::Result<()> {
    let _remote = add_bridge(cluster)?;
    let users = json!([{"name": "device", "password": PASSWORD, "isRandom": true}]);
    until_done(cluster, 0, &format!("POST /api/v1/users/import?tenant={NAME}"), &users)?;
    insist(cluster, &["tenant", "set", NAME, &format!("MaxUserPayloadBytes={}", QUEUED_BYTES / 2)])?;
    let import = format!("POST /api/v1/import?tenant={NAME}");
    until_done(cluster, 0, &import, &part(0))?;
    cluster.kill(0)?;
    restart(cluster)?;
    for node in 0..cluster.len() {
        let mut code = None;
        wait_until("a node responds to a client", TIMEOUT, || {
            code = Client::refused(cluster.mqtt(node), &Connect::clean(Level::V5, "early")).ok();
            Ok(code.is_some())
        })?;
        if code == Some(0) {
            return Err(io::Error::other(format!("node {} admits a client before the import is complete", node + 1)));
        }
    }
    until_done(cluster, 1, &import, &part(1))?;
    cluster.wait_whole(TIMEOUT)?;

    let queued = "x".repeat(QUEUED_BYTES);
    let wanted: Vec<_> = [queued.as_str()].into_iter().chain(WAITING.map(|(payload, _)| payload)).collect();
    for id in PARTS.into_iter().flatten().map(id) {
        let (mut device, mut missing) = (None, wanted.clone());
        wait_until(&format!("the imported session {id} has its queue and the bridge's messages"), TIMEOUT, || {
            match device.as_mut().map(Client::drain) {
                Some(Ok(messages)) => missing.retain(|payload| messages.iter().all(|got| got.payload != *payload)),
                _ => {
                    device = login(cluster.mqtt(0), NAME, Connect::persistent(Level::V5, &id)).ok();
                    device.iter_mut().for_each(Client::leave_messages_queued);
                }
            }
            Ok(missing.is_empty())
        })?;
    }
    wait_until("the imported message is retained", TIMEOUT, || {
        let page = request(cluster.api(0), &format!("GET /api/v1/retained?filter=%23&tenant={NAME}"), &Value::Null);
        Ok(page.is_ok_and(|page| page["messages"][0]["topic"] == "commands"))
    })?;
    insist(cluster, &["bridges", "remove", NAME])?;
    insist(cluster, &["tenant", "delete", NAME, "--yes"])
}

/// Starts Mosquitto with the session of the former broker's bridge, and gives the cluster that bridge.
fn add_bridge(cluster: &Cluster<'_>) -> io::Result<Peer> {
    let (host, port) = (cluster.net().address_of_clients(), free_port()?);
    let remote = Peer::mosquitto(Path::new("/usr/sbin/mosquitto"), &format!("listener {port} {host}"))?;
    let mut former = Client::connect(remote.mqtt(), &Connect::persistent(Level::V5, NAME))?;
    former.subscribe("commands", 2)?;
    former.disconnect()?;
    let mut center = Client::connect(remote.mqtt(), &Connect::clean(Level::V5, "center"))?;
    WAITING.into_iter().try_for_each(|(payload, qos)| center.publish("commands", payload, qos, false).map(drop))?;
    let (url, file) = (format!("mqtt://{host}:{port}"), cluster.directory().join("bridge.yml"));
    let keys = json!({"tenant": NAME, "remote": {"url": url}, "topics": [{"topic": "commands", "direction": "in"}]});
    fs::write(&file, keys.to_string())?;
    insist(cluster, &["bridges", "set", NAME, &file.to_string_lossy()]).map(|()| remote)
}

fn id(number: u64) -> String {
    format!("migrated-{number}")
}

fn part(index: usize) -> Value {
    let (mut subscribe, mut queued, payload) = (Vec::new(), Vec::new(), &[b'x'; QUEUED_BYTES]);
    wire::subscribe(&mut subscribe, Level::V5, 1, &[("commands", 1)]);
    let publish = wire::Publish { topic: b"commands", payload, qos: 1, packet_id: 1, retain: false, dup: false };
    wire::publish(&mut queued, Level::V5, &publish);
    let session = |number| {
        json!({
            "number": number,
            "clientId": id(number),
            "state": {"user": "device", "expirySeconds": 600, "nextNumber": 2},
            "subscriptions": [Base64::encode_string(&subscribe)],
            "messages": [{"number": 1, "packet": Base64::encode_string(&queued)}],
        })
    };
    let sessions: Vec<_> = PARTS[index].clone().map(session).collect();
    let (retained, is_last) = ([Base64::encode_string(&queued)], index + 1 == PARTS.len());
    json!({"source": "0123456789abcdef", "sessions": sessions, "retained": retained, "isLast": is_last})
}

fn until_done(cluster: &Cluster<'_>, node: usize, line: &str, body: &Value) -> io::Result<()> {
    wait_until(line, TIMEOUT, || Ok(request(cluster.api(node), line, body).is_ok_and(|it| it["isUnfinished"] != true)))
}

fn insist(cluster: &Cluster<'_>, command: &[&str]) -> io::Result<()> {
    wait_until(&format!("`hermod {}` succeeds", command.join(" ")), TIMEOUT, || {
        Ok(cluster.run(0, command)?.0 == Some(0))
    })
}
