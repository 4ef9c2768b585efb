//! Stalls the clean sessions of one tenant. They must leave memory for the burst of another tenant's subscriber (P6).

use super::access::SPREADS;
use super::accounting::dropped;
use super::revocations::{connect, subscribe};
use super::site::{Site, TIMEOUT};
use crate::Client;
use crate::lab::findings::Breach;
use crate::wire::{self, AckKind, Connect, Level};
use std::io;
use std::net::SocketAddr;

/// Gives the queues of a node 16 MiB.
pub(super) const ARGUMENT: &str = "-DmqttServiceConfig.server.maxOutBoundBufferBytes=16777216";
const MESSAGE_BYTES: usize = 20_000;
const STALLED: usize = 10;
/// Number of messages that take nearly half of the memory.
const HALF: usize = 400;
const BURST: usize = 20;

pub(super) fn play(site: &mut Site<'_>) -> io::Result<()> {
    let (noisy, node) = (site.fresh_name(), site.draw_working()?);
    let (quiet, mqtt, api) = (format!("{noisy}-quiet"), site.cluster.mqtt(node), site.cluster.api(node));
    for tenant in [&noisy, &quiet] {
        site.insist(&["tenant", "set", tenant, "SendingMaximum=1"])?;
    }
    let (before, mut stalled) = (dropped(&[api]), Vec::new());
    site.has_full_queue = true;
    // Each queue takes half of what the earlier ones have left.
    for number in 0..STALLED {
        stalled.push(fill(site, mqtt, &noisy, &format!("stalled-{number}"), 3 + (HALF >> number))?);
    }
    site.require(Breach::Lost, SPREADS, |_| {
        let has_shrunk = dropped(&[api]) >= before + HALF as u64 / 4;
        Ok((!has_shrunk).then(|| "stalled clients keep the memory that other tenants' messages need".to_owned()))
    })?;
    let mut reader = fill(site, mqtt, &quiet, "reader", BURST)?;
    let received =
        site.beside_clients(TIMEOUT, move || (0..BURST).take_while(|_| take(&mut reader).is_ok()).count())?;
    if received < BURST {
        site.load.report(Breach::Lost, format!("beside stalled clients, {received} of {BURST} messages have arrived"));
    }
    drop(stalled);
    [noisy, quiet].iter().try_for_each(|tenant| site.insist(&["tenant", "delete", tenant, "--yes"]))
}

/// Connects a client that sends itself `count` messages, and acknowledges none.
fn fill(site: &mut Site<'_>, mqtt: SocketAddr, tenant: &str, name: &str, count: usize) -> io::Result<Client> {
    let mut client = connect(site, mqtt, tenant, Connect { keep_alive: 0, ..Connect::clean(Level::V5, name) })?;
    subscribe(&mut client, name)?;
    client.be_silent();
    let (topic, payload) = (name.to_owned(), "x".repeat(MESSAGE_BYTES));
    site.beside_clients(TIMEOUT, move || {
        (0..count).try_for_each(|_| client.publish(&topic, &payload, 1, false).map(drop)).map(|()| client)
    })?
}

fn take(client: &mut Client) -> io::Result<()> {
    let mut ack = Vec::new();
    wire::ack(&mut ack, AckKind::PubAck, client.message()?.packet_id);
    client.send(&ack)
}
