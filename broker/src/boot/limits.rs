//! Derives the limits of a node from its machine: threads, connections and memory.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tracing::{info, warn};

/// Number of file descriptors that are reserved for RocksDB, HTTP, listeners and other nodes. Each of the two RocksDB
/// databases keeps up to 512 files open. If fewer than twice as many file descriptors are allowed, half of them are
/// reserved.
const DESCRIPTORS_KEPT: u64 = 1536;

/// Returns the number of shards (threads that serve clients). This is the configured number `wanted`. If 0 is
/// configured, it is half the number of processor cores, and the other cores are for replication.
///
/// More shards than half the cores would not make the node faster: a message takes the least processor time if one
/// shard serves both its publisher and its subscriber.
pub(crate) fn shard_count(wanted: u32) -> usize {
    if wanted == 0 { cores().div_ceil(2) } else { wanted as usize }
}

/// Returns the number of threads for replication and for connections to other nodes: the processor cores that the
/// shards don't use. More threads than cores would only cause context switches.
pub(crate) fn range_threads(wanted_shards: u32) -> usize {
    cores().saturating_sub(shard_count(wanted_shards)).max(1)
}

/// Returns the number of CPU cores, or the CPU quota of the container if that is less.
pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

/// Returns the maximum number of connected clients. This is the configured number `wanted`. If 0 is configured, it is
/// as many as the limit of open files allows.
pub(crate) fn connections_max(wanted: u32) -> usize {
    let possible = descriptors_for_clients();
    let max = if wanted == 0 { possible } else { wanted as usize };
    if max > possible {
        warn!(
            maxConnections = max,
            possible,
            "`maxConnections` is {max}, but the limit of open files allows only {possible} clients; raise that limit \
             (`ulimit -n`, `LimitNOFILE`)"
        );
    }
    info!(
        "up to {} clients can be connected at once, according to `maxConnections` and the limit of open files",
        max.min(possible)
    );
    max
}

/// Returns the maximum size of the output buffers of all clients together, in bytes. This is the configured size
/// `wanted`. If 0 is configured, it is a quarter of the memory.
pub(crate) fn output_bytes_max(wanted: u64) -> usize {
    usize::try_from(if wanted == 0 { memory() / 4 } else { wanted }).unwrap_or(usize::MAX)
}

/// Returns the memory for the caches and write buffers of stored data, in bytes. This is the configured size `wanted`.
/// If 0 is configured, it is an eighth of the memory.
pub(crate) fn engine_bytes_max(wanted: u64) -> u64 {
    if wanted == 0 { memory() / 8 } else { wanted }
}

fn memory() -> u64 {
    hermod_data_path::machine::memory::available().unwrap_or(4 << 30)
}

/// Raises the limit of file descriptors as far as permitted, and returns the number of file descriptors for clients.
fn descriptors_for_clients() -> usize {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        warn!(
            %error,
            "this node can't raise its limit of open files, so it accepts only as many clients as the current limit \
             allows"
        );
    }
    usize::try_from(without_kept(getrlimit(Resource::Nofile).current.unwrap_or(u64::from(u32::MAX))))
        .unwrap_or(usize::MAX)
}

fn without_kept(limit: u64) -> u64 {
    (limit - DESCRIPTORS_KEPT.min(limit / 2)).max(16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_node_keeps_files_for_its_databases_but_at_most_half() {
        assert_eq!([20, 1024, 1 << 20].map(without_kept), [16, 512, (1 << 20) - 1536]);
    }
}
