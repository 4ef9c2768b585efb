//! Checks that each acknowledged message arrives or is counted as dropped (P7). Actions that cause drops on purpose use
//! a tenant of their own, so that the main clients are still owed every message.

use super::honesty::is_all_well;
use super::site::Site;
use super::tenants::{add_user, login};
use crate::http_get;
use crate::lab::findings::Breach;
use crate::wire::{Connect, Level};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fs, io, thread};

/// Time within which messages must arrive, and counters and alarms must show a drop.
pub(super) const SETTLES: Duration = Duration::from_secs(15);
/// Client id of the persistent session that receives the messages of a ledger.
pub(super) const SLEEPER: &str = "sleeper";
/// Number of messages that are published over one connection.
const BATCH: usize = 20;

/// Messages of one tenant on the topic `data`.
#[derive(Clone)]
pub(super) struct Ledger {
    pub(super) tenant: String,
    next: u64,
    /// Numbers of the acknowledged messages that have not arrived.
    owed: Arc<Mutex<BTreeSet<u64>>>,
    dropped_before: u64,
}

/// Returns the number of messages that these nodes have counted as dropped. A node that does not answer adds none.
pub(super) fn dropped(apis: &[SocketAddr]) -> u64 {
    let metrics: String =
        apis.iter().filter_map(|api| http_get(*api, "/metrics", SETTLES).ok()).map(|it| it.1).collect();
    let counters = metrics.lines().filter(|line| line.starts_with("hermod_messages_dropped_total{"));
    // These causes count messages that P1 owes to nobody, and would hide a real loss.
    let unrelated =
        ["node_away", "session_ended", "offline_qos0", "unavailable", "will_not_authorized", "retained_outdated"];
    counters
        .filter(|line| !unrelated.iter().any(|cause| line.contains(cause)))
        .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
        .sum()
}

fn dropped_now(site: &mut Site<'_>) -> io::Result<u64> {
    let apis = site.apis();
    site.retry(move |_, _| Ok(dropped(&apis)))
}

impl Ledger {
    pub(super) fn open(site: &mut Site<'_>) -> io::Result<Self> {
        let tenant = site.fresh_name();
        add_user(site, &tenant)?;
        Ok(Self { tenant, next: 0, owed: Arc::default(), dropped_before: dropped_now(site)? })
    }

    pub(super) fn owed(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.owed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Publishes `count` messages of `bytes` each, and returns how many were acknowledged.
    pub(super) fn publish(
        &mut self,
        site: &mut Site<'_>,
        topic: &'static str,
        count: u64,
        bytes: usize,
    ) -> io::Result<usize> {
        // The time limit of a request applies to a whole batch, so it must not depend on `count`.
        let batches = (0..count).step_by(BATCH).map(|done| (count - done).min(BATCH as u64));
        batches.map(|count| self.publish_batch(site, topic, count, bytes)).sum()
    }

    fn publish_batch(
        &mut self,
        site: &mut Site<'_>,
        topic: &'static str,
        count: u64,
        bytes: usize,
    ) -> io::Result<usize> {
        let (tenant, numbers) = (self.tenant.clone(), self.next..self.next + count);
        self.next += count;
        let acknowledged = site.retry(move |mqtt, _| {
            let (mut client, mut acknowledged) =
                (login(mqtt, &tenant, Connect::clean(Level::V5, "sensor"))?, Vec::new());
            for number in numbers.clone() {
                if client.publish(topic, &format!("{number:<bytes$}"), 1, false)? < 0x80 {
                    acknowledged.push(number);
                }
            }
            Ok(acknowledged)
        })?;
        self.owed().extend(acknowledged.iter().filter(|_| topic == "data"));
        Ok(acknowledged.len())
    }

    /// Subscribes, receives the waiting messages, and disconnects. The session is persistent, except for a stream.
    pub(super) fn fetch(&self, site: &mut Site<'_>, filter: &'static str) -> io::Result<()> {
        let ledger = self.clone();
        site.retry(move |mqtt, _| {
            let connect = if filter.starts_with("$share/stream:") {
                Connect::clean(Level::V5, "worker")
            } else {
                Connect::persistent(Level::V5, SLEEPER)
            };
            let mut client = login(mqtt, &ledger.tenant, connect)?;
            // Acknowledging a message only after it is recorded keeps the ledger right if the connection breaks.
            client.be_silent();
            if let code @ 0x80.. = client.subscribe(filter, 1)? {
                return Err(io::Error::other(format!("the subscription to {filter} is refused with {code:#x}")));
            }
            loop {
                thread::sleep(Duration::from_millis(400));
                let messages = client.drain()?;
                if messages.is_empty() {
                    return client.disconnect();
                }
                for message in messages {
                    ledger.owed().remove(&message.payload.trim().parse().map_err(io::Error::other)?);
                    client.send(&[[0x40, 2], message.packet_id.to_be_bytes()].concat())?;
                }
            }
        })
    }

    /// Connects the persistent session, and leaves its messages queued.
    fn visit(&self, site: &mut Site<'_>) -> io::Result<()> {
        let tenant = self.tenant.clone();
        site.retry(move |mqtt, _| {
            let mut client = login(mqtt, &tenant, Connect::persistent(Level::V5, SLEEPER))?;
            client.leave_messages_queued();
            client.disconnect()
        })
    }

    /// Fetches messages until the counters explain all that are missing.
    pub(super) fn balance(&self, site: &mut Site<'_>, filter: &'static str, after: &str) -> io::Result<()> {
        site.require(Breach::Silent, SETTLES, |site| {
            self.fetch(site, filter)?;
            let counted = dropped_now(site)?.saturating_sub(self.dropped_before);
            let missing = self.owed().len() as u64;
            Ok((missing > counted).then(|| {
                format!("after {after}, {missing} acknowledged messages are missing, and {counted} are counted")
            }))
        })
    }

    /// Fetches messages until none is missing.
    pub(super) fn collect(&self, site: &mut Site<'_>, filter: &'static str, after: &str) -> io::Result<()> {
        site.require(Breach::Lost, SETTLES, |site| {
            self.fetch(site, filter)?;
            let missing = self.owed().len();
            Ok((missing > 0).then(|| format!("after {after}, {missing} acknowledged messages are missing")))
        })
    }

    pub(super) fn close(self, site: &mut Site<'_>) -> io::Result<()> {
        site.insist(&["tenant", "delete", &self.tenant, "--yes"])
    }
}

/// Sends an offline client more messages than its queue holds, unless the operator raises the limit in time.
pub(super) fn fill_queue(site: &mut Site<'_>) -> io::Result<()> {
    if site.step.needs_little_memory() {
        return site.without_fault(super::stalled::play);
    }
    // A restart would reset the counters.
    site.without_fault(|site| {
        let mut ledger = Ledger::open(site)?;
        site.insist(&["tenant", "set", &ledger.tenant, "SessionInboxSize=20"])?;
        ledger.fetch(site, "data")?;
        site.has_full_queue = true;
        ledger.publish(site, "data", 15, 16)?;
        if !site.step.is("limit", "kept") {
            site.insist(&["tenant", "set", &ledger.tenant, "SessionInboxSize=1000"])?;
            ledger.publish(site, "data", 35, 16)?;
            if site.step.is("limit", "lowered") {
                site.insist(&["tenant", "set", &ledger.tenant, "SessionInboxSize=20"])?;
                ledger.visit(site)?;
                ledger.publish(site, "data", 1, 16)?;
            }
            ledger.collect(site, "data", "the queue limit was changed")?;
            return ledger.close(site);
        }
        ledger.publish(site, "data", 35, 16)?;
        site.require(Breach::Dishonest, SETTLES, |site| {
            Ok(is_all_well(&site.run(&["status"])?.1)
                .then(|| "\"All well\" while a full queue drops messages".to_owned()))
        })?;
        if site.step.is("then", "upgrade-check") {
            site.require(Breach::Dishonest, SETTLES, |site| {
                let (agrees, output) = site.run(&["upgrade-check"])?;
                Ok((!agrees).then(|| format!("`hermod upgrade-check` rejects a healthy cluster: {output}")))
            })?;
        }
        ledger.balance(site, "data", "a queue overflowed")?;
        ledger.close(site)
    })
}

/// Restarts a node with an ACL file that denies a subscription. A client that has this subscription at the other nodes
/// must get the messages that are published at that node.
pub(super) fn restart_with_own_rules(site: &mut Site<'_>) -> io::Result<()> {
    const FILTER: &str = "$share/elsewhere/data";
    site.without_fault(|site| {
        let (mut ledger, node, members) = (Ledger::open(site)?, site.draw_working()?, site.members.clone());
        let others: Vec<_> = members.iter().copied().filter(|other| *other != node).collect();
        let (file, arguments) = (site.cluster.directory().join("own-rules.yml"), site.arguments.clone());
        let deny = format!("{{deny: subscribe, clients: {SLEEPER}, topics: data}}");
        fs::write(&file, format!("rules: [{deny}, {{allow: all, topics: ['#', '$SYS/#']}}]"))?;
        site.stop(&[node])?;
        site.arguments.push(format!("-Dauth.aclFile={}", file.display()));
        site.launch(node)?;
        site.arguments = arguments;
        site.until_healthy()?;

        site.members.clone_from(&others);
        ledger.fetch(site, FILTER)?;
        site.members = vec![node];
        ledger.publish(site, "data", 10, 16)?;
        site.members = others;
        ledger.collect(site, FILTER, "a node with other rules has routed them")?;
        site.members = members;

        site.stop(&[node])?;
        site.launch(node)?;
        site.until_healthy()?;
        ledger.close(site)
    })
}

/// Ends the sessions of shared subscribers just as messages are published. The member that stays must get them all.
pub(super) fn leave_group(site: &mut Site<'_>) -> io::Result<()> {
    const GROUP: &str = "$share/workers/data";
    /// DISCONNECT with a Session Expiry Interval of 0.
    const END_SESSION: [u8; 9] = [0xe0, 7, 0, 5, 0x11, 0, 0, 0, 0];
    if site.step.is("jobs", "retried") {
        return super::groups::end_before_retry(site);
    }
    if site.step.is("jobs", "after-crash") {
        return super::groups::end_after_crash(site);
    }
    if site.step.is("qos", "2") {
        return super::groups::end_sessions(site);
    }
    let ledger = site.without_fault(|site| {
        let ledger = Ledger::open(site)?;
        ledger.fetch(site, GROUP).map(|()| ledger)
    })?;
    for number in 0..20 {
        let ledger = ledger.clone();
        site.retry(move |mqtt, _| {
            let mut publisher = login(mqtt, &ledger.tenant, Connect::clean(Level::V5, "sensor"))?;
            let mut member = login(mqtt, &ledger.tenant, Connect::persistent(Level::V5, "leaver"))?;
            member.be_silent();
            member.subscribe(GROUP, 1)?;
            member.send(&END_SESSION)?;
            if publisher.publish("data", &number.to_string(), 1, false)? < 0x80 {
                ledger.owed().insert(number);
            }
            Ok(())
        })?;
    }
    site.outlast_fault()?;
    // A fault may have swallowed the last DISCONNECT.
    let tenant = ledger.tenant.clone();
    site.retry(move |mqtt, _| login(mqtt, &tenant, Connect::clean(Level::V5, "leaver"))?.disconnect())?;
    // After a long fault, the status names the absent member as a problem until it has returned.
    ledger.fetch(site, GROUP)?;
    site.without_fault(|site| ledger.collect(site, GROUP, "members left a shared subscription"))?;
    ledger.close(site)
}
