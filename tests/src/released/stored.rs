//! Items that a node stores for its clients, one of each kind, to check that later versions still read them.

use crate::Client;
use crate::wire::{self, AckKind, Connect, Incoming, Level, Publish, Will};
use std::io;
use std::net::SocketAddr;

/// Kind of item that a node stores for its clients.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    /// Name of the kind in the file `*.surface` of a release, after the word `stored`.
    pub name: &'static str,
    /// Function that lets a node store items of this kind.
    pub(super) fill: fn(SocketAddr) -> io::Result<()>,
    /// Function that checks that the node still has the items. The check may use them up.
    check: fn(SocketAddr) -> io::Result<()>,
}

impl Kind {
    /// Returns whether a restore brings back items of this kind. It leaves out the packet ids of QoS 2 messages that
    /// wait for PUBREL, because their clients may have used them for new messages since.
    pub fn is_restored(&self) -> bool {
        self.name != "received QoS 2 message"
    }

    /// Checks that the node at `to` still has the items of this kind.
    ///
    /// # Errors
    /// An item is missing. The error names the kind.
    pub fn check_at(&self, to: SocketAddr) -> io::Result<()> {
        (self.check)(to).map_err(|error| io::Error::other(format!("{}: {error}", self.name)))
    }
}

/// All kinds of items, in the order in which they are checked.
pub const KINDS: &[Kind] = &[
    Kind { name: "retained messages", fill: fill_retained, check: check_retained },
    Kind { name: "queued messages", fill: fill_queues, check: check_queues },
    Kind { name: "group member", fill: fill_group, check: check_group },
    Kind { name: "delayed will", fill: fill_will, check: check_will },
    Kind { name: "received QoS 2 message", fill: fill_received, check: check_received },
    Kind { name: "released QoS 2 message", fill: fill_released, check: check_released },
];

const RETAINED: usize = 200;
const QUEUED: usize = 300;
/// Persistent sessions, with the filter and QoS of their subscriptions.
const SESSIONS: [(&str, &str, u8); 2] = [("sleeper", "keep/queue/+", 2), ("reader", "keep/queue/#", 1)];

pub(super) fn session(to: SocketAddr, client_id: &str) -> io::Result<Client> {
    Client::connect(to, &Connect::persistent(Level::V5, client_id))
}

/// Connects a client whose session the node must still have.
pub(super) fn kept_session(to: SocketAddr, client_id: &str) -> io::Result<Client> {
    let client = session(to, client_id)?;
    if client.session_present() {
        Ok(client)
    } else {
        Err(io::Error::other(format!("the node has lost the session of {client_id}")))
    }
}

pub(super) fn guest(to: SocketAddr) -> io::Result<Client> {
    Client::connect(to, &Connect::clean(Level::V5, "guest"))
}

pub(super) fn equal<T: PartialEq + std::fmt::Debug>(what: &str, found: &T, expected: &T) -> io::Result<()> {
    if found == expected {
        return Ok(());
    }
    Err(io::Error::other(format!("{what}: expected {expected:?}, found {found:?}")))
}

fn fill_retained(to: SocketAddr) -> io::Result<()> {
    let mut publisher = guest(to)?;
    for number in 0..RETAINED {
        publisher.publish(&format!("keep/retained/{number}"), &format!("value {number}"), 1, true)?;
    }
    publisher.disconnect()
}

fn check_retained(to: SocketAddr) -> io::Result<()> {
    let mut reader = guest(to)?;
    reader.subscribe("keep/retained/#", 1)?;
    let mut found = reader.messages(RETAINED)?;
    found.sort();
    let mut expected: Vec<_> =
        (0..RETAINED).map(|number| (format!("keep/retained/{number}"), format!("value {number}"))).collect();
    expected.sort();
    equal("retained messages", &found, &expected)?;
    equal("more retained messages", &reader.drain()?, &vec![])
}

fn fill_queues(to: SocketAddr) -> io::Result<()> {
    for (client_id, filter, qos) in SESSIONS {
        let mut client = session(to, client_id)?;
        client.subscribe(filter, qos)?;
        client.disconnect()?;
    }
    let mut publisher = guest(to)?;
    for number in 0..QUEUED {
        publisher.publish(&format!("keep/queue/{}", number % 3), &format!("message {number}"), 1, false)?;
    }
    publisher.disconnect()
}

fn check_queues(to: SocketAddr) -> io::Result<()> {
    let expected: Vec<_> =
        (0..QUEUED).map(|number| (format!("keep/queue/{}", number % 3), format!("message {number}"))).collect();
    for (client_id, ..) in SESSIONS {
        let mut client = kept_session(to, client_id)?;
        equal(client_id, &client.messages(QUEUED)?, &expected)?;
        // The subscription of the session must still be active.
        let news = format!("for {client_id}");
        guest(to)?.publish("keep/queue/7", &news, 1, false)?;
        while client.message()?.payload != news {}
        client.disconnect()?;
    }
    Ok(())
}

fn fill_group(to: SocketAddr) -> io::Result<()> {
    let mut client = session(to, "sleeper")?;
    client.subscribe("$share/team/keep/shared", 1)?;
    client.disconnect()
}

fn check_group(to: SocketAddr) -> io::Result<()> {
    let mut client = kept_session(to, "sleeper")?;
    guest(to)?.publish("keep/shared", "for one", 1, false)?;
    while client.message()?.payload != "for one" {}
    client.disconnect()
}

fn fill_will(to: SocketAddr) -> io::Result<()> {
    let will = Some(Will { topic: "keep/will", payload: "gone", delay: u32::MAX });
    drop(Client::connect(to, &Connect { will, ..Connect::persistent(Level::V5, "mortal") })?);
    Ok(())
}

/// Checks the will with a delay. Its session ends long before the delay is over, so the will is published at that time.
fn check_will(to: SocketAddr) -> io::Result<()> {
    let mut watcher = guest(to)?;
    watcher.subscribe("keep/will", 1)?;
    Client::connect(to, &Connect::clean(Level::V5, "mortal"))?.disconnect()?;
    equal("the will", &watcher.message()?.payload, &"gone".to_owned())
}

const ONCE: Publish<'_> =
    Publish { dup: false, qos: 2, retain: false, packet_id: 7, topic: b"keep/once", payload: b"once" };

fn send_once(client: &mut Client, dup: bool) -> io::Result<()> {
    let mut out = Vec::new();
    wire::publish(&mut out, Level::V5, &Publish { dup, ..ONCE });
    client.send(&out)?;
    client.wait("a PUBREC", |incoming| matches!(incoming, Incoming::Ack(AckKind::PubRec, 7, 0 | 0x10)).then_some(()))
}

/// Sends a QoS 2 message and disconnects between PUBREC and PUBREL.
fn fill_received(to: SocketAddr) -> io::Result<()> {
    let mut reader = session(to, "once")?;
    reader.subscribe("keep/once", 2)?;
    reader.disconnect()?;
    let mut sender = session(to, "sender")?;
    sender.be_silent();
    send_once(&mut sender, false)
}

/// Sends the QoS 2 message again, and checks that the subscriber receives it only once.
fn check_received(to: SocketAddr) -> io::Result<()> {
    let mut sender = kept_session(to, "sender")?;
    // The client answers the PUBREC with a PUBREL automatically.
    send_once(&mut sender, true)?;
    sender.wait("a PUBCOMP", |incoming| matches!(incoming, Incoming::Ack(AckKind::PubComp, 7, 0)).then_some(()))?;
    sender.publish("keep/once", "end", 2, false)?;
    let found: Vec<_> = kept_session(to, "once")?.messages(2)?.into_iter().map(|(_, payload)| payload).collect();
    equal("a QoS 2 message that was sent twice", &found, &vec!["once".to_owned(), "end".to_owned()])
}

fn is_release(incoming: &Incoming<'_>) -> Option<u16> {
    if let Incoming::Ack(AckKind::PubRel, id, _) = incoming { Some(*id) } else { None }
}

/// Receives a QoS 2 message and disconnects between PUBREL and PUBCOMP.
fn fill_released(to: SocketAddr) -> io::Result<()> {
    let mut receiver = session(to, "receiver")?;
    receiver.subscribe("keep/release", 2)?;
    receiver.be_silent();
    guest(to)?.publish("keep/release", "received", 2, false)?;
    let id = receiver.message()?.packet_id;
    let mut out = Vec::new();
    wire::ack(&mut out, AckKind::PubRec, id);
    receiver.send(&out)?;
    receiver.wait("a PUBREL", is_release)?;
    Ok(())
}

/// Checks that the node sends the PUBREL of the QoS 2 message again, but not the message itself.
fn check_released(to: SocketAddr) -> io::Result<()> {
    let mut receiver = kept_session(to, "receiver")?;
    receiver.wait("a PUBREL", is_release)?;
    equal("a message that was received before", &receiver.drain()?, &vec![])
}
