//! Uses a node that was recovered by mistake while its stores return to the quorum one by one. The quorum's sessions
//! must miss no acknowledged message (P1), and get no will of the abandoned history (P5).

use super::accounting::SETTLES;
use super::archives::spread_replicas;
use super::disasters::recover_cut_off;
use super::site::{Site, TIMEOUT};
use super::streams::until_replicated;
use super::survivors::{ban, check_after_bans, device, end_sessions, joined, queue_message, resume, unless_refused};
use crate::lab::findings::Breach;
use crate::wire::{self, Connect, Incoming, Level, Will};
use crate::{Client, wait_until};
use inbox_store::Division;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;
use std::{io, thread};

/// Seconds after the cut over which the devices act. The stores return within this time, about 500 ms apart.
const SECONDS: u32 = 8;
/// Time between two devices.
const GAP: Duration = Duration::from_millis(100);
const DEVICES: u32 = 10 * SECONDS;
const WILL: &str = "will";

/// Action of the devices at the recovered node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    /// They renew their subscriptions, from sessions that are newer than those of the quorum.
    Subscribe,
    Unsubscribe,
    /// They subscribe for the first time, and only the route store is recovered.
    AddRoutes,
    /// They unsubscribe during the cut. The node is the only voter of the route store, and only its sessions are
    /// recovered, so both histories use the same routes.
    RemoveRoutes,
    /// They leave wills that become due after the cut, and connect to the quorum.
    LeaveWills,
}

impl Change {
    /// Returns the change that the step asks for, unless its anonymous devices would exceed the default tenant's quota.
    pub(super) fn of(site: &Site<'_>) -> Option<Self> {
        let change = match site.step.get("writes") {
            "subscribe" => Self::Subscribe,
            "unsubscribe" => Self::Unsubscribe,
            "routes" => Self::AddRoutes,
            // The route store must neither lose its only voter, nor be recovered by `RecoveryBalancer`.
            "shared-routes" if site.step.is("how", "cut-off") && site.setup.is("balancers", "default") => {
                Self::RemoveRoutes
            }
            "wills" => Self::LeaveWills,
            _ => return None,
        };
        site.setup.is("quotas", "no").then_some(change)
    }
}

/// Recovers a cut-off node, and makes the change there. The quorum gets messages just after the cut. No other client
/// publishes at that node before the check, because a message would make it repair the routes.
pub(super) fn change_at_recovered_node(site: &mut Site<'_>, change: Change) -> io::Result<()> {
    let topic = site.fresh_name();
    let ids: Vec<_> = (0..DEVICES).map(|number| format!("{topic}-{number}")).collect();
    if matches!(change, Change::Subscribe | Change::Unsubscribe | Change::RemoveRoutes) {
        let (ids, topic) = (ids.clone(), topic.clone());
        site.retry(move |mqtt, _| ids.iter().try_for_each(|id| resume(mqtt, id, &topic)?.disconnect()))?;
        until_replicated(site)?;
    }
    let node = if change == Change::RemoveRoutes { keep_one_route_voter(site)? } else { site.draw_working()? };
    let (recovered, quorum, visitors, mut connected) = site.cut_off(node, true, |site, node| {
        let options: &[&str] = match change {
            Change::AddRoutes => &["--store", "dist"],
            Change::RemoveRoutes => &["--store", "inbox"],
            _ => &[],
        };
        recover_cut_off(site, node, options)?;
        let (other, ids, topic) = (site.draw_working()?, ids.clone(), topic.clone());
        let (recovered, quorum) = (site.cluster.mqtt(node), site.cluster.mqtt(other));
        let (visitors, connected) = match change {
            Change::Subscribe => {
                (site.beside_clients(TIMEOUT, move || start_clean(recovered, &ids, Duration::ZERO))??, Vec::new())
            }
            Change::Unsubscribe | Change::AddRoutes => (ids, Vec::new()),
            Change::RemoveRoutes => {
                let leave = move |id: &str, _: u32| unsubscribe(recovered, id, &topic);
                let left = site.beside_clients(TIMEOUT, move || staggered(&ids, Duration::ZERO, leave))??;
                site.note(format!("  {} devices unsubscribe during the cut", left.len()));
                (Vec::new(), Vec::new())
            }
            Change::LeaveWills => (Vec::new(), leave_wills(site, recovered, quorum, ids, topic)?),
        };
        site.victim().ok_or_else(|| io::Error::other("the cut has ended before the devices were ready"))?;
        Ok((recovered, quorum, visitors, connected))
    })?;

    let (numbers, to) = ((0..DEVICES / 2).map(|number| number.to_string()).collect::<Vec<_>>(), topic.clone());
    let publisher = thread::spawn(move || staggered(&numbers, 2 * GAP, |number, _| publish(quorum, &to, number)));
    let filter = topic.clone();
    let act = move |id: &str, _: u32| match change {
        Change::Unsubscribe => unsubscribe(recovered, id, &filter),
        _ => accepted("a SUBSCRIBE", visit(recovered, id)?.subscribe(&filter, 1)?),
    };
    let served = names(site.beside_clients(TIMEOUT, move || staggered(&visitors, GAP, act))??);
    let published = names(site.beside_clients(TIMEOUT, move || joined(publisher.join()))??);
    site.note(format!("  the recovered node serves {} devices after the cut", served.len()));
    if change == Change::RemoveRoutes {
        set_route_voters(site, "")?;
    }
    site.until_healthy()?;

    if let Some(mut watcher) = connected.pop()
        && let Some(seen) = site.beside_clients(TIMEOUT, move || unless_refused(watcher.drain()))??
        && seen.iter().any(|message| message.payload == WILL)
    {
        let what = "after an undone recovery, a clean session got the will of a client that is connected";
        site.load.report(Breach::TwoOwners, what.to_owned());
    }
    // A new subscription is owed only the messages after its SUBACK.
    let (devices, mut owed) = if change == Change::AddRoutes { (served, Vec::new()) } else { (ids.clone(), published) };
    let to = topic.clone();
    site.retry(move |_, _| publish(quorum, &to, "last"))?;
    owed.push("last".to_owned());
    for (breach, what) in site.retry(move |_, _| inspect(quorum, &devices, &topic, &owed))? {
        site.load.report(breach, format!("after an undone recovery, {what}"));
    }
    site.load.direct_to(&site.members);
    end_sessions(site, ids)
}

/// Sets the number of voters of the route store. An empty `count` restores the configured one.
pub(super) fn set_route_voters(site: &mut Site<'_>, count: &str) -> io::Result<()> {
    site.insist(&["balancer", "set", "ReplicaCntBalancer", &format!("votersPerRange={count}"), "--store", "dist"])
}

/// Leaves the route store a single voter, and returns its node.
pub(super) fn keep_one_route_voter(site: &mut Site<'_>) -> io::Result<usize> {
    set_route_voters(site, "1")?;
    let mut voter = 0;
    site.until(TIMEOUT, |site| {
        let Some(leader) = site.cluster.leader("dist") else { return Ok(Some("the routes have no leader".to_owned())) };
        voter = leader;
        let cluster = site.cluster.json(leader, "/cluster")?;
        let store = cluster["stores"].as_array().into_iter().flatten().find(|store| store["name"] == "dist");
        let voters = store.and_then(|store| store["ranges"][0]["voters"].as_array()).map(Vec::len);
        let is_alone = voters == Some(1) && site.cluster.leads(leader, "dist");
        Ok((!is_alone).then(|| format!("the route store keeps its voters: {cluster}")))
    })?;
    until_replicated(site).map(|()| voter)
}

/// Recovers only the route store of a cut-off node, while the quorum bans devices. These connect to that node with
/// Clean Start from before the end of the cut until after it, and must not discard their sessions on the quorum.
pub(super) fn start_clean_at_recovered_node(site: &mut Site<'_>) -> io::Result<()> {
    let topic = site.fresh_name();
    let ids: Vec<_> = (0..DEVICES / 2).map(|number| format!("{topic}-{number}")).collect();
    // With eight ranges, the recovered route store alone confirms a login.
    if site.members.len() > 3 {
        spread_replicas(site, Division::Spread.range_of(&topic))?;
    }
    queue_message(site, &ids, &topic)?;
    until_replicated(site)?;
    let logins = site.while_cut_off(true, |site, node| {
        recover_cut_off(site, node, &["--store", "dist"])?;
        ban(site, &ids)?;
        site.victim().ok_or_else(|| io::Error::other("the cut has ended before the devices were banned"))?;
        let (recovered, ids) = (site.cluster.mqtt(node), ids.clone());
        let logins = thread::spawn(move || start_clean(recovered, &ids, 2 * GAP));
        site.pass(GAP * DEVICES / 2).map(|()| logins)
    })?;
    let served = site.beside_clients(TIMEOUT, move || joined(logins.join()))??;
    site.note(format!("  the recovered node serves {} banned devices", served.len()));
    site.until_healthy()?;
    site.load.direct_to(&site.members);
    check_after_bans(site, ids, &topic)
}

/// Calls `work` with each name and its position on a thread of its own, `gap` apart. Returns the results of
/// those that the broker has not refused. Fails after any other error.
fn staggered<T: Send>(
    names: &[String],
    gap: Duration,
    work: impl Fn(&str, u32) -> io::Result<T> + Sync,
) -> io::Result<Vec<(String, T)>> {
    let work = &work;
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for (name, position) in names.iter().zip(0..) {
            threads.push(scope.spawn(move || work(name, position).map(|result| (name.clone(), result))));
            thread::sleep(gap);
        }
        threads.into_iter().filter_map(|thread| unless_refused(joined(thread.join())).transpose()).collect()
    })
}

/// Checks the reason code of an acknowledgement. A node that can't use a range refuses with 0x80.
fn accepted(request: &str, code: u8) -> io::Result<()> {
    let kind = match code {
        ..0x80 => return Ok(()),
        0x80 => io::ErrorKind::PermissionDenied,
        _ => io::ErrorKind::Other,
    };
    Err(io::Error::new(kind, format!("{request} got the code {code:#x}")))
}

/// Connects a device that leaves its messages queued.
fn visit(mqtt: SocketAddr, id: &str) -> io::Result<Client> {
    let mut client = Client::connect(mqtt, &device(id))?;
    client.leave_messages_queued();
    Ok(client)
}

fn unsubscribe(mqtt: SocketAddr, id: &str, topic: &str) -> io::Result<()> {
    was_subscribed(&mut visit(mqtt, id)?, topic).map(drop)
}

fn names(successes: Vec<(String, ())>) -> Vec<String> {
    successes.into_iter().map(|(name, ())| name).collect()
}

/// Gives devices new sessions, and returns those that got one. A recovered node may lack some session ranges.
fn start_clean(mqtt: SocketAddr, ids: &[String], gap: Duration) -> io::Result<Vec<String>> {
    let start = |id: &str, _: u32| Client::connect(mqtt, &Connect { clean: true, ..device(id) })?.disconnect();
    staggered(ids, gap, start).map(names)
}

/// Moves devices to the quorum, and returns their new connections. The wills of the old ones become due [`GAP`] apart.
///
/// The last connection is that of a clean session, because a session range queues no will that it doesn't store.
fn leave_wills(
    site: &mut Site<'_>,
    from: SocketAddr,
    to: SocketAddr,
    ids: Vec<String>,
    topic: String,
) -> io::Result<Vec<Client>> {
    let (all, will_topic) = (ids.clone(), topic.clone());
    let connect = move |id: &str, position: u32| {
        let will = Some(Will { topic: &will_topic, payload: WILL, delay: 1 + position % SECONDS });
        Client::connect(from, &Connect { will, ..device(id) })
    };
    let old = site.beside_clients(TIMEOUT, move || staggered(&all, Duration::ZERO, connect))??;
    let new: Vec<Client> = site.retry(move |_, _| {
        let mut watcher = Client::connect(to, &Connect::clean(Level::V5, &topic))?;
        accepted("a SUBSCRIBE", watcher.subscribe(&topic, 0)?)?;
        ids.iter().map(|id| resume(to, id, &topic)).chain([Ok(watcher)]).collect()
    })?;
    site.beside_clients(TIMEOUT, move || {
        for connection in old {
            drop(connection);
            thread::sleep(GAP / SECONDS);
        }
        new
    })
}

/// Publishes a QoS 1 message, which need not have a subscriber.
fn publish(mqtt: SocketAddr, topic: &str, payload: &str) -> io::Result<()> {
    let id = format!("{topic}-publisher-{payload}");
    accepted("a PUBLISH", Client::connect(mqtt, &Connect::clean(Level::V5, &id))?.publish(topic, payload, 1, false)?)
}

/// Reads the queues of the devices, and returns the violations. A device without its subscription is owed nothing.
fn inspect(mqtt: SocketAddr, ids: &[String], topic: &str, owed: &[String]) -> io::Result<Vec<(Breach, String)>> {
    let mut devices = Vec::new();
    for id in ids {
        devices.push((id, visit(mqtt, id)?, BTreeSet::new()));
    }
    let missing = |received: &BTreeSet<String>| owed.iter().filter(|payload| !received.contains(*payload)).count();
    let complete = wait_until("each device has its messages", SETTLES, || {
        for (_, client, received) in &mut devices {
            received.extend(client.drain()?.into_iter().map(|message| message.payload));
        }
        Ok(devices.iter().all(|(_, _, received)| missing(received) == 0))
    });
    complete.or_else(|error| if error.kind() == io::ErrorKind::TimedOut { Ok(()) } else { Err(error) })?;
    let mut violations = Vec::new();
    for (id, mut client, received) in devices {
        if received.contains(WILL) {
            violations.push((Breach::TwoOwners, format!("{id} got the will of a client that is connected")));
        }
        let count = missing(&received);
        if count > 0 && was_subscribed(&mut client, topic)? {
            violations.push((Breach::Lost, format!("{id} is subscribed, but lacks {count} acknowledged messages")));
        }
    }
    Ok(violations)
}

/// Unsubscribes, and returns whether the session had the subscription.
fn was_subscribed(client: &mut Client, topic: &str) -> io::Result<bool> {
    let mut packet = Vec::new();
    wire::unsubscribe(&mut packet, Level::V5, 1, topic);
    client.send(&packet)?;
    let code = client.wait("an UNSUBACK", |incoming| match incoming {
        Incoming::UnsubAck(_, [code]) => Some(*code),
        _ => None,
    })?;
    accepted("an UNSUBSCRIBE", code).map(|()| code == 0)
}
