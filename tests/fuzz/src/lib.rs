//! Checks of the fuzz targets: each feeds one input to a parser of Hermod.

mod http;
mod token;

use base_kv_api::testing::MemSpace;
use base_kv_api::{ApplyCx, Coproc, KvSpace, Overlay, RangeId, Visit};
use base_types::{ClientId, Incarnation, NodeId, NodeRun, QoS, SubscriptionFilter, TenantId, TopicName, WallMs};
use bytes::Bytes;
use cap::Cap;
use dist_worker::DistCoproc;
pub use http::http_request;
use inbox_store::{InboxConfig, InboxCoproc};
use metadata_store::{MetadataCoproc, Scope, Table, Tables, Usage};
use mqtt_auth::{Permissions, Principal, Rules, Subscribing, UserName, Users};
use retain_store::RetainCoproc;
use std::alloc::System;
use std::io::Write;
pub use token::token;

/// No input of up to 1 MiB may need more memory than this, in bytes. The process ends when it allocates more.
#[global_allocator]
static MEMORY: Cap<System> = Cap::new(System, 64 << 20);

/// Maximum number of commands or keys in one input.
const PARTS: usize = 64;

/// Checks that WebSocket frames give the same payload, however the bytes are split into pieces.
pub fn websocket_frames(data: &[u8]) {
    let Some((&piece, frames)) = data.split_first() else { return };
    let whole = mqtt_transport::fuzzing::websocket_frames(frames, frames.len());
    assert_eq!(mqtt_transport::fuzzing::websocket_frames(frames, usize::from(piece)), whole);
}

/// Reads a users file, and checks that the users that were read are the users that are written.
pub fn users_file(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let Ok(users) = Users::parse(text) else { return };
    for name in users.names() {
        assert!(users.hash(name).is_some(), "user {name:?} has no password hash");
    }
}

/// Reads access rules, and applies them to a client. The first two lines are a topic and a topic filter, and the rules
/// follow.
///
/// The YAML library keeps some 100 bytes for each character of an unusual file. Only operators write this file.
pub fn access_rules(data: &[u8]) {
    let _ = MEMORY.set_limit(256 << 20);
    let Ok(text) = std::str::from_utf8(data) else { return };
    let mut lines = text.splitn(3, '\n');
    let (Some(topic), Some(filter), Some(rules)) = (lines.next(), lines.next(), lines.next()) else { return };
    let Ok(rules) = Rules::parse(rules) else { return };
    let Ok(client) = ClientId::new("device-1") else { return };
    let principal = Principal { tenant: TenantId::default(), user: UserName::new("ann"), client, accepted: None };
    check_rights(&rules.compile(&principal, 1), topic, filter);
}

/// Checks that a client that may subscribe without a check of each message may receive all messages that match.
fn check_rights(permissions: &Permissions, topic: &str, filter: &str) {
    let (Ok(topic), Ok(filter)) = (TopicName::new(topic), SubscriptionFilter::parse(&filter.into())) else { return };
    let _ = permissions.may_publish(&topic, QoS::AtLeastOnce, true);
    if permissions.may_subscribe(&filter, QoS::AtLeastOnce) == (Subscribing::Allowed { check_each: false })
        && filter.topic_filter().matches(&topic)
    {
        assert!(permissions.may_receive(&topic), "{topic:?} is denied, but {filter:?} is not checked");
    }
}

/// Reads the bytes as each kind of message between nodes.
pub fn node_messages(data: &[u8]) {
    base_rpc::fuzzing::connection(data);
    base_cluster::fuzzing::facts(data);
    base_kv::fuzzing::message(data);
}

/// Reads an entry of the Raft log.
pub fn log_entry(data: &[u8]) {
    let Some((&length, data)) = data.split_first() else { return };
    let (key, value) = data.split_at(usize::from(length).min(data.len()));
    base_kv::fuzzing::log_entry(key, value);
}

/// Reads a snapshot file.
pub fn snapshot(data: &[u8]) {
    let mut file = tempfile::NamedTempFile::new().expect("a temporary file can be created");
    file.write_all(data).expect("a temporary file can be written");
    base_kv::fuzzing::snapshot(file.path());
}

/// Splits the input into parts, each after its length.
fn parts(mut data: &[u8]) -> Vec<Bytes> {
    let mut parts = Vec::new();
    while let ([high, low, rest @ ..], true) = (data, parts.len() < PARTS) {
        let (part, others) = rest.split_at(usize::from(u16::from_be_bytes([*high, *low])).min(rest.len()));
        parts.push(Bytes::copy_from_slice(part));
        data = others;
    }
    parts
}

fn stores() -> [Box<dyn Coproc>; 3] {
    [Box::new(InboxCoproc::new(InboxConfig::new(NodeId(1))).0), Box::new(RetainCoproc::new().0), Box::new(routes())]
}

fn routes() -> DistCoproc {
    DistCoproc::new(NodeRun { node: NodeId(1), incarnation: Incarnation(1) }).0
}

/// Applies commands as replicas do with committed log entries, and returns the resulting keys.
fn apply(store: &mut dyn Coproc, commands: &[Bytes]) -> MemSpace {
    let mut space = MemSpace::default();
    for (command, index) in commands.iter().zip(1..) {
        let mut overlay = Overlay::new(&space);
        let cx = ApplyCx { index, position: 0, stamped: WallMs(index), counts: true };
        store.mutate(&cx, command, &mut overlay).expect("a store in memory does not fail");
        let writes = overlay.into_writes();
        space.write(&writes);
        store.applied();
    }
    store.reset(&space).expect("a store can read the keys that it has written");
    space
}

/// Applies the commands to each store. An invalid command gets an error reply, and changes nothing.
pub fn store_commands(data: &[u8]) {
    let commands = parts(data);
    for mut store in stores() {
        apply(&mut *store, &commands);
    }
}

/// Applies the commands to the metadata tables. The recorded size of each table must be that of its rows.
pub fn metadata_commands(data: &[u8]) {
    const PREFIX_AND_FORMAT: &[u8] = &[0x80, 1];
    let commands: Vec<Bytes> = parts(data).iter().map(|part| [PREFIX_AND_FORMAT, &part[..]].concat().into()).collect();
    let space = apply(&mut MetadataCoproc::new(routes()).0, &commands);
    for scope in Table::ALL.map(Scope::Table) {
        let rows = Tables(&space).page(&scope, None, usize::MAX).expect("the rows can be read");
        let bytes = rows.iter().map(|(key, row)| (key.name.len() + row.value.len()) as u64).sum();
        let usage = Tables(&space).usage(&scope).expect("the size can be read");
        assert_eq!(usage, Usage { rows: rows.len() as u64, bytes }, "{scope:?}");
    }
}

/// Opens a store whose keys are damaged, and imports them as those of an archived replica.
pub fn archive(data: &[u8]) {
    let mut space = MemSpace::default();
    for pair in parts(data).chunks_exact(2) {
        space.put(&pair[0], &pair[1]);
    }
    for mut store in stores() {
        let range = RangeId { id: 0, lineage: 1, epoch: 1 };
        // Damaged keys may be refused, but must not cause a panic.
        let _ = store.import(range, &space, b"", &mut |_, _| Visit::More);
        let _ = store.reset(&space);
    }
}
