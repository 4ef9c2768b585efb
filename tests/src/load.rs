//! Load generator. It measures the CPU time that a broker needs per message, for comparison with another broker, and
//! checks that all messages arrive.
//!
//! One thread drives all clients, so that on a machine with two cores the broker has the other one. A *scenario* is a
//! load with a name. It runs against a *target*, a broker on this machine with a known process id, and returns
//! [`Figures`].
//!
//! The **window** of a publisher is the number of its messages that may be outstanding end to end. A message is
//! outstanding from its PUBLISH until all its receivers have received it and, at QoS 1 and 2, the publisher has
//! received the last acknowledgement too. The same rule holds for all QoS levels. Without it, QoS 0 would have no
//! window, and QoS 1 publishers could get ahead of their subscribers.
//!
//! Each payload begins with the number of its publisher, a sequence number and the time. In **fan-in**, publisher p
//! sends to receiver p mod M, which has one wildcard subscription; in **fan-out**, one publisher sends to all, with a
//! window of 10. **Processor time** is that of all threads of the broker, after a second of warm-up, in the kernel's
//! steps of 10 ms. If the generator itself needs a whole core, it may limit the rate. **Memory** is the growth of
//! `VmRSS` until it is stable.

mod backup;
mod bystanders;
mod connects;
mod durable;
mod figures;
mod fleet;
mod flow;
mod logins;
mod memory;
mod queued;
mod retained;
mod rules;
mod scenario;
mod sleepers;
mod streams;
mod subscribes;
mod synced;
mod tenants;
mod users;

pub use backup::{BackupFigures, back_up};
pub(crate) use bystanders::store_meanwhile;
pub use figures::{Figures, Target};
pub use logins::{Accounts, LoginFigures, logins};
pub use retained::retained_updates;
pub use rules::{LOGIN, RuleKind};
pub use scenario::{SCENARIOS, Scenario, scenario};
pub use sleepers::sleepers;
pub use streams::{streams_in_cluster, streams_on_one_node};
pub use synced::DurableBroker;
pub use tenants::{Flood, FloodFigures, Stage, idle_tenants};
pub use users::users;

use crate::wire::{self, Incoming};
use crate::{Event, Random, Swarm};
use std::io;
use std::ops::Range;
use std::time::Duration;

/// Time limit for a step of the load generator whose duration is not measured.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Connects the clients `prefix-0`, `prefix-1` and so on, and waits for their CONNACKs. Returns the numbers of the
/// clients and the smallest Receive Maximum.
fn connect(
    swarm: &mut Swarm,
    target: &Target,
    prefix: &str,
    count: usize,
    clean: bool,
) -> io::Result<(Range<usize>, u16)> {
    let clients = swarm.len()..swarm.len() + count;
    clients.clone().for_each(|_| _ = swarm.add(target.level));
    Ok((clients.clone(), connect_again(swarm, target, prefix, clients, clean)?))
}

/// Connects existing clients as [`connect`] does. Returns the smallest Receive Maximum.
fn connect_again(
    swarm: &mut Swarm,
    target: &Target,
    prefix: &str,
    clients: Range<usize>,
    clean: bool,
) -> io::Result<u16> {
    // Clients connect in small batches, because the backlog of a listener is limited.
    const BATCH: usize = 100;
    let mut receive_maximum = u16::MAX;
    for first in clients.clone().step_by(BATCH) {
        let batch = BATCH.min(clients.end - first);
        // A broker gives its threads new connections in turn. In a regular order, each publisher would be on the
        // thread of its subscriber.
        let mut order: Vec<usize> = (first..first + batch).collect();
        order.sort_by_cached_key(|client| Random::new(*client as u64).below(u64::MAX));
        for client in order {
            let client_id = format!("{prefix}-{}", client - clients.start);
            let connect = if clean {
                wire::Connect::clean(target.level, &client_id)
            } else {
                wire::Connect::persistent(target.level, &client_id)
            };
            swarm.reconnect(client, target.address, &wire::Connect { login: target.login, ..connect })?;
        }
        let (mut connected, mut refused) = (0, None);
        let limit = std::time::Instant::now() + TIMEOUT;
        while connected < batch && refused.is_none() {
            swarm.turn(Duration::from_millis(50), |client, event, _| match event {
                Event::Packet(Incoming::ConnAck { code: 0, receive_maximum: maximum, .. }) => {
                    connected += 1;
                    receive_maximum = receive_maximum.min(maximum);
                }
                Event::Packet(Incoming::ConnAck { code, .. }) => {
                    refused = Some(format!("the broker refused client {client} with code {code:#04x}"));
                }
                Event::Closed => refused = Some(format!("the broker closed client {client} before CONNACK")),
                Event::Packet(_) => {}
            })?;
            if std::time::Instant::now() > limit {
                refused = Some(format!("only {connected} of {batch} clients have connected within {TIMEOUT:?}"));
            }
        }
        if let Some(refused) = refused {
            return Err(io::Error::other(refused));
        }
    }
    Ok(receive_maximum)
}

/// Subscribes clients at one QoS and waits for the SUBACKs. Each client gets `filters` filters, in SUBSCRIBE packets of
/// up to `EACH` filters. At most `PIPELINED` packets of a client wait for an answer.
fn subscribe(
    swarm: &mut Swarm,
    clients: &[usize],
    qos: u8,
    filters: usize,
    filter: impl Fn(usize, usize) -> String,
) -> io::Result<()> {
    const EACH: usize = 10;
    const PIPELINED: usize = 10;
    let send = |swarm: &mut Swarm, client: usize, index: usize, from: usize| {
        let upto = (from + EACH).min(filters);
        let list: Vec<_> = (from..upto).map(|number| (filter(index, number), qos)).collect();
        let (level, id) = (swarm.level(client), swarm.packet_id(client));
        wire::subscribe(swarm.out(client), level, id, &list);
        upto
    };
    let mut sent = vec![0; clients.len()];
    for (index, &client) in clients.iter().enumerate() {
        for _ in 0..PIPELINED {
            if sent[index] < filters {
                sent[index] = send(swarm, client, index, sent[index]);
            }
        }
    }
    let index_of: std::collections::HashMap<usize, usize> =
        clients.iter().enumerate().map(|(index, client)| (*client, index)).collect();
    let (mut granted, mut answered) = (0, Vec::new());
    let mut progress = std::time::Instant::now();
    while granted < clients.len() * filters {
        let mut refused = None;
        swarm.turn(Duration::from_millis(50), |client, event, _| match event {
            Event::Packet(Incoming::SubAck(_, codes)) => {
                granted += codes.len();
                answered.push(client);
                if let Some(code) = codes.iter().find(|code| **code >= 0x80) {
                    refused = Some(format!("the broker refused a subscription with code {code:#04x}"));
                }
            }
            Event::Closed => refused = Some("the broker closed a connection that was subscribing".to_owned()),
            Event::Packet(_) => {}
        })?;
        if !answered.is_empty() {
            progress = std::time::Instant::now();
        } else if progress.elapsed() > TIMEOUT {
            refused = Some(format!("no SUBACK for {TIMEOUT:?}"));
        }
        if let Some(refused) = refused {
            return Err(io::Error::other(refused));
        }
        for client in answered.drain(..) {
            if let Some(&index) = index_of.get(&client)
                && sent[index] < filters
            {
                sent[index] = send(swarm, client, index, sent[index]);
            }
        }
    }
    Ok(())
}
