//! Bridge that this node runs: its task, its state, and the age of its queue.

use hermod_data_path::delivery::arrival::{BridgeArrival, BridgeLogin, ConnectionLimit, ListenerConnections};
use hermod_data_path::delivery::node::Node;
use hermod_data_path::records::counters::BRIDGE_LEFT_OUT;
use inbox_api::{FullPolicy, QueueLimits};
use management::model;
use mqtt_bridge::{Bridge, Definition, Pipe, Report};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{info, warn};

/// Pause after a bridge has ended, because a file can't be used or another client has taken its session.
const START_AGAIN: Duration = Duration::from_secs(4);
/// Maximum number of remembered ends of the queue. Beyond it, every second one is forgotten.
const ENDS_MAX: usize = 4096;

/// Reason why no messages pass, and the time since which none has.
type Fault = Mutex<Option<(String, Instant)>>;

pub(super) struct Running {
    pub(super) definition: Definition,
    fault: Arc<Fault>,
    /// Number and size of the waiting messages.
    queue: (u64, u64),
    /// Numbers behind the last queued message, each with the time at which this node first saw it.
    ends: VecDeque<(u64, Instant)>,
    _stop: DropGuard,
}

impl Running {
    /// Starts a bridge on the thread of a shard, so that it does not delay Raft.
    pub(super) fn start(node: &Arc<Node>, definition: &Definition, limit: &ConnectionLimit) -> Self {
        let (stop, fault) =
            (CancellationToken::new(), Arc::new(Mutex::new(Some(("connecting".to_owned(), Instant::now())))));
        let runtime = node.bridge_runtime();
        let work = keep_running(Arc::clone(node), definition.clone(), limit.clone(), Arc::clone(&fault), stop.clone());
        base_task::critical("bridge").long_lived().spawn_on(&runtime, work);
        Self { definition: definition.clone(), fault, queue: (0, 0), ends: VecDeque::new(), _stop: stop.drop_guard() }
    }

    pub(super) fn look_at_queue(&mut self, node: &Node) {
        let Ok(Some(view)) = node.inbox.view(&self.definition.session, 0, 1) else { return };
        self.queue = (view.summary.messages, view.summary.bytes);
        let Some(first) = view.entries.first().map(|entry| entry.seq) else { return self.ends.clear() };
        self.ends.retain(|(end, _)| *end > first);
        if self.ends.len() >= ENDS_MAX {
            self.ends = self.ends.iter().copied().step_by(2).collect();
        }
        let end = first + view.summary.messages;
        if self.ends.back().is_none_or(|(last, _)| *last < end) {
            self.ends.push_back((end, Instant::now()));
        }
    }

    pub(super) fn state(&self) -> model::Bridge {
        let ((messages, bytes), oldest_seconds) = (self.queue, self.ends.front().map(|(_, at)| at.elapsed().as_secs()));
        let fault = self.fault.lock().as_ref().map(|(why, _)| why.clone());
        model::Bridge { fault, messages, bytes, oldest_seconds, ..model::Bridge::default() }
    }

    /// Returns the time since which no messages pass.
    pub(super) fn failed_since(&self) -> Option<Instant> {
        self.fault.lock().as_ref().map(|(_, since)| *since)
    }
}

async fn keep_running(
    node: Arc<Node>,
    definition: Definition,
    limit: ConnectionLimit,
    fault: Arc<Fault>,
    stop: CancellationToken,
) {
    let name = &definition.name;
    info!(bridge = name, "this node runs the bridge {name} now");
    while !stop.is_cancelled() {
        let (own_node, own_name, own_fault) = (Arc::clone(&node), name.clone(), Arc::clone(&fault));
        let report = move |report| record(&own_node, &own_name, &own_fault, report);
        let bridge = Bridge::in_node(definition.clone(), pipe(&node, &definition, &limit), report);
        let session = node.inbox.view(&definition.session, 0, 0).ok().flatten();
        let subscriptions = session.into_iter().flat_map(|it| it.subscriptions).map(|(filter, _)| filter.to_text());
        if let Err(error) = bridge.with_subscriptions(subscriptions).run(Box::pin(stop.cancelled())).await {
            record(&node, name, &fault, Report::Lost { why: error.to_string(), pause: START_AGAIN });
            stop.run_until_cancelled(tokio::time::sleep(START_AGAIN)).await;
        }
    }
}

/// Records the state of a bridge, and logs each change.
fn record(node: &Node, name: &str, fault: &Fault, report: Report) {
    let mut fault = fault.lock();
    match report {
        Report::Connected(text) => {
            info!(bridge = name, "bridge {name}: {text}");
            *fault = None;
        }
        Report::Lost { why, .. } => {
            if fault.as_ref().is_none_or(|(before, _)| *before != why) {
                warn!(bridge = name, "bridge {name}: {why}; its messages wait, and it connects again by itself");
            }
            *fault = Some((why, fault.as_ref().map_or_else(Instant::now, |(_, since)| *since)));
        }
        Report::Warning(text) => warn!(bridge = name, "bridge {name}: {text}"),
        Report::LeftOut(text) => {
            node.metrics.node().dropped.inc(BRIDGE_LEFT_OUT);
            text.inspect(|text| warn!(bridge = name, cause = BRIDGE_LEFT_OUT, "bridge {name}: {text}"));
        }
    }
}

fn pipe(node: &Arc<Node>, definition: &Definition, limit: &ConnectionLimit) -> Pipe {
    let (node, tenant, limit) = (Arc::clone(node), definition.session.tenant.clone(), limit.clone());
    let queue =
        QueueLimits { messages: u32::MAX.into(), bytes: definition.queue_bytes, when_full: FullPolicy::DropOldest };
    let connections = Arc::new(ListenerConnections::new("bridges".into(), 0));
    Box::new(move || {
        let (own, stream) = UnixStream::pair()?;
        [&own, &stream].into_iter().try_for_each(|end| end.set_nonblocking(true))?;
        let login = Box::new(BridgeLogin { tenant: tenant.clone(), queue });
        let permit = limit.admit(&connections).map_err(|_| io::ErrorKind::ConnectionRefused)?;
        node.connect_bridge(BridgeArrival { stream, login, permit });
        tokio::net::UnixStream::from_std(own)
    })
}
