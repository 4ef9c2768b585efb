//! Memory allocator. Linking mimalloc replaces `malloc` in the whole process, including RocksDB.
//! `docs/decisions/malloc.md` has the reasons.

use libmimalloc_sys as _;

/// Does nothing. The allocator needs no setup.
#[deprecated(since = "0.4.0", note = "the allocator needs no setup; remove the call")]
pub fn map_large_blocks() {}
