//! Entry points for the fuzz targets in `tests/fuzz`. Only the fuzzer compiles this module.

use crate::raft::{self, wire};
use bytes::Bytes;
use std::path::Path;

/// Reads a message of another replica, or its reply.
pub fn message(message: &[u8]) {
    let message = Bytes::copy_from_slice(message);
    if let Ok(reply) = wire::read_reply(message.clone()) {
        let _ = (wire::read_append_reply(reply.clone(), None, None), wire::read_vote_reply(reply.clone()));
        let _ = (wire::read_transfer_reply(reply.clone()), raft::read_lineages(&mut reply.clone()));
    }
    let Ok((kind, rest)) = wire::opened(message) else { return };
    if kind == wire::kind::HEARTBEATS {
        let _ = raft::heartbeats(rest);
        return;
    }
    let Ok((_address, rest)) = wire::addressed(rest) else { return };
    match kind {
        wire::kind::APPEND => drop(wire::read_append_request(rest)),
        wire::kind::VOTE | wire::kind::PRE_VOTE => drop(wire::read_vote_request(rest, raft::Vote::new(0, 0.into()))),
        wire::kind::TRANSFER => drop(wire::read_transfer_request(rest)),
        _ => {}
    }
}

/// Reads an entry of the Raft log from its key and value on disk.
pub fn log_entry(key: &[u8], value: &[u8]) {
    let _ = raft::read_entry(key, value);
}

/// Reads a snapshot file.
pub fn snapshot(file: &Path) {
    let _ = raft::Image::checked(file, &|_| {});
}
