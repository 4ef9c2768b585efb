//! Tests of shared subscriptions: each message reaches one member of its group, also after another member has left. No
//! retained messages reach the group.

use crate::wills::{JWT_SECRET, jwt_with};
use hermod_tests::wire::{self, Connect, Level};
use hermod_tests::{Client, Node, NodeSetup};
use serde_json::json;
use std::collections::BTreeSet;
use std::{fs, io};
use tempfile::TempDir;

fn member(node: &Node, name: &str, filter: &str) -> io::Result<Client> {
    let mut client = Client::connect(node.mqtt(), &Connect::clean(Level::V5, name))?;
    assert!(client.subscribe(filter, 1)? < 0x80);
    Ok(client)
}

#[test]
fn each_message_comes_to_one_member_of_each_group() -> io::Result<()> {
    let node = Node::start_default()?;
    let mut members = [member(&node, "a", "$share/g/s/+")?, member(&node, "b", "$share/g/s/+")?];
    let mut other_group = member(&node, "c", "$share/h/s/#")?;
    let mut alone = member(&node, "d", "s/x")?;
    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V4, "publisher"))?;
    for number in 0..200 {
        publisher.publish("s/x", &number.to_string(), 1, false)?;
    }
    assert_eq!(alone.messages(200)?.len(), 200);
    assert_eq!(other_group.messages(200)?.len(), 200);
    let mut shares = [vec![], vec![]];
    while shares[0].len() + shares[1].len() < 200 {
        for (share, member) in shares.iter_mut().zip(&mut members) {
            share.extend(member.drain()?);
        }
    }
    let all: BTreeSet<&String> = shares.iter().flatten().map(|message| &message.payload).collect();
    assert_eq!((all.len(), shares[0].len() + shares[1].len()), (200, 200));
    assert!(shares.iter().all(|share| !share.is_empty()), "a member got none of 200 messages");
    Ok(())
}

#[test]
fn the_members_of_each_group_take_turns_whatever_other_groups_do() -> io::Result<()> {
    let node = Node::start_default()?;
    let mut members = vec![];
    for (name, filter) in [("a", "$share/g/s"), ("b", "$share/g/s"), ("c", "$share/h/s"), ("d", "$share/h/s")] {
        let mut client = Client::connect(node.mqtt(), &Connect::persistent(Level::V5, name))?;
        assert!(client.subscribe(filter, 1)? < 0x80);
        members.push(client);
    }
    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V4, "publisher"))?;
    for number in 0..20 {
        publisher.publish("s", &number.to_string(), 1, false)?;
    }
    for member in &mut members {
        assert_eq!(member.messages(10)?.len(), 10);
    }
    Ok(())
}

#[test]
fn a_group_whose_only_member_is_offline_keeps_the_messages() -> io::Result<()> {
    let node = Node::start_default()?;
    let me = Connect::persistent(Level::V5, "me");
    let mut client = Client::connect(node.mqtt(), &me)?;
    assert!(client.subscribe("$share/g/s", 1)? < 0x80);
    client.disconnect()?;
    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V4, "publisher"))?;
    publisher.publish("s", "kept", 1, false)?;
    assert_eq!(Client::connect(node.mqtt(), &me)?.message()?.payload, "kept");
    Ok(())
}

#[test]
fn no_retained_messages_come_to_a_shared_subscription() -> io::Result<()> {
    let node = Node::start_default()?;
    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V4, "publisher"))?;
    publisher.publish("s", "retained", 1, true)?;
    let mut member = member(&node, "a", "$share/g/s")?;
    publisher.publish("s", "live", 1, false)?;
    assert_eq!(member.message()?.payload, "live");
    Ok(())
}

#[test]
fn no_local_is_an_error_for_a_shared_subscription() -> io::Result<()> {
    const NO_LOCAL: u8 = 4;
    let node = Node::start_default()?;
    let mut client = Client::connect(node.mqtt(), &Connect::clean(Level::V5, "me"))?;
    // No Local on a shared subscription is a protocol error [MQTT-3.8.3-4].
    assert!(client.subscribe("$share/g/s", 1 | NO_LOCAL).is_err());
    assert_eq!(client.closed()?, Some(0x82), "the client gets a DISCONNECT instead of the SUBACK");
    Ok(())
}

/// Publishes jobs to a shared group of two members. The first member acknowledges none, and `ends` ends its session.
/// Returns the jobs that the second member gets after that.
fn jobs_after_one_member_left(
    first: &Connect<'_>,
    second: &Connect<'_>,
    qos: u8,
    ends: impl FnOnce(&Node, Client) -> io::Result<()>,
) -> io::Result<Vec<String>> {
    const JOBS: usize = 400;
    let node = Node::start_default()?;
    let mut idle = Client::connect(node.mqtt(), first)?;
    let mut worker = Client::connect(node.mqtt(), second)?;
    for member in [&mut idle, &mut worker] {
        assert_eq!(member.subscribe("$share/g/jobs/+", 2)?, 2);
    }
    idle.be_silent();
    let mut publisher = Client::connect(node.mqtt(), &Connect::clean(Level::V4, "publisher"))?;
    for number in 0..JOBS {
        publisher.publish("jobs/x", &number.to_string(), qos, false)?;
    }
    assert_eq!(worker.messages(JOBS / 2)?.len(), JOBS / 2);
    ends(&node, idle)?;
    worker.messages(JOBS / 2).map(|messages| messages.into_iter().map(|(_, payload)| payload).collect())
}

#[test]
fn jobs_of_a_member_whose_session_ends_go_to_the_others() -> io::Result<()> {
    let leaves = |_: &Node, client: Client| -> io::Result<()> {
        drop(client);
        Ok(())
    };
    for level in [Level::V4, Level::V5] {
        let (brief, other) = (Connect::clean(level, "brief"), Connect::clean(level, "other"));
        let (kept, kept_other) = (Connect::persistent(level, "kept"), Connect::persistent(level, "kept-other"));
        // The first member is connected, so it has received some jobs without acknowledging them, and others wait in
        // its queue.
        assert_eq!(jobs_after_one_member_left(&brief, &other, 1, leaves)?.len(), 200);
        assert_eq!(jobs_after_one_member_left(&brief, &kept, 1, leaves)?.len(), 200);
        for second in [&other, &kept_other] {
            let handed_on = jobs_after_one_member_left(&kept, second, 1, |node, client| {
                drop(client);
                // A clean start ends the persistent session.
                Client::connect(node.mqtt(), &Connect::clean(level, "kept"))?.disconnect()
            })?;
            let numbers: Vec<usize> = handed_on.iter().map(|payload| payload.parse().unwrap()).collect();
            assert!(numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
        }
    }
    Ok(())
}

#[test]
fn qos_2_jobs_that_are_queued_while_a_denied_member_leaves_reach_another_one() -> io::Result<()> {
    let folder = TempDir::new()?;
    let secret = folder.path().join("secret");
    fs::write(&secret, JWT_SECRET)?;
    let auth = json!({"providers": [{"jwt": {"secret": secret, "audience": "mqtt"}}]});
    let node = Node::start(NodeSetup { top: format!("auth: {auth}\n"), ..NodeSetup::default() })?;
    let deny = json!([{"permission": "deny", "action": "subscribe", "topic": "jobs/x"}]);
    let (allows, denies) = (jwt_with(None), jwt_with(Some(deny)));
    let join = |name: &str, jwt: &str| -> io::Result<Client> {
        let connect = Connect { jwt: Some(jwt), ..Connect::persistent(Level::V5, name) };
        let mut member = Client::connect(node.mqtt(), &connect)?;
        assert_eq!(member.subscribe("$share/g/jobs/#", 2)?, 2);
        Ok(member)
    };
    join("allowed", &allows)?.disconnect()?;
    let connect = Connect { jwt: Some(&allows), ..Connect::clean(Level::V5, "publisher") };
    let (mut publisher, mut missing) = (Client::connect(node.mqtt(), &connect)?, BTreeSet::new());
    for round in 0..20_u16 {
        let mut denied = join("denied", &denies)?;
        // After its first message, the session has the permission to send more.
        publisher.publish("jobs/open", "first", 1, false)?;
        assert_eq!(denied.message()?.payload, "first");
        denied.drain()?;
        let mut burst = Vec::new();
        for packet_id in (1000 + 10 * round..).take(10) {
            let job = packet_id.to_string();
            let (topic, payload) = (b"jobs/x".as_slice(), job.as_bytes());
            let publish = wire::Publish { dup: false, qos: 2, retain: false, packet_id, topic, payload };
            wire::publish(&mut burst, Level::V5, &publish);
            missing.insert(job);
        }
        publisher.send(&burst)?;
        denied.disconnect()?;
        publisher.publish("jobs/x", "last", 2, false)?;
    }
    let _denied = join("denied", &denies)?;
    let mut allowed = join("allowed", &allows)?;
    while !missing.is_empty() {
        missing.remove(&allowed.message()?.payload);
    }
    Ok(())
}
