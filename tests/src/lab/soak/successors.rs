//! Deletes a tenant and reuses its name, while its clients publish and subscribe at a node that is cut off. No message
//! may cross between the two tenants (P13).

use super::faults::FaultKind;
use super::revocations::{Reader, read, require_nothing, subscribe};
use super::site::{Site, TIMEOUT};
use super::survivors::{followers_first, publish};
use super::tenants::{PASSWORD, add_user, ask, login, request, topics};
use crate::Client;
use crate::lab::findings::Breach;
use crate::wire::{self, Connect, Level};
use serde_json::json;
use std::net::SocketAddr;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};
use std::{io, thread};

/// User of the publishers. The new tenant has no user with this name.
const FORMER: &str = "former";
/// Topic on which only the new tenant publishes.
const FRESH: &str = "fresh";
/// Time between two messages of a publisher.
const PAUSE: Duration = Duration::from_millis(20);

/// Name that passes from one tenant to the next, and the clients of both.
pub(super) struct Succession {
    tenant: String,
    publishers: Vec<JoinHandle<io::Result<()>>>,
    /// Clean session of the first tenant.
    former_listener: Option<Reader>,
    /// Clean session of the new tenant.
    listener: Option<Reader>,
}

impl Succession {
    /// Adds the first tenant.
    pub(super) fn prepare(site: &mut Site<'_>) -> io::Result<Self> {
        let tenant = site.fresh_name() + "-passed";
        let users = json!([{"name": FORMER, "password": PASSWORD, "isRandom": true}]);
        ask(site, format!("POST /api/v1/users/import?tenant={tenant}"), users)?;
        Ok(Self { tenant, publishers: Vec::new(), former_listener: None, listener: None })
    }

    /// Starts the clients of the first tenant. The node may refuse them, as a recovered one can lack their ranges.
    pub(super) fn publish_at(&mut self, site: &mut Site<'_>, node: usize) -> io::Result<()> {
        for (qos, retain) in [(0, false), (1, true), (1, false), (2, true), (2, false)] {
            let (mqtt, user) = (site.cluster.mqtt(node), format!("{}/{FORMER}", self.tenant));
            self.publishers.push(thread::spawn(move || keep_publishing(mqtt, &user, qos, retain)));
        }
        let (mqtt, user) = (site.cluster.mqtt(node), format!("{}/{FORMER}", self.tenant));
        self.former_listener = Some(thread::spawn(move || {
            let mut listener = connect(mqtt, &user, "former-listener")?;
            subscribe(&mut listener, FRESH)?;
            loop {
                match listener.message() {
                    Err(error) if error.kind() == io::ErrorKind::TimedOut => {}
                    result => return result,
                }
            }
        }));
        site.pass(Duration::from_secs(2))?;
        let running = self.publishers.iter().filter(|publisher| !publisher.is_finished()).count();
        site.note(format!("  {running} clients of {} publish at host {}", self.tenant, node + 1));
        Ok(())
    }

    /// Makes more access changes at a recovered node than the quorum will, so that their number misleads after the cut.
    pub(super) fn outpace_quorum(&self, site: &mut Site<'_>, node: usize) -> io::Result<()> {
        let (api, line) = (site.cluster.api(node), format!("POST /api/v1/users/import?tenant={}", self.tenant));
        let add = move |number: &u32| {
            let users = json!([{"name": format!("extra-{number}"), "password": PASSWORD, "isRandom": true}]);
            request(api, &line, &users).is_ok()
        };
        let added = site.beside_clients(TIMEOUT, move || (0..40).take_while(add).count())?;
        site.note(format!("  host {} adds {added} users", node + 1));
        Ok(())
    }

    /// Deletes the tenant, and gives the next one a persistent session, a clean session and a publisher.
    pub(super) fn reuse_name(&mut self, site: &mut Site<'_>) -> io::Result<()> {
        let tenant = self.tenant.clone();
        site.insist(&["tenant", "delete", &tenant, "--yes"])?;
        site.insist(&["tenant", "set", &tenant, "Enabled=true"])?;
        add_user(site, &tenant)?;
        let listener = site.retry(move |mqtt, _| {
            resume(mqtt, &tenant)?.disconnect()?;
            let mut listener = login(mqtt, &tenant, Connect::clean(Level::V5, "listener"))?;
            subscribe(&mut listener, "old/#").map(|()| listener)
        })?;
        self.listener = Some(read(listener));
        let tenant = self.tenant.clone();
        let mut successor = site.retry(move |mqtt, _| login(mqtt, &tenant, Connect::clean(Level::V5, "successor")))?;
        // The deletion of the new tenant ends this thread.
        thread::spawn(move || {
            while successor.publish(FRESH, "of the new tenant", 0, false).is_ok() {
                thread::sleep(PAUSE / 4);
            }
        });
        Ok(())
    }

    /// Checks the new tenant after the cut, and deletes it.
    pub(super) fn check(self, site: &mut Site<'_>) -> io::Result<()> {
        site.require(Breach::Access, TIMEOUT, |_| {
            let have_ended = self.publishers.iter().all(JoinHandle::is_finished);
            Ok((!have_ended).then(|| "a publisher of a deleted tenant stays connected".to_owned()))
        })?;
        if let Some(listener) = self.former_listener {
            require_nothing(site, listener, "a clean session of a deleted tenant")?;
        }
        // If a slow node stores a message later, the step only misses the violation.
        site.pass(Duration::from_secs(3))?;
        let (retained, tenant) = (topics(site, &self.tenant, "retained")?, self.tenant.clone());
        let oldest = site.retry(move |mqtt, _| {
            let mut sleeper = resume(mqtt, &tenant)?;
            publish(&mut sleeper, "new", "own")?;
            sleeper.message().map(|message| message.topic)
        })?;
        if !retained.is_empty() || oldest != "new" {
            let found = format!("it retains {retained:?}, and its queue begins with {oldest}");
            site.load.report(Breach::Access, format!("a new tenant got messages of a deleted one: {found}"));
        }
        site.insist(&["tenant", "delete", &self.tenant, "--yes"])?;
        self.listener.map_or(Ok(()), |it| require_nothing(site, it, "a clean session of a tenant with a reused name"))
    }
}

/// Reuses the name during a cut that is so short that the node does not give up its in-flight messages.
pub(super) fn reuse_during_cut(site: &mut Site<'_>) -> io::Result<()> {
    let (mut succession, node) = (Succession::prepare(site)?, followers_first(site)[0]);
    succession.publish_at(site, node)?;
    site.strike(FaultKind::Isolation, node, site.tolerable(TIMEOUT))?;
    succession.reuse_name(site)?;
    site.end_fault()?;
    site.until_healthy()?;
    succession.check(site)
}

/// Connects the persistent session of the new tenant, which leaves its messages queued.
fn resume(mqtt: SocketAddr, tenant: &str) -> io::Result<Client> {
    let mut sleeper = login(mqtt, tenant, Connect::persistent(Level::V5, "sleeper"))?;
    sleeper.leave_messages_queued();
    subscribe(&mut sleeper, "old/#")?;
    subscribe(&mut sleeper, "new").map(|()| sleeper)
}

/// Connects a clean session of the first tenant. Its node may need a moment to learn of the user.
fn connect(mqtt: SocketAddr, user: &str, id: &str) -> io::Result<Client> {
    let (connect, start) = (Connect { login: Some((user, PASSWORD)), ..Connect::clean(Level::V5, id) }, Instant::now());
    loop {
        match Client::connect(mqtt, &connect) {
            Err(_) if start.elapsed() < Duration::from_secs(1) => thread::sleep(10 * PAUSE),
            result => return result,
        }
    }
}

/// Publishes without waiting for acknowledgements, until the connection ends.
fn keep_publishing(mqtt: SocketAddr, user: &str, qos: u8, retain: bool) -> io::Result<()> {
    let id = format!("qos{qos}-{}", if retain { "retained" } else { "plain" });
    let (mut client, topic) = (connect(mqtt, user, &id)?, format!("old/{id}"));
    if qos == 0 {
        // Later messages on this topic follow this one through the retained message store.
        client.publish(&topic, "of the deleted tenant", 1, true)?;
    }
    for packet_id in 1..=u16::MAX {
        let (topic, payload, mut packet) = (topic.as_bytes(), b"of the deleted tenant".as_slice(), Vec::new());
        wire::publish(&mut packet, Level::V5, &wire::Publish { dup: false, qos, retain, packet_id, topic, payload });
        client.send(&packet)?;
        client.drain()?;
        thread::sleep(PAUSE);
    }
    Ok(())
}

/// Restores the data of a deleted tenant that has no users. No new tenant may get its name until it is deleted again.
pub(super) fn create_over_restored(site: &mut Site<'_>) -> io::Result<()> {
    let (tenant, file) = (site.fresh_name(), site.fresh_file());
    let (delete, create) = (["tenant", "delete", &tenant, "--yes"], ["tenant", "set", &tenant, "Enabled=new"]);
    site.insist(&create)?;
    let message = json!({"topic": "old", "payload": "secret", "qos": 1, "retain": true});
    ask(site, format!("POST /api/v1/publish?tenant={tenant}"), message)?;
    site.insist(&["backup", "create", &file, "--tenant", &tenant])?;
    site.insist(&delete)?;
    site.insist(&["restore", &file, "--tenant", &tenant])?;
    if site.run(&create)?.0 {
        site.load.report(Breach::Access, "a new tenant gets the restored data of a deleted one".to_owned());
    }
    [delete, create, delete].iter().try_for_each(|command| site.insist(command))
}
