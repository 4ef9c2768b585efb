//! Messages between Raft replicas: an address, then the content. They are encoded without a serialization library. The
//! payload of a received log entry is a slice of the received message, not a copy.

use super::codec::{leader, membership, membership_bytes, put_replica};
use super::codec::{put_leader, put_log_id, put_vote, read_log_id, read_vote, replica};
use super::log_writer::{BLANK, MEMBERSHIP, NORMAL};
use super::{Entry, LogId, Proposal, Types, Vote};
use base_kv_api::{NEWEST_LOG_FORMAT, RangeId, ReplicaId};
use base_region::Term;
use base_types::NodeId;
use base_types::wire::{Reader, WireError, put_prefixed, put_varint};
use bytes::{BufMut, Bytes, BytesMut};
use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};

/// Range, sender and receiver of a message, which form the beginning of every message. A replica refuses a message that
/// is addressed to another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Address {
    pub(crate) range: RangeId,
    pub(crate) from: ReplicaId,
    pub(crate) to: ReplicaId,
}

/// First byte of a message, unless [`with_format`] has replaced it.
const VERSION: u8 = 1;
/// Oldest log format that messages name. Releases up to 0.3.0 drop such messages.
const NAMED_FORMAT: u32 = 5;
const ADDRESS: usize = 2 + 3 * 8 + 2 * 16;

pub(crate) mod kind {
    //! Kinds of messages, numbered within each service. The numbers are part of the wire format.

    // Message kinds of the service `RAFT`.
    pub(crate) const APPEND: u8 = 1;
    pub(crate) const VOTE: u8 = 2;
    pub(crate) const PRE_VOTE: u8 = 3;
    pub(crate) const TRANSFER: u8 = 4;
    /// Heartbeats of many ranges in one network message.
    pub(crate) const HEARTBEATS: u8 = 5;
    // Message kinds of the service `RANGE`.
    pub(crate) const PROPOSE: u8 = 1;
    pub(crate) const READ: u8 = 2;
    /// Question of a node without a replica to the store on the leader's node.
    pub(crate) const QUESTION: u8 = 3;
    // Message kinds of the service `REPLICA`.
    pub(crate) const SNAPSHOT: u8 = 1;
    pub(crate) const MAKE: u8 = 2;
    pub(crate) const RETIRE: u8 = 3;
    pub(crate) const ASK: u8 = 4;
    /// Notifies a replica that the data of another cluster replaces its own, so that it stores nothing new for a while.
    pub(crate) const OUTLIVED: u8 = 5;
    // Release 0.0.0 used the numbers 6 to 9, so they are never used again.
    /// Asks a replica how long its Raft log is, and whether a majority of its Raft group works. If the node's replica
    /// of the range belongs to another Raft group, the node refuses the request and returns the number of that group.
    pub(crate) const STANDING: u8 = 10;
    /// Asks a replica to take no further part in its Raft group, and to report how long its Raft log is. A node sends
    /// this message when it recovers the range from a lost majority, with a new Raft group. The replica refuses while a
    /// majority of its Raft group works.
    pub(crate) const PROMISE: u8 = 11;
    /// Notifies a follower that its leader has no majority at the moment. Without this message, the follower would
    /// conclude from the leader's heartbeats that there is a majority. Has no reply.
    pub(crate) const NO_MAJORITY: u8 = 12;
    /// Asks a node which replicas it uses, and which ones it gave up when it joined another cluster.
    pub(crate) const LINEAGES: u8 = 13;
    /// Wraps a message that names no receiving replica, with the term of its sender. See [`super::in_term`].
    pub(crate) const IN_TERM: u8 = 14;
    /// Asks a node to confirm that it works in a Raft group that outlasts a recovered one. Releases up to 0.3.0 refuse.
    pub(crate) const OUTLASTS: u8 = 15;
    /// Asks a node whether it has room for a snapshot of this size.
    pub(crate) const ROOM: u8 = 32;
}

impl Address {
    /// Returns the beginning of a message with this address, with capacity for `room` more bytes.
    pub(crate) fn head(&self, kind: u8, room: usize) -> BytesMut {
        let mut out = BytesMut::with_capacity(ADDRESS + room);
        out.put_u8(VERSION);
        out.put_u8(kind);
        put_range(&mut out, &self.range);
        put_replica(&mut out, self.from);
        put_replica(&mut out, self.to);
        out
    }

    fn decode(r: &mut Reader) -> Result<Self, WireError> {
        Ok(Self { range: read_range(r)?, from: replica(r)?, to: replica(r)? })
    }
}

/// Returns the beginning of a message that contains several smaller ones. It has no address, because each of the
/// smaller messages has one.
pub(crate) fn head_of_many(kind: u8, room: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(2 + room);
    out.put_slice(&[VERSION, kind]);
    out
}

/// Adds the sender's term to a message. Releases up to 0.3.0 know only the default term, which is left out.
pub(crate) fn in_term(term: Term, message: BytesMut) -> Bytes {
    if term == Term::default() {
        return message.freeze();
    }
    let mut out = head_of_many(kind::IN_TERM, 16 + message.len());
    put_term(&mut out, term);
    out.extend_from_slice(&message);
    out.freeze()
}

/// Like [`opened`], for a message that may come from [`in_term`].
pub(crate) fn opened_in_term(message: Bytes) -> Result<(Term, u8, Reader), WireError> {
    match opened(message)? {
        (kind::IN_TERM, mut r) => {
            let term = read_term(&mut r)?;
            opened(r.rest()).map(|(kind, r)| (term, kind, r))
        }
        (kind, r) => Ok((Term::default(), kind, r)),
    }
}

pub(crate) fn put_term(out: &mut impl BufMut, term: Term) {
    out.put_u64(term.number);
    out.put_u64(term.id);
}

pub(crate) fn read_term(r: &mut Reader) -> Result<Term, WireError> {
    Ok(Term { number: r.u64()?, id: r.u64()? })
}

/// Names the log format of the sender in a message.
pub(crate) fn with_format(format: u32, mut message: BytesMut) -> Bytes {
    if let Some(first) = message.first_mut().filter(|_| format >= NAMED_FORMAT) {
        *first = u8::try_from(format).unwrap_or(u8::MAX);
    }
    message.freeze()
}

/// Returns the log format that a message names, if any.
pub(crate) fn format_of(message: &[u8]) -> Option<u32> {
    message.first().map(|first| u32::from(*first)).filter(|format| *format >= NAMED_FORMAT)
}

/// Returns whether a message is a proposal of a node that doesn't write a named log format.
pub(crate) fn is_older_proposal(message: &[u8]) -> bool {
    message.starts_with(&[VERSION, kind::PROPOSE])
}

/// Splits a message into its kind and the rest.
pub(crate) fn opened(message: Bytes) -> Result<(u8, Reader), WireError> {
    let is_readable = format_of(&message).is_some_and(|format| format <= NEWEST_LOG_FORMAT);
    let mut r = Reader::new(message);
    match r.u8()? {
        first if first == VERSION || is_readable => Ok((r.u8()?, r)),
        other => Err(WireError::UnknownFormat(other)),
    }
}

/// Reads the address, which follows the kind of a message, and returns it with the rest.
pub(crate) fn addressed(mut r: Reader) -> Result<(Address, Reader), WireError> {
    let address = Address::decode(&mut r)?;
    Ok((address, r))
}

pub(crate) fn put_range(out: &mut impl BufMut, range: &RangeId) {
    out.put_u64(range.id);
    out.put_u64(range.lineage);
    out.put_u64(range.epoch);
}

pub(crate) fn read_range(r: &mut Reader) -> Result<RangeId, WireError> {
    Ok(RangeId { id: r.u64()?, lineage: r.u64()?, epoch: r.u64()? })
}

/// Reason why a node refused the request of another node. A refused request has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    /// The node that got the request has no replica with the requested ID, or this replica has just left its Raft group
    /// for a recovery.
    #[error("the node has no replica with the requested ID")]
    Unknown,
    /// The node that got the request has a range for the same data, but another cluster created that range, or a
    /// recovery has replaced its Raft group. Contains the range as that node knows it.
    #[error(
        "the range has the id {0} on that node, because another cluster created it or a recovery has replaced its Raft group"
    )]
    OtherRange(RangeId),
    /// The replica that got the request does not lead its range. Contains the leader that it knows, and the node of
    /// that leader.
    #[error("the replica on that node does not lead its range")]
    NotLeader(Option<(ReplicaId, NodeId)>),
    /// The node refused the request for any other reason, given as text.
    #[error("{0}")]
    Failed(String),
}

const DONE: u8 = 0;

/// Encodes a reply: the requested result, or the reason for a refusal.
pub(crate) fn reply(outcome: Result<BytesMut, Refusal>) -> Bytes {
    let refusal = match outcome {
        Ok(done) => return done.freeze(),
        Err(refusal) => refusal,
    };
    let mut out = BytesMut::new();
    match refusal {
        Refusal::Unknown => out.put_u8(1),
        Refusal::OtherRange(range) => {
            out.put_u8(2);
            put_range(&mut out, &range);
        }
        Refusal::NotLeader(leader) => {
            out.put_u8(3);
            out.put_u8(u8::from(leader.is_some()));
            if let Some((leader, node)) = leader {
                put_replica(&mut out, leader);
                out.put_u64(node.0);
            }
        }
        Refusal::Failed(text) => {
            out.put_u8(4);
            put_prefixed(&mut out, text.as_bytes());
        }
    }
    out.freeze()
}

/// Returns the beginning of a successful reply, with capacity for `room` more bytes.
pub(crate) fn done(room: usize) -> BytesMut {
    let mut out = BytesMut::with_capacity(1 + room);
    out.put_u8(DONE);
    out
}

/// Reads a reply, and returns its content or the refusal. A malformed reply counts as a refusal.
pub(crate) fn read_reply(bytes: Bytes) -> Result<Reader, Refusal> {
    fn refusal(status: u8, r: &mut Reader) -> Result<Refusal, WireError> {
        Ok(match status {
            1 => Refusal::Unknown,
            2 => Refusal::OtherRange(read_range(r)?),
            3 if r.u8()? == 0 => Refusal::NotLeader(None),
            3 => Refusal::NotLeader(Some((replica(r)?, NodeId(r.u64()?)))),
            4 => Refusal::Failed(r.text("reason")?.to_string()),
            other => return Err(WireError::UnknownFormat(other)),
        })
    }
    let mut r = Reader::new(bytes);
    match r.u8() {
        Ok(DONE) => Ok(r),
        Ok(status) => Err(refusal(status, &mut r).unwrap_or_else(|error| malformed(&error))),
        Err(error) => Err(malformed(&error)),
    }
}

pub(crate) fn malformed(error: &WireError) -> Refusal {
    Refusal::Failed(format!("the message is malformed: {error}"))
}

/// Approximate size of an append request without its entries, in bytes.
const APPEND_HEAD: usize = 128;

pub(crate) fn append_request(address: &Address, request: &AppendEntriesRequest<Types>) -> BytesMut {
    let size: usize = request.entries.iter().map(super::log_writer::entry_cost).sum();
    let mut out = address.head(kind::APPEND, APPEND_HEAD + size);
    put_vote(&mut out, &request.vote);
    put_log_id(&mut out, request.prev_log_id.as_ref());
    put_log_id(&mut out, request.leader_commit.as_ref());
    put_varint(&mut out, request.entries.len() as u64);
    for entry in &request.entries {
        put_leader(&mut out, entry.log_id.committed_leader_id());
        put_varint(&mut out, entry.log_id.index);
        match &entry.payload {
            EntryPayload::Blank => out.put_u8(BLANK),
            EntryPayload::Normal(proposal) => {
                out.put_u8(NORMAL);
                put_prefixed(&mut out, &proposal.0);
            }
            EntryPayload::Membership(m) => {
                out.put_u8(MEMBERSHIP);
                put_prefixed(&mut out, &membership_bytes(m));
            }
        }
    }
    out
}

pub(crate) fn read_append_request(mut r: Reader) -> Result<AppendEntriesRequest<Types>, WireError> {
    let vote = read_vote(&mut r)?;
    let prev_log_id = read_log_id(&mut r)?;
    let leader_commit = read_log_id(&mut r)?;
    let count = r.varint()?;
    let mut entries: Vec<Entry> = Vec::with_capacity(count.min(1024) as usize);
    for _ in 0..count {
        let log_id = LogId::new(leader(&mut r)?, r.varint()?);
        let before = entries.last().map(|e| e.log_id).or(prev_log_id);
        if before.map_or(Some(0), |id| id.index.checked_add(1)) != Some(log_id.index) {
            return Err(WireError::Invalid { what: "the index of an entry", value: log_id.index });
        }
        let payload = match r.u8()? {
            BLANK => EntryPayload::Blank,
            NORMAL => EntryPayload::Normal(Proposal(r.prefixed()?)),
            MEMBERSHIP => EntryPayload::Membership(membership(r.prefixed()?)?),
            other => return Err(WireError::Invalid { what: "the kind of an entry", value: u64::from(other) }),
        };
        entries.push(Entry { log_id, payload });
    }
    r.finish().map(|()| AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
}

/// Encodes the reply to an append request. A follower accepts all entries of a request or none. The hint that comes
/// with a conflict is left out, because Hermod 0.3 can't read it.
pub(crate) fn append_reply(result: &AppendResult<Types>) -> BytesMut {
    let mut out = done(64);
    match result {
        Ok(_) => out.put_u8(0),
        Err(AppendError::Conflict { .. }) => out.put_u8(2),
        Err(AppendError::HigherVote(vote)) => {
            out.put_u8(3);
            put_vote(&mut out, vote);
        }
    }
    out
}

/// Reads the reply to an append request for the entries after `prev` up to `last`.
pub(crate) fn read_append_reply(
    mut r: Reader,
    prev: Option<LogId>,
    last: Option<LogId>,
) -> Result<AppendResult<Types>, WireError> {
    let result = match (r.u8()?, prev) {
        (0, _) => Ok(last),
        (1, _) => Ok(read_log_id(&mut r)?),
        // A request from the beginning of the Raft log can't conflict.
        (2, Some(log_id)) => Err(AppendError::Conflict { log_id, hint: None }),
        (3, _) => Err(AppendError::HigherVote(read_vote(&mut r)?)),
        (other, _) => return Err(WireError::Invalid { what: "the outcome of an append", value: u64::from(other) }),
    };
    r.finish().map(|()| result)
}

pub(crate) fn vote_request(address: &Address, kind: u8, request: &VoteRequest<Types>) -> BytesMut {
    let mut out = address.head(kind, 64);
    put_vote(&mut out, &request.vote);
    put_log_id(&mut out, request.last_log_id.as_ref());
    out.put_u8(u8::from(request.leadership_transfer_from.is_some()));
    out
}

/// Reads a vote request for a replica whose vote is `own`. The message says whether a leader has handed over to the
/// candidate, but not which one. It counts as this replica's leader if the candidate asks for the next term.
pub(crate) fn read_vote_request(mut r: Reader, own: Vote) -> Result<VoteRequest<Types>, WireError> {
    let mut request = VoteRequest::<Types>::new(read_vote(&mut r)?, read_log_id(&mut r)?);
    let is_next_term = own.leader_id.term.checked_add(1) == Some(request.vote.leader_id.term);
    request.leadership_transfer_from = (r.u8()? != 0 && is_next_term).then_some(own);
    r.finish().map(|()| request)
}

pub(crate) fn vote_reply(response: &VoteResponse<Types>) -> BytesMut {
    let mut out = done(64);
    put_vote(&mut out, &response.vote);
    put_log_id(&mut out, response.last_log_id.as_ref());
    out.put_u8(u8::from(response.vote_granted));
    out
}

pub(crate) fn read_vote_reply(mut r: Reader) -> Result<VoteResponse<Types>, WireError> {
    let (vote, last) = (read_vote(&mut r)?, read_log_id(&mut r)?);
    let granted = r.u8()? != 0;
    r.finish().map(|()| VoteResponse::new(vote, last, granted))
}

pub(crate) fn transfer_request(address: &Address, request: &TransferLeaderRequest<Types>) -> BytesMut {
    let mut out = address.head(kind::TRANSFER, 80);
    put_vote(&mut out, request.from_leader());
    put_replica(&mut out, *request.to_node_id());
    put_log_id(&mut out, request.last_log_id());
    out
}

pub(crate) fn read_transfer_request(mut r: Reader) -> Result<TransferLeaderRequest<Types>, WireError> {
    let request = TransferLeaderRequest::new(read_vote(&mut r)?, replica(&mut r)?, read_log_id(&mut r)?);
    r.finish().map(|()| request)
}

pub(crate) fn transfer_reply(response: &TransferLeaderResponse<Types>) -> BytesMut {
    let mut out = done(64);
    match response {
        Ok(()) => out.put_u8(0),
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            out.put_u8(1);
            put_vote(&mut out, expected);
            put_vote(&mut out, actual);
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            out.put_u8(2);
            put_log_id(&mut out, expected.as_ref());
            put_log_id(&mut out, actual.as_ref());
        }
    }
    out
}

pub(crate) fn read_transfer_reply(mut r: Reader) -> Result<TransferLeaderResponse<Types>, WireError> {
    let response = match r.u8()? {
        0 => Ok(()),
        1 => Err(TransferLeaderError::VoteChanged { expected: read_vote(&mut r)?, actual: read_vote(&mut r)? }),
        2 => Err(TransferLeaderError::LogNotFlushed { expected: read_log_id(&mut r)?, actual: read_log_id(&mut r)? }),
        other => return Err(WireError::Invalid { what: "the outcome of a transfer", value: u64::from(other) }),
    };
    r.finish().map(|()| response)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::{Gathering, LeaderId, Membership, Origin};
    use base_types::WallMs;
    use std::collections::{BTreeMap, BTreeSet};

    fn id(index: u64) -> LogId {
        LogId::new(LeaderId { term: 3, node_id: ReplicaId { store: 9, counter: 1 } }, index)
    }

    fn address() -> Address {
        let range = RangeId { id: 1, lineage: 2, epoch: 3 };
        Address { range, from: ReplicaId { store: 4, counter: 5 }, to: ReplicaId { store: 6, counter: 7 } }
    }

    fn body(message: BytesMut) -> Reader {
        let (_, r) = opened(message.freeze()).unwrap();
        let (found, r) = addressed(r).unwrap();
        assert_eq!(found, address());
        r
    }

    #[test]
    fn an_append_is_read_as_it_was_and_every_cut_is_refused() {
        let mut gathering = Gathering::new(0);
        gathering.push(b"command");
        let members =
            Membership::new(vec![BTreeSet::from([3.into()])], BTreeMap::from([(3.into(), Default::default())]));
        let payloads = [
            EntryPayload::Blank,
            EntryPayload::Normal(gathering.finish(WallMs(7), &Origin { proposer: 1, series: 2, seq: 3 })),
            EntryPayload::Membership(members.unwrap()),
        ];
        let entries = payloads.into_iter().zip(6..).map(|(payload, index)| Entry { log_id: id(index), payload });
        let vote = Vote { leader_id: *id(1).committed_leader_id(), committed: true };
        let request = AppendEntriesRequest {
            vote,
            prev_log_id: Some(id(5)),
            entries: entries.collect(),
            leader_commit: Some(id(2)),
        };
        let bytes = append_request(&address(), &request).freeze();
        let read = read_append_request(body(bytes.clone().into())).unwrap();
        assert_eq!(format!("{read:?}"), format!("{request:?}"));
        for cut in ADDRESS..bytes.len() {
            let cut = read_append_request(body(bytes.slice(..cut).into()));
            assert!(cut.is_err(), "{cut:?}");
        }
        // No entry can follow the one with the largest index.
        let request = AppendEntriesRequest { prev_log_id: Some(id(u64::MAX)), ..request };
        let read = read_append_request(body(append_request(&address(), &request)));
        assert!(matches!(read, Err(WireError::Invalid { .. })), "{read:?}");
    }

    #[test]
    fn append_replies_keep_the_encoding_of_earlier_releases() {
        let vote = Vote { leader_id: *id(1).committed_leader_id(), committed: true };
        let higher = [&[0, 3, 1][..], &3u64.to_be_bytes(), &9u64.to_be_bytes(), &1u64.to_be_bytes()].concat();
        for (result, bytes) in [
            (Ok(Some(id(6))), vec![0, 0]),
            (Err(AppendError::Conflict { log_id: id(5), hint: None }), vec![0, 2]),
            (Err(AppendError::HigherVote(vote)), higher),
        ] {
            assert_eq!(append_reply(&result), bytes);
            assert_eq!(read_append_reply(read_reply(bytes.into()).unwrap(), Some(id(5)), Some(id(6))), Ok(result));
        }
    }

    #[test]
    fn votes_transfers_and_refusals_survive() {
        let vote = Vote { leader_id: *id(1).committed_leader_id(), committed: false };
        let mut request = VoteRequest::new(vote, Some(id(4)));
        let leader = |term| Vote { leader_id: LeaderId { term, node_id: 8.into() }, committed: true };
        // A handover overrides only the lease of the leader in the term before the candidate's.
        for (from, own, read) in [(Some(2), 2, Some(2)), (Some(2), 3, None), (None, 2, None)] {
            request.leadership_transfer_from = from.map(leader);
            let message = vote_request(&address(), kind::VOTE, &request);
            assert_eq!(message.last(), Some(&u8::from(from.is_some())));
            request.leadership_transfer_from = read.map(leader);
            assert_eq!(read_vote_request(body(message), leader(own)).as_ref(), Ok(&request));
        }
        let response = VoteResponse::new(vote, Some(id(4)), true);
        assert_eq!(read_vote_reply(read_reply(vote_reply(&response).freeze()).unwrap()), Ok(response));
        let transfer = TransferLeaderRequest::new(vote, 8.into(), None);
        assert_eq!(read_transfer_request(body(transfer_request(&address(), &transfer))), Ok(transfer));
        for refusal in [
            Refusal::Unknown,
            Refusal::OtherRange(address().range),
            Refusal::NotLeader(None),
            Refusal::NotLeader(Some((5.into(), NodeId(6)))),
            Refusal::Failed("so".into()),
        ] {
            assert_eq!(read_reply(reply(Err(refusal.clone()))).err(), Some(refusal));
        }
        assert!(matches!(read_reply(Bytes::from_static(&[77])), Err(Refusal::Failed(_))));
    }
}
