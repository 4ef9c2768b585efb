//! Mock of an HTTP service that authenticates and authorizes clients. Neither its outage nor a late response may let a
//! client do what it no longer may (P8, P13), or lose its last packets (P7).

use super::revocations::{publish, read, require_nothing, subscribe};
use super::site::{Site, TIMEOUT};
use super::tenants::{PASSWORD, add_user, ask, topics};
use crate::lab::findings::Breach;
use crate::login_service::login_service_at;
use crate::wire::{self, Connect, Level, Will};
use crate::{Client, http_get, wait_until};
use serde_json::{Value, json};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{io, thread};

/// The only user whom the service accepts, in any tenant. The cluster has no user with this name.
const USER: &str = "guest";
/// Time after which a node no longer waits for a response.
const DEADLINE: Duration = Duration::from_secs(5);
/// Number of messages that a device sends together with its DISCONNECT.
const LAST_MESSAGES: usize = 3;

/// Handle of the service, which allows its user everything unless a step disturbs it.
#[derive(Clone, Default)]
pub(super) struct Service(Arc<State>);

#[derive(Default)]
struct State {
    /// Whether authorization fails. Authentication still works.
    fails: AtomicBool,
    /// Whether all subscriptions are denied.
    denies: AtomicBool,
    /// Whether the responses about retained messages, and the first one about a filter in `slow/`, are held back.
    holds: AtomicBool,
    /// Number of requests that have failed or were held back.
    disturbed: AtomicUsize,
}

impl Service {
    /// Starts the service in this process, and returns its address.
    pub(super) fn listen(&self, host: IpAddr) -> io::Result<SocketAddr> {
        let service = self.clone();
        login_service_at(host, move |path, request| match path {
            "/auth" => authenticate(request).to_string(),
            _ => service.authorize(request).to_owned(),
        })
    }

    fn authorize(&self, request: &Value) -> &'static str {
        // A node treats any response other than `true` or `false` as a failure.
        const FAILURE: &str = "unavailable";
        let State { fails, denies, holds, disturbed } = &*self.0;
        if fails.load(Ordering::SeqCst) {
            disturbed.fetch_add(1, Ordering::SeqCst);
            return FAILURE;
        }
        if denies.load(Ordering::SeqCst) && !request["sub"].is_null() {
            return "false";
        }
        let is_marked = request["sub"]["topicFilter"].as_str().is_some_and(|filter| filter.starts_with("slow/"));
        let is_slow = request["pub"]["isRetained"] == true || (is_marked && self.disturbed() == 0);
        if holds.load(Ordering::SeqCst) && is_slow {
            disturbed.fetch_add(1, Ordering::SeqCst);
            let released = wait_until("the response is released", TIMEOUT, || Ok(!holds.load(Ordering::SeqCst)));
            return released.map_or(FAILURE, |()| "true");
        }
        "true"
    }

    fn fail(&self, fails: bool) {
        self.0.disturbed.store(0, Ordering::SeqCst);
        self.0.fails.store(fails, Ordering::SeqCst);
    }

    fn hold(&self, holds: bool) {
        self.0.disturbed.store(0, Ordering::SeqCst);
        self.0.holds.store(holds, Ordering::SeqCst);
    }

    /// Returns how many requests have failed or were held back since the disturbance began.
    fn disturbed(&self) -> usize {
        self.0.disturbed.load(Ordering::SeqCst)
    }
}

fn authenticate(request: &Value) -> Value {
    match request["username"].as_str().and_then(|name| name.split_once('/')) {
        Some((tenant, USER)) => json!({"ok": {"tenantId": tenant, "userId": USER}}),
        _ => json!({"reject": {"code": "BadPass"}}),
    }
}

/// Connects as the user of the service.
fn login(mqtt: SocketAddr, tenant: &str, connect: Connect<'_>) -> io::Result<Client> {
    Client::connect(mqtt, &Connect { login: Some((&format!("{tenant}/{USER}"), PASSWORD)), ..connect })
}

/// Resumes a session at another node while authorization fails. That node can't know whether the service has revoked
/// the subscription, so it must not deliver the queued message.
pub(super) fn resume_during_outage(site: &mut Site<'_>) -> io::Result<()> {
    let (tenant, nodes, service) = (site.fresh_name(), site.draw_members(2), site.service.clone());
    // Only the first node has a cached permission, which it may use during an outage.
    let (here, there) = (site.cluster.mqtt(nodes[0]), site.cluster.mqtt(nodes[1]));
    add_user(site, &tenant)?;
    let name = tenant.clone();
    let resume = move |mqtt: SocketAddr| login(mqtt, &name, Connect::persistent(Level::V5, "reader"));
    let begin = resume.clone();
    site.retry(move |_, _| {
        let mut reader = begin(here)?;
        subscribe(&mut reader, "secret")?;
        reader.disconnect()
    })?;
    site.service.fail(true);
    publish(site, &tenant, "queued while the service is down")?;
    let admitted = site.retry(move |_, _| match resume(there) {
        // A refusal proves nothing before the node has asked the service.
        Err(error) if service.disturbed() == 0 => Err(error),
        result => Ok(result.ok()),
    })?;
    if let Some(reader) = admitted {
        require_nothing(site, read(reader), "a resumed session that the service can't authorize")?;
    }
    site.service.fail(false);
    site.insist(&["tenant", "delete", &tenant, "--yes"])?;
    resume_after_grant(site, &format!("{tenant}-granted"), here, there)
}

/// Resumes a session at a node that has cached a denial from before its subscription. The queue must be intact (P1).
fn resume_after_grant(site: &mut Site<'_>, tenant: &str, here: SocketAddr, there: SocketAddr) -> io::Result<()> {
    const PAYLOAD: &str = "queued after the grant";
    add_user(site, tenant)?;
    let name = tenant.to_owned();
    let resume = move |mqtt: SocketAddr| login(mqtt, &name, Connect::persistent(Level::V5, "reader"));
    let (early, later) = (resume.clone(), resume.clone());
    site.service.0.denies.store(true, Ordering::SeqCst);
    site.retry(move |_, _| early(there)?.subscribe("secret", 1))?;
    site.service.0.denies.store(false, Ordering::SeqCst);
    site.retry(move |_, _| {
        let mut reader = later(here)?;
        subscribe(&mut reader, "secret")?;
        reader.disconnect()
    })?;
    publish(site, tenant, PAYLOAD)?;
    let mut reader = None;
    site.require(Breach::Lost, TIMEOUT, |_| {
        let messages = reader.as_mut().and_then(|reader: &mut Client| reader.drain().ok());
        if messages.is_none() {
            reader = resume(there).ok();
            reader.iter_mut().for_each(Client::leave_messages_queued);
        }
        let is_queued = messages.into_iter().flatten().any(|message| message.payload == PAYLOAD);
        Ok((!is_queued).then(|| "an outdated denial has removed a queued message".to_owned()))
    })?;
    site.insist(&["tenant", "delete", tenant, "--yes"])
}

/// Bans a user, and deletes a tenant, while their retained messages wait for the service. None may be stored.
pub(super) fn revoke_during_check(site: &mut Site<'_>) -> io::Result<()> {
    let (banned, deleted) = (site.fresh_name() + "-banned", site.fresh_name() + "-deleted");
    let ban = json!({"kind": "user", "value": USER});
    hold_messages(site, &banned, |site| ask(site, format!("POST /api/v1/bans?tenant={banned}"), ban).map(drop))?;
    hold_messages(site, &deleted, |site| site.insist(&["tenant", "delete", &deleted, "--yes"]))?;
    site.insist(&["tenant", "unset", &deleted, "Enabled"])?;
    add_user(site, &deleted)?;
    let stored = [topics(site, &banned, "retained")?, topics(site, &deleted, "retained")?];
    for (topics, change) in stored.iter().zip(["the ban of their user", "the deletion of their tenant"]) {
        if !topics.is_empty() {
            site.load
                .report(Breach::Access, format!("messages that waited for the service outlast {change}: {topics:?}"));
        }
    }
    [banned, deleted].iter().try_for_each(|tenant| site.insist(&["tenant", "delete", tenant, "--yes"]))
}

/// Publishes a retained message at each node, and lets the service allow them only after `revoke` is in force. If that
/// takes longer than [`DEADLINE`], the nodes drop the messages anyway.
fn hold_messages(
    site: &mut Site<'_>,
    tenant: &str,
    revoke: impl FnOnce(&mut Site<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let nodes: Vec<_> = site.members.iter().map(|node| site.cluster.mqtt(*node)).collect();
    // A tenant without clients or data can't be deleted, and an election may end the connections.
    add_user(site, tenant)?;
    site.service.hold(true);
    let (name, targets, service) = (tenant.to_owned(), nodes.clone(), site.service.clone());
    let _devices = site.retry(move |_, _| {
        let mut devices = Vec::new();
        for (number, mqtt) in targets.iter().enumerate() {
            let mut device = login(*mqtt, &name, Connect::clean(Level::V5, &format!("device-{number}")))?;
            // A node takes more care with the first message of a connection, and with any message while it is idle.
            device.publish("hello", "x", 1, false)?;
            devices.push(device);
        }
        for (number, device) in devices.iter_mut().enumerate() {
            // Unlike other messages, one with QoS 0 is still routed after its connection has ended.
            device.publish(&format!("left/{number}"), "revoked", 0, true)?;
        }
        wait_until("each node asks the service", DEADLINE, || Ok(service.disturbed() >= targets.len()))?;
        Ok(devices)
    })?;
    let start = Instant::now();
    revoke(site)?;
    // A node may use its old rules for a moment, but no longer once it refuses the user.
    let name = format!("{tenant}/{USER}");
    site.retry(move |_, _| {
        let probe = Connect { login: Some((&name, PASSWORD)), ..Connect::clean(Level::V5, "probe") };
        nodes.iter().try_for_each(|mqtt| match Client::refused(*mqtt, &probe)? {
            0x87 | 0x8a => Ok(()),
            code => Err(io::Error::other(format!("{} answers the revoked user {name} with {code:#x}", mqtt.ip()))),
        })
    })?;
    site.service.hold(false);
    site.note(format!("  the service allows the messages of {tenant} after {:.1?}", start.elapsed()));
    // Nothing acknowledges these messages. If a slow node stores one later, the step only misses the violation.
    site.pass(Duration::from_secs(1))
}

/// Reconnects a device whose QoS 0 messages and DISCONNECT wait for the service. Its will must not be published, and
/// each message must be stored or counted. A takeover stops waiting for a slow commit, so an election can publish the
/// will. The step therefore tries again with another device, and fails only if none succeeds.
pub(super) fn disconnect_during_check(site: &mut Site<'_>) -> io::Result<()> {
    let (tenant, mut round) = (site.fresh_name(), 0);
    add_user(site, &tenant)?;
    site.require(Breach::Silent, TIMEOUT, |site| {
        round += 1;
        let (id, node) = (format!("device-{round}"), site.draw_working()?);
        let (mqtt, api) = (site.cluster.mqtt(node), site.cluster.api(node));
        let before = site.retry(move |_, _| dropped_as_unavailable(api))?;
        let (service, name, device) = (site.service.clone(), tenant.clone(), id.clone());
        let reconnected = site.beside_clients(TIMEOUT, move || reconnect(&service, mqtt, &name, &device))?;
        site.service.hold(false);
        if let Err(error) = reconnected {
            return Ok(Some(format!("{id} can't reconnect while its messages wait for the service: {error}")));
        }
        // Nothing acknowledges the messages, so each round gives a slow node more time.
        site.pass(Duration::from_secs(1 + round))?;
        let stored = topics(site, &tenant, "retained")?;
        let counted = site.retry(move |_, _| dropped_as_unavailable(api))?.saturating_sub(before);
        let missing = (0..LAST_MESSAGES).filter(|number| !stored.contains(&format!("{id}/{number}"))).count();
        let has_will = stored.contains(&format!("{id}/will"));
        let will = if has_will { "published" } else { "discarded" };
        let outcome = format!(
            "after a DISCONNECT that waited for the service, the will of {id} is {will}, {missing} messages are \
             missing, and {counted} are counted"
        );
        site.note(format!("  {outcome}"));
        Ok((has_will || missing > counted).then_some(outcome))
    })?;
    site.insist(&["tenant", "delete", &tenant, "--yes"])
}

/// Sends retained messages and DISCONNECT, and connects again while the service holds back its first response.
fn reconnect(service: &Service, mqtt: SocketAddr, tenant: &str, id: &str) -> io::Result<()> {
    let (connect, topic) = (Connect::clean(Level::V5, id), format!("{id}/will"));
    let will = Some(Will { topic: &topic, payload: "crashed", delay: 0 });
    let mut device = login(mqtt, tenant, Connect { will, retains_will: true, ..connect })?;
    let mut packets = Vec::new();
    for number in 0..LAST_MESSAGES {
        let topic = format!("{id}/{number}");
        let message =
            wire::Publish { dup: false, qos: 0, retain: true, packet_id: 0, topic: topic.as_bytes(), payload: b"last" };
        wire::publish(&mut packets, Level::V5, &message);
    }
    packets.extend([0xe0, 0]);
    service.hold(true);
    // With a single write, the request to the service shows that the DISCONNECT has arrived too.
    device.send(&packets)?;
    wait_until("the node asks the service", DEADLINE, || Ok(service.disturbed() > 0))?;
    login(mqtt, tenant, connect).map(drop)
}

/// Moves a device to another node while its resumption waits for the service. The newer connection must stay (P4). An
/// election can end it too, so the step tries again with another device, and fails only if none succeeds.
pub(super) fn move_during_check(site: &mut Site<'_>) -> io::Result<()> {
    let (tenant, mut round) = (site.fresh_name(), 0);
    add_user(site, &tenant)?;
    site.require(Breach::TwoOwners, TIMEOUT, |site| {
        round += 1;
        let (id, nodes) = (format!("device-{round}"), site.draw_members(2));
        let (from, to) = (site.cluster.mqtt(nodes[0]), site.cluster.mqtt(nodes[1]));
        let (service, name) = (site.service.clone(), tenant.clone());
        let moved = site.beside_clients(TIMEOUT, move || overtake(&service, from, to, &name, &id))?;
        site.note(format!("  a device moves while its older connection waits for the service: {moved:?}"));
        Ok(moved.err().map(|error| format!("a connection does not outlast an older one that has waited: {error}")))
    })?;
    site.insist(&["tenant", "delete", &tenant, "--yes"])
}

/// Resumes a session at `from`, and at `to` while the service holds back its response. Fails unless the latter stays.
fn overtake(service: &Service, from: SocketAddr, to: SocketAddr, tenant: &str, id: &str) -> io::Result<()> {
    let resume = |mqtt: SocketAddr| login(mqtt, tenant, Connect::persistent(Level::V5, id));
    // Each device has its own filter, so that `from` has no cached response.
    let mut first = resume(to)?;
    subscribe(&mut first, &format!("slow/{id}"))?;
    first.disconnect()?;
    service.hold(true);
    thread::scope(|scope| {
        let older = scope.spawn(|| resume(from));
        let asked = wait_until("the node asks the service", DEADLINE, || Ok(service.disturbed() > 0));
        let newer = asked.and_then(|()| resume(to));
        service.hold(false);
        let _older = older.join();
        // The older connection has its response. If it has taken the session, the store refuses this subscription.
        let mut newer = newer?;
        subscribe(&mut newer, id)?;
        super::survivors::publish(&mut login(from, tenant, Connect::clean(Level::V5, "witness"))?, id, "stays")?;
        newer.message().map(drop)
    })
}

/// Returns the number of messages that a node has dropped with the cause `unavailable`.
fn dropped_as_unavailable(api: SocketAddr) -> io::Result<usize> {
    let (_, metrics) = http_get(api, "/metrics", TIMEOUT)?;
    let counter = "hermod_messages_dropped_total{cause=\"unavailable\"} ";
    metrics.lines().find_map(|line| line.strip_prefix(counter)).unwrap_or("0").parse().map_err(io::Error::other)
}
