//! Recovers or backs up a lagging replica, so that data returns after its removal. A recovery affects one store, and
//! spares the session ranges of which the lagging node has no replica.

use super::accounting::SETTLES;
use super::archives::{LAG, spread_replicas};
use super::disasters::{end_rollback, recover_store};
use super::site::{Site, TIMEOUT};
use super::tenants::{add_user, ask, login, topics};
use super::{bridge, streams};
use crate::lab::checker::Loss;
use crate::lab::findings::Breach;
use crate::lab::load::partition_id;
use crate::wire::{Connect, Level};
use inbox_store::Division;
use serde_json::Value;
use std::io;
use std::time::Duration;

/// Name of the stream of both tenants.
const STREAM: &str = "side";
/// Publisher of the later tenant.
const SENSOR: &str = "sensor";

/// Node that is to miss the end of a session.
pub(super) struct Lagging {
    node: usize,
    /// Client id whose session and partition of [`STREAM`] are in one range, which has a replica on the node.
    pub(super) client: String,
}

impl Lagging {
    /// Draws a node, if possible one without the session of the client `spared`. Returns `None` if the move to eight
    /// ranges does not end in time, because a recovery during the move can leave a range empty.
    pub(super) fn draw(site: &mut Site<'_>, spared: &str) -> io::Result<Option<Self>> {
        let mut nodes = site.draw_members(site.members.len());
        if nodes.len() > 3 {
            let Some(holders) = spread_replicas(site, Division::Spread.range_of(spared))? else {
                site.note("  nothing is recovered, because the sessions are still moving");
                return Ok(None);
            };
            nodes.retain(|node| !holders.contains(node));
        }
        let (node, mut ranges) = (nodes[0], Vec::new());
        site.until(TIMEOUT, |site| {
            Ok(site.cluster.ranges(node).map(|found| ranges = found).err().map(|error| error.to_string()))
        })?;
        let is_held = |client: &String| {
            let number = Division::Spread.range_of(client);
            let prefix = format!("{number}@");
            number == Division::Spread.range_of(&partition_id(STREAM, client))
                && ranges.iter().any(|range| range.store == "inbox" && range.id.starts_with(&prefix))
        };
        // A single range has the sessions of all clients.
        let client = (0..1_000).map(|number| format!("device-{number}")).find(is_held);
        Ok(Some(Self { node, client: client.unwrap_or_else(|| "device".to_owned()) }))
    }

    /// Kills the node when it has all changes so far.
    fn begin(&self, site: &mut Site<'_>) -> io::Result<()> {
        streams::until_replicated(site)?;
        site.note(format!("  host {} begins to lag", self.node + 1));
        site.load.fault();
        site.cluster.kill(self.node)
    }

    /// Runs `missed` while the node is down. Then kills the other nodes, recovers the step's store on this one, and
    /// starts the others again.
    pub(super) fn undo(
        &self,
        site: &mut Site<'_>,
        missed: impl FnOnce(&mut Site<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        bridge::check(site)?;
        let since = site.load.now().saturating_sub(LAG);
        self.begin(site)?;
        missed(site)?;

        let others = site.working();
        site.load.begin_rollback();
        site.load.fault();
        others.iter().try_for_each(|node| site.cluster.kill(*node))?;
        site.launch(self.node)?;
        let store = site.step.get("store");
        recover_store(site, store)?;
        let loss = match store {
            "retain" => Loss { retained: since..site.load.now(), ..Loss::default() },
            _ => Loss { sessions: since..site.load.now(), ..Loss::default() },
        };
        site.load.fault();
        others.iter().try_for_each(|node| site.launch(*node))?;
        end_rollback(site, loss, "the lost nodes have returned")?;
        site.until_healthy()
    }
}

/// Brings back a session and a stream of a deleted tenant, or its retained message.
pub(super) fn revive_deleted_tenant(site: &mut Site<'_>) -> io::Result<()> {
    let Some(lagging) = Lagging::draw(site, &partition_id(STREAM, SENSOR))? else { return Ok(()) };
    let tenant = add_old_tenant(site, &lagging.client)?;
    lagging.undo(site, |site| reuse_name(site, &tenant))?;
    let kept: &[&str] = match site.step.get("store") {
        "retain" => &["streamed kept/new"],
        _ if site.members.len() > 3 => &["retained kept/new", "streamed kept/new"],
        // The lagging node has a replica of each partition.
        _ => &["retained kept/new"],
    };
    check_new_tenant(site, &tenant, &lagging.client, kept)
}

/// Makes a backup without quorum, while the only replica of a range has missed the deletion of a tenant and the reuse
/// of its name. The other replicas then return, so nothing is lost. Deletes the new tenant, and restores it.
pub(super) fn restore_from_survivors(site: &mut Site<'_>) -> io::Result<()> {
    // The other ranges must have up-to-date replicas left, and `RecoveryBalancer` would recover that range.
    if site.members.len() < 4 || site.setup.is("balancers", "bifromq") {
        return Ok(());
    }
    let Some(lagging) = Lagging::draw(site, &partition_id(STREAM, SENSOR))? else { return Ok(()) };
    let Some(mut lost) = spread_replicas(site, Division::Spread.range_of(&lagging.client))? else { return Ok(()) };
    lost.retain(|node| *node != lagging.node);
    let (tenant, file) = (add_old_tenant(site, &lagging.client)?, site.fresh_file());
    lagging.begin(site)?;
    reuse_name(site, &tenant)?;
    streams::until_replicated(site)?;

    site.load.fault();
    lost.iter().try_for_each(|node| site.cluster.kill(*node))?;
    site.launch(lagging.node)?;
    site.until(TIMEOUT, |site| Ok(site.cluster.ranges(lagging.node).err().map(|error| error.to_string())))?;
    site.until_dead(lost.len())?;
    // The lagging node must refuse, unless the other stores still have quorum and have brought it up to date.
    let create = ["backup", "create", &file, "--without-quorum"];
    let attempt = site.cluster.command_as("backup", lagging.node, &create)?;
    if !site.outcome(attempt)?.0 {
        site.insist(&create)?;
    }
    site.load.fault();
    lost.iter().try_for_each(|node| site.launch(*node))?;
    site.until_healthy()?;

    site.insist(&["tenant", "delete", &tenant, "--yes"])?;
    site.carry_out(&["restore", &file, "--tenant", &tenant], &[])?;
    site.insist(&["tenant", "unset", &tenant, "Enabled"])?;
    check_new_tenant(site, &tenant, &lagging.client, &["retained kept/new", "streamed kept/new"])
}

/// Adds a tenant in which a client has queued, retained and streamed messages, and returns its name.
fn add_old_tenant(site: &mut Site<'_>, client: &str) -> io::Result<String> {
    let tenant = site.fresh_name();
    add_user(site, &tenant)?;
    keep(site, &tenant, client, "kept/old")?;
    queue_and_peek(site, &tenant, client, "old").map(|_| tenant)
}

fn reuse_name(site: &mut Site<'_>, tenant: &str) -> io::Result<()> {
    site.insist(&["tenant", "delete", tenant, "--yes"])?;
    site.insist(&["tenant", "set", tenant, "Enabled=true"])?;
    add_user(site, tenant)?;
    keep(site, tenant, SENSOR, "kept/new")
}

/// Checks that a tenant gets no message of its predecessor (P13), and deletes it. It must still have the [`holdings`]
/// in `kept`, and keep what it publishes now.
fn check_new_tenant(site: &mut Site<'_>, tenant: &str, client: &str, kept: &[&str]) -> io::Result<()> {
    let mut seen = holdings(site, tenant)?;
    seen.push(format!("queued {}", queue_and_peek(site, tenant, client, "new")?));
    keep(site, tenant, SENSOR, "kept/later")?;
    // The removal of the old data runs in the background, and must spare the new.
    site.pass(Duration::from_secs(3))?;
    site.require(Breach::Lost, SETTLES, |site| {
        let held = holdings(site, tenant)?;
        let mut own = kept.iter().copied().chain(["retained kept/later", "streamed kept/later"]);
        let missing = own.find(|own| !held.iter().any(|it| it == own));
        seen.extend(held);
        Ok(missing.map(|own| format!("a new tenant with the name of a deleted one lacks its own message: {own}")))
    })?;
    seen.retain(|it| it.ends_with("old"));
    if !seen.is_empty() {
        site.load.report(Breach::Access, format!("a new tenant got messages of a deleted one: {seen:?}"));
    }
    site.insist(&["tenant", "delete", tenant, "--yes"])
}

/// Creates the stream unless it exists, and publishes a retained message to it.
fn keep(site: &mut Site<'_>, tenant: &str, id: &str, topic: &'static str) -> io::Result<()> {
    site.insist(&["stream", "create", STREAM, "kept/#", "--max-size", "1MB", "--tenant", tenant])?;
    let (tenant, id) = (tenant.to_owned(), id.to_owned());
    site.retry(move |mqtt, _| {
        match login(mqtt, &tenant, Connect::clean(Level::V5, &id))?.publish(topic, "on", 1, true)? {
            code @ 0x80.. => Err(io::Error::other(format!("a message of {tenant} got the code {code:#x}"))),
            _ => Ok(()),
        }
    })
}

/// Lists a tenant's retained messages as `retained TOPIC`, and the messages in all its streams as `streamed TOPIC`.
fn holdings(site: &mut Site<'_>, tenant: &str) -> io::Result<Vec<String>> {
    let mut all: Vec<_> = topics(site, tenant, "retained")?.iter().map(|topic| format!("retained {topic}")).collect();
    let streams = ask(site, format!("GET /api/v1/streams?tenant={tenant}"), Value::Null)?;
    for name in streams.as_array().into_iter().flatten().filter_map(|stream| stream["name"].as_str()) {
        let topics = topics(site, tenant, &format!("streams/{name}/messages"))?;
        all.extend(topics.iter().map(|topic| format!("streamed {topic}")));
    }
    Ok(all)
}

/// Lets a client publish to its own session, and returns the payload of the oldest message there. All stay queued.
fn queue_and_peek(site: &mut Site<'_>, tenant: &str, id: &str, payload: &'static str) -> io::Result<String> {
    let (tenant, id) = (tenant.to_owned(), id.to_owned());
    site.retry(move |mqtt, _| {
        let mut client = login(mqtt, &tenant, Connect::persistent(Level::V5, &id))?;
        client.leave_messages_queued();
        match (client.subscribe("data", 1)?, client.publish("data", payload, 1, false)?) {
            (1, 0) => client.message().map(|message| message.payload),
            codes => Err(io::Error::other(format!("the client {id} of {tenant} got the codes {codes:x?}"))),
        }
    })
}
