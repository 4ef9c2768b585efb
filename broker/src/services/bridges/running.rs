//! Bridge that this node runs: its task and its state.

use super::queue::Queue;
use hermod_data_path::delivery::arrival::{BridgeArrival, BridgeLogin, ConnectionLimit, ListenerConnections};
use hermod_data_path::delivery::node::Node;
use hermod_data_path::records::counters::BRIDGE_LEFT_OUT;
use inbox_api::{FullPolicy, QueueLimits};
use management::{Condition, model};
use mqtt_bridge::{Bridge, BridgeError, Definition, Incident, Pipe, Report};
use parking_lot::Mutex;
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};
use telemetry::{Samples, table};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{info, warn};

/// Pause after a bridge has ended, because a file can't be used or another client has taken its session.
const START_AGAIN: Duration = Duration::from_secs(4);
/// Age of the oldest waiting message at which a bridge is a problem.
const BEHIND_AFTER: Duration = Duration::from_secs(300);
/// Time for which an incident is a problem.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);
/// Conditions of a bridge whose messages pass.
pub(super) const WARNINGS: [Condition; 4] =
    [Condition::BridgeContested, Condition::BridgeLoop, Condition::BridgeSessionLost, Condition::BridgeBehind];

#[derive(Default)]
struct Health {
    /// Reason why messages don't pass, and the time since which they haven't.
    fault: Option<(String, Instant)>,
    /// Time of the last [`Incident::SessionLost`].
    session_lost: Option<Instant>,
    /// Time of the last [`Incident::Loop`].
    looped: Option<Instant>,
    /// Times of the last two takeovers of the bridge's session, the earlier one first.
    taken_over: [Option<Instant>; 2],
}

impl Health {
    /// Returns those of [`WARNINGS`] that hold, with their texts. `oldest` is the time of the oldest waiting message.
    fn warnings(
        &self,
        oldest: Option<Instant>,
        now: Instant,
    ) -> impl Iterator<Item = (Condition, &'static str)> + use<> {
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now < at + REMEMBERED_FOR);
        let is_behind = oldest.is_some_and(|at| now >= at + BEHIND_AFTER);
        let all = [
            is_recent(self.taken_over[0])
                .then_some((Condition::BridgeContested, "another client keeps taking its session")),
            is_recent(self.looped).then_some((Condition::BridgeLoop, "forwarded messages come back in a loop")),
            is_recent(self.session_lost)
                .then_some((Condition::BridgeSessionLost, "the remote broker lost its session")),
            is_behind.then_some((Condition::BridgeBehind, "its queue is more than 5 minutes behind")),
        ];
        all.into_iter().flatten()
    }
}

pub(super) struct Running {
    pub(super) definition: Definition,
    health: Arc<Mutex<Health>>,
    pub(super) queue: Arc<Queue>,
    _stop: DropGuard,
}

impl Running {
    /// Starts a bridge on the thread of a shard, so that it does not delay Raft.
    pub(super) fn start(
        node: &Arc<Node>,
        definition: &Definition,
        queue: Arc<Queue>,
        remote_filters: Vec<String>,
        limit: &ConnectionLimit,
        failed_since: Option<Instant>,
    ) -> Self {
        let health = Health {
            fault: Some(("connecting".to_owned(), failed_since.unwrap_or_else(Instant::now))),
            ..Health::default()
        };
        let (stop, health) = (CancellationToken::new(), Arc::new(Mutex::new(health)));
        let runtime = node.bridge_runtime();
        let work = keep_running(
            Arc::clone(node),
            definition.clone(),
            Arc::clone(&queue),
            remote_filters,
            limit.clone(),
            Arc::clone(&health),
            stop.clone(),
        );
        base_task::critical("bridge").long_lived().spawn_on(&runtime, work);
        Self { definition: definition.clone(), health, queue, _stop: stop.drop_guard() }
    }

    pub(super) fn state(&self) -> model::Bridge {
        let ((messages, bytes), oldest_seconds) =
            (self.queue.size(), self.queue.oldest().map(|at| at.elapsed().as_secs()));
        let fault = self.health.lock().fault.as_ref().map(|(why, _)| why.clone());
        let warning = self.warnings().next().map(|(_, text)| text.to_owned());
        model::Bridge { fault, warning, messages, bytes, oldest_seconds, ..model::Bridge::default() }
    }

    /// Returns the time since which no messages pass.
    pub(super) fn failed_since(&self) -> Option<Instant> {
        self.health.lock().fault.as_ref().map(|(_, since)| *since)
    }

    fn warnings(&self) -> impl Iterator<Item = (Condition, &'static str)> {
        let oldest = self.queue.oldest();
        self.health.lock().warnings(oldest, Instant::now())
    }

    /// Returns whether the bridge has one of [`WARNINGS`].
    pub(super) fn has(&self, warning: Condition) -> bool {
        self.warnings().any(|(condition, _)| condition == warning)
    }

    #[allow(clippy::cast_precision_loss, reason = "Prometheus knows only floats")]
    pub(super) fn read_metrics(&self, out: &mut Samples) {
        let (state, labels) = (self.state(), [self.definition.session.tenant.as_str(), &self.definition.name]);
        out.add(&table::BRIDGE_UP, &labels, f64::from(u8::from(state.fault.is_none())));
        out.add(&table::BRIDGE_WAITING, &labels, state.messages as f64);
        out.add(&table::BRIDGE_LAG, &labels, state.oldest_seconds.unwrap_or(0) as f64);
    }
}

async fn keep_running(
    node: Arc<Node>,
    definition: Definition,
    queue: Arc<Queue>,
    remote_filters: Vec<String>,
    limit: ConnectionLimit,
    health: Arc<Mutex<Health>>,
    stop: CancellationToken,
) {
    let name = &definition.name;
    info!(bridge = name, "this node runs the bridge {name} now");
    if let Err(why) = definition.check_unshared() {
        warn!(bridge = name, "bridge {name}: {why}, so it ignores this topic; remove it from `topics`");
    }
    while !stop.is_cancelled() {
        let (own_node, own_name, own_health) = (Arc::clone(&node), name.clone(), Arc::clone(&health));
        let report = move |report| record(&own_node, &own_name, &own_health, report);
        let bridge = Bridge::in_node(definition.clone(), pipe(&node, &definition, &limit), report);
        let bridge = bridge.with_queue(Arc::<Queue>::clone(&queue)).with_remote_subscriptions(remote_filters.clone());
        let session = node.inbox.view(&definition.session, 0, 0).ok().flatten();
        let subscriptions = session.into_iter().flat_map(|it| it.subscriptions).map(|(filter, _)| filter.to_text());
        if let Err(error) = bridge.with_subscriptions(subscriptions).run(Box::pin(stop.cancelled())).await {
            if matches!(error, BridgeError::TakenOver { .. }) {
                let mut health = health.lock();
                health.taken_over = [health.taken_over[1], Some(Instant::now())];
            }
            record(&node, name, &health, Report::Lost { why: error.to_string(), pause: START_AGAIN });
            stop.run_until_cancelled(tokio::time::sleep(START_AGAIN)).await;
        }
    }
}

/// Creates the session of a bridge with its subscriptions, without connecting to the remote broker.
pub(super) async fn subscribe(node: &Arc<Node>, definition: &Definition, limit: &ConnectionLimit) {
    let subscribing = Bridge::in_node(definition.clone(), pipe(node, definition, limit), drop).subscribe_locally();
    subscribing.await;
}

/// Records the state of a bridge, and logs each change.
fn record(node: &Node, name: &str, health: &Mutex<Health>, report: Report) {
    let mut health = health.lock();
    match report {
        Report::Connected(text) => {
            info!(bridge = name, "bridge {name}: {text}");
            health.fault = None;
        }
        Report::Lost { why, .. } | Report::Blocked(why) => {
            if health.fault.as_ref().is_none_or(|(before, _)| *before != why) {
                warn!(bridge = name, "bridge {name}: {why}; its messages wait, and it retries by itself");
            }
            health.fault = Some((why, health.fault.as_ref().map_or_else(Instant::now, |(_, since)| *since)));
        }
        Report::Warning(text) => warn!(bridge = name, "bridge {name}: {text}"),
        Report::LeftOut(text) => {
            node.metrics.node().dropped.inc(BRIDGE_LEFT_OUT);
            text.inspect(|text| warn!(bridge = name, cause = BRIDGE_LEFT_OUT, "bridge {name}: {text}"));
        }
        Report::Incident(Incident::SessionLost) => health.session_lost = Some(Instant::now()),
        Report::Incident(Incident::Loop) => health.looped = Some(Instant::now()),
    }
}

fn pipe(node: &Arc<Node>, definition: &Definition, limit: &ConnectionLimit) -> Pipe {
    let (node, tenant, limit) = (Arc::clone(node), definition.session.tenant.clone(), limit.clone());
    // A limit that was lowered in the configuration must not cut the backlog.
    let queued = node.inbox.view(&definition.session, 0, 0).ok().flatten().map_or(0, |it| it.summary.bytes);
    let bytes = definition.queue_bytes.max(queued);
    let queue = QueueLimits { messages: u32::MAX.into(), bytes, when_full: FullPolicy::DropOldest };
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_queue_is_a_warning_while_it_lasts_and_an_incident_for_ten_minutes() {
        let now = Instant::now();
        let health = Health { session_lost: Some(now), ..Health::default() };
        let after = |seconds, oldest| {
            let warnings = health.warnings(oldest, now + Duration::from_secs(seconds));
            warnings.map(|(condition, _)| condition).collect::<Vec<_>>()
        };
        assert_eq!(after(299, Some(now)), [Condition::BridgeSessionLost]);
        assert_eq!(after(300, Some(now)), [Condition::BridgeSessionLost, Condition::BridgeBehind]);
        assert_eq!(after(600, Some(now)), [Condition::BridgeBehind]);
        assert_eq!(after(600, None), []);
    }
}
