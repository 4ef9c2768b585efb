//! Recovers the session store from a lagging replica, so that a session returns after its end. The other stores lose
//! nothing, and neither do the session ranges of which the lagging node has no replica.

use super::archives::{LAG, spread_replicas};
use super::disasters::{end_rollback, recover_store};
use super::site::{Site, TIMEOUT};
use super::tenants::{add_user, login};
use super::{bridge, streams};
use crate::lab::checker::Loss;
use crate::lab::findings::Breach;
use crate::wire::{Connect, Level};
use inbox_store::Division;
use std::io;

/// Node that is to miss the end of a session.
pub(super) struct Lagging {
    node: usize,
    /// Client id whose session has a replica on the node.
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
            let prefix = format!("{}@", Division::Spread.range_of(client));
            ranges.iter().any(|range| range.store == "inbox" && range.id.starts_with(&prefix))
        };
        // A single range has the sessions of all clients.
        let client = (0..100).map(|number| format!("device-{number}")).find(is_held);
        Ok(Some(Self { node, client: client.unwrap_or_else(|| "device".to_owned()) }))
    }

    /// Runs `missed` while the node is down. Then kills the other nodes, recovers the session ranges of this one, and
    /// starts the others again.
    pub(super) fn undo(
        &self,
        site: &mut Site<'_>,
        missed: impl FnOnce(&mut Site<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        bridge::check(site)?;
        let since = site.load.now().saturating_sub(LAG);
        streams::until_replicated(site)?;
        site.note(format!("  host {} begins to lag", self.node + 1));
        site.load.fault();
        site.cluster.kill(self.node)?;
        missed(site)?;

        let others = site.working();
        site.load.begin_rollback();
        site.load.fault();
        others.iter().try_for_each(|node| site.cluster.kill(*node))?;
        site.launch(self.node)?;
        recover_store(site, "inbox")?;
        let loss = Loss { sessions: since..site.load.now(), ..Loss::default() };
        site.load.fault();
        others.iter().try_for_each(|node| site.launch(*node))?;
        end_rollback(site, loss, "the lost nodes have returned")?;
        site.until_healthy()
    }
}

/// Brings back a session of a deleted tenant. The next tenant with that name must not get its queued message (P13).
pub(super) fn revive_deleted_tenant(site: &mut Site<'_>) -> io::Result<()> {
    let Some(lagging) = Lagging::draw(site, "device")? else { return Ok(()) };
    let tenant = site.fresh_name();
    add_user(site, &tenant)?;
    queue_and_peek(site, &tenant, &lagging.client, "old")?;
    lagging.undo(site, |site| {
        site.insist(&["tenant", "delete", &tenant, "--yes"])?;
        site.insist(&["tenant", "set", &tenant, "Enabled=true"])?;
        add_user(site, &tenant)
    })?;
    if queue_and_peek(site, &tenant, &lagging.client, "new")? != "new" {
        site.load.report(Breach::Access, "after a recovery, a new tenant got a message of a deleted one".to_owned());
    }
    site.insist(&["tenant", "delete", &tenant, "--yes"])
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
