//! Merges a second cluster into that of the run. It has one node, with sessions in a single range or with only ACL
//! rules.

use super::site::{Site, TIMEOUT};
use crate::Client;
use crate::lab::cluster::Range;
use crate::lab::findings::Breach;
use crate::wire::{Connect, Level};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use std::{fs, io};

/// Enough sessions to have one in most ranges.
const SESSIONS: usize = 8;
/// Time for which the two clusters are connected before the operator archives one. The balancers act meanwhile.
const UNDECIDED: Duration = Duration::from_secs(8);

/// Starts a node as a cluster of its own, lets the two clusters meet, and merges them as the manual says. The node
/// becomes a member. Neither cluster may lose a session, and ACL rules must hold until the operator has chosen.
pub(super) fn add_cluster(site: &mut Site<'_>) -> io::Result<()> {
    let (Some(node), topic) = (site.unused_hosts().first().copied(), site.fresh_name()) else { return Ok(()) };
    let (mqtt, has_rules) = (site.cluster.mqtt(node), site.step.is("data", "rules"));
    site.without_fault(|site| {
        start_apart(site, node)?;
        if has_rules {
            let file = site.cluster.directory().join("second.yml");
            fs::write(&file, "rules: [{deny: all, topics: '#'}]")?;
            site.insist_at(node, &["acl", "set", &file.to_string_lossy()])?;
        } else {
            let topic = topic.clone();
            site.retry(move |_, _| fill(mqtt, &topic))?;
        }
        site.note("  the two clusters meet");
        // Either cluster may refuse writes until the operator has chosen.
        site.load.fault();
        site.cluster.kill(node)?;
        (0..site.names.len()).for_each(|other| site.cluster.net().mend(node, other));
        site.launch(node)
    })?;
    let met = Instant::now();
    while met.elapsed() < UNDECIDED {
        site.pass(Duration::from_millis(500))?;
        if let Some(Range { id, .. }) = site.cluster.ranges(node).unwrap_or_default().into_iter().find(Range::is_part) {
            site.load.report(Breach::Lost, format!("a node with a single range has range {id} of another cluster"));
        }
        let subscribe = move || Client::connect(mqtt, &Connect::clean(Level::V5, ""))?.subscribe("secret", 0);
        if has_rules && matches!(site.beside_clients(TIMEOUT, subscribe)?, Ok(0)) {
            site.load.report(Breach::Access, "a merge has ended ACL rules without an operator".to_owned());
        }
    }
    site.insist_at(node, &["archive", "create", "--yes"])?;
    site.load.fault();
    site.members.push(node);
    site.until_ready()?;
    site.until_healthy()?;
    site.load.direct_to(&site.members);
    if has_rules {
        return Ok(());
    }
    site.insist_at(node, &["archive", "import"])?;
    for id in ids(&topic) {
        let client = id.clone();
        if let Err(error) = site.retry(move |mqtt, _| peek(mqtt, &client)) {
            site.load.report(Breach::Lost, format!("after a merge, the archived session {id} has no message: {error}"));
            return site.turn();
        }
    }
    site.retry(move |mqtt, _| {
        ids(&topic).iter().try_for_each(|id| Client::connect(mqtt, &Connect::clean(Level::V5, id))?.disconnect())
    })
}

/// Starts a node with an empty disk, and with itself as its only seed.
fn start_apart(site: &mut Site<'_>, node: usize) -> io::Result<()> {
    // The members may have this address as a seed, from an earlier node.
    site.cluster.net().cut(&[node], &site.members);
    let members = std::mem::replace(&mut site.members, vec![node]);
    let started = site.start_empty(node, None);
    site.members = members;
    site.load.direct_to(&site.members);
    started
}

fn ids(topic: &str) -> Vec<String> {
    (0..SESSIONS).map(|number| format!("{topic}-{number}")).collect()
}

/// Creates sessions that have a waiting message.
fn fill(mqtt: SocketAddr, topic: &str) -> io::Result<()> {
    let mut worst = 0;
    for id in ids(topic) {
        let mut client = Client::connect(mqtt, &Connect::persistent(Level::V5, &id))?;
        client.be_silent();
        worst = worst.max(client.subscribe(topic, 1)?);
        client.disconnect()?;
    }
    match (worst, Client::connect(mqtt, &Connect::clean(Level::V5, topic))?.publish(topic, "archived", 1, false)?) {
        (1, 0) => Ok(()),
        codes => Err(io::Error::other(format!("the clients of the second cluster got the codes {codes:x?}"))),
    }
}

/// Waits for the first message of a session, which stays queued.
fn peek(mqtt: SocketAddr, id: &str) -> io::Result<()> {
    let mut client = Client::connect(mqtt, &Connect::persistent(Level::V5, id))?;
    client.leave_messages_queued();
    client.message().map(drop)
}
