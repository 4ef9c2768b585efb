//! Keys and encodings of the values that each node shares by gossip, such as its addresses and replicas. The code calls
//! such a value a fact.
//!
//! Each encoded value begins with the version of its format. Only the number of voters has no version. A value that
//! can't be decoded counts as missing.

use base_cluster::Facts;
use base_kv_api::balance::{ReplicaView, Role};
use base_kv_api::{FIRST_LOG_FORMAT, RangeId, ReplicaId};
use base_region::Term;
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use base_types::{Incarnation, NodeId, NodeRun, WallMs};
use bytes::{BufMut, Bytes, BytesMut};
use std::collections::BTreeMap;

/// Gossip key of a node's version and addresses ([`About`]).
pub(crate) const ABOUT: &str = "about";

/// Gossip key of the nodes that operators have evicted through this node, see [`encode_nodes`].
pub(crate) const EVICTED: &str = "evicted";

/// Gossip key of the formats of the Raft log that a node reads and writes ([`LogFormats`]).
pub(crate) const LOG_FORMAT: &str = "log-format";

/// Gossip key of the replicas of a store on a node, see [`encode_replicas`].
pub(crate) fn replicas_key(store: &str) -> String {
    format!("replicas/{store}")
}

/// Gossip key of a list with the replicas of a store on a node. For each replica, the list has the time from which on
/// its Raft group (range) has had a majority, see [`encode_working`].
pub(crate) fn working_key(store: &str) -> String {
    format!("working/{store}")
}

/// Gossip key of the balancers of a store that don't work, each with the reason, see [`encode_pairs`].
pub(crate) fn troubles_key(store: &str) -> String {
    format!("troubles/{store}")
}

/// Gossip key of the options with which a node runs the balancers of a store, see [`encode_pairs`] and
/// [`NodeView::settings`](base_kv_api::balance::NodeView::settings). Earlier releases don't share them.
pub(crate) fn settings_key(store: &str) -> String {
    format!("settings/{store}")
}

/// Gossip key of the number of voters that a node is configured to create for each Raft group (range) of a store, see
/// [`encode_voters`].
pub(crate) fn voters_key(store: &str) -> String {
    format!("voters/{store}")
}

pub(crate) fn encode_voters(voters: u32) -> Bytes {
    Bytes::copy_from_slice(&u64::from(voters).to_be_bytes())
}

pub(crate) fn decode_voters(bytes: Bytes) -> Result<u64, WireError> {
    Reader::new(bytes).u64()
}

const FORMAT: u8 = 1;

/// Version and addresses of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct About {
    /// Version of Hermod that runs on the node.
    pub(crate) version: String,
    /// URLs at which MQTT clients connect.
    pub(crate) mqtt: Vec<String>,
    /// URL of the HTTP API; empty if it is disabled.
    pub(crate) api: String,
    /// The node is about to stop, or was taken out for maintenance.
    pub(crate) draining: bool,
}

/// Returns whether a node has announced that it is being drained or stopped.
pub(crate) fn is_draining(facts: &Facts, node: NodeId) -> bool {
    facts.get(node, ABOUT).and_then(|bytes| About::decode(bytes.clone()).ok()).is_some_and(|about| about.draining)
}

impl About {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(FORMAT);
        out.put_u8(u8::from(self.draining));
        put_prefixed(&mut out, self.version.as_bytes());
        put_prefixed(&mut out, self.api.as_bytes());
        put_varint(&mut out, self.mqtt.len() as u64);
        for at in &self.mqtt {
            put_prefixed(&mut out, at.as_bytes());
        }
        out.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut r = open(bytes)?;
        let draining = r.u8()? != 0;
        let version = r.text("version")?.to_string();
        let api = r.text("address")?.to_string();
        let mqtt = (0..r.varint()?).map(|_| Ok(r.text("address")?.to_string())).collect::<Result<_, WireError>>()?;
        Ok(Self { version, mqtt, api, draining })
    }
}

/// Formats of the Raft log that a node reads and writes. Nodes of release 0.0.0 don't share this value. They read and
/// write only the first format, so the default has that format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogFormats {
    /// Newest format that the node can read.
    pub(crate) reads: u32,
    /// Format for which the data directory is sealed: a release that can't read this format can't open the directory.
    pub(crate) sealed: u32,
    /// Format that the node writes.
    pub(crate) writes: u32,
}

impl Default for LogFormats {
    fn default() -> Self {
        Self { reads: FIRST_LOG_FORMAT, sealed: FIRST_LOG_FORMAT, writes: FIRST_LOG_FORMAT }
    }
}

impl LogFormats {
    pub(crate) fn encode(self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(FORMAT);
        for format in [self.reads, self.sealed, self.writes] {
            put_varint(&mut out, u64::from(format));
        }
        out.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut r = open(bytes)?;
        let mut format = || {
            let value = r.varint()?;
            u32::try_from(value).map_err(|_| WireError::Invalid { what: "a format of the Raft log", value })
        };
        Ok(Self { reads: format()?, sealed: format()?, writes: format()? })
    }
}

fn open(bytes: Bytes) -> Result<Reader, WireError> {
    let mut r = Reader::new(bytes);
    match r.u8()? {
        FORMAT => Ok(r),
        other => Err(WireError::UnknownFormat(other)),
    }
}

pub(crate) fn encode_nodes(nodes: &[NodeRun]) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(FORMAT);
    for node in nodes {
        out.put_u64(node.node.0);
        put_varint(&mut out, node.incarnation.0);
    }
    out.freeze()
}

pub(crate) fn decode_nodes(bytes: Bytes) -> Result<Vec<NodeRun>, WireError> {
    let mut r = open(bytes)?;
    let mut nodes = Vec::new();
    while !r.is_empty() {
        nodes.push(NodeRun { node: NodeId(fixed(&mut r)?), incarnation: Incarnation(r.varint()?) });
    }
    Ok(nodes)
}

/// Encodes a list of names, each with a text.
pub(crate) fn encode_pairs(pairs: impl IntoIterator<Item = (String, String)>) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(FORMAT);
    for (name, text) in pairs {
        put_prefixed(&mut out, name.as_bytes());
        put_prefixed(&mut out, text.as_bytes());
    }
    out.freeze()
}

pub(crate) fn decode_pairs(bytes: Bytes) -> Result<Vec<(String, String)>, WireError> {
    let mut r = open(bytes)?;
    let mut pairs = Vec::new();
    while !r.is_empty() {
        pairs.push((r.text("name")?.to_string(), r.text("text")?.to_string()));
    }
    Ok(pairs)
}

/// Format of the replicas of a store that is spread over several ranges. Release 0.1.0 can't read it, and creates no
/// range while it does not know the replicas of a node. Otherwise it would find that range 0 is missing, and create it.
const SPREAD_FORMAT: u8 = 2;

pub(crate) fn encode_replicas(replicas: &[ReplicaView]) -> Bytes {
    let mut out = BytesMut::new();
    let is_spread = replicas.iter().any(|replica| replica.range.id != 0);
    out.put_u8(if is_spread { SPREAD_FORMAT } else { FORMAT });
    for view in replicas {
        for value in [view.range.id, view.range.lineage, view.range.epoch, view.term, view.config] {
            put_varint(&mut out, value);
        }
        put_replica(&mut out, view.replica);
        out.put_u8(match view.role {
            Role::Learner => 0,
            Role::Follower => 1,
            Role::Candidate => 2,
            Role::Leader => 3,
            Role::Stopped => 4,
        });
        out.put_u8(u8::from(view.changing));
        out.put_u8(u8::from(view.leader.is_some()));
        put_replica(&mut out, view.leader.unwrap_or_default());
        for members in [&view.voters, &view.learners] {
            put_varint(&mut out, members.len() as u64);
            for (replica, node) in members {
                put_replica(&mut out, *replica);
                out.put_u64(node.0);
            }
        }
        for value in [view.last.0, view.last.1, view.committed, view.applied, view.matched.len() as u64] {
            put_varint(&mut out, value);
        }
        for (replica, matched) in &view.matched {
            put_replica(&mut out, *replica);
            put_varint(&mut out, *matched);
        }
        put_prefixed(&mut out, view.fault.as_deref().unwrap_or("").as_bytes());
    }
    out.freeze()
}

/// Format of replicas that begin with their term. A cluster has a term only if all its nodes know this format.
const TERM_FORMAT: u8 = 3;

/// Adds the term to [encoded replicas](encode_replicas).
pub(crate) fn in_term(term: Term, replicas: Bytes) -> Bytes {
    if term == Term::default() {
        return replicas;
    }
    [&[TERM_FORMAT][..], &term.number.to_be_bytes(), &term.id.to_be_bytes(), &replicas].concat().into()
}

/// Reverses [`in_term`].
pub(crate) fn split_term(bytes: Bytes) -> (Term, Bytes) {
    let mut r = Reader::new(bytes.clone());
    match (r.u8(), r.u64(), r.u64()) {
        (Ok(TERM_FORMAT), Ok(number), Ok(id)) => (Term { number, id }, r.rest()),
        _ => (Term::default(), bytes),
    }
}

pub(crate) fn decode_replicas(bytes: Bytes) -> Result<Vec<ReplicaView>, WireError> {
    let (_, bytes) = split_term(bytes);
    let mut r = match bytes.first() {
        Some(&SPREAD_FORMAT) => Reader::new(bytes.slice(1..)),
        _ => open(bytes)?,
    };
    let mut replicas = Vec::new();
    while !r.is_empty() {
        replicas.push(replica_view(&mut r)?);
    }
    Ok(replicas)
}

/// Returns the lineage of the first of these [encoded replicas](encode_replicas), without decoding the rest.
pub(crate) fn decode_lineage(bytes: Bytes) -> Option<u64> {
    let mut r = open(split_term(bytes).1).ok()?;
    r.varint().and_then(|_id| r.varint()).ok()
}

/// Encodes, for each replica, the time from which on its Raft group (range) has had a majority. Omits replicas whose
/// Raft group has no majority now.
pub(crate) fn encode_working(replicas: &[ReplicaView]) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(FORMAT);
    for (replica, since) in replicas.iter().filter_map(|view| Some((view.replica, view.working_since?))) {
        put_replica(&mut out, replica);
        out.put_u64(since.0);
    }
    out.freeze()
}

pub(crate) fn decode_working(bytes: Bytes) -> Result<BTreeMap<ReplicaId, WallMs>, WireError> {
    let mut r = open(bytes)?;
    let mut working = BTreeMap::new();
    while !r.is_empty() {
        working.insert(replica_id(&mut r)?, WallMs(fixed(&mut r)?));
    }
    Ok(working)
}

fn replica_view(r: &mut Reader) -> Result<ReplicaView, WireError> {
    let range = RangeId { id: r.varint()?, lineage: r.varint()?, epoch: r.varint()? };
    let (term, config) = (r.varint()?, r.varint()?);
    let replica = replica_id(r)?;
    let role = match r.u8()? {
        0 => Role::Learner,
        1 => Role::Follower,
        2 => Role::Candidate,
        3 => Role::Leader,
        4 => Role::Stopped,
        other => return Err(WireError::Invalid { what: "the role of a replica", value: u64::from(other) }),
    };
    let changing = r.u8()? != 0;
    let has_leader = r.u8()? != 0;
    let leader = has_leader.then_some(replica_id(r)?);
    let mut members = || -> Result<BTreeMap<ReplicaId, NodeId>, WireError> {
        (0..r.varint()?).map(|_| Ok((replica_id(r)?, NodeId(fixed(r)?)))).collect()
    };
    let (voters, learners) = (members()?, members()?);
    let last = (r.varint()?, r.varint()?);
    let (committed, applied) = (r.varint()?, r.varint()?);
    let matched = (0..r.varint()?).map(|_| Ok((replica_id(r)?, r.varint()?))).collect::<Result<_, WireError>>()?;
    let fault = Some(r.text("fault")?.to_string()).filter(|fault| !fault.is_empty());
    Ok(ReplicaView {
        range,
        replica,
        role,
        term,
        leader,
        config,
        changing,
        voters,
        learners,
        last,
        committed,
        applied,
        matched,
        working_since: None,
        fault,
    })
}

fn put_replica(out: &mut BytesMut, replica: ReplicaId) {
    out.put_u64(replica.store);
    out.put_u64(replica.counter);
}

fn replica_id(r: &mut Reader) -> Result<ReplicaId, WireError> {
    Ok(ReplicaId { store: fixed(r)?, counter: fixed(r)? })
}

fn fixed(r: &mut Reader) -> Result<u64, WireError> {
    Ok(r.bytes(8)?.iter().fold(0, |value, byte| value << 8 | u64::from(*byte)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view() -> ReplicaView {
        let replica = |counter| ReplicaId { store: u64::MAX - counter, counter };
        ReplicaView {
            range: RangeId { id: 0, lineage: u64::MAX, epoch: 3 },
            replica: replica(1),
            role: Role::Leader,
            term: 9,
            leader: Some(replica(1)),
            config: 77,
            changing: true,
            voters: (1..4).map(|n| (replica(n), NodeId(n))).collect(),
            learners: (4..6).map(|n| (replica(n), NodeId(n))).collect(),
            last: (9, 1000),
            committed: 999,
            applied: 998,
            matched: (1..6).map(|n| (replica(n), n)).collect(),
            working_since: None,
            fault: None,
        }
    }

    #[test]
    fn facts_survive_the_wire() {
        let views =
            vec![view(), ReplicaView { role: Role::Stopped, leader: None, fault: Some("broken".into()), ..view() }];
        let bytes = encode_replicas(&views);
        assert_eq!(decode_replicas(bytes.clone()), Ok(views));
        let part = ReplicaView { range: RangeId { id: 8, ..view().range }, ..view() };
        let spread = encode_replicas(std::slice::from_ref(&part));
        assert!(open(spread.clone()).is_err(), "an earlier release must not read it");
        assert_eq!(decode_replicas(spread), Ok(vec![part]));
        for cut in 1..bytes.len() {
            // A cut between two replicas leaves a valid list, and a cut within one is an error. Neither panics.
            let _ = decode_replicas(bytes.slice(..cut));
        }
        let about =
            About { version: "0.1".into(), mqtt: vec!["mqtt://a:1".into()], api: "http://a:2".into(), draining: true };
        assert_eq!(About::decode(about.encode()), Ok(about));
        assert!(About::decode(Bytes::from_static(&[2])).is_err());
        let since = Some(WallMs(1_800_000_000_000));
        let working = encode_working(&[view(), ReplicaView { working_since: since, ..view() }]);
        assert_eq!(decode_working(working).ok(), since.map(|since| BTreeMap::from([(view().replica, since)])));
        let formats = LogFormats { reads: 3, sealed: 2, writes: 1 };
        assert_eq!(LogFormats::decode(formats.encode()), Ok(formats));
        let nodes = [NodeRun { node: NodeId(u64::MAX), incarnation: Incarnation(300) }];
        assert_eq!(decode_nodes(encode_nodes(&nodes)).as_deref(), Ok(&nodes[..]));
    }
}
