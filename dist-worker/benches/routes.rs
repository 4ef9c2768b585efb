//! Measures how long a topic match takes with 1,000 and with 1,000,000 subscription routes to persistent sessions, and
//! how much memory a route takes in the index.
//!
//! Run it with `cargo bench -p dist-worker`. There are 200 clients, each with routes for its own filters
//! `s/{client}/{n}/x`. A separate command adds each route to the state machine, over a key-value store that stores
//! nothing. The memory for a route is computed from the growth of this process in physical memory.

use base_kv_api::{ApplyCx, Coproc, KvError, KvRead, KvSpace, MutateError, MutateFuture, RangeClient, Visit};
use base_types::{
    ClientId, Incarnation, NodeId, NodeRun, SubscriptionFilter, SubscriptionOptions, TenantId, TopicName, WallMs,
};
use bytes::Bytes;
use criterion::{Criterion, criterion_group, criterion_main};
use dist_worker::api::{Matches, Receiver, Route};
use dist_worker::{DistCoproc, DistWorker, RouteIndex};
use std::hint::black_box;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

/// Key-value store that stores nothing, so that only the index takes memory.
struct Nowhere;

impl KvRead for Nowhere {
    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, KvError> {
        Ok(None)
    }
    fn scan(&self, _: Range<&[u8]>, _: &mut dyn FnMut(&[u8], &[u8]) -> Visit) -> Result<(), KvError> {
        Ok(())
    }
}

impl KvSpace for Nowhere {
    fn put(&mut self, _: &[u8], _: &[u8]) {}
    fn delete(&mut self, _: &[u8]) {}
    fn delete_range(&mut self, _: Range<&[u8]>) {}
}

/// Stand-in for a Raft group. It has no log, and applies each command to its state machine at once.
struct Direct(Mutex<DistCoproc>);

#[async_trait::async_trait]
impl RangeClient for Direct {
    fn mutate(&self, command: Bytes) -> MutateFuture {
        let cx = ApplyCx { index: 1, position: 0, stamped: WallMs(0), counts: true };
        let mut coproc = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let reply = coproc.mutate(&cx, &command, &mut Nowhere);
        coproc.applied();
        Box::pin(async move { reply.map_err(|_| MutateError::Unknown) })
    }
    fn read(&self, with: &mut dyn FnMut(&dyn KvRead) -> Result<(), KvError>) -> Result<(), KvError> {
        with(&Nowhere)
    }
    async fn linearize(&self) -> Result<(), MutateError> {
        Ok(())
    }
    async fn ready(&self) {}
}

const CLIENTS: usize = 200;

fn filled(routes: usize) -> Option<Arc<RouteIndex>> {
    let own = NodeRun { node: NodeId(1), incarnation: Incarnation(1) };
    let (coproc, index) = DistCoproc::new(own);
    let worker = DistWorker::new(Arc::new(Direct(Mutex::new(coproc))), Arc::clone(&index));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().ok()?;
    for i in 0..routes {
        let (client, n) = (i % CLIENTS, i / CLIENTS);
        let route = Route {
            tenant: TenantId::default(),
            filter: SubscriptionFilter::parse(&format!("s/{client}/{n}/x").into()).ok()?,
            receiver: Receiver::Inbox {
                client: ClientId::new(format!("client-{client}")).ok()?,
                incarnation: 1,
                attach: 1,
                options: SubscriptionOptions::default(),
            },
        };
        runtime.block_on(worker.add(vec![route])).ok()?;
    }
    Some(index)
}

/// Returns how many bytes of this process are in physical memory (Linux; 0 elsewhere).
fn resident() -> usize {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    statm.split(' ').nth(1).and_then(|pages| pages.parse::<usize>().ok()).unwrap_or(0) * 4096
}

fn matching(c: &mut Criterion) {
    for routes in [1_000, 1_000_000] {
        let (before, start) = (resident(), Instant::now());
        let Some(index) = filled(routes) else { return };
        println!(
            "{routes} routes: each takes {} bytes, and {} ns to add",
            resident().saturating_sub(before) / routes,
            start.elapsed().as_nanos() / routes as u128
        );
        let (tenant, mut found) = (TenantId::default(), Matches::default());
        let mut bench = |name: &str, topic: &str| {
            let Ok(topic) = TopicName::new(topic.to_owned()) else { return };
            c.bench_function(&format!("{name} among {routes}"), |b| {
                b.iter(|| {
                    found.clear();
                    index.matches(&tenant, black_box(&topic), &mut found);
                    found.inboxes.len()
                });
            });
        };
        bench("one match", "s/17/3/x");
        bench("no match", "s/17/none");
    }
}

criterion_group!(benches, matching);
criterion_main!(benches);
