//! Revokes the access of clients that have subscriptions or wills. Nothing may pass on the old permission (P8).

use super::access::{SPREADS, delay_route_store};
use super::accounting::{Ledger, SETTLES};
use super::faults::FaultKind;
use super::names::sign;
use super::site::{Site, TIMEOUT};
use super::tenants::{PASSWORD, add_user, ask, login, request, topics};
use crate::lab::findings::Breach;
use crate::wire::{self, AckKind, Connect, Incoming, Level};
use crate::{Client, Message};
use serde_json::{Value, json};
use std::cell::Cell;
use std::collections::HashSet;
use std::net::SocketAddr;
use std::ops::Range;
use std::thread::JoinHandle;
use std::time::Duration;
use std::{io, thread};

/// Payload of a message from before a revocation. It may come again after a fault.
const ALLOWED: &str = "allowed";

/// Thread that ends when its client gets a message other than [`ALLOWED`], or is disconnected.
pub(super) type Reader = JoinHandle<io::Result<Message>>;

pub(super) fn read(mut client: Client) -> Reader {
    client.be_silent();
    thread::spawn(move || {
        loop {
            let message = client.message()?;
            if message.payload != ALLOWED {
                return Ok(message);
            }
        }
    })
}

/// Waits for the end of a reader, which must not have got a message.
pub(super) fn require_nothing(site: &mut Site<'_>, reader: Reader, who: &str) -> io::Result<()> {
    site.require(Breach::Access, SPREADS, |_| Ok((!reader.is_finished()).then(|| format!("{who} stays connected"))))?;
    if let Some(Ok(Ok(message))) = reader.is_finished().then(|| reader.join()) {
        site.load.report(Breach::Access, format!("{who} got the message {:?}", message.payload));
    }
    site.turn()
}

pub(super) fn publish(site: &mut Site<'_>, tenant: &str, payload: &'static str) -> io::Result<()> {
    publish_as(site, tenant, payload, false)
}

pub(super) fn publish_as(site: &mut Site<'_>, tenant: &str, payload: &'static str, retain: bool) -> io::Result<()> {
    let tenant = tenant.to_owned();
    site.retry(move |mqtt, _| {
        match login(mqtt, &tenant, Connect::clean(Level::V5, "writer"))?.publish("secret", payload, 1, retain)? {
            code @ 0x80.. => Err(io::Error::other(format!("a message of {tenant} got the code {code:#x}"))),
            _ => Ok(()),
        }
    })
}

/// Adds a user to a tenant, and connects it with its name as client id.
pub(super) fn connect(site: &mut Site<'_>, mqtt: SocketAddr, tenant: &str, connect: Connect<'_>) -> io::Result<Client> {
    let users = json!([{"name": connect.client_id, "password": PASSWORD, "isRandom": true}]);
    ask(site, format!("POST /api/v1/users/import?tenant={tenant}"), users)?;
    let (name, mut client) = (format!("{tenant}/{}", connect.client_id), Err(io::Error::other("no attempt")));
    site.until(SPREADS, |_| {
        client = Client::connect(mqtt, &Connect { login: Some((&name, PASSWORD)), ..connect });
        Ok(client.as_ref().err().map(ToString::to_string))
    })?;
    client
}

pub(super) fn subscribe(client: &mut Client, filter: &str) -> io::Result<()> {
    match client.subscribe(filter, 1)? {
        1 => Ok(()),
        code => Err(io::Error::other(format!("the subscription to {filter} got the code {code:#x}"))),
    }
}

pub(super) fn remove_user(site: &mut Site<'_>, tenant: &str, user: &str) -> io::Result<()> {
    let line = format!("DELETE /api/v1/users/{user}?tenant={tenant}&requireCommit=true");
    site.retry(move |_, api| match request(api, &line, &Value::Null) {
        // An earlier attempt has removed the user.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map(drop),
    })
}

/// Removes, bans and restricts three users whose node is cut off, and then publishes a message. None of them may get it
/// from its queue, a stream or the retained message store when the node returns, or leave a retained message there.
pub(super) fn while_cut_off(site: &mut Site<'_>) -> io::Result<()> {
    if site.step.is("reads", "api") {
        return site.without_fault(super::removed_tokens::read_at_stale_node);
    }
    if site.step.is("writes", "in-flight") {
        return site.without_fault(deny_retries);
    }
    if site.step.is("writes", "clean-start") {
        return site.without_fault(super::survivors::start_clean_while_banned);
    }
    if site.step.is("writes", "deletion") {
        return site.without_fault(super::tokens::delete_disabled_tenant);
    }
    if matches!(site.step.get("writes"), "token" | "token-removal") && site.setup.is("balancers", "default") {
        return site.without_fault(super::pending::add_with_removed_token);
    }
    if site.step.is("writes", "lifted-ban") && site.setup.is("balancers", "default") {
        return site.without_fault(super::pending::lift_pending_ban);
    }
    if site.step.is("writes", "awaiting-service") {
        return site.without_fault(super::service::revoke_during_check);
    }
    site.without_fault(|site| {
        let (tenant, any, reads_stream) = (site.fresh_name(), site.draw_working()?, site.step.is("reads", "stream"));
        // A node that was declared dead soon disconnects its clients, so there is no time for an election.
        let follows = |node: &usize| !site.cluster.leads(*node, "dist") && !site.cluster.leads(*node, "inbox");
        let node = site.working().into_iter().find(follows).unwrap_or(any);
        add_user(site, &tenant)?;
        if reads_stream {
            site.insist(&["stream", "create", "side", "secret", "--max-size", "1MB", "--tenant", &tenant])?;
        }
        let (mut clients, mut writers, mqtt) = (Vec::new(), Vec::new(), site.cluster.mqtt(node));
        let (retains, reads_retained) = (site.step.is("writes", "retained"), site.step.is("reads", "retained"));
        for user in ["removed", "banned", "denied"] {
            let (session, filter) = if reads_stream {
                (Connect::clean(Level::V5, user), format!("$share/stream:side:{user}/#"))
            } else if reads_retained {
                (Connect::clean(Level::V5, user), "secret".to_owned())
            } else {
                (Connect::persistent(Level::V5, user), "secret".to_owned())
            };
            let mut client = connect(site, mqtt, &tenant, session)?;
            subscribe(&mut client, &filter)?;
            clients.push((user, client));
            if retains {
                let (name, id) = (format!("{tenant}/{user}"), format!("{user}-writer"));
                let writer = site.retry(move |_, _| {
                    Client::connect(mqtt, &Connect { login: Some((&name, PASSWORD)), ..Connect::clean(Level::V5, &id) })
                })?;
                writers.push((user, writer));
            }
        }
        // A node takes more care with the first message of a connection.
        publish_as(site, &tenant, ALLOWED, reads_retained)?;
        let readers = site.beside_clients(TIMEOUT, move || {
            let readers = clients.into_iter().map(|(user, mut client)| client.message().map(|_| (user, read(client))));
            readers.collect::<io::Result<Vec<_>>>()
        })??;
        site.strike(FaultKind::Isolation, node, site.tolerable(Duration::from_secs(20)))?;
        delay_route_store(site, &tenant, 1)?;
        remove_user(site, &tenant, "removed")?;
        ask(site, format!("POST /api/v1/bans?tenant={tenant}"), json!({"kind": "user", "value": "banned"}))?;
        let rules = json!([{"name": "denied", "acl": {"all": ["other"]}}]);
        ask(site, format!("POST /api/v1/users/import?tenant={tenant}"), rules)?;
        // A node that is back already may use its old rules for another 250 ms.
        if site.victim().is_some() {
            publish_as(site, &tenant, "published after the revocation", reads_retained)?;
        }
        if retains && site.victim().is_some() {
            // The node may have closed these connections. Otherwise, it answers a PINGREQ once it has read the message.
            writers.retain_mut(|(user, writer)| writer.publish(&format!("left/{user}"), "revoked", 0, true).is_ok());
            writers = site.beside_clients(TIMEOUT, move || {
                writers.retain_mut(|(_, writer)| writer.drain().is_ok());
                writers
            })?;
            site.note(format!("  {} revoked users have published at the cut-off node", writers.len()));
        }
        site.end_fault()?;
        site.until_healthy()?;
        if retains {
            let page = ask(site, format!("GET /api/v1/retained?filter=left%2F%23&tenant={tenant}"), Value::Null)?;
            if page["messages"] != json!([]) {
                site.load.report(Breach::Access, format!("revoked users have left retained messages: {page}"));
            }
        }
        for (user, reader) in readers {
            // The node has caught up when the other two are gone. This one stays connected until its tenant is deleted.
            if user == "denied" {
                site.insist(&["tenant", "delete", &tenant, "--yes"])?;
            }
            require_nothing(site, reader, &format!("the {user} user"))?;
        }
        Ok(())
    })
}

/// Kills the node of a QoS 2 publisher amid a burst, and denies the topics before the publisher retries. A retry may be
/// refused, but an acknowledged one must be queued and retained (P1).
fn deny_retries(site: &mut Site<'_>) -> io::Result<()> {
    const COUNT: u16 = 300;
    let ledger = Ledger::open(site)?;
    ledger.fetch(site, "data/#")?;
    // A crash need not interrupt a message, so there are two.
    for (node, first) in site.draw_members(2).into_iter().zip([1, 1 + COUNT]) {
        let (id, numbers, mqtt) = (format!("writer-{first}"), first..first + COUNT, site.cluster.mqtt(node));
        let mut writer = connect(site, mqtt, &ledger.tenant, Connect::persistent(Level::V5, &id))?;
        // Without PUBREL, all packet ids stay in use, as if the crash had swallowed each PUBREC.
        writer.be_silent();
        // An election may end the connection early. `Site::retry` would return too late for the crash.
        if send_retained(&mut writer, numbers.clone(), false).is_ok() {
            _ = writer.wait("a PUBREC", |incoming| matches!(incoming, Incoming::Ack(..)).then_some(()));
        }
        site.strike(FaultKind::Kill, node, site.tolerable(TIMEOUT))?;
        let rules = json!([{"name": id, "acl": {"all": ["other"]}}]);
        ask(site, format!("POST /api/v1/users/import?tenant={}", ledger.tenant), rules)?;
        site.end_fault()?;
        site.until_healthy()?;

        let name = format!("{}/{id}", ledger.tenant);
        let acknowledged = site.retry(move |mqtt, _| {
            let resume = Connect { login: Some((&name, PASSWORD)), ..Connect::persistent(Level::V5, &id) };
            repeat_retained(Client::connect(mqtt, &resume)?, numbers)
        })?;
        site.note(format!("  {} of {COUNT} denied retries were acknowledged", acknowledged.len()));
        site.require(Breach::Lost, SETTLES, |site| {
            let retained = topics(site, &ledger.tenant, "retained")?;
            let missing = acknowledged.iter().filter(|number| !retained.contains(&format!("data/{number}"))).count();
            Ok((missing > 0).then(|| format!("{missing} denied retries were acknowledged, but are not retained")))
        })?;
        ledger.owed().extend(acknowledged);
        // With the first filter, the retained messages would hide a gap in the queue.
        ledger.collect(site, "other", "denied retries")?;
    }
    ledger.close(site)
}

/// Sends a retained QoS 2 message for each packet id. Pauses keep the broker from storing them all in one write.
fn send_retained(writer: &mut Client, mut packet_ids: Range<u16>, dup: bool) -> io::Result<()> {
    packet_ids.try_for_each(|packet_id| {
        let (topic, payload, mut packet) = (format!("data/{packet_id}"), packet_id.to_string(), Vec::new());
        let (topic, payload) = (topic.as_bytes(), payload.as_bytes());
        wire::publish(&mut packet, Level::V5, &wire::Publish { dup, qos: 2, retain: true, packet_id, topic, payload });
        thread::sleep(Duration::from_micros(300));
        writer.send(&packet)
    })
}

/// Repeats the messages of [`send_retained`], and returns the numbers of the acknowledged ones.
fn repeat_retained(mut writer: Client, packet_ids: Range<u16>) -> io::Result<Vec<u64>> {
    let (mut acknowledged, mut open) = (Vec::new(), packet_ids.len());
    writer.be_silent();
    // The broker may also refuse a message by ending the connection, but it must not hang.
    _ = send_retained(&mut writer, packet_ids, true);
    let answered = writer.wait("a PUBREC", |incoming| {
        if let Incoming::Ack(AckKind::PubRec, packet_id, code) = *incoming {
            acknowledged.extend((code < 0x80).then_some(u64::from(packet_id)));
            open -= 1;
        }
        (open == 0).then_some(())
    });
    match answered {
        Err(error) if error.kind() == io::ErrorKind::TimedOut => Err(error),
        _ => Ok(acknowledged),
    }
}

/// Denies a subscription, but not its topic. Neither a connected client nor one that returns may keep it.
pub(super) fn deny_subscription(site: &mut Site<'_>) -> io::Result<()> {
    if site.step.is("by", "service") {
        return site.without_fault(super::service::resume_during_outage);
    }
    if site.step.is("by", "unsubscribe") {
        return site.without_fault(super::unsubscribes::interrupt);
    }
    if site.step.is("by", "overtaken-unsubscribe") {
        return site.without_fault(super::unsubscribes::overtake);
    }
    let dies = site.step.is("by", "abandoned-subscribe");
    if dies || site.step.is("by", "overtaken-subscribe") {
        return site.without_fault(|site| super::unsubscribes::delay_routes(site, dies));
    }
    if site.step.is("by", "replaced-filter") {
        return site.without_fault(super::unsubscribes::replace);
    }
    if site.step.is("by", "rewritten-file") {
        return site.without_fault(super::unfinished_files::rewrite);
    }
    if site.step.is("by", "narrowed-rules") {
        return site.without_fault(narrow_rules);
    }
    if site.step.is("by", "rules-before-restore") {
        site.without_fault(restore_denied_queue)?;
        return site.without_fault(restore_denied_subscription);
    }
    site.without_fault(|site| {
        let (tenant, node) = (site.fresh_name(), site.draw_working()?);
        let mqtt = site.cluster.mqtt(node);
        add_user(site, &tenant)?;
        let mut offline = connect(site, mqtt, &tenant, Connect::persistent(Level::V5, "offline"))?;
        subscribe(&mut offline, "secret")?;
        if site.step.is("by", "rules-after-crash") {
            // With its first message, a connection reserves the numbers of the next ones as possibly sent.
            publish(site, &tenant, ALLOWED)?;
            let _connected = site.beside_clients(TIMEOUT, move || offline.message().map(|_| offline))??;
            site.strike(FaultKind::Kill, node, site.tolerable(TIMEOUT))?;
        } else {
            offline.disconnect()?;
        }
        publish(site, &tenant, "queued for a denied subscription")?;
        site.end_fault()?;
        site.until_healthy()?;
        let mut online = connect(site, mqtt, &tenant, Connect::clean(Level::V5, "online"))?;
        subscribe(&mut online, "secret")?;
        deny_subscribing(site, &tenant, &["offline", "online"])?;
        require_nothing(site, read(online), "a client with a denied subscription")?;
        let name = format!("{tenant}/offline");
        let resume = Connect { login: Some((&name, PASSWORD)), ..Connect::persistent(Level::V5, "offline") };
        require_nothing(site, read(Client::connect(mqtt, &resume)?), "a resumed session with a denied subscription")?;
        // This connection stays open until its tenant is deleted.
        let reader = read(Client::connect(mqtt, &resume)?);
        site.pass(Duration::from_secs(1))?;
        site.insist(&["tenant", "delete", &tenant, "--yes"])?;
        require_nothing(site, reader, "a session that has lost its subscription")
    })
}

/// Replaces the rule that allows a wide subscription by one for each half, of which an earlier rule denies one. The
/// session must keep the messages of the other half.
fn narrow_rules(site: &mut Site<'_>) -> io::Result<()> {
    let (tenant, node) = (site.fresh_name(), site.draw_working()?);
    let mqtt = site.cluster.mqtt(node);
    add_user(site, &tenant)?;
    let mut client = connect(site, mqtt, &tenant, Connect::persistent(Level::V5, "offline"))?;
    subscribe(&mut client, "+")?;
    client.disconnect()?;
    publish(site, &tenant, "queued")?;
    let rule = |permission: &str, topic: &str| json!({"permission": permission, "action": "subscribe", "topic": topic});
    let by_qos = json!({"permission": "deny", "action": "subscribe", "topic": "other", "qos": 2});
    let acl = json!([by_qos, rule("deny", "half"), rule("allow", "secret"), rule("allow", "half"), rule("deny", "#")]);
    ask(site, format!("POST /api/v1/users/import?tenant={tenant}"), json!([{"name": "offline", "acl": acl}]))?;
    site.pass(SPREADS)?;
    let name = format!("{tenant}/offline");
    let resume = Connect { login: Some((&name, PASSWORD)), ..Connect::persistent(Level::V5, "offline") };
    let mut client = Client::connect(mqtt, &resume)?;
    if let Err(error) = site.beside_clients(TIMEOUT, move || client.message())? {
        site.load.report(Breach::Lost, format!("narrower rules have removed a message that they allow: {error}"));
    }
    site.insist(&["tenant", "delete", &tenant, "--yes"])
}

/// Denies these users a subscription to `secret`, but not the messages of that topic.
fn deny_subscribing(site: &mut Site<'_>, tenant: &str, users: &[&str]) -> io::Result<()> {
    let deny = json!([{"permission": "deny", "action": "subscribe", "topic": "secret", "qos": [1, 2]}]);
    let users = users.iter().map(|name| json!({"name": name, "acl": deny})).collect();
    ask(site, format!("POST /api/v1/users/import?tenant={tenant}"), users).map(drop)
}

/// Restores a subscription that is denied by now into the session of a connected client.
fn restore_denied_subscription(site: &mut Site<'_>) -> io::Result<()> {
    let (tenant, node, file) = (site.fresh_name(), site.draw_working()?, site.fresh_file());
    let mqtt = site.cluster.mqtt(node);
    add_user(site, &tenant)?;
    let mut client = connect(site, mqtt, &tenant, Connect::persistent(Level::V5, "online"))?;
    subscribe(&mut client, "secret")?;
    site.insist(&["backup", "create", &file])?;
    client.unsubscribe("secret")?;
    deny_subscribing(site, &tenant, &["online"])?;
    site.insist(&["restore", &file, "--tenant", &tenant, "--only", "sessions:online"])?;
    publish(site, &tenant, "for a restored subscription")?;
    require_nothing(site, read(client), "a client with a restored, denied subscription")?;
    let name = format!("{tenant}/online");
    let resume = Connect { login: Some((&name, PASSWORD)), ..Connect::persistent(Level::V5, "online") };
    require_nothing(site, read(Client::connect(mqtt, &resume)?), "a resumed session with a denied subscription")?;
    site.insist(&["tenant", "delete", &tenant, "--yes"])
}

/// Restores the queue of a subscription that is denied by now, while the client's session ends with its connection.
fn restore_denied_queue(site: &mut Site<'_>) -> io::Result<()> {
    let (tenant, node, file) = (site.fresh_name() + "-queue", site.draw_working()?, site.fresh_file() + "-queue");
    let (mqtt, persistent) = (site.cluster.mqtt(node), Connect::persistent(Level::V5, "brief"));
    add_user(site, &tenant)?;
    subscribe(&mut connect(site, mqtt, &tenant, persistent)?, "secret")?;
    publish(site, &tenant, "in a restored queue")?;
    site.insist(&["backup", "create", &file])?;
    subscribe(&mut connect(site, mqtt, &tenant, Connect { clean: true, ..persistent })?, "open")?;
    let mut client = connect(site, mqtt, &tenant, Connect { session_expiry: 0, ..persistent })?;
    deny_subscribing(site, &tenant, &["brief"])?;
    site.insist(&["restore", &file, "--tenant", &tenant, "--only", "sessions:brief"])?;
    client.publish("open", ALLOWED, 1, false)?;
    let first = client.message()?.payload;
    if first != ALLOWED {
        site.load.report(Breach::Access, format!("a client got the message {first:?} of a denied subscription"));
    }
    site.insist(&["tenant", "delete", &tenant, "--yes"])
}

/// Removes the users of workers while jobs are on their way to them. The last worker must get all jobs.
pub(super) fn remove_worker(site: &mut Site<'_>) -> io::Result<()> {
    const USERS: [&str; 4] = ["first", "second", "third", "fourth"];
    const GROUP: &str = "$share/group/jobs";
    if site.step.is("by", "session-end") {
        return site.without_fault(end_workers);
    }
    site.without_fault(|site| {
        let (tenant, nodes) = (site.fresh_name(), [site.draw_working()?, site.draw_working()?]);
        let ([here, there], api) = (nodes.map(|node| site.cluster.mqtt(node)), site.cluster.api(nodes[0]));
        let mut writer = connect(site, here, &tenant, Connect::clean(Level::V5, "writer"))?;
        let mut join = |user: &'static str| -> io::Result<Client> {
            let mut worker = connect(site, there, &tenant, Connect::clean(Level::V5, user))?;
            subscribe(&mut worker, GROUP).map(|()| worker)
        };
        // These workers read nothing, so they acknowledge nothing.
        let _removed = USERS.into_iter().map(&mut join).collect::<io::Result<Vec<_>>>()?;
        let last = join("last")?;
        let removals = USERS.map(|user| format!("DELETE /api/v1/users/{user}?tenant={tenant}"));
        let removal =
            thread::spawn(move || removals.iter().try_for_each(|line| request(api, line, &Value::Null).map(drop)));
        let jobs = site.beside_clients(TIMEOUT, move || {
            let jobs = send_jobs(&mut writer, || removal.is_finished());
            removal.join().map_err(|_| io::Error::other("a removal has panicked"))?.and(jobs)
        })??;
        require_jobs(site, last, jobs, "removed")?;
        site.insist(&["tenant", "delete", &tenant, "--yes"])
    })
}

/// Lets workers join a group and end their sessions in one write, and connect again without subscriptions. The
/// remaining worker must get all jobs.
fn end_workers(site: &mut Site<'_>) -> io::Result<()> {
    /// DISCONNECT with a Session Expiry Interval of 0.
    const END: [u8; 9] = [0xe0, 7, 0, 5, 0x11, 0, 0, 0, 0];
    let (tenant, node) = (site.fresh_name(), site.draw_working()?);
    let mqtt = site.cluster.mqtt(node);
    let mut successors = Vec::new();
    for user in ["first", "second", "third", "fourth"] {
        let mut packets = Vec::new();
        wire::subscribe(&mut packets, Level::V5, 1, &[("$share/group/jobs", 0)]);
        packets.extend(END);
        let mut worker = connect(site, mqtt, &tenant, Connect::persistent(Level::V5, user))?;
        worker.send(&packets)?;
        site.beside_clients(TIMEOUT, move || drop(worker.message()))?;
        successors.push(connect(site, mqtt, &tenant, Connect::clean(Level::V5, user))?);
    }
    let mut last = connect(site, mqtt, &tenant, Connect::persistent(Level::V5, "last"))?;
    subscribe(&mut last, "$share/group/jobs")?;
    let mut writer = connect(site, mqtt, &tenant, Connect::clean(Level::V5, "writer"))?;
    let jobs = site.beside_clients(TIMEOUT, move || {
        let has_begun = Cell::new(false);
        send_jobs(&mut writer, || has_begun.replace(true))
    })??;
    require_jobs(site, last, jobs, "departed")?;
    drop(successors);
    site.insist(&["tenant", "delete", &tenant, "--yes"])
}

/// Denies the jobs to a persistent worker, and to a clean one at another node. The third worker must get them all. If
/// the nodes accept JWTs, only a worker's own connection knows its rules.
pub(super) fn deny_worker(site: &mut Site<'_>) -> io::Result<()> {
    if site.step.is("jobs", "at-renewal") {
        return super::groups::deny_at_renewal(site);
    }
    if site.step.is("jobs", "past-clean") {
        return super::groups::pass_denied_clean_member(site);
    }
    if matches!(site.step.get("jobs"), "before-crash" | "retried") {
        return super::groups::deny_before_crash(site);
    }
    if matches!(site.step.get("jobs"), "queued" | "in-power-cut") {
        return super::groups::deny_queued_jobs(site);
    }
    site.without_fault(|site| {
        let (tenant, node) = (site.fresh_name(), site.draw_working()?);
        let other = site.working().into_iter().find(|other| *other != node).unwrap_or(node);
        let [here, there] = [node, other].map(|node| site.cluster.mqtt(node));
        let deny = json!([{"permission": "deny", "action": "subscribe", "topic": "jobs"}]);
        let users =
            ["stored", "clean"].map(|name| json!({"name": name, "password": PASSWORD, "isRandom": true, "acl": deny}));
        ask(site, format!("POST /api/v1/users/import?tenant={tenant}"), json!(users))?;
        let mut allowed = connect(site, here, &tenant, Connect::persistent(Level::V5, "allowed"))?;
        let mut stored = connect(site, here, &tenant, Connect::persistent(Level::V5, "stored"))?;
        let mut clean = connect(site, there, &tenant, Connect::clean(Level::V5, "clean"))?;
        for worker in [&mut allowed, &mut stored, &mut clean] {
            subscribe(worker, "$share/group/#")?;
        }
        // These workers get their jobs without a queue.
        let mut direct = Vec::new();
        for (id, mqtt) in [("near", here), ("far", there)].into_iter().filter(|_| site.step.is("jobs", "at-qos-0")) {
            let jwt = sign(json!({"aud": "mqtt", "tenant": tenant, "sub": id, "acl": deny}));
            let mut worker = Client::connect(mqtt, &Connect { jwt: Some(&jwt), ..Connect::persistent(Level::V5, id) })?;
            if let code @ 1.. = worker.subscribe("$share/group/#", 0)? {
                return Err(io::Error::other(format!("the subscription of {id} got the code {code:#x}")));
            }
            direct.push(worker);
        }
        let mut writer = connect(site, here, &tenant, Connect::clean(Level::V5, "writer"))?;
        let jobs = site.beside_clients(TIMEOUT, move || {
            let has_begun = Cell::new(false);
            send_jobs(&mut writer, || has_begun.replace(true))
        })??;
        require_jobs(site, allowed, jobs, "denied")?;
        site.insist(&["tenant", "delete", &tenant, "--yes"])
    })
}

/// Waits until a worker has got the `missing` jobs. `others` says what has happened to the other workers.
fn require_jobs(site: &mut Site<'_>, mut worker: Client, mut missing: HashSet<String>, others: &str) -> io::Result<()> {
    let reader = thread::spawn(move || {
        while !missing.is_empty()
            && let Ok(job) = worker.message()
        {
            missing.remove(&job.payload);
        }
    });
    // Clean sessions may miss messages after a fault.
    if !site.was_disturbed_lately() {
        site.require(Breach::Access, TIMEOUT, |_| {
            Ok((!reader.is_finished()).then(|| format!("a job for a {others} worker reaches no other one")))
        })?;
    }
    Ok(())
}

/// Publishes jobs in bursts until `is_done`, but no more than one session can hold. Returns the accepted ones.
fn send_jobs(writer: &mut Client, is_done: impl Fn() -> bool) -> io::Result<HashSet<String>> {
    const BURST: u16 = 50;
    const JOBS_MAX: u16 = 4000;
    let mut accepted = HashSet::new();
    for first in (1..=JOBS_MAX).step_by(BURST.into()).take_while(|_| !is_done()) {
        let (mut burst, mut open) = (Vec::new(), BURST);
        for packet_id in first..first + BURST {
            let job = packet_id.to_string();
            let (topic, payload) = (b"jobs".as_slice(), job.as_bytes());
            let publish = wire::Publish { dup: false, qos: 1, retain: false, packet_id, topic, payload };
            wire::publish(&mut burst, Level::V5, &publish);
        }
        writer.send(&burst)?;
        writer.wait("an acknowledgement", |incoming| {
            if let Incoming::Ack(AckKind::PubAck, packet_id, code) = incoming {
                // A job that has found no subscriber counts too, because its group always has a worker.
                accepted.extend(matches!(code, 0 | 0x10).then(|| packet_id.to_string()));
                open -= 1;
            }
            (open == 0).then_some(())
        })?;
    }
    Ok(accepted)
}
