//! Checks that each QoS 2 job of a shared subscription reaches exactly one persistent member (P1, P3).
//!
//! The broker drops a QoS 2 message that may have been sent to a member, and a failure can leave it unsure of that. So
//! the jobs are queued without a fault, and the faults strike while they pass from one queue to another.
//! Alternatively, the member that passes them on subscribes at QoS 1, and each job must arrive at least once.

use super::archives::spread_replicas;
use super::faults::FaultKind;
use super::names::sign;
use super::revivals::Lagging;
use super::site::{Site, TIMEOUT};
use super::tenants::{add_user, ask, begin_restore, login, request};
use crate::Client;
use crate::lab::findings::Breach;
use crate::wire::{self, AckKind, Connect, Incoming, Level};
use inbox_store::Division;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{io, thread};

const FILTER: &str = "$share/workers/jobs/#";
const TOPIC: &str = "jobs/x";
/// Member that stays, and may receive all jobs.
const WORKER: &str = "worker";
/// Member whose session ends.
const LEAVER: &str = "leaver";
/// Members whose JWTs deny [`TOPIC`]. With eight ranges, each of them and the worker are in different ones.
const DENIED: [&str; 2] = ["denied-1", "denied-2"];
/// Number of members that leave.
const LEAVERS: usize = 8;
/// Time without a job after which a member disconnects.
const IDLE: Duration = Duration::from_millis(400);
/// Time without a job after which the worker disconnects although its queue is not empty.
const STALLED: Duration = Duration::from_secs(15);
/// Time within which a new subscription takes effect at other nodes ("Delivery" in `docs/promises.md`).
const TAKES_EFFECT: Duration = Duration::from_millis(50);
/// Problem that the status names once the members that a step keeps offline have had jobs for a minute.
const ABSENT_MEMBERS: &[&str] = &["the absent member"];

/// Shared subscription in a tenant of its own.
#[derive(Clone)]
pub(super) struct Group {
    tenant: String,
    /// Whether each job may arrive only once.
    is_exact: bool,
    tally: Arc<Mutex<Tally>>,
}

/// Function that connects a member to a node.
type Connector = fn(&Group, SocketAddr) -> io::Result<Client>;

#[derive(Default)]
struct Tally {
    /// Number of times that a denied member has connected together with the worker.
    turns: usize,
    /// Number of bursts so far. It is part of each job, so that no job is published twice.
    bursts: u64,
    acknowledged: Vec<String>,
    /// Number of deliveries of each job.
    deliveries: BTreeMap<String, u32>,
    /// Packet ids of the jobs for which the worker awaits PUBREL. They are part of its session state.
    unreleased: BTreeSet<u16>,
}

impl Tally {
    fn deliver(&mut self, job: String) {
        *self.deliveries.entry(job).or_default() += 1;
    }
}

fn join(member: &mut Client, qos: u8) -> io::Result<()> {
    match member.subscribe(FILTER, qos)? {
        code if code == qos => Ok(()),
        code => Err(io::Error::other(format!("the subscription to {FILTER} got the code {code:#x}"))),
    }
}

fn single_job(job: &str, dup: bool) -> Vec<u8> {
    let (mut packet, topic, payload) = (Vec::new(), TOPIC.as_bytes(), job.as_bytes());
    wire::publish(&mut packet, Level::V4, &wire::Publish { dup, qos: 2, retain: false, packet_id: 1, topic, payload });
    packet
}

impl Group {
    /// Creates the group, with its worker as an offline member.
    fn open(site: &mut Site<'_>) -> io::Result<Self> {
        let group = Self { tenant: site.fresh_name(), is_exact: true, tally: Arc::default() };
        add_user(site, &group.tenant)?;
        group.add_member(site, 2, Self::connect_worker).map(|()| group)
    }

    /// Creates the group without its worker. The only member is offline, and has subscribed at QoS 1.
    fn without_worker(site: &mut Site<'_>, connect: Connector) -> io::Result<Self> {
        let group = Self { tenant: site.fresh_name(), is_exact: false, tally: Arc::default() };
        add_user(site, &group.tenant)?;
        group.add_member(site, 1, connect).map(|()| group)
    }

    /// Lets a member join and disconnect.
    fn add_member(&self, site: &mut Site<'_>, qos: u8, connect: Connector) -> io::Result<()> {
        self.retry(site, move |group, mqtt, _| {
            let mut member = connect(group, mqtt)?;
            join(&mut member, qos)?;
            member.disconnect()
        })?;
        site.pass(TAKES_EFFECT)
    }

    /// Publishes jobs until at least `count` are acknowledged.
    fn queue(&self, site: &mut Site<'_>, count: u16) -> io::Result<()> {
        site.until(TIMEOUT, |site| {
            self.retry(site, move |group, mqtt, _| group.burst(mqtt, count, || Ok(())))?;
            let acknowledged = self.tally().acknowledged.len();
            Ok((acknowledged < usize::from(count)).then(|| format!("only {acknowledged} jobs are acknowledged")))
        })
    }

    fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Like [`Site::retry`], and passes the group to `work`.
    fn retry<T: Send + 'static>(
        &self,
        site: &mut Site<'_>,
        work: impl FnOnce(&Self, SocketAddr, SocketAddr) -> io::Result<T> + Clone + Send + 'static,
    ) -> io::Result<T> {
        let group = self.clone();
        site.retry(move |mqtt, api| work(&group, mqtt, api))
    }

    /// Publishes jobs in one write, and calls `meanwhile` before it reads their acknowledgements.
    fn burst(&self, mqtt: SocketAddr, count: u16, meanwhile: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let mut publisher = login(mqtt, &self.tenant, Connect::clean(Level::V5, "publisher"))?;
        self.tally().bursts += 1;
        let number = self.tally().bursts;
        let job = |packet_id: u16| format!("{number}.{packet_id}");
        let (mut packets, mut open) = (Vec::new(), count);
        for packet_id in 1..=count {
            let job = job(packet_id);
            let (topic, payload) = (TOPIC.as_bytes(), job.as_bytes());
            let publish = wire::Publish { dup: false, qos: 2, retain: false, packet_id, topic, payload };
            wire::publish(&mut packets, Level::V5, &publish);
        }
        publisher.send(&packets)?;
        meanwhile()?;
        publisher.wait("an acknowledgement", |incoming| {
            match *incoming {
                Incoming::Ack(AckKind::PubRec, packet_id, ..0x80) => self.tally().acknowledged.push(job(packet_id)),
                Incoming::Ack(AckKind::PubRec | AckKind::PubComp, ..) => open -= 1,
                _ => {}
            }
            (open == 0).then_some(())
        })
    }

    /// Sends the same jobs each time from a persistent session, and never releases their packet ids. Waits for the
    /// first acknowledgement, or for all if it is the `retry`.
    fn stored_burst(&self, mqtt: SocketAddr, retry: bool) -> io::Result<()> {
        const COUNT: u16 = 150;
        let (mut publisher, mut packets) = (self.connect_publisher(mqtt, "publisher")?, Vec::new());
        publisher.be_silent();
        for packet_id in 1..=COUNT {
            let job = packet_id.to_string();
            let (topic, payload) = (TOPIC.as_bytes(), job.as_bytes());
            let publish = wire::Publish { dup: retry, qos: 2, retain: false, packet_id, topic, payload };
            wire::publish(&mut packets, Level::V4, &publish);
        }
        publisher.send(&packets)?;
        publisher.wait("a PUBREC", |incoming| {
            let Incoming::Ack(AckKind::PubRec, packet_id, _) = *incoming else { return None };
            self.tally().acknowledged.push(packet_id.to_string());
            (!retry || packet_id == COUNT).then_some(())
        })
    }

    /// Lets a new member join, and disconnect during a burst. Its session stays.
    fn disconnect_in_burst(&self, mqtt: SocketAddr, id: &str) -> io::Result<()> {
        let mut member = login(mqtt, &self.tenant, Connect { clean: true, ..Connect::persistent(Level::V5, id) })?;
        // After its first message, a connection has the store's permission to send more.
        member.subscribe(id, 1)?;
        member.publish(id, "first", 1, false)?;
        member.message()?;
        member.be_silent();
        join(&mut member, 2)?;
        self.burst(mqtt, 10, || {
            member.send(&[0xe0, 0])?;
            // No other member may get the jobs that the broker sends before it closes the connection.
            while let Ok(job) = member.message() {
                self.tally().deliver(job.payload);
            }
            Ok(())
        })
    }

    fn jwt(&self, id: &str, denied: &str) -> String {
        let deny = json!([{"permission": "deny", "action": "subscribe", "topic": denied}]);
        sign(json!({"aud": "mqtt", "tenant": self.tenant, "sub": id, "acl": deny}))
    }

    /// Connects a member whose rules only its connection knows.
    fn connect_denied(&self, mqtt: SocketAddr, id: &str) -> io::Result<Client> {
        Client::connect(mqtt, &Connect { jwt: Some(&self.jwt(id, TOPIC)), ..Connect::persistent(Level::V5, id) })
    }

    /// Connects the first denied member with an earlier JWT, which allows the jobs.
    fn connect_before_denial(&self, mqtt: SocketAddr) -> io::Result<Client> {
        let jwt = self.jwt(DENIED[0], "other");
        Client::connect(mqtt, &Connect { jwt: Some(&jwt), ..Connect::persistent(Level::V5, DENIED[0]) })
    }

    fn connect_worker(&self, mqtt: SocketAddr) -> io::Result<Client> {
        login(mqtt, &self.tenant, Connect::persistent(Level::V5, WORKER))
    }

    fn connect_leaver(&self, mqtt: SocketAddr) -> io::Result<Client> {
        login(mqtt, &self.tenant, Connect::persistent(Level::V5, LEAVER))
    }

    /// Connects the publisher of a single job. The broker can't refuse a message with MQTT 3.1.1, which would end its
    /// exchange.
    fn connect_publisher(&self, mqtt: SocketAddr, job: &str) -> io::Result<Client> {
        login(mqtt, &self.tenant, Connect::persistent(Level::V4, job))
    }

    /// Sends a job again, unless it is acknowledged.
    fn repeat(&self, mqtt: SocketAddr, job: &str) -> io::Result<()> {
        if self.tally().acknowledged.iter().any(|known| known == job) {
            return Ok(());
        }
        let mut publisher = self.connect_publisher(mqtt, job)?;
        publisher.send(&single_job(job, true))?;
        publisher.wait("a PUBREC", |incoming| {
            matches!(incoming, Incoming::Ack(AckKind::PubRec, ..))
                .then(|| self.tally().acknowledged.push(job.to_owned()))
        })
    }

    /// Connects the worker until its queue is empty and no more jobs arrive.
    fn work(&self, mqtt: SocketAddr, api: SocketAddr) -> io::Result<()> {
        let mut worker = self.connect_worker(mqtt)?;
        let mut busy = Instant::now();
        while busy.elapsed() < IDLE || busy.elapsed() < STALLED && self.backlog(api, &[WORKER])?.is_some() {
            thread::sleep(Duration::from_millis(20));
            worker.send(&[0xc0, 0])?;
            // The client acknowledges a packet only after this closure has recorded it.
            worker.wait("a PINGRESP", |incoming| {
                let mut tally = self.tally();
                match *incoming {
                    Incoming::PingResp => return Some(()),
                    Incoming::Publish(job) if !tally.unreleased.contains(&job.packet_id) => {
                        tally.unreleased.insert(job.packet_id);
                        tally.deliver(String::from_utf8_lossy(job.payload).into_owned());
                    }
                    Incoming::Ack(AckKind::PubRel, packet_id, _) => _ = tally.unreleased.remove(&packet_id),
                    _ => {}
                }
                busy = Instant::now();
                None
            })?;
        }
        worker.disconnect()
    }

    /// Describes the first of these members whose queue is not known to be empty.
    fn backlog(&self, api: SocketAddr, members: &[&str]) -> io::Result<Option<String>> {
        let page = request(api, &format!("GET /api/v1/clients?tenant={}", self.tenant), &Value::Null)?;
        let is_idle = |id: &str| {
            let mut clients = page["clients"].as_array().into_iter().flatten();
            clients.any(|client| client["clientId"] == id && client["session"]["waitingMessages"] == 0)
        };
        Ok(members.iter().find(|id| !is_idle(id)).map(|id| format!("jobs stay in the queue of {id}: {page}")))
    }

    /// Reconnects the worker until all jobs have arrived and the queues of `members` are empty. Each time, `others`
    /// connects clients that stay as long as the worker.
    fn require_jobs(
        &self,
        site: &mut Site<'_>,
        members: &'static [&'static str],
        others: fn(&Self, SocketAddr) -> io::Result<Vec<Client>>,
    ) -> io::Result<()> {
        site.require(Breach::Lost, TIMEOUT, |site| {
            self.retry(site, move |group, mqtt, api| {
                let _others = others(group, mqtt)?;
                group.work(mqtt, api)?;
                let (backlog, tally) = (group.backlog(api, members)?, group.tally());
                let missing = tally.acknowledged.iter().filter(|job| !tally.deliveries.contains_key(*job)).count();
                Ok(backlog.or_else(|| (missing > 0).then(|| format!("{missing} QoS 2 jobs have reached no member"))))
            })
        })
    }

    /// Like [`Self::require_jobs`], and then checks for duplicates and deletes the tenant.
    fn collect(
        self,
        site: &mut Site<'_>,
        members: &'static [&'static str],
        others: fn(&Self, SocketAddr) -> io::Result<Vec<Client>>,
    ) -> io::Result<()> {
        self.require_jobs(site, members, others)?;
        let acknowledged = self.tally().acknowledged.len();
        let repeated = self.tally().deliveries.values().filter(|count| **count > 1).count();
        site.note(format!("  {acknowledged} QoS 2 jobs were acknowledged"));
        if self.is_exact && repeated > 0 {
            site.load.report(Breach::Qos2Duplicate, format!("{repeated} QoS 2 jobs have reached their group twice"));
        }
        site.insist(&["tenant", "delete", &self.tenant, "--yes"])
    }
}

/// Lets members disconnect during bursts, and then ends their sessions. The worker must get the jobs that they were not
/// sent.
pub(super) fn end_sessions(site: &mut Site<'_>) -> io::Result<()> {
    let group = site.without_fault(|site| {
        let group = Group::open(site)?;
        for number in 0..LEAVERS {
            group.retry(site, move |group, mqtt, _| group.disconnect_in_burst(mqtt, &format!("leaver-{number}")))?;
        }
        // The broker stores what it has sent only after it has closed the connection.
        site.until_healthy_but(ABSENT_MEMBERS).map(|()| group)
    })?;
    collect_left(site, group)
}

/// Publishes jobs for the only member, and ends its session before the publishers retry. The worker, which has joined
/// in between, must get each job once. With eight ranges, the first attempts store their member but don't reach its
/// range.
pub(super) fn end_before_retry(site: &mut Site<'_>) -> io::Result<()> {
    let jobs: Vec<_> = (0..16).map(|number| format!("job-{number}")).collect();
    let group = site.without_fault(|site| {
        let group = Group { is_exact: true, ..Group::without_worker(site, Group::connect_leaver)? };
        let range = Division::Spread.range_of(LEAVER);
        let replicas = if site.members.len() > 3 { spread_replicas(site, range)? } else { None };
        let leader = replicas.and_then(|nodes| nodes.first().copied());
        let node = site.working().into_iter().find(|node| Some(*node) != leader);
        let node = node.ok_or_else(|| io::Error::other("only one node works"))?;
        let (mqtt, names) = (site.cluster.mqtt(node), jobs.clone());
        let mut publishers = group.retry(site, move |group, _, _| {
            names.iter().map(|job| group.connect_publisher(mqtt, job)).collect::<io::Result<Vec<_>>>()
        })?;
        site.cluster.net().cut(&[node], leader.as_slice());
        // A publisher that has lost its connection retries like the others.
        publishers.iter_mut().zip(&jobs).for_each(|(publisher, job)| drop(publisher.send(&single_job(job, false))));
        thread::sleep(TAKES_EFFECT);
        if leader.is_some() {
            site.strike(FaultKind::Kill, node, site.tolerable(Duration::from_secs(10)))?;
        }
        drop(publishers);
        group.add_member(site, 2, Group::connect_worker)?;
        group.retry(site, |group, mqtt, _| login(mqtt, &group.tenant, Connect::clean(Level::V5, LEAVER)).map(drop))?;
        leader.into_iter().for_each(|leader| site.cluster.net().mend(node, leader));
        site.end_fault().map(|()| group)
    })?;
    group.retry(site, move |group, mqtt, _| jobs.iter().try_for_each(|job| group.repeat(mqtt, job)))?;
    group.collect(site, &[WORKER], |_, _| Ok(Vec::new()))
}

/// Kills the node of an idle member, publishes jobs before the cluster has noticed, and ends the member's session. It
/// can't have been sent any of them, so the worker must get them all.
pub(super) fn end_after_crash(site: &mut Site<'_>) -> io::Result<()> {
    let group = site.without_fault(|site| {
        let group = Group::open(site)?;
        // An election would delay the jobs.
        let mut nodes = site.draw_members(site.members.len());
        nodes.sort_by_cached_key(|node| ["inbox", "dist"].map(|store| site.cluster.leads(*node, store)));
        let mqtt = site.cluster.mqtt(nodes[0]);
        let _member = group.retry(site, move |group, _, _| {
            let mut member = group.connect_leaver(mqtt)?;
            join(&mut member, 2)?;
            // After its first message, a connection asks for the store's permission to send more.
            member.subscribe(LEAVER, 1)?;
            member.publish(LEAVER, "first", 1, false)?;
            member.message().and_then(|_| member.drain()).map(|_| member)
        })?;
        site.pass(TAKES_EFFECT)?;
        site.strike(FaultKind::Kill, nodes[0], site.tolerable(Duration::from_secs(10)))?;
        group.queue(site, 40)?;
        site.end_fault().map(|()| group)
    })?;
    group.collect(site, &[WORKER], |group, mqtt| {
        Ok(vec![login(mqtt, &group.tenant, Connect::clean(Level::V5, LEAVER))?])
    })
}

/// Ends the session of a member whose jobs the standby has. The worker's range gets them, but its leader, one of the
/// `active` nodes, is cut off from the standby. Returns `None` if it leads the ranges of all other members too.
pub(super) fn pass_on_unreplicated(site: &mut Site<'_>, active: &[usize]) -> io::Result<Option<Group>> {
    let leader = |site: &Site<'_>, client: &str| {
        let prefix = format!("{}@", Division::Spread.range_of(client));
        let leads = |node: &usize| {
            site.cluster.ranges(*node).is_ok_and(|all| all.iter().any(|it| it.led && it.id.starts_with(&prefix)))
        };
        active.iter().copied().find(leads)
    };
    let Some(target) = leader(site, WORKER) else { return Ok(None) };
    let mut names = (0..LEAVERS).map(|number| format!("leaver-{number}"));
    let Some(id) = names.find(|id| leader(site, id).is_some_and(|node| node != target)) else { return Ok(None) };
    let group = Group { tenant: site.fresh_name(), is_exact: false, tally: Arc::default() };
    add_user(site, &group.tenant)?;
    let member = id.clone();
    group.retry(site, move |group, mqtt, _| {
        let mut member = login(mqtt, &group.tenant, Connect::persistent(Level::V5, &member))?;
        join(&mut member, 1)?;
        member.disconnect()
    })?;
    site.pass(TAKES_EFFECT)?;
    group.queue(site, 20)?;
    group.add_member(site, 1, Group::connect_worker)?;
    site.pass(Duration::from_secs(3))?;
    site.load.fault();
    site.load.begin_rollback();
    let standby: Vec<_> = site.members.iter().copied().filter(|node| !active.contains(node)).collect();
    site.cluster.net().cut(&[target], &standby);
    group.retry(site, move |group, mqtt, _| login(mqtt, &group.tenant, Connect::clean(Level::V5, &id)).map(drop))?;
    site.pass(Duration::from_millis(800))?;
    Ok(Some(group))
}

/// Ends the sessions of all members that leave, and requires that the worker gets every job.
pub(super) fn collect_left(site: &mut Site<'_>, group: Group) -> io::Result<()> {
    group.collect(site, &[WORKER], |group, mqtt| {
        let end = |number: usize| login(mqtt, &group.tenant, Connect::clean(Level::V5, &format!("leaver-{number}")));
        (0..LEAVERS).map(end).collect()
    })
}

/// Ends the session of a member with jobs, brings it back with its earlier queue, and ends it again with new jobs. The
/// worker must get these too, although its range remembers other jobs from the same places in that queue.
pub(super) fn end_revived_session(site: &mut Site<'_>) -> io::Result<()> {
    let Some(lagging) = Lagging::draw(site, WORKER)? else { return Ok(()) };
    let group = Group { is_exact: false, ..Group::open(site)? };
    let enter = |site: &mut Site<'_>| {
        let id = lagging.client.clone();
        group.retry(site, move |group, mqtt, _| {
            let mut member = login(mqtt, &group.tenant, Connect::persistent(Level::V5, &id))?;
            join(&mut member, 1)?;
            member.disconnect()
        })?;
        site.pass(TAKES_EFFECT)
    };
    let leave_jobs = |site: &mut Site<'_>| {
        let id = lagging.client.clone();
        group.queue(site, 20)?;
        group
            .retry(site, move |group, mqtt, _| login(mqtt, &group.tenant, Connect::clean(Level::V5, &id)).map(drop))?;
        group.require_jobs(site, &[WORKER], |_, _| Ok(Vec::new()))
    };
    enter(site)?;
    lagging.undo(site, leave_jobs)?;
    group.tally().acknowledged.clear();
    group.tally().unreleased.clear();
    enter(site)?;
    leave_jobs(site)?;
    site.insist(&["tenant", "delete", &group.tenant, "--yes"])
}

/// Queues jobs for offline members that may not receive them, and connects these one after the other. The jobs of the
/// first one also pass through the queue of the second.
pub(super) fn deny_queued_jobs(site: &mut Site<'_>) -> io::Result<()> {
    const MEMBERS: &[&str] = &[DENIED[0], DENIED[1], WORKER];
    let group = site.without_fault(|site| {
        let group = Group::open(site)?;
        for id in DENIED {
            group.retry(site, move |group, mqtt, _| {
                let mut member = group.connect_denied(mqtt, id)?;
                join(&mut member, 2)?;
                member.disconnect()
            })?;
        }
        group.retry(site, |group, mqtt, _| group.burst(mqtt, 1_200, || Ok(())))?;
        // Jobs that are queued for a connected member may count as sent, so the second one stays offline meanwhile.
        group.retry(site, |group, mqtt, api| {
            let _member = group.connect_denied(mqtt, DENIED[0])?;
            thread::sleep(IDLE);
            group.backlog(api, &[DENIED[0]])?.map_or(Ok(()), |why| Err(io::Error::other(why)))
        })?;
        if site.step.is("jobs", "in-power-cut") {
            cut_power_while_passing(site, &group)?;
        }
        Ok(group)
    })?;
    // Jobs of the second member can go to the first one, which has not been denied them yet. So they take turns.
    group.collect(site, MEMBERS, |group, mqtt| {
        let turn = {
            let mut tally = group.tally();
            tally.turns += 1;
            tally.turns
        };
        Ok(vec![group.connect_denied(mqtt, DENIED[turn % DENIED.len()])?])
    })
}

/// Connects the second denied member to the leader of the worker's range, and cuts the power of that node a moment
/// later. The inserts for the worker can then be lost, while another leader commits the removals.
fn cut_power_while_passing(site: &mut Site<'_>, group: &Group) -> io::Result<()> {
    let (any, range) = (site.draw_working()?, format!("{}@", Division::Spread.range_of(WORKER)));
    let leads = |node: &usize| {
        site.cluster.ranges(*node).is_ok_and(|ranges| ranges.iter().any(|it| it.led && it.id.starts_with(&range)))
    };
    let node = site.working().into_iter().find(leads).unwrap_or(any);
    let (mqtt, mut member) = (site.cluster.mqtt(node), Err(io::Error::other("no attempt")));
    site.until(TIMEOUT, |_| {
        member = group.connect_denied(mqtt, DENIED[1]);
        Ok(member.as_ref().err().map(ToString::to_string))
    })?;
    let longest = if site.setup.is("link", "slow") { 100 } else { 20 };
    thread::sleep(Duration::from_millis(site.random.below(longest)));
    // Shutting a disk down takes longer than passing the jobs on, so the node is suspended first.
    site.cluster.stop(node)?;
    site.strike(FaultKind::PowerCut, node, Duration::from_secs(1))
}

/// Kills the node of a publisher as soon as it has acknowledged a burst, or amid a burst that the publisher then
/// repeats. The only connected members are denied the jobs, and have no queue for them, so the offline worker must get
/// them all.
pub(super) fn deny_before_crash(site: &mut Site<'_>) -> io::Result<()> {
    let is_retried = site.step.is("jobs", "retried");
    let group = site.without_fault(|site| {
        let (group, nodes) = (Group::open(site)?, site.draw_members(2));
        let [here, there] = [nodes[0], nodes[nodes.len() - 1]].map(|node| site.cluster.mqtt(node));
        let _members = group.retry(site, move |group, _, _| {
            let jwt = group.jwt(DENIED[1], TOPIC);
            let clean = Client::connect(there, &Connect { jwt: Some(&jwt), ..Connect::clean(Level::V5, DENIED[1]) })?;
            let mut members = [group.connect_denied(there, DENIED[0])?, clean];
            members.iter_mut().try_for_each(|member| join(member, 0)).map(|()| members)
        })?;
        site.pass(TAKES_EFFECT)?;
        // `Site::retry` would return too late for the crash. An election may end the burst early.
        let send = || if is_retried { group.stored_burst(here, false) } else { group.burst(here, 100, || Ok(())) };
        site.until(TIMEOUT, |_| Ok(send().err().map(|error| error.to_string())))?;
        site.strike(FaultKind::Kill, nodes[0], site.tolerable(Duration::from_secs(5)))?;
        site.end_fault().map(|()| group)
    })?;
    if is_retried {
        group.retry(site, |group, mqtt, _| group.stored_burst(mqtt, true))?;
    }
    group.collect(site, &[WORKER], |_, _| Ok(Vec::new()))
}

/// Kills the node of a denied member while it passes on its queue. A clean member on another node is denied the jobs
/// too, so the offline worker must get them all.
pub(super) fn pass_denied_clean_member(site: &mut Site<'_>) -> io::Result<()> {
    const MEMBERS: &[&str] = &[DENIED[0], WORKER];
    let group = site.without_fault(|site| {
        let group = Group::without_worker(site, Group::connect_before_denial)?;
        site.insist(&["tenant", "set", &group.tenant, "SessionInboxSize=1000000"])?;
        group.queue(site, 2_000)?;
        group.add_member(site, 2, Group::connect_worker)?;
        let nodes = site.draw_members(2);
        let [here, there] = [nodes[0], nodes[nodes.len() - 1]].map(|node| site.cluster.mqtt(node));
        let _clean = group.retry(site, move |group, _, _| {
            let jwt = group.jwt(DENIED[1], TOPIC);
            let mut member =
                Client::connect(there, &Connect { jwt: Some(&jwt), ..Connect::clean(Level::V5, DENIED[1]) })?;
            join(&mut member, 1).map(|()| member)
        })?;
        site.pass(TAKES_EFFECT)?;
        // `Site::retry` would return too late for the crash.
        let mut member = Err(io::Error::other("no attempt"));
        site.until(TIMEOUT, |_| {
            member = group.connect_denied(here, DENIED[0]);
            Ok(member.as_ref().err().map(ToString::to_string))
        })?;
        thread::sleep(Duration::from_millis(20 + site.random.below(40)));
        site.strike(FaultKind::Kill, nodes[0], site.tolerable(Duration::from_secs(5)))?;
        site.end_fault().map(|()| group)
    })?;
    group.collect(site, MEMBERS, |group, mqtt| Ok(vec![group.connect_denied(mqtt, DENIED[0])?]))
}

/// Lets the only member renew its JWT at a cut-off node, which has read its jobs and does not know that the worker has
/// joined. The new JWT denies the jobs, so the worker must get them all.
pub(super) fn deny_at_renewal(site: &mut Site<'_>) -> io::Result<()> {
    const MEMBERS: &[&str] = &[DENIED[0], WORKER];
    let group = site.without_fault(|site| {
        let group = Group::without_worker(site, Group::connect_before_denial)?;
        // The node sends one job, and keeps the next ones in memory.
        site.insist(&["tenant", "set", &group.tenant, "SendingMaximum=1"])?;
        group.queue(site, 30)?;
        // A node that was declared dead soon disconnects its clients, so there is no time for an election.
        let mut nodes = site.draw_members(site.members.len());
        nodes.sort_by_cached_key(|node| ["dist", "inbox"].map(|store| site.cluster.leads(*node, store)));
        let mqtt = site.cluster.mqtt(nodes[0]);
        let mut member = group.retry(site, move |group, _, _| {
            let mut member = group.connect_before_denial(mqtt)?;
            member.be_silent();
            member.message().map(|_| member)
        })?;
        site.strike(FaultKind::Isolation, nodes[0], site.tolerable(TIMEOUT))?;
        group.add_member(site, 2, Group::connect_worker)?;
        let jwt = group.jwt(DENIED[0], TOPIC);
        let (code, _member) = site.beside_clients(TIMEOUT, move || (member.reauthenticate(&jwt), member))?;
        site.note(format!("  the member renews its JWT: {code:?}"));
        site.end_fault()?;
        site.until_healthy_but(ABSENT_MEMBERS).map(|()| group)
    })?;
    group.collect(site, MEMBERS, |group, mqtt| Ok(vec![group.connect_denied(mqtt, DENIED[0])?]))
}

/// Makes a backup just after the session of a member with many jobs has ended. The worker must get them all, and again
/// after its tenant is deleted and restored.
pub(super) fn restore_left_jobs(site: &mut Site<'_>) -> io::Result<()> {
    let file = site.fresh_file();
    let group = site.without_fault(|site| {
        let group = Group::without_worker(site, Group::connect_leaver)?;
        // Repeated bursts must not overflow a queue.
        site.insist(&["tenant", "set", &group.tenant, "SessionInboxSize=1000000"])?;
        group.queue(site, 3_000)?;
        group.add_member(site, 2, Group::connect_worker)?;
        // `Site::retry` would return too late: the jobs take only a moment to pass.
        site.until(TIMEOUT, |site| {
            let node = site.draw_working()?;
            let ended = login(site.cluster.mqtt(node), &group.tenant, Connect::clean(Level::V5, LEAVER));
            Ok(ended.err().map(|error| error.to_string()))
        })?;
        site.insist(&["backup", "create", &file, "--tenant", &group.tenant]).map(|()| group)
    })?;
    group.clone().collect(site, &[WORKER], |_, _| Ok(Vec::new()))?;
    group.tally().deliveries.clear();
    group.tally().unreleased.clear();
    site.carry_out(&["restore", &file, "--tenant", &group.tenant], &[])?;
    site.insist(&["tenant", "unset", &group.tenant, "Enabled"])?;
    group.collect(site, &[WORKER], |_, _| Ok(Vec::new()))
}

/// Connects a restored member that may not receive its jobs, while a restore is unfinished and the worker is still
/// missing. The worker must get them all.
pub(super) fn deny_during_restore(site: &mut Site<'_>) -> io::Result<()> {
    const MEMBERS: &[&str] = &[DENIED[0], WORKER];
    let file = site.fresh_file();
    let group = site.without_fault(|site| {
        let group = Group::without_worker(site, Group::connect_before_denial)?;
        group.add_member(site, 2, Group::connect_before_denial)?;
        group.queue(site, 30)?;
        group.add_member(site, 2, Group::connect_worker)?;
        let tenant = group.tenant.as_str();
        site.insist(&["backup", "create", &file, "--tenant", tenant])?;
        site.insist(&["tenant", "delete", tenant, "--yes"])?;
        let unfinished = begin_restore(site, tenant)?;
        site.insist(&["restore", &file, "--tenant", tenant, "--only", &format!("sessions:{}", DENIED[0])])?;
        site.insist(&["tenant", "unset", tenant, "Enabled"])?;
        group.retry(site, |group, mqtt, _| {
            let mut member = group.connect_denied(mqtt, DENIED[0])?;
            // The jobs precede this message in the queue, but must not count as sent.
            member.subscribe("own", 1)?;
            member.publish("own", "later", 1, false)?;
            member.message()?;
            member.disconnect()
        })?;
        site.insist(&["restore", &file, "--tenant", tenant])?;
        site.until(TIMEOUT, |site| {
            let end = ask(site, format!("POST {unfinished}/end"), json!({}))?;
            Ok((end["isUnfinished"] == true).then(|| "the restore does not end".to_owned()))
        })?;
        Ok(group)
    })?;
    group.collect(site, MEMBERS, |group, mqtt| Ok(vec![group.connect_denied(mqtt, DENIED[0])?]))
}
