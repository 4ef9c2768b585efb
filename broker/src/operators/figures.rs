//! Reports the statistics, alarms, configuration and log filter of this node to operators.

use super::Nodes;
use super::readiness::Ready;
use management::model::{Alarm, ConfigValue, EventKind, Listener, NodeFigures, NodeSetup};
use management::{Condition, Scope};
use mqtt_transport::ClientAuth;
use node_config::{ListenerKind, NodeConfig, ProxyProtocolMode};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;

/// Time between two checks for alarms.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Time that a starting node has to become ready. It raises no alarms until it is ready or this time has passed.
const STARTS_WITHIN: Duration = Duration::from_secs(30);

/// Current problem that was reported as an event.
pub(super) struct Reported {
    /// Time at which it began, in milliseconds since 1970.
    since_millis: u64,
    /// Conditions that it has had.
    conditions: BTreeSet<Condition>,
}

/// Updates the list of reported problems. Returns an event for each problem that began, got worse or ended.
fn report(reported: &mut BTreeMap<String, Reported>, findings: &[Alarm], now_millis: u64) -> Vec<(EventKind, String)> {
    let mut events = Vec::new();
    for finding in findings {
        let (what, condition) = (&finding.what, finding.condition());
        let is_new = !reported.contains_key(what);
        let new = || Reported { since_millis: now_millis, conditions: BTreeSet::new() };
        let problem = reported.entry(what.clone()).or_insert_with(new);
        // The problems of a node get worse in steps: a disk fills up, and then the node refuses messages.
        if (is_new || condition.row().scope == Scope::Node) && problem.conditions.insert(condition) {
            events.push((EventKind::AlarmBegan, format!("{what}: {}", finding.why)));
        }
    }
    reported.retain(|what, _| {
        let goes_on = findings.iter().any(|finding| finding.what == *what);
        if !goes_on {
            events.push((EventKind::AlarmEnded, format!("{what}: the problem no longer exists")));
        }
        goes_on
    });
    events
}

impl Nodes {
    /// Returns statistics of this node, such as its number of clients. Reads only the metrics that it needs, because
    /// reading all metrics takes some milliseconds, and each open page of the dashboard requests these statistics.
    pub(super) fn figures(&self, with_history: bool) -> NodeFigures {
        let node = &self.node;
        let (sessions, retain_leads) = (node.inbox.stats(), node.retain.leads());
        let leads = [("dist", node.dist.leads()), ("inbox", sessions.leads), ("retain", retain_leads)];
        // Every node has a replica of all sessions and retained messages. Only the leader of a store reports their
        // number, so that the sum over all nodes is right.
        let of_leader = |leads: bool, value: u64| if leads { value } else { 0 };
        NodeFigures {
            id: self.me.id.clone(),
            name: self.me.name.clone(),
            address: self.me.address.clone(),
            version: crate::VERSION.to_owned(),
            uptime_seconds: node.metrics.uptime().as_secs(),
            clients: node.metrics.clients(),
            to_move: self.services.rebalance.to_move(),
            cpu_percent: self.services.history.cpu_percent(),
            memory_bytes: telemetry::resident_memory().unwrap_or(0),
            disk_used_percent: node.disk.used_percent(),
            sleeping_sessions: of_leader(sessions.leads, sessions.inboxes.saturating_sub(sessions.attached)),
            waiting_messages: of_leader(sessions.leads, sessions.queued_messages),
            clients_return: self.services.rebalance.clients_return(),
            retained_messages: of_leader(retain_leads, node.retain.topic_count() as u64),
            retained_bytes: of_leader(retain_leads, node.retain.payload_bytes()),
            leads: leads.into_iter().filter(|(_, leads)| *leads).map(|(store, _)| store.to_owned()).collect(),
            history: if with_history { self.services.history.moments() } else { Vec::new() },
        }
    }

    /// Returns the alarms that other nodes have reported. The subject of each names its node.
    fn findings_of_others(&self) -> Vec<Alarm> {
        let all = self.status.as_ref().map(|status| status.alarms_of_others()).unwrap_or_default();
        all.into_iter().map(|(node, alarm)| on_node(alarm, &node)).collect()
    }

    /// Returns the current problems that an operator has to solve, each with the time at which it began. Only callers
    /// with a token may see them, because they name clients and streams.
    pub(super) fn alarms(&self) -> Vec<Alarm> {
        self.with_times([self.ready.problems(self.ready.alarms()), self.findings_of_others()].concat())
    }

    /// Adds to each problem the time at which it began; 0 if it is not known.
    pub(super) fn with_times(&self, mut alarms: Vec<Alarm>) -> Vec<Alarm> {
        let (since, of_others) = (self.alarms.lock(), self.alarms_of_others.lock());
        for alarm in &mut alarms {
            let own = since.get(&alarm.what).map(|reported| reported.since_millis);
            alarm.since_millis = own.or_else(|| of_others.get(&alarm.what).copied()).unwrap_or_default();
        }
        alarms
    }

    /// Records as events when an alarm begins, gets worse or ends, until `stop` is cancelled. Also ends the packet
    /// traces for which no operator asks any more.
    pub(crate) async fn watch_alarms(self: Arc<Self>, stop: CancellationToken) {
        let started = Instant::now();
        while !Ready::is_ready(&self.ready.alarms()) && started.elapsed() < STARTS_WITHIN {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(LOOK_EVERY) => {}
            }
        }
        loop {
            self.node.trace.end_old(self.node.clock.now());
            let now = self.node.calendar.wall();
            self.note_alarms_of_others(now.0);
            let findings = self.ready.examine(|ready| ready.problems(ready.alarms())).await;
            let events = report(&mut self.alarms.lock(), &findings, now.0);
            for (kind, text) in events {
                self.node.events.record_node(now, kind, text);
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(LOOK_EVERY) => {}
            }
        }
    }

    /// Records when this node first saw each alarm of another node. That node itself records the event.
    fn note_alarms_of_others(&self, now_millis: u64) {
        let others: BTreeSet<String> = self.findings_of_others().into_iter().map(|finding| finding.what).collect();
        let mut since = self.alarms_of_others.lock();
        since.retain(|what, _| others.contains(what));
        others.into_iter().for_each(|what| _ = since.entry(what).or_insert(now_millis));
    }

    pub(super) fn configuration(&self) -> Vec<ConfigValue> {
        let value = |it: &node_config::InForce| ConfigValue {
            key: it.key.clone(),
            value: it.value.clone(),
            origin: it.source.to_string(),
        };
        self.config.lock().iter().map(value).collect()
    }

    pub(super) fn setup(&self) -> NodeSetup {
        let cores = std::thread::available_parallelism().map(usize::from).ok();
        NodeSetup { cores, listeners: self.listeners.clone(), configuration: self.configuration() }
    }

    /// Changes the log filter of this node, unless `filter` is `None`. Returns the filter in force.
    pub(super) fn log_level(&self, filter: Option<&str>) -> Result<String, String> {
        if let Some(filter) = filter {
            self.logs.set_filter(filter.trim()).map_err(|error| error.to_string())?;
        }
        Ok(self.logs.filter())
    }
}

/// Describes the enabled listeners.
pub(super) fn listeners(config: &NodeConfig) -> Vec<Listener> {
    let describe = |listener: &node_config::Listener| {
        let (scheme, path) = match listener.kind {
            ListenerKind::Tcp => ("mqtt", ""),
            ListenerKind::Tls => ("mqtts", ""),
            ListenerKind::Ws => ("ws", listener.ws_path.as_str()),
            ListenerKind::Wss => ("wss", listener.ws_path.as_str()),
        };
        Listener {
            name: listener.name().to_owned(),
            urls: listener
                .hosts
                .with_port(listener.port)
                .map(|address| format!("{scheme}://{address}{path}"))
                .collect(),
            is_tls: listener.kind.is_tls(),
            requires_certificate: listener.kind.is_tls() && listener.ssl.client_auth == ClientAuth::Require,
            accepts_proxy_protocol: listener.proxy_protocol.mode != ProxyProtocolMode::Off,
            has_own_access: listener.has_own_access(),
            max_connections: Some(listener.max_connections).filter(|max| *max > 0),
        }
    };
    config.mqtt_service.server.listeners().filter(|listener| listener.enable).map(describe).collect()
}

/// Adds the name of a node to the subject of its alarm.
pub(super) fn on_node(alarm: Alarm, node: &str) -> Alarm {
    let what = format!("{} on {node}", alarm.what);
    alarm.of(what)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_begins_to_refuse_messages_is_reported_once_more() {
        let mut reported = BTreeMap::new();
        let mut kinds = |condition: Option<Condition>| {
            let events = report(&mut reported, condition.map(Condition::alarm).as_slice(), 1);
            events.into_iter().map(|(kind, _)| kind).collect::<Vec<_>>()
        };
        assert_eq!(kinds(Some(Condition::DiskFilling)), [EventKind::AlarmBegan]);
        assert_eq!(kinds(Some(Condition::DiskFilling)), []);
        assert_eq!(kinds(Some(Condition::DiskRefusing)), [EventKind::AlarmBegan]);
        // The usage may go up and down.
        assert_eq!(kinds(Some(Condition::DiskFilling)), []);
        assert_eq!(kinds(Some(Condition::DiskRefusing)), []);
        assert_eq!(kinds(None), [EventKind::AlarmEnded]);
        assert_eq!(kinds(Some(Condition::DiskFilling)), [EventKind::AlarmBegan]);
    }
}
