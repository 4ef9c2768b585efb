//! Collects the metrics of a node: the counters of all shards (threads that serve connections), those of the whole
//! node, and values that are read on request.

use crate::table::{self, NodeMetrics, ShardCounters};
use crate::{Samples, process};
use parking_lot::Mutex;
use std::cell::Cell;
use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Version and commit of the running binary.
#[derive(Clone, Copy, Debug)]
pub struct BuildInfo {
    /// Version number, for example `0.1.0`.
    pub version: &'static str,
    /// Git commit from which the binary was built; empty if unknown.
    pub commit: &'static str,
}

type Read = Box<dyn Fn(&mut Samples) + Send + Sync>;

/// Metrics of a node: its counters, and the callbacks that add current values at each scrape.
pub struct Metrics {
    node: NodeMetrics,
    shards: Mutex<Vec<Arc<ShardCounters>>>,
    asked: Mutex<Vec<Arc<Read>>>,
    /// The same for the metrics that not everybody may see.
    private: Mutex<Vec<Arc<Read>>>,
    build: BuildInfo,
    started: Instant,
    started_unix: Duration,
}

/// Counters of one shard (a thread that serves connections): `metrics.messages_received[qos].inc()`. Each shard has
/// only one `ShardMetrics`, and only one thread at a time can use it. So a counter needs no atomic addition, only a
/// load and a store.
#[derive(Debug)]
pub struct ShardMetrics {
    counters: Arc<ShardCounters>,
    /// Makes the type `!Sync`, so that no two threads can count at the same time.
    one_thread: PhantomData<Cell<()>>,
}

impl Deref for ShardMetrics {
    type Target = ShardCounters;

    fn deref(&self) -> &ShardCounters {
        &self.counters
    }
}

impl Metrics {
    /// Creates metrics with all counters at 0. The uptime starts now.
    pub fn new(build: BuildInfo) -> Arc<Self> {
        let started_unix = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        Arc::new(Self {
            node: NodeMetrics::default(),
            shards: Mutex::default(),
            asked: Mutex::default(),
            private: Mutex::default(),
            build,
            started: Instant::now(),
            started_unix,
        })
    }

    /// Adds a shard (a thread that serves connections) to the metrics, and returns its counters.
    pub fn shard(&self) -> ShardMetrics {
        let counters = Arc::<ShardCounters>::default();
        self.shards.lock().push(Arc::clone(&counters));
        ShardMetrics { counters, one_thread: PhantomData }
    }

    /// Returns the counters for the whole node.
    pub fn node(&self) -> &NodeMetrics {
        &self.node
    }

    /// Registers a callback that adds current values whenever the metrics are read. It must not block, and must finish
    /// within a few milliseconds.
    pub fn on_scrape(&self, read: impl Fn(&mut Samples) + Send + Sync + 'static) {
        self.asked.lock().push(Arc::new(Box::new(read)));
    }

    /// Returns the version and the commit of the running binary.
    pub fn build(&self) -> BuildInfo {
        self.build
    }

    /// Returns the time since [`Metrics::new`].
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the number of connected clients, without the work of reading all metrics.
    pub fn clients(&self) -> u64 {
        let shards = self.shards.lock();
        let clients = shards.iter().flat_map(|shard| shard.clients.iter()).map(|(_, clients)| clients.get());
        u64::try_from(clients.sum::<i64>()).unwrap_or(0)
    }

    /// Returns the current values of all metrics.
    pub fn samples(&self) -> Samples {
        let mut out = Samples::default();
        let shards = self.shards.lock().clone();
        for shard in &shards {
            shard.read(&mut out);
        }
        out.add(&table::SHARDS, &[], shards.len() as f64);
        self.node.read(&mut out);
        out.add(&table::BUILD_INFO, &[self.build.version, self.build.commit], 1.0);
        out.add(&table::UPTIME, &[], self.uptime().as_secs_f64());
        out.add(&table::PROCESS_START, &[], self.started_unix.as_secs_f64());
        process::read(&mut out);
        // The callbacks run without the lock, because they may take some time or register another callback.
        let asked = self.asked.lock().clone();
        for read in asked {
            read(&mut out);
        }
        out
    }

    /// Registers a function like [`Self::on_scrape`], for metrics that only callers with the role `view` get.
    pub fn on_private_scrape(&self, read: impl Fn(&mut Samples) + Send + Sync + 'static) {
        self.private.lock().push(Arc::new(Box::new(read)));
    }

    pub(crate) fn add_private(&self, out: &mut Samples) {
        let private = self.private.lock().clone();
        private.iter().for_each(|read| read(out));
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Metrics").field("node", &self.node).field("build", &self.build).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encode::encode;
    use crate::{Layer, ProtocolVersion};
    use base_types::QoS;

    fn metrics() -> Arc<Metrics> {
        Metrics::new(BuildInfo { version: "1.2.3", commit: "abc" })
    }

    #[test]
    fn shards_count_by_themselves_and_are_summed() {
        let metrics = metrics();
        let threads: Vec<_> = (0..4)
            .map(|_| {
                let shard = metrics.shard();
                std::thread::spawn(move || {
                    for _ in 0..10_000 {
                        shard.messages_received[QoS::AtLeastOnce].inc();
                        shard.bytes_received.add(10);
                        shard.connections[Layer::Ws].inc();
                        shard.connections[Layer::Ws].dec();
                    }
                    shard.clients[ProtocolVersion::V5].inc();
                })
            })
            .collect();
        threads.into_iter().for_each(|thread| thread.join().unwrap());
        let samples = metrics.samples();
        assert_eq!(
            samples.get(&table::MESSAGES_RECEIVED, &["1"]),
            40_000.0,
            "the counts of dropped shards must be included"
        );
        assert_eq!(samples.sum(&table::MESSAGES_RECEIVED), 40_000.0);
        assert_eq!(samples.sum(&table::BYTES_RECEIVED), 400_000.0);
        assert_eq!(samples.sum(&table::CONNECTIONS), 0.0);
        assert_eq!((samples.get(&table::CLIENTS, &["5.0"]), metrics.clients()), (4.0, 4));
        assert_eq!(samples.sum(&table::SHARDS), 4.0);
    }

    #[test]
    fn what_is_asked_at_a_scrape_adds_to_what_was_counted() {
        let metrics = metrics();
        metrics.node().dropped.inc("expired");
        metrics.on_scrape(|out| {
            out.add(&table::DROPPED, &["expired"], 2.0);
            out.add(&table::RANGE_LEADER, &["dist", "1"], 1.0);
        });
        let text = encode(&metrics.samples());
        for line in [
            "hermod_messages_dropped_total{cause=\"expired\"} 3",
            "hermod_range_leader{store=\"dist\",range=\"1\"} 1",
            "hermod_build_info{version=\"1.2.3\",commit=\"abc\"} 1",
        ] {
            assert!(text.lines().any(|written| written == line), "{line} in\n{text}");
        }
    }
}
