//! Memory allocator. Linking mimalloc replaces `malloc` in the whole process, including RocksDB.
//! `docs/decisions/malloc.md` has the reasons.

use std::time::Duration;
use tokio_util::sync::CancellationToken;

const RELEASE_EVERY: Duration = Duration::from_secs(1);

/// Returns freed memory to the system until `stop`. mimalloc does so only when it frees a page, so an idle node would
/// keep the memory of its last load.
pub(crate) async fn release_freed_memory(stop: CancellationToken) {
    while stop.run_until_cancelled(tokio::time::sleep(RELEASE_EVERY)).await.is_some() {
        drop(base_task::critical("memory release").spawn_blocking(|| mimalloc::collect(false)).await);
    }
}

/// Does nothing. The allocator needs no setup.
#[deprecated(since = "0.4.0", note = "the allocator needs no setup; remove the call")]
pub fn map_large_blocks() {}
